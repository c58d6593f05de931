//! The part of `restore` that follows the state: the files, the audit events and the recordings of a backup.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use driftless_backup::{BackedUpFile, BackupContentKind, BackupRepository, DownloadedJournal};
use driftless_core::error::{Error, Result};
use driftless_core::model::DatasetKind;
use driftless_core::telemetry::wait_registry::waiting;
use driftless_lifecycle::ConfiguredSite;
use driftless_objects::config_keys::ObjectEndpointSettings as ObjectSettings;
use driftless_objects::object_layout::ObjectLayout;
use driftless_teleport::init::{
    BackedUpTeleportConfig, RestoredStores, below, default_log_of, side_of,
};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::backup::{extra_file_backup, uncovered};
use crate::cli::args::RestoreArgs;
use crate::cli::history_source::OpenedHistorySource;
use crate::cli::result_printer::{ResultPrinter, line, number};
use crate::commands::restore_members::MemberRestoreTarget;
use crate::commands::restore_site::RestoreSource;
use crate::config::{BackupMemberConfig, Config, generated_destination};
use crate::pitr::time_resolver::BackupHistory;

/// What a backup has beside the state, and where that goes.
pub(super) struct RemainingRestoreParts<'a> {
    config: &'a Config,
    options: &'a RestoreArgs,
    printer: ResultPrinter,
    backup: BackupRepository,
    /// The folder of `--files-to`, as an absolute path.
    root: Option<PathBuf>,
    files: Vec<BackedUpFile>,
    /// The restored `teleport.yaml`, and its `data_dir`.
    server: Option<(PathBuf, PathBuf)>,
    members: Vec<PlannedMemberRestore>,
    /// What could not be restored.
    failures: Vec<String>,
}

struct PlannedMemberRestore {
    name: String,
    kind: BackupContentKind,
    to: Option<MemberRestoreTarget>,
}

impl PlannedMemberRestore {
    fn is_recordings(&self) -> bool {
        self.kind == BackupContentKind::Objects(ObjectLayout::Recordings)
    }

    fn option(&self) -> &'static str {
        if self.is_recordings() {
            "--to-recordings"
        } else {
            "--to-audit"
        }
    }

    fn aim(&mut self, uri: &str, config: &Config) -> Result<()> {
        let to = match self.kind {
            BackupContentKind::Events => side_of(uri, DatasetKind::Audit)
                .and_then(|keys| generated_destination(&keys, config.timing))
                .map(MemberRestoreTarget::Events),
            BackupContentKind::Objects(layout) => ObjectSettings::parse(uri, layout)
                .map(|to| MemberRestoreTarget::Objects(to.into()))
                .map_err(|why| Error::config(format!("it {why}"))),
        };
        self.to = Some(to.map_err(|error| error.during(format!("read `{}`", self.option())))?);
        Ok(())
    }
}

impl<'a> RemainingRestoreParts<'a> {
    /// Reads the options, and lists the files. Writes nothing.
    pub(super) fn plan(
        archive: &'a OpenedHistorySource,
        history: &BackupHistory,
        download: &DownloadedJournal,
        options: &'a RestoreArgs,
        printer: ResultPrinter,
    ) -> Result<Self> {
        // Events and recordings do not go back with the state.
        let origin = &history.head.as_ref().unwrap_or(&download.last).origin;
        let root = options
            .files_to
            .as_ref()
            .map(std::path::absolute)
            .transpose();
        let mut rest = Self {
            config: &archive.config,
            options,
            printer,
            backup: history.backup.open()?,
            root: root.map_err(|error| Error::config("cannot use `--files-to`").because(error))?,
            files: download.files.values().cloned().collect(),
            server: None,
            members: origin
                .members
                .iter()
                .map(|(name, kind)| PlannedMemberRestore {
                    name: name.clone(),
                    kind: *kind,
                    to: None,
                })
                .collect(),
            failures: Vec::new(),
        };

        let teleport = rest.files.iter().enumerate().find_map(|(index, file)| {
            Some((index, BackedUpTeleportConfig::parse(&file.contents)?))
        });
        let lacking = uncovered(
            &Vec::from_iter(origin.members.values().copied()),
            teleport.is_some(),
        );
        if origin.dataset == DatasetKind::Cluster && !lacking.is_empty() {
            tracing::warn!("this backup lacks {}", lacking.join(", and "));
        }

        let logs = rest.aim_as_told()?;
        if let Some((index, teleport)) = teleport
            && let Err(error) = rest.fit_server(index, &teleport, &logs)
        {
            rest.failures.push(
                error
                    .during("fit teleport.yaml to the new addresses")
                    .to_string(),
            );
        }
        rest.list_files()?;
        Ok(rest)
    }

    /// Gives the members the destinations of the options. Returns those of audit events.
    fn aim_as_told(&mut self) -> Result<Vec<String>> {
        let mut audit = self.options.to_audit.iter();
        let mut recordings = self.options.to_recordings.iter();
        let mut logs = Vec::new();
        for member in &mut self.members {
            let uri = if member.is_recordings() {
                recordings.next()
            } else {
                audit.next()
            };
            if let Some(uri) = uri {
                member.aim(uri, self.config)?;
                logs.extend((member.kind == BackupContentKind::Events).then(|| uri.clone()));
            }
        }

        match audit
            .next()
            .map(|_| "--to-audit")
            .or(recordings.next().map(|_| "--to-recordings"))
        {
            Some(option) => Err(Error::config(format!(
                "cannot use `{option}`: the backup has nothing to write there"
            ))
            .with_remedy("See what it has", "driftless backup ls")),
            None => Ok(logs),
        }
    }

    /// Fits the file at `index` to the restore. Beside a state in SQLite, all else goes into its `data_dir` by default.
    fn fit_server(
        &mut self,
        index: usize,
        teleport: &BackedUpTeleportConfig,
        logs: &[String],
    ) -> Result<()> {
        let (Some(root), Some(state)) = (
            &self.root,
            self.options.to.as_ref().filter(|to| to.contains("://")),
        ) else {
            return Ok(());
        };
        let data_dir = teleport.data_dir(root);
        let is_rest_local = state.starts_with("sqlite:");

        if is_rest_local {
            if let Some(events) = self
                .members
                .iter_mut()
                .find(|member| member.kind == BackupContentKind::Events)
                && events.to.is_none()
            {
                events.to = Some(MemberRestoreTarget::Events(generated_destination(
                    &default_log_of(&data_dir),
                    self.config.timing,
                )?));
            }
            if let Some(recordings) = self
                .members
                .iter_mut()
                .find(|member| member.is_recordings())
                && recordings.to.is_none()
            {
                recordings.aim(&teleport.local_recordings(root), self.config)?;
            }
        }

        let stores = RestoredStores {
            root,
            files: self.files.iter().map(|file| file.path.as_path()).collect(),
            state,
            audit: logs,
            recordings: self.options.to_recordings.as_deref(),
            is_rest_local,
        };
        let fitted = teleport.fitted(&stores)?.into_bytes();

        let file = &mut self.files[index];
        self.server = Some((below(root, &file.path), data_dir));
        if fitted != file.contents {
            let original = BackedUpFile {
                path: file.path.with_added_extension("orig"),
                ..file.clone()
            };
            file.contents = fitted;
            // The new addresses may have passwords.
            file.mode &= 0o640;
            self.files.push(original);
        }
        Ok(())
    }

    /// Sends the members that have no destination yet to the stores that the file names for `site`.
    pub(super) fn aim_at(&mut self, site: ConfiguredSite, source: &RestoreSource) {
        for written in source
            .reader
            .backup
            .iter()
            .flat_map(|backup| &backup.members)
        {
            let Some(member) = self
                .members
                .iter_mut()
                .find(|member| member.name == written.name() && member.kind == written.kind())
            else {
                continue;
            };
            member.to.get_or_insert_with(|| match written {
                BackupMemberConfig::Objects(sides) => {
                    MemberRestoreTarget::Objects(sides.at(site).clone().into())
                }
                BackupMemberConfig::Events(pipeline) => MemberRestoreTarget::Events(Arc::clone(
                    pipeline
                        .dst
                        .as_ref()
                        .filter(|_| site == ConfiguredSite::Dst)
                        .unwrap_or(&pipeline.src),
                )),
            });
        }
    }

    pub(super) fn server(&self) -> Option<(&Path, &Path)> {
        self.server
            .as_ref()
            .map(|(file, data_dir)| (file.as_path(), data_dir.as_path()))
    }

    fn list_files(&self) -> Result<()> {
        for file in &self.files {
            let Some(root) = &self.root else {
                tracing::info!(
                    "the backup also has {}; `--files-to DIR` restores it",
                    file.path.display()
                );
                continue;
            };
            let path = below(root, &file.path).display().to_string();
            let text = format!(
                "file to restore: {path}, mode {:o}",
                extra_file_backup::restored_mode(file)
            );
            self.printer
                .event("file", &json!({ "path": path }), &line(text))?;
        }
        Ok(())
    }

    pub(super) fn restore_files(&mut self) -> Result<()> {
        let Some(root) = self.root.as_ref().filter(|_| !self.options.dry_run) else {
            return Ok(());
        };

        let mut restored = 0;
        for file in &self.files {
            match extra_file_backup::restore(file, root, self.options.force) {
                Ok(()) => restored += 1,
                Err(error) => self.failures.push(error.to_string()),
            }
        }
        if self.printer.json {
            return Ok(());
        }
        self.printer.text(&line(format!(
            "restored {restored} of {} files",
            self.files.len()
        )))
    }

    /// Returns where `member` goes: to its own destination, or else to that of another one of its kind. A pipeline that
    /// was renamed has a member under each name, and either may have what the other lacks.
    fn destination_of<'m>(
        &'m self,
        member: &'m PlannedMemberRestore,
    ) -> Option<&'m MemberRestoreTarget> {
        let mut of_its_kind = self
            .members
            .iter()
            .filter(|other| other.kind == member.kind);
        let shared = of_its_kind.find_map(|other| other.to.as_ref());
        member.to.as_ref().or(shared)
    }

    /// Restores the members.
    ///
    /// # Errors
    /// Transient, with all that could not be restored, files too.
    pub(super) async fn finish(mut self, stop: &CancellationToken) -> Result<()> {
        let mut failures = std::mem::take(&mut self.failures);
        for member @ PlannedMemberRestore { name, .. } in &self.members {
            let Some(to) = self.destination_of(member) else {
                tracing::warn!(
                    "{name} is in the backup, and was not restored; `{} URI` restores it, also without `--to`",
                    member.option()
                );
                continue;
            };

            let place = to.place(self.config)?;
            if self.options.dry_run {
                self.printer.event(
                    "member",
                    &json!({ "name": name, "to": place }),
                    &line(format!("{name}: would be added to {place}")),
                )?;
                continue;
            }

            tracing::info!("restoring {name} to {place}; the cluster may start meanwhile");
            let restoring = waiting(
                format!("the restore of {name}"),
                Box::pin(to.restore(self.config, &self.backup, name)),
            );
            match stop.run_until_cancelled(restoring).await {
                Some(Ok(done)) => {
                    done.warnings
                        .iter()
                        .for_each(|what| tracing::warn!("{name}: {what}"));
                    self.printer.event(
                        "member",
                        &done,
                        &line(format!("{name}: added {} to {place}", number(done.added))),
                    )?;
                    failures.extend(done.missing.iter().map(|what| format!("{name}: {what}")));
                }
                Some(Err(error)) => failures.push(format!("{name}: {error}")),
                None => failures.push(format!("{name}: stopped before it was complete")),
            }
        }

        let Some((first, others)) = failures.split_first() else {
            return Ok(());
        };
        others.iter().for_each(|what| tracing::error!("{what}"));
        let error = Error::transient(first.to_string());
        Err(if self.options.to.is_some() {
            error
                .with("the state is restored")
                .with_remedy("To finish the rest, add", "--skip-state")
        } else {
            error.with("the command may be repeated")
        })
    }
}
