//! Tests against real stores, in one binary so that they are linked only once.
//!
//! If a server cannot start, the tests that need it fail. `make servers` installs the servers.
//!
//! A test's attributes say which command runs it:
//!
//! | attribute | tier |
//! |---|---|
//! | none | the gate: `make test`, or plain `cargo test` |
//! | `#[ignore = "make test-long"]` | slow, large, or one more route or version |
//! | `#[cfg(feature = "prove")]` | `make prove` at full size, or `make bench` if it measures a time or a rate |
#![allow(clippy::unwrap_used)] // A failing test panics.

mod backends;
mod backup;
mod cli;
mod formats;
mod library;
mod performance;
mod recovery;
mod replication;
mod support;

/// The program's allocator, because some proofs measure the library inside this process.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
