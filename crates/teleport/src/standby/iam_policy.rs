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
        let mut all = Vec::new();
        // Teleport gives the first tag to keys that sign, and the second to the keys of recordings.
        for (tag, usage) in [
            ("TeleportCluster", "Sign"),
            ("TeleportClusterEncryption", "Decrypt"),
        ] {
            let mut actions = vec![
                usage,
                "DescribeKey",
                "GetPublicKey",
                "ReplicateKey",
                "ScheduleKeyDeletion",
                "UpdatePrimaryRegion",
            ];
            // The replica of any key gets the first tag.
            actions.extend((usage == "Sign").then_some("Decrypt"));
            let of_keys = allow("kms", &actions, "arn:*:kms:*:*:key/*");
            all.push(only(of_keys, &format!("aws:ResourceTag/{tag}"), name));
            let of_new_keys = allow("kms", &["CreateKey", "TagResource"], "*");
            all.push(only(of_new_keys, &format!("aws:RequestTag/{tag}"), name));
        }
        all.push(only(
            allow("iam", &["CreateServiceLinkedRole"], "*"),
            "iam:AWSServiceName",
            "mrk.kms.amazonaws.com",
        ));
        all.push(allow("kms", &["ListKeys", "ListResourceTags"], "*"));
        all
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

    let locations = ["locationS3", "largeEventsS3", "queryResultsS3"]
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_policy_covers_the_results_of_queries_and_the_keys_of_recordings() {
        let file = "teleport: {storage: {audit_events_uri: 'athena://db.t?locationS3=s3://log&queryResultsS3=s3://results/q'}}\n\
            auth_service: {ca_key_params: {aws_kms: {region: us-west-2}}}";
        let mut standby = StandbyCluster::default();
        standby.read("standby.yaml", file).unwrap();
        let policy = standby.policy().to_string();
        for expected in [
            ":::results/q/*",
            "aws:ResourceTag/TeleportClusterEncryption",
            "aws:RequestTag/TeleportClusterEncryption",
        ] {
            assert!(policy.contains(expected), "{policy}");
        }
    }
}
