//! At each start, an auth server replaces some settings of the cluster by those of its file, or by the defaults.

use std::collections::BTreeSet;

use driftless_core::model::{Finding, Retention};
use serde_json::Value;

use super::Review;
use crate::init::cluster::Cluster;

const AUTHENTICATION: &str = "/authentication/preference/general";
const RECORDING: &str = "/cluster_configuration/session_recording";
const NETWORKING: &str = "/cluster_configuration/networking";

/// Each setting's resource, its field in `spec`, its key in `auth_service`, and the values that no key stands for.
const REPLACED: [(&str, &str, &str, &[&str]); 11] = [
    (AUTHENTICATION, "type", "authentication.type", &["local"]),
    (AUTHENTICATION, "second_factor", "authentication.second_factor", &["otp"]),
    (AUTHENTICATION, "second_factors", "authentication.second_factors", &["otp"]),
    (AUTHENTICATION, "webauthn.rp_id", "authentication.webauthn.rp_id", &[]),
    (AUTHENTICATION, "require_session_mfa", "authentication.require_session_mfa", &["off"]),
    (AUTHENTICATION, "allow_local_auth", "authentication.local_auth", &["on"]),
    (AUTHENTICATION, "connector_name", "authentication.connector_name", &[]),
    (AUTHENTICATION, "disconnect_expired_cert", "disconnect_expired_cert", &["off"]),
    (RECORDING, "mode", "session_recording", &["node"]),
    (NETWORKING, "proxy_listener_mode", "proxy_listener_mode", &["separate"]),
    (NETWORKING, "client_idle_timeout", "client_idle_timeout", &["0s"]),
];

impl Review<'_> {
    /// Returns the settings that would change when an auth server starts with `file`.
    pub(super) fn replaced_settings(&self, file: &Cluster) -> Vec<Finding> {
        const ADVICE: &str = "copy them from the cluster's own file, or run `driftless init` again";
        let (service, cluster) = (&file.config["auth_service"], &self.contents.cluster);
        let mut changed = Vec::new();
        for (resource, field, key, defaults) in REPLACED {
            let resource = self.settings.get(resource);
            let (Some(now), next) = (word(&resource["spec"], field), word(service, key)) else { continue };
            // The chart has defaults for these, and Teleport derives one from another.
            let is_derived = next.is_none()
                && match field {
                    "second_factor" | "second_factors" => {
                        file.chart.is_some()
                            || ["second_factor", "second_factors"]
                                .iter()
                                .any(|key| !service["authentication"][key].is_null())
                    }
                    "webauthn.rp_id" => file.chart.is_some() || service["authentication"]["u2f"].is_object(),
                    _ => false,
                };
            let stays = match &next {
                Some(next) => {
                    *next == now || Retention::parse(next).is_some_and(|time| Some(time) == Retention::parse(&now))
                }
                None => {
                    is_derived
                        || defaults.contains(&now.as_str())
                        || resource["metadata"]["labels"]["teleport.dev/origin"] != "config-file"
                }
            };
            changed.extend(
                (!stays).then(|| format!("`{key}` from {now} to {}", next.as_deref().unwrap_or("the default"))),
            );
        }
        let lost = lost_tokens(
            &self.settings.get("/cluster_configuration/static_tokens")["spec"]["static_tokens"],
            &service["tokens"],
        );
        changed.extend((lost > 0).then(|| format!("`tokens`, of which it lacks {lost}")));
        let name = service["cluster_name"].as_str().filter(|name| name != cluster && !cluster.is_empty());
        let name = name.map(|name| {
            Finding::error(format!("the standby is configured for cluster {name}, not {cluster}"), "correct its name")
        });
        let what =
            format!("the standby would change these settings of `auth_service` at its start: {}", changed.join(", "));
        name.into_iter().chain((!changed.is_empty()).then(|| Finding::error(what, ADVICE))).collect()
    }
}

/// Returns the value at `path` in one spelling, whether a file or a resource has it.
fn word(top: &Value, path: &str) -> Option<String> {
    let text = match path.split('.').fold(top, |map, key| &map[key]) {
        Value::Array(all) => Vec::from_iter(all.iter().filter_map(Value::as_str).collect::<BTreeSet<_>>()).join("+"),
        Value::Number(mode) if path == "proxy_listener_mode" => {
            (*["separate", "multiplex"].get(usize::try_from(mode.as_u64()?).ok()?)?).to_owned()
        }
        Value::Bool(value) => value.to_string(),
        value => value.as_str()?.to_lowercase(),
    };
    match text.as_str() {
        "" => None,
        "true" | "yes" => Some("on".to_owned()),
        "false" | "no" => Some("off".to_owned()),
        "u2f" => Some("webauthn".to_owned()),
        "never" => Some("0s".to_owned()),
        _ => Some(text),
    }
}

/// Counts the cluster's static tokens that `configured` lacks. Its entries are `roles:token` or `roles:/file`.
fn lost_tokens(stored: &Value, configured: &Value) -> usize {
    let configured: Vec<_> =
        configured.as_array().into_iter().flatten().filter_map(|one| Some(one.as_str()?.split_once(':')?.1)).collect();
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
