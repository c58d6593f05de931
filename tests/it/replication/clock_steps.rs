//! Steps of the system clock, which libfaketime shows to the program alone.

use driftless_testkit::etcd;
use driftless_testkit::etcd_backend::{EtcdDb, assert_near, lines};
use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::teleport::{SqliteDb, TeleportItem, assert_same, items, now_us, uuid};
use driftless_testkit::until::PATIENCE;

use crate::support::cluster::cluster_items;
use crate::support::destination::TestDestination;
use crate::support::finished_journal::{rfc3339, snapshots};
use crate::support::history::proven_now;
use crate::support::output::assert_says;

fn site(name: &str) -> TestSite {
    let mut site = TestSite::new(name, "");
    set_clock(&site, "+0");
    let words = "env LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1 FAKETIME_TIMESTAMP_FILE=offset \
                 FAKETIME_NO_CACHE=1 FAKETIME_DONT_FAKE_MONOTONIC=1";
    site.start_within(words.split(' ').map(str::to_owned).collect());
    site
}

fn set_clock(site: &TestSite, offset: &str) {
    std::fs::write(site.folder().join("offset.new"), offset).unwrap();
    std::fs::rename(
        site.folder().join("offset.new"),
        site.folder().join("offset"),
    )
    .unwrap();
}

/// Configures a pipeline from `src` into the SQLite backend `name`.
fn route(site: &TestSite, src: &str, name: &str) -> SqliteDb {
    let sink = SqliteDb::at(site.folder().join(name));
    site.configure(&format!("name: s\nsrc: {src}\ndst: {}\n", sink.yaml()));
    sink
}

/// Starts `run`, and waits for the replica and for the snapshot with this number.
fn start(site: &TestSite, snapshot: usize) -> RunningProgram {
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    site.wait("the snapshot is complete", PATIENCE, || {
        site.log().matches("the journal has a new snapshot").count() >= snapshot
    });
    assert!(
        !site.log().contains("LD_PRELOAD"),
        "libfaketime is missing: {}",
        site.log()
    );
    program
}

/// Returns an item that expires in an hour.
fn expiring(number: u64) -> TeleportItem {
    let expires = Some((now_us() + 3_600_000_000) * 1_000);
    TeleportItem {
        key: format!("/apps/expiring-{number}"),
        value: Some(b"{}".to_vec()),
        expires,
        revision: uuid(number),
    }
}

#[test]
#[ignore = "make test-long"]
fn a_short_step_drops_no_expiring_item() {
    let site = site("clock-expiry");
    let source = SqliteDb::create(site.folder().join("src"), &items(20));
    let replica = route(&site, &source.yaml(), "dst");
    let _program = start(&site, 1);
    for (number, offset) in (0..).zip(["+2h", "+0", "-2h", "+1y", "+0"]) {
        set_clock(&site, offset);
        source.put(&expiring(number));
        site.until_caught_up(PATIENCE);
        assert_same(&source.dump(now_us()), &replica.dump(now_us()));
    }
}

#[test]
#[ignore = "make test-long"]
fn a_clock_that_is_ahead_drops_no_item_of_a_replica_or_a_restore() {
    let site = site("clock-ahead");
    let source = SqliteDb::create(site.folder().join("src"), &items(20));
    let replica = route(&site, &source.yaml(), "dst");
    source.put(&expiring(1));
    set_clock(&site, "+2h");
    let program = start(&site, 1);
    source.put(&expiring(2));
    site.until_caught_up(PATIENCE);
    assert_same(&source.dump(now_us()), &replica.dump(now_us()));
    let end = proven_now(&site);
    assert!(program.stop(PATIENCE).success());

    replica.delete(&expiring(1).key);
    assert_says(&site.run("verify", &[]), 4, &["1 missing"]);

    let restored = route(&site, &source.yaml(), "restored");
    site.done("restore", &["--at", &end]);
    assert_same(&source.dump(now_us()), &restored.dump(now_us()));
}

#[test]
#[ignore = "make test-long"]
fn a_clock_that_is_ahead_drops_no_item_in_any_server() {
    let sinks = [
        TestDestination::postgresql("ahead"),
        TestDestination::etcd("ahead"),
        TestDestination::dynamodb("ahead"),
    ];
    for sink in sinks {
        let site = site("clock-servers");
        let expired = TeleportItem {
            expires: Some((now_us() - 60_000_000) * 1_000),
            ..expiring(2)
        };
        let source = SqliteDb::create(site.folder().join("src"), &[expiring(1), expired]);
        site.configure(&format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml()));
        set_clock(&site, "+2h");

        // The server's clock tells the two items apart.
        assert_eq!(site.done("clone", &[])["skipped_expired"], 1);
        assert!(sink.has(&expiring(1).key), "{}", sink.yaml());
        set_clock(&site, "+0");
        assert_eq!(site.done("verify", &[])["equal"], true);
    }
}

#[test]
#[ignore = "make test-long"]
fn a_clock_that_is_ahead_drops_no_later_lock_in_a_rewind() {
    let site = site("clock-rewind");
    let source = SqliteDb::create(site.folder().join("src"), &cluster_items());
    let replica = route(&site, &source.yaml(), "dst");
    let program = start(&site, 1);
    let at = proven_now(&site);
    source.put(&TeleportItem {
        key: "/locks/intruder".into(),
        value: Some(br#"{"kind":"lock"}"#.to_vec()),
        ..expiring(1)
    });
    site.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());

    set_clock(&site, "+2h");
    site.done("promote", &["--at", &at]);
    assert_same(&source.dump(now_us()), &replica.dump(now_us()));
}

#[test]
#[ignore = "make test-long"]
fn a_clock_that_is_behind_shortens_no_lease() {
    let site = site("clock-behind");
    let source = EtcdDb::create(etcd::source(), "behind", &[expiring(1)]);
    let replica = route(&site, &source.yaml(), "dst");
    set_clock(&site, "-6h");
    site.done("clone", &[]);
    assert_near(&source.dump(), &lines(&replica.dump(now_us())), true);
}

#[test]
#[ignore = "make test-long"]
fn moments_during_and_after_short_steps_are_restored_exactly() {
    let site = site("clock-moments");
    let source = EtcdDb::create(etcd::source(), "stepped", &items(20));
    route(&site, &source.yaml(), "dst");
    let program = start(&site, 1);
    let moments = ["+2h", "+0", "-2h", "+0m"].map(|offset| {
        set_clock(&site, offset);
        source.put("/apps/offset", offset.as_bytes());
        site.until_caught_up(PATIENCE);
        (offset, rfc3339(now_us()), source.dump())
    });
    proven_now(&site);
    assert!(program.stop(PATIENCE).success());
    for (name, at, expected) in moments {
        let restored = route(&site, &source.yaml(), name);
        site.done("restore", &["--at", &at]);
        assert_near(&expected, &lines(&restored.dump(now_us())), true);
    }
}

#[test]
#[ignore = "make test-long"]
fn snapshots_and_restores_go_on_after_a_start_a_year_ahead() {
    let site = site("clock-year");
    let source = EtcdDb::create(etcd::source(), "ahead", &items(20));
    route(&site, &source.yaml(), "dst");
    let [before, during, after] = [(1, "+0"), (2, "+1y"), (3, "+0m")].map(|(snapshot, offset)| {
        set_clock(&site, offset);
        let program = start(&site, snapshot);
        source.put("/apps/offset", offset.as_bytes());
        site.until_caught_up(PATIENCE);
        let at = proven_now(&site);
        assert!(program.stop(PATIENCE).success());
        (at, source.dump())
    });
    assert_eq!(snapshots(&site).len(), 3);
    assert_says(
        &site.run("promote", &["--at", &during.0]),
        2,
        &["give `restore` or `replay` the position"],
    );
    route(&site, &source.yaml(), "during");
    let refused = site.run("restore", &["--at", &during.0]);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("a clock was set back"),
        "{}",
        refused.stderr
    );
    let offered = refused
        .stderr
        .split("the position '")
        .nth(1)
        .unwrap()
        .split('\'')
        .next()
        .unwrap();
    for (name, at, expected) in [
        ("before", offered, &before.1),
        ("after", &after.0, &after.1),
    ] {
        let restored = route(&site, &source.yaml(), name);
        site.done("restore", &["--at", at]);
        assert_near(expected, &lines(&restored.dump(now_us())), true);
    }
}
