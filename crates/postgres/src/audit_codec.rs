//! Converts the rows of Teleport's table `events` to audit events and back. Pure.
//!
//! Rows are read in text and in binary form, with their columns in any order. They are always written in binary.

use std::sync::Arc;

use driftless_core::convert::{AuditEventCodec, UnstorableReason};
use driftless_core::error::{Error, Result};
use driftless_core::model::{AuditEvent, RowChange, SourceTable, UnixMicros};
use jiff::Timestamp;
use uuid::Uuid;

use crate::row_body::{self, ColumnValue, ColumnValueIter};
use crate::table_definition::{
    ColumnDefinition, IndexDefinition, TableConstraint, TableDefinition, TableDefinitionCache,
};
use crate::wire::message_framing::EPOCH_MICROS;

/// The name of the table in which Teleport stores audit events.
pub(crate) const EVENTS: &str = "public.events";
/// The table in which Teleport records the schema version of [`EVENTS`]. Without this table, Teleport tries to create
/// [`EVENTS`] a second time, and fails to start.
pub(crate) const VERSIONS: &str = "public.audit_version";

/// Teleport's UUID namespace for hashing a session id that is not itself a UUID.
const SESSION_NAMESPACE: Uuid = Uuid::from_u128(0xe481_e221_77b0_4b9e_be98_bc2e_486b_751b);
/// LIMIT: the earliest event time that driftless writes: the year 1, Go's zero time. In microseconds since 1970.
const EARLIEST: UnixMicros = -62_135_596_800_000_000;

/// The name, the type's object id, the type's name and the output function of each column.
const COLUMNS: [(&str, u32, &str, &str); 6] = [
    (
        "event_time",
        1184,
        "timestamp with time zone",
        "timestamptz_out",
    ),
    ("event_id", 2950, "uuid", "uuid_out"),
    ("event_type", 25, "text", "textout"),
    ("session_id", 2950, "uuid", "uuid_out"),
    ("event_data", 114, "json", "json_out"),
    (
        "creation_time",
        1184,
        "timestamp with time zone",
        "timestamptz_out",
    ),
];

/// Returns the definition of table `events` as Teleport creates it in schema version 1.
pub(crate) fn shape() -> TableDefinition {
    let columns =
        (1..).zip(COLUMNS).map(
            |(number, (name, type_oid, type_name, output))| ColumnDefinition {
                default: (name == "creation_time").then(|| "now()".into()),
                ..ColumnDefinition::built_in(number, name, type_oid, type_name, output)
            },
        );
    let index = |name: &str, rest: &str| IndexDefinition {
        name: name.into(),
        unique: false,
        definition: format!("CREATE INDEX {name} ON {EVENTS} USING {rest}"),
    };
    let of_sessions = format!(
        "btree (session_id, event_time, event_id) WHERE (session_id <> '{}'::uuid)",
        Uuid::nil()
    );
    let definition = "PRIMARY KEY (event_time, event_id)".into();
    TableDefinition {
        schema: "public".into(),
        name: "events".into(),
        binary: true,
        portable: true,
        columns: columns.collect(),
        key: vec![0, 1],
        key_index: "events_pkey".into(),
        constraints: vec![TableConstraint {
            name: "events_pkey".into(),
            kind: 'p',
            definition,
        }],
        indexes: vec![
            index("events_creation_time_idx", "brin (creation_time)"),
            index("events_search_session_events_idx", &of_sessions),
        ],
        ..TableDefinition::default()
    }
}

/// Reads and writes events as Teleport stores them in PostgreSQL.
pub(crate) struct PostgresAuditCodec {
    table: Arc<SourceTable>,
    shapes: TableDefinitionCache,
}

impl PostgresAuditCodec {
    pub(crate) fn new() -> Self {
        Self {
            table: shape().table(),
            shapes: TableDefinitionCache::default(),
        }
    }

    /// Returns the values of a row in the order of [`COLUMNS`].
    fn values<'a>(&self, row: RowChange<'a>) -> Option<[ColumnValue<'a>; 6]> {
        let shape = self.shapes.get(row.table).ok()?;
        let mut values = [ColumnValue::Null; 6];
        for (column, value) in shape
            .columns
            .iter()
            .zip(ColumnValueIter::expect(row.body, shape.columns.len()).ok()?)
        {
            if let Some(index) = COLUMNS.iter().position(|(name, ..)| *name == column.name) {
                values[index] = value.ok()?;
            }
        }
        Some(values)
    }
}

impl AuditEventCodec for PostgresAuditCodec {
    fn table(&self) -> &Arc<SourceTable> {
        &self.table
    }

    fn refuse_other(&self, table: &SourceTable) -> Result<()> {
        let shape = TableDefinition::of(table)?;
        let has = |name: &str, oid| {
            shape
                .columns
                .iter()
                .any(|column| column.name == name && column.type_oid == oid)
        };
        match COLUMNS.iter().find(|(name, oid, ..)| !has(name, *oid)) {
            None => Ok(()),
            Some((name, _, type_name, _)) => Err(Error::config(format!(
                "cannot read audit events: table {EVENTS} has no column {name} of type {type_name}, so it is not \
                 Teleport's audit table; set `conn_string` to the database in `audit_events_uri`"
            ))),
        }
    }

    fn has_kind(&self, row: RowChange<'_>, kinds: &[&str]) -> bool {
        self.values(row)
            .is_some_and(|[_, _, found, ..]| text(found).is_some_and(|kind| kinds.contains(&kind)))
    }

    fn decode(&self, row: RowChange<'_>) -> Option<AuditEvent> {
        let [time, id, kind, session, data, created] = self.values(row)?;
        let fields = serde_json::from_str(text(data)?).ok()?;
        let session = match (uuid(session)?, AuditEvent::sid(&fields)) {
            (stored, Some(sid)) if session_id(sid) == stored => Some(sid.to_owned()),
            (stored, _) => (!stored.is_nil()).then(|| stored.to_string()),
        };
        Some(AuditEvent {
            time: instant(time)?,
            id: uuid(id)?,
            kind: text(kind)?.to_owned(),
            session,
            fields,
            text: Some(text(data)?.to_owned()),
            created: instant(created)?,
            expires: None,
        })
    }

    /// The key has the event's time.
    fn is_early_delete(&self, delete: RowChange<'_>, kept_since: UnixMicros) -> bool {
        let time = || {
            let shape = self.shapes.get(delete.table).ok()?;
            let column = row_body::key_columns(&shape, delete.key).next()?.ok()?;
            instant(if shape.binary {
                ColumnValue::Binary(column)
            } else {
                ColumnValue::Text(column)
            })
        };
        time().is_some_and(|time| time > kept_since)
    }

    fn encode(&self, event: &AuditEvent) -> Result<(Vec<u8>, Vec<u8>), UnstorableReason> {
        let stored = |at: UnixMicros| {
            let is_valid = at >= EARLIEST && Timestamp::from_microsecond(at).is_ok();
            is_valid
                .then(|| (at - EPOCH_MICROS).to_be_bytes())
                .ok_or(UnstorableReason::Malformed)
        };
        let time = stored(event.time)?;
        let created = stored(event.created)?;
        // A text column cannot hold a zero byte. Only `kind` can have one, because JSON escapes it in the event's data.
        if event.kind.contains('\0') {
            return Err(UnstorableReason::Malformed);
        }
        let session = event.session.as_deref().map_or(Uuid::nil(), session_id);
        let data = event
            .text
            .clone()
            .map_or_else(|| serde_json::to_string(&event.fields), Ok);
        let data = data.map_err(|_| UnstorableReason::Malformed)?;
        let values: [&[u8]; 6] = [
            &time,
            event.id.as_bytes(),
            event.kind.as_bytes(),
            session.as_bytes(),
            data.as_bytes(),
            &created,
        ];
        let mut key = Vec::new();
        let mut body = Vec::new();
        values[..2]
            .iter()
            .for_each(|value| row_body::push_bytes(&mut key, value));
        row_body::begin(&mut body, values.len());
        values
            .iter()
            .for_each(|value| row_body::push(&mut body, ColumnValue::Binary(value)));
        Ok((key, body))
    }
}

/// Returns the UUID under which Teleport stores the events of a session.
fn session_id(session: &str) -> Uuid {
    Uuid::try_parse(session)
        .unwrap_or_else(|_| Uuid::new_v5(&SESSION_NAMESPACE, session.as_bytes()))
}

/// Reads a `text` or `json` value. For both types, the binary form equals the text form.
fn text(value: ColumnValue<'_>) -> Option<&str> {
    std::str::from_utf8(value.bytes()?).ok()
}

fn uuid(value: ColumnValue<'_>) -> Option<Uuid> {
    match value {
        ColumnValue::Binary(bytes) => Uuid::from_slice(bytes).ok(),
        _ => text(value)?.parse().ok(),
    }
}

fn instant(value: ColumnValue<'_>) -> Option<UnixMicros> {
    match value {
        ColumnValue::Binary(bytes) => {
            i64::from_be_bytes(bytes.try_into().ok()?).checked_add(EPOCH_MICROS)
        }
        _ => text(value)?.parse().ok().map(Timestamp::as_microsecond),
    }
}

#[cfg(test)]
mod tests {
    use driftless_core::model::ChangeOp;

    use super::*;

    const ID: &str = "7d0f3c52-9a41-4b6e-8c27-5e1d0a9b3f64";
    const DERIVED: &str = "87f20dda-7812-5734-a290-6dde4a972643";

    fn decode(body: &[u8]) -> Option<AuditEvent> {
        let codec = PostgresAuditCodec::new();
        codec.decode(RowChange {
            op: ChangeOp::Put,
            fresh: false,
            by_client: false,
            table: codec.table(),
            key: &[],
            body,
            from: None,
            at: 0,
        })
    }

    /// Reads a row as a server before version 14 streams it.
    fn streamed(time: &str, session: &str, data: &str) -> Option<AuditEvent> {
        let mut body = Vec::new();
        row_body::begin(&mut body, 6);
        for text in [
            time,
            ID,
            "app.session.start",
            session,
            data,
            "2026-04-01 12:00:01+00",
        ] {
            row_body::push(&mut body, ColumnValue::Text(text.as_bytes()));
        }
        decode(&body)
    }

    #[test]
    fn session_ids_become_the_uuids_that_teleport_derives() {
        assert_eq!(
            session_id(&"5ad1a2d0".repeat(8)).to_string(),
            "16c9f275-a1d3-5a7a-b41f-5a8c3321f34f"
        );
        assert_eq!(session_id("not-a-uuid").to_string(), DERIVED);
        assert_eq!(session_id(ID).to_string(), ID);
    }

    #[test]
    fn a_row_keeps_its_session_its_text_and_its_times() {
        let nil = Uuid::nil().to_string();
        let data = r#"{"sid":  "not-a-uuid"}"#;
        for (stored, session) in [(DERIVED, Some("not-a-uuid")), (ID, Some(ID)), (&nil, None)] {
            let event = streamed("2026-04-01 12:00:00.123456+00", stored, data).unwrap();
            assert_eq!(
                (event.time, event.session.as_deref()),
                (1_775_044_800_123_456, session)
            );
            let again = decode(&PostgresAuditCodec::new().encode(&event).unwrap().1).unwrap();
            assert!(again.is_same(&event));
            assert_eq!(
                (again.text.as_deref(), again.created),
                (Some(data), 1_775_044_801_000_000)
            );
        }
    }

    #[test]
    fn malformed_rows_and_events_are_left_out() {
        let time = "2026-04-01 12:00:00+00";
        assert!(
            streamed("infinity", ID, "{}")
                .or(streamed(time, ID, "[]"))
                .or(decode(&[0, 6, b'x']))
                .is_none()
        );
        let event = streamed(time, ID, "{}").unwrap();
        for wrong in [
            AuditEvent {
                time: i64::MIN,
                ..event.clone()
            },
            AuditEvent {
                kind: "a\0".into(),
                ..event
            },
        ] {
            assert_eq!(
                PostgresAuditCodec::new().encode(&wrong),
                Err(UnstorableReason::Malformed)
            );
        }
    }
}
