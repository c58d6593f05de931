//! No secret may leak: not from the most verbose program, on any route and during failures, not from its pages, and not
//! from the servers' logs because of it.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use driftless_testkit::postgres::{self, PostgresServer};
use driftless_testkit::postgres_tls;
use driftless_testkit::program::TestSite;
use driftless_testkit::secrets::{CANARY, leaks, of_driftless};
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, assert_same, items, now_us, uuid};
use driftless_testkit::until::PATIENCE;

use crate::support::postgres::raw_sides;
use crate::support::route_side::RouteSide;

/// Fails if a secret has leaked from a site's programs, from their pages, or from servers because of them.
fn assert_silent(site: &TestSite, servers: &[&PostgresServer]) {
    let mut told = leaks(&site.log());
    told.extend(leaks(&site.pages()));
    for server in servers {
        let log = std::fs::read(&server.log).unwrap();
        told.extend(leaks(&of_driftless(&String::from_utf8_lossy(&log))));
    }
    told.truncate(5);
    assert_eq!(told, Vec::<String>::new(), "secrets have leaked");
}

/// Fails unless only the owner can access the files that a site's programs have created.
fn assert_private(folder: &Path) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        let mode = entry.metadata().unwrap().permissions().mode();
        assert_eq!(
            mode & 0o077,
            0,
            "{} can be read by others: {mode:o}",
            entry.path().display()
        );
    }
}

#[test]
fn no_secret_leaks_from_sqlite_to_postgresql() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::sqlite(&folder.path().join("src"), Some(&items(1_500)));
    route(
        "sp",
        &source,
        &RouteSide::pg(postgres::secondary(), "secrets_sp", None),
    );
}

#[test]
fn no_secret_leaks_from_postgresql_to_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::pg(postgres::primary(), "secrets_ps", Some(&items(1_500)));
    route(
        "ps",
        &source,
        &RouteSide::sqlite(&folder.path().join("dst"), None),
    );
}

#[test]
#[ignore = "make test-long"]
fn no_secret_leaks_from_postgresql_to_postgresql() {
    let source = RouteSide::pg(postgres::primary(), "secrets_pp", Some(&items(1_500)));
    route(
        "pp",
        &source,
        &RouteSide::pg(postgres::secondary(), "secrets_pp", None),
    );
}

/// A whole life cycle: check, copy, follow, verify, repair, a gap, a resync, the end.
fn route(route: &str, source: &RouteSide, sink: &RouteSide) {
    let yaml = format!(
        "name: {CANARY}-{route}\nsrc: {}\ndst: {}\nparallel: 4",
        source.yaml(),
        sink.yaml()
    );
    let site = TestSite::watched(&format!("secrets-{route}"), &yaml);
    site.done("check", &[]);
    let program = site.start("run", &["--log-format", "json"]);
    site.until_caught_up(PATIENCE);
    put(source, "/tokens/planted-new", 1);
    delete(source, "/apps/planted-0000001");
    site.until_caught_up(PATIENCE);
    delete(sink, "/tokens/planted-new");
    put(sink, "/apps/planted-0000002", 2);
    put(sink, "/tokens/planted-extra", 3);
    for options in [&["--json"][..], &["--show", "100"]] {
        let finished = site.run("verify", options);
        assert_eq!(finished.code, Some(4), "{}", finished.stderr);
    }
    assert_eq!(site.done("verify", &["--repair"])["repaired"], 3);
    assert!(program.stop(PATIENCE).success());

    put(source, "/tokens/planted-unseen", 4);
    match source {
        RouteSide::Sqlite(db) => db.run("delete from events;"),
        RouteSide::Pg(_) => drop(site.done("forget --slot-only", &[])),
        _ => panic!("this test does not use that backend"),
    }
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    // Apart from its log, the program writes only its state into the site's folder.
    assert_private(&site.folder().join("state"));
    assert_private(&site.folder().join(format!("state/{CANARY}-{route}")));
    program.kill();
    drop(site.run("status", &[]));
    drop(site.run("forget --slot-only", &[]));

    let log = site.log();
    let pages = site.pages();
    for said in ["TRACE", "commit landed", "gap: the replica lacks changes"] {
        assert!(
            log.contains(said),
            "the log must be complete, but lacks {said:?}:\n{log}"
        );
    }
    for page in ["GET /metrics", "GET /status.json", "GET /readyz"] {
        assert!(pages.contains(page), "the saved pages lack {page}");
    }
    assert!(
        pages.contains(&format!("driftless_state{{pipeline=\"{CANARY}-{route}\"")),
        "{pages}"
    );
    assert_silent(&site, &[postgres::primary(), postgres::secondary()]);
}

fn put(side: &RouteSide, key: &str, n: u64) {
    let value = Some(format!("planted-{n}").into_bytes());
    let item = TeleportItem {
        key: key.into(),
        value,
        expires: None,
        revision: uuid(n),
    };
    match side {
        RouteSide::Sqlite(db) => db.put(&item),
        RouteSide::Pg(db) => db.put(&item),
        _ => panic!("this test does not use that backend"),
    }
}

fn delete(side: &RouteSide, key: &str) {
    match side {
        RouteSide::Sqlite(db) => db.delete(key),
        RouteSide::Pg(db) => db.delete(key),
        _ => panic!("this test does not use that backend"),
    }
}

#[test]
#[ignore = "make test-long"]
fn refused_rows_are_reported_without_their_values() {
    let source = PgDb::empty(postgres::primary(), "secrets_raw");
    let sink = PgDb::empty(postgres::secondary(), "secrets_raw");
    // For raw tables, the server's own log is the operator's business.
    sink.run(&format!(
        "alter database {} set log_min_messages = fatal",
        sink.name
    ));
    source.run("create table t (id text primary key, mail text not null unique, v text)");
    source
        .run("insert into t select 'planted-' || i, 'planted-mail-' || i, 'planted-v' from generate_series(1, 500) i");
    let site = TestSite::watched(
        "secrets-raw",
        &format!("name: {CANARY}-raw\n{}", raw_sides(&source, &sink)),
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    // First, a foreign row holds a unique value. Then two rows swap theirs.
    sink.run("insert into t values ('planted-foreign', 'planted-taken', null)");
    source.run("insert into t values ('planted-late', 'planted-taken', null)");
    site.wait("the table is resynced", PATIENCE, || {
        site.log().contains("the table is resynced")
    });
    source.run(
        "begin; update t set mail = 'planted-between' where id = 'planted-1';
         update t set mail = 'planted-mail-1' where id = 'planted-2';
         update t set mail = 'planted-mail-2' where id = 'planted-1'; commit",
    );
    site.until_caught_up(PATIENCE);
    let sum = "select count(*), md5(string_agg(t::text, '|' order by t::text)) from t";
    assert_eq!(source.run(sum), sink.run(sum));
    sink.run("update t set v = 'planted-other' where id = 'planted-7'");
    assert_eq!(site.run("verify", &[]).code, Some(4));
    site.done("verify", &["--repair"]);

    // Each refusal stops the table with an error that names its cause.
    sink.run("alter table t add constraint short check (v <> 'planted-refused')");
    source.run("update t set v = 'planted-refused' where id = 'planted-3'");
    site.wait("the constraint is named", PATIENCE, || {
        site.log().contains("constraint \"short\"")
    });
    assert!(program.stop(PATIENCE).success());
    sink.run(
        "alter table t drop constraint short;
         create function refuse() returns trigger language plpgsql as
           $$ begin raise exception 'no % for %', new.v, new.id using detail = new.mail; end $$;
         create trigger refuse before insert or update on t for each row execute function refuse();
         alter table t enable always trigger refuse",
    );
    let program = site.start("run", &["--log-format", "json", "--json"]);
    site.until("the trigger's error is named", PATIENCE, |status| {
        status["reason"].to_string().contains("P0001")
    });
    sink.run("drop trigger refuse on t");
    site.until_caught_up(PATIENCE);
    assert_eq!(source.run(sum), sink.run(sum));
    assert!(program.stop(PATIENCE).success());
    site.done("forget --slot-only", &[]);
    assert_silent(&site, &[postgres::primary(), postgres::secondary()]);
}

/// Unusable connection strings, each with a secret in it.
fn unusable(folder: &Path) -> Vec<String> {
    let file = |name: &str, text: &str| {
        let path = folder.join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let garbage = file(
        "garbage.pem",
        "-----BEGIN PRIVATE KEY-----\nplanted-key\n-----END PRIVATE KEY-----\n",
    );
    let passfile = file("passfile", "*:*:*:*:planted-pass\n");
    let port = postgres::primary().port;
    let mut all: Vec<String> = [
        "planted-alone",
        "mysql://u:planted-1@h/d",
        "postgresql://u:planted-2@h:port/d",
        "postgresql://u:planted-3@[::1/d",
        "postgresql://u:planted%zz@h/d",
        "postgresql://u:planted-4@h/d?sslmode=planted-mode",
        "postgresql://u:planted-5@h/d?planted-6",
        "host=h user=u password='planted-7",
        "host=h user=u password=planted-8 planted-9",
        "host=h user=u passwort=planted-10",
        "host=h user=u password=planted-11 connect_timeout=planted-12",
        "host=h user=u password=planted-13 service=undefined",
    ]
    .map(str::to_owned)
    .into();
    all.extend([
        format!("postgresql://postgres:planted-wrong@127.0.0.1:{port}/postgres"),
        format!("postgresql://postgres:planted%2Dwrong@127.0.0.1:{port}/postgres?sslmode=prefer"),
        format!("host=127.0.0.1 port={port} user=postgres dbname=postgres password=planted-wrong"),
        format!("host=127.0.0.1 port={port} user=postgres dbname=postgres passfile={passfile}"),
        format!("host=127.0.0.1 port={port} user=unknown password=planted-wrong dbname=nothing"),
        format!("host=127.0.0.1 port={port} user=postgres password=planted-wrong sslmode=require"),
        format!(
            "host=0.0.0.0 port={port} user=postgres password={} dbname=postgres",
            postgres::PASSWORD
        ),
        postgres_tls::secured("scram_user", "password=planted-wrong sslmode=require"),
        postgres_tls::secured("scram_user", "password=planted-wrong sslmode=verify-full"),
        postgres_tls::secured(
            "scram_user",
            "password=planted-wrong sslmode=verify-full sslrootcert=CERTS/other.crt",
        ),
        postgres_tls::secured(
            "scram_user",
            &format!("password=planted-wrong sslmode=verify-ca sslrootcert={garbage}"),
        ),
        postgres_tls::secured(
            "cert_user",
            &format!("sslmode=require sslcert=CERTS/client.crt sslkey={garbage}"),
        ),
    ]);
    all
}

#[test]
#[ignore = "make test-long"]
fn an_unusable_connection_string_is_never_repeated() {
    let site = TestSite::watched("secrets-connections", "");
    let backend = SqliteDb::create(site.folder().join("backend"), &items(30)).folder;
    let other = format!(
        "{{ type: sqlite, path: {:?} }}",
        backend.display().to_string()
    );
    for conn_string in unusable(site.folder()) {
        let postgresql = format!("{{ type: postgresql, conn_string: {conn_string:?} }}");
        for (src, dst) in [(&postgresql, &other), (&other, &postgresql)] {
            site.configure(&format!(
                "name: {CANARY}\nsrc: {src}\ndst: {dst}\nforce: true"
            ));
            for verb in [
                "check -v",
                "status",
                "verify",
                "clone",
                "run",
                "forget --slot-only",
            ] {
                if verb == "forget --slot-only" && src == &other {
                    continue;
                }
                let finished = site.run(verb, &[]);
                // If the source does not answer, `status` still reports what the destination knows.
                let fine = finished.code == Some(0) && verb == "status" && src == &postgresql;
                assert!(
                    fine || matches!(finished.code, Some(1 | 2)),
                    "{verb} with {conn_string}: {}",
                    finished.stderr
                );
            }
        }
    }
    assert_silent(&site, &[postgres::primary(), &postgres_tls::secure().pg]);
}

#[test]
fn the_canary_reaches_the_log_so_the_search_would_find_leaks() {
    let site = TestSite::watched(
        "secrets-canary",
        "src: {type: sqlite, path: /a}\ndst: {type: sqlite, path: /b}",
    );
    let finished = site.run("status", &["-p", CANARY]);
    assert_eq!(finished.code, Some(2));
    assert!(site.log().contains(CANARY), "{}", site.log());
    assert_silent(&site, &[]);
}
