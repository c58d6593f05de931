//! Checks that the destination holds an older state of the source, as `snapshot: diff` requires.
//!
//! If the destination holds unrelated data, the first comparison would remove or overwrite nearly every row. So
//! driftless first compares a sample: rows from several ranges of each table.

use std::collections::HashMap;

use driftless_core::error::Result;
use driftless_core::page_reader::PageReader;

use crate::diff::key_lookup::KeyLookup;
use crate::diff::row_comparison;
use crate::pipeline::EnginePipeline;
use crate::write_admission::WriteRefusal;

/// LIMIT: number of ranges to sample in a large table, and bytes of rows to read from each range.
const RANGES: usize = 8;
const PAGE_BYTES: usize = 64 << 10;
/// LIMIT: how many rows to compare, in all tables together.
const ROWS: usize = 10_000;

/// How a sample of the destination's rows compares with the source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RowSampleComparison {
    /// Rows that were compared.
    rows: usize,
    /// Rows that the source has with the same contents.
    same: usize,
    /// Rows that the source does not have.
    extra: usize,
    /// Rows that have expired at the destination, and are missing or expired at the source.
    expired: usize,
}

impl RowSampleComparison {
    /// Compares a sample of the destination's rows with the source.
    pub(crate) async fn of(pipeline: &EnginePipeline) -> Result<Self> {
        let source = pipeline.source_store.as_ref();
        let sink = pipeline.sink_store.as_ref();
        let tables: HashMap<_, _> = source
            .tables()
            .await?
            .into_iter()
            .map(|table| (table.name.clone(), table))
            .collect();
        let mut found = Self::default();
        for range in pipeline.settings.mode.swept_ranges(sink, RANGES).await? {
            let Some(table) = tables.get(&range.table.name).filter(|_| found.rows < ROWS) else {
                continue;
            };
            let Some(page) = PageReader::new(sink, &range, PAGE_BYTES).next().await? else {
                continue;
            };
            let mut others =
                KeyLookup::new(source, table, page.rows().map(|row| row.key).collect());
            let mut there = 0;
            while let Some((asked, rows)) = others.next().await? {
                let all: Vec<usize> = (0..rows.len()).collect();
                let converter = pipeline.converter.as_ref();
                let now = pipeline.clock.agreed().earliest;
                there += rows.len();
                let extras = row_comparison::extras(&page, &asked, &rows, converter, now)?;
                found.expired += extras.iter().filter(|(_, is_expired)| *is_expired).count();
                found.same += rows.len()
                    - row_comparison::against_sink(&rows, &all, &page, converter, now)?.len();
            }
            found.rows += page.len();
            found.extra += page.len().saturating_sub(there);
        }
        Ok(found)
    }

    /// Returns a fact if fewer than one row in a hundred is the same.
    pub(crate) fn fact(self) -> Option<WriteRefusal> {
        (self.same * 100 < self.rows).then(|| WriteRefusal::UnrelatedData(self.to_string()))
    }
}

impl std::fmt::Display for RowSampleComparison {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            rows,
            same,
            extra,
            expired,
        } = *self;
        write!(
            f,
            "of {rows} rows that were compared there, {extra} are not in the source and would be removed, {} differ \
             and would be overwritten, and {same} are the same",
            rows - extra - same
        )?;
        if expired > 0 {
            write!(f, "; {expired} of the compared rows have expired")
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_with_under_one_percent_equal_rows_is_refused() {
        let refused = |rows, same| {
            RowSampleComparison {
                rows,
                same,
                ..RowSampleComparison::default()
            }
            .fact()
            .is_some()
        };
        assert!(refused(1000, 9) && refused(1, 0));
        assert!(!refused(1000, 10) && !refused(1, 1) && !refused(0, 0));
    }
}
