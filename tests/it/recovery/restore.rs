//! `restore` recreates the state of any moment from a journal. The result must match what the source's own
//! tools showed then.

use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, assert_same, items, now_us};
use driftless_testkit::test_size::pick;
use driftless_testkit::until::PATIENCE;

use crate::support::finished_journal::{
    FinishedJournal, RestoreBackend, SourceMoment, rfc3339, shown, snapshots,
};

fn every_instant(past: &FinishedJournal, to_pg: bool) {
    for (number, moment) in past.moments.iter().enumerate() {
        let dst = match to_pg && number % 2 == 0 {
            true => RestoreBackend::Pg(PgDb::empty(postgres::secondary(), "restored")),
            false => past.empty(&format!("restored-{number}")),
        };
        past.aim(&dst, "");
        let done = past.site.done("restore", &["--at", &moment.at]);
        assert_eq!(
            (done["event"].as_str(), done["at"].as_str()),
            (Some("done"), Some(moment.at.as_str())),
            "{done}"
        );
        assert_eq!(done["later"], true, "{done}");
        assert!(done["items"].as_u64() > Some(0), "{done}");
        past.assert_is(&dst, moment);
    }
}

#[test]
#[ignore = "make test-long"]
fn any_moment_of_sqlite_can_be_restored_without_its_source() {
    let folder = tempfile::tempdir().unwrap();
    let source = RestoreBackend::Sqlite(SqliteDb::create(folder.path().join("src"), &items(200)));
    let past = FinishedJournal::made("restore-sqlite", source, 8, RestoreBackend::write);
    every_instant(&past, false);
    assert!(
        snapshots(&past.site).len() > 1,
        "for some moments, the newest snapshot must be too new"
    );
}

#[test]
#[ignore = "make test-long"]
fn any_moment_of_postgresql_can_be_restored_into_either_backend() {
    let source = RestoreBackend::Pg(PgDb::create(
        postgres::own("restore", &[]),
        "restore",
        &items(200),
    ));
    every_instant(
        &FinishedJournal::made("restore-pg", source, 6, RestoreBackend::write),
        true,
    );
}

#[test]
#[ignore = "make test-long"]
fn an_impossible_restore_is_refused_and_names_the_possible_range() {
    let folder = tempfile::tempdir().unwrap();
    let source = RestoreBackend::Sqlite(SqliteDb::create(folder.path().join("src"), &items(30)));
    let before = rfc3339(now_us());
    let past = FinishedJournal::made("restore-refused", source, 2, RestoreBackend::write);
    let dst = past.empty("dst");
    past.aim(&dst, "");
    let refused = |options: &[&str], says: &[&str]| {
        let finished = past.site.run("restore", options);
        assert_eq!(finished.code, Some(2), "{options:?}: {}", finished.stderr);
        for words in says {
            assert!(
                finished.stderr.contains(words),
                "{options:?}: {}",
                finished.stderr
            );
        }
        assert!(!folder.path().join("dst").exists());
    };
    let oldest = snapshots(&past.site)[0]["ended"]
        .as_str()
        .unwrap()
        .to_owned();
    refused(
        &["--at", &before],
        &["can restore any moment from", &oldest],
    );
    refused(&["--at", "2999-01-01T00:00:00Z"], &["is in the future"]);
    refused(&["--at", "yesterday"], &["neither a time"]);

    // A destination with data is not overwritten without `--force`.
    let at = &past.moments[0];
    past.site.done("restore", &["--at", &at.at]);
    past.assert_is(&dst, at);
    dst.put(&TeleportItem {
        key: "/apps/foreign".into(),
        ..items(1)[0].clone()
    });
    let held = dst.dump(now_us());
    let finished = past.site.run("restore", &["--at", &at.at]);
    assert_eq!(finished.code, Some(2), "{}", finished.stderr);
    assert_same(&held, &dst.dump(now_us()));
    // `snapshot: diff` belongs to the pipeline, and does not replace `--force`.
    past.aim(&dst, "snapshot: diff");
    let finished = past.site.run("restore", &["--at", &at.at]);
    assert_eq!(finished.code, Some(2), "{}", finished.stderr);
    assert_same(&held, &dst.dump(now_us()));
    past.aim(&dst, "");
    let readers = past.site.done("journal ls", &[])["readers"].clone();
    assert_eq!(
        readers.as_array().unwrap().len(),
        1,
        "a refused restore must not leave a reader behind: {readers}"
    );
    past.site
        .done("restore", &["--at", &past.moments[1].at, "--force"]);
    let now = dst.dump(now_us());
    assert!(past.moments[1].lines.iter().all(|line| now.contains(line)));
    assert_eq!(dst.residue(), "");
}

#[test]
fn a_killed_restore_continues_only_to_the_same_moment() {
    let folder = tempfile::tempdir().unwrap();
    let source = RestoreBackend::Sqlite(SqliteDb::create(
        folder.path().join("src"),
        &items(pick(2_000, 100_000)),
    ));
    let past = FinishedJournal::made("restore-killed", source, 2, RestoreBackend::write);
    let first = &past.moments[0];
    let second = &past.moments[1];
    let dst = past.empty("dst");
    past.aim(&dst, "");
    past.site
        .spawn_until(
            past.site.command("restore", &["--at", &first.at]),
            "commit-landed",
            1,
        )
        .kill();
    dst.recover();
    assert_ne!(dst.residue(), "", "the restore has not ended");
    let refused = past.site.run("restore", &["--at", &second.at]);
    assert_eq!(refused.code, Some(2), "{}", refused.stderr);
    assert!(
        refused
            .stderr
            .contains(&format!("restore --at {}", first.at)),
        "{}",
        refused.stderr
    );
    // The destination already has items that the new filter would leave out.
    past.aim(&dst, "exclude: [/apps/]");
    let refused = past.site.run("restore", &["--at", &first.at, "--force"]);
    assert_eq!(refused.code, Some(2), "{}", refused.stderr);
    assert!(
        refused.stderr.contains("the current filters leave"),
        "{}",
        refused.stderr
    );
    past.aim(&dst, "");
    past.site.done("restore", &["--at", &first.at]);
    past.assert_is(&dst, first);
    assert_eq!(
        past.site.done("journal ls", &[])["readers"]
            .as_array()
            .unwrap()
            .len(),
        1,
        "a killed restore must not leave a reader behind"
    );
}

/// All rows of a raw database, as the server prints them.
fn raw(db: &PgDb) -> String {
    db.run(
        "select 'account ' || a::text from accounts a union all select 'pair ' || p::text from pairs p \
         union all select 'none ' || n::text from none n \
         union all select 'counted ' || c::text from counted c order by 1",
    )
}

#[test]
#[ignore = "make test-long"]
fn raw_tables_can_be_restored_and_replayed_with_partial_updates() {
    let source = PgDb::empty(postgres::primary(), "raw_past");
    source.run(
        "create table accounts (id bigint primary key, name text not null, large text, at timestamptz default now());
         alter table accounts alter column large set storage external;
         create table pairs (a int, b text, c numeric, primary key (a, b));
         create table none (id uuid primary key);
         create table counted (id bigserial primary key, n int);
         insert into accounts select n, 'name ' || n, repeat(md5(n::text), 400) from generate_series(1, 60) n;
         insert into pairs select n, 'b' || n, n / 7.0 from generate_series(1, 40) n;",
    );
    let site = TestSite::new("restore-raw", "");
    let yaml = |src: &str, dst: &str| {
        let side = |url: &str, rest: &str| {
            format!("{{ type: postgresql, conn_string: {url:?}, layout: raw{rest} }}")
        };
        let src = side(src, ", tables: [\"public.*\"]");
        let dst = side(dst, "");
        format!(
            "name: r\nsrc: {src}\ndst: {dst}\njournal: {{ enabled: true, snapshot_every: 1s }}\n"
        )
    };
    site.configure(&yaml(&source.url(), "postgresql://user@127.0.0.1:1/none"));
    let capture = site.capture();
    let journal = site.folder().join("state/r/journal");
    site.wait("a snapshot is complete", PATIENCE, || {
        journal.is_dir() && !snapshots(&site).is_empty()
    });
    let mut moments = Vec::new();
    for round in 0..6 {
        // An account's large value stays the same, so no change contains it. The keys of pairs change.
        source.run(&format!(
            "begin; update accounts set name = name || '.' where id % 5 = {m}; delete from accounts where id = {id}; commit;
             insert into accounts (id, name, large) values ({new}, 'new', repeat('x', 9000));
             update pairs set b = b || 'm' where a % 6 = {round}; delete from pairs where a = {id};
             update accounts set large = repeat(md5('{round}'), 300) where id = {large};
             insert into counted (n) select {round} from generate_series(1, 3);",
            m = round % 5,
            id = 10 + round,
            new = 100 + round,
            large = 30 + round
        ));
        moments.push(SourceMoment {
            lines: vec![raw(&source)],
            at: rfc3339(now_us()),
        });
        let taken = snapshots(&site).len();
        site.wait("another snapshot is complete", PATIENCE, || {
            round % 2 == 0 || snapshots(&site).len() > taken
        });
    }
    source.run("delete from pairs");
    site.wait("the last change is captured", PATIENCE, || {
        shown(&site) > 0
            && {
                let at = source.run("select pg_current_wal_lsn()");
                let sql = format!(
                    "select bool_and(confirmed_flush_lsn >= '{at}') from pg_replication_slots where database = current_database()"
                );
                source.run(&sql) == "t"
            }
    });
    assert!(capture.stop(PATIENCE).success());
    site.done("forget --slot-only", &[]);
    let mut first = None;
    for moment in &moments {
        let dst = PgDb::empty(postgres::secondary(), "raw_restored");
        site.configure(&yaml("postgresql://user@127.0.0.1:1/none", &dst.url()));
        let done = site.done("restore", &["--at", &moment.at]);
        assert_eq!(raw(&dst), moment.lines[0], "at {}: {done}", moment.at);
        assert_eq!(
            dst.run("select count(*) from pg_indexes where schemaname = 'public'"),
            "4",
            "the restore must create all indexes"
        );
        assert_eq!(
            RestoreBackend::Pg(PgDb {
                server: dst.server,
                name: dst.name.clone()
            })
            .residue(),
            ""
        );
        first.get_or_insert(dst);
    }
    let dst = first.unwrap();
    site.configure(&yaml("postgresql://user@127.0.0.1:1/none", &dst.url()));
    for (from, until) in [(0, 3), (3, 5)] {
        let done = site.done(
            "replay",
            &["--since", &moments[from].at, "--until", &moments[until].at],
        );
        assert_eq!(raw(&dst), moments[until].lines[0], "{done}");
    }
}

#[test]
fn a_flipped_bit_in_the_journal_is_named_and_nothing_is_written() {
    let folder = tempfile::tempdir().unwrap();
    let source = RestoreBackend::Sqlite(SqliteDb::create(folder.path().join("src"), &items(100)));
    let past = FinishedJournal::made("restore-damaged", source, 3, RestoreBackend::write);
    let segments = past.site.done("journal ls", &[])["segments"].clone();
    let file = segments[0]["file"].as_str().unwrap();
    let path = past.site.folder().join("state/s/journal").join(file);
    let sound = std::fs::read(&path).unwrap();
    let at = past.moments[2].at.as_str();
    let mut refused = 0;
    for place in (0..sound.len()).step_by(sound.len() / 12) {
        let mut damaged = sound.clone();
        damaged[place] ^= 0x10;
        std::fs::write(&path, &damaged).unwrap();
        let dst = past.empty(&format!("dst-{place}"));
        past.aim(&dst, "");
        let finished = past.site.run("restore", &["--at", at]);
        let RestoreBackend::Sqlite(db) = &dst else {
            unreachable!()
        };
        if finished.code == Some(0) {
            // A restore does not read data that it does not need.
            past.assert_is(&dst, &past.moments[2]);
            continue;
        }
        assert_eq!(finished.code, Some(1), "byte {place}: {}", finished.stderr);
        assert!(
            finished.stderr.contains(file.trim_start_matches('0')),
            "byte {place}: {}",
            finished.stderr
        );
        assert!(!db.folder.exists(), "byte {place}");
        refused += 1;
    }
    assert!(refused > 0);
    std::fs::write(&path, &sound).unwrap();
    let dst = past.empty("sound");
    past.aim(&dst, "");
    past.site.done("restore", &["--at", at]);
    past.assert_is(&dst, &past.moments[2]);
}

/// Two files without a `name`, in one folder, share the name of the stream and with it the journal.
#[test]
fn the_journal_and_the_status_of_another_source_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    let source = |name: &str| SqliteDb::create(folder.path().join(name), &items(3)).yaml();
    let yaml = |src: &str, dst: &str| {
        let dst = SqliteDb::at(folder.path().join(dst)).yaml();
        format!("src: {src}\ndst: {dst}\njournal: {{ enabled: true, snapshot_every: 2s }}\n")
    };
    let one = source("one");
    let other = source("other");
    let site = TestSite::new("unnamed", &yaml(&one, "copy"));
    let program = site.start("run", &[]);
    site.wait("there is a snapshot", PATIENCE, || {
        site.folder()
            .join("state/sqlite-to-sqlite/journal")
            .is_dir()
            && !snapshots(&site).is_empty()
    });
    site.configure(&yaml(&other, "restored"));
    let status = site.run("status", &[]);
    assert!(
        status.code == Some(2)
            && status
                .stdout
                .replace("\n ", "")
                .contains("its pipeline copies sqlite"),
        "{}{}",
        status.stdout,
        status.stderr
    );
    assert!(program.stop(PATIENCE).success());
    let now = rfc3339(now_us());
    for command in [
        "restore",
        "restore --to sqlite:///none/backend",
        "promote --dry-run",
        "show role",
    ] {
        crate::support::output::assert_says(
            &site.run(command, &["--at", &now]),
            2,
            &["the journal belongs to sqlite"],
        );
    }
    site.configure(&yaml(&one, "restored"));
    site.done("restore", &["--at", "end"]);
}
