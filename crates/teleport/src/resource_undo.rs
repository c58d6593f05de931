//! Takes back what happened to a living cluster's resources, through Teleport's own API. Pure.
//!
//! `tctl create` reads a stream of documents, and stops at the first one that it refuses. So the stream has only kinds
//! that it takes, each after those that it refers to. All else that has changed is named, with its remedy.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use driftless_core::model::{BackendItem, UnixMicros};
use serde_json::{Map, Value};

use crate::catalog::{
    CreationOrder, KINDS, ResourceKey, USERS, is_derived, part_of_user, resource_at, user_key,
};
use crate::change_freeze::shell_word;
use crate::filter::item_classes::{self, ItemClass};
use crate::resource_name::{BOOKKEEPING, ResourceAuthor, is_equivalent, is_public, name};
use crate::vital_items::resource;

/// The items of a cluster at one moment, by their keys.
pub type ClusterItems = BTreeMap<Vec<u8>, BackendItem>;

/// The key of a preset role that only the Enterprise edition has.
pub(crate) const ENTERPRISE_PRESET: &[u8] = b"/roles/reviewer/params";

/// A resource as `tctl create -f` takes it.
pub struct TctlResourceDocument {
    /// Its name, without secrets.
    pub name: String,
    /// All of it.
    pub value: Value,
    /// Whether its kind may hold secrets.
    pub is_secret: bool,
    stage: CreationOrder,
}

/// What brings back an item that `tctl create` does not take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UndoRemedy {
    /// This line for a shell. It has no secret.
    Command(String),
    /// The same undo, after this line for a shell has removed the item's later version.
    Recreate(String),
    /// The integration, or the configuration file, that owns it.
    Owner,
    /// Only a restore of the whole state.
    Restore,
}

/// What leads from a later state back to an earlier one. No name has a secret.
#[derive(Default)]
pub struct UndoPlan {
    /// What to create, in this order.
    pub documents: Vec<TctlResourceDocument>,
    /// The other items that were deleted or changed, by their names.
    pub remedies: Vec<(String, UndoRemedy)>,
    /// The items that only the later state has. They stay.
    pub created: Vec<String>,
}

/// Whether an undo may need the item under `key`. An access request is made again, not brought back. The audit
/// settings are those of whichever auth server has started last.
pub fn concerns(key: &[u8]) -> bool {
    key != b"/cluster_configuration/audit"
        && !is_derived(key)
        && item_classes::of(key).is_none_or(|known| known.class != ItemClass::Requests)
}

/// Whether the item under `key` can be the [`parent`] of others.
pub fn may_have_parts(key: &[u8]) -> bool {
    resource_at(key).is_some_and(|found| {
        found.kind.prefix == USERS
            || KINDS
                .iter()
                .any(|kind| kind.parent == Some(found.kind_name))
    })
}

/// Returns the resource that the item under `key` is a part of, such as `user/alice` for a password.
pub fn parent(key: &[u8]) -> Option<String> {
    match resource_at(key) {
        Some(found) => Some(found.qualify(found.kind.parent?, found.parent_name()?)),
        None => part_of_user(key).map(|(user, _)| format!("user/{user}")),
    }
}

/// Whether someone would miss `item`. Of those that expire, most are heartbeats, or the traces of a login.
fn is_worth_undoing(key: &[u8], item: &BackendItem, now: UnixMicros) -> bool {
    let is_authored = || {
        resource_at(key).is_some_and(|found| {
            !item_classes::is_presence(key)
                && found.kind_name != "user_token"
                && matches!(
                    ResourceAuthor::of(&resource(&item.value)),
                    Some(ResourceAuthor::Person | ResourceAuthor::Bot)
                )
        })
    };
    concerns(key) && !item.expired(now) && (item.expires.is_none() || is_authored())
}

impl UndoPlan {
    /// Compares two states at the time `now`. Users get their passwords and second factors only `with_secrets`.
    pub fn new(
        earlier: &ClusterItems,
        later: &ClusterItems,
        now: UnixMicros,
        with_secrets: bool,
    ) -> Self {
        let mut changed = BTreeSet::new();
        let mut lost_logins = BTreeSet::new();
        for (key, item) in earlier {
            let is_kept = later
                .get(key)
                .is_some_and(|later| is_equivalent(later, item));
            if is_kept || !is_worth_undoing(key, item, now) {
                continue;
            }

            let owner = part_of_user(key).filter(|(user, part)| {
                is_credential(part) && earlier.contains_key(user_key(user).as_bytes())
            });
            match owner {
                Some((user, _)) => lost_logins.insert(user),
                None => changed.insert(key.clone()),
            };
        }

        let mut plan = Self::default();
        for user in &lost_logins {
            if with_secrets {
                changed.insert(user_key(user).into_bytes());
            } else {
                let reset = command(&["users", "reset", "--", user]);
                plan.remedies
                    .push((format!("the login of user/{user}"), reset));
            }
        }

        let is_enterprise = earlier
            .get(ENTERPRISE_PRESET)
            .is_some_and(|role| is_preset(&resource(&role.value)));
        for key in &changed {
            let mut value = with_bookkeeping_of(&earlier[key], later.get(key));
            // The open-source edition creates such roles at its start, and refuses them from `tctl`.
            if !is_enterprise && is_preset(&value) && may_review_requests(&value) {
                plan.remedies.push((name(key, false), UndoRemedy::Owner));
                continue;
            }
            if let Some((user, "params")) = part_of_user(key)
                && with_secrets
                && lost_logins.contains(user)
                && let Some(Value::Object(spec)) = value.get_mut("spec")
            {
                spec.insert("local_auth".to_owned(), local_auth(user, earlier, later));
            }
            plan.add(key, value, later.contains_key(key));
        }
        plan.documents.sort_by_key(|document| document.stage);

        for (key, item) in later {
            if !earlier.contains_key(key) && is_worth_undoing(key, item, now) {
                plan.created.push(name(key, false));
            }
        }
        plan
    }

    fn add(&mut self, key: &[u8], mut value: Value, exists: bool) {
        adapt_to_tctl(&mut value);
        let name = name(key, false);
        let origin = value["metadata"]["labels"]["teleport.dev/origin"].as_str();

        let remedy = match (resource_at(key), ResourceAuthor::of(&value)) {
            (None, _) | (_, None) => UndoRemedy::Restore,
            // Teleport refuses these from anyone else.
            _ if matches!(origin, Some("okta" | "config-file")) => UndoRemedy::Owner,
            (_, Some(ResourceAuthor::Discovery | ResourceAuthor::System)) => UndoRemedy::Owner,
            (Some(found), _) if found.kind.is_never_overwritten && exists => {
                UndoRemedy::Recreate(format!("tctl rm {}", shell_word(&name)))
            }
            // Only an agent announces other applications.
            _ if value["kind"] == "app_server"
                && value["spec"]["app"]["spec"]["integration"].is_null() =>
            {
                UndoRemedy::Owner
            }
            (Some(found), _) => match found.kind.stage {
                Some(stage) => {
                    let is_secret = !is_public(key);
                    return self.documents.push(TctlResourceDocument {
                        name,
                        value,
                        is_secret,
                        stage,
                    });
                }
                None => own_command(&found, &value).unwrap_or(UndoRemedy::Restore),
            },
        };
        self.remedies.push((name, remedy));
    }
}

fn is_preset(resource: &Value) -> bool {
    resource["metadata"]["labels"]["teleport.internal/resource-type"] == "preset"
}

fn may_review_requests(role: &Value) -> bool {
    let conditions = role["spec"]["allow"]["review_requests"].as_object();
    conditions.is_some_and(|conditions| !conditions.is_empty())
}

/// Returns a stored resource as `tctl create` takes it. Any other value stays as it is.
pub fn for_tctl(stored: Vec<u8>) -> Vec<u8> {
    let original = resource(&stored);
    let mut adapted = original.clone();
    adapt_to_tctl(&mut adapted);
    if adapted == original {
        return stored;
    }
    adapted.to_string().into_bytes()
}

/// Changes the few fields that Teleport stores in another form than `tctl` reads.
fn adapt_to_tctl(value: &mut Value) {
    if let Some(expires) = value.pointer_mut("/metadata/expires")
        && let Some(seconds) = expires["seconds"].as_i64()
        && let Ok(time) = jiff::Timestamp::from_second(seconds)
    {
        *expires = time.to_string().into();
    }
    if value["kind"] == "spiffe_federation"
        && let Some(fields) = value.as_object_mut()
    {
        fields.remove("status");
    }
    if value["kind"] == "access_graph_settings"
        && let Some(setting) = value["spec"]["secretsScanConfig"].as_str()
    {
        let word = setting
            .rsplit('_')
            .next()
            .unwrap_or_default()
            .to_lowercase();
        value["spec"] = serde_json::json!({"secrets_scan_config": word});
    }
}

/// Whether `spec.local_auth` can hold this part of a user.
fn is_credential(part: &str) -> bool {
    matches!(part, "pwd" | "webauthnlocalauth") || part.starts_with("mfa/")
}

/// Returns the `earlier` resource with the counters of the `later` one. Teleport locks a bot whose counter goes back.
fn with_bookkeeping_of(earlier: &BackendItem, later: Option<&BackendItem>) -> Value {
    let mut value = resource(&earlier.value);
    let later = later.map(|item| resource(&item.value)).unwrap_or_default();
    for (pointer, field) in BOOKKEEPING {
        if let Some(newer) = later.pointer(pointer).and_then(|fields| fields.get(field))
            && let Some(Value::Object(fields)) = value.pointer_mut(pointer)
        {
            fields.insert(field.to_owned(), newer.clone());
        }
    }
    value
}

/// Returns the earlier credentials of `user`, as a `LocalAuthSecrets` of Teleport's `types.proto`.
fn local_auth(user: &str, earlier: &ClusterItems, later: &ClusterItems) -> Value {
    let prefix = format!("{USERS}{user}/").into_bytes();
    let mut secrets = Map::new();
    let mut devices = Vec::new();

    for (key, item) in earlier.range(prefix.clone()..) {
        match key.strip_prefix(&prefix[..]) {
            None => break,
            Some(b"pwd") => {
                secrets.insert(
                    "password_hash".to_owned(),
                    BASE64_STANDARD.encode(&item.value).into(),
                );
            }
            Some(b"webauthnlocalauth") => {
                secrets.insert("webauthn".to_owned(), resource(&item.value));
            }
            Some(part) if part.starts_with(b"mfa/") => {
                devices.push(with_bookkeeping_of(item, later.get(key)))
            }
            Some(_) => {}
        }
    }

    if !devices.is_empty() {
        secrets.insert("mfa".to_owned(), devices.into());
    }
    secrets.into()
}

/// Returns the command for a kind that `tctl` makes in another way than with `create`.
fn own_command(found: &ResourceKey<'_>, value: &Value) -> Option<UndoRemedy> {
    let spec = &value["spec"];
    match found.kind.prefix {
        "/access_list_member/" => {
            let (list, member) = found.name?.split_once('/')?;
            let mut words = vec!["acl", "users", "add"];
            if spec["membership_kind"] == "MEMBERSHIP_KIND_LIST" {
                words.push("--kind=list");
            }
            words.extend(["--", list, member]);
            // Teleport writes the year 1 for "never".
            words.extend(
                spec["expires"]
                    .as_str()
                    .filter(|at| !at.starts_with("0001-")),
            );
            Some(command(&words))
        }
        "/devices/id/" => {
            let os = match value["os_type"].as_u64()? {
                1 => "linux",
                2 => "macos",
                3 => "windows",
                _ => return None,
            };
            let tag = value["asset_tag"].as_str()?;
            let tag = format!("--asset-tag={tag}");
            Some(command(&["devices", "add", "--enroll", "--os", os, &tag]))
        }
        "/workload_identity_x509_revocation/" => {
            let serial = format!("--serial={}", found.name?);
            let reason = format!("--reason={}", spec["reason"].as_str()?);
            let expires = format!("--expires-at={}", value["metadata"]["expires"].as_str()?);
            Some(command(&[
                "workload-identity",
                "revocations",
                "add",
                "--type=x509",
                &serial,
                &reason,
                &expires,
            ]))
        }
        _ => None,
    }
}

fn command(words: &[&str]) -> UndoRemedy {
    let words: Vec<_> = words.iter().copied().map(shell_word).collect();
    UndoRemedy::Command(format!("tctl {}", words.join(" ")))
}
