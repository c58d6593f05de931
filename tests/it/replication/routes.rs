//! Teleport's own `clone.yaml`, unchanged, with `clone` and with `run`, on every route.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::items;
use driftless_testkit::test_size::{figure, pick};

use crate::support::route_side::{ClusterWorkload, RouteSide};

const PATIENCE: Duration = Duration::from_secs(300);

fn count() -> usize {
    pick(3_000, 100_000)
}

#[test]
#[ignore = "make test-long"]
fn routes_sqlite_to_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::sqlite(&folder.path().join("src"), Some(&items(count())));
    let sinks = [folder.path().join("cloned"), folder.path().join("run")]
        .map(|path| RouteSide::sqlite(&path, None));
    route("sqlite→sqlite", &source, &sinks);
}

#[test]
#[ignore = "make test-long"]
fn routes_sqlite_to_postgresql() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::sqlite(&folder.path().join("src"), Some(&items(count())));
    let sinks = ["routes_sp_clone", "routes_sp_run"]
        .map(|hint| RouteSide::pg(postgres::secondary(), hint, None));
    route("sqlite→postgresql", &source, &sinks);
}

#[test]
#[ignore = "make test-long"]
fn routes_postgresql_to_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::pg(postgres::primary(), "routes_ps", Some(&items(count())));
    let sinks = [folder.path().join("cloned"), folder.path().join("run")]
        .map(|path| RouteSide::sqlite(&path, None));
    route("postgresql→sqlite", &source, &sinks);
}

#[test]
#[ignore = "make test-long"]
fn routes_postgresql_to_postgresql() {
    let source = RouteSide::pg(postgres::primary(), "routes_pp", Some(&items(count())));
    let sinks = ["routes_pp_clone", "routes_pp_run"]
        .map(|hint| RouteSide::pg(postgres::secondary(), hint, None));
    route("postgresql→postgresql", &source, &sinks);
}

/// Two clusters, because Teleport's file gives a stream no name, and a cluster cannot hold two streams
/// of the same name.
fn etcd_sinks(hint: &str) -> [RouteSide; 2] {
    use driftless_testkit::etcd::{self, EtcdRelease};
    let start = |name: &str| etcd::own(&format!("routes-{hint}-{name}"), EtcdRelease::New, &[]);
    ["clone", "run"].map(|name| RouteSide::etcd(start(name), hint))
}

#[test]
#[ignore = "make test-long"]
fn routes_sqlite_to_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::sqlite(&folder.path().join("src"), Some(&items(count())));
    route("sqlite→etcd", &source, &etcd_sinks("se"));
}

#[test]
#[ignore = "make test-long"]
fn routes_postgresql_to_etcd() {
    let source = RouteSide::pg(postgres::primary(), "routes_pe", Some(&items(count())));
    route("postgresql→etcd", &source, &etcd_sinks("pe"));
}

fn etcd_source(hint: &str) -> RouteSide {
    RouteSide::etcd_with(driftless_testkit::etcd::source(), hint, &items(count()))
}

#[test]
#[ignore = "make test-long"]
fn routes_etcd_to_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let sinks = [folder.path().join("cloned"), folder.path().join("run")]
        .map(|path| RouteSide::sqlite(&path, None));
    route("etcd→sqlite", &etcd_source("routes_es"), &sinks);
}

#[test]
#[ignore = "make test-long"]
fn routes_etcd_to_postgresql() {
    let sinks = ["routes_ep_clone", "routes_ep_run"]
        .map(|hint| RouteSide::pg(postgres::secondary(), hint, None));
    route("etcd→postgresql", &etcd_source("routes_ep"), &sinks);
}

#[test]
#[ignore = "make test-long"]
fn routes_etcd_to_etcd() {
    route("etcd→etcd", &etcd_source("routes_ee"), &etcd_sinks("ee"));
}

/// The file from Teleport's documentation.
fn published(source: &RouteSide, sink: &RouteSide) -> String {
    format!(
        "# src is the configuration for the backend where data is cloned from.\nsrc: {}\n\
         # dst is the configuration for the backend where data is cloned to.\ndst: {}\n\
         # parallel is the amount of backend data cloned in parallel.\nparallel: 100\n\
         # force, if set to true, will continue cloning data to a destination\n\
         # regardless of whether data is already present.\nforce: false\n",
        source.yaml(),
        sink.yaml()
    )
}

fn route(name: &str, source: &RouteSide, [cloned, followed]: &[RouteSide; 2]) {
    let file = name.replace('→', "-to-");
    let site = TestSite::new(&format!("clone-{file}"), &published(source, cloned));
    let begun = Instant::now();
    let done = site.done("clone", &[]);
    let seconds = begun.elapsed().as_secs_f64();
    assert_eq!(done["event"], "done");
    source.assert_in(cloned);
    let expected = match (source, cloned) {
        // No server's clock confirms that an item has expired, so all are copied.
        (RouteSide::Sqlite(db), RouteSide::Sqlite(_)) => db.dump(0).len(),
        _ => source.count(cloned),
    };
    assert_eq!(done["items"].as_u64(), Some(expected as u64), "{done}");
    assert_eq!(site.done("verify", &[])["equal"], true);
    // A second copy into the same destination belongs to the same stream, and changes nothing.
    site.done("clone", &[]);
    source.assert_in(cloned);

    let site = TestSite::new(&format!("run-{file}"), &published(source, followed));
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    change(source);
    site.until_caught_up(PATIENCE);
    let verdict = site.done("verify", &[]);
    assert_eq!(verdict["equal"], true, "{verdict}");
    source.assert_in(followed);
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
    figure(
        "routes",
        format!(
            "{name}: {expected} items cloned in {seconds:.1} s, followed, verify equal ({} compared), dumps by sqlite3/psql/etcdctl equal",
            verdict["compared"]
        ),
    );
}

/// Every sort of change: puts, updates, deletes, a key that comes back.
fn change(source: &RouteSide) {
    source.set("/new/one", "1");
    source.set("/apps/foo", "changed");
    source.unset("/apps/foo/bar");
    source.set("/gone/and/back", "first");
    source.unset("/gone/and/back");
    source.set("/gone/and/back", "second");
}

/// Each head of a busy source is some milliseconds ahead of the copy when it arrives.
#[test]
#[ignore = "make test-long"]
fn a_copy_that_keeps_up_with_a_busy_source_is_shown_as_following() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::pg(postgres::own("busy", &[]), "busy", Some(&items(10)));
    let site = TestSite::new(
        "busy",
        &published(&source, &RouteSide::sqlite(folder.path(), None)),
    );
    let _program = site.start("run", &[]);
    let _writer = ClusterWorkload::start(&source, Duration::from_millis(2));
    site.until("the writer's changes arrive", PATIENCE, |status| {
        status["changes"].as_u64() > Some(100)
    });
    let mut followed = BTreeSet::new();
    site.wait(
        "the state is `following` after four heads in a row",
        PATIENCE,
        || {
            // The command `status` may take longer than a head lasts.
            let Some(status) = site.ask_control_socket() else {
                return false;
            };
            let head = status["heads"].as_u64().unwrap();
            followed.extend((status["state"] == "following").then_some(head));
            followed.range(head.saturating_sub(3)..).count() == 4
        },
    );
}
