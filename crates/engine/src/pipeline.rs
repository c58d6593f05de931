//! The parts of a pipeline, which replicates one source to one sink under one pipeline name.

use std::sync::Arc;

use driftless_core::append_only_policy::AppendOnlyPolicy;
use driftless_core::control_record::ControlRecordStore;
use driftless_core::convert::RowConverter;
use driftless_core::damage_policy::DamagePolicy;
use driftless_core::endpoint::BackendInspector;
use driftless_core::error::Result;
use driftless_core::live_cluster_guard::LiveClusterGuard;
use driftless_core::model::{
    BrakeHold, ChangeBatch, OwnerId, PipelineId, StoredPipelineSettings, UnixMicros,
};
use driftless_core::row_store::RowStore;
use driftless_core::sink::Sink;
use driftless_core::source::{BoxedFuture, CaptureMethod, PollingCaptureProfile, Source};
use driftless_core::timing_settings::TimingSettings;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::clock::Clock;
use crate::damage_brake::DeletionThreshold;
use crate::diff::comparison_counts::ComparisonCounts;
use crate::engine_status::EngineStatusHandle;
use crate::lane::lane_executor::LaneExecutor;
use crate::lane::lane_runner::unless_stopped;
use crate::replication_mode::ReplicationMode;
use crate::write_admission::{Overrides, WriteRefusal, admit};

/// A request to a running pipeline: compare both sides and write the differences. The pipeline sends the result through
/// this channel.
pub type RepairRequest = oneshot::Sender<Result<ComparisonCounts>>;

/// Picks keys.
pub type KeyPredicate = fn(&[u8]) -> bool;

/// Settings of a pipeline.
#[derive(Clone, Debug)]
pub struct EngineSettings {
    /// Pipeline name.
    pub id: PipelineId,
    /// The owner that claims the pipeline.
    pub owner: OwnerId,
    /// Settings that belong to the pipeline, not to the process that runs it. The sink records them.
    pub scope: StoredPipelineSettings,
    /// Bytes of memory for changes in flight.
    pub memory: usize,
    /// How many ranges to read in parallel during the first copy.
    pub parallel: usize,
    /// What becomes of the rows that are already in the sink.
    pub mode: ReplicationMode,
    /// When the brake trips; `None` turns it off. It needs [`EnginePipeline::control`].
    pub brake: Option<DeletionThreshold>,
    /// Up to when an earlier process has completed the sink, if that is known.
    pub complete: Option<UnixMicros>,
    /// Whether a table in trouble is resynced or stopped alone. That resync passes no journal and no brake.
    pub isolates_tables: bool,
    /// Picks the keys that the stream deletes all the time, and that the sink seldom has. Needless deletes of them are not
    /// sent, at the price of a scan of the sink for each session.
    pub seldom_stored: Option<KeyPredicate>,
    /// What the operator allows.
    pub permissions: Overrides,
    /// The periods, and the limits for an answer.
    pub timing: TimingSettings,
}

/// Saves rows of the sink that a comparison is about to overwrite or remove.
pub trait ReplacedRowLog: Send + Sync {
    /// Saves the rows of `rows` with these indices. `source` has what replaces them, unless they are removed. Returns
    /// when the rows are on the disk.
    ///
    /// # Errors
    /// Transient, if they cannot be written.
    fn keep(
        &self,
        rows: &ChangeBatch,
        indices: &[usize],
        source: Option<&ChangeBatch>,
    ) -> Result<()>;
}

/// Records at the destination that it is a copy, and no longer the live store that an earlier promotion has made it.
pub trait DestinationDemoter: Send + Sync {
    /// A session calls this when every check has passed, before it writes the first row. `resumes` says that the
    /// session only continues to follow the source, which need not answer then.
    ///
    /// # Errors
    /// When the destination does not answer. Transient, if the session must repeat its checks.
    fn demote(&self, resumes: bool) -> BoxedFuture<'_, ()>;
}

/// The parts of a pipeline.
pub struct EnginePipeline {
    /// Settings.
    pub settings: EngineSettings,
    /// Source of the changes.
    pub source: Arc<dyn Source>,
    /// Current rows of the source.
    pub source_store: Arc<dyn RowStore>,
    /// Asks the source for its identity. `None` if the source is a past state from a journal, which has no identity.
    pub source_identity: Option<Arc<dyn BackendInspector>>,
    /// Destination of the changes.
    pub sink: Arc<dyn Sink>,
    /// Current rows of the sink.
    pub sink_store: Arc<dyn RowStore>,
    /// Set if the source is a log whose events the sink must keep.
    pub append_only: Option<Arc<dyn AppendOnlyPolicy>>,
    /// Converts between the two backends.
    pub converter: Arc<dyn RowConverter>,
    /// Says what the rows are worth, for the brake and the checks of the source.
    pub damage_policy: Arc<dyn DamagePolicy>,
    /// Stops the pipeline before it writes over a running cluster. `None` if no cluster can run on the destination, or
    /// if the user allows such writes.
    pub guard: Option<Arc<dyn LiveClusterGuard>>,
    /// Records the holds of the brake. `None` if the destination cannot.
    pub control: Option<Arc<dyn ControlRecordStore>>,
    /// Ends an earlier promotion of the destination. `None` leaves it in force.
    pub demotion: Option<Arc<dyn DestinationDemoter>>,
    /// Saves the rows that a comparison overwrites or removes. `None` discards them.
    pub replaced: Option<Arc<dyn ReplacedRowLog>>,
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// Runs the lanes.
    pub host: Arc<dyn LaneExecutor>,
    /// The pipeline's status, which other tasks can read.
    pub status: EngineStatusHandle,
    /// Cancelled when the pipeline has to drain and stop.
    pub stop: CancellationToken,
}

impl EnginePipeline {
    /// Returns how long the source may take to report its head. A reader of a stream reports none while it pauses.
    pub(crate) fn silence_limit(&self) -> std::time::Duration {
        let stream = self
            .source
            .feed()
            .filter(|feed| feed.way != CaptureMethod::Compare);
        self.settings.timing.limits.silence
            + stream.map(PollingCaptureProfile::delay).unwrap_or_default()
    }

    /// Whether the operator has started this process to replace the replica, and it has not done so yet.
    pub(crate) fn is_told_to_replace(&self) -> bool {
        self.settings.permissions.replace_copy && !self.status.update(|status| status.is_settled)
    }

    /// Returns what the operator allows at this moment.
    pub(crate) fn permissions(&self) -> Overrides {
        let given = self.settings.permissions;
        let hold = self.status.get().hold;
        Overrides {
            replace_copy: self.is_told_to_replace()
                || hold.as_ref().is_some_and(BrakeHold::covers_replacement),
            accept_held: hold.as_ref().is_some_and(BrakeHold::covers_rollback),
            ..given
        }
    }

    /// Fails unless the operator allows the pipeline to `attempt` something in spite of `fact`.
    pub(crate) fn admit(&self, attempt: &str, fact: WriteRefusal) -> Result<()> {
        admit(
            &format!("{attempt} of {}", self.settings.id),
            [fact],
            self.permissions(),
        )
    }

    /// Ends an earlier promotion of the destination; see [`DestinationDemoter::demote`].
    pub(crate) async fn demote(&self, resumes: bool) -> Result<()> {
        let Some(demotion) = &self.demotion else {
            return Ok(());
        };
        demotion.demote(resumes).await
    }

    /// Returns whether the pipeline was told to stop.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Runs `work`. If the pipeline is told to stop first, cancels it and returns the error `Stopped`.
    pub(crate) async fn unless_stopped<T>(
        &self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        unless_stopped(&self.stop, work).await
    }
}
