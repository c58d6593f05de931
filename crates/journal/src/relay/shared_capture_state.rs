//! The hub is the state that three parts of a relay share: the capture (reads the source), the appender (writes the
//! journal) and the followers (feed the pipelines). It holds the ring (the newest batches), the end of the journal, and
//! why the capture ended.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use driftless_core::error::Error;
use driftless_core::model::{ChangeBatch, Checkpoint, PartitionId, Position};
use driftless_core::telemetry::wait_registry::WaitGuard;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::frame_index::FrameIndex;
use super::recent_batches::{BatchRingLookupResult, RecentBatchRing};
use super::release_tracker::SourceReleaseTracker;
use crate::JournalSnapshot;

/// Returns a copy of `error` with the same fault, text and tables, so that several followers can fail with it.
pub(super) fn copy_of(error: &Error) -> Error {
    Error::new(error.kind(), error.to_string()).in_tables(error.tables())
}

/// Records whether the appender has written a change that invalidates the current snapshot.
pub(super) struct SnapshotInvalidationFlag(AtomicBool);

impl SnapshotInvalidationFlag {
    pub(super) fn set(&self, value: bool) {
        // ORDERING: Relaxed. After a reset, the channel through which the snapshot then begins makes the write visible.
        // Before the snapshot reads the flag, it waits, under the hub's lock, until the change is durable.
        self.0.store(value, Ordering::Relaxed);
    }

    pub(super) fn get(&self) -> bool {
        // ORDERING: Relaxed, see `set`.
        self.0.load(Ordering::Relaxed)
    }
}

/// The shared state of one capture.
pub(super) struct SharedCaptureState {
    state: Mutex<SharedCaptureStateInner>,
    /// Wakes the followers whenever the state changes.
    news: watch::Sender<u64>,
    /// The positions up to which the source may forget its history.
    release: watch::Sender<Checkpoint>,
    /// Whether a patch has changed a row's key during the current snapshot. True while no snapshot is running.
    pub(super) moved: SnapshotInvalidationFlag,
    /// Whether a table was emptied during the current snapshot. True while no snapshot is running.
    pub(super) cleared: SnapshotInvalidationFlag,
    /// Whether the last snapshot was given up because the source has lost its vital items.
    pub(super) is_source_wiped: AtomicBool,
}

pub(super) struct SharedCaptureStateInner {
    ring: RecentBatchRing,
    /// The journal's last durable frame.
    sequence: u64,
    /// The position of each partition at the frame `sequence`.
    reached: Checkpoint,
    /// For each partition, the last durable position at which no transaction was open, if one is known.
    closed: Checkpoint,
    releases: SourceReleaseTracker,
    /// Partitions that have ended in the journal and that the source no longer lists.
    unlisted: Vec<PartitionId>,
    index: FrameIndex,
    /// Why the capture ended.
    end: Option<Error>,
    /// The disk's error, while a full disk pauses the journal.
    paused: Option<String>,
    stopped: bool,
    /// The newest complete snapshot in the journal with no gap after it.
    snapshot: Option<JournalSnapshot>,
    /// How many changes this capture has read since that snapshot began.
    changes: u64,
    is_roll_up_requested: bool,
}

impl SharedCaptureStateInner {
    /// Drops ended partitions that the journal has forgotten.
    fn forget(&mut self) {
        let Self {
            reached,
            closed,
            index,
            unlisted,
            ..
        } = self;
        let gone: Vec<PartitionId> = unlisted
            .extract_if(.., |partition| !reached.names(partition))
            .collect();
        if !gone.is_empty() {
            closed.retain(|partition| !gone.contains(partition));
            index.forget(&gone);
        }
    }
}

impl SharedCaptureState {
    /// Creates a hub for a journal that ends at frame `sequence`, with its partitions at `reached`. The ring keeps up
    /// to `keep` durable batches.
    pub(super) fn new(
        keep: usize,
        sequence: u64,
        reached: &Checkpoint,
        releases: SourceReleaseTracker,
    ) -> Arc<Self> {
        let release = watch::Sender::new(releases.upto(reached));
        let mut index = FrameIndex::default();
        index.note(reached, sequence);
        let ring = RecentBatchRing::new(keep);
        let reached = reached.clone();
        let closed = reached
            .iter()
            .filter(|(_, at)| at.ordinal() == 0)
            .map(|(p, at)| (p.clone(), at.clone()))
            .collect();
        let unlisted = Vec::new();
        let end = None;
        let paused = None;
        let stopped = false;
        let snapshot = None;
        let state = SharedCaptureStateInner {
            ring,
            sequence,
            reached,
            closed,
            releases,
            unlisted,
            index,
            end,
            paused,
            stopped,
            snapshot,
            changes: 0,
            is_roll_up_requested: false,
        };
        Arc::new(Self {
            state: Mutex::new(state),
            news: watch::Sender::new(0),
            release,
            moved: SnapshotInvalidationFlag(AtomicBool::new(true)),
            cleared: SnapshotInvalidationFlag(AtomicBool::new(true)),
            is_source_wiped: AtomicBool::new(false),
        })
    }

    fn lock(&self) -> MutexGuard<'_, SharedCaptureStateInner> {
        self.state.lock()
    }

    fn notify(&self) {
        self.news.send_modify(|count| *count += 1);
    }

    /// Adds a batch to the ring, and returns the batch's number.
    pub(super) fn push(&self, batch: Arc<ChangeBatch>) -> u64 {
        let mut state = self.lock();
        state.changes += batch.len() as u64;
        let number = state.ring.push(batch);
        drop(state);

        self.notify();
        number
    }

    /// Notes that the journal durably holds everything up to batch `number`. The journal ends at frame `sequence`, with
    /// its partitions at `reached`. `closed` holds the newest transaction boundary of each partition in which a
    /// transaction has just ended.
    pub(super) fn settle(
        &self,
        number: u64,
        sequence: u64,
        reached: &Checkpoint,
        closed: &Checkpoint,
    ) {
        {
            let mut state = self.lock();
            state.ring.settle(number);
            state.sequence = sequence;
            state.reached.clone_from(reached);
            state.closed.merge(closed);
            state.forget();
        }
        self.update_release();
        self.notify();
    }

    /// Returns, for each destination, the first frame that it still needs. Omits destinations for which the hub cannot
    /// tell. Also adds the journal's current end to the frame index, for later calls.
    pub(super) fn needs(&self) -> Vec<(String, u64)> {
        let mut state = self.lock();
        let SharedCaptureStateInner {
            index,
            reached,
            sequence,
            releases,
            ..
        } = &mut *state;
        index.note(reached, *sequence);
        releases
            .sinks()
            .filter_map(|(name, upto)| Some((name.to_owned(), index.needs(upto)?)))
            .collect()
    }

    /// Adds an entry to the frame index: a destination at the checkpoint `reached` can start at the frame `needs`.
    /// Followers call this while they read the journal, because a new index holds only the journal's end.
    pub(super) fn note_progress(&self, reached: &Checkpoint, needs: u64) {
        self.lock().index.note(reached, needs.saturating_sub(1));
    }

    /// Returns the partitions that have ended in the journal, but that the source may still list.
    pub(super) fn listed_ends(&self) -> Vec<PartitionId> {
        let state = self.lock();
        let ended = state
            .reached
            .iter()
            .filter(|(_, at)| **at == Position::End)
            .map(|(partition, _)| partition);
        ended
            .filter(|partition| !state.unlisted.contains(partition))
            .cloned()
            .collect()
    }

    /// Records which of the `ended` partitions are missing from `head`, the source's head. The caller must first see
    /// these partitions end in the journal, and only then request the head.
    pub(super) fn note_unlisted(&self, head: &Checkpoint, ended: Vec<PartitionId>) {
        if !head.is_empty() {
            self.lock()
                .unlisted
                .extend(ended.into_iter().filter(|partition| !head.names(partition)));
        }
    }

    pub(super) fn unlisted(&self) -> Vec<PartitionId> {
        self.lock().unlisted.clone()
    }

    /// Adds to `head` each partition that has ended, if the journal still tracks that partition.
    pub(super) fn add_ended_partitions(&self, head: &mut Checkpoint) {
        let state = self.lock();
        let ended = state.reached.iter().filter(|(_, at)| **at == Position::End);
        ended.for_each(|(partition, at)| head.advance(partition, at));
    }

    /// Removes from `delivered` the ended partitions that both the journal and the destination have forgotten. `upto`
    /// is the destination's checkpoint.
    pub(super) fn prune(&self, delivered: &mut Checkpoint, upto: &Checkpoint) {
        let state = self.lock();
        let ended = delivered
            .iter()
            .filter(|(_, at)| **at == Position::End)
            .map(|(partition, _)| partition);
        let gone =
            ended.filter(|partition| !upto.names(partition) && !state.reached.names(partition));
        let gone: Vec<PartitionId> = gone.cloned().collect();
        delivered.retain(|partition| !gone.contains(partition));
    }

    /// Records the checkpoint of the destination `name`, and updates how much history the source may discard.
    pub(super) fn set_checkpoint(&self, name: &str, upto: &Checkpoint) {
        self.lock().releases.set_checkpoint(name, upto);
        self.update_release();
    }

    /// Sets whether the history that the source keeps has reached half of its size limit.
    pub(super) fn set_near_limit(&self, is_near_limit: bool) {
        self.lock().releases.is_near_limit = is_near_limit;
        self.update_release();
    }

    fn update_release(&self) {
        let upto = {
            let state = self.lock();
            state.releases.upto(&state.reached)
        };
        self.release.send_if_modified(|known| {
            let moved = *known != upto;
            *known = upto;
            moved
        });
    }

    /// Returns a receiver for the positions up to which the source may forget its history.
    pub(super) fn releases(&self) -> watch::Receiver<Checkpoint> {
        self.release.subscribe()
    }

    /// Returns a receiver that wakes a follower whenever the state may have changed.
    pub(super) fn news(&self) -> watch::Receiver<u64> {
        self.news.subscribe()
    }

    /// Looks up the batch `number` in the ring. Fails if the capture has ended and the journal does not durably hold
    /// that batch.
    pub(super) fn get(&self, number: u64) -> Result<BatchRingLookupResult, Error> {
        let state = self.lock();
        // Return only what the journal holds, so that no destination is ahead of it. After a restart, the source sends
        // again what the journal lacks, perhaps in other transactions, with newer rows and other positions.
        let slot = if number <= state.ring.durable() {
            state.ring.get(number)
        } else {
            BatchRingLookupResult::Coming
        };
        match (slot, &state.end) {
            (BatchRingLookupResult::Coming, Some(end)) => Err(copy_of(end)),
            (slot, _) => Ok(slot),
        }
    }

    /// Returns the number of the last batch that the journal durably holds, and the journal's last durable frame.
    pub(super) fn durable(&self) -> (u64, u64) {
        let state = self.lock();
        (state.ring.durable(), state.sequence)
    }

    /// Waits until `look` returns `Some` for the state, and returns that value.
    ///
    /// # Errors
    /// Why the capture has ended.
    pub(super) async fn wait<T>(
        &self,
        look: impl Fn(&SharedCaptureStateInner) -> Option<T>,
    ) -> Result<T, Error> {
        let mut news = self.news();
        loop {
            news.mark_unchanged();
            let found = {
                let state = self.lock();
                look(&state)
                    .map(Ok)
                    .or_else(|| state.end.as_ref().map(|end| Err(copy_of(end))))
            };
            if let Some(found) = found {
                return found;
            }
            news.changed().await.map_err(|_| {
                Error::bug("cannot wait for the journal: its shared state was dropped")
            })?;
        }
    }

    /// Returns a durable position of the journal at which no transaction is open. Waits until there is one.
    pub(super) async fn transaction_boundary(&self) -> Result<Checkpoint, Error> {
        let _waits = WaitGuard::on("the journal to reach the end of a source transaction");
        self.wait(|state| {
            let is_closed = state
                .reached
                .iter()
                .all(|(partition, _)| state.closed.names(partition));
            is_closed.then(|| state.closed.clone())
        })
        .await
    }

    /// Waits until the journal durably holds everything up to `head`.
    pub(super) async fn reach(&self, head: &Checkpoint) -> Result<(), Error> {
        let _waits = WaitGuard::on("the journal to catch up with the source");
        self.wait(|state| state.reached.covers_open_partitions(head).then_some(()))
            .await
    }

    /// Returns the durable position of each partition in the journal.
    #[cfg(test)]
    pub(super) fn reached(&self) -> Checkpoint {
        self.lock().reached.clone()
    }

    /// Waits until the capture has ended, or was stopped.
    pub(super) async fn wait_for_end(&self) {
        self.wait(|state| state.stopped.then_some(()))
            .await
            .unwrap_or_default();
    }

    /// Starts or stops tracking the changes that invalidate a snapshot: patches that change a row's key, and emptied
    /// tables.
    pub(super) fn set_tracking(&self, tracking: bool) {
        self.moved.set(!tracking);
        self.cleared.set(!tracking);
    }

    /// Returns the newest complete snapshot in the journal with no gap after it, if there is one.
    pub(super) fn snapshot(&self) -> Option<JournalSnapshot> {
        self.lock().snapshot
    }

    pub(super) fn request_roll_up(&self) {
        self.lock().is_roll_up_requested = true;
    }

    /// Returns the newest snapshot, if `enough` changes follow it or a roll-up was requested.
    pub(super) fn outgrown_snapshot(&self, enough: u64) -> Option<JournalSnapshot> {
        let state = self.lock();
        // Of an earlier process, only the frames are known.
        state.snapshot.filter(|snapshot| {
            state.is_roll_up_requested
                || state
                    .changes
                    .max(state.sequence.saturating_sub(snapshot.ended))
                    >= enough
        })
    }

    /// Returns how many changes this capture has read since the newest snapshot began.
    pub(super) fn changes(&self) -> u64 {
        self.lock().changes
    }

    /// Notes that a snapshot begins.
    pub(super) fn reset_changes(&self) {
        self.lock().changes = 0;
    }

    /// Replaces the snapshot that [`SharedCaptureState::snapshot`] returns.
    pub(super) fn set_snapshot(&self, snapshot: Option<JournalSnapshot>) {
        let mut state = self.lock();
        state.snapshot = snapshot;
        state.is_roll_up_requested = false;
    }

    /// Ends the capture with `error`. Only the first error counts.
    pub(super) fn fail(&self, error: &Error) {
        self.lock().end.get_or_insert_with(|| copy_of(error));
        self.notify();
    }

    pub(super) fn ended(&self) -> Option<Error> {
        self.lock().end.as_ref().map(copy_of)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.lock().end.is_some()
    }

    /// Records whether a full disk has paused the journal, and logs each change. `why` is the disk's error.
    pub(super) fn set_paused(&self, why: Option<&Error>) {
        let mut state = self.lock();
        match (why, state.paused.is_some()) {
            (Some(error), false) => {
                tracing::error!(
                    %error,
                    "the journal's disk is full: driftless stops reading the source until there is room"
                );
                state.paused = Some(error.to_string());
            }
            (None, true) => {
                tracing::info!(
                    "the journal's disk has room again: driftless continues reading the source"
                );
                state.paused = None;
            }
            _ => {}
        }
    }

    /// Returns the disk's error while a full disk pauses the journal, and otherwise `None`.
    pub(super) fn problem(&self) -> Option<String> {
        self.lock().paused.clone()
    }

    /// Marks the capture as stopped.
    pub(super) fn mark_stopped(&self) {
        self.lock().stopped = true;
        self.notify();
    }

    /// Returns whether the capture was stopped.
    pub(super) fn is_stopped(&self) -> bool {
        self.lock().stopped
    }
}
