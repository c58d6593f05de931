//! Opens the PostgreSQL side of a pipeline: creates its source or sink, and its store, from the settings.

use std::sync::Arc;

use driftless_core::endpoint::{
    BackendInspector, DatabaseAdmin, EndpointSummary, NewConnectionProbe, OpenedSink, OpenedSource,
    PipelineOptions, PipelineSide, ReplicationSlotAdmin, SchemaSyncScope, settings_of,
};
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{
    CheckFinding, Checkpoint, DataLayout, FindingSeverity, SourceTable, UnverifiedData,
};
use driftless_core::row_store::RowStore;
use driftless_core::source::BoxedFuture;

use crate::admin::switchover_watcher::ServerSwitchoverWatcher;
use crate::catalog::{CatalogReadPurpose, ReplicatedTableScope};
use crate::connect::conninfo::{Host, PostgresConnectionInfo};
use crate::destination::DestinationDatabase;
use crate::raw::schema::{self, SchemaSync};
use crate::raw::schema_follower::SchemaCopyingDestination;
use crate::raw::{align_schema, schema_objects, unverified_data};
use crate::row_reader::PostgresStore;
use crate::scratch_store::ScratchDatabases;
use crate::sql_name::quoted;
use crate::table_definition::TableDefinition;
use crate::{
    self as postgres, PostgresOptions, PostgresSink, PostgresSource, SessionSettings, admin,
    audit_codec, checkpoint_records, preflight_checks,
};

fn options(settings: &PostgresOptions, pipeline: &PipelineOptions<'_>) -> PostgresOptions {
    // Only `src` has the key `tables`. The sink creates and compares the same tables.
    let source =
        settings_of::<PostgresOptions>(pipeline.source).or(settings.is_audit.then_some(settings));
    PostgresOptions {
        pipeline: pipeline.name.to_owned(),
        tables: source
            .map(|source| source.tables.clone())
            .unwrap_or_default(),
        state_dir: pipeline.state_dir.clone(),
        memory: pipeline.memory,
        parallel: pipeline.parallel,
        manage_slot: pipeline.manage.slot,
        manage_publication: pipeline.manage.publication,
        max_retained: pipeline.max_retained,
        is_journaled: pipeline.journaled,
        records_schema: !settings.has_secrets()
            && (pipeline.journaled || pipeline.sink.is_none_or(|sink| sink.is_topic())),
        has_siblings: pipeline.source.slice().is_some_and(|slice| slice.count > 1),
        ..settings.clone()
    }
}

pub(crate) fn source(
    settings: &PostgresOptions,
    pipeline: &PipelineOptions<'_>,
) -> Result<OpenedSource> {
    let (place, server) = open(settings, pipeline, PipelineSide::Source)?;
    let source = Arc::new(PostgresSource::new(&server.options)?);
    let [store, followed] = server.stores()?;
    // `clone` reads this one.
    let store = if pipeline.sink.is_some_and(|sink| sink.is_topic()) {
        store.with_scripts_of(&source)
    } else {
        store
    };
    let store = Arc::new(store);
    let followed = Arc::new(followed.with_scripts_of(&source));
    Ok(OpenedSource {
        followed,
        inspector: Arc::<PostgresInspector>::clone(&server),
        slot: Some(server),
        ..OpenedSource::new(place, source, store)
    })
}

pub(crate) fn sink(
    settings: &PostgresOptions,
    pipeline: &PipelineOptions<'_>,
) -> Result<OpenedSink> {
    let (place, server) = open(settings, pipeline, PipelineSide::Sink)?;
    let schema = match (
        &server.raw_source,
        ReplicatedTableScope::of(&server.options)?,
    ) {
        (Some(source), ReplicatedTableScope::Raw(patterns)) if !server.options.is_audit => Some(
            SchemaSync::new(source.clone(), server.endpoint.clone(), patterns),
        ),
        _ => None,
    };
    let destination = DestinationDatabase::new(&server.options)?;
    let follower = Arc::new(SchemaCopyingDestination::new(destination, schema));
    let sink = Arc::new(PostgresSink::of(Arc::clone(&follower)));
    let [store, followed] = server.stores()?;
    Ok(OpenedSink {
        followed: Arc::new(followed),
        inspector: Arc::<PostgresInspector>::clone(&server),
        database: Some(Arc::new(SinkDatabase {
            options: server.options.clone(),
            follower,
        })),
        control: Some(Arc::<PostgresSink>::clone(&sink)),
        scratch: Some(Arc::new(ScratchDatabases(server.options.clone()))),
        ..OpenedSink::new(place, sink, Arc::new(store))
    })
}

/// Returns the side's name in messages, and its server.
fn open(
    settings: &PostgresOptions,
    pipeline: &PipelineOptions<'_>,
    side: PipelineSide,
) -> Result<(String, Arc<PostgresInspector>)> {
    let options = options(settings, pipeline);
    let endpoint = parse_endpoint(settings, pipeline, side)?;
    let place = describe(endpoint.info());
    if side == PipelineSide::Sink
        && settings_of(pipeline.source).is_some_and(|source| is_same_database(source, settings))
    {
        let what =
            format!("`src` and `dst` are the same database, {place}; choose another destination");
        return Err(Error::config(what));
    }
    // In the raw layout, the destination also reads the table definitions of the source.
    let raw_source = settings_of::<PostgresOptions>(pipeline.source)
        .filter(|_| side == PipelineSide::Sink && options.layout == DataLayout::Raw);
    let raw_source = raw_source
        .map(|source| parse_endpoint(source, pipeline, PipelineSide::Source))
        .transpose()?;
    Ok((
        place,
        Arc::new(PostgresInspector {
            endpoint,
            options,
            side,
            raw_source,
            watch: ServerSwitchoverWatcher::new(),
        }),
    ))
}

/// Returns a store that reads the current rows of one side. For a destination in the raw layout, the store also
/// connects to `raw_source`. From the source it learns each table's key and row format (text or binary).
fn store(
    endpoint: &postgres::PostgresConnector,
    raw_source: Option<&postgres::PostgresConnector>,
    options: &PostgresOptions,
    side: PipelineSide,
) -> Result<PostgresStore> {
    let scope = ReplicatedTableScope::of(options)?;
    Ok(match (side, raw_source) {
        (PipelineSide::Source, _) => {
            PostgresStore::source(endpoint, scope, CatalogReadPurpose::Scan)
        }
        (PipelineSide::Sink, Some(source)) => PostgresStore::raw_sink(endpoint, source, scope),
        (PipelineSide::Sink, None) if options.is_audit => {
            PostgresStore::copy_of(endpoint, &[audit_codec::shape().table()])?
        }
        (PipelineSide::Sink, None) => PostgresStore::teleport_sink(endpoint),
    })
}

/// Implements the capabilities of one PostgreSQL database.
struct PostgresInspector {
    endpoint: postgres::PostgresConnector,
    options: PostgresOptions,
    side: PipelineSide,
    /// The source database, if this side is a destination in the raw layout. Otherwise `None`.
    raw_source: Option<postgres::PostgresConnector>,
    watch: ServerSwitchoverWatcher,
}

impl BackendInspector for PostgresInspector {
    fn log_in(&self) -> BoxedFuture<'_, NewConnectionProbe> {
        let source = (self.side == PipelineSide::Source).then_some(&self.options);
        Box::pin(self.watch.log_in(&self.endpoint, source))
    }

    fn open_ahead(&self, requests: usize) {
        self.endpoint.open_ahead(requests);
    }

    fn identity(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(self.read_identity())
    }

    fn lineage(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(async {
            admin::rollback_detection::lineage(&self.endpoint, &self.options)
                .await
                .map(Some)
        })
    }

    fn next_lineage<'a>(&'a self, known: &'a str) -> BoxedFuture<'a, Option<(String, Checkpoint)>> {
        Box::pin(admin::rollback_detection::next_lineage(
            &self.endpoint,
            &self.options,
            known,
        ))
    }

    fn rollback<'a>(
        &'a self,
        lineage: Option<&'a str>,
        reached: &'a Checkpoint,
    ) -> BoxedFuture<'a, Option<String>> {
        Box::pin(async move {
            let Some((known, now)) = lineage.zip(self.lineage().await?) else {
                return Ok(None);
            };
            admin::rollback_detection::sign(&self.endpoint, &self.options, known, &now, reached)
                .await
        })
    }

    fn commit_counter(&self) -> BoxedFuture<'_, Option<u64>> {
        Box::pin(admin::rollback_detection::next_transaction(
            &self.endpoint,
            &self.options,
        ))
    }

    fn is_reloaded_since(&self, counter: u64) -> BoxedFuture<'_, bool> {
        Box::pin(admin::rollback_detection::is_reloaded_since(
            &self.endpoint,
            counter,
        ))
    }

    fn server_findings<'a>(
        &'a self,
        storage: &'a serde_json::Value,
    ) -> BoxedFuture<'a, Vec<CheckFinding>> {
        Box::pin(async {
            let endpoint = admin::create_database::or_maintenance(&self.endpoint).await?;
            let mut findings =
                admin::auth_server_role::findings(&endpoint, &self.options, storage).await?;
            if !self.options.is_audit {
                findings
                    .extend(admin::change_feed_check::obstacle(endpoint.for_change_feed()).await);
            }
            Ok(findings)
        })
    }

    fn missing_change_feed(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(admin::change_feed_check::missing(
            self.endpoint.for_change_feed(),
        ))
    }

    fn findings(&self) -> BoxedFuture<'_, Vec<CheckFinding>> {
        Box::pin(async {
            Ok(match self.side {
                PipelineSide::Source => preflight_checks::source(&self.options).await,
                PipelineSide::Sink => preflight_checks::destination(&self.options).await,
            })
        })
    }

    fn unseen(&self, count: bool) -> BoxedFuture<'_, Vec<UnverifiedData>> {
        Box::pin(async move {
            let ReplicatedTableScope::Raw(patterns) = ReplicatedTableScope::of(&self.options)?
            else {
                return Ok(Vec::new());
            };
            let own = self.endpoint.session(&SessionSettings::READ).await?;
            match (self.side, &self.raw_source) {
                (PipelineSide::Source, _) => {
                    unverified_data::of_source(&own, &patterns, count).await
                }
                (PipelineSide::Sink, None) => Ok(Vec::new()),
                (PipelineSide::Sink, Some(source)) => {
                    let source = source.session(&SessionSettings::READ).await?;
                    unverified_data::of_destination(
                        &source,
                        &own,
                        &ReplicatedTableScope::Raw(patterns),
                        count,
                    )
                    .await
                }
            }
        })
    }

    fn facts<'a>(&'a self, tables: &'a [Arc<SourceTable>]) -> BoxedFuture<'a, EndpointSummary> {
        Box::pin(async {
            let client = self.endpoint.borrow().await?;
            let (clock, encoding) = admin::endpoint_summary::clock_and_encoding(&client).await?;
            let clock_ahead = Some(clock);
            // The encoding, and objects such as triggers, matter only in the raw layout: Teleport's items are bytes,
            // and driftless creates all of Teleport's tables. Audit events from another backend have no tables to
            // compare.
            if self.options.layout == DataLayout::Cluster
                || (self.side == PipelineSide::Sink && self.raw_source.is_none())
            {
                client.give_back();
                return Ok(EndpointSummary {
                    clock_ahead,
                    ..EndpointSummary::default()
                });
            }
            let name = |table: &Arc<SourceTable>| {
                TableDefinition::of(table).map(|shape| shape.table_name())
            };
            let tables = tables
                .iter()
                .filter(|table| !table.is_pseudo())
                .map(name)
                .collect::<Result<Vec<_>>>()?;
            let objects = schema_objects::objects(&client, &tables).await?;
            client.give_back();
            Ok(EndpointSummary {
                clock_ahead,
                encoding: Some(encoding),
                objects,
                expiry: None,
            })
        })
    }
}

impl ReplicationSlotAdmin for PostgresInspector {
    fn inbound_pipeline<'a>(&'a self, place: &'a str) -> BoxedFuture<'a, Option<String>> {
        Box::pin(async move {
            let client = self.endpoint.borrow().await?;
            checkpoint_records::feeder(&client, place)
                .await
                .inspect(|_| client.give_back())
        })
    }

    fn leave(&self) -> BoxedFuture<'_, ()> {
        Box::pin(async {
            let client = self.endpoint.borrow().await?;
            let publication = self.options.publication();
            admin::publication::withdraw_unwritable(
                &client,
                &publication,
                self.options.manage_publication,
            )
            .await
            .inspect(|()| client.give_back())
        })
    }

    fn remove(&self) -> BoxedFuture<'_, Vec<CheckFinding>> {
        Box::pin(self.drop_slot_and_publication())
    }
}

struct SinkDatabase {
    options: PostgresOptions,
    follower: Arc<SchemaCopyingDestination>,
}

impl DatabaseAdmin for SinkDatabase {
    fn exists(&self) -> BoxedFuture<'_, bool> {
        Box::pin(async {
            Ok(admin::create_database::missing(
                &self.follower.destination.endpoint,
                self.options.database_layout(),
            )
            .await?
            .is_none())
        })
    }

    fn create(&self) -> BoxedFuture<'_, ()> {
        Box::pin(admin::create_database::create_if_missing(
            &self.follower.destination.endpoint,
            self.options.database_layout(),
        ))
    }

    fn store_of(&self, tables: &[Arc<SourceTable>]) -> Result<Arc<dyn RowStore>> {
        Ok(Arc::new(PostgresStore::copy_of(
            &self.follower.destination.endpoint,
            tables,
        )?))
    }

    fn sees_source(&self) -> bool {
        self.follower.source_schema().is_some()
    }

    fn follows_schema(&self) -> bool {
        self.follower.schema().is_some()
    }

    fn align<'a>(
        &'a self,
        tables: &'a [Arc<SourceTable>],
        how: SchemaSyncScope,
    ) -> BoxedFuture<'a, Vec<CheckFinding>> {
        Box::pin(align_schema::align(&self.follower, tables, how))
    }

    fn refresh_views(&self) -> BoxedFuture<'_, Vec<CheckFinding>> {
        Box::pin(async {
            let ReplicatedTableScope::Raw(patterns) = ReplicatedTableScope::of(&self.options)?
            else {
                return Ok(Vec::new());
            };
            schema::refresh_views(
                &self
                    .follower
                    .destination
                    .endpoint
                    .session(&SessionSettings::WRITE)
                    .await?,
                &patterns,
            )
            .await
        })
    }
}

impl PostgresInspector {
    /// Returns a store of all selected tables, and one of the published tables.
    fn stores(&self) -> Result<[PostgresStore; 2]> {
        let store = || {
            store(
                &self.endpoint,
                self.raw_source.as_ref(),
                &self.options,
                self.side,
            )
        };
        Ok([store()?, store()?.following(&self.options.publication())])
    }

    async fn read_identity(&self) -> Result<Option<String>> {
        let client = self.endpoint.borrow().await?;
        admin::wal_head::database_id(&client)
            .await
            .inspect(|_| client.give_back())
    }

    /// Drops the replication slot and the publication, and returns a finding for each. If driftless may not drop one of
    /// them, the finding contains the statement that the operator must run.
    async fn drop_slot_and_publication(&self) -> Result<Vec<CheckFinding>> {
        let client = self.endpoint.borrow().await?;
        let slot = self.options.slot();
        let publication = self.options.publication();
        let outcome = |what: &str, existed: bool| {
            CheckFinding::note(if existed {
                format!("{what} is removed")
            } else {
                format!("there is no {what}")
            })
        };
        let unmanaged = |level, what: &str, statement: String| {
            CheckFinding::new(
                level,
                format!("`manage` does not let driftless remove {what}; remove it yourself"),
                statement,
            )
        };
        let what = format!("replication slot {slot}");
        let first = if self.options.manage_slot {
            outcome(&what, admin::replication_slot::drop(&client, &slot).await?)
        } else if admin::replication_slot::inspect(&client, &slot)
            .await?
            .is_some()
        {
            // This is an error, because a slot that remains keeps the server from removing WAL.
            unmanaged(
                FindingSeverity::Error,
                &what,
                format!("select pg_drop_replication_slot('{slot}')"),
            )
        } else {
            outcome(&what, false)
        };
        let what = format!("publication {publication}");
        let statement = format!("drop publication {}", quoted(&publication));
        let second = if self.options.manage_publication {
            match admin::publication::drop(&client, &publication).await {
                // This is only a note, because a publication does not keep WAL.
                Err(error) if error.kind() == ErrorKind::Refused => {
                    CheckFinding::new(FindingSeverity::Note, error.to_string(), statement)
                }
                dropped => outcome(&what, dropped?),
            }
        } else if admin::publication::inspect(&client, &publication)
            .await?
            .is_some()
        {
            unmanaged(FindingSeverity::Note, &what, statement)
        } else {
            outcome(&what, false)
        };
        client.give_back();
        Ok(vec![first, second])
    }
}

/// Whether both connection strings name the same database, and have a host and port in common.
fn is_same_database(one: &PostgresOptions, other: &PostgresOptions) -> bool {
    let info = |options: &PostgresOptions| {
        Some(
            postgres::PostgresConnector::new(options)
                .ok()?
                .info()
                .clone(),
        )
    };
    let Some((one, other)) = info(one).zip(info(other)) else {
        return false;
    };
    let shared = one.targets.iter().any(|a| {
        other
            .targets
            .iter()
            .any(|b| a.port == b.port && a.host == b.host)
    });
    shared && one.dbname == other.dbname
}

fn parse_endpoint(
    settings: &PostgresOptions,
    pipeline: &PipelineOptions<'_>,
    side: PipelineSide,
) -> Result<postgres::PostgresConnector> {
    let endpoint = postgres::PostgresConnector::new(&options(settings, pipeline));
    let endpoint = endpoint.map_err(|error| error.about(format!("`conn_string` of `{side}`")))?;
    Ok(match side {
        PipelineSide::Source => endpoint,
        PipelineSide::Sink => endpoint.at_destination(),
    })
}

fn describe(info: &PostgresConnectionInfo) -> String {
    let host = info
        .targets
        .first()
        .map_or_else(String::new, |target| match &target.host {
            Host::Tcp(name) => format!("{name}:{}", target.port),
            Host::Unix(dir) => format!("{}:{}", dir.display(), target.port),
        });
    format!("postgresql {host}/{}", info.dbname)
}
