//! The contract for presenting rows as named columns with JSON values. Other programs need this form, because they
//! cannot read a backend's own encoding.
//!
//! Types and values follow Debezium's connectors, with `decimal.handling.mode=string` and
//! `time.precision.mode=adaptive_time_microseconds`.

use std::sync::Arc;

use base64_simd::STANDARD;
use serde_json::Value;

use crate::error::{Error, Result};
use crate::model::{BackendItem, RowChange, SourceTable};

/// The type of a column's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ColumnType {
    /// `true` or `false`.
    Boolean,
    /// A whole number of 16 bits.
    Int16,
    /// A whole number of 32 bits.
    Int32,
    /// A whole number of 64 bits.
    Int64,
    /// A floating-point number of 32 bits.
    Float,
    /// A floating-point number of 64 bits.
    Double,
    /// Any text.
    Text,
    /// Bytes, as base64.
    Bytes,
    /// A JSON document, as text.
    Json,
    /// A UUID, as text.
    Uuid,
    /// Days since 1970.
    Date,
    /// Microseconds since midnight.
    Time,
    /// Microseconds since 1970, without a time zone.
    Timestamp,
    /// A time in UTC, as text in ISO 8601.
    ZonedTimestamp,
    /// A list of values of one type.
    List(&'static ColumnType),
}

/// The columns of a table.
#[derive(Clone, Debug, Default)]
pub struct TableColumns {
    /// The table's schema; empty if the backend has none.
    pub schema: String,
    /// The table's name within its schema; empty in key-value layouts.
    pub name: String,
    /// The name and the type of each column.
    pub columns: Vec<(String, ColumnType)>,
    /// The columns of the key, as indices into `columns`.
    pub key: Vec<usize>,
    /// A text that changes whenever the bodies of the table get another layout.
    pub signature: String,
}

/// Reads the rows of one backend as columns.
pub trait ColumnReader: Send + Sync {
    /// Returns the columns of `table`.
    fn describe(&self, table: &Arc<SourceTable>) -> Result<TableColumns>;

    /// Returns the values of the key's columns. Two different keys never give the same values.
    fn key(&self, table: &Arc<SourceTable>, key: &[u8]) -> Result<Vec<Value>>;

    /// Returns the values of all columns of the put `row`.
    fn values(&self, row: RowChange<'_>) -> Result<Vec<Value>>;

    /// Completes `patch` with the parts that it omits, taken from `older`; see [`super::RowConverter::fill`].
    fn fill(&self, older: RowChange<'_>, patch: RowChange<'_>, out: &mut Vec<u8>) -> Result<bool>;
}

/// Returns the value of a column of [`ColumnType::Bytes`].
pub fn bytes(bytes: &[u8]) -> Value {
    STANDARD.encode_to_string(bytes).into()
}

/// Returns the value of a column of [`ColumnType::Text`]. Bytes that are not UTF-8 are encoded in base64, with the prefix
/// `base64:`. Text that already has this prefix is encoded too, so that different bytes never give the same value.
pub fn text(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.starts_with("base64:") => text.into(),
        _ => format!("base64:{}", STANDARD.encode_to_string(bytes)).into(),
    }
}

/// Presents key-value items as the columns `key`, `value`, `expires` and `revision`. Wraps the backend's function that
/// decodes a body into an item.
pub struct ItemColumns(pub fn(&[u8]) -> Result<BackendItem>);

impl ItemColumns {
    /// Returns the four columns.
    pub fn description() -> TableColumns {
        let columns = [
            ("key", ColumnType::Text),
            ("value", ColumnType::Bytes),
            ("expires", ColumnType::ZonedTimestamp),
            ("revision", ColumnType::Text),
        ];
        let columns = columns.map(|(name, kind)| (name.to_owned(), kind)).into();
        TableColumns {
            columns,
            key: vec![0],
            ..TableColumns::default()
        }
    }

    /// Returns their values for the item under `key`.
    pub fn of_item(key: &[u8], item: &BackendItem) -> Vec<Value> {
        let expires = item
            .expires
            .and_then(|at| jiff::Timestamp::from_nanosecond(at).ok());
        vec![
            text(key),
            bytes(&item.value),
            expires.map(|at| at.to_string()).into(),
            text(&item.revision),
        ]
    }
}

impl ColumnReader for ItemColumns {
    fn describe(&self, _: &Arc<SourceTable>) -> Result<TableColumns> {
        Ok(Self::description())
    }

    fn key(&self, _: &Arc<SourceTable>, key: &[u8]) -> Result<Vec<Value>> {
        Ok(vec![text(key)])
    }

    fn values(&self, row: RowChange<'_>) -> Result<Vec<Value>> {
        Ok(Self::of_item(row.key, &self.0(row.body)?))
    }

    fn fill(&self, _: RowChange<'_>, _: RowChange<'_>, _: &mut Vec<u8>) -> Result<bool> {
        Err(Error::config(
            "cannot write an item: the source left out the item's unchanged value; run \
             `alter table kv replica identity full` at the source",
        ))
    }
}
