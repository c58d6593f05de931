//! `gate`: says whether auth servers may start on the `dst` of a file, whichever way its pipelines point.

use driftless_core::error::{Error, Result};
use driftless_lifecycle::{ConfiguredSite, LifecycleCommand, Refusal, TopologyCertainty};
use futures_util::future::try_join_all;

use crate::config::Config;
use crate::sites::cluster_sites::ClusterSites;
use crate::sites::observe::CommandEvidence;

/// Whether auth servers may start.
#[derive(Debug)]
pub enum StartupGateDecision {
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
pub(crate) async fn gate(written: &Config) -> Result<StartupGateDecision> {
    let clusters = ClusterSites::all(&written.without_captures()?)?;
    let mut are_confirmed = true;
    for gate in try_join_all(clusters.iter().map(|sites| Box::pin(of_cluster(sites)))).await? {
        match gate {
            StartupGateDecision::Open { is_confirmed } => are_confirmed &= is_confirmed,
            closed @ StartupGateDecision::Closed { .. } => return Ok(closed),
        }
    }
    Ok(StartupGateDecision::Open {
        is_confirmed: are_confirmed,
    })
}

async fn of_cluster(sites: &ClusterSites) -> Result<StartupGateDecision> {
    let mut view = sites.observe().await;
    view.insist_on(ConfiguredSite::Dst).await;
    view.try_to_remember();

    match view
        .verdict(
            LifecycleCommand::Gate(ConfiguredSite::Dst),
            CommandEvidence::default(),
        )
        .await?
    {
        Ok(_) => {
            view.warn_if_unconfirmed(ConfiguredSite::Dst);
            Ok(StartupGateDecision::Open {
                is_confirmed: view.topology.certainty() == TopologyCertainty::Known,
            })
        }
        Err(refusal @ (Refusal::Unreachable(_) | Refusal::PrimaryLost(_))) => {
            Err(view.error(&refusal))
        }
        Err(refusal) => Ok(StartupGateDecision::Closed {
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
                .observe_only(&[ConfiguredSite::Dst])
                .await
                .topology
                .is_promoted(ConfiguredSite::Dst)
            {
                return Ok(());
            }
        }
    }
    Ok(())
}
