//! What a command could know if it asked every witness. Each exception to a property is here, with its reason.

use driftless_lifecycle::recovery_point::{RecoveryCopy, RecoveryRisk};

use crate::history::{ModelHold, ModelTime, NumberSet, StateNumber};
use crate::witnesses::{CommandView, RecoveredState};

/// Returns the unaccepted damage of `got` that the command could have known of.
///
/// No evidence shows the following:
/// - Damage for which neither this machine nor a reachable copy has a hold. A new machine takes its first snapshot
///   after it, for example, and the replica and the bucket are unreachable.
/// - That a consent is dated in the future, and so seems to cover all damage until then. The evidence has no clock.
/// - That the replica's consent was only for later damage, unless the manifest had noted the earlier one by then. A
///   consent is only a time.
/// - That a first copy has brought the replica some of the damage of a hold that ends after the replica's position. One
///   hold covers all disasters of a manifest or of a gap, and the replica does not say when it was copied.
/// - When the damage of a manifest's hold began, if its last good state is dated in the future and later damage was
///   added to it. It may be older than the journal.
pub fn knowable_damage(view: CommandView<'_>, got: &RecoveredState) -> NumberSet {
    if view.world.has_misdated_consent {
        return NumberSet::default();
    }

    let promoted = view.replica().filter(|_| view.is_promotion());
    let unless_copied = |hold: ModelHold| match promoted {
        Some(replica) if hold.since.state() > replica.applied => {
            hold.changes().without(NumberSet::up_to(replica.applied))
        }
        _ => hold.changes(),
    };

    let mut reported = NumberSet::default();
    replica_holds(view).for_each(|hold| reported.extend(hold.changes()));
    view.journal_disasters(None)
        .for_each(|hold| reported.extend(unless_copied(hold)));
    if let Some(backup) = view.backup()
        && let Some(hold) = backup.hold
    {
        let mut changes = if backup.is_in_replica {
            hold.changes()
        } else {
            unless_copied(hold)
        };
        if got.chosen.from == RecoveryCopy::Journal
            && hold.before.is_some_and(ModelTime::is_in_future)
            && let Some(journal) = view.machine().journal
            && hold.since > ModelTime::during(journal.first())
        {
            changes = changes.without(NumberSet::up_to(journal.first()));
        }
        reported.extend(changes);
    }

    let damage = view.world.unaccepted_in(got.state).intersect(reported);
    let damage = damage.without(view.world.behind_consent);
    match view.replica() {
        // The program then compares the state with the replica, and refuses the damage that the replica lacks.
        Some(replica) if got.chosen.at_risk == Some(RecoveryRisk::Unjudged) => {
            damage.intersect(NumberSet::up_to(replica.applied))
        }
        _ => damage,
    }
}

/// Returns the replica's hold, and the one that the machine remembers. One behind a gap begins at the last position of
/// the replica that the command knows.
fn replica_holds(view: CommandView<'_>) -> impl Iterator<Item = ModelHold> {
    let applied = view.known_replica().map(|replica| replica.report().applied);
    let both = view.replica().into_iter().chain(view.remembered_replica());
    let holds = both.filter_map(|replica| replica.hold);
    holds.map(move |hold| ModelHold {
        before: hold.before.or(applied),
        ..hold
    })
}

/// Returns the states that the reachable copies are known to have.
///
/// No evidence shows the following:
/// - How far the replica is, in a restore. Only a dated hold and the machine's memory say that.
/// - How a backup whose last good state is dated in the future compares with another copy.
pub fn known_states(view: CommandView<'_>) -> impl Iterator<Item = (RecoveryCopy, StateNumber)> {
    let backup = view.backup();
    let is_misdated = backup.is_some_and(|backup| {
        let good = backup.hold.and_then(|hold| hold.before);
        good.unwrap_or(backup.complete).is_in_future()
    });
    let histories = [
        (RecoveryCopy::Journal, view.machine().journal),
        (RecoveryCopy::Backup, backup.map(|backup| backup.history)),
    ];
    let of_histories = histories.into_iter().flat_map(|(copy, history)| {
        let states = history.map(|history| history.states).unwrap_or_default();
        states.iter().map(move |state| (copy, state))
    });

    let replica = view.replica().filter(|replica| {
        let is_dated = replica.hold.is_some_and(|hold| hold.before.is_some());
        let remembered = view.remembered_replica().map(|replica| replica.applied);
        view.is_promotion() || is_dated || remembered == Some(replica.applied)
    });
    let of_replica = replica.map(|replica| (RecoveryCopy::Replica, replica.applied));
    of_histories.chain(of_replica).filter(move |_| !is_misdated)
}

/// Whether `state` has no unaccepted damage, and the witnesses show that.
///
/// No evidence shows that a state after the beginning of a hold is good, except in two cases:
/// - A consent that the command can read covers the hold.
/// - The hold is the manifest's, and the journal has seen all of its period. That does not count behind a gap of the
///   replica, which may have found damage that no journal shows.
pub fn is_known_good(view: CommandView<'_>, state: StateNumber) -> bool {
    let machine = view.machine();
    let replicas = view.replica().into_iter().chain(view.remembered_replica());
    let consent = replicas.filter_map(|replica| replica.consent).max();

    let backup = view.backup();
    let is_in_replica = backup.is_some_and(|backup| backup.is_in_replica);
    let of_backup = backup.and_then(|backup| backup.hold).filter(|hold| {
        let is_seen_by_journal = machine.journal.is_some_and(|journal| {
            let began = ModelTime::during(journal.first());
            journal.states.contains(state)
                && hold.before >= Some(began).max(consent).max(machine.resumed)
                && !hold.is_behind_gap
        });
        Some(hold.since) > machine.resumed && !is_seen_by_journal
    });

    // What a replica has found behind a gap may be anywhere after the last change that was accepted.
    let passed = backup.and_then(|backup| backup.accepted);
    let of_backup = of_backup.map(|mut hold| {
        if hold.is_behind_gap {
            hold.before = hold.before.min(passed);
        }
        hold
    });

    let is_open = |hold: &ModelHold| Some(hold.since) > consent;
    let mut open = (view.journal_disasters(passed).chain(replica_holds(view)))
        .filter(is_open)
        .chain(of_backup.filter(|hold| is_in_replica || is_open(hold)));

    view.world.unaccepted_in(state).is_empty()
        && open.all(|hold| hold.before.map(ModelTime::state) >= Some(state))
}
