//! What a promotion makes of held changes, and of `--at`.

use std::sync::Arc;

use driftless_core::control_record::ControlRecord;
use driftless_core::error::{CommandObjection, Error, ErrorKind, Result};
use driftless_core::live_cluster_guard::LiveClusterGuard as _;
use driftless_core::model::{BrakeHold, DetectedDamage, LaneClaim, TopicPartition};
use driftless_engine::damage_brake::DamageBrakeRules;
use driftless_engine::phase::brake_hold::{census, removals};
use driftless_engine::write_admission::{Overrides, WriteRefusal};
use driftless_lifecycle::{AdvisedCommand, Refusal};
use driftless_teleport::rewind_review::{RewindChoices, RewindConsequences, RewindVersionChoice};
use jiff::Timestamp;

use super::rewind::PreparedRewindState;
use super::{FailoverOptions, PromotionCandidate, SourceHealth};
use crate::backup::damage_scanner;
use crate::commands::resume::{self, HeldChanges};
use crate::commands::rewind_review::{JournalWithEncoding, RewindReviewer, StateAge};
use crate::config::{BackupConfig, Config, PipelineConfig};
use crate::pipeline::command_lock::own;
use crate::pipeline::command_reports::some_of;
use crate::pipeline::lane_writer::LaneWriter;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pipeline::{pipeline_builder, progress_probe};
use crate::pitr::time_resolver::{BackupHistory, before_backlog, has_journal_until};
use crate::registry::damage_policy;
use crate::state_dir::StateDir;

/// Why a held replica is not set back to the moment before the damage.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RewindObstacle {
    /// An auth server runs on it.
    ClusterRuns,
    /// No history that was read has that time, as after a takeover.
    NoHistory,
}

impl PromotionCandidate {
    /// Reads the replica's hold into its receipt. Held changes are left out if they leave no cluster, or if none is to
    /// be had. Otherwise the operator must choose.
    pub(super) async fn review_hold(
        &mut self,
        config: &Config,
        obstacle: Option<RewindObstacle>,
    ) -> Result<()> {
        let Some((route, hold)) = first_hold(config, &self.slices).await? else {
            return Ok(());
        };
        // The stream may have brought overwrites, which the brake does not see, and deletions below its threshold.
        let is_from_stream = hold.before.is_some();
        let held = Box::pin(resume::review(
            config,
            &route,
            hold,
            self.receipt.source_used,
        ))
        .await?;
        let stays_as_held = self.stays_as_held(&held.hold);

        let receipt = &mut self.receipt;
        if let Some(loss) = held.loss.as_ref().filter(|_| receipt.source_used) {
            receipt.source = SourceHealth::Damaged;
            receipt.source_detail = Some(format!("it {loss}"));
            receipt.source_used = false;
        }
        let has_changes = receipt.source_used || held.has_changes() || self.has_topic;
        receipt.held_left_out =
            receipt.recovery_point.is_some() || held.loss.is_some() || !has_changes;
        receipt.held_left_out |= stays_as_held && self.options.source_lost;

        if self.earlier.is_none() {
            Box::pin(self.object_to_held_state(
                config,
                &route,
                &held.hold,
                is_from_stream,
                obstacle,
            ))
            .await;
        }

        let is_in_use = obstacle == Some(RewindObstacle::ClusterRuns);
        let lacks_locks = self.receipt.held_left_out && self.earlier.is_none();
        if lacks_locks && !is_in_use && self.can_rewind() {
            Box::pin(self.find_held_locks(config, &route, &held, is_from_stream)).await?;
        }

        self.receipt.held = Some(held);
        Ok(())
    }

    /// Says what speaks against the replica as `hold` has kept it.
    async fn object_to_held_state(
        &mut self,
        config: &Config,
        route: &OpenPipeline,
        hold: &BrakeHold,
        is_from_stream: bool,
        obstacle: Option<RewindObstacle>,
    ) {
        const DOUBT: &str =
            "overwrites or deletions may have reached the replica before the brake tripped";

        if hold.damage == DetectedDamage::Rewind {
            let finish = self
                .cluster
                .command(AdvisedCommand::PromoteBeforeDamage(None));
            let objection =
                CommandObjection::new(hold.damage.to_string()).with_remedy("Finish it", finish);
            return self.receipt.refusals.insert(0, objection);
        }
        if !(self.receipt.held_left_out && is_from_stream) {
            return;
        }

        let doubt = |more: &str| CommandObjection::new(format!("{DOUBT}{more}"));
        let objection = match self.receipt.recovery_point {
            Some(_) if obstacle == Some(RewindObstacle::ClusterRuns) => doubt(
                ", and it lacks all later locks. An auth server already runs there, so it is not rewound",
            ),
            Some(_) if route.pipeline.backup.is_some() && self.options.identity.is_none() => {
                doubt(", and this machine has no journal of that time")
                    .with_remedy("To undo them from the backup, add", "--identity FILE")
            }
            Some(at) => match Box::pin(nearest_backed_up(config, route, &self.options, at)).await {
                Some(earlier) if earlier < at => doubt(", and no history has that time")
                    .with_remedy(
                        "For the backup's last state before it, add",
                        format!("--at {earlier}"),
                    ),
                // A state that is newer than the replica may have all of the damage.
                Some(first) if Some(first) <= self.applied => {
                    let remedy = AdvisedCommand::PromoteWithDamage(first);
                    doubt(", and no history has that time").with_remedy(
                        "Undo all that came after the backup's first state",
                        self.cluster
                            .command(format_args!("{remedy} --identity FILE")),
                    )
                }
                _ => doubt(
                    "; only a history of that time can undo them, so promote on the machine that ran the pipeline then",
                ),
            },
            None if self.stays_as_held(hold) => doubt(""),
            None => {
                let warning =
                    format!("{DOUBT}; before a promotion, `--at` undoes them from a journal");
                return self.receipt.warn(warning);
            }
        };
        self.receipt.replica_errors.push(objection);
    }

    /// Whether it can neither go back, nor get the changes of `hold`.
    fn stays_as_held(&self, hold: &BrakeHold) -> bool {
        !self.options.accept_held && !self.can_rewind() && hold.accepted.is_none()
    }

    /// Finds what a rewind would keep of the `held` changes. A machine that has taken over during the hold has them,
    /// though no state to go back to. If no stream has brought the damage, only later states have them.
    async fn find_held_locks(
        &mut self,
        config: &Config,
        route: &OpenPipeline,
        held: &HeldChanges,
        is_from_stream: bool,
    ) -> Result<()> {
        let since = held.hold.before.filter(|_| !held.writes.is_empty());
        if since.is_none() && is_from_stream {
            return Ok(());
        }

        let history = || {
            Ok(JournalWithEncoding {
                log: ReadOnlyJournal::of(config, &route.pipeline)?,
                source: Arc::clone(&route.pipeline.src),
            })
        };
        let mut reviewer = RewindReviewer::new(&route.pipeline)
            .with_site(route, route, false)
            .await?;
        if let Some(since) = since {
            reviewer = reviewer
                .with_later(history()?, since.as_microsecond(), None)
                .await?;
        }

        if !is_from_stream {
            let age = self.age_of_source(&held.hold);
            if has_journal_until(config, &route.pipeline, held.hold.since).await {
                reviewer = reviewer.with_end(history(), age).await?;
            }

            if self.receipt.source.may_have_cluster() {
                let [codec, _] = route.codecs()?;
                let limit = config.timing.limits.progress;
                reviewer = reviewer
                    .with_store(&*route.source.store, &**codec, age, limit)
                    .await;
            }
        }

        let (review, warning) = reviewer.decide(RewindChoices {
            ca_keys: Some(RewindVersionChoice::Earlier),
            ..self.options.choices
        });

        let receipt = &mut self.receipt;
        receipt.refusals.extend(review.questions);
        receipt.warnings.extend(warning);

        let RewindConsequences {
            kept_locks,
            kept_keys,
            ..
        } = review.consequences;
        let kept = [kept_locks, kept_keys].concat();
        if !kept.is_empty() {
            receipt.warn(format!(
                "of the held changes, the cluster gets only those that revoke access or decrypt recordings: {}",
                some_of(&kept)
            ));
        }

        self.held_locks = review.kept;
        Ok(())
    }

    /// Returns whether the source's states since `hold` are later than the replica's.
    fn age_of_source(&self, hold: &BrakeHold) -> StateAge {
        let is_rollback = |damage: &DetectedDamage| {
            matches!(
                damage,
                DetectedDamage::RolledBack(_) | DetectedDamage::LostPromotion
            )
        };
        if hold.named().any(is_rollback) || self.receipt.source == SourceHealth::RolledBack {
            StateAge::Unknown
        } else {
            StateAge::Later
        }
    }

    /// Writes them through the pipeline's first lane, whose positions stay.
    async fn write_held_locks(&mut self, config: &Config) -> Result<()> {
        let route = OpenPipeline::open(config, &self.slices[0])?;
        let ownership = own(&route.local, &route.timing.limits).await?;
        let gone = || Error::transient("another process has just removed the pipeline's record");
        let record = progress_probe::inspect(&route).await?.ok_or_else(gone)?;

        let claim = LaneClaim {
            pipeline: route.id.clone(),
            lane: 0,
            owner: ownership.owner().clone(),
            seen_epoch: record.lanes.first().map(|lane| lane.epoch),
            seen_commit: None,
            foreign: record.foreign,
            scope: record.scope,
        };
        let mut lane = LaneWriter::claim(&*route.sink.sink, &claim).await?;
        lane.put_items(&std::mem::take(&mut self.held_locks), &*route.codecs()?[1])
            .await
    }

    /// Refuses a time after a disaster that is in the history, and that no brake has seen: the replica
    /// was away, or the process died before it could record the hold.
    pub(super) async fn judge_unapplied(&mut self) -> Result<()> {
        let (Some(earlier), Some(threshold), None) = (
            &self.earlier,
            self.slices[0].brake,
            self.hold.as_ref().filter(|hold| hold.accepted.is_none()),
        ) else {
            return Ok(());
        };
        if self.applied < Some(earlier.at) && !self.options.accept_held {
            let policy =
                damage_policy(&*earlier.scratch.pipeline.src, &self.slices[0].brake_kinds)?;
            let consent = damage_scanner::OperatorAcceptedDamage::of_replica(
                self.consent.clone(),
                self.applied,
            );

            let found = damage_scanner::first_hold(
                earlier.log.clone(),
                DamageBrakeRules { policy, threshold },
                self.passed_until(&earlier.log),
                consent,
            )
            .await;
            // Every frame up to that time was just restored, so damage lies after it.
            self.hold = found.or_else(|error| {
                if error.kind() == ErrorKind::Corrupt {
                    Ok(None)
                } else {
                    Err(error)
                }
            })?;
        }
        Ok(())
    }

    /// Refuses a state with a disaster that has reached the replica without a hold, and that nobody has accepted: a
    /// first copy has brought it, or both sites have lost the same items.
    pub(crate) async fn judge_applied(&mut self, config: &Config) -> Result<()> {
        let is_rewinding = self
            .hold
            .as_ref()
            .is_some_and(|hold| hold.damage == DetectedDamage::Rewind);
        if self.receipt.promoted || self.options.accept_held || is_rewinding || !self.can_rewind() {
            return Ok(());
        }

        let pipeline = &self.slices[0];
        let resumed = StateDir::new(&config.state_dir, &pipeline.name)
            .state()
            .resumed;
        let mut found = Vec::from_iter(self.cluster.damage_in_both_sites());
        if let (None, Some(applied)) = (&self.hold, self.applied) {
            found.extend(self.applied_disasters(config, resumed, applied).await?);
        }
        self.judged_until = self.applied;

        let at = self.recovery_point();
        found.retain(|hold| {
            Some(hold.since) > resumed && at.is_none_or(|at| hold.before < Some(at))
        });
        match found.into_iter().min_by_key(|hold| hold.before) {
            Some(hold) => Err(self.too_late(at.or(self.applied).unwrap_or(hold.since), hold)),
            None => Ok(()),
        }
    }

    /// Returns the disasters up to `applied` that the backup or the journal knows, and no consent in the replica covers.
    async fn applied_disasters(
        &self,
        config: &Config,
        resumed: Option<Timestamp>,
        applied: Timestamp,
    ) -> Result<Vec<BrakeHold>> {
        let pipeline = &self.slices[0];
        let is_following = self.cluster.topology.is_replica(pipeline.destination());
        let Some(threshold) = pipeline.brake.filter(|_| is_following) else {
            return Ok(Vec::new());
        };
        let consent = damage_scanner::OperatorAcceptedDamage {
            resumed,
            given: self.consent.clone(),
            applied: Some(applied),
        };

        let shipped = self.cluster.current_backup().map(|entry| &entry.brake);
        let mut found = Vec::from_iter(shipped.and_then(|brake| brake.hold.clone()));
        found.retain(|hold| hold.before > consent.given_at());

        if let Ok(log) = ReadOnlyJournal::of(config, pipeline) {
            let accepted = shipped.and_then(|brake| brake.accepted);
            let passed = accepted.max(self.judged_until);
            let rules = damage_scanner::rules_of(&pipeline.to_any(), threshold)?;
            match damage_scanner::disasters(log, rules, passed, consent).await {
                Ok(disasters) => found.extend(disasters),
                // A promotion needs no journal: a new machine has none.
                Err(error) => {
                    tracing::warn!(%error, "cannot read the journal; the replica is judged without it")
                }
            }
        }

        found.retain(|hold| hold.since <= applied);
        Ok(found)
    }

    /// Returns up to when the changes in `log` have passed a brake or an operator, on this machine or on another.
    fn passed_until(&self, log: &ReadOnlyJournal) -> Option<Timestamp> {
        let download = log.download.as_ref();
        let accepted = download.and_then(|download| download.last.brake.accepted);
        self.applied.max(accepted)
    }

    fn too_late(&self, at: Timestamp, hold: BrakeHold) -> Error {
        self.cluster
            .error(&Refusal::AfterDamage(at, hold.into()))
            .during(format!("promote {}", self.slices[0].name))
    }

    /// Refuses a state from the backup that no brake has passed, if it lacks much of the replica. No change shows what
    /// was lost before a snapshot.
    pub(super) async fn judge_backed_up(&self, config: &Config) -> Result<()> {
        let pipeline = &self.slices[0];
        let (Some(earlier), Some(threshold)) = (&self.earlier, pipeline.brake) else {
            return Ok(());
        };
        let Some(download) = &earlier.log.download else {
            return Ok(());
        };

        if self.options.accept_held {
            return Ok(());
        }
        let too_late = |hold| Err(self.too_late(earlier.at, hold));

        // The replica may have dated the damage by when it was read, or not seen it at all. The snapshot has it even so.
        if let Some(hold) = &download.last.brake.hold
            && hold
                .before
                .is_some_and(|before| before < download.earliest.min(earlier.at))
        {
            return too_late(hold.clone());
        }

        let passed = self.passed_until(&earlier.log);
        // The life cycle compares the time with that of a known disaster.
        let is_dated = |hold: &BrakeHold| hold.accepted.is_none() && hold.before.is_some();
        if Some(earlier.at) <= passed || self.hold.as_ref().is_some_and(is_dated) {
            return Ok(());
        }

        let route =
            OpenPipeline::reading(config, pipeline, Arc::clone(&earlier.scratch.pipeline.dst))
                .await?;
        let rewind = pipeline_builder::observer(&route, config);
        let damages = removals(&rewind, &census(&rewind, threshold).await?).await?;
        BrakeHold::naming(damages, earlier.at).map_or(Ok(()), too_late)
    }

    /// Returns what the hold has against a promotion.
    pub(super) fn hold_objection(&self, confirmed: Overrides) -> Option<WriteRefusal> {
        let HeldChanges { loss, .. } = self.receipt.held.as_ref()?;
        if let Some(loss) = loss
            .as_ref()
            .filter(|_| confirmed.accept_held && self.receipt.recovery_point.is_none())
        {
            let why = format!("`--accept-held` would leave no cluster, because the source {loss}");
            return Some(WriteRefusal::Unfit(why.into()));
        }
        // The receipt above it names the damage.
        let objection =
            CommandObjection::new("the brake holds changes; choose which state to promote")
                .with_remedy("For the state before the damage, add", "--source-lost")
                .with_remedy("For all changes, add", "--accept-held");
        let is_proposed = self.recovery_point().is_some() && self.receipt.recovery_point.is_none();
        (self.receipt.awaits_choice() || is_proposed).then_some(WriteRefusal::Held(objection))
    }

    /// Does what the operator has chosen: sets the replica back, or accepts its held changes.
    pub(super) async fn carry_out(&mut self, config: &Config) -> Result<()> {
        if let Some(earlier) = self.earlier.take() {
            self.receipt.replaced = earlier.save_replaced(config, &self.slices[0]).await?;
            return Box::pin(earlier.write(config, &self.slices[0])).await;
        }
        if !self.held_locks.is_empty() {
            return Box::pin(self.write_held_locks(config)).await;
        }
        for pipeline in self.slices.iter().filter(|_| self.receipt.awaits_choice()) {
            resume::accept_all(
                config,
                &OpenPipeline::open(config, pipeline)?,
                self.receipt.source_used,
            )
            .await?;
        }
        Ok(())
    }

    /// Whether the brake has tripped since the receipt was made.
    pub(super) async fn has_new_hold(&self, config: &Config) -> Result<bool> {
        let is_pending = |(_, hold): (_, BrakeHold)| hold.accepted.is_none();
        Ok(self.catches_up()
            && !self.is_follower()
            && first_hold(config, &self.slices)
                .await?
                .is_some_and(is_pending))
    }
}

/// Returns where the backup ends before the time `at`, as after a change of pods, or where it begins after it. `None` if
/// it cannot be read.
async fn nearest_backed_up(
    config: &Config,
    route: &OpenPipeline,
    options: &FailoverOptions,
    at: Timestamp,
) -> Option<Timestamp> {
    let backup = BackupConfig {
        keys: options.identity.clone()?,
        ..route.pipeline.backup.clone()?
    };
    let history = BackupHistory::open(config, backup, None).await.ok()?;
    history.nearest_time(at).await.ok()?
}

/// Returns the replica's hold, with the moment before its damage if a journal shows it.
pub(super) async fn dated_hold(
    config: &Config,
    slices: &[PipelineConfig],
) -> Result<Option<BrakeHold>> {
    let Some((route, mut hold)) = first_hold(config, slices).await? else {
        return Ok(None);
    };

    match (hold.before, ReadOnlyJournal::of(config, &route.pipeline)) {
        (None, _) => {
            hold = Box::pin(resume::review(config, &route, hold, false))
                .await?
                .hold
        }
        // A filter may have kept the first changes of a backlog from the brake.
        (Some(before), Ok(log)) => {
            hold.before = before_backlog(&log, before.as_microsecond())
                .await
                .or(hold.before)
        }
        (Some(_), Err(_)) => {}
    }
    Ok(Some(hold))
}

/// Returns the hold that matters most among the partitions of a topic, or that of the only pipeline.
pub(super) async fn first_hold(
    config: &Config,
    slices: &[PipelineConfig],
) -> Result<Option<(OpenPipeline, BrakeHold)>> {
    let Some(control) = config.open_sink(&slices[0])?.control else {
        return Ok(None);
    };
    let mut holds = ControlRecord::read(&*control).await?.holds;
    let all = slices
        .iter()
        .filter_map(|pipeline| Some((pipeline, holds.remove(&pipeline.name)?)));
    let first = all.min_by_key(|(_, hold)| {
        (
            hold.accepted.is_some(),
            matches!(hold.damage, DetectedDamage::Deletions { .. }),
            hold.before,
        )
    });
    first
        .map(|(pipeline, hold)| Ok((OpenPipeline::open(config, pipeline)?, hold)))
        .transpose()
}

/// Returns the refusal to write into the replica of `route`, if an auth server is known to run there.
async fn running_cluster(route: &OpenPipeline) -> Result<Option<Error>> {
    let Some(guard) = route.heartbeats() else {
        return Ok(None);
    };
    let record = progress_probe::inspect(route).await?;

    // A write meets any other error again.
    let refusal = guard.before_claim(record.as_ref()).await.err();
    Ok(refusal.filter(|error| error.kind() == ErrorKind::Live))
}

/// Restores the state for `--at`. Returns the obstacle if the replica must do as it is, although the brake has
/// stopped it at that moment.
pub(super) async fn earlier_state(
    config: &Config,
    slices: &[PipelineConfig],
    at: Timestamp,
    options: &FailoverOptions,
) -> Result<Result<PreparedRewindState, RewindObstacle>> {
    let route = OpenPipeline::open(config, &slices[0])?;
    let attempt = format!(
        "rewind {} to {at}",
        TopicPartition::pipeline(&slices[0].name)
    );
    let (running, restored) = tokio::join!(
        Box::pin(running_cluster(&route)),
        Box::pin(PreparedRewindState::restore(config, &route, at, options))
    );

    if let Some(refusal) = running? {
        return match first_hold(config, slices).await? {
            Some((_, hold)) if hold.damage == DetectedDamage::Rewind => Err(refusal
                .during(attempt)
                .with("the replica is set back in part, so that server must stop")),
            Some(_) if options.at.is_none() => Ok(Err(RewindObstacle::ClusterRuns)),
            _ => Err(refusal.during(attempt)),
        };
    }

    let error = match restored {
        Ok(earlier) => return Ok(Ok(earlier)),
        Err(error) => error.during(attempt),
    };
    let Some((route, hold)) = first_hold(config, slices).await? else {
        return Err(error);
    };
    if hold.damage == DetectedDamage::Rewind {
        return Err(error
            .about("the replica is set back in part")
            .with_remedy("Or copy the source again", "driftless resume"));
    }
    if error.kind().is_transient() || hold.accepted.is_some() {
        return Err(error);
    }
    let hold = Box::pin(resume::review(config, &route, hold, false))
        .await?
        .hold;
    let is_unproven = options.at.is_some() && slices[0].src.traits().lacks_commit_times;
    if hold.before != Some(at) || is_unproven {
        return Err(error.with_remedy(
            "For the state before the damage",
            AdvisedCommand::PromoteBeforeDamage(None).to_string(),
        ));
    }
    tracing::warn!(%error, "using the replica as the brake has kept it");
    Ok(Err(RewindObstacle::NoHistory))
}
