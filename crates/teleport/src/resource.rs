//! Names a cluster's items as `tctl` does, such as `role/dev`, and says which may be printed. Pure.
//!
//! The key alone decides, because a deletion has no value.

use std::collections::BTreeSet;

use driftless_core::convert::Bodies;
use driftless_core::convert::columns::text;
use driftless_core::model::{Row, key_digest, shown};

use crate::catalog::{KINDS, Secret, resource_at};
use crate::filter::classes;

/// Returns the kinds that have names.
pub fn kinds() -> impl Iterator<Item = &'static str> {
    KINDS
        .iter()
        .filter_map(|kind| kind.name)
        .collect::<BTreeSet<_>>()
        .into_iter()
}

/// Returns whether the resources of the kind `name` announce nodes or servers.
pub fn is_presence_kind(name: &str) -> bool {
    KINDS
        .iter()
        .any(|kind| kind.name == Some(name) && classes::is_presence(kind.prefix.as_bytes()))
}

/// Returns `kind/name` for a resource, and the key for any other item. Unless `with_secrets` is set, a hash replaces
/// what may be a credential.
pub fn name(key: &[u8], with_secrets: bool) -> String {
    match resource_at(key).map(|found| (found.kind_name, found.name, found.kind.secret)) {
        Some((kind, None, _)) => kind.to_owned(),
        Some((kind, _, Secret::NameAndValue)) if !with_secrets => {
            format!("{kind}/#{}", key_digest(key))
        }
        Some((kind, Some(name), _)) => format!("{kind}/{name}"),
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

/// Returns whether `row` has the key of a resource, but a value that is no JSON object, as after an encryption.
pub(crate) fn is_garbled(row: Row<'_>, bodies: &dyn Bodies) -> bool {
    let is_object = |value: &[u8]| matches!(value.trim_ascii(), [b'{', .., b'}']);
    !bodies
        .value(row)
        .is_ok_and(|value| value.as_deref().is_none_or(is_object))
        && resource_at(row.key).is_some()
}

/// Returns whether the value under `key` is known to hold no credential.
pub fn is_public(key: &[u8]) -> bool {
    resource_at(key).is_some_and(|found| found.kind.secret == Secret::Nothing)
}
