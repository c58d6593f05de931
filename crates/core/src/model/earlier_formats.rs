//! Converts the records that earlier versions have stored. No other module of this crate knows their fields.
//!
//! | earlier form | today |
//! |---|---|
//! | format 1: the record of a stream | the manifest of a pipeline |
//! | format 1: the stream [`PROMOTION_MARK`] | an [`EarlierSiteState`] in the control record |
//! | format 2 before timelines: a control record with `promotion` and no `site` | the same |
//! | format 2 before timelines: a hold without `through` | a [`BrakeHold`](super::BrakeHold) |
//!
//! Invariant: a read changes nothing. A backend converts what it reads, and stores the result with its next write. Each
//! backend's module `format_1` knows where that format kept its records.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::versioned_document::{self, damaged};
use super::{OwnerId, PipelineRecord, StoredPipelineSettings};
use crate::error::Result;

/// The name of the stream that marked a promoted destination in format 1. A prefix or a table's name may follow.
pub const PROMOTION_MARK: &str = "!promoted";

/// The manifest of format 1. etcd stored this JSON, and the other backends stored its fields.
#[derive(Deserialize)]
struct Format1Manifest {
    owner: OwnerId,
    layout: String,
    extent: String,
    lanes: u16,
    foreign: bool,
    #[serde(default, alias = "prefix")]
    target: String,
    #[serde(default)]
    floor: u64,
}

/// Decodes a manifest of format 1.
pub(super) fn decode_manifest(json: &[u8]) -> Result<PipelineRecord> {
    let old: Format1Manifest = serde_json::from_slice(json).map_err(|_| damaged())?;
    let scope = StoredPipelineSettings {
        layout: convert_layout(&old.layout),
        extent: old.extent,
        lanes: old.lanes,
        history: None,
    };
    Ok(PipelineRecord {
        foreign: old.foreign,
        target: old.target,
        floor: old.floor,
        ..PipelineRecord::new(old.owner, scope)
    })
}

/// Returns today's text for a `layout` of format 1, which had another name for a cluster's state.
pub fn convert_layout(layout: &str) -> String {
    match layout.strip_prefix("teleport") {
        Some(rest) => format!("cluster{rest}"),
        None => layout.to_owned(),
    }
}

/// A promotion mark of format 1, as the text of a control record.
#[derive(Serialize, Deserialize)]
struct Format1Mark {
    format: u32,
    /// The `extent` of the mark's stream: the time in microseconds, a newline, and the receipt unless the mark has ended.
    mark: String,
}

/// Returns the text that a control record's store loads in place of a promotion mark with this `extent`.
pub fn control_text_of_mark(extent: &str) -> String {
    json!({"format": 1, "mark": extent}).to_string()
}

/// Whether `text` is a result of [`control_text_of_mark`].
pub fn is_mark(text: &str) -> bool {
    serde_json::from_str::<Format1Mark>(text).is_ok_and(|mark| mark.format == 1)
}

/// What a site has recorded of itself before there were timelines. It names no site, so it can become a site's record
/// only where the configuration is known: in the crate `driftless-lifecycle`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EarlierSiteState {
    /// The last promotion that concerns the site.
    pub promotion: EarlierPromotion,
    /// The last failback of each pipeline.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub turns: BTreeMap<String, EarlierFailback>,
}

/// A promotion from before there were timelines.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EarlierPromotion {
    /// When it happened.
    pub at: Timestamp,
    /// The id of the promoted cluster, if it was recorded.
    pub cluster: Option<String>,
    /// What it has made of the site.
    #[serde(flatten)]
    pub role: EarlierRole,
}

/// What an [`EarlierPromotion`] has made of a site.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "role", rename_all = "snake_case")]
pub enum EarlierRole {
    /// The site was promoted.
    Live {
        /// The pipelines that were promoted together.
        pipelines: Vec<String>,
        /// What `promote` has printed.
        receipt: Value,
    },
    /// The cluster is at another site.
    Replica,
}

/// A failback from before there were timelines.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct EarlierFailback {
    number: u64,
    /// Whether the pipeline has read this site since.
    pub is_source: bool,
}

/// Converts a control record of an earlier version into today's JSON, whose `site` is null, and the site's state.
/// Returns `None` for any other text.
///
/// # Errors
/// Corrupt, if it is damaged.
pub(crate) fn decode_control(text: &str) -> Result<Option<(Value, Option<EarlierSiteState>)>> {
    let Ok(mut fields) = serde_json::from_str::<Map<String, Value>>(text) else {
        return Ok(None);
    };
    if is_mark(text) {
        fields = convert_mark(fields["mark"].as_str().ok_or_else(damaged)?)?;
    } else if fields.get("format") != Some(&json!(2))
        || fields.contains_key("site")
        || !fields.contains_key("promotion")
    {
        return Ok(None);
    }

    let mut record = Value::Object(fields);
    let state = if record["promotion"].is_null() {
        None
    } else {
        Some(EarlierSiteState::deserialize(&record).map_err(|_| damaged())?)
    };
    record["site"] = Value::Null;
    if let Some(Value::Object(holds)) = record.get_mut("holds") {
        holds.values_mut().for_each(convert_hold);
    }
    if let Some(state) = &state
        && record.get("receipts").is_none()
    {
        record["receipts"] = json!(state.receipts());
    }
    Ok(Some((record, state)))
}

/// Encodes a control record whose site still has its earlier `state`. The record keeps the earlier form, so that no
/// version takes the site for one that was never promoted.
pub(crate) fn encode_control(record: &impl Serialize, state: &EarlierSiteState) -> String {
    let mut fields = Map::new();
    for part in [json!(record), json!(state)] {
        if let Value::Object(part) = part {
            fields.extend(part);
        }
    }
    fields.remove("site");
    versioned_document::encode(&fields)
}

/// Returns the fields of the control record that has replaced the mark with this `extent`.
fn convert_mark(extent: &str) -> Result<Map<String, Value>> {
    let (at, receipt) = extent.split_once('\n').ok_or_else(damaged)?;
    let at = at.parse().map_err(|_| damaged())?;
    let role = if receipt.is_empty() {
        EarlierRole::Replica
    } else {
        let mut receipt: Map<String, Value> =
            serde_json::from_str(receipt).map_err(|_| damaged())?;
        let is_source_used = receipt.remove("source") == Some(json!("answers"));
        let source = if is_source_used { "healthy" } else { "silent" };
        let detail = receipt.remove("source_error").unwrap_or_default();
        receipt.extend([
            ("source".to_owned(), json!(source)),
            ("source_detail".to_owned(), detail),
            ("source_used".to_owned(), json!(is_source_used)),
        ]);

        let with = receipt.remove("with").unwrap_or_else(|| json!([]));
        let mut pipelines = Vec::<String>::deserialize(with).map_err(|_| damaged())?;
        let own = receipt.get("pipeline").and_then(Value::as_str);
        pipelines.extend(own.map(str::to_owned));
        EarlierRole::Live {
            pipelines,
            receipt: receipt.into(),
        }
    };

    let promotion = EarlierPromotion {
        at: Timestamp::from_microsecond(at).map_err(|_| damaged())?,
        cluster: None,
        role,
    };
    Ok(Map::from_iter([
        ("version".to_owned(), json!(0)),
        ("promotion".to_owned(), json!(promotion)),
    ]))
}

impl EarlierSiteState {
    /// Returns the receipt of each promoted pipeline, with today's fields.
    fn receipts(&self) -> BTreeMap<&str, Value> {
        let EarlierRole::Live { pipelines, receipt } = &self.promotion.role else {
            return BTreeMap::new();
        };
        let mut receipt = receipt.clone();
        add_missing(
            &mut receipt,
            json!({"failback": false, "standby_errors": [], "heartbeats": {}}),
        );
        if let Some(rewind) = receipt.get_mut("rewind") {
            add_missing(rewind, json!({"kept_keys": [], "dropped": []}));
        }
        if let Some(hold) = receipt.get_mut("held") {
            convert_hold(hold);
        }

        // A pipeline had the ending `-back` while a failback had reversed it.
        let is_reversed = receipt["failback"] == true;
        let mut receipts = BTreeMap::new();
        for name in pipelines {
            let configured = name.strip_suffix("-back").filter(|_| is_reversed);
            for name in configured.into_iter().chain([name.as_str()]) {
                receipts.insert(name, receipt.clone());
            }
        }
        receipts
    }
}

/// Gives the JSON of a hold from before there were timelines today's fields. Leaves any other value as it is.
///
/// Consent had no end then. It now covers no position, so if the damage is still to be applied, the brake trips again.
pub fn convert_hold(hold: &mut Value) {
    if !hold.is_object() || hold.get("through").is_some() {
        return;
    }
    add_missing(hold, json!({"also": [], "through": {}, "earlier": []}));

    if let Some(consent) = hold["accepted"].as_str() {
        let damages = json!([hold["damage"]]);
        hold["accepted"] = json!({
            "damages": damages,
            "through": {},
            "removals": damages,
            "shown_through": {},
            "replaces": consent == "replacement",
        });
    }
}

/// Adds each field of the object `defaults` that `object` lacks. Leaves any other value as it is.
pub fn add_missing(object: &mut Value, defaults: Value) {
    if let (Value::Object(fields), Value::Object(defaults)) = (object, defaults) {
        for (name, value) in defaults {
            fields.entry(name).or_insert(value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{BrakeHold, DetectedDamage};

    #[test]
    fn earlier_consent_keeps_its_kind() {
        for (consent, replaces) in [("changes", false), ("replacement", true)] {
            let mut hold = json!({
                "since": "2026-04-01T12:00:00Z", "damage": {"source": "is empty"},
                "before": null, "gap_in": 2, "accepted": consent,
            });
            convert_hold(&mut hold);

            let hold = BrakeHold::deserialize(hold).unwrap();
            let damage = DetectedDamage::Source("is empty".to_owned());
            assert_eq!(hold.covers_replacement(), replaces);
            assert_eq!(hold.uncovered_removal(&damage), None);
        }
    }

    #[test]
    fn a_promotion_outlives_a_write_of_its_record() {
        let text = control_text_of_mark("17\n{\"pipeline\":\"state\",\"source\":\"lost\"}");
        let (mut record, state) = decode_control(&text).unwrap().unwrap();
        record.as_object_mut().unwrap().remove("promotion");

        let written = encode_control(&record, &state.unwrap());
        let (record, state) = decode_control(&written).unwrap().unwrap();
        assert_eq!(state.unwrap().promotion.at.as_microsecond(), 17);
        assert_eq!(record["receipts"]["state"]["source"], "silent");
    }

    #[test]
    fn a_damaged_promotion_does_not_count_as_none() {
        let record = r#"{"format":2,"version":1,"promotion":{"role":"live"}}"#;
        for text in [&control_text_of_mark("soon\n{}"), record] {
            assert!(decode_control(text).is_err(), "{text}");
        }
    }
}
