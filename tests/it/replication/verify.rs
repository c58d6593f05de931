//! What `verify` calls equal, checked with `psql`: it never reports equality for data that it has not compared.

use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::PgDb;
use driftless_testkit::until::PATIENCE;

/// Two databases, the source with these tables, and a site that copies the tables that match `patterns`.
fn route(name: &str, tables: &str, patterns: &str) -> (PgDb, PgDb, TestSite) {
    let source = PgDb::empty(postgres::primary(), name);
    let sink = PgDb::empty(postgres::secondary(), name);
    source.run(tables);
    let site = TestSite::new(name, &yaml(name, &source.url(), &sink, patterns));
    (source, sink, site)
}

fn yaml(name: &str, source: &str, sink: &PgDb, patterns: &str) -> String {
    format!(
        "name: {name}\nsrc: {{ type: postgresql, conn_string: {source:?}, layout: raw, tables: [{patterns:?}] }}\n\
         dst: {{ type: postgresql, conn_string: {:?}, layout: raw }}\n",
        sink.url()
    )
}

/// See <https://github.com/PeerDB-io/peerdb/issues/2350>.
#[test]
fn tables_whose_joined_names_look_alike_stay_separate() {
    let tables = r#"create schema a; create schema "a.b";
        create table a."b.c" (id int primary key, v text); create table "a.b".c (id int primary key, v text);
        insert into a."b.c" values (1, 'one'); insert into "a.b".c values (1, 'two'), (2, 'gone')"#;
    let rows = r#"select 'a', id, v from a."b.c" union all select 'a.b', id, v from "a.b".c order by 1, 2"#;
    let (source, sink, site) = route("dotted", tables, "*.*");
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_eq!(sink.run(rows), "a|1|one\na.b|1|two\na.b|2|gone");
    source.run(r#"delete from "a.b".c where id = 2; insert into a."b.c" values (2, 'new')"#);
    site.until_caught_up(PATIENCE);
    assert_eq!(sink.run(rows), "a|1|one\na|2|new\na.b|1|two");
    sink.run(r#"delete from a."b.c""#);
    let verdict = site.run("verify", &["--json"]).json();
    assert_eq!(
        (&verdict["equal"], &verdict["missing"]),
        (&false.into(), &2.into()),
        "{verdict}"
    );
    assert!(program.stop(PATIENCE).success());
}

#[test]
#[ignore = "make test-long"]
fn sequences_are_usable_in_the_copy_and_compared_by_verify() {
    let tables = "create table t (id bigserial primary key, v text); insert into t (v) select 'old' from generate_series(1, 100)";
    let (source, sink, site) = route("serials", tables, "public.*");
    let free = "select nextval('t_id_seq') > max(id) from t";
    site.done("clone", &[]);
    assert_eq!(sink.run(free), "t", "`clone` sets the sequence, too");
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.run("insert into t (v) select 'new' from generate_series(1, 5000)");
    site.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());
    assert_eq!(sink.run("select max(id) from t"), "5100");
    assert_eq!(sink.run(free), "t");
    assert_eq!(site.done("verify", &[])["equal"], true);

    sink.run("select setval('t_id_seq', 7)");
    let verdict = site.run("verify", &["--json"]);
    let found = verdict.json();
    assert_eq!(
        (&found["equal"], &found["different"], &found["compared"]),
        (&false.into(), &1.into(), &5100.into())
    );
    assert_eq!(site.done("verify", &["--repair"])["equal"], true);
    assert_eq!(sink.run(free), "t");
}

/// See <https://github.com/2ndQuadrant/pglogical/issues/228>.
#[test]
#[ignore = "make test-long"]
fn naming_a_table_includes_the_rows_of_its_children() {
    let tables = "create table p (id int primary key, v text); create table c (primary key (id)) inherits (p);
        create table d (primary key (id)) inherits (c); insert into p values (1, 'p'); insert into c values (1, 'c');
        insert into d values (1, 'd'); create table other (id int primary key)";
    let (source, sink, site) = route("children", tables, "public.p");
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let rows = "select tableoid::regclass, id, v from p order by 1, 2";
    assert_eq!(sink.run(rows), source.run(rows));
    source.run(
        "insert into d values (2, 'new'); update only p set v = 'changed'; delete from only c",
    );
    site.until_caught_up(PATIENCE);
    assert_eq!(sink.run(rows), "p|1|changed\nd|1|d\nd|2|new");
    assert_eq!(sink.run("select to_regclass('other') is null"), "t");
    assert!(program.stop(PATIENCE).success());
}

/// See <https://github.com/airbytehq/airbyte/issues/45338>.
#[test]
#[ignore = "make test-long"]
fn a_generated_column_must_also_be_generated_at_the_destination() {
    let tables = "create table t (a int primary key, b int generated always as (a * 2) stored); insert into t values (1)";
    let (_, sink, site) = route("computed", tables, "public.*");
    sink.run("create table t (a int primary key, b int)");
    let refused = site.run("clone", &[]);
    assert_eq!(refused.code, Some(2), "{}", refused.stderr);
    assert!(
        refused.stderr.contains("\"b\" as an ordinary column"),
        "{}",
        refused.stderr
    );
    assert!(
        site.run("check", &["-v"])
            .stdout
            .contains("add column \"b\" integer generated always as ((a * 2)) stored")
    );

    sink.run("alter table t drop column b, add column b int generated always as (a * 2) stored");
    site.done("clone", &[]);
    assert_eq!(site.done("verify", &[])["equal"], true);
    sink.run("alter table t alter column b drop expression; update t set b = null");
    let verdict = site.run("verify", &["--json"]).json();
    assert_eq!(
        (&verdict["equal"], &verdict["different"]),
        (&false.into(), &1.into()),
        "{verdict}"
    );
}

#[test]
#[ignore = "make test-long"]
fn objects_that_are_not_copied_are_listed() {
    let tables = "create table t (id int primary key, f oid); insert into t values (1, lo_from_bytea(0, '\\x6869'));
        create materialized view m as select id from t; create sequence free; select nextval('free') from generate_series(1, 9)";
    let (source, sink, site) = route("uncompared", tables, "public.*");
    site.done("clone", &[]);
    sink.run("alter table t add own int; drop sequence free");
    let verdict = site.done("verify", &[]);
    let checked = site.run("check", &["-v"]).stdout;
    for what in [
        "1 large objects",
        "materialized view public.m",
        "public.free",
        "column \"own\" of table public.t",
    ] {
        let named = verdict["unseen"]
            .as_array()
            .unwrap()
            .iter()
            .any(|one| one.as_str().unwrap().contains(what));
        assert!(
            named && checked.contains(what),
            "{what}: {verdict} {checked}"
        );
    }
    assert!(site.log().contains("1 large objects"), "{}", site.log());
    sink.run("create sequence free");
    assert_eq!(
        site.run("verify", &["--json"]).json()["missing"],
        1,
        "the missing object is a sequence that no column owns"
    );
    site.done("verify", &["--repair"]);
    assert_eq!(sink.run("select nextval('free') > 9"), "t");
    let slots = "select count(*) from pg_replication_slots where database = current_database()";
    assert_eq!(
        source.run(slots),
        "0",
        "`clone` must not leave a slot at the source"
    );
    source.run("drop materialized view m; drop table t; create table last (id int primary key)");
    let verdict = site.done("verify", &[])["unseen"].to_string();
    assert!(
        verdict.contains("table public.t exists only at the destination"),
        "{verdict}"
    );
    source.run("create table keyless (v int)");
    let verdict = site.run("verify", &["--json"]);
    assert_eq!(
        verdict.code,
        Some(4),
        "a table that `tables` selects was not compared"
    );
    assert!(
        verdict
            .stdout
            .contains("table public.keyless is not copied: it has no primary key"),
        "{}",
        verdict.stdout
    );
}

#[test]
#[ignore = "make test-long"]
fn an_unreadable_table_is_named_and_the_others_are_compared() {
    let tables = "create table t (id int primary key); insert into t values (1)";
    let (source, sink, site) = route("unreadable", tables, "public.*");
    site.done("clone", &[]);
    let role = format!("{}_reader", source.name);
    source.run(&format!(
        "create role {role} login replication password '{}'; grant select on t to {role}",
        postgres::PASSWORD
    ));
    site.configure(&yaml(
        "unreadable",
        &source.url().replace("//postgres:", &format!("//{role}:")),
        &sink,
        "public.*",
    ));
    site.done("verify", &[]);
    source.run("create table closed (id int primary key)");
    let verdict = site.run("verify", &["--json"]);
    assert_eq!(
        (verdict.code, &verdict.json()["compared"]),
        (Some(4), &1.into()),
        "{}",
        verdict.stderr
    );
    assert!(
        verdict
            .stdout
            .contains("table public.closed was not compared"),
        "{}",
        verdict.stdout
    );
}

#[test]
fn a_pattern_that_matches_only_partitions_is_refused() {
    let tables = "create table m (id int primary key, v text) partition by range (id);
        create table m1 partition of m for values from (1) to (10); insert into m values (1, 'a')";
    let (_, _, site) = route("partitions", tables, "public.m?");
    for verb in ["check", "clone"] {
        let refused = site.run(verb, &[]);
        assert_ne!(refused.code, Some(0), "{verb}");
        let said = refused.stdout + &refused.stderr;
        assert!(
            said.contains("public.m1: it is a partition; name its partitioned table"),
            "{verb}: {said}"
        );
    }
}
