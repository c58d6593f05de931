//! The size of a test: small in `make test`, full in `make prove`, with the same code.
//!
//! A proof is an ordinary test that takes its sizes from here and prints its figures with [`figure`]. It asserts its
//! claim at either size. Only figures of the full size are worth quoting.

use std::path::PathBuf;

/// A word inside every secret that a test plants (values, keys, passwords), so that one search finds any leak.
pub const PLANTED: &str = "planted-";

/// Whether proofs run at full size (`--features prove`, or a benchmark). Only then may a test
/// bound a time, a rate or memory.
pub fn full() -> bool {
    cfg!(feature = "prove") || std::env::var_os(crate::bench::PROGRAM).is_some()
}

/// Whether the tests run in the long tier (`DRIFTLESS_TEST_LONG`) or above. Then they use the servers that are slow to
/// build or to start.
pub fn long() -> bool {
    full() || std::env::var_os("DRIFTLESS_TEST_LONG").is_some()
}

/// Picks the size for this run.
pub fn pick<T>(small: T, large: T) -> T {
    if full() { large } else { small }
}

/// Prints one figure of a proof, as `FIGURE subject: text`. `make prove` passes such lines on.
pub fn figure(subject: &str, text: impl std::fmt::Display) {
    // Proofs run with --nocapture, and the test harness may just have printed a test's name on this line.
    println!("\nFIGURE {subject}: {text}");
}

/// The folder in which logs of servers and of driftless outlive the test run (`DRIFTLESS_KEEP_LOGS`), if set.
/// `scripts/secrets.sh` searches it for planted secrets.
pub fn kept_logs() -> Option<PathBuf> {
    std::env::var_os("DRIFTLESS_KEEP_LOGS").map(PathBuf::from)
}
