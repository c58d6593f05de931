//! Two sites, two machines and a backup, and every step that they can take.

use driftless_core::model::{Backlog, Consent, Damage, Hold, PartitionId, Position};
use driftless_lifecycle::{
    Action, BySite, Command, Evidence, Observation, Overrides, PrimaryClaim, Refusal, Role, Site,
    SiteContent, SitePair, SiteReading, SiteRecord, Timeline, TimelineId, decide, resolve,
};
use jiff::Timestamp;

use crate::Bounds;
use crate::interned::{Interned, Memo, memoized};

pub const MACHINES: [usize; 2] = [0, 1];

/// The classes that the first and the second disaster delete, at the seconds 10 and 20.
const DISASTERS: [&str; 2] = ["users", "roles"];

type StoredRecord = Option<Interned<SiteRecord>>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct World {
    pub sites: BySite<Backend>,
    pub machines: [Machine; 2],
    pub silent: Option<Site>,
    /// The timeline of the backup's newest entry.
    backup: Option<Interned<PrimaryClaim>>,
    /// A dump that a fault will bring back.
    dump: Option<(Site, Backend)>,
    faults: u8,
    pub timelines_begun: u8,

    // No process sees the rest.
    /// The first record of each timeline.
    pub committed: Vec<(Site, Interned<SiteRecord>)>,
    /// The timelines of which an operator could not know, who has given their primary a new role.
    given_up: Vec<TimelineId>,
    /// How many of the disasters an operator has seen and accepted.
    accepted: u8,
    pub violation: Option<Violation>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Backend {
    pub record: StoredRecord,
    pub items: Items,
    /// How many of the disasters its items show.
    disasters: u8,
    pub hold: Option<Interned<Hold>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Items {
    #[default]
    Whole,
    /// A restore or a rewind was interrupted. The authorities look fine.
    HalfWritten,
    Wiped,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Machine {
    cache: Option<Interned<Vec<PrimaryClaim>>>,
    pub process: Option<Process>,
}

/// A command between two of its actions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Process {
    command: Command,
    plan: Interned<Plan>,
    next: usize,
    /// The records that it has read or written.
    seen: BySite<StoredRecord>,
    shown: Option<Interned<Hold>>,
    /// The site whose pipelines it has claimed.
    claim: Option<Site>,
}

pub type Request = (Command, Overrides);

#[derive(Debug)]
pub struct Plan {
    /// Each with the record that it writes.
    pub actions: Vec<(Action, StoredRecord)>,
    pub current: Interned<PrimaryClaim>,
    /// What the process knows after its last action.
    known: Interned<Vec<PrimaryClaim>>,
    pub begins_timeline: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Violation {
    WriteToPrimary,
    Unjudged,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Start(usize, Request),
    Act(usize),
    Crash(usize),
    Silence(Site),
    Reconnect,
    Wipe(Site),
    LoseRecord(Site),
    TakeDump(Site),
    LoadDump,
    LoseStateDir(usize),
    Disaster,
}

/// All that a decision depends on.
#[derive(PartialEq, Eq, Hash)]
struct Question {
    sites: BySite<Option<Backend>>,
    cache: Option<Interned<Vec<PrimaryClaim>>>,
    backup: Option<Interned<PrimaryClaim>>,
    fresh_id: u8,
    request: Request,
}

type Answer = Result<Interned<Plan>, Interned<Refusal>>;

pub fn plain(command: Command) -> Request {
    (command, Overrides::default())
}

pub fn promote(to: Site, at: Option<Timestamp>, accept_held: bool) -> Request {
    (
        Command::Promote { to, at },
        Overrides {
            source_lost: true,
            accept_held,
            ..Overrides::default()
        },
    )
}

pub fn failback_with_damage() -> Request {
    let overrides = Overrides {
        accept_held: true,
        ..Overrides::default()
    };
    (Command::Failback, overrides)
}

pub fn restore(to: Site) -> Request {
    plain(Command::Restore {
        to,
        at: None,
        from: TimelineId::INITIAL,
    })
}

fn second(second: u8) -> Timestamp {
    Timestamp::from_second(second.into()).unwrap()
}

/// Returns the commands that an operator may type.
pub fn operator_requests(bounds: &Bounds) -> Vec<Request> {
    let mut all = vec![plain(Command::Failback)];
    if bounds.faults > 0 {
        all.push(failback_with_damage());
    }
    all.extend(Site::BOTH.map(|to| promote(to, None, false)));
    if bounds.has_restores {
        all.extend(Site::BOTH.map(restore));
    }
    if bounds.disasters > 0 {
        all.extend([
            plain(Command::Resume),
            plain(Command::Forget),
            promote(Site::Dst, None, true),
        ]);
        all.extend([5, 15].map(|at| promote(Site::Dst, Some(second(at)), false)));
    }
    all
}

impl Question {
    fn answer(&self) -> Answer {
        let (command, overrides) = self.request;
        let mut witnesses = self.cache.as_deref().cloned().unwrap_or_default();
        witnesses.extend(self.backup.as_deref().cloned());
        let mut topology = resolve(Observation {
            pair: SitePair {
                pipeline: "state".into(),
                addresses: BySite::from_fn(|site| site.to_string()),
            },
            readings: BySite::from_fn(|site| match self.sites[site] {
                Some(backend) => backend.record.as_deref().cloned().into(),
                None => SiteReading::Unreachable,
            }),
            witnesses,
        });

        let replica = match command {
            Command::Promote { to, .. } => to,
            _ => topology.direction().source.other(),
        };
        let evidence = Evidence {
            content: BySite::from_fn(|site| {
                self.sites[site].map_or(SiteContent::Unknown, |backend| backend.content())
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
            if let Action::Record(site, record) | Action::Inform(site, record) = &action {
                topology = topology.with(*site, SiteReading::Record(record.clone()));
                written = Some(Interned::new(SiteRecord::clone(record)));
            }
            actions.push((action, written));
        }

        let mut known = topology.known().to_vec();
        known.retain(|claim| claim.timeline.fork().is_some());
        known.sort_by_key(|claim| claim.timeline.id());
        Ok(Interned::new(Plan {
            actions,
            current: Interned::new(topology.current().clone()),
            known: Interned::new(known),
            begins_timeline: topology.timeline().id() == evidence.fresh_id,
        }))
    }
}

impl Backend {
    fn content(&self) -> SiteContent {
        let is_rewinding = self.hold.is_some_and(|hold| hold.damage == Damage::Rewind)
            && !self.record.is_some_and(|record| record.is_primary());
        if self.items == Items::Wiped || is_rewinding {
            SiteContent::Lost
        } else {
            SiteContent::Intact
        }
    }

    pub fn pending_hold(&self) -> Option<Interned<Hold>> {
        self.hold.filter(|hold| hold.accepted.is_none())
    }
}

impl Process {
    /// Drops the records that no later action compares, so that fewer states differ.
    fn forgetful(mut self) -> Self {
        let mut needed = BySite::default();
        for (action, _) in &self.plan.actions[self.next..] {
            if let Action::Record(site, _)
            | Action::Inform(site, _)
            | Action::Fence(site)
            | Action::Release(site)
            | Action::Rewind(site, _)
            | Action::Restore(site) = *action
            {
                needed[site] = self.seen[site];
            }
        }
        self.seen = needed;
        self
    }

    fn is_operator(&self) -> bool {
        !matches!(self.command, Command::Run | Command::Copy(_))
    }
}

impl World {
    pub fn possible_steps(&self, bounds: &Bounds, steps: &mut Vec<Step>) {
        let operators = self.processes().filter(Process::is_operator).count();
        for machine in MACHINES {
            if self.machines[machine].process.is_some() {
                steps.extend([Step::Act(machine), Step::Crash(machine)]);
                continue;
            }

            let mut requests = vec![plain(Command::Run)];
            if operators < bounds.operators {
                requests.extend(operator_requests(bounds));
            }
            steps.extend(
                requests
                    .into_iter()
                    .map(|request| Step::Start(machine, request)),
            );
        }

        steps.extend([Step::Reconnect, Step::LoadDump]);
        if self.faults < bounds.faults {
            steps.extend(MACHINES.map(Step::LoseStateDir));
            for site in Site::BOTH {
                steps.extend([
                    Step::Silence(site),
                    Step::Wipe(site),
                    Step::LoseRecord(site),
                    Step::TakeDump(site),
                ]);
            }
        }
        if self.sites.src.disasters < bounds.disasters && self.timelines_begun == 0 {
            steps.push(Step::Disaster);
        }
    }

    pub fn take(&mut self, step: Step) {
        match step {
            Step::Start(machine, request) => drop(self.start(machine, request)),
            Step::Act(machine) => self.act(machine),
            Step::Crash(machine) => self.machines[machine].process = None,
            Step::Reconnect => self.silent = None,
            Step::Disaster => self.sites.src.disasters += 1,
            Step::LoadDump => {
                if let Some((site, dump)) = self.dump.take() {
                    self.replace(site, dump);
                }
            }
            Step::Silence(site) => self.fault(|world| world.silent = Some(site)),
            Step::Wipe(site) => self.fault(|world| {
                world.replace(
                    site,
                    Backend {
                        items: Items::Wiped,
                        ..Backend::default()
                    },
                )
            }),
            Step::LoseRecord(site) => self.fault(|world| {
                // Without its record, nothing could show that a site is half written.
                if world.sites[site].items == Items::Whole {
                    world.replace(
                        site,
                        Backend {
                            record: None,
                            ..world.sites[site]
                        },
                    );
                }
            }),
            Step::TakeDump(site) => {
                self.fault(|world| world.dump = Some((site, world.sites[site])))
            }
            Step::LoseStateDir(machine) => {
                self.fault(|world| world.machines[machine] = Machine::default())
            }
        }
    }

    fn fault(&mut self, inject: impl FnOnce(&mut Self)) {
        let before = self.clone();
        inject(self);
        self.faults += u8::from(*self != before);
    }

    /// Replaces a backend, which ends the claims on it.
    fn replace(&mut self, site: Site, backend: Backend) {
        self.sites[site] = backend;
        self.fence(site);
    }

    pub fn processes(&self) -> impl Iterator<Item = Process> {
        self.machines.iter().filter_map(|machine| machine.process)
    }

    /// Returns what `decide` tells a process of `machine` now.
    pub fn ask(&self, machine: usize, request: Request) -> Answer {
        thread_local!(static ANSWERS: Memo<Question, Answer> = Memo::default());

        let question = Question {
            sites: BySite::from_fn(|site| (self.silent != Some(site)).then_some(self.sites[site])),
            cache: self.machines[machine].cache,
            backup: self.backup,
            fresh_id: self.timelines_begun + 1,
            request,
        };
        ANSWERS.with(|answers| memoized(answers, question, Question::answer))
    }

    /// Starts a command. Returns false if the program's own checks refuse it.
    pub fn start(&mut self, machine: usize, request: Request) -> Result<bool, Interned<Refusal>> {
        let plan = self.ask(machine, request)?;
        if matches!(request.0, Command::Promote { to, .. } if self.sites[to].items == Items::Wiped)
        {
            return Ok(false);
        }

        for (action, _) in plan.actions.iter().filter(|_| request.0 != Command::Run) {
            if let Action::Record(site, _) | Action::Inform(site, _) = action {
                self.give_up_unknown(machine, *site, &plan.current.timeline);
            }
        }
        self.timelines_begun += u8::from(plan.begins_timeline);
        self.machines[machine].process = Some(Process {
            command: request.0,
            plan,
            next: 0,
            seen: BySite::from_fn(|site| self.sites[site].record),
            shown: self.sites.dst.pending_hold(),
            claim: None,
        })
        .filter(|_| !plan.actions.is_empty())
        .map(Process::forgetful);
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

    fn carry_out(&mut self, machine: usize, process: &mut Process) -> Option<()> {
        let plan = process.plan;
        let (action, written) = &plan.actions[process.next];

        match *action {
            Action::Record(site, ref record) => {
                self.swap(process, site, (*written)?)?;
                // A failback copies what the operator has promoted.
                if matches!(record.role(), Role::Replica(_)) {
                    self.sites[site].disasters = self.sites[site.other()].disasters;
                }
            }
            Action::Inform(site, _) => self.swap(process, site, (*written)?).unwrap_or_default(),
            Action::Fence(site) => {
                self.require_unchanged(process, site)?;
                self.fence(site);
                process.claim = process.claim.or(Some(site));
            }
            Action::Release(site) => {
                self.require_unchanged(process, site)?;
                let waits = self.sites[site].pending_hold();
                if process.command == Command::Forget && waits.is_some() {
                    // A hold that has come since shows a running process, which `forget` refuses.
                    (waits == process.shown).then_some(())?;
                    if !self.is_primary_for(machine, site) {
                        self.violation = Some(Violation::Unjudged);
                    }
                }
                self.fence(site);
                self.sites[site].hold = None;
            }
            Action::AcceptHold(site) => self.accept(site, process.shown?)?,
            Action::Protect(_) => self.back_up(plan.current),
            Action::OpenGate(_) => {}

            // The other actions take two steps: a claim, and then the write.
            Action::ReplicateTo(site) | Action::CatchUp(site) if process.claim != Some(site) => {
                let is_taken = self
                    .processes()
                    .any(|other| other.is_operator() && other.claim == Some(site));
                (!is_taken).then_some(())?;
                self.ask(machine, plain(Command::Follow(site))).ok()?;
                self.fence(site);
                process.claim = Some(site);
                return Some(());
            }
            Action::ReplicateTo(site) | Action::CatchUp(site) => {
                self.replicate(machine, site);
            }
            Action::Rewind(site, at) if process.claim != Some(site) => {
                self.begin_overwrite(process, site)?;
                self.note_write(machine, site);
                let hold = Hold {
                    before: Some(at),
                    ..Hold::new(Damage::Rewind, at)
                };
                self.sites[site].hold = Some(Interned::new(hold));
                return Some(());
            }
            Action::Rewind(site, at) => {
                let disasters = self.sites.src.disasters.min((at.as_second() / 10) as u8);
                let was_held = process
                    .shown
                    .is_some_and(|hold| hold.damage != Damage::Rewind);
                if was_held && disasters > self.accepted {
                    self.violation = Some(Violation::Unjudged);
                }
                self.sites[site].items = Items::Whole;
                self.sites[site].disasters = disasters;
            }
            Action::Restore(site) if process.claim != Some(site) => {
                return self.begin_overwrite(process, site);
            }
            Action::Restore(site) => self.sites[site].items = Items::Whole,
        }
        process.next += 1;
        Some(())
    }

    fn require_unchanged(&self, process: &Process, site: Site) -> Option<()> {
        (self.silent != Some(site) && self.sites[site].record == process.seen[site]).then_some(())
    }

    fn swap(
        &mut self,
        process: &mut Process,
        site: Site,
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
        if matches!(record.role(), Role::Primary { .. }) && is_new(record.timeline()) {
            self.committed.push((site, record));
        }
        Some(())
    }

    fn give_up_unknown(&mut self, machine: usize, site: Site, followed: &Timeline) {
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
    fn fence(&mut self, site: Site) {
        for machine in &mut self.machines {
            machine
                .process
                .take_if(|process| process.claim == Some(site));
        }
    }

    fn begin_overwrite(&mut self, process: &mut Process, site: Site) -> Option<()> {
        self.require_unchanged(process, site)?;
        self.fence(site);
        process.claim = Some(site);
        self.sites[site].items = Items::HalfWritten;
        Some(())
    }

    /// Brings the source's changes, as far as the brake lets them pass. The claim was checked when
    /// it was made; the source is asked again when its stream opens.
    fn replicate(&mut self, machine: usize, to: Site) {
        let source = self.sites[to.other()];
        if self.silent.is_some()
            || source.items == Items::Wiped
            || self.sites[to].pending_hold().is_some()
        {
            return;
        }
        let Ok(plan) = self.ask(machine, plain(Command::Copy(to))) else {
            return;
        };

        self.note_write(machine, to);
        self.back_up(plan.current);
        self.sites[to].items = source.items;

        let stream = PartitionId::new("stream");
        let replica = &mut self.sites[to];
        for index in replica.disasters..source.disasters {
            let damage = Damage::Deletions {
                class: DISASTERS[usize::from(index)].into(),
                deleted: 30,
                of: 30,
            };
            let position = Position::at(index.to_string());
            if !replica
                .hold
                .is_some_and(|hold| hold.covers(&damage, &stream, &position))
            {
                let trip = Hold {
                    before: Some(second(10 * index + 9)),
                    through: [(stream, position)].into_iter().collect(),
                    ..Hold::new(damage, second(10 * index + 10))
                };
                replica.hold = Some(Interned::new(
                    trip.succeeding(replica.hold.as_deref().cloned()),
                ));
                return;
            }

            replica.disasters += 1;
            if replica.disasters > self.accepted {
                self.violation = Some(Violation::Unjudged);
            }
        }
        replica.disasters = source.disasters;
        replica.hold = None;
    }

    fn accept(&mut self, site: Site, shown: Interned<Hold>) -> Option<()> {
        (self.silent != Some(site)).then_some(())?;
        let acceptance = shown.acceptance(&Backlog::default(), Consent::Named);
        let hold = Hold::clone(&*self.sites[site].hold?).accept(&shown, &acceptance);
        self.sites[site].hold = Some(Interned::new(hold));

        if shown.damage != Damage::Rewind {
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

    fn note_write(&mut self, machine: usize, site: Site) {
        if self.is_primary_for(machine, site) {
            self.violation = Some(Violation::WriteToPrimary);
        }
    }

    /// Whether `site` is the primary of a timeline that none has superseded, and `machine` can know.
    pub fn is_primary_for(&self, machine: usize, site: Site) -> bool {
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
        let names = |site: Site| {
            self.silent != Some(site)
                && self.sites[site]
                    .record
                    .is_some_and(|record| is_it(record.timeline()))
        };

        is_it(&Timeline::INITIAL)
            || Site::BOTH.into_iter().any(names)
            || self.backup.is_some_and(|claim| is_it(&claim.timeline))
            || self.machines[machine]
                .cache
                .is_some_and(|cache| cache.iter().any(|claim| is_it(&claim.timeline)))
    }
}
