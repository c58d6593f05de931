//! Installations with many heartbeats and shipments behind them: exact in the long tier, and timed at full size.

use std::fs;
use std::time::{Duration, Instant};

use driftless_testkit::latency_link::LatencyLink;
use driftless_testkit::s3::S3Server;
use driftless_testkit::teleport::{assert_same, now_us};
use driftless_testkit::test_size::{self, figure, pick};
use driftless_testkit::until::PATIENCE;
use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use crate::support::backup::{
    BackupFixture, REPLICA, ROLE, beat, sh, until_rolled_up, until_shipped,
};
use crate::support::brake::user;
use crate::support::cluster::item;
use crate::support::output::assert_says;
use crate::support::route_side::{ClusterWorkload, RouteSide};

fn seconds(work: impl FnOnce()) -> f64 {
    let begun = Instant::now();
    work();
    begun.elapsed().as_secs_f64()
}

#[test]
#[ignore = "make test-long"]
fn roll_ups_are_exact_and_a_search_leaves_heartbeats_unread() {
    let case = BackupFixture::new("rolled_up", "postgresql", None, REPLICA);
    let BackupFixture { site, source, .. } = &case;
    let RouteSide::Pg(db) = source else {
        unreachable!()
    };
    db.run(
        "insert into kv (key, value, revision) select '/large', \
     convert_to(string_agg(md5(n::text), ''), 'UTF8'), gen_random_uuid() from \
     generate_series(1, 999) n",
    );
    let _running = case.start();

    let mut points = Vec::new();
    for round in 0..3 {
        source.unset(&user(round));
        source.set(
            "/roles/dev/params",
            &ROLE.replace("v6", &format!("v{round}")),
        );
        // The stream leaves out a large value that has not changed.
        db.run("update kv set revision = gen_random_uuid() where key = '/large'");
        beat(&case, 500, 41);
        until_rolled_up(site, round + 1);
        points.push((until_shipped(site), source.dump(now_us())));
    }

    for (index, (at, items)) in points.iter().enumerate() {
        let copy = site.folder().join(format!("copy-{index}"));
        let done = site.done(
            "restore",
            &["--at", at, "--to", &format!("sqlite://{}", copy.display())],
        );
        assert!(done["changes"].as_u64().unwrap() < 2_000, "{done}");
        assert_same(items, &RouteSide::sqlite(&copy, None).dump(now_us()));
    }
    assert_eq!(site.log().matches("has a new snapshot").count(), 1);
    assert_eq!(
        site.done("backup ls", &[])["snapshots"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
    assert_eq!(site.done("history", &["node"])["changes"], 3 * 20_500);
    assert_eq!(
        site.done(
            "history",
            &["--since", &points[0].0, "--until", &points[1].0]
        )["heartbeats"],
        20_500
    );

    // Damage among the heartbeats shows who reads them.
    sh(
        site,
        "one=$(ls state/*/journal/0* | sed -n 2p); echo damage | dd of=$one bs=1 conv=notrunc \
         seek=$(($(stat -c %s $one) / 2))",
    );
    assert_says(&site.run("history", &["node"]), 1, &["is damaged"]);
    let listed = site.run("history", &[]);
    assert_says(&listed, 0, &["9 changes", "deleted  user/u0"]);
    assert_eq!(listed.stdout.matches("updated  role/dev").count(), 3);
    assert_says(
        &site.run("show", &["user/u0"]),
        0,
        &["user/u0 was deleted at", r#""kind": "user""#],
    );
}

#[test]
#[ignore = "make test-long"]
fn a_roll_up_of_etcd_under_load_is_shipped_exactly() {
    let case = BackupFixture::new("rolled_etcd", "etcd", None, "brake: { enabled: false }");
    case.site.timing("backup=5ms,tick=20ms");
    let _running = case.start();
    let writer = ClusterWorkload::start(&case.source, Duration::from_millis(20));
    until_rolled_up(&case.site, 1);
    writer.finish();
    until_shipped(&case.site);

    sh(&case.site, "rm -r bucket/snapshots/000000000001-*");
    case.source.assert_in(&case.restored(&[]));
}

#[test]
#[ignore = "make test-long"]
fn a_roll_up_of_dynamodb_is_exact() {
    let case = BackupFixture::new("rolled_dynamodb", "dynamodb", None, "");
    let RouteSide::Dynamo(db, _) = &case.source else {
        unreachable!()
    };
    let _running = case.start();
    case.source.unset(&user(0));
    for round in 0..21 {
        let apps = (0..1_000).map(|n| item(&format!("/apps/{n}"), &json!({ "round": round })));
        db.fill(&Vec::from_iter(apps));
    }
    until_rolled_up(&case.site, 1);
    until_shipped(&case.site);

    let copy = case.site.folder().join("copy");
    let done = case.site.done(
        "restore",
        &["--to", &format!("sqlite://{}", copy.display())],
    );
    assert_eq!(done["snapshot"], 2);
    case.source.assert_in(&RouteSide::sqlite(&copy, None));
}

/// Returns the ages at which to measure. `DRIFTLESS_BENCH_DAYS=1,7` chooses them.
fn ages_in_days() -> Vec<usize> {
    let text = std::env::var("DRIFTLESS_BENCH_DAYS").unwrap_or(pick("0", "1,7").into());
    text.split(',').map(|days| days.parse().unwrap()).collect()
}

#[test]
#[ignore = "make test-long"]
fn commands_take_as_long_after_a_week_of_heartbeats_as_in_the_first_minute() {
    /// A node announces itself every six minutes.
    const BEATS_A_DAY: usize = 240;

    // A week passes in minutes here, and roll-ups keep their pace by `retain`.
    let case = BackupFixture::new(
        "aged",
        "postgresql",
        None,
        &format!("{REPLICA}\njournal: {{ retain: 20m }}"),
    );
    let site = &case.site;
    site.timing("backup=200ms,tick=200ms");
    beat(&case, 10_000, 1);
    let running = case.start();
    let first: Timestamp = until_shipped(site).parse().unwrap();
    assert!(running.stop(PATIENCE).success());

    let copy = format!("sqlite://{}/copy", site.folder().display());
    let measure = || {
        site.configure(&case.yaml);
        let mut running = Some(case.start());

        site.until_caught_up(PATIENCE);
        let at = until_shipped(site);
        // A slow machine has dropped the first minutes by now.
        let first = first
            .max(Timestamp::now() - SignedDuration::from_mins(18))
            .to_string();
        let run =
            |verb, options: &[&str]| seconds(|| assert_says(&site.run(verb, options), 0, &[]));
        [
            ("show", run("show", &["role/dev", "--at", &at])),
            ("history", run("history", &[])),
            ("promote --at", run("promote", &["--at", &at, "--dry-run"])),
            (
                "promote --at the beginning",
                run("promote", &["--at", &first, "--dry-run"]),
            ),
            ("restore", run("restore", &["--to", &copy, "--dry-run"])),
            (
                "restart",
                seconds(|| {
                    assert!(running.take().unwrap().stop(PATIENCE).success());
                    running = Some(case.start());
                    site.until_caught_up(PATIENCE);
                }),
            ),
        ]
    };

    let young = measure();
    let mut roll_ups = 0;
    let mut holds = true;
    for days in ages_in_days() {
        // The journal takes heartbeats several times as fast as the replica.
        site.configure(&format!("{}\ndrop: [presence]", case.yaml));
        let running = case.start();
        while roll_ups < days * BEATS_A_DAY / 3 {
            beat(&case, 10_000, 3);
            roll_ups += 1;
            until_rolled_up(site, roll_ups);
        }

        // Most moments lie between two roll-ups.
        beat(&case, 10_000, 1);
        site.until_caught_up(PATIENCE);
        assert!(running.stop(PATIENCE).success());

        for ((name, old), (_, young)) in measure().into_iter().zip(young) {
            figure(
                name,
                format!("{old:.2} s after {days} days; {young:.2} s at first"),
            );
            holds &= old <= 3.0 * young + 2.0;
        }
        figure(
            "journal-size",
            format!(
                "{} MiB after {days} days",
                sh(site, "du -sm state | cut -f1")
            ),
        );
    }
    assert!(holds || !test_size::full());
}

#[test]
#[ignore = "make test-long"]
fn a_restore_from_far_away_reads_a_bounded_number_of_objects() {
    let case = BackupFixture::new("shipments", "sqlite", None, "");
    let site = &case.site;
    site.timing("backup=2ms,tick=2ms");
    let running = case.start();
    let count = |folder| {
        fs::read_dir(site.folder().join("bucket").join(folder))
            .unwrap()
            .count()
    };
    let is_full = ages_in_days() != [0];
    let steps = if is_full { 86 } else { 10 };
    for step in 1..=steps {
        case.source.set("/apps/step", &step.to_string());
        site.wait("the log grows", PATIENCE, || count("log") >= step * 100);
    }
    until_shipped(site);
    assert!(running.stop(PATIENCE).success());

    // A long history is read in parts.
    let listed = case.read("history", &["--with-secrets"]).stdout;
    assert_eq!(listed.matches("/step").count(), steps, "{listed}");
    assert_eq!(listed.matches("this part").count() > 1, is_full, "{listed}");

    let s3 = S3Server::start();
    s3.create("far");
    let bucket = s3.folder("far").display().to_string();
    sh(site, &format!("cp -r bucket/* {bucket}"));
    let link = LatencyLink::to(s3.port);
    link.set(Duration::from_millis(100));
    let far = BackupFixture {
        uri: s3
            .uri("far")
            .replace(&format!(":{}", s3.port), &format!(":{}", link.port)),
        ..case
    };

    let restore = |age| {
        let mut took = 0.0;
        let spent = link.count(|| took = seconds(|| far.source.assert_in(&far.restored(&[]))));
        figure(
            "far-restore",
            format!(
                "after {age}, from 100 ms away: {took:.1} s, {} requests",
                spent.requests
            ),
        );
        assert!(spent.requests < 900 && (!test_size::full() || took <= 15.0));
    };
    restore("a day");

    // Of the earlier days, a restore sees only the names of their snapshots.
    for earlier in 1..=if is_full { 365 * 12 } else { 10 } {
        let time = Timestamp::now() - SignedDuration::from_hours(2 * earlier);
        let folder = format!(
            "{bucket}/snapshots/000000000001-{}-00000000",
            time.strftime("%Y%m%dT%H%M%SZ")
        );
        fs::create_dir(&folder).unwrap();
        fs::write(format!("{folder}/000000.jsonl.zst.age"), "unread").unwrap();
    }
    restore("a year");
}
