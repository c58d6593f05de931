//! Decides what a manifest says of the brake: which changes are good, and before which a restore stops. Pure.
//!
//! A hold ends only by an operator's consent: given to the backup, or to the brake of the replica. The progress of a
//! replica shows the latter, but only from the time at which its record says that its brake was armed.

use std::time::Duration;

use driftless_core::model::{Damage, Hold, commit_time};
use driftless_engine::plan;
use driftless_engine::status::Status;
use driftless_journal::backup::BrakeState;
use jiff::Timestamp;

use super::judge::{Verdict, merged};

/// Commit times may be rounded down by this much.
const ROUNDING: Duration = Duration::from_secs(1);

/// Who knows of damage, besides the journal.
pub(super) enum Witness {
    Replica(ReplicaBrake),
    /// The record of a promoted primary without a replica. Has a hold if it shows an older dump.
    Record(Option<Hold>),
    /// There is such a record, and it could not be read.
    SilentRecord,
    None,
}

/// What the brake of a replica has done. One that is starting knows nothing.
pub(super) struct ReplicaBrake {
    /// Since when it has judged the changes.
    armed: Option<Timestamp>,
    /// Up to when it has let them pass.
    applied: Option<Timestamp>,
    hold: Option<Hold>,
}

impl ReplicaBrake {
    pub(super) fn of(replica: Status) -> Self {
        let is_held = replica
            .hold
            .as_ref()
            .is_some_and(|hold| hold.accepted.is_none());
        Self {
            armed: plan::armed_since(&replica.frontier).and_then(commit_time),
            applied: replica
                .complete
                .filter(|_| replica.consistent || is_held)
                .and_then(commit_time),
            hold: replica.hold,
        }
    }

    fn has_tripped_for(&self, damage: &Damage) -> bool {
        self.hold.iter().flat_map(Hold::named).any(|own| {
            own.is_same_kind(damage)
                || matches!((own, damage), (Damage::Source(_), Damage::Source(_)))
        })
    }
}

/// Up to when one writer takes the changes as good.
#[derive(Default)]
pub(super) struct PassedChanges {
    until: Option<Timestamp>,
    has_inherited: bool,
}

impl PassedChanges {
    /// Brings `brake` up to date. An operator has accepted the changes up to `resumed`, and the `verdict` covers all up
    /// to `complete`.
    pub(super) fn decide(
        &mut self,
        brake: &mut BrakeState,
        verdict: &Verdict,
        witness: &Witness,
        resumed: Option<Timestamp>,
        complete: Option<Timestamp>,
    ) {
        if !std::mem::replace(&mut self.has_inherited, true) {
            self.until = brake.accepted.map(|accepted| accepted - ROUNDING);
        }
        self.until = self.until.max(resumed);
        verdict.record(brake, self.until, complete);
        brake.is_in_replica &= brake.hold.is_some();
        let judged = complete.filter(|_| verdict.is_settled());

        let Witness::Replica(replica) = witness else {
            if let Witness::Record(set_back) = witness {
                note_set_back(set_back.clone(), brake);
            }
            let is_good = brake.hold.is_none() && !matches!(witness, Witness::SilentRecord);
            brake.accepted = judged.filter(|_| is_good).or(brake.accepted).max(resumed);
            return;
        };

        if self.judge_first_copy(brake, replica, judged) {
            self.until = self.until.max(replica.armed).max(replica.applied);
            verdict.record(brake, self.until, complete);
            brake.accepted = replica.applied.or(brake.accepted);
        }
        if let Some(hold) = replica.hold.clone().filter(|hold| hold.accepted.is_none()) {
            brake.hold = brake.hold.take().into_iter().chain([hold]).reduce(merged);
        }
    }

    /// Returns whether the first copy of `replica` is known to have brought no damage that waits for consent. Notes in
    /// `brake` if it has. The journal is `judged` up to some time.
    fn judge_first_copy(
        &self,
        brake: &mut BrakeState,
        replica: &ReplicaBrake,
        judged: Option<Timestamp>,
    ) -> bool {
        let Some(armed) = replica.armed.filter(|_| !brake.is_in_replica) else {
            return false;
        };
        if Some(armed) <= self.until {
            return true;
        }

        let earlier = brake
            .hold
            .as_ref()
            .filter(|hold| hold.before.unwrap_or(hold.since) < armed);
        match earlier {
            None => Some(armed) <= judged || replica.hold.is_some(),
            // The brake dates damage early, so it may have come after the copy.
            Some(hold) if replica.has_tripped_for(&hold.damage) => true,
            Some(hold) => {
                brake.is_in_replica = replica.applied > Some(hold.since + ROUNDING);
                false
            }
        }
    }
}

/// Makes a restore stop at the last accepted moment, for as long as the primary is `set_back`. Pure.
fn note_set_back(set_back: Option<Hold>, brake: &mut BrakeState) {
    match set_back {
        Some(hold) => {
            let before = brake.accepted;
            brake.hold.get_or_insert(Hold { before, ..hold });
        }
        None => {
            brake
                .hold
                .take_if(|hold| hold.damage == Damage::LostPromotion);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::judge::tests::{at, sight};

    /// A round: its time, the roles in the source, when the replica's brake was armed, whether that holds a purge,
    /// and up to when an operator has resumed the backup.
    type Round = (i64, u64, Option<i64>, bool, Option<i64>);

    /// Returns the time at which a restore stops after these `rounds`, if it stops early.
    fn stop_after(rounds: &[Round], restarts: bool) -> Option<i64> {
        let mut brake = BrakeState::default();
        let mut passed = PassedChanges::default();
        for &(now, roles, armed, is_held, resumed) in
            [(10, 100, Some(5), false, None)].iter().chain(rounds)
        {
            let purge = Damage::Deletions {
                class: "roles".to_owned(),
                deleted: 50,
                of: 100,
            };
            let replica = Witness::Replica(ReplicaBrake {
                armed: armed.map(at),
                applied: armed.map(|_| at(if is_held { now - 3 } else { now })),
                hold: is_held.then(|| Hold::new(purge, at(now))),
            });

            if restarts {
                passed = PassedChanges::default();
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
        let following = |now, roles, armed| (now, roles, Some(armed), false, None);
        let held = |now, roles, armed| (now, roles, Some(armed), true, None);
        let copying = (20, 50, None, false, None);
        let copied = following(30, 50, 25);

        let cases: [(&str, &[Round], _); 7] = [
            ("held", &[held(20, 50, 5)], Some(10)),
            ("accepted", &[held(20, 50, 5), following(30, 50, 5)], None),
            (
                "just after a copy",
                &[held(20, 50, 15), following(30, 50, 15)],
                None,
            ),
            (
                "copied by another pod",
                &[copied, following(40, 50, 25)],
                Some(10),
            ),
            (
                "copied twice",
                &[copying, copied, following(40, 50, 35)],
                Some(10),
            ),
            (
                "a later purge is accepted",
                &[copying, copied, held(40, 9, 25), following(50, 9, 25)],
                Some(10),
            ),
            (
                "resumed",
                &[copying, copied, (40, 50, Some(25), false, Some(20))],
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
        let of_replica = Damage::RolledBack("its log is older".to_owned());
        for (damage, stays) in [(of_replica, true), (Damage::LostPromotion, false)] {
            let mut brake = BrakeState {
                hold: Some(Hold::new(damage, Timestamp::UNIX_EPOCH)),
                ..BrakeState::default()
            };
            note_set_back(None, &mut brake);
            assert_eq!(brake.hold.is_some(), stays);
        }
    }
}
