//! Reads the rows of a memory sink.

use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, ChangeOp, Position, SourceTable};
use driftless_core::row_store::{RowStore, ScanRange};
use driftless_core::source::BoxedFuture;

use crate::memory::faults::{FaultPoint, pass};
use crate::memory::store::page;
use crate::memory::{MemorySink, ranges};

impl MemorySink {
    /// Returns a store that reads the rows of this sink.
    pub fn store(&self) -> Box<dyn RowStore> {
        Box::new(MemorySinkReader { sink: self.clone() })
    }
}

struct MemorySinkReader {
    sink: MemorySink,
}

impl MemorySinkReader {
    async fn pass(&self, site: FaultPoint) -> Result<()> {
        pass(&self.sink.state, |state| &mut state.faults, site).await
    }

    fn table(&self, name: &str) -> Arc<SourceTable> {
        let known = self
            .sink
            .with_data(|_, tables| tables.iter().find(|table| table.name == name).cloned());
        known.unwrap_or_else(|| {
            Arc::new(SourceTable {
                name: name.to_owned(),
                shape: vec![],
            })
        })
    }

    fn all(&self) -> Vec<Arc<SourceTable>> {
        let mut names: Vec<String> = self.sink.with_data(|rows, tables| {
            rows.keys()
                .map(|(name, _)| name.clone())
                .chain(tables.iter().map(|table| table.name.clone()))
                .collect()
        });
        names.sort();
        names.dedup();
        names.iter().map(|name| self.table(name)).collect()
    }
}

impl RowStore for MemorySinkReader {
    fn tables(&self) -> BoxedFuture<'_, Vec<Arc<SourceTable>>> {
        Box::pin(async move { Ok(self.all()) })
    }

    fn ranges(&self, count: usize) -> BoxedFuture<'_, Vec<ScanRange>> {
        Box::pin(async move {
            self.pass(FaultPoint::Scan).await?;
            let tables = self.all();
            let each = count.div_ceil(tables.len().max(1));
            let cut = |table: &Arc<SourceTable>| {
                self.sink.with_data(|rows, _| {
                    let keys = rows
                        .keys()
                        .filter(|(name, _)| *name == table.name)
                        .map(|(_, key)| &key[..]);
                    ranges::cut(table, &keys.collect::<Vec<_>>(), each)
                })
            };
            Ok(tables.iter().flat_map(cut).collect())
        })
    }

    fn range<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ScanRange> {
        Box::pin(async move {
            self.pass(FaultPoint::Scan).await?;
            Ok(ScanRange {
                name: name.to_owned(),
                table: self.table(&ranges::read(name)?.table),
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
            let full = fill_bytes.min(self.sink.lock().page_bytes);
            Ok(self.sink.with_data(|rows, _| {
                let rows = rows.range((span.table.clone(), span.first)..);
                let rows = rows.take_while(|((name, key), _)| {
                    *name == span.table && span.end.as_ref().is_none_or(|end| key < end)
                });
                page(
                    batch,
                    range,
                    after,
                    full,
                    rows.map(|((_, key), body)| (&key[..], &body[..])),
                )
            }))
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
            let index = batch.table(table);
            self.sink.with_data(|rows, _| {
                for key in keys {
                    if let Some(body) = rows.get(&(table.name.clone(), key.to_vec())) {
                        batch.push(ChangeOp::Put, false, index, key, body, 0);
                    }
                }
            });
            Ok(batch)
        })
    }
}
