//! Puts records into batches. The reader waits for a free batch from the pool, so a slow destination slows down the
//! reader.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use aws_sdk_dynamodbstreams::types::Record;
use driftless_core::error::{Error, Result};
use driftless_core::model::{Batch, Op, Position, Row, Steps, Table};
use driftless_core::pool::Pool;
use driftless_core::store::Store as _;
use tokio::sync::mpsc;

use super::offset::{
    Offset, {self},
};
use super::record;
use crate::layout::Keys;
use crate::store::DynamoStore;

/// LIMIT: seconds by which the time of a record may be too early. It is approximate, and may be rounded to a minute.
const INEXACT: i64 = 120;

/// Fills batches and sends them to the tail.
pub(super) struct Filler {
    pub(super) pool: Pool,
    pub(super) out: mpsc::Sender<Result<Batch>>,
    pub(super) store: DynamoStore,
    pub(super) arn: String,
    pub(super) keys: Keys,
    pub(super) table: Arc<Table>,
}

impl Filler {
    /// Sends the records of a page, which follow the position `from`. Returns the position after them. The
    /// page `is_exact` if its reader began at the snapshot position itself.
    ///
    /// # Errors
    /// Corrupt for an invalid record. Stopped if the tail is gone.
    pub(super) async fn records(
        &self,
        shard: &str,
        from: &Offset,
        is_exact: bool,
        records: Vec<Record>,
    ) -> Result<Offset> {
        let mut at = from.clone();
        let mut records = records.into_iter().peekable();
        while records.peek().is_some() {
            let mut batch = self.batch(shard, at.position()).await;
            let table = batch.table(&self.table);
            let snapshot = at.snapshot().filter(|_| !is_exact);
            at = at.with_snapshot(snapshot);
            while batch.bytes() < self.pool.batch_bytes()
                && let Some(record) = records.next()
            {
                let pushed = record::push(record, &self.keys, &at, &mut batch, table);
                at = pushed.map_err(|error| error.during(format!("follow shard {shard}")))?;
            }
            if let Some(snapshot) = snapshot {
                batch = self.leave_out_older(&batch, snapshot).await?;
            }
            self.send(batch).await?;
        }
        Ok(at)
    }

    /// Leaves out the changes that would overwrite a snapshot of the time `snapshot` with older states. If a record's
    /// own time leaves a doubt, the table decides: a change that it no longer shows has a later record.
    async fn leave_out_older(&self, batch: &Batch, snapshot: i64) -> Result<Batch> {
        let doubt = (snapshot - INEXACT) * 1_000_000..(snapshot + 2) * 1_000_000;
        let is_doubtful = |row: &Row<'_>| row.at == 0 || doubt.contains(&row.at);
        let keys: Vec<_> = batch
            .rows()
            .filter(is_doubtful)
            .map(|row| row.key)
            .collect();
        let current = self
            .store
            .get(&self.table, &keys, Batch::unpooled())
            .await?;
        let current: HashMap<_, _> = current.rows().map(|row| (row.key, row.body)).collect();
        let shown = still_shown(batch, &current);

        let mut kept = self.pool.take().await;
        kept.begin(&batch.partition, batch.base().clone(), Steps::Ordinal);
        let (table, mut rows) = (kept.table(&self.table), batch.rows().enumerate().peekable());
        for point in batch.resume_points() {
            while let Some((index, row)) = rows.next_if(|(index, _)| *index < point.changes) {
                if row.at >= doubt.end || (is_doubtful(&row) && shown.contains(&index)) {
                    kept.push(row.op, false, table, row.key, row.body, row.at);
                }
            }
            kept.resume_at(point.upto.clone());
        }
        Ok(kept)
    }

    /// Sends an empty batch, which says that nothing happened in a shard between `from` and `upto`.
    ///
    /// # Errors
    /// Stopped if the tail is gone.
    pub(super) async fn resume_at(
        &self,
        shard: &str,
        from: Position,
        upto: Position,
    ) -> Result<()> {
        let mut batch = self.batch(shard, from).await;
        batch.resume_at(upto);
        self.send(batch).await
    }

    async fn batch(&self, shard: &str, from: Position) -> Batch {
        let mut batch = self.pool.take().await;
        batch.begin(&offset::partition(&self.arn, shard), from, Steps::Ordinal);
        batch
    }

    async fn send(&self, batch: Batch) -> Result<()> {
        self.out.send(Ok(batch)).await.map_err(|_| Error::stopped())
    }
}

/// Returns the indices of the changes that have made the `current` bodies. All deletes of a key look alike, and an
/// earlier one would put that deletion too early into the history. So only the last change of a key counts.
fn still_shown(batch: &Batch, current: &HashMap<&[u8], &[u8]>) -> HashSet<usize> {
    let last: HashMap<_, _> = (0..batch.len())
        .map(|index| (batch.key(index), index))
        .collect();
    let is_current =
        |row: Row<'_>| current.get(row.key).copied() == (row.op == Op::Put).then_some(row.body);
    last.into_values()
        .filter(|index| is_current(batch.row(*index)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_delete_does_not_stand_for_a_later_one() {
        let mut batch = Batch::unpooled();
        let table = batch.table(&Arc::default());
        batch.push(Op::Delete, false, table, b"again", &[], 1);
        batch.push(Op::Put, false, table, b"again", b"body", 2);
        batch.push(Op::Delete, false, table, b"once", &[], 3);

        assert_eq!(still_shown(&batch, &HashMap::new()), HashSet::from([2]));
    }
}
