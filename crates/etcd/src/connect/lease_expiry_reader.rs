//! Asks a cluster when its leases end. Many keys share one lease, so we ask for each lease once and cache the answer
//! for a while.
//!
//! etcd reports a lease's remaining time in whole seconds. So the end that this module computes is up to three seconds
//! late, but never early. The computed end changes only when the lease is renewed, so an unchanged row keeps the same
//! body. etcd sends no event for a renewal, so a cached answer expires: after a third of the lease's remaining time, or
//! after `GOOD_FOR` if that is sooner. This module never grants, keeps alive or revokes a lease.
//!
//! Only the cluster's leader can answer these requests, so we send at most `budget` of them a second.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use driftless_core::backoff::RetryBackoff;
use driftless_core::error::{ErrorKind, Result};
use driftless_core::model::UnixMicros;
use etcd_client::LeaseTimeToLiveOptions;
use futures_util::stream::{
    StreamExt as _, TryStreamExt as _, {self},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::connect::EtcdCluster;

/// How long [`LeaseExpiryReader::ends_within`] waits before it retries a failed request.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// LIMIT: concurrent requests; with a round trip of 10 ms that allows 1 600 a second.
const AT_ONCE: usize = 16;
/// LIMIT: how long a cached lease end is valid. It is short, so that a long comparison of both sides sees renewals.
const GOOD_FOR: Duration = Duration::from_secs(30);
/// LIMIT: cached leases, some 60 bytes each. When the cache is full, stale answers are dropped; if that is not enough,
/// all are.
const MAX_CACHED: usize = 100_000;
pub(crate) const SECOND: UnixMicros = 1_000_000;

/// Reads when the leases of one cluster end.
#[derive(Clone)]
pub(crate) struct LeaseExpiryReader(EtcdCluster);

/// The cached answers about one cluster's leases, shared by all users of the connection.
pub(crate) struct LeaseCache {
    limiter: Mutex<RateLimiter>,
    known: Mutex<HashMap<i64, CachedLeaseExpiry>>,
    /// The highest Raft term seen in an etcd response. Each election begins a new term.
    term: AtomicU64,
}

impl LeaseCache {
    pub(crate) fn new(budget: u32) -> Self {
        Self {
            limiter: Mutex::new(RateLimiter::new(budget)),
            known: Mutex::default(),
            term: AtomicU64::new(0),
        }
    }

    /// Drops all cached answers.
    pub(crate) fn forget(&self) {
        self.known.lock().clear();
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CachedLeaseExpiry {
    ends: LeaseExpiry,
    /// The time at which the cached answer becomes invalid.
    stale: Instant,
}

/// When a lease ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseExpiry {
    /// The time at which the lease ends unless it is renewed, and the lease's full TTL in seconds.
    At(UnixMicros, u32),
    /// The lease does not exist, or it has ended and etcd is about to delete its keys.
    Gone,
}

/// etcd's answer about one lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LeaseTtlResponse {
    /// When the lease ends.
    pub ends: LeaseExpiry,
    /// The stored keys under the lease, if they were requested.
    pub keys: Vec<Vec<u8>>,
}

impl LeaseExpiryReader {
    /// Creates a lease reader for this cluster. Makes no request yet.
    pub(crate) fn new(cluster: &EtcdCluster) -> Self {
        Self(cluster.clone())
    }

    /// Records the Raft term of an etcd response. If the term is new, clears the cache, because a new leader resets
    /// every lease to its full TTL.
    pub(crate) fn observe_term(&self, term: u64) {
        let cache = self.0.cache();
        // ORDERING: Relaxed: a caller that sees a new term late only reads its leases a little later.
        let before = cache.term.fetch_max(term, Ordering::Relaxed);
        if before != 0 && before < term {
            cache.forget();
        }
    }

    /// Returns the highest Raft term seen in an etcd response; 0 before the first response.
    pub(crate) fn term(&self) -> u64 {
        // ORDERING: Relaxed, as in `observe_term`.
        self.0.cache().term.load(Ordering::Relaxed)
    }

    /// Returns when each of these leases ends. If the cluster does not answer, retries for up to `limit`, because the
    /// caller holds events that the watch will not send again.
    pub(crate) async fn ends_within(
        &self,
        leases: &BTreeSet<i64>,
        limit: Duration,
    ) -> Result<HashMap<i64, LeaseExpiry>> {
        let should_retry = |ends: &Result<_>| {
            ends.as_ref()
                .is_err_and(|error| error.kind() == ErrorKind::Transient)
        };
        RetryBackoff::new(RETRY_PAUSE, RETRY_PAUSE)
            .within(limit)
            .retry(|| self.ends(leases), should_retry)
            .await
    }

    /// Returns when each of these leases ends. Asks the cluster only if there is no valid cached answer.
    pub(crate) async fn ends(&self, leases: &BTreeSet<i64>) -> Result<HashMap<i64, LeaseExpiry>> {
        let mut answers = HashMap::with_capacity(leases.len());
        let mut open = Vec::new();
        {
            let cache = self.0.cache();
            let known = cache.known.lock();
            let now = Instant::now();
            for lease in leases {
                match known.get(lease) {
                    Some(known) if now < known.stale => drop(answers.insert(*lease, known.ends)),
                    _ => open.push(*lease),
                }
            }
        }
        let mut asked = stream::iter(open)
            .map(|lease| self.ask(lease, false))
            .buffer_unordered(AT_ONCE);
        while let Some((lease, info)) = asked.try_next().await? {
            answers.insert(lease, info.ends);
        }
        Ok(answers)
    }

    /// Asks when one lease ends, and caches the answer. `keys`: also asks which stored keys are under the lease.
    pub(crate) async fn ask(&self, lease: i64, keys: bool) -> Result<(i64, LeaseTtlResponse)> {
        let cache = self.0.cache();
        let wait = cache.limiter.lock().next(Instant::now());
        tokio::time::sleep_until(wait).await;
        let options = keys.then(|| LeaseTimeToLiveOptions::new().with_keys());
        let asked = self.0.ask("read when a lease ends", |mut live| {
            let options = options.clone();
            async move { live.client.lease_time_to_live(lease, options).await }
        });
        let mut answer = asked.await?;
        self.observe_term(
            answer
                .header()
                .map_or(0, etcd_client::ResponseHeader::raft_term),
        );
        let left = left(answer.ttl(), answer.granted_ttl());
        let granted = u32::try_from(answer.granted_ttl()).unwrap_or(u32::MAX);
        let ends = if left < 0 {
            LeaseExpiry::Gone
        } else {
            LeaseExpiry::At(end(self.0.lease_time(), left), granted)
        };
        let mut known = cache.known.lock();
        let ends = stable_end(known.get(&lease).map(|known| known.ends), ends);
        if known.len() >= MAX_CACHED {
            let now = Instant::now();
            known.retain(|_, known| now < known.stale);
        }
        if known.len() >= MAX_CACHED {
            known.clear();
        }
        known.insert(
            lease,
            CachedLeaseExpiry {
                ends,
                stale: Instant::now() + good_for(left),
            },
        );
        Ok((
            lease,
            LeaseTtlResponse {
                ends,
                keys: std::mem::take(&mut answer.0.keys),
            },
        ))
    }
}

/// Returns how many whole seconds a lease has left, or -1 if it does not exist. `ttl`: the seconds that etcd reported.
/// The result is capped at `granted`, the lease's full TTL, because a new leader may at first report more.
pub(crate) fn left(ttl: i64, granted: i64) -> i64 {
    if ttl < 0 { -1 } else { ttl.min(granted) }
}

/// Returns an upper bound for the end of a lease: `now` + `left` + 2 seconds, rounded up to a whole second. One extra
/// second makes up for etcd, which rounds `left` down. The other lets [`stable_end`] keep an end one second earlier.
fn end(now: UnixMicros, left: i64) -> UnixMicros {
    let at = now.saturating_add(left.saturating_add(2).saturating_mul(SECOND));
    at.saturating_add(SECOND - 1)
        .div_euclid(SECOND)
        .saturating_mul(SECOND)
}

/// Returns the expiry time for a key whose lease has ended, but which etcd has not deleted yet: a few seconds from now.
pub(crate) fn imminent_end(now: UnixMicros) -> UnixMicros {
    end(now, 0)
}

/// Chooses between the cached end of a lease (`known`) and the end that etcd has just reported (`asked`). Keeps the
/// cached end if the two differ only by rounding and latency.
fn stable_end(known: Option<LeaseExpiry>, asked: LeaseExpiry) -> LeaseExpiry {
    match (known, asked) {
        // The cached end may be one second earlier than the new end, because `end` adds a second. If the cached end is
        // more than three seconds later, it is wrong: its response was slow, or came from a new leader.
        (Some(LeaseExpiry::At(known, _)), LeaseExpiry::At(asked, granted))
            if (known - 3 * SECOND..=known + SECOND).contains(&asked) =>
        {
            LeaseExpiry::At(known, granted)
        }
        _ => asked,
    }
}

fn good_for(left: i64) -> Duration {
    let third = Duration::from_secs(u64::try_from(left).unwrap_or_default()) / 3;
    third.min(GOOD_FOR)
}

/// Limits the number of requests per second.
struct RateLimiter {
    gap: Duration,
    free: Option<Instant>,
}

impl RateLimiter {
    fn new(budget: u32) -> Self {
        Self {
            gap: Duration::from_secs(1) / budget.max(1),
            free: None,
        }
    }

    /// Returns when the next request may be sent.
    fn next(&mut self, now: Instant) -> Instant {
        // After a pause, allows a burst: the requests of a tenth of a second.
        let earliest = now.checked_sub(Duration::from_millis(100)).unwrap_or(now);
        let at = self.free.map_or(earliest, |free| free.max(earliest));
        self.free = Some(at + self.gap);
        at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T: UnixMicros = 1_775_044_800_000_000;

    #[test]
    fn lease_end_is_late_by_up_to_three_seconds() {
        for micros in [0, 1, 499_999, 999_999] {
            for cut_off in [0, 1, 999_999] {
                let now = T + micros;
                let left = 600;
                let truth = now + left * SECOND + cut_off;
                let told = end(now, left);
                assert!(
                    told > truth && told - truth <= 3 * SECOND,
                    "{}",
                    told - truth
                );
                assert_eq!(told % SECOND, 0);
            }
        }
        assert!(end(T, i64::MAX) > T);
    }

    #[test]
    fn remaining_time_never_exceeds_the_granted_time() {
        for (told, granted, wanted) in [
            (0, 10, 0),
            (10, 10, 10),
            (9_223_372_036, 600, 600),
            (-1, 0, -1),
            (-1, 600, -1),
            (-5, 600, -1),
        ] {
            assert_eq!(left(told, granted), wanted, "{told} of {granted}");
        }
    }

    #[test]
    fn reported_lease_end_changes_only_after_a_renewal() {
        let at = |seconds: i64| LeaseExpiry::At(T + seconds * SECOND, 10);
        assert_eq!(stable_end(None, at(10)), at(10));
        assert_eq!(stable_end(Some(at(10)), at(11)), at(10));
        assert_eq!(stable_end(Some(at(10)), at(7)), at(10));
        assert_eq!(stable_end(Some(at(10)), at(6)), at(6));
        assert_eq!(stable_end(Some(at(10)), at(12)), at(12));
        assert_eq!(
            stable_end(Some(at(10)), LeaseExpiry::Gone),
            LeaseExpiry::Gone
        );
        assert_eq!(stable_end(Some(LeaseExpiry::Gone), at(10)), at(10));
        // The reported end is never early, however often the lease is renewed by a little, and however slow the answers
        // are.
        let mut told = None;
        for step in 0..200 {
            let now = T + step * 300_000;
            let granted = 10 * SECOND;
            let truth = now + granted;
            let asked = end(now, (truth - now) / SECOND);
            let now_told = stable_end(told, LeaseExpiry::At(asked, 10));
            let LeaseExpiry::At(instant, _) = now_told else {
                panic!("the lease exists")
            };
            assert!(instant >= truth, "step {step}: {}", instant - truth);
            told = Some(now_told);
        }
    }

    #[test]
    fn lease_requests_stay_within_their_budget() {
        let mut limiter = RateLimiter::new(10);
        let now = Instant::now() + Duration::from_secs(10);
        let waits: Vec<_> = (0..12)
            .map(|_| limiter.next(now).saturating_duration_since(now).as_millis())
            .collect();
        assert_eq!(
            waits,
            [0, 0, 100, 200, 300, 400, 500, 600, 700, 800, 900, 1000]
        );
        let later = now + Duration::from_secs(60);
        assert!(
            limiter.next(later) <= later,
            "a pause must save up requests for one moment only"
        );
        assert!(limiter.next(later) <= later && limiter.next(later) > later);
    }

    #[test]
    fn answer_is_valid_for_a_third_of_the_remaining_time() {
        assert_eq!(good_for(9), Duration::from_secs(3));
        assert_eq!(good_for(600), GOOD_FOR);
        assert_eq!(good_for(-1), Duration::ZERO);
    }
}
