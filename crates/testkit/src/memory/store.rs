//! Reads the rows of a memory source, either the current ones or those of one moment.
//!
//! Readers may lag behind the log (`MemoryDatabase::with_lagging_readers`). In that case `RowStore::visible` waits
//! until the test calls `MemoryDatabase::settle`. A frozen store always shows the same moment.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangeOp, Position, SourceTable};
use driftless_core::row_store::{RowStore, ScanRange};
use driftless_core::source::BoxedFuture;

use crate::memory::database::{MemoryDatabaseState, at};
use crate::memory::faults::{FaultPoint, pass};
use crate::memory::{MemoryDatabase, ranges};

impl MemoryDatabase {
    /// Returns a store that reads the rows of this world.
    pub fn store(&self) -> Box<dyn RowStore> {
        Box::new(MemorySourceReader {
            world: self.clone(),
            moment: None,
        })
    }

    fn table_index(&self, name: &str) -> Result<u16> {
        let index = self.tables.iter().position(|table| table.name == name);
        let index = index.ok_or_else(|| {
            Error::corrupt(format!("cannot read a memory store: no table {name:?}"))
        })?;
        Ok(u16::try_from(index).expect("a table index must fit a u16"))
    }
}

struct MemorySourceReader {
    world: MemoryDatabase,
    /// Number of the last transaction that a frozen store shows. `None`: the store is not frozen.
    moment: Option<u64>,
}

impl MemorySourceReader {
    async fn pass(&self, site: FaultPoint) -> Result<()> {
        pass(&self.world.state, |state| &mut state.faults, site).await
    }

    fn moment(&self, state: &MemoryDatabaseState) -> u64 {
        self.moment.unwrap_or(state.data.visible)
    }
}

/// Fills `batch` with one page of `rows`, which are all rows of the range in key order. The page begins after the
/// position `after`, and ends once the batch has `full` bytes. Marks the end of the page in the batch.
pub(super) fn page<'r>(
    mut batch: ChangeBatch,
    range: &ScanRange,
    after: &Position,
    full: usize,
    rows: impl Iterator<Item = (&'r [u8], &'r [u8])>,
) -> ChangeBatch {
    let table = batch.table(&range.table);
    for (key, body) in
        rows.filter(|(key, _)| *after == Position::Start || Position::at(key) > *after)
    {
        if batch.bytes() >= full.max(1) {
            let last = batch.row(batch.len() - 1).key.to_vec();
            batch.resume_at(Position::at(last));
            return batch;
        }
        batch.push(ChangeOp::Put, false, table, key, body, 0);
    }
    batch.resume_at(Position::End);
    batch
}

impl RowStore for MemorySourceReader {
    fn tables(&self) -> BoxedFuture<'_, Vec<Arc<SourceTable>>> {
        Box::pin(async move { Ok(self.world.tables.to_vec()) })
    }

    fn ranges(&self, count: usize) -> BoxedFuture<'_, Vec<ScanRange>> {
        Box::pin(async move {
            self.pass(FaultPoint::Scan).await?;
            let state = self.world.lock();
            let each = count.div_ceil(self.world.tables.len());
            let mut all = vec![];
            for (index, table) in (0u16..).zip(self.world.tables.iter()) {
                let rows = state.data.rows.range((index, vec![])..(index + 1, vec![]));
                let keys: Vec<_> = rows
                    .map(|((_, key), _)| &key[..])
                    .filter(|key| !key.is_empty())
                    .collect();
                all.extend(ranges::cut(table, &keys, each));
            }
            Ok(all)
        })
    }

    fn range<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ScanRange> {
        Box::pin(async move {
            self.pass(FaultPoint::Scan).await?;
            let index = self.world.table_index(&ranges::read(name)?.table)?;
            Ok(ScanRange {
                name: name.to_owned(),
                table: Arc::clone(&self.world.tables[usize::from(index)]),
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
            self.pass(FaultPoint::Scan).await?;
            let span = ranges::read(&range.name)?;
            let index = self.world.table_index(&span.table)?;
            let state = self.world.lock();
            let moment = self.moment(&state);
            let rows = state
                .data
                .rows
                .range((index, span.first)..(index + 1, vec![]));
            let rows =
                rows.take_while(|((_, key), _)| span.end.as_ref().is_none_or(|end| key < end));
            let rows = rows
                .filter_map(|((_, key), versions)| Some((&key[..], &at(versions, moment)?[..])));
            Ok(page(
                batch,
                range,
                after,
                fill_bytes.min(state.batch_bytes),
                rows,
            ))
        })
    }

    fn get<'a>(
        &'a self,
        table: &'a Arc<SourceTable>,
        keys: &'a [&'a [u8]],
        mut batch: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async move {
            self.pass(FaultPoint::Get).await?;
            let index = self.world.table_index(&table.name)?;
            let state = self.world.lock();
            let moment = self.moment(&state);
            let in_batch = batch.table(table);
            for key in keys {
                let versions = state.data.rows.get(&(index, key.to_vec()));
                if let Some(body) = versions.and_then(|versions| at(versions, moment)) {
                    batch.push(ChangeOp::Put, false, in_batch, key, body, 0);
                }
            }
            Ok(batch)
        })
    }

    fn visible(&self) -> BoxedFuture<'_, ()> {
        Box::pin(async move {
            let logged = self.world.lock().data.transactions;
            self.world.wait_until_visible(logged).await;
            Ok(())
        })
    }

    fn frozen(&self) -> BoxedFuture<'_, Option<Box<dyn RowStore>>> {
        Box::pin(async move {
            let state = self.world.lock();
            let view = Self {
                world: self.world.clone(),
                moment: Some(state.data.visible),
            };
            Ok(state.freezes.then(|| Box::new(view) as Box<dyn RowStore>))
        })
    }
}
