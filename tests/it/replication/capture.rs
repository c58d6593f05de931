//! A pipeline without a destination fills its journal. A sink that was down then catches up from there.

use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, assert_same, items, now_us};
use driftless_testkit::until::PATIENCE;

use crate::support::history::may_forget;

const JOURNAL: &str = "journal: { enabled: true }\n";

/// The number of gaps of the first pipeline, from `status`.
fn gaps(site: &TestSite) -> u64 {
    site.status()["gaps"].as_u64().unwrap()
}

fn item(key: &str, value: &str) -> TeleportItem {
    TeleportItem {
        key: key.into(),
        value: Some(value.as_bytes().to_vec()),
        ..items(1)[0].clone()
    }
}

#[test]
#[ignore = "make test-long"]
fn captured_changes_reach_the_sink_after_the_source_trims_its_log() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(300));
    let sink = SqliteDb::at(folder.path().join("dst"));
    let yaml = format!(
        "name: away\nsrc: {{ type: sqlite, path: {:?} }}\ndst: {{ type: sqlite, path: {:?} }}\njournal: {{ snapshot_every: never }}\n",
        source.folder, sink.folder
    );
    let site = TestSite::new("capture", &yaml);
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());

    let capture = site.capture();
    site.wait("the capture has begun", PATIENCE, || {
        site.log().contains("capturing into the journal")
    });
    for n in 0..200 {
        source.put(&item(
            &format!("/apps/captured-{}", n % 50),
            &format!("planted-{n}"),
        ));
    }
    source.delete("/apps/captured-7");
    site.wait("the journal has the change", PATIENCE, || {
        crate::support::history::count(&site, "/") == 201
    });
    assert!(capture.stop(PATIENCE).success());
    // Teleport trims its log, which no longer reaches back to the sink's checkpoint.
    source.run("delete from events where id < (select max(id) from events)");

    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_eq!(gaps(&site), 0, "{}", site.log());
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    assert!(program.stop(PATIENCE).success());
}

#[test]
fn a_capture_resumes_after_a_kill_and_a_second_process_stands_by() {
    let source = PgDb::create(postgres::primary(), "capture", &items(50));
    let folder = tempfile::tempdir().unwrap();
    let yaml = format!(
        "name: captured\nsrc: {{ type: postgresql, conn_string: {:?} }}\ndst: {{ type: sqlite, path: {:?} }}\n",
        source.url(),
        folder.path().join("dst")
    );
    let site = TestSite::new("capture-pg", &(yaml + JOURNAL));
    let capture = site.capture();
    site.wait("the slot exists", PATIENCE, || {
        source.run("select count(*) from pg_replication_slots where database = current_database()")
            == "1"
    });
    source.put(&item("/apps/one", "planted-one"));
    let at = source.run("select pg_current_wal_lsn()");
    site.wait("the source may forget the first change", PATIENCE, || {
        may_forget(&source, &at)
    });
    let second = site.capture();
    site.wait("a second process stands by", PATIENCE, || {
        site.log().contains("another process of this machine")
    });
    assert!(second.stop(PATIENCE).success());
    capture.kill();
    source.put(&item("/apps/two", "planted-two"));
    let at = source.run("select pg_current_wal_lsn()");
    let capture = site.capture();
    site.wait(
        "the source may forget the second change, too",
        PATIENCE,
        || may_forget(&source, &at),
    );
    assert!(capture.stop(PATIENCE).success());
    assert!(
        !folder.path().join("dst").exists(),
        "a capture must not touch the destination"
    );
    site.done("forget --slot-only", &[]);
}

/// This pipeline read its source directly, so it has no journal yet when its sink goes down.
#[test]
fn a_capture_without_a_journal_yet_starts_at_the_sinks_checkpoint() {
    let source = PgDb::create(postgres::primary(), "captured_later", &items(50));
    let folder = tempfile::tempdir().unwrap();
    let sink = SqliteDb::at(folder.path().join("dst"));
    let yaml = format!(
        "name: later\nsrc: {{ type: postgresql, conn_string: {:?} }}\ndst: {{ type: sqlite, path: {:?} }}\n",
        source.url(),
        sink.folder
    );
    let site = TestSite::new(
        "capture-later",
        &format!("{yaml}journal: {{ enabled: false }}"),
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());
    source.put(&item("/apps/between", "planted-between"));
    assert_eq!(
        site.capture().ended(PATIENCE).code(),
        Some(2),
        "`run` would not read this journal"
    );
    site.configure(&(yaml + JOURNAL));
    let capture = site.capture();
    site.wait("the capture has begun", PATIENCE, || {
        site.log().contains("capturing into the journal")
    });
    source.put(&item("/apps/behind", "planted-behind"));
    let at = source.run("select pg_current_wal_lsn()");
    site.wait("the journal has the change", PATIENCE, || {
        may_forget(&source, &at)
    });
    assert!(capture.stop(PATIENCE).success());
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_eq!(gaps(&site), 0, "{}", site.log());
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    assert!(program.stop(PATIENCE).success());
    site.done("forget --slot-only", &[]);
}

#[test]
#[ignore = "make test-long"]
fn drop_slot_must_name_every_pipeline_that_uses_the_slot() {
    let shared = PgDb::create(postgres::primary(), "slots", &items(5));
    let own = PgDb::create(postgres::primary(), "slots", &items(5));
    let folder = tempfile::tempdir().unwrap();
    let yaml = |more: &str| {
        let pipeline = |name: &str, source: &PgDb, more: &str| {
            let src = source.url();
            let dst = folder.path().join(name);
            format!(
                "  - {{ name: slots-{name}, src: {{ type: postgresql, conn_string: {src:?} }}, \
                 dst: {{ type: sqlite, path: {dst:?} }}{more} }}\n"
            )
        };
        format!(
            "pipelines:\n{}{}{}",
            pipeline("a", &shared, ""),
            pipeline("b", &shared, ", reader: slots-a"),
            pipeline("c", &own, more)
        )
    };
    let site = TestSite::new("slots", &yaml(""));
    let slots = |source: &PgDb| {
        source.run("select count(*) from pg_replication_slots where database = current_database()")
    };
    let program = site.start("run", &[]);
    site.wait("both slots exist", PATIENCE, || {
        slots(&shared) == "1" && slots(&own) == "1"
    });
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
    let refused = |arguments: &[&str], why: &str| {
        let refused = site.run("forget --slot-only", arguments);
        assert_eq!(refused.code, Some(2), "{}", refused.stderr);
        assert!(refused.stderr.contains(why), "{}", refused.stderr);
    };
    refused(&[], "choose one with `-p`");
    refused(&["-p", "slots-b"], "other pipelines also use it: slots-a;");
    refused(
        &["-p", "slots-b"],
        "name all its pipelines: `-p slots-a -p slots-b`",
    );
    // Here, the operator has to remove the slot. The command prints how, and its exit code is not 0.
    site.configure(&yaml(", manage: { slot: false }"));
    let theirs = site.run("forget --slot-only", &["-p", "slots-c"]);
    assert_eq!(theirs.code, Some(1), "{}", theirs.stdout);
    for said in [
        "`manage` does not let driftless remove",
        "select pg_drop_replication_slot('driftless_slots_c",
    ] {
        assert!(theirs.stdout.contains(said), "{}", theirs.stdout);
    }
    assert_eq!((slots(&shared), slots(&own)), ("1".into(), "1".into()));
    site.configure(&yaml(""));
    assert!(
        site.run("forget --slot-only", &["-p", "slots-c"])
            .stdout
            .contains("is removed")
    );
    assert_eq!((slots(&shared), slots(&own)), ("1".into(), "0".into()));
    assert!(
        site.run("forget --slot-only", &["-p", "slots-a", "-p", "slots-b"])
            .stdout
            .contains("is removed")
    );
    assert_eq!(slots(&shared), "0");
}

#[test]
fn a_capture_without_a_journal_is_refused() {
    let site = TestSite::new(
        "capture-off",
        "src: { type: sqlite, path: /nowhere }\ndst: { type: sqlite, path: /elsewhere }\njournal: { enabled: false }\n",
    );
    assert_eq!(
        site.capture().ended(PATIENCE).code(),
        Some(2),
        "{}",
        site.log()
    );
    assert!(site.log().contains("set `enabled: true`"), "{}", site.log());
}
