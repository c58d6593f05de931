//! What the brake's hold, a chosen time and a damaged primary change.

use driftless_lifecycle::ConfiguredSite::{Dst, Src};
use driftless_lifecycle::LifecycleCommand::*;
use driftless_lifecycle::*;

use crate::scenario::*;

const PROMOTION: &str = "fence dst, record dst primary on 2, release dst";

#[test]
fn a_held_replica_is_promoted_to_the_moment_before_the_damage() {
    let cluster = Scenario::new().held(deletions());
    for command in [promote(Dst), promote_at(Dst, 10)] {
        cluster.assert_steps(command, &format!("rewind dst to 10, {PROMOTION}"));
    }
    cluster.assert_steps(promote_at(Dst, 9), &format!("rewind dst to 9, {PROMOTION}"));

    let without_history = cluster.with(|next| next.evidence.can_rewind = false);
    without_history.assert_steps(promote(Dst), PROMOTION);
}

#[test]
fn held_changes_need_consent() {
    let cluster = Scenario::new().held(deletions());
    cluster.assert_refused(
        promote_at(Dst, 11),
        Refusal::AfterDamage(second(11), deletions().into()),
    );
    cluster.assert_refused(Forget, Refusal::Held(deletions().into()));
    cluster.assert_steps(Resume, "accept dst");

    let agreed = cluster.accept_held();
    agreed.assert_steps(
        promote_at(Dst, 11),
        &format!("rewind dst to 11, {PROMOTION}"),
    );
    agreed.assert_steps(
        promote(Dst),
        &format!("accept dst, catch up dst, {PROMOTION}"),
    );
}

#[test]
fn an_accepted_hold_is_no_obstacle() {
    let cluster = Scenario::new().held(accepted(&deletions()));
    cluster.assert_steps(promote(Dst), &format!("catch up dst, {PROMOTION}"));
    cluster.assert_steps(Forget, "release dst");
}

#[test]
fn an_interrupted_rewind_is_finished_whatever_was_accepted() {
    let cluster = Scenario::new()
        .held(accepted(&unfinished_rewind()))
        .accept_held();
    cluster.assert_steps(promote(Dst), &format!("rewind dst to 10, {PROMOTION}"));
}

#[test]
fn a_primary_is_not_rewound_again() {
    let cluster = Scenario::new().after(promote_at(Dst, 10));
    cluster.assert_steps(promote_at(Dst, 10), "release dst");
    cluster.assert_refused(promote_at(Dst, 9), Refusal::TooLateToRewind(Dst, second(9)));
}

#[test]
fn a_chosen_time_is_on_the_current_timeline_unless_the_site_s_own_hold_names_it() {
    let outdated = Scenario::promoted().source_lost();
    let parent = |cluster: &Scenario, at| cluster.after(promote_at(Src, at)).fork().parent;

    assert_eq!(parent(&outdated, 10), TimelineId(1));
    assert_eq!(parent(&outdated.held(deletions()), 9), TimelineId(1));
    assert_eq!(
        parent(&outdated.held(unfinished_rewind()), 10),
        TimelineId(1)
    );
    assert_eq!(parent(&outdated.held(deletions()), 10), TimelineId::INITIAL);
}

#[test]
fn a_site_that_was_left_by_a_rewind_keeps_the_damage_until_its_failback() {
    let cluster = Scenario::new().after(promote_at(Dst, 10));
    assert_eq!(cluster.topology().rewound_from(Src), Some(second(10)));
    assert_eq!(cluster.topology().rewound_from(Dst), None);
    assert_eq!(cluster.after(Failback).topology().rewound_from(Src), None);
}

#[test]
fn a_hold_at_the_primary_holds_nothing() {
    let cluster = Scenario::promoted().held(deletions());
    cluster.assert_steps(Resume, "");
    cluster.assert_steps(Forget, "release dst");
    cluster
        .remembered()
        .without_record(Dst)
        .assert_steps(Forget, "release dst");

    // The promotion was killed after its commit point.
    Scenario::promoted()
        .held(unfinished_rewind())
        .assert_steps(Forget, "release dst");
}

#[test]
fn a_dump_of_a_half_rewound_site_is_no_cluster() {
    let cluster = Scenario::promoted()
        .remembered()
        .without_record(Dst)
        .held(unfinished_rewind());
    cluster.assert_refused(Forget, Refusal::PrimaryLost(Dst));
}

#[test]
fn a_damaged_primary_does_not_overwrite_the_last_good_copy() {
    let cluster =
        Scenario::promoted().with(|next| next.evidence.primary_damage = Some(deletions()));
    for command in [Failback, promote(Dst)] {
        cluster.assert_refused(command, Refusal::PrimaryDamaged(Dst, deletions().into()));
    }
    assert_eq!(
        cluster.accept_held().decide(Failback),
        Scenario::promoted().decide(Failback)
    );

    let wiped = Scenario::promoted().wiped(Dst).accept_held();
    for command in [Failback, promote(Dst), Gate(Dst)] {
        wiped.assert_refused(command, Refusal::PrimaryLost(Dst));
    }
}
