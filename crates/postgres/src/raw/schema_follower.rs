//! Decides whether a destination sees the schema of its source, and whether it copies that schema.

use std::sync::Arc;

use super::schema::SchemaSync;
use crate::destination::DestinationDatabase;

/// A destination, with the means to give it the schema of its source.
pub(crate) struct SchemaCopyingDestination {
    /// The database whose schema follows.
    pub destination: Arc<DestinationDatabase>,
    schema: Option<SchemaSync>,
}

impl SchemaCopyingDestination {
    /// Creates the follower. `schema` is `None` unless the pipeline copies raw tables of another PostgreSQL database.
    pub(crate) fn new(destination: DestinationDatabase, schema: Option<SchemaSync>) -> Self {
        Self {
            destination: Arc::new(destination),
            schema,
        }
    }

    /// Returns the schema of the source, if the rows come from that database itself. A topic or a past state brings only
    /// the definitions of its tables.
    pub(crate) fn source_schema(&self) -> Option<&SchemaSync> {
        self.schema
            .as_ref()
            .filter(|_| self.destination.source().is_some())
    }

    /// The same, if driftless is to copy that schema.
    pub(crate) fn schema(&self) -> Option<&SchemaSync> {
        self.source_schema()
            .filter(|_| !self.destination.is_schema_manual)
    }
}
