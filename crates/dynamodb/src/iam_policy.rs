//! Writes the AWS policies for a table: one for driftless, and one for auth servers. Pure.

use driftless_aws::{allow_key, partition};
use driftless_core::model::DataLayout;
use serde_json::{Value, json};

use crate::options::{DynamoOptions, DynamoPipelineSide};

/// The IAM actions that a Teleport auth server needs on its table and the table's stream. Taken from "DynamoDB backend"
/// in Teleport's reference. `CreateTable` is left out: with a wrong name or region, the server would create an empty
/// table, and a new cluster.
const SERVER: [&str; 17] = [
    "BatchWriteItem",
    "ConditionCheckItem",
    "DeleteItem",
    "DescribeContinuousBackups",
    "DescribeStream",
    "DescribeTable",
    "DescribeTimeToLive",
    "GetItem",
    "GetRecords",
    "GetShardIterator",
    "PutItem",
    "Query",
    "Scan",
    "UpdateContinuousBackups",
    "UpdateItem",
    "UpdateTable",
    "UpdateTimeToLive",
];

/// Returns the policy that auth servers need to use the table as their backend.
pub(crate) fn server_policy(options: &DynamoOptions) -> Value {
    let part = if options.is_audit { "index" } else { "stream" };
    let mut allowed = vec![
        allow(options, &options.table, &SERVER),
        allow(options, &format!("{}/{part}/*", options.table), &SERVER),
        // `driftless gate` reads from the checkpoint table whether the table was promoted.
        allow(options, &options.checkpoints, &["GetItem", "Query"]),
    ];
    allowed.extend(
        options
            .kms_key
            .iter()
            .map(|key| allow_key(key, &["kms:Decrypt"])),
    );
    if options.is_auto_scaled {
        let actions = [
            "application-autoscaling:PutScalingPolicy",
            "application-autoscaling:RegisterScalableTarget",
        ];
        allowed.push(json!({"Effect": "Allow", "Action": actions, "Resource": "*"}));
        let service = json!({"StringEquals": {"iam:AWSServiceName": "dynamodb.application-autoscaling.amazonaws.com"}});
        allowed.push(
            json!({"Effect": "Allow", "Action": "iam:CreateServiceLinkedRole", "Resource": "*", "Condition": service}),
        );
    }
    json!({"Version": "2012-10-17", "Statement": allowed})
}

/// Returns a policy statement that allows `actions` on the resource `table/<table>`: a table or, for example, its
/// stream. The statement applies to every account. If no region is configured, it applies to every region, too.
fn allow(options: &DynamoOptions, table: &str, actions: &[&str]) -> Value {
    let region = options.region.as_deref().unwrap_or("*");
    let actions: Vec<_> = actions
        .iter()
        .map(|action| format!("dynamodb:{action}"))
        .collect();
    let resource = format!(
        "arn:{}:dynamodb:{region}:*:table/{table}",
        partition(region)
    );
    json!({"Effect": "Allow", "Action": actions, "Resource": resource})
}

/// What an action is allowed on.
#[derive(Clone, Copy)]
pub(crate) enum IamResource {
    Table,
    Stream,
    Checkpoints,
}

/// Returns the actions that a side needs. The policy and `check` both come from this.
pub(crate) fn grants(options: &DynamoOptions) -> Vec<(IamResource, Vec<&'static str>)> {
    let mut table = vec![
        "DescribeTable",
        "DescribeTimeToLive",
        "DescribeContinuousBackups",
        "BatchGetItem",
    ];
    if options.role == DynamoPipelineSide::Source {
        table.push(if options.layout == DataLayout::Raw {
            "Scan"
        } else {
            "Query"
        });
        table.extend(options.manage_stream.then_some("UpdateTable"));
        return vec![
            (IamResource::Table, table),
            (
                IamResource::Stream,
                vec!["DescribeStream", "GetShardIterator", "GetRecords"],
            ),
            // If this table is a copy that was promoted, its checkpoint table holds the mark of the promotion.
            (IamResource::Checkpoints, vec!["Query", "GetItem"]),
        ];
    }

    // If the source's table is emptied (TRUNCATE), the destination is scanned for the items to delete.
    table.extend([
        "Query",
        "Scan",
        "PutItem",
        "DeleteItem",
        "CreateTable",
        "UpdateTimeToLive",
    ]);
    if options.recoverable || options.source.is_some() {
        table.push("UpdateContinuousBackups");
    }
    let checkpoints = vec![
        "DescribeTable",
        "CreateTable",
        "Query",
        "Scan",
        "GetItem",
        "PutItem",
        "UpdateItem",
        "DeleteItem",
        "ConditionCheckItem",
    ];
    vec![
        (IamResource::Table, table),
        (IamResource::Checkpoints, checkpoints),
    ]
}

/// Returns the actions that a side needs on its `sse_kms_key`.
pub(crate) fn key_actions(options: &DynamoOptions) -> &'static [&'static str] {
    match (&options.kms_key, options.role) {
        (None, _) => &[],
        (Some(_), DynamoPipelineSide::Source) => &["kms:Decrypt"],
        (Some(_), DynamoPipelineSide::Sink) => {
            &["kms:Decrypt", "kms:DescribeKey", "kms:CreateGrant"]
        }
    }
}

/// Returns the policy for the side with these `options`.
pub(crate) fn policy(options: &DynamoOptions) -> Value {
    let statement = |(resource, actions): (IamResource, Vec<_>)| match resource {
        IamResource::Table => allow(options, &options.table, &actions),
        IamResource::Stream => allow(options, &format!("{}/stream/*", options.table), &actions),
        IamResource::Checkpoints => allow(options, &options.checkpoints, &actions),
    };
    let mut statements: Vec<_> = grants(options).into_iter().map(statement).collect();
    statements.extend(
        options
            .kms_key
            .iter()
            .map(|key| allow_key(key, key_actions(options))),
    );
    if let Some(role) = &options.role_arn {
        // This statement is for the identity that assumes the role. All others are for the role itself.
        let assume = json!({"Effect": "Allow", "Action": "sts:AssumeRole", "Resource": role});
        statements.push(assume);
    }
    json!({"Version": "2012-10-17", "Statement": statements})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iam_policy_grants_the_minimum_on_named_tables() {
        let options = DynamoOptions {
            region: Some("cn-north-1".into()),
            ..DynamoOptions::new("s", DynamoPipelineSide::Source, "teleport")
        };
        let text = policy(&options).to_string();
        assert!(
            text.contains("arn:aws-cn:dynamodb:cn-north-1:*:table/teleport\""),
            "{text}"
        );
        assert!(
            text.contains(":table/teleport/stream/*\"") && text.contains("dynamodb:GetRecords"),
            "{text}"
        );
        for word in ["Put", "Delete", "Update", "Create", "Scan"] {
            assert!(!text.contains(word), "{word}: {text}");
        }
        let role = Some("arn:aws:iam::1:role/r".into());
        let text = policy(&DynamoOptions {
            manage_stream: true,
            role_arn: role,
            ..options
        })
        .to_string();
        assert!(
            text.contains("dynamodb:UpdateTable\"") && text.contains("sts:AssumeRole"),
            "{text}"
        );
        let sink = policy(&DynamoOptions::new(
            "s",
            DynamoPipelineSide::Sink,
            "teleport",
        ))
        .to_string();
        assert!(
            sink.contains("table/teleport_driftless\"") && !sink.contains("table/*"),
            "{sink}"
        );
        let server = server_policy(&DynamoOptions::new(
            "s",
            DynamoPipelineSide::Sink,
            "teleport",
        ))
        .to_string();
        assert!(
            server.contains("table/teleport/stream/*\"")
                && server.contains("table/teleport_driftless\""),
            "{server}"
        );
        assert!(
            !sink.contains("UpdateTable\"")
                && !sink.contains("DeleteTable")
                && !sink.contains("UpdateContinuous")
        );
    }
}
