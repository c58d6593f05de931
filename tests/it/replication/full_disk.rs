//! The journal's disk is full. Capturing must pause and report that, no sink may get data that the journal lacks, and
//! nothing may be lost. Capturing must continue by itself once there is room.
//!
//! One source has two sinks behind one journal that has 64 MiB of a disk. One sink keeps up. The test locks the other
//! one, so that retention frees no space. The test makes room by unlocking that sink, or by removing another
//! file from the disk.
//!
//! Another test takes snapshots of a source that is larger than the disk. They may use less than half of the disk, and
//! changes must continue.

use std::fs::DirBuilder;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::process::Child;
use std::time::{Duration, Instant};

use driftless_testkit::program::{RunningProgram, TestSite, get};
use driftless_testkit::small_disk::SmallDisk;
use driftless_testkit::teleport::items;
use driftless_testkit::test_size::{figure, full, pick};
use driftless_testkit::until::{PATIENCE, within};
use driftless_testkit::{port, postgres};

use crate::support::crashes::{hold, let_go};
use crate::support::measurement::resident;
use crate::support::route_side::{RouteSide, until_same};

const DISK_MIB: u32 = 64;
/// What driftless leaves free on the disk, beside [`DISK_MIB`].
const RESERVE_MIB: u32 = 16;
/// The number of rows in a transaction. Each has 1 KiB that does not compress.
const ROWS: u64 = 256;
const WAITS: &str = "driftless stops reading the source until there is room";
const GOES_ON: &str = "driftless continues reading the source";

/// How the test makes room.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SpaceRemedy {
    /// Unlocks the sink for which the journal keeps the data that fills the disk.
    Sink,
    /// Removes a file that does not belong to the journal.
    Ballast,
}

/// What happens while the disk is full.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FullDiskEvent {
    Nothing,
    /// kill -9, and a start.
    Crash,
    /// A clean stop, and a start.
    Stop,
}

#[test]
#[ignore = "make test-long"]
fn full_disk_sqlite_with_a_crash() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::sqlite(&folder.path().join("src"), Some(&items(50)));
    FullDiskFixture::new("full-s1", source, SpaceRemedy::Sink).prove(FullDiskEvent::Crash);
}

#[test]
#[ignore = "make test-long"]
fn full_disk_sqlite_with_a_stop() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::sqlite(&folder.path().join("src"), Some(&items(50)));
    FullDiskFixture::new("full-s2", source, SpaceRemedy::Ballast).prove(FullDiskEvent::Stop);
}

#[test]
#[ignore = "make test-long"]
fn full_disk_postgresql_with_a_crash() {
    let source = RouteSide::pg(postgres::primary(), "full_sink", Some(&items(50)));
    FullDiskFixture::new("full-p1", source, SpaceRemedy::Ballast).prove(FullDiskEvent::Crash);
}

#[test]
#[ignore = "make test-long"]
fn full_disk_postgresql_without_a_restart() {
    let source = RouteSide::pg(postgres::primary(), "full_journal", Some(&items(50)));
    FullDiskFixture::new("full-p2", source, SpaceRemedy::Sink).prove(FullDiskEvent::Nothing);
}

#[test]
#[ignore = "make test-long"]
fn full_disk_with_snapshots_of_a_larger_source() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::sqlite(&folder.path().join("src"), Some(&items(50)));
    // Only the disk sets a limit.
    let journal = format!("enabled: true, max_bytes: {}MiB, retain: 24h", 2 * DISK_MIB);
    FullDiskFixture::with("full-s3", source, SpaceRemedy::Sink, &journal).prove_snapshots();
}

struct FullDiskFixture {
    room: SpaceRemedy,
    disk: SmallDisk,
    site: TestSite,
    listen: SocketAddr,
    source: RouteSide,
    sinks: [RouteSide; 2],
    /// The number of rows written so far.
    rows: u64,
}

impl FullDiskFixture {
    fn new(name: &'static str, source: RouteSide, room: SpaceRemedy) -> Self {
        // If the sink makes room, old data is removed as soon as no sink needs it. Otherwise, nothing is old
        // enough to be removed.
        let retain = if room == SpaceRemedy::Sink {
            "1s"
        } else {
            "1h"
        };
        let journal = format!(
            "enabled: true, max_bytes: {DISK_MIB}MiB, retain: {retain}, snapshot_every: never"
        );
        Self::with(name, source, room, &journal)
    }

    fn with(name: &'static str, source: RouteSide, room: SpaceRemedy, journal: &str) -> Self {
        let mut site = TestSite::new(name, "");
        let listen = port::address();
        let sinks =
            ["front", "held"].map(|sink| RouteSide::sqlite(&site.folder().join(sink), None));
        let mut yaml = format!(
            "memory: 48MiB\nlisten: {listen}\njournal: {{ {journal} }}\nreader: {name}-front\npipelines:\n"
        );
        for (sink, side) in ["front", "held"].iter().zip(&sinks) {
            // A full disk can leave a transaction open in the sink. With a rollback journal, no reader could look
            // at the sink then.
            let side = side
                .yaml()
                .replace("type: sqlite,", "type: sqlite, journal: WAL,");
            yaml += &format!(
                "  - {{ name: {name}-{sink}, src: {}, dst: {side} }}\n",
                source.yaml()
            );
        }
        site.configure(&yaml);
        let folder: PathBuf = site
            .folder()
            .join("state")
            .join(format!("{name}-front"))
            .join("journal");
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&folder)
            .unwrap();
        let disk = SmallDisk::mount(&folder, DISK_MIB + RESERVE_MIB);
        site.start_within(disk.within());
        Self {
            room,
            disk,
            site,
            listen,
            source,
            sinks,
            rows: 0,
        }
    }

    fn prove(mut self, meanwhile: FullDiskEvent) {
        // A small run blocks a part of the disk in advance, and fills only the rest. A full run fills the whole disk,
        // unless removing another file makes room later. driftless reads everything written while the disk is full as
        // one part of SQLite's log, and the journal must store that part as a whole.
        let ballast = if self.room == SpaceRemedy::Ballast {
            40
        } else {
            pick(32, 0)
        };
        self.put_ballast(ballast);
        let mut program = self.site.start("run", &[]);
        self.until_consistent();
        let idle = resident(&program);
        let mut held = Some(hold(&self.sinks[1]));
        self.fill_up();
        let paused = resident(&program);
        self.more(pick(4, 32));
        let from = self.is_said(0);
        self.sinks_get_nothing_more();
        let later = resident(&program);
        let mut peak = program.peak_memory() >> 20;
        if meanwhile != FullDiskEvent::Nothing {
            if meanwhile == FullDiskEvent::Stop {
                // A clean stop waits for a locked sink.
                let_go(held.take());
            }
            program = self.again(program, meanwhile);
            peak = peak.max(program.peak_memory() >> 20);
        }
        let (program, took) = self.make_room(program, held, from);
        peak = peak.max(program.peak_memory() >> 20);
        until_same(&self.source, &self.sinks, PATIENCE);
        let log = self.log(0);
        assert!(
            !log.contains("gap"),
            "nothing was lost, so there must be no gap:\n{log}"
        );
        assert!(program.stop(PATIENCE).success());
        let how = if self.room == SpaceRemedy::Sink {
            "the locked sink continues"
        } else {
            "another file is removed"
        };
        let mib = self.rows >> 10;
        figure(
            "full-disk",
            format!(
                "{}, {mib} MiB through a journal on {DISK_MIB} MiB: capturing paused and reported that, \
                 no sink got data that the journal lacked, capturing continued {:.1} s after {how}, equal; resident \
                 {idle} MiB idle, {paused} and {later} MiB during the pause, {peak} MiB at most",
                if matches!(self.source, RouteSide::Pg(_)) {
                    "postgresql"
                } else {
                    "sqlite"
                },
                took.as_secs_f64()
            ),
        );
        assert!(
            !full() || later <= paused + 8,
            "resident memory went from {paused} to {later} MiB while nothing could be written"
        );
        assert!(
            !full() || peak <= 48 + 32,
            "resident memory was {peak} MiB, with memory: 48MiB"
        );
    }

    /// Changes must continue, although there is no room for a snapshot and more data arrives than the disk can hold.
    fn prove_snapshots(mut self) {
        self.more(u64::from(DISK_MIB) + 16);
        let program = self.site.start("run", &[]);
        self.until_consistent();
        self.site.wait("the snapshot is given up", PATIENCE, || {
            self.log(0).contains("at most half of the free")
        });
        let copied = self.rows;
        let begun = Instant::now();
        while (self.rows - copied) >> 10 < pick(1, 8) * u64::from(DISK_MIB) {
            // driftless reads everything written at once as one part of SQLite's log, which must fit on the
            // disk as a whole.
            self.more(4);
            self.site.wait("the sink gets all changes", PATIENCE, || {
                self.given() == self.rows
            });
        }
        let took = begun.elapsed();
        until_same(&self.source, &self.sinks, PATIENCE);
        let log = self.log(0);
        assert!(
            log.contains("removed changes younger than `retain`"),
            "the disk must have been full:\n{log}"
        );
        assert!(
            !log.contains("gap"),
            "nothing was lost, so there must be no gap:\n{log}"
        );
        assert!(program.stop(PATIENCE).success());
        figure(
            "full-disk",
            format!(
                "sqlite: a snapshot of {} MiB on a disk of {DISK_MIB} MiB was given up, {} MiB of changes still \
                 arrived in {:.0} s, equal",
                copied >> 10,
                (self.rows - copied) >> 10,
                took.as_secs_f64()
            ),
        );
    }

    fn until_consistent(&self) {
        let all = || {
            self.site.done("status", &[])["pipelines"]
                .as_array()
                .unwrap()
                .clone()
        };
        self.site.wait("all are consistent", PATIENCE, || {
            all().iter().all(|status| status["consistent"] == true)
        });
    }

    fn put_ballast(&self, mib: usize) {
        use std::io::Write as _;
        let mut options = std::fs::OpenOptions::new();
        let mut file = options
            .create_new(true)
            .write(true)
            .mode(0o600)
            .open(self.ballast())
            .unwrap();
        for _ in 0..mib {
            file.write_all(&[1; 1 << 20]).unwrap();
        }
    }

    fn ballast(&self) -> PathBuf {
        self.disk.path().join("ballast")
    }

    /// Commits one transaction of new rows.
    fn write(&mut self) {
        let from = self.rows;
        let to = self.rows + ROWS;
        self.rows = to;
        match &self.source {
            RouteSide::Sqlite(db) => db.run(&format!(
                "begin immediate;
                 with recursive c(n) as (select {from} union all select n + 1 from c where n + 1 < {to})
                 insert into kv (key, modified, expires, value, revision)
                   select printf('/bulk/%07d', n), n, null, randomblob(1000), '' from c;
                 insert into events (type, created, kv_key, kv_modified, kv_expires, kv_value, kv_revision)
                   select '1', strftime('%Y-%m-%d %H:%M:%f+00:00','now'), key, modified, expires, value, revision from kv
                   where key >= printf('/bulk/%07d', {from}) and key < printf('/bulk/%07d', {to});
                 commit;"
            )),
            RouteSide::Pg(db) => {
                let value: Vec<String> = (0..16)
                    .map(|piece| format!("sha512(('{piece}-' || n)::bytea)"))
                    .collect();
                db.run(&format!(
                    "insert into kv (key, value, expires, revision)
                     select ('/bulk/' || lpad(n::text, 7, '0'))::bytea, {}, null, gen_random_uuid()
                     from generate_series({from}, {to} - 1) n",
                    value.join(" || ")
                ));
            }
            _ => panic!("this test does not use that backend"),
        }
    }

    fn more(&mut self, mib: u64) {
        for _ in 0..(mib << 10) / ROWS {
            self.write();
        }
    }

    /// The program's log, without the output of queries.
    fn log(&self, from: usize) -> String {
        let log = self.site.log();
        log[from..]
            .lines()
            .filter(|line| !line.starts_with('{'))
            .flat_map(|line| [line, "\n"])
            .collect()
    }

    fn unready(&self) -> Option<String> {
        get(self.listen, "/readyz").filter(|page| page.starts_with("HTTP/1.1 503"))
    }

    fn is_paused(&self) -> bool {
        self.unready()
            .is_some_and(|page| page.contains("its disk has no room"))
    }

    /// Writes until the disk is full. The log reports that at once, and both pipelines do within a second or two.
    fn fill_up(&mut self) {
        while !self.site.log().contains(WAITS) {
            assert!(
                self.rows >> 10 < 4 * u64::from(DISK_MIB),
                "the disk must become full\n{}",
                self.log(0)
            );
            self.write();
        }
        assert!(
            within(PATIENCE, || self.is_paused()),
            "not paused: {:?}\n{}",
            self.unready(),
            self.log(0)
        );
    }

    /// Fails unless the log reports the pause once, and the status of the working sink does, too. Returns the
    /// length of the log.
    fn is_said(&self, from: usize) -> usize {
        let log = self.log(from);
        assert_eq!(log.matches(WAITS).count(), 1, "{log}");
        assert!(!log.contains(GOES_ON), "{log}");
        // Each pipeline checks once a second. The locked one may report another reason.
        self.site.wait(
            "the status of the working sink reports the pause",
            PATIENCE,
            || {
                let status = self.site.done("status", &[]);
                status["pipelines"][0]["reason"]
                    .as_str()
                    .is_some_and(|reason| reason.contains("its disk has no room"))
            },
        );
        self.site.log().len()
    }

    /// How many rows the working sink has.
    fn given(&self) -> u64 {
        let RouteSide::Sqlite(db) = &self.sinks[0] else {
            unreachable!("sinks are SQLite")
        };
        db.query("select count(*) from kv where key >= '/bulk/' and key < '/bulk0'")
            .parse()
            .unwrap()
    }

    /// The working sink gets everything that the journal has, and nothing else.
    fn sinks_get_nothing_more(&mut self) {
        let deadline = Instant::now() + PATIENCE;
        let mut given = self.given();
        loop {
            let fresh = self.site.fresh_head();
            self.site.until("a head is requested", PATIENCE, |status| {
                status["heads"].as_u64() >= Some(fresh)
            });
            let now = self.given();
            if now == given {
                break;
            }
            given = now;
            assert!(
                Instant::now() < deadline,
                "the sink still gets changes\n{}",
                self.log(0)
            );
        }
        assert!(
            given < self.rows,
            "{given} of {} rows are in the sink although the journal has no room for them",
            self.rows
        );
        self.write();
        assert!(self.is_paused(), "{:?}", self.unready());
        assert_eq!(
            self.given(),
            given,
            "the sink got data that the journal lacks"
        );
    }

    /// Ends the program while the disk is full, and starts it again. It must find its earlier state.
    fn again(&mut self, program: RunningProgram, meanwhile: FullDiskEvent) -> RunningProgram {
        let before = self.given();
        if meanwhile == FullDiskEvent::Crash {
            program.kill();
        } else {
            let status = program.stop(PATIENCE);
            assert!(
                status.success(),
                "a clean stop ends with {status}\n{}",
                self.log(0)
            );
        }
        let from = self.site.log().len();
        let program = self.site.start("run", &[]);
        assert!(
            within(PATIENCE, || self.is_paused()),
            "not paused again: {:?}\n{}",
            self.unready(),
            self.log(0)
        );
        assert_eq!(
            self.log(from).matches(WAITS).count(),
            1,
            "{}",
            self.log(from)
        );
        assert!(self.given() >= before && self.given() < self.rows);
        program
    }

    /// Makes room and waits until every pipeline is ready. Returns how long that took.
    fn make_room(
        &self,
        program: RunningProgram,
        held: Option<Child>,
        from: usize,
    ) -> (RunningProgram, Duration) {
        let begun = Instant::now();
        let waiting = match self.room {
            SpaceRemedy::Sink => {
                let_go(held);
                None
            }
            SpaceRemedy::Ballast => {
                std::fs::remove_file(self.ballast()).unwrap();
                held
            }
        };
        let deadline = begun + PATIENCE;
        while !self.log(from).contains(GOES_ON) || self.is_paused() {
            assert!(
                Instant::now() < deadline,
                "capturing does not continue: {:?}\n{}",
                self.unready(),
                self.log(0)
            );
            std::thread::sleep(Duration::from_millis(20));
        }
        let took = begun.elapsed();
        let_go(waiting);
        (program, took)
    }
}
