//! Finds the three backends of a cluster in its `teleport.yaml`, with Teleport's defaults for missing keys.

use std::path::Path;

use driftless_core::error::{Error, Result};
use driftless_core::yaml::yaml_tree::{self, shown};

use crate::init::DEFAULT_DATA_DIR;
use crate::init::ordered_yaml_map::OrderedYamlMap;
use crate::init::store_description::{ClusterDataKind, StoreDescription};
use crate::init::store_uri::StoreUri;
use crate::init::{ClusterFileFormat, helm_values};

/// The stores of a cluster.
pub(crate) struct ClusterStores {
    pub(crate) state: StoreDescription,
    /// The stores of audit events. Teleport writes each event to all of them, but searches only the first.
    pub(crate) audit: Vec<StoreDescription>,
    pub(crate) recordings: StoreDescription,
    /// The AWS region in `storage:`.
    pub(crate) region: Option<String>,
    /// The keys of the auth servers' `teleport.yaml`.
    pub(crate) config: serde_json::Value,
    /// Set if the cluster comes from Helm values.
    pub(crate) chart: Option<TeleportChartValues>,
}

/// The words that Teleport reads as true, in any case.
pub(crate) const YES: [&str; 6] = ["yes", "yeah", "y", "true", "1", "on"];

/// The values of the chart `teleport-cluster`.
pub(crate) struct TeleportChartValues {
    /// The values as the auth servers see them.
    pub(crate) values: serde_json::Value,
    /// The key under which a wrapper chart has them.
    pub(crate) wrapper: Option<String>,
}

impl ClusterStores {
    /// Reads a `teleport.yaml` or Helm values. If `format` is given, the text must have that format.
    pub(crate) fn parse(file: &str, text: &str, format: Option<ClusterFileFormat>) -> Result<Self> {
        let top = OrderedYamlMap::of(&yaml_tree::parse(file, text)?.value).unwrap_or_default();
        let (values, wrapper) = helm_values::values(&top).unzip();
        let is_values = values.is_some();
        let is_config = !is_values && (top.has("teleport") || top.has("auth_service"));
        let cluster = match format {
            Some(ClusterFileFormat::TeleportConfig) | None if is_config => auth_server(&top),
            Some(ClusterFileFormat::HelmValues) | None if is_values => {
                let values = values.unwrap_or_default();
                let chart = Some(TeleportChartValues {
                    values: values.json(),
                    wrapper: wrapper.flatten().map(str::to_owned),
                });
                helm_values::config(&values).and_then(|config| {
                    Ok(Self {
                        chart,
                        ..Self::read(&config)?
                    })
                })
            }
            _ if is_config => Err(Error::config(
                "the file is a teleport.yaml; pass it with `--teleport-config`",
            )),
            _ if is_values => Err(Error::config(
                "the file holds Helm values; pass it with `--helm-values`",
            )),
            _ => Err(Error::config(
                "the file is neither a teleport.yaml nor the values of the chart teleport-cluster",
            )),
        };
        cluster.map_err(|error| error.during(format!("read {file}")))
    }

    /// Returns the cluster whose `storage:` has these keys.
    pub(crate) fn with_storage(storage: &serde_json::Value) -> Result<Self> {
        Self::parse(
            "the keys of `storage`",
            &serde_json::json!({ "teleport": { "storage": storage } }).to_string(),
            None,
        )
    }

    /// Returns the default stores of an auth server whose `data_dir` is `folder`.
    pub(crate) fn in_folder(folder: &str) -> Self {
        let folder = folder.trim_end_matches('/');
        Self {
            state: StoreDescription::Sqlite(
                OrderedYamlMap::default().set_text("path", format!("{folder}/backend")),
            ),
            audit: vec![StoreDescription::Files(
                OrderedYamlMap::default().set_text("data_dir", folder),
            )],
            recordings: StoreDescription::Objects(StoreUri::of_folder(&format!(
                "{folder}/log/records"
            ))),
            region: None,
            config: serde_json::Value::Null,
            chart: None,
        }
    }

    /// Whether it has an external audit log, with which Teleport insists on `audit_sessions_uri`, and lacks that.
    pub(crate) fn lacks_sessions_uri(&self) -> bool {
        let is_external = |log: &StoreDescription| {
            log.retention().is_some() || matches!(log, StoreDescription::Athena { .. })
        };
        let uri = self.config["teleport"]["storage"]["audit_sessions_uri"].as_str();
        self.audit.iter().any(is_external) && uri.is_none_or(str::is_empty)
    }

    /// Whether its auth servers ask AWS to scale their DynamoDB tables.
    pub(crate) fn has_auto_scaling(&self) -> bool {
        match &self.config["teleport"]["storage"]["auto_scaling"] {
            serde_json::Value::String(word) => YES.contains(&word.to_lowercase().as_str()),
            value => *value == true,
        }
    }

    /// Returns the folder of the state, if the pods of a chart have no volume there.
    pub(crate) fn unmounted_state(&self) -> Option<String> {
        let (Some(chart), StoreDescription::Sqlite(keys)) = (&self.chart, &self.state) else {
            return None;
        };
        let mounts = chart.values["extraVolumeMounts"]
            .as_array()
            .into_iter()
            .flatten();
        let mut mounts = mounts
            .filter_map(|one| one["mountPath"].as_str())
            .chain([DEFAULT_DATA_DIR]);
        keys.str("path")
            .filter(|path| !mounts.any(|mount| Path::new(path).starts_with(mount)))
            .map(str::to_owned)
    }

    /// Reads the keys of a `teleport.yaml`.
    fn read(config: &OrderedYamlMap) -> Result<Self> {
        let teleport = config.section("teleport")?;
        let data_dir = teleport
            .text("data_dir")?
            .unwrap_or_else(|| DEFAULT_DATA_DIR.to_owned());
        if !data_dir.starts_with('/') {
            return Err(Error::config(
                "`data_dir` must be an absolute path, so that driftless finds the same folder",
            ));
        }
        let defaults = Self::in_folder(&data_dir);
        let storage = teleport.section("storage")?;
        let store = |part, key: &str, text: &str| {
            StoreDescription::parse(part, text, &storage)
                .map_err(|error| error.about(format!("`{key}`")))
        };
        let state = match (storage.text("type")?.as_deref(), defaults.state) {
            (Some("sqlite" | "dir"), StoreDescription::Sqlite(keys)) => {
                StoreDescription::Sqlite(keys.merge(storage.clone()))
            }
            (Some("dynamodb"), _) => StoreDescription::DynamoDb(storage.clone()),
            (Some("postgresql" | "postgres"), _) => StoreDescription::Postgres(storage.clone()),
            (Some("firestore"), _) => StoreDescription::Firestore(storage.clone()),
            (Some("etcd"), _) => StoreDescription::Etcd(storage.clone()),
            (Some(other), _) => StoreDescription::Unsupported(shown(other).to_owned()),
            (None, default) => default,
        };
        let uris = storage.texts("audit_events_uri")?;
        let audit = uris
            .iter()
            .map(|uri| store(ClusterDataKind::Audit, "audit_events_uri", uri))
            .collect::<Result<Vec<_>>>()?;
        let recordings = match storage.text("audit_sessions_uri")? {
            Some(uri) => store(ClusterDataKind::Recordings, "audit_sessions_uri", &uri)?,
            None => defaults.recordings,
        };
        let audit = if audit.is_empty() {
            defaults.audit
        } else {
            audit
        };
        Ok(Self {
            state,
            audit,
            recordings,
            region: storage.text("region")?,
            config: config.json(),
            chart: None,
        })
    }
}

/// Reads a `teleport.yaml`. Fails for the file of an agent or a proxy, which names no backend of the cluster.
fn auth_server(top: &OrderedYamlMap) -> Result<ClusterStores> {
    let auth = top.section("auth_service")?;
    let is_off = auth.get("enabled").is_none()
        || auth
            .str("enabled")
            .is_some_and(|word| !YES.contains(&word.to_lowercase().as_str()));
    if auth.has("enabled") && is_off {
        return Err(Error::config(
            "`auth_service` is not enabled; use the teleport.yaml of an auth server",
        ));
    }
    ClusterStores::read(top)
}

/// Removes an empty last document, which Teleport and Helm ignore.
pub(super) fn without_empty_end(text: &str) -> &str {
    let is_empty = |rest: &str| {
        rest.lines()
            .map(str::trim)
            .all(|line| line.is_empty() || line.starts_with('#'))
    };
    text.rsplit_once("\n---")
        .filter(|(_, rest)| is_empty(rest))
        .map_or(text, |(first, _)| &text[..=first.len()])
}
