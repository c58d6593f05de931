//! The items on which a cluster depends: its name, its own authorities, and the keys of its recordings. Pure.
//!
//! An authority is the cluster's own if it has private keys. Those of trusted clusters have none.

use std::collections::{BTreeMap, BTreeSet};

use driftless_core::convert::ItemBodyEditor;
use driftless_core::model::{ChangeOp, RowChange};
use serde_json::Value;

use crate::catalog::resource_if;
use crate::cert_authority::{self, CertAuthority, PrivateKeyLocation};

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

/// Whether the catalog calls the item under `key` vital.
pub(crate) fn is_vital(key: &[u8]) -> bool {
    resource_if(key, |kind| kind.is_vital).is_some()
}

/// Decodes a resource. Anything that is none becomes null.
pub(crate) fn resource(value: &[u8]) -> Value {
    serde_json::from_slice(value).unwrap_or_default()
}

/// Says what a cluster has lost, whose vital resource under `key` was `old`. `now` has the vital items that it has
/// now, which `decode` turns into resources. The text follows "the source".
pub(crate) fn loss<K: AsRef<[u8]>, V>(
    key: &[u8],
    old: &Value,
    now: &BTreeMap<K, V>,
    decode: impl Fn(&V) -> Value,
) -> Option<String> {
    let new = now
        .iter()
        .find(|(other, _)| other.as_ref() == key)
        .map(|(_, value)| decode(value))
        .unwrap_or_default();
    if is_watched(key) {
        return loss_of_identity(key, old, &new);
    }

    let of_recordings = now.iter().filter(|(key, _)| !is_watched(key.as_ref()));
    loss_of_recordings(old, &new, of_recordings.map(|(_, value)| decode(value)))
}

/// The [`loss`] of the cluster's name or of an authority. `new` is null for a delete.
pub(crate) fn loss_of_identity(key: &[u8], old: &Value, new: &Value) -> Option<String> {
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
    let kind = authority_type(key).filter(|_| !cert_authority::keys(old).is_empty())?;
    let earlier = CertAuthority::new(kind, "", old);
    let later = CertAuthority::new(kind, "", new);
    let is_rotation = later.has_rotated_since(&earlier);
    let is_same = |one: &Value, other: &Value| {
        let private = |pair: &Value, field| pair[field].as_str().map(key_identity);
        ["cert", "public_key"]
            .iter()
            .all(|field| one[field] == other[field])
            && ["key", "private_key"]
                .into_iter()
                .all(|field: &str| private(one, field) == private(other, field))
    };
    let keeps_all = |set, usage| {
        let [old, new] = [old, new].map(|one: &Value| {
            one["spec"][set][usage]
                .as_array()
                .cloned()
                .unwrap_or_default()
        });
        old.iter()
            .filter(|pair| pair["key"].is_string() || pair["private_key"].is_string())
            .all(|one| new.iter().any(|other| is_same(one, other)))
    };
    let is_whole = ["active_keys", "additional_trusted_keys"]
        .into_iter()
        .all(|set| {
            ["tls", "ssh", "jwt"]
                .into_iter()
                .all(|usage| keeps_all(set, usage))
        });

    let survives = !later.locations.is_empty() && (is_rotation || is_whole);
    (!survives).then(|| format!("has lost the keys of its {kind} authority"))
}

/// Like [`loss`], for the keys of recordings that `old` had. A rotation moves them, so `all` has every resource that may
/// have them now. Teleport's own rollback of a rotation drops the newer key.
fn loss_of_recordings(
    old: &Value,
    new: &Value,
    all: impl Iterator<Item = Value>,
) -> Option<String> {
    let identities = |resource: &Value| -> BTreeSet<_> {
        private_keys(resource)
            .iter()
            .map(|key| key_identity(key))
            .collect()
    };
    let had = identities(old);
    let mut pairs = old["spec"]["activeKeyPairs"]
        .as_array()
        .into_iter()
        .flatten();
    let was_rotating = pairs.any(|pair| pair["state"] == "KEY_PAIR_STATE_ROTATING");
    if was_rotating && !had.is_disjoint(&identities(new)) {
        return None;
    }

    let left = all.flat_map(|resource| identities(&resource)).collect();
    (!had.is_subset(&left)).then(|| "has lost a key of its recordings".to_owned())
}

/// Returns what tells the field of a private key from that of another key. A multi-Region key in AWS KMS gets another ARN
/// when its primary Region changes, and keeps its id.
fn key_identity(key: &str) -> String {
    match &PrivateKeyLocation::of(key, true) {
        PrivateKeyLocation::AwsKms(arn) if let Some((_, id)) = arn.split_once(":key/mrk-") => {
            id.to_owned()
        }
        _ => key.to_owned(),
    }
}

/// Returns the private keys in a resource for the encryption of recordings.
pub(crate) fn private_keys(resource: &Value) -> BTreeSet<String> {
    let own = ["private_key", "privateKey"]
        .into_iter()
        .filter_map(|field| resource[field].as_str().map(str::to_owned));
    let fields = resource
        .as_object()
        .into_iter()
        .flat_map(|all| all.values());
    let inner = fields.chain(resource.as_array().into_iter().flatten());
    own.chain(inner.flat_map(private_keys)).collect()
}

/// A cluster's vital items at one moment, with their private keys.
#[derive(Clone, Default, PartialEq)]
pub struct VitalItemSet(pub(crate) BTreeMap<String, Value>);

impl VitalItemSet {
    /// Applies a change. Ignores those of other items.
    pub fn apply(&mut self, row: RowChange<'_>, bodies: &dyn ItemBodyEditor) {
        let key = || String::from_utf8_lossy(row.key).into_owned();
        match row.op {
            ChangeOp::Clear => self.0.clear(),
            _ if !is_vital(row.key) => {}
            ChangeOp::Put | ChangeOp::Patch
                if matches!(bodies.expires(row), Ok(None | Some(false))) =>
            {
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
        self.losses_since(earlier).next()
    }

    /// Returns all such losses.
    pub fn losses_since(&self, earlier: &Self) -> impl Iterator<Item = String> {
        earlier.0.iter().filter_map(|(key, old)| {
            is_vital(key.as_bytes()).then(|| loss(key.as_bytes(), old, &self.0, Value::clone))?
        })
    }
}
