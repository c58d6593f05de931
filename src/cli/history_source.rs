//! Opens the history that `restore`, `replay`, `history` and `show` read: journals, or a backup.

use std::path::Path;
use std::sync::Arc;

use driftless_backup::{BackupKeyring, DownloadedJournal, RestoreWindow};
use driftless_core::error::{Error, Result};
use driftless_core::model::{DataLayout, TopicPartition, commit_time};
use driftless_core::yaml::variable_expansion::read_text;
use driftless_teleport::change_freeze::shell_word;
use jiff::Timestamp;
use tempfile::TempDir;

use crate::backup::configured;
use crate::cli::args::{ConfigArgs, HistorySourceArgs, TimelineArg};
use crate::cli::message;
use crate::config::{self, AnyPipeline, BackupConfig, Config, PipelineConfig};
use crate::pipeline::replaced_keys;
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pitr::backup_history;
use crate::pitr::journal_inspection::HistoryBound;
use crate::pitr::time_resolver::BackupHistory;
use crate::recovery::gather::{ANYWHERE, JournalSelection, RecoveryGatherer};
use driftless_lifecycle::recovery_point::{RecoveryCopy, RecoveryOverrides, Wanted};

/// What the options of such a command name.
pub(super) struct OpenedHistorySource {
    /// Without a file, it has no pipeline.
    pub config: Config,
    /// The backup of `--from`.
    from: Option<BackupConfig>,
    identity: Option<BackupKeyring>,
    /// Without a file, this is `state_dir`.
    _state: Option<TempDir>,
}

/// Reads the file of `--identity`. Call it before the process changes its user.
pub(super) fn identity(file: Option<&Path>) -> Result<Option<BackupKeyring>> {
    let Some(file) = file else { return Ok(None) };
    // The user may have given the key itself, so the error does not repeat the argument.
    let failed = |why: &str| Error::config(format!("cannot read the file of `--identity`: {why}"));
    let text = read_text(file).map_err(|why| failed(&why.to_string()))?;
    // A journal key reads what a failback has saved with it.
    let keys =
        BackupKeyring::of_identities(&text).or_else(|| replaced_keys::derive_from(&text).ok());
    keys.map(Some)
        .ok_or_else(|| failed("it has no line with a valid key, AGE-SECRET-KEY-1…"))
}

/// Whether a command with `--from` is to read a configuration too. An image sets `DRIFTLESS_CONFIG` for all commands, also
/// on a new machine that has no such file yet.
fn names_configuration(target: &ConfigArgs) -> bool {
    let is_implied = target.config.option().is_none();
    let is_given = target
        .config
        .given
        .as_ref()
        .is_some_and(|file| !is_implied || file.exists());
    is_given || !target.pipelines.is_empty()
}

impl OpenedHistorySource {
    /// Reads the identity, and the configuration with `load`.
    pub(super) fn load(
        args: &HistorySourceArgs,
        load: impl FnOnce(&ConfigArgs) -> Result<Config>,
    ) -> Result<Self> {
        let keys = identity(args.identity.as_deref())?;
        let from = args
            .from
            .as_ref()
            .zip(keys.clone())
            .map(|(uri, keys)| BackupConfig::new(uri, keys))
            .transpose()?;
        if let Some(file) = &args.identity {
            let uri = args
                .from
                .iter()
                .map(|uri| format!("--from {} ", shell_word(uri)));
            let file = shell_word(&file.display().to_string());
            message::advise_backup_with(format!("{}--identity {file}", String::from_iter(uri)));
        }

        let (config, _state) = if from.is_none() || names_configuration(&args.target) {
            (load(&args.target)?, None)
        } else {
            let failed = |error| {
                Error::config("cannot create a temporary folder; set TMPDIR").because(error)
            };
            let state = TempDir::with_prefix("driftless-").map_err(failed)?;
            let config = Config {
                state_dir: state.path().join("state"),
                has_temporary_state_dir: true,
                ..config::empty()?
            };
            (config, Some(state))
        };

        if keys.is_some() && from.is_none() {
            configured(&config)?;
        }
        Ok(Self {
            config,
            from,
            identity: keys,
            _state,
        })
    }

    /// Returns the backup of `--from`, or those of the configuration.
    pub(super) fn backups(&self) -> Result<Vec<BackupConfig>> {
        Ok(match &self.from {
            Some(backup) => vec![backup.clone()],
            None => configured(&self.config)?
                .into_iter()
                .map(|(_, backup)| self.unlocked(backup))
                .collect(),
        })
    }

    /// Returns the one backup to read; `None` if the command reads journals.
    pub(super) fn backup(&self) -> Result<Option<BackupConfig>> {
        if self.from.is_some() || self.identity.is_none() {
            return Ok(self.from.clone());
        }
        Ok(self
            .one_source()?
            .pop()
            .and_then(|pipeline| pipeline.backup)
            .map(|backup| self.unlocked(backup)))
    }

    /// Opens that backup as a history.
    pub(super) async fn backup_history(
        &self,
        timeline: TimelineArg,
    ) -> Result<Option<BackupHistory>> {
        let Some(backup) = self.backup()? else {
            return Ok(None);
        };
        BackupHistory::open(&self.config, backup, timeline.chosen)
            .await
            .map(Some)
    }

    /// Downloads the moment `at`. Returns `None` if the command reads the journal: without an identity, or because only
    /// the journal has that time.
    pub(super) async fn download_at(
        &self,
        at: Option<&HistoryBound>,
        timeline: TimelineArg,
    ) -> Result<Option<(BackupHistory, Arc<DownloadedJournal>)>> {
        let Some(backup) = self.backup()? else {
            return Ok(None);
        };
        let time = window(at, at)?.until;
        let journal = match self.one_source().ok().and_then(|mut all| all.pop()) {
            Some(written) if self.from.is_none() => JournalSelection::Ancestry { written, time },
            _ => JournalSelection::None,
        };

        let mut gatherer =
            RecoveryGatherer::new(&self.config, journal, timeline.chosen, Some(backup));
        let chosen = gatherer
            .choose(
                time.map_or(Wanted::End, Wanted::At),
                ANYWHERE,
                RecoveryOverrides::default(),
            )
            .await?;
        let Some(download) = gatherer.state_of(&chosen)?.log.download else {
            if let Some(error) = gatherer.take_failure(RecoveryCopy::Backup, chosen.moment) {
                tracing::warn!(%error, "reading this machine's journal instead");
            }
            return Ok(None);
        };
        Ok(gatherer
            .into_backup_history()
            .map(|history| (history, download)))
    }

    fn unlocked(&self, backup: BackupConfig) -> BackupConfig {
        BackupConfig {
            keys: self.identity.clone().unwrap_or(backup.keys),
            ..backup
        }
    }

    /// Returns the pipelines of one source: one, or one for each partition of a topic. Prefers those of a cluster's
    /// state, and then those with a journal.
    pub(super) fn one_source(&self) -> Result<Vec<AnyPipeline>> {
        let rank = |one: &AnyPipeline| {
            (
                self.identity.is_some() && one.backup.is_some(),
                one.src.layout() == DataLayout::Cluster,
                one.is_journaled(),
            )
        };
        let best = self.config.sources().map(|one| rank(&one)).max();
        let mut chosen: Vec<_> = self
            .config
            .sources()
            .filter(|one| Some(rank(one)) == best)
            .collect();
        chosen.sort_by(|one, other| one.reader.cmp(&other.reader));
        chosen.dedup_by(|one, other| one.reader == other.reader);
        let mut names: Vec<_> = chosen
            .iter()
            .map(|one| TopicPartition::pipeline(&one.name))
            .collect();
        names.dedup();
        if names.len() > 1 {
            let names = names.join(" or -p ");
            return Err(Error::config(format!(
                "cannot read the history of several sources at once; add -p {names}"
            )));
        }
        Ok(chosen)
    }

    /// Returns the pipeline that reads `download`, with the destination and the filters of the configuration.
    pub(super) fn reader_of(
        &self,
        download: Arc<DownloadedJournal>,
    ) -> Result<(AnyPipeline, ReadOnlyJournal)> {
        let origin = &download.last.origin;
        let configured = self.one_source()?.pop();
        let src = backup_history::source(origin, configured.as_ref().map(|one| &one.src))?;
        let pipeline = configured.unwrap_or_else(|| {
            PipelineConfig::with_defaults(&origin.pipeline, Arc::clone(&src), None)
        });
        Ok((PipelineConfig { src, ..pipeline }, download.into()))
    }
}

/// Returns the period of a backup that two bounds need.
pub(super) fn window(
    since: Option<&HistoryBound>,
    until: Option<&HistoryBound>,
) -> Result<RestoreWindow> {
    let time = |bound: Option<&HistoryBound>| match bound {
        None | Some(HistoryBound::End) => Ok(None),
        Some(HistoryBound::Time(time)) => Ok(commit_time(*time).or(Some(Timestamp::UNIX_EPOCH))),
        Some(HistoryBound::Position(..)) => Err(Error::config(
            "cannot find a position in a backup; give a time",
        )),
    };
    Ok(RestoreWindow {
        since: time(since)?,
        until: time(until)?,
    })
}
