//! The appender writes captured batches into the journal. It has its own thread, because it blocks on the disk.
//!
//! One fsync covers a *group*: all buffered frames. While the flusher thread writes one group, the appender fills the
//! next. If only one small change waits, the appender does the write itself, because waking the flusher takes longer.
//!
//! If the disk is full, the appender removes unneeded segments. If there are none, the appender waits and accepts no
//! batches. The source then runs out of batch buffers, and reading pauses. Any other failure of the disk ends the
//! appender and the capture.
//!
//! The appender also writes the pages of a snapshot, one at a time. They share the fsync of the changes around them, so
//! a snapshot adds no wait to a change. The appender refuses a snapshot that would take half of the disk's free space.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, select};
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{ChangeBatch, ChangeOp, Checkpoint, UnixMicros};
use driftless_core::telemetry::names;
use metrics::gauge;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::flush_thread::FlushThread;
use super::shared_capture_state::SharedCaptureState;
use crate::segment_reader::segments;
use crate::{
    EvictionPolicy, JournalDisk, JournalEventRecord, JournalReaderCursor, JournalRetention,
    JournalWriter, RetentionBlocker, RetentionHolder, RetentionReport, SnapshotTableCoverage,
};

/// LIMIT: if the disk is full, how long the appender waits before it retries the write.
const FULL_PAUSE: Duration = Duration::from_secs(1);

/// LIMIT: a snapshot must leave `max_bytes / SPARE` bytes free, for the changes that arrive while it is taken.
const SPARE: u64 = 8;
/// LIMIT: the appender checks for room each time it has written this many bytes of a snapshot. The value is far below
/// the smallest allowed `max_bytes`.
const ROOM_EVERY: u64 = 4 << 20;

/// LIMIT: writing this many bytes takes longer than waking another thread. So the appender hands such a write to the
/// flusher thread.
const MANY: usize = 256 << 10;

/// A request to write something to the journal.
pub(super) enum AppendRequest {
    /// A captured batch, with its number in the ring.
    Batch(u64, Arc<ChangeBatch>),
    /// A step of a snapshot, and where to send the result when the step is durable.
    Step(SnapshotStep, SnapshotReplySender),
}

/// The reply channel for a step of a snapshot. It carries the snapshot's number, or an error.
pub(super) type SnapshotReplySender = oneshot::Sender<Result<u64>>;

/// A step of a snapshot.
pub(super) enum SnapshotStep {
    /// The snapshot begins at this head of the source, and will take about this many bytes.
    Begin(Checkpoint, u64),
    /// A roll-up of about this many bytes begins. The source was last scanned at this time.
    BeginRollUp(u64, UnixMicros),
    /// The tables of the snapshot that has just begun.
    Cover(SnapshotTableCoverage),
    /// A page of the snapshot with this number.
    Page(u64, ChangeBatch),
    /// Ends a snapshot: its number, the source's head, and whether the snapshot is complete.
    End(u64, Checkpoint, bool),
}

/// The batches and snapshot steps that share one fsync.
#[derive(Default)]
pub(super) struct GroupCommit {
    /// The number of the newest batch in this round or an earlier one.
    last: u64,
    /// The frame at which the round ends.
    sequence: u64,
    /// The position of each partition at the frame `sequence`.
    reached: Checkpoint,
    /// For each partition in the round, the last position at which no transaction was open.
    closed: Checkpoint,
    /// The results of the steps, and where to send them.
    answers: Vec<(Result<u64>, SnapshotReplySender)>,
    bytes: usize,
    any: bool,
}

/// Writes the journal until the request channel closes or the disk fails.
pub(super) struct JournalAppender {
    pub(super) name: String,
    /// The destinations that read this journal.
    pub(super) sinks: Vec<String>,
    pub(super) hub: Arc<SharedCaptureState>,
    pub(super) writer: JournalWriter,
    /// Writes one group of frames to the disk while the appender fills the next group.
    pub(super) flusher: FlushThread,
    pub(super) under_way: Option<GroupCommit>,
    pub(super) round: GroupCommit,
    pub(super) disk: Arc<dyn JournalDisk>,
    /// Locked while the position of a destination is saved.
    pub(super) cursor_lock: Arc<Mutex<()>>,
    pub(super) requests: Receiver<AppendRequest>,
    /// Receives the writer after a clean stop, or the error that stopped the appender.
    pub(super) done: Sender<Result<JournalWriter>>,
    pub(super) retention: JournalRetention,
    pub(super) now: fn() -> UnixMicros,
    /// When `tidy` ran last.
    pub(super) tidied: Instant,
    /// The readers and snapshots that keep the journal above its limits. The appender has already warned about these.
    pub(super) reported: Vec<RetentionHolder>,
    /// Bytes of pages in the current snapshot.
    pub(super) snapshot_bytes: u64,
    /// Bytes of snapshot pages that were written since the last check of free space.
    pub(super) unchecked_bytes: u64,
    pub(super) tidy_every: Duration,
}

fn describe(held: &RetentionHolder) -> String {
    match &held.by {
        RetentionBlocker::Reader(name) => format!("pipeline {name}"),
        RetentionBlocker::Snapshot(number) => format!("snapshot {number}"),
    }
}

/// Returns whether a snapshot may grow by `more` bytes: the disk's remaining free space must stay larger than the
/// snapshot. `taken` is the snapshot's size so far, and `free` is the free space now, both in bytes.
fn leaves_as_much(free: u64, taken: u64, more: u64) -> bool {
    free.saturating_sub(more) > taken.saturating_add(more)
}

/// Turns the error of a full disk into `None`.
fn unless_full<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::Transient => Ok(None),
        result => result.map(Some),
    }
}

impl JournalAppender {
    pub(super) fn start(self) -> std::io::Result<std::thread::JoinHandle<()>> {
        std::thread::Builder::new()
            .name("journal".into())
            .spawn(move || {
                let done = self.done.clone();
                let hub = Arc::clone(&self.hub);
                let result = self.run();
                if let Err(error) = &result {
                    hub.fail(error);
                }
                // Ignore an error: when the process ends, no receiver may be left.
                drop(done.send(result));
            })
    }

    fn run(mut self) -> Result<JournalWriter> {
        self.update_snapshot_metric();
        // LIMIT: a group of this many bytes is written even if more batches are waiting, because its fsync costs little
        // compared with the rest of the write. The other half of `waiting_bytes` is for the next group.
        let group = self.writer.waiting_bytes() / 2;
        loop {
            if self.tidied.elapsed() >= self.tidy_every {
                self.tidy(None)?;
            }
            select! {
                recv(self.requests) -> request => match request {
                    Ok(request) => self.add_to_round(request)?,
                    Err(_) => {
                        self.flush()?;
                        // The round that was being filled is durable now, too.
                        if self.round.any {
                            self.begin();
                        }
                        self.settle();
                        self.writer.close()?;
                        return Ok(self.writer);
                    }
                },
                recv(self.flusher.results()) -> received => {
                    let ended = self.flusher.ended(received);
                    self.write_ended(ended)?;
                }
                default(self.tidy_every.saturating_sub(self.tidied.elapsed())) => {}
            }
            let more = !self.requests.is_empty();
            if !self.round.any || self.flusher.is_busy() || (more && self.round.bytes < group) {
                continue;
            }
            let many = self.round.bytes >= MANY;
            self.begin();
            if more || many {
                self.flusher.begin();
            } else {
                let ended = self.writer.put().map(drop);
                self.write_ended(ended)?;
            }
        }
    }

    fn add_to_round(&mut self, request: AppendRequest) -> Result<()> {
        match request {
            AppendRequest::Batch(number, batch) => {
                self.append(&batch)?;
                self.round.last = number;
                self.round.bytes += batch.bytes();
                if !batch.resume_points().is_empty() {
                    self.round.closed.advance(&batch.partition, batch.upto());
                }
            }
            AppendRequest::Step(step, answer) => {
                let done = self.step(&step)?;
                self.round.answers.push((done, answer));
            }
        }
        self.round.any = true;
        Ok(())
    }

    /// Closes the round that is being filled, and makes it the next one to be written.
    fn begin(&mut self) {
        let mut round = std::mem::take(&mut self.round);
        self.round.last = round.last;
        round.sequence = self.writer.take();
        round.reached = self.writer.reached();
        self.under_way = Some(round);
    }

    /// Handles the result of a write. If the disk is full, waits for room.
    fn write_ended(&mut self, ended: Result<()>) -> Result<()> {
        match ended {
            Ok(()) => self.hub.set_paused(None),
            Err(error) => self.wait_for_room(error)?,
        }
        self.settle();
        Ok(())
    }

    /// Publishes the round that has just become durable, and replies to its snapshot steps.
    fn settle(&mut self) {
        let Some(round) = self.under_way.take() else {
            return;
        };
        assert!(
            self.writer.durable() >= round.sequence,
            "a round must be durable before it is settled"
        );
        self.hub
            .settle(round.last, round.sequence, &round.reached, &round.closed);
        for (done, answer) in round.answers {
            // Ignore an error: after the capture has ended, no receiver may be left.
            drop(answer.send(done));
        }
    }

    /// Saves which frames the destinations need, applies retention, and forgets ended partitions. Returns whether a
    /// segment was removed. Does not fail on a full disk. [`JournalAppender::retain`] explains `full`.
    fn tidy(&mut self, full: Option<EvictionPolicy>) -> Result<bool> {
        let now = (self.now)();
        self.tidied = Instant::now();
        let Some(done) = unless_full(self.retain(now, full))? else {
            return Ok(false);
        };
        self.report(&done);
        gauge!(names::JOURNAL_BYTES, "journal" => self.name.clone()).set(done.bytes as f64);
        if self
            .hub
            .snapshot()
            .is_some_and(|snapshot| snapshot.began < done.oldest)
        {
            self.hub.set_snapshot(None);
        }
        self.update_snapshot_metric();
        self.forget(now)?;
        Ok(done.removed > 0)
    }

    /// Saves which frames each destination still needs. Then removes unneeded segments while the journal exceeds its
    /// limits. If the disk is full, set `full`: then the oldest segment may be removed even if the journal is within
    /// its limits. The value of `full` says whether to do so even if a snapshot or a reader needs that segment.
    fn retain(&self, now: UnixMicros, full: Option<EvictionPolicy>) -> Result<RetentionReport> {
        let _alone = self.cursor_lock.lock();
        let needs = self.hub.needs();
        for (name, sequence) in &needs {
            // If this position cannot be saved, the journal keeps more than necessary, which does no harm. If the disk
            // has failed, the next write of a frame reports it.
            if let Err(error) = self.save_cursor(name, *sequence, now)
                && error.kind() != ErrorKind::Transient
            {
                tracing::warn!(
                    pipeline = name,
                    %error,
                    "could not save how far this pipeline has read; the journal keeps more than it needs"
                );
            }
        }
        let done = self.writer.retain(&self.retention, now)?;
        let Some(outrun) = full.filter(|_| done.removed == 0) else {
            return Ok(done);
        };
        let oldest_ends = segments(&*self.disk)?.get(1).copied().unwrap_or(u64::MAX);
        for sink in &self.sinks {
            // Remove nothing if a destination is not registered: it may need everything, for example because its first
            // copy is still running. But if `needs` shows that it does not need the oldest segment, only the full disk
            // has prevented the registration.
            let known = || {
                needs
                    .iter()
                    .any(|(name, sequence)| name == sink && *sequence >= oldest_ends)
            };
            if JournalReaderCursor::of(&*self.disk, sink)?.is_none() && !known() {
                return Ok(done);
            }
        }
        let less = JournalRetention {
            bytes: done.bytes.saturating_sub(1),
            outrun,
            ..self.retention
        };
        let done = self.writer.retain(&less, now)?;
        if done.removed > 0 {
            tracing::warn!(
                bytes = done.freed,
                "the journal's disk is full: removed changes younger than `retain`; no destination needs them"
            );
        }
        Ok(done)
    }

    fn save_cursor(&self, name: &str, sequence: u64, moved: UnixMicros) -> Result<()> {
        if JournalReaderCursor::of(&*self.disk, name)?
            .is_some_and(|known| known.sequence >= sequence)
        {
            return Ok(());
        }
        JournalReaderCursor::new(name, sequence, moved).write(&*self.disk)
    }

    /// Forgets each ended partition that the source no longer lists and no remaining frame mentions.
    fn forget(&mut self, now: UnixMicros) -> Result<()> {
        let unlisted = self.hub.unlisted();
        if unlisted.is_empty() {
            return Ok(());
        }
        // Ignore damage here: readers report it when they get there.
        let gone = self
            .writer
            .ended_before_oldest_frame(unlisted)
            .unwrap_or_default();
        if !gone.is_empty() && unless_full(self.writer.forget(&gone, now))?.is_some() {
            self.round.any = true;
        }
        Ok(())
    }

    /// Warns once about each reader or snapshot that keeps the journal above its limits. Also logs which readers and
    /// snapshots have lost segments that they needed.
    fn report(&mut self, done: &RetentionReport) {
        for held in done
            .held
            .iter()
            .filter(|held| self.reported.iter().all(|reported| reported.by != held.by))
        {
            tracing::warn!(
                by = %describe(held),
                bytes = done.bytes,
                "the journal exceeds its limits, because a pipeline or snapshot (see `by`) still needs the journal's \
                 oldest data"
            );
        }
        self.reported.clone_from(&done.held);
        for outrun in &done.outrun {
            match &outrun.by {
                RetentionBlocker::Reader(_) => tracing::error!(
                    by = %describe(outrun),
                    "the journal reached `max_bytes` and removed changes that this pipeline still needs; the pipeline \
                     will resync"
                ),
                RetentionBlocker::Snapshot(_) => tracing::error!(
                    by = %describe(outrun),
                    "removed a snapshot, because the journal reached `max_bytes` or its disk is full; you can no \
                     longer restore every moment within `retain`"
                ),
            }
        }
    }

    /// Updates the metric that says when the last complete snapshot ended.
    fn update_snapshot_metric(&self) {
        let ended = self
            .hub
            .snapshot()
            .map_or(f64::NAN, |snapshot| snapshot.ended_at as f64 / 1e6);
        gauge!(names::JOURNAL_SNAPSHOT, "journal" => self.name.clone()).set(ended);
    }

    /// Writes a step of a snapshot. If the write buffer is full, flushes it first. In the nested result, the inner
    /// error fails only this step, and the outer error ends the appender.
    fn step(&mut self, step: &SnapshotStep) -> Result<Result<u64>> {
        match self.try_step(step) {
            Err(error) if error.kind() == ErrorKind::Transient => {
                self.flush().map(|()| self.try_step(step))
            }
            done => Ok(done),
        }
    }

    fn try_step(&mut self, step: &SnapshotStep) -> Result<u64> {
        let now = (self.now)();
        match step {
            SnapshotStep::Begin(head, bytes) => {
                self.snapshot_bytes = 0;
                self.unchecked_bytes = 0;
                self.require_room(*bytes)?;
                self.hub.reset_changes();
                self.writer.begin_snapshot(head, now)
            }
            &SnapshotStep::BeginRollUp(bytes, scanned_at) => {
                // A reader finds a frame by reading its segment from the beginning.
                self.writer.front().roll()?;
                let snapshot = self.try_step(&SnapshotStep::Begin(self.writer.reached(), bytes))?;
                self.writer
                    .front()
                    .note(&JournalEventRecord::RolledUp { scanned_at }, now)?;
                Ok(snapshot)
            }
            SnapshotStep::Cover(coverage) => self
                .writer
                .front()
                .note(&JournalEventRecord::Covers(coverage.clone()), now),
            SnapshotStep::Page(snapshot, batch) => {
                if self.unchecked_bytes >= ROOM_EVERY {
                    self.require_room(0)?;
                    self.unchecked_bytes = 0;
                }
                self.writer.append_page(*snapshot, batch, now)?;
                self.snapshot_bytes += batch.bytes() as u64;
                self.unchecked_bytes += batch.bytes() as u64;
                Ok(*snapshot)
            }
            SnapshotStep::End(snapshot, head, whole) => {
                self.writer.end_snapshot(*snapshot, head, *whole, now)?;
                if *whole {
                    self.hub
                        .set_snapshot(self.writer.snapshots().last().copied());
                    self.update_snapshot_metric();
                }
                Ok(*snapshot)
            }
        }
    }

    /// Checks that there is room for `bytes` more bytes of a snapshot. The new snapshot must fit beside the previous
    /// snapshot and the frames that destinations need. It must also leave disk space for new changes.
    fn require_room(&self, bytes: u64) -> Result<()> {
        let limit = self.retention.bytes;
        if self
            .writer
            .room(&self.retention)?
            .saturating_sub(limit / SPARE)
            <= bytes
        {
            return Err(Error::config(format!(
                "cannot take a snapshot: the journal is limited to {} MiB, and the data that it must keep leaves no \
                 room for a snapshot; set a larger `max_bytes`",
                limit >> 20
            )));
        }
        match self.disk.free() {
            Some(free) if !leaves_as_much(free, self.snapshot_bytes, bytes) => {
                Err(Error::config(format!(
                    "cannot take a snapshot: the journal's disk has {} MiB free, and a snapshot may take at most half of \
                 the free space; make room there, or set `snapshot_every: never`",
                    free >> 20
                )))
            }
            _ => Ok(()),
        }
    }

    /// Appends `batch` to the journal. If the write buffer is full, flushes it first.
    fn append(&mut self, batch: &ChangeBatch) -> Result<()> {
        if !self.hub.moved.get()
            && batch
                .rows()
                .any(|row| row.op == ChangeOp::Patch && row.from.is_some())
        {
            self.hub.moved.set(true);
        }
        if !self.hub.cleared.get() && batch.rows().any(|row| row.op == ChangeOp::Clear) {
            self.hub.cleared.set(true);
        }
        loop {
            match self.writer.append(batch, (self.now)()) {
                Err(error) if error.kind() == ErrorKind::Transient => self.flush_some()?,
                result => return result.map(drop),
            }
        }
    }

    /// Waits for the write in progress. If there is none, flushes the whole write buffer.
    fn flush_some(&mut self) -> Result<()> {
        if !self.flusher.is_busy() {
            return self.flush();
        }
        let ended = self.flusher.wait();
        self.write_ended(ended)
    }

    /// Makes everything durable. On a full disk, waits for room until the capture is stopped.
    fn flush(&mut self) -> Result<()> {
        let ended = self.flusher.wait();
        self.write_ended(ended)?;
        let ended = self.writer.commit().map(drop);
        self.write_ended(ended)
    }

    /// Handles the error of a write. If the disk is full, retries until everything is durable or the capture is
    /// stopped.
    fn wait_for_room(&mut self, mut error: Error) -> Result<()> {
        while error.kind() == ErrorKind::Transient {
            if self.hub.is_stopped() {
                return Err(error);
            }
            let free = self.disk.free();
            let any = self.make_room()?;
            if !any {
                self.hub.set_paused(Some(&error));
            }
            // Wait if nothing was freed. Room may come from a destination that advances, or from a program that closes
            // a deleted file.
            if !any || free.is_some() && self.disk.free() <= free {
                std::thread::sleep(FULL_PAUSE);
            }
            match self.writer.commit() {
                Ok(_) => {
                    self.hub.set_paused(None);
                    return Ok(());
                }
                Err(again) => error = again,
            }
        }
        Err(error)
    }

    /// Frees space on a full disk, and returns whether it removed any segment. Keeps the segments that a destination
    /// needs, unless the journal exceeds `max_bytes`.
    fn make_room(&mut self) -> Result<bool> {
        let unneeded = Some(EvictionPolicy::Nothing);
        // The current snapshot cannot continue, so give it up and free its pages.
        Ok(self.tidy(unneeded)?
            || (self.writer.give_up_snapshot() && self.tidy(unneeded)?)
            || self.tidy(Some(EvictionPolicy::Snapshots))?)
    }
}

#[cfg(test)]
mod tests {
    use super::leaves_as_much;

    #[test]
    fn snapshot_takes_less_than_half_of_the_free_space() {
        // A snapshot begins. The last argument is the size of the previous one.
        assert!(leaves_as_much(100, 0, 49));
        assert!(!leaves_as_much(100, 0, 50));
        assert!(!leaves_as_much(0, 0, 0) && !leaves_as_much(100, 0, u64::MAX));
        // The snapshot has grown, so the room that it took is no longer free.
        assert!(leaves_as_much(51, 49, 0));
        assert!(!leaves_as_much(50, 50, 0));
    }
}
