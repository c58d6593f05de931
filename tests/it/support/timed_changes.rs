//! Batches with commit times, for the brake without a process.

use std::sync::Arc;

use driftless_core::convert::{ItemCodec, ItemSizeLimit};
use driftless_core::endpoint::EndpointSettings as _;
use driftless_core::model::{BackendItem, ChangeBatch, ChangeOp, Position, RowChange};
use serde_json::Value;

/// One change in a transaction of its own, with its commit time in seconds.
#[derive(Clone)]
pub struct TimedChange {
    pub op: ChangeOp,
    pub key: String,
    pub value: Value,
    pub expires: bool,
    pub second: i64,
}

pub fn codec() -> Arc<dyn ItemCodec> {
    (driftless::sqlite::SqliteOptions::new("unused")
        .registration()
        .codec)(&ItemSizeLimit::default())
    .unwrap()
}

pub fn batch(changes: &[TimedChange]) -> ChangeBatch {
    with_backlog(changes, 1)
}

/// The first `backlog` changes are one transaction.
pub fn with_backlog(changes: &[TimedChange], backlog: usize) -> ChangeBatch {
    let mut batch = ChangeBatch::unpooled();
    let table = Arc::default();
    let codec = codec();
    let number = batch.table(&table);
    for (
        index,
        TimedChange {
            op,
            key,
            value,
            expires,
            second,
        },
    ) in changes.iter().enumerate()
    {
        let item = BackendItem {
            value: value.to_string().into(),
            expires: expires.then_some(1 << 61),
            revision: Vec::new(),
        };
        let key = key.as_bytes();
        let mut body = Vec::new();
        codec
            .encode(
                RowChange {
                    op: *op,
                    fresh: false,
                    by_client: false,
                    table: &table,
                    key,
                    body: &[],
                    from: None,
                    at: 0,
                },
                &item,
                0,
                &mut body,
            )
            .unwrap();
        batch.push(*op, false, number, key, &body, second * 1_000_000);
        if index + 1 >= backlog {
            batch.resume_at(Position::at(index.to_be_bytes()));
        }
    }
    batch
}
