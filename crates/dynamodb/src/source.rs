//! Implements [`Source`] for a table: finds the head, pins the start of a new pipeline, and opens the table's stream.

use std::sync::Arc;

use driftless_core::model::Checkpoint;
use driftless_core::pool::Pool;
use driftless_core::source::{Fut, Source, Tail};

use crate::connect::Access;
use crate::describe;
use crate::stream::{
    StreamState, Streams, {self},
};

/// A source that is one DynamoDB table.
pub struct DynamoSource {
    streams: Streams,
    shared: Arc<StreamState>,
}

impl DynamoSource {
    /// Creates the source. Connects to nothing yet.
    pub fn new(access: &Access) -> Self {
        Self { streams: Streams::new(access), shared: Arc::default() }
    }

    fn begin(&self, again: bool) -> Fut<'_, Checkpoint> {
        Box::pin(async move {
            let snapshot_position = Box::pin(stream::snapshot_position(&self.streams, again)).await?;
            self.shared.expect();
            Ok(snapshot_position)
        })
    }
}

impl Source for DynamoSource {
    /// DynamoDB does not report where an open shard ends. So this method waits until the running tail has caught up,
    /// and returns the tail's positions. Returns an empty checkpoint if this process does not follow the stream.
    fn head(&self) -> Fut<'_, Checkpoint> {
        Box::pin(async {
            if let Some(head) = self.shared.head().await? {
                return Ok(head);
            }
            describe::present(self.streams.access()).await?;
            Ok(Checkpoint::default())
        })
    }

    fn snapshot_position(&self) -> Fut<'_, Checkpoint> {
        self.begin(false)
    }

    fn resync_position(&self) -> Fut<'_, Checkpoint> {
        self.begin(true)
    }

    fn tail<'a>(&'a self, from: &'a Checkpoint, pool: &'a Pool) -> Fut<'a, Box<dyn Tail>> {
        Box::pin(async move {
            let tail = Box::pin(stream::tail::open(&self.streams, &self.shared, from, pool)).await?;
            Ok(Box::new(tail) as Box<dyn Tail>)
        })
    }

    fn problem(&self) -> Option<String> {
        self.shared.problem()
    }
}
