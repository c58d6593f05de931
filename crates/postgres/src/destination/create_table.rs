//! Creates tables from their definitions alone, for a source that is no database: a topic, or a past state.
//!
//! All statements are idempotent, so an interrupted run can start over. The destination may lack an extension or a right.
//! To find that out before the first row is copied, [`dry_run`] creates the empty tables, and rolls back.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::CheckFinding;
use tokio_postgres::error::SqlState;

use super::destination_session::DestinationSession;
use crate::errors::translate;
use crate::session::TypedQueries as _;
use crate::sql_name::{literal, qualified, quoted, unless};
use crate::table_definition::{ReplicaIdentity, TableDefinition};

/// LIMIT: tables in one transaction. The server keeps a lock on each table, index and sequence until the transaction
/// ends, and has room for 6 400 locks by default.
const TABLES_PER_TRANSACTION: usize = 50;

/// The usual advice if the destination's server refuses to create a table.
const ADVICE: &str = "create what is missing in the destination, or load the source's schema first: `pg_dump \
                      --schema-only --no-owner SOURCE | psql DESTINATION`";

/// Returns SQL that runs `statement`, unless what it creates exists.
pub(crate) fn unless_there(statement: &str) -> String {
    let exists = "duplicate_object or duplicate_table or duplicate_function";
    let block = format!(
        "begin execute {}; exception when {exists} then null; end",
        literal(statement)
    );
    // The body of a function may name what comes later.
    format!(
        "set local check_function_bodies = off; do {}",
        literal(&block)
    )
}

/// Returns the SQL that creates a table and what it needs, and if it `has_keys`, its keys and indexes.
///
/// # Errors
/// Config if the source has recorded no script.
pub(crate) fn table(shape: &TableDefinition, has_keys: bool) -> Result<String> {
    if shape.script.table.is_empty() {
        return Err(Error::config(format!(
            "cannot create table {:?} in the destination: its definition was not recorded with its rows, which needs `pg_dump` beside the capture",
            shape.full_name()
        )));
    }
    let script = shape
        .script
        .needs
        .iter()
        .chain(&shape.script.table)
        .map(|statement| unless_there(statement));
    Ok(script
        .chain(keys(shape).into_iter().filter(|_| has_keys))
        .collect::<Vec<_>>()
        .join("; "))
}

/// Returns the statements that add a table's constraints and indexes, as the source's server has printed them.
pub(crate) fn keys(shape: &TableDefinition) -> Vec<String> {
    let table = shape.table_name();
    let oid = format!("{}::regclass", literal(&table.to_string()));
    let constraints = shape.constraints.iter().map(|one| {
        let there = format!(
            "select from pg_constraint where conrelid = {oid} and conname = {}",
            literal(&one.name)
        );
        unless(&format!("exists ({there})"), &one.addition(&table))
    });
    // Unlike a failed `create index`, this does not wait for the table's writers.
    let indexes = shape.indexes.iter().map(|one| {
        let name = literal(&qualified(&shape.schema, &one.name));
        let there = format!(
            "select from pg_index where indrelid = {oid} and indexrelid = to_regclass({name})"
        );
        unless(&format!("exists ({there})"), &one.definition)
    });
    let identity = match (shape.identity, &shape.identity_index) {
        (ReplicaIdentity::Full, _) => Some("full".to_owned()),
        (ReplicaIdentity::Index, Some(index)) => Some(format!("using index {}", quoted(index))),
        _ => None,
    };
    constraints
        .chain(indexes)
        .chain(identity.map(|how| format!("alter table {table} replica identity {how}")))
        .collect()
}

/// Creates `tables` with their keys and indexes, and rolls back. Returns a finding for each table that the server
/// refuses.
///
/// # Errors
/// Any transient error. Also any error of a rollback.
pub(crate) async fn dry_run(
    session: &DestinationSession,
    tables: &[Arc<TableDefinition>],
) -> Result<Vec<CheckFinding>> {
    let mut refused = Vec::new();
    for tables in tables.chunks(TABLES_PER_TRANSACTION) {
        session.client.send("begin");
        for shape in tables {
            let attempt = format!("create table {:?} in the destination", shape.full_name());
            session.client.send("savepoint driftless");
            let made = match table(shape, true) {
                Ok(sql) => run(session, &sql, &attempt).await,
                Err(error) => Err(error),
            };
            match made {
                Ok(()) => session.client.send("release driftless"),
                Err(error) if error.kind().is_transient() => return Err(error),
                Err(error) => {
                    run(session, "rollback to driftless", &attempt).await?;
                    let lacks_privilege =
                        error.code() == Some(SqlState::INSUFFICIENT_PRIVILEGE.code());
                    let advice = if lacks_privilege {
                        grant(session, shape).await?
                    } else {
                        ADVICE.to_owned()
                    };
                    refused.push(CheckFinding::error(error.to_string(), advice));
                }
            }
        }
        run(
            session,
            "rollback",
            "roll back the dry run of creating tables",
        )
        .await?;
    }
    Ok(refused)
}

/// Returns the statement that lets driftless' role create a table.
async fn grant(session: &DestinationSession, shape: &TableDefinition) -> Result<String> {
    let sql = "select case when pg_catalog.to_regnamespace(quote_ident($1)) is null \
            then format('grant create on database %I to %I', current_database(), current_user) \
            else format('grant usage, create on schema %I to %I', $1, current_user) end";
    let statement = session.client.value(sql, &[&shape.schema]).await;
    statement.map_err(|error| translate(&error, "look up which grant the role lacks"))
}

async fn run(session: &DestinationSession, sql: &str, attempt: &str) -> Result<()> {
    session
        .client
        .batch_execute(sql)
        .await
        .map_err(|error| translate(&error, attempt))
}
