//! Polls for a condition instead of sleeping for a guessed time.

use std::time::{Duration, Instant};

/// How long a test waits for anything that must happen. It only ends a test that hangs, and is no claim about speed.
pub const PATIENCE: Duration =
    Duration::from_secs(if cfg!(feature = "prove") { 1_800 } else { 180 });

/// Polls `is`, and returns whether it held within `patience`.
///
/// Most conditions start a program, and checking them without a break would take a core from the other tests. So
/// expensive checks become rarer as the wait grows. Do not use it for a state that passes quickly.
pub fn within(patience: Duration, mut is: impl FnMut() -> bool) -> bool {
    let begun = Instant::now();
    loop {
        let checked = Instant::now();
        if is() {
            return true;
        }
        if begun.elapsed() > patience {
            return false;
        }
        let pause = (10 * checked.elapsed())
            .max(Duration::from_millis(50))
            .min(begun.elapsed() / 3);
        std::thread::sleep(pause.clamp(Duration::from_millis(20), Duration::from_secs(1)));
    }
}

/// Waits until a condition holds, for up to [`PATIENCE`].
pub fn until(what: &str, is: impl FnMut() -> bool) {
    assert!(within(PATIENCE, is), "timed out waiting until {what}");
}
