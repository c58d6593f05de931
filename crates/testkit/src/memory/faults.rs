//! Decides what goes wrong at each call to the reference backend.
//!
//! Each call asks a [`FaultPlan`] what happens to the call: its [`CallOutcome`]. The simulation uses a plan that is
//! driven by a seed. A test of a fixed sequence of events uses a [`ScriptedFaults`]. The backend has no randomness,
//! clock or thread, so the same outcomes give the same run. The caller may not see the true outcome: for example, it
//! may get an error for a commit that was applied.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};

use driftless_core::error::{Error, Result};

/// A method of the memory backend into which a [`FaultPlan`] can inject a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FaultPoint {
    /// `Source::head`.
    Head,
    /// `Source::snapshot_position`.
    SnapshotPosition,
    /// `Source::tail`.
    Tail,
    /// `ChangeStream::next`.
    Next,
    /// `ChangeStream::release`.
    Release,
    /// `RowStore::scan`, `ranges` and `range`.
    Scan,
    /// `RowStore::get`.
    Get,
    /// `Sink::inspect`.
    Inspect,
    /// `Sink::claim`.
    Claim,
    /// `Sink::keepalive`.
    Keepalive,
    /// `Writer::stage`.
    Stage,
    /// `Writer::commit`.
    Commit,
}

/// What happens to a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    /// The call succeeds at once.
    Go,
    /// The call succeeds after this many polls.
    Slow(u32),
    /// The call waits until the test calls `release_held` on the source or sink. Then it succeeds.
    Hold,
    /// The call changes nothing, and the caller gets an error. If the call stages or commits changes, the writer's
    /// connection breaks, too.
    Reject,
    /// The call takes effect, but the connection breaks before the answer. Commits that are queued behind the call may
    /// take effect too, and also get no answer. For a call other than a claim, a keepalive or a commit, this is the
    /// same as [`CallOutcome::Reject`].
    AnswerLost,
    /// The caller gets an error, but the commit takes effect later, when the test calls
    /// [`super::MemorySink::land_late`]. For a call that is not a commit, this is the same as [`CallOutcome::Reject`].
    Late,
}

/// Decides what happens to each call.
pub trait FaultPlan: Send {
    /// Returns the outcome of the call that is about to happen.
    fn draw(&mut self, site: FaultPoint) -> CallOutcome;
}

/// A plan that is a list of outcomes. Each call consumes the first outcome that is listed for its [`FaultPoint`], and
/// succeeds if there is none.
#[derive(Default)]
pub struct ScriptedFaults(pub VecDeque<(FaultPoint, CallOutcome)>);

impl FaultPlan for ScriptedFaults {
    fn draw(&mut self, site: FaultPoint) -> CallOutcome {
        let next = self.0.iter().position(|(for_site, _)| *for_site == site);
        next.and_then(|index| self.0.remove(index))
            .map_or(CallOutcome::Go, |(_, outcome)| outcome)
    }
}

/// Injects faults into the calls to one source or sink, and wakes the tasks that wait for a change.
pub(super) struct FaultInjector {
    pub(super) plan: Box<dyn FaultPlan>,
    /// How often [`FaultInjector::release_held`] was called. A held call continues when this number changes.
    releases: u64,
    wakers: Vec<Waker>,
}

impl Default for FaultInjector {
    fn default() -> Self {
        Self {
            plan: Box::new(ScriptedFaults::default()),
            releases: 0,
            wakers: Vec::new(),
        }
    }
}

impl FaultInjector {
    /// Registers the task of `cx`, which is woken at the next change of the state.
    pub(super) fn wait(&mut self, cx: &Context<'_>) {
        if !self.wakers.iter().any(|known| known.will_wake(cx.waker())) {
            self.wakers.push(cx.waker().clone());
        }
    }

    /// Wakes all tasks that wait for a change of the state.
    pub(super) fn changed(&mut self) {
        self.wakers.drain(..).for_each(Waker::wake);
    }

    /// Releases all calls that [`CallOutcome::Hold`] blocks.
    pub(super) fn release_held(&mut self) {
        self.releases += 1;
        self.changed();
    }

    /// Begins a call at `site`, and asks the plan for its outcome.
    pub(super) fn begin(&mut self, site: FaultPoint) -> DecidedCall {
        DecidedCall {
            outcome: self.plan.draw(site),
            since: self.releases,
        }
    }
}

/// A call whose outcome is decided.
#[derive(Clone, Copy, Debug)]
pub(super) struct DecidedCall {
    pub(super) outcome: CallOutcome,
    since: u64,
}

impl DecidedCall {
    /// Returns `Ready` when the call may continue. Otherwise returns `Pending`, and arranges for the task to be woken.
    /// With `CallOutcome::Slow(n)`, the first n polls return `Pending`.
    pub(super) fn poll(&mut self, faults: &mut FaultInjector, cx: &Context<'_>) -> Poll<()> {
        match &mut self.outcome {
            CallOutcome::Slow(polls) if *polls > 0 => {
                *polls -= 1;
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            CallOutcome::Hold if faults.releases == self.since => {
                faults.wait(cx);
                Poll::Pending
            }
            _ => Poll::Ready(()),
        }
    }

    /// Fails if the outcome is an error for the caller. `attempt` says what the call tried.
    pub(super) fn refused(self, attempt: &str) -> Result<()> {
        match self.outcome {
            CallOutcome::Go | CallOutcome::Slow(_) | CallOutcome::Hold => Ok(()),
            CallOutcome::Reject | CallOutcome::AnswerLost | CallOutcome::Late => Err(
                Error::transient(format!("cannot {attempt}: the connection was lost")),
            ),
        }
    }
}

/// Asks the plan for the outcome of a call at `site`, and waits or fails as the outcome says. After that, the caller
/// does the work.
pub(super) async fn pass<S>(
    state: &std::sync::Mutex<S>,
    faults: fn(&mut S) -> &mut FaultInjector,
    site: FaultPoint,
) -> Result<()> {
    let mut call = faults(&mut lock(state)).begin(site);
    poll_fn(|cx| call.poll(faults(&mut lock(state)), cx)).await;
    call.refused(match site {
        FaultPoint::Head => "read the head of a memory source",
        FaultPoint::SnapshotPosition => "pin a memory source",
        FaultPoint::Tail => "open the tail of a memory source",
        FaultPoint::Next => "follow a memory source",
        FaultPoint::Release => "release a memory source",
        FaultPoint::Scan => "scan a memory store",
        FaultPoint::Get => "read rows of a memory store",
        FaultPoint::Inspect => "inspect a memory sink",
        FaultPoint::Claim => "claim a lane of a memory sink",
        FaultPoint::Keepalive => "send a keepalive to a memory sink",
        FaultPoint::Stage => "stage changes in a memory sink",
        FaultPoint::Commit => "commit to a memory sink",
    })
}

/// Locks `state`, even if a test has panicked while it held the lock.
pub(super) fn lock<S>(state: &std::sync::Mutex<S>) -> std::sync::MutexGuard<'_, S> {
    state
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}
