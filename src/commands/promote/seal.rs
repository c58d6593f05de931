//! Makes the copies the live stores. Checks all copies before it marks the first one: if one check fails, no copy is
//! promoted.

use std::time::{Duration, Instant};

use crate::commands::owner::Ownership;
use crate::commands::promote::catch_up::own;
use crate::commands::promote::{Receipt, Source, contents, mark};
use crate::commands::route::Route;
use crate::commands::view::was_consistent;
use crate::commands::{shared, status};
use crate::config::{Config, Pipeline};
use crate::error::{Error, Fault, Result};
use crate::model::{Claim, Level, Owner, StreamId, StreamRecord};
use crate::sink::Sink;

/// LIMIT: how long the source may take to drop a slot.
const TIMEOUT: Duration = Duration::from_secs(5);
/// LIMIT: how long to wait for a source that was lost. If it answers in this time, the promotion stops.
const LOST_SOURCE_WAIT: Duration = Duration::from_secs(2);
/// Pause between two attempts to claim the lanes.
const POLL: Duration = Duration::from_millis(50);
/// LIMIT: how many times to try to claim the lanes while other processes claim them first.
const TRIES: u32 = 20;

/// A copy that no other process of this machine can write to while this value lives.
struct LockedCopy<'c> {
    pipeline: &'c Pipeline,
    route: Route,
    ownership: Ownership,
    receipt: Receipt,
}

/// Fences every writer, writes the promotion marks, and removes the pipelines' records. `has_run` says whether the
/// copies have changed since the receipts were made. Calls `done` with each receipt.
///
/// # Errors
/// Transient, if a lost source answers again, or if a side does not answer.
pub async fn seal(
    config: &Config,
    receipts: Vec<Receipt>,
    has_run: bool,
    begun: Instant,
    done: &mut dyn FnMut(&Receipt) -> Result<()>,
) -> Result<()> {
    let mut all = Vec::new();
    for (pipeline, receipt) in config.pipelines.iter().zip(receipts) {
        let route = Route::open(config, pipeline)?;
        let ownership = own(&route.local).await?;
        all.push(LockedCopy { pipeline, route, ownership, receipt });
    }
    for held in &mut all {
        held.check(has_run).await?;
    }
    let with: Vec<String> = config.pipelines.iter().map(|pipeline| pipeline.name.clone()).collect();
    for LockedCopy { route, ownership, receipt, .. } in &mut all {
        receipt.promoted = true;
        receipt.seconds += begun.elapsed().as_secs_f64();
        let marked = Receipt { with: with.clone(), ..receipt.clone() };
        let written = serde_json::to_string(&marked).map_err(|_| Error::bug("promote: write the receipt"))?;
        let warning = mark::set_live(route, ownership.owner(), written, receipt.source == Source::Answers).await?;
        receipt.warnings.extend(warning);
    }
    for LockedCopy { pipeline, route, ownership, receipt } in &mut all {
        // Remove the record last: as long as it exists, the next `promote` repeats these steps.
        receipt.warnings.extend(drop_slot(config, pipeline, route).await);
        release(route, sink(route)?, ownership.owner()).await?;
        done(receipt)?;
    }
    Ok(())
}

impl LockedCopy<'_> {
    /// Fences every writer. Fails if the copy or its source has changed since the operator confirmed the promotion.
    async fn check(&mut self, has_run: bool) -> Result<()> {
        let (name, route) = (&self.pipeline.name, &self.route);
        let head = tokio::time::timeout(LOST_SOURCE_WAIT, status::head(route));
        if self.receipt.source == Source::Lost && matches!(head.await, Ok(Ok(_))) {
            return Err(Error::transient(format!("promote {name}: the source answers again; start `promote` again")));
        }
        if has_run {
            self.receipt.contents = contents(route).await?;
        }
        let record = fence(sink(route)?, &route.stream, self.ownership.owner()).await?;
        if record.is_some_and(|record| !status::is_copied_once(&record) && !was_consistent(&record.frontier())) {
            // The source came back in the meantime, and a resync has begun.
            return Err(Error::transient(format!(
                "promote {name}: a resync is correcting the copy; wait until it is complete"
            )));
        }
        Ok(())
    }
}

/// Removes the pipeline's records from the destination. Tries again if another process claims the pipeline at the same
/// time. After a promotion, that process finds the mark and writes nothing.
pub async fn release(route: &Route, sink: &dyn Sink, owner: &Owner) -> Result<()> {
    while let Some(record) = fence(sink, &route.stream, owner).await? {
        match sink.forget(&route.stream, &record).await {
            Err(error) if error.fault() == Fault::Fenced => {}
            forgotten => return forgotten,
        }
    }
    Ok(())
}

/// Removes the slot that the pipeline has at its source. Returns what the operator must do if that is not possible now.
pub async fn drop_slot(config: &Config, pipeline: &Pipeline, route: &Route) -> Option<String> {
    let others = pipeline.shares.iter().any(|name| !config.pipelines.iter().any(|one| one.name == *name));
    if !route.source.has_slot() || (others && shared::is_journaled(pipeline)) {
        return None;
    }
    let dropped = tokio::time::timeout(TIMEOUT, route.source.drop_slot()).await;
    let is_gone = matches!(dropped, Ok(Ok(found)) if found.iter().all(|finding| finding.level != Level::Error));
    (!is_gone).then(|| {
        format!(
            "the old source still keeps its log for this pipeline; when it answers again, run \
             `driftless drop-slot -p {}`",
            pipeline.name
        )
    })
}

/// Returns the destination of a route.
///
/// # Errors
/// Bug, if the route was opened without one.
pub fn sink(route: &Route) -> Result<&dyn Sink> {
    route.sink.sink.as_deref().ok_or_else(|| Error::bug("promote: no destination is open"))
}

/// Claims every lane of a stream, so that no earlier process can commit any more. Returns the stream's record, or
/// `None` if there is none.
async fn fence(sink: &dyn Sink, stream: &StreamId, owner: &Owner) -> Result<Option<StreamRecord>> {
    for _ in 0..TRIES {
        let Some(record) = sink.inspect(stream).await? else { return Ok(None) };
        let mut claimed = Ok(());
        for (lane, known) in (0..).zip(&record.lanes) {
            let (stream, owner, scope) = (stream.clone(), owner.clone(), record.scope.clone());
            let (seen, foreign) = (Some(known.epoch), record.foreign);
            let claim = Claim { stream, lane, owner, scope, seen, still: None, foreign };
            claimed = sink.claim(&claim).await.map(drop);
            if claimed.is_err() {
                break;
            }
        }
        match claimed {
            Ok(()) => return sink.inspect(stream).await,
            Err(error) if error.fault() == Fault::Fenced => tokio::time::sleep(POLL).await,
            Err(error) => return Err(error),
        }
    }
    Err(Error::transient(format!("promote {stream}: other processes keep claiming the pipeline; stop them")))
}
