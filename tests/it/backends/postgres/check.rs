//! `check` and `clone` agree about databases and tables.

use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb, assert_same, items, now_us};

/// Teleport creates its backend's database itself, so a configuration that works for Teleport must work here, too.
#[test]
fn a_missing_destination_database_is_created_as_teleport_does() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(20));
    let sink = PgDb {
        server: postgres::secondary(),
        name: format!("unmade_{}", std::process::id()),
    };
    let dst = sink.yaml_by(sink.server.port);
    let site = TestSite::new("unmade", &format!("src: {}\ndst: {dst}\n", source.yaml()));
    let checked = site.run("check", &["-v"]);
    assert_eq!(checked.code, Some(0), "{}", checked.stdout);
    assert!(
        checked.stdout.contains("`run` and `clone` create it"),
        "{}",
        checked.stdout
    );
    site.done("clone", &[]);
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    let form = "select pg_encoding_to_char(encoding), datcollate from pg_database where datname = current_database()";
    assert_eq!(sink.run(form), "UTF8|C");

    // Other applications choose their own encoding and collation, so driftless does not create their databases.
    let raw = dst
        .replace(&sink.name, "unmade_raw")
        .replace(" }", ", layout: raw }");
    let tables = raw
        .replace(" }", ", tables: [\"public.*\"] }")
        .replace("unmade_raw", &sink.name);
    site.configure(&format!("src: {tables}\ndst: {raw}\n"));
    let refused = site.run("clone", &[]);
    assert_eq!(refused.code, Some(2), "{}", refused.stderr);
    assert!(
        refused.stderr.contains("create database \"unmade_raw\""),
        "{}",
        refused.stderr
    );
    sink.server
        .psql("postgres", &format!("drop database {}", sink.name));
}

#[test]
#[ignore = "make test-long"]
fn a_table_excluded_by_a_pattern_is_not_copied() {
    let source = PgDb::empty(postgres::primary(), "left_out");
    let sink = PgDb::empty(postgres::secondary(), "left_out");
    source.run("create table kept (id int primary key); insert into kept values (1); create table left_out (id int)");
    let [src, dst] =
        [&source, &sink].map(|db| db.yaml_by(db.server.port).replace(" }", ", layout: raw }"));
    let site = TestSite::new("left-out", "");
    let configure = |tables: &str| {
        let src = src.replace(" }", &format!(", tables: [{tables}] }}"));
        site.configure(&format!("src: {src}\ndst: {dst}\n"));
    };
    configure("'public.*'");
    let checked = site.run("check", &["-v"]).stdout;
    assert!(
        checked.contains("add \"!public.left_out\" to `tables`"),
        "{checked}"
    );
    configure("'public.*', '!public.left_out'");
    site.done("clone", &[]);
    assert_eq!(
        sink.run("select table_name from information_schema.tables where table_schema = 'public'"),
        "kept"
    );
}
