//! What the replica, the journal, the backup, the source and this machine know about a recovery.

use driftless_core::model::BrakeHold;
use jiff::Timestamp;

/// What one witness has said.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Witness<T> {
    /// It has answered.
    Known(T),
    /// It does not exist, or has nothing to say.
    Absent,
    /// It exists, but is unreachable or damaged. It neither shows damage nor rules any out.
    Unreadable,
    /// Nobody has asked it yet.
    #[default]
    NotAsked,
}

impl<T> Witness<T> {
    /// Returns its answer, if it has given one.
    pub fn known(&self) -> Option<&T> {
        match self {
            Self::Known(answer) => Some(answer),
            Self::Absent | Self::Unreadable | Self::NotAsked => None,
        }
    }

    /// Like [`Witness::known`], but returns `question` if it has not been asked.
    pub(super) fn require(&self, question: Question) -> Result<Option<&T>, Question> {
        if matches!(self, Self::NotAsked) {
            return Err(question);
        }
        Ok(self.known())
    }
}

impl<T> From<Option<T>> for Witness<T> {
    fn from(answer: Option<T>) -> Self {
        answer.map_or(Self::Absent, Self::Known)
    }
}

/// What a choice needs to know next. Each is answered in one field of [`RecoveryEvidence`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Question {
    /// [`RecoveryEvidence::replica`].
    Replica,
    /// [`RecoveryEvidence::journal`].
    Journal,
    /// [`RecoveryEvidence::backup`].
    Backup,
    /// [`RecoveryEvidence::journal_cluster`].
    JournalCluster,
    /// [`RecoveryEvidence::succession`].
    Succession,
    /// [`RecoveryEvidence::coverage`].
    Coverage(RecoveryCopy, Moment),
}

/// A place that holds a state of the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RecoveryCopy {
    /// The other site, which has one state.
    Replica,
    /// The history on this machine.
    Journal,
    /// The history in the bucket.
    Backup,
}

/// Whether a command can read the backup. Its manifests need no identity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BackupAccess {
    /// The pipeline has no backup.
    #[default]
    None,
    /// The operator has given no identity.
    Locked,
    /// The operator has given an identity, and so has asked for the backup.
    Unlocked,
}

/// Everything that a choice depends on. All of it is about one timeline.
#[derive(Clone, Debug, Default)]
pub struct RecoveryEvidence {
    /// What `state_dir` remembers.
    pub cache: MachineMemory,
    /// The records at the replica.
    pub replica: Witness<ReplicaEvidence>,
    /// What the brake finds in this machine's journal.
    pub journal: Witness<JournalEvidence>,
    /// The backup's newest manifest.
    pub backup: Witness<BackupEvidence>,
    /// Damage that the primary itself shows: it lacks much of the other site, or has lost the record of its promotion.
    pub source: Witness<BrakeHold>,
    /// The id of the cluster at the end of the journal. Absent if no auth server could start on that state.
    pub journal_cluster: Witness<String>,
    /// Whether the cluster has gone on without this machine's journal.
    pub succession: Witness<Succession>,
    /// Which moments the histories have.
    pub coverage: Coverage,
    /// Whether the backup can be read.
    pub backup_access: BackupAccess,
}

/// What this machine remembers. It may be out of date.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MachineMemory {
    /// An operator has accepted all changes up to this time, for damage that no replica held.
    pub resumed: Option<Timestamp>,
    /// The replica had all changes up to this time. That alone is no consent, because a first copy passes no brake.
    pub replica_applied: Option<Timestamp>,
    /// When the replica last caught up with changes that an operator had accepted.
    pub replica_consent: Option<Timestamp>,
    /// The replica's hold, as it was last seen.
    pub replica_hold: Option<BrakeHold>,
}

/// What the replica says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaEvidence {
    /// Its hold, whether or not that is accepted.
    pub hold: Option<BrakeHold>,
    /// See [`MachineMemory::replica_applied`].
    pub applied: Option<Timestamp>,
    /// See [`MachineMemory::replica_consent`].
    pub consent: Option<Timestamp>,
    /// The id of its cluster, if that must be the source's.
    pub cluster: Option<String>,
    /// Whether it has stopped within a backlog that the journal has as one transaction.
    pub is_within_backlog: bool,
}

/// What the journal shows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JournalEvidence {
    /// When its first snapshot was complete.
    pub began: Option<Timestamp>,
    /// Its disasters in their order, without those that the replica's consent covers.
    pub disasters: Vec<BrakeHold>,
    /// Whether no snapshot follows its last gap. That of a wiped source never does.
    pub ends_in_gap: bool,
    /// Its last change other than a heartbeat, if that is later than the end of the backup.
    pub last_unshipped: Option<Timestamp>,
}

/// What the backup's manifest says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupEvidence {
    /// It has every change up to this time.
    pub complete: Option<Timestamp>,
    /// All changes up to this time have passed a brake, or were accepted.
    pub accepted: Option<Timestamp>,
    /// The damage that its writer has found.
    pub hold: Option<BrakeHold>,
    /// Whether that damage has reached the replica without a hold.
    pub is_in_replica: bool,
    /// The id of its cluster.
    pub cluster: Option<String>,
    /// Set if the backup lacks the current timeline, and a rewind has abandoned its changes after this time.
    pub abandoned_after: Option<Timestamp>,
}

/// What has followed this machine's journal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Succession {
    /// The current timeline, if the journal is of an earlier one.
    pub later_timeline: Option<LaterTimeline>,
    /// Who has captured changes that no journal of this machine has.
    pub successor: Option<Successor>,
    /// Whether the primary has got an older dump, with which the journal may end.
    pub may_end_with_dump: bool,
}

/// A timeline of which this machine has no journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaterTimeline {
    /// Its number.
    pub number: u64,
    /// When it began.
    pub began: Timestamp,
    /// The machine that has captured it, if a site says so.
    pub host: Option<String>,
}

/// The sign that another machine has later changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Successor {
    /// A site names that machine.
    Host(String),
    /// The backup goes on until this time.
    Backup(Timestamp),
    /// Nothing names it.
    Unnamed {
        /// The last time that this machine's journal proves.
        journal_end: Option<Timestamp>,
    },
}

/// A place in a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// The time that an operator has named. The history must know the state at that time.
    Named(Timestamp),
    /// The place just before a disaster, which is known even if the time of the change is not.
    BeforeDamage {
        /// `None` if the damage is somewhere after the end of a series of the backup.
        at: Option<Timestamp>,
        /// A snapshot after this time may have the damage.
        last_good_snapshot: Option<Timestamp>,
    },
    /// The time to which a later timeline has gone back.
    Fork(Timestamp),
    /// The newest state.
    End,
}

impl Moment {
    /// Returns the place before damage that began just after `time`.
    pub fn before_damage_at(time: Timestamp) -> Self {
        Self::BeforeDamage {
            at: Some(time),
            last_good_snapshot: Some(time),
        }
    }

    /// Returns its time, if it has one.
    pub fn time(self) -> Option<Timestamp> {
        match self {
            Self::Named(time) | Self::Fork(time) => Some(time),
            Self::BeforeDamage { at, .. } => at,
            Self::End => None,
        }
    }
}

/// Whether a history has a moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MomentProof {
    /// It has.
    Proven {
        /// The time of the snapshot from which a backup restores it.
        snapshot: Option<Timestamp>,
    },
    /// The moment lies before its beginning, in a gap, in a backlog, or after its end.
    Missing {
        /// The last time before that it has.
        earlier: Option<Timestamp>,
        /// Its beginning, if the moment lies before that.
        later: Option<Timestamp>,
    },
    /// It does not exist, is unreachable, or is damaged on the way there.
    Unreadable,
}

/// The moments that were looked up in the histories. To look one up in a backup means to download it.
#[derive(Clone, Debug, Default)]
pub struct Coverage(Vec<(RecoveryCopy, Moment, MomentProof)>);

impl Coverage {
    /// Records the answer to a [`Question::Coverage`]. It replaces an earlier one.
    pub fn record(&mut self, copy: RecoveryCopy, moment: Moment, proof: MomentProof) {
        self.0.push((copy, moment, proof));
    }

    pub(super) fn require(
        &self,
        copy: RecoveryCopy,
        moment: Moment,
    ) -> Result<MomentProof, Question> {
        let mut answers = self.0.iter();
        let answer = answers.rfind(|(of, at, _)| (*of, *at) == (copy, moment));
        answer
            .map(|(.., proof)| *proof)
            .ok_or(Question::Coverage(copy, moment))
    }
}
