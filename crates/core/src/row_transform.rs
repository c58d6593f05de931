//! The one hook that changes what the engine reads: it leaves out, renames or rewrites rows.
//!
//! Filters, the conversion of audit events and the slices of a topic are [`RowTransform`]s. [`TransformedRows`] applies
//! one to a source or a store, so that the tail, a scan and a lookup all show the same rows.

use std::borrow::Cow;
use std::sync::Arc;

use crate::batch_pool::BatchPool;
use crate::error::{Error, Result};
use crate::model::{
    ChangeBatch, ChangeEdit, Checkpoint, Position, SourceTable, TopicPartition, UnixMicros,
};
use crate::row_store::{RowStore, ScanRange, TableFingerprint};
use crate::source::{BoxedFuture, ChangeObserver, ChangeStream, PollingCaptureProfile, Source};

/// LIMIT: if a transform leaves out every row of a page, the scan reads at least this many bytes for the next page.
const PAGE_BYTES: usize = 256 << 10;

/// Edits rows on their way to the engine. The result for a row must not depend on earlier rows.
pub trait RowTransform: Send + Sync {
    /// Edits the rows of a scan or a lookup, with [`ChangeBatch::edit`].
    fn rows(&self, batch: &mut ChangeBatch) -> Result<()>;

    /// Edits a batch of the tail.
    fn changes(&self, batch: &mut ChangeBatch) -> Result<()> {
        self.rows(batch)
    }

    /// Returns the key under which the store has the row that the engine knows as `key`; `None` if no row gets that
    /// key.
    fn stored_key<'k>(&self, _table: &SourceTable, key: &'k [u8]) -> Option<Cow<'k, [u8]>> {
        Some(key.into())
    }

    /// Fails if the rows of `table` cannot be edited.
    fn check_table(&self, _table: &SourceTable) -> Result<()> {
        Ok(())
    }

    /// Divides `store` into ranges, like [`RowStore::ranges`].
    fn ranges<'a>(
        &'a self,
        store: &'a dyn RowStore,
        count: usize,
    ) -> BoxedFuture<'a, Vec<ScanRange>> {
        store.ranges(count)
    }

    /// Reads a page of `store`, like [`RowStore::scan`].
    fn scan<'a>(
        &'a self,
        store: &'a dyn RowStore,
        range: &'a ScanRange,
        after: &'a Position,
        batch: ChangeBatch,
        fill_bytes: usize,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async move {
            let mut page = batch;
            let mut at = after.clone();
            let mut fill = fill_bytes;
            loop {
                page = store.scan(range, &at, page, fill).await?;
                self.rows(&mut page)?;
                let behind = page.forget_left_out();
                at = page.upto().clone();
                if at == Position::End || !self.hides_keys() {
                    return Ok(page);
                }
                if !page.is_empty() {
                    page.end_with_last_change(behind);
                    return Ok(page);
                }
                page.clear_resume_points();
                fill = fill.max(PAGE_BYTES);
            }
        })
    }

    /// Looks up rows in `store` by the keys that the engine knows, like [`RowStore::get`].
    fn get<'a>(
        &'a self,
        store: &'a dyn RowStore,
        table: &'a Arc<SourceTable>,
        keys: &'a [&'a [u8]],
        batch: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async move {
            let stored: Vec<_> = keys
                .iter()
                .filter_map(|key| self.stored_key(table, key))
                .collect();
            let stored: Vec<&[u8]> = stored.iter().map(AsRef::as_ref).collect();
            let mut rows = store.get(table, &stored, batch).await?;
            self.rows(&mut rows)?;
            rows.forget_left_out();
            Ok(rows)
        })
    }

    /// Returns the transform that takes the place of this one in [`RowStore::before_tail`], if that is another.
    fn before_tail(&self, _from: &Checkpoint) -> Option<Arc<dyn RowTransform>> {
        None
    }

    /// Whether the keys of left-out rows are secret. Then no page ends at one, because the sink stores that position.
    fn hides_keys(&self) -> bool {
        false
    }
}

/// A source, a tail or a store whose rows pass through a [`RowTransform`].
pub struct TransformedRows<T> {
    inner: T,
    transform: Arc<dyn RowTransform>,
}

impl<T> TransformedRows<T> {
    /// Applies `transform` to everything that is read from `inner`.
    pub fn new(inner: T, transform: &Arc<dyn RowTransform>) -> Self {
        Self {
            inner,
            transform: Arc::clone(transform),
        }
    }
}

#[deny(clippy::missing_trait_methods)] // A default method would hide that of the source.
impl Source for TransformedRows<Arc<dyn Source>> {
    fn head(&self) -> BoxedFuture<'_, Checkpoint> {
        self.inner.head()
    }

    fn snapshot_position(&self) -> BoxedFuture<'_, Checkpoint> {
        self.inner.snapshot_position()
    }

    fn resync_position(&self) -> BoxedFuture<'_, Checkpoint> {
        self.inner.resync_position()
    }

    fn kept(&self) -> BoxedFuture<'_, Option<Checkpoint>> {
        self.inner.kept()
    }

    fn keep<'a>(&'a self, from: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        self.inner.keep(from)
    }

    fn spectate(&self) -> BoxedFuture<'_, Box<dyn ChangeObserver>> {
        Box::pin(async { Err(Error::config("cannot watch a source through a filter")) })
    }

    fn connect_ahead(&self) {
        self.inner.connect_ahead();
    }

    fn unfollowed(&self) -> Vec<String> {
        self.inner.unfollowed()
    }

    fn problem(&self) -> Option<String> {
        self.inner.problem()
    }

    fn repeats_until(&self, from: &Checkpoint) -> Option<UnixMicros> {
        self.inner.repeats_until(from)
    }

    fn reconnections(&self) -> u64 {
        self.inner.reconnections()
    }

    fn feed(&self) -> Option<PollingCaptureProfile> {
        self.inner.feed()
    }

    fn is_near_limit(&self) -> bool {
        self.inner.is_near_limit()
    }

    fn tail<'a>(
        &'a self,
        from: &'a Checkpoint,
        pool: &'a BatchPool,
    ) -> BoxedFuture<'a, Box<dyn ChangeStream>> {
        Box::pin(async move {
            let tail = self.inner.tail(from, pool).await?;
            Ok(Box::new(TransformedRows::new(tail, &self.transform)) as Box<dyn ChangeStream>)
        })
    }
}

impl ChangeStream for TransformedRows<Box<dyn ChangeStream>> {
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch> {
        Box::pin(async {
            let mut batch = self.inner.next().await?;
            // Do not await after this point: a batch that was received would be lost if this future were dropped.
            self.transform.changes(&mut batch)?;
            Ok(batch)
        })
    }

    fn release<'a>(&'a mut self, upto: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        self.inner.release(upto)
    }
}

#[deny(clippy::missing_trait_methods)] // A default method would hide that of the store.
impl RowStore for TransformedRows<Arc<dyn RowStore>> {
    fn begin(&self) -> BoxedFuture<'_, ()> {
        self.inner.begin()
    }

    fn stamp(&self, table: &SourceTable) -> Option<TableFingerprint> {
        self.inner.stamp(table)
    }

    fn range<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ScanRange> {
        self.inner.range(name)
    }

    fn has_stable_positions(&self) -> bool {
        self.inner.has_stable_positions()
    }

    fn visible(&self) -> BoxedFuture<'_, ()> {
        self.inner.visible()
    }

    fn tables(&self) -> BoxedFuture<'_, Vec<Arc<SourceTable>>> {
        Box::pin(async {
            let tables = self.inner.tables().await?;
            tables
                .iter()
                .try_for_each(|table| self.transform.check_table(table))?;
            Ok(tables)
        })
    }

    fn ranges(&self, count: usize) -> BoxedFuture<'_, Vec<ScanRange>> {
        self.transform.ranges(&*self.inner, count)
    }

    fn scan<'a>(
        &'a self,
        range: &'a ScanRange,
        after: &'a Position,
        batch: ChangeBatch,
        fill_bytes: usize,
    ) -> BoxedFuture<'a, ChangeBatch> {
        self.transform
            .scan(&*self.inner, range, after, batch, fill_bytes)
    }

    fn get<'a>(
        &'a self,
        table: &'a Arc<SourceTable>,
        keys: &'a [&'a [u8]],
        batch: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch> {
        self.transform.get(&*self.inner, table, keys, batch)
    }

    fn before_tail(&self, from: &Checkpoint) -> Option<Arc<dyn RowStore>> {
        let inner = self.inner.before_tail(from);
        let transform = self.transform.before_tail(from);
        if inner.is_none() && transform.is_none() {
            return None;
        }
        Some(Arc::new(Self {
            inner: inner.unwrap_or_else(|| Arc::clone(&self.inner)),
            transform: transform.unwrap_or_else(|| Arc::clone(&self.transform)),
        }))
    }

    fn frozen(&self) -> BoxedFuture<'_, Option<Box<dyn RowStore>>> {
        Box::pin(async {
            let frozen = self.inner.frozen().await?;
            Ok(frozen.map(|inner| {
                Box::new(Self::new(Arc::from(inner), &self.transform)) as Box<dyn RowStore>
            }))
        })
    }
}

/// Shows only the keys of one slice. Other streams write the other keys, so this stream must neither treat them as
/// foreign data nor remove them.
impl RowTransform for TopicPartition {
    fn rows(&self, batch: &mut ChangeBatch) -> Result<()> {
        batch.edit(|row, _| {
            Ok(if self.holds(&row.table.name, row.key) {
                ChangeEdit::Keep
            } else {
                ChangeEdit::LeaveOut
            })
        })
    }

    fn stored_key<'k>(&self, table: &SourceTable, key: &'k [u8]) -> Option<Cow<'k, [u8]>> {
        self.holds(&table.name, key).then_some(key.into())
    }
}
