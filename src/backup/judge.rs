//! Passes a journal through the brake, for changes that no replica's brake sees. A trip holds nothing back: it only
//! tells a restore where to stop.

use std::sync::Arc;

use driftless_core::convert::Largest;
use driftless_core::endpoint::Settings;
use driftless_core::error::Result;
use driftless_core::model::{Batch, Hold, commit_time};
use driftless_engine::brake::{Brake, Threshold};
use driftless_journal::relay::blocking;
use driftless_journal::{Fetched, Note, Reader};
use jiff::Timestamp;

use crate::pipeline::shared::Log;
use crate::registry::converter;

/// Reads a journal from its beginning, and notes each disaster in it.
pub(super) struct Judge {
    reader: Reader,
    empty: Brake,
    /// The census up to the reader's place, or up to the last gap.
    brake: Brake,
    /// While the journal has a gap without a snapshot after it: the census of the snapshot under way, and what that
    /// has not shown yet of `brake`.
    resync: Option<[Brake; 2]>,
    /// The `since` of each is the time of its last change.
    trips: Vec<Hold>,
}

impl Judge {
    pub(super) fn new(reader: Reader, source: &dyn Settings, threshold: Threshold) -> Result<Self> {
        let converter = converter(
            source.registration(),
            source.registration(),
            source.layout(),
            &Largest::default(),
        )?;
        let mut empty = Brake::new(converter, threshold);
        empty.is_armed = true;
        Ok(Self {
            reader,
            brake: empty.clone(),
            resync: Some([empty.clone(), empty.clone()]),
            empty,
            trips: Vec::new(),
        })
    }

    /// Continues with another journal, as after a gap.
    fn follow(&mut self, reader: Reader) {
        (self.reader, self.resync) = (reader, Some([self.empty.clone(), self.brake.clone()]));
    }

    /// Reads on, up to the frame `through`. Blocks on the disk.
    pub(super) fn read(&mut self, through: u64) -> Result<()> {
        loop {
            let mut batch = Batch::unpooled();
            match (
                self.reader.next(&mut batch, 1 << 20, through)?,
                &mut self.resync,
            ) {
                (Fetched::End | Fetched::Torn(_), _) => return Ok(()),
                (Fetched::Run, None) => self.judge(&batch),
                (Fetched::Run, Some([next, _])) => {
                    batch.rows().for_each(|row| next.note(row, false))
                }
                (Fetched::Page(_), Some([next, removed])) => batch.rows().for_each(|row| {
                    next.note(row, false);
                    removed.strike(row);
                }),
                (Fetched::Note(Note::Gap { .. }), _)
                | (Fetched::Note(Note::Began { .. }), Some(_)) => {
                    self.resync = Some([self.empty.clone(), self.brake.clone()]);
                }
                (
                    Fetched::Note(Note::Ended {
                        whole: true, at, ..
                    }),
                    Some([next, removed]),
                ) => {
                    let found = self.brake.judge_resync(removed);
                    self.trips
                        .extend(commit_time(at).and_then(|at| Hold::naming(found, at)));
                    (self.brake, self.resync) = (next.clone(), None);
                }
                (Fetched::Page(_) | Fetched::Note(_), _) => {}
            }
        }
    }

    fn judge(&mut self, batch: &Batch) {
        let mut judged = Batch::unpooled();
        judged.copy_from(batch);
        let Some(hold) = self.brake.judge(
            &mut judged,
            batch.rows().map(|row| row.at).max().unwrap_or(0),
        ) else {
            return;
        };
        // The brake has stopped at the damage.
        batch.rows().for_each(|row| self.brake.note(row, false));
        self.trips.pop_if(|last| last.before == hold.before);
        self.trips.push(hold);
    }

    /// Whether all that was read is judged. What a gap hides is not, until the next snapshot.
    pub(super) fn is_settled(&self) -> bool {
        self.resync.is_none()
    }

    /// Returns the first disaster that went on after the time `accepted`.
    pub(super) fn hold(&self, accepted: Option<Timestamp>) -> Option<Hold> {
        self.trips
            .iter()
            .find(|hold| Some(hold.since) > accepted)
            .cloned()
    }
}

/// Returns the first disaster that went on after the time `accepted`, in `log`, or else in a `later` one that follows
/// it after a gap.
pub(crate) async fn first_hold(
    Log { disk, keys, .. }: Log,
    later: Option<Log>,
    source: Arc<dyn Settings>,
    threshold: Threshold,
    accepted: Option<Timestamp>,
) -> Result<Option<Hold>> {
    blocking("read the history", move || {
        if later.is_none()
            && driftless_journal::list(&disk)?
                .iter()
                .all(|segment| segment.latest <= accepted)
        {
            return Ok(None);
        }
        let through = Reader::settled(&*disk);
        let mut judge = Judge::new(Reader::at_beginning(disk, keys)?, &*source, threshold)?;
        judge.read(through)?;
        if let Some(Log { disk, keys, .. }) = later {
            let through = Reader::settled(&*disk);
            judge.follow(Reader::at_beginning(disk, keys)?);
            judge.read(through)?;
        }
        Ok(judge.hold(accepted))
    })
    .await
}
