//! Forgets closed partitions that the source no longer lists. A closed partition never gets another change. Pure.
//!
//! If a lane's checkpoint lacks a partition, the lane may have finished the partition or never begun it. So lanes
//! forget a closed partition in two steps. First, every lane replaces the partition's `End` position by the entry
//! `!over/<partition>`, in one commit. Once that commit is durable in all lanes, the lanes drop the entry.
//!
//! Invariant: no lane drops the entry while another lane still has the `End` position. So after a crash, an entry in
//! any lane proves that every lane has committed the whole partition, including lanes whose checkpoint lacks it. The
//! next owner then repeats the first step in all lanes.
//!
//! The engine forgets a partition that is missing in the source's head (decision 0020), on two conditions:
//! - All lanes had committed the partition's end before the head was requested.
//! - Every partition in that head is in the checkpoints of all lanes. This includes the closed partition's children.

use std::collections::BTreeSet;

use driftless_core::model::{Checkpoint, CheckpointMarker, PartitionId, Position};

/// LIMIT: partitions in one step. It keeps the commit small if many partitions have closed; later steps do the rest.
const AT_ONCE: usize = 128;

/// A change of the checkpoint that every lane has to commit; see [`crate::flow::lane_dispatcher::LaneDispatcher::entry`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CheckpointUpdate {
    /// Partitions to remove from the checkpoint.
    pub forget: Vec<PartitionId>,
    /// Partitions to advance.
    pub upto: Vec<(PartitionId, Position)>,
}

impl CheckpointUpdate {
    fn first(partitions: Vec<PartitionId>) -> Option<Self> {
        let entries = partitions.iter().map(|partition| {
            (
                CheckpointMarker::Ended(partition.as_str()).id(),
                Position::End,
            )
        });
        let upto = entries.collect();
        (!partitions.is_empty()).then_some(Self {
            forget: partitions,
            upto,
        })
    }
}

fn marked(name: &PartitionId) -> Option<PartitionId> {
    if let Some(CheckpointMarker::Ended(partition)) = CheckpointMarker::of(name) {
        Some(PartitionId::new(partition))
    } else {
        None
    }
}

/// Tracks which closed partitions the lanes may remove from their checkpoints.
#[derive(Clone, Debug, Default)]
pub(crate) struct EndedPartitions {
    /// Partitions whose removal the previous session began but did not finish.
    begun: Vec<PartitionId>,
    /// Partitions that were closed in all lanes when a head was requested.
    asked: Vec<PartitionId>,
    /// The partitions that were in `asked`, but not in the head that the source returned.
    gone: Vec<PartitionId>,
}

impl EndedPartitions {
    /// Reads the checkpoints of lanes that were just claimed. If any lane was forgetting a partition, removes that
    /// partition from all of these checkpoints.
    pub(crate) fn recover(lanes: &mut [Checkpoint]) -> Self {
        let begun: BTreeSet<PartitionId> = lanes
            .iter()
            .flat_map(Checkpoint::iter)
            .filter_map(|(name, _)| marked(name))
            .collect();
        if !begun.is_empty() {
            for lane in lanes {
                lane.retain(|name| !begun.contains(name) && marked(name).is_none());
            }
        }
        Self {
            begun: begun.into_iter().collect(),
            ..Self::default()
        }
    }

    /// A crash may have interrupted the removal of closed partitions. If so, returns the step that restarts the removal
    /// in all lanes. Later calls return `None`. Commit this step in all lanes before any other work.
    pub(crate) fn recovery_step(&mut self) -> Option<CheckpointUpdate> {
        CheckpointUpdate::first(std::mem::take(&mut self.begun))
    }

    /// Notes which partitions are closed in all lanes. Call it when you request the source's head. `frontier` is the
    /// checkpoint that all lanes have passed.
    pub(crate) fn on_head_request(&mut self, frontier: &Checkpoint) {
        let ended =
            |(name, at): &(&PartitionId, &Position)| **at == Position::End && !name.is_engine();
        self.asked = frontier
            .iter()
            .filter(ended)
            .map(|(name, _)| name.clone())
            .collect();
    }

    /// Notes which of the partitions from [`Self::on_head_request`] are missing in the source's answer, `head`.
    pub(crate) fn on_head(&mut self, head: &Checkpoint) {
        self.gone = std::mem::take(&mut self.asked);
        self.gone
            .retain(|partition| !head.is_empty() && !head.names(partition));
    }

    /// Returns the next step that removes closed partitions from the lanes' checkpoints, if there is one. `frontier` is
    /// the checkpoint that all lanes have passed. `routed` is the position up to which changes were passed to the
    /// lanes. `head` is the source's newest head.
    pub(crate) fn next(
        &self,
        frontier: &Checkpoint,
        routed: &Checkpoint,
        head: &Checkpoint,
    ) -> Option<CheckpointUpdate> {
        let entries = frontier
            .iter()
            .map(|(name, _)| name)
            .filter(|name| marked(name).is_some() && routed.names(name));
        let entries: Vec<_> = entries.cloned().collect();
        if !entries.is_empty() {
            return Some(CheckpointUpdate {
                forget: entries,
                upto: Vec::new(),
            });
        }
        let knows_all = head.iter().all(|(partition, _)| frontier.names(partition));
        if !knows_all {
            return None;
        }
        let gone = self
            .gone
            .iter()
            .filter(|name| *frontier.get(name) == Position::End && routed.names(name));
        CheckpointUpdate::first(gone.take(AT_ONCE).cloned().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(all: &[(&str, Position)]) -> Checkpoint {
        all.iter()
            .map(|(name, at)| (PartitionId::new(*name), at.clone()))
            .collect()
    }

    fn names(all: &[&str]) -> Vec<PartitionId> {
        all.iter().map(|name| PartitionId::new(*name)).collect()
    }

    fn take(lane: &mut Checkpoint, step: &CheckpointUpdate) {
        lane.retain(|name| !step.forget.contains(name));
        step.upto
            .iter()
            .for_each(|(name, at)| lane.advance(name, at));
    }

    fn at() -> Position {
        Position::at("1")
    }

    #[test]
    fn unlisted_closed_partition_is_forgotten_in_two_steps() {
        let mut frontier = of(&[
            ("!snapshot/1", Position::End),
            ("a", Position::End),
            ("b", at()),
        ]);
        let head = of(&[("b", at())]);
        let mut over = EndedPartitions::default();
        over.on_head_request(&of(&[("a", at()), ("b", at())]));
        over.on_head(&head);
        assert_eq!(
            over.next(&frontier, &frontier, &head),
            None,
            "`a` ended after the head was requested"
        );
        over.on_head_request(&frontier);
        over.on_head(&of(&[("a", Position::End), ("b", at())]));
        assert_eq!(
            over.next(&frontier, &frontier, &head),
            None,
            "the source still lists `a`"
        );
        over.on_head_request(&frontier);
        over.on_head(&Checkpoint::default());
        assert_eq!(
            over.next(&frontier, &frontier, &Checkpoint::default()),
            None,
            "an unknown head proves nothing"
        );
        over.on_head_request(&frontier);
        over.on_head(&head);
        let first = over.next(&frontier, &frontier, &head).unwrap();
        assert_eq!(
            (first.forget.clone(), first.upto.clone()),
            (
                names(&["a"]),
                vec![(CheckpointMarker::Ended("a").id(), Position::End)]
            )
        );
        let mut routed = frontier.clone();
        take(&mut routed, &first);
        assert_eq!(
            over.next(&frontier, &routed, &head),
            None,
            "the first step is under way"
        );
        take(&mut frontier, &first);
        let second = over.next(&frontier, &routed, &head).unwrap();
        assert_eq!(
            second,
            CheckpointUpdate {
                forget: names(&["!over/a"]),
                upto: vec![]
            }
        );
        take(&mut routed, &second);
        assert_eq!(
            over.next(&frontier, &routed, &head),
            None,
            "the second step is under way"
        );
        take(&mut frontier, &second);
        assert_eq!(frontier, of(&[("!snapshot/1", Position::End), ("b", at())]));
        assert_eq!(over.next(&frontier, &routed, &head), None);
    }

    #[test]
    fn nothing_is_forgotten_while_a_listed_partition_is_unknown() {
        let frontier = of(&[("a", Position::End), ("b", at())]);
        let head = of(&[("b", at()), ("c", Position::Start)]);
        let mut over = EndedPartitions::default();
        over.on_head_request(&frontier);
        over.on_head(&head);
        assert_eq!(over.next(&frontier, &frontier, &head), None);
        let knows = of(&[("a", Position::End), ("b", at()), ("c", at())]);
        assert!(over.next(&knows, &knows, &head).is_some());
    }

    #[test]
    fn many_closed_partitions_are_forgotten_in_small_steps() {
        let mut frontier: Checkpoint = (0..1000)
            .map(|n| (PartitionId::new(format!("{n}")), Position::End))
            .collect();
        frontier.advance(&PartitionId::new("open"), &at());
        let head = of(&[("open", at())]);
        let mut over = EndedPartitions::default();
        over.on_head_request(&frontier);
        over.on_head(&head);
        let mut steps = 0;
        while let Some(step) = over.next(&frontier.clone(), &frontier, &head) {
            assert!(step.forget.len() <= AT_ONCE);
            take(&mut frontier, &step);
            steps += 1;
        }
        assert_eq!((frontier, steps), (head, 16));
    }

    /// Kills each of three lanes at every point within the steps, again and again. A partition that is closed in all
    /// lanes is never mistaken for an unknown one, nor an unknown one for a closed one.
    #[test]
    fn killed_lanes_never_confuse_closed_and_unknown_partitions() {
        let ended = PartitionId::new("a");
        let unheard = PartitionId::new("b");
        let head = of(&[("c", at())]);
        for kills in 0..4096_usize {
            let mut lanes = vec![of(&[("a", Position::End), ("c", at())]); 3];
            lanes[0].advance(&unheard, &Position::End);
            let mut dice = kills;
            for attempt in 0..5 {
                let mut view = lanes.clone();
                let mut over = EndedPartitions::recover(&mut view);
                let met = Checkpoint::meet(&view);
                let told = !met.names(&ended) || *met.get(&ended) == Position::End;
                assert!(told, "kills {kills}, attempt {attempt}: {lanes:?}");
                assert_eq!(*met.get(&unheard), Position::Start, "kills {kills}");
                assert!(met.names(&unheard));
                let mut frontier = met;
                let mut step = over.recovery_step();
                for _ in 0..3 {
                    let Some(now) = step.take() else {
                        over.on_head_request(&frontier);
                        over.on_head(&head);
                        step = over.next(&frontier.clone(), &frontier, &head);
                        continue;
                    };
                    // Each lane commits the step or is killed before. The next step starts only if all lanes have
                    // committed.
                    let done = dice % 8;
                    dice = dice / 8 + kills;
                    for (number, lane) in lanes.iter_mut().enumerate() {
                        if done & (1 << number) != 0 {
                            take(lane, &now);
                        }
                    }
                    if done != 7 {
                        break;
                    }
                    take(&mut frontier, &now);
                }
            }
        }
    }
}
