//! What a restore of an earlier time keeps, asks and says, and a restore in place.

use driftless_testkit::etcd_backend;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{assert_same, now_us};
use driftless_testkit::until::PATIENCE;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::support::backup::{BackupFixture, REPLICA, sh, until_shipped};
use crate::support::brake::{held, user};
use crate::support::cluster::cluster_items;
use crate::support::output::assert_says;
use crate::support::route_side::RouteSide;

const HOST: &str = "/authorities/host/example.com";
const IN_PLACE: [&str; 6] = [
    "--to",
    "src",
    "--force",
    "--servers-stopped",
    "-i",
    "identity",
];

fn lock(source: &RouteSide, user: &str) {
    let lock = json!({"kind": "lock", "spec": {"target": {"user": user}}});
    source.set(&format!("/locks/{user}"), &lock.to_string());
}

fn rotate(source: &RouteSide) {
    let mut host: Value =
        serde_json::from_slice(cluster_items()[0].value.as_ref().unwrap()).unwrap();
    host["spec"]["rotation"] = json!({"phase": "standby", "last_rotated": Timestamp::now()});
    source.set(HOST, &host.to_string());
}

fn is_rotated(side: &RouteSide) -> bool {
    let RouteSide::Sqlite(db) = side else {
        unreachable!()
    };
    db.query(&format!("select value from kv where key = '{HOST}'"))
        .contains("last_rotated")
}

#[test]
fn going_back_names_revived_users_keeps_locks_and_asks_about_a_rotation() {
    let case = BackupFixture::new("reviewed", "sqlite", None, "");
    let at = case.back_up();
    let earlier = case.source.dump(now_us());
    case.source.unset(&user(3));
    lock(&case.source, "u4");
    rotate(&case.source);
    case.back_up();

    assert_says(
        &case.restore(&["--at", &at]).0,
        2,
        &["host authority", "  --ca-keys later"],
    );
    let dry = case
        .restore(&["--at", &at, "--ca-keys", "later", "--dry-run"])
        .0;
    assert_says(&dry, 0, &["would restore", "user/u3", "lock/u4"]);
    assert_eq!(sh(&case.site, "find . -name 'restored-*'"), "");

    for choice in ["earlier", "later"] {
        let restored = case.restored(&["--at", &at, "--ca-keys", choice]);
        assert_eq!(is_rotated(&restored), choice == "later");
        assert_eq!(restored.keys("/locks/").len(), 1);
    }
    assert_same(
        &earlier,
        &case.restored(&["--at", &at, "--exact"]).dump(now_us()),
    );
}

#[test]
fn going_back_names_each_kind_of_access_and_each_bot() {
    let case = BackupFixture::new("all_kinds", "sqlite", None, "");
    let source = &case.source;
    let removed = [
        ("/access_list_member/ops/eve", "access_list_member/ops/eve"),
        (
            "/scoped/scoped_role_assignment/30010173746167696e670000/a/dynamic",
            "scoped_role_assignment/dynamic /staging::a",
        ),
        ("/devices/id/stolen", "device/stolen"),
        ("/web/connectors/saml/connectors/old", "saml/old"),
        ("/trustedclusters/sold", "trusted_cluster/sold"),
        ("/web/users/u1/mfa/lost", "/web/users/u1/mfa/"),
    ];
    let renew = |count: u32| {
        let value = json!({"spec": {"bot_name": "d"}, "status": {"bound_keypair": {"recovery_count": count}}});
        let joined = format!("/bot_instance/b/{count}");
        for key in [
            "/web/users/bot-a/params",
            &joined,
            "/scoped/bot_instance/s/c/1",
            "/tokens/planted",
        ] {
            source.set(key, &value.to_string());
        }
    };
    removed.iter().for_each(|(key, _)| source.set(key, "{}"));
    renew(1);
    let at = case.back_up();

    removed.iter().for_each(|(key, _)| source.unset(key));
    renew(2);
    let kept = [
        ("/recording_encryption_rotated/f", "rotated_key"),
        (
            "/workload_identity_x509_revocation/1",
            "workload_identity_x509_revocation",
        ),
    ];
    kept.iter()
        .for_each(|(key, kind)| source.set(key, &json!({"kind": kind}).to_string()));
    case.back_up();

    let (done, restored) = case.restore(&["--at", &at]);
    assert_says(&done, 0, &removed.map(|(_, name)| name));
    assert_says(&done, 0, &["bot/a, bot/b, bot/c, bot/d"]);
    assert!(kept.iter().all(|(key, _)| restored.keys(key).len() == 1));
}

#[test]
#[ignore = "make test-long"]
fn no_snapshot_of_a_small_disaster_is_what_a_restore_takes() {
    let recordings = "/recording_encryption/recording-encryption";
    let jwt = "/authorities/jwt/example.com";
    for (prefix, garbage) in [
        ("/roles/", None),
        ("/roles/", Some("{x}")),
        (recordings, None),
        (jwt, None),
    ] {
        let case = BackupFixture::new("small_disaster", "sqlite", None, "");
        case.source.set(
            recordings,
            r#"{"spec":{"activeKeyPairs":[{"keyPair":{"privateKey":"AAAA"}}]}}"#,
        );
        case.source.set(
            jwt,
            r#"{"spec":{"active_keys":{"jwt":[{"private_key":"AAAA"}]}}}"#,
        );
        case.back_up();
        let good = case.source.dump(now_us());

        for key in case.source.keys(prefix) {
            match garbage {
                Some(value) => case.source.set(&key, value),
                None => case.source.unset(&key),
            }
        }
        case.back_up();
        assert_same(&good, &case.restored(&[]).dump(now_us()));
    }
}

#[test]
#[ignore = "make test-long"]
fn locks_on_every_administrator_need_a_choice() {
    let case = BackupFixture::new("locked_out", "sqlite", None, "");
    let rules = json!([{"resources": ["*"], "verbs": ["*"]}]);
    let admin =
        json!({"kind": "role", "metadata": {"name": "admin"}, "spec": {"allow": {"rules": rules}}});
    case.source.set("/roles/admin/params", &admin.to_string());
    case.source
        .set(&user(0), r#"{"kind":"user","spec":{"roles":["admin"]}}"#);
    let at = case.back_up();
    lock(&case.source, "u0");
    case.back_up();

    assert_says(&case.restore(&["--at", &at]).0, 2, &["every administrator"]);
    for (choice, locks) in [("earlier", 0), ("later", 1)] {
        assert_eq!(
            case.restored(&["--at", &at, "--locks", choice])
                .keys("/locks/")
                .len(),
            locks
        );
    }
}

#[test]
#[ignore = "make test-long"]
fn a_rotation_during_a_hold_leaves_both_choices() {
    for choice in ["earlier", "later"] {
        let case = BackupFixture::new("held_rotation", "sqlite", None, REPLICA);
        let site = &case.site;
        let _running = case.start();
        site.until_caught_up(PATIENCE);
        (0..12).for_each(|n| case.source.unset(&user(n)));
        held(site);
        rotate(&case.source);
        until_shipped(site);

        assert_says(
            &site.run("promote", &["--source-lost"]),
            2,
            &[&format!("--ca-keys {choice}")],
        );
        site.done("promote", &["--source-lost", "--ca-keys", choice]);
        let replica = RouteSide::sqlite(&site.folder().join("replica"), None);
        assert_eq!(is_rotated(&replica), choice == "later");
        assert_eq!(replica.keys("/web/users/").len(), 12);
    }
}

#[test]
#[ignore = "make test-long"]
fn an_upgrade_is_rolled_back_in_place_and_what_it_replaces_is_saved() {
    for (backend, more) in [
        ("sqlite", ""),
        ("postgresql", ""),
        ("etcd", REPLICA),
        ("dynamodb", REPLICA),
    ] {
        let case = BackupFixture::new(&format!("downgraded_{backend}"), backend, None, more);
        let BackupFixture { site, source, .. } = &case;
        let set_version = |version| {
            let info = json!({"kind": "backend_info", "spec": {"teleport_version": version}});
            source.set("/backend_info/backend-info", &info.to_string());
        };
        set_version("17.5.0");
        let running = case.start();
        let at = until_shipped(site);
        let earlier = source.lines();

        set_version("18.0.0");
        source.set("/migrated/new", "planted-value");
        lock(source, "u1");
        until_shipped(site);
        let upgraded = source.lines();
        assert!(running.stop(PATIENCE).success());

        let done = site.run(
            "restore",
            &[&IN_PLACE[..], &["--at", &at, "--exact"]].concat(),
        );
        assert_says(&done, 0, &["17.5.0", "18.0.0"]);
        etcd_backend::assert_near(&earlier, &source.lines(), false);
        source.assert_in(&case.restored(&[]));

        let saved = done
            .stdout
            .split("`restore --from ")
            .nth(1)
            .unwrap()
            .split('`')
            .next()
            .unwrap();
        let copy = site.folder().join("copy");
        let to = format!("sqlite://{}", copy.display());
        assert_says(
            &site.run_alone("restore", &["--from", saved, "-i", "identity", "--to", &to]),
            0,
            &[],
        );
        etcd_backend::assert_near(&upgraded, &RouteSide::sqlite(&copy, None).lines(), false);

        if more == REPLICA {
            site.done("failback", &[]);
        }
        let _running = case.start();
        source.set("/apps/after", "{}");
        until_shipped(site);
        source.assert_in(&case.restored(&[]));
    }
}

#[test]
#[ignore = "make test-long"]
fn a_wiped_source_is_restored_by_its_address() {
    let case = BackupFixture::new("wiped", "sqlite", None, "");
    assert!(case.start().stop(PATIENCE).success());
    let good = case.source.dump(now_us());
    sh(&case.site, "rm -r wiped");

    let mut restore = case.site.command(
        "restore",
        &[
            "--to",
            &format!("sqlite://{}/wiped", case.site.folder().display()),
        ],
    );
    let done = restore
        .env("DRIFTLESS_BACKUP", &case.uri)
        .env("DRIFTLESS_IDENTITY", "identity")
        .output()
        .unwrap();
    assert!(done.status.success(), "{done:?}");
    assert_same(&good, &case.source.dump(now_us()));
}

#[test]
#[ignore = "make test-long"]
fn a_key_that_is_added_later_keeps_the_history_and_ctrl_c_leaves_no_copy() {
    let case = BackupFixture::new("keyed", "sqlite", None, REPLICA);
    let site = &case.site;
    let running = case.start();
    let at = until_shipped(site);
    case.source.unset("/roles/dev/params");
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());

    site.configure(&format!(
        "{}\njournal: {{ key: {}, old_keys: [none] }}",
        case.yaml,
        "ab".repeat(32)
    ));
    assert!(case.start().stop(PATIENCE).success());
    assert_says(
        &site.run("show", &["role/dev", "--at", &at]),
        0,
        &["logins"],
    );

    let scratch = || sh(site, "find state -name 'sqlite.db*'");
    let dry_run = site.spawn_until(
        site.command("promote", &["--at", &at, "--dry-run"]),
        "commit-landed",
        1,
    );
    assert_ne!(scratch(), "");
    dry_run.tell_to_stop();
    dry_run.thaw();
    dry_run.ended(PATIENCE);
    assert_eq!(scratch(), "");
}

#[test]
#[ignore = "make test-long"]
fn an_unfinished_restore_without_a_replica_is_not_backed_up() {
    let case = BackupFixture::new("unfinished", "sqlite", None, "");
    let site = &case.site;
    case.back_up();
    let good = case.source.dump(now_us());
    case.source.set("/apps/unwanted", "{}");
    site.spawn_until(site.command("restore", &IN_PLACE), "resync-page", 1)
        .kill();

    let pod = TestSite::new("other-pod", &case.yaml);
    assert_says(&pod.run("backup", &[]), 2, &["has not finished"]);
    let running = pod.start("run", &[]);
    pod.wait("`run` says so", PATIENCE, || {
        pod.log()[running.log_start..].contains("has not finished")
    });
    running.kill();

    site.done("restore", &IN_PLACE);
    pod.done("backup", &[]);
    assert_same(&good, &case.restored(&[]).dump(now_us()));
}
