//! The items on which a cluster depends: its name, and its own host and user authorities. Pure.
//!
//! An authority is the cluster's own if it has private keys. Those of trusted clusters have none.

use std::collections::BTreeMap;

use driftless_core::convert::Bodies;
use driftless_core::model::{Op, Row};
use serde_json::Value;

use crate::authority::{self, Authority};

/// The key of the cluster's name and identity, which Teleport writes at its first start.
pub(crate) const NAME: &[u8] = b"/cluster_configuration/name";
/// The authorities without which no client can connect. Which other types exist depends on the version of Teleport.
pub const NEEDED: [&str; 2] = ["host", "user"];

/// Returns the type of the authority under `key`, such as `host`.
pub(crate) fn authority_type(key: &[u8]) -> Option<&str> {
    Some(
        std::str::from_utf8(key.strip_prefix(b"/authorities/")?)
            .ok()?
            .split_once('/')?
            .0,
    )
}

/// Whether `key` is that of the cluster's name, or of any authority.
pub(crate) fn is_watched(key: &[u8]) -> bool {
    key == NAME || authority_type(key).is_some()
}

/// Decodes a resource. Anything that is none becomes null.
pub(crate) fn resource(value: &[u8]) -> Value {
    serde_json::from_slice(value).unwrap_or_default()
}

/// Says what a cluster loses if the resource under `key` changes from `old` to `new`, which is null for a delete. The
/// text follows "the source".
pub(crate) fn loss(key: &[u8], old: &Value, new: &Value) -> Option<String> {
    if key == NAME {
        let changes = |field: &&str| {
            old["spec"][field]
                .as_str()
                .is_some_and(|text| !text.is_empty() && new["spec"][field] != text)
        };
        let what = if new["spec"]["cluster_id"].is_string() {
            "has become another cluster"
        } else {
            "has lost the cluster's name"
        };
        return ["cluster_name", "cluster_id"]
            .iter()
            .any(changes)
            .then(|| what.to_owned());
    }
    let kind = authority_type(key)
        .filter(|kind| NEEDED.contains(kind) && !authority::keys(old).is_empty())?;
    let (earlier, later) = (Authority::new(kind, "", old), Authority::new(kind, "", new));
    let is_rotation = later.has_rotated_since(&earlier);
    let pairs = |resource: &Value, usage| {
        resource["spec"]["active_keys"][usage]
            .as_array()
            .cloned()
            .unwrap_or_default()
    };
    let is_same = |one: &Value, other: &Value| {
        ["cert", "key", "public_key", "private_key"]
            .iter()
            .all(|field| one[field] == other[field])
    };
    let keeps_a_key = |usage| {
        let (old, new) = (pairs(old, usage), pairs(new, usage));
        old.is_empty()
            || old
                .iter()
                .any(|one| new.iter().any(|other| is_same(one, other)))
    };
    let survives =
        !later.locations.is_empty() && (is_rotation || ["tls", "ssh"].into_iter().all(keeps_a_key));
    (!survives).then(|| format!("has lost the keys of its {kind} authority"))
}

/// A cluster's name and its authorities at one moment, with their private keys.
#[derive(Clone, Default, PartialEq)]
pub struct Vitals(pub(crate) BTreeMap<String, Value>);

impl Vitals {
    /// Applies a change. Ignores those of other items.
    pub fn apply(&mut self, row: Row<'_>, bodies: &dyn Bodies) {
        let key = || String::from_utf8_lossy(row.key).into_owned();
        match row.op {
            Op::Clear => self.0.clear(),
            _ if !is_watched(row.key) => {}
            Op::Put | Op::Patch if matches!(bodies.expires(row), Ok(None | Some(false))) => {
                self.0.extend(
                    bodies
                        .value(row)
                        .unwrap_or_default()
                        .map(|value| (key(), resource(&value))),
                );
            }
            _ => drop(self.0.remove(&key())),
        }
    }

    /// Says why this is no longer the cluster `earlier`. The text follows "the source".
    pub fn loss_since(&self, earlier: &Self) -> Option<String> {
        earlier.0.iter().find_map(|(key, old)| {
            loss(key.as_bytes(), old, self.0.get(key).unwrap_or(&Value::Null))
        })
    }
}
