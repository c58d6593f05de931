//! Several lanes into one table: each key stays in order across kills and changes of the lane count.

use std::collections::BTreeMap;
use std::time::Duration;

use aws_sdk_dynamodbstreams::types::{AttributeValue, ShardIteratorType};
use driftless_testkit::boto::{DynamoDb, lines, simulated};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{items, now_us};
use driftless_testkit::test_size::{figure, pick};
use driftless_testkit::until::PATIENCE;
use serde_json::json;

use crate::support::route_side::{ClusterWorkload, RouteSide};

/// All values of each key, in order, from the table's own stream. `None` is a delete.
async fn history(sink: &DynamoDb) -> BTreeMap<String, Vec<Option<String>>> {
    let client = sink.server.service.streams();
    let arn = client
        .list_streams()
        .table_name(&sink.table)
        .send()
        .await
        .unwrap()
        .streams()[0]
        .stream_arn()
        .unwrap()
        .to_owned();
    let described = client
        .describe_stream()
        .stream_arn(&arn)
        .send()
        .await
        .unwrap()
        .stream_description
        .unwrap();
    let mut all: BTreeMap<String, Vec<Option<String>>> = BTreeMap::new();
    for shard in described.shards() {
        let iterator = client
            .get_shard_iterator()
            .stream_arn(&arn)
            .shard_id(shard.shard_id().unwrap());
        let mut next = iterator
            .shard_iterator_type(ShardIteratorType::TrimHorizon)
            .send()
            .await
            .unwrap()
            .shard_iterator;
        while let Some(iterator) = next.take() {
            let page = client
                .get_records()
                .shard_iterator(iterator)
                .send()
                .await
                .unwrap();
            for record in page.records() {
                let record = record.dynamodb().unwrap();
                let text = |value: &AttributeValue| {
                    String::from_utf8_lossy(value.as_b().unwrap().as_ref()).into_owned()
                };
                let key = record.keys().unwrap()["FullPath"].as_s().unwrap().clone();
                all.entry(key).or_default().push(
                    record
                        .new_image()
                        .and_then(|image| image.get("Value"))
                        .map(text),
                );
            }
            next = page
                .next_shard_iterator
                .filter(|_| !page.records.unwrap_or_default().is_empty());
        }
    }
    all
}

/// Fails if any key was ever written out of order. Returns the number of versions seen.
fn assert_in_order(history: &BTreeMap<String, Vec<Option<String>>>) -> usize {
    let mut seen = 0;
    for (key, values) in history
        .iter()
        .filter(|(key, _)| key.starts_with("teleport/hot/"))
    {
        let versions: Vec<&String> = values.iter().flatten().collect();
        assert!(
            versions.is_sorted(),
            "{key} returned to an older value: {versions:?}"
        );
        seen += versions.len();
    }
    // These keys are written once, and some of them are then removed once.
    for (key, values) in history
        .iter()
        .filter(|(key, _)| key.starts_with("teleport/once/"))
    {
        let put = values.iter().position(Option::is_some);
        let removed = values.iter().position(Option::is_none);
        assert!(
            removed.is_none_or(|removed| removed + 1 == values.len() && Some(removed) > put),
            "{key}: {values:?}"
        );
    }
    seen
}

fn records(sink: &DynamoDb) -> usize {
    let ours = sink.server.items(&format!("{}_driftless", sink.table));
    ours.iter()
        .filter(|item| item["Record"]["S"].as_str().unwrap().starts_with("lane/"))
        .count()
}

#[test]
#[ignore = "make test-long"]
fn no_key_goes_back_across_kills_and_changes_of_lane_count() {
    let folder = tempfile::tempdir().unwrap();
    let server = simulated(&json!({"get_records_per_second": 0}));
    let source = RouteSide::sqlite(&folder.path().join("src"), Some(&items(400)));
    let sink = DynamoDb::absent_at(server, "lanes");
    let yaml = |lanes: u16| {
        format!(
            "src: {}\ndst: {}\nlanes: {lanes}\n",
            source.yaml(),
            sink.yaml()
        )
    };
    let site = TestSite::new("dynamodb-lanes", &yaml(4));
    let mut running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_eq!(records(&sink), 4);
    let writer = ClusterWorkload::start(&source, Duration::from_millis(2));
    let mut written = 0;
    let more = |than: u64| {
        while writer.versions.load(std::sync::atomic::Ordering::Relaxed) < than {
            std::thread::sleep(Duration::from_millis(3));
        }
    };
    for kill in 0..pick(4, 40) {
        written += 60 + 13 * (kill % 7);
        more(written);
        running.kill();
        running = site.start("run", &[]);
    }
    let has = |lanes: u16| {
        site.wait(
            "the stream has the configured number of lanes",
            PATIENCE,
            || records(&sink) == usize::from(lanes),
        );
    };
    // The lane count changes after a clean stop, while the source stays busy.
    for lanes in [1, 3, 2] {
        written += 80;
        more(written);
        assert!(running.stop(PATIENCE).success(), "{}", site.log());
        site.configure(&yaml(lanes));
        running = site.start("run", &[]);
        has(lanes);
    }
    // After a kill, the lanes have different checkpoints.
    for lanes in [4, 2] {
        written += 80;
        more(written);
        running.kill();
        site.configure(&yaml(lanes));
        running = site.start("run", &[]);
        has(lanes);
    }
    let versions = writer.finish();
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success(), "{}", site.log());
    let now = now_us();
    assert!(lines(&source.dump(now)) == sink.dump(now));
    // Each change resyncs, but no change of the source is lost.
    assert!(!site.log().contains("gap:"), "{}", site.log());
    let history = tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(history(&sink));
    let seen = assert_in_order(&history);
    assert!(
        seen > 50,
        "the test saw too few versions to prove anything: {seen}"
    );
    figure(
        "dynamodb-lanes",
        format!(
            "4 lanes, {} kills, then 1, 3 and 2 lanes, and 4 and 2 after kills: {versions} versions written, {seen} of \
             them at the table, none went back, equal",
            pick(4, 40)
        ),
    );
}

#[test]
#[ignore = "make test-long"]
fn a_stream_keeps_its_lane_count_with_lanes_auto() {
    let source = DynamoDb::create("auto-lanes", &items(30));
    for (begun, has) in [("lanes: 3\n", 3), ("", 4)] {
        let sink = DynamoDb::absent("auto-lanes");
        let yaml = |lanes: &str| format!("src: {}\ndst: {}\n{lanes}", source.yaml(), sink.yaml());
        let site = TestSite::new("dynamodb-auto-lanes", &yaml(begun));
        site.done("clone", &[]);
        assert_eq!(records(&sink), has);
        site.configure(&yaml("lanes: auto\n"));
        site.done("clone", &[]);
        assert_eq!(records(&sink), has);
        assert_eq!(source.dump(now_us()), sink.dump(now_us()));
    }
}

#[test]
fn lanes_share_the_write_units_of_a_partition() {
    let site = TestSite::new("dynamodb-budget", "");
    let server = simulated(&json!({"write_units_per_second": 1000}));
    let source = RouteSide::sqlite(&site.folder().join("src"), Some(&items(2_500)));
    let sink = RouteSide::dynamo(server, "budget", None);
    site.configure(&format!(
        "src: {}\ndst: {}\nlanes: 8\n",
        source.yaml(),
        sink.yaml()
    ));
    site.done("clone", &[]);
    source.assert_in(&sink);
    let calls = &server.service.simulate("world", &json!({}))["calls"]["TransactWriteItems"];
    figure("dynamodb-budget", format!("{calls}"));
    assert!(calls["refused"].as_u64().unwrap() <= 16, "{calls}");

    // Only now, because `check` tries its rights with transactions that must be refused.
    let cost = site.run("check", &[]).stdout;
    assert!(cost.contains("the replica costs about $"), "{cost}");
}

/// A pipeline of 24 items into a table that is provisioned with 40 write units, and serves `served` without a burst.
fn small_table(served: u32) -> (TestSite, RouteSide, RouteSide) {
    let site = TestSite::new(&format!("dynamodb-small-{served}"), "");
    let source = RouteSide::sqlite(&site.folder().join("src"), Some(&[]));
    (0..24).for_each(|n| source.set(&format!("/apps/{n}"), &"x".repeat(1_100)));
    let sink = RouteSide::dynamo(
        simulated(&json!({"write_units_per_second": served})),
        "small",
        None,
    );
    let dst = sink.yaml().replace(
        " }",
        ", billing_mode: provisioned, read_capacity_units: 99, write_capacity_units: 40 }",
    );
    site.configure(&format!("src: {}\ndst: {dst}\nlanes: 1\n", source.yaml()));
    (site, source, sink)
}

#[test]
fn a_commit_fits_the_write_units_of_one_second() {
    let (site, source, sink) = small_table(40);
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.assert_in(&sink);
}

#[test]
#[ignore = "make test-long"]
fn a_table_that_takes_no_commit_says_why_and_holds_up_no_stop() {
    // One unit is too little even for the claim.
    for served in [20, 1] {
        let (site, _source, _sink) = small_table(served);
        site.timing("stop_grace=1s");
        let running = site.start("run", &[]);
        site.until("the refusal is shown", Duration::from_secs(25), |status| {
            status.to_string().contains("capacity")
        });
        running.stop(Duration::from_secs(25));
    }
}
