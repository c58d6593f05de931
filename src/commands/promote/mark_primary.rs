//! Makes the copies the live stores. Checks all copies before it marks the first one: if one check fails, no copy is
//! promoted.

use std::collections::BTreeMap;
use std::time::Instant;

use driftless_core::error::{Error, Result};
use driftless_core::failpoint;
use driftless_core::model::{FindingSeverity, OwnerId, PipelineRecord};
use driftless_lifecycle::{ConfiguredSite, SiteRole, TransitionAction};
use driftless_teleport::cluster_summary::{self, ClusterSummary};
use futures_util::future::try_join_all;

use super::PromotionCandidate;
use super::course::PromotionCourse;
use crate::commands::promote::{PromotionReceipt, contents};
use crate::config::Config;
use crate::pipeline::command_lock::own;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::pipeline_status::was_consistent;
use crate::pipeline::source_readers::unchosen_readers;
use crate::pipeline::{progress_probe, schema_sync};
use crate::pipeline_ownership::{self, PipelineOwnership};
use crate::recovery::execute::{PlanSteps, PromotionStage, execute};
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
        let mut steps = RecordSteps::new(config, replica, has_run);
        steps.run(PromotionStage::Fence).await?;
        failpoint::reach("promote-fenced");
        all.push(steps);
    }

    let mut receipts = BTreeMap::<String, PromotionReceipts>::new();
    for RecordSteps { replica, owned, .. } in
        all.iter_mut().filter(|steps| !steps.replica.course.is_done)
    {
        replica.set_course(PromotionCourse {
            is_done: true,
            ..replica.course
        });
        let receipt = &mut replica.receipt;
        if !replica.is_left_behind {
            let going_live = schema_sync::go_live(&owned[0].route, replica.course.uses_source);
            receipt.warnings.extend(Box::pin(going_live).await);
        }
        receipt.seconds += begun.elapsed().as_secs_f64();

        let of_cluster = receipts
            .entry(replica.cluster.sites.name().to_owned())
            .or_default();
        of_cluster.insert(receipt.pipeline.clone(), receipt.stored());
    }

    let mut is_first = true;
    for steps in all.iter_mut().filter(|steps| !steps.replica.is_follower()) {
        let Some(receipts) = receipts.remove(steps.replica.cluster.sites.name()) else {
            continue;
        };
        // Two pipelines may fill one database, which has one record.
        if !std::mem::take(&mut is_first) {
            let to = steps.replica.slices[0].destination();
            steps.replica.cluster.refresh(to).await;
        }
        Box::pin(steps.commit(receipts)).await?;
        failpoint::reach("promote-marked");
    }

    // The records go last: as long as they exist, the next `promote` repeats these steps.
    for mut steps in all {
        steps.run(PromotionStage::Finish).await?;
        done(&steps.replica.receipt)?;
    }
    Ok(())
}

/// Finishes the last steps of a promotion that may have crashed after it had recorded its timeline.
pub(super) async fn finish_earlier(
    config: &Config,
    replica: &mut PromotionCandidate,
) -> Result<()> {
    let mut steps = RecordSteps::new(config, replica, false);
    steps.run(PromotionStage::Commit).await?;
    steps.replica.cluster.try_to_remember();

    for pipeline in &steps.replica.slices.clone() {
        let route = OpenPipeline::open(config, pipeline)?;
        match progress_probe::inspect(&route).await {
            Ok(None) => {}
            Ok(Some(_)) => steps.owned.push(ClaimedPipeline {
                owner: pipeline_ownership::identify(&route.local)?,
                route,
                fenced: None,
                _ownership: None,
            }),
            Err(error) if steps.replica.is_follower() => {
                steps.replica.receipt.warn(error.to_string())
            }
            Err(error) => return Err(error),
        }
    }
    steps.run(PromotionStage::Finish).await
}

/// A pipeline that writes to a replica which is being promoted.
struct ClaimedPipeline {
    route: OpenPipeline,
    owner: OwnerId,
    /// Its record, as this command has fenced it.
    fenced: Option<PipelineRecord>,
    /// While this lives, no other process of this machine can write to the replica.
    _ownership: Option<PipelineOwnership>,
}

/// The actions of a promotion that change a replica's records.
struct RecordSteps<'a> {
    config: &'a Config,
    replica: &'a mut PromotionCandidate,
    has_run: bool,
    owned: Vec<ClaimedPipeline>,
    receipts: PromotionReceipts,
}

impl<'a> RecordSteps<'a> {
    fn new(config: &'a Config, replica: &'a mut PromotionCandidate, has_run: bool) -> Self {
        Self {
            config,
            replica,
            has_run,
            owned: Vec::new(),
            receipts: PromotionReceipts::new(),
        }
    }

    async fn run(&mut self, stage: PromotionStage) -> Result<()> {
        let actions = stage.select(&self.replica.actions);
        Box::pin(execute(&actions, self)).await
    }

    /// Records the new timeline. From here on, the gate is open.
    async fn commit(&mut self, receipts: PromotionReceipts) -> Result<()> {
        self.receipts = receipts;
        self.replica.decide().await?;
        self.run(PromotionStage::Commit).await?;

        let replica = &self.replica;
        if !replica
            .actions
            .iter()
            .any(|action| matches!(action, TransitionAction::Record(..)))
        {
            replica
                .cluster
                .add_receipts(replica.slices[0].destination(), &self.receipts)
                .await?;
        }
        Ok(())
    }
}

impl PlanSteps for RecordSteps<'_> {
    async fn fence(&mut self, _: ConfiguredSite) -> Result<()> {
        if self.replica.is_left_behind {
            return Ok(());
        }
        for pipeline in &self.replica.slices {
            let route = OpenPipeline::open(self.config, pipeline)?;
            let ownership = own(&route.local, &route.timing.limits).await?;
            self.owned.push(ClaimedPipeline {
                route,
                owner: ownership.owner().clone(),
                fenced: None,
                _ownership: Some(ownership),
            });
        }

        match Box::pin(self.replica.fence(&mut self.owned, self.has_run)).await {
            Err(error) if self.replica.is_follower() => {
                self.replica.leave_behind(error);
                self.owned.clear();
                Ok(())
            }
            fenced => fenced,
        }
    }

    async fn record(&mut self, action: &TransitionAction) -> Result<()> {
        let warning = self.replica.cluster.record(action, &self.receipts).await?;
        self.replica.receipt.warnings.extend(warning);
        Ok(())
    }

    async fn release(&mut self, _: ConfiguredSite) -> Result<()> {
        let is_follower = self.replica.is_follower();
        let receipt = &mut self.replica.receipt;
        // A failback fetches the audit events after it.
        let keeps_checkpoint = is_follower && !self.replica.has_topic;
        for ClaimedPipeline {
            route,
            owner,
            fenced,
            ..
        } in &mut self.owned
        {
            receipt
                .warnings
                .extend(drop_slot(self.config, route, !self.replica.course.uses_source).await);
            let released = if !keeps_checkpoint {
                release(&route.sink, &route.id, owner, fenced.take()).await
            } else if fenced.is_none() {
                fence(&route.sink, &route.id, owner, None).await.map(drop)
            } else {
                Ok(())
            };
            match released {
                Err(error) if is_follower => receipt.warn(error.to_string()),
                released => released?,
            }
        }
        Ok(())
    }
}

impl PromotionCandidate {
    /// Fences the pipelines in `owned`, and notes their records.
    async fn fence(&mut self, owned: &mut [ClaimedPipeline], has_run: bool) -> Result<()> {
        let route = &owned[0].route;
        let to = route.pipeline.destination();
        let previewed = self.cluster.topology.clone();
        self.cluster.refresh(to).await;
        self.cluster.require_answer(to)?;

        // Another `promote` may have finished since the preview. Only its receipt saw the pipeline's records.
        if self.was_promoted(route).await? {
            self.adopt_promotion();
            return self.decide().await;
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

        let fencing = owned
            .iter()
            .map(|one| fence(&one.route.sink, &one.route.id, &one.owner, self.own_epoch));
        let records = try_join_all(fencing).await?;
        // No resync runs in a demoted side, whatever a record from its time as the replica says.
        if self.course.uses_source || self.role() != Some(SiteRole::Demoted) {
            refuse_resync(route, &records, self.course, &self.receipt)?;
        }

        check_contents(route, has_run, &mut self.receipt).await?;

        for (pipeline, record) in owned.iter_mut().zip(records) {
            pipeline.fenced = record;
        }
        Ok(())
    }
}

/// Fails if the `records` of the fenced pipelines show that a resync has begun since the preview.
fn refuse_resync(
    route: &OpenPipeline,
    records: &[Option<PipelineRecord>],
    course: PromotionCourse,
    receipt: &PromotionReceipt,
) -> Result<()> {
    let name = &receipt.pipeline;
    for record in records.iter().flatten() {
        let is_forced =
            !receipt.replica_errors.is_empty() && progress_probe::resyncs_after_restart(record);
        // The preview has objected to an unfinished failback.
        let is_forced =
            is_forced || (!course.uses_source && progress_probe::is_rejoining(route, record));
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
