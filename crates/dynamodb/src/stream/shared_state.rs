//! The state that a source and its running tail share: requests for the head, the other readers, and what to report.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use driftless_core::error::{Error, Result};
use driftless_core::model::Checkpoint;
use driftless_core::source::PollingCaptureProfile;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, mpsc, oneshot, watch};
use tokio::time::Instant;

use super::reader_limit::OtherStreamReaders;
use crate::connect::DynamoTableClient;
use crate::describe_table::present;
use crate::read_items::DynamoItemReader;

/// A request for the head.
pub(super) struct StreamHeadRequest {
    pub(super) at: Instant,
    pub(super) answer: oneshot::Sender<Checkpoint>,
}

/// A running tail, which answers requests for the head.
#[derive(Clone)]
struct RunningStreamHandle {
    number: u64,
    head_requests: mpsc::UnboundedSender<StreamHeadRequest>,
}

/// The state that one source and its running tail share.
pub(crate) struct SharedStreamState {
    running: watch::Sender<Option<RunningStreamHandle>>,
    tails: AtomicU64,
    /// Whether this process has opened a tail, or will open one.
    expected: AtomicBool,
    problem: Mutex<Option<String>>,
    table: DynamoItemReader,
    access: DynamoTableClient,
    /// Whether the table belongs to a global table. That matters only beside a single auth server.
    is_global: OnceCell<bool>,
    /// See [`DynamoItemReader::start_lock`].
    pub(super) start_lock: OnceCell<Option<String>>,
    pub(crate) readers: Mutex<OtherStreamReaders>,
    pub(crate) feed: Mutex<Option<PollingCaptureProfile>>,
    /// The last snapshot position, and for each of its shards an iterator that begins exactly there.
    pub(super) latest: Mutex<Option<(Checkpoint, BTreeMap<String, String>)>>,
}

impl SharedStreamState {
    pub(crate) fn new(access: &DynamoTableClient) -> Self {
        Self {
            running: watch::Sender::default(),
            tails: AtomicU64::default(),
            expected: AtomicBool::default(),
            problem: Mutex::default(),
            table: DynamoItemReader::new(access),
            access: access.clone(),
            is_global: OnceCell::new(),
            readers: Mutex::new(OtherStreamReaders::new(
                access.options().timing.periods.give_way,
            )),
            start_lock: OnceCell::new(),
            feed: Mutex::default(),
            latest: Mutex::default(),
        }
    }

    /// Notes whether this process will open a tail.
    pub(crate) fn expect(&self, is_expected: bool) {
        // ORDERING: Relaxed: the channel's lock orders it.
        self.running
            .send_modify(|_| self.expected.store(is_expected, Ordering::Relaxed));
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.borrow().is_some()
    }

    /// Reads which auth servers are alive.
    pub(crate) async fn find_servers(&self) -> Result<()> {
        let servers = self.table.servers().await?;
        let is_live = !servers.is_empty();
        if servers.len() == 1 {
            let describe =
                || async { Result::Ok(!present(&self.access).await?.replicas.is_empty()) };
            let is_global = *self.is_global.get_or_try_init(describe).await?;
            self.readers.lock().set_global(is_global);
        }
        self.readers.lock().set_servers(Instant::now(), servers);
        if is_live {
            self.start_lock
                .get_or_try_init(|| self.table.start_lock())
                .await?;
        }
        Ok(())
    }

    /// Registers a new tail as the running one. Returns a number that identifies the tail in [`SharedStreamState::end`].
    pub(super) fn begin(&self, head_requests: mpsc::UnboundedSender<StreamHeadRequest>) -> u64 {
        self.expect(true);
        // ORDERING: Relaxed: each tail only needs a number of its own.
        let number = self.tails.fetch_add(1, Ordering::Relaxed);
        self.running.send_replace(Some(RunningStreamHandle {
            number,
            head_requests,
        }));
        number
    }

    pub(super) fn end(&self, number: u64) {
        self.running.send_if_modified(|running| {
            running
                .take_if(|running| running.number == number)
                .is_some()
        });
        self.set_problem(None);
    }

    /// Waits until the running tail has found the head, and returns the head. If the tail is not open yet, first waits
    /// until it is. Returns `None` if this process does not follow the stream.
    pub(crate) async fn head(&self) -> Result<Option<Checkpoint>> {
        let mut running = self.running.subscribe();
        let at = Instant::now();
        loop {
            let now = running.borrow_and_update().clone();
            // ORDERING: Relaxed, see `expect`.
            if !self.expected.load(Ordering::Relaxed) {
                return Ok(None);
            }
            if let Some(now) = now {
                let (answer, answered) = oneshot::channel();
                if now
                    .head_requests
                    .send(StreamHeadRequest { at, answer })
                    .is_ok()
                    && let Ok(head) = answered.await
                {
                    return Ok(Some(head));
                }
            }
            // This cannot fail, because `self` holds the sender.
            running.changed().await.map_err(|_| {
                Error::bug("cannot ask for the newest position: the source is gone")
            })?;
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
