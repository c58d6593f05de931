//! Creates the database of a destination, if the server does not have it.
//!
//! Teleport creates its own database through a connection to database `postgres` of the same server. driftless does the
//! same, with the same encoding and collation. It never creates the database of a raw destination, because it does not
//! know which encoding and collation the application needs.

use driftless_core::error::{Error, Result};
use driftless_core::model::{CheckFinding, DataLayout};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::connect::PostgresConnector;
use crate::errors::translate;
use crate::session::{PooledSession, SessionSettings, TypedQueries as _};
use crate::sql_name::quoted;

/// A database that every server has. driftless connects to it to create another one, as Teleport does.
const MAINTENANCE_DATABASE: &str = "postgres";

pub(crate) fn statement(endpoint: &PostgresConnector, layout: DataLayout) -> String {
    let name = quoted(&endpoint.info().dbname);
    match layout {
        DataLayout::Cluster => {
            format!(
                "create database {name} template template0 encoding UTF8 lc_collate 'C' lc_ctype 'C'"
            )
        }
        DataLayout::Raw => format!("create database {name}"),
    }
}

/// Returns `None` if the endpoint's database exists. Otherwise returns a session in database `postgres` of the same
/// server.
///
/// # Errors
/// If a connection fails. It is not an error if the endpoint's database is missing.
async fn maintenance_session_if_missing(endpoint: &PostgresConnector) -> Result<Option<Client>> {
    match endpoint.borrow().await {
        Err(error) if error.code() == Some(SqlState::UNDEFINED_DATABASE.code()) => endpoint
            .to_database(MAINTENANCE_DATABASE)
            .session(&SessionSettings::ADMIN)
            .await
            .map(Some),
        session => session.map(PooledSession::give_back).map(|()| None),
    }
}

/// Returns `endpoint`, or database `postgres` of the same server while its own does not exist.
pub(crate) async fn or_maintenance(endpoint: &PostgresConnector) -> Result<PostgresConnector> {
    match endpoint.borrow().await {
        Err(error) if error.code() == Some(SqlState::UNDEFINED_DATABASE.code()) => {
            Ok(endpoint.to_database(MAINTENANCE_DATABASE))
        }
        session => session
            .map(PooledSession::give_back)
            .map(|()| endpoint.clone()),
    }
}

/// Creates the endpoint's database if it does not exist.
///
/// # Errors
/// Config, with the statement to run, if the role may not create it or the layout is raw.
pub(crate) async fn create_if_missing(
    endpoint: &PostgresConnector,
    layout: DataLayout,
) -> Result<()> {
    let Some(client) = maintenance_session_if_missing(endpoint).await? else {
        return Ok(());
    };
    let name = &endpoint.info().dbname;
    let statement = statement(endpoint, layout);
    let missing = format!("cannot open database {name:?} at the destination: it does not exist");
    if layout == DataLayout::Raw {
        let advice = "create it with the source's encoding and collation";
        return Err(Error::config(format!("{missing}; {advice}: {statement}")));
    }
    match client.batch_execute(&statement).await {
        Ok(()) => tracing::info!(database = name, "created the database at the destination"),
        // Another process has just created it.
        Err(error) if error.code() == Some(&SqlState::DUPLICATE_DATABASE) => {}
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
            let owner = quoted(&endpoint.info().user);
            let why = format!("{missing}, and the role may not create it");
            return Err(Error::config(format!(
                "{why}; run as a role with CREATEDB: {statement} owner {owner}"
            )));
        }
        Err(error) => {
            return Err(translate(
                &error,
                format!("create database {name:?} at the destination"),
            ));
        }
    }
    Ok(())
}

/// Checks whether the endpoint's database exists. Returns a finding if it is missing, otherwise `None`.
///
/// # Errors
/// If the connection fails for any reason other than the missing database.
pub(crate) async fn missing(
    endpoint: &PostgresConnector,
    layout: DataLayout,
) -> Result<Option<CheckFinding>> {
    let Some(client) = maintenance_session_if_missing(endpoint).await? else {
        return Ok(None);
    };
    let sql =
        "select rolcreatedb or rolsuper from pg_catalog.pg_roles where rolname = current_user";
    let may: Result<bool, _> = client.value(sql, &[]).await;
    let may =
        may.map_err(|error| translate(&error, "ask whether the role may create databases"))?;
    let what = format!("the server has no database {:?}", endpoint.info().dbname);
    Ok(Some(match layout {
        DataLayout::Cluster if may => {
            CheckFinding::note(format!("{what}; `run` and `clone` create it"))
        }
        DataLayout::Cluster | DataLayout::Raw => {
            CheckFinding::error(what, statement(endpoint, layout))
        }
    }))
}
