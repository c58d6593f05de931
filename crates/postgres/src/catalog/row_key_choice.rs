//! Chooses the key that identifies the rows of a table, or says why there is none.
//!
//! A usable key is an index that is unique, valid, not partial and not deferrable. It consists of NOT NULL columns,
//! none of which is generated or an expression. If several indexes qualify, driftless prefers the table's replica
//! identity, then the primary key, then the first unique index by name.
//!
//! A deferrable key is not usable because one statement may swap the keys of two rows. If the sink applied these two
//! changes one after the other, one row would overwrite the other.

use crate::sql_name::quoted;
use crate::table_definition::{ColumnDefinition, ReplicaIdentity, TableDefinition};

/// The properties of an index that decide whether it is a usable key.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyIndexCandidate {
    pub name: String,
    pub primary: bool,
    pub identity: bool,
    pub unique: bool,
    pub immediate: bool,
    pub partial: bool,
    pub valid: bool,
    /// Numbers of the key columns; 0 stands for an expression. `INCLUDE` columns are left out.
    pub columns: Vec<i16>,
}

impl KeyIndexCandidate {
    /// Returns why this index of the table `shape` is not a usable key; `None` if it is one.
    fn flaw(&self, shape: &TableDefinition) -> Option<&'static str> {
        let all = |test: fn(&ColumnDefinition) -> bool| {
            self.columns.iter().all(|&number| {
                shape
                    .all_columns()
                    .any(|column| column.number == number && test(column))
            })
        };
        if !self.unique {
            Some("is not unique")
        } else if !self.immediate {
            Some("is deferrable")
        } else if self.partial {
            Some("is partial")
        } else if !self.valid {
            Some("is not valid")
        } else if !all(|_| true) {
            Some("contains an expression")
        } else if !all(|column| column.not_null) {
            Some("contains a nullable column")
        } else if shape
            .generated
            .iter()
            .any(|generated| self.columns.contains(&generated.column.number))
        {
            Some("contains a generated column")
        } else {
            None
        }
    }
}

/// Chooses one of the indexes `candidates` as the key of table `shape`. If `tail` is set, requires that the server logs
/// the key with every change. `partition_fixes` has a statement for each partition that does not.
///
/// # Errors
/// The reason why the table has no usable key, and how to fix that.
pub(crate) fn choose<'c>(
    shape: &TableDefinition,
    candidates: &'c [KeyIndexCandidate],
    partition_fixes: &[String],
    tail: bool,
) -> Result<&'c KeyIndexCandidate, String> {
    let named = candidates
        .iter()
        .find(|index| index.identity)
        .filter(|_| shape.identity == ReplicaIdentity::Index);
    let primary = candidates.iter().find(|index| index.primary);
    let usable = |index: &&KeyIndexCandidate| index.flaw(shape).is_none();
    let first_other = candidates
        .iter()
        .filter(usable)
        .min_by(|a, b| a.name.cmp(&b.name));
    let Some(key) = named.or(primary.filter(usable)).or(first_other) else {
        return Err(match primary {
            Some(primary) => format!(
                "its primary key {:?} {}, and it has no other usable key",
                primary.name,
                primary.flaw(shape).unwrap_or("is not usable")
            ),
            None => "it has no primary key and no usable unique index (not deferrable, not partial, without nullable \
                     columns)".to_owned(),
        });
    };
    if let Some(flaw) = key.flaw(shape) {
        return Err(format!(
            "its replica identity uses the index {:?}, which {flaw}",
            key.name
        ));
    }
    if tail {
        require_logged_key(shape, key, partition_fixes)?;
    }
    Ok(key)
}

/// Fails unless the server logs this key with every change.
fn require_logged_key(
    shape: &TableDefinition,
    key: &KeyIndexCandidate,
    partition_fixes: &[String],
) -> Result<(), String> {
    let table = shape.table_name();
    if shape.unlogged {
        return Err(format!(
            "it is unlogged, so its changes are not in the WAL; run: alter table {table} set logged"
        ));
    }
    let enough = match shape.identity {
        ReplicaIdentity::Full => true,
        ReplicaIdentity::Default => key.primary,
        ReplicaIdentity::Index => key.identity,
        ReplicaIdentity::Nothing => false,
    };
    if !enough {
        let index = if key.primary {
            "default".to_owned()
        } else {
            format!("using index {}", quoted(&key.name))
        };
        return Err(format!(
            "its replica identity does not log the key {:?}, so its updates would fail once it is published; run: \
             alter table {table} replica identity {index}",
            key.name
        ));
    }
    if !partition_fixes.is_empty() {
        return Err(format!(
            "some of its partitions are unlogged, or have another replica identity; run: {}",
            partition_fixes.join(" ")
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table_definition::GeneratedColumn;

    fn index(name: &str) -> KeyIndexCandidate {
        KeyIndexCandidate {
            name: name.into(),
            unique: true,
            immediate: true,
            valid: true,
            columns: vec![1],
            ..KeyIndexCandidate::default()
        }
    }

    fn table() -> TableDefinition {
        let column = |number| ColumnDefinition {
            number,
            not_null: number != 2,
            ..ColumnDefinition::default()
        };
        TableDefinition {
            columns: [1, 2, 4].map(column).into(),
            generated: vec![GeneratedColumn {
                column: column(3),
                is_virtual: false,
            }],
            ..TableDefinition::default()
        }
    }

    #[test]
    fn primary_key_is_used_unless_replica_identity_names_an_index() {
        let candidates = [
            index("a"),
            KeyIndexCandidate {
                identity: true,
                ..index("i")
            },
            KeyIndexCandidate {
                primary: true,
                ..index("p")
            },
        ];
        assert_eq!(choose(&table(), &candidates, &[], true).unwrap().name, "p");
        let named = TableDefinition {
            identity: ReplicaIdentity::Index,
            ..table()
        };
        assert_eq!(choose(&named, &candidates, &[], true).unwrap().name, "i");
    }

    #[test]
    fn index_that_does_not_identify_rows_is_no_key() {
        let flaws: [fn(&mut KeyIndexCandidate); 7] = [
            |index| index.unique = false,
            |index| index.immediate = false,
            |index| index.partial = true,
            |index| index.valid = false,
            |index| index.columns = vec![1, 0],
            |index| index.columns = vec![2],
            |index| index.columns = vec![3],
        ];
        for flaw in flaws {
            let mut candidate = KeyIndexCandidate {
                primary: true,
                ..index("p")
            };
            flaw(&mut candidate);
            assert!(
                choose(&table(), std::slice::from_ref(&candidate), &[], false).is_err(),
                "{candidate:?}"
            );
            let both = [candidate.clone(), index("u")];
            assert_eq!(
                choose(&table(), &both, &[], false).unwrap().name,
                "u",
                "{candidate:?}"
            );
            // The table can be scanned, but the log would not contain this key.
            assert!(
                choose(&table(), &both, &[], true)
                    .unwrap_err()
                    .contains("using index \"u\"")
            );
        }
    }

    #[test]
    fn a_table_is_followed_only_if_its_log_carries_the_key() {
        let primary = [KeyIndexCandidate {
            primary: true,
            ..index("p")
        }];
        let follow = |shape: TableDefinition, partition_fixes: &[String]| {
            choose(&shape, &primary, partition_fixes, false).unwrap();
            choose(&shape, &primary, partition_fixes, true).map(|_| ())
        };
        follow(table(), &[]).unwrap();
        follow(
            TableDefinition {
                identity: ReplicaIdentity::Full,
                ..table()
            },
            &[],
        )
        .unwrap();
        let unidentified = TableDefinition {
            identity: ReplicaIdentity::Nothing,
            ..table()
        };
        assert!(
            follow(unidentified, &[])
                .unwrap_err()
                .contains("replica identity default")
        );
        assert!(
            follow(
                TableDefinition {
                    unlogged: true,
                    ..table()
                },
                &[]
            )
            .unwrap_err()
            .contains("set logged")
        );
        assert!(follow(table(), &["p1".into()]).unwrap_err().contains("p1"));
    }
}
