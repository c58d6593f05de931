//! The lanes that a session has claimed. The phases of the session use them through `ClaimedLanes`, which feeds the
//! lanes, waits for them and publishes their status.
//!
//! A *lane* writes the changes of its share of the keys to the sink. A *dispatch* passes one batch or mark to the
//! lanes, under one sequence number. The *frontier* is the checkpoint that all lanes have passed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{
    Checkpoint, LaneClaim, PartitionId, PipelineRecord, Position, StoredPipelineSettings,
    UnixMicros,
};
use driftless_core::sink::SinkWriter;
use driftless_core::source::{BoxedFuture, CaptureMethod};
use driftless_core::telemetry::wait_registry::waiting;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::engine_status::{BackendRequestKind, PipelinePhase};
use crate::flow::commit_frontier::CommitFrontier;
use crate::flow::ended_partitions::EndedPartitions;
use crate::flow::lane_dispatcher::LaneDispatcher;
use crate::flow::live_cluster_monitor::LiveClusterMonitor;
use crate::lane::LaneStateMachine;
use crate::lane::append_only_filter::AppendOnlyFilter;
use crate::lane::lane_keepalive::LaneKeepalive;
use crate::lane::lane_progress::LaneProgress;
use crate::lane::lane_queue::{LaneQueueReceiver, inbox};
use crate::lane::lane_runner::{LaneRunner, LaneSignals};
use crate::lane::partial_updates::{PartialUpdateResolver, StagedKeySet};
use crate::pipeline::EnginePipeline;
use crate::replication_mode::ReplicationMode;
use crate::status_reason::StatusReason;
use crate::{pipeline_gauges, preflight};

pub(crate) const TABLES: &str = "the source to describe its tables";
pub(crate) const PREPARE: &str = "the destination to create its tables";
pub(crate) const SETTLE: &str = "the destination to build keys and indexes";

/// State that the phases of a session share.
pub(crate) struct ClaimedLanes<'a> {
    pub(crate) pipeline: &'a EnginePipeline,
    pub(crate) dispatcher: LaneDispatcher,
    pub(crate) lanes: FuturesUnordered<BoxedFuture<'static, ()>>,
    pub(crate) signals: LaneSignals,
    pub(crate) pool: BatchPool,
    pub(crate) foreign: bool,
    pub(crate) gauges: pipeline_gauges::PipelineGauges,
    pub(crate) ended: EndedPartitions,
    /// The epoch under which each lane was claimed.
    pub(crate) epochs: Vec<u64>,
    /// Detects a running cluster on the destination.
    watch: LiveClusterMonitor,
    /// Number of changes that earlier sessions committed.
    changes_before: u64,
    next_tick: Duration,
    /// Sequence number of the newest dispatch, and when [`ClaimedLanes::tick`] first saw it.
    newest: (u64, Duration),
    /// The pending request for the source's head, and when it was sent.
    head: Option<(Duration, BoxedFuture<'a, Checkpoint>)>,
    /// The source's newest head. Cleared once the status shows that the frontier has reached this head.
    unreached_head: Option<Checkpoint>,
    /// Whether the source's stream is open.
    is_open: bool,
}

/// The reason why a wait of the session has ended.
pub(crate) enum SessionWakeup<T> {
    /// The awaited result has arrived.
    Ready(T),
    /// The frontier may have moved, or a tick is due.
    Poll,
}

impl<'a> ClaimedLanes<'a> {
    /// Stops the lanes and waits for them, so that no lane is still retrying a commit when the next session starts.
    /// Returns `result`, the result of the session. If the session failed only because a lane had ended, returns that
    /// lane's error instead.
    pub(crate) async fn shut_down<T>(&mut self, result: Result<T>) -> Result<T> {
        self.signals.end();
        self.dispatcher.close();
        let mut first = None;
        while let Some(ended) = self.lanes.next().await {
            let own = ended
                .err()
                .filter(|error| error.kind() != ErrorKind::Stopped);
            first = first.or(own);
        }
        match (result, first) {
            (Err(error), Some(first)) if error.kind() == ErrorKind::Stopped => Err(first),
            (result, _) => result,
        }
    }

    /// Claims every lane and starts it. Also returns the checkpoint of each lane.
    pub(crate) async fn claim(
        pipeline: &'a EnginePipeline,
        record: Option<PipelineRecord>,
    ) -> Result<(ClaimedLanes<'a>, Vec<Checkpoint>)> {
        let foreign = is_foreign(pipeline, record.as_ref()).await?;
        let settings = &pipeline.settings;
        let lanes = pipeline
            .unless_stopped(Box::pin(preflight::lanes(pipeline, record.as_ref())))
            .await?;
        let scope = StoredPipelineSettings {
            lanes,
            ..settings.scope.clone()
        };
        let signals = LaneSignals::new(pipeline.stop.clone());
        let periods = pipeline.settings.timing.periods;
        let pool = BatchPool::for_memory(settings.memory);
        let mut claimed = Vec::new();
        let is_shared = foreign || settings.mode == ReplicationMode::Overlay;
        for lane in 0..scope.lanes {
            let seen_epoch = record
                .as_ref()
                .map(|r| r.lanes.get(usize::from(lane)).map_or(0, |lane| lane.epoch));
            let id = settings.id.clone();
            let owner = settings.owner.clone();
            let scope = scope.clone();
            let of_other = record
                .as_ref()
                .filter(|r| r.owner != settings.owner && !settings.permissions.takeover);
            let seen_commit = of_other
                .and_then(|r| r.lanes.get(usize::from(lane)))
                .map(|lane| lane.number);
            let claim = LaneClaim {
                pipeline: id,
                lane,
                owner,
                scope,
                seen_epoch,
                seen_commit,
                foreign: is_shared,
            };
            let taken = pipeline.status.confirmed(
                BackendRequestKind::Write,
                pipeline.clock.now(),
                pipeline.sink.claim(&claim),
            );
            claimed.push(waiting("the destination to record the new owner", taken).await?);
        }
        if let Some(guard) = &pipeline.guard {
            // Check again: `promote` may have marked the destination just before the claim.
            guard.after_claim().await?;
        }
        let mut checkpoints: Vec<_> = claimed
            .iter()
            .map(|(record, _)| record.checkpoint.clone())
            .collect();
        let ended = EndedPartitions::recover(&mut checkpoints);
        let epochs: Vec<_> = claimed.iter().map(|(record, _)| record.epoch).collect();
        let epoch = epochs.iter().copied().max().unwrap_or(0);
        pipeline_gauges::claimed(settings.id.as_str(), epoch);
        let before = record
            .iter()
            .flat_map(|record| &record.lanes)
            .map(|lane| lane.epoch)
            .max();
        pipeline.status.update(|status| {
            // Since our last session, another process may have owned the stream, and left it in the middle of a resync.
            status.progress.consistent &= before == Some(status.epoch);
            status.epoch = epoch;
            if status.progress.phase == PipelinePhase::Passive {
                status.progress.phase = PipelinePhase::Starting;
                status.progress.reason = None;
            }
        });
        let limits = pipeline.sink.limits();
        let running = FuturesUnordered::new();
        let mut inboxes = Vec::new();
        let mut done = Vec::new();
        for (number, (record, writer)) in (0..scope.lanes).zip(claimed) {
            // LIMIT: room for every batch of the pool, and for some marks. The pool bounds the changes in flight.
            let (feeder, work) = inbox(2 * pool.most() + 64);
            let lane = LaneStateMachine::new(
                limits,
                Arc::clone(&pipeline.converter),
                &record,
                periods,
                pipeline.clock.now(),
            );
            let runner = Self::runner(pipeline, number, record.epoch, lane, writer, work, &signals);
            done.push(runner.done.clone());
            running.push(pipeline.host.start(format!("lane-{number}"), runner));
            inboxes.push(feeder);
        }
        let frontier = CommitFrontier::new(done, Checkpoint::meet(&checkpoints));
        let claimed = ClaimedLanes {
            pipeline,
            dispatcher: LaneDispatcher::new(inboxes, frontier, pipeline.guard.clone()),
            lanes: running,
            signals,
            pool,
            foreign,
            gauges: pipeline_gauges::PipelineGauges::new(settings.id.as_str()),
            ended,
            epochs,
            watch: LiveClusterMonitor::new(
                pipeline.guard.clone(),
                Arc::clone(&pipeline.clock),
                periods.guard,
            ),
            changes_before: pipeline.status.get().progress.changes,
            next_tick: pipeline.clock.now(),
            newest: (0, pipeline.clock.now()),
            head: None,
            unreached_head: None,
            is_open: false,
        };
        Ok((claimed, checkpoints))
    }

    fn runner(
        pipeline: &EnginePipeline,
        number: u16,
        epoch: u64,
        mut lane: LaneStateMachine,
        writer: Box<dyn SinkWriter>,
        inbox: LaneQueueReceiver,
        signals: &LaneSignals,
    ) -> LaneRunner {
        let clock = Arc::clone(&pipeline.clock);
        let sink = Arc::clone(&pipeline.sink);
        let id = &pipeline.settings.id;
        // Another process must claim this one first.
        lane.shows_life = number == 0;
        lane.coalescer.append_only.clone_from(&pipeline.append_only);
        LaneRunner {
            report: pipeline_gauges::LaneCommitReporter::new(
                id.as_str(),
                number,
                pipeline.status.clone(),
            ),
            lane,
            writer,
            inbox,
            answers: VecDeque::new(),
            patches: PartialUpdateResolver {
                source: Arc::clone(&pipeline.source),
                source_store: Arc::clone(&pipeline.source_store),
                sink_store: Arc::clone(&pipeline.sink_store),
            },
            staged: StagedKeySet::default(),
            append_only: AppendOnlyFilter::of(pipeline).map(Arc::new),
            done: LaneProgress::default(),
            signals: signals.clone(),
            keepalive: LaneKeepalive::new(
                sink,
                id.clone(),
                number,
                epoch,
                Arc::clone(&clock),
                &pipeline.settings.timing,
            ),
            timing: pipeline.settings.timing,
            clock,
            published: 0,
            split: None,
        }
    }

    /// Makes every lane remove the partitions in `forget` and commit the positions in `upto`. Waits for these commits.
    pub(crate) async fn edit_checkpoint(
        &mut self,
        forget: &[PartitionId],
        upto: &[(PartitionId, Position)],
    ) -> Result<()> {
        let seq = self.dispatcher.edit_checkpoint(forget, upto)?;
        self.wait_until_durable(seq).await
    }

    /// Makes the lanes commit everything that they have received. Waits for these commits.
    pub(crate) async fn flush(&mut self) -> Result<()> {
        self.dispatcher.flush()?;
        self.wait_until_durable(self.dispatcher.frontier().last_seq())
            .await
    }

    /// Waits until the dispatch `seq` and all earlier ones are durable in every lane.
    pub(crate) async fn wait_until_durable(&mut self, seq: u64) -> Result<()> {
        loop {
            self.dispatcher.advance();
            if self.dispatcher.frontier().has_passed(seq) {
                return Ok(());
            }
            self.tick();
            let pause = self.next_tick.saturating_sub(self.pipeline.clock.now());
            tokio::select! {
                biased;
                ended = self.lanes.next() => return Err(lane_ended(ended)),
                live = self.watch.alarm() => return Err(live),
                head = answer(&mut self.head) => self.on_head(head)?,
                () = self.signals.progress.notified() => {}
                () = self.pipeline.clock.sleep(pause) => {}
            }
        }
    }

    /// Waits for `other`, or for any event that the session must handle. `other` must be cancel-safe.
    pub(crate) async fn event<T>(
        &mut self,
        other: impl Future<Output = Result<T>>,
    ) -> Result<SessionWakeup<T>> {
        let pipeline = self.pipeline;
        let pause = self.next_tick.saturating_sub(pipeline.clock.now());
        tokio::select! {
            biased;
            ended = self.lanes.next() => Err(lane_ended(ended)),
            live = self.watch.alarm() => Err(live),
            came = other => Ok(SessionWakeup::Ready(came?)),
            head = answer(&mut self.head) => {
                self.on_head(head)?;
                Ok(SessionWakeup::Poll)
            }
            () = self.signals.progress.notified() => Ok(SessionWakeup::Poll),
            () = pipeline.clock.sleep(pause) => Ok(SessionWakeup::Poll),
        }
    }

    /// Returns whether all lanes run, and have received nothing yet.
    pub(crate) fn is_as_claimed(&self) -> bool {
        self.dispatcher.frontier().last_seq() == 0
            && self.dispatcher.lanes() == self.lanes.len()
            && !self.lanes.is_empty()
    }

    /// Waits for `other` while the source's stream is closed. The lanes go on showing that their owner is alive.
    pub(crate) async fn idle<T>(&mut self, other: impl Future<Output = T>) -> Result<T> {
        // The error may have ended a repair in the middle of its window.
        self.is_open = false;
        self.head = None;
        self.dispatcher.window = None;
        self.publish(self.pipeline.clock.now());
        tokio::select! {
            biased;
            ended = self.lanes.next() => Err(lane_ended(ended)),
            live = self.watch.alarm() => Err(live),
            came = other => Ok(came),
        }
    }

    /// Requests the source's head and publishes the status, once a second. Also publishes the status as soon as the
    /// frontier has reached the newest head.
    pub(crate) fn tick(&mut self) {
        let pipeline = self.pipeline;
        let now = pipeline.clock.now();
        if now < self.next_tick {
            // Do not wait for the next tick. By then a busy source has a newer head, and the copy would always seem
            // to be catching up.
            let frontier = self.dispatcher.frontier().checkpoint();
            if self
                .unreached_head
                .take_if(|head| frontier.covers(head))
                .is_some()
            {
                self.publish(now);
            }
            return;
        }
        self.next_tick = now + self.pipeline.settings.timing.periods.tick;
        let last = self.dispatcher.frontier().last_seq();
        if last != self.newest.0 {
            self.newest = (last, now);
        }
        if self.head.is_none() {
            self.ended
                .on_head_request(self.dispatcher.frontier().checkpoint());
            self.head = Some((now, pipeline.source.head()));
        }
        self.publish(now);
    }

    pub(crate) fn publish(&mut self, now: Duration) {
        let pipeline = self.pipeline;
        let frontier = self.dispatcher.frontier();
        let limit = pipeline.silence_limit();
        let lag = pipeline.status.lag().lag(now, frontier.checkpoint(), limit);
        let feed = pipeline.source.feed();
        // A reader of a stream reports no head while it pauses or is refused.
        let unseen = pipeline.status.lag().age(now).filter(|age| {
            feed.is_some_and(|feed| match feed.way {
                CaptureMethod::Paused => true,
                CaptureMethod::Stream => *age > pipeline.settings.timing.limits.silence,
                CaptureMethod::Compare => false,
            })
        });
        let lag = lag.max(unseen.unwrap_or_default());
        let checkpoint = frontier.checkpoint().clone();
        let open = frontier.changes_open();
        let routed = self.dispatcher.routed();
        let changes = self.changes_before + self.signals.committed();
        // In this order, a delay between the two readings cannot make the time later than the one that was observed.
        let wall = pipeline.clock.wall();
        let age = pipeline.status.lag().age(pipeline.clock.now());
        let complete = age.map(|age| wall - age.as_nanos().div_ceil(1_000) as UnixMicros);
        let silence = pipeline.status.lag().silence(now, limit);
        let passed = frontier.has_passed(self.newest.0);
        // An open stream does not prove that the source is reachable, because a journal opens without its source. So if
        // the source is silent, expect more changes only if this session has already received some.
        let may_arrive =
            self.is_open && (silence.is_zero() || open > 0 || changes > self.changes_before);
        let drained = if may_arrive { !self.is_busy() } else { passed };
        let throttling = pipeline
            .sink
            .throttling()
            .filter(|_| lag > pipeline.settings.timing.periods.linger);
        let status = pipeline.status.update(|status| {
            status.drained = drained;
            status.counts_silence = drained || !may_arrive;
            status.set_silence(silence, feed);
            status.progress.changes = changes;
            status.progress.complete =
                complete.map(|complete| complete - status.delay.as_micros() as UnixMicros);
            status.progress.problem = pipeline.source.problem().or(throttling);
            status.feed = feed;
            status.progress.lag_changes = routed.covers(&status.head).then_some(open);
            status.progress.frontier = checkpoint;
            let lag = status
                .stale_tables
                .values()
                .map(|table| now.saturating_sub(table.since))
                .fold(lag, Ord::max);
            status.progress.lag = (!status.head.is_empty()).then_some(lag + status.delay);
            status.clone()
        });
        pipeline_gauges::status(&self.gauges, &status);
    }

    /// Handles the result of a request for the source's head. An error usually ends the session. But the session
    /// ignores a recoverable error while it is still receiving or writing changes.
    fn on_head(&mut self, head: Result<(Duration, Checkpoint)>) -> Result<()> {
        self.head = None;
        let Some((asked, head)) = self.unless_busy(head)? else {
            return Ok(());
        };
        self.ended.on_head(&head);
        let now = self.pipeline.clock.now();
        let limit = self.pipeline.silence_limit();
        let away = self.pipeline.status.lag().silence(now, limit);
        if !away.is_zero() {
            pipeline_gauges::answers_again(self.pipeline.settings.id.as_str(), "source", away);
        }
        self.pipeline
            .status
            .lag()
            .head(asked, now, head.clone(), limit);
        self.unreached_head = Some(head.clone());
        self.pipeline.status.update(|status| {
            status.head = head;
            status.progress.heads += 1;
        });
        self.publish(self.pipeline.clock.now());
        Ok(())
    }

    /// Passes on `answer`, the result of a request to the source. If `answer` is a recoverable error and the session is
    /// still receiving or writing changes, returns `Ok(None)` instead.
    pub(crate) fn unless_busy<T>(&self, answer: Result<T>) -> Result<Option<T>> {
        match answer {
            Err(error) if error.kind().is_recoverable() && self.is_busy() => Ok(None),
            answer => answer.map(Some),
        }
    }

    /// Notes that the source's stream is open, so that changes may arrive from now on.
    pub(crate) fn opened(&mut self) {
        self.is_open = true;
        self.newest.1 = self.pipeline.clock.now();
    }

    fn is_busy(&self) -> bool {
        let (last, since) = self.newest;
        !self.dispatcher.frontier().has_passed(last)
            || self.pipeline.clock.now() < since + self.pipeline.settings.timing.periods.linger
    }

    pub(crate) fn set_phase(&self, phase: PipelinePhase, reason: StatusReason) {
        self.pipeline.status.update(|status| {
            status.progress.phase = phase;
            status.progress.consistent &=
                !matches!(phase, PipelinePhase::Snapshot | PipelinePhase::Gap);
            status.progress.reason = Some(reason);
        });
    }

    /// Finishes the changes in flight and ends the lanes.
    pub(crate) async fn drain(&mut self) -> Result<()> {
        self.dispatcher.close();
        loop {
            tokio::select! {
                biased;
                ended = self.lanes.next() => match ended {
                    Some(ended) => ended?,
                    None => break,
                },
                live = self.watch.alarm() => return Err(live),
            }
        }
        self.dispatcher.advance();
        // All lanes have ended, so the sink has everything that was received. No more changes will arrive.
        self.is_open = false;
        self.publish(self.pipeline.clock.now());
        Ok(())
    }
}

/// Returns whether the session must compare both sides because the sink holds another writer's data. Without a
/// `record`, also checks that the stream may begin.
async fn is_foreign(pipeline: &EnginePipeline, record: Option<&PipelineRecord>) -> Result<bool> {
    match record {
        _ if pipeline.settings.mode == ReplicationMode::Overlay => Ok(false),
        Some(record) => Ok(record.foreign),
        None => {
            let checked =
                pipeline.unless_stopped(Box::pin(preflight::before_first_claim(pipeline)));
            waiting("both sides to say what they hold", checked).await
        }
    }
}

/// Waits for the head that was requested. Never returns if no head was requested.
async fn answer(
    head: &mut Option<(Duration, BoxedFuture<'_, Checkpoint>)>,
) -> Result<(Duration, Checkpoint)> {
    match head {
        Some((asked, head)) => head.await.map(|head| (*asked, head)),
        None => std::future::pending().await,
    }
}

/// Returns the error of a lane that has ended while the session still feeds it.
fn lane_ended(ended: Option<Result<()>>) -> Error {
    match ended {
        Some(Err(error)) => error,
        Some(Ok(())) | None => {
            Error::bug("cannot run the lanes: a lane has ended before its work was done")
        }
    }
}
