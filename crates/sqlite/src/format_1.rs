//! Reads the records of format 1, and migrates them. Everything here runs inside the caller's transaction.
//!
//! That format had no table of manifests: each row of `driftless_lane` repeated the fields of its stream.

use driftless_core::error::Result;
use driftless_core::model::earlier_formats::{PROMOTION_MARK, control_text_of_mark};
use driftless_core::model::{PartitionId, PipelineId, PipelineRecord};
use rusqlite::{Connection, OptionalExtension as _, Row};

use crate::checkpoint_records::{execute, move_to};
use crate::create_tables;
use crate::errors::translate_error;

const READ: &str = "read the records of format 1";
const MIGRATE: &str = "migrate the records of format 1";

fn is_present(connection: &Connection) -> rusqlite::Result<bool> {
    let sql =
        "select exists (select 1 from pragma_table_info('driftless_lane') where name = 'stream')";
    connection
        .prepare_cached(sql)?
        .query_row([], |row| row.get(0))
}

/// Returns the rows of a query about `stream`; none if the file has no records of this format.
fn select<T>(
    connection: &Connection,
    sql: &str,
    stream: &str,
    read: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
) -> Result<Vec<T>> {
    let rows = || {
        if !is_present(connection)? {
            return Ok(Vec::new());
        }
        connection
            .prepare(sql)?
            .query_map([stream], read)?
            .collect()
    };
    rows().map_err(|error| translate_error(READ, error))
}

/// Reads the record of a pipeline, if it has this format.
pub(crate) fn inspect(
    connection: &Connection,
    pipeline: &PipelineId,
) -> Result<Option<PipelineRecord>> {
    const MANIFEST: &str = "select json_object('format', format, 'owner', owner, 'layout', layout, 'extent', extent, \
        'lanes', lanes, 'foreign', json(iif(is_foreign, 'true', 'false'))) \
        from driftless_lane where stream = ?1 order by lane limit 1";
    // A lane kept its row when the number of lanes was lowered.
    const LANES: &str =
        "select lane, epoch, number from driftless_lane where stream = ?1 and lane < lanes";
    const POSITIONS: &str =
        "select lane, partition, position from driftless_checkpoint where stream = ?1";

    let name = pipeline.as_str();
    let manifests: Vec<String> = select(connection, MANIFEST, name, |row| row.get(0))?;
    let Some(manifest) = manifests.first() else {
        return Ok(None);
    };
    let mut record = PipelineRecord::from_manifest(manifest.as_bytes())?;

    let lanes: Vec<(u16, i64, i64)> = select(connection, LANES, name, |row| row.try_into())?;
    for (lane, epoch, number) in lanes {
        let lane = record.lane_mut(lane)?;
        lane.epoch = epoch.cast_unsigned();
        lane.number = number.cast_unsigned();
    }
    let positions: Vec<(u16, String, String)> =
        select(connection, POSITIONS, name, |row| row.try_into())?;
    for (lane, partition, position) in positions {
        let checkpoint = &mut record.lane_mut(lane)?.checkpoint;
        checkpoint.advance(&PartitionId::new(partition), &position.parse()?);
    }
    Ok(Some(record))
}

/// Returns the promotion mark as the text of a control record, if there is one.
pub(crate) fn control_record(connection: &Connection) -> rusqlite::Result<Option<String>> {
    if !is_present(connection)? {
        return Ok(None);
    }
    let sql = "select extent from driftless_lane where stream = ?1";
    let extent = connection.query_row(sql, [PROMOTION_MARK], |row| row.get::<_, String>(0));
    Ok(extent.optional()?.as_deref().map(control_text_of_mark))
}

/// Replaces all records of this format by today's. Call it first in each transaction that writes a record.
pub(crate) fn migrate(connection: &Connection) -> Result<()> {
    let failed = |error| translate_error(MIGRATE, error);
    if !is_present(connection).map_err(failed)? {
        return Ok(());
    }

    let sql = "select distinct stream from driftless_lane where stream <> ?1";
    let mut records = Vec::new();
    for name in select(connection, sql, PROMOTION_MARK, |row| {
        row.get::<_, String>(0)
    })? {
        let pipeline = PipelineId::new(name);
        records.extend(inspect(connection, &pipeline)?.map(|record| (pipeline, record)));
    }
    if let Some(mark) = control_record(connection).map_err(failed)? {
        connection
            .execute_batch(create_tables::CONTROL)
            .map_err(failed)?;
        let sql = "insert into driftless_control select 0, ?1 where not exists (select 1 from driftless_control)";
        execute(connection, MIGRATE, sql, [mark])?;
    }
    connection
        .execute_batch("drop table driftless_lane; drop table driftless_checkpoint")
        .map_err(failed)?;

    for (pipeline, record) in records {
        connection
            .execute_batch(create_tables::OURS)
            .map_err(failed)?;
        let name = pipeline.as_str();
        let sql = "insert into driftless_pipeline values (?1, ?2)";
        execute(connection, MIGRATE, sql, (name, record.manifest()))?;

        for (number, lane) in (0_u16..).zip(&record.lanes) {
            let sql = "insert into driftless_lane values (?1, ?2, ?3, ?4)";
            let epoch = lane.epoch.cast_signed();
            let values = (name, number, epoch, lane.number.cast_signed());
            execute(connection, MIGRATE, sql, values)?;
            for (partition, position) in lane.checkpoint.iter() {
                move_to(connection, &pipeline, number, partition, position)?;
            }
        }
    }
    Ok(())
}
