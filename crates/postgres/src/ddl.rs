//! Writes the SQL that creates a copy of a table.
//!
//! Each function turns a [`Shape`] (a table's definition) into SQL text, and sends nothing. [`before_load`] creates the
//! table. [`after_load`] adds keys, constraints and indexes, which are cheaper to build after the load. All statements
//! are idempotent, so an interrupted run can start over. A partitioned table becomes an ordinary table, so a new
//! partition at the source needs no change at the destination.
//!
//! Inheritance between two tables is copied too, if the parent table exists at the destination.
//!
//! driftless does not copy foreign keys, triggers, rules, policies, owners, grants, comments, statistics objects,
//! tablespaces, or the partitioning itself.

use driftless_core::error::{Error, Result};

pub(crate) use super::name::quoted as quote;
use crate::shape::{Column, Identity, Sequence, Shape, UserType, UserTypeKind};

/// Quotes the name of a table, or of another object in a schema, for SQL: `"schema"."name"`.
pub(crate) fn qualified(schema: &str, name: &str) -> String {
    format!("{}.{}", quote(schema), quote(name))
}

/// Quotes a text as an SQL literal that is valid for any `standard_conforming_strings`.
pub fn literal(text: &str) -> String {
    postgres_protocol::escape::escape_literal(text).trim_start().to_owned()
}

/// Returns the statements that must run, in order, before rows are written. They create the schema, extensions, types,
/// sequences and table, unless these exist. The table gets its columns, defaults, identities and NOT NULL.
///
/// # Errors
/// Config if the table needs a type that driftless cannot create.
pub fn before_load(shape: &Shape) -> Result<Vec<String>> {
    if !shape.unsupported.is_empty() {
        return Err(Error::config(format!(
            "cannot create table {:?}: it needs {}, which driftless cannot create; create the table at the destination \
             first",
            shape.full_name(),
            shape.unsupported.join(", ")
        )));
    }
    let table = shape.table_name();
    let mut statements = vec![create_schema(&shape.schema)];
    statements.extend(types(shape));
    for sequence in shape.sequences.iter().filter(|sequence| !sequence.identity) {
        let (name, options) = (qualified(&sequence.schema, &sequence.name), sequence_options(sequence));
        statements.push(create_schema(&sequence.schema));
        statements.push(format!("create sequence if not exists {name} as {} {options}", sequence.type_name));
    }
    statements.push(create_table(shape));
    for sequence in shape.sequences.iter().filter(|sequence| sequence.owned && !sequence.identity) {
        let name = qualified(&sequence.schema, &sequence.name);
        statements.push(format!("alter sequence {name} owned by {table}.{}", quote(&sequence.column)));
    }
    for column in columns_in_order(shape) {
        if let Some(storage) = &column.storage {
            statements.push(format!("alter table {table} alter column {} set storage {storage}", quote(&column.name)));
        }
    }
    Ok(statements)
}

/// Returns the statements that create the extensions and user-defined types of a table, and their schemas. Each type
/// comes after the types that it needs.
pub fn types(shape: &Shape) -> impl Iterator<Item = String> {
    let extensions = shape.extensions.iter();
    let extensions = extensions.flat_map(|(name, schema)| [create_schema(schema), create_extension(name, schema)]);
    extensions.chain(shape.types.iter().flat_map(|one| [create_schema(&one.schema), create_type(one)]))
}

/// Returns the statements that add the primary key, other constraints, indexes, inheritance and the replica identity.
/// Run them after the rows are written, which is faster.
pub fn after_load(shape: &Shape) -> Vec<String> {
    let table = qualified(&shape.schema, &shape.name);
    let oid = format!("{}::pg_catalog.regclass", literal(&table));
    let mut statements = Vec::new();
    for constraint in &shape.constraints {
        let name = literal(&constraint.name);
        statements.push(unless(
            &format!("exists (select from pg_catalog.pg_constraint where conrelid = {oid} and conname = {name})"),
            &format!("alter table {table} add constraint {} {}", quote(&constraint.name), constraint.definition),
        ));
    }
    for index in &shape.indexes {
        let name = literal(&qualified(&shape.schema, &index.name));
        let exists = format!(
            "exists (select from pg_catalog.pg_index where indrelid = {oid} \
             and indexrelid = pg_catalog.to_regclass({name}))"
        );
        statements.push(unless(&exists, &index.definition));
    }
    for parent in &shape.parents {
        // The parent is missing if only the child is copied.
        let name = literal(parent);
        let is_done = format!(
            "(pg_catalog.to_regclass({name}) is null or exists (select from pg_catalog.pg_inherits \
             where inhrelid = {oid} and inhparent = pg_catalog.to_regclass({name})))"
        );
        statements.push(unless(&is_done, &format!("alter table {table} inherit {parent}")));
    }
    let identity = match (shape.identity, &shape.identity_index) {
        (Identity::Full, _) => Some("full".to_owned()),
        (Identity::Nothing, _) => Some("nothing".to_owned()),
        (Identity::Index, Some(index)) => Some(format!("using index {}", quote(index))),
        (Identity::Default | Identity::Index, _) => None,
    };
    statements.extend(identity.map(|identity| format!("alter table {table} replica identity {identity}")));
    statements
}

/// Returns the statements that create Teleport's table `backend_version` and write schema version 2 into it. Run them
/// after creating `kv`. Teleport fails to start if `kv` exists but `backend_version` is missing.
pub fn teleport_version(schema: &str) -> Vec<String> {
    version_table(&qualified(schema, "backend_version"), 2)
}

/// Returns the statements that create `table`, in which Teleport records its schema version, and insert `version`.
pub(crate) fn version_table(table: &str, version: u32) -> Vec<String> {
    vec![
        format!(
            "create table if not exists {table} (version integer primary key check (version > 0), \
             created timestamp with time zone not null default now())"
        ),
        format!(
            "insert into {table} (version) select {version} where not exists (select from {table} where version >= \
             {version})"
        ),
    ]
}

fn create_schema(schema: &str) -> String {
    // `create schema if not exists` needs the right to create schemas even if the schema exists.
    unless(
        &format!("exists (select from pg_catalog.pg_namespace where nspname = {})", literal(schema)),
        &format!("create schema {}", quote(schema)),
    )
}

/// Returns SQL that runs `statement` unless `condition` holds.
fn unless(condition: &str, statement: &str) -> String {
    let mut tag = String::from("$driftless$");
    while statement.contains(&tag) || condition.contains(&tag) {
        tag.insert(1, '_');
    }
    format!("do {tag} begin if not {condition} then {statement}; end if; end {tag}")
}

fn create_extension(name: &str, schema: &str) -> String {
    format!("create extension if not exists {} with schema {} cascade", quote(name), quote(schema))
}

fn create_type(one: &UserType) -> String {
    let name = qualified(&one.schema, &one.name);
    let create = match &one.kind {
        UserTypeKind::Enum(labels) => {
            let labels: Vec<_> = labels.iter().map(|label| literal(label)).collect();
            format!("create type {name} as enum ({})", labels.join(", "))
        }
        UserTypeKind::Domain { base, collation, not_null, default, checks } => {
            let mut sql = format!("create domain {name} as {base}{}", collate(collation.as_deref()));
            if let Some(default) = default {
                sql.push_str(&format!(" default {default}"));
            }
            if *not_null {
                sql.push_str(" not null");
            }
            for (name, definition) in checks {
                sql.push_str(&format!(" constraint {} {definition}", quote(name)));
            }
            sql
        }
        UserTypeKind::Composite(fields) => {
            let fields: Vec<_> = fields
                .iter()
                .map(|(name, kind, collation)| format!("{} {kind}{}", quote(name), collate(collation.as_deref())))
                .collect();
            format!("create type {name} as ({})", fields.join(", "))
        }
        UserTypeKind::Extension(extension) => create_extension(extension, &one.schema),
    };
    unless(&format!("pg_catalog.to_regtype({}) is not null", literal(&name)), &create)
}

/// Returns a `collate` clause with a leading space, or nothing if there is no collation.
pub(crate) fn collate(collation: Option<&str>) -> String {
    collation.map(|name| format!(" collate {name}")).unwrap_or_default()
}

/// Returns all columns of a table, replicated and generated, in the order of the source.
fn columns_in_order(shape: &Shape) -> Vec<&Column> {
    let mut columns: Vec<_> = shape.all_columns().collect();
    columns.sort_by_key(|column| column.number);
    columns
}

fn create_table(shape: &Shape) -> String {
    let columns: Vec<_> = columns_in_order(shape).into_iter().map(|column| column_definition(shape, column)).collect();
    let unlogged = if shape.unlogged { "unlogged " } else { "" };
    let options = if shape.options.is_empty() { String::new() } else { format!(" with ({})", shape.options) };
    format!("create {unlogged}table if not exists {} ({}){options}", shape.table_name(), columns.join(", "))
}

pub(crate) fn column_definition(shape: &Shape, column: &Column) -> String {
    let mut sql = format!("{} {}{}", quote(&column.name), column.type_name, collate(column.collation.as_deref()));
    match (shape.generated_column(&column.name), &column.default, column.identity) {
        (Some(generated), Some(expression), _) => {
            let kind = if generated.is_virtual { "virtual" } else { "stored" };
            sql.push_str(&format!(" generated always as ({expression}) {kind}"));
        }
        (_, _, Some(identity)) => {
            let when = if identity == 'a' { "always" } else { "by default" };
            sql.push_str(&format!(" generated {when} as identity"));
            let sequence = shape.sequences.iter().find(|sequence| sequence.identity && sequence.column == column.name);
            if let Some(sequence) = sequence {
                let name = qualified(&sequence.schema, &sequence.name);
                sql.push_str(&format!(" (sequence name {name} {})", sequence_options(sequence)));
            }
        }
        (None, Some(default), None) => sql.push_str(&format!(" default {default}")),
        (_, None, None) => {}
    }
    if column.not_null {
        sql.push_str(" not null");
    }
    sql
}

fn sequence_options(sequence: &Sequence) -> String {
    let Sequence { start, increment, min, max, cache, .. } = sequence;
    let cycle = if sequence.cycle { " cycle" } else { "" };
    format!("start with {start} increment by {increment} minvalue {min} maxvalue {max} cache {cache}{cycle}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_literals_are_quoted_safely() {
        assert_eq!(qualified("a\"b", "c.d"), r#""a""b"."c.d""#);
        assert_eq!(literal("it's"), "'it''s'");
        assert_eq!(literal(r"a\'b"), r"E'a\\''b'");
        assert!(!unless("x", "y $driftless$ z").starts_with("do $driftless$"));
    }

    #[test]
    fn unsupported_type_is_named() {
        let shape = Shape { unsupported: vec!["the range type public.floats".into()], ..Shape::default() };
        let error = before_load(&shape).unwrap_err();
        assert_eq!(error.fault(), driftless_core::error::Fault::Config);
        assert!(error.to_string().contains("public.floats"), "{error}");
    }
}
