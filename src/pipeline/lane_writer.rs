//! Writes rows that come from no source into a destination: the items that a rewind keeps, or restored audit events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::convert::ItemCodec;
use driftless_core::error::Result;
use driftless_core::model::{
    BackendItem, ChangeBatch, ChangeOp, ChangeSelection, Checkpoint, LaneClaim, LaneCommit,
    RowChange,
};
use driftless_core::sink::{CommitLimits, Sink, SinkWriter};
use driftless_core::timing_settings::wall_clock;
use driftless_engine::retry_policy;

/// LIMIT: attempts of one commit, and the longest pause between them. They add up to about a minute.
const ATTEMPTS: u32 = 18;
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// One claimed lane.
pub(crate) struct LaneWriter {
    writer: Box<dyn SinkWriter>,
    /// The number of the last commit.
    number: u64,
    limits: CommitLimits,
}

impl LaneWriter {
    pub(crate) async fn claim(sink: &dyn Sink, claim: &LaneClaim) -> Result<Self> {
        let (lane, writer) = sink.claim(claim).await?;
        Ok(Self {
            writer,
            number: lane.number,
            limits: sink.limits(),
        })
    }

    /// Writes a cluster's `items`, in the encoding of `codec`.
    pub(crate) async fn put_items(
        &mut self,
        items: &BTreeMap<Vec<u8>, BackendItem>,
        codec: &dyn ItemCodec,
    ) -> Result<()> {
        let table = &Arc::default();
        let mut rows = ChangeBatch::unpooled();
        for (key, item) in items {
            let row = RowChange {
                op: ChangeOp::Put,
                fresh: false,
                by_client: false,
                table,
                key,
                body: &[],
                from: None,
                at: 0,
            };
            let mut body = Vec::new();
            codec.encode(row, item, wall_clock(), &mut body)?;
            rows.push_row(RowChange { body: &body, ..row });
        }
        self.put(&rows).await
    }

    /// Writes `rows`, which have different keys, in as many commits as the destination needs.
    pub(crate) async fn put(&mut self, rows: &ChangeBatch) -> Result<()> {
        let mut next = ChangeBatch::unpooled();
        for row in rows.rows() {
            if next.len() == self.limits.changes
                || next.bytes() + row.key.len() + row.body.len() > self.limits.bytes
            {
                self.commit(std::mem::take(&mut next)).await?;
            }
            next.push_row(row);
        }
        self.commit(next).await
    }

    async fn commit(&mut self, rows: ChangeBatch) -> Result<()> {
        if rows.is_empty() {
            return Ok(());
        }

        self.number += 1;
        let commit = Arc::new(LaneCommit {
            number: self.number,
            changes: ChangeSelection::of(&Arc::new(rows)),
            forget: Vec::new(),
            upto: Checkpoint::default(),
        });
        for attempt in 1..ATTEMPTS {
            match self.writer.commit(Arc::clone(&commit)).await {
                Err(error) if error.kind().is_transient() => {
                    tokio::time::sleep(retry_policy::pause(attempt, LONGEST_PAUSE)).await
                }
                committed => return committed,
            }
        }
        self.writer.commit(commit).await
    }
}
