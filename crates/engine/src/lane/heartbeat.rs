//! Sends heartbeats for a lane that cannot commit for a while.
//!
//! Other processes take a stream over if its lanes' records stop changing. Each commit changes a lane's record. But the
//! record stays the same while the sink stages a large source transaction, or while one commit takes long. So the lane
//! wraps every wait for the sink in a [`Heartbeat`].
//!
//! Invariants:
//!
//! - A heartbeat is sent only if the record has not changed for `Periods::keepalive`.
//! - The lane's own thread sends it, so a lane that hangs sends none.
//! - The lane goes on whether or not the heartbeat succeeds.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::model::PipelineId;
use driftless_core::sink::Sink;
use driftless_core::source::Fut;
use driftless_core::timing::Timing;

use crate::clock::Clock;

/// Sends the heartbeats of one lane under one epoch.
pub struct Heartbeat {
    sink: Arc<dyn Sink>,
    stream: PipelineId,
    lane: u16,
    epoch: u64,
    clock: Arc<dyn Clock>,
    /// When the record last changed, or a heartbeat last tried to change it.
    last_change: Duration,
    pending: Option<Fut<'static, ()>>,
    interval: Duration,
    /// How long to wait for an answer. After that, the lane drops the heartbeat and sends the next one.
    timeout: Duration,
}

impl Heartbeat {
    /// Creates the heartbeats of a lane that was just claimed under `epoch`.
    pub fn new(
        sink: Arc<dyn Sink>,
        stream: PipelineId,
        lane: u16,
        epoch: u64,
        clock: Arc<dyn Clock>,
        timing: &Timing,
    ) -> Self {
        let (interval, timeout) = (timing.periods.keepalive(), timing.limits.keepalive_answer());
        Self { sink, stream, lane, epoch, last_change: clock.now(), clock, pending: None, interval, timeout }
    }

    /// Notes that a commit was applied.
    pub fn landed(&mut self) {
        self.last_change = self.clock.now();
    }

    /// Returns the time at which the next heartbeat is due, unless a commit is applied before.
    pub fn due(&self) -> Duration {
        self.last_change + self.interval
    }

    /// Waits for `work`, and sends heartbeats until it is done.
    pub async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                () = self.next() => {}
            }
        }
    }

    /// Sends a heartbeat if one is due. Waits no longer than the interval.
    pub async fn send_if_due(&mut self) {
        if self.pending.is_some() || self.due() <= self.clock.now() {
            self.next().await;
        }
    }

    /// Waits until a heartbeat is due and answered. Cancel-safe: the next call continues the pending heartbeat.
    async fn next(&mut self) {
        if self.pending.is_none() {
            self.clock.sleep(self.due().saturating_sub(self.clock.now())).await;
            self.last_change = self.clock.now();
            let (sink, stream, lane, epoch) = (Arc::clone(&self.sink), self.stream.clone(), self.lane, self.epoch);
            self.pending = Some(Box::pin(async move { sink.heartbeat(&stream, lane, epoch).await }));
        }
        let timeout = self.clock.sleep((self.last_change + self.timeout).saturating_sub(self.clock.now()));
        let Some(pending) = &mut self.pending else { return };
        tokio::select! {
            biased;
            answer = pending => if let Err(error) = answer {
                tracing::debug!(lane = self.lane, %error, "could not send a heartbeat");
            },
            () = timeout => tracing::debug!(lane = self.lane, "the destination did not answer a heartbeat"),
        }
        self.pending = None;
    }
}

#[cfg(test)]
mod tests {
    use driftless_core::model::{Batch, LaneRecord, PartitionId, Position, Steps};
    use driftless_core::sink::Limits;
    use driftless_testkit::memory;

    use super::*;
    use crate::lane::route::{Share, Work};
    use crate::lane::{Action, Lane};

    #[test]
    fn idle_lane_commits_before_a_heartbeat_is_due() {
        let limits = Limits { changes: 10, bytes: 1 << 20, stage: true, in_flight: 4 };
        let (converter, periods) = (Arc::from(memory::converter()), Timing::default().periods);
        let mut lane = Lane::new(limits, converter, &LaneRecord::default(), periods, Duration::ZERO);
        let (mut moved, mut seq) = (Duration::ZERO, 0_u8);
        for tick in 1..10_000_u32 {
            let now = Duration::from_millis(10) * tick;
            // First no work at all, then positions that arrive late in the time between two commits.
            if tick > 1_000 && tick % 293 == 0 {
                let mut batch = Batch::unpooled();
                let base = if seq == 0 { Position::Start } else { Position::at([seq]) };
                batch.begin(&PartitionId::new("p"), base, Steps::Ordinal);
                seq += 1;
                batch.mark(Position::at([seq]));
                lane.push(Work::Share(Share { seq: u64::from(seq), batch: Arc::new(batch), picks: None }));
            }
            if matches!(lane.next(now, 0).unwrap(), Action::Commit(_)) {
                lane.landed(now);
                moved = now;
            }
            assert!(now < moved + periods.keepalive(), "nothing moved from {moved:?} to {now:?}");
        }
    }
}
