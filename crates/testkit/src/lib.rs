//! What the tests and benchmarks of driftless share. It is not shipped.
//!
//! - [`memory`] is the reference backend. Start there to learn what the contracts mean.
//! - [`conformance!`] runs the tests that every backend must pass.
//! - [`program`] starts, stops and kills the real program.
//! - [`pg`], [`etcd`] and their like start real servers, which `make servers` installs.
//!
//! It uses no backend of driftless, so it reads every server with a client that is not ours. The features `aws` and
//! `kafka` add the servers whose clients are slow to build.
#![allow(clippy::unwrap_used, missing_docs)] // A failing test panics, and is named by a sentence.

#[cfg(feature = "aws")]
pub mod attributes;
#[cfg(feature = "aws")]
pub mod audit;
pub mod bench;
#[cfg(feature = "aws")]
pub mod boto;
pub mod conformance;
pub mod disk;
#[cfg(feature = "aws")]
pub mod dynamodb;
pub mod etcd;
pub mod etcddb;
pub mod firestore;
pub mod gone;
#[cfg(feature = "kafka")]
pub mod kafka;
pub mod link;
pub mod log;
pub mod memory;
pub mod paths;
pub mod pg;
pub mod pg_tls;
pub mod pgbouncer;
pub mod port;
pub mod program;
pub mod random;
#[cfg(feature = "aws")]
pub mod s3;
pub mod scale;
pub mod secrets;
#[cfg(feature = "aws")]
pub mod simulated;
pub mod sqlite;
pub mod teleport;
pub mod timing;
pub mod until;
