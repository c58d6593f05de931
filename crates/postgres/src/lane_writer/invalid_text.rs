//! Finds the row of a commit whose text is not valid UTF-8.
//!
//! The error of the destination's server does not name the row, so driftless searches the commit itself.

use driftless_core::model::{ChangeSelection, shown};

use crate::row_body::{ColumnValue, ColumnValueIter};
use crate::sql_name;
use crate::table_definition::{ColumnDefinition, TableDefinition, TableDefinitionCache};

/// The OIDs of `json` and `xml`, whose binary form is their text.
const TEXTS: [u32; 2] = [114, 142];

/// Describes the first value of a commit that is not valid UTF-8, and how to find its row at the source. Does not show
/// the value.
pub(crate) fn describe_invalid_text(changes: &ChangeSelection) -> Option<String> {
    let shapes = TableDefinitionCache::default();
    changes.iter().filter(|row| !row.body.is_empty()).find_map(|row| {
        let shape = shapes.get(row.table).ok()?;
        let column = &shape.columns[invalid_column(&shape, row.body)?];
        let keys: Vec<String> = shape.key.iter().map(|&index| sql_name::quoted(&shape.columns[index].name)).collect();
        Some(format!(
            "column {:?} of row {} holds bytes that are not valid UTF-8; find the row with this query at the source: \
             select {} from {} where {}::text ~ '[\\x80-\\xff]'",
            column.name,
            shown(&row.table.name, row.key),
            keys.join(", "),
            sql_name::qualified(&shape.schema, &shape.name),
            sql_name::quoted(&column.name)
        ))
    })
}

/// Returns the index of the first column whose text is not valid UTF-8.
fn invalid_column(shape: &TableDefinition, body: &[u8]) -> Option<usize> {
    let is_text =
        |column: &ColumnDefinition| column.category == 'S' || TEXTS.contains(&column.base_oid);
    let is_invalid = |(column, value): (&ColumnDefinition, _)| match value {
        Ok(ColumnValue::Text(bytes)) => std::str::from_utf8(bytes).is_err(),
        Ok(ColumnValue::Binary(bytes)) => is_text(column) && std::str::from_utf8(bytes).is_err(),
        Ok(ColumnValue::Null | ColumnValue::Unchanged) | Err(_) => false,
    };
    shape
        .columns
        .iter()
        .zip(ColumnValueIter::of(body).ok()?)
        .position(is_invalid)
}
