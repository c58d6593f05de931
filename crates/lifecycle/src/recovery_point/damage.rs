//! Merges holds and consents into the disasters that nobody has accepted, and dates the first of them.
//!
//! Several witnesses may report one disaster. Each has found the source intact at [`BrakeHold::before`], and damaged
//! at [`BrakeHold::since`]. One that has followed the change stream knows when the damage began. One with a gap knows
//! only that it began later than `before`.

use driftless_core::model::{BrakeHold, DetectedDamage, HeldDamageBacklog};
use jiff::Timestamp;

use super::evidence::{
    JournalEvidence, Moment, MomentProof, Question, RecoveryCopy, RecoveryEvidence, Witness,
};

/// LIMIT: kinds of damage that a merged hold names.
pub const RECORDED_DAMAGES: usize = 16;

/// Returns one hold that names the damage of both, from the earlier beginning to the later end.
pub fn merge_holds(first: BrakeHold, next: BrakeHold) -> BrakeHold {
    let mut all = HeldDamageBacklog::default();
    for damage in first.named().chain(next.named()) {
        all.note(damage.clone());
    }
    all.damages.truncate(RECORDED_DAMAGES);

    let since = first.since.max(next.since);
    BrakeHold {
        before: first.before.into_iter().chain(next.before).min(),
        gap_in: first.gap_in.or(next.gap_in),
        ..BrakeHold::naming(all.damages, since).expect("a hold names some damage")
    }
}

/// Returns one hold for all damage that nobody has accepted, and that no hold of a replica stands for. That is what
/// `resume` accepts, and what `failback` must not copy. A witness that was not asked shows none.
pub fn unaccepted_damage(evidence: &RecoveryEvidence) -> Option<BrakeHold> {
    let has_replica = evidence.replica.known().is_some();
    let is_in_replica = evidence
        .backup
        .known()
        .is_some_and(|backup| backup.is_in_replica);
    let of_backup = evidence.backup_disaster().filter(|hold| {
        // The sites know of an older dump themselves, and sooner whether it was accepted.
        let is_superseded =
            hold.damage == DetectedDamage::LostPromotion && evidence.source != Witness::NotAsked;
        (is_in_replica || !has_replica) && !is_superseded
    });

    of_backup
        .into_iter()
        .chain(evidence.journal_disasters())
        .chain(evidence.source.known())
        .cloned()
        .reduce(merge_holds)
}

/// Returns the earliest time that is known of the damage of `hold`. A clock that was ahead may have dated the last good
/// state later than the damage.
pub(super) fn onset_of(hold: &BrakeHold) -> Timestamp {
    hold.before.map_or(hold.since, |good| good.min(hold.since))
}

/// Whether the damage of `hold` may be in the first snapshot of `journal`.
pub(super) fn is_before_journal(hold: &BrakeHold, journal: &JournalEvidence) -> bool {
    let is_over = hold.before.is_some() && Some(hold.since) <= journal.began;
    is_over || Some(onset_of(hold)) < journal.began
}

/// The first disaster that nobody has accepted. The `before` of its hold is the last good time.
pub(super) struct DatedDisaster {
    pub hold: BrakeHold,
    /// Set if only another witness knows that time. The journal has nothing between this earlier one and the damage.
    pub journal_blind_since: Option<Timestamp>,
}

impl RecoveryEvidence {
    /// Returns up to when the replica has the changes.
    pub(super) fn replica_applied(&self) -> Option<Timestamp> {
        let answered = self.replica.known().and_then(|replica| replica.applied);
        answered.or(self.cache.replica_applied)
    }

    /// Returns when the replica last caught up with changes that an operator had accepted.
    pub(super) fn replica_consent(&self) -> Option<Timestamp> {
        let answered = self.replica.known().and_then(|replica| replica.consent);
        answered.max(self.cache.replica_consent)
    }

    /// Returns up to when this machine knows that the changes have passed a brake or an operator.
    pub(super) fn passed_until(&self) -> Option<Timestamp> {
        self.cache.replica_applied.max(self.cache.resumed)
    }

    /// Returns the hold that the replica has now, if that waits for a decision. A rewind does until it is complete.
    pub(super) fn replica_disaster(&self) -> Option<&BrakeHold> {
        let hold = self.replica.known()?.hold.as_ref()?;
        (hold.accepted.is_none() || hold.damage == DetectedDamage::Rewind).then_some(hold)
    }

    /// Returns the hold that this machine remembers, unless something shows that it has ended. The replica may have
    /// been lost together with it.
    pub(super) fn remembered_disaster(&self) -> Option<&BrakeHold> {
        let hold = self.cache.replica_hold.as_ref()?;
        let current = self.replica.known().and_then(|one| one.hold.as_ref());
        let is_outdated = current.is_some_and(|current| current.is_same_trip(hold));

        // A consent on another machine may have been for other damage, which only the backup would show.
        let mut passed = self.passed_until();
        if self.backup != Witness::Unreadable {
            passed = passed.max(self.replica_consent());
        }
        let is_open = hold.accepted.is_none() && Some(hold.since) > passed;
        (is_open && !is_outdated).then_some(hold)
    }

    /// Returns the hold in the backup's manifest, unless a consent that it has not recorded yet covers all of it.
    pub(super) fn backup_disaster(&self) -> Option<&BrakeHold> {
        let backup = self.backup.known()?;
        let hold = backup.hold.as_ref()?;
        if Some(hold.since) <= self.cache.resumed {
            return None;
        }

        // The replica's consent is for the damage that it has held. Damage that it got without a hold is other damage.
        let consent = self.replica_consent();
        let is_covered = !backup.is_in_replica
            && consent >= Some(onset_of(hold))
            && self.replica_applied().max(consent) >= Some(hold.since);
        (!is_covered).then_some(hold)
    }

    /// Returns up to when the backup has changes in which its writer has found no damage, or only accepted damage.
    pub(super) fn backup_good_until(&self) -> Option<Timestamp> {
        match self.backup_disaster() {
            Some(hold) => hold.before,
            None => self.backup.known().and_then(|backup| backup.complete),
        }
    }

    /// Returns the journal's disasters, without those that were accepted. A consent that was given on another machine
    /// may have been for other damage, so it counts only as far as the backup confirms it.
    pub(super) fn journal_disasters(&self) -> impl Iterator<Item = &BrakeHold> {
        let confirmed = self.replica_consent().min(self.backup_good_until());
        let accepted = self.cache.resumed.max(confirmed);
        let all = self.journal.known().into_iter();
        all.flat_map(|journal| &journal.disasters)
            .filter(move |hold| Some(hold.since) > accepted)
    }

    /// Returns what the replica and the backup report.
    pub(super) fn reported_disasters(&self) -> impl Iterator<Item = &BrakeHold> {
        let all = [
            self.replica_disaster(),
            self.backup_disaster(),
            self.remembered_disaster(),
        ];
        all.into_iter().flatten()
    }

    /// Whether the journal cannot show the damage of another witness's `hold`. If it can, it has the last word.
    fn is_unseen_by_journal(&self, hold: &BrakeHold) -> Result<bool, Question> {
        let Some(journal) = self.journal.known() else {
            return Ok(true);
        };
        if hold.gap_in.is_some() || is_before_journal(hold, journal) {
            return Ok(true);
        }

        // The journal is not searched before a consent, which may have been for other damage.
        let onset = Some(onset_of(hold));
        if onset < self.cache.resumed && self.replica_disaster() == Some(hold) {
            return Ok(true);
        }
        let is_before_consent = onset < self.cache.resumed.max(self.replica_consent());
        if self.journal_disasters().next().is_some() {
            let is_in_replica = self.backup.known().is_some_and(|one| one.is_in_replica);
            return Ok(is_before_consent && is_in_replica);
        }

        // A journal without a disaster may have ended before this one.
        match hold.before {
            _ if is_before_consent => Ok(true),
            Some(good) => Ok(self.find_journal_end_before(good)?.is_some()),
            None => Ok(false),
        }
    }

    /// Returns the last time before `time` that the journal has, unless it has `time` itself.
    fn find_journal_end_before(&self, time: Timestamp) -> Result<Option<Timestamp>, Question> {
        let moment = Moment::before_damage_at(time);
        let proof = self.coverage.require(RecoveryCopy::Journal, moment)?;
        Ok(match proof {
            MomentProof::Missing { earlier, .. } => earlier,
            MomentProof::Proven { .. } | MomentProof::Unreadable => None,
        })
    }

    /// Whether the journal has no state after the time `since`, up to and including `until`.
    pub(super) fn is_journal_blind(
        &self,
        since: Timestamp,
        until: Timestamp,
    ) -> Result<bool, Question> {
        let moment = Moment::before_damage_at(until);
        let proof = self.coverage.require(RecoveryCopy::Journal, moment)?;
        Ok(match proof {
            MomentProof::Missing { earlier, .. } => earlier <= Some(since),
            MomentProof::Proven { .. } | MomentProof::Unreadable => false,
        })
    }

    /// Returns the last change that passed before the damage of `hold` was found, as far as this machine remembers.
    fn last_passed_before(&self, hold: &BrakeHold) -> Option<Timestamp> {
        let passed = [self.cache.replica_applied, self.cache.resumed].into_iter();
        passed.flatten().filter(|time| *time < hold.since).max()
    }

    /// Whether `hold` has no date, and the journal began after the last change that passed. Its first snapshot may then
    /// have that damage, however late the replica has found it.
    fn may_be_in_first_snapshot(&self, hold: &BrakeHold) -> bool {
        let began = self.journal.known().and_then(|journal| journal.began);
        hold.before.is_none() && began > self.replica_applied().max(self.cache.resumed)
    }

    /// Dates the first disaster that the witnesses which were asked know of.
    pub(super) fn first_disaster(&self) -> Result<Option<DatedDisaster>, Question> {
        let seen = self.journal_disasters().cloned().reduce(merge_holds);
        let mut unseen = Vec::new();
        for hold in self.reported_disasters() {
            if self.is_unseen_by_journal(hold)? {
                unseen.push(hold);
            }
        }
        let unseen = unseen
            .into_iter()
            .min_by_key(|hold| match self.last_passed_before(hold) {
                Some(passed) if self.may_be_in_first_snapshot(hold) => passed,
                _ => onset_of(hold),
            });

        let mut hold = match (seen, unseen) {
            (None, None) => return Ok(None),
            (Some(seen), None) => seen,
            (Some(seen), Some(unseen))
                if onset_of(&seen) <= onset_of(unseen)
                    && !self.may_be_in_first_snapshot(unseen) =>
            {
                seen
            }
            (_, Some(unseen)) => {
                // What was found behind a gap lies somewhere after the last change that passed.
                let hold = BrakeHold {
                    before: unseen.before.or(self.last_passed_before(unseen)),
                    ..unseen.clone()
                };
                return Ok(Some(DatedDisaster {
                    hold,
                    journal_blind_since: None,
                }));
            }
        };

        let mut journal_blind_since = None;
        let good_times = self.reported_disasters().filter_map(|other| other.before);
        if let Some(before) = hold.before
            && let Some(later) = good_times.filter(|time| *time > before).min()
            && self.is_journal_blind(before, later)?
        {
            journal_blind_since = hold.before.replace(later);
        }
        Ok(Some(DatedDisaster {
            hold,
            journal_blind_since,
        }))
    }
}
