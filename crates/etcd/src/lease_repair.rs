//! Repairs the expiry of destination keys after a new etcd leader has extended their leases.
//!
//! A new leader resets each lease to its full TTL. This module then moves the lease's keys to a new lease with the
//! right end, and leaves their values unchanged. A key moves only if it still has the old lease and this process still
//! owns the lane. So a move never undoes a commit. The repair covers only leases that this process granted. Keys that
//! an earlier process wrote keep their extended leases, and expire too late.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use driftless_core::error::Result;
use etcd_client::{Compare, CompareOp, LeaseTimeToLiveOptions, PutOptions, Txn, TxnOp};
use futures_util::stream::{
    StreamExt as _, TryStreamExt as _, {self},
};

use crate::connect::EtcdCluster;
use crate::connect::lease_expiry_reader::left;
use crate::lease_grants::{ExpiryBucket, LeaseGrantCache};

/// LIMIT: concurrent lease checks. Kept low, so that the repair does not slow the cluster down.
const AT_ONCE: usize = 8;
/// LIMIT: the most keys that one transaction moves. Each key needs a comparison and a put. The number is small, so that
/// the transaction fits even if etcd's `--max-txn-ops` is low.
const KEYS_PER_TXN: usize = 12;
/// A lease needs no repair if it ends at most this many seconds after the end of its bucket. The tolerance is needed
/// because both times are rounded to seconds.
const LATE: i64 = 2;

/// The newest Raft term for which the keys were repaired. Each election begins a new term.
#[derive(Debug, Default)]
pub(crate) struct LeaseRepairRaftTerm(AtomicU64);

impl LeaseRepairRaftTerm {
    /// Returns true to the first caller that passes a new Raft term. That caller must repair the leases.
    pub(crate) fn begin(&self, term: u64) -> bool {
        // ORDERING: Relaxed, it only picks one of several callers.
        self.0.fetch_max(term, Ordering::Relaxed) < term
    }
}

/// Resets [`LeaseRepairRaftTerm`] when dropped, unless the repair is `done`. So the next caller retries a failed repair.
struct LeaseRepairRetryGuard<'a> {
    repaired: &'a LeaseRepairRaftTerm,
    term: u64,
    done: bool,
}

impl Drop for LeaseRepairRetryGuard<'_> {
    fn drop(&mut self) {
        if !self.done {
            // ORDERING: Relaxed, see `LeaseRepairRaftTerm::begin`.
            self.repaired
                .0
                .compare_exchange(self.term, 0, Ordering::Relaxed, Ordering::Relaxed)
                .ok();
        }
    }
}

/// Corrects the expiry of all keys whose leases were extended by an election. `term`: the newest known Raft term.
/// Writes only while the conditions in `fence` hold, that is, while this process owns the lane.
pub(crate) async fn repair_all(
    cluster: &EtcdCluster,
    grants: &LeaseGrantCache,
    repaired: &LeaseRepairRaftTerm,
    fence: &[Compare],
    term: u64,
) {
    let mut guard = LeaseRepairRetryGuard {
        repaired,
        term,
        done: false,
    };
    let repairs = stream::iter(grants.maybe_extended(term))
        .map(|old| repair_lease(cluster, grants, fence, term, old));
    match repairs
        .buffer_unordered(AT_ONCE)
        .try_fold(0, |sum, moved| async move { Ok(sum + moved) })
        .await
    {
        Ok(moved) => {
            guard.done = true;
            if moved > 0 {
                tracing::info!(
                    keys = moved,
                    "corrected the expiry of keys after an election at the destination"
                );
            }
        }
        Err(error) => {
            tracing::debug!(%error, "cannot correct the expiry of keys after an election; retrying later")
        }
    }
}

/// Repairs the keys of one lease, and returns how many keys it moved.
async fn repair_lease(
    cluster: &EtcdCluster,
    grants: &LeaseGrantCache,
    fence: &[Compare],
    term: u64,
    (lease, bucket): (i64, ExpiryBucket),
) -> Result<usize> {
    let asked = cluster.ask(
        "read when a lease from before an election ends",
        |mut live| async move {
            live.client
                .lease_time_to_live(lease, Some(LeaseTimeToLiveOptions::new().with_keys()))
                .await
        },
    );
    let answer = asked.await?;
    let left = left(answer.ttl(), answer.granted_ttl());
    if left < 0 || answer.keys().is_empty() {
        grants.untrack(lease);
        return Ok(0);
    }
    if cluster.lease_time() / 1_000_000 + left <= bucket + LATE {
        grants.confirm(lease, term);
        return Ok(0);
    }
    let new_lease = grants.leases(&BTreeSet::from([bucket])).await?;
    let Some(new_lease) = new_lease
        .get(&bucket)
        .copied()
        .filter(|new_lease| *new_lease != lease)
    else {
        return Ok(0);
    };
    let mut moved = 0;
    for keys in answer.keys().chunks(KEYS_PER_TXN) {
        if move_keys(cluster, fence, keys, lease, new_lease).await? {
            moved += keys.len();
            continue;
        }
        // Another write has changed one of the keys, so each is moved alone.
        for key in keys {
            moved += usize::from(
                move_keys(cluster, fence, std::slice::from_ref(key), lease, new_lease).await?,
            );
        }
    }
    grants.untrack(lease);
    Ok(moved)
}

/// Moves `keys` from `lease` to the lease `new_lease`, if all of them are still under `lease`. Returns whether it did.
async fn move_keys(
    cluster: &EtcdCluster,
    fence: &[Compare],
    keys: &[Vec<u8>],
    lease: i64,
    new_lease: i64,
) -> Result<bool> {
    let same = keys
        .iter()
        .map(|key| Compare::lease(key.clone(), CompareOp::Equal, lease));
    let compares: Vec<_> = fence.iter().cloned().chain(same).collect();
    let options = PutOptions::new().with_lease(new_lease).with_ignore_value();
    let puts: Vec<_> = keys
        .iter()
        .map(|key| TxnOp::put(key.clone(), "", Some(options.clone())))
        .collect();
    let txn = Txn::new().when(compares).and_then(puts);
    Ok(cluster
        .write("move keys to a lease that ends on time", txn)
        .await?
        .is_some())
}
