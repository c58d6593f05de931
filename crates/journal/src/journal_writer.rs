//! Appends to a journal. Many callers may append at once, and one fsync makes all waiting data durable.
//!
//! Invariant: every frame up to [`JournalWriter::durable`] survives a power loss. To make its data durable, a caller
//! writes to the disk itself, or waits for the caller that is writing. Callers can append during a write, and the next
//! write includes all of that data (group commit). A newly opened writer begins a new segment, and continues the
//! journal's sequence numbers. The functions block: do not call them from an async task. They start no thread and read
//! no clock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, Checkpoint, PartitionId, UnixMicros};

use crate::crash_recovery::{RecoveredJournal, recover};
use crate::journal_disk::JournalDisk;
use crate::journal_records::JournalEventRecord;
use crate::options::JournalOptions;
use crate::record_codec::JournalSnapshot;
use crate::segment_writer::SegmentWriter;
use crate::write_buffer::WriteBuffer;

/// The writer of a journal. Cheap to clone; all clones share one writer. When the last clone is dropped, uncommitted
/// data is lost.
#[derive(Clone)]
pub struct JournalWriter(Arc<JournalWriterState>);

/// Lock order: a caller that holds `back` may lock `front`, but never the other way round.
struct JournalWriterState {
    front: Mutex<WriteBuffer>,
    back: Mutex<SegmentWriter>,
    durable: AtomicU64,
}

impl JournalWriter {
    /// Opens a journal, or begins one in an empty folder. Makes the last writes durable, cuts off a write that a crash
    /// left incomplete, and returns what it found.
    ///
    /// # Errors
    /// Config, when the folder has another lineage, a key is missing, or the disk fails; Transient, when the disk is
    /// full; Corrupt, when the newest segment is damaged, or durable frames are missing at the end.
    pub fn open(
        disk: Arc<dyn JournalDisk>,
        options: JournalOptions,
    ) -> Result<(Self, RecoveredJournal)> {
        let (found, state, salt) = recover(&disk, &options)?;
        let back = SegmentWriter::new(disk, options.waiting_bytes);
        let shared = JournalWriterState {
            durable: AtomicU64::new(found.last),
            front: Mutex::new(WriteBuffer::new(options, found.last, salt, state)),
            back: Mutex::new(back),
        };
        Ok((Self(Arc::new(shared)), found))
    }

    /// Returns the sequence of the last frame that is safely on disk.
    pub fn durable(&self) -> u64 {
        // ORDERING: Acquire, so that the caller also sees what `write` did before it stored the sequence.
        self.0.durable.load(Ordering::Acquire)
    }

    /// Returns how many bytes are being written to the disk.
    pub(crate) fn under_way(&self) -> usize {
        self.front().under_way
    }

    /// Sets whether the disk is faster than compression. If so, the writer does not compress full frames.
    pub(crate) fn disk_is_quick(&self, quick: bool) {
        self.front().quick = quick;
    }

    /// Returns the size of the write buffer in bytes.
    pub fn waiting_bytes(&self) -> usize {
        self.front().options.waiting_bytes
    }

    /// Returns the position that each partition has reached, including changes that are not durable yet.
    pub fn reached(&self) -> Checkpoint {
        self.front().state.reached.clone()
    }

    /// Returns the complete snapshots, oldest first. Retention may have removed parts of them.
    pub fn snapshots(&self) -> Vec<JournalSnapshot> {
        self.front().state.whole().copied().collect()
    }

    /// Appends the part of a tail's `batch` that is not in the journal yet. That part is durable once
    /// [`JournalWriter::durable`] reaches the returned sequence.
    ///
    /// # Errors
    /// Transient, when the write buffer is full: nothing was appended; call [`JournalWriter::commit`], then try again.
    /// PositionLost, when the batch begins after the position that its partition has reached, so that changes are
    /// missing: see [`JournalWriter::gap`]. Rejected, for a change that fits into no frame. Config, after the disk failed.
    pub fn append(&self, batch: &ChangeBatch, now: UnixMicros) -> Result<u64> {
        self.front().batch(batch, now)
    }

    /// Begins a snapshot and returns its number. `head` is the source's current head. Gives up an unfinished snapshot.
    ///
    /// # Errors
    /// Transient, when the write buffer is full; Config, after the disk failed.
    pub(crate) fn begin_snapshot(&self, head: &Checkpoint, now: UnixMicros) -> Result<u64> {
        let mut front = self.front();
        let snapshot = front.state.last_snapshot + 1;
        front.note(
            &JournalEventRecord::Began {
                snapshot,
                at: now,
                head: head.clone(),
            },
            now,
        )?;
        Ok(snapshot)
    }

    /// Appends `batch`, which a scan has filled, as a page of `snapshot`.
    ///
    /// # Errors
    /// As [`JournalWriter::append`]. Also Transient, when this snapshot was given up: begin another one.
    pub fn append_page(&self, snapshot: u64, batch: &ChangeBatch, now: UnixMicros) -> Result<u64> {
        self.front().page(snapshot, batch, now)
    }

    /// Appends a note as it is, and returns the sequence of its frame. It is meant for a caller that rebuilds a journal,
    /// and so knows the numbers of its snapshots.
    ///
    /// # Errors
    /// As [`JournalWriter::append`].
    pub fn append_note(&self, note: &JournalEventRecord, now: UnixMicros) -> Result<u64> {
        self.front().note(note, now)
    }

    /// Ends `snapshot`. `whole` says that the journal has all pages and that the snapshot is consistent at `head`. If
    /// `whole` is false, the writer abandons the snapshot.
    ///
    /// # Errors
    /// As [`JournalWriter::append_page`]. Also Transient, when the journal has not reached `head` yet.
    pub fn end_snapshot(
        &self,
        snapshot: u64,
        head: &Checkpoint,
        whole: bool,
        now: UnixMicros,
    ) -> Result<u64> {
        let mut front = self.front();
        front.require_open_snapshot(snapshot)?;
        if whole && !front.state.reached.covers_open_partitions(head) {
            let text =
                format!("cannot end snapshot {snapshot}: the journal has not reached {head} yet");
            return Err(Error::transient(text));
        }
        front.note(
            &JournalEventRecord::Ended {
                snapshot,
                at: now,
                whole,
                head: head.clone(),
            },
            now,
        )
    }

    /// Gives up the snapshot that is being written. Returns whether there was one. Writes no record, so it works on a
    /// full disk: a snapshot without an end record counts as given up.
    pub(crate) fn give_up_snapshot(&self) -> bool {
        self.front().give_up()
    }

    /// Records a gap: changes of these `partitions` are missing. `why` gives the reason, in one sentence. The next
    /// batch of each partition may begin at any position.
    ///
    /// # Errors
    /// Transient, when the write buffer is full; Config, after the disk failed.
    pub fn gap(&self, partitions: &[PartitionId], why: &str, now: UnixMicros) -> Result<u64> {
        let mut front = self.front();
        let lost = positions(&front, partitions);
        front.note(
            &JournalEventRecord::Gap {
                at: now,
                why: why.to_owned(),
                lost,
            },
            now,
        )
    }

    /// Records that the journal continues `at` the same positions after its last gap, `without` some tables.
    ///
    /// # Errors
    /// As [`JournalWriter::gap`].
    pub(crate) fn continued(
        &self,
        at: Checkpoint,
        without: Vec<String>,
        now: UnixMicros,
    ) -> Result<u64> {
        self.front()
            .note(&JournalEventRecord::Continued { at, without }, now)
    }

    /// Records that the journal stops tracking these `partitions`, which have ended.
    ///
    /// # Errors
    /// Transient, when the write buffer is full; Config, after the disk failed.
    pub fn forget(&self, partitions: &[PartitionId], now: UnixMicros) -> Result<u64> {
        let mut front = self.front();
        let positions = positions(&front, partitions);
        front.note(&JournalEventRecord::Forgot(positions), now)
    }

    /// Records that the source may discard its history up to `upto`. Readers must accept this record of
    /// the format, but the product does not write it.
    #[cfg(test)]
    pub(crate) fn released(&self, upto: &Checkpoint, now: UnixMicros) -> Result<u64> {
        self.front()
            .note(&JournalEventRecord::Released(upto.clone()), now)
    }

    /// Replaces the keys. The next record begins a new segment, which is encrypted with the current key of `keys`.
    #[cfg(test)]
    pub(crate) fn use_keys(&self, keys: crate::JournalKeyring) -> Result<()> {
        self.front().use_keys(keys)
    }

    /// Makes everything durable that was appended before the call. Returns the last durable sequence.
    ///
    /// # Errors
    /// Transient, when the disk is full: nothing is lost, call again when there may be room. Config, when the disk
    /// failed: this writer can write nothing more.
    pub fn commit(&self) -> Result<u64> {
        let last = self.front().last();
        self.settle(last)
    }

    /// Makes everything durable up to the frame `sequence`. Writes nothing if another caller has done that. Returns the
    /// last durable sequence.
    ///
    /// # Errors
    /// As [`JournalWriter::commit`].
    pub fn settle(&self, sequence: u64) -> Result<u64> {
        if self.durable() >= sequence {
            return Ok(self.durable());
        }
        let mut back = self.back();
        // First retry the group that failed on a full disk, then write the newer frames.
        for _ in 0..2 {
            if self.durable() >= sequence && back.group.is_none() {
                break;
            }
            self.fetch(&mut back);
            self.write(&mut back)?;
        }
        Ok(self.durable())
    }

    /// Moves all waiting frames into a group for [`JournalWriter::put`] to write. Callers can append more in the meantime.
    /// Does nothing while an earlier group is not durable. Returns the last sequence that is in a group or durable.
    pub fn take(&self) -> u64 {
        let mut back = self.back();
        self.fetch(&mut back);
        back.group
            .as_ref()
            .map_or_else(|| self.durable(), |group| group.last)
    }

    /// Writes and syncs exactly the frames that [`JournalWriter::take`] collected. Returns the last durable sequence.
    ///
    /// # Errors
    /// As [`JournalWriter::commit`].
    pub fn put(&self) -> Result<u64> {
        self.write(&mut self.back())?;
        Ok(self.durable())
    }

    /// Syncs all appended frames, and then the mark file. That file records the last frame's sequence, so that the next
    /// process can detect missing frames even after a power loss. Returns the last durable sequence.
    ///
    /// # Errors
    /// As [`JournalWriter::commit`].
    pub fn close(&self) -> Result<u64> {
        let last = self.commit()?;
        self.back().close();
        Ok(last)
    }

    fn fetch(&self, back: &mut SegmentWriter) {
        if back.group.is_none() {
            back.group = self.front().take(&mut back.spare);
        }
    }

    fn write(&self, back: &mut SegmentWriter) -> Result<()> {
        let written = back.write();
        if let Some(error_kind) = back.dead {
            self.front().die(
                error_kind,
                "its disk failed earlier; check the disk, then restart driftless",
            );
        }
        if let Some(last) = written? {
            self.front().done(last);
            // ORDERING: Release, see `durable`.
            self.0.durable.store(last, Ordering::Release);
        }
        Ok(())
    }

    pub(crate) fn front(&self) -> MutexGuard<'_, WriteBuffer> {
        self.0
            .front
            .lock()
            .expect("no thread may panic while the waiting frames are locked")
    }

    pub(crate) fn back(&self) -> MutexGuard<'_, SegmentWriter> {
        self.0
            .back
            .lock()
            .expect("no thread may panic while the disk is locked")
    }
}

fn positions(front: &WriteBuffer, partitions: &[PartitionId]) -> Checkpoint {
    let reached = &front.state.reached;
    partitions
        .iter()
        .map(|partition| (partition.clone(), reached.get(partition).clone()))
        .collect()
}
