//! A simulated year of a cluster: its housekeeping never trips the brake, and each disaster does at any moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use driftless_core::model::ChangeOp;
use driftless_engine::damage_brake::{DamageBrake, DamageBrakeRules, DeletionThreshold};
use driftless_teleport::damage_policy::ClusterDamagePolicy;
use driftless_testkit::random::SplitMix;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::support::brake::NAME;
use crate::support::timed_changes::{TimedChange, batch, codec};

const RECORDINGS: &str = "/recording_encryption/recording-encryption";
const AUTHORITIES: [&str; 5] = ["host", "user", "db", "jwt", "openssh"];
const PEOPLE: &str = "/web/users/person-";
/// The keys of what people author. `*` stands for a number.
const AUTHORED: [&str; 7] = [
    "/roles/team-*/params",
    "/web/users/person-*/params",
    "/web/connectors/saml/connectors/*",
    "/access_list/team-*",
    "/scoped/scoped_role/s/*",
    "/trustedclusters/*",
    "/saml_idp_service_provider/*",
];

struct SimulatedCluster {
    users: usize,
    random: SplitMix,
    second: i64,
    serial: usize,
    items: BTreeMap<String, TimedChange>,
    brake: DamageBrake,
}

impl SimulatedCluster {
    fn new(users: usize, seed: u64) -> Self {
        let policy = Arc::new(ClusterDamagePolicy::new([codec(), codec()], Vec::new()));
        let mut brake = DamageBrake::new(DamageBrakeRules {
            policy,
            threshold: DeletionThreshold::default(),
        });
        brake.is_armed = true;
        let mut cluster = Self {
            users,
            random: SplitMix(seed),
            second: 1,
            serial: 0,
            items: BTreeMap::new(),
            brake,
        };

        cluster.put(
            NAME,
            json!({"spec": {"cluster_name": "root", "cluster_id": "a"}}),
        );
        for kind in AUTHORITIES {
            cluster.put(
                &format!("/authorities/{kind}/root"),
                authority(kind, "first", &Value::Null),
            );
        }
        cluster.put(RECORDINGS, recording_keys(&[("first", "ACTIVE")]));
        for pattern in AUTHORED {
            let count = if pattern.starts_with(PEOPLE) {
                users
            } else {
                2 + users / 100
            };
            cluster.create(pattern, count, &json!({}));
        }
        cluster
    }

    fn change(&self, op: ChangeOp, key: &str, value: Value) -> TimedChange {
        TimedChange {
            op,
            key: key.to_owned(),
            value,
            expires: false,
            second: self.second,
        }
    }

    fn commit(&mut self, changes: Vec<TimedChange>) {
        assert_eq!(
            self.brake.judge(&mut batch(&changes), 1),
            None,
            "a false hold in second {}",
            self.second
        );
        for change in changes {
            match change.op {
                ChangeOp::Put => self.items.insert(change.key.clone(), change),
                _ => self.items.remove(&change.key),
            };
        }
    }

    fn put(&mut self, key: &str, value: Value) {
        self.commit(vec![self.change(ChangeOp::Put, key, value)]);
    }

    fn create(&mut self, pattern: &str, count: usize, value: &Value) {
        let keys = (self.serial..self.serial + count).map(|n| pattern.replace('*', &n.to_string()));
        self.commit(
            keys.map(|key| self.change(ChangeOp::Put, &key, value.clone()))
                .collect(),
        );
        self.serial += count;
    }

    /// Returns the deletion of `percent` of the items that begin like `pattern`, rounded up.
    fn deletions(&self, pattern: &str, percent: usize) -> Vec<TimedChange> {
        let prefix = pattern.split('*').next().unwrap();
        let keys = self.items.range(prefix.to_owned()..).map(|(key, _)| key);
        let mut all: Vec<_> = keys
            .take_while(|key| key.starts_with(prefix))
            .map(|key| self.change(ChangeOp::Delete, key, Value::Null))
            .collect();
        all.truncate((all.len() * percent).div_ceil(100));
        all
    }

    /// Removes any share of such items at once, and adds new ones.
    fn churn(&mut self, pattern: &str, labels: &Value) {
        let percent = self.random.pick(&[10, 40, 100]);
        self.commit(self.deletions(pattern, percent));
        let count = 12 + self.random.below(30 + self.users / 10);
        self.create(pattern, count, &json!({"metadata": {"labels": labels}}));
    }

    fn do_housekeeping(&mut self) {
        let origin = |origin: &str| json!({"teleport.dev/origin": origin});
        match self.random.below(10) {
            0 => self.churn("/access_requests/*/params", &json!({})),
            1 => {
                // People leave, and teams are dissolved.
                let pattern = self.random.pick(&AUTHORED);
                let percent = self.random.pick(&[1, 5, 15]);
                let leavers = self.deletions(pattern, percent);
                let count = leavers.len();
                self.commit(leavers);
                self.create(pattern, count, &json!({}));
            }
            2 => {
                let labels = origin(self.random.pick(&["okta", "entra-id", "scim"]));
                for pattern in [
                    "/web/users/synced-*/params",
                    "/roles/synced-*/params",
                    "/access_list/synced-*",
                    "/okta_assignment/*",
                ] {
                    self.churn(pattern, &labels);
                }
            }
            3 => {
                let pattern = self
                    .random
                    .pick(&["/applications/*", "/db/*", "/kubernetes/*"]);
                self.churn(pattern, &origin("cloud"));
            }
            4 => self.churn("/locks/freeze-*", &json!({})),
            5 => {
                for pattern in [
                    "/web/users/bot-*/params",
                    "/roles/bot-*/params",
                    "/tokens/*",
                ] {
                    self.churn(pattern, &json!({"teleport.internal/bot": "ci"}));
                }
            }
            6 => {
                let pattern = self.random.pick(&[
                    "/access_list_member/all/*",
                    "/apps/sessions/*",
                    "/devices/id/*",
                    "/authorities/host/leaf-*",
                ]);
                self.churn(pattern, &json!({}));
            }
            7 => self.advance_rotation(),
            8 => self.advance_rotation_of_recordings(),
            _ => {
                // An upgrade brings an authority, rewrites a preset, and migrates what is unknown here.
                let kind = self.random.pick(&["spiffe", "windows", "app_client"]);
                self.put(
                    &format!("/authorities/{kind}/root"),
                    authority(kind, "first", &Value::Null),
                );
                self.put("/roles/editor/params", json!({"version": self.second}));
                self.churn("/future/*", &json!({}));
            }
        }
    }

    fn advance_rotation(&mut self) {
        let kind = self.random.pick(&AUTHORITIES);
        let key = format!("/authorities/{kind}/root");
        let mut value = self.items[&key].value.clone();
        let spec = &mut value["spec"];
        let now = Timestamp::from_second(self.second).unwrap();

        match spec["rotation"]["phase"].as_str() {
            None | Some("standby") => {
                spec["additional_trusted_keys"] =
                    authority(kind, &now.to_string(), &Value::Null)["spec"]["active_keys"].take();
                spec["rotation"] = json!({"phase": "init", "started": now});
            }
            Some("init") => {
                let new = spec["additional_trusted_keys"].take();
                spec["additional_trusted_keys"] = std::mem::replace(&mut spec["active_keys"], new);
                spec["rotation"]["phase"] = json!("update_clients");
            }
            Some(_) => {
                spec["additional_trusted_keys"] = json!({});
                spec["rotation"] = json!({"phase": "standby", "last_rotated": now});
            }
        }
        self.put(&key, value);
    }

    fn advance_rotation_of_recordings(&mut self) {
        let pairs = self.items[RECORDINGS].value["spec"]["activeKeyPairs"].clone();
        let old = pairs[0]["keyPair"]["privateKey"].as_str().unwrap();
        let next = match pairs[1]["keyPair"]["privateKey"].as_str() {
            None => recording_keys(&[(old, "ROTATING"), (&self.second.to_string(), "ACTIVE")]),
            Some(_) if self.random.below(4) == 0 => recording_keys(&[(old, "ACTIVE")]),
            Some(new) => {
                let rotated = json!({"spec": {"encryptionKeyPair": {"privateKey": old}}});
                self.put(&format!("/recording_encryption_rotated/{old}"), rotated);
                recording_keys(&[(new, "ACTIVE")])
            }
        };
        self.put(RECORDINGS, next);
    }

    fn disasters(&mut self) -> Vec<Vec<TimedChange>> {
        let kind = self.random.pick(&AUTHORITIES);
        let key = format!("/authorities/{kind}/root");
        let rotation = &self.items[&key].value["spec"]["rotation"];

        let mut losses = vec![
            self.deletions(NAME, 100),
            self.deletions(&key, 100),
            self.deletions(RECORDINGS, 100),
            self.deletions("/recording_encryption_rotated/", 1),
            self.deletions("/roles/", 100),
            [
                self.deletions(PEOPLE, 100),
                self.deletions("/web/connectors/", 100),
            ]
            .concat(),
        ];
        losses.retain(|changes| !changes.is_empty());
        let purges = AUTHORED.map(|pattern| self.deletions(pattern, 25));
        losses.extend(purges.into_iter().filter(|changes| changes.len() >= 10));

        let mut all = vec![
            vec![self.change(
                ChangeOp::Put,
                NAME,
                json!({"spec": {"cluster_name": "root", "cluster_id": "b"}}),
            )],
            vec![self.change(ChangeOp::Put, &key, authority(kind, "other", rotation))],
            vec![self.change(
                ChangeOp::Put,
                RECORDINGS,
                recording_keys(&[("other", "ACTIVE")]),
            )],
        ];
        for loss in losses {
            let garble =
                |one: &TimedChange| self.change(ChangeOp::Put, &one.key, json!("encrypted"));
            let expire = |one: &TimedChange| TimedChange {
                expires: true,
                second: self.second,
                ..self.items[&one.key].clone()
            };
            all.push(loss.iter().map(garble).collect());
            all.push(loss.iter().map(expire).collect());
            all.push(loss);
        }
        all
    }

    /// Whether the replica of `brake` would hold a resync from this cluster after `changes`.
    fn holds_resync(&self, brake: &DamageBrake, changes: &[TimedChange]) -> bool {
        let mut items = self.items.clone();
        items.extend(changes.iter().map(|one| (one.key.clone(), one.clone())));
        let left: Vec<_> = items
            .into_values()
            .filter(|one| one.op == ChangeOp::Put)
            .collect();

        let mut removed = brake.clone();
        batch(&left).rows().for_each(|row| removed.strike(row));
        !brake.judge_resync(&removed).is_empty()
    }
}

fn authority(kind: &str, key: &str, rotation: &Value) -> Value {
    let keys = match kind {
        "jwt" => json!({"jwt": [{"private_key": key}]}),
        "openssh" => json!({"ssh": [{"private_key": key}]}),
        _ => json!({"tls": [{"key": key}]}),
    };
    json!({"spec": {"active_keys": keys, "rotation": rotation}})
}

fn recording_keys(pairs: &[(&str, &str)]) -> Value {
    let pair = |(key, state): &(&str, &str)| json!({"keyPair": {"privateKey": key}, "state": format!("KEY_PAIR_STATE_{state}")});
    json!({"spec": {"activeKeyPairs": Vec::from_iter(pairs.iter().map(pair))}})
}

/// Something happens every six hours. Each of `moments` of them also passes as a gap, and is followed by each disaster.
fn live_a_year(users: usize, seed: u64, moments: usize) {
    const STEPS: usize = 365 * 4;
    let mut cluster = SimulatedCluster::new(users, seed);
    let mut planted = BTreeSet::new();
    while planted.len() < moments {
        planted.insert(cluster.random.below(STEPS));
    }

    for step in 0..STEPS {
        cluster.second += 6 * 3600;
        let behind = planted.contains(&step).then(|| cluster.brake.clone());
        cluster.do_housekeeping();
        let Some(behind) = behind else { continue };

        assert!(
            !cluster.holds_resync(&behind, &[]),
            "a false hold after a gap, in step {step}"
        );
        for disaster in cluster.disasters() {
            let TimedChange { key, value, .. } = &disaster[0];
            let trip = cluster.brake.clone().judge(&mut batch(&disaster), 1);
            assert!(trip.is_some(), "step {step}: {key} {value}");
            assert!(
                cluster.holds_resync(&cluster.brake, &disaster),
                "step {step}: {key} {value}"
            );
        }
    }
}

#[test]
fn a_year_has_no_false_hold() {
    live_a_year(10, 1, 3);
}

#[test]
#[ignore = "make test-long"]
fn each_disaster_is_held_at_a_hundred_moments_of_a_year() {
    live_a_year(10, 2, 100);
    live_a_year(5_000, 3, 100);
}
