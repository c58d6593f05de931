//! Keeps a copy from removing items that another program has added to the destination since the last `clone`.
//!
//! A finished `clone` records a digest of the destination's keys. While a table still has its digest, the items that
//! only the destination has there were deleted at the source. Each table has a digest of its own, because the source
//! may drop or regroup tables between two copies.

use std::collections::BTreeSet;
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, CheckpointMarker, PartitionId, Position, SourceTable};
use driftless_core::page_reader::PageReader;

use crate::claimed_lanes::ClaimedLanes;
use crate::diff::key_set_digest::KeySetDigest;
use crate::phase::copy_once;
use crate::phase::resync::swept_ranges;
use crate::pipeline::EnginePipeline;
use crate::write_admission::WriteRefusal;
use crate::{preflight, session_plan};

/// LIMIT: the page size, in bytes, of the scan that computes the digest of the sink's keys.
const PAGE_BYTES: usize = 1 << 20;

/// What is known about items that another program has added.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AddedItems {
    None,
    Possible,
}

/// Returns the checkpoint entries that record `keys`: first the digest of all keys, then that of each table.
pub(crate) fn entries(pipeline: &EnginePipeline, keys: &KeySetDigest) -> Vec<PartitionId> {
    let total = format!("{}/{}", scope(pipeline), keys.total());
    let tables = keys.tables().filter(|(name, _)| !name.is_empty());
    let tables = tables.map(|(name, keys)| format!("{}{keys}", table_prefix(pipeline, name)));
    let texts = std::iter::once(total).chain(tables);
    texts
        .map(|text| CheckpointMarker::Cloned(&text).id())
        .collect()
}

/// Another scope shows other items, so its digests say nothing.
fn scope(pipeline: &EnginePipeline) -> String {
    session_plan::hashed(&pipeline.settings.scope.extent)
}

fn table_prefix(pipeline: &EnginePipeline, table: &str) -> String {
    let scope_and_table = format!("{}/{table}", pipeline.settings.scope.extent);
    format!("table/{}/", session_plan::hashed(&scope_and_table))
}

/// Fails if this copy would remove items that another program has added since the last `clone`. If both `may_keep` and
/// `force` are set, succeeds instead, and the copy keeps those items.
pub(crate) async fn refuse_added_items(
    claimed: &mut ClaimedLanes<'_>,
    lanes: &[Checkpoint],
    may_keep: bool,
) -> Result<AddedItems> {
    let pipeline = claimed.pipeline;
    let recorded = session_plan::digests(lanes);
    let has_digest = |prefix: &str| {
        let next = recorded.range(prefix..).next();
        next.is_some_and(|text| text.starts_with(prefix))
    };
    if claimed.foreign
        || pipeline.permissions().removes_added_items()
        || session_plan::is_replaced(lanes)
        || !has_digest(&scope(pipeline))
    {
        return Ok(AddedItems::Possible);
    }

    let tables = pipeline.source_store.tables().await?;
    let keys = sink_keys(pipeline, &tables).await?;
    if recorded.contains(&*format!("{}/{}", scope(pipeline), keys.total())) {
        return Ok(AddedItems::None);
    }
    // A detached partition is a new table at the source. At the sink, its rows still count for its former table.
    let lost = pipeline
        .sink
        .lost(pipeline.converter.sink_tables(&tables))
        .await?;
    let mut changed = BTreeSet::new();
    for (name, keys) in keys.tables() {
        let prefix = table_prefix(pipeline, name);
        let is_unchanged = if has_digest(&prefix) {
            recorded.contains(&*format!("{prefix}{keys}"))
        } else {
            lost.iter().any(|table| table == name)
        };
        if !is_unchanged {
            changed.insert(name);
        }
    }

    let mut ranges = swept_ranges(pipeline).await?;
    ranges.retain(|(range, _)| changed.contains(&*range.table.name));
    let store = Arc::clone(&pipeline.source_store);
    let (tally, _) =
        copy_once::compare(claimed, &store, ranges, false, true, &mut |_| Ok(())).await?;
    if tally.extra == 0 {
        return Ok(AddedItems::None);
    }
    if pipeline.source_store.tables().await? != tables {
        return Err(Error::transient(
            "cannot compare the replica with the source: its tables were altered meanwhile",
        ));
    }
    let refusal = WriteRefusal::AddedItems {
        count: tally.extra,
        may_keep,
    };
    pipeline.admit(preflight::UPDATE, refusal)?;
    claimed.foreign = true;
    Ok(AddedItems::Possible)
}

/// Records the sink's present keys as those of a copy. An attempt that has failed may have dropped partitions there.
pub(crate) async fn record_keys(claimed: &mut ClaimedLanes<'_>) -> Result<()> {
    let pipeline = claimed.pipeline;
    let keys = sink_keys(pipeline, &pipeline.source_store.tables().await?).await?;
    let digests = entries(pipeline, &keys).into_iter();
    let upto = Vec::from_iter(digests.map(|entry| (entry, Position::End)));
    claimed.edit_checkpoint(&[], &upto).await
}

/// Returns the digest of the sink's keys in the source's `tables`.
async fn sink_keys(pipeline: &EnginePipeline, tables: &[Arc<SourceTable>]) -> Result<KeySetDigest> {
    let names = BTreeSet::from_iter(tables.iter().map(|table| &table.name));
    let mut keys = KeySetDigest::default();
    for (range, _) in swept_ranges(pipeline).await? {
        if !names.contains(&range.table.name) {
            continue;
        }
        let mut pages = PageReader::new(pipeline.sink_store.as_ref(), &range, PAGE_BYTES);
        while let Some(page) = pages.next().await? {
            keys.add(&page, pipeline.converter.as_ref(), true)?;
        }
    }
    Ok(keys)
}
