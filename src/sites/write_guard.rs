//! Puts each step of a running pipeline to the life cycle: its claim, its first write, and the
//! opening of its source's stream.

use std::sync::Arc;

use driftless_core::batch_pool::BatchPool;
use driftless_core::endpoint::OpenedSink;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::failpoint;
use driftless_core::live_cluster_guard::{CheckpointEdit, LiveClusterGuard};
use driftless_core::model::{ChangeBatch, Checkpoint, PipelineId, PipelineRecord, UnixMicros};
use driftless_core::source::{BoxedFuture, ChangeStream, PollingCaptureProfile, Source};
use driftless_engine::pipeline::DestinationDemoter;
use driftless_lifecycle::{
    ConfiguredSite, LifecycleCommand, ReplicationDirection, SiteRecordReading, TransitionAction,
    TransitionOverrides,
};
use driftless_teleport::live_cluster_guard::RunningClusterDetector;
use driftless_teleport::test_cluster_check::TestClusterCheck;

use crate::sites::cluster_sites::ClusterSites;
use crate::sites::observe::{CommandEvidence, own_record};

/// Why a pipeline may write to its destination.
#[derive(Clone)]
pub(crate) enum DestinationWritePermit {
    /// The destination is this site, and must be the replica.
    Replica(Arc<ClusterSites>, ConfiguredSite),
    /// It gets a past state, and must be no primary.
    NoPrimary(Box<OpenedSink>),
    /// The command has had its decision, or the destination can never be a primary.
    Granted,
}

impl DestinationWritePermit {
    /// Fails if the permit no longer holds. Asks the source only if the destination raises a doubt.
    pub(crate) async fn check(&self, pipeline: &PipelineId) -> Result<()> {
        let refusal = match self {
            Self::Granted => None,
            Self::Replica(sites, to) => {
                let view = sites.observe_only(&[*to]).await;
                view.require_answer(*to)?;
                match view.decide(LifecycleCommand::Follow(*to)).await {
                    Ok(_) => None,
                    Err(_) => Box::pin(sites.observe_sites())
                        .await
                        .decide(LifecycleCommand::Follow(*to))
                        .await
                        .err(),
                }
            }
            Self::NoPrimary(destination) => {
                let record = own_record(destination)
                    .await?
                    .filter(|record| record.is_primary());
                let fork = record.as_ref().and_then(|record| record.timeline().fork());
                fork.map(|fork| {
                    Error::new(
                        ErrorKind::Live,
                        format!(
                            "it was promoted at {:.0}, so a cluster runs on it",
                            fork.began
                        ),
                    )
                })
            }
        };
        refusal.map_or(Ok(()), |error| Err(refused(error, pipeline)))
    }
}

fn refused(error: Error, pipeline: &PipelineId) -> Error {
    error.during(format!("write to the destination of {pipeline}"))
}

/// Keeps a pipeline from writing to a primary, and from writing under running auth servers.
pub(crate) struct DestinationGuard {
    pub pipeline: PipelineId,
    pub permit: DestinationWritePermit,
    /// `None` if the operator lets driftless write under them.
    pub servers: Option<RunningClusterDetector>,
    pub test_cluster: Option<TestClusterCheck>,
}

impl LiveClusterGuard for DestinationGuard {
    fn before_claim<'a>(&'a self, record: Option<&'a PipelineRecord>) -> BoxedFuture<'a, ()> {
        Box::pin(async move {
            self.permit.check(&self.pipeline).await?;
            if let (Some(test_cluster), None) = (&self.test_cluster, record) {
                Box::pin(test_cluster.run())
                    .await
                    .map_err(|error| refused(error, &self.pipeline))?;
            }
            match &self.servers {
                Some(servers) => servers.before_claim(record).await,
                None => Ok(()),
            }
        })
    }

    fn after_claim(&self) -> BoxedFuture<'_, ()> {
        Box::pin(self.permit.check(&self.pipeline))
    }

    fn check(&self) -> BoxedFuture<'_, ()> {
        Box::pin(async {
            self.permit.check(&self.pipeline).await?;
            match &self.servers {
                Some(servers) => servers.check().await,
                None => Ok(()),
            }
        })
    }

    fn note(&self, batch: &ChangeBatch) {
        self.servers.iter().for_each(|servers| servers.note(batch));
    }

    fn unwritten(&self, routed: &Checkpoint) -> Option<CheckpointEdit> {
        self.servers.as_ref()?.unwritten(routed)
    }
}

/// Asks both sites before a copy or a resync, and records that the destination is a replica.
pub(crate) struct ReplicaEnrollment {
    pub pipeline: PipelineId,
    pub sites: Arc<ClusterSites>,
    pub to: ConfiguredSite,
    pub overwrites_primary: bool,
}

impl DestinationDemoter for ReplicaEnrollment {
    fn demote(&self, resumes: bool) -> BoxedFuture<'_, ()> {
        Box::pin(async move {
            // The journal may have changes of a source that is lost. `PrimaryOnlySource` guards the rest.
            if resumes {
                return Ok(());
            }

            failpoint::reach("replica-enrolling");
            let overrides = TransitionOverrides {
                overwrite_live_cluster: self.overwrites_primary,
                ..TransitionOverrides::default()
            };
            let facts = CommandEvidence {
                overrides,
                ..CommandEvidence::default()
            };
            let mut view = self.sites.observe_only(&ConfiguredSite::BOTH).await;
            let actions = view
                .decide_with(LifecycleCommand::Copy(self.to), facts)
                .await;
            let actions = actions.map_err(|error| refused(error, &self.pipeline))?;
            view.record_all(&actions).await
        })
    }
}

/// A source whose stream opens only while it is the primary of the pipeline's timeline. It may have
/// been silent when the direction was chosen, and know better.
pub(crate) struct PrimaryOnlySource {
    pub source: Arc<dyn Source>,
    pub sites: Arc<ClusterSites>,
    pub direction: ReplicationDirection,
}

impl PrimaryOnlySource {
    async fn confirm(&self) -> Result<()> {
        let site = self.direction.source;
        let view = self.sites.observe_only(&[site]).await;
        match view.topology.reading(site) {
            SiteRecordReading::Record(_) => {}
            SiteRecordReading::Unreachable => view.require_answer(site)?,
            SiteRecordReading::Absent | SiteRecordReading::Unreadable => return Ok(()),
        }

        let is_primary =
            view.decide(LifecycleCommand::Capture).await? == [TransitionAction::Protect(site)];
        if is_primary && view.topology.timeline().id() == self.direction.timeline {
            return Ok(());
        }
        let number = view.topology.timeline().number();
        Err(Error::new(
            ErrorKind::Live,
            format!("cannot follow {site}: the cluster is on timeline {number} now; try again"),
        ))
    }
}

impl Source for PrimaryOnlySource {
    fn tail<'a>(
        &'a self,
        from: &'a Checkpoint,
        pool: &'a BatchPool,
    ) -> BoxedFuture<'a, Box<dyn ChangeStream>> {
        Box::pin(async move {
            // If both fail, the source's own error says more.
            let confirmed = async { Ok(self.confirm().await) };
            let (tail, confirmed) = tokio::try_join!(self.source.tail(from, pool), confirmed)?;
            confirmed.map(|()| tail)
        })
    }

    fn head(&self) -> BoxedFuture<'_, Checkpoint> {
        self.source.head()
    }

    fn snapshot_position(&self) -> BoxedFuture<'_, Checkpoint> {
        self.source.snapshot_position()
    }

    fn resync_position(&self) -> BoxedFuture<'_, Checkpoint> {
        self.source.resync_position()
    }

    fn kept(&self) -> BoxedFuture<'_, Option<Checkpoint>> {
        self.source.kept()
    }

    fn keep<'a>(&'a self, from: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        self.source.keep(from)
    }

    fn problem(&self) -> Option<String> {
        self.source.problem()
    }

    fn connect_ahead(&self) {
        self.source.connect_ahead();
    }

    fn unfollowed(&self) -> Vec<String> {
        self.source.unfollowed()
    }

    fn is_near_limit(&self) -> bool {
        self.source.is_near_limit()
    }

    fn repeats_until(&self, from: &Checkpoint) -> Option<UnixMicros> {
        self.source.repeats_until(from)
    }

    fn reconnections(&self) -> u64 {
        self.source.reconnections()
    }

    fn feed(&self) -> Option<PollingCaptureProfile> {
        self.source.feed()
    }
}
