//! A whole database is moved: its schema, later migrations, and the cutover.

use std::process::Command;
use std::time::Duration;

use driftless_testkit::etcd::{FaultProxy, NetworkFault};
use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::PgDb;
use driftless_testkit::until::PATIENCE;

use crate::support::output::assert_says;
use crate::support::planned_failover::PlannedFailoverDriver;
use crate::support::postgres::{paste, route, until_alike};

/// Returns a route whose source has `shop.sql`, with the roles `<name>_owner` and `<name>_app`.
fn shop(name: &str) -> (PgDb, PgDb, TestSite) {
    let (source, sink, site) = route(name);
    source.run(&format!("create role {name}_owner; create role {name}_app"));
    source.run(
        &include_str!("shop.sql")
            .replace("OWNER", &format!("{name}_owner"))
            .replace("APP", &format!("{name}_app")),
    );
    let found = site.run("check", &[]);
    assert_eq!(found.code, Some(1), "{}", found.stdout);
    found
        .stdout
        .lines()
        .filter(|line| line.trim().starts_with("create role"))
        .for_each(|sql| drop(sink.run(sql)));
    site.timing("tables=500ms");
    (source, sink, site)
}

fn leave_the_schema_to_the_operator(site: &TestSite) {
    let config = std::fs::read_to_string(site.config()).unwrap();
    std::fs::write(
        site.config(),
        config.replace("raw }", "raw, schema: manual }"),
    )
    .unwrap();
}

fn dump(db: &PgDb) -> String {
    try_dump(db).unwrap()
}

/// Returns the schema, or what `pg_dump` says. That fails if a table is renamed between its listing and its lock.
fn try_dump(db: &PgDb) -> Result<String, String> {
    let options = [
        "--schema-only",
        "--no-publications",
        "--exclude-schema=driftless",
        &db.url(),
    ];
    let dumped = Command::new(postgres::bin_dir().join("pg_dump"))
        .args(options)
        .output()
        .unwrap();
    if !dumped.status.success() {
        return Err(String::from_utf8_lossy(&dumped.stderr).into_owned());
    }

    // A server prints the constraint of `kind` in another way once it has read its own words.
    let is_stable =
        |line: &&str| !line.starts_with('\\') && !line.contains("CONSTRAINT customer_kind_check");
    let lines = str::from_utf8(&dumped.stdout).unwrap().lines();
    Ok(Vec::from_iter(lines.filter(is_stable)).join("\n"))
}

#[test]
#[ignore = "make test-long"]
fn the_application_can_write_at_once_after_a_cutover() {
    // Without `session_replication_role`, all triggers and foreign keys wait for the promotion.
    for (name, rights) in [
        ("cutover", "superuser"),
        ("cutover_plain", "in role cutover_plain_owner"),
    ] {
        let (source, sink, site) = shop(name);
        sink.run(&format!(
            "create role {name} login password '{}' {rights}; alter database {} owner to {name}_owner",
            postgres::PASSWORD,
            sink.name
        ));
        let config = std::fs::read_to_string(site.config()).unwrap();
        std::fs::write(
            site.config(),
            config.replace(
                &sink.url(),
                &sink.url().replace("//postgres", &format!("//{name}")),
            ),
        )
        .unwrap();
        let _program = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        site.wait("the policy arrives", PATIENCE, || {
            sink.run("select count(*) from pg_policy") == "1"
        });
        let write = format!(
            "set role {name}_app; insert into customer (mail) values (nextval('ticket')::text);
             insert into sale (day, customer, price) values (2, 1, 7)"
        );
        source.run(&write);
        source.run(&format!(
            "set role {name}_owner; create sequence late; select nextval('late')"
        ));
        site.until_caught_up(PATIENCE);
        site.done("promote", &["--dry-run"]);
        let promoted = site.run("promote", &[]);
        assert!(
            promoted
                .stdout
                .contains("Point the application at postgresql"),
            "{}{}",
            promoted.stdout,
            promoted.stderr
        );
        assert_eq!(dump(&sink), dump(&source));
        let rows =
            "select * from customer c left join sale s on s.customer = c.id order by c.id, s.id";
        assert_eq!(sink.run(rows), source.run(rows));
        assert_eq!(
            sink.run("select sum, nextval('late') > 1 from a_total"),
            "12|t"
        );
        sink.run(&write);
    }
}

#[test]
#[ignore = "make test-long"]
fn a_sequence_that_was_set_and_not_used_since_repeats_no_value() {
    const SCHEMA: &str = "create table t (id serial primary key);
        create sequence down increment -5; create sequence used maxvalue 1010; create sequence unused;
        create sequence reset start 5 increment 10";
    for schema in ["auto", "manual"] {
        let (source, sink, site) = route(&format!("restarted_{schema}"));
        source.run(SCHEMA);
        source.run(
            "insert into t select generate_series(1, 500); select setval('t_id_seq', 501, false),
             nextval('used'), nextval('reset')",
        );
        if schema == "manual" {
            sink.run(SCHEMA);
            leave_the_schema_to_the_operator(&site);
        }
        let _program = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        source.run("alter sequence used restart 1000; alter sequence down restart -1000; alter sequence reset restart");
        site.done("promote", &[]);
        let next = "select nextval('t_id_seq'), nextval('used'), nextval('down'), nextval('unused'), nextval('reset')";
        assert_eq!(sink.run(next), "501|1000|-1000|1|5", "{schema}");
    }
}

#[test]
#[ignore = "make test-long"]
fn additions_are_followed_and_other_migrations_come_with_their_statements() {
    let route @ (source, sink, site) = &shop("migrated");
    source.run(
        "drop trigger always on customer; create domain small as int check (value < 9);
         create table odd (id serial primary key, s small, g int generated always as (id + 1) stored)",
    );
    let _program = site.start("run", &[]);
    for addition in [
        "create index by_visits on customer (visits); alter table customer add note text; alter type mood add value 'high'",
        "create type tier as enum ('gold'); alter type tier owner to migrated_owner; alter table customer add tier tier",
        "create table sale_2 partition of sale for values from (10) to (20); insert into sale (day) values (10)",
        "create table sale_rest partition of sale default",
        "create table sale_3 partition of sale for values from (20) to (30); insert into sale (day) values (20), (99)",
        "create table review (id serial primary key, customer int references customer); grant update on customer to migrated_app",
        "insert into review default values; alter table review rename to verdict",
    ] {
        site.until_caught_up(PATIENCE);
        source.run(addition);
        site.wait(addition, PATIENCE, || try_dump(sink) == Ok(dump(source)));
        until_alike(route, "select tableoid::regclass, * from sale order by id");
    }
    source.run(
        "drop index by_visits; alter table customer alter visits drop not null, alter note set default 'x', add check (id > 0);
         alter sequence review_id_seq as bigint; alter domain small drop constraint small_check;
         alter table odd drop g, add g int generated always as (id + 2) stored;
         revoke insert on customer from migrated_app; alter table verdict owner to migrated_owner;
         create or replace function util.positive(numeric) returns bool language sql immutable as 'select $1 >= 0'",
    );
    site.until("the status names the difference", PATIENCE, |status| {
        status["reason"].to_string().contains("schemas differ")
    });
    for options in [&["--dry-run"][..], &[]] {
        let refused = site.run("promote", options);
        assert!(
            refused.code == Some(2) && refused.stderr.contains("schemas differ"),
            "{}",
            refused.stderr
        );
    }
    for line in site.run("check", &["--json"]).stdout.lines() {
        let finding: serde_json::Value = serde_json::from_str(line).unwrap();
        if finding["what"]
            .as_str()
            .is_some_and(|what| what.contains(" in schema "))
        {
            sink.run(finding["fix"].as_str().unwrap());
        }
    }
    assert_eq!(dump(sink), dump(source));
    assert_eq!(site.run("promote", &[]).code, Some(0));
}

#[test]
#[ignore = "make test-long"]
fn a_chosen_table_comes_with_what_it_needs_and_no_more() {
    let (_source, sink, site) = shop("chosen");
    std::fs::write(
        site.config(),
        std::fs::read_to_string(site.config())
            .unwrap()
            .replace("public.*", "public.sale"),
    )
    .unwrap();
    let cloned = site.run("clone", &[]);
    assert!(
        cloned.code == Some(0) && !cloned.stderr.contains("the destination refused"),
        "{}",
        cloned.stderr
    );
    let objects = "select to_regclass('sale_1'), to_regproc('visit'), to_regclass('customer'), to_regtype('span'), to_regclass('shown')";
    assert_eq!(sink.run(objects), "sale_1|visit|||");
}

#[test]
fn without_the_programs_the_operator_loads_the_schema() {
    let (source, sink, mut site) = route("by_hand");
    let table = "create table t (id int primary key)";
    source.run(&format!("{table}; insert into t values (1)"));
    site.start_within(["env", "PATH=/nowhere"].map(str::to_owned).into());
    let refuses = |words: &str| {
        let refused = site.run("clone", &[]);
        assert!(
            refused.code == Some(2) && refused.stderr.contains(words),
            "{}",
            refused.stderr
        );
    };
    refuses("set `schema: manual`");
    leave_the_schema_to_the_operator(&site);
    refuses("\"public.t\" does not exist");
    sink.run(table);
    site.done("clone", &[]);
    assert_eq!(sink.run("select * from t"), "1");
}

#[test]
#[ignore = "make test-long"]
fn a_sequence_that_a_role_may_not_use_is_not_promoted() {
    const SCHEMA: &str =
        "create table t (id int primary key); alter table t owner to weak; create sequence s";
    let route @ (source, sink, site) = &route("weak");
    for db in [source, sink] {
        let role = format!(
            "create role weak login replication password '{}'",
            postgres::PASSWORD
        );
        db.run(&format!(
            "{role}; grant create on database {} to weak; {SCHEMA}",
            db.name
        ));
    }
    source.run("insert into t values (setval('s', 70)); create sequence absent; grant select on absent to weak");
    let config = std::fs::read_to_string(site.config()).unwrap();
    std::fs::write(site.config(), config.replace("//postgres", "//weak")).unwrap();
    leave_the_schema_to_the_operator(site);
    let _program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    for (why, finding) in [
        ("may lack a part", "the role may not read it"),
        ("may not set sequence", "may not set sequence"),
    ] {
        let refused = site.run("promote", &[]);
        assert!(
            refused.code == Some(2) && refused.stderr.contains(why),
            "{}",
            refused.stderr
        );
        paste(route, &[finding]);
    }
    assert!(
        site.done("promote", &[])["warnings"]
            .to_string()
            .contains("lacks sequence public.absent")
    );
    assert_eq!(sink.run("select nextval('s')"), "71");
}

#[test]
#[ignore = "make test-long"]
fn an_index_on_a_function_in_the_search_path_is_not_missed() {
    let (source, _sink, site) = route("qualified");
    source.run(
        "create function f(int) returns int immutable language sql as 'select $1';
         create table t (id int primary key); create unique index on t (f(id))",
    );
    site.done("clone", &[]);
    let found = site.run("check", &[]);
    assert!(
        found.code == Some(0) && !found.stdout.contains("t_f_idx"),
        "{}",
        found.stdout
    );
}

#[test]
#[ignore = "make test-long"]
fn check_finds_an_extension_in_another_schema() {
    for (extension, value) in [("citext", "A"), ("hstore", "a=>b"), ("ltree", "a.b")] {
        let (source, sink, site) = route(extension);
        source.run(&format!(
            "create schema ext; create extension {extension} schema ext;
             create table t (id int primary key, v ext.{extension}); insert into t values (1, '{value}')"
        ));
        sink.run(&format!("create extension {extension}"));

        sink.run(&crate::support::output::remedy(
            &site,
            "is in schema public",
        ));
        site.done("clone", &[]);
        assert_eq!(sink.run("table t"), source.run("table t"));
    }
}

#[test]
#[ignore = "make test-long"]
fn promote_names_an_unlogged_table() {
    let (source, _sink, site) = route("unlogged");
    source.run(
        "create table t (id int primary key); create unlogged table basket (id int primary key)",
    );
    let config = std::fs::read_to_string(site.config()).unwrap();
    std::fs::write(
        site.config(),
        config.replace("*\"]", "*\", \"!public.basket\"]"),
    )
    .unwrap();
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    for options in [&["--dry-run", "--source-lost"][..], &[]] {
        let promoted = site.run("promote", options);
        assert!(
            promoted.stdout.contains("public.basket"),
            "{}{}",
            promoted.stdout,
            promoted.stderr
        );
    }
}

#[test]
#[ignore = "make test-long"]
fn a_source_that_is_emptied_at_the_prompt_is_not_promoted() {
    for (name, harm) in [
        ("prompt_all", "truncate t, u"),
        ("prompt_one", "truncate t"),
        ("prompt_delete", "delete from t; delete from u"),
    ] {
        let (source, _sink, site) = route(name);
        source.run(
            "create table t (id int primary key); create table u (like t including all);
             insert into t values (1); insert into u values (1)",
        );
        let _running = site.start("run", &[]);
        site.until_caught_up(PATIENCE);

        let mut planned = PlannedFailoverDriver::start(&site);
        source.run(harm);
        while planned.answer("yes")["still_written"] == true {}
        assert_eq!(planned.exit_code(), Some(2), "{harm}");
    }
}

#[test]
#[ignore = "make test-long"]
fn check_waits_for_a_silent_source_only_once() {
    let (source, _sink, site) = route("silent_check");
    let way = FaultProxy::to(source.server.port);
    way.set(NetworkFault::Silent);
    let config = std::fs::read_to_string(site.config()).unwrap();
    let [direct, silent] = [source.server.port, way.port].map(|port| format!(":{port}/"));
    std::fs::write(site.config(), config.replace(&direct, &silent)).unwrap();

    site.timing("connect=10s,login=10s,request=10s,answer=10s");
    let begun = std::time::Instant::now();
    assert_says(&site.run("check", &[]), 1, &["src"]);
    assert!(
        begun.elapsed() < Duration::from_secs(20),
        "{:?}",
        begun.elapsed()
    );
}
