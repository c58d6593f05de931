//! A disaster happens while no pod runs. The pod that finds it is new, or has missed what another one has captured.
//!
//! A wipe stops the pipeline of the state. With audit events beside it, the process lives on and keeps the history.

use driftless_testkit::program::{CommandOutput, RunningProgram, TestSite};
use driftless_testkit::sqlite::SqliteLockHolder;
use driftless_testkit::teleport::SqliteDb;
use driftless_testkit::until::PATIENCE;

use crate::support::backup::until_shipped;
use crate::support::brake::held;
use crate::support::installation::{
    Installation, ROLES, audit_logs, has, moment, purge, put, role, roles, run_until_snapshot,
};
use crate::support::output::{assert_says, follow_advice};

fn until_replicated(pod: &TestSite) {
    pod.until_caught_up(PATIENCE);
}

fn until_backed_up(pod: &TestSite) {
    until_shipped(pod);
}

/// Lets two pods run in turn. The second one captures the deletion of one role on purpose, and a good change after it.
/// Returns a time at which the copies have both.
fn hand_over(all: &Installation, until_safe: fn(&TestSite)) -> String {
    let first = run_until_snapshot(&all.pod);
    until_safe(&all.pod);
    assert!(first.stop(PATIENCE).success());

    let other = all.new_pod();
    let second = run_until_snapshot(&other);
    until_safe(&other);
    all.a.delete(&role(0));
    until_safe(&other);
    put(&all.a, "/web/good");
    let good = moment();
    until_safe(&other);
    assert!(second.stop(PATIENCE).success());

    all.pod.timing("takeover=1s,owner_watch=200ms");
    good
}

/// Starts `run` on a damaged source, and waits until its log has `sign` so many `times`.
fn run_until(pod: &TestSite, sign: &str, times: usize) -> RunningProgram {
    let running = pod.start("run", &[]);
    pod.wait("the pod has read the source", PATIENCE, || {
        pod.log()[running.log_start..].matches(sign).count() >= times
    });
    running
}

/// Waits until the first pod's journal has all that the source has now.
fn until_captured(all: &Installation) {
    put(&all.a, "/roles/late/params");
    all.pod.wait("the journal has it", PATIENCE, || {
        let history = all.pod.run("history", &["role"]);
        history.stdout.contains("role/late")
    });
}

#[track_caller]
fn assert_last_good_state(db: &SqliteDb) {
    assert!(has(db, "/web/good"));
    assert_eq!(roles(db), ROLES - 1);
}

/// Returns a new backend in the folder of `pod`, and its URI.
fn empty_backend(pod: &TestSite, name: &str) -> (SqliteDb, String) {
    let copy = SqliteDb::at(pod.folder().join(name));
    let uri = format!("sqlite://{}", copy.folder.display());
    (copy, uri)
}

/// Fails unless a plain restore names the backup, which has the last good state, also under the time `good`.
fn assert_backup_has_last_good_state(all: &Installation, good: &str) {
    let (copy, _) = empty_backend(&all.pod, "newest");
    assert_says(&all.restore(&copy), 0, &[]);
    assert_last_good_state(&copy);

    let (copy, named) = empty_backend(&all.pod, "named");
    let refused = all.pod.run("restore", &["--to", &named]);
    assert_says(&refused, 2, &["--identity"]);

    let identity = all.identity();
    let options = ["--to", &named, "--identity", &identity, "--at", good];
    all.pod.done("restore", &options);
    assert_last_good_state(&copy);
}

#[test]
fn a_pod_that_returns_after_a_wipe_does_not_set_the_backup_back() {
    let logs = audit_logs();
    let all = Installation::new("wipe-backup")
        .with_backup()
        .with_audit(&logs);
    let good = hand_over(&all, until_backed_up);
    purge(&all.a, "/");

    // A backup that has nothing to ship logs nothing. But it has its turn before the stopped pipeline is tried again.
    let _running = run_until(&all.pod, "without the replica", 2);
    assert_backup_has_last_good_state(&all, &good);
}

#[test]
#[ignore = "make test-long"]
fn a_pod_without_a_replica_that_returns_after_a_purge_does_not_set_the_backup_back() {
    let all = Installation::backup_only("purge-alone");
    let good = hand_over(&all, until_backed_up);
    purge(&all.a, "/roles/");

    let _running = run_until(&all.pod, "the backup needs attention", 1);
    assert_backup_has_last_good_state(&all, &good);
}

#[test]
fn a_pod_that_returns_after_a_wipe_does_not_set_the_replica_back() {
    let logs = audit_logs();
    let all = Installation::new("wipe-replica").with_audit(&logs);
    hand_over(&all, until_replicated);
    purge(&all.a, "/");

    let _running = run_until(&all.pod, "without the replica", 1);
    until_captured(&all);

    all.pod.done("promote", &["--source-lost"]);
    assert_last_good_state(&all.b);
}

/// The pod cannot know that another has run, so its journal gets the backlog.
#[test]
fn a_pod_that_returns_while_the_replica_is_away_does_not_set_it_back() {
    let all = Installation::new("purge-replica-away");
    hand_over(&all, until_replicated);
    purge(&all.a, "/roles/");

    let away = SqliteLockHolder::by_another_process(&all.b.file(), "begin exclusive");
    all.pod.timing("answer=1s");
    let _running = run_until(&all.pod, "without the replica", 1);
    until_captured(&all);
    drop(away);
    held(&all.pod);

    all.pod.timing("answer=60s");
    let (_, to) = empty_backend(&all.pod, "copy");
    let refused = all.pod.run("restore", &["--to", &to]);
    assert_says(&refused, 2, &["only together with the damage"]);

    assert_says(&follow_advice(&all.pod, &refused, &[]), 0, &[]);
    assert_last_good_state(&all.b);
}

/// Ends the `first` process. Fails unless a plain restore on a new pod refuses the state that `damage` then leaves.
/// Returns that pod.
fn refused_on_new_pod(
    all: &Installation,
    first: RunningProgram,
    damage: fn(&SqliteDb),
) -> (TestSite, RunningProgram, CommandOutput) {
    until_shipped(&all.pod);
    assert!(first.stop(PATIENCE).success());
    damage(&all.a);

    let pod = all.new_pod();
    let running = run_until_snapshot(&pod);
    let (copy, to) = empty_backend(&pod, "copy");
    let refused = pod.run("restore", &["--to", &to]);
    assert_says(&refused, 2, &["before this journal began", "  --at end\n"]);
    assert!(!copy.file().exists());

    pod.done("restore", &["--to", &to, "--at", "end"]);
    (pod, running, refused)
}

#[test]
fn a_new_pod_does_not_restore_a_wiped_source() {
    let logs = audit_logs();
    let all = Installation::new("wipe-new-pod")
        .with_backup()
        .with_audit(&logs);
    let (pod, _running, refused) = refused_on_new_pod(&all, all.run(), |db| purge(db, "/"));

    assert_says(&follow_advice(&pod, &refused, &[]), 0, &[]);
    assert_eq!(roles(&all.b), ROLES);
}
