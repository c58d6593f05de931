//! A disaster is not replicated (P13): the brake, `resume`, `promote --at`, and the watch over the replica.

use driftless_testkit::etcd_backend::assert_near;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{assert_same, now_us};
use driftless_testkit::until::{PATIENCE, until};
use serde_json::{Value, json};

use crate::support::brake::{BrakeFixture, HOST, LOCK, NAME, fill, held, side, user};
use crate::support::cluster::{cluster_items, item};
use crate::support::history::proven_now;
use crate::support::installation::outlives_promotion;
use crate::support::output::{advised_time, assert_says, receipt};
use crate::support::route_side::RouteSide;

fn survives(backends: [&str; 2], damage: &str) {
    // Only a comparison shows what bypasses SQLite's events.
    let (case, running) = BrakeFixture::start(
        &format!("{}_{damage}", backends[0]),
        backends,
        if (backends[0], damage) == ("sqlite", "truncate") {
            "verify_every: 2s"
        } else {
            ""
        },
    );
    let BrakeFixture {
        site, source, sink, ..
    } = &case;
    let at = case.moment();
    let good = side(site, "sqlite", "good", Some(&case.items));
    good.set("/roles/late", "planted-role");
    source.set("/roles/too-late", "planted-role");
    source.set("/locks/newer", LOCK);
    site.until_caught_up(PATIENCE);
    match (damage, source) {
        ("truncate", RouteSide::Sqlite(db)) => db.run("delete from kv"),
        ("truncate", RouteSide::Pg(db)) => drop(db.run("truncate kv")),
        ("truncate", RouteSide::Etcd(db, _)) => {
            drop(db.server.ctl(&["del", "--prefix", &db.prefix]))
        }
        ("truncate", RouteSide::Dynamo(db, _)) => {
            db.server
                .call("delete_table", &json!({"TableName": db.table}));
            db.server.teleport(&db.table);
            db.stream(true);
            // The hold may be recorded a moment before the stream is found to be lost.
            site.wait("the hold has its gap", PATIENCE, || {
                !held(site)["gap_in"].is_null()
            });
        }
        ("slow", _) => case.delete_slowly(),
        ("overwrite", _) => source
            .keys("/")
            .iter()
            .rev()
            .for_each(|key| source.set(key, "planted-ransom")),
        ("authorities", _) => case.fill(&cluster_items()),
        _ => case.wipe(),
    }
    match damage {
        "reinstall" => case.fill(
            &[
                &cluster_items()[..2],
                &[item(
                    NAME,
                    &json!({"spec": {"cluster_name": "example.com", "cluster_id": "new"}}),
                )],
            ]
            .concat(),
        ),
        "dump" => case.fill(&case.items),
        _ => {}
    }
    let mut locks = vec!["/locks/newer"];
    if held(site)["gap_in"].is_null() && damage != "overwrite" {
        case.lock_while_held();
        locks.push("/locks/held");
    }
    assert!(sink.keys("/").contains(HOST), "{}", site.log());
    let receipt = receipt(&site.run("promote", &["--at", &at, "--json"]));
    outlives_promotion(&case.site, running);
    locks.iter().for_each(|lock| good.set(lock, LOCK));
    assert_near(&good.lines(), &sink.lines(), false);
    assert_eq!(
        receipt["rewind"]["kept_locks"].as_array().unwrap().len(),
        locks.len(),
        "{receipt}"
    );
    assert_says(&site.run("gate", &[]), 0, &["open"]);
    for side in [source, sink] {
        if let RouteSide::Etcd(db, _) = side {
            db.server.kill();
        }
    }
}

fn survives_all(backends: [&str; 2]) {
    for damage in [
        "wipe",
        "truncate",
        "slow",
        "overwrite",
        "authorities",
        "reinstall",
        "dump",
    ] {
        survives(backends, damage);
    }
}

#[test]
#[ignore = "make test-long"]
fn every_damage_to_sqlite_is_undone() {
    survives_all(["sqlite", "dynamodb"]);
}

#[test]
#[ignore = "make test-long"]
fn every_damage_to_postgresql_is_undone() {
    survives_all(["postgresql", "etcd"]);
}

#[test]
#[ignore = "make test-long"]
fn every_damage_to_etcd_is_undone() {
    survives_all(["etcd", "sqlite"]);
}

#[test]
#[ignore = "make test-long"]
fn every_damage_to_dynamodb_is_undone() {
    survives_all(["dynamodb", "postgresql"]);
}

#[test]
fn the_printed_time_lies_before_an_overwrite_that_goes_key_by_key() {
    let (case, _running) = BrakeFixture::sqlite("held-ransom", "");
    let site = &case.site;
    let before = case.sink.dump(now_us());
    case.moment();
    (0..3).for_each(|n| case.source.set(&user(n), "planted-ransom"));
    case.source.set("/locks/old.enc", "planted-ransom");
    site.until_caught_up(PATIENCE);
    let too_late = case.moment();
    case.source.set(HOST, "planted-ransom");
    let hold = held(site);
    assert_says(
        &site.run("promote", &["--at", &too_late]),
        2,
        &["is too late"],
    );
    assert_says(
        &site.run(
            "promote",
            &["--at", &too_late, "--dry-run", "--accept-held"],
        ),
        0,
        &["Teleport cannot read"],
    );
    site.done("promote", &["--at", hold["before"].as_str().unwrap()]);
    assert_same(&before, &case.sink.dump(now_us()));
}

#[test]
fn a_wipe_is_held_and_nothing_but_an_explicit_word_applies_it() {
    let (case, _running) = BrakeFixture::start("held_wipe", ["postgresql", "sqlite"], "");
    let site = &case.site;
    let before = case.sink.dump(now_us());
    case.wipe();
    held(site);
    assert_says(&site.run("verify", &["--repair"]), 2, &["the brake holds"]);
    assert_says(
        &site.run("resume", &[]),
        2,
        &["promote --source-lost", "--replace-copy"],
    );
    assert_says(
        &site.run("promote", &["--source-lost", "--accept-held"]),
        2,
        &["would leave no cluster"],
    );
    assert_says(
        &site.run("promote", &["--source-lost"]),
        0,
        &["12 users", "REWOUND"],
    );
    assert_same(&before, &case.sink.dump(now_us()));
}

#[test]
#[ignore = "make test-long"]
fn a_hold_survives_a_takeover_and_resume_accepts_it_once() {
    let (case, running) = BrakeFixture::sqlite("held-takeover", "");
    case.delete_slowly();
    let hold = held(&case.site);
    let users = case.users();
    running.kill();
    assert_says(&case.site.run("clone", &[]), 2, &["the brake holds"]);
    assert_says(&case.site.run("forget", &[]), 2, &["the brake holds"]);
    let other = TestSite::new("held-other", &case.yaml);
    let _running = other.start("run", &["--takeover"]);
    other.until(
        "the other machine has read the deletes",
        PATIENCE,
        |status| status["lag_changes"] == users && status["state"] == "held",
    );
    assert_says(
        &other.run("promote", &["--at", hold["before"].as_str().unwrap()]),
        2,
        &["deletions may have reached the replica", "--accept-risk"],
    );
    assert_eq!((held(&other), case.users()), (hold, users));
    case.site.done("resume", &[]);
    other.until_caught_up(PATIENCE);
    case.source.assert_in(&case.sink);
    case.source.unset(HOST);
    held(&other);
    case.site.done("resume", &["--replace-copy"]);
    other.until_caught_up(PATIENCE);
    case.source.assert_in(&case.sink);
}

#[test]
#[ignore = "make test-long"]
fn promote_wants_a_choice_if_the_hold_may_be_a_false_alarm() {
    for source in ["--servers-stopped", "--source-lost"] {
        let (case, _running) = BrakeFixture::sqlite("held-choice", "");
        case.delete_slowly();
        let rewind = format!(
            "rewind dst to {}",
            held(&case.site)["before"].as_str().unwrap()
        );
        case.lock_while_held();
        for options in [
            &["--servers-stopped", "--dry-run"][..],
            &["--servers-stopped"],
        ] {
            assert_says(
                &case.site.run("promote", options),
                2,
                &["1 lock", "--source-lost", "--accept-held"],
            );
        }
        // To give up the source is a choice.
        assert_says(
            &case.site.run("promote", &["--source-lost", "--dry-run"]),
            0,
            &[&rewind, "lock/held"],
        );

        case.site.done("promote", &[source, "--accept-held"]);
        case.source.assert_in(&case.sink);
    }
}

#[test]
#[ignore = "make test-long"]
fn the_last_changes_of_a_promotion_pass_the_brake_too() {
    let (case, running) = BrakeFixture::sqlite("held-late", "");
    running.stop(PATIENCE);
    (0..12).for_each(|n| case.source.unset(&user(n)));
    assert_says(
        &case.site.run("promote", &[]),
        2,
        &["users were deleted", "--accept-held"],
    );
    assert_eq!(case.users(), 12);
}

#[test]
#[ignore = "make test-long"]
fn a_resync_is_held_before_its_first_write() {
    let (case, running) = BrakeFixture::sqlite("held-resync", "");
    running.stop(PATIENCE);
    let (RouteSide::Sqlite(db), before) = (&case.source, case.sink.dump(now_us())) else {
        panic!()
    };
    case.source.set("/roles/late", "planted-other");
    db.run("delete from kv where key like '/web/%'; delete from events");
    let _running = case.site.start("run", &[]);
    assert_eq!(
        held(&case.site)["damage"]["deletions"],
        json!({"class": "users", "deleted": 12, "of": 12})
    );
    assert_same(&before, &case.sink.dump(now_us()));
    case.site.done("resume", &[]);
    case.site.until_caught_up(PATIENCE);
    case.source.assert_in(&case.sink);
}

#[test]
#[ignore = "make test-long"]
fn a_rewind_is_resumable_and_keeps_the_gate_closed() {
    let (case, running) = BrakeFixture::sqlite("rewind", "");
    let BrakeFixture {
        site, source, sink, ..
    } = &case;
    source.set("/bot_instance/ci/1", "generation 1");
    source.set("/tokens/planted-token", "planted");
    site.until_caught_up(PATIENCE);
    let before = sink.dump(now_us());
    let at = case.moment();
    source.set("/bot_instance/ci/1", "generation 2");
    [&user(3), "/tokens/planted-token"]
        .iter()
        .for_each(|key| source.unset(key));
    site.until_caught_up(PATIENCE);
    assert_says(&site.run("promote", &["--at", "1h"]), 2, &["out of range"]);
    site.spawn_until(site.command("promote", &["--at", &at]), "resync-page", 2)
        .kill();
    assert_says(&site.run("gate", &[]), 1, &["closed"]);
    site.wait("the process holds", PATIENCE, || {
        site.log().contains("the brake holds")
    });

    running.kill();
    let restarted = site.start("run", &[]);
    site.wait("so does the next one", PATIENCE, || {
        site.log()[restarted.log_start..].contains("the brake holds")
    });

    // It goes on with the time that it has recorded.
    assert_says(
        &site.run("promote", &[]),
        0,
        &["user/u3, token/#", "bot/ci"],
    );
    assert_same(&before, &sink.dump(now_us()));
    assert!(
        !site.log().contains("planted") && !site.folder().join("state/rewind/rewind").exists(),
        "{}",
        site.log()
    );
}

#[test]
#[ignore = "make test-long"]
fn a_rewind_does_not_cross_a_rotation() {
    let (case, _running) = BrakeFixture::sqlite("rewind-rotation", "");
    let at = case.moment();
    let mut host: Value =
        serde_json::from_slice(cluster_items()[0].value.as_ref().unwrap()).unwrap();
    host["spec"]["rotation"] = json!({"phase": "standby", "last_rotated": at});
    case.source.set(HOST, &host.to_string());
    case.site.until_caught_up(PATIENCE);
    assert_says(
        &case.site.run("promote", &["--at", &at]),
        2,
        &["host authority was rotated"],
    );
    case.source.assert_in(&case.sink);
}

#[test]
#[ignore = "make test-long"]
fn a_snapshot_without_authorities_never_replaces_one_with_them() {
    let (case, _running) = BrakeFixture::sqlite(
        "last-snapshot",
        "brake: { enabled: false }\njournal: { snapshot_every: 2s }",
    );
    case.wipe();
    case.site.wait("the snapshot is refused", PATIENCE, || {
        case.site
            .log()
            .contains("keeps the last snapshot with them")
    });
    until("without the brake, the wipe arrives", || {
        case.sink.keys("/").is_empty()
    });
}

#[test]
#[ignore = "make test-long"]
fn what_others_write_into_the_replica_is_repaired_and_remembered() {
    let planted: Vec<_> = (20..40).map(|n| item(&user(n), &json!({}))).collect();
    // Authorities need no interval.
    for (every, tamper) in [
        ("2s", &planted[..]),
        ("1h", &cluster_items()[..1]),
        ("1h", &[]),
    ] {
        let (
            BrakeFixture {
                site, source, sink, ..
            },
            _running,
        ) = &BrakeFixture::sqlite("watched", &format!("verify_every: {every}"));
        fill(sink, tamper);
        if let (RouteSide::Sqlite(db), []) = (sink, tamper) {
            db.run("delete from kv");
        }
        site.wait("the replica is repaired", PATIENCE, || {
            sink.dump(now_us()) == source.dump(now_us())
        });
        site.until_caught_up(PATIENCE);
        assert_says(
            &site.run("promote", &["--dry-run"]),
            0,
            &["others may have written to the replica"],
        );
    }
}

#[test]
#[ignore = "make test-long"]
fn a_replica_that_was_changed_while_nothing_ran_is_not_trusted() {
    let (case, running) = BrakeFixture::sqlite("unwatched", "");
    let BrakeFixture {
        site, source, sink, ..
    } = &case;
    until("the pins are noted", || {
        std::fs::read_to_string(site.folder().join("state/unwatched/state.json"))
            .is_ok_and(|state| state.contains("sha256:"))
    });
    running.stop(PATIENCE);
    sink.unset(&user(1));
    site.timing("first_verify=1s");
    let running = site.start("run", &[]);
    site.wait("the user is back", PATIENCE, || case.users() == 12);
    let at = proven_now(site);
    running.stop(PATIENCE);
    fill(sink, &cluster_items()[..1]);
    assert_says(
        &site.run("promote", &["--source-lost"]),
        2,
        &["no rotation explains it: host"],
    );
    site.done("promote", &["--at", &at]);
    source.assert_in(sink);
}

#[test]
#[ignore = "make test-long"]
fn a_terminal_offers_the_state_before_the_damage_and_shows_it_first() {
    let (mut case, _running) = BrakeFixture::sqlite("held-terminal", "");
    case.moment();
    case.delete_slowly();
    held(&case.site);
    for (answers, code) in [(r"y\nn\n", 2), (r"y\ny\n", 0)] {
        let terminal = format!(
            "import os, subprocess, sys; ours, its = os.openpty(); os.write(ours, b'{answers}'); \
  sys.exit(subprocess.call(sys.argv[1:], stdin=its))"
        );
        case.site
            .start_within(vec!["python3".into(), "-c".into(), terminal]);
        assert_says(
            &case.site.run("promote", &[]),
            code,
            &["REWOUND", "Promote this state"],
        );
        assert_eq!(case.users() == 12, code == 0);
    }
}

#[test]
fn yes_promotes_the_state_before_the_damage_and_a_dry_run_foresees_that() {
    let (case, _running) = BrakeFixture::sqlite("held-yes", "");
    case.moment();
    case.delete_slowly();
    held(&case.site);
    let harmed = case.users();

    assert_eq!(case.site.run("promote", &["--dry-run"]).code, Some(2));
    let asked = [
        "REWOUND",
        "Promote this state, without the source? [y/N] yes",
    ];
    assert_says(
        &case.site.run("promote", &["--dry-run", "--yes"]),
        0,
        &asked,
    );
    assert_eq!(case.users(), harmed);

    assert_says(&case.site.run("promote", &["--yes"]), 0, &asked);
    assert!(harmed < 12 && case.users() == 12);
}

#[test]
#[ignore = "make test-long"]
fn raw_tables_may_have_the_brake() {
    hold_raw_tables("held_raw", "");
}

#[test]
#[ignore = "make test-long"]
fn raw_tables_with_a_journal_may_have_the_brake() {
    hold_raw_tables("held_raw_journal", "journal: { enabled: true }");
}

fn hold_raw_tables(name: &str, more: &str) {
    let site = TestSite::new(name, "");
    let source = side(&site, "postgresql", name, Some(&cluster_items()));
    let sink = side(&site, "postgresql", &format!("{name}_dst"), None);
    let src = source
        .yaml()
        .replace(" }", ", layout: raw, tables: [public.kv] }");
    let dst = sink.yaml().replace(" }", ", layout: raw }");
    site.configure(&format!(
        "name: {name}\nsrc: {src}\ndst: {dst}\nbrake: {{ enabled: true, min_items: 2 }}\n{more}"
    ));
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let RouteSide::Pg(db) = &source else { panic!() };
    db.run("delete from kv where key like '/authorities/%'");
    assert_eq!(
        held(&site)["damage"]["deletions"],
        json!({"class": "public.kv", "deleted": 2, "of": 3})
    );
    assert_eq!(sink.keys("/").len(), 3);
    site.done("resume", &[]);
    site.until_caught_up(PATIENCE);
    source.assert_in(&sink);

    // No history can set such a replica back, so the advised promotion takes it as it is held.
    source.set("/added", "{}");
    site.until_caught_up(PATIENCE);
    db.run("delete from kv");
    held(&site);
    if more.contains("journal") {
        proven_now(&site);
    }
    assert_says(
        &site.run("promote", &["--source-lost"]),
        2,
        &["before the brake tripped", "--accept-risk"],
    );
    site.done("promote", &["--source-lost", "--accept-risk"]);
    assert_eq!(sink.keys("/").len(), 2);
}

#[test]
#[ignore = "make test-long"]
fn a_stop_just_after_a_trip_records_the_hold() {
    let (case, running) = BrakeFixture::sqlite("held-stop", "");
    running.stop(PATIENCE);
    (0..12).for_each(|n| case.source.unset(&user(n)));
    let running = case.site.start_until("brake-tripped", 1);
    running.tell_to_stop();
    running.thaw();
    assert!(running.ended(PATIENCE).success(), "{}", case.site.log());
    assert_eq!(case.site.status()["state"], "held", "{}", case.site.log());
}

#[test]
#[ignore = "make test-long"]
fn the_resync_for_another_number_of_lanes_is_braked() {
    let (case, running) = BrakeFixture::start("held_lanes", ["sqlite", "dynamodb"], "lanes: 3");
    running.stop(PATIENCE);
    (0..12).for_each(|n| case.source.unset(&user(n)));
    case.site
        .configure(&case.yaml.replace("lanes: 3", "lanes: 2"));
    let _running = case.site.start("run", &[]);
    assert_eq!((&held(&case.site)["gap_in"], case.users()), (&json!(1), 12));
}

#[test]
#[ignore = "make test-long"]
fn without_a_journal_an_overwritten_replica_needs_force() {
    let (case, running) = BrakeFixture::sqlite("held-overwritten", "");
    case.source.set(&user(0), "planted-ransom");
    case.site.until_caught_up(PATIENCE);
    case.source.set(HOST, "planted-ransom");
    let hold = held(&case.site);
    running.stop(PATIENCE);
    std::fs::remove_dir_all(case.site.folder().join("state/held-overwritten/journal")).unwrap();
    let at = hold["before"].as_str().unwrap();
    assert_says(
        &case.site.run("promote", &["--at", at]),
        2,
        &["overwrites", "--accept-risk"],
    );
    for result in ["PROMOTED", "is the live backend since"] {
        assert_says(
            &case.site.run("promote", &["--at", at, "--accept-risk"]),
            0,
            &[result],
        );
    }
}

#[test]
#[ignore = "make test-long"]
fn a_rewind_keeps_foreign_items_unless_told_to_prune() {
    for prune in [false, true] {
        let site = TestSite::new("rewind-foreign", "");
        let source = side(&site, "sqlite", "src", Some(&cluster_items()));
        let sink = side(
            &site,
            "sqlite",
            "dst",
            Some(&[item("/roles/foreign", &json!({}))]),
        );
        let yaml = format!(
            "src: {}\ndst: {}\nforce: true\n",
            source.yaml(),
            sink.yaml()
        );
        let (case, _running) = BrakeFixture {
            site,
            source,
            sink,
            items: Vec::new(),
            yaml,
        }
        .run();
        let before = case.sink.dump(now_us());
        let at = case.moment();
        case.source.set("/roles/too-late", "planted-role");
        case.site.until_caught_up(PATIENCE);
        case.site.configure(&format!("{}prune: {prune}", case.yaml));
        case.site.done("promote", &["--at", &at]);
        assert_eq!(case.sink.keys("/roles/").contains("/roles/foreign"), !prune);
        case.source.unset("/roles/too-late");
        assert_same(
            &if prune {
                case.source.dump(now_us())
            } else {
                before
            },
            &case.sink.dump(now_us()),
        );
    }
}

#[test]
#[ignore = "make test-long"]
fn the_moment_before_a_wipe_has_the_good_changes_that_arrived_together_with_it() {
    let (case, running) = BrakeFixture::start("backlog", ["etcd", "sqlite"], "");
    running.kill();
    case.source.set("/roles/good", "planted-role");
    (0..12).for_each(|n| case.source.unset(&user(n)));
    let _running = case.site.start("run", &[]);

    // The users were gone by then: that is only when their deletion was read.
    let hold = held(&case.site);
    let printed: jiff::Timestamp = hold["before"].as_str().unwrap().parse().unwrap();
    let dry_run = case
        .site
        .run("promote", &["--at", &printed.to_string(), "--dry-run"]);
    assert_says(
        &dry_run,
        0,
        &["to the last state before the damage", "12 users"],
    );
    let earlier = printed - jiff::SignedDuration::from_millis(1);
    let named = case.site.run("promote", &["--at", &earlier.to_string()]);
    assert_says(&named, 2, &["is unknown", "promote --source-lost"]);
    let advised = advised_time(&named);
    assert_says(
        &case.site.run("promote", &["--at", advised, "--dry-run"]),
        0,
        &[],
    );

    let absent = case.site.run("show", &["user/u0"]);
    let (_, last) = absent.stderr.rsplit_once("its version of ").unwrap();
    assert_says(&absent, 0, &["was deleted at", r#""kind": "user""#]);
    assert_says(
        &case.site.run("show", &["user/u0", "--at", last.trim()]),
        0,
        &[],
    );

    let promoted = receipt(&case.site.run("promote", &["--source-lost", "--json"]));
    assert!(promoted["at"].is_null(), "{promoted}");
    assert!(
        case.sink.keys("/roles/").contains("/roles/good") && case.users() == 12,
        "{}",
        case.site.log()
    );
    assert_eq!(promoted["data_at_risk_estimated"], true);
}
