//! The memory side of a writer: turns batches and notes into records, and records into frames that wait for the disk.
//!
//! Invariant: frames wait in the order of their sequences, each in its segment. The waiting bytes are bounded: at the
//! limit, a caller gets an error before any of its data is taken. Does no I/O.

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{ChangeBatch, Position, UnixMicros};
use driftless_core::timing_settings::went_back;

use crate::batch_subranges::BatchSubrange;
use crate::frame_codec::FrameEncoder;
use crate::header_format::{FrameHeader, RECORDS_MAX, SegmentHeader, SegmentSalt};
use crate::journal_records::{
    CommitTimeRange, JournalEventRecord, JournalState, SegmentTableRegistry, TABLES_MAX, {self},
};
use crate::options::{Compression, JournalOptions};
use crate::segment_index::{QuietStretch, SegmentIndex};

/// The point in a group of frames at which a new segment begins.
pub(crate) struct SegmentRolloverPoint {
    /// The offset of the segment's first frame in the group's bytes.
    pub(crate) at: usize,
    /// The sequence of the segment's first frame, which is also in its file name.
    pub(crate) first: u64,
    pub(crate) head: Vec<u8>,
}

/// Frames that are written to the disk together.
#[derive(Default)]
pub(crate) struct FrameWriteGroup {
    pub(crate) bytes: Vec<u8>,
    /// The segments that begin within the group, in order.
    pub(crate) begins: Vec<SegmentRolloverPoint>,
    /// The sequence of the group's last frame.
    pub(crate) last: u64,
}

/// The segment to which new frames belong.
struct OpenSegment {
    sealer: FrameEncoder,
    tables: SegmentTableRegistry,
    made: UnixMicros,
    /// Size of the segment so far, in bytes.
    size: u64,
    index: SegmentIndex,
}

/// What the index needs to know of the frame that is being filled.
#[derive(Default)]
struct PendingFrameSummary {
    /// Whether it has anything that a [`QuietStretch`] may not have.
    is_eventful: bool,
    heartbeats: u64,
    has_pages: bool,
    has_index: bool,
}

/// The write buffer: the frames that are not on disk yet, and the state for encoding further frames.
pub(crate) struct WriteBuffer {
    pub(crate) options: JournalOptions,
    open: Option<OpenSegment>,
    /// The salt of the segment that was begun last.
    salt: SegmentSalt,
    /// The records of the frame that is being filled.
    pub(crate) records: Vec<u8>,
    span: CommitTimeRange,
    contents: PendingFrameSummary,
    /// The index of the segment that has just ended.
    closed: Option<SegmentIndex>,
    /// The last snapshot that is a roll-up.
    roll_up: Option<u64>,
    pub(crate) waiting: FrameWriteGroup,
    /// How many bytes are being written to the disk.
    pub(crate) under_way: usize,
    /// Whether the disk is faster than compression.
    pub(crate) quick: bool,
    /// The sequence of the frame that is being filled.
    next: u64,
    durable: u64,
    pub(crate) state: JournalState,
    dead: Option<(ErrorKind, &'static str)>,
}

impl WriteBuffer {
    pub(crate) fn new(
        options: JournalOptions,
        last: u64,
        salt: SegmentSalt,
        mut state: JournalState,
    ) -> Self {
        // Give up an unfinished snapshot: only the writer that began it could finish it.
        state.give_up();
        Self {
            options,
            open: None,
            salt,
            records: Vec::new(),
            span: CommitTimeRange::default(),
            contents: PendingFrameSummary::default(),
            closed: None,
            roll_up: None,
            waiting: FrameWriteGroup::default(),
            under_way: 0,
            quick: false,
            next: last + 1,
            durable: last,
            state,
            dead: None,
        }
    }

    /// Returns the sequence of the last frame that holds a record.
    pub(crate) fn last(&self) -> u64 {
        if self.records.is_empty() {
            self.next - 1
        } else {
            self.next
        }
    }

    /// Ends the current segment, and encrypts later ones with the current key of `keys`.
    #[cfg(test)]
    pub(crate) fn use_keys(&mut self, keys: super::frame_encryption::JournalKeyring) -> Result<()> {
        self.roll()?;
        self.options.keys = keys;
        Ok(())
    }

    /// Makes every later call that would write fail, with the reason `why`.
    pub(crate) fn die(&mut self, error_kind: ErrorKind, why: &'static str) {
        self.dead = Some((error_kind, why));
    }

    /// Fails if an earlier error has stopped this writer: see [`WriteBuffer::die`].
    pub(crate) fn require_alive(&self) -> Result<()> {
        self.dead.map_or(Ok(()), |(error_kind, why)| {
            Err(Error::new(
                error_kind,
                format!("cannot write to the journal: {why}"),
            ))
        })
    }

    /// Turns the changes of a tail's `batch` into records. Skips changes that the journal already has. Returns the
    /// sequence of the last frame that holds any of the records.
    pub(crate) fn batch(&mut self, batch: &ChangeBatch, now: UnixMicros) -> Result<u64> {
        self.require_room()?;
        fits(batch)?;
        let reached = &self.state.reached;
        let piece = match reached.names(&batch.partition) {
            true => BatchSubrange::after(batch, reached.get(&batch.partition))?,
            false => Some(BatchSubrange::whole(batch)),
        };
        let Some(piece) = piece else {
            return Ok(self.last());
        };
        let end = piece.end(batch);
        let sequence = self.pieces(batch, piece, None, now)?;
        self.state.reached.advance(&batch.partition, &end);
        Ok(sequence)
    }

    /// Turns `batch` into a page of `snapshot`. Returns the sequence of the last frame that holds a part of that page.
    pub(crate) fn page(
        &mut self,
        snapshot: u64,
        batch: &ChangeBatch,
        now: UnixMicros,
    ) -> Result<u64> {
        self.require_room()?;
        fits(batch)?;
        self.require_open_snapshot(snapshot)?;
        self.pieces(batch, BatchSubrange::whole(batch), Some(snapshot), now)
    }

    /// Fails if `snapshot` is not the one that is being written.
    pub(crate) fn require_open_snapshot(&self, snapshot: u64) -> Result<()> {
        if self.state.open_snapshot() == Some(snapshot) {
            return Ok(());
        }
        let text = format!(
            "cannot write to the journal: driftless gave up snapshot {snapshot}, because the disk was full, changes \
             were lost, or another snapshot began"
        );
        Err(Error::transient(text))
    }

    /// Gives up the snapshot that is being written. Returns whether there was one.
    pub(crate) fn give_up(&mut self) -> bool {
        let open = self.state.open_snapshot().is_some();
        self.state.give_up();
        open
    }

    /// Turns `note` into a record, and returns the sequence of its frame. A `Began` note starts a new frame, because
    /// readers may start at a snapshot. A `Gap` note ends the segment, because positions may repeat after a gap.
    pub(crate) fn note(&mut self, note: &JournalEventRecord, now: UnixMicros) -> Result<u64> {
        self.require_room()?;
        // A search reads the notes of every roll-up, with all that shares their frames.
        let ends_roll_up = matches!(note, JournalEventRecord::Ended { snapshot, .. } if self.roll_up == Some(*snapshot));
        if ends_roll_up || matches!(note, JournalEventRecord::Began { .. }) {
            self.seal();
        }
        self.roll_if_due(0, now)?;
        self.begin(now)?;
        journal_records::encode_note(&mut self.records, note);
        let sequence = self.next;
        self.state.apply(note, sequence);
        self.contents.is_eventful |= !matches!(note, JournalEventRecord::Released(_));
        if matches!(note, JournalEventRecord::RolledUp { .. }) {
            self.roll_up = self.state.open_snapshot();
            self.seal();
        }
        if ends_roll_up {
            self.seal();
        }
        if matches!(note, JournalEventRecord::Gap { .. }) {
            self.roll()?;
        }
        Ok(sequence)
    }

    /// Takes all waiting frames for the caller to write to the disk. Returns `None` if no frame waits. Reuses the empty
    /// buffers of `spare` to collect the next frames.
    pub(crate) fn take(&mut self, spare: &mut FrameWriteGroup) -> Option<FrameWriteGroup> {
        self.seal();
        if self.waiting.bytes.is_empty() {
            return None;
        }
        self.waiting.last = self.next - 1;
        self.under_way = self.waiting.bytes.len();
        Some(std::mem::replace(&mut self.waiting, std::mem::take(spare)))
    }

    /// Notes that the group from [`WriteBuffer::take`] is durable. `last` is the sequence of its last frame.
    pub(crate) fn done(&mut self, last: u64) {
        self.under_way = 0;
        self.durable = last;
    }

    fn require_room(&self) -> Result<()> {
        self.require_alive()?;
        if self.under_way + self.waiting.bytes.len() + self.records.len()
            < self.options.waiting_bytes
        {
            return Ok(());
        }
        Err(Error::transient(
            "cannot write to the journal: its disk is too slow, and the buffer in memory is full",
        ))
    }

    fn pieces(
        &mut self,
        batch: &ChangeBatch,
        mut piece: BatchSubrange,
        snapshot: Option<u64>,
        now: UnixMicros,
    ) -> Result<u64> {
        self.roll_if_due(batch.tables().len(), now)?;
        let taken = self.take_pieces(batch, &mut piece, snapshot, now);
        // If only a part of a batch was written, changes are missing after it. So this writer must write nothing more.
        taken.inspect_err(|_| {
            self.die(
                ErrorKind::Config,
                "an internal error left the last batch incomplete; restart driftless",
            )
        })
    }

    fn take_pieces(
        &mut self,
        batch: &ChangeBatch,
        rest: &mut BatchSubrange,
        snapshot: Option<u64>,
        now: UnixMicros,
    ) -> Result<u64> {
        loop {
            self.begin(now)?;
            let frame_bytes = self.frame_bytes();
            let room = frame_bytes.saturating_sub(self.records.len());
            let piece = rest.split_off(batch, room);
            let open = self
                .open
                .as_mut()
                .expect("a segment must be open after `begin`");
            let tables = open.tables.all().len();
            journal_records::encode_run(
                &mut self.records,
                &mut open.tables,
                &mut self.span,
                snapshot,
                batch,
                &piece,
            )?;
            self.contents.is_eventful |= open.tables.all().len() > tables;
            self.classify(batch, &piece, snapshot);
            self.state.latest = self.state.latest.max(self.span.latest);
            let sequence = self.next;
            if self.records.len() >= frame_bytes {
                self.seal();
            }
            if rest.is_empty() {
                return Ok(sequence);
            }
        }
    }

    /// Returns the size at which the current frame is full.
    fn frame_bytes(&self) -> usize {
        /// LIMIT: a search reads each frame with an index twice.
        const BESIDE_INDEX: usize = 4 << 10;

        if self.contents.has_index {
            self.options.frame_bytes.min(BESIDE_INDEX)
        } else {
            self.options.frame_bytes
        }
    }

    fn classify(&mut self, batch: &ChangeBatch, piece: &BatchSubrange, snapshot: Option<u64>) {
        let contents = &mut self.contents;
        match &self.options.items {
            Some(_) if snapshot.is_some() => {
                contents.has_pages = true;
                contents.is_eventful |= snapshot != self.roll_up;
            }
            Some(items) if !contents.is_eventful => {
                contents.heartbeats += piece.rows.len() as u64;
                contents.is_eventful = !piece
                    .rows
                    .clone()
                    .all(|index| items.is_heartbeat(batch.row(index)));
            }
            _ => contents.is_eventful = true,
        }
    }

    /// Ends the current segment if it is too large or too old, or has no room for `tables` more table definitions.
    fn roll_if_due(&mut self, tables: usize, now: UnixMicros) -> Result<()> {
        let Some(open) = &self.open else {
            return Ok(());
        };
        let size = open.size + self.records.len() as u64;
        let full =
            open.tables.all().len() + tables > TABLES_MAX || size >= self.options.segment_bytes;
        // The clock may have been set back.
        let old = now.abs_diff(open.made) >= self.options.segment_age.unsigned_abs();
        if full || old { self.roll() } else { Ok(()) }
    }

    /// Ends the current segment. The next record begins a new one.
    pub(crate) fn roll(&mut self) -> Result<()> {
        self.require_alive()?;
        self.seal();
        if let Some(open) = self.open.take()
            && self.options.items.is_some()
        {
            self.closed = Some(open.index);
        }
        Ok(())
    }

    /// Begins a segment if none is open. The segment's first record holds the position of each partition.
    fn begin(&mut self, now: UnixMicros) -> Result<()> {
        if self.open.is_some() {
            return Ok(());
        }
        let salt = (self.options.salt)();
        let options = &self.options;
        let head = SegmentHeader {
            lineage: options.lineage.clone(),
            first: self.next,
            made: now,
            key: options
                .keys
                .current()
                .map(super::frame_encryption::JournalEncryptionKey::id),
            salt,
            previous: self.salt,
        };
        let bytes = head.encode()?;
        let sealer = FrameEncoder::new(&head, &bytes, &options.keys)?;
        self.open = Some(OpenSegment {
            sealer,
            tables: SegmentTableRegistry::default(),
            made: now,
            size: bytes.len() as u64,
            index: SegmentIndex {
                has_clock_step: went_back(self.state.latest, now),
                ..SegmentIndex::default()
            },
        });
        self.salt = salt;
        self.waiting.begins.push(SegmentRolloverPoint {
            at: self.waiting.bytes.len(),
            first: self.next,
            head: bytes,
        });
        journal_records::encode_state(&mut self.records, &self.state);
        if let Some(index) = self.closed.take() {
            index.encode(&mut self.records);
            self.contents.has_index = true;
        }
        self.contents.is_eventful = true;
        Ok(())
    }

    /// Closes the frame that is being filled, if it holds any record.
    fn seal(&mut self) {
        if self.records.is_empty() {
            return;
        }
        let open = self
            .open
            .as_mut()
            .expect("a record must belong to an open segment");
        let head = FrameHeader {
            sequence: self.next,
            settled: self.durable,
            earliest: self.span.earliest,
            latest: self.span.latest,
            ..FrameHeader::default()
        };
        // [`Compression::WherePays`] packs every frame that is not full, because that delays nothing. It packs full frames
        // only while they wait for a slow disk: if the disk is idle, packing would delay them.
        let pack = match self.options.pack {
            Compression::Never => false,
            Compression::Always => true,
            Compression::WherePays => {
                let backlog = self.under_way > 0
                    && self.waiting.bytes.len() >= self.options.waiting_bytes / 4;
                (backlog && !self.quick) || self.records.len() < self.options.frame_bytes
            }
        };
        let before = self.waiting.bytes.len();
        open.sealer
            .seal(&self.records, head, pack, &mut self.waiting.bytes);
        let offset = open.size;
        open.size += (self.waiting.bytes.len() - before) as u64;

        let CommitTimeRange { earliest, latest } = self.span;
        let contents = std::mem::take(&mut self.contents);
        open.index.has_clock_step |= earliest != 0 && went_back(self.state.latest, earliest);
        if !contents.is_eventful {
            open.index.add(QuietStretch {
                frames: self.next..self.next + 1,
                bytes: offset..open.size,
                heartbeats: contents.heartbeats,
                earliest,
                latest,
                has_pages: contents.has_pages,
            });
        }

        self.records.clear();
        self.records.shrink_to(2 * self.options.frame_bytes);
        self.span = CommitTimeRange::default();
        self.next += 1;
    }
}

/// Fails if a change of `batch` is too large for a frame, or comes after the end of its partition.
fn fits(batch: &ChangeBatch) -> Result<()> {
    let partition = &batch.partition;
    if batch.is_open() && *batch.upto() == Position::End {
        return Err(Error::bug(format!(
            "cannot write to the journal: {partition} has a change after its end"
        )));
    }
    let most = RECORDS_MAX / 2;
    if batch.bytes() <= most
        || batch
            .rows()
            .all(|row| row.key.len() + row.body.len() + row.from.map_or(0, <[u8]>::len) <= most)
    {
        return Ok(());
    }
    let mib = most >> 20;
    Err(Error::rejected(format!(
        "cannot write to the journal: a change of {partition} is larger than {mib} MiB"
    )))
}
