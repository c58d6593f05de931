//! `promote`, which takes the replica as it is or rewinds it.

use driftless_core::model::{BrakeHold, DetectedDamage};

use crate::command::{promote, promote_tables};
use crate::scene::{Scene, purge, purge_in_gap, scene};

/// A replica whose brake holds a purge of second 50.
fn held() -> Scene {
    scene().replica(49).replica_holds(purge(49, 50))
}

/// A replica that has lost the same items as the source at second 50, so that its brake has seen nothing.
fn purged_on_both_sites() -> Scene {
    let scene = scene().replica(90).journal(0, 90);
    scene.journal_shows(purge(49, 50))
}

/// A pod was lost at second 40. The next one has started at second 60, after a purge.
fn purged_between_pods() -> Scene {
    let scene = scene().journal(60, 90).backup(0, 40).backup(60, 90);
    scene.replica(49).replica_holds(purge(49, 61))
}

fn rewind(hold: BrakeHold) -> Scene {
    scene().replica(90).replica_holds(BrakeHold {
        damage: DetectedDamage::Rewind,
        ..hold
    })
}

// Without a hold.
rows! {
    no_damage: scene().replica(90).journal(0, 90), promote() => "Replica at its end";
    unreachable_bucket_does_not_keep_the_cluster_down:
        scene().replica(90).bucket_is_unreachable(), promote() => "Replica at its end";
    damage_that_the_replica_lacks_is_left_to_its_brake:
        scene().replica(30).journal(0, 90).journal_shows(purge(49, 50)), promote() => "Replica at its end";
    named_time: scene().replica(90).journal(0, 90), promote().at(30) => "Journal at 30";
    named_time_on_a_new_pod: scene().replica(90).backup(0, 90), promote().at(30) => "Journal lacks 30: [ReadBackup]";
    named_time_from_the_backup: scene().replica(90).backup(0, 90), promote().at(30).identity() => "Backup at 30";
    disaster_that_only_the_journal_has:
        scene().replica(30).journal(0, 90).journal_shows(purge(49, 50)),
        promote().at(60) => "60 is too late: [Run(PromoteBeforeDamage(Some(49))), Run(PromoteWithDamage(60))]";
    disaster_that_only_a_snapshot_of_the_backup_has:
        scene().replica(30).backup(0, 30).backup(60, 60).backup_holds(purge(30, 60)),
        promote().at(60).identity()
            => "60 is too late: [Run(PromoteBeforeDamage(Some(30))), Run(PromoteWithDamage(60))]";
    disaster_in_a_snapshot_after_the_end_of_the_journal:
        scene().replica(30).journal(0, 30).backup(0, 30).backup(60, 60).backup_holds(purge(30, 60)),
        promote().at(60).identity()
            => "60 is too late: [Run(PromoteBeforeDamage(Some(30))), Run(PromoteWithDamage(60))]";
    snapshot_that_no_brake_has_passed:
        scene().replica(30).backup(0, 30).backup(60, 60).backup_accepted(30),
        promote().at(60).identity() => "Backup at 60, Unjudged";
    new_pod_knows_which_purge_was_accepted:
        scene().replica(60).replica_consent(55).backup(0, 90).backup_holds(purge(49, 50)).backup_accepted(90),
        promote().at(90).identity() => "Backup at 90";
}

// Damage that has reached the replica.
rows! {
    purge_of_both_sites:
        purged_on_both_sites(),
        promote() => "90 is too late: [Run(PromoteBeforeDamage(Some(49))), Run(PromoteWithDamage(90))]";
    purge_of_both_sites_is_undone: purged_on_both_sites(), promote().at(49) => "Journal at 49";
    purge_of_both_sites_is_accepted: purged_on_both_sites(), promote().at(90).accept_held() => "Journal at 90";
    purge_of_both_sites_was_resumed: purged_on_both_sites().resumed(50), promote() => "Replica at its end";
    purge_of_both_sites_on_a_new_pod:
        scene().replica(90).backup(0, 90).backup_holds(purge(49, 50)),
        promote() => "90 is too late: [Run(PromoteBeforeDamage(Some(49))), Run(PromoteWithDamage(90))]";
    first_copy_accepts_no_disaster:
        scene().replica(55).backup(0, 40).backup(60, 90).backup_holds(purge(40, 60)).damage_is_in_replica(),
        promote() => "55 is too late: [Run(PromoteBeforeDamage(Some(40))), Run(PromoteWithDamage(55))]";
    hold_hides_no_earlier_purge_of_both_sites:
        purged_on_both_sites().replica(69).replica_holds(purge(69, 70)),
        promote() => "69 is too late: [Run(PromoteBeforeDamage(Some(49))), Run(PromoteWithDamage(69))]";
    hold_hides_no_earlier_purge_that_only_the_backup_knows:
        scene().replica(69).replica_holds(purge(69, 70)).backup(0, 60).backup_holds(purge(49, 50)),
        promote() => "69 is too late: [Run(PromoteBeforeDamage(Some(49))), Run(PromoteWithDamage(69))]";
    hold_behind_a_gap_hides_no_earlier_purge_of_both_sites:
        purged_on_both_sites().replica(60).replica_holds(purge_in_gap(80)),
        promote() => "60 is too late: [Run(PromoteBeforeDamage(Some(49))), Run(PromoteWithDamage(60))]";
    refused_command_is_not_advised_again:
        scene().replica(90).backup(0, 90).backup_holds(purge_in_gap(50)).damage_is_in_replica(),
        promote() => "90 is too late: [Run(PromoteWithDamage(90))]";
    damage_can_only_be_accepted:
        scene().replica(90).backup(0, 80).backup_holds(purge_in_gap(50)).damage_is_in_replica(),
        promote().identity() => "90 is too late: [Run(Resume)]";
}

// With a hold.
rows! {
    hold_is_rewound_from_the_journal: held().journal(0, 90), promote() => "Journal at 49, before damage";
    hold_is_rewound_from_the_backup: held().backup(0, 90), promote().identity() => "Backup at 49, before damage";
    hold_is_accepted: held().journal(0, 90), promote().accept_held() => "Replica at its end";
    tables_are_not_rewound: held().journal(0, 90), promote_tables() => "Replica at its end";
    journal_remembers_what_a_restarted_brake_forgot:
        held().journal(0, 90).journal_shows(purge(40, 50)), promote() => "Journal at 40, before damage";
    gap_of_a_pod_that_returns_does_not_date_the_hold:
        held().journal(0, 20).journal(80, 90).journal_shows(purge(20, 80)),
        promote() => "Replica at 49, before damage, NotRewound(None)";
    hold_without_a_history: held(), promote() => "Replica at 49, before damage, NotRewound(None)";
    new_pod_is_led_to_the_backup:
        held().backup(0, 90), promote() => "Replica at 49, before damage, NotRewound(Some(ReadBackup))";
    damage_between_two_pods_leads_to_the_last_state_of_the_first:
        purged_between_pods(),
        promote().identity() => "Replica at 49, before damage, NotRewound(Some(TakeEarlierTime(40)))";
    time_between_two_pods_leads_back_and_never_past_the_damage:
        purged_between_pods(), promote().at(45).identity() => "Backup lacks 45: [TakeEarlierTime(40)]";
    last_state_of_the_first_pod: purged_between_pods(), promote().at(40).identity() => "Backup at 40, before damage";
    advised_time_that_no_history_has:
        held(), promote().at(49) => "Replica at 49, before damage, NotRewound(None)";
    damage_may_be_older_than_the_backup:
        scene().replica(60).replica_holds(purge(40, 70)).backup(50, 90),
        promote().identity() => "Replica at 40, before damage, NotRewound(Some(TakeFirstBackedUp(50)))";
    backup_that_is_newer_than_the_replica_is_not_advised:
        held().backup(60, 90), promote().identity() => "Replica at 49, before damage, NotRewound(None)";
    time_after_the_held_damage:
        held().journal(0, 90),
        promote().at(60) => "60 is too late: [Run(PromoteBeforeDamage(Some(49))), Run(PromoteWithDamage(60))]";
    damaged_state_that_no_history_has_is_not_offered:
        held(), promote().at(60) => "60 is too late: [Run(PromoteBeforeDamage(Some(49)))]";
    snapshot_has_the_damage_before_the_replica_has_read_it:
        scene().replica(30).replica_holds(purge(70, 71)).backup(0, 30).backup(60, 60).backup_holds(purge(30, 60)),
        promote().at(60).identity()
            => "60 is too late: [Run(PromoteBeforeDamage(Some(30))), Run(PromoteWithDamage(60))]";
}

// With a hold behind a gap, which has no time.
rows! {
    replica_is_taken_as_the_brake_has_kept_it:
        scene().replica(20).replica_holds(purge_in_gap(60)), promote() => "Replica at its end, before damage";
    journal_has_good_changes_after_the_gap:
        scene().replica(20).replica_holds(purge_in_gap(60)).journal(0, 20).journal(30, 90).journal_shows(purge(49, 50)),
        promote() => "Replica at its end, before damage, NewerCopy(Journal, 49)";
    journal_has_resumed_changes_after_the_gap:
        scene().replica(20).replica_holds(purge_in_gap(60)).journal(0, 20).journal(30, 90).resumed(50),
        promote() => "Replica at its end, before damage, NewerCopy(Journal, 50)";
    time_before_the_gap:
        scene().replica(20).replica_holds(purge_in_gap(60)).journal(0, 20),
        promote().at(10) => "Journal at 10, before damage";
    time_between_the_snapshot_and_the_resync:
        scene().replica(20).replica_holds(purge_in_gap(60)).journal(0, 20).journal(50, 90).journal_shows(purge(20, 50)),
        promote().at(55) => "55 is too late: [Run(PromoteBeforeDamage(Some(20))), Run(PromoteWithDamage(55))]";
    time_of_the_resync:
        scene().replica(20).replica_holds(purge_in_gap(60)).journal(50, 90),
        promote().at(60) => "60 is too late: [Run(PromoteBeforeDamage(None)), Run(PromoteWithDamage(60))]";
    new_journal_may_begin_with_the_damage:
        scene().replica(20).replica_holds(purge_in_gap(60)).journal(50, 90),
        promote().at(55) => "Journal at 55, before damage, Unjudged";
}

// An interrupted rewind.
rows! {
    rewind_is_continued: rewind(purge(30, 95)).journal(0, 90), promote() => "Journal at 30";
    rewind_to_another_time: rewind(purge(30, 95)).journal(0, 90), promote().at(60) => "Journal at 60";
    rewind_on_a_new_pod: rewind(purge(30, 95)).backup(0, 90), promote() => "Journal lacks 30: [ReadBackup]";
    rewind_without_a_time: rewind(purge_in_gap(95)), promote() => "Replica at its end";
}
