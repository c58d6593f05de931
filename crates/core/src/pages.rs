//! Reads a range of a store page by page, without changing anything. No checkpoint records the progress.

use crate::error::Result;
use crate::model::{Batch, PartitionId, Position, Row, Steps};
use crate::store::{Range, Store};

/// Reads the pages of one range, one after the other.
pub struct Pages<'a> {
    store: &'a dyn Store,
    range: &'a Range,
    /// The position after which the next page begins.
    after: Position,
    /// The approximate size of the next page in bytes.
    pub fill: usize,
}

impl<'a> Pages<'a> {
    /// Creates a reader of all pages of a range, of about `fill` bytes each.
    pub fn new(store: &'a dyn Store, range: &'a Range, fill: usize) -> Self {
        Self::starting_after(store, range, fill, Position::Start)
    }

    /// Creates a reader of the pages after the position `after`, of about `fill` bytes each.
    pub fn starting_after(store: &'a dyn Store, range: &'a Range, fill: usize, after: Position) -> Self {
        Self { store, range, after, fill }
    }

    /// Reads the next page. Returns `None` after the last one.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub async fn next(&mut self) -> Result<Option<Batch>> {
        if self.after == Position::End {
            return Ok(None);
        }
        let mut page = Batch::unpooled();
        page.begin(&PartitionId::new("!repair"), self.after.clone(), Steps::Key);
        let page = self.store.scan(self.range, &self.after, page, self.fill).await?;
        self.after = page.upto().clone();
        Ok(Some(page))
    }
}

/// LIMIT: bytes of the first page, which often is the only one that is needed, and of the others, which each cost a
/// round trip.
const PAGE_BYTES: (usize, usize) = (256 << 10, 2 << 20);

/// Calls `is_match` with each row of a store, until it returns true. Returns whether any row matched.
///
/// # Errors
/// When the store cannot be read, and the errors of `is_match`.
pub async fn any_row(store: &dyn Store, mut is_match: impl FnMut(Row<'_>) -> Result<bool> + Send) -> Result<bool> {
    for range in store.ranges(1).await? {
        let mut pages = Pages::new(store, &range, PAGE_BYTES.0);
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

/// Calls `visit` with each row of a store.
///
/// # Errors
/// When the store cannot be read.
pub async fn each_row(store: &dyn Store, mut visit: impl FnMut(Row<'_>) + Send) -> Result<()> {
    any_row(store, |row| {
        visit(row);
        Ok(false)
    })
    .await
    .map(drop)
}
