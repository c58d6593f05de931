//! Tests of the etcd sink: limits, order, leases, fencing, and refusals by the server. `etcdctl` inspects the results.

use std::collections::BTreeSet;
use std::sync::Arc;

use driftless_core::error::{Error, ErrorKind};
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, ChangeSelection, Checkpoint, DataLayout,
    LaneClaim, LaneCommit, LaneRecord, OwnerId, PartitionId, PipelineId, Position,
    StoredPipelineSettings, UnixMicros,
};
use driftless_core::sink::{Sink, SinkWriter};
use driftless_etcd::row_body::EtcdRowBody;
use driftless_etcd::{EtcdCluster, EtcdOptions, EtcdPipelineSide, EtcdSink};
use driftless_testkit::etcd::{
    EtcdRelease, EtcdServer, EtcdSetup, FaultProxy, NetworkFault, {self},
};
use driftless_testkit::teleport::now_us;
use driftless_testkit::until::{PATIENCE, until};

fn now() -> UnixMicros {
    i64::try_from(now_us()).unwrap()
}

struct SinkFixture {
    prefix: String,
    sink: EtcdSink,
}

fn into(server: &EtcdServer, change: impl FnOnce(&mut EtcdOptions)) -> SinkFixture {
    let prefix = etcd::prefix("writing");
    let mut options = EtcdOptions {
        role: EtcdPipelineSide::Sink,
        ..super::options(server, &prefix)
    };
    change(&mut options);
    let sink = EtcdSink::new(&EtcdCluster::new(&options).unwrap());
    SinkFixture { prefix, sink }
}

impl SinkFixture {
    fn pipeline(&self) -> PipelineId {
        PipelineId::new(self.prefix.trim_matches('/'))
    }

    fn asking(&self, seen_epoch: Option<u64>) -> LaneClaim {
        LaneClaim {
            pipeline: self.pipeline(),
            lane: 0,
            owner: OwnerId("test".into()),
            scope: StoredPipelineSettings {
                layout: "cluster sqlite etcd".into(),
                extent: "all".into(),
                lanes: 1,
                history: None,
            },
            seen_epoch,
            seen_commit: None,
            foreign: false,
        }
    }

    async fn claim(&self, seen_epoch: Option<u64>) -> (LaneRecord, Box<dyn SinkWriter>) {
        self.sink.claim(&self.asking(seen_epoch)).await.unwrap()
    }

    fn keys(&self, server: &EtcdServer) -> BTreeSet<String> {
        let name = |row: etcd::StoredKey| {
            String::from_utf8(row.key).unwrap()[self.prefix.len()..].to_owned()
        };
        server.dump(&self.prefix).into_iter().map(name).collect()
    }
}

type TestChange<'a> = (ChangeOp, &'a str, &'a [u8], Option<UnixMicros>);

fn changes(rows: &[TestChange<'_>]) -> ChangeSelection {
    let mut batch = ChangeBatch::unpooled();
    batch.begin(
        &PartitionId::new("!row"),
        Position::Start,
        ChangePositionScheme::Key,
    );
    let table = batch.table(&Arc::default());
    for (op, key, value, expires) in rows {
        let mut body = Vec::new();
        EtcdRowBody {
            expires: *expires,
            revision: 0,
            granted: 0,
            value,
        }
        .encode(&mut body);
        batch.push(*op, false, table, key.as_bytes(), &body, 0);
    }
    let batch = Arc::new(batch);
    let mut changes = ChangeSelection::default();
    let held = changes.hold(&batch);
    for index in 0..rows.len() {
        changes.pick(held, u32::try_from(index).unwrap());
    }
    changes
}

fn commit(number: u64, rows: &[TestChange<'_>]) -> Arc<LaneCommit> {
    let at = Position::at(format!("{number:08}"));
    let upto: Checkpoint = [(PartitionId::new("somewhere/1"), at)]
        .into_iter()
        .collect();
    Arc::new(LaneCommit {
        number,
        changes: changes(rows),
        forget: vec![],
        upto,
    })
}

fn many(count: usize, value: &[u8]) -> Vec<(String, Vec<u8>)> {
    (0..count)
        .map(|n| (format!("/key/{n:05}"), value.to_vec()))
        .collect()
}

fn puts(rows: &[(String, Vec<u8>)]) -> Vec<TestChange<'_>> {
    rows.iter()
        .map(|(key, value)| (ChangeOp::Put, key.as_str(), &value[..], None))
        .collect()
}

async fn refused(rig: &SinkFixture, seen_epoch: Option<u64>) -> Error {
    rig.sink
        .claim(&rig.asking(seen_epoch))
        .await
        .map(drop)
        .unwrap_err()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn commits_use_the_servers_limits_and_never_exceed_them() {
    let setup = EtcdSetup {
        options: &["--max-txn-ops=20", "--max-request-bytes=400000"],
        ..EtcdSetup::default()
    };
    let small = EtcdServer::start("small", EtcdRelease::usual(), &setup);
    for (server, ops, bytes) in [
        (etcd::sink(), 2_048, 1_572_864),
        (etcd::old(), 2_048, 1_572_864),
        (etcd::wide(), 2_048, 1_572_864),
        (&small, 100, 400_000),
    ] {
        for layout in [DataLayout::Cluster, DataLayout::Raw] {
            let configured = (bytes != 1_572_864).then_some(bytes);
            let rig = into(server, |options| {
                options.layout = layout;
                options.max_message = configured;
            });
            let (_, mut writer) = rig.claim(None).await;
            let limits = rig.sink.limits();
            assert_eq!(limits.changes, ops - 9, "{layout}");
            assert!(
                limits.bytes > bytes / 2 && limits.bytes < bytes,
                "{}",
                limits.bytes
            );
            // The largest number of changes, at the largest total size.
            let full = many(
                limits.changes,
                &vec![b'v'; (limits.bytes - 21) / limits.changes - 40],
            );
            writer.commit(commit(1, &puts(&full))).await.unwrap();
            assert_eq!(rig.keys(server).len(), limits.changes);
            let one = many(1, &vec![b'w'; limits.bytes - 40]);
            writer.commit(commit(2, &puts(&one))).await.unwrap();
            let told = writer
                .commit(commit(3, &puts(&many(1, &vec![b'x'; bytes]))))
                .await
                .unwrap_err();
            assert_eq!(
                told.kind(),
                ErrorKind::StageLost,
                "the next attempt leaves the item out: {told}"
            );
            assert!(told.to_string().contains("--max-request-bytes"), "{told}");
            assert!(server.dump(&rig.prefix)[0].value.len() >= one[0].1.len());
        }
    }
    let less = into(etcd::sink(), |options| options.max_message = Some(300_000));
    less.claim(None).await;
    assert!(less.sink.limits().bytes < 300_000 / 4 * 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn lower_server_limits_after_a_restart_give_smaller_commits() {
    // Restarts the server with its data, but with a lower limit.
    let wide = EtcdSetup {
        options: &["--max-txn-ops=500"],
        ..EtcdSetup::default()
    };
    let mut server = EtcdServer::start("shrinks", EtcdRelease::usual(), &wide);
    let rig = into(&server, |_| ());
    let (_, mut writer) = rig.claim(None).await;
    assert_eq!(rig.sink.limits().changes, 2_039);
    server.stop();
    server.replace("--max-txn-ops=500", "--max-txn-ops=64");
    server.spawn();
    server.wait_ready();
    let full = many(2_039, b"v");
    let told = loop {
        match writer.commit(commit(1, &puts(&full))).await {
            // The old connection fails once.
            Err(error) if error.kind() == ErrorKind::Transient => {}
            told => break told.unwrap_err(),
        }
    };
    assert_eq!(
        told.kind(),
        ErrorKind::StageLost,
        "the lane restarts at its checkpoint: {told}"
    );
    let (record, mut writer) = rig.claim(Some(1)).await;
    assert_eq!((record.number, rig.sink.limits().changes), (0, 1_015));
    writer
        .commit(commit(1, &puts(&full[..1_015])))
        .await
        .unwrap();
    assert_eq!(rig.keys(&server).len(), 1_015);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_commit_that_arrives_too_early_lands_after_its_predecessor() {
    for server in etcd::each_version() {
        let rig = into(server, |_| ());
        let (_, mut writer) = rig.claim(None).await;
        for round in 0..20u64 {
            let first = round * 2 + 1;
            let second = round * 2 + 2;
            // The first commit needs new leases before it can be sent, so the second one arrives first.
            let at = now() + 600_000_000 + i64::try_from(round).unwrap() * 10_000_000;
            let older = [
                (ChangeOp::Put, "/hot", &b"older"[..], Some(at)),
                (ChangeOp::Put, "/gone", b"1", None),
            ];
            let newer = [
                (ChangeOp::Put, "/hot", &b"newer"[..], None),
                (ChangeOp::Delete, "/gone", b"", None),
            ];
            let sent = [
                writer.commit(commit(first, &older)),
                writer.commit(commit(second, &newer)),
            ];
            for answer in sent {
                answer.await.unwrap();
            }
            assert_eq!(rig.keys(server), ["/hot".to_owned()].into());
            let row = server.dump(&rig.prefix).remove(0);
            assert_eq!(
                (row.value, row.lease),
                (etcd::base64(b"newer").into_bytes(), 0)
            );
        }
        let record = rig.sink.inspect(&rig.pipeline()).await.unwrap().unwrap();
        assert_eq!(record.lanes[0].number, 40);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_with_close_expiries_share_a_lease() {
    for server in etcd::each_version() {
        let rig = into(server, |_| ());
        let (_, mut writer) = rig.claim(None).await;
        let begun = now();
        let names: Vec<(String, UnixMicros)> = (0..100)
            .map(|n| (format!("/node/{n:03}"), begun + 600_000_000 + n * 300_000))
            .collect();
        let rows: Vec<TestChange<'_>> = names
            .iter()
            .map(|(name, at)| (ChangeOp::Put, name.as_str(), &b"v"[..], Some(*at)))
            .collect();
        writer.commit(commit(1, &rows)).await.unwrap();
        let found = server.dump(&rig.prefix);
        let leases: BTreeSet<i64> = found.iter().map(|row| row.lease).collect();
        assert!(
            !leases.contains(&0) && (6..=8).contains(&leases.len()),
            "expiries within 30 seconds must share 6 to 8 leases: {leases:?}"
        );
        let ends: Vec<(i64, UnixMicros)> = leases
            .iter()
            .map(|lease| (*lease, now() + server.left(*lease).unwrap() * 1_000_000))
            .collect();
        for row in &found {
            let name = String::from_utf8_lossy(&row.key[rig.prefix.len()..]).into_owned();
            let at = names.iter().find(|(other, _)| *other == name).unwrap().1;
            let end = ends
                .iter()
                .find(|(lease, _)| *lease == row.lease)
                .unwrap()
                .1;
            // etcd reports the remaining time in whole seconds, rounded down.
            assert!(
                (at - 1_000_000..=at + 7_000_000).contains(&end),
                "{name}: {} ms",
                (end - at) / 1000
            );
        }
        // A renewed key moves to another lease. A key that no longer expires has no lease. No other key is touched.
        let later = begun + 1_200_000_000;
        let renewed = [
            (ChangeOp::Put, "/node/000", &b"v"[..], Some(later)),
            (ChangeOp::Put, "/node/001", b"v", None),
        ];
        writer.commit(commit(2, &renewed)).await.unwrap();
        let after = server.dump(&rig.prefix);
        assert!(!leases.contains(&after[0].lease) && after[0].lease != 0);
        assert_eq!(after[1].lease, 0);
        assert!(found[2..].iter().zip(&after[2..]).all(|(a, b)| a == b));
        // The same expiries need no new leases.
        writer.commit(commit(3, &rows)).await.unwrap();
        let again: BTreeSet<i64> = server
            .dump(&rig.prefix)
            .iter()
            .map(|row| row.lease)
            .collect();
        assert_eq!(again, leases);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_lease_is_granted_again_and_the_commit_lands() {
    for server in etcd::each_version() {
        let rig = into(server, |_| ());
        let (_, mut writer) = rig.claim(None).await;
        let at = Some(now() + 600_000_000);
        writer
            .commit(commit(1, &[(ChangeOp::Put, "/a", b"1", at)]))
            .await
            .unwrap();
        let lease = server.dump(&rig.prefix)[0].lease;
        server.ctl(&["lease", "revoke", &format!("{lease:x}")]);
        assert!(rig.keys(server).is_empty());
        writer
            .commit(commit(
                2,
                &[
                    (ChangeOp::Put, "/a", b"2", at),
                    (ChangeOp::Put, "/b", b"2", None),
                ],
            ))
            .await
            .unwrap();
        let found = server.dump(&rig.prefix);
        assert!(found.len() == 2 && found[0].lease != lease && found[0].lease != 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_grant_that_had_to_wait_does_not_make_its_keys_expire_late() {
    let server = etcd::own("slow-grant", EtcdRelease::usual(), &[]);
    let rig = into(server, |_| ());
    let (_, mut writer) = rig.claim(None).await;
    // Just after the beginning of a bucket of five seconds.
    let at = (now() / 5_000_000 + 120) * 5_000_000 + 1;

    server.freeze();
    let thaw_at = now() + 6_000_000;
    let outage = std::thread::spawn(move || {
        until("the outage is over", || now() > thaw_at);
        server.thaw();
    });
    let put = commit(1, &[(ChangeOp::Put, "/a", b"1", Some(at))]);
    writer.commit(put).await.unwrap();
    outage.join().unwrap();

    let lease = server.dump(&rig.prefix)[0].lease;
    let late = now() + server.left(lease).unwrap() * 1_000_000 - at;
    assert!((0..=8_000_000).contains(&late), "{} ms", late / 1000);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn keys_get_their_own_expiry_back_after_an_election() {
    for release in EtcdRelease::tested() {
        let server = EtcdServer::start("elects", release, &EtcdSetup::default());
        let rig = into(&server, |_| ());
        let (_, mut writer) = rig.claim(None).await;
        let names: Vec<String> = (0..30).map(|n| format!("/node/{n:02}")).collect();
        let begun = now();
        let at = now() + 600_000_000;
        let rows: Vec<TestChange<'_>> = names
            .iter()
            .map(|name| (ChangeOp::Put, name.as_str(), &b"v"[..], Some(at)))
            .collect();
        writer.commit(commit(1, &rows)).await.unwrap();
        let before = server.dump(&rig.prefix);
        let lease = before[0].lease;
        until("a part of the lease has passed", || {
            now() > begun + 9_000_000
        });
        server.restart();
        let reset = server.left(lease).unwrap();
        assert!(
            reset > 597,
            "a new leader restarts each lease at its full time: {reset}"
        );
        // One key is written in the meantime. An idle lane also commits every two seconds.
        let next = commit(2, &[(ChangeOp::Put, "/node/07", b"w", None)]);
        let deadline = std::time::Instant::now() + PATIENCE;
        while let Err(error) = writer.commit(Arc::clone(&next)).await {
            assert!(
                error.kind() == ErrorKind::Transient && std::time::Instant::now() < deadline,
                "{error}"
            );
        }
        until("each key has its own expiry again", || {
            let rows = server.dump(&rig.prefix);
            rows.iter().all(|row| row.lease != lease)
        });
        for (row, old) in server.dump(&rig.prefix).iter().zip(&before) {
            if row.key.ends_with(b"/07") {
                assert_eq!(
                    (row.lease, &row.value),
                    (0, &etcd::base64(b"w").into_bytes())
                );
                continue;
            }
            assert_eq!(row.value, old.value);
            let end = now() + server.left(row.lease).unwrap() * 1_000_000;
            assert!(
                (at - 1_000_000..=at + 8_000_000).contains(&end),
                "{} ms",
                (end - at) / 1000
            );
        }
        drop(writer);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn expired_and_empty_items_are_deleted_instead_of_written() {
    let server = etcd::sink();
    let rig = into(server, |_| ());
    let (_, mut writer) = rig.claim(None).await;
    let old = [
        (ChangeOp::Put, "/over", &b"1"[..], None),
        (ChangeOp::Put, "/emptied", b"1", None),
        (ChangeOp::Put, "/stays", b"1", None),
    ];
    writer.commit(commit(1, &old)).await.unwrap();
    let now = now();
    let rows = [
        (ChangeOp::Put, "/over", &b"2"[..], Some(now - 1)),
        (ChangeOp::Put, "/emptied", b"", None),
        (ChangeOp::Put, "/never", b"1", Some(now - 60_000_000)),
        (ChangeOp::Put, "/soon", b"1", Some(now + 1_500_000)),
    ];
    writer.commit(commit(2, &rows)).await.unwrap();
    assert_eq!(
        rig.keys(server),
        ["/soon".to_owned(), "/stays".to_owned()].into()
    );
    until("the expired key is gone", || {
        !rig.keys(server).contains("/soon")
    });
    assert!(
        self::now() > now + 1_500_000,
        "the key must not expire early"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clear_replaces_all_keys_of_its_prefix_only() {
    for server in etcd::each_version() {
        let rig = into(server, |_| ());
        let (_, mut writer) = rig.claim(None).await;
        let neighbour = format!("{}2/other", rig.prefix.trim_end_matches('/'));
        server.put(&neighbour, "stays");
        for (number, count) in [(1, 20), (3, 200), (5, 2_000)] {
            let before = many(100, b"before");
            writer.commit(commit(number, &puts(&before))).await.unwrap();
            let mut rows: Vec<TestChange<'_>> = vec![(ChangeOp::Clear, "", b"", None)];
            let after: Vec<_> = many(count, b"after")
                .into_iter()
                .map(|(key, v)| (key.replace("00", "0a"), v))
                .collect();
            let distinct: BTreeSet<_> = after.iter().map(|(key, _)| key.clone()).collect();
            rows.extend(puts(&after));
            let revision = server.revision();
            writer.commit(commit(number + 1, &rows)).await.unwrap();
            assert_eq!(rig.keys(server), distinct);
            let steps = server.revision() - revision;
            assert_eq!(steps, if count < 2_000 { 1 } else { 2 });
        }
        assert_eq!(server.dump(&neighbour).len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recreated_pipeline_fences_the_owner_of_the_forgotten_one() {
    for server in etcd::each_version() {
        let rig = into(server, |_| ());
        let (_, mut old) = rig.claim(None).await;
        let seen = rig.sink.inspect(&rig.pipeline()).await.unwrap().unwrap();
        rig.sink.forget(&rig.pipeline(), &seen).await.unwrap();
        // Epoch and number are the same as before, but the pipeline is not.
        let (record, mut new) = rig.claim(None).await;
        assert_eq!((record.epoch, record.number), (1, 0));
        let fenced = old
            .commit(commit(1, &[(ChangeOp::Put, "/a", b"old", None)]))
            .await
            .unwrap_err();
        assert_eq!(fenced.kind(), ErrorKind::Fenced, "{fenced}");
        new.commit(commit(1, &[(ChangeOp::Put, "/a", b"new", None)]))
            .await
            .unwrap();
        assert_eq!(
            server.dump(&rig.prefix)[0].value,
            etcd::base64(b"new").into_bytes()
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_pipelines_cannot_write_to_the_same_keys() {
    let server = etcd::sink();
    let rig = into(server, |_| ());
    rig.claim(None).await;
    let inner = format!("{}/inner/", rig.prefix);
    for (prefix, layout, taken) in [
        (rig.prefix.clone(), DataLayout::Cluster, true),
        (inner, DataLayout::Cluster, true),
        (rig.prefix.clone(), DataLayout::Raw, true),
        (
            format!("{}x/", rig.prefix.trim_end_matches('/')),
            DataLayout::Cluster,
            false,
        ),
    ] {
        let mut other = into(server, |options| {
            options.prefix.clone_from(&prefix);
            options.layout = layout;
        });
        other.prefix = format!("{}-other/", other.prefix.trim_end_matches('/'));
        match other.sink.claim(&other.asking(None)).await.map(drop) {
            Ok(()) => assert!(!taken, "{prefix} {layout}"),
            Err(error) => {
                assert!(
                    taken && error.kind() == ErrorKind::Config,
                    "{prefix} {layout}: {error}"
                );
                assert!(
                    error.to_string().contains(rig.pipeline().as_str()),
                    "{error}"
                );
            }
        }
    }
    assert_eq!(refused(&rig, Some(7)).await.kind(), ErrorKind::Fenced);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_with_a_lost_response_lands_once() {
    let server = etcd::sink();
    let proxy = FaultProxy::to(server.port);
    let rig = into(server, |options| options.peers = vec![proxy.url()]);
    let (_, mut writer) = rig.claim(None).await;
    for round in 0..10u64 {
        let first = commit(round * 2 + 1, &[(ChangeOp::Put, "/hot", b"older", None)]);
        let second = commit(round * 2 + 2, &[(ChangeOp::Put, "/hot", b"newer", None)]);
        let sent = [
            writer.commit(Arc::clone(&first)),
            writer.commit(Arc::clone(&second)),
        ];
        if round % 2 == 0 {
            proxy.set(NetworkFault::Cut);
        }
        let answers: Vec<_> = futures_util::future::join_all(sent).await;
        proxy.set(NetworkFault::Fair);
        for (answer, commit) in answers.into_iter().zip([first, second]) {
            let mut answer = answer;
            while let Err(error) = answer {
                assert_eq!(error.kind(), ErrorKind::Transient, "{error}");
                answer = writer.commit(Arc::clone(&commit)).await;
            }
        }
        assert_eq!(
            server.dump(&rig.prefix)[0].value,
            etcd::base64(b"newer").into_bytes()
        );
    }
    assert_eq!(
        rig.sink
            .inspect(&rig.pipeline())
            .await
            .unwrap()
            .unwrap()
            .lanes[0]
            .number,
        20
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_cluster_is_a_temporary_error_with_advice() {
    let setup = EtcdSetup {
        options: &["--quota-backend-bytes=2000000"],
        ..EtcdSetup::default()
    };
    let server = EtcdServer::start("quota", EtcdRelease::usual(), &setup);
    let rig = into(&server, |_| ());
    let (_, mut writer) = rig.claim(None).await;
    let large = vec![b'v'; 200_000];
    let mut number = 1;
    let told = loop_until_refused(&mut writer, &large).await;
    number += told.0;
    let told = told.1;
    assert_eq!(told.kind(), ErrorKind::Transient, "{told}");
    for word in ["quota", "defragment", "alarm disarm"] {
        assert!(told.to_string().contains(word), "{told}");
    }
    let last = commit(number, &[(ChangeOp::Put, "/large", &large, None)]);
    assert_eq!(
        writer.commit(Arc::clone(&last)).await.unwrap_err().kind(),
        ErrorKind::Transient
    );
    server.compact();
    server.ctl(&["defrag"]);
    server.ctl(&["alarm", "disarm"]);
    writer.commit(last).await.unwrap();
    assert_eq!(rig.keys(&server), ["/large".to_owned()].into());
}

/// Commits until the server refuses. Returns the number of successful commits and the error.
async fn loop_until_refused(writer: &mut Box<dyn SinkWriter>, value: &[u8]) -> (u64, Error) {
    for number in 1..100 {
        if let Err(error) = writer
            .commit(commit(number, &[(ChangeOp::Put, "/large", value, None)]))
            .await
        {
            return (number - 1, error);
        }
    }
    panic!("the quota must be reached");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_user_needs_access_to_the_prefix_and_to_our_records() {
    for release in EtcdRelease::tested() {
        let server = EtcdServer::start("roles", release, &EtcdSetup::default());
        server.ask_for_users("writer", "/roles/", true);
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("password");
        std::fs::write(&file, etcd::PASSWORD).unwrap();
        let rig = into(&server, |options| {
            options.prefix = "/roles/".into();
            options.user = Some(("writer".into(), file));
        });
        let denied = refused(&rig, None).await;
        assert!(
            denied.kind() == ErrorKind::Refused && denied.to_string().contains("/driftless/"),
            "{denied}"
        );
        let root = format!("root:{}", etcd::PASSWORD);
        server.ctl(&[
            "--user",
            &root,
            "role",
            "grant-permission",
            "writer",
            "--prefix=true",
            "readwrite",
            "/driftless/",
        ]);
        let (_, mut writer) = rig.claim(None).await;
        writer
            .commit(commit(
                1,
                &[(ChangeOp::Put, "/a", b"1", Some(now() + 60_000_000))],
            ))
            .await
            .unwrap();
        // A login ends when its server restarts.
        server.restart();
        let second = commit(
            2,
            &[
                (ChangeOp::Put, "/a", b"2", Some(now() + 60_000_000)),
                (ChangeOp::Put, "/b", b"2", None),
            ],
        );
        let deadline = std::time::Instant::now() + PATIENCE;
        while let Err(error) = writer.commit(Arc::clone(&second)).await {
            assert_eq!(error.kind(), ErrorKind::Transient, "{error}");
            assert!(std::time::Instant::now() < deadline, "{error}");
        }
        let found = server.ctl(&["--user", &root, "get", "--prefix", "/roles/", "--keys-only"]);
        assert!(
            found.contains("/roles//a") && found.contains("/roles//b"),
            "{found}"
        );
    }
}
