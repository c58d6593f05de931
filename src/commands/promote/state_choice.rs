//! Puts a promotion to the choice of the recovery point, and prepares the state that is chosen.

use std::sync::Arc;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::live_cluster_guard::LiveClusterGuard as _;
use driftless_core::model::{BrakeHold, DetectedDamage, PipelineRecord, commit_time};
use driftless_engine::session_plan;
use driftless_lifecycle::AdvisedCommand;
use driftless_lifecycle::recovery_point::{
    Chosen, RecoveryCopy, RecoveryObstacle, RecoveryOverrides, RecoveryRefusal, RecoveryRisk,
    RecoveryTarget, Wanted,
};
use jiff::Timestamp;

use super::held_changes::{ReplicaHold, RewindObstacle};
use super::rewind::PreparedRewindState;
use super::{FailoverOptions, PromotionCandidate, complete_until};
use crate::config::{BackupConfig, Config, PipelineConfig};
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::progress_probe;
use crate::recovery::gather::replica_holds::{date_hold, find_removals, read_hold};
use crate::recovery::gather::{JournalSelection, RecoveryGatherer};

/// Returns the gatherer for a promotion of the replica of `pipeline`.
pub(super) fn open_gatherer(
    config: &Config,
    pipeline: &PipelineConfig,
    options: &FailoverOptions,
) -> RecoveryGatherer {
    let both = pipeline.backup.clone().zip(options.identity.clone());
    let unlocked = both.map(|(backup, keys)| BackupConfig { keys, ..backup });
    RecoveryGatherer::new(
        config,
        JournalSelection::Own(pipeline.to_any()),
        None,
        unlocked,
    )
}

impl PromotionCandidate {
    /// Reads the replica's hold. If there is one, or if the operator has named a time, chooses the state. Returns the
    /// held pipeline with its hold.
    pub(super) async fn choose_state(
        &mut self,
        config: &Config,
    ) -> Result<Option<(OpenPipeline, ReplicaHold)>> {
        self.gatherer = open_gatherer(config, &self.slices[0], &self.options);
        self.chosen = None;
        let held = read_hold(config, &self.slices).await?;
        self.hold = held.as_ref().map(|(_, hold)| hold.clone());
        // An interrupted rewind has had its consent.
        self.options.source_lost |= self.is_half_rewound();
        self.decide().await?;

        let (route, recorded) = match held {
            Some((route, hold)) => (route, Some(hold)),
            None if self.named_time().is_some() => {
                (OpenPipeline::open(config, &self.slices[0])?, None)
            }
            None => return Ok(None),
        };
        if let Some(at) = self.named_time().filter(|_| !self.can_rewind()) {
            return Err(Error::config(
                "that works only for a cluster's state, without a topic; use `restore --at` with an empty destination",
            )
            .during(self.describe_rewind(at)));
        }

        let record = progress_probe::inspect(&route).await?;
        if let Some(hold) = recorded.clone() {
            let frontier = record
                .as_ref()
                .map(PipelineRecord::frontier)
                .unwrap_or_default();
            self.hold = Some(date_hold(config, &route, frontier, hold).await?);
        }
        let (applied, _) = complete_until(&[(&route, record.as_ref())]).await?;
        self.applied = applied.and_then(commit_time);
        self.learn_replica(record.as_ref());

        let chosen = self.choose().await?;
        self.hold = chosen.left_out.clone().or(self.hold.take());
        if let Some(RecoveryRisk::NewerCopy(_, until)) = chosen.at_risk {
            tracing::warn!(
                "this machine's journal has good changes that the replica lacks; to promote with them, add `--at {until}`"
            );
        }
        self.chosen = Some(chosen);
        self.decide().await?;

        let is_from_stream = recorded.is_some_and(|hold| hold.before.is_some());
        Ok(self.hold.clone().map(|hold| {
            (
                route,
                ReplicaHold {
                    hold,
                    is_from_stream,
                },
            )
        }))
    }

    /// Tells the gatherer what the replica has. `record` is that of its pipeline.
    pub(super) fn learn_replica(&mut self, record: Option<&PipelineRecord>) {
        // The history of the current timeline says nothing about a side that has not followed it.
        let is_following = self
            .cluster
            .topology
            .is_replica(self.slices[0].destination());
        let consent = record.and_then(|record| session_plan::last_consent(&record.frontier()));
        self.gatherer.learn_replica(
            self.hold.clone(),
            self.applied.filter(|_| is_following),
            consent,
        );
    }

    /// Fails if what is known by now speaks against the state that the replica has, or is going to get.
    pub(crate) async fn confirm_choice(&mut self) -> Result<()> {
        if self.course.is_done || self.is_follower() {
            return Ok(());
        }
        self.choose().await?;
        if let Some(error) = self.gatherer.take_unreadable() {
            tracing::warn!(%error, "cannot read the journal or the backup; the replica is judged without it");
        }
        Ok(())
    }

    async fn choose(&mut self) -> Result<Chosen> {
        let wanted = self.named_time().map_or(Wanted::LastGood, Wanted::At);
        let target = RecoveryTarget::Promotion {
            can_rewind: self.can_rewind(),
        };
        let overrides = RecoveryOverrides {
            accept_damage: self.options.accept_held,
            ..RecoveryOverrides::default()
        };

        self.gatherer.learn_backup(&self.cluster);
        let choosing = Box::pin(self.gatherer.choose_or_refuse(wanted, target, overrides));
        choosing.await.map_err(|refusal| self.explain(&refusal))
    }

    fn explain(&mut self, refusal: &RecoveryRefusal) -> Error {
        let error = self.gatherer.error_of(refusal);
        let RecoveryObstacle::Lacks(_, moment) = refusal.obstacle else {
            return error.during(format!("promote {}", self.slices[0].name));
        };

        let error = error.during(self.describe_rewind(moment.time().unwrap_or_default()));
        match &self.hold {
            Some(_) if self.is_half_rewound() => error
                .about("the replica is set back in part")
                .with_remedy("Or copy the source again", "driftless resume"),
            Some(hold) if hold.accepted.is_none() => error.with_remedy(
                "For the state before the damage",
                self.cluster
                    .command(AdvisedCommand::PromoteBeforeDamage(None)),
            ),
            _ => error,
        }
    }

    fn describe_rewind(&self, at: Timestamp) -> String {
        format!("rewind {} to {at}", self.receipt.pipeline)
    }

    fn is_half_rewound(&self) -> bool {
        self.hold
            .as_ref()
            .is_some_and(|hold| hold.damage == DetectedDamage::Rewind)
    }

    /// Restores the chosen state of the time `at` into a scratch backend. Returns the obstacle if the replica must do
    /// as the brake has kept it.
    pub(super) async fn prepare_rewind(
        &mut self,
        config: &Config,
        at: Timestamp,
    ) -> Result<Result<PreparedRewindState, RewindObstacle>> {
        let route = OpenPipeline::open(config, &self.slices[0])?;
        let (running, prepared) = tokio::join!(
            Box::pin(find_running_cluster(&route)),
            Box::pin(self.restore_chosen_state(config, &route, at))
        );

        let Some(refusal) = running? else {
            return prepared;
        };
        let refusal = refusal.during(self.describe_rewind(at));
        match &self.hold {
            Some(_) if self.is_half_rewound() => {
                Err(refusal.with("the replica is set back in part, so that server must stop"))
            }
            Some(_) if self.options.at.is_none() => Ok(Err(RewindObstacle::ClusterRuns)),
            _ => Err(refusal),
        }
    }

    /// If a history turns out to be damaged, chooses again without it.
    async fn restore_chosen_state(
        &mut self,
        config: &Config,
        route: &OpenPipeline,
        at: Timestamp,
    ) -> Result<Result<PreparedRewindState, RewindObstacle>> {
        loop {
            let chosen = match self.chosen.take() {
                Some(chosen) => chosen,
                None => self.choose().await?,
            };
            if let Some(RecoveryRisk::NotRewound(advice)) = chosen.at_risk {
                let mut histories = [RecoveryCopy::Backup, RecoveryCopy::Journal].into_iter();
                if let Some(error) =
                    histories.find_map(|copy| self.gatherer.take_failure(copy, chosen.moment))
                {
                    tracing::warn!(%error, "using the replica as the brake has kept it");
                }
                return Ok(Err(RewindObstacle::NoHistory(advice)));
            }

            let restoring = PreparedRewindState::restore(
                config,
                route,
                &mut self.gatherer,
                &chosen,
                self.options.choices,
            );
            match Box::pin(restoring).await {
                Ok(earlier) if chosen.at_risk == Some(RecoveryRisk::Unjudged) => {
                    Box::pin(self.refuse_removals(config, &earlier)).await?;
                    return Ok(Ok(earlier));
                }
                Ok(earlier) => return Ok(Ok(earlier)),
                Err(error) if error.kind().is_transient() => {
                    return Err(error.during(self.describe_rewind(at)));
                }
                Err(error) => self.gatherer.learn_failure(&chosen, error),
            }
        }
    }

    /// Fails if the `earlier` state lacks so much of the replica that the brake would hold it.
    async fn refuse_removals(
        &mut self,
        config: &Config,
        earlier: &PreparedRewindState,
    ) -> Result<()> {
        let scratch = Arc::clone(&earlier.scratch.pipeline.dst);
        let route = OpenPipeline::reading(config, &self.slices[0], scratch).await?;
        match BrakeHold::naming(find_removals(config, &route).await?, earlier.at) {
            Some(hold) => Err(self.explain(&RecoveryRefusal::after_damage(earlier.at, hold))),
            None => Ok(()),
        }
    }
}

/// Returns the refusal to write into the replica of `route`, if an auth server is known to run there.
async fn find_running_cluster(route: &OpenPipeline) -> Result<Option<Error>> {
    let Some(guard) = route.heartbeats() else {
        return Ok(None);
    };
    let record = progress_probe::inspect(route).await?;
    // A write meets any other error again.
    let refusal = guard.before_claim(record.as_ref()).await.err();
    Ok(refusal.filter(|error| error.kind() == ErrorKind::Live))
}
