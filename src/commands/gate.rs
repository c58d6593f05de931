//! `gate`: says whether auth servers may start on the `dst` of a file, whichever way its pipelines point.

use driftless_core::error::{Error, Result};
use driftless_lifecycle::{LifecycleCommand, Refusal, SiteName, TopologyCertainty};
use futures_util::future::try_join_all;

use crate::config::Config;
use crate::recovery::observe::CommandFacts;
use crate::recovery::sites::ClusterSites;

/// Whether auth servers may start.
#[derive(Debug)]
pub enum GateDecision {
    /// They may.
    Open {
        /// Whether the other site has answered. If not, it may have been promoted since.
        is_confirmed: bool,
    },
    /// They must not.
    Closed {
        /// The pipeline that copies the cluster's state.
        pipeline: String,
        /// Why not, with the commands that help.
        reason: Error,
    },
}

/// Asks every cluster of the `written` file. Audit events and recordings have no say.
///
/// # Errors
/// If `dst` does not answer. Config, if it is the primary and has lost the cluster.
pub(crate) async fn gate(written: &Config) -> Result<GateDecision> {
    let clusters = ClusterSites::all(&written.without_captures()?)?;
    let mut are_confirmed = true;
    for gate in try_join_all(clusters.iter().map(|sites| Box::pin(of_cluster(sites)))).await? {
        match gate {
            GateDecision::Open { is_confirmed } => are_confirmed &= is_confirmed,
            closed @ GateDecision::Closed { .. } => return Ok(closed),
        }
    }
    Ok(GateDecision::Open {
        is_confirmed: are_confirmed,
    })
}

async fn of_cluster(sites: &ClusterSites) -> Result<GateDecision> {
    let mut view = sites.observe().await;
    view.insist_on(SiteName::Dst).await;
    view.try_to_remember();

    match view
        .verdict(
            LifecycleCommand::Gate(SiteName::Dst),
            CommandFacts::default(),
        )
        .await?
    {
        Ok(_) => {
            view.warn_if_unconfirmed(SiteName::Dst);
            Ok(GateDecision::Open {
                is_confirmed: view.topology.certainty() == TopologyCertainty::Known,
            })
        }
        Err(refusal @ (Refusal::Unreachable(_) | Refusal::PrimaryLost(_))) => {
            Err(view.error(&refusal))
        }
        Err(refusal) => Ok(GateDecision::Closed {
            pipeline: sites.name().to_owned(),
            reason: view.error(&refusal),
        }),
    }
}

/// Returns when the gate may have opened. A standby waits for months, so this asks only `dst`, and
/// leaves the other site and the backup to a call of [`gate`] every minute or so.
pub(crate) async fn wait_for_news(written: &Config) -> Result<()> {
    const POLLS: u32 = 60;

    let clusters = ClusterSites::all(&written.without_captures()?)?;
    for _ in 0..POLLS {
        tokio::time::sleep(written.timing.periods.gate).await;
        for sites in &clusters {
            if sites
                .observe_only(&[SiteName::Dst])
                .await
                .topology
                .is_promoted(SiteName::Dst)
            {
                return Ok(());
            }
        }
    }
    Ok(())
}
