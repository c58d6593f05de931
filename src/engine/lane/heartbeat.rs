//! Sends heartbeats for a lane that cannot commit for a while.
//!
//! Each commit changes the lane's record. While a large source transaction is staged, or one commit takes long, the
//! record stays the same. Another process would then take the stream over. So every wait for the sink runs inside a
//! [`Heartbeat`].
//!
//! Invariants:
//!
//! - A heartbeat is sent only if the record has not changed for [`INTERVAL`].
//! - The lane's own thread sends it, so a lane that hangs sends none.
//! - The lane goes on whether or not the heartbeat succeeds.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use crate::engine::clock::Clock;
use crate::model::StreamId;
use crate::sink::Sink;
use crate::source::Fut;

/// LIMIT: time between two heartbeats. An idle lane commits every two seconds, so ordinary work needs no heartbeats. A
/// claim counts as abandoned after four missed heartbeats. If a heartbeat gets no answer in this time, the lane drops
/// it and sends the next one.
pub const INTERVAL: Duration = Duration::from_millis(2_500);

/// Sends the heartbeats of one lane under one epoch.
pub struct Heartbeat {
    sink: Arc<dyn Sink>,
    stream: StreamId,
    lane: u16,
    epoch: u64,
    clock: Arc<dyn Clock>,
    /// When the record last changed, or a heartbeat last tried to change it.
    moved: Duration,
    under_way: Option<Fut<'static, ()>>,
}

impl Heartbeat {
    /// Creates the heartbeats of a lane that was just claimed under `epoch`.
    pub fn new(sink: Arc<dyn Sink>, stream: StreamId, lane: u16, epoch: u64, clock: Arc<dyn Clock>) -> Self {
        let moved = clock.now();
        Self { sink, stream, lane, epoch, clock, moved, under_way: None }
    }

    /// Notes that a commit was applied.
    pub fn landed(&mut self) {
        self.moved = self.clock.now();
    }

    /// Returns the time at which the next heartbeat is due, unless a commit is applied before.
    pub fn due(&self) -> Duration {
        self.moved + INTERVAL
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
    pub async fn catch_up(&mut self) {
        if self.under_way.is_some() || self.due() <= self.clock.now() {
            self.next().await;
        }
    }

    /// Waits until a heartbeat is due and answered. Cancel-safe: the next call continues the pending heartbeat.
    async fn next(&mut self) {
        if self.under_way.is_none() {
            self.clock.sleep(self.due().saturating_sub(self.clock.now())).await;
            self.moved = self.clock.now();
            let (sink, stream, lane, epoch) = (Arc::clone(&self.sink), self.stream.clone(), self.lane, self.epoch);
            self.under_way = Some(Box::pin(async move { sink.beat(&stream, lane, epoch).await }));
        }
        let patience = self.clock.sleep(self.due().saturating_sub(self.clock.now()));
        let Some(under_way) = &mut self.under_way else { return };
        tokio::select! {
            biased;
            answer = under_way => if let Err(error) = answer {
                tracing::debug!(lane = self.lane, %error, "could not send a heartbeat");
            },
            () = patience => tracing::debug!(lane = self.lane, "the destination did not answer a heartbeat"),
        }
        self.under_way = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backends::memory;
    use crate::engine::lane::route::{Share, Work};
    use crate::engine::lane::{Action, Lane};
    use crate::model::{Batch, LaneRecord, PartitionId, Position, Steps};
    use crate::sink::Limits;

    #[test]
    fn idle_lane_commits_before_a_heartbeat_is_due() {
        let limits = Limits { changes: 10, bytes: 1 << 20, stage: true, in_flight: 4 };
        let converter = Arc::from(memory::converter());
        let mut lane = Lane::new(limits, converter, &LaneRecord::default(), Duration::ZERO);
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
            assert!(now < moved + INTERVAL, "nothing moved from {moved:?} to {now:?}");
        }
    }
}
