//! Encodes and decodes the records of a stream in its destination cluster: keys and values under [`OURS`]. Pure.
//!
//! | key | value |
//! |---|---|
//! | `stream/<name>` | JSON: owner, scope, and the division (how often the number of lanes has changed) |
//! | `base/<name>` | JSON: the checkpoint that all lanes of the previous division had passed |
//! | `lane/<name>/<division>/<lane>/epoch` | the lane's epoch |
//! | `…/number` | number of the last applied commit |
//! | `…/beat` | the heartbeat: an epoch and a count |
//! | `…/at/<slot>` | JSON: partition → position |
//!
//! A commit checks the lane's `epoch` and `number`, and raises `number`. So the commits of a lane are applied in the
//! order of their numbers, whatever order they arrive in. A claim raises only `epoch`, so the claim need not wait until
//! the old owner stops committing.
//!
//! One transaction changes the lane count, starts a new division, and deletes all keys of the old division. So a late
//! commit of the old division fails its check. A lane's positions are spread over a fixed number of keys (slots), by
//! partition name. So a commit writes few keys, however many partitions there are, and rewrites few unchanged
//! positions.

use std::collections::{BTreeMap, BTreeSet};

use driftless_core::conditional::StoredStream;
use driftless_core::error::{Error, Result};
use driftless_core::ledger::{Takeover, refuse_other_format, slot_of};
use driftless_core::model::{Checkpoint, Claim, LaneRecord, Owner, PartitionId, PipelineId, PipelineRecord, Scope};
use etcd_client::proto::PbKeyValue;
use serde::{Deserialize, Serialize};

use crate::layout::OURS;

/// LIMIT: how many keys (slots) store a lane's positions. With fewer slots, a commit would rewrite more unchanged
/// positions. With more slots, a commit could need more operations: one for each changed slot. By default, etcd allows
/// 128 operations per transaction.
pub const SLOTS: usize = 8;

/// The record of a stream, as the destination stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stream {
    pub format: u32,
    pub owner: String,
    pub layout: String,
    pub extent: String,
    pub lanes: u16,
    pub foreign: bool,
    /// The prefix of all data keys.
    pub prefix: String,
    /// How often the lane count has changed.
    pub division: u64,
    /// The highest epoch that any lane had before the lane count last changed.
    pub floor: u64,
}

impl Stream {
    /// Returns the stream's record as it will be after `claim`. `prefix` is the destination's prefix. `division` is how
    /// often the lane count has changed.
    pub fn after(claim: &Claim, takeover: &Takeover, prefix: &str, division: u64) -> Self {
        let Scope { layout, extent, lanes } = claim.scope.clone();
        let (owner, prefix) = (claim.owner.0.clone(), prefix.to_owned());
        let (format, foreign, floor) = (PipelineRecord::FORMAT, takeover.foreign, takeover.floor);
        Self { format, owner, layout, extent, lanes, foreign, prefix, division, floor }
    }
}

/// The record of a claimed lane.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Lane {
    pub epoch: u64,
    /// The revision that created the lane's keys. It changes if the stream is forgotten and created again.
    pub create_revision: i64,
    pub number: u64,
    /// The last heartbeat: the epoch of the writer that sent it, and the heartbeat counter.
    pub heartbeat: (u64, u64),
    pub checkpoint: Checkpoint,
    /// Whether the keys `epoch` and `number` were found.
    whole: (bool, bool),
}

/// The part of a stream's record that only the etcd backend needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Own {
    /// The etcd revision at which the stream's record was last written. Each claim writes the record.
    pub revision: i64,
    /// How often the lane count has changed; see [`Stream::division`].
    pub division: u64,
}

/// Builds the keys of a stream's records.
#[derive(Clone, Debug)]
pub struct Names {
    name: String,
}

/// Builds the keys of a lane's records.
#[derive(Clone, Debug)]
pub struct LaneNames {
    root: String,
}

/// Returns the key prefix of all stream records.
pub fn streams() -> Vec<u8> {
    under("stream/")
}

impl Names {
    /// Builds the keys of this stream.
    pub fn new(stream: &PipelineId) -> Self {
        // Ordinary stream names need no escaping.
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        let escape = |c: char| if plain(c) { c.to_string() } else { format!("%{:X}", u32::from(c)) };
        Self { name: stream.as_str().chars().map(escape).collect() }
    }

    pub fn stream(&self) -> Vec<u8> {
        under(&format!("stream/{}", self.name))
    }

    pub fn base(&self) -> Vec<u8> {
        under(&format!("base/{}", self.name))
    }

    /// Returns the common prefix of the keys of all lanes.
    pub fn lanes(&self) -> Vec<u8> {
        under(&format!("lane/{}/", self.name))
    }

    pub fn lane(&self, division: u64, lane: u16) -> LaneNames {
        LaneNames { root: format!("lane/{}/{division}/{lane}/", self.name) }
    }

    /// Decodes this stream's state. `stream` is the row `stream/<name>`, `base` is the row `base/<name>`, and `rows`
    /// are the rows of all lanes. Returns `None` if `stream` is `None`.
    pub fn read(
        &self,
        stream: Option<PbKeyValue>,
        base: Option<PbKeyValue>,
        rows: Vec<PbKeyValue>,
    ) -> Result<Option<StoredStream<Own>>> {
        let Some(record) = stream else { return Ok(None) };
        let Stream { format, owner, layout, extent, lanes, foreign, prefix, division, floor } =
            read_stream(&record.value)?;
        let (root, mut claimed) = (self.lanes(), BTreeMap::<u16, Lane>::new());
        for row in rows {
            let rest = row.key.strip_prefix(&root[..]).and_then(|rest| std::str::from_utf8(rest).ok());
            let mut parts = rest.ok_or_else(broken)?.splitn(3, '/');
            let (Some(of), Some(lane), Some(what)) = (parts.next(), parts.next(), parts.next()) else {
                return Err(broken());
            };
            if of.parse() == Ok(division) {
                claimed.entry(lane.parse().map_err(|_| broken())?).or_default().take(what, &row)?;
            }
        }
        if claimed.values().any(|lane| lane.whole != (true, true)) {
            return Err(broken());
        }
        // A lane that was not claimed since the lane count changed starts at the checkpoint in `base`.
        let checkpoint = base.map(|base| positions(&base.value)).transpose()?.unwrap_or_default();
        let unclaimed = LaneRecord { checkpoint, ..LaneRecord::default() };
        let lane = |lane: u16| claimed.get(&lane).map_or_else(|| unclaimed.clone(), Lane::record);
        let lanes_now = (0..lanes).map(lane).collect();
        let (owner, scope) = (Owner(owner), Scope { layout, extent, lanes });
        let record_now = PipelineRecord { format, owner, scope, foreign, lanes: lanes_now };
        let own = Own { revision: record.mod_revision, division };
        Ok(Some(StoredStream { record: record_now, target: prefix, floor, own }))
    }
}

impl LaneNames {
    pub fn epoch(&self) -> Vec<u8> {
        under(&format!("{}epoch", self.root))
    }

    pub fn number(&self) -> Vec<u8> {
        under(&format!("{}number", self.root))
    }

    pub fn heartbeat(&self) -> Vec<u8> {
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

impl Lane {
    fn take(&mut self, what: &str, row: &PbKeyValue) -> Result<()> {
        match what {
            "epoch" => {
                (self.epoch, self.create_revision, self.whole.0) = (number(&row.value)?, row.create_revision, true);
            }
            "number" => (self.number, self.whole.1) = (number(&row.value)?, true),
            "beat" => {
                let text = std::str::from_utf8(&row.value).map_err(|_| broken())?;
                let (epoch, count) = text.split_once(' ').ok_or_else(broken)?;
                self.heartbeat = (number(epoch.as_bytes())?, number(count.as_bytes())?);
            }
            _ if what.starts_with("at/") => self.checkpoint.merge(&positions(&row.value)?),
            // The format allows further records.
            _ => {}
        }
        Ok(())
    }

    /// Decodes the record of one lane from its rows.
    pub fn read(names: &LaneNames, rows: &[PbKeyValue]) -> Result<Self> {
        let (root, mut lane) = (names.all(), Self::default());
        for row in rows {
            let what = row.key.strip_prefix(&root[..]).and_then(|what| std::str::from_utf8(what).ok());
            lane.take(what.ok_or_else(broken)?, row)?;
        }
        if lane.whole == (true, true) { Ok(lane) } else { Err(broken()) }
    }

    pub fn record(&self) -> LaneRecord {
        let heartbeat = if self.heartbeat.0 == self.epoch { self.heartbeat.1 } else { 0 };
        LaneRecord { epoch: self.epoch, number: self.number, heartbeat, checkpoint: self.checkpoint.clone() }
    }
}

/// Reads the record of a stream.
///
/// # Errors
/// Config if the record has another format.
pub fn read_stream(value: &[u8]) -> Result<Stream> {
    #[derive(Deserialize)]
    struct Format {
        format: u32,
    }
    let Format { format } = serde_json::from_slice(value).map_err(|_| broken())?;
    refuse_other_format(format)?;
    serde_json::from_slice(value).map_err(|_| broken())
}

/// Encodes a number as it is stored: as decimal text.
pub fn text(number: u64) -> Vec<u8> {
    number.to_string().into_bytes()
}

/// Encodes `value` as JSON.
pub fn json(value: &impl Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec(value).map_err(|_| Error::bug("cannot encode the record of a pipeline as JSON"))
}

/// Encodes a whole checkpoint as JSON.
pub fn whole(checkpoint: &Checkpoint) -> Result<Vec<u8>> {
    json(&checkpoint.iter().map(|(partition, at)| (partition.as_str(), at.to_string())).collect::<BTreeMap<_, _>>())
}

/// Encodes the positions of one slot. Returns `None` if no partition of the checkpoint is in it.
pub fn slot(checkpoint: &Checkpoint, slot: usize) -> Result<Option<Vec<u8>>> {
    let inside = checkpoint.iter().filter(|(partition, _)| slot_of(partition, SLOTS) == slot);
    let inside: BTreeMap<_, _> = inside.map(|(partition, at)| (partition.as_str(), at.to_string())).collect();
    if inside.is_empty() { Ok(None) } else { json(&inside).map(Some) }
}

/// Returns the slots that store the positions of these partitions.
pub fn slots<'a>(partitions: impl IntoIterator<Item = &'a PartitionId>) -> BTreeSet<usize> {
    partitions.into_iter().map(|partition| slot_of(partition, SLOTS)).collect()
}

fn positions(value: &[u8]) -> Result<Checkpoint> {
    let all: BTreeMap<String, String> = serde_json::from_slice(value).map_err(|_| broken())?;
    all.into_iter().map(|(partition, at)| Ok((PartitionId::new(partition), at.parse()?))).collect()
}

fn number(value: &[u8]) -> Result<u64> {
    std::str::from_utf8(value).ok().and_then(|text| text.parse().ok()).ok_or_else(broken)
}

fn under(rest: &str) -> Vec<u8> {
    [OURS, rest.as_bytes()].concat()
}

fn broken() -> Error {
    Error::corrupt("cannot decode a pipeline's record: a key under `/driftless/` is damaged, or not from driftless")
}

#[cfg(test)]
mod tests {
    use driftless_core::model::Position;

    use super::*;

    fn row(key: Vec<u8>, value: &[u8]) -> PbKeyValue {
        PbKeyValue { key, value: value.to_vec(), create_revision: 5, mod_revision: 9, ..PbKeyValue::default() }
    }

    fn stream() -> Stream {
        Stream {
            format: 1,
            owner: "o".into(),
            layout: "l".into(),
            extent: "e".into(),
            lanes: 2,
            foreign: false,
            prefix: "/t/".into(),
            division: 3,
            floor: 7,
        }
    }

    #[test]
    fn record_keys_and_values_are_stable() {
        let names = Names::new(&PipelineId::new("a-b/c"));
        let text = |key: Vec<u8>| String::from_utf8(key).unwrap();
        assert_eq!(text(names.stream()), "/driftless/stream/a-b%2Fc");
        assert_eq!(text(names.base()), "/driftless/base/a-b%2Fc");
        let lane = names.lane(3, 1);
        assert_eq!(text(lane.epoch()), "/driftless/lane/a-b%2Fc/3/1/epoch");
        assert_eq!(text(lane.at(7)), "/driftless/lane/a-b%2Fc/3/1/at/7");
        let written = "{\"format\":1,\"owner\":\"o\",\"layout\":\"l\",\"extent\":\"e\",\"lanes\":2,\"foreign\":false,\"prefix\":\"/t/\",\"division\":3,\"floor\":7}";
        assert_eq!(text(json(&stream()).unwrap()), written);
    }

    #[test]
    fn only_lanes_of_the_current_division_are_read() {
        let names = Names::new(&PipelineId::new("s"));
        let partitions = (0..40).map(|n| PartitionId::new(format!("p/\u{e9}\"{n}")));
        let checkpoint: Checkpoint = partitions.map(|p| (p, Position::at([0, 255, b'"']).plus(3))).collect();
        let (new, old) = (names.lane(3, 1), names.lane(2, 0));
        let mut rows = vec![
            row(old.epoch(), b"9"),
            row(old.number(), b"9"),
            row(new.epoch(), b"8"),
            row(new.number(), b"4711"),
            row(new.heartbeat(), b"8 2"),
        ];
        let used: Vec<_> = (0..SLOTS).filter_map(|n| Some((n, slot(&checkpoint, n).unwrap()?))).collect();
        assert_eq!(used.len(), SLOTS, "the partitions must use every slot");
        rows.extend(used.iter().map(|(n, value)| row(new.at(*n), value)));
        let base: Checkpoint = [(PartitionId::new("b"), Position::End)].into_iter().collect();
        let read = |rows| {
            let stream = row(names.stream(), &json(&stream()).unwrap());
            names.read(Some(stream), Some(row(names.base(), &whole(&base).unwrap())), rows)
        };
        let known = read(rows.clone()).unwrap().unwrap();
        assert_eq!((known.floor, known.own), (7, Own { revision: 9, division: 3 }));
        let record = known.record;
        assert_eq!(record.lanes[0], LaneRecord { checkpoint: base.clone(), ..LaneRecord::default() });
        assert_eq!(
            record.lanes[1],
            LaneRecord { epoch: 8, number: 4711, heartbeat: 2, checkpoint: checkpoint.clone() }
        );
        assert!(names.read(None, None, rows.clone()).unwrap().is_none());
        rows.retain(|row| !row.key.ends_with(b"number") || row.key.starts_with(&old.all()));
        assert!(read(rows).is_err(), "a lane without a commit number must be refused");
        assert!(read_stream(b"{\"format\":2}").unwrap_err().to_string().contains("format 2"));
        assert!(read_stream(b"{}").is_err());
    }
}
