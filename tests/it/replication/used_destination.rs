//! A destination on which a cluster has run is not overwritten by the next copy, and one that holds a new cluster of
//! its own is not promoted.

use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{SqliteDb, TeleportItem, assert_same, now_us, sqlite_time};
use driftless_testkit::until::PATIENCE;
use serde_json::json;

use crate::support::cluster::{CLUSTER, cloned, cluster_items, heartbeat, item};
use crate::support::destination::TestDestination;
use crate::support::output::assert_says;
use crate::support::refusals::assert_refuses;

const USER: &str = "/web/users/bob/params";

fn user(role: &str) -> TeleportItem {
    item(USER, &json!({"kind": "user", "spec": {"roles": [role]}}))
}

/// The last heartbeat of an auth server that was stopped 15 minutes ago.
fn expired_heartbeat(server: &str) -> TeleportItem {
    let expires = (now_us() - 300_000_000) * 1_000;
    let time = sqlite_time(expires).replace(' ', "T");
    let value = json!({"kind": "auth_server", "metadata": {"name": server, "expires": time}});
    TeleportItem {
        expires: Some(expires),
        ..item(&format!("/authservers/{server}"), &value)
    }
}

#[test]
fn a_user_who_was_deleted_at_the_destination_stays_deleted() {
    let (site, source, sink) = cloned("used-delete", &[user("access")], "force: false\n");
    source.put(&item("/roles/new/params", &json!({"kind": "role"})));
    site.done("clone", &[]);

    sink.delete(USER);
    let before = sink.dump(now_us());
    for verb in ["clone", "run"] {
        assert_refuses(&site, verb, &[], &["has been in use"]);
    }
    assert_same(&before, &sink.dump(now_us()));

    site.done("clone", &["--replace-copy"]);
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    site.done("clone", &[]);
}

#[test]
fn a_changed_item_is_noticed_in_each_backend_also_after_a_forced_clone() {
    let sinks = [
        TestDestination::postgresql("used"),
        TestDestination::etcd("used"),
        TestDestination::dynamodb("used"),
    ];
    let all = [cluster_items(), vec![user("editor")]].concat();
    for (sink, first) in sinks.iter().zip(["", "snapshot: diff\n", ""]) {
        let site = TestSite::new("used-change", "");
        let source = SqliteDb::create(site.folder().join("src"), &all);
        let yaml = format!("src: {}\ndst: {}\n{first}", source.yaml(), sink.yaml());
        site.configure(&format!("{yaml}force: true\n"));
        site.done("clone", &[]);
        site.configure(&yaml);
        site.done("clone", &[]);

        sink.put(&user("access"));
        assert_says(&site.run("clone", &[]), 2, &["has been in use"]);
    }
}

#[test]
fn an_expired_heartbeat_shows_that_a_cluster_ran_on_a_replica() {
    let (site, source, sink) = cloned("used-heartbeat", &[expired_heartbeat("old")], "");
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success(), "{}", site.log());
    // A copied heartbeat is no sign.
    source.delete("/authservers/old");
    site.done("clone", &[]);

    sink.put(&expired_heartbeat("standby"));
    assert_says(
        &site.run("clone", &[]),
        2,
        &["auth server standby ran there"],
    );
}

/// Makes the cluster that a new installation creates: it has the same name, but its own id and keys.
fn new_installation(site: &TestSite) -> SqliteDb {
    let sink = SqliteDb::create(site.folder().join("dst"), &cluster_items());
    let spec = json!({"cluster_name": CLUSTER, "cluster_id": "planted-new-id"});
    sink.put(&item("/cluster_configuration/name", &json!({"spec": spec})));
    sink.put(&heartbeat("fresh"));
    sink
}

#[test]
fn a_new_installation_is_not_promoted_and_the_advice_replaces_it() {
    let site = TestSite::new("used-fresh", "");
    let source = SqliteDb::create(site.folder().join("src"), &cluster_items());
    source.put(&user("access"));
    let sink = new_installation(&site);
    let yaml = format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml());

    for more in ["snapshot: diff\n", ""] {
        site.configure(&format!("{yaml}{more}"));
        let refused = site.run("promote", &["--source-lost", "--accept-risk"]);
        assert_says(&refused, 2, &["no pipeline has filled"]);
    }
    let away = site.folder().join("away");
    std::fs::rename(&source.folder, &away).unwrap();
    let refused = site.run("promote", &["--source-lost", "--accept-risk"]);
    assert_says(&refused, 2, &["no pipeline has filled"]);
    std::fs::rename(&away, &source.folder).unwrap();

    let refused = site.run("clone", &[]);
    let advice = "--overwrite-live-cluster --replace-copy";
    assert_says(&refused, 2, &["another cluster", advice]);
    assert!(!refused.stderr.contains("promote"), "{}", refused.stderr);
    site.done("clone", &Vec::from_iter(advice.split(' ')));
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    site.done("promote", &["--source-lost"]);
}

#[test]
fn a_new_installation_in_place_of_the_replica_is_not_promoted() {
    let (site, source, sink) = cloned("used-reinstalled", &[], "");
    for folder in [&source.folder, &sink.folder] {
        std::fs::remove_dir_all(folder).unwrap();
    }
    new_installation(&site);

    let refused = site.run("promote", &["--source-lost", "--accept-risk"]);
    assert_says(&refused, 2, &["another cluster"]);
}
