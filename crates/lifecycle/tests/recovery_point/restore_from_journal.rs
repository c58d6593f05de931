//! `restore` without an identity, which reads this machine's journal.

use driftless_core::model::{BrakeHold, DamageAcceptance};
use driftless_lifecycle::recovery_point::{LaterTimeline, Successor, Wanted, Witness};

use crate::command::{restore, restore_in_place, restore_tables};
use crate::scene::{FUTURE, Scene, purge, purge_in_gap, scene, second};

/// A journal that has seen a purge at second 50.
fn purged() -> Scene {
    scene().journal(0, 90).journal_shows(purge(49, 50))
}

/// A machine that was lost at second 30, and has booted again.
fn returned() -> Scene {
    scene()
        .journal(0, 30)
        .backup(0, 90)
        .superseded_by(Successor::Unnamed {
            journal_end: Some(second(30)),
        })
}

/// A machine that has missed a promotion at second 40.
fn behind_a_promotion() -> Scene {
    scene().journal(0, 60).succession_says(|succession| {
        succession.later_timeline = Some(LaterTimeline {
            number: 2,
            began: second(40),
            host: None,
        });
    })
}

fn after_older_dump() -> Scene {
    let scene = scene().journal(0, 90);
    scene.succession_says(|succession| succession.may_end_with_dump = true)
}

fn accepted(hold: BrakeHold) -> BrakeHold {
    let acceptance = DamageAcceptance {
        damages: Vec::new(),
        through: hold.through.clone(),
        removals: Vec::new(),
        shown_through: hold.through.clone(),
        replaces: false,
    };
    BrakeHold {
        accepted: Some(Box::new(acceptance)),
        ..hold
    }
}

// The state that is wanted.
rows! {
    no_damage: scene().journal(0, 90).replica(90), restore() => "Journal at its end";
    named_time_may_have_damage: purged(), restore().at(60) => "Journal at 60";
    end_has_the_damage: purged(), restore().at_end() => "Journal at its end";
    position_is_left_to_the_reader: purged(), restore().wanting(Wanted::Position) => "Journal at its end";
    time_within_a_backlog:
        scene().journal(0, 20).journal(60, 90), restore().at(40) => "Journal lacks 40: [TakeEarlierTime(20)]";
    time_before_the_journal: scene().journal(50, 90), restore().at(40) => "Journal lacks 40: []";
    new_machine_is_led_to_the_backup: scene().backup(0, 90), restore() => "Journal lacks the state: [ReadBackup]";
    journal_that_cannot_be_searched:
        scene().journal(0, 90).with(|all| all.journal = Witness::Unreadable),
        restore() => "Unreadable(Journal): []";
    wipe_without_a_new_snapshot:
        scene().journal(0, 90).journal_says(|journal| journal.ends_in_gap = true),
        restore() => "JournalEndsInGap: [SeeStatus]";
}

// Damage that the journal has seen.
rows! {
    purge_is_left_out: purged(), restore() => "Journal at 49, before damage";
    first_of_two_purges_counts: purged().journal_shows(purge(69, 70)), restore() => "Journal at 49, before damage";
    resumed_purge_is_kept: purged().resumed(50), restore() => "Journal at its end";
    damage_soon_after_an_accepted_purge:
        purged().resumed(50).journal_shows(purge(69, 70)), restore() => "Journal at 69, before damage";
    journal_dates_a_purge_earlier_than_the_replica:
        purged().replica(55).replica_holds(purge(55, 56)), restore() => "Journal at 49, before damage";
    journal_dates_a_purge_later_than_a_snapshot_on_demand:
        purged().backup(0, 20).backup(60, 60).backup_holds(purge(20, 60)),
        restore() => "Journal at 49, before damage";
    both_sites_have_lost_the_same_items:
        purged().replica(90).backup(0, 90).backup_holds(purge(49, 50)).damage_is_in_replica(),
        restore() => "Journal at 49, before damage";
    backup_has_only_the_first_changes_of_the_purge:
        scene().journal(0, 90).journal_shows(purge(40, 50)).backup(0, 45),
        restore() => "Journal at 40, before damage";
    last_good_time_was_pruned:
        scene().journal(0, 0).journal(60, 90).journal_shows(purge(49, 70)),
        restore() => "Journal lacks 49: [TakeEnd]";
    replica_has_stopped_within_a_backlog:
        purged().replica(49).replica_says(|replica| replica.is_within_backlog = true),
        restore() => "ReplicaIsAhead(49): [FailOver, TakeEnd]";
    pod_returns_after_a_purge_and_has_missed_good_changes:
        scene().journal(0, 20).journal(80, 90).journal_shows(purge(20, 80))
            .backup(0, 60).backup(80, 90).backup_holds(purge(60, 80)),
        restore() => "JournalIsBlind { since: 20, until: 60 }: [ReadBackup, TakeEnd]";
    backup_has_good_changes_from_the_gap_of_the_journal:
        scene().journal(0, 20).journal(80, 90).journal_shows(purge(20, 80)).backup(0, 60),
        restore() => "Journal at 20, before damage, NewerCopy(Backup, 60)";
}

// Damage that only another witness knows.
rows! {
    purge_between_two_pods:
        scene().journal(60, 90).replica_of_other_machine(49).replica_holds(purge(49, 61)),
        restore() => "DamageBeforeJournal: [FailOver, TakeEnd]";
    cluster_was_installed_anew_between_two_pods:
        scene().journal(60, 90).backup(0, 40).backup(60, 90).backup_holds(purge(40, 60)),
        restore() => "DamageBeforeJournal: [ReadBackup, TakeEnd]";
    second_disaster_hides_none_that_only_the_backup_knows:
        scene().journal(60, 90).journal_shows(purge(79, 80)).replica_is_lost()
            .backup(0, 90).backup_holds(purge(49, 80)),
        restore_in_place() => "DamageBeforeJournal: [ReadBackup, TakeEnd]";
    first_copy_on_a_new_pod_accepts_no_disaster:
        scene().journal(60, 90).replica(90)
            .backup(0, 40).backup(60, 90).backup_holds(purge(40, 60)).damage_is_in_replica(),
        restore() => "DamageBeforeJournal: [ReadBackup, TakeEnd]";
    consent_to_a_second_purge_does_not_cover_the_first:
        scene().journal(0, 90).replica(90).replica_consent(80)
            .backup(0, 90).backup_holds(purge(49, 50)).damage_is_in_replica(),
        restore() => "Journal at 49, before damage";
    third_purge_does_not_hide_the_first:
        scene().journal(0, 90).journal_shows(purge(84, 85)).replica(84).replica_consent(80)
            .backup(0, 90).backup_holds(purge(49, 85)).damage_is_in_replica(),
        restore() => "Journal at 49, before damage";
    second_disaster_hides_no_rollback_in_a_gap:
        scene().journal(0, 20).journal(40, 90).journal_shows(purge(69, 70)).replica(20).replica_holds(purge_in_gap(41)),
        restore() => "Journal at 20, before damage";
    journal_has_seen_the_purge_before_the_resync:
        purged().replica(20).replica_holds(purge_in_gap(60)), restore() => "Journal at 49, before damage";
    second_disaster_hides_none_in_the_first_snapshot:
        scene().journal(40, 90).journal_shows(purge(69, 70)).replica(20).replica_holds(purge_in_gap(80)),
        restore() => "Journal lacks 20: [FailOver, TakeEnd]";
    later_date_of_the_manifest_hides_no_damage_in_the_first_snapshot:
        scene().journal(40, 90).journal_shows(purge(69, 70)).replica(20).replica_holds(purge_in_gap(80))
            .backup(0, 90).backup_holds(BrakeHold { gap_in: Some(1), ..purge(69, 80) }),
        restore() => "Journal lacks 20: [ReadBackup, FailOver, TakeEnd]";
    damage_in_a_gap_that_nothing_dates:
        scene().journal(40, 90).replica_of_other_machine(20).replica_holds(purge_in_gap(41)),
        restore() => "UndatedDamage: [FailOver, FindTime]";
    replica_has_passed_the_time_at_which_the_manifest_dates_a_gap:
        scene().journal(0, 30).journal(60, 90).journal_shows(purge(30, 60)).replica(30).replica_holds(purge_in_gap(61))
            .backup(0, 90).backup_holds(BrakeHold { gap_in: Some(1), ..purge(10, 61) }),
        restore() => "Journal at 10, before damage, NewerCopy(Replica, 30)";
    replica_was_lost_with_its_hold:
        scene().journal(0, 20).journal(40, 90).replica(20).remembers(purge_in_gap(41)).replica_is_lost(),
        restore() => "Journal at 20, before damage";
    remembered_hold_was_accepted_since:
        scene().journal(0, 90).replica(20).remembers(purge_in_gap(41)).replica_holds(accepted(purge_in_gap(41))),
        restore() => "Journal at its end";
    remembered_hold_has_ended:
        scene().journal(0, 90).replica(90).remembers(purge_in_gap(41)),
        restore() => "Journal at its end";
    remembered_hold_was_accepted_on_another_machine:
        scene().journal(0, 90).replica(20).remembers(purge_in_gap(41)).replica_consent(45),
        restore() => "Journal at its end";
    consent_on_another_machine_may_be_for_other_damage:
        scene().journal(0, 90).replica(20).remembers(purge_in_gap(41)).replica_consent(45).bucket_is_unreachable(),
        restore() => "Journal at 20, before damage, NewerCopy(Replica, 45)";
    journal_has_the_last_word_on_what_it_has_followed:
        scene().journal(0, 90).backup(0, 90).backup_holds(purge(49, 50)), restore() => "Journal at its end";
    journal_has_the_last_word_on_undated_damage_without_a_gap:
        scene().journal(0, 90).replica(40).replica_holds(BrakeHold { gap_in: None, ..purge_in_gap(50) }),
        restore() => "Journal at its end";
    resume_for_the_backup_ends_no_hold_of_the_replica:
        scene().journal(0, 90).journal_shows(purge(69, 70)).resumed(55).replica(49).replica_holds(purge(49, 60)),
        restore() => "Journal at 49, before damage";
    clock_that_was_ahead_hides_no_purge_before_the_journal:
        scene().journal(60, 90).backup(FUTURE, FUTURE).backup(60, 90).backup_holds(purge(FUTURE, 60)),
        restore() => "DamageBeforeJournal: [ReadBackup, TakeEnd]";
    clock_that_was_ahead_has_not_accepted_a_later_purge:
        purged().backup(0, 90).backup_accepted(FUTURE).backup_holds(purge(49, 50)),
        restore() => "Journal at 49, before damage";
}

// A new journal whose source may be another cluster.
rows! {
    new_journal_of_the_same_cluster: scene().journal(60, 90).backup(0, 40), restore() => "Journal at its end";
    new_journal_without_another_copy: scene().journal(60, 90), restore() => "Journal at its end";
    new_journal_of_a_wiped_source:
        scene().journal(60, 90).replica_of_other_machine(40).with(|all| all.journal_cluster = Witness::Absent),
        restore() => "OtherCluster: [FailOver, TakeEnd]";
    new_journal_of_another_cluster:
        scene().journal(60, 90).backup(0, 40).with(|all| all.journal_cluster = Witness::Known("new".to_owned())),
        restore() => "OtherCluster: [ReadBackup, TakeEnd]";
    new_journal_that_is_damaged_is_left_to_the_restore:
        scene().journal(60, 90).backup(0, 40).with(|all| all.journal_cluster = Witness::Unreadable),
        restore() => "Journal at its end";
}

// A journal that another machine has superseded is never the newest state.
rows! {
    superseded_journal_is_not_the_newest_state:
        returned(), restore() => "Outrun(Unnamed { journal_end: Some(30) }): [ReadBackup, TakeEarlierTime(30)]";
    superseded_journal_is_not_the_newest_state_of_tables:
        returned(), restore_tables() => "Outrun(Unnamed { journal_end: Some(30) }): [ReadBackup, TakeEarlierTime(30)]";
    superseded_journal_is_not_restored_in_place:
        returned().superseded_by(Successor::Backup(second(90))),
        restore_in_place().at_end() => "Outrun(Backup(90)): [ReadBackup]";
    superseded_journal_names_the_other_machine:
        scene().journal(0, 30).superseded_by(Successor::Host("b".to_owned())),
        restore_in_place() => "Outrun(Host(\"b\")): []";
    superseded_journal_lacks_later_locks:
        returned(), restore().at(20) => "Outrun(Unnamed { journal_end: Some(30) }): [ReadBackup, TakeExactState]";
    superseded_journal_has_an_exact_state: returned(), restore_in_place().at(20).exact() => "Journal at 20";
    superseded_journal_has_earlier_tables: returned(), restore_tables().at(20) => "Journal at 20";
    end_of_a_superseded_journal_may_be_copied: returned(), restore().at_end() => "Journal at its end";
    journal_has_ended_before_the_damage_that_the_replica_holds:
        scene().journal(0, 30).replica(30).replica_holds(purge(49, 50)),
        restore() => "Journal lacks 49: [FailOver, TakeEnd]";
    end_of_a_superseded_journal_is_not_advised_in_place:
        scene().journal(0, 30).replica(30).replica_holds(purge(49, 50)).superseded_by(Successor::Host("b".to_owned())),
        restore_in_place() => "Journal lacks 49: [FailOver]";
    superseded_journal_without_a_good_state_names_the_other_machine:
        scene().journal(60, 70).replica(49).remembers(purge(49, 61)).superseded_by(Successor::Host("b".to_owned())),
        restore_in_place() => "Outrun(Host(\"b\")): []";
    purge_was_resumed_on_another_machine:
        purged().backup(0, 90), restore_tables() => "Journal at 49, before damage, NewerCopy(Backup, 90)";
    purge_was_accepted_for_the_replica_on_another_machine:
        purged().replica(49).replica_consent(95),
        restore_tables() => "Journal at 49, before damage, NewerCopy(Replica, 95)";
    replica_holds_a_purge_after_the_one_that_was_accepted_on_another_machine:
        purged().replica(49).replica_consent(60).replica_holds(purge(79, 80)),
        restore_tables() => "Journal at 49, before damage, NewerCopy(Replica, 79)";
    backup_confirms_a_consent_on_another_machine:
        purged().replica(49).replica_consent(60).backup(0, 90), restore() => "Journal at its end";
    end_of_an_earlier_timeline: behind_a_promotion(), restore_in_place() => "LaterTimeline: []";
    time_that_a_rewind_has_abandoned: behind_a_promotion(), restore_in_place().at(50).exact() => "LaterTimeline: []";
    time_before_the_promotion: behind_a_promotion(), restore_in_place().at(30) => "Journal at 30";
    abandoned_timeline_by_its_name:
        scene().journal(0, 60).with(|all| all.succession = Witness::Absent),
        restore_in_place() => "Journal at its end";
    journal_may_end_with_an_older_dump: after_older_dump(), restore_in_place() => "MayEndWithDump: [FindTime]";
    time_before_an_older_dump: after_older_dump(), restore_in_place().at(30) => "Journal at 30";
}
