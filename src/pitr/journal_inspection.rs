//! `journal ls` and `journal verify`: list and check what the journal of a source contains.
//!
//! These commands take no lock and change nothing, so another process may write the journal meanwhile. A journal that
//! several pipelines follow is read once. Each command needs memory for one frame and one batch, however long the
//! journal is.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use driftless_core::error::{Error, Result};
use driftless_core::model::{PartitionId, Position, UnixMicros};
use driftless_core::yaml::unit_parsing;
use driftless_journal::pitr::RecoveryTarget as Resolved;
use driftless_journal::{
    self, JournalDisk, JournalKeyring, JournalReaderCursor, JournalSnapshot, SegmentInfo,
    list as segments, snapshots, verify_beside,
};
use serde::Serialize;

use crate::config::{AnyPipeline, Config};
use crate::pipeline::control_socket::{self, ControlRequest};
use crate::pipeline::source_readers::{self, ReadOnlyJournal, unread};
use crate::sites::replication_direction;
use crate::state_dir::StateDir;

/// The contents of a journal.
pub(crate) struct JournalListing {
    /// The journal's name.
    pub name: String,
    /// The pipelines that follow the journal. Empty if no configured pipeline does.
    pub pipelines: Vec<String>,
    /// The journal's folder.
    pub folder: String,
    /// The journal's segments, the oldest first.
    pub segments: Vec<SegmentInfo>,
    /// The registered readers, each with the number of bytes that the journal keeps for it.
    pub readers: Vec<(JournalReaderCursor, u64)>,
    /// The complete snapshots, the oldest first. An error if they could not be read.
    pub snapshots: Result<Vec<JournalSnapshot>>,
}

impl JournalListing {
    /// Returns the readers that belong to no pipeline any more. The readers of a pipeline are named `<pipeline>`,
    /// `<pipeline>-replay` and `<pipeline>-restore`.
    pub(crate) fn orphaned_readers(&self) -> impl Iterator<Item = &JournalReaderCursor> {
        let follows = |name: &str| {
            let mut rest = self
                .pipelines
                .iter()
                .filter_map(|pipeline| name.strip_prefix(pipeline.as_str()));
            rest.any(|rest| matches!(rest, "" | "-replay" | "-restore"))
        };
        self.readers
            .iter()
            .map(|(reader, _)| reader)
            .filter(move |reader| !follows(&reader.name))
    }
}

/// Result of checking a journal.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct JournalCheckReport {
    /// The journal's name.
    pub name: String,
    /// Whether nothing is damaged or missing.
    pub sound: bool,
    /// Number of segments when the check began.
    pub segments: u64,
    /// Number of undamaged frames.
    pub frames: u64,
    /// Number of changes in the undamaged frames.
    pub changes: u64,
    /// Number of snapshot items in the undamaged frames.
    pub items: u64,
    /// What is damaged or missing: one sentence for each finding, with segment, byte and frame.
    pub damage: Vec<String>,
    /// Whether the last write is incomplete, because it is still under way or was cut short by a crash. This is not
    /// damage.
    pub torn: bool,
    /// Duration of the check in seconds.
    pub seconds: f64,
}

/// A time or a position in a journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum HistoryBound {
    /// A commit time.
    Time(UnixMicros),
    /// A partition and a position in it. The partition may be `None` if the journal has only one.
    Position(Option<PartitionId>, Position),
    /// The end of the history.
    End,
}

impl HistoryBound {
    /// Prepares the bound for a search in the journal. A position's partition defaults to the journal's only partition.
    ///
    /// # Errors
    /// Config, if the position names no partition, and the journal has several or none yet.
    pub(crate) fn resolve(
        &self,
        disk: &Arc<dyn JournalDisk>,
        keys: &JournalKeyring,
    ) -> Result<Resolved> {
        Ok(match self {
            Self::End => Resolved::End,
            Self::Time(time) => Resolved::Time(*time),
            Self::Position(Some(partition), position) => {
                Resolved::Position(partition.clone(), position.clone())
            }
            Self::Position(None, position) => {
                Resolved::Position(only_partition(disk, keys)?, position.clone())
            }
        })
    }
}

/// A time, or else the end.
impl From<Option<jiff::Timestamp>> for HistoryBound {
    fn from(time: Option<jiff::Timestamp>) -> Self {
        time.map_or(Self::End, |time| Self::Time(time.as_microsecond()))
    }
}

/// Writes the bound in the form that `from_str` reads.
impl std::fmt::Display for HistoryBound {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Time(time) => match jiff::Timestamp::from_microsecond(*time) {
                Ok(time) => write!(f, "{time}"),
                Err(_) => write!(f, "{time} microseconds since 1970"),
            },
            Self::Position(Some(partition), position) => write!(f, "{partition}{position}"),
            Self::Position(None, position) => write!(f, "{position}"),
            Self::End => f.write_str("end"),
        }
    }
}

impl std::str::FromStr for HistoryBound {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if text == "end" {
            return Ok(Self::End);
        }
        if let Some(time) = unit_parsing::moment(text, jiff::Timestamp::now()) {
            return Ok(Self::Time(time.as_microsecond()));
        }
        let (partition, position) = text.split_at(text.rfind('@').unwrap_or(0));
        // `status` writes a space between partition and position.
        let partition = partition.trim_end();
        let position = position.parse().map_err(|_| {
            Error::config(format!(
                "cannot read {text:?}: it is neither {} nor a position such as @42",
                unit_parsing::MOMENT
            ))
        })?;
        Ok(Self::Position(
            (!partition.is_empty()).then(|| PartitionId::new(partition)),
            position,
        ))
    }
}

impl HistoryBound {
    /// Fails if a period ends before it begins.
    pub(crate) fn refuse_reversed(since: Option<&Self>, until: Option<&Self>) -> Result<()> {
        match since.and_then(Self::time).zip(until.and_then(Self::time)) {
            Some((since, until)) if until < since => Err(Error::config(format!(
                "`--until` is before `--since`: the period would be from {since:.0} to {until:.0}"
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the time, if the bound is one.
    pub(crate) fn time(&self) -> Option<jiff::Timestamp> {
        match self {
            Self::Time(time) => jiff::Timestamp::from_microsecond(*time).ok(),
            _ => None,
        }
    }
}

/// Returns the readers whose journals this machine has of a `written` pipeline, the oldest timeline
/// first. Without any, that of the newest timeline.
fn journaled_readers(config: &Config, written: &AnyPipeline) -> Vec<AnyPipeline> {
    let all = replication_direction::readers_by_timeline(config, written).into_iter();
    let (mut present, mut absent): (Vec<_>, Vec<_>) = all
        .map(|(_, reader)| reader)
        .partition(|reader| source_readers::folder(config, reader).is_dir());
    if present.is_empty() {
        present.extend(absent.pop());
    }
    present
}

/// Returns the journals of the configured pipelines, each once. Skips pipelines without a journal, unless the user
/// chose the pipelines by name (`named`).
///
/// # Errors
/// Config, if no pipeline has a journal, or if a named pipeline has none.
pub(crate) fn journals(config: &Config, named: bool) -> Result<Vec<ReadOnlyJournal>> {
    let any = config.sources().any(|pipeline| pipeline.is_journaled());
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    for pipeline in config
        .sources()
        .filter(|pipeline| named || !any || pipeline.is_journaled())
    {
        for reader in journaled_readers(config, &pipeline) {
            let log = ReadOnlyJournal::of(config, &reader)?;
            if seen.insert(log.folder.clone()) {
                found.push(log);
            }
        }
    }
    Ok(found)
}

/// Returns every journal of the configuration, and the journals in its `state_dir` that no pipeline reads any more.
///
/// # Errors
/// Config, if there is no journal.
pub(crate) fn journals_and_unread(config: &Config) -> Result<Vec<ReadOnlyJournal>> {
    let unread = unread(config);
    match journals(config, false) {
        Ok(found) => Ok(found.into_iter().chain(unread).collect()),
        Err(_) if !unread.is_empty() => Ok(unread),
        Err(error) => Err(error),
    }
}

/// Warns of journals that no pipeline reads any more. They hold all secrets of the cluster until an operator deletes
/// them.
pub(crate) async fn warn_of_unread(config: &Config) {
    for log in unread(config) {
        let local = StateDir::new(&config.state_dir, &log.name);
        // If a process answers, another configuration with the same `state_dir` uses this journal.
        if matches!(
            control_socket::ask(&local, ControlRequest::Status, config.timing.limits.status).await,
            Ok(None)
        ) {
            tracing::warn!(
                journal = log.name,
                "{}",
                advice(&log.folder.display().to_string())
            );
        }
    }
}

/// Returns a sentence that tells the operator what to do about a journal that no pipeline reads.
pub(crate) fn advice(folder: &str) -> String {
    format!(
        "no pipeline of this configuration reads the journal {folder}, and it holds secrets such as private keys of \
         certificate authorities; if no other configuration uses it, and no replica lacks its changes, delete it: \
         rm -r '{folder}'"
    )
}

/// Lists the segments, readers and snapshots of a journal. To describe a segment, reads only its header and the headers
/// of its frames. To find the snapshots, also reads the newest segment to its end.
///
/// # Errors
/// Config, if the folder cannot be read.
pub(crate) fn ls(log: &ReadOnlyJournal) -> Result<JournalListing> {
    let segments = segments(&log.disk)?;
    let kept = |cursor: &JournalReaderCursor| {
        segments
            .iter()
            .filter(|s| s.last >= cursor.sequence)
            .map(|s| s.bytes)
            .sum()
    };
    let readers = JournalReaderCursor::all(&*log.disk)?
        .into_iter()
        .map(|cursor| (kept(&cursor), cursor));
    Ok(JournalListing {
        name: log.name.clone(),
        pipelines: log.pipelines.clone(),
        folder: log.folder.display().to_string(),
        readers: readers.map(|(bytes, cursor)| (cursor, bytes)).collect(),
        snapshots: snapshots(&log.disk, &log.keys),
        segments,
    })
}

/// Reads all of a journal and checks every frame.
///
/// # Errors
/// Config, if the folder cannot be read or a key is missing. Damage is no error.
pub(crate) fn verify(log: &ReadOnlyJournal) -> Result<JournalCheckReport> {
    let begun = Instant::now();
    let segments = segments(&log.disk)?.len() as u64;
    let found = verify_beside(&log.disk, &log.keys)?;
    Ok(JournalCheckReport {
        name: log.name.clone(),
        sound: found.damage.is_empty(),
        segments,
        frames: found.frames,
        changes: found.changes,
        items: found.items,
        damage: found.damage,
        torn: found.torn,
        seconds: begun.elapsed().as_secs_f64(),
    })
}

/// Returns the only partition of a journal. Fails if the journal has several, or none yet.
fn only_partition(disk: &Arc<dyn JournalDisk>, keys: &JournalKeyring) -> Result<PartitionId> {
    let reached = driftless_journal::reached(disk, keys)?;
    let mut all = reached
        .iter()
        .map(|(partition, _)| partition)
        .filter(|partition| !partition.is_engine());
    match (all.next(), all.next()) {
        (Some(partition), None) => Ok(partition.clone()),
        (None, _) => Err(Error::config(
            "cannot find the position: the journal is still empty",
        )),
        _ => Err(Error::config(format!(
            "cannot find the position: the journal has several partitions, so write `partition@…`; the journal ends at \
             {reached}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use driftless_core::error::ErrorKind;

    use super::*;

    #[test]
    fn readers_without_a_pipeline_are_found_by_name() {
        let reader = |name: &str| (JournalReaderCursor::new(name, 1, 0), 0);
        let listing = JournalListing {
            name: "state".into(),
            pipelines: vec!["state".into(), "audit".into()],
            folder: "/f".into(),
            segments: Vec::new(),
            readers: ["state", "audit-replay", "state-restore", "state-2", "old"]
                .map(reader)
                .into(),
            snapshots: Ok(Vec::new()),
        };
        let left: Vec<&str> = listing
            .orphaned_readers()
            .map(|reader| reader.name.as_str())
            .collect();
        assert_eq!(left, ["state-2", "old"]);
    }

    #[test]
    fn bound_is_a_time_or_a_position() {
        let at = |text: &str| text.parse::<HistoryBound>();
        assert_eq!(
            at("2026-04-01T12:10:30Z").unwrap(),
            HistoryBound::Time(1_775_045_430_000_000)
        );
        assert_eq!(
            at("2026-04-01T14:10:30.5+02:00").unwrap(),
            HistoryBound::Time(1_775_045_430_500_000)
        );
        assert_eq!(
            at("2026-04-01").unwrap(),
            at("2026-04-01T00:00:00Z").unwrap()
        );
        assert_eq!(
            at("2026-04-01 12:10").unwrap(),
            at("2026-04-01T12:10:00Z").unwrap()
        );
        assert_eq!(
            at("@42").unwrap(),
            HistoryBound::Position(None, Position::at("42"))
        );
        assert_eq!(
            at("start").unwrap(),
            HistoryBound::Position(None, Position::Start)
        );
        let named = HistoryBound::Position(
            Some(PartitionId::new("pg/1/2/slot")),
            Position::at("00/01").plus(3),
        );
        for text in ["pg/1/2/slot@00/01#3", "pg/1/2/slot @00/01#3"] {
            assert_eq!(at(text).unwrap(), named);
            assert_eq!(at(&named.to_string()).unwrap(), named);
        }
        for wrong in ["", "yesterday", "2026-04-31", "42", "@1#x"] {
            assert_eq!(at(wrong).unwrap_err().kind(), ErrorKind::Config, "{wrong}");
        }
    }
}
