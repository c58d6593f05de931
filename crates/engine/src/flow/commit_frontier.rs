//! Computes the frontier, which is the checkpoint that all lanes have passed. Pure, except that it reads one number per
//! lane.
//!
//! A *dispatch* passes one batch, or positions without changes, to all lanes. Each lane processes its dispatches in
//! order. So it reports its progress as one number: the sequence number of its last durable dispatch. The smallest of
//! these numbers determines the frontier.

use std::collections::VecDeque;

use driftless_core::model::{Checkpoint, PartitionId, Position};

use crate::lane::lane_progress::LaneProgress;

/// The dispatches that are not yet durable in every lane, and the checkpoint before them.
#[derive(Debug, Default)]
pub(crate) struct CommitFrontier {
    lanes: Vec<LaneProgress>,
    open: VecDeque<DispatchedBatch>,
    checkpoint: Checkpoint,
    next_seq: u64,
    changes_open: u64,
}

/// LIMIT: dispatches that the frontier tracks separately; it merges further ones into the last. The pool of batches
/// bounds only dispatches with changes. Empty ones pile up if the sink is down while a filter drops every change.
const OPEN_MAX: usize = 1024;

#[derive(Debug)]
struct DispatchedBatch {
    /// The first and last sequence number of the dispatches that were merged into this one.
    first: u64,
    last: u64,
    changes: u64,
    forget: Vec<PartitionId>,
    upto: Vec<(PartitionId, Position)>,
}

impl DispatchedBatch {
    /// Merges the next dispatch, with the sequence number `seq`, into this one.
    fn join(&mut self, seq: u64, changes: u64, upto: Vec<(PartitionId, Position)>) {
        self.last = seq;
        self.changes += changes;
        for (partition, position) in upto {
            match self.upto.iter_mut().find(|(known, _)| *known == partition) {
                Some((_, at)) if *at < position => *at = position,
                Some(_) => {}
                None => self.upto.push((partition, position)),
            }
        }
    }
}

impl CommitFrontier {
    /// Creates a frontier at `checkpoint`, which all lanes have passed.
    pub(crate) fn new(lanes: Vec<LaneProgress>, checkpoint: Checkpoint) -> Self {
        Self {
            lanes,
            open: VecDeque::new(),
            checkpoint,
            next_seq: 1,
            changes_open: 0,
        }
    }

    /// Records a dispatch of `changes` changes, and returns its sequence number. Once the dispatch is durable in every
    /// lane, the frontier drops the partitions in `forget` and advances those in `upto`.
    pub(crate) fn dispatch(
        &mut self,
        changes: usize,
        forget: Vec<PartitionId>,
        upto: Vec<(PartitionId, Position)>,
    ) -> u64 {
        let seq = self.next_seq;
        self.next_seq += 1;
        let changes = changes as u64;
        self.changes_open += changes;
        let full = self.open.len() >= OPEN_MAX;
        match self.open.back_mut().filter(|_| full && forget.is_empty()) {
            Some(back) => back.join(seq, changes, upto),
            None => self.open.push_back(DispatchedBatch {
                first: seq,
                last: seq,
                changes,
                forget,
                upto,
            }),
        }
        seq
    }

    /// Advances past every dispatch that is durable in every lane. Returns true if the frontier moved.
    pub(crate) fn advance(&mut self) -> bool {
        let done = self.lanes.iter().map(LaneProgress::get).min().unwrap_or(0);
        assert!(
            done < self.next_seq,
            "a lane must report only dispatches that exist"
        );
        let mut moved = false;
        while let Some(front) = self.open.pop_front_if(|front| front.last <= done) {
            self.changes_open -= front.changes;
            self.checkpoint
                .retain(|partition| !front.forget.contains(partition));
            for (partition, position) in &front.upto {
                self.checkpoint.advance(partition, position);
            }
            moved = true;
        }
        moved
    }

    /// Returns the checkpoint that every lane has passed.
    pub(crate) fn checkpoint(&self) -> &Checkpoint {
        &self.checkpoint
    }

    /// Returns the sequence number of the last dispatch.
    pub(crate) fn last_seq(&self) -> u64 {
        self.next_seq - 1
    }

    /// Returns whether the dispatch `seq` is durable in every lane.
    pub(crate) fn has_passed(&self, seq: u64) -> bool {
        self.open.front().is_none_or(|front| front.first > seq)
    }

    /// Returns the number of changes that were dispatched and are not yet durable in every lane.
    pub(crate) fn changes_open(&self) -> u64 {
        self.changes_open
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frontier_never_passes_an_uncommitted_change() {
        let lanes = [LaneProgress::default(), LaneProgress::default()];
        let mut frontier = CommitFrontier::new(lanes.to_vec(), Checkpoint::default());
        let partition = PartitionId::new("p");
        for n in 1..=3u8 {
            frontier.dispatch(1, vec![], vec![(partition.clone(), Position::at([n]))]);
        }
        lanes[0].publish(3);
        assert!(!frontier.advance());
        lanes[1].publish(2);
        assert!(frontier.advance());
        assert_eq!(frontier.checkpoint().get(&partition), &Position::at([2]));
        assert!(frontier.has_passed(2) && !frontier.has_passed(3) && !frontier.open.is_empty());
    }

    #[test]
    fn open_dispatches_stay_bounded_during_a_sink_outage() {
        let lane = LaneProgress::default();
        let mut frontier = CommitFrontier::new(vec![lane.clone()], Checkpoint::default());
        let partition = PartitionId::new("p");
        let other = PartitionId::new("q");
        let at = |n: u64| Position::at(n.to_be_bytes());
        let last = 10 * OPEN_MAX as u64;
        for n in 1..=last {
            let partition = if n % 2 == 0 { &partition } else { &other };
            frontier.dispatch(1, vec![], vec![(partition.clone(), at(n))]);
        }
        assert!(
            frontier.open.len() <= OPEN_MAX
                && frontier.open.iter().all(|open| open.upto.len() <= 2)
        );
        let entry = frontier.dispatch(0, vec![other.clone()], vec![]);
        lane.publish(last - 1);
        assert!(frontier.advance());
        // Merged dispatches have passed when the last of them has.
        let joined = OPEN_MAX as u64;
        assert!(
            frontier.has_passed(joined - 1)
                && !frontier.has_passed(joined)
                && !frontier.has_passed(last)
        );
        assert_eq!(frontier.checkpoint().get(&partition), &at(joined - 2));
        lane.publish(last);
        assert!(frontier.advance() && frontier.has_passed(last) && !frontier.has_passed(entry));
        assert_eq!(
            (
                frontier.checkpoint().get(&partition),
                frontier.checkpoint().get(&other)
            ),
            (&at(last), &at(last - 1))
        );
        lane.publish(entry);
        assert!(
            frontier.advance() && frontier.open.is_empty() && !frontier.checkpoint().names(&other)
        );
        assert_eq!(frontier.changes_open(), 0);
    }
}
