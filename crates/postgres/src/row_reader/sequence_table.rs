//! Presents the sequences of a store's tables as rows of a virtual table: see [`sequences`].

use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, Position, SourceTable};
use driftless_core::row_store::ScanRange;

use super::{PostgresStore, RangeBounds, StoreTableScope, TableReadPlan};
use crate::catalog::ReplicatedTableScope;
use crate::raw::sequences::sequence_lookup::has_free_sequences;
use crate::raw::sequences::{self, sequence_scan};
use crate::session::{PooledSession, SessionSettings};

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
        let session = self.sequence_session().await?;
        let page = sequence_scan::page(&session, &tables, patterns, after, batch).await;
        page.inspect(|_| session.give_back())
    }

    /// Reads the sequences whose names are `keys`.
    pub(super) async fn get_sequences(
        &self,
        keys: &[&[u8]],
        batch: ChangeBatch,
    ) -> Result<ChangeBatch> {
        let is_source = matches!(self.view, StoreTableScope::Source(..));
        let session = self.sequence_session().await?;
        let found = sequence_scan::by_name(&session, keys, is_source, batch).await;
        found.inspect(|_| session.give_back())
    }

    /// Returns a session outside of the store's snapshot, which does not cover the values of sequences anyway. Within a
    /// transaction, a read could not be repeated after a lock timeout.
    async fn sequence_session(&self) -> Result<PooledSession> {
        let endpoint = self.sessions.endpoint();
        endpoint.borrow_as(SessionSettings::READ).await
    }
}
