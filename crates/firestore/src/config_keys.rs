//! The settings of one side. The keys are those of Teleport's `storage:` (`lib/backend/firestore`).

use std::path::PathBuf;
use std::sync::Arc;

use driftless_core::endpoint::{EndpointSettings, PipelineSide};
use driftless_core::error::Result;
use driftless_core::model::{DatasetKind, EventRetention, is_loopback};
use driftless_core::timing_settings::TimingSettings;
use driftless_core::yaml::ConfigSection;

use crate::row_body::CollectionDocumentKind;

/// The database that every project may have without naming it.
pub(crate) const DEFAULT_DATABASE: &str = "(default)";
/// Ends the name of the collection with driftless' own records. Teleport 14 would read them as items.
pub(crate) const RECORDS: &str = "_driftless";

/// One collection, and how to reach it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FirestoreOptions {
    /// The id of the Google Cloud project.
    pub project: String,
    /// The id of the database, usually `(default)`.
    pub database: String,
    /// The name of a collection at the root of the database.
    pub collection: String,
    /// A file with credentials. `None` means Application Default Credentials.
    pub credentials: Option<PathBuf>,
    /// `host:port` of an emulator, which gets neither TLS nor credentials.
    pub endpoint: Option<String>,
    /// Whether this side is the collection's audit events, and not its state.
    pub is_audit: bool,
    /// How long Teleport keeps audit events there, if that is configured.
    pub retention: Option<EventRetention>,
    /// The periods, and the limits for an answer.
    pub timing: TimingSettings,
}

impl FirestoreOptions {
    /// Names the state in a collection of a project's default database.
    pub fn new(project: impl Into<String>, collection: impl Into<String>) -> Self {
        Self {
            project: project.into(),
            database: DEFAULT_DATABASE.to_owned(),
            collection: collection.into(),
            credentials: None,
            endpoint: None,
            is_audit: false,
            retention: None,
            timing: TimingSettings::default(),
        }
    }

    pub(crate) fn contents(&self) -> CollectionDocumentKind {
        if self.is_audit {
            CollectionDocumentKind::Events
        } else {
            CollectionDocumentKind::State
        }
    }

    /// Returns the side's name in messages.
    pub(crate) fn place(&self) -> String {
        format!(
            "firestore {}/{}/{}",
            self.project, self.database, self.collection
        )
    }

    /// Returns the side's identity, which begins the names of its partitions. A project's id is never reused.
    pub(crate) fn identity(&self) -> String {
        format!("{}/{}", self.place(), self.contents().name())
    }
}

pub(crate) fn read(
    keys: ConfigSection<'_>,
    _: PipelineSide,
    dataset: DatasetKind,
) -> Result<Arc<dyn EndpointSettings>> {
    // These control Teleport's own listener and purge.
    keys.accept(&[
        "buffer_size",
        "retry_period",
        "limit_watch_query",
        "disable_expired_document_purge",
        "purge_expired_documents_poll_interval",
    ]);
    if dataset == DatasetKind::Raw {
        return Err(keys.wrong("layout", "must be `teleport` or `audit` for firestore"));
    }
    let text = |key| Result::Ok(keys.text(key)?.filter(|text| !text.is_empty()));
    let is_audit = dataset == DatasetKind::Audit;
    let insecure = keys.boolean("insecure")?.unwrap_or(false);
    let options = FirestoreOptions {
        project: keys.required("project_id", "the id of a Google Cloud project")?,
        database: text("database_id")?.unwrap_or_else(|| DEFAULT_DATABASE.to_owned()),
        collection: keys.required("collection_name", "the name of a collection")?,
        credentials: text("credentials_path")?.map(PathBuf::from),
        endpoint: text("endpoint")?,
        is_audit,
        retention: if is_audit { keys.retention()? } else { None },
        timing: keys.context.timing,
    };
    let FirestoreOptions {
        project,
        database,
        collection,
        endpoint,
        ..
    } = &options;
    for (key, name) in [
        ("project_id", project),
        ("database_id", database),
        ("collection_name", collection),
    ] {
        if !name
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b'/')
        {
            return Err(keys.wrong(key, "must be a name in ASCII, without spaces and slashes"));
        }
    }
    if collection.ends_with(RECORDS) {
        return Err(keys.wrong(
            "collection_name",
            format!("must not end with `{RECORDS}`, where driftless keeps its records"),
        ));
    }
    match endpoint.as_deref() {
        Some(address) if address.contains(['/', '@']) => {
            return Err(keys.wrong(
                "endpoint",
                "must be the host and port of an emulator, such as localhost:8080",
            ));
        }
        Some(address) if !is_loopback(address) && !insecure => {
            return Err(keys.wrong(
                "endpoint",
                "is not encrypted; remove it, or set `insecure: true` for an emulator",
            ));
        }
        _ => {}
    }
    keys.finish()?;
    Ok(Arc::new(options))
}
