//! Tries each action of a side's policy, by reads and by writes whose condition cannot hold.
//!
//! AWS authorises a request before it looks at the table. So any answer but a denial proves the right, even if the table
//! does not exist yet.

use std::collections::BTreeSet;

use aws_sdk_dynamodb::Client;
use aws_sdk_dynamodb::primitives::Blob;
use aws_sdk_dynamodb::types::{
    AttributeValue, ConditionCheck, Delete, KeysAndAttributes, Put, TransactWriteItem, Update,
};
use driftless_core::error::Result;
use driftless_core::model::CheckFinding;
use futures_util::future::join_all;
use tokio::sync::Semaphore;

use crate::connect::{DynamoTableClient, SdkResult};
use crate::describe_table::DynamoTableDescription;
use crate::errors::{AwsSdkError, DynamoErrorCause, cause};
use crate::iam_policy::{self, IamResource};
use crate::options::DynamoCaptureSetting;
use crate::row_body::ItemAttributes;
use crate::stream::{DynamoStreamsClient, ShardReadError};
use crate::table_definition::{DynamoTableDefinition, KeyAttributeDefinition};
use crate::{create_tables, transaction_builder};

const NEVER: &str = "attribute_exists(#key) AND attribute_not_exists(#key)";
const PROBE: &str = "!driftless-check";
/// LIMIT: requests at a time. Each needs a connection.
const AT_ONCE: usize = 3;

/// Returns an error for each right that is missing, and names those that were not tried.
pub(crate) async fn findings(
    access: &DynamoTableClient,
    table: Option<&DynamoTableDescription>,
) -> Vec<CheckFinding> {
    let options = access.options();
    let mut found = Vec::new();
    let mut untried = BTreeSet::new();

    for (resource, actions) in iam_policy::grants(options) {
        let (name, shape) = match resource {
            IamResource::Table => (
                &options.table,
                table.map_or_else(
                    || DynamoTableDefinition::teleport(None),
                    |table| table.shape.clone(),
                ),
            ),
            IamResource::Checkpoints => (
                &options.checkpoints,
                create_tables::checkpoint_shape(access.checkpoint_key()),
            ),
            IamResource::Stream if options.changes == DynamoCaptureSetting::Compare => continue,
            IamResource::Stream => {
                match try_stream(access, table).await {
                    Ok(true) => {}
                    Ok(false) => untried.extend(actions),
                    Err(error) => found.push(CheckFinding::of_error(&error)),
                }
                continue;
            }
        };

        let probe = TablePermissionProbe {
            access,
            name,
            shape,
            turns: Semaphore::new(AT_ONCE),
        };
        let answers = join_all(
            actions
                .iter()
                .map(|action| Box::pin(probe.try_action(action))),
        )
        .await;
        for (action, answer) in actions.into_iter().zip(answers) {
            match answer {
                Ok(true) => {}
                Ok(false) => untried.extend([action]),
                Err(error) => found.push(CheckFinding::of_error(&error)),
            }
        }
    }

    let mut untried: Vec<_> = untried
        .iter()
        .map(|action| format!("dynamodb:{action}"))
        .collect();
    untried.extend(
        iam_policy::key_actions(options)
            .iter()
            .filter(|_| table.is_none())
            .map(|action| (*action).to_owned()),
    );
    if !untried.is_empty() {
        found.push(CheckFinding::info(format!(
            "rights not tried: {}",
            untried.join(", ")
        )));
    }
    found
}

/// Reads one page, if the table has a stream. Prefers a closed shard, which no auth server reads.
async fn try_stream(
    access: &DynamoTableClient,
    table: Option<&DynamoTableDescription>,
) -> Result<bool> {
    let Some(arn) = table.and_then(|table| table.stream.as_ref()) else {
        return Ok(false);
    };
    let streams = DynamoStreamsClient::new(access);
    let listing = streams.list(arn).await?;
    let Some(shard) = listing.shards.iter().max_by_key(|shard| shard.closed) else {
        return Ok(false);
    };

    let iterator = streams.prove(arn, &shard.id, None).await?;
    match streams.page(&shard.id, &iterator).await {
        Err(ShardReadError::Permanent(error)) => Err(error),
        Err(ShardReadError::Transient(_)) => Ok(false),
        _ => Ok(true),
    }
}

struct TablePermissionProbe<'a> {
    access: &'a DynamoTableClient,
    name: &'a str,
    shape: DynamoTableDefinition,
    turns: Semaphore,
}

impl TablePermissionProbe<'_> {
    /// Returns false if `action` cannot be tried without an effect.
    async fn try_action(&self, action: &str) -> Result<bool> {
        let name = self.name;
        let hash = &self.shape.hash;
        match action {
            "DescribeTable" => {
                self.send(|client| client.describe_table().table_name(name).send())
                    .await
            }
            "DescribeTimeToLive" => {
                self.send(|client| client.describe_time_to_live().table_name(name).send())
                    .await
            }
            "DescribeContinuousBackups" => {
                self.send(|client| client.describe_continuous_backups().table_name(name).send())
                    .await
            }
            "Scan" => {
                self.send(|client| client.scan().table_name(name).limit(1).send())
                    .await
            }
            "GetItem" => {
                self.send(|client| {
                    client
                        .get_item()
                        .table_name(name)
                        .set_key(Some(self.key()))
                        .send()
                })
                .await
            }
            "Query" => {
                self.send(|client| {
                    client
                        .query()
                        .table_name(name)
                        .key_condition_expression("#key = :key")
                        .expression_attribute_names("#key", &hash.name)
                        .expression_attribute_values(":key", value_of(hash))
                        .limit(1)
                        .send()
                })
                .await
            }
            "BatchGetItem" => {
                let keys = KeysAndAttributes::builder()
                    .keys(self.key())
                    .build()
                    .map_err(|_| transaction_builder::incomplete())?;
                self.send(|client| {
                    client
                        .batch_get_item()
                        .request_items(name, keys.clone())
                        .send()
                })
                .await
            }
            _ => match self.futile_write(action) {
                Some(write) => {
                    self.send(|client| {
                        client
                            .transact_write_items()
                            .transact_items(write.clone())
                            .send()
                    })
                    .await
                }
                None => Ok(false),
            },
        }
    }

    /// `run` writes only in transactions, and a policy can tell those from single writes.
    fn futile_write(&self, action: &str) -> Option<TransactWriteItem> {
        macro_rules! never {
            ($builder:expr) => {
                $builder
                    .table_name(self.name)
                    .condition_expression(NEVER)
                    .expression_attribute_names("#key", &self.shape.hash.name)
                    .build()
                    .ok()?
            };
        }

        let key = Some(self.key());
        let write = TransactWriteItem::builder();
        let write = match action {
            "PutItem" => write.put(never!(Put::builder().set_item(key))),
            "DeleteItem" => write.delete(never!(Delete::builder().set_key(key))),
            "UpdateItem" => write.update(never!(
                Update::builder()
                    .set_key(key)
                    .update_expression("REMOVE Probe")
            )),
            "ConditionCheckItem" => {
                write.condition_check(never!(ConditionCheck::builder().set_key(key)))
            }
            _ => return None,
        };
        Some(write.build())
    }

    fn key(&self) -> ItemAttributes {
        let parts = std::iter::once(&self.shape.hash).chain(&self.shape.range);
        parts
            .map(|part| (part.name.clone(), value_of(part)))
            .collect()
    }

    async fn send<T, E: AwsSdkError, F>(&self, request: impl Fn(Client) -> F) -> Result<bool>
    where
        F: Future<Output = SdkResult<T, E>>,
    {
        let _turn = self.turns.acquire().await;
        let Err(error) = Box::pin(self.access.try_send(request)).await? else {
            return Ok(true);
        };
        match cause(&error) {
            DynamoErrorCause::Denied => Err(self
                .access
                .translate_error(&format!("use table {}", self.name), &error)),
            cause => Ok(matches!(
                cause,
                DynamoErrorCause::Missing
                    | DynamoErrorCause::Canceled
                    | DynamoErrorCause::Throttled
            )),
        }
    }
}

fn value_of(part: &KeyAttributeDefinition) -> AttributeValue {
    match part.kind {
        'N' => AttributeValue::N("0".to_owned()),
        'B' => AttributeValue::B(Blob::new(PROBE)),
        _ => AttributeValue::S(PROBE.to_owned()),
    }
}
