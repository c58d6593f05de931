//! The [`RowStore`] of PostgreSQL: reads the current rows of tables.
//!
//! The store reads rows in binary form with a plain query, which takes one round trip; the driver's COPY takes two.
//! There are two kinds of store:
//! - A live store reads each page with its own statement. So a page shows the rows as they are at the time of the call.
//!   If no index has the scan's order, the server sorts the keys once for many pages, see module `sorted_keys`.
//! - A frozen store reads in an exported snapshot, where nothing changes. So it keeps one statement per range open
//!   between pages, and reads as fast as the server can send.
//!
//! Each page begins after the last key of the page before, not at a row number. So a row that does not change is read
//! exactly once, even if other rows come and go. Nothing is written, and every session is read-only.

mod frozen_view;
mod open_statements;
mod open_transactions;
mod range_split;
mod read_plan;
mod read_sessions;
mod readable_tables;
mod reader_cache;
mod scan_order;
mod sequence_table;
mod snapshot_check;
mod sorted_keys;
mod time_format;

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangeOp, ChangePositionScheme, Position, SourceTable};
use driftless_core::row_store::{RowStore, ScanRange, TableFingerprint};
use driftless_core::source::BoxedFuture;
use futures_util::TryStreamExt;
use parking_lot::Mutex;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Row, RowStream};

use self::open_statements::OpenStatements;
use self::open_transactions::wait_for_open_transactions;
use self::range_split::RangeBounds;
use self::read_plan::{ReusableRowBuffers, TableReadPlan, field};
use self::read_sessions::{SnapshotSession, SnapshotSessions};
use self::readable_tables::missing;
use self::reader_cache::{MAX_READERS, RangeReaderCache};
use self::sorted_keys::SortedKeyRun;
use crate::catalog::{self, CatalogReadPurpose, ReplicatedTableScope, UnsupportedTable};
use crate::connect::PostgresConnector;
use crate::errors::translate;
use crate::raw::schema::table_scripts::TableScriptCache;
use crate::raw::sequences;
use crate::session::TypedQueries as _;
use crate::session::source_locks::{READ_PATIENCE, repeat_while_locked};
use crate::table_definition::TableDefinition;
use crate::{PostgresSource, table_fingerprint};

/// LIMIT: a store's sessions in use: one for each open statement, and two for everything else. Each [`SortedKeyRun`] opens
/// one more session, which does not count.
const SESSIONS: usize = MAX_READERS + 2;
/// LIMIT: disk pages (8 KiB each) to sample per range. The store cuts a table into ranges at sampled keys. A few
/// hundred sampled rows per range are precise enough.
const SAMPLE: u64 = 16;
/// LIMIT: bytes of the server's answer that the store reads and discards after a page is full. Reading the answer to
/// its end keeps the session usable. If more bytes remain, the store ends the session.
const MAX_SKIPPED: usize = 1 << 20;
/// LIMIT: bytes of the smallest range that is worth its round trips.
const SMALLEST_RANGE: u64 = 2 << 20;

/// Which tables a store reads.
#[derive(Clone)]
enum StoreTableScope {
    /// The tables of a source.
    Source(ReplicatedTableScope, CatalogReadPurpose),
    /// Teleport's table in a sink, if it exists.
    TeleportSink,
    /// A sink's copies of the source's tables. Tables that the sink lacks are left out.
    RawSink {
        source: PostgresConnector,
        scope: ReplicatedTableScope,
    },
    /// A sink's copies of these tables. The definitions were recorded earlier, so the source is not needed.
    Copy(Vec<TableDefinition>),
}

/// Reads the current rows of PostgreSQL tables.
pub struct PostgresStore {
    sessions: SnapshotSessions,
    view: StoreTableScope,
    /// If set, the store reads only tables of this publication.
    publication: Option<String>,
    scripts: Option<Arc<TableScriptCache>>,
    /// The most recently logged list of tables that cannot be copied.
    left_out: Mutex<Vec<UnsupportedTable>>,
    plans: Mutex<HashMap<String, Arc<TableReadPlan>>>,
    /// Open statements, by range. Only used if the store reads in a snapshot.
    streams: OpenStatements,
    /// Sorted keys for the next pages, by range. Unused if the store reads in a snapshot.
    runs: RangeReaderCache<SortedKeyRun>,
}

/// A statement whose answer is being read.
struct OpenRowStream {
    rows: std::pin::Pin<Box<RowStream>>,
    lease: SnapshotSession,
}

impl OpenRowStream {
    /// Returns the next row. After the last one, the session is idle.
    async fn next(&mut self) -> Result<Option<Row>> {
        let row = self
            .rows
            .try_next()
            .await
            .map_err(|error| translate(&error, "read a table"))?;
        if row.is_none() {
            self.lease.idle();
        }
        Ok(row)
    }

    /// Discards the remaining rows, up to [`MAX_SKIPPED`] bytes.
    async fn skip_rest(mut self) -> Result<()> {
        let mut skipped = 0;
        while skipped < MAX_SKIPPED
            && let Some(row) = self.next().await?
        {
            skipped += row.raw_size_bytes();
        }
        Ok(())
    }
}

impl PostgresStore {
    /// Creates a store that reads the tables of a source. It connects when it is first needed.
    pub fn source(
        endpoint: &PostgresConnector,
        scope: ReplicatedTableScope,
        need: CatalogReadPurpose,
    ) -> Self {
        Self::new(endpoint, StoreTableScope::Source(scope, need))
    }

    /// Creates a store that reads Teleport's table in a sink.
    pub fn teleport_sink(endpoint: &PostgresConnector) -> Self {
        Self::new(endpoint, StoreTableScope::TeleportSink)
    }

    /// Creates a store that reads a sink's copies of the source's tables, which it finds by name. The source's catalog
    /// determines each table's key, and whether rows are encoded as text or binary. A table that the sink lacks is
    /// skipped until it has been created.
    pub fn raw_sink(
        endpoint: &PostgresConnector,
        source: &PostgresConnector,
        scope: ReplicatedTableScope,
    ) -> Self {
        Self::new(
            endpoint,
            StoreTableScope::RawSink {
                source: source.clone(),
                scope,
            },
        )
    }

    /// Creates a store that reads a sink's copies of `tables`. Uses the given definitions, and does not connect to the
    /// source.
    ///
    /// # Errors
    /// Corrupt, for a table whose shape cannot be read.
    pub(crate) fn copy_of(
        endpoint: &PostgresConnector,
        tables: &[Arc<SourceTable>],
    ) -> Result<Self> {
        let tables = tables.iter().filter(|table| !table.is_pseudo());
        let shapes = tables
            .map(|table| TableDefinition::decode(&table.shape))
            .collect::<Result<_>>()?;
        Ok(Self::new(endpoint, StoreTableScope::Copy(shapes)))
    }

    fn new(endpoint: &PostgresConnector, view: StoreTableScope) -> Self {
        Self {
            sessions: SnapshotSessions::new(endpoint, SESSIONS, None),
            view,
            publication: None,
            scripts: None,
            left_out: Mutex::default(),
            plans: Mutex::default(),
            streams: OpenStatements::new(endpoint),
            runs: RangeReaderCache::new(),
        }
    }

    /// Restricts the store to the tables of `publication`, as soon as that publication exists.
    #[must_use]
    pub fn following(mut self, publication: &str) -> Self {
        self.publication = Some(publication.to_owned());
        self
    }

    /// Gives the store's definitions the same scripts as those of the stream of `source`.
    #[must_use]
    pub fn with_scripts_of(self, source: &PostgresSource) -> Self {
        Self {
            scripts: source.scripts.clone(),
            ..self
        }
    }

    fn is_teleport(&self) -> bool {
        matches!(
            self.view,
            StoreTableScope::TeleportSink
                | StoreTableScope::Source(ReplicatedTableScope::Teleport, _)
        )
    }

    /// Reads the table definitions from the catalog, and returns a [`TableReadPlan`] for reading each table. Reuses the
    /// cached plan if a table's definition is unchanged.
    async fn load(&self) -> Result<Vec<Arc<TableReadPlan>>> {
        if self.sessions.is_frozen() {
            return Ok(self.cached_plans());
        }
        let client = self.sessions.endpoint().borrow().await?;
        let shapes = match &self.view {
            StoreTableScope::Source(scope, need) => {
                let mut found =
                    readable_tables::readable(&client, scope, *need, self.publication.as_deref())
                        .await?;
                if let Some(scripts) = &self.scripts {
                    scripts.attach(&client, &mut found.tables).await;
                }
                if self.publication.is_none() {
                    self.log_left_out(&found.refused);
                }
                found.tables
            }
            StoreTableScope::TeleportSink => catalog::teleport_counterpart(&client)
                .await?
                .into_iter()
                .collect(),
            StoreTableScope::RawSink { source, scope } => {
                let source = source.borrow().await?;
                let found = readable_tables::readable(
                    &source,
                    scope,
                    CatalogReadPurpose::Scan,
                    self.publication.as_deref(),
                )
                .await?;
                source.give_back();
                catalog::counterparts(&client, &found.tables).await?
            }
            StoreTableScope::Copy(shapes) => catalog::counterparts(&client, shapes).await?,
        };
        client.give_back();
        let mut plans = self.plans.lock();
        let mut loaded = Vec::with_capacity(shapes.len());
        // No row of the source can be found in a table that lacks a column of its key.
        for shape in shapes.into_iter().filter(|shape| !shape.key.is_empty()) {
            loaded.push(match plans.get(&shape.table().name) {
                Some(known) if known.shape == shape => Arc::clone(known),
                _ => Arc::new(TableReadPlan::new(shape)?),
            });
        }
        *plans = loaded
            .iter()
            .map(|plan| (plan.table.name.clone(), Arc::clone(plan)))
            .collect();
        Ok(loaded)
    }

    /// Logs the tables that cannot be copied, unless the list is the same as last time. Not called if a stream follows
    /// the source, because the stream reports these tables itself.
    fn log_left_out(&self, refused: &[UnsupportedTable]) {
        let mut logged = self.left_out.lock();
        if *logged != *refused {
            *logged = refused.to_vec();
            for refusal in refused {
                tracing::error!(
                    table = %refusal.table,
                    why = %refusal.why,
                    "a table that matches `tables` is not copied"
                );
            }
        }
    }

    /// Fails if a table that the configuration names cannot be replicated.
    async fn require_all_tables(&self) -> Result<()> {
        let StoreTableScope::Source(scope, need) = &self.view else {
            return Ok(());
        };
        let client = self.sessions.endpoint().borrow().await?;
        let need = if self.publication.is_some() {
            CatalogReadPurpose::Tail
        } else {
            *need
        };
        let found = catalog::find(&client, scope, need).await?;
        client.give_back();
        found.all().map(drop)
    }

    fn cached_plan(&self, table: &str) -> Option<Arc<TableReadPlan>> {
        self.plans.lock().get(table).cloned()
    }

    /// Returns how to read a table; `None` if it does not exist.
    async fn plan(&self, table: &str) -> Result<Option<Arc<TableReadPlan>>> {
        if let Some(plan) = self.cached_plan(table) {
            return Ok(Some(plan));
        }
        self.load().await?;
        Ok(self.cached_plan(table))
    }

    /// Like [`Self::plan`], but a sink does not ask its source, which may be lost: `table` has the source's definition.
    async fn lookup_plan(&self, table: &SourceTable) -> Result<Option<Arc<TableReadPlan>>> {
        if !matches!(self.view, StoreTableScope::RawSink { .. })
            || self.cached_plan(&table.name).is_some()
        {
            return self.plan(&table.name).await;
        }
        let client = self.sessions.endpoint().borrow().await?;
        let found = catalog::counterparts(&client, &[TableDefinition::decode(&table.shape)?])
            .await?
            .pop();
        client.give_back();

        let Some(shape) = found.filter(|shape| !shape.key.is_empty()) else {
            return Ok(None);
        };
        let plan = Arc::new(TableReadPlan::new(shape)?);
        self.plans
            .lock()
            .insert(table.name.clone(), Arc::clone(&plan));
        Ok(Some(plan))
    }

    async fn cut(
        &self,
        plan: &TableReadPlan,
        pages: u64,
        count: usize,
    ) -> Result<Vec<RangeBounds>> {
        if count < 2 || !plan.order.is_indexed() {
            return Ok(vec![RangeBounds::default()]);
        }
        let sampled_pages = SAMPLE * count as u64;
        let percent = (sampled_pages as f64 * 100.0 / pages.max(1) as f64).min(100.0);
        let mut stream = self.select(plan, &plan.sample(percent)).await?;
        let mut cursors = Vec::new();
        while let Some(row) = stream.next().await? {
            plan.order
                .cursor_of_all(|index| field(&row, index), cursors.push_mut(Vec::new()))?;
        }
        Ok(RangeBounds::cut(&cursors, count))
    }

    /// Returns the sizes of the tables in bytes, including partitions.
    async fn sizes(&self, plans: &[Arc<TableReadPlan>]) -> Result<Vec<u64>> {
        let oids: Vec<u32> = plans.iter().map(|plan| plan.shape.oid).collect();
        let client = self.sessions.endpoint().borrow().await?;
        let sql = "select pg_relation_size(o.oid) + coalesce((select sum(pg_relation_size(relid))
                from pg_partition_tree(o.oid) where isleaf and relid <> o.oid), 0)::int8
              from unnest($1::oid[]) with ordinality as o(oid, place) order by place";
        let failed = |error| translate(&error, "look up the sizes of tables");
        let read = || async { client.rows(sql, &[&oids]).await.map_err(failed) };
        let rows = repeat_while_locked(READ_PATIENCE, read).await?;
        client.give_back();
        // The size is null if the table was dropped in the meantime.
        let sizes = rows.iter().map(|row| {
            row.try_get(0)
                .map(|size: Option<i64>| size.unwrap_or(0).unsigned_abs())
        });
        sizes.collect::<Result<_, _>>().map_err(failed)
    }

    async fn cut_all(&self, count: usize) -> Result<Vec<ScanRange>> {
        let mut plans = self.load().await?;
        frozen_view::sort_by_last_rewrite(&mut plans);
        let range = |plan: &TableReadPlan, bounds: &RangeBounds| ScanRange {
            name: bounds.name(&plan.table.name),
            table: Arc::clone(&plan.table),
        };
        let mut ranges = Vec::new();
        if count > 1 {
            let sizes = self.sizes(&plans).await?;
            let total: u64 = sizes.iter().sum();
            for (plan, size) in plans.iter().zip(sizes) {
                let share = (count as u64 * size)
                    .div_ceil(total.max(1))
                    .min(size / SMALLEST_RANGE);
                let share = usize::try_from(share).unwrap_or(1);
                ranges.extend(
                    self.cut(plan, size / 8192, share)
                        .await?
                        .iter()
                        .map(|bounds| range(plan, bounds)),
                );
            }
        } else {
            ranges.extend(
                plans
                    .iter()
                    .map(|plan| range(plan, &RangeBounds::default())),
            );
        }
        ranges.extend(self.sequences(&plans).await?.map(sequence_table::range));
        Ok(ranges)
    }

    async fn page(
        &self,
        range: &ScanRange,
        after: &Position,
        mut batch: ChangeBatch,
        fill: usize,
    ) -> Result<ChangeBatch> {
        if range.table.is_pseudo() {
            return self.scan_sequences(after, batch).await;
        }
        let (table, bounds) = RangeBounds::parse(&range.name, self.is_teleport())?;
        let Some(plan) = self.plan(table).await? else {
            return Err(missing(table));
        };
        if !plan.shape.flat_key {
            batch.steps = ChangePositionScheme::Cursor;
        }
        let frozen = self.sessions.is_frozen();
        if *after == Position::Start {
            self.runs.end(&range.name);
        } else if !frozen && !plan.order.is_indexed() {
            return self
                .page_of_run(range, &plan, &bounds, after, batch, fill)
                .await;
        }
        let limit = (!frozen).then(|| plan.page_rows(fill));
        let mut stream = match self.streams.take(&range.name, after) {
            Some(stream) => stream,
            None => self.open(&plan, &bounds, after, limit).await?,
        };
        let before = batch.len();
        let index = batch.table(&plan.table);
        let mut scratch = ReusableRowBuffers::default();
        let mut ended = false;
        // If the store is not frozen, each page has its own statement. Read its answer to the end, unless the rows are
        // far longer than expected.
        let most = if frozen { fill } else { fill.saturating_mul(2) };
        while !ended && (batch.bytes() < most || batch.len() == before) {
            match stream.next().await? {
                Some(row) => plan.push_scanned(&row, &mut batch, index, &mut scratch)?,
                None => ended = true,
            }
        }
        let count = batch.len() - before;
        plan.record_page(count, batch.bytes());
        if ended && limit.is_none_or(|limit| count < limit) {
            batch.resume_at(Position::End);
            return Ok(batch);
        }
        let at = batch
            .len()
            .checked_sub(1)
            .map_or_else(|| after.clone(), |last| batch.position(last));
        batch.resume_at(at.clone());
        if frozen && !ended {
            self.streams.keep(&range.name, at, stream);
        } else if !ended {
            stream.skip_rest().await?;
        }
        Ok(batch)
    }

    async fn open(
        &self,
        plan: &TableReadPlan,
        bounds: &RangeBounds,
        after: &Position,
        limit: Option<usize>,
    ) -> Result<OpenRowStream> {
        let after = match after {
            Position::Start => None,
            Position::At { at, .. } => Some(&at[..]),
            Position::End => {
                return Err(Error::bug("cannot continue a scan: it has already ended"));
            }
        };
        self.select(plan, &plan.scan(bounds, after, limit)?).await
    }

    async fn select(&self, plan: &TableReadPlan, sql: &str) -> Result<OpenRowStream> {
        let failed = |error| self.read_failed(&error, "read a table");
        let (lease, rows) = self.sessions.query(plan, sql, &[], failed).await?;
        Ok(OpenRowStream {
            rows: Box::pin(rows),
            lease,
        })
    }

    async fn rows_of(
        &self,
        table: &Arc<SourceTable>,
        keys: &[&[u8]],
        mut batch: ChangeBatch,
    ) -> Result<ChangeBatch> {
        if table.is_pseudo() {
            return self.get_sequences(keys, batch).await;
        }
        let Some(mut plan) = self.lookup_plan(table).await? else {
            // At a sink, a missing table simply has no rows.
            return if matches!(self.view, StoreTableScope::Source(..)) {
                Err(missing(&table.name))
            } else {
                Ok(batch)
            };
        };
        if !plan.serves(table)? {
            self.load().await?;
            plan = self
                .cached_plan(&table.name)
                .ok_or_else(|| missing(&table.name))?;
        }
        if keys.is_empty() {
            return Ok(batch);
        }
        let (sql, types) = plan.get(false);
        let arrays = plan.key_arrays(keys)?;
        let failed =
            |error| self.read_failed(&error, format_args!("get rows of table {:?}", table.name));
        let parameters: Vec<_> = arrays.iter().map(|array| array as _).zip(types).collect();
        let (mut lease, rows) = self
            .sessions
            .query(&plan, &sql, &parameters, failed)
            .await?;
        let mut rows = std::pin::pin!(rows);
        let index = batch.table(&plan.table);
        let mut scratch = ReusableRowBuffers::default();
        while let Some(row) = rows.try_next().await.map_err(failed)? {
            plan.encode(|column| field(&row, column), &mut scratch)?;
            batch.push(ChangeOp::Put, false, index, &scratch.key, &scratch.body, 0);
        }
        lease.idle();
        Ok(batch)
    }

    /// Translates the error of a read. A table that was altered since [`Self::load`] can be read with a new plan.
    fn read_failed(&self, error: &tokio_postgres::Error, attempt: impl Display) -> Error {
        if !matches!(
            error.code(),
            Some(&SqlState::UNDEFINED_COLUMN | &SqlState::UNDEFINED_TABLE)
        ) {
            return translate(error, attempt);
        }
        if !self.sessions.is_frozen() {
            self.plans.lock().clear();
        }
        Error::transient(format!(
            "{}; the table was altered meanwhile",
            translate(error, attempt)
        ))
    }
}

impl RowStore for PostgresStore {
    fn begin(&self) -> BoxedFuture<'_, ()> {
        Box::pin(self.require_all_tables())
    }

    fn tables(&self) -> BoxedFuture<'_, Vec<Arc<SourceTable>>> {
        Box::pin(async {
            let plans = self.load().await?;
            let sequences = self.sequences(&plans).await?;
            Ok(plans
                .iter()
                .map(|plan| Arc::clone(&plan.table))
                .chain(sequences)
                .collect())
        })
    }

    fn stamp(&self, table: &SourceTable) -> Option<TableFingerprint> {
        let id = readable_tables::id(table)?;
        let plan = self.cached_plan(&table.name);
        let fingerprint = plan
            .as_ref()
            .map(|plan| table_fingerprint::of(&plan.shape))
            .unwrap_or_default();
        let definition = plan.and_then(|plan| table_fingerprint::definition(&plan.shape));
        Some(TableFingerprint {
            id,
            fingerprint,
            is_continuous: table_fingerprint::is_gapless,
            definition,
        })
    }

    fn ranges(&self, count: usize) -> BoxedFuture<'_, Vec<ScanRange>> {
        Box::pin(self.cut_all(count))
    }

    fn range<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ScanRange> {
        Box::pin(async move {
            let (table, _) = RangeBounds::parse(name, self.is_teleport())?;
            if table == sequences::TABLE {
                return Ok(sequence_table::range(sequences::table()));
            }
            let plan = self.plan(table).await?.ok_or_else(|| missing(table))?;
            // An abandoned scan of this range may have left its sorted keys. Drop them, because they lack the keys that
            // were added since.
            self.runs.end(name);
            Ok(ScanRange {
                name: name.to_owned(),
                table: Arc::clone(&plan.table),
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
        Box::pin(self.page(range, after, batch, fill_bytes))
    }

    fn get<'a>(
        &'a self,
        table: &'a Arc<SourceTable>,
        keys: &'a [&'a [u8]],
        batch: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(self.rows_of(table, keys, batch))
    }

    fn visible(&self) -> BoxedFuture<'_, ()> {
        Box::pin(async {
            if self.sessions.is_frozen() {
                Ok(())
            } else {
                wait_for_open_transactions(self.sessions.endpoint()).await
            }
        })
    }

    fn frozen(&self) -> BoxedFuture<'_, Option<Box<dyn RowStore>>> {
        Box::pin(async { self.freeze().await.map(Some) })
    }
}
