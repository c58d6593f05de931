//! Lists the tables and partitions of both sides, and keeps the destination's partitions like the source's.
//!
//! Invariant: only a partition that driftless created is dropped or emptied, and a resync of its table follows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::CheckFinding;
use tokio_postgres::Client;

use super::{SchemaCopyStage, failed, schema_diff};
use crate::destination::destination_session::get;
use crate::errors::translate;
use crate::session::TypedQueries as _;
use crate::session::source_locks::{QUERY_PATIENCE, repeat_while_locked};
use crate::sql_name::{TableName, quoted};
use crate::table_definition::TableDefinition;

const RELATIONS: &str = "\
    with named as (select c.oid, n.nspname::text as schema, c.relname::text as name, c.relispartition, c.relpartbound, \
            c.relkind, c.relpersistence \
        from pg_class c join pg_namespace n on n.oid = c.relnamespace \
        where c.relkind in ('r', 'p') and n.nspname !~ '^pg_' and n.nspname not in ('information_schema', 'driftless')) \
    select c.oid, c.schema, c.name, r.schema, r.name, quote_ident(p.schema) || '.' || quote_ident(p.name), \
        pg_get_expr(c.relpartbound, 0), (select partstrat::text || array(select attname from unnest(partattrs) \
            with ordinality k(n, at) left join pg_attribute on (attrelid, attnum) = (partrelid, n) order by at)::text \
            from pg_partitioned_table where partrelid = c.oid), c.relpersistence = 'u' \
    from named c join named r on r.oid = coalesce(pg_partition_root(c.oid), c.oid) \
        left join pg_inherits i on i.inhrelid = c.oid and c.relispartition left join named p on p.oid = i.inhparent";

/// A table or a partition.
pub(super) struct SchemaRelation {
    pub oid: u32,
    /// The table under whose name its rows are replicated.
    pub root: TableName,
    /// For a partition, its parent and its bounds in SQL.
    pub place: Option<(String, String)>,
    /// For a partitioned one, its strategy and columns. Printing its expressions would need a lock.
    partition_key: Option<String>,
    is_unlogged: bool,
}

pub(super) type SchemaRelations = BTreeMap<TableName, SchemaRelation>;

pub(super) async fn relations(client: &Client) -> Result<SchemaRelations> {
    let one = |row| {
        let name = |at| {
            Result::Ok(TableName {
                schema: get(row, at)?,
                name: get(row, at + 1)?,
            })
        };
        Ok((
            name(1)?,
            SchemaRelation {
                oid: get(row, 0)?,
                root: name(3)?,
                place: Option::zip(get(row, 5)?, get(row, 6)?),
                partition_key: get(row, 7)?,
                is_unlogged: get(row, 8)?,
            },
        ))
    };
    let rows = client.rows(RELATIONS, &[]).await.map_err(failed)?;
    rows.iter().map(one).collect()
}

/// The tables of both sides.
pub(super) struct TableInventory {
    /// The replicated tables.
    pub shapes: BTreeMap<TableName, Arc<TableDefinition>>,
    pub source: SchemaRelations,
    pub sink: SchemaRelations,
    /// The contents of `driftless.made_table`.
    made: BTreeSet<String>,
}

impl TableInventory {
    pub(super) async fn read(
        source: &Client,
        sink: &Client,
        shapes: &[Arc<TableDefinition>],
    ) -> Result<Self> {
        let has_records = sink
            .value(
                "select to_regclass('driftless.made_table') is not null",
                &[],
            )
            .await;
        let made = match has_records.map_err(failed)? {
            true => sink
                .values("select name from driftless.made_table", &[])
                .await
                .map_err(failed)?,
            false => Vec::new(),
        };
        let (source, sink) = tokio::try_join!(relations(source), relations(sink))?;
        let shapes = shapes
            .iter()
            .map(|shape| (shape.table_name(), Arc::clone(shape)))
            .collect();
        Ok(Self {
            shapes,
            source,
            sink,
            made: made.into_iter().collect(),
        })
    }

    /// Whether the destination has a table of this name that driftless did not create, and so does not alter.
    pub(super) fn is_foreign(&self, name: &TableName) -> bool {
        let root = self.source.get(name).map_or(name, |one| &one.root);
        [name, root]
            .iter()
            .any(|name| self.sink.contains_key(name) && !self.made.contains(&name.text()))
    }

    /// Whether the destination has this table, or may get it at `stage`.
    pub(super) fn may_exist(&self, name: &TableName, stage: SchemaCopyStage) -> bool {
        self.sink.contains_key(name)
            || stage == SchemaCopyStage::Tables && self.made.contains(&name.text())
    }

    /// Whether a table of either side is replicated, or is a partition of such a table.
    pub(super) fn is_replicated(&self, name: &TableName) -> bool {
        self.source
            .get(name)
            .or_else(|| self.sink.get(name))
            .is_some_and(|one| self.shapes.contains_key(&one.root))
    }

    /// The source's tables that driftless must create, and its partitions that it must attach.
    pub(super) fn missing(&self) -> Vec<(&TableName, &SchemaRelation)> {
        let own = self
            .source
            .iter()
            .filter(|(name, _)| self.is_replicated(name) && !self.is_foreign(name));
        own.filter(|(name, one)| {
            self.sink
                .get(name)
                .is_none_or(|there| there.place.is_none() && one.place.is_some())
        })
        .collect()
    }

    /// The destination's partitions that the source no longer has in that place.
    pub(super) fn stale(&self) -> Vec<(&TableName, &SchemaRelation)> {
        let own = self
            .sink
            .iter()
            .filter(|(name, one)| one.place.is_some() && self.made.contains(&name.text()));
        let own = own.filter(|(_, one)| {
            self.shapes.contains_key(&one.root) && self.source.contains_key(&one.root)
        });
        own.filter(|(name, one)| {
            self.source
                .get(name)
                .is_none_or(|now| now.place != one.place)
        })
        .collect()
    }

    /// Whether the sides divide a table, or one of its partitions, by different keys.
    fn is_repartitioned(&self, root: &TableName) -> bool {
        let mut tree = self.source.iter().filter(|(_, one)| one.root == *root);
        tree.any(|(name, one)| {
            self.sink.get(name).is_some_and(|other| {
                one.place == other.place && one.partition_key != other.partition_key
            })
        })
    }

    /// Leaves out the tables that must be copied again, because statements about their parts would fail. Returns one
    /// finding for each. `counterparts` are the destination's tables.
    pub(super) fn take_replaced(&mut self, counterparts: &[TableDefinition]) -> Vec<CheckFinding> {
        let mut found = Vec::new();
        for there in counterparts {
            let name = there.table_name();
            let is_replaced = self.shapes.get(&name).is_some_and(|shape| {
                // A column of the partition key may only have been renamed.
                schema_diff::is_unrelated(shape, there)
                    || self.is_repartitioned(&name) && schema_diff::to_fit(shape, there).is_none()
            });
            if is_replaced && !self.is_foreign(&name) {
                self.shapes.remove(&name);
                let what = format!("the destination's table {name} differs too much to be altered");
                found.push(CheckFinding::error(what, schema_diff::replacement(&name)));
            }
        }
        found
    }

    /// Fails if a table that driftless has created is partitioned in another way at the source.
    pub(super) fn refuse_repartitioned(&self) -> Result<()> {
        let differs = |name: &&TableName| !self.is_foreign(name) && self.is_repartitioned(name);
        let Some(name) = self.shapes.keys().find(differs) else {
            return Ok(());
        };
        let what = format!(
            "cannot copy table {name}: the two sides are not partitioned alike; {}",
            schema_diff::replacement(name)
        );
        Err(Error::config(what).in_tables([name.text()]))
    }

    /// Fails if the destination has partitions of a table under another one. They may hold the only copy of its rows.
    pub(super) fn refuse_moved(&self) -> Result<()> {
        for root in self.shapes.keys().filter(|root| !self.is_foreign(root)) {
            let own = self.source.iter().filter(|(_, one)| one.root == *root);
            let statement = |(name, one): (&TableName, &SchemaRelation)| {
                let ((new, _), (old, _)) = one
                    .place
                    .as_ref()
                    .zip(self.sink.get(name)?.place.as_ref())?;
                (new != old).then(|| format!("alter table {old} detach partition {name}"))
            };
            let statements = own.filter_map(statement).collect::<Vec<_>>().join("; ");
            if !statements.is_empty() {
                let what = format!(
                    "cannot copy table {root}: the destination has its partitions under another table; if the source is \
                     right, run `{statements}` there, and driftless copies them again"
                );
                return Err(Error::config(what).in_tables([root.text()]));
            }
        }
        Ok(())
    }

    /// The tables that driftless has created, and that the source no longer has.
    pub(super) fn orphans(&self) -> impl Iterator<Item = (&TableName, &SchemaRelation)> {
        let own = self
            .sink
            .iter()
            .filter(|(name, one)| one.place.is_none() && self.made.contains(&name.text()));
        own.filter(|(name, _)| !self.source.contains_key(name))
    }

    /// Gives an orphan the name of a missing table, if it has the index of that table's key: a rename keeps it.
    pub(super) async fn rename(&self, sink: &Client) -> Result<()> {
        for (name, shape) in self
            .shapes
            .iter()
            .filter(|(name, _)| !self.sink.contains_key(name))
        {
            let index = TableName::new(&name.schema, &shape.key_index).to_string();
            let owner = sink
                .values(
                    "select indrelid from pg_index where indexrelid = to_regclass($1)",
                    &[&index],
                )
                .await;
            let owner: Vec<u32> = owner.map_err(failed)?;
            if let Some((old, _)) = self.orphans().find(|(_, one)| owner.contains(&one.oid)) {
                let record =
                    "insert into driftless.made_table values ($1, true) on conflict do nothing";
                sink.rows(record, &[&name.text()]).await.map_err(failed)?;
                sink.batch_execute(&format!(
                    "alter table {old} rename to {}",
                    quoted(&name.name)
                ))
                .await
                .map_err(failed)?;
                tracing::info!(
                    from = old.text(),
                    to = name.text(),
                    "renamed a table in the destination"
                );
            }
        }
        Ok(())
    }

    /// Empties and attaches those partitions among `names` that exist, and gives them their rows that have arrived in a
    /// default partition.
    pub(super) async fn attach(
        &self,
        source: &Client,
        sink: &Client,
        names: &[String],
    ) -> Result<()> {
        // The dump may be newer than the check that refuses unlogged partitions.
        let is_partition = |name| self.source.get(name).is_some_and(|one| one.place.is_some());
        let unlogged = self
            .sink
            .iter()
            .filter(|(name, one)| one.is_unlogged && is_partition(*name));
        for (name, _) in
            unlogged.filter(|(name, _)| self.is_replicated(name) && !self.is_foreign(name))
        {
            sink.batch_execute(&format!("alter table {name} set logged"))
                .await
                .map_err(failed)?;
        }
        for (name, one) in self
            .missing()
            .into_iter()
            .filter(|(name, _)| self.sink.contains_key(name) && names.contains(&name.text()))
        {
            let Some((parent, bounds)) = &one.place else {
                continue;
            };
            let read_bounds = || async {
                let sql = "select coalesce(pg_get_partition_constraintdef($1), 'false')";
                source.value(sql, &[&one.oid]).await.map_err(failed)
            };
            let within: String = repeat_while_locked(QUERY_PATIENCE, read_bounds).await?;
            let columns: Vec<_> = self.shapes[&one.root]
                .columns
                .iter()
                .map(|column| quoted(&column.name))
                .collect();
            let columns = columns.join(", ");
            let sql = format!(
                "delete from {name}; with moved as (delete from {parent} where {within} returning {columns}) \
                 insert into {name} ({columns}) overriding system value select * from moved; \
                 alter table {parent} attach partition {name} {bounds}"
            );
            // It fails if the source's table has lost a column, for example. The other tables can go on.
            sink.batch_execute(&sql).await.map_err(|error| {
                let attempt = format!("attach partition {name} in the destination");
                let error = translate(&error, attempt);
                if error.kind().is_transient() {
                    return error;
                }
                // Dropping the root alone would leave these behind, with the columns that they have now.
                let unattached = self
                    .missing()
                    .into_iter()
                    .filter(|(name, other)| other.root == one.root && self.sink.contains_key(name));
                let tables = std::iter::once(&one.root).chain(unattached.map(|(name, _)| name));
                let tables = Vec::from_iter(tables.map(ToString::to_string)).join(", ");
                error
                    .with(schema_diff::replacement(&tables))
                    .in_tables([one.root.text()])
            })?;
        }
        Ok(())
    }
}
