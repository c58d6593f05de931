//! Converts the items of Teleport's audit table to events and back. Pure.
//!
//! DynamoDB identifies an item by its key: `SessionID` and `EventIndex`. driftless identifies an event by its time and
//! its id, a UUID. Invariant: an event keeps its id on a round trip through this table, and an item keeps its key on a
//! round trip through another backend. So a copy in the reverse direction recognizes the events that its destination
//! already has.
//!
//! | the event | its key | its id |
//! |---|---|---|
//! | is outside a session | a UUID, and 0 | that UUID |
//! | was first written here | the session, and its index | the index, and a hash of the key |
//! | was first written elsewhere | the session, and a hash of the id | in the attribute [`ORIGIN`] |
//!
//! In the last case the key cannot use the event's own index: several events of a session may have the same index.

use std::sync::Arc;

use aws_sdk_dynamodb::types::AttributeValue;
use driftless_core::convert::{AuditEventCodec, UnstorableReason};
use driftless_core::error::{Error, Result};
use driftless_core::model::{AuditEvent, RowChange, SourceTable, UnixMicros};
use jiff::Timestamp;
use serde_json::{Map, Value};
use uuid::Uuid;

use crate::canonical_number::seconds;
use crate::checkpoint_records::{n, s};
use crate::key_codec::DynamoKeyCodec;
use crate::row_body::{
    DynamoAttributeRef, ItemAttributes, {self},
};
use crate::table_definition::{
    DynamoTableDefinition, KeyAttributeDefinition, SecondaryIndexDefinition,
};
use crate::teleport_item::EXPIRES;
use crate::transaction_builder::LARGEST;

const SESSION: &str = "SessionID";
const INDEX: &str = "EventIndex";
const KIND: &str = "EventType";
const CREATED: &str = "CreatedAt";
const DATE: &str = "CreatedAtDate";
const FIELDS: &str = "FieldsMap";
/// The attribute that holds an event's time and id. It is written only if they cannot be derived from the rest of the
/// item. Teleport ignores this attribute.
const ORIGIN: &str = "DriftlessOrigin";

/// The UUID namespace for the hashes from which driftless derives event ids and `EventIndex` values.
const HASHES: Uuid = Uuid::from_u128(0x4c0e_6b1a_52d7_4e89_a3f4_7d19_c8b2_065e);
/// The lowest `EventIndex` that driftless derives from a hash. All such indexes are below 2^53, so they stay exact in a
/// client that reads numbers as floats. Teleport's own indexes lie outside this range: they are small numbers, or far
/// larger timestamps in nanoseconds.
const HASHED: i64 = 1 << 52;
/// LIMIT: nested levels of maps and lists, set by DynamoDB.
const DEPTH: u32 = 32;
/// LIMIT: bytes of a partition key, set by DynamoDB.
const LONGEST_SESSION: usize = 2048;
const SECOND: UnixMicros = 1_000_000;

/// Reads and writes events as Teleport stores them in DynamoDB.
pub(crate) struct DynamoAuditCodec {
    table: Arc<SourceTable>,
    pub shape: DynamoTableDefinition,
    keys: DynamoKeyCodec,
}

impl DynamoAuditCodec {
    /// Describes the table as Teleport creates it. Adds a stream, which a copy in the reverse direction needs.
    pub(crate) fn new() -> Result<Self> {
        let part = |name: &str, kind| KeyAttributeDefinition {
            name: name.to_owned(),
            kind,
        };
        let search = SecondaryIndexDefinition {
            name: "timesearchV2".to_owned(),
            key: vec![(DATE.to_owned(), true), (CREATED.to_owned(), false)],
            projection: "ALL".to_owned(),
            ..SecondaryIndexDefinition::default()
        };
        let shape = DynamoTableDefinition {
            hash: part(SESSION, 'S'),
            range: Some(part(INDEX, 'N')),
            others: vec![part(DATE, 'S'), part(CREATED, 'N')],
            global: vec![search],
            ..DynamoTableDefinition::teleport(None)
        };
        let table = Arc::new(SourceTable {
            name: String::new(),
            shape: shape.encode()?,
        });
        Ok(Self {
            table,
            keys: DynamoKeyCodec::raw(&shape),
            shape,
        })
    }
}

impl AuditEventCodec for DynamoAuditCodec {
    fn table(&self) -> &Arc<SourceTable> {
        &self.table
    }

    fn refuse_other(&self, table: &SourceTable) -> Result<()> {
        let found = DynamoTableDefinition::decode(&table.shape)?;
        if found.has_key_of(&self.shape) {
            return Ok(());
        }
        Err(Error::config(format!(
            "cannot read audit events: the table's key is {}, but Teleport's audit table has key {}; set `table_name` \
             to the table in `audit_events_uri`",
            found.key(),
            self.shape.key()
        )))
    }

    fn has_kind(&self, row: RowChange<'_>, kinds: &[&str]) -> bool {
        let mut found = false;
        row_body::each(row.body, |name, value| {
            found |= name == KIND
                && matches!(value, DynamoAttributeRef::S(kind) if kinds.contains(&kind))
        })
        .is_ok()
            && found
    }

    fn decode(&self, row: RowChange<'_>) -> Option<AuditEvent> {
        let mut item = row_body::decode(row.body).ok()?;
        item.extend(self.keys.attributes(row.key).ok()?);
        let string = |name: &str| item.get(name)?.as_s().ok();
        let number = |name: &str| item.get(name)?.as_n().ok();
        let (fields, text) = match item.get(FIELDS) {
            Some(AttributeValue::M(members)) => (object(members)?, None),
            // Old versions of Teleport wrote the fields as JSON text.
            _ => string("Fields")
                .and_then(|text| Some((serde_json::from_str(text).ok()?, Some(text.clone()))))?,
        };
        let partition = string(SESSION)?;
        let index = number(INDEX)?.parse().ok()?;
        let (session, id) = identify(partition, index, &fields);
        let created = seconds(number(CREATED)?)?.checked_mul(SECOND)?;
        // Use the origin only if it matches the item's key. Otherwise a copy of an item under another key would get the
        // original's id.
        let is_own = |(_, id): &(UnixMicros, Uuid)| {
            key_of(session.as_deref(), *id) == (partition.clone(), index)
        };
        let origin = string(ORIGIN).and_then(|text| origin(text)).filter(is_own);
        let (time, id) = origin.unwrap_or((AuditEvent::time_within(&fields, created), id));
        let expires = number(EXPIRES)
            .and_then(|at| seconds(at))
            .map(|at| at.saturating_mul(SECOND));
        Some(AuditEvent {
            time,
            id,
            kind: string(KIND)?.clone(),
            session,
            fields,
            text,
            created,
            expires,
        })
    }

    /// Teleport leaves expiry to DynamoDB, and deletes no event itself.
    fn is_early_delete(&self, delete: RowChange<'_>, _: UnixMicros) -> bool {
        delete.by_client
    }

    fn encode(&self, event: &AuditEvent) -> Result<(Vec<u8>, Vec<u8>), UnstorableReason> {
        let (partition, index) = key_of(event.session.as_deref(), event.id);
        let created = event.time.div_euclid(SECOND);
        let date = Timestamp::from_second(created)
            .map_err(|_| UnstorableReason::Malformed)?
            .strftime("%Y-%m-%d")
            .to_string();
        let mut numbers = 0;
        let fields = map(&event.fields, 1, &mut numbers).ok_or(UnstorableReason::Malformed)?;
        let implied = (
            AuditEvent::time_within(&event.fields, created * SECOND),
            identify(&partition, index, &event.fields).1,
        );
        let origin =
            (implied != (event.time, event.id)).then(|| format!("{} {}", event.time, event.id));
        let is_too_long = partition.len() > LONGEST_SESSION;
        let all = [
            (SESSION, Some(AttributeValue::S(partition))),
            (INDEX, Some(n(index))),
            (KIND, Some(s(&event.kind))),
            (CREATED, Some(n(created))),
            (DATE, Some(AttributeValue::S(date))),
            ("EventNamespace", Some(s("default"))),
            (FIELDS, Some(fields)),
            (EXPIRES, event.expires.map(|at| n(at.div_euclid(SECOND)))),
            (ORIGIN, origin.map(AttributeValue::S)),
        ];
        let item: ItemAttributes = all
            .into_iter()
            .filter_map(|(name, value)| Some((name.to_owned(), value?)))
            .collect();
        // DynamoDB may count up to two bytes more for a number than `row_body::size` does. So add a margin: a rejected item
        // would stop the pipeline.
        let size = item
            .iter()
            .map(|(name, value)| row_body::size(name, value) + 2)
            .sum::<usize>()
            + 2 * numbers;
        if size > LARGEST || is_too_long {
            return Err(UnstorableReason::TooLarge);
        }
        let mut body = Vec::new();
        row_body::encode(&item, &[SESSION, INDEX], &mut body)
            .map_err(|_| UnstorableReason::Malformed)?;
        Ok((
            self.keys
                .key(&item)
                .ok()
                .flatten()
                .ok_or(UnstorableReason::Malformed)?,
            body,
        ))
    }
}

/// Returns the `SessionID` and the `EventIndex` of an event.
fn key_of(session: Option<&str>, id: Uuid) -> (String, i64) {
    session.map_or_else(
        || (id.to_string(), 0),
        |session| (session.to_owned(), index_of(session, id)),
    )
}

/// Derives an event's session and id from the two parts of its item's key: `partition` and `index`. If the event has no
/// session, Teleport uses a made-up UUID as the partition key, and that UUID becomes the id.
fn identify(partition: &str, index: i64, fields: &Map<String, Value>) -> (Option<String>, Uuid) {
    match Uuid::try_parse(partition) {
        Ok(id)
            if index == 0
                && AuditEvent::sid(fields) != Some(partition)
                && id.to_string() == partition =>
        {
            (None, id)
        }
        _ => (Some(partition.to_owned()), id_of(partition, index)),
    }
}

/// Derives an event's id from the key that Teleport gave its item. The id is a version 8 UUID that contains `index`.
fn id_of(session: &str, index: i64) -> Uuid {
    let index = index.to_be_bytes();
    let mut bytes = Uuid::new_v5(&HASHES, &[&index, session.as_bytes()].concat()).into_bytes();
    // Bytes 6 and 8 hold the version and the variant, so the first byte of the index goes between them.
    bytes[6] = 0x80 | (bytes[6] & 0x0f);
    bytes[7] = index[0];
    bytes[9..].copy_from_slice(&index[1..]);
    Uuid::from_bytes(bytes)
}

/// Returns the `EventIndex` of an event in a session. If [`id_of`] made `id`, extracts the index from `id`. Otherwise
/// derives the index from a hash of `id` and `session`.
fn index_of(session: &str, id: Uuid) -> i64 {
    let last = |id: Uuid| {
        let [.., a, _, b, c, d, e, f, g, h] = id.into_bytes();
        i64::from_be_bytes([a, b, c, d, e, f, g, h])
    };
    if id_of(session, last(id)) == id {
        return last(id);
    }
    HASHED
        | (last(Uuid::new_v5(
            &HASHES,
            &[id.as_bytes(), session.as_bytes()].concat(),
        )) & (HASHED - 1))
}

fn origin(text: &str) -> Option<(UnixMicros, Uuid)> {
    let (time, id) = text.split_once(' ')?;
    Some((time.parse().ok()?, id.parse().ok()?))
}

fn object(members: &ItemAttributes) -> Option<Map<String, Value>> {
    // Sort the members, so that an item always gives the same JSON text.
    let mut members: Vec<_> = members.iter().collect();
    members.sort_unstable_by_key(|(name, _)| *name);
    members
        .into_iter()
        .map(|(name, value)| Some((name.clone(), json(value)?)))
        .collect()
}

/// Converts an attribute to JSON. Returns `None` for bytes and sets, which Teleport never writes.
fn json(value: &AttributeValue) -> Option<Value> {
    Some(match value {
        AttributeValue::S(text) => Value::String(text.clone()),
        AttributeValue::N(text) => Value::Number(text.parse().ok()?),
        AttributeValue::Bool(truth) => Value::Bool(*truth),
        AttributeValue::Null(_) => Value::Null,
        AttributeValue::M(members) => Value::Object(object(members)?),
        AttributeValue::L(values) => Value::Array(values.iter().map(json).collect::<Option<_>>()?),
        _ => return None,
    })
}

fn map(members: &Map<String, Value>, depth: u32, numbers: &mut usize) -> Option<AttributeValue> {
    let member = |(name, value): (&String, &Value)| {
        Some((
            name.clone(),
            attribute(value, depth + 1, numbers).filter(|_| !name.is_empty())?,
        ))
    };
    members
        .iter()
        .map(member)
        .collect::<Option<_>>()
        .map(AttributeValue::M)
}

/// Converts JSON to an attribute. Increments `numbers` for each number in `value`. Returns `None` if DynamoDB would
/// refuse the attribute.
fn attribute(value: &Value, depth: u32, numbers: &mut usize) -> Option<AttributeValue> {
    if depth > DEPTH {
        return None;
    }
    Some(match value {
        Value::String(text) => AttributeValue::S(text.clone()),
        Value::Number(number) => {
            *numbers += 1;
            number
                .as_f64()
                .map(f64::abs)
                .filter(|size| *size == 0.0 || (1e-130..1e126).contains(size))?;
            AttributeValue::N(number.to_string())
        }
        Value::Bool(truth) => AttributeValue::Bool(*truth),
        Value::Null => AttributeValue::Null(true),
        Value::Object(members) => map(members, depth, numbers)?,
        Value::Array(values) => AttributeValue::L(
            values
                .iter()
                .map(|value| attribute(value, depth + 1, numbers))
                .collect::<Option<_>>()?,
        ),
    })
}

#[cfg(test)]
mod tests {
    use driftless_core::model::ChangeOp;
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    /// 2026-04-01T12:00:00Z.
    const T: UnixMicros = 1_775_044_800 * SECOND;
    const ID: &str = "7d0f3c52-9a41-4b6e-8c27-5e1d0a9b3f64";

    fn event(session: Option<&str>, id: Uuid, fields: &Value) -> AuditEvent {
        let fields = fields.as_object().unwrap().clone();
        let session = session.map(str::to_owned);
        let expires = Some(T + 365 * 86_400 * SECOND);
        AuditEvent {
            time: T,
            id,
            kind: "user.login".into(),
            session,
            fields,
            text: None,
            created: T,
            expires,
        }
    }

    fn decode(key: &[u8], body: &[u8]) -> Option<AuditEvent> {
        let codec = DynamoAuditCodec::new().unwrap();
        codec.decode(RowChange {
            op: ChangeOp::Put,
            fresh: false,
            by_client: false,
            table: codec.table(),
            key,
            body,
            from: None,
            at: 0,
        })
    }

    fn item(event: &AuditEvent) -> ItemAttributes {
        let codec = DynamoAuditCodec::new().unwrap();
        let (key, body) = codec.encode(event).unwrap();
        assert!(decode(&key, &body).unwrap().is_same(event));
        codec
            .keys
            .attributes(&key)
            .unwrap()
            .into_iter()
            .chain(row_body::decode(&body).unwrap())
            .collect()
    }

    #[test]
    fn a_login_becomes_the_item_that_teleport_writes() {
        let s = |text: &str| AttributeValue::S(text.into());
        let n = |text: &str| AttributeValue::N(text.into());
        let wanted = [
            ("SessionID", s(ID)),
            ("EventIndex", n("0")),
            ("EventType", s("user.login")),
            ("CreatedAt", n("1775044800")),
            ("CreatedAtDate", s("2026-04-01")),
            ("EventNamespace", s("default")),
            (
                "FieldsMap",
                AttributeValue::M([("ei".to_owned(), n("1"))].into()),
            ),
            ("Expires", n("1806580800")),
        ];
        let found = item(&event(None, ID.parse().unwrap(), &json!({"ei": 1.0})));
        assert_eq!(
            found,
            wanted.map(|(name, value)| (name.to_owned(), value)).into()
        );
    }

    #[test]
    fn legacy_fields_keep_their_text_and_give_the_exact_time() {
        let codec = DynamoAuditCodec::new().unwrap();
        let text = r#"{"time": "2026-04-01T12:00:00.1234567Z"}"#;
        let mut old = item(&event(None, ID.parse().unwrap(), &json!({})));
        old.remove(FIELDS);
        let read = |item: &ItemAttributes| {
            let mut body = Vec::new();
            row_body::encode(item, &[SESSION, INDEX], &mut body).unwrap();
            decode(&codec.keys.key(item).unwrap().unwrap(), &body)
        };
        assert!(read(&old).is_none());
        old.insert("Fields".into(), AttributeValue::S(text.into()));
        let event = read(&old).unwrap();
        assert_eq!(
            (event.time, event.text.as_deref()),
            (T + 123_456, Some(text))
        );
    }

    #[test]
    fn events_that_dynamodb_would_refuse_are_left_out() {
        let why = |fields: Value| {
            DynamoAuditCodec::new()
                .unwrap()
                .encode(&event(None, Uuid::nil(), &fields))
                .err()
        };
        assert_eq!(
            why(json!({"a": "x".repeat(LARGEST)})),
            Some(UnstorableReason::TooLarge)
        );
        assert_eq!(why(json!({"a": "x".repeat(LARGEST - 1024)})), None);
        let deep = (0..DEPTH).fold(json!(1), |inner, _| json!([inner]));
        for fields in [
            json!({"a": {"": 1}}),
            json!({"a": 1e200}),
            json!({"a": -1e-200}),
            json!({"a": deep}),
        ] {
            assert_eq!(why(fields), Some(UnstorableReason::Malformed));
        }
    }

    #[test]
    fn derived_ids_and_indexes_are_stable() {
        assert_eq!(
            id_of("not-a-uuid", 7).to_string(),
            "b5ffa4dd-3264-8d00-9100-000000000007"
        );
        assert_eq!(
            index_of("not-a-uuid", ID.parse().unwrap()),
            6_163_488_286_987_376
        );
    }

    proptest! {
        #[test]
        fn an_item_keeps_its_key_through_another_backend(session in ".{1,40}", index: i64) {
            let found = item(&event(Some(&session), id_of(&session, index), &json!({"sid": session})));
            prop_assert_eq!(&found[INDEX], &AttributeValue::N(index.to_string()));
            prop_assert!(!found.contains_key(ORIGIN));
        }

        #[test]
        fn an_event_keeps_its_time_and_id(session in proptest::option::of(".{1,40}"), id: u128, time in 0..2 * T) {
            item(&AuditEvent { time, ..event(session.as_deref(), Uuid::from_u128(id), &json!({"sid": session})) });
        }
    }
}
