//! Takes a pin: a position in the server's log from which the source keeps all changes.
//!
//! driftless creates the publication first, then the slot, and then takes the pin. So the publication exists at every
//! position after the pin, and the slot has confirmed nothing beyond the pin. If another program alters the publication
//! meanwhile, driftless takes the pin again.
//!
//! A commit reaches the log first, and becomes visible to other sessions later. With a synchronous standby, this delay
//! can be long. So [`snapshot_position`] reads the position, waits for the end of all open transactions, and only then
//! returns.

use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result};
use driftless_core::model::Checkpoint;
use driftless_core::telemetry::wait_registry::WaitGuard;
use tokio_postgres::Client;

use crate::admin::publication;
use crate::admin::replication_slot::{self, ReplicationSlotState};
use crate::admin::server_settings::{
    ServerSettings, last_slot, refuse_synchronous, require_decoding,
};
use crate::admin::wal_head::{self, ServerIdentity};
use crate::connect::PostgresConnector;
use crate::connect::feed_connections::ChangeFeedConnections;
use crate::errors::translate;
use crate::options::PostgresOptions;
use crate::session::TypedQueries as _;
use crate::sql_name::TableName;
use crate::wire::lsn::Lsn;

/// LIMIT: time between two log lines about the same wait.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// LIMIT: pause between two checks for the oldest open transaction. A commit takes milliseconds to become visible.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A position in the server's log from which the slot keeps all changes, and the server's state at that time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotPosition {
    /// Identity of the server.
    pub identity: ServerIdentity,
    /// The pinned position. Every change up to it is visible to readers; every change after it comes from the slot.
    pub at: Lsn,
    /// Whether the slot was created for this pin.
    pub made_slot: bool,
    /// The publication at the time of the pin.
    pub published: publication::PublicationState,
}

impl SnapshotPosition {
    /// Returns a checkpoint which says that `slot` is at the pinned position.
    pub fn checkpoint(&self, slot: &str) -> Checkpoint {
        self.identity.checkpoint(slot, self.at)
    }
}

/// Takes a [`SnapshotPosition`]. First creates the publication and the slot, if they are missing or unusable. Each of
/// `tables` must have a usable key. Set `followed` if this process is already reading the slot. The function then does
/// not wait for the slot to become free.
pub async fn snapshot_position(
    connections: &mut ChangeFeedConnections,
    options: &PostgresOptions,
    tables: &[TableName],
    followed: bool,
) -> Result<SnapshotPosition> {
    let ChangeFeedConnections {
        endpoint,
        client,
        replication: conn,
    } = connections;
    let publication = options.publication();
    let name = options.slot();
    let slot = async {
        let facts = ServerSettings::read(client, &name).await?;
        require_decoding(&facts)?;
        refuse_synchronous(&facts, endpoint.application_name())?;
        if !followed {
            let state =
                replication_slot::wait_until_free(client, &name, endpoint.application_name())
                    .await?;
            return Ok((facts, state));
        }

        let mut state = replication_slot::inspect(client, &name).await?;
        if let Some(state) = &mut state {
            state
                .reader
                .take_if(|(_, reader)| reader.as_deref() == Some(endpoint.application_name()));
        }
        Ok((facts, state))
    };
    let (identity, (facts, state)) = tokio::try_join!(wal_head::identify(conn), slot)?;
    // After a failover or restore, keep the slot only if its confirmed position is after the timeline switch, see
    // `prove`.
    let fork = wal_head::ancestors(conn, identity.timeline).await?.pop();
    let confirmed = state
        .as_ref()
        .and_then(|state| state.confirmed)
        .filter(|_| !followed);
    let predates_failover = confirmed
        .zip(fork)
        .is_some_and(|(confirmed, fork)| confirmed <= fork.at);
    let keep = usable(state.as_ref(), &name, &identity, endpoint)? && !predates_failover;
    if state.is_none()
        && let Some(finding) = last_slot(&facts, options.layout)
    {
        return Err(Error::refused(format!(
            "cannot create replication slot {name}: {}; {}",
            finding.what, finding.advice
        )));
    }
    // Change the publication only after `usable`, which fails if another process reads the slot. That process still
    // needs the publication as it is.
    publication::ensure(client, &publication, tables, options.manage_publication).await?;
    if !keep {
        if !options.manage_slot {
            // Not a Config error: a promoted server may lack the slot until an operator has created it.
            return Err(Error::refused(format!(
                "cannot use replication slot {name}: it is missing or unusable, and manage.slot is off; run: {}{}",
                state.map_or_else(String::new, |_| format!(
                    "select pg_drop_replication_slot('{name}'); "
                )),
                replication_slot::statement(&name)
            )));
        }
        let outdated = predates_failover
            .then(|| "its position predates the last failover or restore".to_owned());
        if let Some(why) = state
            .as_ref()
            .and_then(ReplicationSlotState::why_unreadable)
            .or(outdated)
        {
            tracing::warn!(
                slot = name,
                why,
                "dropping a replication slot that can no longer be used"
            );
            replication_slot::drop(client, &name).await?;
        }
        replication_slot::create(conn, client, &name, LOG_INTERVAL).await?;
    }
    loop {
        // The server decodes each change with the publication as it was at that time. So the pin must come after all
        // changes that predate the last ALTER PUBLICATION, even if another program ran it.
        if has_transaction_older_than_publication(client, &publication).await? {
            wait_until_visible(client).await?;
        }
        let (published, at, ()) = tokio::try_join!(
            publication::inspect(client, &publication),
            wal_head::flushed(client),
            wait_until_visible(client)
        )?;
        if publication::inspect(client, &publication).await? == published {
            return Ok(SnapshotPosition {
                identity,
                at,
                made_slot: !keep,
                published: published.unwrap_or_default(),
            });
        }
    }
}

/// Returns the confirmed position of the stream's slot; `None` if the slot is missing or unusable.
pub(crate) async fn confirmed_checkpoint(
    endpoint: &PostgresConnector,
    options: &PostgresOptions,
) -> Result<Option<Checkpoint>> {
    let client = endpoint.borrow().await?;
    let identity = wal_head::identify(&mut endpoint.replication().await?).await?;
    let name = options.slot();
    let state = replication_slot::inspect(&client, &name).await?;
    client.give_back();
    let is_usable = usable(state.as_ref(), &name, &identity, endpoint)?;
    let confirmed = state
        .filter(|_| is_usable)
        .and_then(|state| state.confirmed);
    Ok(confirmed.map(|at| identity.checkpoint(&name, at)))
}

/// Whether the stream's slot can be kept; `false` if a new slot must be created.
fn usable(
    state: Option<&ReplicationSlotState>,
    name: &str,
    identity: &ServerIdentity,
    endpoint: &PostgresConnector,
) -> Result<bool> {
    let Some(state) = state else { return Ok(false) };
    refuse_foreign(state, name, &identity.database, endpoint)?;
    Ok(state.why_unreadable().is_none() && state.confirmed.is_some())
}

/// Fails if the slot `name` belongs to another program, another server, or a database other than `ours`. Slot names are
/// server-wide, so two pipelines on one server need different names, even if their databases differ.
///
/// # Errors
/// Config or Refused. Transient if an earlier session of this pipeline still holds the slot.
pub(crate) fn refuse_foreign(
    state: &ReplicationSlotState,
    name: &str,
    ours: &str,
    endpoint: &PostgresConnector,
) -> Result<()> {
    if let Some(database) = state
        .database
        .as_deref()
        .filter(|database| *database != ours)
    {
        return Err(Error::config(format!(
            "cannot use replication slot {name}: it belongs to database {database:?}; give this pipeline another `name`"
        )));
    }
    if state.is_standby_copy {
        // Not a Config error: after the standby is promoted, driftless can use the slot.
        return Err(Error::refused(format!(
            "cannot use replication slot {name}: this server is a standby, and has only a copy of the slot; name \
             the primary in `src`"
        )));
    }
    state
        .usable_by(name, endpoint.application_name())
        .map_err(Error::blame_server)
}

/// Whether any open transaction began before the publication was last changed.
async fn has_transaction_older_than_publication(
    client: &Client,
    publication: &str,
) -> Result<bool> {
    let sql = "select coalesce(bool_or(pg_catalog.age(altered) between 0 and pg_catalog.age(oldest::xid)), false) \
         from (select p.xmin from pg_catalog.pg_publication p where p.pubname = $1 \
             union all select r.xmin from pg_catalog.pg_publication_rel r \
               join pg_catalog.pg_publication p on p.oid = r.prpubid where p.pubname = $1) rows(altered), \
           pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot()) oldest";
    client
        .value(sql, &[&publication])
        .await
        .map_err(|error| translate(&error, WAITING))
}

/// Returns whether all open transactions end within `patience`. If they do, taking a pin would be quick.
pub(crate) async fn is_quick(client: &Client, patience: Duration) -> Result<bool> {
    match tokio::time::timeout(patience, wait_until_visible(client)).await {
        Ok(ended) => ended.map(|()| true),
        Err(_) => Ok(false),
    }
}

const WAITING: &str = "wait for open transactions to end";

async fn number(client: &Client, sql: &str) -> Result<Option<i64>> {
    client
        .value(sql, &[])
        .await
        .map_err(|error| translate(&error, WAITING))
}

/// Allocates a new transaction id. All open transactions have lower ids. A snapshot's `xmax` gives no such guarantee,
/// because it is only one above the highest id that has *ended*. Returns `None` on a standby, where replayed changes
/// are visible at once.
pub(crate) async fn next_transaction_id(client: &Client) -> Result<Option<i64>> {
    let sql = "select case when not pg_catalog.pg_is_in_recovery() then pg_catalog.pg_current_xact_id()::text::int8 end";
    number(client, sql).await
}

/// Whether every transaction with an id below `next` has ended.
pub(crate) async fn have_ended(client: &Client, next: i64) -> Result<bool> {
    let sql = "select pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot())::pg_catalog.text::int8";
    Ok(number(client, sql)
        .await?
        .is_some_and(|oldest| oldest >= next))
}

/// Waits until every transaction that is open now has ended.
async fn wait_until_visible(client: &Client) -> Result<()> {
    let Some(next) = next_transaction_id(client).await? else {
        return Ok(());
    };
    let mut logged_at = Instant::now();
    let waits = WaitGuard::logged_by_caller("open transactions of the source to end");
    while !have_ended(client, next).await? {
        if logged_at.elapsed() >= LOG_INTERVAL {
            logged_at = Instant::now();
            let who = open_transactions(client)
                .await
                .unwrap_or_default()
                .join(", ");
            tracing::warn!(
                waits_for = who,
                "waiting for open transactions to end; end them to continue at once"
            );
            waits.describe(format!("open transactions of the source to end: {who}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Lists open transactions that have written something, as far as the role may see them:
/// `process 4711 (open for 12 s)`.
pub(crate) async fn open_transactions(client: &Client) -> Result<Vec<String>> {
    let sql = "select 'process ' || pid || ' (open for ' || extract(epoch from now() - xact_start)::int8 || ' s)' \
           from pg_catalog.pg_stat_activity where backend_xid is not null and pid <> pg_catalog.pg_backend_pid() \
         union all select 'prepared transaction in ' || database || ' (open for ' || \
           extract(epoch from now() - prepared)::int8 || ' s)' from pg_catalog.pg_prepared_xacts limit 20";
    let rows = client
        .rows(sql, &[])
        .await
        .map_err(|error| translate(&error, "look up open transactions"))?;
    Ok(rows.iter().filter_map(|row| row.try_get(0).ok()).collect())
}
