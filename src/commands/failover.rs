//! The promotion of all pipelines of a configuration: first a preview, then the deed.

use std::time::Duration;

use driftless_core::endpoint::PipelineSide;
use driftless_core::error::{Error, Result};
use driftless_core::model::{DataLayout, TopicPartition};
use driftless_engine::write_admission::Overrides;
use driftless_lifecycle::{AdvisedCommand, ConfiguredSite};
use futures_util::future::{join_all, try_join_all};

use crate::commands::promote::{
    self, FailoverOptions, PromotedDestinations, PromotionCandidate, PromotionReceipt, StopServers,
};
use crate::config::{Config, PipelineConfig};
use crate::objects::OpenObjectPipeline;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::sites::cluster_sites::ClusterSites;
use crate::sites::observe::{ClusterView, own_record};
use crate::sites::replication_direction::{self, ClusterDirections};

/// A promotion that is checked, and has changed nothing yet.
pub struct PreparedFailover {
    config: Config,
    replicas: Vec<PromotionCandidate>,
    /// The pipelines that copy objects, and whether their sides have answered.
    objects: Vec<(OpenObjectPipeline, Result<()>)>,
    object_previews: Vec<PromotionReceipt>,
    source_lost: bool,
}

impl PreparedFailover {
    /// Observes the clusters of the `written` file, and previews their promotion.
    pub(crate) async fn prepare(written: &Config, options: FailoverOptions) -> Result<Self> {
        let limits = written.timing.limits;
        let mut failover = Box::pin(Self::observe(written, &options, limits.answer)).await?;
        if failover
            .replicas
            .iter()
            .any(PromotionCandidate::awaits_backup)
        {
            tracing::warn!(
                "the backup is slow, and may be newer than the replica; waiting up to {} s more for it",
                limits.progress.as_secs_f64()
            );
            drop(failover);
            failover = Box::pin(Self::observe(written, &options, limits.progress)).await?;
        }

        // Only now has the backup answered.
        for replica in &mut failover.replicas {
            Box::pin(replica.confirm_choice()).await?;
            replica.warn_of_backup();
        }
        Ok(failover)
    }

    async fn observe(
        written: &Config,
        options: &FailoverOptions,
        backup_limit: Duration,
    ) -> Result<Self> {
        let clusters = ClusterSites::all(written)?;
        let observe = || {
            let views = clusters
                .iter()
                .map(|sites| Box::pin(sites.observe_within(backup_limit)));
            join_all(views)
        };
        if options.to.is_some() {
            return Box::pin(Self::preview(written, observe().await, options)).await;
        }

        // A lost region takes seconds to say nothing, so preview what is likely meanwhile.
        let likely = join_all(
            clusters
                .iter()
                .map(|sites| Box::pin(sites.observe_briefly())),
        )
        .await;
        let (failover, views) = tokio::join!(
            Box::pin(Self::preview(written, likely.clone(), options)),
            observe()
        );
        let outline = |view: &ClusterView| (view.topology.direction(), view.topology.primary());
        if !likely.iter().map(outline).eq(views.iter().map(outline)) {
            drop(failover);
            return Box::pin(Self::preview(written, views, options)).await;
        }

        let mut failover = failover?;
        for replica in &mut failover.replicas {
            replica.cluster = view_of(&views, &replica.slices[0]);
            replica
                .cluster
                .insist_on(replica.slices[0].destination())
                .await;
            replica.decide().await?;
        }
        Ok(failover)
    }

    async fn preview(
        written: &Config,
        mut views: Vec<ClusterView>,
        options: &FailoverOptions,
    ) -> Result<Self> {
        let mut directions = ClusterDirections::new();
        for view in &mut views {
            let to = match options.to {
                Some(PipelineSide::Source) => ConfiguredSite::Src,
                Some(PipelineSide::Sink) => ConfiguredSite::Dst,
                None => view.replica_site().await?,
            };
            view.insist_on(to).await;
            view.require_answer_to_promote(to)?;
            refuse_without_state(written, view, to)?;
            directions.insert(
                view.sites.name().to_owned(),
                view.topology.direction_from(to.other()),
            );
        }

        let config = replication_direction::apply(written, &directions)?;
        let source_lost = options.is_source_lost();
        // These permissions are for copies. Here they would hide a running server, or let a wrong source in.
        let config = Config {
            permissions: Overrides::default(),
            ..config.without_captures()?
        };
        if options.identity.is_some() {
            crate::backup::configured(&config)?;
        }
        refuse_conflicts(&config).await?;
        let routes = config
            .object_pipelines
            .iter()
            .map(|pipeline| OpenObjectPipeline::open(&config, pipeline));
        let routes = routes.collect::<Result<Vec<_>>>()?;
        let (replicas, answers) = tokio::join!(
            try_join_all(config.replicas().into_iter().map(|slices| Box::pin(
                PromotionCandidate::preview(&config, slices, view_of(&views, &slices[0]), options)
            ))),
            join_all(
                routes
                    .iter()
                    .map(|route| Box::pin(promote::object_promotion::probe(route)))
            ),
        );
        let objects = routes.into_iter().zip(answers).collect();
        let mut failover = Self {
            config,
            replicas: replicas?,
            objects,
            object_previews: Vec::new(),
            source_lost,
        };
        failover.object_previews = failover.promote_objects(true).await;
        Ok(failover)
    }

    /// Returns what the promotion would do to each pipeline, and what speaks against it.
    pub fn previews(&self) -> impl Iterator<Item = &PromotionReceipt> {
        self.replicas
            .iter()
            .map(|replica| &replica.receipt)
            .chain(&self.object_previews)
    }

    /// Fails if a preview has a refusal, or needs a permission that is not `confirmed`: [`Overrides::source_lost`],
    /// [`Overrides::servers_stopped`], [`Overrides::accept_held`] or [`Overrides::accept_risk`].
    ///
    /// # Errors
    /// Config, with the first reason and its remedy.
    pub fn admit(&self, confirmed: Overrides) -> Result<()> {
        self.replicas
            .iter()
            .try_for_each(|replica| replica.admit(self.permissions(confirmed)))
    }

    fn permissions(&self, confirmed: Overrides) -> Overrides {
        Overrides {
            source_lost: confirmed.source_lost || self.source_lost,
            ..confirmed
        }
    }

    /// Makes every check of [`PreparedFailover::promote`] that needs no write.
    ///
    /// # Errors
    /// The error with which the promotion would fail.
    pub async fn dry_run(&self, confirmed: Overrides) -> Result<()> {
        self.admit(confirmed)?;
        try_join_all(
            self.replicas
                .iter()
                .map(|replica| replica.rehearse(&self.config, confirmed)),
        )
        .await
        .map(drop)
    }

    /// Makes the destinations the live backends, and calls `done` with each receipt. Pauses a process of this machine
    /// that runs them. Objects come last, because auth servers can start without them.
    ///
    /// # Errors
    /// Those of [`PreparedFailover::admit`]. After any other error, prepare and promote again: every step may be repeated.
    pub async fn promote(
        self,
        confirmed: Overrides,
        done: impl FnMut(&PromotionReceipt) -> Result<()> + Send,
    ) -> Result<PromotedDestinations> {
        self.carry_out(confirmed, None, done).await
    }

    /// Like [`PreparedFailover::promote`], but compares both sides while the cluster still runs, and then calls
    /// `stop_servers`. So the cluster is down only for its last changes.
    ///
    /// # Errors
    /// Also Config if a source cannot be used, and the error of `stop_servers`.
    pub async fn promote_planned(
        self,
        confirmed: Overrides,
        stop_servers: StopServers<'_>,
        done: impl FnMut(&PromotionReceipt) -> Result<()> + Send,
    ) -> Result<PromotedDestinations> {
        if self.permissions(confirmed).source_lost {
            return Err(Error::config(
                "cannot plan a failover without the source; stop its auth servers, and promote",
            ));
        }
        self.carry_out(
            Overrides {
                servers_stopped: true,
                ..confirmed
            },
            Some(stop_servers),
            done,
        )
        .await
    }

    async fn carry_out(
        mut self,
        confirmed: Overrides,
        stop_servers: Option<StopServers<'_>>,
        mut done: impl FnMut(&PromotionReceipt) -> Result<()> + Send,
    ) -> Result<PromotedDestinations> {
        self.admit(confirmed)?;
        let confirmed = self.permissions(confirmed);
        let _lock = Box::pin(promote::promote(
            &self.config,
            &mut self.replicas,
            confirmed,
            stop_servers,
            &mut done,
        ))
        .await?;

        let (receipts, ()) = tokio::join!(self.promote_objects(false), self.announce());
        receipts.iter().try_for_each(done)?;
        Ok(PromotedDestinations {
            config: self.config,
            replicas: self.replicas,
        })
    }

    async fn announce(&self) {
        for PromotionCandidate {
            cluster, slices, ..
        } in &self.replicas
        {
            if slices[0].leader.is_none() {
                Box::pin(crate::backup::begin_timeline(&self.config, cluster)).await;
            }
        }
    }

    async fn promote_objects(&self, dry_run: bool) -> Vec<PromotionReceipt> {
        join_all(self.objects.iter().map(|(route, answer)| {
            Box::pin(promote::object_promotion::promote(
                route,
                answer,
                !self.source_lost,
                dry_run,
            ))
        }))
        .await
    }
}

fn view_of(views: &[ClusterView], pipeline: &PipelineConfig) -> ClusterView {
    let own = views
        .iter()
        .find(|view| view.sites.name() == pipeline.cluster_name());
    own.expect("the cluster of each pipeline was observed")
        .clone()
}

/// Fails if only audit events or recordings are chosen, and their cluster still runs elsewhere.
fn refuse_without_state(written: &Config, view: &ClusterView, to: ConfiguredSite) -> Result<()> {
    let state = view.sites.name();
    if view.topology.is_promoted(to)
        || written
            .pipelines
            .iter()
            .any(|one| TopicPartition::pipeline(&one.name) == state)
    {
        return Ok(());
    }

    let error = Error::config(format!(
        "cannot promote {} alone: it follows {state}",
        written.names().join(", ")
    ));
    Err(error.with_remedy(
        "Fail over the cluster",
        view.command(AdvisedCommand::Promote),
    ))
}

/// Fails if promoting the chosen pipelines would give one cluster two live stores. Also fails if a chosen pipeline
/// shares its destination with a pipeline that was not chosen.
async fn refuse_conflicts(config: &Config) -> Result<()> {
    for one in config
        .pipelines
        .iter()
        .filter(|one| one.dst.layout() == DataLayout::Cluster)
    {
        let is_twin = |other: &&PipelineConfig| {
            TopicPartition::pipeline(&other.name) != TopicPartition::pipeline(&one.name)
                && !other.is_audit()
                && (one.shares.contains(&other.name)
                    || [&other.src, &other.dst]
                        .iter()
                        .any(|side| one.src.same_store(&***side).is_some()))
        };
        if let Some(twin) = config.pipelines.iter().find(is_twin) {
            return Err(Error::config(format!(
                "cannot promote {}: {} is another replica of the same cluster, and only one replica may become the \
                 live backend; choose one with `-p`",
                one.name, twin.name
            )));
        }
    }
    let place = |route: &OpenPipeline| (route.sink.place.clone(), route.sink.part.clone());
    for other in &config.unselected {
        // Audit events follow their cluster, chosen or not.
        if other.dst.is_topic() || other.leader.is_some() {
            continue;
        }

        let there = OpenPipeline::open(config, other)?;
        for one in &config.pipelines {
            let refused = |why: &str| {
                Err(Error::config(format!(
                    "cannot promote {}: {} {why}",
                    one.name, other.name
                )))
            };
            if place(&OpenPipeline::open(config, one)?) == place(&there) {
                return refused("copies into the same backend; promote both, each with `-p`");
            }
            // If the other destination does not answer, assume that it was not promoted.
            let is_live = one.shares.contains(&other.name)
                && matches!(own_record(&there.sink).await, Ok(Some(record)) if record.is_primary());
            if is_live && there.is_cluster() {
                return refused("is another replica of the same cluster, and was promoted already");
            }
        }
    }
    Ok(())
}
