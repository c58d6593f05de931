//! Tests the relay between a scripted source and the destinations that follow. The disk is in memory.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, PartitionId, Position, SourceTable,
};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::*;
use crate::faulty_disk::FaultyDisk;
use crate::{EvictionPolicy, JournalReaderCursor};

/// A source of numbered transactions: number `n` puts `value-n` under the key `n % 7` of one partition.
#[derive(Clone)]
pub(super) struct Numbers(Arc<Inner>);

pub(super) struct Inner {
    state: Mutex<State>,
    head: watch::Sender<u64>,
}

#[derive(Default)]
pub(super) struct State {
    /// The position up to which the source may forget.
    pub(super) released: u64,
    /// The position up to which the source forgot by itself.
    pub(super) lost: u64,
    /// The positions at which tails were opened.
    pub(super) opened: Vec<u64>,
    failing: bool,
    pub(super) is_near_limit: bool,
    /// The numbers of the patches that take the rest of their row from another key.
    pub(super) moves: BTreeSet<u64>,
    /// The numbers of the changes that empty the table, instead of writing a row.
    pub(super) clears: BTreeSet<u64>,
}

pub(super) const LONG: Duration = Duration::from_secs(180);

pub(super) fn partition() -> PartitionId {
    PartitionId::new("numbers/1")
}

pub(super) fn position(number: u64) -> Position {
    Position::at(format!("{number:08}"))
}

pub(super) fn at(number: u64) -> Checkpoint {
    [(partition(), position(number))].into_iter().collect()
}

pub(super) fn number(checkpoint: &Checkpoint) -> u64 {
    match checkpoint.get(&partition()) {
        Position::At { at, .. } => std::str::from_utf8(at)
            .unwrap()
            .trim_end_matches('~')
            .parse()
            .unwrap(),
        _ => 0,
    }
}

impl Numbers {
    pub(super) fn new() -> Self {
        Self(Arc::new(Inner {
            state: Mutex::default(),
            head: watch::Sender::new(0),
        }))
    }

    pub(super) fn write(&self, count: u64) {
        self.0.head.send_modify(|head| *head += count);
    }

    /// Goes back to the position `head`, as after a restore from a backup. Later changes and releases are lost.
    fn go_back(&self, head: u64) {
        self.with(|state| state.released = state.released.min(head));
        self.0.head.send_replace(head);
    }

    pub(super) fn with<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        let done = act(&mut self.0.state.lock());
        self.0.head.send_modify(|_| {});
        done
    }
}

impl Source for Numbers {
    fn head(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(async { Ok(at(*self.0.head.borrow())) })
    }

    fn snapshot_position(&self) -> BoxedFuture<'_, Checkpoint> {
        self.head()
    }

    fn tail<'a>(
        &'a self,
        from: &'a Checkpoint,
        pool: &'a BatchPool,
    ) -> BoxedFuture<'a, Box<dyn ChangeStream>> {
        Box::pin(async move {
            let from = number(from);
            let head = *self.0.head.borrow();
            let lost = self.with(|state| state.lost.max(state.released));
            if from < lost || from > head {
                return Err(Error::position_lost(format!(
                    "start at {from}: it has {lost} to {head}"
                )));
            }
            self.with(|state| state.opened.push(from));
            Ok(Box::new(Counting {
                numbers: self.clone(),
                at: from,
                pool: pool.clone(),
            }) as Box<dyn ChangeStream>)
        })
    }

    fn is_near_limit(&self) -> bool {
        self.with(|state| state.is_near_limit)
    }
}

struct Counting {
    numbers: Numbers,
    at: u64,
    pool: BatchPool,
}

impl ChangeStream for Counting {
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch> {
        Box::pin(async {
            let mut head = self.numbers.0.head.subscribe();
            loop {
                if self.numbers.with(|state| state.failing) {
                    return Err(Error::transient("the source is away"));
                }
                if *head.borrow_and_update() > self.at {
                    break;
                }
                head.changed().await.unwrap();
            }
            let mut batch = self.pool.take().await;
            batch.begin(
                &partition(),
                position(self.at),
                ChangePositionScheme::Ordinal,
            );
            let table = batch.table(&Arc::new(SourceTable::default()));
            self.at += 1;
            let key = format!("{}", self.at % 7);
            let value = format!("value-{}", self.at);
            let at = self.at;
            let (moves, clears) = self
                .numbers
                .with(|state| (state.moves.contains(&at), state.clears.contains(&at)));
            match (moves, clears) {
                (true, _) => batch.push_moved(
                    ChangeOp::Patch,
                    false,
                    table,
                    key.as_bytes(),
                    value.as_bytes(),
                    Some(b"old"),
                    1,
                ),
                (_, true) => batch.push(ChangeOp::Clear, false, table, b"", b"", 1),
                _ => batch.push(
                    ChangeOp::Put,
                    false,
                    table,
                    key.as_bytes(),
                    value.as_bytes(),
                    1,
                ),
            }
            batch.resume_at(position(self.at));
            Ok(batch)
        })
    }

    fn release<'a>(&'a mut self, upto: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        let upto = number(upto);
        self.numbers
            .with(|state| state.released = state.released.max(upto));
        Box::pin(async { Ok(()) })
    }
}

fn relay(source: &Numbers, disk: &FaultyDisk, ack: AckPolicy, names: &[&str]) -> Arc<JournalRelay> {
    JournalRelay::new(Arc::new(source.clone()), settings(disk, ack, names))
}

pub(super) fn settings(disk: &FaultyDisk, ack: AckPolicy, names: &[&str]) -> RelaySettings {
    let disk: Arc<dyn JournalDisk> = Arc::new(disk.clone());
    RelaySettings {
        isolates_tables: false,
        observations: None,
        other_captures: None,
        name: "numbers".into(),
        names: names.iter().map(|name| (*name).to_owned()).collect(),
        ack,
        memory: 1 << 20,
        disk: Box::new(move || Ok(Arc::clone(&disk))),
        options: Box::new(|| JournalOptions::new("numbers")),
        keys: JournalKeyring::default(),
        retention: JournalRetention {
            bytes: u64::MAX,
            age: 1_000_000,
            outrun: EvictionPolicy::All,
        },
        snapshots: None,
        now: || 1,
        periods: TaskPeriods {
            tidy: TIDY,
            tick: TIDY / 2,
            retry: TIDY / 2,
            ..TaskPeriods::default()
        },
    }
}

/// How often the relays of these tests tidy their journals.
pub(super) const TIDY: Duration = Duration::from_millis(200);

pub(super) fn pool() -> BatchPool {
    BatchPool::new(4, 64 << 10)
}

/// Takes batches until `tail` has returned the change `upto`. Checks that each change is the next one after `from`.
pub(super) async fn take(tail: &mut dyn ChangeStream, mut from: u64, upto: u64) {
    while from < upto {
        from = take_batch(tail, from).await;
    }
    assert_eq!(from, upto);
}

/// The same for one batch, which has several changes if it was read from the disk. Returns its last change.
pub(super) async fn take_batch(tail: &mut dyn ChangeStream, mut from: u64) -> u64 {
    let batch = tokio::time::timeout(LONG, tail.next())
        .await
        .expect("the tail returns the next batch")
        .unwrap();
    for row in batch.rows() {
        from += 1;
        assert_eq!(
            std::str::from_utf8(row.body).unwrap(),
            format!("value-{from}")
        );
        assert_eq!(
            std::str::from_utf8(row.key).unwrap(),
            format!("{}", from % 7)
        );
    }
    assert_eq!(*batch.upto(), position(from));
    from
}

pub(super) async fn until(what: &str, mut is: impl FnMut() -> bool) {
    let waited = tokio::time::timeout(LONG, async {
        while !is() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    });
    waited
        .await
        .unwrap_or_else(|_| panic!("timed out waiting until {what}"));
}

pub(super) async fn error_kind(tail: &mut dyn ChangeStream) -> ErrorKind {
    loop {
        if let Err(error) = tokio::time::timeout(LONG, tail.next())
            .await
            .expect("the tail returns a batch or an error")
        {
            return error.kind();
        }
    }
}

/// Opens the stream `name`, whose destination has everything up to the change `from`.
pub(super) async fn stream(
    relay: &Arc<JournalRelay>,
    name: &str,
    from: u64,
) -> Box<dyn ChangeStream> {
    relay.source(name).tail(&at(from), &pool()).await.unwrap()
}

/// Returns why the stream `name` cannot follow `relay` after the change `from`.
async fn refused(relay: &Arc<JournalRelay>, name: &str, from: u64) -> ErrorKind {
    let opened = relay.source(name).tail(&at(from), &pool()).await.map(drop);
    opened.expect_err("the stream must not open").kind()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_streams_share_one_reader_of_the_source() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    source.write(3);
    let relay = relay(&source, &disk, AckPolicy::Sink, &["a", "b"]);
    let a = relay.source("a");
    let b = relay.source("b");
    assert_eq!(a.snapshot_position().await.unwrap(), at(3));
    source.write(2);
    let snapshot_position = b.snapshot_position().await.unwrap();
    assert!(
        (3..=5).contains(&number(&snapshot_position)),
        "the journal has this position: {snapshot_position}"
    );
    let mut a = a.tail(&at(3), &pool()).await.unwrap();
    let mut b = b.tail(&snapshot_position, &pool()).await.unwrap();
    source.write(5);
    take(a.as_mut(), 3, 10).await;
    take(b.as_mut(), number(&snapshot_position), 10).await;
    a.release(&at(10)).await.unwrap();
    b.release(&at(7)).await.unwrap();
    until(
        "the source is released up to the slower destination",
        || source.with(|state| state.released == 7),
    )
    .await;
    b.release(&at(10)).await.unwrap();
    until("the source is released up to the end", || {
        source.with(|state| state.released == 10)
    })
    .await;
    assert_eq!(source.with(|state| state.opened.clone()), [3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_stream_delays_no_other_and_resumes_from_the_journal() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    let relay = relay(&source, &disk, AckPolicy::Sink, &["a", "b"]);
    let mut a = stream(&relay, "a", 0).await;
    let mut b = stream(&relay, "b", 0).await;
    source.write(10);
    take(b.as_mut(), 0, 10).await;
    // This is far more than the ring keeps.
    for step in 0..20 {
        source.write(100);
        take(
            a.as_mut(),
            if step == 0 { 0 } else { 10 + step * 100 },
            10 + (step + 1) * 100,
        )
        .await;
    }
    take(b.as_mut(), 10, 2010).await;
    source.write(5);
    take(b.as_mut(), 2010, 2015).await;
    take(a.as_mut(), 2010, 2015).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn capture_resumes_at_the_end_of_the_journal() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    let first = relay(&source, &disk, AckPolicy::Journal, &["a"]);
    let mut a = stream(&first, "a", 0).await;
    source.write(50);
    take(a.as_mut(), 0, 50).await;
    until("the journal has all changes", || {
        source.with(|state| state.released == 50)
    })
    .await;
    drop(a);
    first.stop().await.unwrap();
    source.write(10);
    let second = relay(&source, &disk, AckPolicy::Journal, &["a", "b"]);
    let mut a = stream(&second, "a", 20).await;
    take(a.as_mut(), 20, 60).await;
    assert_eq!(source.with(|state| state.opened.clone()), [0, 50]);
    // If a stream needs changes that the source no longer has, the journal returns them.
    let mut b = stream(&second, "b", 1).await;
    take(b.as_mut(), 1, 60).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sink_ahead_of_the_journal_resumes_from_its_own_position() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    source.write(5);
    let first = relay(&source, &disk, AckPolicy::Sink, &["a", "b"]);
    drop(stream(&first, "a", 5).await);
    first.stop().await.unwrap();
    source.write(5);
    let second = relay(&source, &disk, AckPolicy::Sink, &["a", "b"]);
    // Changes that the source itself has lost are lost for every destination.
    assert_eq!(refused(&second, "a", 11).await, ErrorKind::PositionLost);
    let mut a = stream(&second, "a", 8).await;
    source.write(1);
    take(a.as_mut(), 8, 11).await;
    assert_eq!(refused(&second, "b", 5).await, ErrorKind::PositionLost);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn source_that_lost_changes_after_the_journal_is_a_gap() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    let first = relay(&source, &disk, AckPolicy::Sink, &["a", "b"]);
    let mut a = stream(&first, "a", 0).await;
    source.write(10);
    take(a.as_mut(), 0, 10).await;
    drop(a);
    first.stop().await.unwrap();
    source.write(10);
    source.with(|state| state.lost = 15);
    let second = relay(&source, &disk, AckPolicy::Sink, &["a", "b"]);
    assert_eq!(refused(&second, "a", 10).await, ErrorKind::PositionLost);
    let snapshot_position = second.source("a").snapshot_position().await.unwrap();
    assert_eq!(snapshot_position, at(20));
    let mut a = second
        .source("a")
        .tail(&snapshot_position, &pool())
        .await
        .unwrap();
    assert_eq!(refused(&second, "b", 5).await, ErrorKind::PositionLost);
    source.write(5);
    take(a.as_mut(), 20, 25).await;
    let snapshot_position = second.source("b").snapshot_position().await.unwrap();
    let mut b = second
        .source("b")
        .tail(&snapshot_position, &pool())
        .await
        .unwrap();
    source.write(5);
    take(b.as_mut(), number(&snapshot_position), 30).await;
}

/// The new history soon reaches positions that a destination already had in the old one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_source_is_a_gap_for_every_stream() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    let first = relay(&source, &disk, AckPolicy::Journal, &["a", "b"]);
    source.write(20);
    for name in ["a", "b"] {
        let mut tail = stream(&first, name, 0).await;
        take(tail.as_mut(), 0, 20).await;
        tail.release(&at(20)).await.unwrap();
    }
    first.stop().await.unwrap();
    source.go_back(10);
    source.write(5);
    // The destinations have changes that the source has lost.
    let second = relay(&source, &disk, AckPolicy::Journal, &["a", "b"]);
    assert_eq!(refused(&second, "a", 20).await, ErrorKind::PositionLost);
    let snapshot_position = second.source("a").resync_position().await.unwrap();
    assert_eq!(snapshot_position, at(15));
    // The process is killed before its destination has stored the pin.
    second.stop().await.unwrap();
    source.write(15);
    let third = relay(&source, &disk, AckPolicy::Journal, &["a", "b"]);
    assert_eq!(refused(&third, "a", 20).await, ErrorKind::PositionLost);
    assert_eq!(refused(&third, "b", 20).await, ErrorKind::PositionLost);
    third.source("a").resync_position().await.unwrap();
    until("the journal has all changes", || {
        source.with(|state| state.released == 30)
    })
    .await;
    for name in ["a", "b"] {
        let snapshot_position = third.source(name).resync_position().await.unwrap();
        // A stream may fail before its destination has stored the new pin. Then the destination still has its old
        // position.
        assert_eq!(refused(&third, name, 20).await, ErrorKind::PositionLost);
        let mut tail = third
            .source(name)
            .tail(&snapshot_position, &pool())
            .await
            .unwrap();
        take(tail.as_mut(), number(&snapshot_position), 30).await;
    }
    third.stop().await.unwrap();
    let fourth = relay(&source, &disk, AckPolicy::Journal, &["a", "b"]);
    take(stream(&fourth, "b", 20).await.as_mut(), 20, 30).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_capture_ends_its_followers_and_restarts_on_demand() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    let relay = relay(&source, &disk, AckPolicy::Sink, &["a", "b"]);
    let mut a = stream(&relay, "a", 0).await;
    let mut b = stream(&relay, "b", 0).await;
    source.write(3);
    take(a.as_mut(), 0, 3).await;
    source.with(|state| state.failing = true);
    assert_eq!(error_kind(a.as_mut()).await, ErrorKind::Transient);
    // The follower first gets the changes from before the failure.
    take(b.as_mut(), 0, 3).await;
    assert_eq!(error_kind(b.as_mut()).await, ErrorKind::Transient);
    source.with(|state| state.failing = false);
    source.write(2);
    let mut a = stream(&relay, "a", 3).await;
    let mut b = stream(&relay, "b", 1).await;
    take(a.as_mut(), 3, 5).await;
    take(b.as_mut(), 1, 5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_pauses_reading_until_there_is_room() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    let relay = relay(&source, &disk, AckPolicy::Sink, &["a"]);
    let a = relay.source("a");
    let mut tail = a.tail(&at(0), &pool()).await.unwrap();
    source.write(1);
    take(tail.as_mut(), 0, 1).await;
    disk.room(Some(0));
    source.write(1000);
    until("the status reports a problem", || a.problem().is_some()).await;
    let more = tokio::time::timeout(Duration::from_millis(300), take(tail.as_mut(), 1, 1001)).await;
    assert!(
        more.is_err(),
        "a change must not be returned before it can be written"
    );
    tail.release(&at(1)).await.unwrap();
    assert!(source.with(|state| state.released) <= 1);
    disk.room(None);
    until("the problem is gone", || a.problem().is_none()).await;
    drop(tail);
    let mut tail = a.tail(&at(1), &pool()).await.unwrap();
    take(tail.as_mut(), 1, 1001).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strained_source_is_released_by_the_journal() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    let relay = relay(&source, &disk, AckPolicy::Sink, &["a", "away"]);
    let mut a = stream(&relay, "a", 0).await;
    source.write(20);
    take(a.as_mut(), 0, 20).await;
    a.release(&at(20)).await.unwrap();
    assert_eq!(
        source.with(|state| state.released),
        0,
        "the source must wait for the second destination"
    );
    source.with(|state| state.is_near_limit = true);
    until("the journal has taken over", || {
        source.with(|state| state.released == 20)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_fsync_ends_the_stream_without_a_retry() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    let relay = relay(&source, &disk, AckPolicy::Sink, &["a"]);
    let mut a = stream(&relay, "a", 0).await;
    source.write(1);
    take(a.as_mut(), 0, 1).await;
    disk.fail(true);
    source.write(1);
    assert_eq!(error_kind(a.as_mut()).await, ErrorKind::Config);
    assert!(source.with(|state| state.released) <= 1);
    // Only a new process can find out what the disk holds.
    disk.fail(false);
    for _ in 0..3 {
        assert_eq!(refused(&relay, "a", 1).await, ErrorKind::Config);
    }
    assert_eq!(source.with(|state| state.opened.clone()), [0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_capture_without_followers_is_retried_until_stopped() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    let relay = relay(&source, &disk, AckPolicy::Journal, &["a"]);
    let a = relay.source("a");
    let snapshot_position = a.snapshot_position().await.unwrap();
    a.keep(&snapshot_position).await.unwrap();
    assert!(
        JournalReaderCursor::of(&disk, "a").unwrap().is_some(),
        "from now on, the journal keeps data for it, even after a kill"
    );
    source.with(|state| state.failing = true);
    let hub = relay.last_hub().clone().unwrap();
    until("the capture has ended", || hub.has_ended()).await;
    source.write(5);
    source.with(|state| state.failing = false);
    until("the journal has the changes written meanwhile", || {
        source.with(|state| state.released == 5)
    })
    .await;
    take(
        a.tail(&snapshot_position, &pool()).await.unwrap().as_mut(),
        0,
        5,
    )
    .await;
    source.with(|state| state.failing = true);
    let hub = relay.last_hub().clone().unwrap();
    until("the capture has ended", || hub.has_ended()).await;
    relay.stop().await.unwrap();
    let opened = source.with(|state| {
        state.failing = false;
        state.opened.len()
    });
    let asked = Arc::downgrade(&hub);
    drop(hub);
    until("no task uses the hub any more", || {
        asked.strong_count() == 0
    })
    .await;
    assert_eq!(source.with(|state| state.opened.len()), opened);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tail_can_be_reopened_while_its_position_is_saved() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    let relay = relay(&source, &disk, AckPolicy::Sink, &["a"]);
    let mut first = stream(&relay, "a", 0).await;
    for round in 0..3 {
        let from = round * 20;
        source.write(20);
        take(first.as_mut(), from, from + 20).await;
        disk.hold(true);
        first.release(&at(from + 20)).await.unwrap();
        tokio::task::block_in_place(|| disk.wait_for_sync());
        let again = relay.source("a");
        let opening = tokio::spawn(async move { again.tail(&at(from + 20), &pool()).await });
        // Give the two calls time to interfere with each other.
        tokio::time::sleep(Duration::from_millis(50)).await;
        disk.hold(false);
        first = opening.await.unwrap().unwrap();
    }
    source.write(1);
    take(first.as_mut(), 60, 61).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_get_only_what_the_journal_holds() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    let relay = relay(&source, &disk, AckPolicy::Sink, &["a"]);
    let mut a = stream(&relay, "a", 0).await;
    source.write(3);
    take(a.as_mut(), 0, 3).await;
    disk.room(Some(0));
    source.write(1);
    let early = tokio::time::timeout(Duration::from_millis(300), a.next()).await;
    assert!(
        early.is_err(),
        "a change must not be returned before the journal has it"
    );
    disk.room(None);
    take(a.as_mut(), 3, 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_during_a_sync_are_delivered_once_and_in_order() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    // The frames are small, and little memory is left for them, so that every code path runs.
    let options = || JournalOptions {
        frame_bytes: 300,
        waiting_bytes: 4000,
        ..JournalOptions::new("numbers")
    };
    let settings = RelaySettings {
        options: Box::new(options),
        ..settings(&disk, AckPolicy::Sink, &["a", "b"])
    };
    let relay = JournalRelay::new(Arc::new(source.clone()), settings);
    let mut a = stream(&relay, "a", 0).await;
    let mut b = stream(&relay, "b", 0).await;
    let mut a_has = 0;
    let mut b_has = 0;
    for round in 1..=20 {
        disk.hold(true);
        source.write(3);
        tokio::task::block_in_place(|| disk.wait_for_sync());
        source.write(50 * round);
        let early = tokio::time::timeout(Duration::from_millis(20), a.next()).await;
        assert!(
            early.is_err(),
            "a change must not be returned before it is durable"
        );
        disk.hold(false);
        let head = a_has + 3 + 50 * round;
        take(a.as_mut(), a_has, head).await;
        a_has = head;
        a.release(&at(a_has)).await.unwrap();
        if round % 4 == 0 {
            take(b.as_mut(), b_has, head).await;
            b_has = head;
        }
    }
    relay.stop().await.unwrap();
    let reached = crate::reached(
        &(Arc::new(disk) as Arc<dyn JournalDisk>),
        &JournalKeyring::default(),
    )
    .unwrap();
    assert_eq!(number(&reached), a_has);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_reads_from_a_slow_disk_still_advance() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    let relay = JournalRelay::new(
        Arc::new(source.clone()),
        settings(&disk, AckPolicy::Sink, &["a", "b"]),
    );
    let mut a = stream(&relay, "a", 0).await;
    let mut b = stream(&relay, "b", 0).await;
    source.write(3);
    take(a.as_mut(), 0, 3).await;
    take(b.as_mut(), 0, 3).await;
    // `b` waits in memory for a batch that the ring will drop before `b` reads it.
    assert!(
        tokio::time::timeout(Duration::from_millis(20), b.next())
            .await
            .is_err(),
        "`b` must wait for a change"
    );
    source.write(1000);
    take(a.as_mut(), 3, 1003).await;
    disk.slow(Duration::from_millis(5));
    let until = tokio::time::Instant::now() + LONG;
    let batch = loop {
        if let Ok(batch) = tokio::time::timeout(Duration::from_millis(1), b.next()).await {
            break batch.unwrap();
        }
        assert!(
            tokio::time::Instant::now() < until,
            "an interrupted read must continue, not start again"
        );
    };
    assert_eq!(std::str::from_utf8(batch.row(0).body).unwrap(), "value-4");
    disk.slow(Duration::ZERO);
    let given = number(&[(partition(), batch.upto().clone())].into_iter().collect());
    take(b.as_mut(), given, 1003).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sink_at_an_unknown_idle_position_gets_all_later_changes() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    source.write(10);
    source.with(|state| state.is_near_limit = true);
    let a = relay(&source, &disk, AckPolicy::Sink, &["a"]);
    drop(a.source("a").tail(&at(2), &pool()).await.unwrap());
    until("the source is released", || {
        source.with(|state| state.released == 10)
    })
    .await;
    // Nothing was committed between 5 and this position, which the source reported only once.
    for (quiet, ordinal) in [
        (Position::at("00000005~"), 0),
        (Position::at("00000005~").plus(1), 1),
    ] {
        let from: Checkpoint = [(partition(), quiet.clone())].into_iter().collect();
        let mut tail = a.source("a").tail(&from, &pool()).await.unwrap();
        let mut positions = Vec::new();
        while positions.len() < 3 {
            let batch = tokio::time::timeout(LONG, tail.next())
                .await
                .unwrap()
                .unwrap();
            let given = (0..batch.len())
                .map(|index| batch.position(index))
                .filter(|position| *position > quiet);
            positions.extend(given);
        }
        let sixth = Position::at("00000005~").plus(1);
        assert_eq!(positions.contains(&sixth), ordinal == 0, "{positions:?}");
        assert!(positions.contains(&position(6).plus(1)), "{positions:?}");
        assert!(positions.is_sorted());
    }
    a.stop().await.unwrap();
}
