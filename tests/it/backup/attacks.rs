//! A bucket that is silent or tampered with, and writers that are killed.

use std::fs;
use std::time::Duration;

use driftless_testkit::s3::{self, S3Server};
use driftless_testkit::test_size::figure;
use driftless_testkit::until::PATIENCE;
use jiff::Timestamp;
use serde_json::json;

use crate::support::backup::{
    BackupFixture, REPLICA, entry, locked, round_trip, sh, until_shipped,
};
use crate::support::output::assert_says;
use crate::support::route_side::{ClusterWorkload, RouteSide};

#[test]
#[ignore = "make test-long"]
fn overwritten_deleted_and_forged_objects_of_a_locked_bucket_change_nothing() {
    let s3 = locked();
    let case = BackupFixture::new("attacked", "sqlite", Some(s3.uri("locked")), "");
    assert!(!case.site.run("check", &["-v"]).stdout.contains("retention"));
    assert!(case.start().stop(PATIENCE).success());
    let names = s3.versions("locked");
    let next = names.iter().filter(|name| name.starts_with("log/")).count() + 1;
    let line = r#"{"op":"delete","key":"/roles/dev/params","partition":"p"}{"op":"commit"}"#;
    sh(
        &case.site,
        &format!(
            "echo '{line}' | zstd | age -r {} > forged",
            case.site.recipient()
        ),
    );
    let forged = fs::read(case.site.folder().join("forged")).unwrap();
    let hide =
        |name: &str| drop(s3.call("delete_object", &json!({"Bucket": "locked", "Key": name})));
    // A genuine object under another name; then forgeries in the writer's way, one behind a delete marker.
    s3.put(
        "locked",
        &entry(next),
        &fs::read(s3.folder("locked").join(entry(1))).unwrap(),
    );
    let future = "snapshots/999999999999-20990101T000000Z-00000000/000000.jsonl.zst.age".to_owned();
    for name in names.iter().chain(&[
        entry(next + 1),
        entry(next + 2),
        entry(999_999_999_999),
        future,
    ]) {
        s3.put("locked", name, &forged);
    }
    names
        .iter()
        .chain([&entry(next + 2)])
        .for_each(|name| hide(name));
    case.source.assert_in(&case.restored(&[]));

    case.source.set("/apps/later", "{}");
    assert!(case.start().stop(PATIENCE).success());
    case.source.assert_in(&case.restored(&[]));
    assert_says(
        &case.read("backup verify", &[]),
        0,
        &["sound", "was overwritten", "is forged"],
    );
    assert_eq!(
        case.site.done("backup ls", &[])["snapshots"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
}

#[test]
#[ignore = "make test-long"]
fn after_a_missing_cut_or_changed_object_a_restore_names_the_last_moment_that_it_can_prove() {
    let s3 = locked();
    let case = BackupFixture::new("harmed", "postgresql", Some(s3.uri("locked")), "");
    let running = case.start();
    let bucket = s3.folder("locked").display().to_string();
    for name in ["one", "two", "three"] {
        case.source.set(&format!("/steps/{name}"), "{}");
        let at = until_shipped(&case.site).parse::<Timestamp>().ok();
        let proven = || {
            case.site.done("backup ls", &[])["complete"]
                .as_str()
                .unwrap()
                .parse()
                .ok()
        };
        case.site
            .wait("an entry proves that moment", PATIENCE, || proven() > at);
    }
    assert!(running.stop(PATIENCE).success());
    let has = "[[ $(age -d -i identity $one | zstd -d) != */steps/two* ]] || echo $one";
    let victim = sh(
        &case.site,
        &format!("for one in {bucket}/log/*; do {has}; done"),
    );
    let flip = "printf harm | dd of=$f bs=1 conv=notrunc seek=$(($(stat -c %s $f) - 9))";
    // Only the storage itself can do this to a locked object.
    for harm in ["rm $f", "truncate -s -20 $f", "truncate -s 50 $f", flip] {
        sh(&case.site, &format!("f={victim}; cp -a $f saved; {harm}"));
        let (refused, _) = case.restore(&[]);
        assert_says(&refused, 1, &["missing or damaged", "--at "]);
        let at = refused
            .stderr
            .rsplit("--at ")
            .next()
            .unwrap()
            .trim()
            .trim_end_matches('`');
        assert_eq!(
            Vec::from_iter(case.restored(&["--at", at]).keys("/steps/")),
            ["/steps/one"],
            "{harm}"
        );
        assert_says(
            &case.site.run("backup verify", &[]),
            4,
            &[&victim[bucket.len() + 1..]],
        );
        sh(&case.site, &format!("mv saved {victim}"));
    }
    sh(
        &case.site,
        &format!("f=$(ls {bucket}/snapshots/*/*); {flip}"),
    );
    assert_says(&case.restore(&[]).0, 1, &["no whole snapshot"]);
    assert_says(
        &case.read("backup verify", &[]),
        4,
        &["000000.jsonl.zst.age is damaged"],
    );
    case.site.done("backup", &[]);
    case.source.assert_in(&case.restored(&[]));
}

/// Checks the chain in the current folder with nothing of driftless. Prints the numbers of entries and of series.
const CHAIN: &str = r#"python3 - <<'END'
import base64, hashlib, json, pathlib, re
previous, series = None, {}
for number, file in enumerate(sorted(pathlib.Path("log").iterdir()), 1):
    data = file.read_bytes()
    entry = json.loads(base64.b64decode(re.search(rb"-> driftless 1 (\S+)", data)[1]))["entry"]
    assert (entry["number"], entry["previous"], entry["index"]) == (number, previous, series.get(entry["series"], 0))
    previous, series[entry["series"]] = [number, hashlib.sha256(data).hexdigest()], entry["index"] + 1
print(number, "entries of", len(series), "series")
END"#;

#[test]
#[ignore = "make test-long"]
fn a_hundred_kills_and_two_writers_leave_one_unbroken_chain() {
    let s3 = locked();
    let more = "journal: { snapshot_every: 3s }\nbrake: { enabled: false }";
    let case = BackupFixture::new("killed", "sqlite", Some(s3.uri("locked")), more);
    let rival = s3::site("rival", &case.yaml, &[]);
    let log = s3.folder("locked").join("log");
    case.site.timing("backup=20ms,tick=20ms");
    let writer = ClusterWorkload::start(&case.source, Duration::from_millis(50));
    let other = rival.start("run", &[]);
    let entries = || fs::read_dir(&log).map_or(0, Iterator::count);
    for round in 0..100 {
        let starts = || case.site.log().matches("the backup follows").count();
        let known = starts();
        let running = case.site.start("run", &[]);
        // Every other process is killed while it looks for its place, or catches up.
        case.site.wait("the writer has continued", PATIENCE, || {
            round % 2 == 1 || starts() > known
        });
        let before = entries();
        case.site.wait("the chain grows", PATIENCE, || {
            entries() > before + round % 3
        });
        running.kill();
    }
    writer.finish();
    until_shipped(&rival);
    assert!(other.stop(PATIENCE).success());
    // Only the killed writer's series has this.
    case.source.set("/apps/last", "{}");
    assert!(case.start().stop(PATIENCE).success());

    let chain = sh(
        &case.site,
        &format!("cd {}; {CHAIN}", s3.folder("locked").display()),
    );
    assert!(chain.ends_with(" of 2 series"), "{chain}");
    assert_says(&case.read("backup verify", &[]), 0, &["sound"]);
    case.source.assert_in(&case.restored(&[]));
    figure(
        "backup-kills",
        format!("100 × kill -9 beside a second writer: one chain, {chain}"),
    );
}

#[test]
#[ignore = "make test-long"]
fn a_bucket_that_is_down_or_silent_never_delays_the_replica() {
    let mut s3 = locked();
    let case = BackupFixture::new("bucket-down", "sqlite", Some(s3.uri("locked")), REPLICA);
    let _running = case.start();
    let replica = RouteSide::sqlite(&case.site.folder().join("replica"), None);
    s3.kill();
    case.source.set("/apps/down", "{}");
    case.site
        .until("the status names the error", PATIENCE, |status| {
            status["backup"]["error"].is_string()
        });
    let silent = std::net::TcpListener::bind(("127.0.0.1", s3.port)).unwrap();
    let request = silent.accept().unwrap();
    case.source.set("/apps/silent", "{}");
    case.site.until_caught_up(PATIENCE);
    case.source.assert_in(&replica);
    drop((silent, request));
    s3.restart();
    until_shipped(&case.site);
    case.source.assert_in(&case.restored(&[]));
}

#[test]
#[ignore = "make test-long"]
fn a_backup_in_gcs_comes_back() {
    let s3 = S3Server::start();
    s3.create("google");
    let (mut gcs, port) = s3.as_gcs();
    round_trip(
        &format!("gs://google/cluster?endpoint=http://127.0.0.1:{port}"),
        Vec::new(),
    );
    gcs.kill().and_then(|()| gcs.wait()).unwrap();
}

#[test]
#[ignore = "make test-long"]
fn an_archived_backup_is_not_called_forged() {
    let [uri, _] = s3::odd_bucket(&json!([[entry(1), "GLACIER", 403]]));
    let case = BackupFixture::new("archived", "sqlite", Some(uri), "");
    assert_says(
        &case.restore(&[]).0,
        2,
        &[&format!("{} is archived", entry(1))],
    );
}
