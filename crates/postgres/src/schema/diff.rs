//! Finds the statements that make an object of the destination like the source's. Pure.

use std::collections::BTreeSet;

use super::toc::Entry;
use crate::ddl::quote;
use crate::shape::Shape;

/// Returns the lines of a definition in a form that outlasts a restore. A server prints an expression that it has
/// printed before with other parentheses and casts to text.
fn lines(entry: &Entry) -> Vec<String> {
    let plain =
        |line: &str| line.trim_end_matches(',').replace("::text[]", "").replace("::text", "").replace(['(', ')'], "");
    let mut lines: Vec<_> = entry.sql.lines().map(plain).collect();
    // Columns are matched by their names.
    if entry.kind == "TABLE" {
        lines.sort();
    }
    lines
}

/// Whether both sides define an object alike. Two major versions print tables and queries in different ways, so then
/// only [`alterations`] compares a table, and a view needs only its name and owner.
pub(super) fn is_alike(source: &Entry, sink: &Entry, is_same_version: bool) -> bool {
    match &*source.kind {
        "TABLE" | "VIEW" | "MATERIALIZED VIEW" | "RULE" if !is_same_version => source.owner == sink.owner,
        "FUNCTION" | "PROCEDURE" | "COMMENT" => source.sql == sink.sql,
        "ACL" => only_in(source, sink).chain(only_in(sink, source)).next().is_none(),
        _ => lines(source) == lines(sink),
    }
}

fn only_in<'e>(one: &'e Entry, other: &'e Entry) -> impl Iterator<Item = &'e str> {
    let known: BTreeSet<_> = other.sql.lines().collect();
    one.sql.lines().filter(move |line| !known.contains(line))
}

/// Returns the statements that turn `sink` into `source`. `None` if it must be removed and created again.
pub(super) fn in_place(source: &Entry, sink: &Entry) -> Option<String> {
    let new: Vec<_> = only_in(source, sink).collect();
    Some(match &*source.kind {
        "ACL" => {
            let grants = only_in(sink, source).filter_map(|line| line.strip_prefix("GRANT ")?.rsplit_once(" TO "));
            let revoke =
                |(what, role): (&str, &str)| format!("REVOKE {what} FROM {}\n", role.replace(" WITH GRANT OPTION", ""));
            grants.map(revoke).collect::<String>() + &new.join("\n")
        }
        _ if !new.is_empty() && new.iter().all(|line| line.starts_with("ALTER ") && line.ends_with(';')) => {
            new.join("\n")
        }
        "FUNCTION" | "PROCEDURE" | "VIEW" => source.sql.replacen("CREATE ", "CREATE OR REPLACE ", 1),
        // Removing these would lose data.
        "TABLE" | "SEQUENCE" | "TYPE" | "DOMAIN" | "SCHEMA" | "EXTENSION" => {
            format!("alter it to match: {}", source.sql)
        }
        _ => return None,
    })
}

/// Returns the statement that gives a table the source's columns, defaults, NOT NULL and check constraints.
pub(super) fn alterations(source: &Shape, sink: &Shape) -> Option<String> {
    let mut all = Vec::new();
    for (from, to, is_new) in [(sink, source, false), (source, sink, true)] {
        let checks = from.constraints.iter().filter(|one| one.kind == 'c');
        for check in checks.filter(|one| to.constraints.iter().all(|other| other.name != one.name)) {
            let name = quote(&check.name);
            all.push(if is_new {
                format!("add constraint {name} {}", check.definition)
            } else {
                format!("drop constraint {name}")
            });
        }
    }
    for column in &source.columns {
        // A column may have been renamed, and only the operator knows.
        let (name, other) = (quote(&column.name), &sink.columns[sink.column(&column.name)?]);
        if column.type_name != other.type_name {
            all.push(format!("alter {name} type {0} using {name}::text::{0}", column.type_name));
        }
        if column.default != other.default {
            let how = column
                .default
                .as_ref()
                .map_or_else(|| "drop default".to_owned(), |value| format!("set default {value}"));
            all.push(format!("alter {name} {how}"));
        }
        if column.not_null != other.not_null {
            all.push(format!("alter {name} {} not null", if column.not_null { "set" } else { "drop" }));
        }
    }
    let dropped = sink.all_columns().filter(|one| source.all_columns().all(|other| other.name != one.name));
    all.extend(dropped.map(|column| format!("drop {}", quote(&column.name))));
    (!all.is_empty()).then(|| format!("alter table {} {};", source.table_name(), all.join(", ")))
}

/// Joins the lines of statements, so that they can be pasted from a log. Keeps line breaks that may have a meaning.
pub(super) fn one_line(sql: &str) -> String {
    let is_closed = |line: &str| ['"', '\''].iter().all(|quote| line.matches(*quote).count().is_multiple_of(2));
    if sql.contains("--") || sql.contains(" AS $") || !sql.lines().all(is_closed) {
        return sql.to_owned();
    }
    sql.lines().map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join(" ")
}
