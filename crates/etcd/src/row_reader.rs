//! Reads the current rows under one prefix of a cluster, in key order.
//!
//! A page begins right after the last key of the page before (that key and a zero byte). So no key is skipped, even if
//! clients add and delete keys meanwhile.
//!
//! A frozen store reads every page at one revision. If the cluster compacts that revision, reads fail. The caller then
//! freezes the store again and continues after the last key.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, DataLayout, Position, SourceTable};
use driftless_core::row_store::{RowStore, ScanRange, between, bounds};
use driftless_core::source::BoxedFuture;

use crate::connect::EtcdCluster;
use crate::options::EtcdPipelineSide;
use crate::range_split::cuts;
use crate::read_rows::EtcdRowReader;

/// LIMIT: the most ranges of a scan, even if the caller asks for more.
const MAX_RANGES: usize = 1024;
/// LIMIT: keys of the smallest range that is worth its round trips.
const SMALLEST_RANGE: u64 = 2_000;

/// Reads the rows under one prefix of a cluster.
pub struct EtcdStore {
    reader: EtcdRowReader,
    table: Arc<SourceTable>,
}

impl EtcdStore {
    /// Creates the store for the prefix of this cluster. Connects to nothing yet.
    pub fn new(cluster: &EtcdCluster) -> Self {
        Self {
            reader: EtcdRowReader::new(cluster),
            table: Arc::default(),
        }
    }

    async fn cut(&self, count: usize) -> Result<Vec<ScanRange>> {
        let keys = &self.reader.keys;
        let whole = (keys.first(b""), keys.end(b""));
        let ask = |from, end| self.reader.count(from, end);
        let stored = cuts(whole, SMALLEST_RANGE, count.clamp(1, MAX_RANGES), ask).await?;
        let found = stored
            .iter()
            .filter_map(|stored| keys.key(stored))
            .filter(|key| !key.is_empty());
        let ends: Vec<&[u8]> = [&b""[..]]
            .into_iter()
            .chain(found)
            .chain([&b""[..]])
            .collect();
        Ok(ends
            .windows(2)
            .map(|pair| self.named(between(pair[0], pair[1])))
            .collect())
    }

    fn named(&self, name: String) -> ScanRange {
        ScanRange {
            name,
            table: Arc::clone(&self.table),
        }
    }

    async fn fill(
        &self,
        range: &ScanRange,
        after: &Position,
        mut batch: ChangeBatch,
        fill_bytes: usize,
    ) -> Result<ChangeBatch> {
        let keys = &self.reader.keys;
        let (from, to) = bounds_of(&range.name)?;
        let after = after
            .boundary()
            .ok_or_else(|| Error::bug("cannot scan keys: the range was read to its end"))?;
        let mut next = keys.first(&from);
        // If `after` is empty or before the range, the scan starts at the beginning of the range.
        if !after.is_empty() && *after >= *from {
            next = keys.next(after);
        }
        let end = keys.end(&to);
        let table = batch.table(&self.table);
        loop {
            let wanted = fill_bytes.saturating_sub(batch.bytes());
            let (rows, next_page) = self.reader.page(&next, &end, wanted).await?;
            self.reader.push(rows, &mut batch, table).await?;
            let Some(next_page) = next_page else {
                batch.resume_at(Position::End);
                return Ok(batch);
            };
            next = next_page;
            // A little room is not worth another round trip.
            if batch.bytes() > fill_bytes / 2
                && let Some(last) = batch.len().checked_sub(1)
                && !batch.row(last).key.is_empty()
            {
                let last = Position::at(batch.row(last).key);
                batch.resume_at(last);
                return Ok(batch);
            }
        }
    }
}

impl RowStore for EtcdStore {
    fn begin(&self) -> BoxedFuture<'_, ()> {
        Box::pin(async {
            let options = self.reader.cluster.options();
            if options.role == EtcdPipelineSide::Sink {
                return Ok(());
            }
            let from = self.reader.keys.first(b"");
            let end = self.reader.keys.end(b"");
            let (counted, ()) = tokio::try_join!(
                self.reader.count(from, end),
                self.reader.refuse_foreign_keys()
            )?;
            match counted {
                // Only a warning: another program owns these keys, and may write the first one later.
                (0, _) if options.layout == DataLayout::Raw => {
                    let stream = &options.pipeline;
                    let prefix = &options.prefix;
                    tracing::warn!(
                        pipeline = %stream, ?prefix,
                        "there is no key under the prefix; check that `prefix` is right"
                    );
                    Ok(())
                }
                (0, _) => Err(Error::refused(format!(
                    "cannot copy the keys under {:?}: there are none; set `prefix` as in Teleport's configuration",
                    options.prefix
                ))),
                _ => Ok(()),
            }
        })
    }

    fn tables(&self) -> BoxedFuture<'_, Vec<Arc<SourceTable>>> {
        Box::pin(async {
            self.reader.newest().await?;
            Ok(vec![Arc::clone(&self.table)])
        })
    }

    fn ranges(&self, count: usize) -> BoxedFuture<'_, Vec<ScanRange>> {
        Box::pin(self.cut(count))
    }

    fn range<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ScanRange> {
        Box::pin(async move {
            bounds_of(name)?;
            Ok(self.named(name.to_owned()))
        })
    }

    fn scan<'a>(
        &'a self,
        range: &'a ScanRange,
        after: &'a Position,
        batch: ChangeBatch,
        fill_bytes: usize,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(self.fill(range, after, batch, fill_bytes))
    }

    fn get<'a>(
        &'a self,
        _: &'a Arc<SourceTable>,
        keys: &'a [&'a [u8]],
        mut batch: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async move {
            let stored: Vec<Vec<u8>> = keys
                .iter()
                .map(|key| self.reader.keys.stored(key))
                .collect();
            let rows = self.reader.rows(&stored).await?;
            let table = batch.table(&self.table);
            self.reader.push(rows, &mut batch, table).await?;
            Ok(batch)
        })
    }

    fn frozen(&self) -> BoxedFuture<'_, Option<Box<dyn RowStore>>> {
        Box::pin(async {
            let (_, revision) = self.reader.newest().await?;
            let reader = self.reader.at(Some(revision));
            Ok(Some(Box::new(Self {
                reader,
                table: Arc::clone(&self.table),
            }) as Box<dyn RowStore>))
        })
    }
}

fn bounds_of(name: &str) -> Result<(Vec<u8>, Vec<u8>)> {
    // The error does not repeat the name of the range, because that name contains keys.
    bounds(name).ok_or_else(|| {
        Error::corrupt("cannot read a range in the checkpoint: it is not a range of etcd keys")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_range_name_is_refused_without_showing_it() {
        for broken in ["", "2f", "2f..3", "xx..yy", "é..", "2f...."] {
            let said = bounds_of(broken).unwrap_err().to_string();
            assert!(broken.is_empty() || !said.contains(broken), "{said}");
        }
    }
}
