//! Records which tables a snapshot has, and in which definitions.
//!
//! A stream of rows says nothing of a migration, so a restore shows one only if it begins with a later snapshot. The
//! [`SnapshotTableCoverage`] of the newest snapshot therefore decides whether another one is due, and what a restore
//! must warn of. See `docs/decisions/0038-a-snapshot-follows-each-migration.md`.

use std::collections::BTreeMap;
use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::row_store::TableFingerprint;
use serde::{Deserialize, Serialize};

use crate::record_codec::{kind, put, put_texts, take, take_texts};
use crate::{
    JournalDisk, JournalEventRecord, JournalKeyring, JournalReadOutcome, JournalReader,
    JournalSnapshot,
};

/// The tables of a snapshot. Empty for a source without [`TableFingerprint`]s.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotTableCoverage {
    /// The tables that the snapshot has, by name.
    pub(crate) tables: BTreeMap<String, RecordedTableFingerprint>,
    /// How they differ from the source's, and from those of the snapshot before.
    pub differences: TableDifferences,
}

/// The names of the tables that a snapshot lacks, or has in another way than the snapshot before it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableDifferences {
    /// Those that the source does not stream.
    pub left_out: Vec<String>,
    /// Those that were created, altered or newly left out between both snapshots, at an unknown time.
    pub altered: Vec<String>,
    /// Those that the source has lost between both.
    pub dropped: Vec<String>,
}

/// The texts of a [`TableFingerprint`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RecordedTableFingerprint {
    id: String,
    fingerprint: String,
    definition: Option<String>,
}

impl RecordedTableFingerprint {
    fn describes(&self, now: &TableFingerprint) -> bool {
        self.id == now.id
            && (now.is_continuous)(&self.fingerprint, &now.fingerprint)
            && (now.definition.is_none() || self.definition == now.definition)
    }
}

/// A coverage that names no table, as a backup has it: only the differences are kept there.
impl From<TableDifferences> for SnapshotTableCoverage {
    fn from(differences: TableDifferences) -> Self {
        Self {
            differences,
            ..Self::default()
        }
    }
}

impl SnapshotTableCoverage {
    /// Describes a snapshot of `tables` that follows the one described by `before`.
    pub(crate) fn new(
        tables: Vec<(String, TableFingerprint)>,
        left_out: Vec<String>,
        before: &Self,
    ) -> Self {
        let is_known = |name, stamp| {
            before
                .tables
                .get(name)
                .is_some_and(|known| known.describes(stamp))
        };
        let altered = tables
            .iter()
            .filter(|(name, stamp)| !is_known(name, stamp))
            .map(|(name, _)| name);
        let newly_left_out = left_out
            .iter()
            .filter(|name| !before.differences.left_out.contains(name));
        let altered = altered.chain(newly_left_out).cloned().collect();
        let recorded = |TableFingerprint {
                            id,
                            fingerprint,
                            definition,
                            ..
                        }| RecordedTableFingerprint {
            id,
            fingerprint,
            definition,
        };
        let tables: BTreeMap<_, _> = tables
            .into_iter()
            .map(|(name, stamp)| (name, recorded(stamp)))
            .collect();
        let dropped = before
            .tables
            .keys()
            .filter(|name| !tables.contains_key(*name) && !left_out.contains(name));
        let dropped = dropped.cloned().collect();
        Self {
            tables,
            differences: TableDifferences {
                left_out,
                altered,
                dropped,
            },
        }
    }

    /// Reads the coverage of `snapshot`, which comes before its first page.
    ///
    /// # Errors
    /// PositionLost, when the journal no longer has the snapshot; Corrupt, when its beginning is damaged.
    pub fn read(
        disk: &Arc<dyn JournalDisk>,
        keys: &JournalKeyring,
        snapshot: &JournalSnapshot,
    ) -> Result<Self> {
        let mut found = Self::default();
        JournalReader::at_sequence(Arc::clone(disk), keys.clone(), snapshot.began)?.skip_until(
            snapshot.ended,
            |next, _| {
                if let JournalReadOutcome::Note(JournalEventRecord::Covers(coverage)) = next {
                    found.clone_from(coverage);
                }
                matches!(
                    next,
                    JournalReadOutcome::Note(JournalEventRecord::Covers(_))
                        | JournalReadOutcome::Page(_)
                )
            },
        )?;
        Ok(found)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put(out, (kind::COVERS, self.tables.len() as u32));
        for (name, stamp) in &self.tables {
            put(
                out,
                (
                    &**name,
                    &*stamp.id,
                    &*stamp.fingerprint,
                    stamp.definition.as_deref(),
                ),
            );
        }
        let TableDifferences {
            left_out,
            altered,
            dropped,
        } = &self.differences;
        [left_out, altered, dropped]
            .into_iter()
            .for_each(|names| put_texts(out, names));
    }

    /// Decodes what follows the record's kind.
    pub(crate) fn decode(rest: &mut &[u8]) -> Result<Self> {
        let mut tables = BTreeMap::new();
        for _ in 0..take::<u32>(rest)? {
            let (name, id, fingerprint, definition): (&str, &str, &str, Option<&str>) = take(rest)?;
            let id = id.into();
            let fingerprint = fingerprint.into();
            let definition = definition.map(str::to_owned);
            tables.insert(
                name.to_owned(),
                RecordedTableFingerprint {
                    id,
                    fingerprint,
                    definition,
                },
            );
        }
        let left_out = take_texts(rest)?;
        let altered = take_texts(rest)?;
        let dropped = take_texts(rest)?;
        Ok(Self {
            tables,
            differences: TableDifferences {
                left_out,
                altered,
                dropped,
            },
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    fn table(
        id: &str,
        fingerprint: &str,
        definition: Option<&str>,
    ) -> Vec<(String, TableFingerprint)> {
        let id = id.into();
        let fingerprint = fingerprint.into();
        let definition = definition.map(str::to_owned);
        vec![(
            "t".into(),
            TableFingerprint {
                id,
                fingerprint,
                definition,
                is_continuous: |before, now| now.starts_with(before),
            },
        )]
    }

    pub(crate) fn example() -> SnapshotTableCoverage {
        SnapshotTableCoverage::new(
            table("1", "a", Some("x")),
            vec!["keyless".into()],
            &SnapshotTableCoverage::default(),
        )
    }

    #[test]
    fn only_what_a_restore_would_lack_counts_as_altered() {
        for (what, tables, without, altered) in [
            ("nothing", table("1", "a", Some("x")), "keyless", &[][..]),
            (
                "a change that the stream has",
                table("1", "ab", Some("x")),
                "keyless",
                &[],
            ),
            (
                "the definition is no longer known",
                table("1", "a", None),
                "keyless",
                &[],
            ),
            ("dropped", Vec::new(), "keyless", &[]),
            (
                "created again",
                table("2", "a", Some("x")),
                "keyless",
                &["t"],
            ),
            ("rewritten", table("1", "b", Some("x")), "keyless", &["t"]),
            (
                "another definition",
                table("1", "a", Some("y")),
                "keyless",
                &["t"],
            ),
            ("left out", Vec::new(), "t", &["t"]),
        ] {
            let found =
                SnapshotTableCoverage::new(tables, vec![without.into()], &example()).differences;
            assert_eq!(found.altered, altered, "{what}");
            assert_eq!(found.dropped.is_empty(), what != "dropped", "{what}");
        }
    }
}
