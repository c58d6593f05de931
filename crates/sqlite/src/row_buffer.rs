//! A buffer for the rows that a read transaction returns. `SqliteFileReader::read` may run a transaction more than once, so
//! the transaction fills this buffer, and the caller moves the rows into a batch afterwards.

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangeOp, UnixMicros};
use rusqlite::ToSql;
use rusqlite::types::{Assign, ValueRef};

use crate::errors::translate_error;
use crate::row_body::SqliteRowBody;
use crate::time_format;

struct RowBufferEntry {
    key_end: usize,
    end: usize,
    op: ChangeOp,
    at: UnixMicros,
}

/// Rows and deleted keys, in the order in which they were added.
#[derive(Default)]
pub(crate) struct RowBuffer {
    bytes: Vec<u8>,
    entries: Vec<RowBufferEntry>,
}

impl RowBuffer {
    /// Adds a row that `select key, modified, expires, value, revision` has returned.
    pub(crate) fn add(&mut self, attempt: &str, row: &rusqlite::Row<'_>) -> Result<()> {
        let cell = |index| {
            row.get_ref(index)
                .map_err(|error| translate_error(attempt, error))
        };
        let ValueRef::Text(key) = cell(0)? else {
            return Err(Error::corrupt(format!(
                "cannot {attempt}: a key of table kv is not text"
            )));
        };
        self.bytes.extend_from_slice(key);
        let key_end = self.bytes.len();
        // Every version of Teleport reads the old form of a time. The form of version 19 has more than one space.
        let stored = cell(2)?;
        let old_form = match stored {
            ValueRef::Text(text) if text.get(11..).is_some_and(|rest| rest.contains(&b' ')) => {
                time_format::parse(text).map(time_format::format)
            }
            _ => None,
        };
        let expires = old_form.as_deref().map_or(stored, ValueRef::from);
        let body = SqliteRowBody {
            modified: cell(1)?,
            expires,
            value: cell(3)?,
            revision: cell(4)?,
        };
        body.encode(&mut self.bytes)?;
        self.entries.push(RowBufferEntry {
            key_end,
            end: self.bytes.len(),
            op: ChangeOp::Put,
            at: body.modified_at(),
        });
        Ok(())
    }

    /// Adds the delete of a key that has no row any more.
    pub(crate) fn add_delete(&mut self, key: &[u8]) {
        self.bytes.extend_from_slice(key);
        let end = self.bytes.len();
        self.entries.push(RowBufferEntry {
            key_end: end,
            end,
            op: ChangeOp::Delete,
            at: 0,
        });
    }

    /// Sets the commit time of the entry that was added last.
    pub(crate) fn set_commit_time(&mut self, at: UnixMicros) {
        if let Some(entry) = self.entries.last_mut() {
            entry.at = at;
        }
    }

    /// Returns the total size of all keys and bodies, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the key and the body of each entry, in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let starts = std::iter::once(0).chain(self.entries.iter().map(|entry| entry.end));
        starts.zip(&self.entries).map(|(start, entry)| {
            let key = self
                .bytes
                .get(start..entry.key_end)
                .expect("entries lie within their buffer");
            (
                key,
                self.bytes
                    .get(entry.key_end..entry.end)
                    .expect("entries lie within their buffer"),
            )
        })
    }

    /// Appends all entries to `batch`, as changes of `table`.
    pub(crate) fn push_to(&self, batch: &mut ChangeBatch, table: u16) {
        for ((key, body), entry) in self.iter().zip(&self.entries) {
            batch.push(entry.op, false, table, key, body, entry.at);
        }
    }
}

/// A key that is passed to SQLite as TEXT, even if its bytes are not valid UTF-8.
pub(crate) struct SqliteTextKey<'a>(pub &'a [u8]);

impl ToSql for SqliteTextKey<'_> {
    fn to_sql(&self, parameter: Assign) -> rusqlite::Result<()> {
        ValueRef::Text(self.0).to_sql(parameter)
    }
}
