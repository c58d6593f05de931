//! Implements `Source` for PostgreSQL: reads its head, pins a start position, and opens the tail of changes.
//!
//! `catalog` finds the tables. `admin` creates the slot and the publication, and checks that the slot can deliver all
//! changes from the start position. `receiver` and `tail` read the stream. Invariant: a stream is opened only after
//! this check, and after the previous replication connection of this process has released the slot.

use std::sync::Arc;
use std::time::Duration;

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, DataLayout, PartitionId};
use driftless_core::source::{BoxedFuture, ChangeObserver, ChangeStream, Source};
use parking_lot::Mutex;
use tokio_postgres::Client;

use crate::admin::server_settings::{ServerSettings, refuse_synchronous, require_decoding};
use crate::admin::wal_head::{self, ServerIdentity, WalHeadTracker};
use crate::admin::{
    publication, replication_slot, resume_check, snapshot_position, write_obstacles,
};
use crate::catalog::{self, CatalogReadPurpose, ReplicatedTableScope};
use crate::connect::feed_connections::{ChangeFeedConnections, PreopenedConnections};
use crate::connect::{PostgresConnector, ReplicationConnection};
use crate::errors::translate;
use crate::options::PostgresOptions;
use crate::raw::schema::table_scripts::TableScriptCache;
use crate::session::{PooledSession, TypedQueries as _};
use crate::sql_name::TableName;
use crate::stream::catalog_reader::StreamCatalogReader;
use crate::stream::change_observer::PostgresChangeObserver;
use crate::stream::change_stream::PostgresChangeStream;
use crate::stream::slot_monitor::SlotMonitor;
use crate::stream::unpublished_tables::{self, TableStates};
use crate::stream::wal_receiver::{self, ReplicationParameters};
use crate::wire::Lsn;

/// LIMIT: how long to wait until the previous replication connection is closed. That normally takes a second at most.
/// After this wait, driftless asks the server whether the slot is still in use.
const LAST_STREAM: Duration = Duration::from_secs(5);
/// LIMIT: one change may use the setting `memory` divided by this number, within the bounds of [`FRAME`].
const CHANGE_SHARE: usize = 4;
/// LIMIT: the maximum size of one change depends on `memory`, but always lies between these two values. Rows up to 1
/// MiB are common, and PostgreSQL accepts no row above 1 GiB.
const FRAME: (usize, usize) = (1 << 20, 1 << 30);

/// LIMIT: sessions that log in for an initial snapshot before its size is known.
const EARLY_READERS: usize = 4;

/// A PostgreSQL source. It has one tail at a time, because a slot has one reader.
pub struct PostgresSource {
    options: PostgresOptions,
    endpoint: PostgresConnector,
    feed: PostgresConnector,
    /// The session that reads the source's head (its newest log position) once a second. A source that is followed
    /// keeps it, and so goes on while the server takes no new connections.
    head: tokio::sync::Mutex<(Option<PooledSession>, WalHeadTracker)>,
    /// The server's identity, as the last connection reported it.
    identity: Mutex<Option<ServerIdentity>>,
    /// Streams that begin before this position do not use the option `streaming`, see [`PostgresSource::may_stream`].
    whole_until: Mutex<Lsn>,
    watch: SlotMonitor,
    spare: PreopenedConnections,
    pub(crate) scripts: Option<Arc<TableScriptCache>>,
}

impl PostgresSource {
    /// Creates the source from its options. Does not connect.
    ///
    /// # Errors
    /// Config, for a connection string or a pattern that cannot be read.
    pub fn new(options: &PostgresOptions) -> Result<Self> {
        let endpoint = PostgresConnector::new(options)?;
        let feed = PostgresConnector::feed(options)?;
        Ok(Self {
            scripts: options
                .records_schema
                .then(|| Arc::new(TableScriptCache::new(endpoint.clone()))),
            endpoint,
            watch: SlotMonitor::new(options, ReplicatedTableScope::of(options)?, feed.clone()),
            feed,
            options: options.clone(),
            head: tokio::sync::Mutex::default(),
            identity: Mutex::default(),
            whole_until: Mutex::default(),
            spare: PreopenedConnections::default(),
        })
    }

    async fn identify(&self, conn: &mut ReplicationConnection) -> Result<ServerIdentity> {
        let identity = wal_head::identify(conn).await?;
        *self.identity.lock() = Some(identity.clone());
        Ok(identity)
    }

    async fn partition(&self, client: &Client) -> Result<PartitionId> {
        let known = self.identity.lock().clone();
        let slot = self.options.slot();
        Ok(match known {
            Some(identity) => identity.partition(&slot),
            None => match wal_head::database_id(client).await? {
                Some(database) => PartitionId::new(format!("{database}/{slot}")),
                None => self
                    .identify(&mut self.feed.replication().await?)
                    .await?
                    .partition(&slot),
            },
        })
    }

    async fn ask_head(&self) -> Result<Checkpoint> {
        let (held, tracker) = &mut *self.head.lock().await;
        let client = match held.take().filter(|client| !client.is_closed()) {
            Some(client) => client,
            None => self.feed.borrow().await?,
        };
        let (partition, at) = tokio::try_join!(self.partition(&client), tracker.ask(&client))?;
        // The caller may wait for the tail to reach this head, so ask the server for its position more often.
        if let Some(link) = self.watch.link() {
            link.hurry_to(at);
            *held = Some(client);
        } else {
            client.give_back();
        }
        Ok([(partition, at.position())].into_iter().collect())
    }

    async fn make_snapshot_position(&self, again: bool) -> Result<Checkpoint> {
        let client = self.endpoint.borrow().await?;
        let scope = ReplicatedTableScope::of(&self.options)?;
        let found = self
            .withdrawing_unwritable(
                &client,
                catalog::find(&client, &scope, CatalogReadPurpose::Tail),
            )
            .await?;
        let mut tables: TableStates = if again && self.options.layout == DataLayout::Raw {
            let publication = (
                &*self.options.publication(),
                self.options.manage_publication,
            );
            unpublished_tables::pinnable(&client, publication, &found, &self.watch.stale()).await?
        } else {
            unpublished_tables::states(&found.all()?)
        };
        let names: Vec<TableName> = tables.keys().cloned().collect();
        client.give_back();
        let followed = self.watch.link().is_some_and(|link| link.is_followed());
        let mut connections = self.spare.take(&self.feed).await?;
        let snapshot_position =
            snapshot_position::snapshot_position(&mut connections, &self.options, &names, followed)
                .await?;
        // A journal opens the stream next, and the initial snapshot waits for that.
        if self.options.is_journaled && !followed {
            self.spare.provide(async { Ok(connections) });
            if !again {
                self.endpoint
                    .open_ahead(self.options.parallel.min(EARLY_READERS));
            }
        }

        tables.iter_mut().for_each(|(name, table)| {
            table.published = snapshot_position.published.fingerprint(name)
        });
        self.watch.began(tables, followed).await;
        let checkpoint = snapshot_position.checkpoint(&self.options.slot());
        *self.identity.lock() = Some(snapshot_position.identity);
        Ok(checkpoint)
    }

    async fn open(&self, from: &Checkpoint, pool: &BatchPool) -> Result<PostgresChangeStream> {
        if let Some(last) = self.watch.link() {
            // If that connection does not close in time, the slot is still in use, and the check below reports that.
            drop(tokio::time::timeout(LAST_STREAM, last.closed()).await);
        }
        let name = self.options.slot();
        let scope = ReplicatedTableScope::of(&self.options)?;
        let ChangeFeedConnections {
            client,
            replication: mut conn,
            ..
        } = self.spare.take(&self.feed).await?;
        let catalog = async {
            let reading = async {
                let (found, facts) = tokio::join!(
                    catalog::find(&client, &scope, CatalogReadPurpose::Tail),
                    ServerSettings::read(&client, &name)
                );
                Ok((found?, facts?))
            };
            let (found, facts) = self.withdrawing_unwritable(&client, reading).await?;
            require_decoding(&facts)?;
            refuse_synchronous(&facts, self.feed.application_name())?;
            Result::Ok((found, facts))
        };
        let was_standby = conn
            .parameters
            .get("in_hot_standby")
            .is_some_and(|value| value == "on");
        let server = async {
            let identity = self.identify(&mut conn).await?;
            let ancestors = wal_head::ancestors(&mut conn, identity.timeline).await?;
            Result::Ok((identity, ancestors))
        };
        let (server, catalog) = tokio::join!(Box::pin(server), Box::pin(catalog));
        let (identity, ancestors) = server?;
        let (found, facts) = catalog?;

        self.watch.admit(&client, &found, from).await?;
        // `admit` has reported the tables that cannot be followed. The stream follows the others.
        let tables = match self.options.layout {
            DataLayout::Raw => found.tables,
            DataLayout::Cluster => found.all().map_err(Error::blame_server)?,
        };
        // The slot is usually free, and then both questions take one round trip.
        let (mut state, mut flushed) = tokio::try_join!(
            replication_slot::inspect(&client, &name),
            wal_head::flushed(&client)
        )?;
        if state.as_ref().is_some_and(|state| state.reader.is_some()) {
            state = replication_slot::wait_until_free(&client, &name, self.feed.application_name())
                .await?;
            flushed = wal_head::flushed(&client).await?;
        }
        if let Some(state) = &state {
            snapshot_position::refuse_foreign(state, &name, &identity.database, &self.feed)?;
        }
        if was_standby {
            refuse_promoted(&client).await?;
        }
        let server = resume_check::ServerStateAtResume {
            identity: &identity,
            flushed,
            ancestors: &ancestors,
        };
        let start = resume_check::prove(&server, &name, state.as_ref(), from)?;

        let binary =
            tables.first().is_some_and(|table| table.binary) && conn.server_version >= 140_000;
        let plan = ReplicationParameters {
            slot: name.clone(),
            publication: self.options.publication(),
            start,
            version: conn.server_version,
            binary,
            streaming: self.may_stream(start, flushed),
            timeout: Duration::from_millis(facts.number("wal_sender_timeout").unsigned_abs()),
            max_frame: (self.options.memory / CHANGE_SHARE).clamp(FRAME.0, FRAME.1),
        };
        let ReplicationConnection { stream, buf, .. } = conn;
        let link = wal_receiver::start(stream, &buf, plan).await?;
        self.watch.tail_opened(&link);
        let partition = identity.partition(&name);
        if scope == ReplicatedTableScope::Teleport && tables.is_empty() {
            return Err(Error::bug(
                "cannot follow PostgreSQL: the catalog shows no Teleport table",
            ));
        }
        let publication = (self.options.publication(), self.options.manage_publication);
        let definitions = Arc::new(StreamCatalogReader::new(
            self.feed.clone(),
            client,
            scope,
            publication,
            binary,
            tables,
            self.scripts.clone(),
        ));
        let state_dir = self.options.state_dir.clone();
        let sequences_every = (self.options.layout == DataLayout::Raw)
            .then_some(self.options.timing.periods.sequences);
        PostgresChangeStream::new(
            link,
            partition,
            from,
            pool.clone(),
            definitions,
            sequences_every,
            state_dir,
        )
    }

    /// Takes tables whose updates fail out of the publication, even if `reading` fails. The search for them shares
    /// the first round trip of `reading`.
    async fn withdrawing_unwritable<T>(
        &self,
        client: &Client,
        reading: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        if !self.options.manage_publication {
            return reading.await;
        }

        let name = self.options.publication();
        let (unwritable, read) =
            tokio::join!(write_obstacles::in_publication(client, &name), reading);
        if !unwritable?.is_empty() {
            publication::withdraw_unwritable(client, &name, true).await?;
        }
        read
    }

    /// Whether a stream that begins at `start` may use the option `streaming`, with which the server sends transactions
    /// before they commit. `flushed` is the end of the server's log.
    ///
    /// With `streaming`, the server reports an internal error if a subtransaction altered a table and was rolled back.
    /// The server can decode such a transaction only after its end. So after this error, driftless remembers `flushed`.
    /// Streams that begin before the remembered position do not use `streaming`.
    fn may_stream(&self, start: Lsn, flushed: Lsn) -> bool {
        let mut until = self.whole_until.lock();
        if self.watch.link().is_some_and(|last| last.decode_failed()) {
            tracing::warn!(
                pipeline = self.options.pipeline,
                "the source's server failed to decode a transaction that was still open, so driftless asks \
                 only for committed transactions until it reaches log position {flushed}"
            );
            *until = flushed;
        }
        start >= *until
    }
}

/// A walsender from before a promotion ends just after the fork, and takes no confirmation. Our position would then look
/// like one on the lost branch.
async fn refuse_promoted(client: &Client) -> Result<()> {
    match client
        .value("select pg_catalog.pg_is_in_recovery()", &[])
        .await
    {
        Ok(true) => Ok(()),
        Ok(false) => Err(Error::transient(
            "cannot follow PostgreSQL: the server was promoted just now",
        )),
        Err(error) => Err(translate(&error, "ask whether the server is a standby")),
    }
}

impl Source for PostgresSource {
    fn head(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(self.ask_head())
    }

    fn snapshot_position(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(self.make_snapshot_position(false))
    }

    fn resync_position(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(self.make_snapshot_position(true))
    }

    fn kept(&self) -> BoxedFuture<'_, Option<Checkpoint>> {
        Box::pin(snapshot_position::confirmed_checkpoint(
            &self.feed,
            &self.options,
        ))
    }

    fn tail<'a>(
        &'a self,
        from: &'a Checkpoint,
        pool: &'a BatchPool,
    ) -> BoxedFuture<'a, Box<dyn ChangeStream>> {
        Box::pin(async move { Ok(Box::new(self.open(from, pool).await?) as Box<dyn ChangeStream>) })
    }

    fn spectate(&self) -> BoxedFuture<'_, Box<dyn ChangeObserver>> {
        Box::pin(async {
            let opening = PostgresChangeObserver::open(&self.options, &self.endpoint, &self.feed);
            Ok(Box::new(Box::pin(opening).await?) as Box<dyn ChangeObserver>)
        })
    }

    fn connect_ahead(&self) {
        let feed = self.feed.clone();
        self.spare
            .provide(async move { ChangeFeedConnections::open(&feed).await });
    }

    fn unfollowed(&self) -> Vec<String> {
        self.watch.unfollowed()
    }

    fn problem(&self) -> Option<String> {
        self.watch.problem()
    }

    fn is_near_limit(&self) -> bool {
        self.watch.is_half_full()
    }
}
