//! Reads a range of a store page by page, without changing anything. No checkpoint records the progress.

use std::sync::Arc;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};

use crate::error::Result;
use crate::model::{
    ChangeBatch, ChangePositionScheme, PartitionId, Position, RowChange, SourceTable,
};
use crate::row_store::{RowStore, ScanRange};

/// Reads the pages of one range, one after the other.
pub struct PageReader<'a> {
    store: &'a dyn RowStore,
    range: &'a ScanRange,
    /// The position after which the next page begins.
    after: Position,
    /// The approximate size of the next page in bytes.
    pub fill: usize,
}

impl<'a> PageReader<'a> {
    /// Creates a reader of all pages of a range, of about `fill` bytes each.
    pub fn new(store: &'a dyn RowStore, range: &'a ScanRange, fill: usize) -> Self {
        Self::starting_after(store, range, fill, Position::Start)
    }

    /// Creates a reader of the pages after the position `after`, of about `fill` bytes each.
    pub fn starting_after(
        store: &'a dyn RowStore,
        range: &'a ScanRange,
        fill: usize,
        after: Position,
    ) -> Self {
        Self {
            store,
            range,
            after,
            fill,
        }
    }

    /// Reads the next page. Returns `None` after the last one.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub async fn next(&mut self) -> Result<Option<ChangeBatch>> {
        if self.after == Position::End {
            return Ok(None);
        }
        let mut page = ChangeBatch::unpooled();
        page.begin(
            &PartitionId::new("!repair"),
            self.after.clone(),
            ChangePositionScheme::Key,
        );
        let page = self
            .store
            .scan(self.range, &self.after, page, self.fill)
            .await?;
        self.after = page.upto().clone();
        Ok(Some(page))
    }

    fn into_stream(self) -> stream::BoxStream<'a, Result<ChangeBatch>> {
        stream::try_unfold(self, |mut pages| async move {
            Ok(pages.next().await?.map(|page| (page, pages)))
        })
        .boxed()
    }
}

/// LIMIT: bytes of the first page, which often is the only one that is needed, and of the others, which each cost a
/// round trip.
const PAGE_BYTES: (usize, usize) = (256 << 10, 2 << 20);

/// Calls `is_match` with each row of a store, until it returns true. Returns whether any row matched.
///
/// # Errors
/// When the store cannot be read, and the errors of `is_match`.
pub async fn any_row(
    store: &dyn RowStore,
    mut is_match: impl FnMut(RowChange<'_>) -> Result<bool> + Send,
) -> Result<bool> {
    for range in store.ranges(1).await? {
        let mut pages = PageReader::new(store, &range, PAGE_BYTES.0);
        while let Some(page) = pages.next().await? {
            pages.fill = PAGE_BYTES.1;
            for row in page.rows() {
                if is_match(row)? {
                    return Ok(true);
                }
            }
        }
    }
    Ok(false)
}

/// Calls `visit` with each row of a store, in any order. Reads a large store in several ranges at once.
///
/// # Errors
/// When the store cannot be read.
pub async fn each_row(store: &dyn RowStore, visit: impl FnMut(RowChange<'_>) + Send) -> Result<()> {
    each_row_within(store, usize::MAX, visit).await
}

/// The same in about half of `memory` bytes.
///
/// # Errors
/// When the store cannot be read.
pub async fn each_row_within(
    store: &dyn RowStore,
    memory: usize,
    mut visit: impl FnMut(RowChange<'_>) + Send,
) -> Result<()> {
    /// LIMIT: ranges that are read at once. Each has a page in memory.
    const AT_ONCE: usize = 4;
    if let [whole] = &store.ranges(1).await?[..]
        && let Some(page) = PageReader::new(store, whole, PAGE_BYTES.0).next().await?
        && *page.upto() == Position::End
    {
        page.rows().for_each(visit);
        return Ok(());
    }
    // A page may be twice as large as asked for, and is in a driver's buffer too.
    let fill = (memory / 2 / AT_ONCE / 4).clamp(PAGE_BYTES.0, PAGE_BYTES.1);
    let ranges = store.ranges(AT_ONCE).await?;
    let all: Vec<_> = ranges
        .iter()
        .map(|range| PageReader::new(store, range, fill).into_stream())
        .collect();
    let mut pages = stream::iter(all).flatten_unordered(AT_ONCE);
    while let Some(page) = pages.try_next().await? {
        page.rows().for_each(&mut visit);
    }
    Ok(())
}

/// Calls `visit` with each row that a store has in the tables with the names of `tables`.
///
/// # Errors
/// When the store cannot be read.
pub async fn each_row_of(
    store: &dyn RowStore,
    tables: &[Arc<SourceTable>],
    mut visit: impl FnMut(RowChange<'_>) + Send,
) -> Result<()> {
    let mut ranges = store.ranges(1).await?;
    ranges.retain(|range| tables.iter().any(|table| table.name == range.table.name));
    for range in ranges {
        let mut pages = PageReader::new(store, &range, PAGE_BYTES.1);
        while let Some(page) = pages.next().await? {
            page.rows().for_each(&mut visit);
        }
    }
    Ok(())
}
