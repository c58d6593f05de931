//! The state that a source and its running tail share: the revision that the watch must reach, whether the leases were
//! read since the start, and warnings for the operator.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use driftless_core::model::Position;
use parking_lot::Mutex;
use tokio::sync::watch;

/// What a source and its running tail share. There is one for each source.
#[derive(Default)]
pub(crate) struct SharedWatchState {
    /// Counts tails, so that an old tail does not change the state of a newer one.
    tails: AtomicU64,
    /// The revision that the watch must reach.
    target: watch::Sender<i64>,
    /// Whether the tail still has leases to read. A new tail must read all leases. A tail that a slow consumer has
    /// blocked must read the leases that became overdue meanwhile.
    reading: watch::Sender<bool>,
    /// The last position that the tail delivered.
    delivered: Mutex<Option<Position>>,
    /// How many leases were not read again in time.
    overdue: AtomicUsize,
    /// How often a tail has replaced a lost watch.
    reconnections: AtomicU64,
    /// A warning for the operator about the open watch.
    watch_warning: Mutex<Option<String>>,
}

impl SharedWatchState {
    /// Registers a new tail, and returns its number. `newest`: the cluster's newest revision.
    pub(super) fn begin(&self, newest: i64) -> u64 {
        // After a restore from a backup, the cluster may never reach the old `target` revision. So lower it.
        self.target
            .send_if_modified(|target| std::mem::replace(target, newest.min(*target)) > newest);
        *self.delivered.lock() = None;
        self.reading.send_replace(true);
        // ORDERING: Relaxed: other threads get the tail's number from the caller, not from this counter.
        self.tails.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Returns whether `tail` is the newest tail.
    fn is_last(&self, tail: u64) -> bool {
        // ORDERING: Relaxed, as above.
        self.tails.load(Ordering::Relaxed) == tail
    }

    /// Records whether this tail still has leases to read. Does nothing if a newer tail has started.
    pub(super) fn set_pending(&self, tail: u64, pending: bool) {
        if self.is_last(tail) {
            self.reading.send_replace(pending);
        }
    }

    /// Notes that this tail has ended, and clears its warnings.
    pub(super) fn end(&self, tail: u64) {
        if self.is_last(tail) {
            self.overdue(0);
            self.set_watch_warning(None);
            *self.delivered.lock() = None;
        }
        self.set_pending(tail, false);
    }

    /// Notes that the cluster has reached `revision`. The tail checks that its watch reaches that revision, too.
    pub(crate) fn raise_target(&self, revision: i64) {
        self.target
            .send_if_modified(|target| std::mem::replace(target, revision.max(*target)) < revision);
    }

    pub(super) fn target(&self) -> watch::Receiver<i64> {
        self.target.subscribe()
    }

    /// Waits until the running tail has read all pending leases. At the start of a tail, all leases are pending. Later,
    /// a lease is pending if it became overdue while a slow consumer blocked the tail. Returns at once if there is no
    /// tail.
    pub(crate) async fn settled(&self) {
        let mut reading = self.reading.subscribe();
        // `self` holds the sender, so this does not fail.
        drop(reading.wait_for(|pending| !pending).await);
    }

    pub(super) fn set_delivered(&self, position: &Position) {
        *self.delivered.lock() = Some(position.clone());
    }

    /// Returns the last position that the running tail delivered.
    pub(crate) fn delivered(&self) -> Option<Position> {
        self.delivered.lock().clone()
    }

    pub(super) fn overdue(&self, leases: usize) {
        // ORDERING: Relaxed: only a message uses this number.
        self.overdue.store(leases, Ordering::Relaxed);
    }

    pub(super) fn note_reconnection(&self) {
        // ORDERING: Relaxed: whoever needs the number has got the next batch through a channel.
        self.reconnections.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn reconnections(&self) -> u64 {
        // ORDERING: Relaxed, as above.
        self.reconnections.load(Ordering::Relaxed)
    }

    pub(super) fn set_watch_warning(&self, warning: Option<String>) {
        *self.watch_warning.lock() = warning;
    }

    /// Returns a warning for the operator, if there is a problem. `budget`: how many requests about leases are allowed
    /// per second.
    pub(crate) fn warning(&self, budget: u32) -> Option<String> {
        // ORDERING: Relaxed, as above.
        let overdue = self.overdue.load(Ordering::Relaxed);
        if overdue > 0 {
            return Some(format!(
                "driftless is late in checking {overdue} leases of the source for renewals, so keys that the source \
                 keeps alive may expire in the replica; raise `lease_budget` (now {budget} requests a second), or find \
                 out why the destination is slow"
            ));
        }
        self.watch_warning.lock().clone()
    }
}
