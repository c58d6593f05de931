//! Compares a store with a past state that exists only as a snapshot and the changes after it. Only reads.
//!
//! The last change of a key says what the store must have under it, and the snapshot says so for all other keys. Rows
//! that expire are left out on both sides. Memory grows with the number of changed keys, and not with the state.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use driftless_core::convert::RowConverter;
use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, ChangeOp, DataLayout, RowChange};
use driftless_core::page_reader::{PageReader, any_row};
use driftless_core::row_store::RowStore;

use crate::diff::key_lookup::KeyLookup;
use crate::diff::row_comparison::by_key;
use crate::key_hash::key_hash;

/// LIMIT: bytes of a page of the snapshot.
const PAGE_BYTES: usize = 1 << 20;

/// How a store compares with a past state, in rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PastStateCounts {
    /// Both have them, with the same contents.
    pub same: u64,
    /// Only the past state has them.
    pub missing: u64,
    /// Both have them, with other contents.
    pub different: u64,
    /// Only the store has them.
    pub extra: u64,
}

impl PastStateCounts {
    fn add(&mut self, outcome: RowOutcome) {
        match outcome {
            RowOutcome::NotExpected => {}
            RowOutcome::Same => self.same += 1,
            RowOutcome::Missing => self.missing += 1,
            RowOutcome::Different => self.different += 1,
        }
    }
}

#[derive(Clone, Copy)]
enum RowOutcome {
    /// The past state has no lasting row under this key.
    NotExpected,
    Same,
    Missing,
    Different,
}

#[derive(Default)]
struct TableChanges {
    /// Whether a change has removed all rows of the snapshot.
    is_cleared: bool,
    /// The outcome of each key's last change, by the key's hash.
    keys: HashMap<u64, RowOutcome>,
}

/// A comparison in progress. Pass all changes in their order, and then the snapshot.
pub struct PastStateComparison<'a> {
    store: &'a dyn RowStore,
    converter: &'a dyn RowConverter,
    layout: DataLayout,
    changes: HashMap<String, TableChanges>,
}

impl<'a> PastStateComparison<'a> {
    /// Begins a comparison with `store`, which is the sink of `converter`.
    pub fn new(
        store: &'a dyn RowStore,
        converter: &'a dyn RowConverter,
        layout: DataLayout,
    ) -> Self {
        Self {
            store,
            converter,
            layout,
            changes: HashMap::new(),
        }
    }

    /// Compares the next changes after the snapshot.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub async fn add_changes(&mut self, batch: &ChangeBatch) -> Result<()> {
        let rows: Vec<_> = batch.rows().filter(|row| !row.is_left_out()).collect();
        let outcomes = self.look_up(&rows).await?;
        for (row, outcome) in rows.iter().zip(outcomes) {
            let table = self.changes.entry(row.table.name.clone()).or_default();
            if row.op == ChangeOp::Clear {
                table.is_cleared = true;
                table.keys.clear();
                continue;
            }
            if let Some(from) = row.from {
                table
                    .keys
                    .insert(key_hash("", from), RowOutcome::NotExpected);
            }
            table.keys.insert(key_hash("", row.key), outcome);
        }
        Ok(())
    }

    /// Compares the rows of `snapshot` that no change has replaced, and counts the rows that only the store has.
    ///
    /// # Errors
    /// When the snapshot or the store cannot be read.
    pub async fn finish(self, snapshot: &dyn RowStore) -> Result<PastStateCounts> {
        let mut counts = PastStateCounts::default();
        for table in self.changes.values() {
            table.keys.values().for_each(|outcome| counts.add(*outcome));
        }

        for range in snapshot.ranges(1).await? {
            let mut pages = PageReader::new(snapshot, &range, PAGE_BYTES);
            while let Some(page) = pages.next().await? {
                let rows: Vec<_> = page.rows().filter(|row| !self.is_replaced(*row)).collect();
                for outcome in self.look_up(&rows).await? {
                    counts.add(outcome);
                }
            }
        }

        let mut stored = 0_u64;
        let count_row = |row: RowChange<'_>| {
            stored += u64::from(!row.table.is_pseudo() && !self.converter.expires(row, true)?);
            Ok(false)
        };
        any_row(self.store, count_row).await?;
        counts.extra = stored.saturating_sub(counts.same + counts.different);
        Ok(counts)
    }

    fn is_replaced(&self, row: RowChange<'_>) -> bool {
        self.changes.get(&row.table.name).is_some_and(|table| {
            table.is_cleared || table.keys.contains_key(&key_hash("", row.key))
        })
    }

    /// Returns the outcome of each of `rows`.
    async fn look_up(&self, rows: &[RowChange<'_>]) -> Result<Vec<RowOutcome>> {
        let mut by_table: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for (index, row) in rows.iter().enumerate() {
            let is_expected = match row.op {
                _ if row.table.is_pseudo() => false,
                ChangeOp::Put => !self.converter.expires(*row, false)?,
                ChangeOp::Patch => true,
                ChangeOp::Delete | ChangeOp::Clear => false,
            };
            if is_expected {
                let table = Arc::as_ptr(row.table).addr();
                by_table.entry(table).or_default().push(index);
            }
        }

        let mut outcomes = vec![RowOutcome::NotExpected; rows.len()];
        for mut indices in by_table.into_values() {
            // Only the last change of a key counts, and DynamoDB refuses a request that names a key twice.
            indices.sort_by_key(|&index| (rows[index].key, std::cmp::Reverse(index)));
            indices.dedup_by_key(|index| rows[*index].key);

            let keys = indices.iter().map(|&index| rows[index].key).collect();
            let mut lookup = KeyLookup::new(self.store, rows[indices[0]].table, keys);
            while let Some((asked, found)) = lookup.next().await? {
                let positions = by_key(&found);
                for index in asked.into_iter().map(|asked| indices[asked]) {
                    outcomes[index] = match positions.get(rows[index].key) {
                        Some(&at) => self.compare(rows[index], found.row(at))?,
                        None => RowOutcome::Missing,
                    };
                }
            }
        }
        Ok(outcomes)
    }

    fn compare(&self, expected: RowChange<'_>, stored: RowChange<'_>) -> Result<RowOutcome> {
        let is_patch = expected.op == ChangeOp::Patch;
        if self.converter.expires(stored, true)? {
            // A patch may omit the expiry.
            return Ok(if is_patch {
                RowOutcome::NotExpected
            } else {
                RowOutcome::Missing
            });
        }

        let is_same = match (is_patch, self.layout) {
            (false, _) => self.converter.same(expected, stored)?,
            // The store may have another backend's encoding, from which no patch can be completed.
            (true, DataLayout::Cluster) => true,
            (true, DataLayout::Raw) => {
                let mut body = Vec::new();
                self.converter.fill(stored, expected, &mut body)?
                    && self.converter.same(
                        RowChange {
                            op: ChangeOp::Put,
                            body: &body,
                            ..expected
                        },
                        stored,
                    )?
            }
        };
        Ok(if is_same {
            RowOutcome::Same
        } else {
            RowOutcome::Different
        })
    }
}
