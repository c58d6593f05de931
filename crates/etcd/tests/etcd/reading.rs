//! Reads of the current state: pages, ranges, single keys, snapshots, and the expiry of leases.

use std::collections::BTreeSet;
use std::time::Duration;

use driftless_core::error::ErrorKind;
use driftless_core::model::{ChangeBatch, ChangePositionScheme, PartitionId, Position};
use driftless_core::row_store::RowStore;
use driftless_etcd::EtcdOptions;
use driftless_testkit::etcd::{
    EtcdRelease, EtcdServer, EtcdSetup, StoredKey, base64, {self},
};
use driftless_testkit::teleport::now_us;
use driftless_testkit::until::PATIENCE;

use super::{get, keys, options, raw, scan, store};

fn put_all(server: &EtcdServer, writes: &[(Vec<u8>, Vec<u8>)]) {
    for part in writes.chunks(100) {
        server.write(
            &part
                .iter()
                .map(|(key, value)| (key.clone(), Some(value.clone())))
                .collect::<Vec<_>>(),
        );
    }
}

#[tokio::test]
async fn the_teleport_layout_is_decoded_and_foreign_keys_are_skipped() {
    for server in etcd::each_version() {
        let prefix = etcd::prefix("layout");
        let lease = server.grant(600);
        let bare = prefix.trim_end_matches('/');
        for (key, value) in [
            (
                format!("{prefix}/authorities/host/example.com"),
                base64(br#"{"kind":"cert_authority"}"#),
            ),
            (format!("{prefix}.flags/migrated"), base64(b"1")),
            (format!("{prefix}/a?>b/ÿ~"), base64(b"{}")),
            (format!("{prefix}/semaphores/lock1"), "AP8Q".into()),
            (format!("{prefix}no-slash"), base64(b"foreign")),
            (format!("{bare}2/x"), base64(b"foreign")),
            (format!("{prefix}/x"), String::new()),
            (format!("{prefix}/y"), "not base64".into()),
        ] {
            server.put(&key, &value);
        }
        server.put_leased(
            &format!("{prefix}/nodes/default/1"),
            &base64(b"node"),
            &lease,
        );
        let wanted = [
            ".flags/migrated",
            "/a?>b/ÿ~",
            "/authorities/host/example.com",
            "/nodes/default/1",
            "/semaphores/lock1",
        ];
        for bytes in [1, 1 << 20] {
            let rows = scan(&store(&options(server, &prefix)), 1, bytes).await;
            assert_eq!(keys(&rows), wanted);
            assert_eq!(rows[2].value(), br#"{"kind":"cert_authority"}"#);
            assert_eq!(rows[4].value(), b"\x00\xff\x10");
            assert_eq!(
                rows.iter()
                    .map(|row| row.expires().is_some())
                    .collect::<Vec<_>>(),
                [false, false, false, true, false]
            );
        }
        // If the prefix lacks its final slash, the same keys start with one more slash.
        let rows = scan(&store(&options(server, bare)), 2, 100).await;
        assert_eq!(
            keys(&rows),
            [
                "/.flags/migrated",
                "//a?>b/ÿ~",
                "//authorities/host/example.com",
                "//nodes/default/1",
                "//semaphores/lock1",
                "/no-slash"
            ]
        );
        let found = get(
            &store(&options(server, &prefix)),
            &[b"/x", b"/y", b"/a?>b/\xc3\xbf~", b"/nothing"],
        )
        .await;
        assert_eq!(keys(&found), ["/a?>b/ÿ~"]);
    }
}

#[tokio::test]
async fn raw_keys_may_be_any_bytes_except_our_own_records() {
    for release in EtcdRelease::tested() {
        let server = EtcdServer::start(&format!("raw-{release:?}"), release, &EtcdSetup::default());
        let odd: [&[u8]; 8] = [
            b"\0",
            b"\0\0",
            b"/driftless",
            b"/driftless0",
            b"app",
            b"app\0x",
            b"app\xff",
            b"\xff\xff",
        ];
        server.write(&odd.map(|key| (key.to_vec(), Some(key.to_vec()))));
        server.put("/driftless/other/lane/0", "a record");
        for (ranges, bytes) in [(1, 1), (1, 1 << 20), (4, 1), (9, 200)] {
            let rows = scan(&store(&raw(&server, "")), ranges, bytes).await;
            assert_eq!(rows.iter().map(|row| &row.key[..]).collect::<Vec<_>>(), odd);
            assert!(
                rows.iter().all(|row| row.value() == row.key),
                "values must stay unchanged"
            );
            let rows = scan(&store(&raw(&server, "app")), ranges, bytes).await;
            assert_eq!(
                rows.iter().map(|row| &row.key[..]).collect::<Vec<_>>(),
                [&b""[..], b"\0x", b"\xff"]
            );
        }
        let found = get(
            &store(&raw(&server, "")),
            &[b"/driftless/other/lane/0", b"\xff\xff", b"\0"],
        )
        .await;
        assert_eq!(found.len(), 2);
        assert_eq!(
            get(&store(&raw(&server, "app")), &[b"", b"\xff"])
                .await
                .len(),
            2
        );
    }
}

#[tokio::test]
#[ignore = "make test-long"]
async fn every_key_is_scanned_once_for_any_number_of_ranges() {
    for server in etcd::each_version() {
        let prefix = etcd::prefix("ranges");
        let wanted: BTreeSet<String> = (0..16_000u32)
            .flat_map(|n| {
                let id = n.wrapping_mul(2_654_435_761);
                [
                    format!("/nodes/default/{id:08x}"),
                    format!("/nodes/default/{id:08x}-more"),
                ]
            })
            .chain((0..40).map(|n| format!("/apps/{n:03}")))
            .collect();
        let writes: Vec<_> = wanted
            .iter()
            .map(|key| {
                (
                    format!("{prefix}{key}").into_bytes(),
                    base64(key.as_bytes()).into_bytes(),
                )
            })
            .collect();
        put_all(server, &writes);
        let reads = store(&options(server, &prefix));
        for (ranges, bytes) in [(1, 40_000), (4, 200_000), (16, 1 << 20)] {
            let cut = reads.ranges(ranges).await.unwrap();
            assert_eq!(cut.len(), ranges);
            let rows = scan(&reads, ranges, bytes).await;
            assert_eq!(keys(&rows), wanted.iter().cloned().collect::<Vec<_>>());
            assert!(rows.iter().all(|row| row.value() == row.key));
            for range in &cut {
                let mut page = ChangeBatch::unpooled();
                page.begin(
                    &PartitionId::new("!scan"),
                    Position::Start,
                    ChangePositionScheme::Key,
                );
                let page = reads
                    .scan(range, &Position::Start, page, usize::MAX)
                    .await
                    .unwrap();
                assert_eq!(*page.upto(), Position::End);
                let most = 2 * wanted.len() / ranges;
                let least = wanted.len() / ranges / 3;
                assert!(
                    page.len() <= most && page.len() >= least,
                    "{ranges}: {} of {}",
                    page.len(),
                    wanted.len()
                );
            }
        }
        let every: Vec<&[u8]> = wanted.iter().map(String::as_bytes).collect();
        assert_eq!(get(&reads, &every).await.len(), wanted.len());
    }
}

#[tokio::test]
async fn reads_respect_the_servers_operation_limit() {
    let server = EtcdServer::start(
        "few",
        EtcdRelease::usual(),
        &EtcdSetup {
            options: &["--max-txn-ops=5"],
            ..EtcdSetup::default()
        },
    );
    for n in 0..12 {
        server.put(&format!("/t/{n:02}"), "v");
    }
    let names: Vec<String> = (0..60).map(|n| format!("{n:02}")).collect();
    let every: Vec<&[u8]> = names.iter().map(String::as_bytes).collect();
    assert_eq!(get(&store(&raw(&server, "/t/")), &every).await.len(), 12);
}

#[tokio::test]
#[ignore = "make test-long"]
async fn pages_of_large_values_stay_within_the_response_limit() {
    let server = EtcdServer::start("large", EtcdRelease::usual(), &EtcdSetup::default());
    let value = vec![b'x'; 1_400_000];
    for n in 0..40 {
        // `etcdctl txn` needs half a second to parse such a value.
        etcd::run(
            server.ctl_command(&["put", &format!("/t/large/{n:02}")]),
            &value,
        )
        .unwrap();
    }
    let small: Vec<_> = (0..2_000)
        .map(|n| (format!("/t/a/{n:04}").into_bytes(), b"v".to_vec()))
        .collect();
    put_all(&server, &small);
    let reads = store(&raw(&server, "/t/"));
    // The small values come first, so that the first page with large values is sized for many keys.
    let rows = scan(&reads, 1, 1 << 20).await;
    assert_eq!(rows.len(), 2_040);
    assert!(rows[2_000..].iter().all(|row| row.value() == value));
    let reads = store(&raw(&server, "/t/"));
    let names: Vec<String> = (0..40).map(|n| format!("large/{n:02}")).collect();
    let every: Vec<&[u8]> = names.iter().map(String::as_bytes).collect();
    assert_eq!(get(&reads, &every).await.len(), 40);
}

#[tokio::test]
#[ignore = "make test-long"]
async fn a_snapshot_is_consistent_until_it_is_compacted() {
    for release in EtcdRelease::tested() {
        let server =
            EtcdServer::start(&format!("view-{release:?}"), release, &EtcdSetup::default());
        let all: Vec<_> = (0..200)
            .map(|n| (format!("/t/{n:03}").into_bytes(), b"old".to_vec()))
            .collect();
        put_all(&server, &all);
        let reads = store(&raw(&server, "/t/"));
        let view = reads.frozen().await.unwrap().unwrap();
        server.write(&[
            (b"/t/050".to_vec(), Some(b"new".to_vec())),
            (b"/t/100".to_vec(), None),
            (b"/t/x".to_vec(), Some(vec![])),
        ]);
        let rows = scan(view.as_ref(), 3, 500).await;
        assert_eq!(rows.len(), 200);
        assert!(rows.iter().all(|row| row.value() == b"old"));
        assert_eq!(get(view.as_ref(), &[b"100", b"x"]).await.len(), 1);
        assert_eq!(
            scan(&reads, 3, 500).await.len(),
            200,
            "the store itself shows the current keys"
        );

        let range = view.ranges(1).await.unwrap().remove(0);
        let page = |after: Position| {
            let mut page = ChangeBatch::unpooled();
            page.begin(
                &PartitionId::new("!scan"),
                after.clone(),
                ChangePositionScheme::Key,
            );
            (after, page)
        };
        let (after, first) = page(Position::Start);
        let first = view.scan(&range, &after, first, 500).await.unwrap();
        server.compact();
        let (after, second) = page(first.upto().clone());
        let lost = view
            .scan(&range, &after, second, 500)
            .await
            .map(drop)
            .unwrap_err();
        assert_eq!(
            lost.kind(),
            ErrorKind::Transient,
            "a lost snapshot must be an error: {lost}"
        );
        assert!(lost.to_string().contains("compacted"), "{lost}");
        let newer = reads.frozen().await.unwrap().unwrap();
        let (after, second) = page(first.upto().clone());
        let second = newer
            .scan(&range, &after, second, usize::MAX)
            .await
            .unwrap();
        assert_eq!(
            first.len() + second.len(),
            200,
            "the next snapshot continues after the last key"
        );
    }
}

#[tokio::test]
#[ignore = "make test-long"]
async fn leased_keys_have_accurate_and_stable_expiries() {
    for server in etcd::each_version() {
        let prefix = etcd::prefix("leases");
        let leases: Vec<String> = [60, 600, 100_000]
            .map(|seconds| server.grant(seconds))
            .into();
        for n in 0..30 {
            server.put_leased(&format!("{prefix}{n:02}"), "v", &leases[n % 3]);
        }
        server.put(&format!("{prefix}for-ever"), "v");
        let reads = store(&raw(server, &prefix));
        let rows = scan(&reads, 2, 500).await;
        let stored = server.dump(&prefix);
        assert_eq!(rows.len(), 31);
        for (row, StoredKey { lease, .. }) in rows.iter().zip(&stored) {
            let Some(expires) = row.expires() else {
                assert_eq!(*lease, 0);
                continue;
            };
            let left = i128::from(server.left(*lease).unwrap()) * 1_000_000;
            let late = i128::from(expires) - (now_us() + left);
            // `etcdctl` needs some time, too.
            assert!(
                (0..6_000_000).contains(&late),
                "late by {late} microseconds"
            );
        }
        assert_eq!(scan(&reads, 1, 1 << 20).await, rows);
        assert_eq!(
            get(&reads, &[b"00", b"for-ever"]).await,
            [rows[0].clone(), rows[30].clone()]
        );
    }
}

#[tokio::test]
#[ignore = "make test-long"]
async fn a_renewed_lease_has_a_later_expiry() {
    for server in etcd::each_version() {
        let prefix = etcd::prefix("renewed");
        let lease = server.grant(9);
        server.put_leased(&format!("{prefix}k"), "v", &lease);
        let reads = store(&raw(server, &prefix));
        let before = get(&reads, &[b"k"]).await[0].expires().unwrap();
        let deadline = std::time::Instant::now() + PATIENCE;
        loop {
            server.ctl(&["lease", "keep-alive", "--once", &lease]);
            let now = get(&reads, &[b"k"]).await[0].expires().unwrap();
            if now > before + 3_000_000 {
                break;
            }
            assert!(
                now >= before && std::time::Instant::now() < deadline,
                "the later expiry never appeared"
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

/// A newly elected leader reports no expiry yet, or the full time again. The expiry must never exceed what was granted.
#[tokio::test]
#[ignore = "make test-long"]
async fn an_election_never_extends_a_lease_beyond_its_grant() {
    let members = EtcdServer::cluster("leases", EtcdRelease::usual(), &EtcdSetup::default());
    let lease = members[0].grant(600);
    members[0].put_leased("/t/k", "v", &lease);
    let peers: Vec<String> = members.iter().map(EtcdServer::url).collect();
    for _ in 0..3 {
        let leader = members.iter().find(|member| {
            let said = member.ctl(&["endpoint", "status", "-w", "json"]);
            let said: serde_json::Value = serde_json::from_str(&said).unwrap();
            said[0]["Status"]["leader"] == said[0]["Status"]["header"]["member_id"]
        });
        let leader = leader.expect("one member is the leader");
        leader.kill();
        let reads = store(&EtcdOptions {
            peers: peers.clone(),
            ..raw(leader, "/t/")
        });
        let deadline = std::time::Instant::now() + PATIENCE;
        let mut answers = 0;
        while answers < 20 {
            assert!(
                std::time::Instant::now() < deadline,
                "no leader was elected"
            );
            let table = driftless_core::model::SourceTable::default().into();
            match reads.get(&table, &[b"k"], ChangeBatch::unpooled()).await {
                Ok(batch) => {
                    let expires = super::rows_of(&batch)[0].expires().unwrap();
                    let left = i128::from(expires) - now_us();
                    assert!(
                        (500_000_000..=604_000_000).contains(&left),
                        "{left} microseconds are left"
                    );
                    answers += 1;
                }
                Err(error) => assert_eq!(error.kind(), ErrorKind::Transient, "{error}"),
            }
        }
        leader.spawn();
        leader.wait_ready();
    }
}

#[tokio::test]
async fn a_key_that_moved_to_a_newer_lease_is_not_lost() {
    for server in etcd::each_version() {
        let prefix = etcd::prefix("moved");
        let first = server.grant(600);
        let second = server.grant(1_200);
        for name in ["moved", "gone"] {
            server.put_leased(&format!("{prefix}{name}"), "old", &first);
        }
        let view = store(&raw(server, &prefix))
            .frozen()
            .await
            .unwrap()
            .unwrap();
        server.put_leased(&format!("{prefix}moved"), "new", &second);
        server.ctl(&["lease", "revoke", &first]);
        // In the snapshot, both keys still have the revoked lease. One of them lives on and must not be lost.
        let rows = scan(view.as_ref(), 1, 1 << 20).await;
        assert_eq!(keys(&rows), ["moved"]);
        assert_eq!(rows[0].value(), b"new");
        assert!(i128::from(rows[0].expires().unwrap()) > now_us() + 1_000_000_000);
    }
}

#[tokio::test]
async fn an_empty_prefix_is_an_error_in_teleports_layout() {
    for server in etcd::each_version() {
        let empty = etcd::prefix("empty");
        let error = store(&options(server, &empty)).begin().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Refused, "{error}");
        assert!(error.to_string().contains("there are none"), "{error}");
        store(&raw(server, &empty)).begin().await.unwrap();
        server.put(&format!("{empty}/k"), &base64(b"v"));
        store(&options(server, &empty)).begin().await.unwrap();
        assert!(
            scan(
                &store(&EtcdOptions {
                    lease_budget: 1,
                    ..options(server, &etcd::prefix("none"))
                }),
                3,
                100
            )
            .await
            .is_empty()
        );
    }
}
