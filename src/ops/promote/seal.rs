//! Makes the copies the live stores. Checks all copies before it marks the first one: if one check fails, no copy is
//! promoted.

use std::time::{Duration, Instant};

use driftless_core::error::{Error, Fault, Result};
use driftless_core::failpoint;
use driftless_core::model::{Level, Owner, PipelineRecord, PromotedRole};
use futures_util::future::try_join_all;

use crate::config::{Config, Pipeline};
use crate::ops::owner::{self, Ownership};
use crate::ops::promote::catch_up::own;
use crate::ops::promote::{Receipt, Source, contents, promotion};
use crate::ops::route::Route;
use crate::ops::view::was_consistent;
use crate::ops::{status, unchosen_readers};

/// Pause between two attempts to claim the lanes.
const POLL: Duration = Duration::from_millis(50);
/// LIMIT: attempts to claim the lanes. An attempt fails if another process claims them at the same time.
const TRIES: u32 = 20;

/// A copy whose pipeline this process owns. While this value lives, no other process of this machine can write to it.
struct LockedCopy<'c> {
    pipeline: &'c Pipeline,
    route: Route,
    ownership: Ownership,
    receipt: Receipt,
}

/// Fences every writer, writes the promotion records, and removes the pipelines' records. `has_run` says whether the
/// copies have changed since the receipts were made. Calls `done` with each receipt.
///
/// # Errors
/// Transient, if a lost source answers again, or if a side does not answer.
pub(crate) async fn seal(
    config: &Config,
    receipts: Vec<Receipt>,
    has_run: bool,
    begun: Instant,
    done: &mut (dyn FnMut(&Receipt) -> Result<()> + Send),
) -> Result<()> {
    let mut all = Vec::new();
    for (pipeline, receipt) in config.pipelines.iter().zip(receipts) {
        let route = Route::open(config, pipeline)?;
        let ownership = own(&route.local, &route.timing.limits).await?;
        // Another `promote` may have finished since the preview. Only its receipt saw the pipeline's records.
        let receipt = match promotion::read(&route).await? {
            Some(promotion) => receipt.promoted_earlier(&promotion),
            None => receipt,
        };
        all.push(LockedCopy { pipeline, route, ownership, receipt });
    }
    try_join_all(all.iter().filter(|held| !held.receipt.promoted).map(LockedCopy::refuse_returned_source)).await?;
    for held in all.iter_mut().filter(|held| !held.receipt.promoted) {
        held.check(has_run).await?;
        failpoint::reach("promote-fenced");
    }
    let with: Vec<String> = config.pipelines.iter().map(|pipeline| pipeline.name.clone()).collect();
    // The stores of the audit events belong to the same cluster.
    let cluster = all.iter().find_map(|held| held.receipt.contents.id);
    for LockedCopy { route, receipt, .. } in all.iter_mut().filter(|held| !held.receipt.promoted) {
        receipt.promoted = true;
        receipt.seconds += begun.elapsed().as_secs_f64();
        let written = serde_json::to_value(&*receipt).map_err(|_| Error::bug("cannot write the receipt"))?;
        let role = PromotedRole::Live { pipelines: with.clone(), receipt: written };
        let (cluster, answers) = (receipt.contents.id.or(cluster), receipt.source == Source::Answers);
        let warning = promotion::set_live(route, role, cluster, answers).await?;
        receipt.warnings.extend(warning);
        failpoint::reach("promote-marked");
    }
    for LockedCopy { route, ownership, receipt, .. } in &mut all {
        // Remove the record last: as long as it exists, the next `promote` repeats these steps.
        receipt.warnings.extend(drop_slot(config, route, receipt.source == Source::Lost).await);
        release(route, ownership.owner()).await?;
        done(receipt)?;
    }
    Ok(())
}

impl LockedCopy<'_> {
    /// Fails if a source that counts as lost answers again.
    async fn refuse_returned_source(&self) -> Result<()> {
        let head = tokio::time::timeout(self.route.timing.limits.lost_source, status::head(&self.route));
        if self.receipt.source == Source::Lost && matches!(head.await, Ok(Ok(_))) {
            let why = "the source answers again, so it is not lost; to promote the replica anyway, repeat `promote`";
            return Err(Error::transient(format!("{}: {why}", self.pipeline.name)));
        }
        Ok(())
    }

    /// Fences every writer. Fails if the copy has changed since the operator confirmed the promotion.
    async fn check(&mut self, has_run: bool) -> Result<()> {
        let (name, route) = (&self.pipeline.name, &self.route);
        if has_run {
            self.receipt.contents = contents(route).await?;
            if route.is_cluster()
                && let Some(why) = self.receipt.contents.refusals().into_iter().next()
            {
                return Err(Error::config(format!(
                    "{name}: after the source's last changes, {why}; with a journal, `driftless restore --at` brings \
                     back an earlier state"
                )));
            }
        }
        let record = fence(route, self.ownership.owner()).await?;
        if record.is_some_and(|record| !status::is_copied_once(&record) && !was_consistent(&record.frontier())) {
            // The source came back in the meantime, and a resync has begun.
            return Err(Error::transient(format!(
                "{name}: a resync is correcting the replica; wait until it is complete"
            )));
        }
        Ok(())
    }
}

/// Removes the pipeline's records from the destination. Retries if another process claims the pipeline at the same
/// time. If the destination was promoted, the other process finds the promotion record and writes no data.
pub(crate) async fn release(route: &Route, owner: &Owner) -> Result<()> {
    while let Some(record) = fence(route, owner).await? {
        failpoint::reach("promote-releasing");
        match route.sink.sink.forget(&route.id, &record).await {
            Err(error) if error.fault() == Fault::Fenced => {}
            forgotten => return forgotten,
        }
    }
    Ok(())
}

/// Removes the slot that the pipeline has at its source. Returns what the operator must do if that is not possible now.
/// Does not wait for a source that `is_lost`.
pub(crate) async fn drop_slot(config: &Config, route: &Route, is_lost: bool) -> Option<String> {
    let pipeline = &route.pipeline;
    let slot = route.source.slot.as_ref().filter(|_| unchosen_readers(config, pipeline).is_empty())?;
    let dropped = tokio::time::timeout(route.timing.limits.answer, slot.remove());
    let is_gone =
        !is_lost && matches!(dropped.await, Ok(Ok(found)) if found.iter().all(|finding| finding.level != Level::Error));
    (!is_gone).then(|| {
        format!(
            "the old source still keeps its log for this pipeline; when it answers again, run \
             `driftless drop-slot -p {}`",
            pipeline.name
        )
    })
}

/// Claims every lane of a pipeline, so that no earlier process can commit any more. Returns the pipeline's record, or
/// `None` if there is none.
async fn fence(route: &Route, owner: &Owner) -> Result<Option<PipelineRecord>> {
    let (sink, id) = (&route.sink.sink, &route.id);
    for _ in 0..TRIES {
        let Some(record) = sink.inspect(id).await? else { return Ok(None) };
        let mut claimed = Ok(());
        for claim in owner::claims(id, &record, owner) {
            claimed = sink.claim(&claim).await.map(drop);
            if claimed.is_err() {
                break;
            }
        }
        match claimed {
            Ok(()) => return sink.inspect(id).await,
            Err(error) if error.fault() == Fault::Fenced => tokio::time::sleep(POLL).await,
            Err(error) => return Err(error),
        }
    }
    Err(Error::transient(format!("cannot claim {id}: other processes keep claiming the pipeline; stop them")))
}
