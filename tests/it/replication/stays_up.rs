//! `run` outlives a disaster, keeps the backup going, and continues by itself when the cause is gone.

use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb, assert_same, now_us};
use driftless_testkit::until::PATIENCE;

use crate::support::backup::until_shipped;
use crate::support::cluster::{cluster_items, heartbeat, item};
use crate::support::installation::{Installation, has, put, replicates};
use crate::support::output::assert_says;
use crate::support::refusals::until_refused;

fn until_backed_up(all: &Installation, key: &str) {
    put(&all.a, key);
    all.pod.wait(key, PATIENCE, || all.backup_has(key));
}

fn until_protected(site: &TestSite) {
    site.wait("the cluster is protected", PATIENCE, || {
        site.run("status", &["--check"]).code == Some(0)
    });
}

#[test]
fn a_recreated_replica_database_is_filled_again_and_the_backup_goes_on() {
    let replica = PgDb::empty(postgres::secondary(), "recreated");
    let dst = format!("  dst: {}\n", replica.yaml_by(replica.server.port));
    let all = Installation::backup_only("recreated").with(&dst);
    let mut running = all.run();

    let name = &replica.name;
    let server = replica.server;
    server.psql(
        "postgres",
        &format!("drop database \"{name}\" with (force)"),
    );
    server.psql("postgres", &format!("create database \"{name}\""));
    let log = until_refused(&all.pod, &mut running);
    assert!(log.contains("its record is gone"), "{log}");

    until_backed_up(&all, "/locks/late");
    until_protected(&all.pod);
    all.pod.until_caught_up(PATIENCE);
    assert_same(&all.a.dump(now_us()), &replica.dump(now_us()));
}

#[test]
fn a_new_pod_backs_up_beside_a_replica_that_was_replaced_by_other_data() {
    let all = Installation::new("replaced").with_backup();
    let running = all.run();
    until_backed_up(&all, "/locks/first");
    running.kill();
    std::fs::remove_dir_all(&all.b.folder).unwrap();
    SqliteDb::create(&all.b.folder, &cluster_items());
    let foreign = all.b.dump(now_us());

    let pod = all.new_pod();
    let mut running = pod.start("run", &[]);
    until_refused(&pod, &mut running);
    until_backed_up(&all, "/locks/late");
    assert_says(&pod.run("status", &["--check"]), 1, &["Degraded."]);
    assert_says(&pod.run("forget", &["--yes"]), 2, &["stop it first"]);
    assert_same(&foreign, &all.b.dump(now_us()));

    std::fs::remove_dir_all(&all.b.folder).unwrap();
    until_protected(&pod);
    all.assert_equal();
}

#[test]
fn a_new_pod_with_only_a_backup_waits_for_its_lost_source() {
    let source = PgDb::create(postgres::primary(), "lost_source", &cluster_items());
    let first = TestSite::new("lost-source", "");
    let src = source.yaml_by(source.server.port);
    let yaml = format!("name: lost\nsrc: {src}\nbackup: {}", first.backup());
    first.configure(&yaml);
    let running = first.start("run", &[]);
    until_shipped(&first);
    assert!(running.stop(PATIENCE).success());
    let rename = |from: &str, to: &str| {
        let sql = format!("alter database \"{from}\" rename to \"{to}\"");
        source.server.psql("postgres", &sql);
    };
    rename(&source.name, "lost_source_away");

    let pod = TestSite::new("new-pod", &yaml);
    let mut running = pod.start("run", &[]);
    until_refused(&pod, &mut running);
    assert_says(&pod.run("status", &["--check"]), 1, &["Unprotected."]);

    rename("lost_source_away", &source.name);
    until_shipped(&pod);
}

#[test]
fn deleted_records_are_not_a_takeover() {
    let all = Installation::new("deleted-records");
    let mut running = all.run();

    all.b.run(
        "begin; delete from driftless_lane; delete from driftless_pipeline; delete from kv; commit",
    );
    until_refused(&all.pod, &mut running);
    replicates(&all.pod, &all.a, &all.b, "/locks/late");
    all.pod.until_caught_up(PATIENCE);
    all.assert_equal();
}

#[test]
fn a_retry_has_no_leave_to_overwrite_a_cluster_that_started_later() {
    let all = Installation::new("late-cluster");
    let mut running = all.pod.start("run", &["--overwrite-live-cluster"]);
    all.pod.until_caught_up(PATIENCE);
    std::fs::rename(
        all.pod.folder().join("state/state/journal"),
        all.pod.folder().join("removed"),
    )
    .unwrap();
    all.b.put(&heartbeat("later"));
    put(&all.a, "/locks/first");
    until_refused(&all.pod, &mut running);

    all.pod.wait("the retry is refused", PATIENCE, || {
        all.pod.log().contains("runs on it")
    });
    put(&all.a, "/locks/late");
    let refusals = || all.pod.log().matches("driftless stays up").count();
    let before = refusals();
    all.pod
        .wait("it is refused again", PATIENCE, || refusals() > before);
    assert!(!has(&all.b, "/locks/late") && has(&all.b, "/authservers/later"));
}

#[test]
fn a_standby_with_a_refused_file_leaves_the_source_to_the_owner() {
    let all = Installation::new("wrong-standby").with_backup();
    let _owner = all.run();

    let other = SqliteDb::create(all.pod.folder().join("other"), &[]);
    other.put(&item(
        "/cluster_configuration/name",
        &serde_json::json!({"spec": {"cluster_name": "other", "cluster_id": "planted-other"}}),
    ));
    let standby = TestSite::new("standby", &all.yaml.replace(&all.a.yaml(), &other.yaml()));
    let mut running = standby.start("run", &[]);
    until_refused(&standby, &mut running);
    standby.wait("it has retried twice", PATIENCE, || {
        standby.log().matches("driftless stays up").count() > 2
    });

    assert!(!standby.log().contains("capturing"), "{}", standby.log());
    replicates(&all.pod, &all.a, &all.b, "/locks/late");
}
