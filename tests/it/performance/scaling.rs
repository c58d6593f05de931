//! How time and memory grow with the size of a cluster on PostgreSQL: `make bench BENCH=scaling`.
//!
//! `DRIFTLESS_BENCH_SIZES` lists the numbers of items. Ten million need 30 GB of disk.

use std::time::{Duration, Instant};

use driftless_testkit::bench::{self, Measurement};
use driftless_testkit::program::{TestSite, has_passed};
use driftless_testkit::teleport::PgDb;
use driftless_testkit::{postgres, test_size};

use crate::support::cluster::cluster_items;
use crate::support::measurement::{CHECKSUM, ResourceUsage, fill, measure};

const PATIENCE: Duration = Duration::from_secs(3_600);

/// The default `memory`, and what P7 allows beside it.
const MEMORY_LIMIT: u64 = (256 + 32) << 20;

/// The largest size at which the peers run too. Beyond it, `pg_dump` alone takes longer than all else.
const PEER_ITEMS: u64 = 1_000_000;

fn initial_snapshot(site: &TestSite) -> ResourceUsage {
    let begun = Instant::now();
    let running = site.start("run", &[]);
    site.wait("the replica has caught up", PATIENCE, || {
        site.ask_control_socket()
            .is_some_and(|status| has_passed(&status, 1))
    });

    let usage = ResourceUsage {
        seconds: begun.elapsed().as_secs_f64(),
        peak_bytes: running.peak_memory(),
    };
    assert!(running.stop(PATIENCE).success());
    usage
}

fn remove(db: &PgDb) {
    db.server.psql(
        "postgres",
        &format!("drop database {} with (force)", db.name),
    );
}

fn round(source: &PgDb, items: u64) {
    let report = |work: &str,
                  program: &str,
                  ResourceUsage {
                      seconds,
                      peak_bytes,
                  }| {
        test_size::figure(
            work,
            format!(
                "of {items} items by {program}: {seconds:.1} s, {} MiB",
                peak_bytes >> 20
            ),
        );
        Measurement {
            bench: "scaling",
            setup: "postgresql",
            work,
            items,
            program,
            seconds,
            peak_bytes: Some(peak_bytes),
        }
        .record();
        assert!(!test_size::full() || peak_bytes <= MEMORY_LIMIT);

        // No program may start with the unwritten pages of another.
        postgres::secondary().psql("postgres", "checkpoint");
    };
    let expected = source.run(CHECKSUM);
    let check_and_remove = |copy: &PgDb| {
        assert_eq!(copy.run(CHECKSUM), expected);
        remove(copy);
    };

    let [replica, by_us, by_peer] =
        ["replica", "restored", "dumped"].map(|name| PgDb::empty(postgres::secondary(), name));
    let site = TestSite::new("scaling", "");
    let [src, dst] = [source, &replica].map(|db| db.yaml_by(db.server.port));
    site.configure(&format!(
        "name: scaling\nsrc: {src}\ndst: {dst}\nbackup: {}",
        site.backup()
    ));
    let ours = &driftless_testkit::paths::program();
    let [pg_dump, pg_restore] =
        ["pg_dump", "pg_restore"].map(|name| postgres::bin_dir().join(name).display().to_string());

    report("initial snapshot", "driftless", initial_snapshot(&site));
    report(
        "verify",
        "driftless",
        measure(&site, &[ours, "verify", "-c", "clone.yaml"]),
    );
    site.done("forget --slot-only", &[]);
    check_and_remove(&replica);

    report(
        "backup",
        "driftless",
        measure(&site, &[ours, "backup", "-c", "clone.yaml"]),
    );

    let restore = [
        ours,
        "restore",
        "--from",
        &site.bucket(),
        "-i",
        "identity",
        "--to",
        &by_us.url(),
    ];
    report("restore", "driftless", measure(&site, &restore));
    check_and_remove(&by_us);

    if items > PEER_ITEMS {
        return remove(&by_peer);
    }
    report(
        "backup",
        "pg_dump -Fc",
        measure(&site, &[&pg_dump, "-Fc", "-f", "dump", &source.url()]),
    );
    report(
        "restore",
        "pg_restore",
        measure(&site, &[&pg_restore, "-d", &by_peer.url(), "dump"]),
    );
    check_and_remove(&by_peer);
}

#[test]
#[ignore = "make test-long"]
fn time_and_memory_for_each_item() {
    for items in bench::numbers(
        "SIZES",
        test_size::pick("1000", "10000,100000,1000000,10000000"),
    ) {
        let source = PgDb::create(postgres::primary(), "scaling", &cluster_items());
        fill(&source, items);
        source.run("checkpoint");

        for _ in 0..bench::setting("REPEAT", test_size::pick(1, 5)) {
            round(&source, items);
        }
        remove(&source);
    }
}
