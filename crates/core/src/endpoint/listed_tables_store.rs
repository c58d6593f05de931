//! Reads a database whose raw tables come from a topic, so that no source database can describe them.

use std::sync::Arc;

use parking_lot::Mutex;

use super::DatabaseAdmin;
use crate::endpoint::OpenedSink;
use crate::error::Result;
use crate::model::{ChangeBatch, Position, SourceTable};
use crate::row_store::{RowStore, ScanRange};
use crate::source::BoxedFuture;

impl OpenedSink {
    /// Makes a database read the tables that `source` lists at the time of each request.
    pub fn follow_tables_of(&mut self, source: &Arc<dyn RowStore>) {
        if let Some(database) = self.database.clone() {
            self.store = Arc::new(ListedTablesStore {
                source: Arc::clone(source),
                database,
                opened: Mutex::default(),
            });
            self.followed = Arc::clone(&self.store);
        }
    }
}

/// The source's tables as last seen, and a store that reads these tables from the destination.
type OpenedTableStore = (Vec<Arc<SourceTable>>, Arc<dyn RowStore>);

struct ListedTablesStore {
    source: Arc<dyn RowStore>,
    database: Arc<dyn DatabaseAdmin>,
    opened: Mutex<Option<OpenedTableStore>>,
}

impl ListedTablesStore {
    /// Returns the store of the whole destination. Opens it again if the source's tables have changed.
    async fn whole(&self) -> Result<Arc<dyn RowStore>> {
        let tables = self.source.tables().await?;
        let mut opened = self.opened.lock();
        if let Some((_, store)) = opened.as_ref().filter(|(known, _)| *known == tables) {
            return Ok(Arc::clone(store));
        }
        let store = self.database.store_of(&tables)?;
        *opened = Some((tables, Arc::clone(&store)));
        Ok(store)
    }
}

impl RowStore for ListedTablesStore {
    fn tables(&self) -> BoxedFuture<'_, Vec<Arc<SourceTable>>> {
        Box::pin(async { self.whole().await?.tables().await })
    }

    fn ranges(&self, count: usize) -> BoxedFuture<'_, Vec<ScanRange>> {
        Box::pin(async move { self.whole().await?.ranges(count).await })
    }

    fn range<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ScanRange> {
        Box::pin(async { self.whole().await?.range(name).await })
    }

    fn scan<'a>(
        &'a self,
        range: &'a ScanRange,
        after: &'a Position,
        batch: ChangeBatch,
        fill_bytes: usize,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async move {
            self.whole()
                .await?
                .scan(range, after, batch, fill_bytes)
                .await
        })
    }

    fn get<'a>(
        &'a self,
        table: &'a Arc<SourceTable>,
        keys: &'a [&'a [u8]],
        batch: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async move { self.whole().await?.get(table, keys, batch).await })
    }
}
