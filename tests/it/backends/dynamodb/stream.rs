//! The real program follows a table's stream: records are trimmed, the stream is missing or of the wrong type, and
//! pipelines form a chain. `stream_seeds.rs` has the shards that end and split.

use std::collections::BTreeMap;

use driftless_testkit::boto::{self, DynamoDb, name, server};
use driftless_testkit::program::TestSite;
use driftless_testkit::simulated_dynamodb::{SimulatedDynamo, TABLE};
use driftless_testkit::teleport::{SqliteDb, items, now_us};
use driftless_testkit::test_size::full;
use driftless_testkit::until::PATIENCE;
use serde_json::json;

fn site(name: &str, src: &str, dst: &str) -> TestSite {
    TestSite::new(
        &format!("dynamodb-stream-{name}"),
        &format!("src: {src}\ndst: {dst}\nparallel: 4\n"),
    )
}

/// A side whose records and shard listings are at most a tenth of a second late.
fn settled(yaml: &str) -> String {
    yaml.replace(" }", ", stream_settle: 100ms }")
}

/// The content of a Teleport database, read by `sqlite3` alone: key to value.
fn held(db: &SqliteDb) -> BTreeMap<String, Vec<u8>> {
    let text = |hex: &str| {
        (0..hex.len() / 2)
            .map(|at| u8::from_str_radix(&hex[2 * at..2 * at + 2], 16).unwrap())
            .collect()
    };
    let line = |line: String| {
        let mut parts = line.split(' ');
        let key = parts.next().unwrap();
        let value = parts.next().unwrap();
        (
            String::from_utf8(text(key)).unwrap(),
            text(if value == "-" { "" } else { value }),
        )
    };
    db.dump(now_us()).into_iter().map(line).collect()
}

fn assert_equal(source: &SimulatedDynamo, sink: &SqliteDb) {
    let from = source.items();
    let to = held(sink);
    let differ: Vec<_> = from
        .keys()
        .chain(to.keys())
        .filter(|key| from.get(*key) != to.get(*key))
        .take(5)
        .collect();
    assert!(
        differ.is_empty(),
        "{} items and {}; these differ: {differ:?}",
        from.len(),
        to.len()
    );
}

/// The end of a stream is known only after `stream_settle`. A resync that waits for it at each page takes hours.
#[test]
#[ignore = "make test-long"]
fn a_resync_of_many_pages_does_not_wait_at_each_page() {
    let source = SimulatedDynamo::start(&json!({"seed": 3, "get_records_per_second": 0}), 1);
    for n in 0..800 {
        source.put(&format!("/nodes/{n}"), &[b'x'; 10_000], None);
    }
    let folder = tempfile::tempdir().unwrap();
    let sink = SqliteDb::at(folder.path().join("dst"));
    // A page has a quarter of a MiB, so both scans together read more than sixty pages.
    let yaml = format!(
        "src: {}\ndst: {}\nmemory: 40MiB\n",
        source.source("2s"),
        sink.yaml()
    );
    let site = TestSite::new("dynamodb-stream-healed", &yaml);
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    running.kill();
    source.delete("/nodes/7");
    source.put("/nodes/700", b"1", None);
    source.service.advance(25 * 3600);
    let begun = std::time::Instant::now();
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let seconds = begun.elapsed().as_secs();
    assert_equal(&source, &sink);
    assert_eq!(site.status()["gaps"], 1);
    running.stop(PATIENCE);
    driftless_testkit::test_size::figure("dynamodb-resync", format!("{seconds} s"));
    assert!(!full() || seconds < 50, "the resync took {seconds} s");
}

#[test]
#[ignore = "make test-long"]
fn spiceai_10754_an_outdated_checkpoint_causes_only_one_gap() {
    let source = SimulatedDynamo::start(&json!({"seed": 5, "get_records_per_second": 0}), 1);
    source.put("/a", b"1", None);
    let folder = tempfile::tempdir().unwrap();
    let sink = SqliteDb::at(folder.path().join("dst"));
    let site = site("too-old", &source.source("100ms"), &sink.yaml());
    for gaps in [0, 1, 0] {
        let running = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        assert_equal(&source, &sink);
        assert_eq!(site.status()["gaps"], gaps);
        running.kill();
        source.put(&format!("/{gaps}"), b"2", None);
        if gaps == 0 {
            source.service.advance(25 * 3600);
        }
    }
}

/// driftless changes the settings of a source table only if `manage` allows it.
#[test]
#[ignore = "make test-long"]
fn manage_stream_enables_a_missing_stream() {
    let source = SimulatedDynamo::start(&json!({"seed": 6, "get_records_per_second": 0}), 1);
    source.put("/a", b"1", None);
    let off = json!({"TableName": TABLE, "StreamSpecification": {"StreamEnabled": false}});
    assert_eq!(source.service.call("UpdateTable", &off).status, 200);
    let folder = tempfile::tempdir().unwrap();
    let sink = SqliteDb::at(folder.path().join("dst"));
    let yaml = format!("src: {}\ndst: {}\n", source.source("100ms"), sink.yaml());
    let refused = TestSite::new("dynamodb-stream-unmanaged", &yaml).run("run", &[]);
    assert_eq!(refused.code, Some(2), "{}", refused.stderr);
    assert!(
        refused.stderr.contains("manage: { stream: true }"),
        "{}",
        refused.stderr
    );
    let site = TestSite::new(
        "dynamodb-stream-managed",
        &format!("{yaml}manage: {{ stream: true }}\n"),
    );
    assert!(
        site.run("check", &["-v"])
            .stdout
            .contains("`run` turns on a stream")
    );
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.put("/b", b"1", None);
    site.until_caught_up(PATIENCE);
    assert_equal(&source, &sink);
    assert_eq!(site.status()["gaps"], 0);
    running.stop(PATIENCE);
    assert_eq!(
        source.world()["streams"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|stream| stream["ended"].is_null())
            .count(),
        1
    );
}

fn with_stream(db: &DynamoDb, view: &str) {
    let stream = json!({"StreamEnabled": true, "StreamViewType": view});
    server().call(
        "update_table",
        &json!({"TableName": db.table, "StreamSpecification": stream}),
    );
}

#[test]
#[ignore = "make test-long"]
fn changes_pass_through_two_chained_pipelines() {
    let source = DynamoDb::create("followed", &items(500));
    with_stream(&source, "NEW_AND_OLD_IMAGES");
    let middle = DynamoDb::absent("middle");
    let folder = tempfile::tempdir().unwrap();
    let site = site("local", &settled(&source.yaml()), &middle.yaml());
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_eq!(source.dump(now_us()), middle.dump(now_us()));
    // The destination table has its own stream, which a second pipeline follows.
    let sink = SqliteDb::at(folder.path().join("dst"));
    let second = self::site("local-second", &settled(&middle.yaml()), &sink.yaml());
    let follows = second.start("run", &[]);
    second.until_caught_up(PATIENCE);
    for n in 0..150 {
        source.put(&format!("/apps/foo-{}", n % 40), n.to_string().as_bytes());
        if n % 9 == 0 {
            source.delete(&format!("/apps/foo-{}", n % 40));
        }
    }
    site.until_caught_up(PATIENCE);
    assert_eq!(source.dump(now_us()), middle.dump(now_us()));
    second.until_caught_up(PATIENCE);
    assert_eq!(middle.dump(now_us()), boto::lines(&sink.dump(now_us())));
    let verified = second.done("verify", &[]);
    assert_eq!(
        (verified["equal"].as_bool(), verified["live"].as_bool()),
        (Some(true), Some(true)),
        "{verified}"
    );
    assert_ne!(
        verified["head"], "",
        "`verify` requests the head from the running process"
    );
    running.kill();
    source.put("/apps/after", b"1");
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_eq!(source.dump(now_us()), middle.dump(now_us()));
    assert_eq!(site.status()["gaps"], 0);
    running.stop(PATIENCE);
    follows.stop(PATIENCE);
}

#[test]
#[ignore = "make test-long"]
fn a_stream_without_new_images_is_refused() {
    for view in ["KEYS_ONLY", "OLD_IMAGE"] {
        let source = DynamoDb::create("views", &items(30));
        with_stream(&source, view);
        let site = site(
            "views",
            &source.yaml(),
            &DynamoDb::absent("unviewed").yaml(),
        );
        let refused = site.run("run", &[]);
        assert_eq!(refused.code, Some(2), "{}", refused.stderr);
        let said = format!("is of type {view}, which lacks the new state of items");
        assert!(refused.stderr.contains(&said), "{}", refused.stderr);
        let checked = site.run("check", &["-v"]);
        assert!(
            checked.code == Some(1) && checked.stdout.contains(&said),
            "{}",
            checked.stdout
        );
    }
}

/// The client cannot parse an empty map in the stream of DynamoDB Local. Global tables (version 2017) keep attributes
/// of their own in each item, and driftless must leave those to each table:
/// <https://github.com/silvermine/dynamodb-table-sync/pull/5>
#[test]
#[ignore = "make test-long"]
fn raw_tables_are_followed_and_repaired_without_global_table_attributes() {
    let from = name("maps");
    let to = name("maps");
    server().call(
        "create_table",
        &json!({
            "TableName": from, "BillingMode": "PAY_PER_REQUEST",
            "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "S"}],
            "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}],
            "StreamSpecification": {"StreamEnabled": true, "StreamViewType": "NEW_IMAGE"},
        }),
    );
    let put = |table: &str, id: &str, region: &str| {
        server().call(
            "put_item",
            &json!({"TableName": table, "Item": {
                "id": {"S": id}, "empty": {"M": {}}, "list": {"L": [{"M": {}}, {"M": {"x": {"M": {}}}}, {"L": []}]},
                "aws:rep:deleting": {"BOOL": false}, "aws:rep:updateregion": {"S": region},
                "aws:rep:updatetime": {"N": "1700000000.1"},
            }}),
        );
    };
    let raw = |table: &str| server().yaml(table).replace(" }", ", layout: raw }");
    let site = site("maps", &settled(&raw(&from)), &raw(&to));
    put(&from, "copied", "eu-west-1");
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    put(&from, "followed", "eu-west-1");
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());
    let items = server().items(&to);
    assert_eq!(items.len(), 2);
    for item in &items {
        assert_eq!(
            item["list"],
            json!({"L": [{"M": {}}, {"M": {"x": {"M": {}}}}, {"L": []}]})
        );
        assert!(item.get("aws:rep:updateregion").is_none(), "{item}");
    }
    // Simulates the attributes that the destination's own replication writes.
    put(&to, "copied", "us-east-1");
    server().call(
        "delete_item",
        &json!({"TableName": to, "Key": {"id": {"S": "followed"}}}),
    );
    put(&to, "extra", "us-east-1");
    let repair = site.start("verify", &["--repair"]);
    assert!(repair.ended(PATIENCE).success(), "{}", site.log());
    let mut left: Vec<_> = server()
        .items(&to)
        .iter()
        .map(|item| item["id"]["S"].to_string())
        .collect();
    left.sort();
    assert_eq!(left, ["\"copied\"", "\"followed\""]);
}
