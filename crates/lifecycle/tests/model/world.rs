//! Two sites, two machines and a backup, and every step that they can take.

use driftless_core::model::{
    BrakeHold, ConsentScope, DetectedDamage, HeldDamageBacklog, PartitionId, Position,
};
use driftless_lifecycle::{
    BySite, ConfiguredSite, LifecycleCommand, ObservedSiteRecords, PrimaryClaim, Refusal,
    SiteDataCondition, SitePair, SiteRecord, SiteRecordReading, SiteRole, Timeline, TimelineId,
    TransitionAction, TransitionEvidence, TransitionOverrides, decide, resolve,
};
use jiff::Timestamp;

use crate::SearchBounds;
use crate::interned::{Interned, Memo, memoized};

pub const MACHINES: [usize; 2] = [0, 1];

/// The classes that the first and the second disaster delete, at the seconds 10 and 20.
const DISASTERS: [&str; 2] = ["users", "roles"];

type StoredRecord = Option<Interned<SiteRecord>>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ModelState {
    pub sites: BySite<ModelBackend>,
    pub machines: [ModelMachine; 2],
    pub silent: Option<ConfiguredSite>,
    /// The timeline of the backup's newest entry.
    backup: Option<Interned<PrimaryClaim>>,
    /// A dump that a fault will bring back.
    dump: Option<(ConfiguredSite, ModelBackend)>,
    faults: u8,
    pub timelines_begun: u8,

    // No process sees the rest.
    /// The first record of each timeline.
    pub committed: Vec<(ConfiguredSite, Interned<SiteRecord>)>,
    /// The timelines of which an operator could not know, who has given their primary a new role.
    given_up: Vec<TimelineId>,
    /// How many of the disasters an operator has seen and accepted.
    accepted: u8,
    pub violation: Option<SafetyViolation>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ModelBackend {
    pub record: StoredRecord,
    pub items: BackendContent,
    /// How many of the disasters its items show.
    disasters: u8,
    pub hold: Option<Interned<BrakeHold>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum BackendContent {
    #[default]
    Whole,
    /// A restore or a rewind was interrupted. The authorities look fine.
    HalfWritten,
    Wiped,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ModelMachine {
    cache: Option<Interned<Vec<PrimaryClaim>>>,
    pub process: Option<RunningCommand>,
}

/// A command between two of its actions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RunningCommand {
    command: LifecycleCommand,
    plan: Interned<ActionPlan>,
    next: usize,
    /// The records that it has read or written.
    seen: BySite<StoredRecord>,
    shown: Option<Interned<BrakeHold>>,
    /// The site whose pipelines it has claimed.
    claim: Option<ConfiguredSite>,
}

pub type OperatorRequest = (LifecycleCommand, TransitionOverrides);

#[derive(Debug)]
pub struct ActionPlan {
    /// Each with the record that it writes.
    pub actions: Vec<(TransitionAction, StoredRecord)>,
    pub current: Interned<PrimaryClaim>,
    /// What the process knows after its last action.
    known: Interned<Vec<PrimaryClaim>>,
    pub begins_timeline: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SafetyViolation {
    WriteToPrimary,
    Unjudged,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelStep {
    Start(usize, OperatorRequest),
    Act(usize),
    Crash(usize),
    Silence(ConfiguredSite),
    Reconnect,
    Wipe(ConfiguredSite),
    LoseRecord(ConfiguredSite),
    TakeDump(ConfiguredSite),
    LoadDump,
    LoseStateDir(usize),
    Disaster,
}

/// All that a decision depends on.
#[derive(PartialEq, Eq, Hash)]
struct DecisionInput {
    sites: BySite<Option<ModelBackend>>,
    cache: Option<Interned<Vec<PrimaryClaim>>>,
    backup: Option<Interned<PrimaryClaim>>,
    fresh_id: u8,
    request: OperatorRequest,
}

type DecisionOutput = Result<Interned<ActionPlan>, Interned<Refusal>>;

pub fn plain(command: LifecycleCommand) -> OperatorRequest {
    (command, TransitionOverrides::default())
}

pub fn promote(to: ConfiguredSite, at: Option<Timestamp>, accept_held: bool) -> OperatorRequest {
    (
        LifecycleCommand::Promote { to, at },
        TransitionOverrides {
            source_lost: true,
            accept_held,
            ..TransitionOverrides::default()
        },
    )
}

pub fn failback_with_damage() -> OperatorRequest {
    let overrides = TransitionOverrides {
        accept_held: true,
        ..TransitionOverrides::default()
    };
    (LifecycleCommand::Failback, overrides)
}

pub fn restore(to: ConfiguredSite) -> OperatorRequest {
    plain(LifecycleCommand::Restore {
        to,
        at: None,
        from: TimelineId::INITIAL,
    })
}

fn second(second: u8) -> Timestamp {
    Timestamp::from_second(second.into()).unwrap()
}

/// Returns the commands that an operator may type.
pub fn operator_requests(bounds: &SearchBounds) -> Vec<OperatorRequest> {
    let mut all = vec![plain(LifecycleCommand::Failback)];
    if bounds.faults > 0 {
        all.push(failback_with_damage());
    }
    all.extend(ConfiguredSite::BOTH.map(|to| promote(to, None, false)));
    if bounds.has_restores {
        all.extend(ConfiguredSite::BOTH.map(restore));
    }
    if bounds.disasters > 0 {
        all.extend([
            plain(LifecycleCommand::Resume),
            plain(LifecycleCommand::Forget),
            promote(ConfiguredSite::Dst, None, true),
        ]);
        all.extend([5, 15].map(|at| promote(ConfiguredSite::Dst, Some(second(at)), false)));
    }
    all
}

impl DecisionInput {
    fn answer(&self) -> DecisionOutput {
        let (command, overrides) = self.request;
        let mut witnesses = self.cache.as_deref().cloned().unwrap_or_default();
        witnesses.extend(self.backup.as_deref().cloned());
        let mut topology = resolve(ObservedSiteRecords {
            pair: SitePair {
                pipeline: "state".into(),
                addresses: BySite::from_fn(|site| site.to_string()),
            },
            readings: BySite::from_fn(|site| match self.sites[site] {
                Some(backend) => backend.record.as_deref().cloned().into(),
                None => SiteRecordReading::Unreachable,
            }),
            witnesses,
        });

        let replica = match command {
            LifecycleCommand::Promote { to, .. } => to,
            _ => topology.direction().source.other(),
        };
        let evidence = TransitionEvidence {
            content: BySite::from_fn(|site| {
                self.sites[site].map_or(SiteDataCondition::Unknown, |backend| backend.content())
            }),
            cluster: None,
            can_rewind: true,
            primary_damage: None,
            hold: self.sites[replica]
                .and_then(|backend| backend.hold)
                .as_deref()
                .cloned(),
            fresh_id: TimelineId(self.fresh_id.into()),
            now: Timestamp::UNIX_EPOCH,
        };

        let mut actions = Vec::new();
        for action in decide(&topology, &evidence, command, overrides).map_err(Interned::new)? {
            let mut written = None;
            if let TransitionAction::Record(site, record) | TransitionAction::Inform(site, record) =
                &action
            {
                topology = topology.with(*site, SiteRecordReading::Record(record.clone()));
                written = Some(Interned::new(SiteRecord::clone(record)));
            }
            actions.push((action, written));
        }

        let mut known = topology.known().to_vec();
        known.retain(|claim| claim.timeline.fork().is_some());
        known.sort_by_key(|claim| claim.timeline.id());
        Ok(Interned::new(ActionPlan {
            actions,
            current: Interned::new(topology.current().clone()),
            known: Interned::new(known),
            begins_timeline: topology.timeline().id() == evidence.fresh_id,
        }))
    }
}

impl ModelBackend {
    fn content(&self) -> SiteDataCondition {
        let is_rewinding = self
            .hold
            .is_some_and(|hold| hold.damage == DetectedDamage::Rewind)
            && !self.record.is_some_and(|record| record.is_primary());
        if self.items == BackendContent::Wiped || is_rewinding {
            SiteDataCondition::Lost
        } else {
            SiteDataCondition::Intact
        }
    }

    pub fn pending_hold(&self) -> Option<Interned<BrakeHold>> {
        self.hold.filter(|hold| hold.accepted.is_none())
    }
}

impl RunningCommand {
    /// Drops the records that no later action compares, so that fewer states differ.
    fn forgetful(mut self) -> Self {
        let mut needed = BySite::default();
        for (action, _) in &self.plan.actions[self.next..] {
            if let TransitionAction::Record(site, _)
            | TransitionAction::Inform(site, _)
            | TransitionAction::Fence(site)
            | TransitionAction::Release(site)
            | TransitionAction::Rewind(site, _)
            | TransitionAction::Restore(site) = *action
            {
                needed[site] = self.seen[site];
            }
        }
        self.seen = needed;
        self
    }

    fn is_operator(&self) -> bool {
        !matches!(
            self.command,
            LifecycleCommand::Run | LifecycleCommand::Copy(_)
        )
    }
}

impl ModelState {
    pub fn possible_steps(&self, bounds: &SearchBounds, steps: &mut Vec<ModelStep>) {
        let operators = self.processes().filter(RunningCommand::is_operator).count();
        for machine in MACHINES {
            if self.machines[machine].process.is_some() {
                steps.extend([ModelStep::Act(machine), ModelStep::Crash(machine)]);
                continue;
            }

            let mut requests = vec![plain(LifecycleCommand::Run)];
            if operators < bounds.operators {
                requests.extend(operator_requests(bounds));
            }
            steps.extend(
                requests
                    .into_iter()
                    .map(|request| ModelStep::Start(machine, request)),
            );
        }

        steps.extend([ModelStep::Reconnect, ModelStep::LoadDump]);
        if self.faults < bounds.faults {
            steps.extend(MACHINES.map(ModelStep::LoseStateDir));
            for site in ConfiguredSite::BOTH {
                steps.extend([
                    ModelStep::Silence(site),
                    ModelStep::Wipe(site),
                    ModelStep::LoseRecord(site),
                    ModelStep::TakeDump(site),
                ]);
            }
        }
        if self.sites.src.disasters < bounds.disasters && self.timelines_begun == 0 {
            steps.push(ModelStep::Disaster);
        }
    }

    pub fn take(&mut self, step: ModelStep) {
        match step {
            ModelStep::Start(machine, request) => drop(self.start(machine, request)),
            ModelStep::Act(machine) => self.act(machine),
            ModelStep::Crash(machine) => self.machines[machine].process = None,
            ModelStep::Reconnect => self.silent = None,
            ModelStep::Disaster => self.sites.src.disasters += 1,
            ModelStep::LoadDump => {
                if let Some((site, dump)) = self.dump.take() {
                    self.replace(site, dump);
                }
            }
            ModelStep::Silence(site) => self.fault(|world| world.silent = Some(site)),
            ModelStep::Wipe(site) => self.fault(|world| {
                world.replace(
                    site,
                    ModelBackend {
                        items: BackendContent::Wiped,
                        ..ModelBackend::default()
                    },
                )
            }),
            ModelStep::LoseRecord(site) => self.fault(|world| {
                // Without its record, nothing could show that a site is half written.
                if world.sites[site].items == BackendContent::Whole {
                    world.replace(
                        site,
                        ModelBackend {
                            record: None,
                            ..world.sites[site]
                        },
                    );
                }
            }),
            ModelStep::TakeDump(site) => {
                self.fault(|world| world.dump = Some((site, world.sites[site])))
            }
            ModelStep::LoseStateDir(machine) => {
                self.fault(|world| world.machines[machine] = ModelMachine::default())
            }
        }
    }

    fn fault(&mut self, inject: impl FnOnce(&mut Self)) {
        let before = self.clone();
        inject(self);
        self.faults += u8::from(*self != before);
    }

    /// Replaces a backend, which ends the claims on it.
    fn replace(&mut self, site: ConfiguredSite, backend: ModelBackend) {
        self.sites[site] = backend;
        self.fence(site);
    }

    pub fn processes(&self) -> impl Iterator<Item = RunningCommand> {
        self.machines.iter().filter_map(|machine| machine.process)
    }

    /// Returns what `decide` tells a process of `machine` now.
    pub fn ask(&self, machine: usize, request: OperatorRequest) -> DecisionOutput {
        thread_local!(static ANSWERS: Memo<DecisionInput, DecisionOutput> = Memo::default());

        let question = DecisionInput {
            sites: BySite::from_fn(|site| (self.silent != Some(site)).then_some(self.sites[site])),
            cache: self.machines[machine].cache,
            backup: self.backup,
            fresh_id: self.timelines_begun + 1,
            request,
        };
        ANSWERS.with(|answers| memoized(answers, question, DecisionInput::answer))
    }

    /// Starts a command. Returns false if the program's own checks refuse it.
    pub fn start(
        &mut self,
        machine: usize,
        request: OperatorRequest,
    ) -> Result<bool, Interned<Refusal>> {
        let plan = self.ask(machine, request)?;
        if matches!(request.0, LifecycleCommand::Promote { to, .. } if self.sites[to].items == BackendContent::Wiped)
        {
            return Ok(false);
        }

        for (action, _) in plan
            .actions
            .iter()
            .filter(|_| request.0 != LifecycleCommand::Run)
        {
            if let TransitionAction::Record(site, _) | TransitionAction::Inform(site, _) = action {
                self.give_up_unknown(machine, *site, &plan.current.timeline);
            }
        }
        self.timelines_begun += u8::from(plan.begins_timeline);
        self.machines[machine].process = (!plan.actions.is_empty())
            .then(|| RunningCommand {
                command: request.0,
                plan,
                next: 0,
                seen: BySite::from_fn(|site| self.sites[site].record),
                shown: self.sites.dst.pending_hold(),
                claim: None,
            })
            .map(RunningCommand::forgetful);
        Ok(true)
    }

    /// Lets a process take its next step. It ends after its last one, and if that step fails.
    pub fn act(&mut self, machine: usize) {
        let Some(mut process) = self.machines[machine].process.take() else {
            return;
        };
        if self.carry_out(machine, &mut process).is_none() {
            return;
        }

        if process.next < process.plan.actions.len() {
            self.machines[machine].process = Some(process.forgetful());
        } else {
            self.machines[machine].cache =
                Some(process.plan.known).filter(|known| !known.is_empty());
        }
    }

    fn carry_out(&mut self, machine: usize, process: &mut RunningCommand) -> Option<()> {
        let plan = process.plan;
        let (action, written) = &plan.actions[process.next];

        match *action {
            TransitionAction::Record(site, ref record) => {
                self.swap(process, site, (*written)?)?;
                // A failback copies what the operator has promoted.
                if matches!(record.role(), SiteRole::Replica(_)) {
                    self.sites[site].disasters = self.sites[site.other()].disasters;
                }
            }
            TransitionAction::Inform(site, _) => {
                self.swap(process, site, (*written)?).unwrap_or_default()
            }
            TransitionAction::Fence(site) => {
                self.require_unchanged(process, site)?;
                self.fence(site);
                process.claim = process.claim.or(Some(site));
            }
            TransitionAction::Release(site) => {
                self.require_unchanged(process, site)?;
                let waits = self.sites[site].pending_hold();
                if process.command == LifecycleCommand::Forget && waits.is_some() {
                    // A hold that has come since shows a running process, which `forget` refuses.
                    (waits == process.shown).then_some(())?;
                    if !self.is_primary_for(machine, site) {
                        self.violation = Some(SafetyViolation::Unjudged);
                    }
                }
                self.fence(site);
                self.sites[site].hold = None;
            }
            TransitionAction::AcceptHold(site) => self.accept(site, process.shown?)?,
            TransitionAction::Protect(_) => self.back_up(plan.current),
            TransitionAction::OpenGate(_) => {}

            // The other actions take two steps: a claim, and then the write.
            TransitionAction::ReplicateTo(site) | TransitionAction::CatchUp(site)
                if process.claim != Some(site) =>
            {
                let is_taken = self
                    .processes()
                    .any(|other| other.is_operator() && other.claim == Some(site));
                (!is_taken).then_some(())?;
                self.ask(machine, plain(LifecycleCommand::Follow(site)))
                    .ok()?;
                self.fence(site);
                process.claim = Some(site);
                return Some(());
            }
            TransitionAction::ReplicateTo(site) | TransitionAction::CatchUp(site) => {
                self.replicate(machine, site);
            }
            TransitionAction::Rewind(site, at) if process.claim != Some(site) => {
                self.begin_overwrite(process, site)?;
                self.note_write(machine, site);
                let hold = BrakeHold {
                    before: Some(at),
                    ..BrakeHold::new(DetectedDamage::Rewind, at)
                };
                self.sites[site].hold = Some(Interned::new(hold));
                return Some(());
            }
            TransitionAction::Rewind(site, at) => {
                let disasters = self.sites.src.disasters.min((at.as_second() / 10) as u8);
                let was_held = process
                    .shown
                    .is_some_and(|hold| hold.damage != DetectedDamage::Rewind);
                if was_held && disasters > self.accepted {
                    self.violation = Some(SafetyViolation::Unjudged);
                }
                self.sites[site].items = BackendContent::Whole;
                self.sites[site].disasters = disasters;
            }
            TransitionAction::Restore(site) if process.claim != Some(site) => {
                return self.begin_overwrite(process, site);
            }
            TransitionAction::Restore(site) => self.sites[site].items = BackendContent::Whole,
        }
        process.next += 1;
        Some(())
    }

    fn require_unchanged(&self, process: &RunningCommand, site: ConfiguredSite) -> Option<()> {
        (self.silent != Some(site) && self.sites[site].record == process.seen[site]).then_some(())
    }

    fn swap(
        &mut self,
        process: &mut RunningCommand,
        site: ConfiguredSite,
        record: Interned<SiteRecord>,
    ) -> Option<()> {
        self.require_unchanged(process, site)?;
        self.sites[site].record = Some(record);
        process.seen[site] = Some(record);

        let is_new = |timeline: &Timeline| {
            self.committed
                .iter()
                .all(|(_, first)| first.timeline().id() != timeline.id())
        };
        if matches!(record.role(), SiteRole::Primary { .. }) && is_new(record.timeline()) {
            self.committed.push((site, record));
        }
        Some(())
    }

    fn give_up_unknown(&mut self, machine: usize, site: ConfiguredSite, followed: &Timeline) {
        for (_, first) in self
            .committed
            .clone()
            .iter()
            .filter(|(primary, _)| *primary == site)
        {
            let timeline = first.timeline();
            if !followed.supersedes(timeline)
                && !self.can_know(machine, timeline)
                && !self.given_up.contains(&timeline.id())
            {
                self.given_up.push(timeline.id());
            }
        }
    }

    /// Ends each other process that has claimed `site`.
    fn fence(&mut self, site: ConfiguredSite) {
        for machine in &mut self.machines {
            machine
                .process
                .take_if(|process| process.claim == Some(site));
        }
    }

    fn begin_overwrite(
        &mut self,
        process: &mut RunningCommand,
        site: ConfiguredSite,
    ) -> Option<()> {
        self.require_unchanged(process, site)?;
        self.fence(site);
        process.claim = Some(site);
        self.sites[site].items = BackendContent::HalfWritten;
        Some(())
    }

    /// Brings the source's changes, as far as the brake lets them pass. The claim was checked when
    /// it was made; the source is asked again when its stream opens.
    fn replicate(&mut self, machine: usize, to: ConfiguredSite) {
        let source = self.sites[to.other()];
        if self.silent.is_some()
            || source.items == BackendContent::Wiped
            || self.sites[to].pending_hold().is_some()
        {
            return;
        }
        let Ok(plan) = self.ask(machine, plain(LifecycleCommand::Copy(to))) else {
            return;
        };

        self.note_write(machine, to);
        self.back_up(plan.current);
        self.sites[to].items = source.items;

        let stream = PartitionId::new("stream");
        let replica = &mut self.sites[to];
        for index in replica.disasters..source.disasters {
            let damage = DetectedDamage::Deletions {
                class: DISASTERS[usize::from(index)].into(),
                deleted: 30,
                of: 30,
            };
            let position = Position::at(index.to_string());
            if !replica
                .hold
                .is_some_and(|hold| hold.covers(&damage, &stream, &position))
            {
                let trip = BrakeHold {
                    before: Some(second(10 * index + 9)),
                    through: [(stream, position)].into_iter().collect(),
                    ..BrakeHold::new(damage, second(10 * index + 10))
                };
                replica.hold = Some(Interned::new(
                    trip.succeeding(replica.hold.as_deref().cloned()),
                ));
                return;
            }

            replica.disasters += 1;
            if replica.disasters > self.accepted {
                self.violation = Some(SafetyViolation::Unjudged);
            }
        }
        replica.disasters = source.disasters;
        replica.hold = None;
    }

    fn accept(&mut self, site: ConfiguredSite, shown: Interned<BrakeHold>) -> Option<()> {
        (self.silent != Some(site)).then_some(())?;
        let acceptance = shown.acceptance(&HeldDamageBacklog::default(), ConsentScope::Named);
        let hold = BrakeHold::clone(&*self.sites[site].hold?).accept(&shown, &acceptance);
        self.sites[site].hold = Some(Interned::new(hold));

        if shown.damage != DetectedDamage::Rewind {
            self.accepted = self.accepted.max((shown.since.as_second() / 10) as u8);
        }
        Some(())
    }

    fn back_up(&mut self, claim: Interned<PrimaryClaim>) {
        let is_superseded = self
            .backup
            .is_some_and(|newest| newest.timeline.supersedes(&claim.timeline));
        if claim.timeline.fork().is_some() && !is_superseded {
            self.backup = Some(claim);
        }
    }

    fn note_write(&mut self, machine: usize, site: ConfiguredSite) {
        if self.is_primary_for(machine, site) {
            self.violation = Some(SafetyViolation::WriteToPrimary);
        }
    }

    /// Whether `site` is the primary of a timeline that none has superseded, and `machine` can know.
    pub fn is_primary_for(&self, machine: usize, site: ConfiguredSite) -> bool {
        self.committed.iter().any(|(primary, first)| {
            let timeline = first.timeline();
            let is_superseded = self
                .committed
                .iter()
                .any(|(_, later)| later.timeline().supersedes(timeline));
            *primary == site
                && !is_superseded
                && !self.given_up.contains(&timeline.id())
                && self.can_know(machine, timeline)
        })
    }

    /// Whether anything that `machine` can read names `timeline`.
    pub fn can_know(&self, machine: usize, timeline: &Timeline) -> bool {
        let is_it = |other: &Timeline| other.id() == timeline.id();
        let names = |site: ConfiguredSite| {
            self.silent != Some(site)
                && self.sites[site]
                    .record
                    .is_some_and(|record| is_it(record.timeline()))
        };

        is_it(&Timeline::INITIAL)
            || ConfiguredSite::BOTH.into_iter().any(names)
            || self.backup.is_some_and(|claim| is_it(&claim.timeline))
            || self.machines[machine]
                .cache
                .is_some_and(|cache| cache.iter().any(|claim| is_it(&claim.timeline)))
    }
}
