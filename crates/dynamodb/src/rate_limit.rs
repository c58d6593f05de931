//! Limits requests to a number of capacity units a second, and backs off while the service throttles.
//!
//! The units of a request are known only when it is answered. So the next request waits until the average rate is
//! within the limit again. When the service throttles, all users of one [`CapacityRateLimiter`] pause longer before
//! each request. Every request that succeeds makes the pause a little shorter.

use std::time::Duration;

use driftless_core::backoff::jitter;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep, sleep_until};

/// The first pause after the service throttled.
const FIRST: Duration = Duration::from_millis(20);
/// LIMIT: the longest pause before a request while the service throttles.
const LONGEST: Duration = Duration::from_secs(2);
/// LIMIT: how long unused units stay available in any case. Otherwise each round trip to a far table would come on top
/// of the pause that its units cost.
const ROUND_TRIP: Duration = Duration::from_millis(250);

/// The rate limit that all users of one table share.
#[derive(Debug)]
pub struct CapacityRateLimiter(Mutex<RateLimiterState>);

#[derive(Debug)]
struct RateLimiterState {
    /// How many units a second may be taken; `None` if there is no limit.
    limit: Option<u32>,
    /// How long unused units stay available for a burst.
    burst: Duration,
    /// The earliest time of the next request that keeps the average rate within the limit.
    next_at: Instant,
    pause: Duration,
}

impl CapacityRateLimiter {
    /// Creates a limit of `limit` units a second. `None` means no limit.
    pub fn new(limit: Option<u32>) -> Self {
        Self(Mutex::new(RateLimiterState {
            limit,
            burst: Duration::ZERO,
            next_at: Instant::now(),
            pause: Duration::ZERO,
        }))
    }

    /// Changes the limit to `limit` units a second. Unused units stay available for the time `burst`.
    pub fn limit(&self, limit: Option<u32>, burst: Duration) {
        let mut state = self.lock();
        if state.burst != burst {
            // Start with the full burst capacity.
            state.next_at = ago(burst);
        }
        state.limit = limit;
        state.burst = burst;
    }

    /// Returns how many units a second may be taken; `None` if there is no limit.
    pub fn units(&self) -> Option<u32> {
        self.lock().limit
    }

    /// Waits until the next request may be sent.
    pub async fn wait(&self) {
        let (next_at, pause) = {
            let state = self.lock();
            (state.limit.map(|_| state.next_at), state.pause)
        };
        if !pause.is_zero() {
            sleep(jitter(pause)).await;
        }
        if let Some(next_at) = next_at {
            sleep_until(next_at).await;
        }
    }

    /// Records that a request succeeded and consumed `units`.
    pub fn consumed(&self, units: f64) {
        let mut state = self.lock();
        state.pause = state.pause.mul_f64(0.8);
        if state.pause < Duration::from_millis(1) {
            state.pause = Duration::ZERO;
        }
        if let Some(limit) = state.limit {
            let cost = Duration::try_from_secs_f64(units.max(0.0) / f64::from(limit.max(1)))
                .unwrap_or(LONGEST);
            state.next_at = state.next_at.max(ago(state.burst.max(ROUND_TRIP))) + cost;
        }
    }

    /// Notes that the service throttled a request.
    pub fn throttled(&self) {
        let mut state = self.lock();
        state.pause = (state.pause * 2).clamp(FIRST, LONGEST);
    }

    fn lock(&self) -> MutexGuard<'_, RateLimiterState> {
        self.0.lock()
    }
}

/// Returns the current instant minus `time`. If that underflows, returns the current instant.
fn ago(time: Duration) -> Instant {
    let now = Instant::now();
    now.checked_sub(time).unwrap_or(now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn rate_limit_waits_for_consumed_units() {
        let rate_limit = CapacityRateLimiter::new(Some(1_000));
        let begun = Instant::now();
        for _ in 0..5 {
            rate_limit.wait().await;
            rate_limit.consumed(40.0);
        }
        rate_limit.wait().await;
        assert!(
            begun.elapsed() >= Duration::from_millis(200),
            "{:?}",
            begun.elapsed()
        );
    }

    #[tokio::test]
    async fn unused_units_are_saved_up_only_once() {
        let rate_limit = CapacityRateLimiter::new(None);
        for _ in 0..10 {
            rate_limit.limit(Some(2), Duration::from_secs(1));
            rate_limit.wait().await;
            rate_limit.consumed(0.2);
        }
        let begun = Instant::now();
        rate_limit.consumed(0.4);
        rate_limit.wait().await;
        assert!(
            begun.elapsed() >= Duration::from_millis(150),
            "unused units must be saved up only once: {:?}",
            begun.elapsed()
        );
    }

    #[test]
    fn throttling_adds_a_pause_that_successes_remove() {
        let rate_limit = CapacityRateLimiter::new(None);
        rate_limit.throttled();
        assert_eq!(rate_limit.lock().pause, FIRST);
        for _ in 0..20 {
            rate_limit.throttled();
        }
        assert_eq!(rate_limit.lock().pause, LONGEST);
        for _ in 0..60 {
            rate_limit.consumed(1.0);
        }
        assert_eq!(rate_limit.lock().pause, Duration::ZERO);
    }
}
