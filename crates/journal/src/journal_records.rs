//! Encodes and decodes the records of a journal: runs of changes, pages of snapshots, and notes about events.
//!
//! Invariant: decoding returns what was encoded, positions included. Anything else is an error and never a panic.
//! `codec` defines the bytes. Pure: does no I/O.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, Checkpoint, PartitionId, Position, RowChange,
    SourceTable, UnixMicros,
};

use crate::batch_subranges::BatchSubrange;
use crate::record_codec::{
    ChangeRunHeader, JournalSnapshot, StoredPosition, StoredResumePoint, StoredRow,
    StoredTableDefinition, checked_number, kind, put, put_checkpoint, put_texts, take,
    take_checkpoint, take_texts,
};
use crate::segment_index::SegmentIndex;
use crate::snapshot_coverage::SnapshotTableCoverage;

/// LIMIT: how many tables a segment can define. The same limit applies to the tables of a batch.
pub(crate) const TABLES_MAX: usize = u16::MAX as usize;
/// LIMIT: how many snapshots a journal remembers. At one an hour, these are the snapshots of six weeks.
pub(crate) const SNAPSHOTS_MAX: usize = 1000;
/// The stored operation of a delete with [`RowChange::by_client`].
const CLIENT_DELETE: u8 = 4;

/// An event that the journal records beside the changes and the snapshots' items.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JournalEventRecord {
    /// Changes are missing here. The partitions in `lost` do not continue from their earlier positions.
    Gap {
        /// When the gap was found.
        at: UnixMicros,
        /// Why the changes are missing, in one sentence.
        why: String,
        /// The last position of each affected partition before the gap. After the gap, each partition restarts at any
        /// position or never appears again.
        lost: Checkpoint,
    },
    /// The first note of a segment. Only the changes of single tables are missing around the gap before it.
    Continued {
        /// Where the changes of all other tables continue.
        at: Checkpoint,
        /// The tables whose changes are left out from here on.
        without: Vec<String>,
    },
    /// These partitions have ended, and the journal stops tracking their positions.
    Forgot(Checkpoint),
    /// A snapshot begins. Its pages follow, and between them the changes that happen at the same time.
    Began {
        /// The number of the snapshot.
        snapshot: u64,
        /// When the snapshot began, by the writer's clock.
        at: UnixMicros,
        /// The source's newest position when the snapshot began. The pages may or may not include later changes.
        head: Checkpoint,
    },
    /// The tables of the snapshot that has just begun.
    Covers(SnapshotTableCoverage),
    /// A snapshot ends.
    Ended {
        /// The number of the snapshot.
        snapshot: u64,
        /// When the snapshot ended, by the writer's clock.
        at: UnixMicros,
        /// Whether all pages of the snapshot were written. If not, the snapshot was given up.
        whole: bool,
        /// The source position at which the snapshot is consistent. The pages, plus the changes up to this position,
        /// give the source's state there. Empty if the snapshot was given up.
        head: Checkpoint,
    },
    /// driftless allowed the source to discard its history up to these positions.
    Released(Checkpoint),
    /// Comes right before a gap. Up to this time, the journal has every change.
    Observed(UnixMicros),
    /// The snapshot that has just begun is a *roll-up*: the one before it, with the changes since.
    RolledUp {
        /// When the last snapshot ended that was read from the source.
        scanned_at: UnixMicros,
    },
}

/// A summary of a journal up to some record: positions, latest commit time and snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(crate) struct JournalState {
    /// The position that each partition has reached.
    pub(crate) reached: Checkpoint,
    /// The latest known commit time so far.
    pub(crate) latest: UnixMicros,
    /// The number of the last snapshot that was begun.
    pub(crate) last_snapshot: u64,
    /// The snapshots, oldest first. The last one may be unfinished; then its `ended` is 0.
    pub(crate) snapshots: Vec<JournalSnapshot>,
}

impl JournalState {
    /// Updates the state with `note`, which is in the frame `sequence`.
    pub(crate) fn apply(&mut self, note: &JournalEventRecord, sequence: u64) {
        match note {
            JournalEventRecord::Gap { lost, .. } => {
                self.reached.retain(|partition| !lost.names(partition));
                // Changes that happened during the current snapshot are missing, so it can never become complete.
                self.give_up();
            }
            JournalEventRecord::Forgot(positions) => {
                self.reached.retain(|partition| !positions.names(partition))
            }
            JournalEventRecord::Began { snapshot, at, .. } => {
                self.give_up();
                self.last_snapshot = *snapshot;
                let excess = (self.snapshots.len() + 1).saturating_sub(SNAPSHOTS_MAX);
                self.snapshots.drain(..excess);
                let begun = JournalSnapshot {
                    id: *snapshot,
                    began: sequence,
                    began_at: *at,
                    ended: 0,
                    ended_at: 0,
                };
                self.snapshots.push(begun);
            }
            JournalEventRecord::Ended {
                snapshot,
                at,
                whole,
                ..
            } => {
                if !whole {
                    self.give_up();
                } else if let Some(open) = self
                    .snapshots
                    .last_mut()
                    .filter(|s| s.id == *snapshot && s.ended == 0)
                {
                    open.ended = sequence;
                    open.ended_at = *at;
                }
            }
            JournalEventRecord::Continued { .. }
            | JournalEventRecord::Covers(_)
            | JournalEventRecord::Released(_)
            | JournalEventRecord::Observed(_)
            | JournalEventRecord::RolledUp { .. } => {}
        }
    }

    /// Returns the number of the snapshot that is being written, if there is one.
    pub(crate) fn open_snapshot(&self) -> Option<u64> {
        self.snapshots
            .last()
            .filter(|snapshot| snapshot.ended == 0)
            .map(|snapshot| snapshot.id)
    }

    /// Forgets the snapshot that is being written, if there is one.
    pub(crate) fn give_up(&mut self) {
        self.snapshots.retain(|snapshot| snapshot.ended != 0);
    }

    /// Returns the complete snapshots, oldest first.
    pub(crate) fn whole(&self) -> impl DoubleEndedIterator<Item = &JournalSnapshot> {
        self.snapshots.iter().filter(|snapshot| snapshot.ended != 0)
    }
}

/// The earliest and the latest commit time of a frame's changes; both are 0 if no time is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) struct CommitTimeRange {
    pub(crate) earliest: UnixMicros,
    pub(crate) latest: UnixMicros,
}

impl CommitTimeRange {
    fn include(&mut self, at: UnixMicros) {
        if at != 0 {
            self.earliest = if self.earliest == 0 {
                at
            } else {
                self.earliest.min(at)
            };
            self.latest = if self.latest == 0 {
                at
            } else {
                self.latest.max(at)
            };
        }
    }
}

/// The tables that a segment has defined so far. The number of a table is its index.
#[derive(Clone, Debug, Default)]
pub(crate) struct SegmentTableRegistry(Vec<Arc<SourceTable>>);

impl SegmentTableRegistry {
    pub(crate) fn all(&self) -> &[Arc<SourceTable>] {
        &self.0
    }

    /// Returns the number of `table` in this segment, and whether this call had to add the table.
    fn number(&mut self, table: &Arc<SourceTable>) -> (u32, bool) {
        let known = self.0.iter().rposition(|known| Arc::ptr_eq(known, table));
        match known.or_else(|| self.0.iter().rposition(|known| known == table)) {
            Some(number) => (number as u32, false),
            None => {
                self.0.push(Arc::clone(table));
                ((self.0.len() - 1) as u32, true)
            }
        }
    }

    /// Adds the table of a `definition`. A rewound reader may see a definition twice; both must be equal.
    fn define(&mut self, definition: &StoredTableDefinition<'_>) -> Result<()> {
        let number = definition.number as usize;
        match self.0.get(number) {
            Some(known) if known.name == definition.name && known.shape == definition.shape => {
                Ok(())
            }
            None if number == self.0.len() && number < TABLES_MAX => {
                self.0.push(Arc::new(SourceTable {
                    name: definition.name.to_owned(),
                    shape: definition.shape.to_owned(),
                }));
                Ok(())
            }
            _ => Err(Error::corrupt(
                "a table is defined twice or in the wrong order",
            )),
        }
    }
}

/// Appends `piece`, a part of `batch`, to `out`: as a page if `snapshot` is set, otherwise as a run. Includes a
/// definition of each table that is new to the segment. Widens `span` to cover the commit times of a run. A page has
/// none: its rows may tell when they were written, but that does not show that the journal knows the state of that time.
///
/// # Errors
/// Bug, when `batch` comes from a scan by cursor, but holds anything other than plain rows, such as a delete.
pub(crate) fn encode_run(
    out: &mut Vec<u8>,
    tables: &mut SegmentTableRegistry,
    span: &mut CommitTimeRange,
    snapshot: Option<u64>,
    batch: &ChangeBatch,
    piece: &BatchSubrange,
) -> Result<()> {
    match snapshot {
        None => put(out, kind::RUN),
        Some(snapshot) => put(out, (kind::PAGE, snapshot)),
    }
    let mut fresh = Vec::new();
    let mut numbers = Vec::with_capacity(batch.tables().len());
    for table in batch.tables() {
        let (number, is_new) = tables.number(table);
        if is_new {
            fresh.push((number, table));
        }
        numbers.push((table, number));
    }
    let points = &batch.resume_points()[piece.points.clone()];
    put(
        out,
        ChangeRunHeader {
            partition: batch.partition.as_str(),
            steps: steps_number(batch.steps),
            base: StoredPosition::of(&piece.base),
            tables: fresh.len() as u32,
            points: points.len() as u32,
            rows: piece.rows.len() as u32,
        },
    );
    for (number, table) in fresh {
        put(
            out,
            StoredTableDefinition {
                number,
                name: &table.name,
                shape: &table.shape,
            },
        );
    }
    for point in points {
        let changes = (point.changes - piece.rows.start) as u32;
        put(
            out,
            StoredResumePoint {
                changes,
                upto: StoredPosition::of(&point.upto),
            },
        );
    }
    let mut last = 0;
    for index in piece.rows.clone() {
        let row = batch.row(index);
        if !Arc::ptr_eq(numbers[last].0, row.table) {
            let found = numbers
                .iter()
                .position(|(table, _)| Arc::ptr_eq(table, row.table));
            last = found.expect("a batch must list the tables of all its rows");
        }
        if snapshot.is_none() {
            span.include(row.at);
        }
        let mut stored = StoredRow {
            op: op_number(row),
            fresh: row.fresh,
            table: numbers[last].1,
            at: row.at,
            key: row.key,
            body: row.body,
            extra: row.from,
        };
        if batch.steps != ChangePositionScheme::Cursor {
            put(out, stored);
            continue;
        }
        if row.op != ChangeOp::Put || row.fresh || row.from.is_some() || row.at != 0 {
            return Err(Error::bug(
                "cannot write to the journal: a scan by cursor returned a change instead of a row",
            ));
        }
        let cursor = batch.position(index);
        stored.extra = cursor.boundary();
        put(out, stored);
    }
    Ok(())
}

fn steps_number(steps: ChangePositionScheme) -> u8 {
    match steps {
        ChangePositionScheme::Ordinal => 0,
        ChangePositionScheme::Key => 1,
        ChangePositionScheme::Cursor => 2,
    }
}

fn op_number(row: RowChange<'_>) -> u8 {
    match row.op {
        ChangeOp::Put => 0,
        ChangeOp::Patch => 1,
        ChangeOp::Delete if row.by_client => CLIENT_DELETE,
        ChangeOp::Delete => 2,
        ChangeOp::Clear => 3,
    }
}

/// Appends the first record of a segment, which holds the state of the journal.
pub(crate) fn encode_state(out: &mut Vec<u8>, state: &JournalState) {
    put(out, kind::STATE);
    put_checkpoint(out, &state.reached);
    put(
        out,
        (
            state.latest,
            state.last_snapshot,
            state.snapshots.len() as u32,
        ),
    );
    for snapshot in &state.snapshots {
        put(out, *snapshot);
    }
}

pub(crate) fn encode_note(out: &mut Vec<u8>, note: &JournalEventRecord) {
    match note {
        JournalEventRecord::Gap { at, why, lost } => {
            put(out, (kind::GAP, *at, why.as_str()));
            put_checkpoint(out, lost);
        }
        JournalEventRecord::Continued { at, without } => {
            put(out, kind::CONTINUED);
            put_texts(out, without);
            put_checkpoint(out, at);
        }
        JournalEventRecord::Covers(coverage) => coverage.encode(out),
        JournalEventRecord::Forgot(positions) => {
            put(out, kind::FORGOT);
            put_checkpoint(out, positions);
        }
        JournalEventRecord::Began { snapshot, at, head } => {
            put(out, (kind::BEGAN, *snapshot, *at));
            put_checkpoint(out, head);
        }
        JournalEventRecord::Ended {
            snapshot,
            at,
            whole,
            head,
        } => {
            put(out, (kind::ENDED, *snapshot, *at, *whole));
            put_checkpoint(out, head);
        }
        JournalEventRecord::RolledUp { scanned_at } => put(out, (kind::ROLLED_UP, scanned_at)),
        JournalEventRecord::Observed(until) => put(out, (kind::OBSERVED, until)),
        JournalEventRecord::Released(positions) => {
            put(out, kind::RELEASED);
            put_checkpoint(out, positions);
        }
    }
}

/// A decoded record.
pub(crate) enum JournalRecord {
    /// A run, or a page of a snapshot. [`ChangeRunDecoder::fill`] reads its changes piece by piece.
    Run(ChangeRunDecoder),
    /// The first record of a segment.
    State(JournalState),
    /// Describes the segment before.
    Index(SegmentIndex),
    /// An event, such as a gap.
    Note(JournalEventRecord),
}

/// Decodes the record at the offset `used` of `records`, and moves `used` past the record. For a run, moves `used` only
/// past the resume points, to the first change.
///
/// # Errors
/// Corrupt, when there is no valid record at that offset, or tables are defined in the wrong order.
pub(crate) fn decode(
    records: &[u8],
    used: &mut usize,
    tables: &mut SegmentTableRegistry,
) -> Result<JournalRecord> {
    let mut bytes = &records[*used..];
    let rest = &mut bytes;
    let record = match take(rest)? {
        kind::RUN => JournalRecord::Run(ChangeRunDecoder::decode(records, rest, tables, None)?),
        kind::PAGE => {
            let snapshot = take(rest)?;
            JournalRecord::Run(ChangeRunDecoder::decode(
                records,
                rest,
                tables,
                Some(snapshot),
            )?)
        }
        kind::STATE => {
            let reached = take_checkpoint(rest)?;
            let (latest, last_snapshot, count): (UnixMicros, u64, u32) = take(rest)?;
            let mut state = JournalState {
                reached,
                latest,
                last_snapshot: checked_number(last_snapshot)?,
                snapshots: Vec::new(),
            };
            for _ in 0..count {
                state.snapshots.push(take(rest)?);
            }
            JournalRecord::State(state)
        }
        kind::GAP => {
            let (at, why): (UnixMicros, &str) = take(rest)?;
            JournalRecord::Note(JournalEventRecord::Gap {
                at,
                why: why.to_owned(),
                lost: take_checkpoint(rest)?,
            })
        }
        kind::CONTINUED => JournalRecord::Note(JournalEventRecord::Continued {
            without: take_texts(rest)?,
            at: take_checkpoint(rest)?,
        }),
        kind::COVERS => JournalRecord::Note(JournalEventRecord::Covers(
            SnapshotTableCoverage::decode(rest)?,
        )),
        kind::FORGOT => JournalRecord::Note(JournalEventRecord::Forgot(take_checkpoint(rest)?)),
        kind::BEGAN => {
            let (snapshot, at) = take(rest)?;
            JournalRecord::Note(JournalEventRecord::Began {
                snapshot: checked_number(snapshot)?,
                at,
                head: take_checkpoint(rest)?,
            })
        }
        kind::ENDED => {
            let (snapshot, at, whole) = take(rest)?;
            JournalRecord::Note(JournalEventRecord::Ended {
                snapshot,
                at,
                whole,
                head: take_checkpoint(rest)?,
            })
        }
        kind::ROLLED_UP => JournalRecord::Note(JournalEventRecord::RolledUp {
            scanned_at: take(rest)?,
        }),
        kind::INDEX => JournalRecord::Index(SegmentIndex::decode(rest)?),
        kind::OBSERVED => JournalRecord::Note(JournalEventRecord::Observed(take(rest)?)),
        kind::RELEASED => JournalRecord::Note(JournalEventRecord::Released(take_checkpoint(rest)?)),
        _ => return Err(Error::corrupt("a record has an unknown type")),
    };
    *used = records.len() - bytes.len();
    Ok(record)
}

/// A run or a page that is being read.
#[derive(Debug)]
pub(crate) struct ChangeRunDecoder {
    pub(crate) partition: PartitionId,
    /// The number of the snapshot, if this is one of its pages.
    pub(crate) snapshot: Option<u64>,
    steps: ChangePositionScheme,
    /// The position before the first unread change.
    pub(crate) base: Position,
    /// The offset of the first unread mark in the records.
    points: usize,
    /// How many marks are unread.
    points_left: u32,
    /// How many rows were read.
    row: u32,
    /// How many rows the run or page holds.
    rows: u32,
}

impl ChangeRunDecoder {
    fn decode(
        records: &[u8],
        rest: &mut &[u8],
        tables: &mut SegmentTableRegistry,
        snapshot: Option<u64>,
    ) -> Result<Self> {
        let head: ChangeRunHeader<'_> = take(rest)?;
        let steps = match head.steps {
            0 => ChangePositionScheme::Ordinal,
            1 => ChangePositionScheme::Key,
            2 => ChangePositionScheme::Cursor,
            _ => return Err(Error::corrupt("a run has an unknown type of positions")),
        };
        let base = head.base.position()?;
        if base == Position::End {
            return Err(Error::corrupt("a run begins at the end of its partition"));
        }
        for _ in 0..head.tables {
            tables.define(&take(rest)?)?;
        }
        let points = records.len() - rest.len();
        // Marks come before the rows, but a batch needs them between the rows. So [`ChangeRunDecoder::fill`] reads the
        // resume points again as it reads the rows.
        for _ in 0..head.points {
            take::<StoredResumePoint<'_>>(rest)?;
        }
        let partition = PartitionId::new(head.partition);
        Ok(Self {
            partition,
            snapshot,
            steps,
            base,
            points,
            points_left: head.points,
            row: 0,
            rows: head.rows,
        })
    }

    /// Fills the empty `batch` with about `fill` bytes of unread changes, but with at least one change if any is left.
    /// Moves `used` past these changes. Returns true at the end of the run.
    ///
    /// # Errors
    /// Corrupt, when the records hold no valid changes there.
    pub(crate) fn fill(
        &mut self,
        records: &[u8],
        used: &mut usize,
        tables: &SegmentTableRegistry,
        batch: &mut ChangeBatch,
        fill: usize,
    ) -> Result<bool> {
        batch.begin(&self.partition, self.base.clone(), self.steps);
        let mut bytes = &records[*used..];
        let mut point = self.resume_point(records)?;
        loop {
            while let Some((_, upto, next)) = point.take_if(|(changes, ..)| *changes == self.row) {
                if upto < *batch.upto() {
                    return Err(Error::corrupt(
                        "the resume points of a run are not in order",
                    ));
                }
                batch.resume_at(upto);
                self.points = next;
                self.points_left -= 1;
                point = self.resume_point(records)?;
            }
            if self.row == self.rows {
                break;
            }
            if *batch.upto() == Position::End {
                return Err(Error::corrupt(
                    "a change comes after the end of its partition",
                ));
            }
            if batch.bytes() >= fill && !batch.is_empty() {
                break;
            }
            fill_row(&take(&mut bytes)?, tables, batch)?;
            self.row += 1;
        }
        *used = records.len() - bytes.len();
        self.base = batch.reached();
        match (self.row == self.rows, point) {
            (true, Some(_)) => Err(Error::corrupt("a resume point is outside its run")),
            (done, _) => Ok(done),
        }
    }

    /// Returns the next unread mark and the offset of the resume point after it. A resume point has a number of changes
    /// and a position.
    fn resume_point(&self, records: &[u8]) -> Result<Option<(u32, Position, usize)>> {
        if self.points_left == 0 {
            return Ok(None);
        }
        let mut bytes = &records[self.points..];
        let stop: StoredResumePoint<'_> = take(&mut bytes)?;
        Ok(Some((
            stop.changes,
            stop.upto.position()?,
            records.len() - bytes.len(),
        )))
    }
}

fn fill_row(
    stored: &StoredRow<'_>,
    tables: &SegmentTableRegistry,
    batch: &mut ChangeBatch,
) -> Result<()> {
    let op = match stored.op {
        0 => ChangeOp::Put,
        1 => ChangeOp::Patch,
        2 | CLIENT_DELETE => ChangeOp::Delete,
        3 => ChangeOp::Clear,
        _ => return Err(Error::corrupt("a change has an unknown operation")),
    };
    let table = tables.0.get(stored.table as usize);
    let table = batch
        .table(table.ok_or_else(|| Error::corrupt("a change names a table that is not defined"))?);
    if batch.steps != ChangePositionScheme::Cursor {
        batch.push_moved(
            op,
            stored.fresh,
            table,
            stored.key,
            stored.body,
            stored.extra,
            stored.at,
        );
        if stored.op == CLIENT_DELETE {
            batch.mark_by_client();
        }
        return Ok(());
    }
    let cursor = stored
        .extra
        .filter(|_| op == ChangeOp::Put && !stored.fresh && stored.at == 0);
    let cursor =
        cursor.ok_or_else(|| Error::corrupt("a scan by cursor holds a change instead of a row"))?;
    batch.push_scanned(table, stored.key, stored.body, cursor);
    Ok(())
}
