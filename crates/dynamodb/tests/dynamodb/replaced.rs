//! A claim notices that the destination table is no longer the one that its record describes.

use driftless_core::model::{CheckpointMarker, DataLayout, PartitionId};
use driftless_core::row_store::RowStore as _;
use driftless_core::sink::Sink as _;
use driftless_dynamodb::{DynamoPipelineSide, DynamoSink, DynamoStore, DynamoTableClient};
use driftless_testkit::boto::{name, server};
use serde_json::json;

use super::writing::{blocking, claim, commit};
use crate::options_at;

#[tokio::test(flavor = "multi_thread")]
async fn the_replacement_of_a_raw_table_created_after_the_claim_is_detected() {
    let from = name("raw-from");
    let to = name("raw-to");
    let made = from.clone();
    blocking(move || server().teleport(&made)).await;
    let side = |role, table: &str| {
        let options = options_at(server(), role, table);
        DynamoTableClient::new(&driftless_dynamodb::DynamoOptions {
            layout: DataLayout::Raw,
            ..options
        })
    };
    let tables = DynamoStore::new(&side(DynamoPipelineSide::Source, &from))
        .tables()
        .await
        .unwrap();
    let sink = DynamoSink::new(&side(DynamoPipelineSide::Sink, &to));
    let (_, mut writer) = sink.claim(&claim("raw", None)).await.unwrap();
    sink.prepare(&tables, true).await.unwrap();
    writer.commit(commit(1, &[])).await.unwrap();
    let replaced = async |seen: u64| {
        let (record, _) = sink.claim(&claim("raw", Some(seen))).await.unwrap();
        let is_replaced = record.checkpoint.names(&CheckpointMarker::Replaced.id());
        assert_ne!(
            record.checkpoint.names(&PartitionId::new("p")),
            is_replaced,
            "positions go with their table"
        );
        is_replaced
    };
    assert!(!replaced(1).await);
    blocking(move || server().call("delete_table", &json!({"TableName": to}))).await;
    assert!(replaced(2).await);
    assert!(replaced(3).await, "the mark stays until a resync");
}
