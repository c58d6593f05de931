//! Reads the changes between two checkpoints of a journal, in the order of the log.
//!
//! Invariant: the returned changes continue from the beginning without a gap, and stop exactly at the end. At a gap or
//! damage in between, reading fails and returns nothing after it.

use std::sync::Arc;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{ChangeBatch, Checkpoint, SourceTable, UnixMicros, commit_time};
use jiff::Timestamp;

use super::{ReplaySpan, batch_split, instant};
use crate::journal_reader::{JournalReadOutcome, JournalReader};
use crate::journal_records::JournalEventRecord;
use crate::segment_reader::segments;

/// LIMIT: [`survey`] reads about this many bytes at a time.
const FILL: usize = 1 << 20;

/// Reads the changes of a [`ReplaySpan`]. Its methods block on the disk.
pub(super) struct ReplaySpanReader {
    reader: JournalReader,
    through: u64,
    fill: usize,
    from: Checkpoint,
    end: Checkpoint,
    /// For each partition, the position after the last returned change. Initially, the position where reading begins.
    delivered: Checkpoint,
}

impl ReplaySpanReader {
    /// Opens the journal to read the changes from `from` to the end of `span`.
    ///
    /// # Errors
    /// PositionLost, when the journal does not reach back that far; Corrupt, when anything on the way there is damaged.
    pub(super) fn open(span: &ReplaySpan, from: Checkpoint, fill: usize) -> Result<Self> {
        // Find the segment by the span's frame, not by positions: if the source went back in time, the same positions
        // occur on both sides of a gap.
        let all = segments(&*span.disk)?;
        let Some(first) = all.iter().rev().find(|first| **first <= span.frame) else {
            return Err(Error::position_lost(format!(
                "cannot read the journal from {from}: the journal begins later"
            )));
        };
        let mut reader =
            JournalReader::at_segment(Arc::clone(&span.disk), span.keys.clone(), *first);
        reader.from = Some(from.clone());
        let through = span.through;
        let end = span.end.clone();
        let delivered = from.clone();
        Ok(Self {
            reader,
            through,
            fill,
            from,
            end,
            delivered,
        })
    }

    /// Returns the sequence of a frame from which reading can resume: no earlier frame holds a remaining change.
    pub(super) fn needs(&self) -> u64 {
        self.reader.needs()
    }

    /// Returns the next changes, or `None` at the end.
    ///
    /// # Errors
    /// PositionLost at a gap, Corrupt at damage.
    pub(super) fn next(&mut self) -> Result<Option<ChangeBatch>> {
        while !self.delivered.covers(&self.end) {
            let mut batch = ChangeBatch::unpooled();
            match self.reader.next(&mut batch, self.fill, self.through)? {
                JournalReadOutcome::Run => {
                    if let Some(part) = self.within(batch) {
                        self.delivered.advance(&part.partition, &part.reached());
                        return Ok(Some(part));
                    }
                }
                JournalReadOutcome::Note(JournalEventRecord::Gap { at, why, lost }) => {
                    self.refuse_gap(at, &why, &lost)?
                }
                JournalReadOutcome::Note(_) | JournalReadOutcome::Page(_) => {}
                JournalReadOutcome::End | JournalReadOutcome::Torn(_) => {
                    let text = format!(
                        "cannot read the journal up to {}: it ends at {}",
                        self.end, self.delivered
                    );
                    return Err(Error::corrupt(text));
                }
            }
        }
        Ok(None)
    }

    /// Returns the part of `batch` that lies between `from` and `end`, if there is one.
    fn within(&self, mut batch: ChangeBatch) -> Option<ChangeBatch> {
        let partition = batch.partition.clone();
        if self.from.names(&partition) {
            let from = self.from.get(&partition);
            match batch
                .resume_points()
                .partition_point(|point| point.upto <= *from)
            {
                0 => {}
                passed => batch = batch_split::after(&batch, passed)?,
            }
            if batch.reached() <= *from {
                return None;
            }
        }
        // If `end` does not name the partition, the partition ended earlier. Then return all of its changes.
        if !self.end.names(&partition) || batch.reached() <= *self.end.get(&partition) {
            return Some(batch);
        }
        let end = self.end.get(&partition);
        match batch
            .resume_points()
            .partition_point(|point| point.upto <= *end)
        {
            // The batch begins at `end`, so only the position of its partition is needed.
            0 => (!self.delivered.names(&partition) && batch.base() == end)
                .then(|| batch_split::empty_at_base(&batch)),
            points => Some(batch_split::front(&batch, points)),
        }
    }

    fn refuse_gap(&self, at: UnixMicros, why: &str, lost: &Checkpoint) -> Result<()> {
        let is_done = |p| self.end.names(p) && self.delivered.get(p) >= self.end.get(p);
        if lost.iter().all(|(partition, _)| is_done(partition)) {
            Ok(())
        } else {
            Err(gap(at, why))
        }
    }
}

fn gap(at: UnixMicros, why: &str) -> Error {
    Error::position_lost(format!(
        "cannot read the journal across the gap at {}: changes are missing there ({why}); choose a range that ends \
         before the gap or begins after it",
        instant(at)
    ))
}

/// Looks for a gap after the beginning of `span`, and returns the error for it.
fn gap_after(span: &ReplaySpan) -> Result<Option<Error>> {
    for (partition, position) in span.begin.iter() {
        let reader = JournalReader::at_position(
            Arc::clone(&span.disk),
            span.keys.clone(),
            partition,
            position,
        );
        let Ok(mut reader) = reader else { continue };
        loop {
            match reader.next(&mut ChangeBatch::unpooled(), FILL, span.through)? {
                JournalReadOutcome::Note(JournalEventRecord::Gap { at, why, lost })
                    if lost.names(partition) =>
                {
                    return Ok(Some(gap(at, &why)));
                }
                JournalReadOutcome::Run
                | JournalReadOutcome::Page(_)
                | JournalReadOutcome::Note(_) => {}
                JournalReadOutcome::End | JournalReadOutcome::Torn(_) => break,
            }
        }
    }
    Ok(None)
}

/// A summary of the changes in a [`ReplaySpan`].
#[derive(Clone, Debug, Default)]
pub struct ReplaySpanSummary {
    /// Number of changes.
    pub changes: u64,
    /// The earliest known commit time.
    pub first: Option<Timestamp>,
    /// The latest known commit time.
    pub last: Option<Timestamp>,
    /// The tables of these changes: each name once, with its latest definition.
    pub tables: Vec<Arc<SourceTable>>,
    /// The first frame that is needed to replay the span.
    pub needs: u64,
}

/// Reads all of `span`, to check that it can be replayed. Returns a summary of its changes.
///
/// # Errors
/// PositionLost, when the span has a gap, or the journal does not reach back that far; Corrupt, when the span is
/// damaged.
pub fn survey(span: &ReplaySpan) -> Result<ReplaySpanSummary> {
    match read(span) {
        Err(error) if error.kind() == ErrorKind::PositionLost => {
            Err(gap_after(span)?.unwrap_or(error))
        }
        found => found,
    }
}

fn read(span: &ReplaySpan) -> Result<ReplaySpanSummary> {
    let mut span_reader = ReplaySpanReader::open(span, span.begin.clone(), FILL)?;
    let mut found = ReplaySpanSummary {
        needs: span_reader.needs(),
        ..ReplaySpanSummary::default()
    };
    while let Some(batch) = span_reader.next()? {
        found.changes += batch.len() as u64;
        for at in batch.rows().filter_map(|row| commit_time(row.at)) {
            found.first = Some(found.first.map_or(at, |first| first.min(at)));
            found.last = found.last.max(Some(at));
        }
        add_tables(&mut found.tables, batch.tables());
    }
    Ok(found)
}

/// Adds `tables` to the list `known`, which holds each name once. Leaves out pseudo-tables, which present other data as
/// rows, such as the values of sequences.
pub(super) fn add_tables(known: &mut Vec<Arc<SourceTable>>, tables: &[Arc<SourceTable>]) {
    for table in tables.iter().filter(|table| !table.is_pseudo()) {
        match known.iter_mut().find(|known| known.name == table.name) {
            Some(known) => known.clone_from(table),
            None => known.push(Arc::clone(table)),
        }
    }
}
