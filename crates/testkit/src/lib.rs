//! What the tests and benchmarks of driftless share. It is not shipped.
//!
//! - [`memory`] is the reference backend. Start there to learn what the contracts mean.
//! - [`conformance!`] runs the tests that every backend must pass.
//! - [`program`] starts, stops and kills the real program.
//! - [`postgres`], [`etcd`] and their like start real servers, which `make servers` installs.
//!
//! It uses no backend of driftless, so it reads every server with a client that is not ours. The features `aws` and
//! `kafka` add the servers whose clients are slow to build.
#![allow(clippy::unwrap_used, missing_docs)] // A failing test panics, and is named by a sentence.

#[cfg(feature = "aws")]
pub mod audit;
pub mod bench;
#[cfg(feature = "aws")]
pub mod boto;
pub mod cleanup;
pub mod conformance;
#[cfg(feature = "aws")]
pub mod dynamodb;
#[cfg(feature = "aws")]
pub mod dynamodb_attributes;
pub mod etcd;
pub mod etcd_backend;
pub mod firestore;
pub mod fuzz_corpus;
#[cfg(feature = "kafka")]
pub mod kafka;
pub mod latency_link;
pub mod log_capture;
pub mod lossy_link;
pub mod memory;
pub mod paths;
pub mod pgbouncer;
pub mod port;
pub mod postgres;
pub mod postgres_tls;
pub mod program;
pub mod random;
#[cfg(feature = "aws")]
pub mod s3;
pub mod secrets;
#[cfg(feature = "aws")]
pub mod simulated_dynamodb;
pub mod small_disk;
pub mod sqlite;
pub mod teleport;
pub mod test_size;
pub mod timing;
pub mod until;
