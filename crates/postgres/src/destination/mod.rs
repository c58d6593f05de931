//! The destination database, shared by the sink and its writers.

pub(crate) mod create_table;
pub(crate) mod destination_session;
pub(crate) mod destination_table;
pub(crate) mod lock_waits;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use driftless_core::error::Result;
use driftless_core::model::DataLayout;
use driftless_core::row_store::RowStore;
use parking_lot::{Mutex, Once};
use tokio_postgres::Client;

use crate::errors::translate;
use crate::session::TypedQueries as _;
use crate::table_definition::TableDefinition;
use crate::{PostgresConnector, PostgresOptions};

/// A destination database, and what this process knows of its tables.
pub struct DestinationDatabase {
    /// How to reach the destination's server.
    pub endpoint: PostgresConnector,
    /// Whether the database holds Teleport's table `kv`, or copies of the source's own tables.
    pub layout: DataLayout,
    /// Whether the database receives Teleport's audit events.
    pub is_audit: bool,
    /// Whether other streams write to the same tables, each with its share of the keys: see
    /// [`PostgresOptions::has_siblings`].
    pub has_siblings: bool,
    /// See [`PostgresOptions::has_secrets`].
    pub has_secrets: bool,
    /// Memory budget of the pipeline, in bytes.
    pub memory: usize,
    /// See [`PostgresOptions::is_schema_manual`].
    pub is_schema_manual: bool,
    /// Keeps each new claim from warning again.
    pub superuser_warning: Once,
    /// See `superuser_warning`.
    pub settings_warning: Once,
    generation: AtomicU64,
    /// For each table, the latest definition from the source that is known to fit the destination's table.
    fitted: Mutex<HashMap<String, Arc<TableDefinition>>>,
    /// The source's current rows, if the pipeline can read them.
    source: Mutex<Option<Arc<dyn RowStore>>>,
}

impl DestinationDatabase {
    /// Creates the destination from its options. Does not connect.
    ///
    /// # Errors
    /// Config for a connection string that cannot be read.
    pub(crate) fn new(options: &PostgresOptions) -> Result<Self> {
        let PostgresOptions {
            layout,
            is_audit,
            has_siblings,
            memory,
            is_schema_manual,
            ..
        } = *options;
        let endpoint = PostgresConnector::new(options)?.at_destination();
        let (generation, fitted, source) = Default::default();
        Ok(Self {
            endpoint,
            layout,
            is_audit,
            has_siblings,
            has_secrets: options.has_secrets(),
            memory,
            is_schema_manual,
            superuser_warning: Once::new(),
            settings_warning: Once::new(),
            generation,
            fitted,
            source,
        })
    }

    /// Keeps the store in which writers look up the source's current rows: see
    /// [`driftless_core::sink::Sink::attach_source`].
    pub fn attach_source(&self, source: &Arc<dyn RowStore>) {
        *self.source.lock() = Some(Arc::clone(source));
    }

    /// Returns the store with the source's current rows, if the pipeline can read them. Always `None` in Teleport's
    /// layout, whose items may come from any backend.
    pub fn source(&self) -> Option<Arc<dyn RowStore>> {
        let source = self.source.lock();
        source.clone().filter(|_| self.layout == DataLayout::Raw)
    }

    /// Records that the destination's table has all columns of `shape`, the source's table.
    pub(crate) fn record_fit(&self, shape: &Arc<TableDefinition>) {
        let mut fitted = self.fitted.lock();
        fitted.insert(shape.full_name(), Arc::clone(shape));
    }

    /// Returns the definition that [`DestinationDatabase::record_fit`] last recorded for the source's table `table`.
    pub(crate) fn fitted(&self, table: &str) -> Option<Arc<TableDefinition>> {
        self.fitted.lock().get(table).cloned()
    }

    /// Stores what [`DestinationDatabase::record_fit`] has recorded for `shapes`, so that the next process knows which
    /// columns are new.
    pub(crate) async fn save_fits(
        &self,
        client: &Client,
        shapes: &[Arc<TableDefinition>],
    ) -> Result<()> {
        const SAVE: &str = "insert into driftless.fitted as f select * from unnest($1, $2) \
            on conflict (name) do update set shape = excluded.shape where f.shape <> excluded.shape";
        let fitted = shapes
            .iter()
            .filter_map(|shape| self.fitted(&shape.full_name()));
        let (names, shapes): (Vec<_>, Vec<_>) = fitted
            .map(|shape| (shape.full_name(), shape.encode()))
            .unzip();
        let saved = client.rows(SAVE, &[&names, &shapes]).await;
        saved
            .map(drop)
            .map_err(|error| translate(&error, "record the columns of the destination's tables"))
    }

    /// Takes over what an earlier process has stored with [`DestinationDatabase::save_fits`].
    pub(crate) async fn load_fits(&self, client: &Client) -> Result<()> {
        let stored = client
            .values::<Vec<u8>>("select shape from driftless.fitted", &[])
            .await;
        for shape in stored
            .map_err(|error| translate(&error, "look up the columns of the destination's tables"))?
        {
            let shape = TableDefinition::decode(&shape)?;
            self.fitted
                .lock()
                .entry(shape.full_name())
                .or_insert_with(|| Arc::new(shape));
        }
        Ok(())
    }

    /// Returns a counter that rises when driftless creates tables or builds their keys. When it rises, writers look up
    /// the tables again.
    pub fn generation(&self) -> u64 {
        // ORDERING: Acquire pairs with the Release below: a writer that sees the new number asks the server after the
        // change.
        self.generation.load(Ordering::Acquire)
    }

    /// Tells writers to look up the tables again, because driftless has created some or built their keys.
    pub(crate) fn tables_changed(&self) {
        // ORDERING: Release, so that the tables exist before any writer sees the new number.
        self.generation.fetch_add(1, Ordering::Release);
    }
}
