//! Reads a source whose keys have pseudonyms.
//!
//! Such a source cannot be asked for an item by its new key. And the position of its scan is a real key, which the
//! destination must not get into its checkpoint. So each page and each lookup is picked from a whole scan.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::{Batch, Op, Position, Table};
use driftless_core::pages::{Pages, each_row};
use driftless_core::source::Fut;
use driftless_core::store::{Range, Store};
use driftless_core::transform::Transform;

/// LIMIT: the least size of a page, because each costs a scan. The image of 5 000 users fills about one.
const PAGE_BYTES: usize = 4 << 20;

/// Shows the rows of a filtered store of one table in the order of their new keys.
pub struct OneWayKeys;

impl Transform for OneWayKeys {
    fn rows(&self, _: &mut Batch) -> Result<()> {
        Ok(())
    }

    fn ranges<'a>(&'a self, store: &'a dyn Store, _: usize) -> Fut<'a, Vec<Range>> {
        store.ranges(1)
    }

    fn scan<'a>(
        &'a self,
        store: &'a dyn Store,
        range: &'a Range,
        after: &'a Position,
        mut batch: Batch,
        fill_bytes: usize,
    ) -> Fut<'a, Batch> {
        Box::pin(async move {
            let mut first = FirstRows::default();
            let mut left_out = 0;
            let mut pages = Pages::new(store, range, PAGE_BYTES);
            while let Some(page) = pages.next().await? {
                left_out += page.forgotten();
                for row in page.rows().filter(|row| Position::at(row.key) > *after) {
                    first.offer(row.key, row.body, fill_bytes.max(PAGE_BYTES));
                }
            }

            let table = batch.table(&range.table);
            for (key, body) in &first.rows {
                batch.push(Op::Put, false, table, key, body, 0);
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
        store: &'a dyn Store,
        _: &'a Arc<Table>,
        keys: &'a [&'a [u8]],
        mut batch: Batch,
    ) -> Fut<'a, Batch> {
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
struct FirstRows {
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    bytes: usize,
    /// The smallest key that did not fit.
    end: Option<Vec<u8>>,
}

impl FirstRows {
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
