//! Keeps the capture going while no pipeline asks for its changes (P16): the replica is away, is held behind a gap, or
//! has failed.
//!
//! Otherwise the pipeline starts the capture, because only its checkpoint says where a new journal must begin.

use std::pin::pin;
use std::sync::Arc;

use driftless_backup::BackupRepository;
use driftless_core::error::Result;
use driftless_core::model::{DataLayout, PipelineId};
use driftless_core::sink::Sink;
use driftless_core::timing_settings::TimingSettings;
use driftless_engine::engine_status::{EngineStatus, PipelinePhase};
use driftless_engine::status_reason::StatusReason;
use driftless_journal::relay::JournalRelay;
use driftless_lifecycle::TimelineId;
use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep, timeout};

use crate::config::{BackupConfig, Config, PipelineConfig};
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::progress_probe::ObservedPipelineRecord;
use crate::pipeline::source_readers;
use crate::state_dir::StateDir;

/// LIMIT: `TaskPeriods::backup` without a new entry, after which its writer counts as dead. An idle one writes every three.
const SILENT_ROUNDS: u32 = 8;

/// Starts the capture of one pipeline in its place.
pub(super) struct BackgroundCaptureStarter {
    config: Config,
    pipeline: PipelineConfig,
    relay: Arc<JournalRelay>,
    id: PipelineId,
    replica: Arc<dyn Sink>,
    backup: Option<BackupRepository>,
    /// When the backup's last entry was first seen, and when it was written.
    last_entry: Option<(Instant, Option<jiff::Timestamp>)>,
    /// Whether other pipelines read the same capture.
    is_shared: bool,
    journal: std::path::PathBuf,
    local: StateDir,
    timeline: TimelineId,
    timing: TimingSettings,
}

impl BackgroundCaptureStarter {
    /// Returns `None` unless `pipeline` has a backup, or a cluster's history. Connects to nothing.
    pub(super) fn open(
        config: &Config,
        pipeline: &PipelineConfig,
        relay: Option<&Arc<JournalRelay>>,
    ) -> Result<Option<Box<Self>>> {
        let is_cluster = pipeline.src.layout() == DataLayout::Cluster && !pipeline.src.is_topic();
        let is_protected = pipeline.backup.is_some() || pipeline.is_member || is_cluster;
        let Some(relay) = relay.filter(|_| is_protected) else {
            return Ok(None);
        };

        Ok(Some(Box::new(Self {
            config: config.clone(),
            pipeline: pipeline.clone(),
            relay: Arc::clone(relay),
            id: PipelineId::new(pipeline.name.as_str()),
            replica: config.open_sink(pipeline)?.sink,
            backup: pipeline
                .backup
                .as_ref()
                .map(BackupConfig::open)
                .transpose()?,
            last_entry: None,
            is_shared: pipeline.shares.len() > 1,
            journal: source_readers::folder(config, pipeline),
            local: StateDir::new(&config.state_dir, &pipeline.name),
            timeline: pipeline.direction.timeline,
            timing: config.timing,
        })))
    }

    /// Watches the pipeline with this `status`. Audit events are captured wherever their `leader` is backed up.
    /// `outlived` ends when the pipeline has failed and the process stays up; then the capture starts at once.
    pub(super) async fn run(
        &mut self,
        status: &LiveStatus,
        leader: Option<&LiveStatus>,
        outlived: impl Future<Output = ()>,
    ) -> ! {
        let mut outlived = pin!(outlived.fuse());
        let mut was_needed = false;
        let mut last_error = None;
        loop {
            tokio::select! {
                () = sleep(self.timing.periods.retry) => {}
                () = &mut outlived => was_needed = true,
            }
            let status = status.get();
            let hold = status.pending_hold();
            if let Some(hold) = hold {
                self.local
                    .note(|state| state.replica_hold = Some((self.timeline, hold.clone())));
            }

            if self.relay.is_capturing() {
                self.yield_to_owner(&status, leader).await;
                was_needed = false;
                continue;
            }

            let is_behind_gap = hold.is_some_and(|hold| hold.gap_in.is_some());

            // Twice in a row, so that a hiccup costs a new machine no resync.
            let is_needed = is_behind_gap || self.is_needed(&status, leader).await;
            if !(std::mem::replace(&mut was_needed, is_needed) && is_needed) {
                continue;
            }

            let error = self
                .relay
                .start()
                .await
                .err()
                .map(|error| error.to_string());
            if error.is_none() {
                tracing::info!(pipeline = %self.id, "capturing into the journal without the replica");
            } else if error != last_error {
                tracing::warn!(pipeline = %self.id, error, "cannot keep the primary's history; retrying");
            }
            last_error = error;
        }
    }

    async fn is_needed(&mut self, status: &EngineStatus, leader: Option<&LiveStatus>) -> bool {
        if let Some(leader) = leader {
            let backup = leader.reports().backup;
            let is_backed_up_here = backup.is_some_and(|backup| backup.complete.is_some());

            let leader = leader.get();
            return is_backed_up_here
                && !is_standing_by(&leader)
                && (leader.epoch == 0 || self.is_replica_out(status).await);
        }

        if status.progress.phase != PipelinePhase::Passive {
            // A first start with a mistake in `dst` must leave no slot behind.
            let has_history = self.backup.is_some() || self.journal.is_dir();
            return has_history && self.is_replica_out(status).await;
        }
        if self.backup.is_some() && self.is_replica_out(status).await {
            return self.is_owner_silent().await;
        }
        self.last_entry = None;
        false
    }

    async fn is_replica_out(&self, status: &EngineStatus) -> bool {
        let is_doubtful = status.progress.phase == PipelinePhase::Starting || is_failing(status);
        if status.progress.phase == PipelinePhase::Stopped {
            return !self.is_run_elsewhere().await;
        }
        is_doubtful && !self.replica_answers().await
    }

    /// Whether another machine runs the pipeline that has failed here, as it does beside a standby with a wrong file.
    async fn is_run_elsewhere(&self) -> bool {
        let limits = self.timing.limits;
        let watching = Box::pin(async {
            let route = OpenPipeline::open(&self.config, &self.pipeline)?;
            let seen = ObservedPipelineRecord::read(&route).await?;
            seen.is_run_elsewhere(&route, limits.owner_watch).await
        });
        matches!(
            timeout(limits.owner_watch + limits.answer, watching).await,
            Ok(Ok(true))
        )
    }

    async fn replica_answers(&self) -> bool {
        matches!(
            timeout(self.timing.limits.answer, self.replica.inspect(&self.id)).await,
            Ok(Ok(_))
        )
    }

    /// Without the replica, only the backup shows whether the owner lives.
    async fn is_owner_silent(&mut self) -> bool {
        let Some(backup) = &self.backup else {
            return false;
        };
        let Ok(head) = Box::pin(backup.head()).await else {
            return false;
        };

        let written = head.map(|head| head.written);
        self.last_entry.take_if(|(_, known)| *known != written);
        let (since, _) = self.last_entry.get_or_insert((Instant::now(), written));
        since.elapsed() > self.timing.periods.backup * SILENT_ROUNDS
    }

    /// Ends the capture if another process has turned out to own the pipeline. A source may allow only one reader.
    async fn yield_to_owner(&self, status: &EngineStatus, leader: Option<&LiveStatus>) {
        let is_passive =
            is_standing_by(status) && leader.is_none_or(|leader| is_standing_by(&leader.get()));
        if is_passive
            && !self.is_shared
            && let Err(error) = self.relay.stop().await
        {
            tracing::warn!(pipeline = %self.id, %error, "cannot close the journal");
        }
    }
}

fn is_failing(status: &EngineStatus) -> bool {
    !status.stall.is_zero() || matches!(status.progress.reason, Some(StatusReason::Failed(_)))
}

/// Whether the replica says that another process owns the pipeline.
fn is_standing_by(status: &EngineStatus) -> bool {
    status.progress.phase == PipelinePhase::Passive && !is_failing(status)
}
