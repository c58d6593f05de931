//! Completes patches with rows from the source, during a first copy or a resync. A *patch* is an update that omits some
//! unchanged parts of its row. Normally the sink's row supplies those parts. But until the sink is consistent, its row
//! may be missing, or newer than the patch.
//!
//! If a patch changes a row's key, the omitted parts must come from the row under the old key. But the scan may have
//! copied a newer row under that key, or no row. The tail would never correct values from the wrong row. So the lane
//! reads the whole row from the source, under the new key. If the source has no such row, the lane deletes the key. The
//! tail delivers all later changes of the row.
//!
//! If a patch keeps the key, the sink's row supplies the omitted parts. That is safe: if another row takes over the
//! key, the tail delivers the whole new row. If the sink has no row, the lane reads the row from the source. The sink
//! may lack the row for three reasons:
//!
//! - The row was already gone when the scan read its range.
//! - The scan has yet to read that range.
//! - An older change of the tail gave the row's unique value to another row, so the sink removed this row.
//!
//! Once the sink is consistent, a patch for a missing row means corruption, and the sink reports an error. The sink
//! also reports an error if a large transaction moves a unique value from row A to row B, and a later piece of the same
//! transaction patches A.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::{ChangeOp, ChangeSelection, RowChange, SourceTable};
use driftless_core::row_store::RowStore;
use driftless_core::source::Source;
use foldhash::fast::FixedState;

use crate::diff::key_lookup::KeyLookup;
use crate::diff::row_comparison;
use crate::lane::read_ahead_tracker::ReadAheadTracker;

/// The keys that the staged changes have touched. *Staged* changes were sent to the sink, but are not committed yet.
/// Only hashes of the keys are stored. A hash collision can make the sink refuse a patch, but never write a wrong row.
// LIMIT: nine bytes for each key of one transaction, and only until the sink is consistent.
#[derive(Debug, Default)]
pub(crate) struct StagedKeySet(HashMap<String, TouchedKeySet>);

#[derive(Debug, Default)]
struct TouchedKeySet {
    cleared: bool,
    /// Whether the key has a row.
    keys: HashMap<u64, bool, FixedState>,
}

const HASHER: FixedState = FixedState::with_seed(0x0073_7461_6765);

impl StagedKeySet {
    /// Records staged changes.
    pub(crate) fn note(&mut self, changes: &ChangeSelection) {
        for row in changes.iter() {
            if !self.0.contains_key(&row.table.name) {
                self.0
                    .insert(row.table.name.clone(), TouchedKeySet::default());
            }
            let Some(touched) = self.0.get_mut(&row.table.name) else {
                continue;
            };
            if row.op == ChangeOp::Clear {
                touched.cleared = true;
                touched.keys.clear();
            } else {
                touched
                    .keys
                    .insert(HASHER.hash_one(row.key), row.op != ChangeOp::Delete);
            }
        }
    }

    /// Forgets the staged changes after their commit.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// Returns whether the staged changes left a row under this key, or `None` if they did not touch the key.
    fn has(&self, table: &str, key: &[u8]) -> Option<bool> {
        let touched = self.0.get(table)?;
        touched
            .keys
            .get(&HASHER.hash_one(key))
            .copied()
            .or_else(|| touched.cleared.then_some(false))
    }
}

/// Reads the rows that patches need, from both stores.
pub(crate) struct PartialUpdateResolver {
    pub(crate) source: Arc<dyn Source>,
    pub(crate) source_store: Arc<dyn RowStore>,
    pub(crate) sink_store: Arc<dyn RowStore>,
}

impl PartialUpdateResolver {
    /// Returns whether any change is a patch.
    pub(crate) fn any(changes: &ChangeSelection) -> bool {
        changes.iter().any(|row| row.op == ChangeOp::Patch)
    }

    /// Replaces each patch that the sink cannot complete with the source's whole row. These are the patches that change
    /// their row's key, or whose row is neither in the sink nor staged. If the sink has become consistent meanwhile,
    /// replaces nothing. The caller must have committed or staged all earlier changes.
    // LIMIT: the rows that are read stay in memory until the commit is durable; see `lane::PATCH_BYTES`.
    pub(crate) async fn resolve(
        &self,
        changes: &ChangeSelection,
        staged: &StagedKeySet,
        ahead: &ReadAheadTracker,
    ) -> Result<ChangeSelection> {
        let mut resolved = changes.clone();
        let mut to_read = Vec::new();
        for (table, patches) in by_table(changes)
            .into_iter()
            .filter(|(table, _)| ahead.covers(&table.name))
        {
            let (mut read, still): (Vec<_>, Vec<_>) = patches
                .into_iter()
                .partition(|&index| has_moved(changes.row(index)));
            read.extend(self.missing(changes, table, still, staged).await?);
            if !read.is_empty() {
                to_read.push((table, read));
            }
        }
        let reading = if to_read.is_empty() {
            None
        } else {
            ahead.read()
        };
        let Some(_reading) = reading else {
            return Ok(resolved);
        };
        // Wait until the store shows the row: the store may be behind the log.
        self.source.head().await?;
        self.source_store.visible().await?;
        for (table, read) in to_read {
            let keys = read.iter().map(|&index| changes.row(index).key).collect();
            let mut images = KeyLookup::new(self.source_store.as_ref(), table, keys);
            while let Some((asked, images)) = images.next().await? {
                let there = row_comparison::by_key(&images);
                for index in asked.into_iter().map(|at| read[at]) {
                    match there.get(changes.row(index).key) {
                        Some(&image) => {
                            resolved.rewrite(index, ChangeOp::Put, images.row(image).body)
                        }
                        // The source has no such row. Remove the key, because the patch may have replaced an earlier
                        // removal.
                        None => resolved.rewrite(index, ChangeOp::Delete, &[]),
                    }
                }
            }
        }
        Ok(resolved)
    }

    /// Returns those of a table's `patches` whose row is neither in the sink nor staged.
    async fn missing(
        &self,
        changes: &ChangeSelection,
        table: &Arc<SourceTable>,
        patches: Vec<usize>,
        staged: &StagedKeySet,
    ) -> Result<Vec<usize>> {
        let mut missing = Vec::new();
        let mut unknown = Vec::new();
        for index in patches {
            match staged.has(&table.name, changes.row(index).key) {
                Some(true) => {}
                Some(false) => missing.push(index),
                None => unknown.push(index),
            }
        }
        let keys = unknown
            .iter()
            .map(|&index| changes.row(index).key)
            .collect();
        let mut rows = KeyLookup::new(self.sink_store.as_ref(), table, keys);
        while let Some((asked, rows)) = rows.next().await? {
            let there = row_comparison::by_key(&rows);
            missing.extend(
                asked
                    .into_iter()
                    .map(|at| unknown[at])
                    .filter(|&i| !there.contains_key(changes.row(i).key)),
            );
        }
        Ok(missing)
    }
}

fn has_moved(row: RowChange<'_>) -> bool {
    row.from.is_some_and(|from| from != row.key)
}

/// Returns the patches of each table, as indices into `changes`.
fn by_table(changes: &ChangeSelection) -> Vec<(&Arc<SourceTable>, Vec<usize>)> {
    let mut tables: Vec<(&Arc<SourceTable>, Vec<usize>)> = Vec::new();
    for index in (0..changes.len()).filter(|&index| changes.row(index).op == ChangeOp::Patch) {
        let table = changes.row(index).table;
        match tables
            .iter_mut()
            .find(|(known, _)| Arc::ptr_eq(known, table))
        {
            Some((_, patches)) => patches.push(index),
            None => tables.push((table, vec![index])),
        }
    }
    tables
}
