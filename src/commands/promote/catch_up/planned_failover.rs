//! A planned failover: the cluster runs until both sides are compared, and is down only for its last changes.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{ChangeBatch, ChangeOp, DatasetKind, UnixMicros};
use driftless_core::row_transform::RowTransform;
use driftless_core::source::BoxedFuture;
use driftless_core::telemetry::wait_registry::waiting;
use driftless_core::timing_settings::wall_clock;
use driftless_engine::preflight::holds_records;
use futures_util::future::try_join_all;

use super::{PromotionCatchUpGoal, compare, wait_for_goal};
use crate::commands::promote::source_probe;
use crate::config::Config;
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::progress_probe;

/// Has the auth servers of the source stopped, and returns when they are. It is called again, with `true`, if the source
/// is written after that. An error ends the promotion, and the destination stays a replica.
pub type StopServers<'a> = &'a (dyn Fn(bool) -> BoxedFuture<'a, ()> + Sync);

/// Refuses a `TRUNCATE` after the comparison. The operator has not seen it, and a raw pipeline may have no brake.
#[derive(Default)]
pub(super) struct TruncateGuard(OnceLock<()>);

impl TruncateGuard {
    pub(super) fn arm(&self) {
        self.0.get_or_init(|| ());
    }
}

impl RowTransform for TruncateGuard {
    fn rows(&self, batch: &mut ChangeBatch) -> Result<()> {
        match batch
            .rows()
            .find(|row| row.op == ChangeOp::Clear && self.0.get().is_some())
        {
            Some(row) => Err(emptied(&row.table.name)),
            None => Ok(()),
        }
    }
}

fn emptied(what: &str) -> Error {
    Error::config(format!(
        "{what} was emptied after both sides were compared; nothing was promoted"
    ))
}

/// Has the servers stopped, and waits until the `running` pipelines have brought their last changes. Returns when the
/// servers were said to be stopped.
pub(super) async fn last_changes(
    config: &Config,
    running: &[(&OpenPipeline, &LiveStatus)],
    stop_servers: StopServers<'_>,
) -> Result<UnixMicros> {
    let mut filled = Vec::new();
    for (route, _) in running
        .iter()
        .filter(|(route, _)| route.pipeline.src.dataset() == DatasetKind::Raw)
    {
        if holds_records(&*route.sink.followed).await? {
            filled.push(route);
        }
    }

    let mut is_written = false;
    loop {
        tokio::select! {
            biased;
            stopped = stop_servers(is_written) => stopped?,
            differs = Box::pin(keep_comparing(config, running)) => return Err(differs),
        }
        let stopped = wall_clock();
        let all = try_join_all(
            running
                .iter()
                .map(|(route, status)| Box::pin(is_drained(config, route, status))),
        );
        is_written = waiting("the last changes to arrive in the replica", all)
            .await?
            .contains(&false);
        if !is_written {
            for route in &filled {
                if !holds_records(&*route.sink.followed).await? {
                    return Err(emptied(&route.source.place));
                }
            }
            return Ok(stopped);
        }
    }
}

/// Compares the state of clusters for a quarter of the time, because the operator may take long. Returns a difference.
async fn keep_comparing(config: &Config, running: &[(&OpenPipeline, &LiveStatus)]) -> Error {
    let mut took = Duration::ZERO;
    loop {
        tokio::time::sleep(config.timing.periods.guard.max(took * 3)).await;
        let begun = Instant::now();
        for (route, _) in running.iter().filter(|(route, _)| route.is_cluster()) {
            if let Err(error) = compare(config, &route.pipeline).await
                && error.kind() == ErrorKind::Config
            {
                return error;
            }
        }
        took = begun.elapsed();
    }
}

/// Waits until the replica has all that the source has now, and until the source's last write is some seconds old.
/// Returns false if there was another one meanwhile.
async fn is_drained(config: &Config, route: &OpenPipeline, status: &LiveStatus) -> Result<bool> {
    if route.source.topic.is_some() {
        // Other processes may apply the topic, so `status` does not show its writes.
        let is_quiet = source_probe::is_quiet(config, route).await?;
        return wait_for_goal(
            route,
            status,
            &PromotionCatchUpGoal::Topic(progress_probe::head(route).await?),
        )
        .await
        .map(|()| is_quiet);
    }
    let reached = PromotionCatchUpGoal::Head(wall_clock());
    let trusted = Box::pin(source_probe::refuse_harmed(config, route));
    tokio::try_join!(wait_for_goal(route, status, &reached), trusted)?;
    let Some(written) = status.get().last_write else {
        return Ok(true);
    };
    let quiet = written.saturating_add_unsigned(route.timing.periods.quiet.as_micros() as u64);
    wait_for_goal(route, status, &PromotionCatchUpGoal::Head(quiet)).await?;
    Ok(status.get().last_write == Some(written))
}
