//! Stops the threads of a test that has failed.

use std::sync::atomic::{AtomicBool, Ordering};

/// Tells a thread to stop, even if the test fails.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
