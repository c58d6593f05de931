//! Scans a live table (one that may change during the scan) if no index has the order that the scan needs.
//!
//! A scan reads keys in byte order, but a text index with a collation such as `en_US.UTF-8` has another order. With one
//! statement per page, the server would read and sort the whole table for every page. So for the second page, the
//! server sorts all remaining keys once, without their rows, and keeps them in an SQL cursor. These sorted keys are a
//! *run*. Each page takes the next keys from the run, and looks up their current rows.
//!
//! Invariant: a run belongs to one scan. A run lacks the rows that were inserted after the sort. The change stream
//! delivers these rows, but only to a caller that was following the stream at the time of the sort. So a new scan, or a
//! scan that continues from another position, never reuses a run.
//!
//! The SQL cursor is declared `with hold`, so the server stores the keys in the session's memory and files. Between
//! pages, the cursor holds no lock and no snapshot. A snapshot would keep the server from removing dead rows.

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, Position};
use driftless_core::row_store::ScanRange;
use futures_util::TryStreamExt;

use super::range_split::RangeBounds;
use super::read_plan::{ReusableRowBuffers, RowKeyWithCursor, TableReadPlan, field};
use super::read_sessions::{SnapshotSession, SnapshotSessions};
use super::{MAX_SKIPPED, PostgresStore};
use crate::connect::PostgresConnector;
use crate::errors::translate;
use crate::session::TypedQueries as _;
use crate::session::source_locks::{READ_PATIENCE, repeat_while_locked};

/// LIMIT: how long the server keeps the sorted keys of an idle scan. If a slow sink delays the next page for longer,
/// the server sorts again. Servers before version 14 have no such limit. There an abandoned run stays until the next
/// scan of its range, or until the store is dropped.
const IDLE: &str = "10min";
/// LIMIT: rows of a page. With many more keys in one query, the server would read the whole table instead of finding
/// each row by its key.
const ROWS: usize = 4096;

/// The keys of a range that a scan has yet to read, sorted by the server.
pub(crate) struct SortedKeyRun {
    /// The session that has the SQL cursor.
    lease: SnapshotSession,
    /// Fetched keys that no page has used yet.
    entries: Vec<RowKeyWithCursor>,
    /// Whether the SQL cursor is at its end.
    ended: bool,
}

impl SortedKeyRun {
    /// Makes the server sort the keys of a range that come after the cursor `after`.
    async fn begin(
        endpoint: &PostgresConnector,
        plan: &TableReadPlan,
        bounds: &RangeBounds,
        after: &[u8],
    ) -> Result<Self> {
        let keys = plan.keys(bounds, after)?;
        // The run has one session of its own, which no other reader can take.
        let mut lease = SnapshotSessions::new(endpoint, 1, None).take().await?;
        lease.is_reusable = false;
        lease.busy();
        // By default the server plans an SQL cursor to return its first rows fast. This one is read to its end.
        let sql = format!(
            "select pg_catalog.set_config(name, '{IDLE}', false) from pg_catalog.pg_settings \
             where name = 'idle_session_timeout'; set cursor_tuple_fraction = 1; \
             declare driftless_run no scroll cursor with hold for {keys}"
        );
        let failed = |error| {
            translate(
                &error,
                format_args!("sort the keys of table {:?}", plan.table.name),
            )
        };
        let declare = || async { lease.client().batch_execute(&sql).await.map_err(failed) };
        repeat_while_locked(READ_PATIENCE, declare).await?;
        lease.idle();
        Ok(Self {
            lease,
            entries: Vec::new(),
            ended: false,
        })
    }

    /// Fetches keys until `entries` has at least `count` of them, or none are left.
    async fn fetch(&mut self, plan: &TableReadPlan, count: usize) -> Result<()> {
        let lacking = count.saturating_sub(self.entries.len());
        if self.ended || lacking == 0 {
            return Ok(());
        }
        let sql = format!("fetch forward {lacking} from driftless_run");
        let failed = |error| {
            translate(
                &error,
                format_args!("read the sorted keys of table {:?}", plan.table.name),
            )
        };
        self.lease.busy();
        let rows = self.lease.client().rows(&sql, &[]).await.map_err(failed)?;
        self.lease.idle();
        self.ended = rows.len() < lacking;
        for row in &rows {
            self.entries
                .push(plan.key_cursor(|column| field(row, column))?);
        }
        Ok(())
    }
}

impl PostgresStore {
    /// Reads a page from a [`SortedKeyRun`]. If no index has the scan's order, a live store does so for all pages but
    /// the first.
    pub(super) async fn page_of_run(
        &self,
        range: &ScanRange,
        plan: &TableReadPlan,
        bounds: &RangeBounds,
        after: &Position,
        mut batch: ChangeBatch,
        fill: usize,
    ) -> Result<ChangeBatch> {
        let Position::At { at: from, .. } = after else {
            return Err(Error::bug("cannot continue a scan: it has already ended"));
        };
        let count = plan.page_rows(fill).min(ROWS);
        let held = match self.runs.take(&range.name, after) {
            // The server may end the session at any time. Then the keys are sorted again.
            Some(mut run) if !run.lease.client().is_closed() => {
                run.fetch(plan, count).await.is_ok().then_some(run)
            }
            _ => None,
        };
        let mut run = match held {
            Some(run) => run,
            None => {
                let mut run =
                    SortedKeyRun::begin(self.sessions.endpoint(), plan, bounds, from).await?;
                run.fetch(plan, count).await?;
                run
            }
        };
        let before = batch.len();
        let asked = &run.entries[..count.min(run.entries.len())];
        let passed = self
            .append_rows(plan, asked, &mut batch, fill.saturating_mul(2))
            .await?;
        plan.record_page(batch.len() - before, batch.bytes());
        let last = run.entries.drain(..passed).next_back();
        match last {
            Some(last) if !run.ended || !run.entries.is_empty() => {
                let at = Position::at(last.cursor);
                batch.resume_at(at.clone());
                self.runs.keep(&range.name, at, run);
            }
            _ => batch.resume_at(Position::End),
        }
        Ok(batch)
    }

    /// Appends the current rows for the keys in `entries`, until the batch has `most` bytes. Returns how many entries
    /// it has processed.
    async fn append_rows(
        &self,
        plan: &TableReadPlan,
        entries: &[RowKeyWithCursor],
        batch: &mut ChangeBatch,
        most: usize,
    ) -> Result<usize> {
        if entries.is_empty() {
            return Ok(0);
        }
        let keys: Vec<&[u8]> = entries.iter().map(|entry| &entry.key[..]).collect();
        let (sql, types) = plan.get(true);
        let arrays = plan.key_arrays(&keys)?;
        let failed = |error| {
            translate(
                &error,
                format_args!("read a page of table {:?}", plan.table.name),
            )
        };
        let parameters: Vec<_> = arrays.iter().map(|array| array as _).zip(types).collect();
        let (mut lease, rows) = self.sessions.query(plan, &sql, &parameters, failed).await?;
        let mut rows = std::pin::pin!(rows);
        let before = batch.len();
        let table = batch.table(&plan.table);
        let mut scratch = ReusableRowBuffers::default();
        let mut passed = 0;
        let mut skipped = 0;
        while let Some(row) = rows.try_next().await.map_err(failed)? {
            if batch.len() > before && batch.bytes() >= most {
                skipped += row.raw_size_bytes();
                if skipped > MAX_SKIPPED {
                    return Ok(passed);
                }
                continue;
            }
            let number: i64 = row.try_get(plan.shape.columns.len()).map_err(failed)?;
            let number = usize::try_from(number).unwrap_or_default();
            // During the first copy, a destination's table has no unique index yet, so a key and its number may come
            // twice.
            let entry = entries
                .get(number.wrapping_sub(1))
                .filter(|_| number >= passed);
            let entry = entry.ok_or_else(|| {
                Error::bug("cannot read a page: the rows are not in the requested order")
            })?;
            plan.encode(|column| field(&row, column), &mut scratch)?;
            // For some types (`citext`) the server also finds a row whose key is spelled differently. That row was
            // written after the run began, so leave it out, like all newer rows.
            if scratch.key == entry.key {
                batch.push_scanned(table, &scratch.key, &scratch.body, &entry.cursor);
            }
            passed = number;
        }
        lease.idle();
        Ok(if skipped == 0 { entries.len() } else { passed })
    }
}
