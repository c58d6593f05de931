//! The source's region is lost, so only the journal still has changes. The runbook promotes the copy once `status` has
//! not changed for two minutes. The copy must have everything by then, even after a restart.

use serde_json::json;

use crate::sqlite::Locked;
use crate::support::etcd::{self, Proxy, Weather};
use crate::support::etcddb::EtcdDb;
use crate::support::pg;
use crate::support::program::Site;
use crate::support::simulated::Simulated;
use crate::support::teleport::{PgDb, SqliteDb, items};
use crate::support::timing::timing;
use crate::support::until::PATIENCE;

/// A source and the proxy in front of it.
struct Region {
    hint: &'static str,
    src: String,
    way: Proxy,
    /// The number of changes that the journal has and the copy lacks.
    late: usize,
    /// Makes these changes.
    write: Box<dyn Fn()>,
}

fn postgresql() -> Region {
    let source = PgDb::create(pg::primary(), "region", &items(50));
    let way = Proxy::to(pg::primary().port);
    // Uses many transactions, because the first one would arrive in any case: it is in transit when the
    // source disappears.
    let write = "do $$ begin for n in 1..3000 loop
           insert into kv (key, value, revision) values (convert_to('/late/' || n, 'UTF8'), 'planted', gen_random_uuid());
           commit;
         end loop; end $$";
    let src = source.yaml_by(way.port);
    Region { hint: "postgresql", src, way, late: 3000, write: Box::new(move || drop(source.run(write))) }
}

/// Puts one key after the other.
fn each(late: usize, put: impl Fn(&str) + 'static) -> Box<dyn Fn()> {
    Box::new(move || (0..late).for_each(|n| put(&format!("/late/{n}"))))
}

fn etcd() -> Region {
    let source = EtcdDb::create(etcd::source(), "region", &items(5));
    let way = Proxy::to(etcd::source().port);
    let src = source.yaml().replace(&etcd::source().url(), &way.url());
    Region { hint: "etcd", src, way, late: 200, write: each(200, move |key| source.put(key, b"planted")) }
}

fn simulated(hint: &'static str, src: fn(&Simulated, &Proxy) -> String) -> Region {
    let source = Simulated::start(&json!({"get_records_per_second": 0}), 1);
    source.put("/nodes/first", b"planted", None);
    let way = Proxy::to(source.service.port);
    let src = src(&source, &way);
    Region { hint, src, way, late: 200, write: each(200, move |key| source.put(key, b"planted", None)) }
}

fn dynamodb() -> Region {
    simulated("dynamodb", |source, way| source.source("100ms").replace(&source.service.url(), &way.url()))
}

/// Only the streams of this region fail, which have a separate address.
fn streams() -> Region {
    simulated("streams", |source, way| {
        source.yaml(&format!(", stream_settle: 100ms, reader_budget: 20, streams_endpoint: '{}'", way.url()))
    })
}

fn what_the_journal_holds_arrives(region: &Region, weather: Weather, restarted: bool) {
    let Region { hint, src, way, late, write } = region;
    let folder = tempfile::tempdir().unwrap();
    let sink = SqliteDb::at(folder.path().join("dst"));
    let name = format!("gone-{hint}-{weather:?}-{restarted}-{}", std::process::id()).to_lowercase();
    let site =
        Site::new(&name, &format!("name: {name}\nsrc: {src}\ndst: {}\njournal: {{ enabled: true }}\n", sink.yaml()));
    let mut running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    // This lock blocks all writes to the destination while the last changes arrive.
    let lock = Locked::by_another_process(&sink.file(), "begin immediate");
    write();
    site.wait("the journal has all changes", PATIENCE, || {
        site.run("journal show", &["--json"]).stdout.lines().filter(|line| line.contains("/late/")).count() >= *late
    });
    way.set(weather);
    if restarted {
        running.kill();
        if weather == Weather::Silent {
            site.timing("answer=2s,facts=2s,login=5s,connect=3s,request=5s,leave=1s");
        }
        running = site.start("run", &[]);
    } else {
        // Long enough for the program to notice that the source does not answer. That must end nothing.
        std::thread::sleep(4 * timing().periods.tick + timing().periods.linger);
    }
    drop(lock);
    let arrived = || sink.query("select count(*) from kv where key like '/late/%'") == late.to_string();
    site.wait("the copy has all changes", PATIENCE, arrived);
    assert!(running.stop(PATIENCE).success(), "{}", site.log());
}

fn a_restart_brings_it(weather: Weather, regions: &[fn() -> Region]) {
    std::thread::scope(|scope| {
        for region in regions {
            scope.spawn(move || what_the_journal_holds_arrives(&region(), weather, true));
        }
    });
}

#[test]
fn changes_read_before_the_source_was_lost_reach_a_slow_sink() {
    what_the_journal_holds_arrives(&postgresql(), Weather::Cut, false);
}

#[test]
#[ignore = "make test-long"]
fn a_restart_after_the_loss_still_delivers_the_journal() {
    a_restart_brings_it(Weather::Cut, &[postgresql, etcd, dynamodb]);
}

#[test]
#[ignore = "make test-long"]
fn a_restart_delivers_the_journal_while_the_source_is_silent() {
    a_restart_brings_it(Weather::Silent, &[postgresql, etcd, dynamodb, streams]);
}
