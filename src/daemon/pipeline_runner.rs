//! Runs a set of pipelines in one direction, until told to stop. Each pipeline has its own control socket. A pipeline
//! that fails stops only itself.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::routing::{get, post};
use driftless_core::endpoint::PipelineSide;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::row_transform::RowTransform;
use driftless_core::source::Source;
use driftless_core::telemetry::wait_registry::{of_pipeline, waiting};
use driftless_core::timing_settings::wall_clock;
use driftless_engine::diff::comparison_counts::ComparisonCounts;
use driftless_engine::engine_status::{EngineStatus, PipelinePhase};
use driftless_engine::pipeline::RepairRequest;
use driftless_engine::pipeline_gauges;
use driftless_engine::status_reason::StatusReason;
use driftless_journal::relay::{AckPolicy, JournalRelay};
use futures_util::future::join_all;
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::backup::backup_only_pipeline;
use crate::backup::continuous_backup::ContinuousBackup;
use crate::config::{Config, PipelineRef};
use crate::daemon::background_capture::BackgroundCaptureStarter;
use crate::daemon::consumer_group::ConsumerGroupMember;
use crate::daemon::exit_policy::{self, PipelineTrace};
use crate::daemon::login_probe::LoginProbedEndpoint;
use crate::daemon::pipeline_failures::{FailureReporter, PipelineFailures, log_failure};
use crate::daemon::{clock_skew_repair, drift_monitor, loop_detection};
use crate::objects::announced_recordings::AnnouncedSessions;
use crate::objects::continuous_sync::RecordingAnnouncer;
use crate::objects::{self, OpenObjectPipeline};
use crate::pipeline::control_socket::{self, ControlRequest, ControlSocketServer, REPAIR_STOPPED};
use crate::pipeline::live_status::HeldReplica;
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::{FollowedSource, OpenPipeline};
use crate::pipeline::pipeline_builder::{self, PipelineStopTokens, halt_on};
use crate::pipeline::pipeline_status::was_consistent;
use crate::pipeline::progress_probe::inspect;
use crate::pipeline::source_readers::{self, reader};
use crate::pipeline::{brake_hold, ca_pins, compatibility, remote_head, scratch_folder};
use crate::pipeline_ownership;
use crate::state_dir::StateDir;

/// LIMIT: while a side is unreachable, driftless logs only one failed attempt out of this many, about one a minute. An
/// outage of a day must not fill the log.
const LOG_EVERY: u32 = 12;

/// Opened pipelines, ready to run.
pub(crate) struct OpenedPipelines {
    config: Arc<Config>,
    jobs: Vec<OpenedPipelineJob>,
    /// The readers of journaled sources, by the folders of their journals.
    readers: BTreeMap<PathBuf, Arc<JournalRelay>>,
    /// Set if a controller decides what a failure means.
    reporter: Option<FailureReporter>,
}

/// The pipelines of a process, for its pages.
#[derive(Clone)]
pub(crate) struct PipelineRoster {
    /// Those that replicate, as they point now.
    pub config: Arc<Config>,
    pub entries: Vec<PipelineRosterEntry>,
}

#[derive(Clone)]
pub(crate) struct PipelineRosterEntry {
    pub status: LiveStatus,
    pub lag_budget: Duration,
    /// The names of its source and its destination.
    pub sides: [String; 2],
}

/// An opened pipeline.
struct OpenedPipelineJob {
    status: LiveStatus,
    lag_budget: Duration,
    sides: PipelineKind,
    logins: Vec<LoginProbedEndpoint>,
    backup: Option<Box<ContinuousBackup>>,
    stand_in: Option<Box<BackgroundCaptureStarter>>,
    /// The status of the cluster's state, if this pipeline follows it in this process.
    leader: Option<LiveStatus>,
    /// Cancelled once it has ended. Its phase is also `Stopped` for a moment when it loses a topic's partition.
    ended: CancellationToken,
}

enum PipelineKind {
    Rows(Box<OpenPipeline>),
    /// With the audit pipeline that announces new recordings.
    Objects(Box<OpenObjectPipeline>, Option<RecordingAnnouncer>),
    /// The reader of a pipeline without a destination, and the names of its source and its backup.
    Backup(Arc<JournalRelay>, [String; 2]),
}

impl OpenedPipelineJob {
    /// Runs the pipeline. With a `reporter`, its history and its backup outlive its failure, until the term ends (P16).
    async fn run(
        self,
        config: &Config,
        stops: PipelineStopTokens,
        reporter: Option<FailureReporter>,
    ) -> Result<()> {
        let name = self.status.get().name;
        let leader = self.leader.clone();
        let term = stops.term.clone();

        let work = Box::pin(of_pipeline(name.as_str().into(), async {
            match self.sides {
                PipelineKind::Backup(reader, sides) => {
                    Box::pin(backup_only_pipeline::run(
                        config,
                        &reader,
                        &sides,
                        &self.status,
                        stops.term,
                    ))
                    .await
                }
                PipelineKind::Rows(route) => {
                    let watch = Box::pin(ca_pins::watch(&route, self.status.clone()));
                    tokio::select! {
                        ended = Box::pin(whenever_assigned(config, *route, self.status.clone(), self.leader, stops)) => ended,
                        never = watch => never,
                    }
                }
                PipelineKind::Objects(route, announcer) => {
                    let leader = self
                        .leader
                        .or_else(|| Some(announcer.as_ref()?.status.clone()));
                    Box::pin(objects::continuous_sync::run(
                        &route, announcer, leader, stops,
                    ))
                    .await
                    .map_err(|error| error.about(&name))
                }
            }
        }));
        let has_history = self.stand_in.is_some();
        let work = async {
            let local = StateDir::new(&config.state_dir, &name);
            let logins = self
                .logins
                .iter()
                .map(|side| side.watch(&self.status, &local, config.timing));
            let ended = tokio::select! {
                ended = work => ended,
                _ = join_all(logins), if !self.logins.is_empty() => unreachable!("a watch never ends"),
            };
            // Between two servers of one name, a process loses its claim to itself, or misses its own commits.
            if ended.is_err() {
                let sinks = self
                    .logins
                    .iter()
                    .filter(|login| login.side == PipelineSide::Sink);
                let logins = sinks.map(|sink| sink.notice_move(&self.status, config.timing));
                term.run_until_cancelled(join_all(logins)).await;
            }
            report_end(&local, &self.status, &ended);
            self.ended.cancel();

            match (ended, &reporter) {
                (Err(error), Some(reporter)) if !term.is_cancelled() => {
                    let is_fenced = error.kind() == ErrorKind::Fenced;
                    reporter.report(&name, Err(error))?;
                    // A source may allow only one reader, and that is the new owner.
                    if is_fenced {
                        return Ok(());
                    }
                    term.run_until_cancelled(Box::pin(look_for_hold(config, &self.status)))
                        .await;
                    if has_history {
                        term.cancelled().await;
                    }
                    Ok(())
                }
                (Ok(()), Some(reporter)) => reporter.report(&name, Ok(())),
                (ended, _) => ended,
            }
        };
        let work = async {
            let Some(mut stand_in) = self.stand_in else {
                return work.await;
            };
            let outlived = async {
                self.ended.cancelled().await;
                match &reporter {
                    Some(reporter) => reporter.stays_up.cancelled().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                ended = work => ended,
                never = Box::pin(stand_in.run(&self.status, leader.as_ref(), outlived)) => never,
            }
        };
        match self.backup {
            Some(backup) => backup.during(Box::pin(work)).await,
            None => work.await,
        }
    }
}

impl OpenedPipelines {
    /// Opens all pipelines, or none if one fails. `lost` names the pipelines whose source is lost. They read only their
    /// journals.
    ///
    /// # Errors
    /// Config, for the first pipeline that cannot be opened.
    pub(crate) fn open(
        config: &Arc<Config>,
        lost: &[&str],
        status_of: &mut dyn FnMut(&str) -> LiveStatus,
    ) -> Result<Self> {
        let mut all = Self {
            config: Arc::clone(config),
            jobs: Vec::new(),
            readers: BTreeMap::new(),
            reporter: None,
        };
        let kinds = PipelineRef::all(config);
        for &kind in &kinds {
            let status = status_of(kind.name());
            let mut stand_in = None;
            let mut logins = Vec::new();
            let mut watch = |side, inspector: &Arc<_>| {
                logins.push(LoginProbedEndpoint {
                    side,
                    inspector: Arc::clone(inspector),
                })
            };
            let (sides, lag_budget, backup) = match kind {
                PipelineRef::Rows(pipeline) => {
                    let is_lost = lost.contains(&&*pipeline.name);
                    let mut route =
                        OpenPipeline::open_through(config, pipeline, is_lost, &mut |source| {
                            all.through_reader(pipeline, source)
                        })?;
                    // Only a copy at the start of `run` may do that, and never a pipeline that keeps running.
                    route.overwrites_primary = false;
                    let relay = all.readers.get(&source_readers::folder(config, pipeline));
                    let backup =
                        ContinuousBackup::open(config, &pipeline.to_any(), relay, &status)?;
                    watch(PipelineSide::Source, &route.source.inspector);
                    watch(PipelineSide::Sink, &route.sink.inspector);
                    stand_in = BackgroundCaptureStarter::open(config, pipeline, relay)?;
                    (
                        PipelineKind::Rows(route.into()),
                        pipeline.lag_budget,
                        backup,
                    )
                }
                PipelineRef::Backup(pipeline) => {
                    let source = config.open_source(pipeline)?;
                    watch(PipelineSide::Source, &source.inspector);
                    let reader = reader(
                        config,
                        pipeline,
                        &pipeline.reader,
                        AckPolicy::Journal,
                        (source.source, source.followed),
                    )?;
                    let backup = ContinuousBackup::open(config, pipeline, Some(&reader), &status)?;
                    let to = pipeline
                        .backup
                        .iter()
                        .map(|backup| backup.location.to_string())
                        .collect();
                    (
                        PipelineKind::Backup(reader, [source.place, to]),
                        pipeline.lag_budget,
                        backup,
                    )
                }
                PipelineRef::Objects(pipeline) => (
                    PipelineKind::Objects(
                        OpenObjectPipeline::open_with(config, pipeline, status.clone())?.into(),
                        None,
                    ),
                    pipeline.lag_budget,
                    None,
                ),
            };
            all.jobs.push(OpenedPipelineJob {
                status,
                lag_budget,
                sides,
                logins,
                backup,
                stand_in,
                leader: None,
                ended: CancellationToken::new(),
            });
        }

        for (index, kind) in kinds.iter().enumerate() {
            let cluster = match kind {
                // A topic's partitions stay with the consumer group.
                PipelineRef::Rows(pipeline)
                    if pipeline.leader.is_some() && !pipeline.src.is_topic() =>
                {
                    Some(pipeline.cluster_name())
                }
                PipelineRef::Objects(pipeline) => config.cluster_of_objects(pipeline),
                PipelineRef::Rows(_) | PipelineRef::Backup(_) => None,
            };
            let leader = kinds.iter().position(|other| Some(other.name()) == cluster);
            all.jobs[index].leader = leader.map(|leader| all.jobs[leader].status.clone());
        }
        config
            .names()
            .into_iter()
            .enumerate()
            .for_each(|(index, name)| all.connect_announcer(index, name));
        Ok(all)
    }

    /// Returns what `pipeline` reads: the journal of `source`, if it has one.
    fn through_reader(
        &mut self,
        pipeline: &crate::config::PipelineConfig,
        source: FollowedSource,
    ) -> Result<Arc<dyn Source>> {
        if !pipeline.is_journaled() {
            return Ok(source.0);
        }
        let reader = match self
            .readers
            .entry(source_readers::folder(&self.config, pipeline))
        {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(reader(
                &self.config,
                &pipeline.to_any(),
                &pipeline.reader,
                AckPolicy::Sink,
                source,
            )?),
        };
        Ok(reader.source(&pipeline.name))
    }

    /// Makes the audit pipeline `name` announce new recordings to each pipeline that has `announced_by: <name>`.
    /// `index` is the audit pipeline's index in `jobs`.
    fn connect_announcer(&mut self, index: usize, name: &str) {
        let mut queues: Vec<Arc<AnnouncedSessions>> = Vec::new();
        let status = self.jobs[index].status.clone();
        for job in &mut self.jobs {
            if let PipelineKind::Objects(route, announcer) = &mut job.sides
                && route.pipeline.announced_by.as_deref() == Some(name)
            {
                let queue = Arc::default();
                queues.push(Arc::clone(&queue));
                *announcer = Some(RecordingAnnouncer {
                    status: status.clone(),
                    queue,
                });
            }
        }
        if queues.is_empty() {
            return;
        }
        let announce = Arc::new(move |session: &str| {
            queues
                .iter()
                .for_each(|queue| queue.announce(session, std::time::Instant::now()))
        });
        if let PipelineKind::Rows(route) = &mut self.jobs[index].sides {
            route.announce_to(announce);
        }
    }

    /// Passes the changes of each pipeline through `transform`.
    pub(crate) fn transform(&mut self, transform: &Arc<dyn RowTransform>) {
        for job in &mut self.jobs {
            if let PipelineKind::Rows(route) = &mut job.sides {
                route.source.transform(transform);
            }
        }
    }

    /// Lets the pipeline `name` claim its replica without waiting for the owner's silence.
    pub(crate) fn take_over(&mut self, name: &str) {
        for job in &mut self.jobs {
            if let PipelineKind::Rows(route) = &mut job.sides
                && route.pipeline.name == name
            {
                route.takes_over = true;
            }
        }
    }

    /// Makes the pipelines report their failures, and not return them. Recordings alone are no reason to go on beside
    /// failed replicas.
    pub(super) fn report_failures(&mut self) -> PipelineFailures {
        let has_replicas = !self.config.pipelines.is_empty();
        let working = self
            .jobs
            .iter()
            .filter(|job| !has_replicas || matches!(job.sides, PipelineKind::Rows(_)))
            .map(|job| job.status.get().name);
        let (reporter, failures) = PipelineFailures::channel(working.collect());
        self.reporter = Some(reporter);
        failures
    }

    /// Returns the status of each pipeline.
    pub(crate) fn statuses(&self) -> Vec<LiveStatus> {
        self.jobs.iter().map(|job| job.status.clone()).collect()
    }

    /// Returns what the pages show of the pipelines.
    pub(crate) fn roster(&self) -> PipelineRoster {
        let sides = |job: &OpenedPipelineJob| match &job.sides {
            PipelineKind::Rows(route) => [route.source.place.clone(), route.sink.place.clone()],
            PipelineKind::Objects(route, _) => route.sides(),
            PipelineKind::Backup(_, sides) => sides.clone(),
        };
        let entry = |job: &OpenedPipelineJob| PipelineRosterEntry {
            status: job.status.clone(),
            lag_budget: job.lag_budget,
            sides: sides(job),
        };
        PipelineRoster {
            config: Arc::clone(&self.config),
            entries: self.jobs.iter().map(entry).collect(),
        }
    }

    /// Runs the pipelines, if there are any, until `work` is done.
    ///
    /// # Errors
    /// The error of `work`, or of the first pipeline that fails and is not named in `dispensable`.
    pub(crate) async fn run_during(
        mut self,
        dispensable: &[&str],
        work: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        // No failover waits for a bucket.
        for job in &mut self.jobs {
            job.backup = None;
            job.stand_in = None;
            job.logins.clear();
        }
        let stops = PipelineStopTokens::below(&CancellationToken::new());
        let (statuses, ends): (Vec<_>, Vec<_>) = self
            .jobs
            .iter()
            .filter(|job| !dispensable.contains(&&*job.status.get().name))
            .map(|job| (job.status.clone(), job.ended.clone()))
            .unzip();

        let one_ended = async {
            while !ends.iter().any(CancellationToken::is_cancelled) {
                statuses
                    .iter()
                    .try_for_each(|status| brake_hold::refuse_held(&status.get()))?;
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Err(Error::transient("a pipeline has stopped; try again"))
        };
        let work = async {
            let _stops = stops.term.clone().drop_guard();
            tokio::select! { done = Box::pin(work) => done, ended = one_ended => ended }
        };
        let (ran, done) = tokio::join!(Box::pin(self.run(&stops)), work);

        let has_failed = statuses
            .iter()
            .any(|status| status.get().progress.reason.is_some());
        if has_failed { ran.and(done) } else { done }
    }

    /// Runs the pipelines until all have ended. When the last pipeline that copies rows ends, stops the pipelines that
    /// copy objects; after [`Self::report_failures`], not before the term ends.
    ///
    /// # Errors
    /// The first error that ended a pipeline, and was not reported. It is returned once all pipelines have ended.
    pub(crate) async fn run(self, stops: &PipelineStopTokens) -> Result<()> {
        // Objects stop last, so that they get the recordings that the last audit events announce.
        let stop_objects = if self.config.pipelines.is_empty() {
            stops.term.clone()
        } else {
            CancellationToken::new()
        };
        // `rows` has the journal of each task that copies rows.
        let mut running = JoinSet::new();
        let mut rows = HashMap::new();
        for job in self.jobs {
            let (term, reader) = match &job.sides {
                PipelineKind::Rows(route) => (
                    stops.term.clone(),
                    Some(source_readers::folder(&self.config, &route.pipeline)),
                ),
                PipelineKind::Objects(..) | PipelineKind::Backup(..) => {
                    (stop_objects.clone(), None)
                }
            };
            let config = Arc::clone(&self.config);
            let stops = PipelineStopTokens {
                term,
                ..stops.clone()
            };
            let reporter = self.reporter.clone();
            let task = running
                .spawn(async move { job.run(&config, stops, reporter).await })
                .id();
            rows.extend(reader.map(|reader| (task, reader)));
        }
        let mut of_rows = Ok(());
        let mut of_objects = Ok(());
        while let Some(ended) = running.join_next_with_id().await {
            let (task, mut result) = ended.unwrap_or_else(|panic| {
                (
                    panic.id(),
                    Err(Error::bug("cannot run a pipeline: its task has panicked")),
                )
            });
            let name = rows.remove(&task);
            // Stop the reader with its last pipeline. Another machine may take over, and a source may allow only one
            // reader.
            let unused = name
                .as_ref()
                .filter(|name| rows.values().all(|other| other != *name));
            if let Some(reader) = unused.and_then(|name| self.readers.get(name)) {
                result = result.and(reader.close().await);
            }
            if name.is_some() && rows.is_empty() {
                if self.reporter.is_some() {
                    stops.term.cancelled().await;
                }
                stop_objects.cancel();
            }
            let Err(error) = result else { continue };
            if matches!(error.kind(), ErrorKind::Fenced | ErrorKind::Live) {
                log_failure(&error, "a pipeline has stopped");
            } else if !running.is_empty() && !stop_objects.is_cancelled() {
                tracing::error!(%error, "a pipeline has stopped; the others continue");
            } else if of_rows.is_err() || name.is_none() {
                // The caller gets only one error.
                tracing::error!(%error, "a pipeline has stopped");
            }
            if name.is_some() {
                of_rows = of_rows.and(Err(error));
            } else {
                of_objects = of_objects.and(Err(error));
            }
        }
        of_rows.and(of_objects)
    }
}

/// Shows that a pipeline has ended, and saves its error for `status`.
fn report_end(local: &StateDir, status: &LiveStatus, ended: &Result<()>) {
    let error = ended.as_ref().err().map(Error::to_string);
    if let Some(error) = &error {
        local.save_end_reason(error);
    }
    status.show(PipelinePhase::Stopped, error.map(StatusReason::Failed));

    let status = status.get();
    pipeline_gauges::status(&pipeline_gauges::PipelineGauges::new(&status.name), &status);
}

/// Keeps a hold in the verdict of a pipeline that has failed: its replica is then the copy to recover from.
async fn look_for_hold(config: &Config, status: &LiveStatus) {
    let name = status.get().name;
    let Some(pipeline) = config.pipelines.iter().find(|one| one.name == name) else {
        return;
    };
    let reading = async { HeldReplica::read(&OpenPipeline::open(config, pipeline)?).await };
    let read = tokio::time::timeout(config.timing.limits.answer, reading).await;
    status.report(|reports| reports.held_replica = read.ok().and_then(Result::ok).flatten());
}

/// Runs a pipeline. If its source is a partition of a Kafka topic, runs it only while the consumer group assigns that
/// partition to this process.
async fn whenever_assigned(
    config: &Config,
    mut route: OpenPipeline,
    status: LiveStatus,
    leader: Option<LiveStatus>,
    stops: PipelineStopTokens,
) -> Result<()> {
    let Some(topic) = route.source.topic.clone() else {
        return run_pipeline(config, &mut route, status, leader, &stops).await;
    };
    let stop = stops.term.clone();
    // Connect before joining the consumer group. A process that cannot reach both sides must not get partitions.
    route.local.make()?;
    let connected = stop
        .run_until_cancelled(Box::pin(connect(&mut route, &status)))
        .await
        .transpose();
    // If another process owns this folder, the folder must keep naming the sides of that process.
    if let (Ok(Some(())), Ok(Some(_ownership))) =
        (&connected, pipeline_ownership::acquire(&route.local))
    {
        route.local.save_sides(&route.sides());
    }
    let mut ended = connected.map(drop);
    // Join even after an error: the streams of other slices may have joined, and must leave with this one.
    let mut member = ConsumerGroupMember::join(topic.as_ref(), &status, stop.clone())?;
    while ended.is_ok() && member.wait().await {
        let assigned = PipelineStopTokens {
            term: stop.child_token(),
            ..stops.clone()
        };
        // The consumer group has revoked the previous owner's partition, so take over without waiting.
        ended = member
            .run(
                &assigned.term,
                Box::pin(run_pipeline(
                    &config.taking_over(),
                    &mut route,
                    status.clone(),
                    None,
                    &assigned,
                )),
            )
            .await;
    }
    member.leave(ended.is_err()).await;
    ended
}

async fn run_pipeline(
    config: &Config,
    route: &mut OpenPipeline,
    status: LiveStatus,
    leader: Option<LiveStatus>,
    stops: &PipelineStopTokens,
) -> Result<()> {
    let id = route.id.clone();
    let named = |error: Error| {
        if config.names().len() > 1 {
            error.about(&id)
        } else {
            error
        }
    };
    let ownership = match pipeline_builder::own(&route.local, &status, &stops.term).await {
        Ok(ownership) => ownership,
        Err(error) if error.kind() == ErrorKind::Stopped => return Ok(()),
        Err(error) => return Err(named(error)),
    };
    route.local.save_end_reason("");
    source_readers::remove_old_journals(config, &route.pipeline);
    scratch_folder::remove_abandoned(&route.local);

    let halt = stops.term.child_token();
    let (requests, mut repairs) = mpsc::channel(1);
    let control = ControlSocketServer::bind(&route.local)?;
    let router = router(route, &status, requests);

    let work = async {
        let ready = async {
            Box::pin(connect(route, &status)).await?;
            route.local.save_sides(&route.sides());
            if !route.pipeline.is_reversed() {
                let backend = route.pipeline.src.backend().to_string();
                route.local.note(|state| {
                    state.src_backend = backend;
                    state.copied_dataset = Some(route.pipeline.src.dataset());
                });
            }
            let is_led = follow_leader(leader.as_ref(), &status).await;
            // An outage at this moment is one for the pipeline to sit out.
            Result::Ok((is_led, matches!(inspect(route).await, Ok(None))))
        };
        let Some((is_led, is_new)) = halt.run_until_cancelled(ready).await.transpose()? else {
            return Ok(());
        };

        if is_new || config.permissions.replace_copy {
            ca_pins::forget(&route.local);
        }
        if is_new {
            route.local.forget_complete();
            route.local.save_differences(&route.sides(), None);
            route.local.note(|state| state.found = None);
        }

        let mut pipeline = pipeline_builder::pipeline(
            route,
            config,
            ownership.owner().clone(),
            status.clone(),
            halt.clone(),
        );
        pipeline.settings.permissions.takeover |= is_led || route.takes_over;
        let running = Box::pin(compatibility::with_warnings(
            route,
            &status,
            Box::pin(pipeline.run(&mut repairs)),
        ));
        let running = saving_progress(config, route, &status, running);
        let (result, opposed) =
            halt_on(loop_detection::wait_for_opposite(route), &halt, running).await;
        let result = opposed.map_or(result, Err);

        // Otherwise a command is waiting, or the pipeline is about to go on.
        if result.is_err() || stops.process.is_cancelled() {
            leave(route).await;
        }
        result
    };

    // A backlog before a slow replica must not keep a command waiting. To give it up is as safe as a crash.
    let out_of_patience = async {
        stops.term.cancelled().await;
        tokio::time::sleep(config.timing.limits.owner_watch).await;
        !stops.process.is_cancelled()
    };
    let work = async {
        tokio::select! {
        ended = Box::pin(work) => ended,
        true = out_of_patience => Ok(()),
        }
    };
    control.during(router, Box::pin(work)).await.map_err(named)
}

/// Stands by until this process owns the cluster's state, so that one process owns all of a
/// cluster. Returns false if there is no such pipeline, or if it has failed.
async fn follow_leader(leader: Option<&LiveStatus>, status: &LiveStatus) -> bool {
    let Some(leader) = leader else { return false };
    loop {
        let EngineStatus {
            progress, epoch, ..
        } = leader.get();
        let phase = progress.phase;
        match phase {
            PipelinePhase::Passive => status.show(phase, progress.reason),
            _ => status.show(PipelinePhase::Starting, None),
        }

        match phase {
            PipelinePhase::Stopped => return false,
            _ if epoch > 0 => return true,
            _ => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

/// Cleans up at the source before the process stops, if the source answers at once.
async fn leave(route: &OpenPipeline) {
    let Some(slot) = &route.source.slot else {
        return;
    };
    if let Ok(Err(error)) = tokio::time::timeout(route.timing.limits.leave, slot.leave()).await {
        tracing::debug!(%error, "cleaning up at the source failed; the source stays as it is");
    }
}

/// Runs `pipeline`, and watches its replica. Every second, saves the time up to which the copy is complete; `promote`
/// shows that time if the source is lost. A pipeline that writes to a topic also publishes its lag in the topic. A
/// pipeline that reads a topic reads this published lag, and adds it to its own lag.
async fn saving_progress<T>(
    config: &Config,
    route: &OpenPipeline,
    status: &LiveStatus,
    pipeline: impl Future<Output = T>,
) -> T {
    let applied = &route.source.topic;
    let filled = &route.sink.topic;
    let note = async {
        let mut is_noted = false;
        loop {
            if let Some(topic) = applied {
                status.engine().note_source_delay(topic.delay(wall_clock()));
            }
            tokio::time::sleep(route.timing.periods.tick).await;
            let status = status.get();
            if let (Some(complete), true) = (
                status.complete_in_all(),
                status.progress.consistent && !status.has_doubtful_login(),
            ) {
                route
                    .local
                    .save_complete(complete, &status.progress.frontier);
                if !std::mem::replace(&mut is_noted, true) {
                    route.local.note(|state| state.replicated = route.sides());
                }
                filled.iter().for_each(|topic| {
                    topic.publish(status.progress.lag.unwrap_or_default(), complete)
                });
            }
        }
    };
    tokio::select! {
        biased;
        // First, so that the time is saved before the pipeline acts on it.
        never = clock_skew_repair::watch(route, status) => never,
        result = pipeline => {
            let status = status.get();
            let is_whole = status.is_settled
                && was_consistent(&status.progress.frontier)
                && !status.has_doubtful_login();
            if let Some(complete) = status.complete_in_all().filter(|_| is_whole) {
                route.local.save_complete(complete, &status.progress.frontier);
            }
            result
        }
        never = note => never,
        never = Box::pin(crate::pipeline::tamper_alarm::watch(route, status)) => never,
        never = Box::pin(drift_monitor::watch(config, route, status)) => never,
    }
}

/// Asks both sides for their identity.
///
/// Retries if a side does not answer: this machine may boot before the servers do, and not every service manager
/// restarts a process forever. Retries a refusal only if the pipeline has connected to the same sides before, on any
/// machine: an operator is then probably changing passwords, or a disk is missing, and the backup must go on (P16).
async fn connect(route: &mut OpenPipeline, status: &LiveStatus) -> Result<()> {
    let mut tried = 0_u32;
    let mut has_connected = route.local.sides() == route.sides();
    loop {
        let connected = waiting("the source and the destination to answer", route.connect()).await;
        status.update_progress(|progress| {
            progress.reason = connected
                .as_ref()
                .err()
                .map(|error| StatusReason::Failed(error.to_string()));
        });
        if !has_connected && matches!(&connected, Err(error) if error.kind() == ErrorKind::Refused)
        {
            let backup = route.pipeline.backup.as_ref();
            let places = [&route.source.place, &route.sink.place];
            let limit = route.timing.limits.request;
            has_connected = exit_policy::find_trace_in_backup(backup, &places, limit).await
                == PipelineTrace::Found;
        }

        let error = match connected {
            Err(error)
                if error.kind().is_transient()
                    || (has_connected && error.kind().is_recoverable()) =>
            {
                error
            }
            Err(error) => return Err(error),
            Ok(()) => {
                if tried > 0 {
                    tracing::info!(pipeline = %route.id, "the source and the destination are now reachable");
                }
                return Ok(());
            }
        };
        if tried.is_multiple_of(LOG_EVERY) {
            let id = &route.id;
            tracing::warn!(
                pipeline = %id, %error,
                "the source or the destination does not answer, or refuses driftless; retrying every few seconds"
            );
        }
        tried = tried.wrapping_add(1);
        tokio::time::sleep(route.timing.periods.retry).await;
    }
}

/// Returns the routes of the control socket. `requests` takes requests for a repair.
fn router(
    route: &OpenPipeline,
    status: &LiveStatus,
    requests: mpsc::Sender<RepairRequest>,
) -> axum::Router {
    let source = Arc::clone(&route.source.source);
    let head = move || async move {
        control_socket::answer(source.head().await.map(|head| remote_head::to_json(&head)))
    };
    let repair = move || async move {
        control_socket::answer(
            repair(&requests)
                .await
                .map(|tally| json!({ "repaired": tally.repaired() })),
        )
    };
    let quiet = {
        let status = status.clone();
        let period = route.timing.periods.quiet;
        move || async move { axum::Json(is_quiet(&status, period).await) }
    };
    control_socket::router(status.clone())
        .route(ControlRequest::Quiet.path(), get(quiet))
        .route(ControlRequest::Head.path(), get(head))
        .route(ControlRequest::Repair.path(), post(repair))
}

/// Waits until the stream has shown a `period` without a change that ends now or later. Returns false as soon as it brings
/// one, or proves nothing.
async fn is_quiet(status: &LiveStatus, period: Duration) -> bool {
    let Some(since) = status.get().quiet_since else {
        return false;
    };
    let until = wall_clock().max(since.saturating_add_unsigned(period.as_micros() as u64));

    loop {
        let status = status.get();
        // The head of a polled source is an estimate.
        let is_evidence = status.progress.consistent
            && status.feed.is_none()
            && status.progress.problem.is_none()
            && !status.has_doubtful_login();
        if !is_evidence || status.quiet_since != Some(since) {
            return false;
        }
        if status.complete_in_all() >= Some(until) {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn repair(requests: &mpsc::Sender<RepairRequest>) -> Result<ComparisonCounts> {
    let (asked, answer) = oneshot::channel();
    let gone = || Error::transient(REPAIR_STOPPED);
    requests.send(asked).await.map_err(|_| gone())?;
    answer.await.map_err(|_| gone())?
}
