//! The ownership of a stream, as a sink records it. A stream is divided into lanes by a hash of the key.

use std::fmt;
use std::sync::Arc;

use crate::model::Checkpoint;

/// Name of a stream. The sink stores the checkpoints of a pipeline under this name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PipelineId(Arc<str>);

impl PipelineId {
    /// Creates the name of a stream.
    pub fn new(name: impl Into<Arc<str>>) -> Self {
        Self(name.into())
    }

    /// Returns the name.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether the record under this name is only a marker, such as the one that `promote` leaves. No pipeline
    /// copies data under such a name.
    pub fn is_mark(&self) -> bool {
        self.0.starts_with('!')
    }
}

impl fmt::Display for PipelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The id of a stream's owner. A process stores its id in `state_dir`, guarded by a file lock. After a restart the same
/// owner may claim the stream at once. Any other owner waits until the stream's record has not changed for ten seconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner(pub String);

/// Settings that belong to the stream, not to the process that runs it (invariant 3 in `ARCHITECTURE.md`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scope {
    /// Backends, layouts and prefixes. The sink refuses a claim with another value.
    pub layout: String,
    /// The tables, exclusions and masks of the copy. If a claim has another value, that counts as a gap: a resync runs.
    pub extent: String,
    /// Number of lanes. It can change only after all lanes have drained.
    pub lanes: u16,
}

/// A request for one lane of a stream. The owner of all lanes owns the stream.
#[derive(Clone, Debug)]
pub struct Claim {
    /// The stream to claim.
    pub stream: PipelineId,
    /// Number of the lane to claim, from 0.
    pub lane: u16,
    /// The new owner.
    pub owner: Owner,
    /// What the stream covers.
    pub scope: Scope,
    /// The lane's epoch as `Sink::inspect` returned it, or `None` if there was no record. If the epoch has changed
    /// since, the claim fails with [`crate::error::Fault::Fenced`].
    pub seen_epoch: Option<u64>,
    /// The number of the lane's last commit, as `Sink::inspect` returned it. If this is set and the lane has a newer
    /// commit, the claim fails with [`crate::error::Fault::Transient`]. So the claim replaces only an idle owner.
    pub seen_commit: Option<u64>,
    /// Whether the destination held data that this stream did not write (`force: true`). If so, keys that are not in
    /// the source may belong to another program. After one claim has set this flag, it stays set in the sink's record.
    pub foreign: bool,
}

impl fmt::Display for Claim {
    /// Writes a phrase such as "claim lane 0 of stream a", which follows "cannot" in error messages.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "claim lane {} of pipeline {}", self.lane, self.stream)
    }
}

/// A sink's record of one lane.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct LaneRecord {
    /// Number of the current claim. Each claim raises it, and the sink refuses commits under any other epoch.
    pub epoch: u64,
    /// Number of the last applied commit. A claim does not reset it.
    pub number: u64,
    /// Heartbeat counter. It advances while the owner works but commits nothing, and restarts with each epoch.
    pub heartbeat: u64,
    /// The lane's progress: everything at or before this checkpoint is durable in the sink.
    pub checkpoint: Checkpoint,
}

/// The counters of all lanes of a stream; see [`PipelineRecord::activity`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Activity(Vec<[u64; 3]>);

/// A sink's record of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PipelineRecord {
    /// Version of the record's format.
    pub format: u32,
    /// The owner that has claimed the stream last.
    pub owner: Owner,
    /// What the stream covers.
    pub scope: Scope,
    /// Whether the destination held data that the stream did not write; see [`Claim::foreign`].
    pub foreign: bool,
    /// The records of the lanes. A lane that was never claimed has epoch 0.
    pub lanes: Vec<LaneRecord>,
}

impl PipelineRecord {
    /// The version of the record's format that this release writes.
    pub const FORMAT: u32 = 1;

    /// Returns the frontier: the checkpoint that all lanes have passed.
    pub fn frontier(&self) -> Checkpoint {
        Checkpoint::meet(self.lanes.iter().map(|lane| &lane.checkpoint))
    }

    /// Returns the checkpoint of each lane.
    pub fn checkpoints(&self) -> Vec<Checkpoint> {
        self.lanes.iter().map(|lane| lane.checkpoint.clone()).collect()
    }

    /// Returns a value that changes with each claim, commit and heartbeat of any lane. If it stays the same, the stream
    /// has no active owner.
    pub fn activity(&self) -> Activity {
        Activity(self.lanes.iter().map(|lane| [lane.epoch, lane.number, lane.heartbeat]).collect())
    }
}
