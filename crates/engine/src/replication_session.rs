//! Runs one session of a pipeline: claims the lanes, plans, pins the source, copies its rows, and follows its changes.
//! An error that ends the session tells the supervisor how to continue.
//!
//! To *pin* the source means: read its head, and make the source keep all later changes. Invariant 1: *pin before you
//! scan*. Every lane commits the head and the names of the ranges before the first page is read. So the tail, which is
//! the source's stream of changes, brings every change that happens during the scan.
//!
//! A request to stop cancels the phases as a whole, wherever they wait, so a silent source cannot delay it. That is as
//! safe as a crash at the same place. The lanes then commit what they have received.

use std::sync::Arc;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{
    BrakeHold, Checkpoint, DetectedDamage, FullScanId, PipelineRecord, Position, SourceTable,
};
use driftless_core::page_reader::each_row_within;
use driftless_core::row_transform::{RowTransform, TransformedRows};
use driftless_core::source::ChangeStream;
use driftless_core::telemetry::wait_registry::waiting;
use tokio::sync::mpsc;

use crate::claimed_lanes::{ClaimedLanes, PREPARE, SETTLE, TABLES};
use crate::diff::item_digest;
use crate::diff::rollback_loss::RollbackLoss;
use crate::engine_status::{LoginProbeStatus, PipelinePhase};
use crate::flow::redundant_delete_filter::RedundantDeleteFilter;
use crate::phase::added_items;
use crate::phase::copy_once::{self, CopyOutcome};
use crate::phase::follow_changes::FollowEndReason;
use crate::phase::stale_tables::{TableExclusionFilter, TablesReadyForResync};
use crate::phase::stream_gap::SuspectedStreamGap;
use crate::phase::{brake_hold, covered_tables, follow_changes, initial_snapshot, stale_tables};
use crate::pipeline::{EnginePipeline, RepairRequest};
use crate::retry_policy::{self, ErrorReaction};
use crate::session_plan::{self, SessionPlan};
use crate::status_reason::StatusReason;
use crate::write_admission::WriteRefusal;
use crate::{pipeline_gauges, preflight};

/// LIMIT: largest number of ranges in a first copy. Each range is an entry in every lane's checkpoint until all are
/// copied.
const RANGES_MAX: usize = 64;

/// Runs one session. `record` is the sink's record of the stream. If the source cannot continue from the stream's
/// position, sets `gap` for the next session. If the brake trips, records the hold and ends; `tripped` has the hold
/// until it is recorded. Sets `made_progress` once the sink is consistent.
pub(crate) async fn run(
    pipeline: &EnginePipeline,
    record: Option<PipelineRecord>,
    gap: &mut Option<SuspectedStreamGap>,
    tripped: &mut Option<BrakeHold>,
    repairs: &mut mpsc::Receiver<RepairRequest>,
    made_progress: &mut bool,
) -> Result<()> {
    let (mut claimed, lanes) = ClaimedLanes::claim(pipeline, record).await?;
    // Publish the copy's checkpoint before the first request to the source, which may be unreachable for a long time.
    claimed.publish(pipeline.clock.now());
    let reached = Checkpoint::meet(&lanes).tail();
    let gap_here = gap
        .take()
        .filter(|gap| gap.at == reached)
        .or_else(|| SuspectedStreamGap::of_lost_data(&lanes));
    if let Some(gap) = &gap_here {
        claimed.report_gap(gap);
    }
    let mut tail = None;
    let phases = async {
        let has_gap =
            brake_hold::wait(&mut claimed, &lanes, tripped, repairs).await? || gap_here.is_some();
        let mut failures = 0;
        loop {
            let error = match run_phases(
                &mut claimed,
                &lanes,
                has_gap,
                &mut tail,
                repairs,
                made_progress,
            )
            .await
            {
                Err(error) if claimed.is_as_claimed() => error,
                ended => return ended,
            };
            tail = None;
            failures += 1;
            sit_out(&mut claimed, error, failures).await?;
        }
    };
    let result = match pipeline.unless_stopped(Box::pin(phases)).await {
        Ok(hold) => {
            // With a far destination it takes a while until the next session holds. Readiness must not wait for that.
            let reason = Some(StatusReason::Problem(format!(
                "the brake has tripped, because {}",
                hold.damage
            )));
            pipeline.status.update(|status| {
                status.progress.phase = PipelinePhase::Starting;
                status.progress.consistent = false;
                status.progress.reason = reason;
            });
            pipeline.status.forget_lag();
            *tripped = Some(hold);
            claimed.drain().await
        }
        Err(error) if error.kind() == ErrorKind::Stopped && pipeline.is_stopping() => {
            wind_down(&mut claimed, tail.take()).await
        }
        Err(error) => Err(error),
    };
    drop(tail);
    if tripped.is_some() {
        driftless_core::failpoint::reach("brake-tripped");
    }
    let mut result = claimed.shut_down(result).await;
    if result.is_ok() && tripped.is_some() {
        // Also after a request to stop: the next process would not count the deletions that the replica already has.
        result = brake_hold::record(pipeline, &claimed.epochs, tripped).await;
    }
    result.map_err(|error| {
        claimed.dispatcher.advance();
        let frontier = claimed.dispatcher.frontier().checkpoint();
        let at = frontier.tail();
        // If this session has made no new pin, the gap that it began with remains.
        let remaining = gap_here.filter(|_| {
            session_plan::generation(std::slice::from_ref(frontier))
                == session_plan::generation(&lanes)
        });
        let error = if remaining.is_none() {
            stale_tables::isolate(&claimed, error)
        } else {
            error
        };
        *gap = match error.kind() {
            ErrorKind::PositionLost => Some(SuspectedStreamGap {
                at,
                why: error.to_string(),
                reported: false,
            }),
            _ => remaining.map(|gap| SuspectedStreamGap {
                at,
                reported: true,
                ..gap
            }),
        };
        error
    })
}

/// Pauses after `error` if the source is away, so that the phases can run again under the same claim: an outage of a
/// day must not raise the epoch every few seconds. Otherwise returns `error`.
async fn sit_out(claimed: &mut ClaimedLanes<'_>, error: Error, failures: u32) -> Result<()> {
    let pipeline = claimed.pipeline;
    let timing = claimed.pipeline.settings.timing;
    let has_worked = pipeline.status.has_worked() || !claimed.dispatcher.routed().tail().is_empty();
    let ErrorReaction::Restart(pause) =
        retry_policy::of_attempt(error.kind(), failures, has_worked, timing.periods.retry)
    else {
        return Err(error);
    };
    pipeline
        .status
        .update(|status| status.progress.reason = Some(StatusReason::Failed(error.to_string())));
    let is_away = async {
        tokio::select! {
            biased;
            head = pipeline.source.head() => head.is_err_and(|error| error.kind().is_recoverable()),
            () = pipeline.clock.sleep(timing.limits.answer) => true,
        }
    };
    if !claimed.idle(is_away).await? {
        return Err(error);
    }
    pipeline.status.lag().unanswered(pipeline.clock.now());
    pipeline_gauges::attempt_ended(pipeline.settings.id.as_str(), &error, failures, pause);
    claimed.idle(pipeline.clock.sleep(pause)).await
}

/// Lets the lanes commit what they have received, and tells the source how far they have come.
async fn wind_down(
    claimed: &mut ClaimedLanes<'_>,
    tail: Option<Box<dyn ChangeStream>>,
) -> Result<()> {
    claimed.drain().await?;
    let Some(mut tail) = tail else { return Ok(()) };
    tail.release(&claimed.dispatcher.frontier().checkpoint().tail())
        .await
}

/// Runs the phases until one fails or the brake trips. Leaves the source's open stream in `tail`, where it outlives a
/// cancellation.
async fn run_phases(
    claimed: &mut ClaimedLanes<'_>,
    lanes: &[Checkpoint],
    has_gap: bool,
    tail: &mut Option<Box<dyn ChangeStream>>,
    repairs: &mut mpsc::Receiver<RepairRequest>,
    made_progress: &mut bool,
) -> Result<BrakeHold> {
    let pipeline = claimed.pipeline;
    if let Some(step) = claimed.ended.recovery_step() {
        claimed.edit_checkpoint(&step.forget, &step.upto).await?;
    }
    initial_snapshot::align_lanes(claimed, lanes).await?;
    let mut plan = session_plan::plan(
        lanes,
        &pipeline.settings.scope.extent,
        has_gap,
        claimed.foreign,
    );
    if let SessionPlan::Begin {
        resync: resync @ false,
        ..
    } = &mut plan
    {
        *resync = preflight::is_seeded(pipeline).await?;
    }
    stale_tables::resume(claimed, &plan)?;
    let first = matches!(
        plan,
        SessionPlan::Begin { resync: false, .. } | SessionPlan::Load { .. }
    );
    let was_consistent = plan == SessionPlan::Follow && session_plan::was_consistent(lanes);
    claimed.signals.read_ahead.set_consistent(was_consistent);
    if matches!(plan, SessionPlan::Begin { generation: 1, .. }) {
        pipeline.source_store.begin().await?;
    }
    brake_hold::take_census(claimed, lanes).await?;
    note_stored_keys(claimed).await?;
    if preflight::needs_source_check(&plan, claimed.foreign)
        && let Some(hold) = Box::pin(check_resync(claimed, lanes, !repairs.is_empty())).await?
    {
        return Ok(BrakeHold {
            gap_in: Some(session_plan::generation(lanes)),
            ..hold
        });
    }
    let mut tables = match waiting(TABLES, pipeline.source_store.tables()).await {
        // Continue without the source: a journal may hold more changes. The sink already has the tables, with all their
        // keys.
        Err(error) if error.kind().is_recoverable() && was_consistent => Vec::new(),
        tables => stale_tables::without(pipeline, tables?),
    };
    if was_consistent && !claimed.foreign {
        let lost = waiting(
            "the source to show its cluster",
            Box::pin(preflight::lost_cluster(pipeline, &tables)),
        )
        .await?;
        if let Some(hold) = brake_hold::on_harm(claimed, lanes, lost, repairs.is_empty())? {
            return Ok(hold);
        }
    }
    if !matches!(plan, SessionPlan::Begin { .. }) {
        covered_tables::prove(claimed, lanes, &tables).await?;
    }
    waiting(
        PREPARE,
        pipeline
            .sink
            .prepare(pipeline.converter.sink_tables(&tables), first),
    )
    .await?;
    if let SessionPlan::Begin { generation, resync } = plan {
        let before = std::mem::replace(
            &mut tables,
            snapshot_position(claimed, generation, resync, lanes).await?,
        );
        let has_more = tables
            .iter()
            .any(|table| before.iter().all(|known| known.name != table.name));
        if resync
            && repairs.is_empty()
            && let Some(hold) = Box::pin(brake_hold::judge_again(claimed, lanes, has_more)).await?
        {
            return Ok(hold);
        }
        waiting(
            PREPARE,
            pipeline
                .sink
                .prepare(pipeline.converter.sink_tables(&tables), first),
        )
        .await?;
        plan = if resync {
            SessionPlan::Resync { generation }
        } else {
            SessionPlan::Load { generation }
        };
    }
    pipeline.demote(plan == SessionPlan::Follow).await?;
    if let SessionPlan::Load { generation } = plan {
        pipeline
            .source
            .keep(&claimed.dispatcher.frontier().checkpoint().tail())
            .await?;
        claimed.set_phase(PipelinePhase::Snapshot, StatusReason::Copying);
        initial_snapshot::run(claimed, generation).await?;
    }
    waiting(
        SETTLE,
        pipeline
            .sink
            .settle(pipeline.converter.sink_tables(&tables)),
    )
    .await?;
    follow_rounds(claimed, plan, &tables, tail, repairs, made_progress).await
}

/// Reads which of the seldom stored keys the sink has. Call it before the first change.
async fn note_stored_keys(claimed: &mut ClaimedLanes<'_>) -> Result<()> {
    let pipeline = claimed.pipeline;
    if let Some(picks) = pipeline.settings.seldom_stored
        && claimed.dispatcher.needless_deletes.is_none()
    {
        let mut needless = RedundantDeleteFilter::new(picks);
        let listed = each_row_within(&*pipeline.sink_store, pipeline.settings.memory, |row| {
            needless.note(row)
        });
        waiting("the destination to list its items", listed).await?;
        claimed.dispatcher.needless_deletes = Some(needless);
    }
    Ok(())
}

/// Follows the source until the brake trips. Opens its stream again whenever stale tables come back.
async fn follow_rounds(
    claimed: &mut ClaimedLanes<'_>,
    mut plan: SessionPlan,
    tables: &[Arc<SourceTable>],
    tail: &mut Option<Box<dyn ChangeStream>>,
    repairs: &mut mpsc::Receiver<RepairRequest>,
    made_progress: &mut bool,
) -> Result<BrakeHold> {
    let mut refitted = None;
    loop {
        *tail = None;
        let opened = tail
            .insert(open_tail(claimed, refitted.as_ref()).await?)
            .as_mut();
        match follow_changes::run(
            claimed,
            opened,
            plan,
            tables,
            refitted.as_ref(),
            repairs,
            made_progress,
        )
        .await?
        {
            FollowEndReason::Held(hold) => return Ok(hold),
            FollowEndReason::Refitted(next) => (plan, refitted) = (SessionPlan::Follow, Some(next)),
        }
    }
}

/// Opens the source's stream at the frontier, without the stale tables that are not `refitted`.
async fn open_tail(
    claimed: &mut ClaimedLanes<'_>,
    refitted: Option<&TablesReadyForResync>,
) -> Result<Box<dyn ChangeStream>> {
    let mut from = claimed.dispatcher.frontier().checkpoint().tail();
    let stale = stale_tables::left_out(claimed.pipeline, refitted);
    stale.iter().for_each(|(entry, at)| from.advance(entry, at));
    let opened = waiting(
        "the source to open its stream",
        claimed.pipeline.source.tail(&from, &claimed.pool),
    )
    .await?;
    if stale
        .iter()
        .any(|(entry, _)| !claimed.dispatcher.routed().names(entry))
    {
        match Box::pin(stale_tables::refuse_wiped(claimed.pipeline)).await {
            // A journal may hold more changes of the other tables.
            Err(error) if error.kind().is_recoverable() => {}
            checked => checked?,
        }
        claimed.dispatcher.edit_checkpoint(&[], &stale)?;
    }
    if stale.is_empty() {
        return Ok(opened);
    }
    let without: Arc<dyn RowTransform> = Arc::new(TableExclusionFilter(
        from.stale_tables().map(str::to_owned).collect(),
    ));
    Ok(Box::new(TransformedRows::new(opened, &without)))
}

/// Checks the source before a resync. A repair that `is_requested` is meant to remove items, and is never held.
async fn check_resync(
    claimed: &mut ClaimedLanes<'_>,
    lanes: &[Checkpoint],
    is_requested: bool,
) -> Result<Option<BrakeHold>> {
    // A name that moves causes a gap. A resync through the open connections would copy the old server again, and end
    // the recent changes, which alone show that the new one has lost nothing.
    let login = claimed.pipeline.status.fresh_source_login();
    if waiting("a new login at the source", login).await == LoginProbeStatus::Moved {
        return Err(Error::transient(
            "cannot resync: the source has restarted, or its name has moved",
        ));
    }

    let fact = preflight::untrusted_source(claimed.pipeline).await?;
    let mut hold = brake_hold::on_harm(claimed, lanes, fact, !is_requested)?;
    let pipeline = claimed.pipeline;
    if let Some(DetectedDamage::RolledBack(sign)) = hold.as_mut().map(|hold| &mut hold.damage)
        && let Some(policy) = pipeline.damage_policy.rollback_policy()
    {
        match Box::pin(RollbackLoss::find(pipeline, policy, lanes)).await {
            Ok(Some(loss)) => *sign = format!("{sign}, and it differs from the replica in {loss}"),
            Ok(None) => {
                pipeline_gauges::harmless_rollback(pipeline.settings.id.as_str(), sign);
                hold = None;
            }
            Err(error) => *sign = format!("{sign}, and what it has lost is unknown ({error})"),
        }
    }

    // A rollback is held even if its cost cannot be read. That is then judged after the acceptance.
    if let Some(hold) = &mut hold
        && matches!(hold.damage, DetectedDamage::RolledBack(_))
        && let Ok(Some(cost)) = brake_hold::judge_resync(claimed).await
    {
        hold.also.extend(cost.named().cloned());
    }
    if hold.is_some() || is_requested {
        return Ok(hold);
    }
    added_items::refuse_added_items(claimed, lanes, false).await?;
    item_digest::refuse_changed_items(pipeline, lanes).await?;
    brake_hold::judge_resync(claimed).await
}

/// Runs one session of `clone`, which copies the source once and does not follow it.
pub(crate) async fn run_once(
    pipeline: &EnginePipeline,
    record: Option<PipelineRecord>,
) -> Result<CopyOutcome> {
    if let Some(hold) = brake_hold::pending(pipeline).await? {
        pipeline.admit(preflight::UPDATE, WriteRefusal::of_hold(&hold))?;
    }
    let (mut claimed, lanes) = ClaimedLanes::claim(pipeline, record).await?;
    let mut result = pipeline
        .unless_stopped(Box::pin(copy_once::run(&mut claimed, &lanes)))
        .await;
    if result
        .as_ref()
        .is_err_and(|error| error.kind() == ErrorKind::Stopped)
        && pipeline.is_stopping()
    {
        result = claimed.drain().await.and(result);
    }
    claimed.shut_down(result).await
}

/// Pins the source for a new generation, which is a first copy or a resync. Every lane commits the pin and removes the
/// entries of earlier generations. Returns the tables that the new generation covers.
async fn snapshot_position(
    claimed: &mut ClaimedLanes<'_>,
    generation: u64,
    resync: bool,
    lanes: &[Checkpoint],
) -> Result<Vec<Arc<SourceTable>>> {
    let pipeline = claimed.pipeline;
    claimed.set_phase(
        if resync {
            PipelinePhase::of_resync(generation).0
        } else {
            PipelinePhase::Snapshot
        },
        StatusReason::Preparing,
    );
    let scope = session_plan::scope(&pipeline.settings.scope.extent);
    if lanes.iter().any(|lane| lane.names(&scope)) {
        // Remove the scope's entry first, so that the next session pins again if this one crashes. Otherwise the source
        // might accept the old position after the new pin, and the next session would miss the gap.
        claimed
            .edit_checkpoint(std::slice::from_ref(&scope), &[])
            .await?;
    }
    let snapshot_position = if generation == 1 {
        pipeline.source.snapshot_position()
    } else {
        pipeline.source.resync_position()
    };
    let snapshot_position = waiting(
        "the source to keep its changes for this pipeline",
        snapshot_position,
    )
    .await?;
    let tables = waiting(TABLES, pipeline.source_store.tables()).await?;
    let walk = FullScanId::Snapshot(generation);
    let mut upto = vec![(walk.id(), Position::Start), (scope, Position::End)];
    upto.extend(covered_tables::entries(
        pipeline.source_store.as_ref(),
        &tables,
    ));
    upto.extend(preflight::source_entries(pipeline).await?);
    upto.extend(
        snapshot_position
            .iter()
            .map(|(partition, position)| (partition.clone(), position.clone())),
    );
    // A resync scans each table in one piece, because finding split points may take a thousand requests.
    // Otherwise use four times as many ranges as are read at once, so that the copy's duration can soon be estimated.
    let count = if resync {
        1
    } else {
        (4 * pipeline.settings.parallel).clamp(1, RANGES_MAX)
    };
    upto.extend(initial_snapshot::range_entries(
        walk,
        &pipeline.source_store.ranges(count).await?,
    ));
    if resync {
        upto.push((FullScanId::Sweep(generation).id(), Position::Start));
    }
    claimed
        .edit_checkpoint(&session_plan::obsolete_entries(lanes), &upto)
        .await?;
    pipeline_gauges::began(
        pipeline.settings.id.as_str(),
        generation,
        resync,
        &snapshot_position,
    );
    Ok(tables)
}
