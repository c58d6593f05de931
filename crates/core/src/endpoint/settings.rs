//! What the commands know about one side of a pipeline before it is opened.

use std::any::Any;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use serde_json::Value;

use crate::convert::column_reader::ColumnReader;
use crate::endpoint::{BackendRegistration, OpenedSink, OpenedSource};
use crate::error::Result;
use crate::model::{BackendName, DataLayout, DatasetKind, EventRetention, TopicPartition};

/// One of the two sides of a pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PipelineSide {
    /// The side that changes come from.
    Source,
    /// The side that changes go to.
    Sink,
}

impl fmt::Display for PipelineSide {
    /// Writes the side's configuration key: `src` or `dst`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Source { "src" } else { "dst" })
    }
}

/// What driftless may create at the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceSetupPermissions {
    /// Whether driftless may create the replication slot.
    pub slot: bool,
    /// Whether driftless may create the publication.
    pub publication: bool,
    /// Whether driftless may turn on the table's stream.
    pub stream: bool,
}

/// What a backend must know about a pipeline to open one of its sides.
#[derive(Clone, Debug)]
pub struct PipelineOptions<'a> {
    /// The pipeline's name. If several pipelines share a source, they all use one of their names to open that source.
    pub name: &'a str,
    /// The settings of the source.
    pub source: &'a dyn EndpointSettings,
    /// The settings of the destination; `None` if the pipeline has only a backup.
    pub sink: Option<&'a dyn EndpointSettings>,
    /// The directory for this pipeline's local state: `<state_dir>/<name>`.
    pub state_dir: PathBuf,
    /// Bytes of memory for the changes of the pipeline.
    pub memory: usize,
    /// Number of concurrent requests during the first copy, at least 1.
    pub parallel: usize,
    /// Bytes of history that a source may keep for the pipeline.
    pub max_retained: u64,
    /// What driftless may create at the source.
    pub manage: SourceSetupPermissions,
    /// Number of pipelines with this source.
    pub readers: usize,
    /// Whether a journal keeps the source's changes.
    pub journaled: bool,
    /// The prefix of the keys that a guard must see, whichever slice of a topic holds them.
    pub heartbeat_prefix: &'static [u8],
}

/// What is known about a source before it is opened.
#[derive(Clone, Debug, Default)]
pub struct SourceCharacteristics {
    /// Whether the source deletes old changes even if a destination still needs them. For such a source, driftless
    /// keeps the changes in a journal by default.
    pub forgets: bool,
    /// Whether each read of the whole source costs money.
    pub is_billed: bool,
    /// Whether it is a cloud's API, whose name nobody moves to another server.
    pub has_fixed_address: bool,
    /// Whether the time of a change is when driftless read it, because the source tells none.
    pub lacks_commit_times: bool,
    /// Whether changes that are read late come as one, with their last values. The states between them are unknown.
    pub merges_backlog: bool,
    /// Whether only a comparison shows that an audit event was deleted.
    pub hides_deletes: bool,
    /// The error text for `lanes` above 1, such as "must be 1 for a topic"; `None` if the source allows several lanes.
    pub one_lane: Option<&'static str>,
    /// One text for each table or prefix that the settings select, such as `prefix "/a/"`. The sink records these
    /// texts, so their form must never change.
    pub extent: Vec<String>,
}

/// The settings of one side, as a backend has read them from the configuration.
pub trait EndpointSettings: Any + fmt::Debug + Send + Sync {
    /// Returns the side's backend, with its codecs.
    fn registration(&self) -> &'static BackendRegistration;

    /// Returns the name of the side's backend.
    fn backend(&self) -> BackendName {
        self.registration().backend
    }

    /// Returns how the store holds its items.
    fn layout(&self) -> DataLayout;

    /// Whether the store holds a cluster's audit events (`layout: audit`). Then [`EndpointSettings::layout`] is raw.
    fn is_audit(&self) -> bool {
        false
    }

    /// Returns what the store holds.
    fn dataset(&self) -> DatasetKind {
        match self.layout() {
            DataLayout::Cluster => DatasetKind::Cluster,
            DataLayout::Raw if self.is_audit() => DatasetKind::Audit,
            DataLayout::Raw => DatasetKind::Raw,
        }
    }

    /// Returns how long the backend keeps audit events, if that is configured.
    fn audit_retention(&self) -> Option<EventRetention> {
        None
    }

    /// Whether auth servers can be told to delete old audit events here.
    fn expires_events(&self) -> bool {
        true
    }

    /// Returns these settings of a destination, completed so that it can be the source of what `source` has sent it.
    /// `None` if they lack nothing.
    fn as_source(&self, _source: &dyn EndpointSettings) -> Option<Arc<dyn EndpointSettings>> {
        None
    }

    /// Returns the value of `audit_events_uri` with which an auth server uses this store, or `None` if the store holds
    /// no audit events. Contains no password.
    fn audit_uri(&self) -> Option<String> {
        None
    }

    /// Returns the `data_dir` in which an auth server finds these audit events, if no `audit_events_uri` names them.
    fn data_dir(&self) -> Option<PathBuf> {
        None
    }

    /// Whether the side is a topic, which passes changes on to other pipelines.
    fn is_topic(&self) -> bool {
        false
    }

    /// Returns the settings of each slice (partition) of a topic. Each slice needs a stream of its own.
    fn slices(&self) -> Vec<Arc<dyn EndpointSettings>> {
        Vec::new()
    }

    /// Returns the slice that these settings select, if they came from [`EndpointSettings::slices`].
    fn slice(&self) -> Option<TopicPartition> {
        None
    }

    /// Returns the decoder that splits the source's raw rows into columns; `None` if the backend has no raw layout.
    fn columns(&self) -> Option<Arc<dyn ColumnReader>> {
        None
    }

    /// Whether `other` has the same settings. Pipelines with the same source share its reader.
    fn equals(&self, other: &dyn EndpointSettings) -> bool;

    /// If `self` and `other` name the same store, returns the noun for that store in messages, such as `table`.
    fn same_store(&self, other: &dyn EndpointSettings) -> Option<&'static str>;

    /// Returns what is known about the side as a source.
    fn traits(&self) -> SourceCharacteristics {
        SourceCharacteristics::default()
    }

    /// Describes where or how the stream writes to the destination. For a prefix, the text is `, under "/a/"`. Empty if
    /// the backend has no such setting. The sink records this text, so its form must never change. If the text differs
    /// in a later run, the sink refuses the stream, because the data of the old copy would stay behind.
    fn written_part(&self, _source: &dyn EndpointSettings) -> String {
        String::new()
    }

    /// Returns the number of lanes for this destination, if `lanes` is `auto` and the pipeline uses a journal.
    ///
    /// The default is one lane, which is fast enough because most backends accept thousands of changes at a time, or
    /// several commits at once. With one lane, the destination shows only states that the source had. That guarantee
    /// needs a source that orders all changes, and a destination with transactions.
    fn lanes(&self, _source: &dyn EndpointSettings) -> u16 {
        1
    }

    /// Returns the keys that an auth server needs under `storage:` to use this store, except `type`.
    /// Contains no password.
    fn storage(&self) -> Vec<(&'static str, Value)> {
        Vec::new()
    }

    /// Closes the connections that a side which is opened next would take over from earlier ones.
    fn close_idle(&self) {}

    /// Opens the side as a source. Connects to nothing.
    ///
    /// # Errors
    /// Config if the settings are wrong.
    fn open_source(&self, pipeline: &PipelineOptions<'_>) -> Result<OpenedSource>;

    /// Opens the side as a destination. Connects to nothing.
    ///
    /// # Errors
    /// Config if the settings are wrong.
    fn open_sink(&self, pipeline: &PipelineOptions<'_>) -> Result<OpenedSink>;
}

/// Returns `settings` as the type `T` of one backend; `None` if they belong to another backend.
pub fn settings_of<T: EndpointSettings>(settings: &dyn EndpointSettings) -> Option<&T> {
    (settings as &dyn Any).downcast_ref()
}
