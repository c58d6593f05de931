//! Reads a database whose raw tables come from a topic, so that no source database can describe them.

use std::sync::Arc;

use parking_lot::Mutex;

use super::Database;
use crate::endpoint::SinkEndpoint;
use crate::error::Result;
use crate::model::{Batch, Position, Table};
use crate::source::Fut;
use crate::store::{Range, Store};

impl SinkEndpoint {
    /// Makes a database read the tables that `source` lists at the time of each request.
    pub fn follow_tables_of(&mut self, source: &Arc<dyn Store>) {
        if let Some(database) = self.database.clone() {
            self.store = Arc::new(ListedTables {
                source: Arc::clone(source),
                database,
                opened: Mutex::default(),
            });
            self.followed = Arc::clone(&self.store);
        }
    }
}

/// The source's tables as last seen, and a store that reads these tables from the destination.
type Opened = (Vec<Arc<Table>>, Arc<dyn Store>);

struct ListedTables {
    source: Arc<dyn Store>,
    database: Arc<dyn Database>,
    opened: Mutex<Option<Opened>>,
}

impl ListedTables {
    /// Returns the store of the whole destination. Opens it again if the source's tables have changed.
    async fn whole(&self) -> Result<Arc<dyn Store>> {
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

impl Store for ListedTables {
    fn tables(&self) -> Fut<'_, Vec<Arc<Table>>> {
        Box::pin(async { self.whole().await?.tables().await })
    }

    fn ranges(&self, count: usize) -> Fut<'_, Vec<Range>> {
        Box::pin(async move { self.whole().await?.ranges(count).await })
    }

    fn range<'a>(&'a self, name: &'a str) -> Fut<'a, Range> {
        Box::pin(async { self.whole().await?.range(name).await })
    }

    fn scan<'a>(
        &'a self,
        range: &'a Range,
        after: &'a Position,
        batch: Batch,
        fill_bytes: usize,
    ) -> Fut<'a, Batch> {
        Box::pin(async move {
            self.whole()
                .await?
                .scan(range, after, batch, fill_bytes)
                .await
        })
    }

    fn get<'a>(
        &'a self,
        table: &'a Arc<Table>,
        keys: &'a [&'a [u8]],
        batch: Batch,
    ) -> Fut<'a, Batch> {
        Box::pin(async move { self.whole().await?.get(table, keys, batch).await })
    }
}
