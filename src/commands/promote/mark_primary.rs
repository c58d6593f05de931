//! Makes the copies the live stores. Checks all copies before it marks the first one: if one check fails, no copy is
//! promoted.

use std::collections::BTreeMap;
use std::time::Instant;

use driftless_core::error::{Error, Result};
use driftless_core::failpoint;
use driftless_core::model::{FindingSeverity, PipelineRecord};
use driftless_lifecycle::{SiteRole, TransitionAction};
use driftless_teleport::cluster_summary::{self, ClusterSummary};
use futures_util::future::try_join_all;

use super::PromotionCandidate;
use crate::commands::promote::{PromotionReceipt, contents};
use crate::config::Config;
use crate::pipeline::command_lock::own;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::pipeline_status::was_consistent;
use crate::pipeline::source_readers::unchosen_readers;
use crate::pipeline::{progress_probe, schema_sync};
use crate::pipeline_ownership::PipelineOwnership;
use crate::sites::site_records::{PromotionReceipts, fence, release};

/// Fences every writer, records the new timelines, and removes the pipelines' records. `has_run` says whether the
/// replicas have changed since the receipts were made. Calls `done` with each receipt.
///
/// # Errors
/// Config, if a replica can no longer carry its cluster. Transient, if it does not answer.
pub(super) async fn seal(
    config: &Config,
    replicas: Vec<&mut PromotionCandidate>,
    has_run: bool,
    begun: Instant,
    done: &mut (dyn FnMut(&PromotionReceipt) -> Result<()> + Send),
) -> Result<()> {
    let mut all = Vec::new();
    for replica in replicas {
        // While these live, no other process of this machine can write to the replica.
        let mut owned = Vec::new();
        for pipeline in replica.slices.iter().filter(|_| !replica.is_left_behind) {
            let route = OpenPipeline::open(config, pipeline)?;
            let ownership = own(&route.local, &route.timing.limits).await?;
            owned.push((route, ownership));
        }

        let fenced = match Box::pin(replica.fence(&owned, has_run)).await {
            Err(error) if replica.is_follower() => {
                replica.leave_behind(error);
                Vec::new()
            }
            fenced => fenced?,
        };
        failpoint::reach("promote-fenced");
        all.push((replica, owned, fenced));
    }

    let mut receipts = BTreeMap::<String, PromotionReceipts>::new();
    for (replica, owned, _) in all
        .iter_mut()
        .filter(|(replica, ..)| !replica.receipt.promoted)
    {
        let receipt = &mut replica.receipt;
        if !replica.is_left_behind {
            receipt
                .warnings
                .extend(Box::pin(schema_sync::go_live(&owned[0].0, receipt.source_used)).await);
        }
        receipt.seconds += begun.elapsed().as_secs_f64();
        receipt.promoted = true;
        receipts
            .entry(replica.cluster.sites.name().to_owned())
            .or_default()
            .insert(receipt.pipeline.clone(), receipt.stored());
    }

    let mut is_first = true;
    for (replica, ..) in all
        .iter_mut()
        .filter(|(replica, ..)| !replica.is_follower())
    {
        let Some(receipts) = receipts.get(replica.cluster.sites.name()) else {
            continue;
        };
        // Two pipelines may fill one database, which has one record.
        if !std::mem::take(&mut is_first) {
            replica
                .cluster
                .refresh(replica.slices[0].destination())
                .await;
        }
        Box::pin(replica.commit(receipts)).await?;
        failpoint::reach("promote-marked");
    }

    for (replica, owned, fenced) in all {
        for ((route, ownership), record) in owned.iter().zip(fenced) {
            // Remove the record last: as long as it exists, the next `promote` repeats these steps.
            replica
                .receipt
                .warnings
                .extend(drop_slot(config, route, !replica.receipt.source_used).await);
            match release(&route.sink, &route.id, ownership.owner(), record).await {
                Err(error) if replica.is_follower() => replica.receipt.warn(error.to_string()),
                released => released?,
            }
        }
        done(&replica.receipt)?;
    }
    Ok(())
}

impl PromotionCandidate {
    /// Fences the pipelines in `owned`, and returns their records.
    async fn fence(
        &mut self,
        owned: &[(OpenPipeline, PipelineOwnership)],
        has_run: bool,
    ) -> Result<Vec<Option<PipelineRecord>>> {
        let Some((route, _)) = owned.first() else {
            return Ok(Vec::new());
        };
        let to = route.pipeline.destination();
        let previewed = self.cluster.topology.clone();
        self.cluster.refresh(to).await;
        self.cluster.require_answer(to)?;

        // Another `promote` may have finished since the preview. Only its receipt saw the pipeline's records.
        if self.was_promoted(route).await? {
            self.receipt = PromotionReceipt::of_primary(&route.pipeline, &self.cluster);
            self.decide().await?;
            return Ok(vec![None; owned.len()]);
        }

        // Its own last changes may have enrolled a replica.
        let topology = &self.cluster.topology;
        let is_as_previewed = topology.reading(to) == previewed.reading(to)
            || (topology.timeline() == previewed.timeline()
                && topology.is_replica(to)
                && previewed.is_replica(to));
        if !is_as_previewed {
            return Err(self.cluster.overtaken(to));
        }

        let fencing = owned.iter().map(|(route, ownership)| {
            fence(&route.sink, &route.id, ownership.owner(), self.own_epoch)
        });
        let records = try_join_all(fencing).await?;
        // No resync runs in a demoted side, whatever a record from its time as the replica says.
        if self.receipt.source_used || self.role() != Some(SiteRole::Demoted) {
            refuse_resync(route, &records, &self.receipt)?;
        }

        check_contents(route, has_run, &mut self.receipt).await?;
        Ok(records)
    }

    /// Records the new timeline. From here on, the gate is open.
    async fn commit(&mut self, receipts: &PromotionReceipts) -> Result<()> {
        self.decide().await?;
        let warnings = self.cluster.record(&self.actions, receipts).await?;
        self.receipt.warnings.extend(warnings);

        if !self
            .actions
            .iter()
            .any(|action| matches!(action, TransitionAction::Record(..)))
        {
            self.cluster
                .add_receipts(self.slices[0].destination(), receipts)
                .await?;
        }
        Ok(())
    }
}

/// Fails if the `records` of the fenced pipelines show that a resync has begun since the preview.
fn refuse_resync(
    route: &OpenPipeline,
    records: &[Option<PipelineRecord>],
    receipt: &PromotionReceipt,
) -> Result<()> {
    let name = &receipt.pipeline;
    for record in records.iter().flatten() {
        let is_forced =
            !receipt.replica_errors.is_empty() && progress_probe::resyncs_after_restart(record);
        // The preview has objected to an unfinished failback.
        let is_forced =
            is_forced || (!receipt.source_used && progress_probe::is_rejoining(route, record));
        if !is_forced
            && !progress_probe::is_copied_once(record)
            && !was_consistent(&record.frontier())
        {
            // The source came back in the meantime, and a resync has begun.
            return Err(Error::transient(format!(
                "{name}: a resync is correcting the replica; wait until it is complete"
            ))
            .with_remedy("Or find an earlier time", "driftless history")
            .with_remedy("And add", "--at TIME"));
        }
    }
    Ok(())
}

/// Reads the fenced replica again, because its last change may have come after the preview.
async fn check_contents(
    route: &OpenPipeline,
    has_run: bool,
    receipt: &mut PromotionReceipt,
) -> Result<()> {
    let Some(guard) = route.heartbeats().filter(|_| route.is_cluster()) else {
        return Ok(());
    };
    let name = receipt.pipeline.clone();
    let contents = async {
        if has_run {
            return contents(route).await;
        }
        let ClusterSummary { items, classes, .. } = receipt.contents.clone();
        Ok(ClusterSummary {
            items,
            classes,
            ..cluster_summary::read_authorities(&*route.whole_sink, &*route.codecs()?[1]).await?
        })
    };
    (receipt.contents, receipt.heartbeats) = tokio::try_join!(contents, guard.sink_servers())?;
    if let Some(why) = receipt.contents.refusals().first() {
        return Err(
            Error::config(format!("{name}: after the source's last changes, {why}"))
                .with_remedy("With a journal, go back", "driftless promote --at TIME"),
        );
    }
    Ok(())
}

/// Removes the slot that the pipeline has at its source. Returns what the operator must do if that is not possible now.
/// Does not wait for a source that `is_lost`.
pub(crate) async fn drop_slot(
    config: &Config,
    route: &OpenPipeline,
    is_lost: bool,
) -> Option<String> {
    let pipeline = &route.pipeline;
    let slot = route
        .source
        .slot
        .as_ref()
        .filter(|_| unchosen_readers(config, pipeline).is_empty())?;
    let dropped = tokio::time::timeout(route.timing.limits.answer, slot.remove());
    let is_gone = !is_lost
        && matches!(dropped.await, Ok(Ok(found)) if found.iter().all(|finding| finding.level != FindingSeverity::Error));
    (!is_gone).then(|| {
        format!(
            "the old source still keeps its log for this pipeline; when it answers again, run \
             `driftless forget --slot-only -p {}`",
            pipeline.name
        )
    })
}
