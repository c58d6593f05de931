//! Computes and compares fingerprints of a table's definition, to detect row changes that are missing from the stream.
//!
//! The stream lacks changes in two cases, and the server reports neither:
//! - A table was taken out of the publication and added again. The changes in between never arrive.
//! - A schema change altered the values of existing rows, and the server streams no row changes for it. Examples:
//!   `alter column … type … using …` with the same type, a column that was dropped and added again, two columns that
//!   swapped names, a renamed enum label, a partition that was attached, detached, dropped or truncated.
//!
//! So driftless compares a table's current fingerprint with its fingerprint at the last copy. If row changes may be
//! missing, that is a gap of this table, which a resync closes.
//!
//! Invariants:
//! - A change that driftless applies to the destination is not a gap: one column added without a table rewrite, a new
//!   enum label, `TRUNCATE`.
//! - A change that leaves all values as they are is not a gap: `VACUUM FULL`, `CLUSTER`, `pg_repack`, a new default.
//!   But a rewrite of a partition is one, because it looks like a `TRUNCATE` of that partition alone.
//! - Another name or key is a gap, and so is a column that was dropped, renamed or given another type. An operator who
//!   repeats such a change at the destination may get other values.
//! - If in doubt, a change counts as a gap.
//! - Only parts that both fingerprints have are compared.
//!
//! A fingerprint is a text of parts, `<letter>:<value>`, separated by semicolons. Objects appear with their ids, and
//! the names of columns and labels as hashes of 64 bits:
//!
//! | part | holds |
//! |---|---|
//! | `p` | how the table is published |
//! | `n` | the table's name, and the `attnum` of each column of its key, separated by dots |
//! | `c` | columns by `attnum`, separated by commas: name and type, `+` if the catalog holds its value for older rows |
//! | `h` | object id of the table or its first partition, number of its file, object id of its TOAST table |
//! | `l` | [`TableDefinition::partitions`], each followed by a comma, or `,` for none |
//! | `a` | a hash of the last transaction that altered each column |
//! | `e` | its enums and composite types, separated by commas: `<type>=` and their parts in order, separated by dots |

use std::collections::BTreeSet;

use sha2::{Digest as _, Sha256};

use crate::table_definition::{TableDefinition, UserType, UserTypeKind};

/// Returns the fingerprint of a table. `shape` must have just been read from the table's server.
pub(crate) fn of(shape: &TableDefinition) -> String {
    let mut columns: Vec<String> = Vec::new();
    for column in &shape.columns {
        let attnum = usize::try_from(column.number).unwrap_or_default();
        columns.resize(columns.len().max(attnum + 1), String::new());
        let kept = if column.older.is_some() { "+" } else { "" };
        columns[attnum] = format!(
            "{}={}.{}{kept}",
            hash(&column.name),
            column.type_oid,
            column.typmod
        );
    }
    // Transaction numbers wrap around, and a column keeps its number for ever. So they have no order.
    let altered = shape
        .columns
        .iter()
        .map(|column| column.altered.to_string());
    let altered = hash(&altered.collect::<Vec<_>>().join("."));
    let parts_of = |one: &UserType| match &one.kind {
        UserTypeKind::Enum(labels) => Vec::from_iter(labels.iter().map(|label| hash(label))),
        UserTypeKind::Composite(fields) => fields.iter().map(|(name, ..)| hash(name)).collect(),
    };
    let enums = Vec::from_iter(
        shape
            .types
            .iter()
            .map(|one| format!("{}={}", one.oid, parts_of(one).join("."))),
    )
    .join(",");
    let heap = shape.heap.map(|number| number.to_string()).join(".");
    let partitions = shape.partitions.join(",") + ",";
    let key = shape
        .key
        .iter()
        .map(|&index| shape.columns[index].number.to_string());
    let identity = [hash(&shape.full_name())]
        .into_iter()
        .chain(key)
        .collect::<Vec<_>>()
        .join(".");
    let parts = [
        ("p", &shape.published),
        ("n", &identity),
        ("c", &columns.join(",")),
        ("h", &heap),
        ("l", &partitions),
        ("a", &altered),
        ("e", &enums),
    ];
    let parts = parts.iter().filter(|(_, value)| !value.is_empty());
    parts
        .map(|(letter, value)| format!("{letter}:{value}"))
        .collect::<Vec<_>>()
        .join(";")
}

/// Returns a digest of what creates the table again; `None` if it has no script. Rewrites do not change it.
pub(crate) fn definition(shape: &TableDefinition) -> Option<String> {
    if shape.script.table.is_empty() {
        return None;
    }
    let TableDefinition {
        script,
        constraints,
        indexes,
        identity,
        identity_index,
        ..
    } = shape;
    serde_json::to_string(&(script, constraints, indexes, identity, identity_index))
        .ok()
        .map(|text| hash(&text))
}

fn hash(name: &str) -> String {
    hex::encode(&Sha256::digest(name)[..8])
}

/// Whether the stream contains every row change made between the fingerprints `before` and `now`, see
/// [`driftless_core::row_store::TableFingerprint::is_continuous`].
pub(crate) fn is_gapless(before: &str, now: &str) -> bool {
    let differs = |letter: &str, differs: fn(&str, &str) -> bool| match (
        part(before, letter),
        part(now, letter),
    ) {
        (Some(before), Some(now)) => differs(before, now),
        _ => false,
    };
    let rewrite = match (part(before, "h"), part(now, "h")) {
        (Some(before), Some(now)) => TableRewriteKind::between(before, now),
        _ => TableRewriteKind::None,
    };
    let is_gap = differs("p", |before, now| before != now)
        || differs("n", |before, now| before != now)
        || differs("c", has_lost_column)
        // Two new columns may have had the same name, one after the other, and the stream has only names.
        || differs("c", |before, now| columns(now).len() > columns(before).len() + 1)
        || differs("l", has_regrouped_rows)
        || differs("e", has_renamed_label)
        || rewrite == TableRewriteKind::Alter && differs("a", |before, now| before != now)
        || rewrite != TableRewriteKind::None && differs("c", has_backfilled_column);
    !is_gap
}

fn part<'t>(text: &'t str, letter: &str) -> Option<&'t str> {
    text.split(';')
        .find_map(|part| part.strip_prefix(letter)?.strip_prefix(':'))
}

/// The kind of statement that has rewritten all rows of a table between two fingerprints.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TableRewriteKind {
    None,
    /// `VACUUM FULL`, `CLUSTER` or `TRUNCATE`, which keep the TOAST table.
    Keep,
    /// `ALTER TABLE` or `pg_repack`, which create a new TOAST table. If a table has no TOAST table, driftless cannot
    /// tell the statements apart, and every rewrite counts as this kind.
    Alter,
}

impl TableRewriteKind {
    fn between(before: &str, now: &str) -> Self {
        let numbers = |text: &str| {
            <[u32; 3]>::try_from(
                text.split('.')
                    .flat_map(str::parse::<u32>)
                    .collect::<Vec<_>>(),
            )
        };
        match (numbers(before), numbers(now)) {
            // Another partition is now the first, so the file numbers cannot be compared.
            (Ok([table, ..]), Ok([other, ..])) if table != other => Self::None,
            (Ok([_, file, _]), Ok([_, same, _])) if file == same => Self::None,
            (Ok([.., toast]), Ok([.., same])) if toast == same && toast != 0 => Self::Keep,
            (Ok(_), Ok(_)) => Self::Alter,
            _ => Self::None,
        }
    }
}

/// Whether a partition has left with its rows, was rewritten, or has come with rows.
fn has_regrouped_rows(before: &str, now: &str) -> bool {
    let [old, new] = [before, now].map(|all| {
        all.split(',')
            .map(|one| one.trim_end_matches('+'))
            .collect::<BTreeSet<_>>()
    });
    !old.is_subset(&new)
        || now
            .split(',')
            .any(|one| !one.ends_with('+') && !old.contains(one))
}

/// Parses a fingerprint's part `c` into the name, type and `+` flag of each column, indexed by `attnum`. `+` means that
/// rows older than the column do not store its value: the catalog holds one value for them all.
fn columns(part: &str) -> Vec<(&str, &str, bool)> {
    fn column(text: &str) -> (&str, &str, bool) {
        let (name, rest) = text.split_once('=').unwrap_or((text, ""));
        (name, rest.trim_end_matches('+'), rest.ends_with('+'))
    }
    part.split(',').map(column).collect()
}

/// Whether a column no longer has its number (`attnum`), name and type.
fn has_lost_column(before: &str, now: &str) -> bool {
    let now = columns(now);
    let is_kept = |attnum: usize, name, kind| {
        now.get(attnum)
            .is_some_and(|one| (one.0, one.1) == (name, kind))
    };
    columns(before)
        .into_iter()
        .enumerate()
        .any(|(attnum, (name, kind, _))| !name.is_empty() && !is_kept(attnum, name, kind))
}

/// Whether a table rewrite may have written a column's values into existing rows. True if a column lacks the `+` flag
/// in `now`, and either is new or had the flag in `before`. [`columns`] explains the flag.
fn has_backfilled_column(before: &str, now: &str) -> bool {
    let before = columns(before);
    let was_filled = |attnum: usize, name| {
        before
            .get(attnum)
            .is_some_and(|(old, _, kept)| *old == name && !kept)
    };
    columns(now)
        .iter()
        .enumerate()
        .any(|(attnum, (name, _, kept))| !name.is_empty() && !kept && !was_filled(attnum, *name))
}

/// Whether an enum label was renamed. PostgreSQL cannot drop or reorder labels, so a missing or moved label means a
/// rename. The same finds a composite type that has lost an attribute.
fn has_renamed_label(before: &str, now: &str) -> bool {
    before
        .split(',')
        .filter_map(|one| one.split_once('='))
        .any(|(name, labels)| {
            let same = now
                .split(',')
                .filter_map(|one| one.split_once('='))
                .find(|(other, _)| *other == name);
            let Some((_, now)) = same else { return false };
            let mut now = now.split('.');
            !labels
                .split('.')
                .all(|label| now.any(|other| other == label))
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table_definition::ColumnDefinition;

    /// Builds a table of text columns, each with its `attnum` and the transaction that altered it.
    fn table(columns: &[(&str, i16, u32)]) -> TableDefinition {
        let column = |&(name, number, altered): &(&str, i16, u32)| {
            let older = name.ends_with('+').then(|| "5".to_owned());
            ColumnDefinition {
                name: name.trim_end_matches('+').into(),
                number,
                altered,
                older,
                ..ColumnDefinition::default()
            }
        };
        TableDefinition {
            published: "1.2.3".into(),
            columns: columns.iter().map(column).collect(),
            heap: [10, 11, 12],
            ..TableDefinition::default()
        }
    }

    fn with_heap(shape: TableDefinition, heap: [u32; 3]) -> TableDefinition {
        TableDefinition { heap, ..shape }
    }

    fn with_labels(labels: &[&str]) -> TableDefinition {
        let kind = UserTypeKind::Enum(labels.iter().map(|label| (*label).to_owned()).collect());
        TableDefinition {
            types: vec![UserType {
                name: "mood".into(),
                kind,
                ..UserType::default()
            }],
            ..table(&[("a", 1, 7)])
        }
    }

    #[test]
    fn only_table_changes_missing_from_the_stream_are_a_gap() {
        let plain = || table(&[("a", 1, 7), ("b", 2, 7)]);
        let flat = || with_heap(plain(), [10, 11, 0]);
        let wider = |column| table(&[("a", 1, 7), ("b", 2, 7), (column, 3, 9)]);
        let mut retyped = with_heap(table(&[("a", 1, 7), ("b", 2, 9)]), [10, 13, 14]);
        retyped.columns[1].type_oid = 20;
        for (what, before, now, is_gap) in [
            ("nothing", plain(), plain(), false),
            (
                "removed from the publication and added again",
                plain(),
                TableDefinition {
                    published: "1.2.4".into(),
                    ..plain()
                },
                true,
            ),
            (
                "names swapped",
                plain(),
                table(&[("b", 1, 9), ("a", 2, 9)]),
                true,
            ),
            (
                "a column dropped and added again",
                plain(),
                table(&[("a", 1, 7), ("b", 3, 9)]),
                true,
            ),
            (
                "a column renamed",
                plain(),
                table(&[("a", 1, 7), ("c", 2, 9)]),
                true,
            ),
            ("a column dropped", plain(), table(&[("b", 2, 7)]), true),
            (
                "another name",
                plain(),
                TableDefinition {
                    name: "u".into(),
                    ..plain()
                },
                true,
            ),
            (
                "another key",
                plain(),
                TableDefinition {
                    key: vec![1],
                    ..plain()
                },
                true,
            ),
            ("a column added", plain(), wider("c"), false),
            (
                "a new column replaced",
                plain(),
                table(&[("a", 1, 7), ("b", 2, 7), ("c", 4, 9)]),
                true,
            ),
            ("another type", plain(), retyped, true),
            (
                "another default",
                plain(),
                table(&[("a", 1, 7), ("b", 2, 9)]),
                false,
            ),
            (
                "vacuum full",
                plain(),
                with_heap(plain(), [10, 13, 12]),
                false,
            ),
            (
                "pg_repack",
                plain(),
                with_heap(plain(), [10, 13, 14]),
                false,
            ),
            (
                "truncated, without a TOAST table",
                flat(),
                with_heap(flat(), [10, 13, 0]),
                false,
            ),
            (
                "another first partition",
                plain(),
                with_heap(table(&[("a", 1, 7), ("b", 2, 9)]), [20, 21, 22]),
                false,
            ),
            (
                "altered in place",
                plain(),
                with_heap(table(&[("a", 1, 7), ("b", 2, 9)]), [10, 13, 14]),
                true,
            ),
            (
                "altered in place, without a TOAST table",
                flat(),
                with_heap(table(&[("a", 1, 7), ("b", 2, 9)]), [10, 13, 0]),
                true,
            ),
            (
                "a column added, then rewritten",
                plain(),
                with_heap(wider("c"), [10, 13, 12]),
                true,
            ),
            (
                "a column added, then truncated",
                plain(),
                with_heap(wider("c+"), [10, 13, 12]),
                false,
            ),
            (
                "rewritten after a column was added",
                wider("c+"),
                with_heap(wider("c"), [10, 13, 12]),
                true,
            ),
            (
                "a label added",
                with_labels(&["x", "y"]),
                with_labels(&["x", "new", "y"]),
                false,
            ),
            (
                "a label renamed",
                with_labels(&["x", "y"]),
                with_labels(&["x", "new"]),
                true,
            ),
            (
                "labels swapped",
                with_labels(&["x", "y"]),
                with_labels(&["y", "x"]),
                true,
            ),
        ] {
            let before = of(&before);
            let now = of(&now);
            assert_eq!(
                is_gapless(&before, &now),
                !is_gap,
                "{what}: {before} and {now}"
            );
            assert!(
                is_gapless("", &now) && is_gapless(&before, ""),
                "{what}: another release wrote no fingerprint"
            );
        }
    }

    #[test]
    fn an_altered_column_is_a_gap_however_old_the_table_is() {
        for (created, altered) in [(7, 7 + (1 << 31)), (7, u32::MAX), (u32::MAX, 7), (9, 7)] {
            let before = table(&[("a", 1, created), ("b", 2, created)]);
            let now = with_heap(table(&[("a", 1, created), ("b", 2, altered)]), [10, 13, 14]);
            assert!(!is_gapless(&of(&before), &of(&now)), "{created} {altered}");
        }
    }

    #[test]
    fn a_stored_transaction_number_is_a_gap_only_after_a_rewrite() {
        let stored = "h:10.11.12;a:7";
        let now = table(&[("a", 1, 7)]);
        assert!(is_gapless(stored, &of(&now)));
        assert!(!is_gapless(stored, &of(&with_heap(now, [10, 13, 14]))));
    }
}
