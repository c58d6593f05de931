//! Answers the questions of [`choose`]. No other code reads the journal's damage, the backup's manifest or this
//! machine's cache in order to choose a state.
//!
//! A witness that cannot be read shows no damage, and rules none out. Its error ends a command only if that witness is
//! the copy to restore.

mod backup_states;
mod journal_states;
pub(crate) mod replica_holds;
mod succession;

use crate::pipeline::replaced_items::is_passing;
use driftless_backup::BackupEntryManifest;
use driftless_core::error::{Error, Result};
use driftless_core::model::DetectedDamage;
use driftless_core::model::{BrakeHold, StoreItemCounts, commit_time};
use driftless_core::model::{ChangeBatch, ChangeOp};
use driftless_engine::session_plan;
use driftless_journal::JournalReader;
use driftless_lifecycle::recovery_point::{
    BackupAccess, BackupEvidence, Chosen, MachineMemory, Moment, MomentProof, NotChosen, Question,
    RecoveryCopy, RecoveryEvidence, RecoveryObstacle, RecoveryOverrides, RecoveryRefusal,
    RecoveryTarget, ReplicaEvidence, Wanted, Witness, choose, unaccepted_damage,
};
use driftless_lifecycle::{ConfiguredSite, TimelineName, TimelineSpan};
use driftless_teleport::cluster_summary::derived_id;
use jiff::Timestamp;
use std::collections::BTreeSet;

use crate::config::{AnyPipeline, BackupConfig, Config, PipelineConfig};
use crate::pipeline::progress_probe::answer_within;
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pitr::journal_inspection::HistoryBound;
use crate::pitr::time_resolver::{BackupHistory, JournalHistory};
use crate::recovery::rewind_review::{JournalWithEncoding, LastGoodState};
use crate::sites::cluster_sites::ClusterSites;
use crate::sites::observe::ClusterView;
use crate::sites::replication_direction;
use crate::state_dir::StateDir;

/// A state in a journal, or in a download of the backup.
#[derive(Clone)]
pub(crate) struct HistoryState {
    /// The pipeline that has captured it. Its `src` has the encoding of the rows.
    pub reader: AnyPipeline,
    pub log: ReadOnlyJournal,
    pub at: HistoryBound,
}

impl From<&HistoryState> for JournalWithEncoding {
    fn from(state: &HistoryState) -> Self {
        Self {
            log: state.log.clone(),
            source: std::sync::Arc::clone(&state.reader.src),
        }
    }
}

/// The target of a choice that only reads a state.
pub(crate) const ANYWHERE: RecoveryTarget = RecoveryTarget::Copy { is_cluster: false };

/// Which of this machine's journals a command reads. Each timeline has its own.
pub(crate) enum JournalSelection {
    /// The command has no configuration.
    None,
    /// For a pipeline of the written file: the one that has `time`, or else the newest.
    Ancestry {
        written: AnyPipeline,
        time: Option<Timestamp>,
    },
    /// The one that this pipeline writes in its current direction.
    Own(AnyPipeline),
}

/// What looking up a moment has found.
struct MomentLookup {
    proof: MomentProof,
    /// The state that is nearest to the moment, if the history has one.
    state: Option<HistoryState>,
    /// Why it lacks the moment.
    failure: Option<Error>,
}

impl MomentLookup {
    fn unreadable(error: Error) -> Self {
        Self {
            proof: MomentProof::Unreadable,
            state: None,
            failure: Some(error),
        }
    }
}

/// The evidence of one command about one source. It asks each witness at most once.
pub(crate) struct RecoveryGatherer {
    config: Config,
    journal: JournalSelection,
    /// The timeline that the operator has named.
    timeline: Option<TimelineName>,
    /// The backup, if the operator has given its identity.
    unlocked: Option<BackupConfig>,
    backup_history: Option<BackupHistory>,
    /// The newest timeline of which that backup has a snapshot, once it is known.
    backed_up_span: Option<TimelineSpan>,
    /// The cluster, and the site of it that a restore writes.
    restored_site: Option<(ClusterView, ConfiguredSite)>,
    /// What the replica had when it last caught up with accepted changes.
    consent: Option<StoreItemCounts>,
    /// The journal has no disaster that ended before this time.
    scanned_until: Option<Timestamp>,
    evidence: RecoveryEvidence,
    lookups: Vec<(RecoveryCopy, Moment, MomentLookup)>,
    /// Why the journal or the backup is [`Witness::Unreadable`].
    failures: Vec<(RecoveryCopy, Error)>,
}

impl RecoveryGatherer {
    /// Reads this machine's cache, and contacts nothing. `unlocked` is the backup with the operator's identity.
    pub(crate) fn new(
        config: &Config,
        journal: JournalSelection,
        timeline: Option<TimelineName>,
        unlocked: Option<BackupConfig>,
    ) -> Self {
        let mut gatherer = Self {
            config: config.clone(),
            journal,
            timeline,
            unlocked,
            backup_history: None,
            backed_up_span: None,
            restored_site: None,
            consent: None,
            scanned_until: None,
            evidence: RecoveryEvidence::default(),
            lookups: Vec::new(),
            failures: Vec::new(),
        };

        let has_backup = gatherer.pipeline().is_some_and(|one| one.backup.is_some());
        if gatherer.unlocked.is_some() {
            gatherer.evidence.backup_access = BackupAccess::Unlocked;
        } else if has_backup {
            gatherer.evidence.backup_access = BackupAccess::Locked;
        }
        gatherer.recall();
        gatherer
    }

    /// Returns the pipeline whose source is recovered, if there is a configuration.
    fn pipeline(&self) -> Option<&AnyPipeline> {
        match &self.journal {
            JournalSelection::None => None,
            JournalSelection::Ancestry { written, .. } => Some(written),
            JournalSelection::Own(reader) => Some(reader),
        }
    }

    /// Returns the pipeline that reads the source on the timeline of the journal.
    pub(crate) fn reader(&self) -> Result<AnyPipeline> {
        match &self.journal {
            JournalSelection::None => Err(Error::config(
                "without a configuration, there is no journal",
            )),
            JournalSelection::Ancestry { written, time } => {
                let history = JournalHistory::open(&self.config, written, self.timeline)?;
                history.reader_of(&history.timelines.span_at(*time)?)
            }
            JournalSelection::Own(reader) => Ok(reader.clone()),
        }
    }

    fn recall(&mut self) {
        let Ok(reader) = self.reader() else { return };
        let local = StateDir::new(&self.config.state_dir, &reader.name);
        let state = local.state();
        let progress = local.progress();

        let hold = state.replica_hold;
        let hold = hold.filter(|(timeline, _)| *timeline == reader.direction.timeline);
        self.evidence.cache = MachineMemory {
            resumed: state.resumed,
            replica_applied: progress.complete.and_then(commit_time),
            replica_consent: progress.consent.as_ref().map(|consent| consent.at),
            replica_hold: hold.map(|(_, hold)| hold),
        };
        self.consent = progress.consent;
    }

    /// Makes it read the journal that has `time`. Call it before any choice that has read the journal.
    pub(crate) fn select_time(&mut self, selected: Option<Timestamp>) {
        if let JournalSelection::Ancestry { time, .. } = &mut self.journal {
            *time = selected;
        }
    }

    /// Says that a restore writes `site` of the `cluster`, whose records then show who has followed this journal.
    pub(crate) fn learn_restored_site(&mut self, cluster: ClusterView, site: ConfiguredSite) {
        self.restored_site = Some((cluster, site));
    }

    /// Takes the replica's records from a command that has read them itself. They replace what the cache says of it.
    pub(crate) fn learn_replica(
        &mut self,
        hold: Option<BrakeHold>,
        applied: Option<Timestamp>,
        consent: Option<StoreItemCounts>,
    ) {
        self.evidence.cache = MachineMemory {
            resumed: self.evidence.cache.resumed,
            ..MachineMemory::default()
        };
        self.evidence.replica = Witness::Known(ReplicaEvidence {
            hold,
            applied,
            consent: consent.as_ref().map(|consent| consent.at),
            ..ReplicaEvidence::default()
        });
        self.consent = consent;
    }

    /// Says that the replica has got more changes, up to the time `applied`. The journal may have got them too.
    pub(crate) fn learn_catch_up(&mut self, applied: Option<Timestamp>) {
        if let Witness::Known(replica) = &mut self.evidence.replica {
            let earlier = std::mem::replace(&mut replica.applied, applied);
            replica.hold = None;
            // The last choice has refused any disaster that the replica had by then.
            self.scanned_until = earlier;
        }
        self.evidence.journal = Witness::NotAsked;
    }

    /// Takes the backup's manifest from a `cluster` that has read it, so that the bucket is not asked again.
    pub(crate) fn learn_backup(&mut self, cluster: &ClusterView) {
        let known = cluster.current_backup().map(backup_evidence_of);
        if known.is_some() || self.unlocked.is_none() {
            self.evidence.backup = known.into();
        }
    }

    /// Returns the state that `target` gets.
    ///
    /// # Errors
    /// The refusal, with its remedies.
    pub(crate) async fn choose(
        &mut self,
        wanted: Wanted,
        target: RecoveryTarget,
        overrides: RecoveryOverrides,
    ) -> Result<Chosen> {
        let verdict = self.choose_or_refuse(wanted, target, overrides).await;
        verdict.map_err(|refusal| self.error_of(&refusal))
    }

    /// Like [`Self::choose`], but returns the refusal as data.
    pub(crate) async fn choose_or_refuse(
        &mut self,
        wanted: Wanted,
        target: RecoveryTarget,
        overrides: RecoveryOverrides,
    ) -> Result<Chosen, Box<RecoveryRefusal>> {
        loop {
            match choose(&self.evidence, wanted, target, overrides) {
                Ok(chosen) => return Ok(chosen),
                Err(NotChosen::Refusal(refusal)) => return Err(refusal),
                Err(NotChosen::Need(question)) => Box::pin(self.answer(question)).await,
            }
        }
    }

    /// Returns the state with which a review compares that of the time `reviewed`.
    pub(crate) async fn find_last_good_state(
        &mut self,
        reviewed: Option<Timestamp>,
    ) -> LastGoodState {
        // The journal of an earlier timeline does not show what the cluster has lost since.
        let timeline = |reader: AnyPipeline| reader.direction.timeline;
        let newest = self
            .open_newest_journal()
            .map(|(reader, _)| timeline(reader));
        if self.unlocked.is_none() && newest.ok() != self.reader().map(timeline).ok() {
            return LastGoodState::Unknown;
        }

        // The hold of an interrupted rewind says nothing about the source.
        let replica = self.evidence.replica.clone();
        if let Witness::Known(replica) = &mut self.evidence.replica {
            replica
                .hold
                .take_if(|hold| hold.damage == DetectedDamage::Rewind);
        }
        let chosen = self
            .choose_or_refuse(Wanted::LastGood, ANYWHERE, RecoveryOverrides::default())
            .await;
        if replica != Witness::NotAsked {
            self.evidence.replica = replica;
        }

        let Ok(chosen) = chosen else {
            return LastGoodState::Unknown;
        };
        match (&chosen.left_out, self.state_of(&chosen)) {
            (None, _) => LastGoodState::End,
            (Some(_), _) if reviewed == chosen.at => LastGoodState::Reviewed(reviewed),
            (Some(_), Ok(state)) if reviewed.is_some() && reviewed < chosen.at => {
                LastGoodState::Later(Box::new((&state).into()), state.at)
            }
            (Some(_), _) => LastGoodState::Unknown,
        }
    }

    /// Like [`Self::find_last_good_state`], for a state that a promotion has `chosen`.
    pub(crate) async fn find_last_good_state_for(&mut self, chosen: &Chosen) -> LastGoodState {
        match &chosen.left_out {
            Some(hold) if hold.before == chosen.at && hold.damage != DetectedDamage::Rewind => {
                LastGoodState::Reviewed(chosen.at)
            }
            _ => self.find_last_good_state(chosen.at).await,
        }
    }

    /// Returns the backup, if a choice has opened it.
    pub(crate) fn into_backup_history(self) -> Option<BackupHistory> {
        self.backup_history
    }

    /// Opens the newest state of a history, which may be on a later timeline than the chosen one.
    pub(crate) async fn open_end_of(&mut self, copy: RecoveryCopy) -> Result<JournalWithEncoding> {
        if copy == RecoveryCopy::Journal {
            let (reader, log) = self.open_newest_journal()?;
            return Ok(JournalWithEncoding {
                log,
                source: reader.src,
            });
        }
        let end = self
            .choose(Wanted::End, ANYWHERE, RecoveryOverrides::default())
            .await?;
        Ok(JournalWithEncoding::from(&self.state_of(&end)?))
    }

    /// Returns why the journal or the backup could not be searched for damage, if one could not.
    pub(crate) fn take_unreadable(&mut self) -> Option<Error> {
        self.failures.pop().map(|(_, error)| error)
    }

    /// Returns the state of a choice that is not the replica.
    pub(crate) fn state_of(&self, chosen: &Chosen) -> Result<HistoryState> {
        let mut lookups = self.lookups.iter();
        let found =
            lookups.rfind(|(copy, moment, _)| (*copy, *moment) == (chosen.from, chosen.moment));
        found
            .and_then(|(.., lookup)| lookup.state.clone())
            .ok_or_else(|| Error::bug("a state was chosen that no history has opened"))
    }

    /// Records that restoring the `chosen` state has failed, so that the next choice takes another copy.
    pub(crate) fn learn_failure(&mut self, chosen: &Chosen, error: Error) {
        self.record(chosen.from, chosen.moment, MomentLookup::unreadable(error));
    }

    /// Returns why `copy` lacks `moment`, unless that has been reported already.
    pub(crate) fn take_failure(&mut self, copy: RecoveryCopy, moment: Moment) -> Option<Error> {
        let mut lookups = self.lookups.iter_mut();
        let (.., lookup) = lookups.rfind(|(of, at, _)| (*of, *at) == (copy, moment))?;
        lookup.failure.take()
    }

    /// Returns the error that shows `refusal`.
    pub(crate) fn error_of(&mut self, refusal: &RecoveryRefusal) -> Error {
        let failure = match refusal.obstacle {
            RecoveryObstacle::Lacks(copy, moment) => self.take_failure(copy, moment),
            RecoveryObstacle::Unreadable(copy) => {
                let mut failures = self.failures.extract_if(.., |(of, _)| *of == copy);
                failures.next().map(|(_, error)| error)
            }
            _ => None,
        };
        let selector = self
            .pipeline()
            .map(|one| self.config.selector(one.cluster_name()));
        refusal.to_error(failure, &selector.unwrap_or_default())
    }

    async fn answer(&mut self, question: Question) {
        match question {
            Question::Replica => {
                // A recovery that needs the replica's word needs the backup's too, and either may be slow.
                if self.evidence.backup == Witness::NotAsked && self.unlocked.is_none() {
                    let (replica, backup) =
                        tokio::join!(self.ask_replica(), self.ask_locked_backup());
                    self.evidence.replica = replica;
                    self.evidence.backup = self.testify(RecoveryCopy::Backup, backup);
                } else {
                    self.evidence.replica = self.ask_replica().await;
                }
            }
            Question::Backup => {
                let answer = match (&self.unlocked, &self.journal) {
                    (None, _) | (_, JournalSelection::Own(_)) => self.ask_locked_backup().await,
                    (Some(_), _) => self.ask_unlocked_backup().await.map(Some),
                };
                self.evidence.backup = self.testify(RecoveryCopy::Backup, answer);
            }
            Question::Journal => {
                let answer = self.scan_journal().await;
                self.evidence.journal = self.testify(RecoveryCopy::Journal, answer);
            }
            Question::JournalCluster => {
                let answer = self.read_journal_cluster().await;
                self.evidence.journal_cluster = answer.map_or(Witness::Unreadable, Witness::from);
            }
            Question::Succession => self.evidence.succession = self.find_succession().await.into(),
            Question::Coverage(copy, moment) => {
                let lookup = match copy {
                    RecoveryCopy::Backup => self.look_up_in_backup(moment).await,
                    RecoveryCopy::Journal => self.look_up_in_journal(moment).await,
                    RecoveryCopy::Replica => Err(Error::bug("a replica has no history")),
                };
                self.record(
                    copy,
                    moment,
                    lookup.unwrap_or_else(MomentLookup::unreadable),
                );
            }
        }
    }

    fn testify<T>(&mut self, copy: RecoveryCopy, answer: Result<Option<T>>) -> Witness<T> {
        answer.map(Witness::from).unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot search the {copy:?} for damage");
            self.failures.push((copy, error));
            Witness::Unreadable
        })
    }

    fn record(&mut self, copy: RecoveryCopy, moment: Moment, lookup: MomentLookup) {
        self.evidence.coverage.record(copy, moment, lookup.proof);
        self.lookups.push((copy, moment, lookup));
    }

    async fn ask_replica(&self) -> Witness<ReplicaEvidence> {
        let Ok(reader) = self.reader() else {
            return Witness::Absent;
        };
        let Some(replica) = self.config.replica_of(&reader) else {
            return Witness::Absent;
        };
        let Ok(sites) = ClusterSites::open(&self.config, replica) else {
            return Witness::Unreadable;
        };

        let (holds, cluster, position) = tokio::join!(
            sites.replica_holds(reader.direction.timeline),
            sites.replica_cluster(),
            sites.replica_position()
        );
        // A test cluster, or a site that a promotion has left behind, may rightly be another cluster.
        let is_same_cluster = position.is_some()
            && replica.is_standby()
            && replication_direction::refuse_one_way(replica).is_ok();
        let is_within_backlog = match &position {
            Some(position) if reader.src.traits().merges_backlog => {
                self.is_within_transaction(position).await
            }
            _ => false,
        };

        let consent = position.as_ref().and_then(session_plan::last_consent);
        Witness::Known(ReplicaEvidence {
            hold: holds.into_iter().min_by_key(replica_holds::urgency_of),
            applied: None,
            consent: consent.map(|consent| consent.at),
            cluster: cluster.filter(|_| is_same_cluster).map(|id| id.to_string()),
            is_within_backlog,
        })
    }

    /// Reads the backup's newest manifest, which needs no identity.
    async fn ask_locked_backup(&self) -> Result<Option<BackupEvidence>> {
        let Ok(reader) = self.reader() else {
            return Ok(None);
        };
        let Some(backup) = &reader.backup else {
            return Ok(None);
        };

        let repository = backup.open()?;
        let asking = async {
            if !repository.store.exists().await? {
                return Ok(None);
            }
            Box::pin(repository.head()).await
        };
        let limit = self.config.timing.limits.answer;
        let Some(head) = answer_within(limit, asking).await? else {
            return Ok(None);
        };

        // A pipeline without a replica knows no timeline, and adds to whichever the backup has.
        let is_same_timeline = head.timeline() == reader.direction.timeline
            || self.config.replica_of(&reader).is_none();
        let evidence = backup_evidence_of(&head);
        Ok(Some(if is_same_timeline {
            evidence
        } else {
            BackupEvidence {
                cluster: evidence.cluster,
                ..BackupEvidence::default()
            }
        }))
    }
}

fn backup_evidence_of(entry: &BackupEntryManifest) -> BackupEvidence {
    BackupEvidence {
        complete: entry.complete,
        accepted: entry.brake.accepted,
        hold: entry.brake.hold.clone(),
        is_in_replica: entry.brake.is_in_replica,
        cluster: entry
            .cluster
            .as_deref()
            .map(|id| derived_id(id).to_string()),
        abandoned_after: None,
    }
}

/// Returns the damage of the `cluster`'s primary that no hold of a replica stands for, and that nobody has accepted.
/// `source` is what the primary itself shows.
pub(crate) fn damage_of_primary(
    cluster: &ClusterView,
    source: Option<BrakeHold>,
) -> Option<BrakeHold> {
    let has_replica = cluster
        .topology
        .is_replica(cluster.topology.primary()?.other());
    unaccepted_damage(&RecoveryEvidence {
        cache: MachineMemory {
            resumed: cluster.sites.state_dir.state().resumed,
            ..MachineMemory::default()
        },
        replica: has_replica.then(ReplicaEvidence::default).into(),
        backup: cluster.current_backup().map(backup_evidence_of).into(),
        source: source.into(),
        ..RecoveryEvidence::default()
    })
}

/// Whom [`find_damage_without_replica`] asks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Witnesses {
    Journal,
    JournalAndBackup,
}

/// Returns the damage that nobody has accepted, for a `pipeline` whose backup judges its changes because no replica does.
///
/// # Errors
/// If no witness shows any, and one of them cannot be read.
pub(crate) async fn find_damage_without_replica(
    config: &Config,
    pipeline: &AnyPipeline,
    witnesses: Witnesses,
) -> Result<Option<BrakeHold>> {
    let Some(threshold) = pipeline.backup.as_ref().and(pipeline.backup_brake()) else {
        return Ok(None);
    };
    let reader = AnyPipeline {
        brake: Some(threshold),
        ..pipeline.clone()
    };

    let mut gatherer = RecoveryGatherer::new(config, JournalSelection::Own(reader), None, None);
    if witnesses == Witnesses::JournalAndBackup {
        Box::pin(gatherer.answer(Question::Backup)).await;
    }
    Box::pin(gatherer.answer(Question::Journal)).await;

    match (
        unaccepted_damage(&gatherer.evidence),
        gatherer.take_unreadable(),
    ) {
        (None, Some(error)) => Err(error),
        (found, _) => Ok(found),
    }
}

/// Returns the keys, other than those of heartbeats and logins, that the source of `pipeline` has deleted after `since`,
/// as far as this machine's journal shows.
pub(crate) async fn find_deleted_keys(
    config: &Config,
    pipeline: &PipelineConfig,
    since: Timestamp,
) -> BTreeSet<Vec<u8>> {
    let gatherer =
        RecoveryGatherer::new(config, JournalSelection::Own(pipeline.to_any()), None, None);
    let Ok((_, log)) = gatherer.open_journal() else {
        return BTreeSet::new();
    };

    let since = since.as_microsecond();
    let open = move |disk, keys| JournalReader::at_time(disk, keys, since + 1);
    let note = move |deleted: &mut BTreeSet<Vec<u8>>, batch: &ChangeBatch| {
        let deletes = batch
            .rows()
            .filter(|row| row.op == ChangeOp::Delete && row.at > since && !is_passing(row.key));
        deleted.extend(deletes.map(|row| row.key.to_vec()));
    };
    let read = log.fold(open, |_| true, BTreeSet::new(), note).await;
    read.map(|(deleted, _unread)| deleted).unwrap_or_default()
}
