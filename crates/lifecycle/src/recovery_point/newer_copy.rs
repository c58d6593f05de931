//! Finds the copy that has good changes after a chosen state. The choice stays, and the result names that copy.

use driftless_core::model::{BrakeHold, DetectedDamage};
use jiff::Timestamp;

use super::damage::{is_before_journal, onset_of};
use super::evidence::{Moment, MomentProof, Question, RecoveryCopy, RecoveryEvidence};

/// A copy, and the time up to which it has good changes.
pub(super) type NewerCopy = (RecoveryCopy, Timestamp);

impl RecoveryEvidence {
    /// Returns the copy that has good changes after the time `at`, to which the backup is restored. `first` is the
    /// first disaster that any witness knows of.
    pub(super) fn find_newer_than_backup(
        &self,
        at: Option<Timestamp>,
        first: Option<&BrakeHold>,
    ) -> Result<Option<NewerCopy>, Question> {
        let journal = self.journal.known();
        let could_see = |hold: &BrakeHold| {
            let is_in_changes =
                hold.gap_in.is_none() && hold.damage != DetectedDamage::LostPromotion;
            is_in_changes
                && journal.is_some_and(|one| one.began.is_some() && !is_before_journal(hold, one))
        };
        let has_seen_none = self.journal_disasters().next().is_none();
        let of_journal = match self.backup_disaster() {
            // The journal has ended between the backup's last good state and the damage, or knows of a consent.
            Some(hold) if has_seen_none && could_see(hold) && first.is_none_or(could_see) => {
                self.find_good_time_in_journal(Some(hold.since), at)?
            }
            _ => match first {
                Some(first) => self.find_good_time_in_journal(first.before, at)?,
                None => journal.and_then(|journal| journal.last_unshipped),
            },
        };
        let of_replica = match self.replica_disaster() {
            Some(hold) => hold.before.or(self.replica_applied()),
            None if first.is_none() && journal.is_none() => self.replica_applied(),
            None => self.find_unrecorded_consent(),
        };

        let copies = [
            (RecoveryCopy::Journal, of_journal),
            (RecoveryCopy::Replica, of_replica),
        ];
        let newer = copies.into_iter().find(|(_, until)| *until > at);
        Ok(newer.and_then(|(copy, until)| Some((copy, until?))))
    }

    /// Returns the copy that has good changes after the journal's last state before the disaster `left_out`.
    pub(super) fn find_newer_than_journal(
        &self,
        left_out: &BrakeHold,
    ) -> Result<Option<NewerCopy>, Question> {
        let at = onset_of(left_out);
        let accepted = self.backup.known().and_then(|backup| backup.accepted);
        // Commit times may be rounded down, so damage may seem to have ended before the last accepted time.
        let accepted =
            accepted.filter(|time| self.backup_disaster().is_none_or(|hold| *time < hold.since));
        if let Some(until) = self
            .backup_good_until()
            .max(accepted)
            .filter(|until| *until > at)
        {
            // Either the damage was accepted on another machine, or that machine has captured what this one has missed.
            // In any other case, the backup has only the first changes of the disaster.
            let first = self.journal_disasters().next().unwrap_or(left_out);
            if until >= first.since || self.is_journal_blind(at, until)? {
                return Ok(Some((RecoveryCopy::Backup, until)));
            }
        }

        let of_replica = match self.replica_disaster() {
            Some(hold) if hold.before.is_none() => self.replica_applied(),
            // Without a consent in between, the replica has only the first changes of the same disaster.
            Some(hold) if self.replica_consent() >= Some(at) => hold.before,
            Some(_) => None,
            None => self.find_unrecorded_consent(),
        };
        let newer = of_replica.filter(|until| *until > at);
        Ok(newer.map(|until| (RecoveryCopy::Replica, until)))
    }

    /// Returns up to when the replica has accepted changes, of which this machine and the backup may not have heard.
    fn find_unrecorded_consent(&self) -> Option<Timestamp> {
        // If the backup still has a hold, the consent was for other damage.
        if self.replica.known().is_none() || self.backup_disaster().is_some() {
            return None;
        }
        self.replica_consent()
    }

    /// Returns the last time that the journal has after `at`, up to the last `good` one.
    pub(super) fn find_good_time_in_journal(
        &self,
        good: Option<Timestamp>,
        at: Option<Timestamp>,
    ) -> Result<Option<Timestamp>, Question> {
        let Some(good) = good.filter(|good| Some(*good) > at) else {
            return Ok(None);
        };
        let moment = Moment::before_damage_at(good);
        let proof = self.coverage.require(RecoveryCopy::Journal, moment)?;
        Ok(match proof {
            MomentProof::Proven { .. } => Some(good),
            MomentProof::Missing { earlier, .. } => earlier.filter(|time| Some(*time) > at),
            MomentProof::Unreadable => None,
        })
    }
}
