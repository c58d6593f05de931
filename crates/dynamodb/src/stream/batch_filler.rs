//! Puts records into batches. The reader waits for a free batch from the pool, so a slow destination slows down the
//! reader.

use std::collections::BTreeMap;
use std::sync::Arc;

use aws_sdk_dynamodbstreams::types::Record;
use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangePositionScheme, Position, SourceTable};
use driftless_core::row_store::RowStore as _;
use tokio::sync::mpsc;

use super::record_conversion;
use super::shard_offset::{
    ShardOffset, {self},
};
use super::snapshot_overlap::SnapshotOverlap;
use crate::key_codec::DynamoKeyCodec;
use crate::row_reader::DynamoStore;

/// Fills batches and sends them to the tail.
pub(super) struct StreamBatchFiller {
    pub(super) pool: BatchPool,
    pub(super) out: mpsc::Sender<Result<ChangeBatch>>,
    pub(super) store: DynamoStore,
    pub(super) arn: String,
    pub(super) keys: DynamoKeyCodec,
    pub(super) table: Arc<SourceTable>,
    /// For each shard in which records from before the snapshot position may follow.
    pub(super) overlaps: BTreeMap<String, SnapshotOverlap>,
}

impl StreamBatchFiller {
    /// Sends the records of a page, which follow the position `from`. Returns the position after them. The
    /// page `is_exact` if its reader began at the snapshot position itself.
    ///
    /// # Errors
    /// Corrupt for an invalid record. Stopped if the tail is gone.
    pub(super) async fn records(
        &mut self,
        shard: &str,
        from: &ShardOffset,
        is_exact: bool,
        records: Vec<Record>,
    ) -> Result<ShardOffset> {
        let failed = |error: Error| error.during(format!("follow shard {shard}"));
        let mut at = from.clone();
        let mut records = records.into_iter().peekable();

        if let Some(snapshot) = at.snapshot()
            && !is_exact
            && records.peek().is_some()
        {
            let overlap = self
                .overlaps
                .entry(shard.to_owned())
                .or_insert_with(|| SnapshotOverlap::new(snapshot));
            let waiting = &mut overlap.waiting;
            if waiting.resume_points().is_empty() {
                waiting.begin(
                    &shard_offset::partition(&self.arn, shard),
                    at.position(),
                    ChangePositionScheme::Ordinal,
                );
            }
            let table = waiting.table(&self.table);
            while let Some(record) = records.next_if(|_| at.snapshot().is_some()) {
                at = record_conversion::push(record, &self.keys, &at, waiting, table)
                    .map_err(failed)?;
            }

            let current = self
                .store
                .get(
                    &self.table,
                    &overlap.keys_to_compare(),
                    ChangeBatch::unpooled(),
                )
                .await?;
            overlap.compare(&current);
            if at.snapshot().is_none() {
                self.end_overlap(shard).await?;
            } else if !overlap.must_wait() {
                self.send_waiting(shard).await?;
            }
        }

        while records.peek().is_some() {
            let mut batch = self.batch(shard, at.position()).await;
            let table = batch.table(&self.table);
            at = at.with_snapshot(None);
            while batch.bytes() < self.pool.batch_bytes()
                && let Some(record) = records.next()
            {
                at = record_conversion::push(record, &self.keys, &at, &mut batch, table)
                    .map_err(failed)?;
            }
            self.send(batch).await?;
        }
        Ok(at)
    }

    /// Sends what still waits, now that no record from before the snapshot position can follow in `shard`.
    ///
    /// # Errors
    /// Stopped if the tail is gone.
    pub(super) async fn end_overlap(&mut self, shard: &str) -> Result<()> {
        self.send_waiting(shard).await?;
        self.overlaps.remove(shard);
        Ok(())
    }

    /// Sends the positions of all waiting records, and the changes that the snapshot may lack.
    async fn send_waiting(&mut self, shard: &str) -> Result<()> {
        let Some((records, needed)) = self.overlaps.get_mut(shard).map(SnapshotOverlap::release)
        else {
            return Ok(());
        };

        let mut from = records.base();
        let mut first = 0;
        let mut points = records.resume_points().iter().peekable();
        while points.peek().is_some() {
            let mut batch = self.batch(shard, from.clone()).await;
            let table = batch.table(&self.table);
            while let Some(point) = points.next_if(|_| batch.bytes() < self.pool.batch_bytes()) {
                for index in (first..point.changes).filter(|index| needed.contains(index)) {
                    let row = records.row(index);
                    batch.push(row.op, false, table, row.key, row.body, row.at);
                }
                batch.resume_at(point.upto.clone());
                first = point.changes;
                from = &point.upto;
            }
            self.send(batch).await?;
        }
        Ok(())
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

    async fn batch(&self, shard: &str, from: Position) -> ChangeBatch {
        let mut batch = self.pool.take().await;
        batch.begin(
            &shard_offset::partition(&self.arn, shard),
            from,
            ChangePositionScheme::Ordinal,
        );
        batch
    }

    async fn send(&self, batch: ChangeBatch) -> Result<()> {
        self.out.send(Ok(batch)).await.map_err(|_| Error::stopped())
    }
}
