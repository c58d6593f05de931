//! Promises that driftless breaks today (docs/dynamodb.md, "Known faults"). Each test asserts the promise, and expects
//! that assertion to fail, and no other. If you mend a fault, remove its `should_panic` and its passage in the docs.
//!
//! Each case is set up in virtual time, so that it fails alike on any machine.

use std::time::Duration;

use driftless::backends::dynamodb::{Options, Role};
use serde_json::json;

use super::tail::{OtherReader, Reading, head_is_behind_empty_pages, simulator};
use crate::support::program::Site;
use crate::support::simulated::{Simulated, TABLE};
use crate::support::teleport::SqliteDb;

#[tokio::test(flavor = "multi_thread")]
#[should_panic(expected = "known fault: driftless takes the place of an auth server as a reader of a shard")]
async fn an_auth_server_that_starts_beside_another_and_driftless_can_read() {
    // The clock stands still, and moves by driftless's default pause after each page that driftless has read.
    let source = simulator(json!({}));
    let pause = u64::try_from(Options::new("test", Role::Source, TABLE).reader_pause.as_millis()).unwrap();
    let mut first = OtherReader::of(&source);
    let mut reading = Reading::begin(&source).await;
    let (mut second, mut refused) = (OtherReader::of(&source), 0);
    for count in 0..14 {
        source.put("/a", count.to_string().as_bytes(), None);
        reading.until("/a", &count.to_string()).await;
        assert!(first.is_served(), "the auth server that started first must keep its place");
        source.service.simulate("advance", &json!({"milliseconds": pause}));
        refused += u32::from(!second.is_served());
    }
    assert_eq!(refused, 0, "known fault: driftless takes the place of an auth server as a reader of a shard");
}

#[tokio::test(flavor = "multi_thread")]
#[should_panic(expected = "known fault: a long run of empty pages is taken for the end of a shard")]
async fn a_long_run_of_empty_pages_is_not_the_head() {
    // A few dozen pages show the fault. With thousands, the reader cannot pass them all before the head is requested.
    let is_behind = head_is_behind_empty_pages(3_600).await;
    assert!(is_behind, "known fault: a long run of empty pages is taken for the end of a shard");
}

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
