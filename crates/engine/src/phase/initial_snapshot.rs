//! Makes the first copy: reads every row of the source before the tail starts, several ranges of keys in parallel.
//!
//! Such a scan of a whole store is called a *walk*. The lanes' checkpoints record its progress in each range.

use std::sync::Arc;

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::Result;
use driftless_core::failpoint;
use driftless_core::model::{
    ChangeBatch, ChangePositionScheme, Checkpoint, CheckpointMarker, FullScanId, PartitionId,
    Position,
};
use driftless_core::row_store::{RowStore, ScanRange};
use driftless_core::source::BoxedFuture;
use driftless_core::telemetry::wait_registry::waiting;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::claimed_lanes::{ClaimedLanes, SessionWakeup};
use crate::phase::resync::{OnPage, resumed};
use crate::pipeline::EnginePipeline;
use crate::pipeline_gauges;

/// LIMIT: ranges to read in parallel. More would not be faster, because the sink's connection is already busy. Each
/// range also holds a batch of the pool.
const AT_ONCE_MAX: usize = 8;

/// Makes the first copy of the given generation, or the rest of it after a restart.
pub(crate) async fn run(claimed: &mut ClaimedLanes<'_>, generation: u64) -> Result<()> {
    let walk = FullScanId::Snapshot(generation);
    failpoint::reach("snapshot-begins");
    let (store, _) = view(claimed.pipeline).await?;
    let from = claimed.dispatcher.frontier().checkpoint().tail();
    let store = store.before_tail(&from).unwrap_or(store);
    claimed.signals.set_fills_empty_sink(true);
    copy(claimed, walk, &store, &mut |_| Ok(())).await?;
    claimed.signals.set_fills_empty_sink(false);
    finish(claimed, walk, &[CheckpointMarker::Loaded.id()]).await?;
    let walk = claimed.pipeline.status.get().progress.walk;
    pipeline_gauges::loaded(claimed.pipeline.settings.id.as_str(), walk.rows, walk.bytes);
    Ok(())
}

/// Sets all lanes back to where the slowest one is in each range, if positions of two scans cannot be compared. A lane
/// that is ahead would otherwise drop rows of the resumed scan that it has never had.
pub(crate) async fn align_lanes(
    claimed: &mut ClaimedLanes<'_>,
    lanes: &[Checkpoint],
) -> Result<()> {
    let pipeline = claimed.pipeline;
    let slowest = Checkpoint::meet(lanes);
    let is_uneven = |(name, at): &(&PartitionId, &Position)| {
        matches!(
            CheckpointMarker::of(name),
            Some(CheckpointMarker::Range(..))
        ) && lanes.iter().all(|lane| lane.names(name))
            && lanes.iter().any(|lane| lane.get(name) != *at)
    };
    let upto: Vec<_> = slowest
        .iter()
        .filter(is_uneven)
        .map(|(name, at)| (name.clone(), at.clone()))
        .collect();
    if upto.is_empty() || pipeline.source_store.has_stable_positions() {
        return Ok(());
    }
    claimed
        .edit_checkpoint(
            &upto
                .iter()
                .map(|(name, _)| name.clone())
                .collect::<Vec<_>>(),
            &upto,
        )
        .await
}

/// Returns the store to copy from, and whether it is a *frozen view*, which shows the source at one moment. A frozen
/// view needs one query per range, not one per page. Call this after the pin, so that the tail delivers every change
/// that the view lacks.
pub(crate) async fn view(pipeline: &EnginePipeline) -> Result<(Arc<dyn RowStore>, bool)> {
    let store = &pipeline.source_store;
    Ok(match store.frozen().await? {
        Some(frozen) => (Arc::from(frozen), true),
        None => (Arc::clone(store), false),
    })
}

/// Returns a checkpoint entry for each of `ranges`, with the position `Start`.
pub(crate) fn range_entries(
    walk: FullScanId,
    ranges: &[ScanRange],
) -> impl Iterator<Item = (PartitionId, Position)> {
    ranges
        .iter()
        .map(move |range| (walk.range(&range.name), Position::Start))
}

/// Records a walk as finished in every lane's checkpoint. The same commit adds `entries` and removes the walk's ranges.
pub(crate) async fn finish(
    claimed: &mut ClaimedLanes<'_>,
    walk: FullScanId,
    entries: &[PartitionId],
) -> Result<()> {
    let frontier = claimed.dispatcher.frontier().checkpoint();
    let forget: Vec<_> = walk
        .ranges(frontier)
        .map(|(name, _)| walk.range(name))
        .collect();
    let finished: Vec<_> = entries
        .iter()
        .cloned()
        .chain([walk.id()])
        .map(|entry| (entry, Position::End))
        .collect();
    claimed.edit_checkpoint(&forget, &finished).await
}

/// Copies every unfinished range of a walk from its position in the lanes' checkpoints. Calls `on_page` for each page.
pub(crate) async fn copy(
    claimed: &mut ClaimedLanes<'_>,
    walk: FullScanId,
    store: &Arc<dyn RowStore>,
    on_page: &mut OnPage<'_>,
) -> Result<()> {
    let frontier = claimed.dispatcher.frontier().checkpoint().clone();
    let mut unread = resumed(store.as_ref(), &frontier, walk).await?;
    claimed.pipeline.status.update(|status| {
        status.progress.walk.ranges = walk.ranges(&frontier).count();
        status.progress.walk.ranges_done = status.progress.walk.ranges - unread.len();
    });
    unread.reverse();
    let at_once = claimed
        .pipeline
        .settings
        .parallel
        .clamp(1, AT_ONCE_MAX)
        .min(claimed.pool.count() / 2)
        .max(1);
    let mut pages = FuturesUnordered::new();
    loop {
        while pages.len() < at_once
            && let Some((range, after)) = unread.pop()
        {
            pages.push(page(
                Arc::clone(store),
                claimed.pool.clone(),
                walk,
                range,
                after,
            ));
        }
        if pages.is_empty() {
            break;
        }
        claimed.dispatcher.advance();
        claimed.tick();
        let next = async { pages.next().await.transpose() };
        let (range, batch) = match claimed.event(next).await? {
            SessionWakeup::Ready(Some(page)) => page,
            SessionWakeup::Ready(None) | SessionWakeup::Poll => continue,
        };
        let upto = batch.upto().clone();
        claimed.pipeline.status.update(|status| {
            status.progress.walk.rows += batch.len() as u64;
            status.progress.walk.bytes += batch.bytes() as u64;
            status.progress.walk.ranges_done += usize::from(upto == Position::End);
        });
        failpoint::reach("snapshot-page");
        on_page(&batch)?;
        claimed.dispatcher.batch(batch)?;
        if upto != Position::End {
            pages.push(page(
                Arc::clone(store),
                claimed.pool.clone(),
                walk,
                range,
                upto,
            ));
        }
    }
    claimed.flush().await
}

fn page(
    store: Arc<dyn RowStore>,
    pool: BatchPool,
    walk: FullScanId,
    range: ScanRange,
    after: Position,
) -> BoxedFuture<'static, (ScanRange, ChangeBatch)> {
    Box::pin(async move {
        let mut batch = pool.take().await;
        batch.begin(
            &walk.range(&range.name),
            after.clone(),
            ChangePositionScheme::Key,
        );
        let scan = store.scan(&range, &after, batch, pool.batch_bytes());
        let batch = waiting("the source to return a page of rows", scan).await?;
        Ok((range, batch))
    })
}
