//! kill -9 in every phase, on every route, while a writer updates hot keys and an observer reads the sink.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
#[cfg(feature = "etcd")]
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::sides::{Observer, Side, Writer};
#[cfg(feature = "etcd")]
use crate::support::etcd::{Proxy, Weather};
use crate::support::program::{Running, Site};
use crate::support::scale::{figure, pick};
use crate::support::teleport::items;
use crate::support::until::{until, within};
use crate::support::{pg, port};

/// Beside other tests, DynamoDB Local accepts only some hundreds of items a second, and a full run has a
/// hundred thousand.
fn patience() -> Duration {
    Duration::from_secs(pick(120, 900))
}

/// How often the program is killed in each phase.
#[derive(Clone, Copy, Debug, Default)]
pub struct Histogram {
    pub snapshot: u32,
    pub tail: u32,
    pub commit_in_flight: u32,
    pub healing: u32,
}

/// The number of kills on each route of this file.
fn kills() -> Histogram {
    Histogram { snapshot: pick(2, 40), tail: pick(3, 60), commit_in_flight: pick(3, 50), healing: pick(3, 50) }
}

#[test]
fn kills_sqlite_to_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let all = items(pick(3_000, 100_000));
    let source = Side::sqlite(&folder.path().join("src"), Some(&all));
    let sink = Side::sqlite(&folder.path().join("dst"), None);
    route("sqlite→sqlite", &source, &sink);
}

#[test]
fn kills_sqlite_to_postgresql() {
    let folder = tempfile::tempdir().unwrap();
    let all = items(pick(3_000, 100_000));
    let source = Side::sqlite(&folder.path().join("src"), Some(&all));
    let sink = Side::pg(pg::secondary(), "kills_sp", None);
    route("sqlite→postgresql", &source, &sink);
}

#[test]
fn kills_postgresql_to_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let all = items(pick(3_000, 100_000));
    let source = Side::pg(pg::primary(), "kills_ps", Some(&all));
    let sink = Side::sqlite(&folder.path().join("dst"), None);
    route("postgresql→sqlite", &source, &sink);
}

#[test]
fn kills_postgresql_to_postgresql() {
    let all = items(pick(3_000, 100_000));
    let source = Side::pg(pg::primary(), "kills_pp", Some(&all));
    let sink = Side::pg(pg::secondary(), "kills_pp", None);
    route("postgresql→postgresql", &source, &sink);
}

#[cfg(feature = "etcd")]
#[test]
fn kills_sqlite_to_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let source = Side::sqlite(&folder.path().join("src"), Some(&items(pick(3_000, 100_000))));
    route("sqlite→etcd", &source, &Side::etcd(crate::support::etcd::old(), "kills_se"));
}

#[cfg(feature = "etcd")]
#[test]
fn kills_postgresql_to_etcd() {
    let source = Side::pg(pg::primary(), "kills_pe", Some(&items(pick(3_000, 100_000))));
    route("postgresql→etcd", &source, &Side::etcd(crate::support::etcd::sink(), "kills_pe"));
}

/// A separate cluster, so that its compactions do not affect other tests.
#[cfg(feature = "etcd")]
fn etcd_source(hint: &str, release: crate::support::etcd::Release) -> Side {
    use crate::support::etcd::{Etcd, Setup};
    let server = Box::leak(Box::new(Etcd::start(hint, release, &Setup::default())));
    Side::etcd_with(server, "kills", &items(pick(3_000, 100_000)))
}

#[cfg(feature = "etcd")]
#[test]
fn kills_etcd_to_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let sink = Side::sqlite(&folder.path().join("dst"), None);
    route("etcd→sqlite", &etcd_source("kills-es", crate::support::etcd::Release::Old), &sink);
}

#[cfg(feature = "etcd")]
#[test]
fn kills_etcd_to_postgresql() {
    let sink = Side::pg(pg::secondary(), "kills_ep", None);
    route("etcd→postgresql", &etcd_source("kills-ep", crate::support::etcd::Release::New), &sink);
}

#[cfg(feature = "etcd")]
#[test]
fn kills_etcd_to_etcd() {
    use crate::support::etcd::Release::New;
    route("etcd→etcd", &etcd_source("kills-ee", New), &Side::etcd(crate::support::etcd::sink(), "kills_ee"));
}

struct Case {
    site: Site,
    listen: SocketAddr,
    source: Side,
    sink: Side,
    /// The state of a small random generator for pauses: the same in every run, different at every kill.
    dice: u64,
}

fn route(name: &str, source: &Side, sink: &Side) {
    let told = killed(name, source, sink, kills(), |_| {});
    figure("3.3", "kills", format!("{name}: {told}"));
}

/// Replicates a source under constant writes into a sink under constant reads, with this many kills, also during the
/// first copy. Fails unless both sides are equal at the end, no key went back, and no transaction was visible in part.
/// Calls `then` while the program still runs and the writer has stopped. Returns a summary.
pub fn killed(name: &str, source: &Side, sink: &Side, wanted: Histogram, then: impl FnOnce(&Site)) -> String {
    let listen = port::address();
    let stream = name.replace('→', "-to-").replace(' ', "-");
    let yaml = format!(
        "name: kills-{stream}\nsrc: {}\ndst: {}\nmemory: 16MiB\nparallel: 4\nlanes: 1\nlisten: {listen}",
        source.yaml(),
        sink.yaml()
    );
    let site = Site::new(&format!("kills-{stream}"), &yaml);
    let mut case = Case { site, listen, source: source.clone(), sink: sink.clone(), dice: 7 };
    let writer = Writer::start(source, Duration::from_millis(80));
    let mut histogram = Histogram::default();
    case.snapshot_kills(wanted.snapshot, &mut histogram);
    let observer = Observer::start(sink);
    let program = case.start();
    case.until_consistent("a consistent first copy");
    observer.count();
    let newest = || writer.versions.load(std::sync::atomic::Ordering::Relaxed);
    let before = newest();
    program.kill();
    case.tail_kills(wanted.tail, &mut histogram);
    case.commit_kills(wanted.commit_in_flight, &mut histogram);
    case.healing_kills(wanted.healing, &mut histogram);
    // The observer misses the versions that are overwritten during a resync, and a busy machine resyncs slowly. So the
    // kills continue until the observer has seen enough. In a run of all tests, it cannot look as often.
    let (enough, deadline) = (pick(0.2, 0.5), Instant::now() + patience());
    let program = loop {
        let program = case.start();
        case.until_consistent("a consistent copy after a kill");
        let share = || observer.seen_above(before) as f64 / (newest() - before + 1) as f64;
        if within(Duration::from_secs(5), || share() >= enough) {
            break program;
        }
        assert!(Instant::now() < deadline, "the observer saw too few versions to prove anything: {}", share());
        program.kill();
        histogram.tail += 1;
    };
    let written = writer.finish() - before;
    case.site.until_caught_up(patience());
    let caught = observer.seen_above(before);
    let seen = observer.finish();
    source.assert_in(sink);
    let verdict = case.site.done("verify", &[]);
    assert_eq!(verdict["equal"], true, "{verdict}");
    then(&case.site);
    assert!(program.stop(patience()).success());
    assert_eq!(seen.went_back, Vec::<String>::new(), "keys went back\n{}", case.site.log());
    if source.has_one_order() {
        assert_eq!(seen.half_seen, Vec::<String>::new(), "half of a transaction was visible");
    }
    let share = caught as f64 / written as f64;
    assert!(share >= enough, "the observer saw too few versions to prove anything: {share}");
    let half = if source.has_one_order() { ", no half transaction" } else { "" };
    format!(
        "{histogram:?}, sink equals source; {} looks, {caught} of {written} hot versions seen ({:.0} %), none went back{half}",
        seen.looks,
        share * 100.0
    )
}

impl Case {
    fn start(&self) -> Running {
        self.site.start("run", &[])
    }

    fn status(&self) -> Option<Value> {
        let mut stream = TcpStream::connect_timeout(&self.listen, Duration::from_secs(1)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
        stream.write_all(b"GET /status.json HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        let status: Value = serde_json::from_str(answer.split_once("\r\n\r\n")?.1).ok()?;
        Some(status["pipelines"][0].clone())
    }

    fn until_consistent(&self, what: &str) {
        let is_consistent = || self.status().is_some_and(|status| status["consistent"] == true);
        assert!(within(patience(), is_consistent), "timed out waiting for {what}\n{}", tail_of(&self.site.log()));
    }

    /// Waits for a state that may last only some milliseconds.
    fn catch(&self, what: &str, wished: impl Fn(&Value) -> bool) -> Value {
        let deadline = Instant::now() + patience();
        loop {
            let status = self.status();
            if let Some(status) = status.as_ref().filter(|status| wished(status)) {
                return status.clone();
            }
            assert!(
                Instant::now() < deadline,
                "timed out waiting for {what}: {status:?}\n{}",
                tail_of(&self.site.log())
            );
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    fn pause(&mut self, least_ms: u64, most_ms: u64) -> Duration {
        self.dice = self.dice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        Duration::from_millis(least_ms + (self.dice >> 33) % (most_ms - least_ms))
    }

    /// Kills the program during the first copy, as soon as it has read something.
    fn snapshot_kills(&mut self, count: u32, histogram: &mut Histogram) {
        while histogram.snapshot < count {
            let program = self.start();
            let status = self.catch("a first copy that reads", |status| {
                status["consistent"] == true
                    || status["state"] == "catching_up"
                    || (status["state"] == "snapshot" && status["rows"].as_u64() > Some(0))
            });
            program.kill();
            if status["state"] != "snapshot" {
                // The copy has ended, so there is nothing left to kill.
                assert!(histogram.snapshot >= count.min(2), "the copy ended before it could be killed");
                break;
            }
            histogram.snapshot += 1;
        }
    }

    /// Kills the program while it follows the source, each time after another pause.
    fn tail_kills(&mut self, count: u32, histogram: &mut Histogram) {
        while histogram.tail < count {
            let program = self.start();
            self.until_consistent("a stream that follows");
            std::thread::sleep(self.pause(300, 1200));
            program.kill();
            histogram.tail += 1;
        }
    }

    /// Kills the program while the sink holds a commit back.
    fn commit_kills(&mut self, count: u32, histogram: &mut Histogram) {
        while histogram.commit_in_flight < count {
            let program = self.start();
            self.until_consistent("a stream that follows");
            let held = Held::by(&self.sink);
            self.wait_for_held_commit();
            program.kill();
            held.let_go();
            histogram.commit_in_flight += 1;
        }
    }

    /// Waits until a commit of driftless is blocked by the test.
    fn wait_for_held_commit(&self) {
        let deadline = Instant::now() + patience();
        match &self.sink {
            Side::Pg(db) => {
                let sql = "select count(*) from pg_stat_activity where datname = current_database()
                           and application_name like 'driftless%' and wait_event_type = 'Lock'";
                assert!(within(patience(), || db.run(sql) != "0"), "timed out waiting for a blocked commit");
            }
            _ => {
                // A blocked process is not visible from outside. But if no commit lands while the source changes, one
                // is blocked. A source that driftless has to poll is checked every second while it is quiet.
                let long = Duration::from_millis(if self.source.has_one_order() { 150 } else { 2_500 });
                let landed = |status: &Option<Value>| status.as_ref().and_then(|status| status["changes"].as_u64());
                let mut last = landed(&self.status());
                let mut still = Instant::now();
                while still.elapsed() < long {
                    assert!(Instant::now() < deadline, "commits succeed although the sink is locked");
                    let now = landed(&self.status());
                    if now != last {
                        (last, still) = (now, Instant::now());
                    }
                    std::thread::sleep(Duration::from_millis(20));
                }
            }
        }
    }

    /// Kills the program during a resync. Makes a new gap whenever a resync has ended.
    fn healing_kills(&mut self, count: u32, histogram: &mut Histogram) {
        if count > 0 {
            self.make_gap();
        }
        while histogram.healing < count {
            let program = self.start();
            let status = self.catch("a resync", |status| {
                status["consistent"] == true || (status["state"] == "gap" && status["epoch"].as_u64() > Some(0))
            });
            if status["consistent"] == true {
                program.kill();
                self.make_gap();
                continue;
            }
            std::thread::sleep(self.pause(5, 250));
            let healing = self.status().is_some_and(|status| status["state"] == "gap");
            program.kill();
            if healing {
                histogram.healing += 1;
            } else {
                self.make_gap();
            }
        }
    }

    /// Makes the source forget changes that the sink does not have yet. No replicator is running.
    fn make_gap(&self) {
        std::thread::sleep(Duration::from_millis(200));
        match &self.source {
            Side::Sqlite(db) => db.run("delete from events;"),
            Side::Pg(db) => {
                let drop = "select pg_drop_replication_slot(slot_name) from pg_replication_slots where database = current_database()";
                // The server needs a moment to notice that the reader of the slot is dead.
                until("the server releases the slot", || db.server.try_psql(&db.name, drop).is_ok());
            }
            #[cfg(feature = "etcd")]
            Side::Etcd(db, _) => {
                db.server.put("/another/client", "1");
                db.server.compact();
            }
            #[cfg(all(feature = "dynamodb", feature = "etcd"))]
            Side::Dynamo(db, _) => {
                // No stream contains what is written in between.
                db.stream(false);
                std::thread::sleep(Duration::from_millis(200));
                db.stream(true);
            }
        }
    }
}

/// Keeps a sink from accepting commits.
enum Held {
    Client(std::process::Child, std::process::ChildStdin),
    #[cfg(feature = "etcd")]
    OnTheWay(Arc<Proxy>),
}

impl Held {
    fn by(sink: &Side) -> Self {
        let hold = match sink {
            Side::Sqlite(_) => "begin immediate;\n",
            Side::Pg(_) => "begin; select number from driftless.lane for update;\n",
            #[cfg(feature = "etcd")]
            _ => {
                let proxy = sink.way();
                proxy.set(Weather::Silent);
                return Self::OnTheWay(proxy);
            }
        };
        let mut client = sink.client();
        let mut input = client.stdin.take().unwrap();
        input.write_all(hold.as_bytes()).unwrap();
        input.flush().unwrap();
        Self::Client(client, input)
    }

    fn let_go(self) {
        match self {
            Self::Client(mut client, mut input) => {
                input.write_all(b"rollback;\n").unwrap();
                drop(input);
                assert!(client.wait().unwrap().success());
            }
            #[cfg(feature = "etcd")]
            // Requests that the killed process has sent arrive now, when it no longer waits for them.
            Self::OnTheWay(proxy) => proxy.set(Weather::Fair),
        }
    }
}

fn tail_of(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(20)..].join("\n")
}
