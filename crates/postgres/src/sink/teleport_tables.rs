//! Creates the tables of Teleport's own schema, version 2, as Teleport's first start would.
//!
//! Invariant: an existing `kv` is checked and never altered.

use driftless_core::error::{Error, Result};
use driftless_core::model::{CheckpointMarker, Position};

use crate::checkpoint_records::LOCK_TABLES;
use crate::destination::create_table;
use crate::destination::destination_session::DestinationSession;
use crate::destination::destination_table::DestinationTable;
use crate::errors::translate;
use crate::session::TypedQueries as _;
use crate::sql_name::{literal, qualified};
use crate::table_definition::{CreateTableScript, TableDefinition};
use crate::{audit_codec, kv_row};

/// The version of Teleport's schema that driftless knows.
const VERSION: i32 = 2;

/// Records in the checkpoint of every lane that writes to table `$1` that the table was replaced.
const REPLACED: &str = "insert into driftless.position (pipeline, lane, partition, position) \
    select l.pipeline, l.lane, $2, $3 from driftless.lane l join driftless.pipeline s on s.name = l.pipeline \
    where s.manifest->>'target' = $1 \
    on conflict do nothing";

/// The columns of a table in which Teleport records the version of a schema.
const VERSIONS: &str =
    "version integer primary key check (version > 0), created timestamptz not null default now()";
const EVENTS: &str = "event_time timestamptz not null, event_id uuid not null, event_type text not null, \
    session_id uuid not null, event_data json not null, creation_time timestamptz not null default now()";

fn with_script(shape: TableDefinition, columns: &str) -> TableDefinition {
    let name = shape.table_name().to_string();
    let table = vec![format!("create table {name} ({columns})"), handover(&name)];
    TableDefinition {
        script: CreateTableScript {
            needs: Vec::new(),
            table,
        },
        ..shape
    }
}

/// Returns the SQL that gives a `table` of this role to the owner of its database, if this role keeps its rights by that.
/// That owner is Teleport's role, as a rule, which could neither use nor migrate the table of one of its members.
fn handover(table: &str) -> String {
    let table = literal(table);
    let block = format!(
        "declare heir pg_catalog.regrole := (select d.datdba from pg_catalog.pg_database d, pg_catalog.pg_class c \
           where d.datname = pg_catalog.current_database() and c.oid = {table}::pg_catalog.regclass \
           and pg_catalog.pg_get_userbyid(c.relowner) = current_user and c.relowner <> d.datdba \
           and pg_catalog.pg_has_role(d.datdba, 'usage')); \
         begin if heir is not null then execute pg_catalog.format('alter table %s owner to %s', {table}, heir); end if; \
         exception when insufficient_privilege then null; end"
    );
    format!("do {}", literal(&block))
}

/// Returns the definition from which `kv` is created.
pub(super) fn kv(schema: &str) -> TableDefinition {
    with_script(
        kv_row::shape(schema),
        "key bytea not null, value bytea not null, expires timestamptz, revision uuid not null",
    )
}

/// Returns the definition from which one of the two tables of an audit database is created.
pub(super) fn audit_table(shape: &TableDefinition) -> TableDefinition {
    with_script(
        shape.clone(),
        if shape.full_name() == audit_codec::EVENTS {
            EVENTS
        } else {
            VERSIONS
        },
    )
}

/// Returns the SQL that creates `table`, and records the `version` of a schema there. Teleport does not start if it finds
/// its tables without this one.
pub(super) fn version_table(table: &str, version: i32) -> String {
    format!(
        "create table if not exists {table} ({VERSIONS}); \
         insert into {table} (version) select {version} where not exists (select from {table} where version >= {version}); {}",
        handover(table)
    )
}

/// Creates Teleport's tables, unless they exist. If `kv` is missing, the items that lanes have written earlier are
/// gone. The same transaction then records this loss for each existing lane.
///
/// # Errors
/// Config if an existing object has the name of one of these tables but is something else, or if Teleport's schema is
/// newer than driftless knows.
pub(crate) async fn create_tables(session: &DestinationSession) -> Result<()> {
    let schema = &session.schema;
    if is_complete(session).await? {
        return Ok(());
    }
    let broken = |error| translate(&error, "create Teleport's tables in the destination");
    let client = &session.client;
    client
        .run_all(&[("begin", &[]), (LOCK_TABLES, &[])])
        .await
        .map_err(broken)?;
    if DestinationTable::find(session, schema, "kv")
        .await?
        .is_none()
    {
        client
            .batch_execute(&create_table::table(&kv(schema), true)?)
            .await
            .map_err(broken)?;
        let entry = CheckpointMarker::Replaced.id();
        let end = Position::End.to_string();
        client
            .rows(REPLACED, &[&qualified(schema, "kv"), &entry.as_str(), &end])
            .await
            .map_err(broken)?;
    }
    client
        .batch_execute(&format!(
            "{}; commit",
            version_table(&qualified(schema, "backend_version"), VERSION)
        ))
        .await
        .map_err(broken)
}

/// Returns whether all of Teleport's tables exist. Changes nothing.
///
/// # Errors
/// As [`create_tables`].
pub(crate) async fn is_complete(session: &DestinationSession) -> Result<bool> {
    let schema = &session.schema;
    if schema.is_empty() {
        return Err(Error::config(
            "cannot open the destination: no schema in its search_path exists; create one, or change search_path",
        ));
    }
    let (kv, versions) = tokio::join!(
        DestinationTable::find(session, schema, "kv"),
        DestinationTable::find(session, schema, "backend_version")
    );
    let Some(kv) = kv? else { return Ok(false) };
    let mut misfits = kv.misfits(&kv_row::shape(schema), &[]);
    if !kv.has_key(&["key"]) {
        misfits.push("has no unique index on key".into());
    }
    if !misfits.is_empty() {
        return Err(Error::config(format!(
            "cannot open the destination: its table {:?} is not Teleport's: it {}; use another database or schema",
            kv.name,
            misfits.join(", ")
        )));
    }
    let broken = |error| {
        translate(
            &error,
            "read the version of Teleport's tables in the destination",
        )
    };
    if versions?.is_none() {
        return Ok(false);
    }
    let text = format!(
        "select max(version) from {}",
        qualified(schema, "backend_version")
    );
    let version: Option<i32> = session.client.value(&text, &[]).await.map_err(broken)?;
    match version {
        Some(version) if version > VERSION => Err(Error::config(format!(
            "cannot open the destination: Teleport's tables there have version {version}, but this driftless knows \
             only version {VERSION}; use a newer release"
        ))),
        // Teleport's first start upgrades an older version by itself.
        version => Ok(version.is_some()),
    }
}
