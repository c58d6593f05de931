//! `make bench BENCH=soak`: a cluster's load for `DRIFTLESS_BENCH_SECONDS`, with the chores of a day every minute.
//! Nothing that the process uses may grow after the first sixth of that time.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::teleport::PgDb;
use driftless_testkit::until::PATIENCE;
use driftless_testkit::{bench, postgres, test_size};

use crate::support::backup::until_shipped;
use crate::support::cluster::cluster_items;
use crate::support::route_side::RouteSide;

const MIB: u64 = 1 << 20;

/// Five seconds of 500 changes each: the heartbeats of 10 000 nodes, sessions that come and go, and edited roles.
const LOAD: &str = r#"do $$ begin for tick in 1..50 loop
    insert into kv select convert_to(key, 'UTF8'), convert_to(json_build_object('spec', repeat(md5(random()::text), 16))::text, 'UTF8'),
        now() + life, gen_random_uuid() from (
            select '/nodes/default/' || floor(random() * 10000), interval '1 day' from generate_series(1, 41)
            union select '/session_tracker/' || gen_random_uuid(), interval '1 day' from generate_series(1, 4)
            union select '/roles/' || tick || '/params', null) changes(key, life)
        on conflict (key) do update set value = excluded.value, expires = excluded.expires, revision = excluded.revision;
    delete from kv where key between '/session_tracker/' and '/session_tracker0' and expires < now() + '1 day -30 s';
    commit; perform pg_sleep(0.1); end loop; end $$"#;

/// What one resource has used over time.
struct UsageSeries {
    /// By how much it may vary, beside a tenth.
    noise: u64,
    samples: Vec<u64>,
}

impl UsageSeries {
    /// Returns the medians of the second and of the last sixth.
    fn early_and_late(&self) -> [u64; 2] {
        let count = self.samples.len();
        [1, 5].map(|sixth| {
            let mut part = self.samples[count * sixth / 6..count * (sixth + 1) / 6].to_vec();
            part.sort_unstable();
            part[part.len() / 2]
        })
    }

    fn has_grown(&self) -> bool {
        let [early, late] = self.early_and_late();
        late > early + early / 10 + self.noise
    }
}

fn bytes_in(folder: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes_in(&entry.path()),
        // Retention removes files meanwhile.
        found => found.map_or(0, |found| found.len()),
    };
    fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .map(size)
        .sum()
}

/// Returns the name of each resource, its use, and its [`UsageSeries::noise`].
fn sample(
    site: &TestSite,
    running: &RunningProgram,
    source: &PgDb,
) -> [(&'static str, u64, u64); 7] {
    let entries = |name| {
        fs::read_dir(format!("/proc/{}/{name}", running.pid()))
            .unwrap()
            .count() as u64
    };
    let ask = |what| {
        source
            .run(&format!("select {what}"))
            .parse::<u64>()
            .unwrap()
    };
    [
        ("memory in MiB", running.memory() / MIB, 4),
        ("descriptors", entries("fd"), 2),
        ("threads", entries("task"), 2),
        (
            "state_dir in MiB",
            bytes_in(&site.folder().join("state")) / MIB,
            8,
        ),
        ("slots", ask("count(*) from pg_replication_slots"), 0),
        (
            "retained WAL in MiB",
            ask("max(pg_current_wal_lsn() - restart_lsn) from pg_replication_slots") / MIB,
            16,
        ),
        (
            "sessions at the source",
            ask("count(*) from pg_stat_activity where datname is not null"),
            2,
        ),
    ]
}

#[test]
fn a_slow_leak_counts_as_growth_and_a_warm_up_does_not() {
    let series = |value: fn(u64) -> u64| UsageSeries {
        noise: 2,
        samples: (0..60).map(value).collect(),
    };
    assert!(series(|minute| 30 + minute / 5).has_grown());
    assert!(!series(|minute| 10 * minute.min(10) + minute % 3).has_grown());
}

#[test]
#[ignore = "make test-long"]
fn nothing_grows_under_a_steady_load() {
    let site = TestSite::new("soak", "");
    let source = RouteSide::pg(postgres::own("soak", &[]), "soak", Some(&cluster_items()));
    let RouteSide::Pg(db) = &source else {
        unreachable!()
    };
    let replicas = [
        RouteSide::pg(postgres::secondary(), "soak", None),
        RouteSide::sqlite(&site.folder().join("dst"), None),
    ];

    site.configure(&format!(
        "verify_every: 30s\njournal: {{ retain: 2m, snapshot_every: 1m, max_bytes: 256MiB }}\npipelines:\n\
         - {{ name: soak, reader: soak, src: {src}, dst: {}, backup: {} }}\n- {{ name: second, reader: soak, src: {src}, dst: {} }}",
        replicas[0].yaml(), site.backup(), replicas[1].yaml(), src = source.yaml(),
    ));
    site.timing("first_verify=10s,backup=1s,fresh_login=3s,tables=3s,guard=1s,slot=2s");
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    let end =
        Instant::now() + Duration::from_secs(bench::setting("SECONDS", test_size::pick(0, 3_600)));
    let mut all = BTreeMap::new();
    for _ in (0..).take_while(|round| *round < 6 || Instant::now() < end) {
        db.run(LOAD);
        for (name, used, noise) in sample(&site, &running, db) {
            all.entry(name)
                .or_insert(UsageSeries {
                    noise,
                    samples: Vec::new(),
                })
                .samples
                .push(used);
        }
    }

    crate::support::route_side::until_same(&source, &replicas, PATIENCE);
    // The comparisons would have repaired a lost change.
    assert!(
        !site.log().contains("corrected the replica"),
        "{}",
        site.log()
    );
    until_shipped(&site);

    for (name, series) in &all {
        let [early, late] = series.early_and_late();
        test_size::figure(name, format!("{early} early, {late} late"));
    }
    let peak = running.peak_memory() / MIB;
    test_size::figure("soak", format!("{peak} MiB"));

    if test_size::full() {
        all.retain(|_, series| series.has_grown());
        assert!(all.is_empty(), "these have grown: {:?}", all.keys());
        assert!(peak <= 256 + 32);
    }
}
