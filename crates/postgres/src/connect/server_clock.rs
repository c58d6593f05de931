//! Reads a server's clock at each login, because driftless expires no item by its own clock alone.

use std::time::Instant;

use driftless_core::server_clocks::note_server_clock;
use tokio_postgres::{Client, Error};

use crate::session::TypedQueries as _;

const MICROS: &str = "select (extract(epoch from pg_catalog.clock_timestamp()) * 1000000)::int8";

/// Records the time of the server of `client` under the name `server`.
pub(super) async fn read(client: &Client, server: String) -> Result<(), Error> {
    let asked = Instant::now();
    note_server_clock(&server, client.value(MICROS, &[]).await?, asked);
    Ok(())
}
