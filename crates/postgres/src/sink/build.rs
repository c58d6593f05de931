//! Creates the tables that the destination lacks, and builds their keys and indexes after the first copy.
//!
//! Invariants:
//! - driftless never alters a table that it did not create, except to add new columns of the source's table.
//! - driftless creates tables only if all existing tables match the source's. Otherwise one error names all tables that
//!   differ.
//! - `driftless.made_table` records each table that driftless created, and whether the table still lacks its keys. So
//!   the next run finishes what an interrupted run began.

use std::collections::BTreeSet;
use std::sync::Arc;

use driftless_core::error::{Error, Fault, Result};
use driftless_core::model::{Finding, Layout, Table};
use tokio_postgres::error::SqlState;

use crate::conn::{Query as _, translate};
use crate::schema::Stage;
use crate::shape::{Column, Shape};
use crate::sink::dry_run::dry_run;
use crate::sink::{indexes, names};
use crate::writer::destination::Destination;
use crate::writer::locks;
use crate::writer::session::Session;
use crate::writer::target::Target;
use crate::writer::widen::{additions, renamed, unfilled, widen};
use crate::{audit, ddl};

/// Returns the tables that were dropped, or that got a column without its values: see
/// [`driftless_core::sink::Sink::lost`].
///
/// # Errors
/// Connection errors.
pub(crate) async fn lost(destination: &Destination, tables: &[Arc<Table>]) -> Result<Vec<String>> {
    let mut lost = Vec::new();
    // In the Teleport layout, the claim reports a lost table.
    if destination.layout == Layout::Cluster || tables.is_empty() {
        return Ok(lost);
    }
    let session = Session::for_schema(destination).await?;
    for table in tables.iter().filter(|table| !table.is_pseudo()) {
        let shape = Shape::of(table)?;
        let (target, before) =
            (Target::find(&session, &shape.schema, &shape.name).await?, destination.fitted(&shape.full_name()));
        let is_unfilled = |target: &Target| before.is_some_and(|before| !unfilled(target, &shape, &before).is_empty());
        if target.as_ref().is_none_or(is_unfilled) {
            lost.push(table.name.clone());
        }
    }
    let shapes = shapes(tables)?;
    if let Some(schema) = destination.schema().filter(|_| shapes.iter().any(|shape| shape.partition_key.is_some())) {
        lost.extend(schema.regrouped(&session, &shapes).await?);
    }
    Ok(lost)
}

pub(super) fn shapes(tables: &[Arc<Table>]) -> Result<Vec<Arc<Shape>>> {
    tables.iter().filter(|table| !table.is_pseudo()).map(|table| Shape::of(table)).collect()
}

/// Waits until no other session of driftless creates tables or their parts. The lock ends with the session.
pub(super) async fn lock_tables(session: &Session) -> Result<()> {
    let locked = session.client.batch_execute("select pg_advisory_lock(hashtext('driftless'), hashtext('!tables'))");
    locked.await.map_err(|error| translate(&error, "wait for another session to create tables or indexes"))
}

/// Creates the tables that must exist before the first change: see [`driftless_core::sink::Sink::prepare`].
pub(crate) async fn prepare(destination: &Destination, tables: &[Arc<Table>], load: bool) -> Result<()> {
    // In the Teleport layout, the claim has created the tables.
    if destination.layout == Layout::Cluster {
        return Ok(());
    }
    let session = Session::for_schema(destination).await?;
    // Each partition of a topic is a pipeline of its own, a *sibling*.
    if destination.has_siblings {
        lock_tables(&session).await?;
    }
    // Siblings end their first copies at different times. So create keys and indexes now, not after the first copy.
    // A log file may repeat an event, which only the key finds.
    let load = load && !destination.has_siblings && !destination.is_audit;
    let mut survey = Survey::default();
    for table in tables.iter().filter(|table| !table.is_pseudo()) {
        survey.check_table(&session, destination, &Shape::of(table)?, load, Mode::AddColumns).await?;
    }
    // With `load`, keys and indexes are built only after the first copy. So find out now whether the server would
    // refuse them. Without `load`, `create_table` builds them at once.
    if load && destination.schema().is_none() {
        survey.findings.extend(dry_run(&session, &survey.missing).await?);
    }
    if !survey.findings.is_empty() {
        return Err(Error::config(format!("cannot prepare the destination: {}", join_findings(&survey.findings))));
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
    if let Some(schema) = destination.schema() {
        let shapes = shapes(tables)?;
        if is_any_missing || shapes.iter().any(|shape| shape.partition_key.is_some()) {
            lock_tables(&session).await?;
            Box::pin(schema.create_tables(&session, &shapes, true)).await?;
            destination.tables_changed();
        }
        return if load || !is_any_missing { Ok(()) } else { settle(destination, tables).await };
    }
    for shape in parents_first(survey.missing) {
        create_table(&session, &shape, load).await?;
    }
    if is_any_missing {
        destination.tables_changed();
    }
    // A PostgreSQL source needs no such step: its table `audit_version` is copied like any other.
    if destination.is_audit && matches!(tables, [table] if table.name == audit::EVENTS) {
        create_audit_version(&session).await?;
    }
    Ok(())
}

/// Creates the table `audit_version`, unless Teleport has done so. That table tells Teleport that the table of audit
/// events exists.
async fn create_audit_version(session: &Session) -> Result<()> {
    let found = Target::find(session, "public", "audit_version").await?;
    if found.is_some_and(|found| !found.was_empty) {
        return Ok(());
    }
    let done = session.client.batch_execute(&ddl::version_table(audit::VERSIONS, 1).join("; ")).await;
    done.map_err(|error| translate(&error, format!("create table {} in the destination", audit::VERSIONS)))
}

/// Orders tables so that each one comes after its parents: a table can inherit only from a table that exists.
fn parents_first(mut tables: Vec<Arc<Shape>>) -> Vec<Arc<Shape>> {
    // PostgreSQL quotes the name of a parent only if it must.
    let plain = |name: &str| name.replace('"', "");
    let mut ordered = Vec::with_capacity(tables.len());
    for _ in 0..tables.len() {
        let names: BTreeSet<String> = tables.iter().map(|table| plain(&table.full_name())).collect();
        let waits = |table: &Shape| table.parents.iter().any(|parent| names.contains(&plain(parent)));
        let (ready, rest): (Vec<_>, Vec<_>) = tables.into_iter().partition(|table| !waits(table));
        ordered.extend(ready);
        tables = rest;
    }
    ordered
}

/// Lists the columns that are generated columns at the source, but ordinary columns in the destination. The pipeline
/// does not carry their values.
fn not_generated(target: &Target, shape: &Shape) -> Vec<String> {
    let is_ordinary = |name: &str| target.column(name).is_some_and(|existing| !existing.generated);
    let columns = shape.generated.iter().map(|generated| &generated.column);
    let clause = |column: &Column| {
        let expression = column.default.as_deref().unwrap_or_default();
        format!("has column {:?} as an ordinary column, but the source generates it as {expression}", column.name)
    };
    columns.filter(|column| is_ordinary(&column.name)).map(clause).collect()
}

/// Returns a warning that names the columns that allow NULL in the source but not in the destination.
fn stricter_not_null(target: &Target, shape: &Shape) -> Option<Finding> {
    let is_not_null = |name: &str| target.column(name).is_some_and(|existing| existing.not_null);
    let columns = shape.columns.iter().enumerate().filter(|(index, _)| !shape.key.contains(index));
    let columns = columns.filter(|(_, column)| !column.not_null && is_not_null(&column.name));
    let columns: Vec<String> = columns.map(|(_, column)| ddl::quote(&column.name)).collect();
    let names = columns.join(", ");
    let what = format!(
        "table {:?} does not allow NULL in {names}, but the source does: a row with NULL there stops the pipeline",
        target.name
    );
    let drop: Vec<String> = columns.iter().map(|column| format!("alter column {column} drop not null")).collect();
    let advice = format!("alter table {} {}", target.sql, drop.join(", "));
    (!columns.is_empty()).then(|| Finding::warning(what, advice))
}

/// Returns an error finding if the table has a unique index besides its key. Such a table needs all changes in order,
/// but a source with several partitions (a topic) orders them only per key. If a unique value moves from row A to row
/// B, the change of B could arrive first and violate the index.
fn needs_total_order(shape: &Shape) -> Option<Finding> {
    let constraints = shape.constraints.iter().filter(|one| one.kind != 'c').map(|one| &one.name);
    let indexes = shape.indexes.iter().filter(|one| one.unique).map(|one| &one.name);
    let name = constraints.chain(indexes).find(|name| **name != shape.key_index)?;
    let what =
        format!("table {:?} has the unique index {name:?}, which needs all its changes in order", shape.full_name());
    let advice = "capture it into a topic with `partitions: 1`, or drop the index and restart the capture";
    Some(Finding::error(what, advice))
}

/// Finds everything that [`prepare`] would refuse, and differences that only deserve a warning. Changes nothing.
///
/// # Errors
/// Connection errors.
pub(crate) async fn refusals(
    session: &Session,
    destination: &Destination,
    tables: &[Arc<Table>],
    load: bool,
) -> Result<Vec<Finding>> {
    let mut survey = Survey::default();
    for table in tables.iter().filter(|table| !table.is_pseudo()) {
        match survey.check_table(session, destination, &Shape::of(table)?, load, Mode::Report).await {
            Err(error) if matches!(error.fault(), Fault::Config | Fault::Refused) => {
                survey.findings.push(Finding::of_error(&error))
            }
            checked => checked?,
        }
    }
    survey.findings.extend(match destination.schema().filter(|_| !survey.missing.is_empty()) {
        Some(schema) => Box::pin(schema.preflight(session, &shapes(tables)?)).await?,
        None => dry_run(session, &survey.missing).await?,
    });
    Ok(survey.findings)
}

/// What to do if the destination lacks a new column of the source's table: add the column, or only report it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    AddColumns,
    Report,
}

/// The differences between the destination's tables and the source's.
#[derive(Default)]
struct Survey {
    /// Tables to create.
    missing: Vec<Arc<Shape>>,
    /// Findings about tables that cannot take the source's rows, or may refuse some of them.
    findings: Vec<Finding>,
}

impl Survey {
    async fn add_missing(&mut self, session: &Session, destination: &Destination, shape: &Arc<Shape>) -> Result<()> {
        if destination.is_schema_manual {
            let advice = "with `schema: manual`, create it there: `pg_dump --schema-only --no-publications SOURCE`";
            self.findings.push(Finding::error(format!("table {:?} does not exist", shape.full_name()), advice));
        } else {
            self.missing.push(names::free(session, Arc::clone(shape)).await?);
        }
        Ok(())
    }

    async fn check_table(
        &mut self,
        session: &Session,
        destination: &Destination,
        shape: &Arc<Shape>,
        load: bool,
        mode: Mode,
    ) -> Result<()> {
        const ALTER: &str =
            "alter the table to match the source, or drop the table if it is empty: driftless creates it again";
        self.findings.extend(needs_total_order(shape).filter(|_| destination.has_siblings));
        let Some(mut target) = Target::find(session, &shape.schema, &shape.name).await? else {
            return self.add_missing(session, destination, shape).await;
        };
        if mode == Mode::Report {
            self.findings.extend(stricter_not_null(&target, shape));
            self.findings.extend(indexes::differences(session, &target, shape).await?);
        }
        // Look for columns that the source has renamed while driftless was stopped.
        let before = destination.fitted(&target.name);
        if let Some(why) = renamed(&target, shape, before.as_deref()).filter(|_| !load) {
            match mode {
                Mode::Report => self.findings.push(Finding::error(why, "")),
                // Only warn: the pipeline may first bring older rows, which fit the destination's table.
                Mode::AddColumns => {
                    tracing::warn!(
                        "the pipeline will stop when it reaches a schema change that driftless cannot replicate: {why}"
                    )
                }
            }
            return Ok(());
        }
        if !load && mode == Mode::Report && !additions(destination, &target, shape)?.is_empty() {
            return Ok(());
        }
        if !load && mode == Mode::AddColumns && widen(session, destination, &target, shape).await? {
            target = Target::find(session, &shape.schema, &shape.name).await?.unwrap_or(target);
            destination.tables_changed();
        }
        let mut misfits = target.misfits(shape, &[]);
        let ordinary = not_generated(&target, shape);
        if load {
            misfits.extend(ordinary);
        } else if !ordinary.is_empty() {
            // A pipeline continues without the values of generated columns. `verify` counts the rows that differ in
            // them.
            let what = format!("the destination's table {:?} {}", target.name, ordinary.join(", "));
            match mode {
                Mode::Report => self
                    .findings
                    .push(Finding::warning(what, "make each such column a generated column in the destination too")),
                Mode::AddColumns => tracing::error!("{what}"),
            }
        }
        let key: Vec<&str> = shape.key.iter().map(|&column| shape.columns[column].name.as_str()).collect();
        if !target.has_key(&key) && is_settled(session, shape).await? {
            misfits.push(format!("has no unique index on ({})", key.join(", ")));
        }
        if misfits.is_empty() {
            destination.record_fit(shape);
        } else {
            let what = format!("table {:?} {}", target.name, misfits.join(", "));
            self.findings.push(Finding::error(what, ALTER));
        }
        Ok(())
    }
}

/// Joins findings into one sentence. If neighbouring findings have the same advice, the sentence gives it once.
pub(crate) fn join_findings(findings: &[Finding]) -> String {
    let same = findings.chunk_by(|one, next| one.advice == next.advice);
    let clauses = same.map(|findings| {
        let what: Vec<&str> = findings.iter().map(|finding| finding.what.as_str()).collect();
        let advice = findings.first().map_or("", |finding| finding.advice.as_str());
        if advice.is_empty() { what.join("; ") } else { format!("{}: {advice}", what.join("; ")) }
    });
    clauses.collect::<Vec<_>>().join("; ")
}

/// Creates a table in the destination. With `load`, its keys and indexes are left for [`settle`].
async fn create_table(session: &Session, shape: &Shape, load: bool) -> Result<()> {
    let mut statements = ddl::before_load(shape)?;
    if !load {
        statements.extend(ddl::after_load(shape));
    }
    let broken = |error| translate(&error, format!("create table {:?} in the destination", shape.full_name()));
    session.client.batch_execute("begin").await.map_err(broken)?;
    for statement in &statements {
        session.client.batch_execute(statement).await.map_err(broken)?;
    }
    let text = "insert into driftless.made_table (name, settled) values ($1, $2) \
        on conflict (name) do update set settled = excluded.settled";
    session.client.rows(text, &[&shape.full_name(), &!load]).await.map_err(broken)?;
    session.client.batch_execute("commit").await.map_err(broken)?;
    tracing::info!(table = %shape.full_name(), "created the table in the destination");
    Ok(())
}

/// Returns false if driftless created the table and has not built its keys yet; otherwise true.
async fn is_settled(session: &Session, shape: &Shape) -> Result<bool> {
    let text = "select settled from driftless.made_table where name = $1";
    match session.client.query_opt_scalar(text, &[&shape.full_name()]).await {
        Ok(settled) => Ok(settled.unwrap_or(true)),
        // No pipeline was ever claimed in this database.
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => Ok(true),
        Err(error) => Err(translate(&error, "look up which tables of the destination driftless created")),
    }
}

/// Builds the keys and indexes that [`prepare`] left for later: see [`driftless_core::sink::Sink::settle`].
pub(crate) async fn settle(destination: &Destination, tables: &[Arc<Table>]) -> Result<()> {
    if destination.layout == Layout::Cluster {
        return Ok(());
    }
    let session = Session::for_schema(destination).await?;
    let waiting = session.client.values("select name from driftless.made_table where not settled", &[]).await;
    let waiting: Vec<String> =
        waiting.map_err(|error| translate(&error, "look up which tables of the destination still need their keys"))?;
    let shapes = shapes(tables)?;
    if let Some(schema) =
        destination.schema().filter(|_| shapes.iter().any(|shape| waiting.contains(&shape.full_name())))
    {
        Box::pin(schema.restore(&session, &shapes, Stage::Keys)).await?;
    }
    // After a restore, these statements find out what is still missing, and why.
    for shape in shapes {
        if !waiting.contains(&shape.full_name()) {
            continue;
        }
        let shape = names::free(&session, shape).await?;
        let broken = |error| translate(&error, format!("build keys and indexes of table {:?}", shape.full_name()));
        let (mut refused, table_sql) = (Vec::new(), ddl::qualified(&shape.schema, &shape.name));
        for statement in ddl::after_load(&shape).into_iter().chain([format!("analyze {table_sql}")]) {
            if let Err(error) = locks::run_exclusive(&session, destination, &table_sql, &statement).await {
                refused.push(refused_by_rows(&shape, &error).ok_or_else(|| broken(error))?);
            }
        }
        destination.tables_changed();
        if refused.is_empty() {
            let text = "update driftless.made_table set settled = true where name = $1";
            session.client.rows(text, &[&shape.full_name()]).await.map_err(broken)?;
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
fn refused_by_rows(shape: &Shape, error: &tokio_postgres::Error) -> Option<String> {
    let excluded = [SqlState::UNIQUE_VIOLATION, SqlState::EXCLUSION_VIOLATION];
    let db = error.as_db_error().filter(|db| excluded.contains(db.code()))?;
    db.constraint().filter(|name| *name != shape.key_index).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grandchild_is_created_after_its_parent() {
        let table = |name: &str, parents: &[&str]| {
            let parents = parents.iter().map(|parent| format!("s.\"{parent}\"")).collect();
            Arc::new(Shape { schema: "s".into(), name: name.into(), parents, ..Shape::default() })
        };
        let ordered = parents_first(vec![table("a", &["c"]), table("c", &["p"]), table("p", &[])]);
        assert_eq!(ordered.iter().map(|table| table.name.as_str()).collect::<Vec<_>>(), ["p", "c", "a"]);
    }
}
