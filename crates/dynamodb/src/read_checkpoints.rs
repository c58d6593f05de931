//! Reads the records of pipelines from the checkpoint table, see [`super::checkpoint_records`].
//!
//! A read outside a transaction, even a consistent read, may see only a part of a concurrent commit. So a claim first
//! raises the lane's epoch, which fences off all older commits. Then the claim reads the lane's own item and the
//! positions in one transaction.

use aws_sdk_dynamodb::Client;
use aws_sdk_dynamodb::types::{Get, TransactGetItem};
use driftless_core::conditional_sink::{CONFLICTS, NeighbourPipelines, StoredPipelineRecords};
use driftless_core::error::{Error, Result};
use driftless_core::model::PipelineId;

use crate::checkpoint_records::{
    DynamoLaneRecord, DynamoLedgerFields, SLOTS, s, {self},
};
use crate::connect::{DynamoTableClient, SdkResult};
use crate::errors::{AwsSdkError, DynamoErrorCause, cause};
use crate::row_body::ItemAttributes;
use crate::transaction_builder::incomplete;
use crate::{create_tables, format_1};

/// Sends a request that names the checkpoint table's partition key. If the table refuses the name, tries the other one
/// that such a table can have. A reader may lack the right to describe the table.
async fn send_with_key<T, E: AwsSdkError, F: Future<Output = SdkResult<T, E>>>(
    access: &DynamoTableClient,
    request: impl Fn(Client, &'static str) -> F,
) -> Result<SdkResult<T, E>> {
    let key_name = access.checkpoint_key();
    let answer = access.try_send(|client| request(client, key_name)).await?;
    if !matches!(&answer, Err(error) if cause(error) == DynamoErrorCause::InvalidRequest) {
        return Ok(answer);
    }

    let other = match key_name {
        format_1::PARTITION_KEY => checkpoint_records::PIPELINE,
        _ => format_1::PARTITION_KEY,
    };
    let second = access.try_send(|client| request(client, other)).await?;
    if second.is_ok() {
        access.set_checkpoint_key(other);
    }
    Ok(second)
}

/// Reads the control record of the data table: see [`driftless_core::control_record::ControlRecordStore::load`].
pub(crate) async fn control(access: &DynamoTableClient) -> Result<Option<String>> {
    let read = || control_item(access, checkpoint_records::CONTROL, access.table());
    let mut stored = read().await?;
    if stored.is_none() && access.checkpoint_key() == format_1::PARTITION_KEY {
        let mark_name = format_1::mark_name(access.table());
        if let Some(mark) = control_item(access, &mark_name, format_1::MAIN).await? {
            return format_1::read_mark(&mark).map(Some);
        }
        // Another process may have just replaced the mark.
        stored = read().await?;
    }
    stored
        .map(|item| checkpoint_records::text(&item, checkpoint_records::JSON))
        .transpose()
}

async fn control_item(
    access: &DynamoTableClient,
    name: &str,
    record: &str,
) -> Result<Option<ItemAttributes>> {
    let get = |client: Client, key_name: &'static str| {
        client
            .get_item()
            .table_name(&access.options().checkpoints)
            .set_key(Some(checkpoint_records::key(key_name, name, record)))
            .consistent_read(true)
            .send()
    };
    match Box::pin(send_with_key(access, get)).await? {
        Ok(answer) => Ok(answer.item),
        Err(error) if cause(&error) == DynamoErrorCause::Missing => Ok(None),
        Err(error) => Err(access.translate_error("read the control record", &error)),
    }
}

/// Reads everything that is stored about `pipeline`; `None` if there is nothing.
///
/// # Errors
/// Refused, if the table is missing although this process `has_claimed` there. The service may only say so for a while.
pub(crate) async fn read(
    access: &DynamoTableClient,
    pipeline: &PipelineId,
    has_claimed: bool,
) -> Result<Option<StoredPipelineRecords<DynamoLedgerFields>>> {
    let attempt = format!("read the record of pipeline {pipeline}");
    let mut items = Vec::new();
    let mut start = None::<ItemAttributes>;
    loop {
        let query = |client: Client, key_name: &'static str| {
            client
                .query()
                .table_name(&access.options().checkpoints)
                .consistent_read(true)
                .key_condition_expression("#pipeline = :pipeline")
                .expression_attribute_names("#pipeline", key_name)
                .expression_attribute_values(":pipeline", s(pipeline.as_str()))
                .set_exclusive_start_key(start.clone())
                .send()
        };
        let answer = match Box::pin(send_with_key(access, query)).await? {
            Ok(answer) => answer,
            Err(error) if cause(&error) == DynamoErrorCause::Missing && has_claimed => {
                return Err(Error::refused(format!(
                    "cannot {attempt}: table {} is not found any more; if it was deleted, \
                     restart `driftless run` to copy everything again",
                    access.options().checkpoints
                )));
            }
            Err(error) if cause(&error) == DynamoErrorCause::Missing => return Ok(None),
            Err(error) => return Err(access.translate_error(&attempt, &error)),
        };
        items.extend(answer.items.unwrap_or_default());
        start = answer.last_evaluated_key;
        if start.is_none() {
            return checkpoint_records::read(&items).map_err(|error| error.during(&attempt));
        }
    }
}

/// Reads the records of the lane `number` in one transaction. Returns the lane, or `None` if it has no record.
pub(crate) async fn lane(
    access: &DynamoTableClient,
    pipeline: &PipelineId,
    division: &str,
    number: u16,
) -> Result<Option<DynamoLaneRecord>> {
    let mut records = vec![
        checkpoint_records::lane(division, number),
        checkpoint_records::keepalive(division, number),
    ];
    records.extend((0..SLOTS).map(|slot| checkpoint_records::at(division, number, slot)));

    let get = |record: &String| {
        let get = Get::builder().table_name(&access.options().checkpoints);
        let get = get
            .set_key(Some(access.record_key(pipeline.as_str(), record)))
            .build()
            .map_err(|_| incomplete())?;
        Ok(TransactGetItem::builder().get(get).build())
    };
    let gets = records.iter().map(get).collect::<Result<Vec<_>>>()?;
    let get_all = |client: Client| {
        client
            .transact_get_items()
            .set_transact_items(Some(gets.clone()))
            .send()
    };
    // The read is canceled while a commit changes one of the items.
    let answer = CONFLICTS.retry(
        || access.try_send(get_all),
        |answer| matches!(answer, Ok(Err(error)) if cause(error) == DynamoErrorCause::Canceled),
    );
    let answer = answer.await?.map_err(|error| {
        access.translate_error(
            &format!("read lane {number} of pipeline {pipeline}"),
            &error,
        )
    })?;
    let mut items = answer
        .responses
        .unwrap_or_default()
        .into_iter()
        .map(|part| part.item);
    let found = items.next().flatten();
    let keepalive = items.next().flatten();
    let Some(found) = found else { return Ok(None) };
    let mut lane = DynamoLaneRecord::read(&found)?;
    for (slot, item) in items
        .enumerate()
        .filter_map(|(slot, item)| Some((slot, item?)))
    {
        lane.slots
            .insert(slot, checkpoint_records::read_positions(&item)?);
    }
    lane.keepalive = keepalive
        .map(|keepalive| DynamoLaneRecord::read_keepalive(&keepalive))
        .transpose()?
        .unwrap_or_default();
    Ok(Some(lane))
}

/// Finds the other pipelines that write to the same table as `pipeline`. [`NeighbourPipelines::proof`] names the
/// pipeline that has reserved the table, if any. That pipeline may have no record, if an operator has deleted the
/// record by hand.
pub(crate) async fn neighbours(
    access: &DynamoTableClient,
    pipeline: &PipelineId,
) -> Result<NeighbourPipelines<Option<String>>> {
    let mut found = NeighbourPipelines {
        pipelines: Vec::new(),
        proof: None,
    };
    if create_tables::find_checkpoint_table(access)
        .await?
        .is_none()
    {
        return Ok(found);
    }
    let mut start = None::<ItemAttributes>;
    loop {
        let scan = |client: Client| {
            client
                .scan()
                .table_name(&access.options().checkpoints)
                .consistent_read(true)
                .filter_expression("#record IN (:one, :earlier) OR #pipeline = :held")
                .expression_attribute_names("#record", checkpoint_records::RECORD)
                .expression_attribute_names("#pipeline", access.checkpoint_key())
                .expression_attribute_values(":one", s(checkpoint_records::MAIN))
                .expression_attribute_values(":earlier", s(format_1::MAIN))
                .expression_attribute_values(":held", s(checkpoint_records::RESERVED))
                .set_exclusive_start_key(start.clone())
                .send()
        };
        let answer = access
            .send("read the records of all pipelines", scan)
            .await?;
        for item in answer.items() {
            let text = |name| {
                item.get(name)
                    .and_then(|text| text.as_s().ok())
                    .map_or("", String::as_str)
            };
            let name = text(access.checkpoint_key());
            if name.starts_with('!') {
                // The filter also finds the marker `UNFINISHED` of a table that is named `manifest`.
                if name == checkpoint_records::RESERVED
                    && text(checkpoint_records::RECORD) == access.table()
                {
                    found.proof = Some(text("By").to_owned());
                }
                continue;
            }
            let other = checkpoint_records::manifest(item)?;
            if name != pipeline.as_str() && other.target == access.table() {
                found.pipelines.push((name.to_owned(), other.foreign));
            }
        }
        start = answer.last_evaluated_key;
        if start.is_none() {
            return Ok(found);
        }
    }
}
