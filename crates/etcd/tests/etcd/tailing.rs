//! The tail of etcd with a slow reader.

use std::pin::pin;
use std::time::Duration;

use driftless_core::batch_pool::BatchPool;
use driftless_core::model::Checkpoint;
use driftless_core::source::{ChangeStream, Source};
use driftless_etcd::{EtcdCluster, EtcdSource};
use driftless_testkit::etcd::{
    EtcdRelease, EtcdServer, EtcdSetup, {self},
};
use driftless_testkit::program;
use driftless_testkit::teleport::now_us;
use driftless_testkit::until::until;
use tokio::time::timeout;

use super::{ScannedRow, raw, rows_of};

fn source(server: &EtcdServer, prefix: &str) -> EtcdSource {
    EtcdSource::new(&EtcdCluster::new(&raw(server, prefix)).unwrap())
}

/// Reads all rows up to a head that it requests at the same time.
async fn up_to(
    head: impl Future<Output = driftless_core::error::Result<Checkpoint>>,
    tail: &mut dyn ChangeStream,
) -> Vec<ScannedRow> {
    let mut head = pin!(head);
    let mut given = None;
    let mut rows = Vec::new();
    let mut reached = Checkpoint::default();
    while given.as_ref().is_none_or(|head| !reached.covers(head)) {
        tokio::select! {
            head = &mut head, if given.is_none() => given = Some(head.unwrap()),
            batch = tail.next() => {
                let batch = batch.unwrap();
                rows.extend(rows_of(&batch));
                reached.merge(&[(batch.partition.clone(), batch.upto().clone())].into_iter().collect());
            }
        }
    }
    rows
}

/// Puts this many keys, one revision each.
async fn put_each(server: &EtcdServer, prefix: &str, keys: usize) {
    const WRITERS: usize = 50;
    let client = etcd_client::Client::connect([server.url()], None)
        .await
        .unwrap();
    let writers = (0..WRITERS).map(|writer| {
        let mut kv = client.kv_client();
        async move {
            for n in (writer..keys).step_by(WRITERS) {
                kv.put(format!("{prefix}{n:05}"), vec![b'v'; 4_000], None)
                    .await
                    .unwrap();
            }
        }
    });
    futures_util::future::join_all(writers).await;
}

/// The server has already sent everything to the watch, so a compaction does not affect it. But additional watches for
/// reading ahead would start in compacted history.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_compaction_does_not_affect_a_backlog_that_was_already_sent() {
    const KEYS: usize = 5_000;
    let server = EtcdServer::start("told", EtcdRelease::usual(), &EtcdSetup::default());
    let source = source(&server, "/told/");
    let pinned = source.snapshot_position().await.unwrap();
    let pool = BatchPool::new(2, 16 << 10);
    put_each(&server, "/told/", KEYS).await;
    let mut tail = source.tail(&pinned, &pool).await.unwrap();
    until("the server has sent everything to the watch", || {
        let page =
            program::get(([127, 0, 0, 1], server.port).into(), "/metrics").unwrap_or_default();
        page.lines()
            .any(|line| line == "etcd_debugging_mvcc_slow_watcher_total 0")
    });
    server.compact();
    let rows = up_to(source.head(), tail.as_mut()).await;
    assert_eq!(rows.len(), KEYS);
}

/// If a copy cannot be written for longer than a lease lasts, keys expire there although their lease is kept alive.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn no_head_is_reported_before_overdue_leases_are_read_again() {
    let server = etcd::source();
    let prefix = etcd::prefix("deaf");
    let lease = server.grant(3);
    server.put_leased(&format!("{prefix}alive"), "v", &lease);
    let mut keeper = server.ctl_command(&["lease", "keep-alive", &lease]);
    let mut keeper = keeper.stdout(std::process::Stdio::null()).spawn().unwrap();
    let source = source(server, &prefix);
    let pool = BatchPool::new(1, 16 << 10);
    let mut tail = source
        .tail(&source.snapshot_position().await.unwrap(), &pool)
        .await
        .unwrap();
    let before = up_to(source.head(), tail.as_mut()).await;
    assert!(
        before.iter().any(|row| row.key == b"alive"),
        "each lease is read after a start"
    );
    // The test holds the only batch of the pool, so the tail cannot continue.
    server.put(&format!("{prefix}one"), "1");
    let held = tail.next().await.unwrap();
    server.put(&format!("{prefix}two"), "2");
    until("a lease is overdue", || source.problem().is_some());
    let mut head = pin!(source.head());
    assert!(
        timeout(Duration::from_millis(500), &mut head)
            .await
            .is_err(),
        "the head must wait for the overdue lease"
    );
    drop(held);
    let rows = up_to(head, tail.as_mut()).await;
    let alive = rows
        .iter()
        .rfind(|row| row.key == b"alive")
        .expect("the lease is read again");
    assert!(
        alive.expires().is_some_and(|at| i128::from(at) > now_us()),
        "{alive:?}"
    );
    keeper.kill().unwrap();
    keeper.wait().unwrap();
}
