//! The program with a DynamoDB that has temporary faults. The simulator injects them, and boto3 reads the result.

use std::time::Duration;

use driftless_testkit::boto::{self, DynamoDb, simulated};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{SqliteDb, TeleportItem, items, now_us};
use serde_json::json;

/// A low rate for each temporary fault.
fn now_and_then() -> serde_json::Value {
    json!({
        "throttle": 60, "internal_error": 30, "lost_request": 20, "lost_answer": 30,
        "transaction_conflict": 60, "unprocessed": 100, "short_page": 100,
    })
}

#[test]
#[ignore = "make test-long"]
fn a_copy_converges_despite_random_temporary_faults() {
    let folder = tempfile::tempdir().unwrap();
    let server = simulated(&json!({"faults": now_and_then(), "write_units_per_second": 600}));
    let source = SqliteDb::create(folder.path().join("src"), &items(800));
    let sink = DynamoDb::absent_at(server, "flaky");
    let site = TestSite::new(
        "dynamodb-flaky",
        &format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml()),
    );
    let running = site.start("run", &[]);
    site.until_caught_up(Duration::from_secs(180));
    let hot = items(40);
    // The faults are random, so the writes go on until enough of them have struck.
    let refused = || {
        server.service.simulate("world", &json!({}))["calls"]["TransactWriteItems"]["refused"]
            .as_u64()
    };
    for (n, item) in (0..)
        .zip(hot.iter().cycle())
        .take_while(|(n, _)| *n < 400 || refused() <= Some(5))
    {
        assert!(
            n < 20_000,
            "too few transactions were refused\n{}",
            site.log()
        );
        source.put(&TeleportItem {
            value: Some(format!("v{n}").into_bytes()),
            ..item.clone()
        });
    }
    for item in items(60).iter().skip(30) {
        source.delete(&item.key);
    }
    site.until_caught_up(Duration::from_secs(120));
    assert!(running.stop(Duration::from_secs(120)).success());
    // boto3 reads the result, and does not retry as often as driftless.
    server.service.simulate(
        "options",
        &json!({"faults": {
        "throttle": 0, "internal_error": 0, "lost_request": 0, "lost_answer": 0, "transaction_conflict": 0,
        "unprocessed": 0, "short_page": 0}, "write_units_per_second": 0}),
    );
    let wanted = boto::lines(&source.dump(now_us()));
    let found = sink.dump(now_us());
    assert!(
        wanted == found,
        "{} items at the source, {} at the destination, or they differ",
        wanted.len(),
        found.len()
    );
    assert_eq!(site.done("verify", &[])["equal"], true);
}

#[test]
fn an_interrupted_table_creation_is_finished_at_the_next_start() {
    let folder = tempfile::tempdir().unwrap();
    let server = simulated(&json!({}));
    let source = SqliteDb::create(folder.path().join("src"), &items(50));
    let sink = DynamoDb::absent_at(server, "halfway");
    let site = TestSite::new(
        "dynamodb-halfway",
        &format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml()),
    );
    let rule =
        json!({"operation": "UpdateTimeToLive", "times": 1_000_000, "fault": "internal_error"});
    server.service.simulate("script", &json!({"rules": [rule]}));
    let running = site.start("run", &[]);
    site.wait(
        "the program tries to enable expiry",
        Duration::from_secs(120),
        || {
            server.service.simulate("world", &json!({}))["calls"]["UpdateTimeToLive"]["all"]
                .as_u64()
                > Some(0)
        },
    );
    running.kill();
    let expiry = |table: &str| {
        let said = server.call("describe_time_to_live", &json!({"TableName": table}));
        said["TimeToLiveDescription"].clone()
    };
    assert_eq!(
        expiry(&sink.table)["TimeToLiveStatus"],
        "DISABLED",
        "{} {}",
        expiry(&sink.table),
        site.log()
    );
    // The response is lost again, and driftless must not set the expiry twice.
    server.service.simulate(
        "script",
        &json!({"clear": true, "rules": [
        {"operation": "UpdateTimeToLive", "times": 1, "fault": "lost_answer"}]}),
    );
    site.done("clone", &[]);
    assert_eq!(expiry(&sink.table)["AttributeName"], "Expires");
    let ours = format!("{}_driftless", sink.table);
    assert!(
        !server
            .items(&ours)
            .iter()
            .any(|item| item["Pipeline"]["S"] == "!made"),
        "the table must be finished"
    );
    // From now on, driftless must not change the settings of the table.
    let off = json!({"TableName": sink.table, "TimeToLiveSpecification": {"Enabled": false, "AttributeName": "Expires"}});
    server.call("update_time_to_live", &off);
    site.done("clone", &[]);
    assert!(
        expiry(&sink.table)["TimeToLiveStatus"] == "DISABLED",
        "{}",
        expiry(&sink.table)
    );
}

#[test]
#[ignore = "make test-long"]
fn an_unfollowed_copy_is_repaired_from_a_table_without_a_stream() {
    // driftless must not enable a stream either.
    let source = DynamoDb::create("mended", &items(30));
    let sink = DynamoDb::absent("mended");
    let site = TestSite::new(
        "dynamodb-mended",
        &format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml()),
    );
    site.done("clone", &[]);
    let copied = sink.dump(now_us());
    sink.put("/extra", b"1");
    sink.delete("/apps/foo");
    assert_eq!(site.run("verify", &[]).code, Some(4));
    let mended = site.done("verify", &["--repair"]);
    assert_eq!(
        (&mended["equal"], &mended["repaired"]),
        (&true.into(), &2.into()),
        "{mended}"
    );
    assert_eq!(sink.dump(now_us()), copied);
}
