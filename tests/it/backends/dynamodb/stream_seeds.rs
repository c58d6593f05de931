//! Runs seeds of a stream with every possible disturbance: shards that end and split, late
//! listings and records, expired iterators, refusals, lost responses, empty pages. The pipeline is killed, too, in
//! every third seed for longer than the service keeps records. Nothing may be lost, and no key may go back. Trimmed
//! records must be reported as a gap and resynced, deletes included.
//!
//! Every second seed runs without a journal. At its end, it checks that ended shards are forgotten once they are no
//! longer listed. Of the seeds with a journal, every second one has three lanes.
//!
//! A seed's options never change. Virtual time runs at real speed, and jumps only between writes, where shards end, too.
//! So a slow machine meets the same stream as a fast one.
//!
//! Two of five seeds have empty pages in front of records. driftless can take these for the end of a shard, and
//! calls its lag an estimate. So these seeds check that the copy becomes equal, and the others that it is equal as
//! soon as driftless says so.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::simulated_dynamodb::{SimulatedDynamo, TABLE};
use driftless_testkit::teleport::SqliteDb;
use driftless_testkit::test_size::{figure, long, pick};
use driftless_testkit::until::{PATIENCE, within};
use serde_json::json;

use crate::support::dynamodb_ledger::ledger;

/// The number of keys that are written again and again.
const HOT: u64 = 24;

/// A sequence of numbers from a seed, the same in every run.
struct SeededRng(u64);

impl SeededRng {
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
struct SeedTotals {
    seeds: usize,
    kills: u64,
    gaps: u64,
    writes: u64,
    deletes: u64,
    shards: u64,
    versions: u64,
    refused: u64,
    iterators: u64,
}

#[test]
fn dynamodb_seeds_lose_nothing_and_no_key_goes_back() {
    let count = pick(if long() { 12 } else { 1 }, 500);
    let threads = pick(4, 20);
    let first: u64 = std::env::var("DRIFTLESS_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
        .unwrap_or(0);
    let begun = Instant::now();
    let next = AtomicUsize::new(0);
    let total = Mutex::new(SeedTotals::default());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= count {
                        return;
                    }
                    SeedFixture::new(first + seed as u64).run(&total);
                }
            });
        }
    });
    let total = total.into_inner().unwrap();
    assert_eq!(total.seeds, count);
    assert!(
        first > 0 || (total.gaps > 0 && total.kills > 0 && total.versions > 0),
        "{total:?}"
    );
    figure(
        "dynamodb-streams",
        format!("{total:?} in {} s", begun.elapsed().as_secs()),
    );
}

struct SeedFixture {
    seed: u64,
    dice: SeededRng,
    source: SimulatedDynamo,
    /// Whether pages can be empty although records follow.
    has_empty_pages: bool,
    sink: SqliteDb,
    site: TestSite,
    /// The value last written to each key. `None` is a delete.
    written: BTreeMap<String, Option<u64>>,
    count: u64,
    deletes: u64,
    _folder: tempfile::TempDir,
}

impl SeedFixture {
    fn new(seed: u64) -> Self {
        let mut dice = SeededRng::of(seed);
        let has_empty_pages = matches!(seed % 5, 1 | 3);
        let options = json!({
            "seed": seed,
            "shards": 1 + dice.below(4),
            "split_permille": 300,
            "max_open_shards": 8,
            "iterator_seconds": 30 + dice.below(870),
            // Records and listings are late by at most a third of `stream_settle`.
            "late_milliseconds": dice.below(100),
            "tree_lag_milliseconds": dice.below(100),
            "get_records_per_second": 5 * dice.below(2),
            "faults": {
                "throttle": dice.below(8), "internal_error": dice.below(10), "lost_request": dice.below(10),
                "lost_answer": dice.below(10), "short_page": dice.below(80),
                "empty_page": if has_empty_pages { 1 + dice.below(80) } else { 0 },
            },
        });
        let source = SimulatedDynamo::start(&options, 1);
        let folder = tempfile::tempdir().unwrap();
        let sink = SqliteDb::at(folder.path().join("dst"));
        let journal = if seed.is_multiple_of(2) {
            ""
        } else {
            "journal: { enabled: false }\n"
        };
        let yaml = format!(
            "src: {}\ndst: {}\nparallel: 2\nmemory: 56MiB\nlanes: {}\n{journal}",
            source.source("300ms"),
            sink.yaml(),
            if seed.is_multiple_of(4) { 3 } else { 1 },
        );
        let site = TestSite::new(&format!("seed-{seed}"), &yaml);
        let written = BTreeMap::new();
        let count = 0;
        let deletes = 0;
        Self {
            seed,
            dice,
            source,
            has_empty_pages,
            sink,
            site,
            written,
            count,
            deletes,
            _folder: folder,
        }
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
                self.source
                    .put(&key, self.count.to_string().as_bytes(), None);
                self.written.insert(key, Some(self.count));
            }
        }
    }

    /// Writes, and meanwhile lets minutes pass, in which iterators can expire and the shards can end.
    fn disturb(&mut self, writes: u64) {
        self.write(writes / 2);
        self.source.service.advance(self.dice.below(400));
        match self.dice.below(4) {
            0 if self.source.open_shards().len() <= 4 => self.end_shards("split"),
            0..=2 => self.end_shards("rotate"),
            _ => {}
        }
        self.write(writes - writes / 2);
    }

    fn end_shards(&self, how: &str) {
        self.source.service.simulate(how, &json!({"table": TABLE}));
    }

    /// Does not wait until the reader has confirmed its estimate, which takes minutes after a jump of hours.
    fn catch_up(&self) {
        let fresh = self.site.fresh_head();
        self.site
            .until("the replica has caught up", PATIENCE, |status| {
                status["state"] == "following"
                    && status["lag_seconds"] == 0.0
                    && status["heads"].as_u64() >= Some(fresh)
            });
    }

    fn run(mut self, total: &Mutex<SeedTotals>) {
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
        self.disturb(40);
        self.catch_up();
        let consistent = (self.sink.query("select max(id) from events"), self.count);
        for _ in 0..3 + self.dice.below(3) {
            let times = 10 + self.dice.below(50);
            self.disturb(times);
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
        let versions = self.assert_no_key_went_back(&consistent.0, consistent.1);
        let mut gaps = self.site.status()["gaps"].as_u64().unwrap();
        assert_eq!(
            gaps, 0,
            "seed {}: no record was trimmed, so there must be no gap",
            self.seed
        );
        if self.seed.is_multiple_of(3) {
            running.kill();
            kills += 1;
            self.write(60);
            self.source.service.advance(25 * 3600);
            self.write(20);
            running = self.site.start("run", &[]);
            self.write(20);
            self.catch_up();
            self.equal("after a gap");
            gaps = self.site.status()["gaps"].as_u64().unwrap();
            assert!(
                gaps > 0,
                "seed {}: trimmed records must be reported as a gap",
                self.seed
            );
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
        total.refused += world["calls"]["GetRecords"]["refused"]
            .as_u64()
            .unwrap_or(0);
        total.iterators += world["calls"]["GetShardIterator"]["all"]
            .as_u64()
            .unwrap_or(0);
        total.versions += versions;
    }

    /// Two days pass, with a kill in between. After that, the copy must not remember any shard that is
    /// no longer listed.
    fn forgets(&mut self, mut running: RunningProgram) {
        let before = ledger(&self.sink);
        for hours in [10, 10, 10, 10] {
            self.source.service.advance(hours * 3600);
            self.write(10);
            self.catch_up();
        }
        let begun = Instant::now();
        let kill = self.dice.below(3);
        let mut over = before.len();
        for round in 0.. {
            // Shards are listed only when one ends.
            self.source.service.advance(400);
            self.end_shards("rotate");
            if round == kill {
                std::thread::sleep(Duration::from_millis(self.dice.below(1_500)));
                running.kill();
                running = self.site.start("run", &[]);
            }
            self.catch_up();
            let listed = self.source.listed();
            let left: Vec<String> = ledger(&self.sink)
                .into_iter()
                .filter(|shard| !listed.contains(shard))
                .collect();
            if left.is_empty() && round >= kill {
                break;
            }
            over = over.max(left.len());
            let why = || {
                format!(
                    "seed {}: {left:?} are not forgotten\n{}",
                    self.seed,
                    self.site.log()
                )
            };
            assert!(begun.elapsed() < PATIENCE, "{}", why());
        }
        assert!(
            over > 0,
            "seed {}: no shard was closed, so the test proves nothing",
            self.seed
        );
        self.write(20);
        self.catch_up();
        self.equal("after shards were forgotten");
        running.stop(PATIENCE);
    }

    /// Reads every version that the copy got after its event `event`, when it was consistent and `count` writes were
    /// done. Fails if a value of a key was followed by an older one. Returns the number of versions.
    fn assert_no_key_went_back(&self, event: &str, count: u64) -> u64 {
        let puts = format!(
            "select kv_key, cast(kv_value as text) from events where type = 1 and id > {event} order by id"
        );
        let mut history: BTreeMap<String, Vec<u64>> = BTreeMap::new();
        for line in self.sink.query(&puts).lines() {
            let (key, value) = line.split_once('|').unwrap();
            history
                .entry(key.to_owned())
                .or_default()
                .push(value.parse().unwrap());
        }
        for (key, values) in &history {
            // After empty pages, the copy may have been called consistent before the earlier writes were replayed.
            let later = values
                .iter()
                .skip_while(|value| self.has_empty_pages && **value <= count);
            assert!(
                later.is_sorted(),
                "seed {}: {key} went back: {values:?}",
                self.seed
            );
        }
        history.values().map(|values| values.len() as u64).sum()
    }

    /// What was written, what the simulator holds, and what `sqlite3` reads must be equal.
    fn equal(&self, when: &str) {
        let ours: BTreeMap<String, String> = self
            .written
            .iter()
            .filter_map(|(key, value)| Some((key.clone(), value.as_ref()?.to_string())))
            .collect();
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        let source: BTreeMap<String, String> = self
            .source
            .items()
            .into_iter()
            .map(|(key, value)| (key, text(value)))
            .collect();
        assert_eq!(
            ours, source,
            "seed {}: the simulator must hold what was written",
            self.seed
        );
        if self.has_empty_pages {
            within(PATIENCE, || held(&self.sink) == source);
        }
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

/// Key to value, read by `sqlite3` alone.
fn held(db: &SqliteDb) -> BTreeMap<String, String> {
    let all = db.query("select key || ' ' || cast(value as text) from kv");
    let pair = |line: &str| {
        line.split_once(' ')
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
    };
    all.lines().filter_map(pair).collect()
}
