//! The promotion of all pipelines of a configuration: first a preview, then the deed.

use driftless_core::endpoint::Side;
use driftless_core::error::{Error, Result};
use driftless_core::model::{Layout, Slice};
use driftless_engine::admit::Permissions;
use futures_util::future::{join_all, try_join_all};
use jiff::Timestamp;

use crate::config::{Config, Keyring, Pipeline};
use crate::ops::objects::{ObjectRoute, once};
use crate::ops::promote::{self, Receipt, Replica, StopServers};
use crate::ops::route::Route;
use crate::ops::standby::Promoted;

/// Which state a promotion makes the live one. By default, the newest one, in the side that is the replica.
#[derive(Clone, Debug, Default)]
pub struct FailoverOptions {
    /// The side of the configuration as it is written, whichever way the pipelines run now.
    pub to: Option<Side>,
    /// Use no source, whatever it answers.
    pub source_lost: bool,
    /// Set a cluster's state back to this time, from the journal. Implies `source_lost`.
    pub at: Option<Timestamp>,
    /// Take the state of `at` from the backup, which these keys decrypt, and not from the journal.
    pub identity: Option<Keyring>,
    /// The auth servers still run, and [`Failover::promote_planned`] will have them stopped.
    pub planned: bool,
}

/// A promotion that is checked, and has changed nothing yet.
pub struct Failover {
    config: Config,
    replicas: Vec<Replica>,
    /// The pipelines that copy objects, and whether their sides have answered.
    objects: Vec<(ObjectRoute, Result<()>)>,
    object_previews: Vec<Receipt>,
    source_lost: bool,
}

impl Failover {
    pub(crate) async fn prepare(config: &Config, options: FailoverOptions) -> Result<Self> {
        let source_lost = options.source_lost || options.at.is_some();
        // These permissions are for copies. Here they would hide a running server, or let a wrong source in.
        let config = Config {
            permissions: Permissions::default(),
            ..config.without_captures()?
        };
        if options.identity.is_some() {
            crate::ops::backup::configured(&config)?;
        }
        refuse_conflicts(&config).await?;
        let routes = config
            .object_pipelines
            .iter()
            .map(|pipeline| ObjectRoute::open(&config, pipeline));
        let routes = routes.collect::<Result<Vec<_>>>()?;
        let (replicas, answers) =
            tokio::join!(
                try_join_all(config.replicas().into_iter().map(|slices| Box::pin(
                    Replica::preview(
                        &config,
                        slices,
                        source_lost,
                        options.at,
                        options.identity.as_ref(),
                        options.planned
                    )
                ))),
                join_all(routes.iter().map(|route| Box::pin(once::probe(route)))),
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
    pub fn previews(&self) -> impl Iterator<Item = &Receipt> {
        self.replicas
            .iter()
            .map(|replica| &replica.receipt)
            .chain(&self.object_previews)
    }

    /// Fails if a preview has a refusal, or needs a permission that is not `confirmed`: [`Permissions::source_lost`],
    /// [`Permissions::servers_stopped`], [`Permissions::accept_held`] or [`Permissions::force`].
    ///
    /// # Errors
    /// Config, with the first reason and its remedy.
    pub fn admit(&self, confirmed: Permissions) -> Result<()> {
        self.replicas
            .iter()
            .try_for_each(|replica| replica.admit(self.permissions(confirmed)))
    }

    fn permissions(&self, confirmed: Permissions) -> Permissions {
        Permissions {
            source_lost: confirmed.source_lost || self.source_lost,
            ..confirmed
        }
    }

    /// Makes every check of [`Failover::promote`] that needs no write.
    ///
    /// # Errors
    /// The error with which the promotion would fail.
    pub async fn dry_run(&self, confirmed: Permissions) -> Result<()> {
        self.admit(confirmed)?;
        try_join_all(
            self.replicas
                .iter()
                .map(|replica| replica.rehearse(&self.config, confirmed)),
        )
        .await
        .map(drop)
    }

    /// Makes the destinations the live backends, and calls `done` with each receipt. Stops a process of this machine
    /// that runs them. Objects come last, because auth servers can start without them.
    ///
    /// # Errors
    /// Those of [`Failover::admit`]. After any other error, prepare and promote again: every step may be repeated.
    pub async fn promote(
        self,
        confirmed: Permissions,
        done: impl FnMut(&Receipt) -> Result<()> + Send,
    ) -> Result<Promoted> {
        self.carry_out(confirmed, None, done).await
    }

    /// Like [`Failover::promote`], but compares both sides while the cluster still runs, and then calls `stop_servers`.
    /// So the cluster is down only for its last changes.
    ///
    /// # Errors
    /// Also Config if a source cannot be used, and the error of `stop_servers`.
    pub async fn promote_planned(
        self,
        confirmed: Permissions,
        stop_servers: StopServers<'_>,
        done: impl FnMut(&Receipt) -> Result<()> + Send,
    ) -> Result<Promoted> {
        if self.permissions(confirmed).source_lost {
            return Err(Error::config(
                "cannot plan a failover without the source; stop its auth servers, and promote",
            ));
        }
        self.carry_out(
            Permissions {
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
        confirmed: Permissions,
        stop_servers: Option<StopServers<'_>>,
        mut done: impl FnMut(&Receipt) -> Result<()> + Send,
    ) -> Result<Promoted> {
        self.admit(confirmed)?;
        let confirmed = self.permissions(confirmed);
        Box::pin(promote::promote(
            &self.config,
            &mut self.replicas,
            confirmed,
            stop_servers,
            &mut done,
        ))
        .await?;
        self.promote_objects(false)
            .await
            .iter()
            .try_for_each(done)?;
        Ok(Promoted {
            config: self.config,
            replicas: self.replicas,
        })
    }

    async fn promote_objects(&self, dry_run: bool) -> Vec<Receipt> {
        join_all(self.objects.iter().map(|(route, answer)| {
            Box::pin(once::promote(route, answer, !self.source_lost, dry_run))
        }))
        .await
    }
}

/// Fails if promoting the chosen pipelines would give one cluster two live stores. Also fails if a chosen pipeline
/// shares its destination with a pipeline that was not chosen.
async fn refuse_conflicts(config: &Config) -> Result<()> {
    for one in config
        .pipelines
        .iter()
        .filter(|one| one.dst.layout() == Layout::Cluster)
    {
        let is_twin = |other: &&Pipeline| {
            Slice::pipeline(&other.name) != Slice::pipeline(&one.name)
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
    let place = |route: &Route| (route.sink.place.clone(), route.sink.part.clone());
    for other in &config.unselected {
        if other.dst.is_topic() {
            continue;
        }

        let there = Route::open(config, other)?;
        for one in &config.pipelines {
            let refused = |why: &str| {
                Err(Error::config(format!(
                    "cannot promote {}: {} {why}",
                    one.name, other.name
                )))
            };
            if place(&Route::open(config, one)?) == place(&there) {
                return refused("copies into the same backend; promote both, each with `-p`");
            }
            // If the other destination does not answer, assume that it was not promoted.
            let is_live = one.shares.contains(&other.name)
                && matches!(promote::promotion::read(&there).await, Ok(Some(_)));
            if is_live && there.is_cluster() {
                return refused("is another replica of the same cluster, and was promoted already");
            }
        }
    }
    Ok(())
}
