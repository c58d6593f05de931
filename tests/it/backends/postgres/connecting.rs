//! Connections whose settings come from the configuration or from the environment of the program.

use std::any::Any;
use std::process::Command;

use driftless_core::error::ErrorKind;
use driftless_postgres::{PostgresConnector, PostgresOptions, SessionSettings};
use driftless_testkit::postgres;
use driftless_testkit::postgres_tls::{elsewhere, secure};
use driftless_testkit::program::TestSite;

#[test]
fn a_remote_server_is_verified_with_the_systems_roots() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("clone.yaml");
    let src = elsewhere(secure().pg.port, "");
    let state = dir.path().join("state");
    let yaml = format!(
        "name: system-roots\nsrc: {{type: postgresql, conn_string: {src:?}}}\ndst: {{type: sqlite, path: copy}}\nstate_dir: {state:?}\n"
    );
    std::fs::write(&config, yaml).unwrap();
    // This variable names another file of roots for OpenSSL and similar libraries.
    for (roots, code, said) in [
        (
            "ca.crt",
            0,
            "there is no replication slot driftless_system_roots",
        ),
        ("other.crt", 2, "the server's certificate is not trusted"),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_driftless"));
        command
            .args(["forget", "--slot-only"])
            .arg("-c")
            .arg(&config)
            .env("SSL_CERT_FILE", secure().certs.join(roots));
        let output = command.env_remove("SSL_CERT_DIR").output().unwrap();
        let all = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{roots}: {all}");
        assert!(all.contains(said), "{roots}: {all}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotated_password_is_read_from_its_file() {
    let server = postgres::primary();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("password");
    std::fs::write(&file, "planted-old").unwrap();
    let url = server
        .url("postgres")
        .replace(postgres::PASSWORD, &format!("${{file:{}}}", file.display()));
    let yaml = format!(
        "src: {{type: sqlite, path: /src}}\ndst: {{type: postgresql, conn_string: '{url}'}}"
    );
    let config = driftless::config::parse(
        "clone.yaml",
        &yaml,
        &driftless_core::yaml::ProcessEnvironment,
    )
    .unwrap();
    let options: &PostgresOptions = (&*config.pipelines[0].dst as &dyn Any)
        .downcast_ref()
        .unwrap();
    let endpoint = PostgresConnector::new(options).unwrap();
    assert_eq!(
        endpoint.replication().await.err().unwrap().kind(),
        ErrorKind::Refused
    );
    let error = endpoint.session(&SessionSettings::ADMIN).await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Refused && !error.to_string().contains("planted"),
        "{error}"
    );
    std::fs::write(&file, postgres::PASSWORD).unwrap();
    for endpoint in [endpoint.to_database("postgres"), endpoint] {
        endpoint.replication().await.unwrap();
        endpoint.session(&SessionSettings::ADMIN).await.unwrap();
    }
}

#[test]
#[ignore = "make test-long"]
fn the_schema_is_copied_over_verified_tls() {
    let server = &secure().pg;
    let roots = secure().certs.join("ca.crt");
    let [from, to] = ["tls_from", "tls_to"].map(|hint| server.database(hint));
    server.psql(
        &from,
        "create table t (id int primary key); insert into t values (1); create view v as table t",
    );
    let side = |database: &str| {
        let tls = format!(
            "sslmode=verify-full sslrootcert={} channel_binding=require",
            roots.display()
        );
        let login = format!(
            "port={} user=postgres password={} dbname={database}",
            server.port,
            postgres::PASSWORD
        );
        format!("type: postgresql, layout: raw, conn_string: 'host=localhost {login} {tls}'")
    };
    let yaml = format!(
        "name: tls\nsrc: {{ {}, tables: ['public.*'] }}\ndst: {{ {} }}",
        side(&from),
        side(&to)
    );
    TestSite::new("tls", &yaml).done("clone", &[]);
    assert_eq!(server.psql(&to, "table v"), "1");
}
