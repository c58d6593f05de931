//! `replay` refuses a destination that does not hold the state at which it begins, and leaves it as it was.

use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb, items, now_us};
use driftless_testkit::until::PATIENCE;

use crate::support::finished_journal::{
    FinishedJournal, RestoreBackend, rfc3339, shown, snapshots,
};
use crate::support::output::assert_says;

const SCHEMA: &str = "create table t (id int primary key, note text, large text);
    alter table t alter column large set storage external;
    create table emptied (id int primary key);";
const ROWS: &str = "select md5(string_agg(t::text, ',' order by id)) from t";

#[test]
fn tables_must_have_the_rows_of_the_start() {
    let source = PgDb::empty(postgres::primary(), "replay_start");
    source.run(&format!(
        "{SCHEMA} insert into t select n, 'first', repeat(md5(n::text), 400) from generate_series(1, 20) n;
         insert into emptied values (1)"
    ));
    let site = TestSite::new("replay-start", "");
    let aim = |dst: &str| {
        let src = source.url();
        site.configure(&format!(
            "name: r\nsrc: {{ type: postgresql, conn_string: {src:?}, layout: raw, tables: ['public.*'] }}\n\
             dst: {{ type: postgresql, conn_string: {dst:?}, layout: raw }}\n\
             journal: {{ enabled: true, snapshot_every: 1h }}\n"
        ));
    };
    let live = PgDb::empty(postgres::secondary(), "replay_live");
    aim(&live.url());
    let running = site.start("run", &[]);
    site.wait("a snapshot is complete", PATIENCE, || {
        site.folder().join("state/r/journal").is_dir() && !snapshots(&site).is_empty()
    });
    let early = rfc3339(now_us());
    source.run(
        "update t set note = 'patched' where id < 4; update t set id = 40 where id = 4;
         delete from t where id = 5; insert into t values (21, 'new'); truncate emptied",
    );
    let since = rfc3339(now_us());
    let changes = shown(&site);
    source.run("insert into t values (22, 'later'); update t set note = 'later' where id = 21");
    site.until_caught_up(PATIENCE);
    assert!(shown(&site) > changes);
    assert!(running.stop(PATIENCE).success());
    site.done("forget --slot-only", &[]);

    let refuses = |dst: &PgDb, options: &[&str], why: &str| {
        aim(&dst.url());
        let options = [&["--since", since.as_str()][..], options].concat();
        let ended = site.start("replay", &options).ended(PATIENCE);
        assert_eq!(ended.code(), Some(2), "{why}: {}", site.log());
        assert_says(&site.run("replay", &options), 2, &[why, "restore --at"]);
    };
    let dst = PgDb::empty(postgres::secondary(), "replay_other");
    dst.run(SCHEMA);
    refuses(&dst, &[], "it is empty");
    refuses(&dst, &["--force"], "it is empty");
    dst.run("insert into t values (21, 'unrelated')");
    refuses(&dst, &[], "19 missing, 1 different");
    assert_eq!(dst.run("select string_agg(note, ',') from t"), "unrelated");

    let dst = PgDb::empty(postgres::secondary(), "replay_empty");
    refuses(&dst, &["--force"], "public.t");
    site.done("restore", &["--at", &early]);
    refuses(&dst, &[], "2 missing, 3 different, 3 extra");

    let dst = PgDb::empty(postgres::secondary(), "replay_right");
    aim(&dst.url());
    site.done("restore", &["--at", &since]);
    site.done("replay", &["--since", &since]);
    assert_eq!(dst.run(ROWS), source.run(ROWS));
}

#[test]
fn a_cluster_must_have_the_items_of_the_start() {
    let folder = tempfile::tempdir().unwrap();
    let source = RestoreBackend::Sqlite(SqliteDb::create(folder.path().join("src"), &items(20)));
    let past = FinishedJournal::made("replay-start-items", source, 2, RestoreBackend::write);
    let since = ["--since", &past.moments[1].at];
    let dst = past.empty("dst");
    past.aim(&dst, "");

    for more in [&[][..], &["--force"]] {
        let refused = past.site.run("replay", &[&since[..], more].concat());
        assert_says(&refused, 2, &["it is empty"]);
    }
    past.site.done("restore", &["--at", &past.moments[0].at]);
    assert_says(
        &past.site.run("replay", &since),
        2,
        &["differ from that state"],
    );
    past.assert_is(&dst, &past.moments[0]);
}
