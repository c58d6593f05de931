//! Reads and writes the records of pipelines at a sink. They are in the same file as the data; [`crate::create_tables`] has
//! their tables. Everything here runs inside the caller's transaction.
//!
//! A commit is compare-and-set on its lane's row (epoch and number); a claim raises the epoch.

use driftless_core::error::{Error, Result};
use driftless_core::lane_ownership::{
    CommitSequenceState, LaneTakeover, {self},
};
use driftless_core::model::{
    Checkpoint, CheckpointMarker, LaneClaim, LaneRecord, PartitionId, PipelineId, PipelineRecord,
    Position,
};
use rusqlite::{Connection, OptionalExtension, Params, params};

use crate::errors::translate_error;

/// Reads the record of a pipeline, if there is one.
pub(crate) fn inspect(
    connection: &Connection,
    pipeline: &PipelineId,
) -> Result<Option<PipelineRecord>> {
    let attempt = format!("read the record of pipeline {pipeline}");
    let sql = "select manifest from driftless_pipeline where name = ?1";
    let manifest = connection
        .query_row(sql, [pipeline.as_str()], |row| row.get::<_, String>(0))
        .optional();
    let Some(manifest) = manifest.map_err(|error| translate_error(&attempt, error))? else {
        return Ok(None);
    };
    let mut record = PipelineRecord::from_manifest(manifest.as_bytes())
        .map_err(|error| error.during(&attempt))?;
    for (number, known) in (0..).zip(&mut record.lanes) {
        if let Some(found) = lane(connection, pipeline, number)? {
            *known = LaneRecord {
                checkpoint: checkpoint(connection, pipeline, number)?,
                ..found
            };
        }
    }
    Ok(Some(record))
}

/// Claims one lane: fails if the claim is not allowed, else raises the lane's epoch and returns its record.
pub(crate) fn claim(connection: &Connection, claim: &LaneClaim) -> Result<LaneRecord> {
    let attempt = claim.to_string();
    let pipeline = claim.pipeline.as_str();
    let LaneTakeover {
        record,
        lane,
        resets,
        ..
    } = admit(connection, claim, &attempt)?;
    // An operator may have deleted a damaged manifest, and left its lanes.
    if resets || inspect(connection, &claim.pipeline)?.is_none() {
        crate::create_tables::delete_lanes(connection, pipeline)
            .map_err(|error| translate_error(&attempt, error))?;
    }
    execute(
        connection,
        &attempt,
        "replace into driftless_pipeline values (?1, ?2)",
        (pipeline, record.manifest()),
    )?;
    let sql = "insert into driftless_lane values (?1, ?2, ?3, 0) on conflict do update set epoch = excluded.epoch";
    execute(
        connection,
        &attempt,
        sql,
        (pipeline, claim.lane, lane.epoch.cast_signed()),
    )?;
    for (partition, position) in lane.checkpoint.iter() {
        move_to(connection, &claim.pipeline, claim.lane, partition, position)?;
    }
    Ok(lane)
}

/// Adds the mark [`CheckpointMarker::Replaced`] to every lane of every pipeline. The mark says that the destination has
/// lost its items, but still has the checkpoints.
pub(crate) fn mark_replaced(connection: &Connection) -> Result<()> {
    let text = "insert into driftless_checkpoint (pipeline, lane, partition, position) \
        select pipeline, lane, ?1, ?2 from driftless_lane where true on conflict do nothing";
    let entry = (
        CheckpointMarker::Replaced.to_string(),
        Position::End.to_string(),
    );
    execute(connection, "record that all items are gone", text, entry).map(drop)
}

/// Checks whether a claim is allowed, and returns what it changes. Fails if the pipeline began
/// with other backends, layouts or prefixes. Also fails if another pipeline writes to this destination; see
/// [`lane_ownership::refuse_neighbours`].
///
/// # Errors
/// Config.
pub(crate) fn admit(
    connection: &Connection,
    claim: &LaneClaim,
    attempt: &str,
) -> Result<LaneTakeover> {
    let text = "select name from driftless_pipeline where name <> ?1";
    let others = connection.prepare(text).and_then(|mut query| {
        query
            .query_map([claim.pipeline.as_str()], |row| row.get(0))?
            .collect()
    });
    let others: Vec<String> = others.map_err(|error| translate_error(attempt, error))?;
    lane_ownership::refuse_neighbours(claim, "the destination", others)?;
    LaneTakeover::of(
        claim,
        "",
        inspect(connection, &claim.pipeline)?.as_ref(),
        false,
    )
}

/// Raises the lane's commit number from `number - 1` to `number`, if the lane still has the epoch `epoch`. Returns
/// `Landed` if the commit was already applied: the caller must then write nothing. `highest_sent` is the highest commit
/// number that the engine has sent to the writer.
pub(crate) fn raise_number(
    connection: &Connection,
    pipeline: &PipelineId,
    lane: u16,
    epoch: u64,
    number: u64,
    highest_sent: u64,
) -> Result<CommitSequenceState> {
    let attempt = format!("apply commit {number} on lane {lane} of pipeline {pipeline}");
    let bug = |what: &str| Error::bug(format!("cannot {attempt}: {what}"));
    let before = number
        .checked_sub(1)
        .ok_or_else(|| bug("commit numbers must start at 1"))?;
    let sql = "update driftless_lane set number = ?4 where pipeline = ?1 and lane = ?2 and epoch = ?3 and number = ?5";
    let values = (
        pipeline.as_str(),
        lane,
        epoch.cast_signed(),
        number.cast_signed(),
        before.cast_signed(),
    );
    match execute(connection, &attempt, sql, values) {
        Ok(1) => return Ok(CommitSequenceState::Next),
        Err(error) if !is_dropped(connection) => return Err(error),
        _ => {}
    }
    match self::lane(connection, pipeline, lane)? {
        Some(found) if found.epoch == epoch => {
            match CommitSequenceState::of(found.number, number, highest_sent)
                .map_err(|error| error.during(&attempt))?
            {
                CommitSequenceState::Landed => Ok(CommitSequenceState::Landed),
                CommitSequenceState::Next => Err(bug("the lane's record was not updated")),
            }
        }
        _ => Err(superseded(&attempt)),
    }
}

/// Fails if the lane no longer has the epoch `epoch`, because another process has claimed it.
pub(crate) fn still_ours(
    connection: &Connection,
    pipeline: &PipelineId,
    lane: u16,
    epoch: u64,
) -> Result<()> {
    match self::lane(connection, pipeline, lane)? {
        Some(found) if found.epoch == epoch => Ok(()),
        _ => Err(superseded(&format!(
            "write to lane {lane} of pipeline {pipeline}"
        ))),
    }
}

/// Whether our tables are gone. They go with the last pipeline, as after `promote`, and its old writer is fenced then.
fn is_dropped(connection: &Connection) -> bool {
    matches!(crate::create_tables::has_ours(connection), Ok(false))
}

fn superseded(attempt: &str) -> Error {
    Error::fenced(format!(
        "cannot {attempt}: another process has claimed the lane"
    ))
}

/// Sets the position of one partition in the lane's checkpoint.
pub(crate) fn move_to(
    connection: &Connection,
    pipeline: &PipelineId,
    lane: u16,
    partition: &PartitionId,
    position: &Position,
) -> Result<()> {
    let sql = "insert into driftless_checkpoint (pipeline, lane, partition, position) values (?1, ?2, ?3, ?4) \
               on conflict do update set position = excluded.position";
    let values = (
        pipeline.as_str(),
        lane,
        partition.as_str(),
        position.to_string(),
    );
    execute(connection, "write a checkpoint", sql, values).map(drop)
}

/// Removes one partition from the lane's checkpoint.
pub(crate) fn forget(
    connection: &Connection,
    pipeline: &PipelineId,
    lane: u16,
    partition: &PartitionId,
) -> Result<()> {
    let sql =
        "delete from driftless_checkpoint where pipeline = ?1 and lane = ?2 and partition = ?3";
    execute(
        connection,
        "forget a partition",
        sql,
        params![pipeline.as_str(), lane, partition.as_str()],
    )
    .map(drop)
}

/// Runs a statement, and returns how many rows it has changed.
pub(crate) fn execute(
    connection: &Connection,
    attempt: &str,
    sql: &str,
    values: impl Params,
) -> Result<usize> {
    let changed = connection
        .prepare_cached(sql)
        .and_then(|mut statement| statement.execute(values));
    changed.map_err(|error| translate_error(attempt, error))
}

/// Reads the epoch and the commit number of a lane, without its checkpoint.
fn lane(connection: &Connection, pipeline: &PipelineId, lane: u16) -> Result<Option<LaneRecord>> {
    if is_dropped(connection) {
        return Ok(None);
    }
    let failed = |error| {
        translate_error(
            &format!("read the record of lane {lane} of pipeline {pipeline}"),
            error,
        )
    };
    let sql = "select epoch, number from driftless_lane where pipeline = ?1 and lane = ?2";
    let found = connection.prepare_cached(sql).map_err(failed)?.query_row(
        (pipeline.as_str(), lane),
        |row| {
            let unsigned = |column| row.get::<usize, i64>(column).map(i64::cast_unsigned);
            Ok(LaneRecord {
                epoch: unsigned(0)?,
                number: unsigned(1)?,
                ..LaneRecord::default()
            })
        },
    );
    found.optional().map_err(failed)
}

fn checkpoint(connection: &Connection, pipeline: &PipelineId, lane: u16) -> Result<Checkpoint> {
    let attempt = format!("read the checkpoint of lane {lane} of pipeline {pipeline}");
    let failed = |error| translate_error(&attempt, error);
    let mut statement = connection
        .prepare_cached("select partition, position from driftless_checkpoint where pipeline = ?1 and lane = ?2")
        .map_err(failed)?;
    let mut rows = statement
        .query(params![pipeline.as_str(), lane])
        .map_err(failed)?;
    let mut all = Vec::new();
    while let Some(row) = rows.next().map_err(failed)? {
        let partition: String = row.get(0).map_err(failed)?;
        let position: String = row.get(1).map_err(failed)?;
        all.push((
            PartitionId::new(partition),
            position
                .parse::<Position>()
                .map_err(|error| error.during(&attempt))?,
        ));
    }
    Ok(all.into_iter().collect())
}
