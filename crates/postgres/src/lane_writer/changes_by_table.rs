//! Sorts the changes of a commit by table and by what to do with them.
//!
//! A commit changes each key at most once, and only after it has cleared (emptied) any tables. So driftless can group
//! the work: first all clears, then all reads of missing values, all deletes and all puts, each in the order of the
//! keys. Values can be missing because the stream leaves out large (TOASTed) values that did not change.

use std::collections::HashMap;
use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::{ChangeOp, ChangeSelection};

use super::column_mapping::TableColumnMapping;
use super::column_mapping_cache::ColumnMappingCache;
use crate::destination::destination_session::DestinationSession;
use crate::raw::schema_follower::SchemaCopyingDestination;
use crate::row_body::{ColumnValue, ColumnValueIter, begin, push};

/// A commit's changes to one version of a table's definition. The lists hold indexes into the commit's changes.
pub(crate) struct TableChangeGroup {
    /// How the table's rows are written.
    pub binding: Arc<TableColumnMapping>,
    /// Whether all rows of the table are removed first.
    pub clear: bool,
    /// Changes that delete a key.
    pub deletes: Vec<u32>,
    /// Changes that write a whole row. The row's key may already exist.
    pub puts: Vec<u32>,
    /// Changes that insert a whole row: the source says that its key is new.
    pub fresh: Vec<u32>,
    /// Updates that have missing values, and keep the row's key.
    pub patches: Vec<u32>,
    /// Updates that have missing values, and change the row's key.
    pub moved: Vec<u32>,
}

/// A commit's changes, sorted by table and by what to do with them.
pub(crate) struct ChangesByTable<'a> {
    /// The changes, in their original order.
    pub changes: &'a ChangeSelection,
    /// One group per table and definition, in order of appearance.
    pub groups: Vec<TableChangeGroup>,
    /// Changes that set a sequence to a value.
    pub sequences: Vec<u32>,
    /// Bodies whose missing values were read from the destination, by the index of their change.
    pub filled: HashMap<u32, Vec<u8>>,
}

impl<'a> ChangesByTable<'a> {
    /// Sorts the changes of a commit.
    ///
    /// # Errors
    /// Those of [`ColumnMappingCache::get`].
    pub(crate) async fn new(
        changes: &'a ChangeSelection,
        session: &DestinationSession,
        follower: &SchemaCopyingDestination,
        cache: &mut ColumnMappingCache,
    ) -> Result<Self> {
        let widened = cache.widened;
        let mut sorted = Self {
            changes,
            groups: Vec::new(),
            sequences: Vec::new(),
            filled: HashMap::new(),
        };
        let mut last = 0;
        for (index, row) in changes.iter().enumerate() {
            let index = u32::try_from(index).expect("a commit must have fewer than 2^32 changes");
            if row.table.is_pseudo() {
                sorted.sequences.push(index);
                continue;
            }
            if !sorted
                .groups
                .get(last)
                .is_some_and(|group| Arc::ptr_eq(&group.binding.table, row.table))
            {
                last = match sorted
                    .groups
                    .iter()
                    .position(|group| Arc::ptr_eq(&group.binding.table, row.table))
                {
                    Some(position) => position,
                    None => {
                        let binding = cache.get(session, follower, row.table).await;
                        let binding =
                            binding.map_err(|error| error.in_tables([&row.table.name]))?;
                        sorted.groups.push(TableChangeGroup::new(binding));
                        sorted.groups.len() - 1
                    }
                };
            }
            let group = &mut sorted.groups[last];
            match row.op {
                ChangeOp::Clear => group.clear = true,
                ChangeOp::Delete => group.deletes.push(index),
                ChangeOp::Patch if row.from.is_some() => group.moved.push(index),
                ChangeOp::Patch => group.patches.push(index),
                ChangeOp::Put if row.fresh => group.fresh.push(index),
                ChangeOp::Put => group.puts.push(index),
            }
        }
        if cache.widened != widened {
            // `get` has added a column to the destination. Bind all groups again, so that they write it, too.
            for group in &mut sorted.groups {
                let table = Arc::clone(&group.binding.table);
                group.binding = cache
                    .get(session, follower, &table)
                    .await
                    .map_err(|error| error.in_tables([&table.name]))?;
            }
        }
        for group in &mut sorted.groups {
            for rows in [
                &mut group.deletes,
                &mut group.puts,
                &mut group.fresh,
                &mut group.patches,
                &mut group.moved,
            ] {
                changes.sort_by_key(rows);
            }
        }
        Ok(sorted)
    }

    /// Returns the key of change `index`.
    pub(crate) fn key(&self, index: u32) -> &'a [u8] {
        self.changes.row(index as usize).key
    }

    /// Returns the body of change `index`, including the values that [`ChangesByTable::fill`] has added.
    pub(crate) fn body(&self, index: u32) -> &[u8] {
        match self.filled.get(&index) {
            Some(filled) => filled,
            None => self.changes.row(index as usize).body,
        }
    }

    /// Fills in the missing values of change `index`. `value` returns the existing row's value in a column.
    ///
    /// # Errors
    /// Corrupt if the change's body is broken.
    pub(crate) fn fill<'v>(
        &mut self,
        index: u32,
        value: impl Fn(usize) -> ColumnValue<'v>,
    ) -> Result<()> {
        let body = self.changes.row(index as usize).body;
        let columns = ColumnValueIter::of(body)?;
        let mut filled = Vec::with_capacity(body.len());
        begin(&mut filled, columns.len());
        for (column, own) in columns.enumerate() {
            let own = own?;
            push(
                &mut filled,
                if own == ColumnValue::Unchanged {
                    value(column)
                } else {
                    own
                },
            );
        }
        self.filled.insert(index, filled);
        Ok(())
    }
}

impl TableChangeGroup {
    fn new(binding: Arc<TableColumnMapping>) -> Self {
        let (deletes, puts, fresh, patches, moved) = Default::default();
        Self {
            binding,
            clear: false,
            deletes,
            puts,
            fresh,
            patches,
            moved,
        }
    }

    /// Returns all changes of this group that insert or update a row.
    pub(crate) fn written(&self) -> Vec<u32> {
        [&self.puts[..], &self.fresh, &self.patches, &self.moved].concat()
    }
}
