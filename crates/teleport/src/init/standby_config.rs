//! Writes the standby's `teleport.yaml` or Helm values: the user's own file, with the addresses of the replica.

use std::path::Path;

use driftless_core::error::Result;
use driftless_core::model::EventRetention;
use driftless_core::yaml::{yaml_editing, yaml_tree};
use serde_json::{Value, json};

use super::InitRequest;
use super::cluster_stores::{ClusterStores, without_empty_end};
use super::config_plan::ConfigPlan;
use super::store_description::{
    ClusterDataKind, FIRESTORE, RETENTION, StoreDescription, dynamodb_retention,
};
use super::store_uri::StoreUri;
use crate::init::DEFAULT_DATA_DIR;

/// The keys of `storage:` that say where a backend is, and how to log in to PostgreSQL.
const ADDRESS: [&str; 7] = [
    "table_name",
    "collection_name",
    "conn_string",
    FEED,
    "peers",
    "prefix",
    "path",
];
const LOGIN: [&str; 3] = ["auth_mode", "gcp_connection_name", "gcp_ip_type"];
const FEED: &str = "change_feed_conn_string";
/// The keys for etcd that stay unless the destination sets them.
const ETCD: [&str; 5] = [
    "tls_ca_file",
    "tls_cert_file",
    "tls_key_file",
    "username",
    "password_file",
];

/// The text of a cluster's file, while it becomes the standby's.
struct StandbyConfigDraft<'a> {
    file: &'a str,
    text: String,
    cluster: &'a ClusterStores,
    plan: &'a ConfigPlan,
    /// The standby's `storage.region`.
    region: Option<String>,
    notes: Vec<String>,
}

/// Returns the standby's file, and what the operator must look at. `text` is the `file` that describes `cluster`.
/// Without a `request`, the result is for a restore, which takes the place of the old machine.
pub(super) fn write(
    file: &str,
    text: &str,
    cluster: &ClusterStores,
    plan: &ConfigPlan,
    request: Option<&InitRequest<'_>>,
) -> Result<(String, Vec<String>)> {
    let region = plan
        .pipelines
        .iter()
        .find_map(|pipeline| match &pipeline.dst {
            StoreDescription::DynamoDb(keys) => keys.str("region").map(str::to_owned),
            StoreDescription::Objects(uri) => uri.parameters().str("region").map(str::to_owned),
            _ => None,
        });
    let mut draft = StandbyConfigDraft {
        file,
        text: without_empty_end(text).to_owned(),
        cluster,
        plan,
        region,
        notes: Vec::new(),
    };
    draft.chart(request.and_then(|request| request.gate_image))?;
    if let Some(request) = request {
        draft.names(request.host)?;
    }
    draft.data_dir()?;
    draft.state()?;
    draft.audit()?;
    draft.auto_scaling()?;
    draft.recordings()?;
    draft.region()?;
    draft.required_keys()?;
    let unmounted = draft.read()?.unmounted_state();
    draft.notes.extend(unmounted.map(|folder| {
        format!("its pods find the replica only if you mount {folder}, with `extraVolumes` and `extraVolumeMounts`")
    }));
    Ok((draft.text, draft.notes))
}

impl<'a> StandbyConfigDraft<'a> {
    /// State and events may share a collection, and so an address.
    fn replica(
        &self,
        part: ClusterDataKind,
        source: &StoreDescription,
    ) -> Option<&'a StoreDescription> {
        let mut all = self.plan.pipelines.iter();
        all.find(|pipeline| pipeline.part == part && pipeline.src.address() == source.address())
            .map(|one| &one.dst)
    }

    fn read(&self) -> Result<ClusterStores> {
        ClusterStores::parse(self.file, &self.text, None)
    }

    fn storage(&self, key: &str) -> &'a Value {
        &self.cluster.config["teleport"]["storage"][key]
    }

    /// Sets a value of the chart wherever the file has it: at the top, and under `auth:`. Adds it under `auth:` if
    /// `may_add`.
    fn set_value(&mut self, path: &[&str], value: &Value, mut may_add: bool) -> Result<()> {
        let wrapper = self
            .cluster
            .chart
            .as_ref()
            .and_then(|chart| chart.wrapper.as_deref());
        let top = yaml_tree::parse(self.file, &self.text)?.value.json();
        for section in [&[][..], &["auth"]] {
            let path = [wrapper.as_slice(), section, path].concat();
            if !path.iter().fold(&top, |map, key| &map[key]).is_null()
                || (may_add && !section.is_empty())
            {
                self.text = yaml_editing::set(self.file, &self.text, &path, value)?;
                may_add = false;
            }
        }
        Ok(())
    }

    /// Sets a key of `teleport.yaml`, unless it has this value already.
    fn set(&mut self, path: &[&str], value: &Value) -> Result<()> {
        if self.cluster.chart.is_none() {
            self.text = yaml_editing::set(self.file, &self.text, path, value)?;
        } else if path.iter().fold(&self.read()?.config, |map, key| &map[key]) != value {
            self.set_value(&[&["teleportConfig"], path].concat(), value, true)?;
        }
        Ok(())
    }

    fn set_storage(&mut self, key: &str, value: impl Into<Value>) -> Result<()> {
        self.set(&["teleport", "storage", key], &value.into())
    }

    /// Changes the chart's own values for AWS, and adds the gate. All other addresses go into `teleportConfig`.
    fn chart(&mut self, gate_image: Option<&str>) -> Result<()> {
        let Some(chart) = &self.cluster.chart else {
            return Ok(());
        };
        let name = |part, source: &StoreDescription| match (source, self.replica(part, source)?) {
            (StoreDescription::DynamoDb(_), StoreDescription::DynamoDb(keys)) => {
                keys.str("table_name").map(str::to_owned)
            }
            (_, StoreDescription::Objects(uri)) if uri.scheme == "s3" => {
                Some(format!("{}{}", uri.host, uri.path))
            }
            _ => None,
        };
        let aws = [
            ("region", self.region.clone()),
            (
                "backendTable",
                name(ClusterDataKind::State, &self.cluster.state),
            ),
            (
                "auditLogTable",
                self.cluster
                    .audit
                    .iter()
                    .find_map(|source| name(ClusterDataKind::Audit, source)),
            ),
            (
                "sessionRecordingBucket",
                name(ClusterDataKind::Recordings, &self.cluster.recordings),
            ),
        ];
        for (key, value) in aws.into_iter().filter(|(_, value)| value.is_some()) {
            self.set_value(&["aws", key], &value.into(), false)?;
        }
        let Some(image) = gate_image else {
            self.notes.push(
                "it has no gate, so install it only after `promote`; with `--gate-image`, its auth \
                 servers wait for that"
                    .into(),
            );
            return Ok(());
        };
        let gate = [
            (
                "initContainers",
                json!({"name": "gate", "image": image, "args": ["gate", "--wait", "-c", "/etc/driftless/clone.yaml"]}),
            ),
            (
                "extraVolumes",
                json!({"name": "driftless", "secret": {"secretName": "driftless"}}),
            ),
            (
                "extraVolumeMounts",
                json!({"name": "driftless", "mountPath": "/etc/driftless", "readOnly": true}),
            ),
        ];
        for (key, entry) in gate {
            // A list under `auth:` replaces the one at the top, which proxies get too.
            let others = chart.values[key]
                .as_array()
                .into_iter()
                .flatten()
                .filter(|one| one["name"] != entry["name"]);
            let all = others.chain([&entry]).cloned().collect();
            self.text = yaml_editing::set(
                self.file,
                &self.text,
                &[chart.wrapper.as_deref().as_slice(), &["auth", key]].concat(),
                &all,
            )?;
        }
        Ok(())
    }

    /// Removes the name of the old machine. Teleport has named the cluster after that, if the file has no `cluster_name`.
    fn names(&mut self, host: &str) -> Result<()> {
        let teleport = &self.cluster.config["teleport"];
        if self.cluster.config["auth_service"]["cluster_name"].is_null() {
            let data_dir = Path::new(teleport["data_dir"].as_str().unwrap_or(DEFAULT_DATA_DIR));
            let runs_here = self.cluster.chart.is_none() && data_dir.join("host_uuid").exists();
            match teleport["nodename"].as_str().or(runs_here.then_some(host)) {
                Some(name) => self.set(&["auth_service", "cluster_name"], &name.into())?,
                None => self.notes.push(
                    "add `cluster_name` to its `auth_service`, as `tctl status` prints it".into(),
                ),
            }
        }
        self.set(&["teleport", "nodename"], &Value::Null)
    }

    /// Teleport finds the old events of its default log only in `log` of its `data_dir`.
    fn data_dir(&mut self) -> Result<()> {
        let Some(folder) = self
            .plan
            .pipelines
            .iter()
            .find_map(|pipeline| pipeline.dst.data_dir())
        else {
            return Ok(());
        };
        self.notes
            .push(format!("its `data_dir` is {folder}; if the cluster's `data_dir` has a license.pem, copy it there"));
        self.set(&["teleport", "data_dir"], &folder.into())
    }

    fn state(&mut self) -> Result<()> {
        let Some(replica) = self.replica(ClusterDataKind::State, &self.cluster.state) else {
            return Ok(());
        };
        let (kind, keys) = match replica {
            _ if self.read()?.state.address() == replica.address() => return Ok(()),
            StoreDescription::DynamoDb(keys) => ("dynamodb", keys),
            StoreDescription::Postgres(keys) => ("postgresql", keys),
            StoreDescription::Firestore(keys) => ("firestore", keys),
            StoreDescription::Etcd(keys) => ("etcd", keys),
            StoreDescription::Sqlite(keys) => ("sqlite", keys),
            _ => return Ok(()),
        };
        if replica.name() != self.cluster.state.name() || self.storage("type").is_null() {
            self.set_storage("type", kind)?;
        }
        let has_firestore = [replica, &self.cluster.state]
            .iter()
            .any(|store| matches!(store, StoreDescription::Firestore(_)));
        let firestore = FIRESTORE
            .into_iter()
            .filter(|_| has_firestore)
            .map(|(key, _)| key);
        for key in ADDRESS
            .into_iter()
            .chain(firestore)
            .chain(LOGIN)
            .chain(ETCD.into_iter().filter(|key| keys.has(key)))
        {
            let mut value = keys.json()[key].take();
            if let (Some(new), Some(old), "conn_string") =
                (value.as_str(), self.storage(key).as_str(), key)
            {
                value = with_pool_settings(StoreUri::parse(new)?, old)
                    .to_string()
                    .into();
            }
            self.set_storage(key, value)?;
        }
        if kind == "postgresql" && self.storage(FEED).is_string() && !keys.has(FEED) {
            self.notes.push(format!(
                "it has no `{FEED}`; add one unless the user of `conn_string` may replicate"
            ));
        }
        Ok(())
    }

    /// Adds the keys that Teleport demands with the new stores, and that change nothing.
    fn required_keys(&mut self) -> Result<()> {
        let standby = self.read()?;
        if let StoreDescription::Objects(folder) = &standby.recordings
            && standby.lacks_sessions_uri()
        {
            self.set_storage("audit_sessions_uri", folder.to_string())?;
        }

        let is_insecure = matches!(self.replica(ClusterDataKind::State, &self.cluster.state), Some(StoreDescription::Etcd(keys)) if keys.get("insecure").is_some() && keys.str("insecure") != Some("false"));
        if let StoreDescription::Etcd(keys) = &standby.state
            && keys.get("tls_ca_file").is_none()
        {
            // Teleport uses TLS for a peer without a scheme, whatever `insecure` says.
            let with_scheme = |peer: String| {
                if is_insecure && !peer.contains("://") {
                    format!("http://{peer}")
                } else {
                    peer
                }
            };
            let peers: Vec<_> = keys.texts("peers")?.into_iter().map(with_scheme).collect();
            if peers.iter().all(|peer| peer.starts_with("http://")) {
                self.set_storage("peers", peers)?;
                self.set_storage("insecure", true)?;
            }
        }
        Ok(())
    }

    fn audit(&mut self) -> Result<()> {
        let known = self.storage("audit_events_uri");
        let texts = known
            .as_array()
            .map_or(std::slice::from_ref(known), Vec::as_slice)
            .iter()
            .filter_map(Value::as_str);
        let mut texts: Vec<String> = texts.map(str::to_owned).collect();
        if let [log] = &self.cluster.audit[..]
            && let Some(folder) = log.data_dir()
            && self
                .replica(ClusterDataKind::Audit, log)
                .is_some_and(|replica| replica.data_dir().is_none())
        {
            texts.push(StoreUri::of_folder(&format!("{folder}/log")).to_string());
        }
        let uris = texts
            .iter()
            .zip(&self.cluster.audit)
            .map(|(text, source)| self.uri(ClusterDataKind::Audit, text, source));
        let uris = uris.collect::<Result<Vec<_>>>()?;
        match &uris[..] {
            [] => Ok(()),
            [one] if known.is_string() => self.set_storage("audit_events_uri", one.as_str()),
            _ => self.set_storage("audit_events_uri", uris),
        }
    }

    /// Turns auto scaling off if the audit events go to DynamoDB. Their table is billed on demand, AWS refuses to scale
    /// such a table, and an auth server then does not start.
    fn auto_scaling(&mut self) -> Result<()> {
        let has_audit_table = self.plan.pipelines.iter().any(|pipeline| {
            pipeline.part == ClusterDataKind::Audit
                && matches!(pipeline.dst, StoreDescription::DynamoDb(_))
        });
        if !has_audit_table || !self.cluster.has_auto_scaling() {
            return Ok(());
        }

        if self.cluster.chart.is_some() {
            self.set_value(&["aws", "dynamoAutoScaling"], &false.into(), false)?;
        }
        if self.read()?.has_auto_scaling() {
            self.set_storage("auto_scaling", false)?;
        }
        self.notes.push(
            "auto scaling is turned off, because the replica's tables are billed on demand".into(),
        );
        Ok(())
    }

    fn recordings(&mut self) -> Result<()> {
        let source = &self.cluster.recordings;
        let uri = match (
            self.storage("audit_sessions_uri")
                .as_str()
                .filter(|text| !text.is_empty()),
            self.replica(ClusterDataKind::Recordings, source),
        ) {
            (Some(text), _) => self.uri(ClusterDataKind::Recordings, text, source)?,
            (None, Some(replica @ StoreDescription::Objects(uri)))
                if self.read()?.recordings.address() != replica.address() =>
            {
                uri.to_string()
            }
            (None, _) => return Ok(()),
        };
        self.set_storage("audit_sessions_uri", uri)
    }

    /// Returns the URI of the replica of `source`, with all options in `text` that are no address.
    fn uri(
        &mut self,
        part: ClusterDataKind,
        text: &str,
        source: &StoreDescription,
    ) -> Result<String> {
        let old = StoreUri::parse(text)?;
        let replica = self.replica(part, source);
        let is_converted = replica.is_some_and(|replica| replica.name() != source.name());
        let retention = replica.and_then(StoreDescription::retention).filter(|new| {
            Some(*new)
                != if is_converted {
                    Some(EventRetention::USUAL)
                } else {
                    source.retention()
                }
        });
        let new = match (source, replica) {
            (
                StoreDescription::Athena {
                    events,
                    large_events,
                    ..
                },
                _,
            ) => {
                let locations = [
                    ("locationS3", Some(events)),
                    ("largeEventsS3", large_events.as_ref()),
                ];
                let uri = locations.into_iter().fold(old.clone(), |uri, (key, from)| {
                    match from.and_then(|from| {
                        self.replica(part, &StoreDescription::Objects(from.clone()))
                    }) {
                        Some(StoreDescription::Objects(to)) => {
                            uri.with(key, Some(&format!("s3://{}{}", to.host, to.path)))
                        }
                        _ => uri,
                    }
                });
                self.complete_athena(uri, &old)
            }
            (_, Some(StoreDescription::DynamoDb(keys))) => {
                if let Some(retention) = retention {
                    self.set_storage(RETENTION, dynamodb_retention(retention))?;
                }
                let mut uri = if is_converted {
                    StoreUri::parse("dynamodb://")?
                } else {
                    old.clone()
                };
                uri.host = keys.str("table_name").unwrap_or_default().to_owned();
                uri.with("region", keys.str("region"))
                    .with("endpoint", keys.str("endpoint"))
            }
            (_, Some(StoreDescription::Firestore(keys))) => {
                let mut uri = if is_converted {
                    StoreUri::parse("firestore://")?
                } else {
                    old.clone()
                };
                uri.host = keys.str("collection_name").unwrap_or_default().to_owned();
                let uri = FIRESTORE
                    .into_iter()
                    .fold(uri, |uri, (key, name)| uri.with(name, keys.str(key)));
                retention.into_iter().fold(uri, StoreUri::with_retention)
            }
            (_, Some(StoreDescription::Postgres(keys))) => {
                let mut uri = with_pool_settings(
                    StoreUri::parse(keys.str("conn_string").unwrap_or_default())?,
                    text,
                );
                uri.fragment.clone_from(&old.fragment);
                let uri = LOGIN
                    .into_iter()
                    .fold(uri, |uri, key| uri.with_option(key, keys.str(key)));
                retention.into_iter().fold(uri, StoreUri::with_retention)
            }
            (_, Some(StoreDescription::Files(keys))) => {
                StoreUri::of_folder(keys.str("path").unwrap_or_default())
            }
            (_, Some(StoreDescription::Objects(uri))) => uri.clone(),
            _ => return Ok(text.to_owned()),
        };
        let is_implied = !old.parameters().has("region")
            && new.parameters().str("region") == self.region.as_deref();
        Ok(if is_implied {
            new.with("region", None)
        } else {
            new
        }
        .to_string())
    }

    /// Gives the Athena `uri` of the standby the rest of the address in `--to-audit`. If that has no bucket for the results
    /// of queries, derives one in the new region.
    fn complete_athena(&mut self, mut uri: StoreUri, old: &StoreUri) -> StoreUri {
        const RESULTS: &str = "queryResultsS3";
        let parameter = |uri: &StoreUri, key| uri.parameters().str(key).map(str::to_owned);
        let location = |uri: &StoreUri| parameter(uri, "locationS3");
        if location(&uri) == location(old) {
            return uri;
        }

        if let Some(named) = self
            .plan
            .athena
            .iter()
            .find(|one| location(one) == location(&uri))
        {
            uri.host.clone_from(&named.host);
            for (key, _) in named.parameters().iter() {
                uri = uri.with(key, named.parameters().str(key));
            }
        }
        if let (Some(results), Some(region)) = (parameter(old, RESULTS), &self.region)
            && parameter(&uri, RESULTS).as_ref() == Some(&results)
            && self.cluster.region.as_ref() != Some(region)
            && let Ok(mut bucket) = StoreUri::parse(&results)
        {
            bucket.host = format!("{}-{region}", bucket.host);
            self.notes.push(format!("Athena writes the results of its queries to {bucket}; create that bucket in {region}"));
            uri = uri.with(RESULTS, Some(&bucket.to_string()));
        }
        uri
    }

    /// Changes the region, and notes what else belongs to the old region or machine.
    fn region(&mut self) -> Result<()> {
        let config = &self.cluster.config;
        let key_store = &config["auth_service"]["ca_key_params"];
        if let Some(region) = self.region.clone() {
            self.set_storage("region", region.as_str())?;
            if key_store["aws_kms"].is_object() {
                self.set(
                    &["auth_service", "ca_key_params", "aws_kms", "region"],
                    &region.into(),
                )?;
            }
        }
        if key_store.is_object() {
            self.notes.push(
                "`ca_key_params` keeps private keys outside the backend, where driftless cannot copy them; \
                 after the initial snapshot, `check` says whether the standby can use them"
                    .into(),
            );
        }
        let old = self
            .cluster
            .region
            .as_deref()
            .filter(|old| self.region.as_deref().is_some_and(|new| new != *old));
        for (index, line) in self
            .text
            .lines()
            .enumerate()
            .filter(|(_, line)| !line.trim_start().starts_with('#'))
        {
            let word = old
                .into_iter()
                .chain(["advertise_ip"])
                .find(|word| line.contains(word));
            self.notes.extend(word.map(|word| {
                format!(
                    "line {} has `{word}`, which may work only for the old cluster",
                    index + 1
                )
            }));
        }
        Ok(())
    }
}

/// Gives the connection string `new` the settings of the pool in the `old` one, such as `pool_max_conns`.
fn with_pool_settings(new: StoreUri, old: &str) -> StoreUri {
    let without_fragment = old.split('#').next().unwrap_or_default();
    let pairs = without_fragment
        .split([' ', '?', '&'])
        .filter_map(|pair| pair.split_once('='));
    pairs
        .filter(|(key, _)| key.starts_with("pool_"))
        .fold(new, |uri, (key, value)| {
            if uri.parameters().has(key) {
                return uri;
            }
            uri.with(key, Some(value.trim_matches('\'')))
        })
}
