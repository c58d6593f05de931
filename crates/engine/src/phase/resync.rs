//! Compares both stores from end to end, and writes the differences into the sink. Used for a resync after a gap, and
//! for a repair on request.
//!
//! While the tail runs, a row that was read for the comparison may be outdated before it is written. A *window* tracks
//! the keys that the tail changes meanwhile, so that such a row never overwrites a newer change. See
//! [`crate::flow::changed_key_window`].
//!
//! A *walk* reads one store from end to end. The checkpoint records the walks of a resync (`!snapshot/<n>` over the
//! source, then `!sweep/<n>` over the sink). So after a crash the walks continue, and no delete is lost. A repair is
//! not recorded: after a crash, the operator must request it again.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::failpoint;
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, Checkpoint, FullScanId, PartitionId, Position,
    SourceTable,
};
use driftless_core::row_store::{RowStore, ScanRange};

use crate::claimed_lanes::ClaimedLanes;
use crate::diff::comparison_counts::ComparisonCounts;
use crate::diff::key_lookup::KeyLookup;
use crate::diff::key_set_digest::KeySetDigest;
use crate::diff::row_comparison::{self, RowDifference};
use crate::engine_status::ScanProgress;
use crate::flow::changed_key_window::ChangedKeyWindow;
use crate::flow::resync_handoff::ResyncHandoff;
use crate::lane::append_only_filter::AppendOnlyFilter;
use crate::pipeline::EnginePipeline;
use crate::preflight;

/// LIMIT: pages to read in one window. A larger value keeps the window open longer, so more rows change meanwhile, and
/// a crash repeats more work. A smaller value needs more requests for the source's head, up to one per window.
/// Some sources take seconds to answer such a request.
const PAGES: usize = 64;

/// A function that is called for each page of the source.
pub(crate) type OnPage<'a> = dyn FnMut(&ChangeBatch) -> Result<()> + Send + 'a;

/// The store that a walk scans.
enum ScannedSide<'l, 'f> {
    /// The source, with a function to call for each page.
    Source(&'l mut OnPage<'f>),
    Sink,
}

/// Compares both stores and writes the differences.
pub(crate) struct ResyncComparer<'a> {
    pub(crate) pipeline: &'a EnginePipeline,
    pub(crate) handoff: &'a ResyncHandoff,
    pub(crate) pool: BatchPool,
    /// The store to read the source's rows from, or a frozen view of it.
    pub(crate) source: Arc<dyn RowStore>,
    /// Whether the tail runs at the same time, so that each row must go through a window.
    pub(crate) live: bool,
    /// Whether to keep rows that only the sink has, because another program may own them.
    pub(crate) keep_extra: bool,
    pub(crate) tally: ComparisonCounts,
    /// Digest of the keys that both the sink and the source have.
    pub(crate) common: KeySetDigest,
}

/// Ranges of a store, each with the position from which to read it.
pub(super) type PendingRanges = Vec<(ScanRange, Position)>;

impl<'a> ResyncComparer<'a> {
    /// Creates a comparer for a session that follows the source.
    pub(crate) fn new(claimed: &ClaimedLanes<'a>, handoff: &'a ResyncHandoff) -> Self {
        Self {
            pipeline: claimed.pipeline,
            handoff,
            pool: claimed.pool.clone(),
            source: Arc::clone(&claimed.pipeline.source_store),
            live: true,
            keep_extra: claimed.foreign && !claimed.pipeline.settings.permissions.prune,
            tally: ComparisonCounts::default(),
            common: KeySetDigest::default(),
        }
    }

    /// Runs the walks of a resync, from their positions in the checkpoint.
    pub(crate) async fn resync(
        mut self,
        generation: u64,
        checkpoint: Checkpoint,
    ) -> Result<ComparisonCounts> {
        let snapshot = FullScanId::Snapshot(generation);
        if *checkpoint.get(&snapshot.id()) != Position::End {
            let ranges = resumed(self.source.as_ref(), &checkpoint, snapshot).await?;
            self.walk_source(Some(snapshot), ranges, &mut |_| Ok(()))
                .await?;
            self.finish(snapshot, &checkpoint).await?;
        }
        let sweep = FullScanId::Sweep(generation);
        let sink = self.pipeline.sink_store.as_ref();
        let mut ranges = resumed(sink, &checkpoint, sweep).await?;
        if sweep.ranges(&checkpoint).next().is_none() {
            ranges = swept_ranges(self.pipeline).await?;
            let entries = ranges
                .iter()
                .map(|(range, _)| (sweep.range(&range.name), Position::Start));
            self.handoff
                .edit_checkpoint(Vec::new(), entries.collect())
                .await?;
        }
        self.walk_sink(Some(sweep), ranges).await?;
        // A first copy may find events of another origin, as in a failback.
        let is_seeded = self.keep_extra || self.pipeline.settings.permissions.starts_with_diff;
        if generation > 1 || !is_seeded {
            self.report_missing_events().await?;
        }
        self.finish(sweep, &checkpoint).await?;
        Ok(self.tally)
    }

    /// Compares everything but the stale tables once, and writes the differences. Returns when they are durable.
    pub(crate) async fn repair(self) -> Result<ComparisonCounts> {
        let stale = self.pipeline.status.get().stale_tables;
        self.repair_tables(|table| !stale.contains_key(&table.name))
            .await
    }

    /// The same for the tables that `is_chosen` accepts.
    pub(crate) async fn repair_tables(
        mut self,
        is_chosen: impl Fn(&SourceTable) -> bool,
    ) -> Result<ComparisonCounts> {
        preflight::refuse_untrusted_source(self.pipeline).await?;
        // Remove extra rows first: they may have unique values that rows of the source need.
        let mut ranges = swept_ranges(self.pipeline).await?;
        ranges.retain(|(range, _)| is_chosen(&range.table));
        self.walk_sink(None, ranges).await?;
        let mut ranges = all_ranges(self.source.as_ref()).await?;
        ranges.retain(|(range, _)| is_chosen(&range.table));
        self.walk_source(None, ranges, &mut |_| Ok(())).await?;
        self.report_missing_events().await?;
        // The operator will look at the sink next, so everything must be durable before the answer.
        self.handoff.edit_checkpoint(Vec::new(), Vec::new()).await?;
        Ok(self.tally)
    }

    /// Takes the place of the walk over the sink, if that is an append-only log.
    async fn report_missing_events(&self) -> Result<()> {
        let Some(filter) = AppendOnlyFilter::of(self.pipeline) else {
            return Ok(());
        };
        Box::pin(filter.report_missing(&*self.source, self.pipeline.clock.agreed().earliest)).await
    }

    /// Walks over the source and writes the rows that the sink lacks or has with other contents. If `id` is given, the
    /// checkpoint records the walk under this name.
    pub(crate) async fn walk_source(
        &mut self,
        id: Option<FullScanId>,
        ranges: PendingRanges,
        on_page: &mut OnPage<'_>,
    ) -> Result<()> {
        self.reset_progress(ranges.len());
        for (range, after) in ranges {
            let walked = self
                .walk_range(
                    id,
                    &range,
                    &range.table,
                    after,
                    &mut ScannedSide::Source(&mut *on_page),
                )
                .await;
            walked.map_err(|error| error.in_tables([&range.table.name]))?;
        }
        Ok(())
    }

    /// Does both walks, one table after the other. So a frozen view must be able to show a table only for as long as
    /// that table takes, and those before it.
    pub(crate) async fn walk_both(
        &mut self,
        mut sink_ranges: PendingRanges,
        on_page: &mut OnPage<'_>,
    ) -> Result<()> {
        let source_ranges = all_ranges(self.source.as_ref()).await?;
        self.reset_progress(source_ranges.len() + sink_ranges.len());
        for ranges in source_ranges.chunk_by(|(one, _), (next, _)| one.table == next.table) {
            let table = &ranges[0].0.table;
            let blame = |error: Error| error.in_tables([&table.name]);
            for (range, after) in ranges {
                let mut scanned = ScannedSide::Source(&mut *on_page);
                let walk = self.walk_range(None, range, table, after.clone(), &mut scanned);
                walk.await.map_err(blame)?;
            }
            let own: PendingRanges = sink_ranges
                .extract_if(.., |(range, _)| range.table.name == table.name)
                .collect();
            for (range, after) in own {
                let mut scanned = ScannedSide::Sink;
                let walk = self.walk_range(None, &range, table, after, &mut scanned);
                walk.await.map_err(blame)?;
            }
        }
        if sink_ranges.is_empty() {
            return Ok(());
        }
        // A source may have no range for a table without rows.
        self.walk_sink(None, sink_ranges).await
    }

    /// Walks over the sink and removes the rows that the source lacks. If `id` is given, the checkpoint records the
    /// walk under this name.
    pub(crate) async fn walk_sink(
        &mut self,
        id: Option<FullScanId>,
        ranges: PendingRanges,
    ) -> Result<()> {
        let tables: HashMap<_, _> = self
            .source
            .tables()
            .await?
            .into_iter()
            .map(|table| (table.name.clone(), table))
            .collect();
        self.reset_progress(ranges.len());
        for (range, after) in ranges {
            // Skip tables outside the stream's scope.
            let Some(table) = tables.get(&range.table.name) else {
                continue;
            };
            let walked = self
                .walk_range(id, &range, table, after, &mut ScannedSide::Sink)
                .await;
            walked.map_err(|error| error.in_tables([&table.name]))?;
        }
        Ok(())
    }

    /// Compares `range` from the position `after` to its end, up to [`PAGES`] pages at a time. After each step, writes
    /// the differences. If `walk` is given, also records the position in the checkpoint.
    async fn walk_range(
        &mut self,
        walk: Option<FullScanId>,
        range: &ScanRange,
        table: &Arc<SourceTable>,
        mut after: Position,
        scanned: &mut ScannedSide<'_, '_>,
    ) -> Result<()> {
        while after != Position::End {
            self.open(ChangedKeyWindow::default()).await?;
            let mut rows = self.repair_batch().await;
            for _ in 0..PAGES {
                after = match scanned {
                    ScannedSide::Source(on_page) => {
                        self.source_page(range, &after, &mut rows, &mut **on_page)
                            .await?
                    }
                    ScannedSide::Sink => self.sink_page(range, table, &after, &mut rows).await?,
                };
                // Another page may not fit into a batch that is more than half full.
                if after == Position::End || rows.bytes() > self.pool.batch_bytes() / 2 {
                    break;
                }
            }
            self.write(rows, table).await?;
            if let Some(walk) = walk {
                self.handoff
                    .edit_checkpoint(Vec::new(), vec![(walk.range(&range.name), after.clone())])
                    .await?;
            }
        }
        self.pipeline
            .status
            .update(|status| status.progress.walk.ranges_done += 1);
        Ok(())
    }

    /// Resets the progress in the status, for a new walk with this number of ranges.
    fn reset_progress(&self, ranges: usize) {
        self.pipeline.status.update(|status| {
            status.progress.walk = ScanProgress {
                ranges,
                ..ScanProgress::default()
            }
        });
    }

    /// Reads the page of the source after the position `after`, and adds the rows that the sink needs to `rows`.
    /// Returns the end of the page.
    async fn source_page(
        &mut self,
        range: &ScanRange,
        after: &Position,
        rows: &mut ChangeBatch,
        on_page: &mut OnPage<'_>,
    ) -> Result<Position> {
        let page = self.scan(self.source.as_ref(), range, after).await?;
        let sink = self.pipeline.sink_store.as_ref();
        let converter = self.pipeline.converter.as_ref();
        let mut others =
            KeyLookup::new(sink, &range.table, page.rows().map(|row| row.key).collect());
        let mut found = Vec::new();
        let mut protected = HashSet::new();
        while let Some((asked, held)) = others.next().await? {
            let differences = row_comparison::to_resync(
                &page,
                &asked,
                &held,
                converter,
                self.pipeline.clock.agreed().expired_until,
            )?;
            if let Some(keep) = &self.pipeline.replaced {
                let there = row_comparison::by_key(&held);
                let replaced = differences
                    .iter()
                    .filter_map(|(index, _)| there.get(page.row(*index).key).copied());
                keep.keep(&held, &replaced.collect::<Vec<_>>(), Some(&page))?;
            }
            if let Some(log) = &self.pipeline.append_only {
                let there = row_comparison::by_key(&held);
                let now = self.pipeline.clock.agreed().earliest;
                let is_protected = |index: &usize| {
                    there
                        .get(page.key(*index))
                        .is_some_and(|at| log.protects(&range.table, held.row(*at), now))
                };
                protected.extend(
                    differences
                        .iter()
                        .map(|(index, _)| *index)
                        .filter(is_protected),
                );
            }
            found.extend(differences);
        }
        self.tally.compared += page.len() as u64;
        on_page(&page)?;
        let table = rows.table(&range.table);
        for (index, difference) in found {
            let row = page.row(index);
            let (count, op, body) = match difference {
                RowDifference::Missing => (&mut self.tally.missing, ChangeOp::Put, row.body),
                RowDifference::Different => (&mut self.tally.different, ChangeOp::Put, row.body),
                RowDifference::Extra => (&mut self.tally.extra, ChangeOp::Delete, &[][..]),
            };
            // A protected event is not repaired: its lane refuses the change, and raises the alarm.
            *count += u64::from(!protected.contains(&index));
            rows.push(op, false, table, row.key, body, row.at);
        }
        Ok(page.upto().clone())
    }

    /// Reads the page of the sink after the position `after`, and adds the removal of each extra row to `rows`. Returns
    /// the end of the page.
    async fn sink_page(
        &mut self,
        range: &ScanRange,
        table: &Arc<SourceTable>,
        after: &Position,
        rows: &mut ChangeBatch,
    ) -> Result<Position> {
        let page = self
            .scan(self.pipeline.sink_store.as_ref(), range, after)
            .await?;
        let converter = self.pipeline.converter.as_ref();
        let mut others = KeyLookup::new(
            self.source.as_ref(),
            table,
            page.rows().map(|row| row.key).collect(),
        );
        let mut found = Vec::new();
        while let Some((asked, held)) = others.next().await? {
            found.extend(row_comparison::extras(
                &page,
                &asked,
                &held,
                converter,
                self.pipeline.clock.agreed().expired_until,
            )?);
        }
        self.common.add(&page, converter, true)?;
        for (index, _) in &found {
            self.common.remove(page.row(*index), converter, true)?;
        }
        let unexpired: Vec<_> = found
            .iter()
            .filter(|(_, expired)| !expired)
            .map(|(index, _)| *index)
            .collect();
        self.tally.extra += unexpired.len() as u64;
        if self.keep_extra {
            self.tally.kept += unexpired.len() as u64;
        } else {
            if let Some(keep) = &self.pipeline.replaced {
                keep.keep(&page, &unexpired, None)?;
            }
            let number = rows.table(table);
            for (index, _) in found {
                rows.push(ChangeOp::Delete, false, number, page.row(index).key, &[], 0);
            }
        }
        Ok(page.upto().clone())
    }

    /// Closes the window and writes `rows`. Skips each row that the tail has overwritten or deleted since the window
    /// opened. If the tail has only patched a row, rereads that row in a new window and tries again.
    async fn write(&self, mut rows: ChangeBatch, table: &Arc<SourceTable>) -> Result<()> {
        while !rows.is_empty() {
            let keys: Vec<Vec<u8>> = rows.rows().map(|row| row.key.to_vec()).collect();
            let until = if self.live {
                self.pipeline.source.head().await?
            } else {
                Checkpoint::default()
            };
            let again = self.handoff.write(until, rows).await?;
            rows = self.repair_batch().await;
            if again.is_empty() {
                break;
            }
            let keys: Vec<&[u8]> = again
                .iter()
                .map(|&index| keys[index as usize].as_slice())
                .collect();
            self.open(ChangedKeyWindow::watching(
                &table.name,
                keys.iter().copied(),
            ))
            .await?;
            let images = self
                .source
                .get(table, &keys, ChangeBatch::unpooled())
                .await?;
            let images_by_key = row_comparison::by_key(&images);
            let number = rows.table(table);
            for key in keys {
                match images_by_key.get(key) {
                    Some(&image) => {
                        rows.push(ChangeOp::Put, false, number, key, images.row(image).body, 0)
                    }
                    None => rows.push(ChangeOp::Delete, false, number, key, &[], 0),
                }
            }
        }
        Ok(())
    }

    /// Opens a window. Then waits until reads from the source include every change that the lanes already have.
    async fn open(&self, window: ChangedKeyWindow) -> Result<()> {
        if self.live {
            self.handoff.open(window).await?;
            self.source.visible().await?;
        }
        Ok(())
    }

    async fn scan(
        &self,
        store: &dyn RowStore,
        range: &ScanRange,
        after: &Position,
    ) -> Result<ChangeBatch> {
        let mut page = ChangeBatch::unpooled();
        page.begin(
            &PartitionId::new("!repair"),
            after.clone(),
            ChangePositionScheme::Key,
        );
        let page = store
            .scan(range, after, page, self.pool.batch_bytes() / 2)
            .await?;
        failpoint::reach("resync-page");
        self.pipeline.status.update(|status| {
            status.progress.walk.rows += page.len() as u64;
            status.progress.walk.bytes += page.bytes() as u64;
        });
        Ok(page)
    }

    async fn repair_batch(&self) -> ChangeBatch {
        let mut rows = self.pool.take().await;
        rows.begin(
            &PartitionId::new("!repair"),
            Position::Start,
            ChangePositionScheme::Ordinal,
        );
        rows
    }

    async fn finish(&self, walk: FullScanId, checkpoint: &Checkpoint) -> Result<()> {
        let names = walk
            .ranges(checkpoint)
            .map(|(name, _)| walk.range(name))
            .collect();
        self.handoff
            .edit_checkpoint(names, vec![(walk.id(), Position::End)])
            .await
    }
}

/// Returns all ranges of a store, from their beginning.
pub(crate) async fn all_ranges(store: &dyn RowStore) -> Result<PendingRanges> {
    Ok(store
        .ranges(1)
        .await?
        .into_iter()
        .map(|range| (range, Position::Start))
        .collect())
}

/// Returns the unfinished ranges of a walk, with their positions in the checkpoint.
pub(crate) async fn resumed(
    store: &dyn RowStore,
    checkpoint: &Checkpoint,
    walk: FullScanId,
) -> Result<PendingRanges> {
    let mut ranges = Vec::new();
    for (name, position) in walk.ranges(checkpoint) {
        if *position == Position::End {
            continue;
        }
        match store.range(name).await {
            Ok(range) => ranges.push((range, position.clone())),
            // The store lists its tables, so it has lost the one of this range.
            Err(error) if error.kind() == ErrorKind::Refused && store.tables().await.is_ok() => {
                // A clone that resumes compares all tables afterwards. Any other walk must begin again.
                if !matches!(walk, FullScanId::Clone(_)) {
                    return Err(Error::position_lost(format!("{error}; a resync follows")));
                }
            }
            Err(error) => return Err(error),
        }
    }
    Ok(ranges)
}

/// Returns the ranges of the sink in which to look for extra rows, each from its start.
pub(crate) async fn swept_ranges(pipeline: &EnginePipeline) -> Result<PendingRanges> {
    let ranges = pipeline
        .settings
        .mode
        .swept_ranges(&*pipeline.sink_store, 1)
        .await?;
    Ok(ranges
        .into_iter()
        .map(|range| (range, Position::Start))
        .collect())
}
