//! Puts records into batches. The reader waits for a free batch from the pool, so a slow destination slows down the
//! reader.

use std::sync::Arc;

use aws_sdk_dynamodbstreams::types::Record;
use driftless_core::error::{Error, Result};
use driftless_core::model::{Batch, Position, Steps, Table};
use driftless_core::pool::Pool;
use tokio::sync::mpsc;

use super::offset::{
    Offset, {self},
};
use super::record;
use crate::layout::Keys;

/// Fills batches and sends them to the tail.
pub(super) struct Filler {
    pub(super) pool: Pool,
    pub(super) out: mpsc::Sender<Result<Batch>>,
    pub(super) arn: String,
    pub(super) keys: Keys,
    pub(super) table: Arc<Table>,
}

impl Filler {
    /// Sends the records of a page, which follow the position `from`. Returns the position after them.
    ///
    /// # Errors
    /// Corrupt for an invalid record. Stopped if the tail is gone.
    pub(super) async fn records(&self, shard: &str, from: &Offset, records: Vec<Record>) -> Result<Offset> {
        let mut at = from.clone();
        let mut records = records.into_iter().peekable();
        while records.peek().is_some() {
            let mut batch = self.batch(shard, at.position()).await;
            let table = batch.table(&self.table);
            while batch.bytes() < self.pool.batch_bytes()
                && let Some(record) = records.next()
            {
                let pushed = record::push(record, &self.keys, &at, &mut batch, table);
                at = pushed.map_err(|error| error.during(format!("follow shard {shard}")))?;
            }
            self.send(batch).await?;
        }
        Ok(at)
    }

    /// Sends an empty batch, which says that nothing happened in a shard between `from` and `upto`.
    ///
    /// # Errors
    /// Stopped if the tail is gone.
    pub(super) async fn resume_at(&self, shard: &str, from: Position, upto: Position) -> Result<()> {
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
