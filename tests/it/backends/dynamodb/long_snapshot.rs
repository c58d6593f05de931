//! A copy that takes longer than DynamoDB keeps stream records: thirty virtual hours. Nothing may be lost,
//! because the journal captures the stream from the pin on. Another test follows a stream for weeks, whose
//! checkpoint must stay small.

use std::collections::BTreeMap;
use std::time::Duration;

use driftless_testkit::program::TestSite;
use driftless_testkit::simulated_dynamodb::SimulatedDynamo;
use driftless_testkit::teleport::SqliteDb;
use driftless_testkit::test_size::{figure, pick};
use serde_json::{Value, json};

use crate::support::dynamodb_ledger::ledger;

const PATIENCE: Duration = Duration::from_secs(300);

/// Waits until the program has read every open shard to its current end, and returns the status. Virtual time must not
/// advance by a day without this wait: the program would rightly report a gap.
fn until_stream_is_read(site: &TestSite) -> Value {
    let fresh = site.fresh_head();
    site.until("the program has read the stream", PATIENCE, |status| {
        status["heads"].as_u64() >= Some(fresh)
    })
}

#[test]
#[ignore = "make test-long"]
fn data_prepper_7150_spiceai_10582_a_copy_of_thirty_hours_loses_nothing() {
    let options = json!({"seed": 11, "shards": 2, "rotate_every_seconds": 14_400, "split_permille": 100,
        "get_records_per_second": 0, "describe_stream_per_second": 0});
    let source = SimulatedDynamo::start(&options, 1);
    let items = pick(1_200, 4_000);
    for n in 0..items {
        source.put(
            &format!("/nodes/{n:06}"),
            format!("0-{}", "x".repeat(1_500)).as_bytes(),
            None,
        );
    }
    let folder = tempfile::tempdir().unwrap();
    let sink = SqliteDb::at(folder.path().join("dst"));
    let site = TestSite::new("thirty-hours", "");
    let start = |read_limit: u32| {
        let src = source
            .source("50ms")
            .replace(" }", &format!(", read_limit: {read_limit} }}"));
        site.configure(&format!(
            "src: {src}\ndst: {}\nparallel: 1\nmemory: 40MiB\n",
            sink.yaml()
        ));
        site.start("run", &[])
    };
    let running = start(40);
    site.until("the replica is running", PATIENCE, |status| {
        status["state"] == "snapshot" && status["rows"].as_u64() > Some(0)
    });
    running.kill();
    // This limit keeps the copy from ending, however long the steps below take.
    let running = start(1);
    // Each step updates and deletes items, both those that the copy has passed and those that it has not reached.
    let hours = pick(32, 72);
    let mut count = 0u64;
    for _ in 0..hours / 8 {
        for at in 0..200 {
            count += 1;
            let key = format!("/nodes/{:06}", (count * 7919 + at) % items);
            match count % 9 {
                0 => source.delete(&key),
                _ => source.put(&key, count.to_string().as_bytes(), None),
            }
        }
        source.service.advance(8 * 3600);
        let status = until_stream_is_read(&site);
        assert!(
            status["state"] == "snapshot" && status["gaps"] == 0,
            "{status}\n{}",
            site.log()
        );
    }
    assert!(running.stop(PATIENCE).success(), "{}", site.log());
    let running = start(100_000);
    site.until_caught_up(PATIENCE);
    assert_eq!(
        site.log().matches("recorded the source's position").count(),
        1,
        "the replica began again"
    );
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    let from: BTreeMap<String, String> = source
        .items()
        .into_iter()
        .map(|(key, value)| (key, text(value)))
        .collect();
    let all = sink.query("select key || ' ' || cast(value as text) from kv");
    let to: BTreeMap<String, String> = all
        .lines()
        .filter_map(|line| line.split_once(' '))
        .map(|(key, value)| (key.into(), value.into()))
        .collect();
    let differ: Vec<_> = from
        .keys()
        .chain(to.keys())
        .filter(|key| from.get(*key) != to.get(*key))
        .take(5)
        .collect();
    assert!(
        differ.is_empty(),
        "{} and {} items: {differ:?}",
        from.len(),
        to.len()
    );
    assert_eq!(site.status()["gaps"], 0);
    running.stop(PATIENCE);
    figure(
        "dynamodb-long-snapshot",
        format!(
            "a replica of {hours} virtual hours, {count} changes meanwhile, {} items",
            from.len()
        ),
    );
}

#[test]
#[ignore = "make test-long"]
fn dynamodb_checkpoints_stay_small_over_weeks() {
    let options = json!({"seed": 12, "shards": 4, "rotate_every_seconds": 14_400, "split_permille": 100,
        "max_open_shards": 6, "get_records_per_second": 0, "describe_stream_per_second": 0});
    let source = SimulatedDynamo::start(&options, 1);
    source.put("/nodes/1", b"0", None);
    let folder = tempfile::tempdir().unwrap();
    let sink = SqliteDb::at(folder.path().join("dst"));
    let src = source
        .source("20ms")
        .replace("reader_budget: 20", "reader_budget: 1000");
    let yaml = format!(
        "src: {src}\ndst: {}\njournal: {{ enabled: false }}\n",
        sink.yaml()
    );
    let site = TestSite::new("weeks", &yaml);
    let mut running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let days = pick(4, 70);
    let at = pick([2, 4], [7, 70]);
    let mut sizes = Vec::new();
    for day in 1..=days {
        for hour in [4, 8, 12, 16, 20, 24] {
            source.service.advance(4 * 3600);
            source.put(
                &format!("/nodes/{day}"),
                format!("{day}-{hour}").as_bytes(),
                None,
            );
            let told = source.open_shards();
            let follows = || {
                ledger(&sink)
                    .iter()
                    .filter(|shard| told.contains(shard))
                    .count()
                    == told.len()
            };
            site.wait(
                &format!("day {day}: the checkpoint has all open shards"),
                PATIENCE,
                follows,
            );
            if hour % 12 == 0 {
                until_stream_is_read(&site);
            }
        }
        if day % 5 == 2 {
            running.kill();
            running = site.start("run", &[]);
        }
        if at.contains(&day) {
            site.until_caught_up(PATIENCE);
            sizes.push((
                ledger(&sink).len(),
                sink.query("select count(*) from driftless_checkpoint"),
            ));
        }
    }
    assert_eq!(site.status()["gaps"], 0, "{}", site.log());
    running.stop(PATIENCE);
    assert!(sizes[1].0 <= sizes[0].0 * 3 / 2, "{sizes:?}");
    let ended = source.world()["streams"][0]["shards"]
        .as_array()
        .unwrap()
        .len();
    figure(
        "dynamodb-checkpoints",
        format!(
            "{} and {} days: {sizes:?} shards and entries remembered, {ended} listed",
            at[0], at[1]
        ),
    );
}
