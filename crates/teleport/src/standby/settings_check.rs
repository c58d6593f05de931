//! At each start, an auth server replaces some settings of the cluster by those of its file, or by the defaults.

use std::collections::BTreeSet;

use driftless_core::model::{CheckFinding, EventRetention};
use serde_json::Value;

use super::StandbyReadinessReview;
use crate::init::cluster_stores::{ClusterStores, YES};

const AUTHENTICATION: &str = "/authentication/preference/general";
const RECORDING: &str = "/cluster_configuration/session_recording";
const NETWORKING: &str = "/cluster_configuration/networking";

/// Each setting's resource, its field in `spec`, its key in `auth_service`, and the values that no key stands for.
const REPLACED: [(&str, &str, &str, &[&str]); 20] = [
    (AUTHENTICATION, "type", "authentication.type", &["local"]),
    (
        AUTHENTICATION,
        "second_factor",
        "authentication.second_factor",
        &["otp"],
    ),
    (
        AUTHENTICATION,
        "second_factors",
        "authentication.second_factors",
        &["otp"],
    ),
    (
        AUTHENTICATION,
        "webauthn.rp_id",
        "authentication.webauthn.rp_id",
        &[],
    ),
    (
        AUTHENTICATION,
        "require_session_mfa",
        "authentication.require_session_mfa",
        &["off"],
    ),
    (
        AUTHENTICATION,
        "allow_local_auth",
        "authentication.local_auth",
        &["on"],
    ),
    (
        AUTHENTICATION,
        "connector_name",
        "authentication.connector_name",
        &[],
    ),
    (
        AUTHENTICATION,
        "disconnect_expired_cert",
        "disconnect_expired_cert",
        &["off"],
    ),
    (
        AUTHENTICATION,
        "locking_mode",
        "authentication.locking_mode",
        &["best_effort"],
    ),
    (
        AUTHENTICATION,
        "device_trust.mode",
        "authentication.device_trust.mode",
        &["off", "optional"],
    ),
    (
        AUTHENTICATION,
        "allow_passwordless",
        "authentication.passwordless",
        &["on"],
    ),
    (
        AUTHENTICATION,
        "allow_headless",
        "authentication.headless",
        &["on"],
    ),
    (
        AUTHENTICATION,
        "default_session_ttl",
        "authentication.default_session_ttl",
        &["12h0m0s", "0s"],
    ),
    (
        RECORDING,
        "encryption.enabled",
        "session_recording_config.encryption.enabled",
        &["off"],
    ),
    (
        RECORDING,
        "proxy_checks_host_keys",
        "proxy_checks_host_keys",
        &["on"],
    ),
    (RECORDING, "mode", "session_recording", &["node"]),
    (
        NETWORKING,
        "proxy_listener_mode",
        "proxy_listener_mode",
        &["separate"],
    ),
    (NETWORKING, "web_idle_timeout", "web_idle_timeout", &["0s"]),
    (
        NETWORKING,
        "tunnel_strategy.type",
        "tunnel_strategy.type",
        &["agent_mesh"],
    ),
    (
        NETWORKING,
        "client_idle_timeout",
        "client_idle_timeout",
        &["0s"],
    ),
];

impl StandbyReadinessReview<'_> {
    /// Returns the settings that would change when an auth server starts with `file`.
    pub(super) fn replaced_settings(&self, file: &ClusterStores) -> Vec<CheckFinding> {
        const ADVICE: &str = "copy them from the cluster's own file, or run `driftless init` again";
        let service = &file.config["auth_service"];
        let cluster = &self.contents.cluster;
        let mut changed = Vec::new();
        for (path, field, key, defaults) in REPLACED {
            let resource = self.settings.get(path);
            // Teleport 18 also takes the settings of recordings in one section.
            let next = word(service, key).or_else(|| {
                word(&service["session_recording_config"], field).filter(|_| path == RECORDING)
            });
            let Some(now) = word(&resource["spec"], field) else {
                continue;
            };
            let is_replaced = match resource["metadata"]["labels"]["teleport.dev/origin"].as_str() {
                Some("config-file") => true,
                Some("dynamic") => configures(file, path),
                _ => false,
            };
            let stays = match &next {
                Some(next) => {
                    *next == now
                        || EventRetention::parse(next)
                            .is_some_and(|time| Some(time) == EventRetention::parse(&now))
                }
                None => {
                    !is_replaced
                        || defaults.contains(&now.as_str())
                        || is_implied(file, &resource["spec"], field, &now)
                }
            };
            changed.extend((!stays).then(|| {
                format!(
                    "`{key}` from {now} to {}",
                    next.as_deref().unwrap_or("the default")
                )
            }));
        }
        let lost = lost_tokens(
            &self.settings.get("/cluster_configuration/static_tokens")["spec"]["static_tokens"],
            &service["tokens"],
        );
        changed.extend((lost > 0).then(|| format!("`tokens`, of which it lacks {lost}")));
        let name = service["cluster_name"]
            .as_str()
            .filter(|name| name != cluster && !cluster.is_empty());
        let name = name.map(|name| {
            CheckFinding::error(
                format!("the standby is configured for cluster {name}, not {cluster}"),
                "correct its name",
            )
        });
        let what = format!(
            "the standby would change these settings of `auth_service` at its start: {}",
            changed.join(", ")
        );
        name.into_iter()
            .chain((!changed.is_empty()).then(|| CheckFinding::error(what, ADVICE)))
            .collect()
    }
}

/// Whether `file` has any key of the resource at `path`. Teleport then discards all that `tctl` has set there.
fn configures(file: &ClusterStores, path: &str) -> bool {
    const MORE: [&str; 6] = [
        "client_idle_timeout_message",
        "keep_alive_interval",
        "keep_alive_count_max",
        "session_control_timeout",
        "routing_strategy",
        "proxy_ping_interval",
    ];
    let keys = REPLACED
        .iter()
        .filter(|row| row.0 == path)
        .filter_map(|row| row.2.split('.').next());
    let mut values = keys
        .chain(MORE.into_iter().filter(|_| path == NETWORKING))
        .map(|key| &file.config["auth_service"][key]);
    (path == AUTHENTICATION && has_chart_defaults(file))
        || values.any(|value| !value.is_null() && value != "")
}

fn has_chart_defaults(file: &ClusterStores) -> bool {
    file.chart
        .as_ref()
        .is_some_and(|chart| chart.values["chartMode"] != "scratch")
}

/// Whether `field` of `spec` keeps its value, `now`, without a key in `file`: the chart sets it, or Teleport derives
/// it.
fn is_implied(file: &ClusterStores, spec: &Value, field: &str, now: &str) -> bool {
    const FACTORS: [&str; 2] = ["second_factors", "second_factor"];
    let keys = &file.config["auth_service"]["authentication"];
    match field {
        "second_factor" | "second_factors" => {
            FACTORS.iter().any(|key| word(keys, key).is_some())
                || (has_chart_defaults(file) && ["on", "otp+webauthn"].contains(&now))
        }
        "webauthn.rp_id" => has_chart_defaults(file) || keys["u2f"].is_object(),
        // Both are off without WebAuthn.
        "allow_passwordless" | "allow_headless" => !FACTORS
            .iter()
            .find_map(|key| word(spec, key))
            .is_some_and(|factors| {
                factors.contains("webauthn") || ["on", "optional"].contains(&factors.as_str())
            }),
        _ => false,
    }
}

/// Returns the value at `path` in one spelling, whether a file or a resource has it.
fn word(top: &Value, path: &str) -> Option<String> {
    let text = match path.split('.').fold(top, |map, key| &map[key]) {
        Value::Array(all) => Vec::from_iter(
            all.iter()
                .filter_map(Value::as_str)
                .collect::<BTreeSet<_>>(),
        )
        .join("+"),
        Value::Number(mode) if path == "proxy_listener_mode" => {
            (*["separate", "multiplex"].get(usize::try_from(mode.as_u64()?).ok()?)?).to_owned()
        }
        Value::Bool(value) => value.to_string(),
        value => value.as_str()?.to_lowercase(),
    };
    match text.as_str() {
        "" => None,
        text if YES.contains(&text) => Some("on".to_owned()),
        "false" | "no" | "nope" | "n" | "0" => Some("off".to_owned()),
        "u2f" => Some("webauthn".to_owned()),
        "never" => Some("0s".to_owned()),
        _ => Some(text),
    }
}

/// Counts the cluster's static tokens that `configured` lacks. Its entries are `roles:token` or `roles:/file`.
fn lost_tokens(stored: &Value, configured: &Value) -> usize {
    let configured: Vec<_> = configured
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|one| Some(one.as_str()?.split_once(':')?.1))
        .collect();
    if configured.iter().any(|token| token.starts_with('/')) {
        return 0;
    }
    stored
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|one| one["token"].as_str())
        .filter(|token| !configured.contains(token))
        .count()
}
