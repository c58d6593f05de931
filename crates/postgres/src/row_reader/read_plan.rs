//! Builds the statements that read one table, and converts its rows.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangeOp, ChangePositionScheme, SourceTable};
use parking_lot::Mutex;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::range_split::RangeBounds;
use super::scan_order::ScanOrder;
use crate::column_arrays::{BufferPool, ColumnArray, EncodedParameter, RawValue, ValueEncoding};
use crate::row_body::{self, ColumnValue};
use crate::sql_name;
use crate::table_definition::{ColumnDefinition, TableDefinition};

/// LIMIT: rows of a table's first page, when the length of its rows is still unknown.
const FIRST_PAGE: usize = 256;
/// LIMIT: rows of a page. Pages are sized in bytes, so this limit matters only for very short rows.
const PAGE: usize = 50_000;

/// Says how to read one table: with which statements, and in which order.
#[derive(Debug)]
pub(crate) struct TableReadPlan {
    pub table: Arc<SourceTable>,
    pub shape: TableDefinition,
    pub order: ScanOrder,
    /// The SQL select list for a row's body. It gives each column as text or binary, as the body needs it.
    columns: String,
    /// The table, as a FROM clause names it.
    pub from: String,
    /// Mean length of a row in a batch, in bytes; 0 if it is not known yet.
    row_bytes: AtomicUsize,
    /// The table that [`TableReadPlan::serves`] checked last.
    last_checked: Mutex<Option<Arc<SourceTable>>>,
}

/// A row's key and body, in buffers that are reused from row to row.
#[derive(Debug, Default)]
pub(crate) struct ReusableRowBuffers {
    pub key: Vec<u8>,
    pub body: Vec<u8>,
    cursor: Vec<u8>,
}

/// A row's key, and its cursor in a scan.
#[derive(Debug, Default)]
pub(crate) struct RowKeyWithCursor {
    pub key: Vec<u8>,
    pub cursor: Vec<u8>,
}

impl TableReadPlan {
    pub(crate) fn new(shape: TableDefinition) -> Result<Self> {
        if shape.key.is_empty() {
            return Err(Error::config(format!(
                "cannot read table {:?}: it has no usable key",
                shape.full_name()
            )));
        }
        let columns: Vec<_> = shape.columns.iter().map(select).collect();
        // Tables that inherit from this one are read separately; partitions are not.
        let only = if shape.partition_key.is_some() {
            ""
        } else {
            "only "
        };
        Ok(Self {
            order: ScanOrder::of(&shape)?,
            columns: columns.join(", "),
            from: format!("{only}{}", sql_name::qualified(&shape.schema, &shape.name)),
            table: shape.table(),
            row_bytes: AtomicUsize::new(0),
            last_checked: Mutex::default(),
            shape,
        })
    }

    /// Returns how many rows to request for a page of about `bytes` bytes.
    pub(crate) fn page_rows(&self, bytes: usize) -> usize {
        // ORDERING: Relaxed, because a stale estimate only makes a page somewhat larger or smaller.
        match self.row_bytes.load(Ordering::Relaxed) {
            0 => FIRST_PAGE,
            row => (bytes / row).clamp(1, PAGE),
        }
    }

    /// Records the length of a page, for [`TableReadPlan::page_rows`].
    pub(crate) fn record_page(&self, rows: usize, bytes: usize) {
        if let Some(row) = bytes.checked_div(rows) {
            // ORDERING: Relaxed for both. The estimate may lose one of two values that arrive at the same time.
            let known = self.row_bytes.load(Ordering::Relaxed);
            let row = if known == 0 { row } else { (known + row) / 2 };
            self.row_bytes.store(row.max(1), Ordering::Relaxed);
        }
    }

    /// Whether this plan reads every column of `table`, whose definition may come from another store. If not, the
    /// caller reloads the plan. To prevent repeated reloads, a second call in a row with the same `table` returns true.
    pub(crate) fn serves(&self, table: &Arc<SourceTable>) -> Result<bool> {
        if Arc::ptr_eq(table, &self.table) {
            return Ok(true);
        }
        let mut last_checked = self.last_checked.lock();
        if last_checked
            .as_ref()
            .is_some_and(|last| Arc::ptr_eq(last, table))
        {
            return Ok(true);
        }
        *last_checked = Some(Arc::clone(table));
        // A table of another backend has no shape to compare.
        if table.shape.is_empty() {
            return Ok(true);
        }
        let other = TableDefinition::of(table)?;
        Ok(other
            .columns
            .iter()
            .all(|column| self.shape.column(&column.name).is_some()))
    }

    /// Returns the statement that reads the rows within `bounds` in scan order. It begins after the cursor `after`, and
    /// reads at most `rows` rows.
    pub(crate) fn scan(
        &self,
        bounds: &RangeBounds,
        after: Option<&[u8]>,
        rows: Option<usize>,
    ) -> Result<String> {
        let condition = self.within(bounds, after)?;
        let mut list = self.columns.clone();
        for extra in self.order.extras() {
            list.push_str(if list.is_empty() { "" } else { ", " });
            list.push_str(extra);
        }
        let limit = rows
            .map(|rows| format!(" limit {rows}"))
            .unwrap_or_default();
        Ok(format!(
            "select {list} from {} where {condition} order by {}{limit}",
            self.from,
            self.order.by()
        ))
    }

    /// Returns the statement that reads the keys within `bounds` after the cursor `after`, in order.
    /// [`TableReadPlan::key_cursor`] decodes its rows.
    pub(crate) fn keys(&self, bounds: &RangeBounds, after: &[u8]) -> Result<String> {
        let columns: Vec<_> = self.key_columns().map(select).collect();
        Ok(format!(
            "select {by}, {} from {} where {} order by {by}",
            columns.join(", "),
            self.from,
            self.within(bounds, Some(after))?,
            by = self.order.by()
        ))
    }

    fn within(&self, bounds: &RangeBounds, after: Option<&[u8]>) -> Result<String> {
        let mut conditions = Vec::new();
        if let Some(from) = after.or(bounds.from.as_deref()) {
            conditions.push(self.order.compare(">", from)?);
        }
        if let Some(to) = &bounds.to {
            conditions.push(self.order.compare("<=", to)?);
        }
        Ok(if conditions.is_empty() {
            "true".into()
        } else {
            conditions.join(" and ")
        })
    }

    fn key_columns(&self) -> impl Iterator<Item = &ColumnDefinition> {
        self.shape
            .key
            .iter()
            .filter_map(|&index| self.shape.columns.get(index))
    }

    /// Returns the statement that reads the cursors of about `percent` of the rows, in order.
    pub(crate) fn sample(&self, percent: f64) -> String {
        format!(
            "select {by} from {} tablesample system ({percent:.6}) order by {by}",
            self.from,
            by = self.order.by()
        )
    }

    /// Returns the statement that looks up rows by their keys, and the types of its parameters (one array per key
    /// column).
    ///
    /// With `in_order`, rows come in the order of the given keys. An extra last column holds the number of the row's
    /// key, counted from 1. The server sorts first, and only then reads each row's large values. So a caller that stops
    /// early spares the server the large values of the remaining rows.
    pub(crate) fn get(&self, in_order: bool) -> (String, Vec<Type>) {
        let mut parameters = Vec::new();
        let mut names = Vec::new();
        let mut conditions = Vec::new();
        let mut types = Vec::new();
        for (index, column) in self.key_columns().enumerate() {
            let cast = if column.binary {
                String::new()
            } else {
                format!("::{}", column.type_name)
            };
            let base = column
                .domain_over
                .as_ref()
                .map(|base| format!("::{base}"))
                .unwrap_or_default();
            parameters.push(format!("pg_catalog.unnest(${})", index + 1));
            names.push(format!("driftless_{index}"));
            let equality = column.equality.as_deref().unwrap_or("=");
            conditions.push(format!(
                "{} {equality} driftless_{index}{cast}{base}",
                column.plain()
            ));
            types.push(array_type(column));
        }
        let found = format!(
            "rows from ({}) with ordinality as driftless_keys({}, driftless_number) join {} on {}",
            parameters.join(", "),
            names.join(", "),
            self.from,
            conditions.join(" and ")
        );
        if !in_order {
            return (format!("select {} from {found}", self.columns), types);
        }
        let columns: Vec<_> = self
            .shape
            .columns
            .iter()
            .map(|column| sql_name::quoted(&column.name))
            .collect();
        let sql = format!(
            "select {}, driftless_number from (select {}, driftless_number from {found} order by driftless_number) \
             as driftless_page",
            self.columns,
            columns.join(", ")
        );
        (sql, types)
    }

    /// Encodes `keys` as the array parameters of [`TableReadPlan::get`].
    pub(crate) fn key_arrays(&self, keys: &[&[u8]]) -> Result<Vec<EncodedParameter>> {
        i32::try_from(keys.len())
            .map_err(|_| Error::bug("cannot get rows: a request has over two billion keys"))?;
        let buffers = BufferPool::default();
        let mut arrays: Vec<ColumnArray> = self
            .key_columns()
            .map(|_| ColumnArray::new(&buffers))
            .collect();
        for key in keys {
            let mut columns = row_body::key_columns(&self.shape, key);
            for array in &mut arrays {
                let column = columns
                    .next()
                    .ok_or_else(|| Error::corrupt("cannot get rows: a key lacks a column"))??;
                array.push(ColumnValue::Binary(column))?;
            }
        }
        let element = |column: &ColumnDefinition| {
            if column.binary {
                column.base_oid
            } else {
                Type::TEXT.oid()
            }
        };
        let columns = arrays.into_iter().zip(self.key_columns());
        Ok(columns
            .map(|(array, column)| array.finish(element(column), ValueEncoding::Binary))
            .collect())
    }

    /// Appends a row of a scan to `batch`.
    pub(crate) fn push_scanned(
        &self,
        row: &Row,
        batch: &mut ChangeBatch,
        table: u16,
        scratch: &mut ReusableRowBuffers,
    ) -> Result<()> {
        self.encode(|index| field(row, index), scratch)?;
        if self.shape.flat_key {
            batch.push(ChangeOp::Put, false, table, &scratch.key, &scratch.body, 0);
            return Ok(());
        }
        debug_assert!(
            batch.steps == ChangePositionScheme::Cursor,
            "raw keys do not grow in scan order"
        );
        scratch.cursor.clear();
        self.order.cursor(
            self.shape.columns.len(),
            |index| field(row, index),
            &mut scratch.cursor,
        )?;
        batch.push_scanned(table, &scratch.key, &scratch.body, &scratch.cursor);
        Ok(())
    }

    /// Returns the key and the cursor of a row that [`TableReadPlan::keys`] selected.
    pub(crate) fn key_cursor<'f>(
        &self,
        field: impl Fn(usize) -> Option<&'f [u8]>,
    ) -> Result<RowKeyWithCursor> {
        let mut entry = RowKeyWithCursor::default();
        self.order.cursor_of_all(&field, &mut entry.cursor)?;
        let count = self.shape.key.len();
        for index in count..2 * count {
            let column = field(index)
                .ok_or_else(|| Error::corrupt("cannot scan a table: a key column is null"))?;
            row_body::push_bytes(&mut entry.key, column);
        }
        Ok(entry)
    }

    /// Encodes key and body of a row into `scratch`. `field` returns the row's fields.
    pub(crate) fn encode<'f>(
        &self,
        field: impl Fn(usize) -> Option<&'f [u8]>,
        scratch: &mut ReusableRowBuffers,
    ) -> Result<()> {
        scratch.body.clear();
        row_body::begin(&mut scratch.body, self.shape.columns.len());
        for (index, column) in self.shape.columns.iter().enumerate() {
            let value = match field(index) {
                None => ColumnValue::Null,
                Some(bytes) if column.binary => ColumnValue::Binary(bytes),
                Some(bytes) => ColumnValue::Text(bytes),
            };
            row_body::push(&mut scratch.body, value);
        }
        scratch.key.clear();
        row_body::key_of(&self.shape, &scratch.body, &mut scratch.key)
    }
}

/// Returns the raw bytes of column `column`; `None` if the value is null.
pub(crate) fn field(row: &Row, column: usize) -> Option<&[u8]> {
    row.try_get::<_, Option<RawValue<'_>>>(column)
        .ok()
        .flatten()
        .map(|value| value.0)
}

/// Returns the SQL that selects a column as text or binary, with a type that the driver knows. The driver would look up
/// any other type in the catalog, on the same session. That lookup would wait for the unread rows: a deadlock.
fn select(column: &ColumnDefinition) -> String {
    match &column.send {
        _ if !column.binary => column.as_text(),
        Some(send) if Type::from_oid(column.base_oid).is_none() => {
            format!("{send}({})", column.plain())
        }
        // The cast changes nothing, unless the column's type was changed since the table was looked up.
        _ => format!("{}::{}", sql_name::quoted(&column.name), column.type_name),
    }
}

/// Returns the type of an array of a column's values.
fn array_type(column: &ColumnDefinition) -> Type {
    if !column.binary {
        return Type::TEXT_ARRAY;
    }
    // The driver uses only the array type's OID. So `TEXT` can stand for any type of element.
    let element = tokio_postgres::types::Kind::Array(Type::TEXT);
    Type::new(
        "array".into(),
        column.array_oid,
        element,
        "pg_catalog".into(),
    )
}
