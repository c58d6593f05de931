//! The one answer to "is the cluster protected?". `status`, the page, the metrics and `notify` all show it.

mod pipeline_safeguards;
/// The status of all pipelines of a process.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct ProcessStatus {
    pub verdict: ProtectionVerdict,
    /// One entry for each pipeline, in the order of the configuration.
    pub pipelines: Vec<PipelineStatus>,
}

#[cfg(test)]
mod tests;
mod verdict_rules;

use crate::pipeline::pipeline_status::PipelineStatus;
pub use crate::state_dir::{CopyKind, ProtectionLevel};

use driftless_core::error::RemedyCommand;
use jiff::Timestamp;
use serde::Serialize;

pub(crate) use pipeline_safeguards::{DestinationRole, PipelineSafeguards};
pub(crate) use verdict_rules::{LOOK, OLD_BACKUP, judge};

/// Whether a cluster is protected, and if not, why and what helps. No text has a key, a value or a password.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ProtectionVerdict {
    /// The worst level of the `reasons`.
    pub level: ProtectionLevel,
    /// What keeps the cluster from being protected, the worst first.
    pub reasons: Vec<ProtectionConcern>,
    /// What a recovery would give now; null if this machine knows of no good copy.
    pub recovery: Option<RecoverableCopy>,
    /// The hosts of other processes that run pipelines, as far as they are known.
    pub other_hosts: Vec<String>,
    /// Whether all of it is another process's to report.
    #[serde(skip)]
    pub(crate) is_delegated: bool,
}

/// One reason why a cluster is not protected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ProtectionConcern {
    /// The pipeline that it is about.
    pub pipeline: String,
    /// What is wrong, for a program.
    pub kind: ConcernKind,
    /// `Degraded` or `Unprotected`.
    pub level: ProtectionLevel,
    /// What is wrong, in one short sentence.
    pub what: String,
    /// The cause, as the pipeline or its backend has put it; may be empty.
    pub detail: String,
    /// The commands that help, the safest first.
    pub remedies: Vec<RemedyCommand>,
}

/// What a [`ProtectionConcern`] is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ConcernKind {
    /// The brake holds the changes.
    Held,
    /// No process of this machine runs the pipeline, or it does not answer.
    NoProcess,
    /// The pipeline has stopped within a process that goes on.
    Stopped,
    /// The source does not answer.
    SourceSilent,
    /// The destination confirms nothing.
    ReplicaStalled,
    /// The primary has no replica, as after a failover.
    NoReplica,
    /// The replica lacks what an auth server needs, or is a test cluster.
    NoCluster,
    /// The pipeline has not begun to copy.
    Starting,
    /// The initial snapshot is not finished.
    Incomplete,
    /// The replica differs from the source, and is being corrected.
    Resyncing,
    /// The lag is above `lag_budget`.
    ReplicaBehind,
    /// The replica was complete, and is not known to be so now.
    Unconfirmed,
    /// Audit events were changed or deleted at the source.
    AuditTampered,
    /// The pipeline works, and has found a problem that a person must solve.
    Problem,
    /// The last attempt to ship the backup has failed, or has left something out.
    BackupFailing,
    /// The backup lacks recent changes.
    BackupBehind,
    /// The disk of `state_dir` is nearly full.
    DiskLow,
    /// The last drill has failed.
    DrillFailed,
}

/// The newest good state, and where it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct RecoverableCopy {
    /// Where the state is.
    pub from: CopyKind,
    /// The time up to which it has every change; null if this machine does not know.
    pub at: Option<Timestamp>,
}

impl ProtectionVerdict {
    /// Returns the data at risk (RPO) in seconds: how old a recovered state would be at the time `now`.
    pub fn seconds_at_risk(&self, now: Timestamp) -> Option<f64> {
        let at = self.recovery?.at?;
        Some(now.duration_since(at).as_secs_f64().max(0.0))
    }

    /// Returns the remedies of all reasons, each command once.
    pub fn remedies(&self) -> Vec<RemedyCommand> {
        let mut all: Vec<RemedyCommand> = Vec::new();
        for remedy in self.reasons.iter().flat_map(|reason| &reason.remedies) {
            if all.iter().all(|known| known.command != remedy.command) {
                all.push(remedy.clone());
            }
        }
        all
    }

    /// Says in one sentence what a recovery would give at the time `now`, or who knows that.
    pub(crate) fn outlook(&self, now: Timestamp) -> String {
        match (self.recovery, self.seconds_at_risk(now)) {
            _ if self.is_delegated && self.other_hosts.is_empty() => {
                "Ask the active process.".to_owned()
            }
            _ if self.is_delegated => {
                format!(
                    "Ask the active process, on {}.",
                    self.other_hosts.join(", ")
                )
            }
            (Some(RecoverableCopy { from, at: Some(at) }), Some(age)) => {
                format!(
                    "The {from} has every change up to {at:.0}, {} ago.",
                    span(age)
                )
            }
            (Some(RecoverableCopy { from, .. }), _) => format!("The age of the {from} is unknown."),
            (None, _) => "This machine knows of no copy to recover from.".to_owned(),
        }
    }
}

/// Formats seconds as `s`, `min`, `h` or `days`.
pub(crate) fn span(seconds: f64) -> String {
    match seconds {
        ..10.0 => format!("{seconds:.1} s"),
        ..120.0 => format!("{seconds:.0} s"),
        ..7_200.0 => format!("{:.0} min", seconds / 60.0),
        ..172_800.0 => format!("{:.0} h", seconds / 3_600.0),
        _ => format!("{:.0} days", seconds / 86_400.0),
    }
}
