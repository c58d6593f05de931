//! Without its change feed, Teleport starts and ignores locks. No such replica is called ready, or confirmed.

use driftless_testkit::postgres::{self, PostgresServer};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb};

use crate::support::cluster::{cluster_items, heartbeat};
use crate::support::output::assert_says;
use crate::support::postgres::OpenSession;

/// A cluster in SQLite with the destination `url`.
fn site_for(url: &str, more: &str) -> TestSite {
    let site = TestSite::new("feed", "");
    let src = SqliteDb::create(site.folder().join("src"), &cluster_items()).yaml();
    site.configure(&format!(
        "src: {src}\ndst: {{ type: postgresql, conn_string: {url:?} }}\n{more}"
    ));
    site
}

/// Fails unless `check` and the dry run refuse for this `reason`. Returns the remedy that `check` prints.
#[track_caller]
fn remedy_for(site: &TestSite, reason: &str) -> String {
    let checked = site.run("check", &[]);
    assert_says(&checked, 1, &[reason]);
    assert_says(
        &site.run("promote", &["--dry-run"]),
        2,
        &[reason, "--accept-risk"],
    );
    let mut lines = checked
        .stdout
        .lines()
        .skip_while(|line| !line.contains(reason));
    lines.nth(1).unwrap().to_owned()
}

fn restart_after(server: &PostgresServer, statement: &str) {
    server.psql("postgres", statement);
    server.stop();
    server.spawn(&[]);
    server.wait_ready();
}

/// Holds a slot as an auth server does.
fn hold_slot(db: &PgDb, name: &str) -> OpenSession {
    let create = format!("select pg_create_logical_replication_slot('{name}', 'wal2json', true)");
    OpenSession::after(db, &create)
}

#[test]
fn a_replica_without_logical_decoding_is_promoted_only_by_force_and_confirmed_after_the_remedy() {
    let server = postgres::own("feed", &[]);
    restart_after(server, "alter system set wal_level = replica");
    let sink = PgDb {
        server,
        name: "not_yet_created".into(),
    };
    let site = site_for(&sink.url(), "");
    assert_says(&site.run("check", &[]), 1, &["wal_level is replica"]);

    site.done("clone", &[]);
    let remedy = remedy_for(&site, "wal_level is replica");
    assert_says(
        &site.run("promote", &["--source-lost"]),
        2,
        &["ignore locks", "--accept-risk"],
    );
    site.done("promote", &["--source-lost", "--accept-risk"]);
    assert_says(&site.run("gate", &[]), 0, &[]);

    sink.put(&heartbeat("auth-b"));
    restart_after(server, &remedy);
    let _feed = hold_slot(&sink, "teleport_0a");
    assert_says(&site.run("promote", &["--wait"]), 0, &["CONFIRMED"]);
}

#[test]
#[ignore = "make test-long"]
fn only_teleports_slot_in_the_promoted_database_confirms_a_cluster() {
    let sink = PgDb::empty(postgres::secondary(), "feed");
    let site = site_for(&sink.url(), "");
    site.done("clone", &[]);
    site.done("promote", &[]);
    sink.put(&heartbeat("auth-b"));

    let _other_program = hold_slot(&sink, "debezium");
    let _other_cluster = hold_slot(&PgDb::empty(sink.server, "other"), "teleport_0b");
    assert_says(
        &site.run("promote", &["--wait=10s"]),
        1,
        &["ignores new locks", "the promotion stands"],
    );

    let _feed = hold_slot(&sink, "teleport_0a");
    assert_says(&site.run("promote", &["--wait"]), 0, &["CONFIRMED"]);
}

#[test]
#[ignore = "make test-long"]
fn an_ordinary_role_finds_missing_rights_and_slots() {
    let server = postgres::own("feed", &[]);
    server.psql(
        "postgres",
        &format!(
            "create role plain login createdb password '{}'; create role feed login",
            postgres::PASSWORD
        ),
    );
    let sink = PgDb {
        server,
        name: "teleport".into(),
    };
    let url = sink.url().replace("postgres:", "plain:");
    let site = site_for(&url, "standby: { config: standby.yaml }");
    site.done("clone", &[]);
    sink.run(&remedy_for(&site, "may not create a replication slot"));

    restart_after(server, "alter system set max_replication_slots = 1");
    sink.run("select pg_create_physical_replication_slot('last')");
    restart_after(server, &remedy_for(&site, "no free replication slot"));

    let feed = url.replace("plain:", "feed:");
    let storage =
        format!("type: postgresql, conn_string: {url:?}, change_feed_conn_string: {feed:?}");
    std::fs::write(
        site.folder().join("standby.yaml"),
        format!("teleport: {{ storage: {{ {storage} }} }}"),
    )
    .unwrap();
    sink.run(&remedy_for(&site, "may not follow changes"));
    site.done("check", &[]);

    let _hanging = OpenSession::after(&sink, "begin; select pg_current_xact_id()");
    site.done("promote", &["--source-lost"]);
    assert_eq!(
        sink.run("select slot_name from pg_replication_slots"),
        "last"
    );
}

#[test]
#[ignore = "make test-long"]
fn a_forbidden_or_missing_wal2json_is_found_even_beside_an_open_transaction() {
    let sink = PgDb::empty(postgres::recent("feed"), "feed");
    restart_after(
        sink.server,
        "alter system set output_plugin_libraries = pgoutput",
    );
    let site = site_for(&sink.url(), "");
    site.done("clone", &[]);

    restart_after(
        sink.server,
        &remedy_for(&site, "does not allow the plugin wal2json"),
    );
    assert_eq!(
        sink.run("show output_plugin_libraries"),
        "pgoutput, wal2json"
    );

    let _hanging = OpenSession::after(&sink, "begin; select pg_current_xact_id()");
    assert!(remedy_for(&site, "lacks the plugin wal2json").contains("install"));
}
