//! One lane: writes the changes of its part of the keys. Collects its shares of the batches, cuts them into commits,
//! and tracks the commits in flight. A *share* is the part of a batch that belongs to one lane. Pure: no clock, no I/O;
//! the caller passes the time.
//!
//! Invariants (numbers as in ARCHITECTURE.md):
//! - Invariant 2: commit numbers have no gaps, and a commit without an answer is never changed.
//! - Invariant 4: a commit has the oldest changes of the lane's queue, and the positions that they reach (`upto`).
//!   After a restart, the lane drops each change that it has already committed.
//!
//! While the sink is busy, the lane collects arriving changes for the next commit. So commits grow when the sink is the
//! slower side, and stay small when it is not. `commit_builder` decides where a commit ends.

pub(crate) mod append_only_filter;
pub(crate) mod change_coalescer;
pub(crate) mod commit_builder;
pub mod lane_executor;
pub(crate) mod lane_keepalive;
pub mod lane_progress;
pub(crate) mod lane_queue;
pub mod lane_router;
pub mod lane_runner;
pub(crate) mod partial_updates;
pub(crate) mod read_ahead_tracker;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use driftless_core::convert::{RowConversionResult, RowConverter, UnstorableReason};
use driftless_core::error::Result;
use driftless_core::model::{
    ChangeOp, ChangeSelection, Checkpoint, LaneCommit, LaneRecord, PartitionId, Position,
    UnixMicros, shown,
};
use driftless_core::sink::CommitLimits;
use driftless_core::timing_settings::TaskPeriods;

use crate::lane::change_coalescer::ChangeCoalescer;
use crate::lane::commit_builder::CommitBoundaryReason;
use crate::lane::lane_router::LaneWork;

/// LIMIT: the longest time that a lane delays a commit to coalesce changes to *hot rows*, which change very often. The
/// lane waits only if the stream lags and at least half of the collected changes overwrite earlier ones. The wait
/// matters little, because the stream is already a second late.
const HOT_ROW_DELAY: Duration = Duration::from_millis(500);

/// The stream counts as lagging if the newest collected change is older than this, in microseconds. The age depends on
/// the source's clock and this machine's. At worst, clock skew delays changes to hot rows by [`HOT_ROW_DELAY`].
const LAGGING_AGE: UnixMicros = 1_000_000;

/// LIMIT: how long a lane waits for the next change before it commits. A short wait is enough, because the tail passes
/// on changes without delay.
const NEXT_CHANGE_WAIT: Duration = Duration::from_millis(20);

/// LIMIT: extra bytes that the lane reserves for a patch if the runner may replace the patch by the source's whole row.
/// The whole row may be a hundred times as large as the patch.
const PATCH_BYTES: usize = 64 << 10;

/// What the lane's [`lane_runner`] has to do next.
#[derive(Debug)]
pub enum LaneAction {
    /// Stage this piece of a large source transaction.
    Stage(Arc<ChangeSelection>),
    /// Send this commit; it is in flight until [`LaneStateMachine::landed`].
    Commit(Arc<LaneCommit>),
    /// Wait until this time, unless work arrives.
    Wait(Duration),
}

/// The state of one lane.
pub struct LaneStateMachine {
    pub(crate) limits: CommitLimits,
    pub(crate) converter: Arc<dyn RowConverter>,
    /// The checkpoint after all commits that were built, durable or not.
    pub(crate) reached: Checkpoint,
    number: u64,
    pub(crate) queue: VecDeque<LaneWork>,
    /// How many changes of the first share in `queue` are already taken.
    pub(crate) cursor: usize,
    pub(crate) coalescer: ChangeCoalescer,
    /// Positions for the next commit.
    pub(crate) upto: Checkpoint,
    /// Since when the lane has held back the positions in `upto`, because it has no changes to commit.
    held_since: Option<Duration>,
    pub(crate) flush: bool,
    /// Whether the sink has staged a part of an open source transaction. No commit can happen before the rest arrives.
    pub(crate) staged: bool,
    /// Whether the collected changes end within a source transaction.
    pub(crate) mid_transaction: bool,
    /// Why the next commit can take no more changes. `None` while it may still grow.
    cut: Option<CommitBoundaryReason>,
    /// When the lane took the first share of the next commit.
    first_share_at: Option<Duration>,
    last_share_at: Duration,
    /// Number of changes taken for the next commit.
    pub(crate) taken: usize,
    /// The latest time at which the source committed one of the taken changes.
    pub(crate) newest: UnixMicros,
    /// For each partition with an open source transaction: the position at which its last share ended. The next share
    /// continues from there.
    pub(crate) open: BTreeMap<PartitionId, Position>,
    pub(crate) taken_seq: u64,
    in_flight: VecDeque<InFlightLaneCommit>,
    last_commit: Duration,
    scratch: Vec<u8>,
    /// For each item that the sink cannot hold: the reason, and a name that is safe to show. The runner reports these
    /// entries and empties the list.
    left_out: Vec<(UnstorableReason, String)>,
    periods: TaskPeriods,
    /// Whether it commits even without news, to show that its owner is alive. One such lane is enough for a pipeline.
    pub(crate) shows_life: bool,
    /// A put of an item that has expired by this time becomes a delete. The runner keeps it current.
    pub(crate) expired_until: UnixMicros,
}

struct InFlightLaneCommit {
    commit: Arc<LaneCommit>,
    seq: u64,
}

impl LaneStateMachine {
    /// Creates a lane that continues from its record in the sink.
    pub fn new(
        limits: CommitLimits,
        converter: Arc<dyn RowConverter>,
        record: &LaneRecord,
        periods: TaskPeriods,
        now: Duration,
    ) -> Self {
        Self {
            periods,
            shows_life: true,
            expired_until: 0,
            limits,
            converter,
            reached: record.checkpoint.clone(),
            number: record.number,
            queue: VecDeque::new(),
            cursor: 0,
            coalescer: ChangeCoalescer::default(),
            upto: Checkpoint::default(),
            held_since: None,
            flush: false,
            staged: false,
            mid_transaction: false,
            cut: None,
            first_share_at: None,
            last_share_at: now,
            taken: 0,
            newest: 0,
            open: BTreeMap::new(),
            taken_seq: 0,
            in_flight: VecDeque::new(),
            last_commit: now,
            scratch: Vec::new(),
            left_out: Vec::new(),
        }
    }

    /// Adds work to the queue. Work is done in the order of these calls.
    pub fn push(&mut self, work: LaneWork) {
        self.queue.push_back(work);
    }

    /// Sets whether the runner may replace patches by whole rows from the source. If so, the lane reserves
    /// `PATCH_BYTES` extra for each patch, so fewer patches fit into a commit.
    pub(crate) fn expect_rows(&mut self, whole: bool) {
        self.coalescer.patch_bytes = if whole { PATCH_BYTES } else { 0 };
    }

    /// Moves queued work into the next commit. Call it while the sink is busy, too.
    pub fn collect(&mut self, now: Duration) -> Result<()> {
        if self.is_ready() || self.queue.is_empty() {
            return Ok(());
        }
        let before = self.taken_seq;
        self.cut = self.take()?;
        if self.taken_seq != before {
            self.last_share_at = now;
        }
        if self.first_share_at.is_none() && self.coalescer.len() > 0 {
            self.first_share_at = Some(now);
        }
        Ok(())
    }

    /// Returns whether the next commit, or the next piece to stage, can take no more changes.
    pub fn is_ready(&self) -> bool {
        matches!(
            self.cut,
            Some(CommitBoundaryReason::Commit | CommitBoundaryReason::Stage)
        )
    }

    /// Returns the next action for the runner. Must not be called while [`CommitLimits::in_flight`] commits are in flight.
    pub fn next(&mut self, now: Duration, wall: UnixMicros) -> Result<LaneAction> {
        assert!(
            self.in_flight.len() < self.limits.in_flight,
            "a lane must have room for another commit"
        );
        while self
            .queue
            .pop_front_if(|work| matches!(work, LaneWork::Flush))
            .is_some()
        {
            self.flush = true;
        }
        if let Some(entry) = self.take_entry(now) {
            return Ok(entry);
        }
        self.collect(now)?;
        match self.cut {
            Some(CommitBoundaryReason::Stage) => self.stage(),
            Some(CommitBoundaryReason::Commit | CommitBoundaryReason::BeforeOpen) => {
                self.commit(now)
            }
            None if self.coalescer.len() > 0 => {
                match self.wait_deadline(wall).filter(|until| now < *until) {
                    Some(until) => Ok(LaneAction::Wait(until)),
                    None if self.mid_transaction && self.limits.stage => self.stage(),
                    None => self.commit(now),
                }
            }
            None => self.idle(now),
        }
    }

    /// Returns the time until which the lane may wait for more changes before it commits, or `None` if it must not
    /// wait.
    fn wait_deadline(&self, wall: UnixMicros) -> Option<Duration> {
        if self.mid_transaction {
            // The rest of the transaction will arrive soon and may complete the commit.
            return Some(self.last_share_at + NEXT_CHANGE_WAIT);
        }
        let has_hot_rows = self.taken >= 2 * self.coalescer.len();
        let is_lagging = self.newest > 0 && self.newest.saturating_add(LAGGING_AGE) < wall;
        let waits = has_hot_rows && is_lagging && !self.flush && !self.staged;
        let latest = self.first_share_at.unwrap_or(self.last_share_at) + HOT_ROW_DELAY;
        waits.then(|| latest.min(self.last_share_at + NEXT_CHANGE_WAIT))
    }

    fn stage(&mut self) -> Result<LaneAction> {
        let changes = Arc::new(self.changes()?);
        self.staged = true;
        Ok(LaneAction::Stage(changes))
    }

    /// Returns all commits in flight, in order. After a transient failure they are sent again, unchanged.
    pub fn in_flight(&self) -> impl ExactSizeIterator<Item = &Arc<LaneCommit>> {
        self.in_flight.iter().map(|flight| &flight.commit)
    }

    /// Replaces the newest commit by `commit`, in which the runner has completed the patches with rows from the stores.
    /// Call it before you send the commit: a commit that was sent must never change.
    pub fn resolved(&mut self, commit: Arc<LaneCommit>) {
        let newest = self
            .in_flight
            .back_mut()
            .expect("only a commit in flight can be completed");
        assert!(
            newest.commit.number == commit.number,
            "a completed commit must keep its number"
        );
        newest.commit = commit;
    }

    /// Records that the oldest commit in flight is durable. Returns the sequence number up to which the lane is done.
    pub fn landed(&mut self, now: Duration) -> u64 {
        let flight = self
            .in_flight
            .pop_front()
            .expect("only a commit in flight can become durable");
        self.last_commit = now;
        flight.seq
    }

    /// Returns the sequence number up to which everything is durable, or `None` if anything is in flight or held back.
    pub(crate) fn idle_seq(&self) -> Option<u64> {
        let idle = self.in_flight.is_empty()
            && self.upto.is_empty()
            && self.coalescer.len() == 0
            && !self.staged;
        idle.then_some(self.taken_seq)
    }

    /// If the lane has collected nothing and a mark is next in the queue, sends the mark as a commit of its own. If the
    /// mark shared a commit with collected positions, those could add back the partitions that the mark removes.
    fn take_entry(&mut self, now: Duration) -> Option<LaneAction> {
        if self.is_collecting() || !matches!(self.queue.front(), Some(LaneWork::Entries { .. })) {
            return None;
        }
        let Some(LaneWork::Entries { seq, forget, upto }) = self.queue.pop_front() else {
            return None;
        };
        self.taken_seq = seq;
        self.reached.retain(|partition| !forget.contains(partition));
        // Never move a lane back: a walk resumes at the position of the slowest lane, and other lanes may be further.
        let further = |partition: &PartitionId, position: &Position| {
            !self.reached.names(partition) || *position > *self.reached.get(partition)
        };
        let upto = upto
            .into_iter()
            .filter(|(partition, position)| further(partition, position))
            .collect();
        Some(self.send(ChangeSelection::default(), forget, upto, now))
    }

    fn idle(&mut self, now: Duration) -> Result<LaneAction> {
        let flush = std::mem::take(&mut self.flush);
        if self.staged {
            // The rest of an open transaction is still to come.
            return Ok(LaneAction::Wait(now + self.periods.position_delay()));
        }
        let sign_of_life = if self.shows_life {
            self.last_commit
        } else {
            now
        } + self.periods.idle_commit;
        if self.upto.is_empty() {
            self.held_since = None;
            return if sign_of_life <= now && self.in_flight.is_empty() {
                self.commit(now)
            } else {
                Ok(LaneAction::Wait(sign_of_life))
            };
        }
        // If the periodic commit is due earlier, it includes the held positions.
        let due =
            (*self.held_since.get_or_insert(now) + self.periods.position_delay()).min(sign_of_life);
        if flush || due <= now {
            self.commit(now)
        } else {
            Ok(LaneAction::Wait(due))
        }
    }

    fn commit(&mut self, now: Duration) -> Result<LaneAction> {
        assert!(
            !(self.mid_transaction && self.limits.stage),
            "a commit never ends within a source transaction if the destination can stage it"
        );
        let changes = self.changes()?;
        let upto = std::mem::take(&mut self.upto);
        Ok(self.send(changes, Vec::new(), upto, now))
    }

    fn send(
        &mut self,
        changes: ChangeSelection,
        forget: Vec<PartitionId>,
        upto: Checkpoint,
        now: Duration,
    ) -> LaneAction {
        self.number += 1;
        self.staged = false;
        self.flush = false;
        self.held_since = None;
        self.last_commit = now;
        self.reached.merge(&upto);
        let commit = Arc::new(LaneCommit {
            number: self.number,
            changes,
            forget,
            upto,
        });
        self.in_flight.push_back(InFlightLaneCommit {
            commit: Arc::clone(&commit),
            seq: self.taken_seq,
        });
        LaneAction::Commit(commit)
    }

    /// Returns the collected changes, in the sink's encoding.
    fn changes(&mut self) -> Result<ChangeSelection> {
        let mut changes = self.coalescer.finish();
        self.cut = None;
        self.first_share_at = None;
        self.mid_transaction = false;
        self.taken = 0;
        self.newest = 0;
        for index in 0..changes.len() {
            let row = changes.row(index);
            if row.op != ChangeOp::Put {
                continue;
            }
            self.scratch.clear();
            let name = || shown(&row.table.name, row.key);
            let verdict = self
                .converter
                .translate(row, self.expired_until, &mut self.scratch);
            match verdict.map_err(|error| error.during(format!("copy {}", name())))? {
                RowConversionResult::LeaveOut(why) => {
                    self.left_out.push((why, name()));
                    changes.rewrite(index, ChangeOp::Delete, &[]);
                }
                RowConversionResult::AsIs => {}
                RowConversionResult::Body => changes.rewrite(index, ChangeOp::Put, &self.scratch),
                RowConversionResult::Delete => changes.rewrite(index, ChangeOp::Delete, &[]),
            }
        }
        Ok(changes)
    }
}

#[cfg(test)]
mod tests;
