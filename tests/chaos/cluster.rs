//! The items of the simulated cluster, and the tester's own log of them.

use std::collections::{BTreeMap, BTreeSet};

use driftless_testkit::etcd::base64;
use driftless_testkit::teleport::uuid;
use jiff::Timestamp;
use serde_json::{Value, json};

/// The content of a backend, by key.
pub type BackendItems = BTreeMap<String, String>;

/// New values by key; `None` deletes.
pub type ItemWrites = Vec<(String, Option<String>)>;

pub const GARBAGE: &str = "garbage";

/// What an auth server writes on a replica. A step of its own judges these, and no comparison does.
pub const STRAY_ROLE: &str = "/roles/stray/params";
pub const STRAY_HEARTBEAT: &str = "/authservers/stray";

/// The number of users, and of roles. The brake may let nine deletions pass, and nine more after a restart.
const CLASS_SIZE: usize = 24;

/// Items whose loss is a disaster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CriticalClass {
    /// The cluster's name and authorities.
    Identity,
    Users,
    Roles,
}

impl CriticalClass {
    pub const ALL: [Self; 3] = [Self::Identity, Self::Users, Self::Roles];

    pub fn items(self, serial: u64) -> BackendItems {
        let (folder, kind) = match self {
            Self::Identity => return identity(),
            Self::Users => ("/web/users", "user"),
            Self::Roles => ("/roles", "role"),
        };
        let names = (0..CLASS_SIZE).map(|n| format!("{kind}-{n}"));
        names
            .map(|name| {
                (
                    format!("{folder}/{name}/params"),
                    resource(kind, &name, serial),
                )
            })
            .collect()
    }

    pub fn is_whole_in(self, items: &BackendItems) -> bool {
        self.items(0).keys().all(|key| is_usable(items, key))
    }

    /// Whether `items` has at least what the brake must keep of this class.
    pub fn survives_in(self, items: &BackendItems) -> bool {
        match self {
            Self::Identity => self.is_whole_in(items),
            Self::Users | Self::Roles => self.items(0).keys().any(|key| items.contains_key(key)),
        }
    }
}

pub fn is_usable(items: &BackendItems, key: &str) -> bool {
    items.get(key).is_some_and(|value| value != GARBAGE)
}

fn identity() -> BackendItems {
    let certificate = base64(include_bytes!("authority.crt"));
    let authority = |kind: &str| {
        let pair = json!({"cert": certificate, "key": base64(b"planted-key")});
        let spec =
            json!({"type": kind, "cluster_name": "example.com", "active_keys": {"tls": [pair]}});
        let value = json!({"kind": "cert_authority", "spec": spec});
        (
            format!("/authorities/{kind}/example.com"),
            value.to_string(),
        )
    };
    let spec = json!({"cluster_name": "example.com", "cluster_id": uuid(1)});
    let name = json!({"kind": "cluster_name", "spec": spec});
    BackendItems::from([
        authority("host"),
        authority("user"),
        ("/cluster_configuration/name".into(), name.to_string()),
    ])
}

/// `serial` rises with each write of a sequence, so no value is written twice.
pub fn resource(kind: &str, name: &str, serial: u64) -> String {
    format!(
        r#"{{"kind":"{kind}","version":"v2","metadata":{{"name":"{name}"}},"spec":{{"serial":{serial}}}}}"#
    )
}

pub fn serial_of(value: &str) -> Option<u64> {
    serde_json::from_str::<Value>(value).ok()?["spec"]["serial"].as_u64()
}

/// Returns ordinary work: an update, a new lock, and a token that comes or goes.
pub fn ordinary_changes(items: &BackendItems, serial: u64) -> ItemWrites {
    let lock = format!("lock-{serial}");
    let token = "/tokens/planted-token";
    vec![
        (
            "/applications/wiki".into(),
            Some(resource("app", "wiki", serial)),
        ),
        (
            format!("/locks/{lock}"),
            Some(resource("lock", &lock, serial)),
        ),
        (
            token.into(),
            (!items.contains_key(token)).then(|| resource("token", "planted-token", serial)),
        ),
    ]
}

/// Describes the keys whose value in `found` is that of none of the `allowed` states.
pub fn difference(found: &BackendItems, allowed: &[&BackendItems]) -> Option<String> {
    let keys: BTreeSet<_> = allowed
        .iter()
        .flat_map(|state| state.keys())
        .chain(found.keys())
        .filter(|key| ![STRAY_ROLE, STRAY_HEARTBEAT].contains(&key.as_str()))
        .collect();
    let is_wrong = |key: &&String| {
        allowed
            .iter()
            .all(|state| state.get(*key) != found.get(*key))
    };
    let wrong: Vec<_> = keys.into_iter().filter(is_wrong).collect();

    let key = *wrong.first()?;
    let show = |items: &BackendItems| match items.get(key) {
        None => "absent".to_owned(),
        Some(value) => {
            serial_of(value).map_or(format!("{value:.20}"), |serial| format!("write {serial}"))
        }
    };
    Some(format!(
        "{key} is {}, not {} (wrong keys: {})",
        show(found),
        show(allowed[0]),
        wrong.len()
    ))
}

/// Every state that the primary has had.
#[derive(Default)]
pub struct PrimaryHistory(Vec<LoggedState>);

/// A state that came about at some moment between two times.
struct LoggedState {
    begun: Timestamp,
    done: Timestamp,
    items: BackendItems,
}

impl PrimaryHistory {
    pub fn push(&mut self, begun: Timestamp, items: BackendItems) {
        self.0.push(LoggedState {
            begun,
            done: Timestamp::now(),
            items,
        });
    }

    pub fn current(&self) -> &BackendItems {
        &self.0.last().unwrap().items
    }

    /// Returns the states that the primary may have had in this period.
    pub fn between(&self, from: Timestamp, to: Timestamp) -> Vec<&BackendItems> {
        let first = self
            .0
            .iter()
            .rposition(|state| state.done < from)
            .unwrap_or(0);
        let last = self
            .0
            .iter()
            .rposition(|state| state.begun < to)
            .unwrap_or(0);
        self.0[first..=last]
            .iter()
            .map(|state| &state.items)
            .collect()
    }
}
