//! Reads and sets the [`BucketProtection`]s of an S3 bucket. Source of the documents: the Amazon S3 API Reference.

use std::collections::BTreeSet;
use std::time::Duration;

use driftless_core::backoff::RetryBackoff;
use driftless_core::error::{Error, Result};
use driftless_core::model::CheckFinding;
use hyper::Method;
use serde_json::{Value, json};

use super::errors::{NO_BUCKET, element};
use super::s3::{S3SpecificClient, SCHEMA};
use crate::config_keys::S3Location;
use crate::object_storage::BucketProtection;

const BLOCKS: [&str; 4] = [
    "BlockPublicAcls",
    "BlockPublicPolicy",
    "IgnorePublicAcls",
    "RestrictPublicBuckets",
];

/// LIMIT: a bucket that was just created may seem missing, or busy, for some seconds.
const WHILE_NEW: RetryBackoff =
    RetryBackoff::new(Duration::from_millis(100), Duration::from_secs(2))
        .within(Duration::from_secs(60));

/// A protection in the words of S3.
struct S3ProtectionSetting {
    /// For messages.
    name: &'static str,
    query: &'static str,
    root: &'static str,
    /// The verb and the option of `aws s3api`.
    command: [&'static str; 2],
    /// As that program takes it.
    value: Value,
}

impl S3ProtectionSetting {
    fn of(protection: &BucketProtection, bucket: &S3Location) -> Self {
        match protection {
            BucketProtection::Versioning => Self {
                name: "versioning",
                query: "versioning",
                root: "VersioningConfiguration",
                command: ["put-bucket-versioning", "versioning"],
                value: json!({"Status": "Enabled"}),
            },
            BucketProtection::PublicAccessBlock => Self {
                name: "a block of public access",
                query: "publicAccessBlock",
                root: "PublicAccessBlockConfiguration",
                command: ["put-public-access-block", "public-access-block"],
                value: BLOCKS.into_iter().map(|block| (block, true)).collect(),
            },
            BucketProtection::Kms => {
                let mut default = json!({"SSEAlgorithm": "aws:kms"});
                if let Some(key) = &bucket.kms_key {
                    default["KMSMasterKeyID"] = key.as_str().into();
                }
                Self {
                    name: "encryption with KMS",
                    query: "encryption",
                    root: "ServerSideEncryptionConfiguration",
                    command: ["put-bucket-encryption", "server-side-encryption"],
                    value: json!({"Rules": [{"ApplyServerSideEncryptionByDefault": default}]}),
                }
            }
            BucketProtection::Retention { mode, days } => {
                let rule = json!({"DefaultRetention": {"Mode": mode, "Days": days}});
                Self {
                    name: "a default retention",
                    query: "object-lock",
                    root: "ObjectLockConfiguration",
                    command: ["put-object-lock-configuration", "object-lock"],
                    value: json!({"ObjectLockEnabled": "Enabled", "Rule": rule}),
                }
            }
        }
    }
}

/// Writes `value` as S3's XML, where a list is its elements, each under the singular of its name.
fn xml(value: &Value) -> String {
    let field = |(name, value): (&String, &Value)| match value {
        Value::Array(all) => all
            .iter()
            .map(|one| xml(&json!({name.trim_end_matches('s'): one})))
            .collect(),
        value => format!("<{name}>{}</{name}>", xml(value)),
    };
    match value {
        Value::Object(fields) => fields.iter().map(field).collect(),
        Value::String(text) => quick_xml::escape::escape(text).into_owned(),
        other => other.to_string(),
    }
}

impl S3SpecificClient {
    /// Returns the bucket's protections, and the denials that have hidden some.
    pub(super) async fn protections(&self) -> Result<(BTreeSet<BucketProtection>, Vec<Error>)> {
        let attempt = format!("read the settings of bucket {}", self.bucket.bucket);
        let asked = [
            "versioning",
            "publicAccessBlock",
            "encryption",
            "object-lock",
        ]
        .map(|query| self.send(&attempt, Method::GET, Some(query), ""));

        let mut all = String::new();
        let mut denials = Vec::new();
        for answer in futures_util::future::join_all(asked).await {
            match answer {
                Ok(document) => all += &document,
                Err(error) if error.code() == Some("AccessDenied") => denials.push(error),
                Err(error)
                    if error.kind().is_transient() && (self.is_aws || error.code().is_none()) =>
                {
                    return Err(error);
                }
                // It is not set, or the store has no such setting.
                Err(_) => {}
            }
        }

        let number = |name| element(&all, name)?.parse::<u32>().ok();
        let days = number("Days").or_else(|| number("Years")?.checked_mul(365));
        let has_kms = element(&all, "SSEAlgorithm").is_some_and(|name| name.starts_with("aws:kms"));
        let found = [
            (element(&all, "Status") == Some("Enabled")).then_some(BucketProtection::Versioning),
            BLOCKS
                .iter()
                .all(|block| element(&all, block) == Some("true"))
                .then_some(BucketProtection::PublicAccessBlock),
            (has_kms || self.bucket.kms_key.is_some()).then_some(BucketProtection::Kms),
            element(&all, "Mode")
                .zip(days)
                .map(|(mode, days)| BucketProtection::Retention {
                    mode: mode.to_owned(),
                    days,
                }),
        ];
        Ok((found.into_iter().flatten().collect(), denials))
    }

    /// Returns those of the `wanted` protections that the bucket is known to lack. Its own retention is never replaced.
    pub(super) async fn lacking(
        &self,
        mut wanted: BTreeSet<BucketProtection>,
    ) -> Result<BTreeSet<BucketProtection>> {
        let (found, denials) = self.protections().await?;
        let kind = std::mem::discriminant::<BucketProtection>;
        wanted.retain(|one| denials.is_empty() && found.iter().all(|own| kind(own) != kind(one)));
        Ok(wanted)
    }

    pub(super) async fn protect(&self, protection: &BucketProtection) -> Result<()> {
        let S3ProtectionSetting {
            name,
            query,
            root,
            value,
            ..
        } = S3ProtectionSetting::of(protection, &self.bucket);
        let attempt = format!("give bucket {} {name}", self.bucket.bucket);
        let body = format!("<{root} {SCHEMA}>{}</{root}>", xml(&value));

        let is_early = |error: &Error| {
            matches!(
                error.code(),
                Some(NO_BUCKET | "OperationAborted" | "InvalidBucketState")
            )
        };
        WHILE_NEW
            .retry(
                || self.send(&attempt, Method::PUT, Some(query), &body),
                |answer| answer.as_ref().is_err_and(is_early),
            )
            .await
            .map(drop)
    }

    pub(super) fn warning(&self, lacking: &BucketProtection) -> CheckFinding {
        let S3ProtectionSetting {
            name,
            command: [verb, option],
            value,
            ..
        } = S3ProtectionSetting::of(lacking, &self.bucket);
        let bucket = &self.bucket.bucket;
        CheckFinding::warning(
            format!("bucket {bucket} lacks {name}, unlike its source"),
            format!("aws s3api {verb} --bucket {bucket} --{option}-configuration '{value}'"),
        )
    }
}
