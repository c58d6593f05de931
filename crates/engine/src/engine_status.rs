//! The status that a running pipeline publishes.
//!
//! Only the engine writes it. Others read it, and tell the engine what it cannot see, by the methods `note_…` and
//! [`EngineStatusHandle::request_repair`].

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use driftless_core::append_only_policy::TamperAlarm;
use driftless_core::endpoint::PipelineSide;
use driftless_core::model::{BrakeHold, Checkpoint, UnixMicros};
use driftless_core::source::{CaptureMethod, CompletenessEvidence, PollingCaptureProfile};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot};

use crate::diff::fork_point_search::RecentChangeLog;
use crate::diff::rollback_loss::SourceFork;
use crate::status_reason::StatusReason;

/// What a pipeline is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum PipelinePhase {
    /// Connects to both sides, and claims the stream.
    #[default]
    Starting,
    /// Another process owns the stream; this one waits.
    Passive,
    /// The first copy is under way.
    Snapshot,
    /// Follows the source, but is behind.
    CatchingUp,
    /// Follows the source and is up to date.
    Following,
    /// The source has lost changes that the sink lacks; a resync is running.
    Gap,
    /// The brake holds the changes, until an operator decides.
    Held,
    /// The primary has no replica, as from a promotion until its failback.
    Promoted,
    /// Not running.
    Stopped,
}

impl PipelinePhase {
    /// Returns the state to show during a resync, and the reason for it. Generation 1 is a first copy into a
    /// destination that already held rows, so it is not shown as a gap.
    pub fn of_resync(generation: u64) -> (Self, StatusReason) {
        match generation {
            1 => (Self::Snapshot, StatusReason::Comparing),
            _ => (Self::Gap, StatusReason::Resyncing),
        }
    }
}

/// Progress of a walk, which reads a store from end to end.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ScanProgress {
    /// Number of ranges.
    pub ranges: usize,
    /// Number of finished ranges.
    pub ranges_done: usize,
    /// Number of rows read so far.
    pub rows: u64,
    /// Number of bytes read so far.
    pub bytes: u64,
}

/// How far a pipeline is. Unlike the rest of [`EngineStatus`], this also describes a pipeline that has no engine.
#[derive(Clone, Debug, Default)]
pub struct PipelineProgress {
    /// What the pipeline is doing.
    pub phase: PipelinePhase,
    /// Why the pipeline is not ready, or what it waits for.
    pub reason: Option<StatusReason>,
    /// A problem of the source's stream that a person must solve, in one sentence.
    pub problem: Option<String>,
    /// Whether the sink equals a state that the source had, with nothing missing, except for
    /// [`EngineStatus::stale_tables`].
    pub consistent: bool,
    /// The time up to which the sink has every change of the source. `None` until the frontier has reached a head.
    pub complete: Option<UnixMicros>,
    /// The frontier: the checkpoint that every lane has passed.
    pub frontier: Checkpoint,
    /// The replication lag: the age of the oldest source head that the lanes have not reached. Zero if the lanes have
    /// reached every head; `None` until the source reports a head.
    pub lag: Option<Duration>,
    /// Number of changes that were read and are not yet durable in the sink. `None` if the tail has not reached the
    /// newest head, so that the number of missing changes is unknown.
    pub lag_changes: Option<u64>,
    /// Number of heads that the source has reported since the start. To get a `lag` that includes everything written up
    /// to now, wait until this number has grown by two. One is not enough, because the next head may have been
    /// requested before now.
    pub heads: u64,
    /// The current walk over a store, or the last one.
    pub walk: ScanProgress,
    /// Number of changes committed since the start.
    pub changes: u64,
    /// Number of changes since the start that were left out because the sink cannot hold their items.
    pub left_out: u64,
}

impl PipelineProgress {
    /// Returns the progress of a pipeline that does not run yet, with the counters of this one.
    #[must_use]
    pub fn only_counters(&self) -> Self {
        Self {
            changes: self.changes,
            left_out: self.left_out,
            ..Self::default()
        }
    }
}

/// A snapshot of a pipeline's status.
#[derive(Clone, Debug, Default)]
pub struct EngineStatus {
    /// Pipeline name.
    pub name: String,
    /// How far the pipeline is.
    pub progress: PipelineProgress,
    /// The tables that lack changes which the others have, by name. They count for `lag`, but not for `complete`.
    pub stale_tables: BTreeMap<String, StaleTable>,
    /// Whether the sink has been consistent at least once since the start.
    pub is_settled: bool,
    /// How far the source lags behind the original store, if the source is itself a copy, such as a topic. `lag` and
    /// `complete` include this delay.
    pub delay: Duration,
    /// How the source gets its changes, if it is polled.
    pub feed: Option<PollingCaptureProfile>,
    /// Whether both sides were [found equal](EngineStatusHandle::note_equal), until the next change arrives.
    pub is_compared: bool,
    /// When the source's stream last brought a new row. Deletes do not count, because rows expire.
    pub last_write: Option<UnixMicros>,
    /// Since when the source's stream has been open, and has brought no change at all.
    pub quiet_since: Option<UnixMicros>,
    /// The source's newest checkpoint.
    pub head: Checkpoint,
    /// Epoch of the current claim; 0 if this process has claimed nothing.
    pub epoch: u64,
    /// For how long the source has not answered. Zero while it answers or sends changes.
    pub silence: Duration,
    /// For how long the sink has confirmed no request. Zero until that exceeds `PeerTimeouts::silence`.
    pub stall: Duration,
    /// Whether to count it as `silence` if the source is slow to report its head. False while changes still arrive,
    /// because some sources report their head only after the stream has caught up.
    pub counts_silence: bool,
    /// Whether the source has sent nothing for some seconds, and all received changes are durable in the sink.
    pub drained: bool,
    /// Number of gaps since the start.
    pub gaps: u64,
    /// Number of rows that were missing, different or extra, and were repaired since the start.
    pub repaired: u64,
    /// The sink's reason for refusing the last commit, in one sentence. Cleared when the sink accepts a commit.
    pub refusal: Option<String>,
    /// What the last new connection to the source has shown.
    pub source_login: LoginProbeStatus,
    /// The same for the destination.
    pub sink_login: LoginProbeStatus,
    /// The hold that the destination has recorded, until the replica has caught up after its acceptance.
    pub hold: Option<BrakeHold>,
    /// How the sink was [found to differ](EngineStatusHandle::request_repair). The pipeline repairs it, unless the
    /// brake trips, and then clears this sentence.
    pub difference: Option<String>,
    /// The attempts to change or remove audit events that no operator has cleared yet.
    pub tamper_alarm: Option<TamperAlarm>,
}

/// The result of a fresh login. Open connections outlive a moved name and a changed password.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LoginProbeStatus {
    /// Nothing is known to be wrong.
    #[default]
    Sound,
    /// It has succeeded, and found this problem.
    Troubled(String),
    /// It has failed for this reason, so the open connections may lead to a server that nobody else uses.
    Failed(String),
    /// They do lead there, and the pipeline must be opened anew.
    Moved,
}

impl LoginProbeStatus {
    /// Whether the open connections may have another server than the one that is configured.
    pub fn is_doubtful(&self) -> bool {
        matches!(self, Self::Failed(_) | Self::Moved)
    }

    /// Returns what an operator must know.
    pub fn problem(&self) -> Option<String> {
        match self {
            Self::Sound => None,
            Self::Troubled(what) | Self::Failed(what) => Some(what.clone()),
            Self::Moved => {
                Some("the server has restarted, or its name has moved; reconnecting".to_owned())
            }
        }
    }
}

/// A table that is resynced or stopped alone.
#[derive(Clone, Debug)]
pub struct StaleTable {
    /// When this process learned of it, on the pipeline's clock.
    pub since: Duration,
    /// Why its last resync has failed, if one has. The table then counts as stopped.
    pub error: Option<String>,
    /// Whether its resync is running or comes next. If not, it waits for the next retry.
    pub is_due: bool,
}

impl EngineStatus {
    /// Returns the hold that keeps the pipeline from writing, if there is one.
    pub fn pending_hold(&self) -> Option<&BrakeHold> {
        self.hold
            .as_ref()
            .filter(|_| self.progress.phase == PipelinePhase::Held)
    }

    /// Returns whether the sink certainly equals a state that the source had, with nothing missing. While the source
    /// does not answer, the sink may lack changes that were never received.
    pub fn is_known_consistent(&self) -> bool {
        self.is_consistent_as_last_seen()
            && self.silence.is_zero()
            && self.stale_tables.is_empty()
            && !self.has_doubtful_login()
    }

    /// See [`LoginProbeStatus::is_doubtful`].
    pub fn has_doubtful_login(&self) -> bool {
        self.source_login.is_doubtful() || self.sink_login.is_doubtful()
    }

    /// Returns whether a table is being resynced alone, or is about to be.
    pub fn is_any_table_due(&self) -> bool {
        self.stale_tables.values().any(|table| table.is_due)
    }

    /// Returns `complete`, if it is certain and holds for all tables.
    pub fn complete_in_all(&self) -> Option<UnixMicros> {
        self.progress
            .complete
            .filter(|_| !self.is_unconfirmed() && self.stale_tables.is_empty())
    }

    /// Returns whether a table needs an operator.
    pub fn is_any_table_stopped(&self) -> bool {
        self.stale_tables
            .values()
            .any(|table| table.error.is_some())
    }

    /// Returns the same for the time at which the source last answered, and without `stale_tables`.
    pub fn is_consistent_as_last_seen(&self) -> bool {
        self.progress.consistent
            && self.difference.is_none()
            && (self.is_compared || !self.is_unconfirmed())
    }

    /// Returns whether old changes may still wait in the source's stream, although the source has reported its end.
    pub fn is_unconfirmed(&self) -> bool {
        self.feed
            .is_some_and(|feed| feed.evidence == CompletenessEvidence::Unconfirmed)
    }

    /// Returns how long the source itself may take to see a change. Limits on lag and silence begin after that.
    pub fn feed_delay(&self) -> Duration {
        self.feed
            .map_or(Duration::ZERO, PollingCaptureProfile::delay)
    }

    /// Notes for how long the source's head is overdue. That is no outage while its `feed` keeps answering.
    pub(crate) fn set_silence(&mut self, overdue: Duration, feed: Option<PollingCaptureProfile>) {
        let is_only_slow = self.silence.is_zero() && feed.is_some_and(|feed| feed.is_answering);
        self.silence = if self.counts_silence && !is_only_slow {
            overdue
        } else {
            Duration::ZERO
        };
    }

    /// Sets the state to `Following` if the sink is consistent (`settled`) and has all known changes, and to
    /// `CatchingUp` otherwise.
    pub(crate) fn set_following(&mut self, settled: bool) {
        // Passes over a busy source always have another one ahead.
        let usual = self
            .feed
            .filter(|feed| feed.way == CaptureMethod::Compare)
            .map_or(Duration::ZERO, PollingCaptureProfile::delay);
        let has_all = self.progress.lag.is_some_and(|lag| lag <= usual)
            || (!self.silence.is_zero() && self.drained);
        self.progress.phase = if settled && has_all && self.stale_tables.is_empty() {
            PipelinePhase::Following
        } else {
            PipelinePhase::CatchingUp
        };
    }
}

/// The status of a pipeline, which other tasks can read. All clones share one status.
#[derive(Clone, Debug, Default)]
pub struct EngineStatusHandle(Arc<EngineStatusState>);

#[derive(Debug, Default)]
struct EngineStatusState {
    status: Mutex<EngineStatus>,
    /// The data from which the lag is computed. All sessions share it, so that a new session does not reset the lag
    /// while the source is silent.
    lag: Mutex<LagTracker>,
    /// For each [`BackendRequestKind`]: since when a request to the sink waits, if the sink has confirmed none since.
    unconfirmed: Mutex<[Option<Duration>; 2]>,
    /// These three outlive a [reset](EngineStatusHandle::reset): they matter most when a name has moved.
    recent_changes: Mutex<RecentChangeLog>,
    harmless_fork: Mutex<Option<SourceFork>>,
    has_worked: Mutex<bool>,
    /// Leads to whoever logs in anew at the source, if anybody does.
    login_requests: Mutex<Option<mpsc::Sender<LoginRequest>>>,
}

/// Asks for a fresh login at the source, out of turn. Drop it when the result is [noted](EngineStatusHandle::note_login).
#[derive(Debug)]
pub struct LoginRequest {
    _answered: oneshot::Sender<()>,
}

/// What a request does. A sink that is locked or full still answers reads.
#[derive(Clone, Copy)]
pub(crate) enum BackendRequestKind {
    Read,
    Write,
}

impl EngineStatusHandle {
    /// Creates the status of a stream that does not run yet.
    pub fn new(name: &str) -> Self {
        let status = Mutex::new(EngineStatus {
            name: name.to_owned(),
            ..EngineStatus::default()
        });
        Self(Arc::new(EngineStatusState {
            status,
            ..EngineStatusState::default()
        }))
    }

    /// Returns a copy of the status.
    pub fn get(&self) -> EngineStatus {
        self.lock().clone()
    }

    /// Returns the result of `look`, without a copy of the status. `look` must not use this handle.
    pub fn read<T>(&self, look: impl FnOnce(&EngineStatus) -> T) -> T {
        look(&self.lock())
    }

    /// Changes the status, and returns the result of `change`.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut EngineStatus) -> T) -> T {
        change(&mut self.lock())
    }

    /// Asks the pipeline to repair its sink. `difference` says in one sentence what is wrong with it.
    pub fn request_repair(&self, difference: String) {
        self.lock().difference = Some(difference);
    }

    /// Notes that a comparison has found both sides equal. That counts only if no change has been committed since
    /// `before`, the status at its beginning.
    pub fn note_equal(&self, before: &EngineStatus) {
        let mut status = self.lock();
        status.is_compared = status.progress.changes == before.progress.changes;
    }

    /// Notes how far the source lags behind the store of which it is a copy.
    pub fn note_source_delay(&self, delay: Duration) {
        self.lock().delay = delay;
    }

    /// Notes what a new connection to a side has shown. Returns what the one before had shown.
    pub fn note_login(&self, side: PipelineSide, login: LoginProbeStatus) -> LoginProbeStatus {
        let mut status = self.lock();
        let known = match side {
            PipelineSide::Source => &mut status.source_login,
            PipelineSide::Sink => &mut status.sink_login,
        };
        std::mem::replace(known, login)
    }

    /// Returns the engine's requests for a fresh login at the source. It waits for each, while the receiver lives.
    pub fn login_requests(&self) -> mpsc::Receiver<LoginRequest> {
        let (sender, receiver) = mpsc::channel(1);
        *self.0.login_requests.lock() = Some(sender);
        receiver
    }

    /// Returns the result of a login at the source that begins now; or the last one, if nobody takes such requests.
    pub(crate) async fn fresh_source_login(&self) -> LoginProbeStatus {
        let requests = self.0.login_requests.lock().clone();
        let (_answered, answer) = oneshot::channel();
        if let Some(requests) = requests
            && requests.send(LoginRequest { _answered }).await.is_ok()
        {
            drop(answer.await);
        }
        self.lock().source_login.clone()
    }

    /// Notes the alarm that the sink has `recorded`. Does nothing if a lane has raised one since `before`, the status
    /// from before the record was read.
    pub fn note_recorded_alarm(&self, before: &EngineStatus, recorded: Option<TamperAlarm>) {
        let mut status = self.lock();
        if status.tamper_alarm == before.tamper_alarm {
            status.tamper_alarm = recorded;
        }
    }

    /// Makes this the status of a stream that does not run yet. Only the name and the counters stay.
    pub fn reset(&self) {
        self.forget_lag();
        self.update(|status| {
            *status = EngineStatus {
                name: status.name.clone(),
                progress: status.progress.only_counters(),
                gaps: status.gaps,
                repaired: status.repaired,
                ..EngineStatus::default()
            };
        });
    }

    /// Forgets the source's heads, because this process does not run the stream any more.
    pub(crate) fn forget_lag(&self) {
        *self.lag() = LagTracker::default();
        *self.0.unconfirmed.lock() = [None; 2];
    }

    /// Waits for `request`, which is sent to the sink at the time `now`. Until such a request succeeds, the sink counts
    /// as stalled since then.
    pub(crate) async fn confirmed<T, E>(
        &self,
        access: BackendRequestKind,
        now: Duration,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        self.0.unconfirmed.lock()[access as usize].get_or_insert(now);
        request
            .await
            .inspect(|_| self.0.unconfirmed.lock()[access as usize] = None)
    }

    /// Returns for how long the sink has confirmed no request, or zero up to `limit`.
    pub(crate) fn stall(&self, now: Duration, limit: Duration) -> Duration {
        let oldest = self.0.unconfirmed.lock().into_iter().flatten().min();
        oldest
            .map(|since| now.saturating_sub(since))
            .filter(|stall| *stall > limit)
            .unwrap_or_default()
    }

    /// Notes that the pipeline follows its source. From now on, a refused login is no mistake in its settings.
    pub fn note_working(&self) {
        *self.0.has_worked.lock() = true;
    }

    /// Whether the pipeline has ever followed its source in this process.
    pub fn has_worked(&self) -> bool {
        *self.0.has_worked.lock()
    }

    pub(crate) fn recent_changes(&self) -> MutexGuard<'_, RecentChangeLog> {
        self.0.recent_changes.lock()
    }

    /// Returns the last fork of the source that was found to have lost nothing.
    pub(crate) fn harmless_fork(&self) -> MutexGuard<'_, Option<SourceFork>> {
        self.0.harmless_fork.lock()
    }

    /// Returns the data to compute the lag.
    pub(crate) fn lag(&self) -> MutexGuard<'_, LagTracker> {
        self.0.lag.lock()
    }

    fn lock(&self) -> MutexGuard<'_, EngineStatus> {
        self.0.status.lock()
    }
}

/// Computes the lag from the source's heads and the frontier. Pure: the caller passes the time.
///
/// In its methods, `limit` is how long the source may take to report its head before it counts as silent.
#[derive(Debug, Default)]
pub struct LagTracker {
    /// The heads that the frontier did not cover at the last check, the oldest first.
    open: VecDeque<ObservedSourceHead>,
    /// When the newest head was requested. Changes at the source since then are unknown.
    asked: Option<Duration>,
    /// Request time of the newest head that the frontier has reached.
    covered: Option<Duration>,
}

#[derive(Debug)]
struct ObservedSourceHead {
    /// The earliest time at which the source may have reached `checkpoint`.
    since: Duration,
    /// When this head was requested. If several requests returned it, the time of the last one.
    asked: Duration,
    checkpoint: Checkpoint,
}

/// LIMIT: number of heads to remember for the lag. With one head a second, the lag is exact for more than an hour. A
/// full list drops every other head, but never the oldest.
const HEADS_MAX: usize = 4096;

impl LagTracker {
    /// Records that a request for the head has failed. If the source has never answered, its silence counts from `now`.
    pub(crate) fn unanswered(&mut self, now: Duration) {
        self.asked.get_or_insert(now);
    }

    /// Records a new head, which was requested at `asked` and arrived at `now`.
    pub fn head(&mut self, asked: Duration, now: Duration, head: Checkpoint, limit: Duration) {
        // If the source was silent, its changes may be as old as the last answered request. Count the lag from then.
        let before = self
            .asked
            .replace(asked)
            .filter(|before| asked.saturating_sub(*before) > limit);
        if let Some(last) = self.open.back_mut().filter(|last| last.checkpoint == head) {
            last.asked = asked;
            return;
        }
        if self.open.len() >= HEADS_MAX {
            let mut keep = false;
            self.open.retain(|_| {
                keep = !keep;
                keep
            });
        }
        self.open.push_back(ObservedSourceHead {
            since: before.unwrap_or(now),
            asked,
            checkpoint: head,
        });
    }

    /// Returns the lag: the time since the source first reported a head that `frontier` has not reached. If the source
    /// has been silent for longer, returns that duration.
    pub fn lag(&mut self, now: Duration, frontier: &Checkpoint, limit: Duration) -> Duration {
        // A frontier that covers a head has also passed all earlier ones. Do not check those: they may name partitions
        // that the frontier has forgotten.
        if let Some(newest) = self
            .open
            .iter()
            .rposition(|head| frontier.covers(&head.checkpoint))
        {
            self.covered = self
                .open
                .drain(..=newest)
                .next_back()
                .map(|head| head.asked);
        }
        let waits = self
            .open
            .front()
            .map_or(Duration::ZERO, |head| now.saturating_sub(head.since));
        waits.max(self.silence(now, limit))
    }

    /// Returns how long ago the engine requested the newest head that the frontier has reached. The sink has everything
    /// that the source had at that time. Returns `None` if no head was reached yet. Call [`LagTracker::lag`] first.
    pub fn age(&self, now: Duration) -> Option<Duration> {
        self.covered.map(|covered| now.saturating_sub(covered))
    }

    /// Returns for how long the source has not answered, or zero while it answers.
    pub fn silence(&self, now: Duration, limit: Duration) -> Duration {
        let since = self
            .asked
            .map_or(Duration::ZERO, |asked| now.saturating_sub(asked));
        if since > limit { since } else { Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use driftless_core::model::{PartitionId, Position};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);

    #[test]
    fn lag_is_the_age_of_the_oldest_uncovered_head() {
        let at = |n: u8| {
            [(PartitionId::new("p"), Position::at([n]))]
                .into_iter()
                .collect::<Checkpoint>()
        };
        let seconds = Duration::from_secs;
        let mut lag = LagTracker::default();
        lag.head(seconds(1), seconds(1), at(1), LIMIT);
        lag.head(seconds(2), seconds(2), at(2), LIMIT);
        assert_eq!(lag.lag(seconds(4), &at(0), LIMIT), seconds(3));
        assert_eq!(lag.lag(seconds(4), &at(1), LIMIT), seconds(2));
        assert_eq!(lag.age(seconds(4)), Some(seconds(3)));
        assert_eq!(lag.lag(seconds(4), &at(2), LIMIT), seconds(0));
        assert_eq!(lag.age(seconds(4)), Some(seconds(2)));
    }

    #[test]
    fn lag_grows_while_the_source_is_silent() {
        let at = |n: u8| {
            [(PartitionId::new("p"), Position::at([n]))]
                .into_iter()
                .collect::<Checkpoint>()
        };
        let seconds = Duration::from_secs;
        let mut lag = LagTracker::default();
        assert_eq!(
            lag.lag(seconds(100), &at(0), LIMIT),
            seconds(0),
            "no head was requested yet"
        );
        lag.head(seconds(1), seconds(3), at(1), LIMIT);
        assert_eq!(
            lag.lag(seconds(9), &at(1), LIMIT),
            seconds(0),
            "the answer may take a while"
        );
        assert_eq!(lag.lag(seconds(3601), &at(1), LIMIT), seconds(3600));
        // The source answers again. Its head may contain an hour of changes.
        lag.head(seconds(3601), seconds(3602), at(9), LIMIT);
        assert_eq!(lag.lag(seconds(3602), &at(1), LIMIT), seconds(3601));
        assert_eq!(lag.lag(seconds(3603), &at(9), LIMIT), seconds(0));
    }
}
