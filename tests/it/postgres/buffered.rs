//! A table fails alone also if a journal, a brake or a topic stands between the databases.

use driftless_testkit::kafka::{self, until_applied};
use driftless_testkit::pg;
use driftless_testkit::program::Site;
use driftless_testkit::teleport::{PgDb, now_us};
use driftless_testkit::until::PATIENCE;

use super::alone::{BRAKE, JOURNAL, ROWS, TABLES, others_continue, route_with, until_stopped};
use super::tables::until_alike;
use crate::restore::rfc3339;

fn side(db: &PgDb, more: &str) -> String {
    format!("{{ type: postgresql, conn_string: '{}', layout: raw{more} }}", db.url())
}

const ALL: &str = ", tables: ['public.*']";
/// Leaves no trace in the catalog, so only the reader of the stream can know that the row is missing.
const BRIEF_RENAME: &str = "alter table t rename v to w; delete from t where id = 7; alter table t rename w to v";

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
    source.run(&format!("insert into beside default values; {BRIEF_RENAME}; insert into beside default values"));
    site.wait("the journal has the table again", PATIENCE, || site.log().matches("has a new snapshot").count() > 1);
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
    let route @ (source, _, site) = &route_with("journal_large", &format!("{JOURNAL}\nmemory: 32MiB"));
    source.run(TABLES);
    let _program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let fill = "insert into beside (v) select repeat('x', 200) from generate_series(1, 20000)";
    source.run(&format!("update t set v = 'other'; {fill}; {BRIEF_RENAME}; {fill}"));
    others_continue(route);
    until_alike(route, ROWS);
    site.until_caught_up(PATIENCE);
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
    let rows = "select tableoid::regclass::text, * from z union all select 'm', id, 0 from m order by 1";
    until_alike(route, rows);
    site.wait("a snapshot follows", PATIENCE, || {
        site.log().rsplit("has a new snapshot").next().is_some_and(|last| last.contains("rows=5"))
            && site.log().matches("has a new snapshot").count() > 1
    });
    source.run("create type mood as enum ('glad'); alter table t add m mood; update t set m = 'glad' where id = 1");
    let at = rfc3339(now_us());
    others_continue(route);
    assert!(program.stop(PATIENCE).success());
    let restored = PgDb::empty(pg::secondary(), "journal_restored_to");
    site.configure(&format!(
        "name: journal_restored\nsrc: {}\ndst: {}\n{JOURNAL}",
        side(source, ALL),
        side(&restored, "")
    ));
    site.done("restore", &["--at", &at]);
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
        ("brake_recreated", "drop table t; create table t (id int primary key, v text not null, n int)", "t"),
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
        site.until("the brake holds", PATIENCE, |status| status["state"] == "held");
        let count = format!("select count(*) from {table}");
        assert_eq!(sink.run(&count), "50");
        site.done("resume", &[]);
        until_alike(route, &count);
    }
}

#[test]
#[ignore = "make test-long"]
fn a_migration_stops_only_its_table_behind_a_topic() {
    let (source, sink) = (PgDb::empty(pg::primary(), "topic_alone"), PgDb::empty(pg::secondary(), "topic_alone"));
    source.run(&TABLES.replace(" unique", ""));
    let name = kafka::name("alone");
    let topic = kafka::shared().yaml(&name, ", partitions: 2, layout: raw");
    let capture = kafka::site(&name, &side(&source, ALL), &topic, "");
    let applier: Site = kafka::site(&kafka::name("apply"), &topic, &side(&sink, ""), "");
    [&capture, &applier].iter().for_each(|site| site.timing("tables=1s"));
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
        kafka::streams(applier).iter().any(|one| one["reason"].as_str().is_some_and(|why| why.contains(remedy)))
    });
    others_continue(route);
    sink.run(remedy);
    until_alike(route, ROWS);
    until_applied(applier);
    assert_eq!(capture.until_caught_up(PATIENCE)["gaps"], 0);
    assert_eq!(sink.run("select v from beside where id = 1"), "planted");
}
