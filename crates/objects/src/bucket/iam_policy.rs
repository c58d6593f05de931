//! Generates the IAM policies for a bucket, and the rule for S3's own replication. Pure.

use driftless_aws::{allow_key, partition};
use driftless_core::model::CheckFinding;
use serde_json::{Value, json};

use crate::config_keys::{ObjectEndpointSettings, ObjectLocation, S3Location};
use crate::object_layout::ObjectLayout;

/// The program that needs access to a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketPrincipal {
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

/// The actions that read a bucket's protections.
pub(super) const READ_SETTINGS: [&str; 4] = [
    "GetBucketVersioning",
    "GetBucketPublicAccessBlock",
    "GetEncryptionConfiguration",
    "GetBucketObjectLockConfiguration",
];
/// Those that set them.
const WRITE_SETTINGS: [&str; 4] = [
    "PutBucketVersioning",
    "PutBucketPublicAccessBlock",
    "PutEncryptionConfiguration",
    "PutBucketObjectLockConfiguration",
];

fn arn(bucket: &S3Location) -> String {
    format!(
        "arn:{}:s3:::{}",
        partition(bucket.region.as_deref().unwrap_or_default()),
        bucket.bucket
    )
}

/// Returns the policy that `user` needs for a side; `None` if the side is not in S3. No policy allows a delete.
pub fn policy(side: &ObjectEndpointSettings, user: BucketPrincipal) -> Option<Value> {
    let ObjectLocation::S3(bucket) = &side.location else {
        return None;
    };
    let (of_bucket, of_objects): (&[&str], &[&str]) = match user {
        BucketPrincipal::Reader if side.layout == ObjectLayout::Backup => (&[], &[]),
        BucketPrincipal::Reader => (
            &READ_SETTINGS,
            &["GetObjectTagging", "GetObjectVersionTagging"],
        ),
        BucketPrincipal::Shipper => (&["GetBucketObjectLockConfiguration"], &["PutObject"]),
        BucketPrincipal::Writer => (
            [READ_SETTINGS, WRITE_SETTINGS].as_flattened(),
            &["PutObject", "PutObjectTagging", "AbortMultipartUpload"],
        ),
        BucketPrincipal::AuthServer => (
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
    let owner = bucket.owner.as_deref().unwrap_or("${aws:PrincipalAccount}");
    let is_owned = json!({"StringEquals": {"s3:ResourceAccount": owner}});
    let allow = |resource: String, actions: Vec<&str>| {
        let actions: Vec<_> = actions
            .iter()
            .map(|action| format!("s3:{action}"))
            .collect();
        json!({"Effect": "Allow", "Action": actions, "Resource": resource, "Condition": is_owned})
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
        let actions = if user == BucketPrincipal::Reader {
            &["kms:Decrypt"][..]
        } else {
            &["kms:Decrypt", "kms:GenerateDataKey"]
        };
        statements.push(allow_key(key, actions));
    }
    if user == BucketPrincipal::Writer && bucket.owner.is_none() {
        statements.push(
            json!({"Effect": "Allow", "Action": ["s3:CreateBucket"], "Resource": arn(bucket)}),
        );
    }
    if let Some(role) = bucket
        .role_arn
        .as_ref()
        .filter(|_| user != BucketPrincipal::AuthServer)
    {
        // This statement is for the identity that assumes the role. All others are for the role itself.
        statements.push(json!({"Effect": "Allow", "Action": "sts:AssumeRole", "Resource": role}));
    }
    // Another store knows no accounts, and would refuse the policy.
    if bucket
        .endpoint
        .as_ref()
        .is_some_and(|url| !url.contains(".amazonaws.com"))
    {
        for statement in statements
            .iter_mut()
            .take(2)
            .filter_map(Value::as_object_mut)
        {
            statement.remove("Condition");
        }
    }
    Some(json!({"Version": "2012-10-17", "Statement": statements}))
}

/// Returns the actions of [`policy`].
pub(super) fn actions(side: &ObjectEndpointSettings, user: BucketPrincipal) -> Vec<String> {
    let policy = policy(side, user).unwrap_or_default();
    let statements = policy["Statement"].as_array().into_iter().flatten();
    statements
        .filter_map(|one| one["Action"].as_array())
        .flatten()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect()
}

/// Returns the policy with which a bucket lets in the writer of its backup and the gate, if they are in another account.
pub fn bucket_policy(backup: &ObjectEndpointSettings) -> Option<Value> {
    let ObjectLocation::S3(S3Location {
        owner: Some(_),
        role_arn: None,
        ..
    }) = &backup.location
    else {
        return None;
    };

    let mut statements = Vec::new();
    for (user, role) in [
        (BucketPrincipal::Shipper, "DRIFTLESS_ROLE_ARN"),
        (BucketPrincipal::Reader, "AUTH_SERVERS_ROLE_ARN"),
    ] {
        // The others are about its key.
        for statement in policy(backup, user)?["Statement"]
            .as_array_mut()?
            .iter_mut()
            .take(2)
        {
            statement["Principal"] = json!({"AWS": role});
            statements.push(statement.take());
        }
    }
    Some(json!({"Version": "2012-10-17", "Statement": statements}))
}

/// Returns the commands after which nobody can delete a new object of an S3 bucket for 30 days.
pub(super) fn lock(
    S3Location {
        bucket, endpoint, ..
    }: &S3Location,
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
pub fn protection(side: &ObjectEndpointSettings) -> Option<(String, [String; 2])> {
    Some(match &side.location {
        ObjectLocation::Folder(_) => return None,
        ObjectLocation::S3(bucket) => (policy(side, BucketPrincipal::Shipper)?.to_string(), lock(bucket)),
        ObjectLocation::Gcs { bucket, .. } => (
            "roles/storage.objectCreator and roles/storage.objectViewer".to_owned(),
            ["--retention-period=30d", "--lock-retention-period"]
                .map(|option| format!("gcloud storage buckets update gs://{bucket} {option}")),
        ),
        ObjectLocation::Azure { account, container, .. } => (
            "a role with the data actions blobs/read and blobs/write".to_owned(),
            ["create --period 30", "lock --if-match ETAG"].map(|verb| {
                format!("az storage container immutability-policy {verb} --account-name {account} -c {container}")
            }),
        ),
    })
}

/// Returns a note that suggests S3's own replication instead of driftless, with the command that sets it up. Returns
/// `None` unless `source` and `sink` are both AWS buckets and have the same prefix.
pub fn replication(
    source: &ObjectEndpointSettings,
    sink: &ObjectEndpointSettings,
) -> Option<CheckFinding> {
    let (ObjectLocation::S3(from), ObjectLocation::S3(to)) = (&source.location, &sink.location)
    else {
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
    Some(CheckFinding {
        advice,
        ..CheckFinding::note(what)
    })
}
