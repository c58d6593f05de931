//! Opens one side of a pipeline, and checks it.

use std::sync::Arc;

use driftless_core::conditional_sink::ConditionalSink;
use driftless_core::control_record::ControlRecordStore as _;
use driftless_core::convert::ItemSizeLimit;
use driftless_core::endpoint::{
    BackendInspector, BackendRegistration, EndpointSettings, EndpointSummary, ItemSizeLimitProbe,
    OpenedSink, OpenedSource, PipelineOptions, SourceCharacteristics, settings_of,
};
use driftless_core::error::Result;
use driftless_core::model::{
    CheckFinding, DataLayout, EventRetention, SourceTable, UnverifiedData,
};
use driftless_core::source::BoxedFuture;
use driftless_core::timing_settings::wall_clock;
use serde_json::Value;

use crate::config_keys::{DEFAULT_DATABASE, FirestoreOptions};
use crate::connect::FirestoreCollectionClient;
use crate::query_builder::FirestoreQuery;
use crate::row_body::{CollectionDocumentKind, SECOND};
use crate::row_reader::FirestoreStore;
use crate::sink::FirestoreCheckpointStore;
use crate::source::FirestoreSource;

/// US dollars for one read and one write in a multi-region: <https://cloud.google.com/firestore/pricing>
const READ: f64 = 0.06 / 100_000.0;
const WRITE: f64 = 0.18 / 100_000.0;
/// Seconds in a month of thirty days.
const MONTH: f64 = 2_592_000.0;

/// The composite indexes of `ensureIndexes` in Teleport 14. A field after `-` descends.
const STATE_INDEXES: &[&str] = &["key expires"];
const EVENT_INDEXES: &[&str] = &[
    "eventNamespace createdAt __name__",
    "eventNamespace -createdAt __name__",
    "eventNamespace eventType -createdAt __name__",
    "eventNamespace eventType sessionID createdAt __name__",
];

impl EndpointSettings for FirestoreOptions {
    fn registration(&self) -> &'static BackendRegistration {
        &crate::REGISTRATION
    }

    fn layout(&self) -> DataLayout {
        if self.is_audit {
            DataLayout::Raw
        } else {
            DataLayout::Cluster
        }
    }

    fn is_audit(&self) -> bool {
        self.is_audit
    }

    fn audit_retention(&self) -> Option<EventRetention> {
        self.retention
    }

    fn audit_uri(&self) -> Option<String> {
        let mut query = url::form_urlencoded::Serializer::new(String::new());
        query.append_pair("projectID", &self.project);
        query.extend_pairs(
            self.named_database()
                .map(|database| ("databaseID", database)),
        );
        query.extend_pairs(
            self.credentials
                .iter()
                .map(|path| ("credentialsPath", path.to_string_lossy())),
        );
        query.extend_pairs(self.endpoint.iter().map(|address| ("endpoint", address)));
        self.is_audit
            .then(|| format!("firestore://{}?{}", self.collection, query.finish()))
    }

    fn equals(&self, other: &dyn EndpointSettings) -> bool {
        settings_of(other) == Some(self)
    }

    /// State and events may share a collection.
    fn same_store(&self, other: &dyn EndpointSettings) -> Option<&'static str> {
        (self.identity() == settings_of::<Self>(other)?.identity()).then_some("collection")
    }

    fn traits(&self) -> SourceCharacteristics {
        SourceCharacteristics {
            forgets: !self.is_audit,
            is_billed: true,
            has_fixed_address: true,
            hides_deletes: self.is_audit,
            ..SourceCharacteristics::default()
        }
    }

    fn storage(&self) -> Vec<(&'static str, Value)> {
        let mut keys = vec![
            ("project_id", self.project.as_str().into()),
            ("collection_name", self.collection.as_str().into()),
        ];
        keys.extend(
            self.named_database()
                .map(|database| ("database_id", database.into())),
        );
        keys.extend(
            self.credentials
                .iter()
                .map(|path| ("credentials_path", path.to_string_lossy().into())),
        );
        keys.extend(
            self.endpoint
                .iter()
                .map(|address| ("endpoint", address.as_str().into())),
        );
        keys
    }

    fn open_source(&self, pipeline: &PipelineOptions<'_>) -> Result<OpenedSource> {
        let client = FirestoreCollectionClient::new(self);
        let source = FirestoreSource::new(&client, pipeline.memory);
        let store = FirestoreStore::new(&client);
        Ok(OpenedSource {
            inspector: Arc::new(FirestoreInspector {
                client,
                is_sink: false,
            }),
            ..OpenedSource::new(self.place(), Arc::new(source), Arc::new(store))
        })
    }

    fn open_sink(&self, pipeline: &PipelineOptions<'_>) -> Result<OpenedSink> {
        let client = FirestoreCollectionClient::new(self);
        let sink = ConditionalSink::<FirestoreCheckpointStore>::new(FirestoreCheckpointStore {
            client: client.clone(),
            pipeline: pipeline.name.to_owned(),
        });
        Ok(OpenedSink {
            control: Some(Arc::new(client.clone())),
            part: self.collection.clone(),
            capacity: Some(ItemSizeLimitProbe {
                limit: "Firestore accepts documents of at most 1 MiB, with keys of at most 1125 bytes",
                largest: ItemSizeLimit::default(),
                write_units: None,
                unit_price: None,
            }),
            inspector: Arc::new(FirestoreInspector {
                client: client.clone(),
                is_sink: true,
            }),
            ..OpenedSink::new(
                self.place(),
                Arc::new(sink),
                Arc::new(FirestoreStore::new(&client)),
            )
        })
    }
}

impl FirestoreOptions {
    fn named_database(&self) -> Option<&str> {
        Some(self.database.as_str()).filter(|database| *database != DEFAULT_DATABASE)
    }

    fn index_command(&self, fields: &str) -> String {
        let Self {
            project,
            database,
            collection,
            ..
        } = self;
        let field = |field: &str| {
            let (name, order) = field
                .strip_prefix('-')
                .map_or((field, "ascending"), |name| (name, "descending"));
            format!(" --field-config=field-path={name},order={order}")
        };
        format!(
            "gcloud firestore indexes composite create --async --project={project} --database='{database}' \
             --collection-group={collection}{}",
            fields.split(' ').map(field).collect::<String>()
        )
    }
}

struct FirestoreInspector {
    client: FirestoreCollectionClient,
    is_sink: bool,
}

impl FirestoreInspector {
    async fn source_findings(&self) -> Result<Vec<CheckFinding>> {
        let options = self.client.options();
        let count = self
            .client
            .count(FirestoreQuery::rows(options), None)
            .await?;
        let (when, count) = if options.is_audit {
            ("a snapshot", count)
        } else {
            ("each start", 3 * count)
        };
        let idle = READ * MONTH * 2.0 / options.timing.periods.tick.as_secs_f64();
        Ok(vec![CheckFinding::note(format!(
            "{when} reads about {count} documents, at ${:.2} a million; then each change is one read, and measuring the lag \
             costs about ${idle:.0} a month",
            READ * 1e6
        ))])
    }

    async fn sink_findings(&self) -> Result<Vec<CheckFinding>> {
        self.client.check_writable().await?;
        let options = self.client.options();
        let indexes = if options.is_audit {
            EVENT_INDEXES
        } else {
            STATE_INDEXES
        };
        let why = "an auth server waits for its indexes at its first start, which delays a failover; driftless cannot \
                   see whether they exist; `check -v` prints the commands that create them";
        let roles = "driftless needs roles/datastore.user; auth servers also need roles/datastore.indexAdmin";
        let commands = indexes
            .iter()
            .map(|fields| CheckFinding::note(options.index_command(fields)));
        let cost = format!(
            "the replica costs about ${:.0} a month, and ${:.0} to ${:.0} more for each change a second",
            WRITE * MONTH / options.timing.periods.idle_commit.as_secs_f64(),
            WRITE * MONTH,
            WRITE * MONTH * 2.0
        );
        Ok([
            CheckFinding::info(cost),
            CheckFinding::info(why),
            CheckFinding::note(roles),
        ]
        .into_iter()
        .chain(commands)
        .collect())
    }
}

impl BackendInspector for FirestoreInspector {
    fn identity(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(async { Ok(Some(self.client.options().identity())) })
    }

    fn findings(&self) -> BoxedFuture<'_, Vec<CheckFinding>> {
        Box::pin(async {
            let found = if self.is_sink {
                self.sink_findings().await
            } else {
                self.source_findings().await
            };
            Ok(found.unwrap_or_else(|error| vec![CheckFinding::of_error(&error)]))
        })
    }

    fn unseen(&self, count: bool) -> BoxedFuture<'_, Vec<UnverifiedData>> {
        Box::pin(async move {
            let options = self.client.options();
            if !count || self.is_sink || options.is_audit {
                return Ok(Vec::new());
            }
            let mut documents = self
                .client
                .query(FirestoreQuery::rows(options), None)
                .await?;
            let mut rows = 0;
            while let Some(document) = documents.next().await? {
                rows += u64::from(CollectionDocumentKind::State.row(document).is_none());
            }
            let what = format!(
                "{rows} documents are not copied, because their fields do not fit their ids or Teleport's format"
            );
            let unseen = UnverifiedData {
                rows,
                ..UnverifiedData::new(what, "find out which program has written them")
            };
            Ok(Vec::from_iter((rows > 0).then_some(unseen)))
        })
    }

    fn facts<'a>(&'a self, _: &'a [Arc<SourceTable>]) -> BoxedFuture<'a, EndpointSummary> {
        Box::pin(async {
            Ok(EndpointSummary {
                clock_ahead: Some((self.client.now().await? - wall_clock()) / SECOND),
                ..EndpointSummary::default()
            })
        })
    }
}
