//! Finds the signs that a source was restored from a backup, or has lost transactions in a failover.
//!
//! A dump is restored into new objects, and a standby is promoted into a new timeline. A base backup that is simply
//! started keeps both. It looks like a server after a crash, but has no slot. A dump that is loaded into the same table
//! shows in the stream. After a `clone` there is no stream yet, and only the age of the rows tells.

use std::fmt;

use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, DataLayout};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::admin::{replication_slot, wal_head};
use crate::errors::translate;
use crate::session::TypedQueries as _;
use crate::session::source_locks::{QUERY_PATIENCE, repeat_while_locked};
use crate::wire::Lsn;
use crate::{PostgresConnector, PostgresOptions};

/// What tells a database from its copies: `<objects>@<timeline>`, and after a recovery `+<position>`.
struct DatabaseLineage<'t> {
    objects: &'t str,
    /// Eight hexadecimal digits; empty if unknown.
    timeline: &'t str,
    /// Where the server's WAL ended when it was started, if it had to replay any.
    recovered: Option<Lsn>,
}

impl<'t> DatabaseLineage<'t> {
    fn parse(text: &'t str) -> Self {
        let (objects, history) = text.split_once('@').unwrap_or((text, ""));
        let (timeline, recovered) = history.split_once('+').unwrap_or((history, ""));
        Self {
            objects,
            timeline,
            recovered: recovered.parse().ok(),
        }
    }

    /// Returns where a recovery has ended since the lineage was `known`.
    fn recovery_since(&self, known: &Self) -> Option<Lsn> {
        self.recovered.filter(|_| self.recovered != known.recovered)
    }
}

impl fmt::Display for DatabaseLineage<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.objects, self.timeline)?;
        self.recovered.iter().try_for_each(|at| write!(f, "+{at}"))
    }
}

/// What a server says about its past. A standby says only the first.
#[derive(Default)]
struct ServerWalHistory {
    /// The object id of Teleport's table.
    table: u32,
    timeline: String,
    recovered: Option<Lsn>,
}

impl ServerWalHistory {
    async fn read(client: &Client) -> Result<Self> {
        const SQL: &str = "select coalesce(pg_catalog.to_regclass('kv')::pg_catalog.oid, 0), \
            case when not pg_catalog.pg_is_in_recovery() \
            then pg_catalog.substr(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 1, 8) else '' end, \
            case when not pg_catalog.pg_is_in_recovery() then pg_catalog.pg_last_wal_replay_lsn()::pg_catalog.text end";

        let answer = client.row(SQL, &[]).await.and_then(|row| {
            let recovered: Option<&str> = row.try_get(2)?;
            Ok(Self {
                table: row.try_get(0)?,
                timeline: row.try_get(1)?,
                recovered: recovered.and_then(|at| at.parse().ok()),
            })
        });
        match answer {
            Err(error) if is_unsupported(&error) => Ok(Self::default()),
            found => found
                .map_err(|error| translate(&error, "read the timeline of the PostgreSQL server")),
        }
    }

    fn lineage<'t>(&'t self, objects: &'t str) -> DatabaseLineage<'t> {
        DatabaseLineage {
            objects,
            timeline: &self.timeline,
            recovered: self.recovered,
        }
    }
}

/// Returns the lineage of the database, as far as the role may read it. A standby does not say its timeline.
pub(crate) async fn lineage(
    endpoint: &PostgresConnector,
    options: &PostgresOptions,
) -> Result<String> {
    let client = endpoint.borrow().await?;
    let (identity, history) = tokio::try_join!(
        wal_head::database_id(&client),
        ServerWalHistory::read(&client)
    )?;
    client.give_back();

    let identity = identity.unwrap_or_default();
    // Raw tables come and go.
    let table = if options.layout == DataLayout::Cluster {
        history.table
    } else {
        0
    };
    Ok(history.lineage(&format!("{identity}/{table}")).to_string())
}

/// If the server has left the timeline of the lineage `known`, or has recovered since, waits until the slot is confirmed
/// beyond that point. Returns the new lineage and the slot's position. Only the slot shows that nothing was lost there,
/// and it may get lost itself.
pub(crate) async fn next_lineage(
    endpoint: &PostgresConnector,
    options: &PostgresOptions,
    known: &str,
) -> Result<Option<(String, Checkpoint)>> {
    let known = DatabaseLineage::parse(known);
    let client = endpoint.borrow().await?;
    let history = ServerWalHistory::read(&client).await?;
    client.give_back();

    let now = history.lineage(known.objects);
    let has_switched = !now.timeline.is_empty() && now.timeline != known.timeline;
    let recovered = now.recovery_since(&known);
    if !has_switched && recovered.is_none() {
        return Ok(None);
    }

    // This session ends with its server, so the wait cannot outlast another failover.
    let client = endpoint.for_change_feed().borrow().await?;
    let mut conn = endpoint.replication().await?;
    let identity = wal_head::identify(&mut conn).await?;
    let switch = wal_head::ancestors(&mut conn, identity.timeline)
        .await?
        .pop();
    drop(conn);
    let Some(fork) = switch.map(|switch| switch.at).max(recovered) else {
        return Ok(None);
    };

    let name = options.slot();
    while let Some(confirmed) = replication_slot::inspect(&client, &name)
        .await?
        .and_then(|slot| slot.confirmed)
    {
        if confirmed > fork {
            client.give_back();
            return Ok(Some((
                now.to_string(),
                identity.checkpoint(&name, confirmed),
            )));
        }
        tokio::time::sleep(options.timing.periods.tick).await;
    }
    Ok(None)
}

/// Returns a transaction id, with its epoch, that is higher than those of all rows in Teleport's table. `None` if there
/// is no such row, and for any other table.
pub(crate) async fn next_transaction(
    endpoint: &PostgresConnector,
    options: &PostgresOptions,
) -> Result<Option<u64>> {
    const SQL: &str =
        "select pg_catalog.txid_snapshot_xmax(pg_catalog.txid_current_snapshot()) from kv limit 1";

    if options.layout != DataLayout::Cluster || options.is_audit {
        return Ok(None);
    }

    let client = endpoint.borrow().await?;
    let read = || async {
        match client.values::<i64>(SQL, &[]).await {
            Ok(ids) => Ok(ids.first().and_then(|id| u64::try_from(*id).ok())),
            Err(error) if is_missing(&error) => Ok(None),
            Err(error) => Err(translate(&error, "read the id of the next transaction")),
        }
    };
    let next = repeat_while_locked(QUERY_PATIENCE, read).await;
    client.give_back();
    next
}

/// Returns whether Teleport's table has rows, and none that is older than the `transaction`. A cluster leaves its name
/// and most authorities alone for months.
pub(crate) async fn is_reloaded_since(
    endpoint: &PostgresConnector,
    transaction: u64,
) -> Result<bool> {
    const SQL: &str = "select exists (select from kv) and not exists \
        (select from kv where pg_catalog.age(xmin) > pg_catalog.age($1::pg_catalog.xid))";

    // A row has its transaction's id without the epoch.
    let id = (transaction % (1 << 32)).to_string();
    let client = endpoint.borrow().await?;
    let read = || async {
        match client.value(SQL, &[&id]).await {
            Err(error) if is_missing(&error) => Ok(false),
            answer => {
                answer.map_err(|error| translate(&error, "read the age of the source's rows"))
            }
        }
    };
    let is_reloaded = repeat_while_locked(QUERY_PATIENCE, read).await;
    client.give_back();
    is_reloaded
}

/// Whether the server lacks a function, as a managed service may.
fn is_unsupported(error: &tokio_postgres::Error) -> bool {
    error.code() == Some(&SqlState::UNDEFINED_FUNCTION)
        || error.code() == Some(&SqlState::FEATURE_NOT_SUPPORTED)
}

/// The same, or it lacks Teleport's table. Other checks report that.
fn is_missing(error: &tokio_postgres::Error) -> bool {
    is_unsupported(error) || error.code() == Some(&SqlState::UNDEFINED_TABLE)
}

/// Returns the sign that the database lacks changes up to `reached`. Its lineage was `known` then, and is `now`.
pub(crate) async fn sign(
    endpoint: &PostgresConnector,
    options: &PostgresOptions,
    known: &str,
    now: &str,
    reached: &Checkpoint,
) -> Result<Option<String>> {
    let [known, now] = [known, now].map(DatabaseLineage::parse);
    if known.objects != now.objects {
        return Ok(Some(
            "its database or its table is a new one, as after `pg_restore`".to_owned(),
        ));
    }
    let Some(reached) = reached.iter().find_map(|(_, at)| Lsn::of(at).ok()?) else {
        return Ok(None);
    };
    let client = endpoint.borrow().await?;
    let name = options.slot();
    let (flushed, slot) = tokio::try_join!(
        wal_head::flushed(&client),
        replication_slot::inspect(&client, &name)
    )?;
    let failed = |error| translate(&error, "ask whether the server is a standby");
    let is_lagging_standby = flushed < reached
        && client
            .value("select pg_catalog.pg_is_in_recovery()", &[])
            .await
            .map_err(failed)?;
    client.give_back();
    if is_lagging_standby {
        // It may still get the rest from its primary, or from the archive.
        return Err(Error::transient(format!(
            "cannot use the source: its server is a standby at {flushed}, and the replica is at {reached}; let it \
             catch up, promote it, or name its primary in `src`"
        )));
    }
    if flushed < reached {
        return Ok(Some(format!(
            "its WAL ends at {flushed}, and the replica is at {reached}"
        )));
    }
    if known.timeline == now.timeline {
        let copied = now.recovery_since(&known);
        return Ok(copied
            .filter(|at| *at < reached && slot.is_none())
            .map(|at| {
                format!(
                    "it was started from a copy that ends at {at}, and the replica is at {reached}"
                )
            }));
    }

    let Ok(timeline) = u32::from_str_radix(known.timeline, 16) else {
        return Ok(None);
    };
    let mut conn = endpoint.replication().await?;
    let current = wal_head::identify(&mut conn).await?.timeline;
    // A slot that was confirmed after a switch has led the stream into the new timeline.
    let confirmed = slot.and_then(|slot| slot.confirmed);
    let mut forks = wal_head::ancestors(&mut conn, current).await?.into_iter();
    let fork = forks
        .find(|fork| fork.timeline >= timeline && fork.at < reached && confirmed <= Some(fork.at));
    Ok(fork.map(|fork| {
        format!(
            "it left timeline {} at {}, and the replica is at {reached}",
            fork.timeline, fork.at
        )
    }))
}
