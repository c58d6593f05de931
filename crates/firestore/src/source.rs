//! Sends the steps of a [`RunningFirestoreListener`] as batches.
//!
//! A position is a time of the service, in sixteen digits of microseconds, followed by `~` if everything up to that
//! time was sent.
//! - A step of **state** is one transaction. Steps exist only in this process, so each series has a partition of its
//!   own, and a restart is a gap.
//! - An **event** never changes. Its position is its update time, `/` and its id, so any process can resume after it.

use std::collections::HashMap;
use std::sync::Arc;

use driftless_core::background_stream::BackgroundChangeStream;
use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, Result};
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, Checkpoint, PartitionId, Position, SourceTable,
    UnixMicros,
};
use driftless_core::source::{
    BoxedFuture, ChangeObserver, ChangeStream, ChangeStreamObserver, Source,
};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::connect::FirestoreCollectionClient;
use crate::listen_state_machine::{ConsistentChangeSet, DocumentBody, DocumentUpdate};
use crate::running_listener::{PAST, RunningFirestoreListener};

/// LIMIT: dropped bodies that are read at once. Each may have 1 MiB.
const AT_ONCE: usize = 64;

fn position(time: UnixMicros) -> Position {
    Position::at(format!("{time:016}~"))
}

/// Returns the time up to which a position has everything.
fn time_of(position: &Position) -> Option<UnixMicros> {
    let (digits, rest) = str::from_utf8(position.boundary()?)
        .ok()?
        .split_at_checked(16)?;
    Some(digits.parse::<UnixMicros>().ok()? - UnixMicros::from(rest != "~"))
}

fn checkpoint(partition: PartitionId, time: UnixMicros) -> Checkpoint {
    [(partition, position(time))].into_iter().collect()
}

pub(crate) struct FirestoreSource {
    client: FirestoreCollectionClient,
    memory: usize,
    running: Mutex<Option<(PartitionId, Arc<RunningFirestoreListener>)>>,
}

impl FirestoreSource {
    pub(crate) fn new(client: &FirestoreCollectionClient, memory: usize) -> Self {
        Self {
            client: client.clone(),
            memory,
            running: Mutex::default(),
        }
    }

    fn running(&self) -> Option<(PartitionId, Arc<RunningFirestoreListener>)> {
        self.running
            .lock()
            .clone()
            .filter(|(_, series)| !series.has_ended())
    }

    fn start(
        &self,
        partition: PartitionId,
        after: Option<UnixMicros>,
    ) -> (PartitionId, Arc<RunningFirestoreListener>) {
        self.running
            .lock()
            .insert((
                partition,
                Arc::new(RunningFirestoreListener::start(
                    &self.client,
                    self.memory,
                    after,
                )),
            ))
            .clone()
    }

    /// Returns the partition, if the source is audit events.
    fn events(&self) -> Option<PartitionId> {
        self.client
            .options()
            .is_audit
            .then(|| PartitionId::new(self.client.options().identity()))
    }
}

impl Source for FirestoreSource {
    /// For state, returns an empty checkpoint unless this process listens.
    fn head(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(async {
            let now = self.client.now().await?;
            let running = self
                .running()
                .inspect(|(_, series)| series.hurry_to(now))
                .map(|(partition, _)| partition);
            Ok(running
                .or(self.events())
                .map(|partition| checkpoint(partition, now))
                .unwrap_or_default())
        })
    }

    fn spectate(&self) -> BoxedFuture<'_, Box<dyn ChangeObserver>> {
        Box::pin(ChangeStreamObserver::open(self))
    }

    fn snapshot_position(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(async {
            let now = self.client.now().await?;
            if let Some(partition) = self.events() {
                return Ok(checkpoint(partition, now));
            }
            let name = format!(
                "{}/listener-{}",
                self.client.options().identity(),
                uuid::Uuid::new_v4().simple()
            );
            let (partition, series) = self
                .running()
                .unwrap_or_else(|| self.start(PartitionId::new(name), None));
            series.hurry_to(now);
            Ok(checkpoint(partition, series.reach(now).await?))
        })
    }

    fn tail<'a>(
        &'a self,
        from: &'a Checkpoint,
        pool: &'a BatchPool,
    ) -> BoxedFuture<'a, Box<dyn ChangeStream>> {
        Box::pin(async {
            // A lost source must not look like a gap, or the journal's last changes would not be applied.
            let now = self.client.now().await?;
            let time =
                |partition: &PartitionId| time_of(from.get(partition)).filter(|time| *time <= now);
            let running = self.running().filter(|(partition, series)| {
                series
                    .log
                    .borrow()
                    .span
                    .is_some_and(|(start, _)| Some(start) <= time(partition))
            });
            let resumed = || {
                self.events().and_then(|partition| {
                    time(&partition).map(|time| self.start(partition, Some(time)))
                })
            };
            let found = running
                .or_else(resumed)
                .and_then(|(partition, series)| Some((time(&partition)?, partition, series)));
            let Some((time, partition, series)) = found else {
                let why = "Firestore keeps no log, and this process has not listened since the checkpoint";
                return Err(Error::position_lost(format!(
                    "cannot follow {}: {why}",
                    self.client.options().place()
                )));
            };
            series.hurry_to(now);
            let client = self.client.clone();
            let pool = pool.clone();
            let table = Arc::default();
            let sent = from
                .get(&partition)
                .boundary()
                .map_or(Position::End, Position::at);
            let sender = |out| ChangeSetBatchSender {
                client,
                series: Arc::clone(&series),
                partition: partition.clone(),
                table,
                pool,
                out,
                sent,
            };
            let batches = BackgroundChangeStream::start(|out| sender(out).run(time), || ());
            Ok(Box::new(FirestoreChangeStream {
                batches,
                series,
                partition,
            }) as Box<dyn ChangeStream>)
        })
    }
}

struct FirestoreChangeStream {
    batches: BackgroundChangeStream,
    series: Arc<RunningFirestoreListener>,
    partition: PartitionId,
}

impl ChangeStream for FirestoreChangeStream {
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch> {
        self.batches.next()
    }

    fn release<'a>(&'a mut self, upto: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        let released = time_of(upto.get(&self.partition));
        self.series
            .log
            .send_modify(|log| log.trim(|_, oldest| Some(oldest.time) <= released));
        Box::pin(async { Ok(()) })
    }
}

struct ChangeSetBatchSender {
    client: FirestoreCollectionClient,
    series: Arc<RunningFirestoreListener>,
    partition: PartitionId,
    table: Arc<SourceTable>,
    pool: BatchPool,
    out: mpsc::Sender<Result<ChangeBatch>>,
    /// The position after the last batch.
    sent: Position,
}

impl ChangeSetBatchSender {
    async fn run(mut self, after: UnixMicros) {
        let Err(error) = Box::pin(self.follow(after)).await;
        // The tail may be gone.
        drop(self.out.send(Err(error)).await);
    }

    async fn follow(&mut self, mut time: UnixMicros) -> Result<!> {
        loop {
            let end = self.series.reach(time + 1).await?;
            let mut batch = self.batch().await;
            while time < end && batch.bytes() < self.pool.batch_bytes() {
                time = match self.step_after(time)?.as_deref() {
                    Some((before, step)) => {
                        // The changes of a step are counted from the same position in every tail.
                        if *before > time {
                            batch.resume_at(position(*before));
                        }
                        batch = self.push(batch, step).await?;
                        step.time
                    }
                    None => end,
                };
                batch.resume_at(position(time));
            }
            self.send(batch).await?;
        }
    }

    fn step_after(
        &self,
        time: UnixMicros,
    ) -> Result<Option<Arc<(UnixMicros, ConsistentChangeSet)>>> {
        self.series.log.send_if_modified(|log| {
            log.trim(|log, oldest| log.span.is_some_and(|(_, end)| end - oldest.time > PAST));
            false
        });
        let log = self.series.log.borrow();
        if log.span.is_some_and(|(start, _)| start > time) {
            // The next tail finds out whether that is a gap.
            let why = "its changes have waited too long for the destination";
            return Err(Error::transient(format!(
                "cannot follow {}: {why}",
                self.client.options().place()
            )));
        }
        Ok(log
            .steps
            .get(log.steps.partition_point(|step| step.1.time <= time))
            .cloned())
    }

    /// Appends a step to `batch`, sends each batch that is full, and returns the last one.
    async fn push(
        &mut self,
        mut batch: ChangeBatch,
        step: &ConsistentChangeSet,
    ) -> Result<ChangeBatch> {
        let contents = self.client.options().contents();
        let is_audit = self.client.options().is_audit;
        for changes in step.changes.chunks(AT_ONCE) {
            let dropped = changes.iter().filter(|(_, change)| {
                matches!(
                    change,
                    DocumentUpdate::Put {
                        body: DocumentBody::Dropped,
                        ..
                    }
                )
            });
            let names: Vec<_> = dropped.map(|(id, _)| self.client.name(id)).collect();
            let (documents, _) = self.client.get(names, Some(step.time)).await?;
            let read: HashMap<_, _> = documents
                .into_iter()
                .filter_map(|document| contents.row(document))
                .collect();
            for (id, change) in changes {
                let Some(key) = contents.key(id) else {
                    continue;
                };
                let body = if let DocumentUpdate::Put {
                    body: DocumentBody::Held(body),
                    ..
                } = change
                {
                    Some(body)
                } else {
                    read.get(&key)
                };
                let at = change.updated().filter(|_| is_audit).unwrap_or(step.time);
                let own = is_audit.then(|| Position::at(format!("{at:016}/{id}")));
                if own
                    .as_ref()
                    .is_some_and(|own| body.is_none() || own <= batch.upto())
                {
                    continue;
                }
                if batch.bytes() >= self.pool.batch_bytes() {
                    self.send(batch).await?;
                    batch = self.batch().await;
                }
                let table = batch.table(&self.table);
                let op = if body.is_some() {
                    ChangeOp::Put
                } else {
                    ChangeOp::Delete
                };
                batch.push(op, false, table, &key, body.map_or(&[], Vec::as_slice), at);
                own.into_iter().for_each(|own| batch.resume_at(own));
            }
        }
        Ok(batch)
    }

    async fn batch(&self) -> ChangeBatch {
        let mut batch = self.pool.take().await;
        batch.begin(
            &self.partition,
            self.sent.clone(),
            ChangePositionScheme::Ordinal,
        );
        batch
    }

    async fn send(&mut self, batch: ChangeBatch) -> Result<()> {
        self.sent = batch.reached();
        self.out.send(Ok(batch)).await.map_err(|_| Error::stopped())
    }
}
