//! A source in memory: a log of all changes. A position is the number of changes before it.

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::Error;
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, Checkpoint, PartitionId, Position,
};
use driftless_core::source::{BoxedFuture, ChangeStream, Source};
use tokio::sync::watch;

use crate::map::table;

/// A key, and its body unless it was deleted.
type Change = (Vec<u8>, Option<Vec<u8>>);

#[derive(Clone)]
pub struct Log {
    /// Differs for each log, so that a position of another one is a gap.
    partition: PartitionId,
    changes: watch::Sender<Vec<Change>>,
}

impl Log {
    pub fn new() -> Self {
        Self {
            partition: PartitionId::new(format!("memory/{}", uuid::Uuid::new_v4())),
            changes: watch::Sender::default(),
        }
    }

    pub fn append(&self, key: &[u8], body: Option<&[u8]>) {
        self.changes
            .send_modify(|changes| changes.push((key.to_vec(), body.map(<[u8]>::to_vec))));
    }
}

/// Positions sort by their bytes.
fn position(count: usize) -> Position {
    Position::at(count.to_be_bytes())
}

impl Source for Log {
    fn head(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(async {
            Ok([(
                self.partition.clone(),
                position(self.changes.borrow().len()),
            )]
            .into_iter()
            .collect())
        })
    }

    /// This log forgets nothing, so any head will do.
    fn snapshot_position(&self) -> BoxedFuture<'_, Checkpoint> {
        self.head()
    }

    fn tail<'a>(
        &'a self,
        from: &'a Checkpoint,
        pool: &'a BatchPool,
    ) -> BoxedFuture<'a, Box<dyn ChangeStream>> {
        Box::pin(async {
            let next = from
                .get(&self.partition)
                .boundary()
                .and_then(|at| at.try_into().ok())
                .map(usize::from_be_bytes);
            let next = next.filter(|next| *next <= self.changes.borrow().len());
            let next = next.ok_or_else(|| {
                Error::position_lost("cannot follow the log: it never had this position")
            })?;
            Ok(Box::new(LogTail {
                log: self.clone(),
                pool: pool.clone(),
                next,
            }) as Box<dyn ChangeStream>)
        })
    }
}

struct LogTail {
    log: Log,
    pool: BatchPool,
    next: usize,
}

impl ChangeStream for LogTail {
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch> {
        Box::pin(async {
            drop(
                self.log
                    .changes
                    .subscribe()
                    .wait_for(|changes| changes.len() > self.next)
                    .await,
            );
            let mut batch = self.pool.take().await;
            // Nothing waits from here on, so a dropped call loses nothing.
            batch.begin(
                &self.log.partition,
                position(self.next),
                ChangePositionScheme::Ordinal,
            );
            let table = batch.table(&table());
            for (key, body) in &self.log.changes.borrow()[self.next..] {
                let op = if body.is_some() {
                    ChangeOp::Put
                } else {
                    ChangeOp::Delete
                };
                batch.push(
                    op,
                    false,
                    table,
                    key,
                    body.as_deref().unwrap_or_default(),
                    0,
                );
                self.next += 1;
                batch.resume_at(position(self.next));
                if batch.bytes() >= self.pool.batch_bytes() {
                    break;
                }
            }
            Ok(batch)
        })
    }

    fn release<'a>(&'a mut self, _: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        Box::pin(async { Ok(()) })
    }
}
