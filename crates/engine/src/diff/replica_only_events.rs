//! Counts the events of an append-only log that only its replica has. No stream shows those that were deleted in a gap.
//!
//! A source of another type cannot be asked for the replica's keys. So this counts the replica's events, and then
//! subtracts those that a row of the source leads to. In that order, an event that arrives meanwhile never counts.

use driftless_core::append_only_policy::AppendOnlyPolicy;
use driftless_core::error::Result;
use driftless_core::model::{RowChange, UnixMicros};
use driftless_core::page_reader::{PageReader, each_row};
use driftless_core::row_store::RowStore;

use super::key_lookup::KeyLookup;

/// LIMIT: bytes of a page of the source.
const PAGE_BYTES: usize = 1 << 20;

/// Returns how many events of the `sink` the `source` lacks at least, although they have not expired.
///
/// # Errors
/// When a side does not answer.
pub async fn count(
    log: &dyn AppendOnlyPolicy,
    source: &dyn RowStore,
    sink: &dyn RowStore,
    now: UnixMicros,
) -> Result<u64> {
    let mut owed = 0;
    each_row(sink, |row| owed += u64::from(log.is_owed(row, now))).await?;

    let mut ranges = source.ranges(1).await?;
    ranges.retain(|range| log.covers(&range.table));

    let mut found = 0;
    for range in &ranges {
        let mut pages = PageReader::new(source, range, PAGE_BYTES);
        while let Some(page) = pages.next().await? {
            let keys = page.rows().map(|row| row.key).collect();
            let mut lookup = KeyLookup::new(sink, &range.table, keys);
            while let Some((_, events)) = lookup.next().await? {
                for row in events.rows() {
                    let key = log.sink_key(row.key);
                    found += u64::from(log.is_owed(RowChange { key, ..row }, now));
                }
            }
        }
    }
    Ok(owed.saturating_sub(found))
}
