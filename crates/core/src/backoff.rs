//! Pauses between the attempts of one operation: each twice as long as the one before, up to a limit.

use std::time::{Duration, SystemTime};

/// Returns the pause before retry number `attempt` (from 0): `first`, doubled each time, at most `longest`. Pure.
pub fn pause(first: Duration, longest: Duration, attempt: u32) -> Duration {
    first.saturating_mul(1 << attempt.min(20)).min(longest)
}

/// Returns a random time between half of `most` and `most`. This spreads the retries of requests that failed at the
/// same time.
pub fn jitter(most: Duration) -> Duration {
    let nanos = SystemTime::UNIX_EPOCH
        .elapsed()
        .map_or(0, |since| since.subsec_nanos());
    // The lowest digits of a clock are random enough here.
    most.mul_f64(0.5 + f64::from(nanos % 1_000) / 2_000.0)
}

/// How an operation is retried: exponential backoff with [`jitter`].
#[derive(Clone, Copy, Debug)]
pub struct RetryBackoff {
    first: Duration,
    longest: Duration,
    tries: u32,
    patience: Duration,
}

impl RetryBackoff {
    /// Creates a backoff whose first pause is at most `first`. No pause is longer than `longest`.
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self {
            first,
            longest,
            tries: u32::MAX,
            patience: Duration::MAX,
        }
    }

    /// Gives up after this many attempts, the first included.
    #[must_use]
    pub const fn tries(self, tries: u32) -> Self {
        Self { tries, ..self }
    }

    /// Gives up when an attempt fails this long after the first began.
    #[must_use]
    pub const fn within(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    /// Calls `attempt` until `should_retry` says no to its outcome, or a limit is reached. Returns the last outcome.
    pub async fn retry<F: Future>(
        self,
        mut attempt: impl FnMut() -> F,
        mut should_retry: impl FnMut(&F::Output) -> bool,
    ) -> F::Output {
        let begun = tokio::time::Instant::now();
        let mut failures = 0;
        loop {
            match attempt().await {
                outcome
                    if !should_retry(&outcome)
                        || failures + 1 >= self.tries
                        || begun.elapsed() >= self.patience =>
                {
                    return outcome;
                }
                _ => {}
            }
            tokio::time::sleep(jitter(pause(self.first, self.longest, failures))).await;
            failures += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_doubles_up_to_a_limit() {
        let first = Duration::from_millis(50);
        let longest = Duration::from_secs(5);
        let pauses =
            [0, 1, 3, 6, 7, u32::MAX].map(|attempt| pause(first, longest, attempt).as_millis());
        assert_eq!(pauses, [50, 100, 400, 3200, 5000, 5000]);
        for _ in 0..100 {
            assert!((longest / 2..=longest).contains(&jitter(longest)));
        }
    }
}
