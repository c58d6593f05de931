//! Measures the delay, the time and the memory of the program.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use driftless_testkit::etcd;
use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::teleport::{PgDb, now_us};
use driftless_testkit::test_size::pick;
use driftless_testkit::until::PATIENCE;

use crate::support::route_side::RouteSide;

/// The key whose value is the time at which it was written, in microseconds.
pub const CLOCK: &str = "/clock/now";

/// Writes the current time into the source, all the time.
pub struct TimestampWriter {
    pub stop: Arc<AtomicBool>,
    pub thread: Option<JoinHandle<()>>,
}

impl Drop for TimestampWriter {
    /// Stops the writer even if the test has failed.
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

impl TimestampWriter {
    pub fn start(source: &RouteSide) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let side = source.clone();
        let told = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let mut client = side.client();
            let mut input = client.stdin.take().unwrap();
            while !told.load(Ordering::Relaxed) {
                let sql = format!("{}\n", side.put(CLOCK, &now_us().to_string(), 1));
                input.write_all(sql.as_bytes()).unwrap();
                input.flush().unwrap();
                std::thread::sleep(Duration::from_millis(5));
            }
            drop(input);
            assert!(client.wait().unwrap().success());
        });
        Self {
            stop,
            thread: Some(thread),
        }
    }

    pub fn stop(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap();
    }
}

/// The 99th percentile of the delay from a write of the clock until a sink shows it, in microseconds. Measures for
/// `span`. In `make test` it measures longer if needed, until it has seen more than fifty changes.
pub fn delay(sink: &RouteSide, span: Duration) -> i128 {
    let mut client = sink.client();
    let mut input = client.stdin.take().unwrap();
    let mut answers = BufReader::new(client.stdout.take().unwrap()).lines();
    let query = match sink {
        RouteSide::Sqlite(_) => {
            format!("select cast(value as text) from kv where key = '{CLOCK}';\n")
        }
        RouteSide::Pg(_) => {
            format!("select convert_from(value, 'UTF8') from kv where key = '{CLOCK}'::bytea;\n")
        }
        _ => panic!("this test does not use that backend"),
    };
    let mut read = || -> i128 {
        input.write_all(query.as_bytes()).unwrap();
        input.flush().unwrap();
        answers.next().unwrap().unwrap().trim().parse().unwrap()
    };
    // The first value does not count: it may have arrived long ago.
    let begun = Instant::now();
    let mut last = read();
    let mut delays = Vec::new();
    while begun.elapsed() < span || delays.len() <= 50 {
        let is_late = begun.elapsed() >= span + pick(PATIENCE, Duration::ZERO);
        assert!(
            !is_late || delays.len() > 50,
            "only {} changes of the clock were seen",
            delays.len()
        );
        let shown = read();
        if shown != last {
            delays.push(now_us() - shown);
            last = shown;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    drop(input);
    assert!(client.wait().unwrap().success());
    delays.sort_unstable();
    delays[delays.len() * 99 / 100]
}

/// The current resident memory in MiB.
pub fn resident(program: &RunningProgram) -> u64 {
    resident_of(program.pid())
}

pub fn resident_of(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() / 1024
}

pub const CHECKSUM: &str = "select count(*), sum(hashtextextended(kv::text, 0)) from kv";

pub struct ResourceUsage {
    pub seconds: f64,
    pub peak_bytes: u64,
}

/// Runs a command in the site's folder.
pub fn measure(site: &TestSite, words: &[&str]) -> ResourceUsage {
    const SCRIPT: &str = "import resource, subprocess, sys, time; begun = time.monotonic(); \
        subprocess.run(sys.argv[1:], check=True, stdout=sys.stderr); \
        print(time.monotonic() - begun, resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss << 10)";

    let mut python = Command::new("python3");
    python
        .args(["-c", SCRIPT])
        .args(words)
        .current_dir(site.folder());
    let printed = etcd::run(python, &[]).unwrap();

    let (seconds, peak) = printed.trim().split_once(' ').unwrap();
    ResourceUsage {
        seconds: seconds.parse().unwrap(),
        peak_bytes: peak.parse().unwrap(),
    }
}

/// Adds `items` resources of 500 bytes, with random keys.
pub fn fill(db: &PgDb, items: u64) {
    db.run(&format!(
        "insert into kv (key, value, revision) select convert_to('/apps/' || md5(n::text), 'UTF8'), convert_to(json_build_object(
           'kind', 'app', 'name', md5(n::text), 'key', encode(sha512(n::text::bytea), 'hex'), 'labels', repeat('env=prod,', 32)
         )::text, 'UTF8'), gen_random_uuid() from generate_series(1, {items}) n"
    ));
    db.run("vacuum analyze kv");
}
