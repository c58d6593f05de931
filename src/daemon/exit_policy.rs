//! Decides whether an error ends `run`. No other code does.
//!
//! A disaster must not take the backup, the pages and the notifications with it, so `run` stays up and retries. It ends
//! only when another process has taken over, or when the configuration is refused at its start and has never worked.
//! A disaster can look just like such a mistake, and on a new machine only the replica and the backup tell them apart.
//! If one of them is unreachable, `run` stays up.

use std::time::Duration;

use driftless_core::error::{Error, ErrorKind, Result};
use futures_util::future::join_all;

use crate::config::{AnyPipeline, BackupConfig, Config, PipelineConfig};
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::progress_probe::{ObservedPipelineRecord, inspect};
use crate::state_dir::StateDir;

/// When an error ends the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExitCondition {
    /// A lane is also lost when its record is deleted, and then nobody else does the work.
    IfTakenOver,
    IfNeverRun,
    Never,
}

fn exit_condition(kind: ErrorKind) -> ExitCondition {
    match kind {
        ErrorKind::Fenced => ExitCondition::IfTakenOver,
        ErrorKind::Config | ErrorKind::Refused | ErrorKind::Live => ExitCondition::IfNeverRun,
        // A retry opens the journal and all connections again, as a new process would.
        ErrorKind::Transient
        | ErrorKind::Throttled(_)
        | ErrorKind::StageLost
        | ErrorKind::PositionLost
        | ErrorKind::Rejected
        | ErrorKind::Corrupt
        | ErrorKind::NeedsRestart
        | ErrorKind::Stopped
        | ErrorKind::Bug => ExitCondition::Never,
    }
}

/// How far the process has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProcessStage {
    /// Nothing has worked yet.
    Starting,
    /// It has accepted its configuration, and never ends because of it.
    Established,
}

/// Returns the index of the error that ends the process, or `None` if it stays up. `errors` have stopped all pipelines
/// of `config`.
pub(super) async fn find_fatal_error(
    config: &Config,
    stage: ProcessStage,
    errors: &[Error],
) -> Option<usize> {
    let conditions = || errors.iter().map(|error| exit_condition(error.kind()));

    if let Some(index) = conditions().position(|one| one == ExitCondition::IfTakenOver) {
        return is_taken_over(config).await.then_some(index);
    }
    let is_mistake = stage == ProcessStage::Starting
        && conditions().all(|one| one == ExitCondition::IfNeverRun)
        && !may_have_run(config).await;
    is_mistake.then_some(0)
}

/// What a replica or a backup says about a pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PipelineTrace {
    Found,
    /// It has none, or refuses to be read, as it does when its address or its login is wrong.
    NotFound,
    Unreachable,
}

async fn find_trace(
    limit: Duration,
    has_trace: impl Future<Output = Result<bool>>,
) -> PipelineTrace {
    match tokio::time::timeout(limit, Box::pin(has_trace)).await {
        Ok(Ok(true)) => PipelineTrace::Found,
        Ok(Err(error)) if error.kind().is_transient() => PipelineTrace::Unreachable,
        Ok(Ok(false) | Err(_)) => PipelineTrace::NotFound,
        Err(_) => PipelineTrace::Unreachable,
    }
}

/// Looks whether `backup` was last written by a process that had all these `places`.
pub(super) async fn find_trace_in_backup(
    backup: Option<&BackupConfig>,
    places: &[&String],
    limit: Duration,
) -> PipelineTrace {
    let Some(backup) = backup else {
        return PipelineTrace::NotFound;
    };
    find_trace(limit, async {
        let head = backup.open()?.head().await?;
        Ok(head.is_some_and(|head| places.iter().all(|place| head.origin.sites.contains(place))))
    })
    .await
}

/// Whether a replica names another owner. If none is reachable, a retry stands by for as long as such an owner lives.
async fn is_taken_over(config: &Config) -> bool {
    let find_other_owner = |pipeline| {
        find_trace(config.timing.limits.answer, async move {
            let route = OpenPipeline::open(config, pipeline)?;
            let seen = ObservedPipelineRecord::read(&route).await?;
            Ok(seen.of_other_owner(&route).is_some())
        })
    };
    let traces = join_all(config.pipelines.iter().map(find_other_owner)).await;
    traces.contains(&PipelineTrace::Found)
}

/// Whether some pipeline of `config` has run before, on any machine, or that cannot be ruled out.
async fn may_have_run(config: &Config) -> bool {
    let has_listed_objects = config.object_pipelines.iter().any(|pipeline| {
        let local = StateDir::new(&config.state_dir, &pipeline.name);
        local.state().listed.listed.is_some()
    });
    let of_replicas = config.pipelines.iter();
    let of_backups = config.backup_pipelines.iter();
    let (replicated, backed_up) = tokio::join!(
        join_all(of_replicas.map(|pipeline| may_have_replicated(config, pipeline))),
        join_all(of_backups.map(|pipeline| may_have_backed_up(config, pipeline)))
    );
    has_listed_objects || replicated.contains(&true) || backed_up.contains(&true)
}

async fn may_have_replicated(config: &Config, pipeline: &PipelineConfig) -> bool {
    let Ok(route) = OpenPipeline::open(config, pipeline) else {
        return false;
    };
    if route.local.state().replicated == route.sides() {
        return true;
    }

    let limit = config.timing.limits.request;
    // A first start that is refused after its claim leaves a record without a position.
    let has_position = async {
        let record = inspect(&route).await?;
        Ok(record.is_some_and(|record| !record.frontier().is_empty()))
    };
    let places = [&route.source.place, &route.sink.place];
    let traces = tokio::join!(
        find_trace(limit, has_position),
        find_trace_in_backup(pipeline.backup.as_ref(), &places, limit)
    );
    traces != (PipelineTrace::NotFound, PipelineTrace::NotFound)
}

async fn may_have_backed_up(config: &Config, pipeline: &AnyPipeline) -> bool {
    let local = StateDir::new(&config.state_dir, &pipeline.reader);
    if local
        .observed(pipeline.direction.timeline)
        .complete
        .is_some()
    {
        return true;
    }

    let Ok(place) = config.open_source(pipeline).map(|source| source.place) else {
        return false;
    };
    let limit = config.timing.limits.request;
    find_trace_in_backup(pipeline.backup.as_ref(), &[&place], limit).await
        != PipelineTrace::NotFound
}
