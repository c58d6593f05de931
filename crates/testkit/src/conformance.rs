//! The contract tests, which run against every backend in the same way.
//!
//! A backend supplies a [`ConformanceRig`]: an empty source, an empty sink and their stores, and a way to write to the
//! source with the backend's own tools. The macro at the end runs every test for that rig. Only the function that
//! builds the rig knows the backend.
//!
//! No test passes because it does not apply. A backend names such a test under `except`, with the reason.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::batch_pool::BatchPool;
use driftless_core::control_record::ControlRecordStore;
use driftless_core::endpoint::{EndpointSettings, PipelineOptions, SourceSetupPermissions};
use driftless_core::error::{ErrorKind, Result};
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, ChangeSelection, Checkpoint, LaneClaim,
    LaneCommit, LaneRecord, OwnerId, PartitionId, PipelineId, PipelineRecord, Position,
    SourceTable, StoredPipelineSettings,
};
use driftless_core::row_store::RowStore;
use driftless_core::sink::{Sink, SinkWriter};
use driftless_core::source::{ChangeStream, Source};

use crate::until::PATIENCE;

/// One write at the source: a key with its new value, or `None` for a delete.
pub type SourceWrite = (Vec<u8>, Option<Vec<u8>>);

/// Commits writes as one transaction.
pub type WriteAtOnce = dyn Fn(&[SourceWrite]) + Send + Sync;

/// What the rows of a backend are.
#[derive(Clone, Copy)]
pub enum RowKind {
    /// A row has the key that a test gives it. It can be replaced and deleted, and a scan is in key order.
    Items,
    /// A row is never replaced or deleted, and a scan has an order of its own.
    Events {
        /// Returns the key of the event that a test has written under this name.
        key: fn(&[u8]) -> Vec<u8>,
    },
}

/// A source and a sink of one backend, both empty.
pub struct ConformanceRig {
    pub source: Arc<dyn Source>,
    pub store: Arc<dyn RowStore>,
    pub sink: Arc<dyn Sink>,
    pub sink_store: Arc<dyn RowStore>,
    /// `None` if the sink cannot be promoted.
    pub control: Option<Arc<dyn ControlRecordStore>>,
    /// The pipeline's name. It must be unique where several sinks store their pipeline records together.
    pub pipeline: PipelineId,
    /// Commits these writes as one transaction at the source, with the backend's own tools.
    pub write: Box<WriteAtOnce>,
    pub rows: RowKind,
    /// Reduces a body to what a sink of this backend can hold: some cannot keep the revision of another backend.
    pub held: fn(&[u8]) -> Vec<u8>,
    /// Anything that must live as long as the rig.
    pub guard: Box<dyn std::any::Any + Send + Sync>,
}

const DOES_NOT_APPLY: &str =
    "the backend lacks what this test needs: name the test under `except`, with the reason";

type RowMap = BTreeMap<Vec<u8>, Vec<u8>>;

impl ConformanceRig {
    fn put(&self, key: &str, value: &[u8]) {
        (self.write)(&[(key.as_bytes().to_vec(), Some(value.to_vec()))]);
    }

    fn delete(&self, key: &str) {
        (self.write)(&[(key.as_bytes().to_vec(), None)]);
    }

    /// The key of the row that was written under `name`.
    fn key(&self, name: &str) -> Vec<u8> {
        match self.rows {
            RowKind::Items => name.into(),
            RowKind::Events { key } => key(name.as_bytes()),
        }
    }

    /// The keys of these rows, sorted.
    fn sorted_keys(&self, names: &[impl AsRef<str>]) -> Vec<Vec<u8>> {
        let mut keys: Vec<_> = names.iter().map(|name| self.key(name.as_ref())).collect();
        keys.sort();
        keys
    }

    async fn table(&self) -> Arc<SourceTable> {
        self.store.tables().await.unwrap().remove(0)
    }

    /// The current row of a key at the source, as a batch of one.
    async fn row(&self, key: &str) -> Arc<ChangeBatch> {
        let table = self.table().await;
        let mut batch = ChangeBatch::unpooled();
        batch.begin(
            &PartitionId::new("!row"),
            Position::Start,
            ChangePositionScheme::Key,
        );
        let batch = self
            .store
            .get(&table, &[&self.key(key)], batch)
            .await
            .unwrap();
        assert_eq!(batch.len(), 1, "the source must have {key}");
        Arc::new(batch)
    }

    /// The delete of a row, as a batch of one.
    async fn removal(&self, key: &str) -> Arc<ChangeBatch> {
        let mut batch = ChangeBatch::unpooled();
        batch.begin(
            &PartitionId::new("!row"),
            Position::Start,
            ChangePositionScheme::Key,
        );
        let index = batch.table(&self.table().await);
        batch.push(ChangeOp::Delete, false, index, &self.key(key), b"", 0);
        Arc::new(batch)
    }

    async fn claim(
        &self,
        lanes: u16,
        lane: u16,
        seen_epoch: Option<u64>,
    ) -> Result<(LaneRecord, Box<dyn SinkWriter>)> {
        self.claim_as("test", lanes, lane, seen_epoch).await
    }

    async fn claim_as(
        &self,
        owner: &str,
        lanes: u16,
        lane: u16,
        seen_epoch: Option<u64>,
    ) -> Result<(LaneRecord, Box<dyn SinkWriter>)> {
        let scope = StoredPipelineSettings {
            layout: "conformance".into(),
            extent: "all".into(),
            lanes,
            history: None,
        };
        let owner = OwnerId(owner.into());
        let claim = LaneClaim {
            pipeline: self.pipeline.clone(),
            lane,
            owner,
            scope,
            seen_epoch,
            seen_commit: None,
            foreign: false,
        };
        let claimed = self.sink.claim(&claim).await?;
        self.sink.prepare(&[self.table().await], false).await?;
        Ok(claimed)
    }

    async fn record(&self) -> PipelineRecord {
        self.sink
            .inspect(&self.pipeline)
            .await
            .unwrap()
            .expect("the pipeline was claimed")
    }

    async fn sink_rows(&self) -> RowMap {
        self.held(all(self.sink_store.as_ref(), self.rows).await)
    }

    /// The rows that a sink holds once it has received everything.
    async fn source_rows(&self) -> RowMap {
        self.held(all(self.store.as_ref(), self.rows).await)
    }

    fn held(&self, rows: RowMap) -> RowMap {
        rows.into_iter()
            .map(|(key, body)| (key, (self.held)(&body)))
            .collect()
    }

    async fn tail(&self, from: &Checkpoint, pool: &BatchPool) -> Box<dyn ChangeStream> {
        // A source that allows only one reader needs a moment to notice that the previous reader is gone.
        let patience = std::time::Instant::now() + PATIENCE;
        loop {
            match self.source.tail(from, pool).await {
                Ok(tail) => return tail,
                Err(error)
                    if error.kind() == ErrorKind::Transient
                        && std::time::Instant::now() < patience =>
                {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                Err(error) => panic!("{error}"),
            }
        }
    }
}

/// A unique pipeline name.
pub fn pipeline() -> PipelineId {
    PipelineId::new("conformance")
}

/// The options with which a rig opens its sides.
pub fn pipeline_options<'a>(
    source: &'a dyn EndpointSettings,
    sink: &'a dyn EndpointSettings,
    state_dir: &Path,
) -> PipelineOptions<'a> {
    PipelineOptions {
        name: "conformance",
        source,
        sink: Some(sink),
        state_dir: state_dir.to_owned(),
        memory: 16 << 20,
        parallel: 1,
        max_retained: 0,
        manage: SourceSetupPermissions {
            slot: false,
            publication: false,
            stream: false,
        },
        readers: 1,
        journaled: false,
        heartbeat_prefix: b"/authservers/",
    }
}

/// Reads a whole store, range by range in small pages. Every key must come once, and items in order.
async fn all(store: &dyn RowStore, kind: RowKind) -> RowMap {
    let mut rows = RowMap::new();
    for cut in store.ranges(3).await.unwrap() {
        let range = store.range(&cut.name).await.unwrap();
        let mut after = Position::Start;
        let mut last = Vec::new();
        while after != Position::End {
            let mut page = ChangeBatch::unpooled();
            page.begin(
                &PartitionId::new("!scan"),
                after.clone(),
                ChangePositionScheme::Key,
            );
            let page = store.scan(&range, &after, page, 512).await.unwrap();
            for row in page.rows() {
                assert_eq!(row.op, ChangeOp::Put);
                if let RowKind::Items = kind {
                    assert!(
                        last.is_empty() || last[..] < *row.key,
                        "a range is scanned in key order"
                    );
                }
                last = row.key.to_vec();
                assert!(
                    rows.insert(row.key.to_vec(), row.body.to_vec()).is_none(),
                    "a key is scanned once"
                );
            }
            assert!(*page.upto() > after, "each page advances");
            after = page.upto().clone();
        }
    }
    rows
}

fn changes_of(batches: &[&Arc<ChangeBatch>]) -> ChangeSelection {
    let mut changes = ChangeSelection::default();
    for batch in batches {
        let held = changes.hold(batch);
        for index in 0..batch.len() {
            changes.pick(held, index as u32);
        }
    }
    changes
}

fn at(n: u32) -> Checkpoint {
    [(
        PartitionId::new("somewhere/1"),
        Position::at(format!("{n:08}")),
    )]
    .into_iter()
    .collect()
}

fn commit(number: u64, batches: &[&Arc<ChangeBatch>], upto: Checkpoint) -> Arc<LaneCommit> {
    Arc::new(LaneCommit {
        number,
        changes: changes_of(batches),
        forget: vec![],
        upto,
    })
}

/// Asks the source for its head while it reads the tail, as the engine does. A source may learn its head from
/// the tail, and the tail advances only while it is read. Each read is cancelled as soon as it has to wait, and
/// must lose nothing.
async fn head_beside(
    rig: &ConformanceRig,
    tail: &mut dyn ChangeStream,
    read: &mut Vec<ChangeBatch>,
) -> Checkpoint {
    let told = async {
        let mut head = rig.source.head();
        loop {
            tokio::select! {
                biased;
                head = &mut head => return head.unwrap(),
                looked = tokio::time::timeout(Duration::from_millis(1), tail.next()) => {
                    read.extend(looked.into_iter().map(Result::unwrap));
                }
            }
        }
    };
    tokio::time::timeout(PATIENCE, told)
        .await
        .expect("the source reports its head while its tail is read")
}

/// Reads a tail until it has passed the source's current head, and returns its batches.
async fn follow(
    rig: &ConformanceRig,
    tail: &mut dyn ChangeStream,
    from: &Checkpoint,
) -> Vec<ChangeBatch> {
    let mut read = vec![];
    let head = head_beside(rig, tail, &mut read).await;
    read_to(tail, from, &head, read).await
}

/// Reads a tail until it has passed `head`. The result begins with the batches in `read`.
async fn read_to(
    tail: &mut dyn ChangeStream,
    from: &Checkpoint,
    head: &Checkpoint,
    mut read: Vec<ChangeBatch>,
) -> Vec<ChangeBatch> {
    let mut reached = from.clone();
    let mut pass = |batch: &ChangeBatch| {
        assert!(
            batch.base() >= reached.get(&batch.partition),
            "a tail never moves back"
        );
        reached.advance(&batch.partition, batch.upto());
        reached.covers(head)
    };
    let mut there = from.covers(head);
    for batch in &read {
        there = pass(batch);
    }
    let rest = async {
        while !there {
            let batch = tail.next().await.unwrap();
            there = pass(&batch);
            read.push(batch);
        }
    };
    tokio::time::timeout(PATIENCE, rest)
        .await
        .expect("the tail reaches the head");
    read
}

pub async fn tail_is_ordered(rig: ConformanceRig) {
    rig.put("/before", b"not in the tail");
    let pool = BatchPool::new(64, 1 << 10);
    let snapshot_position = rig.source.snapshot_position().await.unwrap();
    let mut tail = rig.tail(&snapshot_position, &pool).await;
    let name = |n: u32| match rig.rows {
        RowKind::Items => format!("/key/{}", n % 7),
        RowKind::Events { .. } => format!("/key/{n}"),
    };
    for n in 0..40 {
        rig.put(&name(n), format!("value {n}").as_bytes());
    }
    if let RowKind::Items = rig.rows {
        rig.delete("/key/3");
    }
    let batches = follow(&rig, tail.as_mut(), &snapshot_position).await;

    // The last value of an item shows the order of its changes. An event has only one.
    if let RowKind::Events { .. } = rig.rows {
        let read = batches.iter().flat_map(|batch| batch.rows());
        assert_eq!(
            Vec::from_iter(read.map(|row| row.key.to_vec())),
            Vec::from_iter((0..40).map(|n| rig.key(&name(n))))
        );
    }

    let before = rig.key("/before");
    let mut seen = RowMap::new();
    for batch in batches {
        for row in batch.rows() {
            assert_ne!(row.key, before, "the tail starts after the pin");
            match row.op {
                ChangeOp::Put => drop(seen.insert(row.key.to_vec(), row.body.to_vec())),
                ChangeOp::Delete => drop(seen.remove(row.key)),
                op => panic!("unexpected operation {op:?}"),
            }
        }
    }
    let mut rows = all(rig.store.as_ref(), rig.rows).await;
    rows.remove(&before);
    assert_eq!(
        seen.keys().collect::<Vec<_>>(),
        rows.keys().collect::<Vec<_>>()
    );
    assert_eq!(seen, rows, "the tail and the store return the same bytes");
}

pub async fn tail_resumes_exactly(rig: ConformanceRig) {
    let pool = BatchPool::new(64, 64);
    let snapshot_position = rig.source.snapshot_position().await.unwrap();
    let mut tail = rig.tail(&snapshot_position, &pool).await;
    for n in 0..12 {
        rig.put(&format!("/key/{n:02}"), b"value");
    }
    let mut batches = vec![];
    let head = head_beside(&rig, tail.as_mut(), &mut batches).await;
    let batches = read_to(tail.as_mut(), &snapshot_position, &head, batches).await;
    drop(tail);
    let keys = |batches: &[ChangeBatch]| -> Vec<Vec<u8>> {
        batches
            .iter()
            .flat_map(|batch| batch.rows().map(|row| row.key.to_vec()).collect::<Vec<_>>())
            .collect()
    };
    let everything = keys(&batches);
    assert_eq!(everything.len(), 12);
    let mut from = snapshot_position.clone();
    let mut passed = 0;
    for batch in &batches {
        let upto = batch.resume_points().last().map(|point| point.upto.clone());
        let Some(upto) = upto else { continue };
        from.advance(&batch.partition, &upto);
        // A mark can also just say that nothing happened up to its position.
        if let Some(last) = batch.closed().checked_sub(1) {
            passed = everything
                .iter()
                .position(|key| *key == batch.row(last).key)
                .unwrap()
                + 1;
        }
        let mut again = rig.tail(&from, &pool).await;
        let rest = read_to(again.as_mut(), &from, &head, vec![]).await;
        assert_eq!(
            keys(&rest),
            everything[passed..],
            "exactly the changes after {from}"
        );
    }
}

pub async fn a_dropped_read_loses_nothing(rig: ConformanceRig) {
    let pool = BatchPool::new(8, 64);
    let snapshot_position = rig.source.snapshot_position().await.unwrap();
    let mut tail = rig.tail(&snapshot_position, &pool).await;
    rig.put("/one", b"1");
    rig.put("/two", b"2");
    let mut read = vec![];
    let head = head_beside(&rig, tail.as_mut(), &mut read).await;
    for _ in 0..50 {
        let looked = tokio::time::timeout(Duration::ZERO, tail.next()).await;
        read.extend(looked.into_iter().map(Result::unwrap));
    }
    let read = read_to(tail.as_mut(), &snapshot_position, &head, read).await;
    let keys: Vec<_> = read
        .iter()
        .flat_map(|batch| batch.rows().map(|row| row.key.to_vec()))
        .collect();
    assert_eq!(keys, [rig.key("/one"), rig.key("/two")]);
}

pub async fn an_idle_source_reaches_its_head(rig: ConformanceRig) {
    let pool = BatchPool::new(8, 1 << 10);
    let snapshot_position = rig.source.snapshot_position().await.unwrap();
    let head = rig.source.head().await.unwrap();
    let mut tail = rig.tail(&snapshot_position, &pool).await;
    let mut reached = snapshot_position.clone();
    for batch in read_to(tail.as_mut(), &snapshot_position, &head, vec![]).await {
        reached.advance(&batch.partition, batch.upto());
    }
    rig.put("/key", b"value");
    let mut batches = vec![];
    let head = head_beside(&rig, tail.as_mut(), &mut batches).await;
    let batches = read_to(tail.as_mut(), &reached, &head, batches).await;
    assert_eq!(batches.iter().map(ChangeBatch::len).sum::<usize>(), 1);
    tail.release(&head).await.unwrap();
    drop(tail);
    let head = rig.source.head().await.unwrap();
    let mut tail = rig.tail(&head, &pool).await;
    read_to(tail.as_mut(), &head, &head, vec![]).await;
    tail.release(&head).await.unwrap();
}

pub async fn another_lineage_is_a_gap(rig: ConformanceRig) {
    rig.source.snapshot_position().await.unwrap();
    let elsewhere: Checkpoint = [(PartitionId::new("elsewhere/1"), Position::at("5"))]
        .into_iter()
        .collect();
    let lost = rig
        .source
        .tail(&elsewhere, &BatchPool::new(4, 64))
        .await
        .map(drop)
        .unwrap_err();
    assert_eq!(lost.kind(), ErrorKind::PositionLost, "{lost}");
}

pub async fn scan_sees_every_key_once(rig: ConformanceRig) {
    let names: Vec<_> = (0..300).map(|n| format!("/key/{n:04}")).collect();
    (rig.write)(
        &names
            .iter()
            .rev()
            .map(|name| (name.clone().into_bytes(), Some(b"value".to_vec())))
            .collect::<Vec<_>>(),
    );
    let rows = all(rig.store.as_ref(), rig.rows).await;
    assert_eq!(
        rows.into_keys().collect::<Vec<_>>(),
        rig.sorted_keys(&names)
    );
}

pub async fn a_scan_resumes_after_any_key(rig: ConformanceRig) {
    (rig.write)(
        &(0..20)
            .map(|n| (format!("/key/{n:02}").into_bytes(), Some(vec![n])))
            .collect::<Vec<_>>(),
    );
    let range = rig.store.ranges(1).await.unwrap().remove(0);
    // A scan may continue after a key that is gone or never existed.
    for (after, first) in [
        ("/key/07", "/key/08"),
        ("/key/07x", "/key/08"),
        ("", "/key/00"),
    ] {
        let mut page = ChangeBatch::unpooled();
        let after = Position::at(after);
        page.begin(
            &PartitionId::new("!scan"),
            after.clone(),
            ChangePositionScheme::Key,
        );
        let page = rig.store.scan(&range, &after, page, 1 << 20).await.unwrap();
        assert_eq!(page.row(0).key, first.as_bytes(), "after {after}");
        assert_eq!(page.upto(), &Position::End);
    }
}

pub async fn get_returns_existing_keys(rig: ConformanceRig) {
    rig.put("/a", b"1");
    rig.put("/b", b"2");
    let table = rig.table().await;
    let keys = ["/b", "/missing", "/a"].map(|name| rig.key(name));
    let keys = keys.each_ref().map(Vec::as_slice);
    let found = rig
        .store
        .get(&table, &keys, ChangeBatch::unpooled())
        .await
        .unwrap();
    let mut names: Vec<_> = found.rows().map(|row| row.key.to_vec()).collect();
    names.sort();
    assert_eq!(names, rig.sorted_keys(&["/a", "/b"]));
    let scanned = all(rig.store.as_ref(), rig.rows).await;
    assert!(
        found.rows().all(|row| scanned[row.key] == row.body),
        "`get` and `scan` return the same bytes"
    );
}

pub async fn body_roundtrips_bit_for_bit(rig: ConformanceRig) {
    let values: [&[u8]; 6] = [
        b"",
        b"\0",
        b"plain",
        &[0xff; 3],
        b"two\0parts",
        &[7; 100_000],
    ];
    for (n, value) in values.iter().enumerate() {
        rig.put(&format!("/value/{n}"), value);
    }
    rig.put("/key/\u{1F511} with % and \u{e9}", b"key");
    let (_, mut writer) = rig.claim(1, 0, None).await.unwrap();
    let mut rows = vec![];
    for range in rig.store.ranges(2).await.unwrap() {
        let mut page = ChangeBatch::unpooled();
        page.begin(
            &PartitionId::new("!scan"),
            Position::Start,
            ChangePositionScheme::Key,
        );
        rows.push(Arc::new(
            rig.store
                .scan(&range, &Position::Start, page, usize::MAX)
                .await
                .unwrap(),
        ));
    }
    writer
        .commit(commit(1, &rows.iter().collect::<Vec<_>>(), at(1)))
        .await
        .unwrap();
    let source = rig.source_rows().await;
    let sink = rig.sink_rows().await;
    assert_eq!(source.len(), 7);
    assert!(
        source == sink,
        "the sink returns the bytes that were written"
    );
}

pub async fn inspect_claims_nothing(rig: ConformanceRig) {
    assert!(rig.sink.inspect(&rig.pipeline).await.unwrap().is_none());
    let (_, mut writer) = rig.claim(1, 0, None).await.unwrap();
    for n in 1..4 {
        assert_eq!(rig.record().await.lanes[0].epoch, 1);
        writer.commit(commit(n, &[], at(n as u32))).await.unwrap();
    }
    assert_eq!(rig.record().await.owner, OwnerId("test".into()));
    assert!(
        rig.sink
            .inspect(&PipelineId::new("another"))
            .await
            .unwrap()
            .is_none()
    );
}

pub async fn commit_is_atomic(rig: ConformanceRig) {
    rig.put("/a", b"1");
    rig.put("/b", b"2");
    let a = rig.row("/a").await;
    let b = rig.row("/b").await;
    let (record, mut writer) = rig.claim(1, 0, None).await.unwrap();
    assert_eq!(
        (record.epoch, record.number, record.checkpoint),
        (1, 0, Checkpoint::default())
    );
    writer.commit(commit(1, &[&a, &b], at(1))).await.unwrap();
    assert_eq!(rig.sink_rows().await.len(), 2);
    let lane = rig.record().await.lanes.remove(0);
    assert_eq!((lane.number, lane.checkpoint), (1, at(1)));
    let gone = rig.removal("/a").await;
    writer.commit(commit(2, &[&gone], at(2))).await.unwrap();
    let left = match rig.rows {
        RowKind::Items => rig.sorted_keys(&["/b"]),
        RowKind::Events { .. } => rig.sorted_keys(&["/a", "/b"]),
    };
    assert_eq!(rig.sink_rows().await.into_keys().collect::<Vec<_>>(), left);
    writer.commit(commit(3, &[&gone], at(3))).await.unwrap();
    assert_eq!(
        rig.record().await.lanes[0].checkpoint,
        at(3),
        "deleting a missing row is harmless"
    );
}

pub async fn staged_changes_appear_with_their_commit(rig: ConformanceRig) {
    rig.put("/a", b"1");
    rig.put("/b", b"2");
    let a = rig.row("/a").await;
    let b = rig.row("/b").await;
    assert!(rig.sink.limits().stage, "{DOES_NOT_APPLY}");
    let (_, mut writer) = rig.claim(1, 0, None).await.unwrap();
    writer.stage(&Arc::new(changes_of(&[&a]))).await.unwrap();
    assert!(
        rig.sink_rows().await.is_empty(),
        "staged changes must not be visible"
    );
    writer.commit(commit(1, &[&b], at(1))).await.unwrap();
    assert_eq!(rig.sink_rows().await.len(), 2);
    writer
        .stage(&Arc::new(changes_of(&[&rig.removal("/a").await])))
        .await
        .unwrap();
    drop(writer);
    let seen_epoch = rig.record().await.lanes[0].epoch;
    let (record, _writer) = rig.claim(1, 0, Some(seen_epoch)).await.unwrap();
    assert_eq!((record.number, record.checkpoint), (1, at(1)));
    assert_eq!(
        rig.sink_rows().await.len(),
        2,
        "changes that an earlier writer staged are gone"
    );
}

pub async fn commits_in_flight_land_in_order(rig: ConformanceRig) {
    let (_, mut writer) = rig.claim(1, 0, None).await.unwrap();
    assert!(rig.sink.limits().in_flight > 1, "{DOES_NOT_APPLY}");
    let mut rows = vec![];
    for n in 0..rig.sink.limits().in_flight.min(8) {
        rig.put("/hot", format!("{n}").as_bytes());
        rows.push(rig.row("/hot").await);
    }
    let sent: Vec<_> = (1u32..)
        .zip(&rows)
        .map(|(n, row)| writer.commit(commit(u64::from(n), &[row], at(n))))
        .collect();
    for answer in sent {
        answer.await.unwrap();
    }
    assert_eq!(rig.sink_rows().await, rig.source_rows().await);
    assert_eq!(rig.record().await.lanes[0].number, rows.len() as u64);
}

pub async fn a_repeated_commit_is_applied_once(rig: ConformanceRig) {
    rig.put("/a", b"1");
    let a = rig.row("/a").await;
    let (_, mut writer) = rig.claim(1, 0, None).await.unwrap();
    let once = commit(1, &[&a], at(1));
    writer.commit(Arc::clone(&once)).await.unwrap();
    writer.commit(once).await.unwrap();
    let lane = rig.record().await.lanes.remove(0);
    assert_eq!((lane.number, lane.checkpoint), (1, at(1)));
    writer.commit(commit(2, &[], at(2))).await.unwrap();
}

pub async fn a_late_duplicate_commit_changes_nothing(rig: ConformanceRig) {
    rig.put("/a", b"older");
    let older = commit(1, &[&rig.row("/a").await], at(1));
    let name = match rig.rows {
        RowKind::Items => "/a",
        RowKind::Events { .. } => "/b",
    };
    rig.put(name, b"newer");
    let newer = rig.row(name).await;
    let (_, mut writer) = rig.claim(1, 0, None).await.unwrap();
    writer.commit(Arc::clone(&older)).await.unwrap();
    writer.commit(commit(2, &[&newer], at(2))).await.unwrap();
    writer.commit(commit(3, &[], at(3))).await.unwrap();
    writer.commit(older).await.unwrap();
    assert_eq!(rig.sink_rows().await, rig.source_rows().await);
    let lane = rig.record().await.lanes.remove(0);
    assert_eq!((lane.number, lane.checkpoint), (3, at(3)));
}

pub async fn a_commit_out_of_turn_is_refused(rig: ConformanceRig) {
    rig.put("/a", b"1");
    let a = rig.row("/a").await;
    let (_, mut writer) = rig.claim(1, 0, None).await.unwrap();
    let refused = writer.commit(commit(2, &[&a], at(2))).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Bug, "{refused}");
    assert!(rig.sink_rows().await.is_empty());
    assert_eq!(rig.record().await.lanes[0].number, 0);
}

pub async fn older_epoch_is_fenced(rig: ConformanceRig) {
    rig.put("/a", b"1");
    let a = rig.row("/a").await;
    let (_, mut old) = rig.claim(1, 0, None).await.unwrap();
    old.commit(commit(1, &[], at(1))).await.unwrap();
    let (record, mut new) = rig.claim(1, 0, Some(1)).await.unwrap();
    assert_eq!(
        (record.epoch, record.number, record.checkpoint),
        (2, 1, at(1))
    );
    let fenced = old.commit(commit(2, &[&a], at(2))).await.unwrap_err();
    assert_eq!(fenced.kind(), ErrorKind::Fenced, "{fenced}");
    assert!(rig.sink_rows().await.is_empty());
    new.commit(commit(2, &[&a], at(5))).await.unwrap();
    let twin = old.commit(commit(2, &[], at(9))).await.unwrap_err();
    assert_eq!(
        twin.kind(),
        ErrorKind::Fenced,
        "a commit number is valid only in its own epoch: {twin}"
    );
    assert_eq!(rig.record().await.lanes[0].checkpoint, at(5));
}

pub async fn a_claim_must_name_the_current_epoch(rig: ConformanceRig) {
    claims_with_other_epochs_are_fenced(rig, "another").await;
}

pub async fn the_owner_too_must_name_the_current_epoch(rig: ConformanceRig) {
    claims_with_other_epochs_are_fenced(rig, "test").await;
}

async fn claims_with_other_epochs_are_fenced(rig: ConformanceRig, owner: &str) {
    let (_, _first) = rig.claim(1, 0, None).await.unwrap();
    for stale in [None, Some(0), Some(2)] {
        let refused = rig
            .claim_as(owner, 1, 0, stale)
            .await
            .map(drop)
            .unwrap_err();
        assert_eq!(
            refused.kind(),
            ErrorKind::Fenced,
            "seen {stale:?}: {refused}"
        );
    }
    assert_eq!(rig.record().await.lanes[0].epoch, 1);
    rig.claim_as(owner, 1, 0, Some(1)).await.unwrap();
}

pub async fn checkpoint_never_moves_back(rig: ConformanceRig) {
    let (_, mut writer) = rig.claim(1, 0, None).await.unwrap();
    let other: Checkpoint = [(PartitionId::new("somewhere/2"), Position::End)]
        .into_iter()
        .collect();
    writer.commit(commit(1, &[], at(5))).await.unwrap();
    writer.commit(commit(2, &[], other.clone())).await.unwrap();
    writer
        .commit(commit(3, &[], Checkpoint::default()))
        .await
        .unwrap();
    let mut both = at(5);
    both.merge(&other);
    assert_eq!(
        rig.record().await.lanes[0].checkpoint,
        both,
        "a commit keeps the positions that it does not name"
    );
    let (record, _) = rig.claim(1, 0, Some(1)).await.unwrap();
    assert_eq!((record.number, record.checkpoint), (3, both));
}

pub async fn positions_are_stored_unchanged(rig: ConformanceRig) {
    let (_, mut writer) = rig.claim(1, 0, None).await.unwrap();
    let positions = [
        Position::Start,
        Position::Start.plus(3),
        Position::at([0, 255, b'%', b'#', b' ', b'\'']),
        Position::at("0/15").plus(1 << 40),
        Position::End,
    ];
    let named = (0..)
        .zip(positions)
        .map(|(n, position)| (PartitionId::new(format!("p/\u{e9}'{n}")), position));
    let upto: Checkpoint = named.collect();
    writer.commit(commit(1, &[], upto.clone())).await.unwrap();
    assert_eq!(rig.record().await.lanes[0].checkpoint, upto);
}

pub async fn a_commit_forgets_partitions_before_it_adds_positions(rig: ConformanceRig) {
    let (_, mut writer) = rig.claim(1, 0, None).await.unwrap();
    let kept = PartitionId::new("kept");
    let lost = PartitionId::new("lost");
    let both = [
        (kept.clone(), Position::at("9")),
        (lost.clone(), Position::at("9")),
    ]
    .into_iter()
    .collect();
    writer.commit(commit(1, &[], both)).await.unwrap();
    let upto: Checkpoint = [(kept.clone(), Position::at("3"))].into_iter().collect();
    let changes = ChangeSelection::default();
    let forget = vec![kept, lost];
    writer
        .commit(Arc::new(LaneCommit {
            number: 2,
            changes,
            forget,
            upto: upto.clone(),
        }))
        .await
        .unwrap();
    assert_eq!(rig.record().await.lanes[0].checkpoint, upto);
}

pub async fn each_lane_has_its_own_record(rig: ConformanceRig) {
    rig.put("/a", b"1");
    rig.put("/b", b"2");
    let (_, mut first) = rig.claim(2, 0, None).await.unwrap();
    for _ in 0..2 {
        assert_eq!(
            rig.record().await.lanes[1].epoch,
            0,
            "this lane was never claimed"
        );
    }
    let (_, mut second) = rig.claim(2, 1, None).await.unwrap();
    first
        .commit(commit(1, &[&rig.row("/a").await], at(5)))
        .await
        .unwrap();
    second
        .commit(commit(1, &[&rig.row("/b").await], at(3)))
        .await
        .unwrap();
    let before = rig.record().await.activity();
    assert_eq!(
        rig.record().await.activity(),
        before,
        "without a commit, the activity stays the same"
    );
    second.commit(commit(2, &[], at(4))).await.unwrap();
    let record = rig.record().await;
    assert_ne!(record.activity(), before, "a commit changes the activity");
    assert_eq!(
        record
            .lanes
            .iter()
            .map(|lane| lane.number)
            .collect::<Vec<_>>(),
        [1, 2]
    );
    assert_eq!(record.frontier(), at(4));
    assert_eq!(rig.sink_rows().await.len(), 2);
}

pub async fn a_staging_lane_can_keepalive_or_cannot_be_taken_over(rig: ConformanceRig) {
    assert!(rig.sink.limits().stage, "{DOES_NOT_APPLY}");
    rig.put("/a", b"1");
    let a = rig.row("/a").await;
    let (taken, mut writer) = rig.claim(1, 0, None).await.unwrap();
    writer.stage(&Arc::new(changes_of(&[&a]))).await.unwrap();
    let before = rig.record().await;
    let name = &rig.pipeline;
    let rig = &rig;
    let keepalive = |epoch| async move {
        let keepalive = rig.sink.keepalive(name, 0, epoch);
        tokio::time::timeout(PATIENCE, keepalive)
            .await
            .expect("a keepalive must not block")
            .unwrap();
        rig.record().await
    };
    for other in [0, taken.epoch + 1] {
        assert_eq!(
            keepalive(other).await,
            before,
            "epoch {other} does not own the lane"
        );
    }
    let after = keepalive(taken.epoch).await;
    if after.activity() == before.activity() {
        let refused = rig
            .claim(1, 0, Some(taken.epoch))
            .await
            .map(drop)
            .unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Transient, "{refused}");
    } else {
        assert_ne!(
            keepalive(taken.epoch).await.activity(),
            after.activity(),
            "each keepalive changes the activity"
        );
    }
    writer.commit(commit(1, &[], at(1))).await.unwrap();
    assert_eq!(
        rig.sink_rows().await,
        rig.source_rows().await,
        "the staged changes were committed"
    );
}

pub async fn a_keepalive_of_an_older_epoch_changes_nothing(rig: ConformanceRig) {
    let (old, _older) = rig.claim(1, 0, None).await.unwrap();
    rig.sink
        .keepalive(&rig.pipeline, 0, old.epoch)
        .await
        .unwrap();
    let before = rig.record().await.activity();
    let (new, mut writer) = rig.claim(1, 0, Some(old.epoch)).await.unwrap();
    assert_ne!(
        rig.record().await.activity(),
        before,
        "a claim changes the activity"
    );
    let before = rig.record().await;
    rig.sink
        .keepalive(&rig.pipeline, 0, old.epoch)
        .await
        .unwrap();
    rig.sink
        .keepalive(&PipelineId::new("another"), 0, new.epoch)
        .await
        .unwrap();
    rig.sink
        .keepalive(&rig.pipeline, 7, new.epoch)
        .await
        .unwrap();
    assert_eq!(rig.record().await, before);
    writer.commit(commit(1, &[], at(1))).await.unwrap();
}

pub async fn a_takeover_is_refused_if_the_idle_lane_has_moved(rig: ConformanceRig) {
    let (taken, mut writer) = rig.claim(1, 0, None).await.unwrap();
    let scope = StoredPipelineSettings {
        layout: "conformance".into(),
        extent: "all".into(),
        lanes: 1,
        history: None,
    };
    let owner = OwnerId("another".into());
    let seen_epoch = Some(taken.epoch);
    let seen_commit = Some(taken.number);
    let mut claim = LaneClaim {
        pipeline: rig.pipeline.clone(),
        lane: 0,
        owner,
        scope,
        seen_epoch,
        seen_commit,
        foreign: false,
    };
    writer.commit(commit(1, &[], at(1))).await.unwrap();
    let refused = rig.sink.claim(&claim).await.map(drop).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Transient, "{refused}");
    assert_eq!(rig.record().await.lanes[0].epoch, taken.epoch);
    writer
        .commit(commit(2, &[], at(2)))
        .await
        .expect("the owner can still commit");
    claim.seen_commit = Some(2);
    let (record, _) = rig.sink.claim(&claim).await.unwrap();
    assert_eq!((record.epoch, record.number), (taken.epoch + 1, 2));
}

pub async fn a_new_lane_count_keeps_the_rows_and_drops_the_positions(rig: ConformanceRig) {
    let entries = |names: &[&str]| {
        Checkpoint::from_iter(
            names
                .iter()
                .map(|name| (PartitionId::new(*name), Position::End)),
        )
    };
    rig.put("/a", b"1");
    let mut old = Vec::new();
    for lane in 0..2 {
        let (_, mut writer) = rig.claim(2, lane, None).await.unwrap();
        writer
            .commit(commit(
                1,
                &[&rig.row("/a").await],
                entries(&["somewhere/1", "!source/a"]),
            ))
            .await
            .unwrap();
        old.push(writer);
    }
    let start = entries(&["!reset", "!source/a"]);
    let gone = rig.removal("/a").await;
    for lanes in [1, 3] {
        let seen = rig.record().await.lanes;
        let mut new = Vec::new();
        for lane in 0..lanes {
            let (taken, mut writer) = rig
                .claim(
                    lanes,
                    lane,
                    seen.get(usize::from(lane)).map(|lane| lane.epoch),
                )
                .await
                .unwrap();
            assert!(
                seen.iter().all(|lane| lane.epoch < taken.epoch) && taken.checkpoint == start,
                "{taken:?}"
            );
            writer
                .commit(commit(taken.number + 1, &[], Checkpoint::default()))
                .await
                .unwrap();
            assert_eq!(
                rig.record().await.checkpoints(),
                vec![start.clone(); lanes.into()],
                "claimed or not"
            );
            for writer in &mut old {
                let refused = writer.commit(commit(2, &[&gone], at(9))).await.unwrap_err();
                assert_eq!(refused.kind(), ErrorKind::Fenced, "{refused}");
            }
            new.push(writer);
        }
        old.extend(new);
    }
    assert_eq!(rig.sink_rows().await, rig.source_rows().await);
}

pub async fn the_control_record_is_compare_and_set_and_outlives_pipelines(rig: ConformanceRig) {
    let control = rig.control.as_ref().expect(DOES_NOT_APPLY);
    assert_eq!(control.load().await.unwrap(), None);
    assert!(!control.swap(Some("never stored"), "lost").await.unwrap());
    let mut seen = None;
    for round in 0..3 {
        let one = format!("'\u{e9}\" {round}");
        let two = format!("two {round}");
        let won = tokio::try_join!(
            control.swap(seen.as_deref(), &one),
            control.swap(seen.as_deref(), &two)
        )
        .unwrap();
        assert_ne!(won.0, won.1, "exactly one of two writers wins");
        seen = Some(if won.0 { one } else { two });
        assert_eq!(control.load().await.unwrap(), seen);
    }
    drop(rig.claim(1, 0, None).await.unwrap());
    rig.sink
        .forget(&rig.pipeline, &rig.record().await)
        .await
        .unwrap();
    assert_eq!(control.load().await.unwrap(), seen);
    assert!(
        rig.sink_rows().await.is_empty(),
        "the record is not part of the data"
    );
}

pub async fn a_forgotten_pipeline_leaves_its_data_and_nothing_else(rig: ConformanceRig) {
    rig.put("/a", b"1");
    let a = rig.row("/a").await;
    let (_, mut writer) = rig.claim(1, 0, None).await.unwrap();
    writer.commit(commit(1, &[&a], at(1))).await.unwrap();
    let old = rig.record().await;
    let (_, mut writer) = rig.claim(1, 0, Some(1)).await.unwrap();
    let refused = rig.sink.forget(&rig.pipeline, &old).await.unwrap_err();
    assert_eq!(
        refused.kind(),
        ErrorKind::Fenced,
        "another process has claimed the pipeline since: {refused}"
    );
    writer.commit(commit(2, &[], at(2))).await.unwrap();
    drop(writer);
    let rows = rig.sink_rows().await;
    for _ in 0..2 {
        rig.sink
            .forget(
                &rig.pipeline,
                &PipelineRecord {
                    ..rig_record(&rig).await.unwrap_or(old.clone())
                },
            )
            .await
            .unwrap();
        assert_eq!(rig_record(&rig).await, None);
        assert_eq!(rig.sink_rows().await, rows);
    }
    let (record, mut writer) = rig.claim(1, 0, None).await.unwrap();
    assert_eq!(
        record.checkpoint,
        Checkpoint::default(),
        "nothing of the forgotten pipeline returns"
    );
    writer
        .commit(commit(record.number + 1, &[], at(1)))
        .await
        .unwrap();
}

pub async fn only_one_of_two_concurrent_new_pipelines_gets_the_sink(rig: ConformanceRig) {
    race_two_new_pipelines(rig, LoserIsRefused::AtOnce).await;
}

pub async fn the_loser_of_two_concurrent_new_pipelines_is_refused_by_its_next_attempt(
    rig: ConformanceRig,
) {
    race_two_new_pipelines(rig, LoserIsRefused::ByItsNextAttempt).await;
}

#[derive(Clone, Copy, PartialEq)]
enum LoserIsRefused {
    AtOnce,
    ByItsNextAttempt,
}

async fn race_two_new_pipelines(rig: ConformanceRig, when: LoserIsRefused) {
    for round in 0..8 {
        let claim = |name| LaneClaim {
            pipeline: PipelineId::new(format!("{}-{name}-{round}", rig.pipeline)),
            lane: 0,
            owner: OwnerId("test".into()),
            scope: StoredPipelineSettings {
                layout: "conformance".into(),
                extent: "all".into(),
                lanes: 1,
                history: None,
            },
            seen_epoch: None,
            seen_commit: None,
            foreign: false,
        };
        let one = claim("one");
        let two = claim("two");
        let (a, b) = tokio::join!(rig.sink.claim(&one), rig.sink.claim(&two));
        let taken = [(&one, a.map(drop)), (&two, b.map(drop))];
        let (winner, loser, mut error) = match taken {
            [(winner, Ok(())), (loser, Err(error))] | [(loser, Err(error)), (winner, Ok(()))] => {
                (&winner.pipeline, loser, error)
            }
            taken => panic!("round {round}: exactly one must win: {taken:?}"),
        };

        if when == LoserIsRefused::ByItsNextAttempt && error.kind() == ErrorKind::Transient {
            error = rig.sink.claim(loser).await.map(drop).unwrap_err();
        }
        assert_eq!(error.kind(), ErrorKind::Config, "{error}");
        assert!(
            error.to_string().contains(&format!("pipeline {winner}")),
            "{error}"
        );
        let seen = rig.sink.inspect(winner).await.unwrap().unwrap();
        rig.sink.forget(winner, &seen).await.unwrap();
    }
}

async fn rig_record(rig: &ConformanceRig) -> Option<PipelineRecord> {
    rig.sink.inspect(&rig.pipeline).await.unwrap()
}

/// Runs every contract test for the rig that `$maker` (an async function without arguments) builds.
///
/// `except { test: "reason", … }` after the maker leaves out the tests that cannot apply. `@sink` before it runs only
/// the tests of the sink, and `@each` only those that follow.
#[macro_export]
macro_rules! conformance {
    ($maker:path $(, except $exceptions:tt)?) => {
        $crate::conformance!(@sink_and $maker, [
            tail_is_ordered, tail_resumes_exactly, a_dropped_read_loses_nothing, an_idle_source_reaches_its_head,
            another_lineage_is_a_gap, scan_sees_every_key_once, a_scan_resumes_after_any_key,
            get_returns_existing_keys, body_roundtrips_bit_for_bit] $($exceptions)?);
    };
    (@sink $maker:path $(, except $exceptions:tt)?) => {
        $crate::conformance!(@sink_and $maker, [] $($exceptions)?);
    };
    (@sink_and $maker:path, [$($more:ident),*] $({ $($exception:ident: $reason:literal),* $(,)? })?) => {
        $crate::conformance!(@unless ($) $maker, [$($($exception)*)?], $($more,)*
            inspect_claims_nothing, commit_is_atomic,
            staged_changes_appear_with_their_commit, commits_in_flight_land_in_order, a_repeated_commit_is_applied_once,
            a_late_duplicate_commit_changes_nothing, a_commit_out_of_turn_is_refused, older_epoch_is_fenced,
            a_claim_must_name_the_current_epoch, the_owner_too_must_name_the_current_epoch,
            checkpoint_never_moves_back, positions_are_stored_unchanged,
            a_commit_forgets_partitions_before_it_adds_positions, each_lane_has_its_own_record,
            a_staging_lane_can_keepalive_or_cannot_be_taken_over,
            a_keepalive_of_an_older_epoch_changes_nothing,
            a_takeover_is_refused_if_the_idle_lane_has_moved,
            a_new_lane_count_keeps_the_rows_and_drops_the_positions,
            the_control_record_is_compare_and_set_and_outlives_pipelines,
            a_forgotten_pipeline_leaves_its_data_and_nothing_else);
    };
    // A macro compares two names only by matching one against a rule. So this defines a macro with a rule for each
    // exception, for which it needs a `$` as an argument.
    (@unless ($dollar:tt) $maker:path, [$($exception:ident)*], $($question:ident),*) => {
        macro_rules! unless_excepted {
            $(($exception) => {};)*
            ($dollar other:ident) => { $crate::conformance!(@each $maker, $dollar other); };
        }
        $(unless_excepted!($question);)*
        // An exception must name a test that exists.
        $(const _: fn($crate::conformance::ConformanceRig) = |rig| drop($crate::conformance::$exception(rig));)*
    };
    (@each $maker:path, $($question:ident),*) => {
        $(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $question() {
                $crate::conformance::$question($maker().await).await;
            }
        )*
    };
}

#[cfg(test)]
mod memory_keeps_the_contracts {
    use driftless_core::sink::CommitLimits;

    use super::*;
    use crate::memory;

    async fn rig() -> ConformanceRig {
        let world = memory::MemoryDatabase::new(&[""], 1);
        let limits = CommitLimits {
            changes: 1000,
            bytes: 1 << 20,
            stage: true,
            in_flight: 4,
        };
        let sink = memory::MemorySink::new(limits);
        let writes = world.clone();
        let write = move |all: &[SourceWrite]| {
            let write = |(key, value): &SourceWrite| match value {
                Some(value) => memory::TransactionWrite::Put(
                    0,
                    key.clone(),
                    [value.clone(), b"second".to_vec()],
                ),
                None => memory::TransactionWrite::Delete(0, key.clone()),
            };
            writes.transact(&all.iter().map(write).collect::<Vec<_>>());
        };
        ConformanceRig {
            store: Arc::from(world.store()),
            sink_store: Arc::from(sink.store()),
            source: Arc::new(world),
            sink: Arc::new(sink),
            control: None,
            rows: RowKind::Items,
            pipeline: pipeline(),
            write: Box::new(write),
            held: <[u8]>::to_vec,
            guard: Box::new(()),
        }
    }

    conformance!(
        rig,
        except {
            the_control_record_is_compare_and_set_and_outlives_pipelines: "this rig has no control record",
        }
    );
}
