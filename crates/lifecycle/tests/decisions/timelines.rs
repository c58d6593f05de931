//! The identity of a timeline, and the spans of its ancestry.

use std::hash::{BuildHasher as _, RandomState};

use driftless_lifecycle::ConfiguredSite::{Dst, Src};
use driftless_lifecycle::LifecycleCommand::*;
use driftless_lifecycle::*;

use crate::scenario::*;

fn timeline_of(cluster: &Scenario) -> Timeline {
    cluster.topology().timeline().clone()
}

#[test]
fn earlier_forks_are_no_part_of_a_timeline_s_identity() {
    let third = timeline_of(&Scenario::failed_back().after(promote(Src)));
    let mut brief = third.clone();
    brief.drop_earlier_forks();

    let hasher = RandomState::new();
    assert_eq!(brief, third);
    assert_eq!(hasher.hash_one(&brief), hasher.hash_one(&third));
    assert_ne!(hasher.hash_one(Timeline::INITIAL), hasher.hash_one(&third));

    let spans = |timeline| {
        TimelineTree::new(&[timeline], None)
            .unwrap()
            .ancestry()
            .unwrap()
    };
    assert_eq!(spans(third).len(), 3);
    assert_eq!(spans(brief).len(), 2);
}

#[test]
fn each_span_says_how_the_cluster_has_left_it() {
    let cluster = Scenario::new()
        .after(promote_at(Dst, 10))
        .after(Failback)
        .after(promote(Src));
    let tree = TimelineTree::new(&[timeline_of(&cluster)], None).unwrap();

    let rewound = TimelineSpan {
        timeline: Some(TimelineId::INITIAL),
        from: None,
        until: Some(second(10)),
        abandoned_until: Some(second(100)),
        is_rewound: true,
    };
    let continued = TimelineSpan {
        timeline: Some(TimelineId(1)),
        from: Some(second(100)),
        until: Some(second(200)),
        abandoned_until: None,
        is_rewound: false,
    };
    let current = TimelineSpan {
        timeline: Some(TimelineId(2)),
        from: Some(second(200)),
        until: None,
        ..continued
    };
    assert_eq!(tree.ancestry().unwrap(), [rewound, continued, current]);
}

#[test]
fn timelines_with_one_number_are_named_by_their_ids() {
    let topology = Scenario::split_brain().topology();
    let known: Vec<_> = topology
        .known()
        .iter()
        .map(|claim| claim.timeline.clone())
        .collect();
    let tree = TimelineTree::new(&known, None).unwrap();

    assert!(tree.ancestry().is_err());
    assert_eq!(tree.name(TimelineId::INITIAL).to_string(), "1");
    assert_eq!(tree.name(TimelineId(2)).to_string(), "0000000000000002");
}
