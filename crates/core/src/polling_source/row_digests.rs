//! Finds the changes between two scans of a store. Pure.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::ops::Bound::{self, Excluded, Unbounded};

use crate::model::RowChange;

/// What the destinations have under a key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReplicatedRowState {
    Body(u64),
    Nothing,
    /// The next pass sends the key, whatever it finds.
    Unknown,
}

impl ReplicatedRowState {
    fn of(body: &[u8]) -> Self {
        Self::Body(BuildHasherDefault::<DefaultHasher>::new().hash_one(body))
    }
}

/// A key with its new body, or with none if it was deleted.
pub(super) type PolledChange = (Vec<u8>, Option<Vec<u8>>);

/// For each key, a digest of its row and the number of its last change.
#[derive(Default)]
pub(super) struct RowDigests {
    keys: BTreeMap<Vec<u8>, (ReplicatedRowState, u64)>,
    /// How many changes were found so far.
    pub(super) changes: u64,
}

impl RowDigests {
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns the changes that a page shows. It has all `rows` after the key `after`, up to its last row, or up to the
    /// end of the store if it `is_last`.
    pub(super) fn merge<'r>(
        &mut self,
        after: Bound<&'r [u8]>,
        rows: impl Iterator<Item = RowChange<'r>>,
        is_last: bool,
    ) -> Vec<PolledChange> {
        let mut found = Vec::new();
        let mut previous = after;
        for row in rows {
            self.delete((previous, Excluded(row.key)), &mut found);
            let held = ReplicatedRowState::of(row.body);
            if self
                .keys
                .get(row.key)
                .is_none_or(|(known, _)| *known != held)
            {
                self.changes += 1;
                self.keys.insert(row.key.to_vec(), (held, self.changes));
                found.push((row.key.to_vec(), Some(row.body.to_vec())));
            }
            previous = Excluded(row.key);
        }
        if is_last {
            self.delete((previous, Unbounded), &mut found);
        }
        found
    }

    fn delete(&mut self, between: (Bound<&[u8]>, Bound<&[u8]>), found: &mut Vec<PolledChange>) {
        if matches!(between, (Excluded(from), Excluded(to)) if from >= to) {
            return;
        }
        for (key, entry) in self
            .keys
            .range_mut::<[u8], _>(between)
            .filter(|(_, (held, _))| *held != ReplicatedRowState::Nothing)
        {
            self.changes += 1;
            *entry = (ReplicatedRowState::Nothing, self.changes);
            found.push((key.clone(), None));
        }
    }

    /// Notes that a snapshot or a repair may have copied `row`, which can be gone before a pass sees it. Returns whether
    /// that needs a pass.
    pub(super) fn note_read(&mut self, row: RowChange<'_>) -> bool {
        let is_new = self
            .keys
            .get(row.key)
            .is_none_or(|(known, _)| *known != ReplicatedRowState::of(row.body));
        if is_new {
            self.keys.insert(
                row.key.to_vec(),
                (ReplicatedRowState::Unknown, self.changes),
            );
        }
        is_new
    }

    /// Returns whether a pass has found a change of `key` after the change with this `number`.
    pub(super) fn has_changed_after(&self, key: &[u8], number: u64) -> bool {
        self.keys
            .get(key)
            .is_some_and(|(_, change)| *change > number)
    }

    /// Makes the next pass send each key again that has changed after the change number `kept`.
    pub(super) fn rewind(&mut self, kept: u64) {
        self.keys
            .values_mut()
            .filter(|(_, change)| *change > kept)
            .for_each(|(held, _)| *held = ReplicatedRowState::Unknown);
    }

    /// Forgets the keys that were deleted up to the change number `released`.
    pub(super) fn trim(&mut self, released: u64) {
        self.keys
            .retain(|_, (held, change)| *held != ReplicatedRowState::Nothing || *change > released);
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;
    use crate::model::{ChangeBatch, ChangeOp};

    type Map = BTreeMap<Vec<u8>, Vec<u8>>;

    fn batch(map: &Map) -> ChangeBatch {
        let mut batch = ChangeBatch::unpooled();
        let table = batch.table(&Default::default());
        map.iter()
            .for_each(|(key, body)| batch.push(ChangeOp::Put, false, table, key, body, 0));
        batch
    }

    fn pass(digests: &mut RowDigests, store: &Map, page: usize) -> Vec<PolledChange> {
        let rows = batch(store);
        let merge = |first: usize| {
            let after = first
                .checked_sub(1)
                .map_or(Unbounded, |last| Excluded(rows.key(last)));
            digests.merge(
                after,
                rows.rows().skip(first).take(page),
                first + page > rows.len(),
            )
        };
        (0..=rows.len()).step_by(page).flat_map(merge).collect()
    }

    fn apply(replica: &mut Map, changes: &[PolledChange]) {
        for (key, body) in changes {
            replica.remove(key);
            replica.extend(body.clone().map(|body| (key.clone(), body)));
        }
    }

    fn any_map() -> impl Strategy<Value = Map> {
        btree_map(vec(0u8..4, 0..3), vec(0u8..3, 1..2), 0..20)
    }

    proptest! {
        #[test]
        fn a_pass_finds_exactly_the_difference(mut old in any_map(), new in any_map(), page in 1usize..7) {
            let mut digests = RowDigests::default();
            pass(&mut digests, &old, page);
            let changes = pass(&mut digests, &new, page);
            prop_assert!(changes.iter().all(|(key, body)| old.get(key) != body.as_ref()));
            apply(&mut old, &changes);
            prop_assert_eq!(old, new);
        }

        #[test]
        fn a_pass_makes_up_for_lost_changes_and_for_rows_that_others_have_copied(
            [mut replica, between, read, new] in [any_map(), any_map(), any_map(), any_map()],
            page in 1usize..7,
            arrived in 0usize..20,
        ) {
            let mut digests = RowDigests::default();
            let before = pass(&mut digests, &replica, page).len();
            let mut changes = pass(&mut digests, &between, page);
            changes.truncate(arrived);
            apply(&mut replica, &changes);
            digests.trim((before + changes.len()) as u64);
            digests.rewind((before + changes.len()) as u64);
            for row in batch(&read).rows() {
                digests.note_read(row);
            }
            replica.extend(read);
            apply(&mut replica, &pass(&mut digests, &new, page));
            prop_assert_eq!(&replica, &new);
            prop_assert!(pass(&mut digests, &new, page).is_empty());
        }
    }
}
