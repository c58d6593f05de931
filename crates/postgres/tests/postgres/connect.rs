//! Connections to a real PostgreSQL server: every `sslmode`, every login method, several hosts, the environment.

use std::collections::HashMap;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use driftless_core::error::{Error, ErrorKind};
use driftless_postgres::connect::PostgresConnectionInfo;
use driftless_postgres::{AuthMode, PostgresConnector, SessionSettings};
use driftless_testkit::etcd::FaultProxy;
use driftless_testkit::port;
use driftless_testkit::postgres::{self};
use driftless_testkit::postgres_tls::{SECRET, elsewhere, secure, secured};

fn endpoint_in(conn_string: &str, env: &HashMap<&str, String>) -> Result<PostgresConnector, Error> {
    let lookup = |name: &str| env.get(name).cloned();
    let info = PostgresConnectionInfo::parse(conn_string, &lookup, &|_| {
        Err(Error::config("no service file"))
    })?;
    Ok(PostgresConnector::from_info(
        info,
        AuthMode::Password,
        "it's a test",
    ))
}

fn endpoint(conn_string: &str) -> PostgresConnector {
    endpoint_in(conn_string, &HashMap::new()).unwrap()
}

/// What the server reports about a connection.
#[derive(Debug, PartialEq, Eq)]
struct ReportedConnection {
    user: String,
    encrypted: bool,
    application: String,
}

/// Opens a replication connection and a session, and checks that the server reports the same for both.
async fn connect(endpoint: &PostgresConnector) -> Result<ReportedConnection, Error> {
    let sql = "select usename, coalesce(ssl, false)::text, application_name from pg_stat_activity \
               left join pg_stat_ssl using (pid) where pid = pg_backend_pid()";
    let wire = endpoint.replication().await;
    let session = endpoint.session(&SessionSettings::ADMIN).await;
    let (mut wire, session) = match (wire, session) {
        (Ok(wire), Ok(session)) => (wire, session),
        (Err(wire), Err(session)) => {
            assert_eq!(wire.kind(), session.kind(), "{wire} / {session}");
            for error in [&wire, &session] {
                assert!(!error.to_string().contains("planted"), "{error}");
            }
            return Err(wire);
        }
        (wire, session) => panic!(
            "the two connections disagree: {:?} / {:?}",
            wire.err(),
            session.err()
        ),
    };
    let row = session.query_one(sql, &[]).await.unwrap();
    let seen = ReportedConnection {
        user: row.get(0),
        encrypted: row.get::<_, String>(1) == "true",
        application: row.get(2),
    };
    let rows = wire.simple_query(sql).await.unwrap();
    let text = |column: usize| rows[0][column].clone().unwrap();
    assert_eq!(
        seen,
        ReportedConnection {
            user: text(0),
            encrypted: text(1) == "true",
            application: text(2)
        }
    );
    let system = wire.simple_query("IDENTIFY_SYSTEM").await.unwrap();
    assert_eq!(system[0][3].as_deref(), Some("postgres"));
    Ok(seen)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn each_sslmode_encrypts_and_verifies_as_libpq_says() {
    let password = format!("password={SECRET}");
    for (user, more, encrypted) in [
        ("scram_user", "sslmode=disable", Some(false)),
        ("scram_user", "sslmode=allow", Some(false)),
        ("scram_user", "sslmode=prefer", Some(true)),
        ("scram_user", "", Some(true)),
        ("scram_user", "sslmode=require", Some(true)),
        (
            "scram_user",
            "sslmode=require sslsni=0 ssl_min_protocol_version=TLSv1.3",
            Some(true),
        ),
        (
            "scram_user",
            "sslmode=require ssl_max_protocol_version=TLSv1.2",
            Some(true),
        ),
        (
            "scram_user",
            "sslmode=require sslrootcert=CERTS/ca.crt",
            Some(true),
        ),
        (
            "scram_user",
            "sslmode=verify-ca sslrootcert=CERTS/ca.crt",
            Some(true),
        ),
        (
            "scram_user",
            "sslmode=verify-full sslrootcert=CERTS/ca.crt",
            Some(true),
        ),
        // The server's own certificate, copied as the root.
        (
            "scram_user",
            "sslmode=verify-full sslrootcert=CERTS/server.crt",
            Some(true),
        ),
        // If pg_hba.conf refuses one way, the other way is tried.
        ("tls_user", "sslmode=allow", Some(true)),
        ("clear_user", "sslmode=prefer", Some(false)),
        ("tls_user", "sslmode=disable", None),
        ("clear_user", "sslmode=require", None),
        // As in libpq, a file of roots makes every mode verify the chain.
        (
            "tls_user",
            "sslmode=require sslrootcert=CERTS/other.crt",
            None,
        ),
        (
            "tls_user",
            "sslmode=verify-ca sslrootcert=CERTS/other.crt",
            None,
        ),
        (
            "tls_user",
            "sslmode=verify-full sslrootcert=CERTS/other.crt",
            None,
        ),
        (
            "tls_user",
            "sslmode=verify-full sslrootcert=CERTS/none.crt",
            None,
        ),
        ("tls_user", "sslmode=verify-full", None),
        ("tls_user", "sslrootcert=system", None),
    ] {
        let conn_string = secured(user, &format!("{password} {more}"));
        let seen = connect(&endpoint(&conn_string)).await;
        match (encrypted, seen) {
            (Some(encrypted), Ok(seen)) => {
                assert_eq!(
                    (seen.user.as_str(), seen.encrypted),
                    (user, encrypted),
                    "{user} {more}"
                );
                assert_eq!(seen.application, "driftless it's a test");
            }
            (None, Err(error)) => {
                assert_eq!(error.kind(), ErrorKind::Refused, "{user} {more}: {error}")
            }
            (expected, seen) => panic!("{user} {more}: expected {expected:?}, saw {seen:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_remote_server_is_verified_by_default() {
    let port = postgres::primary().port;
    let error = connect(&endpoint(&elsewhere(port, ""))).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Refused);
    let said = error.to_string();
    assert!(
        said.contains("has no TLS") && said.contains("set sslmode explicitly"),
        "{said}"
    );
    assert!(
        !connect(&endpoint(&elsewhere(port, "sslmode=prefer")))
            .await
            .unwrap()
            .encrypted
    );
    let chosen = HashMap::from([("PGSSLMODE", "disable".to_owned())]);
    assert!(
        !connect(&endpoint_in(&elsewhere(port, ""), &chosen).unwrap())
            .await
            .unwrap()
            .encrypted
    );

    let port = secure().pg.port;
    let certs = secure().certs.display();
    let error = connect(&endpoint(&elsewhere(port, ""))).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Refused);
    assert!(
        error
            .to_string()
            .contains("set sslrootcert to its root certificate; without sslmode="),
        "{error}"
    );
    assert!(
        connect(&endpoint(&elsewhere(
            port,
            &format!("sslrootcert={certs}/other.crt")
        )))
        .await
        .is_err()
    );
    for chosen in [
        format!("sslrootcert={certs}/ca.crt"),
        "sslmode=require".to_owned(),
    ] {
        assert!(
            connect(&endpoint(&elsewhere(port, &chosen)))
                .await
                .unwrap()
                .encrypted,
            "{chosen}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_direct_tls_handshake_needs_postgresql_17() {
    let conn_string = secured(
        "scram_user",
        &format!("password={SECRET} sslmode=require sslnegotiation=direct"),
    );
    let version: u32 = secure()
        .pg
        .psql("postgres", "show server_version_num")
        .parse()
        .unwrap();
    match connect(&endpoint(&conn_string)).await {
        Ok(seen) => assert!(seen.encrypted && version >= 170_000, "{seen:?}"),
        Err(error) => {
            assert!(version < 170_000, "{error}");
            assert!(error.to_string().contains("needs PostgreSQL 17"), "{error}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_verify_full_refuses_a_name_missing_in_the_certificate() {
    let port = secure().pg.port;
    let base =
        format!("host=127.0.0.1 port={port} dbname=postgres user=scram_user password={SECRET}");
    let root = secure().certs.join("ca.crt").display().to_string();
    connect(&endpoint(&format!(
        "{base} sslmode=verify-ca sslrootcert={root}"
    )))
    .await
    .unwrap();
    let refused = connect(&endpoint(&format!(
        "{base} sslmode=verify-full sslrootcert={root}"
    )))
    .await
    .unwrap_err();
    assert!(refused.to_string().contains("subjectAltName"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_login_method_works_and_a_wrong_password_is_reported() {
    for (user, more, works) in [
        (
            "scram_user",
            "sslmode=require channel_binding=require",
            true,
        ),
        (
            "scram_user",
            "sslmode=require channel_binding=disable",
            true,
        ),
        (
            "scram_user",
            "sslmode=disable channel_binding=require",
            false,
        ),
        ("md5_user", "sslmode=disable", true),
        ("md5_user", "sslmode=require channel_binding=require", false),
        ("password_user", "sslmode=require", true),
        (
            "password_user",
            "sslmode=require channel_binding=require",
            false,
        ),
        ("trust_user", "sslmode=disable", true),
        (
            "trust_user",
            "sslmode=require channel_binding=require",
            false,
        ),
    ] {
        let seen = connect(&endpoint(&secured(
            user,
            &format!("password={SECRET} {more}"),
        )))
        .await;
        assert_eq!(seen.is_ok(), works, "{user} {more}: {seen:?}");
    }
    for user in ["scram_user", "md5_user", "password_user", "unknown_user"] {
        let error = connect(&endpoint(&secured(user, "password=planted-wrong")))
            .await
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Refused);
        assert!(
            error
                .to_string()
                .contains("check the user and the password"),
            "{error}"
        );
        let error = connect(&endpoint(&secured(user, "sslmode=disable")))
            .await
            .unwrap_err();
        assert!(error.to_string().contains("asks for a password"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_client_certificate_logs_in_without_a_password() {
    let tls = "sslmode=verify-full sslrootcert=CERTS/ca.crt";
    for key in ["client.key", "client.pkcs1.key"] {
        let more = format!("{tls} sslcert=CERTS/client.crt sslkey=CERTS/{key}");
        let seen = connect(&endpoint(&secured("cert_user", &more)))
            .await
            .unwrap();
        assert_eq!((seen.user.as_str(), seen.encrypted), ("cert_user", true));
    }
    for more in [
        tls.to_owned(),
        format!("{tls} sslcert=CERTS/client.crt sslkey=CERTS/none.key"),
        format!("{tls} sslcert=CERTS/client.crt sslkey=CERTS/server.crt"),
        format!("{tls} sslcert=CERTS/client.crt sslkey=CERTS/client.key sslcertmode=disable"),
        format!("{tls} sslcert=CERTS/client.crt sslkey=CERTS/other.key"),
    ] {
        let error = connect(&endpoint(&secured("cert_user", &more)))
            .await
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Refused, "{more}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn an_unreachable_server_is_named_and_the_next_one_is_tried() {
    let free = port::free();
    let user = format!(
        "dbname=postgres user=postgres password={} sslmode=disable",
        postgres::PASSWORD
    );
    let error = connect(&endpoint(&format!("host=127.0.0.1 port={free} {user}")))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Transient);
    assert!(
        error.to_string().contains(&format!("127.0.0.1:{free}")),
        "{error}"
    );
    let error = connect(&endpoint(&format!("host=no-such-host.invalid {user}")))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Transient);
    assert!(
        error.to_string().contains("no-such-host.invalid"),
        "{error}"
    );
    let both = format!(
        "host=127.0.0.1,127.0.0.1 port={free},{} {user}",
        postgres::primary().port
    );
    connect(&endpoint(&both)).await.unwrap();
    // This listener never answers, so the timeout ends the attempt.
    let deaf = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = deaf.local_addr().unwrap().port();
    let error = connect(&endpoint(&format!(
        "host=127.0.0.1 port={port} connect_timeout=2 {user}"
    )))
    .await
    .unwrap_err();
    assert!(
        error.to_string().contains("no answer within 2 s"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn target_session_attrs_picks_the_server() {
    let first = postgres::primary();
    let second = postgres::secondary();
    let database = second.database("attrs");
    first.psql("postgres", &format!("create database {database}"));
    second.psql(
        "postgres",
        &format!("alter database {database} set default_transaction_read_only = on"),
    );
    let base = format!(
        "dbname={database} user=postgres password={} sslmode=disable",
        postgres::PASSWORD
    );
    let hosts = format!(
        "host=127.0.0.1,127.0.0.1 port={},{}",
        second.port, first.port
    );
    let port = "select inet_server_port()";
    for (attrs, expected) in [
        ("any", second.port),
        ("read-only", second.port),
        ("read-write", first.port),
        ("primary", second.port),
        ("prefer-standby", second.port),
    ] {
        let endpoint = endpoint(&format!("{hosts} {base} target_session_attrs={attrs}"));
        let row = endpoint
            .session(&SessionSettings::ADMIN)
            .await
            .unwrap()
            .query_one(port, &[])
            .await
            .unwrap();
        assert_eq!(row.get::<_, i32>(0), i32::from(expected), "{attrs}");
        let rows = endpoint
            .replication()
            .await
            .unwrap()
            .simple_query(port)
            .await
            .unwrap();
        assert_eq!(
            rows[0][0].as_deref(),
            Some(expected.to_string().as_str()),
            "{attrs}"
        );
    }
    let error = endpoint(&format!("{hosts} {base} target_session_attrs=standby"))
        .session(&SessionSettings::ADMIN)
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("target_session_attrs"),
        "{error}"
    );
}

/// Each proxy goes silent after another number of bytes: in the login, the question for the role, the settings, or never.
#[tokio::test(flavor = "multi_thread")]
async fn connect_timeout_covers_the_question_for_the_servers_role() {
    let attempts = (1..=32).map(|hundreds| async move {
        let proxy = FaultProxy::to(postgres::primary().port);
        proxy.silent_after(100 * hundreds);
        let login = format!(
            "user=postgres password={} sslmode=disable connect_timeout=3",
            postgres::PASSWORD
        );
        let endpoint = endpoint(&format!(
            "host=127.0.0.1 port={} {login} target_session_attrs=primary",
            proxy.port
        ));
        let attempt = tokio::time::timeout(Duration::from_secs(60), endpoint.replication()).await;
        let connected = attempt
            .unwrap_or_else(|_| panic!("no timeout after {hundreds}00 bytes"))
            .is_ok();
        (connected, proxy.is_silent())
    });
    let outcomes = futures_util::future::join_all(attempts).await;
    assert_eq!(outcomes[0], (false, true));
    assert!(
        !outcomes[31].1,
        "a login needs more bytes than this test tries"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn passfile_socket_and_environment_complete_the_connection_string() {
    let server = &secure().pg;
    let dir = tempfile::tempdir().unwrap();
    let passfile = dir.path().join("pgpass");
    std::fs::write(
        &passfile,
        format!("localhost:{}:*:scram_user:{SECRET}\n", server.port),
    )
    .unwrap();
    std::fs::set_permissions(&passfile, std::fs::Permissions::from_mode(0o600)).unwrap();
    let env = HashMap::from([
        ("PGHOST", "localhost".to_owned()),
        ("PGPORT", server.port.to_string()),
        ("PGUSER", "scram_user".to_owned()),
        ("PGDATABASE", "postgres".to_owned()),
        ("PGPASSFILE", passfile.display().to_string()),
        ("PGSSLMODE", "verify-full".to_owned()),
        (
            "PGSSLROOTCERT",
            secure().certs.join("ca.crt").display().to_string(),
        ),
        ("PGAPPNAME", "named by the environment".to_owned()),
        ("PGOPTIONS", "-c search_path=elsewhere".to_owned()),
    ]);
    let seen =
        connect(&endpoint_in("postgresql://?pool_max_conns=10&hostaddr=127.0.0.1", &env).unwrap())
            .await
            .unwrap();
    assert_eq!((seen.user.as_str(), seen.encrypted), ("scram_user", true));
    assert_eq!(seen.application, "named by the environment");
    let endpoint = endpoint_in("hostaddr=127.0.0.1", &env).unwrap();
    let row = endpoint
        .session(&SessionSettings::READ)
        .await
        .unwrap()
        .query_one("show search_path", &[])
        .await
        .unwrap();
    assert_eq!(row.get::<_, &str>(0), "elsewhere");
    std::fs::set_permissions(&passfile, std::fs::Permissions::from_mode(0o644)).unwrap();
    let error = connect(&endpoint).await.unwrap_err();
    assert!(error.to_string().contains("asks for a password"), "{error}");
    let socket = server.data.parent().unwrap().display();
    let by_socket = self::endpoint(&format!(
        "host={socket} port={} user=trust_user dbname=postgres",
        server.port
    ));
    assert!(!connect(&by_socket).await.unwrap().encrypted);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_the_server_refuses_leaves_the_connection_usable() {
    let endpoint = endpoint(&postgres::primary().url("postgres"));
    let mut conn = endpoint.replication().await.unwrap();
    assert!(conn.server_version >= 130_000);
    let error = conn
        .simple_query("READ_REPLICATION_SLOT nothing; select")
        .await
        .unwrap_err();
    assert!(error.code().is_some(), "{error:?}");
    let error = conn
        .simple_query("select 'planted'::uuid")
        .await
        .unwrap_err();
    assert_eq!(error.code(), Some("22P02"));
    assert!(!error.during("ask").to_string().contains("planted"));
    let rows = conn
        .simple_query("select 1, null; select 2, 'b'")
        .await
        .unwrap();
    assert_eq!(
        rows,
        [
            vec![Some("1".to_owned()), None],
            vec![Some("2".to_owned()), Some("b".to_owned())]
        ]
    );
}
