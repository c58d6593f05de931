//! Finds the statements that make an object of the destination like the source's. Pure.

use std::collections::BTreeSet;

use super::pg_dump_toc::PgDumpTocEntry;
use crate::raw::extend_types;
use crate::sql_name::{self, quoted};
use crate::table_definition::{ColumnDefinition, GeneratedColumn, TableDefinition};

/// Returns a part of a definition in a form that outlasts a restore. A server prints an expression that it has printed
/// before with other parentheses and casts to text.
fn plain(line: &str) -> String {
    line.trim_end_matches(',')
        .replace("::text[]", "")
        .replace("::text", "")
        .replace(['(', ')'], "")
}

fn lines(entry: &PgDumpTocEntry) -> Vec<String> {
    let mut lines: Vec<_> = entry.sql.lines().map(plain).collect();
    // Columns are matched by their names.
    if entry.kind == "TABLE" {
        lines.sort();
    }
    lines
}

/// Whether both sides define an object alike. Two major versions print tables and queries in different ways, so then
/// only [`alterations`] compares a table, and a view needs only its name and owner.
pub(super) fn is_alike(
    source: &PgDumpTocEntry,
    sink: &PgDumpTocEntry,
    is_same_version: bool,
) -> bool {
    match &*source.kind {
        "TABLE" | "VIEW" | "MATERIALIZED VIEW" | "RULE" if !is_same_version => {
            source.owner == sink.owner
        }
        // driftless makes such a table a logged one.
        "TABLE" if source.sql.contains("CREATE UNLOGGED TABLE ") => {
            let logged = |entry: &PgDumpTocEntry| PgDumpTocEntry {
                sql: entry
                    .sql
                    .replacen("CREATE UNLOGGED TABLE ", "CREATE TABLE ", 1),
                ..entry.clone()
            };
            lines(&logged(source)) == lines(&logged(sink))
        }
        "FUNCTION" | "PROCEDURE" | "COMMENT" => source.sql == sink.sql,
        "ACL" => only_in(source, sink)
            .chain(only_in(sink, source))
            .next()
            .is_none(),
        _ => lines(source) == lines(sink),
    }
}

/// Whether restoring `source` is all that it takes to make the sides alike.
pub(super) fn is_addition(source: &PgDumpTocEntry, sink: Option<&PgDumpTocEntry>) -> bool {
    sink.is_none_or(|sink| {
        source.kind == "COMMENT" || source.kind == "ACL" && only_in(sink, source).next().is_none()
    })
}

fn only_in<'e>(
    one: &'e PgDumpTocEntry,
    other: &'e PgDumpTocEntry,
) -> impl Iterator<Item = &'e str> {
    let known: BTreeSet<_> = other.sql.lines().collect();
    one.sql.lines().filter(move |line| !known.contains(line))
}

/// Returns the statements that turn `sink` into `source`. `None` if it must be removed and created again.
pub(super) fn in_place(source: &PgDumpTocEntry, sink: &PgDumpTocEntry) -> Option<String> {
    let new: Vec<_> = only_in(source, sink).collect();
    Some(match &*source.kind {
        "ACL" => {
            let grants = only_in(sink, source)
                .filter_map(|line| line.strip_prefix("GRANT ")?.rsplit_once(" TO "));
            let revoke = |(what, role): (&str, &str)| {
                format!(
                    "REVOKE {what} FROM {}\n",
                    role.replace(" WITH GRANT OPTION", "")
                )
            };
            grants.map(revoke).collect::<String>() + &new.join("\n")
        }
        // The first line has the names of the parameters and the type of the result, which cannot be replaced.
        "FUNCTION" | "PROCEDURE" if source.sql.lines().next() == sink.sql.lines().next() => {
            source.sql.replacen("CREATE ", "CREATE OR REPLACE ", 1)
        }
        "SEQUENCE"
            if source.sql.starts_with("CREATE SEQ") && sink.sql.starts_with("CREATE SEQ") =>
        {
            let default = |clause, words| {
                if source.sql.contains(clause) {
                    ""
                } else {
                    words
                }
            };
            let defaults = [
                default("    AS ", " AS bigint"),
                default("    CYCLE", " NO CYCLE"),
                "\n",
            ]
            .concat();
            source
                .sql
                .replacen("CREATE", "ALTER", 1)
                .replacen('\n', &defaults, 1)
        }
        // A serial column has become an identity column.
        "SEQUENCE" if sink.sql.starts_with("CREATE SEQ") && source.sql.starts_with("ALTER") => {
            return None;
        }
        "DOMAIN" if domain_checks(source) != domain_checks(sink) => {
            let [new, old] = [source, sink].map(domain_checks);
            let drops = old
                .difference(&new)
                .filter_map(|check| Some(format!("DROP {}", check.split_once(" CHECK ")?.0)));
            let all = drops.chain(new.difference(&old).map(|check| format!("ADD {check}")));
            let name = sql_name::qualified(&source.schema, &source.name);
            all.map(|action| format!("ALTER DOMAIN {name} {action};"))
                .collect::<Vec<_>>()
                .join("\n")
        }
        _ if !new.is_empty()
            && new
                .iter()
                .all(|line| line.starts_with("ALTER ") && line.ends_with(';')) =>
        {
            new.join("\n")
        }
        "TYPE" if let Some(statements) = relabel(source, sink) => statements,
        // Removing these would lose data.
        "TABLE" | "SEQUENCE" | "TYPE" | "DOMAIN" | "SCHEMA" | "EXTENSION" => {
            format!(
                "run the source's migration at the destination too; its result is: {}",
                source.sql
            )
        }
        _ => return None,
    })
}

/// Returns the statements that add labels to an enum. No label can be removed, so then the enum makes room for a new one,
/// and [`to_fit`] converts its columns. `None` for other types, and if a label may have been renamed.
fn relabel(source: &PgDumpTocEntry, sink: &PgDumpTocEntry) -> Option<String> {
    let [new, old] = [source, sink].map(|entry| {
        let quoted = entry.sql.lines().filter_map(|line| {
            line.trim_end_matches(',')
                .strip_prefix("    '")?
                .strip_suffix('\'')
        });
        quoted
            .map(|label| label.replace("''", "'"))
            .collect::<Vec<_>>()
    });
    let name = sql_name::qualified(&source.schema, &source.name);
    let added = extend_types::additions(&name, &new, &old)
        .ok()
        .filter(|_| new != old)?;
    let aside = format!(
        "alter type {name} rename to {}",
        quoted(&format!("old_{}_{}", sink.oid, sink.name))
    );
    Some(
        if added.is_empty() {
            aside
        } else {
            added.join("; ")
        } + ";",
    )
}

fn domain_checks(domain: &PgDumpTocEntry) -> BTreeSet<&str> {
    domain
        .sql
        .lines()
        .filter(|line| line.starts_with("\tCONSTRAINT "))
        .map(|line| line.trim().trim_end_matches(';'))
        .collect()
}

/// Whether the destination's rows may not survive [`to_fit`]: values of one category of types need not be valid in another,
/// and a new column of the key would be null.
pub(crate) fn is_unrelated(source: &TableDefinition, sink: &TableDefinition) -> bool {
    let category = |column: &ColumnDefinition| {
        sink.column(&column.name)
            .map(|at| sink.columns[at].category)
    };
    let mut common = source
        .columns
        .iter()
        .filter_map(|column| Some((category(column)?, column.category)))
        .peekable();
    let may_be = |new: &ColumnDefinition, old: &ColumnDefinition| {
        old.name == new.name || old.type_name == new.type_name && source.column(&old.name).is_none()
    };
    let has_new_key = source.key.iter().any(|&at| {
        !sink
            .columns
            .iter()
            .any(|old| may_be(&source.columns[at], old))
    });
    has_new_key || common.peek().is_none() || common.any(|(old, new)| old != new && new != 'S')
}

/// Returns the advice for a table that no `ALTER TABLE` makes fit.
pub(crate) fn replacement(table: &impl std::fmt::Display) -> String {
    format!(
        "if the source's table is right, run `drop table {table} cascade` at the destination, and driftless copies it again"
    )
}

/// Returns the statements without which a table cannot take the source's rows. A new column with the type and the place
/// of a lost one is taken for a rename. The resync that follows makes a wrong guess harmless.
pub(crate) fn to_fit(source: &TableDefinition, sink: &TableDefinition) -> Option<String> {
    let is_common = |column: &&ColumnDefinition| {
        source
            .column(&column.name)
            .and(sink.column(&column.name))
            .is_some()
    };
    let place = |shape: &TableDefinition, column: &ColumnDefinition| {
        shape
            .columns
            .iter()
            .take_while(|one| *one != column)
            .filter(is_common)
            .count()
    };
    let mut lost: Vec<_> = sink
        .columns
        .iter()
        .filter(|column| !is_common(column))
        .collect();
    let mut all = Vec::new();
    for column in &source.columns {
        let name = quoted(&column.name);
        let kind = &column.type_name;
        let is_twin = |old: &&ColumnDefinition| {
            old.type_name == *kind && place(sink, old) == place(source, column)
        };
        all.push(
            match (
                sink.column(&column.name).map(|at| &sink.columns[at]),
                lost.iter().position(is_twin),
            ) {
                (Some(other), _) if other.type_name == *kind => continue,
                (Some(other), _) => {
                    let before = other
                        .default
                        .iter()
                        .map(|_| format!("alter {name} drop default"));
                    let after = column
                        .default
                        .iter()
                        .map(|value| format!("alter {name} set default {value}"));
                    let retype = format!("alter {name} type {kind} using {name}::text::{kind}");
                    before
                        .chain([retype])
                        .chain(after)
                        .collect::<Vec<_>>()
                        .join(", ")
                }
                _ if sink.generated_column(&column.name).is_some() => {
                    format!("alter {name} drop expression")
                }
                (None, Some(old)) => format!("rename {} to {name}", quoted(&lost.remove(old).name)),
                (None, None) => format!(
                    "add {name} {kind}{}",
                    sql_name::collate(column.collation.as_deref())
                ),
            },
        );
    }
    let required = lost
        .iter()
        .filter(|column| column.not_null && column.default.is_none() && column.identity.is_none());
    all.extend(required.map(|column| format!("drop {} cascade", quoted(&column.name))));
    let all: Vec<_> = all
        .iter()
        .map(|action| format!("alter table {} {action};", source.table_name()))
        .collect();
    (!all.is_empty()).then(|| all.join(" "))
}

/// Returns the statement that gives a table the source's key.
pub(crate) fn rekey(source: &TableDefinition, sink: &TableDefinition) -> Option<String> {
    let Some(key) = source
        .constraints
        .iter()
        .find(|one| one.name == source.key_index)
    else {
        return source
            .indexes
            .iter()
            .find(|one| one.name == source.key_index)
            .map(|one| one.definition.clone() + ";");
    };
    let old = sink
        .constraints
        .iter()
        .filter(|one| one.name == key.name || (one.kind, key.kind) == ('p', 'p'));
    let old: Vec<_> = old
        .map(|one| format!("drop constraint {} cascade, ", quoted(&one.name)))
        .collect();
    Some(format!(
        "alter table {} {}add constraint {} {};",
        source.table_name(),
        old.concat(),
        quoted(&key.name),
        key.definition
    ))
}

/// Returns the statement that gives a table the source's columns, defaults, NOT NULL and check constraints.
pub(super) fn alterations(source: &TableDefinition, sink: &TableDefinition) -> Option<String> {
    if let Some(first) = to_fit(source, sink) {
        return Some(first);
    }
    let mut all = Vec::new();
    for (from, to, is_new) in [(sink, source, false), (source, sink, true)] {
        let checks = from.constraints.iter().filter(|one| one.kind == 'c');
        for check in checks.filter(|one| to.constraints.iter().all(|other| other.name != one.name))
        {
            let name = quoted(&check.name);
            all.push(if is_new {
                format!("add constraint {name} {}", check.definition)
            } else {
                format!("drop constraint {name}")
            });
        }
    }
    for column in &source.columns {
        let name = quoted(&column.name);
        let other = &sink.columns[sink.column(&column.name)?];
        if column.default != other.default {
            let how = column.default.as_ref().map_or_else(
                || "drop default".to_owned(),
                |value| format!("set default {value}"),
            );
            all.push(format!("alter {name} {how}"));
        }
        if column.not_null != other.not_null {
            all.push(format!(
                "alter {name} {} not null",
                if column.not_null { "set" } else { "drop" }
            ));
        }
    }
    let formula = |shape: &TableDefinition, name| {
        shape
            .generated_column(name)
            .and_then(|one| one.column.default.as_deref().map(plain))
    };
    let is_kept = |name| formula(source, name) == formula(sink, name);
    let dropped = sink.all_columns().filter(|one| {
        source.all_columns().all(|other| other.name != one.name) || !is_kept(&one.name)
    });
    all.extend(dropped.map(|column| format!("drop {} cascade", quoted(&column.name))));
    let added = source
        .generated
        .iter()
        .filter(|one| !is_kept(&one.column.name));
    all.extend(added.map(GeneratedColumn::addition));
    (!all.is_empty()).then(|| format!("alter table {} {};", source.table_name(), all.join(", ")))
}

/// Joins the lines of statements, so that they can be pasted from a log. Keeps line breaks that may have a meaning.
pub(super) fn one_line(sql: &str) -> String {
    let is_closed = |line: &str| {
        ['"', '\'']
            .iter()
            .all(|quote| line.matches(*quote).count().is_multiple_of(2))
    };
    if sql.contains("--") || sql.contains(" AS $") || !sql.lines().all(is_closed) {
        return sql.to_owned();
    }
    sql.lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .collect::<Vec<_>>()
        .join(" ")
}
