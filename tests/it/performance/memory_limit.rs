//! P7 with the least `memory` that a configuration may have.

use std::sync::atomic::Ordering;
use std::time::Duration;

use driftless_testkit::boto::simulated;
use driftless_testkit::etcd::EtcdRelease;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, TeleportItem, items};
use driftless_testkit::until::PATIENCE;
use driftless_testkit::{paths, postgres, test_size};
use serde_json::json;

use crate::support::backup::until_shipped;
use crate::support::cluster::cluster_items;
use crate::support::measurement::{CHECKSUM, fill, measure};
use crate::support::output::assert_says;
use crate::support::route_side::{ClusterWorkload, RouteSide};

fn compared_at(site: &TestSite, pipeline: usize) -> Option<i64> {
    let record = std::fs::read(site.folder().join(format!("state/p{pipeline}/state.json"))).ok()?;
    serde_json::from_slice::<serde_json::Value>(&record).ok()?["verified"].as_i64()
}

/// Runs until each of the `pipelines` has caught up, has been compared, and has shipped its backup. Returns the peak of
/// resident memory in MiB.
fn peak_of_one_run(site: &TestSite, pipelines: usize, has_backup: bool) -> u64 {
    let started = jiff::Timestamp::now().as_microsecond();
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    if has_backup {
        until_shipped(site);
    }
    site.wait("each replica is compared", PATIENCE, || {
        (0..pipelines).all(|index| compared_at(site, index) > Some(started))
    });

    let peak = running.peak_memory() >> 20;
    assert!(running.stop(PATIENCE).success());
    peak
}

/// Goes through a snapshot, a backlog, comparisons and a restore with the `mib` that a refusal advises.
fn stays_within(mib: u64, replicas: usize, has_backup: bool) {
    let site = TestSite::new("memory", "");
    let source = PgDb::create(postgres::own("memory", &[]), "memory", &cluster_items());
    let replicas: Vec<_> = (0..replicas)
        .map(|_| PgDb::empty(postgres::secondary(), "memory"))
        .collect();

    let mut pipelines = "reader: p0\npipelines:\n".to_owned();
    for (index, replica) in replicas.iter().enumerate() {
        let [src, dst] = [&source, replica].map(|db| db.yaml_by(db.server.port));
        pipelines += &format!("- name: p{index}\n  src: {src}\n  dst: {dst}\n");
    }
    if has_backup {
        pipelines += &format!("  backup: {}\n", site.backup());
    }

    let advice = format!("memory: {mib}MiB");
    site.configure(&format!("memory: {}MiB\n{pipelines}", mib - 1));
    assert_says(&site.run("check", &[]), 2, &[&advice]);
    site.configure(&format!("{advice}\n{pipelines}"));
    site.timing("first_verify=1s,guard=1s,backup=1s");

    let mut peaks = Vec::new();
    fill(&source, test_size::pick(1_000, 100_000));
    for work in ["snapshot", "backlog"] {
        source.run("update kv set revision = gen_random_uuid()");
        peaks.push((work, peak_of_one_run(&site, replicas.len(), has_backup)));
    }

    let expected = source.run(CHECKSUM);
    assert!(
        replicas
            .iter()
            .all(|replica| replica.run(CHECKSUM) == expected)
    );
    if has_backup {
        let copy = PgDb::empty(postgres::secondary(), "restored");
        let restore = [
            &paths::program(),
            "restore",
            "-c",
            "clone.yaml",
            "-i",
            "identity",
            "--from",
            &site.bucket(),
            "--to",
            &copy.url(),
        ];
        peaks.push(("restore", measure(&site, &restore).peak_bytes >> 20));
        assert_eq!(copy.run(CHECKSUM), expected);
    }

    test_size::figure(&advice, format!("peaks in MiB: {peaks:?}"));
    assert!(!test_size::full() || peaks.iter().all(|(_, peak)| *peak <= mib + 32));
}

#[test]
#[ignore = "make test-long"]
fn a_shared_journal_keeps_to_the_least_memory() {
    stays_within(80, 3, false);
}

#[test]
#[ignore = "make test-long"]
fn a_backup_keeps_to_the_least_memory() {
    stays_within(96, 1, true);
}

/// The same for one pipeline between two stores of one kind, with the least `memory` of all.
fn one_pipeline_stays_within_the_least(kind: &str, source: &RouteSide, replica: &RouteSide) {
    const MIB: u64 = 40;
    let sides = format!("name: p0\nsrc: {}\ndst: {}", source.yaml(), replica.yaml());
    let site = TestSite::new("least-memory", &format!("{sides}\nmemory: {MIB}MiB"));
    site.timing("first_verify=1s,guard=1s");

    let mut peaks = vec![("snapshot", peak_of_one_run(&site, 1, false))];

    // On DynamoDB, the writer rests after every eighth turn.
    let turns = if source.has_one_order() {
        test_size::pick(200, 10_000)
    } else {
        test_size::pick(8, 80)
    };
    let writer = ClusterWorkload::start(source, Duration::ZERO);
    site.wait("the backlog is written", PATIENCE, || {
        writer.versions.load(Ordering::Relaxed) >= turns
    });
    writer.finish();
    peaks.push(("backlog", peak_of_one_run(&site, 1, false)));
    source.assert_in(replica);

    test_size::figure(
        &format!("memory: {MIB}MiB"),
        format!("{kind}, peaks in MiB: {peaks:?}"),
    );
    assert!(!test_size::full() || peaks.iter().all(|(_, peak)| *peak <= MIB + 32));
}

fn many_items() -> Vec<TeleportItem> {
    items(test_size::pick(500, 100_000))
}

#[test]
#[ignore = "make test-long"]
fn sqlite_keeps_to_the_least_memory() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::sqlite(&folder.path().join("src"), Some(&many_items()));
    let replica = RouteSide::sqlite(&folder.path().join("dst"), None);
    one_pipeline_stays_within_the_least("sqlite", &source, &replica);
}

#[test]
#[ignore = "make test-long"]
fn postgresql_keeps_to_the_least_memory() {
    let source = RouteSide::pg(postgres::own("least", &[]), "least", Some(&many_items()));
    let replica = RouteSide::pg(postgres::secondary(), "least", None);
    one_pipeline_stays_within_the_least("postgresql", &source, &replica);
}

#[test]
#[ignore = "make test-long"]
fn etcd_keeps_to_the_least_memory() {
    let source = RouteSide::own_etcd("least-src", EtcdRelease::New, &many_items());
    let replica = RouteSide::own_etcd("least-dst", EtcdRelease::New, &[]);
    one_pipeline_stays_within_the_least("etcd", &source, &replica);
}

#[test]
#[ignore = "make test-long"]
fn dynamodb_keeps_to_the_least_memory() {
    let server = simulated(&json!({}));
    let source = RouteSide::dynamo(server, "least_src", Some(&many_items()));
    let replica = RouteSide::dynamo(server, "least_dst", None);
    one_pipeline_stays_within_the_least("dynamodb", &source, &replica);
}

/// With `MI_ENABLE_LARGE_PAGES`, mimalloc keeps blocks of 84 to 512 KiB in pages of 4 MiB, and one block holds its page.
/// Our batches and frames have such sizes, so the process would take up to three times what it uses (P7). It would also
/// round a block of 129 KiB up to 160.
#[test]
fn the_allocator_is_built_without_large_pages() {
    assert!(mimalloc::good_size(129 << 10) < 160 << 10);
}
