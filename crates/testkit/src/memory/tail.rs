//! The stream of a memory source. It delivers transactions in order, and finishes a shard before it begins the shard's
//! children.
//!
//! A batch holds consecutive changes of one shard, and ends when it is full. So a transaction may span several batches.
//! An empty transaction becomes an empty batch, which serves as a keepalive. `ChangeStream::next` is cancel-safe: the tail
//! advances only after the pool has given it a batch.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::Poll;

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangePositionScheme, Checkpoint, PartitionId, Position};
use driftless_core::source::{BoxedFuture, ChangeStream};

use crate::memory::MemoryDatabase;
use crate::memory::database::{MemoryDatabaseState, MemoryShard, position_after, transaction};
use crate::memory::faults::{FaultPoint, pass};
use crate::memory::source::lost;

pub(super) struct MemoryTail {
    world: MemoryDatabase,
    pool: BatchPool,
    /// How much of each shard the tail has delivered.
    delivered: BTreeMap<PartitionId, DeliveryCursor>,
    /// Index of the shard to read first. It rotates with each batch, so that a busy shard cannot starve the others.
    turn: usize,
    connection: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct DeliveryCursor {
    /// Number of the last transaction that was delivered completely.
    transaction: u64,
    /// How many changes of the next transaction were delivered.
    changes: usize,
    ended: bool,
}

impl MemoryTail {
    pub(super) fn new(
        world: MemoryDatabase,
        from: &Checkpoint,
        pool: BatchPool,
        connection: u64,
    ) -> Result<Self> {
        let mut delivered = BTreeMap::new();
        for (partition, position) in from.iter().filter(|(partition, _)| !partition.is_engine()) {
            // A tail cannot start within a transaction, so it starts at the transaction's beginning. Lanes drop the
            // changes that they have already applied.
            let ended = *position == Position::End;
            delivered.insert(
                partition.clone(),
                DeliveryCursor {
                    transaction: transaction(position)?,
                    changes: 0,
                    ended,
                },
            );
        }
        Ok(Self {
            world,
            pool,
            delivered,
            turn: 0,
            connection,
        })
    }

    fn delivered(&self, shard: &PartitionId) -> DeliveryCursor {
        self.delivered.get(shard).copied().unwrap_or_default()
    }

    /// Returns the index of the shard to read next; `None` if no shard has anything to deliver. Fails if the connection
    /// broke, or if the source no longer has the next changes.
    fn ready(&self, state: &MemoryDatabaseState) -> Result<Option<usize>> {
        if state.connection != self.connection {
            return Err(Error::transient(
                "cannot follow a memory source: the connection was lost",
            ));
        }
        let shards = &state.data.shards;
        let listed = |partition: &PartitionId| shards.iter().any(|shard| shard.id == *partition);
        let delivered = self
            .delivered
            .iter()
            .filter(|(_, delivered)| !delivered.ended)
            .map(|(partition, _)| partition);
        let parents = shards
            .iter()
            .filter(|shard| !self.delivered.contains_key(&shard.id))
            .flat_map(|shard| &shard.parents);
        let unknown = parents.filter(|parent| !self.delivered.contains_key(parent));
        if let Some(gone) = delivered
            .chain(unknown)
            .find(|partition| !listed(partition))
        {
            return Err(lost(&format!("{gone} is no longer there")));
        }
        // First finish a transaction that was begun.
        let open = shards
            .iter()
            .position(|shard| self.delivered(&shard.id).changes > 0);
        let first = open.unwrap_or(self.turn);
        for index in (0..shards.len()).map(|i| (first + i) % shards.len()) {
            let shard = &shards[index];
            let delivered = self.delivered(&shard.id);
            let begun = shard
                .parents
                .iter()
                .all(|parent| self.delivered(parent).ended);
            if delivered.ended || !begun {
                continue;
            }
            if delivered.transaction < shard.trimmed {
                return Err(lost(&format!(
                    "{} was trimmed before the tail had read it",
                    shard.id
                )));
            }
            if shard.closed || delivered.transaction < shard.last {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }

    fn fill(&mut self, state: &MemoryDatabaseState, index: usize, batch: &mut ChangeBatch) {
        let shard = &state.data.shards[index];
        let mut delivered = self.delivered(&shard.id);
        let boundary = if delivered.transaction == 0 {
            Position::Start
        } else {
            position_after(delivered.transaction)
        };
        let base = if delivered.changes == 0 {
            boundary
        } else {
            boundary.plus(delivered.changes as u64)
        };
        batch.begin(&shard.id, base, ChangePositionScheme::Ordinal);
        let full = self.pool.batch_bytes().min(state.batch_bytes);
        fill_from(shard, &mut delivered, &self.world, full, batch);
        if shard.closed && delivered.transaction >= shard.last {
            delivered.ended = true;
            batch.resume_at(Position::End);
        }
        self.turn = index + 1;
        self.delivered.insert(batch.partition.clone(), delivered);
    }
}

/// Appends changes after `delivered` until the batch is full, and advances `delivered`.
fn fill_from(
    shard: &MemoryShard,
    delivered: &mut DeliveryCursor,
    world: &MemoryDatabase,
    full: usize,
    batch: &mut ChangeBatch,
) {
    let first = shard
        .log
        .partition_point(|entry| entry.transaction <= delivered.transaction);
    for entry in shard.log.iter().skip(first) {
        let at = i64::try_from(entry.transaction)
            .expect("a world must have fewer than 2^63 transactions");
        for change in &entry.changes[delivered.changes..] {
            if batch.bytes() >= full {
                return;
            }
            let table = batch.table(&world.tables[usize::from(change.table)]);
            batch.push_moved(
                change.op,
                change.fresh,
                table,
                &change.key,
                &change.body,
                change.from.as_deref(),
                at,
            );
            delivered.changes += 1;
        }
        *delivered = DeliveryCursor {
            transaction: entry.transaction,
            changes: 0,
            ended: false,
        };
        batch.resume_at(position_after(entry.transaction));
        // A transaction without changes ends the batch, so that the engine also gets batches without changes.
        if batch.bytes() >= full || entry.changes.is_empty() {
            return;
        }
    }
}

impl ChangeStream for MemoryTail {
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch> {
        Box::pin(async move {
            pass(
                &self.world.state,
                |state| &mut state.faults,
                FaultPoint::Next,
            )
            .await?;
            loop {
                poll_fn(|cx| {
                    let mut state = self.world.lock();
                    let Some(ready) = self.ready(&state).transpose() else {
                        state.faults.wait(cx);
                        return Poll::Pending;
                    };
                    Poll::Ready(ready)
                })
                .await?;
                let mut batch = self.pool.take().await;
                let world = self.world.clone();
                let state = world.lock();
                if let Some(index) = self.ready(&state)? {
                    self.fill(&state, index, &mut batch);
                    return Ok(batch);
                }
            }
        })
    }

    fn release<'a>(&'a mut self, upto: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        Box::pin(async move {
            pass(
                &self.world.state,
                |state| &mut state.faults,
                FaultPoint::Release,
            )
            .await?;
            let mut state = self.world.lock();
            let data = &mut state.data;
            let Some(slot) = &mut data.slot else {
                return Ok(());
            };
            for shard in &mut data.shards {
                let position = upto.get(&shard.id);
                let passed = transaction(position)?;
                // The log forgets only whole transactions. A position after the shard's last transaction belongs to
                // another lineage (history), and is ignored.
                if passed == 0 || (passed > shard.last && *position != Position::End) {
                    continue;
                }
                let whole = if *position == Position::End {
                    Position::End
                } else {
                    position_after(passed)
                };
                slot.advance(&shard.id, &whole);
                shard.trim(passed);
            }
            Ok(())
        })
    }
}
