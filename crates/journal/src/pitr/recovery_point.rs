//! Resolves a time or a position to a *recovery point*: the last checkpoint up to that target at which no source
//! transaction is open.
//!
//! For a time, driftless reads the log in order and stops before the first transaction that was committed after that
//! time, like PostgreSQL's `recovery_target_time`. So commit times need not be in order. Each partition has its own
//! stopping point. If a clock was set back around that time, `clock_steps` says where the search begins.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{
    ChangeBatch, Checkpoint, PartitionId, Position, UnixMicros, commit_time,
};

use super::clock_steps::{TargetTimeAmbiguity, TargetTimeCrossing, place};
use super::{batch_split, instant};
use crate::journal_reader::{JournalReadOutcome, JournalReader};
use crate::journal_records::{JournalEventRecord, JournalState};
use crate::seek::{continued_at, has_lost_partition, segments_until, snapshots, state_at_segment};
use crate::segment_reader::{head_of, segments};
use crate::{JournalDisk, JournalKeyring, JournalSnapshot};

/// A target in a journal, like a recovery target in PostgreSQL. [`find_point`] resolves it to a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryTarget {
    /// Stop before the first transaction that was committed after this time.
    Time(UnixMicros),
    /// Stop at the last transaction boundary at or before this position of this partition.
    Position(PartitionId, Position),
    /// The end of the journal.
    End,
}

/// A checkpoint in a journal at which no source transaction is open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryPoint {
    /// The position of each partition.
    pub at: Checkpoint,
    /// The sequence of the frame that holds the first change after `at`. If no change follows, one more than the last
    /// frame that was read.
    pub frame: u64,
    /// Whether the journal has a change after `at`.
    pub has_more: bool,
    /// The latest known commit time up to `at`. Meaningful only for [`RecoveryTarget::Time`].
    pub latest: Option<jiff::Timestamp>,
    /// The time of a change before a [`RecoveryTarget::Time`] that `at` lacks, because the source gave it only together
    /// with later ones. SQLite does that with a backlog.
    pub left_out: Option<UnixMicros>,
}

/// Resolves `bound` to a checkpoint between source transactions. Reads no frame after `through`.
///
/// # Errors
/// PositionLost, when the journal begins after `bound`, or ends before the position in `bound`; Corrupt, when anything
/// on the way there is damaged; Config, when the journal is empty, holds no commit times, or captured nothing around
/// the time in `bound`, or when a step of a clock leaves open where that time lies.
pub fn find_point(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
    bound: &RecoveryTarget,
    through: u64,
) -> Result<RecoveryPoint> {
    let at_segment = |first| JournalReader::at_segment(Arc::clone(disk), keys.clone(), first);
    match bound {
        RecoveryTarget::Time(time) => {
            let resolve = |crossing: &TargetTimeCrossing| {
                if let Some(state) = at_segment(crossing.segment)
                    .initial_state()?
                    .filter(|_| crossing.changes == 0)
                {
                    refuse_gap(
                        disk,
                        crossing.segment,
                        &JournalState {
                            latest: crossing.before,
                            ..state
                        },
                        *time,
                    )?;
                }
                let found = seek(
                    at_segment(crossing.segment),
                    bound,
                    0,
                    crossing.changes,
                    through,
                )?;
                Ok(RecoveryPoint {
                    latest: commit_time(crossing.before),
                    ..found
                })
            };
            match place(disk, keys, *time, through)? {
                TargetTimeAmbiguity::Unaffected => {}
                TargetTimeAmbiguity::At(crossing) => return resolve(&crossing),
                TargetTimeAmbiguity::Uncertain(crossings) => {
                    return Err(uncertain(*time, crossings.iter().flat_map(resolve)));
                }
            }
            let all = segments_until(disk, keys, *time)?;
            for (index, first) in all.iter().enumerate().rev() {
                let Some(state) = at_segment(*first).initial_state()? else {
                    continue;
                };
                // Read the whole segment: a search by times would skip frames without times.
                if state.latest <= *time {
                    let found = seek(at_segment(*first), bound, state.latest, 0, through)?;
                    return match before_gap(disk, keys, &all[..=index], *time, &found)? {
                        Some(before) => Ok(before),
                        None => refuse_gap(disk, *first, &state, *time).map(|()| found),
                    };
                }
            }
            let Some(first) = all.first() else {
                return Err(empty_journal());
            };
            Err(Error::position_lost(format!(
                "cannot find that time: the journal begins later, at frame {first}"
            )))
        }
        RecoveryTarget::Position(partition, position) => seek(
            JournalReader::at_position(Arc::clone(disk), keys.clone(), partition, position)?,
            bound,
            0,
            0,
            through,
        ),
        RecoveryTarget::End => {
            // The newest segment may be empty. Then use the one before it.
            for first in segments(&**disk)?.into_iter().rev().take(2) {
                let found = seek(at_segment(first), bound, 0, 0, through)?;
                if found.frame > first {
                    return Ok(found);
                }
            }
            Err(empty_journal())
        }
    }
}

/// Returns the point before a gap that was recorded after `time`, if the search has `found` a later one only because no
/// commit stood in its way. That is the moment before a migration of a quiet source. `all` are the segments up to there.
///
/// # Errors
/// Config, unless the capture has observed that time, or continued where it was: the gap may hold earlier commits.
fn before_gap(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
    all: &[u64],
    time: UnixMicros,
    found: &RecoveryPoint,
) -> Result<Option<RecoveryPoint>> {
    let at_segment = |first| JournalReader::at_segment(Arc::clone(disk), keys.clone(), first);
    let mut earliest = None;
    for (index, first) in all.iter().enumerate().rev() {
        let Some(state) = at_segment(*first).initial_state()? else {
            continue;
        };
        if commit_time(state.latest) != found.latest
            || head_of(&**disk, *first)?.is_none_or(|head| head.made <= time)
        {
            break;
        }
        if state.reached.is_empty() {
            earliest = Some((index, state));
        }
    }
    let Some((index, state)) = earliest else {
        return Ok(None);
    };
    let first = all[index];
    let continued = continued_at(disk, keys, all[index]);
    let observed = observed_before(disk, keys, first).filter(|_| index > 0);
    let is_observed = observed.is_some_and(|until| time <= until.max(state.latest));
    if is_observed || (index > 0 && !continued.is_empty()) {
        let before = seek(
            at_segment(all[index - 1]),
            &RecoveryTarget::Time(time),
            0,
            0,
            first - 1,
        )?;
        if is_observed || before.at.covers(&continued) {
            return Ok(Some(before));
        }
    }
    // The refusal names the last time that can be had.
    let latest = observed.map_or(state.latest, |until| until.max(state.latest));
    refuse_gap(disk, first, &JournalState { latest, ..state }, time).map(|()| None)
}

/// Returns `time`, or the last time that the journal has observed before the gap in which `time` lies.
///
/// # Errors
/// Corrupt, if the beginning of a segment is damaged.
pub fn last_observed_time(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
    time: UnixMicros,
) -> Result<UnixMicros> {
    for first in segments(&**disk)? {
        if head_of(&**disk, first)?.is_none_or(|head| head.made <= time) {
            continue;
        }

        let state =
            JournalReader::at_segment(Arc::clone(disk), keys.clone(), first).initial_state()?;
        if let Some(state) = state.filter(|state| state.reached.is_empty()) {
            let observed = observed_before(disk, keys, first);
            return Ok(observed.map_or(time, |until| time.min(until.max(state.latest))));
        }
    }
    Ok(time)
}

/// The times from the end of a snapshot to the next gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestorablePeriod {
    /// When the snapshot ended.
    pub from: UnixMicros,
    /// The last time that is known before the gap; `None` if the period reaches the journal's end.
    pub until: Option<UnixMicros>,
}

/// Returns the periods for which the journal has a snapshot and every change since, the oldest first. Reads the newest
/// segment, and each one that ends in a gap.
///
/// # Errors
/// Corrupt, if one of these or the beginning of another segment is damaged.
pub fn restorable_periods(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
) -> Result<Vec<RestorablePeriod>> {
    // For each gap, the frame that follows it and the last time before it.
    let mut gaps = Vec::new();
    let mut before = Checkpoint::default();
    for first in segments(&**disk)? {
        let Some(state) = state_at_segment(disk, keys, first)? else {
            continue;
        };
        if has_lost_partition(&before, &state.reached) || (state.reached.is_empty() && first > 1) {
            let observed = observed_before(disk, keys, first).unwrap_or(state.latest);
            gaps.push((first, observed.max(state.latest)));
        }
        before = state.reached;
    }

    let until_gap = |snapshot: &JournalSnapshot| {
        let gap = gaps.iter().find(|(first, _)| *first > snapshot.began);
        RestorablePeriod {
            from: snapshot.ended_at,
            until: gap.map(|(_, last)| *last),
        }
    };
    let mut periods: Vec<_> = snapshots(disk, keys)?.iter().map(until_gap).collect();
    periods.retain(|period| period.until.is_none_or(|until| period.from <= until));
    periods.dedup_by_key(|period| period.until);
    Ok(periods)
}

/// Returns up to when the journal was complete before the gap that the segment `first` follows, if it says so.
fn observed_before(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
    first: u64,
) -> Option<UnixMicros> {
    let mut reader = JournalReader::at_sequence(
        Arc::clone(disk),
        keys.clone(),
        first.saturating_sub(2).max(1),
    )
    .ok()?;
    let mut observed = None;
    let reading = reader.skip_until(first - 1, |fetched, _| {
        if let JournalReadOutcome::Note(JournalEventRecord::Observed(until)) = fetched {
            observed = Some(*until);
        }
        false
    });
    reading.ok().and(observed)
}

/// Fails if `time` lies in a gap just before the segment `first`: the source's state at that time is unknown. `state`
/// is the journal's state at the start of the segment. A gap leaves `state` without positions (and so does a new
/// journal, where `first` is 1). The gap lasts from the last captured change until the segment's creation.
fn refuse_gap(
    disk: &Arc<dyn JournalDisk>,
    first: u64,
    state: &JournalState,
    time: UnixMicros,
) -> Result<()> {
    if !state.reached.is_empty() || first == 1 {
        return Ok(());
    }
    let made = head_of(&**disk, first)?.map_or(0, |head| head.made);
    if time >= made {
        return Ok(());
    }
    let from = if state.latest == 0 {
        "an unknown time".to_owned()
    } else {
        instant(state.latest)
    };
    let time = instant(time);
    let to = instant(made);
    Err(Error::config(format!(
        "cannot find {time} in the journal: driftless captured nothing between {from} and {to}, so the state at that \
         time is unknown"
    )))
}

/// Returns the error for a `time` that may lie at any of `points`.
fn uncertain(time: UnixMicros, points: impl Iterator<Item = RecoveryPoint>) -> Error {
    let position = |point: RecoveryPoint| {
        let (partition, position) = point.at.iter().find(|(_, at)| **at != Position::End)?;
        Some(format!(
            ", or give `restore` or `replay` the position '{partition}{position}'"
        ))
    };
    Error::config(format!(
        "cannot find {} in the journal: a clock was set back, so it is unknown which changes came before that time; \
         give another time{}",
        instant(time),
        points.filter_map(position).take(3).collect::<String>()
    ))
}

fn empty_journal() -> Error {
    Error::config("cannot find a position in the journal: the journal is still empty")
}

/// Reads from `reader` up to the recovery point for `bound`. `latest` is the latest commit time before the point where
/// `reader` starts. The caller passes that time because a new reader may not know it yet. The first `earlier`
/// changes lie before `bound`, whatever their times.
fn seek(
    mut reader: JournalReader,
    bound: &RecoveryTarget,
    latest: UnixMicros,
    earlier: u64,
    through: u64,
) -> Result<RecoveryPoint> {
    let mut seeker = RecoveryPointSearch {
        bound,
        earlier,
        at: Checkpoint::default(),
        stopped: BTreeSet::new(),
        open: BTreeMap::new(),
        began: false,
        open_since: BTreeMap::new(),
        frame: 0,
        latest: reader.state.latest.max(latest),
    };
    if !reader.reached().is_empty() {
        seeker.begin(reader.reached(), None);
    }
    loop {
        let mut batch = ChangeBatch::unpooled();
        let latest = reader.state.latest.max(latest);
        match reader.next(&mut batch, usize::MAX, through)? {
            JournalReadOutcome::Run => {
                if !seeker.began {
                    seeker.begin(reader.reached(), Some(&batch));
                }
                if seeker.take(&batch)? {
                    seeker.stop_at(&batch.partition, reader.sequence());
                } else {
                    seeker.follow(&batch, reader.sequence());
                    // The reader knows the times of its whole frame, which may go on beyond the point.
                    if !matches!(bound, RecoveryTarget::Time(time) if latest > *time) {
                        seeker.latest = seeker.latest.max(latest);
                    }
                }
                if seeker.is_done() {
                    break;
                }
            }
            // The search ends at the gap. A partition whose stopping point was not found keeps the position that it has
            // reached.
            JournalReadOutcome::Note(JournalEventRecord::Gap { .. })
                if !seeker.stopped.is_empty() =>
            {
                break;
            }
            JournalReadOutcome::Note(JournalEventRecord::Gap { lost, .. })
                if matches!(bound, RecoveryTarget::Time(_)) && reader.sequence() == through =>
            {
                seeker.begin(&lost, None);
                break;
            }
            JournalReadOutcome::Note(
                JournalEventRecord::Gap { lost, .. } | JournalEventRecord::Forgot(lost),
            ) => {
                seeker.at.retain(|partition| {
                    !lost.names(partition) || seeker.stopped.contains(partition)
                });
            }
            JournalReadOutcome::Note(_) | JournalReadOutcome::Page(_) => {}
            JournalReadOutcome::End => break,
            JournalReadOutcome::Torn(cut) => return Err(cut.into_error()),
        }
    }
    if !seeker.began {
        seeker.begin(reader.reached(), None);
    }
    let has_more = seeker.frame != 0;
    let frame = if has_more {
        seeker.frame
    } else {
        reader.needs()
    };
    Ok(RecoveryPoint {
        at: seeker.at,
        frame,
        has_more,
        latest: commit_time(seeker.latest),
        left_out: seeker.open_since.into_values().min(),
    })
}

struct RecoveryPointSearch<'b> {
    bound: &'b RecoveryTarget,
    /// How many more changes lie before `bound`, whatever their times.
    earlier: u64,
    at: Checkpoint,
    /// The partitions whose stopping point was found.
    stopped: BTreeSet<PartitionId>,
    /// For each partition with an open transaction, the frame in which that transaction began.
    open: BTreeMap<PartitionId, u64>,
    /// For each of these, the time of its first change, if that lies before `bound`.
    open_since: BTreeMap<PartitionId, UnixMicros>,
    began: bool,
    frame: u64,
    latest: UnixMicros,
}

impl RecoveryPointSearch<'_> {
    /// Starts each partition at its position in `reached`. If the reader has already returned a batch, `reached`
    /// includes that batch. Pass the batch as `first`, so that its partition starts before it.
    fn begin(&mut self, reached: &Checkpoint, first: Option<&ChangeBatch>) {
        self.began = true;
        for (partition, position) in reached.iter() {
            let at = first
                .filter(|batch| batch.partition == *partition)
                .map_or(position, |batch| batch.base());
            self.at.advance(partition, &batch_split::closed(at));
        }
    }

    /// Notes that the search has stopped for `partition`, in `frame`. The partition's remaining changes begin in
    /// `frame`, or in an earlier frame if a transaction is still open. `self.frame` keeps the earliest such frame of
    /// all partitions.
    fn stop_at(&mut self, partition: &PartitionId, frame: u64) {
        let frame = self.open.remove(partition).unwrap_or(frame);
        self.frame = if self.frame == 0 {
            frame
        } else {
            self.frame.min(frame)
        };
    }

    /// Remembers in which frame a transaction began, if it is still open at the end of `batch`. `frame` is the batch's
    /// frame.
    fn follow(&mut self, batch: &ChangeBatch, frame: u64) {
        if !batch.is_open() {
            self.open.remove(&batch.partition);
        } else if batch.resume_points().is_empty() {
            self.open.entry(batch.partition.clone()).or_insert(frame);
        } else {
            self.open.insert(batch.partition.clone(), frame);
        }
    }

    /// Advances `at` through `batch`. Returns true if the partition's stopping point lies before the end of the batch.
    fn take(&mut self, batch: &ChangeBatch) -> Result<bool> {
        let partition = &batch.partition;
        if self.stopped.contains(partition) {
            return Ok(true);
        }
        if !self.at.names(partition) {
            self.at
                .advance(partition, &batch_split::closed(batch.base()));
        }
        let mut points = batch.resume_points().iter().peekable();
        for index in 0..=batch.len() {
            while let Some(point) = points.next_if(|point| point.changes <= index) {
                if matches!(self.bound, RecoveryTarget::Position(own, at) if own == partition && point.upto > *at)
                {
                    return Ok(self.stopped.insert(partition.clone()));
                }
                self.at.advance(partition, &point.upto);
                self.open_since.remove(partition);
            }
            let RecoveryTarget::Time(time) = self.bound else {
                continue;
            };
            let Some(row) = (index < batch.len()).then(|| batch.row(index)) else {
                continue;
            };
            let at = row.at;
            // Items that only accompany changes, such as values of sequences, have no commit time.
            if row.table.is_pseudo() {
                continue;
            }
            if at == 0 {
                return Err(Error::config(
                    "cannot find a time in the journal: its changes have no commit times, because the source does not \
                     record them; use positions instead",
                ));
            }
            if self.earlier > 0 {
                self.earlier -= 1;
            } else if at > *time {
                return Ok(self.stopped.insert(partition.clone()));
            }
            self.latest = self.latest.max(at);
            self.open_since.entry(partition.clone()).or_insert(at);
        }
        Ok(false)
    }

    /// Returns whether the search is complete.
    fn is_done(&self) -> bool {
        match self.bound {
            RecoveryTarget::End => false,
            RecoveryTarget::Position(..) => !self.stopped.is_empty(),
            RecoveryTarget::Time(_) => {
                let done = |(name, at): (&PartitionId, &Position)| {
                    *at == Position::End || self.stopped.contains(name)
                };
                !self.stopped.is_empty() && self.at.iter().all(done)
            }
        }
    }
}
