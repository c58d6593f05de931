//! Decides which pipelines share one reader of a source, and opens that reader and its journal.
//!
//! The slot, the publication and the journal are named after the reader. The configuration names it, so every machine
//! uses the same ones, whatever its `state_dir` holds.
//!
//! By default, a pipeline reads through a journal if it copies a cluster's state, shares its source or has several
//! lanes, or if the source soon forgets its changes.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use driftless_backup::DownloadedJournal;
use driftless_core::disk_reserve::DiskSpace;
use driftless_core::endpoint::EndpointSettings;
use driftless_core::error::{Error, Result};
use driftless_core::model::{
    ChangeBatch, CheckFinding, Checkpoint, DataLayout, FindingSeverity, UnixMicros,
};
use driftless_core::timing_settings::wall_clock;
use driftless_journal::JournalItemReader;
use driftless_journal::QuietStretch;
use driftless_journal::relay::{
    AckPolicy, CapturePause, HeadObservationLog, JournalRelay, RelaySettings, SnapshotSettings,
    SourceHeadObservation, blocking,
};
use driftless_journal::{
    EvictionPolicy, JournalDamageAction, JournalDisk, JournalEncryptionKey, JournalKeyring,
    JournalOptions, JournalReadOutcome, JournalReader, JournalRetention, LocalJournalDisk, pitr,
    preflight_checks,
};
use driftless_lifecycle::TimelineId;
use driftless_teleport::filter::item_classes;
use jiff::Timestamp;

use crate::config::unreadable_source::UnreadableSource;
use crate::config::{AnyPipeline, Config, DestinationSettingsField, PipelineConfig};
use crate::pipeline::open_pipeline::FollowedSource;
use crate::pipeline::other_captures::SharedCopies;
use crate::registry::{codec, damage_policy};
use crate::state_dir::{ObservedPeriods, StateDir};

/// Returns the folder of a pipeline's journal.
pub(crate) fn folder(
    config: &Config,
    pipeline: &PipelineConfig<impl DestinationSettingsField>,
) -> PathBuf {
    StateDir::new(&config.state_dir, &pipeline.reader).journal(pipeline.direction.timeline)
}

/// Returns what the writer of a pipeline's journal has seen of the source.
pub(crate) fn observed(
    config: &Config,
    pipeline: &PipelineConfig<impl DestinationSettingsField>,
) -> ObservedPeriods {
    StateDir::new(&config.state_dir, &pipeline.reader).observed(pipeline.direction.timeline)
}

/// Returns how far a capture may be behind its source without a pause.
pub(crate) fn usual_delay(config: &Config) -> UnixMicros {
    CapturePause::threshold(&config.timing.periods).as_micros() as UnixMicros
}

/// Records the observations in the reader's folder.
struct HeadObservationFile {
    local: StateDir,
    timeline: TimelineId,
    lacks_commit_times: bool,
    merges_backlog: bool,
    /// How far a capture may be behind without a pause.
    usual_delay: UnixMicros,
    /// When the journal began, if the record of its earlier observations is lost.
    began: Option<UnixMicros>,
}

impl HeadObservationFile {
    fn of(config: &Config, pipeline: &PipelineConfig<impl DestinationSettingsField>) -> Self {
        let lacks_commit_times = pipeline.src.traits().lacks_commit_times;
        let is_lost = lacks_commit_times && observed(config, pipeline).complete.is_none();
        let began = || {
            let (made, _) =
                driftless_journal::time_range(&ReadOnlyJournal::of(config, pipeline).ok()?.disk)
                    .ok()??;
            Some(made)
        };

        Self {
            local: StateDir::new(&config.state_dir, &pipeline.reader),
            timeline: pipeline.direction.timeline,
            lacks_commit_times,
            merges_backlog: pipeline.src.traits().merges_backlog,
            usual_delay: usual_delay(config),
            began: is_lost.then(began).flatten().map(Timestamp::as_microsecond),
        }
    }
}

impl HeadObservationLog for HeadObservationFile {
    fn note(&self, observation: SourceHeadObservation) {
        let backlog_after = self.merges_backlog.then_some(self.usual_delay);
        self.local
            .save_observed(self.timeline, observation, self.began, backlog_after);
    }

    fn lacks_commit_times(&self) -> bool {
        self.lacks_commit_times
    }

    fn note_pause(&self, latest: UnixMicros) {
        self.local
            .save_pause(self.timeline, latest, self.usual_delay);
    }

    fn complete(&self) -> Option<UnixMicros> {
        self.local.observed(self.timeline).complete
    }
}

/// Returns the folders of a pipeline, of its reader, and of all pipelines that share this reader.
pub(crate) fn folders(config: &Config, pipeline: &PipelineConfig) -> Vec<StateDir> {
    let shares = if pipeline.is_journaled() {
        &pipeline.shares[..]
    } else {
        &[]
    };
    let names = shares
        .iter()
        .map(String::as_str)
        .chain([&pipeline.name, pipeline.reader.as_str()]);
    std::collections::BTreeSet::from_iter(names)
        .into_iter()
        .map(|name| StateDir::new(&config.state_dir, name))
        .collect()
}

/// Returns what reads the items of `src`, if that is a cluster's state.
pub(crate) fn items(src: &dyn EndpointSettings) -> Result<Option<JournalItemReader>> {
    Ok(match src.layout() {
        DataLayout::Raw => None,
        DataLayout::Cluster => Some(JournalItemReader {
            codec: codec(src)?,
            policy: damage_policy(src, &[])?,
            is_presence: item_classes::is_presence,
            is_agent: item_classes::is_agent,
        }),
    })
}

/// Creates the reader of a pipeline's source. `name` is the name under which the source was opened. The reader takes
/// its snapshots from the store in `source`. Connects to nothing and reads no file yet.
///
/// # Errors
/// Config if a key in `journal` is invalid.
pub(crate) fn reader(
    config: &Config,
    pipeline: &AnyPipeline,
    name: &str,
    ack: AckPolicy,
    source: FollowedSource,
) -> Result<Arc<JournalRelay>> {
    let (source, store) = source;
    let keys = keys(pipeline)?;
    let folder = folder(config, pipeline);
    // With `-p`, this may be the folder of a pipeline that does not run.
    let local = StateDir::new(&config.state_dir, &pipeline.reader);
    let lineage = pipeline.src.backend().to_string();
    let own = keys.clone();
    // LIMIT: the journal makes room by removing whole segments, so a small journal or disk needs small ones.
    let disk_bytes = DiskSpace::of(&folder).map_or(u64::MAX, |disk| disk.total);
    let segment_bytes = (pipeline.journal.max_bytes.min(disk_bytes) / 16).clamp(4 << 20, 64 << 20);
    let memory = config.memory_share();
    // LIMIT: half of the memory is for batches, the other half for the buffer that waits for the disk. A growing
    // buffer may be twice as large as its contents, so the contents may take a quarter.
    let waiting_bytes = (memory / 4).clamp(1 << 20, 32 << 20);
    let is_vital =
        (pipeline.src.layout() == DataLayout::Cluster).then_some(item_classes::is_authority as _);
    let items = items(&*pipeline.src)?;
    // Only a brake dates a disaster, so without one a gap would cost a snapshot for nothing.
    let has_brake = config
        .sources()
        .filter(|other| other.reader == pipeline.reader)
        .chain([pipeline.clone()])
        .any(|other| other.brake_threshold().is_some());
    let other_captures = if has_brake && pipeline.src.traits().merges_backlog {
        Some(Box::new(SharedCopies::open(config, pipeline)?) as _)
    } else {
        None
    };
    let settings = RelaySettings {
        name: name.to_owned(),
        names: pipeline.shares.clone(),
        ack,
        memory,
        disk: Box::new(move || {
            local.make()?;
            LocalJournalDisk::own(&folder).map(|folder| Arc::new(folder) as Arc<dyn JournalDisk>)
        }),
        options: Box::new(move || JournalOptions {
            keys: own.clone(),
            on_damage: JournalDamageAction::Cut,
            segment_bytes,
            waiting_bytes,
            items: items.clone(),
            ..JournalOptions::new(lineage.clone())
        }),
        keys,
        retention: JournalRetention {
            bytes: pipeline.journal.max_bytes,
            age: micros(pipeline.journal.retain),
            outrun: EvictionPolicy::All,
        },
        snapshots: pipeline
            .journal
            .snapshot_every
            .map(|every| SnapshotSettings {
                store,
                every,
                is_vital,
            }),
        isolates_tables: pipeline.src.layout() == DataLayout::Raw && !pipeline.is_audit(),
        observations: Some(Arc::new(HeadObservationFile::of(config, pipeline))),
        other_captures,
        now: wall_clock,
        periods: config.timing.periods,
    };
    Ok(JournalRelay::new(source, settings))
}

/// A journal on the disk, opened for reading while another process may write it.
#[derive(Clone)]
pub(crate) struct ReadOnlyJournal {
    /// The journal's name. It is that of its reader.
    pub name: String,
    /// The configured pipelines that read through the journal. May be empty.
    pub pipelines: Vec<String>,
    /// The path of the journal's folder.
    pub folder: PathBuf,
    /// The same folder, opened for reading. It takes no lock.
    pub disk: Arc<dyn JournalDisk>,
    /// The keys that decrypt the journal.
    pub keys: JournalKeyring,
    /// Set if the journal was made from a backup.
    pub download: Option<Arc<DownloadedJournal>>,
}

impl ReadOnlyJournal {
    /// Opens the journal of a pipeline's source.
    ///
    /// # Errors
    /// Config if the source is read without a journal, if the journal does not exist yet, or if a key is invalid.
    pub(crate) fn of(
        config: &Config,
        pipeline: &PipelineConfig<impl DestinationSettingsField>,
    ) -> Result<Self> {
        let name = pipeline.reader.as_str();
        let folder = folder(config, pipeline);
        if !pipeline.is_journaled() {
            return Err(Error::config(format!(
                "cannot open the journal of {name}: the pipeline reads its source without a journal; to keep a \
                 journal, set `enabled: true` in `journal`"
            )));
        }
        if !folder.is_dir() {
            let remedy = if pipeline.backup.is_some() {
                ", and `--identity FILE` reads the backup instead"
            } else {
                ""
            };
            let why = format!(
                "{} does not exist; `run` creates it on the machine that owns the pipeline{remedy}",
                folder.display()
            );
            return Err(Error::config(format!(
                "cannot open the journal of {name}: {why}"
            )));
        }
        let disk = Arc::new(LocalJournalDisk::at(&folder)) as Arc<dyn JournalDisk>;
        let shares = pipeline.shares.clone();
        let pipelines = if shares.is_empty() {
            vec![pipeline.name.clone()]
        } else {
            shares
        };
        Ok(Self {
            name: name.to_owned(),
            pipelines,
            folder,
            disk,
            keys: keys(pipeline)?,
            download: None,
        })
    }

    /// Opens the journal like [`ReadOnlyJournal::of`], for a command that takes it as the history of `src`.
    ///
    /// # Errors
    /// Also Config, if the journal belongs to another source: two configurations without a `name` use the same folder.
    pub(crate) fn history_of(
        config: &Config,
        pipeline: &PipelineConfig<impl DestinationSettingsField>,
    ) -> Result<Self> {
        let log = Self::of(config, pipeline)?;
        let sides = StateDir::new(&config.state_dir, &pipeline.reader).sides();
        let Some(captured) = sides
            .lines()
            .next()
            .filter(|_| pipeline.has_default_name() && !UnreadableSource::is(&*pipeline.src))
        else {
            return Ok(log);
        };
        let source = config.open_source(pipeline)?.place;
        // The sides change places with each failback.
        if captured == source
            || StateDir::new(&config.state_dir, pipeline.cluster_name())
                .state()
                .topology
                .is_some_and(|cache| cache.pair.contains(&source))
        {
            return Ok(log);
        }
        Err(Error::config(format!(
            "cannot read the history of {}: the journal belongs to {captured}, but `src` is {source}; set `name` and \
             `state_dir` to those of the pipeline that wrote the journal",
            pipeline.name
        )))
    }

    /// Returns the time up to which a backup has every change. For a journal, see [`observed`].
    pub(crate) fn complete(&self) -> Option<UnixMicros> {
        let complete = self.download.as_ref()?.complete()?;
        Some(complete.as_microsecond())
    }

    /// Folds the journal's changes into `state`, from where `open` begins. Also returns the error that kept it from
    /// reading to the end. Runs on a thread where waiting for the disk blocks no other task.
    pub(crate) async fn fold<T: Send + 'static>(
        self,
        open: impl FnOnce(Arc<dyn JournalDisk>, JournalKeyring) -> Result<JournalReader>
        + Send
        + 'static,
        is_needless: fn(&QuietStretch) -> bool,
        mut state: T,
        visit: impl Fn(&mut T, &ChangeBatch) + Send + 'static,
    ) -> Result<(T, Option<Error>)> {
        let read = move |state: &mut T| {
            let through = JournalReader::settled(&*self.disk);
            let mut reader = open(self.disk, self.keys)?;
            loop {
                reader.skip_heartbeats(through, is_needless);
                let mut batch = ChangeBatch::unpooled();
                match reader.next(&mut batch, 1 << 20, through)? {
                    JournalReadOutcome::Run => visit(state, &batch),
                    JournalReadOutcome::Page(_) | JournalReadOutcome::Note(_) => {}
                    JournalReadOutcome::End | JournalReadOutcome::Torn(_) => return Ok(()),
                }
            }
        };
        blocking("read the journal", move || {
            let error = read(&mut state).err();
            Ok((state, error))
        })
        .await
    }
}

/// Returns the position up to which the journal of a pipeline has all changes. `None` if the pipeline has no journal.
///
/// # Errors
/// Corrupt, if the end of the journal is damaged.
pub(crate) fn captured(config: &Config, pipeline: &PipelineConfig) -> Result<Option<Checkpoint>> {
    let Ok(log) = ReadOnlyJournal::of(config, pipeline) else {
        return Ok(None);
    };
    end(&log.disk, &log.keys)
}

/// Returns the folder of a journal that is turned off, if it can be read and ends after `frontier`.
pub(crate) fn turned_off_ahead(
    config: &Config,
    pipeline: &PipelineConfig,
    frontier: &Checkpoint,
) -> Option<PathBuf> {
    let folder = folder(config, pipeline);
    if pipeline.is_journaled() || !holds_any(&folder) {
        return None;
    }
    let disk: Arc<dyn JournalDisk> = Arc::new(LocalJournalDisk::at(&folder));
    let end = end(&disk, &keys(pipeline).ok()?).ok()??;
    end.is_ahead_of(frontier).then_some(folder)
}

fn end(disk: &Arc<dyn JournalDisk>, keys: &JournalKeyring) -> Result<Option<Checkpoint>> {
    // Only a journal without positions can be empty, and to list a long one takes time.
    if driftless_journal::reached(disk, keys)?.is_empty()
        && driftless_journal::list(disk)?
            .iter()
            .all(|segment| segment.last < segment.first)
    {
        return Ok(None);
    }
    let through = JournalReader::settled(&**disk);
    pitr::find_point(disk, keys, &pitr::RecoveryTarget::End, through).map(|place| Some(place.at))
}

/// Returns the journals in `state_dir` that no pipeline reads. `config` must have all pipelines of the file, not only
/// those chosen with `-p`.
pub(crate) fn unread(config: &Config) -> Vec<ReadOnlyJournal> {
    let read: Vec<String> = config
        .sources()
        .filter(|one| one.is_journaled())
        .map(|one| one.reader)
        .collect();
    let mut names: Vec<String> = std::fs::read_dir(&config.state_dir)
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .filter(|name| !read.contains(name))
        .collect();
    names.sort_unstable();
    let log = |(name, folder): (String, PathBuf)| {
        let disk = Arc::new(LocalJournalDisk::at(&folder)) as Arc<dyn JournalDisk>;
        ReadOnlyJournal {
            name,
            pipelines: Vec::new(),
            folder,
            disk,
            keys: JournalKeyring::default(),
            download: None,
        }
    };
    let journals = |name: String| {
        StateDir::new(&config.state_dir, &name)
            .journals()
            .into_iter()
            .map(move |folder| (name.clone(), folder))
    };
    names
        .into_iter()
        .flat_map(journals)
        .filter(|(_, folder)| holds_any(folder))
        .map(log)
        .collect()
}

/// Removes the journals of earlier timelines that `retain` no longer keeps. No writer tidies them.
pub(crate) fn remove_old_journals(
    config: &Config,
    pipeline: &PipelineConfig<impl DestinationSettingsField>,
) {
    /// LIMIT: so many earlier timelines stay at any age: the one before a failover, and the one before its return.
    const KEPT: usize = 2;

    let age = |journal: &Path| {
        let files = std::fs::read_dir(journal).ok()?.flatten();
        files
            .filter_map(|file| file.metadata().ok()?.modified().ok())
            .max()?
            .elapsed()
            .ok()
    };
    let mut earlier = StateDir::new(&config.state_dir, &pipeline.reader).journals();
    earlier.retain(|journal| *journal != folder(config, pipeline));
    earlier.sort_by_cached_key(|journal| age(journal));

    for journal in earlier
        .iter()
        .skip(KEPT)
        .filter(|journal| age(journal) > Some(pipeline.journal.retain))
    {
        // Another pipeline of this reader may still be on that timeline.
        if let Ok(_unused) = LocalJournalDisk::own(journal)
            && let Err(error) = std::fs::remove_dir_all(journal)
        {
            tracing::warn!(%error, "cannot remove {}, which holds secrets", journal.display());
        }
    }
}

/// Checks the journal of a pipeline, or the settings of the journal that it will have. Returns the problems.
pub(crate) fn findings(
    config: &Config,
    pipeline: &PipelineConfig<impl DestinationSettingsField>,
) -> Vec<CheckFinding> {
    if !pipeline.is_journaled() {
        return Vec::new();
    }
    let keys = match keys(pipeline) {
        Ok(keys) => keys,
        Err(error) => {
            return vec![CheckFinding::new(
                FindingSeverity::Error,
                error.to_string(),
                "",
            )];
        }
    };
    let expected = preflight_checks::JournalCheckInput {
        max_bytes: pipeline.journal.max_bytes,
        snapshot_every: pipeline.journal.snapshot_every.map(micros),
        now: wall_clock(),
    };
    let folder = folder(config, pipeline);
    let mut found = preflight_checks::check(&folder, &keys, expected);
    if pipeline.src.layout() == DataLayout::Cluster && pipeline.journal.key.is_none() {
        let advice = "in `journal`, set `key` to `openssl rand -hex 32`, and `old_keys: [none]` until \
         `retain` has passed";
        found.push(CheckFinding::warning(
            "the journal holds the cluster's private keys, and is not encrypted",
            advice,
        ));
    }
    if pipeline.src.traits().is_billed && expected.snapshot_every.is_some() {
        let what = "driftless reads the whole table every `snapshot_every`, which costs as many read units as a full copy";
        let advice =
            "if you do not need to restore past states, set `snapshot_every: never` in `journal`";
        found.push(CheckFinding::new(FindingSeverity::Note, what, advice));
    }
    found
}

fn micros(duration: std::time::Duration) -> UnixMicros {
    UnixMicros::try_from(duration.as_micros()).unwrap_or(UnixMicros::MAX)
}

/// Whether a folder holds a segment of a journal.
fn holds_any(folder: &Path) -> bool {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries.into_iter().any(|entry| {
        entry
            .path()
            .extension()
            .is_some_and(|ending| ending == "segment")
    })
}

fn keys(pipeline: &PipelineConfig<impl DestinationSettingsField>) -> Result<JournalKeyring> {
    let parse = |text: &driftless_core::yaml::SecretString| {
        JournalEncryptionKey::parse(text.reveal()).map_err(|error| {
            error.during(format!("read the keys in `journal` of {}", pipeline.name))
        })
    };
    let mut keys = match &pipeline.journal.key {
        Some(key) => JournalKeyring::new(parse(key)?),
        None => JournalKeyring::default(),
    };
    for old in &pipeline.journal.old_keys {
        keys = match old.reveal() {
            "none" => keys.with_plain(),
            _ => keys.with_old(parse(old)?),
        };
    }
    Ok(keys)
}

/// Returns the pipelines that read the same journal as `pipeline`, but that the user has not chosen with `-p`.
pub(crate) fn unchosen_readers<'p>(
    config: &Config,
    pipeline: &'p PipelineConfig<impl DestinationSettingsField>,
) -> Vec<&'p str> {
    let is_unchosen = |name: &&str| !config.pipelines.iter().any(|one| one.name == **name);
    let readers = if pipeline.is_journaled() {
        &pipeline.shares[..]
    } else {
        &[]
    };
    readers
        .iter()
        .map(String::as_str)
        .filter(is_unchosen)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_full_table_reads_are_reported() {
        let site = tempfile::tempdir().unwrap();
        let told = |layout: &str, journal: &str| {
            let table = |name: &str| {
                format!("{{ type: dynamodb, region: r, table_name: {name}, layout: {layout} }}")
            };
            let state = site.path().display();
            let text = format!(
                "state_dir: {state}\njournal: {{ {journal} }}\nsrc: {}\ndst: {}\n",
                table("one"),
                table("two")
            );
            let config =
                crate::config::parse("f", &text, &driftless_core::yaml::ProcessEnvironment)
                    .unwrap();
            let found = findings(&config, &config.pipelines[0]);
            found.iter().any(|finding| {
                finding
                    .what
                    .contains("reads the whole table every `snapshot_every`")
            })
        };
        assert!(told("teleport", "retain: 24h"));
        assert!(!told("teleport", "snapshot_every: never"));
        assert!(!told("teleport", "enabled: false"));
        assert!(
            !told("raw", "retain: 24h"),
            "a raw table has no snapshots by default"
        );
        assert!(told("raw", "snapshot_every: 24h"));
    }
}
