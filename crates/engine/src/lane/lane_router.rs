//! Assigns each key to a lane. Pure.

use std::sync::Arc;

use driftless_core::model::{ChangeBatch, ChangeOp, PartitionId, Position};

use crate::key_hash::key_hash;

/// The part of a batch for one lane. A share without changes still advances the lane's position.
#[derive(Clone, Debug)]
pub struct LaneBatchShare {
    /// Sequence number of the dispatch, the same in every lane.
    pub seq: u64,
    /// The whole batch.
    pub batch: Arc<ChangeBatch>,
    /// The indices of the lane's changes in the batch, in order; `None` means all.
    pub picks: Option<Arc<[u32]>>,
}

/// Work for a lane.
#[derive(Clone, Debug)]
pub enum LaneWork {
    /// Changes to commit.
    Share(LaneBatchShare),
    /// An update of the lane's checkpoint, without data: removes the partitions in `forget`, then advances the
    /// partitions in `upto`. The lane commits the update at once.
    Entries {
        /// Sequence number, as in [`LaneBatchShare::seq`].
        seq: u64,
        /// Partitions to remove.
        forget: Vec<PartitionId>,
        /// Partitions to advance.
        upto: Vec<(PartitionId, Position)>,
    },
    /// Tells the lane to commit all earlier work now, without waiting for more.
    Flush,
}

/// Splits batches into shares. The hash has a fixed seed, so a key goes to the same lane after a restart, unless the
/// number of lanes has changed.
pub struct LaneRouter {
    lanes: usize,
}

impl LaneRouter {
    /// Creates a router for `lanes` lanes.
    pub fn new(lanes: u16) -> Self {
        Self {
            lanes: usize::from(lanes),
        }
    }

    /// Returns the lane of a key.
    pub fn lane(&self, table: &str, key: &[u8]) -> usize {
        // Only the remainder is used, and it is smaller than the number of lanes.
        (key_hash(table, key) % self.lanes as u64) as usize
    }

    /// Splits a batch into shares, one for each lane, in the order of the lanes. `keep` has the indices of the changes
    /// to use; `None` means all.
    pub fn shares(
        &self,
        seq: u64,
        batch: &Arc<ChangeBatch>,
        keep: Option<Vec<u32>>,
    ) -> Vec<LaneBatchShare> {
        if self.lanes == 1 {
            return vec![LaneBatchShare {
                seq,
                batch: Arc::clone(batch),
                picks: keep.map(Arc::from),
            }];
        }
        let mut picks = vec![Vec::new(); self.lanes];
        let all = keep.unwrap_or_else(|| (0..batch.len() as u32).collect());
        for index in all {
            let row = batch.row(index as usize);
            assert!(
                matches!(row.op, ChangeOp::Put | ChangeOp::Delete),
                "only a pipeline with one lane gets patches or clears"
            );
            picks[self.lane(&row.table.name, row.key)].push(index);
        }
        picks
            .into_iter()
            .map(|picks| LaneBatchShare {
                seq,
                batch: Arc::clone(batch),
                picks: Some(picks.into()),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The numbers come from the reference implementation of XXH64. If a key moved to a lane that is further ahead,
    /// that lane would drop the key's changes as already applied.
    #[test]
    fn keys_stay_in_their_lanes_after_an_upgrade() {
        let lanes = [0, 3, 7, 12, 40, 300]
            .map(|length| LaneRouter::new(u16::MAX).lane("kv", &vec![b'k'; length]));
        assert_eq!(lanes, [56_169, 48_658, 41_302, 33_193, 34_337, 24_939]);
    }
}
