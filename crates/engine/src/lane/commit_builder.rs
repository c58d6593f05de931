//! Takes changes into a lane's next commit, and decides where the commit ends. Pure.
//!
//! A lane gets its changes in *shares*: a share is the lane's part of a batch. A batch has a *mark* at the end of each
//! source transaction. The changes between two marks form a *group*.
//!
//! Some sinks can *stage* changes: accept them now, and commit them later. Such a sink commits each group whole. If a
//! group is too large to send at once, the lane stages it in pieces.
//!
//! If the sink cannot stage, a group that fits into one commit stays whole, even across batches. The lane commits a
//! larger group in pieces. The position after a piece has an ordinal: the number of changes since the last mark.

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangePositionScheme, PartitionId, Position, RowChange};

use crate::lane::LaneStateMachine;
use crate::lane::lane_router::{LaneBatchShare, LaneWork};

/// Why the lane stopped taking changes before its queue was empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommitBoundaryReason {
    /// The commit must end here.
    Commit,
    /// The sink must stage this piece of an open source transaction.
    Stage,
    /// The commit ends before an open source transaction, unless the rest of that arrives first.
    BeforeOpen,
}

impl LaneStateMachine {
    /// Takes the longest prefix of the queue that fits into one commit. Returns `None` if the commit may still grow.
    pub(super) fn take(&mut self) -> Result<Option<CommitBoundaryReason>> {
        loop {
            match self.queue.front() {
                None => return Ok(None),
                Some(LaneWork::Flush) => {
                    self.queue.pop_front();
                    self.flush = true;
                }
                Some(LaneWork::Entries { .. }) => {
                    self.flush = true;
                    return Ok(self.is_collecting().then_some(CommitBoundaryReason::Commit));
                }
                Some(LaneWork::Share(share)) => {
                    let share = share.clone();
                    if let Some(cut) = self.take_share(&share)? {
                        return Ok(Some(cut));
                    }
                    self.pass(&share);
                    let full = self.is_full();
                    if self.mid_transaction {
                        if full {
                            return Ok(Some(if self.limits.stage {
                                CommitBoundaryReason::Stage
                            } else {
                                CommitBoundaryReason::Commit
                            }));
                        }
                    } else if full
                        || (self.staged && !self.open.contains_key(&share.batch.partition))
                    {
                        return Ok(Some(CommitBoundaryReason::Commit));
                    }
                }
            }
        }
    }

    /// Takes a share, one source transaction at a time. Returns `None` if all of it is taken and the commit may grow.
    fn take_share(&mut self, share: &LaneBatchShare) -> Result<Option<CommitBoundaryReason>> {
        let batch = &share.batch;
        if self.cursor == 0 {
            self.check_contiguous(share)?;
        }
        for (index, point) in batch.resume_points().iter().enumerate() {
            let end = share.index_of(point.changes);
            if end < self.cursor {
                continue;
            }
            if let Some(cut) = self.take_group(share, end, batch.end_before(index))? {
                return Ok(Some(cut));
            }
            // Ignore positions from before the open transaction: a source that continues from its journal may repeat
            // them.
            if self.open_has_reached(&batch.partition, &point.upto) {
                continue;
            }
            self.mid_transaction = false;
            self.note(&batch.partition, &point.upto);
            // A large transaction that was staged is a commit of its own.
            if (self.staged || self.is_full()) && self.cursor < share.len() {
                return Ok(Some(CommitBoundaryReason::Commit));
            }
        }
        if self.cursor < share.len() {
            self.take_open(share)
        } else {
            Ok(None)
        }
    }

    /// Takes the changes of `share` before the index `end`. These changes belong to one source transaction, which ends
    /// at the position `upto`.
    fn take_group(
        &mut self,
        share: &LaneBatchShare,
        end: usize,
        upto: &Position,
    ) -> Result<Option<CommitBoundaryReason>> {
        if !self.limits.stage && self.coalescer.len() > 0 {
            let changes = end - self.cursor;
            let bytes: usize = (self.cursor..end).map(|pick| share.bytes(pick)).sum();
            let fits = self.coalescer.len() + changes <= self.limits.changes
                && self.coalescer.bytes() + bytes <= self.limits.bytes;
            if !fits && self.cursor == share.group_start(end) {
                return Ok(Some(CommitBoundaryReason::Commit));
            }
        }
        self.take_changes(share, end, Some(upto))
    }

    /// Takes the changes of `share` after the batch's last mark. They belong to a source transaction that is still
    /// open. Unless its end has arrived and fits, the lane starts a new commit for it, to leave it as much room as
    /// possible.
    fn take_open(&mut self, share: &LaneBatchShare) -> Result<Option<CommitBoundaryReason>> {
        // A sink that can stage changes commits the transaction as a whole. So commit everything before it first, even
        // positions without changes.
        let mixes = self.coalescer.len() > 0 || (self.limits.stage && !self.upto.is_empty());
        if !self.mid_transaction
            && mixes
            && let Some(cut) = self.cut_before_open(share)
        {
            return Ok(Some(cut));
        }
        let cut = self.take_changes(share, share.len(), None)?;
        if cut.is_none() && !self.limits.stage {
            // Use the batch's last position, so that this lane also passes the changes of other lanes.
            self.note(
                &share.batch.partition,
                &share.batch.position(share.batch.len() - 1),
            );
        }
        // Nothing is collected if the lane already had all changes of the share, or if the filter leaves them out.
        self.mid_transaction = self.coalescer.len() > 0 && (self.limits.stage || cut.is_none());
        Ok(cut)
    }

    /// Returns `None` if the open transaction of `share` ends in the queue, and the commit has room for all of it. In a
    /// backlog nearly every batch ends within a transaction, and a commit for each would cost a round trip for each.
    fn cut_before_open(&self, share: &LaneBatchShare) -> Option<CommitBoundaryReason> {
        let begun = self.cursor..share.len();
        let mut changes = self.coalescer.len() + begun.len();
        let mut bytes = self.coalescer.bytes() + begun.map(|pick| share.bytes(pick)).sum::<usize>();
        let mut reached = share.batch.position(share.batch.len() - 1);

        for work in self.queue.iter().skip(1) {
            let LaneWork::Share(next) = work else {
                return Some(CommitBoundaryReason::Commit);
            };
            let batch = &next.batch;
            let end = batch.resume_points().first();

            let count = end.map_or(next.len(), |end| next.index_of(end.changes));
            changes += count;
            bytes += (0..count).map(|pick| next.bytes(pick)).sum::<usize>();
            if batch.partition != share.batch.partition
                || changes >= self.limits.changes
                || bytes >= self.limits.bytes
            {
                return Some(CommitBoundaryReason::Commit);
            }

            match end {
                Some(end) if end.upto > reached => return None,
                None if batch.is_open() && *batch.base() == reached => {
                    reached = batch.position(batch.len() - 1)
                }
                _ => return Some(CommitBoundaryReason::Commit),
            }
        }
        Some(CommitBoundaryReason::BeforeOpen)
    }

    /// Removes the first share from the queue, after all its changes were taken.
    fn pass(&mut self, share: &LaneBatchShare) {
        let batch = &share.batch;
        self.queue.pop_front();
        self.cursor = 0;
        self.taken_seq = share.seq;
        if batch.is_open() {
            let reached = batch.position(batch.len() - 1);
            if !self.open_has_reached(&batch.partition, &reached) {
                self.open.insert(batch.partition.clone(), reached);
            }
        } else if !self.open.is_empty() && !self.open_has_reached(&batch.partition, batch.upto()) {
            self.open.remove(&batch.partition);
        }
    }

    /// Returns whether `partition` has an open source transaction that has reached or passed `position`.
    fn open_has_reached(&self, partition: &PartitionId, position: &Position) -> bool {
        self.open
            .get(partition)
            .is_some_and(|open| position <= open)
    }

    /// Takes the changes of `share` before the index `end`. `upto` is the end of their source transaction, if known.
    fn take_changes(
        &mut self,
        share: &LaneBatchShare,
        end: usize,
        upto: Option<&Position>,
    ) -> Result<Option<CommitBoundaryReason>> {
        let batch = &share.batch;
        let reached = self.reached.get(&batch.partition);
        let again =
            (reached > batch.base() && !batch.partition.is_unrecorded()).then(|| reached.clone());
        let mut held = None;
        while self.cursor < end {
            let at = share.change(self.cursor);
            let row = batch.row(at);
            let passed = again
                .as_ref()
                .is_some_and(|reached| has_passed(reached, batch, at, upto));
            if !passed && !row.is_left_out() {
                if !self.limits.stage && !self.fits(row.key.len() + row.body.len()) {
                    self.note_piece(share);
                    return Ok(Some(CommitBoundaryReason::Commit));
                }
                let held = *held.get_or_insert_with(|| self.coalescer.hold(batch));
                if !self
                    .coalescer
                    .add(batch, held, at, self.converter.as_ref())?
                {
                    return self.split_before(share);
                }
                self.taken += 1;
                self.newest = self.newest.max(row.at);
            }
            self.cursor += 1;
        }
        Ok(None)
    }

    /// Ends the commit or the staged piece before the current change. Call it if the sink must apply the collected
    /// changes before it can apply the current change.
    fn split_before(&mut self, share: &LaneBatchShare) -> Result<Option<CommitBoundaryReason>> {
        if self.coalescer.len() == 0 {
            return Err(Error::corrupt(format!(
                "cannot collect changes of {}: a partial update follows the removal of its own row",
                share.batch.partition
            )));
        }
        if self.limits.stage {
            self.mid_transaction = true;
            return Ok(Some(CommitBoundaryReason::Stage));
        }
        self.note_piece(share);
        Ok(Some(CommitBoundaryReason::Commit))
    }

    /// Records the position of the last taken change, for a commit that ends within a source transaction.
    fn note_piece(&mut self, share: &LaneBatchShare) {
        if let Some(taken) = self.cursor.checked_sub(1).map(|pick| share.change(pick)) {
            self.note(&share.batch.partition, &share.batch.position(taken));
        }
    }

    fn fits(&self, bytes: usize) -> bool {
        self.coalescer.len() == 0
            || (self.coalescer.len() < self.limits.changes
                && self.coalescer.bytes() + bytes <= self.limits.bytes)
    }

    /// Returns whether the commit is full. If later changes have replaced many earlier ones, first frees the bytes of
    /// the replaced changes.
    fn is_full(&mut self) -> bool {
        if self.coalescer.bytes() < self.limits.bytes || self.coalescer.len() >= self.limits.changes
        {
            return self.coalescer.len() >= self.limits.changes;
        }
        if self.taken < 2 * self.coalescer.len() {
            return true;
        }
        self.coalescer.compact();
        self.coalescer.bytes() > self.limits.bytes / 3 * 2
    }

    pub(super) fn is_collecting(&self) -> bool {
        self.coalescer.len() > 0 || !self.upto.is_empty() || self.staged
    }

    fn note(&mut self, partition: &PartitionId, position: &Position) {
        if !partition.is_unrecorded() && position > self.reached.get(partition) {
            self.upto.advance(partition, position);
        }
    }

    /// Checks that a share begins at or before the lane's position: a gap between the two would lose changes.
    fn check_contiguous(&self, share: &LaneBatchShare) -> Result<()> {
        let batch = &share.batch;
        let reached = self
            .upto
            .get(&batch.partition)
            .max(self.reached.get(&batch.partition));
        let follows = |open: &Position| batch.base() <= open;
        let passed =
            batch.base() <= reached || self.open.get(&batch.partition).is_some_and(follows);
        if batch.partition.is_unrecorded() || passed {
            return Ok(());
        }
        Err(Error::bug(format!(
            "cannot take changes of {} from {}: the lane is at {reached}, so the changes in between are missing",
            batch.partition,
            batch.base()
        )))
    }
}

/// Returns the changes of `batch` that a lane at position `reached` lacks. A tail may repeat others: after a restart,
/// a journal sends its last large transaction again.
pub(crate) fn new_rows<'b>(
    batch: &'b ChangeBatch,
    reached: &'b Position,
) -> impl Iterator<Item = RowChange<'b>> {
    let may_repeat = reached > batch.base();
    let is_repeated = move |index: usize| {
        let points = batch.resume_points();
        let point = points.partition_point(|point| point.changes <= index);
        let transaction_end = (point < points.len()).then(|| batch.end_before(point));
        has_passed(reached, batch, index, transaction_end)
    };
    (0..batch.len())
        .filter(move |index| !(may_repeat && is_repeated(*index)))
        .map(|index| batch.row(index))
}

/// Returns whether a lane at position `reached` already has the change at index `at` of `batch`.
///
/// `upto` is the end of the change's transaction. Normally the lane has the change if the change's position is at or
/// before `reached`. The exception: an empty batch may have moved `reached` past the change, but not as far as `upto`.
/// Then the lane has received no change of that transaction.
fn has_passed(reached: &Position, batch: &ChangeBatch, at: usize, upto: Option<&Position>) -> bool {
    let position = batch.position(at);
    let between = || {
        batch.steps == ChangePositionScheme::Ordinal && position.boundary() != reached.boundary()
    };
    position <= *reached && !upto.is_some_and(|upto| upto > reached && between())
}

impl LaneBatchShare {
    /// Returns the number of changes in this share.
    fn len(&self) -> usize {
        self.picks
            .as_ref()
            .map_or(self.batch.len(), |picks| picks.len())
    }

    /// Returns the index in the batch of the change at index `pick` of this share.
    fn change(&self, pick: usize) -> usize {
        self.picks
            .as_ref()
            .map_or(pick, |picks| picks[pick] as usize)
    }

    /// Returns how many changes of this share are among the first `changes` changes of the batch.
    fn index_of(&self, changes: usize) -> usize {
        self.picks.as_ref().map_or(changes, |picks| {
            picks.partition_point(|&pick| (pick as usize) < changes)
        })
    }

    /// Returns the index of the first change in the group that ends at `end`.
    fn group_start(&self, end: usize) -> usize {
        self.batch
            .resume_points()
            .iter()
            .rev()
            .map(|point| self.index_of(point.changes))
            .find(|&start| start < end)
            .unwrap_or(0)
    }

    fn bytes(&self, pick: usize) -> usize {
        let row = self.batch.row(self.change(pick));
        row.key.len() + row.body.len()
    }
}
