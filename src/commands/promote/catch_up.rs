//! Lets the copies catch up before a promotion. If the source is used, also compares both sides.

mod planned_failover;
mod shortcut;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::endpoint::SchemaSyncScope;
use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, PipelineRecord, TopicPartition, UnixMicros};
use driftless_core::telemetry::wait_registry::{WaitGuard, waiting};
use driftless_core::timing_settings::wall_clock;
use driftless_engine::engine_status::{EngineStatus, PipelinePhase};
use driftless_engine::session_plan::SessionPlan;
use driftless_engine::status_reason::StatusReason;
use driftless_engine::write_admission::{Overrides, WriteRefusal, admit};
use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;

pub use self::planned_failover::StopServers;
use self::shortcut::{is_still_up_to_date, is_up_to_date};
use super::PromotionCandidate;
use crate::commands::promote::PromotionReceipt;
use crate::config::{Config, LaneCount, PipelineConfig};
use crate::daemon::pipeline_runner::OpenedPipelines;
use crate::pipeline::command_reports::VerifyReport;
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::status_reasons::StatusReasons;
use crate::pipeline::{pipeline_status, progress_probe, schema_sync, source_readers, verify};

/// LIMIT: how long to wait for more changes from the journal. If a resync ran after the journal's last change, the
/// journal has nothing to send, and the copy may never reach the journal's last position.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to poll a status or a lock.
const POLL: Duration = Duration::from_millis(50);
const LAST: &str = "the last changes to arrive in the replica";

/// What a copy must have before it may be promoted.
pub(crate) enum PromotionCatchUpGoal {
    /// All changes that the source had at this time.
    Head(UnixMicros),
    /// Everything up to this position, where the journal ends.
    Journal(Checkpoint),
    /// Everything up to this position of a topic, whichever process applies it.
    Topic(Checkpoint),
}

impl PromotionCatchUpGoal {
    fn is_reached(&self, status: &EngineStatus) -> bool {
        match self {
            Self::Head(at) => {
                status.progress.consistent
                    && status.progress.complete >= Some(*at)
                    && status.stale_tables.is_empty()
            }
            Self::Journal(end) | Self::Topic(end) => {
                status.progress.frontier.covers_open_partitions(end)
            }
        }
    }
}

/// Runs the pipelines until each replica has all changes that are available and can be trusted. Compares each source
/// that is used with its replica. Returns whether any pipeline has run since the preview.
///
/// # Errors
/// Transient, if a replica makes no progress. Config, if it differs from its source, or if that is written.
pub(super) async fn catch_up(
    config: &Config,
    replicas: &mut [&mut PromotionCandidate],
    confirmed: Overrides,
    stop_servers: Option<StopServers<'_>>,
) -> Result<bool> {
    let mut up_to_date = Vec::new();
    let has_run = Box::pin(bring_last_changes(
        config,
        replicas,
        confirmed,
        stop_servers,
        &mut up_to_date,
    ))
    .await?;

    // The other replicas may have taken long, and no stream has watched these sources meanwhile.
    if replicas.len() > 1
        && join_all(up_to_date.iter().map(is_still_up_to_date))
            .await
            .contains(&false)
    {
        replicas
            .iter_mut()
            .for_each(|replica| replica.was_quiet = false);
        Box::pin(bring_last_changes(
            config,
            replicas,
            confirmed,
            stop_servers,
            &mut up_to_date,
        ))
        .await?;
    }
    Ok(has_run || !up_to_date.is_empty())
}

/// One pass of [`catch_up`]. Adds to `up_to_date` the routes that have needed no pipeline.
async fn bring_last_changes(
    config: &Config,
    replicas: &mut [&mut PromotionCandidate],
    confirmed: Overrides,
    stop_servers: Option<StopServers<'_>>,
    up_to_date: &mut Vec<OpenPipeline>,
) -> Result<bool> {
    let is_planned = stop_servers.is_some();
    let mut running = Config {
        pipelines: Vec::new(),
        ..config.taking_over()
    };
    let mut goals = Vec::new();
    let mut lost = Vec::new();
    for (index, replica) in replicas.iter_mut().enumerate() {
        if !replica.catches_up() {
            continue;
        }
        // Another `promote` may have finished since the preview.
        let to = replica.slices[0].destination();
        if replica
            .cluster
            .sites
            .observe_only(&[to])
            .await
            .topology
            .is_promoted(to)
        {
            continue;
        }

        if replica.was_quiet && replica.course.uses_source {
            let route = OpenPipeline::open(config, &replica.slices[0])?;
            if is_up_to_date(&route, &mut replica.receipt).await {
                if route.pipeline.is_audit() {
                    warn_of_missing_events(&route, false, &mut replica.receipt).await;
                    replica
                        .receipt
                        .warnings
                        .extend(compare(config, &route.pipeline).await?);
                }
                up_to_date.push(route);
                continue;
            }
        }

        let uses_source = replica.course.uses_source;
        let PromotionCandidate {
            slices,
            receipt,
            has_topic,
            ..
        } = &mut **replica;
        let mut is_behind = false;
        for pipeline in &*slices {
            let route = OpenPipeline::open(config, pipeline)?;
            let goal = goal(config, &route, *has_topic, uses_source, is_planned, receipt).await?;
            is_behind |= goal.is_some();
            lost.extend((!uses_source && !*has_topic).then(|| pipeline.name.clone()));
            goals.push((index, route, goal));
        }
        // Another number of lanes would begin a resync.
        running.pipelines.extend(
            slices
                .iter()
                .filter(|_| is_behind)
                .map(|one| PipelineConfig {
                    lanes: LaneCount::Auto,
                    verify_every: None,
                    ..one.clone()
                }),
        );
    }
    if is_planned {
        // Each wait for the next head, or for a lane to commit its position, will be downtime.
        running.timing.periods.tick /= 4;
        running.timing.periods.idle_commit /= 2;
    }
    let has_run = !running.pipelines.is_empty();
    let mut work = OpenedPipelines::open(
        &Arc::new(running),
        &lost.iter().map(String::as_str).collect::<Vec<_>>(),
        &mut LiveStatus::new,
    )?;
    let truncates = Arc::new(planned_failover::TruncateGuard::default());
    if is_planned {
        work.transform(&(Arc::clone(&truncates) as _));
    }
    let statuses: HashMap<_, _> = work
        .statuses()
        .into_iter()
        .map(|status| (status.get().name, status))
        .collect();
    // The cluster is down meanwhile, so wait for all replicas at once.
    let goals = &goals;
    let statuses = &statuses;
    let quiet_sources = &Mutex::new(Vec::new());
    let mut waits = Vec::new();
    for (index, replica) in replicas.iter_mut().enumerate() {
        waits.push(async move {
            for (_, route, goal) in goals.iter().filter(|(of, ..)| *of == index) {
                let waited = statuses.get(&route.pipeline.name).zip(goal.as_ref());
                match Box::pin(wait_and_verify(
                    config,
                    route,
                    waited,
                    confirmed,
                    replica.course.uses_source,
                    is_planned,
                    &mut replica.receipt,
                ))
                .await
                {
                    Err(error) if replica.is_follower() => {
                        replica.leave_behind(error);
                        quiet_sources.lock().push(None);
                        return Ok(Some(index));
                    }
                    verified => {
                        let quiet = verified?.filter(|_| !replica.is_follower());
                        quiet_sources.lock().push(quiet);
                    }
                }
                driftless_core::failpoint::reach("promote-compared");
            }
            Result::Ok(None)
        });
    }
    let mut stopped = None;
    let followers: Vec<_> = config
        .pipelines
        .iter()
        .filter(|one| one.leader.is_some())
        .map(|one| one.name.as_str())
        .collect();
    work.run_during(&followers, async {
        let left_behind = try_join_all(waits).await?;

        // All but the last have had to wait.
        let mut earlier = std::mem::take(&mut *quiet_sources.lock());
        earlier.pop();
        let confirmations: Vec<_> = earlier
            .iter()
            .flatten()
            .map(SourceIdleWatch::confirm)
            .collect();
        try_join_all(confirmations).await?;

        if let Some(stop_servers) = stop_servers {
            let all: Vec<_> = goals
                .iter()
                .filter(|(index, ..)| !left_behind.contains(&Some(*index)))
                .filter_map(|(_, route, _)| Some((route, statuses.get(&route.pipeline.name)?)))
                .collect();
            truncates.arm();
            stopped = Some(planned_failover::last_changes(config, &all, stop_servers).await?);
        }
        Ok(())
    })
    .await?;
    for replica in replicas
        .iter_mut()
        .filter(|one| stopped.is_some() && !one.is_left_behind)
    {
        replica.receipt.set_complete(stopped, false);
        // These counts are old now, and counting again would be downtime.
        (
            replica.receipt.contents.items,
            replica.receipt.contents.classes,
        ) = Default::default();
        let status = statuses
            .get(&replica.slices[0].name)
            .filter(|_| !replica.has_topic);
        replica.own_epoch = status.map(|status| status.get().epoch);
    }
    Ok(has_run)
}

/// Returns what one pipeline must still bring, if anything.
async fn goal(
    config: &Config,
    route: &OpenPipeline,
    has_topic: bool,
    uses_source: bool,
    is_planned: bool,
    receipt: &mut PromotionReceipt,
) -> Result<Option<PromotionCatchUpGoal>> {
    let record = progress_probe::inspect(route).await?;
    let end = match (has_topic, uses_source) {
        (false, true) => return Ok(Some(PromotionCatchUpGoal::Head(wall_clock()))),
        (true, true) => Ok(Some(progress_probe::head(route).await?)),
        (true, false) => progress_probe::head(route).await.map(Some),
        (false, false) => source_readers::captured(config, &route.pipeline),
    };
    let log = if has_topic { "topic" } else { "journal" };
    let end = end
        .inspect_err(|error| receipt.warn(format!("cannot read the end of the {log}: {error}")))
        .unwrap_or_default();
    let frontier = record
        .as_ref()
        .map(PipelineRecord::frontier)
        .unwrap_or_default();
    let Some(end) = end.filter(|end| is_planned || !frontier.covers_open_partitions(end)) else {
        return Ok(None);
    };
    let needs_resync = record.is_none_or(|record| {
        progress_probe::is_rejoining(route, &record)
            || match progress_probe::next_step(&record, route.extent_in(&record)) {
                SessionPlan::Follow => false,
                SessionPlan::Begin { .. } => true,
                // Only the source's own rows can finish a snapshot.
                _ => !has_topic,
            }
    }) || (has_topic
        && end.iter().any(|(partition, _)| !frontier.names(partition)));
    if needs_resync && !uses_source {
        receipt.warn(format!(
            "the {log} was not applied: the replica has no position in it for these settings, or needs a resync first"
        ));
        return Ok(None);
    }
    Ok(Some(if has_topic {
        PromotionCatchUpGoal::Topic(end)
    } else {
        PromotionCatchUpGoal::Journal(end)
    }))
}

/// Waits until a running pipeline has reached its goal. If the source is used, then compares both sides, and fails if
/// the source was written meanwhile, unless the failover `is_planned`.
async fn wait_and_verify<'a>(
    config: &Config,
    route: &'a OpenPipeline,
    running: Option<(&'a LiveStatus, &PromotionCatchUpGoal)>,
    confirmed: Overrides,
    uses_source: bool,
    is_planned: bool,
    receipt: &mut PromotionReceipt,
) -> Result<Option<SourceIdleWatch<'a>>> {
    if let Some((status, goal)) = running {
        match waiting(LAST, wait_for_goal(route, status, goal)).await {
            Err(error) if !uses_source => receipt.warn(format!(
                "the last changes that were captured are not in the replica: {error}"
            )),
            arrived => arrived?,
        }
        let stale = Vec::from_iter(status.get().stale_tables.into_keys());
        if !uses_source && !stale.is_empty() {
            let lacking =
                WriteRefusal::Risky(super::lacking_changes(stale.iter().map(String::as_str)));
            admit(
                &format!("promote {}", receipt.pipeline),
                [lacking],
                confirmed,
            )?;
        }
    }
    if !uses_source {
        return Ok(None);
    }
    let status = running
        .filter(|(_, goal)| matches!(goal, PromotionCatchUpGoal::Head(_)))
        .map(|(status, _)| status);
    let is_unconfirmed = || status.is_some_and(|status| status.get().is_unconfirmed());
    let last_write = || status.and_then(|status| status.get().last_write);
    let compared = async {
        if !is_planned {
            let may_be_behind = is_unconfirmed();
            let before = last_write();
            let compared = compare(config, &route.pipeline).await;
            if compared.is_ok() || !may_be_behind {
                return (compared, before);
            }
        }
        let waits = WaitGuard::on(
            "the end of a quiet stretch in the source's stream, which may have changes behind it; that takes up to \
             three seconds for each quiet minute, or less with a higher `reader_budget`",
        );
        while is_unconfirmed() {
            tokio::time::sleep(POLL).await;
        }
        drop(waits);
        let before = last_write();
        (compare(config, &route.pipeline).await, before)
    };
    let compared = async {
        Box::pin(align_schema(route, SchemaSyncScope::Replica, confirmed)).await?;
        Result::Ok(compared.await)
    };
    let (compared, before) = tokio::select! {
        compared = compared => compared?,
        () = until_silent(route, status) => {
            return Err(Error::transient("cannot compare both sides: the source has stopped answering; try again"));
        }
    };
    let quiet = status
        .filter(|_| !is_planned)
        .map(|status| SourceIdleWatch {
            route,
            status,
            last_write: before,
        });
    if let Some(quiet) = &quiet {
        quiet.confirm().await?;
    }
    if route.pipeline.is_audit() {
        warn_of_missing_events(route, is_unconfirmed(), receipt).await;
    }
    compared?
        .into_iter()
        .for_each(|warning| receipt.warn(warning));
    Ok(quiet)
}

/// A source that a running pipeline watches, with its last write before the comparison.
struct SourceIdleWatch<'a> {
    route: &'a OpenPipeline,
    status: &'a LiveStatus,
    last_write: Option<UnixMicros>,
}

impl SourceIdleWatch<'_> {
    /// Fails if it was written between then and now.
    async fn confirm(&self) -> Result<()> {
        waiting(
            LAST,
            wait_for_goal(
                self.route,
                self.status,
                &PromotionCatchUpGoal::Head(wall_clock()),
            ),
        )
        .await?;

        let written = (self.status.get().last_write != self.last_write)
            .then(|| WriteRefusal::SourceWritten("its stream has brought new rows".to_owned()));
        let name = TopicPartition::pipeline(&self.route.pipeline.name);
        admit(&format!("promote {name}"), written, Overrides::default())
    }
}

async fn until_silent(route: &OpenPipeline, status: Option<&LiveStatus>) {
    while status.is_none_or(|status| status.get().silence < route.timing.limits.progress) {
        tokio::time::sleep(POLL).await;
    }
}

/// Aligns a database's schema, and fails if it still differs from the source's.
pub(super) async fn align_schema(
    route: &OpenPipeline,
    how: SchemaSyncScope,
    confirmed: Overrides,
) -> Result<()> {
    let found = schema_sync::align(route, None, how).await?;
    admit(
        &format!("promote {}", route.id),
        schema_sync::summary(&found).map(WriteRefusal::Risky),
        confirmed,
    )
}

/// Audit events are not compared, so this says what else is known.
async fn warn_of_missing_events(
    route: &OpenPipeline,
    is_unconfirmed: bool,
    receipt: &mut PromotionReceipt,
) {
    if is_unconfirmed {
        receipt.warn("the end of the stream is an estimate, so the newest events may be only in the old table");
    }
    receipt
        .warnings
        .extend(route.local.differences(&route.sides()));
    let unseen =
        crate::pipeline::progress_probe::in_time(route, route.source.inspector.unseen(false)).await;
    receipt
        .warnings
        .extend(unseen.into_iter().flatten().map(|unseen| unseen.what));
}

/// Fails if the replica differs from its source. Returns a warning about what was not compared.
pub(super) async fn compare(config: &Config, pipeline: &PipelineConfig) -> Result<Option<String>> {
    let name = TopicPartition::pipeline(&pipeline.name);
    if pipeline.is_audit() {
        // A comparison of a year of events would take far longer than a failover may.
        return Ok(Some(format!(
            "a failover does not wait for a comparison of the audit events; to count missing ones, run `driftless verify -p {name}`"
        )));
    }
    let verified = Box::pin(verify::verify(config, pipeline, false, 0)).await?;
    let items = verified.missing + verified.extra + verified.different + verified.unsettled;
    if !verified.equal && items == 0 {
        return Err(
            Error::config(format!("{name}: the replica may lack a part of the source"))
                .with_remedy("See which", "driftless verify"),
        );
    }
    if !verified.equal {
        return Err(Error::config(format!(
            "{name}: the replica differs from the source (items: {items})"
        ))
        .with_remedy("See how", "driftless verify")
        .with_remedy("If the replica is right, add", "--source-lost")
        .with_remedy("Only if the source is right", "driftless verify --repair"));
    }
    Ok(left_out_warning(&verified))
}

/// Says so if a replica that is equal to its source lacks items.
pub(super) fn left_out_warning(verified: &VerifyReport) -> Option<String> {
    let advice = "`driftless check` names them; they stay at the source";
    (verified.left_out > 0).then(|| {
        format!(
            "the replica lacks items that its backend cannot hold, {} in all; {advice}",
            verified.left_out
        )
    })
}

/// Waits until `goal` is reached.
pub(crate) async fn wait_for_goal(
    route: &OpenPipeline,
    shared: &LiveStatus,
    goal: &PromotionCatchUpGoal,
) -> Result<()> {
    let limits = &route.timing.limits;
    let mut last = None;
    let mut since = Instant::now();
    let mut allowance = None;
    loop {
        let mut status = shared.get();
        if let PromotionCatchUpGoal::Topic(_) = goal {
            status.progress.frontier = progress_probe::inspect(route)
                .await?
                .map(|record| record.frontier())
                .unwrap_or_default();
        }
        let is_open = matches!(
            status.progress.phase,
            PipelinePhase::CatchingUp | PipelinePhase::Following
        );
        let timeout = match goal {
            PromotionCatchUpGoal::Journal(_) if is_open && status.drained => JOURNAL_TIMEOUT,
            // Only the source could close the gap.
            PromotionCatchUpGoal::Journal(_) if status.progress.phase == PipelinePhase::Gap => {
                Duration::ZERO
            }
            _ => limits.progress + status.feed_delay(),
        };
        if goal.is_reached(&status) {
            return Ok(());
        }
        if status.is_any_table_stopped() {
            return Err(Error::config(
                pipeline_status::stale_tables(&status)
                    .collect::<StatusReasons>()
                    .to_string(),
            ));
        }
        // Another applier may have been given the partition.
        let may_go_on = matches!(goal, PromotionCatchUpGoal::Topic(_))
            && !matches!(status.progress.reason, Some(StatusReason::Failed(_)));
        if status.progress.phase == PipelinePhase::Stopped && !may_go_on {
            break;
        }
        let reached = Some((
            status.progress.frontier,
            status.progress.walk.rows,
            status.progress.changes,
            is_open,
        ));
        if reached != last {
            last = reached;
            since = Instant::now();
        }
        if since.elapsed() >= timeout + allowance.unwrap_or_default() {
            if allowance.is_some() || timeout.is_zero() {
                break;
            }
            allowance = Some(
                allowance_for_distance(route, goal)
                    .await
                    .unwrap_or_default(),
            );
        }
        tokio::time::sleep(POLL).await;
    }
    let why = pipeline_status::reasons(&shared.get()).to_string();
    let why = if why.is_empty() {
        "the source may have stopped answering"
    } else {
        &why
    };
    let seconds = since.elapsed().as_secs();
    Err(Error::transient(format!(
        "cannot copy the last changes: nothing has arrived for {seconds} s: {why}"
    )))
}

/// Measures how much longer a pipeline may be without progress because its sides are far away. `None` if one is silent.
async fn allowance_for_distance(
    route: &OpenPipeline,
    goal: &PromotionCatchUpGoal,
) -> Option<Duration> {
    /// LIMIT: a pipeline's start takes as many round trips as some dozen of these questions.
    const QUESTIONS: u32 = 100;
    let begun = Instant::now();
    let asked = async {
        progress_probe::inspect(route).await?;
        if matches!(goal, PromotionCatchUpGoal::Journal(_)) {
            Ok(())
        } else {
            route.source.source.head().await.map(drop)
        }
    };
    tokio::time::timeout(route.timing.limits.facts, asked)
        .await
        .ok()?
        .ok()?;
    // LIMIT: the cluster is down meanwhile.
    Some((begun.elapsed() * QUESTIONS).min(Duration::from_secs(300)))
}
