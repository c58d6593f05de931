//! `check` against a real PostgreSQL server: each test provokes findings, and the printed statements repair them.

use driftless_core::model::{CheckFinding, DataLayout, FindingSeverity};
use driftless_core::source::Source;
use driftless_postgres::PostgresOptions;
use driftless_postgres::PostgresSource;
use driftless_postgres::preflight_checks;
use driftless_testkit::postgres;

use crate::pg_options;

fn errors(findings: &[CheckFinding]) -> Vec<&CheckFinding> {
    for finding in findings {
        let text = format!("{finding:?}");
        assert!(
            !text.contains("planted") && !text.contains(postgres::PASSWORD),
            "{text}"
        );
    }
    findings
        .iter()
        .filter(|finding| finding.level == FindingSeverity::Error)
        .collect()
}

fn has(findings: &[CheckFinding], level: FindingSeverity, words: &str) -> bool {
    findings
        .iter()
        .any(|finding| finding.level == level && finding.what.contains(words))
}

fn raw(database: &str, user: &str, password: &str) -> PostgresOptions {
    let port = postgres::primary().port;
    let conn_string =
        format!("host=127.0.0.1 port={port} dbname={database} user={user} password={password}");
    PostgresOptions {
        layout: DataLayout::Raw,
        tables: vec!["public.*".into()],
        ..pg_options(database, conn_string)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_correct_source_has_no_errors() {
    let database = postgres::primary().database("check_fine");
    postgres::primary().psql(&database, "create table a (id int primary key)");
    let findings = preflight_checks::source(&raw(&database, "postgres", postgres::PASSWORD)).await;
    assert!(errors(&findings).is_empty(), "{findings:?}");
    assert!(
        has(
            &findings,
            FindingSeverity::Warning,
            "max_slot_wal_keep_size is -1"
        ),
        "{findings:?}"
    );
    assert!(
        has(&findings, FindingSeverity::Note, "will be created"),
        "{findings:?}"
    );
    assert_eq!(
        postgres::primary().psql(&database, "select count(*) from pg_publication"),
        "0"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_publication_is_a_warning_once_a_stream_exists() {
    let server = postgres::primary();
    let database = server.database("check_gone");
    server.psql(&database, "create table a (id int primary key)");
    let options = raw(&database, "postgres", postgres::PASSWORD);
    let source = PostgresSource::new(&options).unwrap();
    source.snapshot_position().await.unwrap();
    let findings = preflight_checks::source(&options).await;
    assert!(
        has(
            &findings,
            FindingSeverity::Note,
            "publishes exactly the replicated tables"
        ),
        "{findings:?}"
    );
    server.psql(
        &database,
        &format!("drop publication {}", options.publication()),
    );
    let findings = preflight_checks::source(&options).await;
    assert!(
        has(
            &findings,
            FindingSeverity::Warning,
            "does not publish \"public\".\"a\""
        ),
        "{findings:?}"
    );
    assert!(
        !has(&findings, FindingSeverity::Note, "will be created"),
        "{findings:?}"
    );
    drop(source);
    server.psql(
        &database,
        &format!("select pg_drop_replication_slot('{}')", options.slot()),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn check_refuses_a_slot_of_another_database_as_run_does() {
    let server = postgres::primary();
    let database = server.database("check_slot");
    let other = server.database("check_slot");
    server.psql(&database, "create table a (id int primary key)");
    let options = raw(&database, "postgres", postgres::PASSWORD);
    let slot = options.slot();
    server.psql(
        &other,
        &format!("select pg_create_logical_replication_slot('{slot}', 'pgoutput')"),
    );
    let belongs = format!("it belongs to database \"{other}\"");
    assert!(has(
        &preflight_checks::source(&options).await,
        FindingSeverity::Error,
        &belongs
    ));
    let refused = PostgresSource::new(&options)
        .unwrap()
        .snapshot_position()
        .await
        .unwrap_err();
    assert!(refused.to_string().contains(&belongs), "{refused}");
    server.psql(
        &other,
        &format!("select pg_drop_replication_slot('{slot}')"),
    );
    server.psql(
        &database,
        &format!("drop publication if exists {}", options.publication()),
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn every_missing_permission_is_found_and_its_statement_repairs_it() {
    let server = postgres::primary();
    let database = server.database("check_weak");
    let role = format!("{database}_role");
    server.psql(
        &database,
        "create table a (id serial primary key); create table b (id int)",
    );
    server.psql(
        &database,
        &format!("create role {role} login password 'planted-check'"),
    );
    let options = raw(&database, &role, "planted-check");
    assert!(has(
        &preflight_checks::source(&options).await,
        FindingSeverity::Warning,
        "sequence \"public\".\"a_id_seq\": the role may not"
    ));
    for words in [
        "cannot open a replication connection",
        "table public.b",
        "table \"public\".\"a\": the role may not read it",
    ] {
        assert!(
            has(
                &preflight_checks::source(&options).await,
                FindingSeverity::Error,
                words
            ),
            "{words}"
        );
    }
    for _ in 0..5 {
        let findings = preflight_checks::source(&options).await;
        for finding in errors(&findings) {
            let fix = finding.advice.clone();
            if fix.starts_with("change the table") {
                server.psql(&database, "alter table b add primary key (id)");
            } else {
                server.psql(&database, &fix);
            }
        }
    }
    let findings = preflight_checks::source(&options).await;
    assert!(errors(&findings).is_empty(), "{findings:?}");
    let sequence = findings
        .iter()
        .find(|finding| finding.what.starts_with("sequence"))
        .unwrap();
    server.psql(&database, &sequence.advice.clone());
    assert!(!has(
        &preflight_checks::source(&options).await,
        FindingSeverity::Warning,
        "sequence"
    ));
    server.psql(
        &database,
        &format!("drop publication {}", options.publication()),
    );
    server.psql(
        &database,
        &format!("drop owned by {role}; drop role {role}"),
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn missing_write_permissions_at_the_destination_are_found() {
    let server = postgres::primary();
    let database = server.database("check_dst");
    let role = format!("{database}_role");
    server.psql(
        &database,
        &format!("create role {role} login password 'planted-check'"),
    );
    server.psql(
        &database,
        "create table a (id int primary key); create table b (id int references a)",
    );
    let options = PostgresOptions {
        is_audit: true,
        ..raw(&database, &role, "planted-check")
    };
    let findings = preflight_checks::destination(&options).await;
    assert!(
        has(&findings, FindingSeverity::Error, "schema driftless"),
        "{findings:?}"
    );
    assert!(
        has(
            &findings,
            FindingSeverity::Error,
            "table \"public\".\"a\": the role may not write it"
        ),
        "{findings:?}"
    );
    assert!(
        has(
            &findings,
            FindingSeverity::Warning,
            "triggers and foreign keys will act"
        ),
        "{findings:?}"
    );
    assert!(
        has(
            &findings,
            FindingSeverity::Warning,
            "can appear in its server's log"
        ),
        "{findings:?}"
    );
    for finding in errors(&findings) {
        server.psql(&database, &finding.advice.clone().replace("<role>", &role));
    }
    let version: u32 = server
        .psql(&database, "show server_version_num")
        .parse()
        .unwrap();
    if version >= 150_000 {
        for finding in findings
            .iter()
            .filter(|finding| finding.level == FindingSeverity::Warning)
        {
            if finding.advice.starts_with("grant set") {
                let grant = &finding.advice;
                server.psql(&database, grant);
            }
        }
    }
    let findings = preflight_checks::destination(&options).await;
    assert!(errors(&findings).is_empty(), "{findings:?}");
    assert!(
        version < 150_000
            || has(
                &findings,
                FindingSeverity::Note,
                "will show no replicated rows"
            ),
        "{findings:?}"
    );
    let findings =
        preflight_checks::destination(&raw(&database, "postgres", postgres::PASSWORD)).await;
    assert!(
        errors(&findings).is_empty() && !has(&findings, FindingSeverity::Warning, "triggers"),
        "{findings:?}"
    );
    server.psql(
        &database,
        "create function f() returns trigger language plpgsql as 'begin return null; end'; \
         create trigger audit before insert on a for each row execute function f(); alter table a enable always trigger audit; \
         create rule log as on delete to a do also notify a; alter table a enable replica rule log",
    );
    let findings =
        preflight_checks::destination(&raw(&database, "postgres", postgres::PASSWORD)).await;
    let acting: Vec<&CheckFinding> = findings
        .iter()
        .filter(|finding| finding.what.contains("may change them"))
        .collect();
    assert_eq!(acting.len(), 2, "{findings:?}");
    for finding in acting {
        server.psql(&database, finding.advice.split_once(';').unwrap().0);
    }
    let findings =
        preflight_checks::destination(&raw(&database, "postgres", postgres::PASSWORD)).await;
    assert!(
        has(
            &findings,
            FindingSeverity::Note,
            "from acting on replicated rows"
        ),
        "{findings:?}"
    );
    server.psql(
        &database,
        &format!("drop owned by {role}; drop role {role}"),
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_server_log_that_would_show_rows_is_found() {
    let server = postgres::primary();
    let database = server.database("check_log");
    let role = format!("{database}_role");
    server.psql(
        &database,
        &format!("create role {role} login password 'planted-check'"),
    );
    server.psql(
        &database,
        &format!("alter role {role} set log_min_duration_statement = '1h'"),
    );
    let options = PostgresOptions {
        is_audit: true,
        ..raw(&database, &role, "planted-check")
    };
    let findings = preflight_checks::destination(&options).await;
    assert!(
        has(
            &findings,
            FindingSeverity::Error,
            "the server's log will contain all replicated rows"
        ),
        "{findings:?}"
    );
    let teleport = PostgresOptions {
        layout: DataLayout::Cluster,
        tables: Vec::new(),
        ..options.clone()
    };
    assert!(has(
        &preflight_checks::destination(&teleport).await,
        FindingSeverity::Warning,
        "driftless writes items by COPY"
    ));
    let found = findings
        .iter()
        .find(|finding| finding.what.contains("all replicated rows"))
        .unwrap();
    server.psql(&database, &found.advice);
    let findings = preflight_checks::destination(&options).await;
    assert!(
        has(&findings, FindingSeverity::Note, "shows no parameters"),
        "{findings:?}"
    );
    server.psql(
        &database,
        &format!("drop owned by {role}; drop role {role}"),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreachable_server_is_a_single_error() {
    let options = pg_options(
        "s",
        "host=127.0.0.1 port=1 user=u password=planted-1 dbname=d connect_timeout=2",
    );
    for findings in [
        preflight_checks::source(&options).await,
        preflight_checks::destination(&options).await,
    ] {
        assert_eq!(errors(&findings).len(), 1, "{findings:?}");
        assert!(
            has(&findings, FindingSeverity::Error, "127.0.0.1:1"),
            "{findings:?}"
        );
    }
    let broken = pg_options("s", "host=h pasword=planted-2");
    let findings = preflight_checks::source(&broken).await;
    assert!(
        has(&findings, FindingSeverity::Error, "`pasword`"),
        "{findings:?}"
    );
    errors(&findings);
}
