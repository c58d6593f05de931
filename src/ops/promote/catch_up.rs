//! Lets the copies catch up before a promotion. If the source answers, also compares both sides.

use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result};
use driftless_core::model::Checkpoint;
use driftless_core::telemetry::waits::waiting;
use driftless_core::timing::Limits;
use driftless_engine::plan::Plan;
use driftless_engine::status::{Phase, Status, StatusHandle};
use tokio_util::sync::CancellationToken;

use crate::config::{Config, Pipeline};
use crate::ops::control::{self, Request};
use crate::ops::local::Local;
use crate::ops::owner::{self, Ownership};
use crate::ops::promote::{Receipt, Source, promotion};
use crate::ops::route::Route;
use crate::ops::run::Pipelines;
use crate::ops::{shared, status, verify};

/// LIMIT: how long to wait for more changes from the journal. If a resync ran after the journal's last change, the
/// journal has nothing to send, and the copy may never reach the journal's last position.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to poll a status or a lock.
const POLL: Duration = Duration::from_millis(50);

/// Stops each process of this machine that runs a pipeline of `config`, or a pipeline that shares a journal with one.
///
/// # Errors
/// Transient, if a process does not end. Config, if a process still writes a journal.
pub(crate) async fn stop_others(config: &Config) -> Result<()> {
    let (mut all, limits) = (Vec::new(), &config.timing.limits);
    for pipeline in &config.pipelines {
        for local in shared::folders(config, pipeline) {
            drop(waiting("the running process to finish its writes", own(&local, limits)).await?);
            all.push(local);
        }
    }
    let begun = Instant::now();
    while let Some(local) = all.iter().find(|local| local.lock_journal().is_err()) {
        if begun.elapsed() > limits.progress {
            return Err(Error::config(format!(
                "a process still writes the journal in {}; stop the service, or `driftless capture`, and try again",
                local.dir().display()
            )));
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// Makes this process the owner of a pipeline. If another process runs the pipeline, stops that process, and stops it
/// again if a service manager restarts it.
///
/// # Errors
/// Transient, if the process does not end.
pub(crate) async fn own(local: &Local, limits: &Limits) -> Result<Ownership> {
    let begun = Instant::now();
    while begun.elapsed() < limits.progress {
        if let Some(ownership) = owner::acquire(local)? {
            return Ok(ownership);
        }
        // If the process does not answer, it may be about to end.
        drop(control::ask(local, Request::Stop, limits.answer).await);
        tokio::time::sleep(POLL).await;
    }
    let file = local.file("owner");
    Err(Error::transient(format!(
        "cannot stop the process that runs this pipeline: the process does not exit; find it with `fuser {}`, end it \
         with `kill -9`, and try again",
        file.display()
    )))
}

/// What a copy must have before it may be promoted.
enum Goal {
    /// All changes up to the source's head. [`Status::heads`], which counts the source's reports of its head, must
    /// first reach this number. The next report may be stale, so callers wait for two more.
    Head(u64),
    /// Everything up to this position, where the journal ends.
    Journal(Checkpoint),
}

impl Goal {
    fn is_reached(&self, status: &Status) -> bool {
        match self {
            Self::Head(heads) => {
                status.consistent && status.heads >= *heads && status.lag.is_some_and(|lag| lag.is_zero())
            }
            Self::Journal(end) => status.frontier.covers_open_partitions(end),
        }
    }
}

/// Runs the pipelines until each copy has all changes that are still available. If a source answers, also compares it
/// with its copy, except for audit events. Returns whether any pipeline had to run.
///
/// # Errors
/// Transient, if a copy makes no progress. Config, if a copy differs from its source.
pub(crate) async fn catch_up(config: &Config, receipts: &mut [Receipt]) -> Result<bool> {
    let (mut goals, mut has_everything) = (Vec::new(), true);
    for (pipeline, receipt) in config.pipelines.iter().zip(&mut *receipts) {
        goals.push(match receipt.source {
            Source::Answers => Goal::Head(2),
            Source::Lost => Goal::Journal(
                shared::captured(config, pipeline)
                    .unwrap_or_else(|error| {
                        receipt.warnings.push(format!("cannot read the end of the journal: {error}"));
                        None
                    })
                    .unwrap_or_default(),
            ),
        });
        let route = Route::open(config, pipeline)?;
        let record = status::inspect(&route).await?;
        let frontier = record.as_ref().map(|record| record.frontier()).unwrap_or_default();
        let needs_source =
            record.is_none_or(|record| matches!(status::next_step(&record, &route.scope.extent), Plan::Begin { .. }));
        if let Some(Goal::Journal(end)) = goals.last_mut()
            && needs_source
            && !frontier.covers_open_partitions(end)
        {
            *end = Checkpoint::default();
            let why = "the journal was not applied: the replica has no position in it for these settings";
            receipt.warnings.push(why.to_owned());
        }
        // Another `promote` marks the copy before it removes the record, so read them in the opposite order.
        has_everything &= matches!(goals.last(), Some(Goal::Journal(end)) if frontier.covers_open_partitions(end))
            || promotion::read(&route).await?.is_some();
    }
    if has_everything {
        return Ok(false);
    }
    let lost = receipts.iter().filter(|receipt| receipt.source == Source::Lost).map(|receipt| &*receipt.pipeline);
    let mut running = config.taking_over();
    // Another number of lanes would begin a resync.
    running.pipelines.iter_mut().for_each(|pipeline| pipeline.lanes = crate::config::Lanes::Auto);
    let work = Pipelines::open(&Arc::new(running), &lost.collect::<Vec<_>>())?;
    let statuses: Vec<_> = work.statuses().iter().map(|(status, _)| status.clone()).collect();
    let stop = CancellationToken::new();
    let mut running = Box::pin(work.run(stop.clone()));
    let all = async {
        for (pipeline, ((status, goal), receipt)) in
            config.pipelines.iter().zip(statuses.iter().zip(&goals).zip(receipts))
        {
            wait_and_verify(config, pipeline, status, goal, receipt).await?;
        }
        Ok(())
    };
    let done = tokio::select! {
        ended = &mut running => {
            return Err(ended.err().unwrap_or_else(|| Error::transient("a pipeline has stopped; try again")));
        }
        done = all => done,
    };
    stop.cancel();
    running.await?;
    done.map(|()| true)
}

/// Waits until one copy has everything and, if the source answers, compares both sides. The pipeline keeps running, so
/// the copy also gets what is written during the comparison.
async fn wait_and_verify(
    config: &Config,
    pipeline: &Pipeline,
    status: &StatusHandle,
    goal: &Goal,
    receipt: &mut Receipt,
) -> Result<()> {
    let (local, limits) = (Local::new(&config.state_dir, &pipeline.name), &config.timing.limits);
    let arrived =
        waiting("the last changes to arrive in the replica", wait_for_goal(&local, status, goal, limits)).await;
    if receipt.source == Source::Lost {
        if let Err(error) = arrived {
            receipt.warnings.push(format!("the last changes of the journal are not in the replica: {error}"));
        }
        return Ok(());
    }
    arrived?;
    if pipeline.is_audit() {
        // A comparison of a year of events would take far longer than a failover may.
        let name = &pipeline.name;
        receipt.warnings.push(format!("`promote` skips `driftless verify -p {name}`: audit events take too long"));
        return Ok(());
    }
    let silent = async {
        while status.get().silence < limits.progress {
            tokio::time::sleep(POLL).await;
        }
    };
    let verified = tokio::select! {
        compared = Box::pin(verify::verify(config, pipeline, false, 0)) => compared?,
        () = silent => {
            return Err(Error::transient("cannot compare both sides: the source has stopped answering; try again"));
        }
    };
    if verified.left_out > 0 {
        receipt.warnings.push(format!("the replica lacks {} items that its backend cannot hold", verified.left_out));
    }
    if !verified.equal {
        return Err(Error::config(format!(
            "{}: the replica differs from the source (items: {}); stop any auth server that still writes to the \
             source, and correct the replica with `driftless verify --repair`",
            pipeline.name,
            verified.missing + verified.extra + verified.different + verified.unsettled
        )));
    }
    let goal = Goal::Head(status.get().heads + 2);
    waiting("the last changes to arrive in the replica", wait_for_goal(&local, status, &goal, &config.timing.limits))
        .await
}

/// Waits until `goal` is reached.
async fn wait_for_goal(local: &Local, shared: &StatusHandle, goal: &Goal, limits: &Limits) -> Result<()> {
    let (mut last, mut since) = (None, Instant::now());
    let mut timeout = limits.progress;
    while since.elapsed() < timeout {
        let status = shared.get();
        let is_open = matches!(status.phase, Phase::CatchingUp | Phase::Following);
        timeout = match goal {
            Goal::Journal(_) if is_open && status.drained => JOURNAL_TIMEOUT,
            Goal::Head(_) | Goal::Journal(_) => limits.progress,
        };
        if goal.is_reached(&status) {
            return Ok(());
        }
        if status.phase == Phase::Passive {
            // A supervisor has started the stopped process again.
            drop(control::ask(local, Request::Stop, limits.answer).await);
        }
        let reached = Some((status.frontier, status.walk.rows, status.changes, is_open));
        if reached != last {
            (last, since) = (reached, Instant::now());
        }
        tokio::time::sleep(POLL).await;
    }
    let why = crate::ops::view::reasons(&shared.get()).to_string();
    let why = if why.is_empty() { "the source may have stopped answering" } else { &why };
    let seconds = timeout.as_secs();
    Err(Error::transient(format!("cannot copy the last changes: nothing has arrived for {seconds} s: {why}")))
}
