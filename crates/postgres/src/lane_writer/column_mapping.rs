//! Maps each column of a source's table to a column of the destination.
//!
//! Columns are matched by name, so their order may differ. Invariant: a [`TableColumnMapping`] exists only if every
//! column of the source's shape has a writable column of the same name in the destination.

use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::SourceTable;

use super::statement_builder::StatementInputColumn;
use crate::column_arrays::ValueEncoding;
use crate::destination::destination_table::{DestinationColumn, DestinationTable};
use crate::raw::add_columns;
use crate::table_definition::{ColumnDefinition, TableDefinition};

/// Says how rows of a source's table are written to the destination's table.
#[derive(Debug)]
pub(crate) struct TableColumnMapping {
    /// The source's table.
    pub table: Arc<SourceTable>,
    /// The definition of the source's table.
    pub shape: Arc<TableDefinition>,
    /// The destination's table.
    pub target: Arc<DestinationTable>,
    /// For each column of the source's table, the index of the destination's column in [`DestinationTable::columns`].
    pub map: Vec<usize>,
    /// Whether a unique index covers the table's key. Without such an index, as during the first copy, driftless can
    /// only insert rows.
    pub keyed: bool,
    /// Whether an upsert skips existing rows that are already equal.
    pub skip_equal: bool,
    /// The columns that the source's table has gained since the definition `shape`. Rows in that old definition lack
    /// these columns, so each entry also has the value to write: see [`add_columns::backfills`].
    pub backfills: Vec<(String, String)>,
}

impl TableColumnMapping {
    /// Matches a source's table with the destination's table. `latest` is the source's table as it is now, if that is
    /// known.
    ///
    /// # Errors
    /// Config if the tables do not fit.
    pub(crate) fn new(
        table: &Arc<SourceTable>,
        shape: Arc<TableDefinition>,
        target: Arc<DestinationTable>,
        skip_equal: bool,
        latest: Option<&TableDefinition>,
    ) -> Result<Self> {
        let backfills = latest.map_or_else(Vec::new, |latest| {
            add_columns::backfills(&target, &shape, latest)
        });
        target.fit(&shape, &backfills)?;
        let index = |column: &ColumnDefinition| {
            target
                .columns
                .iter()
                .position(|existing| existing.name == column.name)
        };
        let map = shape
            .columns
            .iter()
            .map(|column| index(column).unwrap_or_default())
            .collect();
        let key: Vec<&str> = shape
            .key
            .iter()
            .map(|&index| shape.columns[index].name.as_str())
            .collect();
        let keyed = target.has_key(&key);
        Ok(Self {
            table: Arc::clone(table),
            keyed,
            shape,
            map,
            target,
            skip_equal,
            backfills,
        })
    }

    /// Returns the destination's column for column `index` of the source's table.
    pub(crate) fn column(&self, index: usize) -> &DestinationColumn {
        &self.target.columns[self.map[index]]
    }

    /// Returns the form of the values in column `index` of the source's table.
    pub(crate) fn form(&self, index: usize) -> ValueEncoding {
        if self.shape.columns[index].binary {
            ValueEncoding::Binary
        } else {
            ValueEncoding::Text
        }
    }

    /// Returns the form of the values in column `index` when they come from a key. Teleport's keys are plain bytes,
    /// which is also their binary form.
    pub(crate) fn key_form(&self, index: usize) -> ValueEncoding {
        if self.shape.flat_key {
            ValueEncoding::Binary
        } else {
            self.form(index)
        }
    }

    /// Returns the form (text or binary) of each of `columns`, which are indexes into the source's table. The first
    /// `keys` columns take their values from the row's key.
    pub(crate) fn forms(&self, columns: &[usize], keys: usize) -> Vec<ValueEncoding> {
        let form = |(position, &index)| {
            if position < keys {
                self.key_form(index)
            } else {
                self.form(index)
            }
        };
        columns.iter().enumerate().map(form).collect()
    }

    /// Returns the quoted name and the form of each of `columns` of the source's table, for a select list.
    pub(crate) fn selection(&self, columns: &[usize]) -> Vec<(&str, ValueEncoding)> {
        columns
            .iter()
            .map(|&index| (&*self.column(index).quoted, self.form(index)))
            .collect()
    }

    /// Describes column `index` of the source's table as an input column of a statement, with values in `form`.
    pub(crate) fn feed_column(
        &self,
        index: usize,
        form: ValueEncoding,
    ) -> StatementInputColumn<'_> {
        let DestinationColumn {
            quoted,
            type_sql,
            to_enum,
            equality,
            has_spellings,
            ..
        } = self.column(index);
        StatementInputColumn {
            name: quoted,
            type_sql,
            to_enum,
            equality,
            has_spellings: *has_spellings,
            form,
        }
    }

    /// Whether array parameters can hold the values of `columns`.
    pub(crate) fn in_arrays(&self, columns: &[usize]) -> bool {
        // Text values always fit: the server casts each element.
        columns
            .iter()
            .all(|&index| self.form(index) == ValueEncoding::Text || self.column(index).in_arrays)
    }

    /// Returns the form in which COPY can write rows into the table itself. `None` if the columns have different forms,
    /// or if there are `backfills`.
    pub(crate) fn one_form(&self) -> Option<ValueEncoding> {
        let first = self.form(0);
        let same = (1..self.map.len()).all(|index| self.form(index) == first);
        (same && self.backfills.is_empty()).then_some(first)
    }

    /// Whether inserts must override a GENERATED ALWAYS identity.
    pub(crate) fn overriding(&self) -> bool {
        self.map
            .iter()
            .any(|&index| self.target.columns[index].always)
    }

    /// Whether ON CONFLICT can set every column outside the key. It cannot set a GENERATED ALWAYS identity.
    pub(crate) fn updatable(&self) -> bool {
        (0..self.map.len())
            .all(|index| self.shape.key.contains(&index) || !self.column(index).always)
    }
}
