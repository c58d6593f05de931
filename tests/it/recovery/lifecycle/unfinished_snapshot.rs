//! The source is lost before the initial snapshot of the replica is finished. The printed command leads on (P17).

use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{assert_same, now_us};
use driftless_testkit::until::PATIENCE;

use crate::support::backup::until_shipped;
use crate::support::installation::{
    Installation, audit_logs, gate, has, purge, run_until_snapshot,
};
use crate::support::output::{assert_says, follow_advice};

/// Adds the replica to a cluster that has its history and its backup, and kills `run` after each commit, until
/// the replica has the cluster's name.
fn with_unfinished_replica(name: &str) -> Installation {
    let all = Installation::new(name).with_backup();
    let without_replica = all.yaml.replace(&format!("  dst: {}\n", all.b.yaml()), "");

    all.pod.configure(&without_replica);
    let running = run_until_snapshot(&all.pod);
    until_shipped(&all.pod);
    assert!(running.stop(PATIENCE).success());

    all.pod.configure(&all.yaml);
    loop {
        all.pod.start_until("commit-landed", 1).kill();
        if has(&all.b, "/cluster_configuration/name") {
            return all;
        }
    }
}

/// Does on `pod` what `promote` advises, with `more` options.
fn follow_refusal(pod: &TestSite, more: &[&str]) {
    let refused = pod.run("promote", &["--source-lost"]);
    assert_says(&refused, 2, &["the replica is not complete"]);

    assert_says(&follow_advice(pod, &refused, more), 0, &[]);
    assert_eq!(gate(pod), Some(0));
}

#[test]
fn the_journal_completes_the_replica() {
    let all = with_unfinished_replica("unfinished-journal");
    let whole = all.a.dump(now_us());
    purge(&all.a, "/");

    follow_refusal(&all.pod, &[]);
    assert_same(&whole, &all.b.dump(now_us()));
}

#[test]
fn on_a_new_pod_the_backup_does() {
    // A wipe stops the pipeline of the state. With audit events beside it, the process lives on.
    let logs = audit_logs();
    let all = with_unfinished_replica("unfinished-backup").with_audit(&logs);
    let whole = all.a.dump(now_us());
    purge(&all.a, "/");

    let pod = all.new_pod();
    let _running = run_until_snapshot(&pod);
    follow_refusal(&pod, &["--identity", &all.identity()]);
    assert_same(&whole, &all.b.dump(now_us()));
}
