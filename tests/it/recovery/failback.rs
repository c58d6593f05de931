//! `failback`: one file serves both directions, on every machine.

use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, assert_same, now_us};
use driftless_testkit::until::PATIENCE;
use driftless_testkit::{boto, etcd, postgres};
use serde_json::json;

use crate::support::cluster::{cloned, cluster_items, heartbeat, item};
use crate::support::output::assert_says;
use crate::support::route_side::RouteSide;

fn resource(kind: &str, name: &str) -> String {
    json!({"kind": kind, "version": "v2", "metadata": {"name": name}, "spec": {"target": {"user": "mallory"}}})
        .to_string()
}

/// Moves a cluster from `old` to `new`, back, and restores the first direction.
fn round_trip(name: &str, old: &RouteSide, new: &RouteSide) {
    let site = TestSite::new(name, "");
    let tapes = |side: &str| site.folder().join(side);
    let objects = |side| {
        format!(
            "{{type: objects, layout: recordings, uri: 'file://{}'}}",
            tapes(side).display()
        )
    };
    let yaml = format!(
        "pipelines:\n- {{name: {name}, src: {}, dst: {}}}\n- {{name: tapes, src: {}, dst: {}}}",
        old.yaml(),
        new.yaml(),
        objects("a"),
        objects("b")
    );
    site.configure(&yaml);
    std::fs::create_dir(tapes("a")).unwrap();
    let follows = |site: &TestSite, from: &RouteSide, to: &RouteSide, key: &str| {
        let running = site.start("run", &["--takeover"]);
        site.until_caught_up(PATIENCE);
        from.set(key, "planted");
        site.wait(key, PATIENCE, || !to.keys(key).is_empty());
        assert!(running.stop(PATIENCE).success(), "{}", site.log());
    };
    follows(&site, old, new, "/first");
    assert_says(&site.run("failback", &[]), 2, &["still a replica"]);
    site.done("promote", &["--source-lost"]);
    new.turns_source();
    old.set("/access_list/lost", &resource("access_list", "lost"));
    old.set("/locks/lost", &resource("lock", "lost"));
    old.set("/tokens/planted-token", &resource("token", "planted-token"));
    std::fs::write(tapes("a/last.tar"), "last").unwrap();
    std::fs::write(tapes("b/new.tar"), "new").unwrap();

    site.spawn_until(site.command("failback", &[]), "failback-turned", 1)
        .kill();
    let done = site.done("failback", &[]);
    assert_eq!(
        json!([done["only_old"], done["unsaved"]]),
        json!([["lock/lost", "access_list/lost"], {"tokens": 1}])
    );
    assert!(
        !std::fs::read_to_string(done["file"].as_str().unwrap())
            .unwrap()
            .contains("planted")
    );
    assert!(
        tapes("b/last.tar").exists() && tapes("a/new.tar").exists(),
        "{}",
        site.log()
    );
    assert_eq!(
        (old.keys("/"), site.run("gate", &[]).code),
        (new.keys("/"), Some(0))
    );
    // A machine that has never seen the pipeline learns its direction from the backends.
    let other = TestSite::new(&format!("{name}-other"), &yaml);
    follows(&other, new, old, "/second");

    new.set("/third", "planted");
    assert_says(
        &other.run("promote", &["--json"]),
        0,
        &[r#""failback":true"#],
    );
    assert_eq!(
        (old.keys("/"), site.run("gate", &[]).code),
        (new.keys("/"), Some(1))
    );
    assert_says(&site.run("promote", &[]), 0, &["is the live backend since"]);
    assert_eq!(site.done("failback", &[])["reversed"], false);
    follows(&other, old, new, "/fourth");
    assert!(!site.log().contains("planted"), "{}", site.log());
}

#[test]
#[ignore = "make test-long"]
fn from_sqlite_to_etcd_and_back() {
    let folder = tempfile::tempdir().unwrap();
    round_trip(
        "failback-a",
        &RouteSide::sqlite(folder.path(), Some(&cluster_items())),
        &RouteSide::etcd(etcd::sink(), "failback"),
    );
}

#[test]
#[ignore = "make test-long"]
fn from_postgresql_to_dynamodb_and_back() {
    round_trip(
        "failback-b",
        &RouteSide::pg(postgres::primary(), "failback", Some(&cluster_items())),
        &RouteSide::dynamo(boto::simulated(&json!({})), "failback", None),
    );
}

#[test]
#[ignore = "make test-long"]
fn raw_tables_fail_back() {
    let old = PgDb::empty(postgres::primary(), "failback_old");
    let new = PgDb::empty(postgres::primary(), "failback_new");
    old.run("create table t (id serial primary key); insert into t default values");
    let side = |db: &PgDb, more| {
        format!(
            "{{type: postgresql, conn_string: {:?}, layout: raw{more}}}",
            db.url()
        )
    };
    let site = TestSite::new(
        "failback-raw",
        &format!(
            "name: failback-raw\nsrc: {}\ndst: {}\n",
            side(&old, ", tables: [public.t]"),
            side(&new, "")
        ),
    );
    site.done("clone", &[]);
    site.done("promote", &[]);
    site.done("failback", &[]);
    new.run("insert into t values (2)");
    site.done("promote", &[]);
    assert_eq!(old.run("select sum(id) from t"), "3");
    old.run("truncate t");
    assert_says(
        &site.run("failback", &["--replace-copy"]),
        2,
        &["the live backend is empty"],
    );
    assert_eq!(new.run("select sum(id) from t"), "3");
}

#[test]
fn a_refused_failback_turns_nothing_and_the_second_region_may_be_lost_too() {
    let (site, old, new) = cloned("failback-refused", &[], "");
    let output = site.folder().join("third.yaml");
    let reverse = || {
        site.run("init --reverse", &["-o", output.to_str().unwrap()])
            .code
    };
    assert_eq!((reverse(), output.exists()), (Some(2), false));
    site.done("promote", &["--source-lost"]);
    assert_eq!(
        (reverse(), reverse(), output.exists()),
        (Some(0), Some(2), true)
    );
    let refused = |code, why| {
        assert_says(&site.run("failback", &[]), code, &[why]);
        assert_eq!(site.status()["state"], "promoted");
    };
    old.put(&heartbeat("auth-a"));
    refused(2, "two clusters are running: stop h (auth-a)");
    old.delete("/authservers/auth-a");
    old.put(&other_name());
    refused(2, "the old backend holds another cluster");
    std::fs::remove_dir_all(&old.folder).unwrap();
    refused(1, "try again when it is back");
    site.done("failback", &["--replace-copy"]);
    assert_same(&new.dump(now_us()), &old.dump(now_us()));

    [&new.folder, &site.folder().join("state")]
        .into_iter()
        .for_each(|lost| std::fs::remove_dir_all(lost).unwrap());
    site.timing("owner_watch=100ms");
    assert_eq!(site.done("promote", &["--source-lost"])["failback"], true);
}

#[test]
fn no_option_copies_a_harmed_live_backend_over_the_old_one() {
    let (site, old, new) = cloned("failback-harmed", &[], "");
    site.done("promote", &["--source-lost"]);
    let before = old.dump(now_us());
    let refused = || {
        assert_says(
            &site.run("failback", &["--replace-copy"]),
            2,
            &[
                "no longer holds the cluster",
                "promote --to src --source-lost",
            ],
        );
        assert_same(&before, &old.dump(now_us()));
    };
    new.delete("/authorities/host/example.com");
    refused();
    new.run("delete from kv");
    refused();
    assert_says(
        &site.run("promote", &["--source-lost"]),
        2,
        &["start no auth server", "--to src"],
    );
    assert_says(&site.run("gate", &[]), 2, &["start no auth server"]);
    cluster_items().iter().for_each(|one| new.put(one));
    new.put(&other_name());
    refused();
    site.done("promote", &["--to", "src", "--source-lost"]);
    assert_eq!(site.run("gate", &[]).code, Some(1));
    assert_eq!(
        site.done("failback", &["--replace-copy"])["reversed"],
        false
    );
    assert_same(&before, &new.dump(now_us()));
}

#[test]
fn another_cluster_in_the_old_backend_is_replaced_on_request() {
    let (site, old, new) = cloned("failback-other", &[], "");
    let back = |why| {
        assert_says(
            &site.run("promote", &["--to", "src", "--source-lost"]),
            2,
            &[why],
        )
    };
    back("was never promoted");
    site.done("promote", &["--source-lost"]);
    old.put(&other_name());
    back("another cluster than the promoted one");
    site.done("failback", &["--replace-copy"]);
    assert_same(&new.dump(now_us()), &old.dump(now_us()));
}

#[test]
#[ignore = "make test-long"]
fn a_repeated_failback_says_only_what_is_true_now() {
    let (site, old, new) = cloned("again", &[], "");
    site.done("promote", &["--source-lost"]);
    site.done("failback", &[]);
    assert_says(
        &site.run("promote", &["--to", "dst", "--source-lost"]),
        0,
        &["is the live backend since"],
    );
    new.put(&item("/later", &json!({})));
    site.done("failback", &["-p", "again"]);
    assert_same(&new.dump(now_us()), &old.dump(now_us()));
    assert_says(&site.run("journal ls", &["-p", "again"]), 0, &["again"]);
    old.put(&heartbeat("auth-a"));
    assert_says(&site.run("failback", &[]), 2, &["two clusters are running"]);
}

#[test]
#[ignore = "make test-long"]
fn the_first_backend_is_lost_again_just_after_the_cluster_went_back() {
    for is_planned in [true, false] {
        let (site, old, new) = cloned("lost-again", &[], "");
        site.done("promote", &["--source-lost"]);
        site.done("failback", &[]);
        let away = if is_planned {
            new.folder.clone()
        } else {
            site.folder().join("away")
        };
        std::fs::rename(&new.folder, &away).unwrap();
        site.done("promote", if is_planned { &[] } else { &["--source-lost"] });
        std::fs::rename(&away, &new.folder).unwrap();
        std::fs::remove_dir_all(&old.folder).unwrap();
        assert_eq!(site.run("gate", &[]).code, Some(1), "{is_planned}");
        assert_says(
            &site.run("failback", &[]),
            2,
            &["promote --to dst --source-lost"],
        );
        assert_says(
            &site.run("promote", &["--to", "dst", "--source-lost"]),
            0,
            &["PROMOTED", "no pipeline kept"],
        );
        assert_eq!(site.run("gate", &[]).code, Some(0), "{is_planned}");
        site.done("failback", &["--replace-copy"]);
        assert_same(&new.dump(now_us()), &old.dump(now_us()));
    }
}

fn other_name() -> TeleportItem {
    let spec = json!({"cluster_name": "example.com", "cluster_id": "0b7f6f0e-5a43-4c0a-9d55-3f1e7c2a9b10"});
    item("/cluster_configuration/name", &json!({ "spec": spec }))
}

/// Runs the commands of docs/how-to/failover.md at a terminal that answers `y`, and expects the output that it shows.
#[test]
#[ignore = "make test-long"]
fn the_runbook_works_as_it_is_written() {
    const RUNBOOK: &str = include_str!("../../../docs/how-to/failover.md");
    const TERMINAL: &str = "import os, subprocess, sys; ours, its = os.openpty(); os.write(ours, b'y\\n'); \
        sys.exit(subprocess.call(sys.argv[1:], stdin=its))";
    let commands = RUNBOOK
        .lines()
        .filter_map(|line| line.trim().strip_prefix("driftless ")?.split_once(" -c "));
    let [(promote, _), (failback, _), (again, _)] = commands.collect::<Vec<_>>()[..] else {
        panic!("it has other commands")
    };
    let preset = item("/roles/access/params", &json!({}));
    let (mut site, old, new) = cloned("state", &[preset], "");
    site.start_within(["python3", "-c", TERMINAL].map(String::from).into());
    let fail_over = |to: &SqliteDb, server| {
        let from = site.log().len();
        let running = site.start(promote, &[]);
        site.wait("the steps are printed", PATIENCE, || {
            site.log()[from..].contains("Next:")
        });
        to.put(&heartbeat(server));
        assert!(
            running.ended(PATIENCE).success() && site.log()[from..].contains("[y/N]"),
            "{}",
            site.log()
        );
    };
    for (key, kind) in [("/locks/late", "lock"), ("/roles/late/params", "role")] {
        old.put(&item(key, &resource(kind, "late").parse().unwrap()));
    }
    let away = site.folder().join("away");
    std::fs::rename(&old.folder, &away).unwrap();
    fail_over(&new, "auth-b");
    std::fs::rename(&away, &old.folder).unwrap();
    assert_says(&site.run(failback, &[]), 0, &[]);
    fail_over(&old, "auth-a");
    assert_says(&site.run(again, &[]), 0, &[]);

    assert_same(&old.dump(now_us()), &new.dump(now_us()));
    let log = site.log();
    let shown = RUNBOOK
        .split("```")
        .filter_map(|block| block.strip_prefix("text"));
    for part in shown
        .flat_map(|block| block.split(['…', '\n']))
        .flat_map(|part| part.split("/var/lib/driftless"))
    {
        assert!(log.contains(part.trim()), "{part} is not in {log}");
    }
    assert!(!log.contains("without an event"), "{log}");
}

#[test]
#[ignore = "make test-long"]
fn an_item_that_the_replica_could_not_hold_survives_the_failback() {
    let site = TestSite::new("failback-large", "");
    let mut items = cluster_items();
    items.push(crate::support::cluster::item(
        "/roles/large/params",
        &"x".repeat(500 << 10).into(),
    ));
    let old = crate::support::brake::side(&site, "sqlite", "old", Some(&items));
    let new = crate::support::brake::side(&site, "dynamodb", "new", None);
    site.configure(&format!("src: {}\ndst: {}\n", old.yaml(), new.yaml()));
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    site.done("promote", &["--accept-risk"]);
    new.turns_source();
    site.done("failback", &[]);
    assert_eq!(old.keys("/roles/large/").len(), 1);
}
