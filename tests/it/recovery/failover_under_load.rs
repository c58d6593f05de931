//! The source is killed while its writers are at full speed, and the copy is promoted. Then the lost store returns as
//! the copy, and so on, for each pair of stores.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use driftless_testkit::boto::simulated;
use driftless_testkit::etcd::{EtcdRelease, EtcdServer, EtcdSetup, NetworkFault};
use driftless_testkit::postgres;
use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::teleport::{TeleportItem, items, now_us};
use driftless_testkit::test_size::{figure, full, pick};
use serde_json::{Value, json};

use crate::support::cluster::{cluster_items, heartbeat};
use crate::support::installation::outlives_promotion_after;
use crate::support::output::{receipt, writes_nothing};
use crate::support::route_side::{ClusterWorkload, RouteSide};

const PATIENCE: Duration = Duration::from_secs(900);
/// The prefix of the keys that are written only once, so that no later write can hide a loss.
const ONCE: &str = "/once/";
const HEARTBEAT: &str = "/authservers/auth";

/// How much one proof does.
#[derive(Clone, Copy)]
struct ProofSize {
    items: usize,
    rounds: usize,
    etcd: EtcdRelease,
}

/// A store with a server of its own, which the proof can kill.
struct KillableStore {
    side: RouteSide,
    /// The folder of an SQLite store.
    folder: PathBuf,
}

impl KillableStore {
    /// Creates a store of this backend: with `items`, or empty.
    fn new(
        backend: &str,
        hint: &str,
        folder: PathBuf,
        items: Option<&[TeleportItem]>,
        etcd: EtcdRelease,
    ) -> Self {
        let side = match backend {
            "sqlite" => RouteSide::sqlite(&folder, items),
            "postgresql" => RouteSide::pg(postgres::own(hint, &[]), hint, items),
            "etcd" => {
                let server = EtcdServer::start(
                    hint,
                    etcd,
                    &EtcdSetup {
                        durable: true,
                        ..EtcdSetup::default()
                    },
                );
                RouteSide::etcd_with(Box::leak(Box::new(server)), hint, items.unwrap_or_default())
            }
            _ => RouteSide::dynamo(simulated(&json!({})), hint, items),
        };
        Self { side, folder }
    }

    /// Kills the server. SQLite has none, so its folder disappears. DynamoDB becomes unreachable.
    fn lose(&self) {
        match &self.side {
            RouteSide::Sqlite(_) => {
                std::fs::rename(&self.folder, self.folder.with_extension("lost")).unwrap()
            }
            RouteSide::Pg(db) => db.server.kill(),
            RouteSide::Etcd(db, _) => db.server.kill(),
            RouteSide::Dynamo(_, way) | RouteSide::Firestore(_, way) => way.set(NetworkFault::Cut),
        }
    }

    fn bring_back(&self) {
        match &self.side {
            RouteSide::Sqlite(_) => {
                std::fs::rename(self.folder.with_extension("lost"), &self.folder).unwrap()
            }
            RouteSide::Pg(db) => {
                db.server.spawn(&[]);
                db.server.wait_ready();
            }
            RouteSide::Etcd(db, _) => {
                db.server.spawn();
                db.server.wait_ready();
            }
            RouteSide::Dynamo(_, way) | RouteSide::Firestore(_, way) => way.set(NetworkFault::Fair),
        }
    }

    /// Fails unless the store has exactly these keys under [`ONCE`].
    fn assert_has(&self, keys: &BTreeSet<String>, site: &TestSite) {
        let own = self.side.keys(ONCE);
        let differing: Vec<_> = own.symmetric_difference(keys).take(5).collect();
        assert!(differing.is_empty(), "{differing:?}\n{}", site.log());
    }
}

/// The last call for each key: when the source acknowledged it, and whether the key exists since then.
type AcknowledgedWrites = BTreeMap<String, (i128, bool)>;

/// Stops [`write`], and counts its calls.
#[derive(Default)]
struct WorkloadControl {
    stop: AtomicBool,
    calls: AtomicUsize,
}

/// Writes until told to stop, or until a call fails. Writes each key once, and deletes half of them later.
fn write(side: &RouteSide, round: usize, control: &WorkloadControl) -> AcknowledgedWrites {
    let mut calls = AcknowledgedWrites::new();
    let all = (0..).flat_map(|n: usize| {
        [
            Some((n, true)),
            (n >= 4 && n.is_multiple_of(2)).then(|| (n - 4, false)),
        ]
    });
    for (n, exists) in all
        .flatten()
        .take_while(|_| !control.stop.load(Ordering::Relaxed))
    {
        let key = format!("{ONCE}{round}/{n}");
        let call = || {
            if exists {
                side.set(&key, "planted-once")
            } else {
                side.unset(&key)
            }
        };
        if catch_unwind(AssertUnwindSafe(call)).is_err() {
            // The source was killed during this call, which may have arrived or not.
            calls.remove(&key);
            break;
        }
        calls.insert(key, (now_us(), exists));
        control.calls.fetch_add(1, Ordering::Relaxed);
    }
    calls
}

/// What else happens during a promotion.
#[derive(Clone, Copy, PartialEq)]
enum PromotionTrouble {
    None,
    /// The running process sleeps, and an operator promotes the copy on another machine.
    Asleep,
    TwoOperators,
}

/// One direction between the two stores.
struct FailoverDirection<'a> {
    live: &'a KillableStore,
    copy: &'a KillableStore,
    yaml: String,
    site: TestSite,
}

/// The results of one round.
struct RoundResult {
    seconds: f64,
    at_risk: f64,
    /// Number of keys whose last change had to be in the copy.
    checked: usize,
}

impl<'a> FailoverDirection<'a> {
    fn new(name: &str, live: &'a KillableStore, copy: &'a KillableStore, yaml: String) -> Self {
        Self {
            live,
            copy,
            site: TestSite::new(name, &yaml),
            yaml,
        }
    }

    /// Starts the pipeline, and waits until the copy has the same keys as the live store.
    fn follow(&self) -> RunningProgram {
        let running = self.site.start("run", &[]);
        self.site.until_caught_up(PATIENCE);
        self.copy.assert_has(&self.live.side.keys(ONCE), &self.site);
        running
    }

    /// Promotes the copy of a lost source. Returns the receipt and the seconds.
    fn promote(&self, trouble: PromotionTrouble) -> (Value, f64) {
        let elsewhere = (trouble == PromotionTrouble::Asleep)
            .then(|| TestSite::new("failover-elsewhere", &self.yaml));
        let site = elsewhere.as_ref().unwrap_or(&self.site);
        let begun = Instant::now();
        let promote = || site.run("promote", &["--source-lost", "--json"]);
        let finished = std::thread::scope(|scope| {
            let second = (trouble == PromotionTrouble::TwoOperators).then(|| scope.spawn(promote));
            let first = promote();
            let second = second.map(|second| second.join().unwrap());
            second.filter(|_| first.code != Some(0)).unwrap_or(first)
        });
        (receipt(&finished), begun.elapsed().as_secs_f64())
    }

    /// Lets the writers work, and loses the live store. `writer` is the thread that runs [`write`].
    fn lose_under_load(
        &self,
        writer: &JoinHandle<AcknowledgedWrites>,
        control: &WorkloadControl,
        trouble: PromotionTrouble,
    ) {
        let live = &self.live.side;
        let is_file = matches!(self.live.side, RouteSide::Sqlite(_));
        // SQLite takes one writer at a time. Beside a second one at full speed, the first would never get the lock.
        let _load =
            (!is_file).then(|| ClusterWorkload::start(live, Duration::from_millis(pick(20, 0))));
        let writing = Duration::from_secs(pick(1, 3));
        for half in 1..=2 {
            let begun = Instant::now();
            let has_written = || {
                begun.elapsed() > writing / 2 && control.calls.load(Ordering::Relaxed) > 4 * half
            };
            self.site
                .wait("the writers have written", PATIENCE, has_written);
            if half == 1 && trouble == PromotionTrouble::Asleep {
                // Another machine learns the age of the copy from this heartbeat.
                live.set(
                    HEARTBEAT,
                    &String::from_utf8(heartbeat("auth").value.unwrap()).unwrap(),
                );
            }
        }
        if is_file {
            // This writer is the server.
            control.stop.store(true, Ordering::Relaxed);
            self.site
                .wait("the writer has ended", PATIENCE, || writer.is_finished());
        }
        self.live.lose();
        control.stop.store(true, Ordering::Relaxed);
    }

    /// Loses the live store under load, and promotes the copy. Then brings the lost store back.
    fn fail_over(&self, round: usize, trouble: PromotionTrouble) -> RoundResult {
        let running = self.follow();
        // At its start, the process may have reported the promotion of an earlier round.
        let log_offset = self.site.log().len();
        let control = Arc::new(WorkloadControl::default());
        // However far the copy lags behind the load, the receipt must cover this write.
        let early = format!("{ONCE}{round}/early");
        self.live.side.set(&early, "planted-once");
        let acknowledged = now_us();
        self.site.until_caught_up(PATIENCE);
        let side = self.live.side.clone();
        let shared = Arc::clone(&control);
        let writer = std::thread::spawn(move || write(&side, round, &shared));
        self.lose_under_load(&writer, &control, trouble);
        if trouble == PromotionTrouble::Asleep {
            running.freeze_between_transactions();
        }
        let (receipt, seconds) = self.promote(trouble);
        assert_eq!(
            (&receipt["promoted"], &receipt["source"]),
            (&json!(true), &json!("silent"))
        );
        let held = self.copy.side.keys(ONCE);
        self.live.bring_back();
        // etcdctl waits for its server to return.
        let mut calls = writer.join().unwrap();
        calls.insert(early, (acknowledged, true));
        let complete = receipt["last_change"]
            .as_str()
            .map(|time| time.parse::<jiff::Timestamp>().unwrap());
        assert!(
            complete.is_some()
                || (trouble == PromotionTrouble::Asleep
                    && self.copy.side.keys(HEARTBEAT).is_empty()),
            "{receipt}"
        );
        // A call that ended later may have arrived, too.
        let is_due =
            |at: i128| complete.is_some_and(|complete| at < i128::from(complete.as_microsecond()));
        let due: Vec<_> = calls.iter().filter(|(_, (at, _))| is_due(*at)).collect();
        for (key, (_, exists)) in &due {
            assert_eq!(
                held.contains(*key),
                *exists,
                "round {round}: {key}; {receipt}"
            );
        }
        self.live
            .side
            .set(&format!("{ONCE}{round}/stray"), "planted-stray");
        self.assert_fenced(running, log_offset, trouble);
        self.copy.assert_has(&held, &self.site);
        // The way back must bring this delete, and must remove the stray key.
        self.copy.side.unset(&format!("{ONCE}{round}/1"));
        [self.live, self.copy]
            .iter()
            .for_each(|store| store.side.unset(HEARTBEAT));
        RoundResult {
            seconds,
            at_risk: receipt["data_at_risk_seconds"].as_f64().unwrap_or(0.0),
            checked: due.len(),
        }
    }

    /// Fails unless the old process stops replicating after `log_offset`, and a new one with the old file does not begin.
    fn assert_fenced(&self, running: RunningProgram, log_offset: usize, trouble: PromotionTrouble) {
        if trouble == PromotionTrouble::Asleep {
            running.thaw();
        }
        outlives_promotion_after(&self.site, running, log_offset);
        writes_nothing(&self.site);
    }

    /// Promotes the copy of a source that answers, which includes a comparison of both. Returns the seconds.
    fn promote_as_planned(&self) -> f64 {
        let _running = self.follow();
        let begun = Instant::now();
        let receipt = receipt(&self.site.run("promote", &["--json"]));
        assert_eq!(
            (&receipt["promoted"], &receipt["source"]),
            (&json!(true), &json!("healthy"))
        );
        begun.elapsed().as_secs_f64()
    }
}

/// Returns the median and the largest of some seconds.
fn median_and_worst(seconds: impl Iterator<Item = f64>) -> (f64, f64) {
    let mut seconds: Vec<f64> = seconds.collect();
    seconds.sort_by(f64::total_cmp);
    (seconds[seconds.len() / 2], seconds[seconds.len() - 1])
}

/// Fails over `rounds` times between two stores that hold a cluster with `count` items. Then moves the cluster there
/// and back as planned.
fn failover(
    from: &str,
    to: &str,
    ProofSize {
        items: count,
        rounds,
        etcd,
    }: ProofSize,
) {
    let name = format!("failover-{from}-{to}-{count}");
    let folder = tempfile::tempdir().unwrap();
    let hint = name.replace('-', "_");
    let is_other =
        |item: &TeleportItem| item.expires.is_none() && !item.key.starts_with("/authorities/");
    let all: Vec<TeleportItem> = items(count * 3 / 2)
        .into_iter()
        .filter(is_other)
        .take(count)
        .chain(cluster_items())
        .collect();
    let home = KillableStore::new(
        from,
        &format!("{hint}_a"),
        folder.path().join("a"),
        Some(&all),
        etcd,
    );
    let away = KillableStore::new(
        to,
        &format!("{hint}_b"),
        folder.path().join("b"),
        None,
        etcd,
    );
    drop(all);
    let yaml = format!(
        "name: {name}\nsrc: {}\ndst: {}\nsnapshot: diff\n",
        home.side.yaml(),
        away.side.yaml()
    );
    let there = FailoverDirection::new(&name, &home, &away, yaml);
    let mut done = vec![there.fail_over(0, PromotionTrouble::None)];
    away.side.turns_source();
    let reversed = there.site.run("init --reverse", &[]);
    assert_eq!(reversed.code, Some(0), "{}", reversed.stderr);
    let yaml = reversed
        .stdout
        .replace("state_dir", "# state_dir")
        .replace("listen", "# listen");
    let both = [
        there,
        FailoverDirection::new(&format!("{name}-back"), &away, &home, yaml),
    ];
    let troubles = [
        PromotionTrouble::None,
        PromotionTrouble::Asleep,
        PromotionTrouble::TwoOperators,
    ];
    done.extend((1..rounds).map(|round| both[round % 2].fail_over(round, troubles[round % 3])));
    let [out, back] = both.each_ref().map(FailoverDirection::promote_as_planned);
    let (median, worst) = median_and_worst(done.iter().map(|round| round.seconds));
    let (_, at_risk) = median_and_worst(done.iter().map(|round| round.at_risk));
    let checked: usize = done.iter().map(|round| round.checked).sum();
    let text = format!(
        "{from} and {to}, {count} items: {rounds} promotions, median {median:.1} s, worst {worst:.1} s; at most \
         {at_risk:.1} s at risk; {checked} keys checked; if the source answers, {out:.1} s there and {back:.1} s back"
    );
    assert!(
        checked > 0,
        "no write was acknowledged before the time in the receipt: {text}"
    );
    figure("failover", text);
    assert!(!full() || worst.max(out).max(back) < 30.0);
    home.lose();
    away.lose();
}

const FULL: ProofSize = ProofSize {
    items: 10_000,
    rounds: 20,
    etcd: EtcdRelease::New,
};

macro_rules! pairs {
    ($size:expr; $($(#[$tier:meta])* $name:ident: $from:literal, $to:literal;)*) => {
        $(#[test] $(#[$tier])* fn $name() { failover($from, $to, $size); })*
    };
}

// In the gate, each backend is lost once and promoted once.
pairs! {
    pick(ProofSize { items: 50, rounds: 2, etcd: EtcdRelease::Old }, FULL);
    sqlite_and_postgresql: "sqlite", "postgresql";
    #[ignore = "make test-long"] etcd_and_dynamodb: "etcd", "dynamodb";
}

pairs! {
    pick(ProofSize { items: 200, rounds: 4, ..FULL }, FULL);
    #[ignore = "make test-long"] sqlite_and_sqlite: "sqlite", "sqlite";
    #[ignore = "make test-long"] sqlite_and_etcd: "sqlite", "etcd";
    #[ignore = "make test-long"] sqlite_and_dynamodb: "sqlite", "dynamodb";
    #[ignore = "make test-long"] postgresql_and_postgresql: "postgresql", "postgresql";
    #[ignore = "make test-long"] postgresql_and_etcd: "postgresql", "etcd";
    #[ignore = "make test-long"] postgresql_and_dynamodb: "postgresql", "dynamodb";
    #[ignore = "make test-long"] etcd_and_etcd: "etcd", "etcd";
    #[ignore = "make test-long"] dynamodb_and_dynamodb: "dynamodb", "dynamodb";
}

// The items begin in SQLite, because the other stores' own clients need too long to write a million.
#[cfg(feature = "prove")]
pairs! {
    ProofSize { items: 1_000_000, rounds: 2, ..FULL };
    a_million_items_in_postgresql: "sqlite", "postgresql";
    a_million_items_in_etcd: "sqlite", "etcd";
    a_million_items_in_dynamodb: "sqlite", "dynamodb";
}
