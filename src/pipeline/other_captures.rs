//! Finds out whether another machine has captured the source beyond the end of this machine's journal.
//!
//! SQLite gives a backlog as one transaction with the last values. If that spanned what another machine has seen change
//! by change, a disaster in it would date from the journal's end, and a restore or a promotion would go back that far.

use std::sync::Arc;
use std::time::Duration;

use driftless_backup::BackupRepository;
use driftless_core::error::Result;
use driftless_core::model::{Checkpoint, PipelineId};
use driftless_core::sink::Sink;
use driftless_core::source::BoxedFuture;
use driftless_journal::relay::OtherCaptures;
use driftless_lifecycle::TimelineId;

use crate::config::{AnyPipeline, BackupConfig, Config};
use crate::pipeline::progress_probe::answer_within;

/// The copies of one source that every machine writes.
pub(super) struct SharedCopies {
    id: PipelineId,
    timeline: TimelineId,
    replica: Option<Arc<dyn Sink>>,
    backup: Option<BackupRepository>,
    /// How long each may take to answer.
    limit: Duration,
}

impl SharedCopies {
    /// Opens those of `pipeline`. Connects to nothing.
    ///
    /// # Errors
    /// Config, if the settings of the replica or of the backup are wrong.
    pub(super) fn open(config: &Config, pipeline: &AnyPipeline) -> Result<Self> {
        let replica = match &pipeline.dst {
            Some(dst) => Some(config.open_sink(&pipeline.clone().with_dst(Arc::clone(dst)))?),
            None => None,
        };
        let backup = pipeline.backup.as_ref().map(BackupConfig::open);

        Ok(Self {
            id: PipelineId::new(pipeline.name.as_str()),
            timeline: pipeline.direction.timeline,
            replica: replica.map(|replica| replica.sink),
            backup: backup.transpose()?,
            limit: config.timing.limits.answer,
        })
    }

    async fn replica_position(&self) -> Option<Checkpoint> {
        let asked = answer_within(self.limit, self.replica.as_ref()?.inspect(&self.id));
        Some(asked.await.ok()??.frontier())
    }

    async fn backup_position(&self) -> Option<Checkpoint> {
        let newest = self.backup.as_ref()?.head_within(self.limit).await?;
        let is_same_timeline = newest.timeline() == self.timeline;
        Some(newest.last_change.filter(|_| is_same_timeline)?.position)
    }
}

impl OtherCaptures for SharedCopies {
    /// A copy that does not answer is left out, because the capture must go on without it (P16).
    fn positions(&self) -> BoxedFuture<'_, Vec<Checkpoint>> {
        Box::pin(async {
            let (replica, backup) = tokio::join!(self.replica_position(), self.backup_position());
            Ok(replica.into_iter().chain(backup).collect())
        })
    }
}
