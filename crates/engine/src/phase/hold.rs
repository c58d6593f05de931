//! Holds a pipeline whose brake has tripped, until an operator accepts the changes.
//!
//! A trip ends the session, so that the lanes give up what they have staged. It records the hold, and the next
//! session waits. So a restart and a takeover hold in the same way as the process that has seen the damage.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::control::ControlRecord;
use driftless_core::error::{Error, Fault, Result};
use driftless_core::model::{Acceptance, Checkpoint, CheckpointEntry, Damage, Hold, commit_time};
use driftless_core::pages::each_row;
use driftless_core::pool::Pool;
use driftless_core::source::Fut;
use driftless_core::telemetry::waits::waiting;
use tokio::sync::mpsc;

use crate::admit::Fact;
use crate::brake::Brake;
use crate::claimed_lanes::ClaimedLanes;
use crate::pipeline::{Pipeline, RepairRequest};
use crate::reason::Reason;
use crate::status::Phase;
use crate::{plan, preflight, report};

/// Records a hold that is still only `tripped`, and waits while the destination has one that is not accepted.
/// Returns whether the accepted changes need a resync.
pub(crate) async fn wait(
    claimed: &mut ClaimedLanes<'_>,
    lanes: &[Checkpoint],
    tripped: &mut Option<Hold>,
    repairs: &mut mpsc::Receiver<RepairRequest>,
) -> Result<bool> {
    let (pipeline, pool) = (claimed.pipeline, claimed.pool.clone());
    let replaces = pipeline
        .permissions()
        .replace_copy
        .then_some(Acceptance::Replacement);
    let decided = |hold: Hold| Hold {
        accepted: replaces.or(hold.accepted),
        ..hold
    };
    let known = edit(pipeline, |known| tripped.clone().or(known.map(decided))).await?;
    *tripped = None;
    if let Some(hold) = known.filter(|hold| hold.accepted.is_none()) {
        report::held(pipeline.settings.id.as_str(), &hold);
        pipeline.status.forget_lag();
        let held = async {
            tokio::select! {
                biased;
                accepted = until_accepted(pipeline, repairs) => accepted,
                Err(error) = keep_capturing(pipeline, &hold, lanes, &pool) => Err(error),
            }
        };
        claimed.idle(Box::pin(held)).await??;
        report::resumed(pipeline.settings.id.as_str());
    }
    Ok(pipeline.status.update(|status| {
        if status.phase == Phase::Held {
            (status.phase, status.reason) = (Phase::Starting, None);
        }
        status
            .hold
            .as_ref()
            .is_some_and(|hold| hold.gap_in == Some(plan::generation(lanes)))
    }))
}

/// Changes the pipeline's hold at the destination, and shows the result in the status.
pub(crate) async fn edit(
    pipeline: &Pipeline,
    edit: impl Fn(Option<Hold>) -> Option<Hold> + Sync,
) -> Result<Option<Hold>> {
    let Some(control) = &pipeline.control else {
        return Ok(None);
    };
    let edited = ControlRecord::edit_hold(&**control, pipeline.settings.id.as_str(), edit);
    let hold = waiting("the destination to say whether it is held", edited).await?;
    pipeline
        .status
        .update(|status| status.hold.clone_from(&hold));
    Ok(hold)
}

async fn until_accepted(
    pipeline: &Pipeline,
    repairs: &mut mpsc::Receiver<RepairRequest>,
) -> Result<()> {
    let gauges = report::Gauges::new(pipeline.settings.id.as_str());
    while let Some(hold) = edit(pipeline, |known| known)
        .await?
        .filter(|hold| hold.accepted.is_none())
    {
        let age = pipeline
            .clock
            .wall()
            .saturating_sub(hold.since.as_microsecond());
        pipeline.status.update(|status| {
            (status.phase, status.consistent) = (Phase::Held, false);
            status.lag = Some(Duration::from_micros(age.max(0).unsigned_abs()));
            status.problem = pipeline.source.problem();
            report::status(&gauges, status);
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
    pipeline: &Pipeline,
    hold: &Hold,
    lanes: &[Checkpoint],
    pool: &Pool,
) -> Result<Infallible> {
    let (from, mut gap_in) = (Checkpoint::meet(lanes).tail(), hold.gap_in);
    pipeline
        .status
        .update(|status| (status.lag_changes, status.reason) = (None, None));
    while gap_in.is_none() {
        let Err(error) = count_changes(pipeline, &from, pool).await;
        pipeline
            .status
            .update(|status| status.reason = Some(Reason::Failed(error.to_string())));
        if error.fault() == Fault::PositionLost {
            // Remember it: a source that went back in time soon accepts the position again.
            gap_in = Some(plan::generation(lanes));
            edit(pipeline, |known| {
                known.map(|known| Hold { gap_in, ..known })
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

async fn count_changes(pipeline: &Pipeline, from: &Checkpoint, pool: &Pool) -> Result<Infallible> {
    let (mut tail, mut changes) = (pipeline.source.tail(from, pool).await?, 0);
    loop {
        let batch = tail.next().await?;
        changes += batch.rows_after(from.get(&batch.partition)).count() as u64;
        pipeline
            .status
            .update(|status| (status.lag_changes, status.reason) = (Some(changes), None));
    }
}

/// Whether the replica has been a good one, so that there is something to protect.
fn has_followed(lanes: &[Checkpoint]) -> bool {
    plan::was_consistent(lanes) || plan::generation(lanes) > 1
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
    let mut brake = Brake::new(Arc::clone(&pipeline.converter), threshold);
    waiting(
        "the destination to list its items",
        each_row(&*pipeline.sink_store, |row| brake.note(row, true)),
    )
    .await?;
    // The operator means to remove what a new filter leaves out.
    let scope = plan::scope(&pipeline.settings.scope.extent);
    let is_rescoped = lanes
        .iter()
        .flat_map(Checkpoint::entries)
        .any(|(entry, _)| matches!(entry, CheckpointEntry::Scope(_)) && entry.id() != scope);
    brake.is_armed = has_followed(lanes) && !is_rescoped && !pipeline.permissions().accept_held;
    claimed.dispatcher.brake = Some(brake);
    Ok(())
}

/// Arms the brake of a replica that has become consistent, and ends the hold whose changes it now has.
pub(crate) async fn arm(claimed: &mut ClaimedLanes<'_>) -> Result<()> {
    claimed
        .dispatcher
        .brake
        .iter_mut()
        .for_each(|brake| brake.is_armed = true);
    if claimed
        .pipeline
        .status
        .update(|status| status.hold.is_some())
    {
        edit(claimed.pipeline, |known| {
            known.filter(|hold| hold.accepted.is_none())
        })
        .await?;
    }
    Ok(())
}

/// Decides what becomes of a session whose source shows the harm `fact`: it holds, goes on, or is refused.
pub(crate) fn on_harm(
    claimed: &ClaimedLanes<'_>,
    lanes: &[Checkpoint],
    fact: Option<Fact>,
    may_hold: bool,
) -> Result<Option<Hold>> {
    let pipeline = claimed.pipeline;
    let Some(fact) = fact.filter(|fact| !pipeline.permissions().overrides(fact)) else {
        return Ok(None);
    };
    // At the start of a process, another source is most likely a mistake in `src`, and must leave no record.
    let is_mistake =
        matches!(fact, Fact::OtherCluster | Fact::OtherSource) && !pipeline.status.get().is_settled;
    if may_hold && !is_mistake && claimed.dispatcher.brake.is_some() && has_followed(lanes) {
        return Ok(Some(hold_now(pipeline, Damage::Source(fact.harm()))));
    }
    pipeline.admit(preflight::UPDATE, fact).map(|()| None)
}

/// Reads the source, and returns a hold if a resync would destroy the replica. That is known before the first write, so
/// the held replica is still a state that the source had.
pub(crate) fn judge_resync<'p>(claimed: &ClaimedLanes<'p>) -> Fut<'p, Option<Hold>> {
    let (pipeline, brake) = (claimed.pipeline, brake_for_resync(claimed).cloned());
    let gap_in = Some(plan::generation(std::slice::from_ref(
        claimed.dispatcher.routed(),
    )));
    Box::pin(async move {
        let Some(brake) = brake else { return Ok(None) };
        let mut removed = brake.clone();
        waiting(
            "the source to list its items",
            each_row(&*pipeline.source_store, |row| removed.strike(row)),
        )
        .await?;
        Ok(brake.judge_resync(&removed).map(|damage| Hold {
            gap_in,
            ..hold_now(pipeline, damage)
        }))
    })
}

/// Judges a resync again, after its snapshot position has added tables to the stream. Neither store showed them before,
/// and the replica may have rows of an earlier table of the same name.
pub(crate) async fn judge_again(
    claimed: &mut ClaimedLanes<'_>,
    lanes: &[Checkpoint],
) -> Result<Option<Hold>> {
    claimed.dispatcher.brake = None;
    take_census(claimed, lanes).await?;
    judge_resync(claimed).await
}

/// Returns the brake, if it must judge a resync.
pub(crate) fn brake_for_resync<'c>(claimed: &'c ClaimedLanes<'_>) -> Option<&'c Brake> {
    let removes = !claimed.foreign || claimed.pipeline.settings.permissions.prune;
    claimed
        .dispatcher
        .brake
        .as_ref()
        .filter(|brake| brake.is_armed && removes)
}

fn hold_now(pipeline: &Pipeline, damage: Damage) -> Hold {
    Hold::new(
        damage,
        commit_time(pipeline.clock.wall()).unwrap_or_default(),
    )
}
