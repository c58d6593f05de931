//! `run`: runs every configured pipeline until it is told to stop. Each pipeline has its own control socket. A pipeline
//! that fails stops only itself.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use axum::routing::{get, post};
use driftless_core::error::{Error, Fault, Result};
use driftless_core::telemetry::waits::{of_pipeline, waiting};
use driftless_core::timing::wall_clock;
use driftless_engine::diff::tally::Tally;
use driftless_engine::pipeline::{Pipeline, RepairRequest};
use driftless_engine::reason::Reason;
use driftless_engine::status::{Phase, Shared};
use driftless_journal::relay::{Ack, Relay};
use futures_util::future::join_all;
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::ops::control::{Request, Server};
use crate::ops::group::Member;
use crate::ops::local::Local;
use crate::ops::objects::announcements::Announcements;
use crate::ops::objects::run::Announcer;
use crate::ops::objects::{self, ObjectRoute};
use crate::ops::promote::mark;
use crate::ops::route::Route;
use crate::ops::shared::reader;
use crate::ops::status::inspect;
use crate::ops::{control, halt_on, opposite, owner, pair, remote_head, work};

/// LIMIT: while a side is unreachable, driftless logs only one failed attempt out of this many, about one a minute. An
/// outage of a day must not fill the log.
const LOG_EVERY: u32 = 12;

/// The error of a pipeline that `promote` has stopped through its control socket.
pub(super) const PROMOTED: &str = "`driftless promote` has stopped this pipeline";

/// The error of a repair whose pipeline has stopped.
pub(super) const REPAIR_STOPPED: &str =
    "cannot repair the replica: the pipeline stopped before the repair was done; try again";

/// Opened pipelines, ready to run.
pub struct Pipelines {
    config: Arc<Config>,
    routes: Vec<Route>,
    readers: Vec<Arc<Relay>>,
    /// For each entry of `routes`: the index in `readers` of the reader that feeds it, if there is one.
    follows: Vec<Option<usize>>,
    /// The pipelines that copy objects, each with the audit pipeline that announces its new recordings.
    objects: Vec<(ObjectRoute, Option<Announcer>)>,
    /// The statuses of `routes`, and then those of `objects`.
    statuses: Vec<(Shared, Duration)>,
}

impl Pipelines {
    /// Opens all pipelines, or none if one fails. `lost` names the pipelines whose source is lost. They read only their
    /// journals.
    ///
    /// # Errors
    /// Config, for the first pipeline that cannot be opened.
    pub fn open(config: &Arc<Config>, lost: &[&str]) -> Result<Self> {
        let mut known: BTreeMap<&str, usize> = BTreeMap::new();
        let (mut routes, mut readers, mut follows): (Vec<_>, Vec<Arc<Relay>>, Vec<_>) = Default::default();
        for pipeline in &config.pipelines {
            let mut follow = None;
            routes.push(Route::open_through(config, pipeline, lost.contains(&&*pipeline.name), &mut |source| {
                if !pipeline.is_journaled() {
                    return Ok(source.0);
                }
                let name = pipeline.reader.as_str();
                let index = match known.entry(name) {
                    Entry::Occupied(known) => *known.get(),
                    Entry::Vacant(new) => {
                        readers.push(reader(config, pipeline, name, Ack::Sink, source)?);
                        *new.insert(readers.len() - 1)
                    }
                };
                follow = Some(index);
                Ok(readers[index].source(&pipeline.name))
            })?);
            follows.push(follow);
        }
        let mut statuses: Vec<_> = config.pipelines.iter().map(|p| (Shared::new(&p.name), p.lag_budget)).collect();
        let mut objects = Vec::new();
        for pipeline in &config.object_pipelines {
            let route = ObjectRoute::open(config, pipeline)?;
            statuses.push((route.status.clone(), pipeline.lag_budget));
            objects.push((route, None));
        }
        let mut work = Self { config: Arc::clone(config), routes, readers, follows, objects, statuses };
        config.names().into_iter().enumerate().for_each(|(index, name)| work.connect_announcer(index, name));
        Ok(work)
    }

    /// Makes the audit pipeline `name` announce new recordings to each pipeline that has `announced_by: <name>`.
    /// `index` is the audit pipeline's index in `statuses`.
    fn connect_announcer(&mut self, index: usize, name: &str) {
        let mut queues: Vec<Arc<Announcements>> = Vec::new();
        for (route, announcer) in &mut self.objects {
            if route.pipeline.announced_by.as_deref() == Some(name) {
                let queue = Arc::default();
                queues.push(Arc::clone(&queue));
                *announcer = Some(Announcer { status: self.statuses[index].0.clone(), queue });
            }
        }
        if queues.is_empty() {
            return;
        }
        let announce = Arc::new(move |session: &str| queues.iter().for_each(|queue| queue.announce(session)));
        match index.checked_sub(self.routes.len()) {
            Some(index) => self.objects[index].0.announce = announce,
            None => self.routes[index].announce_to(announce),
        }
    }

    /// Returns the status of each pipeline, with its `lag_budget`.
    pub fn statuses(&self) -> &[(Shared, Duration)] {
        &self.statuses
    }

    /// Returns the names of the source and the destination of each pipeline.
    pub fn sides(&self) -> Vec<[String; 2]> {
        let sides = |route: &Route| [route.source.place.clone(), route.sink.place.clone()];
        self.routes.iter().map(sides).chain(self.objects.iter().map(|(route, _)| route.sides())).collect()
    }

    /// Runs the pipelines until all have ended. When the last pipeline that copies rows ends, stops the pipelines that
    /// copy objects. That lets the process exit after a promotion, so that its service manager notices.
    ///
    /// # Errors
    /// The first error that ended a pipeline. It is returned once all pipelines have ended.
    pub async fn run(mut self, stop: CancellationToken) -> Result<()> {
        let (objects, has_rows) = (std::mem::take(&mut self.objects), !self.routes.is_empty());
        let end_objects = CancellationToken::new();
        let rows = async {
            let ended = self.run_rows(stop.clone()).await;
            if !has_rows {
                stop.cancelled().await;
            }
            end_objects.cancel();
            ended
        };
        let mut objects =
            std::pin::pin!(join_all(objects.into_iter().map(|one| run_objects(one, end_objects.clone()))));
        let mut rows = std::pin::pin!(rows);
        let (of_rows, of_objects) = tokio::select! {
            of_rows = &mut rows => (of_rows, objects.await),
            of_objects = &mut objects => (if has_rows { rows.await } else { Ok(()) }, of_objects),
        };
        of_objects.into_iter().fold(of_rows, Result::and)
    }

    async fn run_rows(self, stop: CancellationToken) -> Result<()> {
        let mut running = JoinSet::new();
        for (index, (route, (status, _))) in self.routes.into_iter().zip(self.statuses).enumerate() {
            let (config, stop) = (Arc::clone(&self.config), stop.clone());
            let (stream, local) = (route.stream.as_str().into(), route.local.clone());
            let work = async move {
                let ended = Box::pin(whenever_assigned(&config, route, status.clone(), stop)).await;
                report_end(&local, &status, &ended);
                (index, ended)
            };
            running.spawn(of_pipeline(stream, work));
        }
        let mut follows = self.follows;
        let mut first = Ok(());
        while let Some(ended) = running.join_next().await {
            let (index, mut result) = match ended {
                Ok((index, result)) => (Some(index), result),
                Err(_) => (None, Err(Error::bug("cannot run a pipeline: its task has panicked"))),
            };
            // Stop the reader with its last pipeline. Another machine may take over the stream, and a source may allow
            // only one reader.
            let reader = index.and_then(|index| follows[index].take());
            if let Some(reader) = reader.filter(|reader| !follows.contains(&Some(*reader))) {
                let stopped = self.readers[reader].stop().await;
                result = result.and(stopped);
            }
            let Err(error) = result else { continue };
            if !running.is_empty() {
                tracing::error!(%error, "a pipeline has stopped; the others continue");
            } else if first.is_err() {
                // Log this error here: the caller gets only the first one.
                tracing::error!(%error, "a pipeline has stopped");
            }
            first = first.and(Err(error));
        }
        for reader in &self.readers {
            let stopped = reader.stop().await;
            first = first.and(stopped);
        }
        first
    }
}

/// Shows that a pipeline has ended, and saves its error for `status`.
fn report_end(local: &Local, status: &Shared, ended: &Result<()>) {
    let error = ended.as_ref().err().map(Error::to_string);
    if let Some(error) = &error {
        local.save_end_reason(error);
    }
    status.update(|status| (status.phase, status.reason) = (Phase::Stopped, error.map(Reason::Failed)));
}

/// Runs a pipeline that copies objects.
async fn run_objects((route, announcer): (ObjectRoute, Option<Announcer>), stop: CancellationToken) -> Result<()> {
    let name = route.pipeline.name.as_str();
    let ended = of_pipeline(name.into(), objects::run::run(&route, announcer, stop)).await;
    report_end(&route.local, &route.status, &ended);
    ended.map_err(|error| {
        tracing::error!(pipeline = name, %error, "a pipeline has stopped");
        error.about(name)
    })
}

/// Runs a pipeline. If its source is a partition of a Kafka topic, runs it only while the consumer group assigns that
/// partition to this process.
async fn whenever_assigned(config: &Config, mut route: Route, status: Shared, stop: CancellationToken) -> Result<()> {
    let Some(topic) = route.source.topic.clone() else {
        return run_pipeline(config, &mut route, status, stop).await;
    };
    // Connect before joining the consumer group. A process that cannot reach both sides must not get partitions.
    route.local.make()?;
    let connected = stop.run_until_cancelled(Box::pin(connect(&mut route, &status))).await.transpose();
    // If another process owns this folder, the folder must keep naming the sides of that process.
    if let (Ok(Some(())), Ok(Some(_ownership))) = (&connected, owner::acquire(&route.local)) {
        route.local.save_sides(&route.sides());
    }
    let mut ended = connected.map(drop);
    // Join even after an error: the streams of other slices may have joined, and must leave with this one.
    let mut member = Member::join(topic.as_ref(), &status, stop.clone())?;
    while ended.is_ok() && member.wait().await {
        let halt = stop.child_token();
        // The consumer group has revoked the previous owner's partition, so take over without waiting.
        ended = member
            .run(&halt, Box::pin(run_pipeline(&config.taking_over(), &mut route, status.clone(), halt.clone())))
            .await;
    }
    member.leave(ended.is_err()).await;
    ended
}

async fn run_pipeline(config: &Config, route: &mut Route, status: Shared, stop: CancellationToken) -> Result<()> {
    let stream = route.stream.clone();
    let named = |error: Error| if config.names().len() > 1 { error.about(&stream) } else { error };
    let ownership = match work::own(&route.local, &status, &stop).await {
        Ok(ownership) => ownership,
        Err(error) if error.fault() == Fault::Stopped => return Ok(()),
        Err(error) => return Err(named(error)),
    };
    route.local.save_end_reason("");
    let (halt, (requests, mut repairs)) = (stop.child_token(), mpsc::channel(1));
    let (control, router) = (Server::bind(&route.local)?, router(route, &status, &halt, requests));
    // After `promote` has halted the pipeline, end with an error, so that a supervisor restarts this process. If
    // `promote` fails, the copy then stays up to date.
    let halted = || if stop.is_cancelled() { Ok(()) } else { Err(Error::transient(PROMOTED)) };
    let work = async {
        let Some(connected) = halt.run_until_cancelled(Box::pin(connect(route, &status))).await else {
            return halted();
        };
        connected?;
        route.local.save_sides(&route.sides());
        if inspect(route).await?.is_none() {
            route.local.forget_complete();
            route.local.save_differences(&route.sides(), None);
        }
        let owner = ownership.owner().clone();
        let demotion = mark::demotion(route);
        let pipeline = Pipeline { demotion, ..work::pipeline(route, config, owner, status.clone(), halt.clone()) };
        let running = Box::pin(pair::with_warnings(route, Box::pin(pipeline.run(&mut repairs))));
        let running = saving_progress(route, &status, running);
        let (result, opposed) = halt_on(opposite::wait_for_opposite(route), &halt, running).await;
        let result = opposed.map_or(result, Err);
        // `promote` is waiting, and cleans up at the source itself.
        if result.is_err() || stop.is_cancelled() {
            leave(route).await;
        }
        result.and_then(|()| halted())
    };
    control.during(router, Box::pin(work)).await.map_err(named)
}

/// Cleans up at the source before the process stops, if the source answers at once.
async fn leave(route: &Route) {
    let Some(slot) = &route.source.slot else { return };
    if let Ok(Err(error)) = tokio::time::timeout(route.timing.limits.leave, slot.leave()).await {
        tracing::debug!(%error, "cleaning up at the source failed; the source stays as it is");
    }
}

/// Runs `pipeline`. Every second, saves the time up to which the copy is complete; `promote` shows that time if the
/// source is lost. A pipeline that writes to a topic also publishes its lag in the topic. A pipeline that reads a topic
/// reads this published lag, and adds it to its own lag.
async fn saving_progress<T>(route: &Route, status: &Shared, pipeline: impl Future<Output = T>) -> T {
    let (applied, filled) = (&route.source.topic, &route.sink.topic);
    let note = async {
        loop {
            applied.iter().for_each(|topic| status.update(|status| status.delay = topic.delay(wall_clock())));
            tokio::time::sleep(route.timing.periods.tick).await;
            let status = status.get();
            if let (Some(complete), true) = (status.complete, status.consistent) {
                route.local.save_complete(complete);
                filled.iter().for_each(|topic| topic.publish(status.lag.unwrap_or_default(), complete));
            }
        }
    };
    tokio::select! {
        biased;
        result = pipeline => result,
        never = note => never,
    }
}

/// Asks both sides for their identity.
///
/// Retries if a side does not answer: this machine may boot before the servers do, and not every service manager
/// restarts a process forever. Retries a refused login only if the pipeline has connected to the same sides before,
/// because an operator is then probably changing passwords.
async fn connect(route: &mut Route, status: &Shared) -> Result<()> {
    let mut tried = 0_u32;
    let has_connected = route.local.sides() == route.sides();
    loop {
        let connected = waiting("the source and the destination to answer", route.connect()).await;
        status.update(|status| {
            status.reason = connected.as_ref().err().map(|error| Reason::Failed(error.to_string()));
        });
        let error = match connected {
            Err(error) if error.fault().is_transient() || (has_connected && error.fault().is_recoverable()) => error,
            Err(error) => return Err(error),
            Ok(()) => {
                if tried > 0 {
                    tracing::info!(pipeline = %route.stream, "the source and the destination are now reachable");
                }
                return Ok(());
            }
        };
        if tried.is_multiple_of(LOG_EVERY) {
            let stream = &route.stream;
            tracing::warn!(
                pipeline = %stream, %error,
                "the source or the destination does not answer, or refuses driftless; retrying every few seconds"
            );
        }
        tried = tried.wrapping_add(1);
        tokio::time::sleep(route.timing.periods.retry).await;
    }
}

/// Returns the routes of the control socket. `requests` takes requests for a repair.
fn router(
    route: &Route,
    status: &Shared,
    halt: &CancellationToken,
    requests: mpsc::Sender<RepairRequest>,
) -> axum::Router {
    let source = Arc::clone(&route.source.source);
    let head = move || async move { control::answer(source.head().await.map(|head| remote_head::to_json(&head))) };
    let repair = move || async move {
        control::answer(repair(&requests).await.map(|tally| json!({ "repaired": tally.repaired() })))
    };
    control::router(status.clone(), halt.clone())
        .route(Request::Head.path(), get(head))
        .route(Request::Repair.path(), post(repair))
}

async fn repair(requests: &mpsc::Sender<RepairRequest>) -> Result<Tally> {
    let (asked, answer) = oneshot::channel();
    let gone = || Error::transient(REPAIR_STOPPED);
    requests.send(asked).await.map_err(|_| gone())?;
    answer.await.map_err(|_| gone())?
}
