//! Connects to S3, and sends the requests that `object_store` lacks: list versions, and create a bucket.
//!
//! Teleport plays the *oldest* version of a recording, so that a later upload cannot forge it. driftless lists and
//! copies that version. Source of the requests: the Amazon S3 API Reference.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use aws_credential_types::provider::{ProvideCredentials as _, SharedCredentialsProvider};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use driftless_aws::fault::of_credentials;
use driftless_aws::{self as aws, Account};
use driftless_core::backoff::Backoff;
use driftless_core::error::{Error, Result, root_cause};
use driftless_core::model::Finding;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use hyper::{Method, Request};
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsAuthorizer, AwsCredential, Checksum};
use object_store::client::{HttpClient, HttpConnector as _, ReqwestConnector};
use object_store::{CredentialProvider, HeaderMap, HeaderValue};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use tokio::sync::Mutex;

use super::fault::{from_response, translated};
use super::{Clients, options, retries};
use crate::settings::S3;
use crate::store::Object;

/// The characters that a signed query must escape.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
/// LIMIT: how long credentials without an expiry time are cached.
const CREDENTIALS_TTL: Duration = Duration::from_secs(60);
/// How long before their expiry driftless reloads temporary credentials. Such credentials last at least 15 minutes.
const REFRESH_MARGIN: Duration = Duration::from_secs(300);
/// The shortest time for which credentials are cached. Without this minimum, credentials that are about to expire would
/// be reloaded for every request.
const MIN_CREDENTIALS_TTL: Duration = Duration::from_secs(6);
/// LIMIT: how long the provider of credentials may take to answer.
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(60);
/// LIMIT: the longest pause before a retry of a request.
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// The id of a version that was written while the bucket kept no versions.
const UNVERSIONED: &str = "null";

/// Sends the S3 requests that `object_store` does not offer, for one bucket.
pub(super) struct Requests {
    /// A client that never overwrites: it completes an upload only if no object of that name exists.
    pub(super) create_only: AmazonS3,
    http: HttpClient,
    bucket: String,
    /// The bucket's address, without a slash at its end.
    url: String,
    region: String,
}

/// Finds region and credentials, and creates the clients of a bucket.
pub(super) async fn connect(bucket: &S3) -> Result<Clients> {
    let S3 { bucket: name, region, profile, role_arn, keys, insecure, .. } = bucket.clone();
    let keys = keys.map(|(id, secret)| (id, secret.reveal().to_owned()));
    let account = Account { resource: format!("bucket {name}"), region, profile, role_arn, keys, insecure };
    let found = aws::find(&account).await?;
    let region = found.region().map(ToString::to_string).unwrap_or_default();
    let url = address(bucket, &region, aws::endpoint(&found, &account, bucket.endpoint.as_ref(), "S3")?);
    let unusable =
        || Error::config(format!("cannot open bucket {name}: check its `endpoint`, `region` and `sse_kms_key`"));
    // The library panics on an address that it cannot parse.
    url::Url::parse(&url).ok().and(url.parse::<hyper::Uri>().ok()).ok_or_else(unusable)?;
    let provider = found.credentials_provider().ok_or_else(unusable)?;
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(&name)
        .with_region(&region)
        .with_endpoint(&url)
        .with_virtual_hosted_style_request(true)
        .with_credentials(Arc::new(Credentials { provider, loaded: Mutex::default() }))
        // S3 keeps this checksum with the object, and a bucket with Object Lock requires it.
        .with_checksum_algorithm(Checksum::SHA256)
        .with_retry(retries());
    if let Some(key) = &bucket.kms_key {
        builder = builder.with_sse_kms_encryption(key);
    }
    let build = |options| builder.clone().with_client_options(options).build().map_err(|_| unusable());
    let condition = HeaderMap::from_iter([(hyper::header::IF_NONE_MATCH, HeaderValue::from_static("*"))]);
    let (client, create_only) = (build(options())?, build(options().with_default_headers(condition))?);
    let http = ReqwestConnector::default().connect(&options()).map_err(|_| unusable())?;
    Ok(Clients { client: Arc::new(client), s3: Some(Requests { create_only, http, bucket: name, url, region }) })
}

/// Returns the address of a bucket.
fn address(bucket: &S3, region: &str, endpoint: Option<String>) -> String {
    let name = &bucket.bucket;
    // If the bucket's name has a dot, put it in the path: the TLS certificates of AWS do not cover such a host name.
    let is_in_host = if endpoint.is_some() { bucket.is_virtual_host } else { !name.contains('.') };
    let endpoint = endpoint.unwrap_or_else(|| {
        let service = if bucket.is_fips { "s3-fips" } else { "s3" };
        format!("https://{service}.{region}.amazonaws.com{}", if region.starts_with("cn-") { ".cn" } else { "" })
    });
    let endpoint = endpoint.trim_end_matches('/');
    if is_in_host { endpoint.replacen("://", &format!("://{name}."), 1) } else { format!("{endpoint}/{name}") }
}

/// Gives `object_store` the credentials that the AWS library finds.
#[derive(Debug)]
struct Credentials {
    provider: SharedCredentialsProvider,
    /// The last credentials, and until when they may be used.
    loaded: Mutex<Option<(Arc<AwsCredential>, SystemTime)>>,
}

#[async_trait::async_trait]
impl CredentialProvider for Credentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let (mut loaded, now) = (self.loaded.lock().await, SystemTime::now());
        if let Some((credential, _)) = loaded.as_ref().filter(|(_, until)| now < *until) {
            return Ok(Arc::clone(credential));
        }
        let failed = |error: Error| object_store::Error::Generic { store: "S3", source: error.into() };
        let new = tokio::time::timeout(PROVIDER_TIMEOUT, self.provider.provide_credentials()).await;
        let new = new.map_err(|_| failed(Error::transient("cannot load credentials: their provider timed out")))?;
        let new = new.map_err(|error| failed(of_credentials("load credentials", "none are available now", &error)))?;
        let until = new.expiry().and_then(|expiry| expiry.checked_sub(REFRESH_MARGIN)).unwrap_or(now + CREDENTIALS_TTL);
        let (key_id, secret_key) = (new.access_key_id().to_owned(), new.secret_access_key().to_owned());
        let credential = Arc::new(AwsCredential { key_id, secret_key, token: new.session_token().map(str::to_owned) });
        Ok(Arc::clone(&loaded.insert((credential, until.max(now + MIN_CREDENTIALS_TTL))).0))
    }
}

/// One page of the answer to `ListObjectVersions`. It lists the newest version of a key first.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Page {
    is_truncated: Option<bool>,
    next_key_marker: String,
    next_version_id_marker: String,
    version: Vec<Version>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Version {
    key: String,
    version_id: String,
    is_latest: bool,
    #[serde(rename = "ETag")]
    tag: String,
    size: u64,
    storage_class: String,
}

/// Returns the oldest version of each key in a page. The page's last key may have older versions on the next page, so
/// that key is held back in `pending` until the next call. Pure.
fn oldest(versions: Vec<Version>, pending: &mut Option<Object>) -> Vec<Object> {
    let mut objects = Vec::new();
    for Version { key, version_id, is_latest, tag, size, storage_class } in versions {
        let later = pending.take_if(|later| later.name == key);
        let has_later_versions = later.is_some_and(|later| later.has_later_versions || later.tag != tag);
        let is_only = is_latest && [UNVERSIONED, ""].contains(&version_id.as_str());
        let is_unreadable = ["GLACIER", "DEEP_ARCHIVE"].contains(&storage_class.as_str());
        let version = (!is_only).then_some(version_id);
        objects.extend(pending.replace(Object { name: key, size, tag, version, has_later_versions, is_unreadable }));
    }
    objects
}

impl Requests {
    /// Sends a request about the bucket, and returns the body of the answer. Retries like `object_store`.
    async fn send(&self, attempt: &str, method: Method, query: &[(&str, &str)], body: &str) -> Result<String> {
        let query = query.iter().map(|(key, value)| format!("{key}={}", utf8_percent_encode(value, ESCAPED)));
        let uri = format!("{}?{}", self.url, query.collect::<Vec<_>>().join("&"));
        let backoff = Backoff::new(Duration::from_millis(100), MAX_PAUSE)
            .tries(retries().max_retries as u32 + 1)
            .within(retries().retry_timeout);
        let send = || self.send_once(attempt, &method, uri.trim_end_matches('?'), body);
        backoff.retry(send, |answer| answer.as_ref().is_err_and(|error| error.fault().is_transient())).await
    }

    async fn send_once(&self, attempt: &str, method: &Method, uri: &str, body: &str) -> Result<String> {
        let failed = |error| translated(attempt, &error);
        let mut request = Request::builder().method(method).uri(uri);
        if method == Method::PUT {
            let checksum = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, body.as_bytes());
            request = request.header("content-length", body.len());
            if !body.is_empty() && uri.contains('?') {
                request = request.header("x-amz-sdk-checksum-algorithm", "SHA256");
                request = request.header("x-amz-checksum-sha256", BASE64_STANDARD.encode(checksum));
            }
        }
        let request = request.body(body.to_owned().into());
        let mut request = request.map_err(|_| Error::transient(format!("cannot {attempt}: the URL is too long")))?;
        let credential = self.create_only.credentials().get_credential().await.map_err(failed)?;
        AwsAuthorizer::new(&credential, "s3", &self.region).try_authorize(&mut request, None).map_err(failed)?;
        let no_answer = |error| Error::transient(format!("cannot {attempt} at {}: {}", self.url, root_cause(&error)));
        let answer = self.http.execute(request).await.map_err(no_answer)?;
        let status = answer.status();
        let text = String::from_utf8_lossy(&answer.into_body().bytes().await.map_err(no_answer)?).into_owned();
        if status.is_success() { Ok(text) } else { Err(from_response(attempt, status.as_u16(), &text)) }
    }

    /// Lists the oldest version of each key that begins with `prefix` and comes after `after`. A delete marker does not
    /// hide a key. If `is_flat` is set, skips the folders below `prefix`.
    pub(super) fn oldest_versions(
        &self,
        attempt: String,
        prefix: String,
        after: Option<String>,
        is_flat: bool,
    ) -> BoxStream<'_, Result<Object>> {
        let next = move |state: Option<(String, String, Option<Object>)>| {
            let (attempt, prefix) = (attempt.clone(), prefix.clone());
            async move {
                let Some((key, version, mut pending)) = state else { return Ok(None) };
                let delimiter = if is_flat { "/" } else { "" };
                let query = [
                    ("delimiter", delimiter),
                    ("key-marker", &key),
                    ("prefix", &prefix),
                    ("version-id-marker", &version),
                ];
                let query: Vec<_> =
                    query.into_iter().filter(|(_, value)| !value.is_empty()).chain([("versions", "")]).collect();
                let text = self.send(&attempt, Method::GET, &query, "").await?;
                let page: Page = quick_xml::de::from_str(&text).unwrap_or_default();
                let next = (page.next_key_marker, page.next_version_id_marker);
                let is_stuck = next.0.is_empty() || next == (key, version);
                if page.is_truncated.is_none_or(|is_truncated| is_truncated && is_stuck) {
                    return Err(Error::transient("the response is not a version list; check `uri`").during(&attempt));
                }
                let mut objects = oldest(page.version, &mut pending);
                let more = (page.is_truncated == Some(true)).then(|| (next.0, next.1, pending.take()));
                objects.extend(pending);
                Ok(Some((stream::iter(objects).map(Ok), more)))
            }
        };
        stream::try_unfold(Some((after.unwrap_or_default(), String::new(), None)), next).try_flatten().boxed()
    }

    /// Creates the bucket with versioning, as Teleport does. `name` is the side's name in messages.
    pub(super) async fn create_bucket(&self, name: &str) -> Result<()> {
        const SCHEMA: &str = r#"xmlns="http://s3.amazonaws.com/doc/2006-03-01/""#;
        let attempt = format!("create the bucket of {name}");
        // S3 refuses `us-east-1` as a location constraint.
        let location = match self.region.as_str() {
            "us-east-1" => String::new(),
            region => format!(
                "<CreateBucketConfiguration {SCHEMA}><LocationConstraint>{region}</LocationConstraint>\
                 </CreateBucketConfiguration>"
            ),
        };
        match self.send(&attempt, Method::PUT, &[], &location).await {
            // Another pipeline with the same bucket has created it.
            Err(error) if error.code() == Some("BucketAlreadyOwnedByYou") => {}
            created => drop(created?),
        }
        let versioning =
            format!("<VersioningConfiguration {SCHEMA}><Status>Enabled</Status></VersioningConfiguration>");
        self.send(&attempt, Method::PUT, &[("versioning", "")], &versioning).await?;
        tracing::info!(bucket = self.bucket, region = self.region, "created the bucket, with versioning");
        Ok(())
    }

    /// Returns a warning unless the bucket is known to lock new objects.
    pub(super) async fn unlocked(&self, bucket: &S3) -> Option<Finding> {
        let answer = self.send("read the object lock", Method::GET, &[("object-lock", "")], "").await;
        let what = format!("bucket {} shows no default retention, so an intruder could delete the backup", self.bucket);
        let is_locked = answer.is_ok_and(|answer| answer.contains("<Mode>"));
        (!is_locked).then(|| Finding::warning(what, super::iam::lock(bucket).join(" && ")))
    }

    /// Returns a warning if versioning is off. Returns `None` if it is on, or if the request fails.
    pub(super) async fn unversioned(&self) -> Option<Finding> {
        let answer = self.send("read the versioning", Method::GET, &[("versioning", "")], "").await.ok()?;
        let bucket = &self.bucket;
        (!answer.contains("<Status>Enabled</Status>")).then(|| {
            Finding::warning(
                format!("bucket {bucket} keeps no versions, so a later upload can replace a recording"),
                format!("aws s3api put-bucket-versioning --bucket {bucket} --versioning-configuration Status=Enabled"),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_version_is_found_across_pages_and_behind_a_delete_marker() {
        let version = |key: &str, id: &str| {
            format!("<Version><Key>{key}</Key><VersionId>{id}</VersionId><ETag>&quot;{id}&quot;</ETag></Version>")
        };
        let marker = "<DeleteMarker><Key>b</Key></DeleteMarker>".to_owned();
        let pages = [[version("a", "1"), marker, version("b", "3")].concat(), version("b", "2") + &version("c", "4")];
        let (mut pending, mut objects) = (None, Vec::new());
        for page in pages {
            let page: Page =
                quick_xml::de::from_str(&format!("<ListVersionsResult>{page}</ListVersionsResult>")).unwrap();
            objects.extend(oldest(page.version, &mut pending));
        }
        objects.extend(pending);
        let found: Vec<_> = objects.iter().map(|one| (&*one.name, &*one.tag, one.has_later_versions)).collect();
        assert_eq!(found, [("a", "\"1\"", false), ("b", "\"2\"", true), ("c", "\"4\"", false)]);
    }

    #[test]
    fn bucket_is_in_the_host_name_only_where_that_works() {
        let of = |name: &str, region, endpoint: Option<&str>| {
            address(&S3 { bucket: name.into(), ..S3::default() }, region, endpoint.map(str::to_owned))
        };
        assert_eq!(of("b", "eu-west-1", None), "https://b.s3.eu-west-1.amazonaws.com");
        assert_eq!(of("a.b", "cn-north-1", None), "https://s3.cn-north-1.amazonaws.com.cn/a.b");
        assert_eq!(of("b", "eu-west-1", Some("http://localhost:9000/")), "http://localhost:9000/b");
    }
}
