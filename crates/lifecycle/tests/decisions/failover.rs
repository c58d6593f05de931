//! Promotions and failbacks of a healthy cluster, and what a silent site changes.

use driftless_lifecycle::ConfiguredSite::{Dst, Src};
use driftless_lifecycle::LifecycleCommand::*;
use driftless_lifecycle::*;

use crate::scenario::*;

fn direction(source: ConfiguredSite, timeline: u64, is_seeded: bool) -> ReplicationDirection {
    ReplicationDirection {
        source,
        timeline: TimelineId(timeline),
        is_seeded,
    }
}

#[test]
fn timeline_1_needs_no_record() {
    let cluster = Scenario::new();
    assert_eq!(cluster.topology().certainty(), TopologyCertainty::Known);
    assert_eq!(
        cluster.topology().direction(),
        ReplicationDirection::INITIAL
    );
    assert!(!cluster.topology().is_promoted(Src));

    for command in [Run, Follow(Dst), Copy(Dst)] {
        cluster.assert_steps(command, "replicate to dst");
    }
    cluster.assert_steps(Capture, "protect src");
    cluster.assert_steps(Backup, "protect src");
    cluster.assert_steps(Gate(Src), "open src");
    cluster.assert_steps(Resume, "");
    cluster.assert_steps(Forget, "release dst");

    cluster.assert_refused(Gate(Dst), Refusal::StillReplica(Dst));
    for command in [Follow(Src), Copy(Src), Failback, promote(Src)] {
        cluster.assert_refused(command, Refusal::NeverPromoted);
    }
}

#[test]
fn a_promotion_begins_a_timeline() {
    Scenario::new().assert_steps(
        promote(Dst),
        "catch up dst, fence dst, record dst primary on 2, release dst",
    );

    let fork = TimelineFork {
        parent: TimelineId::INITIAL,
        rewound_to: None,
        began: second(100),
        cause: TimelineForkCause::Promotion,
        location: Scenario::new().pair.location(Dst),
        cluster: Some("ours".to_owned()),
    };
    assert_eq!(Scenario::promoted().fork(), fork);
}

#[test]
fn a_promoted_site_is_protected_and_never_written() {
    let cluster = Scenario::promoted();
    assert_eq!(cluster.topology().direction(), direction(Src, 1, true));

    for command in [Run, Capture, Backup] {
        cluster.assert_steps(command, "protect dst");
    }
    cluster.assert_steps(Gate(Dst), "open dst");
    cluster.assert_steps(promote(Dst), "release dst");

    for command in [Follow(Dst), Copy(Dst)] {
        cluster.assert_refused(command, Refusal::Primary(Dst, second(100)));
    }
    for command in [Follow(Src), Copy(Src), Gate(Src)] {
        cluster.assert_refused(command, Refusal::NoReplica(Src));
    }
}

#[test]
fn a_failback_turns_the_pipelines_and_can_be_repeated() {
    let promoted = Scenario::promoted();
    promoted.assert_steps(Failback, "release src, record src replica on 2, record dst primary with replica on 2, replicate to src");

    let killed = promoted.killed_after(2, Failback);
    killed.assert_steps(
        Failback,
        "record dst primary with replica on 2, replicate to src",
    );
    assert_eq!(killed.topology().direction(), direction(Dst, 1, true));

    let cluster = Scenario::failed_back();
    for command in [Failback, Run, Follow(Src), Copy(Src)] {
        cluster.assert_steps(command, "replicate to src");
    }
    cluster.assert_steps(Forget, "release src");
    cluster.assert_refused(Gate(Src), Refusal::StillReplica(Src));
    assert_eq!(
        cluster.silent(Src).topology().direction(),
        direction(Dst, 1, true)
    );
}

#[test]
fn the_second_failover_demotes_the_first_standby() {
    let cluster = Scenario::failed_back();
    cluster.assert_steps(
        promote(Src),
        "catch up src, fence src, record src primary on 3, inform dst demoted on 3, release src",
    );

    let back = cluster.after(promote(Src));
    assert_eq!(back.fork().parent, TimelineId(1));
    back.assert_steps(Run, "protect src");
    back.assert_refused(Copy(Dst), Refusal::NoReplica(Dst));
    back.after(Failback).assert_steps(Run, "replicate to dst");
}

#[test]
fn a_primary_that_missed_a_promotion_is_told_later() {
    let before = Scenario::failed_back();
    let cluster = before
        .silent(Dst)
        .after(promote(Src))
        .with_record_of(Dst, &before);

    cluster.assert_refused(Gate(Dst), Refusal::NoReplica(Dst));
    cluster.assert_steps(Run, "inform dst demoted on 3, protect src");
    cluster.assert_steps(promote(Src), "inform dst demoted on 3, release src");
}

#[test]
fn a_site_that_follows_nobody_is_promoted_only_as_it_is() {
    let cluster = Scenario::promoted();
    cluster.assert_refused(promote(Src), Refusal::Outdated(Src));
    cluster.source_lost().assert_steps(
        promote(Src),
        "fence src, record src primary on 3, inform dst demoted on 3, release src",
    );

    let back = cluster.source_lost().after(promote(Src));
    assert_eq!(back.fork().parent, TimelineId::INITIAL);

    // The demoted site has the items of the timeline before its record's.
    let third = Scenario::failed_back().after(promote(Src));
    assert_eq!(
        third.source_lost().after(promote(Dst)).fork().parent,
        TimelineId(1)
    );
}

#[test]
fn a_silent_site_stops_only_what_needs_it() {
    let lost = Scenario::new().silent(Src);
    assert_eq!(lost.topology().certainty(), TopologyCertainty::Unconfirmed);
    lost.assert_steps(Follow(Dst), "replicate to dst");
    lost.assert_refused(Copy(Dst), Refusal::Unreachable(Src));

    let promoted = lost.after(promote(Dst));
    promoted.assert_steps(Gate(Dst), "open dst");
    promoted.assert_refused(Failback, Refusal::Unreachable(Src));

    let no_replica = Scenario::new().silent(Dst);
    for command in [
        Follow(Dst),
        Copy(Dst),
        promote(Dst),
        restore(Dst, None),
        Failback,
        Resume,
        Forget,
        Gate(Dst),
    ] {
        no_replica.assert_refused(command, Refusal::Unreachable(Dst));
    }
}

#[test]
fn a_topology_can_be_asked_about_another_answer() {
    let promoted = Scenario::promoted().topology();
    let silent = promoted.with(Dst, SiteRecordReading::Unreachable);

    assert_eq!(silent.certainty(), TopologyCertainty::Unconfirmed);
    assert_eq!(silent.primary(), Some(Dst));
}

#[test]
fn a_split_brain_waits_for_the_operator() {
    let cluster = Scenario::split_brain();
    assert_eq!(
        cluster.topology().certainty(),
        TopologyCertainty::SplitBrain
    );
    for command in [
        Run,
        Capture,
        Backup,
        Failback,
        Copy(Dst),
        Gate(Src),
        Gate(Dst),
        promote(Dst),
    ] {
        cluster.assert_refused(command, Refusal::SplitBrain);
    }
    cluster
        .remembered()
        .silent(Src)
        .without_record(Dst)
        .assert_refused(Run, Refusal::SplitBrain);

    let decided = cluster.source_lost().after(promote(Dst));
    assert_eq!(decided.topology().primary(), Some(Dst));
    decided.assert_refused(Gate(Src), Refusal::NoReplica(Src));
}

#[test]
fn a_witness_of_a_rival_counts_until_both_sites_agree() {
    let rival = Scenario::split_brain().silent(Dst).remembered().witnesses;
    let knows_rival = |cluster: Scenario| {
        cluster.with(|next| {
            next.witnesses.clone_from(&rival);
            next.evidence.fresh_id = TimelineId(9);
        })
    };
    knows_rival(Scenario::promoted()).assert_refused(Run, Refusal::SplitBrain);

    let agreed = knows_rival(Scenario::failed_back());
    agreed.assert_steps(Run, "replicate to src");
    assert!(
        agreed
            .after(promote(Src))
            .topology()
            .timeline()
            .knows(TimelineId(2))
    );
}

#[test]
fn an_overwrite_undoes_a_promotion() {
    let cluster = Scenario::promoted().overwrite_live_cluster();
    cluster.assert_steps(Copy(Dst), "record dst copy on 3, replicate to dst");

    let undone = cluster.after(Copy(Dst));
    assert_eq!(undone.fork().cause, TimelineForkCause::Overwrite);
    assert_eq!(undone.topology().direction(), direction(Src, 2, false));
    undone.assert_steps(Run, "replicate to dst");
    undone.assert_steps(Copy(Dst), "replicate to dst");
    undone.assert_steps(Backup, "protect src");
    assert!(!undone.topology().is_set_back(Src));
    assert!(
        !undone
            .remembered()
            .without_record(Dst)
            .topology()
            .is_set_back(Src)
    );
}

#[test]
fn an_overwrite_keeps_the_timeline_of_a_source_that_is_still_primary() {
    Scenario::promoted()
        .overwrite_live_cluster()
        .assert_steps(Copy(Src), "record src replica on 2, replicate to src");

    let before = Scenario::failed_back();
    let superseded = before
        .silent(Dst)
        .after(promote(Src))
        .with_record_of(Dst, &before);
    superseded
        .overwrite_live_cluster()
        .assert_steps(Copy(Src), "record src replica on 4, replicate to src");

    // Its record is of the newest timeline, but not that of a primary.
    before
        .overwrite_live_cluster()
        .assert_steps(Copy(Dst), "record dst copy on 3, replicate to dst");
}
