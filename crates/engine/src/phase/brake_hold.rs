//! Holds a pipeline whose brake has tripped, until an operator accepts the changes.
//!
//! A trip ends the session, so that the lanes give up what they have staged. It records the hold, and the next
//! session waits. So a restart and a takeover hold in the same way as the process that has seen the damage.
//! The brake stays armed after an acceptance, and only the owner of the lanes sets or ends a hold.

use std::sync::Arc;
use std::time::Duration;

use driftless_core::batch_pool::BatchPool;
use driftless_core::control_record::ControlRecord;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{
    BrakeHold, Checkpoint, ConsentScope, DamageAcceptance, DetectedDamage, HeldDamageBacklog,
    commit_time,
};
use driftless_core::page_reader::each_row_within;
use driftless_core::source::BoxedFuture;
use driftless_core::telemetry::wait_registry::waiting;
use tokio::sync::mpsc;

use crate::claimed_lanes::ClaimedLanes;
use crate::damage_brake::{DamageBrake, DamageBrakeRules, DeletionThreshold};
use crate::engine_status::PipelinePhase;
use crate::pipeline::{EnginePipeline, RepairRequest};
use crate::status_reason::StatusReason;
use crate::write_admission::WriteRefusal;
use crate::{pipeline_gauges, preflight, session_plan};

const HOLD: &str = "the destination to say whether it is held";

/// Records a hold that is still only `tripped`, and waits while the destination has one that is not accepted.
/// Returns whether the accepted changes need a resync.
pub(crate) async fn wait(
    claimed: &mut ClaimedLanes<'_>,
    lanes: &[Checkpoint],
    tripped: &mut Option<BrakeHold>,
    repairs: &mut mpsc::Receiver<RepairRequest>,
) -> Result<bool> {
    let pipeline = claimed.pipeline;
    let pool = claimed.pool.clone();
    let epochs = claimed.epochs.clone();
    // The first claim has no earlier owner.
    if let (Some(control), Some(_)) = (&pipeline.control, pipeline.settings.brake)
        && epochs.iter().any(|epoch| *epoch > 1)
    {
        waiting(HOLD, ControlRecord::fence_holds(&**control)).await?;
    }
    record(pipeline, &epochs, tripped).await?;

    let decided = |hold: BrakeHold| {
        if !pipeline.is_told_to_replace() {
            return hold;
        }
        let named = hold.acceptance(&HeldDamageBacklog::default(), ConsentScope::Named);
        hold.clone().accept(
            &hold,
            &DamageAcceptance {
                replaces: true,
                ..named
            },
        )
    };
    let known = edit(pipeline, &epochs, |known| known.map(decided)).await?;
    if let Some(hold) = known.filter(|hold| hold.accepted.is_none()) {
        pipeline_gauges::held(pipeline.settings.id.as_str(), &hold);
        pipeline.status.forget_lag();
        let held = async {
            tokio::select! {
                biased;
                accepted = until_accepted(pipeline, repairs) => accepted,
                Err(error) = keep_capturing(pipeline, &epochs, &hold, lanes, &pool) => Err(error),
            }
        };
        claimed.idle(Box::pin(held)).await??;
        pipeline_gauges::resumed(pipeline.settings.id.as_str());
    }
    Ok(pipeline.status.update(|status| {
        if status.progress.phase == PipelinePhase::Held {
            status.progress.phase = PipelinePhase::Starting;
            status.progress.reason = None;
        }
        status
            .hold
            .as_ref()
            .is_some_and(|hold| hold.gap_in == Some(session_plan::generation(lanes)))
    }))
}

/// Moves the hold that has `tripped`, if any, into the destination's record.
pub(crate) async fn record(
    pipeline: &EnginePipeline,
    epochs: &[u64],
    tripped: &mut Option<BrakeHold>,
) -> Result<()> {
    if let Some(hold) = &*tripped {
        edit(pipeline, epochs, |known| {
            Some(hold.clone().succeeding(known))
        })
        .await?;
    }
    *tripped = None;
    Ok(())
}

/// Reads the pipeline's hold into the status. Returns it if it waits for a decision.
pub(crate) async fn pending(pipeline: &EnginePipeline) -> Result<Option<BrakeHold>> {
    let Some(control) = &pipeline.control else {
        return Ok(None);
    };
    let mut record = waiting(HOLD, ControlRecord::read(&**control)).await?;
    let hold = record.holds.remove(pipeline.settings.id.as_str());
    pipeline
        .status
        .update(|status| status.hold.clone_from(&hold));
    Ok(hold.filter(|hold| hold.accepted.is_none()))
}

/// Fails unless this process still owns the lanes that it has claimed under `epochs`.
async fn check_claim(pipeline: &EnginePipeline, epochs: &[u64]) -> Result<()> {
    let id = &pipeline.settings.id;
    // Epochs begin anew after `forget`, so the owner counts too.
    let is_ours = pipeline.sink.inspect(id).await?.is_some_and(|record| {
        record.owner == pipeline.settings.owner
            && record.lanes.iter().map(|lane| &lane.epoch).eq(epochs)
    });
    if is_ours {
        return Ok(());
    }
    Err(Error::fenced(format!(
        "cannot change the hold of {id}: another process has claimed the pipeline"
    )))
}

/// Changes the pipeline's hold under the claim with these `epochs`, and shows the result in the status.
async fn edit(
    pipeline: &EnginePipeline,
    epochs: &[u64],
    edit: impl Fn(Option<BrakeHold>) -> Option<BrakeHold> + Sync,
) -> Result<Option<BrakeHold>> {
    let Some(control) = &pipeline.control else {
        return Ok(None);
    };
    let name = pipeline.settings.id.as_str();
    let edited =
        ControlRecord::edit_hold_as_owner(&**control, name, || check_claim(pipeline, epochs), edit);
    let hold = waiting(HOLD, Box::pin(edited)).await?;
    pipeline
        .status
        .update(|status| status.hold.clone_from(&hold));
    Ok(hold)
}

async fn until_accepted(
    pipeline: &EnginePipeline,
    repairs: &mut mpsc::Receiver<RepairRequest>,
) -> Result<()> {
    let gauges = pipeline_gauges::PipelineGauges::new(pipeline.settings.id.as_str());
    while let Some(hold) = pending(pipeline).await? {
        let age = pipeline
            .clock
            .wall()
            .saturating_sub(hold.since.as_microsecond());
        pipeline.status.update(|status| {
            status.progress.phase = PipelinePhase::Held;
            status.progress.consistent = false;
            status.progress.lag = Some(Duration::from_micros(age.max(0).unsigned_abs()));
            status.progress.problem = pipeline.source.problem();
            pipeline_gauges::status(&gauges, status);
        });
        while let Ok(request) = repairs.try_recv() {
            drop(request.send(Err(
                Error::config(hold.to_string()).during("repair the replica"),
            )));
        }
        pipeline
            .clock
            .sleep(pipeline.settings.timing.periods.tick)
            .await;
    }
    Ok(())
}

/// Reads and counts the held changes, and releases none. That keeps the journal current, and the source's limits on
/// retained history in force. Fails only if a gap cannot be recorded.
async fn keep_capturing(
    pipeline: &EnginePipeline,
    epochs: &[u64],
    hold: &BrakeHold,
    lanes: &[Checkpoint],
    pool: &BatchPool,
) -> Result<!> {
    let from = Checkpoint::meet(lanes).tail();
    let mut gap_in = hold.gap_in;
    pipeline.status.update(|status| {
        status.progress.lag_changes = None;
        status.progress.reason = None;
    });
    while gap_in.is_none() {
        let Err(error) = count_changes(pipeline, &from, pool).await;
        pipeline.status.update(|status| {
            status.progress.reason = Some(StatusReason::Failed(error.to_string()))
        });
        if error.kind() == ErrorKind::PositionLost {
            // Remember it: a source that went back in time soon accepts the position again.
            gap_in = Some(session_plan::generation(lanes));
            edit(pipeline, epochs, |known| {
                known.map(|known| BrakeHold { gap_in, ..known })
            })
            .await?;
        }
        // Each attempt reads all held changes again, so pause for long.
        pipeline
            .clock
            .sleep(pipeline.settings.timing.periods.tables)
            .await;
    }
    std::future::pending().await
}

async fn count_changes(
    pipeline: &EnginePipeline,
    from: &Checkpoint,
    pool: &BatchPool,
) -> Result<!> {
    let mut tail = pipeline.source.tail(from, pool).await?;
    let mut changes = 0;
    loop {
        let batch = tail.next().await?;
        changes += batch.rows_after(from.get(&batch.partition)).count() as u64;
        pipeline.status.update(|status| {
            status.progress.lag_changes = Some(changes);
            status.progress.reason = None;
        });
    }
}

/// Whether the replica has been a good one, so that there is something to protect.
fn has_followed(lanes: &[Checkpoint]) -> bool {
    session_plan::was_consistent(lanes) || session_plan::generation(lanes) > 1
}

/// Reads the replica into the census of the session's brake, if it has a brake. Call it before the first change.
pub(crate) async fn take_census(
    claimed: &mut ClaimedLanes<'_>,
    lanes: &[Checkpoint],
) -> Result<()> {
    let pipeline = claimed.pipeline;
    let (Some(threshold), Some(_), None) = (
        pipeline.settings.brake,
        &pipeline.control,
        &claimed.dispatcher.brake,
    ) else {
        return Ok(());
    };
    let mut brake = census(pipeline, threshold).await?;
    let is_worth_keeping = has_followed(lanes) || session_plan::is_cloned(lanes);
    brake.is_armed = is_worth_keeping && !pipeline.is_told_to_replace();
    let status = pipeline.status.get();
    brake.accepted = status.hold.map(Arc::new);
    // A new machine does not know how far the replica has come.
    let snapshot = pipeline.source.repeats_until(&Checkpoint::meet(lanes));
    brake.complete = status
        .progress
        .complete
        .or(pipeline.settings.complete)
        .max(snapshot);
    claimed.dispatcher.brake = Some(brake);
    Ok(())
}

/// Reads the replica into a new brake. The store hides what the pipeline's filter leaves out, so exactly those keys
/// never count.
///
/// # Errors
/// When the destination does not answer.
pub async fn census(
    pipeline: &EnginePipeline,
    threshold: DeletionThreshold,
) -> Result<DamageBrake> {
    let mut brake = DamageBrake::new(DamageBrakeRules {
        policy: Arc::clone(&pipeline.damage_policy),
        threshold,
    });
    let listed = each_row_within(&*pipeline.sink_store, pipeline.settings.memory, |row| {
        brake.note(row, true)
    });
    waiting("the destination to list its items", listed).await?;
    Ok(brake)
}

/// Reads the source, and returns the damage for which `brake` would hold a resync.
///
/// # Errors
/// When the source does not answer.
pub async fn removals(
    pipeline: &EnginePipeline,
    brake: &DamageBrake,
) -> Result<Vec<DetectedDamage>> {
    let mut removed = brake.clone();
    let listed = each_row_within(&*pipeline.source_store, pipeline.settings.memory, |row| {
        removed.strike(row)
    });
    waiting("the source to list its items", listed).await?;
    Ok(brake.judge_resync(&removed))
}

/// Arms the brake of a replica that has become consistent.
pub(crate) fn arm(claimed: &mut ClaimedLanes<'_>) {
    if let Some(brake) = &mut claimed.dispatcher.brake {
        brake.is_armed = true;
        brake.accepted = None;
    }
}

/// Ends the hold whose changes the replica now has. The checkpoint must have the consent by then, or a crash loses it.
pub(crate) async fn end_accepted(claimed: &mut ClaimedLanes<'_>) -> Result<()> {
    let hold = claimed.pipeline.status.update(|status| status.hold.clone());
    if let Some(applied) = hold.filter(|hold| hold.accepted.is_some()) {
        let end = |known: Option<BrakeHold>| known.filter(|hold| !hold.is_same_trip(&applied));
        edit(claimed.pipeline, &claimed.epochs, end).await?;
    }
    Ok(())
}

/// Decides what becomes of a session whose source shows the harm `fact`: it holds, goes on, or is refused.
pub(crate) fn on_harm(
    claimed: &ClaimedLanes<'_>,
    lanes: &[Checkpoint],
    fact: Option<WriteRefusal>,
    may_hold: bool,
) -> Result<Option<BrakeHold>> {
    let pipeline = claimed.pipeline;
    let Some(fact) = fact.filter(|fact| !pipeline.permissions().overrides(fact)) else {
        return Ok(None);
    };
    // At the start of a process, another source is most likely a mistake in `src`, and must leave no record.
    let is_mistake = matches!(fact, WriteRefusal::OtherCluster | WriteRefusal::OtherSource)
        && !pipeline.status.get().is_settled;
    if may_hold && !is_mistake && claimed.dispatcher.brake.is_some() && has_followed(lanes) {
        let damage = match fact {
            WriteRefusal::RolledBack(sign) => DetectedDamage::RolledBack(sign),
            fact => DetectedDamage::Source(fact.harm()),
        };
        return Ok(hold_now(pipeline, vec![damage]));
    }
    pipeline.admit(preflight::UPDATE, fact).map(|()| None)
}

/// Reads the source, and returns a hold if a resync would destroy the replica. That is known before the first write, so
/// the held replica is still a state that the source had.
pub(crate) fn judge_resync<'p>(claimed: &ClaimedLanes<'p>) -> BoxedFuture<'p, Option<BrakeHold>> {
    let pipeline = claimed.pipeline;
    let brake = brake_for_resync(claimed).cloned();
    let gap_in = Some(session_plan::generation(std::slice::from_ref(
        claimed.dispatcher.routed(),
    )));
    Box::pin(async move {
        let Some(brake) = brake else { return Ok(None) };
        let damages = removals(pipeline, &brake).await?;
        Ok(hold_now(pipeline, damages).map(|hold| BrakeHold { gap_in, ..hold }))
    })
}

/// Judges a resync again after its snapshot position: the stream does not bring what was deleted just before that.
///
/// If that position has added tables to the stream, neither store showed them before, and the replica may have rows of
/// an earlier table of the same name.
pub(crate) async fn judge_again(
    claimed: &mut ClaimedLanes<'_>,
    lanes: &[Checkpoint],
    has_more_tables: bool,
) -> Result<Option<BrakeHold>> {
    if has_more_tables {
        claimed.dispatcher.brake = None;
        take_census(claimed, lanes).await?;
    }
    judge_resync(claimed).await
}

/// Returns the brake, if it must judge a resync.
pub(crate) fn brake_for_resync<'c>(claimed: &'c ClaimedLanes<'_>) -> Option<&'c DamageBrake> {
    let removes = !claimed.foreign || claimed.pipeline.settings.permissions.prune;
    claimed
        .dispatcher
        .brake
        .as_ref()
        .filter(|brake| brake.is_armed && removes)
}

fn hold_now(pipeline: &EnginePipeline, damages: Vec<DetectedDamage>) -> Option<BrakeHold> {
    BrakeHold::naming(
        damages,
        commit_time(pipeline.clock.wall()).unwrap_or_default(),
    )
}
