//! Reads a journal: returns what was written, in the same order. `seek` finds where reading begins.
//!
//! Invariant: a reader returns a record only if the record's frame and all frames read before it are undamaged. The
//! reader also checks that no frame is missing, and that each segment continues the previous segment. Damaged or
//! missing data causes an error that names the segment and the offset. Every later call returns the same error. At a
//! torn tail (a write that a crash cut short), the reader stops and reports the torn tail.
//!
//! A reader needs memory for one frame as it is on the disk, one unpacked frame, and the caller's batch. A large run
//! comes in pieces.

use std::sync::Arc;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{ChangeBatch, Checkpoint, PartitionId, Position, SourceTable};

use crate::durable_offset::DurableOffset;
use crate::frame_encryption::JournalKeyring;
use crate::header_format::{SegmentSalt, segment_name};
use crate::journal_disk::JournalDisk;
use crate::journal_records::{
    ChangeRunDecoder, JournalEventRecord, JournalRecord, JournalState, SegmentTableRegistry, {self},
};
use crate::segment_index::{QuietStretch, SegmentIndex};
use crate::segment_reader::{
    SegmentReadResult, SegmentReader, damaged, missing, outrun, segment_size, segments,
};

/// LIMIT: after a large frame, the buffer is shrunk again to this many bytes.
const KEEP: usize = 1 << 20;

/// The end of a journal where a crash interrupted a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornJournalTail {
    /// The name of the segment's file.
    pub segment: String,
    /// The offset at which the segment's last sound frame ends.
    pub at: u64,
    /// The size of the incomplete write: how many bytes follow the last sound frame.
    pub bytes: u64,
}

impl TornJournalTail {
    /// Turns the torn tail into a Corrupt error. Use it if frames after this point were already durable.
    pub(crate) fn into_error(self) -> Error {
        let Self { segment, at, .. } = self;
        Error::corrupt(format!(
            "cannot read the journal: segment {segment} is truncated at byte {at}, before frames that were already \
             durable"
        ))
    }
}

/// What [`JournalReader::next`] has read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JournalReadOutcome {
    /// The reader has filled the caller's batch with changes: all or a part of a batch that was appended.
    Run,
    /// The reader has filled the caller's batch with rows of the snapshot with this number.
    Page(u64),
    /// An event that readers must know about, such as a gap.
    Note(JournalEventRecord),
    /// The reader has reached the current end of the journal.
    End,
    /// There is nothing more to read, and the last write is incomplete. This happens only if the reader goes beyond the
    /// last durable frame ([`super::JournalWriter::durable`]).
    Torn(TornJournalTail),
}

/// The saved state of a reader between two frames. A new reader can continue from it.
#[derive(Clone)]
pub(crate) struct JournalReaderBookmark {
    /// The sequence of the segment's first frame.
    first: u64,
    at: u64,
    next: u64,
    link: Option<(SegmentSalt, String)>,
    tables: SegmentTableRegistry,
    pub(crate) state: JournalState,
}

/// Reads a journal, even while a writer appends to it.
pub struct JournalReader {
    pub(crate) disk: Arc<dyn JournalDisk>,
    pub(crate) keys: JournalKeyring,
    pub(crate) segment: Option<SegmentReader>,
    /// The salt and the lineage of the previous segment.
    link: Option<(SegmentSalt, String)>,
    tables: SegmentTableRegistry,
    /// The offset at which the frame in `records` begins in its segment.
    frame: u64,
    pub(crate) records: Vec<u8>,
    /// How many bytes of `records` were read.
    used: usize,
    /// The offset in `records` at which the last returned record begins.
    record: usize,
    run: Option<ChangeRunDecoder>,
    /// The partition of the last returned run, and that partition's position before the run. `rewind` restores it.
    before: Option<(PartitionId, Option<Position>)>,
    /// Whether the next record is the first one of a segment.
    begins: bool,
    /// The sequence of the next frame.
    next: u64,
    pub(crate) state: JournalState,
    /// The checkpoint from which the consumer resumed. The first run of each partition must continue from there. `None`
    /// if the checkpoint is unknown, or after a gap.
    pub(crate) from: Option<Checkpoint>,
    /// The error for the damage that was found. Every later call returns it again.
    sticky_error: Option<String>,
    /// The segments, as they were last listed.
    listed: Vec<u64>,
    /// The index of the current segment, once that was looked for.
    index: Option<SegmentIndex>,
    /// Whether frames of the current segment were skipped, so that the positions in `state` may be behind.
    has_skipped: bool,
}

impl JournalReader {
    /// Creates a reader at the beginning of the segment whose first frame is `first`.
    pub(crate) fn at_segment(disk: Arc<dyn JournalDisk>, keys: JournalKeyring, first: u64) -> Self {
        Self {
            disk,
            keys,
            segment: None,
            link: None,
            tables: SegmentTableRegistry::default(),
            frame: 0,
            records: Vec::new(),
            used: 0,
            record: 0,
            run: None,
            before: None,
            begins: false,
            next: first,
            state: JournalState::default(),
            from: None,
            sticky_error: None,
            listed: Vec::new(),
            index: None,
            has_skipped: false,
        }
    }

    /// Returns the state of this reader, for [`JournalReader::resume`]. Returns `None` if the reader is not between two
    /// frames.
    pub(crate) fn resume_point(&self) -> Option<JournalReaderBookmark> {
        let segment = self
            .segment
            .as_ref()
            .filter(|_| self.is_idle() && !self.begins && self.sticky_error.is_none())?;
        Some(JournalReaderBookmark {
            first: segment.head().first,
            at: segment.at(),
            next: self.next,
            link: self.link.clone(),
            tables: self.tables.clone(),
            state: self.state.clone(),
        })
    }

    /// Creates a reader that continues at `point`, where an earlier reader stopped.
    ///
    /// # Errors
    /// As [`JournalReader::next`]; PositionLost, when retention removed the segment.
    pub(crate) fn resume(
        disk: Arc<dyn JournalDisk>,
        keys: JournalKeyring,
        point: &JournalReaderBookmark,
    ) -> Result<Self> {
        let name = segment_name(point.first);
        let Some(mut segment) = SegmentReader::open(&*disk, point.first, Some(&keys))? else {
            return Err(damaged(&name, 0, "its header is incomplete"));
        };
        segment.go_to(point.at, point.next);
        let link = point.link.clone();
        let tables = point.tables.clone();
        let state = point.state.clone();
        let reader = Self::at_segment(disk, keys, point.next);
        Ok(Self {
            segment: Some(segment),
            link,
            tables,
            state,
            ..reader
        })
    }

    /// Returns, for each partition, the position after the last returned change. If no change of a partition was
    /// returned yet, the partition has the position at which reading began.
    pub fn reached(&self) -> &Checkpoint {
        &self.state.reached
    }

    /// Returns the tables that the current segment has defined so far.
    pub(crate) fn tables(&self) -> &[Arc<SourceTable>] {
        self.tables.all()
    }

    /// Returns the sequence of the last frame that was read. Before the first read, this is one less than the sequence
    /// of the starting frame.
    pub fn sequence(&self) -> u64 {
        self.next - 1
    }

    /// Returns the sequence of the first frame that still has unread records. A [`super::JournalReaderCursor`] saves
    /// this sequence, so that reading can continue after a restart.
    pub fn needs(&self) -> u64 {
        if self.is_idle() {
            self.next
        } else {
            self.next - 1
        }
    }

    fn is_idle(&self) -> bool {
        self.run.is_none() && self.used == self.records.len()
    }

    /// Returns the sequence of the last durable frame, which the writer records in the mark file. A reader in another
    /// process may read up to that frame. Without a mark file, returns `u64::MAX`: the reader may read everything, but
    /// the last write may be incomplete.
    pub fn settled(disk: &dyn JournalDisk) -> u64 {
        // Read the file twice if necessary: the writer may be overwriting it.
        DurableOffset::read(disk)
            .or_else(|| DurableOffset::read(disk))
            .map_or(u64::MAX, |durable_offset| durable_offset.sequence)
    }

    /// Reads the next run or page into the empty `batch`, or returns a note or the end. If a run or page is larger than
    /// `fill` bytes, it comes in pieces of about that size. Reads no frame after `through`. For `through`, pass
    /// [`super::JournalWriter::durable`] in the writer's process, and [`JournalReader::settled`] in any other process.
    ///
    /// # Errors
    /// Corrupt, with segment, offset and sequence, when data is damaged or missing. The batch is then useless, and each
    /// later call fails again. PositionLost, when retention removed the next frame. A reader from
    /// `JournalReader::at_checkpoint` also returns PositionLost when a partition does not continue from the consumer's
    /// checkpoint.
    pub fn next(
        &mut self,
        batch: &mut ChangeBatch,
        fill: usize,
        through: u64,
    ) -> Result<JournalReadOutcome> {
        if let Some(sticky_error) = &self.sticky_error {
            return Err(Error::corrupt(sticky_error.clone()));
        }
        let fetched = self.step(batch, fill, through);
        if let Err(error) = &fetched
            && error.kind() == ErrorKind::Corrupt
            && !self.is_idle()
        {
            self.sticky_error = Some(error.to_string());
        }
        fetched
    }

    fn step(
        &mut self,
        batch: &mut ChangeBatch,
        fill: usize,
        through: u64,
    ) -> Result<JournalReadOutcome> {
        // The initial seek may have read one frame further than `through`.
        if !self.is_idle() && self.sequence() > through {
            return Ok(JournalReadOutcome::End);
        }
        loop {
            if let Some(mut run) = self.run.take() {
                let done = run.fill(&self.records, &mut self.used, &self.tables, batch, fill);
                let done = done.map_err(|error| self.with_location(error))?;
                let snapshot = run.snapshot;
                if snapshot.is_none() {
                    self.state.reached.advance(&run.partition, &run.base);
                }
                self.run = (!done).then_some(run);
                return Ok(snapshot.map_or(JournalReadOutcome::Run, JournalReadOutcome::Page));
            }
            if self.used < self.records.len() {
                self.record = self.used;
                if let Some(note) = self.take()? {
                    return Ok(JournalReadOutcome::Note(note));
                }
                continue;
            }
            if self.next > through {
                return Ok(JournalReadOutcome::End);
            }
            if let Some(end) = self.advance()? {
                return Ok(end);
            }
        }
    }

    /// Skips the heartbeats that come next, if an index knows them and `is_needless` agrees. Call it before each
    /// [`JournalReader::next`]. Afterwards [`JournalReader::reached`] may be behind, until the segment ends.
    pub fn skip_heartbeats(
        &mut self,
        through: u64,
        is_needless: impl FnOnce(&QuietStretch) -> bool,
    ) -> Option<QuietStretch> {
        if !self.is_idle() {
            return None;
        }

        let segment = self.segment.as_mut()?;
        let index = self.index.get_or_insert_with(|| {
            let next = self.listed.iter().find(|first| **first >= self.next);
            next.and_then(|next| SegmentIndex::before(&*self.disk, &self.keys, *next))
                .unwrap_or_default()
        });
        let found = index
            .stretches
            .binary_search_by_key(&self.next, |stretch| stretch.frames.start)
            .ok()?;
        let stretch = &index.stretches[found];
        let fits = stretch.bytes.start == segment.at()
            && (self.next + 1..=through).contains(&stretch.frames.end);
        if !fits || !is_needless(stretch) {
            return None;
        }

        segment.go_to(stretch.bytes.end, stretch.frames.end);
        self.next = stretch.frames.end;
        self.state.latest = self.state.latest.max(stretch.latest);
        self.has_skipped = true;
        Some(stretch.clone())
    }

    /// Goes back to the beginning of the last returned record, so that the next call returns it again.
    pub(crate) fn rewind(&mut self) {
        self.used = self.record;
        self.run = None;
        if let Some((partition, position)) = self.before.take() {
            self.state.reached.retain(|known| *known != partition);
            if let Some(position) = position {
                self.state.reached.advance(&partition, &position);
            }
        }
    }

    /// Returns the state of the journal at the beginning of the segment where this reader is, or `None` if the segment
    /// has no sound frame yet.
    pub(crate) fn initial_state(mut self) -> Result<Option<JournalState>> {
        if self.advance()?.is_some() {
            return Ok(None);
        }
        match self.decode()? {
            JournalRecord::State(state) => Ok(Some(state)),
            _ => Err(self.damage("a record of this type is not allowed here")),
        }
    }

    /// Returns where reading stopped: the segment's first sequence, the offset at which its last sound frame ends, and
    /// that frame's sequence.
    pub(crate) fn stopped_at(&self) -> (u64, u64, u64) {
        match &self.segment {
            None => (self.next, 0, self.next - 1),
            Some(segment) if self.sticky_error.is_some() => {
                (segment.head().first, self.frame, self.next - 2)
            }
            Some(segment) => (segment.head().first, segment.at(), self.next - 1),
        }
    }

    /// Returns the folder of the journal.
    pub fn disk(&self) -> &Arc<dyn JournalDisk> {
        &self.disk
    }

    /// Returns the keys with which the journal is read.
    pub fn keys(&self) -> &JournalKeyring {
        &self.keys
    }

    /// Returns the newest snapshot that is complete at the reader's position.
    pub fn last_whole_snapshot(&self) -> Option<crate::JournalSnapshot> {
        self.state.whole().last().copied()
    }

    /// Returns the salt of the segment that holds the last frame. Ignores an empty segment: a writer may replace it.
    pub fn salt(&self) -> SegmentSalt {
        let before = self.link.as_ref().map(|(salt, _)| *salt);
        let own = self
            .segment
            .as_ref()
            .map(SegmentReader::head)
            .filter(|head| head.first < self.next);
        own.map(|head| head.salt).or(before).unwrap_or_default()
    }

    fn decode(&mut self) -> Result<JournalRecord> {
        journal_records::decode(&self.records, &mut self.used, &mut self.tables)
            .map_err(|error| self.with_location(error))
    }

    fn take(&mut self) -> Result<Option<JournalEventRecord>> {
        match (self.decode()?, std::mem::take(&mut self.begins)) {
            (JournalRecord::State(state), true) => {
                let has_skipped = std::mem::take(&mut self.has_skipped);
                if self.link.is_some() && !has_skipped && state.reached != self.state.reached {
                    return Err(self.damage(
                        "the segment does not begin at the positions where the previous one ended",
                    ));
                }
                // `advance` has already counted the commit times of this frame. Keep the later time.
                let latest = state.latest.max(self.state.latest);
                self.state = JournalState { latest, ..state };
                Ok(None)
            }
            (JournalRecord::State(_), false) | (_, true) => {
                Err(self.damage("a record of this type is not allowed here"))
            }
            (JournalRecord::Index(_), false) => Ok(None),
            (JournalRecord::Run(run), false) => {
                self.check_continuity(&run)?;
                let known = &self.state.reached;
                let at = known
                    .names(&run.partition)
                    .then(|| known.get(&run.partition).clone());
                self.before = run.snapshot.is_none().then(|| (run.partition.clone(), at));
                self.run = Some(run);
                Ok(None)
            }
            (JournalRecord::Note(note), false) => {
                self.before = None;
                self.state.apply(&note, self.next - 1);
                let (JournalEventRecord::Gap { lost, .. }, Some(from)) = (&note, &self.from) else {
                    return Ok(Some(note));
                };
                if lost.iter().all(|(partition, at)| from.get(partition) > at) {
                    // The consumer is past the gap already.
                    return Ok(None);
                }
                self.from = None;
                Ok(Some(note))
            }
        }
    }

    /// Fails if changes are missing between `run` and the earlier changes of its partition.
    fn check_continuity(&mut self, run: &ChangeRunDecoder) -> Result<()> {
        if run.snapshot.is_some() || self.has_skipped {
            return Ok(());
        }
        let partition = &run.partition;
        let base = &run.base;
        if self.state.reached.names(partition) {
            let at = self.state.reached.get(partition);
            if base <= at {
                return Ok(());
            }
            let text = format!(
                "changes of {partition} between {at} and {base} are missing, and no gap is recorded"
            );
            return Err(self.damage(&text));
        }
        match &self.from {
            Some(from) if base > from.get(partition) => {
                let at = from.get(partition);
                self.used = self.record;
                Err(Error::position_lost(format!(
                    "cannot read the journal from {partition} {at}: the journal holds only the changes after {base}"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Adds the segment, offset and sequence of the current frame to an error.
    fn with_location(&self, error: Error) -> Error {
        let name = self.segment.as_ref().map_or("", SegmentReader::name);
        error.during(format!(
            "read journal segment {name} at byte {}, frame {}",
            self.frame,
            self.sequence()
        ))
    }

    fn damage(&self, what: &str) -> Error {
        self.with_location(Error::corrupt(what))
    }

    /// Reads the next frame into `records`, and returns `None`. If there is no further frame, returns how the journal
    /// ends.
    fn advance(&mut self) -> Result<Option<JournalReadOutcome>> {
        self.records.clear();
        self.records.shrink_to(KEEP);
        self.used = 0;
        loop {
            let Some(segment) = &mut self.segment else {
                if let Some(end) = self.enter()? {
                    return Ok(Some(end));
                }
                continue;
            };
            let at = segment.at();
            let following = self
                .listed
                .partition_point(|first| *first <= segment.head().first);
            // To list a week's segments at the end of each would take longer than the search itself.
            let found = if self.listed.get(following) == Some(&self.next) && segment.is_read() {
                Ok(SegmentReadResult::Next)
            } else {
                segment.next(&*self.disk, &mut self.records)
            };
            match found {
                Ok(SegmentReadResult::Frame(head)) => {
                    self.frame = at;
                    self.next += 1;
                    self.state.latest = self.state.latest.max(head.latest);
                    return Ok(None);
                }
                Ok(SegmentReadResult::Torn(bytes)) => {
                    self.records.clear();
                    return Ok(Some(JournalReadOutcome::Torn(TornJournalTail {
                        segment: segment.name().to_owned(),
                        at,
                        bytes,
                    })));
                }
                Ok(SegmentReadResult::End) => return Ok(Some(JournalReadOutcome::End)),
                Ok(SegmentReadResult::Next) => {
                    self.link = Some((segment.head().salt, segment.head().lineage.clone()));
                    self.segment = None;
                }
                Err(error) => {
                    self.records.clear();
                    return Err(error);
                }
            }
        }
    }

    /// Opens the segment that begins with the next frame, and returns `None`. If there is no such segment, returns how
    /// the journal ends.
    fn enter(&mut self) -> Result<Option<JournalReadOutcome>> {
        // Read the mark file before listing the segments. Then the list certainly has the segment that the mark file
        // names.
        let settled =
            DurableOffset::read(&*self.disk).map_or(0, |durable_offset| durable_offset.sequence);
        let next = self.next;
        // A writer may replace its last segment, and retention shows when one is opened.
        if !self.listed.contains(&next) || self.listed.last() == Some(&next) {
            self.listed = segments(&*self.disk)?;
        }

        let all = &self.listed;
        if !all.contains(&next) {
            return match all.iter().find(|first| **first > next) {
                Some(first) if *first == all[0] && self.link.is_some() => Err(outrun(next)),
                Some(first) => Err(missing(next, first - 1)),
                None if settled >= next => Err(missing(next, settled)),
                None => Ok(Some(JournalReadOutcome::End)),
            };
        }
        self.tables = SegmentTableRegistry::default();
        self.begins = true;
        self.index = None;
        let name = segment_name(next);
        let Some(segment) = SegmentReader::open(&*self.disk, next, Some(&self.keys))? else {
            let settled = DurableOffset::read(&*self.disk)
                .map_or(0, |durable_offset| durable_offset.sequence);
            if settled >= next || segments(&*self.disk)?.last() != Some(&next) {
                return Err(damaged(&name, 0, "its header is incomplete"));
            }
            let bytes = segment_size(&*self.disk, next)?;
            return Ok(Some(JournalReadOutcome::Torn(TornJournalTail {
                segment: name,
                at: 0,
                bytes,
            })));
        };
        if let Some((salt, lineage)) = &self.link
            && (segment.head().previous != *salt || segment.head().lineage != *lineage)
        {
            return Err(damaged(
                &name,
                0,
                "it is not the segment that was written after the previous one",
            ));
        }
        self.segment = Some(segment);
        Ok(None)
    }
}
