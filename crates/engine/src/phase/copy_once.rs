//! Copies a source once, without following its changes. Copies every row, then removes from the destination the rows
//! that the source does not have.
//!
//! The source only has to be readable. If it offers a frozen view, the copy has exactly the state of that view. After
//! an interruption, the next run finishes the copy. Then it compares both sides, because the rows that were copied
//! earlier may be outdated.

use std::sync::Arc;

use driftless_core::convert::RowConverter;
use driftless_core::error::{Error, Result};
use driftless_core::model::{
    ChangeBatch, Checkpoint, CheckpointMarker, FullScanId, Position, SourceTable, UnixMicros,
};
use driftless_core::row_store::RowStore;
use driftless_core::telemetry::wait_registry::waiting;

use crate::claimed_lanes::{ClaimedLanes, PREPARE, SETTLE, SessionWakeup, TABLES};
use crate::diff::comparison_counts::ComparisonCounts;
use crate::diff::item_digest;
use crate::diff::key_set_digest::KeySetDigest;
use crate::engine_status::PipelinePhase;
use crate::flow::resync_handoff::ResyncHandoff;
use crate::phase::added_items::{self, AddedItems};
use crate::phase::initial_snapshot;
use crate::phase::resync::{OnPage, PendingRanges, ResyncComparer, swept_ranges};
use crate::pipeline::EnginePipeline;
use crate::status_reason::StatusReason;
use crate::{pipeline_gauges, preflight, session_plan};

/// The result of copying a source once.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct CopyOutcome {
    /// Items of the source that are now in the destination.
    pub items: u64,
    /// Bytes of the keys and bodies of `items`.
    pub bytes: u64,
    /// Items that were written. Excludes items that the destination already had with the same contents.
    pub written: u64,
    /// Items left out because they had expired.
    pub skipped_expired: u64,
    /// Items that the configured filter left out, or whose key begins with `.locks/`.
    pub skipped_excluded: u64,
    /// Items left out because the destination cannot hold them.
    pub skipped_unstorable: u64,
    /// Items removed from the destination because the source does not have them.
    pub removed: u64,
    /// Items that only the destination has and that were kept (`force` without `prune`).
    pub kept: u64,
    /// The source's tables, as they were copied.
    pub tables: Vec<Arc<SourceTable>>,
    /// Digest of the keys that the destination now has, without items that expire.
    keys: KeySetDigest,
}

/// Copies everything once.
pub(crate) async fn run(
    claimed: &mut ClaimedLanes<'_>,
    lanes: &[Checkpoint],
) -> Result<CopyOutcome> {
    let pipeline = claimed.pipeline;
    claimed.set_phase(PipelinePhase::Snapshot, StatusReason::Copying);
    initial_snapshot::align_lanes(claimed, lanes).await?;
    let newest = session_plan::newest_clone(lanes);
    let last = FullScanId::Clone(newest);
    let entry = FullScanId::Clone(newest).id();
    let resumes = newest > 0
        && lanes
            .iter()
            .all(|lane| lane.names(&entry) && *lane.get(&entry) == Position::Start);
    let has_copy = session_plan::is_replaced(lanes)
        || lanes
            .iter()
            .any(|lane| lane.names(&CheckpointMarker::Loaded.id()));
    if has_copy {
        preflight::refuse_untrusted_source(pipeline).await?;
    }
    if !resumes {
        pipeline.source_store.begin().await?;
    }
    let tables = waiting(TABLES, pipeline.source_store.tables()).await?;
    let is_seeded = !resumes && preflight::is_seeded(pipeline).await?;
    let first = !has_copy && !claimed.foreign && !is_seeded;
    // Check that the source is the copied one. With `force`, skip the check until the first copy is complete.
    if !has_copy && (resumes || is_seeded) && !claimed.foreign {
        preflight::refuse_untrusted_source(pipeline).await?;
    }
    let mut added = AddedItems::Possible;
    if has_copy && !resumes {
        added = added_items::refuse_added_items(claimed, lanes, true).await?;
        item_digest::refuse_changed_items(pipeline, lanes).await?;
    }
    let prepared = prepare_sink(pipeline, &tables, first).await;
    if prepared.is_err() && added == AddedItems::None {
        // The first error says more. If the keys stay unrecorded, the next copy refuses, and changes nothing.
        drop(added_items::record_keys(claimed).await);
    }
    let (store, one_moment) = prepared?;
    pipeline.demote(false).await?;
    let walk = if resumes {
        last
    } else {
        begin(claimed, lanes, store.as_ref(), newest + 1, is_seeded).await?
    };
    // If the comparison reads all rows of the source, it counts them again, and replaces the counts of the copy.
    let compares_all = resumes || is_seeded;
    let mut copied = CopyOutcome::default();
    let converter = pipeline.converter.as_ref();
    let now = pipeline.clock.agreed().expired_until;
    claimed.signals.set_fills_empty_sink(first);
    initial_snapshot::copy(claimed, walk, &store, &mut |page| {
        count(converter, now, page, &mut copied)
    })
    .await?;
    claimed.signals.set_fills_empty_sink(false);
    let loaded = copied.items;
    copied.written = loaded;
    waiting(
        SETTLE,
        pipeline
            .sink
            .settle(pipeline.converter.sink_tables(&tables)),
    )
    .await?;
    // Skip the comparison if one pass has copied the source's state at one moment into an empty destination: the two
    // cannot differ.
    if !(one_moment && first) || lanes.iter().any(session_plan::has_data) {
        if compares_all {
            copied = CopyOutcome::default();
        }
        let mut on_page = |page: &ChangeBatch| count(converter, now, page, &mut copied);
        let keep_extra = claimed.foreign && !pipeline.settings.permissions.prune;
        let ranges = swept_ranges(pipeline).await?;
        let (tally, keys) = compare(
            claimed,
            &store,
            ranges,
            compares_all,
            keep_extra,
            &mut on_page,
        )
        .await?;
        copied.written = loaded + tally.missing + tally.different;
        copied.removed = tally.extra - tally.kept;
        copied.kept = tally.kept;
        // Otherwise the source's pages have given the digest. The sink's pages may lack rows that are still being written.
        if !one_moment && !compares_all {
            copied.keys = keys;
        }
        pipeline
            .sink
            .settle(pipeline.converter.sink_tables(&tables))
            .await?;
    }
    let mut entries = vec![CheckpointMarker::Loaded.id()];
    entries.extend(added_items::entries(pipeline, &copied.keys));
    entries.extend(item_digest::entry_of_copy(claimed).await?);
    initial_snapshot::finish(claimed, walk, &entries).await?;
    claimed.drain().await?;
    Ok(CopyOutcome { tables, ..copied })
}

/// Prepares the sink for `tables`, and then returns [`initial_snapshot::view`]. Fails if a frozen view has other tables:
/// the next attempt prepares the sink again.
async fn prepare_sink(
    pipeline: &EnginePipeline,
    tables: &[Arc<SourceTable>],
    is_first_copy: bool,
) -> Result<(Arc<dyn RowStore>, bool)> {
    let sink_tables = pipeline.converter.sink_tables(tables);
    waiting(PREPARE, pipeline.sink.prepare(sink_tables, is_first_copy)).await?;
    let (view, one_moment) = initial_snapshot::view(pipeline).await?;
    if one_moment && view.tables().await? != tables {
        return Err(Error::transient(
            "cannot copy the source: its tables were altered while the destination was prepared",
        ));
    }
    Ok((view, one_moment))
}

fn count(
    converter: &dyn RowConverter,
    now: UnixMicros,
    page: &ChangeBatch,
    copied: &mut CopyOutcome,
) -> Result<()> {
    copied.skipped_excluded += page.forgotten();
    copied.keys.add(page, converter, false)?;
    for row in page.rows().filter(|row| !row.table.is_pseudo()) {
        if converter.left_out(row)?.is_some() {
            copied.skipped_unstorable += 1;
            copied.keys.remove(row, converter, false)?;
        } else if converter.expired(row, false, now)? {
            copied.skipped_expired += 1;
        } else {
            copied.items += 1;
            copied.bytes += (row.key.len() + row.body.len()) as u64;
        }
    }
    Ok(())
}

/// Begins a new copy: records its ranges in every lane's checkpoint, before the first page is read. `is_seeded` means
/// that the destination already holds an older state of the source. Then no ranges are needed, because a later
/// comparison writes the differences.
async fn begin(
    claimed: &mut ClaimedLanes<'_>,
    lanes: &[Checkpoint],
    store: &dyn RowStore,
    number: u64,
    is_seeded: bool,
) -> Result<FullScanId> {
    let walk = FullScanId::Clone(number);
    let mut upto = vec![(walk.id(), Position::Start)];
    upto.extend(preflight::source_entries(claimed.pipeline).await?);
    if let Some(source) = &claimed.pipeline.source_identity
        && let Some(counter) = source.commit_counter().await?
    {
        upto.push((CheckpointMarker::Commits(counter).id(), Position::End));
    }
    let count = claimed.pipeline.settings.parallel.clamp(1, 64);
    let ranges = if is_seeded {
        Vec::new()
    } else {
        store.ranges(count).await?
    };
    upto.extend(initial_snapshot::range_entries(walk, &ranges));
    // This copy does not follow the source, so remove the positions that an earlier `run` reached. A later `run` begins
    // at a new head and resyncs.
    claimed
        .edit_checkpoint(&session_plan::obsolete_entries(lanes), &upto)
        .await?;
    Ok(walk)
}

/// Compares the sink with the source. If `compares_all` is set, first writes the rows that are missing or different.
/// Then removes the rows that only the sink has, unless `keep_extra` is set. No tail runs, so these writes cannot
/// overwrite a newer change. Returns the counts, and the digest of the keys that both sides have.
pub(super) async fn compare(
    claimed: &mut ClaimedLanes<'_>,
    store: &Arc<dyn RowStore>,
    sink_ranges: PendingRanges,
    compares_all: bool,
    keep_extra: bool,
    on_page: &mut OnPage<'_>,
) -> Result<(ComparisonCounts, KeySetDigest)> {
    let pipeline = claimed.pipeline;
    let handoff = ResyncHandoff::default();
    let comparer = ResyncComparer::new(claimed, &handoff);
    let mut comparer = ResyncComparer {
        source: Arc::clone(store),
        live: false,
        keep_extra,
        ..comparer
    };
    let work = async {
        if compares_all {
            comparer.walk_both(sink_ranges, on_page).await?;
        } else {
            comparer.walk_sink(None, sink_ranges).await?;
        }
        Ok((comparer.tally, comparer.common))
    };
    let mut work = std::pin::pin!(work);
    let (tally, common) = loop {
        claimed.dispatcher.advance();
        handoff.serve(&mut claimed.dispatcher)?;
        claimed.tick();
        let came = async {
            tokio::select! {
                biased;
                tally = &mut work => tally.map(Some),
                () = handoff.placed() => Ok(None),
            }
        };
        if let SessionWakeup::Ready(Some(tally)) = claimed.event(came).await? {
            break tally;
        }
    };
    pipeline_gauges::compared(pipeline.settings.id.as_str(), &tally);
    claimed.flush().await?;
    Ok((tally, common))
}
