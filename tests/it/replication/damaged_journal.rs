//! Damages the journal between crashes. driftless must never apply wrong data, and must report every loss.
//!
//! One source has two sinks behind one journal. One sink keeps up. The other one is locked at times, so that it often
//! still needs the damaged part. `vandal` knows the required report before the program starts again.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use driftless_journal::relay::AckPolicy;
use driftless_testkit::program::{RunningProgram, TestSite, get};
use driftless_testkit::teleport::{items, now_us};
use driftless_testkit::test_size::{figure, pick};
use driftless_testkit::until::PATIENCE;
use driftless_testkit::{port, postgres};
use serde_json::Value;

use crate::support::crashes::{hold, let_go};
use crate::support::destination_observer::{DestinationObserver, TornCommit};
use crate::support::journal_corruption::{
    CorruptionKind, CorruptionRng, ExpectedLoss, JournalCorruptor,
};
use crate::support::output::assert_says;
use crate::support::route_side::{ClusterWorkload, RouteSide, until_same};

/// Logged when the end of the journal is not what was durable.
const CUT: &str = "the journal is damaged at its end";
/// Logged when a write was cut short by a crash, or by damage that left no trace of what followed.
const TORN: &str = "removed an interrupted write from the end of the journal";
/// Logged when capturing cannot continue where the journal ends.
const BROKEN_OFF: &str = "a gap in the journal";
/// Logged when a sink reaches damage further back.
const MET: &str = "the journal is damaged: driftless does not apply the damaged part";
/// Logged when a stream is resynced.
const GAP: &str = "gap: the replica lacks changes";
/// An encryption key of 32 bytes.
const KEY: &str = "6b1d2a5e4c1f4a9e9a550f7c2f7d1b426b1d2a5e4c1f4a9e9a550f7c2f7d1b42";

/// Counts over all crashes.
#[derive(Debug, Default)]
struct CrashCounts {
    kills: u32,
    harms: BTreeMap<&'static str, u32>,
    /// Damage that destroyed durable data.
    losses: u32,
    /// Losses without a gap for any sink: the data was cut off and read again from the source.
    read_again: u32,
    /// Losses that caused a gap for at least one sink.
    resynced: u32,
    /// Losses of data that no sink needed.
    needless: u32,
    /// How often a pipeline reported a gap when queried. Readiness must be off each time.
    unready: u32,
}

/// A source, two sinks behind one journal, and everything that is needed to crash the program.
struct CrashFixture {
    name: String,
    site: TestSite,
    /// The names of the streams, in the order of the sinks.
    names: Vec<String>,
    listen: SocketAddr,
    source: RouteSide,
    sinks: Vec<RouteSide>,
    vandal: JournalCorruptor,
    dice: CorruptionRng,
    tally: CrashCounts,
}

#[test]
#[ignore = "make test-long"]
fn damage_sqlite_to_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::sqlite(&folder.path().join("src"), Some(&items(500)));
    route("sqlite→sqlite", folder.path(), source, "", 1);
}

#[test]
#[ignore = "make test-long"]
fn damage_sqlite_to_sqlite_encrypted() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::sqlite(&folder.path().join("src"), Some(&items(500)));
    route(
        "sqlite→sqlite, encrypted",
        folder.path(),
        source,
        &format!("key: {KEY:?}"),
        2,
    );
}

#[test]
#[ignore = "make test-long"]
fn damage_postgresql_to_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::pg(postgres::primary(), "damage_sink", Some(&items(500)));
    route("postgresql→sqlite", folder.path(), source, "", 3);
}

#[test]
#[ignore = "make test-long"]
fn damage_postgresql_to_sqlite_encrypted() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::pg(postgres::primary(), "damage_journal", Some(&items(500)));
    let journal = format!("key: \"{KEY}\"");
    route(
        "postgresql→sqlite, encrypted",
        folder.path(),
        source,
        &journal,
        4,
    );
}

fn seed(route: u64) -> u64 {
    let chosen = std::env::var("DRIFTLESS_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok());
    chosen.unwrap_or(4711u64) * 10 + route
}

fn route(name: &str, folder: &Path, source: RouteSide, journal: &str, number: u64) {
    let mut case = CrashFixture::new(
        name,
        folder,
        source,
        &["front", "held"],
        journal,
        seed(number),
    );
    let writer = ClusterWorkload::start(&case.source, Duration::from_millis(pick(20, 10)));
    let program = case.start();
    case.until_consistent(0);
    let observers: Vec<DestinationObserver> =
        case.sinks.iter().map(DestinationObserver::start).collect();
    let before = writer.versions.load(Ordering::Relaxed);
    let kills = pick(6, 125);
    let harms = pick(4, 50);
    let mut program = Some(program);
    for left in (1..=kills).rev() {
        let harmed: u32 = case.tally.harms.values().sum();
        let harms_now = case.dice.roll(left) < harms - u64::from(harmed);
        program = Some(case.crash(program.take().unwrap(), harms_now));
    }
    let written = writer.finish() - before;
    until_same(&case.source, &case.sinks, PATIENCE);
    let verified = case.site.run("verify", &["--json"]);
    assert_says(&verified, 0, &[]);
    assert!(program.unwrap().stop(PATIENCE).success());
    let mut caught = Vec::new();
    let mut halves = 0;
    for (observer, name) in observers.into_iter().zip(&case.names) {
        let seen = observer.finish();
        caught.push(seen.commits);
        // A resync repairs page by page, so transactions may be visible in part until the stream is consistent again.
        let gaps = case.gaps(name);
        let is_healing = |half: &TornCommit| {
            gaps.iter()
                .any(|(begin, end)| (*begin..=*end).contains(&half.at.unwrap()))
        };
        let (within, outside): (Vec<_>, Vec<_>) =
            seen.halves.unwrap().into_iter().partition(is_healing);
        halves += within.len();
        assert_eq!(
            seen.went_back,
            Vec::<String>::new(),
            "keys went back; {}",
            case.tail()
        );
        assert!(
            outside.is_empty(),
            "half of a transaction was visible: {outside:?}; {}",
            case.tail()
        );
    }
    let CrashCounts {
        kills,
        harms,
        losses,
        read_again,
        resynced,
        needless,
        unready,
    } = &case.tally;
    let count: u32 = harms.values().sum();
    figure(
        "damaged-journal",
        format!(
            "{name}, seed {}: {kills} kills, {count} damages {harms:?}, {losses} of them to durable data: \
             {read_again} read again from the source, {resynced} resynced, {needless} not needed by any sink; not \
             ready in all {unready} checks during a gap; {written} transactions in {} and {} commits, no key went back, \
             a part of a transaction seen only within gaps ({halves} times), sinks equal source",
            seed(number),
            caught[0],
            caught[1],
        ),
    );
}

impl CrashFixture {
    fn new(
        name: &str,
        folder: &Path,
        source: RouteSide,
        names: &[&str],
        journal: &str,
        seed: u64,
    ) -> Self {
        let listen = port::address();
        let word: String = name
            .chars()
            .map(|c| if c.is_ascii_alphanumeric() { c } else { '-' })
            .collect();
        // Slots on one server are named after their streams.
        let names: Vec<String> = names.iter().map(|name| format!("{word}-{name}")).collect();
        let sinks: Vec<RouteSide> = names
            .iter()
            .map(|name| RouteSide::sqlite(&folder.join(name), None))
            .collect();
        // The least for two pipelines, and for the backup that a single one gets from `TestSite::capture`.
        let memory = if names.len() > 1 { 48 } else { 96 };
        let mut yaml = format!(
            "memory: {memory}MiB\nlisten: {listen}\njournal: {{ enabled: true, {journal} }}\nreader: {}\npipelines:\n",
            names[0]
        );
        for (name, sink) in names.iter().zip(&sinks) {
            yaml += &format!(
                "  - {{ name: {name}, src: {}, dst: {} }}\n",
                source.yaml(),
                sink.yaml()
            );
        }
        let site = TestSite::new(&format!("damage-{word}"), &yaml);
        let journal: PathBuf = site.folder().join("state").join(&names[0]).join("journal");
        let vandal = JournalCorruptor::new(&journal, seed);
        let dice = CorruptionRng::new(seed + 1_000_000);
        let tally = CrashCounts::default();
        Self {
            name: name.to_owned(),
            site,
            names,
            listen,
            source,
            sinks,
            vandal,
            dice,
            tally,
        }
    }

    fn start(&self) -> RunningProgram {
        self.site.start("run", &[])
    }

    fn tail(&self) -> String {
        let log = self.site.log();
        let lines: Vec<&str> = log.lines().collect();
        format!(
            "{}:\n{}",
            self.name,
            lines[lines.len().saturating_sub(60)..].join("\n")
        )
    }

    /// The periods in which a stream had a gap, from its log, in milliseconds since 1970.
    fn gaps(&self, stream: &str) -> Vec<(i64, i64)> {
        let log = self.site.log();
        let named = format!("pipeline=\"{stream}\"");
        let mut found = Vec::new();
        let mut open = None;
        for line in log.lines().filter(|line| line.contains(&named)) {
            let at = || {
                line.split(' ')
                    .next()
                    .unwrap()
                    .parse::<jiff::Timestamp>()
                    .unwrap()
                    .as_millisecond()
            };
            if line.contains(GAP) {
                open = open.or_else(|| Some(at()));
            } else if line.contains("INFO the replica is consistent ") {
                found.extend(open.take().map(|begin| (begin, at())));
            }
        }
        found
    }

    fn pipelines(&self) -> Option<Vec<Value>> {
        let page = get(self.listen, "/status.json")?;
        let all: Value = serde_json::from_str(page.split_once("\r\n\r\n")?.1).ok()?;
        all["pipelines"].as_array().cloned()
    }

    /// Waits until every pipeline is consistent. Fails if one is ready while it has a gap. Returns how many gaps this
    /// process has had. `from` is where its log begins, for messages.
    fn until_consistent(&mut self, from: usize) -> u64 {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let before = self.pipelines();
            let ready = get(self.listen, "/readyz");
            let after = self.pipelines();
            if let (Some(before), Some(ready), Some(after)) = (before, ready, after) {
                let in_gap = |all: &[Value], index: usize| {
                    (all[index]["state"] == "gap").then(|| all[index]["gaps"].clone())
                };
                let gap = (0..before.len()).any(|index| {
                    in_gap(&before, index).is_some_and(|n| in_gap(&after, index) == Some(n))
                });
                if gap {
                    assert!(
                        ready.starts_with("HTTP/1.1 503"),
                        "ready within a gap: {ready}\n{after:?}\n{}",
                        self.tail()
                    );
                    self.tally.unready += 1;
                }
                if after.iter().all(|status| status["consistent"] == true) {
                    return after
                        .iter()
                        .filter_map(|status| status["gaps"].as_u64())
                        .sum();
                }
            }
            assert!(
                Instant::now() < deadline,
                "not consistent: {:?}\n{}",
                self.pipelines(),
                &self.site.log()[from..]
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Locks the last sink. The lock ends with the returned process.
    fn hold(&self) -> Child {
        hold(self.sinks.last().unwrap())
    }

    /// Kills the running program, sometimes while a sink is behind, and damages the journal. Then starts the program
    /// again and checks that it reports every loss.
    fn crash(&mut self, program: RunningProgram, harms: bool) -> RunningProgram {
        let held = (self.dice.roll(3) > 0).then(|| self.hold());
        std::thread::sleep(Duration::from_millis(100 + self.dice.roll(500)));
        program.kill();
        self.tally.kills += 1;
        let_go(held);
        let harm = harms.then(|| {
            let known = self.verify();
            let harm = self.vandal.harm();
            *self.tally.harms.entry(harm.kind).or_default() += 1;
            self.is_found(&known, &harm);
            harm
        });
        let from = self.site.log().len();
        let program = self.start();
        let gaps = self.until_consistent(from);
        let log = self.site.log().split_off(from);
        let said = |what: &str| log.contains(what);
        let loud = said(CUT) || said(BROKEN_OFF) || said(MET) || gaps > 0;
        assert_eq!(
            gaps > 0,
            said(GAP),
            "the status and the log must agree about a gap: {gaps}\n{log}"
        );
        let Some(harm) = harm else {
            return program;
        };
        match harm.loss {
            ExpectedLoss::Nothing => return program,
            ExpectedLoss::Newest => assert!(said(CUT), "{harm:?} was not reported:\n{log}"),
            ExpectedLoss::Older | ExpectedLoss::Unseen => {}
        }
        self.tally.losses += 1;
        if gaps > 0 {
            self.tally.resynced += 1;
        } else if harm.loss == ExpectedLoss::Older && !loud {
            self.tally.needless += 1;
        } else {
            self.tally.read_again += 1;
        }
        program
    }

    /// The damage that `journal verify` reports.
    fn verify(&self) -> Vec<String> {
        let finished = self.site.run("journal verify", &["--json"]);
        let checked = finished.json();
        let damage: Vec<String> = checked["damage"]
            .as_array()
            .unwrap()
            .iter()
            .map(|text| text.as_str().unwrap().to_owned())
            .collect();
        let expected = if damage.is_empty() { 0 } else { 4 };
        assert_eq!(
            finished.code,
            Some(expected),
            "{}{}",
            finished.stdout,
            finished.stderr
        );
        damage
    }

    /// Before a start, `journal verify` must find all damage that can be found without the source.
    fn is_found(&self, known: &[String], harm: &CorruptionKind) {
        let found = self.verify();
        let new = found.iter().any(|what| !known.contains(what));
        let expected = matches!(harm.loss, ExpectedLoss::Newest | ExpectedLoss::Older);
        assert!(
            new || !expected,
            "{harm:?} was not found; known: {known:?}, found: {found:?}\n{}",
            self.tail()
        );
    }
}

/// Locks the sink of one stream while the source is written to, and then kills the program. So the journal has exactly
/// what the sink lacks. Returns the case, the number of gaps after `harm`, and the log since then.
fn held_then(
    name: &str,
    source: RouteSide,
    ack: AckPolicy,
    harm: impl FnOnce(&mut CrashFixture),
) -> (CrashFixture, u64, String) {
    let folder = tempfile::tempdir().unwrap();
    let mut case = CrashFixture::new(name, folder.path(), source, &["held"], "", 7);
    // A log that begins with an event shows when it was trimmed.
    case.write(&case.source.put("/apps/first", "{}", 1));
    let mut program = case.start();
    case.until_consistent(0);
    if ack == AckPolicy::Journal {
        assert!(program.stop(PATIENCE).success());
        program = case.site.capture();
    }
    let held = case.hold();
    // Each round ends at least one frame, and a cut takes up to eight.
    for round in 1..=8 {
        case.write(&case.source.put(&format!("/held/{round}"), "{}", 1));
        case.until_captured(round, ack);
    }
    program.kill();
    let_go(Some(held));
    assert_ne!(
        case.source.dump(now_us()),
        case.sinks[0].dump(now_us()),
        "the sink must be behind"
    );
    harm(&mut case);
    let from = case.site.log().len();
    let program = case.start();
    let gaps = case.until_consistent(from);
    until_same(&case.source, &case.sinks, PATIENCE);
    let log = case.site.log().split_off(from);
    assert!(program.stop(PATIENCE).success());
    (case, gaps, log)
}

impl CrashFixture {
    /// Writes to the source, in one transaction.
    fn write(&self, sql: &str) {
        use std::io::Write as _;
        let mut client = self.source.client();
        client
            .stdin
            .take()
            .unwrap()
            .write_all(format!("begin; {sql} commit;").as_bytes())
            .unwrap();
        assert!(client.wait().unwrap().success());
    }

    /// Waits until the journal has `count` keys under `/held/`. With [`AckPolicy::Journal`], PostgreSQL must know that.
    fn until_captured(&self, count: usize, ack: AckPolicy) {
        let site = &self.site;
        site.wait("the journal has the change", PATIENCE, || {
            crate::support::history::count(site, "/held/") >= count
        });
        if let (RouteSide::Pg(db), AckPolicy::Journal) = (&self.source, ack) {
            let end = db.run("select pg_current_wal_lsn()");
            site.wait("the slot is confirmed", PATIENCE, || {
                crate::support::history::may_forget(db, &end)
            });
        }
    }
}

/// Cuts off whole frames and the mark that recorded them.
fn cut_without_trace(case: &mut CrashFixture) {
    let known = case.verify();
    let harm = case.vandal.cut_between_frames(true);
    assert_eq!(harm.loss, ExpectedLoss::Unseen, "{harm:?}");
    assert_eq!(case.verify(), known, "only the source can reveal this loss");
}

#[test]
#[ignore = "make test-long"]
fn damage_frames_cut_off_are_read_again_if_the_source_has_them() {
    let folder = tempfile::tempdir().unwrap();
    for (name, source) in [
        (
            "border-sqlite",
            RouteSide::sqlite(&folder.path().join("src"), Some(&items(50))),
        ),
        (
            "border-postgresql",
            RouteSide::pg(postgres::primary(), "damage_border", Some(&items(50))),
        ),
    ] {
        let (_, gaps, log) = held_then(name, source, AckPolicy::Sink, cut_without_trace);
        assert_eq!(
            gaps, 0,
            "{name}: the source still has the removed changes:\n{log}"
        );
        assert!(!log.contains(BROKEN_OFF), "{name}:\n{log}");
    }
}

#[test]
fn damage_frames_cut_off_are_noticed_by_the_confirmed_slot_position() {
    let source = RouteSide::pg(postgres::primary(), "damage_confirmed", Some(&items(50)));
    let (_, gaps, log) = held_then(
        "border-confirmed",
        source,
        AckPolicy::Journal,
        cut_without_trace,
    );
    assert_eq!(gaps, 1, "only the journal had the removed changes:\n{log}");
    assert!(
        log.contains(BROKEN_OFF) && log.contains("the slot was confirmed up to"),
        "{log}"
    );
}

#[test]
#[ignore = "make test-long"]
fn damage_frames_cut_off_are_noticed_by_a_trimmed_source_log() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::sqlite(&folder.path().join("src"), Some(&items(50)));
    let (_, gaps, log) = held_then("border-trimmed", source, AckPolicy::Journal, |case| {
        cut_without_trace(case);
        let RouteSide::Sqlite(db) = &case.source else {
            unreachable!("the source is SQLite")
        };
        db.run("delete from events;");
    });
    assert_eq!(gaps, 1, "only the journal had the removed changes:\n{log}");
    assert!(log.contains(BROKEN_OFF), "{log}");
}

#[test]
#[ignore = "make test-long"]
fn damage_of_auxiliary_files_costs_nothing() {
    let source = RouteSide::pg(postgres::primary(), "damage_small", Some(&items(50)));
    let (_, gaps, log) = held_then("small-files", source, AckPolicy::Journal, |case| {
        case.vandal.remove_small_files();
        assert_eq!(case.verify(), Vec::<String>::new());
    });
    assert_eq!(gaps, 0, "{log}");
    assert!(
        !log.contains(BROKEN_OFF) && !log.contains(CUT) && !log.contains(TORN),
        "{log}"
    );
}
