//! The [`RowTransform`] of an audit pipeline's destination: looks up converted rows, whose keys are pairs.

use std::collections::BTreeMap;
use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, ChangeOp, SourceTable};
use driftless_core::row_store::RowStore;
use driftless_core::row_transform::RowTransform;
use driftless_core::source::BoxedFuture;

use super::event_conversion::split;

/// Looks up converted rows in this table of the destination.
pub struct AuditEventLookup(pub Arc<SourceTable>);

impl RowTransform for AuditEventLookup {
    fn rows(&self, _: &mut ChangeBatch) -> Result<()> {
        Ok(())
    }

    fn get<'a>(
        &'a self,
        store: &'a dyn RowStore,
        _: &'a Arc<SourceTable>,
        keys: &'a [&'a [u8]],
        mut batch: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async move {
            let mut pairs: BTreeMap<&[u8], Vec<&[u8]>> = BTreeMap::new();
            keys.iter()
                .for_each(|pair| pairs.entry(split(pair).0).or_default().push(pair));
            let wanted: Vec<&[u8]> = pairs
                .keys()
                .copied()
                .filter(|key| !key.is_empty())
                .collect();
            let found = store.get(&self.0, &wanted, ChangeBatch::unpooled()).await?;
            for row in found.rows() {
                let table = batch.table(row.table);
                for pair in pairs.get(row.key).into_iter().flatten() {
                    batch.push(ChangeOp::Put, false, table, pair, row.body, row.at);
                }
            }
            Ok(batch)
        })
    }
}
