//! Reads and writes the records of streams at a sink. They are in the same file as the data: one row per lane in
//! `driftless_lane`, one row per lane and partition in `driftless_checkpoint`. Everything here runs inside the caller's
//! transaction.
//!
//! A lane is a share of the stream's keys, with its own checkpoint. A commit is compare-and-set on its lane's row
//! (epoch and number); a claim raises the epoch. When the number of lanes changes, every new lane starts at the
//! frontier: the checkpoint that all old lanes have passed. All epochs rise in the same step, so the writer of an old
//! lane can no longer commit. A lane that no longer exists keeps its row, so that its epoch does not restart from 0 if
//! the lane returns.

use driftless_core::error::{Error, Result};
use driftless_core::ledger::{
    CommitState, LaneState, refuse_other_format, {self},
};
use driftless_core::model::{
    Checkpoint, CheckpointEntry, Claim, LaneRecord, Owner, PartitionId, PipelineId, PipelineRecord, Position, Scope,
};
use rusqlite::{Connection, OptionalExtension, Params, params};

use crate::fault::fault;

pub(crate) struct Lane {
    owner: String,
    scope: Scope,
    foreign: bool,
    epoch: u64,
    number: u64,
}

/// Reads the record of a stream, if there is one.
pub fn inspect(connection: &Connection, stream: &PipelineId) -> Result<Option<PipelineRecord>> {
    let attempt = format!("read the record of pipeline {stream}");
    let first: Option<u16> = connection
        .query_row("select min(lane) from driftless_lane where stream = ?1", [stream.as_str()], |row| row.get(0))
        .map_err(|error| fault(&attempt, error))?;
    let Some(first) = first else { return Ok(None) };
    let Some(head) = lane(connection, stream, first)? else { return Ok(None) };
    let mut lanes = Vec::new();
    for number in 0..head.scope.lanes {
        lanes.push(match lane(connection, stream, number)? {
            None => LaneRecord::default(),
            Some(found) => LaneRecord {
                epoch: found.epoch,
                number: found.number,
                heartbeat: 0,
                checkpoint: checkpoint(connection, stream, number)?,
            },
        });
    }
    let Lane { owner, scope, foreign, .. } = head;
    Ok(Some(PipelineRecord { format: PipelineRecord::FORMAT, owner: Owner(owner), scope, foreign, lanes }))
}

/// Claims one lane: fails if the claim is not allowed, else raises the lane's epoch and returns its record.
pub fn claim(connection: &Connection, claim: &Claim) -> Result<LaneRecord> {
    let attempt = claim.to_string();
    let stream = claim.stream.as_str();
    let found = admit(connection, claim, &attempt)?;
    let state = match &found {
        None => LaneState::Missing,
        // No process has claimed this lane since the number of lanes changed.
        Some(found) if found.owner.is_empty() => LaneState::New,
        Some(found) => LaneState::Claimed { epoch: found.epoch, number: found.number },
    };
    ledger::admit(claim, state)?;
    let lanes: Option<u16> = connection
        .query_row("select max(lanes) from driftless_lane where stream = ?1", [stream], |row| row.get(0))
        .map_err(|error| fault(&attempt, error))?;
    if let Some(old) = lanes.filter(|lanes| *lanes != claim.scope.lanes) {
        divide(connection, claim, old).map_err(|error| error.during(&attempt))?;
    }
    let sql = "insert into driftless_lane (stream, lane, format, owner, layout, extent, lanes, is_foreign, epoch, \
               number) values (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, 1, 0) \
               on conflict do update set epoch = epoch + 1, owner = excluded.owner, extent = excluded.extent, \
               format = excluded.format, is_foreign = max(is_foreign, excluded.is_foreign)";
    let Scope { layout, extent, lanes } = &claim.scope;
    let values =
        params![stream, claim.lane, PipelineRecord::FORMAT, claim.owner.0, layout, extent, lanes, claim.foreign];
    execute(connection, &attempt, sql, values)?;
    let taken = lane(connection, &claim.stream, claim.lane)?;
    let taken =
        taken.ok_or_else(|| Error::bug(format!("cannot {attempt}: the row that was just written is missing")))?;
    let checkpoint = checkpoint(connection, &claim.stream, claim.lane)?;
    Ok(LaneRecord { epoch: taken.epoch, number: taken.number, heartbeat: 0, checkpoint })
}

/// Adds the mark [`CheckpointEntry::Replaced`] to every lane of every stream. The mark says that the destination has
/// lost its items, but still has the checkpoints.
pub fn mark_replaced(connection: &Connection) -> Result<()> {
    let text = "insert into driftless_checkpoint (stream, lane, partition, position) \
        select stream, lane, ?1, ?2 from driftless_lane where true on conflict do nothing";
    let mark = (CheckpointEntry::Replaced.to_string(), Position::End.to_string());
    execute(connection, "record that all items are gone", text, mark).map(drop)
}

/// Checks whether a claim is allowed, and returns the lane's current record, if there is one. Fails if the stream began
/// with other backends, layouts or prefixes. Also fails if another stream writes to this destination; see
/// [`ledger::refuse_neighbours`].
///
/// # Errors
/// Config.
pub(crate) fn admit(connection: &Connection, claim: &Claim, attempt: &str) -> Result<Option<Lane>> {
    let text = "select distinct stream from driftless_lane where stream <> ?1 and stream not like '!%'";
    let others = connection
        .prepare(text)
        .and_then(|mut query| query.query_map([claim.stream.as_str()], |row| row.get(0))?.collect());
    let others: Vec<String> = others.map_err(|error| fault(attempt, error))?;
    ledger::refuse_neighbours(claim, "the destination", others)?;
    let found = lane(connection, &claim.stream, claim.lane)?;
    if let Some(found) = &found {
        ledger::refuse_other_layout(claim, &found.scope.layout)?;
    }
    Ok(found)
}

/// Changes the number of lanes from `old` to the number that `claim` asks for. Starts every new lane at the frontier of
/// the old lanes, and fences all old writers.
fn divide(connection: &Connection, claim: &Claim, old: u16) -> Result<()> {
    const ATTEMPT: &str = "change the number of lanes";
    let stream = claim.stream.as_str();
    let passed: Vec<Checkpoint> =
        (0..old).map(|lane| checkpoint(connection, &claim.stream, lane)).collect::<Result<_>>()?;
    let passed = Checkpoint::meet(&passed);
    let Scope { layout, extent, lanes } = &claim.scope;
    let sql = "update driftless_lane set epoch = epoch + 1, owner = '', lanes = ?2 where stream = ?1";
    execute(connection, ATTEMPT, sql, params![stream, lanes])?;
    execute(connection, ATTEMPT, "delete from driftless_checkpoint where stream = ?1", [stream])?;
    let sql = "insert into driftless_lane (stream, lane, format, owner, layout, extent, lanes, is_foreign, epoch, \
               number) values (?1, ?2, ?3, '', ?4, ?5, ?6, ?7, 0, 0) on conflict do nothing";
    for lane in 0..*lanes {
        let values = params![stream, lane, PipelineRecord::FORMAT, layout, extent, lanes, claim.foreign];
        execute(connection, ATTEMPT, sql, values)?;
        for (partition, position) in passed.iter() {
            move_to(connection, &claim.stream, lane, partition, position)?;
        }
    }
    Ok(())
}

/// Raises the lane's commit number from `number - 1` to `number`, if the lane still has the epoch `epoch`. Returns
/// `Landed` if the commit was already applied: the caller must then write nothing. `highest_sent` is the highest commit
/// number that the engine has sent to the writer.
pub fn raise_number(
    connection: &Connection,
    stream: &PipelineId,
    lane: u16,
    epoch: u64,
    number: u64,
    highest_sent: u64,
) -> Result<CommitState> {
    let attempt = format!("apply commit {number} on lane {lane} of pipeline {stream}");
    let bug = |what: &str| Error::bug(format!("cannot {attempt}: {what}"));
    let before = number.checked_sub(1).ok_or_else(|| bug("commit numbers must start at 1"))?;
    let sql = "update driftless_lane set number = ?4 where stream = ?1 and lane = ?2 and epoch = ?3 and number = ?5";
    let values = (stream.as_str(), lane, epoch.cast_signed(), number.cast_signed(), before.cast_signed());
    if execute(connection, &attempt, sql, values)? == 1 {
        return Ok(CommitState::Next);
    }
    match self::lane(connection, stream, lane)? {
        Some(found) if found.epoch == epoch => {
            match CommitState::of(found.number, number, highest_sent).map_err(|error| error.during(&attempt))? {
                CommitState::Landed => Ok(CommitState::Landed),
                CommitState::Next => Err(bug("the lane's record was not updated")),
            }
        }
        _ => Err(superseded(&attempt)),
    }
}

/// Fails if the lane no longer has the epoch `epoch`, because another process has claimed it.
pub fn still_ours(connection: &Connection, stream: &PipelineId, lane: u16, epoch: u64) -> Result<()> {
    match self::lane(connection, stream, lane)? {
        Some(found) if found.epoch == epoch => Ok(()),
        _ => Err(superseded(&format!("write to lane {lane} of pipeline {stream}"))),
    }
}

fn superseded(attempt: &str) -> Error {
    Error::fenced(format!("cannot {attempt}: another process has claimed the lane"))
}

/// Sets the position of one partition in the lane's checkpoint.
pub fn move_to(
    connection: &Connection,
    stream: &PipelineId,
    lane: u16,
    partition: &PartitionId,
    position: &Position,
) -> Result<()> {
    let sql = "insert into driftless_checkpoint (stream, lane, partition, position) values (?1, ?2, ?3, ?4) \
               on conflict do update set position = excluded.position";
    let values = (stream.as_str(), lane, partition.as_str(), position.to_string());
    execute(connection, "write a checkpoint", sql, values).map(drop)
}

/// Removes one partition from the lane's checkpoint.
pub fn forget(connection: &Connection, stream: &PipelineId, lane: u16, partition: &PartitionId) -> Result<()> {
    let sql = "delete from driftless_checkpoint where stream = ?1 and lane = ?2 and partition = ?3";
    execute(connection, "forget a partition", sql, params![stream.as_str(), lane, partition.as_str()]).map(drop)
}

/// Runs a statement, and returns how many rows it has changed.
pub fn execute(connection: &Connection, attempt: &str, sql: &str, values: impl Params) -> Result<usize> {
    let changed = connection.prepare_cached(sql).and_then(|mut statement| statement.execute(values));
    changed.map_err(|error| fault(attempt, error))
}

fn lane(connection: &Connection, stream: &PipelineId, lane: u16) -> Result<Option<Lane>> {
    let attempt = format!("read the record of lane {lane} of pipeline {stream}");
    let failed = |error| fault(&attempt, error);
    let sql = "select owner, layout, extent, lanes, is_foreign, epoch, number, format from driftless_lane \
               where stream = ?1 and lane = ?2";
    let mut statement = connection.prepare_cached(sql).map_err(failed)?;
    let found = statement.query_row(params![stream.as_str(), lane], |row| {
        let scope = Scope { layout: row.get(1)?, extent: row.get(2)?, lanes: row.get(3)? };
        let (epoch, number): (i64, i64) = (row.get(5)?, row.get(6)?);
        let (epoch, number) = (epoch.cast_unsigned(), number.cast_unsigned());
        let lane = Lane { owner: row.get(0)?, scope, foreign: row.get(4)?, epoch, number };
        Ok((lane, row.get::<_, u32>(7)?))
    });
    match found.optional().map_err(failed)? {
        Some((lane, format)) => refuse_other_format(format).map(|()| Some(lane)),
        None => Ok(None),
    }
}

fn checkpoint(connection: &Connection, stream: &PipelineId, lane: u16) -> Result<Checkpoint> {
    let attempt = format!("read the checkpoint of lane {lane} of pipeline {stream}");
    let failed = |error| fault(&attempt, error);
    let mut statement = connection
        .prepare_cached("select partition, position from driftless_checkpoint where stream = ?1 and lane = ?2")
        .map_err(failed)?;
    let mut rows = statement.query(params![stream.as_str(), lane]).map_err(failed)?;
    let mut all = Vec::new();
    while let Some(row) = rows.next().map_err(failed)? {
        let (partition, position): (String, String) = (row.get(0).map_err(failed)?, row.get(1).map_err(failed)?);
        all.push((PartitionId::new(partition), position.parse::<Position>().map_err(|error| error.during(&attempt))?));
    }
    Ok(all.into_iter().collect())
}
