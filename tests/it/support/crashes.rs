//! Kills the program in each phase of a pipeline, and holds a destination back.

use std::io::Write as _;
use std::process::Child;
use std::time::Duration;

use driftless_testkit::etcd::NetworkFault;
use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::test_size::pick;
use driftless_testkit::until::PATIENCE;

use crate::support::destination_observer::DestinationObserver;
use crate::support::route_side::{ClusterWorkload, RouteSide};

/// How often the program is killed in each phase.
#[derive(Clone, Copy, Debug)]
pub struct KillsByPhase {
    pub snapshot: u32,
    pub tail: u32,
    pub commit_in_flight: u32,
    pub healing: u32,
}

pub struct KillFixture {
    pub site: TestSite,
    pub source: RouteSide,
    pub sink: RouteSide,
    /// The state of a small random generator: the same in every run, different at every kill.
    pub dice: u64,
}

/// Replicates a source under constant writes, with this many kills, also during the first copy. Fails unless both sides
/// are equal at the end, no key ever went back, and no transaction was visible in part outside of a resync. Calls
/// `then` while the program still runs and the writer has stopped. Returns a summary.
pub fn killed(
    name: &str,
    source: &RouteSide,
    sink: &RouteSide,
    kills: KillsByPhase,
    then: impl FnOnce(&TestSite),
) -> String {
    let stream = name.replace('→', "-to-").replace(' ', "-");
    // A cluster on Google's emulator is so small that the writer deletes more than a fifth of it.
    let is_small = [source, sink]
        .iter()
        .any(|side| matches!(side, RouteSide::Firestore(..)));
    let brake = if is_small {
        "brake: { percent: 100 }"
    } else {
        ""
    };
    let yaml = format!(
        "name: kills-{stream}\nsrc: {}\ndst: {}\nmemory: 40MiB\nparallel: 4\nlanes: 1\n{brake}",
        source.yaml(),
        sink.yaml()
    );
    let site = TestSite::new(&format!("kills-{stream}"), &yaml);
    let mut case = KillFixture {
        site,
        source: source.clone(),
        sink: sink.clone(),
        dice: 7,
    };
    let writer = ClusterWorkload::start(source, Duration::from_millis(80));
    case.snapshot_kills(kills.snapshot);
    assert!(case.start().stop(PATIENCE).success(), "{}", case.site.log());
    let observer = DestinationObserver::start(sink);
    case.tail_kills(kills.tail);
    (0..kills.commit_in_flight).for_each(|_| case.kill_in_commit());
    let gap = observer.position();
    case.healing_kills(kills.healing);
    let program = case.start();
    // A resync repairs page by page, so transactions may be visible in part until the copy is consistent again.
    let healing = match source {
        // Each of its restarts is a gap.
        RouteSide::Firestore(..) => 0..observer.position(),
        _ => {
            gap..if kills.healing > 0 {
                observer.position()
            } else {
                gap
            }
        }
    };
    writer.finish();
    case.site.until_caught_up(PATIENCE);
    let seen = observer.finish();
    source.assert_in(sink);
    let verdict = case.site.done("verify", &[]);
    assert_eq!(verdict["equal"], true, "{verdict}");
    then(&case.site);
    assert!(program.stop(PATIENCE).success());
    assert_eq!(
        seen.went_back,
        Vec::<String>::new(),
        "keys went back\n{}",
        case.site.log()
    );
    // All that SQLite has logged during a kill is one transaction, which may be more than the destination takes at once.
    let is_split =
        matches!(source, RouteSide::Sqlite(_)) && case.site.log().contains("writing it in parts");
    let halves = seen.halves.filter(|_| source.has_one_order() && !is_split);
    let outside: Vec<_> = halves
        .iter()
        .flatten()
        .filter(|half| !healing.contains(&half.commit))
        .collect();
    assert!(
        outside.is_empty(),
        "half of a transaction was visible: {outside:?}\n{}",
        case.site.log()
    );
    let half = if halves.is_some() {
        ", no half transaction outside of a resync"
    } else {
        ""
    };
    format!(
        "{kills:?}, sink equals source; in all {} commits of hot keys, none went back{half}",
        seen.commits
    )
}

impl KillFixture {
    /// Starts the program, and waits until its copy is consistent.
    pub fn start(&self) -> RunningProgram {
        let from = self.site.log().len();
        let program = self.site.start("run", &[]);
        // Without a process that answers, the status would tell what the destination has recorded.
        self.site.wait("the program has claimed", PATIENCE, || {
            self.site.log()[from..].contains("claimed the pipeline")
        });
        // To wait for `following` would be a claim about speed: on a busy machine, a writer outruns DynamoDB Local.
        self.site
            .until("the replica is consistent", PATIENCE, |status| {
                status["consistent"] == true
            });
        program
    }

    /// A number from `least` to `most`.
    pub fn roll(&mut self, least: u64, most: u64) -> u64 {
        self.dice = self
            .dice
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        least + (self.dice >> 33) % (most - least + 1)
    }

    /// Kills the program during the first copy. Only the last kill waits for a commit, which may hold all that is left.
    pub fn snapshot_kills(&self, count: u32) {
        for kill in 1..=count {
            let (failpoint, n) = if kill == count {
                ("commit-landed", 1)
            } else {
                ("snapshot-page", 2 - kill % 2)
            };
            self.site.start_until(failpoint, n.into()).kill();
        }
        assert!(
            !self.site.log().contains("the replica is consistent"),
            "the kills came too late\n{}",
            self.site.log()
        );
    }

    /// Kills the program while it follows the source: after a commit of which the source knows nothing yet, before one,
    /// and at a moment that no failpoint foresees.
    pub fn tail_kills(&mut self, count: u32) {
        for kill in 0..count {
            let n = self.roll(2, 5);
            match kill % 3 {
                0 => self.site.start_until("commit-landed", n).kill(),
                1 => self.site.start_until("commit-built", n).kill(),
                _ => {
                    let program = self.start();
                    std::thread::sleep(Duration::from_millis(self.roll(300, 1200)));
                    program.kill();
                }
            }
        }
    }

    /// Kills the program while a commit is under way.
    pub fn kill_in_commit(&self) {
        match &self.sink {
            // SQLite has no server, so its commit is under way inside the program.
            RouteSide::Sqlite(_) => {
                self.site.start_until("sqlite-commit-open", 2).kill();
                if matches!(self.source, RouteSide::Firestore(..)) {
                    // That was before its resync. The deletes of many such rounds would add up, and trip the brake.
                    self.start().kill();
                }
            }
            RouteSide::Pg(db) => {
                let program = self.start();
                let mut client = self.sink.client();
                let mut input = client.stdin.take().unwrap();
                input
                    .write_all(b"begin; select number from driftless.lane for update;\n")
                    .unwrap();
                let sql = "select count(*) from pg_stat_activity where datname = current_database()
                           and application_name like 'driftless%' and wait_event_type = 'Lock'";
                self.site.wait("a commit waits for the lock", PATIENCE, || {
                    db.run(sql) != "0"
                });
                program.kill();
                drop(input);
                assert!(client.wait().unwrap().success());
            }
            _ => {
                let program = self.start();
                let proxy = self.sink.way();
                proxy.silent_at("/hot/");
                self.site
                    .wait("the proxy holds a commit back", PATIENCE, || {
                        proxy.is_silent()
                    });
                program.kill();
                // The commit arrives now, when no process waits for it any more.
                proxy.set(NetworkFault::Fair);
            }
        }
    }

    /// Kills the program in a new resync, and again when it has resumed that one. A resync has at least a page of each
    /// side, and a resumed one at least the page that was interrupted.
    pub fn healing_kills(&mut self, count: u32) {
        for kill in 0..count {
            let page = match kill % 2 {
                0 => {
                    self.source.make_gap(&format!("/gap/{kill}"));
                    self.roll(2, pick(2, 40))
                }
                _ => 1,
            };
            self.site.start_until("resync-page", page).kill();
        }
    }
}

/// Locks a sink, so that no write lands there.
pub fn hold(sink: &RouteSide) -> Child {
    use std::io::{BufRead as _, BufReader, Write as _};
    let mut client = sink.client();
    let input = client.stdin.as_mut().unwrap();
    input
        .write_all(b"begin immediate;\nselect 'held';\n")
        .unwrap();
    input.flush().unwrap();
    let mut answer = String::new();
    BufReader::new(client.stdout.as_mut().unwrap())
        .read_line(&mut answer)
        .unwrap();
    assert_eq!(answer.trim(), "held");
    client
}

pub fn let_go(held: Option<Child>) {
    let Some(mut held) = held else { return };
    // The client ends with its input, and its transaction ends with the client.
    drop(held.stdin.take());
    assert!(held.wait().unwrap().success());
}
