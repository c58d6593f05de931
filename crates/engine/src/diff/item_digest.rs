//! Detects that a cluster has changed its backend since `clone` filled it. The next copy would undo that.
//!
//! The digest covers the whole stored item, with its revision, so it also shows an auth server that has only written
//! the same settings again. It leaves out items that expire, because they disappear by themselves.

use driftless_core::error::Result;
use driftless_core::model::{Checkpoint, CheckpointMarker, PartitionId};
use driftless_core::page_reader::each_row_within;
use twox_hash::XxHash64;

use crate::claimed_lanes::ClaimedLanes;
use crate::key_hash::key_hash;
use crate::pipeline::EnginePipeline;
use crate::write_admission::WriteRefusal;
use crate::{preflight, session_plan};

/// Returns the checkpoint entry with the digest of a finished copy, if auth servers could run on that copy.
pub(crate) async fn entry_of_copy(claimed: &mut ClaimedLanes<'_>) -> Result<Option<PartitionId>> {
    let pipeline = claimed.pipeline;
    let is_cluster = pipeline.damage_policy.identity_key().is_some() && pipeline.control.is_some();
    // A past state from a journal is written for a cluster to start on it.
    if !is_cluster || pipeline.source_identity.is_none() {
        return Ok(None);
    }
    claimed.flush().await?;
    let text = format!("{}{}", prefix(pipeline), digest(pipeline).await?);
    Ok(Some(CheckpointMarker::Cloned(&text).id()))
}

/// Fails if the sink's items no longer have the digest in `lanes`, unless the operator lets the copy undo that.
pub(crate) async fn refuse_changed_items(
    pipeline: &EnginePipeline,
    lanes: &[Checkpoint],
) -> Result<()> {
    let fact = WriteRefusal::UsedCopy("its items have changed since the last `clone`".to_owned());
    if pipeline.permissions().overrides(&fact) || session_plan::is_replaced(lanes) {
        return Ok(());
    }

    let prefix = prefix(pipeline);
    let mut digests = session_plan::digests(lanes).into_iter();
    let recorded = digests.find_map(|text| text.strip_prefix(&prefix));
    match recorded {
        Some(recorded) if recorded != digest(pipeline).await? => {
            pipeline.admit(preflight::UPDATE, fact)
        }
        _ => Ok(()),
    }
}

/// Returns what precedes the digest in its entry. Another scope shows other items, so its digest says nothing.
fn prefix(pipeline: &EnginePipeline) -> String {
    let scope = session_plan::hashed(&pipeline.settings.scope.extent);
    format!("items/{scope}/")
}

async fn digest(pipeline: &EnginePipeline) -> Result<String> {
    let mut sum = 0_u64;
    let read = each_row_within(&*pipeline.sink_store, pipeline.settings.memory, |row| {
        if !matches!(pipeline.converter.expires(row, true), Ok(true)) {
            sum = sum.wrapping_add(XxHash64::oneshot(key_hash("", row.key), row.body));
        }
    });
    read.await?;
    Ok(format!("{sum:016x}"))
}
