//! Follows the source after the first copy. Passes the batches of the source's stream, the *tail*, to the lanes. Tells
//! the tail the *frontier*, the checkpoint that all lanes have passed, so that the source may forget older changes.
//! Runs a resync or a repair at the same time.

use std::sync::Arc;
use std::time::Duration;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{
    BrakeHold, ChangeBatch, ChangeOp, Checkpoint, CheckpointMarker, FullScanId, Position,
    SourceTable,
};
use driftless_core::source::{BoxedFuture, CaptureMethod, ChangeStream};
use tokio::sync::{mpsc, oneshot};

use crate::claimed_lanes::{ClaimedLanes, SessionWakeup};
use crate::damage_brake::DamageBrake;
use crate::diff::comparison_counts::ComparisonCounts;
use crate::diff::fork_point_search::RecentChangeLog;
use crate::engine_status::PipelinePhase;
use crate::flow::resync_handoff::ResyncHandoff;
use crate::lane::commit_builder::new_rows;
use crate::phase::consistency_tracker::{
    ConsistencyTracker, declare_consistent, is_recorded, publish_state, record_consistent,
};
use crate::phase::lineage_watch::SourceLineageWatcher;
use crate::phase::resync::ResyncComparer;
use crate::phase::stale_tables::{self, TablesReadyForResync};
use crate::phase::{brake_hold, covered_tables, initial_snapshot};
use crate::pipeline::{EnginePipeline, RepairRequest};
use crate::session_plan::{self, SessionPlan};
use crate::{pipeline_gauges, preflight};

/// Why [`run`] has ended.
pub(crate) enum FollowEndReason {
    Held(BrakeHold),
    /// The lanes have committed everything. The next tail must include these tables.
    Refitted(TablesReadyForResync),
}

/// The event that ended a wait.
enum FollowWakeup {
    Batch(ChangeBatch),
    Compared(Result<ComparisonCounts>),
    /// A side task has left something for the loop: a request of the comparer in `FollowBackgroundTasks::handoff`, the
    /// source's head in `FollowBackgroundTasks::answer`, or its new lineage.
    Noted,
    /// The result of building the sink's deferred keys and indexes.
    Built(Result<()>),
    Repair(Option<RepairRequest>),
    /// The brake's verdict on the repair of a known difference.
    Judged(Result<Option<BrakeHold>>),
    Refitted(Result<TablesReadyForResync>),
    /// The source's current tables.
    Tables(Result<covered_tables::CurrentTables>),
}

/// The tasks that run beside the tail.
struct FollowBackgroundTasks<'p> {
    handoff: &'p ResyncHandoff,
    /// The running walk of a resync or repair.
    comparer: Option<BoxedFuture<'p, ComparisonCounts>>,
    /// The channel to the operator who requested a repair; `None` if nobody has.
    requester: Option<RepairRequest>,
    /// The brake's running check before the repair of a known difference, and when the next one may begin.
    judging: Option<BoxedFuture<'p, Option<BrakeHold>>>,
    next_repair: Duration,
    /// The pending request for the head that [`ConsistencyTracker::NeedsHead`] waits for.
    target: Option<BoxedFuture<'p, Checkpoint>>,
    /// The source's answer to the request in `target`.
    answer: Option<Result<Checkpoint>>,
    /// The running build of the sink's deferred keys and indexes, which need a consistent copy.
    building: Option<BoxedFuture<'p, ()>>,
    /// The next check of the source's tables.
    tables: BoxedFuture<'p, covered_tables::CurrentTables>,
    /// Whether the last check found a table whose changes the stream may have missed.
    tables_check_failed: bool,
    /// The wait for stale tables that can be resynced, and then its result.
    refitting: Option<BoxedFuture<'p, TablesReadyForResync>>,
    refitted: Option<TablesReadyForResync>,
    consistency: ConsistencyTracker,
    lineage: SourceLineageWatcher<'p>,
}

/// Follows the source's open stream `tail` and resyncs the `refitted` tables. Sets `made_progress` once the sink is
/// consistent.
pub(crate) async fn run(
    claimed: &mut ClaimedLanes<'_>,
    tail: &mut dyn ChangeStream,
    plan: SessionPlan,
    tables: &[Arc<SourceTable>],
    refitted: Option<&TablesReadyForResync>,
    repairs: &mut mpsc::Receiver<RepairRequest>,
    made_progress: &mut bool,
) -> Result<FollowEndReason> {
    claimed.opened();
    // Take a waiting repair request from the queue now, so that the next session does not repeat a repair that fails.
    // Ignore the request if the operator has left.
    let mut has_stale = !claimed.pipeline.status.get().stale_tables.is_empty();
    let requester = if plan == SessionPlan::Follow && !has_stale {
        repairs.try_recv().ok()
    } else {
        None
    };
    let requester = requester.filter(|requester| !requester.is_closed());
    let plan = if requester.is_some() {
        resync_first(claimed).await?
    } else {
        plan
    };
    let status = &claimed.pipeline.status;
    status.note_working();
    status.update(|status| status.quiet_since = Some(claimed.pipeline.clock.wall()));
    status.recent_changes().resume(claimed.dispatcher.routed());

    let handoff = ResyncHandoff::default();
    let mut tasks = FollowBackgroundTasks::new(claimed, &handoff, &plan, refitted, requester);
    loop {
        advance_and_release(claimed, tail, &handoff).await?;
        assert!(
            tasks.comparer.is_some() || claimed.dispatcher.window.is_none(),
            "a window must end with its comparer"
        );
        // Do not forget closed partitions while the loop waits for the frontier to reach a head, because that head may
        // still list them.
        if tasks.comparer.is_none() && matches!(tasks.consistency, ConsistencyTracker::Done) {
            forget_ended(claimed)?;
            tasks.judge_difference(claimed);
            if has_stale && let Some(next) = tasks.next_refitted(claimed) {
                drop(tasks);
                return claimed
                    .flush()
                    .await
                    .map(|()| FollowEndReason::Refitted(next));
            }
        }
        tasks.lineage.record(claimed)?;
        tasks.request_needed_head(claimed);
        record_consistent(claimed, &mut tasks.consistency, refitted)?;
        if matches!(tasks.consistency, ConsistencyTracker::Recording(_)) {
            brake_hold::arm(claimed);
        }
        if is_recorded(claimed, &tasks.consistency) {
            brake_hold::end_accepted(claimed).await?;
            declare_consistent(claimed, &mut tasks.consistency, refitted);
            has_stale = !claimed.pipeline.status.get().stale_tables.is_empty();
            *made_progress = true;
            tasks.building = Some(
                claimed
                    .pipeline
                    .sink
                    .settle(claimed.pipeline.converter.sink_tables(tables)),
            );
        }
        publish_state(claimed, &tasks.consistency);

        let event = match tasks.event(claimed, tail, repairs).await {
            // Write the received changes into the sink before the session ends. A source that is gone cannot send them
            // again. If a person must alter the sink's tables, these changes would not fit afterwards.
            Err(error)
                if error.kind().is_recoverable()
                    || error.kind() == ErrorKind::Config
                    || !error.tables().is_empty() =>
            {
                return drain_and_fail(claimed, tasks, error).await;
            }
            event => event?,
        };
        if let SessionWakeup::Ready(wakeup) = event
            && let Some(hold) = tasks.handle(claimed, wakeup)?
        {
            return Ok(FollowEndReason::Held(hold));
        }
    }
}

/// Lets the lanes write the changes that they have, then returns `error`.
async fn drain_and_fail(
    claimed: &mut ClaimedLanes<'_>,
    tasks: FollowBackgroundTasks<'_>,
    error: Error,
) -> Result<FollowEndReason> {
    drop(tasks);
    if !claimed.is_as_claimed() {
        claimed.drain().await?;
    }
    Err(error)
}

impl<'p> FollowBackgroundTasks<'p> {
    /// Prepares the tasks that run beside the tail, and starts the resync if `plan` has one.
    fn new(
        claimed: &ClaimedLanes<'p>,
        handoff: &'p ResyncHandoff,
        plan: &SessionPlan,
        refitted: Option<&'p TablesReadyForResync>,
        requester: Option<RepairRequest>,
    ) -> Self {
        let frontier = claimed.dispatcher.frontier().checkpoint();
        let has_entries = frontier.names(&CheckpointMarker::Table("").id());
        let tables = Box::pin(covered_tables::read_after_pause(
            claimed.pipeline,
            has_entries,
        ));
        let (comparer, consistency) = if let SessionPlan::Resync { generation } = *plan {
            let (state, reason) = PipelinePhase::of_resync(generation);
            claimed.set_phase(state, reason);
            let resync: BoxedFuture<'p, ComparisonCounts> = Box::pin(
                ResyncComparer::new(claimed, handoff).resync(generation, frontier.clone()),
            );
            (Some(resync), ConsistencyTracker::Walking { generation })
        } else if let Some(refitted) = refitted {
            claimed.signals.read_ahead.unsettle(refitted.names.clone());
            let resync: BoxedFuture<'p, ComparisonCounts> =
                Box::pin(refitted.compare(ResyncComparer::new(claimed, handoff)));
            (Some(resync), ConsistencyTracker::WalkingTables)
        } else {
            publish_state(claimed, &ConsistencyTracker::NeedsHead);
            (None, ConsistencyTracker::NeedsHead)
        };
        Self {
            handoff,
            comparer,
            requester,
            judging: None,
            next_repair: Duration::ZERO,
            target: None,
            answer: None,
            building: None,
            tables,
            tables_check_failed: false,
            refitting: None,
            refitted: None,
            consistency,
            lineage: SourceLineageWatcher::new(claimed),
        }
    }

    /// Waits for a batch of the tail, a result of a side task, or a repair request. Cancel-safe.
    async fn next(
        &mut self,
        tail: &mut dyn ChangeStream,
        repairs: &mut mpsc::Receiver<RepairRequest>,
        may_ask: bool,
    ) -> Result<FollowWakeup> {
        let may_ask = may_ask
            && self.requester.is_none()
            && self.comparer.is_none()
            && self.judging.is_none();
        tokio::select! {
                    biased;
                    tally = wait(&mut self.comparer) => Ok(FollowWakeup::Compared(tally)),
                    () = self.handoff.placed() => Ok(FollowWakeup::Noted),
                    head = wait(&mut self.target) => {
                        self.target = None;
        self.answer = Some(head);
                        Ok(FollowWakeup::Noted)
                    }
                    hold = wait(&mut self.judging) => Ok(FollowWakeup::Judged(hold)),
                    built = wait(&mut self.building) => Ok(FollowWakeup::Built(built)),
                    refitted = wait(&mut self.refitting) => Ok(FollowWakeup::Refitted(refitted)),
                    tables = &mut self.tables => Ok(FollowWakeup::Tables(tables)),
                    () = self.lineage.found() => Ok(FollowWakeup::Noted),
                    batch = tail.next() => Ok(FollowWakeup::Batch(batch?)),
                    request = repairs.recv(), if may_ask => Ok(FollowWakeup::Repair(request)),
                }
    }

    /// Begins the repair of a difference that the status shows. No operator has looked at it, and it may be the source
    /// that was harmed behind its stream's back. So the brake comes first.
    fn judge_difference(&mut self, claimed: &ClaimedLanes<'p>) {
        let pipeline = claimed.pipeline;
        if self.judging.is_none()
            && pipeline.status.update(|status| status.difference.is_some())
            && pipeline.clock.now() >= self.next_repair
        {
            self.next_repair = pipeline.clock.now() + pipeline.settings.timing.periods.tables;
            self.judging = Some(brake_hold::judge_resync(claimed));
        }
    }

    /// Has the stale tables refitted. Returns some, once the lanes have received the tail up to their head.
    fn next_refitted(&mut self, claimed: &ClaimedLanes<'p>) -> Option<TablesReadyForResync> {
        if self.refitting.is_none() && self.refitted.is_none() && self.building.is_none() {
            let brake = brake_hold::brake_for_resync(claimed).map(DamageBrake::without_census);
            self.refitting = Some(Box::pin(stale_tables::refit(claimed.pipeline, brake)));
        }
        self.refitted.take_if(|next| {
            claimed.dispatcher.routed().covers(&next.head) && !claimed.dispatcher.is_open()
        })
    }

    /// Requests the source's head, if [`ConsistencyTracker::NeedsHead`] waits for it and no request is pending.
    fn request_needed_head(&mut self, claimed: &ClaimedLanes<'p>) {
        if matches!(self.consistency, ConsistencyTracker::NeedsHead) && self.target.is_none() {
            claimed.signals.read_ahead.clear();
            self.target = Some(Box::pin(request_head(claimed.pipeline)));
        }
    }

    /// Waits for an event that the loop must handle.
    async fn event(
        &mut self,
        claimed: &mut ClaimedLanes<'_>,
        tail: &mut dyn ChangeStream,
        repairs: &mut mpsc::Receiver<RepairRequest>,
    ) -> Result<SessionWakeup<FollowWakeup>> {
        // A repair leaves out stale tables, so it waits for their resync.
        let may_ask = claimed
            .pipeline
            .status
            .update(|status| !status.is_any_table_due());
        let event = claimed.event(self.next(tail, repairs, may_ask)).await?;
        if !matches!(event, SessionWakeup::Ready(FollowWakeup::Batch(_))) {
            stale_tables::refuse_unfollowed(claimed)?;
        }
        if let Some(head) = self.answer.take()
            && let Some(head) = claimed.unless_busy(head)?
        {
            self.consistency = ConsistencyTracker::Until {
                head: head.tail(),
                is_flushed: false,
            };
        }
        Ok(event)
    }

    fn handle<'a: 'p>(
        &mut self,
        claimed: &mut ClaimedLanes<'a>,
        wakeup: FollowWakeup,
    ) -> Result<Option<BrakeHold>> {
        match wakeup {
            FollowWakeup::Batch(batch) => {
                let now = claimed.pipeline.clock.wall();
                let routed = claimed.dispatcher.routed().get(&batch.partition);
                let writes = new_rows(&batch, routed)
                    .any(|row| row.op != ChangeOp::Delete && !row.table.is_pseudo());
                claimed.pipeline.status.update(|status| {
                    status.last_write = writes.then_some(now).or(status.last_write);
                    if !batch.is_empty() {
                        status.is_compared = false;
                        status.quiet_since = Some(now);
                    }
                });
                note_recent(claimed, &batch);
                return claimed.dispatcher.changes(claimed.pool.compact(batch), now);
            }
            FollowWakeup::Noted => {}
            FollowWakeup::Refitted(refitted) => {
                self.refitted = Some(refitted?);
                self.refitting = None;
            }
            FollowWakeup::Tables(tables) => {
                covered_tables::recheck(claimed, tables, &mut self.tables_check_failed)?;
                self.tables = Box::pin(covered_tables::read_after_pause(claimed.pipeline, true));
            }
            FollowWakeup::Built(built) => {
                self.building = None;
                // If the sink cannot build its keys and indexes now, the next start tries again.
                built.or_else(|error| {
                    if error.kind().is_transient() {
                        Ok(())
                    } else {
                        Err(error)
                    }
                })?;
            }
            FollowWakeup::Compared(tally) => {
                self.comparer = None;
                // The last window is still open if its step found no difference, or failed.
                claimed.dispatcher.window = None;
                let requester = self.requester.take();
                if let ConsistencyTracker::Walking { generation } = self.consistency {
                    finish_resync(claimed, generation, tally, requester)?;
                    self.consistency = ConsistencyTracker::NeedsHead;
                } else if let ConsistencyTracker::WalkingTables = self.consistency {
                    let pipeline = claimed.pipeline.settings.id.as_str();
                    let tally = tally?;
                    pipeline_gauges::compared(pipeline, &tally);
                    pipeline_gauges::kept(pipeline, tally.kept);
                    self.consistency = ConsistencyTracker::NeedsHead;
                } else {
                    match &tally {
                        Ok(tally) => report_comparison(claimed, tally),
                        Err(error) => pipeline_gauges::not_repaired(
                            claimed.pipeline.settings.id.as_str(),
                            error,
                        ),
                    }
                    // The operator may have left; the repair itself is done.
                    drop(requester.map(|requester| requester.send(tally)));
                }
            }
            FollowWakeup::Judged(hold) => {
                self.judging = None;
                match hold {
                    Ok(None) => {
                        self.comparer = Some(Box::pin(
                            ResyncComparer::new(claimed, self.handoff).repair(),
                        ))
                    }
                    Ok(hold) => return Ok(hold),
                    Err(error) => {
                        pipeline_gauges::not_repaired(claimed.pipeline.settings.id.as_str(), &error)
                    }
                }
            }
            FollowWakeup::Repair(Some(request)) => {
                self.requester = Some(request);
                self.comparer = Some(Box::pin(
                    ResyncComparer::new(claimed, self.handoff).repair(),
                ));
            }
            // The channel is closed, so each read would return at once. Store a dummy request, because the loop does
            // not read the channel while `requester` holds one.
            FollowWakeup::Repair(None) => self.requester = Some(oneshot::channel().0),
        }
        Ok(None)
    }
}

fn note_recent(claimed: &ClaimedLanes<'_>, batch: &ChangeBatch) {
    let pipeline = claimed.pipeline;
    if pipeline.damage_policy.rollback_policy().is_none() {
        return;
    }

    // A pass finds changes in the order of their keys, which dates nothing.
    let is_polled = pipeline
        .source
        .feed()
        .is_some_and(|feed| feed.way == CaptureMethod::Compare);
    let mut recent = pipeline.status.recent_changes();
    if is_polled {
        *recent = RecentChangeLog::default();
    } else {
        recent.note(batch, claimed.dispatcher.routed());
    }
}

/// Requests the source's head. If the source does not answer, pauses before returning the error.
async fn request_head(pipeline: &EnginePipeline) -> Result<Checkpoint> {
    let head = pipeline.source.head().await;
    if head
        .as_ref()
        .is_err_and(|error| error.kind().is_recoverable())
    {
        pipeline
            .clock
            .sleep(pipeline.settings.timing.periods.tick)
            .await;
    }
    head
}

/// Does the work between two waits: advances the frontier, and lets the source forget older changes.
async fn advance_and_release(
    claimed: &mut ClaimedLanes<'_>,
    tail: &mut dyn ChangeStream,
    handoff: &ResyncHandoff,
) -> Result<()> {
    let moved = claimed.dispatcher.advance();
    handoff.serve(&mut claimed.dispatcher)?;
    claimed.tick();
    if moved {
        tail.release(&claimed.dispatcher.frontier().checkpoint().tail())
            .await?;
    }
    Ok(())
}

/// Turns a requested repair into a resync. Call it before the lanes get any change. A plain repair is not enough: the
/// stream may begin with a patch for a row that the sink lacks. A lane may read that row from the source only while the
/// sink counts as not consistent, as it does during a resync.
///
/// The checkpoint records the resync as a new generation, without a new pin. So after a crash, the next session
/// finishes the resync before it counts the sink as consistent.
async fn resync_first(claimed: &mut ClaimedLanes<'_>) -> Result<SessionPlan> {
    let pipeline = claimed.pipeline;
    preflight::refuse_untrusted_source(pipeline).await?;
    let last = session_plan::generation(std::slice::from_ref(
        claimed.dispatcher.frontier().checkpoint(),
    ));
    let generation = last + 1;
    let (state, reason) = PipelinePhase::of_resync(generation);
    claimed.set_phase(state, reason);
    claimed.signals.read_ahead.set_consistent(false);
    pipeline_gauges::consistency(pipeline.settings.id.as_str(), false);
    let walk = FullScanId::Snapshot(generation);
    let mut upto = vec![
        (walk.id(), Position::Start),
        (FullScanId::Sweep(generation).id(), Position::Start),
    ];
    upto.extend(initial_snapshot::range_entries(
        walk,
        &pipeline.source_store.ranges(1).await?,
    ));
    let forget = [
        FullScanId::Snapshot(last).id(),
        FullScanId::Sweep(last).id(),
        CheckpointMarker::Settled(last).id(),
    ];
    claimed.edit_checkpoint(&forget, &upto).await?;
    Ok(SessionPlan::Resync { generation })
}

/// Takes the next step, if any, to remove ended partitions from the lanes' checkpoints.
fn forget_ended(claimed: &mut ClaimedLanes<'_>) -> Result<()> {
    if claimed.dispatcher.is_open() {
        return Ok(());
    }
    let frontier = claimed.dispatcher.frontier().checkpoint();
    let routed = claimed.dispatcher.routed();
    let ended = &claimed.ended;
    let step = claimed
        .pipeline
        .status
        .update(|status| ended.next(frontier, routed, &status.head));
    step.map_or(Ok(()), |step| {
        claimed
            .dispatcher
            .edit_checkpoint(&step.forget, &step.upto)
            .map(drop)
    })
}

/// Reports a finished comparison and its repairs.
fn report_comparison(claimed: &ClaimedLanes<'_>, tally: &ComparisonCounts) {
    pipeline_gauges::compared(claimed.pipeline.settings.id.as_str(), tally);
    claimed.pipeline.status.update(|status| {
        status.repaired += tally.repaired();
        status.difference = None;
    });
}

/// Reports the result of a resync's comparison. If an operator has requested the resync as a repair, also sends the
/// result to `requester`. If the comparison has failed, returns the error; the next session resumes the comparison.
fn finish_resync(
    claimed: &ClaimedLanes<'_>,
    generation: u64,
    tally: Result<ComparisonCounts>,
    requester: Option<RepairRequest>,
) -> Result<()> {
    if let Some(requester) = requester {
        // The operator may have left.
        drop(
            requester.send(
                tally
                    .as_ref()
                    .copied()
                    .map_err(|error| Error::new(error.kind(), error.to_string())),
            ),
        );
    }
    let tally = tally?;
    report_comparison(claimed, &tally);
    if generation > 1 {
        pipeline_gauges::kept(claimed.pipeline.settings.id.as_str(), tally.kept);
    }
    Ok(())
}

/// Waits for an optional future. Never returns if there is none.
async fn wait<T>(future: &mut Option<BoxedFuture<'_, T>>) -> Result<T> {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
