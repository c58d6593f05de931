//! P16: capture, brake and backup need no replica, and only production adds to its backup.

use driftless_testkit::etcd::{FaultProxy, NetworkFault};
use driftless_testkit::etcd_backend;
use driftless_testkit::program::TestSite;
use driftless_testkit::s3::S3Server;
use driftless_testkit::teleport::{assert_same, now_us};
use driftless_testkit::until::{PATIENCE, until};
use jiff::{SignedDuration, Timestamp};

use crate::support::backup::{BackupFixture, REPLICA, ROLE, sh, until_shipped};
use crate::support::brake::{held, side, user};
use crate::support::cluster::cluster_items;
use crate::support::output::{
    advised_time, assert_says, follow_advice, receipt, remedy_of, result_of_remedy, type_command,
};
use crate::support::route_side::RouteSide;

fn purge_users(case: &BackupFixture) {
    (0..12).for_each(|n| case.source.unset(&user(n)));
}

#[test]
#[ignore = "make test-long"]
fn a_process_that_starts_without_its_replica_ships_and_the_replica_follows_later() {
    for backend in ["sqlite", "postgresql", "etcd", "dynamodb"] {
        let case = BackupFixture::new(&format!("away_{backend}"), backend, None, "");
        let site = &case.site;
        let replica = side(site, "etcd", "away", None);
        site.configure(&format!("{}dst: {}", case.yaml, replica.yaml()));
        site.timing("answer=3s");
        let running = case.start();
        site.until_caught_up(PATIENCE);
        assert!(running.stop(PATIENCE).success());

        replica.way().set(NetworkFault::Cut);
        case.source.set("/apps/stopped", "{}");
        let _running = site.start("run", &[]);
        site.wait("it captures", PATIENCE, || {
            site.log().contains("without the replica")
        });
        case.source.set("/apps/alone", "{}");
        until_shipped(site);
        case.source.assert_in(&case.restored(&[]));

        replica.way().set(NetworkFault::Fair);
        site.until_caught_up(PATIENCE);
        case.source.assert_in(&replica);
    }
}

#[test]
#[ignore = "make test-long"]
fn a_new_pod_ships_while_its_replica_refuses_it() {
    let dst = "dst: { type: sqlite, path: {site}/disk/replica }";
    let case = BackupFixture::new("refused_pod", "sqlite", None, dst);
    let site = &case.site;
    let running = case.start();
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());

    sh(site, "rm -r state; mv disk away; touch disk");
    case.source.set("/apps/alone", "{}");
    let mut running = site.start("run", &[]);
    site.wait("it captures", PATIENCE, || {
        assert!(running.is_running(), "{}", site.log());
        site.log().contains("without the replica")
    });
    until_shipped(site);
    case.source.assert_in(&case.restored(&[]));

    sh(site, "rm disk; mv away disk");
    site.until_caught_up(PATIENCE);
    let replica = RouteSide::sqlite(&site.folder().join("disk/replica"), None);
    case.source.assert_in(&replica);
    assert!(running.stop(PATIENCE).success());

    // A path that no process has used is a mistake in the file.
    sh(site, "rm -r state; touch typo");
    site.configure(&case.yaml.replace("/disk/", "/typo/"));
    assert_says(&site.run("run", &[]), 2, &["typo"]);
}

#[test]
#[ignore = "make test-long"]
fn a_replica_that_is_older_than_the_backup_gets_its_changes_on_any_pod() {
    for backend in ["sqlite", "postgresql", "etcd", "dynamodb"] {
        let case = BackupFixture::new(&format!("outdated_{backend}"), backend, None, "");
        let site = &case.site;
        let replica = side(site, "etcd", "outdated", None);
        site.configure(&format!("{}dst: {}", case.yaml, replica.yaml()));
        site.timing("takeover=1s,owner_watch=200ms");
        let running = case.start();
        site.until_caught_up(PATIENCE);

        replica.way().set(NetworkFault::Cut);
        case.source.unset(&user(0));
        until_shipped(site);
        running.kill();
        replica.way().set(NetworkFault::Fair);

        // This pod's journal has the change.
        let dry_run = || site.run("promote", &["--source-lost", "--dry-run"]);
        assert_says(&dry_run(), 0, &[]);

        // A snapshot on demand begins another series.
        case.back_up();
        sh(site, "rm -r state");
        let why = "lacks changes that the backup has";
        assert_says(&dry_run(), 2, &[why]);
        let refused = site.run("promote", &["--source-lost"]);
        assert_says(&refused, 2, &[why]);

        assert_says(&follow_advice(site, &refused, &[]), 0, &["PROMOTED"]);
        case.source.assert_in(&replica);
    }
}

#[test]
#[ignore = "make test-long"]
fn a_new_pod_waits_for_a_slow_backup_before_it_promotes_and_does_without_a_silent_one() {
    let s3 = S3Server::start();
    s3.create("slow");
    let way = FaultProxy::to(s3.port);
    let [direct, slow] = [s3.port, way.port].map(|port| format!(":{port}"));
    let uri = s3.uri("slow").replace(&direct, &slow);
    let case = BackupFixture::new("slow_backup", "sqlite", Some(uri), REPLICA);
    let site = &case.site;
    let running = case.start();
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());

    case.source.unset(&user(0));
    case.back_up();
    sh(site, "rm -r state");
    way.set(NetworkFault::Silent);

    site.timing("answer=2s,progress=2s,takeover=1s,owner_watch=200ms");
    let dry_run = site.run("promote", &["--source-lost", "--dry-run"]);
    assert_says(&dry_run, 0, &["whether the backup is newer"]);

    site.timing("progress=2m");
    let before = site.log().len();
    let mut promote = site.start("promote", &["--source-lost"]);
    site.wait("it waits for the backup", PATIENCE, || {
        assert!(promote.is_running(), "{}", site.log());
        site.log()[before..].contains("the backup is slow")
    });
    way.set(NetworkFault::Fair);

    assert_eq!(promote.ended(PATIENCE).code(), Some(2));
    assert!(site.log().contains("may be older than the backup"));
}

#[test]
#[ignore = "make test-long"]
fn changes_that_the_backup_has_only_in_a_snapshot_are_not_lost_in_a_failover() {
    for backend in ["sqlite", "postgresql", "etcd", "dynamodb"] {
        let case = BackupFixture::new(&format!("unseen_gap_{backend}"), backend, None, "");
        let site = &case.site;
        let replica = side(site, "etcd", "unseen_gap", None);
        site.configure(&format!("{}dst: {}", case.yaml, replica.yaml()));
        site.timing("answer=3s,takeover=1s,owner_watch=200ms,leave=1s");
        let running = case.start();
        site.until_caught_up(PATIENCE);
        assert!(running.stop(PATIENCE).success());

        replica.way().set(NetworkFault::Cut);
        case.source.make_gap("/apps/in-the-gap");
        let running = site.start("run", &[]);
        site.wait("it captures", PATIENCE, || {
            site.log().contains("without the replica")
        });
        until_shipped(site);
        running.kill();
        replica.way().set(NetworkFault::Fair);
        site.timing("answer=60s");

        let why = "lacks changes that the backup has";
        let dry_run = || site.run("promote", &["--source-lost", "--dry-run"]);
        assert_says(&dry_run(), 2, &[why]);

        // A bucket may be lost with its region, and must not keep the cluster down.
        sh(site, "rm -r state; mv bucket away");
        assert_says(&dry_run(), 0, &["whether the backup is newer"]);
        sh(site, "mv -T away bucket");

        let refused = site.run("promote", &["--source-lost"]);
        assert_says(&refused, 2, &[why]);
        assert_says(&follow_advice(site, &refused, &[]), 0, &["PROMOTED"]);
        case.source.assert_in(&replica);
    }
}

#[test]
#[ignore = "make test-long"]
fn a_new_pod_knows_which_purge_in_the_backup_was_accepted() {
    let case = BackupFixture::new("accepted_elsewhere", "sqlite", None, "");
    let site = &case.site;
    let replica = side(site, "etcd", "accepted_elsewhere", None);
    site.configure(&format!("{}dst: {}", case.yaml, replica.yaml()));
    site.timing("takeover=1s,owner_watch=200ms");
    case.source.set(&user(12), r#"{"kind":"user"}"#);
    let running = case.start();
    site.until_caught_up(PATIENCE);

    purge_users(&case);
    site.until("it holds", PATIENCE, |status| status["state"] == "held");
    until_shipped(site);
    site.done("resume", &[]);
    site.until_caught_up(PATIENCE);
    until("the backup has the consent", || {
        case.restored(&[]).keys(&user(0)).is_empty()
    });

    replica.way().set(NetworkFault::Cut);
    case.source.set("/apps/later", "{}");
    until_shipped(site);
    running.kill();
    replica.way().set(NetworkFault::Fair);
    sh(site, "rm -r state");

    let refused = site.run("promote", &["--source-lost"]);
    assert_says(&follow_advice(site, &refused, &[]), 0, &["PROMOTED"]);
    case.source.assert_in(&replica);
}

#[test]
#[ignore = "make test-long"]
fn a_receipt_does_not_claim_the_state_of_the_time_at_which_the_damage_was_read() {
    let case = BackupFixture::new("read_time", "etcd", None, REPLICA);
    let site = &case.site;
    let _running = case.start();
    site.until_caught_up(PATIENCE);
    let replica = RouteSide::sqlite(&site.folder().join("replica"), None);
    let good = replica.dump(now_us());

    case.source.unset(&user(0));
    let damaged = Timestamp::now();
    purge_users(&case);
    site.until("it holds", PATIENCE, |status| status["state"] == "held");

    let refused = site.run("promote", &["--at", &until_shipped(site), "--json"]);
    assert!(remedy_of(&refused, 0).starts_with("driftless promote"));
    let receipt = result_of_remedy(site, &refused, 0);

    assert!(receipt["at"].is_null(), "{receipt}");
    let complete: Timestamp = receipt["last_change"].as_str().unwrap().parse().unwrap();
    assert!(complete < damaged, "{receipt}");
    assert_same(&good, &replica.dump(now_us()));
}

#[test]
#[ignore = "make test-long"]
fn damage_that_may_be_older_than_the_backup_is_undone_back_to_its_first_state() {
    let case = BackupFixture::new("young_backup", "sqlite", None, REPLICA);
    let site = &case.site;
    let lines = case.yaml.lines();
    let no_backup: Vec<_> = lines.filter(|line| !line.starts_with("backup")).collect();
    site.configure(&no_backup.join("\n"));
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    // The damage begins before the backup does.
    case.source.set(&user(0), "garbage");
    site.until_caught_up(PATIENCE);
    site.configure(&case.yaml);
    case.back_up();
    let good = case.source.dump(now_us());

    case.source.set("/roles/dev/params", "garbage");
    site.until_caught_up(PATIENCE);
    case.source.set("/authorities/host/example.com", "garbage");
    held(site);
    assert!(running.stop(PATIENCE).success());
    sh(site, "rm -r state/young_backup/journal");

    let refused = site.run("promote", &["--source-lost", "--identity", "identity"]);
    assert_says(&follow_advice(site, &refused, &[]), 0, &["PROMOTED"]);
    let replica = RouteSide::sqlite(&site.folder().join("replica"), None);
    assert_same(&good, &replica.dump(now_us()));
}

/// Checks that `promote` objects to the replica, and that its advice brings what the lost source had.
fn assert_recovers_from_the_backup(case: &BackupFixture, replica: &RouteSide, why: &str) {
    let site = &case.site;
    case.source.way().set(NetworkFault::Cut);

    let dry_run = site.run("promote", &["--source-lost", "--dry-run"]);
    assert_says(&dry_run, 2, &[why]);
    let refused = site.run("promote", &["--source-lost"]);
    assert_says(&refused, 2, &[why]);

    assert_says(&follow_advice(site, &refused, &[]), 0, &[]);
    assert_says(&site.run("gate", &[]), 0, &[]);
    case.source.assert_in(replica);
}

#[test]
#[ignore = "make test-long"]
fn changes_that_only_a_backup_on_demand_has_are_not_lost_in_a_failover() {
    for pod in ["same", "new"] {
        let case = BackupFixture::new(&format!("demand_{pod}_pod"), "etcd", None, REPLICA);
        let site = &case.site;
        site.timing("takeover=1s,owner_watch=200ms");
        let running = case.start();
        site.until_caught_up(PATIENCE);
        assert!(running.stop(PATIENCE).success());

        case.source.unset(&user(0));
        case.back_up();
        if pod == "new" {
            sh(site, "rm -r state");
        }

        let replica = RouteSide::sqlite(&site.folder().join("replica"), None);
        assert_recovers_from_the_backup(&case, &replica, "may be older than the backup");
    }
}

#[test]
#[ignore = "make test-long"]
fn a_backup_on_demand_counts_in_a_failover_although_the_next_one_has_found_damage() {
    let case = BackupFixture::new("demand_then_purge", "etcd", None, REPLICA);
    let site = &case.site;
    let running = case.start();
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());

    case.source.unset("/roles/dev/params");
    case.back_up();
    let good = case.source.lines();
    purge_users(&case);
    site.run("backup", &[]);
    case.source.way().set(NetworkFault::Cut);

    let refused = site.run("promote", &["--source-lost"]);
    assert_says(&follow_advice(site, &refused, &[]), 0, &["PROMOTED"]);
    let replica = RouteSide::sqlite(&site.folder().join("replica"), None);
    etcd_backend::assert_near(&good, &replica.lines(), false);
}

#[test]
#[ignore = "make test-long"]
fn a_copy_that_never_followed_the_stream_is_held_against_the_backup() {
    for (made_by, why) in [
        ("clone", "may be older than the backup"),
        ("others", "no pipeline has filled the destination"),
    ] {
        let case = BackupFixture::new(&format!("copy_by_{made_by}"), "etcd", None, "");
        let site = &case.site;
        let items = (made_by == "others").then(cluster_items);
        let replica = RouteSide::sqlite(&site.folder().join("replica"), items.as_deref());
        let with_replica = format!("{}dst: {}", case.yaml, replica.yaml());
        if made_by == "clone" {
            site.configure(&with_replica);
            site.done("clone", &[]);
        }

        site.configure(&case.yaml);
        case.source.unset(&user(0));
        assert!(case.start().stop(PATIENCE).success());

        site.configure(&with_replica);
        assert_recovers_from_the_backup(&case, &replica, why);
    }
}

#[test]
#[ignore = "make test-long"]
fn promote_names_the_ways_on_if_the_promoted_side_is_lost_before_a_failback() {
    for (remedy, keeps_changes) in [(0, true), (1, false)] {
        let case = BackupFixture::new(&format!("lost_again_{remedy}"), "sqlite", None, "");
        let site = &case.site;
        let promoted = side(site, "etcd", "lost_again", None);
        site.configure(&format!("{}dst: {}", case.yaml, promoted.yaml()));
        let running = case.start();
        site.until_caught_up(PATIENCE);
        assert!(running.stop(PATIENCE).success());

        assert_says(&site.run("promote", &[]), 0, &["PROMOTED"]);
        promoted.set("/apps/later", "{}");
        case.back_up();
        promoted.way().set(NetworkFault::Cut);
        sh(site, "rm -r state");

        let failed = site.run("promote", &["--source-lost", "--json"]);
        assert_says(&failed, 1, &["has no replica"]);
        let command = remedy_of(&failed, remedy);
        let more = keeps_changes.then_some("--identity=identity");

        let done = type_command(site, &command, more.as_slice());
        assert_says(&done, 0, &[]);
        assert_eq!(done.stdout.contains("this abandons"), !keeps_changes);
        assert_eq!(
            case.source.keys("/apps/later").len(),
            usize::from(keeps_changes)
        );
    }
}

#[test]
#[ignore = "make test-long"]
fn a_purge_between_two_pods_is_held_and_later_changes_are_shipped() {
    for (name, more) in [("pod_change", REPLICA), ("pod_change_alone", "")] {
        let case = BackupFixture::new(name, "sqlite", None, more);
        let RouteSide::Sqlite(db) = &case.source else {
            unreachable!()
        };
        let running = case.start();
        case.site.until("it is consistent", PATIENCE, |status| {
            status["consistent"] == true
        });
        assert!(running.stop(PATIENCE).success());
        let good = case.source.dump(now_us());

        sh(&case.site, "rm -r state");
        purge_users(&case);
        db.run("delete from events where id < (select max(id) from events)");
        let _running = case.start();
        case.source.set("/apps/later", "{}");
        until_shipped(&case.site);

        assert_same(&good, &case.restored(&[]).dump(now_us()));
        case.source.assert_in(&case.restored(&["--at", "end"]));
    }
}

#[test]
#[ignore = "make test-long"]
fn a_journal_that_has_ended_is_not_restored_in_place_even_if_its_timeline_is_named() {
    let case = BackupFixture::new("ended_alone", "sqlite", None, "");
    let site = &case.site;
    assert!(case.start().stop(PATIENCE).success());

    case.source.set("/apps/later", "{}");
    TestSite::new("other-pod", &case.yaml).done("backup", &[]);
    let newest = case.source.dump(now_us());

    let in_place = ["--to", "src", "--force", "--servers-stopped"];
    for timeline in [&[][..], &["--timeline", "1"]] {
        let refused = site.run("restore", &[&in_place, timeline].concat());
        assert_says(&refused, 2, &["the cluster has gone on", "--identity"]);
        assert_same(&newest, &case.source.dump(now_us()));
    }

    site.done("restore", &[&in_place[..], &["-i", "identity"]].concat());
    assert_same(&newest, &case.source.dump(now_us()));
}

#[test]
#[ignore = "make test-long"]
fn resume_does_not_accept_a_wipe_unasked() {
    let case = BackupFixture::new("wiped_alone", "sqlite", None, "");
    let _running = case.start();
    let good = case.source.dump(now_us());
    case.source
        .keys("/")
        .iter()
        .for_each(|key| case.source.unset(key));
    until_shipped(&case.site);

    assert_says(&case.site.run("resume", &[]), 2, &["--replace-copy"]);
    assert_same(&good, &case.restored(&[]).dump(now_us()));
}

#[test]
fn a_rehearsal_with_the_file_of_production_is_a_branch_until_it_is_declared() {
    let case = BackupFixture::new("rehearsed", "sqlite", None, "");
    case.back_up();
    let copy = case.restored(&[]);
    copy.set("/apps/rehearsal", "{}");

    let rehearsal = TestSite::new(
        "rehearsal",
        &case.yaml.replace(&case.source.yaml(), &copy.yaml()),
    );
    let _running = rehearsal.start("run", &[]);
    until_shipped(&rehearsal);
    let (done, restored) = case.restore(&[]);
    case.source.assert_in(&restored);
    assert_says(&done, 0, &["has its own branch"]);
    assert!(rehearsal.log().contains("driftless backup --production"));

    let before = case.back_up();
    rehearsal.done("backup", &["--production"]);
    copy.set("/apps/declared", "{}");
    until_shipped(&rehearsal);
    case.source.assert_in(&case.restored(&["--at", &before]));

    assert_says(&case.site.run("backup", &[]), 0, &["as a branch"]);
    copy.assert_in(&case.restored(&[]));
}

#[test]
#[ignore = "make test-long"]
fn revisions_that_an_etcd_uses_again_continue_no_old_history() {
    let case = BackupFixture::new("reused", "etcd", None, REPLICA);
    let site = &case.site;
    let RouteSide::Etcd(db, _) = &case.source else {
        unreachable!()
    };
    let replica = RouteSide::sqlite(&site.folder().join("replica"), None);

    let mut old_revision = 0;
    db.server.restore_after(&[], || {
        let running = case.start();
        (0..40).for_each(|n| case.source.set("/apps/count", &n.to_string()));
        site.until_caught_up(PATIENCE);
        until_shipped(site);
        assert!(running.stop(PATIENCE).success());
        old_revision = db.server.revision();
    });

    site.done("promote", &["--source-lost"]);
    replica.set("/locks/new", r#"{"kind":"lock"}"#);
    replica.unset(&user(0));
    site.done("failback", &[]);
    let _running = case.start();
    while db.server.revision() <= old_revision {
        db.server.put("/elsewhere", "x");
    }

    site.done("promote", &[]);
    site.done("failback", &[]);
    case.source.set("/apps/last", "{}");
    until_shipped(site);
    case.source.assert_in(&case.restored(&[]));
}

#[test]
#[ignore = "make test-long"]
fn a_time_within_a_backlog_of_sqlite_is_refused() {
    let case = BackupFixture::new("backlog", "sqlite", None, "");
    assert!(case.start().stop(PATIENCE).success());
    case.source.unset("/roles/dev/params");
    let at = Timestamp::now() + SignedDuration::from_secs(1);
    until("the clock moves on", || Timestamp::now() > at);
    case.source.set("/apps/later", "{}");
    let _running = case.start();

    let options = ["role/dev", "--at", &at.to_string()];
    for refused in [case.site.run("show", &options), case.read("show", &options)] {
        assert_says(&refused, 2, &["is unknown"]);
        let earlier = refused
            .stderr
            .split("give ")
            .nth(1)
            .unwrap()
            .split(',')
            .next()
            .unwrap();
        assert_says(
            &case.read("show", &["role/dev", "--at", earlier]),
            0,
            &["logins"],
        );
    }
}

#[test]
#[ignore = "make test-long"]
fn resume_reaches_the_backup_without_a_process() {
    let case = BackupFixture::new("resumed", "sqlite", None, "");
    case.back_up();
    purge_users(&case);
    case.back_up();

    case.site.done("resume", &[]);
    case.source.assert_in(&case.restored(&[]));
}

#[test]
#[ignore = "make test-long"]
fn the_path_of_a_silent_production_is_only_a_copy_on_another_host() {
    let mut case = BackupFixture::new("namesake", "sqlite", None, "");
    case.back_up();
    let good = case.source.dump(now_us());
    sh(&case.site, "rm -r namesake");
    case.site.timing("backup=1ms");
    case.site.start_within(
        [
            "unshare",
            "-ru",
            "sh",
            "-c",
            r#"hostname lab; exec "$0" "$@""#,
        ]
        .map(String::from)
        .into(),
    );

    let options = [
        "--to",
        &format!("sqlite://{}/namesake", case.site.folder().display()),
        "--servers-stopped",
    ];
    assert_says(&case.read("restore", &options[..2]), 0, &["This is a copy"]);
    sh(&case.site, "rm -r namesake");
    let declared = case.read("restore", &options);
    assert_says(&declared, 0, &[]);
    assert!(
        !declared.stdout.contains("This is a copy"),
        "{}",
        declared.stdout
    );
    assert_same(&good, &case.source.dump(now_us()));
}

#[test]
#[ignore = "make test-long"]
fn after_a_purge_in_a_backlog_the_receipt_claims_no_later_time_than_the_replica_has() {
    for (backend, filter) in [("sqlite", ""), ("sqlite", "drop: [presence]"), ("etcd", "")] {
        let case = BackupFixture::new(
            &format!("dated_{backend}{}", filter.len()),
            backend,
            None,
            &format!("{REPLICA}\n{filter}"),
        );
        let site = &case.site;
        let running = case.start();
        site.until_caught_up(PATIENCE);
        assert!(running.stop(PATIENCE).success());

        let [_, written] = ["/nodes/default/first", "/apps/good"].map(|key| {
            case.source.set(key, "{}");
            let written = Timestamp::now();
            until("the clock moves on", || {
                Timestamp::now() > written + SignedDuration::from_millis(200)
            });
            written
        });
        purge_users(&case);
        let purged = Timestamp::now();
        let _running = case.start();
        held(site);

        let receipt = receipt(&site.run("promote", &["--source-lost", "--json"]));
        let claimed: Timestamp = receipt["last_change"].as_str().unwrap().parse().unwrap();
        let replica = RouteSide::sqlite(&site.folder().join("replica"), None);
        assert!(replica.keys("/").contains(&user(0)));
        if backend == "etcd" {
            assert_eq!(replica.keys("/apps/good").len(), 1);
            assert!(claimed < purged, "{receipt}");
        } else {
            assert!(claimed < written, "{receipt}");
        }
    }
}

#[test]
#[ignore = "make test-long"]
fn damage_that_begins_between_two_pods_leads_to_the_last_state_of_the_first() {
    let case = BackupFixture::new("between_pods", "sqlite", None, REPLICA);
    let site = &case.site;
    let running = case.start();
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());
    let good = case.source.dump(now_us());

    sh(site, "rm -r state");
    (0..2).for_each(|n| case.source.unset(&user(n)));
    let _running = case.start();
    site.until_caught_up(PATIENCE);
    (2..12).for_each(|n| case.source.unset(&user(n)));
    held(site);

    let refused = site.run("promote", &["--source-lost", "-i", "identity"]);
    assert_says(&refused, 2, &["For the last state before it"]);
    let at = advised_time(&refused);
    site.done("promote", &["--at", at, "-i", "identity"]);
    assert_same(
        &good,
        &RouteSide::sqlite(&site.folder().join("replica"), None).dump(now_us()),
    );
}

#[test]
#[ignore = "make test-long"]
fn a_backlog_of_etcd_that_only_a_promotion_has_read_is_a_pause_too() {
    let case = BackupFixture::new("open_pause", "etcd", None, REPLICA);
    let site = &case.site;
    site.timing("backup=500ms,tick=200ms");
    let running = case.start();
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());
    purge_users(&case);
    let at = Timestamp::now() + SignedDuration::from_secs(2);
    until("the clock moves on", || Timestamp::now() > at);

    // The brake may end the capture before that has recorded a head of the source.
    sh(site, "cp state/open_pause/state.json unobserved");
    assert_says(&site.run("promote", &[]), 2, &["users were deleted"]);
    sh(site, "cp unobserved state/open_pause/state.json");
    assert_says(
        &site.run("show", &["user/u0", "--at", &at.to_string()]),
        2,
        &["is unknown"],
    );
}

#[test]
#[ignore = "make test-long"]
fn the_first_copy_into_a_new_replica_accepts_no_disaster() {
    for (name, lost) in [
        ("new_replica", "replica"),
        ("new_everything", "replica state"),
        ("copied_elsewhere", "replica state"),
    ] {
        let case = BackupFixture::new(name, "sqlite", None, REPLICA);
        let site = &case.site;
        let catch_up = || {
            let running = case.start();
            site.until_caught_up(PATIENCE);
            until_shipped(site);
            running
        };
        assert!(catch_up().stop(PATIENCE).success());
        let good = case.source.dump(now_us());

        sh(site, &format!("rm -r {lost}"));
        purge_users(&case);
        if name == "copied_elsewhere" {
            // This pod makes the copy, and dies before it reaches the bucket.
            sh(site, "mv bucket away; touch bucket");
            let running = site.start("run", &[]);
            site.until_caught_up(PATIENCE);
            running.kill();
            sh(site, "rm -r bucket state; mv away bucket");
        }
        assert!(catch_up().stop(PATIENCE).success());
        assert_same(&good, &case.restored(&[]).dump(now_us()));
        if lost == "replica" {
            assert_same(
                &good,
                &case.restored_from_journal("from-journal").dump(now_us()),
            );
        }

        // The next pod knows it only from the backup.
        sh(site, "rm -r state");
        let _running = catch_up();
        assert_same(&good, &case.restored(&[]).dump(now_us()));
        site.wait("the status asks for consent", PATIENCE, || {
            site.run("status", &[]).stdout.contains("driftless resume")
        });
        assert_says(&site.run("status", &[]), 0, &["driftless resume"]);

        let promote = || site.run("promote", &["--source-lost", "--dry-run"]);
        assert_says(&promote(), 2, &["too late"]);

        assert_says(&site.run("resume", &[]), 0, &[]);
        assert_says(&promote(), 0, &[]);
        until_shipped(site);
        case.source.assert_in(&case.restored(&[]));
    }
}

#[test]
#[ignore = "make test-long"]
fn a_replica_that_has_lost_the_same_items_accepts_no_disaster() {
    for (name, prefix) in [("both_wiped", "/"), ("both_purged", "/web/users/")] {
        let case = BackupFixture::new(name, "sqlite", None, REPLICA);
        let site = &case.site;
        let running = case.start();
        site.until_caught_up(PATIENCE);
        assert!(running.stop(PATIENCE).success());
        let good = case.source.dump(now_us());

        let replica = RouteSide::sqlite(&site.folder().join("replica"), None);
        for key in case.source.keys(prefix) {
            replica.unset(&key);
            case.source.unset(&key);
        }
        let _running = case.start();
        site.wait("the replica has passed the damage", PATIENCE, || {
            site.status()["consistent"] == true
        });
        until_shipped(site);
        assert_same(&good, &case.restored(&[]).dump(now_us()));

        assert_same(
            &good,
            &case.restored_from_journal("from-journal").dump(now_us()),
        );
    }
}

#[test]
#[ignore = "make test-long"]
fn a_promotion_takes_no_purge_of_both_sites_unasked() {
    for (name, accepts) in [
        ("both_shipped", false),
        ("both_accepted", true),
        ("both_new_pod", false),
        ("both_no_backup", false),
        ("both_unread", false),
    ] {
        let case = BackupFixture::new(name, "sqlite", None, REPLICA);
        let site = &case.site;
        let catch_up = || {
            let running = case.start();
            site.until_caught_up(PATIENCE);
            until_shipped(site);
            assert!(running.stop(PATIENCE).success());
        };
        catch_up();

        let replica = RouteSide::sqlite(&site.folder().join("replica"), None);
        (0..12).for_each(|n| replica.unset(&user(n)));
        purge_users(&case);
        if name != "both_unread" {
            catch_up();
        }
        let mut identity = &[][..];
        match name {
            "both_new_pod" => {
                sh(site, "rm -r state");
                identity = &["-i", "identity"];
            }
            "both_no_backup" => drop(sh(site, "rm -r bucket")),
            _ => {}
        }

        assert_says(&site.run("promote", &[]), 2, &["too late", "users"]);
        let refused = site.run("promote", &["--source-lost"]);
        assert_says(&refused, 2, &["too late", "users"]);

        let advice = refused
            .stderr
            .lines()
            .filter_map(|line| line.split_once("driftless promote "));
        let (_, advised) = Vec::from_iter(advice)[usize::from(accepts)];
        let options: Vec<_> = advised.split(' ').take(2 + usize::from(accepts)).collect();
        site.done("promote", &[&options, identity].concat());
        assert_eq!(replica.keys("/").contains(&user(0)), !accepts, "{name}");
    }
}

#[test]
#[ignore = "make test-long"]
fn consent_to_a_purge_covers_stragglers_and_no_second_purge() {
    let case = BackupFixture::new("purged_twice", "sqlite", None, REPLICA);
    let site = &case.site;
    let role = |n: usize| format!("/roles/team-{n}/params");
    (0..60).for_each(|n| case.source.set(&role(n), ROLE));
    let running = case.start();
    site.until_caught_up(PATIENCE);

    (0..13).for_each(|n| case.source.unset(&role(n)));
    held(site);
    site.done("resume", &[]);
    site.until_caught_up(PATIENCE);
    case.source.unset(&role(13));
    site.until_caught_up(PATIENCE);
    until_shipped(site);
    assert!(running.stop(PATIENCE).success());
    case.source.assert_in(&case.restored(&[]));
    case.source
        .assert_in(&case.restored_from_journal("after-one"));

    // The replica loses them too, so its brake sees nothing.
    let replica = RouteSide::sqlite(&site.folder().join("replica"), None);
    for key in (14..60).map(role) {
        replica.unset(&key);
        case.source.unset(&key);
    }
    let running = case.start();
    site.wait("the replica has passed the damage", PATIENCE, || {
        site.status()["consistent"] == true
    });
    until_shipped(site);
    assert!(running.stop(PATIENCE).success());

    for copy in [case.restored(&[]), case.restored_from_journal("after-two")] {
        let keys = copy.keys("/roles/");
        assert!((14..60).all(|n| keys.contains(&role(n))), "{keys:?}");
    }
}

#[test]
fn damage_soon_after_an_accepted_purge_is_undone_without_that_purge() {
    for (name, replica) in [("with", REPLICA), ("without", "")] {
        let case = BackupFixture::new(&format!("purged_{name}_replica"), "sqlite", None, replica);
        let site = &case.site;
        let role = |n: usize| format!("/roles/team-{n}/params");
        (0..14).for_each(|n| case.source.set(&role(n), ROLE));
        let _running = case.start();

        (0..14).for_each(|n| case.source.unset(&role(n)));
        until_shipped(site);
        if !replica.is_empty() {
            held(site);
        }
        site.done("resume", &["--yes"]);
        if !replica.is_empty() {
            site.until_caught_up(PATIENCE);
        }
        case.source.set("/apps/later", "{}");
        until_shipped(site);

        purge_users(&case);
        until_shipped(site);
        for copy in [case.restored(&[]), case.restored_from_journal("copy")] {
            assert!(copy.keys("/roles/team-").is_empty(), "{name} a replica");
            assert!(copy.keys("/apps/").contains("/apps/later"));
            assert!(copy.keys("/web/users/").contains(&user(11)));
        }
    }
}

#[test]
#[ignore = "make test-long"]
fn a_snapshot_of_etcd_has_the_damage_before_the_replica_has_read_it() {
    let case = BackupFixture::new("read_late", "etcd", None, REPLICA);
    let site = &case.site;
    let running = case.start();
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());
    let good = case.back_up();

    sh(site, "rm -r state");
    purge_users(&case);
    let damaged = case.back_up();
    assert_says(&site.run("promote", &[]), 2, &["the brake holds"]);

    for choice in [&["--source-lost"][..], &["--at", &damaged]] {
        let refused = site.run("promote", &[choice, &["-i", "identity"]].concat());
        assert_says(&refused, 2, &[&format!("--at {good}")]);
    }
    site.done("promote", &["--at", &good, "-i", "identity"]);
    let replica = RouteSide::sqlite(&site.folder().join("replica"), None);
    assert!(replica.keys("/").contains(&user(0)));
}

#[test]
#[ignore = "make test-long"]
fn records_that_dynamodb_repeats_after_a_restart_date_no_damage() {
    for pod in ["same", "new"] {
        let case = BackupFixture::new(&format!("repeated_{pod}"), "dynamodb", None, REPLICA);
        let site = &case.site;
        site.timing("takeover=1s,owner_watch=200ms");
        let later = Timestamp::now() + SignedDuration::from_secs(3);
        until("the clock moves on", || Timestamp::now() > later);
        let running = case.start();
        site.until_caught_up(PATIENCE);
        assert!(running.stop(PATIENCE).success());
        let copy = case.restored(&[]);
        case.source.assert_in(&copy);
        let good = copy.dump(now_us());

        if pod == "new" {
            sh(site, "rm -r state");
        }
        let _running = case.start();
        site.until_caught_up(PATIENCE);
        case.source
            .set("/authorities/host/example.com", "encrypted");
        held(site);
        until_shipped(site);

        assert_same(&good, &case.restored(&[]).dump(now_us()));
        site.done("promote", &["--source-lost", "--identity", "identity"]);
        let replica = RouteSide::sqlite(&site.folder().join("replica"), None);
        assert_same(&good, &replica.dump(now_us()));
    }
}
