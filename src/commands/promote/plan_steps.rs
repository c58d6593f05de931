//! The actions of a promotion that change a replica's items. Those that change its records are in `mark_primary`.

use driftless_core::error::Result;
use driftless_engine::write_admission::Overrides;
use driftless_lifecycle::TransitionAction;

use super::PromotionCandidate;
use super::catch_up::{StopServers, catch_up};
use crate::commands::resume;
use crate::config::Config;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::recovery::execute::{PlanSteps, PromotionStage, execute};

/// Does what the operator has chosen: rewinds the replica, or accepts its held changes.
pub(super) async fn prepare(config: &Config, replica: &mut PromotionCandidate) -> Result<()> {
    let actions = PromotionStage::Prepare.select(&replica.actions);
    execute(&actions, &mut PreparationSteps { config, replica }).await?;

    // A replica that is not rewound still gets the locks among its held changes.
    if !replica.held_locks.is_empty() {
        Box::pin(replica.write_held_locks(config)).await?;
    }
    Ok(())
}

struct PreparationSteps<'a> {
    config: &'a Config,
    replica: &'a mut PromotionCandidate,
}

impl PlanSteps for PreparationSteps<'_> {
    async fn accept_hold(&mut self) -> Result<()> {
        let course = self.replica.course;
        // None of the changes is left to be had.
        if course.leaves_held_out() {
            return Ok(());
        }
        for pipeline in &self.replica.slices {
            let route = OpenPipeline::open(self.config, pipeline)?;
            resume::accept_all(self.config, &route, course.uses_source).await?;
        }
        Ok(())
    }

    async fn rewind(&mut self) -> Result<()> {
        // No history has that state, and the operator has accepted the replica as the brake has kept it.
        let Some(earlier) = self.replica.earlier.take() else {
            return Ok(());
        };
        let pipeline = &self.replica.slices[0];
        self.replica.receipt.replaced = earlier.save_replaced(self.config, pipeline).await?;
        Box::pin(earlier.write(self.config, pipeline)).await
    }
}

/// Gives the last changes to all `replicas` whose plan says so. They may share a journal, so that is one step. Returns
/// whether any pipeline has run since the preview.
pub(super) async fn catch_up_all(
    config: &Config,
    replicas: &mut [&mut PromotionCandidate],
    confirmed: Overrides,
    stop_servers: Option<StopServers<'_>>,
) -> Result<bool> {
    let mut planned = replicas
        .iter()
        .flat_map(|replica| PromotionStage::CatchUp.select(&replica.actions));
    let action: Option<TransitionAction> = planned.next();

    let mut steps = CatchUpSteps {
        config,
        replicas,
        confirmed,
        stop_servers,
        has_run: false,
    };
    execute(action.as_slice(), &mut steps).await?;
    Ok(steps.has_run)
}

struct CatchUpSteps<'a, 'r, 's> {
    config: &'a Config,
    replicas: &'a mut [&'r mut PromotionCandidate],
    confirmed: Overrides,
    stop_servers: Option<StopServers<'s>>,
    has_run: bool,
}

impl PlanSteps for CatchUpSteps<'_, '_, '_> {
    async fn catch_up(&mut self) -> Result<()> {
        self.has_run = Box::pin(catch_up(
            self.config,
            self.replicas,
            self.confirmed,
            self.stop_servers,
        ))
        .await?;
        Ok(())
    }
}
