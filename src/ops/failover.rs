//! The promotion of all pipelines of a configuration: first a preview, then the deed.

use driftless_core::error::{Error, Result};
use driftless_engine::admit::Permissions;
use futures_util::future::{join_all, try_join_all};

use crate::config::Config;
use crate::ops::objects::{ObjectRoute, once};
use crate::ops::promote::{self, Receipt};
use crate::ops::route::Route;

/// A promotion that is checked, and has changed nothing yet. Drop it for a dry run.
pub struct Failover {
    /// Has only the pipelines that copy rows.
    config: Config,
    /// The receipts of `config`, and then those of `objects`.
    previews: Vec<Receipt>,
    /// The pipelines that copy objects, and whether their sides have answered.
    objects: Vec<(ObjectRoute, Result<()>)>,
}

impl Failover {
    pub(crate) async fn prepare(config: &Config) -> Result<Self> {
        config.refuse_topics()?;
        // These permissions are for copies. Here they would hide a running server, or let a wrong source in.
        let config = &Config { permissions: Permissions::default(), ..config.clone() };
        refuse_conflicts(config).await?;
        let routes = config.object_pipelines.iter().map(|pipeline| ObjectRoute::open(config, pipeline));
        let routes = routes.collect::<Result<Vec<_>>>()?;
        tracing::info!("asking both sides; a silent source takes {} s", config.timing.limits.answer.as_secs_f64());
        let (previews, answers) = tokio::join!(
            try_join_all(config.pipelines.iter().map(|pipeline| Box::pin(promote::preview(config, pipeline)))),
            join_all(routes.iter().map(|route| Box::pin(once::probe(route)))),
        );
        let (mut previews, objects): (_, Vec<_>) = (previews?, routes.into_iter().zip(answers).collect());
        previews.extend(promote_objects(&objects, true).await);
        Ok(Self { config: Config { object_pipelines: Vec::new(), ..config.clone() }, previews, objects })
    }

    /// Returns what the promotion would do to each pipeline, and what speaks against it.
    pub fn previews(&self) -> &[Receipt] {
        &self.previews
    }

    /// Makes the destinations the live stores, and calls `done` with each receipt. Stops a process of this machine that
    /// runs them. Objects come last, because auth servers can start without them.
    ///
    /// # Errors
    /// Config, if a preview has a refusal, or needs [`Permissions::source_lost`] or [`Permissions::servers_stopped`] in
    /// `confirmed`. After any other error, prepare and promote again: every step may be repeated.
    pub async fn promote(
        mut self,
        confirmed: Permissions,
        mut done: impl FnMut(&Receipt) -> Result<()> + Send,
    ) -> Result<()> {
        self.previews.truncate(self.config.pipelines.len());
        Box::pin(promote::promote(self.config, self.previews, confirmed, &mut done)).await?;
        promote_objects(&self.objects, false).await.iter().try_for_each(done)
    }
}

async fn promote_objects(objects: &[(ObjectRoute, Result<()>)], dry_run: bool) -> Vec<Receipt> {
    join_all(objects.iter().map(|(route, answer)| Box::pin(once::promote(route, answer, dry_run)))).await
}

/// Fails if promoting the chosen pipelines would give one cluster two live stores. Also fails if a chosen pipeline
/// shares its destination with a pipeline that was not chosen.
async fn refuse_conflicts(config: &Config) -> Result<()> {
    promote::refuse_two_copies_of_a_cluster(config)?;
    let place = |route: &Route| (route.sink.place.clone(), route.sink.part.clone());
    for other in &config.unselected {
        let there = Route::open(config, other)?;
        for one in &config.pipelines {
            let refused = |why: &str| Err(Error::config(format!("cannot promote {}: {} {why}", one.name, other.name)));
            if place(&Route::open(config, one)?) == place(&there) {
                return refused("copies into the same backend; promote both, each with `-p`");
            }
            // If the other destination does not answer, assume that it was not promoted.
            let is_live =
                one.shares.contains(&other.name) && matches!(promote::promotion::read(&there).await, Ok(Some(_)));
            if is_live && there.is_cluster() {
                return refused("is another replica of the same cluster, and was promoted already");
            }
        }
    }
    Ok(())
}
