//! Creates and reads driftless' own records, in schema `driftless`.
//!
//! | table | one row per | holds |
//! |---|---|---|
//! | `control` | database | the control record |
//! | `pipeline` | pipeline | the manifest |
//! | `lane` | lane | epoch, number of the last commit, the server process that may have a commit in flight |
//! | `position` | lane and partition | the position that the lane has reached, as text |
//! | `made_table` | table that driftless created | whether its keys and indexes are built |
//! | `fitted` | raw table | the last definition from the source whose columns have their values in all rows |
//! | `beat` | lane and epoch | keepalives of the owner while no commit lands, see `sink::keepalive` |

mod format_1;

use driftless_core::error::Result;
use driftless_core::model::earlier_formats::{PROMOTION_MARK, control_text_of_mark};
use driftless_core::model::{LaneRecord, PartitionId, PipelineId, PipelineRecord};
use tokio_postgres::Client;

use self::format_1::Format1Reading;
use crate::destination::destination_session::{get, unsigned};
use crate::errors::translate;
use crate::session::{QueryParameters, TypedQueries as _};

/// Takes the lock for creating or dropping Teleport's tables and driftless' own.
pub(crate) const LOCK_TABLES: &str =
    "select pg_advisory_xact_lock(hashtext('driftless'), hashtext(''))";

/// Creates the schema `driftless` and its tables, unless they exist. Avoids `create schema if not exists`, which fails
/// for a role that may not create schemas, even if the schema exists. Every commit updates rows of `lane` and
/// `position`, so these tables have a low `fillfactor`.
pub const CREATE: &str = "\
    do $make$ begin if to_regnamespace('driftless') is null then create schema driftless; end if; end $make$; \
    create table if not exists driftless.control (id int primary key, record text not null); \
    create table if not exists driftless.pipeline (name text primary key, manifest json not null); \
    create table if not exists driftless.lane (pipeline text not null, lane int not null, epoch bigint not null, \
        number bigint not null default 0, backend_pid int, \
        refreshed timestamptz not null default now(), primary key (pipeline, lane)) with (fillfactor = 20); \
    create table if not exists driftless.position (pipeline text not null, lane int not null, partition text not null, \
        position text not null, primary key (pipeline, lane, partition)) with (fillfactor = 50); \
    create table if not exists driftless.made_table (name text primary key, settled boolean not null); \
    create table if not exists driftless.fitted (name text primary key, shape bytea not null); \
    create table if not exists driftless.beat (pipeline text not null, lane int not null, epoch bigint not null, \
        beat bigint not null default 0, primary key (pipeline, lane, epoch)) with (fillfactor = 20)";

const PRESENT: &str = "\
    select to_regclass('driftless.pipeline') is not null and to_regclass('driftless.lane') is not null \
    and to_regclass('driftless.position') is not null and to_regclass('driftless.made_table') is not null, \
    to_regclass('driftless.beat') is not null and to_regclass('driftless.fitted') is not null";

/// Begins a transaction that reads the records. LIMIT: the transaction fails if another session, such as a `vacuum
/// full`, keeps our tables locked for longer than this `lock_timeout`.
const BEGIN_READ: &str =
    "begin isolation level repeatable read read only; set local lock_timeout = '5s'";

/// The statements that read a pipeline's record. Their parameter is its name.
struct RecordQueries {
    manifest: &'static str,
    lanes: &'static str,
    positions: &'static str,
}

const QUERIES: RecordQueries = RecordQueries {
    manifest: "select manifest::text from driftless.pipeline where name = $1",
    lanes: "select lane, epoch, number from driftless.lane where pipeline = $1",
    positions: "select lane, partition, position from driftless.position where pipeline = $1",
};

/// Which of driftless' tables exist.
struct PresentTables {
    has_records: bool,
    /// A replica is whole without the other tables, and the next claim creates them again.
    has_others: bool,
    has_format_1: bool,
}

async fn present(client: &Client) -> Result<PresentTables> {
    let text = format!("{PRESENT}, {}", format_1::IS_PRESENT);
    let row = client.row(&text, &[]).await;
    let row =
        row.map_err(|error| translate(&error, "look for driftless' records in the destination"))?;
    Ok(PresentTables {
        has_records: get(&row, 0)?,
        has_others: get(&row, 1)?,
        has_format_1: get(&row, 2)?,
    })
}

/// Returns whether all of driftless' tables exist, in today's format.
///
/// # Errors
/// Connection errors.
pub(crate) async fn is_complete(client: &Client) -> Result<bool> {
    let tables = present(client).await?;
    Ok(tables.has_records && tables.has_others && !tables.has_format_1)
}

/// Creates the missing tables, and migrates the records of an earlier format. Runs in the caller's transaction, which
/// has taken [`LOCK_TABLES`].
pub(crate) async fn create(client: &Client) -> Result<()> {
    let (created, tables) = tokio::join!(client.batch_execute(CREATE), present(client));
    created.map_err(|error| {
        translate(
            &error,
            "create the schema `driftless` and its tables in the destination",
        )
    })?;
    if tables?.has_format_1 {
        format_1::migrate(client).await?;
    }
    Ok(())
}

/// Finds a running pipeline that copies into this database from the source `$1` (a prefix of partition names). A
/// pipeline is running if a session holds the lock of one of its lanes, and that lane's record was updated in the last
/// minute. The lock alone proves nothing: the machine that opened the session may have lost its network.
const FEEDER: &str = "\
    select p.pipeline from driftless.position p join driftless.lane l using (pipeline, lane) \
    where starts_with(p.partition, $1 || '/') and l.refreshed > now() - interval '1 minute' \
    and exists (select from pg_locks k where k.locktype = 'advisory' and k.objsubid = 2 and k.granted \
        and k.database = (select oid from pg_database where datname = current_database()) \
        and k.classid = hashtext('driftless lane ' || p.pipeline)::oid and k.objid = p.lane::oid) limit 1";

/// Returns the name of a running pipeline that copies into this database from a source whose partition names begin with
/// `prefix`. Returns `None` if there is no such pipeline, or if the role may not read the records.
///
/// # Errors
/// Connection errors.
pub(crate) async fn feeder(client: &Client, prefix: &str) -> Result<Option<String>> {
    // A query that fails would put an error into the source's log.
    const MAY_READ: &str = "select count(*) = 2 from pg_class c join pg_namespace n on n.oid = relnamespace \
        where nspname = 'driftless' and relname in ('position', 'lane') \
        and has_schema_privilege(n.oid, 'usage') and has_table_privilege(c.oid, 'select')";

    let found = match client.value(MAY_READ, &[]).await {
        Ok(true) => client.first_row(FEEDER, &[&prefix]).await,
        other => other.map(|_| None),
    };
    match found {
        Ok(row) => row.map(|row| get(&row, 0)).transpose(),
        Err(error) if error.code().is_some() => Ok(None),
        Err(error) => Err(translate(
            &error,
            "look for a pipeline that writes into the source",
        )),
    }
}

/// Reads the sink's record of a pipeline, including each lane's keepalive counter. `None` if there is no record.
///
/// # Errors
/// Config for records of a format that this program does not know; Corrupt for records that contradict themselves.
pub async fn inspect(client: &Client, pipeline: &PipelineId) -> Result<Option<PipelineRecord>> {
    let broken = |error| translate(&error, format!("read the records of pipeline {pipeline}"));
    let tables = present(client).await?;
    if tables.has_format_1 {
        if let Format1Reading::Read(record) = format_1::inspect(client, pipeline).await? {
            return Ok(record);
        }
    } else if !tables.has_records {
        return Ok(None);
    }
    client.send(BEGIN_READ);
    let keepalives = async {
        let text = "select lane, epoch, beat from driftless.beat where pipeline = $1";
        if tables.has_others {
            client.rows(text, &[&pipeline.as_str()]).await
        } else {
            Ok(Vec::new())
        }
    };
    let forced = client.rows(
        "select from driftless.pipeline where manifest->>'foreign' = 'true'",
        &[],
    );
    let (record, keepalives, forced) = tokio::join!(read(client, pipeline), keepalives, forced);
    client.send("rollback");
    let Some(mut record) = record? else {
        return Ok(None);
    };
    for row in keepalives.map_err(broken)? {
        let lane: i32 = get(&row, 0)?;
        let epoch: i64 = get(&row, 1)?;
        let lane = usize::try_from(lane)
            .ok()
            .and_then(|lane| record.lanes.get_mut(lane));
        if let Some(lane) = lane.filter(|lane| i64::try_from(lane.epoch) == Ok(epoch)) {
            lane.keepalive = unsigned(get(&row, 2)?)?;
        }
    }
    // Raw pipelines have no table of their own. Another one that began with `force` may have written into theirs.
    record.foreign |= record.target.is_empty() && !forced.map_err(broken)?.is_empty();
    Ok(Some(record))
}

/// Like [`inspect`], but runs in the caller's transaction and does not read the keepalive counters. The schema
/// `driftless` and its tables must exist.
pub async fn read(client: &Client, pipeline: &PipelineId) -> Result<Option<PipelineRecord>> {
    read_with(client, pipeline, &QUERIES).await
}

async fn read_with(
    client: &Client,
    pipeline: &PipelineId,
    queries: &RecordQueries,
) -> Result<Option<PipelineRecord>> {
    let broken = |error| translate(&error, format!("read the records of pipeline {pipeline}"));
    let name: QueryParameters<'_> = &[&pipeline.as_str()];
    let (manifest, lanes, positions) = tokio::join!(
        client.first_row(queries.manifest, name),
        client.rows(queries.lanes, name),
        client.rows(queries.positions, name),
    );
    let manifest = manifest.map_err(broken)?;
    let lanes = lanes.map_err(broken)?;
    let positions = positions.map_err(broken)?;
    let Some(row) = manifest else { return Ok(None) };
    let record = PipelineRecord::from_manifest(get::<String>(&row, 0)?.as_bytes());
    let mut record =
        record.map_err(|error| error.during(format!("read the record of pipeline {pipeline}")))?;
    for row in lanes {
        let epoch = unsigned(get(&row, 1)?)?;
        let number = unsigned(get(&row, 2)?)?;
        *record.lane_mut(get::<i32>(&row, 0)?)? = LaneRecord {
            epoch,
            number,
            ..LaneRecord::default()
        };
    }
    for row in positions {
        let lane: i32 = get(&row, 0)?;
        let partition: String = get(&row, 1)?;
        let position: String = get(&row, 2)?;
        record
            .lane_mut(lane)?
            .checkpoint
            .advance(&PartitionId::new(partition), &position.parse()?);
    }
    Ok(Some(record))
}

/// Deletes the records of all lanes of a pipeline, in the caller's transaction.
pub(crate) async fn delete_lanes(
    client: &Client,
    pipeline: &str,
) -> Result<(), tokio_postgres::Error> {
    // The lanes come first: a commit locks its lane before its positions.
    let texts = ["lane", "position", "beat"]
        .map(|table| format!("delete from driftless.{table} where pipeline = $1"));
    let name: QueryParameters<'_> = &[&pipeline];
    client
        .run_all(&texts.each_ref().map(|text| (text.as_str(), name)))
        .await
}

/// Reads the control record: see [`driftless_core::control_record::ControlRecordStore::load`].
pub(crate) async fn load_control(client: &Client) -> Result<Option<String>> {
    let broken = |error| translate(&error, "read the control record");
    // A query of a missing table would put an error into the server's log every few seconds.
    let text = format!(
        "{BEGIN_READ}; do $read$ declare answer refcursor := 'control'; stored text; mark text; begin \
         if {} then select extent into mark from driftless.stream where name = '{PROMOTION_MARK}'; end if; \
         if to_regclass('driftless.control') is not null then select record into stored from driftless.control; end if; \
         open answer for select stored, mark; end $read$; fetch control; commit",
        format_1::IS_PRESENT
    );
    Ok(client
        .simple_query(&text)
        .await
        .map_err(broken)?
        .iter()
        .find_map(|message| match message {
            tokio_postgres::SimpleQueryMessage::Row(row) => {
                let mark = || row.get(1).map(control_text_of_mark);
                row.get(0).map(str::to_owned).or_else(mark)
            }
            _ => None,
        }))
}
