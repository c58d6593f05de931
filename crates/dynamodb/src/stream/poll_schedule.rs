//! Decides when to request the next page of a shard. Pure: the caller passes the times.
//!
//! All readers of a shard share one rate limit, and Teleport's auth servers drop their caches when the service
//! throttles them. So after each answer, driftless waits at least for the configured pause before it requests the next
//! page. For a quiet shard, the pause grows to a second.
//!
//! When the service throttles driftless, the minimum pause doubles, which leaves room for other readers. The minimum
//! then halves every minute, until it is back at the configured pause.

use std::time::Duration;

use tokio::time::Instant;

/// The shortest pause after a page with few records or none.
const SOON: Duration = Duration::from_millis(50);
/// The shortest pause after the service throttled a request.
const THROTTLED: Duration = Duration::from_millis(200);
/// LIMIT: the longest pause after repeated throttling. It must be far shorter than the fifteen minutes for which an
/// iterator is valid.
const LONGEST: Duration = Duration::from_secs(5);
/// Throttling raises the minimum pause. That pause then halves each time this interval passes.
const HALF_LIFE: Duration = Duration::from_secs(60);

/// How many records a page had. This decides the pause before the next request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShardPageFullness {
    /// The next page probably has records: this page had many, or it was empty in the middle of a shard.
    Plenty,
    /// The page had a few records.
    Some,
    /// The page was empty, and the next page is unlikely to have records.
    Nothing,
}

/// Decides when the next request to one shard is due.
#[derive(Clone, Debug)]
pub(crate) struct ShardPollSchedule {
    /// The configured pause between an answer and the next request.
    pub(super) least: Duration,
    /// The shortest allowed pause after throttling; zero if the service never throttled a request.
    backoff: Duration,
    /// When `backoff` last changed.
    backoff_changed: Instant,
    pause: Duration,
    answered: Option<Instant>,
    due: Instant,
    /// No request may be sent before this time, because the last one failed.
    not_before: Instant,
    /// The longest pause for a quiet shard, unless `least` is longer.
    quiet: Duration,
}

impl ShardPollSchedule {
    /// Creates the schedule of a shard. The pause after an answer is at least `least`. The first request is due at
    /// once.
    pub(crate) fn new(now: Instant, least: Duration, quiet: Duration) -> Self {
        Self {
            quiet,
            least,
            backoff: Duration::ZERO,
            backoff_changed: now,
            pause: SOON,
            answered: None,
            due: now,
            not_before: now,
        }
    }

    /// Returns when the next request is due.
    pub(crate) fn due(&self) -> Instant {
        self.due
    }

    /// Like [`ShardPollSchedule::due`], but may return an earlier time, because the caller needs a page that is
    /// requested at or after `since`. The earlier time still respects the minimum pause and any backoff.
    pub(crate) fn due_for(&self, since: Instant) -> Instant {
        let soonest = self.answered.map_or(since, |answered| {
            (answered + SOON.max(self.min_pause())).max(since)
        });
        self.due.min(soonest.max(self.not_before))
    }

    fn min_pause(&self) -> Duration {
        self.least.max(self.backoff)
    }

    /// Schedules the next request after a page has arrived.
    pub(crate) fn answered(&mut self, now: Instant, size: ShardPageFullness) {
        if now >= self.backoff_changed + HALF_LIFE {
            self.backoff /= 2;
            self.backoff_changed = now;
        }
        self.pause = match size {
            ShardPageFullness::Plenty => Duration::ZERO,
            ShardPageFullness::Some => SOON,
            ShardPageFullness::Nothing => (self.pause.max(SOON) * 2).min(self.quiet),
        };
        self.answered = Some(now);
        self.due = now + self.pause.max(self.min_pause());
    }

    /// Backs off after DynamoDB has throttled a request.
    pub(crate) fn throttled(&mut self, now: Instant) {
        self.backoff = (self.min_pause() * 2).clamp(THROTTLED, LONGEST);
        self.backoff_changed = now;
        self.delay_until(now + self.min_pause());
    }

    /// Backs off after a failed request. `times` counts the failures in a row.
    pub(crate) fn failed(&mut self, now: Instant, times: u32) {
        let pause = THROTTLED * 2_u32.saturating_pow(times.saturating_sub(1)).min(1_000);
        self.delay_until(now + pause.min(LONGEST).max(self.min_pause()));
    }

    /// Schedules the next request after the iterator has expired.
    pub(crate) fn renewed(&mut self, now: Instant) {
        self.delay_until(now + self.min_pause());
    }

    fn delay_until(&mut self, until: Instant) {
        self.due = until;
        self.not_before = until;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUIET: Duration = Duration::from_secs(1);

    fn pauses(
        schedule: &mut ShardPollSchedule,
        now: &mut Instant,
        size: ShardPageFullness,
        times: usize,
    ) -> Vec<u128> {
        let mut pauses = Vec::new();
        for _ in 0..times {
            schedule.answered(*now, size);
            pauses.push((schedule.due() - *now).as_millis());
            *now = schedule.due();
        }
        pauses
    }

    #[test]
    fn quiet_shard_is_polled_less_often_than_a_busy_one() {
        let mut now = Instant::now();
        let mut schedule = ShardPollSchedule::new(now, Duration::from_millis(1), QUIET);
        assert_eq!(
            pauses(&mut schedule, &mut now, ShardPageFullness::Nothing, 6),
            [100, 200, 400, 800, 1000, 1000]
        );
        assert_eq!(
            pauses(&mut schedule, &mut now, ShardPageFullness::Some, 2),
            [50, 50]
        );
        assert_eq!(
            pauses(&mut schedule, &mut now, ShardPageFullness::Plenty, 2),
            [1, 1]
        );
        assert_eq!(
            pauses(&mut schedule, &mut now, ShardPageFullness::Nothing, 1),
            [100]
        );
    }

    #[test]
    fn shards_are_never_polled_faster_than_configured() {
        let mut now = Instant::now();
        let mut schedule = ShardPollSchedule::new(now, Duration::from_millis(250), QUIET);
        assert_eq!(
            pauses(&mut schedule, &mut now, ShardPageFullness::Plenty, 2),
            [250, 250]
        );
        schedule.answered(now, ShardPageFullness::Nothing);
        assert_eq!(schedule.due_for(now) - now, Duration::from_millis(250));
        schedule.renewed(now);
        assert_eq!(schedule.due() - now, Duration::from_millis(250));
        let mut seldom = ShardPollSchedule::new(now, Duration::from_secs(10), QUIET);
        assert_eq!(
            pauses(&mut seldom, &mut now, ShardPageFullness::Some, 1),
            [10_000]
        );
        seldom.throttled(now);
        seldom.failed(now, 9);
        assert_eq!(seldom.due() - now, Duration::from_secs(10));
    }

    #[test]
    fn throttling_slows_polling_for_minutes() {
        let mut now = Instant::now();
        let mut schedule = ShardPollSchedule::new(now, Duration::from_millis(50), QUIET);
        for expected in [200, 400, 800, 1600, 3200, 5000, 5000] {
            schedule.throttled(now);
            assert_eq!((schedule.due() - now).as_millis(), expected);
        }
        let begun = now;
        let mut minutes = Vec::new();
        while (now - begun).as_secs() < 600 {
            let pause = pauses(&mut schedule, &mut now, ShardPageFullness::Some, 1)[0];
            if minutes.last() != Some(&pause) {
                minutes.push(pause);
            }
        }
        assert_eq!(minutes, [5000, 2500, 1250, 625, 312, 156, 78, 50]);
    }

    #[test]
    fn failures_back_off_until_the_next_answer() {
        let mut now = Instant::now();
        let mut schedule = ShardPollSchedule::new(now, Duration::from_millis(50), QUIET);
        for (times, expected) in (1..).zip([200, 400, 800, 1600, 3200, 5000]) {
            schedule.failed(now, times);
            assert_eq!((schedule.due() - now).as_millis(), expected);
        }
        assert_eq!(
            pauses(&mut schedule, &mut now, ShardPageFullness::Some, 1),
            [50]
        );
    }

    #[test]
    fn waiter_does_not_speed_up_a_throttled_shard() {
        let begun = Instant::now();
        let mut schedule = ShardPollSchedule::new(begun, Duration::from_millis(50), QUIET);
        schedule.answered(begun, ShardPageFullness::Nothing);
        let mut now = begun;
        let mut asked = 0;
        while now < begun + Duration::from_secs(60) {
            now = schedule.due_for(begun).max(now) + Duration::from_millis(10);
            schedule.throttled(now);
            asked += 1;
        }
        assert!(
            asked < 20,
            "a throttled shard must be read less often, not {asked} times a minute"
        );
        schedule.failed(now, 4);
        assert_eq!(schedule.due_for(begun), schedule.due());
    }

    #[test]
    fn waiter_makes_a_quiet_shard_due_sooner() {
        let mut now = Instant::now();
        let mut schedule = ShardPollSchedule::new(now, Duration::from_millis(50), QUIET);
        assert_eq!(schedule.due_for(now), now);
        pauses(&mut schedule, &mut now, ShardPageFullness::Nothing, 8);
        schedule.answered(now, ShardPageFullness::Nothing);
        assert_eq!(schedule.due_for(now) - now, Duration::from_millis(50));
        let later = now + Duration::from_millis(500);
        assert_eq!(schedule.due_for(later), later);
        assert_eq!(schedule.due(), now + QUIET);
    }
}
