//! The write units that all lanes of a table share. Pure: the caller passes the times.
//!
//! Nobody knows what a table can take: it has burst capacity, and DynamoDB splits a busy partition. So lanes write
//! freely until the first refusal. From then on they take turns, at a rate that falls with each refusal and rises with
//! each second of writing. Otherwise they would spend the capacity on transactions that are canceled halfway.

use std::time::Duration;

use tokio::time::Instant;

/// The write units a second that one partition serves, and so every on-demand table.
const PARTITION: i64 = 1_000;
/// LIMIT: the longest turn. Burst capacity must cover an item that is larger than that.
const LONGEST: f64 = 5.0;

#[derive(Debug, Default)]
pub(crate) struct WriteCapacityBudget {
    /// Units a second; `None` until a write is refused.
    rate: Option<f64>,
    next_turn: Option<Instant>,
    /// When the rate last fell.
    lowered: Option<Instant>,
}

impl WriteCapacityBudget {
    /// Returns when a transaction of `units` may be sent.
    pub(crate) fn reserve(&mut self, now: Instant, units: u64) -> Instant {
        let Some(rate) = &mut self.rate else {
            return now;
        };
        let turn = self.next_turn.map_or(now, |next| next.max(now));
        let seconds = (units as f64 / *rate).min(LONGEST);
        self.next_turn = Some(turn + Duration::from_secs_f64(seconds));
        *rate *= 1.0 + 0.03 * seconds;
        turn
    }

    /// Whether a write was refused lately. A rate that only rises meets a lasting limit again within a minute.
    pub(crate) fn is_throttled(&self, now: Instant) -> bool {
        let memory = Duration::from_secs(120);
        self.lowered.is_some_and(|at| now < at + memory)
    }

    /// Notes a refusal by a table that is `provisioned` with these units. Those within a second count as one.
    pub(crate) fn throttled(&mut self, now: Instant, provisioned: Option<i64>) {
        if self
            .lowered
            .is_none_or(|at| now >= at + Duration::from_secs(1))
        {
            let sure = 0.8 * provisioned.unwrap_or(PARTITION).clamp(1, PARTITION) as f64;
            let rate = self.rate.unwrap_or(provisioned.unwrap_or(PARTITION) as f64);
            self.rate = Some((0.8 * rate).max(sure));
            self.lowered = Some(now);
        }
    }
}
