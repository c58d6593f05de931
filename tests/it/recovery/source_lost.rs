//! The source's region is lost, so only the journal still has changes. The runbook promotes the copy once `status` has
//! not changed for two minutes. The copy must have everything by then, even after a restart. And `promote` must
//! not wait for that region, whatever the running process is doing.

use driftless_testkit::etcd::{self, FaultProxy, NetworkFault};
use driftless_testkit::etcd_backend::EtcdDb;
use driftless_testkit::postgres;
use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::simulated_dynamodb::SimulatedDynamo;
use driftless_testkit::sqlite::SqliteLockHolder;
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, items};
use driftless_testkit::timing::timing;
use driftless_testkit::until::PATIENCE;
use serde_json::json;

use crate::support::cluster::cluster_items;
use crate::support::installation::outlives_promotion;
use crate::support::output::receipt;

/// A source and the proxy in front of it.
struct ProxiedSource {
    hint: &'static str,
    src: String,
    way: FaultProxy,
    /// The number of changes that the journal has and the copy lacks.
    late: usize,
    /// Makes these changes.
    write: Box<dyn Fn()>,
}

/// A cluster that can be promoted, with about `count` other items.
fn cluster_with(count: usize) -> Vec<TeleportItem> {
    let mut all = cluster_items();
    let others: Vec<_> = items(count)
        .into_iter()
        .filter(|other| all.iter().all(|one| one.key != other.key))
        .collect();
    all.extend(others);
    all
}

fn postgresql() -> ProxiedSource {
    let source = PgDb::create(postgres::primary(), "region", &cluster_with(50));
    let way = FaultProxy::to(postgres::primary().port);
    // Uses many transactions, because the first one would arrive in any case: it is in transit when the
    // source disappears.
    let write = "do $$ begin for n in 1..3000 loop
           insert into kv (key, value, revision) values (convert_to('/late/' || n, 'UTF8'), 'planted', gen_random_uuid());
           commit;
         end loop; end $$";
    let src = source.yaml_by(way.port);
    ProxiedSource {
        hint: "postgresql",
        src,
        way,
        late: 3000,
        write: Box::new(move || drop(source.run(write))),
    }
}

/// Puts one key after the other.
fn each(late: usize, put: impl Fn(&str) + 'static) -> Box<dyn Fn()> {
    Box::new(move || (0..late).for_each(|n| put(&format!("/late/{n}"))))
}

fn etcd() -> ProxiedSource {
    let source = EtcdDb::create(etcd::source(), "region", &cluster_with(5));
    let way = FaultProxy::to(etcd::source().port);
    let src = source.yaml().replace(&etcd::source().url(), &way.url());
    ProxiedSource {
        hint: "etcd",
        src,
        way,
        late: 200,
        write: each(200, move |key| source.put(key, b"planted")),
    }
}

fn simulated(
    hint: &'static str,
    src: fn(&SimulatedDynamo, &FaultProxy) -> String,
) -> ProxiedSource {
    let source = SimulatedDynamo::start(&json!({"get_records_per_second": 0}), 1);
    cluster_items()
        .iter()
        .for_each(|item| source.put(&item.key, item.value.as_deref().unwrap(), None));
    let way = FaultProxy::to(source.service.port);
    let src = src(&source, &way);
    ProxiedSource {
        hint,
        src,
        way,
        late: 200,
        write: each(200, move |key| source.put(key, b"planted", None)),
    }
}

fn dynamodb() -> ProxiedSource {
    simulated("dynamodb", |source, way| {
        source
            .source("100ms")
            .replace(&source.service.url(), &way.url())
    })
}

/// Only the streams of this region fail, which have a separate address.
fn streams() -> ProxiedSource {
    simulated("streams", |source, way| {
        source.yaml(&format!(
            ", stream_settle: 100ms, reader_budget: 20, streams_endpoint: '{}'",
            way.url()
        ))
    })
}

fn what_the_journal_holds_arrives(region: &ProxiedSource, weather: NetworkFault, restarted: bool) {
    let ProxiedSource {
        hint,
        src,
        way,
        late,
        write,
    } = region;
    let folder = tempfile::tempdir().unwrap();
    let sink = SqliteDb::at(folder.path().join("dst"));
    let name = format!("gone-{hint}-{weather:?}-{restarted}-{}", std::process::id()).to_lowercase();
    let site = TestSite::new(
        &name,
        &format!(
            "name: {name}\nsrc: {src}\ndst: {}\njournal: {{ enabled: true }}\n",
            sink.yaml()
        ),
    );
    let mut running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    // This lock blocks all writes to the destination while the last changes arrive.
    let lock = SqliteLockHolder::by_another_process(&sink.file(), "begin immediate");
    write();
    site.wait("the journal has all changes", PATIENCE, || {
        crate::support::history::count(&site, "/late/") >= *late
    });
    way.set(weather);
    if restarted {
        running.kill();
        if weather == NetworkFault::Silent {
            site.timing("answer=2s,facts=2s,login=5s,connect=3s,request=5s,leave=1s");
        }
        running = site.start("run", &[]);
    } else {
        // Long enough for the program to notice that the source does not answer. That must end nothing.
        std::thread::sleep(4 * timing().periods.tick + timing().periods.linger);
    }
    drop(lock);
    let arrived =
        || sink.query("select count(*) from kv where key like '/late/%'") == late.to_string();
    site.wait("the replica has all changes", PATIENCE, arrived);
    assert!(running.stop(PATIENCE).success(), "{}", site.log());
}

fn a_restart_brings_it(weather: NetworkFault, regions: &[fn() -> ProxiedSource]) {
    std::thread::scope(|scope| {
        for region in regions {
            scope.spawn(move || what_the_journal_holds_arrives(&region(), weather, true));
        }
    });
}

#[test]
fn changes_read_before_the_source_was_lost_reach_a_slow_sink() {
    what_the_journal_holds_arrives(&postgresql(), NetworkFault::Cut, false);
}

#[test]
#[ignore = "make test-long"]
fn a_restart_after_the_loss_still_delivers_the_journal() {
    a_restart_brings_it(NetworkFault::Cut, &[postgresql, etcd, dynamodb]);
}

#[test]
#[ignore = "make test-long"]
fn a_restart_delivers_the_journal_while_the_source_is_silent() {
    a_restart_brings_it(NetworkFault::Silent, &[postgresql, etcd, dynamodb, streams]);
}

/// Starts a pipeline from `src` into `sink`, and waits until it has caught up.
fn following(
    name: &str,
    src: &str,
    sink: &SqliteDb,
    has_journal: bool,
    timing: &str,
) -> (TestSite, RunningProgram) {
    let journal = format!("journal: {{ enabled: {has_journal} }}\n");
    let site = TestSite::new(
        name,
        &format!("name: {name}\nsrc: {src}\ndst: {}\n{journal}", sink.yaml()),
    );
    site.timing(timing);
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    (site, running)
}

/// The running process has lost its connections, and waits for new ones. No timeout helps it within the test.
fn promote_does_not_wait(region: &ProxiedSource, has_journal: bool) {
    let folder = tempfile::tempdir().unwrap();
    let sink = SqliteDb::at(folder.path());
    let name = format!("silent-{}-{has_journal}", region.hint);
    let endless = "login=1h,connect=1h,request=1h,watch=1h,leave=1h,facts=1h,answer=1h";
    let (site, running) = following(&name, &region.src, &sink, has_journal, endless);
    let epoch = site.status()["epoch"].as_u64();
    region.way.set(NetworkFault::Cut);
    site.until(
        "the process has begun another session",
        PATIENCE,
        |status| status["epoch"].as_u64() > epoch,
    );
    region.way.set(NetworkFault::Silent);
    site.wait("the process waits for the source", PATIENCE, || {
        region.way.has_client()
    });
    site.timing("answer=2s");
    let done = site.run("promote", &["--source-lost", "--json"]);
    assert_eq!(receipt(&done)["promoted"], true);
    assert!(
        done.stderr.contains("checking both sides"),
        "{}",
        done.stderr
    );
    outlives_promotion(&site, running);
    assert_eq!(site.run("gate", &[]).code, Some(0));
}

#[test]
fn promote_does_not_wait_for_a_silent_postgresql() {
    promote_does_not_wait(&postgresql(), false);
}

#[test]
fn promote_does_not_wait_for_a_silent_postgresql_behind_a_journal() {
    promote_does_not_wait(&postgresql(), true);
}

#[test]
fn promote_does_not_wait_for_a_silent_etcd() {
    promote_does_not_wait(&etcd(), false);
}

#[test]
fn promote_does_not_wait_for_a_silent_dynamodb() {
    promote_does_not_wait(&dynamodb(), true);
}

fn outage(region: &ProxiedSource, has_journal: bool) {
    let folder = tempfile::tempdir().unwrap();
    let sink = SqliteDb::at(folder.path());
    let name = format!("outage-{}", region.hint);
    let (site, running) = following(
        &name,
        &region.src,
        &sink,
        has_journal,
        "retry=50ms,linger=100ms,watch=2s",
    );
    let epoch = || {
        sink.query("select max(epoch) from driftless_lane")
            .parse::<u64>()
            .unwrap()
    };
    let before = epoch();
    region.way.set(NetworkFault::Cut);
    // The log has the first failures, and then every twelfth.
    site.wait("a dozen attempts have failed", PATIENCE, || {
        site.log().matches("was interrupted").count() >= 5
    });
    assert!(epoch() <= before + 2, "{}", site.log());
    region.way.set(NetworkFault::Fair);
    (region.write)();
    site.wait("the replica follows again", PATIENCE, || {
        sink.query("select count(*) from kv where key like '/late/%'") == region.late.to_string()
    });
    assert!(running.stop(PATIENCE).success(), "{}", site.log());
}

#[test]
fn retries_during_an_outage_do_not_raise_the_epoch() {
    outage(&postgresql(), false);
}

#[test]
#[ignore = "make test-long"]
fn retries_behind_a_journal_do_not_raise_the_epoch() {
    outage(&etcd(), true);
}

/// The packets to a source are dropped; a SQLite file, which has none, is locked. `promote` comes at ten moments.
#[cfg(feature = "prove")]
#[test]
fn promote_takes_under_ten_seconds_at_any_moment() {
    use std::time::{Duration, Instant};

    fn seconds(source: &str, moment: u64) -> f64 {
        let folder = tempfile::tempdir().unwrap();
        let sink = SqliteDb::at(folder.path().join("dst"));
        let name = format!("dropped-{source}-{moment}");
        let file = SqliteDb::create(folder.path().join("src"), &cluster_items());
        let region = match source {
            "postgresql" | "postgresql-journal" => Some(postgresql()),
            "etcd" => Some(etcd()),
            "dynamodb" => Some(dynamodb()),
            _ => None,
        };
        let src = region
            .as_ref()
            .map_or_else(|| file.yaml(), |region| region.src.clone());
        let (site, running) = following(&name, &src, &sink, source.ends_with("journal"), "tick=1s");
        region.iter().for_each(|region| region.way.drop_packets());
        let _lock = SqliteLockHolder::by_another_process(&file.file(), "begin exclusive");
        std::thread::sleep(Duration::from_secs(moment));
        let begun = Instant::now();
        let done = receipt(&site.run("promote", &["--source-lost", "--json"]));
        let seconds = begun.elapsed().as_secs_f64();
        assert_eq!(
            (&done["promoted"], &done["source"]),
            (&json!(true), &json!("silent")),
            "{name}"
        );
        outlives_promotion(&site, running);
        seconds
    }

    const MOMENTS: [u64; 10] = [1, 5, 12, 17, 25, 40, 70, 150, 300, 600];
    const SOURCES: [&str; 5] = [
        "postgresql",
        "postgresql-journal",
        "etcd",
        "dynamodb",
        "sqlite",
    ];
    let all = std::thread::scope(|scope| {
        // Start the longest waits first, and one at a time, so that no measurement meets fifty starting servers.
        let start = |source, moment| {
            std::thread::sleep(Duration::from_secs(2));
            (source, moment, scope.spawn(move || seconds(source, moment)))
        };
        let all: Vec<_> = MOMENTS
            .iter()
            .rev()
            .flat_map(|&moment| SOURCES.map(|source| start(source, moment)))
            .collect();
        all.into_iter()
            .rev()
            .map(|(source, moment, one)| (source, moment, one.join().unwrap()))
            .collect::<Vec<_>>()
    });
    for source in SOURCES {
        let each = all
            .iter()
            .filter(|one| one.0 == source)
            .map(|(_, moment, took)| format!("{moment} s: {took:.1} s"));
        driftless_testkit::test_size::figure(source, each.collect::<Vec<_>>().join(", "));
    }
    assert!(all.iter().all(|(_, _, took)| *took < 10.0), "{all:?}");
}

#[test]
fn clone_stops_while_it_connects_to_a_silent_source() {
    let region = postgresql();
    let folder = tempfile::tempdir().unwrap();
    let site = TestSite::new(
        "silent-clone",
        &format!(
            "src: {}\ndst: {}\n",
            region.src,
            SqliteDb::at(folder.path()).yaml()
        ),
    );
    site.timing("login=1h");
    region.way.set(NetworkFault::Silent);
    let running = site.start("clone", &[]);
    site.wait("the process waits for the source", PATIENCE, || {
        region.way.has_client()
    });
    assert_eq!(running.stop(PATIENCE).code(), Some(1), "{}", site.log());
    assert!(
        site.log().contains("stopped before the copy was complete"),
        "{}",
        site.log()
    );
}

/// The pipeline's start alone takes longer than `progress`, as it does with the usual limits at 200 ms.
#[test]
#[ignore = "make test-long"]
fn a_far_replica_gets_the_last_changes_before_it_is_promoted() {
    for (name, options) in [("far_lost", &["--source-lost"][..]), ("far_planned", &[])] {
        let link = driftless_testkit::latency_link::LatencyLink::to(postgres::primary().port);
        let site = TestSite::new(name, "");
        let sink = PgDb::empty(postgres::primary(), name);
        let way = FaultProxy::to(link.port);
        let source = crate::support::brake::side(&site, "sqlite", "src", Some(&cluster_items()));
        site.configure(&format!(
            "name: {name}\nsrc: {}\ndst: {}\n",
            source.yaml(),
            sink.yaml_by(way.port)
        ));
        let running = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        way.set(NetworkFault::Silent);
        for n in 1..=3 {
            source.set(&format!("/late/{n}"), "{}");
            site.wait("the journal has it", PATIENCE, || {
                crate::support::history::count(&site, "/late/") == n
            });
        }
        running.kill();
        [NetworkFault::Cut, NetworkFault::Fair]
            .into_iter()
            .for_each(|weather| way.set(weather));
        link.set(std::time::Duration::from_millis(40));
        site.timing("progress=3s");
        site.done("promote", options);
        assert_eq!(
            sink.run("select count(*) from kv where key like '/late/%'"),
            "3",
            "{}",
            site.log()
        );
    }
}
