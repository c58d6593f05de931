//! The keys of format 1, and how to read and remove them. Pure.
//!
//! | key | value |
//! |---|---|
//! | `stream/<name>` | the manifest |
//! | `base/<name>` | what the manifest's `start` is today |
//! | `lane/<name>/<division>/…` | as today. `division` counted the resets of the lanes |
//!
//! The lanes stay where they are, because the division becomes the `floor`. It is never above the epoch of a lane, and
//! the next reset raises it.

use driftless_core::error::Result;
use driftless_core::model::earlier_formats::{PROMOTION_MARK, control_text_of_mark};
use driftless_core::model::versioned_document::damaged;
use driftless_core::model::{PipelineId, PipelineRecord};
use etcd_client::proto::PbKeyValue;
use etcd_client::{DeleteOptions, TxnOp};
use serde_json::Value;

use crate::checkpoint_records::{PipelineRecordKeys, under};

/// Returns the key prefix of all manifests and promotion marks.
pub(crate) fn streams() -> Vec<u8> {
    under("stream/")
}

pub(crate) fn manifest_key(names: &PipelineRecordKeys) -> Vec<u8> {
    under(&format!("stream/{}", names.name))
}

pub(crate) fn base_key(names: &PipelineRecordKeys) -> Vec<u8> {
    under(&format!("base/{}", names.name))
}

/// Decodes a pipeline's record without its lanes.
pub(crate) fn read(manifest: &PbKeyValue, base: Option<&PbKeyValue>) -> Result<PipelineRecord> {
    let mut record = PipelineRecord::from_manifest(&manifest.value)?;
    record.floor = fields(manifest)?["division"].as_u64().ok_or_else(damaged)?;
    if let Some(base) = base {
        record.start = serde_json::from_slice(&base.value).map_err(|_| damaged())?;
        for lane in &mut record.lanes {
            lane.checkpoint = record.start.clone();
        }
    }
    Ok(record)
}

/// Returns the operations that remove a pipeline's keys, except those of its lanes.
pub(crate) fn remove(names: &PipelineRecordKeys) -> [TxnOp; 2] {
    [manifest_key(names), base_key(names)].map(|key| TxnOp::delete(key, None))
}

fn mark_names(prefix: &str) -> PipelineRecordKeys {
    PipelineRecordKeys::new(&PipelineId::new(format!("{PROMOTION_MARK}{prefix}")))
}

/// Returns the key of the promotion mark of the data under `prefix`. That for an empty prefix begins all others.
pub(crate) fn mark_key(prefix: &str) -> Vec<u8> {
    manifest_key(&mark_names(prefix))
}

/// Returns the prefix that a promotion mark is about, and the mark as the text of a control record.
pub(crate) fn read_mark(mark: &PbKeyValue) -> Result<(String, String)> {
    let record = PipelineRecord::from_manifest(&mark.value)?;
    Ok((record.target, control_text_of_mark(&record.scope.extent)))
}

/// Returns the operations that remove the promotion mark of the data under `prefix`.
pub(crate) fn remove_mark(prefix: &str) -> [TxnOp; 2] {
    let names = mark_names(prefix);
    [
        TxnOp::delete(manifest_key(&names), None),
        TxnOp::delete(names.lanes(), Some(DeleteOptions::new().with_prefix())),
    ]
}

fn fields(manifest: &PbKeyValue) -> Result<Value> {
    serde_json::from_slice(&manifest.value).map_err(|_| damaged())
}
