//! The damage that `resume` accepts, and that `failback` must not copy.

use driftless_core::model::{BrakeHold, DetectedDamage};
use driftless_lifecycle::recovery_point::{
    RECORDED_DAMAGES, Witness, merge_holds, unaccepted_damage,
};

use crate::scene::{Scene, purge, purge_in_gap, scene, second};

#[test]
fn unaccepted_damage_is_what_no_replica_holds() {
    let purged = || scene().backup(0, 90).backup_holds(purge(49, 50));
    let dumped = || {
        scene().backup(0, 90).backup_holds(BrakeHold {
            damage: DetectedDamage::LostPromotion,
            ..purge(49, 50)
        })
    };
    let with_source = |scene: Scene, source| scene.with(|all| all.source = source);

    let rows = [
        ("no damage", scene().backup(0, 90), None),
        ("only a backup", purged(), Some((49, 50))),
        ("resumed", purged().resumed(50), None),
        ("resumed in part", purged().resumed(49), Some((49, 50))),
        ("the replica will hold it", purged().replica(40), None),
        (
            "a first copy has it",
            purged().replica(90).damage_is_in_replica(),
            Some((49, 50)),
        ),
        (
            "the journal has more",
            purged().journal(0, 90).journal_shows(purge(69, 70)),
            Some((49, 70)),
        ),
        (
            "the source shows it",
            with_source(scene(), Witness::Known(purge(10, 20))),
            Some((10, 20)),
        ),
        ("an older dump", dumped(), Some((49, 50))),
        (
            "the sites have accepted that dump",
            with_source(dumped(), Witness::Absent),
            None,
        ),
    ];
    for (name, scene, expected) in rows {
        let found = unaccepted_damage(&scene.answers).map(|hold| (hold.before, hold.since));
        let expected = expected.map(|(before, since)| (Some(second(before)), second(since)));
        assert_eq!(found, expected, "{name}");
    }
}

#[test]
fn merged_hold_keeps_the_gap_and_the_known_time() {
    let merged = merge_holds(purge(49, 50), purge_in_gap(70));
    let times = (merged.before, merged.since, merged.gap_in);
    assert_eq!(times, (Some(second(49)), second(70), Some(1)));
    assert_eq!(merged.named().count(), 1);
}

#[test]
fn merged_hold_names_a_limited_number_of_damages() {
    let holds = (0..2 * RECORDED_DAMAGES)
        .map(|n| BrakeHold::new(DetectedDamage::Source(n.to_string()), second(1)));
    let merged = holds.reduce(merge_holds).unwrap();
    assert_eq!(merged.named().count(), RECORDED_DAMAGES);
}
