//! Two sites on which commands are carried out in memory.

use driftless_core::model::{BrakeHold, ConsentScope, DetectedDamage, HeldDamageBacklog};
use driftless_lifecycle::ConfiguredSite::{Dst, Src};
use driftless_lifecycle::{
    BySite, ClusterTopology, ConfiguredSite, LifecycleCommand, ObservedSiteRecords, PrimaryClaim,
    Refusal, ReplicaEnrollmentKind, SiteDataCondition, SitePair, SiteRecord, SiteRecordReading,
    SiteRole, TimelineFork, TimelineId, TransitionAction, TransitionEvidence, TransitionOverrides,
    decide, resolve,
};
use jiff::Timestamp;

/// Each method returns a changed copy. The n-th timeline that begins gets the id n, at second 100 · n.
#[derive(Clone)]
pub struct Scenario {
    pub pair: SitePair,
    pub readings: BySite<SiteRecordReading>,
    pub witnesses: Vec<PrimaryClaim>,
    pub evidence: TransitionEvidence,
    pub overrides: TransitionOverrides,
}

pub fn second(n: i64) -> Timestamp {
    Timestamp::from_second(n).unwrap()
}

pub fn pair(pipeline: &str, src: &str, dst: &str) -> SitePair {
    SitePair {
        pipeline: pipeline.to_owned(),
        addresses: BySite {
            src: src.to_owned(),
            dst: dst.to_owned(),
        },
    }
}

pub fn promote(to: ConfiguredSite) -> LifecycleCommand {
    LifecycleCommand::Promote { to, at: None }
}

pub fn promote_at(to: ConfiguredSite, at: i64) -> LifecycleCommand {
    let at = Some(second(at));
    LifecycleCommand::Promote { to, at }
}

/// A restore from timeline 1.
pub fn restore(to: ConfiguredSite, at: Option<i64>) -> LifecycleCommand {
    LifecycleCommand::Restore {
        to,
        at: at.map(second),
        from: TimelineId::INITIAL,
    }
}

/// Deletions that began after second 10, and tripped the brake at second 20.
pub fn deletions() -> BrakeHold {
    let damage = DetectedDamage::Deletions {
        class: "roles".to_owned(),
        deleted: 30,
        of: 40,
    };
    BrakeHold {
        before: Some(second(10)),
        ..BrakeHold::new(damage, second(20))
    }
}

/// What a promotion leaves that was killed while it rewound to second 10.
pub fn unfinished_rewind() -> BrakeHold {
    BrakeHold {
        damage: DetectedDamage::Rewind,
        ..deletions()
    }
}

pub fn accepted(hold: &BrakeHold) -> BrakeHold {
    let acceptance = hold.acceptance(&HeldDamageBacklog::default(), ConsentScope::Shown);
    hold.clone().accept(hold, &acceptance)
}

impl Scenario {
    /// Timeline 1: `src` is the primary at the address `a`, and `dst` its replica at `b`.
    pub fn new() -> Self {
        Self {
            pair: pair("state", "a", "b"),
            readings: BySite::from_fn(|_| SiteRecordReading::Absent),
            witnesses: Vec::new(),
            evidence: TransitionEvidence {
                content: BySite::from_fn(|_| SiteDataCondition::Intact),
                cluster: Some("ours".to_owned()),
                hold: None,
                primary_damage: None,
                can_rewind: true,
                fresh_id: TimelineId(1),
                now: second(100),
            },
            overrides: TransitionOverrides::default(),
        }
    }

    /// `dst` is the primary of timeline 2.
    pub fn promoted() -> Self {
        Self::new().after(promote(Dst))
    }

    /// The same, and `src` is its replica.
    pub fn failed_back() -> Self {
        Self::promoted().after(LifecycleCommand::Failback)
    }

    /// Each site was made the primary while the other was silent.
    pub fn split_brain() -> Self {
        let mut apart = Self::promoted().silent(Dst).after(restore(Src, None));
        apart.readings.dst = Self::promoted().readings.dst;
        apart
    }

    pub fn with(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut next = self.clone();
        change(&mut next);
        next
    }

    pub fn silent(&self, site: ConfiguredSite) -> Self {
        self.with(|next| next.readings[site] = SiteRecordReading::Unreachable)
    }

    pub fn without_record(&self, site: ConfiguredSite) -> Self {
        self.with(|next| next.readings[site] = SiteRecordReading::Absent)
    }

    pub fn with_record_of(&self, site: ConfiguredSite, other: &Self) -> Self {
        self.with(|next| next.readings[site] = other.readings[site].clone())
    }

    /// The site has lost its items, but not its record.
    pub fn wiped(&self, site: ConfiguredSite) -> Self {
        self.with(|next| next.evidence.content[site] = SiteDataCondition::Lost)
    }

    pub fn held(&self, hold: BrakeHold) -> Self {
        self.with(|next| next.evidence.hold = Some(hold))
    }

    /// The machine keeps what it knows now in its `state_dir`.
    pub fn remembered(&self) -> Self {
        self.with(|next| next.witnesses = self.topology().known().to_vec())
    }

    /// The operator has edited the file. A site that it named before keeps its record, and a new one has none.
    pub fn with_file(&self, pipeline: &str, src: &str, dst: &str) -> Self {
        let pair = pair(pipeline, src, dst);
        let readings = BySite::from_fn(|site| match self.pair.site_at(&pair.addresses[site]) {
            Some(known) => self.readings[known].clone(),
            None => SiteRecordReading::Absent,
        });
        Self {
            pair,
            readings,
            ..self.clone()
        }
    }

    pub fn source_lost(&self) -> Self {
        self.with(|next| next.overrides.source_lost = true)
    }

    pub fn accept_held(&self) -> Self {
        self.with(|next| next.overrides.accept_held = true)
    }

    pub fn overwrite_live_cluster(&self) -> Self {
        self.with(|next| next.overrides.overwrite_live_cluster = true)
    }

    /// Carries out all of `command`. Its options do not last.
    #[track_caller]
    pub fn after(&self, command: LifecycleCommand) -> Self {
        self.killed_after(usize::MAX, command)
    }

    #[track_caller]
    pub fn killed_after(&self, actions: usize, command: LifecycleCommand) -> Self {
        let mut next = self.clone();
        next.overrides = TransitionOverrides::default();

        for action in self.decide(command).unwrap().into_iter().take(actions) {
            if let TransitionAction::Record(site, record) | TransitionAction::Inform(site, record) =
                action
            {
                if record.timeline().id() == next.evidence.fresh_id {
                    next.evidence.fresh_id.0 += 1;
                    next.evidence.now = second(next.evidence.now.as_second() + 100);
                }
                next.readings[site] = SiteRecordReading::Record(record);
            }
        }
        next
    }

    pub fn topology(&self) -> ClusterTopology {
        resolve(ObservedSiteRecords {
            pair: self.pair.clone(),
            readings: self.readings.clone(),
            witnesses: self.witnesses.clone(),
        })
    }

    /// Returns how the current timeline began.
    #[track_caller]
    pub fn fork(&self) -> TimelineFork {
        self.topology().timeline().fork().unwrap().clone()
    }

    pub fn decide(&self, command: LifecycleCommand) -> Result<Vec<TransitionAction>, Refusal> {
        decide(&self.topology(), &self.evidence, command, self.overrides)
    }

    #[track_caller]
    pub fn assert_steps(&self, command: LifecycleCommand, expected: &str) {
        let steps: Vec<_> = self.decide(command).unwrap().iter().map(step).collect();
        assert_eq!(steps.join(", "), expected, "{command:?}");
    }

    #[track_caller]
    pub fn assert_refused(&self, command: LifecycleCommand, expected: Refusal) {
        assert_eq!(self.decide(command), Err(expected), "{command:?}");
    }
}

fn step(action: &TransitionAction) -> String {
    match action {
        TransitionAction::Record(site, record) => format!("record {site} {}", role(record)),
        TransitionAction::Inform(site, record) => format!("inform {site} {}", role(record)),
        TransitionAction::Fence(site) => format!("fence {site}"),
        TransitionAction::Release(site) => format!("release {site}"),
        TransitionAction::AcceptHold(site) => format!("accept {site}"),
        TransitionAction::Rewind(site, at) => format!("rewind {site} to {}", at.as_second()),
        TransitionAction::CatchUp(site) => format!("catch up {site}"),
        TransitionAction::Restore(site) => format!("restore {site}"),
        TransitionAction::ReplicateTo(site) => format!("replicate to {site}"),
        TransitionAction::Protect(site) => format!("protect {site}"),
        TransitionAction::OpenGate(site) => format!("open {site}"),
    }
}

/// Returns the role, and the number of its timeline.
fn role(record: &SiteRecord) -> String {
    let role = match record.role() {
        SiteRole::Primary { has_replica: false } => "primary",
        SiteRole::Primary { has_replica: true } => "primary with replica",
        SiteRole::Replica(ReplicaEnrollmentKind::Copy) => "copy",
        SiteRole::Replica(ReplicaEnrollmentKind::Failback) => "replica",
        SiteRole::Demoted => "demoted",
        SiteRole::Restoring { .. } => "restoring",
    };
    format!("{role} on {}", record.timeline().number())
}
