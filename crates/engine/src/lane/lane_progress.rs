//! The progress of one lane, as one number that other threads can read.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The sequence number of the last share or mark that a lane has made durable. Only that lane writes the number.
#[derive(Clone, Debug, Default)]
pub struct LaneProgress(Arc<AtomicU64>);

impl LaneProgress {
    /// Reports that the dispatch `seq` and all earlier ones are durable in this lane.
    pub fn publish(&self, seq: u64) {
        // ORDERING: Release pairs with the Acquire in `get`: a reader of the number also sees all earlier writes of the
        // lane.
        self.0.store(seq, Ordering::Release);
    }

    /// Returns the last published number.
    pub fn get(&self) -> u64 {
        // ORDERING: Acquire, see `publish`.
        self.0.load(Ordering::Acquire)
    }
}
