//! Requests that only a topic answers. A topic is a side that passes changes on to other pipelines. One pipeline
//! *captures* a source into it, and other pipelines *apply* it to their destinations.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;

use super::Endpoint;
use crate::error::Result;
use crate::model::{Assignment, Micros};
use crate::store::Store;

impl Endpoint {
    /// Returns the side as a topic, if it is one.
    pub fn topic(&self) -> Option<Arc<dyn Topic>> {
        Arc::clone(&self.extension).topic()
    }
}

/// Requests to a side that is a topic.
pub trait Topic: Send + Sync {
    /// For a capturing pipeline: publishes two values with the next commit. `lag` is the pipeline's lag. `complete` is
    /// the time up to which the topic has all changes.
    fn publish(&self, lag: Duration, complete: Micros);

    /// For an applier: returns how far the topic is behind the original source at the time `now`. Answers from memory.
    fn delay(&self, now: Micros) -> Duration;

    /// For an applier: returns a store with the heartbeats of the source's auth servers, from all slices.
    fn heartbeats(&self) -> Arc<dyn Store>;

    /// For an applier: joins the consumer group, once for all slices. Returns a channel that reports which process
    /// applies this side's slice.
    ///
    /// # Errors
    /// Config, if the client refuses the settings.
    fn join(&self) -> Result<watch::Receiver<Assignment>>;

    /// For an applier: leaves the consumer group with all slices, so that other processes take over at once.
    fn leave(&self) -> BoxFuture<'_, ()>;
}
