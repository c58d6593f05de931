//! Tracks rows that lanes read from the source ahead of the tail. The sink is not consistent until the tail has caught
//! up with them.
//!
//! Until the sink is consistent, a lane may complete a patch from the source, whose row can be newer than the tail. The
//! tail has caught up once it has passed a head that was requested after the read.
//!
//! Lanes read such rows while `follow` decides about consistency, so both take the same lock. Otherwise `follow` could
//! declare the sink consistent while such a row is in flight, and the tail would later set the row back.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The state that the lanes share with `follow`. All clones share one state.
#[derive(Clone, Debug, Default)]
pub struct ReadAhead(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    consistent: bool,
    /// Number of lanes that are reading.
    reading: usize,
    /// Whether rows were read since the last request for a head.
    any: bool,
}

/// One read of source rows by a lane. The read is in progress until this value is dropped.
#[derive(Debug)]
pub struct Reading(ReadAhead);

impl ReadAhead {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Allows a lane to read rows of the source. Returns `None` if the sink is consistent: then a patch without its row
    /// is corruption.
    pub fn read(&self) -> Option<Reading> {
        let mut state = self.state();
        (!state.consistent).then(|| {
            state.reading += 1;
            Reading(self.clone())
        })
    }

    /// Resets the flag that says that lanes have read source rows. Call it just before you request the source's head,
    /// because that head covers every row that was read so far.
    pub fn clear(&self) {
        self.state().any = false;
    }

    /// Declares the sink consistent, unless a row may still be ahead of the tail. Returns whether it did. Call it when
    /// the tail has passed the head that was requested after [`Self::clear`].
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
    pub fn set_consistent(&self, consistent: bool) {
        self.state().consistent = consistent;
    }
}

impl Drop for Reading {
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
        let ahead = ReadAhead::default();
        ahead.clear();
        let reading = ahead.read().expect("the sink is not consistent yet");
        assert!(!ahead.settle(), "a lane is still reading ahead");
        ahead.clear();
        drop(reading);
        assert!(!ahead.settle(), "a lane read ahead after the head was requested");
        ahead.clear();
        assert!(ahead.settle());
        assert!(ahead.read().is_none(), "a consistent sink allows no reading ahead");
        ahead.set_consistent(false);
        assert!(ahead.read().is_some());
    }
}
