//! `failback` protects the state first, and then fetches only what had not arrived by the promotion.

use std::fs::File;
use std::time::{Duration, SystemTime};

use driftless_testkit::audit::{AuditBackend, TestAuditLog, events};
use driftless_testkit::teleport::SqliteDb;
use driftless_testkit::until::PATIENCE;
use serde_json::json;

use crate::support::cluster::{heartbeat, item};
use crate::support::installation::{Installation, audit_logs, has, put, role};
use crate::support::output::{advised, assert_says};

#[test]
fn the_state_has_its_replica_before_any_event_is_fetched() {
    let logs = audit_logs();
    let all = Installation::new("state-first").with_audit(&logs);
    let Installation { pod, a, b, .. } = &all;
    assert!(all.run().stop(PATIENCE).success());
    pod.done("promote", &["--source-lost"]);
    logs[0].emit(&events(5..8));
    put(b, "/after-promotion");

    let failback = pod.command("failback", &[]);
    pod.spawn_until(failback, "failback-protected", 1).kill();
    assert!(has(a, "/after-promotion"));
    assert_eq!(logs[1].dump().len(), 5);

    pod.done("failback", &[]);
    assert_eq!(logs[1].dump().len(), 8, "{}", pod.log());
}

/// The live log has lost one session's events to a retention job, and the old log has got late ones.
fn fetches_only_late_events(backend: AuditBackend) {
    let (old, live) = (
        &TestAuditLog::create(backend),
        &TestAuditLog::absent(backend),
    );
    old.emit(&events(0..10));
    let audit = old.pipeline(live).replace('\n', "\n  ");
    let all = Installation::new("late-only").with(&format!("- {audit}"));
    let running = all.run();
    all.pod.wait("the events arrive", PATIENCE, || {
        all.pod.done("status", &[])["pipelines"][1]["consistent"] == true
    });
    assert!(running.stop(PATIENCE).success());
    all.pod.done("promote", &["--source-lost"]);

    live.delete(events(1..2)[0]["sid"].as_str().unwrap());
    let kept = live.dump().len();
    assert!(kept < 10);
    old.emit(&events(10..13));

    let done = all.pod.run("failback", &[]);
    assert_says(&done, 0, &[]);
    assert!(
        !done.stderr.contains("still keeps its log"),
        "{}",
        done.stderr
    );
    assert_eq!(live.dump().len(), kept + 3, "{}", all.pod.log());
}

#[test]
fn events_that_were_removed_from_postgresql_do_not_come_back() {
    fetches_only_late_events(AuditBackend::Postgresql);
}

#[test]
#[ignore = "make test-long"]
fn events_that_were_removed_from_dynamodb_do_not_come_back() {
    fetches_only_late_events(AuditBackend::Dynamodb);
}

#[test]
fn recordings_that_were_removed_do_not_come_back() {
    let all = Installation::new("late-recordings");
    let [old, live] = ["old", "live"].map(|name| all.pod.folder().join(name));
    let [src, dst] = [&old, &live].map(|folder| {
        format!(
            "{{type: objects, layout: recordings, uri: 'file://{}'}}",
            folder.display()
        )
    });
    let all = all.with(&format!("- {{name: tapes, src: {src}, dst: {dst}}}\n"));
    std::fs::create_dir(&old).unwrap();
    let last_year = SystemTime::now() - Duration::from_hours(365 * 24);
    for name in ["expired.tar", "kept.tar"] {
        std::fs::write(old.join(name), name).unwrap();
        File::open(old.join(name))
            .unwrap()
            .set_modified(last_year)
            .unwrap();
    }
    all.pod.done("clone", &[]);
    all.pod.done("promote", &["--source-lost"]);

    std::fs::remove_file(live.join("expired.tar")).unwrap();
    std::fs::write(old.join("late.tar"), "late").unwrap();
    all.pod.done("failback", &[]);

    let found = ["expired.tar", "kept.tar", "late.tar"].map(|name| live.join(name).exists());
    assert_eq!(found, [false, true, true], "{}", all.pod.log());
}

fn install_anew(db: &SqliteDb) {
    let spec = json!({"cluster_name": "example.com", "cluster_id": "0b7f6f0e-5a43-4c0a-9d55-3f1e7c2a9b10"});
    db.put(&item(
        "/cluster_configuration/name",
        &json!({ "spec": spec }),
    ));
}

#[test]
fn one_refusal_names_all_options_and_no_stopped_server_is_waited_for() {
    for (is_installed_anew, options) in [
        (true, "--replace-copy --servers-stopped"),
        (false, "--servers-stopped"),
    ] {
        let all = Installation::new("failback-stopped");
        all.pod.done("clone", &[]);
        all.pod.done("promote", &["--source-lost"]);
        all.a.put(&heartbeat("restarted"));
        if is_installed_anew {
            install_anew(&all.a);
        }

        let refused = all.pod.run("failback", &[]);
        assert_eq!(
            advised(&refused).last(),
            Some(options),
            "{}",
            refused.stderr
        );
        all.pod
            .done("failback", &Vec::from_iter(options.split(' ')));
        all.assert_equal();
    }
}

#[test]
fn what_was_deleted_on_purpose_is_not_offered_again() {
    let all = Installation::new("failback-deleted");
    let Installation { pod, a, b, .. } = &all;
    let resource = |kind, name| json!({"kind": kind, "metadata": {"name": name}});
    a.put(&item("/web/users/left/params", &resource("user", "left")));
    a.put(&item("/web/users/stays/params", &resource("user", "stays")));
    a.put(&item(&role(0), &resource("role", "r0")));
    let _running = all.run();
    let log_start = pod.log().len();
    pod.done("promote", &[]);
    pod.wait("the new primary has a history", PATIENCE, || {
        pod.log()[log_start..].contains("has a new snapshot")
    });

    a.put(&item("/locks/lost", &resource("lock", "lost")));
    b.delete("/web/users/left/params");
    b.delete(&role(0));
    pod.wait("the history has the deletions", PATIENCE, || {
        pod.run("history", &["role/r0"]).stdout.contains("delete")
    });

    let done = pod.done("failback", &[]);
    assert_eq!(done["only_old"], json!(["lock/lost"]));
    assert_eq!(done["deleted_since"], json!(["role/r0", "user/left"]));
    let offered = std::fs::read_to_string(done["file"].as_str().unwrap()).unwrap();
    assert!(offered.contains("lock/lost") && !offered.contains("left"));
    assert_says(&pod.run("status", &[]), 0, &[]);
}
