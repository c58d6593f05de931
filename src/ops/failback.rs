//! `failback`: makes the old backends the replica of the promoted ones. The next `promote` then goes back.
//!
//! 1. Ask both sides. Fetch the objects that only the old side has.
//! 2. Start the pipelines in the new direction. They make their own checks before they write.
//! 3. Once these have passed, record the direction in both backends.
//! 4. Wait until the replica is complete, and list what only the old side had.
//!
//! Invariant: every step may be repeated, and a second call does not turn the pipelines again.

use std::sync::Arc;

use driftless_core::endpoint::Side;
use driftless_core::error::{Error, Fault, Result};
use driftless_core::failpoint;
use driftless_core::model::{Checkpoint, Slice};
use driftless_core::pages::any_row;
use driftless_core::telemetry::waits::waiting;
use driftless_core::timing::wall_clock;
use driftless_engine::plan;
use driftless_engine::status::{Phase, Status};
use driftless_teleport::cluster::read_authorities;
use futures_util::future::try_join_all;
use serde::Serialize;

use crate::config::{Config, Pipeline};
use crate::ops::local::Local;
use crate::ops::objects::{ObjectRoute, once};
use crate::ops::promote::seal::drop_slot;
use crate::ops::promote::{Source, promotion, source};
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
        let (name, route) = (
            Slice::pipeline(&written[0].name),
            Route::open(&before, &current[0])?,
        );
        let back = Route::open(config, &direction::reversed(config, &written[0])?)?;
        let promoted = match promotion::read(&route).await? {
            Some(_) => route,
            None if directions.contains_key(name) => {
                refuse_demoted(&route).await?;
                continue;
            }
            // `promote --to src` has gone back without a failback.
            None if status::inspect(&route).await?.is_none()
                && promotion::read(&back).await?.is_some() =>
            {
                back
            }
            None => {
                return Err(Error::config(format!(
                    "cannot fail back {name}: its destination is still a replica, and `failback` comes after \
                     `driftless promote`; if you have promoted other pipelines, choose them with `-p`"
                )));
            }
        };
        Box::pin(refuse_absent(config, &promoted.pipeline)).await?;
        directions.insert(name.to_owned(), !promoted.pipeline.is_reversed);
        turning.push((&written[0], promoted));
    }
    let after = direction::apply(config, &directions)?;

    let routes = after
        .pipelines
        .iter()
        .map(|one| Route::open(&after, one))
        .collect::<Result<Vec<_>>>()?;
    let mut running = Config {
        pipelines: Vec::new(),
        object_pipelines: Vec::new(),
        ..after.taking_over()
    };
    for route in &routes {
        refuse_stale_topic(route).await?;
        Box::pin(refuse_harm(&after, route))
            .await
            .map_err(with_rights)?;
        if route.source.topic.is_some() || !status::is_running(route).await? {
            running.pipelines.push(route.pipeline.clone());
        }
    }
    if !turning.is_empty() {
        let object_pipelines = after
            .object_pipelines
            .iter()
            .map(direction::reversed_objects)
            .collect();
        copy_objects(&Config {
            object_pipelines,
            ..after.clone()
        })
        .await;
    }
    let is_alone = running.pipelines.len() == routes.len();
    let pipelines = Pipelines::open(&Arc::new(running), &[])?;
    let statuses = pipelines.statuses();
    // The records may be those of an earlier run, so the pipelines of this process must agree.
    let all = |is_so: fn(&Status) -> bool| {
        statuses
            .iter()
            .map(|(status, _)| status.get())
            .all(|status| status.phase == Phase::Passive || is_so(&status))
    };
    let work = async {
        until(&routes, |frontier| {
            all(|status| status.epoch > 0) && plan::generation(std::slice::from_ref(frontier)) > 0
        })
        .await;
        for (pipeline, old) in &turning {
            direction::record(config, pipeline, !old.pipeline.is_reversed).await?;
            failpoint::reach("failback-turned");
            if let Some(warning) = drop_slot(&before, old, false).await {
                tracing::warn!("{warning}");
            }
        }
        let complete = until(&routes, |frontier| {
            all(|status| status.consistent) && was_consistent(frontier)
        });
        waiting("the old backend to become a complete replica", complete).await;
        Ok(())
    };
    pipelines
        .run_during(Box::pin(work))
        .await
        .map_err(with_rights)?;
    if is_alone {
        copy_objects(&after).await;
    }
    try_join_all(
        after
            .replicas()
            .into_iter()
            .map(|slices| report(&after, slices)),
    )
    .await
}

fn with_rights(error: Error) -> Error {
    const HINT: &str = "a failback needs the rights of the other direction (for AWS: `driftless failback --print-iam`)";
    if error.fault() == Fault::Refused {
        error.about(HINT)
    } else {
        error
    }
}

/// Fails unless the source of `pipeline` answers. A folder that is not mounted must not become the replica.
async fn refuse_absent(config: &Config, pipeline: &Pipeline) -> Result<()> {
    if config.permissions.replace_copy {
        return Ok(());
    }
    let old = Route::open(config, direction::origin(config, pipeline)?)?;
    status::head(&old).await.map(drop).map_err(|error| {
        Error::transient(format!(
            "cannot fail back to {}: {error}; try again when it is back. If it was deleted, add `--replace-copy` to \
             create it",
            old.source.place
        ))
    })
}

/// Fails if a promotion has moved the cluster away from the source of `route`, and the destination has lost its record
/// of that.
async fn refuse_demoted(route: &Route) -> Result<()> {
    let Some(source) = &route.source_as_sink else {
        return Ok(());
    };
    let Some(there) = source.promotion().await? else {
        return Ok(());
    };
    let left = if there.is_live() {
        promotion::remembered(&route.local).filter(|at| *at > there.at)
    } else {
        Some(there.at)
    };
    let Some(left) = left else { return Ok(()) };
    let (from, to) = (&route.source.place, &route.sink.place);
    Err(Error::config(format!(
        "cannot fail back {}: the cluster left {from} at {left:.0}, but {to} has no record of that promotion, so it \
         was lost or restored since; choose the live backend first: {} for the former, or {} for the latter",
        route.id,
        promotion::command(route, Side::Source),
        promotion::command(route, Side::Sink)
    )))
}

/// Fails if `route`, which runs in the new direction, would destroy a cluster. `--replace-copy` gives up another
/// cluster in the old backend. Nothing accepts a live backend that was harmed since its promotion.
async fn refuse_harm(config: &Config, route: &Route) -> Result<()> {
    if !any_row(&*route.sink.store, |_| Ok(true)).await? {
        return Ok(());
    }
    let Some((state, detail)) = source::harm(config, route).await? else {
        return Ok(());
    };
    let why = if state == Source::OtherCluster && is_as_promoted(config, route).await? {
        if config.permissions.replace_copy {
            return Ok(());
        }
        "the old backend holds another cluster now; if nobody needs that, overwrite it with `--replace-copy`".to_owned()
    } else {
        let command = promotion::command(route, Side::Sink);
        format!(
            "the live backend {}; driftless changed nothing in the old one, which may be the last good data; to use \
             that again, stop the live servers, and run {command}",
            state.describe(detail.as_deref())
        )
    };
    Err(Error::config(why).during(format!("fail back to {}", route.sink.place)))
}

/// Returns whether the backend that `route` reads has the cluster that was promoted there, with its authorities.
async fn is_as_promoted(config: &Config, route: &Route) -> Result<bool> {
    let live = Route::open(config, direction::origin(config, &route.pipeline)?)?;
    let (true, Some(store), Some(side)) =
        (live.is_cluster(), &live.whole_source, &live.source_as_sink)
    else {
        return Ok(false);
    };
    let (contents, promotion) = tokio::try_join!(
        read_authorities(&**store, &*live.codecs()?[0]),
        side.promotion()
    )?;
    let promoted = promotion.and_then(|promotion| promotion.cluster);
    Ok(contents.refusals().is_empty()
        && contents
            .id
            .is_some_and(|id| Some(id.to_string()) == promoted))
}

/// Fails if `route` applies a topic that is far behind the live backend.
async fn refuse_stale_topic(route: &Route) -> Result<()> {
    let Some(topic) = &route.source.topic else {
        return Ok(());
    };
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
async fn until(routes: &[Route], is_reached: impl Fn(&Checkpoint) -> bool) {
    for route in routes {
        // The pipeline creates a missing destination, and says why one does not answer.
        while !matches!(status::inspect(route).await, Ok(Some(record)) if is_reached(&record.frontier()))
        {
            tokio::time::sleep(route.timing.periods.tick).await;
        }
    }
}

/// Copies the missing objects. None is ever removed, so a failure loses nothing.
async fn copy_objects(config: &Config) {
    for pipeline in &config.object_pipelines {
        let copied = async { once::copy(&ObjectRoute::open(config, pipeline)?).await };
        match Box::pin(copied).await {
            Ok(copied) => tracing::info!(
                "copied {} objects from {} to {}",
                copied.written,
                pipeline.src,
                pipeline.dst
            ),
            Err(error) => {
                tracing::warn!(%error, "objects of {} are missing in {}", pipeline.src, pipeline.dst)
            }
        }
    }
}

async fn report(config: &Config, slices: &[Pipeline]) -> Result<FailedBack> {
    let route = Route::open(config, &slices[0])?;
    let folders: Vec<_> = slices
        .iter()
        .map(|one| Local::new(&config.state_dir, &one.name))
        .collect();
    let since = route.sink.promotion().await?.map(|promotion| promotion.at);
    Ok(FailedBack {
        pipeline: Slice::pipeline(&slices[0].name).to_owned(),
        reversed: slices[0].is_reversed,
        lost: replaced::lost(&folders, since)?,
        from: route.source.place,
        to: route.sink.place,
    })
}
