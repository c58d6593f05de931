//! Makes it safe to copy rows from a store while the tail delivers changes to the same rows. Pure.
//!
//! A *window* records which keys the tail changes while the engine reads a row:
//!
//! 1. The window opens. The store already shows every change that the lanes have received so far.
//! 2. The engine reads the row from the store.
//! 3. The engine requests the source's head H, and passes the tail's changes to the lanes up to H.
//!
//! The next step depends on what the tail did to the row's key while the window was open:
//!
//! - Nothing: the row is the key's value at H. The engine passes the row to the lanes right after the changes up to H.
//! - The tail set or removed the key: the engine drops the row, because the tail's change is newer.
//! - The tail only patched the key: the engine rereads the row in a new window that keeps the key's patches, and
//!   applies these patches to the row. The row may already contain some of them. That does no harm: applying all of
//!   them gives the key's value at the new H.

use std::collections::HashSet;
use std::hash::BuildHasher;

use driftless_core::model::{ChangeBatch, ChangeOp};
use foldhash::fast::FixedState;

/// LIMIT: changed keys that one window remembers. Their hashes have 8 bytes each, and take at most 16 MiB in all. If
/// the tail changes more keys while the window is open, the window overflows, and its rows are read again.
const TOUCHED_MAX: usize = 1 << 19;

/// LIMIT: bytes of patches that one window keeps. If more arrive, the window overflows and the engine rereads its rows.
/// That is rare: patches are small, because they omit large columns that did not change.
const PATCHES_MAX: usize = 4 << 20;

/// What the tail did to a key while the key's row was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConcurrentRowChange {
    /// Nothing. The row is still the key's value when the window closes.
    Clean,
    /// The tail has set or removed the key, so the row is out of date.
    Superseded,
    /// The tail has patched the key. Apply the window's patches to the row to get the key's value.
    Patched,
    /// The row must be read again.
    Again,
}

/// Records which keys the tail changes while a page is read. Keys are recorded by a 64-bit hash. If two hashes
/// collide, an unchanged row is read again, or is skipped as [`ConcurrentRowChange::Superseded`].
#[derive(Default)]
pub(crate) struct ChangedKeyWindow {
    replaced: HashSet<u64, FixedState>,
    patched: HashSet<u64, FixedState>,
    /// Keys to which a patch has moved a row. The engine rereads these rows, because the sink completes such a patch
    /// from the row under the old key, and the sink's version of that row may be outdated.
    moved: HashSet<u64, FixedState>,
    /// Keys whose patches are kept.
    watched: HashSet<u64, FixedState>,
    /// The patches of the keys in `watched`, in the order of the tail.
    pub(crate) patches: ChangeBatch,
    cleared: Vec<String>,
    overflowed: bool,
}

const HASHER: FixedState = FixedState::with_seed(0x7769_6e64_6f77);

impl ChangedKeyWindow {
    /// Creates a window that keeps the patches of `keys`.
    pub(crate) fn watching<'k>(table: &str, keys: impl Iterator<Item = &'k [u8]>) -> Self {
        let mut window = Self::default();
        window
            .watched
            .extend(keys.map(|key| HASHER.hash_one((table, key))));
        window
    }

    /// Records the changes of a batch that the tail dispatches while the window is open.
    pub(crate) fn note(&mut self, batch: &ChangeBatch) {
        let touched = self.replaced.len() + self.patched.len() + self.moved.len();
        if touched + batch.len() > TOUCHED_MAX || self.patches.bytes() > PATCHES_MAX {
            self.overflowed = true;
            return;
        }
        for row in batch.rows() {
            let hash = HASHER.hash_one((row.table.name.as_str(), row.key));
            match row.op {
                ChangeOp::Put | ChangeOp::Delete => drop(self.replaced.insert(hash)),
                ChangeOp::Patch if row.from.is_some_and(|from| from != row.key) => {
                    self.moved.insert(hash);
                }
                ChangeOp::Patch => {
                    self.patched.insert(hash);
                    if self.watched.contains(&hash) {
                        let table = self.patches.table(row.table);
                        self.patches
                            .push(ChangeOp::Patch, false, table, row.key, row.body, row.at);
                    }
                }
                ChangeOp::Clear => self.cleared.push(row.table.name.clone()),
            }
        }
    }

    /// Returns what the tail did to a key since the window opened.
    pub(crate) fn row_state(&self, table: &str, key: &[u8]) -> ConcurrentRowChange {
        let hash = HASHER.hash_one((table, key));
        if self.overflowed || self.moved.contains(&hash) {
            ConcurrentRowChange::Again
        } else if self.replaced.contains(&hash)
            || self.cleared.iter().any(|cleared| cleared == table)
        {
            // The tail has brought the whole row, so earlier and later patches do not matter.
            ConcurrentRowChange::Superseded
        } else if self.patched.contains(&hash) {
            if self.watched.contains(&hash) {
                ConcurrentRowChange::Patched
            } else {
                ConcurrentRowChange::Again
            }
        } else {
            ConcurrentRowChange::Clean
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use driftless_core::model::{ChangePositionScheme, PartitionId, Position};

    use super::*;

    #[test]
    fn scan_does_not_overwrite_keys_touched_by_the_tail() {
        let mut batch = ChangeBatch::unpooled();
        batch.begin(
            &PartitionId::new("p"),
            Position::Start,
            ChangePositionScheme::Ordinal,
        );
        let table = batch.table(&Arc::default());
        batch.push(ChangeOp::Put, false, table, b"put", b"", 0);
        batch.push(ChangeOp::Delete, false, table, b"deleted", b"", 0);
        batch.push(ChangeOp::Patch, false, table, b"patched", b"", 0);
        let mut window = ChangedKeyWindow::default();
        window.note(&batch);
        assert_eq!(
            window.row_state("", b"put"),
            ConcurrentRowChange::Superseded
        );
        assert_eq!(
            window.row_state("", b"deleted"),
            ConcurrentRowChange::Superseded
        );
        assert_eq!(window.row_state("", b"patched"), ConcurrentRowChange::Again);
        assert_eq!(window.row_state("", b"other"), ConcurrentRowChange::Clean);
        assert_eq!(window.row_state("t", b"put"), ConcurrentRowChange::Clean);
    }

    #[test]
    fn window_keeps_the_patches_of_watched_keys() {
        let mut batch = ChangeBatch::unpooled();
        batch.begin(
            &PartitionId::new("p"),
            Position::Start,
            ChangePositionScheme::Ordinal,
        );
        let table = batch.table(&Arc::default());
        for (key, body) in [
            (b"hot", b"1"),
            (b"any", b"2"),
            (b"hot", b"3"),
            (b"new", b"4"),
        ] {
            batch.push(ChangeOp::Patch, false, table, key, body, 0);
        }
        batch.push_moved(
            ChangeOp::Patch,
            false,
            table,
            b"moved",
            b"5",
            Some(b"old"),
            0,
        );
        batch.push(ChangeOp::Put, false, table, b"new", b"6", 0);
        let keys: [&[u8]; 3] = [b"hot", b"new", b"moved"];
        let mut window = ChangedKeyWindow::watching("", keys.into_iter());
        window.note(&batch);
        assert_eq!(
            (window.row_state("", b"hot"), window.row_state("", b"any")),
            (ConcurrentRowChange::Patched, ConcurrentRowChange::Again)
        );
        assert_eq!(
            window.row_state("", b"new"),
            ConcurrentRowChange::Superseded
        );
        assert_eq!(window.row_state("", b"moved"), ConcurrentRowChange::Again);
        let kept: Vec<_> = window
            .patches
            .rows()
            .filter(|row| row.key == b"hot")
            .map(|row| row.body.to_vec())
            .collect();
        assert_eq!(kept, [b"1", b"3"]);
    }
}
