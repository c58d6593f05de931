//! Adds to the live site the audit events and the objects that had not reached it by the promotion.
//!
//! Older ones had reached it. If it lacks those now, a retention job has removed them, so they are not copied again.

use driftless_core::error::Result;
use driftless_core::model::UnixMicros;
use driftless_core::timing_settings::wall_clock;
use driftless_objects::object_sync_verdict::ObjectSyncMode;
use jiff::{SignedDuration, Timestamp};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::commands::promote::catch_up::{PromotionCatchUpGoal, wait_for_goal};
use crate::commands::promote::mark_primary::drop_slot;
use crate::config::{Config, LaneCount, ObjectPipelineConfig, PipelineConfig, SnapshotConfig};
use crate::objects::{OpenObjectPipeline, one_shot_commands};
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::{clone_once, pipeline_builder, progress_probe};
use crate::pipeline_ownership;
use crate::sites::site_records::release;
use crate::sites::write_guard::DestinationWritePermit;

/// LIMIT: how long before its arrival in a store an event or an object may be dated.
const BACKDATING: SignedDuration = SignedDuration::from_hours(1);

/// Returns the time before which everything had arrived. The replica was `complete` up to some time, which may be one of
/// the other direction if it is later than the `promotion`.
fn arrived_before(complete: Option<Timestamp>, promotion: Option<Timestamp>) -> Option<Timestamp> {
    complete?.min(promotion?).checked_sub(BACKDATING).ok()
}

/// Whether the live audit log still has the checkpoint of `pipeline`, which a promotion leaves there for [`fetch_events`].
pub(super) async fn has_checkpoint(config: &Config, pipeline: &PipelineConfig) -> Result<bool> {
    let route = OpenPipeline::open(config, pipeline)?;
    Ok(progress_probe::inspect(&route).await?.is_some())
}

/// Continues `pipeline` from its checkpoint to the end of the old log, and then removes its record and its slot. Reads
/// the whole log only if there is no checkpoint, or if the change stream no longer has it.
pub(super) async fn fetch_events(
    config: &Config,
    pipeline: &PipelineConfig,
    promotion: Option<Timestamp>,
    status: LiveStatus,
) -> Result<()> {
    let adding = PipelineConfig {
        snapshot: SnapshotConfig::Diff,
        force: true,
        prune: false,
        // Another number of lanes would begin a resync.
        lanes: LaneCount::Auto,
        ..pipeline.clone()
    };
    let mut route = OpenPipeline::open(config, &adding)?;
    // The log is append-only, so this changes nothing that the cluster has written.
    route.permit = DestinationWritePermit::Granted;
    route.keep_lanes().await?;
    let complete = route.local.complete().and_then(to_timestamp);
    if let Some(since) = arrived_before(complete, promotion) {
        route.scan_events_since(since.as_microsecond());
    }

    let owner = pipeline_ownership::identify(&route.local)?;
    let taking_over = config.taking_over();
    let new_work = |stop| {
        pipeline_builder::pipeline(&route, &taking_over, owner.clone(), status.clone(), stop)
    };

    let mut has_all = false;
    if progress_probe::inspect(&route).await?.is_some() {
        let stop = CancellationToken::new();
        let work = new_work(stop.clone());
        let (_no_repairs, mut repairs) = mpsc::channel(1);
        let goal = PromotionCatchUpGoal::Head(wall_clock());
        let arrived = wait_for_goal(&route, &status, &goal);
        let (_ran, arrived) =
            pipeline_builder::halt_on(arrived, &stop, work.run(&mut repairs)).await;
        has_all = matches!(arrived, Some(Ok(())));
    }
    if !has_all {
        release(&route.sink, &route.id, &owner, None).await?;
        status.reset();
        let copying = clone_once::once(new_work(CancellationToken::new()), &route);
        if let Err(error) = Box::pin(copying).await {
            tracing::warn!(%error, "audit events that only the old side has stay there");
        }
    }

    // The stream's connection ends with its route, and the slot is in use until then.
    drop(route);
    let route = OpenPipeline::open(config, &adding)?;
    if let Some(warning) = drop_slot(config, &route, false).await {
        tracing::warn!("{warning}");
    }
    release(&route.sink, &route.id, &owner, None).await
}

fn to_timestamp(time: UnixMicros) -> Option<Timestamp> {
    Timestamp::from_microsecond(time).ok()
}

/// Copies the missing objects; with the time of a `promotion`, only those that may have been late for it. None is ever
/// removed, so a failure loses nothing.
pub(super) async fn copy_objects(
    config: &Config,
    pipeline: &ObjectPipelineConfig,
    promotion: Option<Timestamp>,
    status: LiveStatus,
) {
    let ObjectPipelineConfig { src, dst, .. } = pipeline;
    let copied = async {
        let route = OpenObjectPipeline::open_with(config, pipeline, status)?;
        let known = route.local.state().listed;
        let complete = known.listed.filter(|_| known.left_out == 0);
        let mode = ObjectSyncMode {
            since: arrived_before(complete, promotion),
            ..ObjectSyncMode::COPY
        };
        one_shot_commands::copy_with(&route, mode).await
    };
    match Box::pin(copied).await {
        Ok(copied) => tracing::info!("copied {} objects from {src} to {dst}", copied.written),
        Err(error) => tracing::warn!(%error, "objects of {src} are missing in {dst}"),
    }
}
