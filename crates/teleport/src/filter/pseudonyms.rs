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
use super::expression::{replace_in_regex, replace_literals};
use crate::catalog::{KINDS, PersonalNames};

/// LIMIT: a shorter key could be guessed.
const KEY_BYTES_MIN: usize = 32;
/// LIMIT: a pseudonym must fit the 32 bytes of a login. Of a million names, two collide with a chance of 3 in 10^8.
const HASH_BYTES: usize = 8;

/// Accounts that belong to no person.
const SHARED: [&str; 7] = [
    "",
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

/// What a string in a resource holds.
enum Content {
    Name,
    Prose,
    Predicate,
    /// The value of a label, which names a person if it is a mail address.
    Label,
    Other,
}

/// Classifies `field` of the object `parent`. `is_named` says whether the resource's own name gets a pseudonym.
fn content(is_named: bool, parent: &str, field: &str) -> Content {
    match (parent, field) {
        (
            "traits"
            | "external"
            | "internal"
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
        ("user" | "owners" | "access_list" | "reviewer" | "requester", "name")
        | (_, "participants" | "host_user" | "title")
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
        (_, "where" | "filter" | "condition") => Content::Predicate,
        _ if field.ends_with("expression") => Content::Predicate,
        _ if parent.ends_with("labels") => Content::Label,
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

    /// Returns the pseudonym of a name, or a pattern that matches the pseudonyms of the whole names in this one.
    fn name(&self, name: &str) -> String {
        if name.contains("{{") {
            self.predicate(name, false)
        } else if name.starts_with(['^', '$']) {
            replace_in_regex(name, |plain| self.plain_name(plain))
        } else {
            name.split('*')
                .map(|plain| self.plain_name(plain))
                .collect::<Vec<_>>()
                .join("*")
        }
    }

    /// A name with capitals gets the pseudonym of its lowercase form, with capitals. So `strings.lower` still leads there.
    fn word(&self, name: &str) -> String {
        let lowercase = name.to_lowercase();
        let pseudonym = format!("anon-{}", self.hash(&lowercase));
        if name == lowercase {
            return pseudonym;
        }
        if name == name.to_uppercase() {
            return pseudonym.to_uppercase();
        }

        // The other letters tell such spellings apart.
        let choices = self.hash(name).repeat(2);
        let rest = pseudonym[2..]
            .chars()
            .zip(choices.chars())
            .map(|(letter, choice)| {
                if choice < '8' {
                    letter
                } else {
                    letter.to_ascii_uppercase()
                }
            });
        "An".chars().chain(rest).collect()
    }

    fn plain_name(&self, name: &str) -> String {
        // Teleport finds bots and its own users by their names.
        let account = |name: &str| {
            if SHARED.contains(&name) || name.starts_with("bot-") {
                name.to_owned()
            } else {
                self.word(name)
            }
        };

        // Both parts of an address keep their meaning, for `email.local(external.email)` and for `*@example.com`.
        match name.rsplit_once('@') {
            _ if name.starts_with("@teleport-") => name.to_owned(),
            Some((local, "")) => format!("{}@", account(local)),
            Some((local, domain)) => {
                format!("{}@{}.invalid", account(local), self.word(domain))
            }
            None => account(name),
        }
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
                Value::Object(mapping)
                    if ["claims_to_roles", "attributes_to_roles"].contains(&field) =>
                {
                    let claim = mapping
                        .get("claim")
                        .or(mapping.get("name"))
                        .and_then(Value::as_str);
                    if claim.is_none_or(|claim| !SHARED_TRAITS.contains(&claim))
                        && let Some(Value::String(value)) = mapping.get_mut("value")
                    {
                        *value = self.name(value);
                    }
                }
                Value::Object(rule) if field == "rules" && rule.contains_key("verbs") => {
                    let mut kinds = rule
                        .get("resources")
                        .and_then(Value::as_array)
                        .into_iter()
                        .flatten();
                    let is_about_users = kinds.any(|kind| kind == "user" || kind == "access_list");
                    if let Some(Value::String(text)) = rule.get_mut("where") {
                        *text = self.predicate(text, is_about_users);
                    }
                }
                Value::Object(all) => pending.extend(
                    all.iter_mut()
                        .map(|(name, one)| (one, field, name.as_str())),
                ),
                Value::String(text) if !text.is_empty() => match content(is_named, parent, field) {
                    Content::Name => *text = self.name(text),
                    Content::Prose => "redacted".clone_into(text),
                    Content::Predicate => *text = self.predicate(text, false),
                    Content::Label if text.contains('@') => *text = self.name(text),
                    Content::Label | Content::Other if text.contains("{{") => {
                        *text = self.predicate(text, false)
                    }
                    Content::Label | Content::Other => {}
                },
                _ => {}
            }
        }
    }

    /// Replaces the literals that a predicate compares with a user, or with a trait that gets pseudonyms.
    /// `is_about_users` says whether its `resource` is a user.
    fn predicate(&self, text: &str, is_about_users: bool) -> String {
        let is_personal =
            |path: &[String]| match &path.iter().map(String::as_str).collect::<Vec<_>>()[..] {
                [subject, "metadata", "name" | "labels", ..]
                    if subject.ends_with("user") || (is_about_users && *subject == "resource") =>
                {
                    true
                }
                ["labels_matching", pattern] => {
                    let mut words = pattern
                        .split(|c: char| !c.is_alphanumeric())
                        .filter(|word| !word.is_empty());
                    words.any(|word| {
                        ["owner", "user", "email"]
                            .iter()
                            .any(|label| label.starts_with(word))
                    })
                }
                path => path
                    .windows(2)
                    .any(|pair| matches!(content(false, pair[0], pair[1]), Content::Name)),
            };
        replace_literals(text, is_personal, |literal| self.name(literal))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn expressions_and_patterns_name_the_pseudonyms() {
        let role = |alice: &str, domain: &str| {
            json!({"spec": {"allow": {
                "node_labels_expression": format!(r#"labels["owner"] == "{alice}" && labels["env"] == "dev""#),
                "db_labels_expression": format!(r#"contains(set("root", "{alice}"), user.metadata.name)"#),
                "app_labels_expression": format!(r#"contains(email.local(user.spec.traits.mail), "{alice}")"#),
                "kubernetes_labels_expression": format!(r#"contains(labels_matching("own*"), "{alice}")"#),
                "impersonate": {"where": format!(r#"equals(impersonate_user.metadata.name, "{alice}")"#)},
                "rules": [
                    {"resources": ["user"], "verbs": [], "where": format!(r#"resource.metadata.name == "{alice}""#)},
                    {"resources": ["role"], "verbs": [], "where": r#"resource.metadata.name == "dev""#},
                ],
                "app_labels": {"contact": format!("{alice}{domain}"), "env": "dev"},
                "logins": [format!(r#"{{{{regexp.replace(external["mail"], "^({alice})@.*$", "$1")}}}}"#)],
                "request": {"claims_to_roles": [
                    {"claim": "email", "value": format!("*{domain}")},
                    {"claim": "email", "value": format!("^(?:{alice}|[a-z]+){domain}$")},
                    {"claim": "groups", "value": "team-*"},
                ]},
            }}})
        };
        let key = Pseudonyms::new(&[7; 32]).unwrap();

        assert_ne!(key.name("Sales"), key.name("sales"));
        assert_eq!(key.name("Sales").to_lowercase(), key.name("sales"));

        let mut resource = role("alice", "@corp.com");
        key.walk(&mut resource, false);
        assert_eq!(resource, role(&key.name("alice"), &key.name("@corp.com")));
        assert!(!resource.to_string().contains("alice") && !resource.to_string().contains("corp"));
    }
}
