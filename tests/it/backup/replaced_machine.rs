//! Two installations at one address: only the one that the operator has chosen adds to the backup.

use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, assert_same, now_us};
use driftless_testkit::until::PATIENCE;

use crate::support::backup::{BackupFixture, sh, until_shipped};
use crate::support::brake::user;
use crate::support::output::assert_says;

/// Puts the backend and the `state_dir` of the machine `from` aside, and those of the machine `to` in their place.
fn switch_machine(case: &BackupFixture, name: &str, from: &str, to: &str) {
    let script = format!(
        "mkdir -p {from} {to} state; mv {name} state {from}; find {to} -mindepth 1 -maxdepth 1 -exec mv -t . {{}} +"
    );
    sh(&case.site, &script);
}

fn uri_of(case: &BackupFixture, folder: &str) -> String {
    format!("sqlite://{}/{folder}", case.site.folder().display())
}

#[test]
fn a_lost_machine_that_boots_again_becomes_a_branch_and_is_unprotected() {
    let case = BackupFixture::new("booted", "sqlite", None, "");
    let site = &case.site;
    case.start().kill();

    switch_machine(&case, "booted", "old", "new");
    let options = ["--to", &uri_of(&case, "booted"), "--servers-stopped"];
    assert_says(&case.read("restore", &options), 0, &["is the primary"]);
    case.source.unset(&user(0));
    case.start().kill();
    let good = case.source.dump(now_us());

    switch_machine(&case, "booted", "new", "old");
    let running = case.start();
    assert_same(&good, &case.restored(&[]).dump(now_us()));
    let verdict = &site.done("status", &[])["verdict"];
    assert_eq!(verdict["level"], "unprotected", "{verdict}");
    assert!(verdict.to_string().contains("as a branch"), "{verdict}");
    running.kill();

    switch_machine(&case, "booted", "old", "new");
    case.source.unset(&user(1));
    let _running = case.start();
    case.source.assert_in(&case.restored(&[]));
    assert_eq!(site.done("status", &[])["verdict"]["level"], "protected");
}

#[test]
fn a_new_machine_is_production_without_the_replica_of_the_old_one() {
    let case = BackupFixture::new("unpaired", "sqlite", None, "");
    let site = &case.site;
    case.back_up();
    switch_machine(&case, "unpaired", "first", "second");
    site.done("restore", &["--to", "src", "-i", "identity"]);
    let replica = site.folder().join("replica");
    site.configure(&format!(
        "{}dst: {{ type: sqlite, path: {replica:?} }}",
        case.yaml
    ));
    case.start().kill();

    switch_machine(&case, "unpaired", "second", "third");
    sh(site, "rm -r replica");
    let options = ["--to", &uri_of(&case, "unpaired"), "--servers-stopped"];
    assert_says(&case.read("restore", &options), 0, &["is the primary"]);
    site.configure(&case.yaml);
    case.source.unset(&user(0));
    let _running = case.start();
    let verdict = &site.done("status", &[])["verdict"];
    assert_eq!(verdict["level"], "protected", "{verdict}");
    case.source.assert_in(&case.restored(&[]));
}

#[test]
fn production_changes_between_two_machines_only_when_the_operator_says_so() {
    let case = BackupFixture::new("nightly", "sqlite", None, "");
    let site = &case.site;
    let assert_branch = || assert_says(&site.run("backup", &[]), 0, &["as a branch"]);
    case.back_up();

    switch_machine(&case, "nightly", "old", "new");
    site.done("restore", &["--to", "src", "-i", "identity"]);
    case.source.unset(&user(0));
    case.back_up();
    let of_new = case.source.dump(now_us());

    switch_machine(&case, "nightly", "new", "old");
    sh(site, "rm -r state");
    assert_branch();
    assert_same(&of_new, &case.restored(&[]).dump(now_us()));

    site.done("backup", &["--production"]);
    let of_old = case.source.dump(now_us());
    switch_machine(&case, "nightly", "old", "new");
    assert_branch();
    assert_same(&of_old, &case.restored(&[]).dump(now_us()));
}

#[test]
fn a_copy_that_is_moved_to_the_path_of_production_is_a_branch() {
    let case = BackupFixture::new("moved", "sqlite", None, "");
    case.back_up();
    let good = case.source.dump(now_us());

    let restored = case.read("restore", &["--to", &uri_of(&case, "copy")]);
    assert_says(&restored, 0, &["backup --production"]);
    sh(&case.site, "mv moved production; mv copy moved");
    case.source.unset(&user(0));

    assert_says(&case.site.run("backup", &[]), 0, &["as a branch"]);
    assert_same(&good, &case.restored(&[]).dump(now_us()));
}

#[test]
fn a_rehearsal_takes_the_backup_from_a_live_cluster_only_by_force() {
    let case = BackupFixture::new("alive", "sqlite", None, "");
    let _running = case.start();

    let yaml = case.yaml.replace("/alive\"", "/rehearsal\"");
    let rehearsal = TestSite::new("rehearsal", &yaml);
    // It waits for a sign of life for some of these periods.
    rehearsal.timing("backup=1m");
    let identity = case.site.folder().join("identity").display().to_string();

    let in_place = rehearsal.run("restore", &["--to", "src", "-i", &identity]);
    assert_says(&in_place, 2, &["production is alive", "--force"]);
    let restored = case.read("restore", &["--to", &uri_of(&case, "rehearsal")]);
    assert_says(&restored, 0, &[]);
    let declared = rehearsal.run("backup", &["--production"]);
    assert_says(&declared, 2, &["production is alive", "--force"]);

    rehearsal.done("backup", &["--production", "--force"]);
    case.site.until("it is a branch", PATIENCE, |status| {
        status["backup"]["is_branch"] == true
    });
    case.source.unset(&user(0));
    until_shipped(&case.site);
    assert!(case.restored(&[]).keys("/web/users/").contains(&user(0)));
}

#[test]
#[ignore = "make test-long"]
fn a_plain_database_that_is_restored_to_its_old_address_is_another_installation() {
    let database = PgDb::empty(postgres::primary(), "replaced_plain");
    let name = &database.name;
    let server = PgDb::empty(database.server, "replaced_admin");
    database.run("create table t (id int primary key); insert into t values (1), (2)");

    let site = TestSite::new("replaced-plain", "");
    let url = database.url();
    site.configure(&format!(
        "src: {{ type: postgresql, conn_string: {url:?}, layout: raw, tables: ['public.*'] }}\nbackup: {}",
        site.backup()
    ));
    let assert_branch = || assert_says(&site.run("backup", &[]), 0, &["as a branch"]);
    site.done("backup", &[]);

    server.run(&format!("alter database {name} rename to {name}_old"));
    server.run(&format!("create database {name}"));
    database.run("create table t (id int primary key)");
    let options = ["--from", &site.bucket(), "-i", "identity", "--to", &url];
    assert_says(
        &site.run_alone("restore", &options),
        0,
        &["backup --production"],
    );
    assert_branch();
    assert_eq!(site.done("backup", &["--production"])["items"], 2);

    server.run(&format!("drop database {name} with (force)"));
    server.run(&format!("alter database {name}_old rename to {name}"));
    assert_branch();
}

#[test]
#[ignore = "make test-long"]
fn a_restore_gives_a_cluster_a_new_identity_in_every_server() {
    for backend in ["postgresql", "etcd", "dynamodb"] {
        let case = BackupFixture::new(&format!("marked_{backend}"), backend, None, "");
        case.back_up();
        let copy = case.restored(&[]);

        let in_place = [
            "--to",
            "src",
            "-i",
            "identity",
            "--force",
            "--servers-stopped",
        ];
        case.site.done("restore", &in_place);
        case.source.unset(&user(0));
        case.back_up();
        assert!(!case.restored(&[]).keys("/web/users/").contains(&user(0)));

        let yaml = case.yaml.replace(&case.source.yaml(), &copy.yaml());
        let of_copy = TestSite::new("copy", &yaml).run("backup", &[]);
        assert_says(&of_copy, 0, &["as a branch", " (restore "]);
    }
}
