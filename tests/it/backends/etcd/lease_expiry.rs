//! Every key with a lease at the source has an expiry in every copy. Nothing expires early, and nothing that has
//! expired comes back. `sqlite3`, `psql` and `etcdctl` read three copies all the time, through a kill, a
//! compaction and a repair.
//!
//! The clock alone determines what must exist. A lease cannot end before the time of its request plus its duration. It
//! has ended after the time of its response plus its duration.

use std::collections::{BTreeMap, HashMap};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use driftless_testkit::etcd::{self, EtcdRelease};
use driftless_testkit::etcd_backend::{EtcdDb, EtcdDump, NEAR_US, are_near, assert_near, lines};
use driftless_testkit::postgres;
use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::teleport::{PgDb, SqliteDb, items, now_us};
use driftless_testkit::test_size::{figure, pick};
use driftless_testkit::until::{PATIENCE, until};

use crate::support::stop_on_drop::StopOnDrop;

/// The number of keys under each lease.
const KEYS: usize = 4;
/// How late a destination may remove expired keys. etcd removes them gradually.
const SLOW_US: i128 = 5_000_000;

/// The time unit of the test, multiplied.
fn unit(times: f64) -> Duration {
    Duration::from_secs(pick(1, 30)).mul_f64(times)
}

/// One value of a key.
#[derive(Debug)]
struct ValueLifetime {
    leased: bool,
    /// The value cannot have ended or been overwritten before this time.
    least: i128,
    /// The value has ended at this time, unless it never does.
    most: i128,
    /// Whether the lease is kept alive at the source.
    kept: bool,
}

/// The values of each key, in order. Each value contains its own number.
type KeyLifetimes = BTreeMap<String, Vec<ValueLifetime>>;

/// A copy.
enum ExpiryDestination {
    Sqlite(SqliteDb),
    Pg(PgDb),
    Etcd(EtcdDb),
}

/// What a copy has of one key.
#[derive(Clone, Copy, Debug)]
struct CopiedKey {
    life: usize,
    leased: bool,
    at: Option<i128>,
}

/// One complete read of a copy.
struct CopyReading {
    begun: i128,
    ended: i128,
    found: HashMap<String, CopiedKey>,
}

impl ExpiryDestination {
    fn name(&self) -> &'static str {
        match self {
            Self::Sqlite(_) => "sqlite",
            Self::Pg(_) => "postgresql",
            Self::Etcd(_) => "etcd",
        }
    }

    fn yaml(&self) -> String {
        match self {
            Self::Sqlite(db) => db.yaml(),
            Self::Pg(db) => format!("{{ type: postgresql, conn_string: {:?} }}", db.url()),
            Self::Etcd(db) => db.yaml(),
        }
    }

    fn lines(&self) -> EtcdDump {
        match self {
            Self::Sqlite(db) => lines(&db.dump(now_us())),
            Self::Pg(db) => lines(&db.dump(now_us())),
            Self::Etcd(db) => db.dump(),
        }
    }

    fn look(&self) -> CopyReading {
        let begun = now_us();
        let mut found = HashMap::new();
        let mut add = |key: &str, value: &[u8], leased, at| {
            if key.starts_with("/leased/") {
                let life = std::str::from_utf8(value).unwrap().parse().unwrap();
                found.insert(key.to_owned(), CopiedKey { life, leased, at });
            }
        };
        match self {
            Self::Etcd(db) => {
                // The remaining time of each lease would cost another request. While watching, it is enough that the
                // key has a lease.
                for row in db.server.dump(&db.prefix) {
                    let key = String::from_utf8_lossy(&row.key[db.prefix.len()..]).into_owned();
                    add(
                        &key,
                        &STANDARD.decode(&row.value).unwrap(),
                        row.lease != 0,
                        None,
                    );
                }
            }
            _ => {
                for (key, (value, at, _)) in self.lines() {
                    add(
                        &String::from_utf8_lossy(&bytes(&key)),
                        &bytes(&value),
                        at.is_some(),
                        at,
                    );
                }
            }
        }
        CopyReading {
            begun,
            ended: now_us(),
            found,
        }
    }
}

fn bytes(hex: &str) -> Vec<u8> {
    (0..hex.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap())
        .collect()
}

/// The source, and everything that was written there.
struct ExpirySource {
    source: EtcdDb,
    lives: KeyLifetimes,
}

impl ExpirySource {
    fn lease(&self, seconds: u32) -> (String, i128, i128) {
        let asked = now_us();
        let lease = self.source.server.grant(seconds);
        let time = i128::from(seconds) * 1_000_000;
        (lease, asked + time, now_us() + time)
    }

    /// Puts a set of keys under a granted lease, or under none.
    fn put(&mut self, name: &str, lease: Option<&(String, i128, i128)>) {
        let words = lease.map(|lease| lease.0.as_str());
        let begun = now_us();
        let (least, most) = lease.map_or((i128::MAX, i128::MAX), |lease| (lease.1, lease.2));
        let mut writes = Vec::new();
        for n in 0..KEYS {
            let key = format!("/leased/{name}/{n}");
            let stored = self.source.stored(&key);
            let lives = self.lives.entry(key).or_default();
            if let Some(last) = lives.last_mut() {
                last.least = last.least.min(begun);
            }
            writes.push((
                stored,
                Some(STANDARD.encode(lives.len().to_string()).into_bytes()),
                words,
            ));
            lives.push(ValueLifetime {
                leased: lease.is_some(),
                least,
                most,
                kept: false,
            });
        }
        self.source.server.write_leased(&writes);
    }

    fn last(&mut self, name: &str) -> impl Iterator<Item = &mut ValueLifetime> {
        let keys = (0..KEYS)
            .map(|n| format!("/leased/{name}/{n}"))
            .collect::<Vec<_>>();
        self.lives
            .iter_mut()
            .filter(move |(key, _)| keys.contains(key))
            .map(|(_, lives)| lives.last_mut().unwrap())
    }
}

#[test]
fn leased_keys_expire_in_every_copy_neither_early_nor_twice() {
    let server = etcd::own("expiry", EtcdRelease::New, &[]);
    let mut ground = ExpirySource {
        source: EtcdDb::create(server, "expiry", &items(100)),
        lives: KeyLifetimes::new(),
    };
    let folder = tempfile::tempdir().unwrap();
    let sinks = [
        ExpiryDestination::Sqlite(SqliteDb::at(folder.path().join("dst"))),
        ExpiryDestination::Pg(PgDb::empty(postgres::secondary(), "expiry")),
        ExpiryDestination::Etcd(EtcdDb::empty(etcd::sink(), "expiry")),
    ];
    let sites: Vec<TestSite> = sinks
        .iter()
        .map(|sink| {
            let name = sink.name();
            let src = ground.source.yaml();
            TestSite::watched(
                &format!("etcd-expiry-{name}"),
                &format!("name: expiry-{name}\nsrc: {src}\ndst: {}\n", sink.yaml()),
            )
        })
        .collect();
    for times in [9.0, 14.0] {
        let lease = ground.lease(unit(times).as_secs() as u32);
        ground.put(&format!("before-{times}"), Some(&lease));
    }
    let told = AtomicBool::new(false);
    let (pause, looks) = std::thread::scope(|scope| {
        let programs = start(&sites);
        let watchers: Vec<_> = sinks
            .iter()
            .map(|sink| scope.spawn(|| watch(sink, &told)))
            .collect();
        let over = StopOnDrop(&told);
        let pause = happen(&mut ground, &sites, programs);
        settle(&ground.source, &sinks);
        std::thread::sleep(Duration::from_secs(1));
        drop(over);
        (
            pause,
            watchers
                .into_iter()
                .map(|watcher| watcher.join().unwrap())
                .collect::<Vec<_>>(),
        )
    });
    for ((sink, looks), site) in sinks.iter().zip(&looks).zip(&sites) {
        assert_eq!(site.done("verify", &[])["equal"], true);
        judge(sink.name(), &ground.lives, pause, looks);
    }
    server.stop();
}

fn start(sites: &[TestSite]) -> Vec<RunningProgram> {
    let programs: Vec<RunningProgram> = sites.iter().map(|site| site.start("run", &[])).collect();
    for site in sites {
        site.until_caught_up(PATIENCE);
    }
    programs
}

/// Changes keys and disturbs driftless. Returns the period in which driftless was down.
fn happen(
    ground: &mut ExpirySource,
    sites: &[TestSite],
    programs: Vec<RunningProgram>,
) -> (i128, i128) {
    let begun = Instant::now();
    let at = |times: f64| {
        std::thread::sleep((begun + unit(times)).saturating_duration_since(Instant::now()))
    };
    for times in [4.0, 6.0, 8.5, 12.0] {
        let lease = ground.lease(unit(times).as_secs() as u32);
        ground.put(&format!("while-{times}"), Some(&lease));
    }
    let short = ground.lease(unit(4.0).as_secs() as u32);
    let back = ground.lease(unit(3.0).as_secs() as u32);
    for name in ["moved", "freed"] {
        ground.put(name, Some(&short));
    }
    ground.put("back", Some(&back));
    // The lease is kept alive for twice its duration.
    let kept = ground.lease(unit(5.0).as_secs() as u32);
    ground.put("kept", Some(&kept));
    ground.last("kept").for_each(|life| {
        life.least = i128::MAX;
        life.most = i128::MAX;
        life.kept = true;
    });
    let server = ground.source.server;
    let mut keeper = server
        .ctl_command(&["lease", "keep-alive", &kept.0])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    at(2.0);
    let longer = ground.lease(unit(10.0).as_secs() as u32);
    ground.put("moved", Some(&longer));
    ground.put("freed", None);
    at(5.0);
    let killed = now_us();
    programs.into_iter().for_each(RunningProgram::kill);
    ground.source.put("/while/away", b"1");
    server.compact();
    at(6.5);
    let programs = start(sites);
    let pause = (killed, now_us());
    at(8.0);
    let again = ground.lease(unit(4.0).as_secs() as u32);
    ground.put("back", Some(&again));
    for site in sites {
        // Runs beside the running program. Changes during the comparison may be reported as differences.
        let repaired = site.run("verify", &["--repair"]);
        assert!(
            matches!(repaired.code, Some(0 | 4)),
            "{}{}",
            repaired.stdout,
            repaired.stderr
        );
    }
    at(11.0);
    let least = now_us();
    keeper.kill().unwrap();
    keeper.wait().unwrap();
    let most = now_us() + i128::try_from(unit(5.0).as_micros()).unwrap();
    ground.last("kept").for_each(|life| {
        life.least = least;
        life.most = most;
    });
    let all = format!("{}/leased/", ground.source.prefix);
    let leased = || server.dump(&all).iter().any(|row| row.lease != 0);
    until("every lease has ended at the source", || !leased());
    for (program, site) in programs.into_iter().zip(sites) {
        site.until_caught_up(PATIENCE);
        assert!(program.stop(PATIENCE).success(), "{}", site.log());
    }
    pause
}

fn settle(source: &EtcdDb, sinks: &[ExpiryDestination]) {
    for sink in sinks {
        until("the replica equals the source", || {
            are_near(&source.dump(), &sink.lines())
        });
        assert_near(
            &source.dump(),
            &sink.lines(),
            matches!(sink, ExpiryDestination::Sqlite(_)),
        );
    }
}

fn watch(sink: &ExpiryDestination, told: &AtomicBool) -> Vec<CopyReading> {
    let mut looks = Vec::new();
    // A copy cannot be read before it exists.
    let is_there = || match sink {
        ExpiryDestination::Sqlite(db) => {
            db.file().exists() && db.query("select 1 from sqlite_master where name = 'kv'") == "1"
        }
        ExpiryDestination::Pg(db) => db.run("select to_regclass('kv') is not null") == "t",
        ExpiryDestination::Etcd(_) => true,
    };
    while !is_there() && !told.load(Ordering::Relaxed) {
        std::thread::sleep(Duration::from_millis(20));
    }
    while !told.load(Ordering::Relaxed) {
        looks.push(sink.look());
        std::thread::sleep(Duration::from_millis(pick(100, 400)));
    }
    looks
}

/// What was seen so far of one key in one copy.
#[derive(Default)]
struct KeyObservations {
    /// The last value that was seen.
    life: Option<usize>,
    /// Whether that value was gone at the last look.
    gone: bool,
}

fn judge(name: &str, lives: &KeyLifetimes, pause: (i128, i128), looks: &[CopyReading]) {
    let mut held = 0u64;
    let mut seen = 0u64;
    let mut latest = 0i128;
    for (key, lives) in lives {
        let mut past = KeyObservations::default();
        for look in looks {
            let away = look.ended > pause.0 && look.begun < pause.1;
            let found = look.found.get(key).copied();
            let says = || {
                format!(
                    "{name} {key}: {found:?} of {lives:?} at {}..{}, away {pause:?}",
                    look.begun, look.ended
                )
            };
            if let Some(found) = found {
                let life = &lives[found.life];
                assert_eq!(
                    found.leased,
                    life.leased,
                    "an expiry is missing or invented: {}",
                    says()
                );
                assert!(
                    past.life.is_none_or(|last| last <= found.life),
                    "the key returned to an older value: {}",
                    says()
                );
                // While driftless was down, it could not renew the copy of a key that was kept alive at the source.
                let again = past.gone && past.life == Some(found.life);
                assert!(
                    !again || (life.kept && away),
                    "an expired value returned: {}",
                    says()
                );
                if let Some(at) = found.at.filter(|_| !life.kept) {
                    // An overwritten value does not show when its lease would have ended.
                    let least = if found.life + 1 == lives.len() {
                        life.least
                    } else {
                        0
                    };
                    assert!(at >= least, "the expiry is too early: {}", says());
                    assert!(
                        at <= life.most.saturating_add(NEAR_US),
                        "the expiry is too late: {}",
                        says()
                    );
                }
                let late = look.begun - life.most.min(look.begun);
                assert!(
                    late <= NEAR_US + SLOW_US,
                    "an expired value still exists: {}",
                    says()
                );
                latest = latest.max(late);
                seen += u64::from(past.life != Some(found.life));
                past = KeyObservations {
                    life: Some(found.life),
                    gone: false,
                };
            } else if let Some(last) = past.life {
                let life = &lives[last];
                let alive = look.ended < life.least;
                // An overwritten value has a successor, which must exist.
                assert!(
                    !alive || (life.kept && away),
                    "the value expired too early: {}",
                    says()
                );
                past.gone = !(life.kept && away);
            }
            held += u64::from(past.life.is_some_and(|last| look.ended < lives[last].least));
        }
        assert!(
            past.life.is_some(),
            "{name} never had {key}, in {} looks",
            looks.len()
        );
    }
    let all: usize = lives.values().map(Vec::len).sum();
    assert!(
        held > 20 * lives.len() as u64,
        "{name}: the test looked too rarely to prove anything: {held}"
    );
    figure(
        "etcd-lease-expiry",
        format!(
            "{name}: {} looks, {seen} of {all} values of {} keys seen, each with its expiry; {held} times a key had to be there and \
             was; none came back; the latest was there {:.1} s after its lease had ended at the source",
            looks.len(),
            lives.len(),
            latest as f64 / 1e6
        ),
    );
}
