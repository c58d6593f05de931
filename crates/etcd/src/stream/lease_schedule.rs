//! Decides which leases to read again, and when. Pure: the caller passes the times.
//!
//! etcd sends no event when a lease is renewed. So driftless reads each lease again when half of its remaining time is
//! gone. The other half is a margin, in case many leases are due at once or the destination is slow. If a lease is
//! still unread when only a third is left, driftless reports it as overdue.
//!
//! A new leader restarts an expired lease if its keys were not deleted yet. So an expired lease is read once more:
//! after a while, or at once after an election.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use driftless_core::model::UnixMicros;
use tokio::time::Instant;

use crate::connect::lease_expiry_reader::LeaseExpiry;

/// LIMIT: leases that are tracked, some 150 bytes each. A queue holds the ids of further leases, up to the same number.
/// Queued leases count as overdue.
const MAX_TRACKED: usize = 200_000;
/// LIMIT: no lease is read more often than this, however short it is.
const MIN_INTERVAL: Duration = Duration::from_millis(500);
/// How long a lease is remembered after its end, because a new leader may restart it. An election takes less time.
const GONE: Duration = Duration::from_secs(10);

/// The leases of a stream, in the order in which they are read again.
#[derive(Debug, Default)]
pub(crate) struct LeasePollSchedule {
    leases: HashMap<i64, TrackedLease>,
    order: BTreeSet<(Instant, i64)>,
    /// Leases that wait to be tracked, because the schedule already holds [`MAX_TRACKED`] leases.
    beyond: BTreeSet<i64>,
}

#[derive(Clone, Copy, Debug)]
struct TrackedLease {
    /// The end of the lease, as it was when the stream last delivered the lease's keys.
    delivered: LeaseExpiry,
    due: Instant,
    /// When the lease becomes overdue: after two thirds of the time that it had left at the last read.
    late: Instant,
    /// Whether the lease had ended at the last answer.
    gone: bool,
}

impl LeasePollSchedule {
    /// Notes that the stream delivers one key of the lease, with the expiry `ends`.
    pub(crate) fn delivered(
        &mut self,
        lease: i64,
        ends: LeaseExpiry,
        now: Instant,
        wall: UnixMicros,
    ) {
        match self.leases.get(&lease) {
            // The stream has not delivered the lease's other keys with this end yet.
            Some(known) if known.delivered != ends => {
                self.set(lease, TrackedLease { due: now, ..*known })
            }
            Some(_) => {}
            None if self.leases.len() >= MAX_TRACKED => {
                if self.beyond.len() < MAX_TRACKED {
                    self.beyond.insert(lease);
                }
            }
            None => {
                let (due, late) = plan(ends, now, wall);
                self.set(
                    lease,
                    TrackedLease {
                        delivered: ends,
                        due,
                        late,
                        gone: ends == LeaseExpiry::Gone,
                    },
                );
            }
        }
    }

    /// Takes up to `most` leases that are due to be read. The caller must pass each to [`LeasePollSchedule::answered`] or
    /// [`LeasePollSchedule::failed`].
    pub(crate) fn take(&mut self, now: Instant, most: usize) -> Vec<i64> {
        let due: Vec<i64> = self
            .order
            .iter()
            .take_while(|(at, _)| *at <= now)
            .take(most)
            .map(|(_, lease)| *lease)
            .collect();
        for lease in &due {
            if let Some(known) = self.leases.get(lease) {
                self.order.remove(&(known.due, *lease));
            }
        }
        due
    }

    /// Records etcd's answer about a lease that [`LeasePollSchedule::take`] returned. Returns true if the lease now ends at
    /// a different time: the stream must then deliver all its keys again.
    pub(crate) fn answered(
        &mut self,
        lease: i64,
        ends: LeaseExpiry,
        now: Instant,
        wall: UnixMicros,
    ) -> bool {
        let Some(known) = self.leases.get(&lease).copied() else {
            return false;
        };
        if ends == LeaseExpiry::Gone {
            let late = known.late.max(now + 2 * GONE);
            match known.gone {
                true => self.forget(lease, now),
                false => self.set(
                    lease,
                    TrackedLease {
                        due: now + GONE,
                        late,
                        gone: true,
                        ..known
                    },
                ),
            }
            return false;
        }
        let (due, late) = plan(ends, now, wall);
        self.set(
            lease,
            TrackedLease {
                delivered: ends,
                due,
                late,
                gone: false,
            },
        );
        instant(known.delivered) != instant(ends)
    }

    /// Notes that the request about `lease` failed. [`LeasePollSchedule::take`] had returned this lease.
    pub(crate) fn failed(&mut self, lease: i64, now: Instant) {
        if let Some(known) = self.leases.get(&lease) {
            self.set(
                lease,
                TrackedLease {
                    due: now + Duration::from_secs(1),
                    ..*known
                },
            );
        }
    }

    /// Makes every lease due, because a new leader may have extended them all.
    pub(crate) fn all(&mut self, now: Instant) {
        let leases: Vec<i64> = self.order.iter().map(|(_, lease)| *lease).collect();
        for lease in leases {
            if let Some(known) = self.leases.get(&lease) {
                self.set(
                    lease,
                    TrackedLease {
                        due: known.due.min(now),
                        gone: false,
                        ..*known
                    },
                );
            }
        }
    }

    /// Returns when the next lease is due.
    pub(crate) fn next(&self) -> Option<Instant> {
        self.order.first().map(|(at, _)| *at)
    }

    /// Returns how many leases were not read again in time.
    pub(crate) fn overdue(&self, now: Instant) -> usize {
        self.beyond.len() + self.late(now)
    }

    /// Returns how many tracked leases became overdue before the time `at`, and have not been read since.
    pub(crate) fn late(&self, at: Instant) -> usize {
        self.leases
            .values()
            .filter(|lease| lease.late < at && lease.delivered != LeaseExpiry::Gone)
            .count()
    }

    /// Drops a lease that no longer exists. If other leases wait because of [`MAX_TRACKED`], starts to track one of
    /// them.
    fn forget(&mut self, lease: i64, now: Instant) {
        self.leases.remove(&lease);
        if let Some(next) = self.beyond.pop_first() {
            // `LeaseExpiry::Gone` differs from every real end, so the stream will deliver all keys of this lease.
            self.set(
                next,
                TrackedLease {
                    delivered: LeaseExpiry::Gone,
                    due: now,
                    late: now + GONE,
                    gone: false,
                },
            );
        }
    }

    fn set(&mut self, lease: i64, known: TrackedLease) {
        if let Some(before) = self.leases.insert(lease, known) {
            self.order.remove(&(before.due, lease));
        }
        self.order.insert((known.due, lease));
    }
}

fn instant(ends: LeaseExpiry) -> Option<UnixMicros> {
    match ends {
        LeaseExpiry::At(at, _) => Some(at),
        LeaseExpiry::Gone => None,
    }
}

/// Returns two times: when the lease is due to be read again, and when it becomes overdue.
fn plan(ends: LeaseExpiry, now: Instant, wall: UnixMicros) -> (Instant, Instant) {
    let left = match ends {
        LeaseExpiry::At(at, _) => {
            Duration::from_micros(u64::try_from(at.saturating_sub(wall)).unwrap_or(0))
        }
        LeaseExpiry::Gone => return (now + GONE, now + 2 * GONE),
    };
    // LIMIT: even a lease of many years is read once a day. An `Instant` could not express a time that far away.
    let left = left.min(Duration::from_secs(2 * 86_400));
    (
        now + (left / 2).max(MIN_INTERVAL),
        now + (left / 3 * 2).max(2 * MIN_INTERVAL),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const T: UnixMicros = 1_775_044_800_000_000;

    fn at(seconds: i64) -> LeaseExpiry {
        LeaseExpiry::At(T + seconds * 1_000_000, 60)
    }

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn lease_is_read_again_at_half_of_its_time() {
        let mut due = LeasePollSchedule::default();
        let begin = Instant::now();
        due.delivered(7, at(60), begin, T);
        assert!(due.take(begin + secs(29), 9).is_empty());
        assert_eq!(due.next(), Some(begin + secs(30)));
        assert_eq!(due.take(begin + secs(30), 9), [7]);
        assert!(
            due.take(begin + secs(31), 9).is_empty(),
            "a lease must not be requested twice at a time"
        );
        assert!(
            !due.answered(7, at(60), begin + secs(30), T + 30_000_000),
            "a lease that was not renewed must not be delivered again"
        );
        assert_eq!(due.next(), Some(begin + secs(45)));
        assert_eq!(due.take(begin + secs(45), 9), [7]);
        assert!(
            due.answered(7, at(95), begin + secs(45), T + 45_000_000),
            "a renewed lease must be delivered again"
        );
        assert_eq!(due.next(), Some(begin + secs(70)));
        assert_eq!(due.overdue(begin + secs(78)), 0);
        assert_eq!(due.overdue(begin + secs(79)), 1);
    }

    #[test]
    fn changed_lease_end_is_read_again_for_all_its_keys() {
        let mut due = LeasePollSchedule::default();
        let begin = Instant::now();
        due.delivered(7, at(60), begin, T);
        due.delivered(7, at(60), begin, T);
        assert_eq!(due.next(), Some(begin + secs(30)));
        due.delivered(7, at(90), begin + secs(1), T);
        assert_eq!(due.take(begin + secs(1), 9), [7]);
        assert!(
            due.answered(7, at(90), begin + secs(1), T),
            "the other keys must get the new end, too"
        );
        assert!(
            !due.answered(8, at(90), begin, T),
            "an unknown lease must be ignored"
        );
    }

    #[test]
    fn ended_lease_is_checked_once_more_then_forgotten() {
        let mut due = LeasePollSchedule::default();
        let begin = Instant::now();
        due.delivered(7, at(1), begin, T);
        let mut now = begin + secs(5);
        assert_eq!(due.take(now, 9), [7]);
        assert!(!due.answered(7, LeaseExpiry::Gone, now, T));
        assert!(
            due.take(now + secs(9), 9).is_empty(),
            "an ended lease must wait for its next check"
        );
        due.all(now);
        assert_eq!(
            due.take(now, 9),
            [7],
            "an election must make the lease due, because a new leader may have extended it"
        );
        assert!(!due.answered(7, LeaseExpiry::Gone, now, T));
        now += GONE;
        assert_eq!(due.take(now, 9), [7]);
        assert!(!due.answered(7, LeaseExpiry::Gone, now, T));
        assert_eq!(due.next(), None, "the lease must be forgotten");
        // The stream delivers the keys of a lease that a new leader extended.
        due.delivered(8, LeaseExpiry::Gone, begin, T);
        due.all(begin);
        assert_eq!(due.take(begin, 9), [8]);
        assert!(due.answered(8, at(60), begin, T));
    }

    #[test]
    fn leases_beyond_the_limit_are_overdue_until_there_is_room() {
        let mut due = LeasePollSchedule::default();
        let begin = Instant::now();
        due.delivered(0, at(1), begin, T);
        for lease in (1..=MAX_TRACKED as i64).chain([MAX_TRACKED as i64]) {
            due.delivered(lease, at(600), begin, T);
        }
        assert_eq!(
            due.overdue(begin),
            1,
            "a lease must count once, however many keys it has"
        );
        let ended = begin + secs(1);
        let now = begin + secs(1) + GONE;
        for asked in [ended, now] {
            assert_eq!(due.take(asked, 9), [0]);
            due.answered(0, LeaseExpiry::Gone, asked, T);
        }
        assert_eq!(due.overdue(now), 0);
        assert_eq!(due.take(now, 9), [MAX_TRACKED as i64]);
        assert!(
            due.answered(MAX_TRACKED as i64, at(600), now, T),
            "its keys must get the new end"
        );
    }

    #[test]
    fn election_makes_all_leases_due_within_the_budget() {
        let mut due = LeasePollSchedule::default();
        let begin = Instant::now();
        for lease in 0..10 {
            due.delivered(lease, at(600), begin, T);
        }
        assert!(due.take(begin, 99).is_empty());
        due.all(begin);
        let first = due.take(begin, 4);
        assert_eq!((first.len(), due.take(begin, 99).len()), (4, 6));
        due.failed(first[0], begin);
        assert_eq!(due.next(), Some(begin + secs(1)));
    }
}
