//! The [`Transform`] of an audit pipeline's destination: looks up converted rows, whose keys are pairs.

use std::collections::BTreeMap;
use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::{Batch, Op, Table};
use driftless_core::source::Fut;
use driftless_core::store::Store;
use driftless_core::transform::Transform;

use super::conversion::split;

/// Looks up converted rows in this table of the destination.
pub struct EventLookup(pub Arc<Table>);

impl Transform for EventLookup {
    fn rows(&self, _: &mut Batch) -> Result<()> {
        Ok(())
    }

    fn get<'a>(
        &'a self,
        store: &'a dyn Store,
        _: &'a Arc<Table>,
        keys: &'a [&'a [u8]],
        mut batch: Batch,
    ) -> Fut<'a, Batch> {
        Box::pin(async move {
            let mut pairs: BTreeMap<&[u8], Vec<&[u8]>> = BTreeMap::new();
            keys.iter()
                .for_each(|pair| pairs.entry(split(pair).0).or_default().push(pair));
            let wanted: Vec<&[u8]> = pairs
                .keys()
                .copied()
                .filter(|key| !key.is_empty())
                .collect();
            let found = store.get(&self.0, &wanted, Batch::unpooled()).await?;
            for row in found.rows() {
                let table = batch.table(row.table);
                for pair in pairs.get(row.key).into_iter().flatten() {
                    batch.push(Op::Put, false, table, pair, row.body, row.at);
                }
            }
            Ok(batch)
        })
    }
}
