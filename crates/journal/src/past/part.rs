//! Cuts a tail's batch at its marks, the positions from which the source can resume. Pure: does no I/O.

use std::ops::Range;

use driftless_core::model::{Batch, Position};

/// Copies the index ranges `rows` and `marks` of `batch` into a new batch, which begins at the position `base`.
fn between(batch: &Batch, rows: Range<usize>, marks: Range<usize>, base: Position) -> Batch {
    let mut part = Batch::unpooled();
    part.begin(&batch.partition, base, batch.steps);
    let mut marks = batch.marks()[marks].iter().peekable();
    for index in rows {
        while let Some(mark) = marks.next_if(|mark| mark.changes <= index) {
            part.mark(mark.upto.clone());
        }
        let row = batch.row(index);
        let table = part.table(row.table);
        part.push_moved(row.op, row.fresh, table, row.key, row.body, row.from, row.at);
    }
    for mark in marks {
        part.mark(mark.upto.clone());
    }
    part
}

/// Returns the front of `batch`, up to and including its first `marks` marks. `marks` must be at least 1.
pub(super) fn front(batch: &Batch, marks: usize) -> Batch {
    between(batch, 0..batch.marks()[marks - 1].changes, 0..marks, batch.base().clone())
}

/// Returns the rest of `batch` after its first `marks` marks. Returns `None` if there is no rest, or if `marks` is 0.
pub(super) fn after(batch: &Batch, marks: usize) -> Option<Batch> {
    let last = &batch.marks()[marks.checked_sub(1)?];
    if last.upto == Position::End || (last.changes == batch.len() && marks == batch.marks().len()) {
        return None;
    }
    Some(between(batch, last.changes..batch.len(), marks..batch.marks().len(), last.upto.clone()))
}

/// Returns a batch without changes, which only says where `batch` begins.
pub(super) fn empty_at_base(batch: &Batch) -> Batch {
    let mut part = Batch::unpooled();
    part.begin(&batch.partition, batch.base().clone(), batch.steps);
    part.mark(batch.base().clone());
    part
}

/// If `position` is inside a source transaction, returns the position before that transaction. Otherwise returns
/// `position`.
pub(super) fn closed(position: &Position) -> Position {
    match position {
        Position::At { at, ordinal: 1.. } if at.is_empty() => Position::Start,
        Position::At { at, ordinal: 1.. } => Position::at(at),
        closed => closed.clone(),
    }
}
