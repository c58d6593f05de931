//! Matches the stream's description of a table with the catalog's, and decides whether the stream can follow the table.
//!
//! The stream describes a table's columns at the stream's current position. The catalog knows everything about the
//! table, but only as it is now. Invariant: a body (an encoded row) has the columns of its table's shape. The stream
//! handles a change of the table as follows:
//! - A new column is replicated.
//! - A table that was dropped, or has lost its key, leaves the stream; the others continue.
//! - Another name or key, and any other change of a column, is a gap of this table: the error blames it alone.
//!
//! This module does not see schema changes made while driftless was stopped; [`crate::table_fingerprint`] shows those.

use std::collections::BTreeSet;
use std::sync::Arc;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::SourceTable;
use driftless_core::source::BoxedFuture;
use hashbrown::HashMap;

use crate::kv_row::KvColumnIndexes;
use crate::raw::sequences::sequence_lookup::DiscoveredSequences;
use crate::raw::sequences::sequence_replication::{self, SerialColumn};
use crate::table_definition::{ColumnDefinition, TableDefinition};
use crate::wire::Lsn;
use crate::wire::pgoutput::{RelationColumn, RelationMessage, TupleData};
use crate::{catalog, sql_name};

/// The lookups in the source's catalog that the stream needs.
pub(crate) trait TableDefinitionLookup: Send + Sync {
    /// Returns a table as it is now; `None` if it no longer exists. A caller may drop the future: the next call for
    /// this table continues the same query.
    fn shape(&self, oid: u32) -> BoxedFuture<'_, Option<TableDefinition>>;
    /// Returns the table as it was when the stream was opened, if it existed then.
    fn shape_at_open(&self, oid: u32) -> Option<&TableDefinition>;
    /// Takes the table `oid`, which has lost its key, out of the publication.
    ///
    /// # Errors
    /// PositionLost if the table has a key again by now, and so stays published. Refused if only an operator can remove
    /// the table from the publication.
    fn withdraw(&self, oid: u32) -> BoxedFuture<'_, ()>;
    /// Returns a type's name as `format_type` prints it.
    fn type_name(&self, oid: u32, typmod: i32) -> BoxedFuture<'_, String>;
    /// Reads the current values of the replicated sequences. The `Lsn` is where the log ended just before that read.
    fn sequences(&self) -> BoxedFuture<'_, (Lsn, DiscoveredSequences)>;
    /// Returns the tables whose recorded definition has changed since the last call.
    fn take_redefined(&self) -> Vec<TableDefinition> {
        Vec::new()
    }
    /// Whether the table is replicated. A publication that driftless did not create may have more tables.
    fn is_replicated(&self, schema: &str, name: &str) -> bool;
}

/// A table whose changes are followed.
pub(super) struct FollowedTable {
    pub(super) table: Arc<SourceTable>,
    pub(super) shape: TableDefinition,
    /// Converts rows of Teleport's `kv` to binary, if they come as text (servers before version 14).
    pub(super) text: Option<KvColumnIndexes>,
    pub(super) serials: Vec<SerialColumn>,
}

impl FollowedTable {
    pub(super) fn new(shape: TableDefinition, text: Option<KvColumnIndexes>) -> Self {
        Self {
            table: shape.table(),
            serials: sequence_replication::serials(&shape),
            shape,
            text,
        }
    }

    /// Converts a text row of Teleport's `kv` to binary; returns any other `tuple` unchanged. `space` holds the result
    /// if a conversion was needed.
    #[inline]
    pub(super) fn normalize<'t>(
        &self,
        tuple: TupleData<'t>,
        space: &'t mut Vec<u8>,
    ) -> Result<TupleData<'t>> {
        let Some(kv) = &self.text else {
            return Ok(tuple);
        };
        kv.to_binary(tuple.body, space)?;
        Ok(TupleData {
            body: space,
            ..tuple
        })
    }
}

/// The tables of a stream.
#[derive(Default)]
pub(super) struct RelationCache {
    /// Those that it has described, by oid; `None` for a table that is left out.
    known: HashMap<u32, Option<FollowedTable>, foldhash::fast::RandomState>,
    /// The names of those that it must leave out.
    stale: BTreeSet<String>,
}

impl RelationCache {
    pub(super) fn without<'n>(stale: impl Iterator<Item = &'n str>) -> Self {
        Self {
            stale: stale.map(str::to_owned).collect(),
            ..Self::default()
        }
    }

    #[inline]
    pub(super) fn get(&self, oid: u32) -> Result<Option<&FollowedTable>> {
        match self.known.get(&oid) {
            Some(known) => Ok(known.as_ref()),
            None => Err(Error::corrupt(
                "cannot read the PostgreSQL stream: the server sent a change of a table that it has not described",
            )),
        }
    }

    #[cfg(test)]
    pub(super) fn insert(&mut self, oid: u32, followed: Option<FollowedTable>) {
        self.known.insert(oid, followed);
    }

    /// Returns the name of the table `oid` for an error message.
    pub(super) fn name(&self, oid: u32) -> String {
        match self.known.get(&oid) {
            Some(Some(followed)) => format!("table {:?}", followed.shape.full_name()),
            _ => format!("a table (oid {oid})"),
        }
    }

    /// Gives the next rows of a table the script, indexes and labels that it has `now`. The stream reports none of them,
    /// and a restore creates the table as its last row describes it.
    pub(super) fn redefine(&mut self, now: TableDefinition) {
        let Some(Some(FollowedTable { table, shape, .. })) = self.known.get_mut(&now.oid) else {
            return;
        };
        let form = |shape: &TableDefinition| {
            let columns = shape
                .columns
                .iter()
                .map(|column| (column.name.clone(), column.type_oid, column.typmod));
            (
                shape.full_name(),
                shape.key.clone(),
                columns.collect::<Vec<_>>(),
            )
        };
        // Otherwise the stream has yet to reach a migration.
        if form(shape) == form(&now) {
            let TableDefinition {
                script,
                constraints,
                indexes,
                types,
                identity,
                identity_index,
                ..
            } = now;
            *shape = TableDefinition {
                script,
                constraints,
                indexes,
                types,
                identity,
                identity_index,
                ..shape.clone()
            };
            *table = shape.table();
        }
    }

    /// Processes the stream's description of a table. Fails if the stream cannot follow the table any more.
    pub(super) async fn describe(
        &mut self,
        relation: &RelationMessage<'_>,
        definitions: &dyn TableDefinitionLookup,
    ) -> Result<()> {
        let before = self.known.get(&relation.oid).and_then(Option::as_ref);
        // The description may be from before a rename. The sink knows the name that the table had at the stream's start.
        let logged = (
            if relation.schema.is_empty() {
                "pg_catalog"
            } else {
                relation.schema
            },
            relation.name,
        );
        let known = definitions
            .shape_at_open(relation.oid)
            .or_else(|| before.map(|before| &before.shape));
        let (schema, table) = known.map_or(logged, |known| (&known.schema, &known.name));
        let is_renamed = (schema, table) != logged;
        let name = sql_name::text(schema, table);
        let schema = schema.to_owned();
        let table = table.to_owned();
        if !definitions.is_replicated(&schema, &table) || self.stale.contains(&name) {
            self.known.insert(relation.oid, None);
            return Ok(());
        }
        let named = |error: Error| {
            error
                .during(format!("follow table {name:?}"))
                .in_tables([&name])
        };
        if is_renamed
            && let Some(now) = current_name(relation.oid, definitions)
                .await?
                .filter(|now| *now != name)
        {
            return Err(named(
                altered(&format!("it was renamed to {now:?}")).in_tables([now]),
            ));
        }
        if !has_replica_identity(relation) {
            return self
                .leave_out(relation.oid, definitions)
                .await
                .map_err(named);
        }
        if let Some(before) = before {
            refuse_altered(&before.shape, relation).map_err(named)?;
        }
        let same =
            before.is_some_and(|before| before.shape.columns.len() == relation.columns().count());
        // With REPLICA IDENTITY FULL, the description does not show the key, so look it up.
        if same && relation.identity != b'f' {
            return Ok(());
        }
        let now = match definitions.shape(relation.oid).await {
            Ok(Some(now)) => now,
            // The source has already dropped the table. The stream will reach that change later.
            Ok(None) if same => return Ok(()),
            // The table has already lost its key at the source, so leave it out now.
            Err(error) if error.kind() == ErrorKind::Config => {
                return self
                    .leave_out(relation.oid, definitions)
                    .await
                    .map_err(named);
            }
            Err(error) => return Err(error),
            Ok(None) => match definitions.shape_at_open(relation.oid) {
                Some(known) if known.flat_key => {
                    return Err(named(Error::config("it was dropped at the source")));
                }
                Some(known) => known.clone(),
                None => return self.skip_dropped(relation.oid, &name).map_err(named),
            },
        };
        // The destination identifies rows by the key that the table had when the stream was opened.
        let known = before
            .map(|before| &before.shape)
            .or_else(|| definitions.shape_at_open(relation.oid));
        if known.is_some_and(|known| key(known) != key(&now)) {
            return Err(named(key_changed(&key(&now))));
        }
        if same {
            return Ok(());
        }
        let mut columns = Vec::new();
        for column in relation.columns() {
            columns.push(definition(column, &now, before, definitions).await?);
        }
        let mut shape = with_columns(now, columns, relation).map_err(named)?;
        shape.schema = schema;
        shape.name = table;
        let text = if shape.flat_key && !shape.binary {
            Some(KvColumnIndexes::of(&shape)?)
        } else {
            None
        };
        if text.is_some() {
            catalog::set_form(&mut shape, true);
        }
        self.known
            .insert(relation.oid, Some(FollowedTable::new(shape, text)));
        Ok(())
    }

    /// Ignores the last changes of a dropped table, whose definition can no longer be read.
    ///
    /// # Errors
    /// PositionLost if it may have been a partition: its rows arrive under another name, and nothing removes them.
    fn skip_dropped(&mut self, oid: u32, name: &str) -> Result<()> {
        let roots = self
            .known
            .values()
            .flatten()
            .filter(|followed| followed.shape.partition_key.is_some());
        let roots: Vec<_> = roots.map(|followed| &followed.table.name).collect();
        if !roots.is_empty() {
            return Err(altered("it was dropped").in_tables(roots));
        }
        if self.known.insert(oid, None).is_none() {
            tracing::warn!(
                table = name,
                "the source has dropped this table; it stays at the destination until you drop it"
            );
        }
        Ok(())
    }

    /// Stops following a table that has lost its key. When the table has a key again, a resync copies it again.
    async fn leave_out(&mut self, oid: u32, definitions: &dyn TableDefinitionLookup) -> Result<()> {
        definitions.withdraw(oid).await?;
        self.known.insert(oid, None);
        Ok(())
    }
}

/// Returns the name that the table `oid` has now; `None` if it no longer exists or can no longer be replicated.
async fn current_name(oid: u32, definitions: &dyn TableDefinitionLookup) -> Result<Option<String>> {
    match definitions.shape(oid).await {
        Err(error) if error.kind() == ErrorKind::Config => Ok(None),
        now => Ok(now?.map(|now| now.full_name())),
    }
}

fn altered(what: &str) -> Error {
    Error::position_lost(format!("{what} at the source; a resync follows"))
}

/// Fails if the table has changed in any other way than by new columns.
fn refuse_altered(before: &TableDefinition, relation: &RelationMessage<'_>) -> Result<()> {
    // New columns come last, or anywhere if the publication has a column list. The older columns keep their order.
    let mut rest = relation.columns();
    for column in &before.columns {
        let Some(now) = rest.find(|now| now.name == column.name) else {
            return Err(altered(&format!(
                "its column {:?} was dropped, renamed or unpublished",
                column.name
            )));
        };
        if (now.type_oid, now.typmod) != (column.type_oid, column.typmod) {
            return Err(altered(&format!(
                "the type of its column {:?} was changed",
                column.name
            )));
        }
    }
    match is_keyed_by(before, relation) {
        true => Ok(()),
        false => Err(key_changed(
            &relation
                .columns()
                .filter(|column| column.key)
                .map(|c| c.name)
                .collect::<Vec<_>>(),
        )),
    }
}

/// Whether the table has a replica identity: columns that identify the row of an update or delete.
fn has_replica_identity(relation: &RelationMessage<'_>) -> bool {
    relation.identity != b'n' && relation.columns().any(|column| column.key)
}

/// Whether the replica identity is FULL, or consists of exactly the key columns of `shape`.
fn is_keyed_by(shape: &TableDefinition, relation: &RelationMessage<'_>) -> bool {
    let ours = key(shape);
    let logged = || relation.columns().filter(|column| column.key);
    relation.identity == b'f'
        || logged().count() == ours.len() && logged().all(|column| ours.contains(&column.name))
}

/// Returns the names of the columns of a table's key.
fn key(shape: &TableDefinition) -> Vec<&str> {
    shape
        .key
        .iter()
        .filter_map(|&index| shape.columns.get(index))
        .map(|column| column.name.as_str())
        .collect()
}

fn key_changed(now: &[&str]) -> Error {
    altered(&format!(
        "the table's key was changed to ({})",
        now.join(", ")
    ))
}

/// Returns the definition of `column` at the stream's current position.
async fn definition(
    column: RelationColumn<'_>,
    now: &TableDefinition,
    before: Option<&FollowedTable>,
    definitions: &dyn TableDefinitionLookup,
) -> Result<ColumnDefinition> {
    let same = |known: &&ColumnDefinition| {
        known.name == column.name
            && (known.type_oid, known.typmod) == (column.type_oid, column.typmod)
    };
    let known = now
        .columns
        .iter()
        .find(same)
        .or_else(|| before.and_then(|b| b.shape.columns.iter().find(same)));
    if let Some(known) = known {
        return Ok(known.clone());
    }
    // The source has already dropped or altered this column. The stream will stop when it reaches that change.
    Ok(ColumnDefinition {
        name: column.name.to_owned(),
        type_oid: column.type_oid,
        typmod: column.typmod,
        type_name: definitions
            .type_name(column.type_oid, column.typmod)
            .await?,
        base_oid: column.type_oid,
        ..ColumnDefinition::default()
    })
}

/// Returns the table's definition at the stream's current position: the catalog's definition, but with `columns`.
fn with_columns(
    mut now: TableDefinition,
    columns: Vec<ColumnDefinition>,
    relation: &RelationMessage<'_>,
) -> Result<TableDefinition> {
    let index_of = |name: &&str| columns.iter().position(|column| column.name == *name);
    let indexes = key(&now)
        .iter()
        .map(index_of)
        .collect::<Option<Vec<_>>>()
        .filter(|_| is_keyed_by(&now, relation));
    // The next changes were logged with the old key, but the destination already identifies rows by the new one.
    let indexes = indexes.ok_or_else(|| key_changed(&key(&now)))?;
    now.key = indexes;
    now.columns = columns;
    Ok(now)
}

#[cfg(test)]
#[path = "relation_cache_tests.rs"]
mod tests;
