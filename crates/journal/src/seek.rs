//! Positions a reader in a journal: by sequence, position, checkpoint or time.
//!
//! There is no index file that could be out of date: a seek uses the segments themselves. A segment is named by its
//! first frame's sequence. The first record of each segment holds the position of each partition and the latest commit
//! time so far. Frames hold their times unencrypted. Invariant: if the target does not exist, a seek fails and never
//! falls back to the beginning or the end.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, Checkpoint, PartitionId, Position, UnixMicros};

use crate::frame_encryption::JournalKeyring;
use crate::journal_disk::JournalDisk;
use crate::journal_reader::{JournalReadOutcome, JournalReader, JournalReaderBookmark};
use crate::journal_records::{JournalEventRecord, JournalState};
use crate::record_codec::JournalSnapshot;
use crate::segment_reader::{SegmentReadResult, SegmentReader, segments};

/// LIMIT: about how many bytes of changes are read at a time.
const FILL: usize = 256 << 10;

impl JournalReader {
    /// Creates a reader that begins at the frame `sequence`. The very first frame has sequence 1.
    ///
    /// # Errors
    /// PositionLost, when the frame was removed or is not written yet; Corrupt, when anything on the way to it is
    /// damaged.
    pub fn at_sequence(
        disk: Arc<dyn JournalDisk>,
        keys: JournalKeyring,
        sequence: u64,
    ) -> Result<Self> {
        let all = segments(&*disk)?;
        let first = all.iter().rev().find(|first| **first <= sequence);
        let lost = |why: String| {
            Error::position_lost(why).during(format!("read the journal from frame {sequence}"))
        };
        if let (None, Some(oldest)) = (first, all.first()) {
            return Err(lost(format!("the journal begins at frame {oldest}")));
        }
        let mut reader = Self::at_segment(disk, keys, first.copied().unwrap_or(1));
        reader.skip_until(sequence.saturating_sub(1), |_, _| false)?;
        if reader.sequence() + 1 < sequence {
            return Err(lost(format!(
                "the journal ends at frame {}",
                reader.sequence()
            )));
        }
        Ok(reader)
    }

    /// Creates a reader that begins at the oldest frame that is left.
    ///
    /// # Errors
    /// Config, when the folder cannot be read.
    pub fn at_beginning(disk: Arc<dyn JournalDisk>, keys: JournalKeyring) -> Result<Self> {
        let first = segments(&*disk)?.first().copied().unwrap_or(1);
        Ok(Self::at_segment(disk, keys, first))
    }

    /// Creates a reader that begins at the first run (consecutive changes) of `partition` that reaches beyond
    /// `position`. The reader returns the whole run, even the changes before the position.
    ///
    /// # Errors
    /// PositionLost, when the journal does not hold what follows the position; Corrupt, when anything on the way to it
    /// is damaged.
    pub fn at_position(
        disk: Arc<dyn JournalDisk>,
        keys: JournalKeyring,
        partition: &PartitionId,
        position: &Position,
    ) -> Result<Self> {
        let lost = || {
            Error::position_lost(format!(
                "cannot read the journal from {partition} {position}: the changes after that position are missing"
            ))
        };
        let all = segments(&*disk)?;
        // Positions only grow. So search the last segment that begins at or before `position`.
        for first in all.iter().rev() {
            let reaches_back = state_at_segment(&disk, &keys, *first)?.is_some_and(|state| {
                state.reached.names(partition) && state.reached.get(partition) <= position
            });
            if !reaches_back && *first != all[0] {
                continue;
            }
            let mut reader = Self::at_segment(disk, keys, *first);
            let mut base = None;
            reader.skip_until(u64::MAX, |fetched, run| {
                let found = *fetched == JournalReadOutcome::Run
                    && run.partition == *partition
                    && run.reached() > *position;
                if found {
                    base = Some(run.base().clone());
                }
                found
            })?;
            let is_continuous = match base {
                Some(base) => base <= *position,
                // Nothing comes after the position, so it must be the end of the journal.
                None => {
                    reader.reached().names(partition) && reader.reached().get(partition) == position
                }
            };
            return if is_continuous {
                Ok(reader)
            } else {
                Err(lost())
            };
        }
        Err(lost())
    }

    /// Creates a reader that resumes after a consumer's checkpoint `from`, like
    /// [`driftless_core::source::Source::tail`]. The reader starts at the first run (consecutive changes) with a change
    /// that the consumer may lack. So it may return duplicates, which the consumer must drop, as a lane does. If `from`
    /// does not name a partition, the journal must hold that partition from its start. The reader ignores the engine's
    /// own partitions in `from`, whose names begin with `!`.
    ///
    /// # Errors
    /// PositionLost, when the journal does not reach back to `from`, or ends before it; Corrupt, when anything on the
    /// way there is damaged.
    pub fn at_checkpoint(
        disk: Arc<dyn JournalDisk>,
        keys: JournalKeyring,
        from: &Checkpoint,
    ) -> Result<Self> {
        let from = from.tail();
        let lost = |what: &str| {
            Error::position_lost(format!("cannot read the journal from {from}: {what}"))
        };
        let end = end_of(&disk, &keys)?.reached;
        let beyond = |(partition, position): &(&PartitionId, &Position)| {
            let forgotten = **position == Position::End && !end.names(partition);
            !forgotten && end.get(partition) < *position
        };
        if let Some((partition, position)) = from.iter().find(beyond) {
            return Err(lost(&format!(
                "the journal does not reach {partition} {position}"
            )));
        }
        for first in segments(&*disk)?.into_iter().rev() {
            let Some(state) = state_at_segment(&disk, &keys, first)? else {
                continue;
            };
            let begin = if state.reached.is_empty() {
                continued_at(&disk, &keys, first)
            } else {
                state.reached
            };
            if begins_too_late(&begin, &from, &end) {
                continue;
            }
            let mut reader = Self::at_segment(disk, keys, first);
            reader.skip_consumed_runs(&from)?;
            return Ok(reader);
        }
        Err(lost("the journal begins after that checkpoint"))
    }

    /// Creates a reader that resumes after a consumer's checkpoint `from`. `point` is where this consumer stopped
    /// reading earlier. The search starts there to save time, unless `point` is after `from`.
    ///
    /// # Errors
    /// As [`JournalReader::at_checkpoint`].
    pub(crate) fn at_checkpoint_near(
        disk: Arc<dyn JournalDisk>,
        keys: JournalKeyring,
        from: &Checkpoint,
        point: Option<&JournalReaderBookmark>,
    ) -> Result<Self> {
        if let Some(point) =
            point.filter(|point| point.state.reached.iter().all(|(p, at)| at <= from.get(p)))
            && let Ok(mut reader) = Self::resume(Arc::clone(&disk), keys.clone(), point)
            && reader.skip_consumed_runs(from).is_ok()
        {
            return Ok(reader);
        }
        loop {
            // During the search, retention may remove a segment that this consumer does not need. Then search again.
            let oldest = segments(&*disk)?.first().copied();
            let found = Self::at_checkpoint(Arc::clone(&disk), keys.clone(), from);
            if found.is_ok() || segments(&*disk)?.first().copied() == oldest {
                return found;
            }
        }
    }

    /// Skips the runs that a consumer with the checkpoint `from` already has.
    fn skip_consumed_runs(&mut self, from: &Checkpoint) -> Result<()> {
        self.from = Some(from.clone());
        self.skip_until(u64::MAX, |fetched, run| match fetched {
            JournalReadOutcome::Run => !has_consumed(from, run),
            JournalReadOutcome::Note(JournalEventRecord::Continued { at, .. }) => at.covers(from),
            JournalReadOutcome::Note(note) => matches!(note, JournalEventRecord::Gap { .. }),
            _ => false,
        })?;
        Ok(())
    }

    /// Creates a reader that begins at the first frame with a change that was committed at `time` or later. All changes
    /// before that frame are older.
    ///
    /// # Errors
    /// PositionLost, when such a change may have been removed; Corrupt, when anything on the way to it is damaged.
    pub fn at_time(
        disk: Arc<dyn JournalDisk>,
        keys: JournalKeyring,
        time: UnixMicros,
    ) -> Result<Self> {
        let all = segments_until(&disk, &keys, time)?;
        for first in all.iter().rev() {
            let Some(state) = state_at_segment(&disk, &keys, *first)? else {
                continue;
            };
            if state.latest >= time {
                if *first == all[0] {
                    let text = format!(
                        "cannot find that time: the journal may begin later, at frame {first}"
                    );
                    return Err(Error::position_lost(text));
                }
                continue;
            }
            let Some(mut segment) = SegmentReader::open(&*disk, *first, None)? else {
                continue;
            };
            let mut sequence = *first;
            while let SegmentReadResult::Frame(head) = segment.skim(&*disk)? {
                if head.latest >= time {
                    break;
                }
                sequence = head.sequence + 1;
            }
            return Self::at_sequence(disk, keys, sequence);
        }
        Self::at_beginning(disk, keys)
    }

    /// Moves the reader to the first record that `wanted` accepts, so that the next read returns this record. On
    /// success, returns `None`. If no record matches up to the frame `through` or the journal's end, returns
    /// [`JournalReadOutcome::End`] or [`JournalReadOutcome::Torn`].
    pub fn skip_until(
        &mut self,
        through: u64,
        mut wanted: impl FnMut(&JournalReadOutcome, &ChangeBatch) -> bool,
    ) -> Result<Option<JournalReadOutcome>> {
        loop {
            let mut batch = ChangeBatch::unpooled();
            match self.next(&mut batch, usize::MAX, through)? {
                end @ (JournalReadOutcome::End | JournalReadOutcome::Torn(_)) => {
                    return Ok(Some(end));
                }
                fetched if wanted(&fetched, &batch) => {
                    self.rewind();
                    return Ok(None);
                }
                _ => {}
            }
        }
    }
}

/// Returns whether a segment begins after a consumer's checkpoint `from`, so that a start there would skip changes.
/// `reached` is the checkpoint at the segment's start, and `end` the checkpoint at the journal's end. An ended
/// partition does not count if both `from` and `end` have forgotten it. That is safe, because the journal forgets a
/// partition only when no frame mentions it any more.
fn begins_too_late(reached: &Checkpoint, from: &Checkpoint, end: &Checkpoint) -> bool {
    reached.iter().any(|(partition, position)| {
        let is_forgotten =
            *position == Position::End && !from.names(partition) && !end.names(partition);
        position > from.get(partition) && !is_forgotten
    })
}

/// Returns whether the consumer's checkpoint `from` certainly covers all changes in `run`.
fn has_consumed(from: &Checkpoint, run: &ChangeBatch) -> bool {
    let at = from.get(&run.partition);
    let end = run.reached();
    // Within an open transaction, only positions with the same boundary can be compared.
    from.names(&run.partition) && end <= *at && (!run.is_open() || end.boundary() == at.boundary())
}

/// Returns the state of the journal where the segment `first` begins, or `None` if that segment has no sound frame yet.
pub(crate) fn state_at_segment(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
    first: u64,
) -> Result<Option<JournalState>> {
    JournalReader::at_segment(Arc::clone(disk), keys.clone(), first).initial_state()
}

/// Returns the segments, without most of those that begin after a commit later than `time`. The oldest one stays.
pub(crate) fn segments_until(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
    time: UnixMicros,
) -> Result<Vec<u64>> {
    let mut all = segments(&**disk)?;
    let is_later = |first: &u64| matches!(state_at_segment(disk, keys, *first), Ok(Some(state)) if state.latest > time);
    let end = all.partition_point(|first| !is_later(first));
    // A damaged segment may have misled the search.
    if all.get(end).is_some_and(is_later) {
        all.truncate(end.max(1));
    }
    Ok(all)
}

/// Returns the positions at which the segment `first` continues the one before its gap; none if it does not. The reader
/// that follows reports damage.
pub(crate) fn continued_at(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
    first: u64,
) -> Checkpoint {
    match JournalReader::at_segment(Arc::clone(disk), keys.clone(), first).next(
        &mut ChangeBatch::unpooled(),
        1,
        u64::MAX,
    ) {
        Ok(JournalReadOutcome::Note(JournalEventRecord::Continued { at, .. })) => at,
        _ => Checkpoint::default(),
    }
}

/// Returns the state at the journal's end, from the newest segment that holds frames.
fn end_of(disk: &Arc<dyn JournalDisk>, keys: &JournalKeyring) -> Result<JournalState> {
    for first in segments(&**disk)?.into_iter().rev().take(2) {
        let mut reader = JournalReader::at_segment(Arc::clone(disk), keys.clone(), first);
        reader.skip_until(u64::MAX, |_, _| false)?;
        if reader.sequence() >= first {
            return Ok(reader.state);
        }
    }
    Ok(JournalState::default())
}

/// Returns the complete snapshots that the journal holds, oldest first.
///
/// # Errors
/// Corrupt, when the newest segment is damaged.
pub fn snapshots(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
) -> Result<Vec<JournalSnapshot>> {
    let oldest = segments(&**disk)?.first().copied().unwrap_or(1);
    let state = end_of(disk, keys)?;
    Ok(state
        .whole()
        .filter(|snapshot| snapshot.began >= oldest)
        .copied()
        .collect())
}

/// Two positions of a partition with no resume point between them. The journal recorded the earlier position, and a
/// consumer's checkpoint has the later position. The fields are: partition, the journal's position, the consumer's
/// position.
///
/// They are equivalent, unless the source gives several commits as one transaction. Then the later lies within it.
pub type PositionAlias = (PartitionId, Position, Position);

/// Returns a [`PositionAlias`] for each position in `from` that the journal lacks. This happens if the consumer once
/// read the source directly: between transactions, a source may report different positions to each reader. The search
/// stops at the first resume point after each position, or at the latest after the frame `through`.
///
/// # Errors
/// As `JournalReader::at_checkpoint`.
pub fn aliases(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
    from: &Checkpoint,
    through: u64,
) -> Result<Vec<PositionAlias>> {
    let boundary = |position: &Position| position.boundary().map(Position::at);
    let mut open: Vec<(PartitionId, Position, Option<Position>)> = Vec::new();
    for (partition, position) in from.iter().filter(|(partition, _)| !partition.is_engine()) {
        // `Start` and `End` need no alias: nothing lies before `Start` or after `End`.
        if let (Position::At { .. }, Some(at)) = (position, boundary(position)) {
            open.push((partition.clone(), at, None));
        }
    }
    let mut found = Vec::new();
    let mut reader = JournalReader::at_checkpoint(Arc::clone(disk), keys.clone(), from)?;
    while !open.is_empty() {
        let mut batch = ChangeBatch::unpooled();
        match reader.next(&mut batch, FILL, through)? {
            JournalReadOutcome::Run => {}
            JournalReadOutcome::End | JournalReadOutcome::Torn(_) => break,
            JournalReadOutcome::Page(_) | JournalReadOutcome::Note(_) => continue,
        }
        let Some(index) = open
            .iter()
            .position(|(partition, ..)| *partition == batch.partition)
        else {
            continue;
        };
        let (_, at, before) = &mut open[index];
        before.get_or_insert(boundary(batch.base()).unwrap_or(Position::Start));
        let passed = batch
            .resume_points()
            .partition_point(|point| point.upto <= *at);
        if let Some(point) = passed
            .checked_sub(1)
            .map(|last| &batch.resume_points()[last])
        {
            *before = Some(point.upto.clone());
        }
        if passed < batch.resume_points().len() {
            let (partition, at, before) = open.swap_remove(index);
            found.extend(
                before
                    .filter(|before| *before < at)
                    .map(|before| (partition, before, at)),
            );
        }
    }
    Ok(found)
}

/// Returns whether the journal has no gap between the frames `from` and `through`, so that a restore can replay the
/// changes between them.
///
/// # Errors
/// Corrupt, when the beginning of a segment is damaged; Config, when the folder cannot be read.
pub fn unbroken(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
    from: u64,
    through: u64,
) -> Result<bool> {
    let all = segments(&**disk)?;
    let begin = all
        .partition_point(|first| *first <= from)
        .saturating_sub(1);
    let mut before = Checkpoint::default();
    // A gap ends its segment, and the next segment begins without the lost partitions.
    for first in all[begin..].iter().take_while(|first| **first <= through) {
        let Some(state) = state_at_segment(disk, keys, *first)? else {
            continue;
        };
        if has_lost_partition(&before, &state.reached) {
            return Ok(false);
        }
        before = state.reached;
    }
    Ok(true)
}

/// Returns whether a gap lies between two segments that begin with the positions `before` and `after`. An ended
/// partition may be missing because the journal has forgotten it. That is no gap.
pub(crate) fn has_lost_partition(before: &Checkpoint, after: &Checkpoint) -> bool {
    before
        .iter()
        .any(|(partition, at)| *at != Position::End && !after.names(partition))
}

/// Returns the position of each partition at the journal's end.
///
/// # Errors
/// Corrupt, when the newest segment is damaged.
pub fn reached(disk: &Arc<dyn JournalDisk>, keys: &JournalKeyring) -> Result<Checkpoint> {
    Ok(end_of(disk, keys)?.reached)
}
