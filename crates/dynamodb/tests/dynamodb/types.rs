//! Updates of every attribute type reach a destination as whole items.

use std::sync::Arc;

use driftless_core::error::ErrorKind;
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangeSelection, DataLayout, LaneClaim, LaneCommit, OwnerId, PipelineId,
    StoredPipelineSettings,
};
use driftless_core::row_store::RowStore as _;
use driftless_core::sink::Sink as _;
use driftless_dynamodb::{DynamoPipelineSide, DynamoSink, DynamoStore, DynamoTableClient};
use driftless_testkit::boto::name;
use driftless_testkit::dynamodb_attributes::{item, put_at, servers, sorted_at, table};
use serde_json::json;

use super::writing::blocking;
use crate::options_at;

/// A commit of the key's current row at the source, as the stream would deliver it: the whole item, or a delete.
async fn told(store: &DynamoStore, key: &[u8], number: u64) -> Arc<LaneCommit> {
    let table = store.tables().await.unwrap().remove(0);
    let mut batch = store
        .get(&table, &[key], ChangeBatch::unpooled())
        .await
        .unwrap();
    if batch.is_empty() {
        let index = batch.table(&table);
        batch.push(ChangeOp::Delete, false, index, key, b"", 0);
    }
    let batch = Arc::new(batch);
    let mut changes = ChangeSelection::default();
    let held = changes.hold(&batch);
    changes.pick(held, 0);
    Arc::new(LaneCommit {
        number,
        changes,
        forget: vec![],
        upto: [].into_iter().collect(),
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn every_update_is_copied_as_the_whole_item() {
    for (at, server) in blocking(servers).await {
        let from = name("changed");
        let to = name("changed");
        let options = |role, table: &str| {
            let mut options = options_at(server, role, table);
            options.layout = DataLayout::Raw;
            DynamoTableClient::new(&options)
        };
        let made = from.clone();
        let key = json!({"h": {"N": "1.50"}, "r": {"B": {"bytes": "AP8="}}});
        let whole = item(&key["h"], &key["r"], 1);
        blocking(move || {
            table(server, &made, "N", "B");
            put_at(server, &made, &[whole]);
        })
        .await;
        let store = DynamoStore::new(&options(DynamoPipelineSide::Source, &from));
        let sink = DynamoSink::new(&options(DynamoPipelineSide::Sink, &to));
        let scope = StoredPipelineSettings {
            layout: "raw".into(),
            extent: String::new(),
            lanes: 1,
            history: None,
        };
        let claim = LaneClaim {
            pipeline: PipelineId::new("changed"),
            lane: 0,
            owner: OwnerId("test".into()),
            scope,
            seen_epoch: None,
            seen_commit: None,
            foreign: false,
        };
        let (_, mut writer) = sink.claim(&claim).await.unwrap();
        let tables = store.tables().await.unwrap();
        // The first call creates the table and then fails, because the table takes only smaller commits than
        // announced before.
        assert_eq!(
            sink.prepare(&tables, true).await.unwrap_err().kind(),
            ErrorKind::Transient
        );
        sink.prepare(&tables, true).await.unwrap();
        let mut key_bytes = Vec::new();
        let updates = [
            // The first update changes only the expiry, as a keep-alive does. The second one drops a digit and adds
            // a trailing zero.
            json!({"UpdateExpression": "SET #a = :a", "ExpressionAttributeNames": {"#a": "until"}, "ExpressionAttributeValues": {":a": {"N": "4102444801"}}}),
            json!({"UpdateExpression": "SET #a = :a", "ExpressionAttributeNames": {"#a": "number"}, "ExpressionAttributeValues": {":a": {"N": "3.1415926535897932384626433832795028840"}}}),
            json!({"UpdateExpression": "ADD #a :a", "ExpressionAttributeNames": {"#a": "numbers"}, "ExpressionAttributeValues": {":a": {"NS": ["-9.9999999999999999999999999999999999999E+125"]}}}),
            json!({"UpdateExpression": "DELETE #a :a", "ExpressionAttributeNames": {"#a": "texts"}, "ExpressionAttributeValues": {":a": {"SS": ["", "a"]}}}),
            json!({"UpdateExpression": "SET #a.#b.#c[1] = :a REMOVE #d", "ExpressionAttributeNames": {"#a": "map", "#b": "inner", "#c": "list", "#d": "null"}, "ExpressionAttributeValues": {":a": {"BS": [{"bytes": ""}, {"bytes": "AP8="}]}}}),
            json!({"UpdateExpression": "REMOVE #a SET #b = :b", "ExpressionAttributeNames": {"#a": "until", "#b": "gr"}, "ExpressionAttributeValues": {":b": {"B": {"bytes": "/w=="}}}}),
        ];
        let mut number = 0;
        let steps = std::iter::once(None).chain(updates.into_iter().map(Some));
        for update in steps {
            if let Some(mut update) = update {
                update["TableName"] = json!(from);
                update["Key"] = key.clone();
                blocking(move || server.call("update_item", &update)).await;
            }
            if key_bytes.is_empty() {
                key_bytes = first_key(&store).await;
            }
            number += 1;
            writer
                .commit(told(&store, &key_bytes, number).await)
                .await
                .unwrap();
            let one = from.clone();
            let other = to.clone();
            let (source, copy) =
                blocking(move || (sorted_at(server, &one), sorted_at(server, &other))).await;
            assert_eq!(source, copy, "{at}, change {number}");
            assert_eq!(copy.len(), 1);
        }
        let gone = json!({"TableName": from, "Key": key});
        blocking(move || server.call("delete_item", &gone)).await;
        writer
            .commit(told(&store, &key_bytes, number + 1).await)
            .await
            .unwrap();
        assert!(
            blocking(move || sorted_at(server, &to)).await.is_empty(),
            "{at}"
        );
    }
}

async fn first_key(store: &DynamoStore) -> Vec<u8> {
    let range = store.ranges(1).await.unwrap().remove(0);
    let mut page = ChangeBatch::unpooled();
    page.begin(
        &driftless_core::model::PartitionId::new("!scan"),
        driftless_core::model::Position::Start,
        driftless_core::model::ChangePositionScheme::Key,
    );
    let page = store
        .scan(
            &range,
            &driftless_core::model::Position::Start,
            page,
            1 << 20,
        )
        .await
        .unwrap();
    page.row(0).key.to_vec()
}
