//! Spares a promotion the start of a pipeline, if the process that has just made way has left nothing to copy.
//!
//! The replica's checkpoint covers the source's head before and after the comparison, so nothing was written in between.
//! With any doubt the pipeline runs after all, and reports what is wrong.

use driftless_core::error::Result;
use driftless_core::live_cluster_guard::LiveClusterGuard as _;
use driftless_core::model::Checkpoint;
use driftless_engine::session_plan::SessionPlan;

use super::left_out_warning;
use crate::commands::promote::PromotionReceipt;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::pipeline_status::was_consistent;
use crate::pipeline::{brake_hold, progress_probe, verify};
use crate::pipeline_ownership;

/// Whether the replica has all of its source that it can hold. A cluster's state is also compared, and `receipt` says
/// what was left out.
///
/// Call it only if [the stream was quiet](super::source_activity::is_stream_quiet), which rules out sources with
/// inexact heads.
pub(super) async fn is_up_to_date(route: &OpenPipeline, receipt: &mut PromotionReceipt) -> bool {
    let silent = async {
        loop {
            tokio::time::sleep(route.timing.limits.answer).await;
            if progress_probe::head(route).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        proven = Box::pin(prove(route, receipt)) => proven.unwrap_or(false),
        () = silent => false,
    }
}

/// Whether nothing was written to the source since [`is_up_to_date`].
pub(super) async fn is_still_up_to_date(route: &OpenPipeline) -> bool {
    match progress_probe::inspect(route).await {
        Ok(Some(record)) => covers_head(route, &record.frontier())
            .await
            .unwrap_or(false),
        _ => false,
    }
}

async fn prove(route: &OpenPipeline, receipt: &mut PromotionReceipt) -> Result<bool> {
    let Some(record) = progress_probe::inspect(route).await? else {
        return Ok(false);
    };
    let frontier = record.frontier();
    let has_followed = pipeline_ownership::peek(&route.local).as_ref() == Some(&record.owner)
        && was_consistent(&frontier)
        && progress_probe::next_step(&record, route.extent_in(&record)) == SessionPlan::Follow;
    if !has_followed
        || !covers_head(route, &frontier).await?
        || brake_hold::pending(route).await?.is_some()
    {
        return Ok(false);
    }

    route.guard().before_claim(Some(&record)).await?;
    if route.pipeline.is_audit() {
        return Ok(true);
    }

    let comparison = verify::compare(route, 0).await?;
    driftless_core::failpoint::reach("promote-compared");
    let verified = &comparison.verified;
    let is_equal = verified.equal && covers_head(route, &frontier).await?;
    if is_equal {
        comparison.save(route);
        if let Some(warning) = left_out_warning(verified) {
            receipt.warn(warning);
        }
    }
    Ok(is_equal)
}

async fn covers_head(route: &OpenPipeline, frontier: &Checkpoint) -> Result<bool> {
    let head = progress_probe::head(route).await?;
    let is_lasting = head
        .iter()
        .all(|(partition, _)| !partition.is_volatile() && frontier.names(partition));
    Ok(!head.is_empty() && is_lasting && frontier.covers(&head))
}
