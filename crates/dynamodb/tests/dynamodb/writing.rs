//! What a lane writes to a DynamoDB destination, and what concurrent processes may do. boto3 inspects the results.

use std::sync::Arc;

use driftless_core::error::ErrorKind;
use driftless_core::model::{
    BackendItem, ChangeBatch, ChangeOp, ChangeSelection, Checkpoint, LaneClaim, LaneCommit,
    OwnerId, PartitionId, PipelineId, Position, StoredPipelineSettings,
};
use driftless_core::sink::Sink as _;
use driftless_dynamodb::teleport_item::from_item;
use driftless_dynamodb::{DynamoPipelineSide, DynamoSink, DynamoTableClient};
use driftless_testkit::boto::{name, server, value};
use driftless_testkit::teleport::now_us;
use serde_json::json;

use crate::options_at;

pub fn claim(pipeline: &str, seen_epoch: Option<u64>) -> LaneClaim {
    let scope = StoredPipelineSettings {
        layout: "teleport".into(),
        extent: String::new(),
        lanes: 1,
        history: None,
    };
    let pipeline = PipelineId::new(pipeline);
    let owner = OwnerId("test".into());
    LaneClaim {
        pipeline,
        lane: 0,
        owner,
        scope,
        seen_epoch,
        seen_commit: None,
        foreign: false,
    }
}

fn sink(table: &str) -> DynamoSink {
    DynamoSink::new(&DynamoTableClient::new(&options_at(
        server(),
        DynamoPipelineSide::Sink,
        table,
    )))
}

pub fn row(value: &[u8], expires_us: Option<i128>) -> Vec<u8> {
    let mut out = Vec::new();
    let item = BackendItem {
        value: value.to_vec(),
        expires: expires_us.map(|at| at * 1_000),
        revision: b"r".to_vec(),
    };
    from_item(&item, 0, &mut out).unwrap();
    out
}

pub fn commit(number: u64, rows: &[(ChangeOp, &str, Vec<u8>)]) -> Arc<LaneCommit> {
    let mut batch = ChangeBatch::unpooled();
    let mut changes = ChangeSelection::default();
    let table = batch.table(&Arc::default());
    for (op, key, body) in rows {
        batch.push(*op, false, table, key.as_bytes(), body, 0);
    }
    let batch = Arc::new(batch);
    let held = changes.hold(&batch);
    for index in 0..rows.len() {
        changes.pick(held, u32::try_from(index).unwrap());
    }
    let upto = [(PartitionId::new("p"), Position::at(format!("{number:04}")))]
        .into_iter()
        .collect();
    Arc::new(LaneCommit {
        number,
        changes,
        forget: vec![],
        upto,
    })
}

/// Runs blocking work on the test's own thread, to which [`server`] belongs.
pub async fn blocking<T>(work: impl FnOnce() -> T) -> T {
    tokio::task::block_in_place(work)
}

async fn paths(table: &str) -> Vec<String> {
    let table = table.to_owned();
    blocking(move || {
        let mut all: Vec<String> = server()
            .items(&table)
            .iter()
            .map(|item| item["FullPath"]["S"].as_str().unwrap().to_owned())
            .collect();
        all.sort();
        all
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clear_deletes_only_teleports_items() {
    let table = name("cleared");
    blocking({
        let table = table.clone();
        move || {
            server().teleport(&table);
            for part in (0..250).collect::<Vec<_>>().chunks(100) {
                let puts: Vec<_> = part
                    .iter()
                    .map(|n| (format!("/old/{n}"), Some(value(b"x"))))
                    .collect();
                server().write(&table, &puts);
            }
            let other = json!({"HashKey": {"S": "other"}, "FullPath": {"S": "teleport/mine"}});
            server().call("put_item", &json!({"TableName": table, "Item": other}));
        }
    })
    .await;
    let sink = sink(&table);
    let (_, mut writer) = sink.claim(&claim("cleared", None)).await.unwrap();
    writer
        .commit(commit(
            1,
            &[
                (ChangeOp::Clear, "", vec![]),
                (ChangeOp::Put, "/new", row(b"1", None)),
            ],
        ))
        .await
        .unwrap();
    assert_eq!(paths(&table).await, ["teleport/mine", "teleport/new"]);
    // A writer with an older epoch deletes nothing.
    let (_, _newer) = sink.claim(&claim("cleared", Some(1))).await.unwrap();
    let fenced = writer
        .commit(commit(2, &[(ChangeOp::Clear, "", vec![])]))
        .await
        .unwrap_err();
    assert_eq!(fenced.kind(), ErrorKind::Fenced, "{fenced}");
    assert_eq!(paths(&table).await.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn items_that_have_expired_when_written_are_deleted() {
    let table = name("expired");
    let sink = sink(&table);
    let (_, mut writer) = sink.claim(&claim("expired", None)).await.unwrap();
    let at = now_us() / 1_000_000 * 1_000_000;
    let rows = [
        (ChangeOp::Put, "/past", row(b"1", Some(at - 5_000_000))),
        (
            ChangeOp::Put,
            "/future",
            row(b"1", Some(at + 3_600_000_001)),
        ),
        (ChangeOp::Put, "/never", row(b"", None)),
    ];
    writer.commit(commit(1, &rows)).await.unwrap();
    assert_eq!(paths(&table).await, ["teleport/future", "teleport/never"]);
    let items = blocking(move || server().items(&table)).await;
    let future = items
        .iter()
        .find(|item| item["FullPath"]["S"] == "teleport/future")
        .unwrap();
    assert_eq!(
        future["Expires"]["N"],
        (at / 1_000_000 + 3_601).to_string(),
        "the expiry is rounded up to a full second"
    );
    let never = items
        .iter()
        .find(|item| item["FullPath"]["S"] == "teleport/never")
        .unwrap();
    assert!(
        never["Expires"].is_null() && never["Value"]["B"]["bytes"] == "",
        "{never}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_with_many_partitions_is_one_transaction() {
    let table = name("many");
    let sink = sink(&table);
    let (_, mut writer) = sink.claim(&claim("many", None)).await.unwrap();
    let shard = |n: u32| {
        PartitionId::new(format!(
            "ddb/arn:aws:dynamodb:us-east-1:1:table/t/pipeline/s/shardId-{n:020}"
        ))
    };
    let all: Checkpoint = (0..700)
        .map(|n| (shard(n), Position::at(format!("{n:021}"))))
        .collect();
    let rows: Vec<String> = (0..sink.limits().changes)
        .map(|n| format!("/k/{n}"))
        .collect();
    let rows: Vec<_> = rows
        .iter()
        .map(|key| (ChangeOp::Put, key.as_str(), row(b"x", None)))
        .collect();
    let first = commit(1, &rows);
    let commit = LaneCommit {
        number: 1,
        changes: first.changes.clone(),
        forget: vec![],
        upto: all.clone(),
    };
    writer.commit(Arc::new(commit)).await.unwrap();
    let record = sink
        .inspect(&PipelineId::new("many"))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(record.lanes[0].checkpoint, all);
    assert_eq!(paths(&table).await.len(), sink.limits().changes);
    // One commit forgets all ended partitions at once.
    let forget = (0..699).map(shard).collect();
    let commit = LaneCommit {
        number: 2,
        changes: ChangeSelection::default(),
        forget,
        upto: Checkpoint::default(),
    };
    writer.commit(Arc::new(commit)).await.unwrap();
    drop(writer);
    let (record, _) = sink.claim(&claim("many", Some(1))).await.unwrap();
    assert_eq!(
        record
            .checkpoint
            .iter()
            .map(|(name, _)| name.clone())
            .collect::<Vec<_>>(),
        [shard(699)]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_item_is_refused_with_its_whole_commit() {
    let table = name("large");
    let sink = sink(&table);
    let (_, mut writer) = sink.claim(&claim("large", None)).await.unwrap();
    let rows = [
        (ChangeOp::Put, "/a", row(b"1", None)),
        (ChangeOp::Put, "/b/c/planted", row(&[7; 420_000], None)),
    ];
    let refused = writer.commit(commit(1, &rows)).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Rejected, "{refused}");
    assert!(
        refused.to_string().contains("/b/… #") && !refused.to_string().contains("planted"),
        "{refused}"
    );
    assert!(paths(&table).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_belongs_to_one_pipeline_and_a_pipeline_to_one_table() {
    let table = name("owned");
    let one = sink(&table);
    one.claim(&claim("one", None)).await.unwrap();
    let refused = one.claim(&claim("two", None)).await.map(drop).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Config, "{refused}");
    assert!(
        refused.to_string().contains("belongs to pipeline one"),
        "{refused}"
    );
    let mut options = options_at(server(), DynamoPipelineSide::Sink, &name("another"));
    options.checkpoints = format!("{table}_driftless");
    options.pipeline = "one".into();
    let access = DynamoTableClient::new(&options);
    let other = DynamoSink::new(&access);
    let refused = other
        .claim(&claim("one", Some(1)))
        .await
        .map(drop)
        .unwrap_err();
    assert!(
        refused
            .to_string()
            .contains("the pipeline began with table"),
        "{refused}"
    );
    assert!(
        other
            .inspect(&PipelineId::new("one"))
            .await
            .unwrap()
            .is_none(),
        "the table has no record of pipeline `one`"
    );
    let found = other
        .preflight(&claim("one", Some(1)), &[], true)
        .await
        .unwrap_err();
    assert!(
        found.to_string().contains("the pipeline began with table"),
        "{found}"
    );
    other.claim(&claim("two", None)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn only_one_of_two_concurrent_new_pipelines_gets_the_table() {
    for round in 0..8 {
        let table = name("begun");
        // Both tables already exist, so that the two claims happen at the same time.
        let first = sink(&table);
        first.claim(&claim("earlier", None)).await.unwrap();
        let seen = first
            .inspect(&PipelineId::new("earlier"))
            .await
            .unwrap()
            .unwrap();
        first
            .forget(&PipelineId::new("earlier"), &seen)
            .await
            .unwrap();
        let one = sink(&table);
        let two = sink(&table);
        one.inspect(&PipelineId::new("one")).await.unwrap();
        two.inspect(&PipelineId::new("two")).await.unwrap();
        let a = claim("one", None);
        let b = claim("two", None);
        let (a, b) = tokio::join!(one.claim(&a), two.claim(&b));
        let taken = [a.map(|claimed| claimed.0), b.map(|claimed| claimed.0)];
        assert_eq!(
            taken.iter().filter(|taken| taken.is_ok()).count(),
            1,
            "round {round}: {taken:?}"
        );
        let lost = taken.iter().find_map(|taken| taken.as_ref().err()).unwrap();
        assert!(
            lost.kind() == ErrorKind::Config && lost.to_string().contains("belongs to pipeline"),
            "{lost}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_free_after_its_pipeline_record_was_deleted_by_hand() {
    let table = name("orphan");
    let sink = sink(&table);
    sink.claim(&claim("gone", None)).await.unwrap();
    let record = json!({"Pipeline": {"S": "gone"}, "Record": {"S": "manifest"}});
    let delete = json!({"TableName": format!("{table}_driftless"), "Key": record});
    blocking(move || server().call("delete_item", &delete)).await;
    sink.claim(&claim("next", None)).await.unwrap();
    let refused = sink
        .claim(&claim("third", None))
        .await
        .map(drop)
        .unwrap_err();
    assert!(
        refused.to_string().contains("belongs to pipeline next"),
        "{refused}"
    );
    // `foreign: true` lets a second pipeline share the table.
    sink.claim(&LaneClaim {
        foreign: true,
        ..claim("third", None)
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_concurrent_claims_succeeds() {
    let table = name("raced");
    let first = sink(&table);
    first.claim(&claim("raced", None)).await.unwrap();
    for seen_epoch in 1..6 {
        let one = sink(&table);
        let two = sink(&table);
        let wanted = claim("raced", Some(seen_epoch));
        let (a, b) = tokio::join!(one.claim(&wanted), two.claim(&wanted));
        let taken = [a.map(|claimed| claimed.0), b.map(|claimed| claimed.0)];
        let won = taken.iter().filter(|taken| taken.is_ok()).count();
        assert_eq!(won, 1, "{taken:?}");
        let lost = taken.iter().find_map(|taken| taken.as_ref().err()).unwrap();
        assert_eq!(lost.kind(), ErrorKind::Fenced, "{lost}");
        let record = first
            .inspect(&PipelineId::new("raced"))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(record.lanes[0].epoch, seen_epoch + 1);
    }
}
