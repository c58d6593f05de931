//! Parts of the status and of the verdict that `state_dir` keeps between runs.

use std::fmt;

use serde::{Deserialize, Serialize};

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

impl fmt::Display for CopyKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// What is known of a replica of objects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectReplicaStatus {
    /// The replica has every object that the source had at this time, except those that are left out.
    pub listed: Option<jiff::Timestamp>,
    /// Number of objects that the last listing could not copy.
    pub left_out: u64,
    /// One sentence for each reason, with the first names.
    pub warnings: Vec<String>,
    /// Number of sessions that have ended, and whose recordings the source does not have yet.
    pub awaited: u64,
}
