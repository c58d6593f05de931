//! A tail whose batches come from a background task.
//!
//! The task lives as long as the tail. While the engine processes a batch, the task reads the next one. Only one
//! finished batch can wait in the channel. So a slow engine makes the task wait, too.

use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::error::{Error, Result};
use crate::model::{ChangeBatch, Checkpoint};
use crate::source::{BoxedFuture, ChangeStream};

/// Passes the batches of a background task to the engine.
pub struct BackgroundChangeStream {
    batches: mpsc::Receiver<Result<ChangeBatch>>,
    task: JoinSet<()>,
    at_end: Box<dyn Fn() + Send + Sync>,
}

impl BackgroundChangeStream {
    /// Calls `follow` with a channel for batches, and runs the returned future as a task. Dropping the tail aborts the
    /// task and calls `at_end`.
    pub fn start<F>(
        follow: impl FnOnce(mpsc::Sender<Result<ChangeBatch>>) -> F,
        at_end: impl Fn() + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (out, batches) = mpsc::channel(1);
        let mut task = JoinSet::new();
        task.spawn(follow(out));
        Self {
            batches,
            task,
            at_end: Box::new(at_end),
        }
    }
}

impl ChangeStream for BackgroundChangeStream {
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch> {
        Box::pin(async {
            let ended = || Error::bug("cannot follow a source: the task that reads it has ended");
            self.batches.recv().await.ok_or_else(ended)?
        })
    }

    /// Does nothing: the source deletes old changes by its own rules.
    fn release<'a>(&'a mut self, _upto: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        Box::pin(async { Ok(()) })
    }
}

impl Drop for BackgroundChangeStream {
    fn drop(&mut self) {
        self.task.abort_all();
        (self.at_end)();
    }
}
