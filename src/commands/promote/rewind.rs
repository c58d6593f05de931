//! `promote --at`: sets a replica back to an earlier state from the journal or the backup.
//!
//! The preview restores that state into a scratch backend, and adds the newer locks. So every frame has been read, and
//! the result checked, before the replica changes. The promotion then copies the differences, as `clone` does.

use std::sync::Arc;

use driftless_core::error::{CommandObjection, Error, Result};
use driftless_core::model::{BrakeHold, DataLayout, DetectedDamage};
use driftless_core::telemetry::wait_registry::waiting;
use driftless_engine::session_plan;
use driftless_lifecycle::recovery_point::{Chosen, RecoveryCopy};
use driftless_teleport::rewind_review::{RewindChoices, RewindConsequences};
use jiff::Timestamp;
use tokio_util::sync::CancellationToken;
use tracing::instrument::WithSubscriber as _;
use tracing::subscriber::NoSubscriber;

use crate::backup::{ReplacedRows, save_replaced_rows};
use crate::config::{Config, PipelineConfig};
use crate::pipeline::command_lock::own;
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::replaced_items::{OverwrittenItems, ReplicaOnlyItemFinder};
use crate::pipeline::replaced_keys;
use crate::pipeline::scratch_folder::ScratchFolder;
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pipeline::{brake_hold, clone_once, pipeline_builder, progress_probe};
use crate::pitr::journal_inspection::HistoryBound;
use crate::pitr::restore::{RestoreWriteOptions, restore};
use crate::recovery::gather::RecoveryGatherer;
use crate::recovery::rewind_review::{
    JournalWithEncoding, RewindReviewer, add_kept, scratch_route,
};
use crate::state_dir::StateDir;

/// Whether the replica of `pipeline` can be set to another state.
pub(super) fn is_possible(pipeline: &PipelineConfig) -> bool {
    pipeline.dst.layout() == DataLayout::Cluster && !pipeline.src.is_topic()
}

/// An earlier state, ready to be written.
pub(super) struct PreparedRewindState {
    /// The moment that the operator has asked for.
    pub at: Timestamp,
    pub consequences: RewindConsequences,
    pub warning: Option<String>,
    /// The choices that the operator has yet to make.
    pub questions: Vec<CommandObjection>,
    /// What the replica has, and neither this state nor its history.
    pub unrecorded: ReplicaOnlyItemFinder,
    /// Its destination is the scratch backend.
    pub scratch: OpenPipeline,
    /// The history that it came from.
    pub log: ReadOnlyJournal,
    _folder: ScratchFolder,
}

impl PreparedRewindState {
    /// Restores the `chosen` state for the replica of `route`. Changes neither side.
    pub(super) async fn restore(
        config: &Config,
        route: &OpenPipeline,
        gatherer: &mut RecoveryGatherer,
        chosen: &Chosen,
        choices: RewindChoices,
    ) -> Result<Self> {
        let state = gatherer.state_of(chosen)?;
        let at = chosen
            .at
            .ok_or_else(|| Error::bug("a rewind has no time"))?;
        let history = JournalWithEncoding::from(&state);
        let log = state.log;

        let busy = || Error::transient("another `promote --at` of this pipeline is running");
        let folder = ScratchFolder::after_cleanup(&route.local, "rewind")
            .await?
            .ok_or_else(busy)?;
        let fill = PipelineConfig {
            src: state.reader.src,
            dst: folder.backend()?,
            ..route.pipeline.clone()
        };
        let bound = HistoryBound::Time(at.as_microsecond());
        let status = LiveStatus::new(&fill.name);
        let confined = folder.confine(config);
        let restoring = Box::pin(restore(
            &confined,
            &fill,
            &log,
            &bound,
            RestoreWriteOptions::default(),
            status,
            CancellationToken::new(),
        ));
        // Its log lines would read as if the replica were written.
        waiting(
            "the journal to restore that state",
            restoring.with_subscriber(NoSubscriber::default()),
        )
        .await?
        .ok_or_else(Error::stopped)?;
        let record = progress_probe::inspect(route).await?;
        // The claim would refuse it too, but only after the replica was marked as half written.
        if let Some(began) = record
            .as_ref()
            .map(|one| &one.scope.layout)
            .filter(|one| **one != route.scope.layout)
        {
            let now = &route.scope.layout;
            return Err(Error::config(format!(
                "the pipeline began as `{began}`, and is now `{now}`; change the configuration back"
            )));
        }
        let keeps_foreign = record.as_ref().is_some_and(|one| one.foreign)
            && !(fill.prune || config.permissions.prune);
        let scratch = scratch_route(config, &fill)?;
        let last_good = Box::pin(gatherer.find_last_good_state_for(chosen)).await;
        let mut newest = None;
        if chosen.from == RecoveryCopy::Backup {
            newest = Some(Box::pin(gatherer.open_end_of(chosen.from)).await);
        }

        let reviewer = RewindReviewer::new(&fill, last_good)
            .finding_unrecorded()
            .with_site(&scratch, route, keeps_foreign)
            .await?;
        let mut reviewer = reviewer
            .with_later(history, at.as_microsecond(), newest)
            .await?;
        let mut unrecorded = reviewer.unrecorded.take().unwrap_or_default();
        let (review, warning) = reviewer.decide(choices).await?;
        unrecorded.spare(&review.kept);
        add_kept(&scratch, &review).await?;
        Ok(Self {
            at,
            consequences: review.consequences,
            warning,
            questions: review.questions,
            unrecorded,
            scratch,
            log,
            _folder: folder,
        })
    }

    /// Saves what no history could bring back. Returns that, with what an interrupted command has saved.
    pub(super) async fn save_replaced(
        &self,
        config: &Config,
        pipeline: &PipelineConfig,
    ) -> Result<Option<OverwrittenItems>> {
        let local = StateDir::new(&config.state_dir, &pipeline.name);
        let has_secrets = self
            .unrecorded
            .summary()
            .is_some_and(|lost| !lost.unsaved.is_empty());

        if !has_secrets {
            return self.unrecorded.save(&local, self.at, None);
        }

        let (keys, key) = replaced_keys::choose(pipeline, &local)?;
        let replica = pipeline.reader_of_destination();
        let source = config.open_source(&replica)?;
        let rows = ReplacedRows {
            site: &replica,
            place: &source.place,
            store: &*source.store,
        };
        let saving = save_replaced_rows(config, rows, pipeline.backup.as_ref(), &keys, local.dir());
        let uri = Box::pin(saving).await?;
        self.unrecorded.save(&local, self.at, Some((&uri, &key)))
    }

    /// Makes the replica of `pipeline` equal to this state. May be repeated.
    pub(super) async fn write(&self, config: &Config, pipeline: &PipelineConfig) -> Result<()> {
        let route =
            OpenPipeline::reading(config, pipeline, Arc::clone(&self.scratch.pipeline.dst)).await?;
        let ownership = own(&route.local, &route.timing.limits).await?;
        // The pipeline's own lanes write it. That fences its process, and drops its positions.
        let gone = || Error::transient("another process has just removed the pipeline's record");
        let record = progress_probe::inspect(&route).await?.ok_or_else(gone)?;
        // After a crash, `run` must not take the half-written replica for one that needs a resync.
        let gap_in = Some(session_plan::generation(&record.checkpoints()));
        let hold = BrakeHold {
            before: Some(self.at),
            gap_in,
            ..BrakeHold::new(DetectedDamage::Rewind, Timestamp::now())
        };
        brake_hold::edit(&route, |_| Some(hold.clone())).await?;
        let status = LiveStatus::new(&pipeline.name);
        let mut work = pipeline_builder::pipeline(
            &route,
            config,
            ownership.owner().clone(),
            status,
            CancellationToken::new(),
        );
        // The scratch backend has the foreign items that must stay.
        let allowed = &mut work.settings.permissions;
        allowed.starts_with_diff = true;
        allowed.replace_copy = true;
        allowed.prune = true;
        allowed.takeover = true;
        waiting(
            "the replica to go back",
            Box::pin(clone_once::once(work, &route)),
        )
        .await
        .map(drop)
    }
}
