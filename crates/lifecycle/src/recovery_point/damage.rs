//! Merges holds and consents into the disasters that nobody has accepted, and dates the first of them.
//!
//! Several witnesses may report one disaster. Each has found the source intact at [`BrakeHold::before`], and damaged
//! at [`BrakeHold::since`]. One that has followed the change stream knows when the damage began. One with a gap knows
//! only that it began later than `before`.

use driftless_core::model::{BrakeHold, DetectedDamage, HeldDamageBacklog};
use jiff::Timestamp;

use super::evidence::{Moment, MomentProof, Question, RecoveryCopy, RecoveryEvidence, Witness};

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

/// Returns the earliest time that is known of the damage of `hold`.
pub(super) fn onset_of(hold: &BrakeHold) -> Timestamp {
    hold.before.unwrap_or(hold.since)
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

        let is_open = hold.accepted.is_none() && Some(hold.since) > self.passed_until();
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
        let answered = self.replica.known().and_then(|replica| replica.consent);
        let consent = answered.max(self.cache.replica_consent);
        let is_covered = !backup.is_in_replica
            && consent >= Some(onset_of(hold))
            && self.replica_applied() >= Some(hold.since);
        (!is_covered).then_some(hold)
    }

    pub(super) fn journal_disasters(&self) -> impl Iterator<Item = &BrakeHold> {
        let all = self.journal.known().into_iter();
        all.flat_map(|journal| &journal.disasters)
            .filter(|hold| Some(hold.since) > self.cache.resumed)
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
    pub(super) fn is_unseen_by_journal(&self, hold: &BrakeHold) -> bool {
        match self.journal.known() {
            Some(journal) => hold.gap_in.is_some() || Some(onset_of(hold)) < journal.began,
            None => true,
        }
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

    /// Dates the first disaster that the witnesses which were asked know of.
    pub(super) fn first_disaster(&self) -> Result<Option<DatedDisaster>, Question> {
        let seen = self.journal_disasters().cloned().reduce(merge_holds);
        let unseen = self
            .reported_disasters()
            .filter(|hold| self.is_unseen_by_journal(hold))
            .min_by_key(|hold| onset_of(hold));

        let mut hold = match (seen, unseen) {
            (None, None) => return Ok(None),
            (Some(seen), None) => seen,
            (Some(seen), Some(unseen)) if onset_of(&seen) <= onset_of(unseen) => seen,
            (_, Some(unseen)) => {
                // What was found behind a gap lies somewhere after the last change that passed.
                let hold = BrakeHold {
                    before: unseen.before.or(self.passed_until()),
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
