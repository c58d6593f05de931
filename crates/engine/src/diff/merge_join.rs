//! Pairs the rows of two scans by key, like a merge join. Pure: the caller reads the pages and passes the time.
//!
//! Most stores scan in the same order, so nearly every row finds its counterpart in the other scan's current page. The
//! caller looks up only the unpaired rows. If the orders differ, fewer rows are paired, but the result is the same.

use driftless_core::convert::RowConverter;
use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, UnixMicros};

use crate::diff::row_comparison;

/// A page of one scan.
pub(super) struct MergeJoinInputPage {
    pub(super) rows: ChangeBatch,
    /// For each row, whether the other scan has returned a row with the same key.
    paired: Vec<bool>,
    /// Indices of the source's rows that differ from their counterparts.
    pub(super) differing: Vec<usize>,
}

impl MergeJoinInputPage {
    pub(super) fn new(rows: ChangeBatch) -> Self {
        Self {
            paired: vec![false; rows.len()],
            rows,
            differing: Vec::new(),
        }
    }

    /// Returns the indices and the keys of the rows that are not paired.
    pub(super) fn unpaired(&self) -> (Vec<usize>, Vec<&[u8]>) {
        (0..self.rows.len())
            .filter(|index| !self.paired[*index])
            .map(|index| (index, self.rows.key(index)))
            .unzip()
    }

    /// Returns the key of the page's last row. Returns `None` if that row is paired, because the other scan has then
    /// reached the end of this page.
    fn unpaired_end(&self) -> Option<&[u8]> {
        self.rows
            .len()
            .checked_sub(1)
            .filter(|last| !self.paired[*last])
            .map(|last| self.rows.key(last))
    }
}

/// A page that the merge has finished with.
pub(super) enum MergeJoinFinishedPage {
    Source(MergeJoinInputPage),
    Sink(MergeJoinInputPage),
}

/// Pairs and compares the rows of the two current pages, then removes and returns the page that ends first. `source` or
/// `sink` is `None` once its scan has ended. Returns `None` when both scans have ended.
pub(super) fn step(
    source: &mut Option<MergeJoinInputPage>,
    sink: &mut Option<MergeJoinInputPage>,
    converter: &dyn RowConverter,
    now: UnixMicros,
) -> Result<Option<MergeJoinFinishedPage>> {
    let mut source_ends_first = source.is_some();
    if let (Some(source), Some(sink)) = (source.as_mut(), sink.as_mut()) {
        let by_key = row_comparison::by_key(&sink.rows);
        let mut met = Vec::new();
        for index in source.unpaired().0 {
            if let Some(&counterpart) = by_key.get(source.rows.key(index)) {
                source.paired[index] = true;
                sink.paired[counterpart] = true;
                met.push(index);
            }
        }
        let found = row_comparison::against_sink(&source.rows, &met, &sink.rows, converter, now)?;
        source
            .differing
            .extend(found.into_iter().map(|(index, _)| index));
        // `None` is less than every key.
        source_ends_first = source.unpaired_end() <= sink.unpaired_end();
    }
    Ok(if source_ends_first {
        source.take().map(MergeJoinFinishedPage::Source)
    } else {
        sink.take().map(MergeJoinFinishedPage::Sink)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use driftless_core::model::ChangeOp;
    use driftless_testkit::memory;
    use proptest::prelude::*;

    use super::*;

    type Rows = BTreeMap<u8, bool>;

    fn pages(
        rows: &Rows,
        size: usize,
        is_reversed: bool,
    ) -> impl Iterator<Item = MergeJoinInputPage> {
        let mut rows: Vec<_> = rows.iter().collect();
        if is_reversed {
            rows.reverse();
        }
        let page = |rows: &[(&u8, &bool)]| {
            let mut batch = ChangeBatch::unpooled();
            let table = batch.table(&Arc::default());
            rows.iter().for_each(|(key, body)| {
                batch.push(
                    ChangeOp::Put,
                    false,
                    table,
                    &[**key],
                    &[u8::from(**body)],
                    0,
                )
            });
            MergeJoinInputPage::new(batch)
        };
        rows.chunks(size).map(page).collect::<Vec<_>>().into_iter()
    }

    /// Returns the differing keys, the unpaired keys of the source, and those of the sink.
    fn merge(
        mut sources: impl Iterator<Item = MergeJoinInputPage>,
        mut sinks: impl Iterator<Item = MergeJoinInputPage>,
    ) -> [Vec<u8>; 3] {
        let mut source = sources.next();
        let mut sink = sinks.next();
        let mut keys = [const { Vec::new() }; 3];
        while let Some(finished) = step(&mut source, &mut sink, &*memory::converter(), 0).unwrap() {
            match finished {
                MergeJoinFinishedPage::Source(page) => {
                    keys[0].extend(page.differing.iter().map(|index| page.rows.key(*index)[0]));
                    keys[1].extend(page.unpaired().1.concat());
                    source = sources.next();
                }
                MergeJoinFinishedPage::Sink(page) => {
                    keys[2].extend(page.unpaired().1.concat());
                    sink = sinks.next();
                }
            }
        }
        keys
    }

    proptest! {
        #[test]
        fn scans_in_the_same_order_need_no_lookup_of_a_common_key(source: Rows, sink: Rows, one in 1..9_usize, other in 1..9_usize) {
            let only = |one: &Rows, other: &Rows| one.keys().copied().filter(|key| !other.contains_key(key)).collect();
            let differing = source.iter().filter(|(key, body)| sink.get(key) == Some(&!**body)).map(|(key, _)| *key);
            let expected: [Vec<u8>; 3] = [differing.collect(), only(&source, &sink), only(&sink, &source)];
            prop_assert_eq!(merge(pages(&source, one, false), pages(&sink, other, false)), expected);
        }

        #[test]
        fn scans_in_different_orders_hide_no_difference(source: Rows, sink: Rows, one in 1..9_usize, other in 1..9_usize) {
            let [differing, of_source, of_sink] = merge(pages(&source, one, false), pages(&sink, other, true));
            for (key, _) in source.iter().filter(|(key, body)| sink.get(key) != Some(body)) {
                prop_assert!(differing.contains(key) != of_source.contains(key));
            }
            prop_assert!(sink.keys().all(|key| source.contains_key(key) || of_sink.contains(key)));
        }
    }
}
