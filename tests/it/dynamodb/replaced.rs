//! A destination table that was removed, or restored from a backup under the same name. The stream's checkpoint is in
//! another table and still exists. Also a source table whose stream was replaced.

use driftless::backends::dynamodb::{Access, DynamoSink, DynamoStore, Role};
use driftless::model::{Layout, PartitionId, StreamId, StreamMark};
use driftless::sink::Sink as _;
use driftless::store::Store as _;
use serde_json::{Value, json};

use super::writing::{blocking, claim, commit};
use crate::support::boto::{DynamoDb, lines, name, server};
use crate::support::program::Site;
use crate::support::teleport::{Item, SqliteDb, items, now_us};
use crate::support::until::PATIENCE;

const GAP: &str = "gap: the copy lacks changes";

/// Replaces the table with another one of the same name, which holds these items. `None` only deletes the table.
fn replace(sink: &DynamoDb, held: Option<&[Value]>) {
    sink.server.call("delete_table", &json!({"TableName": sink.table}));
    let Some(held) = held else { return };
    sink.server.teleport(&sink.table);
    for item in held {
        sink.server.call("put_item", &json!({"TableName": sink.table, "Item": item}));
    }
}

#[test]
#[ignore = "make test-long"]
fn a_removed_or_restored_table_is_a_gap_and_is_resynced() {
    let folder = tempfile::tempdir().unwrap();
    let all = items(40);
    let source = SqliteDb::create(folder.path().join("src"), &all);
    let sink = DynamoDb::absent("replaced");
    let site = Site::new("dynamodb-replaced", &format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml()));
    let put = |item: &Item, value: &str| source.put(&Item { value: Some(value.into()), ..item.clone() });
    let follow = |gaps: usize| {
        let running = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        assert!(running.stop(PATIENCE).success(), "{}", site.log());
        assert!(lines(&source.dump(now_us())) == sink.dump(now_us()), "{}", site.log());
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
fn changes_made_while_the_stream_was_off_are_resynced() {
    let folder = tempfile::tempdir().unwrap();
    let (source, sink) = (DynamoDb::create("switched-off", &items(40)), SqliteDb::at(folder.path().join("dst")));
    source.stream(true);
    let site = Site::new("dynamodb-off", &format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml()));
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.stream(false);
    source.put("/apps/while-it-is-off", b"1");
    site.until("the status reports the missing stream", PATIENCE, |status| {
        status["reason"].as_str().unwrap().contains("it has no stream")
    });
    source.stream(true);
    site.until_caught_up(PATIENCE);
    assert_eq!(lines(&sink.dump(now_us())), source.dump(now_us()), "{}", site.log());
    assert_eq!(site.log().matches(GAP).count(), 1, "{}", site.log());
    assert!(running.stop(PATIENCE).success());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_replacement_of_a_raw_table_created_after_the_claim_is_detected() {
    let (from, to) = (name("raw-from"), name("raw-to"));
    let made = from.clone();
    blocking(move || server().teleport(&made)).await;
    let side = |role, table: &str| {
        let options = server().options(role, table);
        Access::new(&driftless::backends::dynamodb::Options { layout: Layout::Raw, ..options })
    };
    let tables = DynamoStore::new(&side(Role::Source, &from)).tables().await.unwrap();
    let sink = DynamoSink::new(&side(Role::Sink, &to));
    let (_, mut writer) = sink.claim(&claim("raw", None)).await.unwrap();
    sink.prepare(&tables, true).await.unwrap();
    writer.commit(commit(1, &[])).await.unwrap();
    let replaced = async |seen: u64| {
        let (record, _) = sink.claim(&claim("raw", Some(seen))).await.unwrap();
        assert!(record.checkpoint.names(&PartitionId::new("p")), "a new claim keeps the positions");
        record.checkpoint.names(&StreamMark::Replaced.id())
    };
    assert!(!replaced(1).await);
    blocking(move || server().call("delete_table", &json!({"TableName": to}))).await;
    assert!(replaced(2).await);
    assert!(replaced(3).await, "the mark stays until a resync");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_record_without_a_table_id_is_accepted() {
    let table = name("old-record");
    let sink = DynamoSink::new(&Access::new(&server().options(Role::Sink, &table)));
    let (_, mut writer) = sink.claim(&claim("old", None)).await.unwrap();
    writer.commit(commit(1, &[])).await.unwrap();
    let key = json!({"Stream": {"S": "old"}, "Record": {"S": "stream"}});
    let ours = format!("{table}_driftless");
    let older = json!({"TableName": ours, "Key": key, "UpdateExpression": "REMOVE TableId"});
    let held = json!({"TableName": ours, "Key": {"Stream": {"S": "!held"}, "Record": {"S": table}}});
    blocking(move || {
        server().call("update_item", &older);
        server().call("delete_item", &held);
    })
    .await;
    let (record, _) = sink.claim(&claim("old", Some(1))).await.unwrap();
    assert!(!record.checkpoint.names(&StreamMark::Replaced.id()));
    let seen = sink.inspect(&StreamId::new("old")).await.unwrap().unwrap();
    sink.forget(&StreamId::new("old"), &seen).await.unwrap();
    assert!(blocking(move || server().items(&format!("{table}_driftless"))).await.is_empty());
}
