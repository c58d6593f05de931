//! Limits a stream's view of a destination to its own slice of the keys. The streams of the other slices write the
//! other keys, so this stream must neither treat them as foreign data nor remove them.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::{Endpoint, Extension};
use crate::error::Result;
use crate::model::{Batch, Edit, Layout, Position, Slice, Table};
use crate::source::Fut;
use crate::store::{Range, Store};

impl Endpoint {
    /// Limits the destination's store to the keys of `slice`. `source` is the topic's store. In the raw layout,
    /// `source` provides the list of tables, because the destination's backend cannot read that list from the topic.
    pub fn slice(&mut self, slice: Slice, source: Option<Arc<dyn Store>>) {
        let source = source.filter(|_| self.layout == Layout::Raw);
        self.store = self.store.take().map(|store| {
            let (extension, inner) = (Arc::clone(&self.extension), Mutex::new((None, store)));
            Arc::new(Sliced { slice, source, extension, inner }) as Arc<dyn Store>
        });
        self.followed = self.store.clone();
    }
}

/// The source's tables as last seen, and a store that reads these tables from the destination, across all slices.
type Inner = (Option<Vec<Arc<Table>>>, Arc<dyn Store>);

struct Sliced {
    slice: Slice,
    source: Option<Arc<dyn Store>>,
    extension: Arc<dyn Extension>,
    inner: Mutex<Inner>,
}

impl Sliced {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Returns the store of the whole destination. Opens it again if the source's tables have changed.
    async fn whole(&self) -> Result<Arc<dyn Store>> {
        if let Some(source) = &self.source {
            let tables = source.tables().await?;
            let mut inner = self.inner();
            if inner.0.as_ref() != Some(&tables)
                && let Some(store) = self.extension.store_of(&tables)?
            {
                *inner = (Some(tables), store);
            }
        }
        Ok(Arc::clone(&self.inner().1))
    }
}

impl Store for Sliced {
    // The engine calls these methods only on the store of a source.
    crate::without!(begin, stamp, visible, frozen);

    fn tables(&self) -> Fut<'_, Vec<Arc<Table>>> {
        Box::pin(async { self.whole().await?.tables().await })
    }

    fn ranges(&self, count: usize) -> Fut<'_, Vec<Range>> {
        Box::pin(async move { self.whole().await?.ranges(count).await })
    }

    fn range<'a>(&'a self, name: &'a str) -> Fut<'a, Range> {
        Box::pin(async { self.whole().await?.range(name).await })
    }

    fn scan<'a>(&'a self, range: &'a Range, after: &'a Position, batch: Batch, fill_bytes: usize) -> Fut<'a, Batch> {
        Box::pin(async move {
            let mut page = self.whole().await?.scan(range, after, batch, fill_bytes).await?;
            page.edit(|row, _| {
                Ok(if self.slice.holds(&row.table.name, row.key) { Edit::Keep } else { Edit::LeaveOut })
            })?;
            page.forget_left_out();
            Ok(page)
        })
    }

    fn get<'a>(&'a self, table: &'a Arc<Table>, keys: &'a [&'a [u8]], batch: Batch) -> Fut<'a, Batch> {
        Box::pin(async move {
            let own: Vec<&[u8]> = keys.iter().copied().filter(|key| self.slice.holds(&table.name, key)).collect();
            self.whole().await?.get(table, &own, batch).await
        })
    }
}
