//! Waits for locks at the destination, and finds out which session holds them.
//!
//! DDL and TRUNCATE need an exclusive lock on a table. While such a statement waits for one reader, all later readers
//! wait behind it. Invariants: the statement gives up after a second, and driftless retries it after a pause. The log
//! of a long wait names the session that holds the lock, or says that the server does not answer.

use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result};
use driftless_core::telemetry::wait_registry::WaitGuard;

use super::DestinationDatabase;
use super::destination_session::DestinationSession;
use crate::errors::{LOCKED, translate};
use crate::session::{SessionSettings, TypedQueries as _};

/// LIMIT: how long readers of a table may wait behind a statement that needs an exclusive lock.
pub(crate) const SET_SHORT_TIMEOUT: &str = "set lock_timeout = '1s'";
/// Restores the lock timeout of [`SessionSettings::WRITE`] after [`SET_SHORT_TIMEOUT`].
pub(crate) const RESTORE_TIMEOUT: &str = "set lock_timeout = '60s'";
/// LIMIT: how long a statement that only reads waits for a lock, before it fails.
pub(crate) const SET_READ_TIMEOUT: &str = "set lock_timeout = '5s'";
/// LIMIT: pause between two tries to lock a table. Meanwhile, other sessions can read the table.
const PAUSE: Duration = Duration::from_secs(3);

/// LIMIT: how long a statement runs before driftless asks the server what blocks it. driftless logs a wait after ten
/// seconds and needs the answer by then. So this delay plus [`CHECK_TIMEOUT`] must stay below ten seconds.
const FIRST_CHECK: Duration = Duration::from_secs(3);
/// LIMIT: pause before driftless asks again what blocks a statement. Each check opens a connection.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// LIMIT: timeout of a query about locks. After it, driftless reports that the server does not answer.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Finds the sessions that block one of driftless' statements. Considers only statements that have run for more than
/// two seconds, so it ignores those that use [`SET_SHORT_TIMEOUT`].
const BLOCKING: &str = "\
    with holders as (select distinct b.pid from pg_stat_activity w, unnest(pg_blocking_pids(w.pid)) b(pid) \
        where w.wait_event_type = 'Lock' and w.query_start < clock_timestamp() - interval '2 s' \
        and w.application_name = current_setting('application_name') \
        and w.usename = current_user and w.datname = current_database())";
/// Finds the other sessions that have a lock on a table or on one of its partitions. Parameter: the table as SQL.
const TABLE_USERS: &str = "\
    with holders as (select distinct coalesce(l.pid, 0) as pid from pg_locks l \
        where l.locktype = 'relation' and l.granted and l.pid is distinct from pg_backend_pid() \
        and l.database = (select oid from pg_database where datname = current_database()) \
        and (l.relation = to_regclass($1) or l.relation in (select relid from pg_partition_tree(to_regclass($1)))))";
/// Lists the sessions in `holders` in one text; NULL if there are none. Process number 0 stands for a prepared
/// transaction, which has no process.
const NAMES: &str = "\
    select string_agg(case when h.pid = 0 then 'a prepared transaction (pg_prepared_xacts lists it)' \
        else 'process ' || h.pid || coalesce(' (' || nullif(concat_ws(', ', 'role ' || a.usename, nullif(a.application_name, ''), \
            'transaction open for ' || extract(epoch from clock_timestamp() - a.xact_start)::int8 || ' s'), '') || ')', '') end, \
        ' and ' order by a.xact_start) \
    from holders h left join pg_stat_activity a on a.pid = h.pid";

/// Describes the longest-running statement of driftless' own sessions. If no lock blocks it, it may be waiting for a
/// disk or for a synchronous standby.
const LONGEST_RUNNING: &str = "\
    select 'process ' || pid || ' of its server has been at work for ' || extract(epoch from clock_timestamp() - query_start)::int8 \
        || ' s' || coalesce(', and waits for ' || wait_event_type || ' ' || wait_event, '') \
    from pg_stat_activity where application_name = current_setting('application_name') and usename = current_user \
        and datname = current_database() and state = 'active' and pid <> pg_backend_pid() \
        and query_start < clock_timestamp() - interval '2 s' order by query_start limit 1";

/// Wraps SQL that needs an exclusive lock, so that it waits only briefly for the lock. The result runs as one
/// transaction, or as a part of the open one.
pub(crate) fn with_short_timeout(sql: &str) -> String {
    format!("{SET_SHORT_TIMEOUT}; {sql}; {RESTORE_TIMEOUT}")
}

/// Whether an error is a lock timeout.
pub(crate) fn is_locked(error: &Error) -> bool {
    error.code() == Some(LOCKED)
}

/// Adds the names of the sessions that hold a lock on `table` to `error`, which reports a lock timeout.
pub(crate) async fn with_lock_holder(
    destination: &DestinationDatabase,
    error: Error,
    table: &str,
) -> Error {
    match tokio::time::timeout(CHECK_TIMEOUT, lock_holders(destination, table)).await {
        Ok(Ok(Some(who))) => error.with(format!(
            "the table is in use by {who}; driftless tries again until it is free"
        )),
        Ok(Ok(None) | Err(_)) | Err(_) => error,
    }
}

const ATTEMPT: &str = "ask the destination which session holds a lock";

async fn lock_holders(destination: &DestinationDatabase, table: &str) -> Result<Option<String>> {
    let client = destination
        .endpoint
        .session(&SessionSettings::ADMIN)
        .await?;
    let holders = client
        .value(&format!("{TABLE_USERS} {NAMES}"), &[&table])
        .await;
    holders.map_err(|error| translate(&error, ATTEMPT))
}

/// Describes why driftless' sessions at the destination are waiting: for a lock, or for a slow statement.
async fn describe_blocker(destination: &DestinationDatabase) -> Result<Option<String>> {
    let client = destination
        .endpoint
        .session(&SessionSettings::ADMIN)
        .await?;
    let broken = |error| translate(&error, ATTEMPT);
    let holder: Option<String> = client
        .value(&format!("{BLOCKING} {NAMES}"), &[])
        .await
        .map_err(broken)?;
    match holder {
        Some(holder) => Ok(Some(format!("{holder} holds a lock that driftless needs"))),
        None => client
            .query_opt_scalar(LONGEST_RUNNING, &[])
            .await
            .map_err(broken),
    }
}

/// Measures the time that one statement waits for its exclusive lock, over all its tries.
pub(crate) struct LockWaitTimer {
    begun: Instant,
    waits: Option<WaitGuard>,
}

impl LockWaitTimer {
    /// Starts the clock, before the first try.
    pub(crate) fn begin() -> Self {
        Self {
            begun: Instant::now(),
            waits: None,
        }
    }

    /// Pauses after a try that did not get the lock, to let readers through.
    pub(crate) async fn pause(&mut self, error: &Error) {
        let waits = self.waits.get_or_insert_with(|| {
            WaitGuard::since(self.begun, "a lock on a table of the destination")
        });
        waits.describe(format!("a lock on a table of the destination: {error}"));
        tokio::time::sleep(PAUSE).await;
    }
}

/// Runs SQL that needs an exclusive lock, and retries until it gets the lock.
///
/// # Errors
/// The server's errors, except lock timeouts.
pub(crate) async fn run_exclusive(
    session: &DestinationSession,
    destination: &DestinationDatabase,
    table: &str,
    sql: &str,
) -> Result<(), tokio_postgres::Error> {
    let mut wait = LockWaitTimer::begin();
    loop {
        match session.client.batch_execute(&with_short_timeout(sql)).await {
            Err(error) if error.code().is_some_and(|code| code.code() == LOCKED) => {
                let error = translate(&error, format!("build keys and indexes of table {table}"));
                wait.pause(&with_lock_holder(destination, error, table).await)
                    .await;
            }
            done => return done,
        }
    }
}

/// Waits for `work` at the destination. If that takes long, log and status say that driftless is waiting for `what`,
/// and why: a session holds a lock, or the server does not answer.
///
/// # Errors
/// The errors of `work`.
pub(crate) async fn watched<T>(
    destination: &DestinationDatabase,
    what: &'static str,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let mut holder = None;
    let done = tokio::select! {
        biased;
        done = work => done,
        never = poll_blockers(destination, what, &mut holder) => never,
    };
    match (done, holder) {
        (Err(error), Some(holder)) if is_locked(&error) => Err(error.with(holder)),
        (done, _) => done,
    }
}

async fn poll_blockers(
    destination: &DestinationDatabase,
    what: &'static str,
    holder: &mut Option<String>,
) -> ! {
    let begun = Instant::now();
    let mut waits = None;
    tokio::time::sleep(FIRST_CHECK).await;
    loop {
        let why = match tokio::time::timeout(CHECK_TIMEOUT, describe_blocker(destination)).await {
            Ok(Ok(why)) => why,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some("its server does not answer".to_owned()),
        };
        match &why {
            None => waits = None,
            Some(why) => {
                waits
                    .get_or_insert_with(|| WaitGuard::since(begun, what))
                    .describe(format!("{what}: {why}"));
            }
        }
        *holder = why;
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Waits until no other session of driftless creates tables or their parts. The lock ends with the session.
pub(crate) async fn lock_tables(session: &DestinationSession) -> Result<()> {
    let locked = session
        .client
        .batch_execute("select pg_advisory_lock(hashtext('driftless'), hashtext('!tables'))");
    locked.await.map_err(|error| {
        translate(
            &error,
            "wait for another session to create tables or indexes",
        )
    })
}
