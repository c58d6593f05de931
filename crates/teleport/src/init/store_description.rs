//! A store that holds one backend of a cluster, and how a URI names it.

use std::fmt;

use driftless_core::error::{Error, Result};
use driftless_core::model::EventRetention;

use crate::init::ordered_yaml_map::OrderedYamlMap;
use crate::init::store_uri::{StoreUri, decode};

/// The keys of `storage:` that say how to create a DynamoDB table.
pub const NEW_TABLE: &[&str] = &[
    "billing_mode",
    "read_capacity_units",
    "write_capacity_units",
    "continuous_backups",
    "auto_scaling",
    "read_min_capacity",
    "read_max_capacity",
    "read_target_value",
    "write_min_capacity",
    "write_max_capacity",
    "write_target_value",
];

/// The keys of `storage:` that reach a Firestore database, each with its name in a URI.
pub(crate) const FIRESTORE: [(&str, &str); 4] = [
    ("project_id", "projectID"),
    ("database_id", "databaseID"),
    ("credentials_path", "credentialsPath"),
    ("endpoint", "endpoint"),
];

/// The key that says how long Teleport keeps audit events.
pub(crate) const RETENTION: &str = "retention_period";

/// The types of backend that serve several regions at once, and so need no replica.
pub const ACTIVE_ACTIVE: [&str; 2] = ["cockroachdb", "dsql"];

/// One of the three backends of a cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClusterDataKind {
    State,
    Audit,
    Recordings,
}

impl ClusterDataKind {
    /// Returns the option that names the destination of this backend.
    pub(crate) fn option(self) -> &'static str {
        match self {
            Self::State => "--to",
            Self::Audit => "--to-audit",
            Self::Recordings => "--to-recordings",
        }
    }
}

impl fmt::Display for ClusterDataKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::State => "the cluster state",
            Self::Audit => "the audit events",
            Self::Recordings => "the recordings",
        })
    }
}

/// A store. A database is described by the same YAML keys as in Teleport's `storage:`.
#[derive(Clone)]
pub(crate) enum StoreDescription {
    DynamoDb(OrderedYamlMap),
    Firestore(OrderedYamlMap),
    Postgres(OrderedYamlMap),
    Etcd(OrderedYamlMap),
    Sqlite(OrderedYamlMap),
    /// Audit log files: in `log` of `data_dir`, or in `path`.
    Files(OrderedYamlMap),
    /// A bucket or a folder.
    Objects(StoreUri),
    Athena {
        events: StoreUri,
        large_events: Option<StoreUri>,
        /// All of its address.
        uri: Box<StoreUri>,
    },
    /// A store that driftless cannot copy, with its type or scheme.
    Unsupported(String),
}

impl StoreDescription {
    /// Reads the URI of a store for `part`. `storage` provides the region and other keys that the URI lacks.
    pub(crate) fn parse(
        part: ClusterDataKind,
        text: &str,
        storage: &OrderedYamlMap,
    ) -> Result<Self> {
        let uri = StoreUri::parse(text)?;
        let parameters = uri.parameters();
        Ok(match (part, uri.scheme.as_str()) {
            (_, "dynamodb" | "etcd" | "firestore" | "s3" | "gs" | "azblob")
                if uri.host.is_empty() =>
            {
                return Err(Error::config(
                    "the URI names no table, host or bucket after `://`",
                ));
            }
            (_, "file" | "sqlite")
                if uri.path.is_empty() || !["", "localhost"].contains(&uri.host.as_str()) =>
            {
                return Err(Error::config(
                    "the URI must have three slashes before the folder, as in file:///mnt/standby",
                ));
            }
            (ClusterDataKind::State | ClusterDataKind::Audit, "dynamodb") => {
                let shared = storage
                    .only(&[NEW_TABLE, &["region", "use_fips_endpoint", RETENTION]].concat());
                Self::DynamoDb(shared.merge(parameters).set_text("table_name", uri.host))
            }
            (ClusterDataKind::State | ClusterDataKind::Audit, "firestore") => firestore(&uri)?,
            (ClusterDataKind::State | ClusterDataKind::Audit, "postgresql" | "postgres") => {
                postgres(uri)
            }
            (ClusterDataKind::State, "sqlite") if uri.path.ends_with("/sqlite.db") => {
                return Err(Error::config(
                    "the URI must name the folder; leave out /sqlite.db",
                ));
            }
            (ClusterDataKind::State, "sqlite") => {
                Self::Sqlite(OrderedYamlMap::default().set_text("path", decode(&uri.path)))
            }
            (ClusterDataKind::State, "etcd") => {
                let prefix = if uri.path.is_empty() {
                    "/teleport".to_owned()
                } else {
                    decode(&uri.path)
                };
                Self::Etcd(
                    parameters
                        .set_texts("peers", uri.host.split(',').map(decode))
                        .set_text("prefix", prefix),
                )
            }
            (ClusterDataKind::Audit, "athena") => {
                let region = parameters.str("region").or(storage.str("region"));
                let bucket = |key| {
                    parameters
                        .str(key)
                        .map(|text| StoreUri::parse(text).map(|uri| with_region(uri, region)))
                };
                let events = bucket("locationS3")
                    .ok_or_else(|| Error::config("it lacks `locationS3`"))??;
                Self::Athena {
                    events,
                    large_events: bucket("largeEventsS3").transpose()?,
                    uri: Box::new(uri.clone()),
                }
            }
            (ClusterDataKind::Audit, "file") => {
                Self::Files(OrderedYamlMap::default().set_text("path", decode(&uri.path)))
            }
            (ClusterDataKind::Recordings, "file" | "s3" | "gs" | "azblob" | "azblob-http") => {
                Self::Objects(with_region(uri, storage.str("region")))
            }
            (ClusterDataKind::Audit, "s3") => Self::Athena {
                events: with_region(uri.clone(), storage.str("region")),
                large_events: None,
                uri: Box::new(uri),
            },
            _ => Self::Unsupported(uri.scheme),
        })
    }

    /// Returns the name of the store's type, for messages.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::DynamoDb(_) => "DynamoDB",
            Self::Firestore(_) => "Firestore",
            Self::Postgres(_) => "PostgreSQL",
            Self::Etcd(_) => "etcd",
            Self::Sqlite(_) => "SQLite",
            Self::Files(_) => "log files",
            Self::Objects(uri) => match uri.scheme.as_str() {
                "file" => "a folder",
                "s3" => "S3",
                "gs" => "Google Cloud Storage",
                _ => "Azure Blob Storage",
            },
            Self::Athena { .. } => "Athena",
            Self::Unsupported(name) => name,
        }
    }

    /// Returns how long Teleport keeps audit events here; `None` unless this is a table.
    pub(crate) fn retention(&self) -> Option<EventRetention> {
        let (Self::DynamoDb(keys) | Self::Firestore(keys) | Self::Postgres(keys)) = self else {
            return None;
        };
        keys.str(RETENTION)
            .map_or(Some(EventRetention::USUAL), EventRetention::parse)
    }

    /// Returns the `data_dir` whose default log this is.
    pub(crate) fn data_dir(&self) -> Option<&str> {
        if let Self::Files(keys) = self {
            keys.str("data_dir")
        } else {
            None
        }
    }

    /// Returns the type of store, and the values that distinguish it from other stores of that type.
    pub(crate) fn address(&self) -> (&str, Vec<String>) {
        let values = |keys: &OrderedYamlMap, names: &[&str]| -> Vec<String> {
            names
                .iter()
                .flat_map(|name| keys.texts(name).unwrap_or_default())
                .collect()
        };
        let address = match self {
            Self::DynamoDb(keys) | Self::Postgres(keys) | Self::Etcd(keys) | Self::Sqlite(keys) => {
                let names = [
                    "table_name",
                    "region",
                    "endpoint",
                    "profile",
                    "role_arn",
                    "access_key",
                ];
                values(
                    keys,
                    &[&names[..], &["conn_string", "peers", "prefix", "path"]].concat(),
                )
            }
            Self::Firestore(keys) => {
                let mut parts = values(keys, &["project_id", "database_id", "collection_name"]);
                parts.retain(|part| part != "(default)");
                vec![parts.join("/")]
            }
            Self::Files(keys) => {
                let log = keys.str("data_dir").map(|folder| format!("{folder}/log"));
                Vec::from_iter(
                    log.or(keys
                        .str("path")
                        .map(|path| path.trim_end_matches('/').to_owned())),
                )
            }
            // The name of a bucket is the same in all regions.
            Self::Objects(uri) | Self::Athena { events: uri, .. } => {
                let place = format!(
                    "{}{}#{}",
                    uri.host,
                    // Teleport ignores the path of a bucket at Google.
                    if uri.scheme == "gs" {
                        ""
                    } else {
                        uri.path.trim_end_matches('/')
                    },
                    uri.fragment
                );
                [
                    vec![place],
                    values(&uri.parameters(), &["endpoint", "path"]),
                ]
                .concat()
            }
            Self::Unsupported(_) => Vec::new(),
        };
        (self.name(), address)
    }
}

/// Reads a PostgreSQL URI. Teleport's own options are in its fragment, which libpq does not understand.
fn postgres(mut uri: StoreUri) -> StoreDescription {
    let mut keys = uri.options();
    if is_true(keys.str("disable_cleanup")) {
        keys = keys.set_text(RETENTION, "forever");
    }
    uri.fragment.clear();
    StoreDescription::Postgres(keys.set_text("conn_string", uri.to_string()))
}

fn firestore(uri: &StoreUri) -> Result<StoreDescription> {
    let parameters = uri.parameters();
    if parameters.get("projectID").is_none() {
        return Err(Error::config(
            "the URI must name the project, as in firestore://COLLECTION?projectID=PROJECT",
        ));
    }
    let forever = is_true(parameters.str("disableExpiredDocumentPurge")).then_some("forever");
    let retention = (
        RETENTION,
        forever.or(parameters.str("eventRetentionPeriod")),
    );
    let all = FIRESTORE
        .map(|(key, name)| (key, parameters.str(name)))
        .into_iter()
        .chain([retention]);
    let keys = OrderedYamlMap::default().set_text("collection_name", &uri.host);
    Ok(StoreDescription::Firestore(
        all.filter_map(|(key, text)| Some((key, text?)))
            .fold(keys, |keys, (key, text)| keys.set_text(key, text)),
    ))
}

/// Whether Go reads this word as true.
fn is_true(word: Option<&str>) -> bool {
    matches!(word, Some("1" | "t" | "T" | "true" | "True" | "TRUE"))
}

/// Adds the region to an S3 URI that has none.
fn with_region(uri: StoreUri, region: Option<&str>) -> StoreUri {
    if uri.scheme == "s3" && uri.parameters().get("region").is_none() {
        uri.with("region", region)
    } else {
        uri
    }
}

/// Returns the value of `retention_period` for DynamoDB, where Teleport has no word for forever.
pub(crate) fn dynamodb_retention(retention: EventRetention) -> String {
    retention
        .period()
        .map_or_else(|| "876000h".to_owned(), |_| retention.to_string())
}
