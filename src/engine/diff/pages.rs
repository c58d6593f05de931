//! Reads a range of a store page by page, without changing anything. No checkpoint records the progress.

use crate::error::Result;
use crate::model::{Batch, PartitionId, Position, Steps};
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
