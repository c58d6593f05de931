//! Writes a change as one of Debezium's change events, the *envelope*. Pure.
//!
//! <https://debezium.io/documentation/reference/stable/connectors/postgresql.html#postgresql-events>

use std::io::Write as _;

use serde_json::{Value, json};

use super::column_reader::{ColumnType, TableColumns};
use crate::model::{ChangeOp, RowChange, UnixMicros};

/// The start and the end of some bytes in the output.
pub type OutputSpan = (usize, usize);

/// Writes the changes of one table.
pub struct DebeziumEnvelopeWriter {
    /// For each column: its name as a JSON key, such as `"id":`, and its type.
    fields: Vec<(String, ColumnType)>,
    key: Vec<usize>,
    /// The fields of the envelope's `source` object that are the same in all changes.
    source: String,
}

impl DebeziumEnvelopeWriter {
    /// Creates the writer of a table. `connector` is the backend of the source, and `stream` names the topic or the like.
    pub fn new(table: &TableColumns, connector: &str, stream: &str) -> Self {
        let name = if table.name.is_empty() {
            stream
        } else {
            &table.name
        };
        let source = json!({ "version": env!("CARGO_PKG_VERSION"), "connector": connector, "name": stream, "db": stream,
            "schema": table.schema, "table": name });

        Self {
            fields: table
                .columns
                .iter()
                .map(|(name, kind)| (format!("{}:", json!(name)), *kind))
                .collect(),
            key: table.key.clone(),
            source: source.to_string().trim_end_matches('}').to_owned(),
        }
    }

    /// Returns each column's name as a JSON key, such as `"id":`, and its type.
    pub fn fields(&self) -> &[(String, ColumnType)] {
        &self.fields
    }

    /// Returns the columns of the key, as indices into [`DebeziumEnvelopeWriter::fields`].
    pub fn key(&self) -> &[usize] {
        &self.key
    }

    /// Appends the envelope of `row` to `out`. `values` has one entry for each column, and `now` is the current time.
    /// Returns the span that [`DebeziumEnvelopeWriter::write_fields`] returns.
    pub fn write(
        &self,
        row: RowChange<'_>,
        values: &[Value],
        now: UnixMicros,
        out: &mut Vec<u8>,
    ) -> std::io::Result<OutputSpan> {
        // Only rows that were read from a store have no commit time.
        let (op, begin, end) = match row.op {
            ChangeOp::Put if row.at == 0 => ("r", "null,\"after\":{", "}"),
            ChangeOp::Put if row.fresh => ("c", "null,\"after\":{", "}"),
            ChangeOp::Put | ChangeOp::Patch => ("u", "null,\"after\":{", "}"),
            ChangeOp::Delete => ("d", "{", "},\"after\":null"),
            ChangeOp::Clear => ("t", "null,\"after\":null", ""),
        };
        let values = if row.op == ChangeOp::Clear {
            &[]
        } else {
            values
        };

        append(out, ["{\"before\":", begin]);
        let span = self.write_fields(values.iter().enumerate(), out)?;

        let at = if row.at == 0 { now } else { row.at };
        let snapshot = if op == "r" { "true" } else { "false" };
        append(out, [end, ",\"source\":", &self.source, ",\"ts_ms\":"]);
        serde_json::to_writer(&mut *out, &(at / 1_000))?;
        append(out, [",\"snapshot\":\"", snapshot, "\"},\"op\":\"", op]);
        append(out, ["\",\"ts_ms\":"]);
        serde_json::to_writer(&mut *out, &(now / 1_000))?;
        out.push(b'}');
        Ok(span)
    }

    /// Appends the columns to `out` as JSON fields. Returns the span in `out` of the last binary column's base64 text,
    /// not counting key columns.
    pub fn write_fields<'v>(
        &self,
        fields: impl Iterator<Item = (usize, &'v Value)>,
        out: &mut Vec<u8>,
    ) -> std::io::Result<OutputSpan> {
        let mut span = (0, 0);
        for (index, (column, value)) in fields.enumerate() {
            let (name, kind) = &self.fields[column];
            out.extend((index > 0).then_some(b','));
            out.write_all(name.as_bytes())?;
            match value {
                // Base64 needs no escapes. Key columns are excluded, because their text may not be base64.
                Value::String(base64)
                    if *kind == ColumnType::Bytes && !self.key.contains(&column) =>
                {
                    span = (out.len() + 1, out.len() + 1 + base64.len());
                    append(out, ["\"", base64, "\""]);
                }
                value => serde_json::to_writer(&mut *out, value)?,
            }
        }
        Ok(span)
    }
}

/// Appends texts to `out`. `write!` would take several times as long.
fn append<const N: usize>(out: &mut Vec<u8>, texts: [&str; N]) {
    for text in texts {
        out.extend_from_slice(text.as_bytes());
    }
}
