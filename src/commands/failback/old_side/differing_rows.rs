//! Views of one side of a pipeline that leave out the rows on which both sides agree. They need the memory of one page.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use driftless_core::convert::RowConverter;
use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, ChangeEdit, Position, SourceTable};
use driftless_core::row_store::{RowStore, ScanRange};
use driftless_core::row_transform::{RowTransform, TransformedRows};
use driftless_core::source::BoxedFuture;

use crate::pipeline::open_pipeline::OpenPipeline;

/// Returns the rows of the destination that a resync would replace or remove.
pub(super) async fn replaced_in_sink(route: &OpenPipeline) -> Result<Arc<dyn RowStore>> {
    let agreement = RowAgreement::SameValue(Arc::clone(&route.converter));
    without_agreed(&route.sink.store, &route.source.store, agreement).await
}

/// Returns the rows of the source whose keys the destination lacks.
pub(super) async fn missing_in_sink(route: &OpenPipeline) -> Result<Arc<dyn RowStore>> {
    without_agreed(
        &route.source.store,
        &route.sink.store,
        RowAgreement::SameKey,
    )
    .await
}

async fn without_agreed(
    store: &Arc<dyn RowStore>,
    other: &Arc<dyn RowStore>,
    agreement: RowAgreement,
) -> Result<Arc<dyn RowStore>> {
    let filter: Arc<dyn RowTransform> = Arc::new(AgreedRowFilter {
        other_tables: other.tables().await?,
        other: Arc::clone(other),
        agreement,
    });
    Ok(Arc::new(TransformedRows::new(Arc::clone(store), &filter)))
}

/// When a row agrees with the other side.
enum RowAgreement {
    /// The other side has its key.
    SameKey,
    /// The other side, which is the source, has its key with an equal value.
    SameValue(Arc<dyn RowConverter>),
}

struct AgreedRowFilter {
    other: Arc<dyn RowStore>,
    other_tables: Vec<Arc<SourceTable>>,
    agreement: RowAgreement,
}

impl AgreedRowFilter {
    /// LIMIT: keys of one lookup. The other side's rows may be much larger than those of the page.
    const KEYS: usize = 1024;

    /// Returns the keys in a `page` of `table` on which both sides agree.
    async fn agreed_keys(
        &self,
        table: &SourceTable,
        page: &ChangeBatch,
    ) -> Result<HashSet<Vec<u8>>> {
        let mut agreed = HashSet::new();
        let Some(other_table) = self.other_tables.iter().find(|one| one.name == table.name) else {
            return Ok(agreed);
        };

        let rows: HashMap<_, _> = page.rows().map(|row| (row.key, row)).collect();
        let keys: Vec<_> = page.rows().map(|row| row.key).collect();
        for keys in keys.chunks(Self::KEYS) {
            let found = self.other.get(other_table, keys, ChangeBatch::unpooled());
            for other_row in found.await?.rows() {
                let is_agreed = match (&self.agreement, rows.get(other_row.key)) {
                    (_, None) => false,
                    (RowAgreement::SameKey, Some(_)) => true,
                    // Rows that cannot be compared, as after a migration of one side, count as different.
                    (RowAgreement::SameValue(converter), Some(row)) => {
                        matches!(converter.same(other_row, *row), Ok(true))
                    }
                };
                if is_agreed {
                    agreed.insert(other_row.key.to_vec());
                }
            }
        }
        Ok(agreed)
    }
}

impl RowTransform for AgreedRowFilter {
    /// Only a scan is filtered.
    fn rows(&self, _: &mut ChangeBatch) -> Result<()> {
        Ok(())
    }

    fn scan<'a>(
        &'a self,
        store: &'a dyn RowStore,
        range: &'a ScanRange,
        after: &'a Position,
        batch: ChangeBatch,
        fill_bytes: usize,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async move {
            let mut page = store.scan(range, after, batch, fill_bytes).await?;
            // The values of sequences are not rows that somebody would miss.
            let is_pseudo = range.table.is_pseudo();
            let agreed = if is_pseudo {
                HashSet::new()
            } else {
                self.agreed_keys(&range.table, &page).await?
            };
            page.edit(|row, _| {
                Ok(if is_pseudo || agreed.contains(row.key) {
                    ChangeEdit::LeaveOut
                } else {
                    ChangeEdit::Keep
                })
            })?;
            page.forget_left_out();
            Ok(page)
        })
    }
}
