//! Files that name the sites in another way than the one with which they were promoted.

use driftless_lifecycle::ConfiguredSite::{Dst, Src};
use driftless_lifecycle::LifecycleCommand::*;
use driftless_lifecycle::*;

use crate::scenario::*;

#[test]
fn a_site_is_found_by_its_address_and_then_by_its_key() {
    let b = pair("state", "a", "b").location(Dst);
    for (file, found) in [
        (pair("state", "a", "b"), Some(Dst)),
        (pair("renamed", "a", "b"), Some(Dst)),
        (pair("state", "b", "a"), Some(Src)),
        (pair("state", "a", "moved"), Some(Dst)),
        (pair("renamed", "a", "c"), None),
        (pair("state", "c", "a"), None),
    ] {
        assert_eq!(file.find(&b), found, "{file:?}");
    }
}

#[test]
fn an_address_that_both_sites_have_names_neither() {
    let distinct = pair("state", "a", "b");
    assert!(distinct.contains("a") && distinct.contains("b") && !distinct.contains("c"));
    assert!(!distinct.is_ambiguous("a") && !distinct.is_ambiguous("b"));

    let same = pair("state", "a", "a");
    assert!(same.is_ambiguous("a"));
    assert_eq!(same.site_at("a"), None);
}

#[test]
fn a_swapped_file_copies_the_new_primary() {
    let cluster = Scenario::promoted().with_file("state", "b", "a");
    assert_eq!(cluster.topology().primary(), Some(Src));
    cluster.assert_steps(Copy(Dst), "record dst copy on 2, replicate to dst");
    cluster
        .after(Copy(Dst))
        .assert_steps(Copy(Dst), "replicate to dst");

    // Only a failback gives up what the site held.
    cluster.assert_steps(Failback, "release dst, record dst replica on 2, record src primary with replica on 2, replicate to dst");
}

#[test]
fn the_file_as_it_was_does_not_go_on_with_a_copy_into_src() {
    let copied = Scenario::promoted()
        .with_file("state", "b", "a")
        .after(Copy(Dst));
    let cluster = copied.with_file("state", "a", "b");

    cluster.assert_steps(Run, "protect dst");
    cluster.assert_steps(Failback, "release src, record src replica on 2, record dst primary with replica on 2, replicate to src");
}

#[test]
fn a_new_site_may_follow_a_restored_primary() {
    let restored = Scenario::new().after(restore(Src, None));
    let cluster = restored.with_file("state", "a", "c");
    cluster.assert_steps(Copy(Dst), "record dst copy on 2, replicate to dst");

    // It is the old site under a new address.
    cluster
        .with_record_of(Dst, &restored)
        .assert_refused(Copy(Dst), Refusal::NoReplica(Dst));
}

#[test]
fn a_replica_of_an_earlier_timeline_is_recorded_anew() {
    let second_timeline = Scenario::failed_back();
    let third_timeline = second_timeline
        .after(restore(Dst, None))
        .with_record_of(Src, &second_timeline);
    third_timeline
        .with_file("state", "b", "a")
        .assert_steps(Copy(Dst), "record dst copy on 3, replicate to dst");
}

#[test]
fn the_primary_of_another_pipeline_is_no_destination() {
    let foreign = Scenario::promoted().with_file("other", "c", "b");
    for command in [Run, Follow(Dst)] {
        foreign.assert_refused(command, Refusal::ForeignPrimary(second(100)));
    }

    for (pipeline, src) in [("renamed", "a"), ("state", "moved")] {
        Scenario::promoted()
            .with_file(pipeline, src, "b")
            .assert_steps(Run, "protect dst");
    }
    foreign
        .after(Failback)
        .assert_steps(Run, "replicate to src");
    foreign
        .after(restore(Src, None))
        .assert_steps(Run, "protect src");
    foreign
        .after(restore(Src, None))
        .with_record_of(Dst, &foreign)
        .assert_steps(Run, "inform dst demoted on 3, protect src");
}

#[test]
fn a_replica_may_have_a_replica_of_its_own() {
    let cascade = Scenario::failed_back().with_file("cascade", "a", "c");
    assert_eq!(cascade.topology().primary(), None);

    for command in [Run, Follow(Dst), Copy(Dst)] {
        cascade.assert_steps(command, "replicate to dst");
    }
    cascade
        .remembered()
        .silent(Src)
        .assert_steps(Follow(Dst), "replicate to dst");
    assert!(!cascade.topology().is_replica(Src));
    cascade.assert_refused(Gate(Src), Refusal::MovedAway("b".to_owned()));
}

#[test]
fn a_site_that_the_cluster_has_left_is_no_source() {
    let moved_away = Refusal::MovedAway("a".to_owned());
    let left = Scenario::failed_back().after(promote(Src));
    left.with_file("cascade", "b", "c")
        .assert_refused(Run, moved_away.clone());
    left.with_file("cascade", "c", "b")
        .silent(Src)
        .assert_refused(Run, moved_away);
}

#[test]
fn a_replica_s_record_does_not_make_it_the_primary_of_a_moved_file() {
    let cluster = Scenario::failed_back().with(|next| {
        next.pair = pair("state", "c", "d");
        next.readings.dst = next.readings.src.clone();
        next.readings.src = SiteRecordReading::Absent;
    });
    assert_eq!(cluster.topology().primary(), None);

    // At the primary's own address it is a dump of the replica.
    let dump = cluster.with(|next| next.pair = pair("state", "a", "b"));
    assert_eq!(dump.topology().primary(), Some(Dst));
}
