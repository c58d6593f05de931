//! Caches the definitions of the destination's tables, and tracks whether the writer may use COPY for each.

use std::collections::HashMap;
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{DataLayout, SourceTable};

use super::column_mapping::TableColumnMapping;
use crate::destination::destination_session::DestinationSession;
use crate::destination::destination_table::DestinationTable;
use crate::raw::add_columns::{accept, widen};
use crate::raw::schema_follower::SchemaCopyingDestination;
use crate::table_definition::TableDefinition;
use crate::{kv_row, sql_name};

/// One session's cache of the destination's table definitions.
#[derive(Default)]
pub(crate) struct ColumnMappingCache {
    bound: Vec<Arc<TableColumnMapping>>,
    targets: Vec<Arc<DestinationTable>>,
    pauses: HashMap<u32, CopyBackoff>,
    /// OIDs of the tables that the last attempt wrote by COPY.
    pub copied_into: Vec<u32>,
    /// How many times the writer has added columns to a table. After a rise, callers must get their bindings again.
    pub widened: u64,
}

/// For how many commits the writer avoids COPY into a table, after a COPY failed on a duplicate key.
#[derive(Clone, Copy, Default)]
struct CopyBackoff {
    left: u32,
    length: u32,
}

impl ColumnMappingCache {
    /// LIMIT: number of cached bindings. Each version of a table needs one. The writer empties a full cache.
    const KEPT: usize = 1024;
    /// LIMIT: the first and the longest pause after a failed COPY, in commits. Each failure doubles the pause. A failed
    /// COPY costs as much as a commit.
    const PAUSES: (u32, u32) = (8, 1024);

    /// Returns the binding of a source's table, which says how its rows are written.
    ///
    /// # Errors
    /// Refused if the destination has no such table, Config if the tables do not fit.
    pub(crate) async fn get(
        &mut self,
        session: &DestinationSession,
        follower: &SchemaCopyingDestination,
        table: &Arc<SourceTable>,
    ) -> Result<Arc<TableColumnMapping>> {
        let to = &*follower.destination;
        let layout = to.layout;
        if let Some(known) = self
            .bound
            .iter()
            .rfind(|bound| Arc::ptr_eq(&bound.table, table))
        {
            return Ok(Arc::clone(known));
        }
        let shape = self.shape(session, layout, table)?;
        let (schema, name) = match layout {
            DataLayout::Cluster => (session.schema.as_str(), "kv"),
            DataLayout::Raw => (shape.schema.as_str(), shape.name.as_str()),
        };
        let mut target = self.target(session, schema, name).await?;
        if layout == DataLayout::Raw {
            let widened = widen(session, follower, &target, &shape).await;
            if !matches!(widened, Ok(false)) {
                // Look the table up again next time: it has new columns now, or an operator may add them by then.
                self.targets.retain(|known| known.name != target.name);
            }
            if widened? {
                self.widened += 1;
                self.bound.retain(|known| known.target.name != target.name);
                target = self.target(session, schema, name).await?;
            }
            accept(to, &target, &shape)?;
        }
        let latest = to.fitted(&target.name);
        let binding = Arc::new(TableColumnMapping::new(
            table,
            shape,
            target,
            layout == DataLayout::Cluster,
            latest.as_deref(),
        )?);
        if self.bound.len() == Self::KEPT {
            self.bound.clear();
        }
        self.bound.push(Arc::clone(&binding));
        Ok(binding)
    }

    fn shape(
        &self,
        session: &DestinationSession,
        layout: DataLayout,
        table: &Arc<SourceTable>,
    ) -> Result<Arc<TableDefinition>> {
        // Every page of a scan brings a new `SourceTable` object for the same table. Reuse the shape that was already
        // decoded.
        if let Some(same) = self.bound.iter().rfind(|bound| bound.table == *table) {
            return Ok(Arc::clone(&same.shape));
        }
        match (layout, TableDefinition::of(table)) {
            // A body from another backend is a row of `kv` as Teleport writes it.
            (DataLayout::Cluster, Err(_)) => Ok(Arc::new(kv_row::shape(&session.schema))),
            (_, shape) => shape,
        }
    }

    pub(super) async fn target(
        &mut self,
        session: &DestinationSession,
        schema: &str,
        name: &str,
    ) -> Result<Arc<DestinationTable>> {
        let full = sql_name::text(schema, name);
        if let Some(known) = self.targets.iter().find(|target| target.name == full) {
            return Ok(Arc::clone(known));
        }
        let found = DestinationTable::find(session, schema, name).await?;
        let target = Arc::new(found.ok_or_else(|| {
            Error::refused(format!(
                "cannot write to table {full:?} of the destination: there is no such table"
            ))
        })?);
        self.targets.push(Arc::clone(&target));
        Ok(target)
    }

    /// Whether a commit may COPY directly into `target`. After a COPY has failed on a duplicate key, returns false for
    /// a number of calls, so call it once per commit.
    pub(crate) fn may_copy(&mut self, target: &DestinationTable) -> bool {
        match self.pauses.get_mut(&target.oid) {
            Some(pause) if pause.left > 0 => {
                pause.left -= 1;
                false
            }
            _ => true,
        }
    }

    /// Whether a COPY into `target` has ever failed on a duplicate key.
    pub(crate) fn has_collided(&self, target: &DestinationTable) -> bool {
        self.pauses.contains_key(&target.oid)
    }

    /// Records that the last attempt to write a commit failed on a duplicate key. Returns whether that attempt used
    /// COPY. If so, the next commits do not try COPY into the same tables.
    pub(crate) fn record_collision(&mut self) -> bool {
        for &oid in &self.copied_into {
            let pause = self.pauses.entry(oid).or_default();
            pause.length = (pause.length * 2).clamp(Self::PAUSES.0, Self::PAUSES.1);
            pause.left = pause.length;
        }
        !self.copied_into.is_empty()
    }
}
