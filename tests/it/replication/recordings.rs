//! Recordings and Athena's files, between folders and a real S3 server.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::time::{Duration, SystemTime};

use driftless_objects::object_storage::{ObjectAttributes, ResumableMultipartUpload};
use driftless_testkit::audit::{AuditBackend, TestAuditLog, event};
use driftless_testkit::lossy_link::{LossyLink, UploadFault};
use driftless_testkit::s3::{S3Server, assert_same, contents, odd_bucket, pipeline, session, site};
use driftless_testkit::until::PATIENCE;
use serde_json::{Value, json};

use crate::support::recordings::{assert_attributes, put_with_attributes};

fn uri(folder: &Path) -> String {
    format!("file://{}", folder.display())
}

/// Writes a file that was finished a minute ago.
fn write(path: &Path, bytes: &[u8]) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let mut file = fs::File::create(path).unwrap();
    file.write_all(bytes).unwrap();
    file.set_modified(SystemTime::now() - Duration::from_secs(60))
        .unwrap();
}

fn text(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

#[test]
fn recordings_go_from_a_folder_through_s3_into_a_folder() {
    let s3 = S3Server::start();
    let dir = tempfile::tempdir().unwrap();
    let first = dir.path().join("first");
    let last = dir.path().join("last");
    let names = ["a.tar", "a.metadata", "b c+%ä&.tar", "large.tar"];
    for (seed, (name, size)) in (0..).zip(names.iter().zip([1_000, 0, 70_000, 17 << 20])) {
        write(&first.join(name), &contents(seed, size));
    }
    write(&first.join("unfinished.tar"), b"half");
    write(&first.join("multi/7/unfinished/1.part"), b"half of it");
    symlink("/etc/passwd", first.join("link.tar")).unwrap();
    let there = site(
        "there",
        &pipeline("recordings", &uri(&first), &s3.uri("copy/records")),
        &[],
    );
    let said = there.run("check", &["-v"]).stdout;
    assert!(
        said.contains("the source has 6 objects; the replica lacks 4 of them, with 17.1 MiB"),
        "{said}"
    );
    assert!(
        said.contains("`run` creates the bucket") && said.contains("special files: link.tar"),
        "{said}"
    );
    assert_eq!(there.run("verify", &[]).code, Some(4));
    assert_eq!(there.done("clone", &[])["written"], 4);
    assert_eq!(there.done("clone", &[])["written"], 0);
    assert_eq!(there.done("verify", &["--contents"])["equal"], true);
    assert_eq!(
        s3.call("get_bucket_versioning", &json!({"Bucket": "copy"}))["Status"],
        "Enabled"
    );
    assert_eq!(s3.versions("copy").len(), 4);
    assert_eq!(
        site(
            "back",
            &pipeline("recordings", &s3.uri("copy/records"), &uri(&last)),
            &[]
        )
        .done("clone", &[])["items"],
        4
    );
    for name in names {
        assert!(
            fs::read(first.join(name)).unwrap() == fs::read(last.join(name)).unwrap(),
            "{name}"
        );
        assert_eq!(
            last.join(name).metadata().unwrap().permissions().mode() & 0o007,
            0,
            "{name} is private"
        );
    }
    assert_same(&s3.remote("copy/records"), last.to_str().unwrap());
}

#[test]
fn forged_version_does_not_reach_the_copy() {
    let s3 = S3Server::start();
    s3.create("source");
    // One recording is older than the bucket's versioning.
    s3.call("create_bucket", &json!({"Bucket": "late"}));
    s3.put("late", "old.tar", b"genuine");
    s3.call(
        "put_bucket_versioning",
        &json!({"Bucket": "late", "VersioningConfiguration": {"Status": "Enabled"}}),
    );
    s3.put("late", "old.tar", b"forged!");
    site(
        "late",
        &pipeline("recordings", &s3.uri("late"), &s3.uri("late-copy")),
        &[],
    )
    .done("clone", &[]);
    assert_eq!(s3.text("late-copy", "old.tar"), "genuine");

    let site = site(
        "forged",
        &pipeline("recordings", &s3.uri("source"), &s3.uri("copy")),
        &[],
    );
    let keys = ["after.tar", "before.tar", "deleted.tar"];
    keys.iter()
        .for_each(|key| s3.put("source", key, b"genuine"));
    s3.put("source", "before.tar", b"forged!");
    s3.call(
        "delete_object",
        &json!({"Bucket": "source", "Key": "deleted.tar"}),
    );
    site.done("clone", &[]);
    s3.put("source", "after.tar", b"forged, and longer");
    let verified = site.done("verify", &["--repair", "--contents"]);
    assert_eq!(s3.versions("copy"), keys);
    assert_eq!(keys.map(|key| s3.text("copy", key)), ["genuine"; 3]);
    assert!(
        verified["unseen"]
            .to_string()
            .contains("2 objects have later versions at the source"),
        "{verified}"
    );
    driftless_testkit::test_size::figure(
        "forged-recordings",
        "3 recordings forged and 1 deleted: the replica has only the genuine 4",
    );
}

#[test]
#[ignore = "make test-long"]
fn existing_object_is_never_replaced() {
    let s3 = S3Server::start();
    let dir = tempfile::tempdir().unwrap();
    ["source", "copy"]
        .iter()
        .for_each(|bucket| s3.create(bucket));
    for (key, theirs) in [("longer.tar", "theirs, longer"), ("same-size.tar", "them")] {
        s3.put("source", key, b"ours");
        s3.put("copy", key, theirs.as_bytes());
        write(&dir.path().join(key), theirs.as_bytes());
    }
    s3.put("source", "new.tar", b"new");
    for destination in [s3.uri("copy"), uri(dir.path())] {
        let site = site(
            "kept",
            &pipeline("recordings", &s3.uri("source"), &destination),
            &[],
        );
        let cloned = site.run("clone", &[]);
        assert!(
            cloned.code == Some(1) && cloned.stderr.contains("a copy: longer.tar"),
            "{}",
            cloned.stderr
        );
        let verified = site.run("verify", &["--repair", "--contents", "--json"]);
        assert_eq!(
            (
                verified.code,
                &verified.json()["different"],
                &verified.json()["missing"]
            ),
            (Some(4), &json!(2), &json!(0))
        );
    }
    assert_eq!(
        s3.versions("copy"),
        ["longer.tar", "new.tar", "same-size.tar"]
    );
    assert_eq!(
        [
            s3.text("copy", "longer.tar"),
            text(&dir.path().join("same-size.tar"))
        ],
        ["theirs, longer", "them"]
    );
}

/// The listings of a pass do not show an object that another writer creates a moment later.
#[tokio::test]
async fn stores_refuse_to_replace_an_object() {
    let s3 = S3Server::start();
    let dir = tempfile::tempdir().unwrap();
    let keys = "', access_key: test, secret_key: planted-aws-secret }";
    let yaml = pipeline("recordings", &s3.uri("copy"), &uri(dir.path())).replacen("' }", keys, 1);
    let config = driftless::config::parse(
        "clone.yaml",
        &yaml,
        &driftless_core::yaml::ProcessEnvironment,
    )
    .unwrap();
    for settings in [
        &config.object_pipelines[0].src,
        &config.object_pipelines[0].dst,
    ] {
        let store = driftless_objects::open(settings).unwrap();
        store.make().await.unwrap();
        let none = &ObjectAttributes::default();
        let upload = ResumableMultipartUpload {
            name: "a.tar".into(),
            id: store.begin("a.tar", none).await.unwrap(),
            attributes: none.clone(),
        };
        let part = store
            .put_part(&upload, 0, 0, "second".into())
            .await
            .unwrap();
        assert!(store.create("a.tar", "first".into(), none).await.unwrap());
        assert!(!store.create("a.tar", "second".into(), none).await.unwrap());
        assert!(!store.create("a.tar", "other".into(), none).await.unwrap());
        assert!(!store.complete(&upload, vec![part]).await.unwrap());
    }
    assert_eq!(
        [s3.text("copy", "a.tar"), text(&dir.path().join("a.tar"))],
        ["first"; 2]
    );
}

#[test]
#[ignore = "make test-long"]
fn large_object_resumes_after_a_crash_or_begins_again_without_its_upload() {
    let s3 = S3Server::start();
    let dir = tempfile::tempdir().unwrap();
    write(&dir.path().join("large.tar"), &contents(1, 33 << 20));
    for (bucket, is_aborted) in [("resumed", false), ("aborted", true)] {
        s3.create(bucket);
        let fast = pipeline("recordings", &uri(dir.path()), &s3.uri(bucket));
        let site = site("resume", &format!("{fast}max_rate: 1MiB"), &[]);
        let running = site.start("run", &[]);
        let records = || {
            fs::read_dir(site.folder().join("state/objects/uploads"))
                .into_iter()
                .flatten()
                .flatten()
        };
        site.wait("a part is recorded", PATIENCE, || {
            records().any(|record| text(&record.path()).lines().count() > 1)
        });
        running.kill();
        let uploads =
            || s3.call("list_multipart_uploads", &json!({"Bucket": bucket}))["Uploads"].clone();
        if is_aborted {
            let id = &uploads()[0]["UploadId"];
            s3.call(
                "abort_multipart_upload",
                &json!({"Bucket": bucket, "Key": "large.tar", "UploadId": id}),
            );
        }
        assert_eq!(s3.versions(bucket).len(), 0, "half an object is no object");
        site.configure(&fast);
        let _running = site.start("run", &[]);
        site.until("the replica is complete", PATIENCE, |status| {
            status["consistent"] == true
        });
        assert_eq!(
            (uploads(), records().count()),
            (Value::Null, 0),
            "a second upload would leave the first one behind"
        );
        assert_same(dir.path().to_str().unwrap(), &s3.remote(bucket));
    }
}

#[test]
#[ignore = "make test-long"]
fn pipeline_outlasts_a_destination_that_is_down_and_says_why() {
    let mut s3 = S3Server::start();
    let dir = tempfile::tempdir().unwrap();
    let yaml = pipeline("athena", &uri(dir.path()), &s3.uri("copy")) + "list_every: 1s";
    let site = site("down", &yaml, &[]);
    let running = site.start("run", &[]);
    site.until("the replica is complete", PATIENCE, |status| {
        status["consistent"] == true
    });
    s3.kill();
    write(&dir.path().join("2026-04-01/a.parquet"), b"events");
    write(&dir.path().join("results/a.csv"), b"no events");
    site.until("the status names the cause", PATIENCE, |status| {
        status["reason"].to_string().contains("refused")
    });
    s3.restart();
    site.until("the file arrives", PATIENCE, |status| {
        status["changes"] == 1 && status["reason"] == ""
    });
    assert_eq!(s3.versions("copy"), ["2026-04-01/a.parquet"]);
    assert_eq!(running.stop(PATIENCE).code(), Some(0));
    assert_eq!(site.status()["was_consistent"], true);
}

#[test]
#[ignore = "make test-long"]
fn check_names_what_run_refuses() {
    let s3 = S3Server::start();
    let dir = tempfile::tempdir().unwrap();
    s3.create("source");
    symlink(dir.path(), dir.path().join("link")).unwrap();
    let folder = uri(dir.path());
    let wrong_key = ["AWS_SECRET_ACCESS_KEY=planted-wrong".to_owned()];
    for (from, to, more, why) in [
        (
            s3.uri("absent"),
            folder.clone(),
            &[][..],
            "s3://absent: it does not exist",
        ),
        (
            format!("{folder}/absent"),
            s3.uri("copy"),
            &[],
            "absent: it does not exist",
        ),
        (
            s3.uri("source"),
            folder.clone(),
            &wrong_key,
            "refuses the credentials",
        ),
        (
            s3.uri("source").replace("us-east-1", "eu-west-1"),
            folder.clone(),
            &[],
            "in another region",
        ),
        (
            folder.clone(),
            format!("{folder}/link"),
            &[],
            "`dst` overlaps `src`",
        ),
        (
            s3.uri("source"),
            "file:///etc/passwd/copy".to_owned(),
            &[],
            "/etc/passwd/copy",
        ),
    ] {
        let site = site("refused", &pipeline("recordings", &from, &to), more);
        let checked = site.run("check", &["-v"]);
        let ran = site.run("run", &[]);
        assert!(
            checked.code == Some(1) && checked.stdout.contains(why),
            "{why}: {}",
            checked.stdout
        );
        assert!(
            ran.code == Some(2) && ran.stderr.contains(why) && !site.log().contains("planted"),
            "{why}: {}",
            site.log()
        );
    }
}

#[test]
fn a_recording_with_only_an_end_event_arrives_without_a_listing() {
    let log = TestAuditLog::create(AuditBackend::Postgresql);
    let copy = TestAuditLog::create(AuditBackend::Dynamodb);
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("from");
    let to = dir.path().join("to");
    write(&from.join("old.tar"), b"old");
    let audit = log.pipeline(&copy);
    let recordings = pipeline("recordings", &uri(&from), &uri(&to));
    let announced_by = audit
        .lines()
        .next()
        .unwrap()
        .replace("name", "announced_by");
    let both = [
        audit,
        format!("{recordings}{announced_by}\nlist_every: 24h"),
    ]
    .map(|yaml| yaml.replace('\n', "\n  "));
    let site = site(
        "ended",
        &format!("pipelines:\n- {}", both.join("\n- ")),
        &[],
    );
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let kinds = [
        "session.end",
        "windows.desktop.session.end",
        "db.session.end",
        "mcp.session.end",
    ];
    for (n, kind) in (0..).zip(kinds) {
        log.emit(&[json!({"event": kind, "sid": session(n), "time": event(n)["time"]})]);
    }
    site.wait("the status counts them", PATIENCE, || {
        site.done("status", &[])["pipelines"][1]["objects"]["awaited"] == 4
    });
    let names = [0, 1, 2, 3].map(|n| format!("{}.tar", session(n)));
    names
        .iter()
        .for_each(|name| write(&from.join(name), b"encrypted"));
    site.wait("they arrive", PATIENCE, || {
        names.iter().all(|name| text(&to.join(name)) == "encrypted")
    });
    assert!(running.stop(PATIENCE).success());
    site.run("forget --slot-only", &[]);
}

#[test]
fn summaries_follow_teleports_rule_through_s3_and_folders() {
    let s3 = S3Server::start();
    let dir = tempfile::tempdir().unwrap();
    let [first, last] = ["first", "last"].map(|name| dir.path().join(name));
    let route = |from: &str, to: &str| site("summaries", &pipeline("recordings", from, to), &[]);
    let sites = [
        route(&uri(&first), &s3.uri("middle")),
        route(&s3.uri("middle"), &uri(&last)),
    ];
    let name = "a.summary.json";
    let pending = "pending/a.summary.json";
    let metadata = || {
        s3.call("head_object", &json!({"Bucket": "middle", "Key": name}))["Metadata"].to_string()
    };
    for (path, bytes) in [(pending, "waits"), (pending, "works"), (name, "final")] {
        write(&first.join(path), bytes.as_bytes());
        for site in &sites {
            assert_eq!(site.run("verify", &[]).code, Some(4), "{bytes}");
            assert_eq!(site.done("clone", &[])["written"], 1);
            assert_eq!(site.done("verify", &["--contents"])["unseen"], json!([]));
        }
        assert_eq!(
            [s3.text("middle", name), text(&last.join(path))],
            [bytes; 2]
        );
        assert_eq!(
            [
                metadata().contains("overwritable"),
                last.join(pending).exists()
            ],
            [path == pending; 2]
        );
    }
    // The old region comes back with its pending summary.
    fs::remove_file(first.join(name)).unwrap();
    let direct = route(&uri(&first), &uri(&last));
    for (bytes, left_out) in [("one", 0), ("other", 1)] {
        fs::write(first.join("a.thumbnail"), bytes).unwrap();
        assert_eq!(
            [&direct, &sites[0]].map(|site| site.done("clone", &[])["skipped_unstorable"].clone()),
            [0, left_out]
        );
        assert_eq!(
            [
                text(&last.join("a.thumbnail")),
                s3.text("middle", "a.thumbnail")
            ],
            [bytes, "one"]
        );
    }
    write(&first.join(name), b"older");
    direct.done("clone", &[]);
    fs::write(first.join(name), "").unwrap();
    sites[0].done("clone", &[]);
    assert_eq!(
        [s3.text("middle", name), text(&last.join(name))],
        ["final"; 2]
    );
}

#[test]
fn a_whole_summary_wins_over_a_truncated_one_whichever_is_newer() {
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("from");
    let to = dir.path().join("to");
    let name = "a.summary.json";
    let site = site(
        "truncated",
        &pipeline("recordings", &uri(&from), &uri(&to)),
        &[],
    );
    let whole = r#"{"state": "SUMMARY_STATE_SUCCESS"}"#;
    for (older, newer, left_out) in [(&to, &from, 1), (&from, &to, 0)] {
        write(&older.join(name), whole.as_bytes());
        fs::File::open(older.join(name))
            .unwrap()
            .set_modified(SystemTime::now() - Duration::from_secs(600))
            .unwrap();
        write(&newer.join(name), &whole.as_bytes()[..20]);
        assert_eq!(site.done("clone", &[])["skipped_unstorable"], left_out);
        assert_eq!(text(&to.join(name)), whole);
    }
    write(&to.join(name), &whole.as_bytes()[..20]);
    write(&from.join(name), b"");
    assert_eq!(site.done("clone", &[])["skipped_unstorable"], 1);
    assert_eq!(
        text(&to.join(name)),
        whole[..20],
        "of two truncated ones, the longer stays"
    );
}

#[test]
fn an_abandoned_upload_hides_no_recording() {
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("from");
    let to = dir.path().join("to");
    for (name, part) in [
        ("empty", None),
        ("equal", Some("whole")),
        ("other", Some("another try")),
        ("half", Some("whole?")),
    ] {
        let recording = from.join(format!("{name}.tar"));
        let upload = from.join("multi/7").join(name);
        write(&recording, b"whole");
        fs::File::open(recording)
            .unwrap()
            .set_modified(SystemTime::now() - Duration::from_secs(72_000))
            .unwrap();
        fs::create_dir_all(&upload).unwrap();
        part.iter()
            .for_each(|part| write(&upload.join("1.part"), part.as_bytes()));
    }
    let site = site(
        "abandoned",
        &pipeline("recordings", &uri(&from), &uri(&to)),
        &[],
    );
    assert_eq!(site.done("clone", &[])["written"], 3);
    assert_eq!(
        ["empty.tar", "equal.tar", "other.tar"].map(|name| text(&to.join(name))),
        ["whole"; 3]
    );
    for (command, options) in [
        ("status", &[][..]),
        ("verify", &[]),
        ("promote", &["--source-lost"]),
    ] {
        let said = site.done(command, options).to_string();
        assert!(
            said.contains(r#""left_out":1"#) && said.contains("`multi`: half.tar"),
            "{said}"
        );
    }
}

#[test]
fn a_broken_upload_fails_no_clone() {
    let s3 = S3Server::start();
    for (index, fault) in UploadFault::ALL.into_iter().enumerate() {
        let bucket = format!("copy-{index}");
        let link = LossyLink::to(s3.port, fault);
        let dir = tempfile::tempdir().unwrap();
        let yaml = pipeline(
            "recordings",
            &uri(dir.path()),
            &s3.uri_by(link.port, &bucket),
        );
        let site = site("lossy", &yaml, &[]);

        write(&dir.path().join("a.tar"), &contents(1, 100_000));
        write(&dir.path().join("pending/a.summary.json"), b"waits");
        assert_eq!(site.done("clone", &[])["written"], 2, "{fault:?}");
        assert_eq!(link.take_broken(), 2);

        // This upload replaces an object.
        fs::remove_dir_all(dir.path().join("pending")).unwrap();
        write(&dir.path().join("a.summary.json"), b"final");
        assert_eq!(site.done("clone", &[])["written"], 1, "{fault:?}");
        assert_eq!(link.take_broken(), 1);

        assert_same(dir.path().to_str().unwrap(), &s3.remote(&bucket));
        assert_eq!(
            s3.versions(&bucket),
            ["a.summary.json", "a.summary.json", "a.tar"],
            "no upload has arrived twice"
        );
    }
}

#[test]
fn no_object_keeps_another_from_being_copied() {
    let odd = ["/a", "a//b", "dir/", "x/../y", "z", "z/z", "zz & %41"]
        .map(|key| json!([key, "STANDARD", 200]));
    let many = [("STANDARD", 403), ("STANDARD", 404), ("GLACIER", 403)]
        .into_iter()
        .cycle()
        .take(330)
        .enumerate();
    let many =
        many.map(|(n, (class, status))| json!([format!("{class}{status}-{n}"), class, status]));
    for source in odd_bucket(&many.chain(odd).collect()) {
        let dir = tempfile::tempdir().unwrap();
        let site = site("odd", &pipeline("raw", &source, &uri(dir.path())), &[]);
        assert_ne!(site.run("clone", &[]).code, Some(0));
        assert_eq!(
            text(&dir.path().join("zz & %41")),
            "zz & %41",
            "{}",
            site.log()
        );
        let said = site.status().to_string();
        for why in [
            "110 objects are left out, because they are archived",
            "110 objects are left out, because driftless may not read them",
            "110 objects have failed",
            "4 objects are left out, because their names",
            "1 objects are left out, because the destination cannot have a file and a folder",
        ] {
            assert!(said.contains(why), "{why}: {said}");
        }
    }
}

#[test]
fn clone_fails_if_it_leaves_out_an_object() {
    for object in [
        json!(["a", "GLACIER", 403]),
        json!(["x/../y", "STANDARD", 200]),
    ] {
        let [source, _] = odd_bucket(&json!([object]));
        let dir = tempfile::tempdir().unwrap();
        let cloned =
            site("lacking", &pipeline("raw", &source, &uri(dir.path())), &[]).run("clone", &[]);
        crate::support::output::assert_says(&cloned, 1, &["left out"]);
    }
}

#[test]
fn a_restored_object_is_copied_and_a_store_without_conditions_is_refused() {
    let [odd, _] = odd_bucket(&json!([["a.tar", "GLACIER", 200]]));
    let dir = tempfile::tempdir().unwrap();
    site(
        "restored",
        &pipeline("recordings", &odd, &uri(dir.path())),
        &[],
    )
    .done("clone", &[]);
    let checked = site(
        "unconditional",
        &pipeline("recordings", &uri(dir.path()), &odd),
        &[],
    )
    .run("check", &[]);
    assert_eq!(
        (&*text(&dir.path().join("a.tar")), checked.code),
        ("a.tar", Some(1))
    );
    assert!(
        checked.stdout.contains("conditional PUT"),
        "{}",
        checked.stdout
    );
}

#[test]
#[ignore = "make test-long"]
fn metadata_and_tags_arrive_also_through_a_folder_and_gcs() {
    let s3 = S3Server::start();
    let dir = tempfile::tempdir().unwrap();
    ["first", "google"]
        .iter()
        .for_each(|bucket| s3.create(bucket));
    put_with_attributes(&s3, "first");
    let (mut gcs, port) = s3.as_gcs();
    let stores = [
        s3.uri("first"),
        uri(dir.path()),
        format!("gs://google?endpoint=http://127.0.0.1:{port}"),
        s3.uri("last"),
    ];
    for pair in stores.windows(2) {
        let site = site(
            "attributes",
            &pipeline("recordings", &pair[0], &pair[1]),
            &[],
        );
        site.done("clone", &[]);
        site.done("check", &[]);
    }
    assert_attributes(&s3, "last");
    assert_eq!(s3.versions("last").len(), 3, "`check` writes nothing");
    gcs.kill().and_then(|()| gcs.wait()).unwrap();
}
