//! Unique values that moved between rows while the first copy was interrupted, and values that are not unique.

use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::PgDb;
use driftless_testkit::until::PATIENCE;

use crate::support::postgres::{OpenSession, raw_sides};

#[test]
#[ignore = "make test-long"]
fn a_unique_value_that_moved_during_an_interrupted_copy_is_copied() {
    let source = PgDb::empty(postgres::primary(), "unique");
    let sink = PgDb::empty(postgres::secondary(), "unique");
    let each = |sql: &str| {
        ["u", "lowered", "partial", "excluded"]
            .map(|table| sql.replace("$t", table))
            .join(";")
    };
    let tables = format!(
        "{}; create table many (id int primary key); create unique index on u (mail); \
         create unique index on lowered (lower(mail)); create unique index on partial (mail) where id > 0; \
         alter table excluded add exclude (mail with =)",
        each(
            "create table $t (id int primary key, mail text, big text); alter table $t alter big set storage external"
        )
    );
    source.run(&format!(
        "{tables};{}",
        each("insert into $t values (1, 'a', null), (2, 'b', repeat('b', 9000))")
    ));
    sink.run(&tables);
    let site = TestSite::new(
        "unique",
        &format!("name: unique\n{}", raw_sides(&source, &sink)),
    );
    // The process dies after the first copy has begun, but before it has written a row of these tables.
    let holder = OpenSession::start(
        &sink,
        "begin; lock table u, lowered, partial, excluded in share mode",
    );
    let held = "relation in ('u'::regclass, 'lowered'::regclass, 'partial'::regclass, 'excluded'::regclass)";
    let locks = |granted: &str| {
        sink.run(&format!(
            "select count(*) > 0 from pg_locks where {held} and {granted}"
        )) == "t"
    };
    site.wait("the table is locked", PATIENCE, || {
        locks("mode = 'ShareLock' and granted")
    });
    let program = site.start("run", &[]);
    site.wait("the replica waits for the table", PATIENCE, || {
        locks("not granted")
    });
    program.kill();
    let waiting = format!("pid in (select pid from pg_locks where {held} and not granted)");
    site.wait("no session waits for the lock any more", PATIENCE, || {
        sink.run(&format!(
            "select pg_terminate_backend(pid) from pg_stat_activity where {waiting}"
        ));
        !locks("not granted")
    });
    holder.end();
    let rows = "select 'u', id, mail, length(big) from u union all select 'lowered', id, mail, length(big) from lowered \
        union all select 'partial', id, mail, length(big) from partial \
        union all select 'excluded', id, mail, length(big) from excluded order by 1, 2";
    assert_eq!(sink.run(rows), "");

    // So the rest is copied with the values from the end of these statements, and then the tail repeats all changes.
    // The first row had the value before the second one. More changes lie between the two than one commit holds.
    source.run(&each("update $t set mail = 'x' where id = 1"));
    source.run(
        "do $$ begin for n in 1..80 loop
           insert into many select n * 1000 + i from generate_series(1, 1000) i; commit;
         end loop; end $$",
    );
    source.run(&each("update $t set mail = 'a' where id = 1"));
    source.run(&each("update $t set mail = 'x' where id = 2"));
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(source.run(rows).ends_with("u|1|a|\nu|2|x|9000"));
    assert_eq!(sink.run(rows), source.run(rows), "{}", site.log());
    assert!(program.stop(PATIENCE).success());
}

/// <https://github.com/2ndQuadrant/pglogical/pull/436>
#[test]
#[ignore = "make test-long"]
fn an_index_whose_build_failed_is_not_enforced() {
    let source = PgDb::empty(postgres::primary(), "invalid");
    let sink = PgDb::empty(postgres::secondary(), "invalid");
    source.run(
        "create table u (id int primary key, mail text); insert into u values (1, 'a'), (2, 'a')",
    );
    let failed = source
        .psql()
        .args(["-c", "create unique index concurrently u_mail on u (mail)"])
        .output()
        .unwrap();
    assert!(!failed.status.success());
    let site = TestSite::new(
        "invalid",
        &format!("name: invalid\n{}", raw_sides(&source, &sink)),
    );
    assert!(site.run("check", &["-v"]).stdout.contains("u_mail"));
    let cloned = site.run("clone", &[]);
    assert_eq!(
        (
            cloned.code,
            sink.run("select * from u order by id").as_str()
        ),
        (Some(0), "1|a\n2|a")
    );
    assert!(cloned.stderr.contains("u_mail"), "{}", cloned.stderr);
    assert_eq!(site.run("verify", &[]).code, Some(0));
}
