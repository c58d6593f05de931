//! What driftless does at a source neither blocks nor ends the application's sessions.

use driftless_core::error::ErrorKind;
use driftless_core::model::{ChangeBatch, ChangePositionScheme, PartitionId, Position};
use driftless_core::row_store::{RowStore, ScanRange};
use driftless_postgres::admin::publication;
use driftless_postgres::catalog::{CatalogReadPurpose, ReplicatedTableScope};
use driftless_postgres::row_reader::PostgresStore;
use driftless_postgres::{PostgresConnector, SessionSettings, TableName};
use driftless_testkit::postgres::{self, PASSWORD};
use driftless_testkit::teleport::PgDb;
use driftless_testkit::until::until;

use crate::pg_options;

/// More than a connection's buffers hold, so that the server is still sending after the first page.
const ROWS: usize = 4_000;

fn connector(conn_string: &str) -> PostgresConnector {
    PostgresConnector::new(&pg_options("polite", conn_string)).unwrap()
}

fn large_table(hint: &str) -> PgDb {
    let db = PgDb::empty(postgres::primary(), hint);
    db.run(&format!(
        "create table t (id int primary key, v text);
         insert into t select i, repeat('x', 5000) from generate_series(1, {ROWS}) i"
    ));
    db
}

/// A scan of table `t` in an exported snapshot.
struct FrozenScan {
    store: Box<dyn RowStore>,
    range: ScanRange,
    after: Position,
    rows: usize,
}

impl FrozenScan {
    async fn begin(conn_string: &str) -> Self {
        let scope = ReplicatedTableScope::Raw(vec!["public.t".parse().unwrap()]);
        let live = PostgresStore::source(&connector(conn_string), scope, CatalogReadPurpose::Scan);
        let store = live.frozen().await.unwrap().unwrap();
        let range = store.ranges(1).await.unwrap().remove(0);
        let mut scan = Self {
            store,
            range,
            after: Position::Start,
            rows: 0,
        };
        scan.read_page().await;
        scan
    }

    async fn read_page(&mut self) {
        let mut batch = ChangeBatch::unpooled();
        let partition = PartitionId::new("!snapshot/1");
        batch.begin(&partition, self.after.clone(), ChangePositionScheme::Key);
        let page = self.store.scan(&self.range, &self.after, batch, 1 << 20);
        let page = page.await.unwrap();
        self.rows += page.len();
        self.after = page.upto().clone();
    }

    async fn finish(&mut self) -> usize {
        while self.after != Position::End {
            self.read_page().await;
        }
        self.rows
    }
}

fn our_sessions(db: &PgDb) -> String {
    format!(
        "from pg_stat_activity where application_name = 'driftless polite' and datname = '{}'",
        db.name
    )
}

#[tokio::test]
async fn a_session_waits_far_less_for_a_lock_than_the_server_does_for_a_deadlock() {
    let db = PgDb::empty(postgres::primary(), "timeouts");
    for (deadlock_timeout, expected) in [("1s", "100ms"), ("1min", "100ms"), ("50ms", "10ms")] {
        db.run(&format!(
            "alter database {} set deadlock_timeout = '{deadlock_timeout}'",
            db.name
        ));
        for settings in [SessionSettings::ADMIN, SessionSettings::READ] {
            let session = connector(&db.url()).session(&settings).await.unwrap();
            let row = session.query_one("show lock_timeout", &[]).await.unwrap();
            assert_eq!(row.get::<_, &str>(0), expected, "{deadlock_timeout}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_does_not_wait_for_a_copy_that_has_paused() {
    let db = large_table("paused");
    let migrate = |sql: &str| db.run(&format!("set lock_timeout = '20s'; {sql}"));
    let mut scan = FrozenScan::begin(&db.url()).await;

    migrate("alter table t add w int; delete from t where id > 3000");
    assert_eq!(scan.finish().await, ROWS, "the snapshot stays the same");
    migrate("alter table t drop w");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_continues_after_a_migration_has_released_its_table() {
    let db = large_table("released");
    let mut scan = FrozenScan::begin(&db.url()).await;
    let (migration, connection) = tokio_postgres::connect(&db.url(), tokio_postgres::NoTls)
        .await
        .unwrap();
    tokio::spawn(connection);
    let lock = "set lock_timeout = '20s'; begin; lock table t";
    migration.batch_execute(lock).await.unwrap();

    let (rows, committed) = tokio::join!(
        scan.finish(),
        migration.batch_execute("select pg_sleep(1); commit")
    );
    committed.unwrap();
    assert_eq!(rows, ROWS);
}

/// The server logs this if it is asked to end a process that it does not have.
const FOREIGN_PID: &str = "is not a PostgreSQL";

#[tokio::test(flavor = "multi_thread")]
async fn an_abandoned_read_ends_no_process_of_another_server() {
    let db = large_table("switched");
    let new_primary = postgres::own("switched", &[]);
    new_primary.psql("postgres", &format!("create database {}", db.name));
    let scan = FrozenScan::begin(&format!(
        "host=127.0.0.1,127.0.0.1 port={},{} dbname={} user=postgres password={PASSWORD} \
         target_session_attrs=read-write",
        db.server.port, new_primary.port, db.name
    ))
    .await;

    db.run(&format!(
        "alter database {} set default_transaction_read_only = on",
        db.name
    ));
    drop(scan);
    until("the read has ended", || {
        db.run(&format!("select count(*) {}", our_sessions(&db))) == "0"
    });
    let log = std::fs::read_to_string(&new_primary.log).unwrap();
    assert!(!log.contains(FOREIGN_PID), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abandoned_read_does_not_use_the_id_of_a_process_that_has_ended() {
    let db = large_table("ended");
    let scan = FrozenScan::begin(&db.url()).await;
    let ask = |sql: String| db.server.psql("postgres", &sql);
    let reader = ask(format!(
        "select pid {} and state = 'active' and query like '%\"t\"%'",
        our_sessions(&db)
    ));
    ask(format!("select pg_terminate_backend({reader}, 60000)"));

    drop(scan);
    // The pool closes its sessions only after the attempt to end the read.
    until("the store has closed its sessions", || {
        ask(format!("select count(*) {}", our_sessions(&db))) == "0"
    });
    let log = std::fs::read_to_string(&db.server.log).unwrap();
    assert!(!log.contains(&format!("PID {reader} {FOREIGN_PID}")));
}

#[tokio::test]
async fn the_server_is_asked_whether_writes_would_fail_and_no_trigger_fires() {
    let db = PgDb::empty(postgres::primary(), "asked");
    db.run(
        "create table t (id int primary key, v int) partition by range (id);
         create table t_1 partition of t default; insert into t values (1, 1);
         create sequence fired;
         create function note() returns trigger language plpgsql as 'begin perform nextval(''fired''); return null; end';
         create trigger note before update or delete on t_1 execute function note();
         create publication filtered for table t_1 where (v > 0)",
    );
    let session = connector(&db.url()).borrow().await.unwrap();
    let tables = [TableName::new("public", "t")];

    let error = publication::ensure(&session, "ours", &tables, true)
        .await
        .unwrap_err();
    assert!(
        error.kind() == ErrorKind::Config && error.to_string().contains("t_1"),
        "{error}"
    );
    assert_eq!(db.run("select pubname from pg_publication"), "filtered");

    db.run("drop publication filtered");
    publication::ensure(&session, "ours", &tables, true)
        .await
        .unwrap();
    assert_eq!(db.run("select pubname from pg_publication"), "ours");
    assert_eq!(db.run("select is_called, v from fired, t"), "f|1");
}

#[tokio::test]
#[ignore = "make test-long"]
async fn a_table_is_published_although_autovacuum_works_on_it() {
    let db = PgDb::empty(
        postgres::own("vacuumed", &["autovacuum_naptime=1s"]),
        "vacuumed",
    );
    db.run(
        "create table t (id int primary key)
           with (autovacuum_vacuum_cost_delay = 100, autovacuum_vacuum_cost_limit = 1);
         insert into t select generate_series(1, 100000); delete from t",
    );
    until("autovacuum has begun", || {
        db.run("select count(*) from pg_stat_progress_vacuum where relid = 't'::regclass") == "1"
    });

    let session = connector(&db.url()).borrow().await.unwrap();
    let tables = [TableName::new("public", "t")];
    assert!(
        publication::ensure(&session, "ours", &tables, true)
            .await
            .unwrap()
    );
}
