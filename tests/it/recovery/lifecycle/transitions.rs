//! The life cycle with the real program: each transition once, and what follows the first failover.

use driftless::config::BackupKeyring;
use driftless::{Error, Overrides, PipelineSide, Replicator, RestoreOptions};
use driftless_testkit::audit::events;
use driftless_testkit::port;
use driftless_testkit::program::{TestSite, get};
use driftless_testkit::sqlite::SqliteLockHolder;
use driftless_testkit::teleport::{SqliteDb, assert_same, now_us};
use driftless_testkit::until::PATIENCE;
use serde_json::{Value, json};

use crate::support::backup::until_shipped;
use crate::support::brake::held;
use crate::support::cluster::{heartbeat, item};
use crate::support::history::proven_now;
use crate::support::installation::{
    IN_PLACE, Installation, ROLES, audit_logs, gate, has, moment, outlives_promotion, put,
    replace_folder, replicates, role, roles,
};
use crate::support::output::{assert_says, follow_remedy, type_command};

#[test]
fn one_process_follows_the_cluster_there_and_back() {
    let address = format!("127.0.0.1:{}", port::free());
    let all = Installation::new("there-and-back")
        .with_backup()
        .with(&format!("listen: {address}\n"));
    let Installation { pod, a, b, .. } = &all;
    let page = |path| get(address.parse().unwrap(), path).expect("the page answers");
    let running = all.run();

    for (round, (old, new)) in [(a, b), (b, a)].into_iter().enumerate() {
        pod.done("promote", &[]);
        assert_eq!(gate(pod), Some(round as i32));
        pod.wait("the page says so", PATIENCE, || {
            page("/").contains("has no replica")
        });
        assert!(page("/readyz").contains("driftless failback"));

        let key = format!("/alone/{round}");
        put(new, &key);
        pod.wait("the backup follows the new primary", PATIENCE, || {
            all.backup_has(&key)
        });
        assert!(
            !has(old, &key),
            "only `failback` overwrites the old primary"
        );

        assert_eq!(pod.done("failback", &[])["pipeline"], "state");
        replicates(pod, new, old, &format!("/together/{round}"));
    }

    all.assert_equal();
    assert_says(&pod.run("history", &["/alone/"]), 0, &[]);
    assert!(!pod.log().contains("recording a gap"), "{}", pod.log());
    assert!(running.stop(PATIENCE).success(), "{}", pod.log());
}

#[test]
fn a_cluster_that_already_runs_on_a_held_replica_is_promoted_as_it_is() {
    let all = Installation::new("held-and-live");
    let Installation { pod, a, b, .. } = &all;
    let running = all.run();
    let earlier = moment();
    replicates(pod, a, b, "/before");
    all.delete_roles();
    held(pod);
    assert!(running.stop(PATIENCE).success());

    b.put(&heartbeat("auth-b"));
    put(b, "/written-there");
    assert_says(&pod.run("promote", &["--at", &earlier]), 2, &["auth-b"]);
    for options in [&["--source-lost", "--dry-run"][..], &["--source-lost"]] {
        let refused = pod.run("promote", options);
        assert_says(&refused, 2, &["already runs there", "--accept-risk"]);
    }

    pod.done("promote", &["--source-lost", "--accept-risk"]);
    assert!(has(b, "/written-there"));
    assert_eq!(gate(pod), Some(0));
}

#[test]
fn an_auth_server_on_the_replica_stops_no_backup() {
    let all = Installation::new("stray-server").with_backup();
    let Installation { pod, a, b, .. } = &all;
    pod.timing("retry=200ms,first_verify=200ms");
    // The brake would not let a repair remove the last role.
    put(a, &role(ROLES));
    let running = all.run();
    pod.wait("the backup has begun", PATIENCE, || {
        pod.log().contains("the backup follows the journal")
    });
    all.delete_roles();
    held(pod);

    b.put(&heartbeat("auth-b"));
    b.put(&item(
        "/roles/rescue/params",
        &json!({"kind": "role", "spec": "by auth-b"}),
    ));
    pod.wait("the server is noticed", PATIENCE, || {
        pod.log().contains("runs on it")
    });
    // No retry makes the status forget the server or the backup, even for a moment.
    pod.wait("the pipeline is tried twice more", PATIENCE, || {
        let status = pod.run("status", &["--check", "--json"]);
        assert_says(&status, 1, &["auth-b"]);
        let verdict = &status.json()["verdict"];
        assert!(!verdict.to_string().contains("backup_behind"), "{verdict}");

        pod.log().matches("driftless stays up").count() >= 3
    });
    put(a, "/meanwhile");
    let copy = SqliteDb::at(pod.folder().join("copy"));
    let to = format!("sqlite://{}", copy.folder.display());
    pod.wait("the backup goes on", PATIENCE, || {
        let options = ["-i", "identity", "--at", "end", "--force", "--to", &to];
        pod.run("restore", &options).code == Some(0) && has(&copy, "/meanwhile")
    });
    assert!(!has(b, "/meanwhile"));

    let status = pod.run("status", &["--check", "--json"]);
    assert_says(&status, 1, &["auth-b"]);
    let verdict = &status.json()["verdict"];
    assert!(!verdict.to_string().contains("no_process"), "{verdict}");

    b.delete("/authservers/auth-b");
    pod.done("resume", &[]);
    pod.wait("the replica is repaired", PATIENCE, || {
        has(b, "/meanwhile") && !has(b, "/roles/rescue/params")
    });
    let saved = std::fs::read_to_string(pod.folder().join("state/state/replaced.jsonl"));
    assert!(saved.unwrap().contains("by auth-b"));
    assert!(running.stop(PATIENCE).success(), "{}", pod.log());
}

#[test]
fn a_rewind_names_and_saves_what_only_the_replica_had() {
    let resource = |kind: &str, name: &str, spec: &str| json!({"kind": kind, "metadata": {"name": name}, "spec": spec});
    let write = |db: &SqliteDb, name: &str, spec: &str| {
        db.put(&item(
            &format!("/roles/{name}/params"),
            &resource("role", name, spec),
        ));
    };

    for is_held in [true, false] {
        let all = Installation::new("used-replica").with_backup();
        let Installation { pod, a, b, .. } = &all;
        write(a, "wiki", "first");
        let running = all.run();
        let earlier = proven_now(pod);

        // The history has these, so nothing needs to be said of them.
        write(a, "wiki", "second");
        write(a, "later", "first");
        replicates(pod, a, b, "/last");
        if is_held {
            all.delete_roles();
            held(pod);
        }
        assert!(running.stop(PATIENCE).success());

        // An auth server has run there, and its heartbeat is long gone.
        write(b, "rescue", "first");
        write(b, "wiki", "third");
        b.put(&item(
            "/tokens/planted-token",
            &resource("token", "planted-token", ""),
        ));

        let options = if is_held {
            &["--source-lost"][..]
        } else {
            &["--at", &earlier]
        };
        let named = ["NOT IN HISTORY", "role/rescue;", "role/wiki;", "1 token"];
        let preview = pod.run("promote", &[options, &["--dry-run"]].concat());
        assert_says(&preview, 0, &named);
        assert!(!preview.stdout.contains("role/later"), "{}", preview.stdout);

        let file = pod.folder().join("state/state/only-replica.yaml");
        assert!(!file.exists());
        let done = pod.run("promote", options);
        assert_says(&done, 0, &named);
        assert_says(&done, 0, &[&format!("tctl create {}", file.display())]);
        assert!(!has(b, "/roles/rescue/params") && !done.stdout.contains("planted-token"));

        let saved = std::fs::read_to_string(&file).unwrap();
        let (_, document) = saved.split_once("# role/rescue\n").unwrap();
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(document).unwrap(),
            resource("role", "rescue", "first")
        );
        let versions = std::fs::read_to_string(file.with_file_name("replaced.jsonl")).unwrap();
        assert!(versions.contains("third"), "{versions}");

        assert_says(&pod.run("promote", &[]), 0, &named);
        let receipt = pod.run("promote", &["--json"]).stdout;
        let receipt: serde_json::Value =
            serde_json::from_str(receipt.lines().next().unwrap()).unwrap();
        let backup = receipt["replaced"]["backup"].as_str().unwrap();

        assert_says(
            &done,
            0,
            &[&format!(
                "driftless show KIND --with-secrets --from {backup} --identity FILE"
            )],
        );
        let options = [
            "token",
            "--with-secrets",
            "--from",
            backup,
            "--identity",
            "identity",
        ];
        assert_says(&pod.run("show", &options), 0, &["planted-token"]);
    }
}

#[test]
fn a_time_after_the_disaster_is_refused_and_so_is_a_second_one() {
    let all = Installation::new("too-late");
    let Installation { pod, a, b, .. } = &all;
    let _running = all.run();
    let earlier = moment();
    replicates(pod, a, b, "/unwanted");
    moment();
    all.delete_roles();
    held(pod);

    follow_remedy(pod, &["promote", "--at", &moment()], "is too late", 0);
    assert_eq!((roles(b), has(b, "/unwanted")), (ROLES, true));

    b.put(&item("/locks/newer", &json!({"kind": "lock"})));
    follow_remedy(
        pod,
        &["promote", "--at", &earlier],
        "is already the primary",
        0,
    );
    assert_eq!(
        (roles(b), has(b, "/unwanted"), has(b, "/locks/newer")),
        (ROLES, false, true)
    );
    assert_eq!(gate(pod), Some(0));
}

#[test]
fn a_disaster_that_only_the_journal_has_is_refused_too() {
    let all = Installation::new("unjudged");
    let Installation { pod, b, .. } = &all;
    assert!(all.run().stop(PATIENCE).success());
    let capturing = pod.capture();
    all.delete_roles();
    pod.wait("the journal has it", PATIENCE, || {
        crate::support::history::count(pod, "/roles/") >= ROLES
    });
    let at = proven_now(pod);
    assert!(capturing.stop(PATIENCE).success());

    follow_remedy(pod, &["promote", "--at", &at], "is too late", 1);
    assert_eq!(roles(b), 0, "the operator has accepted it");
}

#[test]
fn under_a_hold_no_machine_forgets_and_promote_chooses_the_moment_before() {
    let all = Installation::new("forget-held");
    let Installation { pod, a, b, .. } = &all;
    let running = all.run();
    a.delete(&role(0));
    pod.wait("one deletion passes", PATIENCE, || roles(b) < ROLES);
    (1..ROLES).for_each(|n| a.delete(&role(n)));
    held(pod);
    running.kill();

    for machine in [&all.new_pod(), pod] {
        assert_says(
            &machine.run("forget", &[]),
            2,
            &["the brake holds", "driftless resume"],
        );
    }
    assert_says(
        &pod.run("promote", &["--source-lost", "--dry-run"]),
        0,
        &["rewind dst to"],
    );
    pod.done("promote", &["--source-lost"]);
    assert_eq!(roles(b), ROLES);

    let back = pod.run("promote", &["--to", "src", "--source-lost"]);
    assert_says(&back, 2, &["may have the damage", "restore --to src"]);
}

#[test]
fn backup_reads_the_primary_after_each_turn() {
    let all = Installation::new("backup-primary").with_backup();
    let Installation { pod, a, b, .. } = &all;
    pod.done("clone", &[]);

    for (key, primary) in [("/on-b", b), ("/on-a", a)] {
        pod.done("promote", &[]);
        pod.done("failback", &[]);
        put(primary, key);
        all.new_pod().done("backup", &[]);
        assert!(all.backup_has(key), "{key}");
    }
}

#[test]
fn a_primary_that_lost_its_record_stays_primary() {
    let all = Installation::new("lost-record");
    let Installation { pod, a, b, .. } = &all;
    assert!(all.run().stop(PATIENCE).success());
    let dump = pod.folder().join("dump");
    replace_folder(&b.folder, &dump);
    pod.done("promote", &[]);
    pod.done("failback", &[]);

    replace_folder(&dump, &b.folder);
    put(b, "/locks/late");
    let new_pod = all.new_pod();
    assert_eq!(gate(&new_pod), Some(0));
    let _running = new_pod.start("run", &["--replace-copy"]);
    new_pod.wait("the lock arrives", PATIENCE, || has(a, "/locks/late"));
    assert!(has(b, "/locks/late"));
    assert!(
        b.query("select record from driftless_control")
            .contains(r#""role":{"primary""#)
    );
}

#[test]
fn failback_does_not_put_an_older_dump_over_the_newer_side() {
    for (remedy, keeps_lock) in [(1, true), (2, false)] {
        let all = Installation::new("set-back");
        let Installation { pod, a, b, .. } = &all;
        pod.done("clone", &[]);
        let dump = pod.folder().join("dump");
        replace_folder(&b.folder, &dump);
        put(a, "/locks/late");
        pod.done("promote", &[]);

        replace_folder(&dump, &b.folder);
        assert_says(&pod.run("failback", &[]), 2, &["may be newer"]);

        // This writes the lost record again, and the site itself then tells a new machine.
        outlives_promotion(pod, pod.start("run", &[]));
        let new_pod = all.new_pod();
        follow_remedy(&new_pod, &["failback"], "may be newer", remedy);
        new_pod.done("failback", &[]);

        assert_eq!(has(a, "/locks/late"), keeps_lock);
        all.assert_equal();
    }
}

#[test]
#[ignore = "make test-long"]
fn an_older_dump_becomes_the_backup_only_once_it_is_accepted() {
    let all = Installation::new("set-back-backup").with_backup();
    let Installation { pod, b, .. } = &all;
    pod.done("clone", &[]);
    let dump = pod.folder().join("dump");
    replace_folder(&b.folder, &dump);
    pod.done("promote", &[]);
    put(b, "/locks/late");
    let running = pod.start("run", &[]);
    until_shipped(pod);
    assert!(running.stop(PATIENCE).success());

    replace_folder(&dump, &b.folder);
    put(b, "/after-dump");
    let new_pod = all.new_pod();
    let _running = new_pod.start("run", &[]);
    until_shipped(&new_pod);
    assert!(all.backup_has("/locks/late"), "{}", new_pod.log());
    assert_says(&new_pod.run("status", &["--json"]), 0, &["may be newer"]);
    assert_says(&new_pod.run("promote", &[]), 2, &["may be newer"]);
    assert_says(
        &new_pod.run("restore", &IN_PLACE),
        2,
        &["lost the record of its promotion", "--identity"],
    );
    assert_says(
        &new_pod.run("restore", &[&IN_PLACE[..], &["--at", "end"]].concat()),
        2,
        &["older dump", "--identity"],
    );

    follow_remedy(pod, &["backup"], "may be newer", 2);
    pod.done("backup", &[]);
    new_pod.wait("a restore goes on to the end", PATIENCE, || {
        all.backup_has("/after-dump")
    });
}

#[test]
#[ignore = "make test-long"]
fn the_advised_restore_undoes_an_older_dump() {
    let all = Installation::new("set-back-restore").with_backup();
    let Installation { pod, a, b, .. } = &all;
    pod.done("clone", &[]);
    let dump = pod.folder().join("dump");
    replace_folder(&b.folder, &dump);
    pod.done("promote", &[]);
    put(b, "/late");
    let running = pod.start("run", &[]);
    until_shipped(pod);
    assert!(running.stop(PATIENCE).success());

    replace_folder(&dump, &b.folder);
    let _running = pod.start("run", &[]);
    until_shipped(pod);
    assert_says(&pod.run("failback", &[]), 2, &[&IN_PLACE.join(" ")]);
    assert_says(&pod.run("restore", &IN_PLACE), 2, &["--identity"]);
    pod.done(
        "restore",
        &[&IN_PLACE[..], &["--identity", "identity"]].concat(),
    );

    pod.done("failback", &[]);
    assert!(has(a, "/late"));
    all.assert_equal();
}

#[test]
#[ignore = "make test-long"]
fn a_failback_that_another_machine_began_says_where_its_list_is() {
    let all = Installation::new("two-lists");
    let Installation { pod, a, .. } = &all;
    pod.done("clone", &[]);
    pod.done("promote", &[]);
    a.put(&item(
        "/locks/lost",
        &json!({"kind": "lock", "metadata": {"name": "lost"}}),
    ));
    assert_eq!(pod.done("failback", &[])["partly_elsewhere"], false);

    assert_says(&all.new_pod().run("failback", &[]), 0, &["NOT ALL LISTED"]);
    assert_eq!(pod.done("failback", &[])["only_old"], json!(["lock/lost"]));
}

#[test]
fn the_backup_alone_remembers_a_promotion() {
    let all = Installation::new("witness").with_backup();
    let Installation { pod, b, .. } = &all;
    pod.done("clone", &[]);
    let dump = pod.folder().join("dump");
    replace_folder(&b.folder, &dump);
    pod.done("promote", &[]);
    pod.done("backup", &[]);

    replace_folder(&dump, &b.folder);
    put(b, "/locks/late");
    assert_eq!(all.new_pod().status()["state"], "promoted");
    assert_says(
        &all.new_pod().run("clone", &["--replace-copy"]),
        2,
        &["is the primary"],
    );
    let new_pod = all.new_pod();
    outlives_promotion(&new_pod, new_pod.start("run", &["--replace-copy"]));
    assert!(has(b, "/locks/late"));
}

#[test]
fn a_restore_into_a_site_makes_it_the_primary_and_a_rehearsal_does_not() {
    let all = Installation::new("restored").with_backup();
    let Installation { pod, a, b, .. } = &all;
    pod.done("clone", &[]);
    pod.done("backup", &[]);
    assert!(all.backup_has(&role(0)));
    assert_eq!(gate(pod), Some(1));

    std::fs::remove_dir_all(&b.folder).unwrap();
    assert_says(&all.restore(b), 0, &["is the primary now, on timeline 2"]);
    assert_eq!(gate(&all.new_pod()), Some(0));
    assert_says(&pod.run("promote", &[]), 0, &["is the live backend since"]);

    put(a, "/abandoned");
    put(b, "/live");
    pod.done("backup", &[]);
    assert!(all.backup_has("/live"));
    pod.done("failback", &[]);
    assert!(has(a, "/live") && !has(a, "/abandoned"));
}

#[test]
fn a_killed_restore_in_place_harms_no_replica_and_is_finished() {
    let all = Installation::new("in-place");
    let Installation { pod, a, b, .. } = &all;
    let running = all.run();
    all.delete_roles();
    held(pod);
    let kept = b.dump(now_us());

    assert_says(
        &pod.run("restore", &["--to", "src"]),
        2,
        &["--force --servers-stopped"],
    );
    let restore = pod.command("restore", &["--to", "src", "--force", "--servers-stopped"]);
    pod.spawn_until(restore, "restore-recorded", 1).kill();
    follow_remedy(pod, &["failback"], "is not finished", 0);
    assert_eq!((roles(a), gate(pod)), (ROLES, Some(1)));
    assert_same(&kept, &b.dump(now_us()));

    pod.done("failback", &[]);
    replicates(pod, a, b, "/after");
    all.assert_equal();
    assert!(running.stop(PATIENCE).success(), "{}", pod.log());
}

#[test]
fn in_a_split_brain_nothing_is_overwritten_until_the_operator_chooses() {
    let all = Installation::new("split");
    let Installation { pod, a, b, .. } = &all;
    pod.done("clone", &[]);
    pod.done("promote", &["--source-lost"]);

    let away = pod.folder().join("away");
    std::fs::rename(&b.folder, &away).unwrap();
    all.new_pod()
        .done("promote", &["--to", "src", "--source-lost"]);
    std::fs::rename(&away, &b.folder).unwrap();
    put(a, "/on-a");
    put(b, "/on-b");

    let _running = pod.start("run", &[]);
    assert_says(&pod.run("gate", &[]), 1, &["split brain"]);
    assert_says(&pod.run("status", &[]), 0, &["split brain"]);
    assert_says(
        &pod.run("failback", &["--replace-copy"]),
        2,
        &["split brain"],
    );
    follow_remedy(pod, &["promote"], "split brain", 1);
    assert!(has(a, "/on-a") && has(b, "/on-b"));

    pod.done("failback", &[]);
    replicates(pod, b, a, "/after");
    all.assert_equal();
}

#[test]
fn a_mistaken_promotion_is_undone_on_request() {
    let all = Installation::new("undone")
        .with_backup()
        .with("  snapshot: diff\n");
    let Installation { pod, a, b, .. } = &all;
    pod.done("clone", &[]);
    pod.done("promote", &[]);
    pod.done("backup", &[]);

    let running = pod.start("run", &["--overwrite-live-cluster"]);
    pod.wait("the gate shuts", PATIENCE, || gate(pod) == Some(1));
    pod.until_caught_up(PATIENCE);
    replicates(pod, a, b, "/again");

    // The option was for that promotion alone.
    pod.done("promote", &[]);
    outlives_promotion(pod, running);
    assert_eq!(gate(pod), Some(0));
}

#[test]
fn replication_goes_on_after_a_promotion_that_is_refused_or_killed() {
    let all = Installation::new("goes-on");
    let Installation { pod, a, b, .. } = &all;
    let running = all.run();

    assert_says(
        &pod.run("promote", &["--planned"]),
        2,
        &["nothing was promoted"],
    );
    replicates(pod, a, b, "/after-refusal");
    pod.spawn_until(pod.command("promote", &[]), "promote-fenced", 1)
        .kill();
    replicates(pod, a, b, "/after-kill");

    assert_eq!(gate(pod), Some(1));
    assert!(running.stop(PATIENCE).success(), "{}", pod.log());
}

#[test]
#[ignore = "make test-long"]
fn a_command_of_another_machine_ends_no_process() {
    let all = Installation::new("borrowed");
    let Installation { pod, a, b, .. } = &all;
    let running = all.run();
    let other = all.new_pod();

    assert_says(
        &other.run("promote", &["--planned"]),
        2,
        &["nothing was promoted"],
    );
    replicates(pod, a, b, "/after-refusal");
    other.done("promote", &[]);
    other.done("failback", &[]);
    replicates(pod, b, a, "/after-failback");
    assert!(running.stop(PATIENCE).success(), "{}", pod.log());
}

/// Lets a new pod begin the copy of `state` just before a failback on `machine` claims it. Fails unless that pod keeps
/// the copy, and the failback says that it cannot list all that was replaced.
fn leaves_the_copy_to_a_new_pod(all: &Installation, machine: &TestSite) {
    let command = machine.command("failback", &["--json"]);
    let failback = machine.spawn_until(command, "failback-claiming", 1);
    let log_start = failback.log_start;

    let pod = all.new_pod();
    let running = pod.start("run", &["-p", "state"]);
    pod.until_caught_up(PATIENCE);
    failback.thaw();
    assert!(failback.ended(PATIENCE).success(), "{}", machine.log());

    let log = &machine.log()[log_start..];
    let report = log
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        .find(|report| report["pipeline"] == "state");
    assert_eq!(report.unwrap()["partly_elsewhere"], true, "{log}");

    replicates(&pod, &all.b, &all.a, "/after-failback");
    assert!(running.stop(PATIENCE).success(), "{}", pod.log());
}

#[test]
fn a_failback_leaves_the_copy_to_a_process_that_has_just_begun_it() {
    let all = Installation::new("begun-meanwhile");
    let machine = all.new_pod();
    machine.done("clone", &[]);
    machine.done("promote", &[]);
    put(&all.a, "/locks/lost");

    leaves_the_copy_to_a_new_pod(&all, &machine);
}

#[test]
#[ignore = "make test-long"]
fn a_repeated_failback_leaves_the_copy_to_a_process_that_has_taken_over() {
    let all = Installation::new("taken-meanwhile");
    let machine = all.new_pod();
    machine.done("clone", &[]);
    machine.done("promote", &[]);
    put(&all.b, "/after-promotion");
    machine
        .spawn_until(machine.command("failback", &[]), "commit-landed", 1)
        .kill();

    leaves_the_copy_to_a_new_pod(&all, &machine);
}

#[test]
#[ignore = "make test-long"]
fn a_failback_takes_over_only_the_cluster_whose_owner_is_gone() {
    let other = Installation::new("ownerless");
    let all = Installation::new("one-of-two").with(&format!(
        "- {{ name: other, src: {}, dst: {} }}\n",
        other.a.yaml(),
        other.b.yaml()
    ));
    let machine = all.new_pod();
    for cluster in ["state", "other"] {
        machine.done("clone", &["-p", cluster]);
        machine.done("promote", &["-p", cluster]);
    }
    all.pod.done("failback", &["-p", "other"]);
    put(&other.b, "/after-its-owner");

    leaves_the_copy_to_a_new_pod(&all, &machine);
    assert!(has(&other.a, "/after-its-owner"));
}

#[test]
#[ignore = "make test-long"]
fn a_stalled_replica_does_not_keep_the_process_from_making_way() {
    let all = Installation::new("stalled");
    let Installation { pod, a, b, .. } = &all;
    let running = all.run();

    let promote = pod.spawn_until(
        pod.command("promote", &["--source-lost"]),
        "promote-confirmed",
        1,
    );
    let lock = SqliteLockHolder::by_another_process(&b.file(), "begin immediate");
    put(a, "/backlog");
    pod.wait("the journal has it", PATIENCE, || {
        crate::support::history::count(pod, "/backlog") > 0
    });
    promote.thaw();
    pod.wait("the process makes way", PATIENCE, || {
        pod.log().contains("pausing while a command")
    });

    drop(lock);
    assert!(promote.ended(PATIENCE).success(), "{}", pod.log());
    assert!(has(b, "/backlog"));
    outlives_promotion(pod, running);
}

#[test]
fn a_program_backs_up_restores_and_forgets() {
    let all = Installation::new("program").with_backup();
    let Installation { pod, a, b, .. } = &all;
    let mut config = driftless::config::load(&pod.config()).unwrap();
    config.timing = driftless_testkit::timing::timing();
    let replicator = Replicator::new(config).unwrap();
    let identity = std::fs::read_to_string(pod.folder().join("identity")).unwrap();
    let restore = RestoreOptions {
        choices: Default::default(),
        to: PipelineSide::Sink,
        at: None,
        timeline: None,
        identity: BackupKeyring::of_identities(&identity),
        permissions: Overrides::default(),
    };

    tokio::runtime::Runtime::new().unwrap().block_on(async {
        replicator.back_up().await.unwrap();
        put(a, "/lost");
        assert_eq!(replicator.restore(restore).await.unwrap().timeline, 2);
        assert_eq!((roles(b), has(b, "/lost")), (ROLES, false));

        replicator.failback().await.unwrap();
        let declined = replicator
            .forget(|journals| Err(Error::config(format!("{} journal", journals.len()))))
            .await;
        assert_eq!(declined.unwrap_err().to_string(), "1 journal");
        replicator.forget(|_| Ok(())).await.unwrap();
    });
    all.assert_equal();
    assert_eq!(gate(pod), Some(0), "the sites keep their records");
}

#[test]
fn a_source_whose_secret_is_gone_stops_neither_promote_nor_gate() {
    let all = Installation::new("no-secret");
    let Installation { pod, a, b, .. } = &all;
    let secret = pod.folder().join("secret");
    std::fs::write(&secret, a.folder.to_str().unwrap()).unwrap();
    pod.configure(&all.yaml.replace(
        &a.yaml(),
        &format!("{{ type: sqlite, path: '${{file:{}}}' }}", secret.display()),
    ));

    assert!(all.run().stop(PATIENCE).success());
    let capturing = pod.capture();
    put(a, "/captured");
    pod.wait("the journal has it", PATIENCE, || {
        crate::support::history::count(pod, "/captured") > 0
    });
    let at = proven_now(pod);
    assert!(capturing.stop(PATIENCE).success());

    std::fs::remove_file(&secret).unwrap();
    assert_eq!(pod.run("promote", &[]).code, Some(2));
    pod.done("promote", &["--at", &at, "--dry-run"]);
    assert_eq!(pod.done("promote", &["--source-lost"])["source"], "silent");
    assert!(has(b, "/captured"));
    assert_says(&pod.run("gate", &[]), 0, &["open (unconfirmed)"]);
}

#[test]
#[ignore = "make test-long"]
fn a_source_without_a_known_type_stops_neither_promote_nor_gate() {
    for (src, has_journal) in [
        ("{ type: sqlight }", true),
        ("{ type: '${UNSET}' }", false),
        ("{}", false),
    ] {
        let all = Installation::new("no-type");
        assert!(all.run().stop(PATIENCE).success());
        let capturing = all.pod.capture();
        put(&all.a, "/captured");
        proven_now(&all.pod);
        assert!(capturing.stop(PATIENCE).success());

        let [new_pod, auth_pod] = [(); 2].map(|()| all.new_pod());
        let pod = if has_journal { &all.pod } else { &new_pod };
        for machine in [pod, &auth_pod] {
            machine.configure(&all.yaml.replace(&all.a.yaml(), src));
        }

        assert_says(&pod.run("promote", &[]), 2, &["type"]);
        assert_ne!(gate(&auth_pod), Some(0));
        pod.done("promote", &["--source-lost"]);
        assert_eq!(has(&all.b, "/captured"), has_journal);
        assert_says(&auth_pod.run("gate", &[]), 0, &["open (unconfirmed)"]);

        pod.configure(&all.yaml);
        pod.done("failback", &[]);
        all.assert_equal();
    }
}

#[test]
#[ignore = "make test-long"]
fn journals_of_old_timelines_go() {
    let all = Installation::new("old-journals").with("  journal: { retain: 1s }\n");
    for _ in 0..6 {
        let running = all.run();
        all.pod.done("promote", &[]);
        all.pod.done("failback", &[]);
        assert!(running.stop(PATIENCE).success());
    }

    let files = std::fs::read_dir(all.pod.folder().join("state/state")).unwrap();
    assert_eq!(
        files
            .filter(|file| file.as_ref().unwrap().path().join("lock").exists())
            .count(),
        3
    );
}

#[test]
fn failback_does_not_spread_damage_to_the_new_primary() {
    let all = Installation::new("damaged-primary");
    let Installation { pod, a, b, .. } = &all;
    let _running = all.run();
    pod.done("promote", &[]);
    pod.wait("the new timeline has a snapshot", PATIENCE, || {
        pod.log().matches("has a new snapshot").count() > 1
    });
    put(b, "/since");
    moment();
    (0..ROLES).for_each(|n| b.delete(&role(n)));
    put(b, "/last");
    pod.wait("the journal has it", PATIENCE, || {
        pod.run("history", &["/last"]).stdout.contains("1 change")
    });

    assert_says(&all.new_pod().run("failback", &[]), 2, &["12 of 12"]);
    follow_remedy(pod, &["failback"], "looks damaged", 0);
    pod.done("failback", &[]);
    assert_eq!((roles(a), has(a, "/since")), (ROLES, true));
}

#[test]
fn a_journal_that_another_machine_has_outrun_is_not_restored_in_place() {
    let all = Installation::new("stale-journal");
    let Installation { pod, a, b, .. } = &all;
    all.run().kill();
    let second = all.new_pod();
    let _running = second.start("run", &["--takeover"]);
    replicates(&second, a, b, "/later");

    let restore = || pod.run("restore", &["--to", "src", "--force", "--servers-stopped"]);
    assert_says(&restore(), 2, &["another machine has gone on"]);
    second.done("promote", &[]);
    assert_says(&restore(), 2, &["no journal of timeline 2"]);
    assert!(has(a, "/later"));
}

#[test]
fn an_outrun_journal_gives_no_earlier_state_without_the_later_locks_unasked() {
    let all = Installation::new("outrun-locks").with_backup();
    let Installation { pod, a, b, .. } = &all;
    let first = all.run();
    let at = until_shipped(pod);
    assert!(first.stop(PATIENCE).success());

    let second = all.new_pod();
    let running = second.start("run", &["--takeover"]);
    let lock = "/locks/mallory";
    a.put(&item(
        lock,
        &json!({"kind": "lock", "spec": {"target": {"user": "mallory"}}}),
    ));
    replicates(&second, a, b, "/later");
    until_shipped(&second);
    assert!(running.stop(PATIENCE).success());
    a.run("delete from kv");

    let copy = SqliteDb::at(pod.folder().join("copy"));
    let to_copy = format!("sqlite://{}", copy.folder.display());
    let in_place = ["--to", "src", "--force", "--servers-stopped"];
    let restore =
        |to: &[&str], more: &[&str]| pod.run("restore", &[to, &["--at", &at], more].concat());
    for to in [&["--to", &to_copy][..], &in_place] {
        assert_says(
            &restore(to, &[]),
            2,
            &["has gone on", "--identity", "--exact"],
        );
        assert_says(&restore(to, &["--exact", "--dry-run"]), 0, &[]);
        assert_says(&restore(to, &["--identity", "identity"]), 0, &[]);
    }
    assert!(has(&copy, lock) && has(a, lock));
}

#[test]
#[ignore = "make test-long"]
fn the_verdict_on_a_primary_without_a_replica_leads_to_a_restore_if_that_is_struck() {
    let follow_verdict = |pod: &TestSite, why: &str| {
        let mut verdict = json!(null);
        pod.wait(why, PATIENCE, || {
            verdict = pod.run("status", &["--json"]).json()["verdict"]["reasons"][0].take();
            verdict["what"]
                .as_str()
                .is_some_and(|what| what.contains(why))
        });

        let remedies = verdict["remedies"].as_array().unwrap();
        let mut commands = remedies.iter().map(|one| one["command"].as_str().unwrap());
        assert!(commands.clone().all(|line| !line.contains("failback")));
        let restore = commands.find(|line| line.starts_with("driftless restore"));
        assert_says(&type_command(pod, restore.unwrap(), &[]), 0, &[]);
    };

    let all = Installation::new("struck-primary").with_backup();
    let Installation { pod, a, b, .. } = &all;
    let _running = all.run();
    pod.done("promote", &[]);
    put(b, "/since");
    until_shipped(pod);

    (0..ROLES).for_each(|n| b.delete(&role(n)));
    follow_verdict(pod, "looks damaged");
    assert_eq!((roles(b), has(b, "/since")), (ROLES, true));

    put(b, "/last");
    until_shipped(pod);
    std::fs::remove_dir_all(&b.folder).unwrap();
    follow_verdict(pod, "cannot be read");
    assert_eq!((roles(a), has(a, "/last")), (ROLES, true));
}

#[test]
#[ignore = "make test-long"]
fn a_journal_that_the_backup_has_outrun_is_not_restored_in_place() {
    let all = Installation::new("outrun").with_backup();
    let Installation { pod, b, .. } = &all;
    pod.done("clone", &[]);
    pod.done("promote", &[]);
    for (machine, key) in [(pod, "/earlier"), (&all.new_pod(), "/later")] {
        put(b, key);
        let running = machine.start("run", &[]);
        until_shipped(machine);
        assert!(running.stop(PATIENCE).success());
    }

    std::fs::remove_dir_all(&b.folder).unwrap();
    assert_says(
        &pod.run("restore", &IN_PLACE),
        2,
        &["the backup goes on", "--identity"],
    );
    pod.done(
        "restore",
        &[&IN_PLACE[..], &["--identity", "identity"]].concat(),
    );
    assert!(has(b, "/later"));
}

#[test]
#[ignore = "make test-long"]
fn every_machine_names_the_damage_of_a_primary_without_a_replica() {
    let all = Installation::new("lone-damage").with_backup();
    let Installation { pod, b, .. } = &all;
    pod.done("clone", &[]);
    pod.done("promote", &[]);
    let _running = pod.start("run", &[]);
    until_shipped(pod);
    (0..ROLES).for_each(|n| b.delete(&role(n)));
    until_shipped(pod);

    let other = all.new_pod();
    assert_says(&other.run("status", &["--json"]), 0, &["looks damaged"]);
    assert_says(&other.run("promote", &[]), 2, &["looks damaged"]);
    assert_says(&other.run("resume", &[]), 2, &["another machine ships"]);

    assert_says(
        &pod.run("resume", &[]),
        0,
        &["HELD", "12 of 12 roles were deleted"],
    );
    until_shipped(pod);
    other.done("promote", &[]);
}

#[test]
#[ignore = "make test-long"]
fn a_failback_that_needs_consent_leaves_the_primary_protected() {
    let all = Installation::new("refused-copy").with_backup();
    let Installation { pod, a, b, .. } = &all;
    let dump = pod.folder().join("dump");
    pod.done("clone", &[]);
    replace_folder(&b.folder, &dump);
    for command in ["promote", "failback", "promote"] {
        pod.done(command, &[]);
    }

    // The dump has a checkpoint of the first timeline.
    replace_folder(&dump, &b.folder);
    for key in b.query("select key from kv").lines() {
        put(b, key);
    }
    let running = pod.start("run", &[]);
    assert_says(&pod.run("failback", &[]), 2, &["--replace-copy"]);
    put(a, "/refused");
    pod.wait("the backup goes on", PATIENCE, || {
        all.backup_has("/refused")
    });
    assert!(!pod.log().contains("Its copy was refused"));

    pod.spawn_until(
        pod.command("failback", &["--replace-copy"]),
        "failback-turned",
        1,
    )
    .kill();
    pod.wait("`run` has tried the copy", PATIENCE, || {
        pod.log().contains("Its copy was refused")
    });
    put(a, "/killed");
    pod.wait("the backup goes on", PATIENCE, || all.backup_has("/killed"));

    pod.done("failback", &["--replace-copy"]);
    replicates(pod, a, b, "/last");
    assert!(running.stop(PATIENCE).success());
}

#[test]
#[ignore = "make test-long"]
fn consent_to_a_failback_ends_the_hold_of_the_backup() {
    let all = Installation::new("consent").with_backup();
    let Installation { pod, b, .. } = &all;
    let _running = all.run();
    pod.done("promote", &[]);
    put(b, "/good");
    pod.wait("the backup follows", PATIENCE, || all.backup_has("/good"));

    (0..ROLES).for_each(|n| b.delete(&role(n)));
    put(b, "/later");
    pod.wait("the backup holds it", PATIENCE, || {
        pod.run("status", &[]).stdout.contains("driftless resume")
    });
    assert!(!all.backup_has("/later"));

    follow_remedy(pod, &["failback"], "looks damaged", 2);
    pod.wait("it is accepted", PATIENCE, || all.backup_has("/later"));
}

#[test]
fn the_old_side_can_be_promoted_after_a_killed_failback() {
    let all = Installation::new("half-back");
    let Installation { pod, a, b, .. } = &all;
    pod.done("clone", &[]);
    pod.done("promote", &[]);
    pod.spawn_until(pod.command("failback", &[]), "replica-enrolling", 1)
        .kill();
    std::fs::remove_dir_all(&b.folder).unwrap();

    assert_says(
        &pod.run("promote", &["--source-lost"]),
        2,
        &["a failback is not finished", "--accept-risk"],
    );
    pod.done("promote", &["--source-lost", "--accept-risk"]);
    assert_eq!((roles(a), gate(pod)), (ROLES, Some(1)));
}

#[test]
fn the_owner_of_the_state_owns_the_audit_events() {
    let logs = audit_logs();
    let all = Installation::new("one-owner").with_audit(&logs);
    let first = all.pod.start("run", &["-p", "state"]);
    all.pod.until_caught_up(PATIENCE);

    // Nobody has claimed the audit events, and the second process must not either.
    let second = TestSite::new("one-owner-second", &all.yaml);
    let _second = second.start("run", &[]);
    second.wait("both of its pipelines stand by", PATIENCE, || {
        let status = second.done("status", &[]);
        assert_eq!(status["pipelines"][1]["epoch"], 0, "{status}");
        status["pipelines"][1]["state"] == "passive"
    });

    second.done("promote", &[]);
    outlives_promotion(&all.pod, first);
}

/// P14: the receipt names what the new primary lacks.
#[test]
fn missing_audit_events_are_named_and_copied_later() {
    for selection in [&[][..], &["-p", "state"]] {
        let logs = audit_logs();
        let all = Installation::new("audit-behind").with_audit(&logs);
        let pod = &all.pod;
        pod.done("clone", &["-p", "state"]);

        assert_says(
            &pod.run("promote", &["-p", "audit"]),
            2,
            &["it follows state"],
        );
        assert_says(
            &pod.run("promote", selection),
            0,
            &["audit events", "driftless failback"],
        );
        assert_eq!(gate(pod), Some(0));

        logs[1].emit(&events(5..7));
        pod.done("failback", &[]);
        logs.iter()
            .for_each(|log| assert_eq!(log.dump().len(), 7, "{}", pod.log()));
    }
}

#[test]
#[ignore = "make test-long"]
fn events_that_only_the_old_primary_has_raise_no_alarm_in_any_failback() {
    let logs = audit_logs();
    let all = Installation::new("late-events").with_audit(&logs);
    let _running = all.run();

    for (round, old) in (1..4).zip(logs.iter().cycle()) {
        all.pod.done("promote", &[]);
        old.emit(&events(round * 5..round * 5 + 5));
        all.pod.done("failback", &[]);

        let status = all.pod.done("status", &[]).to_string();
        assert!(!status.contains("tampered"), "{status}");
    }
}

#[test]
fn a_pipeline_that_has_failed_comes_back_and_is_promoted_alone() {
    let logs = audit_logs();
    let all = Installation::new("comes-back").with_audit(&logs);
    let Installation { pod, a, b, .. } = &all;
    let running = all.run();

    b.put(&heartbeat("stray"));
    pod.wait("the state's pipeline ends", PATIENCE, || {
        pod.log().contains("a pipeline has stopped")
    });
    b.delete("/authservers/stray");
    replicates(pod, a, b, "/after");

    pod.done("promote", &["-p", "state"]);
    assert_eq!(gate(pod), Some(0));
    outlives_promotion(pod, running);
}
