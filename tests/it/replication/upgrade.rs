//! The steps of docs/reference/stability.md with two pods. One build plays both versions: `formats` has the other half.

use driftless_testkit::postgres;
use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::teleport::{SqliteDb, assert_same, now_us};
use driftless_testkit::until::PATIENCE;

use crate::support::backup::until_shipped;
use crate::support::cluster::cluster_items;
use crate::support::route_side::RouteSide;

fn start_passive(pod: &TestSite) -> RunningProgram {
    let running = pod.start("run", &[]);
    pod.until("the pod is passive", PATIENCE, |status| {
        status["state"] == "passive"
    });
    running
}

fn stop(pod: &TestSite, running: RunningProgram) {
    assert!(running.stop(PATIENCE).success(), "{}", pod.log());
}

#[test]
fn two_pods_are_upgraded_and_go_back_without_a_resync() {
    let pods = ["upgrade-0", "upgrade-1"].map(|name| TestSite::new(name, ""));
    let [mut owner, mut passive] = pods.each_ref();
    let source = RouteSide::pg(postgres::primary(), "upgrade", Some(&cluster_items()));
    let replica = SqliteDb::at(owner.folder().join("replica"));
    let yaml = format!(
        "name: upgrade\nsrc: {}\ndst: {}\nbackup: {}",
        source.yaml(),
        replica.yaml(),
        owner.backup()
    );
    for pod in &pods {
        pod.configure(&yaml);
        pod.timing("takeover=3s");
    }

    let mut owning = owner.start("run", &[]);
    owner.until_caught_up(PATIENCE);
    let mut waiting = start_passive(passive);

    // On the way back, the new owner has a journal that ends before the replica's checkpoint.
    for round in ["forward", "back"] {
        owner.done("backup", &[]);

        stop(passive, waiting);
        source.set(&format!("/apps/{round}/first"), "{}");
        let taking_over = start_passive(passive);

        stop(owner, owning);
        source.set(&format!("/apps/{round}/second"), "{}");
        passive.until_caught_up(PATIENCE);

        waiting = start_passive(owner);
        owning = taking_over;
        std::mem::swap(&mut owner, &mut passive);

        until_shipped(owner);
        owner.wait("the cluster is protected", PATIENCE, || {
            owner.run("status", &["--check"]).code == Some(0)
        });
        assert_same(&source.dump(now_us()), &replica.dump(now_us()));
    }

    let generations =
        "select partition from driftless_checkpoint where partition glob '!snapshot/*'";
    assert_eq!(replica.query(generations), "!snapshot/1");

    let restored = SqliteDb::at(owner.folder().join("restored"));
    let to = format!("sqlite://{}", restored.folder.display());
    owner.done("restore", &["--identity", "identity", "--to", &to]);
    assert_same(&source.dump(now_us()), &restored.dump(now_us()));
}
