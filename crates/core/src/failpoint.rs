//! Places at which a test can stop the program, so that it need not poll for a moment that passes quickly.
//!
//! With `DRIFTLESS_FAILPOINT=name:n`, the process stops itself with SIGSTOP when it reaches `name` for the n-th time.
//! The test then kills it, or lets it continue. A failpoint only stops: it never changes what the program does. Only
//! the tests turn on the feature `failpoints`, so a shipped program has none.

/// Does nothing, because this build has no failpoints.
#[cfg(not(all(feature = "failpoints", target_os = "linux")))]
#[inline(always)]
pub fn reach(_name: &str) {}

/// Stops the process if this is the passage that the environment names.
#[cfg(all(feature = "failpoints", target_os = "linux"))]
pub fn reach(name: &str) {
    use std::sync::LazyLock;

    use parking_lot::Mutex;

    /// The chosen failpoint, and how many passages are left until the stop.
    static CHOSEN: LazyLock<Option<(String, Mutex<i64>)>> = LazyLock::new(|| {
        let text = std::env::var("DRIFTLESS_FAILPOINT").ok()?;
        let (name, count) = text.split_once(':')?;
        Some((name.to_owned(), Mutex::new(count.parse().ok()?)))
    });

    let Some((_, left)) = CHOSEN.as_ref().filter(|(chosen, _)| chosen == name) else {
        return;
    };
    let mut left = left.lock();
    *left -= 1;
    if *left == 0 {
        // With the id of the process, Linux would give the signal to the main thread, and this one would run on.
        rustix::process::kill_process(rustix::thread::gettid(), rustix::process::Signal::STOP)
            .expect("a process may signal itself");
    }
}
