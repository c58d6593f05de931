//! Makes the copies the live stores. Checks all copies before it marks the first one: if one check fails, no copy is
//! promoted.

use std::time::{Duration, Instant};

use driftless_core::error::{Error, Fault, Result};
use driftless_core::failpoint;
use driftless_core::model::{Level, Owner, PipelineRecord, PromotedRole};
use driftless_teleport::cluster::{self, Contents};
use futures_util::future::try_join_all;

use super::Replica;
use crate::config::Config;
use crate::ops::owner::{self, Ownership};
use crate::ops::promote::catch_up::own;
use crate::ops::promote::{Receipt, Source, contents, promotion};
use crate::ops::route::Route;
use crate::ops::view::was_consistent;
use crate::ops::{hold, schema, status, unchosen_readers};

/// Pause between two attempts to claim the lanes.
const POLL: Duration = Duration::from_millis(50);
/// LIMIT: attempts to claim the lanes. An attempt fails if another process claims them at the same time.
const TRIES: u32 = 20;

/// Fences every writer, writes the promotion records, and removes the pipelines' records. `has_run` says whether the
/// replicas have changed since the receipts were made. Calls `done` with each receipt.
///
/// # Errors
/// Config, if a replica can no longer carry its cluster. Transient, if it does not answer.
pub(super) async fn seal(
    config: &Config,
    replicas: Vec<&mut Replica>,
    has_run: bool,
    begun: Instant,
    done: &mut (dyn FnMut(&Receipt) -> Result<()> + Send),
) -> Result<()> {
    let mut all = Vec::new();
    for Replica {
        slices,
        receipt,
        own_epoch,
        ..
    } in replicas
    {
        // While these live, no other process of this machine can write to the replica.
        let mut owned = Vec::new();
        for pipeline in &*slices {
            let route = Route::open(config, pipeline)?;
            let ownership = own(&route.local, &route.timing.limits).await?;
            owned.push((route, ownership));
        }
        // Another `promote` may have finished since the preview. Only its receipt saw the pipeline's records.
        let mut fenced = vec![None; owned.len()];
        match promotion::read(&owned[0].0).await? {
            Some(promotion) => *receipt = receipt.promoted_earlier(&promotion),
            None => fenced = fence_and_check(&owned, *own_epoch, has_run, receipt).await?,
        }
        failpoint::reach("promote-fenced");
        all.push((owned, receipt, fenced));
    }
    let with: Vec<String> = config
        .pipelines
        .iter()
        .map(|pipeline| pipeline.name.clone())
        .collect();
    // The stores of the audit events belong to the same cluster.
    let cluster = all.iter().find_map(|(_, receipt, _)| receipt.contents.id);
    for (owned, receipt, _) in &mut all {
        if std::mem::replace(&mut receipt.promoted, true) {
            continue;
        }
        receipt
            .warnings
            .extend(Box::pin(schema::go_live(&owned[0].0, receipt.source_used)).await);
        receipt.seconds += begun.elapsed().as_secs_f64();
        let role = PromotedRole::Live {
            pipelines: with.clone(),
            receipt: receipt.stored(),
        };
        // Also close the gate of a source that answers and is not used.
        let answers = !matches!(receipt.source, Source::Silent | Source::OtherCluster);
        let warning =
            promotion::set_live(&owned[0].0, role, receipt.contents.id.or(cluster), answers)
                .await?;
        receipt.warnings.extend(warning);
        failpoint::reach("promote-marked");
    }
    for (owned, receipt, fenced) in all {
        for ((route, ownership), record) in owned.iter().zip(fenced) {
            // Remove the record last: as long as it exists, the next `promote` repeats these steps.
            receipt
                .warnings
                .extend(drop_slot(config, route, !receipt.source_used).await);
            release_fenced(route, ownership.owner(), record).await?;
        }
        done(receipt)?;
    }
    Ok(())
}

/// Fences every writer. Then reads the replica again, because its last change may have come after the preview.
/// Returns the record of each pipeline.
async fn fence_and_check(
    owned: &[(Route, Ownership)],
    own_epoch: Option<u64>,
    has_run: bool,
    receipt: &mut Receipt,
) -> Result<Vec<Option<PipelineRecord>>> {
    let (name, route) = (&receipt.pipeline, &owned[0].0);
    let records = try_join_all(
        owned
            .iter()
            .map(|(route, ownership)| fence(route, ownership.owner(), own_epoch)),
    )
    .await?;
    for record in records.iter().flatten() {
        let is_forced = !receipt.replica_errors.is_empty() && status::resyncs_after_restart(record);
        if !is_forced && !status::is_copied_once(record) && !was_consistent(&record.frontier()) {
            // The source came back in the meantime, and a resync has begun.
            return Err(Error::transient(format!(
                "{name}: a resync is correcting the replica; wait until it is complete, or use `--at TIME` with a time \
                 from `driftless history`"
            )));
        }
    }
    let Some(guard) = route.guard().filter(|_| route.is_cluster()) else {
        return Ok(records);
    };
    let contents = async {
        if has_run {
            return contents(route).await;
        }
        let Contents { items, classes, .. } = receipt.contents.clone();
        Ok(Contents {
            items,
            classes,
            ..cluster::read_authorities(&*route.whole_sink, &*route.codecs()?[1]).await?
        })
    };
    (receipt.contents, receipt.heartbeats) = tokio::try_join!(contents, guard.sink_servers())?;
    if let Some(why) = receipt.contents.refusals().first() {
        return Err(Error::config(format!(
            "{name}: after the source's last changes, {why}; with a journal, `driftless promote --at` brings back an \
             earlier state"
        )));
    }
    Ok(records)
}

/// Removes the pipeline's records from the destination. Retries if another process claims the pipeline at the same
/// time. If the destination was promoted, the other process finds the promotion record and writes no data.
pub(crate) async fn release(route: &Route, owner: &Owner) -> Result<()> {
    release_fenced(route, owner, None).await
}

/// The same, without another claim if the caller has just `fenced` the pipeline.
async fn release_fenced(
    route: &Route,
    owner: &Owner,
    mut fenced: Option<PipelineRecord>,
) -> Result<()> {
    loop {
        let record = if fenced.is_some() {
            fenced.take()
        } else {
            fence(route, owner, None).await?
        };
        let Some(record) = record else { break };
        failpoint::reach("promote-releasing");
        match route.sink.sink.forget(&route.id, &record).await {
            Err(error) if error.fault() == Fault::Fenced => {}
            forgotten => {
                forgotten?;
                break;
            }
        }
    }
    hold::edit(route, |_| None).await.map(drop)
}

/// Removes the slot that the pipeline has at its source. Returns what the operator must do if that is not possible now.
/// Does not wait for a source that `is_lost`.
pub(crate) async fn drop_slot(config: &Config, route: &Route, is_lost: bool) -> Option<String> {
    let pipeline = &route.pipeline;
    let slot = route
        .source
        .slot
        .as_ref()
        .filter(|_| unchosen_readers(config, pipeline).is_empty())?;
    let dropped = tokio::time::timeout(route.timing.limits.answer, slot.remove());
    let is_gone = !is_lost
        && matches!(dropped.await, Ok(Ok(found)) if found.iter().all(|finding| finding.level != Level::Error));
    (!is_gone).then(|| {
        format!(
            "the old source still keeps its log for this pipeline; when it answers again, run \
             `driftless drop-slot -p {}`",
            pipeline.name
        )
    })
}

/// Claims every lane of a pipeline, so that no earlier process can commit any more. Returns the pipeline's record, or
/// `None` if there is none. No new claim is needed if the last one has `own_epoch`, under which this process has run.
async fn fence(
    route: &Route,
    owner: &Owner,
    own_epoch: Option<u64>,
) -> Result<Option<PipelineRecord>> {
    let (sink, id) = (&route.sink.sink, &route.id);
    for _ in 0..TRIES {
        let Some(record) = sink.inspect(id).await? else {
            return Ok(None);
        };
        if record.owner == *owner
            && record
                .lanes
                .iter()
                .all(|lane| Some(lane.epoch) == own_epoch)
        {
            return Ok(Some(record));
        }
        let claimed = async {
            for claim in owner::claims(id, &record, owner) {
                drop(sink.claim(&claim).await?);
            }
            sink.inspect(id).await
        };
        match claimed.await {
            Err(error) if error.fault() == Fault::Fenced => tokio::time::sleep(POLL).await,
            result => return result,
        }
    }
    Err(Error::transient(format!(
        "cannot claim {id}: other processes keep claiming the pipeline; stop them"
    )))
}
