//! The capture's state, which every transaction writes into `<topic>.driftless`, and the positions of a topic. Pure.
//!
//! The capture numbers the records of each partition consecutively. So if a number is missing, a reader knows that
//! compaction or retention has removed a record. Offsets cannot show that, because transactions skip offsets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use driftless_core::endpoint::CAPTURE_SILENCE;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{
    Checkpoint, CheckpointMarker, FullScanId, LaneRecord, PartitionId, PipelineId, PipelineRecord,
    Position, SourceTable, UnixMicros, versioned_document,
};
use serde::{Deserialize, Serialize};

/// The key of the record that holds the [`TopicCaptureState`].
pub(crate) const STATE: &str = "state";
/// The key prefix of a record that describes a table. The table's id follows the prefix.
pub(crate) const TABLE: &str = "table/";

/// Identifies a table together with the layout of its bodies. Teleport's items have the id 0.
pub(crate) type TableId = u64;

/// Orders the records of a partition. No two have the same serial, not even those of aborted transactions. So a record
/// is a replay unless its serial is above that of the record before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct RecordSequenceNumber {
    /// Rises with each producer that takes the topic.
    pub(crate) epoch: u64,
    /// Number of the record in its partition.
    pub(crate) sequence: u64,
}

impl RecordSequenceNumber {
    /// Whether it fits into the digits of a position. Otherwise positions would not sort like their records.
    pub(crate) fn is_in_range(self) -> bool {
        self.epoch < 10_u64.pow(17) && self.sequence < 10_u64.pow(15)
    }

    pub(crate) fn bytes(self) -> [u8; 16] {
        (u128::from(self.epoch) << 64 | u128::from(self.sequence)).to_be_bytes()
    }
}

/// A point between two records of a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PartitionPosition {
    /// The serial of the last record before this point.
    pub(crate) serial: RecordSequenceNumber,
    /// The offset that follows the last record before this point.
    pub(crate) offset: i64,
}

impl PartitionPosition {
    /// Encodes this point as a [`Position`].
    pub(crate) fn position(self) -> Position {
        // Only a record of format 1 has no epoch. Destinations have stored its position without one.
        if let RecordSequenceNumber {
            epoch: 0,
            sequence: sequence @ 1..,
        } = self.serial
        {
            return Position::at(format!("{sequence:015}/{:015}", self.offset));
        }
        Position::at(format!(
            "{:017}/{:015}/{:015}",
            self.serial.epoch, self.serial.sequence, self.offset
        ))
    }

    /// The inverse of [`Self::position`]. Returns `None` if `position` is not a position in a topic.
    pub(crate) fn of(position: &Position) -> Option<Self> {
        let (serial, offset) = std::str::from_utf8(position.boundary()?)
            .ok()?
            .rsplit_once('/')?;
        let (epoch, sequence) = serial.split_once('/').unwrap_or(("0", serial));
        let serial = RecordSequenceNumber {
            epoch: epoch.parse().ok()?,
            sequence: sequence.parse().ok()?,
        };
        let offset = offset.parse().ok()?;
        serial.is_in_range().then_some(Self { serial, offset })
    }
}

/// The capture's state: what it has written, and which process owns the topic.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TopicCaptureState {
    /// The identity of the topic, which the first claim chooses.
    pub(crate) identity: String,
    /// Where the offsets below are valid, see [`crate::topic::KafkaTopic::home`].
    pub(crate) home: Option<String>,
    /// A random id that the capture replaces when the topic has lost records. A new id makes all appliers resync.
    pub(crate) lineage: String,
    /// What the records hold: `cluster`, or `raw <backend>`.
    pub(crate) contents: String,
    /// The end of each partition.
    pub(crate) ends: Vec<PartitionPosition>,
    /// The digest of each partition at its end, see [`crate::row_integrity`]. Empty without a key.
    pub(crate) digests: Vec<u64>,
    /// The first offset of each partition at the time when the capture chose `lineage`. If a partition begins at a
    /// higher offset now, records were deleted.
    pub(crate) starts: Vec<i64>,
    /// The id of each raw table that the capture covers, by its name.
    pub(crate) tables: BTreeMap<String, TableId>,
    /// Whether the topic holds every row of the source.
    pub(crate) is_whole: bool,
    /// The time up to which the topic has every change of the source.
    pub(crate) complete: Option<UnixMicros>,
    /// The capture's lag in milliseconds.
    pub(crate) lag_ms: u64,
    /// The newest heartbeat of each Teleport auth server: maps the row's key to the row's body, in base64.
    pub(crate) heartbeats: BTreeMap<String, String>,
    /// The pipeline that writes the topic; `None` after `forget`.
    pub(crate) pipeline: Option<TopicOwnerRecord>,
}

/// The record of the pipeline that writes a topic. Such a pipeline has exactly one lane.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TopicOwnerRecord {
    pub(crate) name: String,
    pub(crate) manifest: PipelineRecord,
    pub(crate) lane: LaneRecord,
}

impl TopicCaptureState {
    /// Decodes the value of the record [`STATE`].
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self> {
        let decoded = match versioned_document::format_of(bytes) {
            Ok(1) => crate::format_1::convert_state(bytes)
                .and_then(|json| versioned_document::decode(json.as_bytes())),
            _ => versioned_document::decode(bytes),
        };
        let state: Self = decoded.map_err(|error| {
            if error.kind() == ErrorKind::Corrupt {
                broken()
            } else {
                error
            }
        })?;
        let is_in_range = state.ends.iter().all(|end| end.serial.is_in_range());
        if state.ends.is_empty() || state.ends.len() != state.starts.len() || !is_in_range {
            Err(broken())
        } else {
            Ok(state)
        }
    }

    /// Returns the record of `pipeline`; `None` if `pipeline` does not write this topic.
    pub(crate) fn record(&self, pipeline: &PipelineId) -> Option<PipelineRecord> {
        let own = self
            .pipeline
            .as_ref()
            .filter(|own| own.name == pipeline.as_str())?;
        Some(PipelineRecord {
            lanes: vec![own.lane.clone()],
            ..own.manifest.clone()
        })
    }

    /// Records the pipeline's last commit.
    pub(crate) fn advance(&mut self, number: u64, checkpoint: &Checkpoint) {
        if let Some(TopicOwnerRecord { lane, .. }) = &mut self.pipeline {
            lane.number = number;
            lane.checkpoint = checkpoint.clone();
        }
        let has = |is_match: fn(CheckpointMarker<'_>) -> bool| {
            checkpoint
                .entries()
                .any(|(entry, at)| is_match(entry) && *at == Position::End)
        };
        self.is_whole = has(|entry| {
            matches!(
                entry,
                CheckpointMarker::Settled(_) | CheckpointMarker::Walk(FullScanId::Clone(_))
            )
        }) && !has(|entry| entry == CheckpointMarker::Replaced)
            && !checkpoint
                .stale_tables()
                .any(|name| self.tables.contains_key(name));
    }

    /// Returns the name of a partition in checkpoints.
    pub(crate) fn partition(&self, index: u16) -> PartitionId {
        PartitionId::new(format!("kafka/{}/{index}", self.lineage))
    }

    /// Returns whether partition `index` has lost records, other than by compaction. `first` and `next` are its
    /// current first offset and end offset.
    pub(crate) fn has_lost(&self, index: usize, (first, next): (i64, i64)) -> bool {
        self.starts.get(index).is_some_and(|start| first > *start)
            || self.ends.get(index).is_some_and(|end| next < end.offset)
    }

    /// Returns how far the topic is behind the capture's source at the time `now`.
    pub(crate) fn delay(&self, now: UnixMicros) -> Duration {
        let silence = self
            .complete
            .map(|complete| now.saturating_sub(complete))
            .filter(|age| *age > CAPTURE_SILENCE);
        Duration::from_micros(silence.unwrap_or(0).unsigned_abs())
            .max(Duration::from_millis(self.lag_ms))
    }
}

/// Returns the id of the raw table `name` whose bodies have the layout `signature`.
pub(crate) fn table_id(name: &str, signature: &str) -> TableId {
    let hash = uuid::Uuid::new_v5(
        &uuid::Uuid::NAMESPACE_OID,
        format!("{name}\0{signature}").as_bytes(),
    );
    // Programs that read JSON keep only 53 bits of a number.
    (hash.as_u64_pair().1 & ((1 << 53) - 1)).max(1)
}

/// Returns the value of the record that holds `table`.
pub(crate) fn encode_table(table: &SourceTable) -> String {
    serde_json::json!({ "name": table.name, "shape": STANDARD.encode(&table.shape) }).to_string()
}

/// Decodes what [`encode_table`] has returned.
pub(crate) fn decode_table(bytes: &[u8]) -> Result<Arc<SourceTable>> {
    let value: serde_json::Value = serde_json::from_slice(bytes).map_err(|_| broken())?;
    let shape = value["shape"]
        .as_str()
        .and_then(|shape| STANDARD.decode(shape).ok());
    let (name, shape) = value["name"].as_str().zip(shape).ok_or_else(broken)?;
    Ok(Arc::new(SourceTable {
        name: name.to_owned(),
        shape,
    }))
}

fn broken() -> Error {
    Error::corrupt(
        "another program has written to the capture's state topic; capture into a new topic",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_sort_in_the_order_of_the_partition() {
        let places = [
            (0, 0, 0),
            (9, 9, 20),
            (9, 10, 21),
            (10, 10_000_000_000, 30_000_000_000),
        ];
        let places = places.map(|(epoch, sequence, offset)| PartitionPosition {
            serial: RecordSequenceNumber { epoch, sequence },
            offset,
        });
        assert!(places.map(PartitionPosition::position).is_sorted());
        assert_eq!(
            places.map(|place| PartitionPosition::of(&place.position().plus(3))),
            places.map(Some)
        );
        assert_eq!(PartitionPosition::of(&Position::Start), None);
    }

    #[test]
    fn a_topic_is_whole_only_while_the_capture_is_consistent() {
        let is_whole = |entries: &[CheckpointMarker<'_>]| {
            let mut state = TopicCaptureState {
                is_whole: true,
                ..TopicCaptureState::default()
            };
            state.advance(
                1,
                &entries
                    .iter()
                    .map(|entry| (entry.id(), Position::End))
                    .collect(),
            );
            state.is_whole
        };
        assert!(
            is_whole(&[CheckpointMarker::Settled(2)])
                && is_whole(&[CheckpointMarker::Walk(FullScanId::Clone(1))])
        );
        assert!(
            !is_whole(&[CheckpointMarker::Loaded])
                && !is_whole(&[CheckpointMarker::Settled(2), CheckpointMarker::Replaced])
        );
    }

    #[test]
    fn a_silent_capture_adds_its_silence_to_the_lag() {
        let state = TopicCaptureState {
            complete: Some(1_000_000),
            lag_ms: 700,
            ..TopicCaptureState::default()
        };
        assert_eq!(state.delay(4_000_000), Duration::from_millis(700));
        assert_eq!(state.delay(61_000_000), Duration::from_secs(60));
    }
}
