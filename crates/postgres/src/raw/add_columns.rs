//! Adds new columns of the source's tables to the destination's tables.
//!
//! When a column is added, PostgreSQL gives all existing rows the same value. It stores this value once, in the
//! catalog, so the stream does not contain it. The column's default cannot stand in for this value, because the default
//! may have changed since. The destination's existing rows get the value when driftless adds the column. Rows that
//! arrive later without the new column get the value when they are written ([`backfills`]).
//!
//! Invariants: if that value cannot be known, driftless adds nothing. An operator must handle every other difference
//! between two tables. That includes a column that may only have been renamed.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use tokio_postgres::error::SqlState;

use super::schema::SchemaCopyStage;
use super::schema_follower::SchemaCopyingDestination;
use crate::destination::destination_session::DestinationSession;
use crate::destination::destination_table::{DestinationColumn, DestinationTable, settled};
use crate::destination::{DestinationDatabase, create_table, lock_waits};
use crate::errors::{translate, translate_of_rows};
use crate::sql_name;
use crate::table_definition::{ColumnDefinition, TableDefinition};

/// The end of some errors: what an operator must do after adding a column by hand.
const THEN: &str = "start again, and run `driftless verify --repair`";

/// Adds the columns of `shape` that the destination's table lacks. Returns whether there were any.
///
/// # Errors
/// Config if the source may have renamed a column instead of adding one, or if the value for existing rows is unknown.
/// PositionLost if the destination has had the column.
pub(crate) async fn widen(
    session: &DestinationSession,
    follower: &SchemaCopyingDestination,
    target: &DestinationTable,
    shape: &Arc<TableDefinition>,
) -> Result<bool> {
    let destination = &*follower.destination;
    let new = additions(destination, target, shape, false)?;
    let before = destination.fitted(&target.name);
    if let Some((column, _)) = new.iter().find(|(one, _)| {
        before
            .as_ref()
            .is_some_and(|old| old.column(&one.name).is_some())
    }) {
        return Err(Error::position_lost(format!(
            "cannot write to table {:?} of the destination: its column {:?} was dropped there; do not add it yourself: the \
             table is resynced within a minute",
            target.name, column.name
        )));
    }
    let has_added = add_columns(session, follower, target, shape, new).await?;
    if has_added {
        destination
            .save_fits(&session.client, std::slice::from_ref(shape))
            .await?;
    }
    Ok(has_added)
}

/// The same for the result of [`additions`].
pub(crate) async fn add_columns(
    session: &DestinationSession,
    follower: &SchemaCopyingDestination,
    target: &DestinationTable,
    shape: &Arc<TableDefinition>,
    additions: Vec<(&ColumnDefinition, Option<&str>)>,
) -> Result<bool> {
    let destination = &*follower.destination;
    if additions.is_empty() {
        return Ok(false);
    }
    if additions.iter().any(|(column, _)| needs_objects(column)) {
        create_types(session, follower, shape).await?;
    }
    for (column, older) in additions {
        let attempt = format!(
            "add column {:?} to table {:?} of the destination",
            column.name, target.name
        );
        let sql = add(&target.sql, column, older);
        if let Err(error) = session
            .client
            .batch_execute(&lock_waits::with_short_timeout(&sql))
            .await
        {
            if error.code() == Some(&SqlState::DUPLICATE_COLUMN) {
                return Err(Error::transient(format!(
                    "cannot {attempt}: another process has just added that column"
                )));
            }
            if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) {
                return Err(Error::refused(format!(
                    "cannot {attempt}: the table belongs to another role; run `{sql}` at the destination as the \
                     table's owner; then the stream continues"
                )));
            }
            let error = translate(&error, attempt);
            let locked = lock_waits::is_locked(&error);
            return Err(if locked {
                lock_waits::with_lock_holder(destination, error, &target.sql).await
            } else {
                error
            });
        }
        tracing::info!(table = %target.name, column = %column.name, "added a column of the source to the destination table");
        if column.not_null && older.is_none() {
            tracing::warn!(
                table = %target.name,
                column = %column.name,
                "the column allows NULL in the destination, because existing rows have no value for this column yet; \
                 run `alter column … set not null` when the destination has caught up"
            );
        }
    }
    destination.record_fit(shape);
    Ok(true)
}

/// Adds the generated columns of `shape` that `target` lacks, if driftless has created that table. Returns whether it
/// has added any. The table can take rows without them, so if the server refuses one, the comparison of the schemas
/// reports it.
pub(crate) async fn add_generated_columns(
    session: &DestinationSession,
    follower: &SchemaCopyingDestination,
    target: &DestinationTable,
    shape: &Arc<TableDefinition>,
) -> Result<bool> {
    let destination = &*follower.destination;
    let generated = shape.generated.iter();
    let new = Vec::from_iter(generated.filter(|one| target.column(&one.column.name).is_none()));
    if new.is_empty() || destination.is_schema_manual || settled(session, shape).await?.is_none() {
        return Ok(false);
    }
    if new.iter().any(|one| needs_objects(&one.column)) {
        create_types(session, follower, shape).await?;
    }

    let clauses = Vec::from_iter(new.iter().map(|one| one.addition())).join(", ");
    let sql = format!("alter table {} {clauses}", target.sql);
    let sql = lock_waits::with_short_timeout(&sql);
    if let Err(error) = session.client.batch_execute(&sql).await {
        let attempt = format!(
            "add a generated column to table {:?} of the destination",
            target.name
        );
        let error = translate_of_rows(&error, attempt);
        if lock_waits::is_locked(&error) {
            return Err(lock_waits::with_lock_holder(destination, error, &target.sql).await);
        }
        if error.kind().is_transient() {
            return Err(error);
        }
        tracing::warn!(%error, "the destination refused a part of the schema");
        return Ok(false);
    }
    for one in new {
        tracing::info!(table = %target.name, column = %one.column.name, "added a column of the source to the destination table");
    }
    Ok(true)
}

/// Creates the types and functions that a table needs. If the destination refuses one, the statement that names it fails.
pub(crate) async fn create_types(
    session: &DestinationSession,
    follower: &SchemaCopyingDestination,
    shape: &Arc<TableDefinition>,
) -> Result<()> {
    let destination = &*follower.destination;
    if let Some(schema) = follower.schema() {
        let shapes = [Arc::clone(shape)];
        let restored = Box::pin(async {
            schema
                .restore(
                    &DestinationSession::for_schema(destination).await?,
                    &shapes,
                    SchemaCopyStage::Types,
                )
                .await
        });
        if shape.script.table.is_empty() {
            return restored.await.map(drop);
        }
        // The source may be gone while a journal still has changes.
        if let Ok(Ok(_)) = tokio::time::timeout(destination.endpoint.limits().facts, restored).await
        {
            return Ok(());
        }
    }
    for statement in &shape.script.needs {
        let created = session
            .client
            .batch_execute(&create_table::unless_there(statement))
            .await;
        match created.map_err(|error| {
            translate(
                &error,
                format!("create what table {:?} needs", shape.full_name()),
            )
        }) {
            Err(error) if !error.kind().is_transient() => {
                tracing::warn!(%error, "the destination refused a part of the schema")
            }
            created => created?,
        }
    }
    Ok(())
}

/// Whether a column names something outside of `pg_catalog`.
pub(crate) fn needs_objects(column: &ColumnDefinition) -> bool {
    column
        .default
        .iter()
        .chain([&column.type_name])
        .any(|text| text.contains('.'))
}

/// Returns the columns that [`widen`] adds, each with its value in existing rows. If the table `is_resynced`
/// next, that value may be unknown. Changes nothing.
///
/// # Errors
/// As [`widen`].
pub(crate) fn additions<'s>(
    destination: &DestinationDatabase,
    target: &DestinationTable,
    shape: &'s TableDefinition,
    is_resynced: bool,
) -> Result<Vec<(&'s ColumnDefinition, Option<&'s str>)>> {
    let missing = missing(target, shape);
    let before = destination.fitted(&target.name);
    if let Some(table_and_reason) = renamed(target, shape, before.as_deref()) {
        return Err(Error::config(format!("cannot write to {table_and_reason}")));
    }
    if target.misfits(shape, &[]).len() > missing.len() {
        // There are other differences too. Add nothing; the caller reports all of them.
        return Ok(Vec::new());
    }
    let with_older = |column: &'s ColumnDefinition| match older(column, shape, before.as_deref()) {
        Some(older) if !column.type_name.is_empty() => Ok((column, older)),
        None if is_resynced => Ok((column, None)),
        _ => Err(Error::config(format!(
            "cannot add column {:?} to table {:?} of the destination: the stream does not contain the source's values \
             for older rows; add the column yourself, {THEN}",
            column.name, target.name
        ))),
    };
    missing.into_iter().map(with_older).collect()
}

/// Accepts new columns of the source that an operator has added to the destination by hand: records that `shape` fits.
///
/// # Errors
/// PositionLost if older rows lack the source's values in these columns.
pub(crate) fn accept(
    destination: &DestinationDatabase,
    target: &DestinationTable,
    shape: &Arc<TableDefinition>,
) -> Result<()> {
    let Some(before) = destination.fitted(&target.name) else {
        return Ok(());
    };
    let mut added = shape
        .columns
        .iter()
        .filter(|column| before.column(&column.name).is_none())
        .peekable();
    if added.peek().is_none() || !added.all(|column| target.column(&column.name).is_some()) {
        return Ok(());
    }
    let unfilled = unfilled(target, shape, &before);
    if unfilled.is_empty() {
        destination.record_fit(shape);
        return Ok(());
    }
    Err(Error::position_lost(format!(
        "cannot write to table {:?} of the destination: column {} was added there outside driftless, so older rows \
         lack the source's values for that column; a resync follows",
        target.name,
        unfilled.join(", ")
    )))
}

/// Lists the columns in which the destination's rows may lack the source's values: those that it has lost since the
/// earlier definition `before`, and new ones to which it has given another value in older rows.
pub(crate) fn unfilled(
    target: &DestinationTable,
    shape: &TableDefinition,
    before: &TableDefinition,
) -> Vec<String> {
    let is_unfilled = |column: &&ColumnDefinition| match (
        target.column(&column.name),
        before.column(&column.name),
    ) {
        (Some(existing), None) => {
            older(column, shape, Some(before)) != Some(existing.older.as_deref())
        }
        (None, Some(_)) => true,
        _ => false,
    };
    shape
        .columns
        .iter()
        .filter(is_unfilled)
        .map(|column| format!("{:?}", column.name))
        .collect()
}

fn missing<'s>(target: &DestinationTable, shape: &'s TableDefinition) -> Vec<&'s ColumnDefinition> {
    shape
        .columns
        .iter()
        .filter(|column| target.column(&column.name).is_none())
        .collect()
}

/// Returns an explanation if the source may have renamed a column. driftless suspects a rename if each of the two
/// tables has a column that the other lacks.
///
/// `before` is the source's definition at the last time that the two tables matched. An extra column of the destination
/// suggests a rename only if `before` has that column too.
pub(crate) fn renamed(
    target: &DestinationTable,
    shape: &TableDefinition,
    before: Option<&TableDefinition>,
) -> Option<String> {
    let missing = missing(target, shape);
    let computed = |name: &str| {
        shape
            .generated
            .iter()
            .any(|generated| generated.column.name == name)
    };
    let is_left = |existing: &&DestinationColumn| {
        let had = before.is_none_or(|before| before.column(&existing.name).is_some());
        had && !existing.generated
            && shape.column(&existing.name).is_none()
            && !computed(&existing.name)
    };
    let left: Vec<&DestinationColumn> = target.columns.iter().filter(is_left).collect();
    let needed = left.iter().filter(|existing| existing.required).count();
    if missing.is_empty()
        || left.is_empty()
        || target.misfits(shape, &[]).len() > missing.len() + needed
    {
        return None;
    }
    let list = |names: Vec<&str>| {
        names
            .iter()
            .map(|name| format!("{name:?}"))
            .collect::<Vec<_>>()
            .join(", ")
    };
    Some(format!(
        "table {:?} of the destination: it has no column {}, and the source has no column {}: if the column was \
         renamed at the source, rename it at the destination too; if not, add the missing column yourself, {THEN}",
        target.name,
        list(missing.iter().map(|column| column.name.as_str()).collect()),
        list(left.iter().map(|existing| existing.name.as_str()).collect()),
    ))
}

/// Returns the value of `column` in rows that are older than the column: text, or `Some(None)` for NULL. Returns `None`
/// if the value cannot be known.
fn older<'c>(
    column: &'c ColumnDefinition,
    shape: &TableDefinition,
    before: Option<&TableDefinition>,
) -> Option<Option<&'c str>> {
    if column.older.is_some() {
        return Some(column.older.as_deref());
    }
    // If the source has rewritten all rows, perhaps when it added the column, each row may have its own value.
    let same_rows = |files: &String| {
        files.is_empty() || before.is_some_and(|before| before.rewritten.as_ref() == Some(files))
    };
    let is_always_null = column.default.is_none() && column.identity.is_none() && !column.not_null;
    (is_always_null || shape.rewritten.as_ref().is_some_and(same_rows)).then_some(None)
}

/// Returns the statements that add `column` to `table`. `older` is the column's value in existing rows.
fn add(table: &str, column: &ColumnDefinition, older: Option<&str>) -> String {
    let name = sql_name::quoted(&column.name);
    let collation = sql_name::collate(column.collation.as_deref());
    let mut out = format!(
        "alter table {table} add column {name} {}{collation}",
        column.type_name
    );
    if let Some(older) = older {
        out.push_str(&format!(" default {}", sql_name::literal(older)));
        if column.not_null {
            out.push_str(" not null");
        }
    }
    match &column.default {
        Some(default) => out.push_str(&format!(
            "; alter table {table} alter column {name} set default {default}"
        )),
        None if older.is_some() => out.push_str(&format!(
            "; alter table {table} alter column {name} drop default"
        )),
        None => {}
    }
    out
}

/// Returns the columns that the current definition `latest` has and the old definition `shape` lacks. Each entry is the
/// quoted name, and the SQL value to write for rows that still arrive in the old definition. Leaves out a column that
/// the destination lacks, or whose value is unknown. Lists a NULL value only for a nullable column with a default.
pub(crate) fn backfills(
    target: &DestinationTable,
    shape: &TableDefinition,
    latest: &TableDefinition,
) -> Vec<(String, String)> {
    let mut out = Vec::new();
    for column in latest
        .columns
        .iter()
        .filter(|column| shape.column(&column.name).is_none())
    {
        let Some(existing) = target.column(&column.name) else {
            continue;
        };
        let value = match older(column, latest, Some(shape)) {
            Some(Some(value)) => sql_name::literal(value),
            Some(None) if column.default.is_some() && !column.not_null => "null".to_owned(),
            _ => continue,
        };
        out.push((
            existing.quoted.clone(),
            format!("{value}::{}", existing.full_type),
        ));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn column(name: &str) -> ColumnDefinition {
        ColumnDefinition {
            name: name.into(),
            type_name: "integer".into(),
            ..ColumnDefinition::default()
        }
    }

    fn shape(names: &[&str]) -> TableDefinition {
        TableDefinition {
            columns: names.iter().map(|name| column(name)).collect(),
            rewritten: Some("7".into()),
            ..TableDefinition::default()
        }
    }

    fn target(names: &[&str]) -> DestinationTable {
        let existing = |name: &&str| DestinationColumn {
            name: (*name).to_owned(),
            quoted: sql_name::quoted(name),
            type_sql: "integer".into(),
            full_type: "integer".into(),
            to_enum: String::new(),
            equality: "=".into(),
            has_spellings: false,
            oid: 23,
            in_arrays: true,
            always: false,
            required: false,
            generated: false,
            not_null: false,
            older: None,
        };
        DestinationTable {
            name: "public.t".into(),
            sql: "x".into(),
            rows: "only x".into(),
            oid: 1,
            columns: names.iter().map(existing).collect(),
            unique: Vec::new(),
            truncate: true,
            was_empty: false,
            unlogged: false,
        }
    }

    #[test]
    fn new_column_fills_existing_rows_with_the_sources_value() {
        let with = |older: Option<&str>, default: Option<&str>, not_null| ColumnDefinition {
            older: older.map(str::to_owned),
            default: default.map(str::to_owned),
            not_null,
            ..column("c")
        };
        let begin = "alter table x add column \"c\" integer";
        for (column, rest) in [
            (with(None, None, false), ""),
            (
                with(None, Some("0"), false),
                "; alter table x alter column \"c\" set default 0",
            ),
            (
                with(Some("5"), None, true),
                " default '5' not null; alter table x alter column \"c\" drop default",
            ),
            (
                with(Some("5"), Some("7"), false),
                " default '5'; alter table x alter column \"c\" set default 7",
            ),
            (
                with(None, Some("0"), true),
                "; alter table x alter column \"c\" set default 0",
            ),
        ] {
            assert_eq!(
                add("x", &column, column.older.as_deref()),
                format!("{begin}{rest}")
            );
        }
    }

    #[test]
    fn existing_column_is_unfilled_if_older_rows_differ() {
        let before = shape(&["a"]);
        let mut now = shape(&["a", "c"]);
        let mut target = target(&["a", "c"]);
        assert_eq!(
            unfilled(&target, &now, &before),
            [""; 0],
            "older rows have NULL on both sides"
        );
        now.columns[1].older = Some("5".into());
        assert_eq!(unfilled(&target, &now, &before), ["\"c\""]);
        assert_eq!(
            unfilled(&target, &now, &now),
            [""; 0],
            "the column is not new"
        );
        assert_eq!(
            unfilled(&self::target(&["a"]), &now, &now),
            ["\"c\""],
            "the destination has lost the column"
        );
        target.columns[1].older = Some("5".into());
        assert_eq!(
            unfilled(&target, &now, &before),
            [""; 0],
            "the sink added the column with the same default"
        );
    }

    #[test]
    fn value_in_older_rows_is_unknown_after_a_rewrite() {
        let mut defaulted = column("c");
        defaulted.default = Some("0".into());
        let then = shape(&["a"]);
        let mut now = shape(&["a", "c"]);
        assert_eq!(older(&defaulted, &now, Some(&then)), Some(None));
        assert_eq!(
            older(&defaulted, &now, None),
            None,
            "the earlier shape of the table is unknown"
        );
        now.rewritten = Some("8".into());
        assert_eq!(older(&defaulted, &now, Some(&then)), None);
        assert_eq!(
            older(&column("c"), &now, Some(&then)),
            Some(None),
            "the column has no default, so older rows have NULL"
        );
        now.rewritten = Some(String::new());
        assert_eq!(older(&defaulted, &now, None), Some(None));
        now.rewritten = None;
        assert_eq!(older(&defaulted, &now, None), None, "rewrites are unknown");
        defaulted.older = Some("5".into());
        assert_eq!(older(&defaulted, &now, None), Some(Some("5")));
    }

    #[test]
    fn missing_column_may_be_a_renamed_one() {
        let old = shape(&["a", "v"]);
        let new = shape(&["a", "u"]);
        for before in [None, Some(&old)] {
            let why = renamed(&target(&["a", "v"]), &new, before).unwrap();
            assert!(
                why.contains("no column \"u\"") && why.contains("no column \"v\""),
                "{why}"
            );
        }
        let wider = shape(&["a", "v", "w"]);
        let own = target(&["a", "v", "own"]);
        assert_eq!(
            renamed(&own, &wider, Some(&old)),
            None,
            "only the destination ever had this column"
        );
        assert!(renamed(&own, &wider, None).is_some());
        assert_eq!(renamed(&own, &old, None), None, "no column is missing");
    }

    #[test]
    fn older_rows_get_the_sources_values_for_later_columns() {
        let old = shape(&["a"]);
        let mut new = shape(&["a", "b", "c", "d"]);
        new.columns[1].older = Some("5".into());
        new.columns[2].default = Some("0".into());
        let found = backfills(&target(&["a", "b", "c", "d"]), &old, &new);
        let filling = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(
            found,
            [
                filling("\"b\"", "'5'::integer"),
                filling("\"c\"", "null::integer")
            ]
        );
        assert_eq!(backfills(&target(&["a"]), &old, &new), []);
    }
}
