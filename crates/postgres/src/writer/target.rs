//! Looks up the destination's tables, and maps each column of a source's table to a column of the destination.
//!
//! Columns are matched by name, so their order may differ. Invariant: a [`TableBinding`] exists only if every column of the
//! source's shape has a writable column of the same name in the destination.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::SourceTable;

use super::add_columns;
use super::destination::DestinationDatabase;
use super::session::{WriterSession, get};
use super::sql::{FeedColumn, ValueEncoding};
use crate::catalog::equality;
use crate::connect::{QueryParameters, TypedQueries as _, translate};
use crate::name;
use crate::name::{qualified, quoted};
use crate::shape::{ColumnShape, TableShape};

/// A column of a table in the destination.
#[derive(Clone, Debug)]
pub(crate) struct TargetColumn {
    /// Name, not quoted.
    pub name: String,
    /// Name, quoted.
    pub quoted: String,
    /// SQL name of the type, without modifier (`numeric`).
    pub type_sql: String,
    /// SQL name of the type, with modifier (`numeric(10,2)`).
    pub full_type: String,
    /// For a domain over an enum, the cast without which the server finds no `=` (`::mood`). Otherwise empty.
    pub to_enum: String,
    /// The type's equality operator.
    pub equality: String,
    /// OID of the type.
    pub oid: u32,
    /// Whether the values can be sent as an array, because an array type exists. Otherwise rows go through a temporary
    /// table.
    pub in_arrays: bool,
    /// Whether the column is GENERATED ALWAYS AS IDENTITY.
    pub always: bool,
    /// Whether an insert must give a value: the column is NOT NULL and has no default.
    pub required: bool,
    /// Whether the column is a generated column.
    pub generated: bool,
    /// Whether the column is NOT NULL.
    pub not_null: bool,
    /// The value that the server returns for rows written before the column was added; `None` for NULL.
    pub older: Option<String>,
}

/// A table of the destination.
#[derive(Debug)]
pub(crate) struct DestinationTable {
    /// The table's name as text, see [`name::text`].
    pub name: String,
    /// The table's qualified and quoted name, for inserts.
    pub sql: String,
    /// The SQL that names the table in a FROM clause. It excludes the rows of tables that inherit from this one,
    /// because the source's changes never affect those rows.
    pub rows: String,
    /// The table's OID.
    pub oid: u32,
    /// The table's columns.
    pub columns: Vec<TargetColumn>,
    /// The columns of each unique index that covers all rows and is checked immediately.
    pub unique: Vec<Vec<String>>,
    /// Whether the role may TRUNCATE the table and no foreign key prevents that.
    pub truncate: bool,
    /// Whether the table had no row when it was looked up.
    pub was_empty: bool,
    /// Whether the table, or one of its partitions, is unlogged.
    pub unlogged: bool,
}

const COLUMNS: &str = concat!(
    "\
    select a.attname::text, format_type(a.atttypid, -1), format_type(a.atttypid, a.atttypmod), a.atttypid, \
        t.typarray <> 0 and t.typcategory <> 'A', a.attidentity = 'a', \
        a.attnotnull and not a.atthasdef and a.attidentity = '' and a.attgenerated = '', a.attgenerated <> '', a.attnotnull, \
        (select array_to_string(o.attmissingval, '') from pg_attribute o where o.atthasmissing and o.attname = a.attname \
            and o.attrelid = coalesce((select relid::oid from pg_partition_tree(a.attrelid) where isleaf order by 1 limit 1), a.attrelid)), \
        case when b.typtype = 'e' and b.oid <> t.oid then '::' || format_type(b.oid, -1) else '' end, coalesce(",
    equality!("opcdefault and opcintype = b.oid"),
    ", '=') from pg_attribute a join pg_type t on t.oid = a.atttypid, \
        lateral (with recursive base(oid) as (select t.oid union select typbasetype from pg_type join base using (oid)) \
            select oid, typtype from base join pg_type using (oid) where typtype <> 'd') b \
    where a.attrelid = $1 and a.attnum > 0 and not a.attisdropped order by a.attnum"
);

const TABLE: &str = "\
    select c.oid, c.relkind::text, has_table_privilege(c.oid, 'TRUNCATE') \
        and not exists (select from pg_constraint f where f.contype = 'f' and f.confrelid = c.oid and f.conrelid <> c.oid), \
        c.relpersistence = 'u' or exists (select from pg_partition_tree(c.oid) t join pg_class p on p.oid = t.relid \
            where p.relpersistence = 'u') \
    from pg_class c join pg_namespace n on n.oid = c.relnamespace where n.nspname = $1 and c.relname = $2";

/// Finds unlogged tables. Returns the root table in place of an unlogged partition.
const UNLOGGED: &str = "\
    select distinct n.nspname::text, r.relname::text from pg_class c \
        join pg_class r on r.oid = coalesce(pg_partition_root(c.oid), c.oid) join pg_namespace n on n.oid = r.relnamespace \
    where c.relpersistence = 'u' and c.relkind = 'r'";

const UNIQUE: &str = "\
    select array(select a.attname::text from unnest(i.indkey::int2[]) with ordinality k(attnum, place) \
        join pg_attribute a on a.attrelid = i.indrelid and a.attnum = k.attnum \
        where k.place <= i.indnkeyatts order by k.place) \
    from pg_index i where i.indrelid = $1 and i.indisunique and i.indimmediate and i.indisvalid and i.indpred is null and i.indexprs is null";

impl DestinationTable {
    /// Looks up a table in the destination. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Config for something that is not a table.
    pub(crate) async fn find(
        session: &WriterSession,
        schema: &str,
        name: &str,
    ) -> Result<Option<Self>> {
        let full = name::text(schema, name);
        let attempt = format!("look up table {full:?} in the destination");
        let broken = |error: tokio_postgres::Error| translate(&error, &attempt);
        let client = &session.client;
        let Some(row) = client
            .first_row(TABLE, &[&schema, &name])
            .await
            .map_err(broken)?
        else {
            return Ok(None);
        };
        let oid: u32 = get(&row, 0)?;
        let kind: String = get(&row, 1)?;
        let truncate: bool = get(&row, 2)?;
        let unlogged = get(&row, 3)?;
        if kind != "r" && kind != "p" {
            return Err(Error::config(format!(
                "cannot {attempt}: the relation with that name is not a table"
            )));
        }
        let sql = qualified(schema, name);
        // All rows of a partitioned table are in its partitions.
        let rows = if kind == "p" {
            sql.clone()
        } else {
            format!("only {sql}")
        };
        let empty = format!("select not exists (select from {rows})");
        let table: QueryParameters<'_> = &[&oid];
        let (found, unique, was_empty) = tokio::join!(
            client.rows(COLUMNS, table),
            client.values(UNIQUE, table),
            client.value(&empty, &[])
        );
        let mut columns = Vec::new();
        for row in found.map_err(broken)? {
            let name: String = get(&row, 0)?;
            columns.push(TargetColumn {
                quoted: quoted(&name),
                name,
                type_sql: get(&row, 1)?,
                full_type: get(&row, 2)?,
                oid: get(&row, 3)?,
                in_arrays: get(&row, 4)?,
                always: get(&row, 5)?,
                required: get(&row, 6)?,
                generated: get(&row, 7)?,
                not_null: get(&row, 8)?,
                older: get(&row, 9)?,
                to_enum: get(&row, 10)?,
                equality: get(&row, 11)?,
            });
        }
        let unique = unique.map_err(broken)?;
        let was_empty = was_empty.map_err(broken)?;
        Ok(Some(Self {
            name: full,
            sql,
            rows,
            oid,
            columns,
            unique,
            truncate,
            was_empty,
            unlogged,
        }))
    }

    /// Returns the column `name`.
    pub(crate) fn column(&self, name: &str) -> Option<&TargetColumn> {
        self.columns.iter().find(|existing| existing.name == name)
    }

    /// Whether a unique index has exactly the columns `columns`, in any order.
    pub(crate) fn has_key(&self, columns: &[&str]) -> bool {
        self.unique.iter().any(|index| {
            index.len() == columns.len() && columns.iter().all(|c| index.iter().any(|i| i == c))
        })
    }

    /// Lists the reasons why this table cannot take rows of the source's table `shape`. Each reason is a sentence
    /// without its subject, such as `lacks column "a"`. `filled` lists the columns that `shape` lacks and that
    /// driftless fills with a constant: see [`TableBinding::backfills`].
    pub(crate) fn misfits(&self, shape: &TableShape, filled: &[(String, String)]) -> Vec<String> {
        let mut out = Vec::new();
        if self.unlogged && !shape.unlogged {
            out.push(format!(
                "is unlogged, so a crash of its server empties it while the stream continues: run `alter table {} set \
                 logged`, and `driftless verify --repair` if the server has crashed since",
                self.sql
            ));
        }
        for column in &shape.columns {
            match self.column(&column.name) {
                None => out.push(format!("lacks column {:?}", column.name)),
                Some(existing) if existing.generated => out.push(format!(
                    "has a generated column {:?}, which is an ordinary one at the source",
                    column.name
                )),
                Some(existing) if !column.type_name.is_empty() && !same_type(existing, column) => {
                    out.push(format!(
                        "has column {:?} as {} where the source has {}",
                        column.name, existing.full_type, column.type_name
                    ))
                }
                Some(_) => {}
            }
        }
        for existing in self.columns.iter().filter(|existing| existing.required) {
            if shape.column(&existing.name).is_none()
                && !filled.iter().any(|(name, _)| *name == existing.quoted)
            {
                out.push(format!(
                    "needs a value for column {:?}, which the source does not have",
                    existing.name
                ));
            }
        }
        out
    }

    /// Fails if rows of the source's table `shape` cannot be written to this table; see [`DestinationTable::misfits`].
    fn fit(&self, shape: &TableShape, filled: &[(String, String)]) -> Result<()> {
        let misfits = self.misfits(shape, filled);
        if misfits.is_empty() {
            return Ok(());
        }
        Err(Error::config(format!(
            "cannot write to table {:?} of the destination: it {}; alter it to match the source, and start again",
            self.name,
            misfits.join(", ")
        )))
    }
}

/// Fails if a destination table of the stream is unlogged, because a crash of the server empties such a table. Checks
/// the stream's idle tables too.
///
/// # Errors
/// Config if a table of the stream is unlogged, but the source's table is not.
pub(crate) async fn refuse_unlogged(
    session: &WriterSession,
    to: &DestinationDatabase,
) -> Result<()> {
    let found = session.client.rows(UNLOGGED, &[]).await;
    for row in
        found.map_err(|error| translate(&error, "look for unlogged tables in the destination"))?
    {
        let schema: String = get(&row, 0)?;
        let name: String = get(&row, 1)?;
        let Some(shape) = to.fitted(&name::text(&schema, &name)) else {
            continue;
        };
        if let Some(target) = DestinationTable::find(session, &schema, &name).await? {
            target.fit(&shape, &[])?;
        }
    }
    Ok(())
}

fn same_type(existing: &TargetColumn, column: &ColumnShape) -> bool {
    // The source prints types with an empty search path. So its `public.mood` may be `mood` at the destination.
    existing.full_type.rsplit('.').next() == column.type_name.rsplit('.').next()
}

/// Says how rows of a source's table are written to the destination's table.
#[derive(Debug)]
pub(crate) struct TableBinding {
    /// The source's table.
    pub table: Arc<SourceTable>,
    /// The definition of the source's table.
    pub shape: Arc<TableShape>,
    /// The destination's table.
    pub target: Arc<DestinationTable>,
    /// For each column of the source's table, the index of the destination's column in [`DestinationTable::columns`].
    pub map: Vec<usize>,
    /// Whether a unique index covers the table's key. Without such an index, as during the first copy, driftless can
    /// only insert rows.
    pub keyed: bool,
    /// Whether an upsert skips existing rows that are already equal.
    pub skip_equal: bool,
    /// The columns that the source's table has gained since the definition `shape`. Rows in that old definition lack
    /// these columns, so each entry also has the value to write: see [`add_columns::backfills`].
    pub backfills: Vec<(String, String)>,
}

impl TableBinding {
    /// Matches a source's table with the destination's table. `latest` is the source's table as it is now, if that is
    /// known.
    ///
    /// # Errors
    /// Config if the tables do not fit.
    pub(crate) fn new(
        table: &Arc<SourceTable>,
        shape: Arc<TableShape>,
        target: Arc<DestinationTable>,
        skip_equal: bool,
        latest: Option<&TableShape>,
    ) -> Result<Self> {
        let backfills = latest.map_or_else(Vec::new, |latest| {
            add_columns::backfills(&target, &shape, latest)
        });
        target.fit(&shape, &backfills)?;
        let index = |column: &ColumnShape| {
            target
                .columns
                .iter()
                .position(|existing| existing.name == column.name)
        };
        let map = shape
            .columns
            .iter()
            .map(|column| index(column).unwrap_or_default())
            .collect();
        let key: Vec<&str> = shape
            .key
            .iter()
            .map(|&index| shape.columns[index].name.as_str())
            .collect();
        let keyed = target.has_key(&key);
        Ok(Self {
            table: Arc::clone(table),
            keyed,
            shape,
            map,
            target,
            skip_equal,
            backfills,
        })
    }

    /// Returns the destination's column for column `index` of the source's table.
    pub(crate) fn column(&self, index: usize) -> &TargetColumn {
        &self.target.columns[self.map[index]]
    }

    /// Returns the form of the values in column `index` of the source's table.
    pub(crate) fn form(&self, index: usize) -> ValueEncoding {
        if self.shape.columns[index].binary {
            ValueEncoding::Binary
        } else {
            ValueEncoding::Text
        }
    }

    /// Returns the form of the values in column `index` when they come from a key. Teleport's keys are plain bytes,
    /// which is also their binary form.
    pub(crate) fn key_form(&self, index: usize) -> ValueEncoding {
        if self.shape.flat_key {
            ValueEncoding::Binary
        } else {
            self.form(index)
        }
    }

    /// Returns the form (text or binary) of each of `columns`, which are indexes into the source's table. The first
    /// `keys` columns take their values from the row's key.
    pub(crate) fn forms(&self, columns: &[usize], keys: usize) -> Vec<ValueEncoding> {
        let form = |(position, &index)| {
            if position < keys {
                self.key_form(index)
            } else {
                self.form(index)
            }
        };
        columns.iter().enumerate().map(form).collect()
    }

    /// Returns the quoted name and the form of each of `columns` of the source's table, for a select list.
    pub(crate) fn selection(&self, columns: &[usize]) -> Vec<(&str, ValueEncoding)> {
        columns
            .iter()
            .map(|&index| (&*self.column(index).quoted, self.form(index)))
            .collect()
    }

    /// Describes column `index` of the source's table as an input column of a statement, with values in `form`.
    pub(crate) fn feed_column(&self, index: usize, form: ValueEncoding) -> FeedColumn<'_> {
        let TargetColumn {
            quoted,
            type_sql,
            to_enum,
            equality,
            ..
        } = self.column(index);
        FeedColumn {
            name: quoted,
            type_sql,
            to_enum,
            equality,
            form,
        }
    }

    /// Whether array parameters can hold the values of `columns`.
    pub(crate) fn in_arrays(&self, columns: &[usize]) -> bool {
        // Text values always fit: the server casts each element.
        columns
            .iter()
            .all(|&index| self.form(index) == ValueEncoding::Text || self.column(index).in_arrays)
    }

    /// Returns the form in which COPY can write rows into the table itself. `None` if the columns have different forms,
    /// or if there are `backfills`.
    pub(crate) fn one_form(&self) -> Option<ValueEncoding> {
        let first = self.form(0);
        let same = (1..self.map.len()).all(|index| self.form(index) == first);
        (same && self.backfills.is_empty()).then_some(first)
    }

    /// Whether inserts must override a GENERATED ALWAYS identity.
    pub(crate) fn overriding(&self) -> bool {
        self.map
            .iter()
            .any(|&index| self.target.columns[index].always)
    }

    /// Whether ON CONFLICT can set every column outside the key. It cannot set a GENERATED ALWAYS identity.
    pub(crate) fn updatable(&self) -> bool {
        (0..self.map.len())
            .all(|index| self.shape.key.contains(&index) || !self.column(index).always)
    }
}
