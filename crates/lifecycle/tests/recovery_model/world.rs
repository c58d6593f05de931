//! What really happens to the source and its copies, one step at a time.

use crate::history::{ModelHistory, ModelHold, ModelTime, NumberSet, StateNumber};
use crate::manifest::{ModelBackup, ReplicaReport, ShippingContext};

/// Which copies exist, and how far the search goes.
#[derive(Clone, Copy, Debug)]
pub struct SearchBounds {
    pub has_replica: bool,
    pub has_backup: bool,
    /// Good changes and disasters at the source.
    pub changes: u8,
    /// See [`ModelFault`].
    pub faults: u8,
}

/// Where a command runs, and which copies are reachable from there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Circumstances {
    pub machine: usize,
    pub reaches_replica: bool,
    pub reaches_bucket: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelStep {
    WriteGoodChange,
    WriteDamage,
    /// The journal of the active machine catches up with the source.
    Capture,
    /// The replica catches up with that journal, unless its brake trips.
    Replicate,
    /// The backup catches up with that journal.
    Ship,
    /// An operator accepts the damage that the active machine shows.
    Resume,
    Fault(ModelFault),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelFault {
    /// The other machine takes over. The second time, the first machine returns with its old journal.
    SwitchMachine,
    LoseStateDir,
    /// The source discards the changes that nobody has captured yet.
    LoseStream,
    /// The replica is lost, and the first copy into the new one passes no brake.
    ReplaceReplica,
    /// `backup` runs beside the process, and so overtakes the journal.
    SnapshotOnDemand,
    /// The same with a clock that is ahead.
    SnapshotWithWrongClock,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ModelReplica {
    pub applied: StateNumber,
    pub hold: Option<ModelHold>,
    pub consent: Option<ModelTime>,
    /// The machine that has written it last.
    pub capturer: usize,
}

impl ModelReplica {
    pub fn report(self) -> ReplicaReport {
        ReplicaReport {
            applied: ModelTime::during(self.applied),
            consent: self.consent,
            hold: self.hold,
        }
    }
}

/// The `state_dir` of a machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ModelMachine {
    pub journal: Option<ModelHistory>,
    pub resumed: Option<ModelTime>,
    /// The replica as this machine has last seen it.
    pub replica: Option<ModelReplica>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ModelState {
    /// The state of the source.
    pub now: StateNumber,
    pub damage: NumberSet,
    /// The damage that an operator has seen and accepted.
    pub accepted: NumberSet,
    /// The damage that a first copy had brought, unnoticed by the backup, when other damage was accepted.
    pub behind_consent: NumberSet,
    /// Whether an operator has accepted a hold that a wrong clock has dated.
    pub has_misdated_consent: bool,
    /// The changes that the stream cannot deliver.
    lost_changes: NumberSet,
    pub machines: [ModelMachine; 2],
    pub active: usize,
    /// Whether the active machine has captured since it has started.
    pub is_capturing: bool,
    pub replica: Option<ModelReplica>,
    pub backup: Option<ModelBackup>,
    faults: u8,
}

impl ModelState {
    /// Returns a pipeline whose copies all have the first state.
    pub fn new(bounds: &SearchBounds) -> Self {
        let replica = bounds.has_replica.then(ModelReplica::default);
        let first = ModelMachine {
            journal: Some(ModelHistory::from_snapshot(0)),
            resumed: None,
            replica,
        };
        Self {
            now: 0,
            damage: NumberSet::default(),
            accepted: NumberSet::default(),
            behind_consent: NumberSet::default(),
            has_misdated_consent: false,
            lost_changes: NumberSet::default(),
            machines: [first, ModelMachine::default()],
            active: 0,
            is_capturing: true,
            replica,
            backup: bounds.has_backup.then(ModelBackup::new),
            faults: 0,
        }
    }

    /// Returns the damage in `state` that nobody has accepted.
    pub fn unaccepted_in(&self, state: StateNumber) -> NumberSet {
        let unaccepted = self.damage.without(self.accepted);
        unaccepted.intersect(NumberSet::up_to(state))
    }

    /// Returns the part of this state that matters to a command. Its machine becomes the first one.
    pub fn seen_in(&self, circumstances: Circumstances) -> Self {
        let machine = circumstances.machine;
        let renumber = |replica: ModelReplica| ModelReplica {
            capturer: usize::from(replica.capturer != machine),
            ..replica
        };
        let own = ModelMachine {
            replica: self.machines[machine].replica.map(renumber),
            ..self.machines[machine]
        };
        let (mut replica, mut backup) = (self.replica.map(renumber), self.backup);
        if !circumstances.reaches_replica {
            replica = replica.map(|_| ModelReplica::default());
        }
        if !circumstances.reaches_bucket {
            backup = backup.map(|_| ModelBackup::new());
        }
        Self {
            machines: [own, ModelMachine::default()],
            active: 0,
            is_capturing: self.is_capturing && self.active == machine,
            replica,
            backup,
            lost_changes: NumberSet::default(),
            faults: 0,
            ..*self
        }
    }

    /// Returns the journal that a process is writing.
    pub fn live_journal(&self) -> Option<ModelHistory> {
        let journal = self.machines[self.active].journal;
        journal.filter(|_| self.is_capturing)
    }

    pub fn possible_steps(&self, bounds: &SearchBounds, steps: &mut Vec<ModelStep>) {
        if self.now < bounds.changes {
            steps.extend([ModelStep::WriteGoodChange, ModelStep::WriteDamage]);
        }
        steps.push(ModelStep::Capture);

        let captured = self.live_journal().map(ModelHistory::last);
        let is_current = captured == Some(self.now);
        if captured.is_some() {
            steps.extend([ModelStep::Replicate, ModelStep::Ship]);
        }
        if is_current {
            steps.push(ModelStep::Resume);
        }
        if self.faults == bounds.faults {
            return;
        }

        let faults = [
            (ModelFault::SwitchMachine, true),
            (ModelFault::LoseStateDir, self.is_capturing),
            (ModelFault::LoseStream, self.is_capturing && !is_current),
            (ModelFault::ReplaceReplica, bounds.has_replica && is_current),
            (ModelFault::SnapshotOnDemand, bounds.has_backup),
            (ModelFault::SnapshotWithWrongClock, !bounds.has_replica),
        ];
        let possible = faults.into_iter().filter(|(_, is_possible)| *is_possible);
        steps.extend(possible.map(|(fault, _)| ModelStep::Fault(fault)));
    }

    pub fn take(&mut self, step: ModelStep) {
        match step {
            ModelStep::WriteGoodChange => self.now += 1,
            ModelStep::WriteDamage => {
                self.now += 1;
                self.damage.insert(self.now);
            }
            ModelStep::Capture => self.capture(),
            ModelStep::Replicate => self.replicate(),
            ModelStep::Ship => self.ship(),
            ModelStep::Resume => self.resume(),
            ModelStep::Fault(fault) => {
                self.faults += 1;
                self.suffer(fault);
            }
        }
    }

    fn suffer(&mut self, fault: ModelFault) {
        match fault {
            ModelFault::SwitchMachine => {
                self.active = 1 - self.active;
                self.is_capturing = false;
            }
            ModelFault::LoseStateDir => {
                self.machines[self.active] = ModelMachine::default();
                self.is_capturing = false;
            }
            ModelFault::LoseStream => {
                let captured = self.live_journal().unwrap().last();
                self.lost_changes
                    .extend(NumberSet::between(captured, self.now));
            }
            ModelFault::ReplaceReplica => self.write_replica(ModelReplica {
                applied: self.now,
                ..ModelReplica::default()
            }),
            ModelFault::SnapshotOnDemand => self.take_snapshot(ModelTime::during(self.now)),
            ModelFault::SnapshotWithWrongClock => {
                self.take_snapshot(ModelTime::during(self.now).on_wrong_clock());
            }
        }
    }

    /// A machine that has just started begins with a snapshot, as does one whose stream has a gap.
    fn capture(&mut self) {
        let journal = &mut self.machines[self.active].journal;
        let journal = journal.get_or_insert(ModelHistory::from_snapshot(self.now));
        let changes = NumberSet::between(journal.last(), self.now);
        if self.is_capturing && changes.intersect(self.lost_changes).is_empty() {
            journal.states.extend(changes);
            journal.followed.extend(changes);
        }
        journal.states.insert(self.now);
        self.is_capturing = true;
    }

    fn replicate(&mut self) {
        let (Some(mut replica), Some(journal)) = (self.replica, self.live_journal()) else {
            return;
        };

        let end = journal.last();
        while replica.hold.is_none() && replica.applied < end {
            let next = replica.applied + 1;
            let is_resync = self.lost_changes.contains(next);
            let target = if is_resync { end } else { next };
            let changes = NumberSet::between(replica.applied, target);
            if changes.intersect(self.damage).is_empty() {
                replica.applied = target;
            } else {
                replica.hold = Some(ModelHold {
                    before: (!is_resync).then(|| ModelTime::before_change(next)),
                    since: ModelTime::of_trip(end),
                    is_behind_gap: is_resync,
                });
            }
        }
        self.write_replica(replica);
    }

    fn write_replica(&mut self, replica: ModelReplica) {
        self.replica = Some(ModelReplica {
            capturer: self.active,
            ..replica
        });
        self.machines[self.active].replica = self.replica;
    }

    fn shipping_context(&self) -> ShippingContext {
        ShippingContext {
            damage: self.damage,
            resumed: self.machines[self.active].resumed,
            replica: self.replica.map(ModelReplica::report),
        }
    }

    fn ship(&mut self) {
        let (journal, context) = (self.live_journal().unwrap(), self.shipping_context());
        if let Some(backup) = &mut self.backup
            && backup.last() <= journal.last()
        {
            backup.ship(journal, &context);
        }
    }

    fn take_snapshot(&mut self, time: ModelTime) {
        let context = self.shipping_context();
        self.backup.as_mut().unwrap().add_snapshot(time, &context);
    }

    /// Accepts what the replica holds, or else the damage that only the backup reports.
    fn resume(&mut self) {
        if let Some(replica) = self.replica.filter(|replica| replica.hold.is_some()) {
            let held = NumberSet::between(replica.applied, self.now);
            self.accepted.extend(held.intersect(self.damage));
            if !self.backup.is_some_and(|backup| backup.is_in_replica) {
                self.behind_consent.extend(self.unaccepted_in(self.now));
            }
            self.write_replica(ModelReplica {
                applied: self.now,
                hold: None,
                consent: Some(ModelTime::of_consent(self.now)),
                ..replica
            });
            return;
        }

        let backup = self.backup;
        let own = backup.filter(|backup| backup.is_in_replica || self.replica.is_none());
        if let Some(hold) = own.and_then(|backup| backup.hold) {
            let shown = NumberSet::up_to(hold.since.state());
            self.accepted.extend(shown.intersect(self.damage));
            self.machines[self.active].resumed = Some(hold.since);
            self.has_misdated_consent |= hold.since.is_in_future();
            self.ship();
        }
    }
}
