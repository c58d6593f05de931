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
mod audit_events;
mod backup;
mod bad_input;
mod brake;
mod capture;
mod clock_steps;
mod config;
mod drill;
mod dynamodb;
mod etcd;
mod examples;
mod failback;
mod filter;
mod firestore;
mod foreign_rows;
mod history;
mod init;
mod journal;
mod journal_readers;
mod journal_snapshots;
mod kafka;
mod latency;
mod library;
mod lifecycle;
mod live_cluster_guard;
mod memory_limit;
mod packaging;
mod pipeline_states;
mod planned_failover;
mod postgres;
mod preflight;
mod promote;
mod promoted_store;
mod prove;
mod recordings;
mod repair;
mod replay;
mod resource_exhaustion;
mod restore;
mod run_as_root;
mod scaling;
mod secrets;
mod seeded_destination;
mod shutdown;
mod silent_side;
mod soak;
mod source_lost;
mod source_states;
mod standby;
mod test_cluster;
mod untrusted_input;
mod verdict;
mod verify;
mod without_file;

/// The program's allocator, because some proofs measure the library inside this process.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
