//! The brake's decision alone, with Teleport's classes.

use std::sync::Arc;

use driftless_core::model::{ChangeOp, DetectedDamage, Position};
use driftless_engine::damage_brake::{DamageBrake, DamageBrakeRules, DeletionThreshold};
use driftless_teleport::damage_policy::ClusterDamagePolicy;
use serde_json::{Value, json};

use crate::support::timed_changes::{TimedChange, batch, codec, with_backlog};

const HOST: &str = "/authorities/host/root";
const NAME: &str = "/cluster_configuration/name";

fn put(key: &str, value: Value) -> Vec<TimedChange> {
    vec![TimedChange {
        op: ChangeOp::Put,
        key: key.to_owned(),
        value,
        expires: false,
        second: 1,
    }]
}

fn each(op: ChangeOp, prefix: &str, numbers: std::ops::Range<i64>, pause: i64) -> Vec<TimedChange> {
    numbers
        .map(|n| TimedChange {
            op,
            key: match prefix {
                "/roles/" => format!("{prefix}{n}/params"),
                _ => format!("{prefix}{n}"),
            },
            value: json!({}),
            expires: prefix == "/nodes/",
            second: 1 + n * pause,
        })
        .collect()
}

fn delete(key: &str) -> Vec<TimedChange> {
    vec![TimedChange {
        op: ChangeOp::Delete,
        ..put(key, json!({})).remove(0)
    }]
}

fn authority(keys: &[&str], rotation: &Value) -> Vec<TimedChange> {
    let pairs: Vec<_> = keys.iter().map(|key| json!({"key": key})).collect();
    put(
        HOST,
        json!({"spec": {"active_keys": {"tls": pairs}, "rotation": rotation}}),
    )
}

fn cluster() -> Vec<TimedChange> {
    [
        put(
            NAME,
            json!({"spec": {"cluster_name": "root", "cluster_id": "a"}}),
        ),
        authority(&["AAAA"], &json!({"last_rotated": "2026-01-01T00:00:00Z"})),
        each(ChangeOp::Put, "/authorities/host/leaf", 0..20, 0),
        each(ChangeOp::Put, "/roles/", 0..100, 0),
        each(ChangeOp::Put, "/tokens/", 0..12, 0),
        each(ChangeOp::Put, "/nodes/", 0..100, 0),
    ]
    .concat()
}

/// Also counts tokens.
fn brake(replica: &[TimedChange]) -> DamageBrake {
    let policy = ClusterDamagePolicy::new([codec(), codec()], vec!["token".to_owned()]);
    let mut brake = DamageBrake::new(DamageBrakeRules {
        policy: Arc::new(policy),
        threshold: DeletionThreshold::default(),
    });
    batch(replica).rows().for_each(|row| brake.note(row, true));
    brake.is_armed = true;
    brake
}

#[test]
fn only_a_disaster_trips_the_brake() {
    let deletes = |prefix, count, pause| each(ChangeOp::Delete, prefix, 0..count, pause);
    let phase = |keys, phase| {
        authority(
            keys,
            &json!({"started": "2026-02-01T00:00:00Z", "phase": phase}),
        )
    };
    let rotated = |keys, at| authority(keys, &json!({"last_rotated": format!("{at}T00:00:00Z")}));
    let churn = (20..60)
        .flat_map(|n| {
            [ChangeOp::Put, ChangeOp::Delete]
                .map(|op| each(op, "/tokens/", n..n + 1, 0))
                .concat()
        })
        .collect();
    let table = [
        ("a fifth", deletes("/roles/", 20, 0), ""),
        ("over a fifth", deletes("/roles/", 21, 0), "21 of 100 roles"),
        (
            "within five minutes",
            deletes("/roles/", 21, 15),
            "21 of 100",
        ),
        ("slower", deletes("/roles/", 21, 16), ""),
        ("fewer than ten", deletes("/tokens/", 9, 0), ""),
        ("ten", deletes("/tokens/", 10, 0), "10 of 12 items in token"),
        (
            "the same deletes again",
            [deletes("/roles/", 15, 0), deletes("/roles/", 15, 0)].concat(),
            "",
        ),
        ("items that come and go", churn, ""),
        ("expiry", deletes("/nodes/", 100, 0), ""),
        (
            "leaf clusters",
            deletes("/authorities/host/leaf", 20, 0),
            "",
        ),
        (
            "truncate",
            each(ChangeOp::Clear, "", 0..1, 0),
            "host authority",
        ),
        ("no name", delete(NAME), "the cluster's name"),
        (
            "another id",
            put(
                NAME,
                json!({"spec": {"cluster_name": "root", "cluster_id": "b"}}),
            ),
            "another cluster",
        ),
        ("no authority", delete(HOST), "host authority"),
        (
            "an authority that expires",
            vec![TimedChange {
                expires: true,
                ..cluster().remove(1)
            }],
            "host authority",
        ),
        ("garbage", put(HOST, json!("encrypted")), "host authority"),
        (
            "other keys",
            rotated(&["BBBB"], "2026-01-01"),
            "host authority",
        ),
        (
            "keys from before the last rotation",
            rotated(&["BBBB"], "2025-01-01"),
            "host authority",
        ),
        ("an added key", rotated(&["AAAA", "BBBB"], "2026-01-01"), ""),
        (
            "a rotation",
            [
                phase(&["AAAA"], "init"),
                phase(&["BBBB"], "update_clients"),
                phase(&["AAAA"], "rollback"),
            ]
            .concat(),
            "",
        ),
        (
            "a rotation that nobody saw",
            rotated(&["BBBB"], "2026-03-01"),
            "",
        ),
        (
            "no keys in a rotation",
            phase(&[], "init"),
            "host authority",
        ),
    ];
    for (case, changes, expected) in table {
        let damage = brake(&cluster())
            .judge(&mut batch(&changes), 1)
            .map(|trip| trip.hold.damage.to_string())
            .unwrap_or_default();
        assert!(
            damage.contains(expected) && damage.is_empty() == expected.is_empty(),
            "{case}: {damage:?}"
        );
    }
}

#[test]
fn a_hold_names_the_start_of_the_damage_and_lets_earlier_changes_pass() {
    let mut brake = brake(&cluster());
    assert_eq!(
        brake.judge(&mut batch(&each(ChangeOp::Delete, "/tokens/", 4..7, 1)), 1),
        None
    );
    let mut changes = batch(
        &[
            put("/locks/a", json!({})),
            each(ChangeOp::Delete, "/roles/", 10..90, 1),
        ]
        .concat(),
    );
    let hold = brake.judge(&mut changes, 1).unwrap().hold;
    assert_eq!(hold.before.unwrap().as_microsecond(), 4_999_999);
    assert_eq!(
        (changes.len(), changes.upto()),
        (1, &Position::at(0_usize.to_be_bytes()))
    );
}

#[test]
fn an_overwrite_has_begun_with_its_first_garbled_value() {
    let at = |second, mut changes: Vec<TimedChange>| TimedChange {
        second,
        ..changes.remove(0)
    };
    let garbage = |key| put(key, json!("encrypted"));
    for (earlier, last, began) in [
        (
            at(399, put("/roles/1/params", json!({"spec": {}}))),
            garbage(HOST),
            400,
        ),
        (at(200, garbage("/authorities/db/root")), garbage(NAME), 200),
        (
            TimedChange {
                expires: true,
                ..at(200, garbage("/tokens/short"))
            },
            garbage(HOST),
            200,
        ),
        (
            at(99, put("/roles/1/params", json!({"spec": {}}))),
            garbage(HOST),
            400,
        ),
        (
            at(200, put("/roles/new/params", json!({}))),
            garbage(HOST),
            400,
        ),
        (
            at(200, each(ChangeOp::Put, "/nodes/", 0..1, 0)),
            garbage(HOST),
            400,
        ),
        (
            at(200, put("/roles/1/params", json!({"spec": {}}))),
            delete(HOST),
            400,
        ),
        (at(200, garbage("/tokens/1")), delete(HOST), 200),
    ] {
        let hold = brake(&cluster())
            .judge(&mut batch(&[earlier, at(400, last)]), 1)
            .unwrap()
            .hold;
        assert_eq!(hold.before.unwrap().as_microsecond(), began * 1_000_000 - 1);
    }
}

#[test]
fn an_overwrite_counts_outside_the_sample_of_a_large_class() {
    let large = brake(&[cluster(), each(ChangeOp::Put, "/roles/", 0..30_000, 0)].concat());
    for role in each(ChangeOp::Put, "/roles/", 0..20, 0) {
        let changes = [
            TimedChange {
                second: 200,
                ..role
            },
            TimedChange {
                second: 201,
                ..put(HOST, json!({"spec": {}})).remove(0)
            },
        ];
        assert_eq!(
            large
                .clone()
                .judge(&mut batch(&changes), 1)
                .unwrap()
                .hold
                .before
                .unwrap()
                .as_second(),
            199
        );
    }
}

#[test]
fn a_resync_of_a_large_class_is_judged_by_a_sample() {
    let roles = each(ChangeOp::Put, "/roles/", 0..30_000, 0);
    let brake = brake(&roles);
    let source = batch(&roles);
    for (kept, trips) in [(24_600, false), (23_400, true)] {
        let mut removed = brake.clone();
        source.rows().take(kept).for_each(|row| removed.strike(row));
        assert_eq!(
            matches!(
                brake.judge_resync(&removed).pop(),
                Some(DetectedDamage::Deletions {
                    of: 29_000..31_000,
                    ..
                })
            ),
            trips
        );
    }
}

#[test]
fn a_purge_that_begins_at_the_end_of_a_long_backlog_counts_as_one() {
    let mut changes = put("/apps/first", json!({}));
    let purge = each(ChangeOp::Delete, "/tokens/", 0..12, 0).into_iter();
    changes.extend(purge.map(|change| TimedChange {
        second: 3600,
        ..change
    }));

    let trip = brake(&cluster()).judge(&mut with_backlog(&changes, 7), 0);
    assert_eq!(trip.unwrap().hold.before.unwrap().as_microsecond(), 999_999);
}
