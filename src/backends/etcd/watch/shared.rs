//! The state that a source and its running tail share: the revision that the watch must reach, whether the leases were
//! read since the start, and warnings for the operator.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use tokio::sync::watch;

use crate::model::Position;

/// What a source and its running tail share. There is one for each source.
#[derive(Default)]
pub(crate) struct Shared {
    /// Counts tails, so that an old tail does not change the state of a newer one.
    tails: AtomicU64,
    wanted: watch::Sender<i64>,
    /// Whether the tail still has leases to read. It reads all leases at its start, and the overdue ones after a pause.
    reading: watch::Sender<bool>,
    /// The last position that the tail delivered.
    given: Mutex<Option<Position>>,
    /// How many leases were not read again in time.
    overdue: AtomicUsize,
    /// What is wrong with the present watch.
    complaint: Mutex<Option<String>>,
}

impl Shared {
    /// Registers a new tail, and returns its number. `newest`: the cluster's newest revision.
    pub(super) fn begin(&self, newest: i64) -> u64 {
        // After a restore from a backup, the cluster may never reach the old `wanted` revision. So lower it.
        self.wanted.send_if_modified(|wanted| std::mem::replace(wanted, newest.min(*wanted)) > newest);
        *self.given.lock().unwrap_or_else(PoisonError::into_inner) = None;
        self.reading.send_replace(true);
        // ORDERING: Relaxed: other threads get the tail's number from the caller, not from this counter.
        self.tails.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Returns whether `tail` is the newest tail.
    fn is_last(&self, tail: u64) -> bool {
        // ORDERING: Relaxed, as above.
        self.tails.load(Ordering::Relaxed) == tail
    }

    /// Notes that the consumer of this tail paused, so that leases were not read in time.
    pub(super) fn unsettle(&self, tail: u64) {
        if self.is_last(tail) {
            self.reading.send_replace(true);
        }
    }

    /// Notes that all leases were read, or that this tail has ended.
    pub(super) fn settle(&self, tail: u64) {
        if self.is_last(tail) {
            self.reading.send_replace(false);
        }
    }

    /// Notes that this tail has ended, and clears its warnings.
    pub(super) fn end(&self, tail: u64) {
        if self.is_last(tail) {
            self.overdue(0);
            self.complain(None);
            *self.given.lock().unwrap_or_else(PoisonError::into_inner) = None;
        }
        self.settle(tail);
    }

    /// Notes that the cluster has reached `revision`. The tail checks that its watch reaches that revision, too.
    pub(crate) fn want(&self, revision: i64) {
        self.wanted.send_if_modified(|wanted| std::mem::replace(wanted, revision.max(*wanted)) < revision);
    }

    pub(super) fn wanted(&self) -> watch::Receiver<i64> {
        self.wanted.subscribe()
    }

    /// Waits until the running tail has no pending leases to read, from its start or from a pause of its consumer.
    /// Returns at once if there is no tail.
    pub(crate) async fn settled(&self) {
        let mut reading = self.reading.subscribe();
        // `self` holds the sender, so `changed` does not fail.
        while *reading.borrow_and_update() {
            if reading.changed().await.is_err() {
                return;
            }
        }
    }

    pub(super) fn give(&self, position: &Position) {
        *self.given.lock().unwrap_or_else(PoisonError::into_inner) = Some(position.clone());
    }

    /// Returns the last position that the running tail delivered.
    pub(crate) fn given(&self) -> Option<Position> {
        self.given.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn overdue(&self, leases: usize) {
        // ORDERING: Relaxed: only a message uses this number.
        self.overdue.store(leases, Ordering::Relaxed);
    }

    pub(super) fn complain(&self, about: Option<String>) {
        *self.complaint.lock().unwrap_or_else(PoisonError::into_inner) = about;
    }

    /// Returns a warning for the operator, if there is a problem. `budget`: how many requests about leases are allowed
    /// per second.
    pub(crate) fn concern(&self, budget: u32) -> Option<String> {
        // ORDERING: Relaxed, as above.
        let overdue = self.overdue.load(Ordering::Relaxed);
        if overdue > 0 {
            return Some(format!(
                "driftless could not read {overdue} leases of the source again in time ({budget} requests a second), \
                 so keys that the source keeps alive may expire in the copy; raise `lease_budget`, or find out why the \
                 destination is slow"
            ));
        }
        self.complaint.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
