//! What a promotion reports.

use std::collections::BTreeMap;

use driftless_core::error::CommandObjection;
use driftless_core::model::{TopicPartition, UnixMicros, time};
use driftless_core::timing_settings::wall_clock;
use driftless_teleport::cluster_summary::ClusterSummary;
use driftless_teleport::rewind_review::RewindConsequences;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::course::PromotionCourse;
use crate::commands::resume::HeldChanges;
use crate::config::PipelineConfig;
use crate::pipeline::replaced_items::OverwrittenItems;
use crate::pipeline::source_health::SourceHealth;
use crate::sites::observe::ClusterView;

/// What a promotion did, or would do. Field names are stable: scripts read them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PromotionReceipt {
    /// Pipeline name.
    pub pipeline: String,
    /// Whether the destination is the live store now.
    pub promoted: bool,
    /// When the destination became the live store. Set only if an earlier `promote` did that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub promoted_at: Option<String>,
    /// Whether the destination is the file's `src`, because a failback has turned the pipeline.
    pub failback: bool,
    /// The state of the source.
    pub source: SourceHealth,
    /// The evidence for that state: the error, the sign of harm, or what was written.
    pub source_detail: Option<String>,
    /// Whether the replica gets the source's last changes, and is compared with it.
    pub source_used: bool,
    /// How many seconds of the newest changes the copy may lack; null if that is unknown.
    pub data_at_risk_seconds: Option<f64>,
    /// The copy has every change of the source up to this time; null if that is unknown.
    pub last_change: Option<String>,
    /// Whether these two are estimates, because this machine has not followed all of the source.
    #[serde(default)]
    pub data_at_risk_estimated: bool,
    /// What the brake holds, if it has tripped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<HeldChanges>,
    /// Whether the replica does without the held changes.
    #[serde(default)]
    pub held_left_out: bool,
    /// The time whose state the replica gets: that of `--at`, or the moment before the damage. A source without commit
    /// times does not tell that moment, and `last_change` then says how early it can be.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at: Option<Timestamp>,
    /// The same by the times in the history, which every source has.
    #[serde(skip)]
    pub(crate) recovery_point: Option<Timestamp>,
    /// What it means to go back to `last_change`; set only by `--at`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewind: Option<RewindConsequences>,
    /// What the replica has, going back removes, and the history lacks: an auth server may have run there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced: Option<OverwrittenItems>,
    /// What the copy holds.
    #[serde(flatten)]
    pub contents: ClusterSummary,
    /// What the copy holds, if the pipeline copies objects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub objects: Option<ReplicaObjectCounts>,
    /// The keys of `storage:` that auth servers must change to use the replica, or null. Contains no password.
    pub storage: Value,
    /// What would stop the standby's auth servers or other clients, or make them harm the cluster.
    pub standby_errors: Vec<CommandObjection>,
    /// Why the replica may be harmed. `--accept-risk` overrides these too.
    #[serde(default)]
    pub replica_errors: Vec<CommandObjection>,
    /// The heartbeats of auth servers in the replica at its promotion, each with its expiry in microseconds.
    pub heartbeats: BTreeMap<String, UnixMicros>,
    /// The steps of the promotion, in order and in a few words each.
    #[serde(default)]
    pub actions: Vec<String>,
    /// Why the copy cannot be promoted, in one sentence each.
    pub refusals: Vec<CommandObjection>,
    /// Auth servers of the source whose last heartbeat is still valid.
    pub servers: Vec<String>,
    /// What the operator should know, in one sentence each.
    pub warnings: Vec<String>,
    /// Duration in seconds, without the time that the operator took to answer.
    pub seconds: f64,
}

impl PromotionReceipt {
    pub(super) fn new(pipeline: &PipelineConfig) -> Self {
        Self {
            pipeline: TopicPartition::pipeline(&pipeline.name).to_owned(),
            failback: pipeline.is_reversed(),
            ..Self::default()
        }
    }

    /// Returns the receipt of the command that has made the destination of `pipeline` the primary.
    pub(super) fn of_primary(pipeline: &PipelineConfig, cluster: &ClusterView) -> Self {
        let own = Self::new(pipeline);
        let stored = cluster
            .receipt(pipeline.destination(), &own.pipeline)
            .and_then(|stored| Self::deserialize(stored).ok());
        let known = stored.unwrap_or_else(|| Self {
            source: SourceHealth::Silent,
            source_detail: Some("it was not asked".to_owned()),
            warnings: vec![
                "no receipt is on record, so driftless does not know what this backend lacks"
                    .to_owned(),
            ],
            ..Self::default()
        });

        Self {
            pipeline: own.pipeline,
            failback: own.failback,
            promoted: true,
            promoted_at: cluster
                .topology
                .timeline()
                .fork()
                .map(|fork| format!("{:.0}", fork.began)),
            ..known
        }
    }

    /// Whether the operator must choose between the state before the damage and [`crate::Overrides::accept_held`].
    pub fn awaits_choice(&self) -> bool {
        !self.promoted
            && !self.held_left_out
            && self
                .held
                .as_ref()
                .is_some_and(|held| held.hold.accepted.is_none())
    }

    pub(super) fn report_course(&mut self, course: PromotionCourse) {
        self.promoted = course.is_done;
        self.source_used = course.uses_source;
        self.recovery_point = course.rewinds_to;
        self.held_left_out = course.leaves_held_out();
    }

    /// Returns the receipt for the control record, which has no room for long lists.
    pub(super) fn stored(&self) -> Value {
        /// LIMIT: names in each list.
        const NAMES: usize = 100;
        let mut short = self.clone();
        let mut lists = Vec::new();
        if let Some(all) = &mut short.rewind {
            lists.extend([&mut all.revived, &mut all.kept_locks, &mut all.bots]);
        }
        if let Some(all) = &mut short.replaced {
            all.resources.clear();
            lists.extend([&mut all.only_old, &mut all.differed]);
        }

        for list in lists.into_iter().filter(|list| list.len() > NAMES) {
            short.warnings.push(format!(
                "a list had {} names, and only the first `promote` has printed all",
                list.len()
            ));
            list.truncate(NAMES);
        }
        serde_json::json!(short)
    }

    /// Adds a warning, unless another partition has added it.
    pub(super) fn warn(&mut self, warning: impl Into<String>) {
        let warning = warning.into();
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    /// Says up to which time the replica has every change.
    pub(super) fn set_complete(&mut self, complete: Option<UnixMicros>, is_estimate: bool) {
        self.data_at_risk_estimated = is_estimate && complete.is_some();
        let age = |complete: UnixMicros| {
            if self.source_used {
                0.0
            } else {
                (wall_clock() - complete).max(0) as f64 / 1e6
            }
        };
        self.data_at_risk_seconds = complete.map(age);
        self.last_change = complete.map(time);
    }
}

/// The objects in a copy.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ReplicaObjectCounts {
    /// The URI of the copy.
    pub uri: String,
    /// Number of the source's objects that the copy has, if `promote` has listed all of them; null otherwise.
    pub count: Option<u64>,
    /// Number of objects that the last listing could not copy.
    pub left_out: u64,
}
