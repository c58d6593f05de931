//! Compares a cluster's settings before and after an auth server's start, field by field. Pure.
//!
//! No list says which fields count, so those of later versions of Teleport do too.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use driftless_core::model::{EventRetention, FindingSeverity};
use serde_json::Value;

use crate::catalog::{SecretContent, resource_at};
use crate::cluster_summary::ClusterSettings;
use crate::init::cluster_stores::YES;

pub(super) const AUTHENTICATION: &str = "/authentication/preference/general";
pub(super) const RECORDING: &str = "/cluster_configuration/session_recording";
pub(super) const NETWORKING: &str = "/cluster_configuration/networking";
pub(super) const STATIC_TOKENS: &str = "/cluster_configuration/static_tokens";
/// The one field under which [`fields`] has both of Teleport's spellings of the second factors.
pub(super) const SECOND_FACTOR: &str = "second_factor";

/// The fields whose key in `auth_service` has another name or place than the resource's other fields.
pub(super) const RENAMED: [(&str, &str, &str); 7] = [
    (AUTHENTICATION, "allow_headless", "authentication.headless"),
    (
        AUTHENTICATION,
        "allow_local_auth",
        "authentication.local_auth",
    ),
    (
        AUTHENTICATION,
        "allow_passwordless",
        "authentication.passwordless",
    ),
    (
        AUTHENTICATION,
        "disconnect_expired_cert",
        "disconnect_expired_cert",
    ),
    (AUTHENTICATION, "message_of_the_day", "message_of_the_day"),
    (
        NETWORKING,
        "idle_timeout_message",
        "client_idle_timeout_message",
    ),
    (RECORDING, "mode", "session_recording"),
];

/// The fields whose change neither weakens the cluster nor cuts anybody off.
const HARMLESS: [&str; 8] = [
    "case_insensitive_routing",
    "idle_timeout_message",
    "keep_alive_count_max",
    "keep_alive_interval",
    "message_of_the_day",
    "proxy_ping_interval",
    "routing_strategy",
    "ssh_dial_timeout",
];

/// LIMIT: the characters of a value that a message shows.
const SHOWN: usize = 40;

/// The values of a resource's `spec` or of a section of a file, by their paths, such as `webauthn.rp_id`.
pub(super) type SettingFields = BTreeMap<String, SettingValue>;

/// A value in one spelling, whether a file or a resource has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SettingValue {
    Text(String),
    /// A file may name certificates by their paths, and a resource has their contents.
    List(BTreeSet<String>),
}

impl SettingValue {
    pub(super) fn of(field: &str, value: &Value) -> Self {
        let numbered = |names: [&str; 2]| {
            let name = value
                .as_u64()
                .and_then(|number| names.get(usize::try_from(number).ok()?));
            name.map(|name| (*name).to_owned())
        };
        let named = match field {
            "proxy_listener_mode" => numbered(["separate", "multiplex"]),
            "routing_strategy" => numbered(["unambiguous_match", "most_recent"]),
            _ => None,
        };
        if let Value::Array(all) = value {
            return Self::List(all.iter().map(text).collect());
        }

        let text = named.unwrap_or_else(|| text(value));
        Self::Text(match text.to_lowercase().as_str() {
            _ if value.is_number() => text,
            word if YES.contains(&word) => "on".to_owned(),
            "false" | "no" | "nope" | "n" | "off" => "off".to_owned(),
            "never" => "0s".to_owned(),
            _ => text,
        })
    }

    /// Whether Teleport would not tell it from a missing value.
    pub(super) fn is_zero(&self) -> bool {
        match self {
            Self::Text(text) => {
                ["", "0", "0s", "off", "separate", "unambiguous_match"].contains(&text.as_str())
            }
            Self::List(all) => all.is_empty(),
        }
    }

    pub(super) fn is_like(&self, other: &Self) -> bool {
        if self.is_zero() || other.is_zero() {
            return self.is_zero() && other.is_zero();
        }
        match (self, other) {
            (Self::Text(one), Self::Text(other)) => {
                let [period, other_period] = [one, other].map(|text| EventRetention::parse(text));
                one == other || period.is_some() && period == other_period
            }
            (Self::List(one), Self::List(other)) => {
                let is_unread = |text: &String| text.starts_with('/') || text.ends_with(".pem");
                one == other || one.len() == other.len() && one.iter().chain(other).any(is_unread)
            }
            _ => false,
        }
    }
}

impl Default for SettingValue {
    fn default() -> Self {
        Self::Text(String::new())
    }
}

impl fmt::Display for SettingValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) if text.is_empty() => f.write_str("nothing"),
            Self::Text(text) if text.contains(char::is_whitespace) || text.len() > SHOWN => {
                write!(f, "{:?}", format!("{text:.SHOWN$}"))
            }
            Self::Text(text) => f.write_str(text),
            Self::List(all) if all.len() == 1 => f.write_str("1 entry"),
            Self::List(all) => write!(f, "{} entries", all.len()),
        }
    }
}

fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.trim().to_owned(),
        other => other.to_string(),
    }
}

/// Returns the values in `top`, at any depth.
pub(super) fn fields(top: &Value) -> SettingFields {
    let mut all = SettingFields::new();
    let mut pending = vec![(String::new(), top)];
    while let Some((path, value)) = pending.pop() {
        match value {
            Value::Null => {}
            Value::Object(inner) => {
                let prefix = if path.is_empty() { path } else { path + "." };
                pending.extend(
                    inner
                        .iter()
                        .map(|(name, one)| (format!("{prefix}{name}"), one)),
                );
            }
            _ => drop(all.insert(path.clone(), SettingValue::of(&path, value))),
        }
    }

    let factors = match (all.remove("second_factors"), all.remove(SECOND_FACTOR)) {
        (Some(SettingValue::List(names)), _) if !names.is_empty() => {
            Vec::from_iter(names).join("+")
        }
        (_, Some(SettingValue::Text(word))) if word == "on" => "otp+webauthn".to_owned(),
        (_, Some(SettingValue::Text(word))) if word == "u2f" => "webauthn".to_owned(),
        (_, Some(SettingValue::Text(word))) if !word.is_empty() => word,
        _ => return all,
    };
    all.insert(SECOND_FACTOR.to_owned(), SettingValue::Text(factors));
    all
}

/// A stored setting that an auth server's start changes. It holds no secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingChange {
    /// Such as "`session_recording` from node-sync to node".
    pub what: String,
    /// An error if the change may weaken the cluster, or cut somebody off.
    pub level: FindingSeverity,
}

impl SettingChange {
    /// Describes the change of `field` in the resource at `path`, by its key in `auth_service`.
    pub(super) fn of_field(
        path: &str,
        field: &str,
        now: &SettingValue,
        next: &SettingValue,
    ) -> Self {
        let renamed = RENAMED.iter().find(|row| (row.0, row.1) == (path, field));
        let key = match (renamed, path) {
            (Some((.., key)), _) => (*key).to_owned(),
            (None, AUTHENTICATION) => format!("authentication.{field}"),
            (None, RECORDING) => format!("session_recording_config.{field}"),
            (None, _) => field.to_owned(),
        };
        let what = if now.to_string() == next.to_string() {
            format!("`{key}` to other values")
        } else {
            format!("`{key}` from {now} to {next}")
        };
        let level = if HARMLESS.contains(&field) {
            FindingSeverity::Warning
        } else {
            FindingSeverity::Error
        };
        Self { what, level }
    }

    /// Compares two sets of static tokens, each with its roles.
    pub(super) fn of_tokens(now: &StaticTokens, next: &StaticTokens) -> Vec<Self> {
        let lost = now
            .keys()
            .filter(|token| !next.contains_key(*token))
            .count();
        let added = next
            .keys()
            .filter(|token| !now.contains_key(*token))
            .count();
        let has_other_roles = |(token, roles): &(&String, &BTreeSet<String>)| {
            !roles.is_empty() && next.get(*token).is_some_and(|others| others != *roles)
        };
        let changed = now.iter().filter(has_other_roles).count();
        let counts = [
            (lost, "of which it lacks", FindingSeverity::Error),
            (changed, "with other roles for", FindingSeverity::Error),
            (added, "to which it adds", FindingSeverity::Warning),
        ];
        let found = counts.into_iter().filter(|(count, ..)| *count > 0);
        let change = |(count, words, level)| Self {
            what: format!("`tokens`, {words} {count}"),
            level,
        };
        found.map(change).collect()
    }
}

/// The roles of each static token.
pub(super) type StaticTokens = BTreeMap<String, BTreeSet<String>>;

/// Returns a role of a token in one spelling. A file has `windows_desktop`, and a resource `WindowsDesktop`.
pub(super) fn token_role(name: &str) -> String {
    name.trim().to_lowercase().replace('_', "")
}

impl ClusterSettings {
    pub(super) fn static_tokens(&self) -> StaticTokens {
        let entry = |token: &Value| {
            let roles = token["roles"].as_array().into_iter().flatten();
            let roles = roles.filter_map(Value::as_str).map(token_role).collect();
            Some((token["token"].as_str()?.to_owned(), roles))
        };
        let all = self.get(STATIC_TOKENS)["spec"]["static_tokens"].as_array();
        all.into_iter().flatten().filter_map(entry).collect()
    }

    /// Returns the settings that a start has changed, if these are the ones after it.
    pub fn changes_since(&self, before: &Self) -> Vec<SettingChange> {
        let mut changes = Vec::new();
        for (path, old) in &before.0 {
            let is_setting = path == AUTHENTICATION || path.starts_with("/cluster_configuration/");
            // Each start records its own stores there.
            if !is_setting || path == "/cluster_configuration/audit" {
                continue;
            }
            let [now, next] = [old, self.get(path)].map(|resource| fields(&resource["spec"]));
            let known = resource_at(path.as_bytes());
            if path == STATIC_TOKENS {
                changes.extend(SettingChange::of_tokens(
                    &before.static_tokens(),
                    &self.static_tokens(),
                ));
            } else if known
                .as_ref()
                .is_some_and(|found| found.kind.secret == SecretContent::Nothing)
            {
                for field in BTreeSet::from_iter(now.keys().chain(next.keys())) {
                    let [now, next] =
                        [&now, &next].map(|all| all.get(field).cloned().unwrap_or_default());
                    if !now.is_like(&next) {
                        changes.push(SettingChange::of_field(path, field, &now, &next));
                    }
                }
            } else if now != next {
                changes.push(SettingChange {
                    what: format!("`{}`", known.map_or(path.as_str(), |found| found.kind_name)),
                    level: FindingSeverity::Error,
                });
            }
        }
        changes
    }
}
