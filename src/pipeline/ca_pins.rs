//! What `run` and `drill` tell each other through a pipeline's folder: the authorities that the pipeline first saw, and
//! the time of the last drill that passed.

use std::sync::Arc;
use std::time::Instant;

use driftless_core::convert::ItemBodyEditor;
use driftless_core::model::TopicPartition;
use driftless_core::row_store::RowStore;
use driftless_core::telemetry::{names, timestamp_seconds};
use driftless_engine::engine_status::PipelinePhase;
use driftless_teleport::cluster_summary::{self, ClusterSummary};
use metrics::gauge;

use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::state_dir::StateDir;

pub(crate) fn known(local: &StateDir) -> Option<ClusterSummary> {
    local.state().first_authorities
}

pub(crate) fn save(local: &StateDir, contents: &ClusterSummary) {
    local.note(|state| state.first_authorities = Some(contents.clone()));
}

/// Call this when the replica may become another cluster on purpose.
pub(crate) fn forget(local: &StateDir) {
    local.note(|state| {
        state.first_authorities = None;
        state.authorities = None;
        state.drilled = None;
        state.failed_drills.clear();
        state.verified = None;
    });
}

/// Saves the pins of the replica in `store`, unless some are known or it holds no cluster yet.
pub(crate) async fn note(local: &StateDir, store: &dyn RowStore, bodies: &dyn ItemBodyEditor) {
    if known(local).is_none()
        && let Ok(contents) = cluster_summary::read_authorities(store, bodies).await
        && contents.refusals().is_empty()
    {
        save(local, &contents);
    }
}

/// Notes the pins of a cluster as soon as its replica is complete, and keeps the metric of its drills up to date.
pub(crate) fn watch(route: &OpenPipeline, status: LiveStatus) -> impl Future<Output = !> + use<> {
    let can_be_drilled = route.pipeline.is_standby() && route.sink.control.is_some();
    let local = route.local.clone();
    let store = Arc::clone(&route.whole_sink);
    let codecs = route.codecs.clone();
    let periods = route.timing.periods;
    let name = TopicPartition::pipeline(&route.pipeline.name).to_owned();
    async move {
        let Some([_, codec]) = codecs.filter(|_| can_be_drilled) else {
            return std::future::pending().await;
        };
        let mut next = Instant::now();
        loop {
            gauge!(names::LAST_DRILL, "pipeline" => name.clone())
                .set(timestamp_seconds(local.state().drilled));
            let status = status.get();
            if Instant::now() >= next
                && (status.progress.consistent || status.progress.phase == PipelinePhase::Passive)
            {
                note(&local, &*store, &*codec).await;
                next = Instant::now() + periods.tables;
            }
            tokio::time::sleep(periods.tick).await;
        }
    }
}
