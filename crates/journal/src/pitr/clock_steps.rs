//! Finds a time in a journal whose clock was set back. That clock is the source's, or for etcd this machine's.
//!
//! The commit times of such a journal may pass one time in several places: *crossings*. A clock that was wrong for a
//! while has jumped forward at least as far as it went back. So a crossing in a leap of that size proves nothing. If
//! exactly one other crossing is left, that is the place. Otherwise the journal cannot tell.

use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, PartitionId, UnixMicros};
use driftless_core::timing_settings::went_back;

use crate::journal_reader::{JournalReadOutcome, JournalReader};
use crate::journal_records::JournalEventRecord;
use crate::seek::state_at_segment;
use crate::segment_index::SegmentIndex;
use crate::segment_reader::{SegmentReadResult, SegmentReader, head_of, segments};
use crate::{JournalDisk, JournalKeyring};

/// A place where the commit times pass the wanted time.
#[derive(Clone, Copy, Default)]
pub(super) struct TargetTimeCrossing {
    /// The first frame of the segment.
    pub(super) segment: u64,
    /// How many changes of that segment come before the place.
    pub(super) changes: u64,
    /// The latest time before the place; 0 if it is unknown.
    pub(super) before: UnixMicros,
    /// The first time after the place.
    after: UnixMicros,
}

/// What steps of the clock mean for a time.
pub(super) enum TargetTimeAmbiguity {
    /// Nothing: the first later commit ends the search.
    Unaffected,
    /// The time lies here.
    At(TargetTimeCrossing),
    /// The time may lie at any of these places, or between them.
    Uncertain(Vec<TargetTimeCrossing>),
}

/// Looks for steps of the clock around `time`. Reads no change after the frame `through`.
pub(super) fn place(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
    time: UnixMicros,
    through: u64,
) -> Result<TargetTimeAmbiguity> {
    let all = segments(&**disk)?;
    let reader = |first| JournalReader::at_segment(Arc::clone(disk), keys.clone(), first);
    // A wrong time outlives its segment in the state with which each later one begins.
    let latest = all
        .iter()
        .find_map(|first| reader(*first).initial_state().ok()?)
        .map_or(0, |state| state.latest);
    if is_in_order(disk, keys, &all).unwrap_or(false) {
        return Ok(TargetTimeAmbiguity::Unaffected);
    }
    let mut timeline = ClockStepTracker {
        time,
        latest,
        ..ClockStepTracker::default()
    };
    for (index, first) in all
        .iter()
        .enumerate()
        .filter(|(_, first)| **first <= through)
    {
        let last = all
            .get(index + 1)
            .map_or(through, |next| through.min(next - 1));
        // Damage matters only if the time lies there, and then no crossing is certain.
        if timeline.read(reader(*first), last).is_err() {
            timeline.here.before = 0;
        }
    }
    timeline.advance(time.saturating_add(1));
    Ok(timeline.judge())
}

/// Returns whether the indexes, or else the heads of frames, rule out a step. That saves reading the whole journal.
fn is_in_order(disk: &Arc<dyn JournalDisk>, keys: &JournalKeyring, all: &[u64]) -> Result<bool> {
    for (place, first) in all.iter().enumerate() {
        match all
            .get(place + 1)
            .and_then(|next| SegmentIndex::before(&**disk, keys, *next))
        {
            Some(index) if index.has_clock_step => return Ok(false),
            Some(_) => continue,
            None => {}
        }

        let state = state_at_segment(disk, keys, *first)?;
        let Some((mut segment, state)) = SegmentReader::open(&**disk, *first, None)?.zip(state)
        else {
            continue;
        };
        let mut latest = state.latest;
        if went_back(latest, segment.head().made) {
            return Ok(false);
        }
        while let SegmentReadResult::Frame(frame) = segment.skim(&**disk)? {
            latest = latest.max(frame.latest);
            if frame.earliest != 0 && went_back(latest, frame.earliest) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

#[derive(Default)]
struct ClockStepTracker {
    /// The wanted time.
    time: UnixMicros,
    /// The latest time since the last step.
    latest: UnixMicros,
    /// The previous change. Times are in order only within a partition, and not across a gap.
    previous: Option<(PartitionId, UnixMicros)>,
    here: TargetTimeCrossing,
    crossings: Vec<TargetTimeCrossing>,
    /// From which time to which the clock went back.
    steps: Vec<(UnixMicros, UnixMicros)>,
}

impl ClockStepTracker {
    /// Reads the segment at which `reader` begins, up to the frame `last`.
    fn read(&mut self, mut reader: JournalReader, last: u64) -> Result<()> {
        self.here.segment = reader.needs();
        self.here.changes = 0;
        if let Some(head) =
            head_of(&*reader.disk, reader.needs())?.filter(|head| went_back(self.latest, head.made))
        {
            self.step_back(head.made);
        }
        loop {
            let mut batch = ChangeBatch::unpooled();
            match reader.next(&mut batch, usize::MAX, last)? {
                JournalReadOutcome::Run => self.take(&batch),
                JournalReadOutcome::Note(JournalEventRecord::Gap { .. }) => self.previous = None,
                JournalReadOutcome::Note(_) | JournalReadOutcome::Page(_) => {}
                JournalReadOutcome::End | JournalReadOutcome::Torn(_) => return Ok(()),
            }
        }
    }

    fn take(&mut self, batch: &ChangeBatch) {
        for row in batch
            .rows()
            .filter(|row| !row.table.is_pseudo() && row.at != 0)
        {
            match &self.previous {
                Some((partition, at))
                    if *partition == batch.partition && went_back(*at, row.at) =>
                {
                    self.step_back(row.at);
                }
                _ => self.advance(row.at),
            }
            self.previous = Some((batch.partition.clone(), row.at));
            self.here.changes += 1;
        }
    }

    fn step_back(&mut self, to: UnixMicros) {
        self.steps.push((self.latest, to));
        self.latest = to;
        self.here.before = to;
        self.previous = None;
    }

    fn advance(&mut self, to: UnixMicros) {
        if (self.latest..to).contains(&self.time) {
            self.crossings.push(TargetTimeCrossing {
                after: to,
                ..self.here
            });
        }
        self.latest = self.latest.max(to);
        self.here.before = self.latest;
    }

    fn judge(self) -> TargetTimeAmbiguity {
        // The size of the smallest step whose times overlap with those of a crossing.
        let step = |crossing: &TargetTimeCrossing| {
            let near = self
                .steps
                .iter()
                .filter(|(from, to)| crossing.before < *from && *to < crossing.after);
            near.map(|(from, to)| from.abs_diff(*to)).min()
        };
        if self
            .crossings
            .iter()
            .all(|crossing| step(crossing).is_none())
        {
            return TargetTimeAmbiguity::Unaffected;
        }
        let is_real = |one: &&TargetTimeCrossing| {
            step(one).is_none_or(|step| one.after.abs_diff(one.before) < step)
        };
        match self.crossings.iter().filter(is_real).collect::<Vec<_>>()[..] {
            [only] => TargetTimeAmbiguity::At(*only),
            _ => TargetTimeAmbiguity::Uncertain(self.crossings),
        }
    }
}
