//! Writes a commit's changes to the destination's tables, in an open transaction.
//!
//! The order is: clear tables, read missing values, delete, patch, put. Values can be missing because the stream leaves
//! out large (TOASTed) values that did not change. There are four ways to write rows ([`RowWriteMethod`]), which differ
//! in cost and in the conflicts that they avoid. If a write violates a unique constraint, the writer tries the next
//! way.
//! Invariant: all ways except [`RowWriteMethod::MakeRoom`] have the same result.

use std::collections::HashMap;
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use tokio_postgres::types::ToSql;

use super::changes_by_table::{ChangesByTable, TableChangeGroup};
use super::column_mapping::TableColumnMapping;
use super::row_sender::{OutgoingRows, RowSender};
use super::statement_builder;
use super::statement_pipeline::{StatementPurpose, TransactionFailure};
use crate::column_arrays::{RawValue, ValueEncoding};
use crate::destination::destination_session::get;
use crate::destination::lock_waits;
use crate::row_body::{ColumnValue, ColumnValueIter, key_columns};

/// A way to write rows. The writer tries the ways in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RowWriteMethod {
    /// Writes new rows by COPY into the table itself, other rows by upsert.
    Direct,
    /// Writes all rows by upsert.
    Upsert,
    /// Deletes all keys of the commit, then inserts the final rows. Works when a unique value moves between rows.
    Replace,
    /// Deletes all keys of the commit, then inserts the final rows. If an incoming row still conflicts with an existing
    /// row, discards the outdated one of the two: see [`super::constraint_conflicts`].
    MakeRoom,
}

/// LIMIT: the minimum number of new rows for a COPY. Fewer rows are sent as array parameters, which costs no extra
/// round trip.
const COPY_ROWS: usize = 500;

/// The input rows of a statement: some columns of some changes. If `key` is set, the key columns come first.
pub(crate) struct RowProjection<'a> {
    /// The changes.
    pub sorted: &'a ChangesByTable<'a>,
    /// How rows of the changes' table are written.
    pub binding: &'a TableColumnMapping,
    /// The indexes of the changes in `sorted`.
    pub rows: &'a [u32],
    /// Which of a change's two keys supplies the first columns; `None` for no key columns.
    pub key: Option<OldOrNewKey>,
    /// The columns of the body, by index in the table's definition, in ascending order.
    pub columns: &'a [usize],
}

/// One of the two keys that a change can have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OldOrNewKey {
    /// The row's key after the change.
    New,
    /// The row's key before the change.
    Old,
}

/// Calls `value` for each column of `key`, with the column's index in the key. Returns the number of columns.
pub(crate) fn key_values(
    binding: &TableColumnMapping,
    key: &[u8],
    value: &mut dyn FnMut(usize, ColumnValue<'_>) -> Result<()>,
) -> Result<usize> {
    for (position, (column, &index)) in key_columns(&binding.shape, key)
        .zip(&binding.shape.key)
        .enumerate()
    {
        let binary = binding.key_form(index) == ValueEncoding::Binary;
        let column = column?;
        value(
            position,
            if binary {
                ColumnValue::Binary(column)
            } else {
                ColumnValue::Text(column)
            },
        )?;
    }
    Ok(binding.shape.key.len())
}

impl OutgoingRows for RowProjection<'_> {
    fn count(&self) -> usize {
        self.rows.len()
    }

    fn each(
        &self,
        index: usize,
        value: &mut dyn FnMut(usize, ColumnValue<'_>) -> Result<()>,
    ) -> Result<usize> {
        let index = self.rows[index];
        let mut position = 0;
        let mut bytes = 0;
        if let Some(which) = self.key {
            let row = self.sorted.changes.row(index as usize);
            let key = if which == OldOrNewKey::Old {
                row.from.unwrap_or(row.key)
            } else {
                row.key
            };
            position = key_values(self.binding, key, value)?;
            bytes += key.len();
        }
        if !self.columns.is_empty() {
            let body = self.sorted.body(index);
            let mut selected = self.columns.iter().copied().peekable();
            for (column, own) in ColumnValueIter::expect(body, self.binding.map.len())?.enumerate()
            {
                if selected.next_if_eq(&column).is_some() {
                    value(position, own?)?;
                    position += 1;
                }
            }
            bytes += body.len();
        }
        Ok(bytes)
    }
}

impl RowSender<'_> {
    /// Sends the statements that write the changes of `sorted`. `copying`: the commit holds only pages of a first copy.
    pub(crate) async fn apply(
        &mut self,
        sorted: &mut ChangesByTable<'_>,
        way: RowWriteMethod,
        copying: bool,
    ) -> Result<(), TransactionFailure> {
        self.clear(sorted).await?;
        self.fill(sorted, way).await?;
        for group in &sorted.groups {
            self.pipeline.about = Some(Arc::clone(&group.binding.target));
            self.apply_deletes(sorted, group).await?;
            if way >= RowWriteMethod::Replace {
                self.delete(sorted, group, &group.written()).await?;
            }
        }
        for group in &sorted.groups {
            self.pipeline.about = Some(Arc::clone(&group.binding.target));
            match way {
                RowWriteMethod::Direct | RowWriteMethod::Upsert => {
                    self.patch(sorted, group).await?;
                    self.put(sorted, group, way, copying).await?;
                }
                RowWriteMethod::Replace => self.insert(sorted, group, &group.written()).await?,
                RowWriteMethod::MakeRoom => {
                    let rows = self.make_room(sorted, group).await?;
                    self.insert(sorted, group, &rows).await?;
                }
            }
        }
        self.pipeline.about = None;
        self.sequences(sorted).await
    }

    async fn clear(&mut self, sorted: &ChangesByTable<'_>) -> Result<(), TransactionFailure> {
        if !sorted.groups.iter().any(|group| group.clear) {
            return Ok(());
        }
        self.control(lock_waits::SET_SHORT_TIMEOUT).await;
        for group in sorted.groups.iter().filter(|group| group.clear) {
            let target = &group.binding.target;
            self.pipeline.about = Some(Arc::clone(target));
            let verb = if target.truncate {
                "truncate"
            } else {
                "delete from"
            };
            self.execute(
                &format!("{verb} {}", target.rows),
                Vec::new(),
                StatementPurpose::Clear,
            )
            .await?;
        }
        self.control(lock_waits::RESTORE_TIMEOUT).await;
        Ok(())
    }

    /// Deletes the rows that the source has deleted. A row whose key has another spelling is not one of them.
    async fn apply_deletes(
        &mut self,
        sorted: &ChangesByTable<'_>,
        group: &TableChangeGroup,
    ) -> Result<(), TransactionFailure> {
        let binding = &*group.binding;
        let keys = RowProjection {
            sorted,
            binding,
            rows: &group.deletes,
            key: Some(OldOrNewKey::New),
            columns: &[],
        };
        let key = &binding.shape.key;
        let text = |feed: &statement_builder::StatementInput<'_>| {
            statement_builder::delete_exact(&binding.target.rows, feed)
        };
        self.run(
            binding,
            key,
            key.len(),
            &keys,
            StatementPurpose::Data,
            &text,
        )
        .await
    }

    async fn delete(
        &mut self,
        sorted: &ChangesByTable<'_>,
        group: &TableChangeGroup,
        rows: &[u32],
    ) -> Result<(), TransactionFailure> {
        let binding = &*group.binding;
        self.delete_keys(
            binding,
            &RowProjection {
                sorted,
                binding,
                rows,
                key: Some(OldOrNewKey::New),
                columns: &[],
            },
        )
        .await
    }

    /// Deletes the destination's rows that have one of the `keys`.
    pub(crate) async fn delete_keys(
        &mut self,
        binding: &TableColumnMapping,
        keys: &dyn OutgoingRows,
    ) -> Result<(), TransactionFailure> {
        let key = &binding.shape.key;
        let text = |feed: &statement_builder::StatementInput<'_>| {
            statement_builder::delete(&binding.target.rows, feed)
        };
        self.run(binding, key, key.len(), keys, StatementPurpose::Data, &text)
            .await
    }

    /// Reads from the destination the values that the stream left out (unchanged TOAST values). Only updates that are
    /// written as a delete and an insert need them. Those are updates that change the key, and all updates in
    /// [`RowWriteMethod::Replace`] and [`RowWriteMethod::MakeRoom`].
    async fn fill(
        &mut self,
        sorted: &mut ChangesByTable<'_>,
        way: RowWriteMethod,
    ) -> Result<(), TransactionFailure> {
        for position in 0..sorted.groups.len() {
            let group = &sorted.groups[position];
            let mut rows = group.moved.clone();
            if way >= RowWriteMethod::Replace {
                rows.extend(&group.patches);
            }
            if !rows.is_empty() {
                let binding = Arc::clone(&group.binding);
                self.pipeline.about = Some(Arc::clone(&binding.target));
                self.read_missing(sorted, &binding, &rows).await?;
            }
        }
        Ok(())
    }

    async fn read_missing(
        &mut self,
        sorted: &mut ChangesByTable<'_>,
        binding: &TableColumnMapping,
        rows: &[u32],
    ) -> Result<(), TransactionFailure> {
        let mut missing: Vec<usize> = Vec::new();
        for &row in rows {
            for column in missing_columns(sorted.body(row), binding)? {
                if !missing.contains(&column) {
                    missing.push(column);
                }
            }
        }
        if !binding.in_arrays(&binding.shape.key) {
            return Err(Error::config(format!(
                "cannot read rows of table {:?} of the destination: the source's updates omit unchanged large \
                 values, and driftless cannot look them up because the table's key has an array column; set \
                 REPLICA IDENTITY FULL at the source",
                binding.target.name
            ))
            .into());
        }
        let selected = binding.selection(&missing);
        let input = RowProjection {
            sorted,
            binding,
            rows,
            key: Some(OldOrNewKey::Old),
            columns: &[],
        };
        let key = &binding.shape.key;
        let text = |feed: &statement_builder::StatementInput<'_>| {
            statement_builder::read(&binding.target.rows, feed, &selected)
        };
        let found = self.query_about(&input, key, key.len(), &text).await?;
        if found.len() != rows.len() {
            return Err(TransactionFailure::MissingRow);
        }
        for (index, row) in &found {
            let mut older = HashMap::new();
            for (position, &column) in missing.iter().enumerate() {
                let raw: Option<RawValue<'_>> = get(row, position + 1)?;
                let value = raw.map_or(ColumnValue::Null, |raw| match selected[position].1 {
                    ValueEncoding::Binary => ColumnValue::Binary(raw.0),
                    ValueEncoding::Text => ColumnValue::Text(raw.0),
                });
                older.insert(column, value);
            }
            sorted.fill(*index, |column| {
                older
                    .get(&column)
                    .copied()
                    .unwrap_or(ColumnValue::Unchanged)
            })?;
        }
        Ok(())
    }

    /// Runs the query that `text` builds, with the changes in `input` as its input rows. Each result row must begin
    /// with the number of an input row, counted from 1. Returns each result row together with the index of its change
    /// in the commit. See [`RowSender::run`] for `columns` and `keys`.
    pub(crate) async fn query_about(
        &mut self,
        input: &RowProjection<'_>,
        columns: &[usize],
        keys: usize,
        text: &(dyn Fn(&statement_builder::StatementInput<'_>) -> String + Sync),
    ) -> Result<Vec<(u32, tokio_postgres::Row)>, TransactionFailure> {
        let (_, feed, arrays) =
            self.array_feed(input.binding, columns, keys, input, 0, usize::MAX)?;
        let statement = self
            .pipeline
            .check(
                self.session.prepare(&text(&feed)).await,
                StatementPurpose::Data,
            )
            .await?;
        let parameters: Vec<&(dyn ToSql + Sync)> = arrays.iter().map(|array| array as _).collect();
        let found = self.session.client.query(&statement, &parameters).await;
        let found = self.pipeline.check(found, StatementPurpose::Data).await?;
        let with_change = |row: tokio_postgres::Row| {
            let ordinal: i64 = get(&row, 0)?;
            let change = usize::try_from(ordinal - 1)
                .ok()
                .and_then(|position| input.rows.get(position).copied());
            let unknown =
                || Error::corrupt("cannot read rows: the server returned an unknown row number");
            Ok((change.ok_or_else(unknown)?, row))
        };
        Ok(found.into_iter().map(with_change).collect::<Result<_>>()?)
    }

    /// Updates rows that arrived with missing values: sets only the columns that the stream sent. One statement serves
    /// all rows with the same columns.
    async fn patch(
        &mut self,
        sorted: &ChangesByTable<'_>,
        group: &TableChangeGroup,
    ) -> Result<(), TransactionFailure> {
        let binding = &*group.binding;
        let mut alike: HashMap<Vec<usize>, Vec<u32>> = HashMap::new();
        for &row in &group.patches {
            let missing_columns = missing_columns(sorted.body(row), binding)?;
            let set = |column: &usize| {
                !missing_columns.contains(column) && !binding.shape.key.contains(column)
            };
            alike
                .entry((0..binding.map.len()).filter(set).collect())
                .or_default()
                .push(row);
        }
        for (set, rows) in alike {
            if set.is_empty() {
                continue;
            }
            let key = binding.shape.key.len();
            let columns: Vec<usize> = binding.shape.key.iter().chain(&set).copied().collect();
            let rows = RowProjection {
                sorted,
                binding,
                rows: &rows,
                key: Some(OldOrNewKey::New),
                columns: &set,
            };
            let text = |feed: &statement_builder::StatementInput<'_>| {
                statement_builder::update(&binding.target.rows, feed, key)
            };
            self.run(
                binding,
                &columns,
                key,
                &rows,
                StatementPurpose::Patch,
                &text,
            )
            .await?;
        }
        Ok(())
    }

    async fn put(
        &mut self,
        sorted: &ChangesByTable<'_>,
        group: &TableChangeGroup,
        way: RowWriteMethod,
        copying: bool,
    ) -> Result<(), TransactionFailure> {
        let binding = &*group.binding;
        let target = &*binding.target;
        let rest: Vec<u32> = [&group.puts[..], &group.moved].concat();
        if !binding.keyed || !binding.updatable() {
            let rows = [&rest[..], &group.fresh].concat();
            // During the first copy, a new table has no unique index yet. Each row comes once, so there is nothing to
            // delete.
            if binding.keyed {
                self.delete(sorted, group, &rows).await?;
            }
            return self.insert(sorted, group, &rows).await;
        }
        let new_table = copying && target.was_empty && !self.bindings.has_collided(target);
        let (new, rest) = if new_table {
            ([&rest[..], &group.fresh].concat(), Vec::new())
        } else {
            (group.fresh.clone(), rest)
        };
        let direct = way == RowWriteMethod::Direct
            && new.len() >= COPY_ROWS
            && binding.one_form().is_some()
            && self.bindings.may_copy(target);
        if !direct {
            return self.upsert(sorted, group, &[new, rest].concat()).await;
        }
        self.bindings.copied_into.push(target.oid);
        self.upsert(sorted, group, &rest).await?;
        self.insert(sorted, group, &new).await
    }

    async fn upsert(
        &mut self,
        sorted: &ChangesByTable<'_>,
        group: &TableChangeGroup,
        rows: &[u32],
    ) -> Result<(), TransactionFailure> {
        let binding = &*group.binding;
        let columns: Vec<usize> = (0..binding.map.len()).collect();
        let rows = RowProjection {
            sorted,
            binding,
            rows,
            key: None,
            columns: &columns,
        };
        let key = &binding.shape.key;
        let overriding = binding.overriding();
        let text = |feed: &statement_builder::StatementInput<'_>| {
            statement_builder::upsert(
                &binding.target.sql,
                feed,
                key,
                overriding,
                binding.skip_equal,
            )
        };
        self.run(binding, &columns, 0, &rows, StatementPurpose::Data, &text)
            .await
    }

    /// Inserts rows whose keys do not exist in the table.
    async fn insert(
        &mut self,
        sorted: &ChangesByTable<'_>,
        group: &TableChangeGroup,
        rows: &[u32],
    ) -> Result<(), TransactionFailure> {
        let binding = &*group.binding;
        let columns: Vec<usize> = (0..binding.map.len()).collect();
        let bodies = RowProjection {
            sorted,
            binding,
            rows,
            key: None,
            columns: &columns,
        };
        if rows.len() >= COPY_ROWS
            && let Some(form) = binding.one_form()
        {
            let names: Vec<&str> = columns
                .iter()
                .map(|&column| &*binding.column(column).quoted)
                .collect();
            let text = statement_builder::copy(&binding.target.sql, &names, form);
            return self
                .copy(&text, form, &bodies, &binding.forms(&columns, 0))
                .await;
        }
        let text = |feed: &statement_builder::StatementInput<'_>| {
            statement_builder::insert(&binding.target.sql, feed, binding.overriding())
        };
        self.run(binding, &columns, 0, &bodies, StatementPurpose::Data, &text)
            .await
    }
}

/// Returns the indexes of the columns whose values are missing in `body`.
fn missing_columns(body: &[u8], binding: &TableColumnMapping) -> Result<Vec<usize>> {
    let mut out = Vec::new();
    for (column, value) in ColumnValueIter::expect(body, binding.map.len())?.enumerate() {
        if value? == ColumnValue::Unchanged {
            out.push(column);
        }
    }
    Ok(out)
}
