//! The state that a recovery takes after a disaster, what `status` offers, and what the review says of it.

use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::SqliteDb;
use driftless_testkit::until::{PATIENCE, until};
use jiff::Timestamp;
use serde_json::json;

use crate::support::backup::until_shipped;
use crate::support::brake::{BrakeFixture, HOST, NAME, held, user};
use crate::support::cluster::item;
use crate::support::installation::{
    Installation, ROLES, has, moment, purge, put, role, roles, run_until_snapshot,
};
use crate::support::output::{advised_time, assert_says, type_command};

/// Waits until `status` offers a restore in place, and returns that command.
fn offered_restore(pod: &TestSite) -> String {
    let mut offered = None;
    pod.wait("status offers a restore", PATIENCE / 4, || {
        let verdict = pod.run("status", &["--json"]).json()["verdict"].clone();
        let mut remedies = verdict["reasons"][0]["remedies"]
            .as_array()
            .into_iter()
            .flatten();
        let restore =
            remedies.find(|remedy| remedy["command"].to_string().contains("driftless restore"));
        offered = restore.map(|remedy| remedy["command"].as_str().unwrap().to_owned());
        offered.is_some()
    });
    offered.unwrap().split(" -c ").next().unwrap().to_owned()
}

#[test]
fn status_offers_a_restore_that_works_and_revives_nothing() {
    for (all, prefix) in [
        (Installation::new("offer-replica"), "/"),
        (Installation::new("offer-roles"), "/roles/"),
        (Installation::backup_only("offer-backup"), "/"),
    ] {
        let running = all.pod.start("run", &[]);
        all.pod.wait("the cluster is protected", PATIENCE, || {
            all.pod.log().contains("has a new snapshot")
                && all.pod.run("status", &[]).stdout.contains("Protected")
        });
        moment();
        purge(&all.a, prefix);

        let done = type_command(&all.pod, &offered_restore(&all.pod), &[]);
        assert_says(&done, 0, &["before the damage"]);
        assert!(!done.stdout.contains("REVIVED"), "{}", done.stdout);
        assert_eq!(roles(&all.a), ROLES);
        if all.yaml.contains("dst:") {
            all.pod.done("failback", &[]);
        }
        all.pod
            .wait("the same process protects it again", PATIENCE / 4, || {
                let status = all.pod.run("status", &[]).stdout;
                status.contains("Protected")
            });
        running.kill();
    }
}

#[test]
fn going_back_names_only_what_was_removed_on_purpose_and_no_lifted_lock_returns() {
    let all = Installation::new("revived-only");
    let Installation { pod, a, b, .. } = &all;
    let _running = all.run();
    let earlier = moment();

    a.put(&item(
        "/locks/brief",
        &json!({"kind": "lock", "spec": {"target": {"user": "u"}}}),
    ));
    a.delete("/locks/brief");
    a.delete(&role(3));
    pod.until_caught_up(PATIENCE);

    let copy = format!("sqlite://{}", pod.folder().join("copy").display());
    let done = pod.done("restore", &["--at", &earlier, "--to", &copy]);
    assert_eq!(done["rewind"]["revived"], json!(["role/r3"]), "{done}");
    assert_eq!(done["rewind"]["kept_locks"], json!([]), "{done}");
    assert!(!has(b, "/locks/brief"));
}

#[test]
fn the_advice_for_an_unproven_time_leads_to_the_state_before_the_damage() {
    let all = Installation::new("advice-before").with_backup();
    let running = all.run();
    until_shipped(&all.pod);
    running.kill();
    let unproven = moment();
    (0..5).for_each(|n| all.a.delete(&role(n)));

    let pod = all.new_pod();
    let running = pod.start("run", &[]);
    pod.until_caught_up(PATIENCE);
    until_shipped(&pod);
    running.kill();

    let identity = all.identity();
    let promote = |at: &str| {
        pod.run(
            "promote",
            &["--at", at, "--identity", &identity, "--source-lost"],
        )
    };
    let refused = promote(&unproven);
    assert_says(&refused, 2, &["For the last state before it"]);

    assert_says(&promote(advised_time(&refused)), 0, &[]);
    assert_eq!(roles(&all.b), ROLES);
}

#[test]
fn an_overwrite_costs_no_good_change() {
    for (key, value) in [
        (HOST, "garbage"),
        (NAME, "garbage"),
        (HOST, r#"{"spec":{}}"#),
    ] {
        let (case, _running) = BrakeFixture::sqlite("overwrite-late", "");
        case.source
            .set(&user(0), r#"{"kind":"user","edited":true}"#);
        case.source.unset(&user(1));
        case.site.until_caught_up(PATIENCE);
        let good = case.sink.dump(0);

        let edited = Timestamp::now();
        until("a pause has passed", || {
            Timestamp::now().duration_since(edited).as_millis() > 1100
        });
        case.source.set(key, value);
        held(&case.site);

        case.site.done("promote", &["--source-lost"]);
        assert_eq!(case.sink.dump(0), good);
    }
}

#[test]
fn a_wipe_that_no_change_shows_leads_to_a_restore_too() {
    let wipes: [fn(&SqliteDb); 3] = [
        |db| db.run("delete from kv; delete from events"),
        |db| db.run("delete from kv where key like '/authorities/%'; delete from events"),
        |db| std::fs::remove_dir_all(&db.folder).unwrap(),
    ];
    for (wipe, said) in wipes
        .into_iter()
        .zip(["was wiped", "was wiped", "cannot be read"])
    {
        let all = Installation::backup_only("unseen-wipe");
        let _running = run_until_snapshot(&all.pod);
        put(&all.a, "/web/good");
        until_shipped(&all.pod);
        wipe(&all.a);
        all.pod.wait("status names the loss", PATIENCE / 4, || {
            let verdict = all.pod.run("status", &["--json"]).json()["verdict"].clone();
            verdict["reasons"][0]["what"].to_string().contains(said)
        });

        assert_says(
            &type_command(&all.pod, &offered_restore(&all.pod), &[]),
            0,
            &[],
        );
        assert!(has(&all.a, "/web/good") && has(&all.a, HOST));
    }
}

#[test]
fn an_acceptance_is_in_the_backup_when_resume_returns() {
    let all = Installation::backup_only("resume-recorded");
    all.pod.timing("backup=2s");
    let running = run_until_snapshot(&all.pod);
    until_shipped(&all.pod);
    purge(&all.a, "/roles/");
    until_shipped(&all.pod);

    all.pod.done("resume", &[]);
    running.kill();
    assert!(all.backup_has(HOST) && !all.backup_has(&role(0)));
}
