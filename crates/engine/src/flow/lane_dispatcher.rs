//! Passes changes to the lanes. Gives each batch a sequence number, and records the position that each partition has
//! reached. During a resync, also records in a [`ChangedKeyWindow`] which keys the tail changes.

use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::live_cluster_guard::LiveClusterGuard;
use driftless_core::model::{
    BrakeHold, ChangeBatch, Checkpoint, PartitionId, Position, UnixMicros,
};

use crate::damage_brake::DamageBrake;
use crate::flow::changed_key_window::ChangedKeyWindow;
use crate::flow::commit_frontier::CommitFrontier;
use crate::flow::redundant_delete_filter::RedundantDeleteFilter;
use crate::lane::lane_queue::LaneQueueSender;
use crate::lane::lane_router::{LaneRouter, LaneWork};

/// Feeds the lanes of one session.
pub(crate) struct LaneDispatcher {
    router: LaneRouter,
    inboxes: Vec<LaneQueueSender>,
    frontier: CommitFrontier,
    /// The position up to which each partition was passed to the lanes.
    routed: Checkpoint,
    /// The open window. It records which keys the tail changes while a resync reads rows.
    pub(crate) window: Option<ChangedKeyWindow>,
    /// Set if the tail's last batch ended in the middle of a source transaction: the position that the batch reached.
    open: Option<(PartitionId, Position)>,
    guard: Option<Arc<dyn LiveClusterGuard>>,
    /// Sees every change, and judges those of the tail.
    pub(crate) brake: Option<DamageBrake>,
    pub(crate) needless_deletes: Option<RedundantDeleteFilter>,
}

impl LaneDispatcher {
    /// Creates a dispatcher with one lane for each of `inboxes`. If a batch holds heartbeats of auth servers, the
    /// dispatcher reports them to `guard`, so that the guard recognizes their copies in the sink.
    pub(crate) fn new(
        inboxes: Vec<LaneQueueSender>,
        frontier: CommitFrontier,
        guard: Option<Arc<dyn LiveClusterGuard>>,
    ) -> Self {
        let lanes = u16::try_from(inboxes.len()).expect("a pipeline has fewer than 65 536 lanes");
        let routed = frontier.checkpoint().clone();
        Self {
            router: LaneRouter::new(lanes),
            inboxes,
            frontier,
            routed,
            window: None,
            open: None,
            guard,
            brake: None,
            needless_deletes: None,
        }
    }

    /// Passes a batch of the tail to the lanes, as far as the brake allows. After a hold, pass nothing more.
    pub(crate) fn changes(
        &mut self,
        mut batch: ChangeBatch,
        now: UnixMicros,
    ) -> Result<Option<BrakeHold>> {
        let hold = self
            .brake
            .as_mut()
            .and_then(|brake| brake.judge(&mut batch, now))
            .map(|trip| trip.hold);
        if hold.is_none() || !batch.resume_points().is_empty() {
            self.batch(batch)?;
        }
        Ok(hold)
    }

    /// Passes a batch to the lanes.
    pub(crate) fn batch(&mut self, batch: ChangeBatch) -> Result<()> {
        self.note_heartbeats(&batch)?;
        if !batch.partition.is_engine() {
            self.note_open(&batch);
            if let Some(window) = &mut self.window {
                window.note(&batch);
            }
        }
        self.send(batch, None)
    }

    /// Passes some changes of a batch to the lanes: those at the indices `keep`.
    pub(crate) fn picked(&mut self, batch: ChangeBatch, keep: Vec<u32>) -> Result<()> {
        self.note_heartbeats(&batch)?;
        self.send(batch, Some(keep))
    }

    /// Makes every lane remove the partitions in `forget` and commit the positions in `upto`, without changes. Returns
    /// the sequence number to wait for.
    pub(crate) fn edit_checkpoint(
        &mut self,
        forget: &[PartitionId],
        upto: &[(PartitionId, Position)],
    ) -> Result<u64> {
        let seq = self.frontier.dispatch(0, forget.to_vec(), upto.to_vec());
        self.routed.retain(|partition| !forget.contains(partition));
        for (partition, position) in upto {
            self.routed.advance(partition, position);
        }
        for inbox in &self.inboxes {
            inbox.give(LaneWork::Entries {
                seq,
                forget: forget.to_vec(),
                upto: upto.to_vec(),
            })?;
        }
        Ok(seq)
    }

    /// Makes the lanes write the changes and positions that they hold back.
    pub(crate) fn flush(&self) -> Result<()> {
        self.inboxes
            .iter()
            .try_for_each(|inbox| inbox.give(LaneWork::Flush))
    }

    /// Ends the lanes: they finish what they have and get nothing more.
    pub(crate) fn close(&mut self) {
        self.inboxes.clear();
    }

    /// Returns the number of lanes that it feeds.
    pub(crate) fn lanes(&self) -> usize {
        self.inboxes.len()
    }

    /// Returns the frontier, which records the progress of all lanes.
    pub(crate) fn frontier(&self) -> &CommitFrontier {
        &self.frontier
    }

    /// Advances the frontier to the progress that the lanes have reported. Returns true if it moved.
    pub(crate) fn advance(&mut self) -> bool {
        self.frontier.advance()
    }

    /// Returns the position up to which each partition was passed to the lanes.
    pub(crate) fn routed(&self) -> &Checkpoint {
        &self.routed
    }

    /// Returns whether the lanes hold only the beginning of a source transaction. Until the rest has arrived, pass no
    /// other changes: a lane would commit them together with half of the transaction.
    pub(crate) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Makes the lanes save the auth server heartbeats of `batch` in their checkpoints, so that the next process does
    /// not mistake them for servers on the destination. Call it before you pass `batch` to the lanes. Inside a source
    /// transaction, a later call saves the heartbeats.
    fn note_heartbeats(&mut self, batch: &ChangeBatch) -> Result<()> {
        let Some(guard) = &self.guard else {
            return Ok(());
        };
        guard.note(batch);
        if self.is_open() {
            return Ok(());
        }
        let step = guard.unwritten(&self.routed);
        step.map_or(Ok(()), |(forget, upto)| {
            self.edit_checkpoint(&forget, &upto).map(drop)
        })
    }

    fn note_open(&mut self, batch: &ChangeBatch) {
        let reached = batch.reached();
        // A repeated position from before the open transaction does not end that transaction.
        let stays_open =
            |(name, at): &(PartitionId, Position)| *name == batch.partition && reached <= *at;
        let earlier = self.open.take().filter(stays_open);
        self.open = earlier.or_else(|| batch.is_open().then(|| (batch.partition.clone(), reached)));
    }

    fn send(&mut self, mut batch: ChangeBatch, keep: Option<Vec<u32>>) -> Result<()> {
        if let Some(needless) = &mut self.needless_deletes {
            needless.apply(&mut batch)?;
        }
        if let Some(brake) = self.brake.as_mut().filter(|_| batch.partition.is_engine()) {
            match &keep {
                Some(keep) => keep
                    .iter()
                    .for_each(|index| brake.note(batch.row(*index as usize), false)),
                None => batch.rows().for_each(|row| brake.note(row, false)),
            }
        }
        let recorded = !batch.partition.is_unrecorded();
        let upto = batch.upto().clone();
        let moves = recorded && *self.routed.get(&batch.partition) < upto;
        let upto = if moves {
            vec![(batch.partition.clone(), upto)]
        } else {
            Vec::new()
        };
        let changes = keep.as_ref().map_or(batch.len(), Vec::len);
        for (partition, position) in &upto {
            self.routed.advance(partition, position);
        }
        let seq = self.frontier.dispatch(changes, Vec::new(), upto);
        let batch = Arc::new(batch);
        for (inbox, share) in self
            .inboxes
            .iter()
            .zip(self.router.shares(seq, &batch, keep))
        {
            inbox.give(LaneWork::Share(share))?;
        }
        Ok(())
    }
}
