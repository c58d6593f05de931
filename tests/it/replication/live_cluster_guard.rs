//! P11: driftless never writes to a destination on which an auth server runs.

use driftless_testkit::boto::{DynamoDb, simulated};
use driftless_testkit::etcd::{FaultProxy, NetworkFault};
use driftless_testkit::postgres;
use driftless_testkit::program::{CommandOutput, TestSite};
use driftless_testkit::teleport::{
    PgDb, REVISION, SqliteDb, TeleportItem, items, now_us, sqlite_time,
};
use driftless_testkit::until::PATIENCE;
use serde_json::json;

use crate::support::destination::TestDestination;
use crate::support::output::assert_says;
use crate::support::refusals::{assert_outlives, assert_refuses};

fn item(key: &str, value: &[u8], expires: Option<i128>) -> TeleportItem {
    TeleportItem {
        key: key.into(),
        value: Some(value.to_vec()),
        expires,
        revision: REVISION.into(),
    }
}

/// The heartbeat that this auth server wrote `age` seconds ago. Auth servers write one every five minutes.
fn heartbeat(server: &str, age: i128) -> TeleportItem {
    let expires = (now_us() + (600 - age) * 1_000_000) * 1_000;
    let time = sqlite_time(expires)
        .replace(' ', "T")
        .replace("+00:00", "Z");
    let value = json!({"kind": "auth_server", "version": "v2", "metadata": {"name": server, "expires": time},
        "spec": {"addr": "127.0.0.1:3025", "hostname": format!("{server}.example.com"), "version": "14.0.0"}});
    item(
        &format!("/authservers/{server}"),
        value.to_string().as_bytes(),
        Some(expires),
    )
}

fn user() -> TeleportItem {
    item("/web/users/new/params", b"planted-user", None)
}

/// Fails unless the command was refused because this auth server runs.
fn assert_refused(refused: &CommandOutput, server: &str) {
    assert_says(refused, 2, &[]);
    assert_names(&refused.stderr, server);
}

#[track_caller]
fn assert_names(said: &str, server: &str) {
    let names = format!("auth server {server}.example.com ({server}) runs on it");
    assert!(
        said.contains(&names) && said.contains("start again after"),
        "{said}"
    );
}

/// Copies a cluster, starts another auth server on the copy while the stream runs, and then restarts the stream.
fn a_cluster_on_the_copy_survives(name: &str, sink: &TestDestination) {
    let folder = tempfile::tempdir().unwrap();
    let all: Vec<TeleportItem> = items(30).into_iter().chain([heartbeat("old", 5)]).collect();
    let source = SqliteDb::create(folder.path().join("src"), &all);
    let site = TestSite::new(
        &format!("live-{name}"),
        &format!(
            "name: live-{name}\nsrc: {}\ndst: {}\n",
            source.yaml(),
            sink.yaml()
        ),
    );
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success(), "{}", site.log());
    assert!(sink.has("/authservers/old"), "heartbeats are copied");

    // A copied heartbeat does not count as a running server, even after the source has deleted its own.
    source.delete("/authservers/old");
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    sink.put(&heartbeat("new", 0));
    assert_names(&assert_outlives(&site, running, &[]), "new");
    sink.put(&user());
    source.put(&item("/late", b"planted-late", None));
    assert_names(&assert_refuses(&site, "run", &[], &[]), "new");
    assert!(sink.has(&user().key) && !sink.has("/late"));
}

#[test]
fn a_live_cluster_in_sqlite_is_not_overwritten() {
    a_cluster_on_the_copy_survives("sqlite", &TestDestination::sqlite());
}

#[test]
fn a_live_cluster_in_postgresql_is_not_overwritten() {
    a_cluster_on_the_copy_survives("postgresql", &TestDestination::postgresql("live"));
}

#[test]
fn a_live_cluster_in_etcd_is_not_overwritten() {
    a_cluster_on_the_copy_survives("etcd", &TestDestination::etcd("live"));
}

#[test]
fn a_live_cluster_in_dynamodb_is_not_overwritten() {
    a_cluster_on_the_copy_survives("dynamodb", &TestDestination::dynamodb("live"));
}

#[test]
fn no_command_or_setting_overwrites_a_promoted_copy() {
    let folder = tempfile::tempdir().unwrap();
    let stale = SqliteDb::create(folder.path().join("stale"), &items(30));
    let all: Vec<TeleportItem> = items(30)
        .into_iter()
        .chain([user(), heartbeat("promoted", 200)])
        .collect();
    let live = SqliteDb::create(folder.path().join("live"), &all);
    let before = live.dump(now_us());
    let yaml = format!("src: {}\ndst: {}\n", stale.yaml(), live.yaml());
    let site = TestSite::new("live-promoted", &yaml);
    for setting in ["snapshot: diff\n", "force: true\nprune: true\n"] {
        site.configure(&format!("{yaml}{setting}"));
        let checked = site.run("check", &["-v"]);
        assert!(
            checked.code == Some(1) && checked.stdout.contains("auth server promoted"),
            "{}",
            checked.stdout
        );
        for (verb, options) in [
            ("run", &[][..]),
            ("clone", &[]),
            ("clone", &["--takeover"]),
            ("verify", &["--repair"]),
        ] {
            assert_refused(&site.run(verb, options), "promoted");
        }
    }
    assert_eq!(live.dump(now_us()), before);
    assert_eq!(
        live.query("select name from sqlite_schema where name like 'driftless%'"),
        "",
        "driftless must not even write a record"
    );
    site.done("clone", &["--overwrite-live-cluster"]);
    assert!(live.dump(now_us()) == stale.dump(now_us()));
}

#[test]
#[ignore = "make test-long"]
fn a_cluster_started_on_a_partial_copy_keeps_its_authorities() {
    let folder = tempfile::tempdir().unwrap();
    let table = DynamoDb::create_at(simulated(&json!({})), "live_half", &[]);
    table.stream(true);
    // At ten read units a second, the copy takes a minute.
    let large = |n: usize| item(&format!("/nodes/{n:03}"), &[b'x'; 8_000], None);
    table.fill(&(0..300).map(large).collect::<Vec<_>>());
    table.fill(&[item("/authorities/host/example.com", b"planted-old", None)]);
    let sink = SqliteDb::at(folder.path());
    let src = table.yaml().replace(" }", ", read_limit: 10 }");
    let site = TestSite::new(
        "live-half",
        &format!("src: {src}\ndst: {}\nparallel: 1\n", sink.yaml()),
    );
    let copying = site.start("clone", &[]);
    let has_table = || {
        sink.file().is_file()
            && sink.query("select name from sqlite_schema where name = 'kv'") == "kv"
    };
    let copied = || {
        if has_table() {
            sink.dump(now_us()).len()
        } else {
            0
        }
    };
    let authorities = || sink.query("select value from kv where key like '/authorities/%'");
    site.wait("a part of the items is copied", PATIENCE, || {
        copied() > 0 && authorities() == "planted-old"
    });
    let authority = item("/authorities/host/example.com", b"planted-new", None);
    sink.put(&authority);
    sink.put(&heartbeat("early", 0));
    assert_eq!(copying.ended(PATIENCE).code(), Some(2), "{}", site.log());
    assert!(copied() < 300, "the replica must end before it is complete");
    assert_refused(&site.run("clone", &[]), "early");
    assert_names(&assert_refuses(&site, "run", &[], &[]), "early");
    assert_eq!(authorities(), "planted-new");
}

#[test]
fn a_copied_heartbeat_does_not_block_a_restart_without_the_source() {
    let folder = tempfile::tempdir().unwrap();
    let all: Vec<TeleportItem> = items(20)
        .into_iter()
        .chain([heartbeat("lost", 5)])
        .collect();
    let source = PgDb::create(postgres::primary(), "live_gone", &all);
    let way = FaultProxy::to(postgres::primary().port);
    let sink = SqliteDb::at(folder.path());
    let src = source.yaml_by(way.port);
    let dst = sink.yaml();
    let yaml = format!("name: live-gone\nsrc: {src}\ndst: {dst}\njournal: {{ enabled: true }}\n");
    let site = TestSite::new("live-gone", &yaml);
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    // The heartbeat is renewed while the stream runs, as a real server does it.
    source.put(&heartbeat("lost", 0));
    site.until_caught_up(PATIENCE);
    way.set(NetworkFault::Cut);
    running.kill();
    let running = site.start("run", &[]);
    let epoch = || {
        sink.query("select max(epoch) from driftless_lane")
            .parse::<u64>()
            .unwrap()
    };
    site.wait("the next process has claimed the stream", PATIENCE, || {
        epoch() > 1
    });
    assert!(!site.log().contains("auth server lost"), "{}", site.log());
    // The operator starts the cluster on the copy, but forgets to release it from the stream.
    sink.put(&heartbeat("standby", 0));
    assert_names(&assert_outlives(&site, running, &[]), "standby");
    assert_names(&assert_refuses(&site, "run", &[], &[]), "standby");
}
