//! `failback`: makes the old backends the replica of the promoted ones. The next `promote` then goes back.
//!
//! 1. Ask both sides, and make every check that the pipelines would make.
//! 2. Save the old side, encrypted, and record that it is the replica.
//! 3. Replicate the state. While that goes on, fetch the audit events and the objects that only the old side has.
//! 4. Wait until all other replicas are complete too, and list what only the old side had.
//!
//! Invariant: every step may be repeated, and a second call does not turn the pipelines again.

mod late_data;
pub(crate) mod old_side;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::failpoint;
use driftless_core::live_cluster_guard::LiveClusterGuard as _;
use driftless_core::model::{
    BrakeHold, Checkpoint, DetectedDamage, FindingSeverity, TopicPartition,
};
use driftless_core::page_reader::any_row;
use driftless_core::telemetry::wait_registry::waiting;
use driftless_core::timing_settings::wall_clock;
use driftless_engine::engine_status::PipelinePhase;
use driftless_engine::preflight::holds_data;
use driftless_engine::preflight::preflight_refusals::refusals;
use driftless_lifecycle::{
    AdvisedCommand, ConfiguredSite, LifecycleCommand, TransitionAction, TransitionOverrides,
};
use jiff::Timestamp;
use serde::Serialize;

use self::old_side::SavedOldSide;
use crate::backup;
use crate::commands::promote::mark_primary::drop_slot;
use crate::config::{Config, PipelineConfig};
use crate::daemon::pipeline_runner::OpenedPipelines;
use crate::pipeline::command_lock::CommandLock;
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::pipeline_status::was_consistent;
use crate::pipeline::replaced_items::{self, OverwrittenItems};
use crate::pipeline::source_health::{SourceHealth, harm_since};
use crate::pipeline::{brake_hold, pipeline_builder, progress_probe};
use crate::pipeline_ownership;
use crate::recovery::execute::{PlanSteps, execute};
use crate::recovery::gather::replica_holds::find_removals;
use crate::recovery::gather::{damage_of_primary, find_deleted_keys};
use crate::sites::cluster_sites::ClusterSites;
use crate::sites::observe::{ClusterView, CommandEvidence};
use crate::sites::replication_direction::{self, ClusterDirections};
use crate::sites::site_records::release;
use crate::state_dir::StateDir;

/// What a failback did to one pipeline. Field names are stable: scripts read them.
#[derive(Clone, Debug, Serialize)]
pub struct FailbackReport {
    /// The pipeline's name.
    pub pipeline: String,
    /// The live backend.
    pub from: String,
    /// The replica.
    pub to: String,
    /// Whether the pipeline now runs from the file's `dst` to its `src`.
    pub reversed: bool,
    /// Whether another machine may have made a part of the copy. `lost` lacks what that has replaced.
    pub partly_elsewhere: bool,
    /// What the replica had, and the live backend has not.
    #[serde(flatten)]
    pub lost: OverwrittenItems,
    /// Where that is saved, and what the replica lacked.
    #[serde(flatten)]
    pub old_side: SavedOldSide,
}

/// Turns each promoted pipeline of `config`, and completes its new replica. Each reports to its status in `shown`.
///
/// # Errors
/// Config, if a pipeline was not promoted or cannot be reversed, and whatever refuses `run`. Transient, if a side does
/// not answer.
pub(crate) async fn failback(config: &Config, shown: &[LiveStatus]) -> Result<Vec<FailbackReport>> {
    let written = &config.without_captures()?;
    let mut turns = Vec::new();
    for sites in ClusterSites::all(written)? {
        let attempt = format!("fail back {}", sites.name());
        turns.push(
            Box::pin(ClusterFailback::plan(written, sites))
                .await
                .map_err(|error| with_rights(error).during(attempt))?,
        );
    }

    let directions = |source: fn(ConfiguredSite) -> ConfiguredSite| -> ClusterDirections {
        let one = |turn: &ClusterFailback| {
            (
                turn.view.sites.name().to_owned(),
                turn.view.topology.direction_from(source(turn.replica)),
            )
        };
        turns.iter().map(one).collect()
    };
    let before = replication_direction::apply(written, &directions(|replica| replica))?;
    let after = replication_direction::apply(written, &directions(ConfiguredSite::other))?;

    let mut routes = Vec::new();
    for pipeline in &after.pipelines {
        let route = OpenPipeline::open(&after, pipeline)?;
        let turn = turns.iter().find(|turn| turn.enrolls(pipeline));
        let check = || async {
            refuse_stale_topic(&route).await?;
            match turn {
                Some(turn) => Box::pin(turn.check(&before, &after, &route)).await,
                None => Ok(()),
            }
        };
        // Its "destination" may be the file's `src`.
        let attempt = format!("make {} the replica", route.sink.place);
        Box::pin(once_captured(&route, check))
            .await
            .map_err(|error| with_rights(error).during(attempt))?;
        routes.push(route);
    }

    let _lock = CommandLock::take(&after).await?;
    for turn in &turns {
        Box::pin(turn.save_old_side(written, &routes)).await?;
    }
    let mut late = Vec::new();
    for turn in &mut turns {
        late.extend(
            Box::pin(turn.carry_out(&before, &routes))
                .await
                .map_err(with_rights)?,
        );
        failpoint::reach("failback-turned");
    }

    let fetching = async {
        for (pipeline, promotion) in late {
            let status = status_of(shown, &pipeline.name);
            Box::pin(late_data::fetch_events(
                &before, pipeline, promotion, status,
            ))
            .await?;
        }
        let mut turned = turns.iter().filter(|turn| turn.is_copied_here());
        if let Some(promotion) = turned.next().map(ClusterFailback::promotion) {
            for pipeline in &before.object_pipelines {
                late_data::copy_objects(
                    &before,
                    pipeline,
                    promotion,
                    status_of(shown, &pipeline.name),
                )
                .await;
            }
        }
        Ok(())
    };
    let (leaders, followers): (Vec<_>, Vec<_>) = routes
        .iter()
        .partition(|route| route.pipeline.leader.is_none());
    let replicating = async {
        Box::pin(complete_replicas(&after, &leaders, shown, fetching)).await?;
        if followers.is_empty() {
            return Ok(());
        }
        let all = [&leaders[..], &followers].concat();
        Box::pin(complete_replicas(&after, &all, shown, async { Ok(()) })).await
    };
    let last_actions = Vec::from_iter(turns.iter().filter_map(|turn| turn.actions.last().cloned()));
    execute(
        &last_actions,
        &mut ReplicationSteps(Some(Box::pin(replicating))),
    )
    .await
    .map_err(with_rights)?;
    for turn in &turns {
        turn.note_other_copier().await?;
    }
    for pipeline in &after.object_pipelines {
        late_data::copy_objects(&after, pipeline, None, status_of(shown, &pipeline.name)).await;
    }

    let mut reports = Vec::new();
    for slices in after.replicas() {
        reports.push(Box::pin(report(&after, slices, &turns)).await?);
    }
    Ok(reports)
}

/// Returns the status for the next run of the pipeline `name`.
fn status_of(shown: &[LiveStatus], name: &str) -> LiveStatus {
    let found = shown.iter().find(|status| status.get().name == name);
    let status = found.cloned().unwrap_or_else(|| LiveStatus::new(name));
    status.reset();
    status
}

/// The last action of each plan. The clusters may share a journal, so the first one replicates them all.
struct ReplicationSteps<F>(Option<F>);

impl<F: Future<Output = Result<()>>> PlanSteps for ReplicationSteps<F> {
    async fn replicate(&mut self) -> Result<()> {
        match self.0.take() {
            Some(replicating) => replicating.await,
            None => Ok(()),
        }
    }
}

/// The failback of one cluster.
struct ClusterFailback {
    view: ClusterView,
    actions: Vec<TransitionAction>,
    replica: ConfiguredSite,
}

impl ClusterFailback {
    /// Finds out from the records which way the cluster turns. Only then can a pipeline be opened
    /// to compare the items, so [`ClusterFailback::check`] may still refuse.
    async fn plan(written: &Config, sites: ClusterSites) -> Result<Self> {
        let mut view = sites.observe().await;
        if let Some(primary) = view
            .topology
            .primary()
            .filter(|site| view.topology.is_promoted(*site))
        {
            if written.permissions.replace_copy
                && let Some(database) = &sites.backend(primary.other())?.endpoint.database
            {
                database.create().await?;
                view.refresh(primary.other()).await;
            }
            view.require_answer(primary.other())
                .map_err(offer_to_create)?;
        }

        let actions = decide(&view, written, None).await?;
        let Some(&TransitionAction::ReplicateTo(replica)) = actions.last() else {
            return Err(Error::bug("the life cycle names no replica"));
        };
        if replica == ConfiguredSite::Src {
            replication_direction::refuse_one_way_cluster(written, sites.name())?;
        }

        let turn = Self {
            view,
            actions,
            replica,
        };
        if turn.actions.len() > 1
            && written
                .pipelines
                .iter()
                .all(|one| TopicPartition::pipeline(&one.name) != sites.name())
        {
            return Err(Error::config("the chosen pipelines follow that one")
                .with_remedy("Turn the cluster", AdvisedCommand::Failback.to_string()));
        }
        Ok(turn)
    }

    /// Whether `pipeline` belongs to this cluster, and its old side is yet to become a replica.
    fn enrolls(&self, pipeline: &PipelineConfig) -> bool {
        pipeline.cluster_name() == self.view.sites.name()
            && self
                .actions
                .contains(&TransitionAction::Release(self.replica))
    }

    /// Fails if `route`, which runs in the new direction, would. Changes nothing.
    async fn check(&self, before: &Config, after: &Config, route: &OpenPipeline) -> Result<()> {
        let name = TopicPartition::pipeline(&route.pipeline.name);
        if let Some(old) = before
            .pipelines
            .iter()
            .find(|old| TopicPartition::pipeline(&old.name) == name)
        {
            Box::pin(refuse_absent(before, old)).await?;
        }
        if let Some(database) = &route.sink.database
            && !database.exists().await?
        {
            return Ok(());
        }
        let record = progress_probe::inspect(route).await?;
        let mut live_servers = Ok(());
        if let Some(servers) = route.heartbeats() {
            live_servers = servers.before_claim(record.as_ref()).await;
        }
        let has_live_servers = live_servers
            .as_ref()
            .is_err_and(|error| error.kind() == ErrorKind::Live);
        Box::pin(refuse_harm(after, route, has_live_servers)).await?;
        if route.pipeline.leader.is_none()
            && let Some(damage) = Box::pin(self.damage(after, route)).await?
        {
            decide(&self.view, after, Some(damage))
                .await
                .map_err(|error| error.during(format!("fail back {name}")))?;
        }

        live_servers.map_err(|error| {
            if has_live_servers {
                error.with_remedy("If it is stopped already, add", "--servers-stopped")
            } else {
                error
            }
        })?;

        if route.source.topic.is_some() {
            return Ok(());
        }

        // A checkpoint of an earlier timeline would be judged too, and is about to be removed.
        let observer = pipeline_builder::observer(route, after);
        if record.is_some() {
            return Box::pin(holds_data(&observer)).await.map(drop);
        }

        let found = Box::pin(refusals(&observer, None)).await;
        match found
            .sink
            .iter()
            .find(|finding| finding.level == FindingSeverity::Error)
        {
            Some(refusal) => Err(refusal.to_error()),
            None => Ok(()),
        }
    }

    /// Returns what the copy would delete from the old side, if that would trip the brake.
    async fn damage(&self, config: &Config, route: &OpenPipeline) -> Result<Option<BrakeHold>> {
        // `--replace-copy` accepts any damage, so it is not worth a scan.
        if config.permissions.replace_copy {
            return Ok(None);
        }
        let mut found = find_removals(config, route).await?;
        // Other keys show a rotation, or damage to the old side.
        found.retain(|damage| matches!(damage, DetectedDamage::Deletions { .. }));
        Ok(BrakeHold::naming(found, Timestamp::now()))
    }

    /// Saves what the copy will replace, unless an earlier command has begun that copy.
    async fn save_old_side(&self, written: &Config, routes: &[OpenPipeline]) -> Result<()> {
        let slices: Vec<_> = routes
            .iter()
            .filter(|route| self.enrolls(&route.pipeline) && route.pipeline.leader.is_none())
            .collect();
        let sites = &self.view.sites;
        let timeline = self.view.topology.timeline().id();
        SavedOldSide::save(written, &slices, &sites.state_dir, timeline)
            .await
            .map_err(|error| {
                error
                    .with("the failback has changed nothing")
                    .during(format!("save the old side of {}", sites.name()))
            })
    }

    /// Returns when the live side was promoted.
    fn promotion(&self) -> Option<Timestamp> {
        self.view.topology.timeline().fork().map(|fork| fork.began)
    }

    /// Records the turn. Returns the pipelines of `before` that have late events, each with [`Self::promotion`].
    async fn carry_out<'c>(
        &mut self,
        before: &'c Config,
        routes: &[OpenPipeline],
    ) -> Result<Vec<(&'c PipelineConfig, Option<Timestamp>)>> {
        let owner = pipeline_ownership::identify(&self.view.sites.state_dir)?;

        let mut late = Vec::new();
        for pipeline in &before.pipelines {
            let is_promoted =
                pipeline.cluster_name() == self.view.sites.name() && self.promotion().is_some();
            let has_events = is_promoted && pipeline.leader.is_some() && !pipeline.src.is_topic();
            // An interrupted failback has enrolled the old side, and has left the checkpoint.
            if has_events
                && (self.enrolls(pipeline)
                    || Box::pin(late_data::has_checkpoint(before, pipeline)).await?)
            {
                late.push((pipeline, self.promotion()));
            } else if self.enrolls(pipeline)
                && let Some(warning) =
                    drop_slot(before, &OpenPipeline::open(before, pipeline)?, false).await
            {
                tracing::warn!("{warning}");
            }
        }

        for follower in routes
            .iter()
            .filter(|route| self.enrolls(&route.pipeline) && route.pipeline.leader.is_some())
        {
            if let Some(database) = &follower.sink.database {
                database.create().await?;
            }
            release(&follower.sink, &follower.id, &owner, None).await?;
        }

        if self
            .actions
            .contains(&TransitionAction::Release(self.replica))
        {
            let timeline = self.view.topology.timeline().id();
            let local = &self.view.sites.state_dir;
            local.update(|state| state.failed_back = Some(timeline))?;
            // The replica records this consent only once it has its copy, and `backup` never asks it.
            if before.permissions.replace_copy {
                backup::accept(local, Timestamp::now())?;
            }
        }
        let (_replicate, records) = self
            .actions
            .split_last()
            .expect("the plan ends with the replication");
        execute(records, &mut self.view).await?;
        self.view.remember()?;
        self.note_other_copier().await.map(|()| late)
    }

    /// Notes it if another machine has claimed the copy.
    async fn note_other_copier(&self) -> Result<()> {
        let sites = &self.view.sites;
        match sites.pipeline_owner(self.replica).await? {
            Some(owner) if !pipeline_ownership::is_this_folder(&sites.state_dir, &owner) => {
                sites.state_dir.update(|state| state.failed_back = None)
            }
            _ => Ok(()),
        }
    }

    fn is_copied_here(&self) -> bool {
        self.view.sites.state_dir.state().failed_back == Some(self.view.topology.timeline().id())
    }
}

async fn decide(
    view: &ClusterView,
    config: &Config,
    damage: Option<BrakeHold>,
) -> Result<Vec<TransitionAction>> {
    let overrides = TransitionOverrides {
        accept_held: config.permissions.replace_copy,
        ..TransitionOverrides::default()
    };
    let facts = CommandEvidence {
        overrides,
        primary_damage: damage_of_primary(view, damage),
        ..CommandEvidence::default()
    };
    view.decide_with(LifecycleCommand::Failback, facts).await
}

/// Runs those of `routes` that no other machine runs, until every replica is complete, and the work that comes `then` is done.
async fn complete_replicas(
    config: &Config,
    routes: &[&OpenPipeline],
    shown: &[LiveStatus],
    then: impl Future<Output = Result<()>>,
) -> Result<()> {
    let mut running = Config {
        pipelines: Vec::new(),
        object_pipelines: Vec::new(),
        ..config.clone()
    };
    let mut abandoned = Vec::new();
    for route in routes {
        if route.source.topic.is_none() {
            let seen = progress_probe::ObservedPipelineRecord::read(route).await?;
            let watch = route.timing.limits.long_owner_watch();
            if seen.is_run_elsewhere(route, watch).await? {
                continue;
            }
            // Only an owner that was watched is known to be gone. One that begins later keeps its copy.
            if seen.of_other_owner(route).is_some() {
                abandoned.push(&route.pipeline.name);
            }
        }
        running.pipelines.push(route.pipeline.clone());
    }
    for sites in ClusterSites::all(&running)? {
        sites
            .borrow(
                sites.cached_direction().source.other(),
                &pipeline_ownership::identify(&sites.state_dir)?,
            )
            .await?;
    }
    failpoint::reach("failback-claiming");

    let mut pipelines =
        OpenedPipelines::open(&Arc::new(running), &[], &mut |name| status_of(shown, name))?;
    for name in abandoned {
        pipelines.take_over(name);
    }
    let statuses = pipelines.statuses();
    // The records may be those of an earlier run, so the pipelines of this process must agree.
    let all_agree = || {
        statuses.iter().map(LiveStatus::get).all(|status| {
            status.progress.phase == PipelinePhase::Passive || status.progress.consistent
        })
    };
    let complete = until(routes, |frontier| all_agree() && was_consistent(frontier));
    let work = async {
        waiting("the old backend to become a complete replica", complete).await?;
        failpoint::reach("failback-protected");
        then.await
    };
    pipelines.run_during(&[], Box::pin(work)).await
}

fn with_rights(error: Error) -> Error {
    if error.kind() == ErrorKind::Refused {
        error
            .about("a failback needs the rights of the other direction")
            .with_remedy(
                "For AWS, see both directions",
                "driftless failback --print-iam",
            )
    } else {
        error
    }
}

/// Fails unless the source of `pipeline` answers. A folder that is not mounted must not become the replica.
async fn refuse_absent(config: &Config, pipeline: &PipelineConfig) -> Result<()> {
    if config.permissions.replace_copy {
        return Ok(());
    }
    let old = OpenPipeline::open(config, config.origin_of(pipeline).unwrap_or(pipeline))?;
    progress_probe::head(&old).await.map(drop).map_err(|error| {
        let why = format!("cannot fail back to {}: {error:#}", old.source.place);
        offer_to_create(Error::transient(why))
    })
}

/// Says what to do about an old backend that does not answer.
fn offer_to_create(error: Error) -> Error {
    error
        .with("try again when it is back")
        .with_remedy("If it was deleted, add", "--replace-copy")
}

/// Fails if `route`, which runs in the new direction, would destroy a cluster. `--replace-copy` gives up another
/// cluster in the old backend. Nothing accepts a live backend that was harmed since its promotion.
async fn refuse_harm(config: &Config, route: &OpenPipeline, has_live_servers: bool) -> Result<()> {
    if !any_row(&*route.sink.store, |_| Ok(true)).await? {
        return Ok(());
    }
    let Some((state, detail)) = harm_since(config, route, None).await? else {
        return Ok(());
    };
    let why = if state == SourceHealth::OtherCluster && route.is_cluster() {
        if config.permissions.replace_copy {
            return Ok(());
        }
        if has_live_servers {
            Error::config(
                "the old backend holds another cluster now, whose auth server was running recently",
            )
            .with_remedy(
                "If nobody needs that, stop the server, and add",
                "--replace-copy --servers-stopped",
            )
        } else {
            Error::config("the old backend holds another cluster now")
                .with_remedy("If nobody needs that, add", "--replace-copy")
        }
    } else {
        let command = AdvisedCommand::PromoteSite(route.pipeline.destination());
        Error::config(format!(
            "the live backend {}; driftless changed nothing in the old one, which may be the last good data",
            state.describe(detail.as_deref())
        ))
        .with_remedy("To use that again, stop the live servers, and then", command.to_string())
    };
    Err(why.during(format!("fail back to {}", route.sink.place)))
}

/// Makes a `check` of `route`, and repeats it for a while if that applies a topic. The lag of a
/// capture rises and falls, and it resyncs after a failback has written to its source.
async fn once_captured<F>(route: &OpenPipeline, check: impl Fn() -> F) -> Result<()>
where
    F: Future<Output = Result<()>>,
{
    if route.source.topic.is_none() {
        return check().await;
    }

    let deadline = Instant::now() + route.timing.limits.progress;
    let repeated = async {
        loop {
            match check().await {
                Err(error) if error.kind().is_transient() && Instant::now() < deadline => {
                    tokio::time::sleep(route.timing.periods.tick).await;
                }
                checked => return checked,
            }
        }
    };
    waiting("the capture to catch up", repeated).await
}

/// Fails if `route` applies a topic that is far behind the live backend.
async fn refuse_stale_topic(route: &OpenPipeline) -> Result<()> {
    let Some(topic) = &route.source.topic else {
        return Ok(());
    };

    progress_probe::head(route).await?;
    if topic.complete().is_some() && topic.delay(wall_clock()) <= route.pipeline.lag_budget {
        return Ok(());
    }
    let name = TopicPartition::pipeline(&route.pipeline.name);
    Err(Error::transient(format!(
        "cannot fail back {name}: its topic is behind; start the capture, and let it catch up"
    )))
}

/// Waits until the frontier of each pipeline `is_reached`, whichever process runs it.
async fn until(routes: &[&OpenPipeline], is_reached: impl Fn(&Checkpoint) -> bool) -> Result<()> {
    for route in routes {
        // The pipeline creates a missing destination, and says why one does not answer.
        while !matches!(progress_probe::inspect(route).await, Ok(Some(record)) if is_reached(&record.frontier()))
        {
            tokio::time::sleep(route.timing.periods.tick).await;
        }

        if let Some(hold) = brake_hold::pending(route).await? {
            return Err(Error::config(hold.to_string()).during(format!("fail back {}", route.id)));
        }
    }
    Ok(())
}

async fn report(
    config: &Config,
    slices: &[PipelineConfig],
    turns: &[ClusterFailback],
) -> Result<FailbackReport> {
    let route = OpenPipeline::open(config, &slices[0])?;
    let folders: Vec<_> = slices
        .iter()
        .map(|one| StateDir::new(&config.state_dir, &one.name))
        .collect();
    let turn = turns
        .iter()
        .find(|turn| turn.view.sites.name() == slices[0].cluster_name());
    let since = turn.and_then(ClusterFailback::promotion);
    let mut deleted = BTreeSet::new();
    if let Some(since) = since.filter(|_| route.is_cluster()) {
        deleted = Box::pin(find_deleted_keys(config, &slices[0], since)).await;
    }
    let old_side = turn
        .filter(|_| slices[0].leader.is_none())
        .map(|turn| {
            let timeline = turn.view.topology.timeline().id();
            SavedOldSide::recorded(&turn.view.sites.state_dir, timeline)
        })
        .unwrap_or_default();
    Ok(FailbackReport {
        pipeline: TopicPartition::pipeline(&slices[0].name).to_owned(),
        reversed: slices[0].is_reversed(),
        partly_elsewhere: route.is_cluster() && !turn.is_some_and(ClusterFailback::is_copied_here),
        lost: replaced_items::lost(&folders, since, &deleted)?,
        old_side,
        from: route.source.place,
        to: route.sink.place,
    })
}
