//! The objects in a bucket of S3 or GCS, or in a container of Azure, through the crate `object_store`.
//!
//! `signed_requests.rs` sends what that crate lacks: `bucket_listing.rs`, `object_attributes.rs` and `s3.rs` use it.
//! `errors.rs` translates errors, and `iam_policy.rs` writes AWS policies.

mod bucket_listing;
mod bucket_protection;
mod errors;
mod http_clients;
pub mod iam_policy;
mod object_attributes;
mod s3;
mod signed_requests;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use driftless_core::backoff::RetryBackoff;
use driftless_core::error::{Error, Result};
use driftless_core::model::CheckFinding;
use driftless_core::source::BoxedFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use hyper::Method;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{HttpConnector as _, ReqwestConnector};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::{
    ClientOptions, HeaderMap, ObjectStore, ObjectStoreExt as _, PutMode, PutMultipartOptions,
    PutOptions, RetryConfig, UpdateVersion,
};
use tokio::sync::OnceCell;

use self::bucket_listing::BucketListingRequest;
use self::errors::{NO_BUCKET, is_interrupted, is_unmet_condition, translated};
use self::iam_policy::BucketPrincipal;
use self::signed_requests::{BucketHttpClient, BucketRequest, CloudRequestSigner};
use crate::config_keys::{ObjectEndpointSettings, ObjectLocation};
use crate::object_layout::{ObjectLayout, from_azure, in_azure};
use crate::object_storage::{
    BucketProtection, ListedObject, ObjectAttributes, ObjectStorage, ResumableMultipartUpload, find,
};

/// LIMIT: how long a request may take. To transfer a part of 8 MiB in this time, the network must carry 70 KiB a
/// second.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Everything that driftless needs of a client of `object_store`.
trait ObjectStoreClient: ObjectStore + MultipartStore {}

impl<T: ObjectStore + MultipartStore> ObjectStoreClient for T {}

/// The clients of one bucket.
struct BucketClients {
    client: Arc<dyn ObjectStoreClient>,
    requests: Arc<BucketHttpClient>,
    s3: Option<s3::S3SpecificClient>,
}

/// One side of a pipeline that is a bucket.
pub struct BucketStore {
    settings: ObjectEndpointSettings,
    clients: OnceCell<BucketClients>,
}

fn options() -> ClientOptions {
    // Allow plain HTTP: the settings accept it only for loopback addresses, or with `insecure=true`.
    ClientOptions::new()
        .with_timeout(REQUEST_TIMEOUT)
        .with_allow_http(true)
}

/// LIMIT: how often a request is retried. All retries together take some seconds. After the last one, the pass fails
/// and the status shows the error.
fn retries() -> RetryConfig {
    RetryConfig {
        max_retries: 4,
        retry_timeout: Duration::from_secs(20),
        ..RetryConfig::default()
    }
}

/// The same limits, for the retries that `object_store` does not make.
fn backoff() -> RetryBackoff {
    let retries = retries();
    RetryBackoff::new(Duration::from_millis(100), retries.retry_timeout)
        .tries(retries.max_retries as u32 + 1)
        .within(retries.retry_timeout)
}

impl BucketStore {
    /// Returns the bucket that `settings` name. Connects to nothing yet.
    pub fn new(settings: &ObjectEndpointSettings) -> Self {
        Self {
            settings: settings.clone(),
            clients: OnceCell::new(),
        }
    }

    async fn clients(&self) -> Result<&BucketClients> {
        // Boxed, because the future that finds credentials is large.
        self.clients
            .get_or_try_init(|| Box::pin(self.connect()))
            .await
    }

    async fn connect(&self) -> Result<BucketClients> {
        // Drop the library's error, because it may quote a file with a private key.
        let unusable = |_| {
            Error::config(format!(
                "cannot open {}: its credentials are unreadable; check them",
                self.settings
            ))
        };
        let (client, cloud, url): (Arc<dyn ObjectStoreClient>, _, _) = match &self.settings.location
        {
            ObjectLocation::S3(bucket) => {
                return s3::connect(bucket, self.settings.timing.periods.fresh_login).await;
            }
            ObjectLocation::Gcs {
                bucket,
                credentials,
                endpoint,
            } => {
                let mut builder = GoogleCloudStorageBuilder::from_env().with_bucket_name(bucket);
                if let Some(file) = credentials {
                    builder = builder.with_service_account_path(file);
                }
                if let Some(endpoint) = endpoint {
                    builder = builder
                        .with_base_url(endpoint)
                        .with_skip_signature(true)
                        .with_bearer_token("");
                }
                let client = builder
                    .with_client_options(options())
                    .with_retry(retries())
                    .build()
                    .map_err(unusable)?;
                let cloud = CloudRequestSigner::Gcs(
                    endpoint.is_none().then(|| Arc::clone(client.credentials())),
                );
                (
                    Arc::new(client),
                    cloud,
                    format!(
                        "{}/{bucket}",
                        endpoint
                            .as_deref()
                            .unwrap_or("https://storage.googleapis.com")
                    ),
                )
            }
            ObjectLocation::Azure {
                account,
                endpoint,
                container,
            } => {
                let builder = MicrosoftAzureBuilder::from_env()
                    .with_account(account)
                    .with_endpoint(endpoint.clone());
                let builder = builder
                    .with_container_name(container)
                    .with_client_options(options());
                let client = builder.with_retry(retries()).build().map_err(unusable)?;
                let cloud = CloudRequestSigner::Azure {
                    credentials: Arc::clone(client.credentials()),
                    account: account.clone(),
                };
                (Arc::new(client), cloud, format!("{endpoint}/{container}"))
            }
            ObjectLocation::Folder(_) => {
                return Err(Error::bug("cannot open a bucket: the location is a folder"));
            }
        };
        let http = ReqwestConnector::default()
            .connect(&options())
            .map_err(unusable)?;
        Ok(BucketClients {
            client,
            requests: Arc::new(BucketHttpClient::new(cloud, url, http)),
            s3: None,
        })
    }

    fn has_azure_names(&self) -> bool {
        self.is_azure() && self.settings.layout == ObjectLayout::Recordings
    }

    fn is_azure(&self) -> bool {
        matches!(self.settings.location, ObjectLocation::Azure { .. })
    }

    /// Returns the key that an object has in the bucket.
    fn key(&self, name: &str) -> String {
        format!(
            "{}{}",
            self.settings.prefix,
            if self.has_azure_names() {
                in_azure(name)
            } else {
                name
            }
        )
    }

    /// Sends a request about the object `name`. `verb` names the action in error messages.
    async fn send<'a, T, F>(
        &'a self,
        verb: &str,
        name: &str,
        request: impl FnOnce(&'a BucketClients, Path) -> F,
    ) -> Result<T>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let attempt = || format!("{verb} {}/{name}", self.settings);
        let path =
            Path::parse(self.key(name)).map_err(|error| translated(&attempt(), &error.into()))?;
        request(self.clients().await?, path)
            .await
            .map_err(|error| translated(&attempt(), &error))
    }

    /// Writes an object in one request, if the condition of `mode` holds or the object already has these bytes.
    ///
    /// `object_store` repeats a conditional request after an orderly close, but not after a reset. Either way the first
    /// request may have arrived, and then the second one fails its condition.
    async fn put(
        &self,
        clients: &BucketClients,
        path: Path,
        name: &str,
        bytes: Bytes,
        attributes: &ObjectAttributes,
        mode: PutMode,
    ) -> object_store::Result<()> {
        let (attributes, tags) = clients.requests.cloud.encode(attributes);
        let options = PutOptions {
            mode,
            tags,
            attributes,
            ..PutOptions::default()
        };

        let request = || {
            let payload = bytes.clone().into();
            clients.client.put_opts(&path, payload, options.clone())
        };
        let answer = backoff()
            .retry(request, |answer| answer.as_ref().is_err_and(is_interrupted))
            .await;

        match answer {
            Err(error) if is_unmet_condition(&error) => match self.holds(name, bytes).await {
                Ok(true) => Ok(()),
                // An object that cannot be read is not known to be ours.
                Ok(false) | Err(_) => Err(error),
            },
            answer => answer.map(drop),
        }
    }

    /// Returns whether the object `name` has exactly these bytes.
    async fn holds(&self, name: &str, bytes: Bytes) -> Result<bool> {
        let size = bytes.len() as u64;
        let sent = digest(&SHA256, &bytes);
        // The caller has reserved memory for one copy.
        drop(bytes);

        let Some(object) = find(self, name).await?.filter(|one| one.size == size) else {
            return Ok(false);
        };
        let stored = digest(&SHA256, &self.read(&object, 0..size).await?);
        Ok(stored.as_ref() == sent.as_ref())
    }

    /// Reads a range of an object. Only that of an empty object may be empty.
    async fn get(&self, object: &ListedObject, range: Range<u64>) -> Result<(HeaderMap, Bytes)> {
        let attempt = format!("read {}/{}", self.settings, object.name);
        let key = self.key(&object.name);
        let headers = [
            (
                "if-match",
                Some(object.tag.clone()).filter(|tag| !tag.is_empty()),
            ),
            (
                "range",
                (!range.is_empty()).then(|| format!("bytes={}-{}", range.start, range.end - 1)),
            ),
            // Otherwise GCS unpacks an object that was stored with this encoding.
            (
                "accept-encoding",
                matches!(self.settings.location, ObjectLocation::Gcs { .. }).then(|| "gzip".into()),
            ),
        ];
        let headers = headers
            .into_iter()
            .filter_map(|(name, value)| Some((name.to_owned(), value?)))
            .collect();
        let request = BucketRequest {
            key: &key,
            query: &[("versionId", object.version.as_deref())],
            headers,
            ..BucketRequest::default()
        };
        let (headers, bytes) = self
            .clients()
            .await?
            .requests
            .send(&attempt, request)
            .await?;
        if bytes.len() as u64 != range.end - range.start {
            return Err(Error::transient(format!(
                "cannot {attempt}: the response has the wrong length"
            )));
        }
        Ok((headers, bytes))
    }

    /// Tries the reads of `user` at AWS, and names the rest of its rights. The caller has tried to list and to write.
    async fn try_rights(&self, user: BucketPrincipal, exists: bool) -> Result<Vec<CheckFinding>> {
        let Some(s3) = self.clients().await?.s3.as_ref().filter(|s3| s3.is_aws) else {
            return Ok(Vec::new());
        };

        let mut found = Vec::new();
        let mut tried = Vec::new();
        if exists {
            tried.extend(["ListBucketVersions", "PutObject"]);
            if user != BucketPrincipal::Shipper {
                found.extend(s3.protections().await?.1.iter().map(CheckFinding::of_error));
                tried.extend(iam_policy::READ_SETTINGS);
            }
            if let Some(object) = self
                .list("", "")
                .try_next()
                .await?
                .filter(|one| one.obstacle.is_none())
            {
                self.get(&object, 0..object.size.min(1)).await?;
                tried.push(if object.version.is_some() {
                    "GetObjectVersion"
                } else {
                    "GetObject"
                });
            }
        }

        let mut untried = iam_policy::actions(&self.settings, user);
        untried.retain(|action| {
            action
                .strip_prefix("s3:")
                .is_some_and(|name| !tried.contains(&name))
                || action.starts_with("kms:")
        });
        found.push(CheckFinding::info(format!(
            "rights not tried: {}",
            untried.join(", ")
        )));
        Ok(found)
    }

    /// Completes an upload in Azure. `object_store` would send neither the attributes nor a condition.
    async fn put_block_list(
        &self,
        upload: &ResumableMultipartUpload,
        blocks: Vec<String>,
    ) -> Result<bool> {
        let requests = &self.clients().await?.requests;
        let key = &self.key(&upload.name);
        let blocks = blocks
            .iter()
            .map(|id| format!("<Latest>{}</Latest>", BASE64_STANDARD.encode(id)));
        let body = &format!(
            r#"<?xml version="1.0" encoding="utf-8"?><BlockList>{}</BlockList>"#,
            String::from_iter(blocks)
        );
        let mut headers = requests.cloud.blob_headers(&upload.attributes);
        headers.push(("if-none-match".into(), "*".into()));
        let request = BucketRequest {
            method: Method::PUT,
            key,
            query: &[("comp", Some("blocklist"))],
            headers,
            body,
        };
        match requests
            .send(
                &format!("create {}/{}", self.settings, upload.name),
                request,
            )
            .await
        {
            Err(error) if matches!(error.code(), Some("BlobAlreadyExists" | "ConditionNotMet")) => {
                Ok(false)
            }
            answer => answer.map(|_| true),
        }
    }
}

/// Returns true if the request created the object, and false if the object already existed.
fn is_created<T>(answer: object_store::Result<T>) -> object_store::Result<bool> {
    match answer {
        Err(error) if is_unmet_condition(&error) => Ok(false),
        answer => answer.map(|_| true),
    }
}

impl ObjectStorage for BucketStore {
    fn list<'a>(&'a self, prefix: &'a str, after: &'a str) -> BoxStream<'a, Result<ListedObject>> {
        // List the whole group of `after` again: the other side may order the objects of that group differently.
        let after = self.settings.layout.group(after).trim_end_matches('.');
        let from = after
            .char_indices()
            .last()
            .map(|(last, _)| self.key(&after[..last]));
        let named = move |object: ListedObject| {
            // Consoles show such an object as an empty folder.
            let is_marker = object.size == 0 && object.name.ends_with('/');
            let name = object
                .name
                .strip_prefix(&self.settings.prefix)
                .filter(|name| !is_marker && self.settings.layout.has(name));
            let name = name.map(|name| {
                if self.has_azure_names() {
                    from_azure(name)
                } else {
                    name.to_owned()
                }
            });
            std::future::ready(Ok(name
                .filter(|name| **name >= *after)
                .map(|name| ListedObject { name, ..object })))
        };
        let attempt = format!("list {}", self.settings);
        let layout = self.settings.layout;
        let listing = BucketListingRequest {
            attempt,
            layout,
            prefix: self.key(prefix),
            after: from.unwrap_or_default(),
        };
        let keys = async { Result::Ok(listing.of(&self.clients().await?.requests)) };
        stream::once(keys)
            .try_flatten()
            .try_filter_map(named)
            .boxed()
    }

    fn read<'a>(&'a self, object: &'a ListedObject, range: Range<u64>) -> BoxedFuture<'a, Bytes> {
        Box::pin(async {
            Ok(if range.is_empty() {
                Bytes::new()
            } else {
                self.get(object, range).await?.1
            })
        })
    }

    fn open<'a>(
        &'a self,
        object: &'a ListedObject,
        length: u64,
    ) -> BoxedFuture<'a, (Bytes, ObjectAttributes)> {
        Box::pin(async move {
            let (headers, bytes) = self.get(object, 0..length).await?;
            let requests = &self.clients().await?.requests;
            let attempt = format!("read the tags of {}/{}", self.settings, object.name);
            let key = self.key(&object.name);
            Ok((
                bytes,
                requests
                    .attributes(&attempt, &key, object.version.as_deref(), &headers)
                    .await?,
            ))
        })
    }

    fn create<'a>(
        &'a self,
        name: &'a str,
        bytes: Bytes,
        attributes: &'a ObjectAttributes,
    ) -> BoxedFuture<'a, bool> {
        Box::pin(self.send("create", name, move |clients, path| async move {
            is_created(
                self.put(clients, path, name, bytes, attributes, PutMode::Create)
                    .await,
            )
        }))
    }

    fn is_mutable(&self, name: &str) -> bool {
        self.settings.layout.is_summary(name)
    }

    fn replace<'a>(
        &'a self,
        old: &'a ListedObject,
        bytes: Bytes,
        attributes: &'a ObjectAttributes,
    ) -> BoxedFuture<'a, ()> {
        let mode = match self.settings.location {
            // GCS compares no ETag in a write.
            ObjectLocation::Gcs { .. } => PutMode::Overwrite,
            _ => PutMode::Update(UpdateVersion {
                e_tag: Some(old.tag.clone()),
                version: None,
            }),
        };
        Box::pin(self.send("replace", &old.name, move |clients, path| {
            self.put(clients, path, &old.name, bytes, attributes, mode)
        }))
    }

    fn begin<'a>(
        &'a self,
        name: &'a str,
        attributes: &'a ObjectAttributes,
    ) -> BoxedFuture<'a, String> {
        Box::pin(self.send("create", name, move |clients, path| async move {
            let (attributes, tags) = if self.is_azure() {
                Default::default()
            } else {
                clients.requests.cloud.encode(attributes)
            };
            let options = PutMultipartOptions {
                tags,
                attributes,
                ..PutMultipartOptions::default()
            };
            clients.client.create_multipart_opts(&path, options).await
        }))
    }

    fn put_part<'a>(
        &'a self,
        upload: &'a ResumableMultipartUpload,
        index: usize,
        _: u64,
        bytes: Bytes,
    ) -> BoxedFuture<'a, String> {
        Box::pin(self.send(
            "write a part of",
            &upload.name,
            move |clients, path| async move {
                Ok(clients
                    .client
                    .put_part(&path, &upload.id, index, bytes.into())
                    .await?
                    .content_id)
            },
        ))
    }

    fn complete<'a>(
        &'a self,
        upload: &'a ResumableMultipartUpload,
        parts: Vec<String>,
    ) -> BoxedFuture<'a, bool> {
        if self.is_azure() {
            return Box::pin(self.put_block_list(upload, parts));
        }
        let parts = parts
            .into_iter()
            .map(|content_id| PartId { content_id })
            .collect();
        Box::pin(
            self.send("create", &upload.name, move |clients, path| async move {
                if let Some(s3) = &clients.s3 {
                    return is_created(
                        s3.create_only
                            .complete_multipart(&path, &upload.id, parts)
                            .await,
                    );
                }
                // For GCS this request cannot be conditional, so first check that the object is absent.
                match clients.client.head(&path).await {
                    Err(object_store::Error::NotFound { .. }) => {}
                    found => return found.map(|_| false),
                }
                clients
                    .client
                    .complete_multipart(&path, &upload.id, parts)
                    .await
                    .map(|_| true)
            }),
        )
    }

    fn abort<'a>(&'a self, upload: &'a ResumableMultipartUpload) -> BoxedFuture<'a, ()> {
        Box::pin(
            self.send(
                "remove the parts of",
                &upload.name,
                move |clients, path| async move {
                    clients.client.abort_multipart(&path, &upload.id).await
                },
            ),
        )
    }

    /// True only for S3, which compares each request's bytes with the SHA-256 in the request's signature.
    fn verifies_uploads(&self) -> bool {
        matches!(self.settings.location, ObjectLocation::S3(_))
    }

    fn remove<'a>(&'a self, object: &'a ListedObject) -> BoxedFuture<'a, ()> {
        Box::pin(async move {
            let Some(version) = &object.version else {
                return self
                    .send("remove", &object.name, |clients, path| async move {
                        clients.client.delete(&path).await
                    })
                    .await;
            };

            let attempt = format!("remove {}/{}", self.settings, object.name);
            let request = BucketRequest {
                method: Method::DELETE,
                key: &self.key(&object.name),
                query: &[("versionId", Some(version))],
                ..BucketRequest::default()
            };
            self.clients()
                .await?
                .requests
                .send(&attempt, request)
                .await
                .map(drop)
        })
    }

    fn exists(&self) -> BoxedFuture<'_, bool> {
        Box::pin(async {
            // No object has this prefix, so the answer is short.
            match self
                .list(crate::object_layout::UNFINISHED, "")
                .try_next()
                .await
            {
                Err(error) if error.code() == Some(NO_BUCKET) => Ok(false),
                listed => listed.map(|_| true),
            }
        })
    }

    fn make(&self) -> BoxedFuture<'_, ()> {
        Box::pin(async {
            let name = self.settings.to_string();
            match (self.exists().await?, &self.clients().await?.s3) {
                (true, _) => Ok(()),
                (false, Some(s3)) => s3.create_bucket(&name).await,
                (false, None) => Err(Error::refused(format!(
                    "cannot open {name}: it does not exist; create it"
                ))),
            }
        })
    }

    fn findings(&self) -> BoxedFuture<'_, Vec<CheckFinding>> {
        Box::pin(async {
            let name = self.settings.to_string();
            let exists = self.exists().await?;
            let s3 = &self.clients().await?.s3;
            if let Some(s3) = s3
                && let Some(error) = s3.try_write(&name, &self.settings.prefix).await
            {
                return Ok(vec![error]);
            }
            let mut found = match (exists, s3) {
                (false, Some(_)) => vec![CheckFinding::note(format!(
                    "`run` creates the bucket of {name}, with versioning"
                ))],
                (false, None) => vec![CheckFinding::error(
                    format!("{name} does not exist"),
                    "create it",
                )],
                (true, Some(s3)) if self.settings.layout == ObjectLayout::Recordings => {
                    Vec::from_iter(s3.unversioned().await)
                }
                (true, Some(s3))
                    if self.settings.layout == ObjectLayout::Backup
                        && let ObjectLocation::S3(bucket) = &self.settings.location =>
                {
                    Vec::from_iter(s3.unlocked(bucket).await)
                }
                (true, _) => Vec::new(),
            };
            let user = if self.settings.layout == ObjectLayout::Backup {
                BucketPrincipal::Shipper
            } else {
                BucketPrincipal::Writer
            };
            found.extend(self.try_rights(user, exists).await?);
            Ok(found)
        })
    }

    fn source_findings(&self) -> BoxedFuture<'_, Vec<CheckFinding>> {
        Box::pin(self.try_rights(BucketPrincipal::Reader, true))
    }

    fn protections(&self) -> BoxedFuture<'_, BTreeSet<BucketProtection>> {
        Box::pin(async {
            match &self.clients().await?.s3 {
                Some(s3) => Ok(s3.protections().await?.0),
                None => Ok(BTreeSet::new()),
            }
        })
    }

    fn lacking<'a>(&'a self, source: &'a dyn ObjectStorage) -> BoxedFuture<'a, Vec<CheckFinding>> {
        Box::pin(async {
            let Some(s3) = &self.clients().await?.s3 else {
                return Ok(Vec::new());
            };
            if !self.exists().await? || s3.is_empty().await? {
                return Ok(Vec::new());
            }
            let lacking = s3.lacking(source.protections().await?).await?;
            Ok(lacking.iter().map(|one| s3.warning(one)).collect())
        })
    }

    fn protect_like<'a>(&'a self, source: &'a dyn ObjectStorage) -> BoxedFuture<'a, ()> {
        Box::pin(async {
            let Some(s3) = &self.clients().await?.s3 else {
                return Ok(());
            };
            if !s3.is_empty().await? {
                return Ok(());
            }

            let mut wanted = source.protections().await?;
            wanted.insert(BucketProtection::Versioning);
            for protection in s3.lacking(wanted).await? {
                match s3.protect(&protection).await {
                    Err(error) if !s3.is_aws && error.code().is_some() => {
                        tracing::warn!(%error, "the store lacks a protection of the source")
                    }
                    protected => protected?,
                }
            }
            Ok(())
        })
    }
}
