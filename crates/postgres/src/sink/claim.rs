//! Claims one lane of a stream.
//!
//! In this order:
//! 1. Refuse a claim that does not fit the stream's record, before anything changes.
//! 2. Create the tables for driftless' records and, in the Teleport layout, Teleport's tables, unless they exist.
//! 3. End the database session of the lane's previous owner.
//! 4. Raise the lane's epoch.
//!
//! Invariants: a refused claim disturbs no other process. When a claim returns, the previous owner's last commit is
//! either in the lane's record or can no longer succeed. Only one stream may write to a Teleport table, unless
//! [`Claim::foreign`] is set.

use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result};
use driftless_core::ledger::{LaneState, refuse_other_layout};
use driftless_core::model::{Checkpoint, Claim, LaneRecord, Layout, PipelineRecord};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use super::{heartbeat, ledger, ownership};
use crate::conn::translate;
use crate::writer::destination::Destination;
use crate::writer::fence::{HOLD, end_sessions};
use crate::writer::lane::Lane;
use crate::writer::session::{Session, unsigned};

/// Takes the lock that serializes the claims of stream `$1`. If `$1` is empty, takes the lock for creating driftless'
/// own tables.
pub(super) const LOCK: &str = "select pg_advisory_xact_lock(hashtext('driftless'), hashtext($1))";
/// LIMIT: timeouts of the transaction in which a claim holds its locks. They are short, so that a suspended process
/// does not keep the locks for long.
pub(super) const BEGIN: &str =
    "begin; set local lock_timeout = '2s'; set local idle_in_transaction_session_timeout = '20s'";
/// LIMIT: how long a claim retries while another session keeps taking the locks that it needs.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Claims one lane of a stream: see [`driftless_core::sink::Sink::claim`].
pub async fn claim(destination: &Arc<Destination>, claim: &Claim) -> Result<(LaneRecord, Lane)> {
    let session = Session::open(destination).await?;
    if let Some(record) = ledger::inspect(&session.client, &claim.stream).await? {
        refuse_other_layout(claim, &record.scope.layout)?;
    }
    create_tables(&session, destination.layout).await?;
    let (record, foreign) = raise_epoch(&session, destination.layout, claim).await?;
    tracing::debug!(pipeline = %claim.stream, lane = claim.lane, epoch = record.epoch, "claimed");
    warn_about_settings(&session, destination.layout);
    let lane = Lane::new(destination, claim, foreign, session, &record);
    Ok((record, lane))
}

/// Logs a warning if driftless' database role may not change server settings that driftless needs.
fn warn_about_settings(session: &Session, layout: Layout) {
    // Skip `log_parameter_max_length` here: the check of `logs_parameters` below covers it.
    let settings = session.refused.iter().filter(|name| **name != "log_parameter_max_length");
    let (triggers, log): (Vec<&str>, Vec<&str>) = settings.partition(|name| **name == "session_replication_role");
    if !triggers.is_empty() {
        tracing::warn!(
            "the destination's role may not set session_replication_role: triggers may fire, and foreign keys may \
             refuse rows"
        );
    }
    if !log.is_empty() {
        tracing::warn!(
            settings = log.join(", "),
            "the destination's role may not change these settings: the server's log may show the values of a statement \
             that fails"
        );
    }
    if session.logs_parameters && !(layout == Layout::Teleport && session.temporaries) {
        tracing::error!(
            "the destination's server logs each row that is written, with all its values; `driftless check` prints how \
             to stop the logging"
        );
    } else if session.logs_parameters {
        tracing::warn!(
            "the destination's server logs the parameters of statements, so driftless writes items by COPY, which is \
             slower but not logged; `driftless check` prints how to stop the logging"
        );
    }
}

/// Creates the tables for driftless' records, unless they exist. In the Teleport layout, also creates Teleport's
/// tables.
async fn create_tables(session: &Session, layout: Layout) -> Result<()> {
    let client = &session.client;
    let broken = |error| translate(&error, "create the schema `driftless` and its tables in the destination");
    if !ledger::is_complete(client).await? {
        client.batch_execute("begin").await.map_err(broken)?;
        client.query(LOCK, &[&""]).await.map_err(broken)?;
        client.batch_execute(ledger::CREATE).await.map_err(broken)?;
        client.batch_execute("commit").await.map_err(broken)?;
    }
    if layout == Layout::Teleport {
        super::teleport::create_tables(session).await?;
    }
    Ok(())
}

/// A lane's row in `driftless.lane`, as a claim finds it.
struct LaneRow {
    epoch: i64,
    number: i64,
    open: bool,
    /// Whether the row names the database session of the lane's previous owner.
    has_session: bool,
}

async fn raise_epoch(session: &Session, layout: Layout, claim: &Claim) -> Result<(LaneRecord, bool)> {
    let client = &session.client;
    let (stream, lane) = (claim.stream.as_str(), i32::from(claim.lane));
    let broken = |error| translate(&error, claim);
    let begun = Instant::now();
    loop {
        let found = read_lane_row(client, claim, false).await.map_err(broken)?;
        admit(claim, found.as_ref())?;
        // Do this before taking the lock: the previous owner may hold it in a transaction that never ends.
        if let Some(found) = found {
            end_sessions(client, stream, Some((lane, found.epoch))).await?;
        }
        client.batch_execute(BEGIN).await.map_err(broken)?;
        let taken = try_under_lock(session, layout, claim).await;
        let end = if matches!(taken, Ok(Some(_))) { "commit" } else { "rollback" };
        client.batch_execute(end).await.map_err(broken)?;
        if let Some(taken) = taken? {
            client.execute(heartbeat::DELETE_OLDER, &[&stream, &lane]).await.map_err(broken)?;
            return Ok(taken);
        }
        if begun.elapsed() > TIMEOUT {
            return Err(Error::transient("another session keeps the lane's record locked").during(claim));
        }
    }
}

/// Does the part of a claim that needs the locks. Returns `None` if another session keeps one of the locks.
async fn try_under_lock(session: &Session, layout: Layout, claim: &Claim) -> Result<Option<(LaneRecord, bool)>> {
    let client = &session.client;
    let (stream, lane) = (claim.stream.as_str(), i32::from(claim.lane));
    let broken = |error| translate(&error, claim);
    match client.query(LOCK, &[&stream]).await {
        Err(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => return Ok(None),
        other => drop(other.map_err(broken)?),
    }
    let record = ledger::read(client, &claim.stream).await?;
    if let Some(record) = &record {
        refuse_other_layout(claim, &record.scope.layout)?;
    }
    let resized = record.as_ref().filter(|record| record.scope.lanes != claim.scope.lanes);
    let text = "insert into driftless.lane (stream, lane) select $1, l from generate_series(0, $2::int - 1) l \
        on conflict do nothing";
    client.execute(text, &[&stream, &i32::from(claim.scope.lanes)]).await.map_err(broken)?;
    if resized.is_some() {
        end_sessions(client, stream, None).await?;
    }
    let found = match read_lane_row(client, claim, true).await {
        Err(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => return Ok(None),
        other => other.map_err(broken)?,
    };
    admit(claim, found.as_ref())?;
    let found = found.ok_or_else(|| Error::bug("cannot claim a lane: its row is missing after the insert"))?;
    if found.has_session {
        // The previous owner may have opened a new session after the first call of `end_sessions`.
        end_sessions(client, stream, Some((lane, found.epoch))).await?;
    }
    let (epoch, number) = (unsigned(found.epoch + 1)?, unsigned(found.number)?);
    let own = record.as_ref().and_then(|record| record.lanes.get(usize::from(claim.lane)));
    let checkpoint = match resized {
        Some(record) => change_lane_count(client, claim, record).await?,
        None => own.map(|lane| lane.checkpoint.clone()).unwrap_or_default(),
    };
    if layout == Layout::Teleport
        && !claim.stream.is_mark()
        && !ownership::take_table(session, claim, record.is_some()).await?
    {
        return Ok(None);
    }
    let foreign = record_claim(client, claim, found.epoch + 1).await.map_err(broken)?;
    Ok(Some((LaneRecord { epoch, number, heartbeat: 0, checkpoint }, foreign)))
}

async fn read_lane_row(client: &Client, claim: &Claim, lock: bool) -> Result<Option<LaneRow>, tokio_postgres::Error> {
    let text = "select epoch, number, open, backend_pid, backend_start::text from driftless.lane where stream = $1 and lane = $2";
    let text = if lock { format!("{text} for update") } else { text.to_owned() };
    let row = client.query_opt(&text, &[&claim.stream.as_str(), &i32::from(claim.lane)]).await?;
    let Some(row) = row else { return Ok(None) };
    let (pid, started): (Option<i32>, Option<String>) = (row.try_get(3)?, row.try_get(4)?);
    let has_session = pid.is_some() && started.is_some();
    Ok(Some(LaneRow { epoch: row.try_get(0)?, number: row.try_get(1)?, open: row.try_get(2)?, has_session }))
}

/// Refuses the claim if the lane has changed since the claiming process read its record.
fn admit(claim: &Claim, found: Option<&LaneRow>) -> Result<()> {
    let state = match found {
        None => LaneState::Missing,
        // A change of the lane count closes all lanes. A closed lane counts as new for a process that has not seen it
        // before.
        Some(found) if !found.open && claim.seen_epoch.unwrap_or(0) == 0 => LaneState::New,
        Some(found) => LaneState::Claimed { epoch: unsigned(found.epoch)?, number: unsigned(found.number)? },
    };
    driftless_core::ledger::admit(claim, state)
}

/// Changes the number of lanes. Each new lane starts at the frontier, the checkpoint that all old lanes have reached. A
/// new lane has no owner (`open` is false) until it is claimed. Returns the frontier.
async fn change_lane_count(client: &Client, claim: &Claim, record: &PipelineRecord) -> Result<Checkpoint> {
    let broken = |error| translate(&error, format!("change the number of lanes of pipeline {}", claim.stream));
    let frontier = record.frontier();
    let text = "update driftless.lane set open = false where stream = $1";
    client.execute(text, &[&claim.stream.as_str()]).await.map_err(broken)?;
    ledger::reset_positions(client, &claim.stream, claim.scope.lanes, &frontier).await?;
    Ok(frontier)
}

/// Records the claim under the new epoch. Returns whether the destination held data from elsewhere at the stream's
/// first claim, see [`Claim::foreign`].
async fn record_claim(client: &Client, claim: &Claim, epoch: i64) -> Result<bool, tokio_postgres::Error> {
    let (stream, scope) = (claim.stream.as_str(), &claim.scope);
    let (lane, lanes) = (i32::from(claim.lane), i32::from(scope.lanes));
    client.execute(heartbeat::INSERT, &[&stream, &lane, &epoch]).await?;
    let text = format!(
        "update driftless.lane set epoch = epoch + 1, open = true, refreshed = now(), \
         backend_pid = pg_backend_pid(), \
         backend_start = (select backend_start from pg_stat_activity where pid = pg_backend_pid()) \
         where stream = $1::text and lane = $2::int returning {HOLD}"
    );
    client.execute(&text, &[&stream, &lane]).await?;
    let text = "insert into driftless.stream (name, format, owner, layout, extent, lanes, foreign_data) \
        values ($1, $2, $3, $4, $5, $6, $7) on conflict (name) do update set owner = excluded.owner, \
        extent = excluded.extent, lanes = excluded.lanes, refreshed = now() returning foreign_data";
    let format = i32::try_from(PipelineRecord::FORMAT).unwrap_or_default();
    let (owner, layout, extent) = (&claim.owner.0, &scope.layout, &scope.extent);
    client.query_one_scalar(text, &[&stream, &format, owner, layout, extent, &lanes, &claim.foreign]).await
}
