//! Hot keys, half of them with leases, through kills of driftless, restarts of both sides, elections at the source and
//! compactions. At the end, keys, values and expiries must be equal, as `etcdctl` and `sqlite3` show them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use driftless_testkit::etcd::{self, EtcdRelease, EtcdServer, EtcdSetup, leader};
use driftless_testkit::etcd_backend::{EtcdDb, EtcdDump, are_near, assert_near, lines};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{SqliteDb, items, now_us};
use driftless_testkit::test_size::{figure, pick};
use driftless_testkit::until::{PATIENCE, until};
use etcd_client::{Client, PutOptions, TxnOp};

use crate::support::stop_on_drop::StopOnDrop;

/// The destination of the copy.
enum ChaosDestination {
    Sqlite(SqliteDb),
    Etcd(EtcdDb),
}

impl ChaosDestination {
    fn yaml(&self) -> String {
        match self {
            Self::Sqlite(db) => db.yaml(),
            Self::Etcd(db) => db.yaml(),
        }
    }

    fn lines(&self) -> EtcdDump {
        match self {
            Self::Sqlite(db) => lines(&db.dump(now_us())),
            Self::Etcd(db) => db.dump(),
        }
    }
}

/// How often each fault occurred.
#[derive(Debug, Default)]
struct FaultCounts {
    kills: u32,
    elections: u32,
    source_restarts: u32,
    sink_restarts: u32,
    compactions: u32,
}

/// A source cluster of three members, a copy, and driftless between them.
struct EtcdChaosFixture {
    members: &'static [EtcdServer],
    source: EtcdDb,
    sink: ChaosDestination,
    site: TestSite,
    done: FaultCounts,
}

#[test]
#[ignore = "make test-long"]
fn hot_keys_and_leases_survive_chaos_into_etcd() {
    let server = etcd::own("chaos-sink", EtcdRelease::New, &[]);
    EtcdChaosFixture::new(
        "etcd",
        ChaosDestination::Etcd(EtcdDb::empty(server, "chaos")),
    )
    .run();
    server.kill();
}

#[test]
#[ignore = "make test-long"]
fn hot_keys_and_leases_survive_chaos_into_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    EtcdChaosFixture::new(
        "sqlite",
        ChaosDestination::Sqlite(SqliteDb::at(folder.path().join("dst"))),
    )
    .run();
}

impl EtcdChaosFixture {
    fn new(name: &str, sink: ChaosDestination) -> Self {
        let members = EtcdServer::cluster(
            &format!("chaos-{name}"),
            EtcdRelease::New,
            &EtcdSetup::default(),
        );
        let members: &'static [EtcdServer] = Box::leak(members.into_boxed_slice());
        let source = EtcdDb::create(&members[0], "chaos", &items(200));
        let peers: Vec<String> = members.iter().map(EtcdServer::url).collect();
        let yaml = format!(
            "name: chaos-{name}\nsrc: {{ type: etcd, peers: {peers:?}, prefix: {:?} }}\ndst: {}\n{NO_BRAKE}",
            source.prefix,
            sink.yaml()
        );
        let site = TestSite::watched(&format!("etcd-chaos-{name}"), &yaml);
        Self {
            members,
            source,
            sink,
            site,
            done: FaultCounts::default(),
        }
    }

    fn run(mut self) {
        let told = AtomicBool::new(false);
        let count = AtomicU64::new(0);
        let peers: Vec<String> = self.members.iter().map(EtcdServer::url).collect();
        let prefix = self.source.prefix.clone();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()
                    .unwrap();
                let db = EtcdDb {
                    server: &self.members[0],
                    prefix,
                };
                runtime.block_on(write(&db, &peers, pick(300, 5_000), &told, &count));
            });
            // If a check in here fails, the writer must end, too. Otherwise the test would not end.
            let over = StopOnDrop(&told);
            let members = self.members;
            let source = &self.source;
            let sink = &self.sink;
            let site = &self.site;
            for round in 0..pick(6, 100) {
                trial(members, source, sink, site, round, &mut self.done);
            }
            drop(over);
            writer.join().unwrap();
        });
        self.settle(count.load(Ordering::Relaxed));
    }

    /// The writer has ended, so both sides must become equal.
    fn settle(self, transactions: u64) {
        let program = self.site.start("run", &[]);
        let begun = Instant::now();
        let revisions = matches!(self.sink, ChaosDestination::Sqlite(_));
        loop {
            let ours = self.source.dump();
            let theirs = self.sink.lines();
            if are_near(&ours, &theirs) || begun.elapsed() > PATIENCE {
                if begun.elapsed() > PATIENCE {
                    println!("{}", self.site.log());
                }
                assert_near(&ours, &theirs, revisions);
                assert!(
                    ours.values().any(|line| line.1.is_some()),
                    "some keys must have leases"
                );
                let leased = ours.values().filter(|line| line.1.is_some()).count();
                let keys = ours.len();
                let done = &self.done;
                figure(
                    "etcd-chaos",
                    format!(
                        "into {}: {transactions} transactions, {done:?}: {keys} keys, values and expiries ({leased}, ± 10 s) equal",
                        if revisions { "sqlite" } else { "etcd" }
                    ),
                );
                break;
            }
            std::thread::sleep(Duration::from_millis(300));
        }
        let verdict = self.site.done("verify", &[]);
        assert_eq!(verdict["equal"], true, "{verdict}");
        assert!(program.stop(PATIENCE).success(), "{}", self.site.log());
        self.members.iter().for_each(EtcdServer::kill);
    }
}

/// Runs driftless once, with faults around it, and kills it at the end.
fn trial(
    members: &'static [EtcdServer],
    source: &EtcdDb,
    sink: &ChaosDestination,
    site: &TestSite,
    round: u64,
    done: &mut FaultCounts,
) {
    let program = site.start("run", &[]);
    site.until("the stream is consistent", PATIENCE, |status| {
        status["consistent"] == true && status["state"] != "stopped"
    });
    std::thread::sleep(Duration::from_millis(
        pick(100, 500) + pick(37, 137) * (round % 7),
    ));
    if round % pick(6, 20) == pick(1, 9) {
        let leader = leader(members);
        members[leader].kill();
        until("the other members accept writes", || {
            members[(leader + 1) % 3]
                .try_ctl(&["put", "/x", "1"])
                .is_ok()
        });
        members[leader].spawn();
        members[leader].wait_ready();
        done.elections += 1;
    }
    if round % pick(6, 10) == 3 {
        // All at once, as in a power cut, or one after the other, as in an upgrade.
        if round % 20 == 3 {
            members.iter().for_each(EtcdServer::kill);
            members.iter().for_each(EtcdServer::spawn);
            members.iter().for_each(EtcdServer::wait_ready);
        } else {
            members.iter().for_each(EtcdServer::restart);
        }
        done.source_restarts += 1;
    }
    if let ChaosDestination::Etcd(db) = sink
        && round % pick(6, 10) == pick(4, 6)
    {
        if round % 20 == 6 {
            db.server.restart();
        } else {
            db.server.kill();
            db.server.spawn();
            db.server.wait_ready();
        }
        done.sink_restarts += 1;
    }
    // In every other round, the program recovers from the fault before it is killed.
    if round.is_multiple_of(2) {
        site.until("the stream follows again", PATIENCE, |status| {
            status["consistent"] == true && status["state"] == "following"
        });
    }
    program.kill();
    done.kills += 1;
    if round % pick(3, 5) == 2 {
        // So changes from before the next start are missing from etcd's history.
        std::thread::sleep(Duration::from_millis(300));
        source.server.compact();
        done.compactions += 1;
    }
}

/// A fifth of all changes are deletes, and others give a key a lease. In a cluster, that would be a disaster.
const NO_BRAKE: &str = "brake: { enabled: false }";

/// Creates, updates, deletes and recreates keys. Half of the puts have a lease of ten seconds to ten minutes.
async fn write(db: &EtcdDb, peers: &[String], keys: u64, told: &AtomicBool, count: &AtomicU64) {
    let mut client = Client::connect(peers, None).await.unwrap();
    let mut leases: Vec<(i64, Instant)> = Vec::new();
    let mut n = 0u64;
    let mut dice = 7u64;
    // Each lease costs a separate request when the sides are compared.
    let granted_every = pick(60, 100);
    while !told.load(Ordering::Relaxed) {
        n += 1;
        dice = dice
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        if n % granted_every == 1 {
            let seconds = [10, 15, 30, 60, 120, 600][(n / granted_every) as usize % 6];
            let granted =
                tokio::time::timeout(Duration::from_secs(2), client.lease_grant(seconds, None))
                    .await;
            if let Ok(Ok(lease)) = granted {
                leases.push((
                    lease.id(),
                    Instant::now() + Duration::from_secs(seconds as u64 - 5),
                ));
            }
            leases.retain(|(_, until)| *until > Instant::now());
        }
        let lease = leases
            .get((dice >> 40) as usize % leases.len().max(1))
            .map(|lease| lease.0);
        let mut turn = Vec::new();
        for step in 0..4 {
            let key = db.stored(&format!("/hot/{:05}", ((dice >> 33) + step * 7) % keys));
            let options = lease
                .filter(|_| step % 2 == 0)
                .map(|lease| PutOptions::new().with_lease(lease));
            match (dice >> (20 + step)) % 5 {
                0 => turn.push(TxnOp::delete(key, None)),
                _ => turn.push(TxnOp::put(
                    key,
                    STANDARD.encode(format!("planted-{n}-{step}")),
                    options,
                )),
            }
        }
        // A transaction may fail, because there is no leader or its lease has just ended. The next one makes up for it.
        let turn = client.txn(etcd_client::Txn::new().and_then(turn));
        drop(tokio::time::timeout(Duration::from_secs(2), turn).await);
        count.store(n, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
