//! Chooses the copy and the time for a restore or a promotion.
//!
//! Invariants:
//! - Unless the operator names a time or accepts the damage, the chosen state has no disaster that any witness reports.
//! - If another copy is known to have a later good state, the result says so.

use driftless_core::model::{BrakeHold, DetectedDamage};
use jiff::Timestamp;

use super::damage::{DatedDisaster, is_before_journal, onset_of};
use super::evidence::{
    BackupAccess, Moment, MomentProof, Question, RecoveryCopy, RecoveryEvidence, Successor, Witness,
};
use super::newer_copy::NewerCopy;
use super::refusal::{RecoveryAdvice, RecoveryObstacle, RecoveryRefusal};
use crate::refusal::AdvisedCommand;

/// The state that an operator asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Wanted {
    /// The newest one before any disaster that nobody has accepted.
    LastGood,
    /// That of this time.
    At(Timestamp),
    /// That of a position in the journal. The reader of the journal checks it.
    Position,
    /// The newest one, with all damage.
    End,
}

/// What is done with the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RecoveryTarget {
    /// A history is written into a site of the cluster, which becomes the primary.
    Site,
    /// A history is written elsewhere.
    Copy {
        /// Whether auth servers may start there, so that an earlier state must keep the later locks and keys.
        is_cluster: bool,
    },
    /// The replica becomes the primary.
    Promotion {
        /// Whether it can be given an earlier state.
        can_rewind: bool,
    },
}

/// The options that override a refusal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RecoveryOverrides {
    /// `promote --accept-held`.
    pub accept_damage: bool,
    /// `--exact`: an earlier state needs nothing from later.
    pub exact: bool,
}

/// The state that a recovery takes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chosen {
    /// The copy that has it.
    pub from: RecoveryCopy,
    /// The moment that was looked up in that copy.
    pub moment: Moment,
    /// Its time; `None` for the end of the copy. It is earlier than `moment` if the copy ends before that.
    pub at: Option<Timestamp>,
    /// The disaster that follows it. Its `before` is the last good time.
    pub left_out: Option<BrakeHold>,
    /// What the state may lack, or may wrongly have.
    pub at_risk: Option<RecoveryRisk>,
}

/// A weakness of a chosen state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryRisk {
    /// This copy has good changes up to this later time.
    NewerCopy(RecoveryCopy, Timestamp),
    /// No history has the moment before the damage, so the replica keeps what reached it before the brake tripped.
    NotRewound(Option<RecoveryAdvice>),
    /// No brake has passed this state, so it must be compared with the replica.
    Unjudged,
}

impl From<NewerCopy> for RecoveryRisk {
    fn from((copy, until): NewerCopy) -> Self {
        Self::NewerCopy(copy, until)
    }
}

/// Why [`choose`] has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotChosen {
    /// The evidence must answer this first.
    Need(Question),
    /// No state fits.
    Refusal(Box<RecoveryRefusal>),
}

impl From<Question> for NotChosen {
    fn from(question: Question) -> Self {
        Self::Need(question)
    }
}

type ChoiceResult<T = Chosen> = Result<T, NotChosen>;

/// Returns the state that `target` gets.
///
/// # Errors
/// The next question, or the refusal.
pub fn choose(
    evidence: &RecoveryEvidence,
    wanted: Wanted,
    target: RecoveryTarget,
    overrides: RecoveryOverrides,
) -> Result<Chosen, NotChosen> {
    let choice = RecoveryChoice {
        evidence,
        wanted,
        target,
        overrides,
    };
    match target {
        RecoveryTarget::Site | RecoveryTarget::Copy { .. } => choice.choose_for_restore(),
        RecoveryTarget::Promotion { can_rewind } => choice.choose_for_promotion(can_rewind),
    }
}

impl Chosen {
    fn new(from: RecoveryCopy, moment: Moment) -> Self {
        Self {
            from,
            moment,
            at: moment.time(),
            left_out: None,
            at_risk: None,
        }
    }
}

struct RecoveryChoice<'a> {
    evidence: &'a RecoveryEvidence,
    wanted: Wanted,
    target: RecoveryTarget,
    overrides: RecoveryOverrides,
}

/// What both commands share.
impl RecoveryChoice<'_> {
    /// Returns the histories that can be read. An operator who gives an identity has asked for the backup.
    fn histories(&self) -> &'static [RecoveryCopy] {
        match self.evidence.backup_access {
            BackupAccess::Unlocked => &[RecoveryCopy::Backup, RecoveryCopy::Journal],
            BackupAccess::Locked | BackupAccess::None => &[RecoveryCopy::Journal],
        }
    }

    fn proof(&self, copy: RecoveryCopy, moment: Moment) -> Result<MomentProof, Question> {
        self.evidence.coverage.require(copy, moment)
    }

    fn has(&self, copy: RecoveryCopy, moment: Moment) -> Result<bool, Question> {
        let proof = self.proof(copy, moment)?;
        Ok(matches!(proof, MomentProof::Proven { .. }))
    }

    /// Returns the first history that has `moment`.
    fn find_history_with(&self, moment: Moment) -> Result<Option<Chosen>, Question> {
        for &copy in self.histories() {
            if self.has(copy, moment)? {
                return Ok(Some(Chosen::new(copy, moment)));
            }
        }
        Ok(None)
    }

    /// Returns the last time before `moment` that any history has.
    fn find_earlier_time(&self, moment: Moment) -> Result<Option<Timestamp>, Question> {
        let mut latest = None;
        for &copy in self.histories() {
            if let MomentProof::Missing { earlier, .. } = self.proof(copy, moment)? {
                latest = latest.max(earlier);
            }
        }
        Ok(latest)
    }

    /// Returns the state at the `time` that the operator has named.
    fn choose_named(&self, time: Timestamp) -> ChoiceResult {
        let moment = Moment::Named(time);
        if let Some(chosen) = self.find_history_with(moment)? {
            return Ok(chosen);
        }

        // A later time may have the damage that the operator wants to get rid of, so it is never advised.
        let earlier = self.find_earlier_time(moment)?;
        let obstacle = RecoveryObstacle::Lacks(self.histories()[0], moment);
        let advice = earlier.map(RecoveryAdvice::TakeEarlierTime);
        Err(self.refuse(obstacle, advice))
    }

    /// Advises the backup before all other `advice`, if only its identity is missing.
    fn refuse(
        &self,
        obstacle: RecoveryObstacle,
        advice: impl IntoIterator<Item = RecoveryAdvice>,
    ) -> NotChosen {
        let is_locked = self.evidence.backup_access == BackupAccess::Locked;
        let backup = is_locked.then_some(RecoveryAdvice::ReadBackup);
        NotChosen::Refusal(Box::new(RecoveryRefusal {
            obstacle,
            advice: backup.into_iter().chain(advice).collect(),
        }))
    }
}

/// `restore`.
impl RecoveryChoice<'_> {
    fn choose_for_restore(&self) -> ChoiceResult {
        let preferred = self.histories()[0];
        let chosen = match (self.wanted, preferred) {
            (Wanted::At(time), _) => self.choose_named(time)?,
            (Wanted::End | Wanted::Position, _) => self.choose_end_of(preferred)?,
            (Wanted::LastGood, RecoveryCopy::Backup) => self.choose_last_good_of_backup()?,
            (Wanted::LastGood, _) => self.choose_last_good_of_journal()?,
        };

        if chosen.from == RecoveryCopy::Journal {
            self.refuse_outrun_journal(chosen.at)?;
        }
        Ok(chosen)
    }

    fn choose_end_of(&self, copy: RecoveryCopy) -> ChoiceResult {
        if !self.has(copy, Moment::End)? {
            return Err(self.refuse(RecoveryObstacle::Lacks(copy, Moment::End), []));
        }
        Ok(Chosen::new(copy, Moment::End))
    }

    fn choose_last_good_of_journal(&self) -> ChoiceResult {
        let evidence = self.evidence;
        let end = self.choose_end_of(RecoveryCopy::Journal)?;
        // It is searched before the manifest is read, in which a wrong clock may have accepted changes of the future.
        let Some(journal) = evidence.journal.require(Question::Journal)? else {
            return Err(self.refuse(RecoveryObstacle::Unreadable(RecoveryCopy::Journal), []));
        };

        // A journal that shows no damage may have begun with it, or have ended before it.
        evidence.replica.require(Question::Replica)?;
        evidence.backup.require(Question::Backup)?;

        let earlier = evidence.reported_disasters();
        let earlier = earlier.filter(|hold| is_before_journal(hold, journal));
        if let Some(hold) = earlier.min_by_key(|hold| onset_of(hold)) {
            let can_fail_over = evidence.replica_disaster().is_some();
            let obstacle = RecoveryObstacle::DamageBeforeJournal(hold.clone());
            return Err(self.refuse_journal(obstacle, can_fail_over));
        }

        if let Some(disaster) = evidence.first_disaster()? {
            return self.choose_in_journal_before(disaster);
        }
        if journal.ends_in_gap {
            let advice = RecoveryAdvice::SeeStatus;
            return Err(self.refuse(RecoveryObstacle::JournalEndsInGap, [advice]));
        }
        // No copy has confirmed the state with which this journal began.
        if journal.began > evidence.passed_until() {
            self.refuse_other_cluster()?;
        }
        Ok(end)
    }

    fn choose_in_journal_before(&self, disaster: DatedDisaster) -> ChoiceResult {
        let evidence = self.evidence;
        let Some(good) = disaster.hold.before else {
            let obstacle = RecoveryObstacle::UndatedDamage(disaster.hold);
            let fail_over = evidence
                .replica_disaster()
                .map(|_| RecoveryAdvice::FailOver);
            let advice = fail_over.into_iter().chain([RecoveryAdvice::FindTime]);
            return Err(self.refuse(obstacle, advice));
        };

        let moment = Moment::before_damage_at(good);
        let replica = evidence.replica.known();
        let is_replica_ahead = replica.is_some_and(|replica| replica.is_within_backlog);
        let obstacle = if let Some(since) = disaster.journal_blind_since {
            RecoveryObstacle::JournalIsBlind { since, until: good }
        } else if !self.has(RecoveryCopy::Journal, moment)? {
            RecoveryObstacle::Lacks(RecoveryCopy::Journal, moment)
        } else if is_replica_ahead {
            RecoveryObstacle::ReplicaIsAhead(good)
        } else {
            let newer = evidence.find_newer_than_journal(&disaster.hold)?;
            return Ok(Chosen {
                left_out: Some(disaster.hold),
                at_risk: newer.map(RecoveryRisk::from),
                ..Chosen::new(RecoveryCopy::Journal, moment)
            });
        };

        let can_fail_over = is_replica_ahead || evidence.replica_disaster().is_some();
        Err(self.refuse_journal(obstacle, can_fail_over))
    }

    /// Fails if the journal ends without the cluster that the replica or the backup has. No hold shows that, because
    /// neither takes anything from a source that was wiped or installed anew.
    fn refuse_other_cluster(&self) -> ChoiceResult<()> {
        let evidence = self.evidence;
        let of_replica = evidence
            .replica
            .known()
            .and_then(|one| one.cluster.as_ref());
        let of_backup = evidence.backup.known().and_then(|one| one.cluster.as_ref());
        if of_replica.or(of_backup).is_none() {
            return Ok(());
        }

        let is_same = match &evidence.journal_cluster {
            Witness::NotAsked => return Err(Question::JournalCluster.into()),
            // The restore itself says what is wrong with the journal.
            Witness::Unreadable => true,
            Witness::Absent => false,
            Witness::Known(cluster) => [of_replica, of_backup].contains(&Some(cluster)),
        };
        if is_same {
            return Ok(());
        }
        Err(self.refuse_journal(RecoveryObstacle::OtherCluster, of_replica.is_some()))
    }

    fn refuse_journal(&self, obstacle: RecoveryObstacle, can_fail_over: bool) -> NotChosen {
        let fail_over = can_fail_over.then_some(RecoveryAdvice::FailOver);
        let taking_end = Self {
            wanted: Wanted::End,
            ..*self
        };
        let take_end = match taking_end.refuse_outrun_journal(None) {
            Ok(()) => Some(RecoveryAdvice::TakeEnd),
            Err(NotChosen::Refusal(outrun)) if can_fail_over || !outrun.advice.is_empty() => None,
            // Either a question, or a refusal that names the machine on which to restore.
            Err(other) => return other,
        };
        self.refuse(obstacle, fail_over.into_iter().chain(take_end))
    }

    /// Fails if the state `at` depends on changes that only another machine has captured: as the newest state, or for
    /// the locks and keys that an earlier one keeps from later.
    fn refuse_outrun_journal(&self, at: Option<Timestamp>) -> ChoiceResult<()> {
        let is_earlier = at.is_some() || self.wanted == Wanted::Position;
        let is_site = self.target == RecoveryTarget::Site;
        let needs_later_changes = if is_earlier {
            !self.overrides.exact && self.target != RecoveryTarget::Copy { is_cluster: false }
        } else {
            is_site || self.wanted == Wanted::LastGood
        };
        if !(needs_later_changes || is_site) {
            return Ok(());
        }
        let Some(succession) = self.evidence.succession.require(Question::Succession)? else {
            return Ok(());
        };

        if let Some(timeline) = &succession.later_timeline
            && at.is_none_or(|at| at >= timeline.began)
        {
            return Err(self.refuse(RecoveryObstacle::LaterTimeline(timeline.clone()), []));
        }
        if needs_later_changes && let Some(successor) = &succession.successor {
            let advice = match successor {
                _ if is_earlier => Some(RecoveryAdvice::TakeExactState),
                Successor::Unnamed { journal_end } => {
                    journal_end.map(RecoveryAdvice::TakeEarlierTime)
                }
                Successor::Host(_) | Successor::Backup(_) => None,
            };
            return Err(self.refuse(RecoveryObstacle::Outrun(successor.clone()), advice));
        }
        if succession.may_end_with_dump && !is_earlier {
            let advice = RecoveryAdvice::FindTime;
            return Err(self.refuse(RecoveryObstacle::MayEndWithDump, [advice]));
        }
        Ok(())
    }

    fn choose_last_good_of_backup(&self) -> ChoiceResult {
        let evidence = self.evidence;
        let Some(backup) = evidence.backup.require(Question::Backup)? else {
            return Err(self.refuse(RecoveryObstacle::Unreadable(RecoveryCopy::Backup), []));
        };
        if let Some(fork) = backup.abandoned_after {
            return self.choose_in_backup_up_to(Moment::Fork(fork));
        }

        // The journal may have seen the end of a disaster of which the backup has only the first changes.
        evidence.journal.require(Question::Journal)?;
        evidence.replica.require(Question::Replica)?;
        let known = evidence.first_disaster()?.map(|disaster| disaster.hold);
        let began_in_backup =
            |hold: &&BrakeHold| hold.before.is_some() && hold.before < backup.complete;
        let hold = match (evidence.backup_disaster(), known.as_ref()) {
            (Some(own), Some(known)) if own.before.is_some() && known.before.is_some() => {
                Some(if onset_of(known) < onset_of(own) {
                    known
                } else {
                    own
                })
            }
            (own, known) => own.or(known.filter(began_in_backup)),
        };

        let mut chosen = match hold {
            None => self.choose_end_of(RecoveryCopy::Backup)?,
            Some(hold) => {
                // What the replica has found behind a gap lies somewhere after its last change.
                let mut last_good_snapshot = hold.before;
                if hold.gap_in.is_some() || hold.before.is_none() {
                    last_good_snapshot = hold.before.into_iter().chain(backup.accepted).min();
                }
                let moment = Moment::BeforeDamage {
                    at: hold.before,
                    last_good_snapshot,
                };
                Chosen {
                    left_out: Some(hold.clone()),
                    ..self.choose_before_damage(moment)?
                }
            }
        };

        if chosen.from == RecoveryCopy::Backup {
            let at = chosen.at.or(backup.complete);
            let newer = evidence.find_newer_than_backup(at, known.as_ref())?;
            chosen.at_risk = newer.map(RecoveryRisk::from);
        }
        Ok(chosen)
    }

    /// Returns the backup's last state up to `moment`. Falls back to the journal only if the backup has none.
    fn choose_before_damage(&self, moment: Moment) -> ChoiceResult {
        let refusal = match self.choose_in_backup_up_to(moment) {
            Err(refusal @ NotChosen::Refusal(_)) => refusal,
            answer => return answer,
        };
        match moment.time().map(Moment::before_damage_at) {
            Some(moment) if self.has(RecoveryCopy::Journal, moment)? => {
                Ok(Chosen::new(RecoveryCopy::Journal, moment))
            }
            _ => Err(refusal),
        }
    }

    fn choose_in_backup_up_to(&self, moment: Moment) -> ChoiceResult {
        let chosen = Chosen::new(RecoveryCopy::Backup, moment);
        match self.proof(RecoveryCopy::Backup, moment)? {
            MomentProof::Proven { .. } => Ok(chosen),
            MomentProof::Missing {
                earlier: at @ Some(_),
                ..
            } => Ok(Chosen { at, ..chosen }),
            MomentProof::Missing { .. } | MomentProof::Unreadable => {
                Err(self.refuse(RecoveryObstacle::Lacks(RecoveryCopy::Backup, moment), []))
            }
        }
    }
}

/// `promote`.
impl RecoveryChoice<'_> {
    fn choose_for_promotion(&self, can_rewind: bool) -> ChoiceResult {
        let evidence = self.evidence;
        evidence.replica.require(Question::Replica)?;
        let held = evidence.replica_disaster();
        let as_it_is = Chosen::new(RecoveryCopy::Replica, Moment::End);

        // A replica that is half rewound has no newest state, and its rewind has had its consent.
        if let Some(rewind) = held.filter(|hold| hold.damage == DetectedDamage::Rewind) {
            return match (self.wanted, rewind.before) {
                (Wanted::At(time), _) => self.choose_named(time),
                (_, Some(time)) => self.choose_rest_of_rewind(time),
                (_, None) => Ok(as_it_is),
            };
        }
        if self.overrides.accept_damage || !can_rewind {
            return match self.wanted {
                Wanted::At(time) => self.choose_named(time),
                _ => Ok(as_it_is),
            };
        }

        evidence.backup.require(Question::Backup)?;
        evidence.journal.require(Question::Journal)?;
        let held = held.map(|hold| self.date_hold(hold)).transpose()?;
        let good = held.as_ref().and_then(|hold| hold.before);

        let mut chosen = match (self.wanted, good) {
            (Wanted::At(time), _) => {
                self.refuse_time_after_damage(time, held.as_ref())?;
                match self.choose_named(time) {
                    // That is the time which a refusal or `status` has advised.
                    Err(NotChosen::Refusal(_)) if good == Some(time) => self.choose_rewind(time)?,
                    named => named?,
                }
            }
            (_, Some(good)) => self.choose_rewind(good)?,
            // The catch-up passes the brake, which holds any damage that the replica has not got yet.
            (_, None) => as_it_is,
        };
        self.refuse_applied_damage(chosen.at, held.as_ref())?;

        if chosen.from == RecoveryCopy::Backup {
            chosen.at_risk = self.judge_backed_up_state(&chosen, good)?;
        } else if held.is_some() && chosen.moment == Moment::End {
            chosen.at_risk = self.find_newer_than_held_replica()?;
        } else if held.is_some() && good.is_none() && chosen.at > evidence.replica_applied() {
            // The damage may be anywhere after the replica's last change, even before the journal began.
            chosen.at_risk = Some(RecoveryRisk::Unjudged);
        }
        chosen.left_out = held;
        Ok(chosen)
    }

    /// Names the journal if it has good changes that a replica with an undated hold lacks. They are not taken unasked,
    /// because the replica may have found damage that the journal cannot show, such as a rollback in a gap.
    fn find_newer_than_held_replica(&self) -> Result<Option<RecoveryRisk>, Question> {
        let evidence = self.evidence;
        let first = evidence.journal_disasters().next();
        let good = first.map_or(evidence.cache.resumed, |first| first.before);
        let good = evidence.find_good_time_in_journal(good, evidence.replica_applied())?;
        Ok(good.map(|until| RecoveryRisk::NewerCopy(RecoveryCopy::Journal, until)))
    }

    /// Returns the replica's `hold`, dated earlier if the journal has seen more of that disaster. The replica's brake
    /// forgets recent deletions when its process restarts.
    fn date_hold(&self, hold: &BrakeHold) -> Result<BrakeHold, Question> {
        let evidence = self.evidence;
        let mut dated = hold.clone();
        let Some(before) = hold.before else {
            return Ok(dated);
        };

        let overlapping = evidence.journal_disasters();
        let overlapping = overlapping.filter(|seen| seen.since > before);
        if let Some(earlier) = overlapping.filter_map(|seen| seen.before).min()
            && earlier < before
            && !evidence.is_journal_blind(earlier, before)?
        {
            dated.before = Some(earlier);
        }
        Ok(dated)
    }

    fn choose_rest_of_rewind(&self, time: Timestamp) -> ChoiceResult {
        let moment = Moment::before_damage_at(time);
        let obstacle = RecoveryObstacle::Lacks(self.histories()[0], moment);
        self.find_history_with(moment)?
            .ok_or_else(|| self.refuse(obstacle, []))
    }

    /// Returns the state at the last `good` time. If no history has it, the replica must do as the brake has kept it.
    fn choose_rewind(&self, good: Timestamp) -> ChoiceResult {
        let moment = Moment::before_damage_at(good);
        if let Some(chosen) = self.find_history_with(moment)? {
            return Ok(chosen);
        }

        let advice = match self.evidence.backup_access {
            BackupAccess::None => None,
            BackupAccess::Locked => Some(RecoveryAdvice::ReadBackup),
            BackupAccess::Unlocked => match self.proof(RecoveryCopy::Backup, moment)? {
                MomentProof::Missing {
                    earlier: Some(earlier),
                    ..
                } => {
                    // The replica may have dated the damage by when it was read. The backup may have it by then.
                    let good = self.evidence.backup_disaster().and_then(|hold| hold.before);
                    Some(RecoveryAdvice::TakeEarlierTime(
                        good.map_or(earlier, |good| good.min(earlier)),
                    ))
                }
                // A state that is newer than the replica may have all of the damage.
                MomentProof::Missing {
                    later: Some(first), ..
                } if Some(first) <= self.evidence.replica_applied() => {
                    Some(RecoveryAdvice::TakeFirstBackedUp(first))
                }
                _ => None,
            },
        };
        Ok(Chosen {
            at_risk: Some(RecoveryRisk::NotRewound(advice)),
            ..Chosen::new(RecoveryCopy::Replica, moment)
        })
    }

    /// Fails if the state at `time` has damage. The replica has `held` some, or was away, or its process died first.
    fn refuse_time_after_damage(
        &self,
        time: Timestamp,
        held: Option<&BrakeHold>,
    ) -> ChoiceResult<()> {
        let first = match held {
            Some(hold) if hold.before.is_some() => Some(hold.clone()),
            // A hold behind a gap says only when the replica has found the damage. Others may have seen it earlier.
            _ => self.evidence.first_disaster()?.map(|first| first.hold),
        };
        let is_too_late = |hold: &BrakeHold| match hold.before {
            Some(good) => time > good,
            None => time >= hold.since,
        };
        match first.filter(is_too_late) {
            Some(hold) => Err(self.refuse_as_too_late(time, hold)),
            None => Ok(()),
        }
    }

    /// Fails if the state `at` has a disaster that has reached the replica without a hold: a first copy has brought it,
    /// or both sites have lost the same items.
    fn refuse_applied_damage(
        &self,
        at: Option<Timestamp>,
        held: Option<&BrakeHold>,
    ) -> ChoiceResult<()> {
        let evidence = self.evidence;
        let applied = evidence.replica_applied();
        // What has ended later than this is the disaster that the replica holds.
        let good = held.and_then(|hold| hold.before);
        let limit = good.map_or(applied, |good| applied.min(Some(good)));
        let has_arrived = |hold: &&BrakeHold| Some(hold.since) <= limit;

        let is_in_replica = evidence.backup.known().is_some_and(|one| one.is_in_replica);
        let of_backup = evidence.backup_disaster();
        let of_backup = of_backup.filter(|hold| is_in_replica || has_arrived(hold));
        let first = of_backup
            .into_iter()
            .chain(evidence.journal_disasters().filter(has_arrived))
            .filter(|hold| at.is_none_or(|at| hold.before < Some(at)))
            .min_by_key(|hold| hold.before);

        match first {
            Some(hold) => {
                let time = at.or(applied).unwrap_or(hold.since);
                Err(self.refuse_as_too_late(time, hold.clone()))
            }
            None => Ok(()),
        }
    }

    /// Judges a state of the backup. No change shows what was lost before its snapshot. `good` is the time before the
    /// damage that the replica holds.
    fn judge_backed_up_state(
        &self,
        chosen: &Chosen,
        good: Option<Timestamp>,
    ) -> ChoiceResult<Option<RecoveryRisk>> {
        let evidence = self.evidence;
        // The replica may have dated the damage by when it was read. The snapshot has it even so.
        if let MomentProof::Proven { snapshot } = self.proof(chosen.from, chosen.moment)?
            && let (Some(hold), Some(at)) = (evidence.backup_disaster(), chosen.at)
            && hold.before.is_some()
            && hold.before < snapshot.min(Some(at))
        {
            return Err(self.refuse_as_too_late(at, hold.clone()));
        }

        let accepted = evidence.backup.known().and_then(|backup| backup.accepted);
        let is_judged = good.is_some() || chosen.at <= evidence.replica_applied().max(accepted);
        Ok((!is_judged).then_some(RecoveryRisk::Unjudged))
    }

    /// Refuses the state of `time`. Offers it with its damage only if a history may have it.
    fn refuse_as_too_late(&self, time: Timestamp, hold: BrakeHold) -> NotChosen {
        // Without a time, the advice is to take the replica as it is. That is no help if it was just refused.
        let has_good_state = hold.before.is_some() || self.wanted != Wanted::LastGood;
        let mut refusal = RecoveryRefusal::after_damage(time, hold);
        if !has_good_state {
            let as_it_is = RecoveryAdvice::Run(AdvisedCommand::PromoteBeforeDamage(None));
            refusal.advice.retain(|advice| *advice != as_it_is);
        }
        if self.evidence.backup_access != BackupAccess::Locked {
            match self.find_history_with(Moment::Named(time)) {
                Err(question) => return question.into(),
                Ok(Some(_)) => {}
                Ok(None) => {
                    let with_damage = RecoveryAdvice::Run(AdvisedCommand::PromoteWithDamage(time));
                    refusal.advice.retain(|advice| *advice != with_damage);
                }
            }
        }
        if refusal.advice.is_empty() {
            refusal
                .advice
                .push(RecoveryAdvice::Run(AdvisedCommand::Resume));
        }
        NotChosen::Refusal(Box::new(refusal))
    }
}
