//! Finds tables whose changes should be in the stream but are not. For example, a table was created after the stream's
//! pin, or an operator published it by hand. Or the table or the publication was dropped, recreated or altered. The
//! server does not always report these events.
//!
//! driftless compares the catalog with the tables of the last pin to decide whether the stream must end. Invariants:
//! - A new table ends the stream only if the next pin can add it. A pin cannot add a table that another role owns.
//! - If only an operator can add a table, driftless reports what to do. The stream continues, even after a restart.
//! - If changes of a table may be missing, the stream ends at once, even if only an operator can fix the cause. The
//!   server does not report such a loss, so the table would just look idle.
//! - A renamed table also ends the stream. driftless recognizes the table by its object id.
//! - A published table that can no longer be replicated is an error, because the stream still brings its changes.

use std::collections::{BTreeMap, BTreeSet};

use driftless_core::error::{Error, Result};
use tokio_postgres::Client;

use crate::admin::publication::{self, PublicationState};
use crate::admin::write_obstacles::{self, UnpublishableRelation};
use crate::catalog::{DiscoveredTables, UnsupportedTable};
use crate::errors::translate;
use crate::session::TypedQueries as _;
use crate::sql_name::{TableName, quoted};
use crate::table_definition::TableDefinition;
use crate::table_fingerprint;

pub(crate) type TableStates = BTreeMap<TableName, RecordedTableState>;

/// The state of a table, recorded to detect later changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RecordedTableState {
    /// The object id, which distinguishes the table from earlier ones of the same name.
    pub(crate) oid: u32,
    /// How the table is published, see [`PublicationState::fingerprint`]; empty if unknown.
    pub(crate) published: String,
    /// The parts of the table's definition that show whether the stream may have missed changes, see [`table_fingerprint`].
    definition: String,
}

impl RecordedTableState {
    /// Whether the stream has every change made to the table between the catalog states `self` and `now`.
    fn has_no_gap_until(&self, now: &Self) -> bool {
        let is_published_alike = self.published.is_empty() || self.published == now.published;
        self.oid == now.oid
            && is_published_alike
            && table_fingerprint::is_gapless(&self.definition, &now.definition)
    }
}

/// The differences between the source's catalog now and at the last pin.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CatalogDifferences {
    /// Tables whose copy may be incomplete. Such a table was removed from the publication, was altered, or was
    /// published by hand and never copied.
    pub(crate) incomplete: Vec<TableName>,
    /// Whether the publication is gone.
    is_unpublished: bool,
    /// Renamed tables: the old name, then the new one.
    pub(crate) renamed: Vec<(TableName, TableName)>,
    /// Tables that the next pin adds.
    pub(crate) added: Vec<TableName>,
    /// The tables for which an operator must act.
    pub(crate) blocked: Vec<String>,
    /// A message for the operator: why the `blocked` tables are not replicated, and which statements to run.
    pub(crate) why: String,
    /// Tables that are in the stream and can no longer be replicated.
    pub(crate) unreplicable: Vec<UnsupportedTable>,
}

/// The current state of the source's tables and of the publication.
#[derive(Clone, Debug, Default)]
struct PublishedTableState<'a> {
    publication: &'a str,
    /// Matching tables that can be replicated.
    found: TableStates,
    /// Matching tables that cannot be replicated.
    refused: &'a [UnsupportedTable],
    state: PublicationState,
    /// Published tables whose updates the server refuses.
    broken: Vec<TableName>,
    /// Unpublished tables and their partitions whose updates the server would refuse if driftless published them.
    unpublishable: Vec<UnpublishableRelation>,
    /// Unpublished tables that the role may not add to the publication.
    foreign: BTreeSet<TableName>,
    /// Whether the configuration lets driftless alter the publication.
    manage: bool,
}

/// Returns the state of each of `tables`, by name.
pub(crate) fn states(tables: &[TableDefinition]) -> TableStates {
    let known = |shape: &TableDefinition| RecordedTableState {
        oid: shape.oid,
        definition: table_fingerprint::of(shape),
        published: String::new(),
    };
    tables
        .iter()
        .map(|shape| (TableName::new(&shape.schema, &shape.name), known(shape)))
        .collect()
}

/// Reads the catalog and compares it with `known`, the tables of the last pin. If `known` is `None`, sets it to the
/// published tables.
pub(crate) async fn diff(
    client: &Client,
    publication: (&str, bool),
    found: &DiscoveredTables,
    known: &mut Option<TableStates>,
) -> Result<CatalogDifferences> {
    let Some(facts) = PublishedTableState::read(client, publication, found).await? else {
        // The publication is gone. From version 18 on, the server does not report that: it only sends no more changes.
        return Ok(CatalogDifferences {
            is_unpublished: true,
            ..CatalogDifferences::default()
        });
    };
    let known = known.get_or_insert_with(|| facts.published());
    let diff = facts.compare(known);
    for (table, now) in facts.found {
        if let Some(before) = known
            .get_mut(&table)
            .filter(|before| before.has_no_gap_until(&now))
        {
            *before = now;
        }
    }
    Ok(diff)
}

/// Returns the tables that a new pin of a stream can include. Leaves out tables for which an operator must act first.
///
/// # Errors
/// Refused if a published table can no longer be replicated, unless it is known to be `stale`.
pub(crate) async fn pinnable(
    client: &Client,
    publication: (&str, bool),
    found: &DiscoveredTables,
    stale: &BTreeSet<String>,
) -> Result<TableStates> {
    let Some(mut facts) = PublishedTableState::read(client, publication, found).await? else {
        return Ok(states(&found.tables));
    };
    let mut diff = facts.compare(&TableStates::new());
    diff.leave_out(stale);
    refuse(&diff.unreplicable)?;
    let blocked = facts.blocked();
    // If all tables are blocked, return them all: publishing them fails, and the error tells the operator what to do.
    if blocked.len() < facts.found.len() {
        facts.found.retain(|table, _| !blocked.contains(table));
    }
    Ok(facts.found)
}

/// Fails if `lost` is not empty. `lost` lists published tables that can no longer be replicated.
///
/// # Errors
/// Refused, naming all tables.
pub(crate) fn refuse(lost: &[UnsupportedTable]) -> Result<()> {
    if lost.is_empty() {
        return Ok(());
    }
    Err(Error::refused(format!(
        "cannot follow PostgreSQL: these tables can no longer be replicated: {}; fix these tables, or leave them out: \
         add \"!schema.table\" to `tables`",
        lost.iter().map(|refusal| format!("{}: {}", refusal.table, refusal.why)).collect::<Vec<_>>().join("; ")
    ))
    .in_tables(lost.iter().map(|refusal| &refusal.table)))
}

impl<'a> PublishedTableState<'a> {
    async fn read(
        client: &Client,
        (name, manage): (&'a str, bool),
        found: &'a DiscoveredTables,
    ) -> Result<Option<Self>> {
        let Some(state) = publication::inspect(client, name).await? else {
            return Ok(None);
        };
        let refused = &found.refused[..];
        let mut found = states(&found.tables);
        found
            .iter_mut()
            .for_each(|(name, table)| table.published = state.fingerprint(name));
        let broken = write_obstacles::roots(&write_obstacles::in_publication(client, name).await?);
        let mut facts = Self {
            publication: name,
            found,
            refused,
            state,
            broken,
            manage,
            ..Self::default()
        };
        for table in facts.missing() {
            // It may have left the publication because it was dropped after `found` was read.
            if !exists(client, facts.found[&table].oid).await? {
                facts.found.remove(&table);
                continue;
            }

            let one = BTreeSet::from([table.clone()]);
            let unpublishable = write_obstacles::in_tables(client, &one).await?;
            if !unpublishable.is_empty() {
                facts.unpublishable.extend(unpublishable);
            } else if !may_add(client, name, &one).await? {
                facts.foreign.insert(table);
            }
        }
        Ok(Some(facts))
    }

    fn missing(&self) -> BTreeSet<TableName> {
        self.found
            .keys()
            .filter(|table| !self.state.streams_all_changes(table))
            .cloned()
            .collect()
    }

    fn published(&self) -> TableStates {
        let found = self
            .found
            .iter()
            .filter(|(table, _)| self.state.streams_all_changes(table));
        found
            .map(|(name, table)| (name.clone(), table.clone()))
            .collect()
    }

    fn is_unpublishable(&self, table: &TableName) -> bool {
        self.unpublishable.iter().any(|one| one.root == *table)
    }

    /// Returns the tables that can be replicated only after an operator has acted.
    fn blocked(&self) -> BTreeSet<TableName> {
        let mut missing = self.missing();
        missing.retain(|table| {
            !self.manage || self.foreign.contains(table) || self.is_unpublishable(table)
        });
        missing
    }

    fn compare(&self, known: &TableStates) -> CatalogDifferences {
        let missing = self.missing();
        let blocked = self.blocked();
        let mut why: Vec<String> = self
            .refused
            .iter()
            .map(|r| format!("{}: {}", r.table, r.why))
            .collect();
        if !self.unpublishable.is_empty() {
            why.push(write_obstacles::explain(&self.unpublishable));
        }
        let mut by_hand = blocked
            .iter()
            .filter(|table| !self.is_unpublishable(table))
            .peekable();
        if by_hand.peek().is_some() {
            let reason = if self.manage {
                "only the owner of the tables and the publication may add them"
            } else {
                "manage.publication is off"
            };
            let tables = list(by_hand);
            let publication = quoted(self.publication);
            why.push(format!(
                "{tables}: not in the publication, and {reason}; run: alter publication {publication} add table \
                 {tables}"
            ));
        }
        if !self.broken.is_empty() {
            let statement = publication::removal_statement(self.publication, &self.broken);
            why.push(format!(
                "the source refuses updates of published tables because of their replica identity; run: {statement}"
            ));
        }
        let published = |refusal: &&UnsupportedTable| {
            self.state
                .tables
                .keys()
                .any(|table| table.text() == refusal.table)
        };
        let mut incomplete = Vec::new();
        let mut renamed = Vec::new();
        let mut added = Vec::new();
        for (table, now) in &self.found {
            let same_oid = known.iter().find(|(_, known)| known.oid == now.oid);
            if let (None, Some((before, _))) = (known.get(table), same_oid) {
                renamed.push((before.clone(), table.clone()));
                continue;
            }
            match (missing.contains(table), known.get(table)) {
                (false, Some(known)) if known.has_no_gap_until(now) => {}
                (true, None) if blocked.contains(table) => {}
                (true, None) => added.push(table.clone()),
                // The table was published by hand and never copied, or was altered, or is no longer published.
                (false, _) | (true, Some(_)) => incomplete.push(table.clone()),
            }
        }
        CatalogDifferences {
            incomplete,
            is_unpublished: false,
            renamed,
            added,
            blocked: self
                .refused
                .iter()
                .map(|one| one.table.clone())
                .chain(blocked.iter().map(TableName::text))
                .collect(),
            why: why.join("; "),
            unreplicable: self.refused.iter().filter(published).cloned().collect(),
        }
    }
}

impl CatalogDifferences {
    /// Forgets the differences of tables that the stream leaves out anyway.
    pub(crate) fn leave_out(&mut self, stale: &BTreeSet<String>) {
        let is_followed = |table: &TableName| !stale.contains(&table.text());
        self.incomplete.retain(is_followed);
        self.added.retain(is_followed);
        self.renamed.retain(|(_, now)| is_followed(now));
        self.unreplicable
            .retain(|refusal| !stale.contains(&refusal.table));
    }

    /// Returns why the stream must end, with the tables that need a resync; `None` if it can continue.
    pub(crate) fn gap(&self) -> Option<Error> {
        let renamed: Vec<_> = self
            .renamed
            .iter()
            .map(|(before, now)| format!("{before} is now {now}"))
            .collect();
        let what = match (&self.incomplete[..], &self.added[..]) {
            _ if self.is_unpublished => "the publication is gone; a resync follows".to_owned(),
            _ if !renamed.is_empty() => {
                format!(
                    "tables were renamed at the source: {}; a resync follows",
                    renamed.join(", ")
                )
            }
            ([], []) => return None,
            ([], added) => format!(
                "new tables of the source match `tables`: {}; driftless publishes them, and a resync copies them",
                list(added.iter())
            ),
            (incomplete, ..) => format!(
                "the stream lacks row changes of {}, because the table, its partitions or the publication were altered; \
                 a resync follows",
                list(incomplete.iter())
            ),
        };
        let tables = self
            .renamed
            .iter()
            .map(|(_, now)| now)
            .chain(&self.incomplete)
            .chain(&self.added);
        Some(
            Error::position_lost(format!("cannot follow PostgreSQL: {what}"))
                .in_tables(tables.map(TableName::text)),
        )
    }

    /// Postpones the copy of new tables: only reports them, and lets the stream continue. Copying them needs a new pin.
    /// That pin would wait for all open transactions, and replication of all tables would pause meanwhile.
    pub(crate) fn postpone(&mut self) {
        let added = std::mem::take(&mut self.added);
        self.blocked.extend(added.iter().map(TableName::text));
        let sep = if self.why.is_empty() { "" } else { "; " };
        self.why += &format!(
            "{sep}{}: not copied yet; driftless copies new tables when the source's currently open transactions have \
             ended (pg_stat_activity and pg_prepared_xacts show them)",
            list(added.iter())
        );
    }
}

fn list<'a>(tables: impl Iterator<Item = &'a TableName>) -> String {
    tables
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Whether the role may add `tables` to the publication. It needs the owner's rights to the publication and each table.
async fn may_add(client: &Client, publication: &str, tables: &BTreeSet<TableName>) -> Result<bool> {
    let (schemas, names): (Vec<_>, Vec<_>) = tables
        .iter()
        .map(|t| (t.schema.as_str(), t.name.as_str()))
        .unzip();
    let sql = "select coalesce((select pg_catalog.pg_has_role(pubowner, 'USAGE') from pg_catalog.pg_publication \
             where pubname = $1), false) \
           and coalesce(pg_catalog.bool_and(pg_catalog.pg_has_role(c.relowner, 'USAGE')), true) \
         from unnest($2::text[], $3::text[]) w(s, t) join pg_catalog.pg_namespace n on n.nspname = w.s \
           join pg_catalog.pg_class c on c.relnamespace = n.oid and c.relname = w.t";
    let may = client.value(sql, &[&publication, &schemas, &names]).await;
    may.map_err(|error| {
        translate(
            &error,
            "look up the owners of the tables and the publication",
        )
    })
}

async fn exists(client: &Client, oid: u32) -> Result<bool> {
    let sql = "select exists (select from pg_catalog.pg_class where oid = $1)";
    let found = client.value(sql, &[&oid]).await;
    found.map_err(|error| translate(&error, "look up a table that is not published"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tables(names: &[&str]) -> TableStates {
        // The oid of `a` is 7.
        let known = |name: &str| RecordedTableState {
            oid: u32::from(name.as_bytes()[0]) - 90,
            ..RecordedTableState::default()
        };
        names
            .iter()
            .map(|name| (TableName::new("public", *name), known(name)))
            .collect()
    }

    fn listed(names: &[&str]) -> Vec<TableName> {
        tables(names).into_keys().collect()
    }

    fn published(names: &[&str]) -> PublicationState {
        PublicationState {
            complete: true,
            tables: listed(names).into_iter().map(|t| (t, false)).collect(),
            ..PublicationState::default()
        }
    }

    fn facts<'a>(found: &[&str], in_publication: &[&str]) -> PublishedTableState<'a> {
        PublishedTableState {
            publication: "p",
            found: tables(found),
            state: published(in_publication),
            manage: true,
            ..PublishedTableState::default()
        }
    }

    #[test]
    fn renamed_table_is_found_under_its_new_name() {
        let known = |oid| RecordedTableState {
            oid,
            ..RecordedTableState::default()
        };
        let found = [
            (TableName::new("public", "a"), known(9)),
            (TableName::new("public", "old"), known(7)),
        ];
        let diff = PublishedTableState {
            found: found.into(),
            ..facts(&[], &["old"])
        }
        .compare(&tables(&["a"]));
        let renamed = vec![(
            TableName::new("public", "a"),
            TableName::new("public", "old"),
        )];
        assert_eq!(
            (&diff.incomplete, &diff.renamed),
            (&listed(&["a"]), &renamed)
        );
        assert!(
            diff.gap()
                .unwrap()
                .to_string()
                .contains("\"public\".\"a\" is now \"public\".\"old\"")
        );
    }

    #[test]
    fn new_table_is_added_although_others_need_an_operator() {
        let refusal = [UnsupportedTable {
            table: "public.c".into(),
            why: "it has no key".into(),
            exists: true,
        }];
        let known = tables(&["a"]);
        let added = |names: &[&str]| CatalogDifferences {
            added: listed(names),
            ..CatalogDifferences::default()
        };
        let incomplete = |names: &[&str]| CatalogDifferences {
            incomplete: listed(names),
            ..CatalogDifferences::default()
        };
        assert_eq!(
            facts(&["a"], &["a"]).compare(&known),
            CatalogDifferences::default()
        );
        assert_eq!(facts(&["a", "b"], &["a"]).compare(&known), added(&["b"]));
        assert_eq!(
            facts(&["a", "b"], &["a", "b"]).compare(&known),
            incomplete(&["b"]),
            "added to the publication, but never copied"
        );
        assert_eq!(
            facts(&["a"], &[]).compare(&known),
            incomplete(&["a"]),
            "dropped and created again"
        );
        let now = |now| PublishedTableState {
            found: [(TableName::new("public", "a"), now)].into(),
            ..facts(&[], &["a"])
        };
        let anew = now(RecordedTableState {
            oid: 8,
            ..RecordedTableState::default()
        });
        assert_eq!(
            anew.compare(&known),
            incomplete(&["a"]),
            "created again, and added to the publication by hand"
        );
        let entry = |entry: &str| RecordedTableState {
            oid: 7,
            published: entry.into(),
            ..RecordedTableState::default()
        };
        let before = TableStates::from([(TableName::new("public", "a"), entry("1"))]);
        assert_eq!(
            now(entry("1")).compare(&before),
            CatalogDifferences::default()
        );
        assert_eq!(
            now(entry("2")).compare(&before),
            incomplete(&["a"]),
            "removed from the publication and added again"
        );
        let partly = PublishedTableState {
            state: PublicationState {
                complete: false,
                ..published(&["a"])
            },
            ..facts(&["a"], &[])
        };
        assert_eq!(
            partly.compare(&known),
            incomplete(&["a"]),
            "the publication leaves out some kinds of changes"
        );
        let unmanaged = PublishedTableState {
            manage: false,
            ..facts(&["a"], &[])
        }
        .compare(&known);
        assert_eq!(
            (unmanaged.incomplete, unmanaged.blocked),
            (listed(&["a"]), vec!["public.a".to_owned()])
        );
        assert_eq!(
            facts(&[], &["a"]).compare(&known),
            CatalogDifferences::default(),
            "a dropped table needs no action"
        );
        let b = TableName::new("public", "b");
        let stray = vec![UnpublishableRelation {
            root: b.clone(),
            relation: TableName::new("public", "b1"),
            obstacle: write_obstacles::WriteObstacle::NoKey,
        }];
        for (what, facts, new, says) in [
            (
                "a table without a key",
                PublishedTableState {
                    refused: &refusal,
                    ..facts(&["a", "b"], &["a"])
                },
                &["b"][..],
                "public.c: it has no key",
            ),
            (
                "the operator manages the publication",
                PublishedTableState {
                    manage: false,
                    ..facts(&["a", "b"], &["a"])
                },
                &[],
                "alter publication \"p\" add table \"public\".\"b\"",
            ),
            (
                "the table has another owner",
                PublishedTableState {
                    foreign: BTreeSet::from([b]),
                    ..facts(&["a", "b", "d"], &["a"])
                },
                &["d"],
                "and the publication may add them; run: alter publication \"p\" add table \"public\".\"b\"",
            ),
            (
                "a partition without a key",
                PublishedTableState {
                    unpublishable: stray,
                    ..facts(&["a", "b", "d"], &["a"])
                },
                &["d"],
                "\"public\".\"b1\" replica identity full",
            ),
        ] {
            let diff = facts.compare(&known);
            assert_eq!(diff.added, added(new).added, "{what}");
            assert!(
                diff.blocked.len() == 1 && diff.why.ends_with(says) && diff.unreplicable.is_empty(),
                "{what}: {diff:?}"
            );
        }
        let lost = PublishedTableState {
            refused: &refusal,
            ..facts(&["a"], &["a", "c"])
        }
        .compare(&known);
        assert_eq!(
            refuse(&lost.unreplicable).unwrap_err().kind(),
            driftless_core::error::ErrorKind::Refused,
            "a replicated table that has lost its key must be refused"
        );
    }
}
