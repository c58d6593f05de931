//! `promote --planned`: the comparison comes before the downtime.

use std::time::Duration;

use driftless_testkit::program::TestSite;
use driftless_testkit::until::PATIENCE;
use serde_json::Value;

use crate::support::cluster::cluster_items;
use crate::support::planned_failover::PlannedFailoverDriver;
use crate::support::route_side::{ClusterWorkload, RouteSide};

fn replicated(name: &str) -> (TestSite, RouteSide, RouteSide) {
    let site = TestSite::new(name, "");
    let source = RouteSide::sqlite(&site.folder().join("src"), Some(&cluster_items()));
    let sink = RouteSide::sqlite(&site.folder().join("dst"), None);
    site.configure(&format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml()));
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    running.stop(PATIENCE);
    (site, source, sink)
}

#[test]
fn the_cluster_runs_during_the_comparison_and_loses_no_change() {
    let (site, source, sink) = replicated("planned");
    site.timing("quiet=3s");
    let _running = site.start("run", &[]);
    let writer = ClusterWorkload::start(&source, Duration::from_millis(20));
    let mut planned = PlannedFailoverDriver::start(&site);
    assert_eq!(planned.answer("yes")["still_written"], true);
    assert_eq!(site.run("gate", &[]).code, Some(1));
    writer.finish();
    source.set("/locks/last", "1");
    assert_eq!(planned.answer("Yes")["promoted"], true);
    assert_eq!(planned.exit_code(), Some(0));
    source.assert_in(&sink);
}

#[test]
fn nothing_is_promoted_without_a_yes_and_no_server_is_stopped_for_a_wrong_replica() {
    let (site, _source, sink) = replicated("planned-no");
    let mut planned = PlannedFailoverDriver::start(&site);
    assert_eq!(planned.answer("yse"), Value::Null);
    assert_eq!(planned.exit_code(), Some(2));
    assert_eq!(site.run("promote", &["--planned"]).code, Some(2));
    let asking = PlannedFailoverDriver::start(&site);
    sink.set("/roles/planted", "1");
    assert_eq!(asking.exit_code(), Some(2));
    let refused = site.run("promote", &["--planned"]);
    assert!(
        refused.stderr.contains("differs from the source") && refused.stdout.is_empty(),
        "{}",
        refused.stderr
    );
    assert_eq!(site.run("gate", &[]).code, Some(1));
}
