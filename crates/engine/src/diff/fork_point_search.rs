//! The last changes of a stream, which date a copy of its source.
//!
//! After a blue/green switchover or a restore, the source is a copy as of some *fork*, and has taken writes since. If it
//! holds a write that cannot have been made twice, the *witness*, then it was forked after that write and got all earlier
//! ones. So it can have lost only the changes that follow the witness.
//!
//! Invariant: the changes end at `reached`, and none is missing between them.

use std::collections::{HashMap, HashSet, VecDeque};

use driftless_core::damage_policy::RollbackLossPolicy;
use driftless_core::model::{
    ChangeBatch, ChangeOp, Checkpoint, PartitionId, RowChange, UnixMicros,
};
use twox_hash::XxHash64;

use crate::lane::commit_builder::new_rows;
use crate::session_plan;

/// LIMIT: changes that are remembered, in 56 bytes each. That is four minutes of a cluster with 10 000 nodes.
const CAPACITY: usize = 8192;

#[derive(Clone, Debug)]
struct RecentChangeDigest {
    partition: PartitionId,
    at: UnixMicros,
    key: u64,
    /// Of key and body, for a put.
    write: Option<u64>,
    is_insert: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct RecentChangeLog {
    generation: u64,
    reached: Checkpoint,
    /// Oldest first.
    changes: VecDeque<RecentChangeDigest>,
    /// The latest commit time of the changes that have made room.
    forgotten_until: UnixMicros,
}

impl RecentChangeLog {
    /// Prepares for a stream that opens at the checkpoint `from`.
    pub(crate) fn resume(&mut self, from: &Checkpoint) {
        let lanes = std::slice::from_ref(from);
        if !self.has_seen(lanes) {
            *self = Self {
                generation: session_plan::generation(lanes),
                reached: from.tail(),
                ..Self::default()
            };
        }
    }

    /// Notes the stream's next `batch`. The lanes have got everything up to `routed`.
    pub(crate) fn note(&mut self, batch: &ChangeBatch, routed: &Checkpoint) {
        for row in new_rows(batch, self.reached.get(&batch.partition)) {
            if self.changes.len() == CAPACITY
                && let Some(oldest) = self.changes.pop_front()
            {
                self.forgotten_until = self.forgotten_until.max(oldest.at);
            }
            let key = hash_key(row.key);
            self.changes.push_back(RecentChangeDigest {
                partition: batch.partition.clone(),
                at: row.at,
                key,
                write: (row.op == ChangeOp::Put).then(|| hash_write(key, row.body)),
                is_insert: row.op == ChangeOp::Put && row.fresh,
            });
        }

        if !self.reached.names(&batch.partition) {
            self.reached.retain(|partition| routed.names(partition));
        }
        self.reached.advance(&batch.partition, batch.upto());
    }

    /// Whether neither a resync nor another process has taken the `lanes` further.
    fn has_seen(&self, lanes: &[Checkpoint]) -> bool {
        self.generation == session_plan::generation(lanes)
            && lanes
                .iter()
                .all(|lane| self.reached.covers_open_partitions(&lane.tail()))
    }

    /// Begins to date a copy. Returns `None` if these changes say nothing about the replica with the checkpoints `lanes`.
    pub(crate) fn into_search(
        self,
        lanes: &[Checkpoint],
        identity_key: &[u8],
    ) -> Option<ForkPointSearch> {
        // A dump that is loaded under an open stream repeats old writes, revisions included.
        let identity = hash_key(identity_key);
        let is_reloaded = self
            .changes
            .iter()
            .any(|change| change.is_insert && change.key == identity);
        if is_reloaded || !session_plan::was_consistent(lanes) || !self.has_seen(lanes) {
            return None;
        }

        let mut first_writes = HashMap::new();
        for (index, change) in self.changes.iter().enumerate() {
            if let Some(write) = change.write.filter(|_| change.at >= self.forgotten_until) {
                first_writes.entry(write).or_insert(index);
            }
        }
        (!first_writes.is_empty()).then_some(ForkPointSearch {
            changes: self.changes,
            first_writes,
            witness: None,
        })
    }
}

/// Looks for the latest witness among the rows of a copy.
pub(crate) struct ForkPointSearch {
    changes: VecDeque<RecentChangeDigest>,
    first_writes: HashMap<u64, usize>,
    witness: Option<usize>,
}

impl ForkPointSearch {
    pub(crate) fn note(&mut self, row: RowChange<'_>, policy: &dyn RollbackLossPolicy) {
        if let Some(&index) = self
            .first_writes
            .get(&hash_write(hash_key(row.key), row.body))
            && policy.is_unrepeatable(row)
        {
            self.witness = self.witness.max(Some(index));
        }
    }

    /// Returns `None` without a witness.
    pub(crate) fn finish(self) -> Option<KeysChangedSinceFork> {
        let witness_index = self.witness?;
        let witness = &self.changes[witness_index];

        let mut keys = HashSet::new();
        for (index, change) in self.changes.iter().enumerate() {
            let is_in_copy = if change.partition == witness.partition {
                index <= witness_index
            } else {
                change.at < witness.at
            };
            if !is_in_copy {
                keys.insert(change.key);
            }
        }
        Some(KeysChangedSinceFork(keys))
    }
}

/// The keys that the old source may have changed after the fork.
pub(crate) struct KeysChangedSinceFork(HashSet<u64>);

impl KeysChangedSinceFork {
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.0.contains(&hash_key(key))
    }
}

fn hash_key(key: &[u8]) -> u64 {
    XxHash64::oneshot(0, key)
}

fn hash_write(hashed_key: u64, body: &[u8]) -> u64 {
    XxHash64::oneshot(hashed_key, body)
}
