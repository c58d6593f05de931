//! One command per file. Commands return values and print nothing; `cli` prints the values.

pub(crate) mod check;
pub(crate) mod cluster_confirmation;
#[cfg(feature = "sqlite")]
pub(crate) mod drill;
pub(crate) mod drop_slot;
pub(crate) mod failback;
pub(crate) mod failover;
pub(crate) mod forget;
pub(crate) mod gate;
pub(crate) mod iam_policies;
pub(crate) mod init;
pub(crate) mod journal_key;
pub(crate) mod pipeline_job;
pub(crate) mod promote;
pub(crate) mod resume;
pub(crate) mod reverse_config;
pub(crate) mod snapshot_cost;
mod standby_check;
pub(crate) mod status;
pub(crate) mod tail;
