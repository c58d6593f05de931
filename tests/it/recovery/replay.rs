//! `replay` applies a part of the journal to a destination. The result must match what the source's own tools
//! showed at its end.

use std::time::Duration;

use driftless_testkit::postgres;
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, items, now_us, uuid};
use driftless_testkit::test_size::PLANTED;
use driftless_testkit::until::PATIENCE;
use serde_json::Value;

use crate::support::finished_journal::{FinishedJournal, RestoreBackend};

/// A destination with the state of a moment.
fn restored(past: &FinishedJournal, name: &str, moment: usize) -> RestoreBackend {
    let dst = past.empty(name);
    past.aim(&dst, "");
    past.site
        .done("restore", &["--at", &past.moments[moment].at]);
    dst
}

fn from_place_to_place(past: &FinishedJournal) {
    let at = |moment: usize| past.moments[moment].at.as_str();
    // This destination was restored from the same cluster, so it has that cluster's authorities, but no
    // record of its origin.
    let dst = restored(past, "times", 0);
    let refused = past
        .site
        .run("replay", &["--since", at(0), "--until", at(2)]);
    assert_eq!(refused.code, Some(2), "{}", refused.stderr);
    assert!(
        refused.stderr.contains("authorities") && refused.stderr.contains("--force"),
        "{}",
        refused.stderr
    );
    past.assert_is(&dst, &past.moments[0]);

    let done = past
        .site
        .done("replay", &["--since", at(0), "--until", at(2), "--force"]);
    past.assert_is(&dst, &past.moments[2]);
    assert!(done["changes"].as_u64() > Some(0), "{done}");
    for (time, low, high) in [("first", at(0), at(1)), ("last", at(1), at(2))] {
        let [low, time, high] = [low, done[time].as_str().unwrap(), high]
            .map(|text| text.parse::<jiff::Timestamp>().unwrap());
        assert!((low..=high).contains(&time), "{low} {time} {high}");
    }
    // By position, and then without an end: to the end of the journal.
    let behind = done["until"].as_str().unwrap();
    past.site
        .done("replay", &["--since", behind, "--until", at(3), "--force"]);
    past.assert_is(&dst, &past.moments[3]);
    past.site.done("replay", &["--since", at(3), "--force"]);
    let now = now_us();
    assert_eq!(past.source.dump(now), dst.dump(now));

    // The first replay left no record, so the same replay works again.
    let dst = restored(past, "again", 0);
    for _ in 0..2 {
        let again = past
            .site
            .done("replay", &["--since", at(0), "--until", at(2), "--force"]);
        assert_eq!(again["changes"], done["changes"]);
        past.assert_is(&dst, &past.moments[2]);
    }
    let backwards = past
        .site
        .run("replay", &["--since", at(2), "--until", at(0), "--force"]);
    assert_eq!(backwards.code, Some(2), "{}", backwards.stderr);
    assert!(backwards.stderr.contains("before"), "{}", backwards.stderr);
}

#[test]
fn sqlite_changes_are_replayed_between_times_and_positions() {
    let folder = tempfile::tempdir().unwrap();
    let source = RestoreBackend::Sqlite(SqliteDb::create(folder.path().join("src"), &items(100)));
    from_place_to_place(&FinishedJournal::made(
        "replay-sqlite",
        source,
        4,
        RestoreBackend::write,
    ));
}

#[test]
#[ignore = "make test-long"]
fn postgresql_changes_are_replayed_between_times_and_positions() {
    let source = RestoreBackend::Pg(PgDb::create(
        postgres::own("replay", &[]),
        "replay",
        &items(100),
    ));
    from_place_to_place(&FinishedJournal::made(
        "replay-pg",
        source,
        4,
        RestoreBackend::write,
    ));
}

#[test]
#[ignore = "make test-long"]
fn a_dry_run_counts_changes_and_writes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let source = RestoreBackend::Sqlite(SqliteDb::create(folder.path().join("src"), &items(30)));
    let past = FinishedJournal::made("replay-dry", source, 3, RestoreBackend::write);
    let dst = past.empty("dst");
    past.aim(&dst, "exclude: [\"/tokens/\"]");
    let from = past.moments[0].at.as_str();
    let until = past.moments[1].at.as_str();
    let told = past
        .site
        .done("replay", &["--since", from, "--until", until, "--dry-run"]);
    let RestoreBackend::Sqlite(db) = &dst else {
        unreachable!()
    };
    assert!(!db.folder.exists());
    assert_eq!(
        (told["event"].as_str(), told["changes"].as_u64()),
        (Some("dry_run"), Some(7)),
        "{told}"
    );
    // Two of the six puts are for tokens, which are excluded. There is one delete.
    assert_eq!(
        told["classes"],
        serde_json::json!([{ "what": "/apps/", "puts": 4, "patches": 0, "deletes": 1, "clears": 0 }]),
        "{told}"
    );
    let shown = past
        .site
        .run("replay", &["--since", from, "--until", until, "--dry-run"])
        .stdout;
    assert!(
        shown.contains("/apps/") && !shown.contains(PLANTED),
        "{shown}"
    );
    assert!(!db.folder.exists());
}

#[test]
#[ignore = "make test-long"]
fn a_replay_keeps_its_speed_and_continues_after_a_kill() {
    let folder = tempfile::tempdir().unwrap();
    let source = RestoreBackend::Sqlite(SqliteDb::create(folder.path().join("src"), &items(30)));
    let past = FinishedJournal::made("replay-speed", source, 5, |db, round| {
        std::thread::sleep(Duration::from_millis(700));
        db.write(round)
    });
    let at = |moment: usize| past.moments[moment].at.as_str();
    let dst = restored(&past, "dst", 0);
    let range = ["--since", at(0), "--until", at(4), "--force"];
    let span = |done: &Value| {
        let time = |name: &str| {
            done[name]
                .as_str()
                .unwrap()
                .parse::<jiff::Timestamp>()
                .unwrap()
        };
        (time("last") - time("first")).as_secs_f64()
    };
    let fast = past
        .site
        .done("replay", &[&range[..], &["--speed", "10x"]].concat());
    assert!(span(&fast) > 2.0, "{fast}");
    assert!(
        fast["seconds"].as_f64().unwrap() >= span(&fast) / 10.0,
        "{fast}"
    );
    past.assert_is(&dst, &past.moments[4]);

    let dst = restored(&past, "killed", 0);
    let before = dst.dump(now_us());
    let program = past
        .site
        .start("replay", &[&range[..], &["--speed", "1x"]].concat());
    past.site
        .wait("the destination has some of the changes", PATIENCE, || {
            dst.dump(now_us()) != before
        });
    program.kill();
    dst.recover();
    assert_ne!(
        dst.residue(),
        "",
        "the replay must not have ended before the kill"
    );
    let refused = past
        .site
        .run("replay", &["--since", at(0), "--until", at(3)]);
    assert_eq!(refused.code, Some(2), "{}", refused.stderr);
    assert!(
        refused.stderr.contains("is not finished"),
        "{}",
        refused.stderr
    );
    let filters = past.site.run("replay", &range[..4]);
    assert_eq!(
        filters.code,
        Some(0),
        "a replay that continues needs no `--force`: {}",
        filters.stderr
    );
    past.assert_is(&dst, &past.moments[4]);

    // A replay that is abandoned for another one.
    let dst = restored(&past, "given-up", 0);
    let program = past
        .site
        .start("replay", &[&range[..], &["--speed", "1x"]].concat());
    past.site
        .wait("the destination has the first changes", PATIENCE, || {
            dst.dump(now_us()) == past.moments[1].lines
        });
    program.kill();
    dst.recover();
    let other = ["--since", at(1), "--until", at(3)];
    assert_eq!(past.site.run("replay", &other).code, Some(2));
    past.site
        .done("replay", &[&other[..], &["--force"]].concat());
    past.assert_is(&dst, &past.moments[3]);
    past.site
        .done("replay", &["--since", at(3), "--until", at(4), "--force"]);
    past.assert_is(&dst, &past.moments[4]);
    let readers = past.site.done("journal ls", &[])["readers"].clone();
    assert_eq!(
        readers.as_array().unwrap().len(),
        1,
        "no replay must leave a reader behind: {readers}"
    );

    let dst = restored(&past, "slow", 0);
    let slow = past
        .site
        .done("replay", &[&range[..], &["--speed", "1x"]].concat());
    assert!(slow["seconds"].as_f64().unwrap() >= span(&slow), "{slow}");
    past.assert_is(&dst, &past.moments[4]);
}

/// A value that the server stores outside its row, so that an update of another column does not include it.
fn large(n: u64) -> Vec<u8> {
    (0..400)
        .flat_map(|part| uuid(n * 1000 + part).into_bytes())
        .collect()
}

#[test]
#[ignore = "make test-long"]
fn a_partial_update_needs_the_state_before_it() {
    let source = PgDb::create(
        postgres::own("replay_toast", &[]),
        "replay_toast",
        &items(30),
    );
    source.run("alter table kv replica identity default");
    source.run("alter table kv alter column value set storage external");
    let key = |n: u64| format!("/apps/{PLANTED}large-{n}");
    for n in 0..4 {
        source.put(&TeleportItem {
            key: key(n),
            value: Some(large(n)),
            expires: None,
            revision: uuid(n),
        });
    }
    let past = FinishedJournal::made_with(
        false,
        "replay-toast",
        RestoreBackend::Pg(source),
        3,
        |db, round| {
            let RestoreBackend::Pg(pg) = db else {
                unreachable!()
            };
            let hex: String = key(round)
                .bytes()
                .map(|byte| format!("{byte:02x}"))
                .collect();
            pg.run(&format!(
                "update kv set revision = '{}' where key = '\\x{hex}'",
                uuid(900 + round)
            ));
            1
        },
    );
    let at = |moment: usize| past.moments[moment].at.as_str();
    let told = past
        .site
        .done("replay", &["--since", at(0), "--until", at(2), "--dry-run"]);
    assert_eq!(told["classes"][0]["patches"], 2, "{told}");
    let pg = RestoreBackend::Pg(PgDb::empty(postgres::secondary(), "replay_toast"));
    past.aim(&pg, "");
    let stopped = past
        .site
        .run("replay", &["--since", at(0), "--until", at(2)]);
    assert_eq!(stopped.code, Some(2), "{}", stopped.stderr);
    assert!(
        stopped.stderr.contains("restore --at"),
        "{}",
        stopped.stderr
    );

    let pg = RestoreBackend::Pg(PgDb::empty(postgres::secondary(), "replay_toast"));
    past.aim(&pg, "");
    past.site.done("restore", &["--at", at(0)]);
    past.assert_is(&pg, &past.moments[0]);
    past.site
        .done("replay", &["--since", at(0), "--until", at(2), "--force"]);
    past.assert_is(&pg, &past.moments[2]);
}

#[test]
#[ignore = "make test-long"]
fn replay_refuses_a_destination_that_follows_its_source() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(30));
    let past = FinishedJournal::made(
        "replay-live",
        RestoreBackend::Sqlite(source),
        2,
        RestoreBackend::write,
    );
    let dst = past.empty("live");
    past.aim(&dst, "");
    let now = now_us();
    assert_eq!(
        dst.dump(now),
        past.source.dump(now),
        "the destination must be the replica that `run` made"
    );
    let refused = past.site.run(
        "replay",
        &[
            "--since",
            &past.moments[0].at,
            "--until",
            &past.moments[1].at,
        ],
    );
    assert_eq!(refused.code, Some(2), "{}", refused.stderr);
    assert!(
        refused.stderr.contains("is the replica of pipeline"),
        "{}",
        refused.stderr
    );
    assert_eq!(dst.dump(now), past.source.dump(now));

    // With `--force`, the replay runs. The replica then notices that the destination is no longer its copy.
    past.site.done(
        "replay",
        &[
            "--since",
            &past.moments[0].at,
            "--until",
            &past.moments[1].at,
            "--force",
        ],
    );
    assert_ne!(dst.dump(now), past.source.dump(now));
    let src = past.source.yaml();
    past.site.configure(&format!(
        "name: s\nsrc: {src}\ndst: {}\njournal: {{ enabled: true }}\n",
        dst.yaml()
    ));
    let program = past.site.start("run", &[]);
    past.site.until_caught_up(PATIENCE);
    let now = now_us();
    assert_eq!(dst.dump(now), past.source.dump(now));
    assert!(program.stop(PATIENCE).success());
}
