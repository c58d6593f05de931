//! Resolves conflicts on a unique or exclusion constraint between an incoming row and an existing row. Only used until
//! the copy is consistent.
//!
//! Such a conflict arises if a unique value moves to another row at the source during the first copy. The two rows then
//! show the source at different times. So driftless reads both rows from the source again. A row is outdated if the
//! source no longer has that row's values. driftless discards the outdated row, and the stream brings its current state
//! later. If both rows are current, only the destination has the constraint, so driftless removes neither and fails. In
//! two cases driftless may remove an existing row that is current: `clone` follows no changes, so it cannot skip the
//! incoming row; and a write of a past state from a journal has no source to ask.
//!
//! The server evaluates the constraint, so this also works for partial indexes, expressions and exclusions.

use std::collections::{HashMap, HashSet};

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, RowChange};

use super::apply_changes::{RowProjection, key_values};
use super::changes_by_table::{ChangesByTable, TableChangeGroup};
use super::column_mapping::TableColumnMapping;
use super::row_sender::{OutgoingRows, RowSender};
use super::statement_builder;
use super::statement_pipeline::{StatementPurpose, TransactionFailure};
use crate::catalog::equality;
use crate::column_arrays::RawValue;
use crate::destination::destination_session::get;
use crate::row_body::{ColumnValue, ColumnValueIter, push_bytes};
use crate::session::TypedQueries as _;
use crate::table_definition::TableDefinition;

/// LIMIT: pairs of rows in one query to the source. The answer is held in memory.
const PAIRS: usize = 256;

/// A unique or exclusion constraint, or a unique index.
struct UniqueConstraint {
    name: String,
    /// Columns or expressions, each with its operator. Two rows conflict if all these operators return true for them.
    elements: Vec<(String, String)>,
    /// The condition under which the constraint applies to a row, as SQL; `None` if it applies to all rows.
    predicate: Option<String>,
    /// All columns that the constraint reads.
    columns: Vec<String>,
}

/// An incoming row, and an existing row that conflicts with it.
struct ConflictingRows {
    row: u32,
    /// The existing row's key.
    key: Vec<u8>,
    /// The existing row's values in the columns of the constraint.
    values: Vec<Option<Vec<u8>>>,
}

const CONSTRAINTS: &str = concat!(
    "\
    select c.relname::text, array(select pg_get_indexdef(i.indexrelid, k, false) from generate_series(1, i.indnkeyatts) k order by k), \
        array(select coalesce((select format('operator(%I.%s)', n.nspname, o.oprname) \
              from pg_operator o join pg_namespace n on n.oid = o.oprnamespace where o.oid = x.conexclop[k]), \
            case when to_jsonb(i)->>'indnullsnotdistinct' = 'true' then 'is not distinct from' end, ",
    equality!("oc.oid = i.indclass[k - 1]"),
    ", '=') from generate_series(1, i.indnkeyatts) k order by k), \
        pg_get_expr(i.indpred, i.indrelid), \
        array(select a.attname::text from pg_attribute a where a.attrelid = i.indrelid and a.attnum > 0 \
          and (a.attnum = any(array(select i.indkey[k - 1] from generate_series(1, i.indnkeyatts) k)) \
            or exists (select from pg_depend d where d.classid = 'pg_class'::regclass and d.objid = i.indexrelid \
              and d.refclassid = 'pg_class'::regclass and d.refobjid = i.indrelid and d.refobjsubid = a.attnum)) \
          order by a.attnum) \
    from pg_index i join pg_class c on c.oid = i.indexrelid left join pg_constraint x on x.conindid = c.oid and x.contype = 'x' \
    where i.indrelid = $1 and i.indisready and (i.indisunique or i.indisexclusion)"
);

/// Keys of rows, as the input of a statement.
struct RowKeyInput<'a> {
    binding: &'a TableColumnMapping,
    keys: &'a [Vec<u8>],
}

impl OutgoingRows for RowKeyInput<'_> {
    fn count(&self) -> usize {
        self.keys.len()
    }

    fn each(
        &self,
        index: usize,
        value: &mut dyn FnMut(usize, ColumnValue<'_>) -> Result<()>,
    ) -> Result<usize> {
        key_values(self.binding, &self.keys[index], value)?;
        Ok(self.keys[index].len())
    }
}

impl RowSender<'_> {
    /// Deletes the destination's outdated rows that conflict with rows of `group`. Returns the rows of `group` that may
    /// be written.
    pub(crate) async fn make_room(
        &mut self,
        sorted: &ChangesByTable<'_>,
        group: &TableChangeGroup,
    ) -> Result<Vec<u32>, TransactionFailure> {
        let binding = &*group.binding;
        let mut rows = group.written();
        for constraint in self.constraints(binding).await? {
            let columns: Option<Vec<usize>> = constraint
                .columns
                .iter()
                .map(|name| binding.shape.column(name))
                .collect();
            // Skip the constraint if the stream lacks one of its columns, or if such a column has an array type. The
            // server then refuses a row that violates the constraint.
            let Some(mut columns) = columns.filter(|columns| binding.in_arrays(columns)) else {
                continue;
            };
            columns.sort_unstable();
            let pairs = self
                .pairs(sorted, binding, &rows, &constraint, &columns)
                .await?;
            if pairs.is_empty() {
                continue;
            }
            let mut outdated = Vec::new();
            let mut left_out = HashSet::new();
            for pairs in pairs.chunks(PAIRS) {
                let keys: HashSet<&[u8]> = pairs
                    .iter()
                    .flat_map(|pair| [pair.key.as_slice(), sorted.key(pair.row)])
                    .collect();
                let keys: Vec<&[u8]> = keys.into_iter().collect();
                // Read both rows at once. Between two reads, a value could move from one row to the other, and so
                // appear in both.
                let now = match &self.source {
                    Some(source) => {
                        source
                            .get(&binding.table, &keys, ChangeBatch::unpooled())
                            .await?
                    }
                    None => ChangeBatch::unpooled(),
                };
                let now = SourceRows::of(&now, binding, &columns)?;
                for pair in pairs {
                    let own = body_values(sorted.body(pair.row), &columns)?;
                    match (
                        now.has(&pair.key, &pair.values)?,
                        now.has(sorted.key(pair.row), &own)?,
                    ) {
                        (true, true) => return Err(both_rows_current(binding, &constraint).into()),
                        (true, false) if self.follows_changes => {
                            left_out.insert(pair.row);
                        }
                        _ => outdated.push(pair.key.clone()),
                    }
                }
            }
            tracing::info!(
                table = %binding.target.name, constraint = %constraint.name, removed = outdated.len(), left_out = left_out.len(),
                "deleted or skipped outdated rows that would violate a unique constraint; the stream delivers the \
                 current version of these rows later"
            );
            self.delete_keys(
                binding,
                &RowKeyInput {
                    binding,
                    keys: &outdated,
                },
            )
            .await?;
            rows.retain(|row| !left_out.contains(row));
        }
        Ok(rows)
    }

    async fn constraints(
        &mut self,
        binding: &TableColumnMapping,
    ) -> Result<Vec<UniqueConstraint>, TransactionFailure> {
        let found = self
            .session
            .client
            .rows(CONSTRAINTS, &[&binding.target.oid])
            .await;
        let found = self.pipeline.check(found, StatementPurpose::Data).await?;
        let constraint = |row: &tokio_postgres::Row| {
            let expressions: Vec<String> = get(row, 1)?;
            let operators: Vec<String> = get(row, 2)?;
            let elements = expressions.into_iter().zip(operators).collect();
            Ok(UniqueConstraint {
                name: get(row, 0)?,
                elements,
                predicate: get(row, 3)?,
                columns: get(row, 4)?,
            })
        };
        Ok(found.iter().map(constraint).collect::<Result<_>>()?)
    }

    /// Pairs each incoming row (of `rows`) with the existing rows that conflict with it in `constraint`.
    async fn pairs(
        &mut self,
        sorted: &ChangesByTable<'_>,
        binding: &TableColumnMapping,
        rows: &[u32],
        constraint: &UniqueConstraint,
        columns: &[usize],
    ) -> Result<Vec<ConflictingRows>, TransactionFailure> {
        let input = RowProjection {
            sorted,
            binding,
            rows,
            key: None,
            columns,
        };
        let key = &binding.shape.key;
        let selected = binding.selection(&[&key[..], columns].concat());
        let elements = &constraint.elements;
        let within = constraint.predicate.as_deref();
        let text = |feed: &statement_builder::StatementInput<'_>| {
            statement_builder::conflicts(&binding.target.rows, feed, elements, within, &selected)
        };
        let found = self.query_about(&input, columns, 0, &text).await?;
        let pair = |(change, row): &(u32, tokio_postgres::Row)| {
            let value = |at: usize| {
                get::<Option<RawValue<'_>>>(row, at + 1).map(|raw| raw.map(|raw| raw.0.to_vec()))
            };
            let mut other = Vec::new();
            for position in 0..key.len() {
                push_bytes(&mut other, &value(position)?.unwrap_or_default());
            }
            let values = (key.len()..selected.len())
                .map(value)
                .collect::<Result<_>>()?;
            Ok(ConflictingRows {
                row: *change,
                key: other,
                values,
            })
        };
        Ok(found.iter().map(pair).collect::<Result<_>>()?)
    }
}

/// The source's current rows, by key.
struct SourceRows<'a> {
    rows: HashMap<&'a [u8], RowChange<'a>>,
    /// The indexes of the constraint's columns in these rows.
    columns: Vec<usize>,
}

impl<'a> SourceRows<'a> {
    fn of(found: &'a ChangeBatch, binding: &TableColumnMapping, columns: &[usize]) -> Result<Self> {
        let rows: HashMap<&[u8], RowChange<'a>> = found.rows().map(|row| (row.key, row)).collect();
        let columns = match rows.values().next() {
            None => Vec::new(),
            Some(row) => {
                let shape = TableDefinition::of(row.table)?;
                // The source may have dropped a column since this change. Then no current row has that column.
                let position = |&column: &usize| {
                    shape
                        .column(&binding.shape.columns[column].name)
                        .unwrap_or(usize::MAX)
                };
                columns.iter().map(position).collect()
            }
        };
        Ok(Self { rows, columns })
    }

    /// Whether the source has a row with this `key` that has these `values` in the constraint's columns.
    fn has(&self, key: &[u8], values: &[Option<Vec<u8>>]) -> Result<bool> {
        let Some(row) = self.rows.get(key) else {
            return Ok(false);
        };
        Ok(body_values(row.body, &self.columns)? == values)
    }
}

/// Returns the values of `body` in `columns`.
fn body_values(body: &[u8], columns: &[usize]) -> Result<Vec<Option<Vec<u8>>>> {
    let all = ColumnValueIter::of(body)?.collect::<Result<Vec<_>>>()?;
    Ok(columns
        .iter()
        .map(|&column| {
            all.get(column)
                .and_then(|value| value.bytes())
                .map(<[u8]>::to_vec)
        })
        .collect())
}

fn both_rows_current(binding: &TableColumnMapping, constraint: &UniqueConstraint) -> Error {
    Error::rejected(format!(
        "cannot write to table {:?} of the destination: two rows of the source violate the constraint or index {:?}, \
         which only the destination has; run `{}` there",
        binding.target.name,
        constraint.name,
        super::statement_pipeline::unique_removal(&binding.target, &binding.shape.schema, &constraint.name)
    ))
    .in_tables([&binding.target.name])
}
