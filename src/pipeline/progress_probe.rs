//! Asks the sides of a pipeline how far it is, and who runs it. Claims nothing and changes nothing.

use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, CheckpointMarker, FullScanId, PipelineRecord, Position};
use driftless_engine::session_plan::{self, SessionPlan};

use crate::pipeline::control_socket::{self, LocalProcessState};
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::pipeline_status::PipelineState;
use crate::pipeline_ownership;

/// How often to poll the pipeline's record.
const POLL: Duration = Duration::from_millis(250);

pub(crate) async fn head(route: &OpenPipeline) -> Result<Checkpoint> {
    in_time(route, route.source.source.head()).await
}

pub(crate) async fn in_time<T>(
    route: &OpenPipeline,
    request: impl Future<Output = Result<T>>,
) -> Result<T> {
    answer_within(route.timing.limits.answer, request).await
}

/// Awaits a `request`. It is a transient error if that takes longer than `limit`.
pub(crate) async fn answer_within<T>(
    limit: Duration,
    request: impl Future<Output = Result<T>>,
) -> Result<T> {
    let silent = |_| Error::transient(format!("no answer within {} s", limit.as_secs_f64()));
    tokio::time::timeout(limit, request).await.map_err(silent)?
}

/// Returns whether a process runs the pipeline, on this machine or another.
///
/// # Errors
/// When the destination does not answer.
pub(crate) async fn is_running(route: &OpenPipeline) -> Result<bool> {
    if let Ok(LocalProcessState::Answers(view)) =
        control_socket::status(&route.local, route.timing.limits.status).await
        && !matches!(view.state, PipelineState::Passive | PipelineState::Stopped)
    {
        return Ok(true);
    }
    ObservedPipelineRecord::read(route)
        .await?
        .is_run_elsewhere(route, route.timing.limits.long_owner_watch())
        .await
}

/// The destination's record of the pipeline, if it has one, and when it was read.
pub(crate) struct ObservedPipelineRecord {
    pub(crate) record: Option<PipelineRecord>,
    at: Instant,
}

impl ObservedPipelineRecord {
    pub(crate) async fn read(route: &OpenPipeline) -> Result<Self> {
        Ok(Self {
            record: inspect(route).await?,
            at: Instant::now(),
        })
    }

    /// Returns the record, unless this machine is its owner.
    pub(crate) fn of_other_owner(&self, route: &OpenPipeline) -> Option<&PipelineRecord> {
        let ours = pipeline_ownership::peek(&route.local);
        self.record
            .as_ref()
            .filter(|record| ours.as_ref() != Some(&record.owner))
    }

    /// Returns whether a process on another machine runs the pipeline, by watching the record for changes until `watch`
    /// after it was read. So a wait for a silent source in between counts. To detect a process on this machine, ask its
    /// control socket first.
    pub(crate) async fn is_run_elsewhere(
        &self,
        route: &OpenPipeline,
        watch: Duration,
    ) -> Result<bool> {
        let Some(record) = self.of_other_owner(route) else {
            return Ok(false);
        };
        loop {
            let is_last = self.at.elapsed() >= watch;
            let has_changed = inspect(route)
                .await?
                .is_some_and(|later| later.activity() != record.activity());
            if has_changed || is_last {
                return Ok(has_changed);
            }
            tokio::time::sleep(POLL).await;
        }
    }
}

/// Reads the destination's record of the pipeline, or returns `None` if there is none.
pub(crate) async fn inspect(route: &OpenPipeline) -> Result<Option<PipelineRecord>> {
    route.sink.sink.inspect(&route.id).await
}

pub(crate) fn next_step(record: &PipelineRecord, extent: &str) -> SessionPlan {
    let lanes: Vec<Checkpoint> = record
        .lanes
        .iter()
        .map(|lane| lane.checkpoint.clone())
        .collect();
    session_plan::plan(&lanes, extent, false, record.foreign)
}

/// Whether a replica that was complete is in the resync with which a source without a log begins, as after each restart.
pub(crate) fn resyncs_after_restart(record: &PipelineRecord) -> bool {
    let frontier = record.frontier();
    frontier
        .iter()
        .any(|(partition, _)| partition.is_volatile())
        && frontier.names(&CheckpointMarker::Loaded.id())
        && session_plan::generation(&record.checkpoints()) > 1
}

/// Whether a `failback` has claimed the old primary, and has not made it a complete replica yet.
pub(crate) fn is_rejoining(route: &OpenPipeline, record: &PipelineRecord) -> bool {
    let lanes = record.checkpoints();
    route.pipeline.direction.is_seeded
        && session_plan::generation(&lanes) <= 1
        && !session_plan::was_consistent(&lanes)
        && !is_copied_once(record)
}

/// Whether `clone` has finished this copy, and no process has followed the source since.
pub(crate) fn is_copied_once(record: &PipelineRecord) -> bool {
    let frontier = record.frontier();
    *frontier
        .get(&FullScanId::Clone(session_plan::newest_clone(std::slice::from_ref(&frontier))).id())
        == Position::End
}
