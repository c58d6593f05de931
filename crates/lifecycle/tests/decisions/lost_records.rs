//! Sites whose record is missing or old, as after a rebuild from a dump.

use driftless_lifecycle::ConfiguredSite::{Dst, Src};
use driftless_lifecycle::LifecycleCommand::*;
use driftless_lifecycle::*;

use crate::scenario::*;

#[test]
fn a_primary_with_a_replica_gets_its_record_back() {
    let cluster = Scenario::failed_back().without_record(Dst);
    cluster.assert_steps(
        Run,
        "inform dst primary with replica on 2, replicate to src",
    );
    cluster.assert_steps(Copy(Src), "replicate to src");

    let repaired = cluster.after(Run);
    assert!(!repaired.silent(Src).topology().is_set_back(Dst));
}

#[test]
fn a_primary_without_a_replica_is_set_back_until_that_is_accepted() {
    let cluster = Scenario::promoted().remembered().without_record(Dst);
    cluster.assert_steps(Run, "inform dst primary on 2, protect dst");

    for cluster in [cluster.after(Run), cluster] {
        for command in [Backup, Failback, promote(Dst)] {
            cluster.assert_refused(command, Refusal::PrimarySetBack(Dst));
        }
        cluster.assert_steps(Resume, "record dst primary on 2");
        cluster.after(Resume).assert_steps(Backup, "protect dst");
    }
}

#[test]
fn an_old_record_counts_as_a_lost_one() {
    let before = Scenario::failed_back();
    let cluster = before.after(promote(Src)).with_record_of(Src, &before);
    cluster.assert_refused(Backup, Refusal::PrimarySetBack(Src));
}

#[test]
fn an_empty_site_gets_no_record_of_a_primary() {
    let cluster = Scenario::promoted()
        .remembered()
        .without_record(Dst)
        .wiped(Dst);
    cluster.assert_steps(Run, "protect dst");
    for command in [Backup, Resume, Gate(Dst)] {
        cluster.assert_refused(command, Refusal::PrimaryLost(Dst));
    }
}

#[test]
fn a_primary_that_is_known_by_hearsay_must_show_the_cluster() {
    let recorded = Scenario::failed_back().wiped(Dst);
    let cluster = recorded.without_record(Dst);
    cluster.assert_refused(Copy(Src), Refusal::PrimaryLost(Dst));
    cluster
        .overwrite_live_cluster()
        .assert_steps(Copy(Src), "replicate to src");

    // The brake judges these.
    recorded.assert_steps(Copy(Src), "replicate to src");
    Scenario::new()
        .wiped(Src)
        .assert_steps(Copy(Dst), "replicate to dst");
}

#[test]
fn a_replica_that_has_lost_its_record_is_demoted() {
    let cluster = Scenario::failed_back().without_record(Src);
    cluster.assert_steps(Run, "protect dst");
    cluster.assert_steps(
        Failback,
        "release src, record src replica on 2, replicate to src",
    );
    cluster
        .held(deletions())
        .assert_refused(Resume, Refusal::NoReplica(Src));

    let back = Scenario::failed_back().after(promote(Src)).after(Failback);
    back.without_record(Dst)
        .assert_refused(Follow(Dst), Refusal::NoReplica(Dst));
}

#[test]
fn src_can_be_promoted_if_dst_may_have_taken_a_promotion_with_it() {
    Scenario::new()
        .source_lost()
        .assert_refused(promote(Src), Refusal::NeverPromoted);

    let cluster = Scenario::new().wiped(Dst);
    cluster.source_lost().assert_steps(
        promote(Src),
        "fence src, record src primary on 2, release src",
    );
}

#[test]
fn a_dump_of_the_primary_in_the_other_site_is_a_split_brain() {
    let cluster = Scenario::promoted().with(|next| next.readings.src = next.readings.dst.clone());
    cluster.assert_refused(Gate(Src), Refusal::SplitBrain);
}

#[test]
fn a_witness_of_a_later_timeline_shuts_both_old_dumps() {
    let old = Scenario::failed_back();
    let witnesses = old.after(promote(Src)).remembered().witnesses;
    let cluster = old.with(|next| next.witnesses = witnesses);
    cluster.assert_refused(Gate(Dst), Refusal::NoReplica(Dst));
}

#[test]
fn a_primary_knows_best_on_which_of_its_timelines_it_is() {
    let again = Scenario::new()
        .with(|next| next.evidence.fresh_id = TimelineId(9))
        .after(promote(Dst));
    let cluster = again.with_record_of(Src, &Scenario::failed_back());

    assert_eq!(cluster.topology().timeline().id(), TimelineId(9));
    cluster.assert_refused(Follow(Src), Refusal::NoReplica(Src));
}
