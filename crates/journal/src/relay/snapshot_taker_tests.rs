//! Tests snapshots during a capture. The source and its store follow a script, and the disk is in memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};

use driftless_core::model::{ChangeBatch, Position, SourceTable};
use driftless_core::row_store::{RowStore, ScanRange};

use super::tests::{LONG, Numbers, at, number, partition, pool, settings, stream, take, until};
use super::*;
use crate::faulty_disk::FaultyDisk;
use crate::tests::{place, put};
use crate::{EvictionPolicy, JournalEventRecord, JournalReadOutcome, JournalReader, snapshots};

/// Called before each page, with the number of pages read so far. The page arrives once this returns true.
type Event = Box<dyn Fn(u64) -> Result<bool> + Send + Sync>;

/// Returns the first row after a position, in the state after the change with this number.
type Rows = fn(u64, &Position) -> Option<(String, String)>;

/// A store with one row per page.
#[derive(Clone)]
struct Shelf(Arc<Board>);

struct Board {
    numbers: Numbers,
    rows: Rows,
    freezes: bool,
    /// The head that a frozen view shows.
    frozen: Option<u64>,
    pages: AtomicU64,
    /// Called before the view is taken.
    before: fn(&Numbers),
    event: Arc<Event>,
}

impl Shelf {
    /// Creates a store that shows the current state of `numbers`.
    fn store(
        numbers: &Numbers,
        freezes: bool,
        before: fn(&Numbers),
        event: Event,
    ) -> Arc<dyn RowStore> {
        let rows: Rows = |head, after| {
            state(head)
                .into_iter()
                .find(|(key, _)| Position::at(key) > *after)
        };
        let numbers = numbers.clone();
        let pages = AtomicU64::new(0);
        let event = Arc::new(event);
        Arc::new(Self(Arc::new(Board {
            numbers,
            rows,
            freezes,
            frozen: None,
            pages,
            before,
            event,
        })))
    }
}

/// Creates a store with the same `rows` at all times.
pub(super) fn fixed(rows: Rows, event: Event) -> Arc<dyn RowStore> {
    let numbers = Numbers::new();
    let pages = AtomicU64::new(0);
    let event = Arc::new(event);
    Arc::new(Shelf(Arc::new(Board {
        numbers,
        rows,
        freezes: false,
        frozen: None,
        pages,
        before: |_| {},
        event,
    })))
}

/// Returns an event that writes `count` changes, which may depend on the number of pages read so far.
fn writes(source: &Numbers, count: fn(u64) -> u64) -> Event {
    let own = source.clone();
    Box::new(move |page| {
        own.write(count(page));
        Ok(true)
    })
}

/// Returns the state after the change `head`: each key with its value.
fn state(head: u64) -> BTreeMap<String, String> {
    (1..=head)
        .map(|number| (format!("{}", number % 7), format!("value-{number}")))
        .collect()
}

impl RowStore for Shelf {
    fn tables(&self) -> BoxedFuture<'_, Vec<Arc<SourceTable>>> {
        Box::pin(async { Ok(vec![Arc::default()]) })
    }

    fn ranges(&self, _: usize) -> BoxedFuture<'_, Vec<ScanRange>> {
        Box::pin(async {
            Ok(vec![ScanRange {
                name: "all".into(),
                table: Arc::default(),
            }])
        })
    }

    fn range<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ScanRange> {
        Box::pin(async {
            Ok(ScanRange {
                name: name.to_owned(),
                table: Arc::default(),
            })
        })
    }

    fn scan<'a>(
        &'a self,
        range: &'a ScanRange,
        after: &'a Position,
        mut batch: ChangeBatch,
        _: usize,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async move {
            let page = self.0.pages.fetch_add(1, SeqCst);
            while !(self.0.event)(page)? {
                tokio::time::sleep(std::time::Duration::from_millis(2)).await;
            }
            let head = match self.0.frozen {
                Some(head) => head,
                None => number(&self.0.numbers.head().await?),
            };
            let table = batch.table(&range.table);
            let upto = (self.0.rows)(head, after).map_or(Position::End, |(key, value)| {
                batch.push(
                    driftless_core::model::ChangeOp::Put,
                    false,
                    table,
                    key.as_bytes(),
                    value.as_bytes(),
                    0,
                );
                Position::at(key)
            });
            batch.resume_at(upto);
            Ok(batch)
        })
    }

    fn get<'a>(
        &'a self,
        _: &'a Arc<SourceTable>,
        _: &'a [&'a [u8]],
        batch: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async { Ok(batch) })
    }

    fn frozen(&self) -> BoxedFuture<'_, Option<Box<dyn RowStore>>> {
        Box::pin(async {
            if !self.0.freezes {
                return Ok(None);
            }
            (self.0.before)(&self.0.numbers);
            let frozen = Some(number(&self.0.numbers.head().await?));
            let Board {
                numbers,
                rows,
                freezes,
                before,
                event,
                ..
            } = &*self.0;
            let numbers = numbers.clone();
            let pages = AtomicU64::new(0);
            let event = Arc::clone(event);
            let board = Board {
                numbers,
                rows: *rows,
                freezes: *freezes,
                frozen,
                pages,
                before: *before,
                event,
            };
            Ok(Some(Box::new(Self(Arc::new(board))) as Box<dyn RowStore>))
        })
    }
}

const HOUR: std::time::Duration = std::time::Duration::from_secs(3600);

fn relay(
    source: &Numbers,
    disk: &FaultyDisk,
    store: Arc<dyn RowStore>,
    now: fn() -> UnixMicros,
) -> Arc<JournalRelay> {
    let snapshots = Some(SnapshotSettings {
        is_vital: None,
        store,
        every: HOUR,
    });
    JournalRelay::new(
        Arc::new(source.clone()),
        RelaySettings {
            snapshots,
            now,
            ..settings(disk, AckPolicy::Sink, &["a"])
        },
    )
}

pub(super) fn whole(disk: &FaultyDisk) -> Vec<JournalSnapshot> {
    let disk: Arc<dyn JournalDisk> = Arc::new(disk.clone());
    snapshots(&disk, &JournalKeyring::default()).unwrap_or_default()
}

/// Restores each state since the end of the snapshot, from its pages and the changes since its beginning, and checks
/// it. Returns the number of states.
fn states(disk: &FaultyDisk, snapshot: JournalSnapshot) -> u64 {
    let open = || {
        JournalReader::at_sequence(
            Arc::new(disk.clone()),
            JournalKeyring::default(),
            snapshot.began,
        )
        .unwrap()
    };
    let mut reader = open();
    let mut map = BTreeMap::new();
    let mut ended = None;
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    while ended.is_none() {
        let mut batch = ChangeBatch::unpooled();
        match reader.next(&mut batch, usize::MAX, u64::MAX).unwrap() {
            JournalReadOutcome::Page(id) if id == snapshot.id => {
                map.extend(batch.rows().map(|row| (text(row.key), text(row.body))));
            }
            JournalReadOutcome::Note(JournalEventRecord::Ended {
                snapshot: id,
                head,
                whole: true,
                ..
            }) if id == snapshot.id => {
                ended = Some(number(&head));
            }
            JournalReadOutcome::End => panic!("the snapshot must end"),
            _ => {}
        }
    }
    let mut reader = open();
    let mut compared = 0;
    loop {
        let mut batch = ChangeBatch::unpooled();
        match reader.next(&mut batch, usize::MAX, u64::MAX).unwrap() {
            JournalReadOutcome::Run => {
                for row in batch.rows() {
                    map.insert(text(row.key), text(row.body));
                    let at: u64 = text(row.body)
                        .strip_prefix("value-")
                        .unwrap()
                        .parse()
                        .unwrap();
                    if Some(at) >= ended {
                        assert_eq!(
                            map,
                            state(at),
                            "at {at}, from a snapshot that ended at {ended:?}"
                        );
                        compared += 1;
                    }
                }
            }
            JournalReadOutcome::End => return compared,
            _ => {}
        }
    }
}

/// Returns all notes about snapshots in the journal, as words.
pub(super) fn notes(disk: &FaultyDisk) -> Vec<String> {
    let mut reader =
        JournalReader::at_beginning(Arc::new(disk.clone()), JournalKeyring::default()).unwrap();
    let mut words = Vec::new();
    loop {
        let mut batch = ChangeBatch::unpooled();
        match reader.next(&mut batch, usize::MAX, u64::MAX).unwrap() {
            JournalReadOutcome::Note(JournalEventRecord::Began { snapshot, .. }) => {
                words.push(format!("began {snapshot}"))
            }
            JournalReadOutcome::Note(JournalEventRecord::Ended {
                snapshot, whole, ..
            }) => words.push(format!("ended {snapshot} {whole}")),
            JournalReadOutcome::Note(JournalEventRecord::Gap { .. }) => words.push("gap".into()),
            JournalReadOutcome::End => return words,
            _ => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_and_later_changes_restore_every_state() {
    for freezes in [false, true] {
        let source = Numbers::new();
        let disk = FaultyDisk::default();
        source.write(30);
        // During the snapshot, keys before and after the current page change.
        let event = writes(&source, |page| if page < 8 { 3 } else { 0 });
        let store = Shelf::store(&source, freezes, |source| source.write(5), event);
        let relay = relay(&source, &disk, store, || 1);
        let mut a = stream(&relay, "a", 10).await;
        until("a snapshot is complete", || !whole(&disk).is_empty()).await;
        source.write(20);
        let head = number(&source.head().await.unwrap());
        take(a.as_mut(), 10, head).await;
        relay.stop().await.unwrap();
        assert!(states(&disk, whole(&disk)[0]) > 20);
        assert_eq!(notes(&disk), ["began 1", "ended 1 true"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_snapshot_is_taken_only_when_the_last_is_old() {
    static NOW: AtomicI64 = AtomicI64::new(1);
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    source.write(5);
    let begin = || {
        let store = Shelf::store(&source, false, |_| {}, Box::new(|_| Ok(true)));
        relay(&source, &disk, store, || NOW.load(SeqCst))
    };
    let first = begin();
    drop(stream(&first, "a", 5).await);
    until("a snapshot is complete", || whole(&disk).len() == 1).await;
    first.stop().await.unwrap();
    // A restart alone does not start another snapshot.
    NOW.store(3_599_000_000, SeqCst);
    let second = begin();
    drop(stream(&second, "a", 5).await);
    source.write(1);
    until("the capture has written something", || {
        second
            .running
            .try_lock()
            .is_ok_and(|r| r.as_ref().unwrap().hub.durable().0 > 0)
    })
    .await;
    second.stop().await.unwrap();
    assert_eq!(notes(&disk), ["began 1", "ended 1 true"]);
    NOW.store(3_601_000_001, SeqCst);
    let third = begin();
    drop(stream(&third, "a", 5).await);
    until("another snapshot is complete", || whole(&disk).len() == 2).await;
    third.stop().await.unwrap();
    assert_eq!(whole(&disk)[1].ended_at, 3_601_000_001);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_source_ends_only_the_snapshot() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    source.write(5);
    let broken = Arc::new(AtomicBool::new(true));
    let is = Arc::clone(&broken);
    let event: Event = Box::new(move |page| match page == 2 && is.swap(false, SeqCst) {
        true => Err(Error::config("the table is locked away")),
        false => Ok(true),
    });
    let relay = relay(
        &source,
        &disk,
        Shelf::store(&source, false, |_| {}, event),
        || 1,
    );
    let mut a = stream(&relay, "a", 5).await;
    until("the first snapshot has failed", || !broken.load(SeqCst)).await;
    source.write(50);
    take(a.as_mut(), 5, 55).await;
    until("the next snapshot is complete", || whole(&disk).len() == 1).await;
    assert_eq!(
        notes(&disk),
        ["began 1", "ended 1 false", "began 2", "ended 2 true"]
    );
    relay.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_change_before_the_view_invalidates_the_snapshot() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    source.write(5);
    // Change 6 happens between the beginning and the first view, change 9 after the second view.
    source.with(|state| state.moves = [6, 9].into());
    let event = writes(&source, |page| if page == 3 { 2 } else { 0 });
    let before = |source: &Numbers| source.write(1);
    let relay = relay(
        &source,
        &disk,
        Shelf::store(&source, true, before, event),
        || 1,
    );
    let mut a = stream(&relay, "a", 5).await;
    until("a snapshot is complete", || whole(&disk).len() == 1).await;
    assert_eq!(
        notes(&disk),
        ["began 1", "ended 1 false", "began 2", "ended 2 true"]
    );
    take(a.as_mut(), 5, 9).await;
    relay.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncate_during_the_read_invalidates_the_snapshot() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    source.write(5);
    source.with(|state| state.clears = [6].into());
    let event = writes(&source, |page| u64::from(page == 2));
    let relay = relay(
        &source,
        &disk,
        Shelf::store(&source, true, |_| {}, event),
        || 1,
    );
    let a = stream(&relay, "a", 5).await;
    until("a snapshot is complete", || whole(&disk).len() == 1).await;
    assert_eq!(
        notes(&disk)[..4],
        ["began 1", "ended 1 false", "began 2", "ended 2 true"]
    );
    drop(a);
    relay.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_of_a_view_is_valid_from_its_start() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    source.write(5);
    let relay = relay(
        &source,
        &disk,
        Shelf::store(&source, true, |_| {}, writes(&source, |_| 1)),
        || 1,
    );
    let a = stream(&relay, "a", 5).await;
    until("a snapshot is complete", || whole(&disk).len() == 1).await;
    let folder: Arc<dyn JournalDisk> = Arc::new(disk.clone());
    let mut reader = crate::JournalReader::at_beginning(folder, JournalKeyring::default()).unwrap();
    let ended = loop {
        match reader
            .next(&mut ChangeBatch::unpooled(), usize::MAX, u64::MAX)
            .unwrap()
        {
            JournalReadOutcome::Note(JournalEventRecord::Ended { head, .. }) => {
                break number(&head);
            }
            JournalReadOutcome::End => panic!("the journal must contain the end of the snapshot"),
            _ => {}
        }
    };
    assert_eq!(ended, 5);
    drop(a);
    relay.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_delays_a_snapshot_and_a_stop_cancels_it() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    source.write(20);
    let reached = Arc::new(AtomicBool::new(false));
    let full = disk.clone();
    let told = Arc::clone(&reached);
    let event: Event = Box::new(move |page| {
        if page == 3 && !told.swap(true, SeqCst) {
            full.room(Some(0));
        }
        Ok(true)
    });
    let first = relay(
        &source,
        &disk,
        Shelf::store(&source, false, |_| {}, event),
        || 1,
    );
    let a = first.source("a");
    // The snapshot may have filled the disk before this reader's position could be saved.
    match a.tail(&at(20), &pool()).await {
        Ok(tail) => drop(tail),
        Err(error) => assert!(
            error.kind() == ErrorKind::Transient && reached.load(SeqCst),
            "{error}"
        ),
    }
    until("the status reports a problem", || a.problem().is_some()).await;
    disk.room(None);
    until("the problem is gone, and a snapshot is complete", || {
        a.problem().is_none() && whole(&disk).len() == 1
    })
    .await;
    first.stop().await.unwrap();
    // The snapshot that was under way was given up.
    assert_eq!(notes(&disk), ["began 1", "began 2", "ended 2 true"]);
    // Another snapshot is due. Its first page never arrives.
    let reading = Arc::new(AtomicBool::new(false));
    let told = Arc::clone(&reading);
    let event: Event = Box::new(move |_| {
        told.store(true, SeqCst);
        Ok(false)
    });
    let second = relay(
        &source,
        &disk,
        Shelf::store(&source, false, |_| {}, event),
        || 9_000_000_000,
    );
    drop(stream(&second, "a", 20).await);
    until("the first page is being read", || reading.load(SeqCst)).await;
    tokio::time::timeout(LONG, second.stop())
        .await
        .expect("the relay stops")
        .unwrap();
    let unfinished = notes(&disk);
    assert_eq!(unfinished[3], "began 3", "{unfinished:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gap_causes_a_new_snapshot_at_once() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    source.write(5);
    let store = |broken: bool| {
        let event: Event = Box::new(move |_| {
            if broken {
                Err(Error::transient("away"))
            } else {
                Ok(true)
            }
        });
        Shelf::store(&source, false, |_| {}, event)
    };
    let first = relay(&source, &disk, store(false), || 1);
    drop(stream(&first, "a", 5).await);
    until("a snapshot is complete", || whole(&disk).len() == 1).await;
    first.stop().await.unwrap();
    source.write(10);
    source.with(|state| state.lost = 10);
    let second = relay(&source, &disk, store(true), || 2);
    drop(second.source("a").snapshot_position().await.unwrap());
    until("the second snapshot has failed", || {
        notes(&disk).contains(&"ended 2 false".to_owned())
    })
    .await;
    second.stop().await.unwrap();
    let third = relay(&source, &disk, store(false), || 3);
    drop(third.source("a").snapshot_position().await.unwrap());
    until("another snapshot is complete", || whole(&disk).len() == 2).await;
    third.stop().await.unwrap();
    assert_eq!(
        notes(&disk),
        [
            "began 1",
            "ended 1 true",
            "gap",
            "began 2",
            "ended 2 false",
            "began 3",
            "ended 3 true"
        ]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_is_skipped_if_it_would_outrun_a_sink() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    let snapshots = Some(SnapshotSettings {
        is_vital: None,
        store: Shelf::store(&source, false, |_| {}, Box::new(|_| Ok(true))),
        every: HOUR,
    });
    let retention = JournalRetention {
        bytes: 5000,
        age: 1_000_000,
        outrun: EvictionPolicy::All,
    };
    let settings = RelaySettings {
        snapshots,
        retention,
        ..settings(&disk, AckPolicy::Sink, &["a"])
    };
    // An absent destination needs most of the room that the journal may use.
    crate::JournalReaderCursor::new("a", 1, 1)
        .write(&disk)
        .unwrap();
    let before = JournalWriter::open(Arc::new(disk.clone()), JournalOptions::new("numbers"))
        .unwrap()
        .0;
    for number in 0..100 {
        let body = format!("{number:0>90}");
        let batch = put(
            &partition(),
            place(number),
            number + 1,
            b"key",
            body.as_bytes(),
            1,
        );
        before.append(&batch, 1).unwrap();
        before.commit().unwrap();
    }
    drop(before);
    source.write(100);
    let relay = JournalRelay::new(Arc::new(source.clone()), settings);
    let mut a = stream(&relay, "a", 100).await;
    source.write(3);
    take(a.as_mut(), 100, 103).await;
    relay.stop().await.unwrap();
    assert_eq!(notes(&disk), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_keeps_only_the_snapshots_it_needs() {
    static NOW: AtomicI64 = AtomicI64::new(1);
    const PERIOD: i64 = 3_600_000_000;
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    source.write(5);
    let store = Shelf::store(&source, false, |_| {}, Box::new(|_| Ok(true)));
    let settings = RelaySettings {
        snapshots: Some(SnapshotSettings {
            is_vital: None,
            store,
            every: HOUR,
        }),
        now: || NOW.load(SeqCst),
        retention: JournalRetention {
            bytes: u64::MAX,
            age: PERIOD + PERIOD / 2,
            outrun: EvictionPolicy::All,
        },
        options: Box::new(|| JournalOptions {
            segment_bytes: 1,
            ..JournalOptions::new("numbers")
        }),
        ..settings(&disk, AckPolicy::Sink, &["a"])
    };
    let relay = JournalRelay::new(Arc::new(source.clone()), settings);
    let mut from = 5;
    for period in 0..5 {
        NOW.store(1 + period * (PERIOD + 1), SeqCst);
        // The journal checks once a minute whether a snapshot is due, and also when a stream begins anew.
        let mut a = stream(&relay, "a", from).await;
        source.write(3);
        take(a.as_mut(), from, from + 3).await;
        from += 3;
        a.release(&at(from)).await.unwrap();
        until("a snapshot has just ended", || {
            whole(&disk)
                .last()
                .is_some_and(|last| last.ended_at == NOW.load(SeqCst))
        })
        .await;
        drop(a);
        relay.stop().await.unwrap();
    }
    let mut a = stream(&relay, "a", from).await;
    a.release(&at(from)).await.unwrap();
    // What remains: the newest two snapshots, and the one that restores the state of one and a half periods ago.
    until("the oldest snapshots are removed", || {
        whole(&disk).len() == 3
    })
    .await;
    let oldest = whole(&disk)[0];
    assert!(oldest.ended_at <= NOW.load(SeqCst) - PERIOD - PERIOD / 2);
    states(&disk, oldest);
    drop(a);
    relay.stop().await.unwrap();
}
