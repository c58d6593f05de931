//! The items of format 1 in a checkpoint table. Pure.
//!
//! | `Record` | what it holds |
//! |---|---|
//! | `stream` | the fields of the manifest, as attributes |
//! | `base/<division>/<slot>` | what the manifest's `start` is today. It also counts for a claimed lane that lacks the slot |
//!
//! The other items are today's. The table's partition key is named `Stream`, and no key can be renamed. So a table of
//! this format keeps that name, and its client learns which one it has.

use aws_sdk_dynamodb::types::AttributeValue;
use driftless_core::error::Result;
use driftless_core::model::earlier_formats::{PROMOTION_MARK, control_text_of_mark};
use driftless_core::model::{Checkpoint, PipelineRecord};
use serde_json::json;

use crate::checkpoint_records::{number, text};
use crate::row_body::ItemAttributes;

/// The name of the checkpoint table's partition key.
pub(crate) const PARTITION_KEY: &str = "Stream";
/// The sort key of a manifest, and of a promotion mark.
pub(crate) const MAIN: &str = "stream";

/// What the next claim of a pipeline of this format must store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Format1Migration {
    /// The slots that claimed lanes take from `base`: the sort key that each gets, and its positions.
    pub inherited: Vec<(String, Checkpoint)>,
}

/// Decodes the item of a manifest.
pub(crate) fn manifest(item: &ItemAttributes) -> Result<PipelineRecord> {
    let manifest = json!({
        "format": number(item, "Format")?,
        "owner": text(item, "Owner")?,
        "layout": text(item, "Layout")?,
        "extent": text(item, "Extent")?,
        "lanes": number(item, "Lanes")?,
        "foreign": item.get("Foreign") == Some(&AttributeValue::Bool(true)),
        "target": text(item, "Table")?,
        "floor": number(item, "Floor")?,
    });
    PipelineRecord::from_manifest(manifest.to_string().as_bytes())
}

/// Returns the partition key of the promotion mark of `table`.
pub(crate) fn mark_name(table: &str) -> String {
    format!("{PROMOTION_MARK}{table}")
}

/// Returns the item of a promotion mark as the text of a control record.
pub(crate) fn read_mark(item: &ItemAttributes) -> Result<String> {
    Ok(control_text_of_mark(&text(item, "Extent")?))
}
