//! Builds a runnable pipeline from an opened [`Route`], for `run`, `clone` and `verify --repair`.

use std::sync::Arc;
use std::time::Duration;

use driftless_core::error::{Error, Result};
use driftless_core::model::{Layout, Owner};
use driftless_engine::clock::RealClock;
use driftless_engine::diff::verify::Sides;
use driftless_engine::lane::host::ThreadHost;
use driftless_engine::pipeline::{Keep, Pipeline, Settings};
use driftless_engine::status::{Shared, State};
use tokio_util::sync::CancellationToken;

use crate::config::{Config, Pipeline as Configured, Snapshot};
use crate::ops::local::Local;
use crate::ops::owner::{self, Ownership};
use crate::ops::replaced::Replaced;
use crate::ops::route::Route;
use crate::ops::shared::memory_share;
use crate::registry::bodies;

/// Pause between two attempts to take a lock that another process holds.
const LOCK_POLL: Duration = Duration::from_millis(500);

/// Builds a pipeline that follows the source of an opened route.
///
/// # Errors
/// Bug, if the route was opened without a source, a destination or a store.
pub(super) fn pipeline(
    route: &Route,
    config: &Config,
    configured: &Configured,
    owner: Owner,
    takeover: bool,
    status: Shared,
    stop: CancellationToken,
) -> Result<Pipeline> {
    let sides = sides(route, configured.lag_budget)?;
    let missing = |what| Error::bug(format!("cannot open {}: no {what}", route.stream));
    Ok(Pipeline {
        settings: Settings {
            stream: route.stream.clone(),
            owner,
            scope: route.scope.clone(),
            memory: memory_share(config),
            parallel: configured.parallel,
            force: configured.force,
            prune: configured.prune,
            starts_with_diff: configured.snapshot == Snapshot::Diff,
            replace_copy: config.replace_copy,
            takeover,
            timing: config.timing,
        },
        source: sides.source,
        source_store: route.source.followed.clone().ok_or_else(|| missing("store of the source"))?,
        // A past state from a journal has no `whole_source`, and no identity.
        source_identity: route.whole_source.is_some().then(|| route.source.ask_identity()),
        sink: sides.sink,
        sink_store: route.sink.followed.clone().ok_or_else(|| missing("store of the destination"))?,
        converter: sides.converter,
        guard: route.guard().map(Arc::new),
        demotion: None,
        replaced: replaced(route, configured)?,
        clock: sides.clock,
        host: Arc::new(ThreadHost::new(tokio::runtime::Handle::current())),
        status,
        stop,
    })
}

/// Returns the writer of `replaced.jsonl`, which saves the items that the first copy overwrites or removes. Only a
/// pipeline with `snapshot: diff` and the Teleport layout saves them. For other pipelines, returns `None`.
fn replaced(route: &Route, configured: &Configured) -> Result<Option<Arc<dyn Keep>>> {
    if configured.snapshot != Snapshot::Diff || route.sink.layout != Layout::Teleport {
        return Ok(None);
    }
    Ok(Some(Arc::new(Replaced::new(&route.local, bodies(route.sink.backend)?))))
}

/// Returns both sides of an opened route, for a comparison. `patience` is how long the copy may make no progress before
/// the comparison assumes that no process runs the pipeline.
///
/// # Errors
/// Bug, if the route was opened without a source, a destination or a store.
pub(super) fn sides(route: &Route, patience: Duration) -> Result<Sides> {
    let missing = |what| Error::bug(format!("cannot open {}: no {what}", route.stream));
    Ok(Sides {
        stream: route.stream.clone(),
        source: route.source.source.clone().ok_or_else(|| missing("source"))?,
        source_store: route.source.store.clone().ok_or_else(|| missing("store of the source"))?,
        sink: route.sink.sink.clone().ok_or_else(|| missing("destination"))?,
        sink_store: route.sink.store.clone().ok_or_else(|| missing("store of the destination"))?,
        converter: Arc::clone(&route.converter),
        clock: Arc::new(RealClock::default()),
        patience,
        live: false,
    })
}

/// Makes this process the owner of a pipeline. If another process of this machine is the owner, says so in `status` and
/// waits.
///
/// # Errors
/// Stopped, if told to stop while it waits. Config, if the state directory cannot be used.
pub(super) async fn own(local: &Local, status: &Shared, stop: &CancellationToken) -> Result<Ownership> {
    let mut waits = false;
    loop {
        if let Some(ownership) = owner::acquire(local)? {
            return Ok(ownership);
        }
        if !waits {
            waits = true;
            let (stream, advice) = (status.get().name, local.lock_advice());
            tracing::warn!(
                %stream,
                "another process of this machine runs a pipeline of this name; standing by; {advice}"
            );
            status.update(|status| {
                status.state = State::Standby;
                status.reason = format!("another process of this machine runs a pipeline of this name; {advice}");
            });
        }
        stop.run_until_cancelled(tokio::time::sleep(LOCK_POLL)).await.ok_or_else(Error::stopped)?;
    }
}
