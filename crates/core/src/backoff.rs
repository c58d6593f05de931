//! Pauses between the attempts of one operation: each twice as long as the one before, up to a limit.

use std::time::{Duration, SystemTime};

/// Returns the pause before retry number `attempt` (from 0): `first`, doubled each time, at most `longest`. Pure.
pub fn pause(first: Duration, longest: Duration, attempt: u32) -> Duration {
    first.saturating_mul(1 << attempt.min(20)).min(longest)
}

/// Returns a random time between half of `most` and `most`. This spreads the retries of requests that failed at the
/// same time.
pub fn jitter(most: Duration) -> Duration {
    let nanos = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.subsec_nanos());
    // The lowest digits of a clock are random enough here.
    most.mul_f64(0.5 + f64::from(nanos % 1_000) / 2_000.0)
}

/// Exponential backoff with [`jitter`], for the retries of one operation.
#[derive(Debug)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    attempt: u32,
}

impl Backoff {
    /// Creates a backoff whose first pause is at most `first`. No pause is longer than `longest`.
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self { first, longest, attempt: 0 }
    }

    /// Pauses before the next attempt.
    pub async fn wait(&mut self) {
        let pause = pause(self.first, self.longest, self.attempt);
        self.attempt = self.attempt.saturating_add(1);
        tokio::time::sleep(jitter(pause)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_doubles_up_to_a_limit() {
        let (first, longest) = (Duration::from_millis(50), Duration::from_secs(5));
        let pauses = [0, 1, 3, 6, 7, u32::MAX].map(|attempt| pause(first, longest, attempt).as_millis());
        assert_eq!(pauses, [50, 100, 400, 3200, 5000, 5000]);
        for _ in 0..100 {
            assert!((longest / 2..=longest).contains(&jitter(longest)));
        }
    }
}
