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
#![allow(clippy::unwrap_used, missing_docs, dead_code)] // A failing test panics.

#[cfg(all(feature = "postgresql", feature = "sqlite"))]
mod altered;
#[cfg(all(feature = "dynamodb", feature = "journal", feature = "postgresql"))]
mod audit;
#[cfg(all(feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod capture;
mod cli;
#[cfg(all(feature = "dynamodb", feature = "etcd", feature = "postgresql", feature = "sqlite"))]
mod config;
#[cfg(feature = "sqlite")]
mod sqlite;
#[macro_use]
mod conformance;
#[cfg(all(feature = "dynamodb", feature = "etcd", feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod drill;
#[cfg(all(feature = "dynamodb", feature = "etcd", feature = "postgresql", feature = "sqlite"))]
mod dynamodb;
#[cfg(all(feature = "postgresql", feature = "sqlite"))]
mod equal;
#[cfg(all(feature = "etcd", feature = "postgresql", feature = "sqlite"))]
mod etcd;
#[cfg(all(feature = "postgresql", feature = "sqlite"))]
mod failover;
#[cfg(all(feature = "postgresql", feature = "sqlite"))]
mod filter;
#[cfg(all(feature = "dynamodb", feature = "etcd", feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod gone;
#[cfg(all(feature = "dynamodb", feature = "buckets", feature = "postgresql", feature = "sqlite"))]
mod init;
#[cfg(all(feature = "journal", feature = "sqlite"))]
mod journal;
#[cfg(all(feature = "dynamodb", feature = "etcd", feature = "kafka", feature = "postgresql", feature = "sqlite"))]
mod kafka;
#[cfg(all(feature = "dynamodb", feature = "etcd", feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod live;
#[cfg(all(feature = "buckets", feature = "dynamodb", feature = "etcd", feature = "postgresql", feature = "sqlite"))]
mod objects;
#[cfg(all(feature = "dynamodb", feature = "etcd", feature = "postgresql", feature = "sqlite"))]
#[cfg(all(feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod overflow;
#[cfg(feature = "postgresql")]
mod pgadmin;
#[cfg(feature = "postgresql")]
mod pgcheck;
#[cfg(feature = "postgresql")]
mod pgconn;
#[cfg(feature = "postgresql")]
mod pgcontracts;
#[cfg(feature = "postgresql")]
mod pgsink;
#[cfg(feature = "postgresql")]
mod pgstore;
#[cfg(feature = "postgresql")]
mod pgstream;
#[cfg(feature = "postgresql")]
mod pgwatch;
#[cfg(all(feature = "dynamodb", feature = "etcd", feature = "postgresql", feature = "sqlite"))]
mod preflight;
#[cfg(all(feature = "dynamodb", feature = "etcd", feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod promote;
#[cfg(all(feature = "dynamodb", feature = "etcd", feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod promoted;
mod prove;
#[cfg(all(feature = "postgresql", feature = "sqlite"))]
mod repair;
#[cfg(all(feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod replay;
#[cfg(all(feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod restore;
#[cfg(all(feature = "postgresql", feature = "sqlite"))]
mod secrets;
#[cfg(all(feature = "dynamodb", feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod seeded;
#[cfg(all(feature = "etcd", feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod silence;
#[cfg(all(feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod snapshots;
#[cfg(all(feature = "postgresql", feature = "sqlite"))]
mod stopping;
#[cfg(all(feature = "dynamodb", feature = "etcd", feature = "postgresql", feature = "sqlite"))]
mod strangers;
mod support;
#[cfg(feature = "postgresql")]
mod tables;
#[cfg(all(feature = "postgresql", feature = "sqlite"))]
mod unique;
#[cfg(all(feature = "dynamodb", feature = "etcd", feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod users;

/// The program's allocator, because some proofs measure the library inside this process.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
