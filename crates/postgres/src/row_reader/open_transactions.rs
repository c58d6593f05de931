//! Waits until a store's reads see all that the source has logged: see [`driftless_core::row_store::RowStore::visible`].

use std::time::Duration;

use driftless_core::backoff::RetryBackoff;
use driftless_core::error::Result;
use driftless_core::telemetry::wait_registry::WaitGuard;

use crate::connect::PostgresConnector;
use crate::errors::translate;
use crate::session::TypedQueries as _;

/// Waits until every transaction that is now open has ended.
///
/// Each open transaction keeps a lock on its own id until its rows are visible. So `pg_locks` shows all open
/// transactions. A snapshot would not show them all: its list stops at the highest transaction id that has already
/// *ended*.
pub(super) async fn wait_for_open_transactions(endpoint: &PostgresConnector) -> Result<()> {
    // LIMIT: shortest and longest pause between two checks. Most transactions end within the shortest.
    const PAUSE: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(100));
    const SQL: &str =
        "select coalesce(array_agg(distinct transactionid::text), '{}') from pg_catalog.pg_locks
        where locktype = 'transactionid' and mode = 'ExclusiveLock' and granted";
    let open_transactions = || async {
        let client = endpoint.borrow().await?;
        let failed = |error| translate(&error, "look up the open transactions");
        client
            .value::<Vec<String>>(SQL, &[])
            .await
            .map_err(failed)
            .inspect(|_| client.give_back())
    };
    let first = open_transactions().await?;
    if first.is_empty() {
        return Ok(());
    }
    let _waits =
        WaitGuard::on("open transactions of the source to end; pg_stat_activity lists them");
    let is_any_left = |now: &Result<Vec<String>>| {
        now.as_ref()
            .is_ok_and(|now| first.iter().any(|id| now.contains(id)))
    };
    RetryBackoff::new(PAUSE.0, PAUSE.1)
        .retry(open_transactions, is_any_left)
        .await
        .map(drop)
}
