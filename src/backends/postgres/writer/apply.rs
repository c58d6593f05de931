//! Writes a commit's changes to the destination's tables, in an open transaction.
//!
//! The order is: clear tables, read missing values, delete, patch, put. Values can be missing because the stream leaves
//! out large (TOASTed) values that did not change. There are four ways to write rows; if a unique constraint refuses
//! one way, the writer tries the next. The ways differ in cost, and in the conflicts that they avoid. Invariant: all
//! ways but [`Way::MakeRoom`] leave the same rows.

use std::collections::HashMap;
use std::sync::Arc;

use tokio_postgres::types::{FromSql, ToSql, Type};

use super::feed::{Rows, Sender};
use super::locks;
use super::pipeline::{Failure, Step};
use super::session::get;
use super::sort::{Group, Sorted};
use super::sql::{self, Form};
use super::target::Binding;
use crate::backends::postgres::rowcodec::{Columns, Value, key_columns};
use crate::error::{Error, Result};

/// A way to write rows. The writer tries the ways in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Way {
    /// Writes new rows by COPY into the table itself, other rows by upsert.
    Direct,
    /// Writes all rows by upsert.
    Upsert,
    /// Deletes all keys of the commit, then inserts the final rows. Works when a unique value moves between rows.
    Replace,
    /// Like `Replace`. If an incoming row conflicts with an existing row, driftless also discards the outdated one of
    /// the two: see [`super::conflicts`].
    MakeRoom,
}

/// LIMIT: the least number of new rows for a COPY. Fewer rows are upserted as arrays, which costs no extra round trip.
const COPY_ROWS: usize = 500;

/// Selected columns of selected changes, as the input of a statement. The key columns come first, if `key` is set.
pub struct Parts<'a> {
    /// The changes.
    pub sorted: &'a Sorted<'a>,
    /// How rows of the changes' table are written.
    pub binding: &'a Binding,
    /// The indexes of the changes in `sorted`.
    pub rows: &'a [u32],
    /// The key whose columns come first, if any.
    pub key: Option<Key>,
    /// The columns of the body, by index in the table's definition, in ascending order.
    pub columns: &'a [usize],
}

/// One of the two keys that a change can have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Key {
    /// The row's key after the change.
    Own,
    /// The row's key before the change.
    Older,
}

/// Calls `value` for each column of `key`, with the column's index in the key. Returns the number of columns.
pub fn key_values(
    binding: &Binding,
    key: &[u8],
    value: &mut dyn FnMut(usize, Value<'_>) -> Result<()>,
) -> Result<usize> {
    for (position, (column, &index)) in key_columns(&binding.shape, key).zip(&binding.shape.key).enumerate() {
        let binary = binding.key_form(index) == Form::Binary;
        let column = column?;
        value(position, if binary { Value::Binary(column) } else { Value::Text(column) })?;
    }
    Ok(binding.shape.key.len())
}

impl Rows for Parts<'_> {
    fn count(&self) -> usize {
        self.rows.len()
    }

    fn each(&self, index: usize, value: &mut dyn FnMut(usize, Value<'_>) -> Result<()>) -> Result<usize> {
        let index = self.rows[index];
        let (mut position, mut bytes) = (0, 0);
        if let Some(which) = self.key {
            let row = self.sorted.changes.row(index as usize);
            let key = if which == Key::Older { row.from.unwrap_or(row.key) } else { row.key };
            position = key_values(self.binding, key, value)?;
            bytes += key.len();
        }
        if !self.columns.is_empty() {
            let body = self.sorted.body(index);
            let mut wanted = self.columns.iter().copied().peekable();
            for (column, own) in Columns::expect(body, self.binding.map.len())?.enumerate() {
                if wanted.next_if_eq(&column).is_some() {
                    value(position, own?)?;
                    position += 1;
                }
            }
            bytes += body.len();
        }
        Ok(bytes)
    }
}

/// A value in the server's answer, as raw bytes.
pub struct Raw<'a>(pub &'a [u8]);

impl<'a> FromSql<'a> for Raw<'a> {
    fn from_sql(_: &Type, raw: &'a [u8]) -> Result<Self, Box<dyn std::error::Error + Sync + Send>> {
        Ok(Self(raw))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

impl Sender<'_> {
    /// Sends the statements that write the changes of `sorted`. `copying`: the commit holds only pages of a first copy.
    pub async fn apply(&mut self, sorted: &mut Sorted<'_>, way: Way, copying: bool) -> Result<(), Failure> {
        self.clear(sorted).await?;
        self.fill(sorted, way).await?;
        for group in &sorted.groups {
            self.pipeline.about = Some(Arc::clone(&group.binding.target));
            let mut keys = group.deletes.clone();
            if way >= Way::Replace {
                keys.extend(group.written());
            }
            self.delete(sorted, group, &keys).await?;
        }
        for group in &sorted.groups {
            self.pipeline.about = Some(Arc::clone(&group.binding.target));
            match way {
                Way::Direct | Way::Upsert => {
                    self.patch(sorted, group).await?;
                    self.put(sorted, group, way, copying).await?;
                }
                Way::Replace => self.insert(sorted, group, &group.written()).await?,
                Way::MakeRoom => {
                    let rows = self.make_room(sorted, group).await?;
                    self.insert(sorted, group, &rows).await?;
                }
            }
        }
        self.pipeline.about = None;
        self.sequences(sorted).await
    }

    async fn clear(&mut self, sorted: &Sorted<'_>) -> Result<(), Failure> {
        if !sorted.groups.iter().any(|group| group.clear) {
            return Ok(());
        }
        self.control(locks::SET_SHORT_TIMEOUT).await;
        for group in sorted.groups.iter().filter(|group| group.clear) {
            let target = &group.binding.target;
            self.pipeline.about = Some(Arc::clone(target));
            let verb = if target.truncate { "truncate" } else { "delete from" };
            self.execute(&format!("{verb} {}", target.rows), Vec::new(), Step::Clear).await?;
        }
        self.control(locks::RESTORE_TIMEOUT).await;
        Ok(())
    }

    async fn delete(&mut self, sorted: &Sorted<'_>, group: &Group, rows: &[u32]) -> Result<(), Failure> {
        let binding = &*group.binding;
        let rows = Parts { sorted, binding, rows, key: Some(Key::Own), columns: &[] };
        let key = &binding.shape.key;
        let text = |feed: &sql::Feed<'_>| sql::delete(&binding.target.rows, feed);
        self.run(binding, key, key.len(), &rows, Step::Data, &text).await
    }

    /// Reads the values that the stream left out (unchanged TOAST values) from the destination. Only rows that are
    /// inserted again need them: rows with a new key, and all rows in [`Way::Replace`] and [`Way::MakeRoom`].
    async fn fill(&mut self, sorted: &mut Sorted<'_>, way: Way) -> Result<(), Failure> {
        for position in 0..sorted.groups.len() {
            let group = &sorted.groups[position];
            let mut rows = group.moved.clone();
            if way >= Way::Replace {
                rows.extend(&group.patches);
            }
            if !rows.is_empty() {
                let binding = Arc::clone(&group.binding);
                self.pipeline.about = Some(Arc::clone(&binding.target));
                self.read(sorted, &binding, &rows).await?;
            }
        }
        Ok(())
    }

    async fn read(&mut self, sorted: &mut Sorted<'_>, binding: &Binding, rows: &[u32]) -> Result<(), Failure> {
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
                "read rows of table {:?} of the destination: rows arrive without their large values, and driftless \
                 cannot look those up by a key column of an array type: set REPLICA IDENTITY FULL at the source",
                binding.target.name
            ))
            .into());
        }
        let wanted: Vec<(&str, Form)> =
            missing.iter().map(|&column| (&*binding.column(column).quoted, binding.form(column))).collect();
        let parts = Parts { sorted, binding, rows, key: Some(Key::Older), columns: &[] };
        let key = &binding.shape.key;
        let text = |feed: &sql::Feed<'_>| sql::read(&binding.target.rows, feed, &wanted);
        let found = self.ask(&parts, key, key.len(), &text).await?;
        if found.len() != rows.len() {
            return Err(Failure::MissingRow);
        }
        for (index, row) in &found {
            let mut older = HashMap::new();
            for (position, &column) in missing.iter().enumerate() {
                let raw: Option<Raw<'_>> = get(row, position + 1)?;
                let value = raw.map_or(Value::Null, |raw| match wanted[position].1 {
                    Form::Binary => Value::Binary(raw.0),
                    Form::Text => Value::Text(raw.0),
                });
                older.insert(column, value);
            }
            sorted.fill(*index, |column| older.get(&column).copied().unwrap_or(Value::Unchanged))?;
        }
        Ok(())
    }

    /// Runs a query about the changes in `parts`. `columns`, `keys` and `text` are as in [`Sender::run`]. The answer's
    /// first column is the number of a change in `parts`, counted from 1. Returns each row of the answer with the index
    /// of its change.
    pub async fn ask(
        &mut self,
        parts: &Parts<'_>,
        columns: &[usize],
        keys: usize,
        text: &(dyn Fn(&sql::Feed<'_>) -> String + Sync),
    ) -> Result<Vec<(u32, tokio_postgres::Row)>, Failure> {
        let (_, feed, arrays) = self.array_feed(parts.binding, columns, keys, parts, 0, usize::MAX)?;
        let statement = self.pipeline.check(self.session.prepare(&text(&feed)).await, Step::Data).await?;
        let parameters: Vec<&(dyn ToSql + Sync)> = arrays.iter().map(|array| array as _).collect();
        let found = self.session.client.query(&statement, &parameters).await;
        let found = self.pipeline.check(found, Step::Data).await?;
        let with_change = |row: tokio_postgres::Row| {
            let ordinal: i64 = get(&row, 0)?;
            let change = usize::try_from(ordinal - 1).ok().and_then(|position| parts.rows.get(position).copied());
            let unknown = || Error::corrupt("read rows: the server returned an unknown row number");
            Ok((change.ok_or_else(unknown)?, row))
        };
        Ok(found.into_iter().map(with_change).collect::<Result<_>>()?)
    }

    /// Updates rows that arrived with missing values: sets only the columns that the stream sent. One statement serves
    /// all rows with the same columns.
    async fn patch(&mut self, sorted: &Sorted<'_>, group: &Group) -> Result<(), Failure> {
        let binding = &*group.binding;
        let mut alike: HashMap<Vec<usize>, Vec<u32>> = HashMap::new();
        for &row in &group.patches {
            let missing_columns = missing_columns(sorted.body(row), binding)?;
            let set = |column: &usize| !missing_columns.contains(column) && !binding.shape.key.contains(column);
            alike.entry((0..binding.map.len()).filter(set).collect()).or_default().push(row);
        }
        for (set, rows) in alike {
            if set.is_empty() {
                continue;
            }
            let key = binding.shape.key.len();
            let columns: Vec<usize> = binding.shape.key.iter().chain(&set).copied().collect();
            let rows = Parts { sorted, binding, rows: &rows, key: Some(Key::Own), columns: &set };
            let text = |feed: &sql::Feed<'_>| sql::update(&binding.target.rows, feed, key);
            self.run(binding, &columns, key, &rows, Step::Patch, &text).await?;
        }
        Ok(())
    }

    async fn put(&mut self, sorted: &Sorted<'_>, group: &Group, way: Way, copying: bool) -> Result<(), Failure> {
        let binding = &*group.binding;
        let target = &*binding.target;
        let rest: Vec<u32> = [&group.puts[..], &group.moved].concat();
        if !binding.keyed || !binding.updatable() {
            let rows = [&rest[..], &group.fresh].concat();
            // During a load the table has no key. Each row comes once, so there is nothing to delete.
            if binding.keyed {
                self.delete(sorted, group, &rows).await?;
            }
            return self.insert(sorted, group, &rows).await;
        }
        let new_table = copying && target.was_empty && !self.bindings.has_collided(target);
        let (new, rest) =
            if new_table { ([&rest[..], &group.fresh].concat(), Vec::new()) } else { (group.fresh.clone(), rest) };
        let direct = way == Way::Direct
            && new.len() >= COPY_ROWS
            && binding.one_form().is_some()
            && self.bindings.may_copy(target);
        if !direct {
            return self.upsert(sorted, group, &[new, rest].concat()).await;
        }
        self.bindings.tried.push(target.oid);
        self.upsert(sorted, group, &rest).await?;
        self.insert(sorted, group, &new).await
    }

    async fn upsert(&mut self, sorted: &Sorted<'_>, group: &Group, rows: &[u32]) -> Result<(), Failure> {
        let binding = &*group.binding;
        let columns: Vec<usize> = (0..binding.map.len()).collect();
        let rows = Parts { sorted, binding, rows, key: None, columns: &columns };
        let (key, overriding) = (&binding.shape.key, binding.overriding());
        let text = |feed: &sql::Feed<'_>| sql::upsert(&binding.target.sql, feed, key, overriding, binding.skip_equal);
        self.run(binding, &columns, 0, &rows, Step::Data, &text).await
    }

    /// Inserts rows whose keys do not exist in the table.
    async fn insert(&mut self, sorted: &Sorted<'_>, group: &Group, rows: &[u32]) -> Result<(), Failure> {
        let binding = &*group.binding;
        let columns: Vec<usize> = (0..binding.map.len()).collect();
        let bodies = Parts { sorted, binding, rows, key: None, columns: &columns };
        if rows.len() >= COPY_ROWS
            && let Some(form) = binding.one_form()
        {
            let names: Vec<&str> = columns.iter().map(|&column| &*binding.column(column).quoted).collect();
            let text = sql::copy(&binding.target.sql, &names, form);
            return self.copy(&text, form, &bodies, &binding.forms(&columns, 0)).await;
        }
        let text = |feed: &sql::Feed<'_>| sql::insert(&binding.target.sql, feed, binding.overriding());
        self.run(binding, &columns, 0, &bodies, Step::Data, &text).await
    }
}

/// Returns the indexes of the columns whose values are missing in `body`.
fn missing_columns(body: &[u8], binding: &Binding) -> Result<Vec<usize>> {
    let mut out = Vec::new();
    for (column, value) in Columns::expect(body, binding.map.len())?.enumerate() {
        if value? == Value::Unchanged {
            out.push(column);
        }
    }
    Ok(out)
}
