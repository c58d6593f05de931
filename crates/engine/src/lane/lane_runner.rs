//! Runs one lane: sends its commits to the sink and reports its progress. Each key belongs to one lane, which writes
//! all changes of that key.
//!
//! Each lane has a thread of its own (`run_on_thread`). So a busy lane or a blocking sink never delays the runtime
//! that reads the source. The simulation drives the same [`LaneRunner`] step by step instead.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crossbeam_channel::TryRecvError;
use driftless_core::error::{Error, Result};
use driftless_core::failpoint;
use driftless_core::model::{ChangeSelection, LaneCommit, PartitionId};
use driftless_core::sink::SinkWriter;
use driftless_core::source::BoxedFuture;
use driftless_core::telemetry::wait_registry::{of_pipeline, waiting};
use driftless_core::timing_settings::TimingSettings;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::clock::Clock;
use crate::engine_status::BackendRequestKind;
use crate::lane::append_only_filter::AppendOnlyFilter;
use crate::lane::lane_keepalive::LaneKeepalive;
use crate::lane::lane_progress::LaneProgress;
use crate::lane::lane_queue::LaneQueueReceiver;
use crate::lane::lane_router::LaneWork;
use crate::lane::partial_updates::{PartialUpdateResolver, StagedKeySet};
use crate::lane::read_ahead_tracker::ReadAheadTracker;
use crate::lane::{LaneAction, LaneStateMachine};
use crate::pipeline_gauges::LaneCommitReporter;
use crate::retry_policy::{self, ErrorReaction};

/// The signals between the lanes of a session and the loop that feeds them.
#[derive(Clone, Debug)]
pub struct LaneSignals {
    /// Notified when a lane has made progress.
    pub progress: Arc<Notify>,
    /// Whether the sink is consistent, and whether lanes have read source rows that are newer than the tail.
    pub read_ahead: ReadAheadTracker,
    /// Number of changes committed in this session.
    pub changes: Arc<AtomicU64>,
    /// Set when the session is over: a lane that is about to retry gives up.
    pub over: Arc<AtomicBool>,
    /// Cancelled when the process has to stop.
    pub stop: CancellationToken,
    /// Set while an initial snapshot fills an empty sink, which may have no index yet.
    fills_empty_sink: Arc<AtomicBool>,
}

impl LaneSignals {
    /// Creates the signals of a new session.
    pub fn new(stop: CancellationToken) -> Self {
        let progress = Arc::default();
        let changes = Arc::default();
        let over = Arc::default();
        Self {
            progress,
            read_ahead: ReadAheadTracker::default(),
            changes,
            over,
            stop,
            fills_empty_sink: Arc::default(),
        }
    }

    fn is_over(&self) -> bool {
        // ORDERING: Relaxed, a flag that guards no other memory. A lane may see it one check late.
        self.over.load(Ordering::Relaxed)
    }

    /// Says whether the changes from now on fill an empty sink. The lanes must have committed all earlier ones.
    pub(crate) fn set_fills_empty_sink(&self, fills: bool) {
        // ORDERING: Relaxed. The channel that brings a lane its next changes makes the write visible.
        self.fills_empty_sink.store(fills, Ordering::Relaxed);
    }

    fn fills_empty_sink(&self) -> bool {
        // ORDERING: Relaxed, see `set_fills_empty_sink`.
        self.fills_empty_sink.load(Ordering::Relaxed)
    }

    /// Makes lanes give up their retries.
    pub fn end(&self) {
        // ORDERING: Relaxed, see `is_over`.
        self.over.store(true, Ordering::Relaxed);
    }

    /// Returns the number of changes committed in this session.
    pub fn committed(&self) -> u64 {
        // ORDERING: Relaxed, a count for display only.
        self.changes.load(Ordering::Relaxed)
    }
}

/// Runs `work`. If `stop` asks the process to stop first, cancels it and returns the error `Stopped`.
pub(crate) async fn unless_stopped<T>(
    stop: &CancellationToken,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    tokio::select! {
        biased;
        () = stop.cancelled() => Err(Error::stopped()),
        done = work => done,
    }
}

/// The result of one call of [`LaneRunner::turn`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LaneStepResult {
    /// The lane has done something; the next turn may find more.
    Worked,
    /// The lane has nothing to do before this time, unless work arrives.
    Idle(Duration),
}

/// A lane with its writer and its queue.
pub struct LaneRunner {
    pub(crate) report: LaneCommitReporter,
    pub(crate) lane: LaneStateMachine,
    pub(crate) writer: Box<dyn SinkWriter>,
    pub(crate) inbox: LaneQueueReceiver,
    /// The answers to the commits in flight, in order.
    pub(crate) answers: VecDeque<BoxedFuture<'static, ()>>,
    pub(crate) patches: PartialUpdateResolver,
    pub(crate) staged: StagedKeySet,
    pub(crate) append_only: Option<Arc<AppendOnlyFilter>>,
    pub(crate) done: LaneProgress,
    pub(crate) signals: LaneSignals,
    pub(crate) keepalive: LaneKeepalive,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) published: u64,
    /// The last source transaction that was committed in pieces, identified by the position before it.
    pub(crate) split: Option<(PartitionId, Vec<u8>)>,
    pub(crate) timing: TimingSettings,
}

impl LaneRunner {
    /// Moves work from the inbox into the lane. Returns false if the inbox is closed.
    pub fn receive(&mut self) -> bool {
        receive(&mut self.lane, &self.inbox)
    }

    /// Does the lane's next action, such as sending a commit.
    pub async fn turn(&mut self) -> Result<LaneStepResult> {
        self.lane
            .expect_rows(!self.signals.read_ahead.is_consistent());
        if !self.lane.shows_life && self.answers.is_empty() {
            // Its rest is no reason for a keepalive.
            self.keepalive.landed();
        }
        if !self.answers.is_empty() {
            // While the sink is busy, send a commit only if it is full. Otherwise let it collect more changes.
            self.lane.collect(self.clock.now())?;
            let has_room = self.answers.len() < self.lane.limits.in_flight;
            if !self.lane.is_ready() || !has_room {
                self.wait_for_answer(0, has_room).await?;
                return Ok(LaneStepResult::Worked);
            }
        }
        self.lane.expired_until = self.clock.agreed().expired_until;
        let action = self.lane.next(self.clock.now(), self.clock.wall())?;
        self.report
            .left_out(&std::mem::take(&mut self.lane.left_out));
        match action {
            LaneAction::Commit(commit) => {
                let commit = match self.spare_events(&commit.changes, 1).await? {
                    Some(changes) => self.replace_changes(&commit, changes),
                    None => commit,
                };
                let commit = self.resolve(commit).await?;
                if !commit.changes.is_empty() {
                    failpoint::reach("commit-built");
                }
                self.report.sent(&commit);
                self.answers
                    .push_back(self.writer.commit(rekeyed(&self.lane, commit)));
            }
            LaneAction::Stage(changes) => {
                while !self.answers.is_empty() {
                    self.wait_for_answer(0, false).await?;
                }
                let changes = self
                    .spare_events(&changes, 0)
                    .await?
                    .map_or(changes, Arc::new);
                let changes = self.resolve_staged(changes).await?;
                let sent = self
                    .lane
                    .converter
                    .rekey(&changes)
                    .map_or_else(|| Arc::clone(&changes), Arc::new);
                let stage = self.writer.stage(&sent);
                let staged = collect_while(
                    &mut self.lane,
                    &self.inbox,
                    self.clock.as_ref(),
                    stage,
                    false,
                );
                let staged = waiting(
                    "the destination to take a part of a large transaction",
                    staged,
                );
                self.keepalive.during(staged).await?.transpose()?;
            }
            LaneAction::Wait(_) if !self.answers.is_empty() => {
                self.wait_for_answer(0, false).await?
            }
            LaneAction::Wait(until) if self.lane.staged => {
                self.keepalive.send_if_due().await;
                return Ok(LaneStepResult::Idle(until.min(self.keepalive.due())));
            }
            LaneAction::Wait(until) => {
                if let Some(seq) = self.lane.idle_seq() {
                    self.publish(seq);
                }
                return Ok(LaneStepResult::Idle(until));
            }
        }
        Ok(LaneStepResult::Worked)
    }

    /// While the sink is not consistent, completes the commit's patches from the source where needed; see
    /// [`PartialUpdateResolver`].
    async fn resolve(&mut self, commit: Arc<LaneCommit>) -> Result<Arc<LaneCommit>> {
        if self.signals.read_ahead.is_consistent() || !PartialUpdateResolver::any(&commit.changes) {
            self.staged.clear();
            return Ok(commit);
        }
        while !self.answers.is_empty() {
            self.wait_for_answer(1, false).await?;
        }
        let changes = self
            .patches
            .resolve(&commit.changes, &self.staged, &self.signals.read_ahead);
        let changes = self
            .keepalive
            .during(unless_stopped(&self.signals.stop, changes))
            .await?;
        self.staged.clear();
        Ok(self.replace_changes(&commit, changes))
    }

    /// Gives the newest `commit`, which is not sent yet, other changes.
    fn replace_changes(
        &mut self,
        commit: &LaneCommit,
        changes: ChangeSelection,
    ) -> Arc<LaneCommit> {
        let replaced = Arc::new(LaneCommit {
            number: commit.number,
            changes,
            forget: commit.forget.clone(),
            upto: commit.upto.clone(),
        });
        self.lane.resolved(Arc::clone(&replaced));
        replaced
    }

    /// Returns what an append-only log allows of `changes`; `None` if there is nothing to judge. `unsent` is as in
    /// [`LaneRunner::wait_for_answer`].
    async fn spare_events(
        &mut self,
        changes: &ChangeSelection,
        unsent: usize,
    ) -> Result<Option<ChangeSelection>> {
        let Some(filter) = self.append_only.clone().filter(|_| !changes.is_empty()) else {
            return Ok(None);
        };
        let fills_empty_sink = self.signals.fills_empty_sink();
        while !fills_empty_sink && !self.answers.is_empty() {
            self.wait_for_answer(unsent, false).await?;
        }

        let allowed =
            Box::pin(filter.apply(changes, fills_empty_sink, self.clock.agreed().earliest));
        let allowed =
            self.report
                .status
                .confirmed(BackendRequestKind::Read, self.clock.now(), allowed);
        let allowed = waiting("the destination to say which events it has", allowed);
        self.keepalive.during(allowed).await.map(Some)
    }

    /// While the sink is not consistent, completes the patches in a piece of a large source transaction; see
    /// [`PartialUpdateResolver`]. All earlier changes are already committed or staged.
    async fn resolve_staged(
        &mut self,
        mut changes: Arc<ChangeSelection>,
    ) -> Result<Arc<ChangeSelection>> {
        if self.signals.read_ahead.is_consistent() {
            return Ok(changes);
        }
        if PartialUpdateResolver::any(&changes) {
            let resolved = self
                .patches
                .resolve(&changes, &self.staged, &self.signals.read_ahead);
            let resolved = self
                .keepalive
                .during(unless_stopped(&self.signals.stop, resolved))
                .await?;
            changes = Arc::new(resolved);
        }
        self.staged.note(&changes);
        Ok(changes)
    }

    /// Waits for the answer to the oldest commit in flight. After a transient failure, resends the commits in flight
    /// unchanged. `unsent` is how many of the newest commits were built but never sent; the retry skips them.
    /// With `or_ready`, returns early if the next commit becomes full before anything has failed.
    async fn wait_for_answer(&mut self, unsent: usize, or_ready: bool) -> Result<()> {
        let mut attempt = 0;
        let mut refused = None;
        let grace = self.timing.limits.stop_grace;
        while let Some(answer) = self.answers.front_mut() {
            let status = self.report.status.clone();
            let answer =
                Box::pin(status.confirmed(BackendRequestKind::Write, self.clock.now(), answer));
            let answer = collect_while(
                &mut self.lane,
                &self.inbox,
                self.clock.as_ref(),
                answer,
                or_ready && attempt == 0,
            );
            let answer = waiting("the destination to take a commit", answer);
            let answer = self.keepalive.during(answer);
            let Some(answer) =
                unless_stop_times_out(answer, &self.signals, self.clock.as_ref(), refused, grace)
                    .await
            else {
                return Err(self.give_up());
            };
            let Some(answer) = answer? else { return Ok(()) };
            self.answers.pop_front();
            let Err(error) = answer else {
                self.landed();
                return Ok(());
            };
            let ErrorReaction::Retry(pause) =
                retry_policy::of_commit(error.kind(), attempt, self.timing.periods.retry)
            else {
                return Err(error);
            };
            attempt += 1;
            refused = refused.or_else(|| Some(self.clock.now()));
            self.report.refused(&error, attempt, pause);
            // Send the later commits again, too. If the sink has already applied one of them, it reports success.
            self.answers.clear();
            if self.signals.is_over() {
                return Err(error);
            }
            let pause = self.keepalive.during(self.clock.sleep(pause));
            if unless_stop_times_out(pause, &self.signals, self.clock.as_ref(), refused, grace)
                .await
                .is_none()
            {
                return Err(self.give_up());
            }
            if self.signals.is_over() {
                return Err(error);
            }
            let sent = self.lane.in_flight().len() - unsent;
            let again: Vec<_> = self.lane.in_flight().take(sent).map(Arc::clone).collect();
            self.answers.extend(
                again
                    .into_iter()
                    .map(|commit| self.writer.commit(rekeyed(&self.lane, commit))),
            );
        }
        Ok(())
    }

    /// Reports that the lane stops although the sink has not confirmed its last commits, and returns `Stopped`. The
    /// next process reads the changes of those commits again.
    fn give_up(&self) -> Error {
        self.report.gave_up();
        Error::stopped()
    }

    fn landed(&mut self) {
        let now = self.clock.now();
        self.keepalive.landed();
        if let Some(commit) = self.lane.in_flight().next() {
            if !commit.changes.is_empty() {
                failpoint::reach("commit-landed");
            }
            self.report.landed(commit);
            for (partition, at) in commit
                .upto
                .iter()
                .filter(|(name, at)| at.ordinal() > 0 && !name.is_engine())
            {
                let of = (
                    partition.clone(),
                    at.boundary().unwrap_or_default().to_vec(),
                );
                // Report each transaction only once, not for each of its pieces.
                if self.split.as_ref() != Some(&of) {
                    self.report.split(partition, at);
                    self.split = Some(of);
                }
            }
            // ORDERING: Relaxed, a count for display only.
            self.signals
                .changes
                .fetch_add(commit.changes.len() as u64, Ordering::Relaxed);
        }
        let seq = self.lane.landed(now);
        self.publish(seq);
    }

    fn publish(&mut self, seq: u64) {
        if seq > self.published {
            self.published = seq;
            self.done.publish(seq);
            self.signals.progress.notify_one();
        }
    }

    /// Commits all work that the lane has received, except the beginning of an open source transaction.
    pub async fn drain(&mut self) -> Result<()> {
        self.lane.push(LaneWork::Flush);
        while self.turn().await? == LaneStepResult::Worked {
            if self.is_over() {
                return Err(Error::stopped());
            }
        }
        Ok(())
    }

    /// Returns whether the session is over, so that commits in flight no longer matter.
    pub fn is_over(&self) -> bool {
        self.signals.is_over()
    }
}

/// Moves work from the inbox into the lane. Returns false if the inbox is closed.
fn receive(lane: &mut LaneStateMachine, inbox: &LaneQueueReceiver) -> bool {
    loop {
        match inbox.receiver.try_recv() {
            Ok(work) => lane.push(work),
            Err(TryRecvError::Empty) => return true,
            Err(TryRecvError::Disconnected) => return false,
        }
    }
}

/// Collects arriving work for the next commit until the sink answers. With `or_ready`, returns `None` as soon as that
/// commit is full.
async fn collect_while(
    lane: &mut LaneStateMachine,
    inbox: &LaneQueueReceiver,
    clock: &dyn Clock,
    mut call: BoxedFuture<'_, ()>,
    or_ready: bool,
) -> Result<Option<Result<()>>> {
    loop {
        receive(lane, inbox);
        lane.collect(clock.now())?;
        tokio::select! {
            biased;
            answer = &mut call => return Ok(Some(answer)),
            () = std::future::ready(()), if or_ready && lane.is_ready() => return Ok(None),
            () = inbox.wakeup.notified() => {}
        }
    }
}

/// Awaits `work`, but limits how long a failing sink can delay a stop. `refused` is when the sink first refused the
/// commit, if ever. Returns `None` if the process must stop and `grace` has passed since that refusal.
async fn unless_stop_times_out<T>(
    work: impl Future<Output = T>,
    signals: &LaneSignals,
    clock: &dyn Clock,
    refused: Option<Duration>,
    grace: Duration,
) -> Option<T> {
    let timeout = async {
        let Some(refused) = refused else {
            return std::future::pending().await;
        };
        signals.stop.cancelled().await;
        clock
            .sleep((refused + grace).saturating_sub(clock.now()))
            .await;
    };
    tokio::select! {
        biased;
        done = work => Some(done),
        () = timeout => None,
    }
}

/// Runs a lane on the calling thread, until its inbox is closed, the lane fails, or the session is over.
pub(crate) fn run_on_thread(
    mut runner: LaneRunner,
    runtime: &tokio::runtime::Handle,
    abandoned: &CancellationToken,
) -> Result<()> {
    let pipeline: Arc<str> = runner.report.pipeline.as_str().into();
    loop {
        let fed = runner.receive();
        if runner.is_over() {
            return Err(Error::stopped());
        }
        if !fed {
            return runtime.block_on(of_pipeline(
                pipeline,
                unless_stopped(abandoned, runner.drain()),
            ));
        }
        let LaneStepResult::Idle(until) = runtime.block_on(of_pipeline(
            Arc::clone(&pipeline),
            unless_stopped(abandoned, runner.turn()),
        ))?
        else {
            continue;
        };
        let pause = until
            .saturating_sub(runner.clock.now())
            .max(Duration::from_millis(1));
        if let Ok(work) = runner.inbox.receiver.recv_timeout(pause) {
            runner.lane.push(work);
        }
    }
}

/// Returns `commit` with the sink's keys.
fn rekeyed(lane: &LaneStateMachine, commit: Arc<LaneCommit>) -> Arc<LaneCommit> {
    let Some(changes) = lane.converter.rekey(&commit.changes) else {
        return commit;
    };
    Arc::new(LaneCommit {
        number: commit.number,
        changes,
        forget: commit.forget.clone(),
        upto: commit.upto.clone(),
    })
}
