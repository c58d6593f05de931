//! What a verdict needs to know of a pipeline beside its status.

use std::path::PathBuf;
use std::time::Duration;

use driftless_core::disk_reserve::DiskSpace;
use driftless_core::model::{BrakeHold, TopicPartition, commit_time};
use jiff::Timestamp;

use crate::config::{Config, DestinationSettingsField, PipelineConfig};
use crate::pipeline::protection_overview;
use crate::state_dir::{FailedDrill, StateDir};

/// What the configuration expects of one pipeline, and what this machine has found out about it.
#[derive(Clone, Debug, Default)]
pub(crate) struct PipelineSafeguards {
    pub destination: DestinationRole,
    /// Whether a recovery can begin without it, as it can without audit events and recordings.
    pub is_secondary: bool,
    pub has_backup: bool,
    pub lag_budget: Duration,
    /// Whether a side dates its changes by when they are read.
    pub lacks_commit_times: bool,
    /// Up to when the replica was complete, as a process of this machine has last saved it.
    pub saved_complete: Option<Timestamp>,
    /// Why no auth server can start on a standby's replica.
    pub unfit: Option<String>,
    /// Whether this is a standby in whose replica no cluster has been seen yet.
    pub is_cluster_unseen: bool,
    pub failed_drills: Vec<FailedDrill>,
    /// The disk of its local folder or of its journal, if that is nearly full.
    pub low_disk: Option<DiskSpace>,
    /// See [`Config::selector`].
    pub selector: String,
}

/// What the destination of a pipeline is good for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum DestinationRole {
    #[default]
    Replica,
    Topic,
    /// It lacks the secrets, so it cannot stand in for the cluster.
    TestCluster,
    None,
}

impl DestinationRole {
    pub(crate) fn of(pipeline: &PipelineConfig<impl DestinationSettingsField>) -> Self {
        match pipeline.dst.settings() {
            None => Self::None,
            Some(dst) if dst.is_topic() => Self::Topic,
            Some(_) if pipeline.rules.profile.is_some() => Self::TestCluster,
            Some(_) => Self::Replica,
        }
    }
}

impl PipelineSafeguards {
    /// Returns the last time that is known to lie before the damage of `hold`, for a replica that was last `complete`
    /// then. Pure.
    pub(crate) fn before_damage(
        &self,
        hold: &BrakeHold,
        complete: Option<Timestamp>,
    ) -> Option<Timestamp> {
        let before = hold.before?;
        if self.lacks_commit_times {
            // That is when the damage was read, which may be long after it was done.
            return complete
                .or(self.saved_complete)
                .map(|complete| complete.min(before));
        }
        Some(before)
    }

    /// Reads those of the pipeline, or the topic's partition, called `name`. Blocks on the disk.
    pub(crate) fn read(written: &Config, name: &str) -> Self {
        // After a failback, a pipeline that applies a topic has no partitions.
        let is_sibling = |one: &&PipelineConfig| TopicPartition::pipeline(&one.name) == name;
        let mut replicas = written.pipelines.iter();
        let replica = replicas.clone().find(|one| one.name == name);

        if let Some(pipeline) = replica.or_else(|| replicas.find(is_sibling)) {
            return Self::of_rows(written, pipeline, name);
        }
        if let Some(pipeline) = written.backup_pipelines.iter().find(|one| one.name == name) {
            return Self::of_rows(written, pipeline, name);
        }

        let objects = written.object_pipelines.iter().find(|one| one.name == name);
        Self {
            is_secondary: !written.pipelines.is_empty() || !written.backup_pipelines.is_empty(),
            lag_budget: objects.map(|one| one.lag_budget).unwrap_or_default(),
            ..Self::default()
        }
    }

    fn of_rows(
        written: &Config,
        pipeline: &PipelineConfig<impl DestinationSettingsField>,
        name: &str,
    ) -> Self {
        let destination = DestinationRole::of(pipeline);
        let has_standby = written.pipelines.iter().any(PipelineConfig::is_standby);
        let is_secondary = pipeline.leader.is_some()
            || pipeline.is_member
            || (destination == DestinationRole::TestCluster && has_standby);

        let mut sides = [Some(&*pipeline.src), pipeline.dst.settings()]
            .into_iter()
            .flatten();
        let local = StateDir::new(&written.state_dir, name);
        let state = local.state();
        let cluster =
            protection_overview::cluster(pipeline, &state).filter(|_| pipeline.is_standby());

        let journals = StateDir::new(&written.state_dir, &pipeline.reader).journals();
        let folders = journals.iter().map(PathBuf::as_path).chain([local.dir()]);
        let mut disks = folders.filter_map(DiskSpace::of);

        Self {
            destination,
            low_disk: disks.find(|disk| disk.is_low()),
            is_secondary,
            has_backup: pipeline.backup.is_some(),
            lag_budget: pipeline.lag_budget,
            lacks_commit_times: sides.any(|side| side.traits().lacks_commit_times),
            saved_complete: local.complete().and_then(commit_time),
            unfit: cluster.and_then(|cluster| cluster.refusals().pop()),
            is_cluster_unseen: pipeline.is_standby() && cluster.is_none(),
            failed_drills: state.failed_drills,
            selector: written.selector(pipeline.cluster_name()),
        }
    }
}
