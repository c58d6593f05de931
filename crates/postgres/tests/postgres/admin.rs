//! Slot, publication, pin and proof on a real PostgreSQL server, inspected with psql.

use std::time::{Duration, Instant};

use driftless_core::error::{Error, ErrorKind};
use driftless_core::model::Checkpoint;
use driftless_core::source::Source as _;
use driftless_postgres::admin::{
    publication, replication_slot, resume_check, snapshot_position, wal_head,
};
use driftless_postgres::wire::lsn::Lsn;
use driftless_postgres::{
    PostgresConnector, PostgresOptions, PostgresSource, ReplicationConnection, SessionSettings,
    TableName,
};
use driftless_testkit::postgres;
use driftless_testkit::until::{PATIENCE, until};
use tokio_postgres::Client;

use crate::pg_options;

/// A database with one table, and the options of a stream that reads it.
struct OneTableDatabase {
    database: String,
    options: PostgresOptions,
    endpoint: PostgresConnector,
}

impl OneTableDatabase {
    fn new(hint: &str) -> Self {
        let database = postgres::primary().database(hint);
        let options = pg_options(database.clone(), postgres::primary().url(&database));
        let endpoint = PostgresConnector::new(&options).unwrap();
        let this = Self {
            database,
            options,
            endpoint,
        };
        this.psql("create table a (id int primary key, v text); insert into a values (1, 'x')");
        this
    }

    fn psql(&self, sql: &str) -> String {
        postgres::primary().psql(&self.database, sql)
    }

    fn slot(&self, column: &str) -> String {
        self.psql(&format!(
            "select {column} from pg_replication_slots where slot_name = '{}'",
            self.options.slot()
        ))
    }

    async fn snapshot_position(&self) -> Result<snapshot_position::SnapshotPosition, Error> {
        take_position(&self.endpoint, &self.options, &names(&["a"]), false).await
    }

    async fn client(&self) -> Client {
        self.endpoint
            .session(&SessionSettings::ADMIN)
            .await
            .unwrap()
    }

    async fn prove(&self, from: &Checkpoint) -> Result<Lsn, Error> {
        let client = self.client().await;
        let mut conn = self.endpoint.replication().await.unwrap();
        let identity = wal_head::identify(&mut conn).await.unwrap();
        let ancestors = wal_head::ancestors(&mut conn, identity.timeline)
            .await
            .unwrap();
        let server = resume_check::ServerStateAtResume {
            identity: &identity,
            flushed: wal_head::flushed(&client).await.unwrap(),
            ancestors: &ancestors,
        };
        let state = replication_slot::inspect(&client, &self.options.slot())
            .await
            .unwrap();
        resume_check::prove(&server, &self.options.slot(), state.as_ref(), from)
    }
}

impl Drop for OneTableDatabase {
    fn drop(&mut self) {
        let sql = format!(
            "select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = '{}' and not active",
            self.options.slot()
        );
        drop(postgres::primary().try_psql("postgres", &sql));
    }
}

fn names(tables: &[&str]) -> Vec<TableName> {
    tables
        .iter()
        .map(|table| TableName::new("public", *table))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pin_creates_publication_and_slot_only_once() {
    let f = OneTableDatabase::new("pinned");
    let first = f.snapshot_position().await.unwrap();
    assert!(first.made_slot);
    assert_eq!(
        f.slot("plugin || ' ' || temporary || ' ' || active"),
        "pgoutput false false"
    );
    assert_eq!(f.psql("select tablename from pg_publication_tables"), "a");
    assert_eq!(f.psql("select pubviaroot from pg_publication"), "t");
    let before: Lsn = f.slot("confirmed_flush_lsn").parse().unwrap();
    assert!(before <= first.at, "{before} {}", first.at);
    f.psql("insert into a values (2, 'y')");
    let second = f.snapshot_position().await.unwrap();
    assert!(!second.made_slot && second.at > first.at);
    assert_eq!(f.slot("confirmed_flush_lsn"), before.to_string());
    let id = f.psql("select system_identifier from pg_control_system()");
    let oid = f.psql("select oid from pg_database where datname = current_database()");
    let expected = format!("pg/{id}/{oid}/{}", f.options.slot());
    let checkpoint = second.checkpoint(&f.options.slot());
    let (partition, position) = checkpoint.iter().next().unwrap();
    assert_eq!(
        (partition.as_str(), position),
        (expected.as_str(), &second.at.position())
    );
    assert_eq!(f.prove(&checkpoint).await.unwrap(), second.at);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pin_waits_only_for_transactions_that_were_already_open() {
    let f = OneTableDatabase::new("waiting");
    f.snapshot_position().await.unwrap();
    let writer = f.endpoint.session(&SessionSettings::WRITE).await.unwrap();
    writer
        .batch_execute("begin; insert into a values (7, 'open')")
        .await
        .unwrap();
    let snapshot_position = f.snapshot_position();
    tokio::pin!(snapshot_position);
    assert!(
        tokio::time::timeout(Duration::from_millis(600), snapshot_position.as_mut())
            .await
            .is_err(),
        "the pin must wait for the open transaction"
    );
    let other = f.endpoint.session(&SessionSettings::WRITE).await.unwrap();
    other
        .batch_execute("begin; insert into a values (8, 'later')")
        .await
        .unwrap();
    writer.batch_execute("commit").await.unwrap();
    tokio::time::timeout(PATIENCE, snapshot_position)
        .await
        .expect("the pin must not wait for later transactions")
        .unwrap();
    other.batch_execute("rollback").await.unwrap();
}

/// A server flushes whole pages, even in the middle of a log record. A stream reaches that point only when the
/// transaction continues.
#[tokio::test(flavor = "multi_thread")]
async fn an_open_transaction_on_a_quiet_server_does_not_move_the_head() {
    // A separate server, because each transaction on a server moves its head, whatever the database.
    let server = postgres::PostgresServer::start("quiet", &["autovacuum=off"]);
    let database = server.database("quiet");
    server.psql(&database, "create table a (id int primary key, v text)");
    let options = pg_options(database.clone(), server.url(&database));
    let source = PostgresSource::new(&options).unwrap();
    let head = async || {
        let head = source.head().await.unwrap();
        head.iter()
            .next()
            .unwrap()
            .1
            .to_string()
            .trim_start_matches('@')
            .to_owned()
    };
    head().await;
    let before = server.psql(&database, "select pg_current_wal_insert_lsn()");
    let writer = PostgresConnector::new(&options)
        .unwrap()
        .session(&SessionSettings::WRITE)
        .await
        .unwrap();
    let rows = "begin; insert into a select i, repeat('x', 100) from generate_series(1, 500) i";
    writer.batch_execute(rows).await.unwrap();
    let flushed = format!("select pg_current_wal_flush_lsn() > '{before}'");
    until("the server has flushed pages of the transaction", || {
        server.psql(&database, &flushed) == "t"
    });
    let head_lies = format!("select '{}'::pg_lsn <= '{before}'", head().await);
    assert_eq!(server.psql(&database, &head_lies), "t", "{head_lies}");
    writer.batch_execute("commit").await.unwrap();
    let committed = server.psql(&database, "select pg_current_wal_flush_lsn()");
    let head_lies = format!("select '{}'::pg_lsn >= '{committed}'", head().await);
    assert_eq!(server.psql(&database, &head_lies), "t", "{head_lies}");
}

#[tokio::test(flavor = "multi_thread")]
async fn creating_a_slot_waits_for_an_old_transaction_and_names_it() {
    let f = OneTableDatabase::new("blocked");
    let writer = f.endpoint.session(&SessionSettings::WRITE).await.unwrap();
    writer
        .batch_execute("begin; insert into a values (7, 'open')")
        .await
        .unwrap();
    let pid: i32 = writer
        .query_one("select pg_backend_pid()", &[])
        .await
        .unwrap()
        .get(0);
    let client = f.client().await;
    let mut conn = f.endpoint.replication().await.unwrap();
    let lines = driftless_testkit::log_capture::CapturedLog::default();
    let made = lines.during(async {
        let create = replication_slot::create(
            &mut conn,
            &client,
            "blocked_slot",
            Duration::from_millis(200),
        );
        tokio::pin!(create);
        let deadline = Instant::now() + PATIENCE;
        while !lines.text().contains(&format!("process {pid} (open for")) {
            assert!(
                Instant::now() < deadline,
                "the log names no process: {}",
                lines.text()
            );
            assert!(
                tokio::time::timeout(Duration::from_millis(100), create.as_mut())
                    .await
                    .is_err()
            );
        }
        writer.batch_execute("commit").await.unwrap();
        create.await.unwrap()
    });
    let point = made.await;
    assert_eq!(
        f.psql(
            "select confirmed_flush_lsn from pg_replication_slots where slot_name = 'blocked_slot'"
        ),
        point.to_string()
    );
    assert!(
        replication_slot::drop(&client, "blocked_slot")
            .await
            .unwrap()
    );
    assert!(
        !replication_slot::drop(&client, "blocked_slot")
            .await
            .unwrap()
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_foreign_or_busy_slot_is_refused() {
    let f = OneTableDatabase::new("foreign");
    let name = f.options.slot();
    f.psql(&format!(
        "select pg_create_logical_replication_slot('{name}', 'test_decoding')"
    ));
    let error = f.snapshot_position().await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Refused && error.to_string().contains("test_decoding"),
        "{error}"
    );
    f.psql(&format!("select pg_drop_replication_slot('{name}')"));
    f.snapshot_position().await.unwrap();
    // First a reader with another application name, then one with ours.
    for (stream, error_kind) in [
        ("another", ErrorKind::Refused),
        (f.options.pipeline.as_str(), ErrorKind::Transient),
    ] {
        let options = pg_options(stream, f.options.conn_string.clone());
        let mut reader = PostgresConnector::new(&options)
            .unwrap()
            .replication()
            .await
            .unwrap();
        start(&mut reader, &f.options).await;
        let error = f.snapshot_position().await.unwrap_err();
        assert_eq!(error.kind(), error_kind, "{error}");
        assert!(error.to_string().contains("reads the slot"), "{error}");
        drop(reader);
        let deadline = Instant::now() + PATIENCE;
        while f.slot("active") == "t" {
            assert!(Instant::now() < deadline);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Starts streaming and waits for the server's confirmation.
async fn start(conn: &mut ReplicationConnection, options: &PostgresOptions) {
    let sql = format!(
        "START_REPLICATION SLOT \"{}\" LOGICAL 0/0 (proto_version '1', publication_names '\"{}\"')",
        options.slot(),
        options.publication()
    );
    let mut message = bytes::BytesMut::new();
    postgres_protocol::message::frontend::query(&sql, &mut message).unwrap();
    conn.send(&message).await.unwrap();
    let mut first = [0];
    tokio::io::AsyncReadExt::read_exact(&mut conn.stream, &mut first)
        .await
        .unwrap();
    assert_eq!(first[0], b'W');
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recreated_or_missing_slot_is_a_gap() {
    let f = OneTableDatabase::new("lost");
    let checkpoint = f
        .snapshot_position()
        .await
        .unwrap()
        .checkpoint(&f.options.slot());
    let client = f.client().await;
    replication_slot::drop(&client, &f.options.slot())
        .await
        .unwrap();
    let error = f.prove(&checkpoint).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PositionLost, "{error}");
    f.psql("insert into a select g, 'x' from generate_series(10, 20) g");
    f.snapshot_position().await.unwrap();
    let error = f.prove(&checkpoint).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PositionLost, "{error}");
    assert!(error.to_string().contains("created again"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_lost_its_log_is_replaced_by_the_next_pin() {
    let server = postgres::PostgresServer::start(
        "small-wal",
        &[
            "max_slot_wal_keep_size=1MB",
            "min_wal_size=32MB",
            "max_wal_size=32MB",
        ],
    );
    let options = pg_options("small", server.url("postgres"));
    let endpoint = PostgresConnector::new(&options).unwrap();
    server.psql("postgres", "create table a (id int primary key, v text)");
    let first = take_position(&endpoint, &options, &names(&["a"]), false)
        .await
        .unwrap();
    let client = endpoint.session(&SessionSettings::ADMIN).await.unwrap();
    let deadline = Instant::now() + PATIENCE;
    let state = loop {
        server.psql(
            "postgres",
            "insert into a values (1, '') on conflict do nothing",
        );
        server.psql("postgres", "select pg_switch_wal()");
        server.psql("postgres", "checkpoint");
        let state = replication_slot::inspect(&client, &options.slot())
            .await
            .unwrap()
            .unwrap();
        if state.why_unreadable().is_some() {
            break state;
        }
        assert!(Instant::now() < deadline, "{state:?}");
    };
    assert_eq!(state.wal_status.as_deref(), Some("lost"));
    let second = take_position(&endpoint, &options, &names(&["a"]), false)
        .await
        .unwrap();
    assert!(second.made_slot && second.at > first.at);
    let state = replication_slot::inspect(&client, &options.slot())
        .await
        .unwrap()
        .unwrap();
    assert!(
        state.why_unreadable().is_none() && state.retained.is_some(),
        "{state:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publication_has_the_wanted_tables_and_never_breaks_an_update() {
    let f = OneTableDatabase::new("published");
    let client = f.client().await;
    let name = f.options.publication();
    f.psql("create table b (id int primary key); create table nokey (v int); create table late (id int primary key deferrable)");
    f.psql("create table parts (id int primary key) partition by range (id)");
    f.psql("create table parts_1 partition of parts for values from (0) to (10)");
    let published = || {
        f.psql("select string_agg(tablename, ',' order by tablename) from pg_publication_tables")
    };
    assert!(
        publication::ensure(&client, &name, &names(&["a", "parts"]), true)
            .await
            .unwrap()
    );
    assert_eq!(published(), "a,parts");
    assert!(
        !publication::ensure(&client, &name, &names(&["parts", "a"]), true)
            .await
            .unwrap()
    );
    assert!(
        publication::ensure(&client, &name, &names(&["b", "a"]), true)
            .await
            .unwrap()
    );
    assert_eq!(published(), "a,b");
    for (bad, fix) in [("nokey", "full"), ("late", "full")] {
        let error = publication::ensure(&client, &name, &names(&["a", bad]), true)
            .await
            .unwrap_err();
        assert!(
            error.kind() == ErrorKind::Config && error.to_string().contains(bad),
            "{error}"
        );
        assert_eq!(published(), "a,b", "a refused change must be rolled back");
        f.psql(&format!("alter table {bad} replica identity {fix}"));
        assert!(
            publication::ensure(&client, &name, &names(&["a", bad]), true)
                .await
                .unwrap()
        );
        assert!(
            publication::ensure(&client, &name, &names(&["a", "b"]), true)
                .await
                .unwrap()
        );
    }
    f.psql("alter table parts_1 replica identity nothing");
    let error = publication::ensure(&client, &name, &names(&["parts"]), true)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("parts_1"), "{error}");
    f.psql("update nokey set v = 1; update parts set id = 1");
    assert!(publication::drop(&client, &name).await.unwrap());
    assert!(!publication::drop(&client, &name).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn printed_statements_create_what_driftless_may_not() {
    let f = OneTableDatabase::new("by_hand");
    let client = f.client().await;
    let name = f.options.publication();
    let tables = names(&["a"]);
    let error = publication::ensure(&client, &name, &tables, false)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Config);
    let unmanaged = PostgresOptions {
        manage_slot: false,
        manage_publication: false,
        ..f.options.clone()
    };
    assert!(
        take_position(&f.endpoint, &unmanaged, &tables, false)
            .await
            .is_err()
    );
    assert_eq!(
        f.psql("select count(*) from pg_publication"),
        "0",
        "P8: driftless must not create a publication"
    );
    let role = format!("{}_weak", f.database);
    f.psql(&format!(
        "create role {role} login replication password 'planted-weak'; grant select on a to {role}"
    ));
    let conn_string = format!(
        "host=127.0.0.1 port={} dbname={} user={role} password=planted-weak",
        postgres::primary().port,
        f.database
    );
    let weak = pg_options(f.options.pipeline.clone(), conn_string);
    let endpoint = PostgresConnector::new(&weak).unwrap();
    let error = take_position(&endpoint, &weak, &tables, false)
        .await
        .unwrap_err()
        .to_string();
    let statement = error
        .split("run as the owner of the tables: ")
        .nth(1)
        .expect(&error);
    f.psql(statement);
    take_position(&endpoint, &weak, &tables, false)
        .await
        .unwrap();
    let slot_statement = replication_slot::statement(&f.options.slot());
    replication_slot::drop(&client, &f.options.slot())
        .await
        .unwrap();
    f.psql(&slot_statement);
    assert!(
        !take_position(&f.endpoint, &unmanaged, &tables, false)
            .await
            .unwrap()
            .made_slot
    );
    f.psql(&format!("drop owned by {role}; drop role {role}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_failover_only_positions_before_the_fork_are_valid() {
    let server = postgres::PostgresServer::start("failover", &[]);
    let options = pg_options("failover", server.url("postgres"));
    let f = OneTableDatabase {
        database: "postgres".into(),
        endpoint: PostgresConnector::new(&options).unwrap(),
        options,
    };
    server.psql("postgres", "create table a (id int primary key, v text)");
    let before = f.snapshot_position().await.unwrap();
    assert_eq!(before.identity.timeline, 1);
    // A promoted standby has the same history up to the fork, and a new timeline after it.
    server.stop();
    let signal = server.data.join("standby.signal");
    std::fs::write(&signal, "").unwrap();
    if rustix::process::geteuid().is_root() {
        std::os::unix::fs::chown(&signal, Some(65534), Some(65534)).unwrap();
    }
    server.spawn(&[]);
    server.wait_ready();
    assert_eq!(server.psql("postgres", "select pg_promote()"), "t");
    server.psql(
        "postgres",
        "insert into a select g, 'x' from generate_series(1, 1000) g; checkpoint",
    );
    let mut conn = f.endpoint.replication().await.unwrap();
    let identity = wal_head::identify(&mut conn).await.unwrap();
    assert_eq!(
        (identity.timeline, &identity.system),
        (2, &before.identity.system)
    );
    let ancestors = wal_head::ancestors(&mut conn, 2).await.unwrap();
    assert_eq!((ancestors.len(), ancestors[0].timeline), (1, 1));
    let fork = ancestors[0].at;
    assert!(before.at <= fork);
    assert_eq!(
        f.prove(&before.checkpoint(&f.options.slot()))
            .await
            .unwrap(),
        before.at
    );
    let beyond = snapshot_position::SnapshotPosition {
        at: Lsn(fork.0 + 8),
        ..before.clone()
    };
    let error = f
        .prove(&beyond.checkpoint(&f.options.slot()))
        .await
        .unwrap_err();
    assert!(
        error.kind() == ErrorKind::PositionLost && error.to_string().contains("timeline 1"),
        "{error}"
    );
    let ahead = snapshot_position::SnapshotPosition {
        at: Lsn(fork.0 + (1 << 40)),
        ..before
    };
    let error = f
        .prove(&ahead.checkpoint(&f.options.slot()))
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("lacks changes that driftless has read"),
        "{error}"
    );
    // The old slot holds no position after the fork.
    let after = f.snapshot_position().await.unwrap();
    assert_eq!(
        f.prove(&after.checkpoint(&f.options.slot())).await.unwrap(),
        after.at
    );
    assert!(after.at > fork && after.made_slot && !f.snapshot_position().await.unwrap().made_slot);
}

async fn take_position(
    endpoint: &PostgresConnector,
    options: &PostgresOptions,
    tables: &[TableName],
    followed: bool,
) -> driftless_core::error::Result<snapshot_position::SnapshotPosition> {
    let mut connections =
        driftless_postgres::connect::feed_connections::ChangeFeedConnections::open(endpoint)
            .await?;
    snapshot_position::snapshot_position(&mut connections, options, tables, followed).await
}
