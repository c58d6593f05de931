//! Implements `Source` for a memory source: reads the head, pins it, and checks that a tail can start at its position.
//!
//! The first pin creates a slot, as in PostgreSQL. The slot records how far the stream has released the log. A tail
//! cannot start before the slot's position, before the oldest transaction in the log, or after the head. Nor can it
//! start at a position from another lineage (history) of the source.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::task::Poll;

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, PartitionId, Position};
use driftless_core::source::{BoxedFuture, ChangeStream, Source};

use crate::memory::MemoryDatabase;
use crate::memory::database::{MemoryDatabaseData, MemoryDatabaseState, transaction};
use crate::memory::faults::{FaultPoint, pass};
use crate::memory::tail::MemoryTail;

impl Source for MemoryDatabase {
    fn head(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(async move {
            pass(&self.state, |state| &mut state.faults, FaultPoint::Head).await?;
            Ok(self.lock().report_head())
        })
    }

    fn snapshot_position(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(async move {
            pass(
                &self.state,
                |state| &mut state.faults,
                FaultPoint::SnapshotPosition,
            )
            .await?;
            let (head, last_head) = self.lock().snapshot_position();
            self.wait_until_visible(last_head).await;
            Ok(head)
        })
    }

    fn tail<'a>(
        &'a self,
        from: &'a Checkpoint,
        pool: &'a BatchPool,
    ) -> BoxedFuture<'a, Box<dyn ChangeStream>> {
        Box::pin(async move {
            pass(&self.state, |state| &mut state.faults, FaultPoint::Tail).await?;
            let (connection, from) = self.lock().connect(from, pool)?;
            Ok(Box::new(MemoryTail::new(
                self.clone(),
                &from,
                pool.clone(),
                connection,
            )?) as Box<dyn ChangeStream>)
        })
    }
}

impl MemoryDatabase {
    /// Waits until readers see `transaction`.
    pub(super) async fn wait_until_visible(&self, transaction: u64) {
        poll_fn(|cx| {
            let mut state = self.lock();
            // A backup that was restored in the meantime may end before `transaction`.
            if state.data.visible >= transaction.min(state.data.transactions) {
                return Poll::Ready(());
            }
            state.faults.wait(cx);
            Poll::Pending
        })
        .await;
    }
}

impl MemoryDatabaseState {
    /// Creates a slot at the head, unless there is an older slot, which keeps more of the log. Returns the head, and
    /// the number of the newest transaction.
    fn snapshot_position(&mut self) -> (Checkpoint, u64) {
        let head = self.report_head();
        if self.data.slot.is_none() {
            self.data.slot = Some(head.clone());
            self.slot_start = head.clone();
        }
        (head, self.last_head)
    }

    /// Checks that a tail can start at `from`. Returns the number of the tail's connection, and a copy of `from`. If
    /// `from` lists a partition but not its ancestors, the copy adds these ancestors at the position `End`.
    fn connect(&mut self, from: &Checkpoint, pool: &BatchPool) -> Result<(u64, Checkpoint)> {
        self.data.prove(from)?;
        self.pool = Some(pool.clone());
        let mut from = from.clone();
        for partition in self.data.passed(&from) {
            if !from.names(&partition) {
                from.advance(&partition, &Position::End);
            }
        }
        Ok((self.connection, from))
    }

    fn report_head(&mut self) -> Checkpoint {
        self.last_head = self.data.transactions;
        self.data.head()
    }
}

impl MemoryDatabaseData {
    /// Fails if the source no longer has every change after `from`.
    fn prove(&self, from: &Checkpoint) -> Result<()> {
        let slot = self.slot.as_ref().ok_or_else(|| lost("the slot is gone"))?;
        for (partition, position) in from.iter().filter(|(partition, _)| !partition.is_engine()) {
            self.prove_partition(partition, position)?;
            let released = slot.get(partition);
            if released > position {
                return Err(lost(&format!(
                    "{partition} was released up to {released}, which is after {position}"
                )));
            }
        }
        let passed = self.passed(from);
        for shard in self
            .shards
            .iter()
            .filter(|shard| !from.names(&shard.id) && !passed.contains(&shard.id))
        {
            let known = |parent: &PartitionId| {
                from.names(parent) || self.shards.iter().any(|s| s.id == *parent)
            };
            if shard.parents.is_empty() || !shard.parents.iter().all(known) {
                return Err(lost(&format!("{} has an unknown parent", shard.id)));
            }
            if shard.trimmed > 0 {
                return Err(lost(&format!(
                    "the first changes of {} were trimmed",
                    shard.id
                )));
            }
        }
        Ok(())
    }

    /// Returns all ancestors of the partitions in `from`. A stream at `from` has already read these ancestors
    /// completely.
    pub(super) fn passed(&self, from: &Checkpoint) -> BTreeSet<PartitionId> {
        let mut passed = BTreeSet::new();
        // Children come after their parents in the list, so one pass from its end finds all ancestors.
        for shard in self.shards.iter().rev() {
            if from.names(&shard.id) || passed.contains(&shard.id) {
                passed.extend(shard.parents.iter().cloned());
            }
        }
        passed
    }

    fn prove_partition(&self, partition: &PartitionId, position: &Position) -> Result<()> {
        if !self.is_ours(partition) {
            return Err(lost(&format!(
                "{partition} belongs to another history of the source"
            )));
        }
        let at = transaction(position)?;
        match self.shards.iter().find(|shard| shard.id == *partition) {
            None if *position == Position::End => Ok(()),
            None => Err(lost(&format!("{partition} is no longer there"))),
            Some(shard) if shard.closed && *position == Position::End => Ok(()),
            Some(shard) if at > shard.last => {
                Err(lost(&format!("{partition} ends before {position}")))
            }
            Some(shard) if at < shard.trimmed => {
                Err(lost(&format!("{partition} begins after {position}")))
            }
            Some(_) => Ok(()),
        }
    }
}

pub(super) fn lost(why: &str) -> Error {
    Error::position_lost(format!("cannot open the tail of a memory source: {why}"))
}
