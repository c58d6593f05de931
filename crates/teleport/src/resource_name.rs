//! Names a cluster's items as `tctl` does, such as `role/dev`, and says which may be printed. Pure.
//!
//! The key alone decides, because a deletion has no value.

use std::collections::BTreeSet;

use driftless_core::convert::ItemBodyEditor;
use driftless_core::convert::column_reader::text;
use driftless_core::model::{BackendItem, RowChange, key_digest, shown};
use serde_json::Value;

use crate::catalog::{KINDS, SecretContent, decode_scope, resource_at};
use crate::filter::item_classes;
use crate::vital_items::resource;

/// Returns the kinds that have names.
pub fn kinds() -> impl Iterator<Item = &'static str> {
    KINDS
        .iter()
        .filter_map(|kind| kind.name)
        .collect::<BTreeSet<_>>()
        .into_iter()
}

/// Returns the names of the resources in which Teleport stores a bot, if `name` is one, such as `bot/ci`.
pub fn parts_of_bot(name: &str) -> Option<Vec<String>> {
    let rest = name.strip_prefix("bots").or(name.strip_prefix("bot"))?;
    if rest.starts_with(" /") {
        return Some(vec![format!("bot{rest}")]);
    }
    let bot = rest.strip_prefix('/')?;
    Some(
        ["role", "user"]
            .map(|kind| format!("{kind}/bot-{bot}"))
            .into(),
    )
}

/// Returns the name of a bot in a scope, which is stored as nothing but the user `bot-SCOPE-NAME`.
fn scoped_bot(user: &str) -> Option<String> {
    let (scope, bot) = user.strip_prefix("bot-")?.split_once('-')?;
    Some(format!("bot {}::{bot}", decode_scope(scope)?))
}

/// Returns whether the resources of the kind `name` announce nodes or servers.
pub fn is_presence_kind(name: &str) -> bool {
    KINDS
        .iter()
        .any(|kind| kind.name == Some(name) && item_classes::is_presence(kind.prefix.as_bytes()))
}

/// Returns `kind/name` for a resource, and the key for any other item. Unless `with_secrets` is set, a hash replaces
/// what may be a credential.
pub fn name(key: &[u8], with_secrets: bool) -> String {
    match resource_at(key) {
        Some(found) => match (found.kind_name, found.name) {
            (kind, None) => kind.to_owned(),
            (kind, _) if found.kind.secret == SecretContent::NameAndValue && !with_secrets => {
                format!("{kind}/#{}", key_digest(key))
            }
            ("user", Some(user)) if let Some(bot) = scoped_bot(user) => bot,
            (kind, Some(name)) => found.qualify(kind, name),
        },
        None if with_secrets => text(key).as_str().unwrap_or_default().to_owned(),
        None => match String::from_utf8_lossy(key).split('/').collect::<Vec<_>>()[..] {
            ["", "web", "users", user, "pwd"] => format!("/web/users/{user}/pwd"),
            ["", "web", "users", user, "mfa", _] => {
                format!("/web/users/{user}/mfa/… #{}", key_digest(key))
            }
            _ => shown("", key),
        },
    }
}

pub(crate) fn is_json_object(value: &[u8]) -> bool {
    matches!(value.trim_ascii(), [b'{', .., b'}'])
}

/// Returns whether `row` has the key of a resource, but a value that is no JSON object, as after an encryption.
pub(crate) fn is_garbled(row: RowChange<'_>, bodies: &dyn ItemBodyEditor) -> bool {
    !bodies
        .value(row)
        .is_ok_and(|value| value.as_deref().is_none_or(is_json_object))
        && resource_at(row.key).is_some()
}

/// Returns whether the value under `key` is known to hold no credential.
pub fn is_public(key: &[u8]) -> bool {
    resource_at(key).is_some_and(|found| found.kind.secret == SecretContent::Nothing)
}

/// The fields that Teleport changes by itself while a resource or a second factor is in use, each with the JSON pointer
/// of its object.
pub(crate) const BOOKKEEPING: [(&str, &str); 7] = [
    ("", "status"),
    ("", "lastUsed"),
    ("/metadata", "id"),
    ("/metadata", "revision"),
    ("/metadata/labels", "teleport.internal/bot-generation"),
    ("/spec", "status"),
    ("/webauthn", "signatureCounter"),
];

/// Whether two items differ only in their [`BOOKKEEPING`], or in when they expire.
pub(crate) fn is_equivalent(one: &BackendItem, other: &BackendItem) -> bool {
    if one.expires.is_some() != other.expires.is_some() {
        return false;
    }

    let authored = |value| {
        let mut resource = Some(resource(value)).filter(Value::is_object)?;
        for (pointer, field) in BOOKKEEPING {
            if let Some(Value::Object(fields)) = resource.pointer_mut(pointer) {
                fields.remove(field);
            }
        }
        Some(resource)
    };
    one.value == other.value
        || authored(&one.value).is_some_and(|one| Some(one) == authored(&other.value))
}

/// Who creates and removes a resource.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResourceAuthor {
    /// Also through Terraform or the Kubernetes operator. Preset roles belong here, because people edit them.
    Person,
    /// It is the user or the role that Teleport keeps for a bot.
    Bot,
    /// A login through a connector, or the sync with Okta, Entra ID and the like.
    Directory,
    /// The discovery of a cloud's or a Kubernetes cluster's resources.
    Discovery,
    System,
}

impl ResourceAuthor {
    /// Reads the labels of Teleport's `api/types/constants.go`. Returns `None` for anything but a JSON object.
    pub(crate) fn of(resource: &Value) -> Option<Self> {
        resource.as_object()?;
        let labels = &resource["metadata"]["labels"];
        let spec = &resource["spec"];

        Some(match labels["teleport.dev/origin"].as_str() {
            _ if labels.get("teleport.internal/bot").is_some() => Self::Bot,
            Some("okta" | "entra-id" | "scim" | "aws-identity-center") => Self::Directory,
            Some("cloud" | "discovery-kubernetes" | "integration_awsrolesanywhere") => {
                Self::Discovery
            }
            _ if labels["teleport.internal/resource-type"] == "system" => Self::System,
            _ if spec["created_by"]["connector"].is_object() || spec["type"] == "scim" => {
                Self::Directory
            }
            _ => Self::Person,
        })
    }
}
