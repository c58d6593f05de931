//! Replaces the names of people with pseudonyms, in keys and values alike. Pure.
//!
//! A pseudonym depends only on the name and a secret key, so whatever referred to a user still does. Only strings
//! change, and none becomes empty, so Teleport can decode the result. Fields are recognised by their names at any
//! depth, which covers most resources of later versions too.
//!
//! Each word of a name gets its own pseudonym, and the signs between them stay. So `adm-{{internal.logins}}` and `adm-*`
//! still match `adm-bob`.
//!
//! Access lists get pseudonyms as well: a member may be a list, and the key of a deleted member does not say so.

use std::fmt;

use aws_lc_rs::hmac;
use serde_json::Value;

use super::ExclusionReason;
use super::expression_names::{replace_in_regex, replace_literals, splits_a_word};
use crate::catalog::{KINDS, PersonalNames};

/// LIMIT: a shorter key could be guessed.
const KEY_BYTES_MIN: usize = 32;
/// LIMIT: three words must fit the 32 bytes of a login. Of 10 000 words, two collide with a chance of 1 in 700 000.
const DIGITS: usize = 9;
/// RFC 4648, in lowercase.
const BASE32: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";

/// The words of accounts that belong to no person.
const SHARED: [&str; 7] = [
    "root",
    "ubuntu",
    "ec2",
    "user",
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
enum StringContentKind {
    Name,
    Prose,
    Predicate,
    /// The value of a label, which names a person if it is a mail address.
    Label,
    Other,
}

/// Classifies `field` of the object `parent`. `is_named` says whether the resource's own name gets a pseudonym.
fn content(is_named: bool, parent: &str, field: &str) -> StringContentKind {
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
                StringContentKind::Other
            } else {
                StringContentKind::Name
            }
        }
        ("labels", "teleport.dev/origin" | "teleport.internal/resource-type") => {
            StringContentKind::Other
        }
        ("labels", _) if field.starts_with("teleport.internal/bot") => StringContentKind::Other,
        ("metadata" | "spec", "name") | ("labels", _) if is_named => StringContentKind::Name,
        ("user" | "owners" | "access_list" | "reviewer" | "requester", "name")
        | (_, "participants" | "title" | "user_id" | "identity" | "owner" | "email")
        | (
            _,
            "author"
            | "reviewers"
            | "suggested_reviewers"
            | "created_by"
            | "added_by"
            | "removed_members",
        )
        | (_, "login_hint" | "gcp_service_accounts" | "azure_identities")
        | (_, "access_list" | "member_of" | "owner_of") => StringContentKind::Name,
        (
            _,
            "description" | "message" | "locked_message" | "notes" | "reason" | "request_reason"
            | "resolve_reason" | "prompt",
        ) => StringContentKind::Prose,
        _ if names_accounts(field) => StringContentKind::Name,
        (_, "where" | "filter" | "condition") => StringContentKind::Predicate,
        _ if field.ends_with("expression") => StringContentKind::Predicate,
        _ if parent.ends_with("labels") => StringContentKind::Label,
        _ => StringContentKind::Other,
    }
}

/// Whether the last word of a field's name is "login" or "user", as in `linux_desktop_logins` or `dbUsers`.
fn names_accounts(field: &str) -> bool {
    let start = field
        .rfind(|c: char| c == '_' || c.is_ascii_uppercase())
        .unwrap_or(0);
    let word = field[start..].trim_start_matches('_').trim_end_matches('s');
    ["login", "user", "username"]
        .iter()
        .any(|known| word.eq_ignore_ascii_case(known))
}

/// Makes pseudonyms with a secret key. They cannot be reversed, so no source can be asked for an item by its new key.
#[derive(Clone, PartialEq, Eq)]
pub struct Pseudonymizer(Vec<u8>);

impl fmt::Debug for Pseudonymizer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Pseudonyms")
    }
}

impl Pseudonymizer {
    /// Returns `None` if `key` has fewer than 32 bytes.
    pub fn new(key: &[u8]) -> Option<Self> {
        (key.len() >= KEY_BYTES_MIN).then(|| Self(key.to_vec()))
    }

    /// Returns a text that tells two keys apart, and reveals neither.
    pub(super) fn fingerprint(&self) -> String {
        format!("{:016x}", self.hash(""))
    }

    fn hash(&self, word: &str) -> u64 {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), word.as_bytes());
        tag.as_ref()[..8]
            .iter()
            .fold(0, |hash, byte| hash << 8 | u64::from(*byte))
    }

    /// Returns the pseudonym of a name, or a template or pattern that leads to the pseudonyms of its names.
    fn name(&self, name: &str) -> Result<String, ExclusionReason> {
        if let Some((before, rest)) = name.split_once("{{")
            && let Some((expression, after)) = rest.rsplit_once("}}")
        {
            if splits_a_word([before, after]) {
                return Err(ExclusionReason::PartOfName);
            }
            let expression = self.predicate(expression, false)?;
            return Ok(format!(
                "{}{{{{{expression}}}}}{}",
                self.plain_name(before),
                self.plain_name(after)
            ));
        }

        let names_a_group = name
            .split('$')
            .skip(1)
            .any(|rest| rest.starts_with(|c: char| c == '{' || c.is_ascii_digit()));
        if name.starts_with('^') || names_a_group {
            replace_in_regex(name, |plain| self.plain_name(plain))
        } else if splits_a_word(name.split('*')) {
            Err(ExclusionReason::PartOfName)
        } else {
            Ok(self.plain_name(name))
        }
    }

    /// A word with capitals gets the pseudonym of its lowercase form, with capitals. So `strings.lower` still leads there.
    fn word(&self, word: &str) -> String {
        if word.is_empty() || SHARED.contains(&word) {
            return word.to_owned();
        }

        let lowercase = word.to_lowercase();
        let hash = self.hash(&lowercase);
        // One bit for each character. They tell mixed spellings apart.
        let capitals = if word == lowercase {
            0
        } else if word == word.to_uppercase() {
            u64::MAX
        } else {
            self.hash(word) | 1
        };

        let digits =
            (1..=DIGITS).map(|place| char::from(BASE32[(hash >> (64 - 5 * place) & 31) as usize]));
        std::iter::once('x')
            .chain(digits)
            .enumerate()
            .map(|(place, digit)| {
                if capitals >> place & 1 == 1 {
                    digit.to_ascii_uppercase()
                } else {
                    digit
                }
            })
            .collect()
    }

    fn plain_name(&self, name: &str) -> String {
        // Teleport finds bots and its own users by their names.
        if (name.starts_with("bot-") && !name.contains('@')) || name.starts_with("@teleport-") {
            return name.to_owned();
        }

        let is_sign = |c: char| !c.is_alphanumeric();
        name.split_inclusive(is_sign)
            .map(|part| {
                let word = part.trim_end_matches(is_sign);
                self.word(word) + &part[word.len()..]
            })
            .collect()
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
            .for_each(|part| *part = self.plain_name(part));
        Some(format!("{prefix}{}", parts.join("/")).into_bytes())
    }

    /// Writes `value` with pseudonyms to `out`. Returns false if it is no resource, such as the hash of a password.
    pub(super) fn value(&self, value: &[u8], out: &mut Vec<u8>) -> Result<bool, ExclusionReason> {
        if !value.trim_ascii_start().starts_with(b"{") {
            return Ok(false);
        }
        let mut resource: Value =
            serde_json::from_slice(value).map_err(|_| ExclusionReason::NotJson)?;
        let is_named = matches!(
            resource["kind"].as_str(),
            Some("user" | "user_login_state" | "access_list" | "access_list_member")
        );
        self.walk(&mut resource, is_named)?;
        *out = resource.to_string().into_bytes();
        Ok(true)
    }

    // Not recursive: if a call passes `field` on as `parent`, the constant propagation of LLVM 22.1.2 (Rust 1.95.0)
    // takes `parent` to be always empty, and an optimised build lets real names through.
    fn walk(&self, resource: &mut Value, is_named: bool) -> Result<(), ExclusionReason> {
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
                        *value = self.name(value)?;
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
                        *text = self.predicate(text, is_about_users)?;
                    }
                }
                Value::Object(all) => pending.extend(
                    all.iter_mut()
                        .map(|(name, one)| (one, field, name.as_str())),
                ),
                Value::String(text) if !text.is_empty() => match content(is_named, parent, field) {
                    StringContentKind::Name => *text = self.name(text)?,
                    StringContentKind::Prose => "redacted".clone_into(text),
                    StringContentKind::Predicate => *text = self.predicate(text, false)?,
                    StringContentKind::Label if text.contains('@') => *text = self.name(text)?,
                    StringContentKind::Label | StringContentKind::Other if text.contains("{{") => {
                        *text = self.predicate(text, false)?
                    }
                    StringContentKind::Label | StringContentKind::Other => {}
                },
                _ => {}
            }
        }
        Ok(())
    }

    /// Replaces the literals that a predicate compares with a user, or with a trait that gets pseudonyms.
    /// `is_about_users` says whether its `resource` is a user.
    fn predicate(&self, text: &str, is_about_users: bool) -> Result<String, ExclusionReason> {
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
                path => path.windows(2).any(|pair| {
                    matches!(content(false, pair[0], pair[1]), StringContentKind::Name)
                }),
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
        let key = Pseudonymizer::new(&[7; 32]).unwrap();

        assert_ne!(key.plain_name("Sales"), key.plain_name("sales"));
        assert_eq!(
            key.plain_name("Sales").to_lowercase(),
            key.plain_name("sales")
        );

        let mut resource = role("alice", "@corp.com");
        key.walk(&mut resource, false).unwrap();
        assert_eq!(
            resource,
            role(&key.plain_name("alice"), &key.plain_name("@corp.com"))
        );
        assert!(!resource.to_string().contains("alice") && !resource.to_string().contains("corp"));
    }

    #[test]
    fn a_composed_name_keeps_its_match_or_is_refused() {
        let key = Pseudonymizer::new(&[7; 32]).unwrap();
        let [adm, bob] = ["adm", "bob"].map(|word| key.word(word));

        for name in [
            "adm-bob",
            "adm-{{internal.logins}}.bob",
            "adm_*",
            "*@*.bob",
            "adm-$1",
            r"^adm\.(bob|.*)$",
        ] {
            assert_eq!(
                key.name(name),
                Ok(name.replace("adm", &adm).replace("bob", &bob))
            );
        }
        for name in [
            "adm{{internal.logins}}",
            "adm*",
            "*bob",
            "adm$1",
            r"^bob\d+$",
            "^(adm|dev)bob$",
            "^bobs?$",
        ] {
            assert_eq!(key.name(name), Err(ExclusionReason::PartOfName), "{name}");
        }
    }
}
