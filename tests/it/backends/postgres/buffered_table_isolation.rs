//! A table fails alone also if a journal, a brake or a topic stands between the databases.

use std::io::Write as _;
use std::process::Stdio;

use driftless_testkit::kafka::{self, until_applied};
use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, now_us};
use driftless_testkit::until::PATIENCE;
use serde_json::{Value, json};

use crate::support::finished_journal::rfc3339;
use crate::support::postgres::{
    BRAKE, JOURNAL, ROWS, TABLES, others_continue, route_with, until_alike, until_stopped,
};

fn side(db: &PgDb, more: &str) -> String {
    format!(
        "{{ type: postgresql, conn_string: '{}', layout: raw{more} }}",
        db.url()
    )
}

const ALL: &str = ", tables: ['public.*']";
/// Leaves no trace in the catalog, so only the reader of the stream can know that the row is missing.
const BRIEF_RENAME: &str =
    "alter table t rename v to w; delete from t where id = 7; alter table t rename w to v";

#[test]
#[ignore = "make test-long"]
fn a_destination_that_was_away_learns_from_the_journal_which_table_lacks_changes() {
    let route @ (source, sink, site) = &route_with("journal_away", JOURNAL);
    source.run(TABLES);
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.run("delete from t where id = 1");
    until_alike(route, ROWS);
    // A comparison would correct this.
    sink.run("update beside set v = 'planted'");
    let postgres = |sql: &str| sink.server.psql("postgres", &sql.replace("DB", &sink.name));
    postgres("alter database DB allow_connections false");
    postgres("select pg_terminate_backend(pid) from pg_stat_activity where datname = 'DB'");
    source.run("insert into beside default values");
    source.run(&format!(
        "insert into beside default values; {BRIEF_RENAME}; insert into beside default values"
    ));
    site.wait("the journal has the table again", PATIENCE, || {
        site.log().matches("has a new snapshot").count() > 1
    });
    program.kill();
    postgres("alter database DB allow_connections true");
    let _program = site.start("run", &[]);
    others_continue(route);
    until_alike(route, ROWS);
    assert_eq!(site.until_caught_up(PATIENCE)["gaps"], 0);
    assert_eq!(sink.run("select v from beside where id = 1"), "planted");
}

#[test]
#[ignore = "make test-long"]
fn a_migration_within_a_large_transaction_loses_no_row() {
    let route @ (source, _, site) =
        &route_with("journal_large", &format!("{JOURNAL}\nmemory: 56MiB"));
    source.run(TABLES);
    let _program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let fill = "insert into beside (v) select repeat('x', 200) from generate_series(1, 20000)";
    source.run(&format!(
        "update t set v = 'other'; {fill}; {BRIEF_RENAME}; {fill}"
    ));
    others_continue(route);
    until_alike(route, ROWS);
    site.until_caught_up(PATIENCE);
}

/// Restores the state `at` a time into a new database. Returns that, and the command's summary.
fn restore((source, _, site): &(PgDb, PgDb, TestSite), name: &str, at: &str) -> (PgDb, Value) {
    let restored = PgDb::empty(postgres::secondary(), "restored");
    let yaml = std::fs::read(site.config()).unwrap();
    site.configure(&format!(
        "name: {name}\nsrc: {}\ndst: {}\n{JOURNAL}",
        side(source, ALL),
        side(&restored, "")
    ));
    let summary = site.done("restore", &["--at", at]);
    std::fs::write(site.config(), yaml).unwrap();
    (restored, summary)
}

#[test]
#[ignore = "make test-long"]
fn a_restore_has_the_migrations_that_no_row_shows_or_names_their_tables() {
    let route @ (source, _, site) = &route_with("journal_migrated", JOURNAL);
    source.run(&format!(
        "{TABLES}; create type mood as enum ('sad'); alter table beside add m mood"
    ));
    site.timing("tables=300ms");
    let snapshots = || site.log().matches("has a new snapshot").count();
    let until_snapshot =
        |before| site.wait("a snapshot follows", PATIENCE, || snapshots() > before);
    let restore_now = || {
        let at = rfc3339(now_us());
        others_continue(route);
        site.until_caught_up(PATIENCE);
        restore(route, "journal_migrated", &at)
    };
    let program = site.start("run", &[]);
    until_snapshot(0);
    others_continue(route);
    source.run("alter table t add extra int default 7; create index on beside (v); alter type mood add value 'glad'");
    until_snapshot(1);
    source.run("insert into beside (m) values ('glad')");
    let (restored, summary) = restore_now();
    for sql in [
        ROWS,
        "select m from beside where m is not null",
        "select 'beside_v_idx'::regclass",
    ] {
        assert_eq!(restored.run(sql), source.run(sql));
    }
    assert_eq!(
        (&summary["altered"], &summary["left_out"], snapshots()),
        (&json!([]), &json!([]), 2)
    );

    // Nobody sees when this rewrite happens.
    program.kill();
    source.run("insert into beside default values; alter table t alter v type text using v || '!'");
    let unseen = rfc3339(now_us());
    let _program = site.start("run", &[]);
    until_snapshot(2);
    assert_eq!(restore_now().0.run(ROWS), source.run(ROWS));
    assert_eq!(
        restore(route, "journal_migrated", &unseen).1["altered"],
        json!(["public.t"])
    );

    let before = snapshots();
    source.run("alter table t drop constraint t_pkey");
    until_snapshot(before);
    let at = rfc3339(now_us());
    others_continue(route);
    assert_eq!(
        restore(route, "journal_migrated", &at).1["left_out"],
        json!(["public.t"])
    );
}

#[test]
#[ignore = "make test-long"]
fn the_moment_before_a_migration_is_restored_although_nothing_was_written_since() {
    let route @ (source, _, site) = &route_with("journal_quiet", JOURNAL);
    source.run(TABLES);
    site.timing("tables=300ms,slot=300ms");
    let snapshots = || site.log().matches("has a new snapshot").count();
    let _program = site.start("run", &[]);
    site.wait("the first snapshot", PATIENCE, || snapshots() > 0);
    // The first leaves no gap in the journal, and the second does.
    for migration in [
        "add extra int default 7",
        "alter v type text using 'damaged'",
    ] {
        others_continue(route);
        let rows = source.run(ROWS);
        let before = snapshots();
        let at = rfc3339(now_us());
        source.run(&format!("alter table t {migration}"));
        until_alike(route, ROWS);
        site.wait("a snapshot follows", PATIENCE, || snapshots() > before);
        let (restored, summary) = restore(route, "journal_quiet", &at);
        assert_eq!(
            (restored.run(ROWS), &summary["altered"]),
            (rows, &json!(["public.t"])),
            "{migration}"
        );
    }
}

#[test]
#[ignore = "make test-long"]
fn a_restore_names_a_table_that_was_dropped_while_nobody_watched() {
    let route @ (source, _, site) = &route_with("journal_dropped", JOURNAL);
    source.run(TABLES);
    site.timing("tables=300ms");
    let snapshots = || site.log().matches("has a new snapshot").count();
    let program = site.start("run", &[]);
    site.wait("the first snapshot", PATIENCE, || snapshots() > 0);
    others_continue(route);
    program.kill();
    source.run("delete from t where id = 1");
    let at = rfc3339(now_us());
    source.run("insert into beside default values; drop table t");
    let _program = site.start("run", &[]);
    site.wait("a snapshot follows", PATIENCE, || snapshots() > 1);
    assert_eq!(
        restore(route, "journal_dropped", &at).1["altered"],
        json!(["public.t"])
    );
    assert_eq!(
        restore(route, "journal_dropped", "end").1["dropped"],
        json!(["public.t"])
    );
}

#[test]
#[ignore = "make test-long"]
fn a_dump_of_the_schema_aborts_no_transaction_of_the_application() {
    let (source, _, site) = &route_with("dump_deadlock", "");
    source.run(&format!(
        "{TABLES}; create materialized view total as select count(*) from beside"
    ));
    site.timing("tables=300ms");
    let _program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let mut application = source
        .psql()
        .args(["-v", "ON_ERROR_STOP=1"])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    writeln!(
        application.stdin.as_ref().unwrap(),
        "begin; refresh materialized view total;"
    )
    .unwrap();
    let has_lock = |kind| {
        let own = "database = (select oid from pg_database where datname = current_database())";
        source.run(&format!(
            "select count(*) from pg_locks where {own} and relation = 'total'::regclass and {kind}"
        )) != "0"
    };
    site.wait("the view is locked", PATIENCE, || {
        has_lock("mode = 'AccessExclusiveLock'")
    });
    source.run("create function one() returns int language sql as 'select 1'");
    // The server checks each wait for a deadlock only once, so the next one to wait would be aborted.
    site.wait("the dump waits for it", PATIENCE, || {
        has_lock("waitstart < now() - interval '1.5 s'")
    });
    writeln!(application.stdin.as_ref().unwrap(), "truncate t; commit;").unwrap();
    assert!(application.wait().unwrap().success());
}

#[test]
#[ignore = "make test-long"]
fn the_brake_judges_a_table_that_was_created_again_during_a_gap() {
    let (source, sink, site) = &route_with("brake_gap", BRAKE);
    source.run(TABLES);
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());
    let slot = "from pg_replication_slots where database = current_database()";
    site.wait("the slot is free", PATIENCE, || {
        source.run(&format!("select active {slot}")) == "f"
    });
    source.run(&format!(
        "select pg_drop_replication_slot(slot_name) {slot}"
    ));
    source.run("drop table t; create table t (id int primary key, v text not null, n int)");
    let _program = site.start("run", &[]);
    site.until("the brake holds", PATIENCE, |status| {
        status["state"] == "held"
    });
    assert_eq!(sink.run("select count(*) from t"), "50");
    site.done("resume", &[]);
    site.wait("the table is empty", PATIENCE, || {
        sink.run("select count(*) from t") == "0"
    });
}

#[test]
#[ignore = "make test-long"]
fn a_table_that_only_the_process_knows_as_stale_is_not_promoted() {
    let route @ (source, _, site) = &route_with("stale_unrecorded", "");
    source.run(TABLES);
    let _program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.run("delete from t where id = 1");
    until_alike(route, ROWS);
    // The open stream sees the migration, and no other can be opened.
    let mut application = source
        .psql()
        .env("PGAPPNAME", "shop")
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    let sessions = "select count(*) from pg_stat_activity where datname = current_database() and application_name = 'shop'";
    site.wait("the application is connected", PATIENCE, || {
        source.run(sessions) == "1"
    });
    source.server.psql(
        "postgres",
        &format!("alter database {} allow_connections false", source.name),
    );
    writeln!(
        application.stdin.as_ref().unwrap(),
        "alter table t rename v to w; delete from t where id = 2;"
    )
    .unwrap();
    application.wait().unwrap();
    site.until("the table is stale", PATIENCE, |status| {
        status["reason"].to_string().contains("public.t")
    });
    let refused = site.run("promote", &["--source-lost"]);
    assert!(
        refused.code != Some(0) && refused.stderr.contains("the others have: public.t"),
        "{}",
        refused.stderr
    );
}

#[test]
#[ignore = "make test-long"]
fn the_history_after_a_migration_can_be_restored_with_what_its_tables_need() {
    let route @ (source, _, site) = &route_with("journal_restored", JOURNAL);
    source.run(TABLES);
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.run(
        "create function half(int) returns int language sql immutable as 'select $1 / 2';
         create table z (id serial primary key, n int default half(8)); create table a (primary key (id)) inherits (z);
         create table m (id int primary key) partition by list (id); create table m1 partition of m default;
         insert into a default values; insert into z default values; insert into m values (1)",
    );
    let rows =
        "select tableoid::regclass::text, * from z union all select 'm', id, 0 from m order by 1";
    until_alike(route, rows);
    site.wait("a snapshot follows", PATIENCE, || {
        site.log()
            .rsplit("has a new snapshot")
            .next()
            .is_some_and(|last| last.contains("rows=5"))
            && site.log().matches("has a new snapshot").count() > 1
    });
    source.run("create type mood as enum ('glad'); alter table t add m mood; update t set m = 'glad' where id = 1");
    let at = rfc3339(now_us());
    others_continue(route);
    assert!(program.stop(PATIENCE).success());
    let (restored, _) = restore(route, "journal_restored", &at);
    for sql in [rows, ROWS, "insert into a default values returning n"] {
        assert_eq!(restored.run(sql), source.run(sql));
    }
}

#[test]
#[ignore = "make test-long"]
fn the_brake_judges_the_resync_of_one_table() {
    let parted = "create table m (id int primary key) partition by list (id); create table p partition of m default;
        insert into m select generate_series(1, 50)";
    for (name, damage, table) in [
        (
            "brake_recreated",
            "drop table t; create table t (id int primary key, v text not null, n int)",
            "t",
        ),
        ("brake_partition", "drop table p", "m"),
    ] {
        let route @ (source, sink, site) = &route_with(name, BRAKE);
        source.run(&format!("{TABLES}; {parted}"));
        site.timing("tables=300ms");
        let _program = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        source.run("alter table t rename v to w");
        until_stopped(site, "rename");
        others_continue(route);
        source.run("alter table t rename w to v");
        assert_eq!(site.until_caught_up(PATIENCE)["gaps"], 0);
        source.run(damage);
        site.until("the brake holds", PATIENCE, |status| {
            status["state"] == "held"
        });
        let count = format!("select count(*) from {table}");
        assert_eq!(sink.run(&count), "50");
        site.done("resume", &[]);
        until_alike(route, &count);
    }
}

#[test]
#[ignore = "make test-long"]
fn a_migration_stops_only_its_table_behind_a_topic() {
    let source = PgDb::empty(postgres::primary(), "topic_alone");
    let sink = PgDb::empty(postgres::secondary(), "topic_alone");
    source.run(&TABLES.replace(" unique", ""));
    let name = kafka::name("alone");
    let topic = kafka::shared().yaml(&name, ", partitions: 2, layout: raw");
    let capture = kafka::site(&name, &side(&source, ALL), &topic, "");
    let applier: TestSite = kafka::site(&kafka::name("apply"), &topic, &side(&sink, ""), "");
    [&capture, &applier]
        .iter()
        .for_each(|site| site.timing("tables=1s"));
    let _running = (capture.start("run", &[]), applier.start("run", &[]));
    let route @ (source, sink, applier) = &(source, sink, applier);
    until_alike(route, ROWS);
    until_applied(applier);
    sink.run("update beside set v = 'planted'");
    source.run(
        "create type mood as enum ('glad'); alter table t add m mood default 'glad'; delete from t where id = 1;
         create table new (id int primary key); insert into new values (1), (2), (3)",
    );
    until_alike(route, "select * from new order by id");
    until_alike(route, ROWS);
    source.run("insert into beside default values; alter table t rename v to w; delete from t where id = 2");
    let remedy = r#"alter table "public"."t" rename "v" to "w";"#;
    applier.wait(remedy, PATIENCE, || {
        kafka::streams(applier).iter().any(|one| {
            one["reason"]
                .as_str()
                .is_some_and(|why| why.contains(remedy))
        })
    });
    others_continue(route);
    sink.run(remedy);
    until_alike(route, ROWS);
    until_applied(applier);
    assert_eq!(capture.until_caught_up(PATIENCE)["gaps"], 0);
    assert_eq!(sink.run("select v from beside where id = 1"), "planted");
}
