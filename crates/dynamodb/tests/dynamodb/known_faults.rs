//! Promises that the reader of a stream breaks today. `tests/it/dynamodb/known_faults.rs` says how these tests work.

use driftless_dynamodb::{Options, Role};
use driftless_testkit::simulated::TABLE;
use serde_json::json;

use super::tail::{OtherReader, Reading, head_is_behind_empty_pages, simulator};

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
