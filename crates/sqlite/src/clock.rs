//! The wall clock.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the time of the wall clock, in nanoseconds since the Unix epoch.
pub(crate) fn now() -> i128 {
    match SystemTime::now().duration_since(UNIX_EPOCH) {
        Ok(since) => since.as_nanos().cast_signed(),
        Err(before) => -before.duration().as_nanos().cast_signed(),
    }
}
