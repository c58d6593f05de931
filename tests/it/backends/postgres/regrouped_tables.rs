//! Tables are dropped, attached and detached between two copies, and during one.

use driftless_testkit::teleport::PgDb;
use driftless_testkit::until::PATIENCE;

use crate::support::postgres::{OpenSession, route, route_with};

const TABLES: &str = "
    create table logs (id int primary key, v int) partition by range (id);
    create table logs_0 partition of logs for values from (0) to (100);
    create table logs_1 partition of logs for values from (100) to (200);
    create table logs_2 (like logs including all);
    create table notes (like logs including all); create table users (like logs including all);
    insert into logs select i, i from generate_series(0, 199, 10) i;
    insert into logs_2 select i, i from generate_series(200, 299, 10) i;
    insert into notes values (1, 1); insert into users values (1, 1), (2, 2), (3, 3)";
const ATTACH: &str = "alter table logs attach partition logs_2 for values from (200) to (300)";
const DETACH: &str = "alter table logs detach partition logs_1";

fn assert_alike(source: &PgDb, sink: &PgDb, tables: &[&str]) {
    for table in tables {
        let rows = format!("table {table} order by id");
        assert_eq!(sink.run(&rows), source.run(&rows), "{table}");
    }
}

#[test]
fn a_second_clone_follows_dropped_and_regrouped_tables() {
    let (source, sink, site) = route("regrouped");
    source.run(TABLES);
    site.done("clone", &[]);

    source.run(&format!(
        "drop table notes; {ATTACH}; {DETACH}; alter table logs_1 add note text; \
         delete from users where id = 1; delete from logs where id in (0, 200); delete from logs_1 where id = 100"
    ));
    site.done("clone", &[]);
    assert_alike(&source, &sink, &["logs", "logs_1", "users"]);
}

#[test]
#[ignore = "make test-long"]
fn a_second_clone_counts_only_the_rows_that_another_program_has_added() {
    let (source, sink, site) = route("regrouped_added");
    source.run(TABLES);
    site.done("clone", &[]);

    source.run(&format!(
        "drop table notes; {DETACH}; delete from users; delete from logs_1"
    ));
    sink.run("insert into logs_2 values (999, 0)");
    let refused = site.run("clone", &[]);
    assert_eq!(refused.code, Some(2), "{}", refused.stderr);
    assert!(
        refused.stderr.contains("the replica has 1 item"),
        "{}",
        refused.stderr
    );
    assert_eq!(sink.run("select count(*) from users"), "3");
}

#[test]
#[ignore = "make test-long"]
fn a_clone_that_has_failed_after_it_dropped_a_partition_can_be_repeated() {
    let (source, sink, site) = route("regrouped_failed");
    source.run(TABLES);
    site.done("clone", &[]);

    // The new partition lacks a column that the copy keeps.
    source.run(
        "drop table logs_1; delete from logs where id = 0; alter table logs drop v;
         create table logs_3 partition of logs for values from (300) to (400)",
    );
    let failed = site.run("clone", &[]);
    assert!(
        failed.stderr.contains("cannot attach partition"),
        "{}",
        failed.stderr
    );
    sink.run("alter table logs drop v");
    site.done("clone", &[]);
    assert_alike(&source, &sink, &["logs"]);
}

#[test]
#[ignore = "make test-long"]
fn a_clone_has_no_old_rows_in_a_table_that_is_attached_after_the_snapshot() {
    let (source, sink, site) = route_with("attached_late", "parallel: 1");
    source.run(TABLES);
    // The copy builds its keys after it has read all rows.
    sink.run(
        "create function wait() returns event_trigger language plpgsql as $$ begin \
            if current_query() ~* 'add constraint' then perform pg_advisory_xact_lock_shared(7); end if; end $$;
         create event trigger wait on ddl_command_start execute function wait();
         alter event trigger wait enable always",
    );
    let gate = OpenSession::after(&sink, "select pg_advisory_lock(7)");
    let program = site.start("clone", &[]);
    let is_waiting = "select exists (select from pg_locks where objid = 7 and not granted \
        and database = (select oid from pg_database where datname = current_database()))";
    site.wait("the copy builds its keys", PATIENCE, || {
        sink.run(is_waiting) == "t"
    });
    source.run(&format!("{ATTACH}; delete from logs where id >= 250"));
    gate.end();

    assert!(program.ended(PATIENCE).success(), "{}", site.log());
    assert_alike(&source, &sink, &["logs"]);
}

#[test]
#[ignore = "make test-long"]
fn a_clone_that_was_interrupted_and_finished_can_be_repeated() {
    let (source, sink, site) = route_with("resumed_twice", "parallel: 1");
    source.run(TABLES);
    site.spawn_until(site.command("clone", &[]), "snapshot-page", 3)
        .kill();
    source.run("insert into logs values (1, 1); insert into users values (4, 4); insert into logs_2 values (201, 1)");
    site.done("clone", &[]);

    source.run("delete from logs where id = 0; delete from users where id = 1; delete from logs_2 where id = 200");
    site.done("clone", &[]);
    assert_alike(&source, &sink, &["logs", "logs_2", "users"]);
}
