//! The one answer to "is the cluster protected?". `status`, the page, the metrics and `notify` all show it.

mod pipeline_safeguards;
#[cfg(test)]
mod tests;
mod verdict_rules;

use std::fmt;

use driftless_core::error::RemedyCommand;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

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

/// How well a cluster is protected, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProtectionLevel {
    /// Every copy that the configuration asks for is complete and current.
    Protected,
    /// Nothing is known to be wrong, but a process of another machine runs the pipelines. Only that one can tell.
    Unknown,
    /// The cluster can be recovered, but something needs a person.
    Degraded,
    /// There is no good copy, or new changes reach none.
    Unprotected,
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

/// Where a state can be recovered from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyKind {
    /// By `promote`.
    Replica,
    /// By `promote` with the configuration of the topic's appliers.
    Topic,
    /// By `restore`.
    Backup,
}

impl ProtectionLevel {
    /// All levels.
    pub const ALL: [Self; 4] = [
        Self::Protected,
        Self::Unknown,
        Self::Degraded,
        Self::Unprotected,
    ];

    /// Returns the name in JSON and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Protected => "protected",
            Self::Unknown => "unknown",
            Self::Degraded => "degraded",
            Self::Unprotected => "unprotected",
        }
    }
}

/// Writes the word that begins a message.
impl fmt::Display for ProtectionLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (first, rest) = self.name().split_at(1);
        write!(f, "{}{rest}", first.to_uppercase())
    }
}

impl fmt::Display for CopyKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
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
