//! Audit events, recordings and files in the backup of a cluster's state.

use std::fs;

use driftless_testkit::audit::{AuditBackend, TestAuditLog, events};
use driftless_testkit::lossy_link::{LossyLink, UploadFault};
use driftless_testkit::program::TestSite;
use driftless_testkit::s3::{self, S3Server};
use driftless_testkit::test_size::long;
use driftless_testkit::until::PATIENCE;
use jiff::Timestamp;

use crate::support::backup::{BackupFixture, sh};
use crate::support::brake::side;
use crate::support::cluster::cluster_items;
use crate::support::output::{assert_says, event};
use crate::support::route_side::RouteSide;

/// Writes a recording of `size` bytes into the site's `folder`.
pub(super) fn record(site: &TestSite, folder: &str, n: u64, size: usize) {
    let folder = site.folder().join(folder);
    fs::create_dir_all(&folder).unwrap();
    fs::write(
        folder.join(format!("{}.tar", s3::session(n))),
        s3::contents(n, size),
    )
    .unwrap();
}

fn until_members_are_shipped(site: &TestSite) {
    let now = Timestamp::now();
    site.until("the members are complete", PATIENCE, |status| {
        ["audit", "recordings"].iter().all(|name| {
            let complete = status["backup"]["members"][name].as_str();
            complete.is_some_and(|at| at.parse::<Timestamp>().unwrap() > now)
        })
    });
}

fn uri_of(log: &TestAuditLog) -> String {
    match log {
        TestAuditLog::Files(_) => format!("file://{}", log.folder().display()),
        TestAuditLog::Postgresql(db) => db.url(),
        TestAuditLog::Dynamodb(server) => format!(
            "dynamodb://events?region=us-east-1&endpoint={}",
            server.service.url()
        ),
    }
}

#[test]
fn init_covers_the_whole_cluster_and_one_restore_brings_it_to_other_paths() {
    let site = TestSite::new("whole", "");
    let home = format!("{}/home", site.folder().display());
    let source = side(&site, "sqlite", "home/backend", Some(&cluster_items()));
    let yaml = format!(
        "teleport: {{ data_dir: {home} }}\nauth_service: {{ tokens: [\"app:{home}/token\"] }}"
    );
    sh(
        &site,
        &format!(
            "rm clone.yaml; cd home; echo planted > token; echo id > host_uuid; echo '{yaml}' > teleport.yaml"
        ),
    );
    let log = TestAuditLog::create(AuditBackend::Files);
    log.emit(&events(0..20));
    sh(&site, &format!("cp -r {} home/log", log.folder().display()));
    record(&site, "home/log/records", 1, 1000);

    let uri = format!("file://{}/bucket", site.folder().display());
    let init = [
        "--teleport-config",
        "home/teleport.yaml",
        "--backup-to",
        &uri,
        "-o",
        "clone.yaml",
        "--json",
    ];
    let shown = event(&site.run_alone("init", &init), "backup");
    fs::write(
        site.folder().join("identity"),
        shown["identity"].as_str().unwrap(),
    )
    .unwrap();
    assert!(sh(&site, "cat clone.yaml").contains("key:"));
    assert!(!site.run("check", &[]).stdout.contains("lacks"));
    site.done("backup", &[]);

    let new = format!("{}/new{home}", site.folder().display());
    let to = format!("sqlite://{new}/backend");
    let done = site.run_alone(
        "restore",
        &[
            "--from",
            &uri,
            "-i",
            "identity",
            "--to",
            &to,
            "--files-to",
            "new",
        ],
    );
    assert_says(&done, 0, &["audit: added 20", "recordings: added 1"]);
    source.assert_in(&RouteSide::sqlite(format!("{new}/backend").as_ref(), None));
    sh(
        &site,
        &format!(
            "for one in token host_uuid log/records; do diff -rx '.*' home/$one {new}/$one; done"
        ),
    );
    let ids = |folder: &str| {
        sh(
            &site,
            &format!("cat {folder}/log/*/*.log | jq -r .uid | sort"),
        )
    };
    assert_eq!(ids(&new), ids(&home));
    assert!(sh(&site, &format!("cat {new}/teleport.yaml")).contains(&format!("app:{new}/token")));
}

#[test]
fn a_renamed_pipeline_is_restored_under_both_names() {
    let case = BackupFixture::new("renamed_members", "sqlite", None, "");
    let site = &case.site;
    let folder = site.folder().display();
    let all = events(0..4);

    for (round, suffix) in ["", "-back"].into_iter().enumerate() {
        let log = TestAuditLog::create(AuditBackend::Files);
        log.emit(&all[round..round + 3]);
        record(site, &format!("records{suffix}"), round as u64, 100);
        site.configure(&format!(
            "pipelines:\n- {}\n- {{ name: audit{suffix}, src: {} }}\n\
             - {{ name: recordings{suffix}, src: {{ type: objects, layout: recordings, \
             uri: 'file://{folder}/records{suffix}' }} }}",
            case.yaml.replace('\n', "\n  "),
            log.yaml()
        ));
        case.back_up();
    }

    let restored = TestAuditLog::absent(AuditBackend::Postgresql);
    let recordings = format!("file://{folder}/new");
    let rest = [
        "--to-audit",
        &uri_of(&restored),
        "--to-recordings",
        &recordings,
    ];
    assert_says(&case.read("restore", &rest), 0, &[]);
    restored.assert_holds(&all);
    sh(site, "cp records-back/* records; diff -rx '.*' records new");
}

#[test]
fn a_broken_upload_fails_neither_a_backup_nor_a_restore() {
    let s3 = S3Server::start();
    let faults: &[UploadFault] = if long() {
        &UploadFault::ALL
    } else {
        &[UploadFault::ResetAfterArrival]
    };

    for (index, &fault) in faults.iter().enumerate() {
        let link = LossyLink::to(s3.port, fault);
        let bucket = format!("backup-{index}");
        s3.create(&bucket);
        let case = BackupFixture::new("lossy", "sqlite", Some(s3.uri_by(link.port, &bucket)), "");
        let records = case.site.folder().join("records");
        record(&case.site, "records", 1, 1000);
        case.site.configure(&format!(
            "pipelines:\n- {}\n\
             - {{ name: recordings, src: {{ type: objects, layout: recordings, uri: 'file://{}' }} }}",
            case.yaml.replace('\n', "\n  "),
            records.display()
        ));

        case.back_up();
        assert!(link.take_broken() > 0);
        assert_says(&case.read("backup verify", &[]), 0, &["sound"]);

        let recordings = format!("recordings-{index}");
        let restored = case.restored(&["--to-recordings", &s3.uri_by(link.port, &recordings)]);
        assert_eq!(link.take_broken(), 1, "{fault:?}");
        case.source.assert_in(&restored);
        s3::assert_same(records.to_str().unwrap(), &s3.remote(&recordings));
    }
}

#[test]
#[ignore = "make test-long"]
fn events_and_recordings_outlive_their_deletion_and_a_new_pod() {
    for (index, [from, to]) in [
        [AuditBackend::Files, AuditBackend::Postgresql],
        [AuditBackend::Postgresql, AuditBackend::Dynamodb],
        [AuditBackend::Dynamodb, AuditBackend::Postgresql],
    ]
    .into_iter()
    .enumerate()
    {
        let case = BackupFixture::new(&format!("members_{index}"), "sqlite", None, "");
        let site = &case.site;
        let folder = site.folder().display();
        let log = TestAuditLog::create(from);
        site.configure(&format!(
            "pipelines:\n- {}\n- {{ name: audit, src: {} }}\n\
             - {{ name: recordings, src: {{ type: objects, layout: recordings, uri: 'file://{folder}/records' }} }}",
            case.yaml.replace('\n', "\n  "),
            log.yaml()
        ));

        let all = events(0..60);
        log.emit(&all[..20]);
        record(site, "records", 1, 9 << 20);
        let running = case.start();
        log.emit(&all[20..40]);
        record(site, "records", 2, 100);
        until_members_are_shipped(site);
        running.kill();

        sh(site, "rm -r state; mv records expected");
        if !matches!(log, TestAuditLog::Files(_)) {
            log.delete(all.iter().find_map(|event| event["sid"].as_str()).unwrap());
        }
        log.emit(&all[40..]);
        record(site, "records", 3, 100);
        let running = case.start();
        until_members_are_shipped(site);
        running.kill();
        assert_says(&case.read("backup verify", &[]), 0, &["sound"]);
        assert_says(
            &case.restore(&[]).0,
            0,
            &["`--to-audit URI`", "`--to-recordings URI`"],
        );

        let restored = TestAuditLog::absent(to);
        for _ in 0..2 {
            let rest = [
                "--to-audit",
                &uri_of(&restored),
                "--to-recordings",
                &format!("file://{folder}/new"),
            ];
            assert_says(&case.read("restore", &rest), 0, &[]);
            restored.assert_holds(&all);
            sh(site, "cp records/* expected; diff -rx '.*' expected new");
        }

        sh(
            site,
            "truncate -s -1 $(find bucket/members/recordings -name '*-000001.*')",
        );
        assert_says(&case.read("backup verify", &[]), 4, &["members/recordings"]);
        sh(
            site,
            &format!("rm -r bucket/members/recordings/{}.tar", s3::session(2)),
        );
        let elsewhere = ["--to-recordings", &format!("file://{folder}/elsewhere")];
        assert_says(
            &case.read("restore", &elsewhere),
            1,
            &["is damaged", ".tar is missing"],
        );

        sh(site, "cp expected/* records");
        assert_says(&site.run("backup verify", &[]), 4, &[]);
        case.back_up();
        assert_says(&case.read("restore", &elsewhere), 0, &["added 2"]);

        sh(site, "rm $(ls bucket/members/audit/log/* | head -1)");
        assert_says(&case.read("backup verify", &[]), 4, &["members/audit"]);
        assert_says(
            &case.read(
                "restore",
                &["--to-audit", &uri_of(&TestAuditLog::absent(to))],
            ),
            1,
            &["missing"],
        );
    }
}

#[test]
fn files_follow_the_links_of_debian_are_never_programs_and_replace_others_only_by_force() {
    let case = BackupFixture::new("linked", "sqlite", None, "");
    let site = &case.site;
    let folder = site.folder().display().to_string();
    sh(
        site,
        "chmod 4755 license.pem; chmod o+x .; chmod o+r clone.yaml",
    );
    assert_says(
        &site.run("check", &[]),
        0,
        &["every user can read the recipient", "the audit events"],
    );
    case.back_up();

    let top = folder.split('/').nth(1).unwrap();
    sh(
        site,
        &format!("mkdir -p root/usr/{top}; ln -s usr/{top} root/{top}"),
    );
    case.restored(&["--files-to", "root"]);
    let file = format!("root/usr{folder}/license.pem");
    assert_eq!(
        sh(site, &format!("stat -c %a {file}; echo other > {file}")),
        "644"
    );

    let (done, _) = case.restore(&["--files-to", "root"]);
    assert_says(
        &done,
        2,
        &["another file is there", "nothing was changed", "--force"],
    );
    assert_eq!(
        sh(site, &format!("cat {file}; ls -d restored-* | wc -l")),
        "other\n1"
    );

    let restored = case.restored(&["--files-to", "root", "--force"]);
    case.source.assert_in(&restored);
    assert_eq!(
        sh(
            site,
            &format!("cmp license.pem {file}; cat {file}.replaced")
        ),
        "other"
    );
}
