//! Sends the requests that `object_store` lacks, or whose answers it changes, with its credentials and signers.

use bytes::Bytes;
use driftless_aws::rds_auth_token::QUERY;
use driftless_core::error::{Error, Result, root_cause};
use hyper::Method;
use object_store::HeaderMap;
use object_store::aws::{AwsAuthorizer, AwsCredentialProvider};
use object_store::azure::{AzureAuthorizer, AzureCredentialProvider};
use object_store::client::HttpClient;
use object_store::gcp::GcpCredentialProvider;
use percent_encoding::{AsciiSet, utf8_percent_encode};
use serde::de::DeserializeOwned;

use super::backoff;
use super::errors::{from_response, translated};

/// The characters that a signed path must escape.
const PATH: &AsciiSet = &QUERY.remove(b'/');

/// A cloud, and what signs its requests.
pub(super) enum CloudRequestSigner {
    S3 {
        credentials: AwsCredentialProvider,
        region: String,
    },
    /// An emulator needs no credentials.
    Gcs(Option<GcpCredentialProvider>),
    Azure {
        credentials: AzureCredentialProvider,
        account: String,
    },
}

/// A request. The default is a `GET` of the bucket.
#[derive(Default)]
pub(super) struct BucketRequest<'a> {
    pub(super) method: Method,
    pub(super) key: &'a str,
    /// Parameters without a value are left out.
    pub(super) query: &'a [(&'a str, Option<&'a str>)],
    pub(super) headers: Vec<(String, String)>,
    pub(super) body: &'a str,
}

/// Sends requests to one bucket.
pub(super) struct BucketHttpClient {
    pub(super) cloud: CloudRequestSigner,
    http: HttpClient,
    /// The bucket's address, without a slash at its end.
    url: String,
    pub(super) owner: Option<ExpectedBucketOwner>,
}

/// The account that must own a bucket. S3 refuses a request that names another one.
pub(super) struct ExpectedBucketOwner {
    pub id: String,
    pub is_for_reads: bool,
}

pub(super) const OWNER: &str = "x-amz-expected-bucket-owner";

impl BucketHttpClient {
    pub(super) fn new(cloud: CloudRequestSigner, url: String, http: HttpClient) -> Self {
        Self {
            cloud,
            http,
            url,
            owner: None,
        }
    }

    /// Returns the headers and the body of the answer. Retries like `object_store`.
    pub(super) async fn send(
        &self,
        attempt: &str,
        request: BucketRequest<'_>,
    ) -> Result<(HeaderMap, Bytes)> {
        let send = || self.send_once(attempt, &request);
        backoff()
            .retry(send, |answer| {
                answer
                    .as_ref()
                    .is_err_and(|error| error.kind().is_transient())
            })
            .await
    }

    /// Gets and decodes a document about the object `key`, or about the bucket.
    pub(super) async fn xml<T: DeserializeOwned>(
        &self,
        attempt: &str,
        key: &str,
        query: &[(&str, Option<&str>)],
    ) -> Result<T> {
        let (_, body) = self
            .send(
                attempt,
                BucketRequest {
                    key,
                    query,
                    ..BucketRequest::default()
                },
            )
            .await?;
        quick_xml::de::from_str(&String::from_utf8_lossy(&body)).map_err(|_| unexpected(attempt))
    }

    pub(super) async fn send_once(
        &self,
        attempt: &str,
        request: &BucketRequest<'_>,
    ) -> Result<(HeaderMap, Bytes)> {
        let BucketRequest {
            method,
            key,
            query,
            headers,
            body,
        } = request;
        let failed = |error| translated(attempt, &error);
        let query = query.iter().filter_map(|(name, value)| {
            Some(format!("{name}={}", utf8_percent_encode((*value)?, QUERY)))
        });
        let uri = format!("{}/{}", self.url, utf8_percent_encode(key, PATH));
        let uri = format!(
            "{}?{}",
            uri.trim_end_matches('/'),
            query.collect::<Vec<_>>().join("&")
        );
        let request = hyper::Request::builder()
            .method(method)
            .uri(uri.trim_end_matches('?'));
        let mut request = headers.iter().fold(request, |request, (name, value)| {
            request.header(name, value)
        });
        if let Some(owner) = &self.owner
            && (owner.is_for_reads || method != Method::GET)
        {
            request = request.header(OWNER, &owner.id);
        }
        if method == Method::PUT {
            request = request.header("content-length", body.len());
        }
        if let CloudRequestSigner::Gcs(Some(credentials)) = &self.cloud {
            request = request.header(
                "authorization",
                format!(
                    "Bearer {}",
                    credentials.get_credential().await.map_err(failed)?.bearer
                ),
            );
        }
        let request = request.body((*body).to_owned().into());
        let mut request = request.map_err(|_| {
            Error::rejected(format!("cannot {attempt}: HTTP cannot carry the request"))
        })?;
        let signed = match &self.cloud {
            CloudRequestSigner::S3 {
                credentials,
                region,
            } => credentials.get_credential().await.and_then(|key| {
                AwsAuthorizer::new(&key, "s3", region).try_authorize(&mut request, None)
            }),
            CloudRequestSigner::Azure {
                credentials,
                account,
            } => credentials
                .get_credential()
                .await
                .and_then(|key| AzureAuthorizer::new(&key, account).try_authorize(&mut request)),
            CloudRequestSigner::Gcs(_) => Ok(()),
        };
        signed.map_err(failed)?;
        let no_answer = |error| {
            Error::transient(format!(
                "cannot {attempt} at {}: {}",
                self.url,
                root_cause(&error)
            ))
        };
        let (head, body) = self
            .http
            .execute(request)
            .await
            .map_err(no_answer)?
            .into_parts();
        let body = body.bytes().await.map_err(no_answer)?;
        match head.status.is_success() {
            true => Ok((head.headers, body)),
            false => Err(from_response(
                attempt,
                head.status.as_u16(),
                &String::from_utf8_lossy(&body),
            )),
        }
    }
}

pub(super) fn unexpected(attempt: &str) -> Error {
    Error::transient(format!(
        "cannot {attempt}: the response is not what a bucket would send; check `uri`"
    ))
}
