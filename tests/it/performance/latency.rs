//! What each command costs if one side is far away, with TLS and passwords.
//!
//! `make bench BENCH=round-trips` holds a budget of connections and round trips.
//! `make bench BENCH=far` measures seconds, beside the peers.
//! `DRIFTLESS_BENCH_ROWS` (default 20 000) and `DRIFTLESS_BENCH_DELAYS` (milliseconds, default `100,0`) change
//! its size, and `DRIFTLESS_BENCH_ONLY` selects a backend. From a million items on, it ends after the backlog.
//! `DRIFTLESS_BENCH_REPEAT` (default 5) sets the number of rounds.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use driftless_core::timing_settings::TimingSettings;
use driftless_testkit::bench::{self, Measurement};
use driftless_testkit::etcd::{self, EtcdRelease, EtcdServer, EtcdSetup, TestCertificates};
use driftless_testkit::latency_link::{LatencyLink, LinkUsage};
use driftless_testkit::program::{TestSite, has_passed};
use driftless_testkit::teleport::{PG_SCHEMA, PgDb, TeleportItem, uuid};
use driftless_testkit::until::within;
use driftless_testkit::{boto, port, postgres, postgres_tls, test_size, timing};
use etcd_client::{Client, ConnectOptions, Txn, TxnOp, WatchOptions};
use futures_util::{StreamExt as _, stream};
use serde_json::json;

use crate::support::cluster::cluster_items;
use crate::support::measurement::CHECKSUM;
use crate::support::planned_failover::PlannedFailoverDriver;
use crate::support::route_side::RouteSide;

const PATIENCE: Duration = Duration::from_secs(900);
const STEPS: [&str; 6] = [
    "check",
    "initial snapshot",
    "backlog",
    "verify",
    "promote --planned",
    "its downtime",
];

/// A backend behind a link. The test's own clients go around the link.
struct DistantBackend {
    side: RouteSide,
    link: LatencyLink,
    /// For etcd: its certificates, and a client for writes in bulk.
    etcd: Option<(TestCertificates, tokio::runtime::Runtime, Client)>,
}

impl DistantBackend {
    /// Creates a backend with `items`, or one that driftless has yet to set up.
    fn new(kind: &str, items: Option<&[TeleportItem]>) -> Self {
        match kind {
            "postgresql" => {
                let server = match items {
                    Some(_) => &postgres_tls::secure().pg,
                    None => &postgres_tls::secure_secondary().pg,
                };
                Self {
                    side: RouteSide::pg(server, "far", items),
                    link: LatencyLink::to(server.port),
                    etcd: None,
                }
            }
            "dynamodb" => {
                let server = boto::simulated(&json!({}));
                Self {
                    side: RouteSide::dynamo(server, "far", items),
                    link: LatencyLink::to(server.service.port),
                    etcd: None,
                }
            }
            _ => Self::etcd(items.unwrap_or_default()),
        }
    }

    fn etcd(items: &[TeleportItem]) -> Self {
        let certificates = TestCertificates::generate();
        let plain = format!("http://127.0.0.1:{}", port::free());
        let options = &[
            "--bcrypt-cost=4",
            "--auth-token-ttl=3600",
            "--quota-backend-bytes=8000000000",
        ];
        let setup = EtcdSetup {
            certificates: Some(&certificates),
            mutual: true,
            options,
            ..EtcdSetup::default()
        };
        let server = Box::leak(Box::new(EtcdServer::start(
            "far",
            EtcdRelease::usual(),
            &setup,
        )));
        server.replace(&server.url(), &format!("{},{plain}", server.url()));
        server.restart();
        server.ask_for_users("unused", "/", false);
        std::fs::write(certificates.file("password"), etcd::PASSWORD).unwrap();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let login = ConnectOptions::new();
        let client = runtime
            .block_on(Client::connect(
                [plain],
                Some(login.with_user("root", etcd::PASSWORD)),
            ))
            .unwrap();
        let link = LatencyLink::to(server.port);
        let side = RouteSide::etcd_with(server, "far", items);
        Self {
            side,
            link,
            etcd: Some((certificates, runtime, client)),
        }
    }

    fn conn_string(&self, db: &PgDb) -> String {
        let port = self.link.port;
        let name = &db.name;
        let certs = postgres_tls::secure().certs.display();
        let login = format!(
            "user=postgres password={} sslmode=verify-full sslrootcert={certs}/ca.crt",
            postgres::PASSWORD
        );
        format!("host=localhost hostaddr=127.0.0.1 port={port} dbname={name} {login}")
    }

    fn yaml(&self) -> serde_json::Value {
        let address = format!("127.0.0.1:{}", self.link.port);
        match (&self.side, &self.etcd) {
            (RouteSide::Pg(db), _) => {
                json!({"type": "postgresql", "conn_string": self.conn_string(db)})
            }
            (RouteSide::Etcd(db, _), Some((files, ..))) => json!({
                "type": "etcd", "peers": [format!("https://{address}")], "prefix": db.prefix,
                "tls_ca_file": files.file("ca.crt"), "tls_cert_file": files.file("root.crt"),
                "tls_key_file": files.file("root.key"), "username": "root", "password_file": files.file("password"),
            }),
            (RouteSide::Dynamo(db, _), _) => json!({
                "type": "dynamodb", "table_name": db.table, "region": "us-east-1", "endpoint": format!("http://{address}"),
                "access_key": "test", "secret_key": "test",
            }),
            _ => unreachable!(),
        }
    }

    /// PostgreSQL compares a million items much faster than this process does.
    fn assert_in(&self, sink: &Self) {
        match (&self.side, &sink.side) {
            (RouteSide::Pg(from), RouteSide::Pg(to)) => {
                assert_eq!(from.run(CHECKSUM), to.run(CHECKSUM))
            }
            (from, to) => from.assert_in(to),
        }
    }

    /// Adds `count` items of 500 bytes with random keys, in transactions of ten.
    fn add(&self, prefix: &str, count: u64) {
        let key = |n: u64| format!("{prefix}{:016x}", n.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        match (&self.side, &self.etcd) {
            (RouteSide::Pg(db), _) => drop(db.run(&format!(
                "do $$ begin for n in 1..{count}/10 loop insert into kv select ('{prefix}' || gen_random_uuid())::bytea, \
                 repeat('x', 500)::bytea, null, gen_random_uuid() from generate_series(1, 10); commit; end loop; end $$"
            ))),
            (RouteSide::Etcd(db, _), Some((_, runtime, client))) => {
                let put = |n| {
                    TxnOp::put(
                        db.stored(&key(n)),
                        BASE64_STANDARD.encode([b'x'; 500]),
                        None,
                    )
                };
                runtime.block_on(stream::iter((0..count).step_by(10)).for_each_concurrent(
                    32,
                    |first| async move {
                        let puts: Vec<_> = (first..first + 10).map(put).collect();
                        client
                            .kv_client()
                            .txn(Txn::new().and_then(puts))
                            .await
                            .unwrap();
                    },
                ));
            }
            (RouteSide::Dynamo(db, _), _) => {
                let item = |n| TeleportItem {
                    key: key(n),
                    value: Some(vec![b'x'; 500]),
                    expires: None,
                    revision: uuid(n),
                };
                db.fill(&(0..count).map(item).collect::<Vec<_>>());
            }
            _ => unreachable!(),
        }
    }
}

/// The seconds and the counts of one step.
type StepCost = (f64, LinkUsage);

fn measure(link: &LatencyLink, work: impl FnOnce()) -> StepCost {
    let begun = Instant::now();
    let spent = link.count(work);
    (begun.elapsed().as_secs_f64(), spent)
}

fn source(kind: &str, rows: u64) -> DistantBackend {
    let source = DistantBackend::new(kind, Some(&cluster_items()));
    source.add("/apps/", rows);
    source
}

/// Returns a site with the defaults of a cluster. A benchmark also has a backup.
fn site(name: &str, source: &DistantBackend, sink: &DistantBackend) -> TestSite {
    let site = TestSite::new("far", "");
    let mut yaml = format!(
        "name: {name}\nsrc: {}\ndst: {}\n",
        source.yaml(),
        sink.yaml()
    );
    if test_size::full() {
        yaml += &format!("backup: {}\n", site.backup());
    }
    site.configure(&yaml);

    // With the short periods of other tests, polls would be most of the round trips.
    let mut usual = TimingSettings {
        limits: timing::timing().limits,
        ..TimingSettings::default()
    };
    usual.periods.first_verify = PATIENCE;
    site.timing(
        &usual
            .fields()
            .map(|(name, time)| format!("{name}={}ms", time.as_millis()))
            .join(","),
    );
    site
}

/// Measures `promote` with these `options`, beside a running process whose source is far, and has just been written.
fn promotion(kind: &str, round_trip: Duration, rows: u64, options: &[&str]) -> StepCost {
    let source = source(kind, rows);
    let sink = DistantBackend::new(kind, None);
    let site = site("far-promote", &source, &sink);
    source.link.set(round_trip);
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.side.set("/last", "1");
    site.until_caught_up(PATIENCE);

    let cost = measure(&source.link, || drop(site.done("promote", options)));
    source.assert_in(&sink);

    running.kill();
    cost
}

/// Goes through [`STEPS`] with the side `far` behind a `round_trip`. Each step includes the program's start.
/// Calls `done` with each cost as soon as it is known.
fn story(kind: &str, far: &str, round_trip: Duration, rows: u64, mut done: impl FnMut(StepCost)) {
    let source = source(kind, rows);
    let sink = DistantBackend::new(kind, None);
    let site = site(&format!("far-{far}"), &source, &sink);
    let link = if far == "src" {
        &source.link
    } else {
        &sink.link
    };
    link.set(round_trip);
    let command = |verb| measure(link, || drop(site.done(verb, &[])));
    let catch_up = || {
        let mut running = None;
        let cost = measure(link, || {
            running = Some(site.start("run", &[]));
            let has_all = || {
                site.ask_control_socket()
                    .is_some_and(|status| has_passed(&status, 1))
            };
            site.wait("the replica has caught up", PATIENCE, has_all);
        });
        assert!(running.unwrap().stop(PATIENCE).success(), "{}", site.log());
        source.assert_in(&sink);
        cost
    };
    done(command("check"));
    done(catch_up());
    source.add("/nodes/", rows);
    done(catch_up());
    if rows >= 1_000_000 {
        return;
    }
    done(command("verify"));
    let mut planned = None;
    done(measure(link, || {
        planned = Some(PlannedFailoverDriver::start(&site))
    }));
    if far == "dst" && rows >= CHANGES && kind != "dynamodb" {
        let mut all = delays(&source, &sink);
        all.sort_by(f64::total_cmp);
        let [median, slow] = [50, 99].map(|percent| all[all.len() * percent / 100]);
        println!(
            "{kind}, {round_trip:?}, far dst, 1000 changes a second: {median:.0} ms, 99 % {slow:.0} ms"
        );
    }
    // The servers write until the moment at which they are stopped.
    source.side.set("/last", "1");
    done(measure(link, || {
        assert_eq!(planned.as_mut().unwrap().answer("yes")["promoted"], true)
    }));
    assert_eq!(planned.unwrap().exit_code(), Some(0));
    assert_eq!(sink.side.keys("/last").len(), 1);
    if let RouteSide::Pg(db) = &source.side {
        db.run("select pg_drop_replication_slot(slot_name) from pg_replication_slots");
    }
}

const CHANGES: u64 = 10_000;

/// Commits one change each millisecond, and returns the milliseconds until each is visible in the replica.
fn delays(source: &DistantBackend, sink: &DistantBackend) -> Vec<f64> {
    match (&source.side, &sink.side, &source.etcd, &sink.etcd) {
        (RouteSide::Pg(from), RouteSide::Pg(to), ..) => std::thread::scope(|scope| {
            scope.spawn(|| {
                from.run(&format!(
                    "do $$ declare start timestamptz = now() + '1s'; begin for n in 1..{CHANGES} loop \
                     perform pg_sleep_until(start + n * interval '1ms'); insert into kv values (('/delay/' || n)::bytea, \
                     clock_timestamp()::text::bytea, null, gen_random_uuid()); commit; end loop; end $$"
                ))
            });
            let millis = to.run(&format!(
                "create function pg_temp.delay(n int) returns numeric language plpgsql as $$ declare sent bytea; begin \
                 loop select value into sent from kv where key = ('/delay/' || n)::bytea; exit when found; \
                 perform pg_sleep(0.001); end loop; \
                 return 1000 * extract(epoch from clock_timestamp() - convert_from(sent, 'utf8')::timestamptz); end $$; \
                 select pg_temp.delay(n) from generate_series(1, {CHANGES}) n"
            ));
            millis.lines().map(|line| line.parse().unwrap()).collect()
        }),
        (
            RouteSide::Etcd(from, _),
            RouteSide::Etcd(to, _),
            Some((_, runtime, writer)),
            Some((.., reader)),
        ) => runtime.block_on(async {
            let below = Some(WatchOptions::new().with_prefix());
            let mut watch = reader
                .watch_client()
                .watch(to.stored("/delay/"), below)
                .await
                .unwrap();
            let start = tokio::time::Instant::now() + Duration::from_secs(1);
            let mut all = Vec::new();
            for n in 0..CHANGES {
                let mut client = writer.kv_client();
                let key = from.stored(&format!("/delay/{n}"));
                tokio::spawn(async move {
                    tokio::time::sleep_until(start + Duration::from_millis(n)).await;
                    client.put(key, "eA==", None).await.unwrap()
                });
            }
            while (all.len() as u64) < CHANGES {
                for event in watch.message().await.unwrap().unwrap().events() {
                    let sent: f64 = event
                        .kv()
                        .unwrap()
                        .key_str()
                        .unwrap()
                        .rsplit('/')
                        .next()
                        .unwrap()
                        .parse()
                        .unwrap();
                    all.push(start.elapsed().as_secs_f64() * 1000.0 - sent);
                }
            }
            all
        }),
        _ => unreachable!(),
    }
}

/// Fails if a step needs more than its `[connections, round trips]`, with a far source and with a far destination.
/// The budgets lie above what a quiet machine needs, because a busy one adds polls, and pulls requests apart.
fn assert_within(kind: &str, budgets: [[[u64; 2]; 6]; 2]) {
    /// Requests that are sent side by side count once only if the last leaves before the first is answered. So this must
    /// be longer than a busy machine keeps a process waiting.
    const ROUND_TRIP: Duration = Duration::from_millis(80);

    for (far, budget) in ["src", "dst"].into_iter().zip(budgets) {
        let mut spent = Vec::new();
        story(kind, far, ROUND_TRIP, 100, |(_, one)| {
            spent.push([one.connections, one.round_trips])
        });
        let is_within = spent
            .as_flattened()
            .iter()
            .zip(budget.as_flattened())
            .all(|(spent, most)| spent <= most);
        println!("{kind} with a far {far}: {spent:?}");
        assert!(is_within, "{STEPS:?} took {spent:?} of {budget:?}");
    }
}

#[test]
#[ignore = "make test-long"]
fn postgresql_keeps_its_budget_of_round_trips() {
    assert_within(
        "postgresql",
        [
            [[5, 55], [11, 130], [7, 60], [3, 25], [8, 120], [3, 60]],
            [[6, 75], [6, 70], [6, 65], [3, 25], [16, 125], [5, 55]],
        ],
    );
}

#[test]
#[ignore = "make test-long"]
fn etcd_keeps_its_budget_of_round_trips() {
    assert_within(
        "etcd",
        [
            [[4, 30], [3, 40], [3, 30], [3, 15], [6, 65], [3, 40]],
            [[4, 35], [3, 40], [3, 35], [3, 15], [3, 65], [2, 30]],
        ],
    );
}

#[test]
#[ignore = "make test-long"]
fn dynamodb_keeps_its_budget_of_round_trips() {
    assert_within(
        "dynamodb",
        [
            [[14, 40], [12, 90], [9, 40], [8, 40], [18, 115], [6, 40]],
            [[6, 30], [10, 100], [10, 80], [9, 20], [38, 155], [12, 85]],
        ],
    );
}

fn postgresql_peers(
    source: &DistantBackend,
    db: &Arc<PgDb>,
    rows: u64,
) -> Vec<(&'static str, usize, StepCost)> {
    // By default, the server starts one worker every five seconds, which says nothing about its speed.
    let server = postgres::own("subscriber", &["wal_retrieve_retry_interval=50ms"]);
    let native = PgDb::empty(server, "native");
    let dumped = PgDb::empty(server, "dump");
    let from = source.conn_string(db);
    let dump = measure(&source.link, || {
        let mut dump = Command::new(server.bin.join("pg_dump"))
            .arg(&from)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        assert!(
            dumped
                .psql()
                .stdin(dump.stdout.take().unwrap())
                .output()
                .unwrap()
                .status
                .success()
        );
        assert!(dump.wait().unwrap().success());
    });
    db.run("create publication peers for table kv");
    native.run(PG_SCHEMA);
    let until = |start: &str, done: &str| {
        measure(&source.link, || {
            native.run(start);
            native.run(&format!(
                "do $$ begin while not exists ({done}) loop perform pg_sleep(0.01); end loop; end $$"
            ));
        })
    };
    let snapshot = until(
        &format!(
            "create subscription s connection '{from} sslcert=none sslcrl=none' publication peers"
        ),
        "select from kv",
    );
    until(
        "select",
        "select from pg_subscription_rel where srsubstate = 'r'",
    );
    native.run("alter subscription s disable");
    assert!(within(PATIENCE, || db
        .run("select 1 from pg_replication_slots where active")
        .is_empty()));
    source.add("/nodes/", rows);
    source.side.set("/last", "1");
    let backlog = until(
        "alter subscription s enable",
        "select from kv where key = '/last'",
    );
    native.run("drop subscription s");
    server.stop();
    vec![
        ("pg_dump | psql", 1, dump),
        ("native replication", 1, snapshot),
        ("native replication", 2, backlog),
    ]
}

/// Measures `etcdctl make-mirror`, which runs beside the destination. It has no position, and so no backlog.
fn make_mirror(source: &DistantBackend, prefix: &str, rows: u64) -> StepCost {
    let sink = EtcdServer::start("mirror", EtcdRelease::usual(), &EtcdSetup::default());
    let (files, runtime, _) = source.etcd.as_ref().unwrap();
    let mut client = runtime
        .block_on(Client::connect([sink.url()], None))
        .unwrap();
    let mut command = Command::new("etcdctl");
    command.args([
        "--endpoints",
        &format!("https://127.0.0.1:{}", source.link.port),
        "--cacert",
        &files.file("ca.crt"),
    ]);
    command.args([
        "--cert",
        &files.file("root.crt"),
        "--key",
        &files.file("root.key"),
        "--dial-timeout=60s",
    ]);
    command.args([
        "--user",
        &format!("root:{}", etcd::PASSWORD),
        "make-mirror",
        "--prefix",
        prefix,
        &sink.url(),
    ]);
    measure(&source.link, || {
        let mut mirror = command.stdout(Stdio::null()).spawn().unwrap();
        // It writes one key a revision. Counting the keys would slow it down.
        let mut revision = || {
            runtime
                .block_on(client.get(prefix, None))
                .unwrap()
                .header()
                .unwrap()
                .revision()
        };
        let has_all = within(PATIENCE, || revision().cast_unsigned() > rows);
        mirror.kill().and_then(|()| mirror.wait()).unwrap();
        assert!(has_all);
    })
}

#[test]
#[ignore = "make test-long"]
fn seconds_beside_the_peers() {
    let rows = bench::setting("ROWS", test_size::pick(100, 20_000));
    let only = bench::setting("ONLY", String::new());

    for millis in bench::numbers("DELAYS", test_size::pick("0", "100,0")) {
        for kind in ["postgresql", "etcd", "dynamodb"] {
            if only.is_empty() || only.contains(kind) {
                for _ in 0..bench::setting("REPEAT", test_size::pick(1, 5)) {
                    round(kind, millis, rows);
                }
            }
        }
    }
}

/// Measures each step and each peer once.
fn round(kind: &str, millis: u64, rows: u64) {
    let round_trip = Duration::from_millis(millis);
    let report = |far: &str, work: &str, program: &str, (seconds, spent): StepCost| {
        let setup = &format!("{kind}, {far} {millis} ms away");
        let counts = format!(
            "{} connections, {} round trips",
            spent.connections, spent.round_trips
        );
        println!("{setup}, {rows} items, {work} by {program}: {seconds:.1} s, {counts}");
        Measurement {
            bench: "far",
            setup,
            work,
            items: rows,
            program,
            seconds,
            peak_bytes: None,
        }
        .record();
    };

    let sides = if millis == 0 {
        &["src"][..]
    } else {
        &["src", "dst"]
    };
    for far in sides {
        let mut steps = STEPS.into_iter();
        // The servers of a thread end with it.
        on_own_thread(|| {
            story(kind, far, round_trip, rows, |cost| {
                report(far, steps.next().unwrap(), "driftless", cost)
            })
        });
    }

    // Each peer runs beside its destination. So it crosses the link once, whichever side is far from driftless.
    for (peer, step, cost) in on_own_thread(|| peers(kind, round_trip, rows)) {
        for far in sides {
            report(far, STEPS[step], peer, cost);
        }
    }

    if rows < 1_000_000 {
        for command in [&["promote"][..], &["promote", "--source-lost"]] {
            let cost = on_own_thread(|| promotion(kind, round_trip, rows, &command[1..]));
            report("src", &command.join(" "), "driftless", cost);
        }
    }
}

/// Returns each peer's name, the index of its step, and its cost.
fn peers(kind: &str, round_trip: Duration, rows: u64) -> Vec<(&'static str, usize, StepCost)> {
    if kind == "dynamodb" {
        return Vec::new();
    }
    let source = source(kind, rows);
    source.link.set(round_trip);
    match &source.side {
        RouteSide::Pg(db) => postgresql_peers(&source, db, rows),
        RouteSide::Etcd(db, _) => vec![("make-mirror", 1, make_mirror(&source, &db.prefix, rows))],
        _ => unreachable!(),
    }
}

fn on_own_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(work).join().unwrap())
}
