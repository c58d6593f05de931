//! The data types and contracts that all crates of driftless share. It uses none of them.
//!
//! Start with [`source`], [`sink`] and [`store`]: a backend implements these contracts, and the engine calls them.
//!
//! | modules | what |
//! |---|---|
//! | [`model`], [`error`], [`timing`] | plain values: batches, checkpoints, claims; the one error type; periods and limits |
//! | [`source`], [`sink`], [`store`], [`convert`], [`transform`], [`guard`], [`pool`] | the contracts between the engine and a backend |
//! | [`endpoint`], [`yaml`] | how a backend reads its settings, and opens a source or a destination |
//! | [`ledger`], [`control`] | who owns a pipeline, which commit comes next, and which side is live: the rules of all sinks |
//! | [`conditional`], [`tail`], [`pages`], [`passes`], [`backoff`], [`key`], [`tls`] | parts that several crates would otherwise repeat |
//! | [`telemetry`], [`failpoint`] | logs and metrics; places at which a test can stop the program |
#![warn(unreachable_pub)]

pub mod append_only;
pub mod backoff;
mod clock;
pub mod conditional;
pub mod control;
pub mod convert;
pub mod damage;
pub mod endpoint;
pub mod entry;
pub mod error;
pub mod failpoint;
pub mod guard;
pub mod key;
pub mod ledger;
pub mod model;
pub mod pages;
pub mod passes;
pub mod pool;
pub mod sink;
pub mod source;
pub mod store;
pub mod tail;
pub mod telemetry;
pub mod timing;
pub mod tls;
pub mod transform;
pub mod yaml;
