//! Every state in which `promote` may find a source, with every backend. The dry run and the real run must agree, and
//! the replica must lose nothing.

#[derive(Clone, Copy, Debug, PartialEq)]
enum SourceDamage {
    Refuses,
    Silent,
    Written,
    Empty,
    OtherCluster,
    LostAuthority,
    BrokenFile,
    RolledBack,
    Recreated,
}
use std::any::Any;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use SourceDamage::{
    BrokenFile, Empty, LostAuthority, OtherCluster, Recreated, Refuses, RolledBack, Silent, Written,
};
use driftless_testkit::etcd::{EtcdRelease, FaultProxy, NetworkFault};
use driftless_testkit::program::TestSite;
use driftless_testkit::sqlite::SqliteLockHolder;
use driftless_testkit::teleport::{SqliteDb, TeleportItem, assert_same, now_us};
use driftless_testkit::until::{PATIENCE, until};
use driftless_testkit::{boto, postgres};
use serde_json::json;

use crate::support::cluster::cluster_items;
use crate::support::output::{assert_says, event};
use crate::support::refusals::assert_refuses;
use crate::support::route_side::{ClusterWorkload, RouteSide};

const HOST: &str = "/authorities/host/example.com";
const LOCK: &str = "/locks/newer";

/// A source with a backup, and its replica, which has one item more than the backup. No process runs.
struct DisasterFixture {
    site: TestSite,
    source: RouteSide,
    way: Option<Arc<FaultProxy>>,
    sink: SqliteDb,
    backup: Vec<TeleportItem>,
}

fn sh(script: &str) {
    assert!(
        Command::new("sh")
            .args(["-ec", script])
            .status()
            .unwrap()
            .success(),
        "{script}"
    );
}

impl DisasterFixture {
    fn new(backend: &str, harm: SourceDamage) -> Self {
        let name = format!("{backend}_{harm:?}").to_lowercase();
        let site = TestSite::new(&name, "");
        let backup = cluster_items();
        let source = match backend {
            "sqlite" => RouteSide::sqlite(&site.folder().join("src"), Some(&backup)),
            "postgresql" => RouteSide::pg(postgres::primary(), &name, Some(&backup)),
            "etcd" => RouteSide::own_etcd(&name, EtcdRelease::usual(), &backup),
            _ => RouteSide::dynamo(boto::simulated(&json!({})), &name, Some(&backup)),
        };
        let (src, way) = match &source {
            RouteSide::Sqlite(_) => (source.yaml(), None),
            RouteSide::Pg(db) => {
                let way = FaultProxy::to(db.server.port);
                (db.yaml_by(way.port), Some(Arc::new(way)))
            }
            _ => (source.yaml(), Some(source.way())),
        };
        let sink = SqliteDb::at(site.folder().join("dst"));
        site.configure(&format!("name: {name}\nsrc: {src}\ndst: {}\n", sink.yaml()));
        let disaster = Self {
            site,
            source,
            way,
            sink,
            backup,
        };
        if harm == RolledBack {
            disaster.with_files(|data| sh(&format!("cp -a {data} {data}.backup")));
        }
        disaster.source.set(LOCK, "planted");
        let running = disaster.site.start("run", &[]);
        disaster.site.until_caught_up(PATIENCE);
        assert!(running.stop(PATIENCE).success());
        disaster
    }

    /// Calls `work` with the source's folder, while its server is stopped.
    fn with_files(&self, work: impl Fn(&str)) {
        match &self.source {
            RouteSide::Sqlite(db) => work(db.folder.to_str().unwrap()),
            RouteSide::Etcd(db, _) => {
                db.server.stop();
                work(db.server.data.to_str().unwrap());
                db.server.spawn();
                db.server.wait_ready();
            }
            _ => panic!("this backend is restored into a new table"),
        }
    }

    /// Harms the source. Returns what must live as long as the harm.
    fn harm(&self, harm: SourceDamage) -> Box<dyn Any> {
        let source = &self.source;
        let fill = |items: &[TeleportItem]| {
            items.iter().for_each(|one| {
                source.set(
                    &one.key,
                    std::str::from_utf8(one.value.as_ref().unwrap()).unwrap(),
                )
            })
        };
        match (harm, source) {
            (Refuses, RouteSide::Sqlite(db)) => std::fs::remove_file(db.file()).unwrap(),
            (Silent, RouteSide::Sqlite(db)) => {
                return Box::new(SqliteLockHolder::by_another_process(
                    &db.file(),
                    "begin exclusive",
                ));
            }
            (Refuses | Silent, _) => self.way.as_ref().unwrap().set(if harm == Silent {
                NetworkFault::Silent
            } else {
                NetworkFault::Cut
            }),
            (Written, _) => {
                let writer = ClusterWorkload::start(source, Duration::from_millis(200));
                until("the writer writes", || !source.hot().is_empty());
                return Box::new(writer);
            }
            (Empty, _) => source.keys("/").iter().for_each(|key| source.unset(key)),
            (OtherCluster, _) => {
                source.unset(LOCK);
                fill(&cluster_items());
                source.set(
                    "/cluster_configuration/name",
                    &json!({"spec": {"cluster_name": "example.com", "cluster_id": "new"}})
                        .to_string(),
                );
            }
            (LostAuthority, _) => source.unset(HOST),
            (BrokenFile, RouteSide::Sqlite(db)) => {
                // The table and its index now disagree, and no query fails.
                let mut bytes = std::fs::read(db.file()).unwrap();
                let index: usize = db
                    .query("select rootpage - 1 from sqlite_schema where name = 'sqlite_autoindex_kv_1'")
                    .parse()
                    .unwrap();
                let page = &mut bytes[index * 4096..];
                page[page
                    .windows(LOCK.len())
                    .position(|key| key == LOCK.as_bytes())
                    .unwrap()
                    + 7] = b'z';
                std::fs::write(db.file(), bytes).unwrap();
            }
            (RolledBack, _) => {
                self.with_files(|data| sh(&format!("rm -r {data}; mv {data}.backup {data}")))
            }
            (Recreated, RouteSide::Pg(db)) => {
                db.run("alter table kv rename to old; create table kv (like old including all); drop table old");
                fill(&self.backup);
            }
            (Recreated, RouteSide::Dynamo(db, _)) => {
                db.server
                    .call("delete_table", &json!({"TableName": db.table}));
                db.server.teleport(&db.table);
                db.stream(true);
                fill(&self.backup);
            }
            _ => panic!("{harm:?} cannot happen to this backend"),
        }
        Box::new(())
    }
}

fn survives(backend: &str, harm: SourceDamage) {
    let disaster = DisasterFixture::new(backend, harm);
    let DisasterFixture { site, sink, .. } = &disaster;
    let _harm = disaster.harm(harm);
    let before = sink.dump(now_us());
    let (state, timing) = match harm {
        Refuses | Silent => ("silent", "answer=3s"),
        Written => ("written", "quiet=5s"),
        Empty => ("empty", ""),
        OtherCluster => ("other_cluster", ""),
        LostAuthority | BrokenFile => ("damaged", ""),
        RolledBack | Recreated => ("rolled_back", ""),
    };
    site.timing(timing);
    let both = |options: &[&str], code| {
        let dry = site.run("promote", &[options, &["--dry-run"]].concat());
        let real = site.run("promote", options);
        assert_eq!(
            (dry.code, real.code),
            (Some(code), Some(code)),
            "{backend} {harm:?}: {}",
            site.log()
        );
        assert_eq!(
            event(&dry, "receipt")["source"],
            state,
            "{backend} {harm:?}: {}",
            dry.stdout
        );
        assert_same(&before, &sink.dump(now_us()));
        real
    };
    let refused = both(&["--json", "--servers-stopped"], 2).stderr;
    assert!(
        refused.contains("--source-lost") && !refused.contains("--replace-copy"),
        "{refused}"
    );
    if !matches!(harm, Refuses | Silent | Written) {
        assert_says(
            &site.run("verify", &["--repair"]),
            2,
            &["promote --source-lost"],
        );
        assert_says(&site.run("clone", &[]), 2, &["promote --source-lost"]);
    }
    if matches!(harm, RolledBack | Recreated) {
        let status = site.status();
        assert!(
            status["consistent"] == false && status["reason"].to_string().contains("rolled back"),
            "{status}"
        );
    }
    if matches!(harm, Empty | LostAuthority | RolledBack | Recreated) {
        let running = site.start("run", &[]);
        crate::support::brake::held(site);
        assert!(running.stop(PATIENCE).success());
    } else if harm == OtherCluster {
        assert_refuses(site, "run", &[], &["another cluster"]);
    }
    let receipt = event(&both(&["--json", "--source-lost"], 0), "receipt");
    assert_eq!(
        json!([receipt["promoted"], receipt["source_used"], before.len()]),
        json!([true, false, 4])
    );
}

fn survives_all(backend: &str, rollback: SourceDamage) {
    [
        Refuses,
        Silent,
        Written,
        Empty,
        OtherCluster,
        LostAuthority,
        rollback,
    ]
    .into_iter()
    .for_each(|harm| survives(backend, harm));
}

#[test]
fn a_new_cluster_at_the_source_never_reaches_the_replica() {
    survives("sqlite", OtherCluster);
}

#[test]
fn an_authority_that_the_source_has_lost_stays_in_the_replica() {
    survives("sqlite", LostAuthority);
}

#[test]
#[ignore = "make test-long"]
fn every_state_of_sqlite() {
    survives_all("sqlite", RolledBack);
    survives("sqlite", BrokenFile);
}

#[test]
#[ignore = "make test-long"]
fn every_state_of_postgresql() {
    survives_all("postgresql", Recreated);
}

#[test]
#[ignore = "make test-long"]
fn every_state_of_etcd() {
    survives_all("etcd", RolledBack);
}

#[test]
#[ignore = "make test-long"]
fn every_state_of_dynamodb() {
    survives_all("dynamodb", Recreated);
}

#[test]
#[ignore = "make test-long"]
fn raw_tables_that_are_written_or_emptied_are_refused() {
    let source = RouteSide::pg(postgres::primary(), "raw_written", Some(&cluster_items()));
    let sink = RouteSide::pg(postgres::secondary(), "raw_written", None);
    let src = source
        .yaml()
        .replace(" }", ", layout: raw, tables: [public.kv] }");
    let dst = sink.yaml().replace(" }", ", layout: raw }");
    let site = TestSite::new(
        "raw-written",
        &format!("name: raw-written\nsrc: {src}\ndst: {dst}\n"),
    );
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());

    // This writer begins after the preview, so only the stream shows it.
    site.timing("tick=2s");
    let late = site.spawn_until(site.command("promote", &[]), "promote-confirmed", 1);
    let writer = ClusterWorkload::start(&source, Duration::from_millis(200));
    until("the writer writes", || !source.hot().is_empty());
    late.thaw();
    assert!(
        late.ended(PATIENCE).code() == Some(2)
            && site.log().contains("its stream has brought new rows"),
        "{}",
        site.log()
    );
    site.timing("quiet=5s");
    assert_says(
        &site.run("promote", &[]),
        2,
        &["still being written: public.kv ("],
    );
    writer.finish();

    let (RouteSide::Pg(db), before) = (&source, sink.keys("/")) else {
        panic!()
    };
    db.run("truncate kv");
    assert_says(&site.run("promote", &[]), 2, &["the source is empty"]);
    site.done("promote", &["--source-lost"]);
    assert_eq!(sink.keys("/"), before);
}

#[test]
fn a_source_that_is_harmed_while_the_operator_answers_is_not_used() {
    let disaster = DisasterFixture::new("sqlite", Empty);
    let site = &disaster.site;
    let before = disaster.sink.dump(now_us());
    let waiting = site.spawn_until(site.command("promote", &[]), "promote-confirmed", 1);
    disaster.harm(Empty);
    waiting.thaw();
    assert_eq!(waiting.ended(PATIENCE).code(), Some(2), "{}", site.log());
    assert_same(&before, &disaster.sink.dump(now_us()));
}
