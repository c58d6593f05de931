//! Looks up tables, types and sequences in the source's catalog for the stream, on a separate connection.

use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result};
use driftless_core::source::BoxedFuture;
use tokio::sync::{MappedMutexGuard, Mutex, MutexGuard};
use tokio_postgres::Client;

use super::relation_cache::TableDefinitionLookup;
use crate::admin::{publication, wal_head};
use crate::catalog::{self, ReplicatedTableScope};
use crate::connect::PostgresConnector;
use crate::errors::translate;
use crate::raw::schema::table_scripts::TableScriptCache;
use crate::raw::sequences::sequence_lookup::{DiscoveredSequences, find_sequences};
use crate::session::{SessionSettings, TypedQueries as _};
use crate::table_definition::TableDefinition;
use crate::wire::Lsn;

/// LIMIT: how long to wait until a schema change is visible in the catalog. Its commit may be waiting for a
/// synchronous standby that is down.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// LIMIT: pause between two checks of the locks on a table.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Reads the source's catalog for the stream.
pub(crate) struct StreamCatalogReader {
    session: Arc<ReconnectingSession>,
    /// The unfinished query for a table's definition, with the table's OID. A caller may cancel its call before a
    /// distant server has answered. The next call then continues this query instead of starting a new one.
    pending: Mutex<Option<(u32, BoxedFuture<'static, Option<TableDefinition>>)>>,
    /// Which tables of the stream to replicate.
    scope: ReplicatedTableScope,
    /// The stream's publication, and whether driftless may alter it.
    publication: (String, bool),
    binary: bool,
    /// The tables as they were when the stream was opened.
    tables: Vec<TableDefinition>,
    scripts: Option<Arc<TableScriptCache>>,
}

/// One session, opened again when it is lost.
struct ReconnectingSession {
    endpoint: PostgresConnector,
    client: Mutex<Option<Client>>,
}

impl ReconnectingSession {
    /// Returns the session, and opens a new one if the old one is gone.
    async fn get(&self) -> Result<MappedMutexGuard<'_, Client>> {
        let mut held = self.client.lock().await;
        if held.as_ref().is_none_or(Client::is_closed) {
            *held = Some(self.endpoint.session(&SessionSettings::ADMIN).await?);
        }
        MutexGuard::try_map(held, Option::as_mut).map_err(|_| {
            Error::bug("cannot read the catalog: the session that was just opened is missing")
        })
    }
}

impl StreamCatalogReader {
    /// Creates the reader of the catalog. `client` is an open session. `binary`: whether the source's bodies are in
    /// binary form, not in text form.
    pub(crate) fn new(
        endpoint: PostgresConnector,
        client: Client,
        scope: ReplicatedTableScope,
        publication: (String, bool),
        binary: bool,
        tables: Vec<TableDefinition>,
        scripts: Option<Arc<TableScriptCache>>,
    ) -> Self {
        let session = Arc::new(ReconnectingSession {
            endpoint,
            client: Mutex::new(Some(client)),
        });
        Self {
            session,
            pending: Mutex::default(),
            scope,
            publication,
            binary,
            tables,
            scripts,
        }
    }

    /// Reads the table `oid` as it is now. The future can be kept and polled again later.
    fn read(&self, oid: u32) -> BoxedFuture<'static, Option<TableDefinition>> {
        let session = Arc::clone(&self.session);
        let binary = self.binary;
        let scripts = self.scripts.clone();
        let flat_key = self.scope == ReplicatedTableScope::Teleport;
        Box::pin(async move {
            let client = session.get().await?;
            wait_for_schema_change(&client, oid).await?;
            let mut shape = catalog::by_oid(&client, &[oid], binary).await?.all()?.pop();
            if let Some(shape) = &mut shape {
                shape.flat_key |= flat_key;
                if let Some(scripts) = scripts {
                    scripts.attach_known(&client, shape).await;
                }
            }
            Ok(shape)
        })
    }
}

/// Waits until no transaction alters the table `oid`, but at most [`COMMIT_TIMEOUT`]. The server sends a transaction as
/// soon as its commit is in the log. The transaction becomes visible in the catalog, and releases its locks, only a
/// moment later. With a synchronous standby, that happens after the standby has confirmed the commit.
async fn wait_for_schema_change(client: &Client, oid: u32) -> Result<()> {
    let sql = "select pg_catalog.count(*) from pg_catalog.pg_locks \
         where relation = $1 and mode = 'AccessExclusiveLock' and granted";
    let begun = Instant::now();
    while begun.elapsed() < COMMIT_TIMEOUT {
        let locks: Result<i64, _> = client.value(sql, &[&oid]).await;
        if locks.map_err(|error| translate(&error, "ask PostgreSQL for the locks of a table"))? == 0
        {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

impl TableDefinitionLookup for StreamCatalogReader {
    fn shape(&self, oid: u32) -> BoxedFuture<'_, Option<TableDefinition>> {
        Box::pin(async move {
            let mut pending = self.pending.lock().await;
            if pending.as_ref().is_some_and(|(other, _)| *other != oid) {
                *pending = None;
            }
            let (_, answer) = pending.get_or_insert_with(|| (oid, self.read(oid)));
            let answer = answer.await;
            *pending = None;
            answer
        })
    }

    fn shape_at_open(&self, oid: u32) -> Option<&TableDefinition> {
        self.tables.iter().find(|shape| shape.oid == oid)
    }

    fn withdraw(&self, oid: u32) -> BoxedFuture<'_, ()> {
        Box::pin(async move {
            let client = self.session.get().await?;
            publication::withdraw(&client, (&self.publication.0, self.publication.1), oid).await
        })
    }

    fn type_name(&self, oid: u32, typmod: i32) -> BoxedFuture<'_, String> {
        Box::pin(async move {
            let client = self.session.get().await?;
            let sql = "select pg_catalog.format_type($1, $2)";
            let name: Result<Option<String>, _> = client.value(sql, &[&oid, &typmod]).await;
            let name =
                name.map_err(|error| translate(&error, "ask PostgreSQL for the name of a type"))?;
            Ok(name.unwrap_or_else(|| "???".to_owned()))
        })
    }

    fn sequences(&self) -> BoxedFuture<'_, (Lsn, DiscoveredSequences)> {
        Box::pin(async move {
            let client = self.session.get().await?;
            let tables: Vec<u32> = self.tables.iter().map(|shape| shape.oid).collect();
            let at = wal_head::flushed(&client).await?;
            let patterns = match &self.scope {
                ReplicatedTableScope::Teleport => &[][..],
                ReplicatedTableScope::Raw(patterns) => patterns,
            };
            Ok((at, find_sequences(&client, &tables, patterns).await?))
        })
    }

    fn take_redefined(&self) -> Vec<TableDefinition> {
        self.scripts
            .as_ref()
            .map(|scripts| scripts.take_redefined())
            .unwrap_or_default()
    }

    fn is_replicated(&self, schema: &str, name: &str) -> bool {
        // `tables` also has tables that match no pattern: Teleport's, and those that inherit from a matching table.
        matches!(&self.scope, ReplicatedTableScope::Raw(patterns) if catalog::covers(patterns, schema, name))
            || self
                .tables
                .iter()
                .any(|table| table.schema == schema && table.name == name)
    }
}
