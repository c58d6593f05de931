//! How much the journal's snapshots delay changes that happen at the same time.

use std::time::Duration;

use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{TeleportItem, items};
use driftless_testkit::test_size::{figure, full, pick};
use driftless_testkit::until::PATIENCE;

use crate::support::measurement::{CLOCK, TimestampWriter, delay};
use crate::support::route_side::RouteSide;

#[test]
#[ignore = "make test-long"]
fn fresh_snapshots_hardly_delay_concurrent_changes() {
    let mut all = items(pick(2_000, 200_000));
    all.push(TeleportItem {
        key: CLOCK.into(),
        value: Some(b"0".to_vec()),
        expires: None,
        ..all[0].clone()
    });
    let rows = all.len();
    let source = RouteSide::pg(postgres::primary(), "fresh", Some(&all));
    let site = TestSite::new("fresh", "");
    let sink = RouteSide::sqlite(&site.folder().join("dst"), None);
    let dst = sink
        .yaml()
        .replace("type: sqlite,", "type: sqlite, journal: WAL,");
    let configure = |every: &str| {
        let journal = format!("{{ enabled: true, snapshot_every: {every}, retain: 1s }}");
        site.configure(&format!(
            "name: fresh\nsrc: {}\ndst: {dst}\njournal: {journal}\n",
            source.yaml()
        ));
    };
    let taken = || {
        site.done("journal ls", &[])["snapshots"]
            .as_array()
            .unwrap()
            .len()
    };
    let span = Duration::from_secs(pick(1, 20));
    let measure = |snapshots: usize| {
        let program = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        let clock = TimestampWriter::start(&source);
        let measured = delay(&sink, span);
        // In `make test` the machine is busy, so the first snapshot may take longer than the measurement.
        site.wait("the journal has a snapshot", PATIENCE, || {
            taken() >= snapshots
        });
        clock.stop();
        assert!(program.stop(PATIENCE).success());
        measured
    };
    configure("never");
    let without = measure(0);
    assert_eq!(taken(), 0);
    configure("1s");
    let with = measure(pick(1, 0));
    assert!(taken() > 0, "{}", site.log());
    figure(
        "snapshot-delay",
        format!(
            "p99 of the delay {:.1} ms without snapshots, {:.1} ms while {} snapshots of {rows} rows are taken in {} s",
            without as f64 / 1e3,
            with as f64 / 1e3,
            taken(),
            span.as_secs()
        ),
    );
    // LIMIT: a snapshot that blocks changes delays them by far more.
    assert!(
        !full() || with < 5 * without + 200_000,
        "{without} µs without snapshots, {with} µs with them"
    );
    drop(site.run("forget --slot-only", &[]));
}
