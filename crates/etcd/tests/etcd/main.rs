//! The etcd backend against real servers of both versions.
#![allow(clippy::unwrap_used)] // A failing test panics.

mod connecting;
mod contracts;
mod reading;
mod tailing;
mod writing;

use driftless_core::model::{ChangeBatch, ChangePositionScheme, DataLayout, PartitionId, Position};
use driftless_core::row_store::RowStore;
use driftless_etcd::row_body::EtcdRowBody;
use driftless_etcd::{EtcdCluster, EtcdOptions, EtcdPipelineSide, EtcdStore};
use driftless_testkit::etcd::EtcdServer;
use driftless_testkit::timing::timing;

fn options(server: &EtcdServer, prefix: &str) -> EtcdOptions {
    let timing = timing();
    let usual = EtcdOptions::new("test", EtcdPipelineSide::Source, &[server.url()], prefix);
    EtcdOptions {
        timing,
        dial_timeout: timing.limits.connect,
        ..usual
    }
}

fn raw(server: &EtcdServer, prefix: &str) -> EtcdOptions {
    EtcdOptions {
        layout: DataLayout::Raw,
        ..options(server, prefix)
    }
}

fn store(options: &EtcdOptions) -> EtcdStore {
    EtcdStore::new(&EtcdCluster::new(options).unwrap())
}

/// A row as a store returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ScannedRow {
    key: Vec<u8>,
    body: Vec<u8>,
}

impl ScannedRow {
    fn value(&self) -> &[u8] {
        EtcdRowBody::decode(&self.body).unwrap().value
    }

    /// The expiry in microseconds.
    fn expires(&self) -> Option<i64> {
        EtcdRowBody::decode(&self.body).unwrap().expires
    }
}

fn rows_of(batch: &ChangeBatch) -> Vec<ScannedRow> {
    batch
        .rows()
        .map(|row| ScannedRow {
            key: row.key.to_vec(),
            body: row.body.to_vec(),
        })
        .collect()
}

/// Reads a whole store, range by range in pages of about `bytes` bytes. Every key must come once and in order.
async fn scan(store: &dyn RowStore, ranges: usize, bytes: usize) -> Vec<ScannedRow> {
    let mut all: Vec<ScannedRow> = Vec::new();
    for cut in store.ranges(ranges).await.unwrap() {
        let range = store.range(&cut.name).await.unwrap();
        let mut after = Position::Start;
        while after != Position::End {
            let mut page = ChangeBatch::unpooled();
            page.begin(
                &PartitionId::new("!scan"),
                after.clone(),
                ChangePositionScheme::Key,
            );
            let page = store.scan(&range, &after, page, bytes).await.unwrap();
            assert!(*page.upto() > after, "each page advances");
            after = page.upto().clone();
            for row in rows_of(&page) {
                assert!(
                    all.last().is_none_or(|last| last.key < row.key),
                    "each key is scanned once, in order"
                );
                all.push(row);
            }
        }
    }
    all
}

async fn get(store: &dyn RowStore, keys: &[&[u8]]) -> Vec<ScannedRow> {
    let table = store.tables().await.unwrap().remove(0);
    let mut rows = rows_of(
        &store
            .get(&table, keys, ChangeBatch::unpooled())
            .await
            .unwrap(),
    );
    rows.sort_by(|a, b| a.key.cmp(&b.key));
    rows
}

fn keys(rows: &[ScannedRow]) -> Vec<String> {
    rows.iter()
        .map(|row| String::from_utf8_lossy(&row.key).into_owned())
        .collect()
}
