//! Runs each lane on a thread of its own.

use driftless_core::error::Error;
use driftless_core::source::BoxedFuture;
use tokio_util::sync::CancellationToken;

use crate::lane::lane_runner::{LaneRunner, run_on_thread};

/// Runs lanes: each on its own thread or, in a simulation, step by step.
pub trait LaneExecutor: Send + Sync {
    /// Starts a lane. The future completes when the lane ends.
    fn start(&self, name: String, runner: LaneRunner) -> BoxedFuture<'static, ()>;
}

/// Starts each lane on an operating-system thread. The given runtime drives the lane's I/O.
#[derive(Debug)]
pub struct ThreadLaneExecutor(tokio::runtime::Handle);

impl ThreadLaneExecutor {
    /// Creates a host whose lanes use this runtime for their I/O.
    pub fn new(runtime: tokio::runtime::Handle) -> Self {
        Self(runtime)
    }
}

impl LaneExecutor for ThreadLaneExecutor {
    fn start(&self, name: String, runner: LaneRunner) -> BoxedFuture<'static, ()> {
        let runtime = self.0.clone();
        let (sender, ended) = tokio::sync::oneshot::channel();
        let abandoned = CancellationToken::new();
        let guard = abandoned.clone().drop_guard();
        let started = std::thread::Builder::new().name(name).spawn(move || {
            // The receiver is gone only if the session was dropped.
            drop(sender.send(run_on_thread(runner, &runtime, &abandoned)));
        });
        Box::pin(async move {
            // A lane that hangs at its sink must not outlive a session that was dropped.
            let _guard = guard;
            started
                .map_err(|error| Error::transient("cannot start a lane's thread").because(error))?;
            ended
                .await
                .unwrap_or_else(|_| Err(Error::bug("cannot run a lane: its thread has panicked")))
        })
    }
}
