//! Requests that only a topic answers. A topic is a side that passes changes on to other pipelines. One pipeline
//! *captures* a source into it, and other pipelines *apply* it to their destinations.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;

use crate::error::Result;
use crate::model::{PartitionAssignment, UnixMicros};
use crate::row_store::RowStore;

/// LIMIT: microseconds without news after which a topic's capture counts as gone. It sends some every three seconds. The
/// margin keeps clock skew between machines from appearing as lag.
pub const CAPTURE_SILENCE: UnixMicros = 10_000_000;

/// A destination that is a topic.
pub trait TopicWriter: Send + Sync {
    /// Publishes two values with the next commit. `lag` is the pipeline's lag. `complete` is
    /// the time up to which the topic has all changes.
    fn publish(&self, lag: Duration, complete: UnixMicros);
}

/// A source that is a partition of a topic.
pub trait TopicReader: Send + Sync {
    /// Returns how far the topic is behind the original source at the time `now`. Answers from memory.
    fn delay(&self, now: UnixMicros) -> Duration;

    /// Returns the time up to which the topic has every change of the original source. Answers from memory.
    fn complete(&self) -> Option<UnixMicros>;

    /// Returns a store with the heartbeats of the source's auth servers, from all slices.
    fn heartbeats(&self) -> Arc<dyn RowStore>;

    /// Joins the consumer group, once for all slices. Returns a channel that reports which process
    /// applies this side's slice.
    ///
    /// # Errors
    /// Config, if the client refuses the settings.
    fn join(&self) -> Result<watch::Receiver<PartitionAssignment>>;

    /// Leaves the consumer group with all slices, so that other processes take over at once.
    fn leave(&self) -> BoxFuture<'_, ()>;
}
