//! driftless shares a small disk with the cluster, and leaves a reserve of it free.

use std::path::PathBuf;
use std::process::Command;

use driftless_testkit::program::TestSite;
use driftless_testkit::small_disk::SmallDisk;
use driftless_testkit::teleport::SqliteDb;
use driftless_testkit::until::PATIENCE;

use crate::support::backup::until_shipped;
use crate::support::cluster::cluster_items;
use crate::support::installation::{Installation, has, moment, put, replicates};
use crate::support::output::assert_says;
use crate::support::postgres::{route, until_alike};

const DISK_MIB: u32 = 32;
const RESERVE_MIB: u64 = 8;
const KEEPS_RESERVE: &str = "keeps 8 MiB of the disk free";

/// A small disk on a folder of a site.
struct SharedDisk {
    disk: SmallDisk,
    folder: PathBuf,
}

impl SharedDisk {
    fn mount(site: &mut TestSite, name: &str) -> Self {
        let folder = site.folder().join(name);
        std::fs::create_dir(&folder).unwrap();
        let disk = SmallDisk::mount(&folder, DISK_MIB);
        site.start_within(disk.within());
        Self { disk, folder }
    }

    /// Runs a program that sees the disk, and returns its output.
    #[track_caller]
    fn run(&self, program: &[&str]) -> String {
        let prefix = self.disk.within();
        let mut command = Command::new(&prefix[0]);
        let done = command.args(&prefix[1..]).args(program).output().unwrap();
        assert!(done.status.success(), "{program:?}: {done:?}");
        String::from_utf8(done.stdout).unwrap()
    }

    fn free_mib(&self) -> u64 {
        let listed = self.run(&["df", "-BM", "--output=avail", self.folder.to_str().unwrap()]);
        let number = listed.lines().last().unwrap().trim().trim_end_matches('M');
        number.parse().unwrap()
    }

    /// Writes another program's file, until `mib` are left. Returns its path.
    fn fill_until(&self, mib: u64) -> PathBuf {
        let ballast = self.disk.path().join("ballast");
        let bytes = usize::try_from(self.free_mib() - mib).unwrap() << 20;
        std::fs::write(&ballast, vec![1; bytes]).unwrap();
        ballast
    }
}

#[test]
fn the_journal_leaves_room_for_the_cluster_and_the_verdict_warns_first() {
    let mut site = TestSite::new("shared-journal", "");
    let disk = SharedDisk::mount(&mut site, "state");
    let created = SqliteDb::create(site.folder().join("created"), &cluster_items());
    let source = SqliteDb::at(disk.folder.join("backend"));
    let replica = SqliteDb::at(site.folder().join("dst"));
    let folders = [&created, &source].map(|db| db.folder.to_str().unwrap());
    disk.run(&["cp", "-r", folders[0], folders[1]]);
    site.configure(&format!(
        "name: a\nsrc: {}\ndst: {}",
        source.yaml(),
        replica.yaml()
    ));
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_eq!(site.done("status", &[])["verdict"]["level"], "protected");

    // The database stays small, and its history outgrows the disk.
    let mut verdict_when_low = None;
    for number in 1..=2 * DISK_MIB + 8 {
        let sql = format!(
            "begin immediate;
             replace into kv (key, modified, value, revision) values ('/large', {number}, randomblob(500000 + {number}), '');
             insert into events (type, created, kv_key, kv_modified, kv_value, kv_revision)
               select '1', strftime('%Y-%m-%d %H:%M:%f+00:00', 'now'), key, modified, value, revision
               from kv where key = '/large';
             delete from events where id < (select max(id) - 1 from events);
             commit"
        );
        let file = source.file().display().to_string();
        disk.run(&["sqlite3", "-bail", "-cmd", ".timeout 60000", &file, &sql]);
        site.wait("the replica follows", PATIENCE, || {
            let length = replica.query("select length(value) from kv where key = '/large'");
            length == (500_000 + number).to_string()
        });

        let free = disk.free_mib();
        assert!(free >= RESERVE_MIB, "{free} MiB are free\n{}", site.log());
        if free < 2 * RESERVE_MIB - 1 && verdict_when_low.is_none() {
            assert!(!site.log().contains("disk is full"), "{}", site.log());
            verdict_when_low = Some(site.done("status", &[])["verdict"].take());
        }
    }

    let verdict = verdict_when_low.unwrap();
    assert_eq!(verdict["level"], "degraded", "{verdict}");
    let reasons = verdict["reasons"].as_array().unwrap();
    assert!(
        reasons.iter().any(|reason| reason["kind"] == "disk_low"),
        "{verdict}"
    );
}

#[test]
fn a_large_transaction_waits_until_its_file_fits_beside_the_reserve() {
    let mut route = route("shared_spool");
    let disk = SharedDisk::mount(&mut route.2, "state");
    let (source, sink, site) = &route;
    source.run(&format!(
        "alter database \"{}\" set logical_decoding_work_mem = '64kB'",
        source.name
    ));
    source.run("create table t (id int primary key, v text)");
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    // The transaction would fit on the disk, but only with a part of the reserve.
    let ballast = disk.fill_until(RESERVE_MIB + 2);
    source.run("insert into t select n, repeat('x', 1000) from generate_series(1, 8000) n");
    let count = "select count(*) from t";
    site.wait("the transaction is refused or copied", PATIENCE, || {
        site.log().contains(KEEPS_RESERVE) || sink.run(count) != "0"
    });
    assert_eq!(sink.run(count), "0");

    std::fs::remove_file(ballast).unwrap();
    until_alike(&route, count);
}

#[test]
fn a_backup_in_a_folder_waits_until_it_fits_beside_the_reserve() {
    let mut all = Installation::backup_only("shared-backup");
    let disk = SharedDisk::mount(&mut all.pod, "bucket");
    let site = &all.pod;
    let _running = site.start("run", &[]);
    until_shipped(site);

    let ballast = disk.fill_until(RESERVE_MIB);
    put(&all.a, "/locks/late");
    site.until("the backup names the reserve", PATIENCE, |status| {
        status["backup"]["error"]
            .to_string()
            .contains(KEEPS_RESERVE)
    });

    std::fs::remove_file(ballast).unwrap();
    until_shipped(site);
    let copy = SqliteDb::at(site.folder().join("copy"));
    let to = format!("sqlite://{}", copy.folder.display());
    site.done("restore", &["--identity", &all.identity(), "--to", &to]);
    assert!(has(&copy, "/locks/late"));
}

#[test]
fn the_temporary_copy_of_a_command_leaves_half_of_the_reserve() {
    let mut all = Installation::new("shared-scratch");
    let disk = SharedDisk::mount(&mut all.pod, "state");
    let running = all.run();
    let at = moment();
    replicates(&all.pod, &all.a, &all.b, "/apps/later");
    assert!(running.stop(PATIENCE).success());
    let rewind = |pod: &TestSite| pod.run("promote", &["--at", &at, "--dry-run"]);
    // The copy would go to another disk, if `TMPDIR` had more room.
    let tmpdir = format!("TMPDIR={}", disk.folder.display());
    all.pod
        .start_within([disk.disk.within(), vec!["env".to_owned(), tmpdir]].concat());

    disk.fill_until(RESERVE_MIB);
    assert_says(&rewind(&all.pod), 0, &[]);

    std::fs::remove_file(disk.disk.path().join("ballast")).unwrap();
    disk.fill_until(RESERVE_MIB / 2);
    assert_says(&rewind(&all.pod), 2, &[KEEPS_RESERVE]);
}
