//! `capture`: reads every source into its journal, and does nothing else.
//!
//! One reader serves all pipelines with the same source. The source may forget the changes that the journal has.
//! `capture` touches no destination and claims no pipeline. It locks the journal's folder while it writes there.

use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result};
use driftless_engine::retry::{self, Reaction};
use driftless_journal::relay::{Ack, Relay};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::ops::shared::reader;

/// If a capture ran longer than this before it failed, the backoff starts again with the shortest pause.
const STEADY: Duration = Duration::from_secs(60);

/// Captures every configured source until told to stop.
///
/// # Errors
/// The first error that stopped a capture. It is returned once all captures have ended.
pub(crate) async fn capture(config: &Config, stop: &CancellationToken) -> Result<()> {
    let mut readers: Vec<(String, Arc<Relay>)> = Vec::new();
    for pipeline in &config.pipelines {
        // Otherwise the source would forget changes that `run` never reads from the journal.
        if !pipeline.is_journaled() {
            return Err(Error::config(format!(
                "cannot capture {}: the pipeline has no journal; set `enabled: true` in `journal`",
                pipeline.name
            )));
        }
        let name = pipeline.reader.as_str();
        if readers.iter().any(|(known, _)| known == name) {
            continue;
        }
        let opened = config.open_source(pipeline)?;
        let source = (opened.source, opened.followed);
        readers.push((name.to_owned(), reader(config, pipeline, name, Ack::Journal, source)?));
    }
    let mut running = JoinSet::new();
    for (name, reader) in readers {
        running.spawn(capture_with_retries(name, reader, config.timing.periods.retry, stop.clone()));
    }
    let mut first = Ok(());
    while let Some(ended) = running.join_next().await {
        let result = ended.unwrap_or_else(|_| Err(Error::bug("cannot capture a source: its task has panicked")));
        if let (Err(error), false) = (&result, running.is_empty()) {
            tracing::error!(%error, "a capture has stopped; the others continue");
        }
        first = first.and(result);
    }
    first
}

/// Captures one source, and retries after temporary errors. `longest` caps the pause between two attempts.
async fn capture_with_retries(
    name: String,
    reader: Arc<Relay>,
    longest: Duration,
    stop: CancellationToken,
) -> Result<()> {
    let (mut failures, mut has_worked) = (0, false);
    loop {
        tracing::info!(source = name, "capturing into the journal");
        let begun = Instant::now();
        let ended = tokio::select! {
            biased;
            () = stop.cancelled() => None,
            ended = reader.capture() => ended.err(),
        };
        let Some(error) = ended else { return reader.stop().await };
        let was_steady = begun.elapsed() > STEADY;
        has_worked |= was_steady;
        failures = if was_steady { 1 } else { failures + 1 };
        let pause = match retry::of_attempt(error.fault(), failures, has_worked, longest) {
            Reaction::Stop => {
                drop(reader.stop().await);
                return Err(error.during(format!("capture {name}")));
            }
            // The journal records the gap, and the capture continues after it.
            Reaction::Resync => retry::pause(failures, longest),
            Reaction::Retry(pause) | Reaction::Restart(pause) => pause,
        };
        tracing::warn!(source = name, %error, ?pause, "capturing failed; retrying after a pause");
        tokio::select! {
            biased;
            () = stop.cancelled() => return reader.stop().await,
            () = tokio::time::sleep(pause) => {}
        }
    }
}
