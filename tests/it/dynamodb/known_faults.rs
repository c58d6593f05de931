//! Promises that driftless breaks today (docs/how-to/dynamodb.md, "Known faults"). Each test asserts the promise, and expects
//! that assertion to fail, and no other. If you mend a fault, remove its `should_panic` and its passage in the docs.
//!
//! Each case is set up in virtual time, so that it fails alike on any machine.

use std::time::Duration;

use driftless_testkit::program::Site;
use driftless_testkit::simulated::Simulated;
use driftless_testkit::teleport::SqliteDb;
use serde_json::json;

#[test]
#[should_panic(expected = "known fault: a replica is called consistent while old records overwrite its snapshot")]
fn a_consistent_replica_has_no_value_that_was_replaced_before_it_began() {
    // Pages of two minutes show the fault for most of a minute. With these it lasts longer than any test is held up.
    let source = Simulated::start(&json!({"page_seconds": 5, "get_records_per_second": 0}), 1);
    source.put("/users/ann", b"admin", None);
    source.service.advance(3 * 3600);
    source.put("/users/ann", b"revoked", None);
    source.service.advance(10 * 60);
    let folder = tempfile::tempdir().unwrap();
    let sink = SqliteDb::at(folder.path().join("dst"));
    let site = Site::new("dynamodb-replayed", &format!("src: {}\ndst: {}\n", source.source("100ms"), sink.yaml()));
    let _running = site.start("run", &[]);
    site.until_caught_up(Duration::from_secs(300));
    let ann = sink.query("select cast(value as text) from kv where key = '/users/ann'");
    assert!(ann == "admin" || ann == "revoked", "the replica has {ann:?}, which the source never had");
    assert_eq!(ann, "revoked", "known fault: a replica is called consistent while old records overwrite its snapshot");
}
