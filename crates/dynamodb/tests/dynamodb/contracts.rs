//! The contract tests for DynamoDB with Teleport's layout. boto3 writes to the source.

use std::sync::Arc;

use driftless_dynamodb::{
    DynamoPipelineSide, DynamoSink, DynamoSource, DynamoStore, DynamoTableClient,
};
use driftless_testkit::boto::{name, server, value};
use driftless_testkit::conformance::{ConformanceRig, RowKind, pipeline};

use crate::options_at;

async fn rig() -> ConformanceRig {
    let server = server();
    let from = name("contracts");
    let to = name("copied");
    server.teleport(&from);
    let access = DynamoTableClient::new(&options_at(server, DynamoPipelineSide::Source, &from));
    let copied = DynamoTableClient::new(&options_at(server, DynamoPipelineSide::Sink, &to));
    ConformanceRig {
        source: Arc::new(DynamoSource::new(&access)),
        store: Arc::new(DynamoStore::new(&access)),
        control: Some(Arc::new(copied.clone())),
        sink_store: Arc::new(DynamoStore::new(&copied)),
        sink: Arc::new(DynamoSink::new(&copied)),
        pipeline: pipeline(),
        write: Box::new(move |all| {
            let text = |key: &Vec<u8>| String::from_utf8(key.clone()).unwrap();
            let all: Vec<_> = all
                .iter()
                .map(|(key, bytes)| (text(key), bytes.as_deref().map(value)))
                .collect();
            for part in all.chunks(100) {
                server.write(&from, part);
            }
        }),
        rows: RowKind::Items,
        held: <[u8]>::to_vec,
        guard: Box::new(()),
    }
}

driftless_testkit::conformance!(@each rig, scan_sees_every_key_once, a_scan_resumes_after_any_key, get_returns_existing_keys,
    body_roundtrips_bit_for_bit);
driftless_testkit::conformance!(@sink rig, except {
    staged_changes_appear_with_their_commit: "a transaction is one request",
    a_staging_lane_can_keepalive_or_cannot_be_taken_over: "a transaction is one request",
    commits_in_flight_land_in_order: "a lane has one commit in flight",
});
