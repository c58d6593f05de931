//! Decides what a manifest says of the brake: which changes are good, and before which a restore stops. Pure.
//!
//! A hold ends only by an operator's consent: given to the backup, or to the brake of the replica.

use std::time::Duration;

use driftless_backup::BackedUpBrakeState;
use driftless_core::model::{BrakeHold, DetectedDamage, commit_time};
use driftless_engine::engine_status::EngineStatus;
use driftless_engine::session_plan;
use driftless_lifecycle::recovery_point::merge_holds;
use jiff::Timestamp;

use super::damage_scanner::{DamageReport, OperatorAcceptedDamage};

/// Commit times may be rounded down by this much.
const ROUNDING: Duration = Duration::from_secs(1);

/// Who knows of damage, besides the journal.
pub(super) enum DamageReportSource {
    Replica(ReplicaBrakeState),
    /// The record of a promoted primary without a replica. Has a hold if it shows an older dump.
    Record(Option<BrakeHold>),
    /// There is such a record, and it could not be read.
    SilentRecord,
    None,
}

/// What the brake of a replica has done. One that is starting knows nothing.
pub(super) struct ReplicaBrakeState {
    consent: OperatorAcceptedDamage,
    hold: Option<BrakeHold>,
}

impl ReplicaBrakeState {
    pub(super) fn of(replica: EngineStatus) -> Self {
        let is_held = replica
            .hold
            .as_ref()
            .is_some_and(|hold| hold.accepted.is_none());
        let given = session_plan::last_consent(&replica.progress.frontier);
        let applied = replica
            .progress
            .complete
            .filter(|_| replica.progress.consistent || is_held)
            .and_then(commit_time);
        Self {
            consent: OperatorAcceptedDamage::of_replica(given, applied),
            hold: replica.hold,
        }
    }
}

/// Up to when one writer takes the changes as good.
#[derive(Default)]
pub(super) struct DamageCheckedRange {
    until: Option<Timestamp>,
    has_inherited: bool,
}

impl DamageCheckedRange {
    /// Brings `brake` up to date. An operator has accepted the changes up to `resumed`, and the `verdict` covers all up
    /// to `complete`.
    pub(super) fn decide(
        &mut self,
        brake: &mut BackedUpBrakeState,
        verdict: &DamageReport,
        witness: &DamageReportSource,
        resumed: Option<Timestamp>,
        complete: Option<Timestamp>,
    ) {
        if !std::mem::replace(&mut self.has_inherited, true) {
            self.until = brake.accepted.map(|accepted| accepted - ROUNDING);
        }
        self.until = self.until.max(resumed);
        // A consent that the replica gets after the damage is for other damage.
        if let DamageReportSource::Replica(replica) = witness
            && !brake.is_in_replica
        {
            self.until = self.until.max(replica.consent.given_at());
        }
        verdict.record(brake, self.until, complete);
        brake.is_in_replica &= brake.hold.is_some();

        let DamageReportSource::Replica(replica) = witness else {
            if let DamageReportSource::Record(set_back) = witness {
                note_set_back(set_back.clone(), brake);
            }
            let is_good = verdict.is_settled()
                && brake.hold.is_none()
                && !matches!(witness, DamageReportSource::SilentRecord);
            brake.accepted = complete.filter(|_| is_good).or(brake.accepted).max(resumed);
            return;
        };

        if !brake.is_in_replica {
            self.apply_consent(brake, verdict, replica, complete);
        }
        if let Some(hold) = replica.hold.clone().filter(|hold| hold.accepted.is_none()) {
            brake.hold = brake
                .hold
                .take()
                .into_iter()
                .chain([hold])
                .reduce(merge_holds);
        }
    }

    /// Takes from `brake` the damage that an operator has accepted for the `replica`, and notes if that has got the
    /// damage without consent.
    fn apply_consent(
        &mut self,
        brake: &mut BackedUpBrakeState,
        verdict: &DamageReport,
        replica: &ReplicaBrakeState,
        complete: Option<Timestamp>,
    ) {
        let consent = &replica.consent;
        if let Some(covered) = brake.hold.take_if(|hold| verdict.is_covered(hold, consent)) {
            self.until = Some(covered.since);
        }

        match &brake.hold {
            Some(hold) => {
                brake.is_in_replica =
                    replica.hold.is_none() && consent.applied > Some(hold.since + ROUNDING);
            }
            None => {
                let good = consent.applied.min(verdict.judged_until(complete));
                brake.accepted = good.or(brake.accepted);
            }
        }
    }
}

/// Makes a restore stop at the last accepted moment, for as long as the primary is `set_back`. Pure.
fn note_set_back(set_back: Option<BrakeHold>, brake: &mut BackedUpBrakeState) {
    match set_back {
        Some(hold) => {
            let before = brake.accepted;
            brake.hold.get_or_insert(BrakeHold { before, ..hold });
        }
        None => {
            brake
                .hold
                .take_if(|hold| hold.damage == DetectedDamage::LostPromotion);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::damage_scanner::tests::{at, census, sight};

    /// A round: its time, the roles in the source, the last consent for the replica with the roles that it
    /// left, whether the replica holds a purge, and up to when an operator has resumed the backup.
    type Round = (i64, u64, Option<(i64, u64)>, bool, Option<i64>);

    /// Returns the time at which a restore stops after these `rounds`, if it stops early.
    fn stop_after(rounds: &[Round], restarts: bool) -> Option<i64> {
        let mut brake = BackedUpBrakeState::default();
        let mut passed = DamageCheckedRange::default();
        for &(now, roles, given, is_held, resumed) in
            [(10, 100, None, false, None)].iter().chain(rounds)
        {
            let purge = DetectedDamage::Deletions {
                class: "roles".to_owned(),
                deleted: 50,
                of: 100,
            };
            let replica = DamageReportSource::Replica(ReplicaBrakeState {
                consent: OperatorAcceptedDamage {
                    resumed: None,
                    given: given.map(|(second, roles)| census(second, roles)),
                    applied: Some(at(if is_held { now - 3 } else { now })),
                },
                hold: is_held.then(|| BrakeHold::new(purge, at(now))),
            });

            if restarts {
                passed = DamageCheckedRange::default();
            }
            passed.decide(
                &mut brake,
                &sight(now, roles),
                &replica,
                resumed.map(at),
                Some(at(now)),
            );
        }
        brake.hold.map(|hold| hold.before.unwrap().as_second())
    }

    #[test]
    fn only_consent_ends_a_hold() {
        let following = |now, roles, consent| (now, roles, consent, false, None);
        let held = |now, roles| (now, roles, None, true, None);
        let [copied, noticed] = [20, 30].map(|now| following(now, 50, None));

        let cases: [(&str, &[Round], _); 8] = [
            ("held", &[held(20, 50)], Some(10)),
            (
                "accepted",
                &[held(20, 50), following(30, 50, Some((25, 50)))],
                None,
            ),
            (
                "accepted within the gap",
                &[following(20, 50, Some((15, 55)))],
                None,
            ),
            (
                "more is lost within that gap",
                &[following(20, 20, Some((15, 55)))],
                Some(10),
            ),
            ("never held", &[copied, noticed], Some(10)),
            (
                "an earlier consent",
                &[following(20, 50, Some((5, 100)))],
                Some(10),
            ),
            (
                "a later purge is accepted",
                &[
                    copied,
                    noticed,
                    held(40, 9),
                    following(50, 9, Some((45, 9))),
                ],
                Some(10),
            ),
            (
                "resumed",
                &[copied, noticed, (40, 50, None, false, Some(20))],
                None,
            ),
        ];
        for (name, rounds, stop) in cases {
            for restarts in [false, true] {
                assert_eq!(stop_after(rounds, restarts), stop, "{name}, {restarts}");
            }
        }
    }

    #[test]
    fn a_sound_record_ends_no_hold_of_a_replica() {
        let of_replica = DetectedDamage::RolledBack("its log is older".to_owned());
        for (damage, stays) in [(of_replica, true), (DetectedDamage::LostPromotion, false)] {
            let mut brake = BackedUpBrakeState {
                hold: Some(BrakeHold::new(damage, Timestamp::UNIX_EPOCH)),
                ..BackedUpBrakeState::default()
            };
            note_set_back(None, &mut brake);
            assert_eq!(brake.hold.is_some(), stays);
        }
    }
}
