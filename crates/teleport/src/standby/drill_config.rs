//! Derives the `teleport.yaml` of a drill's auth server from the standby's. Pure.
//!
//! That server has the cluster's real keys, and must not reach production. So it gets only the settings that are known
//! to act on nothing but itself, and whatever a later version of Teleport adds is left out, and named.

use std::path::Path;

use driftless_core::yaml::yaml_editing;
use serde_json::{Map, Value, json};

use super::StandbyCluster;

/// The sections of the file, each with the keys that a drill takes over.
const HARMLESS: [(&str, &[&str]); 2] = [
    (
        "teleport",
        &[
            "cache",
            "ciphers",
            "ciphersuites",
            "connection_limits",
            "kex_algos",
            "mac_algos",
        ],
    ),
    (
        "auth_service",
        &[
            "authentication",
            "case_insensitive_routing",
            "client_idle_timeout",
            "client_idle_timeout_message",
            "cluster_name",
            "disconnect_expired_cert",
            "keep_alive_count_max",
            "keep_alive_interval",
            "message_of_the_day",
            "proxy_checks_host_keys",
            "proxy_listener_mode",
            "routing_strategy",
            "session_control_timeout",
            "session_recording",
            "tunnel_strategy",
            "web_idle_timeout",
        ],
    ),
];

/// The auth server of a drill.
pub struct DrillAuthServer<'a> {
    /// The standby that it stands for.
    pub standby: &'a StandbyCluster,
    /// The keys of its `storage:`, which name a scratch backend.
    pub storage: &'a Map<String, Value>,
    /// The folder that gets its `data_dir`, with its audit events and recordings.
    pub folder: &'a Path,
    /// The cluster's name, for a standby that names none.
    pub cluster: &'a str,
    /// The license file, which Teleport Enterprise needs.
    pub license: Option<&'a Path>,
}

impl DrillAuthServer<'_> {
    /// Returns its `teleport.yaml`, with which it listens on `address`.
    pub fn config(&self, address: &str) -> String {
        let data_dir = self.folder.join("data").display().to_string();
        let mut config = Map::from_iter([
            ("version", json!("v3")),
            ("teleport", json!({"nodename": "driftless-drill", "data_dir": data_dir, "storage": self.storage})),
            ("auth_service", json!({"enabled": true, "listen_addr": address, "cluster_name": self.cluster})),
            ("proxy_service", json!({"enabled": false})),
            ("ssh_service", json!({"enabled": false})),
        ].map(|(key, value)| (key.to_owned(), value)));
        if let Some(file) = self.license {
            config["auth_service"]["license_file"] = file.display().to_string().into();
        }

        for (section, keys) in HARMLESS {
            for key in keys.iter().filter(|key| self.is_whole(key)) {
                if let Some(value) = self.standby.config()[section]
                    .get(key)
                    .filter(|value| !value.is_null())
                {
                    config[section][key] = value.clone();
                }
            }
        }
        yaml_editing::document(&config)
    }

    /// Whether all of a key's value is known. The chart completes `authentication` with defaults of its own.
    fn is_whole(&self, key: &str) -> bool {
        key != "authentication" || self.standby.chart().is_none()
    }

    /// Returns the parts of the standby's configuration that this server does not have.
    pub fn untried(&self) -> Vec<String> {
        let Some(sections) = self.standby.config().as_object() else {
            return vec!["the configuration of a standby".to_owned()];
        };

        let storage = &self.standby.config()["teleport"]["storage"];
        let has_its_backend = storage["type"]
            .as_str()
            .zip(self.storage.get("type").and_then(Value::as_str))
            .is_some_and(|(named, own)| own.starts_with(named));
        let mut all = Vec::new();
        if has_its_backend {
            let keys = storage.as_object().into_iter().flat_map(Map::keys);
            all.extend(
                keys.filter(|key| !self.storage.contains_key(*key))
                    .map(|key| format!("teleport.storage.{key}")),
            );
        }

        for (section, value) in sections.iter().filter(|(section, _)| *section != "version") {
            let Some((_, harmless)) = HARMLESS.iter().find(|(known, _)| known == section) else {
                all.push(section.clone());
                continue;
            };
            let is_tried = |key: &str| {
                key == "enabled"
                    || (key == "storage" && has_its_backend)
                    || (harmless.contains(&key) && self.is_whole(key))
            };
            let keys = value.as_object().into_iter().flat_map(Map::keys);
            all.extend(
                keys.filter(|key| !is_tried(key))
                    .map(|key| format!("{section}.{key}")),
            );
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_that_leads_to_production_is_taken_over() {
        let file = "teleport: {storage: {type: dynamodb, table_name: live}}\n\
            auth_service: {session_recording: node-sync, ca_key_params: {aws_kms: {region: live}}, future: live}\n\
            okta_service: {api_endpoint: live}";
        let mut standby = StandbyCluster::default();
        standby.read("standby.yaml", file).unwrap();
        let server = DrillAuthServer {
            standby: &standby,
            storage: &Map::new(),
            folder: Path::new("/scratch"),
            cluster: "root",
            license: None,
        };

        let config = server.config("127.0.0.1:1");
        assert!(
            config.contains("node-sync") && !config.contains("live"),
            "{config}"
        );

        let mut untried = server.untried();
        untried.sort();
        assert_eq!(
            untried,
            [
                "auth_service.ca_key_params",
                "auth_service.future",
                "okta_service",
                "teleport.storage"
            ]
        );
    }
}
