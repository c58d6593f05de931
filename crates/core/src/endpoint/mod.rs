//! What the commands know about one side of a pipeline: its settings, and the opened side.
//!
//! To open a side, driftless parses its settings and looks at files, but does not connect. So driftless reports
//! mistakes in the settings of either side before it connects to any store.
//!
//! [`EndpointSettings::open_source`] returns an [`OpenedSource`], and [`EndpointSettings::open_sink`] an [`OpenedSink`].
//! What only some backends have is a capability with a type of its own, such as a [`ReplicationSlotAdmin`] or a
//! [`DatabaseAdmin`].

mod admin_capabilities;

mod backend_registration;
mod listed_tables_store;
mod lost_source_stub;
mod scratch_store;
mod settings;
mod topic_endpoint;

use std::sync::Arc;

use serde_json::Value;

pub use self::admin_capabilities::{
    BackendInspector, DatabaseAdmin, EndpointSummary, GlobalTableReplicas, ItemSizeLimitProbe,
    NewConnectionProbe, ReplicationSlotAdmin, SchemaSyncScope, WriteUnits, are_mirrored,
};
pub use self::backend_registration::{BackendRegistration, EventCodec, RawConverter, ReadSettings};
pub use self::scratch_store::{SCRATCH_PREFIX, ScratchStore, ScratchStoreFactory};
pub use self::settings::{
    EndpointSettings, PipelineOptions, PipelineSide, SourceCharacteristics, SourceSetupPermissions,
    settings_of,
};
pub use self::topic_endpoint::{CAPTURE_SILENCE, TopicReader, TopicWriter};
use crate::control_record::ControlRecordStore;
use crate::error::Result;
use crate::model::SourceTable;
use crate::row_store::RowStore;
use crate::row_transform::{RowTransform, TransformedRows};
use crate::sink::Sink;
use crate::source::Source;

/// An opened source.
#[derive(Clone)]
pub struct OpenedSource {
    /// The side's name in messages: its backend and its address or path, never a user or a password.
    pub place: String,
    /// Delivers the changes.
    pub source: Arc<dyn Source>,
    /// Reads the current rows of all tables or keys that the configuration selects.
    pub store: Arc<dyn RowStore>,
    /// Reads the current rows of only those tables whose changes `source` delivers, such as those of a publication.
    pub followed: Arc<dyn RowStore>,
    /// Answers questions about the side.
    pub inspector: Arc<dyn BackendInspector>,
    /// The smallest access policy that driftless needs, if the backend has policies.
    pub policy: Option<Value>,
    /// What the server keeps for this pipeline, if anything.
    pub slot: Option<Arc<dyn ReplicationSlotAdmin>>,
    /// Set if the source is a partition of a topic.
    pub topic: Option<Arc<dyn TopicReader>>,
}

impl OpenedSource {
    /// Returns a source without further capabilities.
    pub fn new(place: String, source: Arc<dyn Source>, store: Arc<dyn RowStore>) -> Self {
        let followed = Arc::clone(&store);
        let inspector = Arc::new(NoopInspector);
        Self {
            place,
            source,
            store,
            followed,
            inspector,
            policy: None,
            slot: None,
            topic: None,
        }
    }

    /// Passes all changes and rows through `transform`.
    pub fn transform(&mut self, transform: &Arc<dyn RowTransform>) {
        self.source = Arc::new(TransformedRows::new(Arc::clone(&self.source), transform));
        for store in [&mut self.store, &mut self.followed] {
            *store = Arc::new(TransformedRows::new(Arc::clone(store), transform));
        }
    }
}

/// An opened destination.
#[derive(Clone)]
pub struct OpenedSink {
    /// The side's name in messages: its backend and its address or path, never a user or a password.
    pub place: String,
    /// The table or key prefix that this side uses; empty if the backend does not divide a store that way.
    pub part: String,
    /// Set if the destination can be promoted.
    pub control: Option<Arc<dyn ControlRecordStore>>,
    /// Takes the changes.
    pub sink: Arc<dyn Sink>,
    /// Reads the current rows of all tables or keys that the configuration selects.
    pub store: Arc<dyn RowStore>,
    /// Reads the current rows of only those tables whose changes the source delivers.
    pub followed: Arc<dyn RowStore>,
    /// Answers questions about the side.
    pub inspector: Arc<dyn BackendInspector>,
    /// The smallest access policy that driftless needs, if the backend has policies.
    pub policy: Option<Value>,
    /// The access policy that auth servers need after a promotion, if the backend has policies.
    pub server_policy: Option<Value>,
    /// The limit on an item's size, if an item of another backend can exceed it.
    pub capacity: Option<ItemSizeLimitProbe>,
    /// Set if the destination is a database with tables of any shape.
    pub database: Option<Arc<dyn DatabaseAdmin>>,
    /// Set if a drill can have a store of its own on the same server.
    pub scratch: Option<Arc<dyn ScratchStoreFactory>>,
    /// Set if the destination is a topic.
    pub topic: Option<Arc<dyn TopicWriter>>,
}

impl OpenedSink {
    /// Returns a destination without further capabilities.
    pub fn new(place: String, sink: Arc<dyn Sink>, store: Arc<dyn RowStore>) -> Self {
        Self {
            place,
            part: String::new(),
            control: None,
            sink,
            followed: Arc::clone(&store),
            store,
            inspector: Arc::new(NoopInspector),
            policy: None,
            server_policy: None,
            capacity: None,
            database: None,
            scratch: None,
            topic: None,
        }
    }

    /// Passes all rows that are read from the destination through `transform`.
    pub fn transform(&mut self, transform: &Arc<dyn RowTransform>) {
        for store in [&mut self.store, &mut self.followed] {
            *store = Arc::new(TransformedRows::new(Arc::clone(store), transform));
        }
    }

    /// Limits the destination's store to `tables`, which the source had at an earlier time. The store then no longer
    /// asks the source for its current tables. Only for the raw layout.
    ///
    /// # Errors
    /// Corrupt if the description of a table cannot be read.
    pub fn limit_to_tables(&mut self, tables: &[Arc<SourceTable>]) -> Result<()> {
        if let Some(database) = &self.database {
            self.store = database.store_of(tables)?;
            self.followed = Arc::clone(&self.store);
        }
        Ok(())
    }
}

struct NoopInspector;

impl BackendInspector for NoopInspector {}
