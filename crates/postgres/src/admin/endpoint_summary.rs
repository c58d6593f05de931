//! Reads the properties that driftless compares between two servers: clock and encoding.

use std::time::SystemTime;

use driftless_core::error::Result;
use tokio_postgres::Client;

use crate::errors::translate;
use crate::session::TypedQueries as _;

/// Asks for the server's time in seconds since 1970, and for the database's encoding.
const CLOCK_AND_ENCODING: &str = "select extract(epoch from pg_catalog.clock_timestamp())::float8, pg_catalog.getdatabaseencoding()::text";

/// Returns how many seconds the server's clock is ahead of the local one, and the database's encoding.
pub(crate) async fn clock_and_encoding(client: &Client) -> Result<(i64, String)> {
    let failed = |error| translate(&error, "read the clock of a PostgreSQL server");
    let local_time = || {
        SystemTime::UNIX_EPOCH
            .elapsed()
            .map_or(0.0, |since| since.as_secs_f64())
    };
    let before = local_time();
    let row = client.row(CLOCK_AND_ENCODING, &[]).await.map_err(failed)?;
    let server_time: f64 = row.try_get(0).map_err(failed)?;
    // The server read its clock between `before` and now. A time in this range counts as no difference.
    let ahead = server_time - server_time.clamp(before, local_time().max(before));
    #[allow(
        clippy::cast_possible_truncation,
        reason = "clocks differ by fewer than 2^63 seconds"
    )]
    Ok((ahead as i64, row.try_get(1).map_err(failed)?))
}
