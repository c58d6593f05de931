//! P15: a command that names a time gives the primary's state at that time, or refuses.

use driftless_testkit::program::{CommandOutput, RunningProgram, TestSite};
use driftless_testkit::teleport::SqliteDb;
use driftless_testkit::until::PATIENCE;
use serde_json::json;

use crate::support::backup::until_shipped;
use crate::support::brake::held;
use crate::support::cluster::item;
use crate::support::installation::{
    IN_PLACE, Installation, ROLES, gate, has, moment, purge, put, replace_folder, replicates, role,
    roles, run_until_snapshot,
};
use crate::support::output::{assert_says, follow_advice};

const DEV: &str = "/roles/dev/params";

fn set_login(db: &SqliteDb, login: &str) {
    db.put(&item(DEV, &json!({"kind": "role", "login": login})));
}

#[track_caller]
fn assert_login(db: &SqliteDb, login: &str) {
    let value = db.query(&format!("select value from kv where key = '{DEV}'"));
    assert!(value.contains(login), "{value}");
}

/// Returns the word that follows `lead` in a refusal.
fn word_after(refused: &CommandOutput, lead: &str) -> String {
    assert_says(refused, 2, &[lead]);
    let rest = refused.stderr.rsplit(lead).next().unwrap();
    rest.split([' ', ',', '`', '\n']).next().unwrap().to_owned()
}

/// Asks `show` and `restore` for the role at a time. Both must give its `expected` login, or the refusal and no state.
fn assert_answer(pod: &TestSite, options: &[&str], expected: Result<&str, &str>) {
    let folder = tempfile::tempdir().unwrap();
    let copy = SqliteDb::at(folder.path());
    let to = format!("sqlite://{}", folder.path().display());
    let shown = pod.run("show", &[&["role/dev"], options].concat());
    let restored = pod.run("restore", &[&["--to", &to], options].concat());

    match expected {
        Ok(login) => {
            assert_says(&shown, 0, &[login]);
            assert_says(&restored, 0, &[]);
            assert_login(&copy, login);
        }
        Err(why) => {
            assert_says(&shown, 2, &[why]);
            assert_says(&restored, 2, &[why]);
            assert!(shown.stdout.is_empty() && !copy.file().exists());
        }
    }
}

/// The same for a journal that has the time `at`, but not the locks that came after its end.
fn assert_answer_of_ended_journal(pod: &TestSite, at: &str, login: &str) {
    assert_says(&pod.run("show", &["role/dev", "--at", at]), 0, &[login]);

    let folder = tempfile::tempdir().unwrap();
    let to = format!("sqlite://{}", folder.path().display());
    let restore = ["--to", &to, "--at", at];
    assert_says(
        &pod.run("restore", &restore),
        2,
        &["has gone on", "--exact"],
    );

    pod.done("restore", &[&restore[..], &["--exact"]].concat());
    assert_login(&SqliteDb::at(folder.path()), login);
}

#[test]
fn a_journal_that_has_ended_answers_for_no_later_time() {
    let all = Installation::new("ended").with_backup();
    let Installation { pod, a, .. } = &all;
    set_login(a, "root");
    let first = all.run();
    assert_answer(pod, &["--at", &moment()], Ok("root"));
    first.kill();

    let second = all.new_pod();
    let running = second.start("run", &["--takeover"]);
    set_login(a, "nobody");
    until_shipped(&second);
    let at = until_shipped(&second);
    running.kill();

    assert_answer(pod, &[], Err("the cluster has gone on"));
    assert_answer(pod, &["--timeline", "1"], Err("the cluster has gone on"));
    assert_answer(pod, &["--at", &at], Err("--identity"));
    assert_answer(pod, &["--at", &at, "-i", "identity"], Ok("nobody"));
    let proven = word_after(&pod.run("promote", &["--at", &at]), "give ");
    assert_answer_of_ended_journal(pod, &proven, "root");

    set_login(a, "unseen");
    assert_answer(
        pod,
        &["--at", &moment(), "-i", "identity"],
        Err("the backup ends before"),
    );
}

#[test]
#[ignore = "make test-long"]
fn a_passive_pod_does_not_take_its_old_journal_for_the_newest_state() {
    let all = Installation::new("passive-journal");
    let Installation { pod, a, b, .. } = &all;
    set_login(a, "root");
    all.run().kill();

    let second = all.new_pod();
    let _owner = second.start("run", &["--takeover"]);
    set_login(a, "nobody");
    replicates(&second, a, b, "/later");

    let _passive = pod.start("run", &[]);
    pod.until("the pod is passive", PATIENCE, |status| {
        status["state"] == "passive"
    });
    assert_answer(pod, &[], Err("the cluster has gone on"));
    assert_answer(pod, &["--timeline", "1"], Err("the cluster has gone on"));
}

#[test]
#[ignore = "make test-long"]
fn an_earlier_timeline_is_restored_to_before_its_own_damage() {
    let all = Installation::new("own-damage").with_backup();
    let pod = &all.pod;
    let _running = all.run();
    until_shipped(pod);
    all.delete_roles();
    held(pod);
    until_shipped(pod);
    pod.done("promote", &["--source-lost"]);
    pod.done("backup", &[]);

    let copy = SqliteDb::at(pod.folder().join("copy"));
    let to = format!("sqlite://{}", copy.folder.display());
    pod.done(
        "restore",
        &["-i", "identity", "--timeline", "1", "--to", &to],
    );
    assert_eq!(roles(&copy), ROLES);
}

#[test]
#[ignore = "make test-long"]
fn an_abandoned_branch_is_listed_and_read_only_by_its_name() {
    let all = Installation::new("branch").with_backup();
    let Installation { pod, a, b, .. } = &all;
    set_login(a, "nobody");
    let running = all.run();
    let good = until_shipped(pod);
    set_login(a, "root");
    put(a, "/rejected");
    let bad = until_shipped(pod);
    assert!(running.stop(PATIENCE).success());
    pod.done("promote", &["--at", &good]);

    // No process has run on the new timeline.
    assert!(all.backup_has(DEV) && !all.backup_has("/rejected"));
    let nowhere = format!("sqlite://{}/nowhere", pod.folder().display());
    for (machine, history) in [(pod, &[][..]), (&all.new_pod(), &["-i", &all.identity()])] {
        let ask = |options: &[&str], expected| {
            assert_answer(machine, &[options, history].concat(), expected)
        };
        if history.is_empty() {
            assert_answer_of_ended_journal(machine, &good, "nobody");
        } else {
            ask(&["--at", &good], Ok("nobody"));
        }
        ask(&["--at", &bad], Err("  --timeline 1\n"));
        ask(&["--at", &bad, "--timeline", "1"], Ok("root"));
        ask(&["--at", &bad, "--timeline", "7"], Err("unknown"));

        let run = |verb, options: &[&str]| machine.run(verb, &[options, history].concat());
        let listed = run("history", &[]);
        assert_says(&listed, 0, &["REWOUND", "`--timeline 1`"]);
        assert!(!listed.stdout.contains("role/dev"), "{}", listed.stdout);
        assert_says(
            &run("history", &["--timeline", "1"]),
            0,
            &["updated  role/dev"],
        );

        let replay = [
            "--dry-run",
            "--to",
            &nowhere,
            "--since",
            &good,
            "--timeline",
            "1",
        ];
        // Without the option, it follows the new timeline, of which only the backup has a history.
        let (code, said) = if history.is_empty() {
            (2, "cannot open the journal")
        } else {
            (0, "0 changes")
        };
        assert_says(&run("replay", &replay[..5]), code, &[said]);
        assert_says(&run("replay", &replay), 0, &["2 changes"]);
    }

    pod.done(
        "restore",
        &[&IN_PLACE[..], &["--at", &bad, "--timeline", "1"]].concat(),
    );
    assert!(has(b, "/rejected") && all.backup_has("/rejected"));
}

#[test]
#[ignore = "make test-long"]
fn a_machine_that_is_cut_off_cannot_outdate_the_new_primary() {
    let all = Installation::new("cut-off").with_backup();
    let Installation { pod, a, b, .. } = &all;
    pod.done("clone", &[]);
    pod.done("backup", &[]);
    // The backup is newer than the copy.
    all.new_pod()
        .done("promote", &["--source-lost", "--accept-risk"]);

    std::fs::remove_dir_all(&b.folder).unwrap();
    put(a, "/abandoned");
    assert_ne!(pod.run("backup", &[]).code, Some(0));
    assert!(all.backup_has(&role(0)) && !all.backup_has("/abandoned"));
}

#[test]
#[ignore = "make test-long"]
fn no_clock_chooses_between_the_histories_of_a_split_brain() {
    let all = Installation::new("split-backup").with_backup();
    let Installation { pod, a, b, .. } = &all;
    pod.done("clone", &[]);
    pod.done("promote", &["--source-lost"]);
    set_login(b, "on-b");

    let away = pod.folder().join("away");
    std::fs::rename(&b.folder, &away).unwrap();
    let other = all.new_pod();
    other.done("promote", &["--to", "src", "--source-lost"]);
    set_login(a, "on-a");
    other.done("backup", &[]);

    // The backup knows one timeline, and this machine the other.
    let identity = all.identity();
    assert_answer(pod, &["-i", &identity], Err("split brain"));

    std::fs::rename(&away, &b.folder).unwrap();
    pod.done("promote", &["--to", "dst", "--source-lost"]);
    pod.done("backup", &[]);
    assert_answer(&other, &["-i", &identity], Ok("on-b"));

    let refused = other.run("show", &["role/dev", "-i", &identity, "--timeline", "2"]);
    let names = crate::support::output::advised(&refused)
        .filter_map(|option| option.strip_prefix("--timeline "));
    let names: [&str; 2] = Vec::from_iter(names).try_into().expect(&refused.stderr);
    let shows_a = names.map(|name| {
        let shown = other.run("show", &["role/dev", "-i", &identity, "--timeline", name]);
        shown.stdout.contains("on-a")
    });
    assert_ne!(shows_a[0], shows_a[1]);
}

#[test]
#[ignore = "make test-long"]
fn a_new_pod_finds_each_time_of_three_timelines_in_the_backup() {
    let all = Installation::new("three").with_backup();
    let Installation { pod, a, b, .. } = &all;
    let _running = all.run();

    let times = [(a, "first"), (b, "second"), (a, "third")].map(|(primary, login)| {
        set_login(primary, login);
        until_shipped(pod);
        let at = until_shipped(pod);
        pod.done("promote", &[]);
        pod.done("failback", &[]);
        (at, login)
    });

    let new_pod = all.new_pod();
    for (at, login) in times.clone() {
        assert_answer(pod, &["--at", &at], Ok(login));
        assert_answer(&new_pod, &["--at", &at], Err("--identity"));
        assert_answer(&new_pod, &["--at", &at, "-i", &all.identity()], Ok(login));
    }

    let (at, login) = &times[1];
    until_shipped(pod);
    assert_says(
        &pod.run("promote", &["--at", at]),
        2,
        &["an earlier timeline", "--identity"],
    );
    pod.done("promote", &[]);
    pod.done(
        "restore",
        &["--to", "src", "--force", "--servers-stopped", "--at", at],
    );
    assert!(
        a.query(&format!("select value from kv where key = '{DEV}'"))
            .contains(login)
    );
}

#[test]
#[ignore = "make test-long"]
fn a_pod_that_has_missed_a_rewind_does_not_undo_it() {
    let all = Installation::new("missed").with_backup();
    let Installation { pod, a, b, .. } = &all;
    let running = all.run();
    let good = until_shipped(pod);
    put(a, "/rejected");
    let bad = until_shipped(pod);
    assert!(running.stop(PATIENCE).success());
    all.new_pod()
        .done("promote", &["--at", &good, "-i", &all.identity()]);

    let refused = pod.run("restore", &[&IN_PLACE[..], &["--at", &bad]].concat());
    assert_says(&refused, 2, &["  --timeline 1\n"]);
    assert!(!has(b, "/rejected"));
}

#[test]
#[ignore = "make test-long"]
fn a_timeline_that_is_damaged_or_given_up_names_the_way_on() {
    let all = Installation::new("given-up").with_backup();
    let Installation { pod, a, b, .. } = &all;
    set_login(a, "on-a");
    pod.done("clone", &[]);
    pod.done("backup", &[]);
    pod.done("promote", &[]);
    set_login(b, "on-b");
    let made = pod.done("backup", &[]);
    assert_says(&pod.run("history", &["-i", "identity"]), 0, &["GAP"]);

    let listed = pod.done("backup ls", &[]);
    let snapshots = [1, 2].map(|index| {
        let name = listed["snapshots"][index]["name"].as_str().unwrap();
        (
            pod.folder().join("bucket").join(name),
            pod.folder().join(format!("away-{index}")),
        )
    });
    for (snapshot, away) in &snapshots {
        std::fs::rename(snapshot, away).unwrap();
    }
    let copy = SqliteDb::at(pod.folder().join("copy"));
    assert_says(&all.restore(&copy), 1, &["  --timeline 1\n"]);
    assert_answer(pod, &["-i", "identity", "--timeline", "1"], Ok("on-a"));
    for (snapshot, away) in &snapshots {
        std::fs::rename(away, snapshot).unwrap();
    }

    std::fs::remove_dir_all(&b.folder).unwrap();
    pod.done("promote", &["--to", "src", "--source-lost"]);
    let options = [
        "-i",
        "identity",
        "--at",
        made["at"].as_str().unwrap(),
        "--timeline",
        "2",
    ];
    assert_answer(pod, &options[..4], Err("  --timeline 2\n"));
    assert_answer(pod, &options, Ok("on-b"));
}

/// Leaves out some locks, and all that no cluster needs to start.
const EXTRACT: &str = "  include: [/locks/, /roles/, /authorities/, /cluster_configuration/, /web/]
  exclude: [/locks/local]
";

fn put_later_locks(db: &SqliteDb) {
    let lock = json!({"kind": "lock", "spec": {"message": "plain"}});
    db.put(&item("/locks/local", &lock));
    db.put(&item("/locks/prod-later", &lock));
}

/// Returns the key and the message of each lock.
fn locks(db: &SqliteDb) -> String {
    db.query(
        "select key, cast(value as text) ->> '$.spec.message' from kv \
         where key like '/locks/%' order by key",
    )
}

#[test]
fn the_locks_that_a_copy_keeps_pass_the_filter() {
    let all = Installation::new("filtered-locks")
        .with(EXTRACT)
        .with("  rename: [{ from: /locks/prod-, to: /locks/copy- }]\n")
        .with("  replace: [{ prefix: /locks/, field: spec.message, value: masked }]\n");
    let running = all.run();
    let before = moment();
    put_later_locks(&all.a);
    replicates(&all.pod, &all.a, &all.b, "/web/later");
    assert!(running.stop(PATIENCE).success());

    let copy = SqliteDb::at(all.pod.folder().join("copy"));
    let to = format!("sqlite://{}", copy.folder.display());
    let restored = all.pod.done("restore", &["--to", &to, "--at", &before]);
    assert_eq!(locks(&copy), "/locks/copy-later|masked");
    assert!(!has(&copy, "/web/later"));
    assert_eq!(restored["rewind"]["kept_locks"], json!(["lock/copy-later"]));
}

#[test]
fn a_restore_in_place_keeps_the_locks_that_only_the_replica_has() {
    let lock = |message| json!({"kind": "lock", "spec": {"message": message}});
    let all = Installation::new("replica-locks").with_backup();
    all.a.put(&item("/locks/edited", &lock("backed up")));
    all.pod.done("backup", &[]);

    // Nothing says whether the replica is newer, so it changes no lock of the backup.
    all.a.put(&item("/locks/edited", &lock("cloned")));
    all.a.put(&item("/locks/late", &lock("cloned")));
    all.pod.done("clone", &[]);
    purge(&all.a, "/");

    let options = ["--to", "src", "--identity", &all.identity()];
    let restored = all.new_pod().done("restore", &options);
    assert_eq!(restored["rewind"]["kept_locks"], json!(["lock/late"]));
    assert_eq!(locks(&all.a), "/locks/edited|backed up\n/locks/late|cloned");
}

#[test]
fn a_restore_in_place_asks_if_it_cannot_read_the_locks_of_the_replica() {
    let all = Installation::new("unread-locks").with_backup();
    all.pod.done("backup", &[]);
    all.pod.done("clone", &[]);
    purge(&all.a, "/");

    // The replica still answers for its record.
    all.b.run("alter table kv rename column value to lost");

    let options = ["--to", "src", "--identity", &all.identity()];
    let pod = all.new_pod();
    let refused = pod.run("restore", &options);
    assert_says(&refused, 2, &["may have newer locks", "--locks later"]);
    assert_eq!(roles(&all.a), 0);

    let restored = pod.run("restore", &[&options[..], &["--locks", "later"]].concat());
    assert_says(&restored, 0, &["newer locks may be missing"]);
    assert_eq!(roles(&all.a), ROLES);
}

#[test]
fn a_filter_does_not_turn_a_restore_in_place_into_a_copy() {
    let all = Installation::new("filtered-in-place");
    all.pod.configure(&format!("{}{EXTRACT}", all.yaml));
    let running = all.run();
    let before = moment();
    replicates(&all.pod, &all.a, &all.b, "/roles/backdoor/params");
    assert!(running.stop(PATIENCE).success());

    let in_place = [&IN_PLACE[..], &["--at", &before]].concat();
    assert_says(
        &all.pod.run("restore", &in_place),
        2,
        &["in place", "`exclude`"],
    );

    all.pod.configure(&all.yaml);
    all.pod.done("restore", &in_place);
    assert_eq!(roles(&all.b), ROLES);
    assert_eq!(gate(&all.pod), Some(0));
}

#[test]
fn a_backup_has_the_changes_whose_mark_a_crash_has_kept_from_the_journal() {
    let all = Installation::new("outdated-mark");
    let running = all.run();
    let mark = all.pod.folder().join("state/state/journal/mark");
    let outdated = std::fs::read(&mark).unwrap();
    replicates(&all.pod, &all.a, &all.b, "/web/last");
    assert!(running.stop(PATIENCE).success());
    std::fs::write(&mark, outdated).unwrap();

    let all = all.with_backup();
    let _running = all.pod.start("run", &[]);
    until_shipped(&all.pod);
    assert!(all.backup_has("/web/last"));
}

/// Deletes all roles, and waits for the hold.
fn damage_and_hold(all: &Installation) -> RunningProgram {
    let running = all.run();
    purge(&all.a, "/roles/");
    held(&all.pod);
    running
}

/// Kills the `running` process, and starts a new pod. Under a hold, its journal has no state before the damage.
fn replace_pod(all: &Installation, running: RunningProgram) -> (TestSite, RunningProgram) {
    running.kill();

    let pod = all.new_pod();
    let running = run_until_snapshot(&pod);
    (pod, running)
}

#[test]
fn held_locks_pass_the_filter_on_a_new_pod() {
    let all = Installation::new("filtered-held").with(EXTRACT);
    let (pod, _running) = replace_pod(&all, damage_and_hold(&all));
    put_later_locks(&all.a);
    pod.wait("the journal has the locks", PATIENCE, || {
        pod.run("history", &["/locks/"])
            .stdout
            .contains("prod-later")
    });

    pod.done("promote", &["--source-lost", "--accept-risk"]);
    assert_eq!(locks(&all.b), "/locks/prod-later|plain");
}

#[test]
fn a_journal_that_began_after_the_damage_sends_a_restore_to_the_replica() {
    let all = Installation::new("young-journal");
    let (pod, _running) = replace_pod(&all, damage_and_hold(&all));

    let copy = SqliteDb::at(pod.folder().join("copy"));
    let to = format!("sqlite://{}", copy.folder.display());
    let refused = pod.run("restore", &["--to", &to]);
    assert_says(&refused, 2, &["before this journal began", "  --at end\n"]);

    pod.done("restore", &["--to", &to, "--at", "end"]);
    assert_eq!(roles(&copy), 0);

    // Without a history, nothing shows that no deletion has passed the brake.
    assert_says(&follow_advice(&pod, &refused, &[]), 2, &["--accept-risk"]);
    assert_says(&follow_advice(&pod, &refused, &["--accept-risk"]), 0, &[]);
    assert_eq!(roles(&all.b), ROLES);
}

/// Lets a second pod capture a good change and a disaster, and then the first one take over again.
fn return_after_the_damage(
    all: &Installation,
    before_damage: impl Fn(&TestSite),
) -> RunningProgram {
    let first = all.run();
    replicates(&all.pod, &all.a, &all.b, "/web/early");
    assert!(first.stop(PATIENCE).success());

    let other = all.new_pod();
    let second = run_until_snapshot(&other);
    replicates(&other, &all.a, &all.b, "/web/good");
    before_damage(&other);
    purge(&all.a, "/roles/");
    held(&other);
    assert!(second.stop(PATIENCE).success());

    all.pod.timing("takeover=1s,owner_watch=200ms");
    let third = all.pod.start("run", &[]);
    all.pod.wait("the gap has ended", PATIENCE, || {
        all.pod.log()[third.log_start..].contains("has a new snapshot")
    });
    third
}

#[test]
fn a_pod_that_returns_after_the_damage_sends_a_restore_to_the_replica() {
    let all = Installation::new("returned-pod");
    let _running = return_after_the_damage(&all, |_| {});

    let in_place = ["--to", "src", "--force", "--servers-stopped"];
    let refused = all.pod.run("restore", &in_place);
    assert_says(&refused, 2, &["cannot choose a time", "Fail over"]);

    assert_says(
        &follow_advice(&all.pod, &refused, &["--accept-risk"]),
        0,
        &[],
    );
    assert_eq!(roles(&all.b), ROLES);
    assert!(has(&all.b, "/web/good"));
}

/// Fails unless a plain restore is refused with the words `why`, and one from the backup has the last good change.
fn restores_only_from_the_backup(all: &Installation, why: &str) {
    let copy = SqliteDb::at(all.pod.folder().join("copy"));
    let to = format!("sqlite://{}", copy.folder.display());
    let refused = all.pod.run("restore", &["--to", &to]);
    assert_says(&refused, 2, &[why, "--identity"]);

    all.pod
        .done("restore", &["--to", &to, "--identity", &all.identity()]);
    assert_eq!(roles(&copy), ROLES);
    assert!(has(&copy, "/web/good"));
}

#[test]
fn a_pod_that_returns_after_the_damage_restores_from_the_backup() {
    let all = Installation::new("returned-backup").with_backup();
    let _running = return_after_the_damage(&all, |pod| {
        pod.wait("the backup has it", PATIENCE, || {
            all.backup_has("/web/good")
        });
    });

    restores_only_from_the_backup(&all, "cannot choose a time");
}

/// Lets a second pod back up a good change and a disaster of a cluster without a replica, while the first is away.
fn missed_damage_without_a_replica(name: &str) -> Installation {
    let all = Installation::backup_only(name);
    // The journal proves the end of its snapshot only once the pod has seen the source again.
    let first = run_until_snapshot(&all.pod);
    until_shipped(&all.pod);
    assert!(first.stop(PATIENCE).success());

    let other = all.new_pod();
    let second = run_until_snapshot(&other);
    put(&all.a, "/web/good");
    until_shipped(&other);
    purge(&all.a, "/roles/");
    until_shipped(&other);
    assert!(second.stop(PATIENCE).success());
    all
}

#[test]
fn a_pod_without_a_replica_that_returns_after_the_damage_restores_from_the_backup() {
    let all = missed_damage_without_a_replica("returned-alone");

    // Teleport has pruned its events since, so the first journal gets a gap.
    all.a.run("delete from events");
    put(&all.a, "/web/late");
    let _running = all.pod.start("run", &[]);
    until_shipped(&all.pod);

    restores_only_from_the_backup(&all, "the cluster was intact until");
}

/// SQLite gives all that the pod has missed as one transaction.
#[test]
fn a_pod_that_finds_the_damage_in_its_backlog_restores_from_the_backup() {
    let all = missed_damage_without_a_replica("returned-to-backlog");
    let _running = all.pod.start("run", &[]);
    until_shipped(&all.pod);

    restores_only_from_the_backup(&all, "the cluster was intact until");
}

#[test]
fn an_advised_command_leaves_the_other_cluster_of_the_file_alone() {
    let other = Installation::new("bystander");
    let all = Installation::new("two-clusters").with(&format!(
        "- {{ name: other, src: {}, dst: {} }}\n",
        other.a.yaml(),
        other.b.yaml()
    ));
    let pod = &all.pod;
    let _running = all.run();
    pod.wait("both replicas are consistent", PATIENCE, || {
        pod.log().matches("the replica is consistent").count() > 1
    });
    purge(&all.a, "/");
    held(pod);

    let status = pod.run("status", &[]);
    assert_says(&status, 0, &["promote --source-lost -p state"]);

    // The log advises the first for the pipeline that it names.
    for option in ["--source-lost", "--yes"] {
        let unnamed = pod.run("promote", &[option]);
        assert_says(&unnamed, 2, &["  -p state\n", "  -p other\n"]);
    }

    let refused = pod.run("resume", &["-p", "state"]);
    let promoted = follow_advice(pod, &refused, &[]);
    assert_says(&promoted, 0, &["`driftless failback -p state`"]);
    assert_eq!(roles(&all.b), ROLES);
    assert_eq!(pod.run("gate", &["-p", "other"]).code, Some(1));
}

#[test]
#[ignore = "make test-long"]
fn a_second_disaster_does_not_hide_a_rollback_in_a_gap() {
    let all = Installation::new("gap-then-purge");
    let Installation { pod, a, b, .. } = &all;
    let dump = pod.folder().join("dump");
    replace_folder(&a.folder, &dump);
    let running = all.run();
    replicates(pod, a, b, "/locks/lost");
    pod.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());

    replace_folder(&dump, &a.folder);
    let running = pod.start("run", &[]);
    held(pod);
    pod.wait("the capture goes on behind the gap", PATIENCE, || {
        pod.log().matches("has a new snapshot").count() > 1
    });
    purge(a, "/roles/");
    pod.wait("the journal has the second disaster", PATIENCE, || {
        pod.run("history", &["/roles/"]).stdout.contains("deleted")
    });
    assert!(running.stop(PATIENCE).success());

    let copy = SqliteDb::at(pod.folder().join("copy"));
    let to = format!("sqlite://{}", copy.folder.display());
    pod.done("restore", &["--to", &to, "--exact"]);
    assert!(has(&copy, "/locks/lost"));
    assert_eq!(roles(&copy), ROLES);
}

#[test]
#[ignore = "make test-long"]
fn a_split_brain_stops_a_prune() {
    let all = Installation::new("split-prune").with_backup();
    let Installation { pod, b, .. } = &all;
    pod.done("clone", &[]);
    pod.done("promote", &["--source-lost"]);
    pod.done("backup", &[]);

    // The other region sees neither this site nor the bucket.
    let bucket = std::path::PathBuf::from(
        all.bucket()
            .trim_start_matches("file://")
            .trim_end_matches('/'),
    );
    for folder in [&b.folder, &bucket] {
        std::fs::rename(folder, folder.with_extension("away")).unwrap();
    }
    let other = all.new_pod();
    other.done("promote", &["--to", "src", "--source-lost"]);
    std::fs::rename(bucket.with_extension("away"), &bucket).unwrap();

    assert_says(
        &other.run(
            "backup prune",
            &["-i", &all.identity(), "--keep-within", "0s"],
        ),
        2,
        &["split brain"],
    );
}
