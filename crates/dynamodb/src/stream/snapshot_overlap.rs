//! Decides which records of a shard a snapshot already has. Pure.
//!
//! A reader that has lost the iterator of a snapshot position begins at the shard's oldest record. Older records would
//! set the replica back. Later ones belong into the history, even if they were overwritten since. Times are too rough
//! to tell them apart, but the last *doubtful* record of a key is right in both cases.
//!
//! No page shows that it is the last one. So the table helps: a change that it no longer shows has a later record, for
//! which the reader can wait.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use driftless_core::model::{ChangeBatch, ChangeOp, RowChange, UnixMicros};

const SECOND: UnixMicros = 1_000_000;
/// LIMIT: by how much the time of a record may be too early. It is approximate, and may be rounded to a minute.
const EARLY: UnixMicros = 120 * SECOND;
/// LIMIT: how long after the beginning of its second a snapshot position is taken.
const LATE: UnixMicros = 2 * SECOND;
/// LIMIT: bytes of records that wait: a page, and what a shard takes within [`LATE`].
const WAITING_BYTES: usize = 3 << 20;

/// The records of one shard around a snapshot position.
pub(super) struct SnapshotOverlap {
    snapshot: UnixMicros,
    /// The records that were read, and not yet sent.
    pub(super) waiting: ChangeBatch,
    /// How many of them were compared with the table.
    compared: usize,
    /// The last doubtful record of each key among those.
    last: HashMap<Vec<u8>, SnapshotOverlapRecord>,
    /// The hashes of the keys of which a doubtful record was sent.
    sent: HashSet<u64>,
}

struct SnapshotOverlapRecord {
    index: usize,
    is_in_table: bool,
}

impl SnapshotOverlap {
    /// `second` is the Unix time of the snapshot position.
    pub(super) fn new(second: i64) -> Self {
        Self {
            snapshot: second * SECOND,
            waiting: ChangeBatch::unpooled(),
            compared: 0,
            last: HashMap::new(),
            sent: HashSet::new(),
        }
    }

    /// Returns the keys whose current rows [`SnapshotOverlap::compare`] needs.
    pub(super) fn keys_to_compare(&self) -> Vec<&[u8]> {
        let new = self.waiting.rows().skip(self.compared);
        new.filter(|row| self.is_doubtful(row))
            .map(|row| row.key)
            .collect()
    }

    /// Notes which of the new records have made the `current` rows of the table.
    pub(super) fn compare(&mut self, current: &ChangeBatch) {
        let bodies: HashMap<_, _> = current.rows().map(|row| (row.key, row.body)).collect();
        for (index, row) in self.waiting.rows().enumerate().skip(self.compared) {
            if self.is_doubtful(&row) {
                let is_in_table =
                    bodies.get(row.key).copied() == (row.op == ChangeOp::Put).then_some(row.body);
                self.last.insert(
                    row.key.to_vec(),
                    SnapshotOverlapRecord { index, is_in_table },
                );
            }
        }
        self.compared = self.waiting.len();
    }

    /// Whether a record is needed unless its successor is doubtful too.
    pub(super) fn must_wait(&self) -> bool {
        let is_undecided =
            |record: &SnapshotOverlapRecord| !record.is_in_table && self.is_needed(record);
        self.waiting.bytes() < WAITING_BYTES && self.last.values().any(is_undecided)
    }

    /// Takes out the waiting records. Also returns the indices of the changes to send.
    pub(super) fn release(&mut self) -> (ChangeBatch, HashSet<usize>) {
        let doubtful = self.last.values().filter(|record| self.is_needed(record));
        let mut needed: HashSet<_> = doubtful.map(|record| record.index).collect();

        let records = std::mem::replace(&mut self.waiting, ChangeBatch::unpooled());
        self.compared = 0;
        self.last.clear();
        self.sent
            .extend(needed.iter().map(|index| hash(records.key(*index))));

        needed.extend(
            (0..records.len()).filter(|index| records.row(*index).at >= self.snapshot + LATE),
        );
        (records, needed)
    }

    fn is_doubtful(&self, row: &RowChange<'_>) -> bool {
        row.at == 0 || (self.snapshot - EARLY..self.snapshot + LATE).contains(&row.at)
    }

    /// All deletes of a key look alike, so one that was sent may be older than the snapshot, and must be undone.
    fn is_needed(&self, record: &SnapshotOverlapRecord) -> bool {
        let row = self.waiting.row(record.index);
        record.is_in_table || row.at >= self.snapshot || self.sent.contains(&hash(row.key))
    }
}

fn hash(key: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(key)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Adds a page with changes of one key, each in some second. The table no longer has the key.
    fn read(overlap: &mut SnapshotOverlap, page: &[(ChangeOp, i64)]) {
        let table = overlap.waiting.table(&Arc::default());
        for (op, second) in page {
            overlap
                .waiting
                .push(*op, false, table, b"key", &[], second * SECOND);
        }
        overlap.compare(&ChangeBatch::unpooled());
    }

    #[test]
    fn an_old_delete_does_not_stand_for_a_later_one() {
        let mut overlap = SnapshotOverlap::new(100);
        read(&mut overlap, &[(ChangeOp::Delete, 90), (ChangeOp::Put, 91)]);

        assert!(!overlap.must_wait());
        assert!(overlap.release().1.is_empty());
    }

    #[test]
    fn an_old_delete_at_the_end_of_a_page_is_undone() {
        let mut overlap = SnapshotOverlap::new(100);
        read(&mut overlap, &[(ChangeOp::Delete, 90)]);
        assert_eq!(overlap.release().1, HashSet::from([0]));

        read(&mut overlap, &[(ChangeOp::Put, 91)]);
        assert!(overlap.must_wait());

        read(
            &mut overlap,
            &[(ChangeOp::Put, 92), (ChangeOp::Delete, 200)],
        );
        assert_eq!(overlap.release().1, HashSet::from([1, 2]));
    }
}
