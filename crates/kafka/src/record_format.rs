//! Writes a change as a record of Kafka, and reads it back. Pure.
//!
//! A record's key and value are meant for consumers other than driftless. The JSON formats use Debezium's layout, as
//! written by Kafka Connect's `JsonConverter`. The header [`HEADER`] has what driftless needs to restore the exact row.
//! The header also says where the body is, so a reader need not know the format.

use std::borrow::Cow;
use std::ffi::CStr;
use std::io::Write as _;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bincode::{BorrowDecode, Encode};
use driftless_core::convert::column_reader::{ColumnReader, ColumnType, TableColumns};
use driftless_core::convert::debezium_envelope::{DebeziumEnvelopeWriter, OutputSpan};
use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeOp, RowChange, UnixMicros, shown};
use memchr::memmem;
use serde_json::{Value, json};

use crate::capture_state::TableId;
use crate::item_codec;

/// The name of the header that driftless adds to each record, as a C string for librdkafka.
pub(crate) const C_HEADER: &CStr = c"__driftless";
/// [`C_HEADER`] as text.
pub(crate) const HEADER: &str = match C_HEADER.to_str() {
    Ok(name) => name,
    Err(_) => panic!("the name of the header must be UTF-8"),
};

/// The field of a key in which Debezium names the table, if several tables share a topic.
const TABLE_FIELD: &str = "__dbz__physicalTableIdentifier";

/// LIMIT: from a body of this size on, the header does not repeat the largest value.
const LARGE: usize = 16 << 10;

/// How keys and values are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum KafkaRecordFormat {
    /// JSON in the layout of Debezium's change events, the *envelope*.
    #[default]
    Json,
    /// Debezium's envelope, with its schema in each record.
    JsonWithSchema,
    /// The key and the body as driftless holds them.
    Binary,
}

impl KafkaRecordFormat {
    /// The values of `format` in the configuration.
    pub(crate) const NAMES: [(&str, Self); 3] = [
        ("json", Self::Json),
        ("json_with_schema", Self::JsonWithSchema),
        ("binary", Self::Binary),
    ];

    pub(crate) fn name(self) -> &'static str {
        Self::NAMES[self as usize].0
    }
}

/// What a record does to its key, and where its body is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub(crate) enum KafkaRecordOperation<'a> {
    /// A put. The row's body is the record's value.
    Value,
    /// A put. The row's body is here, in the header.
    Body(&'a [u8]),
    /// A put of a Teleport item. `prefix` holds the item's expiry and revision. The bytes `start..end` of the record's
    /// value hold the item's value, as base64.
    Item {
        prefix: &'a [u8],
        start: usize,
        end: usize,
    },
    /// Removes the key.
    Delete,
    /// A record without a value, so that compaction removes the key. In the JSON formats, a tombstone follows each
    /// [`KafkaRecordOperation::Delete`].
    Tombstone,
    /// A put of a large row. Its body is `before`, one column's value, and `after`. The bytes `start..end` of the
    /// record's value hold that column as a JSON string.
    Split {
        before: &'a [u8],
        after: &'a [u8],
        start: usize,
        end: usize,
        is_base64: bool,
    },
}

/// The header [`HEADER`] inside its seal: these fields in bincode's standard encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub(crate) struct KafkaRecordHeader<'a> {
    /// The digest of the partition after this record, see [`crate::row_integrity`]; 0 without a key.
    pub(crate) digest: u64,
    pub(crate) table: TableId,
    /// See [`RowChange::at`].
    pub(crate) at: UnixMicros,
    /// See [`RowChange::fresh`].
    pub(crate) fresh: bool,
    /// See [`RowChange::key`].
    pub(crate) key: &'a [u8],
    pub(crate) effect: KafkaRecordOperation<'a>,
}

impl<'a> KafkaRecordHeader<'a> {
    /// Replaces the contents of `out` by the header's value.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
        out.clear();
        let written = bincode::encode_into_std_write(self, out, bincode::config::standard());
        written
            .map(drop)
            .map_err(|_| Error::bug("cannot encode the header of a record"))
    }

    /// Decodes the header's value.
    pub(crate) fn decode(bytes: &'a [u8]) -> Result<Self> {
        Ok(
            bincode::borrow_decode_from_slice(bytes, bincode::config::standard())
                .map_err(|_| damaged())?
                .0,
        )
    }

    /// Returns the body that the record sets; `None` if it removes its key. `value` is the record's value.
    pub(crate) fn body<'b>(
        &self,
        value: &'b [u8],
        scratch: &'b mut Vec<u8>,
    ) -> Result<Option<&'b [u8]>>
    where
        'a: 'b,
    {
        Ok(match self.effect {
            KafkaRecordOperation::Value => Some(value),
            KafkaRecordOperation::Body(body) => Some(body),
            KafkaRecordOperation::Item { prefix, start, end } => {
                scratch.clear();
                scratch.extend_from_slice(prefix);
                STANDARD
                    .decode_vec(value.get(start..end).ok_or_else(damaged)?, scratch)
                    .map_err(|_| damaged())?;
                Some(scratch)
            }
            KafkaRecordOperation::Split {
                before,
                after,
                start,
                end,
                is_base64,
            } => {
                let text = value
                    .get(start..end)
                    .and_then(|json| serde_json::from_slice::<String>(json).ok());
                let middle = text
                    .as_deref()
                    .and_then(|text| bytes(text, is_base64))
                    .ok_or_else(damaged)?;
                *scratch = [before, &middle, after].concat();
                Some(scratch)
            }
            KafkaRecordOperation::Delete | KafkaRecordOperation::Tombstone => None,
        })
    }
}

fn bytes(text: &str, is_base64: bool) -> Option<Cow<'_, [u8]>> {
    if is_base64 {
        STANDARD.decode(text).ok().map(Cow::Owned)
    } else {
        Some(text.as_bytes().into())
    }
}

/// Returns the longest string, and its column.
fn longest(values: &[Value]) -> Option<(usize, &str)> {
    values
        .iter()
        .enumerate()
        .filter_map(|(at, value)| Some((at, value.as_str()?)))
        .max_by_key(|(_, text)| text.len())
}

pub(crate) fn damaged() -> Error {
    Error::corrupt("the record is damaged; capture into a new topic")
}

/// Writes the keys and values of one table.
pub(crate) struct TableRecordEncoder {
    format: KafkaRecordFormat,
    columns: Arc<dyn ColumnReader>,
    is_item: bool,
    envelope: DebeziumEnvelopeWriter,
    /// The text before the key's first column, and the text after its last.
    around_key: [String; 2],
    /// The text before the envelope, and the text after it.
    around_value: [String; 2],
}

impl TableRecordEncoder {
    /// Creates the encoder of a table. Set `is_item` if its bodies are Teleport's items. `connector` is the backend
    /// of the source, and `topic` the name of the topic.
    pub(crate) fn new(
        format: KafkaRecordFormat,
        columns: Arc<dyn ColumnReader>,
        table: &TableColumns,
        is_item: bool,
        (connector, topic): (&str, &str),
    ) -> Self {
        let name = if table.name.is_empty() {
            topic
        } else {
            &table.name
        };
        let identifier =
            (!table.name.is_empty()).then(|| format!("{topic}.{}.{name}", table.schema));
        let after_key = identifier
            .as_ref()
            .map(|name| format!(",\"{TABLE_FIELD}\":{}", json!(name)))
            .unwrap_or_default();
        let (key_schema, value_schema) = schemas(table, identifier.as_deref(), topic);
        let around = |schema: Value| match format {
            KafkaRecordFormat::JsonWithSchema => [
                format!("{{\"schema\":{schema},\"payload\":"),
                "}".to_owned(),
            ],
            KafkaRecordFormat::Json | KafkaRecordFormat::Binary => [String::new(), String::new()],
        };
        let [before_key, end_key] = around(key_schema);
        Self {
            format,
            columns,
            is_item,
            envelope: DebeziumEnvelopeWriter::new(table, connector, topic),
            around_key: [before_key + "{", after_key + "}" + &end_key],
            around_value: around(value_schema),
        }
    }

    /// Encodes the put or delete `row` into `key` and `value`, which it clears first. Returns the record's effect.
    /// `now` is the current time. For a delete in the binary format, the caller sends no value.
    pub(crate) fn encode<'r>(
        &self,
        row: RowChange<'r>,
        now: UnixMicros,
        key: &mut Vec<u8>,
        value: &mut Vec<u8>,
    ) -> Result<KafkaRecordOperation<'r>> {
        key.clear();
        value.clear();
        if self.format == KafkaRecordFormat::Binary {
            [row.table.name.as_bytes(), &[0], row.key]
                .iter()
                .for_each(|part| key.extend_from_slice(part));
            value.extend_from_slice(row.body);
            return Ok(if row.op == ChangeOp::Put {
                KafkaRecordOperation::Value
            } else {
                KafkaRecordOperation::Delete
            });
        }
        let keys = self.columns.key(row.table, row.key)?;
        let mut values = if row.op == ChangeOp::Put {
            self.columns.values(row)?
        } else {
            vec![Value::Null; self.envelope.fields().len()]
        };
        self.write_key(&keys, key)
            .map_err(|_| Error::bug("cannot write the key of a record"))?;
        for (index, key) in self.envelope.key().iter().zip(keys) {
            values[*index] = key;
        }
        let (start, end) = self
            .write_value(row, &values, now, value)
            .map_err(|_| Error::bug("cannot write the value of a record"))?;
        Ok(match row.op {
            ChangeOp::Put if self.is_item => KafkaRecordOperation::Item {
                prefix: &row.body[..item_codec::prefix(row.body)?.1],
                start,
                end,
            },
            ChangeOp::Put => self
                .split(row.body, &values, value)
                .unwrap_or(KafkaRecordOperation::Body(row.body)),
            _ => KafkaRecordOperation::Delete,
        })
    }

    /// Returns [`KafkaRecordOperation::Split`] if `body` is large, and has the very bytes of the longest string in
    /// `envelope`.
    fn split<'r>(
        &self,
        body: &'r [u8],
        values: &[Value],
        envelope: &[u8],
    ) -> Option<KafkaRecordOperation<'r>> {
        let (column, text) = (body.len() >= LARGE).then(|| longest(values))??;
        let is_base64 = self.envelope.fields()[column].1 == ColumnType::Bytes;
        let middle = bytes(text, is_base64)?;
        let json = serde_json::to_vec(text).ok()?;
        let at = memmem::find(body, &middle)?;
        let start = memmem::find(envelope, &json)?;
        let before = &body[..at];
        let after = &body[at + middle.len()..];
        Some(KafkaRecordOperation::Split {
            before,
            after,
            start,
            end: start + json.len(),
            is_base64,
        })
    }

    /// Names a row and its largest column for an error. Shows the key only if it has nothing but numbers: text may be a
    /// secret.
    pub(crate) fn describe(&self, row: RowChange<'_>) -> String {
        let name = match self.columns.key(row.table, row.key) {
            Ok(key) if key.iter().all(Value::is_number) => {
                format!("{} {}", row.table.name, Value::Array(key))
            }
            _ => shown(&row.table.name, row.key),
        };
        match longest(&self.columns.values(row).unwrap_or_default())
            .filter(|_| !row.table.name.is_empty())
        {
            Some((column, text)) => format!(
                "{name} (column {} {} bytes)",
                self.envelope.fields()[column].0,
                text.len()
            ),
            None => name,
        }
    }

    fn write_key(&self, keys: &[Value], out: &mut Vec<u8>) -> std::io::Result<()> {
        out.write_all(self.around_key[0].as_bytes())?;
        self.envelope
            .write_fields(self.envelope.key().iter().copied().zip(keys), out)?;
        out.write_all(self.around_key[1].as_bytes())
    }

    /// See [`DebeziumEnvelopeWriter::write`].
    fn write_value(
        &self,
        row: RowChange<'_>,
        values: &[Value],
        now: UnixMicros,
        out: &mut Vec<u8>,
    ) -> std::io::Result<OutputSpan> {
        out.write_all(self.around_value[0].as_bytes())?;
        let span = self.envelope.write(row, values, now, out)?;
        out.write_all(self.around_value[1].as_bytes())?;
        Ok(span)
    }
}

/// Returns Kafka Connect's schemas for the keys and the values of a table. `identifier` names the table in its keys.
fn schemas(table: &TableColumns, identifier: Option<&str>, topic: &str) -> (Value, Value) {
    let name = identifier.unwrap_or(topic);
    let field = |name: &str, mut schema: Value, is_optional: bool| {
        schema["field"] = name.into();
        schema["optional"] = is_optional.into();
        schema
    };
    let group = |name: String, fields: Vec<Value>| json!({ "type": "struct", "name": name, "fields": fields, "optional": false });
    // A delete has only the key, so all other columns are optional.
    let column = |at: usize| {
        field(
            &table.columns[at].0,
            schema(table.columns[at].1),
            !table.key.contains(&at),
        )
    };
    let table_field = identifier.map(|_| field(TABLE_FIELD, schema(ColumnType::Text), false));
    let key = group(
        format!("{name}.Key"),
        table
            .key
            .iter()
            .copied()
            .map(column)
            .chain(table_field)
            .collect(),
    );
    let row = group(
        format!("{name}.Value"),
        (0..table.columns.len()).map(column).collect(),
    );
    let texts = [
        "version",
        "connector",
        "name",
        "db",
        "schema",
        "table",
        "snapshot",
    ];
    let source = texts.map(|name| field(name, schema(ColumnType::Text), false));
    let source = source
        .into_iter()
        .chain([field("ts_ms", schema(ColumnType::Int64), false)])
        .collect();
    let envelope = vec![
        field("before", row.clone(), true),
        field("after", row, true),
        field(
            "source",
            group("io.debezium.connector.driftless.Source".into(), source),
            false,
        ),
        field("op", schema(ColumnType::Text), false),
        field("ts_ms", schema(ColumnType::Int64), true),
    ];
    (key, group(format!("{name}.Envelope"), envelope))
}

fn schema(kind: ColumnType) -> Value {
    let named = |kind: &str, name: &str| json!({ "type": kind, "name": format!("io.debezium.{name}"), "version": 1 });
    match kind {
        ColumnType::Boolean => json!({ "type": "boolean" }),
        ColumnType::Int16 => json!({ "type": "int16" }),
        ColumnType::Int32 => json!({ "type": "int32" }),
        ColumnType::Int64 => json!({ "type": "int64" }),
        ColumnType::Float => json!({ "type": "float" }),
        ColumnType::Double => json!({ "type": "double" }),
        ColumnType::Text => json!({ "type": "string" }),
        ColumnType::Bytes => json!({ "type": "bytes" }),
        ColumnType::Json => named("string", "data.Json"),
        ColumnType::Uuid => named("string", "data.Uuid"),
        ColumnType::Date => named("int32", "time.Date"),
        ColumnType::Time => named("int64", "time.MicroTime"),
        ColumnType::Timestamp => named("int64", "time.MicroTimestamp"),
        ColumnType::ZonedTimestamp => named("string", "time.ZonedTimestamp"),
        ColumnType::List(element) => {
            let mut items = schema(*element);
            items["optional"] = true.into();
            json!({ "type": "array", "items": items })
        }
    }
}

#[cfg(test)]
mod tests {
    use driftless_core::convert::column_reader::ItemColumns;
    use proptest::prelude::*;

    use super::*;

    /// Returns the key, the value and the header of the record for an item without expiry and revision.
    fn record(format: KafkaRecordFormat, op: ChangeOp, key: &[u8], value: &[u8]) -> [Vec<u8>; 3] {
        let table = Arc::default();
        let columns = Arc::new(ItemColumns(item_codec::item));
        let described = columns.describe(&table).unwrap();
        let encoder =
            TableRecordEncoder::new(format, columns, &described, true, ("etcd", "teleport"));
        let body = if op == ChangeOp::Put {
            [&[0, 0], value].concat()
        } else {
            Vec::new()
        };
        let row = RowChange {
            op,
            fresh: false,
            by_client: false,
            table: &table,
            key,
            body: &body,
            from: None,
            at: 5_000,
        };
        let [mut keys, mut values, mut header] = [const { Vec::new() }; 3];
        let effect = encoder.encode(row, 7_000, &mut keys, &mut values).unwrap();
        KafkaRecordHeader {
            digest: 300,
            table: 0,
            at: row.at,
            fresh: false,
            key,
            effect,
        }
        .encode(&mut header)
        .unwrap();
        [keys, values, header]
    }

    #[test]
    fn a_record_has_the_bytes_of_the_first_release() {
        let [key, value, header] = record(KafkaRecordFormat::Json, ChangeOp::Put, b"/a", b"hi");
        assert_eq!(key, br#"{"key":"/a"}"#);
        assert_eq!(
            header,
            b"\xfb\x2c\x01\x00\xfb\x10\x27\x00\x02/a\x02\x02\x00\x00\x2c\x30"
        );
        let source = json!({ "version": env!("CARGO_PKG_VERSION"), "connector": "etcd", "name": "teleport",
            "db": "teleport", "schema": "", "table": "teleport", "ts_ms": 5, "snapshot": "false" });
        let after = json!({ "key": "/a", "value": "aGk=", "expires": null, "revision": "" });
        let envelope =
            json!({ "before": null, "after": after, "source": source, "op": "u", "ts_ms": 7 });
        assert_eq!(serde_json::from_slice::<Value>(&value).unwrap(), envelope);
    }

    proptest! {
            #[test]
            fn every_format_restores_the_row(key: Vec<u8>, value: Vec<u8>) {
                for ((_, format), op) in KafkaRecordFormat::NAMES.into_iter().flat_map(|format| [(format, ChangeOp::Put), (format, ChangeOp::Delete)]) {
                    let [_, written, header] = record(format, op, &key, &value);
                    let header = KafkaRecordHeader::decode(&header).unwrap();
    let mut scratch = Vec::new();
                    let read = header.body(&written, &mut scratch).unwrap().map(|body| item_codec::item(body).unwrap().value);
                    prop_assert_eq!((header.key, read), (&key[..], (op == ChangeOp::Put).then(|| value.clone())));
                }
            }

            #[test]
            fn no_bytes_cause_a_panic(header: Vec<u8>, value: Vec<u8>) {
                if let Ok(header) = KafkaRecordHeader::decode(&header) {
                    drop(header.body(&value, &mut Vec::new()).map(|body| body.map(item_codec::item)));
                }
            }
        }
}
