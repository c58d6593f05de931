//! What a promotion makes of held changes.

use std::sync::Arc;

use driftless_core::error::{CommandObjection, Error, Result};
use driftless_core::model::{BrakeHold, DetectedDamage, LaneClaim};
use driftless_engine::write_admission::{Overrides, WriteRefusal};
use driftless_lifecycle::AdvisedCommand;
use driftless_lifecycle::recovery_point::RecoveryAdvice;
use driftless_teleport::rewind_review::{RewindChoices, RewindConsequences, RewindVersionChoice};

use super::course::HeldChangesFate;
use super::{PromotionCandidate, SourceHealth};
use crate::commands::resume::{self, HeldChanges};
use crate::config::Config;
use crate::pipeline::command_lock::own;
use crate::pipeline::command_reports::some_of;
use crate::pipeline::lane_writer::LaneWriter;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::progress_probe;
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pitr::time_resolver::has_journal_until;
use crate::recovery::gather::replica_holds::read_hold;
use crate::recovery::rewind_review::{
    JournalWithEncoding, LastGoodState, RewindReviewer, StateAge,
};

/// The hold of a replica, with the moment before its damage.
pub(super) struct ReplicaHold {
    pub hold: BrakeHold,
    /// Whether the change stream has shown that moment. Then it may have brought overwrites, which the brake does not
    /// see, and deletions below its threshold.
    pub is_from_stream: bool,
}

/// Why a held replica is not set back to the moment before the damage.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RewindObstacle {
    /// An auth server runs on it.
    ClusterRuns,
    /// No history that was read has that time, as after a takeover. Something may help with that.
    NoHistory(Option<RecoveryAdvice>),
}

impl PromotionCandidate {
    /// Reads the replica's hold into its receipt. Held changes are left out if they leave no cluster, or if none is to
    /// be had. Otherwise the operator must choose.
    pub(super) async fn review_hold(
        &mut self,
        config: &Config,
        route: &OpenPipeline,
        ReplicaHold {
            hold,
            is_from_stream,
        }: ReplicaHold,
        obstacle: Option<RewindObstacle>,
    ) -> Result<()> {
        let held = Box::pin(resume::review(config, route, hold, self.course.uses_source)).await?;
        let stays_as_held = self.stays_as_held(&held.hold);

        let mut course = self.course;
        if let Some(loss) = held.loss.as_ref().filter(|_| course.uses_source) {
            self.receipt.source = SourceHealth::Damaged;
            self.receipt.source_detail = Some(format!("it {loss}"));
            course.uses_source = false;
        }
        let has_changes = course.uses_source || held.has_changes() || self.has_topic;
        let is_left_out = course.rewinds_to.is_some()
            || held.loss.is_some()
            || !has_changes
            || (stays_as_held && self.options.source_lost);
        course.held = match held.hold.accepted {
            _ if is_left_out => HeldChangesFate::LeftOut,
            Some(_) => HeldChangesFate::Accepted,
            None => HeldChangesFate::Undecided,
        };
        self.set_course(course);

        if self.earlier.is_none() {
            self.object_to_held_state(&held.hold, is_from_stream, obstacle);
        }

        let is_in_use = obstacle == Some(RewindObstacle::ClusterRuns);
        let lacks_locks = self.course.leaves_held_out() && self.earlier.is_none();
        if lacks_locks && !is_in_use && self.can_rewind() {
            Box::pin(self.find_held_locks(config, route, &held, is_from_stream)).await?;
        }

        self.receipt.held = Some(held);
        Ok(())
    }

    /// Says what speaks against the replica as `hold` has kept it.
    fn object_to_held_state(
        &mut self,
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
        if !(self.course.leaves_held_out() && is_from_stream) {
            return;
        }

        let doubt = |more: &str| CommandObjection::new(format!("{DOUBT}{more}"));
        let objection = match obstacle {
            Some(RewindObstacle::ClusterRuns) => doubt(
                ", and it lacks all later locks. An auth server already runs there, so it is not rewound",
            ),
            Some(RewindObstacle::NoHistory(Some(advice))) => {
                let mut objection = doubt(match advice {
                    RecoveryAdvice::ReadBackup => ", and this machine has no journal of that time",
                    _ => ", and no history has that time",
                });
                objection
                    .remedies
                    .push(advice.to_remedy(&self.cluster.sites.selector));
                objection
            }
            Some(RewindObstacle::NoHistory(None)) => doubt(
                "; only a history of that time can undo them, so promote on the machine that ran the pipeline then",
            ),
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
        let mut reviewer = RewindReviewer::new(&route.pipeline, LastGoodState::Unknown)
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

        let (review, warning) = reviewer
            .decide(RewindChoices {
                ca_keys: Some(RewindVersionChoice::Earlier),
                ..self.options.choices
            })
            .await?;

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
    pub(super) async fn write_held_locks(&mut self, config: &Config) -> Result<()> {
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

    /// Returns what the hold has against a promotion.
    pub(super) fn hold_objection(&self, confirmed: Overrides) -> Option<WriteRefusal> {
        let HeldChanges { loss, .. } = self.receipt.held.as_ref()?;
        if let Some(loss) = loss
            .as_ref()
            .filter(|_| confirmed.accept_held && self.course.rewinds_to.is_none())
        {
            let why = format!("`--accept-held` would leave no cluster, because the source {loss}");
            return Some(WriteRefusal::Unfit(why.into()));
        }
        // The receipt above it names the damage.
        let objection =
            CommandObjection::new("the brake holds changes; choose which state to promote")
                .with_remedy("For the state before the damage, add", "--source-lost")
                .with_remedy("For all changes, add", "--accept-held");
        let is_proposed = self.recovery_point().is_some() && self.course.rewinds_to.is_none();
        (self.course.awaits_choice() || is_proposed).then_some(WriteRefusal::Held(objection))
    }

    /// Whether the brake has tripped since the receipt was made.
    pub(super) async fn has_new_hold(&self, config: &Config) -> Result<bool> {
        let is_pending = |(_, hold): (_, BrakeHold)| hold.accepted.is_none();
        Ok(self.catches_up()
            && !self.is_follower()
            && read_hold(config, &self.slices)
                .await?
                .is_some_and(is_pending))
    }
}
