//! Fences a lane's previous owner: terminates its sessions, and registers the new session.
//!
//! A session that writes for a lane holds the lane's advisory lock for its whole life. The lock only identifies the
//! session: it is a shared lock, so no session waits for it, and `pg_locks` shows its holders to every role. A process
//! ID alone would not do, because the server reuses IDs after a restart. Invariant: a new session terminates all other
//! holders, then takes the lock, and only then writes. Otherwise a suspended process would keep its row locks until its
//! connection times out, hours later.
//!
//! If driftless' role may not terminate the old session, both sessions stay open. This can delay commits, but loses no
//! data: each commit first locks the lane's row under its own epoch. So the new session waits for the commit that the
//! older session has in progress, and the older session's later commits fail.

use std::time::Duration;

use driftless_core::error::{Error, ErrorKind, Result};
use tokio_postgres::Client;

use crate::destination::destination_session::{get, unsigned};
use crate::errors::translate;
use crate::session::TypedQueries as _;

/// LIMIT: how long to wait for the end of a terminated session. A session normally ends within milliseconds, unless its
/// server process hangs in the kernel.
const TIMEOUT: Duration = Duration::from_secs(30);
/// LIMIT: pause between two checks whether the session is gone.
const PAUSE: Duration = Duration::from_millis(10);

/// Ends the sessions that hold the lane's lock. Skips sessions that driftless' role may not end. Ends no session if
/// the lane has a later epoch than the caller. Parameters: pipeline, lane, the caller's epoch.
const END: &str = "\
    select pg_terminate_backend(a.pid) from pg_stat_activity a join pg_roles r on r.oid = a.usesysid \
    where a.pid <> pg_backend_pid() \
    and not exists (select from driftless.lane where pipeline = $1::text and lane = $2::int and epoch > $3::bigint) \
    and a.pid in (select pid from pg_locks where locktype = 'advisory' and objsubid = 2 and granted \
            and database = (select oid from pg_database where datname = current_database()) \
            and classid = hashtext('driftless lane ' || $1::text)::oid and ($2::int is null or objid = $2::int::oid)) \
    and (not r.rolsuper or (select rolsuper from pg_roles where rolname = current_user)) \
    and (pg_has_role(a.usesysid, 'usage') or pg_has_role('pg_signal_backend', 'usage'))";

/// SQL expression that takes the lane's lock for this session. It is part of a statement that updates the lane's row.
/// Parameters: pipeline, lane.
pub(crate) const HOLD: &str =
    "pg_advisory_lock_shared(hashtext('driftless lane ' || $1::text), $2::int)";

/// Records this session's server process for the lane; returns the lane's commit number. Parameters: pipeline, lane,
/// epoch.
const RECORD: &str = "\
    update driftless.lane set backend_pid = pg_backend_pid(), refreshed = now() \
    where pipeline = $1::text and lane = $2::int and epoch = $3 returning number";

/// Ends the sessions that write for a lane, and waits until they are gone. `lane` is `(number, epoch)`, or `None` for
/// all lanes. If the lane already has a later epoch than `epoch`, ends no session.
///
/// # Errors
/// Transient if a session does not end in time.
pub(crate) async fn end_sessions(
    client: &Client,
    pipeline: &str,
    lane: Option<(i32, i64)>,
) -> Result<()> {
    let (lane, epoch) = lane.unzip();
    let attempt = format!("end the session that previously wrote pipeline {pipeline}");
    let broken = |error| translate(&error, &attempt);
    let end = async {
        loop {
            // Within a transaction, the server would return the same list of sessions each time.
            client.send("select pg_stat_clear_snapshot()");
            let left = client
                .rows(END, &[&pipeline, &lane, &epoch])
                .await
                .map_err(broken)?;
            if left.is_empty() {
                return Ok(());
            }
            tokio::time::sleep(PAUSE).await;
        }
    };
    let ended = tokio::time::timeout(TIMEOUT, end).await;
    ended.unwrap_or_else(|_| {
        Err(Error::transient(format!(
            "cannot {attempt}: the session is still open"
        )))
    })
}

/// After a reconnect, ends the lane's earlier session and registers the session `client`, under the same epoch. Returns
/// the lane's commit number. `landed` is the number of the last commit that was answered.
///
/// # Errors
/// Fenced if another epoch has begun. StageLost if the destination has lost commits, as after a failover to a replica
/// that lagged; the pipeline then continues from what that replica has.
pub(crate) async fn rejoin(
    client: &Client,
    pipeline: &str,
    lane: i32,
    epoch: i64,
    landed: u64,
) -> Result<u64> {
    end_sessions(client, pipeline, Some((lane, epoch))).await?;
    let broken = |error| translate(&error, format!("resume lane {lane} of pipeline {pipeline}"));
    let row = client
        .first_row(&format!("{RECORD}, {HOLD}"), &[&pipeline, &lane, &epoch])
        .await
        .map_err(broken)?;
    let number = row.map(|row| unsigned(get(&row, 0)?)).transpose()?;
    let is_behind = match number {
        Some(number) => number < landed,
        None => {
            let text =
                "select from driftless.lane where pipeline = $1 and lane = $2 and epoch < $3";
            client
                .first_row(text, &[&pipeline, &lane, &epoch])
                .await
                .map_err(broken)?
                .is_some()
        }
    };
    if is_behind {
        let what = format!(
            "cannot write to the destination: it has lost commits of lane {lane} of pipeline {pipeline}, as after a \
             failover to a replica that lagged"
        );
        return Err(Error::new(ErrorKind::StageLost, what));
    }
    number.ok_or_else(|| fenced(pipeline, lane))
}

/// Returns the error for a lane that another process has claimed.
pub(crate) fn fenced(pipeline: &str, lane: i32) -> Error {
    Error::fenced(format!(
        "cannot write to lane {lane} of pipeline {pipeline}: another process has claimed the lane"
    ))
}
