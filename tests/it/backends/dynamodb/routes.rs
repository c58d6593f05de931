//! Replicates from a table of DynamoDB Local into each backend, and from there into another table. A writer changes the
//! side that is followed, an observer reads the other one, and the program is killed in every phase. At the end, both
//! sides must be equal, as boto3, `psql`, `sqlite3` and `etcdctl` show them. Expiries match to the second, in etcd as
//! precisely as a lease allows.

use std::time::{Duration, Instant};

use driftless_testkit::boto::{DynamoServer, own};
use driftless_testkit::etcd::{self, EtcdRelease};
use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{TeleportItem, items};
use driftless_testkit::test_size::{figure, pick};
use parking_lot::Mutex;
use serde_json::Value;

use crate::support::crashes::{KillsByPhase, killed};
use crate::support::output::assert_says;
use crate::support::route_side::RouteSide;

const PATIENCE: Duration = Duration::from_secs(300);
/// etcd logs no renewal of a lease, so each restart writes all leased keys again. DynamoDB Local reads all records of a
/// table's stream for each write, and with 20 000 such keys it soon takes fewer changes than the writer makes. So it
/// gets this many, and the simulator gets them all.
const MAX_LEASED_KEYS: usize = 1_000;

#[test]
#[ignore = "make test-long"]
fn dynamodb_to_dynamodb_and_back() {
    route("dynamodb", own, &source_items(), |server| {
        RouteSide::dynamo(server, "middle", None)
    });
}

#[test]
#[ignore = "make test-long"]
fn dynamodb_to_sqlite_and_back() {
    let folder = tempfile::tempdir().unwrap();
    route("sqlite", own, &source_items(), |_| {
        RouteSide::sqlite(&folder.path().join("middle"), None)
    });
}

#[test]
#[ignore = "make test-long"]
fn dynamodb_to_postgresql_and_back() {
    route("postgresql", own, &source_items(), |_| {
        RouteSide::pg(postgres::primary(), "ddb_middle", None)
    });
}

#[test]
#[ignore = "make test-long"]
fn dynamodb_to_etcd_and_back() {
    // A separate cluster, so that its compactions do not affect other tests.
    let server = etcd::own("ddb-middle", EtcdRelease::New, &[]);

    let mut all = source_items();
    let expiring = all.iter_mut().filter(|item| item.expires.is_some());
    for item in expiring.skip(MAX_LEASED_KEYS) {
        item.expires = None;
    }

    route("etcd", own, &all, |_| RouteSide::etcd(server, "middle"));
    server.kill();
}

// At the small size, the route above has all leases too.
#[cfg(feature = "prove")]
#[test]
fn the_simulator_to_etcd_and_back_with_all_leases() {
    let server = etcd::own("ddb-leases", EtcdRelease::New, &[]);
    let simulator = || driftless_testkit::boto::simulated(&serde_json::json!({}));

    route("etcd-all-leases", simulator, &source_items(), |_| {
        RouteSide::etcd(server, "middle")
    });
    server.kill();
}

fn source_items() -> Vec<TeleportItem> {
    items(pick(600, 100_000))
}

fn route(
    name: &str,
    start_server: fn() -> &'static DynamoServer,
    all: &[TeleportItem],
    middle: impl FnOnce(&'static DynamoServer) -> RouteSide,
) {
    // The writer keeps its pace whatever the destination takes. Four emulators on two cores take less than that, and
    // then each kill leaves a larger backlog than the one before.
    static ONE_EMULATOR: Mutex<()> = Mutex::new(());
    let _turn = ONE_EMULATOR.lock();
    let begun = Instant::now();
    let server = start_server();
    let source = RouteSide::dynamo(server, "first", Some(all));
    let middle = middle(server);
    let last = RouteSide::dynamo(server, "last", None);
    let often = KillsByPhase {
        snapshot: pick(1, 3),
        tail: pick(1, 4),
        commit_in_flight: pick(1, 4),
        healing: pick(1, 2),
    };
    let again = KillsByPhase {
        tail: pick(0, 4),
        healing: pick(0, 2),
        ..often
    };
    let there = killed(
        &format!("dynamodb→{name}"),
        &source,
        &middle,
        often,
        |site| {
            checked(site);
            repaired(site, &source, &middle);
        },
    );
    middle.turns_source();
    let back = killed(
        &format!("{name}→dynamodb back"),
        &middle,
        &last,
        again,
        checked,
    );
    server.service.end();
    let seconds = begun.elapsed().as_secs();
    figure(
        "dynamodb-routes",
        format!("dynamodb→{name}: {there}; back: {back}; {seconds} s"),
    );
}

fn checked(site: &TestSite) {
    let found = site.run("check", &["-v"]);
    assert_says(&found, 0, &[]);
}

/// Changes the destination from outside. `verify` must find the changes, and repair them beside the running process.
fn repaired(site: &TestSite, source: &RouteSide, sink: &RouteSide) {
    sink.set("/apps/foo", "planted-by-another");
    sink.set("/apps/stray", "planted-by-another");
    sink.unset("/apps/fop");
    let said = |options: &[&str], code: i32| -> Value {
        let finished = site.run("verify", options);
        assert_eq!(
            finished.code,
            Some(code),
            "{}{}",
            finished.stdout,
            finished.stderr
        );
        finished.json()
    };
    let found = said(&["--json"], 4);
    let counts = ["missing", "extra", "different"].map(|count| found[count].as_u64().unwrap());
    assert_eq!(counts, [1, 1, 1], "{found}");
    let repair = said(&["--repair", "--json"], 0);
    assert_eq!(repair["repaired"], 3, "{repair}");
    site.until_caught_up(PATIENCE);
    source.assert_in(sink);
    assert_eq!(said(&["--json"], 0)["equal"], true);
}
