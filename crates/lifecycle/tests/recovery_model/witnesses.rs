//! Runs a command in a state of the model. It answers each question as `src/recovery/gather.rs` does.

use driftless_lifecycle::recovery_point::{
    BackupAccess, BackupEvidence, Chosen, JournalEvidence, MachineMemory, Moment, MomentProof,
    NotChosen, Question, RecoveryCopy, RecoveryEvidence, RecoveryOverrides, RecoveryRefusal,
    RecoveryTarget, ReplicaEvidence, Succession, Successor, Wanted, Witness, choose,
};
use jiff::Timestamp;

use crate::history::{ModelHistory, ModelHold, ModelTime, StateNumber};
use crate::manifest::ModelBackup;
use crate::world::{Circumstances, ModelMachine, ModelReplica, ModelState};

pub const PROMOTION: RecoveryTarget = RecoveryTarget::Promotion { can_rewind: true };

/// A command, and the circumstances in which it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModelCommand {
    pub circumstances: Circumstances,
    pub has_identity: bool,
    pub wanted: Wanted,
    pub target: RecoveryTarget,
    pub overrides: RecoveryOverrides,
}

/// A choice, and the state that it really gives.
#[derive(Debug)]
pub struct RecoveredState {
    pub chosen: Chosen,
    pub state: StateNumber,
}

/// What one command can see of the world.
#[derive(Clone, Copy)]
pub struct CommandView<'a> {
    pub world: &'a ModelState,
    pub command: ModelCommand,
}

impl CommandView<'_> {
    pub fn machine(self) -> ModelMachine {
        self.world.machines[self.command.circumstances.machine]
    }

    pub fn replica(self) -> Option<ModelReplica> {
        self.world
            .replica
            .filter(|_| self.command.circumstances.reaches_replica)
    }

    pub fn backup(self) -> Option<ModelBackup> {
        self.world
            .backup
            .filter(|_| self.command.circumstances.reaches_bucket)
    }

    pub fn is_promotion(self) -> bool {
        self.command.target == PROMOTION
    }

    /// Returns the replica as the machine remembers it. `promote` reads the replica itself, and ignores that.
    pub fn remembered_replica(self) -> Option<ModelReplica> {
        self.machine().replica.filter(|_| !self.is_promotion())
    }

    /// Returns the replica whose position the command knows. A restore reads only its hold and its consent.
    pub fn known_replica(self) -> Option<ModelReplica> {
        if self.is_promotion() {
            return self.replica();
        }
        self.machine().replica
    }

    /// Returns what the brake finds in the journal after the time `passed`, without the damage that has a consent.
    pub fn journal_disasters(self, passed: Option<ModelTime>) -> impl Iterator<Item = ModelHold> {
        let report = self.known_replica().map(ModelReplica::report);
        let consent = report.as_ref().and_then(|report| report.consent);
        let passed = passed.max(self.machine().resumed).max(consent);

        let damage = self.world.damage;
        let journal = self.machine().journal.into_iter();
        journal
            .flat_map(move |journal| journal.disasters(damage))
            .filter(move |hold| Some(hold.since) > passed)
            .filter(move |hold| !report.as_ref().is_some_and(|one| one.covers(*hold, damage)))
    }

    pub fn run(self) -> Result<RecoveredState, Box<RecoveryRefusal>> {
        let command = self.command;
        let mut evidence = self.recall();
        loop {
            match choose(&evidence, command.wanted, command.target, command.overrides) {
                Ok(chosen) => {
                    let state = self.state_of(&chosen);
                    return Ok(RecoveredState { chosen, state });
                }
                Err(NotChosen::Refusal(refusal)) => return Err(refusal),
                Err(NotChosen::Need(question)) => self.answer(question, &mut evidence),
            }
        }
    }

    fn state_of(self, chosen: &Chosen) -> StateNumber {
        match chosen.from {
            RecoveryCopy::Replica => self.replica().unwrap().applied,
            RecoveryCopy::Journal => match chosen.at {
                Some(time) => ModelTime::from(time).state(),
                None => self.machine().journal.unwrap().last(),
            },
            RecoveryCopy::Backup => self.look_up_in_backup(chosen.moment).1.unwrap(),
        }
    }

    fn recall(self) -> RecoveryEvidence {
        let replica = self.remembered_replica().map(ModelReplica::report);
        let replica = replica.as_ref();
        RecoveryEvidence {
            cache: MachineMemory {
                resumed: self.machine().resumed.map(Into::into),
                replica_applied: replica.map(|replica| replica.applied.into()),
                replica_consent: replica.and_then(|replica| replica.consent).map(Into::into),
                replica_hold: replica.and_then(|replica| replica.hold).map(Into::into),
            },
            backup_access: match self.world.backup {
                None => BackupAccess::None,
                Some(_) if self.command.has_identity => BackupAccess::Unlocked,
                Some(_) => BackupAccess::Locked,
            },
            ..RecoveryEvidence::default()
        }
    }

    fn answer(self, question: Question, evidence: &mut RecoveryEvidence) {
        match question {
            Question::Replica => evidence.replica = self.ask_replica(),
            Question::Backup => evidence.backup = self.ask_backup(),
            Question::Journal => evidence.journal = self.scan_journal(evidence).into(),
            Question::JournalCluster => unreachable!("no witness of the model names a cluster"),
            Question::Succession => {
                evidence.succession = Witness::Known(Succession {
                    successor: self.find_successor(),
                    ..Succession::default()
                });
            }
            Question::Coverage(copy, moment) => {
                let proof = match copy {
                    RecoveryCopy::Journal => self.look_up_in_journal(moment),
                    RecoveryCopy::Backup => self.look_up_in_backup(moment).0,
                    RecoveryCopy::Replica => unreachable!("a replica has no history"),
                };
                evidence.coverage.record(copy, moment, proof);
            }
        }
    }

    fn ask_replica(self) -> Witness<ReplicaEvidence> {
        match self.replica().map(ModelReplica::report) {
            Some(report) => Witness::Known(ReplicaEvidence {
                hold: report.hold.map(Into::into),
                applied: self.is_promotion().then(|| report.applied.into()),
                consent: report.consent.map(Into::into),
                ..ReplicaEvidence::default()
            }),
            None if self.world.replica.is_some() => Witness::Unreadable,
            None => Witness::Absent,
        }
    }

    fn ask_backup(self) -> Witness<BackupEvidence> {
        match self.backup() {
            Some(backup) => Witness::Known(BackupEvidence {
                complete: Some(backup.complete.into()),
                accepted: backup.accepted.map(Into::into),
                hold: backup.hold.map(Into::into),
                is_in_replica: backup.is_in_replica,
                ..BackupEvidence::default()
            }),
            None if self.world.backup.is_some() => Witness::Unreadable,
            None => Witness::Absent,
        }
    }

    /// Like the program, it uses the manifest only if that was asked for first.
    fn scan_journal(self, evidence: &RecoveryEvidence) -> Option<JournalEvidence> {
        let journal = self.machine().journal?;
        let backup = evidence.backup.known().and(self.backup());
        let end = ModelTime::during(journal.last());
        let is_ahead = backup.is_some_and(|backup| backup.complete < end);

        let disasters = self.journal_disasters(backup.and_then(|backup| backup.accepted));
        Some(JournalEvidence {
            began: Some(ModelTime::during(journal.first()).into()),
            disasters: disasters.map(Into::into).collect(),
            ends_in_gap: false,
            last_unshipped: (is_ahead && !self.is_promotion()).then(|| end.into()),
        })
    }

    fn find_successor(self) -> Option<Successor> {
        let end = ModelTime::during(self.machine().journal?.last());
        let later = self.backup().map(|backup| backup.complete);
        let later = later.filter(|complete| *complete > end);

        let has_sites = self.command.target == RecoveryTarget::Site && self.world.replica.is_some();
        if !has_sites {
            let journal_end = Some(end.into());
            return later.map(|_| Successor::Unnamed { journal_end });
        }
        match self.replica() {
            Some(replica) if replica.capturer != self.command.circumstances.machine => {
                Some(Successor::Host(String::new()))
            }
            _ => later.map(|complete| Successor::Backup(complete.into())),
        }
    }

    fn look_up_in_journal(self, moment: Moment) -> MomentProof {
        let Some(journal) = self.machine().journal else {
            return MomentProof::Unreadable;
        };
        match moment.time().map(ModelTime::from) {
            Some(time) if !journal.proves(time) => missing(journal.last_time_before(time)),
            _ => MomentProof::Proven { snapshot: None },
        }
    }

    /// Returns the proof, and the state that the download has.
    fn look_up_in_backup(self, moment: Moment) -> (MomentProof, Option<StateNumber>) {
        let Some(backup) = self.backup() else {
            return (MomentProof::Unreadable, None);
        };
        let history = backup.history;
        let found = |state| {
            let snapshot = Some(ModelTime::during(snapshot_up_to(history, state)).into());
            (MomentProof::Proven { snapshot }, Some(state))
        };

        match (moment, moment.time().map(ModelTime::from)) {
            (Moment::End, _) => found(backup.last()),
            (Moment::Named(_), Some(time)) if history.proves(time) => found(time.state()),
            (Moment::Named(_), Some(time)) => (missing(history.last_time_before(time)), None),
            (Moment::BeforeDamage { .. }, Some(time)) if time.is_in_future() => found(time.state()),
            (
                Moment::BeforeDamage {
                    last_good_snapshot, ..
                },
                time,
            ) => {
                let limit = last_good_snapshot.map_or(0, |time| ModelTime::from(time).state());
                let end = history.end_of_series(snapshot_up_to(history, limit));
                match time {
                    Some(time) if time <= ModelTime::during(end) => found(time.state()),
                    Some(_) => (missing(Some(ModelTime::during(end))), Some(end)),
                    None => found(end),
                }
            }
            _ => unreachable!("the model has one timeline"),
        }
    }
}

/// Returns the last snapshot up to `state`. The backup has one of the first state.
fn snapshot_up_to(backup: ModelHistory, state: StateNumber) -> StateNumber {
    let mut snapshots = backup.snapshots().iter();
    snapshots.rfind(|snapshot| *snapshot <= state).unwrap()
}

fn missing(earlier: Option<ModelTime>) -> MomentProof {
    MomentProof::Missing {
        earlier: earlier.map(Timestamp::from),
        later: None,
    }
}
