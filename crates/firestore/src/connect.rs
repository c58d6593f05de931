//! The calls of Firestore's gRPC API, each with credentials and a time limit.
//!
//! Invariant: no error quotes the service. Its messages name documents, and their ids decode to keys such as tokens.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::error::{Error, ErrorKind, Result, root_cause};
use driftless_core::model::UnixMicros;
use driftless_core::server_clocks::note_server_clock;
use futures_util::Stream;
use google_cloud_auth::credentials::{self, AccessTokenCredentials};
use prost_types::Timestamp;
use tokio::sync::OnceCell;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};

use crate::api::firestore_client::FirestoreClient;
use crate::api::precondition::ConditionType;
use crate::api::structured_aggregation_query::{Aggregation, aggregation};
use crate::api::{self, Document, Write};
use crate::config_keys::{FirestoreOptions, RECORDS};
use crate::query_builder::FirestoreQuery;
use crate::row_body::{FirestoreDocumentFields, micros, timestamp};

const SERVICE: &str = "https://firestore.googleapis.com";
/// LIMIT: bytes in flight on one connection. It exceeds what all its calls may hold, 2 MiB each, so that a query which
/// is not being read never blocks another.
const WINDOW: u32 = 1 << 30;
const READ: &str = "read documents";

/// A collection. Clones share one connection, which is opened at the first call.
#[derive(Clone)]
pub(crate) struct FirestoreCollectionClient(Arc<(FirestoreOptions, OnceCell<FirestoreConnection>)>);

struct FirestoreConnection {
    channel: Channel,
    /// An emulator needs none.
    credentials: Option<AccessTokenCredentials>,
}

impl FirestoreCollectionClient {
    pub(crate) fn new(options: &FirestoreOptions) -> Self {
        Self(Arc::new((options.clone(), OnceCell::new())))
    }

    pub(crate) fn options(&self) -> &FirestoreOptions {
        &self.0.0
    }

    pub(crate) fn database(&self) -> String {
        format!(
            "projects/{}/databases/{}",
            self.options().project,
            self.options().database
        )
    }

    /// Returns the parent of all collections.
    pub(crate) fn root(&self) -> String {
        self.database() + "/documents"
    }

    /// Returns the name of a document of the collection.
    pub(crate) fn name(&self, id: &str) -> String {
        format!("{}/{}/{id}", self.root(), self.options().collection)
    }

    /// Returns the name of one of driftless' own documents.
    pub(crate) fn record(&self, id: &str) -> String {
        format!(
            "{}/{}{RECORDS}/{}.{id}",
            self.root(),
            self.options().collection,
            self.options().contents().name()
        )
    }

    /// Returns the name of a document that nobody writes.
    pub(crate) fn absent(&self) -> String {
        self.record("absent")
    }

    /// Returns a time of the service that is later than every commit so far. Costs one read.
    pub(crate) async fn now(&self) -> Result<UnixMicros> {
        self.get(vec![self.absent()], None)
            .await?
            .1
            .ok_or_else(|| self.incomplete())
    }

    /// Reads those of the `documents` that exist, now or `at` a time of the last hour. Also returns the read's time.
    pub(crate) async fn get(
        &self,
        documents: Vec<String>,
        at: Option<UnixMicros>,
    ) -> Result<(Vec<Document>, Option<UnixMicros>)> {
        let mut found = Vec::new();
        let mut read_time = None;
        let count = documents.len();
        if count == 0 {
            return Ok((found, read_time));
        }
        let consistency_selector = at
            .map(timestamp)
            .map(api::batch_get_documents_request::ConsistencySelector::ReadTime);
        let request = api::BatchGetDocumentsRequest {
            database: self.database(),
            documents,
            mask: None,
            consistency_selector,
        };
        let asked = std::time::Instant::now();
        let mut answers = self
            .call(READ, request, |mut api, request| async move {
                api.batch_get_documents(request).await
            })
            .await?;
        let mut answered = 0;
        while let Some(answer) = self.answer(READ, answers.message()).await? {
            read_time = read_time.max(answer.read_time.map(micros));
            answered += usize::from(answer.result.is_some());
            if let Some(api::batch_get_documents_response::Result::Found(document)) = answer.result
            {
                found.push(document);
            }
        }
        if let (None, Some(now)) = (at, read_time) {
            note_server_clock(&self.database(), now, asked);
        }
        if answered == count {
            Ok((found, read_time))
        } else {
            Err(self.incomplete())
        }
    }

    pub(crate) async fn get_one(&self, name: String) -> Result<Option<Document>> {
        Ok(self.get(vec![name], None).await?.0.pop())
    }

    pub(crate) async fn query(
        &self,
        query: FirestoreQuery,
        at: Option<UnixMicros>,
    ) -> Result<QueryDocumentStream> {
        let request = api::RunQueryRequest {
            parent: self.root(),
            query_type: Some(api::run_query_request::QueryType::StructuredQuery(query.0)),
            consistency_selector: at
                .map(timestamp)
                .map(api::run_query_request::ConsistencySelector::ReadTime),
            explain_options: None,
        };
        let answers = self
            .call(READ, request, |mut api, request| async move {
                api.run_query(request).await
            })
            .await?;
        Ok(QueryDocumentStream {
            client: self.clone(),
            answers,
            read_time: None,
        })
    }

    /// Counts documents. Costs one read for each thousand.
    pub(crate) async fn count(&self, query: FirestoreQuery, at: Option<UnixMicros>) -> Result<i64> {
        use api::run_aggregation_query_request::{ConsistencySelector, QueryType};
        let operator = Some(aggregation::Operator::Count(aggregation::Count::default()));
        let request = api::RunAggregationQueryRequest {
            parent: self.root(),
            query_type: Some(QueryType::StructuredAggregationQuery(
                api::StructuredAggregationQuery {
                    aggregations: vec![Aggregation {
                        alias: "count".into(),
                        operator,
                    }],
                    query_type: Some(
                        api::structured_aggregation_query::QueryType::StructuredQuery(query.0),
                    ),
                },
            )),
            consistency_selector: at.map(timestamp).map(ConsistencySelector::ReadTime),
            explain_options: None,
        };
        let mut answers = self
            .call(READ, request, |mut api, request| async move {
                api.run_aggregation_query(request).await
            })
            .await?;
        while let Some(answer) = self.answer(READ, answers.message()).await? {
            if let Some(count) = answer.result.and_then(|result| {
                FirestoreDocumentFields(result.aggregate_fields).integer("count")
            }) {
                return Ok(count);
            }
        }
        Err(self.incomplete())
    }

    /// Applies all `writes` or none, and does not retry. Returns `None` if a precondition did not hold.
    pub(crate) async fn commit(&self, writes: Vec<Write>) -> Result<Option<Vec<api::WriteResult>>> {
        let request = api::CommitRequest {
            database: self.database(),
            writes,
            transaction: Vec::new(),
        };
        self.call("write documents", request, |mut api, request| async move {
            match api.commit(request).await {
                Err(status)
                    if matches!(
                        status.code(),
                        Code::FailedPrecondition | Code::AlreadyExists | Code::NotFound
                    ) =>
                {
                    Ok(Response::new(None))
                }
                answer => Ok(answer?.map(|answer| Some(answer.write_results))),
            }
        })
        .await
    }

    pub(crate) async fn listen(
        &self,
        requests: impl Stream<Item = api::ListenRequest> + Send + 'static,
    ) -> Result<Streaming<api::ListenResponse>> {
        self.call(
            "listen to documents",
            requests,
            |mut api, request| async move { api.listen(request).await },
        )
        .await
    }

    async fn call<M, T, F>(
        &self,
        attempt: &str,
        message: M,
        send: impl FnOnce(FirestoreClient<Channel>, Request<M>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let failed = |error: Error| error.during(format!("log in to {}", self.options().place()));
        let connection = self
            .0
            .1
            .get_or_try_init(|| async { FirestoreConnection::new(self.options()) })
            .await
            .map_err(failed)?;
        let token = connection
            .token(self.options().timing.limits.request)
            .await
            .map_err(failed)?;
        let mut request = Request::new(message);
        let database = self.database();
        let route = url::form_urlencoded::Serializer::new(String::new())
            .append_pair("database", &database)
            .finish();
        for (name, value) in [
            ("authorization", format!("Bearer {token}")),
            ("google-cloud-resource-prefix", database),
            ("x-goog-request-params", route),
        ] {
            let unfit = |_| {
                failed(Error::config(format!(
                    "the header `{name}` would not be ASCII"
                )))
            };
            let mut value: tonic::metadata::AsciiMetadataValue = value.parse().map_err(unfit)?;
            value.set_sensitive(name == "authorization");
            request.metadata_mut().insert(name, value);
        }
        let sent = Box::pin(send(
            FirestoreClient::new(connection.channel.clone()),
            request,
        ));
        Ok(self.answer(attempt, sent).await?.into_inner())
    }

    async fn answer<T>(
        &self,
        attempt: &str,
        answer: impl Future<Output = Result<T, Status>>,
    ) -> Result<T> {
        let answer = tokio::time::timeout(self.options().timing.limits.request, answer).await;
        answer
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("")))
            .map_err(|status| self.translate_error(attempt, &status))
    }

    pub(crate) fn translate_error(&self, attempt: &str, status: &Status) -> Error {
        let FirestoreOptions {
            project, database, ..
        } = self.options();
        let error = match (std::error::Error::source(status), status.code()) {
            (Some(transport), _) => Error::transient(root_cause(transport)),
            (_, Code::DeadlineExceeded) => Error::transient("it does not answer"),
            (_, Code::ResourceExhausted) => Error::new(
                ErrorKind::Throttled(Duration::from_secs(1)),
                "a quota is used up",
            ),
            (_, Code::Unauthenticated) => {
                Error::refused("it does not accept the credentials; check `credentials_path`")
            }
            (_, Code::PermissionDenied) => Error::refused(format!(
                "permission denied; run `gcloud projects add-iam-policy-binding {project} --member=serviceAccount:ACCOUNT \
                 --role=roles/datastore.user`; to read a source, roles/datastore.viewer is enough"
            )),
            (_, Code::NotFound) => Error::refused(format!(
                "the database does not exist; check `project_id` and `database_id`, or run `gcloud firestore databases \
                 create --project={project} --database='{database}' --location=REGION`"
            )),
            (_, Code::FailedPrecondition) => Error::refused(
                "it cannot serve the request; the database must be in Native mode, and index `key` and `createdAt`",
            ),
            (_, Code::InvalidArgument | Code::OutOfRange) => {
                Error::rejected("it calls the request invalid")
            }
            (_, code) => Error::transient(format!("it answers {code:?}")),
        };
        error.during(format!("{attempt} of {}", self.options().place()))
    }

    pub(crate) fn incomplete(&self) -> Error {
        Error::transient(format!(
            "cannot use an answer of {}: it is incomplete",
            self.options().place()
        ))
    }
}

impl FirestoreConnection {
    fn new(options: &FirestoreOptions) -> Result<Self> {
        let (endpoint, credentials) = match &options.endpoint {
            Some(emulator) => (Endpoint::from_shared(format!("http://{emulator}")), None),
            None => (
                Endpoint::from_static(SERVICE)
                    .tls_config(ClientTlsConfig::new().with_native_roots()),
                Some(find_credentials(options.credentials.as_deref())?),
            ),
        };
        // Google closes a connection that pings more often.
        let channel = endpoint
            .map_err(|error| Error::config(root_cause(&error)))?
            .connect_timeout(options.timing.limits.connect)
            .http2_keep_alive_interval(Duration::from_secs(30))
            .initial_connection_window_size(WINDOW)
            .connect_lazy();
        Ok(Self {
            channel,
            credentials,
        })
    }

    async fn token(&self, limit: Duration) -> Result<String> {
        const ADVICE: &str = "set `credentials_path` or GOOGLE_APPLICATION_CREDENTIALS, or run with a service account";
        let Some(credentials) = &self.credentials else {
            return Ok("owner".to_owned());
        };
        match tokio::time::timeout(limit, credentials.access_token()).await {
            Ok(Ok(token)) => Ok(token.token),
            Ok(Err(error)) if !error.is_transient() => {
                Err(Error::refused("the credentials give no token").with(ADVICE))
            }
            _ => Err(Error::transient("no token has arrived").with(ADVICE)),
        }
    }
}

/// Reads the `file`, or else finds Application Default Credentials: <https://google.aip.dev/auth/4110>
fn find_credentials(file: Option<&Path>) -> Result<AccessTokenCredentials> {
    let Some(file) = file else {
        let found = credentials::Builder::default().build_access_token_credentials();
        return found.map_err(|_| {
            Error::config(
                "the file in GOOGLE_APPLICATION_CREDENTIALS, or that of gcloud, has no credentials",
            )
        });
    };
    let wrong = |what: &dyn std::fmt::Display| {
        Error::config(format!("`credentials_path` is {}: {what}", file.display()))
    };
    let unusable = || wrong(&"it has no credentials of Google Cloud");
    let json: serde_json::Value =
        serde_json::from_slice(&std::fs::read(file).map_err(|error| wrong(&error))?)
            .map_err(|_| unusable())?;
    let built = match json["type"].as_str() {
        Some("service_account") => {
            credentials::service_account::Builder::new(json).build_access_token_credentials()
        }
        Some("external_account") => {
            credentials::external_account::Builder::new(json).build_access_token_credentials()
        }
        Some("authorized_user") => {
            credentials::user_account::Builder::new(json).build_access_token_credentials()
        }
        Some("impersonated_service_account") => {
            credentials::impersonated::Builder::new(json).build_access_token_credentials()
        }
        _ => return Err(unusable()),
    };
    built.map_err(|_| unusable())
}

/// The answer to a query, as it arrives.
pub(crate) struct QueryDocumentStream {
    client: FirestoreCollectionClient,
    answers: Streaming<api::RunQueryResponse>,
    /// When the last document was read.
    pub(crate) read_time: Option<UnixMicros>,
}

impl QueryDocumentStream {
    pub(crate) async fn next(&mut self) -> Result<Option<Document>> {
        while let Some(answer) = self.client.answer(READ, self.answers.message()).await? {
            self.read_time = answer.read_time.map(micros);
            if answer.document.is_some() {
                return Ok(answer.document);
            }
        }
        Ok(None)
    }
}

/// Creates or replaces a document.
pub(crate) fn put(name: String, fields: FirestoreDocumentFields) -> Write {
    let document = Document {
        name,
        fields: fields.0,
        ..Document::default()
    };
    Write {
        operation: Some(api::write::Operation::Update(document)),
        ..Write::default()
    }
}

/// Sets these fields of a document, and keeps its others.
pub(crate) fn patch(name: String, fields: FirestoreDocumentFields) -> Write {
    let update_mask = Some(api::DocumentMask {
        field_paths: fields.0.keys().cloned().collect(),
    });
    Write {
        update_mask,
        ..put(name, fields)
    }
}

pub(crate) fn delete(name: String) -> Write {
    Write {
        operation: Some(api::write::Operation::Delete(name)),
        ..Write::default()
    }
}

/// Requires that the document still has the update time `seen`. For `None`, it must not exist.
pub(crate) fn if_unchanged(write: Write, seen: Option<Timestamp>) -> Write {
    let condition_type = Some(seen.map_or(ConditionType::Exists(false), ConditionType::UpdateTime));
    Write {
        current_document: Some(api::Precondition { condition_type }),
        ..write
    }
}
