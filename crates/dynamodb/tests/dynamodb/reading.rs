//! How many requests it takes to read a cluster's table, as a whole or by keys.

use driftless_core::model::{ChangeBatch, ChangePositionScheme, PartitionId, Position};
use driftless_core::row_store::RowStore as _;
use driftless_dynamodb::{DynamoPipelineSide, DynamoStore, DynamoTableClient};
use driftless_testkit::boto::{DynamoServer, simulated, value};
use serde_json::json;

use super::writing::blocking;
use crate::options_at;

/// The number of items in the table.
const COUNT: usize = 2_000;

fn key(number: usize) -> String {
    format!("/nodes/{number:05}")
}

/// Creates a table of small items, in which every hundredth item is large.
async fn filled(table: &'static str) -> (&'static DynamoServer, DynamoStore) {
    let server = blocking(move || {
        let server = simulated(&json!({}));
        server.teleport(table);
        let item = |number: usize| vec![7; if number % 100 == 50 { 20_000 } else { 300 }];
        let all: Vec<_> = (0..COUNT)
            .map(|number| (key(number), Some(value(&item(number)))))
            .collect();
        all.chunks(100).for_each(|part| server.write(table, part));
        server
    })
    .await;
    (
        server,
        DynamoStore::new(&DynamoTableClient::new(&options_at(
            server,
            DynamoPipelineSide::Source,
            table,
        ))),
    )
}

/// How often a call was made so far.
async fn calls(server: &'static DynamoServer, call: &str) -> u64 {
    let world = blocking(move || server.service.simulate("world", &json!({}))).await;
    world["calls"][call]["all"].as_u64().unwrap_or(0)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_page_takes_at_most_two_queries() {
    const BYTES: usize = 128 << 10;
    let (server, store) = filled("pages").await;
    let range = store.ranges(1).await.unwrap().remove(0);
    let before = calls(server, "Query").await;
    let mut pages = 0;
    let mut rows = 0;
    let mut after = Position::Start;
    while after != Position::End {
        let mut page = ChangeBatch::unpooled();
        page.begin(
            &PartitionId::new("p"),
            after.clone(),
            ChangePositionScheme::Key,
        );
        let page = store.scan(&range, &after, page, BYTES).await.unwrap();
        assert!(page.bytes() < 2 * BYTES, "{} bytes", page.bytes());
        pages += 1;
        rows += page.len();
        after = page.upto().clone();
    }
    let questions = calls(server, "Query").await - before;
    assert_eq!(rows, COUNT);
    assert!(
        pages > 4 && questions <= 2 * pages,
        "{questions} requests for {pages} pages"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn adjacent_small_items_are_read_by_query_and_scattered_ones_by_key() {
    let (server, store) = filled("together").await;
    let table = store.tables().await.unwrap().remove(0);
    let found = async |numbers: &[usize]| {
        let keys: Vec<String> = numbers.iter().map(|&number| key(number)).collect();
        let keys: Vec<&[u8]> = keys.iter().map(String::as_bytes).collect();
        let rows = store
            .get(&table, &keys, ChangeBatch::unpooled())
            .await
            .unwrap();
        let mut found: Vec<String> = rows
            .rows()
            .map(|row| String::from_utf8(row.key.to_vec()).unwrap())
            .collect();
        found.sort_unstable();
        found
    };
    let there = |numbers: &[usize]| -> Vec<String> {
        numbers
            .iter()
            .filter(|&&number| number < COUNT)
            .map(|&number| key(number))
            .collect()
    };
    // Every key, every second key, and keys after the last item.
    for numbers in [
        (0..COUNT + 50).collect::<Vec<_>>(),
        (0..COUNT).step_by(2).collect(),
        (COUNT..COUNT + 50).collect(),
    ] {
        assert_eq!(found(&numbers).await, there(&numbers));
    }
    assert_eq!(calls(server, "BatchGetItem").await, 0);
    let scattered: Vec<usize> = (0..COUNT).step_by(60).collect();
    assert_eq!(found(&scattered).await, there(&scattered));
    assert!(
        calls(server, "BatchGetItem").await > 0,
        "thirty scattered items must be read by key"
    );
}
