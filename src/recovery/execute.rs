//! Runs the actions that the life cycle has decided on: all of them, and in their order.

use driftless_core::error::{Error, Result};
use driftless_lifecycle::{ConfiguredSite, TransitionAction};

use crate::pipeline_ownership::identify;
use crate::sites::observe::ClusterView;
use crate::sites::site_records::PromotionReceipts;

/// How a command carries out each action. By default, those that copy items are not its job.
pub(crate) trait PlanSteps {
    /// Returns the cluster whose records the plan changes.
    fn cluster(&mut self) -> Option<&mut ClusterView> {
        None
    }

    async fn accept_hold(&mut self) -> Result<()> {
        Err(unplanned("accept a hold"))
    }

    async fn rewind(&mut self) -> Result<()> {
        Err(unplanned("rewind a replica"))
    }

    async fn catch_up(&mut self) -> Result<()> {
        Err(unplanned("apply the last changes"))
    }

    async fn restore(&mut self) -> Result<()> {
        Err(unplanned("restore a site"))
    }

    async fn replicate(&mut self) -> Result<()> {
        Err(unplanned("start the pipelines"))
    }

    async fn fence(&mut self, site: ConfiguredSite) -> Result<()> {
        let cluster = require(self.cluster())?;
        cluster
            .fence_site(site, &identify(&cluster.sites.state_dir)?)
            .await
    }

    async fn release(&mut self, site: ConfiguredSite) -> Result<()> {
        let cluster = require(self.cluster())?;
        cluster
            .release_site(site, &identify(&cluster.sites.state_dir)?)
            .await
    }

    /// Writes the record of a [`TransitionAction::Record`] or a [`TransitionAction::Inform`].
    async fn record(&mut self, action: &TransitionAction) -> Result<()> {
        let cluster = require(self.cluster())?;
        if let Some(warning) = cluster.record(action, &PromotionReceipts::new()).await? {
            tracing::warn!("{warning}");
        }
        Ok(())
    }
}

/// The stages of a promotion. Several replicas are promoted together, so each finishes a stage before any begins the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PromotionStage {
    Prepare,
    CatchUp,
    Fence,
    Commit,
    Finish,
}

impl PromotionStage {
    fn of(action: &TransitionAction) -> Self {
        match action {
            TransitionAction::AcceptHold(_)
            | TransitionAction::Rewind(..)
            | TransitionAction::Restore(_) => Self::Prepare,
            TransitionAction::CatchUp(_) => Self::CatchUp,
            TransitionAction::Fence(_) => Self::Fence,
            TransitionAction::Record(..) | TransitionAction::Inform(..) => Self::Commit,
            TransitionAction::Release(_)
            | TransitionAction::ReplicateTo(_)
            | TransitionAction::Protect(_)
            | TransitionAction::OpenGate(_) => Self::Finish,
        }
    }

    /// Returns the actions of a promotion's `plan` that belong to this stage.
    pub(crate) fn select(self, plan: &[TransitionAction]) -> Vec<TransitionAction> {
        assert!(
            plan.is_sorted_by_key(Self::of),
            "stages would change the order of {plan:?}"
        );
        plan.iter()
            .filter(|action| Self::of(action) == self)
            .cloned()
            .collect()
    }
}

/// Runs `actions`. After an error or a crash, the same command decides again, and finishes the work.
pub(crate) async fn execute(
    actions: &[TransitionAction],
    steps: &mut impl PlanSteps,
) -> Result<()> {
    for action in actions {
        match action {
            TransitionAction::Record(..) | TransitionAction::Inform(..) => {
                steps.record(action).await?
            }
            TransitionAction::Fence(site) => steps.fence(*site).await?,
            TransitionAction::Release(site) => steps.release(*site).await?,
            TransitionAction::AcceptHold(_) => steps.accept_hold().await?,
            TransitionAction::Rewind(..) => steps.rewind().await?,
            TransitionAction::CatchUp(_) => steps.catch_up().await?,
            TransitionAction::Restore(_) => steps.restore().await?,
            TransitionAction::ReplicateTo(_) => steps.replicate().await?,
            TransitionAction::Protect(_) | TransitionAction::OpenGate(_) => {
                return Err(unplanned("do the work of `run` or `gate`"));
            }
        }
    }
    Ok(())
}

fn require(cluster: Option<&mut ClusterView>) -> Result<&mut ClusterView> {
    cluster.ok_or_else(|| unplanned("change the records of a cluster without a replica"))
}

fn unplanned(step: &str) -> Error {
    Error::bug(format!("the life cycle has asked this command to {step}"))
}

/// The steps of a plan that changes only records.
impl PlanSteps for ClusterView {
    fn cluster(&mut self) -> Option<&mut ClusterView> {
        Some(self)
    }
}
