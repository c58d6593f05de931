//! What a restore is asked to do, and what it reports.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use driftless_backup::{BackupEntryManifest, BackupRepository};
use driftless_core::endpoint::PipelineSide;
use driftless_core::error::{Error, Result};
use driftless_core::model::{BrakeHold, UnixMicros, commit_time};
use driftless_engine::write_admission::Overrides;
use driftless_lifecycle::TimelineName;
use driftless_lifecycle::recovery_point::{RecoveryRisk, Wanted};
use driftless_teleport::cluster_summary::ClusterSummary;
use driftless_teleport::rewind_review::{RewindChoices, RewindConsequences};
use jiff::Timestamp;
use serde::Serialize;
use tempfile::TempDir;

use super::member_writer::MemberRestoreReport;
use crate::config::{AnyPipeline, BackupConfig, BackupKeyring, Config, PipelineConfig};
use crate::pipeline::command_reports::RestoreReport;
use crate::pipeline::live_status::LiveStatus;
use crate::pitr::journal_inspection::HistoryBound;

/// Which state [`crate::Replicator::restore`] writes, and where.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The side of the configuration that becomes the primary.
    pub to: PipelineSide,
    /// The time of the state. By default the newest one before a disaster that nobody has accepted.
    pub at: Option<Timestamp>,
    /// The timeline to read, such as an abandoned one. By default the current one.
    pub timeline: Option<TimelineName>,
    /// Take it from the backup, which these keys decrypt, and not from the journal. The site then also gets the files,
    /// audit events and recordings that it lacks.
    pub identity: Option<BackupKeyring>,
    /// A site that is not empty needs [`Overrides::force`], and a primary also [`Overrides::servers_stopped`]. Without
    /// an `identity`, a site that has lost more than its state needs [`Overrides::accept_risk`].
    pub permissions: Overrides,
    /// What the state keeps from later.
    pub choices: RewindChoices,
}

/// A site that a restore has made the primary. Field names are stable: scripts read them.
#[derive(Clone, Debug, Serialize)]
pub struct SiteRestoreReport {
    /// What was read.
    #[serde(flatten)]
    pub restored: RestoreReport,
    /// Its backend and address.
    pub primary: String,
    /// The number of the new timeline. A cluster without a replica stays on 1.
    pub timeline: u64,
    /// What it means to have gone back.
    pub rewind: RewindConsequences,
    /// The URI of a backup of what was replaced, if the cluster has a backup.
    pub replaced: Option<String>,
    /// The audit events and recordings that were added. The command line reports each as an event of its own.
    #[serde(skip)]
    pub members: Vec<MemberRestoreReport>,
}

/// All options of a restore.
#[derive(Default)]
pub(crate) struct RestoreRequest {
    /// `src`, `dst` or a URI. By default, the pipeline's destination.
    pub to: Option<String>,
    pub at: Option<HistoryBound>,
    pub timeline: Option<TimelineName>,
    /// The backup with its identity.
    pub backup: Option<BackupConfig>,
    /// An absolute folder.
    pub files_to: Option<PathBuf>,
    pub to_audit: Vec<String>,
    pub to_recordings: Option<String>,
    pub skip_state: bool,
    pub if_empty: bool,
    /// Whether the operator has declared the result production.
    pub is_production: bool,
    pub dry_run: bool,
    pub permissions: Overrides,
    pub choices: RewindChoices,
}

impl RestoreRequest {
    pub(super) fn of_options(options: RestoreOptions, pipeline: &AnyPipeline) -> Result<Self> {
        let unlock = |keys| match pipeline.backup.clone() {
            Some(backup) => Ok(BackupConfig { keys, ..backup }),
            None => Err(Error::config(
                "cannot restore: the pipeline has no `backup`",
            )),
        };
        let to = match options.to {
            PipelineSide::Source => "src",
            PipelineSide::Sink => "dst",
        };

        Ok(Self {
            to: Some(to.to_owned()),
            at: options.at.map(|time| Some(time).into()),
            timeline: options.timeline,
            backup: options.identity.map(unlock).transpose()?,
            permissions: options.permissions,
            choices: options.choices,
            ..Self::default()
        })
    }

    /// Whether the operator has named a site of the configuration, and not an address.
    pub(crate) fn names_site(&self) -> bool {
        matches!(self.to.as_deref(), Some("src" | "dst"))
    }

    /// Whether the operator has named a place for files, audit events or recordings.
    pub(super) fn names_other_parts(&self) -> bool {
        self.files_to.is_some() || self.to_recordings.is_some() || !self.to_audit.is_empty()
    }

    /// Returns the URI of the state, if the operator has given one.
    pub(super) fn state_uri(&self) -> Option<&str> {
        self.to.as_deref().filter(|_| !self.names_site())
    }

    pub(super) fn wanted(&self, at: Option<&HistoryBound>) -> Result<Wanted> {
        match at {
            None => Ok(Wanted::LastGood),
            Some(HistoryBound::End) => Ok(Wanted::End),
            Some(HistoryBound::Time(time)) => {
                Ok(Wanted::At(commit_time(*time).unwrap_or_default()))
            }
            Some(HistoryBound::Position(..)) if self.backup.is_some() => Err(Error::config(
                "cannot find a position in a backup; give a time",
            )),
            Some(HistoryBound::Position(..)) => Ok(Wanted::Position),
        }
    }
}

/// A state that was written, or that a dry run would write.
pub(crate) struct RestoredState {
    pub restored: RestoreReport,
    pub rewind: RewindConsequences,
    /// Whether it has the heartbeats of agents.
    pub has_heartbeats: bool,
    /// Set if the destination is a site of the cluster.
    pub site: Option<SiteRestoreReport>,
}

/// What a restored backend is to its cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RestoredBackendRole {
    /// One of two sites.
    Primary,
    /// The only site.
    Alone,
    /// No site that a record knows.
    Copy,
}

/// Where a restore has put the files that start the cluster and protect it.
#[derive(Clone, Default)]
pub(crate) struct RestoredPlaces {
    pub teleport_config: Option<PathBuf>,
    pub data_dir: Option<PathBuf>,
    pub driftless_config: Option<PathBuf>,
}

/// A restored state on which auth servers may start.
pub(crate) struct RestoredCluster {
    pub config: Config,
    /// Its destination has the state.
    pub pipeline: PipelineConfig,
    pub contents: ClusterSummary,
    pub role: RestoredBackendRole,
    /// Whether users reach the cluster where they did before.
    pub keeps_address: bool,
    pub has_bots: bool,
    /// Whether the state has the heartbeats of agents.
    pub has_heartbeats: bool,
    /// The heartbeats of auth servers that the state has, each with its expiry.
    pub heartbeats: BTreeMap<String, UnixMicros>,
    pub places: RestoredPlaces,
    /// Whether the packaged service can use the restored configuration.
    pub is_service_ready: bool,
    /// `pipeline` may name a certificate in this folder.
    pub _staged_files: Option<TempDir>,
}

/// What a restore has decided or done.
pub(crate) enum RestoreEvent<'a> {
    /// `--if-empty` has changed nothing, for this reason.
    Skipped(&'static str),
    /// The backup has this branch, which the restore ignores.
    Branch(&'a (BackupRepository, BackupEntryManifest)),
    /// The restore stops before this disaster, at that time.
    BeforeDamage(&'a BrakeHold, Option<Timestamp>),
    /// The restore goes as far as the backup does.
    BackupEnd(Option<Timestamp>),
    Risk(RecoveryRisk),
    /// A file is to be restored at this path, with that mode.
    File(&'a std::path::Path, u32),
    FilesWritten(usize),
    Cluster(&'a ClusterSummary),
    State(&'a RestoredState, Duration),
    ServersMayStart(&'a RestoredCluster),
    /// A dry run would add the audit events or recordings of this name to that place.
    MemberPlanned(&'a str, &'a str),
    /// They were added to that place.
    Member(&'a MemberRestoreReport, &'a str),
}

/// Shows a restore to its user.
pub(crate) trait RestoreObserver {
    fn report(&mut self, event: RestoreEvent<'_>) -> Result<()>;

    /// Awaits `work`, which keeps `status` up to date.
    async fn watch<T>(&mut self, _status: LiveStatus, work: impl Future<Output = T>) -> T {
        work.await
    }
}

/// Makes the library's result of the events.
#[derive(Default)]
pub(super) struct ReportCollector {
    pub report: Option<SiteRestoreReport>,
}

impl RestoreObserver for ReportCollector {
    fn report(&mut self, event: RestoreEvent<'_>) -> Result<()> {
        match (event, &mut self.report) {
            (RestoreEvent::State(state, _), report) => report.clone_from(&state.site),
            (RestoreEvent::Member(member, _), Some(report)) => report.members.push(member.clone()),
            _ => {}
        }
        Ok(())
    }
}
