//! Writes one lane. Each commit is one transaction that compares the lane's epoch and number, and raises the number.
//!
//! So commits are applied in the order of their numbers, whatever order they arrive in, and a late duplicate changes
//! nothing. That is why the next commit may be sent before the store has answered the previous one. If a commit arrives
//! before the previous one, the store refuses the early commit. This module resends it once the previous commit is
//! applied.
//!
//! If the answer to a commit is lost, this module does not retry. The caller decides.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;
use tokio::task::JoinSet;

use super::{CheckpointStore, ClaimedLane};
use crate::error::{Error, ErrorKind, Result};
use crate::lane_ownership::CommitSequenceState;
use crate::model::{ChangeSelection, LaneClaim, LaneCommit, PipelineId};
use crate::sink::SinkWriter;
use crate::source::BoxedFuture;

/// LIMIT: the number of recent commits whose positions the writer keeps. It needs them to compute the positions of the
/// next commit.
const MAX_RECENT: usize = 6;

/// What a store answers to a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitResponse {
    /// The commit was applied.
    Applied,
    /// Nothing was applied, but this writer still owns the lane. Holds the number of the lane's last applied commit.
    At(u64),
    /// Nothing was applied, because the lane has another epoch.
    Superseded,
    /// Nothing was applied, because the lane has no record any more.
    Gone,
}

/// Sends the commits of one lane, under the epoch of one claim.
pub trait LaneCommitSender: Send + Sync + 'static {
    /// The positions of the lane after a commit, and how the commit stores them.
    type Positions: Send + Sync + 'static;

    /// Computes the positions after `commit` from the positions `before` it.
    fn positions_after(&self, before: &Self::Positions, commit: &LaneCommit) -> Self::Positions;

    /// Sends a commit in one transaction. `positions` are the lane's positions after the commit.
    fn send(
        &self,
        commit: &LaneCommit,
        positions: &Self::Positions,
    ) -> impl Future<Output = Result<CommitResponse>> + Send;

    /// Reads the state of the lane from its record, and writes nothing. Never returns [`CommitResponse::Applied`].
    fn read_state(&self) -> impl Future<Output = Result<CommitResponse>> + Send;
}

/// A channel that reports whether a commit was applied; `None` until the store has answered. The next commit may wait
/// for this result.
type CommitOutcomeReceiver = watch::Receiver<Option<bool>>;

struct ConditionalLaneWriter<R: CheckpointStore> {
    shared: Arc<SharedLaneCommitState<R>>,
    /// The last commits: the number of each, and the positions after it.
    after: VecDeque<(u64, Arc<<R::Lane as LaneCommitSender>::Positions>)>,
    /// The number and the outcome of the commit that was sent last.
    last: Option<(u64, CommitOutcomeReceiver)>,
}

/// The state that all commit tasks of one lane share.
struct SharedLaneCommitState<R: CheckpointStore> {
    records: Arc<R>,
    lane: R::Lane,
    pipeline: PipelineId,
    /// The number of the lane.
    number: u16,
    /// The highest commit number that the engine has passed to this writer.
    highest_commit: AtomicU64,
}

/// Returns the writer of a lane that was just claimed.
pub(super) fn start<R: CheckpointStore>(
    records: &Arc<R>,
    claim: &LaneClaim,
    claimed: ClaimedLane<R::Lane>,
) -> Box<dyn SinkWriter> {
    let ClaimedLane {
        record,
        positions,
        lane,
    } = claimed;
    let pipeline = claim.pipeline.clone();
    let highest_commit = AtomicU64::new(record.number);
    let shared = Arc::new(SharedLaneCommitState {
        records: Arc::clone(records),
        lane,
        pipeline,
        number: claim.lane,
        highest_commit,
    });
    Box::new(ConditionalLaneWriter {
        shared,
        after: [(record.number, Arc::new(positions))].into(),
        last: None,
    })
}

impl<R: CheckpointStore> ConditionalLaneWriter<R> {
    /// Computes the lane's positions after `commit`, starting from the positions of the previous commit. Returns `None`
    /// if the writer does not have the previous commit's positions. In that case `commit` is out of order.
    fn positions(
        &mut self,
        commit: &LaneCommit,
    ) -> Option<Arc<<R::Lane as LaneCommitSender>::Positions>> {
        let at = self
            .after
            .iter()
            .position(|(number, _)| number + 1 == commit.number)?;
        self.after.truncate(at + 1);
        let (_, before) = self.after.back()?;
        let positions = Arc::new(self.shared.lane.positions_after(before, commit));
        self.after
            .push_back((commit.number, Arc::clone(&positions)));
        if self.after.len() > MAX_RECENT {
            self.after.pop_front();
        }
        Some(positions)
    }
}

impl<R: CheckpointStore> SinkWriter for ConditionalLaneWriter<R> {
    fn stage<'a>(&'a mut self, _: &'a Arc<ChangeSelection>) -> BoxedFuture<'a, ()> {
        Box::pin(async {
            Err(Error::bug(
                "cannot stage changes: this store cannot leave a transaction open",
            ))
        })
    }

    fn commit(&mut self, commit: Arc<LaneCommit>) -> BoxedFuture<'static, ()> {
        // ORDERING: Relaxed: the task that reads `highest_commit` is spawned after this.
        self.shared
            .highest_commit
            .fetch_max(commit.number, Ordering::Relaxed);
        let positions = self.positions(&commit);
        let before = self
            .last
            .take()
            .filter(|(number, _)| number + 1 == commit.number)
            .map(|(_, outcome)| outcome);
        let (report, outcome) = watch::channel(None);
        self.last = Some((commit.number, outcome));
        let shared = Arc::clone(&self.shared);
        // Dropping the future drops the set, which aborts the task. Otherwise the task would keep the changes in
        // memory.
        let mut task = JoinSet::new();
        task.spawn(async move {
            let result = shared
                .send_until_done(&commit, positions.as_deref(), before)
                .await;
            report.send_replace(Some(result.is_ok()));
            let number = commit.number;
            let lane = shared.number;
            let pipeline = &shared.pipeline;
            result.map_err(|error| {
                error.during(format!(
                    "apply commit {number} on lane {lane} of pipeline {pipeline}"
                ))
            })
        });
        Box::pin(async move {
            let ended = || {
                Err(Error::transient(
                    "cannot send a commit: its task ended without a result",
                ))
            };
            task.join_next()
                .await
                .and_then(std::result::Result::ok)
                .unwrap_or_else(ended)
        })
    }
}

impl<R: CheckpointStore> SharedLaneCommitState<R> {
    /// Sends a commit until it is applied or fails. `positions` are the lane's positions after the commit. If they are
    /// `None`, sends nothing and only reads the lane's state. `before` reports the previous commit's outcome.
    async fn send_until_done(
        &self,
        commit: &LaneCommit,
        positions: Option<&<R::Lane as LaneCommitSender>::Positions>,
        mut before: Option<CommitOutcomeReceiver>,
    ) -> Result<()> {
        loop {
            let answer = match positions {
                Some(positions) => self.lane.send(commit, positions).await?,
                None => self.lane.read_state().await?,
            };
            let number = match answer {
                CommitResponse::Applied => return Ok(()),
                CommitResponse::At(number) => number,
                // The pipeline's record is gone, too. The next claim finds out why.
                CommitResponse::Gone if self.records.read(&self.pipeline).await?.is_none() => {
                    return Err(Error::new(
                        ErrorKind::StageLost,
                        "the destination has lost the record of the pipeline",
                    ));
                }
                CommitResponse::Gone | CommitResponse::Superseded => {
                    return Err(Error::fenced("another process has claimed the lane"));
                }
            };
            // This commit has arrived before the previous one.
            let is_early = number
                .checked_add(1)
                .is_some_and(|next| next < commit.number);
            if let Some(outcome) = before.take_if(|_| is_early) {
                if was_applied(outcome).await {
                    continue;
                }
                return Err(Error::transient("the previous commit was not applied"));
            }
            // ORDERING: Relaxed, see `commit`.
            let highest = self.highest_commit.load(Ordering::Relaxed);
            return match CommitSequenceState::of(number, commit.number, highest)? {
                CommitSequenceState::Landed => Ok(()),
                CommitSequenceState::Next => {
                    Err(Error::bug("the store refused the lane's next commit"))
                }
            };
        }
    }
}

/// Waits for the outcome of a commit, and returns whether it was applied.
async fn was_applied(mut outcome: CommitOutcomeReceiver) -> bool {
    // An aborted commit reports nothing.
    outcome
        .wait_for(Option::is_some)
        .await
        .is_ok_and(|outcome| *outcome == Some(true))
}
