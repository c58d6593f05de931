//! Creates the tables of a destination: the checkpoint table and the data table. The data table gets the shape of
//! Teleport's own table, or of the source's table. This module never changes a table that another program created.
//!
//! A table is created in steps, because expiry and backups can be set only once it exists. Before the first step,
//! driftless writes a marker into the checkpoint table. After the last step, it deletes the marker. After a crash, the
//! marker tells the next process that the table is driftless's own and must be finished.

use std::time::Duration;

use aws_sdk_dynamodb::Client;
use aws_sdk_dynamodb::types::{
    AttributeDefinition, BillingMode, GlobalSecondaryIndex, KeySchemaElement, KeyType,
    LocalSecondaryIndex, OnDemandThroughput, PointInTimeRecoverySpecification, Projection,
    ProjectionType, ProvisionedThroughput, ScalarAttributeType, SseSpecification, SseType,
    StreamSpecification, StreamViewType, TableClass, TimeToLiveSpecification,
};
use driftless_core::backoff::RetryBackoff;
use driftless_core::error::{Error, Result};
use tokio::sync::OnceCell;

use crate::checkpoint_records::{
    PIPELINE, RECORD, {self},
};
use crate::connect::{DynamoTableClient, SdkResult};
use crate::describe_table::{
    DynamoTableDescription, describe, {self},
};
use crate::errors::{AwsSdkError, DynamoErrorCause, cause};
use crate::format_1;
use crate::table_definition::{
    DynamoTableDefinition, KeyAttributeDefinition, MaxThroughput, SecondaryIndexDefinition,
};
use crate::table_protection::TableProtection;

/// LIMIT: how long to wait until a new table is ready. That takes up to a minute, or several minutes with indexes.
const READY_TIMEOUT: Duration = Duration::from_secs(600);
/// The first and the longest pause between two checks whether a new table is ready. DynamoDB needs some seconds to
/// create a table, and an emulator none.
const POLL_PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

pub(crate) fn checkpoint_shape(key_name: &str) -> DynamoTableDefinition {
    let text = |name: &str| KeyAttributeDefinition {
        name: name.to_owned(),
        kind: 'S',
    };
    DynamoTableDefinition {
        hash: text(key_name),
        range: Some(text(RECORD)),
        expiry: None,
        stream: None,
        ..DynamoTableDefinition::teleport(None)
    }
}

/// Returns the description of the checkpoint table, if the table exists.
///
/// # Errors
/// Config if the table belongs to another program.
pub(crate) async fn find_checkpoint_table(
    access: &DynamoTableClient,
) -> Result<Option<DynamoTableDescription>> {
    let name = &access.options().checkpoints;
    let found = describe(access, name).await?;
    let is_format_1 = found
        .as_ref()
        .is_some_and(|found| found.shape.hash.name == format_1::PARTITION_KEY);
    let key_name = if is_format_1 {
        format_1::PARTITION_KEY
    } else {
        PIPELINE
    };
    access.set_checkpoint_key(key_name);

    match found {
        Some(found) if !found.shape.has_key_of(&checkpoint_shape(key_name)) => {
            Err(Error::config(format!(
                "cannot use table {name} for checkpoints: the table has key {}, so another program uses it; set another \
             `checkpoint_table`",
                found.shape.key()
            )))
        }
        found => Ok(found),
    }
}

/// Whether the table `name` is ready, and has the key of a checkpoint table.
pub(crate) async fn is_checkpoint_table(access: &DynamoTableClient, name: &str) -> Result<bool> {
    let found = describe(access, name).await?;
    Ok(found
        .is_some_and(|found| found.ready && found.shape.has_key_of(&checkpoint_shape(PIPELINE))))
}

/// Creates the checkpoint table unless it exists.
pub(crate) async fn checkpoint_table(access: &DynamoTableClient) -> Result<()> {
    let name = &access.options().checkpoints;
    match find_checkpoint_table(access).await? {
        Some(found) if found.ready => Ok(()),
        Some(_) => wait(access, name).await.map(drop),
        None => make(access, name, &checkpoint_shape(PIPELINE))
            .await
            .map(drop),
    }
}

/// Returns the description of the data table, if the table exists.
///
/// # Errors
/// Config if the table's key differs from the key in `shape`.
pub(crate) async fn find_data_table(
    access: &DynamoTableClient,
    shape: &DynamoTableDefinition,
) -> Result<Option<DynamoTableDescription>> {
    let name = access.table();
    match describe(access, name).await? {
        Some(found) if !found.shape.has_key_of(shape) => Err(Error::config(format!(
            "cannot write to table {name}: its key is {}, but the source's is {}; set `table_name` to a table that \
             does not exist yet",
            found.shape.key(),
            shape.key()
        ))),
        found => Ok(found),
    }
}

/// Creates the data table from `shape` and the configured billing, unless the table exists. If an earlier process began
/// to create the table, finishes its setup. Returns the table's id. The checkpoint table must exist, see
/// [`checkpoint_table`].
pub(crate) async fn data_table(
    access: &DynamoTableClient,
    shape: &DynamoTableDefinition,
) -> Result<String> {
    let name = access.table();
    let protection = OnceCell::new();
    let wanted = || protection.get_or_init(|| Box::pin(TableProtection::wanted(access)));
    let table = match find_data_table(access, shape).await? {
        Some(found) => {
            warn_if_expiry_differs(access, shape).await;
            if found.ready {
                found
            } else {
                wait(access, name).await?
            }
        }
        None => {
            let mut paid = shape.clone().with_billing(&access.options().capacity);
            paid.protected |= wanted().await.against_deletion;
            paid.kms |= wanted().await.kms;
            log_differences(access, shape, &paid);
            mark_unfinished(access).await?;
            make(access, name, &paid).await?
        }
    };
    if is_unfinished(access).await? {
        enable_expiry(access, shape).await?;
        if wanted().await.recovery {
            enable_backups(access).await?;
        }
        mark_finished(access).await?;
    }
    Ok(table.id)
}

/// Logs how the new table, `made`, differs from the source's table.
fn log_differences(
    access: &DynamoTableClient,
    source: &DynamoTableDefinition,
    made: &DynamoTableDefinition,
) {
    let table = access.table();
    let write = |shape: &DynamoTableDefinition| shape.units.map(|(_, write)| write);
    if made.kms && access.options().kms_key.is_none() {
        tracing::warn!(
            table,
            "creating the table with the KMS key aws/dynamodb; `sse_kms_key` names one of your own"
        );
    }
    if let (Some(source_units), Some(units), None) =
        (write(source), write(made), access.options().capacity.write)
    {
        tracing::info!(
            table,
            "creating the table with {units} write units a second, where the source has {source_units}; driftless \
             writes in transactions, which take twice as many units; to choose another number, set \
             `write_capacity_units`"
        );
    }
}

/// Warns if the destination's table expires items that the source keeps. Does nothing if the table's TTL setting cannot
/// be read, because the permission to read it is optional.
async fn warn_if_expiry_differs(access: &DynamoTableClient, source: &DynamoTableDefinition) {
    let table = access.table();
    if let Ok(Some(attribute)) = describe_table::expiry(access).await
        && source.expiry.as_ref() != Some(&attribute)
    {
        tracing::warn!(
            table,
            attribute,
            "DynamoDB deletes items of this table by an expiry attribute that the source's table does not use; turn \
             that expiry off with `aws dynamodb update-time-to-live`"
        );
    }
}

/// Records in the checkpoint table that the data table is being created.
async fn mark_unfinished(access: &DynamoTableClient) -> Result<()> {
    let ours = &access.options().checkpoints;
    let item = access.record_key(checkpoint_records::UNFINISHED, access.table());
    let put = |client: Client| {
        client
            .put_item()
            .table_name(ours)
            .set_item(Some(item.clone()))
            .send()
    };
    access
        .send("record that the table is being created", put)
        .await
        .map(drop)
}

/// Whether driftless began to create the data table and has not finished it.
async fn is_unfinished(access: &DynamoTableClient) -> Result<bool> {
    let ours = &access.options().checkpoints;
    let key = access.record_key(checkpoint_records::UNFINISHED, access.table());
    let get = |client: Client| {
        client
            .get_item()
            .table_name(ours)
            .set_key(Some(key.clone()))
            .consistent_read(true)
            .send()
    };
    Ok(access
        .send("check whether the table was fully created", get)
        .await?
        .item
        .is_some())
}

/// Deletes the marker that [`mark_unfinished`] wrote.
async fn mark_finished(access: &DynamoTableClient) -> Result<()> {
    let ours = &access.options().checkpoints;
    let key = access.record_key(checkpoint_records::UNFINISHED, access.table());
    let delete = |client: Client| {
        client
            .delete_item()
            .table_name(ours)
            .set_key(Some(key.clone()))
            .send()
    };
    access
        .send("record that the table is fully created", delete)
        .await
        .map(drop)
}

async fn make(
    access: &DynamoTableClient,
    name: &str,
    shape: &DynamoTableDefinition,
) -> Result<DynamoTableDescription> {
    let attributes = definitions(shape)?;
    let key = key_of(shape)?;
    let global = shape
        .global
        .iter()
        .map(global)
        .collect::<Result<Vec<_>>>()?;
    let local = shape.local.iter().map(local).collect::<Result<Vec<_>>>()?;
    let units = shape.units.map(units).transpose()?;
    let billing = if units.is_some() {
        BillingMode::Provisioned
    } else {
        BillingMode::PayPerRequest
    };
    let view = shape.stream.as_deref().map(StreamViewType::from);
    let stream = view.map(|view| {
        StreamSpecification::builder()
            .stream_enabled(true)
            .stream_view_type(view)
            .build()
    });
    let stream = stream.transpose().map_err(|_| incomplete())?;
    let encryption = shape.kms.then(|| {
        SseSpecification::builder()
            .enabled(true)
            .sse_type(SseType::Kms)
            .set_kms_master_key_id(access.options().kms_key.clone())
            .build()
    });
    let create = |client: Client| {
        client
            .create_table()
            .table_name(name)
            .set_attribute_definitions(Some(attributes.clone()))
            .set_key_schema(Some(key.clone()))
            .set_global_secondary_indexes(Some(global.clone()).filter(|all| !all.is_empty()))
            .set_local_secondary_indexes(Some(local.clone()).filter(|all| !all.is_empty()))
            .billing_mode(billing.clone())
            .set_provisioned_throughput(units.clone())
            .set_stream_specification(stream.clone())
            .set_sse_specification(encryption.clone())
            .set_on_demand_throughput(most(shape.most))
            .set_deletion_protection_enabled(shape.protected.then_some(true))
            .set_table_class(
                shape
                    .infrequent
                    .then_some(TableClass::StandardInfrequentAccess),
            )
            .send()
    };
    // `InUse` means that another process has created the table, or that the answer to the first try was lost.
    if let Err(error) = access.try_send(create).await?
        && cause(&error) != DynamoErrorCause::InUse
    {
        return Err(access.translate_error(&format!("create table {name}"), &error));
    }
    wait(access, name).await
}

async fn wait(access: &DynamoTableClient, name: &str) -> Result<DynamoTableDescription> {
    let ready = || async { Result::Ok(describe(access, name).await?.filter(|found| found.ready)) };
    let polls = RetryBackoff::new(POLL_PAUSES.0, POLL_PAUSES.1).within(READY_TIMEOUT);
    let late = || {
        Error::transient(format!(
            "cannot use table {name}: it is not ready after ten minutes"
        ))
    };
    polls
        .retry(ready, |found| matches!(found, Ok(None)))
        .await?
        .ok_or_else(late)
}

async fn enable_expiry(access: &DynamoTableClient, shape: &DynamoTableDefinition) -> Result<()> {
    let Some(attribute) = &shape.expiry else {
        return Ok(());
    };
    let is_set =
        async || Ok::<_, Error>(describe_table::expiry(access).await?.as_ref() == Some(attribute));
    // The service refuses to set an expiry that is set already.
    if is_set().await? {
        return Ok(());
    }
    let ttl = TimeToLiveSpecification::builder()
        .enabled(true)
        .attribute_name(attribute)
        .build();
    let name = access.table();
    let ttl = ttl.map_err(|_| incomplete())?;
    let set = |client: Client| {
        client
            .update_time_to_live()
            .table_name(name)
            .time_to_live_specification(ttl.clone())
            .send()
    };
    match change_new_table(access, set).await? {
        Ok(_) => Ok(()),
        // An earlier try succeeded, but its answer was lost.
        Err(_) if is_set().await? => Ok(()),
        Err(error) => {
            Err(access.translate_error(&format!("set the expiry of table {name}"), &error))
        }
    }
}

async fn enable_backups(access: &DynamoTableClient) -> Result<()> {
    let backups = PointInTimeRecoverySpecification::builder()
        .point_in_time_recovery_enabled(true)
        .build();
    let name = access.table();
    let backups = backups.map_err(|_| incomplete())?;
    let set = |client: Client| {
        client
            .update_continuous_backups()
            .table_name(name)
            .point_in_time_recovery_specification(backups.clone())
            .send()
    };
    let attempt = format!("turn on the continuous backups of table {name}");
    change_new_table(access, set)
        .await?
        .map(drop)
        .map_err(|error| access.translate_error(&attempt, &error))
}

/// Sends a change of a table's settings. A table that has just become active refuses those for a while.
async fn change_new_table<T, E: AwsSdkError, F>(
    access: &DynamoTableClient,
    request: impl Fn(Client) -> F,
) -> Result<SdkResult<T, E>>
where
    F: Future<Output = SdkResult<T, E>>,
{
    let is_early = |error| {
        matches!(
            error,
            DynamoErrorCause::InUse | DynamoErrorCause::Missing | DynamoErrorCause::Limit
        )
    };
    RetryBackoff::new(POLL_PAUSES.0, POLL_PAUSES.1)
        .within(READY_TIMEOUT)
        .retry(
            || access.try_send(&request),
            |answer| matches!(answer, Ok(Err(error)) if is_early(cause(error))),
        )
        .await
}

fn definitions(shape: &DynamoTableDefinition) -> Result<Vec<AttributeDefinition>> {
    let one = |part: &KeyAttributeDefinition| {
        let kind = ScalarAttributeType::from(part.kind.to_string().as_str());
        AttributeDefinition::builder()
            .attribute_name(&part.name)
            .attribute_type(kind)
            .build()
            .map_err(|_| incomplete())
    };
    std::iter::once(&shape.hash)
        .chain(&shape.range)
        .chain(&shape.others)
        .map(one)
        .collect()
}

fn key_of(shape: &DynamoTableDefinition) -> Result<Vec<KeySchemaElement>> {
    let range = shape
        .range
        .as_ref()
        .map(|range| (range.name.clone(), false));
    [Some((shape.hash.name.clone(), true)), range]
        .into_iter()
        .flatten()
        .map(|part| element(&part))
        .collect()
}

fn element((name, hash): &(String, bool)) -> Result<KeySchemaElement> {
    let role = if *hash { KeyType::Hash } else { KeyType::Range };
    KeySchemaElement::builder()
        .attribute_name(name)
        .key_type(role)
        .build()
        .map_err(|_| incomplete())
}

fn projection(index: &SecondaryIndexDefinition) -> Projection {
    let include = Some(index.include.clone()).filter(|names| !names.is_empty());
    let kind = ProjectionType::from(index.projection.as_str());
    Projection::builder()
        .projection_type(kind)
        .set_non_key_attributes(include)
        .build()
}

fn global(index: &SecondaryIndexDefinition) -> Result<GlobalSecondaryIndex> {
    let key = index.key.iter().map(element).collect::<Result<_>>()?;
    GlobalSecondaryIndex::builder()
        .index_name(&index.name)
        .set_key_schema(Some(key))
        .projection(projection(index))
        .set_provisioned_throughput(index.units.map(units).transpose()?)
        .set_on_demand_throughput(most(index.most))
        .build()
        .map_err(|_| incomplete())
}

fn local(index: &SecondaryIndexDefinition) -> Result<LocalSecondaryIndex> {
    let key = index.key.iter().map(element).collect::<Result<_>>()?;
    let local = LocalSecondaryIndex::builder()
        .index_name(&index.name)
        .set_key_schema(Some(key));
    local
        .projection(projection(index))
        .build()
        .map_err(|_| incomplete())
}

fn units((read, write): (i64, i64)) -> Result<ProvisionedThroughput> {
    let units = ProvisionedThroughput::builder()
        .read_capacity_units(read)
        .write_capacity_units(write);
    units.build().map_err(|_| incomplete())
}

/// Returns the throughput limits of a new on-demand table. The table gets the source's read limit, but no write limit.
/// driftless writes in transactions, which take twice as many units as plain writes. With the source's write limit, the
/// copy would never catch up.
fn most((read, _): MaxThroughput) -> Option<OnDemandThroughput> {
    read.map(|read| {
        OnDemandThroughput::builder()
            .max_read_request_units(read)
            .build()
    })
}

fn incomplete() -> Error {
    Error::bug("cannot create a table: its description is incomplete")
}
