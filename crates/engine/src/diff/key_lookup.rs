//! Looks up many keys in a store, in chunks whose rows fit into memory.
//!
//! A comparison reads a page of one store, and looks up the page's keys in the other store. The rows there may be a
//! thousand times larger, for example if an operator has emptied a large column in the first store. So the first
//! request asks only for a sample of the keys. Later requests assume the highest average row size of any answer so far.

use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, SourceTable};
use driftless_core::row_store::RowStore;

/// LIMIT: keys in the first request. Most pages have fewer, and take one request.
const FIRST: usize = 256;

/// LIMIT: bytes of rows to request at once, as estimated from earlier answers. This equals several pages. So if the
/// rows have an ordinary size, a lookup needs at most two requests: the sample, and all remaining keys.
const BYTES: usize = 4 << 20;

/// Decides which keys to request next. Pure.
struct KeyLookupChunker {
    /// Indices of the keys still to request. Each request takes its indices from the end of this list.
    left: Vec<usize>,
    /// How many indices of `left` to request next.
    fit: usize,
    /// The expected bytes for each requested key: the highest average of any answer so far.
    each: usize,
}

impl KeyLookupChunker {
    fn new(count: usize) -> Self {
        let step = count.div_ceil(FIRST).max(1);
        let (first, others): (Vec<_>, Vec<_>) =
            (0..count).rev().partition(|index| index % step == 0);
        Self {
            fit: first.len(),
            left: [others, first].concat(),
            each: 1,
        }
    }

    fn next(&mut self) -> Vec<usize> {
        let mut slice = self
            .left
            .split_off(self.left.len().saturating_sub(self.fit));
        slice.reverse();
        slice
    }

    fn answered(&mut self, keys: usize, bytes: usize) {
        self.each = self.each.max(bytes.div_ceil(keys));
        self.fit = (BYTES / self.each).max(1);
    }
}

/// A lookup of keys in one table of a store.
pub(crate) struct KeyLookup<'a> {
    store: &'a dyn RowStore,
    table: &'a Arc<SourceTable>,
    keys: Vec<&'a [u8]>,
    chunks: KeyLookupChunker,
}

impl<'a> KeyLookup<'a> {
    pub(crate) fn new(
        store: &'a dyn RowStore,
        table: &'a Arc<SourceTable>,
        keys: Vec<&'a [u8]>,
    ) -> Self {
        let chunks = KeyLookupChunker::new(keys.len());
        Self {
            store,
            table,
            keys,
            chunks,
        }
    }

    /// Requests the next keys. Returns their indices, and the rows that the store has under these keys. Returns `None`
    /// when all keys were requested.
    pub(crate) async fn next(&mut self) -> Result<Option<(Vec<usize>, ChangeBatch)>> {
        let asked = self.chunks.next();
        if asked.is_empty() {
            return Ok(None);
        }
        let keys: Vec<&[u8]> = asked.iter().map(|&index| self.keys[index]).collect();
        let rows = self
            .store
            .get(self.table, &keys, ChangeBatch::unpooled())
            .await?;
        self.chunks.answered(asked.len(), rows.bytes());
        Ok(Some((asked, rows)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Requests all keys of a page. Returns the bytes of the heaviest answer, and the number of answers.
    fn ask(count: usize, weigh: impl Fn(usize) -> usize) -> (usize, usize) {
        let mut chunks = KeyLookupChunker::new(count);
        let mut seen = vec![false; count];
        let mut heaviest = 0;
        let mut answers = 0;
        loop {
            let slice = chunks.next();
            if slice.is_empty() {
                break;
            }
            assert!(slice.is_sorted(), "the keys of a request are sorted");
            for &index in &slice {
                assert!(
                    !std::mem::replace(&mut seen[index], true),
                    "each key is requested once"
                );
            }
            let bytes = slice.iter().map(|&index| weigh(index)).sum();
            chunks.answered(slice.len(), bytes);
            heaviest = heaviest.max(bytes);
            answers += 1;
        }
        assert!(seen.iter().all(|seen| *seen), "every key is requested");
        (heaviest, answers)
    }

    #[test]
    fn unexpectedly_large_rows_are_read_in_small_batches() {
        const HEAVY: usize = 100 << 10;
        for (first, last) in [(0, 5_000), (2_500, 5_000), (100, 160)] {
            let (heaviest, _) = ask(5_000, |index| {
                if (first..last).contains(&index) {
                    HEAVY
                } else {
                    50
                }
            });
            assert!(
                heaviest <= FIRST * HEAVY,
                "{first}..{last}: {heaviest} bytes at once, of {}",
                (last - first) * HEAVY
            );
        }
    }

    #[test]
    fn ordinary_page_takes_at_most_two_requests() {
        assert_eq!(ask(0, |_| 0).1, 0);
        assert_eq!(ask(170, |_| 1_500).1, 1);
        assert_eq!(ask(5_000, |_| 50).1, 2);
        assert_eq!(ask(5_000, |_| 0).1, 2, "missing keys need few requests");
    }
}
