//! A batch: a run of consecutive changes of one partition, in one byte arena.
//!
//! A batch owns all bytes of its changes; a change is a few offsets. Nothing is allocated or reference-counted per
//! change. A dropped batch returns its buffers to its [`BufferRecycler`], the pool that it came from. This creates the
//! backpressure: to read further, a source needs an empty batch.
//!
//! **Positions.** The *resume points* of a batch are the positions from which the source can resume: the ends of its
//! transactions. A change between two resume points gets its position in one of three ways:
//!
//! - [`ChangePositionScheme::Ordinal`]: the previous mark, plus the number of changes since that resume point.
//! - [`ChangePositionScheme::Key`]: the change's own key. For scans, where a count would not work: a second scan may
//!   find other rows.
//! - [`ChangePositionScheme::Cursor`]: an encoding of the key that sorts in scan order. For scans that are not in
//!   bytewise key order.
//!
//! Changes after the last resume point belong to a source transaction that is still open. A sink may stage them, but
//! must not commit them as if they were complete.

mod batch_editing;

use std::sync::Arc;

pub use batch_editing::{ChangeEdit, ChangeReplacementParts};

use crate::model::{PartitionId, Position, UnixMicros};

/// What a change does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ChangeOp {
    /// Sets the whole body of a key, whether or not the key existed.
    Put,
    /// Sets part of a body. The other parts keep their values from the *older image*: the row before this change. If
    /// the patch changes the key, [`RowChange::from`] is the old key, and a delete of the old key follows the patch.
    Patch,
    /// Removes a key. Harmless if the key does not exist.
    Delete,
    /// Removes every row of the table. The key is empty.
    Clear,
}

/// A table of the source, and how to read its bodies. A key-value layout has one table, without a name.
#[derive(Debug, PartialEq, Eq, Default)]
pub struct SourceTable {
    /// Full name as the source writes it (`public.accounts`); empty in key-value layouts. Two `SourceTable`s with one name
    /// are the same table, perhaps with different shapes.
    pub name: String,
    /// The source backend's own description of columns and keys; opaque to all other code.
    pub shape: Vec<u8>,
}

impl SourceTable {
    /// Returns whether this is a pseudo-table, which presents other data of the source as rows, such as the values of
    /// sequences. Such rows have no commit time.
    pub fn is_pseudo(&self) -> bool {
        self.name.starts_with('!')
    }
}

/// A range of bytes in an arena.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) struct ArenaSpan {
    start: u32,
    len: u32,
}

impl ArenaSpan {
    fn is_empty(self) -> bool {
        self.len == 0
    }

    pub(crate) fn of(self, arena: &[u8]) -> &[u8] {
        let start = self.start as usize;
        arena
            .get(start..start + self.len as usize)
            .expect("a span must lie within its own arena")
    }

    /// Returns the span between two offsets of an arena.
    fn between(start: usize, end: usize) -> Self {
        let offset = |at: usize| u32::try_from(at).expect("an arena must stay under 4 GiB");
        Self {
            start: offset(start),
            len: offset(end) - offset(start),
        }
    }

    /// Appends bytes to an arena and returns the span that they occupy there.
    pub(crate) fn append(arena: &mut Vec<u8>, bytes: &[u8]) -> Self {
        let start = arena.len();
        arena.extend_from_slice(bytes);
        Self::between(start, arena.len())
    }
}

/// One change, as offsets into its batch; read it through [`ChangeBatch::row`].
#[derive(Clone, Copy, Debug)]
pub struct PackedChange {
    op: ChangeOp,
    fresh: bool,
    by_client: bool,
    moved: bool,
    table: u16,
    key: ArenaSpan,
    body: ArenaSpan,
    /// The row's previous key, if `moved` is set. A batch with [`ChangePositionScheme::Cursor`] stores the cursor here
    /// instead.
    from: ArenaSpan,
    at: UnixMicros,
}

/// A change with its bytes.
#[derive(Clone, Copy, Debug)]
pub struct RowChange<'a> {
    /// What the change does.
    pub op: ChangeOp,
    /// Whether the source says that the key is new (an INSERT). Then a sink may skip the search for the key, but must
    /// still be correct if the key exists.
    pub fresh: bool,
    /// Whether the source says that a client has made this delete, and not its own expiry. Only DynamoDB tells.
    pub by_client: bool,
    /// The table of the row.
    pub table: &'a Arc<SourceTable>,
    /// Key of the row, in the form that all backends of the layout share.
    pub key: &'a [u8],
    /// Body of the row, in the source backend's own encoding. A sink gets it in the sink backend's encoding.
    pub body: &'a [u8],
    /// The row's previous key, if a patch has changed the key.
    pub from: Option<&'a [u8]>,
    /// Commit time at the source; 0 if it is unknown.
    pub at: UnixMicros,
}

/// A position in a batch from which the source can resume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchResumePoint {
    /// How many changes of the batch are at or before this position.
    pub changes: usize,
    /// The position from which the source can resume.
    pub upto: Position,
}

/// How to find the position of a change between two resume points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum ChangePositionScheme {
    /// The last resume point before the change, plus the number of changes since then.
    #[default]
    Ordinal,
    /// The key of the change. For scans in key order.
    Key,
    /// The change's cursor: an encoding of its key that sorts in scan order; see [`ChangeBatch::push_scanned`]. For stores
    /// whose scan order is not the byte order of the keys, such as a table with signed numbers as keys.
    Cursor,
}

/// The buffers of a batch. A later batch reuses them.
#[derive(Debug, Default)]
pub struct BatchBuffers {
    arena: Vec<u8>,
    changes: Vec<PackedChange>,
    points: Vec<BatchResumePoint>,
    /// If no change has come since the last resume point, [`ChangeBatch::resume_at`] moves that resume point forward
    /// instead of adding a new mark. For each moved mark, this list keeps the index and the original position, where a
    /// transaction ended.
    ends: Vec<(usize, Position)>,
    tables: Vec<Arc<SourceTable>>,
}

impl BatchBuffers {
    /// Returns how many bytes the arena has allocated.
    pub fn capacity(&self) -> usize {
        self.arena.capacity()
    }
}

/// Takes back the buffers of a dropped batch. A pool implements this.
pub trait BufferRecycler: Send + Sync {
    /// Takes the buffers back. After that, the pool may hand out one more batch.
    fn recycle(&self, buffers: BatchBuffers);
}

/// Consecutive changes of one partition, and the positions from which the source can resume.
#[derive(Default)]
pub struct ChangeBatch {
    /// The partition that the changes belong to.
    pub partition: PartitionId,
    /// How to find positions between marks.
    pub steps: ChangePositionScheme,
    /// The position before the first change.
    base: Position,
    buffers: BatchBuffers,
    /// How many changes were left out by a filter and then removed from the batch.
    forgotten: u64,
    recycler: Option<Arc<dyn BufferRecycler>>,
}

impl ChangeBatch {
    /// Creates an empty batch that returns its buffers to no pool. For uses where backpressure does not matter.
    pub fn unpooled() -> Self {
        Self::default()
    }

    /// Creates an empty batch that uses `buffers`, and returns them to `recycler` when it is dropped.
    pub fn with_buffers(
        mut buffers: BatchBuffers,
        recycler: Option<Arc<dyn BufferRecycler>>,
    ) -> Self {
        buffers.arena.clear();
        buffers.changes.clear();
        buffers.points.clear();
        buffers.ends.clear();
        buffers.tables.clear();
        let (partition, steps, base) = Default::default();
        Self {
            partition,
            steps,
            base,
            buffers,
            forgotten: 0,
            recycler,
        }
    }

    /// Empties this batch, which keeps its buffers.
    pub fn clear(&mut self) {
        *self = Self::with_buffers(std::mem::take(&mut self.buffers), self.recycler.take());
    }

    /// Appends the changes and resume points of `next`, which must begin where this batch ends.
    pub fn append(&mut self, next: &Self) {
        let mut copied = 0;
        for (index, point) in next.resume_points().iter().enumerate() {
            (copied..point.changes).for_each(|at| self.push_row(next.row(at)));
            copied = point.changes;

            self.resume_at(next.end_before(index).clone());
            if *self.upto() != point.upto {
                self.resume_at(point.upto.clone());
            }
        }
        (copied..next.len()).for_each(|at| self.push_row(next.row(at)));
    }

    /// Copies `other` into this empty batch, which keeps its own buffers.
    pub fn copy_from(&mut self, other: &Self) {
        assert!(
            self.is_empty() && self.buffers.points.is_empty(),
            "a batch must be empty when `copy_from` is called"
        );
        self.partition = other.partition.clone();
        self.steps = other.steps;
        self.base = other.base.clone();
        self.buffers.arena.extend_from_slice(&other.buffers.arena);
        self.buffers
            .changes
            .extend_from_slice(&other.buffers.changes);
        self.buffers.points.extend_from_slice(&other.buffers.points);
        self.buffers.ends.extend_from_slice(&other.buffers.ends);
        self.buffers.tables.extend_from_slice(&other.buffers.tables);
    }

    /// Sets the partition, the position `base` at which the batch begins, and how to find positions between marks. Must
    /// come before the first change.
    pub fn begin(&mut self, partition: &PartitionId, base: Position, steps: ChangePositionScheme) {
        assert!(
            self.is_empty() && self.buffers.points.is_empty(),
            "a batch must be empty when `begin` is called"
        );
        assert!(
            base != Position::End,
            "a batch must not begin at the end of a partition"
        );
        self.partition = partition.clone();
        self.base = base;
        self.steps = steps;
    }

    /// Returns the index of a table in this batch, and adds the table if it is new. Cheap if the last change named the
    /// same table.
    pub fn table(&mut self, table: &Arc<SourceTable>) -> u16 {
        let tables = &mut self.buffers.tables;
        let index = tables
            .iter()
            .rposition(|known| Arc::ptr_eq(known, table))
            .unwrap_or_else(|| {
                tables.push(Arc::clone(table));
                tables.len() - 1
            });
        u16::try_from(index).expect("a batch must name fewer than 65 536 table shapes")
    }

    /// Appends a change. `fresh` says that the key is new, according to the source.
    pub fn push(
        &mut self,
        op: ChangeOp,
        fresh: bool,
        table: u16,
        key: &[u8],
        body: &[u8],
        at: UnixMicros,
    ) {
        self.push_moved(op, fresh, table, key, body, None, at);
    }

    /// Appends a change. `from` is the row's previous key, if that differs from `key`.
    #[allow(clippy::too_many_arguments)] // The fields of a change, each needed.
    pub fn push_moved(
        &mut self,
        op: ChangeOp,
        fresh: bool,
        table: u16,
        key: &[u8],
        body: &[u8],
        from: Option<&[u8]>,
        at: UnixMicros,
    ) {
        assert!(
            usize::from(table) < self.buffers.tables.len(),
            "a change must name a table of its batch"
        );
        let arena = &mut self.buffers.arena;
        let key = ArenaSpan::append(arena, key);
        let body = ArenaSpan::append(arena, body);
        let moved = from.is_some();
        let from = from.map_or(ArenaSpan::default(), |from| ArenaSpan::append(arena, from));
        self.buffers.changes.push(PackedChange {
            op,
            fresh,
            by_client: false,
            moved,
            table,
            key,
            body,
            from,
            at,
        });
    }

    /// Appends a change of another batch.
    pub fn push_row(&mut self, row: RowChange<'_>) {
        let table = self.table(row.table);
        self.push_moved(
            row.op, row.fresh, table, row.key, row.body, row.from, row.at,
        );
        if row.by_client {
            self.mark_by_client();
        }
    }

    /// Sets [`RowChange::by_client`] for the delete that was appended last.
    pub fn mark_by_client(&mut self) {
        let last = self.buffers.changes.last_mut();
        let delete = last
            .filter(|change| change.op == ChangeOp::Delete)
            .expect("the last change must be a delete");
        delete.by_client = true;
    }

    /// Appends a row that a scan found, as a put with a cursor. Only for batches with [`ChangePositionScheme::Cursor`],
    /// which the store sets before the first change.
    ///
    /// The cursor grows bytewise from row to row and is never empty. It depends on the row's key alone, so that every
    /// scan finds a row at the same position.
    pub fn push_scanned(&mut self, table: u16, key: &[u8], body: &[u8], cursor: &[u8]) {
        debug_assert!(
            self.steps == ChangePositionScheme::Cursor,
            "the batch must use `Steps::Cursor`"
        );
        self.push_moved(ChangeOp::Put, false, table, key, body, Some(cursor), 0);
        if let Some(change) = self.buffers.changes.last_mut() {
            change.moved = false;
        }
    }

    /// Marks a position from which the source can resume: every change so far is at or before `upto`.
    pub fn resume_at(&mut self, upto: Position) {
        assert!(
            upto >= *self.upto(),
            "a resume point must not be before the previous one: {upto} after {}",
            self.upto()
        );
        let changes = self.len();
        let index = self.buffers.points.len();
        match self.buffers.points.last_mut() {
            Some(last) if last.changes == changes => {
                let before = std::mem::replace(&mut last.upto, upto);
                if self
                    .buffers
                    .ends
                    .last()
                    .is_none_or(|(moved, _)| moved + 1 != index)
                {
                    self.buffers.ends.push((index - 1, before));
                }
            }
            _ => self.buffers.points.push(BatchResumePoint { changes, upto }),
        }
    }

    /// Returns the end of the last source transaction up to the resume point with the index `point` in
    /// [`ChangeBatch::resume_points`]. Usually that is the resume point's own position. It is earlier if an idle source has
    /// moved the resume point forward.
    pub fn end_before(&self, point: usize) -> &Position {
        let ends = &self.buffers.ends;
        let moved = ends.binary_search_by_key(&point, |(moved, _)| *moved);
        moved.map_or(&self.buffers.points[point].upto, |at| &ends[at].1)
    }

    /// Replaces the transaction boundary `old` by the later boundary `new`, in the batch's start position and in its
    /// marks. The source must have committed no change between the two. `new` must be before the next resume point.
    pub fn recount(&mut self, old: &Position, new: &Position) {
        if self.base.boundary() == old.boundary()
            && let Position::At { at, .. } = new
        {
            self.base = Position::At {
                at: Arc::clone(at),
                ordinal: self.base.ordinal(),
            };
        }
        for point in self
            .buffers
            .points
            .iter_mut()
            .filter(|point| point.upto == *old)
        {
            point.upto.clone_from(new);
        }
    }

    /// Returns the number of changes.
    pub fn len(&self) -> usize {
        self.buffers.changes.len()
    }

    /// Returns whether the batch has no changes. It may still have marks.
    pub fn is_empty(&self) -> bool {
        self.buffers.changes.is_empty()
    }

    /// Returns the size in bytes of the arena, which holds the keys and bodies. The [`PackedChange`] structs do not count.
    pub fn bytes(&self) -> usize {
        self.buffers.arena.len()
    }

    /// Returns the position at which the batch begins.
    pub fn base(&self) -> &Position {
        &self.base
    }

    /// Returns the position of the batch's last resume point, or the position at which the batch begins if it has no
    /// resume point.
    pub fn upto(&self) -> &Position {
        self.buffers
            .points
            .last()
            .map_or(&self.base, |point| &point.upto)
    }

    /// Returns the positions from which the source can resume, in order.
    pub fn resume_points(&self) -> &[BatchResumePoint] {
        &self.buffers.points
    }

    /// Returns how many changes are at or before the last resume point. Those after it belong to an open source
    /// transaction.
    pub fn closed(&self) -> usize {
        self.buffers.points.last().map_or(0, |point| point.changes)
    }

    /// Returns whether the batch ends within a source transaction.
    pub fn is_open(&self) -> bool {
        self.closed() < self.len()
    }

    /// Returns the position at the end of the batch. If the batch ends within a source transaction, that is the position of
    /// the last change. Otherwise it is the position of the last resume point.
    pub fn reached(&self) -> Position {
        if self.is_open() {
            self.position(self.len() - 1)
        } else {
            self.upto().clone()
        }
    }

    /// Returns the tables that changes of this batch name.
    pub fn tables(&self) -> &[Arc<SourceTable>] {
        &self.buffers.tables
    }

    /// Returns the key of the change at `index`.
    pub fn key(&self, index: usize) -> &[u8] {
        self.buffers.changes[index].key.of(&self.buffers.arena)
    }

    /// Returns the change at `index`, with its bytes.
    pub fn row(&self, index: usize) -> RowChange<'_> {
        let change = &self.buffers.changes[index];
        let arena = &self.buffers.arena;
        RowChange {
            op: change.op,
            fresh: change.fresh,
            by_client: change.by_client,
            table: &self.buffers.tables[usize::from(change.table)],
            key: change.key.of(arena),
            body: change.body.of(arena),
            from: change.moved.then(|| change.from.of(arena)),
            at: change.at,
        }
    }

    /// Returns all changes, with their bytes.
    pub fn rows(&self) -> impl ExactSizeIterator<Item = RowChange<'_>> {
        (0..self.len()).map(|index| self.row(index))
    }

    /// Returns the changes that a sink at the position `reached` lacks.
    pub fn rows_after<'a>(&'a self, reached: &'a Position) -> impl Iterator<Item = RowChange<'a>> {
        (0..self.len())
            .skip_while(|index| self.position(*index) <= *reached)
            .map(|index| self.row(index))
    }

    /// Returns the position right after the change at `index`. With [`ChangePositionScheme::Ordinal`] that is always
    /// the previous mark plus a count of changes. Even the last change of a transaction does not get the position of
    /// the next resume point.
    pub fn position(&self, index: usize) -> Position {
        match self.steps {
            ChangePositionScheme::Key => Position::at(self.row(index).key),
            ChangePositionScheme::Cursor => {
                Position::at(self.buffers.changes[index].from.of(&self.buffers.arena))
            }
            ChangePositionScheme::Ordinal => {
                let before = self
                    .buffers
                    .points
                    .partition_point(|point| point.changes <= index);
                let (boundary, start) = match before.checked_sub(1).map(|i| &self.buffers.points[i])
                {
                    Some(point) => (&point.upto, point.changes),
                    None => (&self.base, 0),
                };
                boundary.plus((index - start) as u64 + 1)
            }
        }
    }
}

impl Drop for ChangeBatch {
    fn drop(&mut self) {
        if let Some(recycler) = self.recycler.take() {
            recycler.recycle(std::mem::take(&mut self.buffers));
        }
    }
}

impl std::fmt::Debug for ChangeBatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Never print the bytes: they may hold a user's private keys.
        write!(
            f,
            "Batch({} {}..{}, {} changes)",
            self.partition,
            self.base,
            self.upto(),
            self.len()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_between_marks_count_from_the_previous_mark() {
        let mut batch = ChangeBatch::unpooled();
        batch.begin(
            &PartitionId::new("p"),
            Position::at("10").plus(2),
            ChangePositionScheme::Ordinal,
        );
        let table = batch.table(&Arc::default());
        for key in ["a", "b", "c", "d"] {
            batch.push(ChangeOp::Put, false, table, key.as_bytes(), b"", 0);
            if key == "b" {
                batch.resume_at(Position::at("20"));
            }
        }
        let positions: Vec<_> = (0..4).map(|i| batch.position(i).to_string()).collect();
        assert_eq!(positions, ["@10#3", "@10#4", "@20#1", "@20#2"]);
        assert!(batch.is_open());
        assert_eq!(batch.closed(), 2);
    }

    #[test]
    fn scanned_row_has_its_position_and_no_old_key() {
        let mut batch = ChangeBatch::unpooled();
        batch.begin(
            &PartitionId::new("!snapshot/1/t"),
            Position::Start,
            ChangePositionScheme::Key,
        );
        batch.steps = ChangePositionScheme::Cursor;
        let table = batch.table(&Arc::default());
        batch.push_scanned(table, b"-1", b"body", b"7f");
        batch.push_scanned(table, b"1", b"", b"81");
        assert_eq!(batch.position(0), Position::at("7f"));
        assert_eq!(batch.position(1), Position::at("81"));
        let row = batch.row(0);
        assert_eq!(
            (row.op, row.key, row.body, row.from),
            (ChangeOp::Put, &b"-1"[..], &b"body"[..], None)
        );
    }
}
