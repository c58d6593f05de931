//! Reads a source whose keys have pseudonyms.
//!
//! Such a source cannot be asked for an item by its new key. And the position of its scan is a real key, which the
//! destination must not get into its checkpoint. So each page and each lookup is picked from a whole scan.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, ChangeOp, Position, SourceTable};
use driftless_core::page_reader::{PageReader, each_row};
use driftless_core::row_store::{RowStore, ScanRange};
use driftless_core::row_transform::RowTransform;
use driftless_core::source::BoxedFuture;

/// LIMIT: the least size of a page, because each costs a scan. The image of 5 000 users fills about one.
const PAGE_BYTES: usize = 4 << 20;

/// Shows the rows of a filtered store of one table in the order of their new keys.
pub struct PseudonymizedKeyStore;

impl RowTransform for PseudonymizedKeyStore {
    fn rows(&self, _: &mut ChangeBatch) -> Result<()> {
        Ok(())
    }

    fn ranges<'a>(&'a self, store: &'a dyn RowStore, _: usize) -> BoxedFuture<'a, Vec<ScanRange>> {
        store.ranges(1)
    }

    fn scan<'a>(
        &'a self,
        store: &'a dyn RowStore,
        range: &'a ScanRange,
        after: &'a Position,
        mut batch: ChangeBatch,
        fill_bytes: usize,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async move {
            let mut first = SmallestKeyRows::default();
            let mut left_out = 0;
            let mut pages = PageReader::new(store, range, PAGE_BYTES);
            while let Some(page) = pages.next().await? {
                left_out += page.forgotten();
                for row in page.rows().filter(|row| Position::at(row.key) > *after) {
                    first.offer(row.key, row.body, fill_bytes.max(PAGE_BYTES));
                }
            }

            let table = batch.table(&range.table);
            for (key, body) in &first.rows {
                batch.push(ChangeOp::Put, false, table, key, body, 0);
            }
            match first.end.and(first.rows.pop_last()) {
                Some((last, _)) => batch.resume_at(Position::at(last)),
                None => {
                    batch.add_forgotten(left_out);
                    batch.resume_at(Position::End);
                }
            }
            Ok(batch)
        })
    }

    fn get<'a>(
        &'a self,
        store: &'a dyn RowStore,
        _: &'a Arc<SourceTable>,
        keys: &'a [&'a [u8]],
        mut batch: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async move {
            let wanted: BTreeSet<&[u8]> = keys.iter().copied().collect();
            each_row(store, |row| {
                if wanted.contains(row.key) {
                    batch.push_row(row);
                }
            })
            .await?;
            Ok(batch)
        })
    }
}

/// The rows with the smallest keys, of those that come in any order.
#[derive(Default)]
struct SmallestKeyRows {
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    bytes: usize,
    /// The smallest key that did not fit.
    end: Option<Vec<u8>>,
}

impl SmallestKeyRows {
    fn offer(&mut self, key: &[u8], body: &[u8], max_bytes: usize) {
        if self.end.as_deref().is_some_and(|end| key >= end) {
            return;
        }

        self.bytes += key.len() + body.len();
        self.rows.insert(key.to_vec(), body.to_vec());
        while self.bytes > max_bytes
            && self.rows.len() > 1
            && let Some((key, body)) = self.rows.pop_last()
        {
            self.bytes -= key.len() + body.len();
            self.end = Some(key);
        }
    }
}
