//! The loop of `run`: observe, resolve, and do what the topology asks, until that changes.
//!
//! Each such stretch is a *term*. It opens its pipelines anew, as a new process would, so nothing
//! of one direction survives into the next. The controller never promotes, and overwrites nothing
//! but a replica.
//!
//! A failed pipeline is tried again in a later term. Only [`exit_policy`] lets an error end the loop.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::backoff;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::TopicPartition;
use driftless_engine::engine_status::{LoginProbeStatus, PipelinePhase};
use driftless_engine::pipeline_gauges;
use driftless_engine::status_reason::StatusReason;
use driftless_lifecycle::{
    ConfiguredSite, LifecycleCommand, Refusal, ReplicationDirection, SiteRecordReading, TimelineId,
    TopologyCertainty, TransitionAction,
};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::config::{Config, PipelineConfig};
use crate::daemon::exit_policy::{self, ProcessStage};
use crate::daemon::pipeline_failures::{PipelineFailures, log_failure};
use crate::daemon::pipeline_runner::{OpenedPipelines, PipelineRoster, PipelineRosterEntry};
use crate::daemon::primary_without_replica;
use crate::daemon::verdict_monitor::ProtectionMonitor;
use crate::pipeline::command_lock;
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::pipeline_builder::PipelineStopTokens;
use crate::sites::cluster_sites::ClusterSites;
use crate::sites::observe::{ClusterView, CommandEvidence};
use crate::sites::replication_direction::{self, ClusterDirections};

/// How often to look for a command of this machine, and for a pipeline that has failed.
const POLL: Duration = Duration::from_millis(100);

/// LIMIT: the longest pause before a failed pipeline is tried again. Each try interrupts the others.
const LONGEST_PAUSE: Duration = Duration::from_secs(600);

/// LIMIT: if all pipelines have failed, the longest pause is this many `TaskPeriods::retry`: a minute.
const RETRIES_IN_LONGEST_PAUSE: u32 = 12;

/// What the log says when `run` has nothing left to replicate.
const STAYS_UP: &str = "a pipeline has stopped; driftless stays up, and keeps retrying";

/// What the controller does for one cluster during a term.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ControllerDuty {
    Replicate,
    /// Keeps the history and the backup of a primary that has no replica. Holds the reason.
    Protect(String),
    /// Does nothing until an operator has decided. Holds the reason.
    Wait(String),
    /// Leaves the cluster to a command of this machine.
    Yield,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct ClusterAssignment {
    duty: ControllerDuty,
    direction: ReplicationDirection,
}

/// The assignment of each of the controller's clusters.
#[derive(Clone)]
struct ControllerPlan {
    assignments: Vec<ClusterAssignment>,
    /// Whether no site that could be asked has yet to answer.
    is_confirmed: bool,
}

/// How a term has ended.
enum TermEnd {
    Next(ControllerPlan),
    /// The process was told to stop.
    Stopped,
    /// The process ends with this error.
    Fatal(Error),
}

/// Whom a plan asks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PlanInquiryScope {
    Brief,
    Sites,
    SitesAndBackup,
}

/// Runs the pipelines of one file.
pub(crate) struct DaemonController {
    written: Config,
    clusters: Vec<ClusterSites>,
    /// They outlive the terms, so that the terminal can show them.
    statuses: BTreeMap<String, LiveStatus>,
    roster: watch::Sender<PipelineRoster>,
    monitor: Arc<ProtectionMonitor>,
    stage: Mutex<ProcessStage>,
    /// How many terms have had a pipeline that failed, since all pipelines last followed their sources.
    failed_terms: Mutex<u32>,
    /// The assignments of the last term, if a pipeline has failed in it. A term with the same ones is a retry.
    failed_assignments: Option<Vec<ClusterAssignment>>,
    /// By cluster: a failback whose copy needs the operator's options, and why.
    refused_copies: Mutex<BTreeMap<String, (ReplicationDirection, String)>>,
}

impl DaemonController {
    /// Opens every pipeline, to find mistakes in the file. Connects to nothing.
    ///
    /// # Errors
    /// Config, for the first pipeline that cannot be opened.
    pub(crate) fn open(written: &Config) -> Result<Self> {
        let roster =
            OpenedPipelines::open(&Arc::new(written.clone()), &[], &mut LiveStatus::new)?.roster();
        let statuses = roster
            .entries
            .iter()
            .map(|entry| (entry.status.get().name, entry.status.clone()))
            .collect();
        let roster = watch::Sender::new(roster);

        Ok(Self {
            written: written.clone(),
            clusters: ClusterSites::all(written)?,
            statuses,
            monitor: ProtectionMonitor::new(written, roster.subscribe()),
            roster,
            stage: Mutex::new(ProcessStage::Starting),
            failed_terms: Mutex::default(),
            failed_assignments: None,
            refused_copies: Mutex::default(),
        })
    }

    /// Returns the pipelines of the current term, whenever it is asked.
    pub(crate) fn roster(&self) -> watch::Receiver<PipelineRoster> {
        self.roster.subscribe()
    }

    /// Returns what judges these pipelines.
    pub(crate) fn monitor(&self) -> Arc<ProtectionMonitor> {
        Arc::clone(&self.monitor)
    }

    /// Runs terms until `stop` is cancelled.
    ///
    /// # Errors
    /// One that [`exit_policy`] finds fatal, or that prevents a clean stop.
    pub(crate) async fn run(mut self, stop: &CancellationToken) -> Result<()> {
        // A restart must not wait for a lost source. A new machine knows nothing, and must ask.
        let is_restart = self
            .clusters
            .iter()
            .all(|sites| !sites.state_dir.sides().is_empty());
        let inquiry = if is_restart && !self.written.permissions.replace_copy {
            PlanInquiryScope::Brief
        } else {
            PlanInquiryScope::SitesAndBackup
        };

        if !is_restart {
            // The pipeline and its monitors will ask the source at the same time.
            for source in self
                .clusters
                .iter()
                .flat_map(|sites| &sites.backends[ConfiguredSite::Src])
            {
                source.endpoint.inspector.open_ahead(2);
            }
        }
        let mut next = stop.run_until_cancelled(self.plan(inquiry, None)).await;
        while let Some(plan) = next {
            if stop
                .run_until_cancelled(self.until_backups_are_borrowed(false))
                .await
                .is_none()
            {
                break;
            }
            next = match Box::pin(self.term(&plan, stop)).await {
                Ok(TermEnd::Next(next)) => Some(next),
                Ok(TermEnd::Stopped) => None,
                Ok(TermEnd::Fatal(error)) => return Err(error),
                Err(error) if stop.is_cancelled() => return Err(error),
                Err(error) => stop
                    .run_until_cancelled(Box::pin(self.outlast(&plan, error)))
                    .await
                    .transpose()?,
            };

            // These options were meant for what the operator saw at the start.
            self.written.permissions.takeover = false;
            self.written.permissions.replace_copy = false;
            self.written.permissions.overwrite_live_cluster = false;

            if let Some(next) = &next {
                stop.run_until_cancelled(self.let_failback_begin(&plan, next))
                    .await;
            }
        }
        Ok(())
    }

    /// Shows the `error` that has kept a term from running, and returns the next plan after a pause.
    ///
    /// # Errors
    /// That error, if it is fatal.
    async fn outlast(&self, plan: &ControllerPlan, error: Error) -> Result<ControllerPlan> {
        let reason = Some(StatusReason::Failed(error.to_string()));
        let is_news = self
            .statuses
            .values()
            .map(LiveStatus::get)
            .any(|view| view.progress.reason != reason);

        let errors = [error];
        let is_fatal = self.find_fatal_error(plan, &errors).await.is_some();
        let [error] = errors;
        if is_fatal {
            return Err(error);
        }

        if is_news {
            log_failure(&error, STAYS_UP);
        }
        for (name, status) in &self.statuses {
            status.show(PipelinePhase::Stopped, reason.clone());
            pipeline_gauges::status(&pipeline_gauges::PipelineGauges::new(name), &status.get());
        }
        sleep(self.written.timing.periods.retry).await;
        Ok(self.plan(PlanInquiryScope::Sites, Some(plan)).await)
    }

    /// Returns the index of the one of `errors` that ends the process, if there is one.
    async fn find_fatal_error(&self, plan: &ControllerPlan, errors: &[Error]) -> Option<usize> {
        self.note_stage(plan);
        let stage = *self.stage.lock();
        let config = Arc::clone(&self.roster.borrow().config);

        let fatal = Box::pin(exit_policy::find_fatal_error(&config, stage, errors)).await;
        if fatal.is_none() {
            *self.stage.lock() = ProcessStage::Established;
        }
        fatal
    }

    /// Ends the start if a pipeline has made progress, or if a cluster waits for an operator or a command.
    fn note_stage(&self, plan: &ControllerPlan) {
        let is_idle = plan
            .assignments
            .iter()
            .any(|one| one.duty != ControllerDuty::Replicate);
        let has_worked = self.statuses.values().map(LiveStatus::get).any(|status| {
            status.progress.complete.is_some() || !status.progress.frontier.is_empty()
        });
        if is_idle || has_worked {
            *self.stage.lock() = ProcessStage::Established;
        }
    }

    /// Carries out `plan`, until there is a reason for another.
    ///
    /// # Errors
    /// If the pipelines cannot be started or closed. Their own failures end a term in other ways.
    async fn term(&mut self, plan: &ControllerPlan, stop: &CancellationToken) -> Result<TermEnd> {
        let mut plan = plan.clone();
        let mut locks = Vec::new();
        for (sites, assignment) in self
            .clusters
            .iter()
            .zip(&mut plan.assignments)
            .filter(|(_, one)| one.duty != ControllerDuty::Yield)
        {
            match command_lock::begin_term(&sites.state_dir)? {
                Some(lock) => locks.push(lock),
                None => assignment.duty = ControllerDuty::Yield,
            }
        }
        let plan = &plan;

        for (sites, assignment) in self.clusters.iter().zip(&plan.assignments) {
            if assignment.duty == ControllerDuty::Replicate {
                self.refused_copies.get_mut().remove(sites.name());
            }
        }

        let stops = PipelineStopTokens::below(stop);
        let (mut pipelines, idle) = self.open_term(plan)?;
        let running: Vec<_> = pipelines.statuses();
        let failures = pipelines.report_failures();
        if self.is_retry(plan) && *self.stage.get_mut() == ProcessStage::Established {
            failures.confirm_staying_up();
        }

        let replicating = async {
            let ended = pipelines.run(&stops).await;
            if ended.is_err() {
                stops.term.cancel();
            }
            ended
        };
        let protecting = join_all(
            self.assigned(plan)
                .filter(|(_, one)| matches!(one.duty, ControllerDuty::Protect(_)))
                .map(|(sites, one)| {
                    Box::pin(primary_without_replica::protect(
                        &self.written,
                        sites,
                        one.direction,
                        &idle,
                        &stops.term,
                    ))
                }),
        );
        let watching = async {
            let next = stops
                .term
                .run_until_cancelled(Box::pin(self.watch(plan, &running, failures)))
                .await;
            let has_failure = running.iter().any(has_stopped);
            stops.term.cancel();
            (next, has_failure)
        };
        let (ended, _, (next, has_failure)) =
            tokio::join!(Box::pin(replicating), protecting, watching);
        drop(locks);
        self.note_stage(plan);
        let has_moved = self.has_moved();
        if has_moved {
            self.reconnect()?;
        }
        let failed_terms = self.failed_terms.get_mut();
        *failed_terms = if has_failure { *failed_terms + 1 } else { 0 };
        self.failed_assignments = (has_failure && !has_moved).then(|| plan.assignments.clone());

        match next {
            _ if stop.is_cancelled() => ended.map(|()| TermEnd::Stopped),
            // The other server may have other records.
            _ if has_moved => Ok(TermEnd::Next(ControllerPlan {
                is_confirmed: false,
                ..plan.clone()
            })),
            Some(end) => Ok(end),
            None => ended.map(|()| TermEnd::Next(plan.clone())),
        }
    }

    fn is_retry(&self, plan: &ControllerPlan) -> bool {
        self.failed_assignments.as_ref() == Some(&plan.assignments)
    }

    /// Opens the pipelines that replicate, and shows all. Also returns the statuses of the others.
    fn open_term(&mut self, plan: &ControllerPlan) -> Result<(OpenedPipelines, Vec<LiveStatus>)> {
        let idle: BTreeMap<_, _> = self
            .assigned(plan)
            .filter(|(_, one)| one.duty != ControllerDuty::Replicate)
            .map(|(sites, one)| (sites.name().to_owned(), one.clone()))
            .collect();
        let directions: ClusterDirections = self
            .assigned(plan)
            .filter(|(_, one)| one.duty == ControllerDuty::Replicate)
            .map(|(sites, one)| (sites.name().to_owned(), one.direction))
            .collect();

        let mut config = replication_direction::apply(&self.written, &directions)?;
        let mut resting = Vec::new();
        for pipeline in config
            .pipelines
            .extract_if(.., |one| idle.contains_key(one.cluster_name()))
        {
            let own = ClusterSites::open(
                &self.written,
                &PipelineConfig {
                    leader: None,
                    ..pipeline.clone()
                },
            )?;
            let sides = ConfiguredSite::BOTH.map(|site| own.pair.addresses[site].clone());
            resting.push((
                TopicPartition::pipeline(&pipeline.name).to_owned(),
                sides,
                pipeline.lag_budget,
                &idle[pipeline.cluster_name()],
            ));
        }
        resting.dedup_by(|one, other| one.0 == other.0);
        config.object_pipelines.retain(|pipeline| {
            let assignment = self
                .written
                .cluster_of_objects(pipeline)
                .and_then(|cluster| idle.get(cluster));
            let sides = [pipeline.src.to_string(), pipeline.dst.to_string()];
            resting.extend(
                assignment.map(|one| (pipeline.name.clone(), sides, pipeline.lag_budget, one)),
            );
            assignment.is_none()
        });

        let is_retry = self.is_retry(plan);
        let mut fresh_status = |name: &str| {
            let status = self
                .statuses
                .entry(name.to_owned())
                .or_insert_with(|| LiveStatus::new(name));
            if is_retry {
                status.reset_for_retry();
            } else {
                status.reset();
            }
            status.clone()
        };
        let pipelines = OpenedPipelines::open(&Arc::new(config), &[], &mut fresh_status)?;

        let mut roster = pipelines.roster();
        let mut statuses = Vec::new();
        for (name, mut sides, lag_budget, assignment) in resting {
            let status = fresh_status(&name);
            show(assignment, &status);
            if assignment.direction.source == ConfiguredSite::Dst {
                sides.reverse();
            }
            statuses.push(status.clone());
            roster.entries.push(PipelineRosterEntry {
                status,
                lag_budget,
                sides,
            });
        }
        // The partitions of a topic have no part in a term that does not read it.
        for (name, status) in &self.statuses {
            if roster
                .entries
                .iter()
                .all(|entry| entry.status.get().name != *name)
            {
                status.reset();
                status.show(PipelinePhase::Passive, None);
                pipeline_gauges::status(&pipeline_gauges::PipelineGauges::new(name), &status.get());
            }
        }
        self.roster.send_replace(roster);

        for (pipeline, assignment) in &idle {
            match &assignment.duty {
                ControllerDuty::Protect(why) | ControllerDuty::Wait(why) => {
                    tracing::warn!(pipeline, "not replicating: {why}")
                }
                _ => tracing::info!(
                    pipeline,
                    "pausing while a command of this machine works on the cluster"
                ),
            }
        }
        Ok((pipelines, statuses))
    }

    /// Waits for a reason to end the term.
    async fn watch(
        &self,
        plan: &ControllerPlan,
        running: &[LiveStatus],
        failures: PipelineFailures,
    ) -> TermEnd {
        let command = async {
            while self
                .assigned(plan)
                .all(|(sites, one)| self.is_yielding(sites) == (one.duty == ControllerDuty::Yield))
            {
                sleep(POLL).await;
            }
        };

        let moved = async {
            while !self.has_moved() {
                sleep(POLL).await;
            }
        };
        tokio::select! {
            () = moved => TermEnd::Next(plan.clone()),
            () = self.until_backups_are_borrowed(true) => {
                tracing::info!("pausing while a command of this machine restores the cluster");
                TermEnd::Next(plan.clone())
            }
            () = command => TermEnd::Next(self.plan(PlanInquiryScope::Brief, Some(plan)).await),
            end = Box::pin(self.watch_pipelines(plan, running, failures)) => end,
        }
    }

    /// Waits until a command has a pipeline that only fills a backup, or until none has.
    async fn until_backups_are_borrowed(&self, are_borrowed: bool) {
        while command_lock::folders_of_backups(&self.written)
            .any(|folder| command_lock::is_held(&folder))
            != are_borrowed
        {
            sleep(POLL).await;
        }
    }

    /// Waits until the topology changes, a failed pipeline is due for a retry, or a failure is fatal.
    async fn watch_pipelines(
        &self,
        plan: &ControllerPlan,
        running: &[LiveStatus],
        mut failures: PipelineFailures,
    ) -> TermEnd {
        let mut longest_pause = LONGEST_PAUSE;
        loop {
            let mut errors = tokio::select! {
                biased;
                errors = failures.until_all_failed() => errors,
                next = self.watch_topology(plan, running, longest_pause) => return TermEnd::Next(next),
            };
            let last = errors.len() - 1;

            if let Some(next) = Box::pin(self.explain(plan, &errors[0])).await {
                log_failure(&errors[last], "a pipeline has stopped");
                return TermEnd::Next(next);
            }
            if let Some(fatal) = self.find_fatal_error(plan, &errors).await {
                if fatal != last {
                    log_failure(&errors[last], "a pipeline has stopped");
                }
                return TermEnd::Fatal(errors.swap_remove(fatal));
            }

            log_failure(&errors[last], STAYS_UP);
            failures.confirm_staying_up();
            longest_pause = self.written.timing.periods.retry * RETRIES_IN_LONGEST_PAUSE;
        }
    }

    /// A running pipeline asks its destination itself, so a healthy cluster costs no request here.
    async fn watch_topology(
        &self,
        plan: &ControllerPlan,
        running: &[LiveStatus],
        longest_pause: Duration,
    ) -> ControllerPlan {
        let periods = self.written.timing.periods;
        let is_idle = plan
            .assignments
            .iter()
            .any(|one| one.duty != ControllerDuty::Replicate);
        let mut inquiry = if plan.is_confirmed {
            PlanInquiryScope::Sites
        } else {
            PlanInquiryScope::SitesAndBackup
        };
        let mut is_confirmed = plan.is_confirmed;
        let mut retry_at = None;

        loop {
            sleep(periods.tick).await;
            if running.iter().all(is_following) {
                *self.failed_terms.lock() = 0;
            }
            if retry_at.is_none() && running.iter().any(has_stopped) {
                let pause = backoff::pause(periods.retry, longest_pause, *self.failed_terms.lock());
                retry_at = Some(Instant::now() + pause);
            }
            // A pipeline that waits for a site, or for an operator, may point the wrong way by now.
            let is_stuck = running.iter().any(|status| {
                let status = status.get();
                status.progress.phase == PipelinePhase::Held || !status.stall.is_zero()
            });
            if is_confirmed && !is_idle && !is_stuck && retry_at.is_none() {
                continue;
            }

            let next = self.plan(inquiry, Some(plan)).await;
            if next.assignments != plan.assignments
                || retry_at.is_some_and(|at| at <= Instant::now())
            {
                return next;
            }
            is_confirmed |= next.is_confirmed;
            inquiry = PlanInquiryScope::Sites;
            sleep(if is_idle { periods.tick } else { periods.guard }).await;
        }
    }

    /// Returns the next plan, if a command is why the pipelines of `plan` have ended with `error`, or a server that has moved.
    async fn explain(&self, plan: &ControllerPlan, error: &Error) -> Option<ControllerPlan> {
        if self.has_moved() {
            return Some(plan.clone());
        }

        if error.kind() == ErrorKind::Fenced {
            for (sites, one) in self.assigned(plan) {
                if sites
                    .is_borrowed(one.direction.source.other())
                    .await
                    .unwrap_or_default()
                {
                    return Some(self.plan(PlanInquiryScope::Brief, Some(plan)).await);
                }
            }
        }

        if error.kind() == ErrorKind::Config {
            for (sites, one) in self.clusters.iter().zip(&plan.assignments) {
                if one.duty == ControllerDuty::Replicate
                    && one.direction.timeline != TimelineId::INITIAL
                    && is_unclaimed(sites, one.direction).await
                {
                    let refused = (one.direction, error.to_string());
                    self.refused_copies
                        .lock()
                        .insert(sites.name().to_owned(), refused);
                }
            }
        }

        for inquiry in [PlanInquiryScope::Brief, PlanInquiryScope::Sites] {
            let next = self.plan(inquiry, Some(plan)).await;
            if next.assignments != plan.assignments {
                return Some(next);
            }
        }
        None
    }

    /// Gives a `failback` on another machine the time to claim the pipelines: it has the operator's
    /// options, and reports what it replaces. If it has died, this process does its work.
    async fn let_failback_begin(&self, ended: &ControllerPlan, next: &ControllerPlan) {
        let timing = self.written.timing;
        for ((sites, before), after) in self.assigned(ended).zip(&next.assignments) {
            if matches!(
                before.duty,
                ControllerDuty::Protect(_) | ControllerDuty::Wait(_)
            ) && after.duty == ControllerDuty::Replicate
            {
                let claimed = async {
                    while is_unclaimed(sites, after.direction).await {
                        sleep(timing.periods.tick).await;
                    }
                };
                drop(tokio::time::timeout(timing.limits.takeover, claimed).await);
            }
        }
    }

    async fn plan(
        &self,
        inquiry: PlanInquiryScope,
        current: Option<&ControllerPlan>,
    ) -> ControllerPlan {
        let assign = |(index, sites)| {
            let current = current.map(|plan: &ControllerPlan| &plan.assignments[index]);
            Box::pin(self.assign(sites, inquiry, current))
        };
        let all = join_all(self.clusters.iter().enumerate().map(assign)).await;

        ControllerPlan {
            is_confirmed: all.iter().all(|(_, is_confirmed)| *is_confirmed),
            assignments: all.into_iter().map(|(assignment, _)| assignment).collect(),
        }
    }

    /// Observes one cluster. Also returns whether that has left no site to be asked.
    async fn assign(
        &self,
        sites: &ClusterSites,
        inquiry: PlanInquiryScope,
        current: Option<&ClusterAssignment>,
    ) -> (ClusterAssignment, bool) {
        if self.is_yielding(sites) {
            let direction = current.map_or_else(|| sites.cached_direction(), |one| one.direction);
            return (
                ClusterAssignment {
                    duty: ControllerDuty::Yield,
                    direction,
                },
                true,
            );
        }

        let mut view = match inquiry {
            PlanInquiryScope::Brief => sites.observe_briefly().await,
            PlanInquiryScope::Sites => sites.observe_sites().await,
            PlanInquiryScope::SitesAndBackup => sites.observe().await,
        };
        let assignment = self.decide(&mut view).await;
        let assignment = assignment.unwrap_or_else(|error| ClusterAssignment {
            duty: ControllerDuty::Wait(error.to_string()),
            direction: view.topology.direction(),
        });
        let topology = &view.topology;
        let is_confirmed = ConfiguredSite::BOTH
            .iter()
            .all(|site| *topology.reading(*site) != SiteRecordReading::Unreachable);

        // A replica that does not answer is an outage, which its pipeline sits out.
        let outlasting = current.filter(|one| {
            one.duty == ControllerDuty::Replicate
                && one.direction.timeline == topology.timeline().id()
                && topology.certainty() == TopologyCertainty::Unconfirmed
                && !topology.reading(one.direction.source.other()).is_answer()
                && !matches!(assignment.duty, ControllerDuty::Wait(_))
        });
        (outlasting.cloned().unwrap_or(assignment), is_confirmed)
    }

    async fn decide(&self, view: &mut ClusterView) -> Result<ClusterAssignment> {
        let name = view.sites.name().to_owned();
        let actions = match view
            .verdict(LifecycleCommand::Run, CommandEvidence::default())
            .await?
        {
            Ok(actions) => actions,
            // The pipeline makes the same refusal before it writes, and its backup outlives that.
            Err(Refusal::ForeignPrimary(_))
                if view.sites.cached_direction().source == ConfiguredSite::Src =>
            {
                return Ok(ClusterAssignment {
                    duty: ControllerDuty::Replicate,
                    direction: view.sites.cached_direction(),
                });
            }
            Err(refusal) => {
                view.remember()?;
                let duty = ControllerDuty::Wait(view.error(&refusal).to_string());
                return Ok(ClusterAssignment {
                    duty,
                    direction: view.topology.direction(),
                });
            }
        };
        view.record_all(&actions).await?;
        view.remember()?;

        let (source, obstacle) = match actions.last() {
            Some(TransitionAction::ReplicateTo(ConfiguredSite::Dst)) => (ConfiguredSite::Src, None),
            Some(TransitionAction::ReplicateTo(ConfiguredSite::Src)) => (
                ConfiguredSite::Dst,
                replication_direction::refuse_one_way_cluster(&self.written, &name).err(),
            ),
            Some(TransitionAction::Protect(primary)) => {
                (*primary, Some(why_no_replica(view, primary.other())))
            }
            _ => {
                return Err(Error::bug(
                    "cannot run a pipeline: the life cycle has no work for it",
                ));
            }
        };
        let direction = view.topology.direction_from(source);
        // A cluster that was promoted or restored is no first start.
        if direction.timeline != TimelineId::INITIAL {
            *self.stage.lock() = ProcessStage::Established;
        }
        let refused_copy = self.refused_copies.lock().get(&name).cloned();
        let duty = match (obstacle, refused_copy) {
            (Some(error), _) => ControllerDuty::Protect(error.to_string()),
            (None, Some((refused, why)))
                if refused == direction && is_unclaimed(&view.sites, direction).await =>
            {
                ControllerDuty::Protect(format!(
                    "{}. Its copy was refused: {why}",
                    view.error(&Refusal::NoReplica(source.other()))
                ))
            }
            (None, _) => ControllerDuty::Replicate,
        };
        Ok(ClusterAssignment { duty, direction })
    }

    fn has_moved(&self) -> bool {
        self.statuses.values().any(|status| {
            status.engine().read(|status| {
                [&status.source_login, &status.sink_login].contains(&&LoginProbeStatus::Moved)
            })
        })
    }

    /// Closes the connections that outlive a term.
    fn reconnect(&mut self) -> Result<()> {
        for pipeline in self.written.sources() {
            pipeline.src.close_idle();
            pipeline.dst.inspect(|dst| dst.close_idle());
        }
        self.clusters = ClusterSites::all(&self.written)?;
        Ok(())
    }

    fn is_yielding(&self, sites: &ClusterSites) -> bool {
        command_lock::is_held(&sites.state_dir)
    }

    fn assigned<'a>(
        &'a self,
        plan: &'a ControllerPlan,
    ) -> impl Iterator<Item = (&'a ClusterSites, &'a ClusterAssignment)> {
        self.clusters.iter().zip(&plan.assignments)
    }
}

/// Says that `site` does not follow the primary. Adds what a person must mend there first, such as a newer format.
fn why_no_replica(view: &ClusterView, site: ConfiguredSite) -> Error {
    let no_replica = view.error(&Refusal::NoReplica(site));
    match view.require_answer(site) {
        Err(error) if error.kind() == ErrorKind::Config => {
            Error::config(format!("{no_replica}. But {site} cannot be used: {error}"))
        }
        _ => no_replica,
    }
}

/// Whether the replica of `direction` answers that no copy has begun there.
async fn is_unclaimed(sites: &ClusterSites, direction: ReplicationDirection) -> bool {
    matches!(
        sites.pipeline_owner(direction.source.other()).await,
        Ok(None)
    )
}

fn is_following(status: &LiveStatus) -> bool {
    status.get().progress.phase == PipelinePhase::Following
}

fn has_stopped(status: &LiveStatus) -> bool {
    status.get().progress.phase == PipelinePhase::Stopped
}

/// Sets the status of a pipeline that does not replicate in this term.
fn show(assignment: &ClusterAssignment, status: &LiveStatus) {
    match &assignment.duty {
        ControllerDuty::Replicate => {}
        ControllerDuty::Protect(why) => {
            status.report(|reports| reports.lone_primary = Some(assignment.direction.source));
            status.update_progress(|progress| {
                progress.phase = PipelinePhase::Promoted;
                progress.problem = Some(why.clone());
            });
        }
        ControllerDuty::Wait(why) => {
            status.show(
                PipelinePhase::Stopped,
                Some(StatusReason::Problem(why.clone())),
            );
        }
        ControllerDuty::Yield => status.show(PipelinePhase::Passive, Some(StatusReason::Yielding)),
    }

    let status = status.get();
    pipeline_gauges::status(&pipeline_gauges::PipelineGauges::new(&status.name), &status);
}
