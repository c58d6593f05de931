//! Grants leases at a destination: one lease for all keys that expire at about the same time.
//!
//! Expiry times are grouped in buckets of five seconds. The lease of a bucket ends at the bucket's end, or up to a
//! second later. So no key expires early, and none more than ten seconds late. The ten seconds include the rounding of
//! the source's expiry time.
//!
//! A new etcd leader resets every lease to its full TTL, and notifies no client. So driftless uses a lease for new keys
//! only for a short time, and never after an election. If an election has extended a lease, [`super::lease_repair`]
//! corrects the expiry of its keys. Leases are never kept alive, and never revoked, because a late commit may still put
//! keys under them. An unused lease ends by itself.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use driftless_core::error::Result;
use driftless_core::model::UnixMicros;
use futures_util::stream::{
    StreamExt as _, TryStreamExt as _, {self},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::connect::EtcdCluster;
use crate::connect::lease_expiry_reader::SECOND;

/// LIMIT: the length of a bucket in seconds. A longer bucket needs fewer leases, but makes its keys expire later. With
/// five seconds, a dozen leases cover all heartbeats that Teleport writes in a minute.
const BUCKET: i64 = 5;
/// LIMIT: how long driftless attaches new keys to a bucket's lease before it grants another lease. This matters during
/// a first copy. It does not matter for Teleport's heartbeats, which move on to a new bucket every few seconds.
const USED_FOR: Duration = Duration::from_secs(60);
/// LIMIT: the most leases in the cache, some 50 bytes each. A full cache drops the leases older than [`USED_FOR`]. If
/// that is not enough, the cache drops all leases.
const MAX_CACHED: usize = 20_000;
/// LIMIT: the most leases that driftless tracks for [`super::lease_repair`], some 50 bytes each. Further leases are not
/// repaired after an election, so their keys expire too late.
const MAX_TRACKED: usize = 100_000;
/// LIMIT: concurrent grant requests. Each is a write, and etcd batches concurrent writes.
const AT_ONCE: usize = 32;
/// LIMIT: a lease counts from when etcd applies its grant. If that may have taken longer than this, as during an
/// election, the lease ends too late, and another one is granted.
const SLOW_GRANT: Duration = Duration::from_secs(2);
/// The longest lease that etcd grants, in seconds.
const LONGEST: i64 = 9_000_000_000;

/// A bucket of expiry times, named by its end in seconds since the Unix epoch.
pub(crate) type ExpiryBucket = i64;

/// Returns the bucket of an expiry time: rounds the time up to a multiple of [`BUCKET`] seconds.
pub(crate) fn bucket(expires: UnixMicros) -> ExpiryBucket {
    let whole = expires.div_euclid(BUCKET * SECOND);
    let whole = if expires.rem_euclid(BUCKET * SECOND) > 0 {
        whole + 1
    } else {
        whole
    };
    whole * BUCKET
}

/// Returns the TTL to request at the time `now`, in seconds, so that the lease does not end before the bucket does.
fn seconds(bucket: ExpiryBucket, now: UnixMicros) -> i64 {
    let begun = now.div_euclid(SECOND);
    bucket.saturating_sub(begun).clamp(1, LONGEST)
}

/// The leases that this process has granted at a destination.
pub(crate) struct LeaseGrantCache {
    cluster: EtcdCluster,
    cache: Mutex<HashMap<ExpiryBucket, GrantedLease>>,
    /// Each lease with its intended end, and the last Raft term in which that end was confirmed.
    tracked: Mutex<HashMap<i64, (ExpiryBucket, u64)>>,
    /// The highest Raft term seen in an etcd response. Each election begins a new term.
    term: AtomicU64,
}

#[derive(Clone, Copy)]
struct GrantedLease {
    lease: i64,
    at: Instant,
    term: u64,
}

impl LeaseGrantCache {
    /// Creates an empty set. Grants nothing yet.
    pub(crate) fn new(cluster: &EtcdCluster) -> Self {
        Self {
            cluster: cluster.clone(),
            cache: Mutex::default(),
            tracked: Mutex::default(),
            term: AtomicU64::new(0),
        }
    }

    /// Records the Raft term of an etcd response. From then on, leases granted in older terms get no new keys.
    pub(crate) fn observe_term(&self, term: u64) {
        // ORDERING: Relaxed, a number that only grows and guards nothing.
        self.term.fetch_max(term, Ordering::Relaxed);
    }

    /// Returns the leases whose end was last confirmed before the Raft term `term`, each with its intended end. An
    /// election may have extended them since.
    pub(crate) fn maybe_extended(&self, term: u64) -> Vec<(i64, ExpiryBucket)> {
        let tracked = self.tracked.lock();
        tracked
            .iter()
            .filter(|(_, (_, seen))| *seen < term)
            .map(|(lease, (bucket, _))| (*lease, *bucket))
            .collect()
    }

    /// Records that the lease still had its planned expiry time in the Raft term `term`.
    pub(crate) fn confirm(&self, lease: i64, term: u64) {
        if let Some((_, seen)) = self.tracked.lock().get_mut(&lease) {
            *seen = (*seen).max(term);
        }
    }

    /// Forgets a lease that has no keys any more.
    pub(crate) fn untrack(&self, lease: i64) {
        self.tracked.lock().remove(&lease);
    }

    fn track(&self, lease: i64, bucket: ExpiryBucket, term: u64, now: UnixMicros) {
        let mut tracked = self.tracked.lock();
        if tracked.len() >= MAX_TRACKED {
            tracked.retain(|_, (bucket, _)| *bucket > now / SECOND);
        }
        if tracked.len() < MAX_TRACKED {
            tracked.insert(lease, (bucket, term));
        }
    }

    /// Returns a lease for each of these buckets, and grants those that are missing.
    pub(crate) async fn leases(
        &self,
        buckets: &BTreeSet<ExpiryBucket>,
    ) -> Result<HashMap<ExpiryBucket, i64>> {
        let mut leases = HashMap::with_capacity(buckets.len());
        if buckets.is_empty() {
            return Ok(leases);
        }
        let mut missing = Vec::new();
        {
            let cache = self.cache.lock();
            let now = Instant::now();
            // ORDERING: Relaxed, see `observe_term`.
            let term = self.term.load(Ordering::Relaxed);
            let usable = |granted: &&GrantedLease| {
                now.duration_since(granted.at) < USED_FOR && granted.term >= term
            };
            for bucket in buckets {
                match cache.get(bucket).filter(usable) {
                    Some(granted) => drop(leases.insert(*bucket, granted.lease)),
                    None => missing.push(*bucket),
                }
            }
        }
        let mut asked = stream::iter(missing)
            .map(|bucket| self.grant_on_time(bucket))
            .buffer_unordered(AT_ONCE);
        while let Some((bucket, lease)) = asked.try_next().await? {
            leases.insert(bucket, lease);
        }
        Ok(leases)
    }

    /// Repeats a slow grant, but only once: a cluster that is always slow must still get its keys.
    async fn grant_on_time(&self, bucket: ExpiryBucket) -> Result<(ExpiryBucket, i64)> {
        let begun = Instant::now();
        let granted = self.grant(bucket).await?;
        if begun.elapsed() < SLOW_GRANT {
            return Ok(granted);
        }
        self.grant(bucket).await
    }

    /// Grants a lease for a bucket. If the response is lost, the retry grants a second lease, and the first expires
    /// unused.
    async fn grant(&self, bucket: ExpiryBucket) -> Result<(ExpiryBucket, i64)> {
        let at = Instant::now();
        let now = self.cluster.lease_time();
        let seconds = seconds(bucket, now);
        let answer = self
            .cluster
            .ask("grant a lease", |mut live| async move {
                live.client.lease_grant(seconds, None).await
            })
            .await?;
        let lease = answer.id();
        let term = answer
            .header()
            .map_or(0, etcd_client::ResponseHeader::raft_term);
        self.observe_term(term);
        self.track(lease, bucket, term, now);
        let mut cache = self.cache.lock();
        if cache.len() >= MAX_CACHED {
            cache.retain(|_, granted| at.duration_since(granted.at) < USED_FOR);
        }
        if cache.len() >= MAX_CACHED {
            cache.clear();
        }
        cache.insert(bucket, GrantedLease { lease, at, term });
        Ok((bucket, lease))
    }

    /// Drops these leases from the cache, so that no new key uses them. Call this if etcd says that one is gone.
    pub(crate) fn forget(&self, leases: &HashMap<ExpiryBucket, i64>) {
        self.cache
            .lock()
            .retain(|bucket, granted| leases.get(bucket) != Some(&granted.lease));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T: UnixMicros = 1_775_044_800_000_000;

    #[test]
    fn bucket_ends_within_five_seconds_after_each_expiry() {
        for after in [0, 1, 999_999, 1_000_000, 4_999_999, 5_000_000, 5_000_001] {
            let late = bucket(T + after) * SECOND - (T + after);
            assert!((0..BUCKET * SECOND).contains(&late), "{after}: {late}");
        }
        assert_eq!(
            (bucket(T), bucket(T + 1), bucket(T + 5 * SECOND)),
            (T / SECOND, T / SECOND + 5, T / SECOND + 5)
        );
        assert!(bucket(UnixMicros::MAX - 1) > T / SECOND);
    }

    #[test]
    fn lease_ends_within_a_second_after_its_bucket() {
        let end = bucket(T + 600 * SECOND);
        for micros in [0, 1, 500_000, 999_999] {
            let now = T + micros;
            let late = now + seconds(end, now) * SECOND - end * SECOND;
            assert!((0..=SECOND).contains(&late), "{micros}: {late}");
        }
        assert_eq!(
            seconds(end, T + 700 * SECOND),
            1,
            "an expired item must get the shortest lease"
        );
        assert_eq!(seconds(bucket(UnixMicros::MAX - 1), T), LONGEST);
    }
}
