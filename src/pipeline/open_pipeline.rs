//! A route: both sides of a configured pipeline, the converter between them, and what the pipeline covers.
//!
//! Opening a route connects to nothing. So mistakes that can be found without a connection are found in all pipelines
//! before the first one starts.

use std::sync::Arc;

use driftless_core::append_only_policy::AppendOnlyPolicy;
use driftless_core::convert::{ItemCodec, RowConverter};
use driftless_core::endpoint::{EndpointSettings, OpenedSink, OpenedSource, are_mirrored};
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{
    ChangeBatch, ChangeEdit, DataLayout, EventRetention, PipelineId, PipelineRecord,
    StoredPipelineSettings, TopicPartition, UnixMicros, UnverifiedData,
};
use driftless_core::row_store::RowStore;
use driftless_core::row_transform::RowTransform;
use driftless_core::source::Source;
use driftless_core::timing_settings::TimingSettings;
use driftless_engine::replication_mode::ReplicationMode;
use driftless_lifecycle::TimelineId;
use driftless_teleport::audit::audit_retention::{AuditLogEndpoint, AuditRetention};
use driftless_teleport::audit::event_conversion::AuditEventConverter;
use driftless_teleport::filter::filter_rules::FilterProfile;
use driftless_teleport::live_cluster_guard::{ClusterStore, GuardedStore, RunningClusterDetector};
use driftless_teleport::test_cluster_check::TestClusterCheck;
use driftless_teleport::{audit, filter};

use crate::config::SnapshotConfig;
use crate::config::unreadable_source::{UNKNOWN, UnreadableSource};
use crate::config::{Config, JournalEnablement, LaneCount, PipelineConfig};
use crate::registry::{codec, converter, events};
use crate::sites::cluster_sites::ClusterSites;
use crate::sites::write_guard::{
    DestinationGuard, DestinationWritePermit, PrimaryOnlySource, ReplicaEnrollment,
};
use crate::state_dir::StateDir;

/// A source of changes, and a store with the current rows of the same tables or keys. Both are unfiltered.
pub(crate) type FollowedSource = (Arc<dyn Source>, Arc<dyn RowStore>);

/// Everything that a command needs to know about one pipeline.
pub(crate) struct OpenPipeline {
    /// Pipeline name.
    pub id: PipelineId,
    /// The pipeline's configuration.
    pub pipeline: PipelineConfig,
    /// The source of the changes.
    pub source: OpenedSource,
    /// The destination of the changes.
    pub sink: OpenedSink,
    /// Why the pipeline may write to its destination.
    pub permit: DestinationWritePermit,
    /// Whether a copy may end the promotion of its destination.
    pub overwrites_primary: bool,
    /// Whether it claims the pipeline without waiting for the owner's silence.
    pub takes_over: bool,
    /// The source's rows, unfiltered. If the source is a topic, this store has only the auth servers' heartbeats, from
    /// all partitions. `None` if the source is a past state from a journal.
    pub whole_source: Option<Arc<dyn RowStore>>,
    /// The destination's rows, including those that the pipeline's filter hides.
    pub whole_sink: Arc<dyn RowStore>,
    /// Whether the user lets driftless write under running auth servers.
    pub overwrites: bool,
    /// Whether the user has confirmed that the auth servers of the destination are stopped.
    are_servers_stopped: bool,
    /// Decode the items of the source and of the destination. Set only if they hold a cluster's state.
    pub codecs: Option<[Arc<dyn ItemCodec>; 2]>,
    /// Set if the source is a log whose events the sink must keep.
    pub append_only: Option<Arc<dyn AppendOnlyPolicy>>,
    /// Converts between the two backends.
    pub converter: Arc<dyn RowConverter>,
    /// What the pipeline covers, and its number of lanes.
    pub scope: StoredPipelineSettings,

    /// The pipeline's directory for local state.
    pub local: StateDir,

    /// Announces uploaded recordings, and converts events. Set only for an audit pipeline.
    audit: Option<Arc<audit::source_transform::AuditSourceTransform>>,
    /// The periods, and the limits for an answer.
    pub timing: TimingSettings,
    /// The pipeline's share of `memory`, in bytes.
    pub memory: usize,
}

impl OpenPipeline {
    /// Opens both sides of a pipeline.
    ///
    /// # Errors
    /// Config, with the pipeline's name and side.
    pub(crate) fn open(config: &Config, pipeline: &PipelineConfig) -> Result<Self> {
        Self::open_through(config, pipeline, false, &mut |(source, _)| Ok(source))
    }

    /// Opens both sides of a pipeline. The callback `through` gets the unfiltered source, and returns the source that
    /// the pipeline reads. If `is_lost` is set, every request to the source fails at once.
    ///
    /// # Errors
    /// Those of [`OpenPipeline::open`] and of `through`.
    pub(crate) fn open_through(
        config: &Config,
        pipeline: &PipelineConfig,
        is_lost: bool,
        through: &mut dyn FnMut(FollowedSource) -> Result<Arc<dyn Source>>,
    ) -> Result<Self> {
        let mut source = config
            .open_source(pipeline)
            .map_err(|error| named(error, config, pipeline))?;
        if is_lost {
            source.mark_lost();
        }
        let sites = (!pipeline.dst.is_topic())
            .then(|| ClusterSites::open(config, pipeline))
            .transpose();
        let mut sites = sites.map_err(|error| named(error, config, pipeline))?;
        if let Some(sites) = &mut sites {
            if is_lost
                || pipeline
                    .leader
                    .as_deref()
                    .unwrap_or(pipeline)
                    .src
                    .is_topic()
                    && !pipeline.is_reversed()
            {
                sites.backends[pipeline.direction.source] = None;
            } else if pipeline.leader.is_none() && !config.permissions.overwrite_live_cluster {
                source.source = Arc::new(PrimaryOnlySource {
                    source: source.source,
                    sites: Arc::new(sites.clone()),
                    direction: pipeline.direction,
                });
            }
        }
        source.source = through((source.source, Arc::clone(&source.followed)))?;
        let whole_source = Some(
            source
                .topic
                .as_ref()
                .map_or_else(|| Arc::clone(&source.store), |topic| topic.heartbeats()),
        );
        let conversion = conversion(pipeline)?;
        let route = Self::converted(config, pipeline, source, conversion.clone())?;
        let permit = sites.map_or(DestinationWritePermit::Granted, |sites| {
            DestinationWritePermit::Replica(sites.into(), pipeline.destination())
        });
        let mut route = Self {
            whole_source,
            permit,
            ..route
        };
        if pipeline.rules.pseudonyms.is_some() {
            route
                .source
                .transform(&(Arc::new(filter::PseudonymizedKeyStore) as Arc<dyn RowTransform>));
        }
        if route.is_cluster()
            && pipeline.direction.timeline != TimelineId::INITIAL
            && pipeline.src.backend() != pipeline.dst.backend()
            && !pipeline.src.is_topic()
            && let Ok(former) = config.open_source_as_sink(pipeline)
        {
            let largest = former
                .capacity
                .map(|capacity| capacity.largest)
                .unwrap_or_default();
            let earlier = converter(
                pipeline.dst.registration(),
                pipeline.src.registration(),
                DataLayout::Cluster,
                &largest,
            )?;
            route
                .sink
                .transform(&(Arc::new(UncopiedItemFilter(earlier)) as Arc<dyn RowTransform>));
        }
        let is_converted = conversion.is_some();
        if pipeline.is_audit() {
            route.adapt_to_audit(conversion)?;
        }
        if !is_converted {
            route.sink.sink.attach_source(&route.source.followed);
        }
        Ok(route)
    }

    /// Opens a route to the pipeline's destination from `source`, which reads a past state from a journal.
    ///
    /// # Errors
    /// Those of [`OpenPipeline::open`]. Config, if audit events would have to be converted for another backend.
    pub(crate) fn between(
        config: &Config,
        pipeline: &PipelineConfig,
        source: OpenedSource,
    ) -> Result<Self> {
        if conversion(pipeline)?.is_some() {
            return Err(Error::config(format!(
                "cannot restore or replay {}: these commands cannot convert audit events for another backend; use a \
                 destination of type {}",
                pipeline.name,
                pipeline.src.backend()
            )));
        }
        Self::converted(config, pipeline, source, None)
    }

    /// Opens a route on which `pipeline` itself, with the lanes that it has, reads `src` instead of its source.
    pub(crate) async fn reading(
        config: &Config,
        pipeline: &PipelineConfig,
        src: Arc<dyn EndpointSettings>,
    ) -> Result<Self> {
        let copy = PipelineConfig {
            src,
            lanes: LaneCount::Auto,
            ..pipeline.clone()
        };
        let mut route = Self {
            scope: scope(pipeline),
            ..Self::between(config, &copy, config.open_source(&copy)?)?
        };
        route.keep_lanes().await.map(|()| route)
    }

    fn converted(
        config: &Config,
        pipeline: &PipelineConfig,
        mut source: OpenedSource,
        conversion: Option<Arc<AuditEventConverter>>,
    ) -> Result<Self> {
        let mut sink = config
            .open_sink(pipeline)
            .map_err(|error| named(error, config, pipeline))?;
        let whole_sink = Arc::clone(&sink.store);
        let src = &*pipeline.src;
        let dst = &*pipeline.dst;
        let layout = pipeline.src.layout();
        if let Some(slice) = src.slice() {
            if layout == DataLayout::Raw {
                sink.follow_tables_of(&source.store);
            }
            sink.followed = Arc::clone(&sink.store);
            sink.transform(&(Arc::new(slice) as Arc<dyn RowTransform>));
        }
        // A topic stores raw bodies in the encoding of the backend on the other side.
        let (from, to) = match layout {
            DataLayout::Raw if src.is_topic() => (dst, dst),
            DataLayout::Raw if dst.is_topic() => (src, src),
            _ => (src, dst),
        };
        let codecs = if layout == DataLayout::Cluster {
            Some([codec(src)?, codec(dst)?])
        } else {
            None
        };
        if let Some([of_source, of_sink]) = codecs.clone() {
            let filters = filter::transforms(&pipeline.name, &pipeline.rules, of_source, of_sink);
            let [of_source, of_sink] = filters.map_err(|error| named(error, config, pipeline))?;
            source.transform(&of_source);
            sink.transform(&of_sink);
        }
        let largest = sink
            .capacity
            .as_ref()
            .map(|capacity| capacity.largest.clone())
            .unwrap_or_default();
        Ok(Self {
            pipeline: pipeline.clone(),
            id: PipelineId::new(pipeline.name.as_str()),
            converter: match conversion {
                Some(conversion) => conversion,
                None => converter(from.registration(), to.registration(), layout, &largest)?,
            },
            scope: scope(pipeline),

            local: StateDir::new(&config.state_dir, &pipeline.name),
            permit: DestinationWritePermit::NoPrimary(sink.clone().into()),
            overwrites_primary: config.permissions.overwrite_live_cluster,
            takes_over: false,
            source,
            sink,
            whole_source: None,
            whole_sink,
            overwrites: config.permissions.overwrite_live_cluster,
            are_servers_stopped: config.permissions.servers_stopped,
            codecs,
            audit: None,
            append_only: None,
            timing: config.timing,
            memory: config.memory_share(),
        })
    }

    /// Adapts both sides to audit events.
    fn adapt_to_audit(&mut self, conversion: Option<Arc<AuditEventConverter>>) -> Result<()> {
        if let Some(table) = conversion
            .as_ref()
            .map(|conversion| conversion.sink.table())
        {
            self.sink.transform(
                &(Arc::new(audit::sink_transform::AuditEventLookup(Arc::clone(table)))
                    as Arc<dyn RowTransform>),
            );
        }
        let PipelineConfig { src, dst, .. } = &self.pipeline;
        self.append_only = Some(Arc::new(AuditRetention {
            source: AuditLogEndpoint {
                events: events(&**src)?,
                retention: src.audit_retention().unwrap_or(EventRetention::USUAL),
            },
            sink: AuditLogEndpoint {
                events: events(&**dst)?,
                retention: self.pipeline.retention().unwrap_or(EventRetention::USUAL),
            },
            is_converted: conversion.is_some(),
            can_overwrite: dst.expires_events(),
        }));

        let transform = audit::source_transform::AuditSourceTransform::new(
            events(&*self.pipeline.src)?,
            conversion,
        );
        self.source
            .transform(&(Arc::clone(&transform) as Arc<dyn RowTransform>));
        self.audit = Some(transform);
        Ok(())
    }

    /// Makes each scan of an audit log leave out the events from before `since`.
    pub(crate) fn scan_events_since(&self, since: UnixMicros) {
        if let Some(audit) = &self.audit {
            audit.scan_since(since);
        }
    }

    /// Whether the pipeline copies the state of a Teleport cluster.
    pub(crate) fn is_cluster(&self) -> bool {
        self.pipeline.dst.layout() == DataLayout::Cluster
    }

    /// Returns the codecs of both sides, or fails if they hold no cluster's state.
    pub(crate) fn codecs(&self) -> Result<&[Arc<dyn ItemCodec>; 2]> {
        self.codecs.as_ref().ok_or_else(|| {
            Error::config(format!(
                "cannot use {}: it copies no cluster's state",
                self.id
            ))
        })
    }

    /// Returns what becomes of rows that only the destination has.
    pub(crate) fn mode(&self) -> ReplicationMode {
        if self.pipeline.is_audit() {
            ReplicationMode::Append
        } else {
            ReplicationMode::Mirror
        }
    }

    /// Calls `announce` with the session id of each announcing event in the tail, before the engine gets the
    /// event. After a restart, it may announce an event again. Does nothing unless the pipeline copies audit events.
    pub(crate) fn announce_to(&mut self, announce: Arc<dyn Fn(&str) + Send + Sync>) {
        if let Some(edge) = &self.audit {
            edge.announce_to(announce);
        }
    }

    /// Returns the guard that keeps the pipeline from writing over a live cluster, as far as the user
    /// does not allow that.
    pub(crate) fn guard(&self) -> DestinationGuard {
        DestinationGuard {
            pipeline: self.id.clone(),
            permit: if self.overwrites_primary {
                DestinationWritePermit::Granted
            } else {
                self.permit.clone()
            },
            servers: self.heartbeats(),
            test_cluster: self.test_cluster(),
        }
    }

    /// Returns the check before the first write to a test cluster, if the pipeline feeds one from a whole, live source.
    pub(crate) fn test_cluster(&self) -> Option<TestClusterCheck> {
        let pipeline = &self.pipeline;
        if pipeline.rules.profile.is_none() || pipeline.src.is_topic() || pipeline.dst.is_topic() {
            return None;
        }

        let [of_source, of_sink] = self.codecs.clone()?;
        Some(TestClusterCheck {
            source: ClusterStore {
                store: self.whole_source.clone()?,
                codec: of_source,
            },
            destination: ClusterStore {
                store: Arc::clone(&self.whole_sink),
                codec: of_sink,
            },
            may_be_in_use: pipeline.force || pipeline.snapshot == SnapshotConfig::Diff,
        })
    }

    /// Returns what a copy asks before its first write.
    pub(crate) fn enrollment(&self) -> Option<ReplicaEnrollment> {
        let DestinationWritePermit::Replica(sites, to) = &self.permit else {
            return None;
        };
        // The store of audit events has no record, and its guard asks that of the state.
        self.pipeline.leader.is_none().then(|| ReplicaEnrollment {
            pipeline: self.id.clone(),
            sites: Arc::clone(sites),
            to: *to,
            overwrites_primary: self.overwrites_primary,
        })
    }

    /// Returns the time of the newest heartbeat of an auth server in the replica.
    pub(crate) async fn last_heartbeat(&self) -> Result<Option<UnixMicros>> {
        match self.heartbeats() {
            Some(guard) => guard.last_heartbeat().await,
            None => Ok(None),
        }
    }

    /// Returns the reader of the auth servers' heartbeats. Returns `None` if the user lets driftless
    /// write under running ones.
    pub(crate) fn heartbeats(&self) -> Option<RunningClusterDetector> {
        // No cluster can run on a topic.
        if self.overwrites || self.sink.topic.is_some() {
            return None;
        }
        // Auth servers may use a test cluster while it is refreshed.
        let codecs = self
            .codecs
            .as_ref()
            .filter(|_| self.pipeline.rules.profile != Some(FilterProfile::TestCluster));
        let items = |store, side: usize| {
            Some(ClusterStore {
                store: Arc::clone(store),
                codec: Arc::clone(&codecs?[side]),
            })
        };
        let watched = GuardedStore {
            pipeline: self.id.clone(),
            is_source_promoted: self.pipeline.direction.timeline != TimelineId::INITIAL
                && self.whole_source.is_some(),
            are_servers_stopped: self.are_servers_stopped,
            sink_items: items(&self.whole_sink, 1),
            source_items: self.whole_source.as_ref().and_then(|store| items(store, 0)),
            slice: self.pipeline.src.slice(),
            source_timeout: self.timing.limits.answer,
        };
        Some(RunningClusterDetector::new(
            watched,
            codecs.map(|[of_source, _]| Arc::clone(of_source)),
        ))
    }

    /// Returns a text that names both sides by backend and place, in one line each.
    pub(crate) fn sides(&self) -> String {
        format!("{}\n{}\n", self.source.place, self.sink.place)
    }

    /// Fails if the pipeline's state folder records a different source or destination. This happens if two
    /// configuration files use the same `state_dir` and the same name, for example because neither sets `name`.
    ///
    /// # Errors
    /// Config, with the sides that the state folder records.
    pub(crate) fn refuse_other_sides(&self) -> Result<()> {
        let known = self.local.sides();
        let ours = self.sides();
        // The sides change places with each failback.
        let has_turned = self.pipeline.direction.timeline != TimelineId::INITIAL
            && known
                .lines()
                .any(|side| ours.lines().any(|own| own == side));
        if known.is_empty()
            || known == ours
            || has_turned
            || (UnreadableSource::is(&*self.pipeline.src)
                && known.lines().any(|side| side == self.sink.place))
        {
            return Ok(());
        }
        let in_one_line = |sides: &str| sides.trim_end().replace('\n', " to ");
        Err(Error::config(format!(
            "cannot use the state folder of {}: its pipeline copies {}, but this configuration copies {}; give one \
             of the two configuration files another `name`",
            self.id,
            in_one_line(&known),
            in_one_line(&ours)
        )))
    }

    /// Asks both sides for their identity before anything is claimed. This detects an unreachable host, a wrong
    /// password, and a source that is also the destination. If the destination already has a record of the pipeline,
    /// the call succeeds even if the source is down or refuses the login. The pipeline then waits for the source later.
    ///
    /// # Errors
    /// Config, if both sides are the same database, or replicas of one global table. Otherwise the error of the side
    /// that did not answer.
    pub(crate) async fn connect(&mut self) -> Result<()> {
        if let Some(database) = &self.sink.database
            && !database.exists().await?
        {
            // A mistake in `src` must leave nothing behind.
            self.source.inspector.identity().await?;
            self.source.store.begin().await?;
            database.create().await?;
        }
        let sink = self.sink.inspector.identity().await?;
        // If the destination was promoted, fail now instead of waiting for the old source.
        Box::pin(self.guard().permit.check(&self.id)).await?;
        self.keep_lanes().await?;
        let source = match self.source.inspector.identity().await {
            Ok(source) => source,
            Err(error) if matches!(error.kind(), ErrorKind::Transient | ErrorKind::Refused) => {
                return self
                    .sink
                    .sink
                    .inspect(&self.id)
                    .await?
                    .map(drop)
                    .ok_or(error);
            }
            Err(error) => return Err(error),
        };
        if source.is_some() && source == sink {
            let twins = if self.source.place == self.sink.place {
                ""
            } else {
                ". If they are two servers that report one id, give the destination its own: start etcd \
                 with `--initial-cluster-token NAME` and an empty data directory"
            };
            return Err(Error::config(format!(
                "cannot open {}: `src` and `dst` are the same database; choose another destination{twins}",
                self.id
            )));
        }
        if let Some(place) = &sink {
            self.refuse_opposite(place).await?;
        }
        if are_mirrored(&*self.source.inspector, &*self.sink.inspector).await? {
            return Err(Error::config(format!(
                "cannot open {}: `src` and `dst` are replicas of one global table, so AWS would copy every write to \
                 `dst` back into `src`; choose a table for `dst` that is not one of these replicas",
                self.id
            )));
        }
        Ok(())
    }

    /// Fails if a running pipeline copies from the destination into the source. `place` is the destination's identity.
    ///
    /// # Errors
    /// Config, with the name of that pipeline.
    pub(crate) async fn refuse_opposite(&self, place: &str) -> Result<()> {
        let Some(slot) = &self.source.slot else {
            return Ok(());
        };
        match slot.inbound_pipeline(place).await? {
            None => Ok(()),
            Some(id) => Err(Error::config(format!(
                "cannot open {}: pipeline {id:?} is running and copies from `dst` into `src`, so each change would \
             loop forever; are `src` and `dst` swapped? If not, stop that pipeline first, then start this one",
                self.id
            ))),
        }
    }

    /// Returns the data on both sides that driftless does not copy or compare.
    ///
    /// # Errors
    /// When a side does not answer.
    pub(crate) async fn unseen(&self, count: bool) -> Result<Vec<UnverifiedData>> {
        let mut all = self.source.inspector.unseen(count).await?;
        all.extend(self.sink.inspector.unseen(count).await?);
        Ok(all)
    }

    /// Logs which data the copy will lack, if both sides answer, and saves that for a promotion without the source.
    pub(crate) async fn warn_of_unseen(&self) {
        let Ok(all) = self.unseen(false).await else {
            return;
        };
        self.local
            .note(|state| state.unseen = all.iter().map(|one| one.what.clone()).collect());
        for unseen in all {
            tracing::warn!(pipeline = %self.id, fix = unseen.advice, "{}", unseen.what);
        }
    }

    /// Returns what the pipeline covers. If `src` cannot say, that is what its `record` has.
    pub(crate) fn extent_in<'a>(&'a self, record: &'a PipelineRecord) -> &'a str {
        if UnreadableSource::is(&*self.pipeline.src) {
            &record.scope.extent
        } else {
            &self.scope.extent
        }
    }

    /// Uses the number of lanes that the destination has recorded, unless the configuration sets a number. The default
    /// may differ in a new release, and another number costs a resync.
    ///
    /// # Errors
    /// When the destination does not answer.
    pub(crate) async fn keep_lanes(&mut self) -> Result<()> {
        if self.pipeline.lanes == LaneCount::Auto
            && let Some(record) = self.sink.sink.inspect(&self.id).await?
        {
            self.scope.lanes = record.scope.lanes;
            self.scope.extent = self.extent_in(&record).to_owned();
            if self.pipeline.src.backend() == UNKNOWN.backend {
                self.scope.layout.clone_from(&record.scope.layout);
            }
        }
        Ok(())
    }
}

/// Hides the items of a former primary that its replica could not hold, by the converter of that direction. Nobody has
/// deleted them, so a failback keeps them.
struct UncopiedItemFilter(Arc<dyn RowConverter>);

impl RowTransform for UncopiedItemFilter {
    fn rows(&self, batch: &mut ChangeBatch) -> Result<()> {
        batch.edit(|row, _| {
            Ok(if matches!(self.0.left_out(row), Ok(Some(_))) {
                ChangeEdit::LeaveOut
            } else {
                ChangeEdit::Keep
            })
        })
    }
}

/// Returns the conversion of a pipeline that copies audit events between two backends.
fn conversion(pipeline: &PipelineConfig) -> Result<Option<Arc<AuditEventConverter>>> {
    let source = &*pipeline.src;
    let sink = &*pipeline.dst;
    if !pipeline.is_audit() || source.backend() == sink.backend() {
        return Ok(None);
    }
    let retention = pipeline
        .retention()
        .unwrap_or(EventRetention::USUAL)
        .period();
    Ok(Some(Arc::new(AuditEventConverter {
        source: events(source)?,
        sink: events(sink)?,
        retention,
        source_retention: source
            .audit_retention()
            .unwrap_or(EventRetention::USUAL)
            .period(),
    })))
}

/// Adds the pipeline's name to an error if there are several pipelines.
fn named(error: Error, config: &Config, pipeline: &PipelineConfig) -> Error {
    let name = TopicPartition::pipeline(&pipeline.name);
    let is_alone = config
        .pipelines
        .iter()
        .all(|other| TopicPartition::pipeline(&other.name) == name);
    if is_alone {
        error
    } else {
        error.about(format!("pipeline {name}"))
    }
}

/// Returns the scope of a pipeline. Destinations compare its strings with those that they have stored, so their
/// form must never change.
fn scope(pipeline: &PipelineConfig) -> StoredPipelineSettings {
    let src = &*pipeline.src;
    let dst = &*pipeline.dst;
    let mut extent = pipeline.rules.extent();
    extent.extend(src.traits().extent);
    // The order in the configuration makes no difference.
    extent.sort_unstable();
    extent.dedup();
    let is_journaled = pipeline.journal.enabled != JournalEnablement::Off;
    let lanes = match pipeline.lanes {
        LaneCount::Fixed(lanes) => lanes,
        // Each lane would write the positions of the heartbeats, and one carries all the rest.
        LaneCount::Auto if pipeline.saves_on_heartbeats() => 1,
        LaneCount::Auto if is_journaled => dst.lanes(src),
        LaneCount::Auto => 1,
    };
    let place = dst.written_part(src);
    let rules = pipeline.rules.layout();
    let slice = src
        .slice()
        .map(|slice| format!(", {slice}"))
        .unwrap_or_default();
    let layout = format!(
        "{} {} {}{place}{rules}{slice}",
        src.layout(),
        src.backend(),
        dst.backend()
    );
    StoredPipelineSettings {
        layout,
        extent: extent.join("\n"),
        lanes,
        history: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config;

    struct Nothing;

    impl driftless_core::yaml::ExpansionEnvironment for Nothing {
        fn variable(&self, _: &str) -> Option<String> {
            None
        }

        fn file(&self, _: &std::path::Path) -> Result<String, String> {
            Err("there is no such file".into())
        }
    }

    fn scope_of(rest: &str) -> StoredPipelineSettings {
        let yaml =
            format!("src: {{type: sqlite, path: /a}}\ndst: {{type: sqlite, path: /b}}\n{rest}");
        let config = config::parse("clone.yaml", &yaml, &Nothing).unwrap();
        scope(&config.pipelines[0])
    }

    #[test]
    fn recorded_scope_texts_are_stable() {
        let scope = scope_of("exclude: [/b/, /a/, /b/]\n");
        assert_eq!(scope.layout, "cluster sqlite sqlite");
        assert_eq!(scope.extent, "not \"/a/\"\nnot \"/b/\"");
        assert_eq!(scope.lanes, 1);
        assert_eq!(scope_of("lanes: 4\n").lanes, 4);
        let tables = |rest: &str, layout: &str| {
            let side =
                |name: &str| format!("{{type: dynamodb, table_name: {name}, layout: {layout}}}");
            let yaml = format!("src: {}\ndst: {}\n{rest}", side("one"), side("two"));
            let config = config::parse("clone.yaml", &yaml, &Nothing).unwrap();
            super::scope(&config.pipelines[0]).lanes
        };
        assert_eq!(tables("", "teleport"), 4);
        assert_eq!(
            [
                tables("", "raw"),
                tables("journal: {enabled: false}\n", "teleport")
            ],
            [4, 1]
        );
        assert_ne!(scope_of("").extent, scope.extent);
        let etcd = |yaml: &str| {
            let config = config::parse("clone.yaml", yaml, &Nothing).unwrap();
            super::scope(&config.pipelines[0])
        };
        let raw = "layout: raw, peers: ['localhost:";
        let moved = etcd(&format!(
            "src: {{type: etcd, {raw}1'], prefix: /a/}}\ndst: {{type: etcd, {raw}2'], prefix: b}}\n"
        ));
        assert_eq!(
            (&moved.layout[..], &moved.extent[..]),
            ("raw etcd etcd, under \"b\"", "prefix \"/a/\"")
        );
        let same = etcd(&format!(
            "src: {{type: etcd, {raw}1'], prefix: /a/}}\ndst: {{type: etcd, {raw}2']}}\n"
        ));
        assert_eq!(same.layout, "raw etcd etcd, under \"/a/\"");
        // The destination refuses another layout. So the layout holds every setting that would leave data behind if it
        // changed.
        let other = scope_of("profile: test-cluster\nrename: {from: /a/, to: /b/}\n");
        assert_eq!(
            other.layout,
            "cluster sqlite sqlite, profile test-cluster, \"/a/\" renamed to \"/b/\""
        );
        assert_eq!(other.extent, "classes 3");
    }
}
