//! `resume` accepts what it has shown, and the brake judges all else.

use std::ops::Range;

use driftless_testkit::postgres;
use driftless_testkit::program::{CommandOutput, RunningProgram, TestSite};
use driftless_testkit::teleport::{PgDb, SqliteDb};
use driftless_testkit::until::PATIENCE;
use serde_json::json;

use crate::support::brake::{BrakeFixture, HOST, held, side, user};
use crate::support::cluster::{cluster_items, item};
use crate::support::installation::{self, Installation};
use crate::support::output::assert_says;
use crate::support::refusals::assert_refuses;
use crate::support::route_side::RouteSide;

const USERS: &str = "/web/users/";
/// 30 of the 100 users.
const SOME_USERS: &str = "/web/users/u1";
const ROLES: &str = "/roles/team-";

fn cluster(name: &str, source: &str) -> (BrakeFixture, RunningProgram) {
    let site = TestSite::new(name, "");
    let users = |numbers: Range<usize>| numbers.map(user);
    let roles = (0..20).map(|n| format!("{ROLES}{n}/params"));
    let keys = users(100..130).chain(users(200..270)).chain(roles);
    let items: Vec<_> = keys
        .map(|key| item(&key, &json!({})))
        .chain(cluster_items())
        .collect();
    let source = side(&site, source, name, Some(&items));
    let sink = side(&site, "sqlite", "dst", None);
    let yaml = format!(
        "name: {name}\nsrc: {}\ndst: {}\n",
        source.yaml(),
        sink.yaml()
    );
    BrakeFixture {
        site,
        source,
        sink,
        items,
        yaml,
    }
    .run()
}

fn held_for_some_users(name: &str, source: &str) -> (BrakeFixture, RunningProgram) {
    let (case, running) = cluster(name, source);
    case.delete(SOME_USERS);
    held(&case.site);
    (case, running)
}

impl BrakeFixture {
    /// Deletes all keys with `prefix`, in one transaction.
    fn delete(&self, prefix: &str) {
        match &self.source {
            RouteSide::Pg(db) => {
                drop(db.run(&format!("delete from kv where key like '{prefix}%'")))
            }
            RouteSide::Sqlite(db) => installation::purge(db, prefix),
            _ => unreachable!(),
        }
    }

    fn roles(&self) -> usize {
        self.sink.keys(ROLES).len()
    }

    /// Waits for a hold other than the one for [`SOME_USERS`], and fails if the replica catches up instead.
    fn assert_held_for(&self, class: &str) {
        let status = self
            .site
            .until("the brake has decided", PATIENCE, |status| {
                let damage = &status["reasons"][0]["detail"]["damage"]["deletions"];
                (damage["class"] == class && damage["of"] != 100) || status["state"] == "following"
            });
        assert_eq!(status["state"], "held", "{status}");
    }

    fn resume_to_the_end(&self) {
        self.site.done("resume", &[]);
        self.site.until_caught_up(PATIENCE);
        self.source.assert_in(&self.sink);
    }

    fn resume_at_a_terminal(&mut self, answer: &str, code: i32) {
        let terminal = format!(
            "import os, subprocess, sys; ours, its = os.openpty(); os.write(ours, b'{answer}\\n'); \
             sys.exit(subprocess.call(sys.argv[1:], stdin=its))"
        );
        self.site
            .start_within(vec!["python3".into(), "-c".into(), terminal]);
        let shown = ["30 of 100 users", "roles were deleted", "[y/N]"];
        assert_says(&self.site.run("resume", &[]), code, &shown);
        self.site.start_within(Vec::new());
    }
}

fn deleted_after_resume(source: &str, prefix: &str, class: &str, has_gap: bool) {
    let (case, running) = held_for_some_users(&format!("after_{class}_{has_gap}"), source);
    running.stop(PATIENCE);
    case.site.done("resume", &[]);
    case.delete(prefix);
    if let (RouteSide::Sqlite(db), true) = (&case.source, has_gap) {
        db.run("delete from events");
    }
    let _running = case.site.start("run", &[]);
    case.assert_held_for(class);
    assert!(case.roles() == 20 && case.users() >= 70);
    case.resume_to_the_end();
}

#[test]
fn damage_after_resume_is_held_again() {
    deleted_after_resume("sqlite", ROLES, "roles", false);
}

#[test]
#[ignore = "make test-long"]
fn later_damage_is_held_in_the_same_class_and_behind_a_gap() {
    deleted_after_resume("sqlite", USERS, "users", false);
    deleted_after_resume("postgresql", USERS, "users", false);
    deleted_after_resume("sqlite", ROLES, "roles", true);
}

#[test]
fn damage_behind_a_hold_is_named_and_held_again() {
    for (prefix, class, named) in [
        (ROLES, "roles", "20 of 20 roles"),
        (USERS, "users", "100 of 100"),
    ] {
        let (case, _running) = held_for_some_users("behind", "sqlite");
        case.delete(prefix);
        case.site
            .wait("the status names all that waits", PATIENCE, || {
                case.site.status()["reason"].to_string().contains(named)
            });
        assert_says(&case.site.run("resume", &[]), 0, &[named, "holds again"]);
        case.assert_held_for(class);
        assert_eq!((case.users(), case.roles()), (70, 20));
        case.resume_to_the_end();
    }
}

/// Without `--yes`, the brake would hold again for the roles.
#[test]
fn yes_accepts_what_a_terminal_would_be_shown() {
    let (case, running) = held_for_some_users("assumed", "sqlite");
    running.stop(PATIENCE);
    case.delete(ROLES);

    let shown = ["roles were deleted", "[y/N] yes", "applies the changes"];
    assert_says(&case.site.run("resume", &["--yes"]), 0, &shown);

    let _running = case.site.start("run", &[]);
    case.site.until_caught_up(PATIENCE);
}

/// SQLite delivers what was shown, and what came later, as one transaction.
#[test]
fn a_terminal_is_asked_and_accepts_what_it_was_shown() {
    let (mut case, running) = held_for_some_users("asked", "sqlite");
    running.stop(PATIENCE);
    case.delete(ROLES);
    case.resume_at_a_terminal("n", 2);
    assert!(
        case.site.status()["reason"]
            .to_string()
            .contains("roles were deleted")
    );
    case.resume_at_a_terminal("y", 0);
    case.delete(USERS);
    let _running = case.site.start("run", &[]);
    case.assert_held_for("users");
    assert_eq!(case.users(), 70);
    case.resume_to_the_end();
}

#[test]
fn a_changed_filter_excuses_only_the_keys_that_it_removes() {
    let (case, running) = cluster("refiltered", "sqlite");
    running.stop(PATIENCE);
    case.delete(USERS);
    case.delete(ROLES);
    case.site
        .configure(&format!("{}exclude: [{USERS}]", case.yaml));
    let _running = case.site.start("run", &[]);
    case.assert_held_for("roles");
    assert_eq!((&held(&case.site)["also"], case.roles()), (&json!([]), 20));
    case.site.done("resume", &[]);
    case.site.until_caught_up(PATIENCE);
    assert_eq!(case.roles(), 0);
}

#[test]
#[ignore = "make test-long"]
fn a_replacement_does_not_cover_later_damage() {
    let (case, running) = cluster("replaced", "sqlite");
    case.source.unset(HOST);
    held(&case.site);
    running.stop(PATIENCE);
    case.site.done("resume", &["--replace-copy"]);
    case.delete(ROLES);
    let _running = case.site.start("run", &[]);
    case.assert_held_for("roles");
    assert_eq!(case.roles(), 20);
}

/// Deletes all roles between `clone` and the first `run`, and waits for the hold.
fn held_after_a_clone(name: &str) -> (Installation, RunningProgram) {
    let all = Installation::new(name);
    all.pod.done("clone", &[]);
    installation::purge(&all.a, "/roles/");

    let running = all.pod.start("run", &[]);
    let status = all.pod.until("it holds or follows", PATIENCE, |status| {
        status["state"] == "held" || status["consistent"] == true
    });
    assert_eq!(installation::roles(&all.b), installation::ROLES, "{status}");
    (all, running)
}

#[test]
fn the_first_run_after_a_clone_waits_for_consent() {
    let (all, _running) = held_after_a_clone("cloned-resume");

    all.pod.done("resume", &[]);
    all.pod.until_caught_up(PATIENCE);
    all.assert_equal();
}

#[test]
fn a_clone_that_the_brake_has_kept_can_be_promoted() {
    let (all, _running) = held_after_a_clone("cloned-promote");

    all.pod.done("promote", &["--source-lost"]);
    assert_eq!(installation::roles(&all.b), installation::ROLES);
}

#[test]
fn a_source_that_went_back_does_not_overwrite_its_clone() {
    let all = Installation::new("cloned-rollback");
    let dump = all.pod.folder().join("dump");
    installation::replace_folder(&all.a.folder, &dump);
    installation::put(&all.a, "/locks/late");
    all.pod.done("clone", &[]);
    installation::replace_folder(&dump, &all.a.folder);

    for command in ["clone", "run"] {
        assert_refuses(&all.pod, command, &[], &["when it was cloned"]);
    }
    assert!(installation::has(&all.b, "/locks/late"));

    all.pod.done("clone", &["--replace-copy"]);
    all.assert_equal();
    let _running = all.run();
}

#[test]
fn a_dump_that_was_loaded_into_the_same_table_does_not_overwrite_its_clone() {
    let site = TestSite::new("cloned-reload", "");
    let source = PgDb::create(postgres::primary(), "cloned_reload", &cluster_items());
    let replica = SqliteDb::at(site.folder().join("dst"));
    let src = source.yaml_by(source.server.port);
    site.configure(&format!("src: {src}\ndst: {}\n", replica.yaml()));
    source.run("create table dump as table kv");
    site.done("clone", &[]);

    // Ordinary work is no sign.
    source.put(&item("/locks/late", &json!({"kind": "lock"})));
    site.done("clone", &[]);

    source.run("delete from kv; insert into kv table dump");
    for command in ["clone", "run"] {
        assert_refuses(&site, command, &[], &["when it was cloned"]);
    }
    assert!(installation::has(&replica, "/locks/late"));

    site.done("clone", &["--replace-copy"]);
    assert!(!installation::has(&replica, "/locks/late"));
    site.done("clone", &[]);
}

/// Lets `promote` promote a replica that the first `run` after a `clone` has kept, with a newer lock at the source.
fn assert_keeps_newer_lock(
    name: &str,
    promote: impl Fn(&Installation, RunningProgram) -> CommandOutput,
) {
    let (all, running) = held_after_a_clone(name);
    all.a.put(&item("/locks/late", &json!({"kind": "lock"})));
    installation::put(&all.a, "/web/late");

    let promoted = promote(&all, running);
    assert_says(&promoted, 0, &["lock/late"]);
    assert!(installation::has(&all.b, "/locks/late"));
    assert!(!installation::has(&all.b, "/web/late"));
    assert_eq!(installation::roles(&all.b), installation::ROLES);
}

#[test]
fn a_replica_that_a_resync_has_held_gets_the_newer_locks_of_the_source() {
    assert_keeps_newer_lock("resync-locks", |all, running| {
        assert!(running.stop(PATIENCE).success());
        all.pod.run("promote", &["--source-lost"])
    });
}

#[test]
fn a_replica_that_a_resync_has_held_gets_the_newer_locks_of_the_journal() {
    assert_keeps_newer_lock("resync-journal", |all, running| {
        all.pod.wait("the history has the lock", PATIENCE, || {
            all.pod.run("show", &["/locks/late"]).code == Some(0)
        });
        assert!(running.stop(PATIENCE).success());
        std::fs::remove_dir_all(&all.a.folder).unwrap();
        all.pod.run("promote", &["--source-lost"])
    });
}

#[test]
fn a_pod_without_a_journal_takes_the_newer_locks_from_the_source_alone() {
    assert_keeps_newer_lock("resync-new-pod", |all, running| {
        assert!(running.stop(PATIENCE).success());
        let promoted = all.new_pod().run("promote", &["--source-lost"]);

        let said = format!("{}{}", promoted.stdout, promoted.stderr);
        assert!(!said.contains("may be missing"), "{said}");
        promoted
    });
}

#[test]
fn a_journal_that_ends_before_the_hold_has_no_newer_locks() {
    let all = Installation::new("resync-old-journal");
    all.a.put(&item("/locks/lifted", &json!({"kind": "lock"})));
    assert!(all.run().stop(PATIENCE).success());

    let other = all.new_pod();
    let running = installation::run_until_snapshot(&other);
    all.a.delete("/locks/lifted");
    other.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());

    // Without the log, only a resync finds the damage.
    installation::purge(&all.a, "/roles/");
    all.a.run("delete from events;");
    let running = other.start("run", &[]);
    held(&other);
    assert!(running.stop(PATIENCE).success());

    all.pod.timing("takeover=1s,owner_watch=200ms");
    all.pod.done("promote", &["--source-lost"]);
    assert!(!installation::has(&all.b, "/locks/lifted"));
    assert_eq!(installation::roles(&all.b), installation::ROLES);
}
