//! Recordings, Athena's files and audit log files, between folders and a real S3 server.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::time::{Duration, SystemTime};

use driftless_objects::store::Upload;
use driftless_testkit::program::Site;
use driftless_testkit::s3::{S3, assert_same, contents, pipeline, session, site};
use driftless_testkit::until::PATIENCE;
use serde_json::{Value, json};

fn uri(folder: &Path) -> String {
    format!("file://{}", folder.display())
}

/// Writes a file that was finished a minute ago.
fn write(path: &Path, bytes: &[u8]) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let mut file = fs::File::create(path).unwrap();
    file.write_all(bytes).unwrap();
    file.set_modified(SystemTime::now() - Duration::from_secs(60)).unwrap();
}

fn append(path: &Path, text: &str) {
    fs::OpenOptions::new().append(true).open(path).unwrap().write_all(text.as_bytes()).unwrap();
}

fn text(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

#[test]
fn recordings_go_from_a_folder_through_s3_into_a_folder() {
    let (s3, dir) = (S3::start(), tempfile::tempdir().unwrap());
    let (first, last) = (dir.path().join("first"), dir.path().join("last"));
    let names = ["a.tar", "a.metadata", "b c+%ä&.tar", "large.tar"];
    for (seed, (name, size)) in (0..).zip(names.iter().zip([1_000, 0, 70_000, 17 << 20])) {
        write(&first.join(name), &contents(seed, size));
    }
    write(&first.join("unfinished.tar"), b"half");
    write(&first.join("multi/7/unfinished/1.part"), b"half of it");
    symlink("/etc/passwd", first.join("link.tar")).unwrap();
    let there = site("there", &pipeline("recordings", &uri(&first), &s3.uri("copy/records")), &[]);
    let said = there.run("check", &["-v"]).stdout;
    assert!(said.contains("the source has 5 objects; the replica lacks 4 of them, with 17.1 MiB"), "{said}");
    assert!(said.contains("`run` creates the bucket") && said.contains("unusable names: link.tar"), "{said}");
    assert_eq!(there.run("verify", &[]).code, Some(4));
    assert_eq!(there.done("clone", &[])["written"], 4);
    assert_eq!(there.done("clone", &[])["written"], 0);
    assert_eq!(there.done("verify", &["--contents"])["equal"], true);
    assert_eq!(s3.call("get_bucket_versioning", &json!({"Bucket": "copy"}))["Status"], "Enabled");
    assert_eq!(s3.versions("copy").len(), 4);
    assert_eq!(
        site("back", &pipeline("recordings", &s3.uri("copy/records"), &uri(&last)), &[]).done("clone", &[])["items"],
        4
    );
    for name in names {
        assert!(fs::read(first.join(name)).unwrap() == fs::read(last.join(name)).unwrap(), "{name}");
        assert_eq!(last.join(name).metadata().unwrap().permissions().mode() & 0o007, 0, "{name} is private");
    }
    assert_same(&s3.remote("copy/records"), last.to_str().unwrap());
}

#[test]
fn forged_version_does_not_reach_the_copy() {
    let s3 = S3::start();
    s3.create("source");
    // One recording is older than the bucket's versioning.
    s3.call("create_bucket", &json!({"Bucket": "late"}));
    s3.put("late", "old.tar", b"genuine");
    s3.call("put_bucket_versioning", &json!({"Bucket": "late", "VersioningConfiguration": {"Status": "Enabled"}}));
    s3.put("late", "old.tar", b"forged!");
    site("late", &pipeline("recordings", &s3.uri("late"), &s3.uri("late-copy")), &[]).done("clone", &[]);
    assert_eq!(s3.text("late-copy", "old.tar"), "genuine");

    let site = site("forged", &pipeline("recordings", &s3.uri("source"), &s3.uri("copy")), &[]);
    let keys = ["after.tar", "before.tar", "deleted.tar"];
    keys.iter().for_each(|key| s3.put("source", key, b"genuine"));
    s3.put("source", "before.tar", b"forged!");
    s3.call("delete_object", &json!({"Bucket": "source", "Key": "deleted.tar"}));
    site.done("clone", &[]);
    s3.put("source", "after.tar", b"forged, and longer");
    let verified = site.done("verify", &["--repair", "--contents"]);
    assert_eq!(s3.versions("copy"), keys);
    assert_eq!(keys.map(|key| s3.text("copy", key)), ["genuine"; 3]);
    assert!(verified["unseen"].to_string().contains("2 objects have later versions at the source"), "{verified}");
    driftless_testkit::scale::figure(
        "9.5",
        "forged",
        "3 recordings forged and 1 deleted: the replica has only the genuine 4",
    );
}

#[test]
#[ignore = "make test-long"]
fn existing_object_is_never_replaced() {
    let (s3, dir) = (S3::start(), tempfile::tempdir().unwrap());
    ["source", "copy"].iter().for_each(|bucket| s3.create(bucket));
    for (key, theirs) in [("longer.tar", "theirs, longer"), ("same-size.tar", "them")] {
        s3.put("source", key, b"ours");
        s3.put("copy", key, theirs.as_bytes());
        write(&dir.path().join(key), theirs.as_bytes());
    }
    s3.put("source", "new.tar", b"new");
    for destination in [s3.uri("copy"), uri(dir.path())] {
        let site = site("kept", &pipeline("recordings", &s3.uri("source"), &destination), &[]);
        let cloned = site.run("clone", &[]);
        assert!(cloned.code == Some(1) && cloned.stderr.contains("a copy: longer.tar"), "{}", cloned.stderr);
        let verified = site.run("verify", &["--repair", "--contents", "--json"]);
        assert_eq!(
            (verified.code, &verified.json()["different"], &verified.json()["missing"]),
            (Some(4), &json!(2), &json!(0))
        );
    }
    assert_eq!(s3.versions("copy"), ["longer.tar", "new.tar", "same-size.tar"]);
    assert_eq!([s3.text("copy", "longer.tar"), text(&dir.path().join("same-size.tar"))], ["theirs, longer", "them"]);
}

/// The listings of a pass do not show an object that another writer creates a moment later.
#[tokio::test]
async fn stores_refuse_to_replace_an_object() {
    let (s3, dir) = (S3::start(), tempfile::tempdir().unwrap());
    let keys = "', access_key: test, secret_key: planted-aws-secret }";
    let yaml = pipeline("recordings", &s3.uri("copy"), &uri(dir.path())).replacen("' }", keys, 1);
    let config = driftless::config::parse("clone.yaml", &yaml, &driftless_core::yaml::Process).unwrap();
    for settings in [&config.object_pipelines[0].src, &config.object_pipelines[0].dst] {
        let store = driftless_objects::open(settings).unwrap();
        store.make().await.unwrap();
        let upload = Upload { name: "a.tar".into(), id: store.begin("a.tar").await.unwrap() };
        let part = store.put_part(&upload, 0, 0, "second".into()).await.unwrap();
        assert!(store.create("a.tar", "first".into()).await.unwrap());
        assert!(!store.create("a.tar", "second".into()).await.unwrap());
        assert!(!store.complete(&upload, vec![part]).await.unwrap());
    }
    assert_eq!([s3.text("copy", "a.tar"), text(&dir.path().join("a.tar"))], ["first"; 2]);
}

#[test]
#[ignore = "make test-long"]
fn large_object_resumes_after_a_crash_or_begins_again_without_its_upload() {
    let (s3, dir) = (S3::start(), tempfile::tempdir().unwrap());
    write(&dir.path().join("large.tar"), &contents(1, 33 << 20));
    for (bucket, is_aborted) in [("resumed", false), ("aborted", true)] {
        s3.create(bucket);
        let fast = pipeline("recordings", &uri(dir.path()), &s3.uri(bucket));
        let site = site("resume", &format!("{fast}max_rate: 1MiB"), &[]);
        let running = site.start("run", &[]);
        let records = || fs::read_dir(site.folder().join("state/objects/uploads")).into_iter().flatten().flatten();
        site.wait("a part is recorded", PATIENCE, || records().any(|record| text(&record.path()).lines().count() > 1));
        running.kill();
        let uploads = || s3.call("list_multipart_uploads", &json!({"Bucket": bucket}))["Uploads"].clone();
        if is_aborted {
            let id = &uploads()[0]["UploadId"];
            s3.call("abort_multipart_upload", &json!({"Bucket": bucket, "Key": "large.tar", "UploadId": id}));
        }
        assert_eq!(s3.versions(bucket).len(), 0, "half an object is no object");
        site.configure(&fast);
        let _running = site.start("run", &[]);
        site.until("the replica is complete", PATIENCE, |status| status["consistent"] == true);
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
    let (mut s3, dir) = (S3::start(), tempfile::tempdir().unwrap());
    let yaml = pipeline("athena", &uri(dir.path()), &s3.uri("copy")) + "list_every: 1s";
    let site = site("down", &yaml, &[]);
    let running = site.start("run", &[]);
    site.until("the replica is complete", PATIENCE, |status| status["consistent"] == true);
    s3.kill();
    write(&dir.path().join("2026-04-01/a.parquet"), b"events");
    write(&dir.path().join("results/a.csv"), b"no events");
    site.until("the status names the cause", PATIENCE, |status| status["reason"].to_string().contains("refused"));
    s3.restart();
    site.until("the file arrives", PATIENCE, |status| status["changes"] == 1 && status["reason"] == "");
    assert_eq!(s3.versions("copy"), ["2026-04-01/a.parquet"]);
    assert_eq!(running.stop(PATIENCE).code(), Some(0));
    assert_eq!(site.status()["was_consistent"], true);
}

#[test]
#[ignore = "make test-long"]
fn check_names_what_run_refuses() {
    let (s3, dir) = (S3::start(), tempfile::tempdir().unwrap());
    s3.create("source");
    symlink(dir.path(), dir.path().join("link")).unwrap();
    let (folder, wrong_key) = (uri(dir.path()), ["AWS_SECRET_ACCESS_KEY=planted-wrong".to_owned()]);
    for (from, to, more, why) in [
        (s3.uri("absent"), folder.clone(), &[][..], "s3://absent: it does not exist"),
        (format!("{folder}/absent"), s3.uri("copy"), &[], "absent: it does not exist"),
        (s3.uri("source"), folder.clone(), &wrong_key, "refuses the credentials"),
        (s3.uri("source").replace("us-east-1", "eu-west-1"), folder.clone(), &[], "in another region"),
        (folder.clone(), format!("{folder}/link"), &[], "`dst` overlaps `src`"),
        (s3.uri("source"), "file:///etc/passwd/copy".to_owned(), &[], "/etc/passwd/copy"),
    ] {
        let site = site("refused", &pipeline("recordings", &from, &to), more);
        let (checked, ran) = (site.run("check", &["-v"]), site.run("run", &[]));
        assert!(checked.code == Some(1) && checked.stdout.contains(why), "{why}: {}", checked.stdout);
        assert!(
            ran.code == Some(2) && ran.stderr.contains(why) && !site.log().contains("planted"),
            "{why}: {}",
            site.log()
        );
    }
}

/// Returns a site that copies the folder `log` of a `data_dir`, with the recordings in it.
fn log_site(from: &Path, to: &Path) -> Site {
    let indented = |yaml: String| yaml.trim_end().replace('\n', "\n  ");
    let audit = indented(pipeline("audit_log", &uri(from), &uri(to)));
    let recordings = indented(pipeline("recordings", &uri(&from.join("records")), &uri(&to.join("records"))));
    fs::create_dir_all(from.join("records")).unwrap();
    Site::new(
        "log",
        &format!("pipelines:\n- name: audit\n  {audit}\n- name: recordings\n  {recordings}\n  announced_by: audit"),
    )
}

#[test]
#[ignore = "make test-long"]
fn log_files_are_followed_line_by_line_and_announce_recordings() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (dir.path().join("from"), dir.path().join("to"));
    let [first, second] = ["server/2026-04-01.00:00:00.log", "server/2026-04-02.00:00:00.log"];
    write(&from.join(first), b"{\"n\":1}\n{\"n\":");
    symlink(from.join(first), from.join("events.log")).unwrap();
    let site = log_site(&from, &to);
    let running = site.start("run", &[]);
    site.wait("whole lines arrive", PATIENCE, || text(&to.join("events.log")) == "{\"n\":1}\n");
    running.kill();
    append(&from.join(first), "2}\n");
    let _running = site.start("run", &[]);
    let listings = || site.done("status", &[])["pipelines"][1]["heads"].clone();
    site.wait("the recordings are listed", PATIENCE, || listings() == 1);

    let sid = session(1);
    [&sid, &session(2)].iter().for_each(|sid| write(&from.join(format!("records/{sid}.tar")), b"recording"));
    let event = json!({"event": "session.upload", "sid": sid}).to_string() + "\n";
    fs::remove_file(from.join("events.log"))
        .and_then(|()| symlink(from.join(second), from.join("events.log")))
        .unwrap();
    write(&from.join(second), event.as_bytes());
    site.wait("the link follows the new day", PATIENCE, || text(&to.join("events.log")) == event);
    site.wait("the recording arrives", PATIENCE, || text(&to.join(format!("records/{sid}.tar"))) == "recording");
    assert_eq!(text(&to.join(first)), "{\"n\":1}\n{\"n\":2}\n");
    assert!(!to.join(format!("records/{}.tar", session(2))).exists(), "only a listing finds what was not announced");
    assert_eq!(site.done("verify", &["-p", "audit"])["equal"], true);

    write(&from.join(first), b"{\"n\":7}\n{\"n\":8}\n{\"n\":9}\n");
    site.wait("the log names the rewritten file", PATIENCE, || site.log().contains(&format!(".fork-N`: {first}")));
    assert_eq!(text(&to.join(first)), "{\"n\":1}\n{\"n\":2}\n");
    assert_eq!(text(&to.join(format!("{first}.fork-1"))), text(&from.join(first)));
    assert_eq!(site.done("verify", &["-p", "audit"])["equal"], true);

    // An empty folder is what remains of a file system that is no longer mounted.
    for (side, why) in [(&from, "it is empty, but the replica holds objects"), (&to, "mount it again")] {
        fs::rename(side, side.with_extension("away")).and_then(|()| fs::create_dir(side)).unwrap();
        site.until(why, PATIENCE, |status| status["reason"].to_string().contains(why));
    }
    assert_eq!(fs::read_dir(&to).unwrap().count(), 0);
}
