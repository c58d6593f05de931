//! Records which stream owns a Teleport backend.
//!
//! If two streams wrote to one table `kv`, older values would overwrite newer ones. So the transaction of each claim
//! also records which stream owns the table. The record is a row of `driftless.position`: `stream` is `!held` (not a
//! valid stream name), `partition` is the table, and `position` is the owning stream.

use driftless_core::error::Result;
use driftless_core::ledger;
use driftless_core::model::Claim;
use tokio_postgres::error::SqlState;

use super::claim::LOCK;
use crate::conn::translate;
use crate::ddl;
use crate::writer::session::Session;

/// Makes stream `$2` the owner of table `$1`, if the table has no owner or its owner no longer exists.
const TAKE: &str = "\
    insert into driftless.position as p (stream, lane, partition, position) values ('!held', 0, $1, $2) \
    on conflict (stream, lane, partition) do update set position = excluded.position \
    where p.position = excluded.position or not exists (select from driftless.stream s where s.name = p.position)";
/// Finds streams other than `$2` that own table `$1`, or may write to it: a forced stream owns no table.
const NEIGHBOUR: &str = "\
    select s.name from driftless.stream s left join driftless.position p on p.stream = '!held' and p.position = s.name \
    where s.name <> $2 and s.layout not like 'raw %' and (p.partition is null or p.partition = $1)";

/// Records that the claimed stream owns the table `kv`. Runs in the claim's transaction. Returns false if the wait for
/// the lock times out. If the stream is new (`has_record` is false) and another stream writes to the table, the call
/// fails, unless [`Claim::foreign`] is set.
///
/// # Errors
/// Config if the table belongs to another stream.
pub async fn take_table(session: &Session, claim: &Claim, has_record: bool) -> Result<bool> {
    let (client, stream) = (&session.client, claim.stream.as_str());
    let broken = |error| translate(&error, claim);
    // After the lock is granted, the next statement sees what the previous claim has written.
    match client.query(LOCK, &[&""]).await {
        Err(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => return Ok(false),
        other => drop(other.map_err(broken)?),
    }
    let table = ddl::qualified(&session.schema, "kv");
    client.execute(TAKE, &[&table, &stream]).await.map_err(broken)?;
    if !has_record {
        refuse_neighbours(session, claim).await?;
    }
    Ok(true)
}

/// Fails if another stream already writes to the table `kv`. See [`ledger::refuse_neighbours`] for the exceptions.
/// Schema `driftless` and its tables must exist.
///
/// # Errors
/// Config if the table belongs to another stream.
pub async fn refuse_neighbours(session: &Session, claim: &Claim) -> Result<()> {
    let (table, stream) = (ddl::qualified(&session.schema, "kv"), claim.stream.as_str());
    let others = session.client.query_scalar(NEIGHBOUR, &[&table, &stream]).await;
    let others: Vec<String> = others.map_err(|error| translate(&error, claim))?;
    ledger::refuse_neighbours(claim, &format!("table {table} of the destination"), others)
}
