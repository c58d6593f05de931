//! Runs a pipeline without a destination: reads its source into the journal, for its backup. The source may forget the
//! changes that the journal has.

use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::error::{ErrorKind, Result};
use driftless_engine::engine_status::PipelinePhase;
use driftless_engine::retry_policy::{self, ErrorReaction};
use driftless_engine::status_reason::StatusReason;
use driftless_journal::relay::JournalRelay;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::pipeline::control_socket::{self, ControlSocketServer, LocalProcessState};
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::pipeline_builder;
use crate::pipeline::pipeline_status::{PipelineState, PipelineStatus};
use crate::state_dir::StateDir;

/// If a capture ran longer than this before it failed, the backoff starts again with the shortest pause.
const STEADY: Duration = Duration::from_secs(60);

/// Captures a source until told to stop.
///
/// # Errors
/// An error that a retry cannot help.
pub(crate) async fn run(
    config: &Config,
    reader: &Arc<JournalRelay>,
    [source, backup]: &[String; 2],
    status: &LiveStatus,
    stop: CancellationToken,
) -> Result<()> {
    let local = StateDir::new(&config.state_dir, &status.get().name);
    let phase = status.get().progress.phase;
    let _ownership = match pipeline_builder::own(&local, status, &stop).await {
        Err(error) if error.kind() == ErrorKind::Stopped => return Ok(()),
        owned => owned?,
    };
    status.update_progress(|progress| progress.phase = phase);
    local.save_end_reason("");
    local.save_sides(&format!("{source}\n{backup}\n"));
    let is_member = config
        .sources()
        .any(|one| one.is_member && one.name == status.get().name);
    let capturing = stop.run_until_cancelled(Box::pin(capture(
        reader,
        status,
        config.timing.periods.retry,
        is_member,
    )));
    let capturing = async {
        tokio::select! {
            ended = capturing => ended,
            never = report_lag(reader, status, config.timing.periods.backup) => never,
        }
    };
    let ended = ControlSocketServer::bind(&local)?
        .during(control_socket::router(status.clone()), capturing)
        .await;
    ended.transpose().and(reader.stop().await)
}

/// Shows how far the journal is behind, for a pipeline whose events go into another one's backup.
async fn report_lag(reader: &JournalRelay, status: &LiveStatus, every: Duration) -> ! {
    if status.reports().backup.is_some() || status.get().progress.phase == PipelinePhase::Promoted {
        std::future::pending::<!>().await;
    }

    let mut complete = None;
    loop {
        let asked = Instant::now();
        if let Ok(Ok(())) = tokio::time::timeout(every * 3, reader.caught_up()).await {
            complete = Some(asked);
        }
        if let Some(complete) = complete {
            status.update_progress(|progress| {
                progress.phase = PipelinePhase::Following;
                progress.consistent = true;
                progress.lag = Some(complete.elapsed());
            });
        }
        tokio::time::sleep(every).await;
    }
}

/// Captures, and retries after temporary errors. `longest` caps the pause between two attempts.
async fn capture(
    reader: &Arc<JournalRelay>,
    status: &LiveStatus,
    longest: Duration,
    is_member: bool,
) -> Result<!> {
    let pipeline = status.get().name;
    let mut failures = 0;
    loop {
        tracing::info!(pipeline, "capturing into the journal");
        status.update_progress(|progress| progress.reason = None);
        let steady = async {
            tokio::time::sleep(STEADY).await;
            status.engine().note_working();
            failures = 0;
            std::future::pending().await
        };
        let Err(error) = tokio::select! {
            failed = reader.capture() => failed,
            never = steady => never,
        };

        failures += 1;
        let pause = match retry_policy::of_attempt(
            error.kind(),
            failures,
            status.engine().has_worked(),
            longest,
        ) {
            // Teleport may not have created its audit log yet, and no exit would restart this.
            ErrorReaction::Stop if is_member => longest,
            ErrorReaction::Stop => return Err(error.during(format!("capture {pipeline}"))),
            // The journal records the gap, and the capture continues after it.
            ErrorReaction::Resync => retry_policy::pause(failures, longest),
            ErrorReaction::Retry(pause) | ErrorReaction::Restart(pause) => pause,
        };
        tracing::warn!(pipeline, %error, ?pause, "capturing failed; retrying after a pause");
        status.update_progress(|progress| {
            progress.reason = Some(StatusReason::Failed(error.to_string()))
        });
        tokio::time::sleep(pause).await;
    }
}

/// Asks the process of this machine that runs the pipeline `name`.
pub(crate) async fn status(config: &Config, name: &str) -> Result<PipelineStatus> {
    let local = StateDir::new(&config.state_dir, name);
    Ok(
        match control_socket::status(&local, config.timing.limits.status).await? {
            LocalProcessState::Answers(view) => *view,
            LocalProcessState::Unresponsive => PipelineStatus::new(
                name,
                PipelineState::Unresponsive,
                [StatusReason::Unresponsive],
            ),
            LocalProcessState::Absent => PipelineStatus::new(
                name,
                PipelineState::Stopped,
                [StatusReason::NoProcess]
                    .into_iter()
                    .chain(local.end_reason().map(StatusReason::Ended)),
            ),
        },
    )
}
