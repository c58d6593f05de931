//! driftless keeps a second copy of a Teleport cluster's backend, or of any DynamoDB table, etcd keys or PostgreSQL
//! tables, and never lets it drift.

pub mod audit;
#[cfg(any(feature = "buckets", feature = "dynamodb"))]
pub mod aws;
pub mod backends;
pub mod backoff;
pub mod cli;
pub mod commands;
pub mod config;
pub mod convert;
pub mod engine;
pub mod error;
mod failpoint;
pub mod filter;
#[cfg(feature = "journal")]
pub mod journal;
pub mod ledger;
pub mod listen;
pub mod model;
pub mod objects;
pub mod pool;
pub mod sink;
pub mod source;
pub mod store;
pub mod telemetry;
pub mod timing;
pub mod tls;
mod without;
pub mod yaml;
