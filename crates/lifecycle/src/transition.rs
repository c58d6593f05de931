//! Decides what each command does.
//!
//! Invariant: a process may die after any action, and the same command then finishes the work. One
//! [`TransitionAction::Record`] is the commit point of each transition.

use std::fmt;

use driftless_core::model::{BrakeHold, DetectedDamage};
use jiff::Timestamp;

use crate::record::{PrimaryClaim, ReplicaEnrollmentKind, SiteRecord, SiteRole};
use crate::refusal::Refusal;
use crate::site_identity::{BySite, ConfiguredSite};
use crate::timeline::{Timeline, TimelineFork, TimelineForkCause, TimelineId};
use crate::topology::{ClusterTopology, SiteRecordReading, TopologyCertainty};

/// What an operator, or a running pipeline, asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LifecycleCommand {
    /// `run` asks what there is to do.
    Run,
    /// A pipeline is about to open a change stream, and asks which site has the cluster's state.
    Capture,
    /// A pipeline goes on writing to this site, from its checkpoint.
    Follow(ConfiguredSite),
    /// A pipeline is about to make this site equal to the other: a first copy, a resync or a repair.
    Copy(ConfiguredSite),
    /// `promote`.
    Promote {
        /// The new primary.
        to: ConfiguredSite,
        /// The time whose state it gets; `None` for the newest good one.
        at: Option<Timestamp>,
    },
    /// `failback`.
    Failback,
    /// `resume`.
    Resume,
    /// `restore` into one of the two sites.
    Restore {
        /// The new primary.
        to: ConfiguredSite,
        /// The time whose state it gets; `None` for the end of the history.
        at: Option<Timestamp>,
        /// The timeline whose history is read.
        from: TimelineId,
    },
    /// `forget`.
    Forget,
    /// `gate`, for the auth servers of this site.
    Gate(ConfiguredSite),
    /// `backup`.
    Backup,
}

/// What the items of a site show.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SiteDataCondition {
    /// They were not read.
    #[default]
    Unknown,
    /// The cluster, with its name and its authorities.
    Intact,
    /// Nothing, a ruin, or another cluster.
    Lost,
}

/// What a decision needs beside the topology.
#[derive(Clone, Debug)]
pub struct TransitionEvidence {
    /// What each site holds.
    pub content: BySite<SiteDataCondition>,
    /// The id of the Teleport cluster that would become the primary.
    pub cluster: Option<String>,
    /// The replica's hold, whether or not it is accepted.
    pub hold: Option<BrakeHold>,
    /// What has struck a primary that has no replica, unless it is accepted.
    pub primary_damage: Option<BrakeHold>,
    /// Whether a promotion can give the replica an earlier state: only that of a cluster, without a topic.
    pub can_rewind: bool,
    /// A random id for a timeline that may begin.
    pub fresh_id: TimelineId,
    /// The time. It is recorded for people, and decides nothing.
    pub now: Timestamp,
}

/// The options that override a refusal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct TransitionOverrides {
    /// `--source-lost`.
    pub source_lost: bool,
    /// `--accept-held`; for `failback`, `--replace-copy`.
    pub accept_held: bool,
    /// `--overwrite-live-cluster`.
    pub overwrite_live_cluster: bool,
}

/// One step of a command. The steps are carried out in order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TransitionAction {
    /// Write the site's record, if it still has the one that was read. Otherwise the command fails.
    Record(ConfiguredSite, Box<SiteRecord>),
    /// The same for a site that only learns what is decided. The command goes on if that fails.
    Inform(ConfiguredSite, Box<SiteRecord>),
    /// Claim the pipelines that write to the site, so that no earlier process can.
    Fence(ConfiguredSite),
    /// Fence them, and remove their checkpoints and holds from the site.
    Release(ConfiguredSite),
    /// Accept the damage that the site's hold names.
    AcceptHold(ConfiguredSite),
    /// Give the site the state that the primary had at this time.
    Rewind(ConfiguredSite, Timestamp),
    /// Give the site the last changes that can be had, through the brake.
    CatchUp(ConfiguredSite),
    /// Give the site the state from the history.
    Restore(ConfiguredSite),
    /// Replicate to the site.
    ReplicateTo(ConfiguredSite),
    /// Back up the site, and keep its history.
    Protect(ConfiguredSite),
    /// Let auth servers start on the site.
    OpenGate(ConfiguredSite),
}

/// Writes the step for a dry run.
impl fmt::Display for TransitionAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Record(site, record) | Self::Inform(site, record) => {
                let role = match record.role {
                    SiteRole::Primary { .. } => "primary",
                    SiteRole::Replica(_) => "replica",
                    SiteRole::Demoted => "demoted",
                    SiteRole::Restoring { .. } => "restoring",
                };
                write!(
                    f,
                    "record {site} as {role} on timeline {}",
                    record.timeline().number()
                )
            }
            Self::Fence(site) => write!(f, "stop all pipelines from writing to {site}"),
            Self::Release(site) => write!(f, "remove the checkpoints from {site}"),
            Self::AcceptHold(_) => f.write_str("accept the held changes"),
            Self::Rewind(site, at) => write!(f, "rewind {site} to {at}"),
            Self::CatchUp(site) => write!(f, "apply the last changes to {site}"),
            Self::Restore(site) => write!(f, "restore {site}"),
            Self::ReplicateTo(site) => write!(f, "replicate to {site}"),
            Self::Protect(site) => write!(f, "back up {site}"),
            Self::OpenGate(site) => write!(f, "open the gate of {site}"),
        }
    }
}

/// Returns what `command` does.
///
/// # Errors
/// Why it does nothing at all.
pub fn decide(
    topology: &ClusterTopology,
    evidence: &TransitionEvidence,
    command: LifecycleCommand,
    overrides: TransitionOverrides,
) -> Result<Vec<TransitionAction>, Refusal> {
    let decision = TransitionInput {
        topology,
        evidence,
        overrides,
    };

    match command {
        LifecycleCommand::Run => decision.run(),
        LifecycleCommand::Capture => Ok(vec![TransitionAction::Protect(decision.source()?)]),
        LifecycleCommand::Follow(to) => decision.follow(to),
        LifecycleCommand::Copy(to) => decision.copy(to),
        LifecycleCommand::Promote { to, at } => decision.promote(to, at),
        LifecycleCommand::Failback => decision.failback(),
        LifecycleCommand::Resume => decision.resume(),
        LifecycleCommand::Restore { to, at, from } => decision.restore(to, at, from),
        LifecycleCommand::Forget => decision.forget(),
        LifecycleCommand::Gate(site) => decision.gate(site),
        LifecycleCommand::Backup => decision.backup(),
    }
}

struct TransitionInput<'a> {
    topology: &'a ClusterTopology,
    evidence: &'a TransitionEvidence,
    overrides: TransitionOverrides,
}

type TransitionResult = Result<Vec<TransitionAction>, Refusal>;

impl TransitionInput<'_> {
    /// Never promotes, and overwrites nothing but a replica.
    fn run(&self) -> TransitionResult {
        self.refuse_foreign_primary()?;
        let source = self.source()?;

        let mut actions = self.repairs();
        actions.push(match self.topology.is_replica(source.other()) {
            true => TransitionAction::ReplicateTo(source.other()),
            false => TransitionAction::Protect(source),
        });
        Ok(actions)
    }

    fn follow(&self, to: ConfiguredSite) -> TransitionResult {
        self.require_answer(to)?;
        self.refuse_foreign_primary()?;
        self.refuse_restoring(to)?;
        let source = self.source()?;

        match self.topology.timeline().fork() {
            _ if self.topology.is_replica(to) => Ok(vec![TransitionAction::ReplicateTo(to)]),
            Some(fork) if source == to => Err(Refusal::Primary(to, fork.began)),
            None => Err(Refusal::NeverPromoted),
            Some(_) => Err(Refusal::NoReplica(to)),
        }
    }

    fn copy(&self, to: ConfiguredSite) -> TransitionResult {
        self.require_answer(to)?;
        let claim = match self.follow(to) {
            Ok(_) => self.topology.current().clone(),
            Err(_) if self.overrides.overwrite_live_cluster => self.claim_for_overwrite(to)?,
            Err(refusal) => return Err(refusal),
        };

        // Only the source may know that a destination has lost the record of its promotion.
        if *self.topology.reading(to.other()) == SiteRecordReading::Unreachable {
            return Err(Refusal::Unreachable(to.other()));
        }

        // A primary that is known only by hearsay must show the cluster before it overwrites a site.
        if self.topology.is_promoted(to.other())
            && self.topology.role(to.other()).is_none()
            && !self.overrides.overwrite_live_cluster
        {
            self.refuse_lost(to.other())?;
        }

        let is_recorded = match self.topology.reading(to).record() {
            Some(own) => {
                *own.timeline() == claim.timeline && matches!(own.role, SiteRole::Replica(_))
            }
            None => claim.timeline.fork().is_none() || self.topology.is_cascade(),
        };
        let enrollment = match to {
            ConfiguredSite::Src => ReplicaEnrollmentKind::Failback,
            ConfiguredSite::Dst => ReplicaEnrollmentKind::Copy,
        };

        let mut actions = Vec::new();
        if !is_recorded {
            actions.push(TransitionAction::Record(
                to,
                record(&claim, SiteRole::Replica(enrollment)),
            ));
        }
        actions.push(TransitionAction::ReplicateTo(to));
        Ok(actions)
    }

    /// Returns the timeline that `to` follows once it is overwritten: that of its source, or a
    /// new one if that was superseded.
    fn claim_for_overwrite(&self, to: ConfiguredSite) -> Result<PrimaryClaim, Refusal> {
        let source = to.other();
        self.refuse_restoring(source)?;

        let is_superseded = |timeline| {
            self.topology
                .timelines()
                .any(|other| other.supersedes(timeline))
        };
        Ok(match self.topology.reading(source).record() {
            Some(own) if own.is_primary() && !is_superseded(own.timeline()) => PrimaryClaim {
                timeline: own.timeline().clone(),
                primary: self.topology.pair().location(source),
            },
            _ => self.begin_timeline(
                source,
                TimelineForkCause::Overwrite,
                self.timeline_in(source),
                None,
            ),
        })
    }

    fn promote(&self, to: ConfiguredSite, at: Option<Timestamp>) -> TransitionResult {
        self.require_answer(to)?;
        self.refuse_restoring(to)?;

        if self.topology.primary() == Some(to) {
            match self.topology.timeline().fork() {
                Some(fork) => return self.finish_promotion(to, fork, at),
                None if self.evidence.content[to.other()] == SiteDataCondition::Intact => {
                    return Err(Refusal::NeverPromoted);
                }
                // The other site may have taken the only record of a promotion with it.
                None => {}
            }
        }

        let follows = self.follow(to);
        if let Err(refusal) = &follows
            && !self.overrides.source_lost
        {
            return Err(match refusal {
                Refusal::NoReplica(site) => Refusal::Outdated(*site),
                other => other.clone(),
            });
        }

        let mut actions = Vec::new();
        let rewound_to = self.recovery_point(at)?;
        match (rewound_to, self.hold()) {
            (Some(at), _) => actions.push(TransitionAction::Rewind(to, at)),
            (None, _) if follows.is_err() => {}
            (None, None) => actions.push(TransitionAction::CatchUp(to)),
            (None, Some(_)) if self.overrides.accept_held => actions.extend([
                TransitionAction::AcceptHold(to),
                TransitionAction::CatchUp(to),
            ]),
            (None, Some(_)) => {}
        }

        // A chosen time comes from the history of the current timeline, however old the site's own items are.
        let is_before_own_damage = self
            .hold()
            .is_some_and(|hold| hold.damage != DetectedDamage::Rewind && hold.before == rewound_to);
        let parent = if rewound_to.is_some() && !is_before_own_damage {
            self.topology.timeline().id()
        } else {
            self.timeline_in(to)
        };

        actions.push(TransitionAction::Fence(to));
        actions.extend(self.make_primary(&self.begin_timeline(
            to,
            TimelineForkCause::Promotion,
            parent,
            rewound_to,
        )));
        actions.push(TransitionAction::Release(to));
        Ok(actions)
    }

    /// Returns the time to which a promotion rewinds the replica, if it does.
    fn recovery_point(&self, at: Option<Timestamp>) -> Result<Option<Timestamp>, Refusal> {
        let Some(hold) = self.hold() else {
            return Ok(at);
        };

        match at {
            // The replica is half rewound, so it has no newest state.
            None if hold.damage == DetectedDamage::Rewind => Ok(hold.before),
            _ if self.overrides.accept_held => Ok(at),
            None => Ok(hold.before.filter(|_| self.evidence.can_rewind)),
            Some(at) if at > hold.before.unwrap_or(hold.since) => {
                Err(Refusal::AfterDamage(at, hold.clone().into()))
            }
            Some(_) => Ok(at),
        }
    }

    /// Repeats what follows the commit point. The gate could have opened, so no item changes.
    fn finish_promotion(
        &self,
        to: ConfiguredSite,
        fork: &TimelineFork,
        at: Option<Timestamp>,
    ) -> TransitionResult {
        if let Some(at) = at.filter(|at| fork.rewound_to != Some(*at)) {
            return Err(Refusal::TooLateToRewind(to, at));
        }
        self.refuse_lost(to)?;
        self.refuse_damaged(to)?;

        let mut actions = self.repairs();
        actions.push(TransitionAction::Release(to));
        Ok(actions)
    }

    fn failback(&self) -> TransitionResult {
        ConfiguredSite::BOTH
            .into_iter()
            .try_for_each(|site| self.require_answer(site))?;
        let primary = self.primary()?;
        let replica = primary.other();
        if self.topology.timeline().fork().is_none() {
            self.refuse_restoring(replica)?;
            return Err(Refusal::NeverPromoted);
        }
        self.refuse_lost(primary)?;

        let current = self.topology.current();
        let mut actions = Vec::new();
        let is_enrolled = matches!(self.topology.role(replica), Some(SiteRole::Replica(_)));
        if !(is_enrolled && self.topology.is_replica(replica)) {
            if !self.overrides.accept_held {
                self.refuse_damaged(primary)?;
            }

            // A checkpoint of another timeline says nothing about this one.
            actions.push(TransitionAction::Release(replica));
            actions.push(TransitionAction::Record(
                replica,
                record(current, SiteRole::Replica(ReplicaEnrollmentKind::Failback)),
            ));
        }

        let protected = SiteRole::Primary { has_replica: true };
        if self.topology.role(primary) != Some(protected) {
            actions.push(TransitionAction::Record(
                primary,
                record(current, protected),
            ));
        }
        actions.push(TransitionAction::ReplicateTo(replica));
        Ok(actions)
    }

    fn resume(&self) -> TransitionResult {
        if let Ok(primary) = self.primary()
            && self.topology.is_set_back(primary)
        {
            self.refuse_lost(primary)?;
            let role = SiteRole::Primary { has_replica: false };
            return Ok(vec![TransitionAction::Record(
                primary,
                record(self.topology.current(), role),
            )]);
        }

        let replica = self.destination();
        self.require_answer(replica)?;

        // A hold at the primary has come back with a dump, and holds nothing.
        if self.evidence.hold.is_none() || self.topology.primary() == Some(replica) {
            return Ok(Vec::new());
        }
        self.follow(replica)?;
        Ok(vec![TransitionAction::AcceptHold(replica)])
    }

    fn restore(
        &self,
        to: ConfiguredSite,
        at: Option<Timestamp>,
        from: TimelineId,
    ) -> TransitionResult {
        self.require_answer(to)?;

        let mut actions = vec![
            TransitionAction::Record(
                to,
                record(self.topology.current(), SiteRole::Restoring { to: at }),
            ),
            TransitionAction::Release(to),
        ];
        // The other site may be the last good copy, and must not follow a half-written one.
        if self.topology.reading(to.other()).is_answer() {
            actions.push(TransitionAction::Fence(to.other()));
        }
        actions.push(TransitionAction::Restore(to));
        actions.extend(self.make_primary(&self.begin_timeline(
            to,
            TimelineForkCause::Restore,
            from,
            at,
        )));
        Ok(actions)
    }

    /// The sites keep their records: these protect the primary from any later file.
    fn forget(&self) -> TransitionResult {
        let site = self.destination();
        self.require_answer(site)?;
        ConfiguredSite::BOTH
            .into_iter()
            .try_for_each(|site| self.refuse_restoring(site))?;

        match self.hold() {
            Some(hold) if self.topology.primary() != Some(site) => {
                Err(Refusal::Held(hold.clone().into()))
            }
            // A dump has brought it back, and nothing else shows that the items are half written.
            Some(hold)
                if hold.damage == DetectedDamage::Rewind && self.topology.role(site).is_none() =>
            {
                Err(Refusal::PrimaryLost(site))
            }
            _ => Ok(vec![TransitionAction::Release(site)]),
        }
    }

    /// Its snapshot becomes the state that a restore gives.
    fn backup(&self) -> TransitionResult {
        let source = self.source()?;
        self.refuse_set_back(source)?;
        Ok(vec![TransitionAction::Protect(source)])
    }

    /// Opens without the other site: a lost region must never keep the primary from restarting.
    fn gate(&self, site: ConfiguredSite) -> TransitionResult {
        self.require_answer(site)?;
        self.refuse_restoring(site)?;

        if self.topology.is_replica(site) {
            return Err(Refusal::StillReplica(site));
        }
        if self.primary()? != site {
            return Err(Refusal::NoReplica(site));
        }
        self.refuse_lost(site)?;
        Ok(vec![TransitionAction::OpenGate(site)])
    }

    /// Brings lost and outdated records up to date. Changes no role.
    fn repairs(&self) -> Vec<TransitionAction> {
        let topology = self.topology;
        let Some(primary) = topology
            .primary()
            .filter(|site| topology.is_promoted(*site))
        else {
            return Vec::new();
        };
        let mut actions = Vec::new();

        if topology.has_lost_record(primary)
            && self.evidence.content[primary] == SiteDataCondition::Intact
        {
            let has_replica = topology.role(primary.other())
                == Some(SiteRole::Replica(ReplicaEnrollmentKind::Failback));
            let mut repaired = record(topology.current(), SiteRole::Primary { has_replica });
            repaired.set_back = !has_replica;
            actions.push(TransitionAction::Inform(primary, repaired));
        }

        if topology
            .reading(primary.other())
            .record()
            .is_some_and(SiteRecord::is_primary)
        {
            actions.push(TransitionAction::Inform(
                primary.other(),
                record(topology.current(), SiteRole::Demoted),
            ));
        }
        actions
    }

    fn begin_timeline(
        &self,
        site: ConfiguredSite,
        cause: TimelineForkCause,
        parent: TimelineId,
        rewound_to: Option<Timestamp>,
    ) -> PrimaryClaim {
        let primary = self.topology.pair().location(site);
        let fork = TimelineFork {
            parent,
            rewound_to,
            began: self.evidence.now,
            cause,
            location: primary.clone(),
            cluster: self.evidence.cluster.clone(),
        };

        PrimaryClaim {
            timeline: Timeline::after(self.topology.timelines(), self.evidence.fresh_id, fork),
            primary,
        }
    }

    /// Commits a new timeline at its primary, and then shuts the gate of the other site.
    fn make_primary(&self, claim: &PrimaryClaim) -> Vec<TransitionAction> {
        let site = claim.primary.site;
        let other = site.other();
        let mut actions = vec![TransitionAction::Record(
            site,
            record(claim, SiteRole::Primary { has_replica: false }),
        )];

        let role = match self.topology.reading(other) {
            // A file may name the primary of another cluster by mistake.
            SiteRecordReading::Record(own) if self.is_foreign(own) => None,
            SiteRecordReading::Record(own) if matches!(own.role, SiteRole::Restoring { .. }) => {
                Some(own.role)
            }
            SiteRecordReading::Record(_) => Some(SiteRole::Demoted),
            SiteRecordReading::Absent
                if other == ConfiguredSite::Dst
                    && self.evidence.content.dst == SiteDataCondition::Intact =>
            {
                Some(SiteRole::Demoted)
            }
            _ => None,
        };
        actions.extend(role.map(|role| TransitionAction::Inform(other, record(claim, role))));
        actions
    }

    fn is_foreign(&self, record: &SiteRecord) -> bool {
        let theirs = record
            .timeline()
            .fork()
            .and_then(|fork| fork.cluster.as_ref());
        theirs
            .zip(self.evidence.cluster.as_ref())
            .is_some_and(|(theirs, ours)| theirs != ours)
    }

    /// Returns the timeline whose items a site holds.
    fn timeline_in(&self, site: ConfiguredSite) -> TimelineId {
        let Some(own) = self.topology.reading(site).record() else {
            return TimelineId::INITIAL;
        };
        match own.timeline().fork() {
            Some(fork) if own.role == SiteRole::Demoted => fork.parent,
            _ => own.timeline().id(),
        }
    }

    /// Returns the hold that stands in the way. A rewind does until its replica is whole again.
    fn hold(&self) -> Option<&BrakeHold> {
        self.evidence
            .hold
            .as_ref()
            .filter(|hold| hold.accepted.is_none() || hold.damage == DetectedDamage::Rewind)
    }

    fn destination(&self) -> ConfiguredSite {
        self.topology.direction().source.other()
    }

    /// Returns the site that has the cluster's current state.
    fn source(&self) -> Result<ConfiguredSite, Refusal> {
        if self.topology.is_cascade() {
            return Ok(ConfiguredSite::Src);
        }
        self.primary()
    }

    fn primary(&self) -> Result<ConfiguredSite, Refusal> {
        match self.topology.primary() {
            Some(site) => self.refuse_restoring(site).map(|()| site),
            None if self.topology.certainty() == TopologyCertainty::SplitBrain => {
                Err(Refusal::SplitBrain)
            }
            None => Err(Refusal::MovedAway(
                self.topology.current().primary.address().to_owned(),
            )),
        }
    }

    fn require_answer(&self, site: ConfiguredSite) -> Result<(), Refusal> {
        match self.topology.reading(site).is_answer() {
            true => Ok(()),
            false => Err(Refusal::Unreachable(site)),
        }
    }

    fn refuse_restoring(&self, site: ConfiguredSite) -> Result<(), Refusal> {
        match self.topology.reading(site).record().map(SiteRecord::role) {
            Some(SiteRole::Restoring { to }) => Err(Refusal::Restoring(site, to)),
            _ => Ok(()),
        }
    }

    fn refuse_lost(&self, primary: ConfiguredSite) -> Result<(), Refusal> {
        match self.evidence.content[primary] {
            SiteDataCondition::Lost => Err(Refusal::PrimaryLost(primary)),
            SiteDataCondition::Intact | SiteDataCondition::Unknown => Ok(()),
        }
    }

    /// Fails if the primary has come to harm while no replica's brake watched it.
    fn refuse_damaged(&self, primary: ConfiguredSite) -> Result<(), Refusal> {
        if let Some(hold) = &self.evidence.primary_damage {
            return Err(Refusal::PrimaryDamaged(primary, hold.clone().into()));
        }

        self.refuse_set_back(primary)
    }

    fn refuse_set_back(&self, primary: ConfiguredSite) -> Result<(), Refusal> {
        if self.topology.is_set_back(primary) {
            self.refuse_lost(primary)?;
            return Err(Refusal::PrimarySetBack(primary));
        }
        Ok(())
    }

    /// Fails if `dst` is a primary that has nothing to do with `src`: the file is a mistake.
    fn refuse_foreign_primary(&self) -> Result<(), Refusal> {
        let topology = self.topology;
        if let Some(own) = topology.reading(ConfiguredSite::Dst).record()
            && let Some(fork) = own.timeline().fork()
            && own.is_primary()
            && !topology.pair().is_same(&own.claim.primary.pair)
            && topology.primary() != Some(ConfiguredSite::Src)
            && !topology.is_replica(ConfiguredSite::Src)
        {
            return Err(Refusal::ForeignPrimary(fork.began));
        }
        Ok(())
    }
}

fn record(claim: &PrimaryClaim, role: SiteRole) -> Box<SiteRecord> {
    Box::new(SiteRecord {
        role,
        set_back: false,
        claim: claim.clone(),
    })
}
