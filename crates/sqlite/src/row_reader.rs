//! Reads the current rows of a SQLite backend: table `kv`, in key order.
//!
//! A page is one short read transaction, so no writer waits for longer than a page takes. The next page begins right
//! after the last key, so no key is skipped. A scan does not show the table at one moment: that would take one long
//! read transaction, which stops the writer in the rollback modes.

use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, Position, SourceTable};
use driftless_core::row_store::{RowStore, ScanRange, between};
use driftless_core::source::BoxedFuture;
use rusqlite::types::ValueRef;

use crate::errors::translate_error;
use crate::file_reader::{ReadTransaction, SqliteFileReader, blocking, no_table};
use crate::key_range_page::{KeyRangePage, bounds_of};
use crate::options::{SqliteOptions, SqlitePipelineSide};
use crate::path_check::{locate, locate_early};
use crate::row_buffer::{RowBuffer, SqliteTextKey};

/// LIMIT: samples per range when the table is divided. With this many, the sizes of the ranges differ by only some tens
/// of percent.
const SAMPLES: i64 = 32;

/// Reads the items of a SQLite backend: the rows of table `kv`.
pub struct SqliteStore {
    options: Arc<SqliteOptions>,
    role: SqlitePipelineSide,
    table: Arc<SourceTable>,
    reader: Option<Arc<SqliteFileReader>>,
}

impl SqliteStore {
    /// Creates the store of the backend in `options.path`. The file may be missing now. A source's file must exist by
    /// the first read.
    pub fn open(options: &SqliteOptions, role: SqlitePipelineSide) -> Result<Self> {
        let reader = locate_early(options, role)?.map(Arc::new);
        Ok(Self {
            options: Arc::new(options.clone()),
            role,
            table: Arc::default(),
            reader,
        })
    }

    /// Returns the reader of the file; `None` if the file of a sink is missing. Looks for the file again if it did not
    /// exist when the store was opened, or if it has been removed since.
    fn reader(&self) -> Result<Option<Arc<SqliteFileReader>>> {
        match &self.reader {
            Some(reader)
                if self.role == SqlitePipelineSide::Source || self.options.file().exists() =>
            {
                Ok(Some(Arc::clone(reader)))
            }
            _ => Ok(locate(&self.options, self.role)?.map(Arc::new)),
        }
    }

    /// Runs `f` in a read transaction, on a thread for blocking work. Returns `None` if a sink has no file or no table
    /// `kv`.
    fn read<T: Send + 'static>(
        &self,
        attempt: &'static str,
        mut f: impl FnMut(&ReadTransaction<'_>) -> Result<T> + Send + 'static,
    ) -> BoxedFuture<'_, Option<T>> {
        Box::pin(async move {
            let Some(reader) = self.reader()? else {
                return Ok(None);
            };
            let role = self.role;
            blocking(move || {
                reader.read(attempt, |view| match (view.has_kv, role) {
                    (true, _) => f(view).map(Some),
                    (false, SqlitePipelineSide::Sink) => Ok(None),
                    (false, SqlitePipelineSide::Source) => Err(no_table(&reader)),
                })
            })
            .await
        })
    }
}

impl RowStore for SqliteStore {
    fn tables(&self) -> BoxedFuture<'_, Vec<Arc<SourceTable>>> {
        Box::pin(async {
            let there = self.read("look for table kv", |_| Ok(())).await?;
            Ok(there
                .map(|()| Arc::clone(&self.table))
                .into_iter()
                .collect())
        })
    }

    fn ranges(&self, count: usize) -> BoxedFuture<'_, Vec<ScanRange>> {
        Box::pin(async move {
            let cuts = self
                .read("cut table kv into ranges", move |view| cuts(view, count))
                .await?;
            let Some(cuts) = cuts else {
                return Ok(Vec::new());
            };
            let cuts = cuts.iter().map(Vec::as_slice);
            let ends: Vec<&[u8]> = [&b""[..]]
                .into_iter()
                .chain(cuts)
                .chain([&b""[..]])
                .collect();
            let range = |pair: &[&[u8]]| ScanRange {
                name: between(pair[0], pair[1]),
                table: Arc::clone(&self.table),
            };
            Ok(ends.windows(2).map(range).collect())
        })
    }

    fn range<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ScanRange> {
        Box::pin(async move {
            bounds_of(name)?;
            Ok(ScanRange {
                name: name.to_owned(),
                table: Arc::clone(&self.table),
            })
        })
    }

    fn scan<'a>(
        &'a self,
        range: &'a ScanRange,
        after: &'a Position,
        batch: ChangeBatch,
        fill_bytes: usize,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async move {
            let page = KeyRangePage::new(range, after)?;
            // The closure may run more than once, so the batch is filled only after it.
            let rows = self
                .read("scan table kv", move |view| page.read(view, fill_bytes))
                .await?;
            let mut batch = batch;
            let index = batch.table(&range.table);
            let (rows, ended) = rows.unwrap_or((RowBuffer::default(), true));
            rows.push_to(&mut batch, index);
            // Only the last page of a range can be empty.
            let upto = if ended {
                Position::End
            } else {
                Position::at(batch.key(batch.len() - 1))
            };
            batch.resume_at(upto);
            Ok(batch)
        })
    }

    fn get<'a>(
        &'a self,
        table: &'a Arc<SourceTable>,
        keys: &'a [&'a [u8]],
        mut batch: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async move {
            let keys: Vec<Vec<u8>> = keys.iter().map(|key| key.to_vec()).collect();
            let rows = self
                .read("read rows of table kv", move |view| get(view, &keys))
                .await?;
            let index = batch.table(table);
            if let Some(rows) = rows {
                rows.push_to(&mut batch, index);
            }
            Ok(batch)
        })
    }
}

fn get(view: &ReadTransaction<'_>, keys: &[Vec<u8>]) -> Result<RowBuffer> {
    const ATTEMPT: &str = "read rows of table kv";
    let failed = |error| translate_error(ATTEMPT, error);
    let sql = format!(
        "select key, modified, expires, value, {} from kv where key = ?1",
        view.revision
    );
    let mut statement = view.connection.prepare_cached(&sql).map_err(failed)?;
    let mut rows = RowBuffer::default();
    for key in keys {
        let mut found = statement.query([SqliteTextKey(key)]).map_err(failed)?;
        if let Some(row) = found.next().map_err(failed)? {
            rows.add(ATTEMPT, row)?;
        }
    }
    Ok(rows)
}

/// Returns the keys that divide the table into `count` parts of about the same number of rows. Samples rows by rowid,
/// so that a large table is not read as a whole while its writer waits.
fn cuts(view: &ReadTransaction<'_>, count: usize) -> Result<Vec<Vec<u8>>> {
    let failed = |error| translate_error("cut table kv into ranges", error);
    let parts = i64::try_from(count.max(1)).unwrap_or(i64::MAX).min(1024); // LIMIT: more ranges than this have no use.
    let mut ends = view
        .connection
        .prepare_cached("select min(rowid), max(rowid) from kv")
        .map_err(failed)?;
    let (low, high): (Option<i64>, Option<i64>) = ends
        .query_row([], |row| Ok((row.get(0)?, row.get(1)?)))
        .map_err(failed)?;
    let (Some(low), Some(high)) = (low, high) else {
        return Ok(Vec::new());
    };
    let wanted = parts * SAMPLES;
    let step = (i128::from(high) - i128::from(low)) / i128::from(wanted) + 1;
    let mut next = view
        .connection
        .prepare_cached("select key from kv where rowid >= ?1 order by rowid limit 1")
        .map_err(failed)?;
    let mut samples: Vec<Vec<u8>> = Vec::new();
    for i in 0..wanted {
        let Ok(rowid) = i64::try_from(i128::from(low) + step * i128::from(i)) else {
            break;
        };
        let mut found = next.query([rowid]).map_err(failed)?;
        let Some(row) = found.next().map_err(failed)? else {
            break;
        };
        if let ValueRef::Text(key) = row.get_ref(0).map_err(failed)? {
            samples.push(key.to_vec());
        }
    }
    samples.sort_unstable();
    samples.dedup();
    let parts = usize::try_from(parts).unwrap_or(1).min(samples.len());
    Ok((1..parts)
        .filter_map(|part| samples.get(part * samples.len() / parts).cloned())
        .collect())
}
