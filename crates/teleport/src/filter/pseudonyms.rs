//! Replaces the names of people with pseudonyms, in keys and values alike. Pure.
//!
//! A pseudonym depends only on the name and a secret key, so whatever referred to a user still does. Only strings
//! change, and none becomes empty, so Teleport can decode the result. Fields are recognised by their names at any
//! depth, which covers most resources of later versions too.
//!
//! Access lists get pseudonyms as well: a member may be a list, and the key of a deleted member does not say so.

use std::fmt;

use aws_lc_rs::hmac;
use serde_json::Value;

use super::Reason;
use crate::catalog::{KINDS, PersonalNames};

/// LIMIT: a shorter key could be guessed.
const KEY_BYTES_MIN: usize = 32;
/// LIMIT: a pseudonym must fit the 32 bytes of a login. Of a million names, two collide with a chance of 3 in 10^8.
const HASH_BYTES: usize = 8;

/// Accounts that belong to no person.
const SHARED: [&str; 8] = [
    "",
    "*",
    "root",
    "ubuntu",
    "ec2-user",
    "postgres",
    "Administrator",
    "system",
];
/// Traits that describe no single person, or that must be numbers.
const SHARED_TRAITS: [&str; 8] = [
    "groups",
    "github_teams",
    "kubernetes_groups",
    "db_names",
    "db_roles",
    "aws_role_arns",
    "host_user_uid",
    "host_user_gid",
];
/// The operands of Teleport's predicates that hold users.
const OPERANDS: [&str; 5] = [
    "user.metadata.name",
    "user.name",
    "request.user",
    "session.user",
    "session.participants",
];

/// What a string in a resource holds.
enum Content {
    Name,
    Prose,
    Predicate,
    Other,
}

/// Classifies `field` of the object `parent`. `is_named` says whether the resource's own name gets a pseudonym.
fn content(is_named: bool, parent: &str, field: &str) -> Content {
    match (parent, field) {
        (
            "traits"
            | "original_traits"
            | "annotations"
            | "system_annotations"
            | "resolve_annotations",
            _,
        ) => {
            if SHARED_TRAITS.contains(&field) {
                Content::Other
            } else {
                Content::Name
            }
        }
        ("labels", "teleport.dev/origin" | "teleport.internal/resource-type") => Content::Other,
        ("labels", _) if field.starts_with("teleport.internal/bot") => Content::Other,
        ("metadata" | "spec", "name") | ("labels", _) if is_named => Content::Name,
        ("user" | "owners" | "access_list", "name")
        | (
            _,
            "user" | "users" | "username" | "user_id" | "teleport_user" | "identity" | "owner"
            | "email",
        )
        | (
            _,
            "author"
            | "reviewers"
            | "suggested_reviewers"
            | "created_by"
            | "added_by"
            | "removed_members",
        )
        | (
            _,
            "login"
            | "logins"
            | "login_hint"
            | "db_users"
            | "kubernetes_users"
            | "windows_desktop_logins",
        )
        | (_, "access_list" | "member_of" | "owner_of") => Content::Name,
        (
            _,
            "description" | "message" | "locked_message" | "notes" | "reason" | "request_reason"
            | "resolve_reason",
        ) => Content::Prose,
        (_, "where" | "filter") => Content::Predicate,
        _ => Content::Other,
    }
}

/// Makes pseudonyms with a secret key. They cannot be reversed, so no source can be asked for an item by its new key.
#[derive(Clone, PartialEq, Eq)]
pub struct Pseudonyms(Vec<u8>);

impl fmt::Debug for Pseudonyms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Pseudonyms")
    }
}

impl Pseudonyms {
    /// Returns `None` if `key` has fewer than 32 bytes.
    pub fn new(key: &[u8]) -> Option<Self> {
        (key.len() >= KEY_BYTES_MIN).then(|| Self(key.to_vec()))
    }

    /// Returns a text that tells two keys apart, and reveals neither.
    pub(super) fn fingerprint(&self) -> String {
        self.hash("")
    }

    fn hash(&self, name: &str) -> String {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), name.as_bytes());
        hex::encode(&tag.as_ref()[..HASH_BYTES])
    }

    fn name(&self, name: &str) -> String {
        // Teleport expands templates, and finds bots and its own users by their names.
        if SHARED.contains(&name)
            || name.contains("{{")
            || name.starts_with("bot-")
            || name.starts_with("@teleport-")
        {
            return name.to_owned();
        }
        // An address stays one, for templates such as `{{email.local(external.email)}}`.
        format!(
            "anon-{}{}",
            self.hash(name),
            if name.contains('@') {
                "@example.invalid"
            } else {
                ""
            }
        )
    }

    /// Returns `key` with pseudonyms, or `None` if such keys hold no name.
    pub(super) fn key(&self, key: &[u8]) -> Option<Vec<u8>> {
        let (prefix, personal) = KINDS
            .iter()
            .filter_map(|kind| Some((kind.prefix, kind.personal?)))
            .find(|(prefix, _)| key.starts_with(prefix.as_bytes()))?;
        let (components, names) = match personal {
            PersonalNames::Whole => (1, 1),
            PersonalNames::First => (2, 1),
            PersonalNames::FirstAndRest => (2, 2),
        };

        let rest = String::from_utf8_lossy(&key[prefix.len()..]);
        let mut parts: Vec<_> = rest.splitn(components, '/').map(str::to_owned).collect();
        parts
            .iter_mut()
            .take(names)
            .for_each(|part| *part = self.name(part));
        Some(format!("{prefix}{}", parts.join("/")).into_bytes())
    }

    /// Writes `value` with pseudonyms to `out`. Returns false if it is no resource, such as the hash of a password.
    pub(super) fn value(&self, value: &[u8], out: &mut Vec<u8>) -> Result<bool, Reason> {
        if !value.trim_ascii_start().starts_with(b"{") {
            return Ok(false);
        }
        let mut resource: Value = serde_json::from_slice(value).map_err(|_| Reason::NotJson)?;
        let is_named = matches!(
            resource["kind"].as_str(),
            Some("user" | "user_login_state" | "access_list" | "access_list_member")
        );
        self.walk(&mut resource, is_named);
        *out = resource.to_string().into_bytes();
        Ok(true)
    }

    // Not recursive: if a call passes `field` on as `parent`, the constant propagation of LLVM 22.1.2 (Rust 1.95.0)
    // takes `parent` to be always empty, and an optimised build lets real names through.
    fn walk(&self, resource: &mut Value, is_named: bool) {
        let mut pending = vec![(resource, "", "")];
        while let Some((value, parent, field)) = pending.pop() {
            match value {
                Value::Array(all) => pending.extend(all.iter_mut().map(|one| (one, parent, field))),
                Value::Object(all) => pending.extend(
                    all.iter_mut()
                        .map(|(name, one)| (one, field, name.as_str())),
                ),
                Value::String(text) if !text.is_empty() => match content(is_named, parent, field) {
                    Content::Name => *text = self.name(text),
                    Content::Prose => "redacted".clone_into(text),
                    Content::Predicate => *text = self.predicate(text),
                    Content::Other => {}
                },
                _ => {}
            }
        }
    }

    /// Replaces the literals that a predicate compares with a user, or with a trait that gets pseudonyms.
    fn predicate(&self, text: &str) -> String {
        let is_operator = |c: char| c.is_whitespace() || ",=!".contains(c);
        let parts: Vec<_> = text.split('"').collect();
        let is_name = |at: usize| {
            let before = parts[at - 1].trim_end_matches(is_operator);
            let after = parts
                .get(at + 1)
                .map_or("", |after| after.trim_start_matches(is_operator));
            let follows_trait = before == "]" && at >= 3 && parts[at - 3].ends_with("traits[");
            (follows_trait && !SHARED_TRAITS.contains(&parts[at - 2]))
                || OPERANDS
                    .iter()
                    .any(|operand| before.ends_with(operand) || after.starts_with(operand))
        };
        let part = |at: usize| {
            if at % 2 == 1 && is_name(at) {
                self.name(parts[at])
            } else {
                parts[at].to_owned()
            }
        };
        (0..parts.len()).map(part).collect::<Vec<_>>().join("\"")
    }
}
