//! Presents the sequences of a store's tables as rows of a virtual table: see [`sequences`].

use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, Position, SourceTable};
use driftless_core::row_store::ScanRange;

use super::{PostgresStore, RangeBounds, StoreTableScope, TableReadPlan};
use crate::catalog::ReplicatedTableScope;
use crate::raw::sequences::sequence_lookup::has_free_sequences;
use crate::raw::sequences::{self, sequence_scan};

/// Returns the only range of the table of sequences.
pub(super) fn range(table: Arc<SourceTable>) -> ScanRange {
    ScanRange {
        name: RangeBounds::default().name(&table.name),
        table,
    }
}

impl PostgresStore {
    /// Returns the virtual table that lists sequences, if this store is a source with sequences. A destination's
    /// sequences are never listed, only looked up by name: extra sequences there do no harm.
    pub(super) async fn sequences(
        &self,
        plans: &[Arc<TableReadPlan>],
    ) -> Result<Option<Arc<SourceTable>>> {
        let StoreTableScope::Source(scope, _) = &self.view else {
            return Ok(None);
        };
        let any = plans.iter().any(|plan| !plan.shape.sequences.is_empty())
            || has_free_sequences(self.sessions.take().await?.client(), scope).await?;
        Ok(any.then(sequences::table))
    }

    /// Reads all sequences of a source after the position `after`, in the order of keys. They always fit one page.
    pub(super) async fn scan_sequences(
        &self,
        after: &Position,
        batch: ChangeBatch,
    ) -> Result<ChangeBatch> {
        let tables: Vec<u32> = self
            .load()
            .await?
            .iter()
            .map(|plan| plan.shape.oid)
            .collect();
        let patterns = match &self.view {
            StoreTableScope::Source(ReplicatedTableScope::Raw(patterns), _) => &patterns[..],
            _ => &[],
        };
        let lease = self.sessions.take().await?;
        sequence_scan::page(lease.client(), &tables, patterns, after, batch).await
    }

    /// Reads the sequences whose names are `keys`.
    pub(super) async fn get_sequences(
        &self,
        keys: &[&[u8]],
        batch: ChangeBatch,
    ) -> Result<ChangeBatch> {
        let is_source = matches!(self.view, StoreTableScope::Source(..));
        let lease = self.sessions.take().await?;
        sequence_scan::by_name(lease.client(), keys, is_source, batch).await
    }
}
