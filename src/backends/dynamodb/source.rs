//! The control side of a source: finds its head and where a new stream begins, and opens the stream.

use std::sync::Arc;

use super::connect::Access;
use super::describe;
use super::stream::{self, Shared, Streams};
use crate::model::Checkpoint;
use crate::pool::Pool;
use crate::source::{Fut, Source, Tail};

/// A source that is one DynamoDB table.
pub struct DynamoSource {
    streams: Streams,
    shared: Arc<Shared>,
}

impl DynamoSource {
    /// Creates the source. Connects to nothing yet.
    pub fn new(access: &Access) -> Self {
        Self { streams: Streams::new(access), shared: Arc::default() }
    }

    fn begin(&self, again: bool) -> Fut<'_, Checkpoint> {
        Box::pin(async move {
            let pin = Box::pin(stream::pin(&self.streams, again)).await?;
            self.shared.expect();
            Ok(pin)
        })
    }
}

impl Source for DynamoSource {
    crate::without!(kept, keep, strained);

    /// Waits until the running tail has caught up, because DynamoDB does not report where an open shard ends. Returns
    /// an empty checkpoint if this process has no tail and will not open one.
    fn head(&self) -> Fut<'_, Checkpoint> {
        Box::pin(async {
            if let Some(head) = self.shared.head().await? {
                return Ok(head);
            }
            let access = self.streams.access();
            describe::present(access, access.table()).await?;
            Ok(Checkpoint::default())
        })
    }

    fn pin(&self) -> Fut<'_, Checkpoint> {
        self.begin(false)
    }

    fn repin(&self) -> Fut<'_, Checkpoint> {
        self.begin(true)
    }

    fn tail<'a>(&'a self, from: &'a Checkpoint, pool: &'a Pool) -> Fut<'a, Box<dyn Tail>> {
        Box::pin(async move {
            let tail = Box::pin(stream::tail::open(&self.streams, &self.shared, from, pool)).await?;
            Ok(Box::new(tail) as Box<dyn Tail>)
        })
    }

    fn concern(&self) -> Option<String> {
        self.shared.concern()
    }
}
