//! No session state of driftless, or of `pg_dump`, reaches another client of a connection pooler.

use driftless_testkit::etcd::FaultProxy;
use driftless_testkit::pgbouncer::PgBouncer;
use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, assert_same, items, now_us};
use driftless_testkit::until::PATIENCE;
use serde_json::json;

use crate::support::cluster::{cluster_items, item};
use crate::support::output::{assert_says, receipt};
use crate::support::postgres::{copy_of, has_key};

/// In turn, so that a client meets each server process.
const IN_TURN: &[&str] = &["pool_mode = transaction", "server_round_robin = 1"];

/// Fails if a server process of the pool has a setting, a prepared statement or a lock of an earlier client.
#[track_caller]
fn assert_untouched(pooler: &PgBouncer, db: &PgDb) {
    // PgBouncer itself sets these two for each client.
    const STATE: &str = "select name from pg_settings \
        where source = 'session' and name not in ('application_name', 'client_encoding') \
        union all select statement from pg_prepared_statements \
        union all select locktype from pg_locks where locktype = 'advisory' and pid = pg_backend_pid()";
    let processes =
        db.run("select count(*) from pg_stat_activity where datname = current_database()");
    for _ in 0..processes.parse::<u32>().unwrap() {
        assert_eq!(pooler.psql(&db.name, STATE), "");
    }
}

/// The keys of a side behind `pooler`, with the server itself for the change feed.
fn beside(pooler: &PgBouncer, db: &PgDb) -> String {
    let pooled = pooler.url(&db.name);
    format!(
        "type: postgresql, conn_string: {pooled:?}, change_feed_conn_string: {:?}",
        db.url()
    )
}

#[test]
#[ignore = "make test-long"]
fn a_cluster_behind_poolers_fails_over_and_back_and_leaves_their_sessions_alone() {
    let source = PgDb::create(postgres::primary(), "pooled", &cluster_items());
    let sink = PgDb::empty(postgres::secondary(), "pooled");
    let source_pooler = PgBouncer::start(source.server, IN_TURN);
    let sink_pooler = PgBouncer::start(sink.server, IN_TURN);
    let src = beside(&source_pooler, &source);
    let dst = beside(&sink_pooler, &sink);
    let site = TestSite::new(
        "pooled",
        &format!("name: pooled\nsrc: {{ {src} }}\ndst: {{ {dst} }}"),
    );

    let checked = site.run("check", &["-v"]);
    assert_untouched(&source_pooler, &source);
    assert_says(&checked, 0, &["uses change_feed_conn_string instead"]);

    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source_pooler.psql(&source.name, "update kv set revision = gen_random_uuid()");
    site.until_caught_up(PATIENCE);
    site.done("verify", &[]);
    assert!(running.stop(PATIENCE).success());
    site.done("promote", &[]);

    sink_pooler.psql(&sink.name, "update kv set revision = gen_random_uuid()");
    site.done("failback", &[]);
    assert_same(&sink.dump(now_us()), &source.dump(now_us()));
    assert_untouched(&source_pooler, &source);
    assert_untouched(&sink_pooler, &sink);
}

#[test]
#[ignore = "make test-long"]
fn pg_dump_and_pg_restore_go_around_a_pooler() {
    let source = PgDb::empty(postgres::primary(), "dumped");
    let sink = PgDb::empty(postgres::secondary(), "dumped");
    source.run(
        "create table t (id int primary key); insert into t values (1); create view v as table t",
    );
    let source_pooler = PgBouncer::start(source.server, IN_TURN);
    let sink_pooler = PgBouncer::start(sink.server, IN_TURN);
    let src = beside(&source_pooler, &source);
    let dst = beside(&sink_pooler, &sink);
    let yaml = format!(
        "src: {{ {src}, layout: raw, tables: ['public.*'] }}\ndst: {{ {dst}, layout: raw }}"
    );

    TestSite::new("dumped", &yaml).done("clone", &[]);
    assert_untouched(&source_pooler, &source);
    assert_untouched(&sink_pooler, &sink);
    assert_eq!(sink_pooler.psql(&sink.name, "table v"), "1");
}

#[test]
#[ignore = "make test-long"]
fn every_command_refuses_a_pooler_that_shares_sessions() {
    let source = PgDb::create(postgres::primary(), "shared", &items(5));
    let sink = PgDb::empty(postgres::primary(), "shared");
    let direct = source.server.port;
    for settings in [
        IN_TURN,
        &["pool_mode = statement", "default_pool_size = 1"],
        &[
            "pool_mode = transaction",
            "ignore_startup_parameters = replication",
        ],
    ] {
        let pooler = PgBouncer::start(source.server, settings);
        // A change feed in another database is no way around.
        let misled = beside(&pooler, &sink).replace(&sink.url(), &source.url());
        for (src, dst) in [
            (source.yaml_by(direct), sink.yaml_by(pooler.port)),
            (source.yaml_by(direct), format!("{{ {misled} }}")),
            (source.yaml_by(pooler.port), sink.yaml_by(direct)),
        ] {
            let site = TestSite::new("shared", &format!("src: {src}\ndst: {dst}"));
            for (verb, code) in [("check", 1), ("clone", 2), ("run", 2)] {
                let refused = site.run(verb, &[]);
                assert_untouched(&pooler, &source);
                assert_untouched(&pooler, &sink);
                assert_says(&refused, code, &["pooler"]);
            }
        }
    }
}

#[test]
#[ignore = "make test-long"]
fn a_pooler_in_session_mode_is_used() {
    let source = PgDb::create(postgres::primary(), "session", &items(5));
    let sink = PgDb::empty(postgres::primary(), "session");
    let pooler = PgBouncer::start(
        source.server,
        &["pool_mode = session", "server_round_robin = 1"],
    );
    let yaml = format!(
        "src: {}\ndst: {}",
        source.yaml_by(pooler.port),
        sink.yaml_by(pooler.port)
    );

    TestSite::new("session", &yaml).done("clone", &[]);
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    assert_untouched(&pooler, &source);
}

#[test]
#[ignore = "make test-long"]
fn a_pooler_that_moves_without_the_change_feed_ends_every_claim() {
    for is_noticed in [true, false] {
        let blue = PgDb::create(postgres::primary(), "apart", &cluster_items());
        let sink = PgDb::empty(postgres::secondary(), "apart");
        let green = copy_of(&blue);
        let [old, new] = [&blue, &green].map(|db| PgBouncer::start(db.server, IN_TURN));
        let name = FaultProxy::to(old.port);
        let src = by_name(&beside(&old, &blue), old.port, &name);
        let dst = sink.yaml_by(sink.server.port);
        let site = TestSite::new(
            "apart",
            &format!("name: apart_{is_noticed}\nsrc: {{ {src} }}\ndst: {dst}"),
        );
        site.timing(if is_noticed {
            "fresh_login=1s"
        } else {
            "fresh_login=1h"
        });
        let running = site.start("run", &[]);
        site.until_caught_up(PATIENCE);

        name.redirect(new.port);
        let moved = jiff::Timestamp::now();
        if is_noticed {
            site.until("the status says why", PATIENCE, |status| {
                status.to_string().contains("another server or database")
            });
        } else {
            site.until_caught_up(PATIENCE);
        }
        running.stop(PATIENCE);

        let promoted = receipt(&site.run("promote", &["--source-lost", "--json"]));
        let complete: jiff::Timestamp = promoted["last_change"].as_str().unwrap().parse().unwrap();
        assert!(complete < moved, "{promoted}");
    }
}

/// The stream is opened anew between the two moves, when no fresh login succeeds.
#[test]
#[ignore = "make test-long"]
fn a_change_feed_that_moves_after_its_pooler_is_followed() {
    let blue = PgDb::create(postgres::own("blue", &[]), "late_feed", &cluster_items());
    let sink = PgDb::empty(postgres::secondary(), "late_feed");
    let old = PgBouncer::start(blue.server, IN_TURN);
    let pooler_name = FaultProxy::to(old.port);
    let feed_name = FaultProxy::to(blue.server.port);
    let src = by_name(&beside(&old, &blue), old.port, &pooler_name);
    let src = by_name(&src, blue.server.port, &feed_name);
    let dst = sink.yaml_by(sink.server.port);
    let site = TestSite::new("late-feed", &format!("src: {{ {src} }}\ndst: {dst}"));
    site.timing("fresh_login=1s");
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    let green = PgDb {
        server: blue.server.base_backup("green"),
        name: blue.name.clone(),
    };
    let new = PgBouncer::start(green.server, IN_TURN);
    let new_senders = format!(
        "select count(*) from pg_stat_replication where backend_start > '{}'",
        blue.run("select now()")
    );
    pooler_name.redirect(new.port);
    site.wait(
        "the stream has logged in at the old server",
        PATIENCE,
        || blue.run(&new_senders) != "0",
    );

    feed_name.redirect(green.server.port);
    green.put(&item("/locks/mallory", &json!({"kind": "lock"})));
    site.wait("the lock arrives", PATIENCE, || {
        has_key(&sink, "/locks/mallory")
    });
}

#[test]
#[ignore = "make test-long"]
fn a_pooler_that_waits_for_its_server_does_not_keep_driftless_from_the_next_one() {
    let source = PgDb::create(postgres::primary(), "queued", &cluster_items());
    let sink = PgDb::empty(postgres::secondary(), "queued");
    let old_server = postgres::own("old", &[]);
    old_server.psql("postgres", &format!("create database {}", sink.name));
    let old = PgBouncer::start(
        old_server,
        &["pool_mode = transaction", "query_wait_timeout = 0"],
    );
    // After its first client, the pooler answers a login by itself.
    old.psql(&sink.name, "select 1");
    old_server.freeze();

    let name = FaultProxy::to(old.port);
    let src = source.yaml_by(source.server.port);
    let dst = by_name(&beside(&old, &sink), old.port, &name);
    let site = TestSite::new(
        "queued",
        &format!("name: queued\nsrc: {src}\ndst: {{ {dst} }}"),
    );
    site.timing("login=3s,answer=3s");
    let _running = site.start("run", &[]);
    site.wait("it gives up a login", PATIENCE, || {
        site.log().contains("cannot prepare a session")
    });

    let new = PgBouncer::start(sink.server, IN_TURN);
    name.redirect(new.port);
    site.timing("login=60s,answer=60s");
    site.until_caught_up(PATIENCE);
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    old_server.thaw();
}

/// Lets the settings of a side reach `port` through `name`.
fn by_name(side: &str, port: u16, name: &FaultProxy) -> String {
    side.replace(&format!(":{port}/"), &format!(":{}/", name.port))
}
