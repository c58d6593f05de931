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
mod known_folder;
mod mounted_replica;
mod notify;
mod objects;
mod pipeline;
mod pipeline_ownership;
mod pitr;
mod recovery;
mod registry;
mod replicator;
mod service_setup;
mod sites;
mod state_dir;
mod verdict;

pub use self::pipeline::pipeline_status::BackupStatus;
pub use driftless_core::endpoint::PipelineSide;
pub use driftless_core::error::{Error, ErrorKind, RemedyCommand, Result};
pub use driftless_core::model::{ConsentScope, FindingSeverity};
pub use driftless_engine::status_reason::StatusReason;
pub use driftless_engine::write_admission::Overrides;
pub use driftless_lifecycle::TimelineName;
pub use driftless_teleport::rewind_review::{
    RewindChoices, RewindConsequences, RewindVersionChoice,
};
pub use tokio_util::sync::CancellationToken;

pub use self::backup::OnDemandBackup;
pub use self::commands::cluster_confirmation::RunningClusterEvidence;
pub use self::commands::failback::FailbackReport;
pub use self::commands::failback::old_side::{SavedCopy, SavedOldSide};
pub use self::commands::failover::PreparedFailover;
pub use self::commands::gate::StartupGateDecision;
pub use self::commands::pipeline_job::{PipelineJob, VerifyOptions};
pub use self::commands::promote::{
    FailoverOptions, OperatorStep, PromotedDestinations, PromotionReceipt, ReplicaObjectCounts,
    StopServers,
};
pub use self::commands::resume::{BrakeHoldPreview, HeldChanges, PreparedResume};
pub use self::config::{Config, PipelineConfig};
pub use self::pipeline::command_reports::{CheckResult, CloneReport, RestoreReport, VerifyReport};
pub use self::pipeline::pipeline_status::{PipelineState, PipelineStatus};
pub use self::pipeline::replaced_items::OverwrittenItems;
pub use self::pipeline::replaced_keys::SavedCopyKey;
pub use self::pipeline::source_health::SourceHealth;
pub use self::pipeline::status_reasons::StatusReasons;
pub use self::recovery::restore::{MemberRestoreReport, RestoreOptions, SiteRestoreReport};
pub use self::registry::BackendRegistry;
pub use self::replicator::Replicator;
pub use self::verdict::{
    ConcernKind, CopyKind, ProtectionConcern, ProtectionLevel, ProtectionVerdict, RecoverableCopy,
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
