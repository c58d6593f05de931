//! Edits the changes of a batch in place. A filter does this before any other code sees the batch.
//!
//! An edit preserves the number of changes, their order and the resume points. So all positions stay the same. A change
//! that is left out keeps its index but has no effect. A filter can remove such a change only if no position counts
//! changes: in the result of a scan or of a lookup. An edit also removes left-out and replaced bytes from the batch's
//! arena.

use super::{ArenaSpan, ChangeBatch, ChangeOp, ChangePositionScheme, RowChange};
use crate::error::Result;

/// What an edit does to a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeEdit {
    /// Keeps the change as it is.
    Keep,
    /// Replaces those parts of the change that are set in the [`ChangeReplacementParts`].
    Draft,
    /// Turns the change into a delete. If the [`ChangeReplacementParts`] sets a new key, that key is deleted.
    Remove,
    /// Leaves the change out.
    LeaveOut,
}

/// New parts of a change. Parts that are missing here stay as they are.
#[derive(Debug, Default)]
pub struct ChangeReplacementParts {
    key: Option<ArenaSpan>,
    body: Option<ArenaSpan>,
    from: Option<ArenaSpan>,
    arena: Vec<u8>,
}

impl ChangeReplacementParts {
    /// Sets the new key of the change.
    pub fn key(&mut self, key: &[u8]) {
        self.key = Some(ArenaSpan::append(&mut self.arena, key));
    }

    /// Sets [`RowChange::from`], the key that the row had before the change.
    pub fn from(&mut self, from: &[u8]) {
        self.from = Some(ArenaSpan::append(&mut self.arena, from));
    }

    /// Sets the new body, which `write` appends to its argument. If `write` returns false, the old body stays.
    ///
    /// # Errors
    /// Those of `write`.
    pub fn body(&mut self, write: impl FnOnce(&mut Vec<u8>) -> Result<bool>) -> Result<()> {
        let start = self.arena.len();
        self.body = write(&mut self.arena)?.then(|| ArenaSpan::between(start, self.arena.len()));
        Ok(())
    }

    fn clear(&mut self) {
        self.key = None;
        self.body = None;
        self.from = None;
        self.arena.clear();
    }
}

impl RowChange<'_> {
    /// Returns whether [`ChangeBatch::edit`] left this change out. `edit` turns such a change into a `fresh` delete of an
    /// empty key, which no source reports.
    pub fn is_left_out(&self) -> bool {
        self.op == ChangeOp::Delete && self.fresh && self.key.is_empty()
    }
}

impl ChangeBatch {
    /// Calls `each` for every change and applies the edit that it returns.
    ///
    /// # Errors
    /// The first error that `each` returns. The batch is then unusable.
    pub fn edit(
        &mut self,
        mut each: impl FnMut(RowChange<'_>, &mut ChangeReplacementParts) -> Result<ChangeEdit>,
    ) -> Result<()> {
        let mut draft = ChangeReplacementParts::default();
        let mut edited = false;
        for index in 0..self.len() {
            draft.clear();
            let edit = each(self.row(index), &mut draft)?;
            if edit == ChangeEdit::Keep {
                continue;
            }
            if !std::mem::replace(&mut edited, true) {
                self.carry_cursors();
            }
            self.apply(index, edit, &draft);
        }
        if edited {
            self.compact();
        }
        Ok(())
    }

    /// Removes the left-out changes, and adds them to [`ChangeBatch::forgotten`]. Returns how many of them came after the
    /// last remaining change. Only for rows of a scan or of a lookup, where no position counts changes.
    pub fn forget_left_out(&mut self) -> u64 {
        let points = &mut self.buffers.points;
        assert!(
            self.steps != ChangePositionScheme::Ordinal || points.is_empty(),
            "cannot remove changes: positions count them"
        );
        let before = self.buffers.changes.len();
        let mut kept = 0;
        let mut trailing = 0;
        let mut of_point = points.iter_mut().peekable();
        let mut index = 0;
        self.buffers.changes.retain(|change| {
            while let Some(point) = of_point.next_if(|point| point.changes <= index) {
                point.changes = kept;
            }
            index += 1;
            let keep = change.op != ChangeOp::Delete || !change.fresh || !change.key.is_empty();
            (kept, trailing) = if keep {
                (kept + 1, 0)
            } else {
                (kept, trailing + 1)
            };
            keep
        });
        of_point.for_each(|point| point.changes = kept);
        self.forgotten += (before - kept) as u64;
        trailing
    }

    /// Returns how many changes a filter left out and [`ChangeBatch::forget_left_out`] then removed.
    pub fn forgotten(&self) -> u64 {
        self.forgotten
    }

    /// Adds rows to [`ChangeBatch::forgotten`] that were left out of the batches from which this one is made.
    pub fn add_forgotten(&mut self, count: u64) {
        self.forgotten += count;
    }

    /// Moves the last resume point of a scanned page back to the last row that the filter kept. Otherwise the resume
    /// point would reveal the key of a left-out row. `trailing` is the number of left-out rows at the page's end. They
    /// are subtracted from [`ChangeBatch::forgotten`], because the next page reads them again. The page must not be empty.
    pub fn end_with_last_change(&mut self, trailing: u64) {
        self.forgotten -= trailing;
        let last = self.position(self.len() - 1);
        if let Some(point) = self
            .buffers
            .points
            .last_mut()
            .filter(|point| point.upto > last)
        {
            point.upto = last;
        }
    }

    /// Removes the source transaction that has the change at `index`, and all later ones.
    pub fn truncate_before(&mut self, index: usize) {
        let points = self
            .buffers
            .points
            .partition_point(|point| point.changes <= index);
        self.buffers.points.truncate(points);
        self.buffers.ends.retain(|(point, _)| *point < points);
        self.buffers.changes.truncate(self.closed());
    }

    /// Clears the resume points, so that a scan by key can reuse this batch for its next page. The batch must be empty.
    pub fn clear_resume_points(&mut self) {
        assert!(
            self.is_empty(),
            "a batch must have no changes when `clear_resume_points` is called"
        );
        self.buffers.points.clear();
        self.buffers.ends.clear();
        self.steps = ChangePositionScheme::Key;
    }

    /// Switches a batch from [`ChangePositionScheme::Key`] to [`ChangePositionScheme::Cursor`], with each change's
    /// current key as its cursor. A filter can then edit a key without changing the position.
    fn carry_cursors(&mut self) {
        if self.steps == ChangePositionScheme::Key {
            for change in &mut self.buffers.changes {
                change.from = change.key;
            }
            self.steps = ChangePositionScheme::Cursor;
        }
    }

    fn apply(&mut self, index: usize, edit: ChangeEdit, draft: &ChangeReplacementParts) {
        let arena = &mut self.buffers.arena;
        let change = &mut self.buffers.changes[index];
        let mut take = |span: Option<ArenaSpan>| {
            span.map(|span| ArenaSpan::append(arena, span.of(&draft.arena)))
        };
        match edit {
            ChangeEdit::Keep => {}
            ChangeEdit::Draft => {
                change.key = take(draft.key).unwrap_or(change.key);
                change.body = take(draft.body).unwrap_or(change.body);
                change.from = take(draft.from).unwrap_or(change.from);
            }
            ChangeEdit::Remove => {
                change.key = take(draft.key).unwrap_or(change.key);
                change.op = ChangeOp::Delete;
                change.fresh = false;
                change.body = ArenaSpan::default();
            }
            ChangeEdit::LeaveOut => {
                change.op = ChangeOp::Delete;
                change.fresh = true;
                change.key = ArenaSpan::default();
                change.body = ArenaSpan::default();
            }
        }
        if change.moved && edit != ChangeEdit::Draft {
            change.moved = false;
            change.from = ArenaSpan::default();
        }
    }

    /// Rebuilds the arena with only the bytes that changes still refer to.
    fn compact(&mut self) {
        let old = &self.buffers.arena;
        let mut arena = Vec::with_capacity(old.len());
        for change in &mut self.buffers.changes {
            let key = change.key;
            let cursor = change.from;
            change.key = ArenaSpan::append(&mut arena, key.of(old));
            change.body = ArenaSpan::append(&mut arena, change.body.of(old));
            // If a row keeps its key, its cursor is that key.
            change.from = if cursor == key {
                change.key
            } else {
                ArenaSpan::append(&mut arena, cursor.of(old))
            };
        }
        self.buffers.arena = arena;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::model::{PartitionId, Position};

    fn batch(steps: ChangePositionScheme) -> ChangeBatch {
        let mut batch = ChangeBatch::unpooled();
        batch.begin(&PartitionId::new("p"), Position::Start, steps);
        let table = batch.table(&Arc::default());
        for key in ["keep", "name", "drop", "gone"] {
            batch.push(ChangeOp::Put, true, table, key.as_bytes(), b"SECRET", 7);
        }
        batch.resume_at(Position::at("name"));
        batch
    }

    fn edited(steps: ChangePositionScheme) -> ChangeBatch {
        let mut batch = batch(steps);
        let each = |row: RowChange<'_>, draft: &mut ChangeReplacementParts| match row.key {
            b"name" => {
                draft.key(b"other");
                draft.body(|out| {
                    out.extend_from_slice(b"mask");
                    Ok(true)
                })?;
                Ok(ChangeEdit::Draft)
            }
            b"gone" => Ok(ChangeEdit::Remove),
            b"drop" => Ok(ChangeEdit::LeaveOut),
            _ => Ok(ChangeEdit::Keep),
        };
        batch.edit(each).unwrap();
        batch
    }

    #[test]
    fn edited_changes_keep_their_positions() {
        for steps in [ChangePositionScheme::Ordinal, ChangePositionScheme::Key] {
            let before = batch(steps);
            let after = edited(steps);
            let rows: Vec<_> = after
                .rows()
                .map(|row| (row.op, row.fresh, row.key, row.body, row.from))
                .collect();
            let nothing = &b""[..];
            assert_eq!(
                rows[0],
                (ChangeOp::Put, true, &b"keep"[..], &b"SECRET"[..], None)
            );
            assert_eq!(
                rows[1],
                (ChangeOp::Put, true, &b"other"[..], &b"mask"[..], None)
            );
            assert_eq!(rows[2], (ChangeOp::Delete, true, nothing, nothing, None));
            assert_eq!(
                rows[3],
                (ChangeOp::Delete, false, &b"gone"[..], nothing, None)
            );
            let left: Vec<_> = after.rows().map(|row| row.is_left_out()).collect();
            assert_eq!(left, [false, false, true, false]);
            for index in 0..4 {
                assert_eq!(after.position(index), before.position(index));
            }
            assert_eq!(
                (after.resume_points(), after.upto()),
                (before.resume_points(), before.upto())
            );
        }
    }

    #[test]
    fn delete_of_an_empty_key_is_not_left_out() {
        let mut page = ChangeBatch::unpooled();
        page.begin(
            &PartitionId::new("p"),
            Position::Start,
            ChangePositionScheme::Key,
        );
        let table = page.table(&Arc::default());
        page.push(ChangeOp::Delete, false, table, b"", b"", 0);
        page.edit(|_, _| Ok(ChangeEdit::Keep)).unwrap();
        assert!(!page.row(0).is_left_out());
        page.forget_left_out();
        assert_eq!((page.len(), page.forgotten()), (1, 0));
    }

    #[test]
    fn left_out_and_replaced_bytes_are_erased_from_memory() {
        let after = edited(ChangePositionScheme::Key);
        let found = after
            .buffers
            .arena
            .windows(6)
            .filter(|bytes| bytes == b"SECRET")
            .count();
        assert_eq!(found, 1, "only the unchanged row still contains it");
    }

    #[test]
    fn moved_change_keeps_its_old_key_unless_removed() {
        let moved = |edit: ChangeEdit| {
            let mut batch = ChangeBatch::unpooled();
            batch.begin(
                &PartitionId::new("p"),
                Position::Start,
                ChangePositionScheme::Ordinal,
            );
            let table = batch.table(&Arc::default());
            batch.push_moved(ChangeOp::Patch, false, table, b"k", b"b", Some(b"older"), 0);
            batch.edit(|_, _| Ok(edit)).unwrap();
            batch.row(0).from.map(<[u8]>::to_vec)
        };
        assert_eq!(moved(ChangeEdit::Draft).as_deref(), Some(&b"older"[..]));
        assert_eq!(moved(ChangeEdit::LeaveOut), None);
        assert_eq!(moved(ChangeEdit::Remove), None);
    }

    #[test]
    fn page_without_left_out_rows_ends_at_a_kept_key() {
        for (left_out, kept, upto) in [
            (&["a", "d"][..], &["b", "c"][..], "c"),
            (&["d", "c"], &["a", "b"], "b"),
            (&[], &["a", "b", "c", "d"], "d"),
        ] {
            let mut page = ChangeBatch::unpooled();
            page.begin(
                &PartitionId::new("!snapshot/1/r"),
                Position::Start,
                ChangePositionScheme::Key,
            );
            let table = page.table(&Arc::default());
            for key in ["a", "b", "c", "d"] {
                page.push(ChangeOp::Put, false, table, key.as_bytes(), b"", 0);
                if matches!(key, "b" | "d") {
                    page.resume_at(Position::at(key));
                }
            }
            let out = |row: RowChange<'_>| left_out.iter().any(|key| key.as_bytes() == row.key);
            page.edit(|row, _| {
                Ok(if out(row) {
                    ChangeEdit::LeaveOut
                } else {
                    ChangeEdit::Keep
                })
            })
            .unwrap();
            let trailing = page.forget_left_out();
            assert_eq!(page.forgotten(), left_out.len() as u64);
            page.end_with_last_change(trailing);
            let keys: Vec<_> = page
                .rows()
                .map(|row| std::str::from_utf8(row.key).unwrap())
                .collect();
            let passed = left_out.iter().filter(|key| **key < upto).count() as u64;
            assert_eq!((keys.as_slice(), page.forgotten()), (kept, passed));
            assert_eq!(
                (page.upto(), page.closed()),
                (&Position::at(upto), kept.len())
            );
            let before_b = kept.iter().filter(|key| **key <= "b").count();
            assert_eq!(page.resume_points()[0].changes, before_b);
            assert_eq!(
                page.position(kept.len() - 1),
                Position::at(*kept.last().unwrap())
            );
        }
    }

    #[test]
    fn emptied_page_can_be_filled_again() {
        let mut page = batch(ChangePositionScheme::Key);
        page.edit(|_, _| Ok(ChangeEdit::LeaveOut)).unwrap();
        page.forget_left_out();
        page.clear_resume_points();
        assert_eq!(
            (page.len(), page.upto(), page.forgotten()),
            (0, &Position::Start, 4)
        );
        let table = page.table(&Arc::default());
        page.push(ChangeOp::Put, false, table, b"z", b"", 0);
        page.resume_at(Position::at("z"));
        assert_eq!(page.position(0), Position::at("z"));
    }
}
