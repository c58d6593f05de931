//! A PostgreSQL server with TLS, and a role for each way to log in.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::cleanup;
use crate::postgres::{self, PostgresServer};

pub const SECRET: &str = "planted-login-5c1e";

/// A server with TLS, its certificates, and one role for each login method.
pub struct TlsPostgresServer {
    pub pg: PostgresServer,
    pub certs: PathBuf,
}

fn openssl(dir: &Path, args: &[&str]) {
    let output = Command::new("openssl")
        .args(args)
        .current_dir(dir)
        .output()
        .expect("openssl is installed");
    assert!(
        output.status.success(),
        "openssl {args:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

fn authority(dir: &Path, name: &str) {
    let key = format!("{name}.key");
    let crt = format!("{name}.crt");
    let subject = format!("/CN={name}");
    openssl(
        dir,
        &[
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
            "-nodes",
            "-days",
            "2",
            "-subj",
            &subject,
            "-keyout",
            &key,
            "-out",
            &crt,
            "-addext",
            "basicConstraints=critical,CA:TRUE",
            "-addext",
            "keyUsage=critical,keyCertSign,cRLSign",
        ],
    );
}

/// Creates a key and a certificate that `ca` signs, with extra arguments for the signature.
fn certificate(dir: &Path, name: &str, subject: &str, extensions: &str, signature: &[&str]) {
    let key = format!("{name}.key");
    let csr = format!("{name}.csr");
    let crt = format!("{name}.crt");
    let ext = format!("{name}.ext");
    std::fs::write(dir.join(&ext), extensions).unwrap();
    openssl(
        dir,
        &[
            "req", "-new", "-newkey", "rsa:2048", "-nodes", "-subj", subject, "-keyout", &key,
            "-out", &csr,
        ],
    );
    let mut args = vec![
        "x509",
        "-req",
        "-in",
        &csr,
        "-CA",
        "ca.crt",
        "-CAkey",
        "ca.key",
        "-CAcreateserial",
        "-days",
        "2",
    ];
    args.extend(["-out", &crt, "-extfile", &ext]);
    args.extend(signature);
    openssl(dir, &args);
}

/// The folder with the keys and certificates of [`secure`].
fn certificates() -> &'static Path {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    FOLDER.get_or_init(|| {
        let certs = std::env::temp_dir().join(format!("driftless-certs-{}", std::process::id()));
        drop(std::fs::remove_dir_all(&certs));
        std::fs::create_dir_all(&certs).unwrap();
        cleanup::with_this_process(&certs);
        std::fs::set_permissions(&certs, std::fs::Permissions::from_mode(0o755)).unwrap();
        authority(&certs, "ca");
        authority(&certs, "other");
        let server = "subjectAltName=DNS:localhost,IP:0.0.0.0\nextendedKeyUsage=serverAuth\n";
        certificate(&certs, "server", "/CN=localhost", server, &["-sha384"]);
        certificate(
            &certs,
            "client",
            "/CN=cert_user",
            "extendedKeyUsage=clientAuth\n",
            &[],
        );
        openssl(
            &certs,
            &[
                "rsa",
                "-in",
                "client.key",
                "-traditional",
                "-out",
                "client.pkcs1.key",
            ],
        );
        let key = certs.join("server.key");
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
        if rustix::process::geteuid().is_root() {
            std::os::unix::fs::chown(&key, Some(65534), Some(65534)).unwrap();
        }
        certs
    })
}

/// This test's server with TLS, and a role for each way to log in.
pub fn secure() -> &'static TlsPostgresServer {
    thread_local!(static SERVER: &'static TlsPostgresServer = Box::leak(Box::new(start_secure())));
    SERVER.with(|server| *server)
}

/// A second one, whose log the first one's writes do not move.
pub fn secure_secondary() -> &'static TlsPostgresServer {
    thread_local!(static SERVER: &'static TlsPostgresServer = Box::leak(Box::new(start_secure())));
    SERVER.with(|server| *server)
}

fn start_secure() -> TlsPostgresServer {
    let certs = certificates().to_owned();
    let file = |setting: &str, name: &str| format!("{setting}={}", certs.join(name).display());
    let settings = [
        "ssl=on".to_owned(),
        file("ssl_cert_file", "server.crt"),
        file("ssl_key_file", "server.key"),
        file("ssl_ca_file", "ca.crt"),
    ];
    let settings: Vec<&str> = settings.iter().map(String::as_str).collect();
    let pg = PostgresServer::start("secure", &settings);
    let hba = "local all all trust\n\
                   hostssl all cert_user 127.0.0.1/32 cert\n\
                   hostssl all tls_user 127.0.0.1/32 scram-sha-256\n\
                   hostnossl all clear_user 127.0.0.1/32 scram-sha-256\n\
                   host all tls_user,clear_user 127.0.0.1/32 reject\n\
                   host all md5_user 127.0.0.1/32 md5\n\
                   host all password_user 127.0.0.1/32 password\n\
                   host all trust_user 127.0.0.1/32 trust\n\
                   host all all 127.0.0.1/32 scram-sha-256\n";
    std::fs::write(pg.data.join("pg_hba.conf"), hba).unwrap();
    for role in [
        "cert_user",
        "tls_user",
        "clear_user",
        "password_user",
        "trust_user",
        "scram_user",
    ] {
        pg.psql(
            "postgres",
            &format!("create role {role} login replication password '{SECRET}'"),
        );
    }
    let md5 = "set password_encryption = md5; create role md5_user login replication password";
    pg.psql("postgres", &format!("{md5} '{SECRET}'"));
    pg.psql("postgres", "select pg_reload_conf()");
    TlsPostgresServer { pg, certs }
}

/// A connection string for the server with TLS.
pub fn secured(user: &str, more: &str) -> String {
    let port = secure().pg.port;
    let certs = secure().certs.display().to_string();
    let more = more.replace("CERTS", &certs);
    format!("host=localhost hostaddr=127.0.0.1 port={port} dbname=postgres user={user} {more}")
}

/// An address that leads to this machine, but does not look like it.
pub fn elsewhere(port: u16, more: &str) -> String {
    format!(
        "host=0.0.0.0 port={port} dbname=postgres user=postgres password={} {more}",
        postgres::PASSWORD
    )
}
