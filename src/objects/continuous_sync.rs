//! `run` for objects: lists both sides periodically, and copies each announced recording at once.
//!
//! Once both sides have answered, no error ends the pipeline. The status shows it, and the pipeline retries.

use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::backoff;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{Checkpoint, PartitionId, Position, UnixMicros, time};
use driftless_core::telemetry::names;
use driftless_core::telemetry::wait_registry::waiting;
use driftless_core::timing_settings::wall_clock;
use driftless_engine::engine_status::PipelinePhase;
use driftless_engine::pipeline_gauges::{self, PipelineGauges};
use driftless_engine::status_reason::StatusReason;
use driftless_objects::object_storage::ObjectSkipReason;
use driftless_objects::object_sync_verdict::ObjectSyncMode;
use driftless_objects::object_transfer::ObjectCopier;
use driftless_objects::sync_pass::{ObjectSyncCounts, pass};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use metrics::{counter, gauge};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::objects::announced_recordings::{AnnouncedSessions, RecordingProgress};
use crate::objects::listing_schedule::ObjectListingSchedule;
use crate::objects::{OpenObjectPipeline, problem, warnings};
use crate::pipeline::control_socket::{self, ControlRequest, ControlSocketServer};
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::pipeline_builder::{self, PipelineStopTokens};
use crate::state_dir::ObjectReplicaStatus;

/// How often to poll the schedule, the announcements and the status.
const POLL: Duration = Duration::from_millis(100);
/// How often a listing saves its progress.
const SAVE_EVERY: Duration = Duration::from_millis(250);
/// LIMIT: after a request to stop, how long the pipeline keeps copying announced recordings.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const DAY: UnixMicros = 86_400_000_000;

/// The audit pipeline that announces new recordings to a pipeline of objects.
pub(crate) struct RecordingAnnouncer {
    /// The status of the pipeline that copies the audit events.
    pub status: LiveStatus,
    /// The recordings that the audit pipeline has announced.
    pub queue: Arc<AnnouncedSessions>,
}

/// A running pipeline.
struct ObjectPipelineRunner<'a> {
    route: &'a OpenObjectPipeline,
    announcer: Option<RecordingAnnouncer>,
    /// The status of the cluster's state, or else of the announcer.
    leader: Option<LiveStatus>,
    /// Asks for a full listing at once.
    relist: &'a Notify,
    known: Mutex<ObjectReplicaStatus>,
    /// The size of the last full listing, and how long the last listing took.
    last: Mutex<(u64, Duration)>,
}

/// Returns the frontier that the status shows for a copy that is complete up to the time `complete`.
pub(crate) fn frontier(complete: Option<UnixMicros>) -> Checkpoint {
    complete
        .map(|at| (PartitionId::new("objects"), Position::at(time(at))))
        .into_iter()
        .collect()
}

/// Keeps the copy up to date until told to stop.
///
/// # Errors
/// If a side refuses driftless at the first start.
pub(crate) async fn run(
    route: &OpenObjectPipeline,
    announcer: Option<RecordingAnnouncer>,
    leader: Option<LiveStatus>,
    stops: PipelineStopTokens,
) -> Result<()> {
    let _ownership = match pipeline_builder::own(&route.local, &route.status, &stops.term).await {
        Err(error) if error.kind() == ErrorKind::Stopped => return Ok(()),
        owned => owned?,
    };
    route.local.save_end_reason("");

    let relist = Arc::new(Notify::new());
    let asked = Arc::clone(&relist);
    // The client has copied the missing objects itself. A listing brings the status up to date.
    let repair = axum::routing::post(move || async move {
        asked.notify_one();
        axum::Json(())
    });
    let router =
        control_socket::router(route.status.clone()).route(ControlRequest::Repair.path(), repair);
    ControlSocketServer::bind(&route.local)?
        .during(
            router,
            Box::pin(follow(route, announcer, leader, &relist, &stops)),
        )
        .await
}

async fn follow(
    route: &OpenObjectPipeline,
    announcer: Option<RecordingAnnouncer>,
    leader: Option<LiveStatus>,
    relist: &Notify,
    stops: &PipelineStopTokens,
) -> Result<()> {
    tokio::select! {
        () = stops.term.cancelled() => return Ok(()),
        connected = connect(route) => connected?,
    }
    let follower = ObjectPipelineRunner {
        route,
        announcer,
        leader,
        relist,
        known: route.listed().into(),
        last: Mutex::default(),
    };
    let drained = async {
        stops.term.cancelled().await;
        let begun = Instant::now();
        // `promote` is waiting, and copies the last objects itself.
        while stops.process.is_cancelled()
            && follower.announced(RecordingProgress::Open) > 0
            && begun.elapsed() < DRAIN_TIMEOUT
        {
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    };
    tokio::select! {
        ended = drained => ended,
        never = async { tokio::join!(follower.list(), follower.copy_announced(), follower.report()).0 } => never,
    }
}

/// Waits until both sides answer. If a side refuses access, fails at once, unless this pipeline has connected to the
/// same source and destination before.
async fn connect(route: &OpenObjectPipeline) -> Result<()> {
    let mut failures = 0;
    loop {
        match waiting("the source and the destination to answer", route.connect()).await {
            Err(error)
                if error.kind().is_transient()
                    || (route.has_same_sides() && error.kind().is_recoverable()) =>
            {
                failures += 1;
                pause_after(route, &error, failures, route.timing.periods.retry).await;
            }
            connected => {
                return connected.inspect(|()| {
                    route
                        .status
                        .update_progress(|progress| progress.reason = None)
                });
            }
        }
    }
}

/// Reports a failure, and pauses before the retry.
async fn pause_after(route: &OpenObjectPipeline, error: &Error, failures: u32, longest: Duration) {
    let pause = backoff::pause(Duration::from_millis(500), longest, failures);
    route.status.update_progress(|progress| {
        progress.reason = Some(StatusReason::Failed(error.to_string()))
    });
    pipeline_gauges::objects_failed(&route.pipeline.name, error, failures);
    tokio::time::sleep(pause).await;
}

impl ObjectPipelineRunner<'_> {
    fn schedule(&self) -> ObjectListingSchedule {
        let OpenObjectPipeline {
            pipeline, timing, ..
        } = self.route;
        ObjectListingSchedule::new(
            pipeline.src.layout,
            pipeline.list_every,
            timing.periods.listing,
            self.last.lock().0,
        )
    }

    /// Counts announced sessions.
    fn announced(&self, progress: RecordingProgress) -> u64 {
        self.announcer
            .as_ref()
            .map_or(0, |announcer| announcer.queue.count(progress))
    }

    /// Returns whether another process owns the cluster. Then that process also copies the recordings.
    fn is_passive(&self) -> bool {
        self.leader
            .as_ref()
            .is_some_and(|leader| leader.get().progress.phase == PipelinePhase::Passive)
    }

    /// Runs each listing when it is due. Never returns.
    async fn list(&self) -> Result<()> {
        let route = self.route;
        let mut last_full = None::<Instant>;
        let mut failures = 0;
        let mut cursor = Some(route.local.cursor()).filter(|cursor| !cursor.is_empty());
        loop {
            while self.is_passive() {
                tokio::time::sleep(POLL).await;
            }
            // Finish the listing of the last process first, so that a process that often crashes still makes progress.
            if let Some(cursor) = cursor.take() {
                self.list_after(cursor, true).await;
            }
            let begun = wall_clock();
            let started = Instant::now();
            let ObjectListingSchedule { full, any } = self.schedule();
            let is_full =
                failures > 0 || full == any || last_full.is_none_or(|at| at.elapsed() >= full);
            let yesterday = time(begun - DAY)
                .split('T')
                .next()
                .unwrap_or_default()
                .to_owned();
            let tally = self
                .list_after(if is_full { String::new() } else { yesterday }, is_full)
                .await;
            if is_full {
                last_full = Some(started);
                *self.last.lock() = (tally.listed.objects, started.elapsed());
            }
            self.report_listing(begun, &tally, is_full);
            failures = if tally.error.is_some() {
                failures + 1
            } else {
                0
            };
            let pause = async {
                match &tally.error {
                    Some(error) => pause_after(route, error, failures, self.schedule().any).await,
                    None => {
                        tokio::time::sleep(self.schedule().any.saturating_sub(started.elapsed()))
                            .await
                    }
                }
            };
            tokio::select! {
                () = pause => {}
                () = self.relist.notified() => last_full = None,
            }
        }
    }

    /// Copies all missing objects after the name `after`. Retries until it has tried them all.
    async fn list_after(&self, after: String, is_full: bool) -> ObjectSyncCounts {
        let route = self.route;
        let saved = Mutex::new(Instant::now());
        let progress = |tally: &ObjectSyncCounts| {
            let mut saved = saved.lock();
            if is_full && saved.elapsed() > SAVE_EVERY {
                *saved = Instant::now();
                route.local.save_cursor(&tally.done);
            }
        };
        let mut tally = ObjectSyncCounts {
            done: after,
            ..ObjectSyncCounts::default()
        };
        let mut failures = 0;
        while let Err(error) = route
            .pass(ObjectSyncMode::COPY, &mut tally, &progress)
            .await
        {
            failures += 1;
            // While a side is down, retry sooner: a retry costs only one request, and an operator is waiting.
            let ObjectCopier { source, sink, .. } = &*route.copier;
            let is_up = matches!(
                tokio::join!(source.exists(), sink.exists()),
                (Ok(true), Ok(true))
            );
            let longest = if is_up {
                self.schedule().any
            } else {
                route.timing.periods.retry
            };
            pause_after(route, &error, failures, longest).await;
        }
        if !route.local.cursor().is_empty() {
            route.local.save_cursor("");
        }
        tally
    }

    fn report_listing(&self, begun: UnixMicros, tally: &ObjectSyncCounts, is_full: bool) {
        let id = &self.route.pipeline.name;
        let mut known = self.known.lock();
        let is_first = self.route.status.update_progress(|progress| {
            progress.heads += 1;
            progress.reason = None;
            progress.heads == 1
        });
        let objects = tally.listed.objects;
        let copied = tally.missing.objects + tally.outdated.objects;
        if is_first || copied > 0 {
            tracing::info!(
                pipeline = id,
                objects,
                copied,
                "listed both sides and copied the missing objects"
            );
        }
        for warning in warnings(tally)
            .iter()
            .filter(|one| is_first || (is_full && !known.warnings.contains(one)))
        {
            tracing::warn!(pipeline = id, "{warning}");
        }
        self.route.note_listing(&mut known, begun, tally, is_full);
        if is_full {
            counter!(names::LISTINGS, "pipeline" => id.clone()).increment(1);
            gauge!(names::REWRITTEN, "pipeline" => id.clone()).set(tally.rewritten.objects as f64);
            self.show_problem(problem(tally));
        }
    }

    /// Updates the status with a problem that the operator must solve. Logs the problem if it is new.
    fn show_problem(&self, problem: Option<String>) {
        let before = self
            .route
            .status
            .update_progress(|progress| std::mem::replace(&mut progress.problem, problem.clone()));
        if let Some(problem) = problem.filter(|problem| Some(problem) != before.as_ref()) {
            tracing::error!(pipeline = self.route.pipeline.name, "{problem}");
        }
    }

    /// Copies the objects of each announced session. Never returns.
    async fn copy_announced(&self) {
        let Some(RecordingAnnouncer { queue, .. }) = &self.announcer else {
            return;
        };
        let mut checks = FuturesUnordered::new();
        loop {
            let free = self.route.copier.parallel - checks.len();
            checks.extend(
                std::iter::from_fn(|| queue.take(Instant::now()))
                    .take(free)
                    .map(|id| self.copy_session(queue, id)),
            );
            tokio::select! {
                Some(()) = checks.next() => {}
                () = tokio::time::sleep(POLL) => {}
            }
        }
    }

    async fn copy_session(&self, queue: &AnnouncedSessions, session: String) {
        let mut tally = ObjectSyncCounts::default();
        let listed = pass(
            &self.route.copier,
            ObjectSyncMode::COPY,
            &session,
            &mut tally,
            &|_| {},
        )
        .await;
        let has_recording = tally.listed.names.iter().any(|name| name.ends_with(".tar"));
        let progress = match listed.err().or(tally.error.take()) {
            Some(error) => {
                // The next listing reports it, if it lasts.
                tracing::debug!(pipeline = self.route.pipeline.name, %error, "an announced recording was not copied");
                RecordingProgress::Open
            }
            None if has_recording
                && !tally.left_out.contains_key(&ObjectSkipReason::Unfinished) =>
            {
                RecordingProgress::Copied
            }
            None => RecordingProgress::Awaited,
        };
        if let Some(problem) = problem(&tally) {
            self.show_problem(Some(problem));
        }
        queue.finish(
            &session,
            progress,
            self.route.timing.periods.listing,
            Instant::now(),
        );
    }

    /// Keeps the status and the metrics up to date. Never returns.
    async fn report(&self) {
        let gauges = PipelineGauges::new(&self.route.pipeline.name);
        loop {
            let awaited = self.announced(RecordingProgress::Awaited);
            if std::mem::replace(&mut self.known.lock().awaited, awaited) != awaited {
                self.route.save(&self.known.lock());
            }
            let known = self.known.lock().clone();
            let open = self.announced(RecordingProgress::Open);
            let is_passive = self.is_passive();
            let complete = known.listed.map(jiff::Timestamp::as_microsecond);
            let every = self.schedule().any;
            // A listing counts from its beginning, but only after its end.
            let usual_age = every.saturating_add(self.last.lock().1.min(every));
            let late = |at: UnixMicros| {
                Duration::from_micros((wall_clock() - at).max(0).unsigned_abs())
                    .saturating_sub(usual_age)
            };
            self.route.status.update_progress(|progress| {
                progress.left_out = known.left_out;
                progress.complete = complete;
                progress.frontier = frontier(complete);
                progress.consistent = complete.is_some();
                progress.lag = complete.map(late);
                progress.lag_changes = Some(open);
                progress.phase = match progress.lag {
                    _ if is_passive => PipelinePhase::Passive,
                    None => PipelinePhase::Snapshot,
                    Some(lag) if lag.as_secs() > 0 || open > 0 => PipelinePhase::CatchingUp,
                    Some(_) => PipelinePhase::Following,
                };
            });
            self.route
                .status
                .report(|reports| reports.objects = Some(known));
            pipeline_gauges::status(&gauges, &self.route.status.get());
            tokio::time::sleep(POLL).await;
        }
    }
}
