//! Finds the differences between rows of a source and rows of a sink. Pure: the caller passes the time.

use std::collections::HashMap;

use driftless_core::convert::RowConverter;
use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, RowChange, UnixMicros};
use foldhash::fast::FixedState;

/// How the two sides differ in one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowDifference {
    /// Only the source has the key.
    Missing,
    /// Both sides have the key, with different contents.
    Different,
    /// Only the sink has the key.
    Extra,
}

/// Compares the source's rows in `page` with the sink's rows in `sink`, by key. Compares only the rows at the indices
/// in `asked`. Returns each difference with its row's index in `page`. A row that has expired at `now` counts as
/// absent.
pub(crate) fn against_sink(
    page: &ChangeBatch,
    asked: &[usize],
    sink: &ChangeBatch,
    converter: &dyn RowConverter,
    now: UnixMicros,
) -> Result<Vec<(usize, RowDifference)>> {
    differences(page, asked, sink, converter, now, |row, there| {
        converter.same(row, there)
    })
}

/// The same for a resync, which also renews the rows that [expire early](RowConverter::expires_early).
pub(crate) fn to_resync(
    page: &ChangeBatch,
    asked: &[usize],
    sink: &ChangeBatch,
    converter: &dyn RowConverter,
    now: UnixMicros,
) -> Result<Vec<(usize, RowDifference)>> {
    differences(page, asked, sink, converter, now, |row, there| {
        Ok(converter.same(row, there)? && !converter.expires_early(row, there)?)
    })
}

fn differences(
    page: &ChangeBatch,
    asked: &[usize],
    sink: &ChangeBatch,
    converter: &dyn RowConverter,
    now: UnixMicros,
    is_same: impl Fn(RowChange<'_>, RowChange<'_>) -> Result<bool>,
) -> Result<Vec<(usize, RowDifference)>> {
    let held = by_key(sink);
    let mut differences = Vec::new();
    for (index, row) in asked.iter().map(|&index| (index, page.row(index))) {
        let expired = converter.expired(row, false, now)?;
        let there = held.get(row.key).map(|&at| sink.row(at));
        let there = there.filter(|held| !matches!(converter.expired(*held, true, now), Ok(true)));
        match there {
            None if !expired => differences.push((index, RowDifference::Missing)),
            Some(_) if expired => differences.push((index, RowDifference::Extra)),
            Some(there) if !is_same(row, there)? => {
                differences.push((index, RowDifference::Different))
            }
            None | Some(_) => {}
        }
    }
    Ok(differences)
}

/// Finds rows in a page of the sink that the source lacks. `asked` has the indices of the rows to look at. Returns the
/// index of each such row in the page, and whether the row has expired. An expired row is not a difference, but may be
/// removed.
pub(crate) fn extras(
    page: &ChangeBatch,
    asked: &[usize],
    source: &ChangeBatch,
    converter: &dyn RowConverter,
    now: UnixMicros,
) -> Result<Vec<(usize, bool)>> {
    let held = by_key(source);
    let mut extras = Vec::new();
    for (index, row) in asked.iter().map(|&index| (index, page.row(index))) {
        let is_absent = held.get(row.key).map_or(Ok(true), |&at| {
            converter.expired(source.row(at), false, now)
        })?;
        if is_absent {
            extras.push((index, converter.expired(row, true, now)?));
        }
    }
    Ok(extras)
}

/// Returns the index of each row of a batch, by key. All rows must be of one table.
pub(crate) fn by_key(batch: &ChangeBatch) -> HashMap<&[u8], usize, FixedState> {
    let mut rows =
        HashMap::with_capacity_and_hasher(batch.len(), FixedState::with_seed(0x6b65_7973));
    rows.extend(
        batch
            .rows()
            .enumerate()
            .map(|(index, row)| (row.key, index)),
    );
    rows
}
