//! Makes every statement at a source give way to the application, and lists what those statements lock and change.
//!
//! If two sessions wait for each other, the server aborts the one whose `deadlock_timeout` passes first. That must never
//! be the application's. So the connector gives each session [`SHORT_TIMEOUT`] at its login, unless the endpoint was
//! opened as a destination. A statement that locks a table then fails quickly, releases its other locks, and is tried
//! again by [`repeat_while_locked`].
//!
//! Invariant: no other module sets `lock_timeout` at a source. `tests/tidy/lock_timeouts.rs` checks that.
//!
//! | statements | locks on the application's objects | effect on other sessions |
//! |---|---|---|
//! | settings, slots, log positions, `pg_locks`, the publication's state, replica identities | none | none |
//! | table definitions (`catalog`), sizes, partition bounds | `ACCESS SHARE`, for one short transaction | DDL waits that long |
//! | rows (`row_reader`), and the age of Teleport's rows | `ACCESS SHARE` on one table, for one statement | DDL waits that long. A statement that stays open between pages is ended when a session waits for it |
//! | an exported snapshot | none | vacuum keeps dead rows until the copy ends |
//! | the values of sequences | `ROW EXCLUSIVE` on the sequences, for one statement | `ALTER SEQUENCE` waits that long; `nextval` does not |
//! | `CREATE PUBLICATION`, `ALTER PUBLICATION` | `SHARE UPDATE EXCLUSIVE` on the tables that are added or removed | cancels their autovacuum. Updates and deletes of a published table need a replica identity, see `admin::write_obstacles` |
//! | `EXPLAIN` of an update and a delete, before a table is published | `ROW EXCLUSIVE` on one table at a time | none: nothing is executed |
//! | `DROP PUBLICATION`, dropping our slot | none | none |
//! | creating a slot | none; it waits for open transactions | the server keeps WAL, see `stream::slot_monitor` |
//! | the replication stream | none | it could count as a synchronous standby, see `stream::source_guard` |
//! | `pg_current_xact_id` | none | uses one transaction id |
//! | `pg_dump --schema-only` | `ACCESS SHARE` on the replicated tables, until it ends | DDL waits that long. It has its own timeout, and is cancelled in a deadlock, see `raw::schema::pg_dump_archive` |
//! | `pg_terminate_backend`, `pg_cancel_backend` | none | none: the same statement checks that the process is ours |

use std::time::Duration;

use driftless_core::backoff::RetryBackoff;
use driftless_core::error::Result;
use tokio_postgres::Client;

use super::TypedQueries as _;
use crate::errors::{LOCKED, translate};
use crate::sql_name::TableName;

/// Expands to SQL for the server's `deadlock_timeout`, in milliseconds.
macro_rules! deadlock_timeout {
    () => {
        "extract(epoch from pg_catalog.current_setting('deadlock_timeout')::interval) * 1000"
    };
}

/// SQL for the value of `lock_timeout`.
/// LIMIT: 100 ms, or a fifth of the server's `deadlock_timeout` if that is less. Zero would mean no timeout.
pub(super) const SHORT_TIMEOUT: &str = concat!(
    "greatest(1, least(100, ",
    deadlock_timeout!(),
    " / 5))::int::text"
);

/// Lets the rest of the transaction wait for other transactions to end, as the creation of a slot must. Use it only in
/// a transaction that locks no table, because the application cannot be waiting for such a one.
pub(crate) const WAIT_FOR_TRANSACTIONS: &str = "set local lock_timeout = '10s'";

/// LIMIT: how long a table may be locked before a short query reports that.
pub(crate) const QUERY_PATIENCE: Duration = Duration::from_secs(10);
/// LIMIT: the same for a read of rows, whose failure can make a copy begin again.
pub(crate) const READ_PATIENCE: Duration = Duration::from_secs(60);

/// Returns a statement that sets [`SHORT_TIMEOUT`] for the rest of the transaction, even at a destination.
pub(crate) fn give_way_in_transaction() -> String {
    format!("select pg_catalog.set_config('lock_timeout', {SHORT_TIMEOUT}, true)")
}

/// Calls `attempt` until it does not time out on a lock, or until `patience` is over. A failed attempt must have ended
/// its transaction, so that it holds no lock during the pause.
pub(crate) async fn repeat_while_locked<T, F: Future<Output = Result<T>>>(
    patience: Duration,
    attempt: impl FnMut() -> F,
) -> Result<T> {
    /// LIMIT: the first and the longest pause. Each failed attempt is a line in the server's log.
    const PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
    let is_locked =
        |outcome: &Result<T>| matches!(outcome, Err(error) if error.code() == Some(LOCKED));
    let backoff = RetryBackoff::new(PAUSES.0, PAUSES.1).within(patience);
    Box::pin(backoff.retry(attempt, is_locked)).await
}

/// Makes autovacuum release `tables`. It does so only for a session that has waited for `deadlock_timeout`, so with
/// [`SHORT_TIMEOUT`] alone, a large table could not be published or withdrawn for hours. This longer wait is safe,
/// because each transaction asks for one lock and holds no other. Do not call it within a transaction.
pub(crate) async fn interrupt_autovacuum(client: &Client, tables: &[TableName]) -> Result<()> {
    // Every role can see that an autovacuum worker has no user.
    const VACUUMED: &str = "select n.nspname::text, c.relname::text from pg_catalog.pg_locks l \
        join pg_catalog.pg_stat_activity a on a.pid = l.pid and a.datname = pg_catalog.current_database() \
        join pg_catalog.pg_class c on c.oid = l.relation join pg_catalog.pg_namespace n on n.oid = c.relnamespace \
        where l.granted and l.mode = 'ShareUpdateExclusiveLock' and a.usesysid is null";
    const OUTLAST: &str = concat!(
        "select pg_catalog.set_config('lock_timeout', (",
        deadlock_timeout!(),
        " * 1.5)::int::text, true)"
    );
    let failed = |error| translate(&error, "look for tables that are being vacuumed");
    for row in client.rows(VACUUMED, &[]).await.map_err(failed)? {
        let table = TableName {
            schema: row.try_get(0).map_err(failed)?,
            name: row.try_get(1).map_err(failed)?,
        };
        if tables.contains(&table) {
            let wait = format!("{OUTLAST}; lock table only {table} in share update exclusive mode");
            // The caller's own statement reports a table that is still locked.
            drop(client.batch_execute(&wait).await);
        }
    }
    Ok(())
}
