//! The journal of an etcd cluster: captured while the sink is down, and restored to any moment after the
//! cluster is gone.

use driftless_testkit::etcd;
use driftless_testkit::etcd_backend::{EtcdDb, EtcdDump, assert_near, lines};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{SqliteDb, items, now_us};
use driftless_testkit::until::PATIENCE;

use crate::support::finished_journal::{rfc3339, shown, snapshots};

/// Makes seven changes. The last one deletes a key of the previous round.
fn change(db: &EtcdDb, round: usize, lease: &str) -> u64 {
    db.put(
        &format!("/apps/new-{round}"),
        format!("planted-{round}").as_bytes(),
    );
    db.put("/hot/key", format!("planted-{round}").as_bytes());
    let value = || Some(etcd::base64(format!("planted-{round}").as_bytes()).into_bytes());
    let leased: Vec<_> = (0..4)
        .map(|n| (db.stored(&format!("/leased/{n}")), value(), Some(lease)))
        .collect();
    db.server.write_leased(&leased);
    db.delete(&format!("/apps/new-{}", round.saturating_sub(1)));
    7
}

#[test]
#[ignore = "make test-long"]
fn captured_changes_reach_the_sink_after_the_cluster_compacted_them() {
    let server = etcd::source();
    let source = EtcdDb::create(server, "captured", &items(100));
    source.put("/apps/new-0", b"0");
    let folder = tempfile::tempdir().unwrap();
    let sink = SqliteDb::at(folder.path().join("dst"));
    let dst = sink.yaml();
    let site = TestSite::new(
        "etcd-capture",
        &format!("name: away\nsrc: {}\ndst: {dst}\n", source.yaml()),
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());
    let before = shown(&site);
    let capture = site.capture();
    site.wait("the capture has begun", PATIENCE, || {
        site.log().contains("capturing into the journal")
    });
    let lease = server.grant(3_600);
    let changes: u64 = (1..20).map(|round| change(&source, round, &lease)).sum();
    site.wait("the journal has all changes", PATIENCE, || {
        shown(&site) >= before + changes
    });
    assert!(capture.stop(PATIENCE).success());
    server.compact();
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_eq!(site.status()["gaps"], 0, "{}", site.log());
    assert_near(&source.dump(), &lines(&sink.dump(now_us())), true);
    assert!(program.stop(PATIENCE).success());
    server.stop();
}

#[test]
#[ignore = "make test-long"]
fn any_moment_of_a_lost_cluster_can_be_restored() {
    let server = etcd::source();
    let source = EtcdDb::create(server, "restored", &items(100));
    source.put("/apps/new-0", b"0");
    let folder = tempfile::tempdir().unwrap();
    let yaml = |src: &str, dst: &str| {
        format!(
            "name: s\nsrc: {src}\ndst: {{ type: sqlite, path: {:?} }}\njournal: {{ enabled: true, snapshot_every: 2s }}\n",
            folder.path().join(dst).display().to_string()
        )
    };
    let site = TestSite::new("etcd-restore", &yaml(&source.yaml(), "live"));
    let program = site.start("run", &[]);
    let journal = site.folder().join("state/s/journal");
    site.wait("a snapshot is complete", PATIENCE, || {
        journal.is_dir() && !snapshots(&site).is_empty()
    });
    site.until_caught_up(PATIENCE);
    let lease = server.grant(3_600);
    let mut changes = shown(&site);
    let mut moments: Vec<(String, EtcdDump)> = Vec::new();
    for round in 1..6 {
        changes += change(&source, round, &lease);
        site.wait("the changes are captured", PATIENCE, || {
            shown(&site) >= changes
        });
        moments.push((rfc3339(now_us()), source.dump()));
    }
    change(&source, 6, &lease);
    site.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());
    server.kill();
    for (number, (at, expected)) in moments.iter().enumerate() {
        site.configure(&yaml(&source.yaml(), &format!("restored-{number}")));
        let done = site.done("restore", &["--at", at]);
        assert_eq!(done["event"], "done", "{done}");
        let restored = SqliteDb::at(folder.path().join(format!("restored-{number}")));
        assert_near(expected, &lines(&restored.dump(now_us())), true);
    }
}

/// Two prefixes of one cluster are two destinations, although etcd stores their stream records side by side.
#[test]
#[ignore = "make test-long"]
fn a_stream_does_not_continue_under_another_prefix_of_its_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(100));
    let replica = EtcdDb::empty(etcd::sink(), "replica");
    let other = EtcdDb::empty(etcd::sink(), "other");
    let name = replica.prefix.trim_matches('/').replace('_', "-");
    let into = |sink: &EtcdDb| {
        format!(
            "name: {name}\nsrc: {}\ndst: {}\njournal: {{ enabled: true, snapshot_every: 2s }}\n",
            source.yaml(),
            sink.yaml()
        )
    };
    let site = TestSite::new("etcd-prefixes", &into(&replica));
    let program = site.start("run", &[]);
    let journal = site.folder().join(format!("state/{name}/journal"));
    site.wait("a snapshot is complete", PATIENCE, || {
        journal.is_dir() && !snapshots(&site).is_empty()
    });
    site.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());

    site.configure(&into(&other));
    for (command, code) in [("check", 1), ("run", 2), ("clone", 2)] {
        let said = site.run(command, &[]);
        assert_eq!(
            said.code,
            Some(code),
            "{command}: {}{}",
            said.stdout,
            said.stderr
        );
        assert!(
            format!("{}{}", said.stdout, said.stderr).contains("began with prefix"),
            "{command}: {}",
            said.stderr
        );
    }
    assert!(other.dump().is_empty());
    site.done("restore", &["--at", "end"]);
    assert_near(&replica.dump(), &other.dump(), false);

    site.configure(&into(&replica));
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_eq!(
        site.status()["gaps"],
        0,
        "the stream continues without a gap: {}",
        site.log()
    );
    assert!(program.stop(PATIENCE).success());
}
