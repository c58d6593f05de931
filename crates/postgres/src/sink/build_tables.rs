//! Creates the tables that the destination lacks, and builds their keys and indexes after the first copy.
//!
//! Invariants:
//! - driftless never alters a table that it did not create, except to add new columns of the source's table.
//! - driftless creates tables only if all existing tables match the source's. Otherwise one error names all tables that
//!   differ.
//! - `driftless.made_table` records each table that driftless created, and whether the table still lacks its keys. So
//!   the next run finishes what an interrupted run began.

use std::sync::Arc;

use driftless_core::endpoint::SchemaSyncScope;
use driftless_core::error::{Error, Result};
use driftless_core::model::{CheckFinding, DataLayout, SourceTable};
use tokio_postgres::error::SqlState;

use super::table_compatibility::{DestinationTableDifferences, UpcomingRowOrigin};
use super::teleport_tables;
use crate::audit_codec;
use crate::destination::create_table::{self, dry_run};
use crate::destination::destination_session::DestinationSession;
use crate::destination::destination_table::DestinationTable;
use crate::destination::lock_waits;
use crate::errors::{join_findings, translate};
use crate::raw::add_columns::unfilled;
use crate::raw::index_names;
use crate::raw::schema::{RegroupedTables, SchemaCopyStage};
use crate::raw::schema_follower::SchemaCopyingDestination;
use crate::session::TypedQueries as _;
use crate::table_definition::TableDefinition;

/// Returns the tables that were dropped, or that have a column without its values: see
/// [`driftless_core::sink::Sink::lost`].
///
/// # Errors
/// Connection errors.
pub(crate) async fn lost(
    follower: &SchemaCopyingDestination,
    tables: &[Arc<SourceTable>],
) -> Result<Vec<String>> {
    let destination = &*follower.destination;
    let mut lost = Vec::new();
    // In the Teleport layout, the claim reports a lost table.
    if destination.layout == DataLayout::Cluster || tables.is_empty() {
        return Ok(lost);
    }
    let session = DestinationSession::for_schema(destination).await?;
    let shapes = TableDefinition::of_all(tables)?;
    destination.load_fits(&session.client).await?;
    // A writer may add a column meanwhile, which must not look like one that was dropped.
    let fitted = Vec::from_iter(
        shapes
            .iter()
            .map(|shape| destination.fitted(&shape.full_name())),
    );
    let targets = DestinationTable::find_all(&session, &shapes).await;
    for ((shape, before), target) in shapes.iter().zip(fitted).zip(targets) {
        let target = target.map_err(|error| error.in_tables([shape.full_name()]))?;
        let is_unfilled = |target: &DestinationTable| {
            before.is_some_and(|before| !unfilled(target, shape, &before).is_empty())
        };
        if target.as_ref().is_none_or(is_unfilled) {
            lost.push(shape.full_name());
        }
    }
    let regrouped = regrouped(&session, follower, &shapes).await?;
    lost.extend(regrouped.roots.into_iter().chain(regrouped.detached));
    Ok(lost)
}

async fn regrouped(
    session: &DestinationSession,
    follower: &SchemaCopyingDestination,
    shapes: &[Arc<TableDefinition>],
) -> Result<RegroupedTables> {
    let has_partitions = shapes.iter().any(|shape| shape.partition_key.is_some());
    match follower.schema() {
        Some(schema) if has_partitions => Box::pin(schema.regrouped(session, shapes)).await,
        _ => Ok(RegroupedTables::default()),
    }
}

/// Creates the tables that must exist before the first change: see [`driftless_core::sink::Sink::prepare`].
pub(super) async fn prepare(
    follower: &SchemaCopyingDestination,
    tables: &[Arc<SourceTable>],
    next: UpcomingRowOrigin,
) -> Result<()> {
    let destination = &*follower.destination;
    // In the Teleport layout, the claim has created the tables.
    if destination.layout == DataLayout::Cluster {
        return Ok(());
    }
    let session = DestinationSession::for_schema(destination).await?;
    // Each partition of a topic is a pipeline of its own, a *sibling*.
    if destination.has_siblings {
        lock_waits::lock_tables(&session).await?;
    }
    // Siblings end their first copies at different times. So create keys and indexes now, not after the first copy.
    // A log file may repeat an event, which only the key finds.
    let next =
        if next == UpcomingRowOrigin::Load && (destination.has_siblings || destination.is_audit) {
            UpcomingRowOrigin::Stream
        } else {
            next
        };
    let load = next == UpcomingRowOrigin::Load;
    let shapes = TableDefinition::of_all(tables)?;
    if let Some(schema) = follower
        .schema()
        .filter(|_| next == UpcomingRowOrigin::Resync)
    {
        Box::pin(schema.rename_tables(&session, &shapes)).await?;
    }
    let mut survey = survey(&session, follower, &shapes, next, false).await?;
    // With `load`, keys and indexes are built only after the first copy. So find out now whether the server would
    // refuse them. Without `load`, `create_tables` builds them at once.
    if load && follower.schema().is_none() {
        survey
            .findings
            .extend(dry_run(&session, &survey.missing).await?);
    }
    if !survey.findings.is_empty() {
        let what = format!(
            "cannot prepare the destination: {}",
            join_findings(&survey.findings)
        );
        return Err(Error::config(what).in_tables(survey.unfit));
    }
    let is_any_missing = !survey.missing.is_empty();
    for shape in &survey.missing {
        destination.record_fit(shape);
        if !shape.invalid.is_empty() {
            tracing::warn!(
                table = %shape.full_name(),
                indexes = shape.invalid.join(", "),
                "left out indexes that are invalid at the source, because their build failed: drop or `reindex` them there"
            );
        }
    }
    destination.save_fits(&session.client, &shapes).await?;
    if let Some(schema) = follower.schema() {
        if is_any_missing
            || next == UpcomingRowOrigin::Resync
            || shapes.iter().any(|shape| shape.partition_key.is_some())
        {
            lock_waits::lock_tables(&session).await?;
            Box::pin(schema.create_tables(&session, &shapes, true)).await?;
            destination.tables_changed();
        }
        if is_any_missing {
            // The stream sends each value once, and may have done so before its sequence existed here.
            Box::pin(schema.align_sequences(&session, &shapes, SchemaSyncScope::Replica, false))
                .await?;
        }
        return if load || (!is_any_missing && next == UpcomingRowOrigin::Stream) {
            Ok(())
        } else {
            settle(follower, tables).await
        };
    }
    create_tables(&session, &survey.missing, load).await?;
    if is_any_missing {
        destination.tables_changed();
    }
    // A PostgreSQL source needs no such step: its table `audit_version` is copied like any other.
    if destination.is_audit && matches!(tables, [table] if table.name == audit_codec::EVENTS) {
        create_audit_version(&session).await?;
    }
    Ok(())
}

/// Compares the destination's tables with `shapes`. A detached partition counts as missing, because it is created again.
async fn survey<'a>(
    session: &'a DestinationSession,
    follower: &'a SchemaCopyingDestination,
    shapes: &[Arc<TableDefinition>],
    next: UpcomingRowOrigin,
    is_dry: bool,
) -> Result<DestinationTableDifferences<'a>> {
    let detached = regrouped(session, follower, shapes).await?.detached;
    let (detached, others): (Vec<_>, Vec<_>) = shapes
        .iter()
        .cloned()
        .partition(|shape| detached.contains(&shape.full_name()));
    let mut survey =
        DestinationTableDifferences::of(session, follower, &others, next, is_dry).await?;
    survey.missing.extend(detached);
    Ok(survey)
}

/// Creates the table `audit_version`, unless Teleport has done so. That table tells Teleport that the table of audit
/// events exists.
async fn create_audit_version(session: &DestinationSession) -> Result<()> {
    let found = DestinationTable::find(session, "public", "audit_version").await?;
    if found.is_some_and(|found| !found.was_empty) {
        return Ok(());
    }
    let done = session
        .client
        .batch_execute(&teleport_tables::version_table(audit_codec::VERSIONS, 1))
        .await;
    done.map_err(|error| {
        translate(
            &error,
            format!("create table {} in the destination", audit_codec::VERSIONS),
        )
    })
}

/// Finds everything that [`prepare`] would refuse, and differences that only deserve a warning. Changes nothing.
///
/// # Errors
/// Connection errors.
pub(crate) async fn refusals(
    session: &DestinationSession,
    follower: &SchemaCopyingDestination,
    tables: &[Arc<SourceTable>],
    load: bool,
) -> Result<Vec<CheckFinding>> {
    let shapes = TableDefinition::of_all(tables)?;
    let mut survey = survey(
        session,
        follower,
        &shapes,
        UpcomingRowOrigin::of(load),
        true,
    )
    .await?;
    survey.findings.extend(
        match follower.schema().filter(|_| !survey.missing.is_empty()) {
            Some(schema) => Box::pin(schema.preflight(session, &shapes)).await?,
            None => dry_run(session, &survey.missing).await?,
        },
    );
    Ok(survey.findings)
}

/// Creates tables from their scripts. With `load`, their keys and indexes are left for [`settle`].
async fn create_tables(
    session: &DestinationSession,
    shapes: &[Arc<TableDefinition>],
    load: bool,
) -> Result<()> {
    const RECORD: &str = "insert into driftless.made_table select unnest($1), $2 \
        on conflict (name) do update set settled = excluded.settled";
    let scripts = shapes
        .iter()
        .map(|shape| create_table::table(shape, !load))
        .collect::<Result<Vec<_>>>()?;
    let names: Vec<_> = shapes.iter().map(|shape| shape.full_name()).collect();
    for (index, (name, script)) in names.iter().zip(scripts).enumerate() {
        let broken = |error| translate(&error, format!("create table {name:?} in the destination"));
        session
            .client
            .batch_execute(&format!("begin; {script}"))
            .await
            .map_err(broken)?;
        if index == 0 {
            // A script also creates the tables from which its own inherits.
            session
                .client
                .rows(RECORD, &[&names, &false])
                .await
                .map_err(broken)?;
        }
        session
            .client
            .rows(RECORD, &[&vec![name.as_str()], &!load])
            .await
            .map_err(broken)?;
        session
            .client
            .batch_execute("commit")
            .await
            .map_err(broken)?;
        tracing::info!(table = name, "created the table in the destination");
    }
    Ok(())
}

/// Builds the keys and indexes that [`prepare`] left for later: see [`driftless_core::sink::Sink::settle`].
pub(crate) async fn settle(
    follower: &SchemaCopyingDestination,
    tables: &[Arc<SourceTable>],
) -> Result<()> {
    let destination = &*follower.destination;
    if destination.layout == DataLayout::Cluster {
        return Ok(());
    }
    let session = DestinationSession::for_schema(destination).await?;
    let waiting = session
        .client
        .values(
            "select name from driftless.made_table where not settled",
            &[],
        )
        .await;
    let waiting: Vec<String> = waiting.map_err(|error| {
        translate(
            &error,
            "look up which tables of the destination still need their keys",
        )
    })?;
    let shapes = TableDefinition::of_all(tables)?;
    // The dump from which it was created was of another moment than its rows.
    if let Some(name) = regrouped(&session, follower, &shapes)
        .await?
        .detached
        .first()
    {
        return Err(Error::transient(format!(
            "cannot finish table {name:?}: it is a partition in the destination, and no longer at the source"
        )));
    }
    if let Some(schema) = follower.schema().filter(|_| {
        shapes
            .iter()
            .any(|shape| waiting.contains(&shape.full_name()))
    }) {
        Box::pin(schema.restore(&session, &shapes, SchemaCopyStage::Keys)).await?;
    }
    // After a restore, these statements find out what is still missing, and why.
    for shape in shapes {
        if !waiting.contains(&shape.full_name()) {
            continue;
        }
        let shape = index_names::free(&session, shape).await?;
        let broken = |error| {
            translate(
                &error,
                format!("build keys and indexes of table {:?}", shape.full_name()),
            )
            .in_tables([shape.full_name()])
        };
        let mut refused = Vec::new();
        let table_sql = shape.table_name().to_string();
        for statement in create_table::keys(&shape)
            .into_iter()
            .chain([format!("analyze {table_sql}")])
        {
            if let Err(error) =
                lock_waits::run_exclusive(&session, destination, &table_sql, &statement).await
            {
                refused.push(refused_by_rows(&shape, &error).ok_or_else(|| broken(error))?);
            }
        }
        destination.tables_changed();
        if refused.is_empty() {
            let text = "update driftless.made_table set settled = true where name = $1";
            session
                .client
                .rows(text, &[&shape.full_name()])
                .await
                .map_err(broken)?;
        } else {
            tracing::warn!(
                table = %shape.full_name(),
                lacks = refused.join(", "),
                "could not build unique indexes, because rows of the destination conflict; driftless tries again when \
                 the replica is consistent, and at each start. If the source has the same rows, its own index is \
                 damaged: `reindex` it there"
            );
        }
    }
    Ok(())
}

/// If `error` says that two rows violate a constraint or index, returns the name of that constraint or index. Returns
/// `None` for any other error, and if the rows violate the table's key: the pipeline cannot continue without the key.
///
/// driftless removes neither row, because the conflict may be temporary. An interrupted copy reads its rows at
/// different times. If a unique value moves from row A to row B in between, the copy may have the value in both rows.
/// The conflict ends when the pipeline brings the change of row A.
fn refused_by_rows(shape: &TableDefinition, error: &tokio_postgres::Error) -> Option<String> {
    let excluded = [SqlState::UNIQUE_VIOLATION, SqlState::EXCLUSION_VIOLATION];
    let db = error
        .as_db_error()
        .filter(|db| excluded.contains(db.code()))?;
    db.constraint()
        .filter(|name| *name != shape.key_index)
        .map(str::to_owned)
}
