//! Finds the tables whose updates and deletes the server refuses while they are published.
//!
//! The known causes are read from the catalog. That takes no lock, so it also works during a migration. Before a table is
//! published, [`ask_server`] also lets the server plan such writes, which finds the causes that later versions may add.

use std::collections::{BTreeMap, BTreeSet};

use driftless_core::error::{Error, Result};
use futures_util::future::join_all;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Row};

use crate::errors::translate;
use crate::session::{QueryParameters, TypedQueries as _};
use crate::sql_name::{TableName, quoted};

/// Why the server refuses the updates and deletes of a table while it is published.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WriteObstacle {
    /// The table has no replica identity.
    NoKey,
    /// Its replica identity includes a generated column. PostgreSQL 18 began to refuse that.
    GeneratedColumn,
}

impl WriteObstacle {
    /// Returns the cause, as a clause about one table.
    pub(crate) fn cause(self) -> &'static str {
        match self {
            Self::NoKey => "it has no replica identity",
            Self::GeneratedColumn => "its replica identity includes a generated column",
        }
    }

    /// Returns the statement that removes this obstacle from `relation`.
    pub(crate) fn fix(self, relation: &TableName) -> String {
        let identity = match self {
            Self::NoKey => "full",
            Self::GeneratedColumn => "default",
        };
        format!("alter table {relation} replica identity {identity}")
    }
}

/// A table or a partition that must not be published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnpublishableRelation {
    /// The table that a publication would name.
    pub root: TableName,
    /// `root` itself, or one of its partitions.
    pub relation: TableName,
    pub obstacle: WriteObstacle,
}

/// SQL condition: relation `c` has no replica identity. As in the server (RelationGetIndexList), a key counts only if it
/// is valid, unique and not deferrable. A partitioned table has no rows of its own, so only its leaves count.
const NO_KEY: &str = "c.relkind = 'r' and c.relreplident <> 'f' and not exists ( \
     select from pg_catalog.pg_index i where i.indrelid = c.oid and i.indisvalid and i.indisunique and i.indimmediate \
       and case c.relreplident when 'd' then i.indisprimary when 'i' then i.indisreplident else false end)";

/// SQL condition: the replica identity of relation `c` includes a generated column, and the server refuses that
/// (`pub_contains_invalid_column`). Our publications carry no generated columns.
const GENERATED_COLUMN: &str = "pg_catalog.current_setting('server_version_num')::int >= 180000 and exists ( \
     select from pg_catalog.pg_attribute a where a.attrelid = c.oid and a.attgenerated <> '' and not a.attisdropped \
       and (c.relreplident = 'f' or exists (select from pg_catalog.pg_index i where i.indrelid = c.oid \
         and a.attnum = any((i.indkey::int2[])[0:i.indnkeyatts - 1]) \
         and case c.relreplident when 'd' then i.indisprimary when 'i' then i.indisreplident else false end)))";

/// Selects the object ids of the tables with the schemas `$1` and the names `$2`.
const NAMED: &str = "select c.oid from unnest($1::text[], $2::text[]) w(s, t) \
    join pg_catalog.pg_namespace n on n.nspname = w.s \
    join pg_catalog.pg_class c on c.relnamespace = n.oid and c.relname = w.t";

/// Selects the object ids of the tables whose updates or deletes the publication `$1` carries.
const PUBLISHED: &str = "select r.prrelid from pg_catalog.pg_publication p \
    join pg_catalog.pg_publication_rel r on r.prpubid = p.oid where p.pubname = $1 and (p.pubupdate or p.pubdelete)";

const ATTEMPT: &str = "check the replica identity of tables";

/// Returns a query over the tables that `roots` selects and all their partitions, each as `c`. Its columns are the names
/// of root and relation, and then `column`. It reads `pg_inherits`, because `pg_partition_tree` locks each partition.
fn query_of_trees(roots: &str, column: &str, condition: &str) -> String {
    format!(
        "with recursive tree(root, oid) as (select oid, oid from ({roots}) roots(oid) union all \
           select tree.root, i.inhrelid from tree join pg_catalog.pg_inherits i on i.inhparent = tree.oid \
             join pg_catalog.pg_class k on k.oid = i.inhrelid and k.relispartition) \
         select rn.nspname::text, r.relname::text, n.nspname::text, c.relname::text, {column} \
         from tree join pg_catalog.pg_class c using (oid) join pg_catalog.pg_namespace n on n.oid = c.relnamespace \
           join pg_catalog.pg_class r on r.oid = tree.root join pg_catalog.pg_namespace rn on rn.oid = r.relnamespace \
         where {condition} order by 1, 2, 3, 4"
    )
}

fn name_at(row: &Row, column: usize) -> Result<TableName, tokio_postgres::Error> {
    Ok(TableName {
        schema: row.try_get(column)?,
        name: row.try_get(column + 1)?,
    })
}

fn split_names<'t>(
    tables: impl IntoIterator<Item = &'t TableName>,
) -> (Vec<&'t str>, Vec<&'t str>) {
    tables
        .into_iter()
        .map(|table| (table.schema.as_str(), table.name.as_str()))
        .unzip()
}

async fn find(
    client: &Client,
    roots: &str,
    parameters: QueryParameters<'_>,
) -> Result<Vec<UnpublishableRelation>> {
    let sql = query_of_trees(roots, NO_KEY, &format!("{NO_KEY} or {GENERATED_COLUMN}"));
    let relation = |row: &Row| {
        Ok(UnpublishableRelation {
            root: name_at(row, 0)?,
            relation: name_at(row, 2)?,
            obstacle: if row.try_get(4)? {
                WriteObstacle::NoKey
            } else {
                WriteObstacle::GeneratedColumn
            },
        })
    };
    let rows = client.rows(&sql, parameters).await;
    rows.and_then(|rows| rows.iter().map(relation).collect())
        .map_err(|error| translate(&error, ATTEMPT))
}

/// Finds the relations in the publication `name` whose updates and deletes fail now.
pub(crate) async fn in_publication(
    client: &Client,
    name: &str,
) -> Result<Vec<UnpublishableRelation>> {
    find(client, PUBLISHED, &[&name]).await
}

/// Finds those of `tables`, and of their partitions, whose updates and deletes would fail if they were published.
pub(crate) async fn in_tables(
    client: &Client,
    tables: &BTreeSet<TableName>,
) -> Result<Vec<UnpublishableRelation>> {
    let (schemas, names) = split_names(tables);
    find(client, NAMED, &[&schemas, &names]).await
}

/// Returns the tables that a publication would name for `relations`, each once.
pub(crate) fn roots(relations: &[UnpublishableRelation]) -> Vec<TableName> {
    let roots: BTreeSet<_> = relations.iter().map(|one| one.root.clone()).collect();
    roots.into_iter().collect()
}

/// Explains why `relations` are not published, and how to correct that.
pub(crate) fn explain(relations: &[UnpublishableRelation]) -> String {
    let mut by_obstacle: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for one in relations {
        by_obstacle
            .entry(one.obstacle)
            .or_default()
            .push(&one.relation);
    }
    let sentences = by_obstacle.into_iter().map(|(obstacle, relations)| {
        let names: Vec<_> = relations.iter().map(ToString::to_string).collect();
        let fixes: Vec<_> = relations.iter().map(|one| obstacle.fix(one)).collect();
        let remedy = match obstacle {
            WriteObstacle::NoKey => "give it a primary key that is not deferrable, or run",
            WriteObstacle::GeneratedColumn => "use a primary key without generated columns",
        };
        format!(
            "{}: {}, so the source would refuse its updates and deletes if it were published; {remedy}: {}",
            names.join(", "),
            obstacle.cause(),
            fixes.join("; ")
        )
    });
    sentences.collect::<Vec<_>>().join("; ")
}

/// Fails if the server refuses to plan an update or a delete of `tables` because of a publication. Call it in the
/// transaction that publishes them. `explain` fires no trigger and changes nothing.
pub(crate) async fn ask_server(client: &Client, tables: &[TableName], attempt: &str) -> Result<()> {
    const FIRST_COLUMN: &str = "(select a.attname::text from pg_catalog.pg_attribute a \
        where a.attrelid = c.oid and a.attnum > 0 and not a.attisdropped order by a.attnum limit 1)";
    let failed = |error| translate(&error, attempt);
    let (schemas, names) = split_names(tables);
    let leaves = query_of_trees(NAMED, FIRST_COLUMN, "c.relkind = 'r' and c.relnatts > 0");
    let leaves = client.rows(&leaves, &[&schemas, &names]).await;

    let ask = async |row: Row| {
        let table = name_at(&row, 2).map_err(failed)?;
        let column = quoted(row.try_get(4).map_err(failed)?);
        // The rollback recovers from the error of the table before, and releases its lock.
        let sql = format!(
            "rollback to probe; explain delete from only {table}; explain update only {table} set {column} = default"
        );
        let Err(error) = client.batch_execute(&sql).await else {
            return Ok(());
        };
        match error.code() {
            // The two codes of `CheckCmdReplicaIdentity`.
            Some(
                &SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE | &SqlState::INVALID_COLUMN_REFERENCE,
            ) => Err(Error::config(format!(
                "{}; change the replica identity of {table}, or leave the table out of `tables`",
                failed(error)
            ))),
            Some(&SqlState::LOCK_NOT_AVAILABLE) | None => Err(failed(error)),
            // This role may not write, or the write would fail without the publication too.
            Some(_) => Ok(()),
        }
    };
    client.send("savepoint probe");
    let answers = join_all(leaves.map_err(failed)?.into_iter().map(ask)).await;
    client.send("rollback to probe");
    answers.into_iter().collect()
}
