//! Reduces the changes of one commit to one final change for each key. Pure.
//!
//! A later change of a key replaces an earlier one. A *clear* (which empties a table) drops all earlier changes of its
//! table. The coalescer merges a *patch* (a partial update) with the row's earlier change. It cannot do so if the
//! earlier change removed the row, or if both are patches and one of them changes the row's key. The coalescer then
//! refuses the new patch, and the lane puts that patch into the next commit.

use std::hash::BuildHasher;
use std::sync::Arc;

use driftless_core::append_only_policy::AppendOnlyPolicy;
use driftless_core::convert::RowConverter;
use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, ChangeOp, ChangeSelection, RowChange, SourceTable};
use foldhash::fast::FixedState;
use hashbrown::HashTable;

const HASHER: FixedState = FixedState::with_seed(0x6472_6966_746c_6573);

/// Collects changes of one commit.
#[derive(Default)]
pub(crate) struct ChangeCoalescer {
    changes: ChangeSelection,
    index: HashTable<CoalescerSlot>,
    /// The tables of the collected changes, each name once. A key is hashed together with its table's index here.
    tables: Vec<Arc<SourceTable>>,
    /// For each change before the last `ChangeOp::Clear`: whether a later clear cancelled it. Empty if there was no clear.
    dead: Vec<bool>,
    bytes: usize,
    /// Extra bytes to count for a patch, because the lane may have to replace it by the whole row.
    pub(crate) patch_bytes: usize,
    /// The changes of this log are all kept, in order, for [`super::append_only_filter`] to reduce.
    pub(crate) append_only: Option<Arc<dyn AppendOnlyPolicy>>,
    scratch: Vec<u8>,
}

#[derive(Clone, Copy)]
struct CoalescerSlot {
    hash: u64,
    table: u16,
    pick: u32,
}

impl ChangeCoalescer {
    /// Returns the number of collected changes, including those that a later clear of their table has cancelled.
    pub(crate) fn len(&self) -> usize {
        self.changes.len()
    }

    /// Returns an upper bound of the bytes of keys and bodies so far.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Keeps a batch alive. Returns its number for [`ChangeCoalescer::add`].
    pub(crate) fn hold(&mut self, batch: &Arc<ChangeBatch>) -> u32 {
        self.changes.hold(batch)
    }

    /// Adds the change at index `at` of a held batch. Returns false, and adds nothing, if the sink must apply the
    /// earlier changes first.
    pub(crate) fn add(
        &mut self,
        batch: &ChangeBatch,
        held: u32,
        at: usize,
        converter: &dyn RowConverter,
    ) -> Result<bool> {
        let row = batch.row(at);
        let table = self.table(row.table);
        let position = u32::try_from(at).expect("a batch holds fewer than 2^32 changes");
        if self
            .append_only
            .as_ref()
            .is_some_and(|log| log.covers(row.table))
        {
            self.append(held, position, &row);
            return Ok(true);
        }
        if row.op == ChangeOp::Clear {
            self.clear(table);
            self.append(held, position, &row);
            return Ok(true);
        }
        let hash = HASHER.hash_one((table, row.key));
        let found = self.find(hash, table, row.key);
        if row.op == ChangeOp::Patch {
            return self.patch(held, position, &row, table, hash, found, converter);
        }
        match found {
            Some(pick) => {
                let old = self.changes.row(pick);
                // An insert that is updated within the commit is still an insert. An insert after a delete is not.
                let fresh = old.op == ChangeOp::Put && old.fresh && row.op == ChangeOp::Put;
                self.bytes += row.body.len();
                self.changes.replace(pick, held, position, fresh);
            }
            None => {
                self.enter(hash, table, held, position, &row);
            }
        }
        Ok(true)
    }

    /// Copies the collected changes out of the held batches, and releases these batches. Their numbers become invalid.
    pub(crate) fn compact(&mut self) {
        self.changes.compact();
        self.bytes = self.changes.bytes();
    }

    /// Returns the commit's changes in order, and starts the next commit.
    pub(crate) fn finish(&mut self) -> ChangeSelection {
        let mut changes = std::mem::take(&mut self.changes);
        if !self.dead.is_empty() {
            let dead = std::mem::take(&mut self.dead);
            changes.retain(|index| !dead.get(index).copied().unwrap_or(false));
        }
        self.index.clear();
        self.tables.clear();
        self.bytes = 0;
        changes
    }

    #[allow(clippy::too_many_arguments)] // Everything that `add` has already looked up.
    fn patch(
        &mut self,
        held: u32,
        position: u32,
        row: &RowChange<'_>,
        table: u16,
        hash: u64,
        found: Option<usize>,
        converter: &dyn RowConverter,
    ) -> Result<bool> {
        let moved = row.from.filter(|from| *from != row.key);
        let older = match moved {
            Some(from) => self.find(HASHER.hash_one((table, from)), table, from),
            None => found,
        };
        let Some(older) = older else {
            match found {
                Some(pick) => self.changes.replace(pick, held, position, false),
                None => {
                    self.enter(hash, table, held, position, row);
                    self.bytes += self.patch_bytes;
                }
            }
            return Ok(true);
        };
        let image = self.changes.row(older);
        // The older image was removed, or is itself a patch that needs another key's row. Only the sink can fill this
        // patch.
        if image.op == ChangeOp::Delete
            || (image.op == ChangeOp::Patch && (moved.is_some() || image.from.is_some()))
        {
            return Ok(false);
        }
        let fresh = image.op == ChangeOp::Put && image.fresh && moved.is_none();
        self.scratch.clear();
        let whole = converter.fill(image, *row, &mut self.scratch)?;
        let op = if whole {
            ChangeOp::Put
        } else {
            ChangeOp::Patch
        };
        let pick = match found {
            Some(pick) => {
                self.changes.replace(pick, held, position, fresh);
                pick
            }
            None => {
                self.enter(hash, table, held, position, row);
                self.changes.len() - 1
            }
        };
        self.bytes += self.scratch.len();
        self.changes.rewrite(pick, op, &self.scratch);
        Ok(true)
    }

    fn clear(&mut self, table: u16) {
        self.dead.resize(self.changes.len(), false);
        let changes = &self.changes;
        let dead = &mut self.dead;
        let tables = &self.tables;
        let name = &tables[usize::from(table)].name;
        for (index, dead) in dead.iter_mut().enumerate() {
            *dead |= changes.row(index).table.name == *name;
        }
        self.index.retain(|slot| slot.table != table);
    }

    fn enter(&mut self, hash: u64, table: u16, held: u32, position: u32, row: &RowChange<'_>) {
        let pick =
            u32::try_from(self.changes.len()).expect("a commit holds fewer than 2^32 changes");
        self.append(held, position, row);
        self.index
            .insert_unique(hash, CoalescerSlot { hash, table, pick }, |slot| slot.hash);
    }

    fn append(&mut self, held: u32, position: u32, row: &RowChange<'_>) {
        self.bytes += row.key.len() + row.body.len();
        self.changes.pick(held, position);
    }

    fn find(&self, hash: u64, table: u16, key: &[u8]) -> Option<usize> {
        let is_same = |slot: &CoalescerSlot| {
            slot.hash == hash
                && slot.table == table
                && self.changes.row(slot.pick as usize).key == key
        };
        self.index
            .find(hash, is_same)
            .map(|slot| slot.pick as usize)
    }

    fn table(&mut self, table: &Arc<SourceTable>) -> u16 {
        let same = |known: &Arc<SourceTable>| Arc::ptr_eq(known, table);
        let at = self
            .tables
            .iter()
            .position(same)
            .or_else(|| self.tables.iter().position(|t| t.name == table.name));
        let at = at.unwrap_or_else(|| {
            self.tables.push(Arc::clone(table));
            self.tables.len() - 1
        });
        u16::try_from(at).expect("a commit names fewer than 65 536 tables")
    }
}

#[cfg(test)]
mod tests {
    use driftless_testkit::memory::{MemoryRowBody, converter};

    use super::*;

    /// Coalesces `changes`, up to the first one that is not taken. Returns the operation and key of each result, and
    /// the number of changes that were taken.
    fn coalesced(changes: &[(ChangeOp, &str, Option<&str>)]) -> (Vec<String>, usize) {
        let mut batch = ChangeBatch::unpooled();
        let table = batch.table(&Arc::default());
        for (op, key, from) in changes {
            let second = (*op == ChangeOp::Put).then_some(&b"rest"[..]);
            let body = MemoryRowBody {
                version: 1,
                fields: [Some(b"first"), second],
            }
            .bytes();
            let body = if *op == ChangeOp::Delete {
                &[][..]
            } else {
                &body
            };
            batch.push_moved(
                *op,
                false,
                table,
                key.as_bytes(),
                body,
                from.map(str::as_bytes),
                0,
            );
        }
        let batch = Arc::new(batch);
        let mut coalescer = ChangeCoalescer::default();
        let held = coalescer.hold(&batch);
        let taken = |at: &usize| {
            coalescer
                .add(&batch, held, *at, converter().as_ref())
                .unwrap()
        };
        let taken = (0..changes.len()).take_while(taken).count();
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        (
            coalescer
                .finish()
                .iter()
                .map(|row| format!("{:?} {}", row.op, text(row.key)))
                .collect(),
            taken,
        )
    }

    #[test]
    fn moved_row_is_found_before_its_delete() {
        let moved = (ChangeOp::Patch, "b", Some("a"));
        let gone = (ChangeOp::Delete, "a", None);
        assert_eq!(
            coalesced(&[moved, gone]),
            (vec!["Patch b".into(), "Delete a".into()], 2)
        );

        // Each key moves to the next: every row is read before any is written.
        let next = [
            (ChangeOp::Patch, "a", Some("0")),
            (ChangeOp::Delete, "0", None),
        ];
        let chain = coalesced(&[&[moved, gone][..], &next].concat());
        assert_eq!(
            chain,
            (
                vec!["Patch b".into(), "Patch a".into(), "Delete 0".into()],
                4
            )
        );
    }

    #[test]
    fn moved_row_merges_with_its_put_or_ends_the_commit() {
        let moved = (ChangeOp::Patch, "b", Some("a"));
        let gone = (ChangeOp::Delete, "a", None);
        let put = (ChangeOp::Put, "a", None);
        assert_eq!(
            coalesced(&[put, moved, gone]),
            (vec!["Delete a".into(), "Put b".into()], 3)
        );
        // The sink never had the row of this put. It may have an older row under the key, which the patch must not use.
        assert_eq!(coalesced(&[put, gone, moved]).1, 2);
        let again = [moved, gone, (ChangeOp::Patch, "c", Some("b"))];
        assert_eq!(
            coalesced(&again),
            (vec!["Patch b".into(), "Delete a".into()], 2)
        );
        assert_eq!(coalesced(&[moved, gone, (ChangeOp::Patch, "b", None)]).1, 2);
    }
}
