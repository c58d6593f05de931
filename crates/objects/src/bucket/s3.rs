//! Connects to S3, creates a bucket, and checks one. Source of the requests: the Amazon S3 API Reference.

use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use driftless_aws::errors::of_credentials;
use driftless_aws::{self as aws, AwsSettings, CredentialCache};
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::CheckFinding;
use hyper::Method;
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential, Checksum};
use object_store::client::HttpConnector as _;
use object_store::{Certificate, ClientOptions, CredentialProvider, HeaderMap, HeaderValue};

use super::errors::NO_BUCKET;
use super::http_clients::ExpiringHttpConnector;
use super::signed_requests::{
    BucketHttpClient, BucketRequest, CloudRequestSigner, ExpectedBucketOwner, OWNER,
};
use super::{BucketClients, options, retries};
use crate::config_keys::S3Location;
use crate::object_layout::UNFINISHED;
use crate::object_storage::BucketProtection;

pub(super) const SCHEMA: &str = r#"xmlns="http://s3.amazonaws.com/doc/2006-03-01/""#;

/// What only S3 has.
pub(super) struct S3SpecificClient {
    /// A client that never overwrites: it completes an upload only if no object of that name exists.
    pub(super) create_only: AmazonS3,
    requests: Arc<BucketHttpClient>,
    pub(super) bucket: S3Location,
    region: String,
    /// Whether the store is Amazon's own.
    pub(super) is_aws: bool,
}

/// Finds region and credentials, and creates the clients of a bucket.
pub(super) async fn connect(
    bucket: &S3Location,
    connection_life: Duration,
) -> Result<BucketClients> {
    let S3Location {
        bucket: name,
        region,
        profile,
        role_arn,
        keys,
        insecure,
        ..
    } = bucket.clone();

    let account = AwsSettings {
        resource: format!("bucket {name}"),
        region,
        profile,
        role_arn,
        keys,
        insecure,
        is_fips: bucket.is_fips,
    };
    let session = aws::find(&account).await?;
    let region = session.region.clone();
    let endpoint = aws::endpoint(&session.config, &account, bucket.endpoint.as_ref(), "S3")?;
    let is_aws = endpoint
        .as_ref()
        .is_none_or(|url| url.contains(".amazonaws.com"));
    let is_fips = session.config.use_fips() == Some(true);
    let url = address(
        &S3Location {
            is_fips,
            ..bucket.clone()
        },
        &region,
        endpoint,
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

    // Anybody can create a bucket of a name that is still free, and open it to all.
    let owner =
        match &bucket.owner {
            None if is_aws => Some(session.account_id(&account).await.map_err(|error| {
                error.with("`expected_bucket_owner` in `uri` does without STS")
            })?),
            named => named.clone(),
        };
    let mut headers = HeaderMap::new();
    if let Some(owner) = &owner {
        headers.insert(OWNER, owner.parse().map_err(|_| unusable())?);
    }

    let authorities =
        Certificate::from_pem_bundle(session.ca_bundle.as_deref().unwrap_or_default());
    let options = authorities
        .map_err(|_| unusable())?
        .into_iter()
        .fold(options(), ClientOptions::with_root_certificate);
    let connector = ExpiringHttpConnector {
        life: connection_life,
        credentials: Arc::clone(&session.credentials),
    };

    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(&name)
        .with_region(&region)
        .with_endpoint(&url)
        .with_virtual_hosted_style_request(true)
        .with_credentials(Arc::new(S3CredentialProvider(session.credentials)))
        .with_http_connector(connector.clone())
        // S3 keeps this checksum with the object, and a bucket with Object Lock requires it.
        .with_checksum_algorithm(Checksum::SHA256)
        .with_retry(retries());
    if let Some(key) = &bucket.kms_key {
        builder = builder.with_sse_kms_encryption(key);
    }
    let build = |headers| {
        builder
            .clone()
            .with_client_options(options.clone().with_default_headers(headers))
            .build()
            .map_err(|_| unusable())
    };
    let client = build(headers.clone())?;
    headers.insert(hyper::header::IF_NONE_MATCH, HeaderValue::from_static("*"));
    let create_only = build(headers)?;

    let cloud = CloudRequestSigner::S3 {
        credentials: Arc::clone(client.credentials()),
        region: region.clone(),
    };
    let mut requests = BucketHttpClient::new(
        cloud,
        url,
        connector.connect(&options).map_err(|_| unusable())?,
    );
    requests.owner = owner.map(|id| ExpectedBucketOwner {
        id,
        is_for_reads: !bucket.is_backup,
    });
    let requests = Arc::new(requests);
    let s3 = Some(S3SpecificClient {
        create_only,
        requests: Arc::clone(&requests),
        bucket: bucket.clone(),
        region,
        is_aws,
    });
    Ok(BucketClients {
        client: Arc::new(client),
        requests,
        s3,
    })
}

/// Returns the address of a bucket.
fn address(bucket: &S3Location, region: &str, endpoint: Option<String>) -> String {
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
struct S3CredentialProvider(Arc<CredentialCache>);

#[async_trait::async_trait]
impl CredentialProvider for S3CredentialProvider {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let current = self
            .0
            .get()
            .await
            .map_err(|error| object_store::Error::Generic {
                store: "S3",
                source: of_credentials("load credentials", "none are available now", &error).into(),
            })?;
        Ok(Arc::new(AwsCredential {
            key_id: current.access_key_id().to_owned(),
            secret_key: current.secret_access_key().to_owned(),
            token: current.session_token().map(str::to_owned),
        }))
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

impl S3SpecificClient {
    /// Sends a request about the bucket or one of its settings, and returns the body of the answer.
    pub(super) async fn send(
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
        let request = BucketRequest {
            method,
            key: "",
            query: query.as_slice(),
            headers,
            body,
        };
        Ok(String::from_utf8_lossy(&self.requests.send(attempt, request).await?.1).into_owned())
    }

    /// Returns an error if the store denies a conditional `PUT`, or has none. Sends one that can have no effect: at AWS
    /// its condition cannot hold, and everywhere its checksums are wrong.
    pub(super) async fn try_write(&self, name: &str, prefix: &str) -> Option<CheckFinding> {
        let key = format!("{prefix}{UNFINISHED}");
        let mut headers = checksum_headers("");
        let (condition, tag) = if self.is_aws {
            ("if-match", "\"0\"")
        } else {
            ("if-none-match", "*")
        };
        if let Some(key) = &self.bucket.kms_key {
            headers.extend([
                ("x-amz-server-side-encryption".into(), "aws:kms".into()),
                (
                    "x-amz-server-side-encryption-aws-kms-key-id".into(),
                    key.clone(),
                ),
            ]);
        }
        headers.extend([
            (condition.into(), tag.into()),
            ("content-md5".into(), BASE64_STANDARD.encode([0; 16])),
        ]);
        let request = BucketRequest {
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
        (refusal.kind() == ErrorKind::Config || refusal.code() == Some("AccessDenied"))
            .then(|| CheckFinding::of_error(&refusal))
    }

    /// Creates the bucket with versioning, as Teleport does. `name` is the side's name in messages.
    pub(super) async fn create_bucket(&self, name: &str) -> Result<()> {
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
        self.protect(&BucketProtection::Versioning).await?;
        tracing::info!(
            bucket = self.bucket.bucket,
            region = self.region,
            "created the bucket, with versioning"
        );
        Ok(())
    }

    /// Whether the whole bucket has no object, as after its creation.
    pub(super) async fn is_empty(&self) -> Result<bool> {
        let request = BucketRequest {
            query: &[("max-keys", Some("1")), ("versions", Some(""))],
            ..BucketRequest::default()
        };
        match self
            .requests
            .send(&format!("list bucket {}", self.bucket.bucket), request)
            .await
        {
            Ok((_, listing)) => Ok(!String::from_utf8_lossy(&listing).contains("<Key>")),
            Err(error) if error.code() == Some(NO_BUCKET) => Ok(true),
            // Others use it too, and driftless may list only its prefix.
            Err(error) if error.code() == Some("AccessDenied") => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns a warning unless the bucket is known to lock new objects.
    pub(super) async fn unlocked(&self, bucket: &S3Location) -> Option<CheckFinding> {
        let answer = self
            .send("read the object lock", Method::GET, Some("object-lock"), "")
            .await;
        let what = format!(
            "bucket {} shows no default retention, so an intruder could delete the backup",
            bucket.bucket
        );
        let is_locked = answer.is_ok_and(|answer| answer.contains("<Mode>"));
        (!is_locked)
            .then(|| CheckFinding::warning(what, super::iam_policy::lock(bucket).join(" && ")))
    }

    /// Returns a warning if versioning is off. Returns `None` if it is on, or if the request fails.
    pub(super) async fn unversioned(&self) -> Option<CheckFinding> {
        let answer = self
            .send("read the versioning", Method::GET, Some("versioning"), "")
            .await
            .ok()?;
        let bucket = &self.bucket.bucket;
        (!answer.contains("<Status>Enabled</Status>")).then(|| {
            CheckFinding::warning(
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
                &S3Location {
                    bucket: name.into(),
                    ..S3Location::default()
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
