//! The data types and contracts that all crates of driftless share. It uses none of them.
//!
//! Start with [`source`], [`sink`] and [`row_store`]: a backend implements these contracts, and the engine calls them.
//!
//! | modules | what |
//! |---|---|
//! | [`model`], [`error`], [`timing_settings`] | plain values: batches, checkpoints, claims; the one error type; periods and limits |
//! | [`source`], [`sink`], [`row_store`], [`convert`], [`row_transform`], [`live_cluster_guard`], [`batch_pool`] | the contracts between the engine and a backend |
//! | [`endpoint`], [`yaml`] | how a backend reads its settings, and opens a source or a destination |
//! | [`lane_ownership`], [`control_record`] | who owns a pipeline, which commit comes next, and which side is live: the rules of all sinks |
//! | [`conditional_sink`], [`background_stream`], [`page_reader`], [`polling_source`], [`backoff`], [`disk_reserve`], [`encryption_key`], [`tls_verification`] | parts that several crates would otherwise repeat |
//! | [`telemetry`], [`failpoint`] | logs and metrics; places at which a test can stop the program |
#![warn(unreachable_pub)]

pub mod append_only_policy;
pub mod background_stream;
pub mod backoff;
pub mod batch_pool;
pub mod conditional_sink;
pub mod control_record;
pub mod convert;
pub mod damage_policy;
pub mod disk_reserve;
pub mod encryption_key;
pub mod endpoint;
pub mod error;
pub mod failpoint;
pub mod git_ignore;
pub mod lane_ownership;
pub mod live_cluster_guard;
pub mod model;
pub mod page_reader;
pub mod polling_source;
pub mod row_store;
pub mod row_transform;
pub mod server_clocks;
pub mod sink;
pub mod source;
mod steady_clock;
pub mod symlink_safe_path;
pub mod telemetry;
pub mod timing_settings;
pub mod tls_verification;
pub mod yaml;
