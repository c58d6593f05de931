//! Reads a source once for any number of destinations, through a journal.
//!
//! ```text
//!                       ┌─▶ ring ─▶ follower ─▶ the tail of a pipeline that keeps up
//! source's tail ─▶ capture
//!                       └─▶ appender ─▶ journal ─▶ follower ─▶ … of one that is behind
//! source's store ─▶ snapshot ──┘
//! ```
//!
//! The *capture* reads the source. The *appender* writes the journal. The *ring* holds the newest batches in memory.
//! Each destination has a *follower*, which reads the ring while it keeps up, and the journal while it is behind. The
//! *hub* is the state that they share.
//!
//! The [`Source`] that [`JournalRelay::source`] returns has the same positions as the original one. So a stream can
//! continue from the original source if the journal is lost.
//!
//! Invariants: the source discards only the history that `release_tracker` allows. A capture continues exactly where the
//! journal ends, or the journal records a gap there. A destination that is behind does not slow the others, because it
//! holds none of their batches.
//!
//! If a capture fails, every follower fails with the same fault, and its pipeline decides whether to retry. The next
//! tail that a pipeline opens starts another capture. If no pipeline opens a tail, `capture_restart` starts the
//! capture. After the disk has failed, no capture starts any more.

mod backlog_batch_joiner;
mod capture_restart;
mod capture_start;
#[cfg(test)]
mod disk_space_tests;
mod excluded_tables;
mod flush_thread;
#[cfg(test)]
mod forget_tests;
mod frame_index;
mod head_observer;
mod journal_appender;
mod journal_follower;
mod reader_invalidation;
mod recent_batches;
mod release_tracker;
mod shared_capture_state;
mod snapshot_roll_up;
mod snapshot_taker;
#[cfg(test)]
mod snapshot_taker_tests;
mod source_capture;
#[cfg(test)]
mod tests;

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use crossbeam_channel::{Receiver, Sender};
use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{Checkpoint, UnixMicros};
use driftless_core::source::{
    BoxedFuture, ChangeStream, CompletenessEvidence, PollingCaptureProfile, Source,
};
use driftless_core::timing_settings::TaskPeriods;
use tokio::sync::{Mutex, Notify};
use tokio::task::JoinHandle;

use self::capture_start::CaptureRequester;
pub use self::capture_start::OtherCaptures;
use self::excluded_tables::ExcludedTables;
use self::flush_thread::FlushThread;
use self::head_observer::SourceHeadObserver;
pub use self::head_observer::{CapturePause, HeadObservationLog, SourceHeadObservation};
use self::journal_appender::{AppendRequest, GroupCommit, JournalAppender};
use self::journal_follower::JournalFollower;
use self::reader_invalidation::ValidResumeCheckpoints;
pub use self::release_tracker::AckPolicy;
use self::release_tracker::SourceReleaseTracker;
use self::shared_capture_state::SharedCaptureState;
pub use self::snapshot_taker::SnapshotSettings;
use self::snapshot_taker::{RollUpSettings, SnapshotTaker};
use crate::{
    JournalDisk, JournalKeyring, JournalOptions, JournalRetention, JournalSnapshot, JournalWriter,
    unbroken,
};

/// Settings of a [`JournalRelay`], which reads one source into a journal for several pipelines.
pub struct RelaySettings {
    /// The name of the journal in metrics.
    pub name: String,
    /// The names of the streams that follow the journal. With `AckPolicy::Sink`, the relay waits for a checkpoint from each
    /// of these streams before it lets the source discard history.
    pub names: Vec<String>,
    /// Whether the source may discard a change once the journal has it, or only once every destination has it.
    pub ack: AckPolicy,
    /// How many bytes captured changes may take in memory.
    pub memory: usize,
    /// Opens the journal's folder. The relay calls this function when it first needs the folder.
    pub disk: Box<dyn Fn() -> Result<Arc<dyn JournalDisk>> + Send + Sync>,
    /// Returns the settings with which the journal is written.
    pub options: Box<dyn Fn() -> JournalOptions + Send + Sync>,
    /// The keys to read the journal with.
    pub keys: JournalKeyring,
    /// How much of the journal is kept.
    pub retention: JournalRetention,
    /// Settings of the snapshots; `None` for no snapshots.
    pub snapshots: Option<SnapshotSettings>,
    /// Whether the capture goes on without the tables that an error [blames](Error::in_tables), and takes them back later.
    pub isolates_tables: bool,
    /// Learns up to when the journal is complete. With it, the source is asked about every `TaskPeriods::backup`.
    pub observations: Option<Arc<dyn HeadObservationLog>>,
    /// Set for a source that gives a backlog as one transaction. The journal then records a gap in place of a backlog
    /// that another machine has captured in part.
    pub other_captures: Option<Box<dyn OtherCaptures>>,
    /// Returns the time, in microseconds since 1970.
    pub now: fn() -> UnixMicros,
    /// How often the relay tidies the journal, checks the source and retries.
    pub periods: TaskPeriods,
}

/// One source, its journal, and the streams that follow the journal.
pub struct JournalRelay {
    source: Arc<dyn Source>,
    settings: RelaySettings,
    running: Mutex<Option<RunningCapture>>,
    /// Notified by [`JournalRelay::stop`]. A restart holds the lock of `running` while it waits for the source.
    stopping: Notify,
    disk: OnceLock<Arc<dyn JournalDisk>>,
    /// The shared state of the last capture, even after that capture has ended; `None` after [`JournalRelay::stop`].
    hub: parking_lot::Mutex<Option<Arc<SharedCaptureState>>>,
    /// Locked while the file of a registered reader is replaced. Two callers at once would overwrite each other's
    /// temporary file.
    cursor_lock: Arc<parking_lot::Mutex<()>>,
    valid_starts: ValidResumeCheckpoints,
    observer: Option<Arc<SourceHeadObserver>>,
    left_out: Arc<ExcludedTables>,
    /// The snapshot position at which a capture has just begun.
    fresh_position: parking_lot::Mutex<Option<Checkpoint>>,
    /// The error, if the journal's disk has failed. Then no capture starts any more.
    broken: OnceLock<(ErrorKind, String)>,
}

struct RunningCapture {
    hub: Arc<SharedCaptureState>,
    capture: JoinHandle<()>,
    snapshots: Option<JoinHandle<()>>,
    observer: Option<JoinHandle<()>>,
    written: Receiver<Result<JournalWriter>>,
}

impl Drop for RunningCapture {
    fn drop(&mut self) {
        self.hub.mark_stopped();
        self.capture.abort();
        self.snapshots.iter().for_each(JoinHandle::abort);
        self.observer.iter().for_each(JoinHandle::abort);
    }
}

/// Runs `work`, which waits for the disk, on a thread where it blocks no other task. `attempt` says what it does.
///
/// # Errors
/// Those of `work`. Bug, if it panics.
pub async fn blocking<T: Send + 'static>(
    attempt: &str,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let ended = tokio::task::spawn_blocking(work).await;
    ended.map_err(|_| Error::bug(format!("cannot {attempt}: the task has panicked")))?
}

impl JournalRelay {
    /// Creates a relay for `source`. Reads nothing yet: [`JournalRelay::capture`], or the first stream that needs the
    /// journal, starts the capture.
    pub fn new(source: Arc<dyn Source>, settings: RelaySettings) -> Arc<Self> {
        Arc::new(Self {
            observer: SourceHeadObserver::of(&source, &settings),
            source,
            left_out: Arc::new(ExcludedTables {
                is_allowed: settings.isolates_tables,
                ..ExcludedTables::default()
            }),
            settings,
            running: Mutex::new(None),
            stopping: Notify::new(),
            disk: OnceLock::new(),
            hub: Default::default(),
            cursor_lock: Arc::default(),
            valid_starts: ValidResumeCheckpoints::default(),
            fresh_position: Default::default(),
            broken: OnceLock::new(),
        })
    }

    /// Returns the source that the stream `name` reads through the journal.
    pub fn source(self: &Arc<Self>, name: &str) -> Arc<dyn Source> {
        Arc::new(JournaledSource {
            relay: Arc::clone(self),
            name: name.to_owned(),
        })
    }

    /// Reads the source into the journal until an error occurs, even if no stream follows the journal. Begins where the
    /// journal ends, or else as early as the source can.
    ///
    /// # Errors
    /// Why the capture has failed. The call returns only with an error.
    pub async fn capture(self: &Arc<Self>) -> Result<!> {
        let hub = self.ensure(CaptureRequester::Journal).await?;
        hub.wait(|_| None).await
    }

    /// Starts such a capture in the background, unless one runs.
    ///
    /// # Errors
    /// If the journal or the source's stream cannot be opened.
    pub async fn start(self: &Arc<Self>) -> Result<()> {
        self.ensure(CaptureRequester::Journal).await.map(drop)
    }

    /// Whether the source is being read.
    pub fn is_capturing(&self) -> bool {
        self.last_hub().as_ref().is_some_and(|hub| !hub.has_ended())
    }

    /// Whether the journal refuses a snapshot, because the source has lost its vital items without a trace in its stream.
    pub fn is_source_wiped(&self) -> bool {
        // ORDERING: the flag publishes no other data.
        self.last_hub()
            .as_ref()
            .is_some_and(|hub| hub.is_source_wiped.load(Ordering::Relaxed))
    }

    /// Waits until the journal durably has every change that the source has now.
    ///
    /// # Errors
    /// If no capture runs, or the source fails or has only guessed its head.
    pub async fn caught_up(&self) -> Result<()> {
        let idle = || Error::transient("cannot catch up with the source: its stream is not open");
        let hub = self
            .last_hub()
            .clone()
            .filter(|hub| !hub.has_ended())
            .ok_or_else(idle)?;
        let asked = (self.settings.now)();
        let head = tokio::select! { head = self.source.head() => head?, () = hub.wait_for_end() => return Err(idle()) };
        if self
            .source
            .feed()
            .is_some_and(|feed| feed.evidence == CompletenessEvidence::Unconfirmed)
        {
            return Err(Error::transient(
                "cannot catch up with the source: the end of its stream is not known yet",
            ));
        }
        if head.is_empty() {
            return Err(idle());
        }

        hub.reach(&head).await?;
        if let Some(observer) = &self.observer {
            observer.note_reached(asked);
        }
        Ok(())
    }

    /// Asks for a roll-up, however few the changes are.
    pub fn request_roll_up(&self) {
        if let Some(hub) = &*self.last_hub() {
            hub.request_roll_up();
        }
    }

    /// Returns the journal and its keys, once this process writes it.
    pub fn journal(&self) -> Option<(Arc<dyn JournalDisk>, JournalKeyring)> {
        Some((Arc::clone(self.disk.get()?), self.settings.keys.clone()))
    }

    /// Makes [`Self::journal`] return the journal although no capture has begun. The caller must own its pipelines.
    ///
    /// # Errors
    /// If the folder cannot be opened.
    pub fn open_folder(&self) -> Result<()> {
        // Whoever holds the lock is about to open it.
        self.running
            .try_lock()
            .map_or(Ok(()), |_running| self.disk().map(drop))
    }

    /// Stops the capture, and waits until the journal is durable. If the disk is full, the journal may lack the last
    /// changes. The source still has them, because the relay has not released them.
    ///
    /// # Errors
    /// Why the journal could not be written.
    pub async fn stop(&self) -> Result<()> {
        // Clear the hub first, so that no restart begins after the notification.
        self.last_hub().take();
        self.stopping.notify_waiters();
        let mut running = self.running.lock().await;
        self.last_hub().take();
        // Keep the lock, so that no caller opens the journal before it is closed.
        let Some(ended) = running.take() else {
            return Ok(());
        };
        match self.finish(ended).await {
            Err(error) if error.kind() == ErrorKind::Transient => {
                tracing::warn!(
                    %error,
                    "stopped while the journal's disk was full; the next start reads the missing changes again"
                );
                Ok(())
            }
            ended => ended,
        }
    }

    /// Stops for good, and leaves the folder to the next writer. A thread that hangs at a server may keep the relay alive
    /// for minutes.
    ///
    /// # Errors
    /// As [`Self::stop`].
    pub async fn close(&self) -> Result<()> {
        let stopped = self.stop().await;
        if let Some(disk) = self.disk.get() {
            disk.release();
        }
        stopped
    }

    /// Cleans up after a capture that has ended. Returns the shared state of the running capture, if there is one.
    async fn reap_capture(
        &self,
        running: &mut Option<RunningCapture>,
    ) -> Result<Option<Arc<SharedCaptureState>>> {
        if let Some(ended) = running.take_if(|running| running.hub.has_ended()) {
            self.finish(ended).await?;
        }
        Ok(running.as_ref().map(|running| Arc::clone(&running.hub)))
    }

    fn last_hub(&self) -> parking_lot::MutexGuard<'_, Option<Arc<SharedCaptureState>>> {
        self.hub.lock()
    }

    /// Returns the journal's folder, and opens it at the first call. The relay keeps the folder and its lock until
    /// it is closed or dropped.
    fn disk(&self) -> Result<Arc<dyn JournalDisk>> {
        if let Some(disk) = self.disk.get() {
            return Ok(Arc::clone(disk));
        }
        // The first caller holds the lock of `running`, so no other thread opens it at the same time.
        let disk = (self.settings.disk)()?;
        Ok(Arc::clone(self.disk.get_or_init(|| disk)))
    }

    /// Opens the journal for writing. Also returns the newest snapshot in it with no gap after it.
    async fn open(&self) -> Result<(JournalWriter, Option<JournalSnapshot>)> {
        if let Some((error_kind, why)) = self.broken.get() {
            return Err(Error::new(*error_kind, why.clone()));
        }
        let disk = self.disk()?;
        let options = (self.settings.options)();
        let keys = self.settings.keys.clone();
        let (writer, found, snapshot) = blocking("open the journal", move || {
            let (writer, found) = JournalWriter::open(Arc::clone(&disk), options)?;
            let newest = found.snapshots.last().copied();
            let snapshot = newest
                .filter(|newest| unbroken(&disk, &keys, newest.began, u64::MAX).unwrap_or(false));
            Ok((writer, found, snapshot))
        })
        .await?;
        if let Some(cut) = found.cut {
            tracing::warn!(
                segment = cut.segment,
                bytes = cut.bytes,
                "removed an interrupted write from the end of the journal"
            );
        }
        if let Some(damage) = found.damage {
            tracing::error!(
                damage,
                "the journal is damaged at its end: driftless keeps the damaged part in `*.aside` files, and reads \
                 those changes again if the source still has them"
            );
        }
        Ok((writer, snapshot))
    }

    /// Opens the source's stream at `from`. If the source no longer has the changes after `from`, most sources fail
    /// here, and some only while the stream is read.
    async fn follow(&self, from: &Checkpoint) -> Result<Box<dyn ChangeStream>> {
        self.left_out.tail(&*self.source, from, &self.pool()).await
    }

    fn pool(&self) -> BatchPool {
        BatchPool::for_memory(self.settings.memory)
    }

    /// Starts a capture of the source's stream `tail`, which begins where the journal ends.
    fn begin(
        &self,
        writer: JournalWriter,
        snapshot: Option<JournalSnapshot>,
        tail: Box<dyn ChangeStream>,
    ) -> Result<RunningCapture> {
        if let Some(observer) = &self.observer {
            let latest = writer.front().state.latest;
            observer.note_start(latest);
        }

        let names = self.settings.names.iter().map(String::as_str);
        let releases = SourceReleaseTracker::new(self.settings.ack, names);
        let hub = SharedCaptureState::new(
            self.pool().count() / 2,
            writer.durable(),
            &writer.reached(),
            releases,
        );
        hub.set_snapshot(snapshot);
        self.last_hub().replace(Arc::clone(&hub));
        let (requests, to_write) = crossbeam_channel::unbounded();
        let (done, written) = crossbeam_channel::bounded(1);
        let failed = |error| Error::transient("cannot start the journal's threads").because(error);
        let appender = JournalAppender {
            name: self.settings.name.clone(),
            sinks: self.settings.names.clone(),
            hub: Arc::clone(&hub),
            flusher: FlushThread::start(&writer).map_err(failed)?,
            writer,
            disk: self.disk()?,
            cursor_lock: Arc::clone(&self.cursor_lock),
            requests: to_write,
            done,
            retention: self.settings.retention,
            now: self.settings.now,
            tidy_every: self.settings.periods.tidy,
            tidied: std::time::Instant::now(),
            reported: Vec::new(),
            snapshot_bytes: 0,
            unchecked_bytes: 0,
            round: GroupCommit::default(),
            under_way: None,
        };
        appender.start().map_err(failed)?;
        let snapshots = self
            .snapshotter(&hub, &requests)
            .map(|snapshotter| tokio::spawn(snapshotter.run()));
        let source = Arc::clone(&self.source);
        let left_out = Arc::clone(&self.left_out);
        let tick = self.settings.periods.tick;
        let capture = tokio::spawn(source_capture::run(
            source,
            tail,
            Arc::clone(&hub),
            requests,
            left_out,
            self.observer.clone(),
            tick,
        ));
        let observer = self.observer.as_ref().map(|observer| observer.start(&hub));
        Ok(RunningCapture {
            observer,
            hub,
            capture,
            snapshots,
            written,
        })
    }

    /// Creates the snapshotter for a capture, or returns `None` if snapshots are turned off.
    fn snapshotter(
        &self,
        hub: &Arc<SharedCaptureState>,
        requests: &Sender<AppendRequest>,
    ) -> Option<SnapshotTaker> {
        let settings = self.settings.snapshots.as_ref()?;
        Some(SnapshotTaker {
            name: self.settings.name.clone(),
            source: Arc::clone(&self.source),
            store: Arc::clone(&settings.store),
            is_vital: settings.is_vital,
            disk: Arc::clone(self.disk.get()?),
            keys: self.settings.keys.clone(),
            every: UnixMicros::try_from(settings.every.as_micros()).unwrap_or(UnixMicros::MAX),
            tables_every: self.settings.periods.tables,
            roll_ups: (self.settings.options)()
                .items
                .map(|items| RollUpSettings::new(items.codec, &self.settings)),
            hub: Arc::clone(hub),
            requests: requests.clone(),
            left_out: Arc::clone(&self.left_out),
            now: self.settings.now,
        })
    }

    /// Returns the shared state of the running capture. If no capture is running, starts one; the module [`begin`]
    /// chooses the start position.
    async fn ensure(
        self: &Arc<Self>,
        requester: CaptureRequester<'_>,
    ) -> Result<Arc<SharedCaptureState>> {
        let mut running = self.running.lock().await;
        if let Some(hub) = self.reap_capture(&mut running).await? {
            return Ok(hub);
        }
        let begun = self.start_capture(requester).await?;
        let hub = Arc::clone(&running.insert(begun).hub);
        let name = self.settings.name.clone();
        let pause = self.settings.periods.retry;
        tokio::spawn(capture_restart::watch(
            Arc::downgrade(self),
            name,
            Arc::clone(&hub),
            pause,
        ));
        Ok(hub)
    }

    /// Starts a new capture where the journal ends. `after` is the shared state of the capture that failed. Returns
    /// `None` if the relay was stopped or another capture has begun since.
    async fn restart_capture(
        &self,
        after: &Arc<SharedCaptureState>,
    ) -> Result<Option<Arc<SharedCaptureState>>> {
        let stopping = self.stopping.notified();
        let mut running = self.running.lock().await;
        let is_last = self
            .last_hub()
            .as_ref()
            .is_some_and(|last| Arc::ptr_eq(last, after));
        if !is_last || self.reap_capture(&mut running).await?.is_some() {
            return Ok(None);
        }
        let (writer, snapshot) = self.open().await?;
        let from = writer.reached();
        let tail = tokio::select! {
            () = stopping => return Ok(None),
            tail = self.follow(&from) => tail?,
        };
        let begun = self.continue_capture(writer, snapshot, tail).await?;
        Ok(Some(Arc::clone(&running.insert(begun).hub)))
    }

    /// Returns the pin of the stream `name`: the position from which the stream follows the journal after its first
    /// copy. The pin is a transaction boundary in the journal. It is not the source's head, because the journal may
    /// lack that position.
    async fn snapshot_position(self: &Arc<Self>, name: &str, again: bool) -> Result<Checkpoint> {
        self.fresh_position.lock().take();
        let mut hub = self.ensure(CaptureRequester::Pin { again }).await?;
        // From the pin on, the journal must have the changes of every table that the source's store shows.
        while !self.left_out.due(&*self.source).is_empty() {
            drop(tokio::time::timeout(self.settings.periods.tick, hub.wait_for_end()).await);
            hub = self.ensure(CaptureRequester::Pin { again }).await?;
        }
        let start = hub.transaction_boundary().await?;
        // The source's store shows everything up to `start` only after a snapshot position that is not older.
        let fresh = self.fresh_position.lock().take();
        if again || fresh.as_ref() != Some(&start) {
            self.source_snapshot_position(again).await?;
        }
        self.valid_starts.allow(name, &start);
        // If this capture has ended, the journal may have another gap, so `start` may be invalid.
        hub.ended().map_or(Ok(start), Err)
    }

    async fn tail(
        self: &Arc<Self>,
        name: &str,
        from: &Checkpoint,
        pool: &BatchPool,
    ) -> Result<Box<dyn ChangeStream>> {
        let own = from.tail();
        let hub = self.ensure(CaptureRequester::Follower(name, &own)).await?;
        self.check_history((name, &own)).await?;
        Ok(Box::new(
            JournalFollower::new(self, &hub, name, pool, from).await?,
        ))
    }

    /// Ends a capture. Waits until everything captured is durable and the journal is closed.
    async fn finish(&self, running: RunningCapture) -> Result<()> {
        let written = running.written.clone();
        let has_failed = running.hub.has_ended();
        // This ends the capture. The appender then gets no more requests, and closes the journal.
        drop(running);
        let waited = tokio::task::spawn_blocking(move || written.recv()).await;
        let Ok(Ok(ended)) = waited else {
            return Err(Error::bug("cannot close the journal: its thread panicked"));
        };
        if let (Ok(writer), Some(observer), false) = (&ended, &self.observer, has_failed) {
            observer.note_closed(&writer.reached());
        }
        if let Err(error) = &ended
            && matches!(error.kind(), ErrorKind::Config | ErrorKind::NeedsRestart)
        {
            self.broken
                .get_or_init(|| (error.kind(), error.to_string()));
        }
        ended.map(drop)
    }

    fn problem(&self) -> Option<String> {
        let paused = self
            .running
            .try_lock()
            .ok()
            .and_then(|running| running.as_ref()?.hub.problem());
        paused.or_else(|| self.source.problem())
    }
}

/// The source that [`JournalRelay::source`] returns for one stream.
struct JournaledSource {
    relay: Arc<JournalRelay>,
    name: String,
}

impl Source for JournaledSource {
    /// Returns the source's head, plus the ended partitions that the journal still tracks. Without them, a destination
    /// could forget an ended partition before it has told the relay that it has reached the partition's end.
    fn head(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(async move {
            let asked = (self.relay.settings.now)();
            let mut head = self.relay.source.head().await?;
            if head.is_empty() {
                return Err(Error::transient(
                    "cannot ask the source for its newest position: its stream is not open",
                ));
            }
            if let Some(observer) = &self.relay.observer {
                observer.note_head(asked, &head);
            }

            let hub = self.relay.last_hub().clone();
            hub.iter()
                .for_each(|hub| hub.add_ended_partitions(&mut head));
            Ok(head)
        })
    }

    fn snapshot_position(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(self.relay.snapshot_position(&self.name, false))
    }

    fn resync_position(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(self.relay.snapshot_position(&self.name, true))
    }

    fn keep<'a>(&'a self, from: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        Box::pin(async move {
            let hub = self
                .relay
                .ensure(CaptureRequester::Absent(&self.name, from))
                .await?;
            self.relay.check_history((&self.name, from)).await?;
            hub.set_checkpoint(&self.name, from);
            // The registration on disk keeps the changes even if the copy outlasts this process or `retain`.
            self.relay.register((&self.name, from), None).await
        })
    }

    fn tail<'a>(
        &'a self,
        from: &'a Checkpoint,
        pool: &'a BatchPool,
    ) -> BoxedFuture<'a, Box<dyn ChangeStream>> {
        Box::pin(self.relay.tail(&self.name, from, pool))
    }

    fn connect_ahead(&self) {
        if !self.relay.is_capturing() {
            self.relay.source.connect_ahead();
        }
    }

    fn unfollowed(&self) -> Vec<String> {
        self.relay.source.unfollowed()
    }

    fn problem(&self) -> Option<String> {
        self.relay.problem()
    }

    fn repeats_until(&self, from: &Checkpoint) -> Option<UnixMicros> {
        self.relay.source.repeats_until(from)
    }

    fn reconnections(&self) -> u64 {
        self.relay.source.reconnections()
    }

    fn feed(&self) -> Option<PollingCaptureProfile> {
        self.relay.source.feed()
    }
}
