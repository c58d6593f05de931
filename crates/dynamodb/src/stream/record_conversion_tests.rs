//! Compares rows from stream records with rows from a scan.

use std::sync::Arc;

use aws_sdk_dynamodb::primitives::{Blob, DateTime};
use aws_sdk_dynamodbstreams::types::{Identity, StreamRecord};
use driftless_core::model::{ChangePositionScheme, PartitionId};

use super::*;
use crate::table_definition::KeyAttributeDefinition;

fn keyed(path: &str) -> std::collections::HashMap<String, Streamed> {
    [
        ("HashKey".into(), Streamed::S("teleport".into())),
        ("FullPath".into(), Streamed::S(path.into())),
    ]
    .into()
}

fn record(event: OperationType, number: &str, path: &str, image: &[(&str, Streamed)]) -> Record {
    let mut item = keyed(path);
    item.extend(
        image
            .iter()
            .map(|(name, value)| ((*name).to_owned(), value.clone())),
    );
    let said = StreamRecord::builder()
        .set_keys(Some(keyed(path)))
        .set_new_image(
            matches!(event, OperationType::Insert | OperationType::Modify).then_some(item),
        )
        .sequence_number(number)
        .approximate_creation_date_time(DateTime::from_secs(1_775_044_800));
    Record::builder()
        .event_name(event)
        .dynamodb(said.build())
        .build()
}

fn batch() -> (ChangeBatch, u16) {
    let mut batch = ChangeBatch::unpooled();
    batch.begin(
        &PartitionId::new("p"),
        ShardOffset::begin(0).position(),
        ChangePositionScheme::Ordinal,
    );
    let table = batch.table(&Arc::default());
    (batch, table)
}

/// Returns an attribute of every type, in the types of both clients.
fn all_types() -> Vec<(&'static str, Streamed, AttributeValue)> {
    let number = "12345678901234567890123456789012345678";
    let inner = |text: &str| (Streamed::S(text.into()), AttributeValue::S(text.into()));
    let (streamed, scanned) = inner("deep");
    let map = |value: Streamed| Streamed::M([("m".to_owned(), value)].into());
    let scanned_map = |value: AttributeValue| AttributeValue::M([("m".to_owned(), value)].into());
    vec![
        (
            "S",
            Streamed::S(String::new()),
            AttributeValue::S(String::new()),
        ),
        (
            "N",
            Streamed::N(number.into()),
            AttributeValue::N(number.into()),
        ),
        // The same number, written in two ways.
        (
            "E",
            Streamed::N("1E1".into()),
            AttributeValue::N("10".into()),
        ),
        (
            "B",
            Streamed::B(Blob::new([0, 255])),
            AttributeValue::B(Blob::new([0, 255])),
        ),
        ("Bool", Streamed::Bool(true), AttributeValue::Bool(true)),
        ("Null", Streamed::Null(true), AttributeValue::Null(true)),
        (
            "Ss",
            Streamed::Ss(vec!["b".into(), "a".into()]),
            AttributeValue::Ss(vec!["a".into(), "b".into()]),
        ),
        (
            "Ns",
            Streamed::Ns(vec!["2".into(), "1.0".into()]),
            AttributeValue::Ns(vec!["1".into(), "2".into()]),
        ),
        (
            "Bs",
            Streamed::Bs(vec![Blob::new("y"), Blob::new("x")]),
            AttributeValue::Bs(vec![Blob::new("x"), Blob::new("y")]),
        ),
        (
            "L",
            Streamed::L(vec![map(streamed)]),
            AttributeValue::L(vec![scanned_map(scanned)]),
        ),
    ]
}

#[test]
fn stream_record_has_the_same_bytes_as_a_scan() {
    let types = all_types();
    let image: Vec<_> = types
        .iter()
        .map(|(name, streamed, _)| (*name, streamed.clone()))
        .collect();
    let mut item: ItemAttributes = types
        .into_iter()
        .map(|(name, _, scanned)| (name.to_owned(), scanned))
        .collect();
    item.insert("HashKey".into(), AttributeValue::S("teleport".into()));
    item.insert("FullPath".into(), AttributeValue::S("teleport/a".into()));
    let mut expected = Vec::new();
    row_body::encode(&item, &DynamoKeyCodec::Teleport.names(), &mut expected).unwrap();

    let (mut batch, table) = batch();
    let offset = push(
        record(
            OperationType::Modify,
            "000000000000000000017",
            "teleport/a",
            &image,
        ),
        &DynamoKeyCodec::Teleport,
        &ShardOffset::begin(0),
        &mut batch,
        table,
    )
    .unwrap();
    let row = batch.row(0);
    assert_eq!(
        (row.op, row.fresh, row.key, row.body),
        (ChangeOp::Put, false, &b"/a"[..], &expected[..])
    );
    assert_eq!(row.at, 1_775_044_800_000_000);
    assert_eq!(*batch.upto(), offset.position());
    assert!(!batch.is_open());
}

#[test]
fn raw_stream_keys_equal_scanned_keys() {
    let part = |name: &str, kind| KeyAttributeDefinition {
        name: name.into(),
        kind,
    };
    let keys = DynamoKeyCodec::Raw(part("HashKey", 'S'), Some(part("FullPath", 'S')));
    let (mut batch, table) = batch();
    push(
        record(OperationType::Insert, "1", "x", &[]),
        &keys,
        &ShardOffset::begin(0),
        &mut batch,
        table,
    )
    .unwrap();
    let item = [
        ("HashKey".to_owned(), AttributeValue::S("teleport".into())),
        ("FullPath".to_owned(), AttributeValue::S("x".into())),
    ];
    assert_eq!(
        Some(batch.row(0).key.to_vec()),
        keys.key(&item.into()).unwrap()
    );
    assert!(batch.row(0).fresh);
}

#[test]
fn manual_and_expiry_removals_are_both_deletes() {
    let (mut batch, table) = batch();
    let mut offset = ShardOffset::begin(0);
    let mut expired = record(OperationType::Remove, "2", "teleport/b", &[]);
    expired.user_identity = Some(
        Identity::builder()
            .r#type("Service")
            .principal_id("dynamodb.amazonaws.com")
            .build(),
    );
    let others = record(OperationType::Insert, "3", "another/cluster", &[]);
    // DynamoDB Local reports an expiry in this form.
    let local = record(
        OperationType::from("UNKNOWN_TO_SDK_VERSION"),
        "4",
        "teleport/c",
        &[],
    );
    for record in [
        record(OperationType::Remove, "1", "teleport/a", &[]),
        expired,
        others,
        local,
    ] {
        offset = push(
            record,
            &DynamoKeyCodec::Teleport,
            &offset,
            &mut batch,
            table,
        )
        .unwrap();
    }
    let rows: Vec<_> = batch.rows().map(|row| (row.op, row.key.to_vec())).collect();
    assert_eq!(
        rows,
        [b"/a", b"/b", b"/c"].map(|key| (ChangeOp::Delete, key.to_vec()))
    );
    assert_eq!(
        *batch.upto(),
        ShardOffset::after("4", 1_775_044_800).unwrap().position()
    );
}

#[test]
fn invalid_record_is_corrupt_and_not_shown() {
    let good = || record(OperationType::Insert, "5", "teleport/planted", &[]);
    let mut broken = vec![Record::builder().build()];
    for spoil in [
        |said: &mut StreamRecord| said.keys = None,
        |said: &mut StreamRecord| said.new_image = None,
        |said: &mut StreamRecord| said.sequence_number = None,
        |said: &mut StreamRecord| said.sequence_number = Some("planted".into()),
        // A sequence number that is not higher than that of the record before.
        |said: &mut StreamRecord| said.sequence_number = Some("4".into()),
        |said: &mut StreamRecord| said.sequence_number = Some("3".into()),
    ] {
        let mut record = good();
        spoil(record.dynamodb.as_mut().unwrap());
        broken.push(record);
    }
    let before = ShardOffset::after("4", 7).unwrap();
    for record in broken {
        let (mut batch, table) = batch();
        let error = push(
            record,
            &DynamoKeyCodec::Teleport,
            &before,
            &mut batch,
            table,
        )
        .unwrap_err();
        assert_eq!(error.kind(), driftless_core::error::ErrorKind::Corrupt);
        assert!(
            !error.to_string().to_lowercase().contains("planted"),
            "{error}"
        );
    }
    let mut deep = Streamed::Null(true);
    for _ in 0..100 {
        deep = Streamed::L(vec![deep]);
    }
    let (mut batch, table) = batch();
    assert!(
        push(
            record(OperationType::Insert, "5", "teleport/a", &[("d", deep)]),
            &DynamoKeyCodec::Teleport,
            &before,
            &mut batch,
            table
        )
        .is_err()
    );
}
