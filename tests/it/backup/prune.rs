//! `backup prune`, and the beginning of what can be restored.

use driftless_testkit::program::CommandOutput;
use driftless_testkit::teleport::{assert_same, now_us};
use driftless_testkit::test_size::{figure, pick};
use driftless_testkit::until::{PATIENCE, until};
use jiff::Timestamp;
use serde_json::Value;

use crate::support::backup::{
    BackupFixture, REPLICA, beat, entry, locked, sh, until_rolled_up, until_shipped,
};
use crate::support::brake::user;
use crate::support::output::assert_says;
use crate::support::route_side::RouteSide;

/// A time that `status` has reported, and the items then.
type ReportedPoint = (String, Vec<String>);

fn next_point(case: &BackupFixture) -> ReportedPoint {
    case.source.set("/apps/step", &now_us().to_string());
    (until_shipped(&case.site), case.source.dump(now_us()))
}

fn assert_restores(case: &BackupFixture, (at, items): &ReportedPoint) {
    assert_same(items, &case.restored(&["--at", at]).dump(now_us()));
}

fn prune(case: &BackupFixture, options: &[&str]) -> CommandOutput {
    case.read("backup prune", &[&["--keep-within"], options].concat())
}

fn objects(case: &BackupFixture) -> String {
    sh(&case.site, "find bucket -type f | sort")
}

fn earliest(status: &Value) -> Option<Timestamp> {
    status["backup"]["earliest"].as_str()?.parse().ok()
}

#[test]
fn the_last_good_state_stays_and_a_hold_or_damage_stops_a_prune() {
    let case = BackupFixture::new("pruned", "sqlite", None, "");
    let first = case.back_up();
    let second = Timestamp::now().as_second();
    until("the clock moves on", || {
        Timestamp::now().as_second() > second
    });
    case.source.set("/apps/later", "{}");
    case.back_up();
    let all = objects(&case);

    assert_says(
        &case.site.run("backup prune", &["--keep-within", "0s"]),
        2,
        &["--identity"],
    );
    assert_says(
        &prune(&case, &["0s", "--dry-run"]),
        0,
        &["would remove 2 objects"],
    );
    assert_says(&prune(&case, &["1h"]), 0, &["removed 0 objects"]);
    sh(
        &case.site,
        "cp -a bucket sound; truncate -s -1 bucket/snapshots/*02-2*/*",
    );
    assert_says(
        &prune(&case, &["0s"]),
        1,
        &["is damaged", "nothing was removed"],
    );
    assert_eq!(objects(&case), all);

    sh(&case.site, "rm -r bucket; mv sound bucket");
    assert_says(&prune(&case, &["0s"]), 0, &["removed 2 objects"]);
    case.source.assert_in(&case.restored(&[]));
    assert_says(&case.restore(&["--at", &first]).0, 2, &["was pruned"]);

    (0..12).for_each(|n| case.source.unset(&user(n)));
    case.back_up();
    assert_says(&prune(&case, &["0s"]), 2, &["users were deleted"]);
}

#[test]
#[ignore = "make test-long"]
fn in_s3_a_prune_removes_versions_beside_a_writer_but_no_locked_ones() {
    let s3 = locked();
    s3.create("open");
    for bucket in ["open", "locked"] {
        let case = BackupFixture::new(
            bucket,
            "sqlite",
            Some(s3.uri(bucket)),
            "journal: { snapshot_every: 2s }",
        );
        let _running = case.start();
        let points: Vec<_> = (0..7).map(|_| next_point(&case)).collect();
        let done = prune(&case, &[&points[4].0]);
        assert_eq!(
            s3.versions(bucket).contains(&entry(1)),
            bucket == "locked",
            "{}",
            done.stderr
        );

        if bucket == "locked" {
            assert!(done.code != Some(0) && done.stderr.contains("if it is locked"));
            assert_restores(&case, &points[0]);
        } else {
            assert_says(&done, 0, &[]);
            case.site.until("the status knows it", PATIENCE, |status| {
                earliest(status) > points[2].0.parse().ok()
            });
        }
        points[4..]
            .iter()
            .for_each(|point| assert_restores(&case, point));
        assert_says(&case.read("backup verify", &[]), 0, &["sound"]);
    }
}

#[test]
#[ignore = "make test-long"]
fn an_old_object_that_is_unreadable_gets_its_name_and_stops_no_later_restore() {
    let case = BackupFixture::new(
        "old_hole",
        "sqlite",
        None,
        "journal: { snapshot_every: 2s }",
    );
    let running = case.start();
    let points: Vec<_> = (0..4).map(|_| next_point(&case)).collect();
    let before = earliest(&case.site.status());
    assert!(running.stop(PATIENCE).success());

    sh(&case.site, &format!("ln -sf /nowhere bucket/{}", entry(1)));
    assert_says(
        &case.read("backup verify", &[]),
        4,
        &["is no ordinary file"],
    );
    assert_restores(&case, &points[3]);

    let _running = case.start();
    let after = earliest(&case.site.status());
    assert!(after > before);
    case.restored(&["--at", &after.unwrap().to_string()]);
}

#[test]
#[ignore = "make test-long"]
fn kills_of_roll_ups_prunes_and_restores_in_place_leave_each_kept_point_exact() {
    let case = BackupFixture::new("killed_thrice", "postgresql", None, REPLICA);
    let site = &case.site;
    site.timing("backup=200ms,tick=100ms,takeover=1s,owner_watch=200ms");
    let rounds =
        std::env::var("DRIFTLESS_BENCH_ROUNDS").map_or(pick(5, 34), |text| text.parse().unwrap());

    let without_nodes = |case: &BackupFixture| {
        let RouteSide::Pg(db) = &case.source else {
            unreachable!()
        };
        db.run("delete from kv where expires is not null");
    };
    let running = case.start();
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());

    for round in 0..rounds {
        beat(&case, 500, 41);
        let rolled_up = site.log().matches("rolled up the journal").count();
        site.start_until("journal-snapshot-page", 1 + round % 2)
            .kill();
        let running = case.start();
        beat(&case, 500, 41);
        until_rolled_up(site, rolled_up + 1);
        without_nodes(&case);
        let point = next_point(&case);
        let (at, items) = &point;
        next_point(&case);

        let places = [
            "commit-built",
            "restore-recorded",
            "resync-page",
            "site-recorded",
            "timeline-announced",
        ];
        let in_place = ["--to", "src", "--force", "--servers-stopped", "--at", at];
        site.spawn_until(
            site.command("restore", &in_place),
            places[round as usize % places.len()],
            1,
        )
        .kill();
        site.done("restore", &in_place);
        assert_same(items, &case.source.dump(now_us()));
        site.done("failback", &[]);
        assert_restores(&case, &point);

        // The timeline before is too old for these.
        let [_, later @ ..] = [(); 3].map(|()| next_point(&case));
        let options = ["-i", "identity", "--keep-within", &later[0].0];
        site.spawn_until(
            site.command("backup prune", &options),
            "prune-object",
            2 + round % 5,
        )
        .kill();
        later.iter().for_each(|point| assert_restores(&case, point));
        assert_says(&case.read("backup verify", &[]), 0, &["sound"]);
        assert!(running.stop(PATIENCE).success());
    }
    figure(
        "backup-pruning",
        format!("{} × kill -9: each kept point is exact", 3 * rounds),
    );
}

#[test]
#[ignore = "make test-long"]
fn an_idle_writer_keeps_its_snapshot() {
    let case = BackupFixture::new("idle", "sqlite", None, "");
    assert!(case.start().stop(PATIENCE).success());
    let second = Timestamp::now().as_second();
    until("the clock moves on", || {
        Timestamp::now().as_second() > second
    });
    case.back_up();

    assert_says(&prune(&case, &["0s"]), 0, &["removed 0 objects"]);
}
