//! P7 with the least `memory` that a configuration may have.

use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::PgDb;
use driftless_testkit::until::PATIENCE;
use driftless_testkit::{paths, postgres, test_size};

use crate::support::backup::until_shipped;
use crate::support::cluster::cluster_items;
use crate::support::measurement::{CHECKSUM, fill, measure};
use crate::support::output::assert_says;

fn compared_at(site: &TestSite, pipeline: usize) -> Option<i64> {
    let record = std::fs::read(site.folder().join(format!("state/p{pipeline}/state.json"))).ok()?;
    serde_json::from_slice::<serde_json::Value>(&record).ok()?["verified"].as_i64()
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
        let started = jiff::Timestamp::now().as_microsecond();
        let running = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        if has_backup {
            until_shipped(&site);
        }
        site.wait("each replica is compared", PATIENCE, || {
            (0..replicas.len()).all(|index| compared_at(&site, index) > Some(started))
        });

        peaks.push((work, running.peak_memory() >> 20));
        assert!(running.stop(PATIENCE).success());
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

/// With large pages, the allocator would round a block of 129 KiB up to 160.
#[test]
#[allow(unsafe_code)] // A function of the allocator's interface that has no safe wrapper.
fn the_allocator_is_built_without_large_pages() {
    // SAFETY: the call only computes a number.
    let given = unsafe { libmimalloc_sys::mi_good_size(129 << 10) };
    assert!(given < 160 << 10, "see `env` in .cargo/config.toml");
}
