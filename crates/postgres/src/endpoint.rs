//! Opens the PostgreSQL side of a pipeline: creates its source or sink, and its store, from the settings.

use std::sync::Arc;

use driftless_core::endpoint::{
    Alignment, Database, Facts, FreshLogin, Inspect, PipelineOptions, Side, SinkEndpoint, Slot,
    SourceEndpoint, settings_of,
};
use driftless_core::error::{Error, Fault, Result};
use driftless_core::model::{Checkpoint, Finding, Layout, Level, Table, Unseen};
use driftless_core::source::Fut;
use driftless_core::store::Store;

use crate::admin::switchover::ServerWatch;
use crate::admin::{check, unseen};
use crate::catalog::{Need, Scope};
use crate::conn::conninfo::{ConnInfo, Host};
use crate::schema::{self, Schema};
use crate::shape::Shape;
use crate::sink::ledger;
use crate::store::PgStore;
use crate::writer::destination::Destination;
use crate::{self as postgres, Options, PgSink, PostgresSource, Session, admin, audit};

fn options(settings: &Options, pipeline: &PipelineOptions<'_>) -> Options {
    // Only `src` has the key `tables`. The sink creates and compares the same tables.
    let source = settings_of::<Options>(pipeline.source).or(settings.is_audit.then_some(settings));
    Options {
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

pub(crate) fn source(settings: &Options, pipeline: &PipelineOptions<'_>) -> Result<SourceEndpoint> {
    let (place, server) = open(settings, pipeline, Side::Source)?;
    let (source, [store, followed]) = (
        Arc::new(PostgresSource::new(&server.options)?),
        server.stores()?,
    );
    // `clone` reads this one.
    let store = if pipeline.sink.is_some_and(|sink| sink.is_topic()) {
        store.with_scripts_of(&source)
    } else {
        store
    };
    let (store, followed) = (Arc::new(store), Arc::new(followed.with_scripts_of(&source)));
    Ok(SourceEndpoint {
        followed,
        inspector: Arc::<Server>::clone(&server),
        slot: Some(server),
        ..SourceEndpoint::new(place, source, store)
    })
}

pub(crate) fn sink(settings: &Options, pipeline: &PipelineOptions<'_>) -> Result<SinkEndpoint> {
    let (place, server) = open(settings, pipeline, Side::Sink)?;
    let schema = match (&server.raw_source, Scope::of(&server.options)?) {
        (Some(source), Scope::Raw(patterns)) if !server.options.is_audit => Some(Schema::new(
            source.clone(),
            server.endpoint.clone(),
            patterns,
        )),
        _ => None,
    };
    let destination = Arc::new(Destination::new(&server.options, schema)?);
    let (sink, [store, followed]) = (
        Arc::new(PgSink::of(Arc::clone(&destination))),
        server.stores()?,
    );
    Ok(SinkEndpoint {
        followed: Arc::new(followed),
        inspector: Arc::<Server>::clone(&server),
        database: Some(Arc::new(SinkDatabase {
            options: server.options.clone(),
            destination,
        })),
        control: Some(Arc::<PgSink>::clone(&sink)),
        scratch: Some(Arc::new(admin::scratch::ScratchDatabases(
            server.options.clone(),
        ))),
        ..SinkEndpoint::new(place, sink, Arc::new(store))
    })
}

/// Returns the side's name in messages, and its server.
fn open(
    settings: &Options,
    pipeline: &PipelineOptions<'_>,
    side: Side,
) -> Result<(String, Arc<Server>)> {
    let (options, endpoint) = (
        options(settings, pipeline),
        parse_endpoint(settings, pipeline, side)?,
    );
    let place = describe(endpoint.info());
    if side == Side::Sink
        && settings_of(pipeline.source).is_some_and(|source| is_same_database(source, settings))
    {
        let what =
            format!("`src` and `dst` are the same database, {place}; choose another destination");
        return Err(Error::config(what));
    }
    // In the raw layout, the destination also reads the table definitions of the source.
    let raw_source = settings_of::<Options>(pipeline.source)
        .filter(|_| side == Side::Sink && options.layout == Layout::Raw);
    let raw_source = raw_source
        .map(|source| parse_endpoint(source, pipeline, Side::Source))
        .transpose()?;
    Ok((
        place,
        Arc::new(Server {
            endpoint,
            options,
            side,
            raw_source,
            watch: ServerWatch::new(),
        }),
    ))
}

/// Returns a store that reads the current rows of one side. For a destination in the raw layout, the store also
/// connects to `raw_source`. From the source it learns each table's key and row format (text or binary).
fn store(
    endpoint: &postgres::Endpoint,
    raw_source: Option<&postgres::Endpoint>,
    options: &Options,
    side: Side,
) -> Result<PgStore> {
    let scope = Scope::of(options)?;
    Ok(match (side, raw_source) {
        (Side::Source, _) => PgStore::source(endpoint, scope, Need::Scan),
        (Side::Sink, Some(source)) => PgStore::raw_sink(endpoint, source, scope),
        (Side::Sink, None) if options.is_audit => {
            PgStore::copy_of(endpoint, &[audit::shape().table()])?
        }
        (Side::Sink, None) => PgStore::teleport_sink(endpoint),
    })
}

/// Implements the capabilities of one PostgreSQL database.
struct Server {
    endpoint: postgres::Endpoint,
    options: Options,
    side: Side,
    /// The source database, if this side is a destination in the raw layout. Otherwise `None`.
    raw_source: Option<postgres::Endpoint>,
    watch: ServerWatch,
}

impl Inspect for Server {
    fn log_in(&self) -> Fut<'_, FreshLogin> {
        let source = (self.side == Side::Source).then_some(&self.options);
        Box::pin(self.watch.log_in(&self.endpoint, source))
    }

    fn open_ahead(&self, requests: usize) {
        self.endpoint.open_ahead(requests);
    }

    fn identity(&self) -> Fut<'_, Option<String>> {
        Box::pin(self.read_identity())
    }

    fn lineage(&self) -> Fut<'_, Option<String>> {
        Box::pin(async {
            admin::rollback::lineage(&self.endpoint, &self.options)
                .await
                .map(Some)
        })
    }

    fn next_lineage<'a>(&'a self, known: &'a str) -> Fut<'a, Option<(String, Checkpoint)>> {
        Box::pin(admin::rollback::next_lineage(
            &self.endpoint,
            &self.options,
            known,
        ))
    }

    fn rollback<'a>(
        &'a self,
        lineage: Option<&'a str>,
        reached: &'a Checkpoint,
    ) -> Fut<'a, Option<String>> {
        Box::pin(async move {
            let Some((known, now)) = lineage.zip(self.lineage().await?) else {
                return Ok(None);
            };
            admin::rollback::sign(&self.endpoint, &self.options, known, &now, reached).await
        })
    }

    fn server_findings<'a>(&'a self, storage: &'a serde_json::Value) -> Fut<'a, Vec<Finding>> {
        Box::pin(async {
            let endpoint = admin::database::or_maintenance(&self.endpoint).await?;
            let mut findings =
                admin::server_role::findings(&endpoint, &self.options, storage).await?;
            if !self.options.is_audit {
                findings.extend(admin::change_feed::obstacle(endpoint.for_change_feed()).await);
            }
            Ok(findings)
        })
    }

    fn missing_change_feed(&self) -> Fut<'_, Option<String>> {
        Box::pin(admin::change_feed::missing(self.endpoint.for_change_feed()))
    }

    fn findings(&self) -> Fut<'_, Vec<Finding>> {
        Box::pin(async {
            Ok(match self.side {
                Side::Source => check::source(&self.options).await,
                Side::Sink => check::destination(&self.options).await,
            })
        })
    }

    fn unseen(&self, count: bool) -> Fut<'_, Vec<Unseen>> {
        Box::pin(async move {
            let Scope::Raw(patterns) = Scope::of(&self.options)? else {
                return Ok(Vec::new());
            };
            let own = self.endpoint.session(&Session::READ).await?;
            match (self.side, &self.raw_source) {
                (Side::Source, _) => unseen::of_source(&own, &patterns, count).await,
                (Side::Sink, None) => Ok(Vec::new()),
                (Side::Sink, Some(source)) => {
                    let source = source.session(&Session::READ).await?;
                    unseen::of_destination(&source, &own, &Scope::Raw(patterns), count).await
                }
            }
        })
    }

    fn facts<'a>(&'a self, tables: &'a [Arc<Table>]) -> Fut<'a, Facts> {
        Box::pin(async {
            let client = self.endpoint.borrow().await?;
            let (clock, encoding) = admin::facts::clock_and_encoding(&client).await?;
            let clock_ahead = Some(clock);
            // The encoding, and objects such as triggers, matter only in the raw layout: Teleport's items are bytes,
            // and driftless creates all of Teleport's tables. Audit events from another backend have no tables to
            // compare.
            if self.options.layout == Layout::Cluster
                || (self.side == Side::Sink && self.raw_source.is_none())
            {
                client.give_back();
                return Ok(Facts {
                    clock_ahead,
                    ..Facts::default()
                });
            }
            let name = |table: &Arc<Table>| Shape::of(table).map(|shape| shape.table_name());
            let tables = tables
                .iter()
                .filter(|table| !table.is_pseudo())
                .map(name)
                .collect::<Result<Vec<_>>>()?;
            let objects = admin::facts::objects(&client, &tables).await?;
            client.give_back();
            Ok(Facts {
                clock_ahead,
                encoding: Some(encoding),
                objects,
                expiry: None,
            })
        })
    }
}

impl Slot for Server {
    fn inbound_pipeline<'a>(&'a self, place: &'a str) -> Fut<'a, Option<String>> {
        Box::pin(async move {
            let client = self.endpoint.borrow().await?;
            ledger::feeder(&client, place)
                .await
                .inspect(|_| client.give_back())
        })
    }

    fn leave(&self) -> Fut<'_, ()> {
        Box::pin(async {
            let client = self.endpoint.borrow().await?;
            let publication = self.options.publication();
            admin::publication::withdraw_keyless(
                &client,
                &publication,
                self.options.manage_publication,
            )
            .await
            .inspect(|()| client.give_back())
        })
    }

    fn remove(&self) -> Fut<'_, Vec<Finding>> {
        Box::pin(self.drop_slot_and_publication())
    }
}

struct SinkDatabase {
    options: Options,
    destination: Arc<Destination>,
}

impl Database for SinkDatabase {
    fn exists(&self) -> Fut<'_, bool> {
        Box::pin(async {
            Ok(
                admin::database::missing(
                    &self.destination.endpoint,
                    self.options.database_layout(),
                )
                .await?
                .is_none(),
            )
        })
    }

    fn create(&self) -> Fut<'_, ()> {
        Box::pin(admin::database::create_if_missing(
            &self.destination.endpoint,
            self.options.database_layout(),
        ))
    }

    fn store_of(&self, tables: &[Arc<Table>]) -> Result<Arc<dyn Store>> {
        Ok(Arc::new(PgStore::copy_of(
            &self.destination.endpoint,
            tables,
        )?))
    }

    fn sees_source(&self) -> bool {
        self.destination.source_schema().is_some()
    }

    fn follows_schema(&self) -> bool {
        self.destination.schema().is_some()
    }

    fn align<'a>(&'a self, tables: &'a [Arc<Table>], how: Alignment) -> Fut<'a, Vec<Finding>> {
        Box::pin(crate::sink::align::align(&self.destination, tables, how))
    }

    fn refresh_views(&self) -> Fut<'_, Vec<Finding>> {
        Box::pin(async {
            let Scope::Raw(patterns) = Scope::of(&self.options)? else {
                return Ok(Vec::new());
            };
            schema::refresh_views(
                &self.destination.endpoint.session(&Session::WRITE).await?,
                &patterns,
            )
            .await
        })
    }
}

impl Server {
    /// Returns a store of all selected tables, and one of the published tables.
    fn stores(&self) -> Result<[PgStore; 2]> {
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
        admin::head::database_id(&client)
            .await
            .inspect(|_| client.give_back())
    }

    /// Drops the replication slot and the publication, and returns a finding for each. If driftless may not drop one of
    /// them, the finding contains the statement that the operator must run.
    async fn drop_slot_and_publication(&self) -> Result<Vec<Finding>> {
        let client = self.endpoint.borrow().await?;
        let (slot, publication) = (self.options.slot(), self.options.publication());
        let outcome = |what: &str, existed: bool| {
            Finding::note(if existed {
                format!("{what} is removed")
            } else {
                format!("there is no {what}")
            })
        };
        let unmanaged = |level, what: &str, statement: String| {
            Finding::new(
                level,
                format!("`manage` does not let driftless remove {what}; remove it yourself"),
                statement,
            )
        };
        let what = format!("replication slot {slot}");
        let first = if self.options.manage_slot {
            outcome(&what, admin::slot::drop(&client, &slot).await?)
        } else if admin::slot::inspect(&client, &slot).await?.is_some() {
            // This is an error, because a slot that remains keeps the server from removing WAL.
            unmanaged(
                Level::Error,
                &what,
                format!("select pg_drop_replication_slot('{slot}')"),
            )
        } else {
            outcome(&what, false)
        };
        let what = format!("publication {publication}");
        let statement = format!("drop publication {}", admin::quoted(&publication));
        let second = if self.options.manage_publication {
            match admin::publication::drop(&client, &publication).await {
                // This is only a note, because a publication does not keep WAL.
                Err(error) if error.fault() == Fault::Refused => {
                    Finding::new(Level::Note, error.to_string(), statement)
                }
                dropped => outcome(&what, dropped?),
            }
        } else if admin::publication::inspect(&client, &publication)
            .await?
            .is_some()
        {
            unmanaged(Level::Note, &what, statement)
        } else {
            outcome(&what, false)
        };
        client.give_back();
        Ok(vec![first, second])
    }
}

/// Whether both connection strings name the same database, and have a host and port in common.
fn is_same_database(one: &Options, other: &Options) -> bool {
    let info = |options: &Options| Some(postgres::Endpoint::new(options).ok()?.info().clone());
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
    settings: &Options,
    pipeline: &PipelineOptions<'_>,
    side: Side,
) -> Result<postgres::Endpoint> {
    let endpoint = postgres::Endpoint::new(&options(settings, pipeline));
    endpoint.map_err(|error| error.about(format!("`conn_string` of `{side}`")))
}

fn describe(info: &ConnInfo) -> String {
    let host = info
        .targets
        .first()
        .map_or_else(String::new, |target| match &target.host {
            Host::Tcp(name) => format!("{name}:{}", target.port),
            Host::Unix(dir) => format!("{}:{}", dir.display(), target.port),
        });
    format!("postgresql {host}/{}", info.dbname)
}
