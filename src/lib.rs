//! Disaster recovery for a self-hosted Teleport cluster: driftless keeps a replica of the cluster's backends, and makes
//! it the live one when the first is gone. It also follows any DynamoDB table, etcd keys or PostgreSQL tables.
//!
//! Build a [`Config`] from values, or read one with [`config::load`]. A [`Replicator`] does the rest; the program
//! `driftless` is its first user. This is `examples/replicate.rs`:
//!
//! ```no_run
#![doc = include_str!("../examples/replicate.rs")]
//! ```
//!
//! To receive changes yourself, or to add a backend, implement the contracts of the crate `driftless-core`:
//! `examples/own_sink` and `examples/own_backend` show how.
#![warn(unreachable_pub)]

mod backup;
#[doc(hidden)] // Only for `main.rs`.
pub mod cli;
mod commands;
pub mod config;
mod daemon;
mod notify;
mod objects;
mod owner;
mod pipeline;
mod pitr;
mod recovery;
mod registry;
mod replicator;
mod state_dir;
mod verdict;

pub use driftless_core::endpoint::Side;
pub use driftless_core::error::{Error, Fault, Remedy, Result};
pub use driftless_core::model::{Consent, Level};
pub use driftless_engine::admit::Permissions;
pub use driftless_engine::reason::Reason;
pub use driftless_engine::status::BackupStatus;
pub use driftless_lifecycle::TimelineName;
pub use driftless_teleport::rewind::{Choice, Consequences, RewindChoices};
pub use tokio_util::sync::CancellationToken;

pub use self::backup::BackedUp;
pub use self::commands::failback::FailedBack;
pub use self::commands::failover::Failover;
pub use self::commands::gate::Gate;
pub use self::commands::job::{Job, VerifyOptions};
pub use self::commands::promote::{
    Confirmed, FailoverOptions, Objects, Promoted, Receipt, Step, StopServers,
};
pub use self::commands::restore_site::{RestoreOptions, RestoredSite};
pub use self::commands::resume::{Held, HoldPreview, Resumption};
pub use self::config::{Config, Pipeline};
pub use self::pipeline::outcome::{CheckResult, Copied, Restored, Verified};
pub use self::pipeline::reasons::Reasons;
pub use self::pipeline::replaced::LostItems;
pub use self::pipeline::source_health::Source;
pub use self::pipeline::view::{State, View};
pub use self::registry::Registry;
pub use self::replicator::Replicator;
pub use self::verdict::{
    Concern, ConcernKind, CopyKind, ProtectionLevel, ProtectionVerdict, RecoverableCopy,
};

#[cfg(feature = "dynamodb")]
pub use driftless_dynamodb as dynamodb;
#[cfg(feature = "etcd")]
pub use driftless_etcd as etcd;
#[cfg(feature = "files")]
pub use driftless_files as files;
#[cfg(feature = "firestore")]
pub use driftless_firestore as firestore;
#[cfg(feature = "postgresql")]
pub use driftless_postgres as postgres;
#[cfg(feature = "sqlite")]
pub use driftless_sqlite as sqlite;
