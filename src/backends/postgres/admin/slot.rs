//! Inspects, creates and removes the replication slot of a stream.
//!
//! This module uses `pg_replication_slots` and CREATE_REPLICATION_SLOT. A slot is permanent, logical and for pgoutput.
//! Since PostgreSQL 17, standbys get a copy of it. Invariants: a slot is created only through the replication protocol,
//! without an exported snapshot. A slot of another program is refused, never taken over. If the server must wait for
//! old transactions before it can create the slot, driftless logs that.

use std::time::Duration;

use tokio_postgres::Client;

use crate::backends::postgres::admin::head::FLUSHED;
use crate::backends::postgres::admin::quoted;
use crate::backends::postgres::conn::{QueryError, ReplicationConn, translate};
use crate::backends::postgres::ddl::literal;
use crate::backends::postgres::wire::lsn::Lsn;
use crate::error::{Error, Result};
use crate::telemetry::waits::Waiting;

/// The only output plugin that driftless reads.
pub const PLUGIN: &str = "pgoutput";

/// The state of a slot, as the server shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotState {
    /// Output plugin; `None` for a physical slot.
    pub plugin: Option<String>,
    /// The slot's database.
    pub database: Option<String>,
    /// Whether the slot ends with its session.
    pub temporary: bool,
    /// The server process that uses the slot, with its application name if the role may see it.
    pub user: Option<(i32, Option<String>)>,
    /// Whether the server still has the log that the slot needs: `reserved`, `extended`, `unreserved` or `lost`.
    pub wal_status: Option<String>,
    /// The position from which the server keeps the log for the slot.
    pub restart: Option<Lsn>,
    /// The position up to which the reader has confirmed changes.
    pub confirmed: Option<Lsn>,
    /// The reason why the server has invalidated the slot; `None` if it is valid.
    pub invalidation: Option<String>,
    /// Bytes of log that the server keeps for the slot.
    pub retained: Option<u64>,
    /// Bytes of log that can still be written before the server may invalidate the slot; `None` without a limit.
    pub safe: Option<i64>,
    /// Whether standbys get a copy of the slot.
    pub failover: bool,
    /// Whether this is a standby's copy of the primary's slot.
    pub synced: bool,
}

impl SlotState {
    /// Returns the reason why the slot can no longer be read; `None` if it can.
    pub fn dead(&self) -> Option<String> {
        match (&self.invalidation, self.wal_status.as_deref()) {
            (Some(why), _) => Some(format!("the server has invalidated it ({why})")),
            (None, Some("lost")) => Some("the server has removed WAL that the slot needs".to_owned()),
            _ => None,
        }
    }

    /// Whether an open transaction at the source holds the slot back, so that a faster reader would not help. The sign
    /// is much retained WAL of which the reader has confirmed nearly all. `limit` is `max_retained`, in bytes.
    pub fn is_held_back(&self, limit: u64) -> bool {
        let (Some(restart), Some(confirmed), Some(retained)) = (self.restart, self.confirmed, self.retained) else {
            return false;
        };
        let unread = restart.0.saturating_add(retained).saturating_sub(confirmed.0);
        Retention::of(retained, limit) != Retention::Fine && unread < limit / 4
    }

    /// Fails if this stream cannot use the slot `name`, or if another process uses it. Never drop a stream's own slot
    /// because of this error: the slot keeps the changes that the sink still needs.
    pub fn usable_by(&self, name: &str, application_name: &str) -> Result<()> {
        let attempt = format!("use replication slot {name}");
        let advice = "choose another `name` for this pipeline, or drop the slot";
        match (&self.plugin, self.temporary) {
            (None, _) => return Err(Error::config(format!("{attempt}: it is a physical slot; {advice}"))),
            (Some(plugin), _) if plugin != PLUGIN => {
                return Err(Error::config(format!("{attempt}: its output plugin is {plugin}, not {PLUGIN}; {advice}")));
            }
            (_, true) => return Err(Error::config(format!("{attempt}: it is temporary; {advice}"))),
            _ => {}
        }
        match &self.user {
            None => Ok(()),
            // The server may keep this stream's last session for a while after its process has ended.
            Some((pid, Some(name))) if name == application_name => Err(Error::transient(format!(
                "{attempt}: a driftless process with the same `name` still reads it (server process {pid}); if that \
                 process has ended, the server frees the slot within wal_sender_timeout; if it runs another pipeline, \
                 give this pipeline another `name`"
            ))),
            Some((pid, name)) => {
                let name = name.as_deref().unwrap_or("unknown application");
                Err(Error::config(format!(
                    "{attempt}: {name:?} reads it now and takes this pipeline's changes; stop that program, or run: \
                     select pg_terminate_backend({pid})"
                )))
            }
        }
    }
}

/// Reads the state of the slot `name`; `None` if it does not exist.
pub async fn inspect(client: &Client, name: &str) -> Result<Option<SlotState>> {
    let attempt = "inspect a replication slot";
    // Columns that only later versions of PostgreSQL have are read through JSON, where a missing column is null.
    let sql = format!(
        "select s.plugin::text, s.database::text, s.temporary, s.active_pid, a.application_name, s.wal_status, \
           s.restart_lsn::text, s.confirmed_flush_lsn::text, \
           coalesce(j->>'invalidation_reason', case when j->>'conflicting' = 'true' then 'conflicting' end), \
           pg_catalog.pg_wal_lsn_diff({FLUSHED}, s.restart_lsn)::int8, s.safe_wal_size, \
           coalesce((j->>'failover')::bool, false), coalesce((j->>'synced')::bool, false) \
         from pg_catalog.pg_replication_slots s left join pg_catalog.pg_stat_activity a on a.pid = s.active_pid, \
           lateral pg_catalog.to_jsonb(s) j where s.slot_name = $1"
    );
    let read = async {
        let Some(row) = client.query_opt(&sql, &[&name]).await? else { return Ok(None) };
        let user: Option<i32> = row.try_get(3)?;
        let application: Option<String> = row.try_get(4)?;
        let lsn = |at| row.try_get::<_, Option<&str>>(at).map(|text| text.and_then(|text| text.parse().ok()));
        Ok(Some(SlotState {
            plugin: row.try_get(0)?,
            database: row.try_get(1)?,
            temporary: row.try_get(2)?,
            user: user.map(|pid| (pid, application)),
            wal_status: row.try_get(5)?,
            restart: lsn(6)?,
            confirmed: lsn(7)?,
            invalidation: row.try_get(8)?,
            retained: row.try_get::<_, Option<i64>>(9)?.and_then(|bytes| u64::try_from(bytes).ok()),
            safe: row.try_get(10)?,
            failover: row.try_get(11)?,
            synced: row.try_get(12)?,
        }))
    };
    read.await.map_err(|error: tokio_postgres::Error| translate(&error, attempt))
}

/// LIMIT: the number of times that [`freed`] checks a busy slot, and the pause between checks. If the slot is still
/// busy after that, the engine retries the whole attempt.
const BUSY_SLOT_POLLS: (u32, Duration) = (10, Duration::from_millis(500));

/// Terminates a reader that has been silent for 15 seconds; driftless reports at least every ten. Has no effect if the
/// role lacks `pg_read_all_stats`, because the role then cannot see the reader's state.
const TERMINATE_SILENT_READER: &str = "select pg_catalog.pg_terminate_backend(pid) from pg_catalog.pg_stat_replication \
     where pid = $1 and state is not null and coalesce(reply_time, backend_start) < pg_catalog.now() - interval '15 seconds'";

/// Like [`inspect`], but first waits up to five seconds for an earlier process of this stream to release the slot. If
/// that process is suspended or cut off from the network, terminates its session.
pub async fn freed(client: &Client, name: &str, application_name: &str) -> Result<Option<SlotState>> {
    for _ in 0..BUSY_SLOT_POLLS.0 {
        let state = inspect(client, name).await?;
        let user = state.as_ref().and_then(|state| state.user.as_ref());
        let Some((pid, _)) = user.filter(|(_, user)| user.as_deref() == Some(application_name)) else {
            return Ok(state);
        };
        match client.query(TERMINATE_SILENT_READER, &[pid]).await {
            // Without an SQLSTATE, the connection is broken. Otherwise wait, even if the role may not end the session.
            Err(error) if error.code().is_none() => {
                return Err(translate(&error, "end the session of an earlier process"));
            }
            _ => tokio::time::sleep(BUSY_SLOT_POLLS.1).await,
        }
    }
    inspect(client, name).await
}

/// Returns the statement with which an operator creates the slot.
pub fn statement(name: &str) -> String {
    format!("select pg_create_logical_replication_slot({}, '{PLUGIN}')", literal(name))
}

/// Creates the slot `name`, and returns the position from which it keeps all changes. The server first waits for all
/// open transactions to end. Meanwhile this function logs them at the interval `every`, querying through `monitor`.
pub async fn create(conn: &mut ReplicationConn, monitor: &Client, name: &str, every: Duration) -> Result<Lsn> {
    let attempt = format!("create replication slot {name}");
    let rows = conn.simple_query("select pg_catalog.pg_backend_pid()").await.map_err(|e| e.during(&attempt))?;
    let pid: i32 = rows.first().and_then(|row| row.first()?.as_deref()?.parse().ok()).unwrap_or(conn.backend_pid);
    let version = conn.server_version;
    let command = |options: &str| format!("CREATE_REPLICATION_SLOT {} LOGICAL {PLUGIN} {options}", quoted(name));
    let mut answer = None;
    if version >= 170_000 {
        let failover = command("(SNAPSHOT 'nothing', FAILOVER)");
        match wait_and_log_blockers(conn.simple_query(&failover), monitor, pid, (&attempt, every)).await {
            Err(QueryError::Server(error)) if !matches!(error.code.as_str(), "42710" | "53400") => tracing::warn!(
                slot = name,
                code = error.code,
                "the server cannot create a failover slot; creating an ordinary one"
            ),
            given => answer = Some(given),
        }
    }
    let answer = match answer {
        Some(answer) => answer,
        None => {
            let plain = command(if version >= 150_000 { "(SNAPSHOT 'nothing')" } else { "NOEXPORT_SNAPSHOT" });
            wait_and_log_blockers(conn.simple_query(&plain), monitor, pid, (&attempt, every)).await
        }
    };
    let rows = answer.map_err(|error| with_advice(error, &attempt))?;
    let point = rows.first().and_then(|row| row.get(1)?.as_deref()?.parse().ok());
    point.ok_or_else(|| Error::corrupt(format!("{attempt}: the server's answer has an unexpected form")))
}

fn with_advice(error: QueryError, attempt: &str) -> Error {
    let in_recovery = matches!(&error, QueryError::Server(error) if error.message.contains("recovery"));
    let advice = match error.code() {
        Some(_) if in_recovery => "this server is a standby: promote it, or name its primary in `src`",
        // All slots are in use. This is transient, because another program may free a slot at any time.
        Some("53400") => {
            let advice = "raise max_replication_slots, or drop an unused slot";
            return Error::transient(format!("{}; {advice}", error.during(attempt)));
        }
        Some("55000") => "set wal_level = logical and restart the server",
        Some("42501") => {
            "let the role replicate: alter role <role> replication (Amazon RDS: grant rds_replication to <role>)"
        }
        Some("58P01" | "0A000" | "42704") => {
            "if the server has the setting output_plugin_libraries, add pgoutput to it"
        }
        _ => return error.during(attempt),
    };
    Error::refused(format!("{}; {advice}", error.during(attempt)))
}

/// Awaits `work`. At the interval `every`, queries through `monitor` what blocks the server process `pid`, and logs it.
async fn wait_and_log_blockers<T>(
    work: impl Future<Output = T>,
    monitor: &Client,
    pid: i32,
    (attempt, every): (&str, Duration),
) -> T {
    let mut work = std::pin::pin!(work);
    let waits = Waiting::told("the source's server to create the replication slot");
    loop {
        if let Ok(done) = tokio::time::timeout(every, work.as_mut()).await {
            return done;
        }
        match blockers(monitor, pid).await {
            Ok(who) if !who.is_empty() => {
                let who = who.join(", ");
                tracing::warn!(
                    waits_for = who,
                    "{attempt}: waiting for older transactions to end; end them to continue at once"
                );
                waits.names(format!("older transactions of the source to end: {who}"));
            }
            Ok(_) => tracing::warn!("{attempt}: waiting for the server"),
            Err(error) => tracing::debug!(%error, "could not ask which transactions the server waits for"),
        }
    }
}

/// Lists what blocks the server process `pid`: `process 4711 (open for 12 s)`.
pub(super) async fn blockers(monitor: &Client, pid: i32) -> Result<Vec<String>> {
    let sql = "select b.pid, extract(epoch from pg_catalog.now() - a.xact_start)::int8 \
         from pg_catalog.unnest(pg_catalog.pg_blocking_pids($1)) b(pid) \
         left join pg_catalog.pg_stat_activity a on a.pid = b.pid";
    let rows = monitor
        .query(sql, &[&pid])
        .await
        .map_err(|error| translate(&error, "ask which sessions block a server process"))?;
    Ok(rows
        .iter()
        .map(|row| match (row.try_get::<_, i32>(0).unwrap_or(0), row.try_get::<_, Option<i64>>(1).ok().flatten()) {
            (0, _) => "a prepared transaction (see pg_prepared_xacts)".to_owned(),
            (pid, Some(seconds)) => format!("process {pid} (open for {seconds} s)"),
            (pid, None) => format!("process {pid}"),
        })
        .collect())
}

/// Removes the slot `name`. Returns whether it existed.
pub async fn drop(client: &Client, name: &str) -> Result<bool> {
    let attempt = format!("drop replication slot {name}");
    let sql = "select pg_catalog.pg_drop_replication_slot(slot_name) from pg_catalog.pg_replication_slots where slot_name = $1";
    let rows = client.query(sql, &[&name]).await.map_err(|error| {
        let ours = translate(&error, &attempt);
        match error.code().map(|code| code.code()) {
            Some("55006") => Error::transient(format!("{ours}; first stop the process that uses the slot")),
            _ => ours,
        }
    })?;
    Ok(!rows.is_empty())
}

/// How close the WAL that the slot retains is to `max_retained`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Retention {
    /// Below half of the limit.
    Fine,
    /// At least half of the limit.
    Alarm,
    /// At the limit.
    Full,
}

impl Retention {
    /// Compares `retained` bytes with the configured limit.
    pub fn of(retained: u64, limit: u64) -> Self {
        if retained >= limit {
            Self::Full
        } else if retained >= limit.div_ceil(2) {
            Self::Alarm
        } else {
            Self::Fine
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ours() -> SlotState {
        SlotState { plugin: Some(PLUGIN.into()), ..SlotState::default() }
    }

    #[test]
    fn unusable_slot_is_refused() {
        use crate::error::Fault;
        assert!(ours().usable_by("s", "driftless s").is_ok());
        for (slot, fault) in [
            (SlotState { plugin: None, ..ours() }, Fault::Config),
            (SlotState { plugin: Some("wal2json".into()), ..ours() }, Fault::Config),
            (SlotState { temporary: true, ..ours() }, Fault::Config),
            (SlotState { user: Some((7, Some("driftless t".into()))), ..ours() }, Fault::Config),
            (SlotState { user: Some((7, None)), ..ours() }, Fault::Config),
            (SlotState { user: Some((7, Some("driftless s".into()))), ..ours() }, Fault::Transient),
        ] {
            assert_eq!(slot.usable_by("s", "driftless s").unwrap_err().fault(), fault, "{slot:?}");
        }
    }

    #[test]
    fn slot_is_held_back_if_read_log_is_still_kept() {
        let slot = |retained, confirmed| SlotState {
            restart: Some(Lsn(1000)),
            retained: Some(retained),
            confirmed: Some(Lsn(confirmed)),
            ..ours()
        };
        assert!(slot(60, 1050).is_held_back(100) && slot(150, 1130).is_held_back(100));
        assert!(!slot(60, 1000).is_held_back(100), "the reader itself is behind");
        assert!(!slot(40, 1040).is_held_back(100), "the server keeps little log");
        assert!(!ours().is_held_back(100));
    }

    #[test]
    fn half_of_the_retention_limit_is_an_alarm() {
        assert_eq!(Retention::of(0, 1), Retention::Fine);
        assert_eq!(Retention::of(9, 20), Retention::Fine);
        assert_eq!(Retention::of(10, 20), Retention::Alarm);
        assert_eq!(Retention::of(20, 20), Retention::Full);
    }
}
