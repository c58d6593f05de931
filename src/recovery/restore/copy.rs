//! Restores a state into a destination that is no site of its cluster. That changes no role, and the result is backed
//! up as a branch, unless the operator declares it production.

use std::sync::Arc;

use driftless_backup::address_of_site;
use driftless_core::endpoint::EndpointSettings;
use driftless_core::error::{Error, Result};
use driftless_teleport::rewind_review::RewindReview;
use tokio_util::sync::CancellationToken;

use super::destination_progress::DestinationProgress;
use super::request::{RestoreRequest, RestoredState};
use super::review::RestoreSource;
use crate::backup::installation_identity::{
    mark_as_production, mark_restored, refuse_live_production,
};
use crate::config::{AnyPipeline, Config, PipelineConfig, aimed};
use crate::pipeline::live_status::LiveStatus;
use crate::pitr::restore::{RestoreWriteOptions, restore};
use crate::recovery::rewind_review::JournalWithEncoding;
use crate::sites::replication_direction::refuse_one_way;

pub(super) struct CopyRestore<'c> {
    config: &'c Config,
    /// Leads from the history to the destination.
    pub pipeline: PipelineConfig,
    pub is_production: bool,
}

impl<'c> CopyRestore<'c> {
    /// # Errors
    /// Config, if the history of `reader` does not fit `dst`, or if the operator has meant a restore in place.
    pub(super) fn new(
        config: &'c Config,
        request: &RestoreRequest,
        reader: AnyPipeline,
        dst: Arc<dyn EndpointSettings>,
    ) -> Result<Self> {
        let is_meant_in_place = request.to.as_deref() == Some("src")
            || (request.names_site() && request.permissions.servers_stopped);
        if is_meant_in_place {
            refuse_filtered_site(&reader.clone().with_dst(Arc::clone(&dst)))?;
        }

        Ok(Self {
            config,
            pipeline: aimed(reader, dst)?,
            is_production: request.is_production,
        })
    }

    /// Whether the cluster's own auth servers may start on the result. A test cluster gets the exact state, on which a
    /// replay goes on.
    pub(super) fn is_whole_cluster(&self) -> bool {
        self.pipeline.is_standby() && !self.pipeline.has_topic()
    }

    /// Restores the state, and calls `before_writing` once nothing speaks against that. Returns `None` if told to stop.
    pub(super) async fn run(
        &mut self,
        source: &mut RestoreSource<'_>,
        progress: &DestinationProgress,
        before_writing: impl FnOnce() -> Result<()>,
        status: &LiveStatus,
        stop: &CancellationToken,
    ) -> Result<Option<RestoredState>> {
        let RestoreRequest {
            permissions,
            dry_run,
            ..
        } = *source.request;
        let force = permissions.force;
        self.pipeline.src = Arc::clone(&source.state.reader.src);
        let config = Config {
            pipelines: vec![self.pipeline.clone()],
            ..self.config.clone()
        };
        let state = source.state.clone();
        let write = async |options| {
            let restoring = restore(
                &config,
                &self.pipeline,
                &state.log,
                &state.at,
                options,
                status.clone(),
                stop.clone(),
            );
            Box::pin(restoring).await
        };
        let rehearse = || {
            write(RestoreWriteOptions {
                force,
                dry_run: true,
                ..RestoreWriteOptions::default()
            })
        };

        // Its refusal says what the destination holds.
        if *progress == DestinationProgress::Occupied && !force {
            rehearse().await?;
        }
        let mut review = match Box::pin(self.review(source)).await {
            Ok(review) => review,
            // What is wrong with the time or the destination says more.
            Err(error) => return rehearse().await.and(Err(error)),
        };
        let has_heartbeats = self.is_whole_cluster() && source.keep_heartbeats(&mut review).await;

        let production_backup = source
            .request
            .backup
            .as_ref()
            .filter(|_| self.is_production);
        if let Some(backup) = production_backup.filter(|_| !force) {
            Box::pin(refuse_live_production(&backup.open()?, config.timing))
                .await
                .map_err(|error| error.during(format!("restore {}", self.pipeline.name)))?;
        }
        if !dry_run {
            before_writing()?;
        }

        let options = RestoreWriteOptions {
            force,
            dry_run,
            kept: review.kept,
        };
        let Some(restored) = write(options).await? else {
            return Ok(None);
        };
        if let Some(download) = state.log.download.as_ref().filter(|_| !dry_run) {
            let destination = config.open_sink(&self.pipeline)?;
            let source_address = download
                .last
                .origin
                .sites
                .first()
                .map(|site| address_of_site(site));
            if let Some(backup) = production_backup {
                mark_as_production(&destination, backup, Some(&download.last), config.timing)
                    .await?;
            } else if self.is_whole_cluster() {
                mark_restored(&destination, None).await?;
            } else if source_address == Some(&destination.place) {
                // Other data is marked only where it could pass for its source.
                mark_restored(&destination, None).await?;
                tracing::warn!(
                    "this is a copy, so a later restore will ignore its backups; if it is production now, run \
                     `driftless backup --production`"
                );
            }
        }

        Ok(Some(RestoredState {
            restored,
            rewind: review.consequences,
            has_heartbeats,
            site: None,
        }))
    }

    async fn review(&self, source: &mut RestoreSource<'_>) -> Result<RewindReview> {
        if !self.is_whole_cluster() || source.is_end() {
            return Ok(RewindReview::default());
        }

        let history = JournalWithEncoding::from(&source.state);
        let at = source.state.at.clone();
        let reviewer = source.begin_review(&self.pipeline).await;
        let reviewer = reviewer.with_history(history, at.clone()).await?;
        source.finish_review(reviewer, at.time()).await
    }
}

/// Fails if the filter of `pipeline` keeps a restore from making one of its sites the primary.
fn refuse_filtered_site(pipeline: &PipelineConfig) -> Result<()> {
    if !pipeline.is_standby() || refuse_one_way(pipeline).is_ok() {
        return Ok(());
    }
    Err(Error::config(format!(
        "cannot restore {} in place: its filter leaves out or changes items; the history has them all, so remove \
         `include`, `exclude`, `drop`, `rename` and `replace` from the file, and try again",
        pipeline.name
    )))
}
