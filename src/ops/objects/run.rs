//! `run` for objects: lists both sides periodically, and copies each announced recording at once.
//!
//! Once both sides have answered, no error ends the pipeline. The status shows it, and the pipeline retries.

use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::backoff;
use driftless_core::error::{Error, Fault, Result};
use driftless_core::model::{Checkpoint, Micros, PartitionId, Position, time};
use driftless_core::telemetry::names;
use driftless_core::telemetry::waits::waiting;
use driftless_core::timing::wall_clock;
use driftless_engine::reason::Reason;
use driftless_engine::report::{self, Gauges};
use driftless_engine::status::{Phase, StatusHandle};
use driftless_objects::layout::Layout;
use driftless_objects::pass::{Tally, pass};
use driftless_objects::transfer::Copier;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use metrics::{counter, gauge};
use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

use crate::ops::control::{Request, Server};
use crate::ops::objects::announcements::{Announcements, Check};
use crate::ops::objects::schedule::{Announced, DAY, Listing, Schedule};
use crate::ops::objects::{ObjectRoute, difference};
use crate::ops::run::PROMOTED;
use crate::ops::{control, work};

/// How often to poll the schedule, the announcements and the status.
const POLL: Duration = Duration::from_millis(100);
/// How often a listing saves its progress.
const SAVE_EVERY: Duration = Duration::from_millis(250);
/// LIMIT: how long the first listing waits for the audit pipeline to start announcing recordings. If that pipeline
/// starts later, the listing is repeated.
const FIRST_WAIT: Duration = Duration::from_secs(5);
/// LIMIT: after a request to stop, how long the pipeline keeps copying announced recordings.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// LIMIT: retries if an announced session has no objects yet. Its audit event may arrive before its recording.
const EMPTY_RETRIES: u32 = 3;

/// The audit pipeline that announces new recordings to a pipeline of objects.
pub(crate) struct Announcer {
    /// The status of the pipeline that copies the audit events.
    pub status: StatusHandle,
    /// The recordings that the audit pipeline has announced.
    pub queue: Arc<Announcements>,
}

/// A running pipeline.
struct Follower<'a> {
    route: &'a ObjectRoute,
    announcer: Option<Announcer>,
    schedule: &'a Mutex<Schedule>,
}

/// Returns the frontier that the status shows for a copy that is complete up to the time `complete`.
pub(super) fn frontier(complete: Option<Micros>) -> Checkpoint {
    complete.map(|at| (PartitionId::new("objects"), Position::at(time(at)))).into_iter().collect()
}

/// Keeps the copy up to date until told to stop.
///
/// # Errors
/// If a side refuses driftless at the first start. Transient, if `promote` has stopped the pipeline.
pub(crate) async fn run(route: &ObjectRoute, announcer: Option<Announcer>, stop: CancellationToken) -> Result<()> {
    let _ownership = match work::own(&route.local, &route.status, &stop).await {
        Err(error) if error.fault() == Fault::Stopped => return Ok(()),
        owned => owned?,
    };
    route.local.save_end_reason("");
    let halt = CancellationToken::new();
    let schedule = Arc::new(Mutex::new(Schedule::new(route.copier.layout, route.pipeline.list_every)));
    let listed = Arc::clone(&schedule);
    // The client has copied the missing objects itself. A listing brings the status up to date.
    let repair = axum::routing::post(move || async move {
        listed.lock().force_full_listing();
        axum::Json(())
    });
    let router = control::router(route.status.clone(), halt.clone()).route(Request::Repair.path(), repair);
    let ending = async {
        tokio::select! {
            biased;
            () = stop.cancelled() => Ok(()),
            () = halt.cancelled() => Err(Error::transient(PROMOTED)),
        }
    };
    Server::bind(&route.local)?.during(router, Box::pin(follow(route, announcer, &schedule, ending))).await
}

async fn follow(
    route: &ObjectRoute,
    announcer: Option<Announcer>,
    schedule: &Mutex<Schedule>,
    ending: impl Future<Output = Result<()>>,
) -> Result<()> {
    let mut ending = std::pin::pin!(ending);
    tokio::select! {
        ended = &mut ending => return ended,
        connected = connect(route) => connected?,
    }
    let follower = Follower { route, announcer, schedule };
    follower.schedule().complete = route.local.complete();
    let drained = async {
        let ended = ending.await;
        let begun = Instant::now();
        // `promote` is waiting, and copies the last objects itself.
        while ended.is_ok() && follower.open() > 0 && begun.elapsed() < DRAIN_TIMEOUT {
            tokio::time::sleep(POLL).await;
        }
        ended
    };
    tokio::select! {
        ended = drained => ended,
        never = async { tokio::join!(follower.list(), follower.copy_announced(), follower.report()).0 } => never,
    }
}

/// Waits until both sides answer. If a side refuses access, fails at once, unless this pipeline has connected to the
/// same source and destination before.
async fn connect(route: &ObjectRoute) -> Result<()> {
    let mut failures = 0;
    loop {
        match waiting("the source and the destination to answer", route.connect()).await {
            Err(error)
                if error.fault().is_transient() || (route.has_same_sides() && error.fault().is_recoverable()) =>
            {
                failures += 1;
                pause_after(route, &error, failures, route.timing.periods.retry).await;
            }
            connected => return connected.inspect(|()| route.status.update(|status| status.reason = None)),
        }
    }
}

/// Reports a failure, and pauses before the retry.
async fn pause_after(route: &ObjectRoute, error: &Error, failures: u32, longest: Duration) {
    let pause = backoff::pause(Duration::from_millis(500), longest, failures);
    route.status.update(|status| status.reason = Some(Reason::Failed(error.to_string())));
    report::objects_failed(&route.pipeline.name, error, failures);
    tokio::time::sleep(pause).await;
}

impl Follower<'_> {
    fn schedule(&self) -> MutexGuard<'_, Schedule> {
        self.schedule.lock()
    }

    /// Returns the number of announced recordings that are not copied yet.
    fn open(&self) -> u64 {
        self.announcer.as_ref().map_or(0, |announcer| announcer.queue.backlog().open)
    }

    /// Returns whether another process copies the audit events. Then that process also copies the recordings.
    fn is_passive(&self) -> bool {
        self.announcer.as_ref().is_some_and(|announcer| announcer.status.get().phase == Phase::Passive)
    }

    /// Returns the progress in copying announced recordings. Returns `None` unless an audit pipeline announces
    /// recordings and is following its source.
    fn announced(&self) -> Option<Announced> {
        let announcer = self.announcer.as_ref()?;
        // Read the status first: an event is announced before it counts as copied.
        let (status, backlog) = (announcer.status.get(), announcer.queue.backlog());
        let until = status.complete.map(|complete| backlog.oldest.map_or(complete, |oldest| oldest.min(complete)));
        // After a gap, a resync copies events without announcing them.
        let losses = status.gaps + backlog.dropped;
        matches!(status.phase, Phase::CatchingUp | Phase::Following).then_some(Announced { losses, until })
    }

    /// Runs each listing when it is due. Never returns.
    async fn list(&self) -> Result<()> {
        let begun = Instant::now();
        while self.announcer.is_some() && self.announced().is_none() && begun.elapsed() < FIRST_WAIT {
            tokio::time::sleep(POLL).await;
        }
        let mut warnings = Vec::new();
        let mut cursor = Some(self.route.local.cursor()).filter(|cursor| !cursor.is_empty());
        loop {
            let (begun, announced) = (wall_clock(), self.announced());
            let Some(listing) = self.schedule().due(begun, announced).filter(|_| !self.is_passive()) else {
                tokio::time::sleep(POLL).await;
                continue;
            };
            // Finish the listing of the last process first, so that a process that often crashes still makes progress.
            if let Some(cursor) = cursor.take() {
                self.list_after(cursor, Listing::Full).await;
                continue;
            }
            let yesterday = time(begun - DAY).split('T').next().unwrap_or_default().to_owned();
            let tally =
                self.list_after(if listing == Listing::Recent { yesterday } else { String::new() }, listing).await;
            self.schedule().finish(listing, begun, announced);
            self.route.status.update(|status| status.heads += 1);
            if listing == Listing::Full {
                self.report_listing(&tally, &mut warnings);
            }
        }
    }

    /// Copies all missing objects after the name `after`. Retries until that succeeds.
    async fn list_after(&self, after: String, listing: Listing) -> Tally {
        let (route, saved) = (self.route, Mutex::new(Instant::now()));
        let progress = |tally: &Tally| {
            let mut saved = saved.lock();
            if listing == Listing::Full && saved.elapsed() > SAVE_EVERY {
                *saved = Instant::now();
                route.local.save_cursor(&tally.done);
            }
        };
        let (mut tally, mut failures) = (Tally { done: after, ..Tally::default() }, 0);
        while let Err(error) = route.pass(&mut tally, &progress).await {
            failures += 1;
            // While a side is down, retry sooner: a retry costs only one request, and an operator is waiting.
            let Copier { source, sink, .. } = &*route.copier;
            let is_up = matches!(tokio::join!(source.exists(), sink.exists()), (Ok(true), Ok(true)));
            let max_age = Duration::from_micros(self.schedule().max_age.unsigned_abs());
            pause_after(route, &error, failures, if is_up { max_age } else { max_age.min(route.timing.periods.retry) })
                .await;
        }
        route.status.update(|status| status.reason = None);
        if !route.local.cursor().is_empty() {
            route.local.save_cursor("");
        }
        tally
    }

    /// Reports a full listing. `warnings` has the warnings of the previous listing, which are not logged again.
    fn report_listing(&self, tally: &Tally, warnings: &mut Vec<String>) {
        let id = &self.route.pipeline.name;
        counter!(names::LISTINGS, "pipeline" => id.clone()).increment(1);
        gauge!(names::REWRITTEN, "pipeline" => id.clone()).set(tally.rewritten.objects as f64);
        if self.route.copier.layout != Layout::AuditLog {
            let (objects, copied) = (tally.listed.objects, tally.missing.objects);
            tracing::info!(pipeline = id, objects, copied, "listed both sides and copied the missing objects");
        }
        self.route.status.update(|status| status.left_out = tally.left_out.objects);
        let known = std::mem::replace(warnings, self.route.warnings(tally));
        warnings
            .iter()
            .filter(|one| !known.contains(one))
            .for_each(|warning| tracing::warn!(pipeline = id, "{warning}"));
        self.show_problem(difference(tally));
    }

    /// Updates the status with a problem that the operator must solve. Logs the problem if it is new.
    fn show_problem(&self, problem: Option<String>) {
        let before = self.route.status.update(|status| std::mem::replace(&mut status.problem, problem.clone()));
        if let Some(problem) = problem.filter(|problem| Some(problem) != before.as_ref()) {
            tracing::error!(pipeline = self.route.pipeline.name, "{problem}");
        }
    }

    /// Copies the objects of each announced session. Never returns.
    async fn copy_announced(&self) {
        let Some(Announcer { queue, .. }) = &self.announcer else { return };
        let mut checks = FuturesUnordered::new();
        loop {
            let free = self.route.copier.parallel - checks.len();
            checks.extend(std::iter::from_fn(|| queue.take()).take(free).map(|check| self.copy_session(queue, check)));
            tokio::select! {
                Some(()) = checks.next() => {}
                () = tokio::time::sleep(POLL) => {}
            }
        }
    }

    async fn copy_session(&self, queue: &Announcements, check: Check) {
        let (id, mut tally) = (&self.route.pipeline.name, Tally::default());
        let copied = pass(&self.route.copier, &check.session, &mut tally, &|_| {}).await;
        if let Err(error) = &copied {
            report::objects_failed(id, error, check.failures + 1);
        }
        if copied.is_err() || check.failures > 0 {
            self.route.status.update(|status| status.refusal = copied.as_ref().err().map(ToString::to_string));
        }
        self.route.warnings(&tally).iter().for_each(|warning| tracing::warn!(pipeline = id, "{warning}"));
        if let Some(difference) = difference(&tally) {
            self.show_problem(Some(difference));
        }
        let is_early = tally.listed.objects == 0 && check.failures < EMPTY_RETRIES;
        queue.finish(check, copied.is_ok() && !is_early);
    }

    /// Keeps the status, the metrics and the saved time up to date. Never returns.
    async fn report(&self) {
        let (gauges, mut saved) = (Gauges::new(&self.route.pipeline.name), None);
        loop {
            let (announced, open, is_passive) = (self.announced(), self.open(), self.is_passive());
            let (complete, usual_age) = {
                let mut schedule = self.schedule();
                if is_passive {
                    schedule.force_full_listing();
                }
                schedule.follow(announced);
                // The audit events themselves are a few seconds old.
                (schedule.complete, if schedule.is_covered(announced) { 5_000_000 } else { schedule.max_age })
            };
            let late =
                |at: Micros| Duration::from_micros((wall_clock() - at).saturating_sub(usual_age).max(0).unsigned_abs());
            self.route.status.update(|status| {
                (status.complete, status.frontier) = (complete, frontier(complete));
                (status.consistent, status.lag, status.lag_changes) =
                    (complete.is_some(), complete.map(late), Some(open));
                status.phase = match status.lag {
                    _ if is_passive => Phase::Passive,
                    None => Phase::Snapshot,
                    Some(lag) if lag.as_secs() > 0 || open > 0 => Phase::CatchingUp,
                    Some(_) => Phase::Following,
                };
                report::status(&gauges, status);
            });
            if let Some(complete) = complete.filter(|complete| saved != Some(complete / 1_000_000)) {
                saved = Some(complete / 1_000_000);
                self.route.local.save_complete(complete);
            }
            tokio::time::sleep(POLL).await;
        }
    }
}
