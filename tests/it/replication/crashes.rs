//! kill -9 in every phase, on every route, while a writer updates hot keys. An observer then reads every version that
//! the sink ever had. The gate has each backend once as the source, and once as the destination.

use driftless_testkit::boto::simulated;
use driftless_testkit::etcd::EtcdRelease;
use driftless_testkit::postgres;
use driftless_testkit::teleport::{TeleportItem, items};
use driftless_testkit::test_size::{figure, pick};

use crate::support::crashes::{KillsByPhase, killed};
use crate::support::route_side::RouteSide;

/// The number of kills on each route of this file.
fn kills() -> KillsByPhase {
    KillsByPhase {
        snapshot: pick(2, 40),
        tail: pick(2, 60),
        commit_in_flight: pick(1, 50),
        healing: pick(2, 50),
    }
}

fn all() -> Vec<TeleportItem> {
    items(pick(400, 100_000))
}

#[test]
fn kills_sqlite_to_postgresql() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::sqlite(&folder.path().join("src"), Some(&all()));
    route(
        "sqlite→postgresql",
        &source,
        &RouteSide::pg(postgres::secondary(), "kills_sp", None),
    );
}

#[test]
fn kills_postgresql_to_etcd() {
    let source = RouteSide::pg(postgres::primary(), "kills_pe", Some(&all()));
    route(
        "postgresql→etcd",
        &source,
        &RouteSide::own_etcd("kills-pe-dst", EtcdRelease::Old, &[]),
    );
}

#[test]
fn kills_etcd_to_dynamodb() {
    let source = RouteSide::own_etcd("kills-ed-src", EtcdRelease::Old, &all());
    route(
        "etcd→dynamodb",
        &source,
        &RouteSide::dynamo(simulated(&serde_json::json!({})), "kills", None),
    );
}

#[test]
fn kills_dynamodb_to_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::dynamo(simulated(&serde_json::json!({})), "kills", Some(&all()));
    route(
        "dynamodb→sqlite",
        &source,
        &RouteSide::sqlite(&folder.path().join("dst"), None),
    );
}

#[test]
#[ignore = "make test-long"]
fn kills_sqlite_to_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::sqlite(&folder.path().join("src"), Some(&all()));
    route(
        "sqlite→sqlite",
        &source,
        &RouteSide::sqlite(&folder.path().join("dst"), None),
    );
}

#[test]
#[ignore = "make test-long"]
fn kills_postgresql_to_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::pg(postgres::primary(), "kills_ps", Some(&all()));
    route(
        "postgresql→sqlite",
        &source,
        &RouteSide::sqlite(&folder.path().join("dst"), None),
    );
}

#[test]
#[ignore = "make test-long"]
fn kills_postgresql_to_postgresql() {
    let source = RouteSide::pg(postgres::primary(), "kills_pp", Some(&all()));
    route(
        "postgresql→postgresql",
        &source,
        &RouteSide::pg(postgres::secondary(), "kills_pp", None),
    );
}

#[test]
#[ignore = "make test-long"]
fn kills_sqlite_to_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::sqlite(&folder.path().join("src"), Some(&all()));
    route(
        "sqlite→etcd",
        &source,
        &RouteSide::own_etcd("kills-se-dst", EtcdRelease::Old, &[]),
    );
}

#[test]
#[ignore = "make test-long"]
fn kills_etcd_to_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::own_etcd("kills-es-src", EtcdRelease::Old, &all());
    route(
        "etcd→sqlite",
        &source,
        &RouteSide::sqlite(&folder.path().join("dst"), None),
    );
}

#[test]
#[ignore = "make test-long"]
fn kills_etcd_to_postgresql() {
    let source = RouteSide::own_etcd("kills-ep-src", EtcdRelease::New, &all());
    route(
        "etcd→postgresql",
        &source,
        &RouteSide::pg(postgres::secondary(), "kills_ep", None),
    );
}

#[test]
#[ignore = "make test-long"]
fn kills_etcd_to_etcd() {
    let source = RouteSide::own_etcd("kills-ee-src", EtcdRelease::New, &all());
    route(
        "etcd→etcd",
        &source,
        &RouteSide::own_etcd("kills-ee-dst", EtcdRelease::New, &[]),
    );
}

fn route(name: &str, source: &RouteSide, sink: &RouteSide) {
    let told = killed(name, source, sink, kills(), |_| {});
    figure("crashes", format!("{name}: {told}"));
    for side in [source, sink] {
        if let RouteSide::Etcd(db, _) = side {
            db.server.kill();
        }
    }
}
