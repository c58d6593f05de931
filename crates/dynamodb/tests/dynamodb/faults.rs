//! A destination with temporary faults: throttling, transaction conflicts, lost responses, unprocessed keys. The
//! simulator injects them by script or at a rate, and boto3 reads the result.

use std::sync::Arc;
use std::time::Duration;

use driftless_core::error::ErrorKind;
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, PartitionId, PipelineId, Position,
};
use driftless_core::row_store::RowStore as _;
use driftless_core::sink::Sink as _;
use driftless_dynamodb::{DynamoPipelineSide, DynamoSink, DynamoStore, DynamoTableClient};
use driftless_testkit::boto::{DynamoServer, name, simulated, value};
use serde_json::json;

use super::writing::{blocking, claim, commit, row};
use crate::options_at;

async fn simulator() -> &'static DynamoServer {
    blocking(|| simulated(&json!({}))).await
}

fn sink(server: &DynamoServer, table: &str) -> DynamoSink {
    DynamoSink::new(&DynamoTableClient::new(&options_at(
        server,
        DynamoPipelineSide::Sink,
        table,
    )))
}

fn store(server: &DynamoServer, role: DynamoPipelineSide, table: &str) -> DynamoStore {
    DynamoStore::new(&DynamoTableClient::new(&options_at(server, role, table)))
}

/// Makes the next `times` calls of an operation fail.
async fn fail(
    server: &'static DynamoServer,
    operation: &'static str,
    fault: &'static str,
    times: u64,
) {
    let rule = json!({"operation": operation, "times": times, "fault": fault});
    blocking(move || server.service.simulate("script", &json!({"rules": [rule]}))).await;
}

async fn resync(server: &'static DynamoServer) {
    blocking(move || {
        server
            .service
            .simulate("script", &json!({"rules": [], "clear": true}))
    })
    .await;
}

/// The events of the table's own stream, in order, such as `INSERT teleport/k`.
async fn history(server: &'static DynamoServer, table: &str) -> Vec<String> {
    let look = json!({"table": table, "records": true});
    let world = blocking(move || server.service.simulate("world", &look)).await;
    let shards = world["streams"][0]["shards"].as_array().unwrap().clone();
    let records = shards
        .iter()
        .flat_map(|shard| shard["content"].as_array().unwrap().clone());
    let say = |record: serde_json::Value| {
        format!(
            "{} {}",
            record["event"].as_str().unwrap(),
            record["keys"]["FullPath"]["S"].as_str().unwrap()
        )
    };
    records.map(say).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_survive_temporary_faults_and_apply_once() {
    let server = simulator().await;
    let table = name("through");
    let sink = sink(server, &table);
    let (_, mut writer) = sink.claim(&claim("through", None)).await.unwrap();
    let faults = [
        ("throttle", 4),
        ("transaction_conflict", 4),
        ("internal_error", 3),
        ("internal_error_done", 1),
        ("lost_request", 3),
        ("lost_answer", 2),
    ];
    let mut wanted = Vec::new();
    for (number, (fault, times)) in (1..).zip(faults) {
        fail(server, "TransactWriteItems", fault, times).await;
        let path = format!("/{fault}");
        let put = [(ChangeOp::Put, path.as_str(), row(fault.as_bytes(), None))];
        writer
            .commit(commit(number, &put))
            .await
            .unwrap_or_else(|error| panic!("{fault}: {error}"));
        wanted.push(format!("INSERT teleport{path}"));
        let record = sink
            .inspect(&PipelineId::new("through"))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(record.lanes[0].number, number, "{fault}");
        let world = blocking(move || server.service.simulate("world", &json!({}))).await;
        assert_eq!(world["rules"], 0, "{fault}: the fault must have occurred");
    }
    assert_eq!(history(server, &table).await, wanted);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_with_unknown_outcome_is_retried_and_applied_once() {
    let server = simulator().await;
    let table = name("unknown");
    let sink = sink(server, &table);
    let stream = PipelineId::new("unknown");
    let (_, mut writer) = sink.claim(&claim("unknown", None)).await.unwrap();
    let number = async || sink.inspect(&stream).await.unwrap().unwrap().lanes[0].number;
    // The commit lands, but its response never arrives.
    let first = commit(
        1,
        &[
            (ChangeOp::Put, "/k", row(b"1", None)),
            (ChangeOp::Put, "/gone", row(b"1", None)),
        ],
    );
    fail(server, "TransactWriteItems", "lost_answer", 1_000).await;
    let sent = tokio::spawn(writer.commit(Arc::clone(&first)));
    while number().await == 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    sent.abort();
    resync(server).await;
    writer.commit(first).await.expect("the commit was applied");
    // The next commit is applied once.
    writer
        .commit(commit(
            2,
            &[
                (ChangeOp::Put, "/k", row(b"2", None)),
                (ChangeOp::Delete, "/gone", vec![]),
            ],
        ))
        .await
        .unwrap();
    // The request of this commit never arrives, so it is sent again.
    fail(server, "TransactWriteItems", "lost_request", 1_000).await;
    let third = commit(3, &[(ChangeOp::Put, "/third", row(b"3", None))]);
    let sent = tokio::spawn(writer.commit(Arc::clone(&third)));
    while blocking(move || server.service.simulate("world", &json!({}))).await["rules"] == 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    sent.abort();
    // A request that is still in flight may be applied as soon as the fault ends.
    assert_eq!(number().await, 2);
    resync(server).await;
    writer.commit(third).await.unwrap();
    assert_eq!(number().await, 3);
    let wanted = [
        "INSERT teleport/k",
        "INSERT teleport/gone",
        "MODIFY teleport/k",
        "REMOVE teleport/gone",
        "INSERT teleport/third",
    ];
    let mut seen = history(server, &table).await;
    seen[..2].sort_by(|a, b| b.cmp(a));
    assert_eq!(seen, wanted);
    // The response is lost, and another process claims the lane before the retry.
    let fourth = commit(4, &[(ChangeOp::Put, "/k", row(b"4", None))]);
    fail(server, "TransactWriteItems", "lost_answer", 1).await;
    let sent = tokio::spawn(writer.commit(Arc::clone(&fourth)));
    while number().await == 3 {
        tokio::task::yield_now().await;
    }
    sent.abort();
    let (taken, mut newer) = sink.claim(&claim("unknown", Some(1))).await.unwrap();
    newer
        .commit(commit(
            taken.number + 1,
            &[(ChangeOp::Delete, "/k", vec![])],
        ))
        .await
        .unwrap();
    let fenced = writer.commit(fourth).await.unwrap_err();
    assert_eq!(fenced.kind(), ErrorKind::Fenced, "{fenced}");
    assert_eq!(
        history(server, &table).await.last().unwrap(),
        "REMOVE teleport/k"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn unprocessed_keys_are_requested_again() {
    let server = simulator().await;
    let table = name("unread");
    let filled = table.clone();
    let keys: Vec<String> = (0..1500).map(|n| format!("/k/{n:04}")).collect();
    // These keys are too far apart to be read by one query.
    let wanted: Vec<String> = keys.iter().step_by(10).cloned().collect();
    blocking(move || {
        server.teleport(&filled);
        for part in keys.chunks(100) {
            let puts: Vec<_> = part
                .iter()
                .map(|key| (key.clone(), Some(value(key.as_bytes()))))
                .collect();
            server.write(&filled, &puts);
        }
    })
    .await;
    let store = store(server, DynamoPipelineSide::Source, &table);
    let of = store.tables().await.unwrap().remove(0);
    fail(server, "BatchGetItem", "unprocessed", 6).await;
    let asked: Vec<&[u8]> = wanted.iter().map(|key| key.as_bytes()).collect();
    let found = store
        .get(&of, &asked, ChangeBatch::unpooled())
        .await
        .unwrap();
    let mut found: Vec<&[u8]> = found.rows().map(|row| row.key).collect();
    found.sort_unstable();
    assert_eq!(found, asked);
    assert_eq!(
        blocking(move || server.service.simulate("world", &json!({}))).await["rules"],
        0
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn scans_return_each_row_once_despite_refused_and_short_pages() {
    let server = simulator().await;
    let table = name("pages");
    let filled = table.clone();
    blocking(move || {
        server.teleport(&filled);
        for part in (0..500).collect::<Vec<_>>().chunks(100) {
            let puts: Vec<_> = part
                .iter()
                .map(|n| (format!("/k/{n:03}"), Some(value(b"x"))))
                .collect();
            server.write(&filled, &puts);
        }
        let faults =
            json!({"throttle": 200, "short_page": 400, "internal_error": 50, "lost_answer": 30});
        server
            .service
            .simulate("options", &json!({ "faults": faults }));
    })
    .await;
    let store = store(server, DynamoPipelineSide::Source, &table);
    let mut seen = Vec::new();
    for range in store.ranges(3).await.unwrap() {
        let mut after = Position::Start;
        while after != Position::End {
            let mut page = ChangeBatch::unpooled();
            page.begin(
                &PartitionId::new("!scan"),
                after.clone(),
                ChangePositionScheme::Key,
            );
            let page = store.scan(&range, &after, page, 2_000).await.unwrap();
            seen.extend(
                page.rows()
                    .map(|row| String::from_utf8(row.key.to_vec()).unwrap()),
            );
            after = page.upto().clone();
        }
    }
    assert_eq!(
        seen,
        (0..500).map(|n| format!("/k/{n:03}")).collect::<Vec<_>>()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn redpanda_4319_streams_that_share_a_checkpoint_table_stay_separate() {
    let server = simulator().await;
    let table = name("namespaces");
    let mut options = options_at(server, DynamoPipelineSide::Sink, &name("beside"));
    options.checkpoints = format!("{table}_driftless");
    let sinks = [
        sink(server, &table),
        DynamoSink::new(&DynamoTableClient::new(&options)),
    ];
    for (sink, (name, last)) in sinks.iter().zip([("first", 3), ("second", 1)]) {
        let (record, mut writer) = sink.claim(&claim(name, None)).await.unwrap();
        assert!(
            record.checkpoint.is_empty(),
            "{name} must not use the checkpoint of the other stream"
        );
        for number in 1..=last {
            writer
                .commit(commit(number, &[(ChangeOp::Put, "/k", row(b"1", None))]))
                .await
                .unwrap();
        }
    }
    for (sink, (name, last)) in sinks.iter().zip([("first", 3), ("second", 1)]) {
        let record = sink.inspect(&PipelineId::new(name)).await.unwrap().unwrap();
        assert_eq!(
            record.lanes[0].checkpoint.get(&PartitionId::new("p")),
            &Position::at(format!("{last:04}")),
            "{name}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn forgetting_a_stream_removes_only_its_own_records() {
    let server = simulator().await;
    let table = name("left");
    let ours = format!("{table}_driftless");
    let mut options = options_at(server, DynamoPipelineSide::Sink, &name("beside"));
    options.checkpoints.clone_from(&ours);
    let one = sink(server, &table);
    let other = DynamoSink::new(&DynamoTableClient::new(&options));
    let first = PipelineId::new("first");
    let second = PipelineId::new("second");
    for (sink, name) in [(&one, "first"), (&other, "second")] {
        let (record, mut writer) = sink.claim(&claim(name, None)).await.unwrap();
        writer
            .commit(commit(1, &[(ChangeOp::Put, "/k", row(b"1", None))]))
            .await
            .unwrap();
        sink.keepalive(&PipelineId::new(name), 0, record.epoch)
            .await
            .unwrap();
    }
    let left = async || {
        let ours = ours.clone();
        let items = blocking(move || server.items(&ours)).await;
        items
            .iter()
            .map(|item| item["Pipeline"]["S"].as_str().unwrap().to_owned())
            .collect::<std::collections::BTreeSet<_>>()
    };
    let seen = one.inspect(&first).await.unwrap().unwrap();
    one.forget(&first, &seen).await.unwrap();
    assert_eq!(
        left().await.into_iter().collect::<Vec<_>>(),
        ["!held", "second"]
    );
    let seen = other.inspect(&second).await.unwrap().unwrap();
    other.forget(&second, &seen).await.unwrap();
    assert!(left().await.is_empty());
    let (record, _) = one.claim(&claim("first", None)).await.unwrap();
    assert_eq!(record.checkpoint.len(), 0);
}
