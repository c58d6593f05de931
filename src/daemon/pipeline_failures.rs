//! How the pipelines of a term tell the controller that they have failed, while their backups go on.

use std::collections::BTreeSet;

use driftless_core::error::{Error, ErrorKind};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// The pipelines' end of the channel.
#[derive(Clone)]
pub(super) struct FailureReporter {
    sender: mpsc::UnboundedSender<(String, Result<(), Error>)>,
    /// Cancelled once it is certain that the process outlives a failure.
    pub stays_up: CancellationToken,
}

impl FailureReporter {
    /// Tells the controller how the pipeline `name` has `ended`. Returns that if the term is over.
    pub(super) fn report(&self, name: &str, ended: Result<(), Error>) -> Result<(), Error> {
        let sent = self.sender.send((name.to_owned(), ended));
        sent.or_else(|mpsc::error::SendError((_, ended))| ended)
    }
}

/// The controller's end.
pub(super) struct PipelineFailures {
    receiver: mpsc::UnboundedReceiver<(String, Result<(), Error>)>,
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

    /// Waits until the last working pipeline has ended, and returns the errors in their order. Logs all but that of the
    /// last pipeline. Returns only once.
    pub(super) async fn until_all_failed(&mut self) -> Vec<Error> {
        while let Some((name, ended)) = self.receiver.recv().await {
            let was_working = self.working.remove(&name);
            let is_last = was_working && self.working.is_empty();

            // When one partition of a topic fails, the others end without an error.
            if let Err(error) = ended {
                if !is_last {
                    log_failure(&error, "a pipeline has stopped");
                }
                if was_working {
                    self.errors.push(error);
                }
            }
            if is_last && !self.errors.is_empty() {
                return std::mem::take(&mut self.errors);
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
