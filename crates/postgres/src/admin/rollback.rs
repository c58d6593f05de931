//! Finds the signs that a source was restored from a backup, or has lost transactions in a failover.
//!
//! A *lineage* is `<objects>@<timeline>`. A dump is restored into new objects, and a base backup into a new timeline.

use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, Layout};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use super::{head, slot};
use crate::conn::{Query as _, translate};
use crate::wire::Lsn;
use crate::{Endpoint, Options};

/// Returns the lineage of the database, as far as the role may read it. A standby does not say its timeline.
pub(crate) async fn lineage(endpoint: &Endpoint, options: &Options) -> Result<String> {
    let client = endpoint.borrow().await?;
    let (identity, (table, timeline)) =
        tokio::try_join!(head::database_id(&client), table_and_timeline(&client))?;
    client.give_back();

    let identity = identity.unwrap_or_default();
    // Raw tables come and go.
    let table = if options.layout == Layout::Cluster {
        table
    } else {
        0
    };
    Ok(format!("{identity}/{table}@{timeline}"))
}

/// Returns the object id of Teleport's table, and the timeline in eight hexadecimal digits.
async fn table_and_timeline(client: &Client) -> Result<(u32, String)> {
    const SQL: &str = "select coalesce(pg_catalog.to_regclass('kv')::pg_catalog.oid, 0), \
        case when not pg_catalog.pg_is_in_recovery() \
        then pg_catalog.substr(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 1, 8) else '' end";
    let (table, timeline): (u32, String) = match client
        .row(SQL, &[])
        .await
        .and_then(|row| Ok((row.try_get(0)?, row.try_get(1)?)))
    {
        // A managed service may lack these functions.
        Err(error)
            if error.code() == Some(&SqlState::UNDEFINED_FUNCTION)
                || error.code() == Some(&SqlState::FEATURE_NOT_SUPPORTED) =>
        {
            Default::default()
        }
        found => found
            .map_err(|error| translate(&error, "read the timeline of the PostgreSQL server"))?,
    };
    Ok((table, timeline))
}

/// If the server has left the timeline of the lineage `known`, waits until the slot is confirmed in the new one. Returns
/// the new lineage and the slot's position. Only the slot shows that the switch has lost nothing, and it may get lost.
pub(crate) async fn next_lineage(
    endpoint: &Endpoint,
    options: &Options,
    known: &str,
) -> Result<Option<(String, Checkpoint)>> {
    let Some((objects, known_timeline)) = known.split_once('@') else {
        return Ok(None);
    };
    let client = endpoint.borrow().await?;
    let (_, timeline) = table_and_timeline(&client).await?;
    client.give_back();
    if timeline.is_empty() || timeline == known_timeline {
        return Ok(None);
    }

    // This session ends with its server, so the wait cannot outlast another failover.
    let client = endpoint.for_change_feed().borrow().await?;
    let mut conn = endpoint.replication().await?;
    let identity = head::identify(&mut conn).await?;
    let Some(fork) = head::ancestors(&mut conn, identity.timeline).await?.pop() else {
        return Ok(None);
    };
    drop(conn);

    let name = options.slot();
    while let Some(confirmed) = slot::inspect(&client, &name)
        .await?
        .and_then(|slot| slot.confirmed)
    {
        if confirmed > fork.at {
            client.give_back();
            let lineage = format!("{objects}@{:08X}", identity.timeline);
            return Ok(Some((lineage, identity.checkpoint(&name, confirmed))));
        }
        tokio::time::sleep(options.timing.periods.tick).await;
    }
    Ok(None)
}

/// Returns the sign that the database lacks changes up to `reached`. Its lineage was `known` then, and is `now`.
pub(crate) async fn sign(
    endpoint: &Endpoint,
    options: &Options,
    known: &str,
    now: &str,
    reached: &Checkpoint,
) -> Result<Option<String>> {
    let [(objects, timeline), (objects_now, _)] =
        [known, now].map(|text| text.split_once('@').unwrap_or((text, "")));
    if objects != objects_now {
        return Ok(Some(
            "its database or its table is a new one, as after `pg_restore`".to_owned(),
        ));
    }
    let Some(reached) = reached.iter().find_map(|(_, at)| Lsn::of(at).ok()?) else {
        return Ok(None);
    };
    let client = endpoint.borrow().await?;
    let name = options.slot();
    let (flushed, slot) = tokio::try_join!(head::flushed(&client), slot::inspect(&client, &name))?;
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
    let Some(timeline) = u32::from_str_radix(timeline, 16)
        .ok()
        .filter(|_| known != now)
    else {
        return Ok(None);
    };
    let mut conn = endpoint.replication().await?;
    let current = head::identify(&mut conn).await?.timeline;
    // A slot that was confirmed after a switch has led the stream into the new timeline.
    let confirmed = slot.and_then(|slot| slot.confirmed);
    let mut forks = head::ancestors(&mut conn, current).await?.into_iter();
    let fork = forks
        .find(|fork| fork.timeline >= timeline && fork.at < reached && confirmed <= Some(fork.at));
    Ok(fork.map(|fork| {
        format!(
            "it left timeline {} at {}, and the replica is at {reached}",
            fork.timeline, fork.at
        )
    }))
}
