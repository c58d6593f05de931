//! Generates the IAM policies for a bucket, and the rule for S3's own replication. Pure.

use driftless_aws::partition;
use driftless_core::model::Finding;
use serde_json::{Value, json};

use crate::layout::Layout;
use crate::settings::{Location, S3, Settings};

/// The program that needs access to a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum User {
    /// driftless, when the bucket is its source.
    Reader,
    /// driftless, when the bucket is its destination.
    Writer,
    /// driftless, when it ships a backup there.
    Shipper,
    /// An auth server that uses the bucket after a promotion. Its permissions come from the section "S3" in Teleport's
    /// reference of storage backends.
    AuthServer,
}

fn arn(bucket: &S3) -> String {
    format!(
        "arn:{}:s3:::{}",
        partition(bucket.region.as_deref().unwrap_or_default()),
        bucket.bucket
    )
}

/// Returns the policy that `user` needs for a side; `None` if the side is not in S3. No policy allows a delete.
pub fn policy(side: &Settings, user: User) -> Option<Value> {
    let Location::S3(bucket) = &side.location else {
        return None;
    };
    let (of_bucket, of_objects): (&[&str], &[&str]) = match user {
        User::Reader if side.layout == Layout::Backup => (&[], &[]),
        User::Reader => (&[], &["GetObjectTagging", "GetObjectVersionTagging"]),
        User::Shipper => (&["GetBucketObjectLockConfiguration"], &["PutObject"]),
        User::Writer => (
            &["CreateBucket", "GetBucketVersioning", "PutBucketVersioning"],
            &["PutObject", "PutObjectTagging", "AbortMultipartUpload"],
        ),
        User::AuthServer => (
            &[
                "ListBucket",
                "ListBucketMultipartUploads",
                "GetBucketVersioning",
                "GetEncryptionConfiguration",
            ],
            &[
                "PutObject",
                "AbortMultipartUpload",
                "ListMultipartUploadParts",
                "GetObjectRetention",
            ],
        ),
    };
    let allow = |resource: String, actions: Vec<&str>| {
        let actions: Vec<_> = actions
            .iter()
            .map(|action| format!("s3:{action}"))
            .collect();
        json!({"Effect": "Allow", "Action": actions, "Resource": resource})
    };
    let objects = format!("{}/{}*", arn(bucket), side.prefix);
    let mut statements = vec![
        allow(arn(bucket), [&["ListBucketVersions"], of_bucket].concat()),
        allow(
            objects,
            [&["GetObject", "GetObjectVersion"], of_objects].concat(),
        ),
    ];
    if let Some(key) = &bucket.kms_key {
        let actions = if user == User::Reader {
            &["kms:Decrypt"][..]
        } else {
            &["kms:Decrypt", "kms:GenerateDataKey"]
        };
        let mut statement = json!({"Effect": "Allow", "Action": actions, "Resource": key});
        if let Some(at) = key.find("alias/") {
            // In `Resource`, an alias does not stand for its key.
            statement["Resource"] = "arn:*:kms:*:*:key/*".into();
            statement["Condition"] =
                json!({"ForAnyValue:StringEquals": {"kms:ResourceAliases": key[at..]}});
        } else if !key.starts_with("arn:") {
            statement["Resource"] = format!("arn:*:kms:*:*:key/{key}").into();
        }
        statements.push(statement);
    }
    Some(json!({"Version": "2012-10-17", "Statement": statements}))
}

/// Returns the commands after which nobody can delete a new object of an S3 bucket for 30 days.
pub(super) fn lock(
    S3 {
        bucket, endpoint, ..
    }: &S3,
) -> [String; 2] {
    let bucket = endpoint.as_ref().map_or_else(
        || bucket.clone(),
        |url| format!("{bucket} --endpoint-url {url}"),
    );
    let rule = json!({"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 30}}});
    [
        format!(
            "aws s3api put-bucket-versioning --bucket {bucket} --versioning-configuration Status=Enabled"
        ),
        format!(
            "aws s3api put-object-lock-configuration --bucket {bucket} --object-lock-configuration '{rule}'"
        ),
    ]
}

/// Returns what the writer of a backup must be allowed, and the commands that lock its bucket for 30 days.
pub fn protection(side: &Settings) -> Option<(String, [String; 2])> {
    Some(match &side.location {
        Location::Folder(_) => return None,
        Location::S3(bucket) => (policy(side, User::Shipper)?.to_string(), lock(bucket)),
        Location::Gcs { bucket, .. } => (
            "roles/storage.objectCreator and roles/storage.objectViewer".to_owned(),
            ["--retention-period=30d", "--lock-retention-period"]
                .map(|option| format!("gcloud storage buckets update gs://{bucket} {option}")),
        ),
        Location::Azure { account, container, .. } => (
            "a role with the data actions blobs/read and blobs/write".to_owned(),
            ["create --period 30", "lock --if-match ETAG"].map(|verb| {
                format!("az storage container immutability-policy {verb} --account-name {account} -c {container}")
            }),
        ),
    })
}

/// Returns a note that suggests S3's own replication instead of driftless, with the command that sets it up. Returns
/// `None` unless `source` and `sink` are both AWS buckets and have the same prefix.
pub fn replication(source: &Settings, sink: &Settings) -> Option<Finding> {
    let (Location::S3(from), Location::S3(to)) = (&source.location, &sink.location) else {
        return None;
    };
    if from.endpoint.is_some() || to.endpoint.is_some() || source.prefix != sink.prefix {
        return None;
    }
    let key = to.kms_key.as_deref().unwrap_or("KMS_KEY_ARN");
    let rule = json!({"Role": "ROLE_ARN", "Rules": [{
        "ID": "teleport", "Status": "Enabled", "Priority": 1, "Filter": {"Prefix": source.prefix},
        "DeleteMarkerReplication": {"Status": "Disabled"},
        "SourceSelectionCriteria": {"SseKmsEncryptedObjects": {"Status": "Enabled"}},
        "Destination": {"Bucket": arn(to), "EncryptionConfiguration": {"ReplicaKmsKeyID": key}},
    }]});
    let what = "S3 can copy new objects without driftless; prefer that if minutes of lag are acceptable, and existing \
                objects need no copy";
    let rule = rule.to_string().replace('\'', r"'\''");
    let advice = format!(
        "aws s3api put-bucket-replication --bucket {} --replication-configuration '{rule}'",
        from.bucket
    );
    Some(Finding {
        advice,
        ..Finding::note(what)
    })
}
