//! Encodes and decodes the records of a pipeline in its destination cluster: keys and values under [`OURS`]. Pure.
//!
//! | key | value |
//! |---|---|
//! | `control/<prefix>` | the control record |
//! | `pipeline/<name>` | the manifest |
//! | `scratch/<name>` | the mark of a drill's prefix |
//! | `lane/<name>/<floor>/<lane>/epoch` | the lane's epoch |
//! | `…/number` | number of the last applied commit |
//! | `…/beat` | the keepalive: an epoch and a count |
//! | `…/at/<slot>` | JSON: partition → position |
//!
//! A commit checks the lane's `epoch` and `number`, and raises `number`. So the commits of a lane are applied in the
//! order of their numbers, whatever order they arrive in. A claim raises only `epoch`, so the claim need not wait until
//! the old owner stops committing.
//!
//! A reset of the lanes deletes their keys, so a late commit fails its check. It also raises `floor`, because etcd
//! lets no transaction write a key that it deletes. A lane's positions are spread over a fixed number of keys (slots),
//! by partition name. So a commit writes few keys, however many partitions there are, and rewrites few unchanged
//! positions.

use std::collections::{BTreeMap, BTreeSet};

use driftless_core::conditional_sink::StoredPipelineRecords;
use driftless_core::error::{Error, Result};
use driftless_core::lane_ownership::slot_of;
use driftless_core::model::versioned_document::damaged;
use driftless_core::model::{Checkpoint, LaneRecord, PartitionId, PipelineId, PipelineRecord};
use etcd_client::proto::PbKeyValue;

use crate::key_codec::OURS;

/// LIMIT: how many keys (slots) store a lane's positions. With fewer slots, a commit would rewrite more unchanged
/// positions. With more slots, a commit could need more operations: one for each changed slot. By default, etcd allows
/// 128 operations per transaction.
pub(crate) const SLOTS: usize = 8;

/// The record of a claimed lane.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct EtcdLaneRecord {
    pub epoch: u64,
    /// The revision that created the lane's keys. It changes if the pipeline is forgotten and created again.
    pub create_revision: i64,
    pub number: u64,
    /// The last keepalive: the epoch of the writer that sent it, and the keepalive counter.
    pub keepalive: (u64, u64),
    pub checkpoint: Checkpoint,
    /// Whether the keys `epoch` and `number` were found.
    whole: (bool, bool),
}

/// The part of a pipeline's record that only the etcd backend needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EtcdLedgerFields {
    /// The etcd revision at which the pipeline's record was last written. Each claim writes the record.
    pub revision: i64,
    /// Whether the manifest is still at its key of format 1.
    pub is_format_1: bool,
}

/// Builds the keys of a pipeline's records.
#[derive(Clone, Debug)]
pub(crate) struct PipelineRecordKeys {
    pub(crate) name: String,
}

/// Builds the keys of a lane's records.
#[derive(Clone, Debug)]
pub struct LaneRecordKeys {
    root: String,
}

/// Returns the key prefix of all pipeline records.
pub(crate) fn pipelines() -> Vec<u8> {
    under("pipeline/")
}

/// Returns the key of the control record of the data under `prefix`.
pub(crate) fn control(prefix: &str) -> Vec<u8> {
    under(&format!("control/{prefix}"))
}

/// Returns the key of the mark of the scratch store `name`.
pub(crate) fn scratch(name: &str) -> Vec<u8> {
    under(&format!("scratch/{name}"))
}

impl PipelineRecordKeys {
    /// Builds the keys of this pipeline.
    pub(crate) fn new(pipeline: &PipelineId) -> Self {
        // Ordinary pipeline names need no escaping.
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        let escape = |c: char| {
            if plain(c) {
                c.to_string()
            } else {
                format!("%{:X}", u32::from(c))
            }
        };
        Self {
            name: pipeline.as_str().chars().map(escape).collect(),
        }
    }

    pub(crate) fn pipeline(&self) -> Vec<u8> {
        under(&format!("pipeline/{}", self.name))
    }

    /// Returns the common prefix of the keys of all lanes.
    pub(crate) fn lanes(&self) -> Vec<u8> {
        under(&format!("lane/{}/", self.name))
    }

    pub(crate) fn lane(&self, floor: u64, lane: u16) -> LaneRecordKeys {
        LaneRecordKeys {
            root: format!("lane/{}/{floor}/{lane}/", self.name),
        }
    }

    /// Decodes a pipeline's record from the row of its manifest, and the `rows` of its lanes.
    pub(crate) fn read(
        &self,
        manifest: &PbKeyValue,
        rows: &[PbKeyValue],
    ) -> Result<StoredPipelineRecords<EtcdLedgerFields>> {
        let record = PipelineRecord::from_manifest(&manifest.value)?;
        self.read_lanes(record, manifest, rows)
    }

    /// The same for a `record` that is already decoded from the row of its manifest.
    pub(crate) fn read_lanes(
        &self,
        mut record: PipelineRecord,
        manifest: &PbKeyValue,
        rows: &[PbKeyValue],
    ) -> Result<StoredPipelineRecords<EtcdLedgerFields>> {
        for (number, lane) in (0..).zip(&mut record.lanes) {
            let names = self.lane(record.floor, number);
            let root = names.all();
            let mut rows = rows
                .iter()
                .filter(|row| row.key.starts_with(&root))
                .peekable();
            if rows.peek().is_some() {
                *lane = EtcdLaneRecord::read(&names, rows)?.record();
            }
        }
        Ok(StoredPipelineRecords {
            record,
            own: EtcdLedgerFields {
                revision: manifest.mod_revision,
                is_format_1: manifest.key != self.pipeline(),
            },
        })
    }
}

impl LaneRecordKeys {
    pub fn epoch(&self) -> Vec<u8> {
        under(&format!("{}epoch", self.root))
    }

    pub fn number(&self) -> Vec<u8> {
        under(&format!("{}number", self.root))
    }

    pub fn keepalive(&self) -> Vec<u8> {
        under(&format!("{}beat", self.root))
    }

    pub fn at(&self, slot: usize) -> Vec<u8> {
        under(&format!("{}at/{slot}", self.root))
    }

    /// Returns the common prefix of this lane's keys.
    pub fn all(&self) -> Vec<u8> {
        under(&self.root)
    }
}

impl EtcdLaneRecord {
    fn take(&mut self, what: &str, row: &PbKeyValue) -> Result<()> {
        match what {
            "epoch" => {
                self.epoch = number(&row.value)?;
                self.create_revision = row.create_revision;
                self.whole.0 = true;
            }
            "number" => {
                self.number = number(&row.value)?;
                self.whole.1 = true;
            }
            "beat" => {
                let text = std::str::from_utf8(&row.value).map_err(|_| damaged())?;
                let (epoch, count) = text.split_once(' ').ok_or_else(damaged)?;
                self.keepalive = (number(epoch.as_bytes())?, number(count.as_bytes())?);
            }
            _ if what.starts_with("at/") => self
                .checkpoint
                .merge(&serde_json::from_slice(&row.value).map_err(|_| damaged())?),
            // The format allows further records.
            _ => {}
        }
        Ok(())
    }

    /// Decodes the record of one lane from its rows.
    pub fn read<'r>(
        names: &LaneRecordKeys,
        rows: impl IntoIterator<Item = &'r PbKeyValue>,
    ) -> Result<Self> {
        let root = names.all();
        let mut lane = Self::default();
        for row in rows {
            let what = row
                .key
                .strip_prefix(&root[..])
                .and_then(|what| std::str::from_utf8(what).ok());
            lane.take(what.ok_or_else(damaged)?, row)?;
        }
        if lane.whole == (true, true) {
            Ok(lane)
        } else {
            Err(damaged())
        }
    }

    pub fn record(&self) -> LaneRecord {
        let keepalive = if self.keepalive.0 == self.epoch {
            self.keepalive.1
        } else {
            0
        };
        LaneRecord {
            epoch: self.epoch,
            number: self.number,
            keepalive,
            checkpoint: self.checkpoint.clone(),
        }
    }
}

/// Encodes a number as it is stored: as decimal text.
pub(crate) fn text(number: u64) -> Vec<u8> {
    number.to_string().into_bytes()
}

/// Encodes the positions of one slot. Returns `None` if no partition of the checkpoint is in it.
pub(crate) fn slot(checkpoint: &Checkpoint, slot: usize) -> Result<Option<Vec<u8>>> {
    let inside = checkpoint
        .iter()
        .filter(|(partition, _)| slot_of(partition, SLOTS) == slot);
    let inside: BTreeMap<_, _> = inside
        .map(|(partition, at)| (partition.as_str(), at.to_string()))
        .collect();
    if inside.is_empty() {
        Ok(None)
    } else {
        serde_json::to_vec(&inside)
            .map(Some)
            .map_err(|_| Error::bug("cannot encode positions as JSON"))
    }
}

/// Returns the slots that store the positions of these partitions.
pub(crate) fn slots<'a>(partitions: impl IntoIterator<Item = &'a PartitionId>) -> BTreeSet<usize> {
    partitions
        .into_iter()
        .map(|partition| slot_of(partition, SLOTS))
        .collect()
}

fn number(value: &[u8]) -> Result<u64> {
    std::str::from_utf8(value)
        .ok()
        .and_then(|text| text.parse().ok())
        .ok_or_else(damaged)
}

pub(crate) fn under(rest: &str) -> Vec<u8> {
    [OURS, rest.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use driftless_core::model::Position;

    use super::*;

    fn row(key: Vec<u8>, value: &[u8]) -> PbKeyValue {
        PbKeyValue {
            key,
            value: value.to_vec(),
            create_revision: 5,
            mod_revision: 9,
            ..PbKeyValue::default()
        }
    }

    #[test]
    fn record_keys_and_values_are_stable() {
        let names = PipelineRecordKeys::new(&PipelineId::new("a-b/c"));
        let text = |key: Vec<u8>| String::from_utf8(key).unwrap();
        assert_eq!(text(names.pipeline()), "/driftless/pipeline/a-b%2Fc");

        let lane = names.lane(3, 1);
        assert_eq!(text(lane.epoch()), "/driftless/lane/a-b%2Fc/3/1/epoch");
        assert_eq!(text(lane.at(7)), "/driftless/lane/a-b%2Fc/3/1/at/7");
    }

    #[test]
    fn only_lanes_since_the_last_reset_are_read() {
        let names = PipelineRecordKeys::new(&PipelineId::new("s"));
        let partitions = (0..40).map(|n| PartitionId::new(format!("p/\u{e9}\"{n}")));
        let checkpoint: Checkpoint = partitions
            .map(|p| (p, Position::at([0, 255, b'"']).plus(3)))
            .collect();
        let new = names.lane(3, 1);
        let old = names.lane(2, 0);
        let mut rows = vec![
            row(old.epoch(), b"9"),
            row(old.number(), b"9"),
            row(new.epoch(), b"8"),
            row(new.number(), b"4711"),
            row(new.keepalive(), b"8 2"),
        ];
        let used: Vec<_> = (0..SLOTS)
            .filter_map(|n| Some((n, slot(&checkpoint, n).unwrap()?)))
            .collect();
        assert_eq!(used.len(), SLOTS, "the partitions must use every slot");
        rows.extend(used.iter().map(|(n, value)| row(new.at(*n), value)));
        let base: Checkpoint = [(PartitionId::new("b"), Position::End)]
            .into_iter()
            .collect();
        let scope = driftless_core::model::StoredPipelineSettings {
            layout: "l".into(),
            extent: "e".into(),
            lanes: 2,
            history: None,
        };
        let new = PipelineRecord::new(driftless_core::model::OwnerId("o".into()), scope);
        let manifest = PipelineRecord {
            floor: 3,
            start: base.clone(),
            ..new
        }
        .manifest();
        let read = |rows: Vec<_>| names.read(&row(names.pipeline(), manifest.as_bytes()), &rows);
        let known = read(rows.clone()).unwrap();
        assert_eq!(
            known.own,
            EtcdLedgerFields {
                revision: 9,
                is_format_1: false
            }
        );
        let record = known.record;
        assert_eq!(
            record.lanes[0],
            LaneRecord {
                checkpoint: base.clone(),
                ..LaneRecord::default()
            }
        );
        assert_eq!(
            record.lanes[1],
            LaneRecord {
                epoch: 8,
                number: 4711,
                keepalive: 2,
                checkpoint: checkpoint.clone()
            }
        );

        rows.retain(|row| !row.key.ends_with(b"number") || row.key.starts_with(&old.all()));
        assert!(
            read(rows).is_err(),
            "a lane without a commit number must be refused"
        );
    }
}
