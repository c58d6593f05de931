//! Changes a pipeline's records in the checkpoint table. Each change is one transaction. [`super::checkpoint_records`]
//! describes the records, and [`driftless_core::conditional_sink`] decides what changes.
//!
//! The positions are in the checkpoint table, so they remain if an operator deletes the data table or restores it from
//! a backup. A claim detects this by the data table's id: DynamoDB gives a new table a new id, even under the same
//! name. The claim then replaces all lanes by a new set, called a *division*. Their checkpoint says that the
//! data is missing.

use aws_sdk_dynamodb::Client;
use aws_sdk_dynamodb::operation::transact_write_items::TransactWriteItemsError;
use aws_sdk_dynamodb::types::{AttributeValue, Delete, TransactWriteItem};
use driftless_core::conditional_sink::{CONFLICTS, ClaimedLane, StoredPipelineRecords};
use driftless_core::control_record::ControlRecordStore;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::lane_ownership::LaneTakeover;
use driftless_core::model::earlier_formats::is_mark;
use driftless_core::model::{LaneClaim, LaneRecord, PipelineId, TopicPartition};
use driftless_core::source::BoxedFuture;
use futures_util::{TryStreamExt as _, stream};

use crate::checkpoint_records::{
    DynamoLedgerFields, n, s, {self},
};
use crate::conditional_update::ConditionalUpdate;
use crate::connect::{DynamoTableClient, is_transient};
use crate::errors::{DynamoErrorCause, cause, of_cause, of_reason};
use crate::lane_writer::DynamoLaneWriter;
use crate::transaction_builder::{self, incomplete};
use crate::{format_1, read_checkpoints};

/// Claims a lane. Returns `None` if another process has changed a record since it was read. `table_id` is the id of the
/// data table. If a removed pipeline has left its reservation of the data table behind, `holder` names that pipeline.
pub(crate) async fn claim(
    access: &DynamoTableClient,
    claim: &LaneClaim,
    takeover: &LaneTakeover,
    stored: Option<StoredPipelineRecords<DynamoLedgerFields>>,
    table_id: String,
    holder: Option<String>,
) -> Result<Option<ClaimedLane<DynamoLaneWriter>>> {
    let division = match &stored {
        Some(stored) if !takeover.resets => stored.own.division.clone(),
        // The name is random, so that no later division uses it again.
        _ => uuid::Uuid::new_v4().simple().to_string()[..12].to_owned(),
    };
    let mut actions = Vec::new();
    if let Some(stored) = stored.as_ref().filter(|_| takeover.resets) {
        actions = end_lanes(access, &claim.pipeline, stored, claim.seen_commit.is_some())?;
    }
    let version = stored.as_ref().map_or(0, |stored| stored.own.version) + 1;
    let mut manifest =
        ConditionalUpdate::of(access.record_key(claim.pipeline.as_str(), checkpoint_records::MAIN));
    manifest.set(checkpoint_records::JSON, s(&takeover.record.manifest()));
    manifest.set("TableId", s(&table_id));
    manifest.set("Division", s(&division));
    manifest.set("Version", n(version));
    match stored.as_ref().map(|stored| &stored.own) {
        None => manifest.require_absent(),
        Some(own) if own.format_1.is_some() => {
            manifest.require_absent();
            if !store_inherited_slots(access, &claim.pipeline, own).await? {
                return Ok(None);
            }
            let same = [("Version", n(own.version))];
            actions.push(delete(access, claim.pipeline.as_str(), own.main(), &same)?);
        }
        Some(own) => manifest.require("Version", n(own.version)),
    }
    actions.push(manifest.action(&access.options().checkpoints)?);
    actions.push(lane_record(access, claim, takeover, &division)?);
    if !takeover.record.foreign {
        actions.push(reserve(access, &claim.pipeline, holder.as_deref())?);
    }
    if !write(access, &claim.to_string(), actions).await? {
        return Ok(None);
    }
    let lane = read_checkpoints::lane(access, &claim.pipeline, &division, claim.lane).await?;
    let lane = lane.filter(|lane| lane.epoch == takeover.lane.epoch);
    let lane = lane.ok_or_else(|| {
        Error::fenced(format!(
            "cannot {claim}: another process has claimed the lane"
        ))
    })?;
    if let Some(StoredPipelineRecords { own, .. }) = stored {
        // Ignore a failure. Old records do no harm, because their names are never used again.
        let old = if takeover.resets {
            &own.records[..]
        } else {
            &[]
        };
        remove(access, &claim.pipeline, own.leftovers.iter().chain(old))
            .await
            .unwrap_or_default();
    }
    let record = lane.record();
    let positions = super::lane_writer::CommittedPositions::of(&record, &lane);
    Ok(Some(ClaimedLane {
        record,
        positions,
        lane: DynamoLaneWriter::new(access, claim, &division, takeover.lane.epoch),
    }))
}

/// Gives the lanes of format 1 their own copies of the slots that they take from `base`, which changes no checkpoint.
/// Returns false if another process has written one of these slots meanwhile.
async fn store_inherited_slots(
    access: &DynamoTableClient,
    pipeline: &PipelineId,
    own: &DynamoLedgerFields,
) -> Result<bool> {
    let Some(migration) = &own.format_1 else {
        return Ok(true);
    };
    let name = pipeline.as_str();
    for slots in migration.inherited.chunks(checkpoint_records::SLOTS) {
        let mut actions = Vec::new();
        for (record, positions) in slots {
            let mut slot = ConditionalUpdate::of(access.record_key(name, record));
            slot.set("Positions", checkpoint_records::position_map(positions));
            slot.require_absent();
            actions.push(slot.action(&access.options().checkpoints)?);
        }
        if !write(access, "migrate the records of format 1", actions).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Builds the action that raises the epoch of the claimed lane, or creates the lane's record.
fn lane_record(
    access: &DynamoTableClient,
    claim: &LaneClaim,
    takeover: &LaneTakeover,
    division: &str,
) -> Result<TransactWriteItem> {
    let mut lane = ConditionalUpdate::of(access.record_key(
        claim.pipeline.as_str(),
        &checkpoint_records::lane(division, claim.lane),
    ));
    lane.set("Epoch", n(takeover.lane.epoch));
    if takeover.creates {
        let start = takeover
            .lane
            .checkpoint
            .iter()
            .map(|(name, at)| (name.clone(), Some(at.clone())));
        lane.set("Ahead", checkpoint_records::ahead(&start.collect()));
        lane.set("Number", n(0));
        lane.require_absent();
    } else {
        lane.require("Epoch", n(takeover.lane.epoch - 1));
        if let Some(number) = claim.seen_commit {
            lane.require("Number", n(number));
        }
    }
    lane.action(&access.options().checkpoints)
}

/// Builds the actions that delete the records of all claimed lanes. Each action requires that the lane's epoch is
/// unchanged. If `must_be_idle` is set, the lane's commit number must be unchanged, too.
fn end_lanes(
    access: &DynamoTableClient,
    pipeline: &PipelineId,
    stored: &StoredPipelineRecords<DynamoLedgerFields>,
    must_be_idle: bool,
) -> Result<Vec<TransactWriteItem>> {
    let claimed = (0..)
        .zip(&stored.record.lanes)
        .filter(|(_, lane)| lane.epoch > 0);
    let end = |(number, lane): (u16, &LaneRecord)| {
        let record = checkpoint_records::lane(&stored.own.division, number);
        let mut same = vec![("Epoch", n(lane.epoch))];
        same.extend(must_be_idle.then(|| ("Number", n(lane.number))));
        delete(access, pipeline.as_str(), &record, &same)
    };
    claimed.map(end).collect()
}

/// Builds the action that deletes a record, if its attributes have the values in `same`.
fn delete(
    access: &DynamoTableClient,
    pipeline: &str,
    record: &str,
    same: &[(&str, AttributeValue)],
) -> Result<TransactWriteItem> {
    let conditions: Vec<_> = same
        .iter()
        .map(|(name, _)| format!("#{name} = :{name}"))
        .collect();
    let mut delete = Delete::builder()
        .table_name(&access.options().checkpoints)
        .set_key(Some(access.record_key(pipeline, record)))
        .condition_expression(conditions.join(" AND "));
    for (name, value) in same {
        delete = delete
            .expression_attribute_names(format!("#{name}"), *name)
            .expression_attribute_values(format!(":{name}"), value.clone());
    }
    Ok(TransactWriteItem::builder()
        .delete(delete.build().map_err(|_| incomplete())?)
        .build())
}

/// Builds the action that reserves the data table for the pipeline of `pipeline`. If a removed pipeline has left its
/// reservation behind, `holder` names that pipeline, and the action takes over the reservation.
fn reserve(
    access: &DynamoTableClient,
    pipeline: &PipelineId,
    holder: Option<&str>,
) -> Result<TransactWriteItem> {
    let mut held =
        ConditionalUpdate::of(access.record_key(checkpoint_records::RESERVED, access.table()));
    let name = TopicPartition::pipeline(pipeline.as_str());
    held.set("By", s(name));
    held.require_absent_or("By", &[name, holder.unwrap_or(name)]);
    held.action(&access.options().checkpoints)
}

/// Writes the data table's `id` into the record of `pipeline`, unless the record already has one. The id is missing if
/// the pipeline was claimed before the table existed.
pub(crate) async fn note_table(
    access: &DynamoTableClient,
    pipeline: &PipelineId,
    id: &str,
) -> Result<()> {
    let mut record =
        ConditionalUpdate::of(access.record_key(pipeline.as_str(), checkpoint_records::MAIN));
    record.set("TableId", s(id));

    record.require("TableId", s(""));
    // If a condition does not hold, another claim has already recorded the id.
    let action = record.action(&access.options().checkpoints)?;
    write(
        access,
        &format!("record which table pipeline {pipeline} writes to"),
        vec![action],
    )
    .await
    .map(drop)
}

/// Runs the transaction `actions`. Returns false if DynamoDB refused it for a failed condition or a
/// conflict. If the answer is lost, returns an error. The caller must then read the records again, because
/// the transaction may have been applied.
async fn write(
    access: &DynamoTableClient,
    attempt: &str,
    actions: Vec<TransactWriteItem>,
) -> Result<bool> {
    let is_throttled = |error: &Error| matches!(error.kind(), ErrorKind::Throttled(_));
    CONFLICTS
        .retry(
            || write_once(access, attempt, actions.clone()),
            |written| written.as_ref().is_err_and(is_throttled),
        )
        .await
}

async fn write_once(
    access: &DynamoTableClient,
    attempt: &str,
    actions: Vec<TransactWriteItem>,
) -> Result<bool> {
    let client = access.client().await?;
    match client
        .transact_write_items()
        .set_transact_items(Some(actions))
        .send()
        .await
    {
        Ok(_) => Ok(true),
        Err(error) if matches!(cause(&error), DynamoErrorCause::Canceled) => {
            let reasons = match error.as_service_error() {
                Some(TransactWriteItemsError::TransactionCanceledException(error)) => {
                    error.cancellation_reasons()
                }
                _ => &[],
            };
            let is_error = |cause: &DynamoErrorCause| {
                *cause == DynamoErrorCause::Throttled
                    || (*cause != DynamoErrorCause::ConditionFailed && !is_transient(*cause))
            };
            reasons
                .iter()
                .filter_map(of_reason)
                .find(is_error)
                .map_or(Ok(false), |cause| Err(of_cause(attempt, cause)))
        }
        Err(error) if cause(&error) == DynamoErrorCause::Conflict => Ok(false),
        Err(error) => Err(access.translate_error(attempt, &error)),
    }
}

async fn remove(
    access: &DynamoTableClient,
    pipeline: &PipelineId,
    records: impl Iterator<Item = &String>,
) -> Result<()> {
    /// LIMIT: deletes in flight. Each needs a connection.
    const AT_ONCE: usize = 8;
    stream::iter(records.cloned().map(Ok).collect::<Vec<_>>())
        .try_for_each_concurrent(AT_ONCE, |record| async move {
            let table = &access.options().checkpoints;
            let key = access.record_key(pipeline.as_str(), &record);
            let delete = |client: Client| {
                client
                    .delete_item()
                    .table_name(table)
                    .set_key(Some(key.clone()))
                    .send()
            };
            access
                .send("delete old checkpoint records", delete)
                .await
                .map(drop)
        })
        .await
}

/// Increments the keepalive counter of the lane `number`. Takes the lane's epoch from `stored`.
pub(crate) async fn keepalive(
    access: &DynamoTableClient,
    pipeline: &PipelineId,
    number: u16,
    stored: &StoredPipelineRecords<DynamoLedgerFields>,
) -> Result<()> {
    let Some(lane) = stored.record.lanes.get(usize::from(number)) else {
        return Ok(());
    };
    let answer = access
        .client()
        .await?
        .update_item()
        .table_name(&access.options().checkpoints)
        .set_key(Some(access.record_key(
            pipeline.as_str(),
            &checkpoint_records::keepalive(&stored.own.division, number),
        )))
        .update_expression("SET #epoch = :epoch ADD #count :one")
        // A late keepalive of an older epoch must not count for a newer epoch.
        .condition_expression("attribute_not_exists(#epoch) OR #epoch <= :epoch")
        .expression_attribute_names("#epoch", "Epoch")
        .expression_attribute_names("#count", "Count")
        .expression_attribute_values(":epoch", n(lane.epoch))
        .expression_attribute_values(":one", n(1))
        .send()
        .await;
    match answer {
        Ok(_) => Ok(()),
        Err(error) if cause(&error) == DynamoErrorCause::ConditionFailed => Ok(()),
        Err(error) => Err(access.translate_error(
            &format!("send a keepalive for lane {number} of pipeline {pipeline}"),
            &error,
        )),
    }
}

/// Deletes the records of a pipeline. Returns false if the pipeline was claimed since `stored` was read.
pub(crate) async fn forget(
    access: &DynamoTableClient,
    pipeline: &PipelineId,
    stored: &StoredPipelineRecords<DynamoLedgerFields>,
) -> Result<bool> {
    let mut actions = end_lanes(access, pipeline, stored, false)?;
    actions.push(delete(
        access,
        pipeline.as_str(),
        stored.own.main(),
        &[("Version", n(stored.own.version))],
    )?);
    if !stored.record.foreign {
        actions.push(release(access, pipeline)?);
    }
    let is_gone = write(access, &format!("forget pipeline {pipeline}"), actions).await?;
    if is_gone {
        remove(
            access,
            pipeline,
            stored.own.leftovers.iter().chain(&stored.own.records),
        )
        .await?;
    }
    Ok(is_gone)
}

/// Builds the action that ends the reservation of the data table by `pipeline`, so that another pipeline may write to
/// it.
fn release(access: &DynamoTableClient, pipeline: &PipelineId) -> Result<TransactWriteItem> {
    let held = Delete::builder()
        .table_name(&access.options().checkpoints)
        .set_key(Some(
            access.record_key(checkpoint_records::RESERVED, access.table()),
        ))
        .condition_expression("attribute_not_exists(#by) OR #by = :pipeline")
        .expression_attribute_names("#by", "By")
        .expression_attribute_values(":pipeline", s(TopicPartition::pipeline(pipeline.as_str())))
        .build()
        .map_err(|_| incomplete())?;
    Ok(TransactWriteItem::builder().delete(held).build())
}

impl ControlRecordStore for DynamoTableClient {
    fn load(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(read_checkpoints::control(self))
    }

    fn swap<'a>(&'a self, seen: Option<&'a str>, new: &'a str) -> BoxedFuture<'a, bool> {
        Box::pin(async move {
            crate::create_tables::checkpoint_table(self).await?;
            let table = &self.options().checkpoints;
            let mut actions = Vec::new();
            let mut record =
                ConditionalUpdate::of(self.record_key(checkpoint_records::CONTROL, self.table()));
            record.set(checkpoint_records::JSON, s(new));
            match seen {
                Some(seen) if is_mark(seen) => {
                    record.require_absent();
                    let name = format_1::mark_name(self.table());
                    let mark = self.record_key(&name, format_1::MAIN);
                    actions.push(transaction_builder::delete(table, mark)?);
                }
                Some(seen) => record.require(checkpoint_records::JSON, s(seen)),
                None => record.require_absent(),
            }
            actions.push(record.action(table)?);
            // With one token for all attempts, DynamoDB reports success if only an answer was lost.
            let token = uuid::Uuid::new_v4().to_string();
            let send = |client: Client| {
                client
                    .transact_write_items()
                    .client_request_token(&token)
                    .set_transact_items(Some(actions.clone()))
                    .send()
            };
            let attempt = || async {
                match self.try_send(send).await? {
                    Ok(_) => Ok(Some(true)),
                    // The condition has failed, or else the table is busy.
                    Err(error) if cause(&error) == DynamoErrorCause::Canceled => {
                        Ok((self.load().await?.as_deref() != seen).then_some(false))
                    }
                    Err(error) => Err(self.translate_error("write the control record", &error)),
                }
            };
            let written = CONFLICTS
                .retry(attempt, |written| matches!(written, Ok(None)))
                .await?;
            written.ok_or_else(|| {
                Error::transient("cannot write the control record: the checkpoint table stays busy")
            })
        })
    }
}
