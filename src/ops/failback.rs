//! `failback`: makes the old backends the replica of the promoted ones. The next `promote` then goes back.
//!
//! 1. Ask both sides. Fetch the objects that only the old side has.
//! 2. Start the pipelines in the new direction. They make their own checks before they write.
//! 3. Once these have passed, record the direction in both backends.
//! 4. Wait until the replica is complete, and list what only the old side had.
//!
//! Invariant: every step may be repeated, and a second call does not turn the pipelines again.

use std::sync::Arc;

use driftless_core::error::{Error, Fault, Result};
use driftless_core::failpoint;
use driftless_core::model::{Checkpoint, Slice};
use driftless_core::telemetry::waits::waiting;
use driftless_core::timing::wall_clock;
use driftless_engine::plan;
use driftless_teleport::cluster::read_authorities;
use futures_util::future::try_join_all;
use serde::Serialize;

use crate::config::{Config, Pipeline};
use crate::ops::local::Local;
use crate::ops::objects::{ObjectRoute, once};
use crate::ops::promote::promotion;
use crate::ops::promote::seal::drop_slot;
use crate::ops::replaced::{self, LostItems};
use crate::ops::route::Route;
use crate::ops::run::Pipelines;
use crate::ops::view::was_consistent;
use crate::ops::{direction, status};

/// What a failback did to one pipeline. Field names are stable: scripts read them.
#[derive(Clone, Debug, Serialize)]
pub struct FailedBack {
    /// The pipeline's name in its new direction.
    pub pipeline: String,
    /// The live backend.
    pub from: String,
    /// The replica.
    pub to: String,
    /// Whether the pipeline now runs from the file's `dst` to its `src`.
    pub reversed: bool,
    /// What the replica had, and the live backend has not.
    #[serde(flatten)]
    pub lost: LostItems,
}

/// Turns each promoted pipeline of `config`, and completes its new replica.
///
/// # Errors
/// Config, if a pipeline was not promoted or cannot be reversed, and whatever refuses `run`. Transient, if a side does
/// not answer.
pub(crate) async fn failback(config: &Config) -> Result<Vec<FailedBack>> {
    let config = &config.without_captures()?;
    let mut directions = direction::read(config, true).await;
    let (before, mut turning) = (direction::apply(config, &directions)?, Vec::new());
    for (written, current) in config.replicas().into_iter().zip(before.replicas()) {
        let (name, route) = (Slice::pipeline(&written[0].name), Route::open(&before, &current[0])?);
        direction::reversed(config, &written[0])?;
        if promotion::read(&route).await?.is_some() {
            Box::pin(refuse_unfit(config, &current[0])).await?;
            directions.insert(name.to_owned(), !current[0].is_reversed);
            turning.push((&written[0], route));
        } else if !directions.contains_key(name) {
            return Err(Error::config(format!(
                "cannot fail back {name}: its destination is still a replica, and `failback` comes after `driftless \
                 promote`; if you have promoted other pipelines, choose them with `-p`"
            )));
        }
    }
    let after = direction::apply(config, &directions)?;
    if !turning.is_empty() {
        copy_objects(&before).await;
    }
    let routes = after.pipelines.iter().map(|one| Route::open(&after, one)).collect::<Result<Vec<_>>>()?;
    let mut running = Config { pipelines: Vec::new(), object_pipelines: Vec::new(), ..after.taking_over() };
    for route in &routes {
        refuse_stale_topic(route).await?;
        if route.source.topic.is_some() || !status::is_running(route).await? {
            running.pipelines.push(route.pipeline.clone());
        }
    }
    let is_alone = running.pipelines.len() == routes.len();
    let work = async {
        until(&routes, |frontier| plan::generation(std::slice::from_ref(frontier)) > 0).await;
        for (pipeline, old) in &turning {
            direction::record(config, pipeline, !old.pipeline.is_reversed).await?;
            failpoint::reach("failback-turned");
            if let Some(warning) = drop_slot(&before, old, false).await {
                tracing::warn!("{warning}");
            }
        }
        waiting("the old backend to become a complete replica", until(&routes, was_consistent)).await;
        Ok(())
    };
    Pipelines::open(&Arc::new(running), &[])?.run_during(Box::pin(work)).await.map_err(|error| {
        match error.fault() {
            Fault::Refused => error.about(
                "a failback needs the rights of the other direction (for AWS: `driftless failback --print-iam`)",
            ),
            _ => error,
        }
    })?;
    if is_alone {
        copy_objects(&after).await;
    }
    try_join_all(after.replicas().into_iter().map(|slices| report(&after, slices))).await
}

/// Fails unless the source of `pipeline` answers, and holds no other cluster than its destination. A folder that is not
/// mounted must not become the replica.
async fn refuse_unfit(config: &Config, pipeline: &Pipeline) -> Result<()> {
    if config.permissions.replace_copy {
        return Ok(());
    }
    let (old, live) = (Route::open(config, direction::origin(config, pipeline)?)?, Route::open(config, pipeline)?);
    let attempt = format!("fail back to {}", old.source.place);
    status::head(&old).await.map_err(|error| {
        Error::transient(format!(
            "{error}; try again when it is back. If it was deleted, add `--replace-copy` to create it"
        ))
        .during(&attempt)
    })?;
    let Some(store) = old.whole_source.as_ref().filter(|_| old.is_cluster()) else { return Ok(()) };
    let (there, here) = tokio::try_join!(
        read_authorities(&**store, &*old.codecs[0]),
        read_authorities(&*live.whole_sink, &*live.codecs[1])
    )?;
    if there.id.is_some() && here.id.is_some() && there.id != here.id {
        return Err(Error::config(
            "the old backend holds another cluster now; if nobody needs that, overwrite it with `--replace-copy`",
        )
        .during(attempt));
    }
    Ok(())
}

/// Fails if `route` applies a topic that is far behind the live backend.
async fn refuse_stale_topic(route: &Route) -> Result<()> {
    let Some(topic) = &route.source.topic else { return Ok(()) };
    status::head(route).await?;
    if topic.complete().is_none() || topic.delay(wall_clock()) > route.pipeline.lag_budget {
        let name = Slice::pipeline(&route.pipeline.name);
        return Err(Error::transient(format!(
            "cannot fail back {name}: its topic is behind; start the capture, and let it catch up"
        )));
    }
    Ok(())
}

/// Waits until the frontier of each pipeline `is_reached`, whichever process runs it.
async fn until(routes: &[Route], is_reached: fn(&Checkpoint) -> bool) {
    for route in routes {
        // The pipeline creates a missing destination, and says why one does not answer.
        while !matches!(status::inspect(route).await, Ok(Some(record)) if is_reached(&record.frontier())) {
            tokio::time::sleep(route.timing.periods.tick).await;
        }
    }
}

/// Copies the missing objects. None is ever removed, so a failure loses nothing.
async fn copy_objects(config: &Config) {
    for pipeline in &config.object_pipelines {
        let copied = async { once::copy(&ObjectRoute::open(config, pipeline)?).await };
        match Box::pin(copied).await {
            Ok(copied) => tracing::info!("copied {} objects from {} to {}", copied.written, pipeline.src, pipeline.dst),
            Err(error) => tracing::warn!(%error, "objects of {} are missing in {}", pipeline.src, pipeline.dst),
        }
    }
}

async fn report(config: &Config, slices: &[Pipeline]) -> Result<FailedBack> {
    let route = Route::open(config, &slices[0])?;
    let folders: Vec<_> = slices.iter().map(|one| Local::new(&config.state_dir, &one.name)).collect();
    let since = route.sink.promotion().await?.map(|promotion| promotion.at);
    Ok(FailedBack {
        pipeline: Slice::pipeline(&slices[0].name).to_owned(),
        reversed: slices[0].is_reversed,
        lost: replaced::lost(&folders, since)?,
        from: route.source.place,
        to: route.sink.place,
    })
}
