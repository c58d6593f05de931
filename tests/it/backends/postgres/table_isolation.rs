//! A table in trouble is resynced or stopped alone.

use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::PgDb;
use driftless_testkit::until::PATIENCE;

use crate::support::postgres::{
    BRAKE, JOURNAL, OpenSession, ROWS, TABLES, others_continue, paste, route, route_with,
    until_alike, until_stopped,
};

#[test]
fn a_new_table_has_no_other_table_compared() {
    for (name, more) in [
        ("alone_new", ""),
        ("alone_new_journal", JOURNAL),
        ("alone_new_brake", BRAKE),
    ] {
        add_a_table(&route_with(name, more));
    }
}

fn add_a_table(route @ (source, sink, site): &(PgDb, PgDb, TestSite)) {
    source.run(TABLES);
    site.timing("tables=300ms");
    let _program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    // A comparison would correct this.
    sink.run("update beside set v = 'planted'");
    source.run("create table new (id int primary key); insert into new values (1)");
    until_alike(route, "select * from new");
    assert_eq!(site.until_caught_up(PATIENCE)["gaps"], 0);
    assert_eq!(sink.run("select v from beside"), "planted");
}

#[test]
fn an_idle_table_follows_a_generated_column_and_returns_if_the_replica_loses_it() {
    let route @ (source, sink, site) = &route("idle_table");
    source.run(TABLES);
    site.timing("tables=300ms");
    let _program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    source.run(
        "create function twice(int) returns int immutable return $1 * 2;
         alter table t add doubled int generated always as (twice(n)) stored",
    );
    until_alike(route, ROWS);
    sink.run("drop table t");
    until_alike(route, ROWS);
}

#[test]
#[ignore = "make test-long"]
fn a_new_partition_follows_a_generated_column() {
    for (name, more) in [("generated", ""), ("generated_journal", JOURNAL)] {
        let route @ (source, _, site) = &route_with(name, more);
        source.run(
            "create table t (id int primary key) partition by list (id);
             create table t_1 partition of t for values in (1); insert into t values (1)",
        );
        let _program = site.start("run", &[]);
        site.until_caught_up(PATIENCE);

        source.run(
            "alter table t add label text not null generated always as ('no. ' || id::text) stored;
             create table t_2 partition of t for values in (2); insert into t values (2)",
        );
        until_alike(route, ROWS);
    }
}

#[test]
#[ignore = "make test-long"]
fn a_migration_stops_only_its_table_until_its_statement_is_run() {
    for (name, is_running, more) in [
        ("alone_running", true, ""),
        ("alone_resting", false, ""),
        ("journal_running", true, JOURNAL),
        ("journal_resting", false, JOURNAL),
    ] {
        let route @ (source, sink, site) = &route_with(name, more);
        source.run(TABLES);
        site.timing("tables=300ms");
        let mut program = Some(site.start("run", &[]));
        for (migration, remedy) in [
            ("rename v to w", r#"rename "v" to "w";"#),
            (
                "alter n type int8 using n * 2 + 100",
                r#"alter "n" type bigint using "n"::text::bigint;"#,
            ),
            (
                "drop constraint t_n_check; update t set n = 999 where id = 1",
                r#"drop constraint "t_n_check""#,
            ),
            (
                "drop constraint t_n_key; update t set n = 5",
                r#"drop constraint if exists "t_n_key";"#,
            ),
            ("drop w", r#"drop "w" cascade;"#),
            (
                "drop constraint t_pkey, add primary key (id, n); insert into t values (1, 6)",
                r#"drop constraint "t_pkey" cascade, add constraint "t_pkey" PRIMARY KEY (id, n);"#,
            ),
        ] {
            site.until_caught_up(PATIENCE);
            program
                .take_if(|_| !is_running)
                .into_iter()
                .for_each(|program| program.kill());
            let delete = "delete from t where id = (select max(id) from t)";
            source.run(&format!("{delete}; alter table t {migration}; {delete}"));
            program.get_or_insert_with(|| site.start("run", &[]));
            let remedy = format!(r#"alter table "public"."t" {remedy}"#);
            until_stopped(site, &remedy);
            others_continue(route);
            source.run(delete);
            sink.run(&remedy);
            until_alike(route, ROWS);
        }
        assert_eq!(site.until_caught_up(PATIENCE)["gaps"], 0);
    }
}

#[test]
#[ignore = "make test-long"]
fn a_stale_table_outlasts_a_crash_and_is_not_promoted() {
    let route @ (source, sink, site) = &route("alone_crash");
    source.run(TABLES);
    site.timing("tables=300ms");
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    // Once the name is back, only the checkpoint knows that changes were left out.
    source.run("alter table t rename v to w; delete from t where id < 10");
    until_stopped(site, "rename");
    others_continue(route);
    let refused = site.run("promote", &[]);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("stopped public.t"),
        "{}",
        refused.stderr
    );
    program.kill();
    source.run("alter table t rename w to v");
    assert_eq!(site.status()["consistent"], false);
    let refused = site.run("promote", &["--source-lost"]);
    assert!(
        refused.code != Some(0) && refused.stderr.contains("the others have: public.t"),
        "{}",
        refused.stderr
    );

    let holder = OpenSession::start(sink, "begin; lock table t in share mode");
    let has_lock = |kind| {
        !sink
            .run(&format!(
                "select 1 from pg_locks where relation = 't'::regclass and {kind}"
            ))
            .is_empty()
    };
    site.wait("the table is locked", PATIENCE, || {
        has_lock("mode = 'ShareLock'")
    });
    let program = site.start("run", &[]);
    site.wait("the resync waits for the table", PATIENCE, || {
        has_lock("not granted")
    });
    program.kill();
    holder.end();
    site.done("promote", &[]);
    assert_eq!(sink.run(ROWS), source.run(ROWS));
}

#[test]
#[ignore = "make test-long"]
fn statements_remove_what_is_in_their_way_and_it_comes_back() {
    let route @ (source, sink, site) = &route("alone_blocked");
    let objects = |kind: &str| {
        format!(
            "create function f() returns {kind} language sql as 'select 1'; create view a as select n from t;
            create view b as select n, f() from a"
        )
    };
    source.run(&format!("{TABLES}; {}", objects("int4")));
    site.timing("tables=300ms");
    let _program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.run(&format!(
        "drop view a, b; drop function f; drop table beside; alter table t alter n type int8; {}",
        objects("int8")
    ));
    let remedy =
        r#"drop view if exists public.a cascade; alter table "public"."t" alter "n" type bigint"#;
    until_stopped(site, remedy);
    sink.run(remedy);
    until_alike(route, "select count(*) from b");
    paste(route, &["the destination differs", "only the"]);
    until_alike(
        route,
        "select distinct pg_typeof(n), pg_typeof(f), to_regclass('beside') from b",
    );
}

/// Runs `migration` beside a pipeline that has caught up, and then `then`.
fn after(name: &str, setup: &str, migration: &str, then: impl Fn(&(PgDb, PgDb, TestSite))) {
    let route @ (source, _, site) = &route(name);
    source.run(&format!("{TABLES}; {setup}"));
    site.timing("tables=300ms,slot=300ms");
    let _program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.run(migration);
    then(route);
}

#[test]
#[ignore = "make test-long"]
fn a_new_column_that_is_replaced_at_once_does_not_drift() {
    for (name, how) in [
        ("alone_replaced", "drop z"),
        ("alone_displaced", "rename z to old"),
    ] {
        let migration = format!(
            "alter table t add z int; update t set z = 1; alter table t {how}; alter table t add z int"
        );
        after(name, "", &migration, |route| {
            others_continue(route);
            until_alike(route, ROWS);
        });
    }
}

#[test]
#[ignore = "make test-long"]
fn a_table_that_the_source_does_not_stream_is_stopped() {
    let parted = "drop table t; create table t (id int primary key, v text) partition by list (id)";
    let indexed = format!("{parted}; alter table t replica identity using index t_pkey");
    for (name, setup, migration, remedy) in [
        (
            "alone_keyless",
            "",
            "alter table t replica identity nothing",
            r#"alter table "public"."t" replica identity default"#,
        ),
        (
            "alone_unlogged",
            parted,
            "create unlogged table p partition of t default",
            "alter table public.p set logged",
        ),
        (
            "alone_index",
            &indexed,
            "create table p partition of t default",
            "alter table public.p replica identity using index p_pkey",
        ),
    ] {
        after(
            name,
            setup,
            &format!("{migration}; insert into t values (99, 'new')"),
            |route @ (source, _, site)| {
                until_stopped(site, remedy);
                others_continue(route);
                let refused = site.run("promote", &["--source-lost"]);
                assert!(
                    refused.stderr.contains("the others have: public.t"),
                    "{}",
                    refused.stderr
                );
                source.run(remedy);
                until_alike(route, ROWS);
                site.until_caught_up(PATIENCE);
            },
        );
    }
}

#[test]
#[ignore = "make test-long"]
fn a_table_that_refuses_the_rows_of_its_resync_comes_with_a_statement() {
    let replace = r#"drop table "public"."t" cascade"#;
    let parted = "alter table t rename to p; create table t (like p, primary key (id)) partition by list (id);
        alter table t attach partition p default";
    for (name, migration, remedy) in [
        (
            "alone_uuid",
            "alter table t alter id type uuid using gen_random_uuid()",
            replace,
        ),
        ("alone_parted", parted, replace),
        (
            "alone_new_key",
            "alter table t drop id, add k bigserial primary key",
            replace,
        ),
        (
            "alone_null_key",
            "alter table t add k int; alter table t alter k type int using id, drop constraint t_pkey, add primary key (k)",
            replace,
        ),
        (
            "alone_twice",
            "alter table t drop constraint t_n_key; update t set n = 1",
            r#"alter table "public"."t" drop constraint if exists "t_n_key""#,
        ),
    ] {
        after(name, "", migration, |route @ (_, sink, site)| {
            until_stopped(site, remedy);
            others_continue(route);
            let found = site.run("check", &[]).stdout;
            assert!(
                !found.contains("::uuid") && !found.contains("ATTACH"),
                "these statements would fail: {found}"
            );
            assert!(
                remedy != replace || found.matches(replace).count() == 1,
                "{found}"
            );
            sink.run(remedy);
            until_alike(route, ROWS);
        });
    }
}

#[test]
#[ignore = "make test-long"]
fn the_tables_of_a_wiped_source_are_not_stale() {
    let wipe = "drop table t, beside; create table t (id int primary key, v text, n int)";
    after("alone_wiped", "", wipe, |(_, sink, site)| {
        site.wait("the source is refused", PATIENCE, || {
            site.log().contains("the source holds nothing")
        });
        site.done("promote", &["--source-lost"]);
        assert_eq!(sink.run("select count(*) from t"), "50");
    });
}

#[test]
#[ignore = "make test-long"]
fn an_enum_loses_a_label_by_statements() {
    let setup = "create type e as enum ('a', 'b'); alter table t add e e; update t set e = 'b'; create type unused as enum ('x')";
    let migration = "alter type e rename to gone; create type e as enum ('a'); alter table t alter e type e using 'a';
        drop type gone; alter type unused add value 'it''s'";
    after("alone_label", setup, migration, |route @ (source, _, _)| {
        until_alike(route, ROWS);
        paste(route, &["differs in TYPE"]);
        until_alike(
            route,
            "select enum_range(null::e), enum_range(null::unused)",
        );
        paste(route, &["has column"]);
        source.run("insert into t values (99, 'new', 99, 'a')");
        until_alike(route, "select count(*), pg_typeof(e) from t group by 2");
    });
}

#[test]
#[ignore = "make test-long"]
fn a_type_loses_an_attribute_by_a_statement() {
    let setup =
        "create type pair as (a int, b int); alter table t add p pair; update t set p = (id, 7)";
    after(
        "alone_attribute",
        setup,
        "alter type pair drop attribute a",
        |route @ (_, sink, site)| {
            let remedy = r#"alter type "public"."pair" drop attribute "a""#;
            until_stopped(site, remedy);
            others_continue(route);
            sink.run(remedy);
            until_alike(route, ROWS);
        },
    );
}

#[test]
#[ignore = "make test-long"]
fn a_column_that_the_operator_adds_or_drops_gets_the_values_of_the_source() {
    let route @ (source, sink, site) = &route("alone_by_hand");
    source.run(&format!(
        "{TABLES}; alter table t add note text; update t set note = v"
    ));
    let migration = "alter table t add at timestamptz not null default now()";
    let drop = "alter table t drop note";
    for step in [
        &[][..],
        &[(source, migration), (sink, migration)],
        &[(sink, drop)],
    ] {
        step.iter()
            .for_each(|(side, sql)| std::mem::drop(side.run(sql)));
        let program = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        assert_eq!(sink.run(ROWS), source.run(ROWS));
        assert!(program.stop(PATIENCE).success());
    }
    let _program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    sink.run(drop);
    source.run("update t set v = 'other' where id = 1");
    until_alike(route, ROWS);
}

#[test]
#[ignore = "make test-long"]
fn a_table_with_another_partition_key_keeps_its_rows_until_it_is_replaced() {
    let table = |key: &str, bounds: &str| {
        format!(
            "drop table t; create table t (id int, n int, primary key (id, n)) partition by {key};
             create table p partition of t for values {bounds}; insert into t values (1, 1)"
        )
    };
    let replace = r#"drop table "public"."t" cascade"#;
    for (name, migration, remedy) in [
        (
            "alone_hash",
            table("hash (id)", "with (modulus 1, remainder 0)"),
            replace,
        ),
        ("alone_column", table("list (n)", "in (1, 2)"), replace),
        (
            "alone_key_name",
            "alter table t rename id to k".to_owned(),
            r#"alter table "public"."t" rename "id" to "k""#,
        ),
    ] {
        after(
            name,
            &table("list (id)", "in (1)"),
            &migration,
            |route @ (_, sink, site)| {
                until_stopped(site, remedy);
                assert_eq!(sink.run("select count(*) from t"), "1");
                sink.run(remedy);
                until_alike(route, "select *, pg_get_partkeydef('t'::regclass) from t");
            },
        );
    }
}

#[test]
#[ignore = "make test-long"]
fn a_pattern_without_a_table_stops_no_other() {
    let route @ (source, sink, site) = &route("alone_pattern");
    source.run(&format!(
        "{TABLES}; create schema b; create sequence b.s; select setval('b.s', 7)"
    ));
    let config = std::fs::read_to_string(site.config()).unwrap();
    let select = |tables: &str| {
        std::fs::write(site.config(), config.replace("\"public.*\"", tables)).unwrap()
    };
    select("public.beside, typo.*");
    let refused = site.run("run", &[]);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("matches no table"),
        "{}",
        refused.stderr
    );
    select("public.beside, public.t, b.*");
    site.timing("tables=300ms,slot=300ms");
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.run("drop table t");
    site.until("the pattern is named", PATIENCE, |status| {
        status["reason"].to_string().contains("matches no table")
    });
    others_continue(route);
    program.kill();
    let program = site.start("run", &[]);
    others_continue(route);
    program.kill();
    site.done("promote", &["--source-lost", "--dry-run"]);
    select("public.beside, b.*");
    let _program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    site.done("promote", &[]);
    assert_eq!(sink.run("select count(*), nextval('b.s') from t"), "50|8");
}

#[test]
#[ignore = "make test-long"]
fn a_table_that_is_dropped_while_the_catalog_is_read_lacks_no_changes() {
    let route @ (source, _, site) = &route("alone_dropped");
    let for_each = |statement: &str| {
        source.run(&format!(
            "do $$ begin for n in 1..100 loop execute format('{statement}', n); commit;
             perform pg_sleep(0.02); end loop; end $$"
        ))
    };
    source.run(TABLES);
    for_each("create table d%s (id int primary key)");
    site.timing("tables=50ms,slot=50ms");
    let _program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    for_each("drop table d%s");
    others_continue(route);

    let log = site.log();
    assert!(!log.contains("resyncing"), "{log}");
}

#[test]
#[ignore = "make test-long"]
fn partitions_that_move_to_a_new_table_come_with_a_statement() {
    let setup = "create table old (id int primary key) partition by list (id);
        create table p partition of old for values in (1, 2); insert into old values (1)";
    let migration = "alter table old rename to new; alter index old_pkey rename to new_pkey";
    after(
        "alone_moved",
        setup,
        migration,
        |route @ (source, sink, site)| {
            let remedy = r#"alter table public.old detach partition "public"."p""#;
            until_stopped(site, remedy);
            others_continue(route);
            assert_eq!(sink.run("select id from old"), "1");
            sink.run(remedy);
            source.run("insert into new values (2)");
            until_alike(route, "select id from new order by 1");
        },
    );
}
