//! What the copies have in a disaster. A scene answers each question as `src/recovery/gather.rs` does.

use driftless_core::model::{BrakeHold, DetectedDamage};
use driftless_lifecycle::recovery_point::{
    BackupAccess, BackupEvidence, JournalEvidence, MachineMemory, Moment, MomentProof, NotChosen,
    Question, RecoveryCopy, RecoveryEvidence, ReplicaEvidence, Succession, Successor, Witness,
    choose,
};
use jiff::Timestamp;

use crate::command::TestCommand;
use crate::outcome::Outcome;

/// What a clock that is 30 days ahead shows at second 0.
pub const FUTURE: i64 = 30 * 24 * 3600;

pub fn second(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

/// Returns the hold of a witness that has found the source intact at `before`, and purged at `since`.
pub fn purge(before: i64, since: i64) -> BrakeHold {
    let damage = DetectedDamage::Deletions {
        class: "users".to_owned(),
        deleted: 12,
        of: 12,
    };
    BrakeHold {
        before: Some(second(before)),
        ..BrakeHold::new(damage, second(since))
    }
}

/// Returns the hold of a replica that has found a purge in a resync.
pub fn purge_in_gap(since: i64) -> BrakeHold {
    BrakeHold {
        before: None,
        gap_in: Some(1),
        ..purge(0, since)
    }
}

/// The first and the last second of a series: a snapshot, and the changes that follow it.
pub type Series = (i64, i64);

#[derive(Clone, Debug)]
pub struct Scene {
    /// What each witness says if it is asked.
    pub answers: RecoveryEvidence,
    /// Empty if the history cannot be read.
    journal_series: Vec<Series>,
    backup_series: Vec<Series>,
}

/// Returns a new machine, without any copy.
pub fn scene() -> Scene {
    Scene {
        answers: RecoveryEvidence {
            replica: Witness::Absent,
            journal: Witness::Absent,
            backup: Witness::Absent,
            journal_cluster: Witness::Known("ours".to_owned()),
            succession: Witness::Known(Succession::default()),
            ..RecoveryEvidence::default()
        },
        journal_series: Vec::new(),
        backup_series: Vec::new(),
    }
}

fn known_mut<T>(witness: &mut Witness<T>) -> &mut T {
    let Witness::Known(answer) = witness else {
        panic!("the scene does not have that witness yet");
    };
    answer
}

/// The builder.
impl Scene {
    pub fn with(mut self, edit: impl FnOnce(&mut RecoveryEvidence)) -> Self {
        edit(&mut self.answers);
        self
    }

    /// Adds a series to this machine's journal.
    pub fn journal(mut self, first: i64, last: i64) -> Self {
        if self.journal_series.is_empty() {
            self.answers.journal = Witness::Known(JournalEvidence {
                began: Some(second(first)),
                ..JournalEvidence::default()
            });
        }
        self.journal_series.push((first, last));
        self
    }

    pub fn journal_says(self, edit: impl FnOnce(&mut JournalEvidence)) -> Self {
        self.with(|all| edit(known_mut(&mut all.journal)))
    }

    pub fn journal_shows(self, hold: BrakeHold) -> Self {
        self.journal_says(|journal| journal.disasters.push(hold))
    }

    /// Adds a series to the end of the backup's chain.
    pub fn backup(mut self, first: i64, last: i64) -> Self {
        self.backup_series.push((first, last));
        self.answers.backup = Witness::Known(BackupEvidence {
            complete: Some(second(last)),
            accepted: Some(second(last)),
            cluster: Some("ours".to_owned()),
            ..BackupEvidence::default()
        });
        self
    }

    pub fn backup_says(self, edit: impl FnOnce(&mut BackupEvidence)) -> Self {
        self.with(|all| edit(known_mut(&mut all.backup)))
    }

    pub fn backup_accepted(self, time: i64) -> Self {
        self.backup_says(|backup| backup.accepted = Some(second(time)))
    }

    pub fn backup_holds(self, hold: BrakeHold) -> Self {
        self.backup_says(|backup| {
            backup.accepted = backup.accepted.min(hold.before);
            backup.hold = Some(hold);
        })
    }

    /// The manifest says that its damage has reached the replica without a hold.
    pub fn damage_is_in_replica(self) -> Self {
        self.backup_says(|backup| backup.is_in_replica = true)
    }

    pub fn bucket_is_unreachable(mut self) -> Self {
        self.backup_series.clear();
        self.with(|all| all.backup = Witness::Unreadable)
    }

    /// Adds a replica that another machine has brought up to the time `applied`.
    pub fn replica_of_other_machine(self, applied: i64) -> Self {
        self.with(|all| {
            all.replica = Witness::Known(ReplicaEvidence {
                applied: Some(second(applied)),
                cluster: Some("ours".to_owned()),
                ..ReplicaEvidence::default()
            });
        })
    }

    /// Adds a replica that this machine has brought up to the time `applied`.
    pub fn replica(self, applied: i64) -> Self {
        self.replica_of_other_machine(applied)
            .with(|all| all.cache.replica_applied = Some(second(applied)))
    }

    pub fn replica_says(self, edit: impl FnOnce(&mut ReplicaEvidence)) -> Self {
        self.with(|all| edit(known_mut(&mut all.replica)))
    }

    pub fn replica_holds(self, hold: BrakeHold) -> Self {
        self.replica_says(|replica| replica.hold = Some(hold))
    }

    pub fn replica_consent(self, time: i64) -> Self {
        self.replica_says(|replica| replica.consent = Some(second(time)))
    }

    pub fn replica_is_lost(self) -> Self {
        self.with(|all| all.replica = Witness::Unreadable)
    }

    /// This machine remembers that the replica had `hold`.
    pub fn remembers(self, hold: BrakeHold) -> Self {
        self.with(|all| all.cache.replica_hold = Some(hold))
    }

    pub fn resumed(self, time: i64) -> Self {
        self.with(|all| all.cache.resumed = Some(second(time)))
    }

    pub fn succession_says(self, edit: impl FnOnce(&mut Succession)) -> Self {
        self.with(|all| edit(known_mut(&mut all.succession)))
    }

    pub fn superseded_by(self, successor: Successor) -> Self {
        self.succession_says(|succession| succession.successor = Some(successor))
    }
}

/// The answers.
impl Scene {
    /// Returns the result of `command`, and the questions that it has asked.
    pub fn run(&self, command: TestCommand) -> (Outcome, Vec<Question>) {
        self.run_after(&[], command)
    }

    /// The same, if some questions were answered `unasked`.
    pub fn run_after(
        &self,
        unasked: &[Question],
        command: TestCommand,
    ) -> (Outcome, Vec<Question>) {
        let mut evidence = self.recall(command);
        for question in unasked {
            self.answer(*question, command, &mut evidence);
        }

        let mut asked = Vec::new();
        loop {
            match choose(&evidence, command.wanted, command.target, command.overrides) {
                Ok(chosen) => return (Ok(chosen), asked),
                Err(NotChosen::Refusal(refusal)) => return (Err(refusal), asked),
                Err(NotChosen::Need(question)) => {
                    let is_repeated = asked.contains(&question) || unasked.contains(&question);
                    assert!(!is_repeated, "{question:?} is asked twice");
                    asked.push(question);
                    self.answer(question, command, &mut evidence);
                }
            }
        }
    }

    fn recall(&self, command: TestCommand) -> RecoveryEvidence {
        let mut cache = self.answers.cache.clone();
        if command.is_promotion() {
            // A promotion reads the replica itself.
            cache = MachineMemory {
                resumed: cache.resumed,
                ..MachineMemory::default()
            };
        }
        let backup_access = match self.answers.backup {
            Witness::Absent => BackupAccess::None,
            _ if command.has_identity => BackupAccess::Unlocked,
            _ => BackupAccess::Locked,
        };
        RecoveryEvidence {
            cache,
            backup_access,
            ..RecoveryEvidence::default()
        }
    }

    fn answer(&self, question: Question, command: TestCommand, evidence: &mut RecoveryEvidence) {
        let all = &self.answers;
        match question {
            Question::Replica => {
                evidence.replica = all.replica.clone();
                if let Witness::Known(replica) = &mut evidence.replica
                    && !command.is_promotion()
                {
                    replica.applied = None;
                }
            }
            Question::Journal => evidence.journal = all.journal.clone(),
            Question::Backup => evidence.backup = all.backup.clone(),
            Question::JournalCluster => evidence.journal_cluster = all.journal_cluster.clone(),
            Question::Succession => evidence.succession = all.succession.clone(),
            Question::Coverage(copy, moment) => {
                let proof = self.look_up(copy, moment);
                evidence.coverage.record(copy, moment, proof);
            }
        }
    }

    pub fn look_up(&self, copy: RecoveryCopy, moment: Moment) -> MomentProof {
        let mut all = match copy {
            RecoveryCopy::Journal => self.journal_series.clone(),
            RecoveryCopy::Backup => self.backup_series.clone(),
            RecoveryCopy::Replica => panic!("a replica has no history"),
        };
        let Some(&(beginning, _)) = all.first() else {
            return MomentProof::Unreadable;
        };
        if let Moment::BeforeDamage {
            last_good_snapshot: Some(limit),
            ..
        } = moment
            && copy == RecoveryCopy::Backup
        {
            all.retain(|(first, _)| second(*first) <= limit);
        }

        let time = moment.time().map(Timestamp::as_second);
        let has_time = |&&(first, last): &&Series| time.is_none_or(|t| (first..=last).contains(&t));
        let is_backup = copy == RecoveryCopy::Backup;
        if let Some(&(first, _)) = all.iter().rfind(has_time) {
            let snapshot = is_backup.then(|| second(first));
            return MomentProof::Proven { snapshot };
        }

        let ends = all.iter().map(|(_, last)| *last);
        MomentProof::Missing {
            earlier: ends.filter(|last| Some(*last) < time).max().map(second),
            later: (is_backup && Some(beginning) > time).then(|| second(beginning)),
        }
    }
}
