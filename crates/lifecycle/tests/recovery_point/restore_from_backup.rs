//! `restore` with an identity, which prefers the backup.

use driftless_core::model::BrakeHold;

use crate::command::{TestCommand, restore};
use crate::scene::{FUTURE, Scene, purge, purge_in_gap, scene, second};

fn restore_backup() -> TestCommand {
    restore().identity()
}

/// A backup whose writer has seen a purge at second 50.
fn purged() -> Scene {
    scene().backup(0, 90).backup_holds(purge(49, 50))
}

/// A pod was lost at second 40. The next one has found a purge in its first snapshot.
fn purged_between_pods() -> Scene {
    let scene = scene().backup(0, 40).backup(60, 90);
    scene.backup_holds(purge(40, 60))
}

// The state that is wanted.
rows! {
    no_damage: scene().backup(0, 90), restore_backup() => "Backup at its end";
    end_has_the_damage: purged(), restore_backup().at_end() => "Backup at its end";
    named_time_comes_from_the_backup: purged().journal(0, 90), restore_backup().at(30) => "Backup at 30";
    named_time_that_is_not_shipped_yet:
        scene().backup(0, 20).journal(0, 90), restore_backup().at(30) => "Journal at 30";
    time_between_two_pods_leads_back_and_never_past_the_damage:
        purged_between_pods(), restore_backup().at(45) => "Backup lacks 45: [TakeEarlierTime(40)]";
    latest_earlier_time_of_both_histories_is_advised:
        purged_between_pods().journal(0, 43), restore_backup().at(45) => "Backup lacks 45: [TakeEarlierTime(43)]";
    time_before_the_backup_leads_to_no_later_one:
        scene().backup(60, 90), restore_backup().at(45) => "Backup lacks 45: []";
    unreachable_bucket_is_not_replaced_by_the_journal:
        scene().journal(0, 90).bucket_is_unreachable(), restore_backup() => "Unreadable(Backup): []";
    rewind_has_abandoned_the_end_of_the_backup:
        scene().backup(0, 90).backup_says(|backup| backup.abandoned_after = Some(second(30))),
        restore_backup() => "Backup at 30";
}

// Damage.
rows! {
    purge_is_left_out: purged(), restore_backup() => "Backup at 49, before damage";
    purge_between_two_pods: purged_between_pods().journal(60, 90), restore_backup() => "Backup at 40, before damage";
    resumed_purge_is_kept: purged().resumed(50), restore_backup() => "Backup at its end";
    consent_that_the_manifest_lacks:
        purged().replica_of_other_machine(90).replica_consent(55), restore_backup() => "Backup at its end";
    consent_covers_stragglers:
        scene().backup(0, 90).backup_holds(purge(49, 70)).replica(90).replica_consent(55),
        restore_backup() => "Backup at its end";
    earlier_consent_covers_no_second_purge:
        purged().replica(90).replica_consent(30), restore_backup() => "Backup at 49, before damage";
    first_copy_accepts_no_disaster:
        purged().damage_is_in_replica().replica(90).replica_consent(70),
        restore_backup() => "Backup at 49, before damage";
    backup_has_only_the_first_changes_of_the_purge:
        scene().backup(0, 45).journal(0, 90).journal_shows(purge(40, 50)),
        restore_backup() => "Backup at 40, before damage";
    replica_knows_that_the_backup_has_the_first_changes_of_the_purge:
        scene().backup(0, 45).replica_of_other_machine(40).replica_holds(purge(40, 50)),
        restore_backup() => "Backup at 40, before damage";
    journal_dates_the_purge_earlier:
        purged().journal(0, 90).journal_shows(purge(40, 50)), restore_backup() => "Backup at 40, before damage";
    backup_ends_before_the_last_good_time:
        scene().backup(0, 30).backup(60, 90).backup_holds(purge(49, 60)),
        restore_backup() => "Backup at 30, before damage";
    snapshot_behind_a_gap_is_not_trusted:
        scene().backup(0, 20).backup(40, 90).backup_holds(BrakeHold { gap_in: Some(1), ..purge(69, 70) })
            .backup_accepted(20),
        restore_backup() => "Backup at 20, before damage";
    undated_damage_ends_the_restore_with_the_accepted_series:
        scene().backup(0, 20).backup(40, 90).backup_holds(purge_in_gap(41)).backup_accepted(20),
        restore_backup() => "Backup at its end, before damage";
    damage_is_older_than_the_backup:
        scene().backup(60, 90).backup_holds(purge(49, 70)), restore_backup() => "Backup lacks 49: []";
    journal_stands_in_for_a_backup_that_began_too_late:
        scene().backup(60, 90).backup_holds(purge(49, 70)).journal(0, 90).journal_shows(purge(49, 70)),
        restore_backup() => "Journal at 49, before damage";
}

// Another copy is newer.
rows! {
    journal_has_changes_that_are_not_shipped:
        scene().backup(0, 40).journal(0, 90).journal_says(|journal| journal.last_unshipped = Some(second(80))),
        restore_backup() => "Backup at its end, NewerCopy(Journal, 80)";
    journal_has_only_later_heartbeats:
        scene().backup(0, 40).journal(0, 90).replica(90), restore_backup() => "Backup at its end";
    journal_has_good_changes_before_the_purge:
        scene().backup(0, 30).journal(0, 90).journal_shows(purge(49, 50)),
        restore_backup() => "Backup at its end, NewerCopy(Journal, 49)";
    journal_has_ended_between_a_snapshot_on_demand_and_the_purge:
        purged_between_pods().journal(0, 45), restore_backup() => "Backup at 40, before damage, NewerCopy(Journal, 45)";
    replica_is_newer_and_there_is_no_journal:
        scene().backup(0, 40).replica(90), restore_backup() => "Backup at its end, NewerCopy(Replica, 90)";
    replica_holds_damage_that_the_backup_lacks:
        scene().backup(0, 30).replica_of_other_machine(49).replica_holds(purge(49, 50)),
        restore_backup() => "Backup at its end, NewerCopy(Replica, 49)";
    replica_holds_behind_a_gap_and_is_newer:
        scene().backup(0, 30).journal(60, 90).replica(45).replica_holds(purge_in_gap(61)),
        restore_backup() => "Backup at its end, NewerCopy(Replica, 45)";
    replica_has_an_accepted_purge_that_the_backup_lacks:
        scene().backup(0, 49).journal(0, 60).journal_shows(purge(49, 50)).replica(49).replica_consent(70),
        restore_backup() => "Backup at its end, NewerCopy(Replica, 70)";
}

// The order of the chain decides, whatever a clock has said.
rows! {
    snapshot_from_the_future_hides_no_later_change:
        scene().backup(FUTURE, FUTURE).backup(20, 90).backup_accepted(FUTURE), restore_backup() => "Backup at its end";
    snapshot_from_the_past_is_the_newest_state:
        scene().backup(20, 90).backup(5, 5).backup_accepted(90), restore_backup() => "Backup at its end";
    wrong_clock_hides_no_purge_between_two_snapshots:
        scene().backup(FUTURE, FUTURE).backup(60, 60).backup_holds(purge(FUTURE, 60)),
        restore_backup() => format!("Backup at {FUTURE}, before damage");
    wrong_clock_does_not_put_a_second_purge_first:
        scene().backup(FUTURE, FUTURE).backup(60, 90).backup_holds(purge(FUTURE, 60))
            .journal(60, 90).journal_shows(purge(79, 80)),
        restore_backup() => format!("Backup at {FUTURE}, before damage");
    clock_that_was_ahead_has_not_accepted_a_later_purge:
        purged().backup_accepted(FUTURE), restore_backup() => "Backup at 49, before damage";
}
