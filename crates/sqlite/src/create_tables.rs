//! Creates the tables of Teleport's `lite` backend, and ours beside them.
//!
//! A destination gets exactly Teleport's tables, columns, defaults and indexes. So a standby Teleport that starts on
//! the copy finds what it would have created itself. If a table of an older Teleport has no revision column, driftless
//! adds it, as Teleport does at its start. The names of our own tables begin with `driftless_`; Teleport never reads
//! them.

use rusqlite::Connection;

const TELEPORT: &str = r#"
create table if not exists kv (
  key TEXT NOT NULL PRIMARY KEY,
  modified INTEGER NOT NULL,
  expires DATETIME,
  value BLOB,
  revision TEXT NOT NULL DEFAULT ""
);
create index if not exists kv_expires on kv (expires);
create table if not exists events (
  id INTEGER PRIMARY KEY,
  type TEXT NOT NULL,
  created INTEGER NOT NULL,
  kv_key TEXT NOT NULL,
  kv_modified INTEGER NOT NULL,
  kv_expires DATETIME,
  kv_value BLOB,
  kv_revision TEXT NOT NULL DEFAULT ""
);
create index if not exists events_created on events (created);
"#;

/// Our own tables, with one row per pipeline, per lane, and per lane and partition.
pub(crate) const OURS: &str = "
create table if not exists driftless_pipeline (name text primary key, manifest text not null) without rowid;
create table if not exists driftless_lane (
    pipeline text not null,
    lane integer not null,
    epoch integer not null,
    number integer not null,
  primary key (pipeline, lane)
) without rowid;
create table if not exists driftless_checkpoint (
  pipeline text not null,
  lane integer not null,
  partition text not null,
  position text not null,
  primary key (pipeline, lane, partition)
) without rowid;
";

/// The table of the control record, with one row for each recent write.
pub(crate) const CONTROL: &str = "create table if not exists driftless_control (counter integer primary key, record text not null)";

/// Creates all missing tables, columns and indexes. Returns true if table `kv` was missing. Runs inside the caller's
/// transaction.
pub(crate) fn create(connection: &Connection) -> rusqlite::Result<bool> {
    let missing = !has_table(connection, "kv")?;
    connection.execute_batch(TELEPORT)?;
    for (table, column) in [("kv", "revision"), ("events", "kv_revision")] {
        let there: bool = connection.query_row(
            "select exists (select 1 from pragma_table_info(?1) where name = ?2)",
            [table, column],
            |row| row.get(0),
        )?;
        if !there {
            connection.execute_batch(&format!(
                r#"alter table {table} add column {column} TEXT NOT NULL DEFAULT """#
            ))?;
        }
    }
    connection.execute_batch(OURS)?;
    Ok(missing)
}

/// Removes our records of a pipeline, and our tables if no other pipeline has a record. Runs inside the caller's
/// transaction.
pub(crate) fn forget(connection: &Connection, pipeline: &str) -> rusqlite::Result<()> {
    delete_lanes(connection, pipeline)?;
    connection.execute("delete from driftless_pipeline where name = ?1", [pipeline])?;
    if connection.query_row(
        "select exists (select 1 from driftless_pipeline)",
        [],
        |row| row.get(0),
    )? {
        return Ok(());
    }
    connection.execute_batch(
        "drop table driftless_checkpoint; drop table driftless_lane; drop table driftless_pipeline",
    )
}

/// Deletes the records of all lanes of a pipeline.
pub(crate) fn delete_lanes(connection: &Connection, pipeline: &str) -> rusqlite::Result<()> {
    connection.execute(
        "delete from driftless_checkpoint where pipeline = ?1",
        [pipeline],
    )?;
    connection
        .execute("delete from driftless_lane where pipeline = ?1", [pipeline])
        .map(drop)
}

pub(crate) fn has_ours(connection: &Connection) -> rusqlite::Result<bool> {
    has_table(connection, "driftless_pipeline")
}

pub(crate) fn has_table(connection: &Connection, name: &str) -> rusqlite::Result<bool> {
    let sql = "select exists (select 1 from sqlite_schema where type = 'table' and name = ?1)";
    connection
        .prepare_cached(sql)?
        .query_row([name], |row| row.get(0))
}
