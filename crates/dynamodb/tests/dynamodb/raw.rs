//! Scans of any table, and the limits of a commit to one.

use driftless_core::error::Fault;
use driftless_core::model::{Batch, Layout, PartitionId, Position, Steps};
use driftless_core::sink::Sink as _;
use driftless_core::store::Store as _;
use driftless_dynamodb::{Access, DynamoSink, DynamoStore, Role};
use driftless_testkit::attributes::{audit, event, put};
use driftless_testkit::boto::{name, server};
use driftless_testkit::scale::pick;

use super::writing::{blocking, claim};
use crate::options_at;

#[tokio::test(flavor = "multi_thread")]
async fn commit_limits_shrink_after_the_table_was_created() {
    let (from, to) = (name("events"), name("events"));
    let made = from.clone();
    blocking(move || audit(&made)).await;
    let side = |role, table: &str| {
        Access::new(&driftless_dynamodb::Options {
            layout: Layout::Raw,
            ..options_at(server(), role, table)
        })
    };
    let tables = DynamoStore::new(&side(Role::Source, &from))
        .tables()
        .await
        .unwrap();
    let sink = DynamoSink::new(&side(Role::Sink, &to));
    drop(sink.claim(&claim("fitting", None)).await.unwrap());
    let before = sink.limits();
    let again = sink.prepare(&tables, true).await.unwrap_err();
    assert_eq!(again.fault(), Fault::Transient, "{again}");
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
    let mut options = options_at(server(), Role::Source, &table);
    options.layout = Layout::Raw;
    let mut seen = std::collections::BTreeSet::new();
    // A new store for each page simulates a restarted process.
    let ranges = DynamoStore::new(&Access::new(&options))
        .ranges(4)
        .await
        .unwrap();
    for range in ranges {
        let mut after = Position::Start;
        while after != Position::End {
            let store = DynamoStore::new(&Access::new(&options));
            let range = store.range(&range.name).await.unwrap();
            let mut page = Batch::unpooled();
            page.begin(&PartitionId::new("!scan"), after.clone(), Steps::Key);
            let page = store.scan(&range, &after, page, 3_000).await.unwrap();
            assert_eq!(page.steps, Steps::Cursor);
            assert!(*page.upto() > after, "each page advances");
            after = page.upto().clone();
            for row in page.rows() {
                assert!(seen.insert(row.key.to_vec()), "each row is scanned once");
            }
        }
    }
    assert_eq!(seen.len(), pick(100, 400));
}
