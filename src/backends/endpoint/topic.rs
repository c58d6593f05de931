//! Requests that only a log answers. A *log* is a side that passes changes on to other pipelines, such as a topic of
//! Kafka. One pipeline *captures* a source into it, and other pipelines *apply* it to their destinations.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::Endpoint;
use crate::error::Result;
use crate::model::{Assignment, Micros};
use crate::source::Fut;
use crate::store::Store;

impl Endpoint {
    /// Returns the side as a log, if it is one.
    pub fn log(&self) -> Option<Arc<dyn Log>> {
        Arc::clone(&self.special).log()
    }
}

/// Requests to a side that is a log.
pub trait Log: Send + Sync {
    /// Capture: tells the appliers the capture's lag, and the time up to which the log is complete. The next commit
    /// carries both.
    fn publish(&self, lag: Duration, complete: Micros);

    /// Applier: returns how far the log is behind the original source at the time `now`. Answers from memory.
    fn delay(&self, now: Micros) -> Duration;

    /// Applier: returns a store with the heartbeats of the source's auth servers, from all slices.
    fn heartbeats(&self) -> Arc<dyn Store>;

    /// Applier: joins the group, unless a sibling has done so. Returns the assignment of this side's slice.
    ///
    /// # Errors
    /// Config, if the client refuses the settings.
    fn join(&self) -> Result<watch::Receiver<Assignment>>;

    /// Applier: leaves the group with all slices, so that the other processes take over at once.
    fn leave(&self) -> Fut<'_, ()>;
}
