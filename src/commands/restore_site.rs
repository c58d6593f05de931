//! `restore` into one of a cluster's own two sites, which makes that site the primary of a new
//! timeline. Any other destination gets a copy, and changes no role.
//!
//! The state is first restored into a scratch backend and checked there. So a damaged history or a
//! wrong time is refused before the site changes.

use std::path::Path;
use std::sync::Arc;

use driftless_backup::{BackupEntryManifest, RestoreWindow, address_of_site};
use driftless_core::endpoint::{EndpointSettings, PipelineSide};
use driftless_core::error::{CommandObjection, Error, ErrorKind, Result};
use driftless_core::failpoint;
use driftless_core::live_cluster_guard::LiveClusterGuard as _;
use driftless_core::model::{
    BrakeHold, ChangeBatch, Checkpoint, DataLayout, OwnerId, UnixMicros, commit_time,
};
use driftless_core::page_reader::any_row;
use driftless_core::timing_settings::wall_clock;
use driftless_engine::write_admission::Overrides;
use driftless_journal::relay::blocking;
use driftless_journal::{JournalReader, aliases, snapshots, unbroken};
use driftless_lifecycle::{
    AdvisedCommand, ConfiguredSite, LifecycleCommand, Refusal, SiteRole, TimelineFork, TimelineId,
    TimelineName, TimelineTree, TransitionAction,
};
use driftless_teleport::cluster_summary::{ClusterSummary, derived_id, read_authorities};
use driftless_teleport::rewind_review::{RewindChoices, RewindConsequences, RewindReview};
use jiff::Timestamp;
use serde::Serialize;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::backup::damage_scanner::OperatorAcceptedDamage;
use crate::backup::installation_identity::{mark_restored, refuse_live_production};
use crate::backup::{self, damage_scanner};
use crate::commands::rewind_review::{
    JournalWithEncoding, RewindReviewer, add_kept, quietly, scratch_route,
};
use crate::config::{AnyPipeline, BackupConfig, BackupKeyring, Config, PipelineConfig};
use crate::pipeline::command_lock::CommandLock;
use crate::pipeline::command_reports::RestoreReport;
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::scratch_folder::ScratchFolder;
use crate::pipeline::source_readers::{self, ReadOnlyJournal};
use crate::pipeline::{ca_pins, clone_once, pipeline_builder, progress_probe};
use crate::pipeline_ownership::{self, PipelineOwnership};
use crate::pitr::backup_history;
use crate::pitr::history::show::each_item;
use crate::pitr::journal_inspection::HistoryBound;
use crate::pitr::restore::{RestoreWriteOptions, restore};
use crate::pitr::time_resolver::{
    BackupHistory, JournalHistory, RecoveryTimeOrigin, before_backlog, find_outrun,
    newest_backup_entry, offer_backup, point_at, refuse_outrun, time_before_gap,
};
use crate::registry::codec;
use crate::sites::cluster_sites::ClusterSites;
use crate::sites::observe::{ClusterView, CommandEvidence};
use crate::sites::replication_direction;
use crate::sites::site_records::release;
use crate::sites::write_guard::DestinationWritePermit;
use crate::state_dir::StateDir;

/// Which state [`crate::Replicator::restore`] writes, and where.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The side of the configuration that becomes the primary.
    pub to: PipelineSide,
    /// The time of the state. By default the newest one before a disaster that nobody has accepted.
    pub at: Option<Timestamp>,
    /// The timeline to read, such as an abandoned one. By default the current one.
    pub timeline: Option<TimelineName>,
    /// Take it from the backup, which these keys decrypt, and not from the journal.
    pub identity: Option<BackupKeyring>,
    /// A site that is not empty needs [`Overrides::force`], and a primary also [`Overrides::servers_stopped`].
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
}

/// What the operator has said about a restore.
#[derive(Clone, Copy)]
pub(crate) struct RestoreConsent {
    pub permissions: Overrides,
    pub choices: RewindChoices,
    pub dry_run: bool,
}

/// The history that a restore reads.
pub(crate) struct RestoreSource {
    /// The pipeline that has captured it.
    pub reader: AnyPipeline,
    pub log: ReadOnlyJournal,
    /// Set if it was downloaded.
    pub backup: Option<BackupConfig>,
    /// The timeline that the operator has named.
    pub chosen: Option<TimelineName>,
}

/// What the replica and the backup know. The holds are those of a journal's timeline.
struct WitnessReport {
    replica_holds: Vec<BrakeHold>,
    backup_hold: Option<BrakeHold>,
    replica_cluster: Option<Uuid>,
    backup_cluster: Option<Uuid>,
    replica_position: Option<Checkpoint>,
}

impl WitnessReport {
    fn holds(&self) -> impl Iterator<Item = &BrakeHold> {
        self.replica_holds.iter().chain(&self.backup_hold)
    }
}

impl RestoreSource {
    /// Opens the journal of the `written` pipeline that proves `time`.
    pub(crate) async fn journal(
        config: &Config,
        written: &AnyPipeline,
        chosen: Option<TimelineName>,
        time: Option<Timestamp>,
    ) -> Result<Self> {
        let (reader, log) = JournalHistory::open(config, written, chosen)?
            .at(time)
            .await?;
        Ok(Self {
            reader,
            log,
            backup: None,
            chosen,
        })
    }

    /// Returns the first disaster that no operator has accepted.
    ///
    /// # Errors
    /// Config, if the journal lacks the last state before that disaster.
    pub(crate) async fn unaccepted_damage(&self, config: &Config) -> Result<Option<BrakeHold>> {
        let Some(threshold) = self.reader.brake else {
            return Ok(None);
        };
        let local = StateDir::new(&config.state_dir, &self.reader.name);
        let state = local.state();
        let progress = local.progress();
        let accepted = progress.complete.and_then(commit_time).max(state.resumed);

        let began = self.first_snapshot_time().await;
        let mut witnessed = None;
        if began > accepted {
            witnessed = Some(Box::pin(self.ask_witnesses(config)).await?);
        }
        let cached = state
            .replica_hold
            .filter(|(timeline, _)| *timeline == self.timeline())
            .map(|(_, hold)| hold);

        // The journal does not show what happened before it began, or in a gap, such as a rollback.
        let is_unseen = |hold: &BrakeHold| {
            let is_open = hold.accepted.is_none() && Some(hold.since) > accepted;
            is_open && (Some(onset(hold)) < began || hold.gap_in.is_some())
        };
        let unseen = witnessed
            .iter()
            .flat_map(WitnessReport::holds)
            .chain(&cached)
            .filter(|hold| is_unseen(hold))
            .min_by_key(|hold| onset(hold));

        if let Some(hold) = unseen.filter(|hold| Some(onset(hold)) < began) {
            let error = no_time_before(hold, "before this journal began");
            let can_fail_over = witnessed
                .as_ref()
                .is_some_and(|report| report.replica_holds.iter().any(is_unseen));
            return Err(self
                .offer_other_copies(config, error, can_fail_over)?
                .with_remedy("For the damaged state, add", "--at end"));
        }

        let consent = OperatorAcceptedDamage {
            resumed: state.resumed,
            given: progress.consent,
            applied: accepted,
        };
        let rules = damage_scanner::rules_of(&self.reader, threshold)?;
        let mut first = damage_scanner::first_hold(self.log.clone(), rules, None, consent).await?;
        if let Some(hold) = unseen
            && first
                .as_ref()
                .is_none_or(|seen| Some(onset(hold)) < seen.before)
        {
            first = Some(BrakeHold {
                before: hold.before.or(accepted),
                ..hold.clone()
            });
        }

        let Some(hold) = first else {
            self.require_snapshot_after_gap().await?;
            if let Some(witnessed) = &witnessed {
                Box::pin(self.require_same_cluster(config, witnessed)).await?;
            }
            return Ok(None);
        };
        let Some(before) = hold.before else {
            let error = no_time_before(&hold, "in a gap of the journal")
                .with_remedy("Find one for `--at`", "driftless history");
            return Err(offer_backup(error, &self.reader));
        };

        Box::pin(self.require_last_good_state(config, before, cached, witnessed)).await?;
        Ok(Some(hold))
    }

    /// Fails if no snapshot follows the last gap of a cluster's journal. That of a wiped source never does.
    async fn require_snapshot_after_gap(&self) -> Result<()> {
        let ReadOnlyJournal { disk, keys, .. } = self.log.clone();
        let is_unbroken = move || match snapshots(&disk, &keys)?.last() {
            Some(newest) => unbroken(&disk, &keys, newest.began, u64::MAX),
            None => Ok(true),
        };

        // The restore itself says what else is wrong with a journal.
        if self.reader.src.layout() != DataLayout::Cluster
            || blocking("read the history", is_unbroken)
                .await
                .unwrap_or(true)
        {
            return Ok(());
        }

        let error = Error::config(
            "this journal has no snapshot since its last gap: one is under way, or the source was wiped",
        );
        Err(
            offer_backup(error.during("restore the newest state"), &self.reader)
                .with_remedy("See which", "driftless status"),
        )
    }

    /// Fails if the journal ends without the cluster that the replica or the backup has. No hold shows that, because
    /// neither takes anything from a source that was wiped or installed anew.
    async fn require_same_cluster(&self, config: &Config, witnessed: &WitnessReport) -> Result<()> {
        let known = [witnessed.replica_cluster, witnessed.backup_cluster];
        if known == [None, None] {
            return Ok(());
        }
        // The restore itself says what is wrong with a journal.
        let Ok(last) = self.last_cluster().await else {
            return Ok(());
        };
        if last.id.is_some() && known.contains(&last.id) && last.refusals().is_empty() {
            return Ok(());
        }

        let error = Error::config(
            "the source lacks the cluster that its copies have, and may have lost it before this journal began",
        )
        .during("choose a time before the damage");
        Err(self
            .offer_other_copies(config, error, witnessed.replica_cluster.is_some())?
            .with_remedy("For the damaged state, add", "--at end"))
    }

    /// Returns the cluster that the journal has at its end.
    async fn last_cluster(&self) -> Result<ClusterSummary> {
        let JournalWithEncoding { log, source } = self.encoded();
        let codec = codec(&*source)?;

        quietly(move || {
            let mut rows = ChangeBatch::unpooled();
            each_item(&log, &*source, None, ClusterSummary::concerns, |row| {
                rows.push_row(row)
            })?;

            let mut cluster = ClusterSummary::default();
            rows.rows().try_for_each(|row| cluster.note(row, &*codec))?;
            Ok(cluster)
        })
        .await
    }

    /// Fails if the damage lies in a gap or a backlog after the time `before`, and the last good state does too: the
    /// journal cannot prove that time, or others know a later one. This machine has `cached` a hold of the replica.
    /// `witnessed` is set if the others were asked already.
    async fn require_last_good_state(
        &self,
        config: &Config,
        before: Timestamp,
        cached: Option<BrakeHold>,
        witnessed: Option<WitnessReport>,
    ) -> Result<()> {
        let is_in_gap = async |time: UnixMicros| {
            let last = time_before_gap(&self.log, time).await;
            last.is_ok_and(|last| last <= before.as_microsecond())
        };
        let is_in_backlog = async |time: UnixMicros| {
            let last = before_backlog(&self.log, time).await;
            last.is_some_and(|last| last <= before)
        };

        let point = point_at(&self.log, before.as_microsecond()).await;
        let unproven = point
            .err()
            .filter(|error| error.kind() == ErrorKind::Config);
        let next = before.as_microsecond() + 1;
        let may_be_backlog = self.reader.src.traits().merges_backlog;
        if unproven.is_none() && !may_be_backlog && !is_in_gap(next).await {
            return Ok(());
        }

        let witnessed = match witnessed {
            Some(known) => known,
            None => Box::pin(self.ask_witnesses(config)).await?,
        };
        let is_replica_in_backlog = match &witnessed.replica_position {
            Some(position) if may_be_backlog => self.lies_within_transaction(position).await,
            _ => false,
        };
        let good_times = witnessed
            .holds()
            .chain(&cached)
            .filter_map(|hold| hold.before);
        let error = match (unproven, good_times.filter(|time| *time > before).min()) {
            (Some(error), _) => error,
            (None, Some(later))
                if is_in_gap(later.as_microsecond()).await
                    || is_in_backlog(later.as_microsecond()).await =>
            {
                Error::config(format!(
                    "the cluster was sound until {later}, and this journal has no state between \
                     {before} and the damage"
                ))
            }
            (None, _) if is_replica_in_backlog => Error::config(format!(
                "the replica has changes after {before}, which this journal has only together with the damage"
            )),
            (None, _) => return Ok(()),
        };

        let error = error.during("choose a time before the damage");
        let is_held = witnessed
            .replica_holds
            .iter()
            .any(|hold| hold.accepted.is_none());
        let can_fail_over = is_held || is_replica_in_backlog;
        Err(self
            .offer_other_copies(config, error, can_fail_over)?
            .with_remedy("If the changes were right, add", "--at end"))
    }

    /// Whether the journal has the changes before and after `position` only as one transaction.
    async fn lies_within_transaction(&self, position: &Checkpoint) -> bool {
        let ReadOnlyJournal { disk, keys, .. } = self.log.clone();
        let position = position.tail();

        let search = move || aliases(&disk, &keys, &position, JournalReader::settled(&*disk));
        let found = blocking("read the history", search).await;
        found.is_ok_and(|found| !found.is_empty())
    }

    /// Adds the backup to an `error` about the journal, and the replica if the cluster `can_fail_over`.
    fn offer_other_copies(
        &self,
        config: &Config,
        error: Error,
        can_fail_over: bool,
    ) -> Result<Error> {
        let error = offer_backup(error, &self.reader);
        Ok(match self.sites(config)?.filter(|_| can_fail_over) {
            Some(sites) => {
                let command = sites.command(AdvisedCommand::PromoteBeforeDamage(None));
                error.with_remedy("Fail over", command)
            }
            None => error,
        })
    }

    /// Returns when the journal's first snapshot was complete. The restore itself says what is wrong with a journal.
    async fn first_snapshot_time(&self) -> Option<Timestamp> {
        let ReadOnlyJournal { disk, keys, .. } = self.log.clone();
        let all = blocking("read the history", move || snapshots(&disk, &keys)).await;
        commit_time(all.ok()?.first()?.ended_at)
    }

    /// Asks the replica and the backup, as far as they answer.
    async fn ask_witnesses(&self, config: &Config) -> Result<WitnessReport> {
        let sites = self.sites(config)?;
        let of_replica = async {
            match &sites {
                Some(sites) => tokio::join!(
                    sites.replica_holds(self.timeline()),
                    sites.replica_cluster(),
                    sites.replica_position()
                ),
                None => (Vec::new(), None, None),
            }
        };
        let ((replica_holds, replica_cluster, replica_position), newest) =
            tokio::join!(of_replica, newest_backup_entry(config, &self.reader));

        // A test cluster, or a site that a promotion has left behind, may rightly be another cluster.
        let is_same_cluster = replica_position.is_some()
            && config.replica_of(&self.reader).is_some_and(|replica| {
                replica.is_standby() && replication_direction::refuse_one_way(replica).is_ok()
            });

        // The journal alone may do, so a backup that cannot be opened is only silent.
        let newest = newest.unwrap_or_default();
        let backup_cluster = newest.as_ref().and_then(|newest| newest.cluster.as_deref());
        Ok(WitnessReport {
            replica_holds,
            replica_position,
            replica_cluster: replica_cluster.filter(|_| is_same_cluster),
            backup_cluster: backup_cluster.map(derived_id),
            backup_hold: newest
                .filter(|newest| newest.timeline() == self.timeline())
                .and_then(|newest| newest.brake.hold),
        })
    }

    /// Opens the cluster's sites, if it has a replica.
    fn sites(&self, config: &Config) -> Result<Option<ClusterSites>> {
        let replica = config.replica_of(&self.reader);
        replica
            .map(|one| ClusterSites::open(config, one))
            .transpose()
    }

    /// Returns the backup that the restored cluster will add to.
    fn production_backup(&self) -> Option<&BackupConfig> {
        self.reader.backup.as_ref().or(self.backup.as_ref())
    }

    fn encoded(&self) -> JournalWithEncoding {
        JournalWithEncoding {
            log: self.log.clone(),
            source: Arc::clone(&self.reader.src),
        }
    }

    /// Opens the end of the history, which may be on a later timeline.
    async fn newest(&self, config: &Config) -> Result<JournalWithEncoding> {
        if let Some(backup) = self.backup.clone() {
            return JournalWithEncoding::of_download(
                BackupHistory::open(config, backup, self.chosen)
                    .await?
                    .end()
                    .await?,
            );
        }

        Ok(self.newest_journal(config).await?.encoded())
    }

    async fn newest_journal(&self, config: &Config) -> Result<Self> {
        let written = config.sources().find(|one| one.name == self.reader.name);
        let written = written.as_ref().unwrap_or(&self.reader);
        Self::journal(config, written, self.chosen, None).await
    }

    /// Fails if the restore depends on changes that only another machine has captured: for the newest state, or for the
    /// locks and keys that an earlier one keeps from later. `records` is `None` unless it writes to one of two sites.
    pub(crate) async fn refuse_outrun(
        &self,
        config: &Config,
        records: Option<(&ClusterView, ConfiguredSite)>,
        is_earlier: bool,
        choices: RewindChoices,
    ) -> Result<()> {
        // The resolver has proven an earlier state itself.
        if self.backup.is_some() || (is_earlier && choices.exact) {
            return Ok(());
        }

        let successor = match records {
            Some((view, to)) => self.successor_by_records(config, view, to).await,
            None if is_earlier => self.successor_by_history(config).await?,
            None => {
                return Box::pin(refuse_outrun(config, &self.reader, &self.log, self.chosen)).await;
            }
        };
        let Some(successor) = successor else {
            return Ok(());
        };

        let error = Error::config(format!("this journal has ended, and {successor}"))
            .during(format!("restore {}", self.reader.name));
        let error = offer_backup(error, &self.reader);
        Err(if is_earlier {
            offer_exact(error)
        } else {
            error
        })
    }

    /// Says who has later changes than this machine's journals, and what to do, if the sites know of anybody. The
    /// restore writes `to` one of them.
    async fn successor_by_records(
        &self,
        config: &Config,
        view: &ClusterView,
        to: ConfiguredSite,
    ) -> Option<String> {
        if let Some(capturer) = view.other_capturer().await {
            let host = capturer.host();
            return Some(format!("another machine has gone on; restore on {host}"));
        }

        // Nobody has captured the timeline of this primary, and the review reads the primary itself.
        let timeline = view.topology.timeline().id();
        let is_primary = matches!(view.topology.role(to), Some(SiteRole::Primary { .. }));
        if is_primary && self.timeline() != timeline {
            return None;
        }

        // A lost site names no capturer.
        let complete = view.current_backup()?.complete?;
        let newest = self.newest_journal(config).await.ok();
        let observed = newest
            .filter(|newest| newest.timeline() == timeline)
            .and_then(|newest| source_readers::observed(config, &newest.reader).complete);
        (Some(complete.as_microsecond()) > observed).then(|| {
            format!("the backup goes on until {complete:.0}; restore on the machine that wrote it")
        })
    }

    /// The same without asking a site.
    async fn successor_by_history(&self, config: &Config) -> Result<Option<String>> {
        let is_behind = match self.newest_journal(config).await {
            Ok(newest) => {
                let outrun = find_outrun(config, &newest.reader, &newest.log, self.chosen);
                Box::pin(outrun).await?.is_some()
            }
            // This machine has not captured the current timeline.
            Err(error) if error.kind() == ErrorKind::Config => true,
            Err(error) => return Err(offer_exact(error)),
        };
        Ok(is_behind.then(|| "the cluster has gone on".to_owned()))
    }

    /// Reviews the state `at` for the destination of `pipeline`, which has no later one.
    pub(crate) async fn review_copy(
        &self,
        config: &Config,
        pipeline: &PipelineConfig,
        at: &HistoryBound,
        choices: RewindChoices,
    ) -> Result<RewindReview> {
        let reviewer = RewindReviewer::new(pipeline)
            .with_history(self.encoded(), at.clone())
            .await?;
        self.finish_review(config, reviewer, at, choices).await
    }

    /// Shows `reviewer` what followed `at`. Fails if the operator must choose.
    async fn finish_review(
        &self,
        config: &Config,
        mut reviewer: RewindReviewer,
        at: &HistoryBound,
        choices: RewindChoices,
    ) -> Result<RewindReview> {
        let since = at.time().map_or_else(wall_clock, Timestamp::as_microsecond);
        if !self.is_end(at) {
            let newest = Box::pin(self.newest(config)).await;
            reviewer = reviewer
                .with_later(self.encoded(), since, Some(newest))
                .await?;
        }

        let (review, warning) = reviewer.decide(choices);
        if let Some(warning) = warning {
            tracing::warn!("{warning}");
        }
        if review.questions.is_empty() {
            return Ok(review);
        }

        // One run names all choices.
        let sentences = Vec::from_iter(review.questions.iter().map(|one| one.what.as_str()));
        let all = CommandObjection {
            what: sentences.join("; and "),
            remedies: review
                .questions
                .into_iter()
                .flat_map(|one| one.remedies)
                .collect(),
        };
        Err(all
            .into_error(ErrorKind::Config)
            .during(format!("restore {}", self.reader.name)))
    }

    /// Whether the history has nothing after `at`.
    pub(crate) fn is_end(&self, at: &HistoryBound) -> bool {
        matches!(at, HistoryBound::End)
            && self
                .log
                .download
                .as_ref()
                .is_none_or(|download| download.continues.is_none())
    }

    fn timeline(&self) -> TimelineId {
        let download = self.log.download.as_ref();
        download.map_or(self.reader.direction.timeline, |download| {
            download.last.timeline()
        })
    }
}

/// Restores the only cluster of the `written` file.
pub(crate) async fn restore_cluster(
    written: &Config,
    options: RestoreOptions,
) -> Result<SiteRestoreReport> {
    let no_cluster = || {
        Error::config(
            "cannot restore in place: choose one pipeline that copies all of a cluster's state",
        )
    };
    let [pipeline] = written.leaders()[..] else {
        return Err(no_cluster());
    };
    let origin = written.origin_of(pipeline).unwrap_or(pipeline).to_any();

    let (source, default) = match options.identity {
        None => {
            let source =
                RestoreSource::journal(written, &origin, options.timeline, options.at).await?;
            let hold = if options.at.is_none() {
                source.unaccepted_damage(written).await?
            } else {
                None
            };
            (source, hold.and_then(|hold| hold.before))
        }
        Some(keys) => {
            let backup = BackupConfig {
                keys,
                ..origin
                    .backup
                    .clone()
                    .ok_or_else(|| Error::config("cannot restore: the pipeline has no `backup`"))?
            };
            let history = BackupHistory::open(written, backup, options.timeline).await?;
            let (download, default) = match options.at {
                Some(at) => (
                    history
                        .download(RestoreWindow::at(at), RecoveryTimeOrigin::Named)
                        .await?,
                    None,
                ),
                None => {
                    let point = Box::pin(history.default_point()).await?;
                    (point.download, point.at)
                }
            };
            let reader = PipelineConfig {
                src: backup_history::source(&download.last.origin, None)?,
                ..origin.clone()
            };
            (
                RestoreSource {
                    reader,
                    log: download.into(),
                    backup: Some(history.backup),
                    chosen: options.timeline,
                },
                default,
            )
        }
    };
    let at = HistoryBound::from(options.at.or(default));

    let dst = if options.to == PipelineSide::Source {
        &origin.src
    } else {
        &pipeline.dst
    };
    let site = SiteRestore::find(written, &source, dst, true)
        .await?
        .ok_or_else(no_cluster)?;
    let restoring = site.run(
        &source,
        &at,
        RestoreConsent {
            permissions: options.permissions,
            choices: options.choices,
            dry_run: false,
        },
        LiveStatus::new(&pipeline.name),
        CancellationToken::new(),
    );
    Box::pin(restoring).await?.ok_or_else(Error::stopped)
}

/// A restore whose destination is a site of the cluster.
pub(crate) struct SiteRestore<'c> {
    config: &'c Config,
    /// `None` for a cluster without a replica. Its only site has no record.
    sites: Option<ClusterSites>,
    pub to: ConfiguredSite,
    /// Leads from the history to the site.
    pub pipeline: PipelineConfig,
}

impl<'c> SiteRestore<'c> {
    /// Returns `None` unless `dst` is a site that the operator has named as one (`is_named`), or that
    /// a record knows. A file alone proves nothing: it may be a copy with the `dst` of a rehearsal.
    pub(crate) async fn find(
        written: &'c Config,
        source: &RestoreSource,
        dst: &Arc<dyn EndpointSettings>,
        is_named: bool,
    ) -> Result<Option<Self>> {
        let reader = &source.reader;
        let mut pipeline = PipelineConfig {
            src: backup_history::encoding_of(&*reader.src),
            ..reader.clone()
        }
        .with_dst(Arc::clone(dst));
        if reader.src.layout() != DataLayout::Cluster
            || !pipeline.is_standby()
            || replication_direction::refuse_one_way(&pipeline).is_err()
        {
            return Ok(None);
        }

        let address = written.open_sink(&pipeline)?.place;
        let backed_up = source
            .log
            .download
            .as_ref()
            .and_then(|download| download.last.origin.timeline.as_ref());
        let in_backup = backed_up
            .and_then(|claim| Some((&claim.primary.pair, claim.primary.pair.site_at(&address)?)));
        let mut is_ambiguous =
            backed_up.is_some_and(|claim| claim.primary.pair.is_ambiguous(&address));

        let mut in_file = None;
        if let Some(replica) = written.replica_of(reader) {
            let sites = ClusterSites::open(written, replica)?;
            let origin = written.origin_of(replica).unwrap_or(replica);
            let by_settings = [
                (ConfiguredSite::Src, &origin.src),
                (ConfiguredSite::Dst, &replica.dst),
            ]
            .into_iter()
            .find_map(|(site, settings)| settings.same_store(&**dst).map(|_| site));

            let to = if sites.pair.is_ambiguous(&address) {
                is_ambiguous = true;
                by_settings
            } else {
                sites.pair.site_at(&address)
            };
            in_file = to.map(|to| (to, sites));
        }

        let (to, mut sites) = match (in_file, in_backup) {
            (Some((to, sites)), _)
                if is_named || in_backup.is_some() || is_recorded(&sites, to).await =>
            {
                (to, sites)
            }
            (_, Some((pair, to))) => (
                to,
                ClusterSites::open_one(written, &pipeline, pair.clone(), to)?,
            ),
            _ if is_ambiguous => {
                return Err(Error::config(format!(
                    "cannot restore into {address}: both sites have that address; \
                     use their file, with `--to src` or `--to dst`"
                )));
            }
            _ => {
                let is_own = written
                    .backup_pipelines
                    .iter()
                    .any(|one| one.name == reader.name && one.src.same_store(&**dst).is_some());
                let is_recorded = source.log.download.as_ref().is_some_and(|download| {
                    let sites = download.last.origin.sites.iter();
                    sites
                        .map(|site| address_of_site(site))
                        .eq([address.as_str()])
                });
                return Ok((is_own || is_recorded).then_some(Self {
                    config: written,
                    sites: None,
                    to: ConfiguredSite::Src,
                    pipeline,
                }));
            }
        };
        sites.backup = source.backup.clone().or(sites.backup);
        pipeline.name = sites.name().to_owned();
        Ok(Some(Self {
            config: written,
            sites: Some(sites),
            to,
            pipeline,
        }))
    }

    /// Restores the state `at`. Returns `None` if told to stop first; the gate then stays shut until
    /// the command is repeated.
    ///
    /// # Errors
    /// Those of [`restore`]. Config, if that state is no cluster, or if a permission is missing.
    pub(crate) async fn run(
        &self,
        source: &RestoreSource,
        at: &HistoryBound,
        consent: RestoreConsent,
        status: LiveStatus,
        stop: CancellationToken,
    ) -> Result<Option<SiteRestoreReport>> {
        let Self {
            config,
            to,
            pipeline,
            ..
        } = self;
        let mut view = self.observe(source, at).await?;
        let local = StateDir::new(&config.state_dir, &pipeline.name);

        let busy =
            || Error::transient("another restore of this cluster is running on this machine");
        let folder = ScratchFolder::after_cleanup(&local, "restore")
            .await?
            .ok_or_else(busy)?;
        let fill = PipelineConfig {
            dst: folder.backend()?,
            ..pipeline.clone()
        };
        if let Some(database) = config
            .open_sink(pipeline)?
            .database
            .filter(|_| view.is_none() && !consent.dry_run)
        {
            database.create().await?;
        }
        let mut route = OpenPipeline::reading(config, pipeline, Arc::clone(&fill.dst)).await?;
        if view.is_none() {
            route.id = backup::restore_id(&pipeline.name);
        }
        let replaces = self
            .admit(view.as_ref(), &route, consent.permissions)
            .await?;
        if !consent.permissions.servers_stopped {
            Box::pin(self.refuse_namesake(source, &route)).await?;
        }
        if !self.has_peer()
            && !consent.permissions.force
            && let Some(backup) = source.production_backup()
        {
            Box::pin(refuse_live_production(&backup.open()?, config.timing))
                .await
                .map_err(|error| error.during(format!("restore {}", pipeline.name)))?;
        }

        let reading = restore(
            config,
            &fill,
            &source.log,
            at,
            RestoreWriteOptions::default(),
            status.clone(),
            stop.clone(),
        );
        let restored = match Box::pin(reading).await {
            Ok(Some(restored)) => restored,
            Ok(None) => return Ok(None),
            Err(error) if source.backup.is_none() => {
                return Err(offer_backup(error, &source.reader));
            }
            Err(error) => return Err(error),
        };
        let is_earlier = restored.later || at.time().is_some();
        match (&source.backup, &view) {
            (None, Some(view)) => {
                self.refuse_stale_journal(view, source, at, is_earlier, consent.choices)
                    .await?
            }
            (None, None) => {
                source
                    .refuse_outrun(config, None, is_earlier, consent.choices)
                    .await?
            }
            (Some(_), _) => {}
        }

        let scratch = scratch_route(config, &fill)?;
        let contents = read_authorities(&*scratch.whole_sink, &*scratch.codecs()?[1]).await?;
        if let Some(why) = contents.refusals().first() {
            let error = self
                .refusal(format!("at {at}, {why}"))
                .with_remedy("Find an earlier time for `--at`", "driftless history");
            return Err(offer_backup(error, &source.reader));
        }

        let time = match at {
            HistoryBound::Time(time) => commit_time(*time),
            HistoryBound::Position(..) => restored.last.or(restored.snapshot_ended),
            HistoryBound::End => None,
        };
        let mut reviewer = RewindReviewer::new(pipeline)
            .with_site(&scratch, &route, false)
            .await?;

        // The other site may have locks that no history has got.
        if let Some(view) = view.as_ref().filter(|_| !consent.choices.exact)
            && let Some((store, codec)) = view.current_items(to.other())
        {
            let limit = config.timing.limits.progress;
            reviewer = Box::pin(reviewer.with_other_site(store, codec, &contents, limit)).await;
        }
        let review = source
            .finish_review(config, reviewer, &time.into(), consent.choices)
            .await?;
        add_kept(&scratch, &review).await?;

        let mut actions = vec![TransitionAction::Restore(*to)];
        if let Some(view) = &view {
            let facts = CommandEvidence {
                cluster: contents.id,
                ..CommandEvidence::default()
            };
            actions = view
                .decide_with(
                    LifecycleCommand::Restore {
                        to: *to,
                        at: time,
                        from: source.timeline(),
                    },
                    facts,
                )
                .await?;
        }

        let mut done = SiteRestoreReport {
            restored,
            primary: route.sink.place.clone(),
            timeline: 1,
            rewind: review.consequences,
            replaced: None,
        };
        if !consent.dry_run {
            let _lock = self.make_way().await?;
            if replaces {
                done.replaced = self.save_replaced(source, &local).await?;
            }

            // The site now gets heartbeats of the past, and `Restoring` keeps its gate shut.
            route.permit = DestinationWritePermit::Granted;
            route.overwrites = true;
            let owner = pipeline_ownership::identify(&local)?;
            for action in &actions {
                if let TransitionAction::Restore(_) = action {
                    if !Box::pin(self.write(source, &route, &owner, &status, &stop)).await? {
                        return Ok(None);
                    }
                } else if let Some(view) = &mut view {
                    view.execute(std::slice::from_ref(action), &owner).await?;
                }
            }
            Box::pin(self.tell_backup(view.as_ref())).await;
            // A new machine may get a configuration without the peer. An earlier mark would end with the old timeline.
            if self.has_peer() && source.log.download.is_some() {
                Box::pin(self.mark_as_production(source, &route)).await?;
            }
        }

        if let Some(view) = view {
            done.timeline = view.topology.timeline().number() + u64::from(consent.dry_run);
        }
        Ok(Some(done))
    }

    /// Whether the cluster has a second site.
    pub(crate) fn has_peer(&self) -> bool {
        self.sites.is_some()
    }

    async fn observe(
        &self,
        source: &RestoreSource,
        at: &HistoryBound,
    ) -> Result<Option<ClusterView>> {
        let Some(sites) = &self.sites else {
            return Ok(None);
        };
        let mut view = sites.observe().await;
        view.insist_on(self.to).await;
        view.require_answer(self.to)?;

        // The sites may know of a rewind that this machine and the backup have missed.
        if let (Some(time), None) = (at.time(), source.chosen) {
            TimelineTree::new(std::slice::from_ref(view.topology.timeline()), None)?
                .span_at(Some(time))?;
        }
        Ok(Some(view))
    }

    /// Keeps this machine's `run` from the cluster, until the result is dropped.
    async fn make_way(&self) -> Result<(CommandLock, Option<PipelineOwnership>)> {
        let name = &self.pipeline.name;
        let members = self
            .config
            .all_pipelines()
            .filter(|one| one.cluster_name() == name);
        let lock = CommandLock::take(&Config {
            pipelines: members.cloned().collect(),
            ..self.config.clone()
        })
        .await?;
        if self.has_peer() {
            return Ok((lock, None));
        }

        let running = || {
            self.refusal(
                "its backup would get a half-written state; stop `driftless run`, and start it \
             again afterwards"
                    .to_owned(),
            )
        };
        let ownership = pipeline_ownership::acquire(&StateDir::new(&self.config.state_dir, name))?
            .ok_or_else(running)?;
        Ok((lock, Some(ownership)))
    }

    async fn save_replaced(
        &self,
        source: &RestoreSource,
        local: &StateDir,
    ) -> Result<Option<String>> {
        let Some(backup) = source.production_backup() else {
            return Ok(None);
        };

        // Without a file, `state_dir` is a temporary one.
        let folder = if self.config.names().is_empty() {
            Path::new(".")
        } else {
            local.dir()
        };
        let uri = Box::pin(backup::save_replaced(
            self.config,
            &self.pipeline.reader_of_destination(),
            backup,
            folder,
        ))
        .await?;
        tracing::info!("saved the items that will be replaced in {uri}");
        Ok(Some(uri))
    }

    /// Only the file has all recipients, so without one the next `run` does this.
    async fn tell_backup(&self, view: Option<&ClusterView>) {
        if let Some(view) = view {
            return backup::begin_timeline(self.config, view).await;
        }

        if let Some(written) = self
            .config
            .backup_pipelines
            .iter()
            .find(|one| one.src.same_store(&*self.pipeline.dst).is_some())
            && let Some(backup) = &written.backup
            && let Err(error) = backup::begin_after_restore(self.config, written, backup).await
        {
            tracing::warn!(%error, "the backup lacks the restored state; `driftless run` and `driftless backup` add \
             it");
        }
    }

    /// Fails if the site has items or auth servers of which the operator has said nothing.
    /// Returns whether it has items that no earlier attempt has written.
    async fn admit(
        &self,
        view: Option<&ClusterView>,
        route: &OpenPipeline,
        allowed: Overrides,
    ) -> Result<bool> {
        let record = view.and_then(|view| view.topology.reading(self.to).record());
        let is_repeated = match view {
            Some(_) => {
                record.is_some_and(|record| matches!(record.role(), SiteRole::Restoring { .. }))
            }
            None => route.sink.sink.inspect(&route.id).await?.is_some(),
        };
        if is_repeated || !any_row(&*route.whole_sink, |_| Ok(true)).await? {
            return Ok(false);
        }

        let is_replica = view.is_some_and(|view| view.topology.is_replica(self.to));
        let role = if is_replica {
            "the replica of pipeline"
        } else {
            "a site of pipeline"
        };
        let are_stopped = allowed.servers_stopped || route.overwrites;
        if !allowed.force || !(is_replica || are_stopped) {
            return Err(self
                .refusal(format!(
                    "{} is {role} {}, and is not empty; choose another destination",
                    route.sink.place, self.pipeline.name
                ))
                .with_remedy(
                    "To replace its items and make it the primary, stop all auth servers, and add",
                    "--force --servers-stopped",
                ));
        }

        if let Some(servers) = route.heartbeats().filter(|_| !are_stopped) {
            servers
                .before_claim(progress_probe::inspect(route).await?.as_ref())
                .await?;
        }
        Ok(true)
    }

    /// Fails if the primary lives on another machine, where the same path or `localhost` leads to it.
    async fn refuse_namesake(&self, source: &RestoreSource, route: &OpenPipeline) -> Result<()> {
        /// LIMIT: `TaskPeriods::backup` for which an entry shows that its source lives.
        const FRESH_ROUNDS: u32 = 12;

        let Some(backup) = &source.backup else {
            return Ok(());
        };
        let Some(BackupEntryManifest {
            origin,
            complete: Some(complete),
            brake,
            ..
        }) = backup.open()?.head().await?
        else {
            return Ok(());
        };
        let lives = brake.hold.is_none()
            && complete > Timestamp::now() - self.config.timing.periods.backup * FRESH_ROUNDS;
        // Silence proves nothing about a path: production may be backed up only once a night.
        let is_path = self
            .pipeline
            .dst
            .storage()
            .iter()
            .any(|(key, _)| *key == "path");
        if (lives || is_path)
            && origin.host != pipeline_ownership::host()
            && origin
                .sites
                .first()
                .is_some_and(|site| address_of_site(site) == route.sink.place)
        {
            return Err(self
                .refusal(format!(
                    "production was alive at {complete:.0} on {}, at this same address. For a \
             rehearsal, choose another one",
                    origin.host
                ))
                .with_remedy("If production is gone, add", "--servers-stopped"));
        }
        Ok(())
    }

    /// Fails if this machine's journal lacks the cluster's last good state, or what an earlier state keeps from later.
    async fn refuse_stale_journal(
        &self,
        view: &ClusterView,
        source: &RestoreSource,
        at: &HistoryBound,
        is_earlier: bool,
        choices: RewindChoices,
    ) -> Result<()> {
        let timeline = view.topology.timeline();
        let is_current = source.timeline() == timeline.id();
        if !is_current && source.chosen.is_some() {
            return Ok(());
        }

        let is_wanted = |fork: &TimelineFork| at.time().is_none_or(|at| at >= fork.began);
        if !is_current && timeline.fork().is_some_and(is_wanted) {
            let capturer = view.capturer().await;
            let error = self.refusal(format!(
                "this machine has no journal of timeline {}; restore on {}",
                timeline.number(),
                capturer
                    .as_ref()
                    .map_or("the one that ran driftless since", OwnerId::host)
            ));
            return Err(offer_backup(error, &source.reader));
        }

        source
            .refuse_outrun(self.config, Some((view, self.to)), is_earlier, choices)
            .await?;
        if is_earlier || !is_current {
            return Ok(());
        }

        let backup = view
            .verdict(LifecycleCommand::Backup, CommandEvidence::default())
            .await?;
        if matches!(
            (at, backup),
            (HistoryBound::End, Err(Refusal::PrimarySetBack(_)))
        ) {
            let error = self
                .refusal("the journal may end with the primary's older dump".to_owned())
                .with_remedy("Find a time for `--at`", "driftless history");
            return Err(offer_backup(error, &source.reader));
        }
        Ok(())
    }

    /// Makes the site equal to the scratch backend. Returns false if told to stop first.
    async fn write(
        &self,
        source: &RestoreSource,
        route: &OpenPipeline,
        owner: &OwnerId,
        status: &LiveStatus,
        stop: &CancellationToken,
    ) -> Result<bool> {
        failpoint::reach("restore-recorded");
        status.reset();
        release(&route.sink, &route.id, owner, None).await?;

        let mut work = pipeline_builder::pipeline(
            route,
            self.config,
            owner.clone(),
            status.clone(),
            stop.clone(),
        );
        work.settings.permissions = Overrides {
            starts_with_diff: true,
            replace_copy: true,
            takeover: true,
            ..Overrides::default()
        };
        work.replaced = pipeline_builder::replaced(route, true, &work.status);
        if clone_once::once(work, route).await?.is_none() {
            return Ok(false);
        }

        ca_pins::forget(&route.local);
        if !self.has_peer() {
            Box::pin(self.mark_as_production(source, route)).await?;
        }
        release(&route.sink, &route.id, owner, None).await?;

        // A slot of the old timeline would bring the new one the disaster that was just undone.
        if let Some(slot) = self
            .config
            .open_source(&self.pipeline.reader_of_destination())?
            .slot
            && let Err(error) = slot.remove().await
        {
            tracing::warn!(%error, "cannot remove the slot of the earlier timeline");
        }
        Ok(true)
    }

    /// Lets the site take the backup over. A site with a peer has its timeline for that.
    async fn mark_as_production(&self, source: &RestoreSource, route: &OpenPipeline) -> Result<()> {
        let Some(backup) = source.production_backup() else {
            return Ok(());
        };

        let limit = self.config.timing.limits.answer;
        let head = backup.open()?.head_within(limit).await;
        let downloaded = source.log.download.as_ref().map(|download| &download.last);
        match head.as_ref().or(downloaded) {
            Some(production) => mark_restored(&route.sink, Some(production)).await,
            // The journal is this machine's own, so the site stays the installation that it was.
            None => Ok(()),
        }
    }

    fn refusal(&self, why: String) -> Error {
        Error::config(why).during(format!("restore {}", self.pipeline.name))
    }
}

/// Returns the earliest time that is known of the damage of `hold`.
fn onset(hold: &BrakeHold) -> Timestamp {
    hold.before.unwrap_or(hold.since)
}

/// Says that the journal has no state before the damage of `hold`, and `when` that happened.
fn no_time_before(hold: &BrakeHold, when: &str) -> Error {
    Error::config(format!("cannot choose a time: {when}, {}", hold.cause()))
}

/// Adds the way on to an `error` about a journal that has the wanted state, but not all that followed it.
fn offer_exact(error: Error) -> Error {
    error.with_remedy("To do without later locks and keys, add", "--exact")
}

/// Whether this machine has replicated from or to `site`, or the site itself has a record.
async fn is_recorded(sites: &ClusterSites, site: ConfiguredSite) -> bool {
    let address = &sites.pair.addresses[site];
    let forks = sites.cached_timelines();
    let mut forks = forks.iter().filter_map(|claim| claim.timeline.fork());

    sites
        .state_dir
        .state()
        .replicated
        .lines()
        .any(|side| side == address)
        || forks.any(|fork| fork.location.pair.contains(address))
        || sites
            .observe_only(&[site])
            .await
            .topology
            .reading(site)
            .record()
            .is_some()
        || matches!(sites.pipeline_owner(site).await, Ok(Some(_)))
}
