//! How the pipelines of a term tell the controller that they have failed, while their backups go on.

use std::collections::BTreeSet;

use driftless_core::error::{Error, ErrorKind};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// The pipelines' end of the channel.
#[derive(Clone)]
pub(super) struct FailureReporter {
    sender: mpsc::UnboundedSender<(String, Error)>,
    /// Cancelled once it is certain that the process outlives a failure.
    pub stays_up: CancellationToken,
}

impl FailureReporter {
    /// Hands the `error` of the pipeline `name` to the controller. Returns it if the term is over.
    pub(super) fn report(&self, name: &str, error: Error) -> Result<(), Error> {
        let sent = self.sender.send((name.to_owned(), error));
        sent.map_err(|mpsc::error::SendError((_, error))| error)
    }
}

/// The controller's end.
pub(super) struct PipelineFailures {
    receiver: mpsc::UnboundedReceiver<(String, Error)>,
    /// The pipelines that are enough reason to go on, and have not failed.
    working: BTreeSet<String>,
    /// The errors of those that have.
    errors: Vec<Error>,
    stays_up: CancellationToken,
}

impl PipelineFailures {
    /// Creates the channel. The process has work for as long as one of the pipelines in `working` runs.
    pub(super) fn channel(working: BTreeSet<String>) -> (FailureReporter, Self) {
        // A pipeline fails at most once in a term.
        let (sender, receiver) = mpsc::unbounded_channel();
        let stays_up = CancellationToken::new();
        let reporter = FailureReporter {
            sender,
            stays_up: stays_up.clone(),
        };
        let failures = Self {
            receiver,
            working,
            errors: Vec::new(),
            stays_up,
        };
        (reporter, failures)
    }

    /// Waits until the last working pipeline has failed, and returns the errors in their order. Logs all but the last.
    /// Returns only once.
    pub(super) async fn until_all_failed(&mut self) -> Vec<Error> {
        while let Some((name, error)) = self.receiver.recv().await {
            let was_working = self.working.remove(&name);
            if was_working && self.working.is_empty() {
                self.errors.push(error);
                return std::mem::take(&mut self.errors);
            }

            log_failure(&error, "a pipeline has stopped");
            if was_working {
                self.errors.push(error);
            }
        }
        std::future::pending().await
    }

    /// Lets a failed pipeline start its capture at once.
    pub(super) fn confirm_staying_up(&self) {
        self.stays_up.cancel();
    }
}

/// Logs the `error` that has stopped a pipeline.
pub(super) fn log_failure(error: &Error, message: &str) {
    // Each promotion ends pipelines with one of these.
    if matches!(error.kind(), ErrorKind::Fenced | ErrorKind::Live) {
        tracing::warn!(%error, "{message}");
    } else {
        tracing::error!(%error, "{message}");
    }
}
