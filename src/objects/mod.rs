//! What the commands do with a pipeline that copies objects.
//!
//! `continuous_sync.rs` keeps the copy up to date. `listing_schedule.rs` decides when to list the objects.
//! `announced_recordings.rs` queues the recordings that audit events have announced. `preflight_checks.rs` has `check`,
//! and `one_shot_commands.rs` has the other one-off commands.

pub(crate) mod announced_recordings;
pub(crate) mod continuous_sync;
mod listing_schedule;
pub(crate) mod one_shot_commands;
pub(crate) mod preflight_checks;

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::UnixMicros;
use driftless_core::telemetry::names;
use driftless_core::timing_settings::TimingSettings;
use driftless_engine::engine_status::ScanProgress;
use driftless_objects as objects;
use driftless_objects::object_layout::ObjectLayout;
use driftless_objects::object_storage::{ListedObject, ObjectSkipReason};
use driftless_objects::object_sync_verdict::ObjectSyncMode;
use driftless_objects::object_transfer::{ObjectCopier, TransferBudget};
use driftless_objects::sync_pass::{ObjectSyncCounts, pass};
use futures_util::TryStreamExt as _;
use metrics::counter;

use crate::config::{Config, ObjectPipelineConfig};
use crate::known_folder::{FolderContents, KnownFolder};
use crate::pipeline::live_status::LiveStatus;
use crate::state_dir::ObjectReplicaStatus;
use crate::state_dir::StateDir;

/// Both sides of a pipeline that copies objects.
pub(crate) struct OpenObjectPipeline {
    /// The pipeline's configuration.
    pub pipeline: ObjectPipelineConfig,
    /// The pipeline's directory for local state.
    pub local: StateDir,
    /// The pipeline's status.
    pub status: LiveStatus,
    pub copier: Arc<ObjectCopier>,
    /// The periods, and the limits for an answer.
    pub timing: TimingSettings,
}

impl OpenObjectPipeline {
    /// Opens both sides. Connects to nothing.
    ///
    /// # Errors
    /// Config, if this build cannot open a side.
    pub(crate) fn open(config: &Config, pipeline: &ObjectPipelineConfig) -> Result<Self> {
        Self::open_with(config, pipeline, LiveStatus::new(&pipeline.name))
    }

    /// Like [`OpenObjectPipeline::open`], for a pipeline that reports to `status`.
    pub(crate) fn open_with(
        config: &Config,
        pipeline: &ObjectPipelineConfig,
        status: LiveStatus,
    ) -> Result<Self> {
        let local = StateDir::new(&config.state_dir, &pipeline.name);
        let layout = pipeline.src.layout;
        let counted = (pipeline.name.clone(), status.clone());
        let copier = Arc::new(ObjectCopier {
            layout,
            source: objects::open(&pipeline.src)?,
            sink: objects::open(&pipeline.dst)?,
            parallel: pipeline.parallel,
            budget: TransferBudget::new(pipeline.memory, pipeline.max_rate),
            uploads: local.file("uploads"),
            created: Box::new(move |object: &ListedObject| {
                count(&counted.0, &counted.1, object.size)
            }),
            busy: Default::default(),
            verdicts: Default::default(),
        });
        Ok(Self {
            pipeline: pipeline.clone(),
            local,
            status,
            copier,
            timing: config.timing,
        })
    }

    /// Returns the names of the source and the destination.
    pub(crate) fn sides(&self) -> [String; 2] {
        [self.pipeline.src.to_string(), self.pipeline.dst.to_string()]
    }

    /// Returns a text that names both sides, like [`crate::pipeline::open_pipeline::OpenPipeline::sides`].
    fn sides_text(&self) -> String {
        self.sides().join("\n") + "\n"
    }

    /// Returns whether the local state was saved for the same source and destination.
    fn has_same_sides(&self) -> bool {
        self.local.sides() == self.sides_text()
    }

    /// Checks that the source exists, and creates the destination. Discards local state that was saved for another
    /// source or destination. The caller must own the pipeline.
    async fn connect(&self) -> Result<()> {
        preflight_checks::refuse_sides(self).await?;
        let folder =
            KnownFolder::of_store(&self.pipeline.dst, FolderContents::Objects, &self.local);
        if let Some(folder) = &folder {
            folder.require_mounted().await?;
        }
        self.copier.sink.make().await?;
        if let Some(folder) = &folder {
            folder.remember().await?;
        }
        self.copier.sink.protect_like(&*self.copier.source).await?;
        if !self.has_same_sides() {
            self.save(&ObjectReplicaStatus::default());
            self.local.save_cursor("");
            drop(std::fs::remove_dir_all(&self.copier.uploads));
            self.local.save_sides(&self.sides_text());
        }
        Ok(())
    }

    /// Does `task` for the objects whose names sort after `tally.done`; see [`pass`].
    async fn pass(
        &self,
        task: ObjectSyncMode,
        tally: &mut ObjectSyncCounts,
        progress: &(dyn Fn(&ObjectSyncCounts) + Sync),
    ) -> Result<()> {
        let is_full = tally.done.is_empty();
        let progress = |tally: &ObjectSyncCounts| {
            let walk = ScanProgress {
                rows: tally.listed.objects,
                bytes: tally.listed.bytes,
                ..ScanProgress::default()
            };
            self.status.update_progress(|progress| progress.walk = walk);
            progress(tally);
        };
        pass(&self.copier, task, "", tally, &progress).await?;
        if is_full {
            self.refuse_emptied(tally).await
        } else {
            Ok(())
        }
    }

    /// Fails if a full listing has found nothing at the source, although the copy holds objects. Teleport removes no
    /// objects, so the source's URI is probably wrong, or its disk is not mounted.
    async fn refuse_emptied(&self, tally: &ObjectSyncCounts) -> Result<()> {
        let sink = &self.copier.sink;
        let source = &self.pipeline.src;
        let is_empty = tally.listed.objects == 0 && source.layout != ObjectLayout::Raw;
        if is_empty && sink.exists().await? && sink.list("", "").try_next().await?.is_some() {
            let what = "it is empty, but the replica holds objects; check `uri` and `layout`, and whether it is mounted";
            return Err(Error::refused(format!("cannot copy from {source}: {what}")));
        }
        Ok(())
    }

    /// Returns what the last listing on this machine has found.
    pub(crate) fn listed(&self) -> ObjectReplicaStatus {
        if self.has_same_sides() {
            self.local.state().listed
        } else {
            ObjectReplicaStatus::default()
        }
    }

    /// Updates and saves `known` after a listing that has begun at `begun`, and has copied what it could.
    fn note_listing(
        &self,
        known: &mut ObjectReplicaStatus,
        begun: UnixMicros,
        tally: &ObjectSyncCounts,
        is_full: bool,
    ) {
        if tally.failed.objects == 0 {
            known.listed = jiff::Timestamp::from_microsecond(begun).ok();
        }
        let left_out = tally.uncopied().0 + tally.different.objects;
        if is_full || left_out > known.left_out {
            known.left_out = left_out;
            known.warnings = warnings(tally);
        }
        self.save(known);
    }

    fn save(&self, known: &ObjectReplicaStatus) {
        self.local.note(|state| state.listed = known.clone());
    }
}

/// Returns one sentence for each reason why objects are not in the replica as the source shows them.
fn warnings(tally: &ObjectSyncCounts) -> Vec<String> {
    let left_out = tally
        .left_out
        .iter()
        .map(|(obstacle, count)| (count, format!("are left out, because {obstacle}")));
    let others = [
        (
            &tally.rewritten,
            "have later versions at the source, which may be forged; only the oldest is copied"
                .into(),
        ),
        (
            &tally.uncompared,
            "were compared only by size, because a side cannot read them".into(),
        ),
    ];
    let failed = tally
        .error
        .iter()
        .map(|error| (&tally.failed, format!("have failed ({error})")));
    let named = left_out
        .chain(others)
        .chain(failed)
        .filter(|(count, _)| count.objects > 0);
    named
        .map(|(count, what)| format!("{} objects {what}: {}", count.objects, count.examples()))
        .chain(difference(tally))
        .collect()
}

/// Returns what an operator must solve.
fn problem(tally: &ObjectSyncCounts) -> Option<String> {
    difference(tally).or_else(|| {
        let denied = tally.left_out.get(&ObjectSkipReason::Denied)?;
        let advice = "allow it, also for their KMS keys; for AWS, `driftless check --print-iam` prints the policy";
        Some(format!(
            "driftless may not read {} objects: {}; {advice}",
            denied.objects,
            denied.examples()
        ))
    })
}

/// Counts an object that has arrived in the destination.
fn count(id: &str, status: &LiveStatus, bytes: u64) {
    status.update_progress(|progress| progress.changes += 1);
    counter!(names::CHANGES, "pipeline" => id.to_owned()).increment(1);
    counter!(names::BYTES, "pipeline" => id.to_owned()).increment(bytes);
}

/// Returns a sentence that names the objects that differ, and says what to do. Returns `None` if none differ.
fn difference(tally: &ObjectSyncCounts) -> Option<String> {
    let count = tally.different.objects;
    let examples = tally.different.examples();
    (count > 0).then(|| {
        format!(
            "{count} objects differ from their copies, and driftless never replaces such a copy: {examples}; if a copy is \
             wrong, move it and all its versions elsewhere, and run `driftless verify --repair`"
        )
    })
}
