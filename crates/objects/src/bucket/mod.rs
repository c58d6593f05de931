//! The objects in a bucket of S3 or GCS, or in a container of Azure, through the crate `object_store`.
//!
//! `s3.rs` adds the requests that the crate lacks. `fault.rs` translates errors, and `iam.rs` writes AWS policies.

mod fault;
pub mod iam;
mod s3;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use driftless_core::error::{Error, Result};
use driftless_core::model::Finding;
use driftless_core::source::Fut;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::{ClientOptions, GetOptions, ObjectStore, ObjectStoreExt as _, PutMode, RetryConfig};
use tokio::sync::OnceCell;

use self::fault::{NO_BUCKET, translated};
use crate::layout::{Layout, from_azure, in_azure};
use crate::settings::{Location, Settings};
use crate::store::{Object, Objects, Upload};

/// LIMIT: how long a request may take. To transfer a part of 8 MiB in this time, the network must carry 70 KiB a
/// second.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Everything that driftless needs of a client of `object_store`.
trait Client: ObjectStore + MultipartStore + PaginatedListStore {}

impl<T: ObjectStore + MultipartStore + PaginatedListStore> Client for T {}

/// The clients of one bucket.
struct Clients {
    client: Arc<dyn Client>,
    /// The requests that only S3 has.
    s3: Option<s3::Requests>,
}

/// One side of a pipeline that is a bucket.
pub struct Bucket {
    settings: Settings,
    clients: OnceCell<Clients>,
}

fn options() -> ClientOptions {
    // Allow plain HTTP: the settings accept it only for loopback addresses, or with `insecure=true`.
    ClientOptions::new().with_timeout(REQUEST_TIMEOUT).with_allow_http(true)
}

/// LIMIT: how often a request is retried. All retries together take some seconds. After the last one, the pass fails
/// and the status shows the error.
fn retries() -> RetryConfig {
    RetryConfig { max_retries: 4, retry_timeout: Duration::from_secs(20), ..RetryConfig::default() }
}

impl Bucket {
    /// Returns the bucket that `settings` name. Connects to nothing yet.
    pub fn new(settings: &Settings) -> Self {
        Self { settings: settings.clone(), clients: OnceCell::new() }
    }

    async fn clients(&self) -> Result<&Clients> {
        // Boxed, because the future that finds credentials is large.
        self.clients.get_or_try_init(|| Box::pin(self.connect())).await
    }

    async fn connect(&self) -> Result<Clients> {
        // Drop the library's error, because it may quote a file with a private key.
        let unusable =
            |_| Error::config(format!("cannot open {}: its credentials are unreadable; check them", self.settings));
        let client: Arc<dyn Client> = match &self.settings.location {
            Location::S3(bucket) => return s3::connect(bucket).await,
            Location::Gcs { bucket, credentials, endpoint } => {
                let mut builder = GoogleCloudStorageBuilder::from_env().with_bucket_name(bucket);
                if let Some(file) = credentials {
                    builder = builder.with_service_account_path(file);
                }
                if let Some(endpoint) = endpoint {
                    builder = builder.with_base_url(endpoint).with_skip_signature(true).with_bearer_token("");
                }
                Arc::new(builder.with_client_options(options()).with_retry(retries()).build().map_err(unusable)?)
            }
            Location::Azure { account, endpoint, container } => {
                let builder = MicrosoftAzureBuilder::from_env().with_account(account).with_endpoint(endpoint.clone());
                let builder = builder.with_container_name(container).with_client_options(options());
                Arc::new(builder.with_retry(retries()).build().map_err(unusable)?)
            }
            Location::Folder(_) => return Err(Error::bug("cannot open a bucket: the location is a folder")),
        };
        Ok(Clients { client, s3: None })
    }

    fn has_azure_names(&self) -> bool {
        matches!(self.settings.location, Location::Azure { .. }) && self.settings.layout == Layout::Recordings
    }

    /// Returns the key that an object has in the bucket.
    fn key(&self, name: &str) -> String {
        format!("{}{}", self.settings.prefix, if self.has_azure_names() { in_azure(name) } else { name })
    }

    /// Sends a request about the object `name`. `verb` names the action in error messages.
    async fn send<'a, T, F>(&'a self, verb: &str, name: &str, request: impl FnOnce(&'a Clients, Path) -> F) -> Result<T>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let attempt = || format!("{verb} {}/{name}", self.settings);
        let path = Path::parse(self.key(name)).map_err(|error| translated(&attempt(), &error.into()))?;
        request(self.clients().await?, path).await.map_err(|error| translated(&attempt(), &error))
    }

    /// Lists the keys that begin with `prefix` and come after `after`. Each returned object has its full key as its
    /// name, including the prefix.
    async fn keys(&self, prefix: String, after: Option<String>) -> Result<BoxStream<'_, Result<Object>>> {
        let (clients, is_flat) = (self.clients().await?, self.settings.layout == Layout::Recordings);
        let attempt = format!("list {}", self.settings);
        if let Some(s3) = &clients.s3 {
            return Ok(s3.oldest_versions(attempt, prefix, after, is_flat));
        }
        let delimiter = is_flat.then_some("/".into());
        let first = PaginatedListOptions { offset: after, delimiter, ..PaginatedListOptions::default() };
        let next = move |options: Option<PaginatedListOptions>| {
            let (prefix, attempt) = (prefix.clone(), attempt.clone());
            async move {
                let Some(options) = options else { return Ok(None) };
                let page =
                    clients.client.list_paginated(Some(&*prefix).filter(|text| !text.is_empty()), options.clone());
                let page = page.await.map_err(|error| translated(&attempt, &error))?;
                let objects = page.result.objects.into_iter().map(|found| {
                    let (name, tag) = (found.location.to_string(), found.e_tag.unwrap_or_default());
                    Ok(Object { name, size: found.size, tag, ..Object::default() })
                });
                let more = page.page_token.map(|token| PaginatedListOptions { page_token: Some(token), ..options });
                Ok::<_, Error>(Some((stream::iter(objects), more)))
            }
        };
        Ok(stream::try_unfold(Some(first), next).try_flatten().boxed())
    }
}

/// Returns true if the request created the object, and false if the object already existed.
fn is_created<T>(answer: object_store::Result<T>) -> object_store::Result<bool> {
    match answer {
        Err(object_store::Error::AlreadyExists { .. } | object_store::Error::Precondition { .. }) => Ok(false),
        answer => answer.map(|_| true),
    }
}

impl Objects for Bucket {
    fn list<'a>(&'a self, prefix: &'a str, after: &'a str) -> BoxStream<'a, Result<Object>> {
        // List the whole group of `after` again: the other side may order the objects of that group differently.
        let after = self.settings.layout.group(after).trim_end_matches('.');
        let from = after.char_indices().last().map(|(last, _)| self.key(&after[..last]));
        let named = move |object: Object| {
            let name = object.name.strip_prefix(&self.settings.prefix).filter(|name| self.settings.layout.has(name));
            let name = name.map(|name| if self.has_azure_names() { from_azure(name) } else { name.to_owned() });
            std::future::ready(Ok(name.filter(|name| **name >= *after).map(|name| Object { name, ..object })))
        };
        stream::once(self.keys(self.key(prefix), from)).try_flatten().try_filter_map(named).boxed()
    }

    fn read<'a>(&'a self, object: &'a Object, range: Range<u64>) -> Fut<'a, Bytes> {
        Box::pin(async move {
            let length = range.end - range.start;
            if length == 0 {
                return Ok(Bytes::new());
            }
            let options = GetOptions {
                if_match: Some(object.tag.clone()).filter(|tag| !tag.is_empty()),
                version: object.version.clone(),
                range: Some(range.into()),
                ..GetOptions::default()
            };
            let get = |clients: &'a Clients, path| async move {
                clients.client.get_opts(&path, options).await?.bytes().await
            };
            let bytes = self.send("read", &object.name, get).await?;
            if bytes.len() as u64 != length {
                let (side, name) = (&self.settings, &object.name);
                return Err(Error::transient(format!("cannot read {side}/{name}: the response is truncated")));
            }
            Ok(bytes)
        })
    }

    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> Fut<'a, bool> {
        Box::pin(self.send("create", name, |clients, path| async move {
            is_created(clients.client.put_opts(&path, bytes.into(), PutMode::Create.into()).await)
        }))
    }

    fn begin<'a>(&'a self, name: &'a str) -> Fut<'a, String> {
        Box::pin(self.send("create", name, |clients, path| async move { clients.client.create_multipart(&path).await }))
    }

    fn put_part<'a>(&'a self, upload: &'a Upload, index: usize, _: u64, bytes: Bytes) -> Fut<'a, String> {
        Box::pin(self.send("write a part of", &upload.name, move |clients, path| async move {
            Ok(clients.client.put_part(&path, &upload.id, index, bytes.into()).await?.content_id)
        }))
    }

    fn complete<'a>(&'a self, upload: &'a Upload, parts: Vec<String>) -> Fut<'a, bool> {
        let parts = parts.into_iter().map(|content_id| PartId { content_id }).collect();
        Box::pin(self.send("create", &upload.name, move |clients, path| async move {
            if let Some(s3) = &clients.s3 {
                return is_created(s3.create_only.complete_multipart(&path, &upload.id, parts).await);
            }
            // For GCS and Azure this request cannot be conditional, so first check that the object is absent.
            match clients.client.head(&path).await {
                Err(object_store::Error::NotFound { .. }) => {}
                found => return found.map(|_| false),
            }
            clients.client.complete_multipart(&path, &upload.id, parts).await.map(|_| true)
        }))
    }

    fn abort<'a>(&'a self, upload: &'a Upload) -> Fut<'a, ()> {
        Box::pin(self.send("remove the parts of", &upload.name, move |clients, path| async move {
            clients.client.abort_multipart(&path, &upload.id).await
        }))
    }

    /// True only for S3, which compares each request's bytes with the SHA-256 in the request's signature.
    fn verifies_uploads(&self) -> bool {
        matches!(self.settings.location, Location::S3(_))
    }

    fn remove_damaged<'a>(&'a self, name: &'a str) -> Fut<'a, ()> {
        Box::pin(self.send("remove", name, |clients, path| async move { clients.client.delete(&path).await }))
    }

    fn exists(&self) -> Fut<'_, bool> {
        Box::pin(async {
            // No object has this prefix, so the answer is short.
            match self.list(crate::layout::UNFINISHED, "").try_next().await {
                Err(error) if error.code() == Some(NO_BUCKET) => Ok(false),
                listed => listed.map(|_| true),
            }
        })
    }

    fn make(&self) -> Fut<'_, ()> {
        Box::pin(async {
            let name = self.settings.to_string();
            match (self.exists().await?, &self.clients().await?.s3) {
                (true, _) => Ok(()),
                (false, Some(s3)) => s3.create_bucket(&name).await,
                (false, None) => Err(Error::refused(format!("cannot open {name}: it does not exist; create it"))),
            }
        })
    }

    fn findings(&self) -> Fut<'_, Vec<Finding>> {
        Box::pin(async {
            let name = self.settings.to_string();
            Ok(match (self.exists().await?, &self.clients().await?.s3) {
                (false, Some(_)) => vec![Finding::note(format!("`run` creates the bucket of {name}, with versioning"))],
                (false, None) => vec![Finding::error(format!("{name} does not exist"), "create it")],
                (true, Some(s3)) if self.settings.layout == Layout::Recordings => {
                    Vec::from_iter(s3.unversioned().await)
                }
                (true, Some(s3))
                    if self.settings.layout == Layout::Backup
                        && let Location::S3(bucket) = &self.settings.location =>
                {
                    Vec::from_iter(s3.unlocked(bucket).await)
                }
                (true, _) => Vec::new(),
            })
        })
    }
}
