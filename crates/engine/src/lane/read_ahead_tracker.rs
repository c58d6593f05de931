//! Tracks whether lanes have read source rows that may be newer than the tail. The sink is not consistent until the
//! tail has caught up with those rows.
//!
//! A lane reads such a row to complete a patch. After the read, `follow` requests the source's head. Once the tail has
//! passed that head, the tail has caught up with the row.
//!
//! The lanes and `follow` run at the same time, so they share a lock. Otherwise `follow` could declare the sink
//! consistent while a lane still reads a row, and the tail would later overwrite that row with older values.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

/// The state that the lanes share with `follow`. All clones share one state.
#[derive(Clone, Debug, Default)]
pub struct ReadAheadTracker(Arc<Mutex<ReadAheadState>>);

#[derive(Debug, Default)]
struct ReadAheadState {
    consistent: bool,
    /// Set if all tables but these are consistent.
    only: Option<BTreeSet<String>>,
    /// Number of lanes that are reading.
    reading: usize,
    /// Whether rows were read since the last request for a head.
    any: bool,
}

/// One read of source rows by a lane. The read is in progress until this value is dropped.
#[derive(Debug)]
pub struct ReadAheadGuard(ReadAheadTracker);

impl ReadAheadTracker {
    fn state(&self) -> MutexGuard<'_, ReadAheadState> {
        self.0.lock()
    }

    /// Registers that a lane begins to read source rows. Returns `None` if the sink is consistent. The lane must not
    /// read then, because a patch for a missing row means corruption.
    pub fn read(&self) -> Option<ReadAheadGuard> {
        let mut state = self.state();
        (!state.consistent).then(|| {
            state.reading += 1;
            ReadAheadGuard(self.clone())
        })
    }

    /// Forgets that lanes have read source rows. Call it just before you request the source's head: that head covers
    /// every row read so far.
    pub fn clear(&self) {
        self.state().any = false;
    }

    /// Declares the sink consistent and returns true, unless a lane has read source rows since [`Self::clear`] or is
    /// still reading. First call `clear`, request the source's head, and wait until the tail has passed that head.
    pub fn settle(&self) -> bool {
        let mut state = self.state();
        state.consistent = state.reading == 0 && !state.any;
        state.consistent
    }

    /// Returns whether the sink is consistent.
    pub fn is_consistent(&self) -> bool {
        self.state().consistent
    }

    /// Sets whether the sink is consistent, when a session or a resync starts.
    pub(crate) fn set_consistent(&self, consistent: bool) {
        let mut state = self.state();
        state.consistent = consistent;
        state.only = None;
    }

    /// Declares only these `tables` of a consistent sink not consistent.
    pub(crate) fn unsettle(&self, tables: BTreeSet<String>) {
        let mut state = self.state();
        state.consistent = false;
        state.only = Some(tables);
    }

    /// Returns false for a table that [`Self::unsettle`] has left consistent.
    pub(crate) fn covers(&self, table: &str) -> bool {
        self.state()
            .only
            .as_ref()
            .is_none_or(|only| only.contains(table))
    }
}

impl Drop for ReadAheadGuard {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.reading -= 1;
        state.any = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_ahead_of_the_tail_keeps_the_sink_inconsistent() {
        let ahead = ReadAheadTracker::default();
        ahead.clear();
        let reading = ahead.read().expect("the sink is not consistent yet");
        assert!(!ahead.settle(), "a lane is still reading ahead");
        ahead.clear();
        drop(reading);
        assert!(
            !ahead.settle(),
            "a lane read ahead after the head was requested"
        );
        ahead.clear();
        assert!(ahead.settle());
        assert!(
            ahead.read().is_none(),
            "a consistent sink allows no reading ahead"
        );
        ahead.set_consistent(false);
        assert!(ahead.read().is_some());
    }
}
