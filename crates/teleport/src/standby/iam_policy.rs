//! What the standby's auth servers need at AWS beside their tables and buckets. Sources: "AWS KMS" and "Athena" in
//! Teleport's documentation.

use serde_json::{Value, json};

use super::StandbyCluster;
use crate::init::store_uri::StoreUri;

impl StandbyCluster {
    /// Returns the IAM policy with which they use their keys in KMS, and their audit log in Athena.
    pub fn policy(&self) -> Value {
        let uris = &self.config()["teleport"]["storage"]["audit_events_uri"];
        let uris = uris
            .as_array()
            .map_or(std::slice::from_ref(uris), Vec::as_slice);
        let logs = uris
            .iter()
            .filter_map(|uri| StoreUri::parse(uri.as_str()?).ok());

        let mut statements = self.kms();
        statements.extend(
            logs.filter(|uri| uri.scheme == "athena")
                .flat_map(|uri| athena(&uri)),
        );
        json!({"Statement": statements})
    }

    /// A rotation, and each new kind of authority after an upgrade, creates keys.
    fn kms(&self) -> Vec<Value> {
        let service = &self.config()["auth_service"];
        if service["ca_key_params"]["aws_kms"].is_null() {
            return Vec::new();
        }

        let name = service["cluster_name"].as_str().unwrap_or("*");
        let only = |mut statement: Value, key: &str, value: &str| {
            statement["Condition"] = json!({"StringLike": {key: value}});
            statement
        };
        let of_keys = [
            "Decrypt",
            "DescribeKey",
            "GetPublicKey",
            "ReplicateKey",
            "ScheduleKeyDeletion",
            "Sign",
            "UpdatePrimaryRegion",
        ];
        vec![
            only(
                allow("kms", &of_keys, "arn:*:kms:*:*:key/*"),
                "aws:ResourceTag/TeleportCluster",
                name,
            ),
            only(
                allow("kms", &["CreateKey", "TagResource"], "*"),
                "aws:RequestTag/TeleportCluster",
                name,
            ),
            only(
                allow("iam", &["CreateServiceLinkedRole"], "*"),
                "iam:AWSServiceName",
                "mrk.kms.amazonaws.com",
            ),
            allow("kms", &["ListKeys", "ListResourceTags"], "*"),
        ]
    }
}

fn allow(service: &str, actions: &[&str], resource: &str) -> Value {
    let actions: Vec<_> = actions
        .iter()
        .map(|action| format!("{service}:{action}"))
        .collect();
    json!({"Effect": "Allow", "Action": actions, "Resource": resource})
}

fn athena(uri: &StoreUri) -> Vec<Value> {
    let options = uri.parameters();
    let (database, table) = uri.host.split_once('.').unwrap_or((&uri.host, "*"));
    let workgroup = options.str("workgroup").unwrap_or("primary");

    let mut all = vec![allow(
        "athena",
        &[
            "StartQueryExecution",
            "GetQueryExecution",
            "GetQueryResults",
        ],
        &format!("arn:*:athena:*:*:workgroup/{workgroup}"),
    )];
    for part in [
        "catalog",
        &format!("database/{database}"),
        &format!("table/{database}/{table}"),
    ] {
        all.push(allow(
            "glue",
            &["GetTable", "GetTableVersion", "GetTableVersions"],
            &format!("arn:*:glue:*:*:{part}"),
        ));
    }
    if let Some(topic) = options
        .str("topicArn")
        .filter(|topic| topic.starts_with("arn:"))
    {
        all.push(allow("sns", &["Publish"], topic));
    }
    if let Some(queue) = options
        .str("queueURL")
        .and_then(|url| StoreUri::parse(url).ok())
    {
        all.push(allow(
            "sqs",
            &["SendMessage", "ReceiveMessage", "DeleteMessage"],
            &format!("arn:*:sqs:*{}", queue.path.replace('/', ":")),
        ));
    }

    let locations = ["locationS3", "largeEventsS3", "athenaResultsS3"]
        .map(|key| StoreUri::parse(options.str(key)?).ok());
    for StoreUri { host, path, .. } in locations.into_iter().flatten() {
        all.push(allow(
            "s3",
            &[
                "GetBucketLocation",
                "ListBucket",
                "ListBucketVersions",
                "ListBucketMultipartUploads",
            ],
            &format!("arn:*:s3:::{host}"),
        ));
        all.push(allow(
            "s3",
            &[
                "GetObject",
                "GetObjectVersion",
                "PutObject",
                "AbortMultipartUpload",
                "ListMultipartUploadParts",
            ],
            &format!("arn:*:s3:::{host}{}/*", path.trim_end_matches('/')),
        ));
    }
    all
}
