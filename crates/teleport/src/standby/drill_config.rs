//! Derives the `teleport.yaml` of a drill's auth server from the standby's whole file. Pure.
//!
//! That server has the cluster's real keys, and must not reach production. So its stores are scratch stores, every other
//! service is turned off, and the keys that lead to another system are left out. [`DrillAuthServer::untried`] names them.

use std::path::Path;

use driftless_core::endpoint::ScratchStore;
use driftless_core::yaml::yaml_editing;
use serde_json::{Map, Value, json};

use super::StandbyCluster;
use crate::init::DEFAULT_DATA_DIR;
use crate::init::store_description::NEW_TABLE;
use crate::init::store_uri::StoreUri;

/// The keys that reach another system, or a file or a port of the real server.
const LEFT_OUT: [(&str, &[&str]); 2] = [
    (
        "teleport",
        &[
            "advertise_ip",
            "auth_server",
            "auth_servers",
            "auth_token",
            "ca_pin",
            "diag_addr",
            "join_params",
            "log",
            "pid_file",
            "proxy_server",
            "relay_server",
        ],
    ),
    (
        "auth_service",
        &[
            "access_monitoring",
            "ca_key_params",
            "hosted_plugins",
            "reverse_tunnels",
        ],
    ),
];
/// The services that run unless a file turns them off.
const ON_BY_DEFAULT: [&str; 2] = ["proxy_service", "ssh_service"];
const EVENTS: &str = "audit_events_uri";
const RECORDINGS: &str = "audit_sessions_uri";
/// The keys of `storage:` with which a server finds its backend and logs in. Only the scratch store provides them.
const ACCESS: [&str; 17] = [
    "access_key",
    "auth_mode",
    "change_feed_conn_string",
    "conn_string",
    "endpoint",
    "gcp_connection_name",
    "gcp_ip_type",
    "password_file",
    "path",
    "peers",
    "prefix",
    "secret_key",
    "table_name",
    "tls_ca_file",
    "tls_cert_file",
    "tls_key_file",
    "username",
];

/// The auth server of a drill.
pub struct DrillAuthServer<'a> {
    /// The standby that it stands for.
    pub standby: &'a StandbyCluster,
    /// The keys of its `storage:`, which name a scratch backend.
    pub storage: &'a Map<String, Value>,
    /// The scratch store of its audit events. Without one, they go into log files.
    pub audit: Option<&'a ScratchStore>,
    /// The folder that gets its `data_dir`, with its log files and recordings.
    pub folder: &'a Path,
    /// The cluster's name, for a standby that names none.
    pub cluster: &'a str,
    /// The license file, which Teleport Enterprise needs.
    pub license: Option<&'a Path>,
    /// Says whether this machine has a file that the standby's configuration names.
    pub is_readable: fn(&Path) -> bool,
}

impl DrillAuthServer<'_> {
    /// Returns its `teleport.yaml`, with which it listens on `address`. The text may hold secrets.
    pub fn config(&self, address: &str) -> String {
        let (config, _) = self.derive(address);
        yaml_editing::document(&config)
    }

    /// Returns the parts of the standby's configuration that this server does not have.
    pub fn untried(&self) -> Vec<String> {
        if self.standby.config().is_null() {
            return vec!["the configuration of a standby".to_owned()];
        }
        let (_, untried) = self.derive("");
        untried
    }

    /// Whether it has the standby's static tokens. A file with tokens may exist only on the standby's machine.
    pub fn has_tokens(&self) -> bool {
        let entries = self.standby.config()["auth_service"]["tokens"].as_array();
        let mut tokens = entries
            .into_iter()
            .flatten()
            .filter_map(|entry| Some(entry.as_str()?.split_once(':')?.1));
        tokens.all(|token| !token.starts_with('/') || (self.is_readable)(Path::new(token)))
    }

    fn derive(&self, address: &str) -> (Map<String, Value>, Vec<String>) {
        let mut config = self
            .standby
            .config()
            .as_object()
            .cloned()
            .unwrap_or_default();
        let mut untried = Vec::new();
        config.entry("version").or_insert(json!("v3"));
        for service in ON_BY_DEFAULT {
            config.entry(service).or_insert(json!({"enabled": false}));
        }
        for (section, keys) in &mut config {
            if section == "version" || LEFT_OUT.iter().any(|(own, _)| own == section) {
                continue;
            }
            if ![json!(false), json!("no"), json!("false")].contains(&keys["enabled"]) {
                untried.push(section.clone());
            }
            *keys = json!({"enabled": false});
        }

        for (section, left_out) in LEFT_OUT {
            let mut keys = config
                .get(section)
                .and_then(Value::as_object)
                .cloned()
                .unwrap_or_default();
            let tokens = (section == "auth_service" && !self.has_tokens()).then_some(&"tokens");
            for key in left_out.iter().chain(tokens) {
                untried.extend(keys.remove(*key).map(|_| format!("{section}.{key}")));
            }
            config.insert(section.to_owned(), keys.into());
        }

        let teleport = &mut config["teleport"];
        let real_data_dir =
            Path::new(teleport["data_dir"].as_str().unwrap_or(DEFAULT_DATA_DIR)).to_owned();
        teleport["nodename"] = "driftless-drill".into();
        teleport["data_dir"] = self.folder.join("data").display().to_string().into();
        teleport["storage"] = self
            .scratch_storage(&teleport["storage"], &mut untried)
            .into();

        let service = &mut config["auth_service"];
        service["enabled"] = true.into();
        service["listen_addr"] = address.into();
        // `tctl` sends no header of the PROXY protocol.
        if service["proxy_protocol"] == "on" || service["proxy_protocol"] == true {
            service["proxy_protocol"] = "off".into();
            untried.push("auth_service.proxy_protocol".to_owned());
        }
        if service["cluster_name"].is_null() {
            service["cluster_name"] = self.cluster.into();
        }
        let own_license =
            real_data_dir.join(service["license_file"].as_str().unwrap_or("license.pem"));
        if let Some(file) = self
            .license
            .or((self.is_readable)(&own_license).then_some(&own_license))
        {
            service["license_file"] = file.display().to_string().into();
        }
        (config, untried)
    }

    /// Returns the standby's `storage:`, with the addresses of the scratch stores.
    fn scratch_storage(&self, real: &Value, untried: &mut Vec<String>) -> Map<String, Value> {
        let real_type = real["type"]
            .as_str()
            .unwrap_or("sqlite")
            .replace("dir", "sqlite");
        let own_type = self.storage.get("type").and_then(Value::as_str);
        let has_its_backend = own_type.is_some_and(|own| own.starts_with(&real_type));
        if !has_its_backend {
            untried.push("teleport.storage".to_owned());
        }

        let mut storage = Map::new();
        for (key, value) in real
            .as_object()
            .into_iter()
            .flatten()
            .filter(|_| has_its_backend)
        {
            // Auto scaling and continuous backups would outlive a scratch table.
            if NEW_TABLE.contains(&key.as_str()) {
                untried.push(format!("teleport.storage.{key}"));
            } else if !ACCESS.contains(&key.as_str())
                && ![EVENTS, RECORDINGS].contains(&key.as_str())
            {
                storage.insert(key.clone(), value.clone());
            }
        }
        storage.extend(self.storage.clone());

        let folder =
            |name| StoreUri::of_folder(&self.folder.join(name).display().to_string()).to_string();
        let is_folder = |uri: &StoreUri| ["file", "stdout"].contains(&uri.scheme.as_str());
        let uris = |key: &str| {
            let all = real[key]
                .as_array()
                .map_or(std::slice::from_ref(&real[key]), Vec::as_slice);
            Vec::from_iter(
                all.iter()
                    .filter_map(|uri| StoreUri::parse(uri.as_str()?).ok()),
            )
        };
        let mut scratch = self
            .audit
            .and_then(|store| StoreUri::parse(store.audit_uri.as_ref()?).ok());
        let mut events = Vec::new();
        for uri in uris(EVENTS) {
            if let Some(mut own) = scratch.take_if(|own| own.scheme.starts_with(&uri.scheme)) {
                own.fragment = uri.fragment;
                events.push(own.to_string());
            } else if is_folder(&uri) {
                events.push(folder("events"));
            } else {
                untried.push(format!("teleport.storage.{EVENTS} ({})", uri.scheme));
            }
        }
        events.dedup();
        if !uris(RECORDINGS).iter().all(is_folder) {
            untried.push(format!("teleport.storage.{RECORDINGS}"));
        }
        if !events.is_empty() {
            storage.insert(EVENTS.to_owned(), events.into());
            storage.insert(RECORDINGS.to_owned(), folder("records").into());
        }
        // Teleport takes the region of an audit table from here.
        if let Some(region) = self.audit.and_then(|store| store.storage.get("region")) {
            storage.entry("region").or_insert(region.clone());
        }
        storage
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_whole_file_is_tried_except_what_leads_to_production() {
        let file = "teleport:\n  pid_file: /live\n  storage: {type: dynamodb, table_name: live, auto_scaling: true, \
            buffer_size: 77, audit_events_uri: ['dynamodb://live', 'file:///live'], audit_sessions_uri: 's3://live'}\n\
            auth_service: {session_recording: node-sync, ca_key_params: {aws_kms: {region: live}}, future: kept, \
            tokens: ['node:/live/tokens']}\n\
            okta_service: {enabled: true, api_endpoint: live}\nssh_service: {enabled: no}";
        let mut standby = StandbyCluster::default();
        standby.read("standby.yaml", file).unwrap();
        let storage = json!({"type": "dynamodb", "table_name": "scratch"});
        let server = DrillAuthServer {
            standby: &standby,
            storage: storage.as_object().unwrap(),
            audit: None,
            folder: Path::new("/scratch"),
            cluster: "root",
            license: None,
            is_readable: |_| false,
        };

        let config = server.config("127.0.0.1:1");
        assert!(!config.contains("live"), "{config}");
        for kept in ["node-sync", "kept", "buffer_size", "file:///scratch/events"] {
            assert!(config.contains(kept), "{config}");
        }

        let mut untried = server.untried();
        untried.sort();
        assert_eq!(
            untried,
            [
                "auth_service.ca_key_params",
                "auth_service.tokens",
                "okta_service",
                "teleport.pid_file",
                "teleport.storage.audit_events_uri (dynamodb)",
                "teleport.storage.audit_sessions_uri",
                "teleport.storage.auto_scaling",
            ]
        );
    }
}
