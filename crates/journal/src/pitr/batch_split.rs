//! Cuts a tail's batch at its resume points, the positions from which the source can resume. Pure: does no I/O.

use std::ops::Range;

use driftless_core::model::{ChangeBatch, Position};

/// Copies the index ranges `rows` and `points` of `batch` into a new batch, which begins at the position `base`.
fn between(
    batch: &ChangeBatch,
    rows: Range<usize>,
    points: Range<usize>,
    base: Position,
) -> ChangeBatch {
    let mut part = ChangeBatch::unpooled();
    part.begin(&batch.partition, base, batch.steps);
    let mut points = batch.resume_points()[points].iter().peekable();
    for index in rows {
        while let Some(point) = points.next_if(|point| point.changes <= index) {
            part.resume_at(point.upto.clone());
        }
        part.push_row(batch.row(index));
    }
    for point in points {
        part.resume_at(point.upto.clone());
    }
    part
}

/// Returns the front of `batch`, up to and including its first `points` marks. `points` must be at least 1.
pub(super) fn front(batch: &ChangeBatch, points: usize) -> ChangeBatch {
    between(
        batch,
        0..batch.resume_points()[points - 1].changes,
        0..points,
        batch.base().clone(),
    )
}

/// Returns the rest of `batch` after its first `points` marks. Returns `None` if there is no rest, or if `points` is 0.
pub(super) fn after(batch: &ChangeBatch, points: usize) -> Option<ChangeBatch> {
    let last = &batch.resume_points()[points.checked_sub(1)?];
    if last.upto == Position::End
        || (last.changes == batch.len() && points == batch.resume_points().len())
    {
        return None;
    }
    Some(between(
        batch,
        last.changes..batch.len(),
        points..batch.resume_points().len(),
        last.upto.clone(),
    ))
}

/// Returns a batch without changes, which only says where `batch` begins.
pub(super) fn empty_at_base(batch: &ChangeBatch) -> ChangeBatch {
    let mut part = ChangeBatch::unpooled();
    part.begin(&batch.partition, batch.base().clone(), batch.steps);
    part.resume_at(batch.base().clone());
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
