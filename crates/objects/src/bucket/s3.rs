//! Connects to S3, creates a bucket, and checks one. Source of the requests: the Amazon S3 API Reference.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use aws_credential_types::provider::{ProvideCredentials as _, SharedCredentialsProvider};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use driftless_aws::fault::of_credentials;
use driftless_aws::{self as aws, Account};
use driftless_core::error::{Error, Fault, Result};
use driftless_core::model::Finding;
use hyper::Method;
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential, Checksum};
use object_store::{CredentialProvider, HeaderMap, HeaderValue};
use tokio::sync::Mutex;

use super::requests::{Cloud, Request, Requests};
use super::{Clients, options, retries};
use crate::layout::UNFINISHED;
use crate::settings::S3;

/// LIMIT: how long credentials without an expiry time are cached.
const CREDENTIALS_TTL: Duration = Duration::from_secs(60);
/// How long before their expiry driftless reloads temporary credentials. Such credentials last at least 15 minutes.
const REFRESH_MARGIN: Duration = Duration::from_secs(300);
/// The shortest time for which credentials are cached. Without this minimum, credentials that are about to expire would
/// be reloaded for every request.
const MIN_CREDENTIALS_TTL: Duration = Duration::from_secs(6);
/// LIMIT: how long the provider of credentials may take to answer.
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(60);

/// What only S3 has.
pub(super) struct Extras {
    /// A client that never overwrites: it completes an upload only if no object of that name exists.
    pub(super) create_only: AmazonS3,
    requests: Arc<Requests>,
    bucket: String,
    region: String,
}

/// Finds region and credentials, and creates the clients of a bucket.
pub(super) async fn connect(bucket: &S3) -> Result<Clients> {
    let S3 {
        bucket: name,
        region,
        profile,
        role_arn,
        keys,
        insecure,
        ..
    } = bucket.clone();
    let keys = keys.map(|(id, secret)| (id, secret.reveal().to_owned()));
    let account = Account {
        resource: format!("bucket {name}"),
        region,
        profile,
        role_arn,
        keys,
        insecure,
    };
    let found = aws::find(&account).await?;
    let region = found.region().map(ToString::to_string).unwrap_or_default();
    let url = address(
        bucket,
        &region,
        aws::endpoint(&found, &account, bucket.endpoint.as_ref(), "S3")?,
    );
    let unusable = || {
        Error::config(format!(
            "cannot open bucket {name}: check its `endpoint`, `region` and `sse_kms_key`"
        ))
    };
    // The library panics on an address that it cannot parse.
    url::Url::parse(&url)
        .ok()
        .and(url.parse::<hyper::Uri>().ok())
        .ok_or_else(unusable)?;
    let provider = found.credentials_provider().ok_or_else(unusable)?;
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(&name)
        .with_region(&region)
        .with_endpoint(&url)
        .with_virtual_hosted_style_request(true)
        .with_credentials(Arc::new(Credentials {
            provider,
            loaded: Mutex::default(),
        }))
        // S3 keeps this checksum with the object, and a bucket with Object Lock requires it.
        .with_checksum_algorithm(Checksum::SHA256)
        .with_retry(retries());
    if let Some(key) = &bucket.kms_key {
        builder = builder.with_sse_kms_encryption(key);
    }
    let build = |options| {
        builder
            .clone()
            .with_client_options(options)
            .build()
            .map_err(|_| unusable())
    };
    let condition =
        HeaderMap::from_iter([(hyper::header::IF_NONE_MATCH, HeaderValue::from_static("*"))]);
    let (client, create_only) = (
        build(options())?,
        build(options().with_default_headers(condition))?,
    );
    let cloud = Cloud::S3 {
        credentials: Arc::clone(client.credentials()),
        region: region.clone(),
    };
    let requests = Arc::new(Requests::new(cloud, url).map_err(|_| unusable())?);
    let s3 = Some(Extras {
        create_only,
        requests: Arc::clone(&requests),
        bucket: name,
        region,
    });
    Ok(Clients {
        client: Arc::new(client),
        requests,
        s3,
    })
}

/// Returns the address of a bucket.
fn address(bucket: &S3, region: &str, endpoint: Option<String>) -> String {
    let name = &bucket.bucket;
    // If the bucket's name has a dot, put it in the path: the TLS certificates of AWS do not cover such a host name.
    let is_in_host = if endpoint.is_some() {
        bucket.is_virtual_host
    } else {
        !name.contains('.')
    };
    let endpoint = endpoint.unwrap_or_else(|| {
        let service = if bucket.is_fips { "s3-fips" } else { "s3" };
        format!(
            "https://{service}.{region}.amazonaws.com{}",
            if region.starts_with("cn-") { ".cn" } else { "" }
        )
    });
    let endpoint = endpoint.trim_end_matches('/');
    if is_in_host {
        endpoint.replacen("://", &format!("://{name}."), 1)
    } else {
        format!("{endpoint}/{name}")
    }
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
        let failed = |error: Error| object_store::Error::Generic {
            store: "S3",
            source: error.into(),
        };
        let new = tokio::time::timeout(PROVIDER_TIMEOUT, self.provider.provide_credentials()).await;
        let new = new.map_err(|_| {
            failed(Error::transient(
                "cannot load credentials: their provider timed out",
            ))
        })?;
        let new = new.map_err(|error| {
            failed(of_credentials(
                "load credentials",
                "none are available now",
                &error,
            ))
        })?;
        let until = new
            .expiry()
            .and_then(|expiry| expiry.checked_sub(REFRESH_MARGIN))
            .unwrap_or(now + CREDENTIALS_TTL);
        let (key_id, secret_key) = (
            new.access_key_id().to_owned(),
            new.secret_access_key().to_owned(),
        );
        let credential = Arc::new(AwsCredential {
            key_id,
            secret_key,
            token: new.session_token().map(str::to_owned),
        });
        Ok(Arc::clone(
            &loaded
                .insert((credential, until.max(now + MIN_CREDENTIALS_TTL)))
                .0,
        ))
    }
}

fn checksum_headers(body: &str) -> Vec<(String, String)> {
    let checksum = BASE64_STANDARD.encode(aws_lc_rs::digest::digest(
        &aws_lc_rs::digest::SHA256,
        body.as_bytes(),
    ));
    vec![
        ("x-amz-sdk-checksum-algorithm".into(), "SHA256".into()),
        ("x-amz-checksum-sha256".into(), checksum),
    ]
}

impl Extras {
    /// Sends a request about the bucket or one of its settings, and returns the body of the answer.
    async fn send(
        &self,
        attempt: &str,
        method: Method,
        setting: Option<&str>,
        body: &str,
    ) -> Result<String> {
        let headers = if setting.is_some() && !body.is_empty() {
            checksum_headers(body)
        } else {
            Vec::new()
        };
        let query = setting.map(|name| (name, Some("")));
        let request = Request {
            method,
            key: "",
            query: query.as_slice(),
            headers,
            body,
        };
        Ok(String::from_utf8_lossy(&self.requests.send(attempt, request).await?.1).into_owned())
    }

    /// Returns an error if the store has no conditional `PUT`. Sends one with wrong checksums, which no store accepts.
    pub(super) async fn unconditional(&self, name: &str, prefix: &str) -> Option<Finding> {
        let (key, mut headers) = (format!("{prefix}{UNFINISHED}"), checksum_headers(""));
        headers.extend([
            ("if-none-match".into(), "*".into()),
            ("content-md5".into(), BASE64_STANDARD.encode([0; 16])),
        ]);
        let request = Request {
            method: Method::PUT,
            key: &key,
            query: &[],
            headers,
            body: "probe",
        };
        let refusal = self
            .requests
            .send_once(&format!("write to {name}"), &request)
            .await
            .err()?;
        (refusal.fault() == Fault::Config).then(|| Finding::of_error(&refusal))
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
        match self.send(&attempt, Method::PUT, None, &location).await {
            // Another pipeline with the same bucket has created it.
            Err(error) if error.code() == Some("BucketAlreadyOwnedByYou") => {}
            created => drop(created?),
        }
        let versioning = format!(
            "<VersioningConfiguration {SCHEMA}><Status>Enabled</Status></VersioningConfiguration>"
        );
        self.send(&attempt, Method::PUT, Some("versioning"), &versioning)
            .await?;
        tracing::info!(
            bucket = self.bucket,
            region = self.region,
            "created the bucket, with versioning"
        );
        Ok(())
    }

    /// Returns a warning unless the bucket is known to lock new objects.
    pub(super) async fn unlocked(&self, bucket: &S3) -> Option<Finding> {
        let answer = self
            .send("read the object lock", Method::GET, Some("object-lock"), "")
            .await;
        let what = format!(
            "bucket {} shows no default retention, so an intruder could delete the backup",
            self.bucket
        );
        let is_locked = answer.is_ok_and(|answer| answer.contains("<Mode>"));
        (!is_locked).then(|| Finding::warning(what, super::iam::lock(bucket).join(" && ")))
    }

    /// Returns a warning if versioning is off. Returns `None` if it is on, or if the request fails.
    pub(super) async fn unversioned(&self) -> Option<Finding> {
        let answer = self
            .send("read the versioning", Method::GET, Some("versioning"), "")
            .await
            .ok()?;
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
    fn bucket_is_in_the_host_name_only_where_that_works() {
        let of = |name: &str, region, endpoint: Option<&str>| {
            address(
                &S3 {
                    bucket: name.into(),
                    ..S3::default()
                },
                region,
                endpoint.map(str::to_owned),
            )
        };
        assert_eq!(
            of("b", "eu-west-1", None),
            "https://b.s3.eu-west-1.amazonaws.com"
        );
        assert_eq!(
            of("a.b", "cn-north-1", None),
            "https://s3.cn-north-1.amazonaws.com.cn/a.b"
        );
        assert_eq!(
            of("b", "eu-west-1", Some("http://localhost:9000/")),
            "http://localhost:9000/b"
        );
    }
}
