//! Finds data that driftless does not copy although it matches the patterns in `tables`, such as materialized views. A
//! comparison of rows would not notice that this data is missing.
//!
//! Invariant: `verify` compares all data that the patterns cover, except the data that this module lists.

use std::collections::BTreeSet;

use driftless_core::error::Result;
use driftless_core::model::UnverifiedData;
use tokio_postgres::Client;

use super::sequences;
use crate::catalog::{self, CatalogReadPurpose, ReplicatedTableScope, TablePattern};
use crate::errors::translate;
use crate::raw::sequences::sequence_lookup::find_sequences;
use crate::session::TypedQueries as _;
use crate::sql_name::{self, TableName};
use crate::table_definition::{ColumnDefinition, GeneratedColumn, TableDefinition};

const ATTEMPT: &str = "look for data that is not copied";

/// Finds relations that hold rows and are not tables: materialized views and foreign tables. Also finds TimescaleDB's
/// hypertables: their rows are in separate tables (chunks), which driftless does not copy. Unlogged tables have kind `u`.
const RELATIONS: &str = "select n.nspname::text, c.relname::text, case c.relpersistence when 'u' then 'u' else c.relkind::text end
    from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
    where n.nspname !~ '^pg_' and n.nspname not in ('information_schema', 'driftless') and n.nspname !~ '^_timescaledb_'
      and (c.relkind in ('m', 'f') or c.relkind = 'r' and c.relpersistence = 'u'
        or c.relkind = 'r' and exists (select from pg_catalog.pg_inherits i join pg_catalog.pg_class k on k.oid = i.inhrelid
             join pg_catalog.pg_namespace kn on kn.oid = k.relnamespace
             where i.inhparent = c.oid and kn.nspname ~ '^_timescaledb_'))
    order by 1, 2";

/// Lists the source's data that is not copied. `everything` adds the tables that cannot be replicated and the sequences
/// that the role may not read. (`driftless check` reports both kinds separately.)
pub(crate) async fn of_source(
    client: &Client,
    patterns: &[TablePattern],
    everything: bool,
) -> Result<Vec<UnverifiedData>> {
    let mut all = Vec::new();
    let rows = client
        .rows(RELATIONS, &[])
        .await
        .map_err(|error| translate(&error, ATTEMPT))?;
    for row in &rows {
        let read = || Ok((row.try_get(0)?, row.try_get(1)?, row.try_get(2)?));
        let (schema, name, kind): (String, String, String) =
            read().map_err(|error: tokio_postgres::Error| translate(&error, ATTEMPT))?;
        let is_missed = if kind == "u" {
            // It was left out because `run` refuses it, and the application may still need it.
            patterns
                .iter()
                .any(|pattern| pattern.leaves_out(&schema, &name))
        } else {
            catalog::covers(patterns, &schema, &name)
        };
        if !is_missed {
            continue;
        }
        let name = TableName::new(schema, name);
        let (what, fix) = match kind.as_str() {
            "u" => (
                "unlogged table",
                "copy it with `pg_dump --table` after the cutover",
            ),
            "m" => (
                "materialized view",
                "`promote` refreshes it, if the destination has it",
            ),
            "f" => (
                "foreign table",
                "copy it from the server or file that has its rows",
            ),
            _ => (
                "hypertable of TimescaleDB",
                "copy it with TimescaleDB's own tools: its rows are in chunks",
            ),
        };
        all.push(UnverifiedData::new(
            format!("{what} {} is not copied", name.text()),
            fix,
        ));
    }
    if everything {
        let found = catalog::find(
            client,
            &ReplicatedTableScope::Raw(patterns.to_vec()),
            CatalogReadPurpose::Scan,
        )
        .await?;
        for refusal in found.refused {
            let what = format!("table {} is not copied: {}", refusal.table, refusal.why);
            all.push(UnverifiedData {
                is_requested: true,
                ..UnverifiedData::new(what, "")
            });
        }
        let tables: Vec<u32> = found.tables.iter().map(|table| table.oid).collect();
        for sequence in find_sequences(client, &tables, patterns).await?.refused {
            let what = format!(
                "the role may not read sequence {sequence}; `driftless check` prints the grant"
            );
            all.push(UnverifiedData {
                is_requested: true,
                ..UnverifiedData::new(what, "")
            });
        }
    }
    let sql = "select count(*) from pg_catalog.pg_largeobject_metadata";
    let count: Result<i64, _> = client.value(sql, &[]).await;
    let count = count.map_err(|error| translate(&error, ATTEMPT))?;
    if count > 0 {
        let what = format!(
            "{count} large objects (pg_largeobject) are not copied: columns that refer to them are useless at the \
             destination"
        );
        let fix = "copy them yourself (`pg_dump --large-objects`), or keep the data in a column of type bytea";
        all.push(UnverifiedData::new(what, fix));
    }
    Ok(all)
}

/// Lists how the destination's tables differ from the source's. With `count`, also counts the rows in which a generated
/// column has a wrong value. Counting reads whole tables.
pub(crate) async fn of_destination(
    source: &Client,
    sink: &Client,
    scope: &ReplicatedTableScope,
    count: bool,
) -> Result<Vec<UnverifiedData>> {
    let shapes = catalog::find(source, scope, CatalogReadPurpose::Scan)
        .await?
        .tables;
    let theirs = catalog::counterparts(sink, &shapes).await?;
    let mut all = Vec::new();
    let mut sequences = BTreeSet::new();
    for ours in &shapes {
        let table = ours.full_name();
        let Some(theirs) = theirs
            .iter()
            .find(|theirs| (&ours.schema, &ours.name) == (&theirs.schema, &theirs.name))
        else {
            // Without `count`, this is no finding: the first copy, which creates the tables, may not have run yet.
            all.extend(count.then(|| {
                UnverifiedData::new(
                    format!("table {table} does not exist at the destination"),
                    "",
                )
            }));
            continue;
        };
        for computed in &ours.generated {
            all.extend(check_generated_column(sink, theirs, computed, count).await?);
        }
        for ColumnDefinition { name, .. } in theirs
            .all_columns()
            .filter(|one| ours.all_columns().all(|c| c.name != one.name))
        {
            let what = format!(
                "column {name:?} of table {table} exists only at the destination, and is not compared"
            );
            all.push(UnverifiedData::new(what, ""));
        }
        sequences.extend(
            ours.sequences
                .iter()
                .map(|one| TableName::new(&*one.schema, &*one.name)),
        );
    }
    let (ReplicatedTableScope::Raw(patterns), true) = (scope, count) else {
        return Ok(all);
    };
    all.extend(orphaned_tables(source, sink, patterns).await?);
    let free = find_sequences(source, &[], patterns).await?.values;
    sequences.extend(
        free.into_iter()
            .map(|one| TableName::new(one.schema, one.name)),
    );
    let sequences: Vec<TableName> = sequences.into_iter().collect();
    let existing = sequences::read_states(sink, &sequences).await?;
    for name in sequences
        .iter()
        .filter(|name| !existing.iter().any(|one| one.name == **name))
    {
        let what = format!(
            "sequence {} does not exist at the destination, or the role may not read it",
            name.text()
        );
        all.push(UnverifiedData::new(what, ""));
    }
    Ok(all)
}

/// Finds tables that driftless created in the destination, and that the source no longer has.
async fn orphaned_tables(
    source: &Client,
    sink: &Client,
    patterns: &[TablePattern],
) -> Result<Vec<UnverifiedData>> {
    let is_there = async |client: &Client, table: &TableName| {
        let sql = "select exists(select from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace \
             where n.nspname = $1 and c.relname = $2)";
        let exists: Result<bool, _> = client.value(sql, &[&table.schema, &table.name]).await;
        exists.map_err(|error| translate(&error, ATTEMPT))
    };
    // The table `made_table` is missing until the first copy.
    let made = sink
        .rows("select name from driftless.made_table order by name", &[])
        .await
        .unwrap_or_default();
    let names = made
        .iter()
        .filter_map(|row| row.try_get::<_, String>(0).ok()?.parse::<TableName>().ok());
    let mut all = Vec::new();
    for table in names.filter(|table| catalog::covers(patterns, &table.schema, &table.name)) {
        if is_there(sink, &table).await? && !is_there(source, &table).await? {
            let what = format!(
                "table {} exists only at the destination: the source no longer has it",
                table.text()
            );
            all.push(UnverifiedData::new(what, format!("drop table {table}")));
        }
    }
    Ok(all)
}

/// Compares a generated column of the source (`ours`) with the same column in the destination's table (`theirs`). The
/// stream does not carry generated values, so both columns need the same expression. If the expressions differ and
/// `count` is set, also counts the destination's rows in which the column has a wrong value.
async fn check_generated_column(
    sink: &Client,
    theirs: &TableDefinition,
    ours: &GeneratedColumn,
    count: bool,
) -> Result<Option<UnverifiedData>> {
    let name = &ours.column.name;
    let table = theirs.full_name();
    let quoted = theirs.table_name();
    let is_ordinary = theirs.column(name).is_some();
    let same = theirs
        .generated_column(name)
        .is_some_and(|theirs| theirs.column.default == ours.column.default);
    let (false, Some(expression)) = (same, &ours.column.default) else {
        return Ok(None);
    };
    if !is_ordinary && theirs.generated_column(name).is_none() {
        let what = format!(
            "the destination's table {table} lacks column {name:?}, which the source computes"
        );
        return Ok(Some(UnverifiedData::new(what, "")));
    }
    let column = sql_name::quoted(name);
    let mut differ = 0;
    if count {
        let only = if theirs.partition_key.is_some() {
            ""
        } else {
            "only "
        };
        let sql = format!(
            "select count(*) from {only}{quoted} where {column}::text is distinct from ({expression})::text"
        );
        let counted: Result<i64, _> = sink.value(&sql, &[]).await;
        differ = counted.map_err(|error| {
            translate(&error, format!("compare column {name:?} of table {table}"))
        })?;
    }
    let how = if is_ordinary {
        "an ordinary column"
    } else {
        "computed by another expression"
    };
    let rows = if differ > 0 {
        format!("; it differs in {differ} rows")
    } else {
        String::new()
    };
    let what = format!(
        "column {name:?} of table {table} is computed by the source, and {how} at the destination{rows}"
    );
    let kind = &ours.column.type_name;
    let fix = format!(
        "alter table {quoted} drop column {column}, add column {column} {kind} generated always as ({expression}) \
         stored"
    );
    Ok((is_ordinary || differ > 0).then(|| UnverifiedData {
        rows: differ.unsigned_abs(),
        ..UnverifiedData::new(what, fix)
    }))
}
