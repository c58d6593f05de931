//! Which differences driftless repairs: with `verify --repair`, beside a running process and without one,
//! and after a gap.

use std::time::Instant;

use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, assert_same, items, now_us};
use driftless_testkit::until::PATIENCE;

use crate::support::postgres::{OpenSession, raw_sides};
use crate::support::refusals::{assert_outlives, assert_refuses};

#[test]
fn a_repair_returns_only_when_it_is_durable() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(20));
    let sink = PgDb::empty(postgres::secondary(), "repair");
    let site = TestSite::new(
        "repair",
        &format!(
            "src: {{ type: sqlite, path: {:?} }}\ndst: {{ type: postgresql, conn_string: {:?} }}\n",
            source.folder,
            sink.url()
        ),
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    sink.put(&TeleportItem {
        key: "/apps/extra".into(),
        ..items(1)[0].clone()
    });

    // This lock allows reads but blocks writes.
    let holder = OpenSession::start(&sink, "begin; lock table kv in share mode");
    let locks =
        "select count(*) from pg_locks where relation = 'kv'::regclass and mode = 'ShareLock'";
    site.wait("a session holds the lock", PATIENCE, || {
        sink.run(locks) == "1"
    });
    let verdict = std::thread::scope(|scope| {
        let repair = scope.spawn(|| site.done("verify", &["--repair"]));
        let waiting =
            "select count(*) from pg_locks where relation = 'kv'::regclass and not granted";
        site.wait("the repair waits for the lock", PATIENCE, || {
            sink.run(waiting) != "0"
        });
        assert!(
            !repair.is_finished(),
            "the repair has returned before its commit"
        );
        holder.end();
        repair.join().unwrap()
    });
    assert_eq!(
        (&verdict["equal"], &verdict["repaired"]),
        (&true.into(), &1.into()),
        "{verdict}"
    );
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    assert!(program.stop(PATIENCE).success());
}

/// A destination that lacks a row cannot apply a partial update to it. The process stops and names the repair.
#[test]
#[ignore = "make test-long"]
fn a_partial_update_of_a_missing_row_names_the_repair() {
    let source = PgDb::empty(postgres::primary(), "missing");
    let sink = PgDb::empty(postgres::secondary(), "missing");
    // PostgreSQL stores a large value outside its row if it does not compress. An update of another column
    // does not include it.
    source.run("create table big (id int primary key, small int, large text)");
    source.run("alter table big alter large set storage external");
    source.run("insert into big select n, 0, repeat('large', 2000) from generate_series(1, 5) n");
    let site = TestSite::new(
        "missing",
        &format!(
            "name: missing-{}\n{}",
            std::process::id(),
            raw_sides(&source, &sink)
        ),
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    sink.run("delete from big where id = 3");
    source.run("update big set small = 1");
    let why = ["has written to the destination. Correct the replica"];
    assert_outlives(&site, program, &why);
    // Without a repair, the next start fails, too.
    assert_refuses(&site, "run", &[], &why);

    let verdict = site.done("verify", &["--repair"]);
    assert_eq!(
        (&verdict["equal"], &verdict["live"]),
        (&true.into(), &false.into()),
        "{verdict}"
    );
    let program = site.start("run", &[]);
    source.run("update big set small = 2 where id > 2");
    site.until_caught_up(PATIENCE);
    let sum = "select count(*), md5(string_agg(t::text, '|' order by t::text)) from big t";
    assert_eq!(source.run(sum), sink.run(sum));
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
}

/// With `force`, rows that only the destination has may be foreign. After a gap, some of them may also be rows that the
/// source has deleted.
#[test]
fn rows_that_may_be_foreign_are_kept_after_a_gap_and_reported() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(20));
    let theirs = TeleportItem {
        key: "/theirs/one".into(),
        ..items(1)[0].clone()
    };
    let sink = SqliteDb::create(folder.path().join("dst"), &[theirs]);
    let yaml = |more: &str| {
        format!(
            "src: {}\ndst: {}\nforce: true\n{more}",
            source.yaml(),
            sink.yaml()
        )
    };
    let site = TestSite::new("kept", &yaml(""));
    let told = || {
        site.log()
            .matches("driftless kept rows that only the destination has")
            .count()
    };
    // A changed filter is resynced as after a gap.
    for (more, times) in [("", 0), ("exclude: [/none/]\n", 1)] {
        site.configure(&yaml(more));
        let program = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        assert!(program.stop(PATIENCE).success());
        assert_eq!(told(), times, "{}", site.log());
    }
}

#[test]
#[ignore = "make test-long"]
fn tables_with_a_locale_key_order_are_resynced_during_writes() {
    let source = PgDb::empty(postgres::primary(), "collated");
    let sink = PgDb::empty(postgres::secondary(), "collated");
    source.run(
        "create table t (k text collate \"en-x-icu\" primary key, n int not null, v text);
         insert into t select (array['a', 'B', 'ä', 'Ö'])[i % 4 + 1] || md5(i::text), i, repeat(md5(i::text), 10)
           from generate_series(1, 30000) i",
    );
    let site = TestSite::new(
        "collated",
        &format!("name: collated\n{}", raw_sides(&source, &sink)),
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());

    // No log contains these changes.
    source.run(
        "delete from t where n % 5 = 0; update t set v = 'changed' where n % 5 = 1;
         insert into t select 'c' || md5(i::text), -i, 'unseen' from generate_series(1, 5000) i",
    );
    site.done("forget --slot-only", &[]);
    let program = site.start("run", &[]);
    let deadline = Instant::now() + PATIENCE;
    // Rows are inserted, updated, moved to other keys and deleted until the copy is whole again, and for at
    // least a few rounds.
    for round in 1.. {
        source.run(&format!(
            "insert into t select (array['a', 'B', 'ä', 'Ö'])[i % 4 + 1] || 'new' || {round} || '-' || i, {round}, 'new'
               from generate_series(1, 50) i;
             update t set v = 'round {round}' where n % 997 = {round} % 997;
             update t set k = k || '-moved' where n % 991 = {round} % 991;
             delete from t where n % 983 = {round} % 983"
        ));
        if round > 20 && site.status()["consistent"] == true {
            break;
        }
        assert!(
            Instant::now() < deadline,
            "the replica is not complete again\n{}",
            site.log()
        );
    }
    site.until_caught_up(PATIENCE);
    let sum = "select count(*), sum(hashtextextended(t::text, 0)) from t";
    assert_eq!(source.run(sum), sink.run(sum));
    assert!(
        site.log().contains("gap: the replica lacks changes"),
        "{}",
        site.log()
    );
    assert_eq!(site.done("verify", &[])["equal"], true);

    // The same scans find and repair foreign changes to the copy.
    sink.run(
        "delete from t where n % 7 = 1; update t set v = 'damaged' where n % 7 = 2; insert into t values ('x', 0)",
    );
    assert_eq!(site.run("verify", &[]).code, Some(4));
    assert_eq!(site.done("verify", &["--repair"])["equal"], true);
    assert_eq!(source.run(sum), sink.run(sum));
    assert!(program.stop(PATIENCE).success());
    site.done("forget --slot-only", &[]);
}
