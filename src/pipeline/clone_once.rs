//! `clone`: makes one complete copy of each configured pipeline, one after the other, and exits.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::backoff::RetryBackoff;
use driftless_core::endpoint::SchemaSyncScope;
use driftless_core::error::{ErrorKind, Result};
use driftless_core::model::{PipelineRecord, SourceTable};
use driftless_core::telemetry::wait_registry::{of_pipeline, waiting};
use driftless_engine::phase::copy_once;
use driftless_engine::pipeline::EnginePipeline as Work;
use driftless_engine::write_admission::{Overrides, WriteRefusal, admit};
use tokio_util::sync::CancellationToken;

use crate::config::{Config, PipelineConfig};
use crate::pipeline::command_reports::CloneReport;
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::{brake_hold, ca_pins, compatibility, pipeline_builder, schema_sync};
use crate::pipeline_ownership;

/// LIMIT: how often one `clone` copies a source whose tables are regrouped each time.
const COPIES: u32 = 3;
/// LIMIT: how long `clone` tries to read the schema after the copy. Each attempt gives way to a migration.
const WHILE_MIGRATING: RetryBackoff =
    RetryBackoff::new(Duration::from_millis(100), Duration::from_secs(2))
        .within(Duration::from_secs(60));

/// Copies the source once, as it is now. Also works if the source's changes cannot be followed.
///
/// # Errors
/// The error that ended the copy.
pub(crate) async fn once(
    mut work: Work,
    route: &OpenPipeline,
) -> Result<Option<copy_once::CopyOutcome>> {
    work.source_store = Arc::clone(&route.source.store);
    work.sink_store = Arc::clone(&route.sink.store);
    work.run_once().await
}

/// Fails if an auth server has run on the replica with this `record`, however long ago it stopped.
async fn refuse_used_copy(
    route: &OpenPipeline,
    record: Option<&PipelineRecord>,
    permissions: Overrides,
) -> Result<()> {
    let (Some(servers), Some(record)) = (route.heartbeats(), record) else {
        return Ok(());
    };
    let fact = servers
        .stopped_server(record)
        .await?
        .map(WriteRefusal::UsedCopy);
    admit(
        &format!("update the replica of {}", route.id),
        fact,
        permissions,
    )
}

/// Whether one of the `copied` tables is gone at the source, as it is after it has become a partition.
async fn has_lost_table(route: &OpenPipeline, copied: &[Arc<SourceTable>]) -> Result<bool> {
    let current = route.source.store.tables().await?;
    let names = BTreeSet::from_iter(current.iter().map(|table| &table.name));
    Ok(copied.iter().any(|table| !names.contains(&table.name)))
}

/// Copies one pipeline. Returns `None` if told to stop before the end. The next `clone` then continues this copy.
///
/// # Errors
/// The error that ended the copy, with what an operator must do about it.
pub(crate) async fn copy(
    config: &Config,
    pipeline: &PipelineConfig,
    status: LiveStatus,
    stop: CancellationToken,
) -> Result<Option<CloneReport>> {
    let mut route = OpenPipeline::open(config, pipeline)?;
    let begun = Instant::now();
    let ownership =
        pipeline_ownership::acquire_or_fail(&route.local, &format!("copy {}", route.id))?;
    let connect = async {
        let sides = waiting("the source and the destination to answer", route.connect());
        of_pipeline(pipeline.name.as_str().into(), sides).await?;
        let record = crate::pipeline::progress_probe::inspect(&route).await?;
        if record.is_none() {
            route.local.forget_complete();
        }
        route.warn_of_unseen().await;
        compatibility::warn(&route, Vec::new()).await;
        Result::Ok(record)
    };
    let record = tokio::select! {
        connected = Box::pin(connect) => connected?,
        () = stop.cancelled() => return Ok(None),
    };
    let owner = ownership.owner().clone();
    let new_work = || {
        let (owner, status) = (owner.clone(), status.clone());
        pipeline_builder::pipeline(&route, config, owner, status, stop.clone())
    };
    let mut work = new_work();
    let unused = refuse_used_copy(&route, record.as_ref(), work.settings.permissions);
    match stop.run_until_cancelled(Box::pin(unused)).await {
        Some(checked) => checked?,
        None => return Ok(None),
    }
    let overridden = brake_hold::edit(&route, |known| known).await?;
    let mut copies = 1;
    let (copied, differences) = loop {
        let Some(copied) = once(work, &route).await? else {
            return Ok(None);
        };
        let aligned = Box::pin(WHILE_MIGRATING.retry(
            || schema_sync::align(&route, None, SchemaSyncScope::Replica),
            |found| {
                found
                    .as_ref()
                    .is_err_and(|error| error.kind().is_transient())
            },
        ));
        let Some(differences) = stop.run_until_cancelled(aligned).await.transpose()? else {
            return Ok(None);
        };
        if schema_sync::summary(&differences).is_none()
            || copies == COPIES
            || !has_lost_table(&route, &copied.tables).await?
        {
            break (copied, differences);
        }
        tracing::info!(pipeline = %route.id, "the source's tables were regrouped during the copy; copying them again");
        copies += 1;
        work = new_work();
    };
    differences
        .iter()
        .for_each(|finding| schema_sync::log(&route, finding));
    if let Some(overridden) = overridden {
        // Another process may own the pipeline by now, and have a hold of its own.
        brake_hold::edit(&route, |known| {
            known.filter(|hold| !hold.is_same_trip(&overridden))
        })
        .await?;
    }
    if config.permissions.replace_copy {
        ca_pins::forget(&route.local);
    }
    if route.is_cluster() {
        ca_pins::note(&route.local, &*route.whole_sink, &*route.codecs()?[1]).await;
    }
    if copied.kept > 0 {
        tracing::warn!(
            pipeline = %route.id,
            kept = copied.kept,
            "kept items that only the destination has; `prune: true` removes them"
        );
    }
    if let Some(what) = schema_sync::summary(&differences) {
        let subject = format!("{}: only the rows are copied", route.id);
        return Err(what.into_error(ErrorKind::Rejected).about(subject));
    }
    Ok(Some(CloneReport {
        name: pipeline.name.clone(),
        items: copied.items,
        written: copied.written,
        removed: copied.removed,
        bytes: copied.bytes,
        seconds: begun.elapsed().as_secs_f64(),
        skipped_expired: copied.skipped_expired,
        skipped_excluded: copied.skipped_excluded,
        skipped_unstorable: copied.skipped_unstorable,
    }))
}
