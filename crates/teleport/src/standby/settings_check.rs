//! Predicts which settings of the cluster an auth server replaces at its start, by those of its file or by the defaults.
//!
//! The rules are those of `applyAuthConfig` in Teleport's `lib/config`, and of `shouldInitReplaceResourceWithOrigin` in
//! `lib/auth`. A file replaces a resource as a whole, so each stored field counts, whether or not it is known here.

use std::collections::BTreeSet;

use driftless_core::model::{CheckFinding, FindingSeverity};
use serde_json::{Value, json};

use super::StandbyReadinessReview;
use super::stored_settings::{
    AUTHENTICATION, NETWORKING, RECORDING, RENAMED, SECOND_FACTOR, STATIC_TOKENS, SettingChange,
    SettingFields, SettingValue, StaticTokens, fields, token_role,
};
use crate::init::cluster_stores::ClusterStores;

/// The keys of `auth_service` with any of which a file replaces the networking settings that `tctl` has set.
const NETWORKING_KEYS: [&str; 11] = [
    "client_idle_timeout",
    "client_idle_timeout_message",
    "keep_alive_count_max",
    "keep_alive_interval",
    "proxy_listener_mode",
    "proxy_ping_interval",
    "routing_strategy",
    "session_control_timeout",
    "ssh_dial_timeout",
    "tunnel_strategy",
    "web_idle_timeout",
];

impl StandbyReadinessReview<'_> {
    /// Returns the settings that would change when an auth server starts with `file`.
    pub(super) fn replaced_settings(&self, file: &ClusterStores) -> Vec<CheckFinding> {
        let service = &file.config["auth_service"];
        let mut changes = Vec::new();
        for path in [AUTHENTICATION, RECORDING, NETWORKING] {
            changes.extend(replaced_fields(path, self.settings.get(path), service));
        }
        if !self.settings.get(STATIC_TOKENS).is_null()
            && let Some(tokens) = configured_tokens(&service["tokens"])
        {
            changes.extend(SettingChange::of_tokens(
                &self.settings.static_tokens(),
                &tokens,
            ));
        }

        let mut findings = Vec::new();
        let cluster = &self.contents.cluster;
        if let Some(name) = service["cluster_name"].as_str()
            && name != cluster
            && !cluster.is_empty()
        {
            findings.push(CheckFinding::error(
                format!("the standby is configured for cluster {name}, not {cluster}"),
                "correct its name",
            ));
        }
        for level in [FindingSeverity::Error, FindingSeverity::Warning] {
            let of_level = changes.iter().filter(|change| change.level == level);
            let list = Vec::from_iter(of_level.map(|change| change.what.as_str())).join(", ");
            if !list.is_empty() {
                findings.push(CheckFinding::new(
                    level,
                    format!("the standby would change these settings of `auth_service` at its start: {list}"),
                    "copy them from the cluster's own file, or run `driftless init` again",
                ));
            }
        }
        findings
    }
}

/// Returns the changes of the `stored` resource at `path`, if a server starts with this `auth_service`.
fn replaced_fields(path: &str, stored: &Value, service: &Value) -> Vec<SettingChange> {
    let now = fields(&stored["spec"]);
    let mut next = configured_fields(path, service, &now);
    match stored["metadata"]["labels"]["teleport.dev/origin"].as_str() {
        _ if stored.is_null() => return Vec::new(),
        Some("dynamic") if !configures(path, service) => return Vec::new(),
        Some("dynamic" | "config-file") => {}
        // The stored values are the defaults, also of fields that are unknown here.
        _ => next = now.clone().into_iter().chain(next).collect(),
    }

    let is_derived_from_u2f = |field: &str| {
        field.starts_with("webauthn.") && next.keys().any(|key| key.starts_with("u2f."))
    };
    let mut changes = Vec::new();
    for field in BTreeSet::from_iter(now.keys().chain(next.keys())) {
        if !next.contains_key(field)
            && (field == "signature_algorithm_suite" || is_derived_from_u2f(field))
        {
            continue;
        }
        let [now, next] = [&now, &next].map(|all| value_or_default(path, field, all));
        if !now.is_like(&next) {
            changes.push(SettingChange::of_field(path, field, &now, &next));
        }
    }
    changes
}

/// Returns what `service` sets in the resource at `path`, under the names of its fields. `stored` has the present ones.
fn configured_fields(path: &str, service: &Value, stored: &SettingFields) -> SettingFields {
    let top = fields(service);
    let mut all = match path {
        AUTHENTICATION => fields(&service["authentication"]),
        RECORDING => fields(&service["session_recording_config"]),
        _ if !configures(path, service) => return SettingFields::new(),
        _ => {
            let is_networking = |field: &String| {
                let key = field.split('.').next().unwrap_or_default();
                NETWORKING_KEYS.contains(&key)
                    || key == "case_insensitive_routing"
                    || stored.contains_key(field)
            };
            top.clone()
                .into_iter()
                .filter(|(field, _)| is_networking(field))
                .collect()
        }
    };
    if path == RECORDING
        && let Some(value) = top.get("proxy_checks_host_keys")
    {
        all.insert("proxy_checks_host_keys".to_owned(), value.clone());
    }
    for (_, field, key) in RENAMED.iter().filter(|row| row.0 == path) {
        all.remove(key.trim_start_matches("authentication."));
        all.extend(
            top.get(*key)
                .map(|value| ((*field).to_owned(), value.clone())),
        );
    }
    if let Some(slot) = all.remove("piv_slot") {
        all.entry("hardware_key.piv_slot".to_owned())
            .or_insert(slot);
    }
    // Teleport reads these two, and stores neither.
    all.retain(|field, _| !["u2f.facets", "webauthn.disabled"].contains(&field.as_str()));
    all
}

/// Returns the value that `field` has in effect. Teleport replaces an empty text or a zero by the default.
fn value_or_default(path: &str, field: &str, all: &SettingFields) -> SettingValue {
    let text = |field| {
        all.get(field)
            .map(SettingValue::to_string)
            .unwrap_or_default()
    };
    let default = match (path, field) {
        (AUTHENTICATION, "type") => json!("local"),
        (AUTHENTICATION, SECOND_FACTOR) => json!("otp"),
        (AUTHENTICATION, "allow_local_auth" | "idp.saml.enabled") => json!(true),
        (
            AUTHENTICATION,
            "allow_passwordless" | "allow_headless" | "allow_cli_auth_via_browser",
        ) => {
            let factors = text(SECOND_FACTOR);
            json!(factors.contains("webauthn") || factors == "optional")
        }
        (AUTHENTICATION, "default_session_ttl") => json!("12h"),
        (AUTHENTICATION, "locking_mode") => json!("best_effort"),
        (RECORDING, "mode") => json!("node"),
        (RECORDING, "proxy_checks_host_keys") => json!(true),
        (NETWORKING, "assist_command_execution_workers") => json!(30),
        (NETWORKING, "keep_alive_count_max") => json!(3),
        (NETWORKING, "keep_alive_interval") => json!("5m"),
        (NETWORKING, "proxy_listener_mode" | "routing_strategy") => json!(0),
        (NETWORKING, "tunnel_strategy.type") => json!("agent_mesh"),
        (NETWORKING, "tunnel_strategy.agent_connection_count")
            if text("tunnel_strategy.type") == "proxy_peering" =>
        {
            json!(1)
        }
        _ => return all.get(field).cloned().unwrap_or_default(),
    };
    match all.get(field) {
        Some(value) if !value.is_zero() || value.to_string() == "off" => value.clone(),
        _ => SettingValue::of(field, &default),
    }
}

/// Whether `service` has a key with which Teleport discards all that `tctl` has set in the resource at `path`.
fn configures(path: &str, service: &Value) -> bool {
    let has = |key: &&str| !service[*key].is_null() && service[*key] != "";
    match path {
        AUTHENTICATION => ["authentication", "disconnect_expired_cert"]
            .iter()
            .any(has),
        RECORDING => [
            "session_recording",
            "session_recording_config",
            "proxy_checks_host_keys",
        ]
        .iter()
        .any(has),
        _ => NETWORKING_KEYS
            .iter()
            .any(|key| has(key) && !SettingValue::of(key, &service[*key]).is_zero()),
    }
}

/// Reads the entries of `tokens`, which are `roles:token`. Returns `None` if one names a file: only a drill reads that.
fn configured_tokens(entries: &Value) -> Option<StaticTokens> {
    let mut all = StaticTokens::new();
    for entry in entries
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
    {
        let (roles, token) = entry.split_once(':')?;
        if token.starts_with('/') {
            return None;
        }
        all.insert(token.to_owned(), roles.split(',').map(token_role).collect());
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use driftless_core::yaml::yaml_tree;

    use super::*;

    /// Returns the changes of a resource of this `origin`, if a server starts with the YAML `service`.
    fn changes(path: &str, origin: &str, spec: &Value, service: &str) -> Vec<String> {
        let stored = json!({"metadata": {"labels": {"teleport.dev/origin": origin}}, "spec": spec});
        let service = yaml_tree::parse("file", service).unwrap().value.json();
        let found = replaced_fields(path, &stored, &service);
        found.into_iter().map(|change| change.what).collect()
    }

    fn preference() -> Value {
        json!({
            "type": "local", "allow_local_auth": true, "locking_mode": "best_effort", "allow_passwordless": true,
            "allow_headless": true, "require_session_mfa": false, "idp": {"saml": {"enabled": true}}, "okta": {},
            "default_session_ttl": "12h0m0s", "signature_algorithm_suite": "balanced-v1", "second_factors": ["webauthn"],
            "webauthn": {"rp_id": "example.com", "attestation_allowed_cas": ["-----BEGIN CERTIFICATE-----\nAA\n"]},
            "hardware_key": {"pin_cache_ttl": "1m0s"}, "stable_unix_user_config": {"enabled": true, "first_uid": 1},
            "of_a_later_version": "strict"
        })
    }

    const SAME: &str = "authentication: {second_factor: webauthn, hardware_key: {pin_cache_ttl: 60s}, \
        webauthn: {rp_id: example.com, attestation_allowed_cas: [/etc/ca.crt]}, of_a_later_version: strict, \
        stable_unix_user_config: {enabled: yes, first_uid: 1}}";

    #[test]
    fn other_spellings_of_the_same_settings_change_nothing() {
        assert_eq!(
            changes(AUTHENTICATION, "config-file", &preference(), SAME),
            [""; 0]
        );
        let networking = json!({"client_idle_timeout": "1h30m0s", "keep_alive_interval": "5m0s", "keep_alive_count_max": 3,
            "web_idle_timeout": "0s", "proxy_listener_mode": 1, "tunnel_strategy": {"type": "agent_mesh"}});
        let service = "{client_idle_timeout: 90m, proxy_listener_mode: multiplex, web_idle_timeout: never, listen_addr: x}";
        assert_eq!(
            changes(NETWORKING, "config-file", &networking, service),
            [""; 0]
        );
    }

    #[test]
    fn each_lost_field_is_named_whether_or_not_it_is_known() {
        let found = changes(
            AUTHENTICATION,
            "config-file",
            &preference(),
            "authentication: {second_factor: otp}",
        );
        assert_eq!(
            found,
            [
                "`authentication.headless` from on to off",
                "`authentication.passwordless` from on to off",
                "`authentication.hardware_key.pin_cache_ttl` from 1m0s to nothing",
                "`authentication.of_a_later_version` from strict to nothing",
                "`authentication.second_factor` from webauthn to otp",
                "`authentication.stable_unix_user_config.enabled` from on to nothing",
                "`authentication.stable_unix_user_config.first_uid` from 1 to nothing",
                "`authentication.webauthn.attestation_allowed_cas` from 1 entry to nothing",
                "`authentication.webauthn.rp_id` from example.com to nothing",
            ]
        );
    }

    #[test]
    fn what_tctl_has_set_stays_unless_the_file_has_a_key_of_that_resource() {
        let networking = json!({"client_idle_timeout": "30m0s"});
        for service in [
            "message_of_the_day: hi",
            "proxy_listener_mode: separate",
            "case_insensitive_routing: true",
        ] {
            assert_eq!(
                changes(NETWORKING, "dynamic", &networking, service),
                [""; 0]
            );
            assert_eq!(
                changes(AUTHENTICATION, "dynamic", &preference(), service),
                [""; 0]
            );
        }
        assert_eq!(
            changes(NETWORKING, "dynamic", &networking, "ssh_dial_timeout: 9s"),
            [
                "`client_idle_timeout` from 30m0s to nothing",
                "`ssh_dial_timeout` from nothing to 9s"
            ]
        );
    }

    #[test]
    fn a_file_changes_default_settings_only_with_its_own_keys() {
        let recording =
            json!({"mode": "node", "proxy_checks_host_keys": true, "of_a_later_version": 7});
        assert_eq!(
            changes(RECORDING, "defaults", &recording, "listen_addr: x"),
            [""; 0]
        );
        for service in [
            "session_recording: off",
            "session_recording_config: {mode: 'off'}",
        ] {
            assert_eq!(
                changes(RECORDING, "defaults", &recording, service),
                ["`session_recording` from node to off"]
            );
        }
    }
}
