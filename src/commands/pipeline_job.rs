//! One pipeline, whether it copies rows or objects.

use driftless_core::error::{Error, Result};
use driftless_core::telemetry::wait_registry::of_pipeline;
use tokio_util::sync::CancellationToken;

use crate::backup;
use crate::commands::{check, resume, status};
use crate::config::{Config, ObjectPipelineConfig, PipelineRef};
use crate::objects::{OpenObjectPipeline, one_shot_commands};
use crate::pipeline::command_reports::{CheckResult, CloneReport, VerifyReport};
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::pipeline_status::PipelineStatus;
use crate::pipeline::{clone_once, verify};
use crate::recovery::restore_offer;
use crate::state_dir::StateDir;

/// How to compare both sides.
#[derive(Clone, Copy, Debug, Default)]
pub struct VerifyOptions {
    /// Whether to correct the copy first.
    pub repair: bool,
    /// Whether to compare all bytes of objects, and not only their names and sizes.
    pub contents: bool,
    /// The largest number of differing keys to return.
    pub samples: usize,
}

/// One pipeline of a [`crate::Replicator`]. A pipeline that reads a topic has one job for each partition.
pub struct PipelineJob<'c> {
    config: &'c Config,
    kind: PipelineRef<'c>,
    pub(crate) status: LiveStatus,
}

impl<'c> PipelineJob<'c> {
    pub(crate) fn all(config: &'c Config) -> Vec<Self> {
        PipelineRef::all(config)
            .into_iter()
            .map(|kind| Self {
                config,
                kind,
                status: LiveStatus::new(kind.name()),
            })
            .collect()
    }

    /// Returns the pipeline's name.
    pub fn name(&self) -> &'c str {
        self.kind.name()
    }

    /// Looks for problems on both sides. Changes nothing.
    pub async fn check(&self) -> Vec<CheckResult> {
        match self.kind {
            PipelineRef::Rows(pipeline) => {
                Box::pin(check::check_pipeline(self.config, pipeline)).await
            }
            PipelineRef::Backup(pipeline) => {
                Box::pin(check::check_backup(self.config, pipeline)).await
            }
            PipelineRef::Objects(pipeline) => check::check_objects(self.config, pipeline).await,
        }
    }

    /// Copies the source once, as it is now.
    ///
    /// # Errors
    /// The error that ended the copy. Transient, if `stop` was cancelled first; the next call continues the copy.
    pub async fn copy(&self, stop: &CancellationToken) -> Result<CloneReport> {
        let copied = match self.kind {
            PipelineRef::Backup(_) => return Err(self.no_replica()),
            PipelineRef::Rows(pipeline) => {
                Box::pin(clone_once::copy(
                    self.config,
                    pipeline,
                    self.status.clone(),
                    stop.clone(),
                ))
                .await?
            }
            PipelineRef::Objects(pipeline) => stop
                .run_until_cancelled(Box::pin(one_shot_commands::copy(&self.open(pipeline)?)))
                .await
                .transpose()?,
        };
        let what = "stopped before the copy was complete; run `clone` again to continue";
        copied.ok_or_else(|| Error::transient(format!("cannot copy {}: {what}", self.name())))
    }

    /// Returns how far [`PipelineJob::copy`] is. Asks no server.
    pub fn progress(&self) -> PipelineStatus {
        self.status.view()
    }

    /// Compares both sides, even while they change.
    ///
    /// # Errors
    /// If a side cannot be read, or the copy cannot be repaired. Differences are not an error.
    pub async fn verify(&self, options: VerifyOptions) -> Result<VerifyReport> {
        let VerifyOptions {
            repair,
            contents,
            samples,
        } = options;
        let mut verified = match self.kind {
            PipelineRef::Backup(_) => return Err(self.no_replica()),
            PipelineRef::Rows(pipeline) => {
                of_pipeline(
                    self.name().into(),
                    Box::pin(verify::verify(self.config, pipeline, repair, samples)),
                )
                .await?
            }
            PipelineRef::Objects(pipeline) => {
                Box::pin(one_shot_commands::verify(
                    &self.open(pipeline)?,
                    repair,
                    contents,
                ))
                .await?
            }
        };
        if verified.equal {
            StateDir::new(&self.config.state_dir, self.name()).note(|state| state.found = None);
        }
        verified.samples.truncate(samples);
        Ok(verified)
    }

    /// Asks the process that runs the pipeline for its status, or else the destination.
    ///
    /// # Errors
    /// If neither answers.
    pub async fn status(&self) -> Result<PipelineStatus> {
        match self.kind {
            PipelineRef::Rows(pipeline) => {
                let view = Box::pin(status::of_pipeline(self.config, pipeline)).await?;
                let view = Box::pin(resume::name_backlog(self.config, pipeline, view)).await?;
                Ok(Box::pin(restore_offer::add_to(self.config, pipeline.to_any(), view)).await)
            }
            PipelineRef::Backup(pipeline) => {
                let view =
                    backup::backup_only_pipeline::status(self.config, &pipeline.name).await?;
                Ok(Box::pin(restore_offer::add_to(self.config, pipeline.clone(), view)).await)
            }
            PipelineRef::Objects(pipeline) => {
                one_shot_commands::status(&self.open(pipeline)?).await
            }
        }
    }

    fn no_replica(&self) -> Error {
        Error::config(format!(
            "cannot use pipeline {}: it has no `dst`",
            self.name()
        ))
    }

    fn open(&self, pipeline: &ObjectPipelineConfig) -> Result<OpenObjectPipeline> {
        OpenObjectPipeline::open_with(self.config, pipeline, self.status.clone())
    }
}
