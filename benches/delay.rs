//! The delay from commit at the source to visible at the sink, at 1 000 changes a second on loopback.
//!
//! A writer commits 100 transactions of 10 rows a second and notes when each commit returned. A reader queries the
//! sink's newest row as fast as it can and notes when each row first appears. `DRIFTLESS_BENCH_SECONDS` (default
//! 20) sets the duration. The bench also prints the disk's fsync time, since a commit on either side takes at
//! least that long.
#![allow(clippy::unwrap_used, missing_docs, dead_code)] // A failing bench panics.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

mod parts;

use driftless_testkit::postgres::PostgresServer;
use driftless_testkit::program::TestSite;
use parts::{at, fsync_ms};

const PATIENCE: Duration = Duration::from_secs(60);

fn main() {
    let seconds = std::env::var("DRIFTLESS_BENCH_SECONDS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(20);
    println!(
        "delay: fsync of this disk takes {:.2} ms (median)",
        fsync_ms()
    );
    postgresql(seconds, &RAW);
    postgresql(seconds, &CLUSTER);
    sqlite(seconds);
}

/// A table of PostgreSQL whose rows have rising numbers.
struct CounterTable {
    name: &'static str,
    /// More keys of `src` and of `dst`.
    keys: [&'static str; 2],
    create: &'static str,
    /// Inserts the row `i`.
    insert: &'static str,
    newest: &'static str,
}

const RAW: CounterTable = CounterTable {
    name: "postgresql → postgresql",
    keys: [", layout: raw, tables: [\"public.*\"]", ", layout: raw"],
    create: "create table t (id bigint primary key, payload text)",
    insert: "insert into t select i, repeat('x', 200)",
    newest: "select coalesce(max(id), 0) from t",
};

const CLUSTER: CounterTable = CounterTable {
    name: "postgresql → postgresql, a cluster with its journal and brake",
    keys: [""; 2],
    create:
        "create table kv (key bytea primary key, value bytea not null, expires timestamptz, revision uuid not null);
             alter table kv replica identity full",
    insert: "insert into kv select ('/apps/' || lpad(i::text, 9, '0'))::bytea, repeat('x', 200)::bytea, null, gen_random_uuid()",
    newest: "select coalesce((select right(encode(key, 'escape'), 9) from kv order by key desc limit 1)::bigint, 0)",
};

fn postgresql(
    seconds: u64,
    &CounterTable {
        name,
        keys: [src, dst],
        create,
        insert,
        newest,
    }: &CounterTable,
) {
    let settings = ["fsync=on", "shared_buffers=256MB"];
    let source = PostgresServer::start("delay-source", &settings);
    let sink = PostgresServer::start("delay-sink", &settings);
    let from = source.database("delay");
    let to = sink.database("delay");
    source.psql(&from, create);
    let site = TestSite::new(
        "delay",
        &format!(
            "src: {{ type: postgresql, conn_string: {:?}{src} }}\n\
             dst: {{ type: postgresql, conn_string: {:?}{dst} }}",
            source.url(&from),
            sink.url(&to)
        ),
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let stop = Arc::new(AtomicBool::new(false));
    let reader = {
        let url = sink.url(&to);
        let stop = Arc::clone(&stop);
        std::thread::spawn(move || {
            on_runtime(async {
                let (client, connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls)
                    .await
                    .unwrap();
                tokio::spawn(connection);
                // The plan for an empty table would scan it at each look.
                client
                    .batch_execute("set enable_seqscan = off")
                    .await
                    .unwrap();
                let newest = client.prepare(newest).await.unwrap();
                let mut seen = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let id: i64 = client.query_one(&newest, &[]).await.unwrap().get(0);
                    seen.push((id, Instant::now()));
                }
                seen
            })
        })
    };
    let committed = on_runtime(async {
        let (mut client, connection) =
            tokio_postgres::connect(&source.url(&from), tokio_postgres::NoTls)
                .await
                .unwrap();
        tokio::spawn(connection);
        let insert = client
            .prepare(&format!(
                "{insert} from generate_series($1::bigint, $1 + 9) i"
            ))
            .await
            .unwrap();
        let mut committed = Vec::new();
        let begun = Instant::now();
        for n in 0..seconds * 100 {
            let due = begun + Duration::from_millis(10) * u32::try_from(n).unwrap();
            tokio::time::sleep_until(due.into()).await;
            let transaction = client.transaction().await.unwrap();
            let first = i64::try_from(n).unwrap() * 10 + 1;
            transaction.execute(&insert, &[&first]).await.unwrap();
            transaction.commit().await.unwrap();
            committed.push((first + 9, Instant::now()));
        }
        committed
    });
    site.until_caught_up(PATIENCE);
    stop.store(true, Ordering::Relaxed);
    report(name, &committed, &reader.join().unwrap());
    assert!(program.stop(PATIENCE).success());
}

fn sqlite(seconds: u64) {
    let folder = tempfile::tempdir().unwrap();
    let from = folder.path().join("src");
    let to = folder.path().join("dst");
    let database = driftless_testkit::teleport::SqliteDb::create(&from, &[]);
    database.run("pragma journal_mode=wal;");
    let side = |path: &std::path::Path| {
        format!(
            "{{ type: sqlite, path: {:?}, journal: WAL }}",
            path.display().to_string()
        )
    };
    let site = TestSite::new(
        "delay",
        &format!("src: {}\ndst: {}", side(&from), side(&to)),
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let stop = Arc::new(AtomicBool::new(false));
    let reader = {
        let file = to.join("sqlite.db");
        let stop = Arc::clone(&stop);
        std::thread::spawn(move || {
            let connection = rusqlite::Connection::open_with_flags(
                file,
                rusqlite::OpenFlags::SQLITE_OPEN_READ_ONLY,
            )
            .unwrap();
            connection.busy_timeout(PATIENCE).unwrap();
            let mut newest = connection
                .prepare("select coalesce(max(modified), 0) from kv")
                .unwrap();
            let mut seen: Vec<(i64, Instant)> = Vec::new();
            while !stop.load(Ordering::Relaxed) {
                let id = newest.query_row([], |row| row.get(0)).unwrap();
                seen.push((id, Instant::now()));
                std::thread::sleep(Duration::from_micros(300));
            }
            seen
        })
    };
    let mut connection = rusqlite::Connection::open(database.file()).unwrap();
    connection.busy_timeout(PATIENCE).unwrap();
    let mut committed = Vec::new();
    let begun = Instant::now();
    for n in 0..seconds * 100 {
        let due = begun + Duration::from_millis(10) * u32::try_from(n).unwrap();
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        let transaction = connection
            .transaction_with_behavior(rusqlite::TransactionBehavior::Immediate)
            .unwrap();
        for i in 0..10 {
            let id = i64::try_from(n * 10 + i + 1).unwrap();
            let key = format!("/nodes/default/{:04}", id % 2_000);
            let put = "insert or replace into kv (key, modified, value, revision) values (?1, ?2, ?3, '')";
            transaction
                .prepare_cached(put)
                .unwrap()
                .execute((&key, id, [b'x'; 200]))
                .unwrap();
            let event = "insert into events (type, created, kv_key, kv_modified, kv_value) values ('1', strftime('%Y-%m-%d %H:%M:%f+00:00', 'now'), ?1, ?2, ?3)";
            transaction
                .prepare_cached(event)
                .unwrap()
                .execute((&key, id, [b'x'; 200]))
                .unwrap();
        }
        transaction.commit().unwrap();
        committed.push((i64::try_from(n * 10 + 10).unwrap(), Instant::now()));
    }
    site.until_caught_up(PATIENCE);
    stop.store(true, Ordering::Relaxed);
    report("sqlite → sqlite (WAL)", &committed, &reader.join().unwrap());
    assert!(program.stop(PATIENCE).success());
}

fn on_runtime<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(work)
}

/// Prints the delays from the return of each commit to the first query that sees it.
fn report(route: &str, committed: &[(i64, Instant)], seen: &[(i64, Instant)]) {
    let mut delays: Vec<f64> = committed
        .iter()
        .map(|(id, at)| {
            let first = seen.partition_point(|(newest, _)| newest < id);
            // A row can be visible before the writer hears that its own commit is done.
            seen[first].1.saturating_duration_since(*at).as_secs_f64() * 1e3
        })
        .collect();
    delays.sort_by(f64::total_cmp);
    println!(
        "delay {route}, 1 000 changes/s: p50 {:.2} ms, p99 {:.2} ms, most {:.2} ms ({} commits, {} looks)",
        at(&delays, 0.5),
        at(&delays, 0.99),
        at(&delays, 1.0),
        delays.len(),
        seen.len()
    );
}
