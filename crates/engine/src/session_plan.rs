//! Decides what a session has to do, from the checkpoints of the lanes. Pure.
//!
//! A *generation* is a first copy or a resync. A checkpoint holds positions of the source, and the engine's own
//! *entries*, which [`driftless_core::model::CheckpointMarker`] lists.

use std::collections::BTreeMap;

use std::collections::BTreeSet;

use driftless_core::model::{
    Checkpoint, CheckpointMarker, FullScanId, PartitionId, Position, StoreItemCounts, commit_time,
};

/// The first step of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionPlan {
    /// Pin the source for a new generation. Needed if a lane has no pin yet, if there is a gap, if the copy's scope has
    /// changed, or if the sink's data does not match the lanes' positions.
    Begin {
        /// Number of the new generation.
        generation: u64,
        /// Whether to resync instead of copying everything, because the sink may already hold rows.
        resync: bool,
    },
    /// Continue the first copy.
    Load {
        /// Number of the generation.
        generation: u64,
    },
    /// Follow the source's changes, and continue a resync at the same time.
    Resync {
        /// Number of the generation.
        generation: u64,
    },
    /// Follow the source's changes. The copy is complete.
    Follow,
}

/// Returns a short name for a long text: its version 5 UUID.
pub(crate) fn hashed(text: &str) -> String {
    uuid::Uuid::new_v5(&uuid::Uuid::NAMESPACE_OID, text.as_bytes()).to_string()
}

/// Returns the entry for the scope of the copy: the tables and exclusions in `extent`.
pub fn scope(extent: &str) -> PartitionId {
    CheckpointMarker::Scope(&hashed(extent)).id()
}

/// Returns the digests that a finished `clone` has recorded.
pub(crate) fn digests(lanes: &[Checkpoint]) -> BTreeSet<&str> {
    let digest = |(entry, _)| match entry {
        CheckpointMarker::Cloned(text) => Some(text),
        _ => None,
    };
    entries(lanes).filter_map(digest).collect()
}

/// Returns the entry for the identity of the copied source.
pub fn source(identity: &str) -> PartitionId {
    CheckpointMarker::Source(&hashed(identity)).id()
}

/// Returns false if the checkpoints show that the copy came from a source other than `identity`.
pub(crate) fn may_come_from(lanes: &[Checkpoint], identity: &str) -> bool {
    let is_recorded = entries(lanes).any(|(entry, _)| matches!(entry, CheckpointMarker::Source(_)));
    !is_recorded || lanes.iter().any(|lane| lane.names(&source(identity)))
}

fn in_all(lanes: &[Checkpoint], partition: &PartitionId) -> bool {
    lanes.iter().all(|lane| lane.names(partition))
}

/// Returns the partitions that a new generation removes from the lanes' checkpoints.
pub(crate) fn obsolete_entries(lanes: &[Checkpoint]) -> Vec<PartitionId> {
    let stays = |name: &PartitionId| {
        CheckpointMarker::of(name).is_some_and(|entry| {
            is_consent(&entry)
                || matches!(
                    entry,
                    CheckpointMarker::Loaded | CheckpointMarker::Heartbeat(_)
                )
        })
    };
    let names = lanes
        .iter()
        .flat_map(|lane| lane.iter().map(|(partition, _)| partition));
    names.filter(|name| !stays(name)).cloned().collect()
}

/// Decides the first step of a session. `lanes` has the checkpoint of each lane. `extent` is what the configuration
/// covers. `lost` says that the source has lost the changes after the lanes' position. `foreign` says that the
/// destination holds data that this stream did not write.
pub fn plan(lanes: &[Checkpoint], extent: &str, lost: bool, foreign: bool) -> SessionPlan {
    let met = Checkpoint::meet(lanes);
    let newest = generation(lanes);
    let snapshot = FullScanId::Snapshot(newest).id();
    let sweep = FullScanId::Sweep(newest).id();
    let pinned = newest > 0 && in_all(lanes, &snapshot);
    let covered = in_all(lanes, &scope(extent));
    if !pinned || lost || !covered || is_replaced(lanes) {
        return SessionPlan::Begin {
            generation: newest + 1,
            resync: foreign || lanes.iter().any(has_data),
        };
    }
    let resyncs = in_all(lanes, &sweep);
    let ended = |partition: &PartitionId| *met.get(partition) == Position::End;
    match (resyncs, ended(&snapshot), ended(&sweep)) {
        (false, true, _) | (true, true, true) => SessionPlan::Follow,
        (false, false, _) => SessionPlan::Load { generation: newest },
        (true, _, _) => SessionPlan::Resync { generation: newest },
    }
}

/// Returns whether the sink has already been consistent in the current generation. From then on, the sink equals a
/// state of the source at every checkpoint.
pub fn was_consistent(lanes: &[Checkpoint]) -> bool {
    let settled = CheckpointMarker::Settled(generation(lanes)).id();
    lanes
        .iter()
        .all(|lane| *lane.get(&settled) == Position::End)
}

/// Returns whether the sink has the complete copy of a `clone`, which no generation or only the first one has touched.
pub(crate) fn is_cloned(lanes: &[Checkpoint]) -> bool {
    in_all(lanes, &CheckpointMarker::Loaded.id())
        && match generation(lanes) {
            0 => true,
            1 => in_all(lanes, &FullScanId::Sweep(1).id()),
            _ => false,
        }
}

/// Returns what the sink with this `frontier` had when it last caught up with changes that an operator had accepted.
/// It is [bounded](StoreItemCounts::bounded), and lacks the classes that the sink had none of.
pub fn last_consent(frontier: &Checkpoint) -> Option<StoreItemCounts> {
    let mut accepted = None;
    let mut classes = BTreeMap::new();
    for entry in frontier.entries() {
        match entry {
            (CheckpointMarker::Accepted(at, vital), Position::End) => {
                accepted = accepted.max(Some((at, vital)))
            }
            (CheckpointMarker::Left(items, class), Position::End) => {
                classes.insert(class.to_owned(), items);
            }
            _ => {}
        }
    }

    let (at, vital) = accepted?;
    Some(StoreItemCounts {
        at: commit_time(at)?,
        classes,
        vital,
    })
}

/// Whether [`last_consent`] reads `entry`.
pub(crate) fn is_consent(entry: &CheckpointMarker<'_>) -> bool {
    matches!(
        entry,
        CheckpointMarker::Accepted(..) | CheckpointMarker::Left(..)
    )
}

/// Returns the entries from which [`last_consent`] reads `census`.
pub(crate) fn consent_entries(census: &StoreItemCounts) -> Vec<PartitionId> {
    let accepted = CheckpointMarker::Accepted(census.at.as_microsecond(), census.vital);
    let classes = census
        .classes
        .iter()
        .map(|(class, items)| CheckpointMarker::Left(*items, class));
    classes
        .chain([accepted])
        .map(CheckpointMarker::id)
        .collect()
}

/// Returns whether an entry says that the sink's data does not match the lanes' positions.
pub fn is_replaced(lanes: &[Checkpoint]) -> bool {
    entries(lanes).any(|(entry, _)| entry == CheckpointMarker::Replaced)
}

/// Returns the number of the newest generation in any lane, or 0 if there is none.
pub fn generation(lanes: &[Checkpoint]) -> u64 {
    newest(lanes, FullScanId::Snapshot)
}

/// Returns the highest number of a `clone` run in the lanes' checkpoints, or 0 if there is none.
pub fn newest_clone(lanes: &[Checkpoint]) -> u64 {
    newest(lanes, FullScanId::Clone)
}

fn newest(lanes: &[Checkpoint], walk: fn(u64) -> FullScanId) -> u64 {
    let number = |entry| match entry {
        CheckpointMarker::Walk(found) if found == walk(found.number()) => Some(found.number()),
        _ => None,
    };
    entries(lanes)
        .filter_map(|(entry, _)| number(entry))
        .max()
        .unwrap_or(0)
}

fn entries(lanes: &[Checkpoint]) -> impl Iterator<Item = (CheckpointMarker<'_>, &Position)> {
    lanes.iter().flat_map(Checkpoint::entries)
}

/// Returns whether the checkpoint shows that a copy was started. If so, the sink may hold rows that the source no
/// longer has.
pub(crate) fn has_data(checkpoint: &Checkpoint) -> bool {
    checkpoint
        .entries()
        .any(|(entry, position)| match (entry, entry.walk()) {
            // A copy without a pin may have started in a destination that already held rows, and so has every resync.
            (_, Some(FullScanId::Clone(_) | FullScanId::Sweep(_))) => true,
            (_, Some(FullScanId::Snapshot(_)))
            | (
                CheckpointMarker::Loaded | CheckpointMarker::Replaced | CheckpointMarker::Reset,
                _,
            ) => *position != Position::Start,
            _ => false,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lane(all: &[(&str, Position)]) -> Checkpoint {
        all.iter()
            .map(|(name, position)| (PartitionId::new(*name), position.clone()))
            .collect()
    }

    fn scoped(all: &[(&str, Position)]) -> Checkpoint {
        let mut lane = lane(all);
        lane.advance(&scope("x"), &Position::End);
        lane
    }

    #[test]
    fn a_new_stream_pins_and_a_pinned_one_loads() {
        assert_eq!(
            plan(&[lane(&[])], "x", false, false),
            SessionPlan::Begin {
                generation: 1,
                resync: false
            }
        );
        let pinned = scoped(&[("!snapshot/1", Position::Start), ("p", Position::Start)]);
        assert_eq!(
            plan(&[pinned], "x", false, false),
            SessionPlan::Load { generation: 1 }
        );
    }

    #[test]
    fn a_clone_counts_until_the_resync_after_it_is_over() {
        let loaded = ("!loaded", Position::End);
        let first = ("!snapshot/1", Position::Start);
        let sweep = ("!sweep/1", Position::Start);

        assert!(is_cloned(&[lane(&[
            ("!clone/1", Position::End),
            loaded.clone()
        ])]));
        assert!(is_cloned(&[lane(&[
            loaded.clone(),
            first.clone(),
            sweep.clone()
        ])]));

        // An unfinished clone, a first copy, and one over a seed.
        assert!(!is_cloned(&[lane(&[("!clone/1", Position::Start)])]));
        assert!(!is_cloned(&[lane(&[loaded, first.clone()])]));
        assert!(!is_cloned(&[lane(&[first, sweep])]));
    }

    #[test]
    fn pin_counts_only_if_every_lane_has_it() {
        let pinned = scoped(&[("!snapshot/1", Position::Start)]);
        let lanes = [pinned, scoped(&[])];
        assert_eq!(
            plan(&lanes, "x", false, false),
            SessionPlan::Begin {
                generation: 2,
                resync: false
            }
        );
    }

    #[test]
    fn lanes_that_were_reset_resync() {
        let reset = lane(&[("!snapshot/1", Position::Start), ("!reset", Position::End)]);
        assert_eq!(
            plan(&[reset], "other", false, false),
            SessionPlan::Begin {
                generation: 2,
                resync: true
            }
        );
    }

    #[test]
    fn lost_position_after_the_first_page_causes_a_resync() {
        let half = scoped(&[
            ("!snapshot/1", Position::Start),
            ("!snapshot/1/r", Position::at("k")),
        ]);
        assert_eq!(
            plan(&[half], "x", true, false),
            SessionPlan::Begin {
                generation: 2,
                resync: true
            }
        );
    }

    #[test]
    fn a_gap_before_the_first_page_of_a_resync_causes_another() {
        let begun = scoped(&[
            ("!snapshot/2", Position::Start),
            ("!sweep/2", Position::Start),
        ]);
        assert_eq!(
            plan(&[begun], "x", true, false),
            SessionPlan::Begin {
                generation: 3,
                resync: true
            }
        );
    }

    #[test]
    fn replaced_data_always_causes_a_resync() {
        let replaced = |lane: &[(&str, Position)]| {
            let mut lane = scoped(lane);
            lane.advance(&CheckpointMarker::Replaced.id(), &Position::End);
            lane
        };
        let whole = [("!snapshot/3", Position::End), ("!loaded", Position::End)];
        assert_eq!(
            plan(&[replaced(&whole)], "x", false, false),
            SessionPlan::Begin {
                generation: 4,
                resync: true
            }
        );
        let begun = replaced(&[("!snapshot/1", Position::Start)]);
        assert_eq!(
            plan(&[begun], "x", false, false),
            SessionPlan::Begin {
                generation: 2,
                resync: true
            }
        );
        // Only one of two lanes has got the pin of the resync.
        assert_eq!(
            plan(&[scoped(&whole), replaced(&whole)], "x", false, false),
            SessionPlan::Begin {
                generation: 4,
                resync: true
            }
        );
    }

    #[test]
    fn source_of_a_copy_is_known_by_its_entry() {
        let end = Position::End;
        let one = "pg/7/5";
        let other = "pg/7/55";
        let marked = lane(&[
            (source(one).as_str(), end.clone()),
            ("pg/7/55/slot", Position::at("1")),
        ]);
        assert!(
            may_come_from(std::slice::from_ref(&marked), one) && !may_come_from(&[marked], other)
        );

        assert!(may_come_from(&[lane(&[("!clone/1", end)])], one));
    }

    #[test]
    fn resync_continues_until_snapshot_and_sweep_have_ended() {
        let mut resyncing = scoped(&[
            ("!snapshot/2", Position::Start),
            ("!sweep/2", Position::Start),
            ("!loaded", Position::End),
        ]);
        assert_eq!(
            plan(&[resyncing.clone()], "x", false, false),
            SessionPlan::Resync { generation: 2 }
        );
        resyncing.advance(&FullScanId::Snapshot(2).id(), &Position::End);
        assert_eq!(
            plan(&[resyncing.clone()], "x", false, false),
            SessionPlan::Resync { generation: 2 }
        );
        resyncing.advance(&FullScanId::Sweep(2).id(), &Position::End);
        assert_eq!(
            plan(&[resyncing.clone()], "x", false, false),
            SessionPlan::Follow
        );
        assert_eq!(
            plan(&[resyncing], "another scope", false, false),
            SessionPlan::Begin {
                generation: 3,
                resync: true
            }
        );
    }
}
