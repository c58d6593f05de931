//! Keeps a pipeline running: waits until this process may claim the pipeline, runs a session, and retries after errors.

use std::time::Duration;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::PipelineRecord;
use driftless_core::telemetry::wait_registry::{of_pipeline, waiting};
use futures_util::FutureExt as _;
use tokio::sync::mpsc;

use crate::engine_status::{BackendRequestKind, PipelinePhase};
use crate::phase::copy_once::CopyOutcome;
use crate::pipeline::{EnginePipeline, RepairRequest};
use crate::retry_policy::{self, ErrorReaction};
use crate::status_reason::StatusReason;
use crate::takeover_watcher::TakeoverWatcher;
use crate::{pipeline_gauges, preflight, replication_session};

/// LIMIT: how many times `clone` retries. The pauses between the attempts add up to about a minute.
const COPY_TRIES: u32 = 15;

impl EnginePipeline {
    /// Runs the pipeline until it is told to stop (`Ok`) or an error stops it (`Err`). `repairs` delivers requests to
    /// compare both sides and repair the copy.
    pub async fn run(&self, repairs: &mut mpsc::Receiver<RepairRequest>) -> Result<()> {
        let work = async {
            tokio::select! {
                biased;
                result = self.retry_sessions(repairs) => result,
                never = self.track_silence() => never,
            }
        };
        let result = of_pipeline(self.settings.id.as_str().into(), work).await;
        let result = match result {
            Err(error) if error.kind() == ErrorKind::Stopped && self.is_stopping() => Ok(()),
            Err(error) if error.kind() == ErrorKind::Stopped => Err(unexpected_stop()),
            result => result,
        };
        let status = self.status.update(|status| {
            status.progress.phase = PipelinePhase::Stopped;
            status.progress.consistent = false;
            // Clear the lag: it grows from here on, but no code updates it any more.
            status.progress.lag = None;
            status.progress.reason = result
                .as_ref()
                .err()
                .map(|error| StatusReason::Failed(error.to_string()));
            status.clone()
        });
        pipeline_gauges::status(
            &pipeline_gauges::PipelineGauges::new(self.settings.id.as_str()),
            &status,
        );
        result
    }

    /// Copies everything once, removes the sink's rows that the source does not have, and ends. Returns `None` if the
    /// pipeline was told to stop first.
    pub async fn run_once(&self) -> Result<Option<CopyOutcome>> {
        of_pipeline(self.settings.id.as_str().into(), self.retry_clone()).await
    }

    async fn retry_clone(&self) -> Result<Option<CopyOutcome>> {
        let mut failures = 0;
        loop {
            let result = match self
                .unless_stopped(Box::pin(self.wait_until_claimable()))
                .await
            {
                Ok(record) => replication_session::run_once(self, record).await,
                Err(error) => Err(error),
            };
            let error = match result {
                Ok(copied) => return Ok(Some(copied)),
                Err(error) if error.kind() == ErrorKind::Stopped && self.is_stopping() => {
                    return Ok(None);
                }
                Err(error) if error.kind() == ErrorKind::Stopped => return Err(unexpected_stop()),
                Err(error) => error,
            };
            failures += 1;
            match retry_policy::of_attempt(
                error.kind(),
                failures,
                false,
                self.settings.timing.periods.retry,
            ) {
                // `clone` does not follow the source, so it never resyncs.
                ErrorReaction::Stop | ErrorReaction::Resync => return Err(error),
                ErrorReaction::Retry(_) | ErrorReaction::Restart(_) if failures > COPY_TRIES => {
                    return Err(error);
                }
                ErrorReaction::Retry(pause) | ErrorReaction::Restart(pause) => {
                    pipeline_gauges::attempt_ended(
                        self.settings.id.as_str(),
                        &error,
                        failures,
                        pause,
                    );
                    if self.pause(pause).await.is_err() {
                        return Ok(None);
                    }
                }
            }
        }
    }

    /// Reports for how long either side has not answered, and raises the lag, even if no session is running.
    async fn track_silence(&self) -> ! {
        let gauges = pipeline_gauges::PipelineGauges::new(self.settings.id.as_str());
        loop {
            self.clock.sleep(self.settings.timing.periods.tick).await;
            let stall = self
                .status
                .stall(self.clock.now(), self.settings.timing.limits.silence);
            self.status.update(|status| status.stall = stall);
            let silence = self
                .status
                .lag()
                .silence(self.clock.now(), self.silence_limit());
            if silence.is_zero() {
                continue;
            }
            let feed = self.source.feed();
            let status = self.status.update(|status| {
                status.set_silence(silence, feed);
                status.progress.lag = status.progress.lag.map(|lag| lag.max(silence));
                if matches!(
                    status.progress.phase,
                    PipelinePhase::CatchingUp | PipelinePhase::Following
                ) {
                    status.set_following(status.progress.consistent);
                }
                status.clone()
            });
            pipeline_gauges::status(&gauges, &status);
        }
    }

    async fn retry_sessions(&self, repairs: &mut mpsc::Receiver<RepairRequest>) -> Result<()> {
        let id = self.settings.id.as_str();
        let mut gap = None;
        let mut tripped = None;
        let mut failures = 0;
        // When the destination stopped answering.
        let mut away = None;
        loop {
            let mut made_progress = false;
            let result = match self
                .unless_stopped(Box::pin(self.wait_until_claimable()))
                .await
            {
                Ok(record) => {
                    if let Some(since) = away.take() {
                        pipeline_gauges::answers_again(
                            id,
                            "destination",
                            self.clock.now().saturating_sub(since),
                        );
                    }
                    // Not at each retry: a refused login may count against a limit.
                    if failures == 0 {
                        self.source.connect_ahead();
                    }
                    replication_session::run(
                        self,
                        record,
                        &mut gap,
                        &mut tripped,
                        repairs,
                        &mut made_progress,
                    )
                    .await
                }
                Err(error) => {
                    away.get_or_insert(self.clock.now());
                    Err(error)
                }
            };
            if result.is_ok() && !self.is_stopping() {
                continue;
            }
            let Err(error) = result.map_err(|error| self.transient_if_race_lost(error)) else {
                return Ok(());
            };
            if self.is_stopping() && error.kind() != ErrorKind::Bug {
                // Report a clean stop if the pipeline would have retried after this error.
                let would_retry = error.kind().is_recoverable()
                    || matches!(error.kind(), ErrorKind::StageLost | ErrorKind::PositionLost);
                return Err(if would_retry { Error::stopped() } else { error });
            }
            failures = if made_progress { 0 } else { failures + 1 };
            // A pipeline whose frontier has no position of the source has never followed the source.
            let has_worked =
                self.status.has_worked() || !self.status.get().progress.frontier.tail().is_empty();
            let reaction = retry_policy::of_attempt(
                error.kind(),
                failures,
                has_worked,
                self.settings.timing.periods.retry,
            );
            let pause = match reaction {
                ErrorReaction::Stop => return Err(error),
                // Not a gap yet: another process may have continued the pipeline. The next session checks that after
                // its claim. Pause first, because the source may lose each new position right away.
                ErrorReaction::Resync => {
                    retry_policy::pause(failures, self.settings.timing.periods.retry)
                }
                ErrorReaction::Retry(pause) | ErrorReaction::Restart(pause) => pause,
            };
            pipeline_gauges::attempt_ended(id, &error, failures, pause);
            self.status.update(|status| {
                status.progress.consistent &= reaction != ErrorReaction::Resync;
                status.progress.reason = Some(StatusReason::Failed(error.to_string()));
            });
            self.pause(pause).await?;
        }
    }

    /// Waits until this process may claim the pipeline. Returns the pipeline's record.
    async fn wait_until_claimable(&self) -> Result<Option<PipelineRecord>> {
        let mut passive = TakeoverWatcher::new(self.settings.timing.limits.takeover);
        let mut reported = false;
        loop {
            let record = self.status.confirmed(
                BackendRequestKind::Read,
                self.clock.now(),
                self.sink.inspect(&self.settings.id),
            );
            let record = waiting("the destination to say who owns the pipeline", record).await?;
            let settings = &self.settings;
            self.refuse_if_superseded(record.as_ref())?;
            if passive.may_claim(
                record.as_ref(),
                &settings.owner,
                settings.permissions.takeover,
                self.clock.now(),
            ) {
                // A forced copy may still hold the identity of the data that it replaces.
                let is_taken =
                    |record: &PipelineRecord| record.owner != settings.owner && !record.foreign;
                if settings.permissions.takeover && record.as_ref().is_some_and(is_taken) {
                    self.refuse_name_clash(record.as_ref()).await?;
                }
                if let Some(guard) = &self.guard {
                    guard.before_claim(record.as_ref()).await?;
                }
                return Ok(record);
            }
            if !reported {
                reported = true;
                self.refuse_name_clash(record.as_ref()).await?;
                let owner = record
                    .as_ref()
                    .map(|record| record.owner.host().to_owned())
                    .unwrap_or_default();
                pipeline_gauges::passive(
                    settings.id.as_str(),
                    &owner,
                    settings.timing.limits.takeover,
                );
                self.status.forget_lag();
                self.status.update(|status| {
                    status.progress.phase = PipelinePhase::Passive;
                    status.progress.reason = Some(StatusReason::OwnedBy(owner));
                });
            }
            // Publish the copy's checkpoint, because an operator may ask a passive process for it.
            self.status.update(|status| {
                status.progress.frontier =
                    record.map(|record| record.frontier()).unwrap_or_default()
            });
            self.clock.sleep(self.settings.timing.periods.tick).await;
        }
    }

    /// Fails if the destination already has a pipeline of this name from another source. Call it before this process
    /// becomes a passive process, or takes over. Otherwise two pipelines with the same name would keep taking the
    /// pipeline from each other. If the source does not answer, the check passes.
    async fn refuse_name_clash(&self, record: Option<&PipelineRecord>) -> Result<()> {
        let refused = tokio::select! {
            biased;
            refused = preflight::refuse_other_source(self, record) => refused,
            () = self.clock.sleep(self.settings.timing.limits.answer) => Ok(()),
        };
        refused.or_else(|error| {
            if error.kind() == ErrorKind::Config {
                Err(error)
            } else {
                Ok(())
            }
        })
    }

    /// Makes a `Fenced` error transient if this process never owned the pipeline. In that case another process has won
    /// the race to claim the pipeline. A passive process then stays a passive process, and a takeover tries again.
    fn transient_if_race_lost(&self, error: Error) -> Error {
        let owned = self.status.get().epoch > 0;
        if error.kind() != ErrorKind::Fenced || owned {
            return error;
        }
        Error::transient("cannot take over the pipeline: another process claimed it first")
            .because(error)
    }

    /// Fails if this process owned the pipeline, and another process has claimed it since. The last session may have
    /// ended without noticing that.
    fn refuse_if_superseded(&self, record: Option<&PipelineRecord>) -> Result<()> {
        let ours = self.status.get().epoch;
        if ours == 0 {
            return Ok(());
        }
        let Some(record) = record else {
            return Err(Error::config(format!(
                "cannot continue pipeline {}: its record is gone from the destination, because an operator removed the \
                 record or emptied the destination; `run` copies everything again if the destination is empty",
                self.settings.id
            )));
        };
        let epoch = record
            .lanes
            .iter()
            .map(|lane| lane.epoch)
            .max()
            .unwrap_or(0);
        if epoch <= ours || record.owner == self.settings.owner {
            return Ok(());
        }
        Err(Error::fenced(format!(
            "cannot continue pipeline {}: another process has claimed it",
            self.settings.id
        )))
    }

    async fn pause(&self, pause: Duration) -> Result<()> {
        self.unless_stopped(self.clock.sleep(pause).map(Ok)).await
    }
}

/// Returns the error for a pipeline that stopped without a request to stop. `Ok` would look like a requested stop.
fn unexpected_stop() -> Error {
    Error::bug("cannot run a pipeline: one of its tasks has stopped without a request to stop")
}
