//! Converts a record of a stream into a change. The change has the same key and body as a scan returns for the item.
//! Pure.
//!
//! Only a deletion by expiry has a `userIdentity`.
//! Old images, which show an item before its change, are ignored.

use aws_sdk_dynamodb::types::AttributeValue;
use aws_sdk_dynamodbstreams::types::{AttributeValue as Streamed, OperationType, Record};
use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangeOp, UnixMicros};

use super::shard_offset::ShardOffset;
use crate::key_codec::{DynamoKeyCodec, TELEPORT};
use crate::row_body::{
    DEPTH, ItemAttributes, {self},
};
use crate::table_definition::PATH;

/// The bytes to reserve for an encoded item.
const USUAL_BODY: usize = 2 << 10;

/// Appends the change in `record` to `batch`, together with the record's position. If another program wrote the item
/// into Teleport's table, appends only the position. `before` is the position of the previous record. Returns the
/// position of this record.
///
/// # Errors
/// Corrupt if the record is invalid, or if it does not come after the previous record.
pub(crate) fn push(
    record: Record,
    keys: &DynamoKeyCodec,
    before: &ShardOffset,
    batch: &mut ChangeBatch,
    table: u16,
) -> Result<ShardOffset> {
    let change = record.dynamodb.ok_or_else(|| broken("it has no item"))?;
    let number = change
        .sequence_number
        .ok_or_else(|| broken("it has no sequence number"))?;
    let made = change.approximate_creation_date_time;
    let second = made.as_ref().map_or(before.seen(), |made| made.secs());
    let offset = ShardOffset::after(&number, second)?
        .with_snapshot(before.snapshot().filter(|snapshot| second <= snapshot + 1));
    if !offset.follows(before) {
        return Err(broken(
            "its sequence number does not follow that of the record before it",
        ));
    }
    let at = made.map_or(0, |made| micros(made.secs(), made.subsec_nanos()));
    let key = change.keys.ok_or_else(|| broken("it has no key"))?;
    match (record.event_name, change.new_image) {
        (Some(OperationType::Insert | OperationType::Modify), None) => {
            return Err(broken("it lacks the new state of the item"));
        }
        // DynamoDB Local has an event type of its own for an expiry. Every stream that we follow has new images, so a
        // record without one is a deletion.
        (event, None) => {
            if let Some(key) = keys.key(&converted(key, 0)?)? {
                batch.push(ChangeOp::Delete, false, table, &key, &[], at);
                if event == Some(OperationType::Remove) && record.user_identity.is_none() {
                    batch.mark_by_client();
                }
            }
        }
        (event, Some(image)) => {
            let item = converted(image, 0)?;
            if let Some(key) = keys.key(&item)? {
                let mut bytes = Vec::with_capacity(USUAL_BODY);
                row_body::encode(&item, &keys.names(), &mut bytes)?;
                batch.push(
                    ChangeOp::Put,
                    event == Some(OperationType::Insert),
                    table,
                    &key,
                    &bytes,
                    at,
                );
            }
        }
    }
    batch.resume_at(offset.position());
    Ok(offset)
}

/// Whether `record` is about one of Teleport's items whose key begins with `prefix`.
pub(crate) fn is_under(record: &Record, prefix: &[u8]) -> bool {
    let path = record
        .dynamodb
        .as_ref()
        .and_then(|change| change.keys.as_ref()?.get(PATH)?.as_s().ok());
    path.and_then(|path| path.strip_prefix(TELEPORT))
        .is_some_and(|key| key.as_bytes().starts_with(prefix))
}

fn micros(seconds: i64, nanos: u32) -> UnixMicros {
    seconds
        .saturating_mul(1_000_000)
        .saturating_add(i64::from(nanos / 1_000))
}

fn converted(
    all: std::collections::HashMap<String, Streamed>,
    depth: u32,
) -> Result<ItemAttributes> {
    all.into_iter()
        .map(|(name, value)| Ok((name, convert(value, depth)?)))
        .collect()
}

/// Converts a value to the type that the table's client uses. The client for streams has a separate type with the same
/// variants.
fn convert(value: Streamed, depth: u32) -> Result<AttributeValue> {
    if depth > DEPTH {
        return Err(broken(
            "its maps and lists are nested deeper than DynamoDB allows",
        ));
    }
    Ok(match value {
        Streamed::S(text) => AttributeValue::S(text),
        Streamed::N(text) => AttributeValue::N(text),
        Streamed::B(bytes) => AttributeValue::B(bytes),
        Streamed::Bool(truth) => AttributeValue::Bool(truth),
        Streamed::Null(null) => AttributeValue::Null(null),
        Streamed::Ss(all) => AttributeValue::Ss(all),
        Streamed::Ns(all) => AttributeValue::Ns(all),
        Streamed::Bs(all) => AttributeValue::Bs(all),
        Streamed::L(all) => AttributeValue::L(
            all.into_iter()
                .map(|value| convert(value, depth + 1))
                .collect::<Result<_>>()?,
        ),
        Streamed::M(all) => AttributeValue::M(converted(all, depth + 1)?),
        _ => {
            return Err(broken(
                "an attribute has a type that driftless does not know",
            ));
        }
    })
}

fn broken(what: &str) -> Error {
    Error::corrupt(format!(
        "cannot read a record of the table's stream: {what}"
    ))
}

#[cfg(test)]
#[path = "record_conversion_tests.rs"]
mod tests;
