//! etcd → etcd, compared with the usual alternative, `etcdctl make-mirror`, in one run on one machine.
//!
//! Both clusters sync every write to disk, as etcd does by default. A first copy of keys of half a KiB is timed from
//! the start of the program: make-mirror until the last key has arrived, driftless until it has ended, sweep included.
//!
//! Then each program follows a burst of puts of new keys, while the other one does not run. One figure is the time
//! from the first put to the last one visible at the destination. It cannot be shorter than the time that the source
//! needs to accept the puts. The other figure is the time that a follower needs to catch up if it was frozen (SIGSTOP)
//! during the puts.
//!
//! The delay is measured for each of a thousand puts a second, from the writer's response to the event in a watch of
//! the destination. There are five repetitions, and the bench prints medians. It compares everything that arrived.
//!
//! `DRIFTLESS_BENCH_KEYS` (default 50 000; the burst has two fifths of them), `DRIFTLESS_BENCH_REPEAT` (default 5) and
//! `DRIFTLESS_BENCH_SECONDS` (default 20) make it smaller. `DRIFTLESS_BENCH_WRITERS` (default 128) is the number of
//! concurrent puts in a burst. With fewer, the source waits for its writers. `DRIFTLESS_BENCH_ONLY` selects cases by a
//! part of their name.
#![allow(clippy::unwrap_used, missing_docs, dead_code)] // A failing bench panics.

use std::collections::BTreeMap;
use std::process::{Child, Stdio};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use driftless_testkit::bench::setting;
use etcd_client::{Client, EventType, GetOptions, Txn, TxnOp, WatchOptions};

mod parts;

use driftless_testkit::bench::Measurement;
use driftless_testkit::etcd::{EtcdRelease, EtcdServer, EtcdSetup};
use driftless_testkit::program::{RunningProgram, TestSite};
use parts::{at, fsync_ms};

const PATIENCE: Duration = Duration::from_secs(900);
const PEERS: [&str; 2] = ["make-mirror", "driftless"];

fn main() {
    let keys = setting("KEYS", 50_000);
    let repeat = setting("REPEAT", 5);
    let seconds = setting("SECONDS", 20);
    let only = std::env::var("DRIFTLESS_BENCH_ONLY").unwrap_or_default();
    println!(
        "etcd: fsync of this disk takes {:.2} ms (median)",
        fsync_ms()
    );
    let start = |name: &str| {
        EtcdServer::start(
            name,
            EtcdRelease::New,
            &EtcdSetup {
                durable: true,
                ..EtcdSetup::default()
            },
        )
    };
    let servers = EtcdPair {
        source: start("bench-source"),
        sink: start("bench-sink"),
    };
    if "initial snapshot".contains(&only) {
        first_copy(&servers, keys, repeat);
    }
    if "burst".contains(&only) {
        burst(&servers, keys * 2 / 5, repeat);
    }
    if "backlog".contains(&only) {
        backlog(&servers, keys * 2 / 5, repeat);
    }
    if "delay".contains(&only) {
        for peer in [1, 0] {
            delay(&servers, peer, seconds);
        }
    }
}

struct EtcdPair {
    source: EtcdServer,
    sink: EtcdServer,
}

/// A program that follows a prefix.
enum PrefixFollower {
    Mirror(Child),
    Ours(RunningProgram, Box<TestSite>),
}

impl PrefixFollower {
    /// Sends SIGSTOP or SIGCONT.
    fn signal(&self, name: &str) {
        match self {
            Self::Mirror(child) => send(child.id(), name),
            Self::Ours(program, _) => send(program.pid(), name),
        }
    }

    fn end(self) {
        match self {
            Self::Mirror(mut child) => {
                child.kill().unwrap();
                child.wait().unwrap();
            }
            Self::Ours(program, site) => {
                assert!(program.stop(PATIENCE).success(), "{}", site.log());
            }
        }
    }
}

impl EtcdPair {
    fn site(&self, from: &str, to: &str) -> TestSite {
        TestSite::new(
            "bench-etcd",
            &format!(
                "name: bench{}\nsrc: {{ type: etcd, peers: [{:?}], prefix: {from:?}, layout: raw }}\n\
                 dst: {{ type: etcd, peers: [{:?}], prefix: {to:?}, layout: raw }}",
                to.replace('/', "-").trim_end_matches('-'),
                self.source.url(),
                self.sink.url()
            ),
        )
    }

    fn mirror(&self, from: &str, to: &str) -> Child {
        let arguments = [
            "make-mirror",
            "--prefix",
            from,
            "--dest-prefix",
            to,
            &format!("127.0.0.1:{}", self.sink.port),
        ];
        self.source
            .ctl_command(&arguments)
            .stdout(Stdio::null())
            .spawn()
            .unwrap()
    }

    /// Starts to follow. Later puts do not belong to a first copy.
    fn follow(&self, peer: usize, from: &str, to: &str) -> PrefixFollower {
        let follower = match peer {
            0 => PrefixFollower::Mirror(self.mirror(from, to)),
            _ => {
                let site = self.site(from, to);
                PrefixFollower::Ours(site.start("run", &[]), Box::new(site))
            }
        };
        self.source.put(&format!("{from}ready"), "1");
        on_runtime(async { arrived(&mut client(&self.sink).await, to, 1).await });
        if let PrefixFollower::Ours(_, site) = &follower {
            site.until_caught_up(PATIENCE);
        }
        follower
    }

    /// Fails unless the destination has what the source has.
    fn compare(&self, from: &str, to: &str) {
        on_runtime(async {
            let ours = all(&self.source, from).await;
            let theirs = all(&self.sink, to).await;
            assert!(
                ours == theirs,
                "{from} has {} keys, {to} {}",
                ours.len(),
                theirs.len()
            );
        });
    }

    /// Removes old data and syncs the disk, so that neither program starts with work left by the other.
    fn settle(&self, gone: &str) {
        for server in [&self.source, &self.sink] {
            server.compact();
        }
        self.sink.ctl(&["del", "--prefix", gone]);
        assert!(
            std::process::Command::new("sync")
                .status()
                .unwrap()
                .success()
        );
    }
}

fn first_copy(servers: &EtcdPair, keys: u64, repeat: u64) {
    on_runtime(fill(&servers.source, "/bench/", keys));
    let mut times = [Vec::new(), Vec::new()];
    let mut there = Vec::new();
    for (peer, name) in in_turns("copy", repeat) {
        let to = format!("/{name}/");
        let begun = Instant::now();
        if peer == 0 {
            let mirror = PrefixFollower::Mirror(servers.mirror("/bench/", &to));
            on_runtime(async { arrived(&mut client(&servers.sink).await, &to, keys).await });
            times[peer].push(begun.elapsed().as_secs_f64());
            mirror.end();
        } else {
            let site = servers.site("/bench/", &to);
            let program = site.start("clone", &[]);
            on_runtime(async { arrived(&mut client(&servers.sink).await, &to, keys).await });
            there.push(begun.elapsed().as_secs_f64());
            assert!(program.ended(PATIENCE).success(), "{}", site.log());
            times[peer].push(begun.elapsed().as_secs_f64());
        }
        servers.compare("/bench/", &to);
        servers.settle(&to);
    }
    println!(
        "initial snapshot: driftless has all keys there after {:.2} s (median), before its sweep",
        median(&there)
    );
    table("initial snapshot", keys, &times);
}

fn burst(servers: &EtcdPair, count: u64, repeat: u64) {
    let mut times = [Vec::new(), Vec::new()];
    let mut taken = [Vec::new(), Vec::new()];
    for (peer, name) in in_turns("burst", repeat) {
        let from = format!("/{name}/");
        let to = format!("/follow-{name}/");
        let follower = servers.follow(peer, &from, &to);
        let begun = Instant::now();
        let written = on_runtime(async {
            let mut sink = client(&servers.sink).await;
            let looks = async { arrived(&mut sink, &to, count + 1).await };
            tokio::join!(puts(&servers.source, &from, count), looks).0
        });
        times[peer].push(begun.elapsed().as_secs_f64());
        taken[peer].push(written.as_secs_f64());
        follower.end();
        servers.compare(&from, &to);
        servers.settle(&to);
    }
    for (peer, taken) in PEERS.iter().zip(&taken) {
        println!(
            "burst: the source accepted it in {:.2} s (median) while {peer} followed",
            median(taken)
        );
    }
    table("burst of single puts", count, &times);
}

fn backlog(servers: &EtcdPair, count: u64, repeat: u64) {
    let mut times = [Vec::new(), Vec::new()];
    for (peer, name) in in_turns("backlog", repeat) {
        let from = format!("/{name}/");
        let to = format!("/follow-{name}/");
        let follower = servers.follow(peer, &from, &to);
        follower.signal("STOP");
        on_runtime(puts(&servers.source, &from, count));
        assert!(
            std::process::Command::new("sync")
                .status()
                .unwrap()
                .success()
        );
        let begun = Instant::now();
        follower.signal("CONT");
        on_runtime(async { arrived(&mut client(&servers.sink).await, &to, count + 1).await });
        times[peer].push(begun.elapsed().as_secs_f64());
        follower.end();
        servers.compare(&from, &to);
        servers.settle(&to);
    }
    table("burst of single puts, read after a pause", count, &times);
}

/// The program and the name of each run. The first program finds emptier caches, so each one is first in turn.
fn in_turns(work: &str, repeat: u64) -> Vec<(usize, String)> {
    let turn = |round: u64, place: usize| (place + round as usize) % PEERS.len();
    let both = |round| (0..PEERS.len()).map(move |place| (turn(round, place), round));
    (0..repeat)
        .flat_map(both)
        .map(|(peer, round)| (peer, format!("{work}-{peer}-{round}")))
        .collect()
}

fn send(pid: u32, signal: &str) {
    let mut kill = std::process::Command::new("kill");
    assert!(
        kill.args([&format!("-{signal}"), &pid.to_string()])
            .status()
            .unwrap()
            .success()
    );
}

fn delay(servers: &EtcdPair, peer: usize, seconds: u64) {
    let from = format!("/delay-{peer}/");
    let to = format!("/delayed-{peer}/");
    let follower = servers.follow(peer, &from, &to);
    let count = seconds * 1_000;
    let (ready, begin) = mpsc::channel();
    let watched = servers.sink.url();
    let there = to.clone();
    let watch = std::thread::spawn(move || on_runtime(watch(watched, there, count, ready)));
    begin.recv().unwrap();
    let committed = on_runtime(paced(&servers.source, &from, count));
    let seen = watch.join().unwrap();
    let mut delays: Vec<f64> = committed
        .iter()
        .zip(&seen)
        // A put can be visible before its writer has the response.
        .map(|(put, seen)| seen.saturating_duration_since(*put).as_secs_f64() * 1e3)
        .collect();
    delays.sort_by(f64::total_cmp);
    println!(
        "delay etcd → etcd, 1 000 puts/s for {seconds} s: {}: p50 {:.2} ms, p99 {:.2} ms, most {:.2} ms",
        PEERS[peer],
        at(&delays, 0.5),
        at(&delays, 0.99),
        at(&delays, 1.0)
    );
    follower.end();
    servers.compare(&from, &to);
    servers.settle(&to);
}

fn table(work: &str, count: u64, times: &[Vec<f64>; 2]) {
    let ours = median(&times[1]);
    for (peer, times) in PEERS.iter().zip(times) {
        for &seconds in times {
            Measurement::of_peers("etcd", work, count, peer, seconds).record();
        }

        let time = median(times);
        println!(
            "{work}: {peer}: {:.2} k keys/s (median {time:.2} s of {times:.2?}); driftless is {:.1} x as fast",
            count as f64 / time / 1e3,
            time / ours
        );
    }
}

fn median(times: &[f64]) -> f64 {
    let mut sorted = times.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[sorted.len() / 2]
}

fn on_runtime<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(work)
}

async fn client(server: &EtcdServer) -> Client {
    Client::connect([server.url()], None).await.unwrap()
}

/// A value of half a KiB that differs from its neighbours.
fn value(n: u64) -> Vec<u8> {
    (0..64)
        .flat_map(|part| {
            (n * 64 + part)
                .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                .to_le_bytes()
        })
        .collect()
}

fn key(prefix: &str, n: u64) -> String {
    format!("{prefix}{n:08}")
}

async fn fill(server: &EtcdServer, prefix: &str, count: u64) {
    let mut client = client(server).await;
    for first in (0..count).step_by(100) {
        let puts: Vec<_> = (first..count.min(first + 100))
            .map(|n| TxnOp::put(key(prefix, n), value(n), None))
            .collect();
        client.txn(Txn::new().and_then(puts)).await.unwrap();
    }
}

/// Puts each key once, many at the same time. Returns how long the cluster needed to accept them.
async fn puts(server: &EtcdServer, prefix: &str, count: u64) -> Duration {
    let begun = Instant::now();
    let at_once = setting("WRITERS", 128);
    let client = client(server).await;
    let writers = (0..at_once).map(|writer| {
        let mut kv = client.kv_client();
        let prefix = prefix.to_owned();
        tokio::spawn(async move {
            for n in (writer..count).step_by(at_once as usize) {
                kv.put(key(&prefix, n), value(n), None).await.unwrap();
            }
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap();
    }
    begun.elapsed()
}

/// Puts each key once, one every millisecond, without waiting for earlier puts. Returns the time of each response.
async fn paced(server: &EtcdServer, prefix: &str, count: u64) -> Vec<Instant> {
    let client = client(server).await;
    let begun = Instant::now();
    let mut puts = Vec::new();
    let prefix: Arc<str> = prefix.into();
    for n in 0..count {
        tokio::time::sleep_until((begun + Duration::from_millis(n)).into()).await;
        let mut kv = client.kv_client();
        let prefix = Arc::clone(&prefix);
        puts.push(tokio::spawn(async move {
            kv.put(key(&prefix, n), value(n), None).await.unwrap();
            Instant::now()
        }));
    }
    let mut answered = Vec::new();
    for put in puts {
        answered.push(put.await.unwrap());
    }
    answered
}

/// The time at which each key appeared.
async fn watch(url: String, prefix: String, count: u64, ready: mpsc::Sender<()>) -> Vec<Instant> {
    let mut client = Client::connect([url], None).await.unwrap();
    let mut stream = client
        .watch(prefix.as_str(), Some(WatchOptions::new().with_prefix()))
        .await
        .unwrap();
    ready.send(()).unwrap();
    let mut seen: Vec<Option<Instant>> = vec![None; count as usize];
    let mut left = count;
    while left > 0 {
        let answer = stream.message().await.unwrap().unwrap();
        let now = Instant::now();
        for event in answer.events() {
            let key = event.kv().unwrap().key_str().unwrap();
            let Ok(n) = key[prefix.len()..].parse::<usize>() else {
                continue;
            };
            assert_eq!(event.event_type(), EventType::Put);
            left -= u64::from(seen[n].is_none());
            seen[n].get_or_insert(now);
        }
    }
    seen.into_iter().map(Option::unwrap).collect()
}

/// Waits until this many keys exist. Counting them costs the cluster almost nothing.
async fn arrived(client: &mut Client, prefix: &str, count: u64) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let options = GetOptions::new().with_prefix().with_count_only();
        let found = client.get(prefix, Some(options)).await.unwrap().count();
        if found >= i64::try_from(count).unwrap() {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "only {found} of {count} keys arrived"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Everything under a prefix.
async fn all(server: &EtcdServer, prefix: &str) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut client = client(server).await.kv_client();
    let mut found = BTreeMap::new();
    let mut from = prefix.as_bytes().to_vec();
    let mut more = true;
    while more {
        let options = GetOptions::new()
            .with_range(format!("{}0", prefix.trim_end_matches('/')))
            .with_limit(2_000);
        let page = client.get(from, Some(options)).await.unwrap();
        for row in page.kvs() {
            found.insert(row.key()[prefix.len()..].to_vec(), row.value().to_vec());
        }
        from = page
            .kvs()
            .last()
            .map(|row| [row.key(), b"\0"].concat())
            .unwrap_or_default();
        more = page.more();
    }
    found
}
