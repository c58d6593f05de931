//! The application at a source works as it would without driftless.

use driftless_testkit::postgres::{self, PostgresServer};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::PgDb;
use driftless_testkit::until::PATIENCE;

use crate::support::postgres::{
    TABLES, others_continue, paste, raw_sides, route, until_alike, until_stopped,
};

const GENERATED: &str = "its replica identity includes a generated column";
const SYNCHRONOUS: &str = "synchronous_standby_names includes driftless";

/// Returns a route within a server of version 18, whose sides both have the tables `schema`.
fn recent_route(
    server: &'static PostgresServer,
    name: &str,
    schema: &str,
) -> (PgDb, PgDb, TestSite) {
    let [source, sink] = ["from", "to"].map(|hint| PgDb::empty(server, hint));
    source.run(schema);
    sink.run(schema);
    // The installed `pg_dump` may be older than this server.
    let sides = raw_sides(&source, &sink).replace("layout: raw }", "layout: raw, schema: manual }");
    let site = TestSite::new(name, &format!("name: {name}\n{sides}"));
    (source, sink, site)
}

#[test]
#[ignore = "make test-long"]
fn a_table_whose_updates_would_fail_is_not_published() {
    let server = postgres::recent("generated");
    for (name, schema) in [
        (
            "stored",
            "create table t (id int primary key, v int, twice int generated always as (v * 2) stored);
             alter table t replica identity full",
        ),
        (
            "virtual",
            "create table t (id int primary key, v int, twice int generated always as (v * 2) virtual)
               partition by range (id);
             create table t_1 partition of t default;
             alter table t replica identity full; alter table t_1 replica identity full",
        ),
    ] {
        let route @ (source, _, site) = &recent_route(server, name, schema);
        source.run("insert into t values (1, 1), (2, 2)");

        let program = site.start("run", &[]);
        site.wait("the table is refused or published", PATIENCE, || {
            site.log().contains(GENERATED) || source.run("select count(*) from pg_publication") == "1"
        });
        source.run("update t set v = 3 where id = 1; delete from t where id = 2");
        drop(program);
        let check = site.run("check", &[]);
        assert!(
            check.code == Some(1) && site.log().contains(GENERATED),
            "{}",
            check.stdout
        );

        paste(route, &[GENERATED]);
        let _program = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        source.run("update t set v = 4");
        until_alike(route, "select * from t order by id");
    }
}

#[test]
#[ignore = "make test-long"]
fn a_table_that_gets_a_generated_column_is_withdrawn_until_it_is_corrected() {
    let server = postgres::recent("generated-later");
    let full = "alter table t replica identity full";
    for (name, before, migration) in [
        (
            "column",
            full,
            "alter table t add twice int generated always as (n * 2) virtual",
        ),
        (
            "identity",
            "alter table t add twice int generated always as (n * 2) stored",
            full,
        ),
    ] {
        let route @ (source, sink, site) =
            &recent_route(server, name, &format!("{TABLES}; {before}"));
        sink.run("truncate t, beside");
        let _program = site.start("run", &[]);
        site.until_caught_up(PATIENCE);

        sink.run(migration);
        source.run(migration);
        site.wait("the source accepts updates again", PATIENCE, || {
            let update = "update t set v = 'new' where id = 1; delete from t where id = 2";
            server.try_psql(&source.name, update).is_ok()
        });
        let fix = r#"alter table "public"."t" replica identity default"#;
        until_stopped(site, fix);
        others_continue(route);

        source.run(fix);
        until_alike(route, "select * from t order by id");
    }
}

#[test]
fn a_migration_that_locks_in_another_order_is_never_aborted() {
    let route @ (source, _, site) = &route("lock_order");
    for table in ["a", "b"] {
        source.run(&format!(
            "create table {table} (id serial primary key) partition by range (id);
             create table {table}_0 partition of {table} for values from (0) to (100);
             create table {table}_1 partition of {table} for values from (100) to (200);
             insert into {table} default values"
        ));
    }
    let _program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    // The server aborts the migration only if our own wait has already outlasted `deadlock_timeout`.
    let pause = "select pg_sleep(2)";
    source.run(&format!(
        "begin; alter sequence b_id_seq cache 2; {pause}; alter sequence a_id_seq cache 2; commit"
    ));
    source.run(&format!(
        "begin; drop table b_1; {pause}; drop table a_1; commit"
    ));

    source.run("insert into a default values; insert into b default values");
    until_alike(route, "select id from a union all select id from b");
}

#[test]
fn driftless_never_counts_as_a_synchronous_standby() {
    let server = postgres::own("synchronous", &["synchronous_commit=local"]);
    let source = PgDb::empty(server, "synchronous");
    let sink = PgDb::empty(postgres::secondary(), "synchronous");
    let site = TestSite::new(
        "synchronous",
        &format!("name: shop\n{}", raw_sides(&source, &sink)),
    );
    let route @ (source, _, site) = &(source, sink, site);
    source.run(TABLES);
    let set_standbys = |names: &str| {
        source.run(&format!(
            "alter system set synchronous_standby_names = '{names}'"
        ));
        source.run("select pg_reload_conf()");
        site.wait("the setting applies", PATIENCE, || {
            source.run("show synchronous_standby_names") == names
        });
    };
    let streams =
        || source.run("select count(*) from pg_stat_replication where state <> 'startup'");

    set_standbys("*");
    let program = site.start("run", &[]);
    site.wait("the start is refused", PATIENCE, || {
        assert_eq!(source.run("select count(*) from pg_replication_slots"), "0");
        site.log().contains(SYNCHRONOUS)
    });
    drop(program);

    set_standbys("standby_1");
    let _program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    set_standbys(r#"any 1 (standby_1, "driftless shop")"#);
    site.until("the status names the setting", PATIENCE, |status| {
        status["reason"]
            .as_str()
            .is_some_and(|why| why.contains(SYNCHRONOUS))
    });
    site.wait("the stream has ended", PATIENCE, || streams() == "0");

    set_standbys("standby_1");
    others_continue(route);
}
