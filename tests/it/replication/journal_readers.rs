//! State belongs to what the configuration names, not to what a machine happens to have in its folders.

use driftless_testkit::etcd_backend::EtcdDb;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb, assert_same, items, now_us};
use driftless_testkit::until::PATIENCE;
use driftless_testkit::{etcd, postgres};

#[test]
fn an_added_pipeline_keeps_the_slot_on_a_machine_without_state() {
    let source = PgDb::create(postgres::primary(), "reader", &items(5));
    let site = TestSite::new("reader", "");
    let state = site.folder().join("state");
    let sink = |name: &str| SqliteDb::at(site.folder().join(name));
    let configure = |top: &str, names: &[&str]| {
        let src = source.yaml_by(source.server.port);
        let one = |name: &&str| {
            format!(
                "- {{ name: {name}, src: {src}, dst: {} }}\n",
                sink(name).yaml()
            )
        };
        site.configure(&format!(
            "{top}pipelines:\n{}",
            names.iter().map(one).collect::<String>()
        ));
    };
    let run = || {
        let running = site.start("run", &["--takeover"]);
        site.wait("all pipelines follow", PATIENCE, || {
            site.done("status", &[])["pipelines"]
                .as_array()
                .unwrap()
                .iter()
                .all(|one| one["state"] == "following")
        });
        assert!(running.stop(PATIENCE).success(), "{}", site.log());
    };
    let slots = || {
        source.run("select slot_name from pg_replication_slots where database = current_database()")
    };
    configure("", &["old"]);
    run();
    let slot = slots();
    std::fs::remove_dir_all(&state).unwrap();
    source.delete("/apps/foo");

    configure("", &["new", "old"]);
    let refused = site.run("check", &["-v"]);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("`reader: old`"),
        "{}",
        refused.stderr
    );
    configure("reader: old\n", &["new", "old"]);
    run();
    assert_eq!(slots(), slot);
    assert!(!site.log().contains("gap:"), "{}", site.log());
    assert_same(&source.dump(now_us()), &sink("old").dump(now_us()));

    let has_cursor = || {
        std::fs::read_dir(state.join("old/journal"))
            .unwrap()
            .any(|file| file.unwrap().file_name().to_string_lossy().contains("new"))
    };
    assert!(has_cursor());
    // This file does not name the other pipeline, but the journal knows it.
    configure("reader: old\n", &["new"]);
    site.done("forget", &[]);
    assert_eq!(slots(), slot);
    assert!(
        !has_cursor(),
        "the journal must not keep changes for a removed pipeline"
    );

    // The reader outlives the pipeline that gave it its name, and goes with its last one.
    configure("reader: old\n", &["old", "third"]);
    site.done("forget", &["-p", "old"]);
    assert!(slots() == slot && state.join("old/journal").is_dir());
    configure("reader: old\n", &["third"]);
    site.done("forget", &[]);
    assert!(slots().is_empty() && !state.join("old").exists());
}

#[test]
fn a_pipeline_with_a_new_reader_leaves_its_old_journal_to_the_others() {
    let site = TestSite::new("old-reader", "");
    let src = SqliteDb::create(site.folder().join("src"), &items(5)).yaml();
    let one = |name: &str| {
        format!(
            "- {{ name: {name}, src: {src}, dst: {} }}\n",
            SqliteDb::at(site.folder().join(name)).yaml()
        )
    };
    site.configure(&format!("reader: a\npipelines:\n{}{}", one("a"), one("b")));
    let running = site.start("run", &[]);
    let journal = site.folder().join("state/a/journal");
    site.wait("the journal knows its readers", PATIENCE, || {
        journal.join("b.reader").exists()
    });
    assert!(running.stop(PATIENCE).success(), "{}", site.log());
    site.configure(&format!("reader: new\npipelines:\n{}", one("a")));
    site.done("forget", &[]);
    assert!(journal.join("b.reader").exists() && !journal.join("a.reader").exists());
}

#[test]
fn another_number_of_lanes_waits_for_the_source_and_then_resyncs() {
    let site = TestSite::new("relaned", "");
    let source = SqliteDb::create(site.folder().join("src"), &items(50));
    let away = site.folder().join("away");
    let sink = EtcdDb::empty(etcd::sink(), "relaned");
    let start = |lanes: u16| {
        site.configure(&format!(
            "name: relaned\nsrc: {}\ndst: {}\nlanes: {lanes}\n",
            source.yaml(),
            sink.yaml()
        ));
        site.start("run", &[])
    };
    let lanes = || {
        sink.server
            .dump("/driftless/lane/relaned/")
            .iter()
            .filter(|row| row.key.ends_with(b"epoch"))
            .count()
    };
    let running = start(3);
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success(), "{}", site.log());
    let before = sink.dump().len();
    source.delete("/apps/foo");
    std::fs::rename(&source.folder, &away).unwrap();
    let running = start(2);
    site.wait("the pipeline is claimed", PATIENCE, || {
        site.log().contains("keeping the old `lanes`")
    });
    assert!(running.stop(PATIENCE).success(), "{}", site.log());
    assert_eq!(
        (lanes(), &site.status()["was_consistent"]),
        (3, &true.into())
    );
    std::fs::rename(&away, &source.folder).unwrap();
    let running = start(2);
    site.until_caught_up(PATIENCE);
    assert_eq!((lanes(), sink.dump().len()), (2, before - 1));
    assert!(running.stop(PATIENCE).success(), "{}", site.log());
}

#[test]
fn differences_belong_to_the_sides_that_were_compared() {
    let site = TestSite::new("compared", "");
    let source = SqliteDb::create(site.folder().join("src"), &items(5));
    let replica = SqliteDb::at(site.folder().join("replica"));
    let other = SqliteDb::create(site.folder().join("other"), &[]);
    let to = |sink: &SqliteDb| {
        site.configure(&format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml()))
    };
    let warns = || {
        site.status()["reason"]
            .as_str()
            .unwrap()
            .contains("differs")
    };
    to(&replica);
    site.done("clone", &[]);
    to(&other);
    assert_eq!(site.run("verify", &[]).code, Some(4));
    assert!(warns());
    to(&replica);
    assert!(!warns());
}
