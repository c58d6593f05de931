//! Compares the standby's `storage:` with the replica, and with the audit settings that the cluster has recorded.

use std::slice::from_ref;

use driftless_core::model::{CheckFinding, EventRetention};
use serde_json::Value;

use super::StandbyReadinessReview;
use crate::cluster_summary::ClusterSettings;
use crate::init::cluster_stores::ClusterStores;
use crate::init::ordered_yaml_map::OrderedYamlMap;
use crate::init::store_description::{
    ClusterDataKind, RETENTION, StoreDescription, dynamodb_retention,
};
use crate::init::store_uri::{StoreUri, decode};

/// The resource in which the auth server that started last has recorded the audit keys of its `storage:`.
const AUDIT: &str = "/cluster_configuration/audit";

impl StandbyReadinessReview<'_> {
    pub(super) fn storage(&self, file: &ClusterStores) -> Vec<CheckFinding> {
        let [Ok(source), Ok(replica)] =
            [self.source, self.replica].map(ClusterStores::with_storage)
        else {
            return Vec::new();
        };
        let mut all = Vec::from_iter(address(
            ClusterDataKind::State,
            from_ref(&file.state),
            &replica.state,
            from_ref(&source.state),
        ));
        for table in replica
            .audit
            .iter()
            .filter(|store| store.retention().is_some())
        {
            all.extend(address(
                ClusterDataKind::Audit,
                &file.audit,
                table,
                &source.audit,
            ));
        }
        if !self.replica["audit_sessions_uri"].is_null() {
            all.extend(address(
                ClusterDataKind::Recordings,
                from_ref(&file.recordings),
                &replica.recordings,
                from_ref(&source.recordings),
            ));
        }
        all.extend(file.unmounted_state().map(|folder| {
            CheckFinding::error(
                format!("the standby's pods have no volume at {folder}, and would begin an empty cluster"),
                "mount the replica with `extraVolumes` and `extraVolumeMounts`",
            )
        }));
        all.extend(self.left_behind(file));
        if let Some((now, next)) = self
            .settings
            .retention()
            .or(retention(&source))
            .or(retention(&replica))
            .zip(retention(file))
            && next < now
            // DynamoDB has no word for forever.
            && dynamodb_retention(next) != dynamodb_retention(now)
        {
            all.push(CheckFinding::error(
                format!("the standby would delete audit events after {next}, and the cluster keeps them {now}"),
                "set `retention_period` in its `storage` (DynamoDB), or after the `#` of its `audit_events_uri` \
                 (PostgreSQL)",
            ));
        }
        let now = &self.settings.get(AUDIT)["spec"];
        let next = &file.config["teleport"]["storage"];
        let has_table = file
            .audit
            .iter()
            .chain([&file.state])
            .any(|store| matches!(store, StoreDescription::DynamoDb(_)));
        let key = "continuous_backups";
        if has_table && now[key] == true && next[key] != true {
            all.push(CheckFinding::warning(
                format!("the cluster has `{key}`, and the standby has not"),
                "set it in its `storage`",
            ));
        }
        all
    }

    /// Warns if the standby has the cluster's own audit table or bucket, and no pipeline gives it another.
    fn left_behind(&self, file: &ClusterStores) -> Vec<CheckFinding> {
        let Ok(cluster) = ClusterStores::with_storage(&self.settings.get(AUDIT)["spec"]) else {
            return Vec::new();
        };
        let is_remote = |store: &&StoreDescription| {
            store.retention().is_some()
                || matches!(store, StoreDescription::Objects(uri) if uri.scheme != "file")
        };
        let parts = [
            (
                ClusterDataKind::Audit,
                "audit_events_uri",
                &file.audit[..],
                &cluster.audit[..],
            ),
            (
                ClusterDataKind::Recordings,
                "audit_sessions_uri",
                from_ref(&file.recordings),
                from_ref(&cluster.recordings),
            ),
        ];
        let shared = parts.into_iter().filter(|(_, key, next, now)| {
            self.replica[key].is_null()
                && next.iter().filter(is_remote).any(|one| {
                    now.iter()
                        .any(|other| likeness(one, other) == StandbyStorageMatch::Same)
                })
        });
        shared
            .map(|(part, key, ..)| {
                CheckFinding::warning(
                    format!("the standby keeps {part} where the cluster does, and cannot start if that is lost too"),
                    format!("change its `{key}`, or run `driftless init` again with `{}`", part.option()),
                )
            })
            .collect()
    }
}

/// Returns what an auth server refuses in its `storage:`, before it connects to anything.
pub(super) fn refused_by_teleport(file: &ClusterStores) -> Vec<CheckFinding> {
    let mut all = Vec::new();
    if file.lacks_sessions_uri() {
        all.push(CheckFinding::error(
            "the standby has an external audit log and no `audit_sessions_uri`, so Teleport does not start",
            "set that in its `storage`; a folder is written as `file:///var/lib/teleport/log/records`",
        ));
    }
    if let StoreDescription::Objects(uri) = &file.recordings
        && uri.lacks_project()
    {
        all.push(CheckFinding::error(
            "the standby's `audit_sessions_uri` has no `projectID`, so Teleport does not start",
            "write it as gs://BUCKET?projectID=PROJECT",
        ));
    }
    if let StoreDescription::Etcd(keys) = &file.state
        && keys.get("tls_ca_file").is_none()
        && keys.get("insecure").is_none()
    {
        all.push(CheckFinding::error(
            "the standby has etcd without `tls_ca_file`, so Teleport does not start",
            "set that in its `storage`, or `insecure: true` if this etcd has no TLS",
        ));
    }
    all
}

impl ClusterSettings {
    /// Returns how long the cluster keeps audit events in a table, if it has recorded that.
    pub fn retention(&self) -> Option<EventRetention> {
        retention(&ClusterStores::with_storage(&self.get(AUDIT)["spec"]).ok()?)
    }

    /// Whether the auth server that started last has asked AWS to scale its tables.
    pub fn has_auto_scaling(&self) -> bool {
        self.get(AUDIT)["spec"]["auto_scaling"] == true
    }
}

fn retention(cluster: &ClusterStores) -> Option<EventRetention> {
    cluster
        .audit
        .iter()
        .filter_map(StoreDescription::retention)
        .max()
}

/// Completes the keys of a `storage:` that only has addresses. Adds `region`, and what the cluster's `audit_events_uri`
/// says besides an address. The retention is the cluster's, or the `configured` one if that is longer.
pub fn with_audit_settings(
    mut storage: Value,
    settings: &ClusterSettings,
    configured: Option<EventRetention>,
) -> Value {
    let uris = |list: &Value| {
        list.as_array()
            .map_or(from_ref(list), Vec::as_slice)
            .iter()
            .filter_map(|one| StoreUri::parse(one.as_str()?).ok())
            .collect::<Vec<_>>()
    };
    let old = uris(&settings.get(AUDIT)["spec"]["audit_events_uri"]);
    let mut new = uris(&storage["audit_events_uri"]);
    let region = new
        .iter()
        .chain(&uris(&storage["audit_sessions_uri"]))
        .find_map(|uri| uri.parameters().str("region").map(str::to_owned));
    if storage["region"].is_null() && region.is_some() {
        storage["region"] = region.into();
    }
    if let Some(retention) = settings
        .retention()
        .max(configured)
        .filter(|retention| *retention != EventRetention::USUAL)
    {
        for uri in &mut new {
            match uri.scheme.as_str() {
                "dynamodb" => storage[RETENTION] = dynamodb_retention(retention).into(),
                "file" => {}
                _ => *uri = uri.clone().with_retention(retention),
            }
        }
    }
    if !new.is_empty() {
        let has_files = new.iter().any(|uri| uri.scheme == "file");
        let local = old
            .iter()
            .filter(|uri| uri.scheme == "stdout" || (uri.scheme == "file" && !has_files));
        storage["audit_events_uri"] = new.iter().chain(local).map(StoreUri::to_string).collect();
    }
    storage
}

/// Returns a finding unless one of the standby's stores, `named`, is the `replica`.
fn address(
    part: ClusterDataKind,
    named: &[StoreDescription],
    replica: &StoreDescription,
    sources: &[StoreDescription],
) -> Option<CheckFinding> {
    let best = |other: &StoreDescription| {
        named
            .iter()
            .map(|store| likeness(store, other))
            .max()
            .unwrap_or(StandbyStorageMatch::Other)
    };
    let advice = "correct its `storage`, or run `driftless init` again";
    // Another machine may mount the replica's folder where the source has its own.
    let is_folder = matches!(replica, StoreDescription::Sqlite(_))
        || matches!(replica, StoreDescription::Objects(uri) if uri.scheme == "file");
    match best(replica) {
        StandbyStorageMatch::Same => None,
        _ if !is_folder
            && sources
                .iter()
                .any(|source| best(source) == StandbyStorageMatch::Same) =>
        {
            Some(CheckFinding::error(
                format!("the standby would keep {part} in the source, not in the replica"),
                advice,
            ))
        }
        StandbyStorageMatch::Other => Some(CheckFinding::error(
            format!(
                "the standby would not find {part} in the replica in {}",
                replica.name()
            ),
            advice,
        )),
        StandbyStorageMatch::Maybe => Some(CheckFinding::warning(
            format!("the standby has another host or folder for {part} than `dst`"),
            format!("unless both lead to the replica, {advice}"),
        )),
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum StandbyStorageMatch {
    Other,
    /// Only hosts or folders differ, which can have several names.
    Maybe,
    Same,
}

fn likeness(one: &StoreDescription, other: &StoreDescription) -> StandbyStorageMatch {
    let (name, hosts) = place(one);
    let (other_name, other_hosts) = place(other);
    if (one.name(), name) != (other.name(), other_name) {
        StandbyStorageMatch::Other
    } else if hosts.is_empty()
        || other_hosts.is_empty()
        || hosts.iter().any(|host| other_hosts.contains(host))
    {
        StandbyStorageMatch::Same
    } else if matches!(one, StoreDescription::DynamoDb(_)) {
        StandbyStorageMatch::Other
    } else {
        StandbyStorageMatch::Maybe
    }
}

/// Returns the name of a store, and its hosts, folder or region.
fn place(store: &StoreDescription) -> (String, Vec<String>) {
    let text = |keys: &OrderedYamlMap, key| keys.str(key).unwrap_or_default().to_owned();
    let host = |text: &str, port| {
        text.trim_end_matches('/')
            .rsplit(['/', '@'])
            .next()
            .unwrap_or_default()
            .trim_end_matches(port)
            .to_owned()
    };
    let folder = |path: &str| (String::new(), vec![path.trim_end_matches('/').to_owned()]);
    match store {
        StoreDescription::DynamoDb(keys) => (
            text(keys, "table_name"),
            keys.texts("region").unwrap_or_default(),
        ),
        StoreDescription::Etcd(keys) => (
            text(keys, "prefix").trim_start_matches('/').to_owned(),
            keys.texts("peers")
                .unwrap_or_default()
                .iter()
                .map(|peer| host(peer, ":2379"))
                .collect(),
        ),
        StoreDescription::Postgres(keys) => {
            let text = text(keys, "conn_string");
            let keyword = |key| {
                text.split_whitespace()
                    .find_map(|pair| pair.strip_prefix(key))
                    .unwrap_or_default()
                    .trim_matches('\'')
                    .to_owned()
            };
            match StoreUri::parse(&text) {
                Ok(uri) => (
                    decode(uri.path.trim_start_matches('/')),
                    vec![host(&uri.host, ":5432")],
                ),
                Err(_) => {
                    let address = format!("{}:{}", keyword("host="), keyword("port="));
                    (
                        keyword("dbname="),
                        vec![
                            address
                                .trim_end_matches(":5432")
                                .trim_end_matches(':')
                                .to_owned(),
                        ],
                    )
                }
            }
        }
        StoreDescription::Sqlite(keys) => folder(&text(keys, "path")),
        StoreDescription::Objects(uri) if uri.scheme == "file" => folder(&decode(&uri.path)),
        other => (
            other.address().1.into_iter().next().unwrap_or_default(),
            Vec::new(),
        ),
    }
}
