//! Retention: limits a journal by size and age, and never silently removes what is still needed.
//!
//! Invariant: retention removes whole segments, one at a time, the oldest first. So the remaining segments are
//! contiguous. Retention keeps what registered readers need. Retention also keeps a snapshot old enough to restore any
//! instant within the age limit. If the journal is too large, retention keeps the newest snapshot instead.
//! [`RetentionReport`] reports which readers and snapshots need segments beyond the limits. A reader is *outrun* when
//! retention removes frames that the reader needs. That happens only if [`JournalRetention::outrun`] allows it.
//! Retention then records which readers are outrun before it removes anything.

use driftless_core::error::Result;
use driftless_core::model::{PartitionId, Position, UnixMicros};
use driftless_core::timing_settings::went_back;

use crate::journal_disk::JournalDisk;
use crate::journal_reader::JournalReader;
use crate::journal_writer::JournalWriter;
use crate::reader_cursors::JournalReaderCursor;
use crate::record_codec::JournalSnapshot;
use crate::segment_reader::{head_of, remove_segment, segment_size, segments};

/// How much of a journal is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JournalRetention {
    /// The most bytes that the journal may take.
    pub bytes: u64,
    /// The age at which segments are removed, in microseconds.
    pub age: UnixMicros,
    /// What retention may evict if the journal exceeds `bytes`, even though snapshots or readers still need it.
    pub outrun: EvictionPolicy,
}

/// What retention may remove to meet the size limit, even though snapshots or readers still need it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionPolicy {
    /// Remove no needed data. The journal may grow beyond its size limit.
    Nothing,
    /// Remove snapshots, so that some past states can no longer be restored. Keep what readers need.
    Snapshots,
    /// Remove snapshots, and also frames that a lagging reader has not read yet.
    All,
}

/// A reader or a snapshot that still needs segments which the age limit or the size limit would remove.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetentionBlocker {
    /// The registered reader with this name.
    Reader(String),
    /// The snapshot with this number. A restore to some time within [`JournalRetention::age`] needs this snapshot.
    Snapshot(u64),
}

/// A reader or snapshot that holds back retention, and the first frame that it needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetentionHolder {
    /// The reader or snapshot that needs the old segments.
    pub by: RetentionBlocker,
    /// The sequence of the first frame that the reader or snapshot needs.
    pub sequence: u64,
}

/// What retention did.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct RetentionReport {
    /// Number of removed segments.
    pub removed: usize,
    /// Size of the removed segments, in bytes.
    pub freed: u64,
    /// Size of the remaining segments, in bytes.
    pub bytes: u64,
    /// The sequence of the oldest remaining frame.
    pub oldest: u64,
    /// The readers and snapshots that still need segments beyond the limits. Callers should warn about them.
    pub held: Vec<RetentionHolder>,
    /// The readers and snapshots that lost segments which they needed. Callers should report an error.
    pub outrun: Vec<RetentionHolder>,
}

impl EvictionPolicy {
    fn allows(self, holders: &[RetentionHolder]) -> bool {
        match self {
            Self::Nothing => false,
            Self::Snapshots => holders
                .iter()
                .all(|held| matches!(held.by, RetentionBlocker::Snapshot(_))),
            Self::All => true,
        }
    }
}

/// A segment that may be removed.
struct ClosedSegment {
    first: u64,
    bytes: u64,
    /// The first frame of the next segment.
    next: u64,
    /// When this segment ended, which is when the next one began.
    ended: UnixMicros,
}

impl JournalWriter {
    /// Removes segments that are beyond the limits of `retention` and that no reader or snapshot needs. If the journal
    /// is still too large, also removes what [`JournalRetention::outrun`] allows.
    ///
    /// # Errors
    /// Config, when the disk fails; Transient, when the disk is so full that an outrun reader could not be recorded.
    pub fn retain(&self, retention: &JournalRetention, now: UnixMicros) -> Result<RetentionReport> {
        // While the writer's disk side is locked, no caller can begin a segment.
        let back = self.back();
        let disk = &*back.disk;
        let horizon = now.saturating_sub(retention.age);
        let (all, mut left) = closed(disk, self.durable(), now)?;
        let mut snapshots = self.front().state.snapshots.clone();
        let mut readers = JournalReaderCursor::all(disk)?;
        readers.retain(|reader| !reader.outrun);
        let mut done = RetentionReport::default();
        for segment in all {
            let too_old = segment.ended < horizon;
            let too_much = left > retention.bytes;
            if !too_old && !too_much {
                break;
            }
            snapshots.retain(|snapshot| snapshot.began >= segment.first);
            let needed = if too_much {
                newest(&snapshots)
            } else {
                as_of(behind(&snapshots, &readers), horizon)
            };
            let holders = holders(&readers, needed, segment.next);
            let outruns = too_much && retention.outrun.allows(&holders);
            if !holders.is_empty() && !outruns {
                done.held = holders;
                done.held
                    .retain(|held| too_much || matches!(held.by, RetentionBlocker::Reader(_)));
                break;
            }
            // Report a snapshot that the age limit would keep, but that the size limit removes.
            let lost = as_of(&snapshots, horizon).filter(|lost| {
                too_much
                    && lost.ended != 0
                    && lost.began < segment.next
                    && needed.is_none_or(|n| n.id != lost.id)
            });
            done.outrun.extend(lost.map(|lost| RetentionHolder {
                by: RetentionBlocker::Snapshot(lost.id),
                sequence: lost.began,
            }));
            for reader in readers.extract_if(.., |reader| reader.sequence < segment.next) {
                JournalReaderCursor {
                    outrun: true,
                    ..reader
                }
                .write(disk)?;
            }
            done.outrun.extend(holders);
            remove_segment(disk, segment.first)?;
            left -= segment.bytes;
            done.removed += 1;
            done.freed += segment.bytes;
        }
        done.bytes = left;
        done.oldest = segments(disk)?
            .first()
            .copied()
            .unwrap_or(self.durable() + 1);
        Ok(done)
    }

    /// Filters `partitions`: keeps those that ended before the journal's oldest frame. No frame mentions such a
    /// partition any more, so readers can safely forget it.
    ///
    /// # Errors
    /// Corrupt, when the beginning of the oldest segment is damaged; Config, when the disk fails.
    pub(crate) fn ended_before_oldest_frame(
        &self,
        partitions: Vec<PartitionId>,
    ) -> Result<Vec<PartitionId>> {
        let keys = self.front().options.keys.clone();
        let disk = std::sync::Arc::clone(&self.back().disk);
        let Some(oldest) = segments(&*disk)?.first().copied() else {
            return Ok(Vec::new());
        };
        let Some(state) = JournalReader::at_segment(disk, keys, oldest).initial_state()? else {
            return Ok(Vec::new());
        };
        let reached = &self.reached();
        let had_ended = |partition: &PartitionId| *state.reached.get(partition) == Position::End;
        Ok(partitions
            .into_iter()
            .filter(|partition| reached.names(partition) && had_ended(partition))
            .collect())
    }

    /// Returns the size limit minus the size of the segments that are still needed, in bytes. Only registered readers
    /// and the newest complete snapshot count as needing segments.
    ///
    /// # Errors
    /// Config, when the disk fails.
    pub fn room(&self, retention: &JournalRetention) -> Result<u64> {
        let back = self.back();
        let disk = &*back.disk;
        let newest = self
            .front()
            .state
            .whole()
            .next_back()
            .map(|snapshot| snapshot.began);
        let readers = JournalReaderCursor::all(disk)?
            .into_iter()
            .filter(|reader| !reader.outrun)
            .map(|reader| reader.sequence);
        let needed = readers.chain(newest).min().unwrap_or(u64::MAX);
        let all = segments(disk)?;
        let kept = &all[all
            .partition_point(|first| *first <= needed)
            .saturating_sub(1)..];
        let bytes = kept
            .iter()
            .map(|first| segment_size(disk, *first))
            .sum::<Result<u64>>()?;
        Ok(retention.bytes.saturating_sub(bytes))
    }
}

/// Returns the segments that retention may remove, and the size of the whole journal in bytes. A segment may be removed
/// only if a later segment has a durable frame.
fn closed(
    disk: &dyn JournalDisk,
    durable: u64,
    now: UnixMicros,
) -> Result<(Vec<ClosedSegment>, u64)> {
    let all = segments(disk)?;
    let mut found = Vec::new();
    let mut sum = 0;
    for (index, first) in all.iter().enumerate() {
        let bytes = segment_size(disk, *first)?;
        sum += bytes;
        if let Some(next) = all.get(index + 1).filter(|next| **next <= durable) {
            // If the next segment's head is damaged or from the future, a later one tells the least age.
            let made = |first: &u64| {
                Some(head_of(disk, *first).ok()??.made).filter(|made| !went_back(*made, now))
            };
            let ended = all[index + 1..]
                .iter()
                .find_map(made)
                .unwrap_or(UnixMicros::MAX);
            found.push(ClosedSegment {
                first: *first,
                bytes,
                next: *next,
                ended,
            });
        }
    }
    Ok((found, sum))
}

/// Returns the snapshot that a journal above its size limit keeps: the newest complete one, or else the unfinished one.
fn newest(snapshots: &[JournalSnapshot]) -> Option<&JournalSnapshot> {
    snapshots
        .iter()
        .rev()
        .find(|snapshot| snapshot.ended != 0)
        .or(snapshots.last())
}

/// Leaves out the snapshots that a reader has not passed, but never the oldest. A destination that the brake holds must
/// be able to go back to before the damage, however long it waits.
fn behind<'s>(
    snapshots: &'s [JournalSnapshot],
    readers: &[JournalReaderCursor],
) -> &'s [JournalSnapshot] {
    let passed = snapshots.partition_point(|snapshot| {
        readers
            .iter()
            .all(|reader| snapshot.began <= reader.sequence)
    });
    snapshots.get(..passed.max(1)).unwrap_or_default()
}

/// Returns the newest snapshot that was complete at `instant`. If there is none, returns the oldest snapshot.
fn as_of(snapshots: &[JournalSnapshot], instant: UnixMicros) -> Option<&JournalSnapshot> {
    let old = |snapshot: &&JournalSnapshot| snapshot.ended != 0 && snapshot.ended_at <= instant;
    snapshots.iter().rev().find(old).or(snapshots.first())
}

/// Returns each reader that needs a frame before the frame `next`. Includes `snapshot` if it needs such a frame too.
fn holders(
    readers: &[JournalReaderCursor],
    snapshot: Option<&JournalSnapshot>,
    next: u64,
) -> Vec<RetentionHolder> {
    let readers = readers.iter().map(|reader| {
        (
            RetentionBlocker::Reader(reader.name.clone()),
            reader.sequence,
        )
    });
    let snapshot =
        snapshot.map(|snapshot| (RetentionBlocker::Snapshot(snapshot.id), snapshot.began));
    let all = readers
        .chain(snapshot)
        .filter(|(_, sequence)| *sequence < next);
    all.map(|(by, sequence)| RetentionHolder { by, sequence })
        .collect()
}
