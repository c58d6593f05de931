//! Goes on with what commits before the first release have stored, in each kind of destination.
//!
//! Each fixture has scripts for the servers' own clients: `load.sh` fills the servers, `items.sh` prints the keys and
//! values of `dst`, and `records.sh` prints driftless' records there.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use driftless_testkit::dynamodb::{self, DynamoService};
use driftless_testkit::etcd::{self, EtcdRelease};
use driftless_testkit::postgres;
use driftless_testkit::until::PATIENCE;
use serde_json::json;

use super::fixture::{FixtureSite, fixtures, items_of, reproducible_etcd};

/// The first commit with records of format 1 in four backends.
const FIRST: &str = "8820d203";
/// Has the promotion mark of format 1.
const MARKS: &str = "a6b13a37";
/// Has format 2, holds and backups, but no timelines.
const BEFORE_TIMELINES: &str = "81205ec8";
const TIMELINES: &str = "527570ac";

fn folder_of(commit: &str) -> PathBuf {
    fixtures().join("unreleased").join(commit)
}

/// A fixture, and the servers that its file names.
struct LoadedFixture {
    fixture: FixtureSite,
    _dynamodb: Option<DynamoService>,
}

fn load(commit: &str, name: &str) -> LoadedFixture {
    let mut fixture = FixtureSite::unpack(&folder_of(commit), name);
    let file = std::fs::read_to_string(fixture.site.config()).unwrap();

    if file.contains("${ETCDCTL_ENDPOINTS}") {
        fixture.use_etcd(reproducible_etcd());
    }
    if file.contains("${ETCD}") {
        let server = etcd::own("replica", EtcdRelease::usual(), &[]);
        fixture.set_variable("ETCD", server.url());
    }
    if file.contains("${POSTGRES}") {
        let server = postgres::secondary();
        // All fixtures name their pipeline alike, and a failback has left its slot.
        server.psql(
            "postgres",
            "select pg_drop_replication_slot(slot_name) from pg_replication_slots",
        );
        fixture.set_variable("POSTGRES", server.url(&server.database("fixture")));
    }
    let mut dynamodb = None;
    if file.contains("${DYNAMODB}") {
        let service = dynamodb::simulator_at(1, &json!({}));
        fixture.set_variable("DYNAMODB", service.url());
        dynamodb = Some(service);
    }

    fixture.sh("bash -e load.sh");
    LoadedFixture {
        fixture,
        _dynamodb: dynamodb,
    }
}

fn assert_transcript(commit: &str, name: &str) {
    load(commit, name).fixture.assert_transcript();
}

/// Returns the generations in the destination's checkpoint. A resync would begin another one.
fn generations(fixture: &FixtureSite) -> BTreeSet<String> {
    let found = fixture.sh("bash -e records.sh | grep -o '!snapshot/[0-9]*'");
    found.lines().map(str::to_owned).collect()
}

fn assert_run_continues(commit: &str, backend: &str) {
    let loaded = load(commit, &format!("following-{backend}"));
    let fixture = &loaded.fixture;
    let site = &fixture.site;
    let records = fixture.sh("bash -e records.sh");
    let before = generations(fixture);

    fixture.assert_transcript();
    assert_eq!(fixture.sh("bash -e records.sh"), records, "a read writes");

    // These come while no process runs, so only the old positions lead to them.
    fixture
        .sh("etcdctl del /teleport//roles/dev/params; etcdctl put /teleport//apps/upgraded e30=");
    let running = site.start("run", &[]);
    site.wait("the replica has the changes", PATIENCE, || {
        let items = fixture.sh("bash -e items.sh");
        items.contains("/apps/upgraded") && !items.contains("/roles/dev/")
    });
    if site.folder().join("bucket").exists() {
        let restore = "rm -rf new; driftless restore --from file://$FOLDER/bucket --identity identity --to sqlite://$FOLDER/new/backend";
        site.wait("the backup has the changes", PATIENCE, || {
            fixture.sh(restore);
            fixture.sh(&items_of("new/backend")) == fixture.sh(&items_of("b"))
        });
        fixture.sh("test ! -e bucket/branches; driftless backup verify");
    }
    assert!(running.stop(PATIENCE).success(), "{}", site.log());

    assert_eq!(generations(fixture), before, "{}", site.log());
    let records = fixture.sh("bash -e records.sh").replace('\\', "");
    assert!(records.contains(r#""format":2"#), "{records}");
    fixture.sh("driftless verify; driftless journal verify");
}

#[test]
fn run_continues_into_sqlite() {
    for commit in [FIRST, MARKS, BEFORE_TIMELINES] {
        assert_run_continues(commit, "sqlite");
    }
}

#[test]
fn run_continues_into_postgresql() {
    for commit in [FIRST, MARKS, TIMELINES] {
        assert_run_continues(commit, "postgresql");
    }
}

#[test]
fn run_continues_into_etcd() {
    for commit in [FIRST, MARKS] {
        assert_run_continues(commit, "etcd");
    }
}

#[test]
fn run_continues_into_dynamodb() {
    for commit in [FIRST, MARKS, TIMELINES] {
        assert_run_continues(commit, "dynamodb");
    }
}

#[test]
fn a_promoted_sqlite_file_fails_back() {
    for commit in [MARKS, BEFORE_TIMELINES] {
        assert_transcript(commit, "promoted-sqlite");
    }
}

#[test]
fn a_promoted_postgresql_database_fails_back() {
    for commit in [MARKS, TIMELINES] {
        assert_transcript(commit, "promoted-postgresql");
    }
}

#[test]
fn a_promoted_etcd_prefix_fails_back() {
    assert_transcript(MARKS, "promoted-etcd");
}

#[test]
fn a_promoted_dynamodb_table_fails_back() {
    for commit in [MARKS, TIMELINES] {
        assert_transcript(commit, "promoted-dynamodb");
    }
}

#[test]
fn a_replica_of_format_1_is_promoted_without_a_run() {
    assert_transcript(FIRST, "stopped");
}

#[test]
fn a_hold_from_before_timelines_is_promoted_and_its_backup_restores() {
    assert_transcript(BEFORE_TIMELINES, "held");
}

#[test]
fn a_backup_from_before_timelines_restores_each_state() {
    assert_transcript(BEFORE_TIMELINES, "backup");
}

#[test]
fn a_failback_from_before_timelines_keeps_its_direction() {
    assert_transcript(BEFORE_TIMELINES, "failed-back");
}

#[test]
fn the_later_of_two_promotions_from_before_timelines_counts() {
    assert_transcript(BEFORE_TIMELINES, "promoted-twice");
}

#[test]
fn no_fixture_was_changed_or_lost() {
    for commit in [FIRST, MARKS, BEFORE_TIMELINES, TIMELINES] {
        let checked = Command::new("sha256sum")
            .args(["--check", "--quiet", "SHA256SUMS"])
            .current_dir(folder_of(commit))
            .output()
            .unwrap();
        assert!(checked.status.success(), "{commit}: {checked:?}");
    }
}
