//! Lets a [`LiveClusterGuard`] check the destination while a session runs.

use std::sync::Arc;
use std::time::Duration;

use driftless_core::error::{Error, ErrorKind};
use driftless_core::live_cluster_guard::LiveClusterGuard;
use driftless_core::source::BoxedFuture;

use crate::clock::Clock;

/// Makes the guard check the destination every few seconds during a session.
pub(crate) struct LiveClusterMonitor {
    guard: Option<Arc<dyn LiveClusterGuard>>,
    clock: Arc<dyn Clock>,

    due: Duration,
    check: Option<BoxedFuture<'static, ()>>,
    every: Duration,
}

impl LiveClusterMonitor {
    /// Creates a watch. Its first check is due a few seconds later, because the caller has just checked the
    /// destination.
    pub(crate) fn new(
        guard: Option<Arc<dyn LiveClusterGuard>>,
        clock: Arc<dyn Clock>,
        every: Duration,
    ) -> Self {
        let due = clock.now() + every;
        Self {
            guard,
            clock,
            due,
            check: None,
            every,
        }
    }

    /// Waits until a check finds a running cluster on the destination, and returns that check's error. Cancel-safe.
    pub(crate) async fn alarm(&mut self) -> Error {
        let Some(guard) = &self.guard else {
            return std::future::pending().await;
        };
        loop {
            let check = match &mut self.check {
                Some(check) => check,
                None => {
                    self.clock
                        .sleep(self.due.saturating_sub(self.clock.now()))
                        .await;
                    let guard = Arc::clone(guard);
                    self.check
                        .insert(Box::pin(async move { guard.check().await }))
                }
            };
            let checked = check.await;
            self.check = None;
            self.due = self.clock.now() + self.every;
            match checked {
                Err(error) if error.kind() == ErrorKind::Live => return error,
                // No alarm: a destination that does not answer accepts no writes either.
                Err(_) | Ok(()) => {}
            }
        }
    }
}
