//! The common part of `replay` and `restore`: a pipeline that writes a range of the journal to the destination, and
//! then removes its own record there.
//!
//! This pipeline is a stream of its own, beside the configured one. The destination stores which range the stream
//! covers, together with its claim. So an interrupted run continues to the same end, and a different request is not
//! mixed with it. The configured source is never contacted.

mod guard;
mod wrappers;

use std::sync::Arc;

use tokio::sync::watch;

use self::wrappers::{KeepExisting, NoResync, NoScan};
use crate::backends::endpoint::{Side, past as endpoint};
use crate::commands::journal::Bound;
use crate::commands::local::Local;
use crate::commands::owner;
use crate::commands::route::{Route, open};
use crate::commands::shared::{Log, leader};
use crate::commands::work;
use crate::config::{Config, Pipeline as Configured};
use crate::engine::clock::{Clock as _, RealClock};
use crate::engine::status::Shared;
use crate::error::{Error, Fault, Result};
use crate::journal::past::{Past, Place, Span, Speed, place};
use crate::journal::{Cursor, Disk, Keys, Reader, list};
use crate::model::{Checkpoint, Micros, PartitionId, Position, StreamId, Table};
use crate::store::Store;

/// A replay or restore of one pipeline.
pub(super) struct Work<'c> {
    pub(super) config: &'c Config,
    pub(super) configured: &'c Configured,
    /// `replay` or `restore`.
    pub(super) verb: &'static str,
    pub(super) log: Log,
    pub(super) stream: StreamId,
    /// Whether the user passed `--force`.
    pub(super) force: bool,
    /// Whether the destination may already hold data.
    pub(super) over: bool,
}

/// [`Coverage::extent`] writes this line if the journal had no changes after the end of the range.
const NOTHING_LATER: &str = "nothing later";

/// The range of the journal that a replay or restore covers, as the destination stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Coverage {
    /// The request, in the words of the command line.
    pub(super) request: String,
    /// Number of the snapshot with which the range begins; 0 if there is none.
    pub(super) snapshot: u64,
    pub(super) begin: Checkpoint,
    /// The first frame of the journal to read; see [`Span::frame`].
    pub(super) frame: u64,
    pub(super) whole: Checkpoint,
    pub(super) end: Checkpoint,
    /// Whether the journal held later changes when the stream began.
    pub(super) later: bool,
}

impl Coverage {
    /// Returns the text that the destination stores: these values, and then what the stream's filter covers.
    fn extent(&self, filter: &str) -> String {
        let mut text = format!("{}\nsnapshot {}\nframe {}\n", self.request, self.snapshot, self.frame);
        if !self.later {
            text.push_str(NOTHING_LATER);
            text.push('\n');
        }
        for (word, places) in [("begin", &self.begin), ("whole", &self.whole), ("end", &self.end)] {
            for (partition, position) in places.iter() {
                text.push_str(&format!("{word} {partition} {position}\n"));
            }
        }
        format!("{text}\n{filter}")
    }

    /// Reads the text that [`Self::extent`] made. Also returns what the filter covered.
    fn read(extent: &str) -> Option<(Self, &str)> {
        let (text, filter) = extent.split_once("\n\n")?;
        let mut lines = text.lines();
        let request = lines.next()?.to_owned();
        let snapshot = lines.next()?.strip_prefix("snapshot ")?.parse().ok()?;
        let frame = lines.next()?.strip_prefix("frame ")?.parse().ok()?;
        let (mut places, mut later) = ([const { Vec::new() }; 3], true);
        for line in lines {
            if line == NOTHING_LATER {
                later = false;
                continue;
            }
            let (word, place) = line.split_once(' ')?;
            let (partition, position) = place.rsplit_once(' ')?;
            let index = ["begin", "whole", "end"].iter().position(|known| *known == word)?;
            places[index].push((PartitionId::new(partition), position.parse::<Position>().ok()?));
        }
        let [begin, whole, end] = places.map(|all| all.into_iter().collect());
        Some((Self { request, snapshot, begin, frame, whole, end, later }, filter))
    }
}

impl<'c> Work<'c> {
    /// Finds the journal of a pipeline. Changes nothing.
    ///
    /// # Errors
    /// Config, if the pipeline has no journal, if the journal belongs to another source, or if another pipeline has the
    /// name that this stream would get.
    pub(super) fn new(config: &'c Config, configured: &'c Configured, verb: &'static str, force: bool) -> Result<Self> {
        let name = format!("{}-{verb}", configured.name);
        if config.pipelines.iter().any(|pipeline| pipeline.name == name) {
            return Err(Error::config(format!(
                "{verb} {}: this command needs the name {name} at the destination, but a pipeline has that name; \
                 rename that pipeline",
                configured.name
            )));
        }
        let log = Log::of(config, configured)?;
        // Two configurations without a `name` use the same journal, which holds the changes of only one source.
        let captured = Local::new(&config.state_dir, leader(config, configured)).sides();
        let captured = captured.lines().next().unwrap_or_default();
        let source = open(config, configured, Side::Source)?;
        if configured.has_default_name() && !captured.is_empty() && captured != source.describe() {
            return Err(Error::config(format!(
                "{verb} {}: the journal belongs to {captured}, but `src` is {}; set `name` and `state_dir` to those of \
                 the pipeline that wrote the journal",
                configured.name,
                source.describe()
            )));
        }
        let over = force || verb == "replay";
        Ok(Self { config, configured, verb, log, stream: StreamId::new(name), force, over })
    }

    /// Returns the name of the operation, for errors.
    pub(super) fn attempt(&self) -> String {
        format!("{} {}", self.verb, self.configured.name)
    }

    /// Reads the journal on a thread where waiting for the disk blocks no other task.
    ///
    /// # Errors
    /// Those of `read`.
    pub(super) async fn reading<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Arc<dyn Disk>, &Keys) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (disk, keys) = (Arc::clone(&self.log.disk), self.log.keys.clone());
        let read = tokio::task::spawn_blocking(move || read(&disk, &keys)).await;
        let read = read.map_err(|_| Error::bug("read the journal: the reader has panicked"))?;
        read.map_err(|error| error.during(self.attempt()))
    }

    /// Returns the range of the journal to write to the destination.
    pub(super) fn span(&self, covers: &Coverage) -> Span {
        Span {
            disk: Arc::clone(&self.log.disk),
            keys: self.log.keys.clone(),
            through: Reader::settled(&*self.log.disk),
            begin: covers.begin.clone(),
            frame: covers.frame,
            whole: covers.whole.clone(),
            end: covers.end.clone(),
        }
    }

    /// Makes this process the owner of the stream, until the result is dropped.
    fn own(&self) -> Result<owner::Ownership> {
        let local = Local::new(&self.config.state_dir, self.stream.as_str());
        let attempt = self.attempt();
        let taken = || Error::config(format!("{attempt}: already running in another process on this machine"));
        owner::acquire(&local)?.ok_or_else(taken)
    }

    /// Returns what an unfinished run of the same request covers, or `None` if the destination knows of no such run.
    ///
    /// # Errors
    /// Config, if a different request is unfinished, or if it used other filters.
    pub(super) async fn unfinished(&self, request: &str) -> Result<Option<Coverage>> {
        let side = open(self.config, self.configured, Side::Sink)?;
        let sink = side.sink.as_ref().ok_or_else(|| Error::bug(format!("open {}: no sink", self.stream)))?;
        let Some(record) = sink.inspect(&self.stream).await? else { return Ok(None) };
        let (verb, attempt, filter) = (self.verb, self.attempt(), self.filter());
        let covered = Coverage::read(&record.scope.extent);
        if self.force && covered.as_ref().is_none_or(|(covers, under)| covers.request != request || *under != filter) {
            if covered.is_none_or(|(_, under)| under != filter) {
                self.refuse_leftovers(&side).await?;
            }
            // The lock shows that no process of this machine continues the unfinished run. A process of another machine
            // fails at its next commit.
            let _owned = self.own()?;
            sink.forget(&self.stream, &record).await?;
            self.unregister().await;
            tracing::warn!(stream = %self.stream, "giving up the unfinished run at the destination");
            return Ok(None);
        }
        let Some((covers, under)) = covered else {
            return Err(Error::corrupt(format!(
                "{attempt}: driftless cannot read the destination's record of an unfinished {verb}; to give up that \
                 {verb}, add `--force`"
            )));
        };
        if covers.request != request {
            return Err(Error::config(format!(
                "{attempt}: `{}` is not finished at this destination; run it again to finish it, or give it up with \
                 `--force`",
                covers.request
            )));
        }
        if under != filter {
            return Err(Error::config(format!(
                "{attempt}: the unfinished run used other filters; set them again to finish it, or give it up with \
                 `--force`"
            )));
        }
        Ok(Some(covers))
    }

    /// Returns what the configured filter covers.
    fn filter(&self) -> String {
        let mut extent = self.configured.rules.extent();
        extent.sort_unstable();
        extent.dedup();
        extent.join("\n")
    }

    /// Opens a route from the journal to the destination. `past` has the changes, and `store` has the snapshot's items,
    /// if any. Puts `covers` and the filter into the route's scope. The destination stores the scope, so an interrupted
    /// run can continue.
    ///
    /// # Errors
    /// Config, if the destination cannot be opened.
    pub(super) fn route(
        &self,
        past: Arc<Past>,
        store: Arc<dyn Store>,
        tables: &[Arc<Table>],
        covers: &Coverage,
    ) -> Result<Route> {
        let place = format!("journal {}", self.log.name);
        let mut route =
            Route::between(self.config, self.configured, endpoint(&*self.configured.src, place, past, store))?;
        route.sink.only(tables)?;
        route.stream = self.stream.clone();
        route.local = Local::new(&self.config.state_dir, self.stream.as_str());
        route.scope.extent = covers.extent(&self.filter());
        // One lane applies all changes in their order, so each state in between is one that the source had.
        route.scope.lanes = 1;
        Ok(route)
    }

    /// Runs the pipeline until the destination has everything, and then removes the stream's record there. Returns
    /// false if told to stop before.
    ///
    /// # Errors
    /// The error that ended the pipeline.
    pub(super) async fn run(
        &self,
        route: Route,
        past: &Past,
        needs: u64,
        status: Shared,
        stop: watch::Receiver<bool>,
    ) -> Result<bool> {
        let ownership = self.own()?;
        let guard = self.refuse_live(&route).await?;
        self.register(needs).await;
        let (halt, halted) = watch::channel(false);
        let halting = tokio::spawn(until_either(past.done(), stop, halt));
        let (owner, configured) = (ownership.owner().clone(), self.configured);
        let mut pipeline = work::pipeline(&route, self.config, configured, owner, false, status, halted)?;
        pipeline.source = Arc::new(NoResync(Arc::clone(&pipeline.source)));
        pipeline.guard = guard;
        // `snapshot: diff` and `force` let `run` and `clone` write over existing data, but not `replay` and `restore`.
        pipeline.settings.starts_with_diff = false;
        pipeline.settings.force = false;
        if self.over {
            pipeline.sink = Arc::new(KeepExisting(Arc::clone(&pipeline.sink)));
            pipeline.sink_store = Arc::new(NoScan(Arc::clone(&pipeline.sink_store)));
        }
        if let Some(sink) = &route.sink.sink {
            self.mark_replica(sink.as_ref(), ownership.owner()).await?;
        }
        let (_asks, mut repairs) = tokio::sync::mpsc::channel(1);
        let result = pipeline.run(&mut repairs).await;
        // Mark the replica again. After the first mark, the replica's own pipeline may have compared both sides before
        // our last writes arrived.
        if let Some(sink) = &route.sink.sink {
            let told = self.mark_replica(sink.as_ref(), ownership.owner()).await;
            if result.is_ok() {
                told?;
            }
        }
        halting.abort();
        let sink = Arc::clone(&pipeline.sink);
        drop(pipeline);
        if let Err(error) = result {
            // The stream left no record, so no later run will need the journal.
            if matches!(sink.inspect(&self.stream).await, Ok(None)) {
                self.unregister().await;
            }
            return Err(self.explained(error, past));
        }
        if !*past.done().borrow() {
            return Ok(false);
        }
        if let Some(record) = sink.inspect(&self.stream).await? {
            if record.owner != *ownership.owner() {
                return Err(Error::fenced(format!("{}: another process has claimed it", self.attempt())));
            }
            sink.forget(&self.stream, &record).await?;
        }
        self.unregister().await;
        Ok(true)
    }

    /// Explains to the operator why the pipeline ended.
    fn explained(&self, error: Error, past: &Past) -> Error {
        if let Some(wrong) = past.wrong() {
            return wrong.during(self.attempt());
        }
        if error.fault() != Fault::Corrupt || self.verb != "replay" {
            return error.during(self.attempt());
        }
        Error::corrupt(format!(
            "{}: the destination does not hold the state at `--from`; create that state first with `driftless restore \
             --at` ({error})",
            self.attempt()
        ))
    }

    /// Registers the stream as a reader of the journal, so that retention keeps the segments that the stream needs.
    async fn register(&self, needs: u64) {
        let cursor = Cursor::new(self.stream.to_string(), needs, RealClock::default().wall());
        let written = self.reading(move |disk, _| cursor.write(&**disk)).await;
        if let Err(error) = written {
            tracing::warn!(
                %error,
                "could not register as a reader of the journal; the journal may remove changes that are still needed"
            );
        }
    }

    async fn unregister(&self) {
        let name = self.stream.to_string();
        if let Err(error) = self.reading(move |disk, _| Cursor::remove(&**disk, &name)).await {
            tracing::warn!(
                %error,
                "could not remove this command from the readers of the journal; the journal keeps changes that no \
                 reader needs"
            );
        }
    }
}

/// Sets `halt` when the destination has everything (`done`), or when `stop` is set.
async fn until_either(mut done: watch::Receiver<bool>, mut stop: watch::Receiver<bool>, halt: watch::Sender<bool>) {
    tokio::select! {
        done = done.wait_for(|done| *done) => drop(done),
        stop = stop.wait_for(|stop| *stop) => drop(stop),
    }
    halt.send_replace(true);
    // Do not drop `halt` before the caller aborts this task.
    std::future::pending::<()>().await;
}

/// Finds a time or position in a journal. Returns `None` if the journal does not reach back that far.
///
/// # Errors
/// Config, if the time is in the future. Those of [`Bound::sought`], and of reading the journal.
pub(super) fn seek(bound: &Bound, disk: &Arc<dyn Disk>, keys: &Keys, through: u64) -> Result<Option<Place>> {
    if matches!(bound, Bound::Time(time) if *time > RealClock::default().wall()) {
        return Err(Error::config(format!("find {bound} in the journal: that time is in the future")));
    }
    match place(disk, keys, &bound.sought(disk, keys)?, through) {
        // The journal does not know what happened before it was created.
        Ok(found) if found.latest == 0 && matches!(bound, Bound::Time(time) if *time < reach(disk)?.0) => Ok(None),
        Err(error) if error.fault() == Fault::PositionLost => Ok(None),
        found => found.map(Some),
    }
}

/// Returns when a journal was created, by its writer's clock, and its latest commit time. An unknown time is 0.
pub(super) fn reach(disk: &Arc<dyn Disk>) -> Result<(Micros, Micros)> {
    let segments = list(disk)?;
    let made = segments.first().map_or(0, |first| first.made);
    Ok((made, segments.iter().map(|segment| segment.latest).max().unwrap_or(0)))
}

/// Reads a speed: `max`, or a factor such as `10x`.
///
/// # Errors
/// Config, for any other text.
pub(super) fn speed(text: &str) -> Result<Speed> {
    if text == "max" {
        return Ok(Speed::Max);
    }
    let times = text.strip_suffix('x').and_then(|times| times.parse::<f64>().ok());
    match times.filter(|times| times.is_finite() && *times > 0.0) {
        Some(times) => Ok(Speed::Times(times)),
        None => Err(Error::config(format!("read the speed {text:?}: write `max`, or a factor such as `10x`"))),
    }
}
