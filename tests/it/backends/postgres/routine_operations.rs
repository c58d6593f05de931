//! What happens to a server in an ordinary month. `make chaos` has these events for every backend, and in any order.

use std::time::Duration;

use driftless_testkit::audit::{AuditBackend, TestAuditLog, events};
use driftless_testkit::etcd::{FaultProxy, NetworkFault};
use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb};
use driftless_testkit::until::PATIENCE;
use serde_json::json;

use crate::support::cluster::{cluster_items, item};
use crate::support::output::{assert_says, follow_advice, receipt};
use crate::support::planned_failover::PlannedFailoverDriver;
use crate::support::postgres::{copy_into, copy_of, has_key};
use crate::support::route_side::RouteSide;

/// Loads a dump of `blue` into a new server, and gives that the `name`.
fn move_to_copy(blue: &PgDb, name: &FaultProxy) -> PgDb {
    let green = copy_of(blue);
    name.redirect(green.server.port);
    green
}

/// Returns a source and a replica, each with its name.
fn behind_names(name: &str) -> (TestSite, [(PgDb, FaultProxy); 2]) {
    let sides = [
        PgDb::create(postgres::primary(), name, &cluster_items()),
        PgDb::empty(postgres::secondary(), name),
    ]
    .map(|db| {
        let name = FaultProxy::to(db.server.port);
        (db, name)
    });
    let [src, dst] = sides.each_ref().map(|(db, name)| db.yaml_by(name.port));
    let site = TestSite::new(name, &format!("name: {name}\nsrc: {src}\ndst: {dst}\n"));
    site.timing("fresh_login=1h,guard=1h");
    (site, sides)
}

#[test]
#[ignore = "make test-long"]
fn nothing_is_promoted_if_a_name_moves_at_the_prompt() {
    for (side, is_refused) in [(0, false), (1, false), (0, true), (1, true)] {
        let (site, sides) = behind_names(&format!("prompt_move_{side}_{is_refused}"));
        let running = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        running.stop(PATIENCE);

        let mut planned = PlannedFailoverDriver::start(&site);
        let (db, name) = &sides[side];
        let green = move_to_copy(db, name);
        if is_refused {
            green.run("alter role postgres password 'planted-other'");
        }
        assert!(planned.answer("yes").is_null());
        assert_eq!(planned.exit_code(), Some(if is_refused { 2 } else { 1 }));

        if is_refused {
            name.redirect(db.server.port);
        }
        assert_eq!(site.run("gate", &[]).code, Some(1));
    }
}

#[test]
#[ignore = "make test-long"]
fn a_receipt_does_not_count_the_time_on_a_server_that_had_lost_its_name() {
    let (site, [(blue, name), _replica]) = behind_names("receipt_move");
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    move_to_copy(&blue, &name).put(&item("/locks/mallory", &json!({"kind": "lock"})));
    let written = jiff::Timestamp::now();
    site.wait(
        "two seconds have passed on the old server",
        PATIENCE,
        || written.duration_until(jiff::Timestamp::now()).as_secs() >= 2,
    );
    running.kill();

    let promoted = receipt(&site.run("promote", &["--source-lost", "--json"]));
    let complete: jiff::Timestamp = promoted["last_change"].as_str().unwrap().parse().unwrap();
    assert!(complete < written, "{promoted}");
}

#[test]
#[ignore = "make test-long"]
fn state_and_audit_in_one_database_follow_it_to_a_copy_and_fail_over() {
    let (site, [(blue, name), (replica, _)]) = behind_names("audit_move");
    let log = TestAuditLog::create(AuditBackend::Postgresql);
    log.emit(&events(0..10));
    let TestAuditLog::Postgresql(log) = log else {
        unreachable!()
    };
    copy_into(&log, &blue);

    let sides = format!(
        "src: {}, dst: {}",
        blue.yaml_by(name.port),
        replica.yaml_by(replica.server.port)
    );
    let logs = sides.replace("type:", "layout: audit, type:");
    site.configure(&format!(
        "pipelines:\n- {{ name: state, {sides} }}\n- {{ name: audit, {logs} }}\n"
    ));
    site.timing("fresh_login=1s");
    let _running = site.start("run", &[]);
    let arrive = |count: &str| {
        site.wait("the events arrive", PATIENCE, || {
            replica
                .server
                .try_psql(&replica.name, "select count(*) from events")
                .as_deref()
                == Ok(count)
        });
        site.until_caught_up(PATIENCE);
    };
    arrive("10");

    TestAuditLog::Postgresql(move_to_copy(&blue, &name)).emit(&events(10..15));
    arrive("15");
    assert_says(&site.run("promote", &[]), 0, &["state: PROMOTED"]);
}

#[test]
#[ignore = "make test-long"]
fn a_moved_name_is_followed_within_a_minute_while_the_old_server_lives() {
    let blue = PgDb::create(postgres::own("blue", &[]), "moved", &cluster_items());
    let name = FaultProxy::to(blue.server.port);
    let site = TestSite::new("moved", "");
    let replica = SqliteDb::at(site.folder().join("dst"));
    site.configure(&format!(
        "src: {}\ndst: {}\n",
        blue.yaml_by(name.port),
        replica.yaml()
    ));
    site.timing("fresh_login=30s");
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    let green = PgDb {
        server: Box::leak(Box::new(blue.server.standby("green"))),
        name: blue.name.clone(),
    };
    green.run("select pg_promote()");
    name.redirect(green.server.port);
    green.put(&item("/locks/mallory", &json!({"kind": "lock"})));

    site.wait("the lock arrives", Duration::from_secs(60), || {
        replica.query("select count(*) from kv where key = '/locks/mallory'") == "1"
    });
}

#[test]
#[ignore = "make test-long"]
fn the_gap_that_a_moved_name_causes_is_closed_with_the_new_server() {
    let (site, [(blue, name), (replica, _)]) = behind_names("gap_of_move");
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    blue.put(&item("/nodes/default/witness", &json!({"kind": "node"})));
    site.until_caught_up(PATIENCE);

    // Only the stream connects anew.
    move_to_copy(&blue, &name).put(&item("/apps/later", &json!({"kind": "app"})));
    blue.run(
        "select pg_terminate_backend(active_pid) from pg_replication_slots where database = current_database()",
    );

    site.wait("the resync ends", PATIENCE, || {
        assert!(!site.log().contains("the brake holds"), "{}", site.log());
        site.log().contains("compared both sides")
    });
    let log = site.log();
    let (before, _) = log.split_once("compared both sides").unwrap();
    assert!(before.contains("its name has moved; reconnecting"), "{log}");
    site.wait("the edit arrives", PATIENCE, || {
        has_key(&replica, "/apps/later")
    });
}

#[test]
fn a_changed_password_is_noticed_while_sessions_live_and_may_have_any_character() {
    let replica = PgDb::empty(postgres::secondary(), "odd_password");
    let role = &replica.name;
    replica.run(&format!(
        "create role {role} login password 'planted-first'; alter database {role} owner to {role};
         grant all on schema public to {role}"
    ));

    let site = TestSite::new("odd-password", "");
    let source = SqliteDb::create(site.folder().join("src"), &cluster_items());
    let file = site.folder().join("password");
    std::fs::write(&file, "planted-first").unwrap();
    let login = format!("{role}:${{file:{}}}", file.display());
    let dst = replica
        .yaml_by(replica.server.port)
        .replace(&format!("postgres:{}", postgres::PASSWORD), &login);
    site.configure(&format!("src: {}\ndst: {dst}\n", source.yaml()));
    site.timing("fresh_login=200ms,retry=200ms");
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    for password in ["planted-k9?x#Q", "planted %41@/:'\\&="] {
        replica.run(&format!("alter role {role} password $q${password}$q$"));
        site.until("the refusal shows", PATIENCE, |status| {
            status["consistent"] == false && status["reason"].to_string().contains("28P01")
        });

        std::fs::write(&file, password).unwrap();
        site.until_caught_up(PATIENCE);
    }
    // The role is no superuser, but a cluster has no triggers.
    assert!(!site.log().contains("trigger"), "{}", site.log());
}

#[test]
#[ignore = "make test-long"]
fn a_standby_that_stalls_the_stream_is_named() {
    let source = PgDb::create(postgres::recent("stalled"), "stalled", &cluster_items());
    let site = TestSite::new("stalled", "");
    let replica = SqliteDb::at(site.folder().join("dst"));
    site.configure(&format!(
        "src: {}\ndst: {}\n",
        source.yaml_by(source.server.port),
        replica.yaml()
    ));
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    let await_standbys = |names: &str| {
        source.run(&format!(
            "alter system set synchronized_standby_slots = '{names}'"
        ));
        source.run("select pg_reload_conf()");
    };
    source.run("select pg_create_physical_replication_slot('db_2', true)");
    await_standbys("db_2");
    let stall = "synchronized_standby_slots waits for db_2";
    site.until("the stall is named", PATIENCE, |status| {
        status["reason"].to_string().contains(stall)
    });
    assert_says(&site.run("check", &["--json"]), 1, &[stall]);

    await_standbys("");
    site.until("it is over", PATIENCE, |status| {
        !status["reason"].to_string().contains(stall)
    });
}

#[test]
#[ignore = "make test-long"]
fn a_role_may_have_the_name_of_our_schema() {
    let replica = PgDb::empty(postgres::own("namesake", &[]), "namesake");
    replica.run(&format!(
        "create role driftless superuser login password '{}'",
        postgres::PASSWORD
    ));
    let site = TestSite::new("namesake", "");
    let source = SqliteDb::create(site.folder().join("src"), &cluster_items());
    let dst = replica
        .yaml_by(replica.server.port)
        .replace("//postgres", "//driftless");
    site.configure(&format!(
        "force: true\nsrc: {}\ndst: {dst}\n",
        source.yaml()
    ));
    for _ in 0..2 {
        site.done("clone", &[]);
        assert_eq!(
            replica.run("select schemaname from pg_tables where tablename = 'kv'"),
            "public"
        );
    }

    let remedy = "alter role driftless set search_path = public;";
    assert_says(&site.run("check", &[]), 0, &[remedy]);
    replica.run(remedy);
    assert!(!site.run("check", &[]).stdout.contains(remedy));
}

#[test]
#[ignore = "make test-long"]
fn a_role_that_is_edited_on_a_copy_is_told_from_one_that_the_copy_has_lost() {
    for has_lost in [false, true] {
        let (site, [(blue, name), (replica, _)]) = behind_names(&format!("fork_{has_lost}"));
        site.timing("fresh_login=1s");
        let _running = site.start("run", &[]);
        site.until_caught_up(PATIENCE);

        let arrives = |name: &str| {
            site.wait("the role arrives", PATIENCE, || has_role(&replica, name));
        };
        put_role(&blue, "before");
        arrives("before");

        let green = copy_of(&blue);
        put_role(&green, "after");
        if has_lost {
            put_role(&blue, "lost");
            arrives("lost");
        }
        name.redirect(green.server.port);

        if has_lost {
            site.until("the hold names only the loss", PATIENCE, |status| {
                let status = status.to_string();
                status.contains("role/lost") && !status.contains("role/after")
            });
            arrives("lost");
        } else {
            arrives("after");
            site.until_caught_up(PATIENCE);
        }
    }
}

#[test]
#[ignore = "make test-long"]
fn a_move_that_lost_nothing_is_not_held_when_the_replica_moves_to_a_copy_from_before_it() {
    let (site, [(blue, source_name), (replica, replica_name)]) = behind_names("fork_twice");
    site.timing("fresh_login=1s");
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    put_role(&blue, "before");
    site.until_caught_up(PATIENCE);

    let earlier = copy_of(&replica);
    let green = copy_of(&blue);
    put_role(&green, "after");
    source_name.redirect(green.server.port);
    site.wait("the role arrives", PATIENCE, || has_role(&replica, "after"));
    site.until_caught_up(PATIENCE);

    replica_name.redirect(earlier.server.port);
    site.until("the role arrives again", PATIENCE, |status| {
        assert_ne!(status["state"], "held", "{status}");
        has_role(&earlier, "after")
    });
}

#[test]
#[ignore = "make test-long"]
fn a_copy_that_lacks_an_old_lock_is_held_although_it_has_the_latest_write() {
    let (site, [(blue, name), (replica, _)]) = behind_names("fork_lock");
    site.timing("fresh_login=1s");
    blue.put(&item("/locks/mallory", &json!({"kind": "lock"})));
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    put_role(&blue, "latest");
    site.wait("the role arrives", PATIENCE, || {
        has_role(&replica, "latest")
    });

    let green = copy_of(&blue);
    green.run("delete from kv where key = '/locks/mallory'");
    name.redirect(green.server.port);

    site.until("the hold names the lock", PATIENCE, |status| {
        assert!(has_key(&replica, "/locks/mallory"));
        status.to_string().contains("lock/mallory")
    });
}

fn put_role(db: &PgDb, name: &str) {
    db.put(&item(
        &format!("/roles/{name}/params"),
        &json!({"kind": "role"}),
    ));
}

fn has_role(db: &PgDb, name: &str) -> bool {
    has_key(db, &format!("/roles/{name}/params"))
}

#[test]
#[ignore = "make test-long"]
fn a_base_backup_that_lacks_a_role_is_held_although_its_wal_has_gone_further() {
    for has_lost in [false, true] {
        let blue = PgDb::create(postgres::own("blue", &[]), "backup", &cluster_items());
        let replica = PgDb::empty(postgres::secondary(), "backup");
        let name = FaultProxy::to(blue.server.port);
        let [src, dst] = [
            blue.yaml_by(name.port),
            replica.yaml_by(replica.server.port),
        ];
        let site = TestSite::new("base-backup", &format!("src: {src}\ndst: {dst}\n"));
        site.timing("fresh_login=1s");
        let _running = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        put_role(&blue, "before");
        site.until_caught_up(PATIENCE);

        let green = PgDb {
            server: blue.server.base_backup("backup"),
            name: blue.name.clone(),
        };
        if has_lost {
            put_role(&blue, "lost");
        }
        site.until_caught_up(PATIENCE);
        for _ in 0..3 {
            put_role(&green, "after");
            green.run("select pg_switch_wal()");
        }
        name.redirect(green.server.port);

        if has_lost {
            site.until("the hold names the loss", PATIENCE, |status| {
                assert!(has_role(&replica, "lost"));
                status.to_string().contains("role/lost")
            });
        } else {
            site.wait("the role arrives", PATIENCE, || has_role(&replica, "after"));
        }
    }
}

#[test]
#[ignore = "make test-long"]
fn a_slot_that_is_lost_after_a_crash_is_a_gap() {
    let source = PgDb::create(postgres::own("crashed", &[]), "crashed", &cluster_items());
    let replica = PgDb::empty(postgres::secondary(), "crashed");
    let [src, dst] = [&source, &replica].map(|db| db.yaml_by(db.server.port));
    let site = TestSite::new("crashed", &format!("src: {src}\ndst: {dst}\n"));
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    source.server.kill();
    source.server.spawn(&[]);
    source.server.wait_ready();
    put_role(&source, "after-the-crash");
    site.wait("the checkpoint names the recovery", PATIENCE, || {
        replica
            .run("select partition from driftless.position")
            .contains("@00000001+")
    });
    assert!(running.stop(PATIENCE).success());

    RouteSide::Pg(source.into()).make_gap("/roles/in-the-gap/params");
    let _running = site.start("run", &[]);
    site.wait("the role arrives", PATIENCE, || {
        has_role(&replica, "in-the-gap")
    });
}

/// The journal of the new pod begins after the copy, so only a rewind can fill that.
#[test]
#[ignore = "make test-long"]
fn a_replica_that_has_moved_to_an_old_copy_is_not_promoted_as_it_is() {
    let (site, [(source, source_name), (replica, name)]) = behind_names("old_replica");
    site.timing("takeover=1s,owner_watch=200ms");
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let old = copy_of(&replica);
    put_role(&source, "first");
    site.until_caught_up(PATIENCE);
    let written = source.run("select pg_current_wal_flush_lsn()");
    site.wait("the source forgets the role", PATIENCE, || {
        source.run(&format!(
            "select confirmed_flush_lsn >= '{written}' from pg_replication_slots where database = current_database()"
        )) == "t"
    });
    running.stop(PATIENCE);

    std::fs::remove_dir_all(site.folder().join("state")).unwrap();
    let running = site.start("run", &[]);
    site.wait("the new journal has a snapshot", PATIENCE, || {
        site.log()[running.log_start..].contains("has a new snapshot")
    });
    put_role(&source, "second");
    site.until_caught_up(PATIENCE);
    running.stop(PATIENCE);

    name.redirect(old.server.port);
    source_name.set(NetworkFault::Cut);
    let rehearsed = site.run("promote", &["--source-lost", "--dry-run"]);
    assert_says(&rehearsed, 2, &["has lost changes"]);
    let refused = site.run("promote", &["--source-lost"]);
    assert_says(&refused, 2, &["has lost changes"]);
    assert_says(&follow_advice(&site, &refused, &[]), 0, &["PROMOTED"]);
    assert!(has_role(&old, "first") && has_role(&old, "second"));
}
