//! Reads a topic that was written in format 1. Pure.
//!
//! Its records have no seal, and no epoch, which counts as 0. They stay in the topic, and newer ones follow them. The
//! next claim stores the capture's state in today's format.

use driftless_core::error::Result;
use driftless_core::model::PipelineRecord;
use driftless_core::model::earlier_formats::convert_layout;
use driftless_core::model::versioned_document::{self, damaged};
use serde_json::{Value, json};

use crate::capture_state::{self, RecordSequenceNumber};

/// Whether a record of the state topic, which had no header then, has this format.
pub(crate) fn is_state_record(key: &str, value: &[u8]) -> bool {
    if key == capture_state::STATE {
        versioned_document::format_of(value).is_ok_and(|format| format == 1)
    } else {
        key.starts_with(capture_state::TABLE) && capture_state::decode_table(value).is_ok()
    }
}

/// Returns the capture's state as today's JSON.
///
/// # Errors
/// Corrupt, if it is damaged.
pub(crate) fn convert_state(bytes: &[u8]) -> Result<String> {
    let mut state: serde_json::Map<String, Value> =
        serde_json::from_slice(bytes).map_err(|_| damaged())?;
    state.remove("format");
    if let Some(Value::String(contents)) = state.get_mut("contents") {
        *contents = convert_layout(contents);
    }
    if let Some(Value::Array(ends)) = state.get_mut("ends") {
        for end in ends {
            let serial = json!({"epoch": 0, "sequence": end["sequence"]});
            *end = json!({"serial": serial, "offset": end["offset"]});
        }
    }

    if let Some(mut stream) = state.remove("stream").filter(Value::is_object) {
        stream["format"] = json!(1);
        stream["lanes"] = json!(1);
        stream["keepalive"] = json!(0);
        let manifest = PipelineRecord::from_manifest(stream.to_string().as_bytes())?;
        let pipeline = json!({"name": stream["name"], "manifest": manifest, "lane": stream});
        state.insert("pipeline".to_owned(), pipeline);
    }
    Ok(versioned_document::encode(&state))
}

/// Splits the header of a record into its serial and today's fields, which it writes to `fields`. Returns `None` for
/// any other header.
pub(crate) fn convert_header(header: &[u8], fields: &mut Vec<u8>) -> Option<RecordSequenceNumber> {
    let rest = header.strip_prefix(&[1])?;
    let (sequence, length) = bincode::decode_from_slice(rest, bincode::config::standard()).ok()?;

    // Today's fields begin with a digest, which is 0 without a key.
    fields.clear();
    fields.push(0);
    fields.extend_from_slice(&rest[length..]);
    Some(RecordSequenceNumber { epoch: 0, sequence })
}
