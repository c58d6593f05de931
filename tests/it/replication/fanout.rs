//! One reader at a source serves several destinations. One of them is down for long, and the others must not notice.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use driftless_testkit::postgres;
use driftless_testkit::program::{RunningProgram, TestSite, has_passed};
use driftless_testkit::teleport::items;
use driftless_testkit::test_size::{figure, full, pick};
use driftless_testkit::until::PATIENCE;
use serde_json::Value;

use crate::support::measurement::{CLOCK, TimestampWriter, delay, resident, resident_of};
use crate::support::route_side::{ClusterWorkload, RouteSide};

/// The `memory` setting of the configuration.
const MEMORY_MIB: u64 = 96;

/// Waits until a sink, which is SQLite, has a value of the clock.
fn until_it_has_the_clock(site: &TestSite, sink: &RouteSide) {
    let RouteSide::Sqlite(db) = sink else {
        unreachable!("the sink is SQLite")
    };
    site.wait("the clock arrives", PATIENCE, || {
        db.query(&format!("select key from kv where key = '{CLOCK}'"))
            .contains(CLOCK)
    });
}

/// Measures a program's resident memory all the time.
struct MemorySampler(Arc<AtomicBool>, JoinHandle<Vec<u64>>);

impl MemorySampler {
    fn watch(program: &RunningProgram) -> Self {
        let ends = Arc::new(AtomicBool::new(false));
        let pid = program.pid();
        let told = Arc::clone(&ends);
        let watching = std::thread::spawn(move || {
            let mut seen = Vec::new();
            while !told.load(Ordering::Relaxed) {
                seen.push(resident_of(pid));
                std::thread::sleep(Duration::from_millis(100));
            }
            seen
        });
        Self(ends, watching)
    }

    /// The minimum and maximum of the first half of the time, and of the second half, in MiB.
    fn seen(self) -> [(u64, u64); 2] {
        self.0.store(true, Ordering::Relaxed);
        let seen = self.1.join().unwrap();
        let (early, late) = seen.split_at(seen.len() / 2);
        [early, late].map(|half| {
            (
                *half.iter().min().unwrap_or(&0),
                *half.iter().max().unwrap_or(&0),
            )
        })
    }
}

/// Waits until every pipeline is consistent. The source may still change.
fn until_all_consistent(site: &TestSite, count: usize) {
    site.wait("all pipelines are consistent", PATIENCE, || {
        let now = site.done("status", &[])["pipelines"]
            .as_array()
            .unwrap()
            .clone();
        now.iter()
            .filter(|status| status["consistent"] == true)
            .count()
            == count
    });
}

/// Waits until every pipeline is consistent and has everything that the source has.
fn until_all_caught_up(site: &TestSite, count: usize) {
    let all = || {
        site.done("status", &[])["pipelines"]
            .as_array()
            .unwrap()
            .clone()
    };
    let earlier = all();
    site.wait("all pipelines have caught up", PATIENCE, || {
        all()
            .iter()
            .zip(&earlier)
            .filter(|(status, earlier)| has_passed(status, first_head_after(earlier, status)))
            .count()
            == count
    });
}

/// Returns the number of the first head in `status` for which the source was surely asked after `earlier`.
fn first_head_after(earlier: &Value, status: &Value) -> u64 {
    let heads = |status: &Value| status["heads"].as_u64().unwrap_or(0);
    let has_claimed_again = status["epoch"].as_u64() > earlier["epoch"].as_u64();

    // After a server's restart the process reconnects, and counts from zero.
    if has_claimed_again && heads(status) < heads(earlier) {
        1
    } else {
        heads(earlier) + 2
    }
}

/// How many MiB of WAL the slots of a database retain, and how many slots there are.
fn retained(source: &RouteSide) -> (u64, u64) {
    let RouteSide::Pg(db) = source else {
        unreachable!("the source is PostgreSQL")
    };
    let sql =
        "select coalesce(max(pg_wal_lsn_diff(pg_current_wal_lsn(), confirmed_flush_lsn)), 0)::int8 / 1048576, count(*)
               from pg_replication_slots where database = current_database()";
    let answer = db.run(sql);
    let (mib, count) = answer.split_once('|').unwrap();
    (mib.parse().unwrap(), count.parse().unwrap())
}

#[test]
#[ignore = "make test-long"]
fn fanout_one_slot_feeds_three_destinations_even_if_one_is_down() {
    let folder = tempfile::tempdir().unwrap();
    let away = postgres::own("fanout", &[]);
    let source = RouteSide::pg(postgres::primary(), "fanout", Some(&items(2_000)));
    let sinks = [
        RouteSide::sqlite(&folder.path().join("one"), None),
        RouteSide::sqlite(&folder.path().join("two"), None),
        RouteSide::pg(away, "fanout", None),
    ];
    let mut yaml =
        format!("memory: {MEMORY_MIB}MiB\nmax_retained: 64MiB\nreader: one\npipelines:\n");
    for (name, sink) in ["one", "two", "away"].iter().zip(&sinks) {
        // In this journal mode, constant readers block no commit.
        let sink = sink
            .yaml()
            .replace("type: sqlite,", "type: sqlite, journal: WAL,");
        yaml += &format!(
            "  - {{ name: {name}, src: {}, dst: {sink} }}\n",
            source.yaml()
        );
    }
    let site = TestSite::new("fanout", &yaml);
    let program = site.start("run", &[]);
    let clock = TimestampWriter::start(&source);
    let writer = ClusterWorkload::start(&source, Duration::from_millis(2));
    until_all_consistent(&site, 3);
    sinks[..2]
        .iter()
        .for_each(|sink| until_it_has_the_clock(&site, sink));
    assert_eq!(retained(&source).1, 1, "one slot serves all destinations");
    let both = |span| {
        std::thread::scope(|scope| {
            let other = scope.spawn(|| delay(&sinks[1], span));
            delay(&sinks[0], span).max(other.join().unwrap())
        })
    };
    let before = (both(Duration::from_secs(pick(0, 60))), resident(&program));
    away.stop();
    let memory = MemorySampler::watch(&program);
    let during = (both(Duration::from_secs(pick(1, 600))), memory.seen());
    let held = retained(&source);
    away.spawn(&[]);
    away.wait_ready();
    clock.stop();
    let written = writer.finish();
    let begun = Instant::now();
    until_all_caught_up(&site, 3);
    let caught_up = begun.elapsed();
    // A crash in the middle must change nothing.
    program.kill();
    let program = site.start("run", &[]);
    until_all_caught_up(&site, 3);
    sinks.iter().for_each(|sink| source.assert_in(sink));
    assert!(program.stop(PATIENCE).success());
    figure(
        "fanout",
        format!(
            "postgresql → sqlite, sqlite, postgresql from one slot, {written} transactions; the third away for {} s: p99 of the \
             others {:.1} ms before and {:.1} ms meanwhile, resident {} MiB before, {} to {} MiB in the first half of that and {} \
             to {} MiB in the second, WAL held {} MiB; caught up in {:.1} s, all equal",
            pick(1, 600),
            before.0 as f64 / 1000.0,
            during.0 as f64 / 1000.0,
            before.1,
            during.1[0].0,
            during.1[0].1,
            during.1[1].0,
            during.1[1].1,
            held.0,
            caught_up.as_secs_f64(),
        ),
    );
    if full() {
        assert!(
            held.0 < 64,
            "the slot holds {} MiB, which is all of `max_retained`",
            held.0
        );
        let [early, late] = during.1;
        assert!(
            late.1 <= early.1 + 8,
            "memory keeps growing: {early:?}, then {late:?} MiB"
        );
        assert!(
            late.1 <= MEMORY_MIB + 32,
            "resident memory was {} MiB, with memory: {MEMORY_MIB}MiB",
            late.1
        );
        let most = before.0 * 12 / 10 + 1_000;
        assert!(
            during.0 <= most,
            "the others' delay grew from {} to {} µs",
            before.0,
            during.0
        );
    }
}
