//! Chooses the copy and the time for a restore or a promotion.
//!
//! Invariants:
//! - Unless the operator names a time or accepts the damage, the chosen state has no disaster that any witness reports.
//! - If another copy is known to have a later good state, the result says so.

use driftless_core::model::{BrakeHold, DetectedDamage};
use jiff::Timestamp;

use super::damage::{DatedDisaster, onset_of};
use super::evidence::{
    BackupAccess, Moment, MomentProof, Question, RecoveryCopy, RecoveryEvidence, Successor, Witness,
};
use super::refusal::{RecoveryAdvice, RecoveryObstacle, RecoveryRefusal};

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
    /// No brake has passed this state of the backup, so it must be compared with the replica.
    Unjudged,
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

    fn ask_replica_and_backup(&self) -> Result<(), Question> {
        self.evidence.replica.require(Question::Replica)?;
        self.evidence.backup.require(Question::Backup)?;
        Ok(())
    }

    fn choose_last_good_of_journal(&self) -> ChoiceResult {
        let evidence = self.evidence;
        let end = self.choose_end_of(RecoveryCopy::Journal)?;
        let Some(journal) = evidence.journal.require(Question::Journal)? else {
            return Err(self.refuse(RecoveryObstacle::Unreadable(RecoveryCopy::Journal), []));
        };

        // A journal that began after the last known good state may have begun with the damage.
        let is_new = journal.began > evidence.passed_until();
        if is_new || evidence.first_disaster()?.is_some() {
            self.ask_replica_and_backup()?;
        }

        let is_before_journal = |hold: &BrakeHold| Some(onset_of(hold)) < journal.began;
        let earlier = evidence.reported_disasters();
        let earlier = earlier.filter(|hold| is_before_journal(hold));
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
        if is_new {
            self.refuse_other_cluster()?;
        }
        Ok(end)
    }

    fn choose_in_journal_before(&self, disaster: DatedDisaster) -> ChoiceResult {
        let evidence = self.evidence;
        let Some(good) = disaster.hold.before else {
            let obstacle = RecoveryObstacle::UndatedDamage(disaster.hold);
            return Err(self.refuse(obstacle, [RecoveryAdvice::FindTime]));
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
            return Ok(Chosen {
                left_out: Some(disaster.hold),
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
        let advice = fail_over.into_iter().chain([RecoveryAdvice::TakeEnd]);
        self.refuse(obstacle, advice)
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
        let known = evidence.first_disaster()?.map(|disaster| disaster.hold);
        let began_in_backup =
            |hold: &&BrakeHold| hold.before.is_some() && hold.before < backup.complete;
        let hold = match (evidence.backup_disaster(), known.as_ref()) {
            (Some(own), Some(known)) if own.before.is_some() && known.before.is_some() => {
                Some(if known.before < own.before {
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
            chosen.at_risk = self.find_newer_copy(chosen.at.or(backup.complete), known.as_ref())?;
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

    /// Returns the copy that has good changes after the time `at`, to which the backup is restored. `known` is the
    /// first disaster.
    fn find_newer_copy(
        &self,
        at: Option<Timestamp>,
        known: Option<&BrakeHold>,
    ) -> Result<Option<RecoveryRisk>, Question> {
        let evidence = self.evidence;
        let journal = evidence.journal.known();
        let (of_journal, of_replica) = if let Some(known) = known {
            evidence.replica.require(Question::Replica)?;
            let mut of_journal = None;
            if let Some(good) = known.before.filter(|good| Some(*good) > at)
                && self.has(RecoveryCopy::Journal, Moment::before_damage_at(good))?
            {
                of_journal = Some(good);
            }
            (
                of_journal,
                evidence.replica_disaster().and_then(|hold| hold.before),
            )
        } else if let Some(journal) = journal {
            (journal.last_unshipped, None)
        } else {
            (None, evidence.replica_applied())
        };

        let copies = [
            (RecoveryCopy::Journal, of_journal),
            (RecoveryCopy::Replica, of_replica),
        ];
        let newer = copies.into_iter().find(|(_, until)| *until > at);
        Ok(newer.and_then(|(copy, until)| Some(RecoveryRisk::NewerCopy(copy, until?))))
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
        }
        chosen.left_out = held;
        Ok(chosen)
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
                } => Some(RecoveryAdvice::TakeEarlierTime(earlier)),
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
            Some(hold) => Some(hold.clone()),
            None => self.evidence.first_disaster()?.map(|first| first.hold),
        };
        match first {
            Some(hold) if time > onset_of(&hold) => Err(refuse_as_too_late(time, hold)),
            _ => Ok(()),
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
        let limit = held.map_or(applied, |hold| hold.before.min(applied));
        let has_arrived = |hold: &&BrakeHold| Some(hold.since) <= limit;

        let is_in_replica = evidence.backup.known().is_some_and(|one| one.is_in_replica);
        let of_backup = evidence.backup_disaster();
        let of_backup =
            of_backup.filter(|hold| is_in_replica || (held.is_none() && has_arrived(hold)));
        let first = of_backup
            .into_iter()
            .chain(evidence.journal_disasters().filter(has_arrived))
            .filter(|hold| at.is_none_or(|at| hold.before < Some(at)))
            .min_by_key(|hold| hold.before);

        match first {
            Some(hold) => {
                let time = at.or(applied).unwrap_or(hold.since);
                Err(refuse_as_too_late(time, hold.clone()))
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
            return Err(refuse_as_too_late(at, hold.clone()));
        }

        let accepted = evidence.backup.known().and_then(|backup| backup.accepted);
        let is_judged = good.is_some() || chosen.at <= evidence.replica_applied().max(accepted);
        Ok((!is_judged).then_some(RecoveryRisk::Unjudged))
    }
}

fn refuse_as_too_late(time: Timestamp, hold: BrakeHold) -> NotChosen {
    NotChosen::Refusal(Box::new(RecoveryRefusal::after_damage(time, hold)))
}
