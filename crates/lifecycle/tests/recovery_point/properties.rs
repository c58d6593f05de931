//! What holds for any evidence, even if the witnesses contradict each other.

use driftless_core::model::{BrakeHold, DetectedDamage};
use driftless_lifecycle::AdvisedCommand;
use driftless_lifecycle::recovery_point::{
    LaterTimeline, Moment, MomentProof, Question, RecoveryAdvice, RecoveryCopy, RecoveryObstacle,
    RecoveryOverrides, Successor, Wanted, Witness,
};
use proptest::collection::vec;
use proptest::option::weighted;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};

use crate::command::{
    TestCommand, promote, promote_tables, restore, restore_in_place, restore_tables,
};
use crate::scene::{Scene, Series, purge, purge_in_gap, scene, second};

/// There are few times, so that many are equal.
fn any_time() -> impl Strategy<Value = i64> {
    0..12_i64
}

fn any_hold() -> impl Strategy<Value = BrakeHold> {
    prop_oneof![
        6 => (any_time(), 1..4_i64).prop_map(|(before, length)| purge(before, before + length)),
        // A wrong clock may put the times in any order.
        1 => (any_time(), any_time()).prop_map(|(before, since)| purge(before, since)),
        2 => any_time().prop_map(purge_in_gap),
        1 => any_time().prop_map(|time| BrakeHold { damage: DetectedDamage::Rewind, ..purge(time, 12) }),
    ]
}

/// Returns the series of a history, in their order.
fn any_history() -> impl Strategy<Value = Vec<Series>> {
    vec(any_time(), 0..6).prop_map(|mut times| {
        times.sort_unstable();
        let (pairs, _odd) = times.as_chunks();
        pairs.iter().map(|&[first, last]| (first, last)).collect()
    })
}

prop_compose! {
    fn any_histories()(
        journal in any_history(),
        disasters in vec(any_hold(), 0..3),
        ends_in_gap in prop::bool::weighted(0.1),
        backup in any_history(),
        hold in weighted(0.5, any_hold()),
        accepted in any_time(),
        is_in_replica in prop::bool::weighted(0.2),
        is_unreachable in prop::bool::weighted(0.1),
    ) -> Scene {
        let mut all = scene();
        all = journal.iter().fold(all, |all, &(first, last)| all.journal(first, last));
        all = backup.iter().fold(all, |all, &(first, last)| all.backup(first, last));
        if !journal.is_empty() {
            all = all.journal_says(|journal| (journal.disasters, journal.ends_in_gap) = (disasters, ends_in_gap));
        }
        if !backup.is_empty() {
            all = all.backup_accepted(accepted);
            all = all.backup_says(|backup| (backup.hold, backup.is_in_replica) = (hold, is_in_replica));
        }
        if is_unreachable { all.bucket_is_unreachable() } else { all }
    }
}

prop_compose! {
    fn any_scene()(
        mut all in any_histories(),
        applied in weighted(0.7, any_time()),
        hold in weighted(0.5, any_hold()),
        consent in weighted(0.2, any_time()),
        remembered in weighted(0.2, any_hold()),
        resumed in weighted(0.2, any_time()),
        successor in weighted(0.2, select(vec![Successor::Host("b".to_owned()), Successor::Backup(second(12))])),
        promotion in weighted(0.1, any_time()),
        is_wiped in prop::bool::weighted(0.2),
    ) -> Scene {
        if let Some(applied) = applied {
            all = all.replica(applied);
            all = all.replica_says(|replica| (replica.hold, replica.consent) = (hold, consent.map(second)));
        }
        if is_wiped {
            all = all.with(|all| all.journal_cluster = Witness::Absent);
        }
        let later = promotion.map(|began| LaterTimeline { number: 2, began: second(began), host: None });
        all.with(|all| (all.cache.replica_hold, all.cache.resumed) = (remembered, resumed.map(second)))
            .succession_says(|known| (known.successor, known.later_timeline) = (successor, later))
    }
}

prop_compose! {
    fn any_command()(
        command in select(vec![restore(), restore_in_place(), restore_tables(), promote(), promote_tables()]),
        wanted in prop_oneof![
            4 => Just(Wanted::LastGood),
            3 => any_time().prop_map(|time| Wanted::At(second(time))),
            1 => select(vec![Wanted::End, Wanted::Position]),
        ],
        has_identity: bool,
        accept_damage in prop::bool::weighted(0.1),
        exact in prop::bool::weighted(0.2),
    ) -> TestCommand {
        TestCommand { wanted, has_identity, overrides: RecoveryOverrides { accept_damage, exact }, ..command }
    }
}

const WITNESSES: &[Question] = &[
    Question::Replica,
    Question::Journal,
    Question::Backup,
    Question::JournalCluster,
    Question::Succession,
];

proptest! {
    #![proptest_config(ProptestConfig { cases: 3000, failure_persistence: None, ..ProptestConfig::default() })]

    /// The scene fails if a question is asked twice. Looking a moment up in the backup is a download.
    #[test]
    fn choice_ends_after_few_questions_and_repeats_none(scene in any_scene(), command in any_command()) {
        let (_, asked) = scene.run(command);
        let downloads = asked.iter().filter(|one| matches!(one, Question::Coverage(RecoveryCopy::Backup, _)));
        let allowed = if command.has_identity { 3 } else { 0 };
        prop_assert!(downloads.count() <= allowed && asked.len() <= 12, "{asked:?}");
    }

    #[test]
    fn answers_that_nobody_asked_for_change_nothing(
        scene in any_scene(),
        command in any_command(),
        unasked in subsequence(WITNESSES, 0..=WITNESSES.len()),
    ) {
        prop_assert_eq!(scene.run(command).0, scene.run_after(&unasked, command).0);
    }

    #[test]
    fn restore_of_a_named_state_asks_no_witness_for_damage(scene in any_scene(), command in any_command()) {
        if !command.is_promotion() && command.wanted != Wanted::LastGood {
            let (_, asked) = scene.run(command);
            prop_assert!(asked.iter().all(|one| matches!(one, Question::Coverage(..) | Question::Succession)));
        }
    }

    /// The program opens only the states that it has looked up.
    #[test]
    fn chosen_state_was_looked_up_and_exists(scene in any_scene(), command in any_command()) {
        if let (Ok(chosen), asked) = scene.run(command) && chosen.from != RecoveryCopy::Replica {
            prop_assert!(asked.contains(&Question::Coverage(chosen.from, chosen.moment)));
            match scene.look_up(chosen.from, chosen.moment) {
                MomentProof::Proven { .. } => prop_assert_eq!(chosen.at, chosen.moment.time()),
                MomentProof::Missing { earlier, .. } => prop_assert!(earlier.is_some() && chosen.at == earlier),
                MomentProof::Unreadable => prop_assert!(false, "{chosen:?}"),
            }
        }
    }

    #[test]
    fn named_time_is_taken_exactly_or_refused(scene in any_scene(), command in any_command(), time in any_time()) {
        if let (Ok(chosen), _) = scene.run(command.at(time)) {
            prop_assert_eq!(chosen.at, Some(second(time)));
        }
    }

    #[test]
    fn refusal_has_advice_or_is_a_lack_of_data(scene in any_scene(), command in any_command()) {
        if let (Err(refusal), _) = scene.run(command) && refusal.advice.is_empty() {
            // The texts of the last two name the machine that has the data.
            let lacks_data = matches!(
                refusal.obstacle,
                RecoveryObstacle::Lacks(..)
                    | RecoveryObstacle::Unreadable(_)
                    | RecoveryObstacle::Outrun(_)
                    | RecoveryObstacle::LaterTimeline(_)
            );
            prop_assert!(lacks_data, "{refusal:?}");
        }
    }

    #[test]
    fn advised_time_is_earlier_and_a_history_has_it(
        scene in any_scene(),
        command in any_command(),
        named in any_time(),
    ) {
        let advice = scene.run(command.at(named)).0.err().map(|refusal| refusal.advice);
        for advice in advice.into_iter().flatten() {
            if let RecoveryAdvice::TakeEarlierTime(time) = advice {
                let proofs = [RecoveryCopy::Journal, RecoveryCopy::Backup]
                    .map(|copy| scene.look_up(copy, Moment::Named(time)));
                let is_proven = proofs.iter().any(|proof| matches!(proof, MomentProof::Proven { .. }));
                prop_assert!(is_proven && time < second(named));
            }
            if let RecoveryAdvice::Run(AdvisedCommand::PromoteBeforeDamage(Some(time))) = advice {
                prop_assert!(time < second(named));
            }
        }
    }

    #[test]
    fn superseded_journal_is_never_the_newest_state(scene in any_scene(), command in any_command()) {
        let scene = scene.superseded_by(Successor::Backup(second(12)));
        if let (Ok(chosen), _) = scene.run(command.wanting(Wanted::LastGood)) {
            prop_assert!(chosen.from != RecoveryCopy::Journal || chosen.at.is_some());
        }
    }
}
