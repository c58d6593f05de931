//! Restarts a failed capture in the background. Without this task, the capture could stay down until the first copy
//! ends, which may take hours. Meanwhile the source could discard changes.
//!
//! The task retries only after temporary errors, and continues where the journal ends. If the source no longer has the
//! next changes, the task gives up. The next stream that needs the journal then records a gap and starts a capture.

use std::sync::{Arc, Weak};
use std::time::Duration;

use driftless_core::error::{Error, ErrorKind};

use super::JournalRelay;
use super::shared_capture_state::SharedCaptureState;

fn is_retryable(error: &Error) -> bool {
    error.kind().is_recoverable() || error.kind() == ErrorKind::StageLost
}

/// Whenever the capture fails, logs why and starts another one. Returns when the relay is stopped, when another caller
/// has started a capture, or after an error that a retry cannot fix.
///
/// Each retry comes after `pause`. A pipeline that opens a stream in the meantime starts a capture at once.
pub(super) async fn watch(
    relay: Weak<JournalRelay>,
    name: String,
    mut hub: Arc<SharedCaptureState>,
    pause: Duration,
) {
    let mut last_logged = String::new();
    loop {
        hub.wait_for_end().await;
        let Some(mut error) = hub.ended() else { return };
        hub = loop {
            let text = error.to_string();
            if !is_retryable(&error)
                && !relay
                    .upgrade()
                    .is_some_and(|relay| relay.left_out.isolates(&error))
            {
                tracing::error!(
                    journal = name,
                    error = text,
                    "driftless has stopped reading the source into the journal"
                );
                return;
            }
            if text != last_logged && error.kind() != ErrorKind::StageLost {
                tracing::warn!(
                    journal = name,
                    error = text,
                    "reading the source into the journal failed; retrying"
                );
                last_logged = text;
            }
            tokio::time::sleep(pause).await;
            let Some(relay) = relay.upgrade() else { return };
            match relay.restart_capture(&hub).await {
                Ok(Some(begun)) => break begun,
                Ok(None) => return,
                Err(again) => error = again,
            }
        };
    }
}
