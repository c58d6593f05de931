//! Runs seeds of a stream with every possible disturbance: shards that end every few virtual minutes and split, late
//! listings and records, expired iterators, refusals, lost responses, empty pages. The pipeline is killed, too, in
//! every third seed for longer than the service keeps records. Nothing may be lost, and no key may go back. Trimmed
//! records must be reported as a gap and resynced, deletes included.
//!
//! Every second seed runs without a journal. At its end, it checks that ended shards are forgotten once they are no
//! longer listed. Of the seeds with a journal, every second one has three lanes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::program::{Running, Site, has_passed};
use crate::support::scale::{figure, full, pick};
use crate::support::simulated::Simulated;
use crate::support::teleport::SqliteDb;

const PATIENCE: Duration = Duration::from_secs(180);
/// The longest pause after refusals in virtual seconds. It is five seconds of real time.
const OUTLIVES: u64 = 5 * 60;
/// The number of keys that are written again and again.
const HOT: u64 = 24;

/// A sequence of numbers from a seed, the same in every run.
struct Dice(u64);

impl Dice {
    fn of(seed: u64) -> Self {
        Self((seed + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    fn below(&mut self, n: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % n.max(1)
    }
}

/// Totals over all seeds.
#[derive(Debug, Default)]
struct Total {
    seeds: usize,
    kills: u64,
    gaps: u64,
    writes: u64,
    deletes: u64,
    shards: u64,
    looks: u64,
    versions: u64,
    refused: u64,
    iterators: u64,
}

#[test]
fn dynamodb_seeds_lose_nothing_and_no_key_goes_back() {
    let (count, threads) = (pick(6, 500), pick(3, 20));
    let first: u64 = std::env::var("DRIFTLESS_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(0);
    let begun = Instant::now();
    let (next, total) = (AtomicUsize::new(0), Mutex::new(Total::default()));
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= count {
                        return;
                    }
                    Case::new(first + seed as u64).run(&total);
                }
            });
        }
    });
    let total = total.into_inner().unwrap();
    assert_eq!(total.seeds, count);
    assert!(total.gaps > 0 && total.kills > 0 && total.versions > 0, "{total:?}");
    figure("6.1", "dynamodb-seeds", format!("{total:?} in {} s", begun.elapsed().as_secs()));
}

struct Case {
    seed: u64,
    dice: Dice,
    source: Simulated,
    sink: SqliteDb,
    site: Site,
    /// The value last written to each key. `None` is a delete.
    written: BTreeMap<String, Option<u64>>,
    count: u64,
    deletes: u64,
    _folder: tempfile::TempDir,
}

impl Case {
    fn new(seed: u64) -> Self {
        let mut dice = Dice::of(seed);
        let (shards, rotate, iterator) = (1 + dice.below(4), 300 + dice.below(240), 30 + dice.below(870));
        let options = json!({
            "seed": seed,
            "shards": shards,
            // A few seconds of real time: enough for the run of empty pages which shows that a quiet shard
            // has nothing more.
            "rotate_every_seconds": rotate,
            "split_permille": 300,
            "max_open_shards": 8,
            "iterator_seconds": iterator,
            "late_milliseconds": dice.below(3_000),
            "tree_lag_milliseconds": dice.below(6_000),
            "get_records_per_second": 5 * dice.below(2),
            // After a refusal, the reader makes room for others for minutes of real time, which are hours of virtual
            // time. An iterator must outlive the longest pause, as in the real service. Otherwise it would expire
            // before its second page.
            "faults": {
                "throttle": dice.below(8) * u64::from(iterator > OUTLIVES), "internal_error": dice.below(10), "lost_request": dice.below(10),
                "lost_answer": dice.below(10), "empty_page": dice.below(80), "short_page": dice.below(80),
            },
        });
        // Half a virtual minute takes half a second. At this speed, listings are late by at most a third of
        // `stream_settle`.
        let source = Simulated::start(&options, 60);
        let folder = tempfile::tempdir().unwrap();
        let sink = SqliteDb::at(folder.path().join("dst"));
        let journal = if seed.is_multiple_of(2) { "" } else { "journal: { enabled: false }\n" };
        let yaml = format!(
            "src: {}\ndst: {}\nparallel: 2\nmemory: 32MiB\nlanes: {}\n{journal}",
            source.source("300ms"),
            sink.yaml(),
            if seed.is_multiple_of(4) { 3 } else { 1 },
        );
        let site = Site::new(&format!("seed-{seed}"), &yaml);
        let (written, count, deletes) = (BTreeMap::new(), 0, 0);
        Self { seed, dice, source, sink, site, written, count, deletes, _folder: folder }
    }

    fn write(&mut self, times: u64) {
        for _ in 0..times {
            let key = match self.dice.below(4) {
                0 => format!("/nodes/{}", self.dice.below(400)),
                _ => format!("/hot/{}", self.dice.below(HOT)),
            };
            self.count += 1;
            if self.dice.below(8) == 0 {
                self.deletes += 1;
                self.source.delete(&key);
                self.written.insert(key, None);
            } else {
                self.source.put(&key, self.count.to_string().as_bytes(), None);
                self.written.insert(key, Some(self.count));
            }
        }
    }

    /// Waits until the copy has caught up.
    ///
    /// The reader needs up to twenty pages of a shard to find its end. On a busy machine, a shard or an iterator may
    /// not last that long. So in `make test`, their lifetimes double after every twenty seconds of this wait.
    fn catch_up(&self) {
        let set = |options| self.source.service.simulate("options", &options);
        let usual = set(json!({}));
        let scale = |factor: u64| {
            for name in ["rotate_every_seconds", "iterator_seconds"] {
                set(json!({name: usual[name].as_u64().unwrap() * factor}));
            }
        };
        let (begun, fresh, mut doublings) = (Instant::now(), self.site.fresh_head(), 0);
        self.site.until("the copy has caught up", PATIENCE, |status| {
            if doublings < pick(begun.elapsed().as_secs() / 20, 0) {
                doublings += 1;
                scale(1 << doublings);
            }
            has_passed(status, fresh)
        });
        scale(1);
    }

    fn run(mut self, total: &Mutex<Total>) {
        self.write(150);
        let mut running = self.site.start("run", &[]);
        let mut kills = 0;
        // Kills the program during the first copy, or soon after it.
        if self.dice.below(2) == 0 {
            std::thread::sleep(Duration::from_millis(self.dice.below(700)));
            running.kill();
            kills += 1;
            running = self.site.start("run", &[]);
        }
        self.write(40);
        self.catch_up();
        let observer = Observer::start(&self.sink);
        for _ in 0..3 + self.dice.below(3) {
            let times = 10 + self.dice.below(50);
            self.write(times);
            if self.dice.below(3) > 0 {
                running.kill();
                kills += 1;
                let times = self.dice.below(30);
                self.write(times);
                running = self.site.start("run", &[]);
            }
            std::thread::sleep(Duration::from_millis(200 + self.dice.below(900)));
        }
        self.catch_up();
        self.equal("after kills");
        let seen = observer.stop(self.seed);
        let mut gaps = self.site.status()["gaps"].as_u64().unwrap();
        assert_eq!(gaps, 0, "seed {}: no record was trimmed, so there must be no gap", self.seed);
        if self.seed.is_multiple_of(3) {
            running.kill();
            kills += 1;
            self.write(60);
            // If shards still lived only minutes, a day would have thousands of them.
            let rotate =
                |seconds: u64| self.source.service.simulate("options", &json!({"rotate_every_seconds": seconds}));
            rotate(14_400);
            self.source.service.advance(25 * 3600);
            rotate(400);
            self.write(20);
            running = self.site.start("run", &[]);
            self.write(20);
            self.catch_up();
            self.equal("after a gap");
            gaps = self.site.status()["gaps"].as_u64().unwrap();
            assert!(gaps > 0, "seed {}: trimmed records must be reported as a gap", self.seed);
        }
        if !self.seed.is_multiple_of(2) {
            self.forgets(running);
            kills += 1;
        } else {
            running.stop(PATIENCE);
        }
        let world = self.source.world();
        let mut total = total.lock().unwrap();
        total.seeds += 1;
        total.kills += kills;
        total.gaps += gaps;
        total.writes += self.count;
        total.deletes += self.deletes;
        total.shards += world["streams"][0]["shards"].as_array().map_or(0, Vec::len) as u64;
        total.refused += world["calls"]["GetRecords"]["refused"].as_u64().unwrap_or(0);
        total.iterators += world["calls"]["GetShardIterator"]["all"].as_u64().unwrap_or(0);
        total.looks += seen.0;
        total.versions += seen.1;
    }

    /// Two days pass, with a kill in between. After that, the copy must not remember any shard that is
    /// no longer listed.
    fn forgets(&mut self, mut running: Running) {
        let rotate = |case: &Self, seconds: u64| {
            case.source.service.simulate("options", &json!({"rotate_every_seconds": seconds}))
        };
        rotate(self, 14_400);
        let before = ledger(&self.sink);
        for hours in [10, 10, 10, 10] {
            self.source.service.advance(hours * 3600);
            self.write(10);
            self.catch_up();
        }
        // Shards are listed only when one ends.
        rotate(self, 400);
        let begun = Instant::now();
        let mut kill = Some(Duration::from_millis(500 + self.dice.below(6_000)));
        let mut over = before.len();
        loop {
            if kill.is_some_and(|at| begun.elapsed() > at) {
                kill = None;
                running.kill();
                running = self.site.start("run", &[]);
                // Only a writer can roll back an interrupted commit, so this waits until the program has
                // opened the file.
                self.catch_up();
            }
            let listed = self.source.listed();
            let left: Vec<String> = ledger(&self.sink).into_iter().filter(|shard| !listed.contains(shard)).collect();
            if left.is_empty() && kill.is_none() {
                break;
            }
            over = over.max(left.len());
            let why = || format!("seed {}: {left:?} are not forgotten\n{}", self.seed, self.site.log());
            assert!(begun.elapsed() < PATIENCE, "{}", why());
            std::thread::sleep(Duration::from_millis(250));
        }
        assert!(over > 0, "seed {}: no shard was closed, so the test proves nothing", self.seed);
        self.write(20);
        self.catch_up();
        self.equal("after shards were forgotten");
        running.stop(PATIENCE);
    }

    /// What was written, what the simulator holds, and what `sqlite3` reads must be equal.
    fn equal(&self, when: &str) {
        let ours: BTreeMap<String, String> =
            self.written.iter().filter_map(|(key, value)| Some((key.clone(), value.as_ref()?.to_string()))).collect();
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        let source: BTreeMap<String, String> =
            self.source.items().into_iter().map(|(key, value)| (key, text(value))).collect();
        assert_eq!(ours, source, "seed {}: the simulator must hold what was written", self.seed);
        let sink = held(&self.sink);
        let differ: Vec<_> = source
            .keys()
            .chain(sink.keys())
            .filter(|key| source.get(*key) != sink.get(*key))
            .map(|key| (key, source.get(key), sink.get(key)))
            .take(5)
            .collect();
        assert!(
            differ.is_empty(),
            "seed {} {when}: {} and {} items: {differ:?}\n{}",
            self.seed,
            source.len(),
            sink.len(),
            self.site.log()
        );
    }
}

/// The shards that any lane remembers or is forgetting.
pub fn ledger(db: &SqliteDb) -> Vec<String> {
    let all = db.query(
        "select distinct partition from driftless_checkpoint where partition like 'dynamodb/%' or partition like '!over/%'",
    );
    all.lines().map(|name| name.rsplit('/').next().unwrap().to_owned()).collect()
}

/// Key to value, read by `sqlite3` alone.
fn held(db: &SqliteDb) -> BTreeMap<String, String> {
    let all = db.query("select key || ' ' || cast(value as text) from kv");
    let pair = |line: &str| line.split_once(' ').map(|(key, value)| (key.to_owned(), value.to_owned()));
    all.lines().filter_map(pair).collect()
}

/// Reads the copy all the time. No value of a key may be followed by an older one.
struct Observer {
    stop: Arc<AtomicBool>,
    looking: std::thread::JoinHandle<(u64, BTreeMap<String, Vec<u64>>)>,
}

impl Observer {
    fn start(db: &SqliteDb) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (told, file) = (Arc::clone(&stop), db.file());
        let looking = std::thread::spawn(move || {
            let (mut looks, mut seen): (u64, BTreeMap<String, Vec<u64>>) = (0, BTreeMap::new());
            while !told.load(Ordering::Relaxed) {
                let mut command = std::process::Command::new("sqlite3");
                command.args(["-readonly", "-cmd", ".timeout 5000"]).arg(&file);
                let said =
                    command.arg("select key || ' ' || cast(value as text) from kv where key like '/hot/%'").output();
                let Ok(said) = said else { continue };
                looks += 1;
                for line in String::from_utf8_lossy(&said.stdout).lines() {
                    let (key, value) = line.split_once(' ').unwrap();
                    let values = seen.entry(key.to_owned()).or_default();
                    let value = value.parse().unwrap();
                    if values.last() != Some(&value) {
                        values.push(value);
                    }
                }
                std::thread::sleep(Duration::from_millis(if full() { 10 } else { 20 }));
            }
            (looks, seen)
        });
        Self { stop, looking }
    }

    /// Returns how often it looked and how many versions it saw. Fails if a key went back.
    fn stop(self, seed: u64) -> (u64, u64) {
        self.stop.store(true, Ordering::Relaxed);
        let (looks, seen) = self.looking.join().unwrap();
        for (key, values) in &seen {
            assert!(values.is_sorted(), "seed {seed}: {key} went back: {values:?}");
        }
        (looks, seen.values().map(|values| values.len() as u64).sum())
    }
}
