//! Inspects, creates and removes the replication slot of a stream.
//!
//! This module uses `pg_replication_slots` and CREATE_REPLICATION_SLOT. The slot is a permanent logical slot with the
//! plugin pgoutput. Since PostgreSQL 17, standbys get a copy of the slot. Invariants: a slot is created only through
//! the replication protocol, without an exported snapshot. A slot of another program is refused, never taken over. If
//! the server must wait for old transactions before it can create the slot, driftless logs that.

use std::time::Duration;

use driftless_core::error::{Error, Result};
use driftless_core::telemetry::wait_registry::WaitGuard;
use tokio_postgres::{Client, Row};

use crate::admin::wal_head::{FLUSHED, column};
use crate::connect::{ReplicationCommandError, ReplicationConnection};
use crate::errors::translate;
use crate::session::TypedQueries as _;
use crate::sql_name::{literal, quoted};
use crate::wire::lsn::Lsn;

/// The only output plugin that driftless reads.
pub(crate) const PLUGIN: &str = "pgoutput";

/// The state of a slot, as the server shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicationSlotState {
    /// Output plugin; `None` for a physical slot.
    pub plugin: Option<String>,
    /// The slot's database.
    pub database: Option<String>,
    /// Whether the slot ends with its session.
    pub temporary: bool,
    /// The id of the server process that reads the slot, and its application name if the role may see that name.
    pub reader: Option<(i32, Option<String>)>,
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
    /// Whether this is a standby's copy of the primary's slot. The server's own `synced` stays set after a promotion.
    pub is_standby_copy: bool,
}

impl ReplicationSlotState {
    /// Returns the reason why the slot can no longer be read; `None` if it can.
    pub fn why_unreadable(&self) -> Option<String> {
        match (&self.invalidation, self.wal_status.as_deref()) {
            (Some(why), _) => Some(format!("the server has invalidated it ({why})")),
            (None, Some("lost")) => {
                Some("the server has removed WAL that the slot needs".to_owned())
            }
            _ => None,
        }
    }

    /// Whether an open transaction at the source keeps the slot from releasing WAL. The sign of this is that the slot
    /// retains a lot of WAL, although the reader has confirmed nearly all of it. `limit` is `max_retained`, in bytes.
    pub(crate) fn is_held_back(&self, limit: u64) -> bool {
        let (Some(restart), Some(confirmed), Some(retained)) =
            (self.restart, self.confirmed, self.retained)
        else {
            return false;
        };
        let unread = restart
            .0
            .saturating_add(retained)
            .saturating_sub(confirmed.0);
        WalRetentionLevel::of(retained, limit) != WalRetentionLevel::Fine && unread < limit / 4
    }

    /// Fails if the slot `name` is not a permanent pgoutput slot, or if another process reads it. If this check fails,
    /// the caller must not drop the slot: the slot may hold changes that the sink still needs.
    pub(crate) fn usable_by(&self, name: &str, application_name: &str) -> Result<()> {
        let attempt = format!("use replication slot {name}");
        let advice = "choose another `name` for this pipeline, or drop the slot";
        let unusable = |why: &str| Err(Error::config(format!("cannot {attempt}: {why}; {advice}")));
        match (&self.plugin, &self.reader) {
            (None, _) => unusable("it is a physical slot"),
            (Some(plugin), _) if plugin != PLUGIN => {
                unusable(&format!("its output plugin is {plugin}, not {PLUGIN}"))
            }
            _ if self.temporary => unusable("it is temporary"),
            (_, None) => Ok(()),
            // The server may keep this stream's last session for a while after its process has ended.
            (_, Some((pid, Some(name)))) if name == application_name => {
                Err(Error::transient(format!(
                    "cannot {attempt}: a driftless process with the same `name` still reads the slot (server process \
                 {pid}); if that driftless process has exited, the server frees the slot within wal_sender_timeout; if \
                 it runs a different pipeline, give this pipeline another `name`"
                )))
            }
            (_, Some((pid, name))) => Err(Error::config(format!(
                "cannot {attempt}: {:?} reads the slot now and consumes this pipeline's changes; stop that program, or \
                 run: select pg_terminate_backend({pid})",
                name.as_deref().unwrap_or("unknown application")
            ))),
        }
    }
}

/// Reads the state of the slot `name`; `None` if it does not exist.
pub async fn inspect(client: &Client, name: &str) -> Result<Option<ReplicationSlotState>> {
    // Columns that only later versions of PostgreSQL have are read through JSON, where a missing column is null.
    let sql = format!(
        "select s.plugin::text, s.database::text, s.temporary, s.active_pid, a.application_name, s.wal_status, \
           s.restart_lsn::text, s.confirmed_flush_lsn::text, \
           coalesce(j->>'invalidation_reason', case when j->>'conflicting' = 'true' then 'conflicting' end), \
           pg_catalog.pg_wal_lsn_diff({FLUSHED}, s.restart_lsn)::int8, s.safe_wal_size, \
           coalesce((j->>'failover')::bool, false), \
           coalesce((j->>'synced')::bool, false) and pg_catalog.pg_is_in_recovery() \
         from pg_catalog.pg_replication_slots s left join pg_catalog.pg_stat_activity a on a.pid = s.active_pid, \
           lateral pg_catalog.to_jsonb(s) j where s.slot_name = $1"
    );
    let read = async {
        let Some(row) = client.first_row(&sql, &[&name]).await? else {
            return Ok(None);
        };
        let pid: Option<i32> = row.try_get(3)?;
        let application: Option<String> = row.try_get(4)?;
        let lsn = |at| {
            row.try_get::<_, Option<&str>>(at)
                .map(|text| text.and_then(|text| text.parse().ok()))
        };
        Ok(Some(ReplicationSlotState {
            plugin: row.try_get(0)?,
            database: row.try_get(1)?,
            temporary: row.try_get(2)?,
            reader: pid.map(|pid| (pid, application)),
            wal_status: row.try_get(5)?,
            restart: lsn(6)?,
            confirmed: lsn(7)?,
            invalidation: row.try_get(8)?,
            retained: row
                .try_get::<_, Option<i64>>(9)?
                .and_then(|bytes| u64::try_from(bytes).ok()),
            safe: row.try_get(10)?,
            failover: row.try_get(11)?,
            is_standby_copy: row.try_get(12)?,
        }))
    };
    read.await
        .map_err(|error: tokio_postgres::Error| translate(&error, "inspect a replication slot"))
}

/// LIMIT: how many times [`wait_until_free`] checks a busy slot, and the pause between checks. If the slot is still
/// busy after that, the engine retries the whole attempt.
const BUSY_SLOT_POLLS: (u32, Duration) = (10, Duration::from_millis(500));

/// Terminates the slot's reader if the reader has sent no status for 15 seconds. A running driftless sends a status at
/// least every ten seconds. Has no effect if the role lacks `pg_read_all_stats`, and so cannot see the reader's state.
const TERMINATE_SILENT_READER: &str = "select pg_catalog.pg_terminate_backend(pid) from pg_catalog.pg_stat_replication \
     where pid = $1 and application_name = $2 and state is not null \
       and coalesce(reply_time, backend_start) < pg_catalog.now() - interval '15 seconds'";

/// Waits up to five seconds for an earlier process of this stream to release the slot, and returns the slot's state.
/// Terminates the session of that process if it has gone silent (suspended, or cut off from the network).
pub(crate) async fn wait_until_free(
    client: &Client,
    name: &str,
    application_name: &str,
) -> Result<Option<ReplicationSlotState>> {
    for _ in 0..BUSY_SLOT_POLLS.0 {
        let state = inspect(client, name).await?;
        let reader = state.as_ref().and_then(|state| state.reader.as_ref());
        let Some((pid, _)) =
            reader.filter(|(_, reader)| reader.as_deref() == Some(application_name))
        else {
            return Ok(state);
        };
        match client
            .rows(TERMINATE_SILENT_READER, &[pid, &application_name])
            .await
        {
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
    format!(
        "select pg_create_logical_replication_slot({}, '{PLUGIN}')",
        literal(name)
    )
}

/// Creates the slot `name`, and returns the position from which it keeps all changes. The server first waits for all
/// open transactions to end. Meanwhile this function logs those transactions; see `wait_and_log_blockers`.
pub async fn create(
    conn: &mut ReplicationConnection,
    monitor: &Client,
    name: &str,
    every: Duration,
) -> Result<Lsn> {
    const FAILOVER: &str = "(SNAPSHOT 'nothing', FAILOVER)";
    const ORDINARY: &str = "(SNAPSHOT 'nothing')";
    let attempt = format!("create replication slot {name}");
    let rows = conn
        .simple_query("select pg_catalog.pg_backend_pid()")
        .await
        .map_err(|e| e.during(&attempt))?;
    let pid: i32 = column(&rows, 0)
        .and_then(|pid| pid.parse().ok())
        .unwrap_or(conn.backend_pid);
    let mut options = match conn.server_version {
        170_000.. => FAILOVER,
        150_000..170_000 => ORDINARY,
        _ => "NOEXPORT_SNAPSHOT",
    };
    let rows = loop {
        let command = format!(
            "CREATE_REPLICATION_SLOT {} LOGICAL {PLUGIN} {options}",
            quoted(name)
        );
        match wait_and_log_blockers(conn.simple_query(&command), monitor, pid, (&attempt, every))
            .await
        {
            // If the slot exists (42710) or all slots are in use (53400), an ordinary slot would fail too.
            Err(ReplicationCommandError::Server(error))
                if options == FAILOVER && !matches!(&*error.code, "42710" | "53400") =>
            {
                tracing::warn!(
                    slot = name,
                    code = error.code,
                    "cannot create a failover slot; creating a normal one"
                );
                options = ORDINARY;
            }
            answer => break answer.map_err(|error| with_advice(error, &attempt))?,
        }
    };
    let position = column(&rows, 1).and_then(|position| position.parse().ok());
    position.ok_or_else(|| {
        Error::corrupt(format!(
            "cannot {attempt}: the server's answer has an unexpected form"
        ))
    })
}

fn with_advice(error: ReplicationCommandError, attempt: &str) -> Error {
    let advice = match error.code() {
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

/// Awaits `work`, and meanwhile logs which transactions block the server process `pid`. `monitor` is the session that
/// queries for these transactions, and `every` is the time between two queries.
async fn wait_and_log_blockers<T>(
    work: impl Future<Output = T>,
    monitor: &Client,
    pid: i32,
    (attempt, every): (&str, Duration),
) -> T {
    let mut work = std::pin::pin!(work);
    let waits = WaitGuard::logged_by_caller("the source's server to create the replication slot");
    loop {
        if let Ok(done) = tokio::time::timeout(every, work.as_mut()).await {
            return done;
        }
        match blockers(monitor, pid).await {
            Ok(who) if !who.is_empty() => {
                let who = who.join(", ");
                tracing::warn!(
                    waits_for = who,
                    "cannot {attempt} yet: waiting for older transactions to end; end them to continue at once"
                );
                waits.describe(format!("older transactions of the source to end: {who}"));
            }
            Ok(_) => tracing::warn!("cannot {attempt} yet: waiting for the server"),
            Err(error) => {
                tracing::debug!(%error, "cannot ask which transactions the server waits for")
            }
        }
    }
}

/// Lists what blocks the server process `pid`: `process 4711 (open for 12 s)`.
async fn blockers(monitor: &Client, pid: i32) -> Result<Vec<String>> {
    let sql = "select b.pid, extract(epoch from pg_catalog.now() - a.xact_start)::int8 \
         from pg_catalog.unnest(pg_catalog.pg_blocking_pids($1)) b(pid) \
         left join pg_catalog.pg_stat_activity a on a.pid = b.pid";
    let rows = monitor
        .rows(sql, &[&pid])
        .await
        .map_err(|error| translate(&error, "look up blocking sessions"))?;
    let describe = |row: &Row| match (
        row.try_get::<_, i32>(0).unwrap_or(0),
        row.try_get::<_, i64>(1).ok(),
    ) {
        (0, _) => "a prepared transaction (see pg_prepared_xacts)".to_owned(),
        (pid, Some(seconds)) => format!("process {pid} (open for {seconds} s)"),
        (pid, None) => format!("process {pid}"),
    };
    Ok(rows.iter().map(describe).collect())
}

/// Removes the slot `name` of this database. Returns whether it existed.
pub async fn drop(client: &Client, name: &str) -> Result<bool> {
    let sql = "select pg_catalog.pg_drop_replication_slot(slot_name) from pg_catalog.pg_replication_slots \
        where slot_name = $1 and database = pg_catalog.current_database()";
    let rows = client.rows(sql, &[&name]).await;
    match rows.map_err(|error| translate(&error, format!("drop replication slot {name}"))) {
        Err(error) if error.code() == Some("55006") => Err(Error::transient(format!(
            "{error}; first stop the process that uses the slot"
        ))),
        rows => Ok(!rows?.is_empty()),
    }
}

/// How close the WAL that the slot retains is to `max_retained`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WalRetentionLevel {
    /// The slot retains less than half of `max_retained`.
    Fine,
    /// The slot retains at least half of `max_retained`.
    Alarm,
    /// The slot retains `max_retained` or more.
    Full,
}

impl WalRetentionLevel {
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

    fn ours() -> ReplicationSlotState {
        ReplicationSlotState {
            plugin: Some(PLUGIN.into()),
            ..ReplicationSlotState::default()
        }
    }

    #[test]
    fn unusable_slot_is_refused() {
        use driftless_core::error::ErrorKind;
        assert!(ours().usable_by("s", "driftless s").is_ok());
        for (slot, error_kind) in [
            (
                ReplicationSlotState {
                    plugin: None,
                    ..ours()
                },
                ErrorKind::Config,
            ),
            (
                ReplicationSlotState {
                    plugin: Some("wal2json".into()),
                    ..ours()
                },
                ErrorKind::Config,
            ),
            (
                ReplicationSlotState {
                    temporary: true,
                    ..ours()
                },
                ErrorKind::Config,
            ),
            (
                ReplicationSlotState {
                    reader: Some((7, Some("driftless t".into()))),
                    ..ours()
                },
                ErrorKind::Config,
            ),
            (
                ReplicationSlotState {
                    reader: Some((7, None)),
                    ..ours()
                },
                ErrorKind::Config,
            ),
            (
                ReplicationSlotState {
                    reader: Some((7, Some("driftless s".into()))),
                    ..ours()
                },
                ErrorKind::Transient,
            ),
        ] {
            assert_eq!(
                slot.usable_by("s", "driftless s").unwrap_err().kind(),
                error_kind,
                "{slot:?}"
            );
        }
    }

    #[test]
    fn slot_is_held_back_if_read_log_is_still_kept() {
        let slot = |retained, confirmed| ReplicationSlotState {
            restart: Some(Lsn(1000)),
            retained: Some(retained),
            confirmed: Some(Lsn(confirmed)),
            ..ours()
        };
        assert!(slot(60, 1050).is_held_back(100) && slot(150, 1130).is_held_back(100));
        assert!(
            !slot(60, 1000).is_held_back(100),
            "the reader itself is behind"
        );
        assert!(
            !slot(40, 1040).is_held_back(100),
            "the server keeps little log"
        );
        assert!(!ours().is_held_back(100));
    }

    #[test]
    fn half_of_the_retention_limit_is_an_alarm() {
        assert_eq!(WalRetentionLevel::of(0, 1), WalRetentionLevel::Fine);
        assert_eq!(WalRetentionLevel::of(9, 20), WalRetentionLevel::Fine);
        assert_eq!(WalRetentionLevel::of(10, 20), WalRetentionLevel::Alarm);
        assert_eq!(WalRetentionLevel::of(20, 20), WalRetentionLevel::Full);
    }
}
