//! A route: both sides of a configured pipeline, the converter between them, and what the stream covers.
//!
//! Opening a route connects to nothing. So mistakes that can be found without a connection are found in all pipelines
//! before the first one starts.

use std::sync::Arc;

use driftless_core::convert::Converter;
use driftless_core::endpoint::{Endpoint, MIRRORED, PipelineOptions, Side};
use driftless_core::error::{Error, Fault, Result};
use driftless_core::model::{Layout, Scope, Slice, StreamId, Unseen};
use driftless_core::sink::Sink;
use driftless_core::source::Source;
use driftless_core::store::Store;
use driftless_core::timing::Timing;
use driftless_engine::clock::RealClock;
use driftless_engine::flow::live_cluster::{AskPromotions, Guard};
use driftless_teleport::audit;
use driftless_teleport::audit::conversion::Conversion;
use driftless_teleport::filter::StreamFilter;
use driftless_teleport::filter::rules::Profile;

use crate::config::{Config, Enabled, Lanes, Pipeline};
use crate::ops::local::Local;
use crate::ops::{opposite, shared};
use crate::registry::{bodies, converter, events};

/// A source of changes, and a store with the current rows of the same tables or keys. Both are unfiltered.
pub type Followed = (Arc<dyn Source>, Arc<dyn Store>);

/// Everything that a command needs to know about one pipeline.
pub struct Route {
    /// Stream name.
    pub stream: StreamId,
    /// The source of the changes.
    pub source: Endpoint,
    /// The destination of the changes.
    pub sink: Endpoint,
    /// The source, opened as a destination so that its promotion mark can be read. `None` in three cases: the source is
    /// lost, the source is a past state from a journal, or a side is a topic.
    pub source_as_sink: Option<Endpoint>,
    /// The source's rows, unfiltered. If the source is a topic, this store has only the auth servers' heartbeats, from
    /// all partitions. `None` if the source is a past state from a journal.
    pub whole_source: Option<Arc<dyn Store>>,
    /// The destination's rows, including those that the stream's filter hides.
    pub whole_sink: Option<Arc<dyn Store>>,
    /// Whether the user lets driftless write over a live cluster.
    pub overwrites: bool,
    /// Whether the stream refreshes a running test cluster. If so, auth servers may use the destination meanwhile.
    pub refreshes: bool,
    /// Converts between the two backends.
    pub converter: Arc<dyn Converter>,
    /// What the stream covers, and its number of lanes.
    pub scope: Scope,
    /// Whether the configuration sets no fixed number of `lanes`. If so, an existing stream keeps its recorded number.
    pub keeps_lanes: bool,
    /// The pipeline's directory for local state.
    pub local: Local,
    /// The topic partition that this stream copies. Set only if the pipeline has one stream per partition.
    slice: Option<Slice>,
    /// Wraps the source to announce uploaded recordings and to convert events. Set only for an audit pipeline.
    audit: Option<Arc<audit::source::SourceWrapper>>,
    /// The periods, and the limits for an answer.
    pub timing: Timing,
}

impl Route {
    /// Opens both sides of a pipeline.
    ///
    /// # Errors
    /// Config, with the pipeline's name and side.
    pub fn open(config: &Config, pipeline: &Pipeline) -> Result<Self> {
        Self::open_through(config, pipeline, false, &mut |(source, _)| Ok(source))
    }

    /// Opens both sides of a pipeline. The callback `through` gets the unfiltered source, and returns the source that
    /// the stream reads. If `is_lost` is set, every request to the source fails at once.
    ///
    /// # Errors
    /// Those of [`Route::open`] and of `through`.
    pub fn open_through(
        config: &Config,
        pipeline: &Pipeline,
        is_lost: bool,
        through: &mut dyn FnMut(Followed) -> Result<Arc<dyn Source>>,
    ) -> Result<Self> {
        let mut source = open(config, pipeline, Side::Source).map_err(|error| named(error, config, pipeline))?;
        if is_lost {
            source.mark_lost();
        }
        let followed = source.source.take().zip(source.followed.clone());
        source.source = followed.map(through).transpose()?;
        let whole_source = source.topic().map(|topic| topic.heartbeats()).or_else(|| source.store.clone());
        // If either side is a topic, `promote` never marks the source.
        let source_as_sink = (!pipeline.has_topic() && !is_lost).then(|| open_as_sink(config, pipeline)).transpose();
        let source_as_sink = source_as_sink.map_err(|error| named(error, config, pipeline))?;
        let conversion = conversion(pipeline)?;
        let route = Self::converted(config, pipeline, source, conversion.clone())?;
        let mut route = Self { whole_source, source_as_sink, ..route };
        if pipeline.is_audit {
            route.wrap_audit(conversion)?;
        }
        if let (Some(sink), Some(store)) = (&route.sink.sink, &route.source.followed) {
            sink.attach_source(store);
        }
        Ok(route)
    }

    /// Opens a route to the pipeline's destination from `source`, which reads a past state from a journal.
    ///
    /// # Errors
    /// Those of [`Route::open`]. Config, if audit events would have to be converted for another backend.
    pub fn between(config: &Config, pipeline: &Pipeline, source: Endpoint) -> Result<Self> {
        if conversion(pipeline)?.is_some() {
            return Err(Error::config(format!(
                "cannot restore or replay {}: these commands cannot convert audit events for another backend; use a \
                 destination of type {}",
                pipeline.name, source.backend
            )));
        }
        Self::converted(config, pipeline, source, None)
    }

    fn converted(
        config: &Config,
        pipeline: &Pipeline,
        mut source: Endpoint,
        conversion: Option<Arc<Conversion>>,
    ) -> Result<Self> {
        let mut sink = open(config, pipeline, Side::Sink).map_err(|error| named(error, config, pipeline))?;
        // No cluster can run on a topic.
        let whole_sink = sink.store.clone().filter(|_| !pipeline.dst.is_topic());
        let slice = pipeline.src.slice();
        if let Some(slice) = slice {
            sink.slice(slice, source.store.clone());
        }
        // A topic stores raw bodies in the encoding of the backend on the other side.
        let (from, to) = match source.layout {
            Layout::Raw if pipeline.src.is_topic() => (sink.backend, sink.backend),
            Layout::Raw if pipeline.dst.is_topic() => (source.backend, source.backend),
            _ => (source.backend, sink.backend),
        };
        filter(pipeline, &mut source, &mut sink).map_err(|error| named(error, config, pipeline))?;
        Ok(Self {
            stream: StreamId::new(pipeline.name.as_str()),
            converter: match conversion {
                Some(conversion) => conversion,
                None => converter(from, to, source.layout, &sink.largest())?,
            },
            scope: scope(pipeline),
            keeps_lanes: pipeline.lanes == Lanes::Auto,
            local: Local::new(&config.state_dir, &pipeline.name),
            source,
            sink,
            source_as_sink: None,
            whole_source: None,
            whole_sink,
            overwrites: config.overwrite_live_cluster,
            refreshes: pipeline.rules.profile == Some(Profile::TestCluster),
            slice,
            audit: None,
            timing: config.timing,
        })
    }

    /// Puts the wrappers of an audit pipeline around both sides.
    fn wrap_audit(&mut self, conversion: Option<Arc<Conversion>>) -> Result<()> {
        let (source, sink) = (&mut self.source, &mut self.sink);
        let table = conversion.as_ref().map(|conversion| conversion.sink.table());
        if let Some(table) = table {
            sink.sink = sink.sink.take().map(|sink| audit::sink::sink(sink, table));
        }
        for store in [&mut sink.store, &mut sink.followed] {
            *store = store.take().map(|store| audit::sink::store(store, table));
        }
        let edge = audit::source::SourceWrapper::new(events(source.backend)?, conversion);
        source.source = source.source.take().map(|source| edge.source(source));
        for store in [&mut source.store, &mut source.followed] {
            *store = store.take().map(|store| edge.store(store));
        }
        self.audit = Some(edge);
        Ok(())
    }

    /// Calls `announce` with the session id of each `session.upload` event in the tail, before the engine gets the
    /// event. After a restart, it may announce an event again. Does nothing unless the pipeline copies audit events.
    pub fn announce_to(&mut self, announce: Arc<dyn Fn(&str) + Send + Sync>) {
        if let Some(edge) = &self.audit {
            edge.announce_to(announce);
        }
    }

    /// Returns the guard that keeps the stream from writing over a live cluster. Returns `None` if the user lets
    /// driftless write over one.
    pub fn guard(&self) -> Option<Guard> {
        let sink = self.whole_sink.clone().filter(|_| !self.overwrites)?;
        let source = self.source_as_sink.as_ref().map(Endpoint::ask_promotion);
        let promotions = AskPromotions { sink: self.sink.ask_promotion(), source };
        let (stream, converter) = (self.stream.clone(), Arc::clone(&self.converter));
        let clock = Arc::new(RealClock::default());
        let (source, timeout) = (self.whole_source.clone(), self.timing.limits.answer);
        let guard = Guard::new(stream, converter, promotions, source, sink, clock, timeout).within(self.slice);
        Some(if self.refreshes { guard.without_heartbeats() } else { guard })
    }

    /// Returns a text that names both sides by backend and place, in one line each.
    pub fn sides(&self) -> String {
        format!("{}\n{}\n", self.source.describe(), self.sink.describe())
    }

    /// Fails if the pipeline's state folder records a different source or destination. This happens if two
    /// configuration files use the same `state_dir` and the same name, for example because neither sets `name`.
    ///
    /// # Errors
    /// Config, with the sides that the state folder records.
    pub fn refuse_other_sides(&self) -> Result<()> {
        let (known, ours) = (self.local.sides(), self.sides());
        if known.is_empty() || known == ours {
            return Ok(());
        }
        let in_one_line = |sides: &str| sides.trim_end().replace('\n', " to ");
        Err(Error::config(format!(
            "cannot use the state folder of {}: its pipeline copies {}, but this configuration copies {}; give one \
             of the two configuration files another `name`",
            self.stream,
            in_one_line(&known),
            in_one_line(&ours)
        )))
    }

    /// Asks both sides for their identity before anything is claimed. This detects an unreachable host, a wrong
    /// password, and a source that is also the destination. If the destination already has a record of the stream, the
    /// call succeeds even if the source is down or refuses the login. The stream then waits for the source later.
    ///
    /// # Errors
    /// Config, if both sides are the same database, or replicas of one global table. Otherwise the error of the side
    /// that did not answer.
    pub async fn connect(&mut self) -> Result<()> {
        self.sink.create_database().await?;
        let sink = self.sink.identity().await?;
        if let Some(guard) = self.guard() {
            // If the destination was promoted, fail now instead of waiting for the old source.
            guard.refuse_promoted().await?;
        }
        self.keep_lanes().await?;
        let source = match self.source.identity().await {
            Ok(source) => source,
            Err(error) if matches!(error.fault(), Fault::Transient | Fault::Refused) => match &self.sink.sink {
                Some(sink) if sink.inspect(&self.stream).await?.is_some() => return Ok(()),
                _ => return Err(error),
            },
            Err(error) => return Err(error),
        };
        if source.is_some() && source == sink {
            return Err(Error::config(format!(
                "cannot open {}: `src` and `dst` are the same database; choose another destination",
                self.stream
            )));
        }
        if let Some(place) = &sink {
            opposite::refuse(self, place).await?;
        }
        if self.source.mirrors(&self.sink).await? {
            return Err(Error::config(format!("cannot open {}: {}; {}", self.stream, MIRRORED.0, MIRRORED.1)));
        }
        Ok(())
    }

    /// Returns the data on both sides that driftless does not copy or compare; see [`Endpoint::unseen`].
    ///
    /// # Errors
    /// When a side does not answer.
    pub async fn unseen(&self, count: bool) -> Result<Vec<Unseen>> {
        let mut all = self.source.unseen(count).await?;
        all.extend(self.sink.unseen(count).await?);
        Ok(all)
    }

    /// Logs which data the copy will lack, if both sides answer.
    pub async fn warn_of_unseen(&self) {
        for unseen in self.unseen(false).await.unwrap_or_default() {
            tracing::warn!(stream = %self.stream, mend = unseen.advice, "{}", unseen.what);
        }
    }

    /// Uses the number of lanes that the destination has recorded, unless the configuration sets a number. The default
    /// may differ in a new release, and an existing stream can change its number of lanes only after a drain.
    ///
    /// # Errors
    /// When the destination does not answer.
    pub async fn keep_lanes(&mut self) -> Result<()> {
        if let (true, Some(sink)) = (self.keeps_lanes, &self.sink.sink)
            && let Some(record) = sink.inspect(&self.stream).await?
        {
            self.scope.lanes = record.scope.lanes;
        }
        Ok(())
    }
}

/// Returns the sink of a side.
///
/// # Errors
/// Bug, if the side was not opened as a destination.
pub(super) fn sink_of(side: &Endpoint) -> Result<&dyn Sink> {
    side.sink.as_deref().ok_or_else(|| Error::bug("cannot use a destination: it is not open for writing"))
}

/// Returns the conversion of a pipeline that copies audit events between two backends.
fn conversion(pipeline: &Pipeline) -> Result<Option<Arc<Conversion>>> {
    let (source, sink) = (pipeline.src.backend(), pipeline.dst.backend());
    if !pipeline.is_audit || source == sink {
        return Ok(None);
    }
    let retention = pipeline.dst.audit_retention();
    Ok(Some(Arc::new(Conversion { source: events(source)?, sink: events(sink)?, retention })))
}

/// Wraps both sides in the stream's filter. The source then returns filtered rows. The destination returns only rows
/// that the filter could have produced.
fn filter(pipeline: &Pipeline, source: &mut Endpoint, sink: &mut Endpoint) -> Result<()> {
    if source.layout != Layout::Teleport {
        return Ok(());
    }
    let edge = StreamFilter::new(&pipeline.name, &pipeline.rules, bodies(source.backend)?, bodies(sink.backend)?)?;
    source.source = source.source.take().map(|source| edge.source(source));
    for store in [&mut source.store, &mut source.followed] {
        *store = store.take().map(|store| edge.source_store(store));
    }
    for store in [&mut sink.store, &mut sink.followed] {
        *store = store.take().map(|store| edge.sink_store(store));
    }
    Ok(())
}

/// Opens one side of a pipeline. A source that several pipelines share is opened under one name for all of them; see
/// [`shared::leader`].
///
/// # Errors
/// Config if the side's keys in the configuration are wrong.
pub fn open(config: &Config, pipeline: &Pipeline, side: Side) -> Result<Endpoint> {
    let (settings, name) = match side {
        Side::Source => (&pipeline.src, shared::leader(config, pipeline)),
        Side::Sink => (&pipeline.dst, &pipeline.name[..]),
    };
    settings.open(&pipeline_options(config, pipeline, name), side)
}

/// Opens the source of a pipeline as a destination, as the reversed pipeline would.
fn open_as_sink(config: &Config, pipeline: &Pipeline) -> Result<Endpoint> {
    let options = pipeline_options(config, pipeline, &pipeline.name);
    pipeline.src.open(&PipelineOptions { source: &*pipeline.dst, sink: &*pipeline.src, ..options }, Side::Sink)
}

fn pipeline_options<'a>(config: &Config, pipeline: &'a Pipeline, name: &'a str) -> PipelineOptions<'a> {
    PipelineOptions {
        name,
        source: &*pipeline.src,
        sink: &*pipeline.dst,
        state_dir: config.state_dir.join(name),
        memory: config.memory_of_one(),
        parallel: pipeline.parallel,
        max_retained: pipeline.max_retained,
        manage: pipeline.manage,
        readers: pipeline.shares.len(),
        journaled: shared::is_journaled(pipeline),
    }
}

/// Adds the pipeline's name to an error if there are several pipelines.
fn named(error: Error, config: &Config, pipeline: &Pipeline) -> Error {
    let name = Slice::pipeline(&pipeline.name);
    let is_alone = config.pipelines.iter().all(|other| Slice::pipeline(&other.name) == name);
    if is_alone { error } else { error.about(format!("pipeline {name}")) }
}

/// Returns the scope of a stream. Destinations compare its strings with those that they have stored, so their
/// form must never change.
fn scope(pipeline: &Pipeline) -> Scope {
    let (src, dst) = (&*pipeline.src, &*pipeline.dst);
    let mut extent = pipeline.rules.extent();
    extent.extend(src.traits().extent);
    // The order in the configuration makes no difference.
    extent.sort_unstable();
    extent.dedup();
    let is_journaled = pipeline.journal.enabled != Enabled::Off;
    let lanes = match pipeline.lanes {
        Lanes::Fixed(lanes) => lanes,
        Lanes::Auto if is_journaled => dst.lanes(src),
        Lanes::Auto => 1,
    };
    let (place, rules) = (dst.written_part(src), pipeline.rules.layout());
    let slice = src.slice().map(|slice| format!(", {slice}")).unwrap_or_default();
    let layout = format!("{} {} {}{place}{rules}{slice}", src.layout(), src.backend(), dst.backend());
    Scope { layout, extent: extent.join("\n"), lanes }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config;

    struct Nothing;

    impl driftless_core::yaml::Environment for Nothing {
        fn variable(&self, _: &str) -> Option<String> {
            None
        }

        fn file(&self, _: &std::path::Path) -> Result<String, String> {
            Err("there is no such file".into())
        }
    }

    fn scope_of(rest: &str) -> Scope {
        let yaml = format!("src: {{type: sqlite, path: /a}}\ndst: {{type: sqlite, path: /b}}\n{rest}");
        let config = config::parse("clone.yaml", &yaml, &Nothing).unwrap();
        scope(&config.pipelines[0])
    }

    #[test]
    fn recorded_scope_texts_are_stable() {
        let scope = scope_of("exclude: [/b/, /a/, /b/]\n");
        assert_eq!(scope.layout, "teleport sqlite sqlite");
        assert_eq!(scope.extent, "not \"/a/\"\nnot \"/b/\"");
        assert_eq!(scope.lanes, 1);
        assert_eq!(scope_of("lanes: 4\n").lanes, 4);
        let tables = |rest: &str, layout: &str| {
            let side = |name: &str| format!("{{type: dynamodb, table_name: {name}, layout: {layout}}}");
            let yaml = format!("src: {}\ndst: {}\n{rest}", side("one"), side("two"));
            let config = config::parse("clone.yaml", &yaml, &Nothing).unwrap();
            super::scope(&config.pipelines[0]).lanes
        };
        assert_eq!(tables("", "teleport"), 4);
        assert_eq!([tables("", "raw"), tables("journal: {enabled: false}\n", "teleport")], [1, 1]);
        assert_ne!(scope_of("").extent, scope.extent);
        let etcd = |yaml: &str| {
            let config = config::parse("clone.yaml", yaml, &Nothing).unwrap();
            super::scope(&config.pipelines[0])
        };
        let raw = "layout: raw, peers: ['localhost:";
        let moved =
            etcd(&format!("src: {{type: etcd, {raw}1'], prefix: /a/}}\ndst: {{type: etcd, {raw}2'], prefix: b}}\n"));
        assert_eq!((&moved.layout[..], &moved.extent[..]), ("raw etcd etcd, under \"b\"", "prefix \"/a/\""));
        let same = etcd(&format!("src: {{type: etcd, {raw}1'], prefix: /a/}}\ndst: {{type: etcd, {raw}2']}}\n"));
        assert_eq!(same.layout, "raw etcd etcd, under \"/a/\"");
        // The destination refuses another layout. So the layout holds every setting that would leave data behind if it
        // changed.
        let other = scope_of("profile: test-cluster\nrename: {from: /a/, to: /b/}\n");
        assert_eq!(other.layout, "teleport sqlite sqlite, profile test-cluster, \"/a/\" renamed to \"/b/\"");
        assert_eq!(other.extent, "classes 1");
    }
}
