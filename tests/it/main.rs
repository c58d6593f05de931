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
//! | `#[cfg(feature = "prove")]` | `make prove`: it measures a time, a rate or memory |
#![allow(clippy::unwrap_used)] // A failing test panics.

mod append_only;
mod audit;
mod backup;
mod brake;
mod capture;
mod cli;
mod clocks;
mod config;
mod disasters;
mod drill;
mod dynamodb;
mod equal;
mod etcd;
mod examples;
mod failback;
mod far;
mod filter;
mod firestore;
mod gone;
mod history;
mod init;
mod journal;
mod kafka;
mod library;
mod lifecycle;
mod live;
mod memory_limit;
mod objects;
mod packaging;
mod planned;
mod postgres;
mod preflight;
mod promote;
mod promoted;
mod prove;
mod readers;
mod repair;
mod replay;
mod restore;
mod scaling;
mod secrets;
mod seeded;
mod shortage;
mod silence;
mod snapshots;
mod soak;
mod standby;
mod states;
mod stopping;
mod strangers;
mod test_cluster;
mod untrusted;
mod users;
mod verdict;
mod without_file;

/// The program's allocator, because some proofs measure the library inside this process.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
