//! Builds a runnable pipeline from an opened [`OpenPipeline`], for `run`, `clone` and `verify --repair`.

use std::sync::Arc;
use std::time::Duration;

use driftless_core::damage_policy::RawDamagePolicy;
use driftless_core::error::{Error, Result};
use driftless_core::model::OwnerId;
use driftless_engine::clock::RealClock;
use driftless_engine::engine_status::{EngineStatusHandle, PipelinePhase};
use driftless_engine::lane::lane_executor::ThreadLaneExecutor;
use driftless_engine::pipeline::{EnginePipeline, EngineSettings, ReplacedRowLog};
use driftless_engine::status_reason::StatusReason;
use driftless_engine::write_admission::Overrides;
use driftless_teleport::damage_policy::ClusterDamagePolicy;
use tokio_util::sync::CancellationToken;

use crate::config::{Config, SnapshotConfig};
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::replaced_items::{ItemSaveTrigger, ReplacedItemsFile};
use crate::pipeline_ownership::{self, PipelineOwnership};
use crate::state_dir::StateDir;

/// Pause between two attempts to take a lock that another process holds.
const LOCK_POLL: Duration = Duration::from_millis(500);

/// The two ways in which running pipelines are told to end.
#[derive(Clone)]
pub(crate) struct PipelineStopTokens {
    /// Cancelled when the process ends. The pipelines finish their writes, and clean up at the source.
    pub process: CancellationToken,
    /// Cancelled then, and when they make way for a command or for other pipelines.
    pub term: CancellationToken,
}

impl PipelineStopTokens {
    pub(crate) fn below(process: &CancellationToken) -> Self {
        Self {
            process: process.clone(),
            term: process.child_token(),
        }
    }
}

/// Builds a pipeline that follows the source of an opened route.
pub(crate) fn pipeline(
    route: &OpenPipeline,
    config: &Config,
    owner: OwnerId,
    status: LiveStatus,
    stop: CancellationToken,
) -> EnginePipeline {
    let configured = &route.pipeline;
    let status = status.hand_to_engine();
    let given = config.permissions;
    // Together, these two flags give up whatever the destination holds.
    let replaces_all = given.overwrite_live_cluster && given.replace_copy;
    let starts_with_diff =
        given.starts_with_diff || configured.snapshot == SnapshotConfig::Diff || replaces_all;
    EnginePipeline {
        settings: EngineSettings {
            id: route.id.clone(),
            owner,
            scope: route.scope.clone(),
            memory: config.memory_share(),
            parallel: configured.parallel,
            mode: route.mode(),
            // The operator has chosen a past state from a journal.
            brake: configured.brake.filter(|_| route.whole_source.is_some()),
            complete: route.local.complete(),
            isolates_tables: !(route.is_cluster() || configured.is_audit())
                && route.whole_source.is_some()
                && (route.source.slot.is_some() || route.sink.database.is_some()),
            seldom_stored: configured
                .saves_on_heartbeats()
                .then_some(driftless_teleport::filter::item_classes::is_presence),
            permissions: Overrides {
                // A fresh Teleport has preset roles and settings. The guard refuses a cluster that has more.
                force: given.force
                    || configured.force
                    || (!starts_with_diff && route.test_cluster().is_some()),
                prune: given.prune || configured.prune || replaces_all,
                starts_with_diff,
                // A test cluster is in use between two refreshes.
                undoes_changes: configured.rules.profile.is_some(),
                ..given
            },
            timing: config.timing,
        },
        source: Arc::clone(&route.source.source),
        source_store: Arc::clone(&route.source.followed),
        // A past state from a journal has no `whole_source`, and no identity.
        source_identity: route
            .whole_source
            .is_some()
            .then(|| Arc::clone(&route.source.inspector)),
        sink: Arc::clone(&route.sink.sink),
        sink_store: Arc::clone(&route.sink.followed),
        append_only: route.append_only.clone(),
        converter: Arc::clone(&route.converter),
        damage_policy: match route.codecs.clone() {
            Some(codecs) => Arc::new(ClusterDamagePolicy::new(
                codecs,
                configured.brake_kinds.clone(),
            )),
            None => Arc::new(RawDamagePolicy(Arc::clone(&route.converter))),
        },
        guard: Some(Arc::new(route.guard())),
        demotion: route
            .enrollment()
            .map(|enrollment| Arc::new(enrollment) as _),
        control: route.sink.control.clone(),
        replaced: replaced(route, starts_with_diff, &status),
        clock: Arc::new(RealClock::default()),
        host: Arc::new(ThreadLaneExecutor::new(tokio::runtime::Handle::current())),
        status,
        stop,
    }
}

/// Builds a pipeline whose checks a command runs, without ever starting it.
pub(crate) fn observer(route: &OpenPipeline, config: &Config) -> EnginePipeline {
    let owner = pipeline_ownership::peek(&route.local).unwrap_or_else(|| OwnerId("check".into()));
    pipeline(
        route,
        config,
        owner,
        LiveStatus::new(&route.pipeline.name),
        CancellationToken::new(),
    )
}

/// Returns the writer of `replaced.jsonl`, which saves the items that a repair overwrites or removes, or the first copy
/// if that `is_seeded`. Only a pipeline with the Teleport layout saves them; others get `None`.
pub(crate) fn replaced(
    route: &OpenPipeline,
    is_seeded: bool,
    status: &EngineStatusHandle,
) -> Option<Arc<dyn ReplacedRowLog>> {
    let status = status.clone();
    let occasion = ItemSaveTrigger { is_seeded, status };
    Some(Arc::new(ReplacedItemsFile::new(
        &route.local,
        route.codecs.clone()?,
        occasion,
    )))
}

/// Makes this process the owner of a pipeline. If another process of this machine is the owner, says so in `status` and
/// waits.
///
/// # Errors
/// Stopped, if told to stop while it waits. Config, if the state directory cannot be used.
pub(crate) async fn own(
    local: &StateDir,
    status: &LiveStatus,
    stop: &CancellationToken,
) -> Result<PipelineOwnership> {
    let mut waits = false;
    loop {
        if let Some(ownership) = pipeline_ownership::acquire(local)? {
            if waits {
                status.show(PipelinePhase::Starting, None);
            }
            return Ok(ownership);
        }
        if !waits {
            waits = true;
            let id = status.get().name;
            let advice = local.lock_advice();
            tracing::warn!(
                pipeline = %id,
                "another process of this machine runs a pipeline of this name; standing by; {advice}"
            );
            status.show(PipelinePhase::Passive, Some(StatusReason::Locked(advice)));
        }
        stop.run_until_cancelled(tokio::time::sleep(LOCK_POLL))
            .await
            .ok_or_else(Error::stopped)?;
    }
}

/// Runs `work`, which ends soon after `halt` is cancelled. Cancels `halt` if `event` happens first, and returns its
/// value too.
pub(crate) async fn halt_on<T, E>(
    event: impl Future<Output = E>,
    halt: &CancellationToken,
    work: impl Future<Output = T>,
) -> (T, Option<E>) {
    let mut work = Box::pin(work);
    let happened = tokio::select! {
        biased;
        done = &mut work => return (done, None),
        happened = event => happened,
    };
    halt.cancel();
    (work.await, Some(happened))
}
