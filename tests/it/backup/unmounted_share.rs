//! A backup or a replica on a share that is not mounted: nothing is created on the disk below.

use driftless_testkit::audit::{AuditBackend, TestAuditLog, events};
use driftless_testkit::program::TestSite;
use driftless_testkit::s3;
use driftless_testkit::until::PATIENCE;

use crate::support::backup::{BackupFixture, sh, until_shipped};
use crate::support::output::assert_says;
use crate::support::route_side::RouteSide;

const ALARM: &str = "mount it";

/// Leaves the mount point of `share`, as an unmount does.
fn unmount(site: &TestSite, share: &str) {
    sh(site, &format!("mv {share} unmounted; mkdir {share}"));
}

/// Fails if anything was created below the mount point.
fn mount(site: &TestSite, share: &str) {
    sh(site, &format!("rmdir {share}; mv unmounted {share}"));
}

/// Waits for the alarm of the running program. Fails if it creates something below `share` instead.
fn until_alarm(site: &TestSite, share: &str) {
    site.wait("the status names the share", PATIENCE, || {
        assert_eq!(sh(site, &format!("ls -A {share}")), "");
        let status = site.run("status", &["--json"]).stdout;
        status.contains(ALARM) && !status.contains(r#""level":"protected""#)
    });
}

#[test]
fn a_backup_waits_for_its_share_also_after_a_restart() {
    let case = BackupFixture::new("share", "sqlite", None, "");
    let site = &case.site;
    let running = case.start();

    unmount(site, "bucket");
    case.source.set("/apps/meanwhile", "{}");
    until_alarm(site, "bucket");
    running.kill();
    let _running = site.start("run", &[]);
    until_alarm(site, "bucket");

    mount(site, "bucket");
    until_shipped(site);
    case.source.assert_in(&case.restored(&[]));
}

#[test]
fn a_backup_on_demand_begins_again_only_when_the_operator_says_so() {
    let case = BackupFixture::new("cron", "sqlite", None, "");
    let site = &case.site;
    case.back_up();

    sh(site, "mv bucket unmounted");
    assert!(site.run("check", &[]).stdout.contains(ALARM));
    let refused = site.run("backup", &[]);
    assert_says(&refused, 2, &[ALARM]);
    assert!(!site.folder().join("bucket").exists());

    sh(site, refused.stderr.split('`').nth(1).unwrap());
    case.back_up();
    case.source.assert_in(&case.restored(&[]));
}

#[test]
fn a_replica_waits_for_its_share_while_the_backup_goes_on() {
    let dst = "dst: { type: sqlite, path: {site}/mnt/replica }";
    let case = BackupFixture::new("replica_share", "sqlite", None, dst);
    let site = &case.site;
    let running = case.start();
    site.until_caught_up(PATIENCE);

    unmount(site, "mnt");
    until_alarm(site, "mnt");
    running.kill();
    case.source.set("/apps/meanwhile", "{}");
    let _running = site.start("run", &[]);
    until_alarm(site, "mnt");
    site.wait("it captures", PATIENCE, || {
        site.log().contains("without the replica")
    });
    until_shipped(site);
    case.source.assert_in(&case.restored(&[]));

    mount(site, "mnt");
    site.until_caught_up(PATIENCE);
    let replica = RouteSide::sqlite(&site.folder().join("mnt/replica"), None);
    case.source.assert_in(&replica);
}

#[test]
fn recordings_and_audit_logs_are_not_copied_below_their_share() {
    let log = TestAuditLog::create(AuditBackend::Files);
    log.emit(&events(0..3));

    for is_audit in [false, true] {
        let site = TestSite::new("copies_share", "");
        let folder = site.folder().display();
        sh(
            &site,
            "mkdir records; echo one > records/a.tar; touch -d -1min records/a.tar",
        );
        site.configure(&if is_audit {
            let dst = format!("{{ type: files, layout: audit, path: {folder}/mnt/copy }}");
            format!("src: {}\ndst: {dst}\n", log.yaml())
        } else {
            let [from, to] = ["records", "mnt/copy"].map(|name| format!("file://{folder}/{name}"));
            s3::pipeline("recordings", &from, &to)
        });
        let running = site.start("run", &[]);
        site.until("it is copied", PATIENCE, |status| {
            status["consistent"] == true
        });
        assert!(running.stop(PATIENCE).success());

        unmount(&site, "mnt");
        let _running = site.start("run", &[]);
        until_alarm(&site, "mnt");

        mount(&site, "mnt");
        site.until("it goes on", PATIENCE, |status| {
            status["state"] == "following"
        });
    }
}
