//! A restore into one of the two sites.

use driftless_lifecycle::ConfiguredSite::{Dst, Src};
use driftless_lifecycle::LifecycleCommand::*;
use driftless_lifecycle::*;

use crate::scenario::*;

#[test]
fn a_restore_records_itself_and_fences_before_it_writes() {
    let cluster = Scenario::new();
    let writes =
        "record src restoring on 1, release src, fence dst, restore src, record src primary on 2";
    cluster.assert_steps(
        restore(Src, Some(10)),
        &format!("{writes}, inform dst demoted on 2"),
    );

    let fork = cluster.after(restore(Src, Some(10))).fork();
    assert_eq!(fork.cause, TimelineForkCause::Restore);
    assert_eq!(fork.rewound_to, Some(second(10)));

    // An empty site has nothing on which an auth server could start.
    cluster.wiped(Dst).assert_steps(restore(Src, None), writes);
    cluster.silent(Dst).assert_steps(
        restore(Src, None),
        "record src restoring on 1, release src, restore src, record src primary on 2",
    );
}

#[test]
fn a_half_restored_site_serves_nothing() {
    let unfinished = |site| Refusal::Restoring(site, Some(second(10)));

    let primary = Scenario::new().killed_after(1, restore(Src, Some(10)));
    for command in [
        Run,
        Capture,
        Backup,
        Failback,
        Forget,
        Gate(Src),
        Follow(Dst),
        promote(Src),
    ] {
        primary.assert_refused(command, unfinished(Src));
    }
    primary
        .overwrite_live_cluster()
        .assert_refused(Copy(Dst), unfinished(Src));

    let replica = Scenario::new().killed_after(1, restore(Dst, Some(10)));
    replica.assert_steps(Run, "protect src");
    for command in [Failback, Forget, Gate(Dst), Follow(Dst), promote(Dst)] {
        replica.assert_refused(command, unfinished(Dst));
    }
    replica
        .overwrite_live_cluster()
        .assert_steps(Copy(Dst), "record dst copy on 2, replicate to dst");
}

#[test]
fn a_promotion_of_the_other_site_does_not_hide_an_unfinished_restore() {
    let cluster = Scenario::new()
        .killed_after(1, restore(Src, None))
        .source_lost();
    cluster.assert_steps(
        promote(Dst),
        "fence dst, record dst primary on 2, inform src restoring on 2, release dst",
    );
}

#[test]
fn the_primary_of_another_cluster_is_not_demoted() {
    let cluster =
        Scenario::promoted().with(|next| next.evidence.cluster = Some("another".to_owned()));
    cluster.assert_steps(
        restore(Src, None),
        "record src restoring on 2, release src, fence dst, restore src, record src primary on 3",
    );
}
