//! Schema changes at the source while the real program replicates it.

use std::process::Stdio;

use driftless_testkit::postgres::{self, PostgresServer};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::PgDb;
use driftless_testkit::until::PATIENCE;

use crate::support::postgres::{OpenSession, raw_sides, until_stopped};

/// An empty destination, a source with a table `t` of one row, and a site that replicates between them.
fn route(name: &str) -> (PgDb, PgDb, TestSite) {
    route_from(postgres::primary(), name)
}

fn route_from(server: &'static PostgresServer, name: &str) -> (PgDb, PgDb, TestSite) {
    let source = PgDb::empty(server, name);
    let sink = PgDb::empty(postgres::secondary(), name);
    source.run("create table t (id int primary key, v text); insert into t values (1, 'a')");
    let yaml = format!(
        "name: {}\n{}",
        name.replace('_', "-"),
        raw_sides(&source, &sink)
    );
    (source, sink, TestSite::new(name, &yaml))
}

/// Fails unless `t` has the same rows, column defaults and nullability on both sides.
fn assert_alike(source: &PgDb, sink: &PgDb) {
    let columns = "select column_name, column_default, is_nullable from information_schema.columns \
        where table_name = 't' order by ordinal_position";
    for sql in [columns, "select t::text from t order by id"] {
        assert_eq!(sink.run(sql), source.run(sql));
    }
}

/// Waits until these queries give the same result on both sides. A gap and its resync can take a minute.
fn until_alike(source: &PgDb, sink: &PgDb, site: &TestSite, rows: &[&str]) {
    for sql in rows {
        site.wait(sql, PATIENCE, || {
            sink.server.try_psql(&sink.name, sql).ok() == Some(source.run(sql))
        });
    }
    site.until_caught_up(PATIENCE);
}

#[test]
fn changes_missed_by_an_altered_publication_are_resynced() {
    let (source, sink, site) = route("altered_publication");
    source.run("insert into t values (2, 'b')");
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let publication = source.run("select quote_ident(pubname) from pg_publication");
    let alter = |how: &str| source.run(&format!("alter publication {publication} {how}"));
    alter("drop table t");
    source.run("insert into t values (3, 'c'); delete from t where id = 1");
    alter("add table t");
    let rows = ["select * from t order by id"];
    until_alike(&source, &sink, &site, &rows);
    assert!(program.stop(PATIENCE).success());

    alter("set (publish = 'insert')");
    source.run("update t set v = 'new' where id = 2; delete from t where id = 3");
    alter("set (publish = 'insert, update, delete, truncate')");
    let program = site.start("run", &[]);
    until_alike(&source, &sink, &site, &rows);
    assert!(program.stop(PATIENCE).success());
}

#[test]
#[ignore = "make test-long"]
fn table_rewrites_that_the_stream_omits_are_resynced() {
    let (source, sink, site) = route("altered_rows");
    source.run(
        "create table swapped (id int primary key, a text, b text); insert into swapped values (1, 'a1', 'b1');
         create table remade (id int primary key, v text); insert into remade values (1, 'old');
         create table rewritten (id int primary key, n int); insert into rewritten values (1, 1);
         create type mood as enum ('low', 'ok'); create table moods (id int primary key, m mood); insert into moods values (1, 'low')",
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let alter = |column: &str| {
        source.run(
            "alter table swapped rename a to x; alter table swapped rename b to a; alter table swapped rename x to b",
        );
        source.run("alter table remade drop v; alter table remade add v text default gen_random_uuid()::text");
        source.run("alter table rewritten alter n type int using n + 1");
        source.run("alter table t alter v type text using v || v");
        // `vacuum full` writes the column's value into each row. After that, the catalog no longer shows that
        // there was a default.
        source.run(&format!("alter table t add {column} int default 5"));
        source.run(&format!("alter table t alter {column} drop default"));
        source.run("vacuum full t");
    };
    let rows = [
        "select id, a, b from swapped",
        "select id, v from remade order by id",
        "select id, n from rewritten",
    ];
    // The stream reaches a row without the column, but the source has the column again.
    source.run("insert into remade values (2, 'seen')");
    site.until_caught_up(PATIENCE);
    source
        .run("alter table remade drop v; insert into remade values (3); alter table remade add v text default 'again'");
    until_alike(
        &source,
        &sink,
        &site,
        &["select id, v from remade order by id"],
    );

    alter("c");
    until_alike(
        &source,
        &sink,
        &site,
        &[&rows[..], &["select id, v, c from t"]].concat(),
    );
    assert!(program.stop(PATIENCE).success());

    alter("d");
    let program = site.start("run", &[]);
    until_alike(
        &source,
        &sink,
        &site,
        &[&rows[..], &["select id, v, c, d from t"]].concat(),
    );
    assert!(program.stop(PATIENCE).success());

    source.run("alter type mood rename value 'low' to 'sad'");
    let program = site.start("run", &[]);
    let statement = "alter type \"public\".\"mood\" rename value 'low' to 'sad'";
    until_stopped(&site, statement);
    sink.run(statement);
    until_alike(&source, &sink, &site, &["select * from moods"]);
    assert!(program.stop(PATIENCE).success());
}

#[test]
#[ignore = "make test-long"]
fn added_columns_get_the_same_values_in_existing_rows() {
    let (source, sink, site) = route("altered_wider");
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    // One transaction, so that rows from before and after the change arrive together.
    source.run(
        "insert into t values (2, 'before');
         alter table t add a int; alter table t alter a set default 0;
         alter table t add b int not null default 5; alter table t alter b drop default;
         alter table t add at timestamptz default now();
         insert into t (id, v, b) values (3, 'after', 7)",
    );
    site.until_caught_up(PATIENCE);
    assert_eq!(
        source.run("select id, a, b from t order by id"),
        "1||5\n2||5\n3|0|7"
    );
    assert_alike(&source, &sink);

    assert!(program.stop(PATIENCE).success());
    source.run("insert into t (id, v, b) values (4, 'before', 8)");
    source.run(
        "alter table t add c int; alter table t alter c set default 1;
         alter table t add d text not null default 'd'; alter table t alter d drop default;
         insert into t (id, v, b, d) values (5, 'after', 9, 'e')",
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_eq!(
        source.run("select id, c, d from t where id > 3 order by id"),
        "4||d\n5|1|e"
    );
    assert_alike(&source, &sink);

    // An operator adds the column before driftless does, but without its default.
    sink.run("alter table t add e int");
    source.run("alter table t add e int default 7");
    source.run("insert into t (id, v, b, d) values (6, 'after', 9, 'e')");
    until_alike(&source, &sink, &site, &["select id, e from t order by id"]);
    assert!(program.stop(PATIENCE).success());
}

/// A long report on the destination blocks no other readers, and it blocks the stream only until it ends.
#[test]
#[ignore = "make test-long"]
fn a_schema_change_waiting_for_a_reader_does_not_block_other_readers() {
    // The second transaction is so large that it is staged before its commit.
    let many =
        "begin; truncate t; insert into t select i, 'new' from generate_series(1, 40000) i; commit";
    // Each case has its own table: a new column and a `truncate` together look like a rewrite, which is resynced.
    for (name, sql) in [
        (
            "altered_read",
            "alter table t add w int; insert into t values (2, 'b', 2)",
        ),
        ("truncated_read", many),
    ] {
        let (source, sink, site) = route(name);
        let program = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        let report = OpenSession::start(&sink, "begin; select count(*) from t");
        // driftless's own `pg_dump` may lock the table, too.
        let reads = "select pid from pg_locks join pg_stat_activity using (pid) where relation = 't'::regclass \
            and datname = current_database() and application_name = 'psql' and pid <> pg_backend_pid()";
        site.wait("the report is reading the table", PATIENCE, || {
            !sink.run(reads).is_empty()
        });
        let reader = format!("process {} (role postgres", sink.run(reads));
        source.run(sql);
        site.until("the status names the report", PATIENCE, |status| {
            status["reason"].as_str().unwrap().contains(&reader)
        });
        let slowest = "set statement_timeout = '5s'; select count(*) from t";
        (0..5).for_each(|_| assert!(!sink.run(slowest).is_empty()));
        report.end();
        site.until_caught_up(PATIENCE);
        assert_alike(&source, &sink);
        assert!(program.stop(PATIENCE).success(), "{}", site.log());
    }
}

#[test]
#[ignore = "make test-long"]
fn a_renamed_column_stops_its_table_until_an_operator_renames_it() {
    // The commit of a session with `synchronous_commit = on` waits until it is cancelled.
    let settings = [
        "synchronous_standby_names=absent",
        "synchronous_commit=local",
    ];
    let (source, sink, site) = route_from(
        postgres::own("altered-renamed", &settings),
        "altered_renamed",
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    // This lock blocks all writes to the destination's table while the change arrives.
    let holder = OpenSession::start(&sink, "begin; lock table t in share mode");
    let held = "select count(*) from pg_locks where relation = 't'::regclass and mode = 'ShareLock' and granted";
    site.wait("the table is locked", PATIENCE, || sink.run(held) == "1");
    source.run("insert into t values (2, 'b')");
    source.run("insert into t values (3, 'c')");
    site.until("driftless has read both rows", PATIENCE, |status| {
        status["lag_changes"] == 2
    });
    // The server sends this transaction, but the catalog lacks the new column until its commit has ended.
    let rename = "begin; alter table t add w int; insert into t values (4, 'd');
        alter table t rename v to u; insert into t values (5, 'e'); commit";
    let mut renames = source
        .psql()
        .args(["-c", "set synchronous_commit = on", "-c", rename])
        .spawn()
        .unwrap();
    // An idle session shows its last statement. That is the look at the locks only while driftless waits.
    let looks = "select count(*) from pg_stat_activity where wait_event = 'SyncRep' \
        or query like '%where relation = $1 and mode = %' and pid <> pg_backend_pid()";
    site.wait("driftless waits for the commit", PATIENCE, || {
        source.run(looks) == "2"
    });
    source.run("select pg_cancel_backend(pid) from pg_stat_activity where wait_event = 'SyncRep'");
    assert!(renames.wait().unwrap().success());
    holder.end();
    until_stopped(&site, r#"rename "v" to "u""#);
    assert_eq!(
        sink.run("select id, v from t order by id"),
        "1|a\n2|b\n3|c",
        "{}",
        site.log()
    );
    sink.run("alter table t rename v to u");
    site.until_caught_up(PATIENCE);
    assert_alike(&source, &sink);
    assert!(program.stop(PATIENCE).success());
}

/// <https://github.com/debezium/debezium/pull/7668>
#[test]
#[ignore = "make test-long"]
fn new_labels_and_types_are_created_but_renamed_labels_need_an_operator() {
    let (source, sink, site) = route("altered_types");
    source.run("create type mood as enum ('low'); create table m (id int primary key, m mood); insert into m values (1, 'low')");
    source.run(
        "create type pair as (a int); create table pairs (id int primary key, p pair); insert into pairs values (1, row(1))",
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.run("alter type mood add value 'high'");
    source.run("insert into m values (2, 'high')");
    source.run("create type size as enum ('s'); alter table t add z size; insert into t values (2, 'b', 's')");
    site.until_caught_up(PATIENCE);
    assert_alike(&source, &sink);
    let rows = "select * from m order by id";
    assert_eq!(sink.run(rows), "1|low\n2|high");

    source.run("alter type pair add attribute b text collate \"POSIX\"");
    source.run("insert into pairs values (2, row(2, 'b'))");
    until_alike(&source, &sink, &site, &["select * from pairs order by id"]);
    let collation = "select attcollation::regcollation from pg_attribute where attrelid = 'pair'::regclass and attnum = 2";
    assert_eq!(sink.run(collation), "\"POSIX\"");
    source.run("alter type mood rename value 'low' to 'lowest'");
    source.run("insert into m values (3, 'lowest')");
    let statement = "alter type \"public\".\"mood\" rename value 'low' to 'lowest'";
    until_stopped(&site, statement);
    sink.run(statement);
    site.until_caught_up(PATIENCE);
    assert_eq!(sink.run(rows), source.run(rows));
    assert!(program.stop(PATIENCE).success());
}

#[test]
#[ignore = "make test-long"]
fn a_table_that_loses_its_key_leaves_the_publication() {
    let (source, sink, site) = route("altered_keyless");
    source.run("create table beside (id int primary key)");
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let update = || {
        source
            .server
            .try_psql(&source.name, "update t set v = v || '!' where id = 1")
    };
    source.run("alter table t drop constraint t_pkey; insert into t values (2, 'b')");
    site.wait("the source accepts updates again", PATIENCE, || {
        update().is_ok()
    });
    let told = |status: &serde_json::Value| {
        status["reason"]
            .as_str()
            .is_some_and(|why| why.contains("public.t"))
    };
    site.until("the status names the table that has no key", PATIENCE, told);
    source.run("insert into beside values (1)");
    site.wait("changes of the other tables arrive", PATIENCE, || {
        sink.run("select count(*) from beside") == "1"
    });
    source.run("alter table t add primary key (id)");
    until_alike(&source, &sink, &site, &["select * from t order by id"]);
    assert!(program.stop(PATIENCE).success());

    // No program is running that could remove the table from the publication.
    source.run("alter table t drop constraint t_pkey");
    assert!(update().is_err());
    let found = site.run("check", &["-v"]);
    assert!(
        found.code == Some(1) && found.stdout.contains("updates and deletes fail now"),
        "{}",
        found.stdout
    );

    // `create index concurrently` takes the same lock. That is no reason to replace the publication.
    let mut builder = source.psql();
    builder.args([
        "-c",
        "begin; lock table t in share update exclusive mode",
        "-c",
        "select pg_sleep(3600)",
    ]);
    let mut builder = builder
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let sleeping = "from pg_stat_activity where query = 'select pg_sleep(3600)' and datname = current_database()";
    site.wait("the table is locked", PATIENCE, || {
        source.run(&format!("select count(*) {sleeping}")) == "1"
    });
    let publication = source.run("select oid from pg_publication");
    let program = site.start("run", &[]);
    site.until("the status names the table again", PATIENCE, told);
    program.kill();
    assert_eq!(source.run("select oid from pg_publication"), publication);
    source.run(
        "select pg_terminate_backend(pid, 60000) from pg_stat_activity where query like '%drop table%' \
        and datname = current_database() and pid <> pg_backend_pid()",
    );
    source.run(&format!("select pg_terminate_backend(pid) {sleeping}"));
    builder.wait().unwrap();
    let statement = found
        .stdout
        .lines()
        .find(|line| line.trim().starts_with("alter publication"))
        .unwrap();
    source.run(statement);
    update().unwrap();
}

#[test]
#[ignore = "make test-long"]
fn renamed_tables_are_copied_under_their_new_names() {
    let (source, sink, site) = route("altered_names");
    source.run("create index t_v on t (v)");
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.run(
        "create table t_new (id int primary key, v text); insert into t_new values (1, 'moved'), (3, 'new');
         alter table t rename to t_old; alter table t_new rename to t",
    );
    until_alike(
        &source,
        &sink,
        &site,
        &[
            "select * from t order by id",
            "select * from t_old order by id",
        ],
    );
    // The stream delivers the new name before driftless checks the catalog.
    source.run("alter table t_old rename to t_older; insert into t_older values (4, 'late')");
    until_alike(
        &source,
        &sink,
        &site,
        &["select * from t_older order by id"],
    );
    assert!(program.stop(PATIENCE).success());
}

#[test]
#[ignore = "make test-long"]
fn large_transactions_with_rolled_back_schema_changes_are_copied() {
    let (source, sink, site) = route("altered_undone");
    source.run(&format!(
        "alter database {} set logical_decoding_work_mem = '64kB'",
        source.name
    ));
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let insert = |values: &str, from: u32| {
        format!("insert into t select i, {values} from generate_series({from}, {from} + 8999) i")
    };
    let mut psql = source.psql();
    for sql in [
        "begin",
        &insert("'x'", 10),
        "savepoint s",
        "alter table t add gone int default 3",
        &insert("'gone', 1", 10_000),
        "truncate t",
        "rollback to s",
        &insert("'y'", 20_000),
        "alter table t add kept int default 4",
        "update t set kept = id where id < 100",
        &insert("'z', i", 30_000),
        "savepoint q",
        "update t set v = 'gone'",
        "rollback to q",
        "delete from t where id between 50 and 60",
        "commit",
    ] {
        psql.args(["-c", sql]);
    }
    assert!(psql.status().unwrap().success());
    until_alike(
        &source,
        &sink,
        &site,
        &["select count(*), sum(id), sum(kept), max(v) from t"],
    );
    assert!(program.stop(PATIENCE).success());
}
