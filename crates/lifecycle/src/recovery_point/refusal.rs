//! Why no state can be chosen, and what helps. Advice is data, so that tests can follow it.

use driftless_core::error::{Error, RemedyCommand};
use driftless_core::model::BrakeHold;
use jiff::Timestamp;

use super::evidence::{LaterTimeline, Moment, RecoveryCopy, Successor};
use crate::refusal::{AdvisedCommand, describe_late_time};

/// A refusal of [`super::choose`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryRefusal {
    /// What stands in the way.
    pub obstacle: RecoveryObstacle,
    /// What helps, the safest first.
    pub advice: Vec<RecoveryAdvice>,
}

/// What keeps a recovery from the wanted state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryObstacle {
    /// The history that would be restored cannot be searched for damage.
    Unreadable(RecoveryCopy),
    /// The history lacks this moment, or is damaged on the way there.
    Lacks(RecoveryCopy, Moment),
    /// This damage began before the journal did.
    DamageBeforeJournal(BrakeHold),
    /// Nothing says when this damage began.
    UndatedDamage(BrakeHold),
    /// No snapshot follows the journal's last gap.
    JournalEndsInGap,
    /// The journal ends without the cluster that the other copies have.
    OtherCluster,
    /// The journal lacks good changes just before the damage.
    JournalIsBlind {
        /// The time of its last state before the damage.
        since: Timestamp,
        /// The last time at which another witness has found the source intact.
        until: Timestamp,
    },
    /// The replica has good changes after this time, which the journal has in one transaction with the damage.
    ReplicaIsAhead(Timestamp),
    /// The wanted state is on a timeline that this machine has not captured.
    LaterTimeline(LaterTimeline),
    /// Another machine has captured later changes.
    Outrun(Successor),
    /// The primary has got an older dump.
    MayEndWithDump,
    /// The state of this time has that damage.
    AfterDamage(Timestamp, BrakeHold),
}

/// What leads on from a [`RecoveryRefusal`]. Unless it says otherwise, it is the same command with one more option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryAdvice {
    /// `--identity`.
    ReadBackup,
    /// `--at`, with a time that a history has.
    TakeEarlierTime(Timestamp),
    /// `--at end`.
    TakeEnd,
    /// `--exact`.
    TakeExactState,
    /// Promote the replica with the backup's first state, which has this time and a part of the damage.
    TakeFirstBackedUp(Timestamp),
    /// Promote the replica.
    FailOver,
    /// Another command of the life cycle.
    Run(AdvisedCommand),
    /// Look for a time in the history.
    FindTime,
    /// Look at the status.
    SeeStatus,
}

impl RecoveryRefusal {
    /// Returns the refusal to promote the state of `time`, which has the damage of `hold`.
    pub fn after_damage(time: Timestamp, hold: BrakeHold) -> Self {
        let commands = [
            AdvisedCommand::PromoteBeforeDamage(hold.before),
            AdvisedCommand::PromoteWithDamage(time),
        ];
        Self {
            obstacle: RecoveryObstacle::AfterDamage(time, hold),
            advice: commands.map(RecoveryAdvice::Run).into(),
        }
    }

    /// Returns the error for an operator. `failure` is what reading the history has reported, if that is the obstacle.
    /// `selector` follows each advised command, and is empty or begins with a space.
    pub fn to_error(&self, failure: Option<Error>, selector: &str) -> Error {
        let mut error = failure.unwrap_or_else(|| Error::config(self.obstacle.describe()));
        if let RecoveryObstacle::Lacks(RecoveryCopy::Journal, Moment::BeforeDamage { .. })
        | RecoveryObstacle::OtherCluster
        | RecoveryObstacle::JournalIsBlind { .. }
        | RecoveryObstacle::ReplicaIsAhead(_) = self.obstacle
        {
            error = error.during("choose a time before the damage");
        }

        for advice in &self.advice {
            let remedy = advice.to_remedy(selector);
            error = error.with_remedy(remedy.purpose, remedy.command);
        }
        error
    }
}

impl RecoveryObstacle {
    fn describe(&self) -> String {
        match self {
            Self::Unreadable(_) | Self::Lacks(..) => "no history has that state".to_owned(),
            Self::DamageBeforeJournal(hold) => {
                format!(
                    "cannot choose a time: before this journal began, {}",
                    hold.cause()
                )
            }
            Self::UndatedDamage(hold) => {
                format!(
                    "cannot choose a time: in a gap of the journal, {}",
                    hold.cause()
                )
            }
            Self::JournalEndsInGap => {
                "cannot restore the newest state: this journal has no snapshot since its last \
                gap: one is under way, or the source was wiped"
                    .to_owned()
            }
            Self::OtherCluster => {
                "the source lacks the cluster that its copies have, and may have lost it before \
                this journal began"
                    .to_owned()
            }
            Self::JournalIsBlind { since, until } => format!(
                "the cluster was intact until {until}, and this journal has no state between {since} and the damage"
            ),
            Self::ReplicaIsAhead(time) => format!(
                "the replica has changes after {time}, which this journal has only together with the damage"
            ),
            Self::LaterTimeline(LaterTimeline { number, host, .. }) => format!(
                "this machine has no journal of timeline {number}; restore on {}",
                host.as_deref()
                    .unwrap_or("the one that ran driftless since")
            ),
            Self::Outrun(Successor::Host(host)) => {
                format!(
                    "this journal has ended, and another machine has gone on; restore on {host}"
                )
            }
            Self::Outrun(Successor::Backup(until)) => format!(
                "this journal has ended, and the backup goes on until {until:.0}; restore on the machine that wrote it"
            ),
            Self::Outrun(Successor::Unnamed { .. }) => {
                "this journal has ended, and the cluster has gone on".to_owned()
            }
            Self::MayEndWithDump => "the journal may end with the primary's older dump".to_owned(),
            Self::AfterDamage(time, hold) => describe_late_time(*time, hold),
        }
    }
}

impl RecoveryAdvice {
    /// Returns the line for an operator. See [`RecoveryRefusal::to_error`] for `selector`.
    pub fn to_remedy(self, selector: &str) -> RemedyCommand {
        match self {
            Self::ReadBackup => RemedyCommand::new("To read the backup, add", "--identity FILE"),
            Self::TakeEarlierTime(time) => {
                RemedyCommand::new("For the last state before it, add", format!("--at {time}"))
            }
            Self::TakeEnd => RemedyCommand::new("For the damaged state, add", "--at end"),
            Self::TakeExactState => {
                RemedyCommand::new("To do without later locks and keys, add", "--exact")
            }
            Self::TakeFirstBackedUp(time) => RemedyCommand::new(
                "Undo all that came after the backup's first state",
                format!(
                    "{} --identity FILE{selector}",
                    AdvisedCommand::PromoteWithDamage(time)
                ),
            ),
            Self::FailOver => {
                let command = AdvisedCommand::PromoteBeforeDamage(None);
                RemedyCommand::new("Fail over", format!("{command}{selector}"))
            }
            Self::Run(command) => {
                RemedyCommand::new(command.purpose(), format!("{command}{selector}"))
            }
            Self::FindTime => RemedyCommand::new("Find a time for `--at`", "driftless history"),
            Self::SeeStatus => RemedyCommand::new("See which", "driftless status"),
        }
    }
}
