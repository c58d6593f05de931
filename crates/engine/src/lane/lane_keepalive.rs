//! Sends keepalives for a lane that cannot commit for a while.
//!
//! Other processes take a pipeline over if its lanes' records stop changing. Each commit changes a lane's record. But
//! the record stays the same while the sink stages a large source transaction, or while one commit takes long. So the
//! lane wraps every wait for the sink in a [`LaneKeepalive`].
//!
//! Invariants:
//!
//! - A keepalive is sent only if the record has not changed for `TaskPeriods::keepalive`.
//! - The lane's own thread sends it, so a lane that hangs sends none.
//! - The lane goes on whether or not the keepalive succeeds.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::model::PipelineId;
use driftless_core::sink::Sink;
use driftless_core::source::BoxedFuture;
use driftless_core::timing_settings::TimingSettings;

use crate::clock::Clock;

/// Sends the keepalives of one lane under one epoch.
pub(crate) struct LaneKeepalive {
    sink: Arc<dyn Sink>,
    pipeline: PipelineId,
    lane: u16,
    epoch: u64,
    clock: Arc<dyn Clock>,
    /// When the record last changed, or a keepalive last tried to change it.
    last_change: Duration,
    pending: Option<BoxedFuture<'static, ()>>,
    interval: Duration,
    /// How long to wait for an answer. After that, the lane drops the keepalive and sends the next one.
    timeout: Duration,
}

impl LaneKeepalive {
    /// Creates the keepalives of a lane that was just claimed under `epoch`.
    pub(crate) fn new(
        sink: Arc<dyn Sink>,
        pipeline: PipelineId,
        lane: u16,
        epoch: u64,
        clock: Arc<dyn Clock>,
        timing: &TimingSettings,
    ) -> Self {
        let interval = timing.periods.keepalive();
        let timeout = timing.limits.keepalive_answer();
        Self {
            sink,
            pipeline,
            lane,
            epoch,
            last_change: clock.now(),
            clock,
            pending: None,
            interval,
            timeout,
        }
    }

    /// Notes that a commit was applied.
    pub(crate) fn landed(&mut self) {
        self.last_change = self.clock.now();
    }

    /// Returns the time at which the next keepalive is due, unless a commit is applied before.
    pub(crate) fn due(&self) -> Duration {
        self.last_change + self.interval
    }

    /// Waits for `work`, and sends keepalives until it is done.
    pub(crate) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                () = self.next() => {}
            }
        }
    }

    /// Sends a keepalive if one is due. Waits no longer than the interval.
    pub(crate) async fn send_if_due(&mut self) {
        if self.pending.is_some() || self.due() <= self.clock.now() {
            self.next().await;
        }
    }

    /// Waits until a keepalive is due and answered. Cancel-safe: the next call continues the pending keepalive.
    async fn next(&mut self) {
        if self.pending.is_none() {
            self.clock
                .sleep(self.due().saturating_sub(self.clock.now()))
                .await;
            self.last_change = self.clock.now();
            let sink = Arc::clone(&self.sink);
            let pipeline = self.pipeline.clone();
            let lane = self.lane;
            let epoch = self.epoch;
            self.pending = Some(Box::pin(async move {
                sink.keepalive(&pipeline, lane, epoch).await
            }));
        }
        let timeout = self
            .clock
            .sleep((self.last_change + self.timeout).saturating_sub(self.clock.now()));
        let Some(pending) = &mut self.pending else {
            return;
        };
        tokio::select! {
            biased;
            answer = pending => if let Err(error) = answer {
                tracing::debug!(lane = self.lane, %error, "could not send a keepalive");
            },
            () = timeout => tracing::debug!(lane = self.lane, "the destination did not answer a keepalive"),
        }
        self.pending = None;
    }
}

#[cfg(test)]
mod tests {
    use driftless_core::model::{
        ChangeBatch, ChangePositionScheme, LaneRecord, PartitionId, Position,
    };
    use driftless_core::sink::CommitLimits;
    use driftless_testkit::memory;

    use super::*;
    use crate::lane::lane_router::{LaneBatchShare, LaneWork};
    use crate::lane::{LaneAction, LaneStateMachine};

    #[test]
    fn idle_lane_commits_before_a_keepalive_is_due() {
        let limits = CommitLimits {
            changes: 10,
            bytes: 1 << 20,
            stage: true,
            in_flight: 4,
        };
        let converter = Arc::from(memory::converter());
        let periods = TimingSettings::default().periods;
        let mut lane = LaneStateMachine::new(
            limits,
            converter,
            &LaneRecord::default(),
            periods,
            Duration::ZERO,
        );
        let mut moved = Duration::ZERO;
        let mut seq = 0_u8;
        for tick in 1..10_000_u32 {
            let now = Duration::from_millis(10) * tick;
            // First no work at all, then positions that arrive late in the time between two commits.
            if tick > 1_000 && tick % 293 == 0 {
                let mut batch = ChangeBatch::unpooled();
                let base = if seq == 0 {
                    Position::Start
                } else {
                    Position::at([seq])
                };
                batch.begin(&PartitionId::new("p"), base, ChangePositionScheme::Ordinal);
                seq += 1;
                batch.resume_at(Position::at([seq]));
                lane.push(LaneWork::Share(LaneBatchShare {
                    seq: u64::from(seq),
                    batch: Arc::new(batch),
                    picks: None,
                }));
            }
            if matches!(lane.next(now, 0).unwrap(), LaneAction::Commit(_)) {
                lane.landed(now);
                moved = now;
            }
            assert!(
                now < moved + periods.keepalive(),
                "nothing moved from {moved:?} to {now:?}"
            );
        }
    }
}
