//! The names and the manifests of a backup's objects. `docs/reference/encodings.md` describes them. Pure.

use std::collections::BTreeMap;
use std::path::PathBuf;

use driftless_core::model::earlier_formats::{add_missing, convert_hold};
use driftless_core::model::{
    BrakeHold, Checkpoint, DatasetKind, PartitionId, Position, StoreItemCounts,
};
use driftless_journal::relay::CapturePause;
use driftless_lifecycle::{PrimaryClaim, TimelineId};
use driftless_objects::object_layout::ObjectLayout;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(crate) const LOG: &str = "log/";
pub(crate) const SNAPSHOTS: &str = "snapshots/";
pub(crate) const BRANCHES: &str = "branches/";
pub(crate) const HORIZONS: &str = "horizons/";
pub(crate) const HEARTBEATS: &str = "heartbeats/";
const ENDING: &str = ".jsonl.zst.age";
const TIME: &str = "%Y%m%dT%H%M%SZ";
/// LIMIT: an object is closed once its lines have this many bytes. A few objects are in memory at a time.
pub(crate) const OBJECT_BYTES: usize = 4 << 20;
/// LIMIT: bytes of an object's lines, which a large row takes beyond [`OBJECT_BYTES`]. A row of 1 GiB fits, in base64.
pub(crate) const LINES_MAX: u64 = 2 << 30;
/// LIMIT: the number of an entry has twelve digits in its name. No index, and no object's size in bytes, has more.
const NUMBER_MAX: u64 = 999_999_999_999;

/// What an object says of itself. It is authenticated, but not encrypted, and has no key or value.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct BackupObjectManifest {
    /// The object's name, so that it cannot stand in for another one.
    pub(crate) name: String,
    /// Bytes of the compressed lines.
    pub(crate) size: u64,
    /// `None` for a part of a snapshot.
    pub(crate) entry: Option<BackupEntryManifest>,
}

impl BackupObjectManifest {
    /// Whether a writer can have got to its numbers. Then adding to them never overflows.
    pub(crate) fn is_in_range(&self) -> bool {
        let mut numbers = vec![self.size];
        if let Some(entry) = &self.entry {
            numbers.extend([entry.number, entry.index]);

            let finished = entry.snapshot.as_ref().map(|snapshot| snapshot.start);
            let begun = entry.resume.as_ref().and_then(|resume| resume.start);
            for start in finished.into_iter().chain(begun) {
                numbers.extend([start.number, start.index]);
            }
        }
        numbers.into_iter().all(|number| number <= NUMBER_MAX)
    }
}

/// Gives a manifest from before there were timelines today's fields. Returns any other text as it is.
///
/// It names no site, so its backup belongs to whichever source has its cluster. Its series has not recorded the
/// position of its last change, so it loses the digest of its recipients, and the next writer begins a new series.
pub(crate) fn convert_earlier_manifest(body: Vec<u8>) -> Vec<u8> {
    let Ok(mut manifest) = serde_json::from_slice::<Value>(&body) else {
        return body;
    };
    let Some(entry) = manifest.get_mut("entry") else {
        return body;
    };

    let earliest = entry["snapshot"]["time"].clone();
    add_missing(entry, json!({"earliest": earliest}));
    if let Some(origin) = entry.get_mut("origin") {
        add_missing(origin, json!({"sites": []}));
    }
    if let Some(hold) = entry.pointer_mut("/brake/hold") {
        convert_hold(hold);
    }
    if let Some(recipients) = entry.pointer_mut("/resume/recipients") {
        *recipients = json!("");
    }
    manifest.to_string().into_bytes()
}

/// The manifest of an entry.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BackupEntryManifest {
    /// The id of the whole backup.
    pub(crate) backup: String,
    pub(crate) number: u64,
    /// The number and the SHA-256 of the entry before. Numbers in between belong to foreign objects.
    pub(crate) previous: Option<(u64, String)>,
    /// When the entry was written, by its writer's clock.
    pub written: Timestamp,
    /// Where the data comes from.
    pub origin: BackupOriginPipeline,
    /// The timelines of earlier entries that none has superseded, beside this entry's own: a split brain.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) rivals: Vec<PrimaryClaim>,
    /// The id of the one cluster that the backup holds; `None` for other data.
    pub cluster: Option<String>,
    pub(crate) series: String,
    /// Counts the entries of the series.
    pub(crate) index: u64,
    /// The newest snapshot of the series. It is consistent at the end of the first entry that names it.
    pub snapshot: Option<CompleteBackupSnapshot>,
    /// Up to this time, the series has every change of the source. `None` before its first snapshot.
    pub complete: Option<Timestamp>,
    /// From this time on, it has.
    pub earliest: Option<Timestamp>,
    /// The latest commit time in this entry.
    pub(crate) latest: Option<Timestamp>,
    /// The newest change of this timeline that the brake has passed, of a cluster's state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_change: Option<LastDurableChange>,
    /// The time of the newest snapshot on demand of this timeline that the brake has passed. It has no position, so it
    /// may have changes after `last_change`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_on_demand: Option<Timestamp>,
    /// The pauses of the capture that have ended since the entry before.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) pauses: Vec<CapturePause>,
    /// What the brake has made of the changes so far.
    pub brake: BackedUpBrakeState,
    /// `None` if the series has not come from a journal.
    pub(crate) resume: Option<ShipperResumeState>,
    /// For audit events: the digest of those that the series has of each week.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) weeks: BTreeMap<u8, u32>,
}

impl BackupEntryManifest {
    /// Returns the timeline of its changes.
    pub fn timeline(&self) -> TimelineId {
        let claim = self.origin.timeline.as_ref();
        claim.map_or(TimelineId::INITIAL, |claim| claim.timeline.id())
    }

    /// Returns the timelines that no entry up to this one has superseded.
    pub fn claims(&self) -> impl Iterator<Item = &PrimaryClaim> {
        self.origin
            .timeline
            .as_deref()
            .into_iter()
            .chain(&self.rivals)
    }

    /// Whether the backup had heard of `timeline` when this entry was written.
    pub fn knows(&self, timeline: TimelineId) -> bool {
        timeline == TimelineId::INITIAL || self.claims().any(|claim| claim.timeline.knows(timeline))
    }

    /// Returns the latest moment that this entry covers.
    pub(crate) fn end(&self) -> Option<Timestamp> {
        self.complete.max(self.latest)
    }
}

/// A change that is not of a node's presence, or the snapshot that begins a series and so stands for the changes of a
/// gap. It shows, without a key that decrypts, whether a replica is behind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastDurableChange {
    /// The earliest time whose restore has it.
    pub time: Timestamp,
    /// The position right after it. Partitions that had ended before the series began are at their end.
    pub position: Checkpoint,
}

impl LastDurableChange {
    /// LIMIT: open partitions in a position, and ended ones. A manifest has no room for all shards of a large table.
    const PARTITIONS: usize = 8;

    /// Returns that of a series whose snapshot ends when its journal has `reached` this far, and the source is at `head`.
    /// `previous` is that of the series before.
    pub(crate) fn of_snapshot(
        previous: Option<&Self>,
        time: Timestamp,
        reached: &Checkpoint,
        head: &Checkpoint,
    ) -> Self {
        let mut position = Checkpoint::default();
        for (partition, at) in open_partitions(reached).take(Self::PARTITIONS) {
            position.advance(partition, at);
        }

        for (partition, _) in previous
            .iter()
            .flat_map(|change| open_partitions(&change.position))
        {
            if !reached.names(partition) && !head.names(partition) {
                position.advance(partition, &Position::End);
            }
        }
        Self { time, position }
    }

    /// Moves on to a later change of the same series.
    pub(crate) fn advance(&mut self, time: Timestamp, partition: &PartitionId, at: &Position) {
        let before = self.position.clone();
        self.position
            .retain(|other| other != partition && *before.get(other) == Position::End);
        self.position.advance(partition, at);
        self.time = self.time.max(time);
    }
}

fn open_partitions(checkpoint: &Checkpoint) -> impl Iterator<Item = (&PartitionId, &Position)> {
    checkpoint
        .iter()
        .filter(|(partition, at)| !partition.is_engine() && **at != Position::End)
}

/// The pipeline that has written an entry.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BackupOriginPipeline {
    /// Its name.
    pub pipeline: String,
    /// The `type` of its source, in whose encoding the bodies are.
    pub backend: String,
    /// What the source holds.
    pub dataset: DatasetKind,
    /// Whether its changes have the times at which they were read.
    #[serde(default)]
    pub lacks_commit_times: bool,

    /// The timeline of its source. A pipeline without a second site knows none, and keeps that of
    /// the entry before.
    pub timeline: Option<Box<PrimaryClaim>>,
    /// The addresses of the cluster's sites, that of the source first. Any other source is a branch.
    pub sites: Vec<String>,
    /// The machine of its writer.
    #[serde(default)]
    pub host: String,
    /// Set if the source was a branch until this time. Its earlier states were not those of production.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub declared: Option<Timestamp>,
    /// The audit logs and recordings that belong to this state, by the names of their pipelines.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub members: BTreeMap<String, BackupContentKind>,
}

/// What a member of a cluster's backup holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupContentKind {
    /// Audit events.
    Events,
    /// Recordings, or other objects.
    Objects(ObjectLayout),
}

/// What the brake of a pipeline has decided.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackedUpBrakeState {
    /// All changes up to this time have passed the brake, or an operator has accepted them.
    pub accepted: Option<Timestamp>,
    /// A hold that no operator has accepted.
    pub hold: Option<BrakeHold>,
    /// Whether the replica has got that damage without a hold. Its later holds are for other damage.
    #[serde(default)]
    pub is_in_replica: bool,
    /// The last state that was judged.
    pub census: Option<StoreItemCounts>,
}

/// A snapshot whose parts are all written.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompleteBackupSnapshot {
    /// The folder of its parts.
    pub name: String,
    /// The earliest moment that it restores.
    pub time: Timestamp,
    /// Number of items.
    pub items: u64,
    /// Bytes of all parts.
    pub bytes: u64,
    /// The tables that it lacks, and those that a migration has changed.
    #[serde(default)]
    pub tables: driftless_journal::TableDifferences,
    pub(crate) parts: usize,
    pub(crate) start: SnapshotReplayStart,
}

/// Where the changes begin that a restore applies to a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotReplayStart {
    /// That entry has at least this number.
    pub(crate) number: u64,
    pub(crate) index: u64,
    /// Bytes of its lines that come before.
    pub(crate) offset: usize,
}

/// The state of a writer after an entry.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ShipperResumeState {
    /// The last frame that was shipped, and the salt of its segment, which no other journal has.
    pub(crate) frame: u64,
    pub(crate) salt: String,
    /// A digest of the recipients. A new recipient needs a new series.
    pub(crate) recipients: String,
    /// The start of the snapshot that the journal is taking.
    pub(crate) start: Option<SnapshotReplayStart>,
    /// The newest change of the series, whatever the brake makes of it.
    pub(crate) last_change: Option<LastDurableChange>,
    pub(crate) is_in_transaction: bool,
    pub(crate) is_at_gap: bool,
    /// Whether the journal's last snapshot was left out, because it is not of the backup's cluster.
    pub(crate) is_refused: bool,
}

/// Where a backup was pruned.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BackupPruneHorizon {
    /// The first entry that is kept.
    pub(crate) number: u64,
    /// From this whole second on, no recovery point was removed.
    pub(crate) time: Timestamp,
}

impl BackupPruneHorizon {
    pub(crate) fn name(self) -> String {
        format!("{HORIZONS}{:012}-{}", self.number, self.time.strftime(TIME))
    }

    pub(crate) fn parse(name: &str) -> Option<Self> {
        let (number, time) = name.strip_prefix(HORIZONS)?.split_once('-')?;
        Some(Self {
            number: number.parse().ok()?,
            time: time.parse().ok()?,
        })
    }
}

/// A file of `backup.files`.
#[derive(Clone, PartialEq, Eq)]
pub struct BackedUpFile {
    /// Its absolute path.
    pub path: PathBuf,
    /// Its permission bits.
    pub mode: u32,
    /// Its contents, which are secret.
    pub contents: Vec<u8>,
}

pub(crate) fn entry_name(number: u64) -> String {
    format!("{LOG}{number:012}{ENDING}")
}

pub(crate) fn entry_number(name: &str) -> Option<u64> {
    name.strip_prefix(LOG)?
        .strip_suffix(ENDING)
        .filter(|digits| digits.len() == 12)?
        .parse()
        .ok()
}

pub(crate) fn snapshot_name(number: u64, time: Timestamp, unique: u32) -> String {
    format!(
        "{SNAPSHOTS}{number:012}-{}-{unique:08x}/",
        time.strftime(TIME)
    )
}

/// Returns the number and the time, in whole seconds, of the snapshot whose folder is `name`.
pub(crate) fn snapshot_of(name: &str) -> Option<(u64, Timestamp)> {
    let mut fields = name.strip_prefix(SNAPSHOTS)?.split('-');
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

/// Returns the beginning of the names of the heartbeats that follow the entry `number`.
pub(crate) fn heartbeats_prefix(number: u64) -> String {
    format!("{HEARTBEATS}{number:012}")
}

pub(crate) fn heartbeats_name(number: u64, time: Timestamp, unique: u32) -> String {
    format!(
        "{}-{}-{unique:08x}{ENDING}",
        heartbeats_prefix(number),
        time.strftime(TIME)
    )
}

pub(crate) fn part_name(snapshot: &str, index: usize) -> String {
    format!("{snapshot}{index:06}{ENDING}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_change_of_many_shards_stays_small_and_ahead_of_the_stream_before() {
        let shards = |stream: u32| -> Checkpoint {
            let names = (0..1_000).map(|shard| PartitionId::new(format!("{stream}/{shard}")));
            names.map(|name| (name, Position::at("1"))).collect()
        };
        let time = Timestamp::UNIX_EPOCH;

        let mut change = LastDurableChange::of_snapshot(None, time, &shards(0), &shards(0));
        for stream in 1..4 {
            let now = shards(stream);
            change = LastDurableChange::of_snapshot(Some(&change), time, &now, &now);

            for (partition, at) in now.iter() {
                assert!(change.position.len() <= 2 * LastDurableChange::PARTITIONS);
                change.advance(time, partition, at);
            }
            assert!(change.position.is_ahead_of(&shards(stream - 1)));
            assert!(now.covers_open_partitions(&change.position));
        }
    }
}
