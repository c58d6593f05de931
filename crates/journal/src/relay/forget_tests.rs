//! Tests when the journal forgets partitions that have ended, and what that means for its destinations.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, PartitionId, Position, SourceTable,
};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::tests::{LONG, pool, settings, until};
use super::*;
use crate::faulty_disk::FaultyDisk;
use crate::{reached, snapshots};

/// A source of partitions that follow each other, with ten changes each. It lists each partition before the previous
/// one ends.
#[derive(Clone)]
struct Chain(Arc<Inner>);

struct Inner {
    /// Number of changes in all partitions.
    written: watch::Sender<usize>,
    /// How many of the first partitions the source no longer names.
    unnamed: Mutex<usize>,
    opened: Mutex<Vec<Checkpoint>>,
}

const EACH: usize = 10;

fn partition(shard: usize) -> PartitionId {
    PartitionId::new(format!("chain/{shard:04}"))
}

fn position(change: usize) -> Position {
    Position::at(format!("{change:02}"))
}

impl Chain {
    fn new() -> Self {
        let written = watch::Sender::new(0);
        let unnamed = Mutex::new(0);
        Self(Arc::new(Inner {
            written,
            unnamed,
            opened: Mutex::default(),
        }))
    }

    fn write(&self, count: usize) {
        self.0.written.send_modify(|written| *written += count);
    }

    fn unname(&self, count: usize) {
        *self.0.unnamed.lock() = count;
    }
}

/// Returns the batches of the first `written` changes, in order. For each: partition, beginning, end, and the change.
fn batches(written: usize) -> Vec<(PartitionId, Position, Position, Option<usize>)> {
    let mut all = vec![(partition(0), Position::Start, position(0), None)];
    for change in 0..written {
        let shard = change / EACH;
        let place = change % EACH;
        all.push((
            partition(shard),
            position(place),
            position(place + 1),
            Some(change),
        ));
        if place + 1 == EACH {
            all.push((partition(shard + 1), Position::Start, position(0), None));
            all.push((partition(shard), position(EACH), Position::End, None));
        }
    }
    all
}

impl Source for Chain {
    fn head(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(async {
            let mut head = Checkpoint::default();
            for (partition, _, upto, _) in batches(*self.0.written.borrow()) {
                head.advance(&partition, &upto);
            }
            let unnamed: Vec<PartitionId> = (0..*self.0.unnamed.lock()).map(partition).collect();
            head.retain(|partition| !unnamed.contains(partition));
            Ok(head)
        })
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
            self.0.opened.lock().push(from.clone());
            let unnamed = *self.0.unnamed.lock();
            let ended = *self.0.written.borrow() / EACH;
            if let Some(shard) = (unnamed..ended).find(|shard| !from.names(&partition(*shard))) {
                return Err(Error::position_lost(format!(
                    "nothing is known of {shard}: {from}"
                )));
            }
            let over = (0..unnamed).map(partition).collect();
            Ok(Box::new(Link {
                chain: self.clone(),
                from: from.clone(),
                over,
                at: 0,
                pool: pool.clone(),
            }) as Box<dyn ChangeStream>)
        })
    }
}

struct Link {
    chain: Chain,
    from: Checkpoint,
    over: Vec<PartitionId>,
    at: usize,
    pool: BatchPool,
}

impl ChangeStream for Link {
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch> {
        Box::pin(async {
            let mut written = self.chain.0.written.subscribe();
            loop {
                let all = batches(*written.borrow_and_update());
                let Some((partition, base, upto, change)) = all.get(self.at) else {
                    written.changed().await.unwrap();
                    continue;
                };
                if self.over.contains(partition) || self.from.get(partition) >= upto {
                    self.at += 1;
                    continue;
                }
                let mut batch = self.pool.take().await;
                batch.begin(partition, base.clone(), ChangePositionScheme::Ordinal);
                if let Some(change) = change {
                    let table = batch.table(&Arc::new(SourceTable::default()));
                    batch.push(
                        ChangeOp::Put,
                        false,
                        table,
                        b"key",
                        change.to_string().as_bytes(),
                        1,
                    );
                }
                batch.resume_at(upto.clone());
                self.at += 1;
                return Ok(batch);
            }
        })
    }

    fn release<'a>(&'a mut self, _upto: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        Box::pin(async { Ok(()) })
    }
}

/// A destination: its checkpoint, and the last change that it has.
#[derive(Clone, Default)]
struct Sink {
    ledger: Checkpoint,
    last: Option<usize>,
}

impl Sink {
    /// Takes batches from `tail` until the destination has the change `upto`. Checks that each change is the next one.
    async fn take(&mut self, tail: &mut dyn ChangeStream, upto: usize) {
        while self.last != Some(upto) {
            let batch = tokio::time::timeout(LONG, tail.next())
                .await
                .expect("the tail returns the next batch")
                .unwrap();
            let passed = *batch.upto() <= *self.ledger.get(&batch.partition);
            for row in batch.rows().filter(|_| !passed) {
                let change = std::str::from_utf8(row.body).unwrap().parse().unwrap();
                assert_eq!(change, self.last.map_or(0, |last| last + 1));
                self.last = Some(change);
            }
            self.ledger.advance(&batch.partition, batch.upto());
        }
        tail.release(&self.ledger).await.unwrap();
    }

    fn ends(&self) -> usize {
        self.ledger
            .iter()
            .filter(|(_, at)| **at == Position::End)
            .count()
    }
}

static NOW: AtomicI64 = AtomicI64::new(1);

fn relay(source: &Chain, disk: &FaultyDisk) -> Arc<JournalRelay> {
    let options = || JournalOptions {
        segment_bytes: 1500,
        segment_age: 500_000,
        ..JournalOptions::new("chain")
    };
    let now = || NOW.load(Ordering::Relaxed);
    JournalRelay::new(
        Arc::new(source.clone()),
        RelaySettings {
            options: Box::new(options),
            now,
            ..settings(disk, AckPolicy::Sink, &["a"])
        },
    )
}

/// Lets time pass and writes a change, so that the journal closes and removes segments.
async fn age(source: &Chain, tail: &mut dyn ChangeStream, sink: &mut Sink) {
    NOW.fetch_add(10_000_000, Ordering::Relaxed);
    source.write(1);
    let next = sink.last.map_or(0, |last| last + 1);
    sink.take(tail, next).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closed_partitions_are_forgotten_after_their_frames_are_removed() {
    let source = Chain::new();
    let disk = FaultyDisk::default();
    let lasting = Arc::new(disk.clone()) as Arc<dyn JournalDisk>;
    let of_disk = || reached(&lasting, &JournalKeyring::default()).unwrap();
    let relayed = relay(&source, &disk);
    let mut sink = Sink::default();
    let journaled = relayed.source("a");
    sink.ledger = journaled.snapshot_position().await.unwrap();
    let mut tail = journaled.tail(&sink.ledger, &pool()).await.unwrap();
    source.write(65);
    sink.take(tail.as_mut(), 64).await;
    assert_eq!(sink.ends(), 6);
    // The source no longer lists four partitions. The journal still has frames of them, so its own head lists them.
    source.unname(4);
    let hub = relayed.last_hub().clone().unwrap();
    until(
        "the journal knows which partitions the source no longer lists",
        || hub.unlisted().len() == 4,
    )
    .await;
    tokio::time::sleep(2 * super::tests::TIDY).await;
    assert_eq!(
        hub.reached().len(),
        7,
        "the journal still has frames of all partitions"
    );
    assert_eq!(journaled.head().await.unwrap().len(), 7);
    let remembers = sink.clone();
    // Retention removes these frames, one segment after the other.
    for _ in 0..3 {
        age(&source, tail.as_mut(), &mut sink).await;
        tokio::time::sleep(super::tests::TIDY).await;
    }
    until("the journal forgets them", || hub.reached().len() == 3).await;
    let head = journaled.head().await.unwrap();
    assert_eq!((head.len(), of_disk().len()), (3, 3), "{head}");
    // Now the destination may forget these partitions too.
    sink.ledger.retain(|partition| head.names(partition));
    tail.release(&sink.ledger).await.unwrap();
    age(&source, tail.as_mut(), &mut sink).await;
    drop(tail);
    relayed.stop().await.unwrap();
    // The destination continues where it was, whether it remembers these partitions or not. So does the journal.
    let mut more = sink.clone();
    for (partition, at) in remembers
        .ledger
        .iter()
        .filter(|(_, at)| **at == Position::End)
    {
        more.ledger.advance(partition, at);
    }
    assert_eq!((sink.ends(), more.ends()), (2, 6));
    for mut sink in [sink.clone(), more] {
        let relayed = relay(&source, &disk);
        let mut tail = relayed
            .source("a")
            .tail(&sink.ledger, &pool())
            .await
            .unwrap();
        let next = sink.last.unwrap() + 1;
        let written = *source.0.written.borrow();
        source.write((next + 1).saturating_sub(written));
        sink.take(tail.as_mut(), next).await;
        drop(tail);
        relayed.stop().await.unwrap();
    }
    assert_eq!(source.0.opened.lock().len(), 3);
    let opened = source.0.opened.lock().clone();
    assert!(
        opened[1..].iter().all(|from| from.len() <= 4),
        "the journal continued from its own end: {opened:?}"
    );
    // A destination was restored from a backup and does not know these partitions. It cannot continue, but the journal
    // can.
    let relayed = relay(&source, &disk);
    let before = of_disk();
    let mut old = sink.ledger.clone();
    old.retain(|name| *name == partition(4));
    old.advance(&partition(3), &position(4));
    let lost = relayed
        .source("a")
        .tail(&old, &pool())
        .await
        .map(drop)
        .unwrap_err();
    assert_eq!(lost.kind(), ErrorKind::PositionLost, "{lost}");
    assert_eq!(of_disk(), before, "the journal keeps its data");
    relayed.stop().await.unwrap();
    let relayed = relay(&source, &disk);
    let older: Checkpoint = [(partition(0), position(4))].into_iter().collect();
    let lost = relayed
        .source("a")
        .tail(&older, &pool())
        .await
        .map(drop)
        .unwrap_err();
    assert_eq!(lost.kind(), ErrorKind::PositionLost, "{lost}");
    assert_eq!(
        of_disk(),
        before,
        "the journal keeps its data, although it cannot serve this destination"
    );
    relayed.stop().await.unwrap();
    assert!(
        snapshots(&lasting, &JournalKeyring::default())
            .unwrap()
            .is_empty()
    );
}
