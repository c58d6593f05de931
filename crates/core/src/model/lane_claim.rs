//! The ownership of a pipeline, as a sink records it. A pipeline is divided into lanes by a hash of the key.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{earlier_formats, versioned_document};
use crate::error::Result;
use crate::model::Checkpoint;

/// Name of a pipeline. The sink stores the checkpoints of a pipeline under this name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PipelineId(Arc<str>);

impl PipelineId {
    /// Creates the name of a pipeline.
    pub fn new(name: impl Into<Arc<str>>) -> Self {
        Self(name.into())
    }

    /// Returns the name.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for PipelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The id of a pipeline's owner. A process stores its id in `state_dir`, guarded by a file lock. After a restart the
/// same owner may claim the pipeline at once. Any other owner waits until the pipeline's record has not changed for ten
/// seconds.
///
/// The text is an id, which a space and the name of its host may follow. Only the id is compared: a container gets a
/// new name at each start.
#[derive(Clone, Debug, Eq, Serialize, Deserialize)]
pub struct OwnerId(pub String);

impl PartialEq for OwnerId {
    fn eq(&self, other: &Self) -> bool {
        self.0.split(' ').next() == other.0.split(' ').next()
    }
}

impl OwnerId {
    /// Returns the name of the owner's host or pod, or else its id.
    pub fn host(&self) -> &str {
        self.0.split_once(' ').map_or(&self.0, |(_, host)| host)
    }
}

/// Settings that belong to the pipeline, not to the process that runs it (invariant 3 in `ARCHITECTURE.md`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredPipelineSettings {
    /// Backends, layouts and prefixes. The sink refuses a claim with another value.
    pub layout: String,
    /// The tables, exclusions and masks of the copy. If a claim has another value, that counts as a gap: a resync runs.
    pub extent: String,
    /// Number of lanes. If a claim has another value, a resync runs.
    pub lanes: u16,
    /// The part of a journal that a restore or a replay writes. `None` for a pipeline that follows its source.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<Box<JournalReplayRange>>,
}

/// The range of a journal that a replay or a restore covers. An interrupted one resumes with the same range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalReplayRange {
    /// The request, in the words of the command line.
    pub request: String,
    /// Number of the snapshot with which the range begins, if it begins with one.
    pub snapshot: Option<u64>,
    /// The positions after which the changes begin.
    pub begin: Checkpoint,
    /// The first frame of the journal to read.
    pub frame: u64,
    /// From these positions on, the snapshot and the changes add up to a state that the source had.
    pub whole: Checkpoint,
    /// The positions after the last change.
    pub end: Checkpoint,
    /// Whether the journal had changes after `end` when the run began.
    pub later: bool,
}

/// A request for one lane of a pipeline. The owner of all lanes owns the pipeline.
#[derive(Clone, Debug)]
pub struct LaneClaim {
    /// The pipeline to claim.
    pub pipeline: PipelineId,
    /// Number of the lane to claim, from 0.
    pub lane: u16,
    /// The new owner.
    pub owner: OwnerId,
    /// What the pipeline covers.
    pub scope: StoredPipelineSettings,
    /// The lane's epoch as `Sink::inspect` returned it, or `None` if there was no record. If the epoch has changed
    /// since, the claim fails with [`crate::error::ErrorKind::Fenced`].
    pub seen_epoch: Option<u64>,
    /// The number of the lane's last commit, as `Sink::inspect` returned it. If this is set and the lane has a newer
    /// commit, the claim fails with [`crate::error::ErrorKind::Transient`]. So the claim replaces only an idle owner.
    pub seen_commit: Option<u64>,
    /// Whether the destination held data that this pipeline did not write (`force: true`). If so, keys that are not in
    /// the source may belong to another program. After one claim has set this flag, it stays set in the sink's record.
    pub foreign: bool,
}

impl fmt::Display for LaneClaim {
    /// Writes a phrase such as "claim lane 0 of pipeline a", which follows "cannot" in error messages.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "claim lane {} of pipeline {}", self.lane, self.pipeline)
    }
}

/// A sink's record of one lane.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LaneRecord {
    /// Number of the current claim. Each claim raises it, and the sink refuses commits under any other epoch.
    pub epoch: u64,
    /// Number of the last applied commit. A claim does not reset it.
    pub number: u64,
    /// Keepalive counter. It advances while the owner works but commits nothing, and restarts with each epoch.
    pub keepalive: u64,
    /// The lane's progress: everything at or before this checkpoint is durable in the sink.
    pub checkpoint: Checkpoint,
}

/// The counters of all lanes of a pipeline; see [`PipelineRecord::activity`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaneActivityCounters(Vec<[u64; 3]>);

/// A sink's record of a pipeline.
///
/// All fields but `lanes` form the *manifest*. Only a claim changes it, and every sink stores it as the same JSON. Each
/// commit changes a lane, so a sink stores the lanes in a form that its transactions can compare.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PipelineRecord {
    /// The owner that has claimed the pipeline last.
    pub owner: OwnerId,
    /// What the pipeline covers.
    pub scope: StoredPipelineSettings,
    /// Whether the destination held data that the pipeline did not write; see [`LaneClaim::foreign`].
    pub foreign: bool,
    /// The table or key prefix to which the pipeline writes. Empty if the sink has no such parts.
    pub target: String,
    /// The highest epoch of any lane before the lanes were last reset; 0 if they never were.
    pub floor: u64,
    /// The checkpoint of each lane that was not claimed since that reset.
    pub start: Checkpoint,
    /// The records of the lanes. A lane that was not claimed yet has epoch 0.
    #[serde(skip)]
    pub lanes: Vec<LaneRecord>,
}

impl PipelineRecord {
    /// Returns the record of a pipeline whose lanes were never claimed.
    pub fn new(owner: OwnerId, scope: StoredPipelineSettings) -> Self {
        let lanes = vec![LaneRecord::default(); scope.lanes.into()];
        Self {
            owner,
            scope,
            foreign: false,
            target: String::new(),
            floor: 0,
            start: Checkpoint::default(),
            lanes,
        }
    }

    /// Encodes the manifest.
    pub fn manifest(&self) -> String {
        versioned_document::encode(self)
    }

    /// Decodes a manifest. All lanes are unclaimed, until the sink fills in those that it has stored.
    ///
    /// # Errors
    /// Those of [`versioned_document::decode`].
    pub fn from_manifest(json: &[u8]) -> Result<Self> {
        let mut record: Self = match versioned_document::format_of(json)? {
            1 => earlier_formats::decode_manifest(json)?,
            _ => versioned_document::decode(json)?,
        };
        record.reset_lanes();
        if record.lanes.is_empty() {
            Err(versioned_document::damaged())
        } else {
            Ok(record)
        }
    }

    /// Returns the lane with a number that the sink has stored.
    ///
    /// # Errors
    /// Corrupt, if the pipeline has no such lane.
    pub fn lane_mut(&mut self, lane: impl TryInto<usize>) -> Result<&mut LaneRecord> {
        lane.try_into()
            .ok()
            .and_then(|lane| self.lanes.get_mut(lane))
            .ok_or_else(versioned_document::damaged)
    }

    pub(crate) fn reset_lanes(&mut self) {
        self.lanes = vec![
            LaneRecord {
                checkpoint: self.start.clone(),
                ..LaneRecord::default()
            };
            self.scope.lanes.into()
        ];
    }

    /// Returns the frontier: the checkpoint that all lanes have passed.
    pub fn frontier(&self) -> Checkpoint {
        Checkpoint::meet(self.lanes.iter().map(|lane| &lane.checkpoint))
    }

    /// Returns the checkpoint of each lane.
    pub fn checkpoints(&self) -> Vec<Checkpoint> {
        self.lanes
            .iter()
            .map(|lane| lane.checkpoint.clone())
            .collect()
    }

    /// Returns a value that changes with each claim, commit and keepalive of any lane. If it stays the same, the
    /// pipeline has no active owner.
    pub fn activity(&self) -> LaneActivityCounters {
        LaneActivityCounters(
            self.lanes
                .iter()
                .map(|lane| [lane.epoch, lane.number, lane.keepalive])
                .collect(),
        )
    }
}
