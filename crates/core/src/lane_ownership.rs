//! The rules that all sinks share: which process owns a pipeline, and which commit comes next. Pure.
//!
//! Each sink reads its own records and passes them to these functions. Then it updates the records with a
//! compare-and-set. If another process has changed them meanwhile, the sink starts again.
//!
//! A pipeline is divided into *lanes*, and each has a record of its own. Each claim of a lane raises its *epoch*, so
//! that an earlier owner cannot commit any more.

use crate::error::{Error, Result};
use crate::model::{
    Checkpoint, CheckpointMarker, LaneClaim, LaneRecord, PartitionId, PipelineId, PipelineRecord,
    Position, TopicPartition, bucket,
};

/// What a sink's records say about a lane that a process wants to claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LaneOwnershipState {
    /// The sink has no record of the lane.
    Missing,
    /// The lane was created when the number of lanes changed, and has not been claimed since. Any claim may take it.
    New,
    /// The lane was claimed before.
    Claimed {
        /// Epoch of the last claim.
        epoch: u64,
        /// Number of the lane's last commit.
        number: u64,
    },
}

/// Decides whether `claim` may take its lane. Call it before you interrupt the lane's current owner.
///
/// # Errors
/// Fenced, if another process has claimed the lane, or deleted its record, since the claimer read that record.
/// Transient, if the claim requires an idle lane, but the owner has committed again. Bug, if the pipeline does not have
/// this lane.
fn admit(claim: &LaneClaim, lane: LaneOwnershipState) -> Result<()> {
    let refused = |what: &str| format!("cannot {claim}: {what}");
    if claim.lane >= claim.scope.lanes {
        return Err(Error::bug(refused("the pipeline has no such lane")));
    }
    let seen_epoch = claim.seen_epoch.unwrap_or(0);
    match lane {
        LaneOwnershipState::Missing if seen_epoch != 0 => Err(Error::fenced(refused(
            "the lane's record was deleted in the meantime",
        ))),
        LaneOwnershipState::Missing | LaneOwnershipState::New => Ok(()),
        LaneOwnershipState::Claimed { epoch, .. } if epoch != seen_epoch => Err(Error::fenced(
            refused("another process has claimed the lane"),
        )),
        LaneOwnershipState::Claimed { number, .. }
            if claim
                .seen_commit
                .is_some_and(|seen_commit| seen_commit != number) =>
        {
            Err(Error::transient(refused(
                "the lane's current owner is still committing",
            )))
        }
        LaneOwnershipState::Claimed { .. } => Ok(()),
    }
}

/// Fails if the claim's layout differs from `layout`, the layout that the sink has recorded for the pipeline.
///
/// # Errors
/// Config, if the layouts differ.
fn refuse_other_layout(claim: &LaneClaim, layout: &str) -> Result<()> {
    if layout == claim.scope.layout {
        return Ok(());
    }
    Err(Error::config(format!(
        "cannot claim pipeline {}: the pipeline began as `{layout}`, but is now configured as `{}`; change the \
         configuration back, or give this pipeline another name or another destination",
        claim.pipeline, claim.scope.layout
    )))
}

/// Fails if `claim` would add a second writer to `place`, a table or prefix to which the pipelines `writers` write.
/// Slices of one pipeline may share a place, because each has its own keys.
///
/// # Errors
/// Those of [`refuse_neighbour`].
pub fn refuse_neighbours(
    claim: &LaneClaim,
    place: &str,
    writers: impl IntoIterator<Item: AsRef<str>>,
) -> Result<()> {
    writers
        .into_iter()
        .filter(|writer| !TopicPartition::are_siblings(writer.as_ref(), claim.pipeline.as_str()))
        .try_for_each(|writer| refuse_neighbour(claim, place, writer.as_ref()))
}

/// Fails if `claim` is not for the pipeline `writer`, which writes to `place`. A claim with [`LaneClaim::foreign`] passes.
///
/// # Errors
/// Config, with the name of the other pipeline.
pub fn refuse_neighbour(claim: &LaneClaim, place: &str, writer: &str) -> Result<()> {
    if claim.foreign || writer == claim.pipeline.as_str() {
        return Ok(());
    }
    Err(Error::config(format!(
        "cannot {claim}: {place} belongs to pipeline {writer}; choose another destination, or end that pipeline \
         with `forget` and its file or its two URIs"
    ))
    .with_remedy("To continue that pipeline, set", format!("name: {writer}")))
}

/// Fails if a process has claimed any lane of a pipeline since the caller read the record `seen`. `now` is the current
/// record.
///
/// # Errors
/// Fenced, if a lane was claimed.
pub fn refuse_if_claimed(
    pipeline: &PipelineId,
    seen: &PipelineRecord,
    now: &PipelineRecord,
) -> Result<()> {
    let epochs = |record: &PipelineRecord| {
        record
            .lanes
            .iter()
            .map(|lane| lane.epoch)
            .collect::<Vec<_>>()
    };
    if epochs(seen) == epochs(now) {
        return Ok(());
    }
    Err(Error::fenced(format!(
        "cannot forget pipeline {pipeline}: another process has claimed it"
    )))
}

/// What a claim changes. A sink only stores this decision, on the condition that its records are still the same.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaneTakeover {
    /// The pipeline's record after the claim.
    pub record: PipelineRecord,
    /// The claimed lane's record after the claim.
    pub lane: LaneRecord,
    /// Whether the sink must create the lane's record, with its checkpoint. Otherwise only its epoch rises by one.
    pub creates: bool,
    /// Whether the sink must first delete the records of all lanes, which fences their writers.
    pub resets: bool,
}

impl LaneTakeover {
    /// Decides what `claim` changes. `target` is the sink's [`PipelineRecord::target`], and `known` the stored record.
    /// `replaced` says that the sink has lost the copied data, so that the lanes must start again.
    ///
    /// # Errors
    /// Fenced, if another process has claimed the lane, or deleted its record, since the claimer read that record.
    /// Transient, if the claim requires an idle lane, but its owner has committed again. Config, if the layout differs.
    pub fn of(
        claim: &LaneClaim,
        target: &str,
        known: Option<&PipelineRecord>,
        replaced: bool,
    ) -> Result<Self> {
        let mut record = known
            .cloned()
            .unwrap_or_else(|| PipelineRecord::new(claim.owner.clone(), claim.scope.clone()));
        refuse_other_layout(claim, &record.scope.layout)?;
        let state = match record
            .lanes
            .get(usize::from(claim.lane))
            .filter(|lane| lane.epoch > 0)
        {
            Some(lane) => LaneOwnershipState::Claimed {
                epoch: lane.epoch,
                number: lane.number,
            },
            None if record.floor > 0 => LaneOwnershipState::New,
            None => LaneOwnershipState::Missing,
        };
        admit(claim, state)?;
        let resets = replaced || record.scope.lanes != claim.scope.lanes;
        record.owner = claim.owner.clone();
        record.scope = claim.scope.clone();
        record.target = target.to_owned();
        record.foreign |= claim.foreign;
        if resets {
            record.floor = record
                .lanes
                .iter()
                .map(|lane| lane.epoch)
                .fold(record.floor, u64::max);
            record.start = after_reset(record.frontier(), replaced);
            record.reset_lanes();
        }
        let lane = &mut record.lanes[usize::from(claim.lane)];
        let creates = lane.epoch == 0;
        lane.epoch = lane.epoch.max(record.floor) + 1;
        lane.keepalive = 0;
        Ok(Self {
            lane: lane.clone(),
            record,
            creates,
            resets,
        })
    }
}

/// Returns the checkpoint of lanes that were reset. Keys may be in other lanes now, so it has no positions, and the
/// next session resyncs. It keeps what is known of the replica as a whole, such as its source and its generation.
fn after_reset(mut frontier: Checkpoint, replaced: bool) -> Checkpoint {
    use CheckpointMarker::{Ended, Range, Replaced, Reset, Scope, Table};
    // A pipeline without positions has written nothing that could be lost.
    if replaced && !frontier.is_empty() {
        frontier.advance(&Replaced.id(), &Position::End);
    }
    frontier.retain(|name| {
        !matches!(
            CheckpointMarker::of(name),
            None | Some(Range(..) | Scope(_) | Table(_) | Ended(_))
        )
    });
    frontier.advance(&Reset.id(), &Position::End);
    frontier
}

/// A sink may spread a checkpoint over `slots` records. Returns the index of the record that holds `partition`.
pub fn slot_of(partition: &PartitionId, slots: usize) -> usize {
    bucket(partition.as_str().as_bytes(), slots)
}

/// Whether a commit is the next one of its lane, or was already applied (invariant 2 in ARCHITECTURE.md).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitSequenceState {
    /// The commit is the next one.
    Next,
    /// An earlier attempt of this commit was applied, and perhaps later commits too.
    Landed,
}

impl CommitSequenceState {
    /// Classifies the commit `number`. `record` is the number of the last applied commit, as the sink has stored it.
    /// `sent` is the highest commit number that the engine has passed to this writer since the claim.
    ///
    /// # Errors
    /// Bug, if commits between `record` and `number` are missing, or if `record` is beyond `sent`. Only this writer can
    /// commit under its epoch, so a `record` beyond `sent` must be wrong. A writer that trusted such a record could
    /// skip a commit that was never applied.
    pub fn of(record: u64, number: u64, sent: u64) -> Result<Self> {
        if record.checked_add(1) == Some(number) {
            return Ok(Self::Next);
        }
        if record < number {
            return Err(Error::bug(format!(
                "the lane is at commit {record}, so commits before {number} are missing"
            )));
        }
        if record > sent.max(number) {
            return Err(Error::bug(format!(
                "the lane is at commit {record}, but its owner sent only up to {sent}"
            )));
        }
        Ok(Self::Landed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;
    use crate::model::{OwnerId, StoredPipelineSettings};

    fn claim(
        lane: u16,
        lanes: u16,
        seen_epoch: Option<u64>,
        seen_commit: Option<u64>,
    ) -> LaneClaim {
        let pipeline = PipelineId::new("s");
        let owner = OwnerId("me".into());
        let scope = StoredPipelineSettings {
            layout: "items".into(),
            extent: String::new(),
            lanes,
            history: None,
        };
        LaneClaim {
            pipeline,
            lane,
            owner,
            scope,
            seen_epoch,
            seen_commit,
            foreign: false,
        }
    }

    #[test]
    fn claim_needs_the_lane_as_it_was_read() {
        let claimed = |epoch, number| LaneOwnershipState::Claimed { epoch, number };
        let cases = [
            (0, None, None, LaneOwnershipState::Missing, None),
            (0, None, None, LaneOwnershipState::New, None),
            (0, None, None, claimed(1, 0), Some(ErrorKind::Fenced)),
            (
                0,
                Some(3),
                None,
                LaneOwnershipState::Missing,
                Some(ErrorKind::Fenced),
            ),
            (0, Some(3), None, LaneOwnershipState::New, None),
            (0, Some(3), None, claimed(3, 7), None),
            (0, Some(3), None, claimed(4, 7), Some(ErrorKind::Fenced)),
            (0, Some(3), Some(7), claimed(3, 7), None),
            (
                0,
                Some(3),
                Some(7),
                claimed(3, 8),
                Some(ErrorKind::Transient),
            ),
            (
                2,
                None,
                None,
                LaneOwnershipState::Missing,
                Some(ErrorKind::Bug),
            ),
        ];
        for (lane, seen_epoch, seen_commit, state, expected) in cases {
            let refused = admit(&claim(lane, 2, seen_epoch, seen_commit), state)
                .err()
                .map(|error| error.kind());
            assert_eq!(
                refused, expected,
                "{lane} {seen_epoch:?} {seen_commit:?} {state:?}"
            );
        }
    }

    #[test]
    fn claim_raises_the_epoch_above_every_earlier_one() {
        let record = |epochs: &[u64]| {
            let LaneClaim { owner, scope, .. } = claim(0, epochs.len() as u16, None, None);
            let lanes = epochs.iter().map(|epoch| LaneRecord {
                epoch: *epoch,
                number: 7,
                ..LaneRecord::default()
            });
            PipelineRecord {
                lanes: lanes.collect(),
                ..PipelineRecord::new(owner, scope)
            }
        };
        // Each case has three parts. What the sink knows: the epochs of the lanes, their floor, whether the data is
        // gone. The claim: its lane, and its number of lanes. What is expected: the new epoch, whether the claim finds
        // a record, whether it resets the lanes, the new floor.
        let cases = [
            ((&[3, 0][..], 0, false), (0, 2), (4, true, false, 0)),
            ((&[3, 0], 0, false), (1, 2), (1, false, false, 0)),
            ((&[3, 5], 0, false), (0, 4), (6, false, true, 5)),
            ((&[0, 7], 6, false), (0, 2), (7, false, false, 6)),
            ((&[0, 7], 6, false), (0, 1), (8, false, true, 7)),
            ((&[3, 5], 0, true), (1, 2), (6, false, true, 5)),
        ];
        for ((epochs, floor, replaced), (lane, lanes), expected) in cases {
            let known = PipelineRecord {
                floor,
                ..record(epochs)
            };
            let seen_epoch = known
                .lanes
                .get(usize::from(lane))
                .map(|lane| lane.epoch)
                .filter(|epoch| *epoch > 0);
            let taken = LaneTakeover::of(
                &claim(lane, lanes, seen_epoch, None),
                "",
                Some(&known),
                replaced,
            )
            .unwrap();
            let found = (
                taken.lane.epoch,
                !taken.creates,
                taken.resets,
                taken.record.floor,
            );
            assert_eq!(
                found, expected,
                "{epochs:?} {floor} {replaced}: lane {lane} of {lanes}"
            );
        }
        assert_eq!(
            LaneTakeover::of(&claim(1, 2, None, None), "", None, false)
                .unwrap()
                .lane
                .epoch,
            1
        );
        let other = PipelineRecord {
            scope: StoredPipelineSettings {
                layout: "raw".into(),
                ..record(&[1]).scope
            },
            ..record(&[1])
        };
        assert_eq!(
            LaneTakeover::of(&claim(0, 1, Some(1), None), "", Some(&other), false)
                .unwrap_err()
                .kind(),
            ErrorKind::Config
        );
    }

    #[test]
    fn only_slices_of_one_pipeline_and_forced_pipelines_share_a_place() {
        let cases = [
            ("s", false, &[][..], None),
            ("s", false, &["s"], None),
            ("s", false, &["s", "other"], Some("other")),
            ("s", true, &["other"], None),
            ("s@0", false, &["s@1"], None),
            ("s@0", false, &["s@1", "other@1"], Some("other@1")),
            ("s@0", false, &["s"], Some("s")),
            ("s", false, &["s@0"], Some("s@0")),
        ];
        for (pipeline, foreign, writers, neighbour) in cases {
            let claim = LaneClaim {
                pipeline: PipelineId::new(pipeline),
                foreign,
                ..claim(0, 1, None, None)
            };
            let refused = refuse_neighbours(&claim, "table t", writers).err();
            assert_eq!(
                refused.is_some(),
                neighbour.is_some(),
                "{pipeline} {foreign} {writers:?}"
            );
            if let (Some(error), Some(neighbour)) = (refused, neighbour) {
                assert_eq!(error.kind(), ErrorKind::Config);
                assert!(
                    error
                        .to_string()
                        .contains(&format!("table t belongs to pipeline {neighbour};")),
                    "{error}"
                );
            }
        }
    }

    #[test]
    fn a_reset_keeps_no_position_but_remembers_the_source() {
        let mut known = LaneTakeover::of(&claim(0, 1, None, None), "t", None, false)
            .unwrap()
            .record;
        let names = [
            "p",
            "!snapshot/3",
            "!snapshot/3/..",
            "!scope/a",
            "!table/7",
            "!source/b",
            "!heartbeat/c",
        ];
        known.lanes[0].checkpoint = names
            .into_iter()
            .map(|name| (PartitionId::new(name), Position::End))
            .collect();
        let record = LaneTakeover::of(&claim(0, 2, Some(1), None), "t", Some(&known), false)
            .unwrap()
            .record;
        let expected = concat!(
            r#"{"format":2,"owner":"me","scope":{"layout":"items","extent":"","lanes":2},"foreign":false,"target":"t","#,
            r#""floor":1,"start":{"!heartbeat/c":"end","!reset":"end","!snapshot/3":"end","!source/b":"end"}}"#
        );
        assert_eq!(record.manifest(), expected);
        assert_eq!(
            PipelineRecord::from_manifest(expected.as_bytes())
                .unwrap()
                .checkpoints(),
            record.checkpoints()
        );
        let no_lanes = expected.replace(r#""lanes":2"#, r#""lanes":0"#);
        for (json, error_kind) in [
            (r#"{"format":3}"#, ErrorKind::Config),
            (r#"{"format":1}"#, ErrorKind::Corrupt),
            ("{}", ErrorKind::Corrupt),
            (&no_lanes, ErrorKind::Corrupt),
        ] {
            assert_eq!(
                PipelineRecord::from_manifest(json.as_bytes())
                    .unwrap_err()
                    .kind(),
                error_kind,
                "{json}"
            );
        }
    }

    #[test]
    fn slot_numbers_are_stable() {
        let named = ["!snapshot/1", "p", ""];
        assert_eq!(
            named.map(|name| slot_of(&PartitionId::new(name), 16)),
            [1, 3, 1]
        );
        let named = ["!snapshot/1", "!snapshot/1/..", "!loaded"];
        assert_eq!(
            named.map(|name| slot_of(&PartitionId::new(name), 8)),
            [1, 3, 7]
        );
    }

    #[test]
    fn commit_number_in_the_record_tells_whether_it_landed() {
        for (record, number, sent) in [(4, 5, 5), (4, 5, 8), (0, 1, 1)] {
            assert_eq!(
                CommitSequenceState::of(record, number, sent).unwrap(),
                CommitSequenceState::Next
            );
        }
        for (record, number, sent) in [(5, 5, 5), (7, 5, 8), (8, 5, 8)] {
            assert_eq!(
                CommitSequenceState::of(record, number, sent).unwrap(),
                CommitSequenceState::Landed
            );
        }
        for (record, number, sent) in [(6, 5, 5), (9, 5, 8), (3, 5, 5), (0, 2, 2), (u64::MAX, 5, 8)]
        {
            assert_eq!(
                CommitSequenceState::of(record, number, sent)
                    .unwrap_err()
                    .kind(),
                ErrorKind::Bug,
                "{record} {number} {sent}"
            );
        }
    }
}
