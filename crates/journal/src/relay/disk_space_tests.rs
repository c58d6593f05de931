//! Tests the journal and its snapshots on a disk with little room.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use driftless_core::model::Position;
use driftless_core::row_store::RowStore;

use super::snapshot_taker_tests::{fixed, notes, whole};
use super::tests::{Numbers, at, pool, settings, stream, take_batch, until};
use super::*;
use crate::faulty_disk::FaultyDisk;
use crate::{EvictionPolicy, JournalReaderCursor};

/// Bytes of a page of [`heap`].
const PAGE: usize = 512 << 10;

/// Creates a table of `COUNT` large rows, one per page. `read` gets the number of pages read so far, including repeated
/// reads. While `held` is true, the first read of the table does not end.
fn heap<const COUNT: u64>(read: &Arc<AtomicU64>, held: &Arc<AtomicBool>) -> Arc<dyn RowStore> {
    let read = Arc::clone(read);
    let held = Arc::clone(held);
    let event = move |page| {
        read.store(page, SeqCst);
        Ok(page != COUNT || !held.load(SeqCst))
    };
    let rows = |_, after: &Position| {
        let key = (0..COUNT)
            .map(|row| format!("{row:04}"))
            .find(|key| Position::at(key) > *after)?;
        Some((key, "x".repeat(PAGE)))
    };
    fixed(rows, Box::new(event))
}

/// Creates a relay that keeps everything forever if the disk has room. Each batch has a segment of its own.
fn relay(
    source: &Numbers,
    disk: &FaultyDisk,
    names: &[&str],
    store: Option<Arc<dyn RowStore>>,
) -> Arc<JournalRelay> {
    let settings = RelaySettings {
        retention: JournalRetention {
            bytes: u64::MAX,
            age: UnixMicros::MAX,
            outrun: EvictionPolicy::All,
        },
        options: Box::new(|| JournalOptions {
            segment_bytes: 1,
            ..JournalOptions::new("numbers")
        }),
        snapshots: store.map(|store| SnapshotSettings {
            is_vital: None,
            store,
            every: Duration::from_secs(3600),
        }),
        ..settings(disk, AckPolicy::Sink, names)
    };
    JournalRelay::new(Arc::new(source.clone()), settings)
}

/// Reads and releases changes, as a destination that keeps up does.
async fn follow(tail: &mut dyn ChangeStream, mut from: u64, upto: u64) {
    while from < upto {
        from = take_batch(tail, from).await;
        tail.release(&at(from)).await.unwrap();
    }
    assert_eq!(from, upto);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_frees_only_segments_that_no_sink_needs() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    let relay = relay(&source, &disk, &["a", "b"], None);
    let mut a = stream(&relay, "a", 0).await;
    let mut b = stream(&relay, "b", 0).await;
    disk.room(Some(20_000));
    source.write(300);
    until("the status says that there is no room", || {
        relay.problem().is_some()
    })
    .await;
    for name in ["a", "b"] {
        assert!(
            !JournalReaderCursor::of(&disk, name)
                .unwrap()
                .unwrap()
                .outrun,
            "{name} must not lose the segments that it still needs"
        );
    }
    tokio::join!(follow(a.as_mut(), 0, 300), follow(b.as_mut(), 0, 300));
    until("the journal has room again", || relay.problem().is_none()).await;
    relay.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn too_large_snapshot_is_given_up_and_tried_again_later() {
    const FREE: usize = 24 << 20;
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    let read = Arc::default();
    disk.room(Some(FREE));
    let relay = relay(
        &source,
        &disk,
        &["a"],
        Some(heap::<60>(&read, &Arc::default())),
    );
    let mut a = stream(&relay, "a", 0).await;
    until("the first snapshot is given up", || {
        notes(&disk).contains(&"ended 1 false".to_owned())
    })
    .await;
    let free = usize::try_from(disk.free().unwrap()).unwrap();
    // The snapshot checks the room only every few pages.
    assert!(free > FREE / 2 - 10 * PAGE, "{} KiB are left", free >> 10);
    assert!(
        read.load(SeqCst) as usize * PAGE > FREE / 4,
        "the snapshot used its share of the disk"
    );
    source.write(100);
    follow(a.as_mut(), 0, 100).await;
    assert_eq!(relay.problem(), None);
    disk.room(Some(10 * FREE));
    until("a snapshot is complete", || !whole(&disk).is_empty()).await;
    relay.stop().await.unwrap();
    assert_eq!(
        notes(&disk),
        ["began 1", "ended 1 false", "began 2", "ended 2 true"]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_frees_a_complete_snapshot() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    let relay = relay(
        &source,
        &disk,
        &["a"],
        Some(heap::<6>(&Arc::default(), &Arc::default())),
    );
    let mut a = stream(&relay, "a", 0).await;
    until("a snapshot is complete", || whole(&disk).len() == 1).await;
    disk.room(Some(0));
    source.write(300);
    follow(a.as_mut(), 0, 300).await;
    assert!(
        whole(&disk).iter().all(|snapshot| snapshot.id > 1),
        "the first snapshot was removed"
    );
    relay.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_keeps_data_for_a_sink_not_yet_connected() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    let relay = relay(&source, &disk, &["a", "late"], None);
    let mut a = stream(&relay, "a", 0).await;
    disk.room(Some(20_000));
    source.write(300);
    until("the status says that there is no room", || {
        relay.problem().is_some()
    })
    .await;
    let mut late = stream(&relay, "late", 0).await;
    tokio::join!(follow(a.as_mut(), 0, 300), follow(late.as_mut(), 0, 300));
    relay.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_sink_can_connect_on_a_full_disk() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    let relay = relay(&source, &disk, &["a", "new"], None);
    let mut a = stream(&relay, "a", 0).await;
    source.write(300);
    follow(a.as_mut(), 0, 300).await;
    disk.room(Some(0));
    source.write(100);
    let mut new = loop {
        match relay.source("new").tail(&at(300), &pool()).await {
            Ok(new) => break new,
            Err(error) => assert_eq!(error.kind(), ErrorKind::Transient, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    };
    tokio::join!(follow(a.as_mut(), 300, 400), follow(new.as_mut(), 300, 400));
    relay.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_frees_an_unfinished_snapshot() {
    let source = Numbers::new();
    let disk = FaultyDisk::default();
    let read = Arc::default();
    let held = Arc::new(AtomicBool::new(true));
    let relay = relay(&source, &disk, &["a"], Some(heap::<6>(&read, &held)));
    let mut a = stream(&relay, "a", 0).await;
    until("the snapshot has read all rows but the end", || {
        read.load(SeqCst) == 6
    })
    .await;
    // Another program fills the disk.
    disk.room(Some(0));
    source.write(300);
    follow(a.as_mut(), 0, 300).await;
    disk.room(None);
    held.store(false, SeqCst);
    until("another snapshot is complete", || !whole(&disk).is_empty()).await;
    assert_eq!(whole(&disk)[0].id, 2);
    relay.stop().await.unwrap();
}
