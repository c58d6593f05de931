//! A replica that three appliers feed is promoted, and the cluster comes back.

use std::path::Path;

use driftless_testkit::kafka::{KafkaServer, name, shared, streams};
use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::teleport::{SqliteDb, assert_same, now_us};
use driftless_testkit::until::PATIENCE;

use crate::support::cluster::cluster_items;
use crate::support::installation::outlives_promotion;
use crate::support::output::assert_says;

/// Captures a cluster into a topic of `broker`. Returns both backends, the capture, and three appliers with one file.
fn chain(
    broker: &KafkaServer,
    folder: &Path,
) -> (SqliteDb, SqliteDb, Vec<TestSite>, Vec<RunningProgram>) {
    let old = SqliteDb::create(folder.join("old"), &cluster_items());
    let new = SqliteDb::at(folder.join("new"));
    let topic = broker.yaml(&name("failover"), ", partitions: 3");
    let yaml = format!(
        "pipelines:\n- {{name: apply, src: {topic}, dst: {}}}\n- {{name: capture, src: {}, dst: {topic}}}",
        new.yaml(),
        old.yaml()
    );
    let sites: Vec<_> = (0..4)
        .map(|n| TestSite::new(&format!("failover-{n}"), &yaml))
        .collect();
    let start = |site: &TestSite, name| site.start("run", &["-p", name]);
    let is_consistent = |site: &TestSite, name| {
        site.run("status", &["--json", "-p", name]).json()["pipelines"][0]["consistent"] == true
    };
    let capture = start(&sites[3], "capture");
    sites[3].wait("the topic is complete", PATIENCE, || {
        is_consistent(&sites[3], "capture")
    });
    let running = sites[..3]
        .iter()
        .map(|site| start(site, "apply"))
        .chain([capture])
        .collect();
    let applies_one = |site: &TestSite| {
        streams(site)
            .iter()
            .filter(|one| one["heads"].as_u64() > Some(2))
            .count()
            == 1
    };
    sites[0].wait("each applier has a partition", PATIENCE, || {
        sites[..3].iter().all(applies_one) && is_consistent(&sites[0], "apply")
    });
    (old, new, sites, running)
}

fn add(db: &SqliteDb, prefix: &str) {
    (0..9).for_each(|n| {
        db.put(&crate::support::kafka::item(
            &format!("/{prefix}/{n}"),
            b"planted",
        ))
    });
}

#[test]
#[ignore = "make test-long"]
fn a_cluster_fails_over_and_back_without_its_broker() {
    let broker = KafkaServer::start();
    let folder = tempfile::tempdir().unwrap();
    let (old, new, sites, mut running) = chain(&broker, folder.path());
    let site = &sites[0];
    assert_eq!(
        site.run("status", &["-p", "apply"])
            .stdout
            .lines()
            .filter(|line| line.starts_with("apply ") || line.contains('@'))
            .count(),
        1
    );
    assert_eq!(site.run("gate", &[]).code, Some(1));
    running.pop().unwrap().kill();
    broker.kill();
    site.timing("answer=3s,broker=2s");
    let total = site.done("status", &["-p", "apply"])["pipelines"][0].take();
    assert!(
        total["state"] == "source_silent" && total["lag_seconds"].is_number(),
        "{total}"
    );
    let receipt = site.done("promote", &["--source-lost"]);
    assert!(
        receipt["pipeline"] == "apply" && receipt["data_at_risk_seconds"].is_number(),
        "{receipt}"
    );
    assert_eq!(sites[1].run("gate", &[]).code, Some(0));
    site.timing("answer=60s");
    add(&new, "new");
    site.done("failback", &[]);
    assert_eq!(site.done("promote", &[])["failback"], true);
    assert_same(&new.dump(now_us()), &old.dump(now_us()));
}

#[test]
#[ignore = "make test-long"]
fn promote_applies_what_only_the_topic_has() {
    for is_planned in [true, false] {
        let folder = tempfile::tempdir().unwrap();
        let (old, new, sites, mut running) = chain(shared(), folder.path());
        running
            .drain(..if is_planned { 0 } else { 3 })
            .for_each(|applier| assert!(applier.stop(PATIENCE).success()));
        add(&old, "last");
        sites[3].wait("the topic has the changes", PATIENCE, || {
            sites[3].run("verify", &["-p", "capture"]).code == Some(0)
        });
        if !is_planned {
            running.clear();
            assert_says(
                &sites[0].run("promote", &[]),
                2,
                &["no news from the capture"],
            );
        }
        assert_eq!(
            sites[0].done("promote", if is_planned { &[] } else { &["--source-lost"] })["source_used"],
            is_planned
        );
        assert_same(&old.dump(now_us()), &new.dump(now_us()));
        running.pop();
        sites
            .iter()
            .zip(running)
            .for_each(|(site, applier)| outlives_promotion(site, applier));
    }
}

#[test]
#[ignore = "make test-long"]
fn appliers_join_their_group_again_when_the_cluster_is_back() {
    let folder = tempfile::tempdir().unwrap();
    let (old, new, sites, _running) = chain(shared(), folder.path());
    for command in ["promote", "failback", "promote"] {
        sites[0].done(command, &[]);
    }
    // The first failback has written to its source, so this one must wait for the capture to resync.
    add(&old, "back");
    sites[0].done("failback", &[]);

    add(&old, "home");
    sites[0].wait("the same processes apply every partition", PATIENCE, || {
        new.query("select count(*) from kv where key like '/home/%'") == "9"
    });
}

#[test]
#[ignore = "make test-long"]
fn appliers_hold_a_wipe_that_the_topic_brings() {
    let folder = tempfile::tempdir().unwrap();
    let (old, new, sites, _running) = chain(shared(), folder.path());
    let before = new.dump(now_us());
    cluster_items().iter().for_each(|one| old.delete(&one.key));
    sites[0].wait("the total says so", PATIENCE, || {
        sites[0].done("status", &["-p", "apply"])["pipelines"][0]["state"] == "held"
    });
    assert_says(&sites[0].run("resume", &[]), 2, &["--replace-copy"]);

    // A partition whose own brake has not tripped may have applied its share of the wipe.
    assert_says(
        &sites[0].run("promote", &["--source-lost"]),
        2,
        &["before the brake tripped", "--accept-risk"],
    );
    sites[0].done("promote", &["--source-lost", "--accept-risk"]);
    assert_same(&before, &new.dump(now_us()));
}
