//! Presents the sequences of a store's tables as rows of a virtual table: see [`sequence`].

use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, ChangeOp, Position, SourceTable};
use driftless_core::store::ScanRange;

use super::{PgStore, RangeBounds, StoreTableScope, TableReadPlan};
use crate::catalog::{self, TableScope};
use crate::name::{self, TableName};
use crate::sequence;

/// Returns the only range of the table of sequences.
pub(super) fn range(table: Arc<SourceTable>) -> ScanRange {
    ScanRange {
        name: RangeBounds::default().name(&table.name),
        table,
    }
}

impl PgStore {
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
            || catalog::has_free_sequences(self.sessions.take().await?.client(), scope).await?;
        Ok(any.then(sequence::table))
    }

    /// Reads all sequences of a source after the position `after`, in the order of keys. They always fit one page.
    pub(super) async fn scan_sequences(
        &self,
        after: &Position,
        mut batch: ChangeBatch,
    ) -> Result<ChangeBatch> {
        let tables: Vec<u32> = self
            .load()
            .await?
            .iter()
            .map(|plan| plan.shape.oid)
            .collect();
        let patterns = match &self.view {
            StoreTableScope::Source(TableScope::Raw(patterns), _) => &patterns[..],
            _ => &[],
        };
        let lease = self.sessions.take().await?;
        let found = catalog::sequences(lease.client(), &tables, patterns).await?;
        let mut rows: Vec<_> = found
            .values
            .iter()
            .filter_map(|one| Some((name::text(&one.schema, &one.name), one.last?)))
            .collect();
        rows.sort_unstable();
        rows.dedup_by(|one, other| one.0 == other.0);
        let table = batch.table(&sequence::table());
        for (name, last) in rows {
            if !matches!(after, Position::At { at, .. } if name.as_bytes() <= &at[..]) {
                batch.push(
                    ChangeOp::Put,
                    false,
                    table,
                    name.as_bytes(),
                    last.to_string().as_bytes(),
                    0,
                );
            }
        }
        batch.resume_at(Position::End);
        Ok(batch)
    }

    /// Reads the sequences whose names are `keys`.
    pub(super) async fn get_sequences(
        &self,
        keys: &[&[u8]],
        mut batch: ChangeBatch,
    ) -> Result<ChangeBatch> {
        let name = |key: &&[u8]| std::str::from_utf8(key).ok()?.parse().ok();
        let names: Vec<TableName> = keys.iter().filter_map(name).collect();
        let lease = self.sessions.take().await?;
        let found = sequence::read_states(lease.client(), &names).await?;
        let is_source = matches!(self.view, StoreTableScope::Source(..));
        let table = batch.table(&sequence::table());
        for name in names {
            let body = match found.iter().find(|one| one.name == name) {
                Some(one) if is_source => one.last.map(|last| last.to_string()),
                Some(one) => one.body(),
                None => (!is_source).then(String::new),
            };
            if let Some(body) = body {
                batch.push(
                    ChangeOp::Put,
                    false,
                    table,
                    name.text().as_bytes(),
                    body.as_bytes(),
                    0,
                );
            }
        }
        Ok(batch)
    }
}
