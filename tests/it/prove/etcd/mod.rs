//! Proofs of the claims about etcd, checked from outside.

use std::sync::atomic::{AtomicBool, Ordering};

mod atomicity;
mod chaos;
#[cfg(feature = "prove")]
mod lease_expiry;
mod quiet_prefix;

/// Tells a thread to stop, even if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
