//! Reads a source directly, and switches to a journal when the destination's backlog grows too large for the source.
//!
//! The source keeps its history only up to a size limit. At half of that limit ([`Source::is_near_limit`]), the direct
//! stream ends with a transient error. A relay then reads the source into a journal, from the destination's last known
//! checkpoint. The relay does not wait for the pipeline to open a new tail, because the destination may hang. From then
//! on all changes go into the journal, and the source may forget them. When the pipeline opens a tail and has caught up
//! with the journal, driftless deletes the journal and reads directly again.
//!
//! Invariants: the source may discard a change only if the destination or the journal has it. If the journal holds
//! changes that the destination lacks, the destination reads the journal, even a journal that an earlier process left.
//! The direct stream and the relay never read at the same time. A destination may have positions that the journal
//! lacks, see [`super::super::aliases`].

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use driftless_core::error::{Error, Fault, Result};
use driftless_core::model::{Batch, Checkpoint};
use driftless_core::pool::Pool;
use driftless_core::source::{Fut, Source, Tail};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::begin::Requester;
use super::{Relay, blocking, lock};
use crate::{Disk, clear, reached};

/// LIMIT: after a capture has failed to start, [`Overflow`] skips this many checks of the source before it retries.
const RETRY_EVERY: u32 = 5;

/// How the source is read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Direct,
    Journaled,
}

/// Opens the journal's folder without creating it; `None` if it does not exist.
pub type OpenExisting = Box<dyn Fn() -> Option<Arc<dyn Disk>> + Send + Sync>;

/// Wraps a source for one pipeline. Spills changes into a journal if the source retains too much history.
pub struct Overflow {
    relay: Arc<Relay>,
    name: String,
    open_existing: OpenExisting,
    mode: tokio::sync::Mutex<Mode>,
    /// The last known checkpoint of the destination.
    checkpoint: Mutex<Option<Checkpoint>>,
    /// The direct stream that was opened last.
    direct: Mutex<Weak<TailCell>>,
    watcher: Mutex<Option<JoinHandle<()>>>,
}

impl Overflow {
    /// Creates the source of the stream `name`, which is read directly at first. `relay` reads the same source.
    pub fn new(relay: Arc<Relay>, name: &str, open_existing: OpenExisting) -> Arc<Self> {
        Arc::new(Self {
            relay,
            name: name.to_owned(),
            open_existing,
            mode: tokio::sync::Mutex::new(Mode::Direct),
            checkpoint: Mutex::default(),
            direct: Mutex::default(),
            watcher: Mutex::default(),
        })
    }

    /// Returns the source for the stream to read.
    pub fn source(self: &Arc<Self>) -> Arc<dyn Source> {
        Arc::new(Overflowing(Arc::clone(self)))
    }

    /// Stops reading, and waits until the journal is durable.
    ///
    /// # Errors
    /// Why the journal could not be written.
    pub async fn stop(&self) -> Result<()> {
        if let Some(watcher) = lock(&self.watcher).take() {
            watcher.abort();
        }
        self.relay.stop().await
    }

    /// Starts the task that checks the size of the source's history, unless the task is running.
    fn watch(self: &Arc<Self>) {
        lock(&self.watcher)
            .get_or_insert_with(|| tokio::spawn(watch_source(Arc::downgrade(self), self.relay.settings.periods.tick)));
    }

    /// Returns the folder of the journal, or `None` if the folder is missing or has no segments. The journal may be
    /// left over from an earlier process.
    fn existing_journal(&self) -> Result<Option<Arc<dyn Disk>>> {
        let Some(disk) = (self.open_existing)() else { return Ok(None) };
        let names = disk.names().map_err(|error| Error::config("cannot look for a journal").because(error))?;
        Ok(names.iter().any(|name| name.ends_with(".segment")).then_some(disk))
    }

    fn end_direct(&self) {
        if let Some(cell) = lock(&self.direct).upgrade() {
            cell.end();
        }
    }

    /// Decides whether to read directly or through the journal, for a destination that has everything up to `own`.
    async fn decide(&self, mode: &mut Mode, own: &Checkpoint) -> Result<()> {
        *lock(&self.checkpoint) = Some(own.clone());
        if *mode == Mode::Direct && self.existing_journal()?.is_some() {
            *mode = Mode::Journaled;
        }
        let is_near_limit = self.relay.source.is_near_limit();
        let needs_journal = is_near_limit && self.relay.current().await.is_some();
        if *mode == Mode::Journaled && !needs_journal && self.has_all(own).await? {
            self.drop_journal().await?;
            *mode = Mode::Direct;
            tracing::info!(
                stream = self.name,
                "the destination has everything from the journal: driftless reads the source directly again"
            );
        }
        if *mode == Mode::Direct && is_near_limit {
            self.take_over(mode);
        }
        Ok(())
    }

    /// Returns whether the destination's checkpoint `own` has reached the end of the journal. Stops a running capture
    /// before the final check, so that the journal cannot grow.
    async fn has_all(&self, own: &Checkpoint) -> Result<bool> {
        if self.relay.current().await.is_some_and(|hub| !own.covers(&hub.reached())) {
            return Ok(false);
        }
        self.relay.stop().await?;
        let Some(disk) = self.existing_journal()? else { return Ok(true) };
        let keys = self.relay.settings.keys.clone();
        match blocking("find the end of the journal", move || reached(&disk, &keys)).await {
            Ok(end) => Ok(own.covers(&end)),
            // The end of a damaged journal is unknown, so keep the journal. The relay removes the damage when it opens
            // the journal.
            Err(error) if error.fault() == Fault::Corrupt => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn drop_journal(&self) -> Result<()> {
        if self.existing_journal()?.is_none() {
            return Ok(());
        }
        let disk = self.relay.disk()?;
        blocking("delete the journal", move || clear(&*disk)).await
    }

    fn take_over(&self, mode: &mut Mode) {
        *mode = Mode::Journaled;
        tracing::warn!(
            stream = self.name,
            "the log that the source keeps for this pipeline has reached half of `max_retained`; driftless now copies \
             through the journal, so that the source can free that space"
        );
        self.end_direct();
    }

    async fn tail(self: &Arc<Self>, from: &Checkpoint, pool: &Pool) -> Result<Box<dyn Tail>> {
        self.watch();
        let own = from.tail();
        let mut mode = self.mode.lock().await;
        self.end_direct();
        self.decide(&mut mode, &own).await?;
        if *mode == Mode::Direct {
            let tail = self.relay.source.tail(from, pool).await?;
            let cell = Arc::new(TailCell { tail: Mutex::new(Some(tail)), closed: watch::Sender::new(false) });
            *lock(&self.direct) = Arc::downgrade(&cell);
            return Ok(Box::new(Direct { cell, source: Arc::clone(self) }));
        }
        let hub = self.relay.ensure(Requester::Follower(&self.name, &own)).await?;
        drop(mode);
        // The destination may already have the last changes of the direct stream, which the journal still lacks. The
        // source sends them again, so wait until the journal has them. The request for the head makes the source report
        // its position to the stream.
        if !hub.reached().covers_open_partitions(&own) {
            self.relay.source.head().await?;
            hub.reach(&own).await?;
        }
        self.relay.tail(&self.name, from, pool).await
    }

    async fn keep(self: &Arc<Self>, from: &Checkpoint) -> Result<()> {
        self.watch();
        let own = from.tail();
        let mut mode = self.mode.lock().await;
        self.decide(&mut mode, &own).await?;
        if *mode == Mode::Direct {
            return self.relay.source.keep(from).await;
        }
        self.relay.ensure(Requester::Absent(&self.name, &own)).await?.set_checkpoint(&self.name, &own);
        Ok(())
    }

    /// Pins the source for a stream that starts over. Deletes the journal, because the stream needs no earlier changes.
    async fn pin(self: &Arc<Self>, again: bool) -> Result<Checkpoint> {
        let mut mode = self.mode.lock().await;
        self.end_direct();
        self.relay.stop().await?;
        self.drop_journal().await?;
        *mode = Mode::Direct;
        let pin = self.relay.source_pin(again).await?;
        *lock(&self.checkpoint) = Some(pin.tail());
        self.watch();
        Ok(pin)
    }

    /// Switches to the journal if the source retains too much history. While the journal is in use, restarts a capture
    /// that has failed, even if no pipeline asks for a stream.
    async fn check_source(&self) -> Result<()> {
        let mut mode = self.mode.lock().await;
        let Some(checkpoint) = lock(&self.checkpoint).clone() else { return Ok(()) };
        if *mode == Mode::Direct && self.relay.source.is_near_limit() {
            self.take_over(&mut mode);
        }
        if *mode == Mode::Journaled && self.relay.current().await.is_none() {
            let hub = self.relay.ensure(Requester::Absent(&self.name, &checkpoint)).await?;
            hub.set_checkpoint(&self.name, &checkpoint);
        }
        Ok(())
    }
}

impl Drop for Overflow {
    fn drop(&mut self) {
        if let Some(watcher) = lock(&self.watcher).take() {
            watcher.abort();
        }
    }
}

async fn watch_source(source: Weak<Overflow>, tick: Duration) {
    let (mut wait, mut last_logged) = (0, String::new());
    loop {
        tokio::time::sleep(tick).await;
        let Some(source) = source.upgrade() else { return };
        if wait > 0 {
            wait -= 1;
            continue;
        }
        match source.check_source().await {
            Ok(()) => last_logged.clear(),
            Err(error) => {
                wait = RETRY_EVERY;
                let text = error.to_string();
                if text != last_logged {
                    tracing::warn!(
                        stream = source.name,
                        %error,
                        "could not read the source into the journal; retrying every few seconds"
                    );
                    last_logged = text;
                }
            }
        }
    }
}

/// Holds a direct stream of the source, so that [`Overflow`] can close it while a pipeline reads it.
struct TailCell {
    tail: Mutex<Option<Box<dyn Tail>>>,
    closed: watch::Sender<bool>,
}

impl TailCell {
    fn end(&self) {
        self.closed.send_replace(true);
        // If a call is using the stream, this cell is empty, and that call drops the stream.
        drop(lock(&self.tail).take());
    }

    fn is_closed(&self) -> bool {
        *self.closed.borrow()
    }
}

/// A guard that borrows the direct stream from its [`TailCell`] for one call, and puts it back on drop.
struct InUse<'c> {
    cell: &'c TailCell,
    tail: Option<Box<dyn Tail>>,
}

impl<'c> InUse<'c> {
    fn take(cell: &'c TailCell) -> Result<Self> {
        let tail = lock(&cell.tail).take();
        match tail {
            Some(tail) if !cell.is_closed() => Ok(Self { cell, tail: Some(tail) }),
            _ => Err(ended()),
        }
    }

    fn tail(&mut self) -> &mut dyn Tail {
        self.tail.as_mut().expect("`InUse` must keep its tail until `drop`").as_mut()
    }
}

impl Drop for InUse<'_> {
    fn drop(&mut self) {
        let mut tail = lock(&self.cell.tail);
        if !self.cell.is_closed() {
            *tail = self.tail.take();
        }
    }
}

fn ended() -> Error {
    Error::transient(
        "the log that the source keeps for this pipeline has reached half of `max_retained`; switching to the journal",
    )
}

/// The tail that a pipeline gets for a direct stream.
struct Direct {
    cell: Arc<TailCell>,
    source: Arc<Overflow>,
}

impl Tail for Direct {
    fn next(&mut self) -> Fut<'_, Batch> {
        Box::pin(async {
            let mut closed = self.cell.closed.subscribe();
            let mut used = InUse::take(&self.cell)?;
            tokio::select! {
                biased;
                _ = closed.wait_for(|closed| *closed) => Err(ended()),
                batch = used.tail().next() => batch,
            }
        })
    }

    fn release<'a>(&'a mut self, upto: &'a Checkpoint) -> Fut<'a, ()> {
        Box::pin(async {
            // If the direct stream was closed, do nothing: the relay has started at the position that an earlier call
            // saved.
            let Ok(mut used) = InUse::take(&self.cell) else { return Ok(()) };
            *lock(&self.source.checkpoint) = Some(upto.tail());
            used.tail().release(upto).await
        })
    }
}

/// The source that [`Overflow::source`] returns.
struct Overflowing(Arc<Overflow>);

impl Source for Overflowing {
    driftless_core::without!(kept);

    fn head(&self) -> Fut<'_, Checkpoint> {
        self.0.relay.source.head()
    }

    fn pin(&self) -> Fut<'_, Checkpoint> {
        Box::pin(self.0.pin(false))
    }

    fn repin(&self) -> Fut<'_, Checkpoint> {
        Box::pin(self.0.pin(true))
    }

    fn keep<'a>(&'a self, from: &'a Checkpoint) -> Fut<'a, ()> {
        Box::pin(self.0.keep(from))
    }

    fn tail<'a>(&'a self, from: &'a Checkpoint, pool: &'a Pool) -> Fut<'a, Box<dyn Tail>> {
        Box::pin(self.0.tail(from, pool))
    }

    fn problem(&self) -> Option<String> {
        self.0.relay.problem()
    }

    fn is_near_limit(&self) -> bool {
        self.0.relay.source.is_near_limit()
    }
}
