//! Changes that neither the stream nor a simple comparison of definitions or keys would bring to the replica.

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::PgDb;
use driftless_testkit::until::PATIENCE;

use crate::support::postgres::{
    JOURNAL, TABLES, others_continue, raw_sides, route, route_with, until_alike, until_stopped,
};

type Route = (PgDb, PgDb, TestSite);

/// Runs the program until it has caught up, and fails unless `tables` are then equal.
fn assert_run_makes_equal(route: &Route, tables: &[&str]) {
    let program = route.2.start("run", &[]);
    route.2.until_caught_up(PATIENCE);
    assert_equal(route, tables);
    assert!(program.stop(PATIENCE).success());
}

fn assert_equal((source, sink, site): &Route, tables: &[&str]) {
    for table in tables {
        let rows = format!("select t::text from {table} t order by 1");
        assert_eq!(
            sink.run(&rows),
            source.run(&rows),
            "{table}\n{}",
            site.log()
        );
    }
}

/// Makes the server of `database` continue with the transaction number `next`.
fn skip_to_transaction(database: &PgDb, next: u32) {
    let server = database.server;
    for name in ["postgres", &database.name] {
        server.psql(name, "vacuum freeze");
    }
    server.stop();
    let owner = server.data.metadata().unwrap();
    let next = next.to_string();
    let reset = Command::new(server.bin.join("pg_resetwal"))
        .args(["-x", &next, "-u", &next])
        .arg(&server.data)
        .uid(owner.uid())
        .gid(owner.gid())
        .current_dir("/")
        .output()
        .unwrap();
    assert!(reset.status.success(), "{reset:?}");
    server.spawn(&["autovacuum=off"]);
    server.wait_ready();
}

#[test]
#[ignore = "make test-long"]
fn a_rewrite_of_a_table_older_than_two_billion_transactions_is_resynced() {
    let source = PgDb::empty(postgres::own("aged", &[]), "aged");
    let sink = PgDb::empty(postgres::secondary(), "aged");
    source.run(
        "create table flat (id int primary key, n int); insert into flat values (1, 1);
         create table toasted (id int primary key, v text); insert into toasted values (1, 'a')",
    );
    skip_to_transaction(&source, 0x9000_0000);
    let site = TestSite::new(
        "aged",
        &format!("name: aged\n{}", raw_sides(&source, &sink)),
    );
    let route = (source, sink, site);
    assert_run_makes_equal(&route, &["flat", "toasted"]);

    route.0.run(
        "alter table flat alter n type int using n + 1; alter table toasted alter v type text using v || v",
    );
    assert_run_makes_equal(&route, &["flat", "toasted"]);
}

const SPELLED_TABLES: [&str; 4] = ["mails", "prices", "names", "spans"];
const SPELLED: &str = "
    create extension citext;
    create collation folded (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
    create table mails (k citext primary key, v int); insert into mails values ('a', 1), ('b', 2), ('c', 3);
    create table prices (k numeric primary key); insert into prices values (1.0), (2.0), (3.0);
    create table names (n int, k text collate folded, v int, primary key (n, k));
    insert into names values (1, 'a', 1), (1, 'b', 2), (1, 'c', 3);
    create table spans (k interval primary key, v int); insert into spans values ('1 day', 1), ('3 days', 3)";
const RESPELL: &str = "
    update mails set k = 'A' where k = 'a'; delete from mails where v = 3;
    update prices set k = 1.00 where k = 1; delete from prices where k = 3;
    update names set k = 'A', v = 0 where v = 1; delete from names where v = 3;
    update spans set k = '24 hours' where v = 1; delete from spans where v = 3";

#[test]
fn a_resync_keeps_rows_whose_key_has_another_spelling() {
    let route = route("respelled");
    route.0.run(SPELLED);
    assert_run_makes_equal(&route, &[]);

    let drop_slot = "select pg_drop_replication_slot(slot_name) from pg_replication_slots";
    route.2.wait("the slot is dropped", PATIENCE, || {
        route.0.server.try_psql(&route.0.name, drop_slot).is_ok()
    });
    route.0.run(RESPELL);
    assert_run_makes_equal(&route, &SPELLED_TABLES);
}

#[test]
#[ignore = "make test-long"]
fn a_second_clone_and_the_stream_keep_rows_whose_key_has_another_spelling() {
    let cloned = route("respelled_clone");
    cloned.0.run(SPELLED);
    cloned.2.done("clone", &[]);
    cloned.0.run(RESPELL);
    cloned.2.done("clone", &[]);
    assert_equal(&cloned, &SPELLED_TABLES);

    let followed = route("respelled_stream");
    followed.0.run(SPELLED);
    assert_run_makes_equal(&followed, &[]);
    followed.0.run(RESPELL);
    assert_run_makes_equal(&followed, &SPELLED_TABLES);
}

/// The default partition takes any row at the replica, even if that lacks the row's partition.
const PARTITIONED: &str = "
    create schema archive;
    create table events (id int primary key) partition by range (id);
    create table events_rest partition of events default; insert into events values (-1)";

fn fill_new_partition(name: &str) -> String {
    format!(
        "create table {name} partition of events for values from (0) to (10); insert into events values (1), (2)"
    )
}

#[test]
fn rows_of_a_partition_that_came_and_left_during_a_stop_are_removed() {
    let route = route("brief_partition");
    route.0.run(PARTITIONED);
    assert_run_makes_equal(&route, &[]);

    route.0.run(&fill_new_partition("events_1"));
    route.0.run("alter table events detach partition events_1");
    assert_run_makes_equal(&route, &["events", "events_1"]);
}

#[test]
#[ignore = "make test-long"]
fn rows_of_a_partition_that_came_and_left_between_two_checks_are_removed() {
    for (name, more) in [("brief_direct", ""), ("brief_journal", JOURNAL)] {
        let route = route_with(name, more);
        let (source, _, site) = &route;
        source.run(PARTITIONED);
        let program = site.start("run", &[]);
        site.until_caught_up(PATIENCE);

        let fill = fill_new_partition("archive.events_1");
        source.run(&format!("{fill}; drop table archive.events_1"));
        site.until_caught_up(PATIENCE);
        until_alike(&route, "table events order by 1");
        assert!(program.stop(PATIENCE).success());
    }
}

#[test]
#[ignore = "make test-long"]
fn rows_of_a_partition_that_came_just_before_a_crash_and_left_after_it_are_removed() {
    let route = route("crashed_partition");
    let (source, _, site) = &route;
    site.timing("tables=1h");
    source.run(PARTITIONED);
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    source.run(&fill_new_partition("archive.events_1"));
    until_alike(&route, "table events order by 1");
    program.kill();
    source.run("alter table events detach partition archive.events_1");
    assert_run_makes_equal(&route, &["events"]);
}

#[test]
#[ignore = "make test-long"]
fn a_partition_that_cannot_be_attached_stops_only_its_table() {
    let route = route("unattached");
    let (source, sink, site) = &route;
    source.run(&format!(
        "{PARTITIONED}; {TABLES}; alter table events add unused int"
    ));
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    // The replica keeps the column, and the new partition lacks it.
    let fill = fill_new_partition("events_1");
    source.run(&format!("alter table events drop unused; {fill}"));
    let remedy = r#"drop table "public"."events", "public"."events_1" cascade"#;
    until_stopped(site, remedy);
    others_continue(&route);

    sink.run(remedy);
    until_alike(&route, "table events order by 1");
    assert!(program.stop(PATIENCE).success());
}
