//! Tables that need special care, replicated by the real program.

use driftless_testkit::until::PATIENCE;

use crate::support::postgres::{route, until_alike};

#[test]
#[ignore = "make test-long"]
fn tables_with_user_defined_types_are_compared_repaired_and_resynced() {
    let (source, sink, site) = route("usertypes");
    // More rows than a page or a connection's buffers hold. In the second table, the key has such a type, too.
    source.run(
        "create type e as enum ('a', 'b'); create domain d as e;
         create table t (id int primary key, s e, d d, many e[], x text);
         insert into t select i, 'a', 'b', '{a,b}', repeat('x', 100) from generate_series(1, 600) i;
         create table k (s e, n int, x text, primary key (s, n));
         insert into k select 'b', i, repeat('x', 100) from generate_series(1, 600) i",
    );
    let ends = |verb: &str, options: &[&str]| {
        let status = site.start(verb, options).ended(PATIENCE);
        assert!(status.success(), "{verb}: {}", site.log());
    };
    ends("clone", &[]);
    ends("verify", &[]);
    ends("clone", &[]);
    sink.run("delete from t where id = 300; update k set x = 'other' where n = 500");
    // No stream ran before, so driftless first compares both sides.
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());
    sink.run("delete from k where n = 400; update t set s = 'b' where id = 200");
    ends("verify", &["--repair"]);
    for table in ["t", "k"] {
        let rows = format!(
            "select count(*), md5(string_agg(r::text, ',' order by r::text collate \"C\")) from {table} r"
        );
        assert_eq!(sink.run(&rows), source.run(&rows));
    }
}

/// <https://github.com/dimitri/pgcopydb/issues/33> and <https://github.com/dimitri/pgcopydb/issues/844>
#[test]
#[ignore = "make test-long"]
fn changes_of_a_parent_table_do_not_affect_its_children() {
    let (source, sink, site) = route("inherited");
    let tables = "create table p (id int primary key, v text, big text); alter table p alter big set storage external;
        create table c (primary key (id)) inherits (p)";
    source.run(tables);
    sink.run(tables);
    source.run(
        "insert into p select i, 'parent', repeat('p', 9000) from generate_series(1, 3) i;
         insert into c select i, 'child', repeat('c', 9000) from generate_series(1, 3) i;
         create table always (k text primary key, n int generated always as identity, v text);
         insert into always (k, v) values ('a', '1'), ('b', '1')",
    );
    let program = site.start("run", &[]);
    let alike = |what: &str| {
        site.until_caught_up(PATIENCE);
        for rows in [
            "select * from only p order by id",
            "select * from c order by id",
            "select * from always order by k",
        ] {
            assert_eq!(sink.run(rows), source.run(rows), "{what}");
        }
    };
    alike("the replica");
    source.run("delete from only p where id = 1; update only p set v = 'other' where id = 2; update only p set id = 4 where id = 3");
    source.run("update always set v = '2'; update always set n = default where k = 'a'; update always set k = 'c' where k = 'b'");
    alike("single rows");
    source.run("truncate only p");
    alike("all rows");
    assert_eq!(sink.run("select count(*) from c"), "3");
    assert!(program.stop(PATIENCE).success());
}

#[test]
fn other_tables_continue_when_one_is_dropped() {
    let route @ (source, _, site) = &route("dropped");
    for table in ["t", "seen", "unseen"] {
        source.run(&format!(
            "create table {table} (id int primary key); insert into {table} values (1)"
        ));
    }
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.run("delete from seen; drop table seen; insert into t values (2)");
    until_alike(route, "select count(*) from t");
    assert!(program.stop(PATIENCE).success());
    source.run("delete from unseen; drop table unseen; insert into t values (3)");
    let _program = site.start("run", &[]);
    until_alike(route, "select count(*) from t");
    assert!(
        site.status()["gaps"] == 0 && !site.log().contains("resyncing"),
        "{}",
        site.log()
    );
}

#[test]
#[ignore = "make test-long"]
fn partitions_that_change_while_driftless_is_stopped_do_not_drift() {
    let (source, sink, site) = route("regrouped");
    for change in [
        "create table m (id int primary key) partition by range (id);
         create table m0 partition of m for values from (0) to (100); insert into m values (1)",
        "create table m1 (like m including all); insert into m1 select generate_series(100, 199);
         alter table m attach partition m1 for values from (100) to (200)",
        "create table m2 partition of m for values from (200) to (300); insert into m values (200)",
        "truncate m0",
        "drop table m1",
        "create table brief partition of m for values from (400) to (500); insert into m values (400); drop table brief",
        "create table wide partition of m for values from (100) to (150); insert into m values (100)",
        "alter table m detach partition m2",
    ] {
        source.run(change);
        let program = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        let rows = "select * from m order by id";
        assert_eq!(sink.run(rows), source.run(rows), "{change}");
        assert!(program.stop(PATIENCE).success());
    }
}

/// The names of these enums have the same first 16 bits in a hash.
#[test]
fn enums_are_known_by_their_ids() {
    let (source, _sink, site) = route("enums");
    source.run(
        "create type kind_136 as enum ('a'); create type kind_173 as enum ('b');
         create table t (id int primary key, a kind_136, b kind_173); insert into t values (1, 'a', 'b')",
    );
    let _program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(
        site.status()["gaps"] == 0 && !site.log().contains("resyncing"),
        "{}",
        site.log()
    );
}

#[test]
#[ignore = "make test-long"]
fn a_key_may_be_a_domain_over_an_enum() {
    // An array of an enum makes all rows travel as text.
    for (name, more) in [("domain_binary", "int"), ("domain_text", "e[]")] {
        let route @ (source, sink, site) = &route(name);
        source.run(&format!(
            "create type e as enum ('a', 'b', 'c', 'd'); create domain under as e; create domain d as under;
             create table t (k d primary key, v text, more {more}); alter table t alter v set storage external;
             insert into t values ('a', '1'), ('b', repeat('x', 9000)), ('c', '1')"
        ));
        let program = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        source.run("delete from t where k::e = 'a'; update t set k = 'd' where k::e = 'b'");
        until_alike(route, "select k, md5(v) from t order by k::e");
        assert!(program.stop(PATIENCE).success());
        sink.run("update t set k = 'a' where k::e = 'c'");
        site.done("verify", &["--repair"]);
        until_alike(route, "select k, md5(v) from t order by k::e");
    }
}

#[test]
#[ignore = "make test-long"]
fn the_operators_of_a_key_may_be_outside_the_search_path() {
    let route @ (source, sink, site) = &route("operators");
    source.run(
        "create schema x; create extension ltree schema x; create extension citext schema x; create domain d as x.ltree;
         create table t (a x.ltree, b d, c x.citext, u x.ltree unique, n int, primary key (a, b, c));
         insert into t select 'a', 'b', 'c' || n, n::text::x.ltree, n from generate_series(1, 3) n",
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.run("delete from t where n = 1; update t set c = 'C2' where n = 2");
    until_alike(route, "select * from t order by n");
    assert!(program.stop(PATIENCE).success());
    sink.run("update t set u = null; update t set u = (5 - n)::text::x.ltree");
    site.done("verify", &["--repair"]);
    until_alike(route, "select * from t order by n");
}

#[test]
fn a_superuser_is_warned_of_and_the_log_of_raw_tables_stays_on() {
    let (source, _sink, site) = route("harmless");
    source.run(
        "create table t (id int primary key check (current_setting('log_min_messages') <> 'fatal')); insert into t values (1)",
    );
    assert!(
        site.run("check", &[])
            .stdout
            .contains("the role is a superuser")
    );
    let cloned = site.run("clone", &[]);
    assert!(
        cloned.code == Some(0) && cloned.stderr.contains("the role is a superuser"),
        "{}",
        cloned.stderr
    );
}

#[test]
#[ignore = "make test-long"]
fn an_unlogged_partition_is_logged_in_the_replica() {
    let (source, sink, site) = route("logged");
    source.run(
        "create table t (id int primary key) partition by list (id); create unlogged table p partition of t default;
         insert into t values (1)",
    );
    site.done("clone", &[]);
    assert_eq!(
        sink.run("select id, relpersistence from t, pg_class c where c.oid = t.tableoid"),
        "1|p"
    );
}
