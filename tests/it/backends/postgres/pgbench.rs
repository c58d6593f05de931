//! PostgreSQL tables in the raw layout: pgbench while it runs, keys that change, and one transaction larger
//! than any memory.

use std::collections::HashMap;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use driftless_testkit::postgres::{self, PostgresServer};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::PgDb;
use driftless_testkit::test_size::{figure, full, pick};

use crate::support::destination_observer::DecodedTransactions;
use crate::support::postgres::{OpenSession, raw_sides};

const PATIENCE: Duration = Duration::from_secs(600);

fn site(name: &str, source: &PgDb, sink: &PgDb, more: &str) -> TestSite {
    TestSite::new(
        name,
        &format!("name: {name}\n{}{more}", raw_sides(source, sink)),
    )
}

pub(super) fn pgbench_command(server: &PostgresServer, database: &str, args: &[&str]) -> Command {
    let mut command = Command::new(server.bin.join("pgbench"));
    command
        .args([
            "-h",
            "127.0.0.1",
            "-p",
            &server.port.to_string(),
            "-U",
            "postgres",
        ])
        .args(args)
        .arg(database)
        .env("PGPASSWORD", postgres::PASSWORD);
    command
}

pub(super) fn pgbench(server: &PostgresServer, database: &str, args: &[&str]) {
    let output = pgbench_command(server, database, args).output().unwrap();
    assert!(
        output.status.success(),
        "pgbench: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
#[ignore = "make test-long"]
fn pgbench_is_replicated_while_it_runs() {
    let source = PgDb::empty(postgres::primary(), "bench");
    let sink = PgDb::empty(postgres::secondary(), "bench");
    pgbench(
        source.server,
        &source.name,
        &["-i", "-q", "-s", pick("2", "10")],
    );
    source.run("alter table pgbench_history add id bigserial primary key");
    let site = site("pgbench", &source, &sink, "");
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    DecodedTransactions::start(&sink);
    pgbench(
        source.server,
        &source.name,
        &["-c", "4", "-j", "2", "-T", pick("3", "60"), "-n"],
    );
    site.until_caught_up(PATIENCE);
    let (states, rows) = assert_balanced(&DecodedTransactions::transactions(&sink));
    DecodedTransactions::end(&sink);
    let transactions = source.run("select count(*) from pgbench_history");
    assert!(
        rows > 0 && rows.to_string() == transactions,
        "the history has {rows} of {transactions} transactions"
    );
    for table in [
        "pgbench_accounts",
        "pgbench_branches",
        "pgbench_history",
        "pgbench_tellers",
    ] {
        let sum = format!(
            "select count(*), md5(string_agg(t::text, '|' order by t::text)) from {table} t"
        );
        assert_eq!(source.run(&sum), sink.run(&sum), "{table}");
    }
    assert_eq!(site.done("verify", &[])["equal"], true);
    assert!(program.stop(PATIENCE).success());
    figure(
        "pgbench",
        format!(
            "{transactions} transactions, checksums equal, all {states} states of the replica consistent"
        ),
    );
}

/// In every state of the source, the balances of each of the three tables and the history's deltas have the same sum.
/// Fails unless that holds after each of these transactions. Returns the numbers of states and of rows in the history.
fn assert_balanced(transactions: &[Vec<String>]) -> (usize, usize) {
    const TABLES: [[&str; 3]; 4] = [
        ["public.pgbench_accounts:", "aid", "abalance"],
        ["public.pgbench_tellers:", "tid", "tbalance"],
        ["public.pgbench_branches:", "bid", "bbalance"],
        ["public.pgbench_history:", "id", "delta"],
    ];
    let mut amounts = <[HashMap<&str, i64>; 4]>::default();
    let mut sums = [0; 4];
    let mut states = 0;
    for rows in transactions {
        let before = sums;
        for row in rows {
            let Some(table) = TABLES.iter().position(|[name, ..]| row.starts_with(name)) else {
                continue;
            };
            let [_, key, amount] = TABLES[table];
            let amount = DecodedTransactions::column(row, amount)
                .map_or(0, |amount| amount.parse().unwrap());
            sums[table] += amount
                - amounts[table]
                    .insert(DecodedTransactions::column(row, key).unwrap(), amount)
                    .unwrap_or(0);
        }
        assert_eq!(sums, [sums[0]; 4], "a state that the source never had");
        states += usize::from(sums != before);
    }
    (states, amounts[3].len())
}

#[test]
#[ignore = "make test-long"]
fn keys_can_change_in_rows_with_unlogged_large_values() {
    let source = PgDb::empty(postgres::primary(), "moved");
    let sink = PgDb::empty(postgres::secondary(), "moved");
    // PostgreSQL stores a large value outside its row if it does not compress. The log contains it only
    // when it changes.
    let large = "(select string_agg(md5(random()::text || i), '') from generate_series(1, 3200) i)";
    source.run(&format!(
        "create table t (id int primary key, n int, large text); alter table t alter large set storage external;
         insert into t select g, g, {large} || g from generate_series(1, 6) g"
    ));
    let site = site("moved", &source, &sink, "");
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let sum =
        "select count(*), sum(length(large)), md5(string_agg(t::text, '|' order by id)) from t";
    for (what, sql) in [
        ("one row", "update t set id = 13 where id = 2".to_owned()),
        ("all rows", "update t set id = id + 1000".to_owned()),
        ("all rows, each to the key of the one before", "update t set id = id - 1".to_owned()),
        (
            "two rows change places",
            "begin; update t set id = -1 where id = 1000; update t set id = 1000 where id = 1002;
             update t set id = 1002 where id = -1; commit"
                .to_owned(),
        ),
        (
            "one row changes its key twice, and its value",
            "begin; update t set n = 70 where id = 1003; update t set id = 1 where id = 1003;
             update t set id = 2 where id = 1; update t set n = 71 where id = 2; commit"
                .to_owned(),
        ),
        (
            "another row takes over the key, and a new row changes its key at once",
            format!(
                "begin; update t set id = 3 where id = 2; insert into t values (2, 8, {large}), (4, 9, {large});
                 update t set id = 5 where id = 4; delete from t where id = 1000; commit"
            ),
        ),
    ] {
        source.run(&sql);
        site.until_caught_up(PATIENCE);
        assert_eq!(source.run(sum), sink.run(sum), "{what}\n{}", site.log());
    }
    assert_eq!(source.run("select count(*) from t"), "7");
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
}

#[test]
#[ignore = "make test-long"]
fn huge_transaction_is_copied_atomically_in_little_memory() {
    let rows: u64 = pick(200_000, 5_000_000);
    let server = postgres::own(
        "huge",
        &["wal_sender_timeout=10s", "logical_decoding_work_mem=64MB"],
    );
    let source = PgDb::empty(server, "huge");
    let sink = PgDb::empty(postgres::secondary(), "huge");
    source.run("create table big (id bigint primary key, payload text not null, n int)");
    source.run("insert into big values (0, 'planted-before', 0)");
    let site = site("huge", &source, &sink, "memory: 64MiB");
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let stop = Arc::new(AtomicBool::new(false));
    let told = Arc::clone(&stop);
    let copy = sink.server;
    let name = sink.name.clone();
    let observer = std::thread::spawn(move || {
        let mut looks = 0u64;
        let mut counts = std::collections::BTreeSet::new();
        while !told.load(Ordering::Relaxed) {
            counts.insert(copy.psql(&name, "select count(*) from big"));
            looks += 1;
            std::thread::sleep(Duration::from_millis(20));
        }
        (looks, counts)
    });
    let third = rows / 3;
    let lost = rows / 5;
    let begun = Instant::now();
    source.run(&format!(
        "begin;
         insert into big select i, 'planted-' || md5(i::text), i % 7 from generate_series(1, {third}) i;
         savepoint undone;
         insert into big select i, 'planted-undone', 0 from generate_series({rows} + 1, {rows} + {lost}) i;
         update big set payload = 'planted-undone' where id <= 1000;
         rollback to savepoint undone;
         insert into big select i, 'planted-' || md5(i::text), i % 7 from generate_series({third} + 1, {rows}) i;
         commit"
    ));
    let written = begun.elapsed();
    site.until_caught_up(PATIENCE);
    let passed = begun.elapsed();
    let peak = program.peak_memory();
    stop.store(true, Ordering::Relaxed);
    let (looks, counts) = observer.join().unwrap();
    let expected: std::collections::BTreeSet<String> =
        ["1".to_owned(), (rows + 1).to_string()].into();
    assert!(
        counts.is_subset(&expected),
        "a part of the transaction was visible: {counts:?}"
    );
    let sum = "select count(*), sum(hashtextextended(t::text, 0)) from big t";
    assert_eq!(source.run(sum), sink.run(sum));
    let log = std::fs::read_to_string(&server.log).unwrap_or_default();
    assert!(
        !log.contains("terminating walsender"),
        "the walsender timed out:\n{log}"
    );
    assert!(program.stop(PATIENCE).success());
    figure(
        "huge-transaction",
        format!(
            "{rows} rows in one transaction, a savepoint of {lost} rows rolled back in the middle: seen whole at once \
             ({looks} looks), peak resident {} MiB with memory: 64MiB, written in {:.0} s, equal after {:.0} s, no walsender timeout",
            peak >> 20,
            written.as_secs_f64(),
            passed.as_secs_f64()
        ),
    );
    assert!(
        !full() || peak < 128 << 20,
        "resident memory reached {} MiB",
        peak >> 20
    );
}

#[test]
#[ignore = "make test-long"]
fn table_made_later_is_copied_within_a_minute() {
    // On a shared server, a long transaction of another test would postpone the copy of a new table.
    let source = PgDb::empty(postgres::own("later", &[]), "later");
    let sink = PgDb::empty(postgres::secondary(), "later");
    pgbench(source.server, &source.name, &["-i", "-q", "-s", "1"]);
    source.run("alter table pgbench_history add id bigserial primary key");
    let site = site("later", &source, &sink, "");
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let bench = source.server;
    let name = source.name.clone();
    let load = std::thread::spawn(move || {
        pgbench(bench, &name, &["-c", "2", "-T", "40", "-R", "50", "-n"])
    });
    source.run("create table public.added (id int primary key, v text)");
    source.run("insert into added select i, 'planted-before' from generate_series(1, 1000) i");
    let made = Instant::now();
    let mut rows = 1000;
    let has = |sql: &str| sink.server.try_psql(&sink.name, sql).unwrap_or_default();
    site.wait("the table arrives", PATIENCE, || {
        rows += 1;
        source.run(&format!(
            "insert into added values ({rows}, 'planted-meanwhile')"
        ));
        has("select count(*) from added where id = 1") == "1"
    });
    let noticed = made.elapsed();
    source.run(
        "update added set v = 'planted-after' where id % 3 = 0; delete from added where id % 7 = 0",
    );
    load.join().unwrap();
    site.until_caught_up(PATIENCE);
    let sum = "select count(*), md5(string_agg(t::text, '|' order by t::text)) from added t";
    assert_eq!(source.run(sum), sink.run(sum));
    assert_eq!(site.done("verify", &[])["equal"], true);

    // A table that cannot be published stops no other table, and is reported until an operator fixes it.
    source.run(
        "create table public.keyless (v text); insert into keyless values ('planted-keyless')",
    );
    site.until("the status names the keyless table", PATIENCE, |status| {
        status["reason"]
            .as_str()
            .is_some_and(|why| why.contains("stopped public.keyless"))
    });
    source.run("insert into added values (-1, 'planted-beside')");
    site.until("changes of the other tables arrive", PATIENCE, |_| {
        has("select count(*) from added where id = -1") == "1"
    });
    source.run("alter table keyless add id bigserial primary key");
    let mended = Instant::now();
    site.until("the repaired table is copied", PATIENCE, |_| {
        has("select count(*) from keyless") == "1"
    });
    let taken = mended.elapsed();
    let status = site.until_caught_up(PATIENCE);
    assert_eq!(status["reason"], "");
    assert_eq!(site.done("verify", &[])["equal"], true);
    assert!(program.stop(PATIENCE).success());
    figure(
        "new-tables",
        format!(
            "a new table in the sink after {:.0} s beside pgbench, one that got its key after {:.0} s; verify equal",
            noticed.as_secs_f64(),
            taken.as_secs_f64()
        ),
    );
    assert!(
        !full() || noticed.max(taken) < Duration::from_secs(60),
        "{noticed:?} {taken:?}"
    );
}

#[test]
#[ignore = "make test-long"]
fn new_tables_that_need_an_operator_block_only_a_first_start() {
    // On a shared server, a long transaction of another test would postpone the copy of a new table.
    let source = PgDb::empty(postgres::own("blocked", &[]), "blocked");
    let sink = PgDb::empty(postgres::secondary(), "blocked");
    let other = PgDb::empty(postgres::secondary(), "refused");
    source.run("create table public.old (id int primary key); insert into old values (1)");
    let running = site("blocked", &source, &sink, "");
    let program = running.start("run", &[]);
    running.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());

    // While no replicator runs: a valid table, one without a key, and one whose changes the log would not identify.
    source.run(
        "create table public.good (id int primary key); insert into good values (1);
         create table public.keyless (v text); insert into keyless values ('planted-keyless');
         create table public.silent (id int primary key); alter table silent replica identity nothing;
         insert into silent values (1); insert into old values (2)",
    );
    let has = |sql: &str| sink.server.try_psql(&sink.name, sql).unwrap_or_default();
    let told = |status: &serde_json::Value| {
        let why = status["reason"].as_str().unwrap_or_default();
        status["consistent"] == false
            && why.contains("stopped public.keyless, public.silent")
            && !why.contains("resync of")
    };
    for _ in 0..2 {
        let program = running.start("run", &[]);
        running.until(
            "the stream follows, and the status names both tables",
            PATIENCE,
            told,
        );
        assert_eq!(
            has("select count(*) from old") + &has("select count(*) from good"),
            "21",
            "{}",
            running.log()
        );
        source.run("insert into good values (-1)");
        running.until("a new table is followed", PATIENCE, |_| {
            has("select count(*) from good where id = -1") == "1"
        });
        source.run("delete from good where id = -1");
        running.until("a new table is followed", PATIENCE, |_| {
            has("select count(*) from good where id = -1") == "0"
        });
        assert_eq!(
            has("select count(*) from pg_class where relname in ('keyless', 'silent')"),
            "0"
        );
        assert!(program.stop(PATIENCE).success());
    }

    // A first start names all of them at once, and leaves nothing behind.
    let first = site("refused", &source, &other, "");
    for verb in ["run", "run", "clone"] {
        let finished = first.run(verb, &[]);
        assert_eq!(finished.code, Some(2), "{verb}: {}", finished.stderr);
        let last = finished.stderr.lines().last().unwrap();
        assert!(last.contains("public.keyless"), "{last}");
        // A copy needs no log, so `clone` could copy this table.
        assert_eq!(last.contains("public.silent"), verb == "run", "{last}");
    }
    assert_eq!(
        source.run("select count(*) from pg_replication_slots where slot_name ~ 'refused'"),
        "0"
    );
    assert_eq!(
        other.run("select count(*) from pg_tables where schemaname = 'public'"),
        "0"
    );

    // driftless copies another new table beside the two that need an operator. Then it copies those, one by one.
    let program = running.start("run", &[]);
    running.until(
        "the stream follows, and the status names both tables",
        PATIENCE,
        told,
    );
    source.run("create table public.later (id int primary key); insert into later values (7)");
    running.until("the valid new table is copied", PATIENCE, |_| {
        has("select id from later") == "7"
    });
    running.until("the status still names both tables", PATIENCE, told);
    source.run("alter table keyless add id bigserial primary key");
    running.until("the first repaired table is copied", PATIENCE, |_| {
        has("select count(*) from keyless") == "1"
    });
    assert_eq!(
        has("select count(*) from pg_class where relname = 'silent'"),
        "0"
    );
    source.run("alter table silent replica identity default");
    running.until("the other repaired table is copied", PATIENCE, |_| {
        has("select count(*) from silent") == "1"
    });
    let status = running.until_caught_up(PATIENCE);
    assert_eq!(status["reason"], "");
    assert_eq!(running.done("verify", &[])["equal"], true);
    assert!(program.stop(PATIENCE).success());

    // A table that was replicated and then lost its key leaves the publication. It waits for an
    // operator like a new one.
    source.run("alter table later drop constraint later_pkey");
    let program = running.start("run", &[]);
    running.until(
        "the stream follows, and the status names the table",
        PATIENCE,
        |status| {
            status["reason"]
                .as_str()
                .is_some_and(|why| why.contains("stopped public.later"))
        },
    );
    source.run("update later set id = 8");
    assert!(program.stop(PATIENCE).success());
}

#[test]
#[ignore = "make test-long"]
fn a_table_published_while_no_replicator_ran_is_copied_whole() {
    let source = PgDb::empty(postgres::primary(), "unseen");
    let sink = PgDb::empty(postgres::secondary(), "unseen");
    source.run("create table old (id int primary key); insert into old values (1)");
    let site = site("unseen", &source, &sink, "");
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());
    let publish = format!(
        "alter publication {} add table only late",
        source.run("select pubname from pg_publication")
    );
    // A pin that was killed while it waited leaves this state, and so does an operator who runs the
    // statement from the log.
    source.run("create table late (id int primary key); insert into late values (1), (2)");
    source.run(&publish);
    source.run("insert into late values (3)");
    let held = "select string_agg(id::text, ',' order by id) from late";
    let program = site.start("run", &[]);
    let status = site.until_caught_up(PATIENCE);
    assert_eq!(
        (sink.run(held).as_str(), status["gaps"].as_u64()),
        ("1,2,3", Some(0)),
        "{}",
        site.log()
    );
    assert!(program.stop(PATIENCE).success());
    // A new table of the same name is not the one that was copied.
    source.run(
        "drop table late; create table late (id int primary key); insert into late values (7)",
    );
    source.run(&publish);
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_eq!(sink.run(held), "7", "{}", site.log());
    assert!(program.stop(PATIENCE).success());
    // The program remembers the tables, and copies nothing again.
    let program = site.start("run", &[]);
    assert_eq!(site.until_caught_up(PATIENCE)["gaps"], 0, "{}", site.log());
    assert_eq!(
        site.log().matches("the table is resynced").count(),
        2,
        "{}",
        site.log()
    );
    assert!(program.stop(PATIENCE).success());
}

#[test]
fn a_process_that_waits_for_its_pin_can_be_stopped() {
    let server = postgres::own("held-up", &[]);
    let source = PgDb::empty(server, "held_up");
    let sink = PgDb::empty(postgres::secondary(), "held_up");
    source.run("create table t (id int primary key)");
    let writer = OpenSession::start(&source, "begin; insert into t values (1)");
    let site = site("held_up", &source, &sink, "");
    let open = "select count(*) from pg_stat_activity where backend_xid is not null and query like 'insert%'";
    site.wait("a transaction is open", PATIENCE, || {
        source.run(open) == "1"
    });
    let program = site.start("run", &[]);
    site.until(
        "the process waits for the transaction",
        PATIENCE,
        |status| status["reason"] == "preparing the source",
    );
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
    writer.end();
}
