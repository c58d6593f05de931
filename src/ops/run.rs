//! `run`: runs every configured pipeline until it is told to stop. Each pipeline has its own control socket. A pipeline
//! that fails stops only itself.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::error::{Error, Fault, Result};
use driftless_core::source::{Fut, Source};
use driftless_core::telemetry::waits::{of_stream, waiting};
use driftless_engine::diff::tally::Tally;
use driftless_engine::pipeline::{Pipeline, RepairRequest};
use driftless_engine::status::{Shared, State};
use driftless_journal::relay::{Ack, Relay};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::ops::control::{Handler, Request, Server};
use crate::ops::group::Member;
use crate::ops::objects::announcements::Announcements;
use crate::ops::objects::run::Announcer;
use crate::ops::objects::{self, ObjectRoute};
use crate::ops::promote::mark;
use crate::ops::route::Route;
use crate::ops::shared::{is_journaled, leader, reader};
use crate::ops::status::inspect;
use crate::ops::view::View;
use crate::ops::{halt_on, opposite, owner, pair, remote_head, wall_clock, work};

/// LIMIT: while a side is unreachable, driftless logs only one failed attempt out of this many, about one a minute. An
/// outage of a day must not fill the log.
const LOG_EVERY: u32 = 12;

/// The error of a pipeline that `promote` has stopped through its control socket.
pub(super) const PROMOTED: &str = "`driftless promote` has stopped this pipeline";

/// The error of a repair whose pipeline has stopped.
pub(super) const REPAIR_STOPPED: &str =
    "cannot repair the copy: the pipeline stopped before the repair was done; try again";

/// Opened pipelines, ready to run.
pub struct Pipelines {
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
    pub fn open(config: &Config, lost: &[&str]) -> Result<Self> {
        let mut known: BTreeMap<&str, usize> = BTreeMap::new();
        let (mut routes, mut readers, mut follows): (Vec<_>, Vec<Arc<Relay>>, Vec<_>) = Default::default();
        for pipeline in &config.pipelines {
            let mut follow = None;
            routes.push(Route::open_through(config, pipeline, lost.contains(&&*pipeline.name), &mut |source| {
                if !is_journaled(pipeline) {
                    return Ok(source.0);
                }
                let name = leader(config, pipeline);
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
        let mut work = Self { routes, readers, follows, objects, statuses };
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
    pub async fn run(mut self, config: Arc<Config>, takeover: bool, stop: CancellationToken) -> Result<()> {
        let (objects, has_rows) = (std::mem::take(&mut self.objects), !self.routes.is_empty());
        let end_objects = CancellationToken::new();
        let rows = async {
            let ended = self.run_rows(config, takeover, stop.clone()).await;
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

    async fn run_rows(self, config: Arc<Config>, takeover: bool, stop: CancellationToken) -> Result<()> {
        let mut running = JoinSet::new();
        for (index, (route, (status, _))) in self.routes.into_iter().zip(self.statuses).enumerate() {
            let (config, stop) = (Arc::clone(&config), stop.clone());
            let (stream, local) = (route.stream.as_str().into(), route.local.clone());
            let work = async move {
                let ended = Box::pin(whenever_assigned(&config, route, takeover, status, stop)).await;
                if let Err(error) = &ended {
                    local.save_end_reason(&error.to_string());
                }
                (index, ended)
            };
            running.spawn(of_stream(stream, work));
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

/// Runs a pipeline that copies objects.
async fn run_objects((route, announcer): (ObjectRoute, Option<Announcer>), stop: CancellationToken) -> Result<()> {
    let name = route.pipeline.name.as_str();
    let ended = of_stream(name.into(), objects::run::run(&route, announcer, stop)).await;
    ended.map_err(|error| {
        tracing::error!(stream = name, %error, "a pipeline has stopped");
        route.local.save_end_reason(&error.to_string());
        route.status.update(|status| status.reason = error.to_string());
        error.about(name)
    })
}

/// Runs a pipeline. If its source is a partition of a Kafka topic, runs it only while the consumer group assigns that
/// partition to this process.
async fn whenever_assigned(
    config: &Config,
    mut route: Route,
    takeover: bool,
    status: Shared,
    stop: CancellationToken,
) -> Result<()> {
    let Some(topic) = route.source.topic.clone() else {
        return run_pipeline(config, &mut route, takeover, status, stop).await;
    };
    // Connect before joining the consumer group. A process that cannot reach both sides must not get partitions.
    route.local.make()?;
    let connected = connect(&mut route, &status, &stop).await;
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
        ended = member.run(&halt, Box::pin(run_pipeline(config, &mut route, true, status.clone(), halt.clone()))).await;
    }
    member.leave(ended.is_err()).await;
    ended
}

async fn run_pipeline(
    config: &Config,
    route: &mut Route,
    takeover: bool,
    status: Shared,
    stop: CancellationToken,
) -> Result<()> {
    let stream = route.stream.clone();
    let named = |error: Error| if config.names().len() > 1 { error.about(&stream) } else { error };
    let ownership = match work::own(&route.local, &status, &stop).await {
        Ok(ownership) => ownership,
        Err(error) if error.fault() == Fault::Stopped => return Ok(()),
        Err(error) => return Err(named(error)),
    };
    route.local.save_end_reason("");
    if connect_unless_halted(route, &status, &stop).await.map_err(named)?.is_none() {
        return Ok(());
    }
    route.local.save_sides(&route.sides());
    let (requests, mut repairs) = mpsc::channel(1);
    let control = Server::bind(&route.local)?;
    let owner = ownership.owner().clone();
    let demotion = Some(mark::demotion(route, &owner));
    if inspect(route).await.map_err(named)?.is_none() {
        route.local.forget_complete();
        route.local.save_differences(None);
    }
    let halt = stop.child_token();
    let pipeline = work::pipeline(route, config, owner, takeover, status.clone(), halt.clone());
    let pipeline = Pipeline { demotion, ..pipeline };
    let over = CancellationToken::new();
    let source = Arc::clone(&pipeline.source);
    let serving = tokio::spawn(
        control
            .serve(Arc::new(RunHandler { status: status.clone(), requests, source, halt: halt.clone() }), over.clone()),
    );
    let running = Box::pin(pair::with_warnings(route, Box::pin(pipeline.run(&mut repairs))));
    let running = saving_progress(route, &status, running);
    let (result, opposed) = halt_on(opposite::wait_for_opposite(route), &halt, running).await;
    let result = match opposed.map_or(result, Err) {
        // End with an error, so that a supervisor restarts this process. If `promote` fails, the copy then stays up to
        // date. `promote` is waiting, and cleans up at the source itself.
        Ok(()) if halt.is_cancelled() && !stop.is_cancelled() => Err(Error::transient(PROMOTED)),
        result => {
            leave(route).await;
            result
        }
    };
    over.cancel();
    drop(serving.await);
    result.map_err(named)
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

/// Calls [`connect`], but gives up if `promote` asks the pipeline to stop: a lost side may never answer.
async fn connect_unless_halted(route: &mut Route, status: &Shared, stop: &CancellationToken) -> Result<Option<()>> {
    let halt = CancellationToken::new();
    let serving = Server::bind(&route.local)?.serve(Arc::new(ConnectHandler(halt.clone())), stop.clone());
    tokio::select! {
        biased;
        () = halt.cancelled() => Err(Error::transient(PROMOTED)),
        () = serving => Ok(None),
        connected = connect(route, status, stop) => connected,
    }
}

/// Answers requests on the control socket while the pipeline waits for its sides.
struct ConnectHandler(CancellationToken);

impl Handler for ConnectHandler {
    fn handle(&self, request: Request) -> Fut<'_, Value> {
        Box::pin(async move {
            if request != Request::Stop {
                return Err(Error::transient("the pipeline still waits for its source or its destination"));
            }
            self.0.cancel();
            Ok(json!({}))
        })
    }
}

/// Asks both sides for their identity. Returns `None` if told to stop before they answer.
///
/// Retries if a side does not answer: this machine may boot before the servers do, and not every service manager
/// restarts a process forever. Retries a refused login only if the pipeline has connected to the same sides before,
/// because an operator is then probably changing passwords.
async fn connect(route: &mut Route, status: &Shared, stop: &CancellationToken) -> Result<Option<()>> {
    let mut tried = 0_u32;
    let has_connected = route.local.sides() == route.sides();
    loop {
        let connected = waiting("the source and the destination to answer", route.connect()).await;
        status.update(|status| {
            status.state = State::Stopped;
            status.reason = connected.as_ref().err().map(ToString::to_string).unwrap_or_default();
        });
        let error = match connected {
            Err(error) if error.fault().is_transient() || (has_connected && error.fault().is_recoverable()) => error,
            Err(error) => return Err(error),
            Ok(()) => {
                if tried > 0 {
                    tracing::info!(stream = %route.stream, "the source and the destination are now reachable");
                }
                return Ok(Some(()));
            }
        };
        if tried.is_multiple_of(LOG_EVERY) {
            let stream = &route.stream;
            tracing::warn!(
                %stream, %error,
                "the source or the destination does not answer, or refuses driftless; retrying every few seconds"
            );
        }
        tried = tried.wrapping_add(1);
        tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(None),
            () = tokio::time::sleep(route.timing.periods.retry) => {}
        }
    }
}

/// Answers requests on the control socket.
struct RunHandler {
    status: Shared,
    requests: mpsc::Sender<RepairRequest>,
    source: Arc<dyn Source>,
    halt: CancellationToken,
}

impl Handler for RunHandler {
    fn handle(&self, request: Request) -> Fut<'_, Value> {
        Box::pin(async move {
            match request {
                Request::Status => Ok(json!(View::from(&self.status.get()))),
                Request::Stop => {
                    self.halt.cancel();
                    Ok(json!({}))
                }
                Request::Repair => Ok(json!({ "repaired": self.repair().await?.repaired() })),
                Request::Head => Ok(remote_head::to_json(&self.source.head().await?)),
            }
        })
    }
}

impl RunHandler {
    async fn repair(&self) -> Result<Tally> {
        let (asked, answer) = oneshot::channel();
        let gone = || Error::transient(REPAIR_STOPPED);
        self.requests.send(asked).await.map_err(|_| gone())?;
        answer.await.map_err(|_| gone())?
    }
}
