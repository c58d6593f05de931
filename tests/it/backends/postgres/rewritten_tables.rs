//! A table is rewritten while `clone`, `backup` or a first copy reads another one.

use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::PgDb;
use driftless_testkit::until::PATIENCE;

use crate::support::postgres::{JOURNAL, OpenSession, route_with, until_alike};

const TABLES: &str = "
    create table a (id int primary key); insert into a values (1);
    create table z (id int primary key, v int); insert into z select i, i from generate_series(1, 100) i";
const OTHER_METHOD: &str = "create access method other type table handler heap_tableam_handler";
const ROWS: &str = "select count(*), md5(string_agg(z::text, '' order by id)) from z";

fn route(name: &str, more: &str) -> (PgDb, PgDb, TestSite) {
    let route = route_with(name, &format!("parallel: 1\n{more}"));
    route.0.run(&format!("{TABLES}; {OTHER_METHOD}"));
    route.1.run(OTHER_METHOD);
    route
}

/// Runs the command `verb`, and commits `rewrite` when the command has its snapshot and waits to read table `a`.
fn rewrite_during(source: &PgDb, site: &TestSite, verb: &str, rewrite: &str) {
    // This lock keeps nobody from reading the table's definition.
    let lock = OpenSession::after(source, "begin; reindex index a_pkey");
    let program = site.start(verb, &[]);
    let waiting = "do $$ begin while not exists (select from pg_locks where relation = 'a_pkey'::regclass \
        and not granted) loop perform pg_sleep(0.01); end loop; end $$";
    source.run(&format!(
        "set statement_timeout = {}; {waiting}",
        PATIENCE.as_millis()
    ));
    source.run(rewrite);
    lock.end();
    assert!(program.ended(PATIENCE).success(), "{}", site.log());
}

#[test]
fn clone_copies_a_table_that_is_rewritten_meanwhile() {
    let (source, sink, site) = route("rewritten_clone", "");
    let rewrite = "alter table z alter v type int using v + 1";
    rewrite_during(&source, &site, "clone", rewrite);
    assert_eq!(sink.run(ROWS), source.run(ROWS));
}

#[test]
#[ignore = "make test-long"]
fn clone_copies_a_table_that_gets_a_computed_column_meanwhile() {
    let (source, sink, site) = route("widened_clone", "");
    let rewrite = "alter table z add r float8 default random()";
    rewrite_during(&source, &site, "clone", rewrite);
    assert_eq!(sink.run(ROWS), source.run(ROWS));
}

#[test]
#[ignore = "make test-long"]
fn clone_keeps_the_rows_of_a_table_that_becomes_a_partition_after_its_copy() {
    let (source, sink, site) = route("attached_clone", "");
    source.run("create table p (like z including all) partition by range (id)");
    let program = site.spawn_until(site.command("clone", &[]), "snapshot-page", 3);
    let attach = OpenSession::start(&source, "alter table p attach partition z default");
    // The stopped program may still have its lock. Then it releases that, and queues behind the migration.
    let has_begun = "select exists (select from pg_inherits) or exists (select from pg_locks where not granted)";
    site.wait("the migration has begun", PATIENCE, || {
        source.run(has_begun) == "t"
    });
    program.thaw();
    attach.end();

    assert!(program.ended(PATIENCE).success(), "{}", site.log());
    assert_eq!(sink.run(ROWS), source.run(ROWS));
}

#[test]
fn backup_has_a_table_that_is_refilled_meanwhile() {
    let (source, sink, site) = route("rewritten_backup", "");
    let url = source.url();
    site.configure(&format!(
        "name: shop\nbackup: {}\n\
         src: {{ type: postgresql, conn_string: {url:?}, layout: raw, tables: ['public.*'] }}",
        site.backup()
    ));
    let refill = "truncate z; insert into z select i, -i from generate_series(1, 100) i";
    rewrite_during(&source, &site, "backup", refill);

    sink.run(&format!("{TABLES}; truncate a, z"));
    let options = [
        "--from",
        &site.bucket(),
        "-i",
        "identity",
        "--to",
        &sink.url(),
    ];
    let restored = site.run_alone("restore", &options);
    assert_eq!(restored.code, Some(0), "{}", restored.stderr);
    assert_eq!(sink.run(ROWS), source.run(ROWS));
}

#[test]
#[ignore = "make test-long"]
fn a_first_copy_has_a_table_that_is_rewritten_meanwhile() {
    for (name, more) in [("rewritten_run", ""), ("rewritten_journal", JOURNAL)] {
        let route = route(name, more);
        let (source, _, site) = &route;
        let program = site.start_until("snapshot-page", 1);
        source.run("alter table z set access method other");
        program.thaw();

        site.until_caught_up(PATIENCE);
        until_alike(&route, "select count(*) from a");
        assert_eq!(route.1.run(ROWS), source.run(ROWS), "{name}");
        assert!(program.stop(PATIENCE).success());
    }
}

#[test]
#[ignore = "make test-long"]
fn a_copy_goes_on_if_a_table_is_dropped_meanwhile() {
    let replace = "create table y as table z; alter table y add primary key (id); drop table z";
    let rows = ROWS.replace('z', "y");
    let (source, sink, site) = route("dropped_clone", "");
    rewrite_during(&source, &site, "clone", replace);
    assert_eq!(sink.run(&rows), source.run(&rows));

    let route = route("dropped_run", "");
    let program = route.2.start_until("snapshot-page", 1);
    route.0.run(replace);
    program.thaw();
    until_alike(&route, &rows);
    route.2.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());
}
