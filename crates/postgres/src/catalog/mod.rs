//! Reads table definitions from a server's catalog.
//!
//! Patterns select the tables. A definition says how to read a table's rows.
//! This module refuses a table if it has no usable key, or if the server would not log its changes. One error names all
//! refused tables. A partitioned table and its partitions count as one table.
//!
//! All statements are read-only. Definitions are read in a transaction of their own with an empty search path, so every
//! name in them comes out qualified. Nothing here reads a table's contents.

pub(crate) mod catalog_query;
pub(crate) mod catalog_statements;
mod column_types;
mod row_key_choice;
mod table_pattern;

use std::time::Duration;

pub(crate) use catalog_statements::version;
use driftless_core::backoff::RetryBackoff;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::DataLayout;
pub use table_pattern::{TablePattern, covers};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use self::catalog_query::CatalogQueryTables;
use crate::errors::LOCKED;
use crate::kv_row;
use crate::options::PostgresOptions;
use crate::session::TypedQueries as _;
use crate::session::source_locks::{self, QUERY_PATIENCE, repeat_while_locked};
use crate::table_definition::TableDefinition;

/// Expands to SQL that names the equality of the B-tree operator class `oc` for which `$condition` holds, or is null if
/// a plain `=` finds it. An extension's operator may be outside the search path.
/// See <https://www.postgresql.org/docs/current/xindex.html#XINDEX-STRATEGIES>.
macro_rules! equality {
    ($condition:literal) => {
        concat!(
            "(select format('operator(%s.%s)', oprnamespace::regnamespace, oprname) from pg_opclass oc \
             join pg_amop on (amopfamily, amoplefttype, amoprighttype, amopstrategy) = (opcfamily, opcintype, opcintype, 3) \
             join pg_operator op on op.oid = amopopr and oprnamespace <> 'pg_catalog'::regnamespace \
             where opcmethod = (select oid from pg_am where amname = 'btree') and ",
            $condition,
            ")"
        )
    };
}
pub(crate) use equality;

/// Which tables of a database driftless replicates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicatedTableScope {
    /// Teleport's `kv`, in the first schema of the search path that has it.
    Teleport,
    /// The tables that these patterns cover, see [`covers`].
    Raw(Vec<TablePattern>),
}

impl ReplicatedTableScope {
    /// Returns the tables that the configuration names.
    ///
    /// # Errors
    /// Config for an invalid pattern.
    pub fn of(options: &PostgresOptions) -> Result<Self> {
        match options.layout {
            DataLayout::Cluster => Ok(Self::Teleport),
            DataLayout::Raw => options
                .tables
                .iter()
                .map(|pattern| pattern.parse())
                .collect::<Result<_>>()
                .map(Self::Raw),
        }
    }
}

/// What the caller needs the tables for. This decides which tables are refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatalogReadPurpose {
    /// The caller reads the existing rows.
    Scan,
    /// The caller reads the rows and follows their changes. The server must log the key of every change.
    Tail,
    /// The caller writes rows to a destination's table. It needs only the columns, because it uses the key of the
    /// source's table. So no table is refused; a table without a usable key gets an empty `TableDefinition::key`.
    Columns,
}

/// A table that cannot be replicated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnsupportedTable {
    /// Full name of the table.
    pub table: String,
    /// The reason, with the statement that fixes it, if there is one.
    pub why: String,
    /// False if `table` is a pattern that matches nothing.
    pub exists: bool,
}

/// The tables that were found: those that can be replicated, and those that cannot.
#[derive(Clone, Debug, Default)]
pub struct DiscoveredTables {
    /// The tables that can be replicated, sorted by name.
    pub tables: Vec<TableDefinition>,
    /// The tables that cannot be replicated.
    pub refused: Vec<UnsupportedTable>,
}

impl DiscoveredTables {
    /// Returns the tables, or fails if any table cannot be replicated.
    ///
    /// # Errors
    /// Config, naming all refused tables at once.
    pub fn all(self) -> Result<Vec<TableDefinition>> {
        if self.refused.is_empty() {
            return Ok(self.tables);
        }
        let reasons: String = self
            .refused
            .iter()
            .map(|one| format!("{}: {}; ", one.table, one.why))
            .collect();
        Err(Error::config(format!(
            "cannot replicate {} of the tables: {reasons}fix these tables, or leave them out: add \"!schema.table\" to \
             `tables`",
            self.refused.len()
        )))
    }
}

/// Finds the tables of a scope and reads their definitions. Chooses one row format, text or binary, for all tables. Do
/// not call it within a transaction: it begins its own.
///
/// # Errors
/// Refused if no pattern matches a table that the role can see, or if Teleport's table is missing. Config if Teleport's
/// table differs from what Teleport creates.
pub async fn find(
    client: &Client,
    scope: &ReplicatedTableScope,
    need: CatalogReadPurpose,
) -> Result<DiscoveredTables> {
    in_transaction(client, || async move {
        let patterns = match scope {
            ReplicatedTableScope::Teleport => {
                let found = teleport(client, need).await?;
                let is_missing = found.tables.is_empty() && found.refused.is_empty();
                return if is_missing {
                    Err(catalog_statements::no_kv(client).await?)
                } else {
                    Ok(found)
                };
            }
            ReplicatedTableScope::Raw(patterns) => patterns,
        };
        let (oids, mut refused) = catalog_statements::matching(client, patterns).await?;
        let mut found =
            catalog_statements::tables(client, CatalogQueryTables::Oids(&oids), need).await?;
        refused.append(&mut found.refused);
        found.refused = refused;
        let binary = binary_is_portable(&found.tables)
            && catalog_statements::version(client).await? >= 140_000;
        found
            .tables
            .iter_mut()
            .for_each(|shape| set_form(shape, binary));
        Ok(found)
    })
    .await
}

/// Reads the definitions of the sink's tables that have the same names as `sources`. Each definition takes its key and
/// row format (text or binary) from the source's table, matching columns by name. The key is empty if a column of it is
/// missing. Do not call it within a transaction.
pub(crate) async fn counterparts(
    client: &Client,
    sources: &[TableDefinition],
) -> Result<Vec<TableDefinition>> {
    in_transaction(client, || async move {
        let oids = catalog_statements::named(client, sources).await?;
        let mut found = catalog_statements::tables(
            client,
            CatalogQueryTables::Oids(&oids),
            CatalogReadPurpose::Columns,
        )
        .await?;
        for shape in &mut found.tables {
            let source = sources
                .iter()
                .find(|source| source.schema == shape.schema && source.name == shape.name);
            let source = source.ok_or_else(|| {
                Error::bug("cannot read the catalog: it returned an unexpected table")
            })?;
            adopt_key_and_format(shape, source);
        }
        Ok(found.tables)
    })
    .await
}

/// Reads the definition of Teleport's table `kv` at a sink; `None` if the table does not exist. Do not call it within a
/// transaction.
///
/// # Errors
/// Config if the table differs from what Teleport creates.
pub(crate) async fn teleport_counterpart(client: &Client) -> Result<Option<TableDefinition>> {
    Ok(
        in_transaction(client, || teleport(client, CatalogReadPurpose::Scan))
            .await?
            .all()?
            .pop(),
    )
}

/// Reads the definition of Teleport's table, if there is one. The definition always says that rows are in
/// binary form. If a server streams rows as text, [`kv_row::KvColumnIndexes::to_binary`] converts them.
async fn teleport(client: &Client, need: CatalogReadPurpose) -> Result<DiscoveredTables> {
    let mut found = catalog_statements::tables(client, CatalogQueryTables::Teleport, need).await?;
    for shape in &mut found.tables {
        kv_row::KvColumnIndexes::of(shape)?;
        shape.flat_key = true;
        set_form(shape, true);
        if shape.key.len() != 1
            || shape
                .key
                .iter()
                .any(|&column| shape.columns[column].name != "key")
        {
            return Err(kv_row::not_teleports(
                shape,
                "its primary key is not the column `key`",
            ));
        }
    }
    Ok(found)
}

/// Gives the sink's table `shape` the same key and row format (text or binary) as the source's table.
fn adopt_key_and_format(shape: &mut TableDefinition, source: &TableDefinition) {
    shape.flat_key = source.flat_key;
    shape.binary = source.binary;
    let key = source
        .key
        .iter()
        .map(|&index| shape.column(&source.columns.get(index)?.name));
    shape.key = key.collect::<Option<_>>().unwrap_or_default();
    for column in &mut shape.columns {
        let like = source.columns.iter().find(|like| like.name == column.name);
        column.binary = like.map_or(source.binary && column.sendable, |like| like.binary);
    }
}

/// Reads the definitions of the tables `oids`, which must not be partitions. `binary` says whether the source encodes
/// rows in binary form. Do not call it within a transaction.
pub(crate) async fn by_oid(
    client: &Client,
    oids: &[u32],
    binary: bool,
) -> Result<DiscoveredTables> {
    in_transaction(client, || async move {
        let mut found = catalog_statements::tables(
            client,
            CatalogQueryTables::Oids(oids),
            CatalogReadPurpose::Tail,
        )
        .await?;
        found
            .tables
            .iter_mut()
            .for_each(|shape| set_form(shape, binary));
        Ok(found)
    })
    .await
}

/// Whether another server can read the binary form of every column, see [`TableDefinition::portable`]. Does not check
/// that the source can stream binary, which needs PostgreSQL 14.
pub fn binary_is_portable(tables: &[TableDefinition]) -> bool {
    tables.iter().all(|shape| shape.portable)
}

/// Sets whether a table's rows are encoded as binary or as text. A column whose type has no binary form stays text.
pub(crate) fn set_form(shape: &mut TableDefinition, binary: bool) {
    shape.binary = binary;
    shape
        .columns
        .iter_mut()
        .for_each(|column| column.binary = binary && column.sendable);
}

/// Reading definitions locks one table after another. A migration may lock them in another order, and the server would
/// cancel it after `deadlock_timeout`. So this gives way long before that, and begins again.
async fn in_transaction<T, F: Future<Output = Result<T>>>(
    client: &Client,
    work: impl Fn() -> F,
) -> Result<T> {
    /// LIMIT: one further attempt is usually enough. An error that lasts has another cause.
    const AFTER_MIGRATION: RetryBackoff =
        RetryBackoff::new(Duration::from_millis(20), Duration::from_millis(200)).tries(5);
    let begin = format!(
        "begin isolation level repeatable read read only; {}",
        source_locks::give_way_in_transaction()
    );
    let attempt = || async {
        client.send(&begin);
        let result = work().await;
        client.send("rollback");
        result
    };
    // The catalog's tables show the transaction's snapshot, and its functions the present. For an object that was dropped
    // in between, a function returns null or fails with an internal error.
    let has_met_migration = |outcome: &Result<T>| {
        outcome.as_ref().is_err_and(|error| {
            error.kind() == ErrorKind::Corrupt
                || error.code() == Some(SqlState::INTERNAL_ERROR.code())
        })
    };
    let read = || repeat_while_locked(QUERY_PATIENCE, &attempt);
    match AFTER_MIGRATION.retry(read, has_met_migration).await {
        Err(error) if error.code() == Some(LOCKED) => Err(locked(client).await.unwrap_or(error)),
        result => result,
    }
}

/// Returns an error that names the exclusively locked tables and the processes that hold the locks. Such a lock also
/// blocks reading a table's definition. `None` if the locks are gone.
async fn locked(client: &Client) -> Option<Error> {
    let sql = "select string_agg(format('%s by process %s', l.relation::regclass, l.pid), ', ') \
         from pg_locks l join pg_class c on c.oid = l.relation and c.relkind in ('r', 'p') \
         where l.granted and l.mode = 'AccessExclusiveLock' and l.pid <> pg_backend_pid() \
           and l.database = (select oid from pg_database where datname = current_database())";
    let tables: String = client.row(sql, &[]).await.ok()?.try_get(0).ok()?;
    Some(Error::transient(format!(
        "cannot read the table definitions: other processes have locked {tables}; wait for the locks to be released, \
         or end those processes with pg_terminate_backend"
    )))
}
