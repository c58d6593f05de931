//! Backups: what `run` ships, and what comes back from a bucket and an identity alone.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use driftless_testkit::etcd::NetworkFault;
use driftless_testkit::program::TestSite;
use driftless_testkit::s3::S3Server;
use driftless_testkit::teleport::{PgDb, TeleportItem, assert_same, now_us};
use driftless_testkit::until::{PATIENCE, until};
use driftless_testkit::{boto, etcd_backend, postgres};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use crate::support::backup::{
    BackupFixture, REPLICA, ROLE, assert_revocation_has_no_time, sh, until_shipped,
};
use crate::support::brake::{held, side, user};
use crate::support::cluster::cluster_items;
use crate::support::output::{assert_says, event, receipt};
use crate::support::route_side::RouteSide;

#[test]
fn a_backup_on_demand_is_restored_without_a_configuration_and_read_without_driftless() {
    let case = BackupFixture::new("on-demand", "sqlite", None, "");
    let RouteSide::Sqlite(db) = &case.source else {
        unreachable!()
    };
    db.put(&TeleportItem {
        key: "/nodes/default/beats".into(),
        ..crate::support::cluster::heartbeat("beats")
    });
    case.source.set("/nodes/default/static", "{}");
    let made = case.site.done("backup", &[]);
    fs::remove_file(case.site.config()).unwrap();

    case.source.assert_in(&case.restored(&[
        "--files-to",
        "files",
        "--at",
        made["at"].as_str().unwrap(),
    ]));
    let file = format!("{0}/files{0}/license.pem", case.site.folder().display());
    assert_eq!(fs::read(&file).unwrap(), b"planted-license\xff");
    assert_eq!(
        fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o640
    );
    let roles = r#"age -d -i identity bucket/snapshots/*/* | zstd -d | jq -c '.value | select(.metadata.name == "dev")'"#;
    assert_eq!(sh(&case.site, roles), ROLE);
    let snapshot = sh(
        &case.site,
        "age -d -i identity bucket/snapshots/*/* | zstd -d",
    );
    assert!(
        snapshot.contains("/nodes/default/static") && !snapshot.contains("/nodes/default/beats")
    );
    assert_eq!(
        sh(
            &case.site,
            "grep -rl -e planted -e $(age-keygen -y identity) bucket || true"
        ),
        ""
    );

    sh(&case.site, "rm identity; age-keygen -o identity");
    assert_says(&case.restore(&[]).0, 2, &["not written for this identity"]);
}

#[test]
#[ignore = "make test-long"]
fn every_source_comes_back_from_s3_at_any_moment_and_into_any_backend() {
    let s3 = S3Server::start();
    s3.create("all");
    for [from, to] in [
        ["sqlite", "postgresql"],
        ["postgresql", "etcd"],
        ["etcd", "dynamodb"],
        ["dynamodb", "sqlite"],
        ["firestore", "firestore"],
    ] {
        let case = BackupFixture::new(
            &format!("from_{from}"),
            from,
            Some(s3.uri(&format!("all/{from}"))),
            REPLICA,
        );
        let running = case.start();
        let source = &case.source;
        source.set("/apps/first", "planted-\"text\"\n");
        until_shipped(&case.site);
        let earlier = source.lines();
        let at = until_shipped(&case.site);
        source.unset("/roles/dev/params");
        source.set("/apps/first", "{ \"planted\": 2 }");
        until_shipped(&case.site);
        running.kill();
        sh(&case.site, "rm -r state replica clone.yaml");

        etcd_backend::assert_near(&earlier, &case.restored(&["--at", &at]).lines(), false);
        let sink = side(&case.site, to, &format!("to_{to}"), None);
        let uri = match &sink {
            RouteSide::Sqlite(db) => format!("sqlite://{}", db.folder.display()),
            RouteSide::Pg(db) => db.url(),
            RouteSide::Firestore(db, _) => {
                format!(
                    "firestore://teleport?projectID={}&endpoint=127.0.0.1:{}",
                    db.project, db.port
                )
            }
            RouteSide::Etcd(db, _) => format!(
                "etcd://127.0.0.1:{}{}?insecure=true",
                db.server.port, db.prefix
            ),
            RouteSide::Dynamo(db, _) => {
                format!(
                    "dynamodb://{}?region=us-east-1&endpoint={}",
                    db.table,
                    db.server.service.url()
                )
            }
        };
        assert_says(
            &case.read("restore", &["--to", &uri]),
            0,
            &["cluster example.com, CA pin sha256:"],
        );
        source.assert_in(&sink);
        assert_says(&case.read("restore", &["--to", &uri]), 2, &[]);
        assert_says(
            &case.read("history", &["--since", "1h", "role"]),
            0,
            &["deleted  role/dev"],
        );
        assert_says(
            &case.read("show", &["role/dev", "--at", &at]),
            0,
            &["logins"],
        );
        assert_says(
            &case.restore(&["--at", "1h"]).0,
            2,
            &["the backup begins at"],
        );
        let test = case.site.folder().join("test");
        let fill = [
            "--since",
            &at,
            "--test-cluster",
            "--to",
            &format!("sqlite://{}", test.display()),
        ];
        assert_says(&case.read("replay", &fill), 0, &["replayed 2 changes"]);
        assert_eq!(
            ["/web/", "/authorities/"]
                .map(|prefix| RouteSide::sqlite(&test, None).keys(prefix).len()),
            [12, 0]
        );
    }
}

#[test]
#[ignore = "make test-long"]
fn a_restore_stops_before_a_disaster_that_nobody_has_accepted() {
    for (name, more) in [("held", REPLICA), ("alone", "")] {
        let case = BackupFixture::new(name, "postgresql", None, more);
        let running = case.start();
        let site = &case.site;
        // The brake of a replica is armed only once that is consistent.
        site.until("the pipeline is consistent", PATIENCE, |status| {
            status["consistent"] == true
        });
        case.source.set("/apps/last", "{}");
        let good = case.source.dump(now_us());
        // The loss of the last user would be a second disaster, which needs its own consent.
        (0..11).for_each(|n| case.source.unset(&user(n)));
        if more == REPLICA {
            held(site);
        }
        until_shipped(site);
        // Neither a new snapshot nor a new process must end the hold.
        running.kill();
        site.done("backup", &[]);
        let _running = case.start();
        let (done, restored) = case.restore(&[]);
        assert_says(&done, 0, &["before the damage: ", "users were deleted"]);
        assert_same(&good, &restored.dump(now_us()));
        case.source.assert_in(&case.restored(&["--at", "end"]));
        assert_says(
            &case.read("show", &["user/u3"]),
            0,
            &["user/u3 was deleted at", r#""kind": "user""#],
        );
        site.done("resume", &[]);
        site.wait("the backup has no hold", PATIENCE, || {
            site.done("backup ls", &[])["hold"].is_null()
        });
        case.source.assert_in(&case.restored(&[]));
        case.source.unset("/cluster_configuration/name");
        assert_says(
            &site.run("backup", &[]),
            2,
            &["the source is empty, or not the cluster"],
        );
    }
}

#[test]
#[ignore = "make test-long"]
fn a_process_that_starts_held_before_a_gap_ships_its_journal() {
    let case = BackupFixture::new("held_gap", "sqlite", None, REPLICA);
    let (running, site, RouteSide::Sqlite(db)) = (case.start(), &case.site, &case.source) else {
        unreachable!()
    };
    site.until("the pipeline is consistent", PATIENCE, |status| {
        status["consistent"] == true
    });
    running.kill();
    (0..12).for_each(|n| case.source.unset(&user(n)));
    db.run("delete from events where id < (select max(id) from events)");
    let running = site.start("run", &[]);
    held(site);
    running.kill();
    let starts = || site.log().matches("the backup follows the journal").count();
    let before = starts();
    let _running = site.start("run", &[]);
    site.wait("the backup continues", PATIENCE, || starts() > before);
    assert!(!site.done("backup ls", &[])["hold"].is_null());
}

#[test]
#[ignore = "make test-long"]
fn a_snapshot_that_no_brake_has_judged_does_not_hide_a_disaster() {
    for name in ["unjudged", "unjudged_gap"] {
        let sink = RouteSide::dynamo(boto::simulated(&json!({})), name, None);
        let case = BackupFixture::new(
            name,
            "sqlite",
            None,
            &format!("dst: {}\njournal: {{ snapshot_every: 2s }}", sink.yaml()),
        );
        let (mut running, site, RouteSide::Sqlite(db)) = (case.start(), &case.site, &case.source)
        else {
            unreachable!()
        };
        let until_snapshot_after = |time: Timestamp| {
            let is_later =
                |one: &Value| one["time"].as_str().unwrap().parse::<Timestamp>().unwrap() > time;
            let has_one = || {
                site.done("backup ls", &[])["snapshots"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .any(is_later)
            };
            site.wait("the backup has a newer snapshot", PATIENCE, has_one);
        };
        let soon = || Timestamp::now() + SignedDuration::from_secs(2);
        let disaster = || {
            let good = case.source.dump(now_us());
            (0..12).for_each(|n| case.source.unset(&user(n)));
            (good, soon())
        };
        site.until_caught_up(PATIENCE);
        until_snapshot_after(soon());
        let (good, time) = if name == "unjudged" {
            sink.way().set(NetworkFault::Cut);
            case.source.set("/apps/last", "{}");
            site.wait("the replica is away", PATIENCE, || {
                site.log().contains("did not accept a commit")
            });
            until_snapshot_after(soon());
            assert!(!case.restore(&[]).0.stdout.contains("STOPPING"));
            disaster()
        } else {
            running.kill();
            let (good, time) = disaster();
            db.run("delete from events where id < (select max(id) from events)");
            until("the clock moves on", || Timestamp::now() > time);
            // Another reader of the journal records the gap, and the replica never gets the record of its hold.
            let other = format!("name: {name}\nsrc: {}\n{REPLICA}", case.source.yaml());
            site.configure(&other.replace("{site}", &site.folder().display().to_string()));
            let from = site.log().len();
            let other = site.start("run", &[]);
            site.wait("a snapshot follows the gap", PATIENCE, || {
                site.log()[from..].contains("has a new snapshot")
            });
            assert!(other.stop(PATIENCE).success());
            site.configure(&case.yaml);
            sink.way().silent_at("deletions");
            running = site.start("run", &[]);
            (good, time)
        };
        until_snapshot_after(time);
        running.kill();
        assert!(!site.done("backup ls", &[])["hold"].is_null(), "{name}");
        let (done, restored) = case.restore(&[]);
        assert_says(&done, 0, &["before the damage: ", "users were deleted"]);
        assert_same(&good, &restored.dump(now_us()));
        case.source.assert_in(&case.restored(&["--at", "end"]));
        sink.way().set(NetworkFault::Fair);
        site.done("backup", &[]);
        assert_same(&good, &case.restored(&[]).dump(now_us()));
    }
}

#[test]
#[ignore = "make test-long"]
fn without_a_replica_a_disaster_in_a_gap_is_not_restored_either() {
    let case = BackupFixture::new("hidden", "sqlite", None, "");
    let (RouteSide::Sqlite(db), good) = (&case.source, case.source.dump(now_us())) else {
        unreachable!()
    };
    case.start().kill();
    (0..12).for_each(|n| case.source.unset(&user(n)));
    let within = Timestamp::now().to_string();
    db.run("delete from events where id < (select max(id) from events)");
    let _running = case.start();
    case.site.until("the status says so", PATIENCE, |status| {
        status["reason"].to_string().contains("driftless resume")
    });
    assert_same(&good, &case.restored(&[]).dump(now_us()));
    assert_says(
        &case.restore(&["--at", &within]).0,
        2,
        &["it has nothing between"],
    );
}

#[test]
#[ignore = "make test-long"]
fn without_a_replica_forget_keeps_the_journal_until_its_disaster_is_accepted() {
    let case = BackupFixture::new("forgotten", "postgresql", None, "reader: other_name");
    let (running, site, RouteSide::Pg(db)) = (case.start(), &case.site, &case.source) else {
        unreachable!()
    };
    (0..12).for_each(|n| case.source.unset(&user(n)));
    until_shipped(site);
    assert!(running.stop(PATIENCE).success());
    assert_says(&site.run("forget", &[]), 2, &["the brake holds it"]);
    site.done("resume", &[]);
    site.done("forget", &[]);
    assert_eq!(sh(site, "find state -name '*.segment'"), "");
    assert_eq!(
        db.run("select count(*) from pg_replication_slots where database = current_database()"),
        "0"
    );
}

#[test]
#[ignore = "make test-long"]
fn a_lost_end_of_the_log_and_a_removed_snapshot_are_noticed() {
    let case = BackupFixture::new("removed", "sqlite", None, "");
    let times = [(); 3].map(|()| {
        case.site.done("backup", &[])["at"]
            .as_str()
            .unwrap()
            .to_owned()
    });
    sh(&case.site, "rm bucket/log/*[23].*");
    assert_says(&case.site.run("backup verify", &[]), 4, &["are missing"]);
    assert_says(&case.restore(&[]).0, 1, &[&format!("--at {}", times[0])]);
    let _running = case.start();
    sh(&case.site, "mv bucket/snapshots stolen");
    case.site.wait("the writer notices", PATIENCE, || {
        case.site.log().contains("someone has removed")
    });
    until_shipped(&case.site);
    case.source.assert_in(&case.restored(&[]));
}

#[test]
#[ignore = "make test-long"]
fn a_hole_is_healed_by_a_restart_after_verify_and_in_time() {
    for (harm, cure) in [
        ("rm", "restart"),
        ("truncate -s -9", "verify"),
        ("rm", "time"),
    ] {
        let case = BackupFixture::new("hole", "sqlite", None, "");
        let site = &case.site;
        let running = case.start();
        for key in ["/apps/one", "/apps/two"] {
            case.source.set(key, "{}");
            until_shipped(site);
        }

        sh(site, &format!("{harm} bucket/log/*002.*"));
        let _running = if cure == "restart" {
            running.kill();
            assert_says(&case.restore(&[]).0, 1, &["missing or damaged"]);
            case.start()
        } else {
            if cure == "verify" {
                assert_says(&site.run("backup verify", &[]), 4, &["is damaged"]);
            }
            site.wait("a second snapshot is shipped", PATIENCE, || {
                sh(site, "ls bucket/snapshots | wc -l") == "2"
            });
            running
        };

        let now = until_shipped(site);
        case.source.assert_in(&case.restored(&[]));
        assert_says(
            &case.read("backup verify", &["--since", &now]),
            0,
            &["sound"],
        );
        assert_says(&case.read("backup verify", &[]), 4, &["002.jsonl"]);
    }
}

#[test]
#[ignore = "make test-long"]
fn the_status_of_a_quiet_cluster_claims_only_what_the_bucket_proves() {
    for backend in ["sqlite", "dynamodb"] {
        let case = BackupFixture::new("quiet_proof", backend, None, "");
        let _running = case.start();
        let time = |value: &Value| {
            value["complete"]
                .as_str()
                .unwrap()
                .parse::<Timestamp>()
                .unwrap()
        };

        for _ in 0..3 {
            until_shipped(&case.site);
            let claimed = time(&case.site.status()["backup"]);
            assert!(claimed <= time(&case.site.done("backup ls", &[])));
            case.source
                .assert_in(&case.restored(&["--at", &claimed.to_string()]));
        }
    }
}

#[test]
#[ignore = "make test-long"]
fn a_time_at_which_nobody_followed_etcd_is_refused_if_anything_changed() {
    let case = BackupFixture::new("paused", "etcd", None, "");
    case.start().kill();
    let quiet = Timestamp::now().to_string();
    let running = case.start();
    until_shipped(&case.site);
    running.kill();

    case.source.set("/roles/dev/params", r#"{"revoked":true}"#);
    let unseen = Timestamp::now().to_string();
    let _running = case.start();
    until_shipped(&case.site);

    assert_revocation_has_no_time(&case, &quiet, &unseen);
}

#[test]
#[ignore = "make test-long"]
fn a_time_at_which_the_watch_of_etcd_was_lost_or_silent_is_refused() {
    for (name, weather, millis) in [
        ("cut", NetworkFault::Cut, 0),
        ("mute", NetworkFault::Silent, 1_500),
    ] {
        let case = BackupFixture::new(&format!("watch_{name}"), "etcd", None, "");
        // The outage is far shorter than a round of the backup.
        case.site.timing("backup=3s");
        let _running = case.start();
        let quiet = until_shipped(&case.site);

        let over = Timestamp::now() + SignedDuration::from_millis(millis);
        case.source.way().set(weather);
        case.source.set("/roles/dev/params", r#"{"revoked":true}"#);
        let unseen = Timestamp::now().to_string();
        until("the outage is over", || Timestamp::now() > over);
        case.source.way().set(NetworkFault::Fair);

        until_shipped(&case.site);
        let reported = case.site.status()["backup"]["complete"].clone();
        let shown = case.read("show", &["role/dev", "--at", reported.as_str().unwrap()]);
        assert_says(&shown, 0, &["revoked"]);
        assert_revocation_has_no_time(&case, &quiet, &unseen);
    }
}

#[test]
#[ignore = "make test-long"]
fn a_killed_restore_continues_although_the_backup_has_grown() {
    let case = BackupFixture::new("resumed", "sqlite", None, "memory: 96MiB");
    case.source.put_much(30_000, "/apps/middle");
    let at = case.site.done("backup", &[])["at"]
        .as_str()
        .unwrap()
        .to_owned();
    let folder = case.site.folder().join("half");
    let options = [
        "-i",
        "identity",
        "--to",
        &format!("sqlite://{}", folder.display()),
    ];
    case.site
        .spawn_until(case.site.command("restore", &options), "commit-landed", 2)
        .kill();
    case.site.done("backup", &[]);
    assert_says(
        &case.site.run("restore", &options),
        0,
        &[&format!("restored the state at {at}")],
    );
    case.source.assert_in(&RouteSide::sqlite(&folder, None));
}

#[test]
#[ignore = "make test-long"]
fn a_machine_without_the_journal_sets_the_replica_back_from_the_backup() {
    let case = BackupFixture::new("rewound", "sqlite", None, REPLICA);
    let running = case.start();
    let site = &case.site;
    let replica = RouteSide::sqlite(&case.site.folder().join("replica"), None);
    let at = until_shipped(site);
    case.source.unset("/roles/dev/params");
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());
    sh(site, "rm -r state");
    assert_says(&site.run("promote", &["--at", &at]), 2, &["journal"]);
    receipt(&site.run(
        "promote",
        &["--at", &at, "--identity", "identity", "--json"],
    ));
    assert!(replica.keys("/roles/").contains("/roles/dev/params"));

    // From now on the replica is the cluster.
    replica.set("/apps/after", "{}");
    site.done("backup", &[]);
    sh(
        site,
        "mv replica away; mkdir replica; head -c 8192 /dev/urandom > replica/sqlite.db",
    );
    let refused = site.run("backup", &[]);
    assert!(
        refused.code != Some(0) && refused.stderr.contains("replica/sqlite.db"),
        "{}",
        refused.stderr
    );
    sh(site, "rm -r replica; mv away replica");
    replica.assert_in(&case.restored(&[]));
}

#[test]
#[ignore = "make test-long"]
fn a_gap_a_lost_journal_and_a_new_recipient_each_begin_a_new_series() {
    let case = BackupFixture::new("series", "sqlite", None, "");
    let (RouteSide::Sqlite(db), site) = (&case.source, &case.site) else {
        unreachable!()
    };
    case.start().kill();
    for step in ["gap", "journal", "recipient"] {
        ["a", "b"]
            .iter()
            .for_each(|key| case.source.set(&format!("/apps/{step}-{key}"), "{}"));
        match step {
            "gap" => db.run("delete from events where id < (select max(id) from events)"),
            "journal" => drop(sh(site, "rm -r state")),
            _ => {
                assert_says(
                    &case.read("history", &["--since", "1h"]),
                    0,
                    &["role/gap", "role/journal", "may be missing"],
                );
                sh(site, "rm identity");
                site.configure(&case.yaml.replace(
                    "recipients: [",
                    &format!("recipients: [{}, ", site.recipient()),
                ));
            }
        }
        let _running = case.start();
        case.source.set(&format!("/roles/{step}/params"), "{}");
        until_shipped(site);
        case.source.assert_in(&case.restored(&[]));
    }
    assert_eq!(
        site.done("backup ls", &[])["snapshots"]
            .as_array()
            .unwrap()
            .len(),
        4
    );
    assert_says(&site.run("backup verify", &[]), 0, &["complete"]);
}

#[test]
#[ignore = "make test-long"]
fn a_transaction_of_several_objects_is_restored_whole_or_not_at_all() {
    let case = BackupFixture::new("large", "postgresql", None, "");
    let running = case.start();
    let before = case.source.dump(now_us());
    case.source.put_much(6_000, "/apps/middle");
    until_shipped(&case.site);
    running.kill();
    case.source.assert_in(&case.restored(&[]));
    let ends = "age -d -i identity $last | zstd -d | grep -c commit";
    sh(
        &case.site,
        &format!(
            "for last in $(ls -r bucket/log/*); do n=$({ends} || true); rm $last; [ $n = 0 ] || break; done"
        ),
    );
    assert_ne!(
        sh(&case.site, "find bucket/log -size +10k"),
        "",
        "the transaction's beginning is still there"
    );
    assert_same(&before, &case.restored(&[]).dump(now_us()));
}

#[test]
#[ignore = "make test-long"]
fn raw_tables_come_back_with_their_definitions() {
    let [source, sink] =
        ["raw_backed_up", "raw_restored"].map(|name| PgDb::empty(postgres::primary(), name));
    source.run(
        "create table t (id bigserial primary key, n int, large text); create table none (id int primary key);
         alter table t alter large set storage external; insert into t (n, large) values (1, repeat('x', 9000)), (2, null)",
    );
    let site = TestSite::new("raw-backup", "");
    site.timing("tables=300ms");
    let src = format!(
        "{{ type: postgresql, conn_string: {:?}, layout: raw, tables: ['public.*'] }}",
        source.url()
    );
    let uri = format!("file://{}/bucket", site.folder().display());
    site.configure(&format!(
        "name: raw_backup\nsrc: {src}\nbackup: {{ uri: '{uri}', recipients: [{}] }}",
        site.recipient()
    ));
    let running = site.start("run", &[]);
    until_shipped(&site);
    source.run("create table keyless (n int)");
    site.wait("a snapshot follows", PATIENCE, || {
        site.log().matches("has a new snapshot").count() > 1
    });
    until_shipped(&site);
    source.run("update t set n = 7, id = 9 where id = 1; delete from t where id = 2");
    until_shipped(&site);
    assert!(running.stop(PATIENCE).success());
    site.done("forget", &[]);
    assert_eq!(
        source.run("select count(*) from pg_replication_slots where database = current_database()"),
        "0"
    );
    let restored = site.run_alone(
        "restore",
        &["--from", &uri, "-i", "identity", "--to", &sink.url()],
    );
    assert_says(
        &restored,
        0,
        &["the source did not stream them: public.keyless"],
    );
    let rows = "select md5(t::text), (select count(*) from none) from t";
    assert_eq!(source.run(rows), sink.run(rows));
}

#[test]
fn init_shows_the_identity_once_and_lists_the_files() {
    let site = TestSite::new("init-backup", "");
    let source = side(&site, "sqlite", "backend", Some(&cluster_items()));
    let folder = site.folder().display();
    let yaml = format!(
        "teleport: {{ data_dir: {folder} }}\nproxy_service: {{ https_keypairs: [{{ key_file: {folder}/tls.key }}] }}"
    );
    sh(
        &site,
        &format!(
            "rm clone.yaml; mkdir log; touch license.pem tls.key; echo '{yaml}' > teleport.yaml"
        ),
    );
    let init = |more: &[&str]| {
        site.run_alone(
            "init",
            &[&["--teleport-config", "teleport.yaml", "--backup-to"], more].concat(),
        )
    };
    let bucket = init(&[
        "s3://safe/cluster?region=eu-west-1",
        "--standby",
        "/mnt/standby",
    ]);
    assert_says(
        &bucket,
        0,
        &[
            "put-object-lock-configuration --bucket safe",
            "s3:PutObject",
            "backup:",
        ],
    );
    assert!(!bucket.stdout.contains("AGE-SECRET") && !bucket.stderr.contains("Delete"));

    let shown = event(
        &init(&[
            &format!("file://{folder}/bucket"),
            "-o",
            "clone.yaml",
            "--json",
        ]),
        "backup",
    );
    for file in ["license.pem", "teleport.yaml", "tls.key"] {
        assert!(
            shown["files"]
                .as_array()
                .unwrap()
                .contains(&json!(format!("{folder}/{file}"))),
            "{file}"
        );
    }
    assert_eq!(
        sh(&site, "grep -rl --exclude='*.log' AGE-SECRET . || true"),
        ""
    );
    fs::write(
        site.folder().join("identity"),
        shown["identity"].as_str().unwrap(),
    )
    .unwrap();
    site.done("backup", &[]);
    let keys = sh(
        &site,
        "age -d -i identity bucket/snapshots/*/* | zstd -d | jq -r .key",
    );
    assert_eq!(
        Vec::from_iter(source.keys("")),
        Vec::from_iter(keys.lines())
    );
}

#[test]
fn a_restore_creates_its_database_once_it_has_something_to_write() {
    let case = BackupFixture::new("new-database", "sqlite", None, "");
    let server = postgres::primary();
    case.start().kill();
    let sink = PgDb {
        server,
        name: "made_by_restore".into(),
    };
    assert_says(
        &case.read("restore", &["--to", &sink.url(), "--at", "1h"]),
        2,
        &["out of range"],
    );
    assert!(server.try_psql(&sink.name, "select").is_err());
    assert_says(&case.read("restore", &["--to", &sink.url()]), 0, &[]);
    case.source.assert_in(&RouteSide::Pg(sink.into()));
}

#[test]
#[ignore = "make test-long"]
fn an_undo_from_a_backup_alone_sees_the_latest_change_or_is_refused() {
    let case = BackupFixture::new("undo", "sqlite", None, "");
    let running = case.start();
    let before = until_shipped(&case.site);
    let undo = || case.read("show", &["--changed", "--at", &before]);
    assert_says(&undo(), 0, &["Nothing was deleted"]);

    case.source.unset("/roles/dev/params");
    assert_says(&undo(), 0, &[r#""name": "dev""#]);
    running.kill();
    assert_says(&undo(), 2, &["the backup ends at"]);
}

#[test]
fn a_snapshot_that_is_completed_during_a_restore_is_not_called_damaged() {
    let case = BackupFixture::new("overtaken", "sqlite", None, "");
    let site = &case.site;
    case.back_up();

    let copy = site.folder().join("copy");
    let to = format!("sqlite://{}", copy.display());
    let restore = site.command("restore", &["--identity", "identity", "--to", &to]);
    let restoring = site.spawn_until(restore, "backup-parts-listed", 1);

    case.source.set("/apps/later", "{}");
    case.back_up();
    restoring.thaw();

    assert!(restoring.ended(PATIENCE).success(), "{}", site.log());
    case.source.assert_in(&RouteSide::sqlite(&copy, None));
}
