//! Looks up the destination's tables, and says whether they can take the rows of a source's table.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use futures_util::future::join_all;
use tokio_postgres::error::SqlState;

use super::DestinationDatabase;
use super::destination_session::{DestinationSession, get};
use crate::catalog::equality;
use crate::errors::translate;
use crate::session::{QueryParameters, TypedQueries as _};
use crate::sql_name::{self, qualified, quoted};
use crate::table_definition::{ColumnDefinition, TableDefinition};

/// A column of a table in the destination.
#[derive(Clone, Debug)]
pub(crate) struct DestinationColumn {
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
    /// Whether equal values may be spelled differently, as `'a'` and `'A'` in `citext`, or `1.0` and `1.00`. True unless
    /// the type is known to have one spelling for each value.
    pub has_spellings: bool,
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
    /// The table's name as text, see [`sql_name::text`].
    pub name: String,
    /// The table's qualified and quoted name, for inserts.
    pub sql: String,
    /// The SQL that names the table in a FROM clause. It excludes the rows of tables that inherit from this one,
    /// because the source's changes never affect those rows.
    pub rows: String,
    /// The table's OID.
    pub oid: u32,
    /// The table's columns.
    pub columns: Vec<DestinationColumn>,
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
    ", '='), \
        not (b.typtype = 'e' or b.oid = any('{bool,bytea,int2,int4,int8,date,timestamp,timestamptz,uuid}'::regtype[]) \
            or b.oid = any('{text,varchar}'::regtype[]) \
                and exists (select from pg_collation where oid = a.attcollation and collisdeterministic)) \
    from pg_attribute a join pg_type t on t.oid = a.atttypid, \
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
        session: &DestinationSession,
        schema: &str,
        name: &str,
    ) -> Result<Option<Self>> {
        let full = sql_name::text(schema, name);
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
            columns.push(DestinationColumn {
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
                has_spellings: get(&row, 12)?,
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

    /// Looks up the destination's tables side by side, so that their number adds no round trips.
    pub(crate) async fn find_all(
        session: &DestinationSession,
        shapes: &[Arc<TableDefinition>],
    ) -> Vec<Result<Option<Self>>> {
        join_all(
            shapes
                .iter()
                .map(|shape| Self::find(session, &shape.schema, &shape.name)),
        )
        .await
    }

    /// Returns the column `name`.
    pub(crate) fn column(&self, name: &str) -> Option<&DestinationColumn> {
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
    /// driftless fills with a constant: see `TableColumnMapping::backfills`.
    pub(crate) fn misfits(
        &self,
        shape: &TableDefinition,
        filled: &[(String, String)],
    ) -> Vec<String> {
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
    pub(crate) fn fit(&self, shape: &TableDefinition, filled: &[(String, String)]) -> Result<()> {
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
    session: &DestinationSession,
    to: &DestinationDatabase,
) -> Result<()> {
    let found = session.client.rows(UNLOGGED, &[]).await;
    for row in
        found.map_err(|error| translate(&error, "look for unlogged tables in the destination"))?
    {
        let schema: String = get(&row, 0)?;
        let name: String = get(&row, 1)?;
        let Some(shape) = to.fitted(&sql_name::text(&schema, &name)) else {
            continue;
        };
        if let Some(target) = DestinationTable::find(session, &schema, &name).await? {
            target.fit(&shape, &[])?;
        }
    }
    Ok(())
}

/// Returns whether driftless has built the keys of a table; `None` if it did not create the table.
pub(crate) async fn settled(
    session: &DestinationSession,
    shape: &TableDefinition,
) -> Result<Option<bool>> {
    let text = "select settled from driftless.made_table where name = $1";
    match session
        .client
        .query_opt_scalar(text, &[&shape.full_name()])
        .await
    {
        Ok(settled) => Ok(settled),
        // No pipeline was ever claimed in this database.
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => Ok(None),
        Err(error) => Err(translate(
            &error,
            "look up which tables of the destination driftless created",
        )),
    }
}

fn same_type(existing: &DestinationColumn, column: &ColumnDefinition) -> bool {
    // The source prints types with an empty search path. So its `public.mood` may be `mood` at the destination.
    existing.full_type.rsplit('.').next() == column.type_name.rsplit('.').next()
}
