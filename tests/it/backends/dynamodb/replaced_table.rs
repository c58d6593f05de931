//! A destination table that was removed, or restored from a backup under the same name. The stream's checkpoint is in
//! another table and still exists. Also a source table whose stream was replaced.

use driftless_testkit::boto::{DynamoDb, lines, simulated};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{SqliteDb, TeleportItem, items, now_us};
use driftless_testkit::until::PATIENCE;
use serde_json::{Value, json};

const GAP: &str = "gap: the replica lacks changes";

/// Replaces the table with another one of the same name, which holds these items. `None` only deletes the table.
fn replace(sink: &DynamoDb, held: Option<&[Value]>) {
    sink.server
        .call("delete_table", &json!({"TableName": sink.table}));
    let Some(held) = held else { return };
    sink.server.teleport(&sink.table);
    for item in held {
        sink.server
            .call("put_item", &json!({"TableName": sink.table, "Item": item}));
    }
}

#[test]
#[ignore = "make test-long"]
fn a_removed_or_restored_table_is_a_gap_and_is_resynced() {
    let folder = tempfile::tempdir().unwrap();
    let all = items(40);
    let source = SqliteDb::create(folder.path().join("src"), &all);
    let sink = DynamoDb::absent("replaced");
    let site = TestSite::new(
        "dynamodb-replaced",
        &format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml()),
    );
    let put = |item: &TeleportItem, value: &str| {
        source.put(&TeleportItem {
            value: Some(value.into()),
            ..item.clone()
        })
    };
    let follow = |gaps: usize| {
        let running = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        assert!(running.stop(PATIENCE).success(), "{}", site.log());
        assert!(
            lines(&source.dump(now_us())) == sink.dump(now_us()),
            "{}",
            site.log()
        );
        assert_eq!(site.log().matches(GAP).count(), gaps, "{}", site.log());
    };
    follow(0);
    let backup = sink.server.items(&sink.table);
    // These changes reach the destination after the backup, so the backup lacks them.
    put(&all[3], "after the backup");
    source.delete(&all[4].key);
    follow(0);
    replace(&sink, Some(&backup));
    follow(1);
    replace(&sink, None);
    put(&all[5], "while the table is not there");
    follow(2);
    // The gap was reported once and does not come back.
    follow(2);
}

#[test]
#[ignore = "make test-long"]
fn a_table_that_is_replaced_under_a_running_process_is_resynced() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(40));
    let sink = DynamoDb::absent("replaced-live");
    let yaml = format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml());
    let site = TestSite::new("dynamodb-replaced-live", &yaml);
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    let older = sink.server.items(&sink.table);
    replace(&sink, Some(&older[..10]));
    site.wait("the new table has every item", PATIENCE, || {
        lines(&source.dump(now_us())) == sink.dump(now_us())
    });
}

#[test]
#[ignore = "make test-long"]
fn changes_made_while_the_stream_was_off_are_resynced() {
    let folder = tempfile::tempdir().unwrap();
    let source = DynamoDb::create("switched-off", &items(40));
    let sink = SqliteDb::at(folder.path().join("dst"));
    source.stream(true);
    let site = TestSite::new(
        "dynamodb-off",
        &format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml()),
    );
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.stream(false);
    source.put("/apps/while-it-is-off", b"1");
    site.until(
        "the status reports the missing stream",
        PATIENCE,
        |status| {
            status["reason"]
                .as_str()
                .unwrap()
                .contains("it has no stream")
        },
    );
    source.stream(true);
    site.until_caught_up(PATIENCE);
    assert_eq!(
        lines(&sink.dump(now_us())),
        source.dump(now_us()),
        "{}",
        site.log()
    );
    assert_eq!(site.log().matches(GAP).count(), 1, "{}", site.log());
    assert!(running.stop(PATIENCE).success());
}

#[test]
#[ignore = "make test-long"]
fn tables_that_are_not_found_for_a_while_end_no_process() {
    let folder = tempfile::tempdir().unwrap();
    let all = items(10);
    let source = SqliteDb::create(folder.path().join("src"), &all[1..]);
    let server = simulated(&json!({}));
    let sink = DynamoDb::absent_at(server, "not-found");
    let site = TestSite::new(
        "not-found",
        &format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml()),
    );
    let mut running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    server.service.simulate(
        "script",
        &json!({"rules": [{"fault": "not_found", "times": 100_000}]}),
    );
    source.put(&all[0]);
    site.wait("the process has noticed", PATIENCE, || {
        !running.is_running() || site.log().contains("not found any more")
    });
    assert!(running.is_running(), "{}", site.log());

    server
        .service
        .simulate("script", &json!({"rules": [], "clear": true}));
    site.until_caught_up(PATIENCE);
    assert!(sink.dump(now_us()) == lines(&source.dump(now_us())));
}
