//! `promote`: makes the copy the live store of its cluster.
//!
//! 1. Check: can the source be trusted, is the replica complete, can an auth server start on it? `--dry-run` ends here.
//! 2. Pause the process that runs the pipeline, and copy the remaining changes from the source or the journal.
//! 3. Compare both sides, if the source is used. A planned failover only now has the auth servers stopped.
//! 4. Fence: claim every lane, so that no earlier process can write any more.
//! 5. Record the new timeline, so that no later process writes there.
//! 6. Remove the pipeline's records.
//!
//! Invariant: every step may be repeated. After a crash at any point, run the same command again to finish.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use driftless_core::endpoint::{PipelineSide, SchemaSyncScope};
use driftless_core::error::{CommandObjection, Error, ErrorKind, Result};
use driftless_core::failpoint;
use driftless_core::model::{
    BackendItem, BrakeHold, CheckFinding, DatasetKind, FindingSeverity, LaneClaim, OwnerId,
    PipelineRecord, TopicPartition, UnixMicros, commit_time,
};
use driftless_core::page_reader::any_row;
use driftless_core::timing_settings::wall_clock;
use driftless_engine::session_plan;
use driftless_engine::status_reason::StatusReason;
use driftless_engine::write_admission::{Overrides, WriteRefusal, admit};
use driftless_lifecycle::recovery_point::Chosen;
use driftless_lifecycle::{
    AdvisedCommand, LifecycleCommand, SiteRole, TransitionAction, TransitionOverrides,
};
use driftless_teleport::cluster_summary::{self, ClusterSummary};
use driftless_teleport::rewind_review::RewindChoices;
use futures_util::future::try_join_all;
use jiff::Timestamp;

use self::address_change_guard::AddressChangeGuard;
use self::rewind::PreparedRewindState;
use self::source_probe::SourceProbeDepth;
use crate::commands::promote::mark_primary::seal;
use crate::commands::{standby_check, status};
use crate::config::{BackupKeyring, Config, PipelineConfig, SnapshotConfig};
use crate::pipeline::command_lock::CommandLock;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::pipeline_status::{LEFT_OUT, PipelineState, PipelineStatus, was_consistent};
use crate::pipeline::progress_probe::{self, ObservedPipelineRecord};
use crate::pipeline::source_health::SourceHealth;
use crate::pipeline::source_readers;
use crate::pipeline::status_reasons::StatusReasons;
use crate::pipeline_ownership;
use crate::pitr::time_resolver::{earliest_commit, last_proven_time};
use crate::recovery::gather::replica_holds::read_hold;
use crate::recovery::gather::{RecoveryGatherer, damage_of_primary};
use crate::sites::observe::{ClusterView, CommandEvidence};

pub use self::after_promotion::PromotedDestinations;
pub use self::catch_up::StopServers;
use self::course::PromotionCourse;
pub use self::operator_steps::OperatorStep;
pub use self::promotion_receipt::{PromotionReceipt, ReplicaObjectCounts};

mod address_change_guard;
mod after_promotion;
pub(crate) mod catch_up;
mod course;
mod held_changes;
pub(crate) mod mark_primary;
pub(crate) mod object_promotion;
pub(crate) mod operator_steps;
mod plan_steps;
mod promotion_receipt;
mod replica_age;
mod replica_objections;
mod rewind;
mod source_activity;
mod source_probe;
mod state_choice;

/// The warning for a copy that is complete, but may be out of date.
const STALE: &str =
    "no pipeline kept this replica up to date: it has the state of its last copy or use";

/// The objection to a replica for which [`progress_probe::is_rejoining`] holds, once its copy has begun.
const HALF_FAILED_BACK: &str = "a failback is not finished, so some items are old or missing";

/// Which state a promotion makes the live one. By default, the newest one, in the side that is the replica.
#[derive(Clone, Debug, Default)]
pub struct FailoverOptions {
    /// The side of the configuration as it is written, whichever way the pipelines run now.
    pub to: Option<PipelineSide>,
    /// Use no source, whatever it answers.
    pub source_lost: bool,
    /// Set a cluster's state back to this time, from the journal. Implies `source_lost`.
    pub at: Option<Timestamp>,
    /// Take the state of `at` from the backup, which these keys decrypt, and not from the journal.
    pub identity: Option<BackupKeyring>,
    /// The auth servers still run, and [`crate::PreparedFailover::promote_planned`] will have them stopped.
    pub planned: bool,
    /// Apply the changes that the brake holds, up to `at`. Without it, `source_lost` chooses the
    /// moment before the damage.
    pub accept_held: bool,
    /// What an earlier state keeps from later.
    pub choices: RewindChoices,
}

impl FailoverOptions {
    pub(crate) fn is_source_lost(&self) -> bool {
        self.source_lost || self.at.is_some()
    }
}

/// One destination, and what its promotion would do.
pub(crate) struct PromotionCandidate {
    /// The pipeline that feeds it, or one for each partition of a topic. Never empty.
    pub slices: Vec<PipelineConfig>,
    pub receipt: PromotionReceipt,
    /// Change it only with [`Self::set_course`].
    course: PromotionCourse,
    /// Whether it has followed the source up to now, so that both can be compared as they are.
    is_current: bool,
    /// Whether the running process found the source quiet, just before it made way.
    was_quiet: bool,
    /// Whether its source is a sound topic. Like a journal, that holds the last changes of a lost cluster.
    has_topic: bool,
    /// The state to which it is still to be set back.
    earlier: Option<PreparedRewindState>,
    /// The locks and the like among held changes that are left out, if it is not set back.
    held_locks: BTreeMap<Vec<u8>, BackendItem>,
    /// In a planned failover, the epoch under which this process has run its only pipeline.
    own_epoch: Option<u64>,
    /// The sites that decide for it.
    pub cluster: ClusterView,
    options: FailoverOptions,
    /// Its hold, with the moment before the damage.
    hold: Option<BrakeHold>,
    /// Up to when it has the changes, if that is known.
    applied: Option<Timestamp>,
    gatherer: RecoveryGatherer,
    /// The earlier state that it is to get, until that is prepared.
    chosen: Option<Chosen>,
    /// What the life cycle has decided. Audit events follow the decision on their cluster's state.
    actions: Vec<TransitionAction>,
    /// Whether it holds audit events, and is used as it is: they never hold a cluster back.
    is_left_behind: bool,
}

/// What the destination and the running process say about one pipeline.
struct ObservedPipeline {
    route: OpenPipeline,
    view: PipelineStatus,
    seen: ObservedPipelineRecord,
}

impl PromotionCandidate {
    /// Finds out what a promotion would do. Changes nothing.
    ///
    /// # Errors
    /// When the destination does not answer, or would refuse the record. If the life cycle refuses.
    pub(crate) async fn preview(
        config: &Config,
        slices: &[PipelineConfig],
        cluster: ClusterView,
        options: &FailoverOptions,
    ) -> Result<Self> {
        let mut replica = Self {
            slices: slices.to_vec(),
            receipt: PromotionReceipt::new(&slices[0]),
            course: PromotionCourse::default(),
            is_current: false,
            was_quiet: false,
            has_topic: false,
            earlier: None,
            held_locks: BTreeMap::new(),
            own_epoch: None,
            cluster,
            options: options.clone(),
            hold: None,
            applied: None,
            gatherer: state_choice::open_gatherer(config, &slices[0], options),
            chosen: None,
            actions: Vec::new(),
            is_left_behind: false,
        };
        if !replica.is_follower() {
            Box::pin(replica.inspect(config)).await?;
            return Ok(replica);
        }

        let limit = config.timing.limits.progress;
        let silent = |_| {
            Err(Error::transient(format!(
                "no answer within {} s",
                limit.as_secs_f64()
            )))
        };
        let inspected = tokio::time::timeout(limit, Box::pin(replica.inspect(config)))
            .await
            .unwrap_or_else(silent);

        let mut obstacles = std::mem::take(&mut replica.receipt.refusals);
        obstacles.append(&mut replica.receipt.replica_errors);
        if let Err(error) = inspected {
            replica.receipt.source = SourceHealth::Silent;
            replica.receipt.source_detail = Some("it was not examined".to_owned());
            obstacles.push(error.to_string().into());
        }
        obstacles
            .iter()
            .for_each(|why| replica.leave_behind(&why.what));
        Ok(replica)
    }

    /// Whether it holds the audit events of a cluster whose state another pipeline copies.
    pub(crate) fn is_follower(&self) -> bool {
        self.slices[0].leader.is_some()
    }

    fn set_course(&mut self, course: PromotionCourse) {
        self.course = course;
        self.receipt.report_course(course);
    }

    /// Takes the receipt of the earlier command that has promoted it.
    fn adopt_promotion(&mut self) {
        self.receipt = PromotionReceipt::of_primary(&self.slices[0], &self.cluster);
        self.course = PromotionCourse {
            is_done: true,
            uses_source: !self.options.is_source_lost(),
            ..PromotionCourse::default()
        };
    }

    /// Lets the cluster start with the audit events that this replica has.
    fn leave_behind(&mut self, why: impl std::fmt::Display) {
        self.is_left_behind = true;
        self.set_course(PromotionCourse {
            uses_source: false,
            ..self.course
        });
        self.receipt.set_complete(None, false);
        self.receipt.warn(format!(
            "audit events are missing ({why}); the cluster starts without them, \
             and `driftless failback` copies them"
        ));
    }

    /// Whether the replica gets the last changes that can be had.
    fn catches_up(&self) -> bool {
        let is_decided = self
            .actions
            .contains(&TransitionAction::CatchUp(self.slices[0].destination()));
        (is_decided || self.course.awaits_choice())
            && self.course.catches_up()
            && !self.is_left_behind
    }

    /// Puts the promotion to the life cycle.
    pub(crate) async fn decide(&mut self) -> Result<()> {
        let pipeline = &self.slices[0];
        let to = pipeline.destination();
        let topology = &self.cluster.topology;
        if self.is_follower() {
            self.actions = Vec::from_iter(
                topology
                    .is_replica(to)
                    .then_some(TransitionAction::CatchUp(to)),
            );
            self.actions
                .extend([TransitionAction::Fence(to), TransitionAction::Release(to)]);
            return Ok(());
        }

        let facts = CommandEvidence {
            overrides: TransitionOverrides {
                source_lost: self.options.is_source_lost(),
                accept_held: self.options.accept_held,
                ..TransitionOverrides::default()
            },
            hold: self.hold.clone(),
            primary_damage: damage_of_primary(&self.cluster, None)
                .filter(|_| !topology.is_replica(to.other())),
            can_rewind: self.can_rewind(),
            cluster: self.receipt.contents.id,
        };
        let at = self.named_time();
        let decided = self
            .cluster
            .decide_with(LifecycleCommand::Promote { to, at }, facts)
            .await;
        self.actions =
            decided.map_err(|error| error.during(format!("promote {}", self.receipt.pipeline)))?;

        if !self.course.is_done {
            let lacks_history = self.course.rewinds_to.is_some() && self.earlier.is_none();
            let possible = self.actions.iter().filter(|action| {
                !(lacks_history && matches!(action, TransitionAction::Rewind(..)))
            });
            self.receipt.actions = possible.map(TransitionAction::to_string).collect();
        }
        Ok(())
    }

    /// Returns the time that the operator has named. An audit log must keep what happened afterwards.
    fn named_time(&self) -> Option<Timestamp> {
        self.options.at.filter(|_| !self.slices[0].is_audit())
    }

    /// Returns the role of this side on the current timeline.
    fn role(&self) -> Option<SiteRole> {
        self.cluster.topology.role(self.slices[0].destination())
    }

    fn can_rewind(&self) -> bool {
        rewind::is_possible(&self.slices[0])
    }

    /// Returns the time to which the life cycle would rewind the replica.
    fn recovery_point(&self) -> Option<Timestamp> {
        self.actions.iter().find_map(|action| match action {
            TransitionAction::Rewind(_, at) => Some(*at),
            _ => None,
        })
    }

    /// Whether an earlier command has promoted this replica. A PostgreSQL database has one record for
    /// all pipelines, and one that still has its checkpoint and no receipt was not checked.
    async fn was_promoted(&self, route: &OpenPipeline) -> Result<bool> {
        let to = route.pipeline.destination();
        let is_checked = self.is_follower()
            || route.is_cluster()
            || self.cluster.receipt(to, &self.receipt.pipeline).is_some();
        Ok(self.cluster.topology.is_promoted(to)
            && (is_checked || progress_probe::inspect(route).await?.is_none()))
    }

    async fn inspect(&mut self, config: &Config) -> Result<()> {
        let begun = Instant::now();
        let slices = &self.slices.clone()[..];
        let route = OpenPipeline::open(config, &slices[0])?;
        let to = slices[0].destination();

        if self.was_promoted(&route).await? {
            self.adopt_promotion();
            self.decide().await?;
            if self.receipt.contents.cluster.is_empty() {
                self.receipt.contents = contents(&route).await?;
            }
            return Ok(());
        }
        self.cluster
            .sites
            .control(to)
            .map_err(|error| error.during(format!("promote {}", route.id)))?;
        slices
            .iter()
            .flat_map(|one| source_readers::folders(config, one))
            .try_for_each(|local| pipeline_ownership::may_acquire(&local))?;

        let held = Box::pin(self.choose_state(config)).await?;

        // Until the operator gives up the source, the moment before the damage is only proposed.
        let source_lost = self.options.is_source_lost();
        let at = self.recovery_point().filter(|_| source_lost);
        let depth = if self.options.planned {
            SourceProbeDepth::Servers
        } else {
            SourceProbeDepth::Writes
        };
        let probed = source_probe::probe(config, slices, source_lost, depth);
        let observed = async {
            let (earlier, obstacle) = match at {
                Some(at) => match self.prepare_rewind(config, at).await? {
                    Ok(earlier) => (Some(earlier), None),
                    Err(obstacle) => (None, Some(obstacle)),
                },
                None => (None, None),
            };
            Result::Ok((
                observe(config, slices, earlier.as_ref()).await?,
                earlier,
                obstacle,
            ))
        };
        let (observed, probed) = tokio::join!(Box::pin(observed), Box::pin(probed));
        let ((mut receipt, observed), earlier, obstacle) = observed?;
        let probed = probed?;

        let uses_source = probed.state == SourceHealth::Healthy && !source_lost;
        receipt.source = probed.state;
        receipt.source_detail = probed.detail;
        receipt.servers = probed.servers;
        let is_lost = !uses_source && (source_lost || probed.state != SourceHealth::Written);
        for one in &observed {
            one.judge(config, is_lost, self.role(), &mut receipt)
                .await?;
        }
        match &observed[0].seen.record {
            Some(_) if self.is_follower() => {}
            Some(_) => self.cluster.sites.control(to)?.check_writable().await?,
            None if is_lost
                && !self.is_follower()
                && self.cluster.topology.timeline().fork().is_none() =>
            {
                replica_objections::check_origin(&route, &mut receipt);
            }
            None => receipt
                .refusals
                .extend(other_cluster(&self.cluster, &receipt)),
        }

        if let Some(good) = self
            .cluster
            .topology
            .rewound_from(to)
            .filter(|_| at.is_none() && !self.is_follower())
        {
            let objection = CommandObjection::new(format!(
                "the cluster left this side for its state of {good}, so it may have the damage from after that"
            ))
            .with_remedy("Give it the newest good state", self.cluster.command(AdvisedCommand::Restore(to, None)));
            receipt.replica_errors.push(objection);
        }
        for follower in config.unselected.iter().filter(|one| {
            one.leader.is_some() && one.cluster_name() == TopicPartition::pipeline(&slices[0].name)
        }) {
            receipt.warn(format!(
                "the last audit events of {} may be missing; `driftless failback` copies them",
                TopicPartition::pipeline(&follower.name)
            ));
        }

        self.receipt = receipt;
        self.set_course(PromotionCourse {
            uses_source,
            rewinds_to: at,
            ..PromotionCourse::default()
        });
        self.is_current = observed.iter().all(|one| one.view.consistent);
        self.has_topic = probed.has_topic;
        self.earlier = earlier;
        let records = Vec::from_iter(
            observed
                .iter()
                .map(|one| (&one.route, one.seen.record.as_ref())),
        );
        let applied = complete_until(&records).await?;
        self.applied = applied.0.and_then(commit_time);
        self.learn_replica(records[0].1);
        if let Some((route, hold)) = held {
            Box::pin(self.review_hold(config, &route, hold, obstacle)).await?;
        }
        replica_objections::check_contents(
            &route,
            self.options.choices,
            self.course,
            &mut self.receipt,
        );

        let (complete, is_estimate) = match &self.earlier {
            Some(earlier) => (
                Some(earlier.at.as_microsecond()),
                slices[0].src.traits().lacks_commit_times,
            ),
            _ if self.course.uses_source => (Some(wall_clock()), false),
            // The name may lead to a copy, and `run` may have read the old server since its last fresh login.
            _ if self.receipt.source == SourceHealth::RolledBack || probed.has_refused => {
                let unnoticed = config.timing.periods.fresh_login.as_micros() as u64;
                (
                    applied.0.map(|at| at.saturating_sub_unsigned(unnoticed)),
                    applied.1,
                )
            }
            _ => applied,
        };
        let mut until = at.map_or(UnixMicros::MAX, Timestamp::as_microsecond);
        let is_before_damage =
            at.is_some() && self.hold.as_ref().is_some_and(|hold| hold.before == at);
        // Without commit times, a hold says when the damage was read, and the source had it by then.
        let is_read_time = slices[0].src.traits().lacks_commit_times
            && (is_before_damage || self.options.at.is_none());
        self.receipt.at = at.filter(|_| !is_read_time);
        if is_before_damage {
            let log = self.earlier.as_ref().map(|earlier| &earlier.log);
            until = earliest_commit(config, &slices[0].to_any(), log, until);
        }
        self.receipt
            .set_complete(complete.map(|complete| complete.min(until)), is_estimate);
        self.receipt.seconds = begun.elapsed().as_secs_f64();
        self.decide().await
    }

    /// Fails if the replica cannot be promoted, or if the operator must confirm something first.
    pub(crate) fn admit(&self, confirmed: Overrides) -> Result<()> {
        let receipt = &self.receipt;
        if self.course.is_done {
            return Ok(());
        }
        let mut facts: Vec<_> = receipt
            .refusals
            .iter()
            .cloned()
            .map(WriteRefusal::Unfit)
            .collect();
        facts.extend(
            receipt
                .standby_errors
                .iter()
                .chain(&receipt.replica_errors)
                .cloned()
                .map(WriteRefusal::Risky),
        );
        facts.extend(self.hold_objection(confirmed));
        facts.extend(
            source_probe::objection(receipt.source, receipt.source_detail.as_deref())
                .filter(|_| !self.is_follower()),
        );
        if !receipt.servers.is_empty() {
            facts.push(WriteRefusal::ServersRunning(format!(
                "an auth server may still write to the source: {}; stop it there with \
                 `systemctl disable --now teleport`",
                receipt.servers.join(", ")
            )));
        }
        let source_lost =
            (confirmed.source_lost || self.options.source_lost) && !self.course.uses_source;
        admit(
            &format!("promote {}", receipt.pipeline),
            facts,
            Overrides {
                source_lost,
                ..confirmed
            },
        )
    }

    /// Fails if the source can no longer be trusted, and sets `was_quiet`.
    async fn check_source_again(&mut self, config: &Config, is_planned: bool) -> Result<()> {
        let mut trusted = Vec::new();
        for pipeline in self.slices.iter().filter(|_| !self.is_follower()) {
            trusted.push(Box::pin(source_probe::refuse_changed(config, pipeline)));
        }

        let route = OpenPipeline::open(config, &self.slices[0])?;
        let quiet = async {
            Ok(self.is_current && !is_planned && source_activity::is_stream_quiet(&route).await)
        };
        (_, self.was_quiet) = tokio::try_join!(try_join_all(trusted), quiet)?;
        Ok(())
    }

    /// Compares both sides as the promotion would, if that needs no write.
    pub(crate) async fn rehearse(&self, config: &Config, confirmed: Overrides) -> Result<()> {
        Box::pin(self.foresee_outdated(config, confirmed)).await?;

        for pipeline in self
            .slices
            .iter()
            .filter(|_| self.is_current && self.course.uses_source && !self.is_follower())
        {
            Box::pin(catch_up::align_schema(
                &OpenPipeline::open(config, pipeline)?,
                SchemaSyncScope::DryRun,
                confirmed,
            ))
            .await?;
            catch_up::compare(config, pipeline).await?;
        }
        Ok(())
    }
}

/// Returns what speaks against a replica, whatever becomes of its source.
#[cfg(feature = "sqlite")]
pub(crate) async fn examine(
    config: &Config,
    slices: &[PipelineConfig],
) -> Result<PromotionReceipt> {
    let (mut receipt, observed) = Box::pin(observe(config, slices, None)).await?;
    if observed
        .iter()
        .any(|one| one.view.state == PipelineState::Promoted)
    {
        receipt.refusals.push(
            CommandObjection::new("that side is the primary, and has no replica").with_remedy(
                "Make the other side its replica",
                AdvisedCommand::Failback.to_string(),
            ),
        );
        return Ok(receipt);
    }

    for one in &observed {
        one.judge(config, false, None, &mut receipt).await?;
    }
    if let Some((_, hold)) = read_hold(config, slices).await?
        && hold.accepted.is_none()
    {
        let why = format!("the brake holds all changes, because {}", hold.cause());
        receipt
            .refusals
            .push(CommandObjection::new(why).with_remedy("See the choices", "driftless status"));
    }
    Ok(receipt)
}

/// Reads the replica, or the `earlier` state that it will have, and the state of its pipelines.
async fn observe(
    config: &Config,
    slices: &[PipelineConfig],
    earlier: Option<&PreparedRewindState>,
) -> Result<(PromotionReceipt, Vec<ObservedPipeline>)> {
    let one = |pipeline| async move {
        let route = OpenPipeline::open(config, pipeline)?;
        let (view, seen) = tokio::try_join!(
            Box::pin(status::of_pipeline(config, pipeline)),
            ObservedPipelineRecord::read(&route)
        )?;
        Ok(ObservedPipeline { route, view, seen })
    };
    let route = OpenPipeline::open(config, &slices[0])?;
    let state = earlier.map_or(&route, |earlier| &earlier.scratch);
    let (observed, contents, review) = tokio::try_join!(
        try_join_all(slices.iter().map(one)),
        contents(state),
        Box::pin(standby_check::review(config, &route, Some(state)))
    )?;
    let mut receipt = PromotionReceipt {
        contents,
        storage: review.storage,
        ..PromotionReceipt::new(&slices[0])
    };
    if let Some(earlier) = earlier {
        receipt.rewind = Some(earlier.consequences.clone());
        receipt.replaced = earlier.unrecorded.summary();
        receipt.warnings.extend(earlier.warning.clone());
        receipt.refusals.extend(earlier.questions.clone());
    }
    if route.is_cluster() {
        let remedy = |why| {
            CommandObjection::new(why).with_remedy("If it was whole earlier, add", "--at TIME")
        };
        receipt
            .refusals
            .extend(receipt.contents.refusals().into_iter().map(remedy));
        replica_objections::check_filters(&slices[0], &mut receipt);
    } else if let Some(record) = &observed[0].seen.record {
        receipt.standby_errors.extend(
            route
                .sink
                .inspector
                .client_obstacle(&record.frontier())
                .await?
                .map(CommandObjection::new),
        );
    }
    for CheckFinding {
        level,
        what,
        advice,
        ..
    } in review
        .findings
        .into_iter()
        .filter(|finding| finding.level >= FindingSeverity::Warning)
    {
        let sentence = format!("{what}; {advice}");
        if level == FindingSeverity::Error {
            receipt.standby_errors.push(sentence.into());
        } else {
            receipt.warnings.push(sentence);
        }
    }
    Ok((receipt, observed))
}

impl ObservedPipeline {
    fn why_incomplete(&self) -> CommandObjection {
        let why: StatusReasons = self
            .view
            .reasons
            .iter()
            .filter(|one| **one != StatusReason::Incomplete)
            .cloned()
            .collect();
        let colon = if why.is_empty() { "" } else { ": " };
        CommandObjection::new(format!("the replica is not complete{colon}{why}"))
    }

    /// Returns the objection to a cluster's replica that was never complete, and whose source is lost. The history and
    /// the backup do not wait for a replica, so they may have the whole state.
    fn why_partial(&self) -> CommandObjection {
        let restore = AdvisedCommand::Restore(self.route.pipeline.destination(), None);
        CommandObjection::new("the replica is not complete, and its source is not used")
            .with_remedy("Give it the newest good state", restore.to_string())
    }

    /// Returns the objection to a replica whose source can no longer finish its resync, with the way to a whole state.
    async fn why_mixed(&self, config: &Config, record: &PipelineRecord) -> CommandObjection {
        let OpenPipeline {
            pipeline, local, ..
        } = &self.route;
        let whole = match local.complete().filter(|_| pipeline.is_journaled()) {
            Some(at) => last_proven_time(config, &pipeline.to_any(), at).await,
            None => Ok(None),
        };

        let mixed = |more: &str| {
            CommandObjection::new(format!(
                "a resync is not finished, so some items are newer than others{more}"
            ))
        };
        match whole {
            Ok(Some(at)) if rewind::is_possible(pipeline) => mixed("").with_remedy(
                "Bring back its last whole state",
                AdvisedCommand::PromoteBeforeDamage(Some(at)).to_string(),
            ),
            Ok(Some(at)) => mixed("").with_remedy(
                "Write its last whole state into an empty destination",
                format!("driftless restore --at {at}"),
            ),
            Ok(None) | Err(_) if pipeline.backup.is_some() => mixed("").with_remedy(
                "Give it the backup's newest good state",
                AdvisedCommand::Restore(pipeline.destination(), None).to_string(),
            ),
            Err(error) => mixed(&format!("; only the journal has an earlier state: {error}")),
            Ok(None) => mixed(&format!(
                "; only a journal has an earlier state, and the pipeline last ran on {}",
                record.owner.host()
            )),
        }
    }

    /// Adds to `receipt` the left-out changes that no comparison will count, and the stale tables that the promotion
    /// cannot resync.
    fn judge_omissions(&self, is_lost: bool, receipt: &mut PromotionReceipt) {
        if self.view.left_out > 0 && (is_lost || self.route.pipeline.is_audit()) {
            receipt.warn(format!("{} {LEFT_OUT}", self.view.left_out));
        }
        let frontier = self
            .seen
            .record
            .as_ref()
            .map(PipelineRecord::frontier)
            .unwrap_or_default();
        let stopped = self
            .view
            .reasons
            .iter()
            .filter(|why| matches!(why, StatusReason::StoppedTables(..)));
        let stopped: StatusReasons = stopped.cloned().collect();
        // The source may have gone before the running process could record what it has found.
        let found = self.view.reasons.iter().flat_map(|why| match why {
            StatusReason::StaleTables(names) | StatusReason::StoppedTables(names, _) => &names[..],
            _ => &[],
        });
        let stale: BTreeSet<_> = frontier
            .stale_tables()
            .chain(found.map(String::as_str))
            .collect();
        if is_lost && !stale.is_empty() {
            receipt
                .replica_errors
                .push(lacking_changes(stale.into_iter()));
        } else if !is_lost && !stopped.is_empty() {
            receipt.refusals.push(stopped.to_string().into());
        }
    }

    /// Adds to `receipt` whether the pipeline has completed the replica. `is_lost` says that its source is not used;
    /// only then does the replica's `role` matter.
    async fn judge(
        &self,
        config: &Config,
        is_lost: bool,
        role: Option<SiteRole>,
        receipt: &mut PromotionReceipt,
    ) -> Result<()> {
        self.judge_omissions(is_lost, receipt);
        let Self { route, view, seen } = self;
        let mut refusals = Vec::new();
        if view.state == PipelineState::Unresponsive {
            receipt.warn(format!(
                "the process that runs the pipeline does not answer; if it is frozen, end it first: `fuser -k {}`",
                route.local.file("owner").display()
            ));
        }
        let has_history = route.pipeline.is_journaled() || route.pipeline.backup.is_some();
        match &seen.record {
            // A rewind makes the replica complete. But only the record shows that the destination is this pipeline's.
            Some(_) if receipt.rewind.is_some() => {}
            None if receipt.rewind.is_some() => refusals.push(
                CommandObjection::new("the destination is not this pipeline's replica")
                    .with_remedy("Fill an empty one", "driftless restore --at TIME"),
            ),
            // This side has been the primary since. Its record may have come back with a dump, and says nothing about
            // its items.
            Some(record)
                if is_lost
                    && role == Some(SiteRole::Demoted)
                    && !progress_probe::is_rejoining(route, record) =>
            {
                receipt.warn(STALE)
            }
            // Look at the record first: a process that has just started does not know yet whether the copy was
            // complete.
            Some(record) if was_consistent(&record.frontier()) => {}
            _ if view.was_consistent => {}
            Some(record) if progress_probe::is_copied_once(record) => {
                if is_lost {
                    receipt.warn(STALE);
                }
            }
            Some(record) if is_lost && progress_probe::is_rejoining(route, record) => {
                match session_plan::generation(&record.checkpoints()) {
                    0 => receipt.warn(STALE),
                    _ => receipt
                        .replica_errors
                        .push(CommandObjection::new(HALF_FAILED_BACK)),
                }
            }
            Some(record) if is_lost && progress_probe::resyncs_after_restart(record) => receipt
                .replica_errors
                .push(self.why_mixed(config, record).await),
            Some(record) if is_lost && session_plan::generation(&record.checkpoints()) > 1 => {
                refusals.push(self.why_mixed(config, record).await)
            }
            Some(_) if is_lost && route.is_cluster() && has_history => {
                refusals.push(self.why_partial())
            }
            None if is_lost && holds_older_state(route).await? => {
                receipt.warn(STALE);
                refusals.extend(other_writer(route).await?);
            }
            None if route.pipeline.is_reversed() => refusals.push(
                CommandObjection::new("nothing was copied back yet")
                    .with_remedy("First", AdvisedCommand::Failback.to_string()),
            ),
            _ => refusals.push(self.why_incomplete()),
        }
        if route.pipeline.src.dataset() == DatasetKind::Raw {
            let mut unseen = route.local.state().unseen;
            if !is_lost
                && let Ok(now) =
                    progress_probe::in_time(route, route.source.inspector.unseen(false)).await
            {
                unseen = now.into_iter().map(|one| one.what).collect();
            }
            unseen.into_iter().for_each(|what| receipt.warn(what));
        }
        let found = route.local.state().found;
        if is_lost {
            // Only that machine has the journal. A topic is there for all.
            if route.source.topic.is_none()
                && seen
                    .is_run_elsewhere(route, route.timing.limits.long_owner_watch())
                    .await?
                && let Some(record) = &seen.record
            {
                let host = record.owner.host();
                refusals.push(format!(
                    "a driftless process on another machine runs this pipeline; run `promote` there, on {host}"
                ).into());
            }
            let frontier = seen
                .record
                .as_ref()
                .map(PipelineRecord::frontier)
                .unwrap_or_default();
            if let Some(folder) =
                source_readers::turned_off_ahead(config, &route.pipeline, &frontier)
            {
                refusals.push(format!(
                    "the journal {} is turned off, and is ahead of the replica; set `enabled: true` in `journal` to \
                     apply its changes, or rename that folder to do without them",
                    folder.display()
                ).into());
            }
            receipt.warnings.extend(
                route
                    .local
                    .differences(&route.sides())
                    .filter(|known| receipt.rewind.is_none() && Some(known) != found.as_ref()),
            );
        }
        receipt
            .warnings
            .extend(found.map(|found| format!("{found}; others may have written to the replica")));
        receipt.refusals.splice(..0, refusals);
        receipt.refusals.dedup();
        Ok(())
    }
}

/// Returns the objection to a replica with these `stale` tables.
fn lacking_changes<'n>(stale: impl Iterator<Item = &'n str>) -> CommandObjection {
    CommandObjection::new(format!(
        "these tables lack changes that the others have: {}",
        stale.collect::<Vec<_>>().join(", ")
    ))
}

/// Whether a destination without a record may be promoted: `restore` has filled it, or it was live before.
async fn holds_older_state(route: &OpenPipeline) -> Result<bool> {
    if route.pipeline.snapshot != SnapshotConfig::Diff {
        return Ok(route.is_cluster() && route.source.topic.is_none());
    }
    Ok(route.is_cluster()
        || route.pipeline.is_audit()
        || any_row(&*route.whole_sink, |_| Ok(true)).await?)
}

/// Returns a refusal if a backend that no pipeline has filled holds another cluster than the timeline's.
fn other_cluster(cluster: &ClusterView, receipt: &PromotionReceipt) -> Option<CommandObjection> {
    let expected = cluster.topology.timeline().fork()?.cluster.as_ref()?;
    (*expected != receipt.contents.id?.to_string())
        .then(|| CommandObjection::new("this backend holds another cluster than the promoted one"))
}

/// Returns a refusal if another pipeline has its record in the destination. Only that record says whether the data is
/// complete.
async fn other_writer(route: &OpenPipeline) -> Result<Option<CommandObjection>> {
    let owner = pipeline_ownership::peek(&route.local).unwrap_or_else(|| OwnerId("promote".into()));
    let pipeline = route.id.clone();
    let scope = route.scope.clone();
    let claim = LaneClaim {
        pipeline,
        lane: 0,
        owner,
        scope,
        seen_epoch: None,
        seen_commit: None,
        foreign: false,
    };
    let refused = match route.sink.sink.preflight(&claim, &[], false).await {
        Err(error) if error.kind() == ErrorKind::Config => Some(error.to_string()),
        found => found?
            .into_iter()
            .find(|finding| finding.level == FindingSeverity::Error)
            .map(|finding| finding.what),
    };
    Ok(refused
        .map(|why| format!("the destination may be incomplete; if a `restore` was interrupted, run it again ({why})").into()))
}

/// Returns a summary of the cluster in the destination. For `layout: raw`, reads nothing and returns an empty summary:
/// such a destination holds no cluster, and may be large.
async fn contents(route: &OpenPipeline) -> Result<ClusterSummary> {
    if !route.is_cluster() {
        return Ok(ClusterSummary::default());
    }
    let [_, codec] = route.codecs()?;
    cluster_summary::read_with_timeout(&*route.whole_sink, &**codec, route.timing.limits.answer)
        .await
}

/// Returns the time up to which the replica has every change of a lost source, if it is known, and whether that is an
/// estimate. It is exact if this machine has run all partitions. If it has run none, the newest heartbeat in the
/// replica gives the time. `pipelines` has each partition with its record.
async fn complete_until(
    pipelines: &[(&OpenPipeline, Option<&PipelineRecord>)],
) -> Result<(Option<UnixMicros>, bool)> {
    let known = pipelines.iter().filter_map(|(route, record)| {
        let is_ours = pipeline_ownership::peek(&route.local).as_ref() == Some(&(*record)?.owner);
        route.local.complete().filter(|_| is_ours)
    });
    let known: Vec<_> = known.collect();

    let at = match known.iter().min() {
        Some(at) => Some(*at),
        None => pipelines[0].0.last_heartbeat().await?,
    };
    Ok((at, known.len() < pipelines.len()))
}

/// Promotes `replicas`, which [`PromotionCandidate::admit`] has let pass. Calls `done` with each receipt.
/// Returns the lock that it has taken, unless all were promoted before.
///
/// # Errors
/// Config, if a source can no longer be trusted, or differs. Transient, if a side does not answer.
pub(crate) async fn promote(
    config: &Config,
    replicas: &mut [PromotionCandidate],
    confirmed: Overrides,
    stop_servers: Option<StopServers<'_>>,
    done: &mut (dyn FnMut(&PromotionReceipt) -> Result<()> + Send),
) -> Result<Option<CommandLock>> {
    let begun = Instant::now();
    let (earlier, mut open): (Vec<_>, Vec<_>) = replicas
        .iter_mut()
        .partition(|replica| replica.course.is_done);
    for replica in &mut open {
        if confirmed.accept_held
            && !replica.options.accept_held
            && replica.course.rewinds_to.is_none()
        {
            replica.options.accept_held = true;
            replica.decide().await?;
        }
    }
    for replica in earlier {
        Box::pin(mark_primary::finish_earlier(config, replica)).await?;
        done(&replica.receipt)?;
    }
    if open.is_empty() {
        return Ok(None);
    }

    let pipelines = open
        .iter()
        .flat_map(|replica| replica.slices.clone())
        .collect();
    let config = Config {
        pipelines,
        object_pipelines: Vec::new(),
        ..config.clone()
    };
    failpoint::reach("promote-confirmed");
    // The operator may have taken minutes to answer.
    let mut checks = Vec::new();
    for replica in open.iter_mut().filter(|replica| replica.course.uses_source) {
        checks.push(Box::pin(
            replica.check_source_again(&config, stop_servers.is_some()),
        ));
    }
    try_join_all(checks).await?;

    let all = async {
        let lock = CommandLock::take(&config).await?;
        for replica in open.iter().filter(|replica| !replica.is_follower()) {
            let sites = &replica.cluster.sites;
            sites
                .borrow(
                    replica.slices[0].destination(),
                    &pipeline_ownership::identify(&sites.state_dir)?,
                )
                .await?;
        }

        let moves = Box::pin(AddressChangeGuard::begin(&config, &open)).await?;
        let work = Box::pin(bring_up_to_date(
            &config,
            &mut open,
            confirmed,
            stop_servers,
        ));
        let has_run = moves.during(work).await?;
        Box::pin(seal(
            &config,
            open,
            has_run && stop_servers.is_none(),
            begun,
            done,
        ))
        .await?;
        Ok(Some(lock))
    };
    all.await
        .map_err(|error: Error| error.during("finish the promotion (`promote` may be repeated)"))
}

/// Gives each replica its last changes, or its earlier state. Returns whether any has changed.
async fn bring_up_to_date(
    config: &Config,
    replicas: &mut [&mut PromotionCandidate],
    confirmed: Overrides,
    stop_servers: Option<StopServers<'_>>,
) -> Result<bool> {
    let mut has_changed = replicas
        .iter()
        .any(|replica| replica.earlier.is_some() || !replica.held_locks.is_empty());
    // LIMIT: the last changes may trip the brake of each pipeline once.
    let mut trips = config.pipelines.len();
    loop {
        for replica in &mut *replicas {
            Box::pin(plan_steps::prepare(config, replica)).await?;
        }
        let error = match Box::pin(plan_steps::catch_up_all(
            config,
            replicas,
            confirmed,
            stop_servers,
        ))
        .await
        {
            Err(error) if trips > 0 => error,
            Err(error) => return Err(error),
            Ok(has_run) => {
                for replica in replicas.iter_mut().filter(|replica| replica.catches_up()) {
                    replica.applied = if replica.course.uses_source {
                        Some(Timestamp::now())
                    } else {
                        let local = OpenPipeline::open(config, &replica.slices[0])?.local;
                        local.complete().and_then(commit_time)
                    };
                    Box::pin(replica.refuse_outdated(config, confirmed)).await?;
                    replica.gatherer.learn_catch_up(replica.applied);
                    Box::pin(replica.confirm_choice()).await?;
                }
                return Ok(has_run || has_changed);
            }
        };
        let mut has_tripped = false;
        for replica in &mut *replicas {
            if replica.has_new_hold(config).await? {
                has_tripped = true;
                replica.options.source_lost |= confirmed.source_lost && !replica.course.uses_source;
                Box::pin(replica.inspect(config)).await?;
                replica.admit(confirmed)?;
            }
        }
        if !has_tripped {
            return Err(error);
        }
        has_changed = true;
        trips -= 1;
    }
}
