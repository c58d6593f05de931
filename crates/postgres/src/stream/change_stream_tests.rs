//! Tests the tail: frames go in, batches come out, and the caller drops `next` while it waits.

use std::time::Duration;

use super::*;
use crate::raw::sequences::sequence_lookup::DiscoveredSequences;
use crate::table_definition::{ColumnDefinition, TableDefinition};

const TABLE: u32 = 7;
/// How long the caller waits before it drops `next`.
const GLANCE: Duration = Duration::from_millis(1);

/// A catalog with one table.
struct One(TableDefinition);

impl TableDefinitionLookup for One {
    fn shape(&self, _: u32) -> BoxedFuture<'_, Option<TableDefinition>> {
        Box::pin(async { Ok(Some(self.0.clone())) })
    }
    fn shape_at_open(&self, _: u32) -> Option<&TableDefinition> {
        Some(&self.0)
    }
    fn withdraw(&self, _: u32) -> BoxedFuture<'_, ()> {
        Box::pin(async { Ok(()) })
    }
    fn type_name(&self, oid: u32, _: i32) -> BoxedFuture<'_, String> {
        Box::pin(async move { Ok(format!("type {oid}")) })
    }
    fn sequences(&self) -> BoxedFuture<'_, (Lsn, DiscoveredSequences)> {
        Box::pin(async { Ok(Default::default()) })
    }
    fn is_replicated(&self, _: &str, _: &str) -> bool {
        true
    }
}

fn tail(link: &Arc<WalReceiverChannel>, state_dir: &std::path::Path) -> PostgresChangeStream {
    let column = |name: &str| ColumnDefinition {
        name: name.into(),
        type_oid: 25,
        typmod: -1,
        ..ColumnDefinition::default()
    };
    let columns = vec![column("a"), column("b")];
    let shape = TableDefinition {
        schema: "public".into(),
        name: "t".into(),
        columns,
        key: vec![0],
        ..TableDefinition::default()
    };
    let partition = PartitionId::new("pg");
    let pool = BatchPool::new(4, 1 << 20);
    let catalog = Arc::new(One(shape));
    let link = Arc::clone(link);
    let state_dir = state_dir.to_owned();
    PostgresChangeStream::new(
        link,
        partition,
        &Checkpoint::default(),
        pool,
        catalog,
        None,
        state_dir,
    )
    .unwrap()
}

/// Builds a message of the output plugin as the connection carries it.
fn frame(message: &[&[u8]]) -> Vec<u8> {
    let payload = [&b"w"[..], &[0; 24], &message.concat()].concat();
    let length = u32::try_from(payload.len() + 4).unwrap().to_be_bytes();
    [&b"d"[..], &length, &payload].concat()
}

/// Builds a description of the table; `xid` is set within a chunk.
fn description(xid: &[u8]) -> Vec<u8> {
    let column = |key: u8, name: &[u8]| {
        [
            &[key][..],
            name,
            &[0],
            &25u32.to_be_bytes(),
            &(-1i32).to_be_bytes(),
        ]
        .concat()
    };
    frame(&[
        b"R",
        xid,
        &TABLE.to_be_bytes(),
        b"public\0t\0d",
        &[0, 2],
        &column(1, b"a"),
        &column(0, b"b"),
    ])
}

fn insert(xid: &[u8], key: u32) -> Vec<u8> {
    let key = format!("{key:04}");
    let value = |text: &[u8]| {
        [
            &b"t"[..],
            &u32::try_from(text.len()).unwrap().to_be_bytes(),
            text,
        ]
        .concat()
    };
    frame(&[
        b"I",
        xid,
        &TABLE.to_be_bytes(),
        b"N",
        &[0, 2],
        &value(key.as_bytes()),
        &value(&[b'x'; 1000]),
    ])
}

fn offer(link: &WalReceiverChannel, frames: &[Vec<u8>]) {
    let mut frames = frames.concat();
    let whole = frames.len();
    assert!(link.offer(&mut frames, whole, true));
}

#[test]
fn commit_survives_canceled_reads_during_a_disk_write() {
    // The only thread for blocking work is busy until the test releases it. So no disk access finishes.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(1)
        .build()
        .unwrap();
    let (free, busy) = std::sync::mpsc::channel::<()>();
    let state = tempfile::tempdir().unwrap();
    runtime.block_on(async {
        let disk = tokio::task::spawn_blocking(move || busy.recv());
        let link = Arc::new(WalReceiverChannel::default());
        let mut tail = tail(&link, state.path());
        let xid = 9u32.to_be_bytes();
        let mut frames = vec![frame(&[b"S", &xid, &[1]]), description(&xid)];
        frames.extend((0..200).map(|key| insert(&xid, key)));
        frames.push(frame(&[b"E"]));
        frames.push(frame(&[
            b"c",
            &xid,
            &[0],
            &0x20u64.to_be_bytes(),
            &0x30u64.to_be_bytes(),
            &[0; 8],
        ]));
        offer(&link, &frames);
        while tail.committed.is_none() {
            assert!(
                tokio::time::timeout(GLANCE, tail.next()).await.is_err(),
                "`next` must wait for the disk"
            );
        }
        assert!(
            tokio::time::timeout(GLANCE, tail.next()).await.is_err(),
            "`next` must wait for the disk"
        );
        free.send(()).unwrap();
        disk.await.unwrap().unwrap();
        let batch = tail.next().await.unwrap();
        assert_eq!(
            (batch.len(), batch.closed(), batch.upto()),
            (200, 200, &Lsn(0x30).position())
        );

        // The next transaction begins while no other is open.
        offer(
            &link,
            &[
                frame(&[b"B", &0x40u64.to_be_bytes(), &[0; 8], &[0; 4]]),
                description(&[]),
                insert(&[], 200),
                frame(&[
                    b"C",
                    &[0],
                    &0x40u64.to_be_bytes(),
                    &0x50u64.to_be_bytes(),
                    &[0; 8],
                ]),
            ],
        );
        let batch = tail.next().await.unwrap();
        assert_eq!((batch.len(), batch.upto()), (1, &Lsn(0x50).position()));
    });
}
