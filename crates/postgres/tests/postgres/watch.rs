//! driftless must not harm its source: the log that a slot retains is limited, even while no reader runs. It must not
//! miss changes silently either: if the publication stops delivering a table, that is a gap.

use std::time::{Duration, Instant};

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, ErrorKind};
use driftless_core::model::{ChangeBatch, Checkpoint, DataLayout};
use driftless_core::source::{ChangeStream, Source};
use driftless_postgres::PostgresOptions;
use driftless_postgres::PostgresSource;
use driftless_testkit::postgres::{self, PostgresServer};
use driftless_testkit::test_size::figure;
use driftless_testkit::timing::timing;
use driftless_testkit::until::PATIENCE;

use crate::pg_options;

const LIMIT: u64 = 16 << 20;

const SETTINGS: &[&str] = &["max_wal_size=32MB", "min_wal_size=32MB", "autovacuum=off"];

struct SlotMonitorFixture {
    server: PostgresServer,
    database: String,
    options: PostgresOptions,
    source: PostgresSource,
    pool: BatchPool,
    _state: tempfile::TempDir,
}

impl SlotMonitorFixture {
    fn new(name: &str) -> Self {
        let server = PostgresServer::start(name, SETTINGS);
        let database = server.database(name);
        server.psql(
            &database,
            "create table t (id bigserial primary key, v text not null)",
        );
        let state = tempfile::tempdir().unwrap();
        let mut options = pg_options(&database, server.url(&database));
        options.layout = DataLayout::Raw;
        options.tables = vec!["public.*".into()];
        options.state_dir = state.path().to_owned();
        options.memory = 64 << 20;
        options.max_retained = LIMIT;
        let source = PostgresSource::new(&options).unwrap();
        Self {
            server,
            database,
            options,
            source,
            pool: BatchPool::new(4, 16 << 10),
            _state: state,
        }
    }

    /// The same with changed options, and with a limit above everything that a test writes.
    fn with(mut self, change: impl FnOnce(&mut PostgresOptions)) -> Self {
        self.options.max_retained = 1 << 30;
        change(&mut self.options);
        self.source = PostgresSource::new(&self.options).unwrap();
        self
    }

    /// The error for a stream that cannot start at this checkpoint.
    async fn refused(&self, from: &Checkpoint) -> Error {
        self.source
            .tail(from, &self.pool)
            .await
            .err()
            .expect("the stream must not start at this checkpoint")
    }

    fn sql(&self, sql: &str) -> String {
        self.server.psql(&self.database, sql)
    }

    /// Writes about this many MiB of log.
    fn write(&self, mib: u32) {
        self.sql(&format!(
            "insert into t (v) select repeat('x', 1000) from generate_series(1, {mib} * 900)"
        ));
    }

    fn slots(&self) -> String {
        self.sql(&format!(
            "select count(*) from pg_replication_slots where slot_name = '{}'",
            self.options.slot()
        ))
    }

    fn retained(&self) -> u64 {
        let sql =
            "select (pg_current_wal_flush_lsn() - restart_lsn)::int8 from pg_replication_slots";
        self.sql(sql).parse().unwrap()
    }
}

async fn pass(tail: &mut dyn ChangeStream, batch: ChangeBatch) {
    let upto: Checkpoint = [(batch.partition.clone(), batch.upto().clone())]
        .into_iter()
        .collect();
    tail.release(&upto).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_over_its_limit_is_dropped_even_without_a_reader() {
    let site = SlotMonitorFixture::new("limited");
    let pinned = site.source.snapshot_position().await.unwrap();
    let mut tail = site.source.tail(&pinned, &site.pool).await.unwrap();
    let oldest = site.sql("select pg_walfile_name(restart_lsn) from pg_replication_slots");
    // The test keeps the batches, so the last call waits for a credit that is never returned.
    let mut held = Vec::new();
    site.write(1);
    while site.pool.free() > 0 {
        held.push(
            tokio::time::timeout(PATIENCE, tail.next())
                .await
                .expect("each batch arrives in time")
                .unwrap(),
        );
    }
    site.write(64);
    let written = Instant::now();
    let error = loop {
        match tokio::time::timeout(PATIENCE, tail.next())
            .await
            .expect("the stream must end in time")
        {
            Ok(batch) => held.push(batch),
            Err(error) => break error,
        }
    };
    let ended = written.elapsed();
    assert_eq!(site.pool.free(), 0, "the tail was waiting for a credit");
    assert_eq!(error.kind(), ErrorKind::PositionLost, "{error}");
    assert!(
        error
            .to_string()
            .contains("held more WAL than max_retained"),
        "{error}"
    );
    assert_eq!(site.slots(), "0");
    let size = "select (sum(size) / 1048576)::int8 from pg_ls_waldir()";
    let before = site.sql(size);
    site.sql("checkpoint");
    let there = site.sql(&format!(
        "select count(*) from pg_ls_waldir() where name = '{oldest}'"
    ));
    assert_eq!(
        there, "0",
        "the server has removed the log that the slot retained"
    );
    figure(
        "retained-wal",
        format!(
            "slot dropped {:.1} s after 64 MiB were written; WAL {before} MiB, {} MiB after a checkpoint",
            ended.as_secs_f64(),
            site.sql(size)
        ),
    );
    // The stream cannot continue where it was, but it can start at a new pin.
    drop((tail, held));
    let again = site.source.tail(&pinned, &site.pool).await.err().unwrap();
    assert_eq!(again.kind(), ErrorKind::PositionLost, "{again}");
    let pinned = site.source.snapshot_position().await.unwrap();
    let mut tail = site.source.tail(&pinned, &site.pool).await.unwrap();
    assert!(tail.next().await.is_ok());
    // A sink may be down for so long that no stream is open at all.
    drop(tail);
    site.write(64);
    let deadline = Instant::now() + PATIENCE;
    while site.slots() != "0" {
        assert!(
            Instant::now() < deadline,
            "the slot must be dropped without a stream, too"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn an_unpublishable_table_is_reported_and_copied_after_a_manual_fix() {
    let server = postgres::primary();
    let database = server.database("foreign");
    let role = format!("reader_of_{database}");
    let sql = |text: &str| server.psql(&database, text);
    sql(&format!(
        "create role {role} login replication password '{0}'; grant create on database {database} to {role};
         create table ours (id int primary key); alter table ours owner to {role}",
        postgres::PASSWORD
    ));
    let state = tempfile::tempdir().unwrap();
    let url = server
        .url(&database)
        .replace("//postgres:", &format!("//{role}:"));
    let mut options = pg_options(&database, url);
    options.layout = DataLayout::Raw;
    options.tables = vec!["public.*".into()];
    options.state_dir = state.path().to_owned();
    let source = PostgresSource::new(&options).unwrap();
    let pool = BatchPool::new(4, 16 << 10);
    let pinned = source.snapshot_position().await.unwrap();
    sql(&format!(
        "create table theirs (id int primary key); grant select on theirs to {role}"
    ));
    let tail = source
        .tail(&pinned, &pool)
        .await
        .expect("the other tables are streamed");
    // It must not hold back a table that the role owns.
    drop(tail);
    sql(&format!(
        "create table beside (id int primary key); alter table beside owner to {role}"
    ));
    let error = source
        .tail(&pinned, &pool)
        .await
        .err()
        .expect("the new table needs a new pin");
    assert_eq!(error.kind(), ErrorKind::PositionLost, "{error}");
    assert!(
        error.to_string().contains("beside") && !error.to_string().contains("theirs"),
        "{error}"
    );
    let refused = source
        .snapshot_position()
        .await
        .expect_err("a first pin refuses all tables if one cannot be published");
    assert!(refused.to_string().contains("theirs"), "{refused}");
    let pinned = source.resync_position().await.unwrap();
    assert_eq!(
        sql("select count(*) from pg_publication_tables where tablename in ('beside', 'theirs')"),
        "1"
    );
    let tail = source
        .tail(&pinned, &pool)
        .await
        .expect("the other tables are streamed");
    let problem = source.problem().expect("the source reports a problem");
    let (_, statement) = problem.split_once("run: ").unwrap();
    assert!(
        statement.starts_with("alter publication") && statement.contains("theirs"),
        "{problem}"
    );
    drop(tail);
    sql(statement);
    let error = source
        .tail(&pinned, &pool)
        .await
        .err()
        .expect("the rows of this table were never copied");
    assert_eq!(error.kind(), ErrorKind::PositionLost, "{error}");
    assert!(
        error.to_string().contains("theirs") && source.problem().is_none(),
        "{error}"
    );
    let pinned = source.snapshot_position().await.unwrap();
    drop(source.tail(&pinned, &pool).await.unwrap());
    // A table that the role owns is added without any report.
    sql(&format!(
        "create table later (id int primary key); alter table later owner to {role}"
    ));
    let error = source
        .tail(&pinned, &pool)
        .await
        .err()
        .expect("the new table needs a new pin");
    assert_eq!(error.kind(), ErrorKind::PositionLost, "{error}");
    source.snapshot_position().await.unwrap();
    assert_eq!(
        sql("select count(*) from pg_publication_tables where tablename = 'later'"),
        "1"
    );
    drop(source);
    let slot = options.slot();
    sql(&format!("select pg_drop_replication_slot('{slot}')"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_reader_that_releases_keeps_its_slot() {
    let site = SlotMonitorFixture::new("released");
    let pinned = site.source.snapshot_position().await.unwrap();
    let mut tail = site.source.tail(&pinned, &site.pool).await.unwrap();
    let begun = Instant::now();
    let mut rounds = 0;
    // Writes 64 MiB, during at least three checks of the watchdog.
    while rounds < 32 || begun.elapsed() < timing().periods.slot * 5 / 2 {
        site.write(2);
        rounds += 1;
        tokio::time::sleep_until((begun + timing().periods.slot * 3 / 40 * rounds).into()).await;
        let deadline = Instant::now() + PATIENCE;
        loop {
            if let Ok(batch) = tokio::time::timeout(Duration::from_millis(50), tail.next()).await {
                pass(
                    tail.as_mut(),
                    batch.expect("a reader that releases keeps its stream"),
                )
                .await;
                continue_while_there(tail.as_mut()).await;
            }
            // The server advances a slot once it has decoded the log record of a checkpoint.
            site.sql("checkpoint");
            if site.retained() < LIMIT / 4 {
                break;
            }
            assert!(Instant::now() < deadline, "the slot must advance");
        }
    }
    assert_eq!(site.slots(), "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_can_shut_down_while_the_sink_is_down() {
    let site = SlotMonitorFixture::new("stopped");
    let pinned = site.source.snapshot_position().await.unwrap();
    let mut tail = site.source.tail(&pinned, &site.pool).await.unwrap();
    site.sql("insert into t (v) select 'before' from generate_series(1, 1000)");
    drop(tail.next().await.unwrap());
    // Nothing is released, so the server has unconfirmed changes.
    site.server.stop();
    let error = loop {
        let next = tokio::time::timeout(PATIENCE, tail.next()).await;
        if let Err(error) = next.expect("the stream ends with its server") {
            break error;
        }
    };
    assert_eq!(error.kind(), ErrorKind::Transient, "{error}");
    drop(tail);
    site.server.spawn(SETTINGS);
    site.server.wait_ready();
    site.sql("insert into t (v) values ('after')");
    let mut tail = site.source.tail(&pinned, &site.pool).await.unwrap();
    let mut rows = 0;
    while rows < 1001 {
        let batch = tokio::time::timeout(PATIENCE, tail.next())
            .await
            .expect("each batch arrives in time")
            .unwrap();
        rows += batch
            .rows()
            .filter(|row| row.table.name == "public.t")
            .count();
    }
    assert_eq!(rows, 1001);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_long_transaction_at_the_source_does_not_cost_the_slot() {
    let site = SlotMonitorFixture::new("held");
    let (other, connection) =
        tokio_postgres::connect(&site.server.url(&site.database), tokio_postgres::NoTls)
            .await
            .unwrap();
    tokio::spawn(connection);
    let pinned = site.source.snapshot_position().await.unwrap();
    let mut tail = site.source.tail(&pinned, &site.pool).await.unwrap();
    other
        .batch_execute("begin; insert into t (v) values ('open')")
        .await
        .unwrap();
    let unread = || {
        let sql = "select (pg_current_wal_flush_lsn() - confirmed_flush_lsn)::int8 from pg_replication_slots";
        site.sql(sql).parse::<u64>().unwrap()
    };
    // The slot retains between one and two limits during three checks of the watchdog. The reader is up to
    // date all the time.
    let begun = Instant::now();
    loop {
        let enough = site.retained() > LIMIT + (1 << 20);
        if enough && begun.elapsed() > timing().periods.slot * 5 / 2 {
            break;
        }
        if !enough && unread() < 1 << 20 {
            site.write(1);
        }
        continue_while_there(tail.as_mut()).await;
        tokio::time::sleep(Duration::from_millis(if enough { 500 } else { 0 })).await;
    }
    assert!(
        site.retained() < 2 * LIMIT,
        "the test stays below the last limit"
    );
    assert_eq!(site.slots(), "1");
    other.batch_execute("commit").await.unwrap();
    let deadline = Instant::now() + PATIENCE;
    while site.retained() >= LIMIT / 4 {
        assert!(
            Instant::now() < deadline,
            "the slot must advance after the transaction has ended"
        );
        continue_while_there(tail.as_mut()).await;
        site.sql("checkpoint");
    }
}

/// Takes and releases every batch that is ready.
async fn continue_while_there(tail: &mut dyn ChangeStream) {
    while let Ok(batch) = tokio::time::timeout(Duration::from_millis(20), tail.next()).await {
        let batch = batch.expect("a reader that releases keeps its stream");
        let empty = batch.is_empty();
        pass(tail, batch).await;
        if empty {
            return;
        }
    }
}

/// Reads until the watchdog ends the stream, and returns the error.
async fn ended(tail: &mut dyn ChangeStream) -> Error {
    let wait = async {
        loop {
            match tail.next().await {
                Ok(batch) => drop(batch),
                Err(error) => return error,
            }
        }
    };
    tokio::time::timeout(PATIENCE, wait)
        .await
        .expect("the stream must end in time")
}

const KV: &str = "create table kv (key bytea primary key, value bytea not null, expires timestamptz, revision uuid not null)";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_table_dropped_from_the_publication_is_a_gap() {
    let site = SlotMonitorFixture::new("made_again").with(|options| {
        options.layout = DataLayout::Cluster;
        options.tables.clear();
    });
    site.sql(KV);
    let pinned = site.source.snapshot_position().await.unwrap();
    let mut tail = site.source.tail(&pinned, &site.pool).await.unwrap();
    // As `pg_restore --clean` does it. The server removes the table from the publication without notice.
    site.sql(&format!("drop table kv; {KV}"));
    let error = ended(tail.as_mut()).await;
    assert!(
        error.kind() == ErrorKind::PositionLost && error.to_string().contains("kv"),
        "{error}"
    );
    drop(tail);
    let error = site.refused(&pinned).await;
    assert!(
        error.kind() == ErrorKind::PositionLost && error.to_string().contains("kv"),
        "{error}"
    );
    // A new process, which does not know the earlier state, must not continue either.
    let other = PostgresSource::new(&site.options).unwrap();
    let error = other
        .tail(&pinned, &site.pool)
        .await
        .err()
        .expect("a restart must not hide the gap");
    assert!(
        error.kind() == ErrorKind::PositionLost && error.to_string().contains("kv"),
        "{error}"
    );

    let pinned = site.source.resync_position().await.unwrap();
    let mut tail = site.source.tail(&pinned, &site.pool).await.unwrap();
    site.sql("insert into kv values ('/k', 'v', null, gen_random_uuid())");
    let came = async { while tail.next().await.unwrap().is_empty() {} };
    tokio::time::timeout(PATIENCE, came)
        .await
        .expect("changes of the new table arrive");
    drop(tail);

    let publication = site.options.publication();
    site.sql(&format!("drop publication {publication}"));
    let error = site.refused(&pinned).await;
    assert!(
        error.kind() == ErrorKind::PositionLost && error.to_string().contains("publication"),
        "{error}"
    );
    let pinned = site.source.resync_position().await.unwrap();
    drop(site.source.tail(&pinned, &site.pool).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn an_unmanaged_publication_error_contains_a_working_statement() {
    let site = SlotMonitorFixture::new("unmanaged").with(|_| {});
    let pinned = site.source.snapshot_position().await.unwrap();
    let site = site.with(|options| options.manage_publication = false);
    site.sql(&format!("drop publication {}", site.options.publication()));
    assert_eq!(site.refused(&pinned).await.kind(), ErrorKind::PositionLost);
    let error = site
        .source
        .resync_position()
        .await
        .expect_err("driftless must not create an unmanaged publication");
    assert_eq!(error.kind(), ErrorKind::Config, "{error}");
    let text = error.to_string();
    site.sql(
        text.split_once("run: ")
            .expect("the error contains a statement")
            .1,
    );
    let pinned = site.source.resync_position().await.unwrap();
    drop(site.source.tail(&pinned, &site.pool).await.unwrap());
    // The stream has only this table, so it cannot continue without it.
    site.sql(&format!(
        "alter publication {} drop table t",
        site.options.publication()
    ));
    assert_eq!(site.refused(&pinned).await.kind(), ErrorKind::PositionLost);
    let error = site
        .source
        .resync_position()
        .await
        .expect_err("driftless must not change an unmanaged publication")
        .to_string();
    assert!(error.contains("add table only \"public\".\"t\""), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_new_table_waits_for_open_transactions_and_the_stream_does_not() {
    let site = SlotMonitorFixture::new("patient").with(|_| {});
    let pinned = site.source.snapshot_position().await.unwrap();
    let url = site.server.url(&site.database);
    let (client, connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls)
        .await
        .unwrap();
    tokio::spawn(connection);
    client
        .batch_execute("begin; insert into t (v) values ('open')")
        .await
        .unwrap();
    site.sql("create table later (id int primary key)");
    let mut tail = site
        .source
        .tail(&pinned, &site.pool)
        .await
        .expect("the other tables are streamed");
    let problem = site.source.problem().expect("the source reports a problem");
    assert!(
        problem.contains("later") && problem.contains("transactions"),
        "{problem}"
    );
    client.batch_execute("commit").await.unwrap();
    let error = ended(tail.as_mut()).await;
    assert!(
        error.kind() == ErrorKind::PositionLost && error.to_string().contains("later"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn partitions_that_come_or_go_with_rows_are_a_gap_and_others_are_not() {
    let site = SlotMonitorFixture::new("regrouped").with(|_| {});
    site.sql(
        "create table m (id int primary key) partition by range (id);
         create table m0 partition of m for values from (0) to (10); insert into m values (1)",
    );
    let mut pinned = site.source.snapshot_position().await.unwrap();
    drop(site.source.tail(&pinned, &site.pool).await.unwrap());
    for (what, statements) in [
        (
            "created as a partition, then filled",
            &[
                "create table m1 partition of m for values from (10) to (20)",
                "insert into m values (10)",
            ][..],
        ),
        (
            "the same in one transaction",
            &[
                "create table m2 partition of m for values from (20) to (30); insert into m values (20)",
            ],
        ),
        (
            "attached empty",
            &[
                "create table m3 (like m including all)",
                "alter table m attach partition m3 for values from (30) to (40)",
            ],
        ),
        ("and then filled", &["insert into m values (30)"]),
    ] {
        statements.iter().for_each(|sql| drop(site.sql(sql)));
        let tail = site.source.tail(&pinned, &site.pool).await;
        drop(tail.unwrap_or_else(|error| panic!("{what}: {error}")));
    }
    for (what, statements) in [
        (
            "attached with its rows",
            &[
                "create table m4 (like m including all)",
                "insert into m4 values (40)",
                "alter table m attach partition m4 for values from (40) to (50)",
            ][..],
        ),
        (
            "the same in one transaction",
            &[
                "create table m5 (like m including all); insert into m5 values (50); \
               alter table m attach partition m5 for values from (50) to (60)",
            ],
        ),
        ("detached", &["alter table m detach partition m1"]),
        ("dropped", &["drop table m0"]),
        ("truncated", &["truncate m2"]),
        (
            "changed while detached",
            &[
                "alter table m detach partition m3",
                "delete from m3",
                "alter table m attach partition m3 default",
            ],
        ),
    ] {
        statements.iter().for_each(|sql| drop(site.sql(sql)));
        let error = site.refused(&pinned).await;
        assert_eq!(error.kind(), ErrorKind::PositionLost, "{what}: {error}");
        assert!(
            error
                .to_string()
                .contains("lacks row changes of \"public\".\"m\""),
            "{error}"
        );
        pinned = site.source.resync_position().await.unwrap();
        drop(site.source.tail(&pinned, &site.pool).await.unwrap());
    }
}
