//! Finds out whether a session behind a connection pooler has its server process to itself.
//!
//! A pooler announces a process id of its own at the login, which differs from `pg_backend_pid()`. In transaction or
//! statement mode it lends one server process to many clients, and each inherits the settings, prepared statements and
//! locks of the others. Invariant: the queries of this module leave nothing in a session.

use std::time::SystemTime;

use driftless_core::error::{Error, Result};
use tokio_postgres::Client;

use crate::errors::translate;
use crate::session::TypedQueries as _;

/// LIMIT: how often two sessions must each find their own server process again. An idle pool that shares its processes
/// shows that in the first round. A busy one may pass a round by chance.
const ROUNDS: usize = 8;

const DETECT: &str = "look for a connection pooler";

/// What stands between driftless and the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PoolerKind {
    /// Nothing.
    Absent,
    /// A pooler that gives each client its own server process.
    SessionMode,
    /// `conn_string` leads to a pooler, so sessions use `change_feed_conn_string`.
    Bypassed,
}

/// Returns the id of the server process that answers `client` now.
async fn server_pid(client: &Client) -> Result<i32> {
    let pid = client
        .value("select pg_catalog.pg_backend_pid()", &[])
        .await;
    pid.map_err(|error| translate(&error, DETECT))
}

/// Whether both sessions are in the same database of the same running server. Needs no privilege.
pub(super) async fn is_same_database(one: &Client, other: &Client) -> Result<bool> {
    async fn identify(client: &Client) -> Result<(SystemTime, String), tokio_postgres::Error> {
        let sql = "select pg_catalog.pg_postmaster_start_time(), pg_catalog.current_database()::pg_catalog.text";
        let row = client.row(sql, &[]).await?;
        Ok((row.try_get(0)?, row.try_get(1)?))
    }

    let both = tokio::try_join!(identify(one), identify(other));
    both.map(|(one, other)| one == other)
        .map_err(|error| translate(&error, DETECT))
}

/// Fails unless each of two sessions through one pooler keeps a server process of its own.
pub(super) async fn refuse_shared_processes(one: &Client, other: &Client) -> Result<()> {
    let one_pid = server_pid(one).await?;
    let other_pid = server_pid(other).await?;
    if one_pid == other_pid {
        return Err(refusal());
    }

    // Each round reverses the order, so that a session asks twice in a row. With a steady order, a pool that lends its
    // processes in turn passes whenever other clients, such as our own logins, keep in step.
    let mut sessions = [(one, one_pid), (other, other_pid)];
    for _ in 0..ROUNDS {
        sessions.reverse();
        for (session, pid) in sessions {
            if server_pid(session).await? != pid {
                return Err(refusal());
            }
        }
    }
    Ok(())
}

fn refusal() -> Error {
    Error::refused(
        "a connection pooler in transaction mode would pass driftless's session settings on to its other clients; name \
         the server itself, and the same database, in `change_feed_conn_string` or in `conn_string`",
    )
}
