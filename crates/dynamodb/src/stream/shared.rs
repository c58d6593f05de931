//! The state that a source and its running tail share: requests for the head, and a problem to report to the operator.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use driftless_core::error::{Error, Result};
use driftless_core::model::Checkpoint;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

/// A request for the head.
pub(super) struct HeadRequest {
    pub(super) at: Instant,
    pub(super) answer: oneshot::Sender<Checkpoint>,
}

/// A running tail, which answers requests for the head.
#[derive(Clone)]
struct Running {
    number: u64,
    head_requests: mpsc::UnboundedSender<HeadRequest>,
}

/// The state that one source and its running tail share.
#[derive(Default)]
pub(crate) struct StreamState {
    running: watch::Sender<Option<Running>>,
    tails: AtomicU64,
    /// Whether this process has opened a tail, or will open one.
    expected: AtomicBool,
    problem: Mutex<Option<String>>,
}

impl StreamState {
    /// Notes that this process will open a tail.
    pub(crate) fn expect(&self) {
        // ORDERING: Relaxed: a caller pins or opens a stream before it asks for the head.
        self.expected.store(true, Ordering::Relaxed);
    }

    /// Registers a new tail as the running one. Returns a number that identifies the tail in [`StreamState::end`].
    pub(super) fn begin(&self, head_requests: mpsc::UnboundedSender<HeadRequest>) -> u64 {
        self.expect();
        // ORDERING: Relaxed: each tail only needs a number of its own.
        let number = self.tails.fetch_add(1, Ordering::Relaxed);
        self.running.send_replace(Some(Running { number, head_requests }));
        number
    }

    pub(super) fn end(&self, number: u64) {
        self.running.send_if_modified(|running| running.take_if(|running| running.number == number).is_some());
        self.set_problem(None);
    }

    /// Waits until the running tail has found the head, and returns the head. If the tail is not open yet, first waits
    /// until it is. Returns `None` if this process does not follow the stream.
    pub(crate) async fn head(&self) -> Result<Option<Checkpoint>> {
        // ORDERING: Relaxed, see `expect`.
        if !self.expected.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let mut running = self.running.subscribe();
        let at = Instant::now();
        loop {
            let now = running.borrow_and_update().clone();
            if let Some(now) = now {
                let (answer, answered) = oneshot::channel();
                if now.head_requests.send(HeadRequest { at, answer }).is_ok()
                    && let Ok(head) = answered.await
                {
                    return Ok(Some(head));
                }
            }
            // This cannot fail, because `self` holds the sender.
            running
                .changed()
                .await
                .map_err(|_| Error::bug("cannot ask for the newest position: the source is gone"))?;
        }
    }

    pub(super) fn set_problem(&self, problem: Option<String>) {
        *self.problem.lock() = problem;
    }

    /// Returns a problem that the operator must fix, if there is one.
    pub(crate) fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }
}
