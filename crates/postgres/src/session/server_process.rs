//! Identifies the server process of a session, so that another session can end exactly that one.

use std::time::SystemTime;

use tokio_postgres::{Client, Row};

use super::TypedQueries as _;

/// One process of one server. Its id alone does not identify it: a new connection may reach another server, and a
/// server reuses the ids of processes that have ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServerProcess {
    pub pid: i32,
    /// When its server was started. Unlike the system identifier, no copy of the server shares that.
    pub server_started: SystemTime,
    /// A time at which the process was running, by its server's clock.
    seen_at: SystemTime,
}

impl ServerProcess {
    /// The columns with which a query describes its own process.
    pub(crate) const COLUMNS: &str = "pg_catalog.pg_backend_pid() as pid, \
        pg_catalog.pg_postmaster_start_time() as server_started, pg_catalog.now() as seen_at";

    /// Reads a row with [`Self::COLUMNS`].
    pub(crate) fn of_row(row: &Row) -> Result<Self, tokio_postgres::Error> {
        Ok(Self {
            pid: row.try_get("pid")?,
            server_started: row.try_get("server_started")?,
            seen_at: row.try_get("seen_at")?,
        })
    }

    /// Ends this process, if it is still running and `client` is connected to its server.
    pub(crate) async fn terminate(&self, client: &Client) -> Result<(), tokio_postgres::Error> {
        const SQL: &str = "select pg_catalog.pg_terminate_backend(pid) from pg_catalog.pg_stat_activity \
            where pid = $1 and pg_catalog.pg_postmaster_start_time() = $2 and backend_start <= $3";
        client
            .rows(SQL, &[&self.pid, &self.server_started, &self.seen_at])
            .await
            .map(drop)
    }
}
