//! What the commands know about one side of a pipeline before it is opened.

use std::any::Any;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use super::Endpoint;
use crate::convert::columns::Columns;
use crate::error::Result;
use crate::model::{Backend, Layout, Slice};

/// One of the two sides of a pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The side that changes come from.
    Source,
    /// The side that changes go to.
    Sink,
}

impl fmt::Display for Side {
    /// Writes the side's name in the configuration.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Source { "src" } else { "dst" })
    }
}

/// What driftless may create at the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Manage {
    /// PostgreSQL: whether driftless may create the replication slot.
    pub slot: bool,
    /// PostgreSQL: whether driftless may create the publication.
    pub publication: bool,
    /// DynamoDB: whether driftless may turn on the table's stream.
    pub stream: bool,
}

/// What a backend must know about a pipeline to open one of its sides.
#[derive(Clone, Debug)]
pub struct Wanted<'a> {
    /// The pipeline's name. If several pipelines share the source, the source is opened under their leader's name.
    pub name: &'a str,
    /// The settings of the source.
    pub source: &'a dyn Settings,
    /// The settings of the destination.
    pub sink: &'a dyn Settings,
    /// The directory for local state of `name`.
    pub state_dir: PathBuf,
    /// Bytes of memory for the changes of the pipeline.
    pub memory: usize,
    /// Number of concurrent requests during the first copy, at least 1.
    pub parallel: usize,
    /// Bytes of history that a source may keep for the pipeline.
    pub max_retained: u64,
    /// What driftless may create at the source.
    pub manage: Manage,
    /// Number of pipelines with this source.
    pub readers: usize,
    /// Whether a journal always keeps the source's changes.
    pub journaled: bool,
    /// Whether a journal keeps the source's changes, always or only while the destination is far behind.
    pub relayed: bool,
}

/// What is known about a source before it is opened.
#[derive(Clone, Debug, Default)]
pub struct SourceTraits {
    /// Whether the source forgets its changes after a while, even if a destination still needs them. Then a journal
    /// keeps them.
    pub forgets: bool,
    /// Whether each read of the whole source costs money.
    pub is_billed: bool,
    /// Why the stream cannot have several lanes; `None` if it can. Messages put the text after the word `lanes`.
    pub one_lane: Option<&'static str>,
    /// The parts of the source that the settings select. The sink records these texts, so their form must never change.
    pub extent: Vec<String>,
}

/// The settings of one side, as a backend has read them from the configuration.
pub trait Settings: Any + fmt::Debug + Send + Sync {
    /// Returns the side's backend.
    fn backend(&self) -> Backend;

    /// Returns how the store holds its items.
    fn layout(&self) -> Layout;

    /// Whether the store holds Teleport's audit events (`layout: audit`). Then [`Settings::layout`] is raw.
    fn is_audit(&self) -> bool {
        false
    }

    /// Returns how long the store keeps an audit event, if it stores an expiry with each one.
    fn audit_retention(&self) -> Option<Duration> {
        None
    }

    /// Returns the value of `audit_events_uri` with which an auth server uses this store, or `None` if the store holds
    /// no audit events. Contains no password.
    fn audit_uri(&self) -> Option<String> {
        None
    }

    /// Whether the side is a [`super::Topic`].
    fn is_topic(&self) -> bool {
        false
    }

    /// Returns the settings of each slice (partition) of a topic. Each slice needs a stream of its own.
    fn slices(&self) -> Vec<Arc<dyn Settings>> {
        Vec::new()
    }

    /// Returns the slice that these settings select, if they came from [`Settings::slices`].
    fn slice(&self) -> Option<Slice> {
        None
    }

    /// Returns the decoder that splits the source's raw rows into columns; `None` if the backend has no raw layout.
    fn columns(&self) -> Option<Arc<dyn Columns>> {
        None
    }

    /// Whether `other` has the same settings. Pipelines with the same source share its reader.
    fn equals(&self, other: &dyn Settings) -> bool;

    /// If the settings show that both sides are the same store, returns what kind of store it is, such as `table`.
    fn same_place(&self, other: &dyn Settings) -> Option<&'static str>;

    /// Returns what is known about the side as a source.
    fn traits(&self) -> SourceTraits;

    /// Returns the part of the destination that the stream writes to, such as a prefix; empty if the settings select no
    /// part. The sink records this text, and refuses the stream if it changes, because the old copy would stay behind.
    /// So its form must never change.
    fn written_place(&self, _source: &dyn Settings) -> String {
        String::new()
    }

    /// Returns the default number of lanes for a destination whose source is read through a journal.
    ///
    /// Unless a backend overrides this, the default is one lane. If the source orders all changes and the destination
    /// has transactions, the destination then shows only states that the source had. One lane is fast enough for most
    /// backends: they accept thousands of changes at a time, or several commits at once.
    fn lanes(&self, _source: &dyn Settings) -> u16 {
        1
    }

    /// Returns the keys of `storage:` in `teleport.yaml`, without `type`, with which an auth server uses this store.
    /// Contains no password.
    fn storage(&self) -> Vec<(&'static str, Value)>;

    /// Returns the values of the Helm chart `teleport-cluster` that select this store. Empty if the chart has none, and
    /// takes the section `storage:` instead.
    fn chart_values(&self) -> Vec<(&'static str, String)> {
        Vec::new()
    }

    /// Opens the side.
    ///
    /// # Errors
    /// Config if the settings are wrong.
    fn open(&self, wanted: &Wanted<'_>, side: Side) -> Result<Endpoint>;
}

/// Returns `settings` as the type `T` of one backend; `None` if they belong to another backend.
pub fn settings_of<T: Settings>(settings: &dyn Settings) -> Option<&T> {
    (settings as &dyn Any).downcast_ref()
}
