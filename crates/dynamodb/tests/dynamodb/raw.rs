//! Scans of any table, and the limits of a commit to one.

use driftless_core::error::ErrorKind;
use driftless_core::model::{ChangeBatch, ChangePositionScheme, DataLayout, PartitionId, Position};
use driftless_core::row_store::RowStore as _;
use driftless_core::sink::Sink as _;
use driftless_dynamodb::{DynamoPipelineSide, DynamoSink, DynamoStore, DynamoTableClient};
use driftless_testkit::boto::{name, server};
use driftless_testkit::dynamodb_attributes::{audit, event, put};
use driftless_testkit::test_size::pick;

use super::writing::{blocking, claim};
use crate::options_at;

#[tokio::test(flavor = "multi_thread")]
async fn commit_limits_shrink_after_the_table_was_created() {
    let from = name("events");
    let to = name("events");
    let made = from.clone();
    blocking(move || audit(&made)).await;
    let side = |role, table: &str| {
        DynamoTableClient::new(&driftless_dynamodb::DynamoOptions {
            layout: DataLayout::Raw,
            ..options_at(server(), role, table)
        })
    };
    let tables = DynamoStore::new(&side(DynamoPipelineSide::Source, &from))
        .tables()
        .await
        .unwrap();
    let sink = DynamoSink::new(&side(DynamoPipelineSide::Sink, &to));
    drop(sink.claim(&claim("fitting", None)).await.unwrap());
    let before = sink.limits();
    let again = sink.prepare(&tables, true).await.unwrap_err();
    assert_eq!(again.kind(), ErrorKind::Transient, "{again}");
    // After a new claim, `prepare` succeeds.
    drop(sink.claim(&claim("fitting", Some(1))).await.unwrap());
    let after = sink.limits();
    assert!(
        after.changes < before.changes && after.bytes < before.bytes,
        "{after:?}"
    );
    sink.prepare(&tables, true).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_segmented_scan_resumes_after_any_row_without_repeats() {
    let table = name("events");
    audit(&table);
    put(&table, &(0..pick(100, 400)).map(event).collect::<Vec<_>>());
    let mut options = options_at(server(), DynamoPipelineSide::Source, &table);
    options.layout = DataLayout::Raw;
    let mut seen = std::collections::BTreeSet::new();
    // A new store for each page simulates a restarted process.
    let ranges = DynamoStore::new(&DynamoTableClient::new(&options))
        .ranges(4)
        .await
        .unwrap();
    for range in ranges {
        let mut after = Position::Start;
        while after != Position::End {
            let store = DynamoStore::new(&DynamoTableClient::new(&options));
            let range = store.range(&range.name).await.unwrap();
            let mut page = ChangeBatch::unpooled();
            page.begin(
                &PartitionId::new("!scan"),
                after.clone(),
                ChangePositionScheme::Key,
            );
            let page = store.scan(&range, &after, page, 3_000).await.unwrap();
            assert_eq!(page.steps, ChangePositionScheme::Cursor);
            assert!(*page.upto() > after, "each page advances");
            after = page.upto().clone();
            for row in page.rows() {
                assert!(seen.insert(row.key.to_vec()), "each row is scanned once");
            }
        }
    }
    assert_eq!(seen.len(), pick(100, 400));
}
