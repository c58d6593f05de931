//! Creates tables in a dry run, to find out what the destination's server refuses.
//!
//! A default, an index or a type may need a function or an extension that the destination lacks. To find that out
//! before the first row is copied, driftless creates the empty tables with everything that belongs to them, and rolls
//! back.

use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::Finding;
use tokio_postgres::error::SqlState;

use crate::conn::{Query as _, translate};
use crate::ddl;
use crate::shape::Shape;
use crate::writer::session::Session;

/// LIMIT: tables in one transaction. The server keeps a lock on each table, index and sequence until the transaction
/// ends, and has room for 6 400 locks by default.
const TABLES_PER_TRANSACTION: usize = 50;

/// The usual advice if the destination's server refuses to create a table.
const ADVICE: &str = "create what is missing in the destination, or load the source's schema first: `pg_dump \
                      --schema-only --no-owner SOURCE | psql DESTINATION`";

/// Creates `tables` with their keys and indexes, and rolls back. Returns a finding for each table that the server
/// refuses.
///
/// # Errors
/// Any transient error. Also any error of a rollback.
pub(crate) async fn dry_run(session: &Session, tables: &[Arc<Shape>]) -> Result<Vec<Finding>> {
    let mut refused = Vec::new();
    for tables in tables.chunks(TABLES_PER_TRANSACTION) {
        session.client.send("begin");
        for shape in tables {
            let attempt = format!("create table {:?} in the destination", shape.full_name());
            session.client.send("savepoint driftless");
            let made = match ddl::before_load(shape) {
                Ok(first) => run(session, &[first, ddl::after_load(shape)].concat().join("; "), &attempt).await,
                Err(error) => Err(error),
            };
            match made {
                Ok(()) => session.client.send("release driftless"),
                Err(error) if error.fault().is_transient() => return Err(error),
                Err(error) => {
                    run(session, "rollback to driftless", &attempt).await?;
                    let lacks_privilege = error.code() == Some(SqlState::INSUFFICIENT_PRIVILEGE.code());
                    let advice = if lacks_privilege { grant(session, shape).await? } else { ADVICE.to_owned() };
                    refused.push(Finding::error(error.to_string(), advice));
                }
            }
        }
        run(session, "rollback", "roll back the dry run of creating tables").await?;
    }
    Ok(refused)
}

/// Returns the statement that lets driftless' role create a table.
async fn grant(session: &Session, shape: &Shape) -> Result<String> {
    let sql = "select case when pg_catalog.to_regnamespace(quote_ident($1)) is null \
            then format('grant create on database %I to %I', current_database(), current_user) \
            else format('grant usage, create on schema %I to %I', $1, current_user) end";
    let statement = session.client.value(sql, &[&shape.schema]).await;
    statement.map_err(|error| translate(&error, "look up which grant the role lacks"))
}

async fn run(session: &Session, sql: &str, attempt: &str) -> Result<()> {
    session.client.batch_execute(sql).await.map_err(|error| translate(&error, attempt))
}
