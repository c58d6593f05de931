//! `run` of the real program from etcd into the other backends, while the cluster has trouble. Only independent
//! programs inspect the results.

use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use driftless_testkit::etcd::{self, EtcdRelease, EtcdServer, EtcdSetup, FaultProxy, NetworkFault};
use driftless_testkit::etcd_backend::{EtcdDb, EtcdDump, assert_near, lines};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{SqliteDb, hex, items, now_us};
use driftless_testkit::test_size::pick;
use driftless_testkit::until::{PATIENCE, until, within};

/// A pipeline from an etcd prefix into a new SQLite file.
struct EtcdFollowFixture {
    source: EtcdDb,
    sink: SqliteDb,
    site: TestSite,
    _folder: tempfile::TempDir,
}

impl EtcdFollowFixture {
    fn new(name: &str, source: EtcdDb) -> Self {
        let yaml = source.yaml();
        Self::with(name, source, &yaml, "")
    }

    fn with(name: &str, source: EtcdDb, src: &str, more: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let sink = SqliteDb::at(folder.path().join("dst"));
        let dst = sink.yaml();
        let site = TestSite::watched(
            &format!("etcd-run-{name}"),
            &format!("src: {src}\ndst: {dst}\nparallel: 4\n{more}"),
        );
        Self {
            source,
            sink,
            site,
            _folder: folder,
        }
    }

    fn lines(&self) -> EtcdDump {
        lines(&self.sink.dump(now_us()))
    }

    /// Waits until the sink equals the source, which must not change in the meantime.
    fn settle(&self) {
        settle(&self.source, || self.lines(), true);
        let verdict = self.site.done("verify", &[]);
        assert_eq!(verdict["equal"], true, "{verdict}\n{}", self.site.log());
    }

    fn has(&self, key: &str) -> bool {
        self.lines().contains_key(&hex(key.as_bytes()))
    }

    fn consistent(&self) {
        self.site
            .until("the replica is consistent", PATIENCE, |status| {
                status["consistent"] == true
            });
    }

    /// The number of gaps in the program's log.
    fn gaps(&self) -> usize {
        self.site.log().matches("a gap").count()
    }
}

fn settle(source: &EtcdDb, sink: impl Fn() -> EtcdDump, revisions: bool) {
    let values = |lines: &EtcdDump| {
        lines
            .iter()
            .map(|(key, line)| (key.clone(), line.0.clone()))
            .collect::<Vec<_>>()
    };
    let [mut ours, mut theirs] = Default::default();
    within(PATIENCE, || {
        ours = source.dump();
        theirs = sink();
        values(&ours) == values(&theirs)
    });
    assert_near(&ours, &theirs, revisions);
}

fn value(text: &str) -> Option<Vec<u8>> {
    Some(STANDARD.encode(text).into_bytes())
}

/// Every sort of change: puts, updates, deletes, keys that come back, transactions, leases.
fn change(db: &EtcdDb, round: usize) {
    db.put("/new/one", format!("{round}").as_bytes());
    db.put("/apps/foo", format!("changed {round}").as_bytes());
    db.delete("/apps/foo-bar");
    db.put("/gone/and/back", b"first");
    db.delete("/gone/and/back");
    db.put("/gone/and/back", format!("again {round}").as_bytes());
    let lease = db.server.grant(1_800);
    let writes: Vec<_> = (0..50)
        .map(|n| {
            (
                db.stored(&format!("/txn/{n}")),
                value(&format!("{round}")),
                (n % 2 == 0).then_some(lease.as_str()),
            )
        })
        .chain((0..10).map(|n| (db.stored(&format!("/txn/gone-{n}")), None, None)))
        .collect();
    db.server.write_leased(&writes);
}

#[test]
#[ignore = "make test-long"]
fn a_cluster_is_copied_and_followed_into_sqlite() {
    for server in etcd::each_version() {
        let case = EtcdFollowFixture::new(
            "follow",
            EtcdDb::create(server, "follow", &items(pick(500, 20_000))),
        );
        let program = case.site.start("run", &[]);
        change(&case.source, 1);
        case.consistent();
        change(&case.source, 2);
        case.site.until_caught_up(PATIENCE);
        case.settle();
        assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
        // Changes from the time without a replicator come from etcd's history.
        change(&case.source, 3);
        let program = case.site.start("run", &[]);
        case.settle();
        assert_eq!(case.gaps(), 0, "{}", case.site.log());
        assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
    }
}

/// Copies between clusters of different versions, under another prefix. Readers must never see part of a transaction.
#[test]
#[ignore = "make test-long"]
fn a_cluster_is_followed_into_another_one_with_atomic_transactions() {
    for (from, to) in etcd::across_versions() {
        let source = EtcdDb::create(from, "follow_etcd", &items(200));
        let sink = EtcdDb::empty(to, "followed");
        let site = TestSite::watched(
            "etcd-run-to-etcd",
            &format!(
                "name: to-etcd\nsrc: {}\ndst: {}\n",
                source.yaml(),
                sink.yaml()
            ),
        );
        let program = site.start("run", &[]);
        change(&source, 1);
        site.until("the replica is consistent", PATIENCE, |status| {
            status["consistent"] == true
        });
        change(&source, 2);
        settle(&source, || sink.dump(), false);
        let begun = Instant::now();
        let txn: Vec<_> = (0..100)
            .map(|n| (source.stored(&format!("/whole/{n}")), value("v")))
            .collect();
        source.server.write(&txn);
        let prefix = format!("{}/whole/", sink.prefix);
        let mut seen = std::collections::BTreeSet::new();
        while seen.last() != Some(&100) && begun.elapsed() < PATIENCE {
            seen.insert(to.dump(&prefix).len());
        }
        assert!(
            seen.iter().all(|count| [0, 100].contains(count)),
            "a reader saw a part of a transaction: {seen:?}"
        );
        let verdict = site.done("verify", &[]);
        assert_eq!(verdict["equal"], true, "{verdict}\n{}", site.log());
        assert!(program.stop(PATIENCE).success(), "{}", site.log());
    }
}

/// The source's lease is kept alive. So must be the copy, whose own lease would have ended long ago.
#[test]
#[ignore = "make test-long"]
fn a_lease_that_is_kept_alive_also_lives_on_in_the_copy() {
    let source = EtcdDb::create(etcd::source(), "alive_etcd", &items(10));
    let sink = EtcdDb::empty(etcd::sink(), "alive_copy");
    let server = source.server;
    let lease = server.grant(8);
    server.write_leased(&[(source.stored("/alive"), value("v"), Some(&lease))]);
    let mut keeper = server.ctl_command(&["lease", "keep-alive", &lease]);
    let mut keeper = keeper.stdout(std::process::Stdio::null()).spawn().unwrap();
    let site = TestSite::watched(
        "etcd-run-alive-copy",
        &format!(
            "name: alive-copy\nsrc: {}\ndst: {}\n",
            source.yaml(),
            sink.yaml()
        ),
    );
    let program = site.start("run", &[]);
    site.until("the replica is consistent", PATIENCE, |status| {
        status["consistent"] == true
    });
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(pick(45, 120)) {
        let held = sink.dump();
        let line = held
            .get(&hex(b"/alive"))
            .unwrap_or_else(|| panic!("the key expired in the replica\n{}", site.log()));
        assert!(
            line.1.is_some_and(|at| at > now_us()),
            "the copied key must end in the future: {line:?}"
        );
        std::thread::sleep(Duration::from_millis(200));
    }
    keeper.kill().unwrap();
    keeper.wait().unwrap();
    until("the key expires in the replica", || {
        !sink.dump().contains_key(&hex(b"/alive"))
    });
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
}

/// Without changes and without leases, etcd sends no events at all.
#[test]
fn a_cluster_without_any_events_is_copied_and_followed() {
    let server = etcd::own("mute", EtcdRelease::usual(), &[]);
    let source = EtcdDb::empty(server, "mute");
    source.put("/only", b"1");
    let case = EtcdFollowFixture::new("mute", source);
    let program = case.site.start("run", &[]);
    case.consistent();
    case.settle();
    assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
    let program = case.site.start("run", &[]);
    case.site
        .until("the stream follows again", PATIENCE, |status| {
            status["state"] == "following"
        });
    case.source.put("/second", b"2");
    until("the second key arrives", || case.has("/second"));
    assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
    server.stop();
}

#[test]
#[ignore = "make test-long"]
fn a_killed_and_restarted_server_causes_no_gap() {
    for release in EtcdRelease::tested() {
        let name = &format!("killed-{release:?}");
        let server = etcd::own(name, release, &[]);
        let case = EtcdFollowFixture::new(name, EtcdDb::create(server, "killed", &items(200)));
        let mut program = case.site.start("run", &[]);
        case.consistent();
        for round in 0..3 {
            server.kill();
            server.spawn();
            server.wait_ready();
            change(&case.source, round);
            case.settle();
        }
        assert!(program.is_running());
        assert_eq!(case.gaps(), 0, "{}", case.site.log());
        assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
        server.stop();
    }
}

/// Transactions of more than a MiB from the time without a replicator arrive in one response. Its fragments split them,
/// but the sink must still commit each one as a whole.
#[test]
#[ignore = "make test-long"]
fn fragmented_large_transactions_are_committed_whole() {
    for release in EtcdRelease::tested() {
        let name = &format!("large-{release:?}");
        let server = etcd::own(name, release, &[]);
        let source = EtcdDb::create(server, "large", &items(20));
        let yaml = source.yaml();
        let case = EtcdFollowFixture::with(name, source, &yaml, "memory: 40MiB\n");
        let write = |round: usize| {
            let large = format!("{round:03}").repeat(66_000);
            let stored = |n: usize| case.source.stored(&format!("/large/{n}"));
            server.write(
                &(0..5)
                    .map(|n| (stored(n), value(&large)))
                    .collect::<Vec<_>>(),
            );
        };
        write(0);
        let program = case.site.start("run", &[]);
        case.consistent();
        assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
        (1..12).for_each(write);
        let program = case.site.start("run", &[]);
        let look = "select distinct substr(value, 1, 3) from kv where key >= '/large/' and key < '/large0'";
        let mut seen = std::collections::BTreeSet::new();
        until("the last transaction arrives", || {
            seen.insert(case.sink.query(look));
            seen.contains("011")
        });
        assert!(
            seen.iter().all(|round| round.len() == 3),
            "a reader saw a part of a transaction: {seen:?}"
        );
        case.settle();
        assert_eq!(case.gaps(), 0, "{}", case.site.log());
        assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
        server.stop();
    }
}

#[test]
fn a_compacted_history_is_a_gap_and_is_resynced() {
    let server = etcd::own("compacted", EtcdRelease::usual(), &[]);
    let case = EtcdFollowFixture::new(
        "compacted",
        EtcdDb::create(server, "compacted", &items(300)),
    );
    let program = case.site.start("run", &[]);
    case.consistent();
    change(&case.source, 1);
    case.settle();
    assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
    case.source.delete("/gone/and/back");
    case.source.put("/while/away", b"1");
    server.compact();
    assert!(case.has("/gone/and/back"));
    let program = case.site.start("run", &[]);
    case.site.until(
        "the replica is consistent after the gap",
        PATIENCE,
        |status| {
            status["consistent"] == true && case.has("/while/away") && !case.has("/gone/and/back")
        },
    );
    case.settle();
    assert!(
        case.site
            .log()
            .contains("has compacted the changes after revision"),
        "{}",
        case.site.log()
    );
    assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
    server.stop();
}

/// Puts and deletes many keys at once, one revision each, and each key in order. The result is more than etcd buffers
/// for a client that does not read.
fn churn(db: &EtcdDb, rounds: usize) {
    let url = db.server.url();
    let keys: Vec<_> = (0..400)
        .map(|n| db.stored(&format!("/churned/{n}")))
        .collect();
    // Later writes to the same key would hide a missing change, so each round also writes a new key.
    let once = |key: &[u8], round: usize| [key, format!("/once/{round}").as_bytes()].concat();
    let work = async {
        let client = etcd_client::Client::connect([url], None).await.unwrap();
        let writers = keys.into_iter().map(|key| {
            let mut kv = client.kv_client();
            async move {
                for round in 0..rounds {
                    kv.put(key.clone(), value(&format!("{round:02000}")).unwrap(), None)
                        .await
                        .unwrap();
                    if round % 5 == 3 {
                        kv.delete(key.clone(), None).await.unwrap();
                    }
                    kv.put(once(&key, round), value("1").unwrap(), None)
                        .await
                        .unwrap();
                }
            }
        });
        futures_util::future::join_all(writers).await;
    };
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(work);
}

#[test]
#[ignore = "make test-long"]
fn a_long_backlog_is_read_in_order_by_several_watches() {
    for release in EtcdRelease::tested() {
        let name = &format!("behind-{release:?}");
        let server = etcd::own(name, release, &[]);
        let case = EtcdFollowFixture::new(name, EtcdDb::create(server, "behind", &items(50)));
        let program = case.site.start("run", &[]);
        case.consistent();
        let changes_over = || {
            case.site
                .log()
                .matches("switched to a watch that has read ahead")
                .count()
        };
        assert_eq!(
            changes_over(),
            0,
            "a reader that keeps up opens no second watch"
        );
        // Tests a watch that exists all the time, and then one that starts far behind. The first one falls behind only
        // by what the connection cannot buffer, so the number of changes grows until that happens.
        for rounds in [14, 28, 56] {
            program.freeze();
            churn(&case.source, rounds);
            program.thaw();
            case.settle();
            if changes_over() > 0 {
                break;
            }
        }
        let first = changes_over();
        assert!(first > 0, "{}", case.site.log());
        assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
        churn(&case.source, 14);
        let program = case.site.start("run", &[]);
        case.site.until_caught_up(PATIENCE);
        case.settle();
        assert!(changes_over() > first, "{}", case.site.log());
        assert_eq!(case.gaps(), 0, "{}", case.site.log());
        assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
        server.stop();
    }
}

/// Other clients write and compact all the time. The prefix is quiet, but its checkpoint must still advance.
#[test]
#[ignore = "make test-long"]
fn a_quiet_prefix_in_a_busy_cluster_opens_no_gap() {
    for release in EtcdRelease::tested() {
        let name = &format!("quiet-{release:?}");
        let server = etcd::own(name, release, &[]);
        let case = EtcdFollowFixture::new(name, EtcdDb::create(server, "quiet", &items(50)));
        let program = case.site.start("run", &[]);
        case.consistent();
        for round in 0..pick(10, 300) {
            server.put("/another/client", &format!("{round}"));
            server.compact();
            std::thread::sleep(Duration::from_millis(300));
        }
        case.site.until_caught_up(PATIENCE);
        assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
        // Compacts while no replicator runs. The saved checkpoint must be recent enough.
        server.compact();
        let program = case.site.start("run", &[]);
        case.source.put("/at/last", b"1");
        until("the put arrives", || case.has("/at/last"));
        case.settle();
        assert_eq!(case.gaps(), 0, "{}", case.site.log());
        assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
        server.stop();
    }
}

/// The expiry of a key at the sink in microseconds, even if it has passed.
fn expiry(case: &EtcdFollowFixture, key: &str) -> Option<i128> {
    let text = case
        .sink
        .query(&format!("select expires from kv where key = '{key}'"));
    (!text.is_empty()).then(|| driftless_testkit::teleport::microseconds(&text))
}

#[test]
#[ignore = "make test-long"]
fn a_lease_that_is_kept_alive_never_expires_at_the_sink() {
    let server = etcd::own("alive", EtcdRelease::usual(), &[]);
    let case = EtcdFollowFixture::new("alive", EtcdDb::create(server, "alive", &items(20)));
    let lease = server.grant(6);
    for n in 0..5 {
        server.write_leased(&[(
            case.source.stored(&format!("/alive/{n}")),
            value("v"),
            Some(&lease),
        )]);
    }
    let mut keeper = server.ctl_command(&["lease", "keep-alive", &lease]);
    let mut keeper = keeper.stdout(std::process::Stdio::null()).spawn().unwrap();
    let program = case.site.start("run", &[]);
    case.consistent();
    let begun = Instant::now();
    let mut told = std::collections::BTreeSet::new();
    while begun.elapsed() < Duration::from_secs(pick(20, 120)) {
        for n in 0..5 {
            let at = expiry(&case, &format!("/alive/{n}"));
            assert!(
                at.is_some_and(|at| at > now_us()),
                "the key expired at the sink: {at:?}\n{}",
                case.site.log()
            );
            told.extend(at);
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    assert!(told.len() > 3, "the sink must get new expiries: {told:?}");
    case.settle();
    let touched = server
        .dump(&case.source.prefix)
        .iter()
        .filter(|row| row.lease != 0)
        .count();
    assert!(touched >= 5, "the source must keep its leases");
    // The keep-alive stops. The keys end on both sides, with a delete.
    keeper.kill().unwrap();
    keeper.wait().unwrap();
    until("the keys end", || {
        (0..5).all(|n| !case.has(&format!("/alive/{n}")))
    });
    case.settle();
    assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
    server.stop();
}

/// Leases are kept alive while no replicator runs. After a start, all leases are read again before the copy counts as
/// consistent, however long that takes.
#[test]
#[ignore = "make test-long"]
fn all_leases_are_read_before_a_restarted_stream_is_consistent() {
    const LEASES: usize = 8;
    let server = etcd::own("sweep", EtcdRelease::usual(), &[]);
    let source = EtcdDb::create(server, "sweep", &items(5));
    let src = source.yaml().replace(" }", ", lease_budget: 2 }");
    let case = EtcdFollowFixture::with("sweep", source, &src, "");
    let leases: Vec<String> = (0..LEASES).map(|_| server.grant(10)).collect();
    for (n, lease) in leases.iter().enumerate() {
        server.write_leased(&[(
            case.source.stored(&format!("/leased/{n}")),
            value("v"),
            Some(lease),
        )]);
    }
    let stop = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                for lease in &leases {
                    drop(server.try_ctl(&["lease", "keep-alive", "--once", lease]));
                }
                std::thread::sleep(Duration::from_secs(1));
            }
        });
        let told = || {
            (0..LEASES)
                .map(|n| expiry(&case, &format!("/leased/{n}")))
                .collect::<Vec<_>>()
        };
        let follow = || {
            let program = case.site.start("run", &[]);
            // The status that the previous process left behind also says `consistent`.
            case.site.until("the stream follows", PATIENCE, |status| {
                status["state"] == "following"
            });
            let at = told();
            let now = now_us();
            assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
            (at, now)
        };
        let (first, _) = follow();
        until("all expiries from before the restart have passed", || {
            first.iter().flatten().all(|at| now_us() > at + 500_000)
        });
        let (second, now) = follow();
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
        assert!(
            second.iter().all(|at| at.is_some_and(|at| at > now)),
            "{second:?} at {now}\n{}",
            case.site.log()
        );
    });
    server.stop();
}

/// A new leader gives leases their full time again, and sends no event.
#[test]
#[ignore = "make test-long"]
fn lease_extensions_by_a_new_leader_are_copied() {
    let members: &'static Vec<EtcdServer> = Box::leak(Box::new(EtcdServer::cluster(
        "leaders",
        EtcdRelease::usual(),
        &EtcdSetup::default(),
    )));
    let source = EtcdDb::create(&members[0], "leaders", &items(100));
    let peers: Vec<String> = members.iter().map(EtcdServer::url).collect();
    let src = format!(
        "{{ type: etcd, peers: {peers:?}, prefix: {:?} }}",
        source.prefix
    );
    let case = EtcdFollowFixture::with("leaders", source, &src, "");
    // A member does not answer a request that it had passed to the dead leader.
    case.site.timing("watch=10s,request=20s");
    let mut program = case.site.start("run", &[]);
    case.consistent();
    let lease = members[0].grant(60);
    let put =
        |key: &str| members[0].write_leased(&[(case.source.stored(key), value("v"), Some(&lease))]);
    put("/leased");
    until("the key arrives", || case.has("/leased"));
    let before = expiry(&case, "/leased").unwrap();
    std::thread::sleep(Duration::from_secs(8));
    for round in 0..pick(2, 5) {
        // Kills the leader, so that the others elect a new one.
        let leader = etcd::leader(members);
        members[leader].kill();
        let alive = (leader + 1) % 3;
        until("the other members accept writes", || {
            members[alive].try_ctl(&["put", "/x", "1"]).is_ok()
        });
        members[alive].write(&[(case.source.stored(&format!("/after/{round}")), value("1"))]);
        until("the key written after the election arrives", || {
            case.has(&format!("/after/{round}"))
        });
        members[leader].spawn();
        members[leader].wait_ready();
        change(&case.source, round);
    }
    until("the sink gets the later end of the lease", || {
        expiry(&case, "/leased").is_some_and(|at| at > before + 6_000_000)
    });
    case.settle();
    assert!(program.is_running());
    assert_eq!(case.gaps(), 0, "{}", case.site.log());
    assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
    members.iter().for_each(EtcdServer::stop);
}

/// A silent network path keeps its connection open. Only the watchdog can tell it from a quiet cluster.
#[test]
#[ignore = "make test-long"]
fn a_silent_peer_is_replaced_by_another_one() {
    let server = etcd::own("silent", EtcdRelease::usual(), &[]);
    let source = EtcdDb::create(server, "silent", &items(50));
    let first = FaultProxy::to(server.port);
    let peers = [first.url(), server.url()];
    let src = format!(
        "{{ type: etcd, peers: {peers:?}, prefix: {:?}, dial_timeout: 2s }}",
        source.prefix
    );
    let case = EtcdFollowFixture::with("silent", source, &src, "");
    case.site.timing("watch=3s,request=5s");
    let program = case.site.start("run", &[]);
    case.consistent();
    case.source.put("/before", b"1");
    until("the key arrives", || case.has("/before"));
    first.set(NetworkFault::Silent);
    case.source.put("/behind/silence", b"1");
    case.site.until(
        "the next key arrives through the other peer",
        PATIENCE,
        |_| case.has("/behind/silence"),
    );
    assert!(
        case.site.log().contains("a watch was lost"),
        "{}",
        case.site.log()
    );
    case.settle();
    assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
    // A clean stop would wait forever for open connections.
    server.kill();
}

#[test]
#[ignore = "make test-long"]
fn an_expired_login_is_renewed() {
    for release in EtcdRelease::tested() {
        let name = &format!("token-{release:?}");
        let server = etcd::own(name, release, &["--auth-token-ttl=2"]);
        let prefix = etcd::prefix("token");
        server.write(&[(format!("{prefix}/first").into_bytes(), value("1"))]);
        server.ask_for_users("reader", &prefix, false);
        let folder = tempfile::tempdir().unwrap();
        let password = folder.path().join("password");
        std::fs::write(&password, etcd::PASSWORD).unwrap();
        let source = EtcdDb { server, prefix };
        let src = format!(
            "{{ type: etcd, peers: [{:?}], prefix: {:?}, username: reader, password_file: {:?}, insecure: true }}",
            server.url(),
            source.prefix,
            password.display().to_string()
        );
        let case = EtcdFollowFixture::with(name, source, &src, "");
        let mut program = case.site.start("run", &[]);
        case.consistent();
        assert!(case.has("/first"));
        let root = format!("root:{}", etcd::PASSWORD);
        let put = |key: &str, lease: Option<&str>| {
            let stored = String::from_utf8(case.source.stored(key)).unwrap();
            let text = STANDARD.encode("v");
            let mut words = vec!["--user", &root, "put", &stored, &text];
            words.extend(lease.iter().flat_map(|lease| ["--lease", lease]));
            server.ctl(&words);
        };
        for round in 0..3 {
            std::thread::sleep(Duration::from_secs(4));
            let said = server.ctl(&["--user", &root, "lease", "grant", "600"]);
            let lease = said.split_whitespace().nth(1).unwrap().to_owned();
            put(&format!("/round/{round}"), Some(&lease));
            until("the key arrives", || case.has(&format!("/round/{round}")));
            if round == 1 {
                // Now the program needs a new watch, and its login has expired.
                server.kill();
                server.spawn();
                server.wait_ready();
            }
        }
        assert!(program.is_running(), "{}", case.site.log());
        assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
        server.stop();
    }
}

#[test]
#[ignore = "make test-long"]
fn check_warns_when_a_copy_takes_longer_than_the_history_is_kept() {
    let server = etcd::own("unkept", EtcdRelease::usual(), &[]);
    let source = EtcdDb::create(server, "unkept", &items(5));
    let yaml = source.yaml();
    let case = EtcdFollowFixture::with("unkept", source, &yaml, "journal: { enabled: false }\n");
    let warns = || {
        let checked = case.site.run("check", &["-v"]);
        checked.stdout.contains("the cluster keeps only the last")
            || checked.stderr.contains("the cluster keeps only the last")
    };
    assert!(!warns(), "without a compaction, `check` must not warn");
    let begun = Instant::now();
    let stop = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(std::sync::atomic::Ordering::Relaxed) && begun.elapsed() < 2 * PATIENCE
            {
                server.put("/another/client", "1");
                server.compact();
            }
        });
        until("`check` warns", warns);
        let dst = case.sink.yaml();
        case.site.configure(&format!("src: {yaml}\ndst: {dst}\n"));
        let with_journal = warns();
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
        assert!(!with_journal);
    });
    server.stop();
}

/// driftless uses only configured peers. A lost member is replaced by one with another id, other data and another peer
/// address. The stream must continue at the old client address.
#[test]
#[ignore = "make test-long"]
fn a_replaced_member_is_followed_at_its_old_address() {
    let mut members = EtcdServer::cluster("renewed", EtcdRelease::usual(), &EtcdSetup::default());
    let first = members.remove(0);
    let members: &'static Vec<EtcdServer> = Box::leak(Box::new(members));
    let source = EtcdDb::create(&members[0], "renewed", &items(30));
    let src = format!(
        "{{ type: etcd, peers: [{:?}], prefix: {:?} }}",
        first.url(),
        source.prefix
    );
    let case = EtcdFollowFixture::with("renewed", source, &src, "");
    let program = case.site.start("run", &[]);
    case.consistent();
    let first = first.replaced(&members[0]);
    case.source.put("/by/the/new/one", b"1");
    until("the key written through the new member arrives", || {
        case.has("/by/the/new/one")
    });
    case.settle();
    assert_eq!(case.gaps(), 0, "{}", case.site.log());
    assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
    first.kill();
    members.iter().for_each(EtcdServer::kill);
}

/// etcd's history returns the put of a key whose lease has ended long before it returns the delete.
#[test]
#[ignore = "make test-long"]
fn keys_that_ended_while_no_replicator_ran_never_appear() {
    let server = etcd::own("ended", EtcdRelease::usual(), &[]);
    let source = EtcdDb::create(server, "ended", &items(20));
    let src = source.yaml();
    // `churn` can delete a quarter of all keys at once.
    let case = EtcdFollowFixture::with("ended", source, &src, "brake: { enabled: false }\n");
    let program = case.site.start("run", &[]);
    case.consistent();
    assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
    case.sink.run(
        "create table seen (value);
         create trigger came after insert on kv when new.key = '/ended' begin insert into seen values (new.value); end;
         create trigger moved after update on kv when new.key = '/ended' begin insert into seen values (new.value); end;",
    );
    let lease = server.grant(600);
    server.write_leased(&[(case.source.stored("/ended"), value("v"), Some(&lease))]);
    churn(&case.source, 5);
    // Has the same effect as the lease's expiry.
    server.ctl(&["lease", "revoke", &lease]);
    let program = case.site.start("run", &[]);
    case.settle();
    assert_eq!(
        case.sink.query("select count(*) from seen"),
        "0",
        "{}",
        case.site.log()
    );
    assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
    server.stop();
}

/// A server lists the keys of a lease only to users who may read all of them. Several such leases may be due at once.
#[test]
#[ignore = "make test-long"]
fn leases_that_also_hold_unreadable_keys_are_read_again() {
    const LEASES: i64 = 4;
    let server = etcd::own("shared", EtcdRelease::usual(), &[]);
    let source = EtcdDb::empty(server, "shared");
    server.ask_for_users("reader", &source.prefix, false);
    let folder = tempfile::tempdir().unwrap();
    let password = folder.path().join("password");
    std::fs::write(&password, etcd::PASSWORD).unwrap();
    let src = format!(
        "{{ type: etcd, peers: [{:?}], prefix: {:?}, username: reader, password_file: {:?}, insecure: true }}",
        server.url(),
        source.prefix,
        password.display().to_string()
    );
    let case = EtcdFollowFixture::with("shared", source, &src, "");
    let keys = |n: i64| {
        [
            case.source.stored(&format!("/leased/{n}")),
            format!("/others/{n}").into_bytes(),
        ]
    };
    let begun = Instant::now();
    let there = std::sync::Barrier::new(2);
    let stop = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        let keep = async {
            let root = etcd_client::ConnectOptions::new().with_user("root", etcd::PASSWORD);
            let mut client = etcd_client::Client::connect([server.url()], Some(root))
                .await
                .unwrap();
            for lease in 1..=LEASES {
                client
                    .lease_grant(
                        4,
                        Some(etcd_client::LeaseGrantOptions::new().with_id(lease)),
                    )
                    .await
                    .unwrap();
                for key in keys(lease) {
                    let under = etcd_client::PutOptions::new().with_lease(lease);
                    client
                        .put(key, value("v").unwrap(), Some(under))
                        .await
                        .unwrap();
                }
            }
            there.wait();
            while !stop.load(std::sync::atomic::Ordering::Relaxed) && begun.elapsed() < 2 * PATIENCE
            {
                for lease in 1..=LEASES {
                    client
                        .lease_keep_alive(lease)
                        .await
                        .unwrap()
                        .0
                        .keep_alive()
                        .await
                        .unwrap();
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };
        scope.spawn(|| {
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap()
                .block_on(keep);
        });
        there.wait();
        let mut program = case.site.start("run", &[]);
        case.consistent();
        let told = || {
            (1..=LEASES)
                .map(|n| expiry(&case, &format!("/leased/{n}")))
                .collect::<Vec<_>>()
        };
        let first = told();
        assert!(first.iter().all(Option::is_some), "{first:?}");
        let anew = || first.iter().zip(told()).all(|(first, now)| now > *first);
        until("each key has a later expiry", || {
            anew() || !program.is_running()
        });
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
        assert!(program.is_running(), "{}", case.site.log());
        assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
    });
    server.stop();
}

/// While the stream runs, the address of its only peer starts to lead to another cluster.
#[test]
#[ignore = "make test-long"]
fn another_cluster_at_the_same_address_is_held_while_running() {
    let first = etcd::own("replaced-1", EtcdRelease::usual(), &[]);
    let second = etcd::own("replaced-2", EtcdRelease::usual(), &[]);
    let source = EtcdDb::create(first, "replaced", &items(30));
    source.put("/only/first", b"1");
    let other = EtcdDb {
        server: second,
        prefix: source.prefix.clone(),
    };
    other.put("/only/second", b"1");
    let way = FaultProxy::to(first.port);
    let prefix = source.prefix.clone();
    let src = format!(
        "{{ type: etcd, peers: [{:?}], prefix: {prefix:?} }}",
        way.url()
    );
    let case = EtcdFollowFixture::with("replaced", source, &src, "");
    let program = case.site.start("run", &[]);
    case.consistent();
    assert!(case.has("/only/first"));
    way.lead_to(second.port);
    crate::support::brake::held(&case.site);
    program.kill();
    assert!(case.has("/only/first") && !case.has("/only/second"));
    first.kill();
    second.kill();
}

/// A cluster that was restored from a backup is behind the stream, or is another cluster.
#[test]
fn another_cluster_is_resynced_only_on_request() {
    let first = etcd::own("lineage-1", EtcdRelease::usual(), &[]);
    let second = etcd::own("lineage-2", EtcdRelease::usual(), &[]);
    let source = EtcdDb::create(first, "lineage", &items(30));
    source.put("/only/first", b"1");
    let other = EtcdDb {
        server: second,
        prefix: source.prefix.clone(),
    };
    other.put("/only/second", b"1");
    let case = EtcdFollowFixture::new("lineage", source);
    let program = case.site.start("run", &[]);
    case.consistent();
    assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
    let dst = case.sink.yaml();
    // The stream keeps its name, as if its address now led to another cluster.
    case.site
        .configure(&format!("src: {}\ndst: {dst}\n", other.yaml()));
    let program = case.site.start("run", &[]);
    crate::support::brake::held(&case.site);
    program.kill();
    assert!(case.has("/only/first") && !case.has("/only/second"));
    let program = case.site.start("run", &["--replace-copy"]);
    until("the replica is resynced", || {
        case.has("/only/second") && !case.has("/only/first")
    });
    assert!(
        case.site.log().contains("not the cluster that was copied"),
        "{}",
        case.site.log()
    );
    assert!(program.stop(PATIENCE).success(), "{}", case.site.log());
    first.stop();
    second.stop();
}
