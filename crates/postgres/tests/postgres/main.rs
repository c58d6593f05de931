//! The PostgreSQL backend against real servers.
#![allow(clippy::unwrap_used)] // A failing test panics.

mod admin;
mod check;
mod connect;
mod contracts;
mod giving_way;
mod sink;
mod snapshots;
mod store;
mod stream;
mod watch;

use driftless_postgres::PostgresOptions;
use driftless_testkit::timing::timing;

/// The default options of a PostgreSQL side, with [`timing`].
fn pg_options(stream: impl Into<String>, conn_string: impl Into<String>) -> PostgresOptions {
    PostgresOptions {
        timing: timing(),
        ..PostgresOptions::new(stream, conn_string)
    }
}
