//! Creates and reads driftless' own records, in schema `driftless`.
//!
//! | table | one row per | holds |
//! |---|---|---|
//! | `stream` | stream | owner, scope, format of the records |
//! | `lane` | lane | epoch, number of the last commit, the server process that may have a commit in flight |
//! | `position` | lane and partition | the position that the lane has reached, as text; see [`super::ownership`] |
//! | `made_table` | table that driftless created | whether its keys and indexes are built |
//! | `beat` | lane and epoch | heartbeats of the owner while no commit lands, see [`super::heartbeat`] |
//!
//! If `open` is false, the lane has no owner: the number of lanes has changed, and no process has claimed it since.

use driftless_core::error::{Error, Result};
use driftless_core::ledger::refuse_other_format;
use driftless_core::model::{Checkpoint, LaneRecord, Owner, PartitionId, PipelineId, PipelineRecord, Scope};
use tokio_postgres::Client;

use crate::conn::translate;
use crate::writer::session::{get, unsigned};

/// Creates the schema `driftless` and its tables, unless they exist. Avoids `create schema if not exists`, which fails
/// for a role that may not create schemas, even if the schema exists. Every commit updates rows of `lane` and
/// `position`, so these tables have a low `fillfactor`.
pub const CREATE: &str = "\
    do $make$ begin if to_regnamespace('driftless') is null then create schema driftless; end if; end $make$; \
    create table if not exists driftless.stream (name text primary key, format int not null, owner text not null, \
        layout text not null, extent text not null, lanes int not null, foreign_data boolean not null, \
        refreshed timestamptz not null default now()); \
    create table if not exists driftless.lane (stream text not null, lane int not null, epoch bigint not null default 0, \
        number bigint not null default 0, open boolean not null default false, backend_pid int, backend_start timestamptz, \
        refreshed timestamptz not null default now(), primary key (stream, lane)) with (fillfactor = 20); \
    create table if not exists driftless.position (stream text not null, lane int not null, partition text not null, \
        position text not null, primary key (stream, lane, partition)) with (fillfactor = 50); \
    create table if not exists driftless.made_table (name text primary key, settled boolean not null); \
    create table if not exists driftless.beat (stream text not null, lane int not null, epoch bigint not null, \
        beat bigint not null default 0, primary key (stream, lane, epoch)) with (fillfactor = 20)";

const PRESENT: &str = "\
    select to_regclass('driftless.stream') is not null and to_regclass('driftless.lane') is not null \
    and to_regclass('driftless.position') is not null and to_regclass('driftless.made_table') is not null, \
    to_regclass('driftless.beat') is not null";

/// Begins a transaction that reads the records. LIMIT: the transaction fails if another session, such as a `vacuum
/// full`, keeps our tables locked for longer than this `lock_timeout`.
const BEGIN_READ: &str = "begin isolation level repeatable read read only; set local lock_timeout = '5s'";

/// Returns two flags: whether the tables with the streams' records exist, and whether the heartbeat table exists.
/// The heartbeat table holds nothing that must last, and the next claim creates it again.
async fn present(client: &Client) -> Result<(bool, bool)> {
    let row = client.query_one(PRESENT, &[]).await;
    let row = row.map_err(|error| translate(&error, "look for driftless' records in the destination"))?;
    Ok((get(&row, 0)?, get(&row, 1)?))
}

/// Returns whether all of driftless' tables exist.
///
/// # Errors
/// Connection errors.
pub async fn is_complete(client: &Client) -> Result<bool> {
    Ok(present(client).await? == (true, true))
}

/// Finds a running stream that copies into this database from the source `$1` (a prefix of partition names). A stream
/// is running if a session holds the lock of one of its lanes, and that lane's record was updated in the last minute.
/// The lock alone proves nothing: the machine that opened the session may have lost its network.
const FEEDER: &str = "\
    select p.stream from driftless.position p join driftless.lane l using (stream, lane) \
    where starts_with(p.partition, $1 || '/') and l.refreshed > now() - interval '1 minute' \
    and exists (select from pg_locks k where k.locktype = 'advisory' and k.objsubid = 2 and k.granted \
        and k.database = (select oid from pg_database where datname = current_database()) \
        and k.classid = hashtext('driftless lane ' || p.stream)::oid and k.objid = p.lane::oid) limit 1";

/// Returns the name of a running stream that copies into this database from a source whose partition names begin with
/// `prefix`. Returns `None` if there is no such stream, or if the role may not read the records.
///
/// # Errors
/// Connection errors.
pub async fn feeder(client: &Client, prefix: &str) -> Result<Option<String>> {
    match client.query_opt(FEEDER, &[&prefix]).await {
        Ok(row) => row.map(|row| get(&row, 0)).transpose(),
        Err(error) if error.code().is_some() => Ok(None),
        Err(error) => Err(translate(&error, "look for a stream that writes into the source")),
    }
}

/// Reads the sink's record of a stream, including each lane's heartbeat counter. `None` if there is no record.
///
/// # Errors
/// Config for records of a format that this program does not know; Corrupt for records that contradict themselves.
pub async fn inspect(client: &Client, stream: &PipelineId) -> Result<Option<PipelineRecord>> {
    let broken = |error| translate(&error, format!("read the records of pipeline {stream}"));
    let (has_records, has_heartbeats) = present(client).await?;
    if !has_records {
        return Ok(None);
    }
    client.batch_execute(BEGIN_READ).await.map_err(broken)?;
    let mut record = read(client, stream).await?;
    if let Some(record) = record.as_mut().filter(|_| has_heartbeats) {
        let name = stream.as_str();
        let text = "select lane, epoch, beat from driftless.beat where stream = $1";
        for row in client.query(text, &[&name]).await.map_err(broken)? {
            let (lane, epoch): (i32, i64) = (get(&row, 0)?, get(&row, 1)?);
            let lane = usize::try_from(lane).ok().and_then(|lane| record.lanes.get_mut(lane));
            if let Some(lane) = lane.filter(|lane| i64::try_from(lane.epoch) == Ok(epoch)) {
                lane.heartbeat = unsigned(get(&row, 2)?)?;
            }
        }
    }
    client.batch_execute("commit").await.map_err(broken)?;
    Ok(record)
}

/// Like [`inspect`], but runs in the caller's transaction and does not read the heartbeat counters. The schema
/// `driftless` and its tables must exist.
pub async fn read(client: &Client, stream: &PipelineId) -> Result<Option<PipelineRecord>> {
    let broken = |error| translate(&error, format!("read the records of pipeline {stream}"));
    let name = stream.as_str();
    // If another stream has `foreign_data` set, this stream counts as foreign too. The other stream was started with
    // `force`, so it may have written into this stream's tables. Names that begin with `!` are marks of `promote`, not
    // streams.
    let text = "select format, owner, layout, extent, lanes, foreign_data or (layout like 'raw %' and exists \
        (select from driftless.stream other where other.foreign_data and other.name not like '!%')) \
        from driftless.stream where name = $1";
    let Some(row) = client.query_opt(text, &[&name]).await.map_err(broken)? else { return Ok(None) };
    let (format, lanes): (i32, i32) = (get(&row, 0)?, get(&row, 4)?);
    refuse_other_format(format)?;
    let count = u16::try_from(lanes).ok().filter(|&count| count > 0).ok_or_else(|| {
        Error::corrupt(format!("cannot read the records of pipeline {stream}: the number of lanes is invalid: {lanes}"))
    })?;
    let scope = Scope { layout: get(&row, 2)?, extent: get(&row, 3)?, lanes: count };
    let mut record = PipelineRecord {
        format: PipelineRecord::FORMAT,
        owner: Owner(get(&row, 1)?),
        scope,
        foreign: get(&row, 5)?,
        lanes: vec![LaneRecord::default(); usize::from(count)],
    };
    let text = "select lane, epoch, number from driftless.lane where stream = $1 and lane < $2";
    for row in client.query(text, &[&name, &lanes]).await.map_err(broken)? {
        let lane = lane_of(&mut record, get(&row, 0)?)?;
        lane.epoch = unsigned(get(&row, 1)?)?;
        lane.number = unsigned(get(&row, 2)?)?;
    }
    let text = "select lane, partition, position from driftless.position where stream = $1 and lane < $2";
    for row in client.query(text, &[&name, &lanes]).await.map_err(broken)? {
        let (partition, position): (String, String) = (get(&row, 1)?, get(&row, 2)?);
        lane_of(&mut record, get(&row, 0)?)?.checkpoint.advance(&PartitionId::new(partition), &position.parse()?);
    }
    Ok(Some(record))
}

fn lane_of(record: &mut PipelineRecord, lane: i32) -> Result<&mut LaneRecord> {
    let index = usize::try_from(lane).ok();
    index.and_then(|index| record.lanes.get_mut(index)).ok_or_else(|| {
        Error::corrupt(format!(
            "cannot read a pipeline's records: they name lane {lane}, which the stream does not have"
        ))
    })
}

/// Replaces all positions of a stream, in the caller's transaction: each of the lanes `0..lanes` gets the checkpoint
/// `to`.
pub async fn reset_positions(client: &Client, stream: &PipelineId, lanes: u16, to: &Checkpoint) -> Result<()> {
    let broken = |error| translate(&error, format!("write the records of pipeline {stream}"));
    let name = stream.as_str();
    client.execute("delete from driftless.position where stream = $1", &[&name]).await.map_err(broken)?;
    let partitions: Vec<&str> = to.iter().map(|(partition, _)| partition.as_str()).collect();
    let positions: Vec<String> = to.iter().map(|(_, position)| position.to_string()).collect();
    let text = "insert into driftless.position (stream, lane, partition, position) \
        select $1, l, p, q from generate_series(0, $2::int - 1) l, unnest($3::text[], $4::text[]) as u(p, q)";
    client.execute(text, &[&name, &i32::from(lanes), &partitions, &positions]).await.map_err(broken)?;
    Ok(())
}
