//! The ring holds the newest batches of a source in memory, for the followers (the tails of destinations) that keep up.
//! Pure: does no I/O.
//!
//! Batches are numbered from 1, in the order in which the source gave them. Invariant: a batch is dropped only when the
//! journal durably holds it. So a follower whose next batch is gone finds it in the journal.

use std::collections::VecDeque;
use std::sync::Arc;

use driftless_core::model::ChangeBatch;

/// The result of looking up a batch by its number.
#[derive(Debug)]
pub(crate) enum BatchRingLookupResult {
    /// The ring holds the batch.
    Here(Arc<ChangeBatch>),
    /// The ring has dropped the batch; the journal has it.
    Gone,
    /// The batch has not arrived yet.
    Coming,
}

/// The newest batches of a source, in the order in which they arrived.
#[derive(Debug)]
pub(crate) struct RecentBatchRing {
    kept: VecDeque<Arc<ChangeBatch>>,
    /// The number of the oldest batch in the ring, or of the next batch if the ring is empty.
    first: u64,
    /// The number of the last batch that the journal durably holds.
    durable: u64,
    /// How many of the durable batches are kept.
    keep: usize,
}

impl RecentBatchRing {
    /// Creates a ring that keeps up to `keep` durable batches, and all batches that the journal does not durably hold
    /// yet.
    pub(crate) fn new(keep: usize) -> Self {
        Self {
            kept: VecDeque::new(),
            first: 1,
            durable: 0,
            keep,
        }
    }

    /// Adds the next batch, and returns its number.
    pub(crate) fn push(&mut self, batch: Arc<ChangeBatch>) -> u64 {
        self.kept.push_back(batch);
        self.last()
    }

    /// Returns the number of the newest batch, or 0 before the first one.
    pub(crate) fn last(&self) -> u64 {
        self.first + self.kept.len() as u64 - 1
    }

    /// Returns the number of the last batch that the journal durably holds.
    pub(crate) fn durable(&self) -> u64 {
        self.durable
    }

    /// Notes that the journal durably holds all batches up to number `upto`. Drops the oldest durable batches if the
    /// ring has more than it should keep.
    pub(crate) fn settle(&mut self, upto: u64) {
        assert!(
            upto >= self.durable && upto <= self.last(),
            "the durable end must not move back, nor beyond the newest batch"
        );
        self.durable = upto;
        let held =
            usize::try_from((self.durable + 1).saturating_sub(self.first)).unwrap_or(usize::MAX);
        for _ in self.keep..held {
            self.kept.pop_front();
            self.first += 1;
        }
    }

    /// Looks up the batch `number`.
    pub(crate) fn get(&self, number: u64) -> BatchRingLookupResult {
        let Some(at) = number.checked_sub(self.first) else {
            return BatchRingLookupResult::Gone;
        };
        let found = usize::try_from(at).ok().and_then(|at| self.kept.get(at));
        found.map_or(BatchRingLookupResult::Coming, |batch| {
            BatchRingLookupResult::Here(Arc::clone(batch))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn is_there(ring: &RecentBatchRing, number: u64) -> bool {
        matches!(ring.get(number), BatchRingLookupResult::Here(_))
    }

    #[test]
    fn ring_drops_only_durable_batches_beyond_its_size() {
        let mut ring = RecentBatchRing::new(2);
        for number in 1..=5 {
            assert_eq!(ring.push(Arc::new(ChangeBatch::unpooled())), number);
        }
        assert!((1..=5).all(|number| is_there(&ring, number)));
        assert_matches!(ring.get(6), BatchRingLookupResult::Coming);
        ring.settle(2);
        assert!((1..=5).all(|number| is_there(&ring, number)));
        ring.settle(4);
        assert_matches!(ring.get(2), BatchRingLookupResult::Gone);
        assert!((3..=5).all(|number| is_there(&ring, number)));
        ring.settle(5);
        assert_matches!(ring.get(3), BatchRingLookupResult::Gone);
        assert_eq!((ring.last(), ring.durable()), (5, 5));
        assert_eq!(ring.push(Arc::new(ChangeBatch::unpooled())), 6);
        assert!(is_there(&ring, 6));
    }
}
