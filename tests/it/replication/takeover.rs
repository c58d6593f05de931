//! Two processes with one stream, and destinations with foreign data.

use std::time::{Duration, Instant};

use driftless_testkit::postgres;
use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::teleport::{assert_same, items, now_us};
use driftless_testkit::test_size::{figure, full};
use driftless_testkit::until::PATIENCE;

use crate::support::route_side::RouteSide;

fn yaml(source: &RouteSide, sink: &RouteSide) -> String {
    format!("name: shared\nsrc: {}\ndst: {}", source.yaml(), sink.yaml())
}

#[test]
#[ignore = "make test-long"]
fn a_standby_takes_over_within_fifteen_seconds_and_fences_the_owner() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::sqlite(&folder.path().join("src"), Some(&items(500)));
    let sink = RouteSide::pg(postgres::secondary(), "standby", None);
    let first = TestSite::new("first", &yaml(&source, &sink));
    let second = TestSite::new("second", &yaml(&source, &sink));
    let owner = first.start("run", &[]);
    first.until_caught_up(PATIENCE);
    let waiting = second.start("run", &[]);
    second.until("the second process is standing by", PATIENCE, |status| {
        status["state"] == "passive"
    });
    // The owner is frozen, as on a suspended or disconnected machine. It does not notice.
    owner.freeze();
    let begun = Instant::now();
    second.until("the second process has taken over", PATIENCE, |status| {
        status["consistent"] == true
    });
    let took = begun.elapsed();
    owner.thaw();
    let ended = owner.ended(PATIENCE);
    assert_eq!(ended.code(), Some(3), "{}", first.log());
    assert!(
        first.log().lines().last().unwrap().contains("driftless:"),
        "{}",
        first.log()
    );
    let RouteSide::Sqlite(database) = &source else {
        unreachable!("the source is SQLite")
    };
    database.delete("/apps/foo");
    second.until_caught_up(PATIENCE);
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    assert!(waiting.stop(PATIENCE).success());
    figure(
        "takeover",
        format!(
            "took over {:.1} s after the owner was frozen; the owner ended with exit code 3",
            took.as_secs_f64()
        ),
    );
    assert!(!full() || took < Duration::from_secs(15), "{took:?}");
}

/// A client that keeps a row of the sink locked until it is dropped.
struct RowLock(std::process::Child);

impl RowLock {
    fn take(sink: &RouteSide, key: &str) -> Self {
        use std::io::{BufRead as _, BufReader, Write as _};
        let mut client = sink.client();
        let sql =
            format!("begin;\nselect 'locked' from kv where key = '{key}'::bytea for update;\n");
        client
            .stdin
            .as_mut()
            .unwrap()
            .write_all(sql.as_bytes())
            .unwrap();
        let answers = BufReader::new(client.stdout.take().unwrap());
        assert!(
            answers.lines().any(|line| line.unwrap().contains("locked")),
            "the client must lock the row"
        );
        Self(client)
    }
}

impl Drop for RowLock {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        drop(self.0.wait());
    }
}

/// A stream from PostgreSQL or SQLite to PostgreSQL, in the middle of a source transaction of 20 MB. Half of it is
/// staged. The other half waits for a row that the test has locked.
struct LargeTransactionFixture {
    source: RouteSide,
    sink: RouteSide,
    first: TestSite,
    second: TestSite,
    owner: RunningProgram,
    waiting: RunningProgram,
    lock: RowLock,
    epoch: u64,
    _folder: tempfile::TempDir,
}

impl LargeTransactionFixture {
    fn begin(from_postgresql: bool) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let source = match from_postgresql {
            true => RouteSide::pg(postgres::primary(), "staging", Some(&items(500))),
            false => RouteSide::sqlite(&folder.path().join("src"), Some(&items(500))),
        };
        let sink = RouteSide::pg(postgres::secondary(), "staging", None);
        let yaml = format!("{}\nmemory: 40MiB", yaml(&source, &sink));
        let first = TestSite::new("staging-first", &yaml);
        let second = TestSite::new("staging-second", &yaml);
        let owner = first.start("run", &[]);
        first.until_caught_up(PATIENCE);
        let waiting = second.start("run", &[]);
        let status = second.until("the second process is standing by", PATIENCE, |status| {
            status["state"] == "passive"
        });
        assert_eq!(status["consistent"], false);
        let epoch = first.status()["epoch"].as_u64().unwrap();
        let lock = RowLock::take(&sink, "/apps/foo");
        let rows = items(500).len();
        source.put_much(20_000, "/apps/foo");
        let staging = Self {
            source,
            sink,
            first,
            second,
            owner,
            waiting,
            lock,
            epoch,
            _folder: folder,
        };
        let blocked = "select count(*) from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock'";
        staging
            .first
            .wait("a lane waits for the locked row", PATIENCE, || {
                staging.ask(blocked) == "1"
            });
        let size: u64 = staging
            .ask("select pg_total_relation_size('kv')")
            .parse()
            .unwrap();
        assert!(
            size > 5 << 20,
            "half of the transaction must be staged: {size}"
        );
        let seen: usize = staging.ask("select count(*) from kv").parse().unwrap();
        assert!(seen <= rows, "staged rows must not be visible: {seen}");
        staging
    }

    fn ask(&self, sql: &str) -> String {
        let RouteSide::Pg(database) = &self.sink else {
            unreachable!("the sink is PostgreSQL")
        };
        database.run(sql)
    }

    fn epoch_now(&self) -> u64 {
        self.ask("select max(epoch) from driftless.lane")
            .parse()
            .unwrap()
    }
}

#[test]
#[ignore = "make test-long"]
fn a_process_that_stages_for_more_than_ten_seconds_stays_the_owner() {
    let mut staging = LargeTransactionFixture::begin(true);
    let number = staging.ask("select sum(number) from driftless.lane");
    // One and a half times the period after which a standby takes over.
    let until = Instant::now() + Duration::from_secs(16);
    while Instant::now() < until {
        assert_eq!(
            staging.epoch_now(),
            staging.epoch,
            "the standby must not take over: {}",
            staging.second.log()
        );
        assert!(staging.owner.is_running(), "{}", staging.first.log());
        assert_eq!(staging.second.status()["state"], "passive");
        std::thread::sleep(Duration::from_millis(200));
    }
    assert_eq!(
        staging.ask("select sum(number) from driftless.lane"),
        number,
        "no lane may commit in the meantime"
    );
    let LargeTransactionFixture {
        source,
        sink,
        first,
        second,
        owner,
        waiting,
        lock,
        epoch,
        _folder,
    } = staging;
    drop(lock);
    let status = first.until_caught_up(PATIENCE);
    assert_eq!(status["epoch"].as_u64(), Some(epoch));
    assert_eq!(second.status()["state"], "passive");
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    assert!(waiting.stop(PATIENCE).success());
    assert!(owner.stop(PATIENCE).success());
}

#[test]
#[ignore = "make test-long"]
fn a_process_frozen_while_staging_is_replaced_within_fifteen_seconds() {
    let staging = LargeTransactionFixture::begin(false);
    let beating = Instant::now() + PATIENCE;
    while staging.ask("select sum(beat) from driftless.beat") == "0" {
        assert!(Instant::now() < beating, "the owner must send a keepalive");
        std::thread::sleep(Duration::from_millis(50));
    }
    staging.owner.freeze();
    let begun = Instant::now();
    while staging.epoch_now() == staging.epoch {
        assert!(begun.elapsed() < PATIENCE, "{}", staging.second.log());
        std::thread::sleep(Duration::from_millis(50));
    }
    let took = begun.elapsed();
    let LargeTransactionFixture {
        source,
        sink,
        first,
        second,
        owner,
        waiting,
        lock,
        ..
    } = staging;
    drop(lock);
    second.until_caught_up(PATIENCE);
    owner.thaw();
    let ended = owner.ended(PATIENCE);
    assert_eq!(ended.code(), Some(3), "{}", first.log());
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    assert!(waiting.stop(PATIENCE).success());
    figure(
        "takeover while staging",
        format!(
            "took over {:.1} s after the owner was frozen",
            took.as_secs_f64()
        ),
    );
    // The last keepalive was up to two and a half seconds old.
    assert!(
        took > Duration::from_secs(7) && (!full() || took < Duration::from_secs(15)),
        "{took:?}"
    );
}

#[test]
fn a_standby_on_the_same_machine_takes_over_at_once() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::sqlite(&folder.path().join("src"), Some(&items(500)));
    let sink = RouteSide::sqlite(&folder.path().join("dst"), None);
    let site = TestSite::new("same-machine", &yaml(&source, &sink));
    let owner = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let waiting = site.start("run", &[]);
    site.wait("the second process stands by", PATIENCE, || {
        site.log().contains("standing by")
    });
    let epoch = site.status()["epoch"].as_u64();
    let begun = Instant::now();
    owner.kill();
    site.until("the standby has taken over", PATIENCE, |status| {
        status["consistent"] == true && status["epoch"].as_u64() > epoch
    });
    let took = begun.elapsed().as_secs_f64();
    figure(
        "takeover",
        format!("on the same machine: consistent {took:.1} s after the owner was killed"),
    );
    assert!(!full() || took < 15.0, "{took}");
    assert!(waiting.stop(PATIENCE).success());
}

#[test]
fn a_destination_with_foreign_data_is_refused_without_force() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::sqlite(&folder.path().join("src"), Some(&items(50)));
    for sink in [
        RouteSide::sqlite(&folder.path().join("dst"), Some(&items(30))),
        RouteSide::pg(postgres::secondary(), "foreign", Some(&items(30))),
    ] {
        let before = sink.dump(now_us());
        for verb in ["clone", "run"] {
            let site = TestSite::new("foreign", &yaml(&source, &sink));
            let finished = site.run(verb, &[]);
            assert_eq!(finished.code, Some(2), "{}", finished.stderr);
            let (_, last) = finished.stderr.rsplit_once("driftless: ").unwrap();
            assert!(
                last.contains("already holds") && last.contains("force: true"),
                "{last}"
            );
        }
        assert_same(&before, &sink.dump(now_us()));
        if let RouteSide::Pg(database) = &sink {
            assert_eq!(
                database.run("select count(*) from pg_namespace where nspname = 'driftless'"),
                "0"
            );
        }
        // `force` overwrites the destination. Items that only the destination has stay there unless `prune` is set.
        let site = TestSite::new(
            "foreign",
            &format!("{}\nforce: true\nprune: true", yaml(&source, &sink)),
        );
        site.done("clone", &[]);
        assert_same(&source.dump(now_us()), &sink.dump(now_us()));
        // Another stream finds the destination taken.
        let other = TestSite::new(
            "other",
            &yaml(&source, &sink).replace("name: shared", "name: other"),
        );
        let finished = other.run("clone", &[]);
        assert_eq!(finished.code, Some(2), "{}", finished.stderr);
    }
    figure(
        "takeover",
        "SQLite and PostgreSQL with foreign data: refused and untouched, equal with force",
    );
}

#[test]
#[ignore = "make test-long"]
fn verify_repairs_differences_with_and_without_a_running_process() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::sqlite(&folder.path().join("src"), Some(&items(300)));
    let sink = RouteSide::pg(postgres::secondary(), "repair", None);
    let RouteSide::Pg(database) = &sink else {
        unreachable!("the sink is PostgreSQL")
    };
    let site = TestSite::new("repair", &yaml(&source, &sink));
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let damage = |live: bool| {
        database.run("delete from kv where key = '/apps/foo'::bytea");
        database.run("update kv set value = 'planted-damage' where key = '/apps/foo-bar'::bytea");
        database
            .run("insert into kv values ('/extra/key', 'planted-extra', null, gen_random_uuid())");
        let finished = site.run("verify", &["--json"]);
        assert_eq!(finished.code, Some(4), "{}", finished.stderr);
        let verdict = finished.json();
        let found = [
            &verdict["missing"],
            &verdict["different"],
            &verdict["extra"],
        ]
        .map(|n| n.as_u64().unwrap());
        assert_eq!(
            (found, &verdict["live"]),
            ([1, 1, 1], &live.into()),
            "{verdict}"
        );
        assert!(!finished.stdout.contains("planted"), "{}", finished.stdout);
    };
    damage(true);
    let verdict = site.done("verify", &["--repair"]);
    assert_eq!(
        (&verdict["equal"], verdict["repaired"].as_u64()),
        (&true.into(), Some(3)),
        "{verdict}"
    );
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    assert!(program.stop(PATIENCE).success());
    damage(false);
    let verdict = site.done("verify", &["--repair"]);
    assert_eq!(
        (&verdict["equal"], verdict["repaired"].as_u64()),
        (&true.into(), Some(3)),
        "{verdict}"
    );
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    figure(
        "takeover",
        "verify found and repaired each kind of difference, beside a running process and alone",
    );
}
