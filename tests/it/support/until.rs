//! Polls for a condition instead of sleeping for a guessed time.

use std::time::{Duration, Instant};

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
        let pause = (10 * checked.elapsed()).max(Duration::from_millis(50)).min(begun.elapsed() / 3);
        std::thread::sleep(pause.clamp(Duration::from_millis(20), Duration::from_secs(1)));
    }
}

/// Waits until a condition holds, for up to three minutes.
pub fn until(what: &str, is: impl FnMut() -> bool) {
    assert!(within(Duration::from_secs(180), is), "timed out waiting until {what}");
}
