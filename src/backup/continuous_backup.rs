//! Ships a pipeline's journal while the pipeline runs. No error in shipping ends or delays the pipeline.

use std::sync::Arc;
use std::time::Duration;

use driftless_backup::{
    BackedUpBrakeState, BackedUpPeriod, JournalShipper, ProductionSourceEvidence,
    ShippingRoundInput,
};
use driftless_core::error::{Error, Result};
use driftless_core::model::{StoreItemCounts, commit_time};
use driftless_core::source::BoxedFuture;
use driftless_core::telemetry::{names, timestamp_seconds};
use driftless_core::timing_settings::{TimingSettings, wall_clock};
use driftless_engine::engine_status::{EngineStatus, PipelinePhase};
use driftless_engine::session_plan;
use driftless_journal::JournalReader;
use driftless_journal::relay::{JournalRelay, blocking};
use driftless_lifecycle::ConfiguredSite;
use futures_util::future::{join, join_all};
use jiff::Timestamp;
use metrics::gauge;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::cluster_members::{BackupMemberShipper, BackupShippingTarget};
use super::damage_decision::{DamageCheckedRange, DamageReportSource, ReplicaBrakeState};
use super::damage_scanner::{
    DamageReport, JournalDamageScanner, OperatorAcceptedDamage, rules_of, wipe_found_at,
};
use super::installation_identity::read_mark;
use super::{
    branch_notice, extra_file_backup, hold_notice, known_folder, resumed, site_addresses, uploader,
};
use crate::config::{AnyPipeline, BackupConfig, Config};
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::pipeline_status::BackupStatus;
use crate::sites::cluster_sites::ClusterSites;
use crate::sites::observe::ClusterView;
use crate::sites::replication_direction::timeline_read;
use crate::state_dir::StateDir;

/// LIMIT: `TaskPeriods::backup` after which the source is asked again whether a restore has replaced it: a minute.
const IDENTITY_ROUNDS: u32 = 6;

/// The backup of a running pipeline.
pub(crate) struct ContinuousBackup {
    shipper: JournalShipper,
    backup: BackupConfig,
    relay: Arc<JournalRelay>,
    status: LiveStatus,
    pipeline: AnyPipeline,
    local: StateDir,
    /// The folder that has the journal.
    reader_dir: StateDir,
    judge: Arc<Mutex<Option<JournalDamageScanner>>>,
    /// Set if the pipeline reads a promoted primary that has no replica.
    sites: Option<ClusterSites>,
    /// The last report of damage on which the shipper has begun anew.
    healed: Option<Timestamp>,
    config: Config,
    /// Whether the source is known to be no unfinished restore.
    is_checked: bool,
    /// When the source was last asked which installation it is; `None` if the next round must ask.
    identified: Option<Instant>,
    passed: DamageCheckedRange,
    members: Arc<[BackupMemberShipper]>,
    /// Set while this process ships the state.
    target: watch::Sender<Option<BackupShippingTarget>>,
    timing: TimingSettings,
}

impl ContinuousBackup {
    /// Opens the backup of a pipeline, if it has one. Connects to nothing.
    pub(crate) fn open(
        config: &Config,
        pipeline: &AnyPipeline,
        relay: Option<&Arc<JournalRelay>>,
        status: &LiveStatus,
    ) -> Result<Option<Box<Self>>> {
        let Some((backup, relay)) = pipeline.backup.clone().zip(relay.cloned()) else {
            return Ok(None);
        };
        let shipper = JournalShipper::new(
            uploader(
                config,
                pipeline,
                &backup,
                site_addresses(config, pipeline)?,
                timeline_read(config, pipeline)?,
            )?,
            Arc::clone(&relay),
        );
        let sites = config
            .replica_of(pipeline)
            .filter(|_| pipeline.dst.is_none())
            .map(|replica| ClusterSites::open(config, replica))
            .transpose()?;

        let folder = known_folder(config, &pipeline.name, &backup);
        let members = backup.members.iter().map(|member| {
            BackupMemberShipper::open(config, member, pipeline.direction, folder.clone())
        });
        Ok(Some(Box::new(Self {
            members: members.collect::<Result<_>>()?,
            target: watch::Sender::default(),
            passed: DamageCheckedRange::default(),
            shipper,
            backup,
            relay,
            status: status.clone(),
            pipeline: pipeline.clone(),
            local: StateDir::new(&config.state_dir, &pipeline.name),
            reader_dir: StateDir::new(&config.state_dir, &pipeline.reader),
            judge: Arc::default(),
            healed: None,
            config: config.clone(),
            is_checked: false,
            identified: None,
            sites,
            timing: config.timing,
        })))
    }

    /// Ships until `work` has ended, and then once more, if the bucket answers at once.
    pub(crate) async fn during<T>(mut self: Box<Self>, work: impl Future<Output = T>) -> T {
        let timing = self.timing;
        let status = self.status.clone();
        let has_replica = self.pipeline.dst.is_some();
        let stop = CancellationToken::new();
        status.report(|reports| {
            reports.backup.get_or_insert_default().has_replica = has_replica;
        });
        let stops = stop.clone().drop_guard();
        let shipping = tokio::spawn(async move {
            let members = Arc::clone(&self.members);
            let of_members = join_all(
                members
                    .iter()
                    .map(|member| member.run(self.target.subscribe()))
                    .collect::<Vec<_>>(),
            );
            stop.run_until_cancelled(join(Box::pin(self.rounds()), of_members))
                .await;
            if timeout(timing.limits.leave, Box::pin(self.round(None)))
                .await
                .is_err()
            {
                tracing::warn!(
                    "the last changes are not in the backup yet; the next start ships them"
                );
            }
        });
        let done = tokio::select! { done = work => done, never = report(&status, timing.periods.tick) => never };
        drop(stops);
        drop(shipping.await);
        done
    }

    async fn rounds(&mut self) -> ! {
        let periods = self.timing.periods;
        let mut proof: Option<BoxedFuture<'static, Timestamp>> = None;
        loop {
            let begun = Instant::now();
            // Do not wait for a slow or silent source. Its answer counts in a later round.
            let asking = proof.get_or_insert_with(|| self.prove());
            let answer = timeout(periods.tick, asking).await.ok();
            proof.take_if(|_| answer.is_some());
            let has_begun = Box::pin(self.round(answer.and_then(Result::ok))).await;
            sleep_until(
                begun
                    + if has_begun {
                        periods.backup
                    } else {
                        periods.tick
                    },
            )
            .await;
        }
    }

    /// Waits until the journal has all that the source has now, and returns that time.
    fn prove(&self) -> BoxedFuture<'static, Timestamp> {
        let relay = Arc::clone(&self.relay);
        let reader_dir = self.reader_dir.clone();
        let timeline = self.pipeline.direction.timeline;

        Box::pin(async move {
            let mut asked = Timestamp::now();
            relay.caught_up().await?;

            // A restore would refuse that time. The first answer, or else the next, has ended the pause.
            for _ in 0..2 {
                let observed = reader_dir.observed(timeline);
                let pause = observed.pause_at(asked.as_microsecond(), wall_clock());
                if pause.is_none() {
                    break;
                }
                asked = Timestamp::now();
                relay.caught_up().await?;
            }
            Ok(asked)
        })
    }

    /// Judges the journal's new changes, unless the brake is off. Those up to `passed` were judged before, and an
    /// operator has agreed to those up to `accepted`.
    fn judge(
        &self,
        consent: &OperatorAcceptedDamage,
    ) -> BoxedFuture<'static, Option<DamageCheckResult>> {
        let Some((threshold, (disk, keys))) =
            self.pipeline.brake_threshold().zip(self.relay.journal())
        else {
            return Box::pin(async { Ok(None) });
        };

        let passed = consent.resumed.max(consent.applied);
        let accepted = consent.until();
        let kept = Arc::clone(&self.judge);
        let rules = rules_of(&self.pipeline, threshold);
        Box::pin(blocking("read the journal", move || {
            let mut kept = kept.lock();
            let settled = JournalReader::settled(&*disk);
            // It may have read on since the acceptance, and added the accepted deletions to later ones.
            let current = kept.take().filter(|judge| judge.knows_of(accepted));
            let judge = current.map_or_else(
                || JournalDamageScanner::open(disk, keys, rules?, passed, accepted),
                Ok,
            )?;
            let judge = kept.insert(judge);

            // The shipper meets the same damage, and reports it.
            let is_whole = judge.read(settled).is_ok();
            let judgement = DamageCheckResult {
                verdict: judge.verdict(),
                through: if is_whole { settled } else { judge.needs() },
                is_whole,
            };
            kept.take_if(|_| !is_whole);
            Ok(Some(judgement))
        }))
    }

    /// Ships once, and publishes the result. Returns false while there is no snapshot to begin with.
    async fn round(&mut self, complete: Option<Timestamp>) -> bool {
        let damaged = self.local.state().backup_damaged;
        if damaged > self.healed {
            self.shipper.begin_anew();
            self.healed = damaged;
        }

        let mut problems = Vec::new();
        let shipped = Box::pin(self.ship(complete, &mut problems)).await;
        if damaged.is_some() && matches!(shipped, Ok(Some(_))) {
            self.local.note(|state| {
                state
                    .backup_damaged
                    .take_if(|found| Some(*found) == damaged);
            });
        }
        self.direct_members(&shipped);
        if shipped.is_err() {
            // Another machine may have restored this very source, and told the backup.
            self.identified = None;
        }

        problems.splice(..0, shipped.as_ref().err().map(Error::to_string));
        problems.extend(
            self.shipper
                .is_empty()
                .then(|| "its last snapshot is empty; check `src`".to_owned()),
        );
        problems.extend(branch_notice(&self.shipper.uploader));
        self.publish(shipped.as_ref().ok().copied().flatten(), problems);
        !matches!(shipped, Ok(None))
    }

    /// Judges and ships the new changes. Adds to `problems` what needs an operator, and has not stopped it.
    async fn ship(
        &mut self,
        complete: Option<Timestamp>,
        problems: &mut Vec<String>,
    ) -> Result<Option<BackedUpPeriod>> {
        let (files, unread) = extra_file_backup::read_all(&self.config, &self.backup).await;
        problems.extend(unread.first().map(Error::to_string));

        let replica = self
            .pipeline
            .backup_brake()
            .is_none()
            .then(|| self.status.get());
        if replica
            .as_ref()
            .is_some_and(|replica| replica.progress.phase == PipelinePhase::Held)
        {
            // The source may be gone, and the backup must learn of the hold.
            self.relay.open_folder()?;
        }
        if self.relay.journal().is_none() {
            return Ok(None);
        }
        if !self.is_checked {
            Box::pin(super::refuse_half_restored(&self.config, &self.pipeline)).await?;
        }
        self.is_checked = true;

        // A source that has not confirmed the time `complete` may be lost.
        let patience = complete.map_or(self.timing.periods.tick, |_| self.timing.limits.answer);
        Box::pin(self.identify_source(patience)).await?;

        let is_followed = self.pipeline.dst.is_some() && self.status.get().progress.consistent;
        self.shipper.uploader.standing = if is_followed {
            ProductionSourceEvidence::Followed
        } else {
            ProductionSourceEvidence::Unknown
        };

        let resumed = resumed(&self.local);
        let applied_earlier = replica
            .as_ref()
            .and(self.local.complete())
            .and_then(commit_time);
        let consent = OperatorAcceptedDamage {
            resumed,
            given: self.last_consent(replica.as_ref()),
            applied: applied_earlier,
        };
        let judgement = self.judge(&consent).await?;
        let complete = complete.filter(|_| {
            judgement
                .as_ref()
                .is_none_or(|judgement| judgement.is_whole)
        });

        // An older dump may delete too little for the brake. It shows in the primary's record, which
        // is read after the time `complete`. A source that has not confirmed that time may be lost.
        let patience = complete.map_or(self.timing.periods.tick, |_| self.timing.limits.answer);
        let primary = match &self.sites {
            Some(sites) => observe_primary(sites, self.pipeline.direction.source, patience).await,
            None => None,
        };
        let witness = match (replica, primary) {
            (Some(replica), _) => DamageReportSource::Replica(ReplicaBrakeState::of(replica)),
            (None, Some(view)) => DamageReportSource::Record(view.set_back()),
            (None, None) if self.sites.is_some() => DamageReportSource::SilentRecord,
            (None, None) => DamageReportSource::None,
        };

        let mut held = None;
        let decide = |brake: &mut BackedUpBrakeState| {
            match &judgement {
                Some(DamageCheckResult { verdict, .. }) => self
                    .passed
                    .decide(brake, verdict, &witness, resumed, complete),
                None => *brake = BackedUpBrakeState::default(),
            }

            // A replica reports its own hold.
            let is_own = brake.is_in_replica || !matches!(witness, DamageReportSource::Replica(_));
            held = brake.hold.clone().filter(|_| is_own);
        };

        let round = ShippingRoundInput {
            through: judgement.as_ref().map(|judgement| judgement.through),
            complete,
            pauses: &self
                .reader_dir
                .observed(self.pipeline.direction.timeline)
                .pauses,
            files: &files,
        };
        let shipped = self.shipper.ship(round, decide).await;
        if self.pipeline.dst.is_none() && self.relay.is_source_wiped() {
            held.get_or_insert_with(|| wipe_found_at(Timestamp::now()));
        }
        problems.extend(held.as_ref().map(hold_notice));
        self.status.report(|reports| {
            if let Some(backup) = &mut reports.backup {
                backup.damage = held.map(|hold| hold.cause());
            }
        });
        shipped
    }

    /// Tells the shipper which installation the source is, if that is due.
    async fn identify_source(&mut self, patience: Duration) -> Result<()> {
        let period = self.timing.periods.backup * IDENTITY_ROUNDS;
        if self.identified.is_some_and(|at| at.elapsed() < period) {
            return Ok(());
        }

        let mark = read_mark(&self.config, &self.pipeline, patience).await?;
        if self.shipper.uploader.identify_source(mark) {
            self.shipper.reconnect();
        }
        self.identified = Some(Instant::now());
        Ok(())
    }

    /// Returns what the `replica` had when it last caught up with accepted changes. One that is starting does not know
    /// yet.
    fn last_consent(&self, replica: Option<&EngineStatus>) -> Option<StoreItemCounts> {
        let given = session_plan::last_consent(&replica?.progress.frontier);
        given.or_else(|| self.local.progress().consent)
    }

    /// Lets the members follow the state into its backup, or into a branch of that.
    fn direct_members(&self, shipped: &Result<Option<BackedUpPeriod>>) {
        let target = match shipped {
            _ if self.status.get().progress.phase == PipelinePhase::Passive
                && !self.relay.is_capturing() =>
            {
                None
            }
            Ok(Some(_)) => Some(BackupShippingTarget {
                repository: self.shipper.uploader.repository().clone(),
                damaged: self.healed,
                losses: self.shipper.losses(),
            }),
            Ok(None) | Err(_) => return,
        };

        let identity = |target: &BackupShippingTarget| {
            (
                target.repository.settings.uri.clone(),
                target.damaged,
                target.losses,
            )
        };
        if self.target.borrow().as_ref().map(identity) != target.as_ref().map(identity) {
            self.target.send_replace(target);
        }
    }

    fn publish(&self, shipped: Option<BackedUpPeriod>, mut problems: Vec<String>) {
        let pipeline = self.status.get().name;
        let before = self.status.reports().backup.unwrap_or_default();

        let mut after = before.clone();
        for BackupMemberShipper { name, progress, .. } in self.members.iter() {
            let progress = progress.lock().clone();
            after.members.insert(name.clone(), progress.complete);
            problems.extend(progress.error.map(|error| format!("{name}: {error}")));
        }
        if let Some(BackedUpPeriod { earliest, complete }) = shipped {
            after.earliest = Some(earliest);
            after.complete = Some(complete);
        }
        after.is_empty = self.shipper.is_empty();
        after.is_branch = self.shipper.uploader.production_origin().is_some();
        after.error = (!problems.is_empty()).then(|| problems.join("; "));

        match (&after.error, &before.error) {
            (Some(error), None) => tracing::warn!(pipeline, error, "the backup needs attention"),
            (None, failed)
                if shipped.is_some() && (failed.is_some() || before.complete.is_none()) =>
            {
                tracing::info!(pipeline, to = %self.backup.location, "the backup follows the journal");
            }
            _ => {}
        }
        self.status.report(|reports| reports.backup = Some(after));
    }
}

/// A verdict on the journal up to the frame `through`.
struct DamageCheckResult {
    verdict: DamageReport,
    through: u64,
    /// Whether that is its end. If not, that frame is damaged.
    is_whole: bool,
}

/// Asks only `primary`. Returns `None` unless it answers within `limit`.
async fn observe_primary(
    sites: &ClusterSites,
    primary: ConfiguredSite,
    limit: Duration,
) -> Option<ClusterView> {
    let view = timeout(limit, Box::pin(sites.observe_only(&[primary])))
        .await
        .ok()?;
    view.topology.reading(primary).is_answer().then_some(view)
}

/// Keeps the backup's age current, also while the bucket is silent. For a pipeline without a replica, that is its lag.
async fn report(status: &LiveStatus, every: Duration) -> ! {
    let pipeline = status.get().name;
    loop {
        let BackupStatus {
            has_replica,
            complete,
            error,
            ..
        } = status.reports().backup.unwrap_or_default();
        let age = complete.map(|at| {
            Timestamp::now()
                .duration_since(at)
                .try_into()
                .unwrap_or(Duration::ZERO)
        });
        gauge!(names::LAST_BACKUP, "pipeline" => pipeline.clone())
            .set(timestamp_seconds(complete.map(Timestamp::as_microsecond)));
        gauge!(names::BACKUP_FAILING, "pipeline" => pipeline.clone())
            .set(u8::from(error.is_some()));

        if !has_replica {
            status.update_progress(|progress| {
                if matches!(
                    progress.phase,
                    PipelinePhase::Passive | PipelinePhase::Promoted
                ) {
                    return;
                }
                progress.phase = if age.is_some() {
                    PipelinePhase::Following
                } else {
                    PipelinePhase::Starting
                };
                progress.consistent = age.is_some();
                progress.lag = age;
                progress.problem = error;
                progress.complete = complete.map(Timestamp::as_microsecond);
            });
        }
        sleep(every).await;
    }
}
