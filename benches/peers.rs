//! PostgreSQL → PostgreSQL, compared with the usual alternatives, in one run on one machine.
//!
//! In each case, several programs drain the same backlog, each from its own slot: native logical replication (default,
//! and `binary = true`), `pg_recvlogical` into /dev/null (the server's decoding alone), and driftless. A first copy is
//! made by `pg_dump | psql`, by native table synchronisation, and by driftless. There are five repetitions, and the
//! bench prints medians.
//!
//! `DRIFTLESS_BENCH_ROWS` (default 1 000 000) and `DRIFTLESS_BENCH_REPEAT` (default 5) make it smaller.
//! `DRIFTLESS_BENCH_ONLY` selects cases by a part of their name.
//!
//! `DRIFTLESS_BENCH_BASELINE` is the absolute path of another build of driftless, which then is one more peer. Judge a
//! change that way: the factors of two separate runs differ by more than most changes cost.
#![allow(clippy::unwrap_used, missing_docs, dead_code)] // A failing bench panics.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use driftless_testkit::bench::{Measurement, setting};
use driftless_testkit::postgres::{PASSWORD, PostgresServer};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::PG_SCHEMA;

const PATIENCE: Duration = Duration::from_secs(900);

/// The builds of driftless that are measured: a name, and [`TestSite::program`].
fn builds() -> impl Iterator<Item = (&'static str, Option<String>)> {
    let baseline = std::env::var("DRIFTLESS_BENCH_BASELINE").map(|path| ("baseline", Some(path)));
    [("driftless", None)].into_iter().chain(baseline)
}

/// Returns an empty list of times for each of the `peers`, and then for each of the [`builds`].
fn no_results(peers: &[&'static str]) -> Vec<(&'static str, Vec<f64>)> {
    peers
        .iter()
        .copied()
        .chain(builds().map(|(name, _)| name))
        .map(|name| (name, Vec::new()))
        .collect()
}

struct PostgresPair {
    source: PostgresServer,
    sink: PostgresServer,
}

impl PostgresPair {
    /// Finishes all pending writes, so that no program starts with work left by others.
    fn settle(&self) {
        for server in [&self.source, &self.sink] {
            server.psql("postgres", "checkpoint");
        }
        assert!(Command::new("sync").status().unwrap().success());
    }
}

/// A table that is replicated.
struct BenchTable {
    name: &'static str,
    columns: &'static str,
    /// The expressions that a new row selects; `i` is its number.
    row: &'static str,
    key: &'static str,
    /// What the last change of a case sets. The bench waits for it.
    last: &'static str,
    /// Whether driftless follows it as a cluster's state: with the journal, the brake and a backup.
    is_cluster: bool,
}

/// Keys that grow, as those of most applications do.
const GROWING: BenchTable = BenchTable {
    name: "t",
    columns: "id bigint primary key, a uuid not null, b timestamptz not null, payload bytea not null",
    row: "i, gen_random_uuid(), now(), decode(repeat(md5(i::text), 32), 'hex')",
    key: "id",
    last: "b = 'epoch'",
    is_cluster: false,
};

/// Teleport's own table, whose keys end in random identifiers.
const RANDOM: BenchTable = BenchTable {
    name: "kv",
    columns: "key bytea primary key, value bytea not null, expires timestamptz, revision uuid not null",
    row: "convert_to('/nodes/default/' || gen_random_uuid(), 'UTF8'), decode(repeat(md5(i::text), 32), 'hex'), null, \
          gen_random_uuid()",
    key: "key",
    last: "revision = '00000000-0000-0000-0000-000000000000'",
    is_cluster: false,
};

const CLUSTER: BenchTable = BenchTable {
    is_cluster: true,
    ..RANDOM
};

impl BenchTable {
    /// Returns the statements that create it. A peer gets the same indexes as a replica of driftless.
    fn schema(&self) -> String {
        if self.is_cluster {
            PG_SCHEMA.to_owned()
        } else {
            format!("create table {} ({})", self.name, self.columns)
        }
    }
}

/// A backup takes only a cluster that has a name.
const CLUSTER_NAME: &str = r#"insert into kv values ('/cluster_configuration/name',
    '{"kind":"cluster_name","spec":{"cluster_name":"example.com","cluster_id":"bench"}}', null, gen_random_uuid())"#;

const RANDOM_INSERTS: &str = "do $$ begin for n in 0..{rows}/100-1 loop
    insert into kv select {row} from generate_series(n*100+1, n*100+100) i; commit; end loop; end $$";

/// A backlog that is written while no program reads.
struct BacklogWorkload {
    name: &'static str,
    table: &'static BenchTable,
    rows: u64,
    /// The statement that writes everything. The bench replaces `{rows}`.
    sql: &'static str,
    /// The number of rows that must exist before.
    seed: u64,
    full: bool,
}

fn main() {
    let rows = setting("ROWS", 1_000_000);
    let repeat = setting("REPEAT", 5);
    let only = setting("ONLY", String::new());
    let settings = [
        "fsync=on",
        "shared_buffers=1GB",
        "max_wal_size=16GB",
        "checkpoint_timeout=1h",
    ];
    // By default, the server starts one subscription every five seconds, which says nothing about its speed.
    let sink = [&settings[..], &["wal_retrieve_retry_interval=50ms"]].concat();
    let servers = PostgresPair {
        source: PostgresServer::start("bench-source", &settings),
        sink: PostgresServer::start("bench-sink", &sink),
    };
    let works = [ BacklogWorkload { name: "a cluster's backlog of nodes with random keys", table: &CLUSTER, rows, sql: RANDOM_INSERTS, seed: 0, full: false },
        BacklogWorkload {
            name: "inserts, 100 rows a transaction",
            table: &GROWING,
            rows,
            sql: "do $$ begin for n in 0..{rows}/100-1 loop
                  insert into t select {row} from generate_series(n*100+1, n*100+100) i; commit; end loop; end $$",
            seed: 0,
            full: false,
        },
        BacklogWorkload {
            name: "inserts, 10 000 rows a transaction",
            table: &GROWING,
            rows,
            sql: "do $$ begin for n in 0..{rows}/10000-1 loop
                  insert into t select {row} from generate_series(n*10000+1, n*10000+10000) i; commit; end loop; end $$",
            seed: 0,
            full: false,
        },
        BacklogWorkload {
            name: "inserts with random keys, 100 rows a transaction",
            table: &RANDOM,
            rows,
            sql: RANDOM_INSERTS,
            seed: 0,
            full: false,
        },
        BacklogWorkload {
            name: "inserts, 1 row a transaction",
            table: &GROWING,
            rows: rows / 4,
            sql: "do $$ begin set local synchronous_commit = off; for i in 1..{rows} loop
                  insert into t select {row}; commit; set local synchronous_commit = off; end loop; end $$",
            seed: 0,
            full: false,
        },
        BacklogWorkload {
            name: "updates of 10 000 hot rows, replica identity full",
            table: &GROWING,
            rows: rows / 2,
            sql: "do $$ begin for n in 0..{rows}/100-1 loop
                  update t set b = now() where id in (select (n*100+k) % 10000 + 1 from generate_series(0, 99) k); commit; end loop; end $$",
            seed: 10_000,
            full: true,
        },
    ];
    for work in works.iter().filter(|work| work.name.contains(&only)) {
        drain(&servers, work, repeat);
    }
    if "initial snapshot".contains(&only) {
        first_copy(&servers, rows, repeat);
    }
}

/// Prints the median of each peer's rates.
fn table(name: &str, rows: u64, results: &[(&str, Vec<f64>)]) {
    let median = |times: &[f64]| {
        let mut sorted = times.to_vec();
        sorted.sort_by(f64::total_cmp);
        sorted[sorted.len() / 2]
    };
    let ours = results
        .iter()
        .find(|(peer, _)| *peer == "driftless")
        .map(|(_, times)| median(times))
        .unwrap();
    for (peer, times) in results {
        for &seconds in times {
            Measurement::of_peers("postgresql", name, rows, peer, seconds).record();
        }

        let time = median(times);
        println!(
            "{name}: {peer}: {:.1} k rows/s (median {time:.2} s of {times:.2?}); driftless is {:.2} x as fast",
            rows as f64 / time / 1e3,
            time / ours
        );
    }
}

fn drain(servers: &PostgresPair, work: &BacklogWorkload, repeat: u64) {
    let mut results = no_results(&["native", "native binary", "pg_recvlogical"]);
    let mut written = vec![0.0; results.len()];
    for round in 0..repeat {
        let source = servers.source.database("drain");
        let run = |sql: &str| servers.source.psql(&source, sql);
        let BenchTable {
            name,
            row,
            key,
            last,
            is_cluster,
            ..
        } = *work.table;
        run(&work.table.schema());
        if is_cluster {
            run(CLUSTER_NAME);
        }
        run(&format!(
            "insert into {name} select {row} from generate_series(1, {}) i",
            work.seed
        ));
        if work.full {
            run(&format!("alter table {name} replica identity full"));
        }
        run(&format!("create publication peers for table {name}"));
        let native: Vec<String> = ["n", "b"]
            .iter()
            .map(|hint| subscriber(servers, &source, work.table, hint))
            .collect();
        run("select pg_create_logical_replication_slot('raw', 'pgoutput')");
        let replicas: Vec<_> = builds()
            .map(|(_, program)| replica(servers, &source, work.table, program))
            .collect();
        for (_, site) in &replicas {
            let program = site.start("run", &[]);
            site.until_caught_up(PATIENCE);
            assert!(program.stop(PATIENCE).success());
        }
        run(&work
            .sql
            .replace("{rows}", &work.rows.to_string())
            .replace("{row}", row));
        let highest = run(&format!(
            "select {key} from {name} order by {key} desc limit 1"
        ));
        run(&format!(
            "update {name} set {last} where {key} = '{highest}'"
        ));
        let last = format!("select from {name} where {key} = '{highest}' and {last}");
        // The first program finds emptier caches and a quieter disk, so each program is first in turn. The builds also
        // take turns at following the same peer.
        let mut order: Vec<_> = (0..results.len()).collect();
        order[3..].rotate_left(round as usize % replicas.len());
        order.rotate_left(round as usize % results.len());
        for peer in order {
            servers.settle();
            let time = match peer {
                0 | 1 => {
                    let database = &native[peer];
                    let binary = peer == 1;
                    let before = written_rows(&servers.sink, database, name);
                    let begun = Instant::now();
                    servers.sink.psql(
                        database,
                        &format!("alter subscription {database} set (binary = {binary})"),
                    );
                    servers
                        .sink
                        .psql(database, &format!("alter subscription {database} enable"));
                    arrived(&servers.sink, database, &last);
                    let time = begun.elapsed();
                    written[peer] = written_rows(&servers.sink, database, name) - before;
                    servers
                        .sink
                        .psql(database, &format!("drop subscription {database}"));
                    time
                }
                2 => recvlogical(servers, &source),
                _ => {
                    let (ours, site) = &replicas[peer - 3];
                    let before = written_rows(&servers.sink, ours, name);
                    let begun = Instant::now();
                    let program = site.start("run", &[]);
                    arrived(&servers.sink, ours, &last);
                    let time = begun.elapsed();
                    written[peer] = written_rows(&servers.sink, ours, name) - before;
                    assert!(program.stop(PATIENCE).success());
                    time
                }
            };
            results[peer].1.push(time.as_secs_f64());
        }
        let sum = format!("select count(*), sum(hashtextextended({name}::text, 0)) from {name}");
        for (ours, site) in &replicas {
            assert_eq!(
                servers.source.psql(&source, &sum),
                servers.sink.psql(ours, &sum)
            );
            site.done("forget --slot-only", &[]);
        }
        for database in native.iter().chain(replicas.iter().map(|(ours, _)| ours)) {
            servers
                .sink
                .psql("postgres", &format!("drop database {database}"));
        }
        servers
            .source
            .psql(&source, "select pg_drop_replication_slot('raw')");
        servers
            .source
            .psql("postgres", &format!("drop database {source}"));
    }
    table(work.name, work.rows, &results);
    if work.full {
        println!(
            "{}: rows written at the sink: native {:.0}, driftless {:.0} ({:.2} of native's)",
            work.name,
            written[0],
            written[3],
            written[3] / written[0]
        );
    }
}

/// How many rows were inserted and updated so far, as the server counts them.
fn written_rows(server: &PostgresServer, database: &str, table: &str) -> f64 {
    let sql = format!(
        "select coalesce(sum(n_tup_ins + n_tup_upd), 0) from pg_stat_user_tables where relname = '{table}'"
    );
    // Sessions report their counts at the end of a transaction, at most once a second.
    std::thread::sleep(Duration::from_millis(1_200));
    server.psql(database, &sql).parse().unwrap()
}

/// Returns a new database, and the site from which a `program` fills it.
fn replica(
    servers: &PostgresPair,
    source: &str,
    table: &BenchTable,
    program: Option<String>,
) -> (String, TestSite) {
    let sink = servers.sink.database("ours");
    let mut site = TestSite::new("peers", "");
    let src = format!(
        "type: postgresql, conn_string: {:?}",
        servers.source.url(source)
    );
    let dst = format!(
        "type: postgresql, conn_string: {:?}",
        servers.sink.url(&sink)
    );
    site.configure(&if table.is_cluster {
format!("name: {sink}\nsrc: {{ {src} }}\ndst: {{ {dst} }}\nbackup: {}", site.backup())
} else {
format!("name: {sink}\nsrc: {{ {src}, layout: raw, tables: [\"public.*\"] }}\ndst: {{ {dst}, layout: raw }}\nforce: true")
});

    site.program = program;
    (sink, site)
}

/// A database with the existing rows and a disabled subscription.
fn subscriber(servers: &PostgresPair, source: &str, table: &BenchTable, hint: &str) -> String {
    let database = servers.sink.database(&format!("sub_{hint}"));
    servers.sink.psql(&database, &table.schema());
    let count = format!("select count(*) from {}", table.name);
    let copied = servers.source.psql(source, &count);
    let connection = format!(
        "host=127.0.0.1 port={} user=postgres password={PASSWORD} dbname={source}",
        servers.source.port
    );
    servers.sink.psql(
        &database,
        &format!("create subscription {database} connection '{connection}' publication peers with (copy_data = true)"),
    );
    wait(
        &servers.sink,
        &database,
        "select 1 from pg_subscription_rel having bool_and(srsubstate = 'r')",
    );
    assert_eq!(servers.sink.psql(&database, &count), copied);
    servers
        .sink
        .psql(&database, &format!("alter subscription {database} disable"));
    database
}

fn wait(server: &PostgresServer, database: &str, sql: &str) {
    let deadline = Instant::now() + PATIENCE;
    while server.psql(database, sql).is_empty() {
        assert!(Instant::now() < deadline, "this query found nothing: {sql}");
        std::thread::sleep(Duration::from_millis(30));
    }
}

/// Waits until a query finds the last change. One session asks by key every 10 ms. A new client or a table scan for
/// each look would take much of the machine from the measured program.
fn arrived(server: &PostgresServer, database: &str, last: &str) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let (client, connection) =
            tokio_postgres::connect(&server.url(database), tokio_postgres::NoTls)
                .await
                .unwrap();
        let connection = tokio::spawn(connection);
        // A table that was analysed while it was empty gets a plan that scans it, and that plan stays as it grows.
        client
            .batch_execute("set enable_seqscan = off")
            .await
            .unwrap();
        let look = client.prepare(last).await.unwrap();
        let deadline = Instant::now() + PATIENCE;
        while client.query(&look, &[]).await.unwrap().is_empty() {
            assert!(Instant::now() < deadline, "the last change did not arrive");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        drop(client);
        connection.await.unwrap().unwrap();
    });
}

/// How long the server's decoding alone takes.
fn recvlogical(servers: &PostgresPair, source: &str) -> Duration {
    let end = servers
        .source
        .psql(source, "select pg_current_wal_flush_lsn()");
    let begun = Instant::now();
    let status = Command::new(servers.source.bin.join("pg_recvlogical"))
        .args([
            "-h",
            "127.0.0.1",
            "-p",
            &servers.source.port.to_string(),
            "-U",
            "postgres",
            "-d",
            source,
        ])
        .args([
            "--slot",
            "raw",
            "--start",
            "-f",
            "/dev/null",
            "--endpos",
            &end,
            "--no-loop",
        ])
        .args(["-o", "proto_version=1", "-o", "publication_names=peers"])
        .env("PGPASSWORD", PASSWORD)
        .stderr(Stdio::null())
        .status()
        .unwrap();
    assert!(status.success(), "pg_recvlogical failed");
    begun.elapsed()
}

fn first_copy(servers: &PostgresPair, rows: u64, repeat: u64) {
    let source = servers.source.database("copy");
    let BenchTable { columns, row, .. } = GROWING;
    servers
        .source
        .psql(&source, &format!("create table t ({columns})"));
    servers.source.psql(
        &source,
        &format!("insert into t select {row} from generate_series(1, {rows}) i"),
    );
    servers
        .source
        .psql(&source, "create publication peers for table t");
    servers.source.psql(&source, "vacuum analyze t");
    let mut results = no_results(&["pg_dump | psql", "native table sync"]);
    for _ in 0..repeat {
        let database = servers.sink.database("copy_dump");
        servers.settle();
        let begun = Instant::now();
        let dump = |server: &PostgresServer, name: &str| {
            format!(
                "{}/{name} -h 127.0.0.1 -p {} -U postgres",
                server.bin.display(),
                server.port
            )
        };
        let pipe = format!(
            "{} {source} | {} -q -X {database}",
            dump(&servers.source, "pg_dump"),
            dump(&servers.sink, "psql")
        );
        let status = Command::new("sh")
            .args(["-c", &pipe])
            .env("PGPASSWORD", PASSWORD)
            .stdout(Stdio::null())
            .status();
        assert!(status.unwrap().success());
        results[0].1.push(begun.elapsed().as_secs_f64());
        servers
            .sink
            .psql("postgres", &format!("drop database {database}"));

        servers.settle();
        let begun = Instant::now();
        let database = subscriber(servers, &source, &GROWING, "copy");
        results[1].1.push(begun.elapsed().as_secs_f64());
        servers
            .sink
            .psql(&database, &format!("drop subscription {database}"));
        servers
            .sink
            .psql("postgres", &format!("drop database {database}"));

        for ((_, program), (_, times)) in builds().zip(&mut results[2..]) {
            let (database, site) = replica(servers, &source, &GROWING, program);
            servers.settle();
            let begun = Instant::now();
            site.done("clone", &[]);
            times.push(begun.elapsed().as_secs_f64());
            let sum = "select count(*), sum(hashtextextended(t::text, 0)) from t";
            assert_eq!(
                servers.source.psql(&source, sum),
                servers.sink.psql(&database, sum)
            );
            servers
                .sink
                .psql("postgres", &format!("drop database {database}"));
        }
    }
    table("initial snapshot", rows, &results);
    servers
        .source
        .psql("postgres", &format!("drop database {source}"));
}
