//! The first half of `replay --test-cluster`: gives a test cluster the state at which the replay begins.
//!
//! Every refusal comes before the first write. This half is short and may be repeated, so it never resumes.

use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangeSelection, Checkpoint, JournalReplayRange, LaneClaim, LaneCommit,
};
use driftless_core::page_reader::each_row;
use driftless_core::telemetry::wait_registry::waiting;
use driftless_engine::write_admission::{Overrides, WriteRefusal, admit};
use driftless_journal::JournalReader;
use driftless_journal::pitr::SnapshotStore;
use driftless_teleport::test_cluster_check::TestClusterComparison;
use tokio_util::sync::CancellationToken;

use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pitr::history_writer::HistoryWriteRun;
use crate::pitr::journal_inspection::HistoryBound;
use crate::pitr::restore;

impl HistoryWriteRun<'_> {
    /// Returns the range of an unfinished run, if it has the same request and the same filters.
    pub(crate) async fn resumable(&self, request: &str) -> Result<Option<JournalReplayRange>> {
        let record = self
            .config
            .open_sink(self.configured)?
            .sink
            .inspect(&self.id)
            .await?;
        let covers = record
            .filter(|record| record.scope.extent == self.filter())
            .and_then(|record| record.scope.history);
        Ok(covers
            .map(|covers| *covers)
            .filter(|covers| covers.request == request))
    }

    /// Restores the state at `at` beside the test cluster's own items. Returns false if told to stop before the end.
    ///
    /// # Errors
    /// Config, if the destination is no test cluster, or if a `field` matches nothing. Those of a restore.
    pub(crate) async fn fill_test_cluster(
        &self,
        at: &HistoryBound,
        stop: CancellationToken,
    ) -> Result<bool> {
        let covers = restore::find(self, at, format!("restore --at {at}")).await?;
        let restore::PreparedRestore {
            pages,
            past,
            route,
            needs,
            ..
        } = restore::open(self, &covers).await?;
        let comparison = self.compare(&route, &pages).await?;
        let is_production =
            comparison.is_same_cluster() || self.is_source_or_replica(&route, &covers).await?;
        admit(
            &self.attempt(),
            is_production.then_some(WriteRefusal::NoTestCluster),
            Overrides::default(),
        )?;
        let leftovers = comparison.leftovers().map_err(|why| self.refusal(why))?;
        self.refuse_live(&route).await?;
        self.reset(&route, &leftovers).await?;
        let filling = Box::pin(self.run(
            route,
            &past,
            needs,
            LiveStatus::new(&self.configured.name),
            stop,
        ));
        waiting("the test cluster to take the first state", filling).await
    }

    async fn compare(
        &self,
        route: &OpenPipeline,
        snapshot: &SnapshotStore,
    ) -> Result<TestClusterComparison> {
        let [of_source, of_sink] = route.codecs()?.clone();
        let mut comparison = TestClusterComparison::new(&self.configured.rules)?;
        each_row(&*route.whole_sink, |row| {
            comparison.destination(row, &*of_sink)
        })
        .await?;
        each_row(snapshot, |row| comparison.snapshot(row, &*of_source)).await?;
        let changes = move |found: &mut TestClusterComparison, batch: &ChangeBatch| {
            batch.rows().for_each(|row| found.change(row, &*of_source))
        };
        let (comparison, unread) = self
            .log
            .clone()
            .fold(JournalReader::at_beginning, |_| true, comparison, changes)
            .await?;
        if let Some(error) = unread {
            tracing::warn!(%error, "cannot read the whole history; items of an earlier replay may stay");
        }
        Ok(comparison)
    }

    /// Abandons an unfinished replay, and deletes `keys` from the destination.
    async fn reset(&self, route: &OpenPipeline, keys: &[Vec<u8>]) -> Result<()> {
        let ownership = self.own()?;
        let sink = &route.sink.sink;
        let forget = async || match sink.inspect(&self.id).await? {
            Some(record) => sink.forget(&self.id, &record).await,
            None => Ok(()),
        };
        forget().await?;
        if keys.is_empty() {
            return Ok(());
        }
        let pipeline = self.id.clone();
        let owner = ownership.owner().clone();
        let scope = route.scope.clone();
        let claim = LaneClaim {
            pipeline,
            lane: 0,
            owner,
            scope,
            seen_epoch: None,
            seen_commit: None,
            foreign: true,
        };
        let (lane, mut writer) = sink.claim(&claim).await?;
        for (number, keys) in (lane.number + 1..).zip(keys.chunks(sink.limits().changes)) {
            let mut rows = ChangeBatch::unpooled();
            let table = rows.table(&Arc::default());
            keys.iter()
                .for_each(|key| rows.push(ChangeOp::Delete, false, table, key, b"", 0));
            let changes = ChangeSelection::of(&Arc::new(rows));
            writer
                .commit(Arc::new(LaneCommit {
                    number,
                    changes,
                    forget: Vec::new(),
                    upto: Checkpoint::default(),
                }))
                .await?;
        }
        drop(writer);
        forget().await
    }
}
