//! The source is lost while a resync has left the replica between two states. The printed command leads on (P17).

use driftless_testkit::program::{CommandOutput, RunningProgram};
use driftless_testkit::teleport::{assert_same, now_us};
use driftless_testkit::until::PATIENCE;

use crate::support::backup::until_shipped;
use crate::support::brake::BrakeFixture;
use crate::support::output::{assert_says, follow_advice};

/// Kills a resync, and wipes its source.
fn interrupt_resync(case: &BrakeFixture, running: RunningProgram) {
    assert!(running.stop(PATIENCE).success());
    case.source.make_gap("/apps/in-the-gap");
    case.site.start_until("resync-page", 1).kill();
    case.wipe();
}

fn refused_promotion(case: &BrakeFixture) -> CommandOutput {
    let refused = case.site.run("promote", &["--source-lost"]);
    assert_says(&refused, 2, &["a resync is not finished"]);
    refused
}

fn rewinds_to_the_last_whole_state(source: &str) {
    let (case, running) =
        BrakeFixture::start(&format!("unfinished_{source}"), [source, "sqlite"], "");
    let whole = case.sink.dump(now_us());
    interrupt_resync(&case, running);

    let promoted = follow_advice(&case.site, &refused_promotion(&case), &[]);
    assert_says(&promoted, 0, &[]);
    assert_same(&whole, &case.sink.dump(now_us()));
    assert_says(&case.site.run("gate", &[]), 0, &["open"]);
}

#[test]
fn the_refusal_names_the_time_of_the_last_whole_state() {
    rewinds_to_the_last_whole_state("sqlite");
}

#[test]
#[ignore = "make test-long"]
fn so_it_does_with_the_other_sources() {
    for source in ["postgresql", "etcd", "dynamodb"] {
        rewinds_to_the_last_whole_state(source);
    }
}

#[test]
#[ignore = "make test-long"]
fn a_new_pod_is_sent_to_the_backup() {
    let (mut case, running) = BrakeFixture::sqlite("unfinished_pod", "");
    assert!(running.stop(PATIENCE).success());
    case.yaml += &format!("backup: {}\n", case.site.backup());
    case.site.configure(&case.yaml);
    let running = case.site.start("run", &[]);
    until_shipped(&case.site);

    interrupt_resync(&case, running);
    std::fs::remove_dir_all(case.site.folder().join("state")).unwrap();
    case.site.timing("takeover=1s,owner_watch=200ms");

    let restored = follow_advice(&case.site, &refused_promotion(&case), &["-i", "identity"]);
    assert_says(&restored, 0, &[]);
    assert_eq!(case.users(), 12);
    assert_says(&case.site.run("gate", &[]), 0, &["open"]);
}
