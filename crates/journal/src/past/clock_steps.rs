//! Finds a time in a journal whose clock was set back. That clock is the source's, or for etcd this machine's.
//!
//! The commit times of such a journal may pass one time in several places: *crossings*. A clock that was wrong for a
//! while has jumped forward at least as far as it went back. So a crossing in a leap of that size proves nothing. If
//! exactly one other crossing is left, that is the place. Otherwise the journal cannot tell.

use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::{Batch, Micros, PartitionId};
use driftless_core::timing::went_back;

use crate::index::SegmentIndex;
use crate::reader::{Fetched, Reader};
use crate::records::Note;
use crate::seek::state_at_segment;
use crate::segment::{Found, Segment, head_of, segments};
use crate::{Disk, Keys};

/// A place where the commit times pass the wanted time.
#[derive(Clone, Copy, Default)]
pub(super) struct Crossing {
    /// The first frame of the segment.
    pub(super) segment: u64,
    /// How many changes of that segment come before the place.
    pub(super) changes: u64,
    /// The latest time before the place; 0 if it is unknown.
    pub(super) before: Micros,
    /// The first time after the place.
    after: Micros,
}

/// What steps of the clock mean for a time.
pub(super) enum Placement {
    /// Nothing: the first later commit ends the search.
    Unaffected,
    /// The time lies here.
    At(Crossing),
    /// The time may lie at any of these places, or between them.
    Uncertain(Vec<Crossing>),
}

/// Looks for steps of the clock around `time`. Reads no change after the frame `through`.
pub(super) fn place(
    disk: &Arc<dyn Disk>,
    keys: &Keys,
    time: Micros,
    through: u64,
) -> Result<Placement> {
    let all = segments(&**disk)?;
    let reader = |first| Reader::at_segment(Arc::clone(disk), keys.clone(), first);
    // A wrong time outlives its segment in the state with which each later one begins.
    let latest = all
        .iter()
        .find_map(|first| reader(*first).initial_state().ok()?)
        .map_or(0, |state| state.latest);
    if is_in_order(disk, keys, &all).unwrap_or(false) {
        return Ok(Placement::Unaffected);
    }
    let mut timeline = Timeline {
        time,
        latest,
        ..Timeline::default()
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
fn is_in_order(disk: &Arc<dyn Disk>, keys: &Keys, all: &[u64]) -> Result<bool> {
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
        let Some((mut segment, state)) = Segment::open(&**disk, *first, None)?.zip(state) else {
            continue;
        };
        let mut latest = state.latest;
        if went_back(latest, segment.head().made) {
            return Ok(false);
        }
        while let Found::Frame(frame) = segment.skim(&**disk)? {
            latest = latest.max(frame.latest);
            if frame.earliest != 0 && went_back(latest, frame.earliest) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

#[derive(Default)]
struct Timeline {
    /// The wanted time.
    time: Micros,
    /// The latest time since the last step.
    latest: Micros,
    /// The previous change. Times are in order only within a partition, and not across a gap.
    previous: Option<(PartitionId, Micros)>,
    here: Crossing,
    crossings: Vec<Crossing>,
    /// From which time to which the clock went back.
    steps: Vec<(Micros, Micros)>,
}

impl Timeline {
    /// Reads the segment at which `reader` begins, up to the frame `last`.
    fn read(&mut self, mut reader: Reader, last: u64) -> Result<()> {
        (self.here.segment, self.here.changes) = (reader.needs(), 0);
        if let Some(head) =
            head_of(&*reader.disk, reader.needs())?.filter(|head| went_back(self.latest, head.made))
        {
            self.step_back(head.made);
        }
        loop {
            let mut batch = Batch::unpooled();
            match reader.next(&mut batch, usize::MAX, last)? {
                Fetched::Run => self.take(&batch),
                Fetched::Note(Note::Gap { .. }) => self.previous = None,
                Fetched::Note(_) | Fetched::Page(_) => {}
                Fetched::End | Fetched::Torn(_) => return Ok(()),
            }
        }
    }

    fn take(&mut self, batch: &Batch) {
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

    fn step_back(&mut self, to: Micros) {
        self.steps.push((self.latest, to));
        (self.latest, self.here.before, self.previous) = (to, to, None);
    }

    fn advance(&mut self, to: Micros) {
        if (self.latest..to).contains(&self.time) {
            self.crossings.push(Crossing {
                after: to,
                ..self.here
            });
        }
        self.latest = self.latest.max(to);
        self.here.before = self.latest;
    }

    fn judge(self) -> Placement {
        // The size of the smallest step whose times overlap with those of a crossing.
        let step = |crossing: &Crossing| {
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
            return Placement::Unaffected;
        }
        let is_real =
            |one: &&Crossing| step(one).is_none_or(|step| one.after.abs_diff(one.before) < step);
        match self.crossings.iter().filter(is_real).collect::<Vec<_>>()[..] {
            [only] => Placement::At(*only),
            _ => Placement::Uncertain(self.crossings),
        }
    }
}
