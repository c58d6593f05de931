//! Refuses destinations that `replay` and `restore` must not write to. With `--force`, these commands may write to the
//! copy that a pipeline maintains. This module then marks that copy as overwritten.

use std::sync::Arc;

use driftless_core::endpoint::OpenedSink;
use driftless_core::error::Result;
use driftless_core::live_cluster_guard::LiveClusterGuard;
use driftless_core::model::{
    ChangeSelection, CheckpointMarker, DataLayout, JournalReplayRange, LaneCommit, OwnerId,
    PartitionId, PipelineId, PipelineRecord, Position, RowChange,
};
use driftless_core::page_reader;
use driftless_core::sink::Sink;
use driftless_engine::session_plan;
use driftless_engine::write_admission::{Overrides, WriteRefusal, admit};
use driftless_teleport::filter::{FilterDecision, ItemFilter, item_classes};

use super::HistoryWriteRun;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::sites::site_records::claims;

impl HistoryWriteRun<'_> {
    /// Fails if this command must not write to the destination. `begins` is false for a resumed run.
    ///
    /// # Errors
    /// Config, with the reason.
    pub(crate) async fn admit(
        &self,
        route: &OpenPipeline,
        covers: &JournalReplayRange,
        begins: bool,
    ) -> Result<()> {
        if let Some(database) = &route.sink.database {
            database.create().await?;
        }
        let mut facts = Vec::from_iter(
            is_source(route, covers)
                .await?
                .then_some(WriteRefusal::JournalSource),
        );
        let permissions = Overrides {
            force: self.force,
            ..Overrides::default()
        };
        if begins && facts.is_empty() && !permissions.overrides(&WriteRefusal::ForeignAuthorities) {
            facts.extend(self.contents(route).await?);
        }
        admit(&self.attempt(), facts, permissions)
    }

    /// Fails where a restore would before its first write. Creates nothing.
    pub(crate) async fn admit_dry_run(
        &self,
        route: &OpenPipeline,
        covers: &JournalReplayRange,
        begins: bool,
    ) -> Result<()> {
        if let Some(database) = &route.sink.database
            && !database.exists().await?
        {
            return Ok(());
        }

        self.admit(route, covers, begins).await?;
        self.refuse_live(route).await?;
        if begins
            && !self.may_hold_data
            && page_reader::any_row(&*route.whole_sink, |_| Ok(true)).await?
        {
            return Err(self
                .refusal("the destination is not empty; choose another one")
                .with_remedy("To write over it, add", "--force"));
        }
        Ok(())
    }

    /// Whether the destination is the journal's source, or the configured pipeline's replica.
    pub(crate) async fn is_source_or_replica(
        &self,
        route: &OpenPipeline,
        covers: &JournalReplayRange,
    ) -> Result<bool> {
        let own = route
            .sink
            .sink
            .inspect(&PipelineId::new(self.configured.name.as_str()))
            .await?;
        Ok(own.as_ref().is_some_and(follows) || is_source(route, covers).await?)
    }

    /// Fails if a cluster runs on the destination. Returns the guard that repeats this check during the run.
    ///
    /// # Errors
    /// Live, if a cluster runs there.
    pub(crate) async fn refuse_live(
        &self,
        route: &OpenPipeline,
    ) -> Result<Option<Arc<dyn LiveClusterGuard>>> {
        let guard = route.guard();
        // Heartbeats on the destination may be copies that the pipeline itself made.
        let own = route
            .sink
            .sink
            .inspect(&PipelineId::new(self.configured.name.as_str()))
            .await?;
        guard
            .before_claim(own.as_ref())
            .await
            .map_err(|error| error.during(self.attempt()))?;
        Ok(Some(Arc::new(guard)))
    }

    /// Returns a fact if the destination is the configured pipeline's copy, or holds another cluster.
    async fn contents(&self, route: &OpenPipeline) -> Result<Option<WriteRefusal>> {
        let own = route
            .sink
            .sink
            .inspect(&PipelineId::new(self.configured.name.as_str()))
            .await?;
        if own.as_ref().is_some_and(follows) {
            return Ok(Some(WriteRefusal::OwnReplica(self.configured.name.clone())));
        }
        if !route.is_cluster() {
            return Ok(None);
        }
        let filter = ItemFilter::new(&self.configured.rules)?;
        let mut scratch = Vec::new();
        let is_foreign = |row: RowChange<'_>| {
            let takes = matches!(
                filter.verdict_of_image(row.key, &mut scratch),
                Some(FilterDecision::Take)
            );
            Ok(item_classes::is_authority(row.key) && !(own.is_some() && takes))
        };
        Ok(page_reader::any_row(&*route.whole_sink, is_foreign)
            .await?
            .then_some(WriteRefusal::ForeignAuthorities))
    }

    /// Fails if the destination holds items that the current filters leave out. Call it before you restart an
    /// unfinished run with changed filters: the new run would not remove such items if the old run wrote them.
    ///
    /// # Errors
    /// Config, if there are such items.
    pub(crate) async fn refuse_leftovers(&self, sink: &OpenedSink) -> Result<()> {
        if self.configured.dst.layout() != DataLayout::Cluster {
            return Ok(());
        }
        let filter = ItemFilter::new(&self.configured.rules)?;
        let mut scratch = Vec::new();
        let is_left_out = |row: RowChange<'_>| {
            Ok(!matches!(
                filter.verdict_of_image(row.key, &mut scratch),
                Some(FilterDecision::Take)
            ))
        };
        if !page_reader::any_row(&*sink.store, is_left_out).await? {
            return Ok(());
        }
        Err(self.refusal(
            "the unfinished run used other filters, and the destination holds items that the current filters leave \
             out; empty the destination first, or set the old filters again and finish that run",
        ))
    }

    /// If the destination is the configured pipeline's copy, marks that copy as overwritten: its checkpoints no longer
    /// match its data. The next `run` of that pipeline then compares both sides.
    ///
    /// # Errors
    /// When the destination cannot be written.
    pub(crate) async fn mark_replica(&self, sink: &dyn Sink, owner: &OwnerId) -> Result<()> {
        let id = PipelineId::new(self.configured.name.as_str());
        let Some(record) = sink.inspect(&id).await?.filter(follows) else {
            return Ok(());
        };
        if record
            .lanes
            .iter()
            .all(|lane| lane.checkpoint.names(&CheckpointMarker::Replaced.id()))
        {
            return Ok(());
        }
        tracing::warn!(
            pipeline = %id,
            "writing the journal's data over this replica; the next `run` compares the replica with its source and \
             corrects the replica"
        );
        for claim in claims(&id, &record, owner) {
            let (known, mut writer) = sink.claim(&claim).await?;
            let upto = [(CheckpointMarker::Replaced.id(), Position::End)]
                .into_iter()
                .collect();
            let commit = LaneCommit {
                number: known.number + 1,
                changes: ChangeSelection::default(),
                forget: Vec::new(),
                upto,
            };
            writer.commit(Arc::new(commit)).await?;
        }
        Ok(())
    }
}

/// Returns whether a pipeline has begun to copy its source.
fn follows(record: &PipelineRecord) -> bool {
    session_plan::generation(&[record.frontier()]) > 0
}

/// Whether the destination has the identity of the journal's own source. So has a server that was restored from its
/// files.
async fn is_source(route: &OpenPipeline, covers: &JournalReplayRange) -> Result<bool> {
    let Some(place) = route.sink.inspector.identity().await? else {
        return Ok(false);
    };
    let is_there = |partition: &PartitionId| {
        partition
            .as_str()
            .strip_prefix(place.as_str())
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    Ok(covers.end.iter().any(|(partition, _)| is_there(partition)))
}
