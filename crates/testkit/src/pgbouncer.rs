//! A real PgBouncer before a test's PostgreSQL server.

use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command};

use crate::postgres::{self, PASSWORD, PostgresServer};
use crate::until::until;

/// A running PgBouncer. Killed when dropped.
pub struct PgBouncer {
    child: Child,
    server: &'static PostgresServer,
    pub port: u16,
}

impl PgBouncer {
    /// Starts a pooler for all databases of `server`. `settings` are lines of its section `[pgbouncer]`.
    pub fn start(server: &'static PostgresServer, settings: &[&str]) -> Self {
        let program = Path::new("/usr/sbin/pgbouncer");
        assert!(
            program.exists(),
            "PgBouncer is missing: run `make servers-long`"
        );

        let folder = postgres::new_folder("pgbouncer");
        let port = crate::port::free();
        let config = format!(
            "[databases]\n* = host=127.0.0.1 port={}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
             unix_socket_dir =\nauth_type = md5\nauth_file = users\nlogfile = log\n{}\n",
            server.port,
            settings.join("\n")
        );
        std::fs::write(folder.join("config"), config).unwrap();
        std::fs::write(
            folder.join("users"),
            format!("\"postgres\" \"{PASSWORD}\"\n"),
        )
        .unwrap();

        let child = postgres::server_command(program)
            .args(["--quiet", "config"])
            .current_dir(&folder)
            .spawn()
            .unwrap();
        let pooler = Self {
            child,
            server,
            port,
        };
        until("PgBouncer listens", || {
            TcpStream::connect(("127.0.0.1", port)).is_ok()
        });
        pooler
    }

    /// A connection string for a database.
    pub fn url(&self, database: &str) -> String {
        format!(
            "postgresql://postgres:{PASSWORD}@127.0.0.1:{}/{database}?sslmode=disable",
            self.port
        )
    }

    /// Runs SQL as another client of the pooler.
    pub fn psql(&self, database: &str, sql: &str) -> String {
        let mut psql = Command::new(self.server.psql_program());
        let output = psql
            .args(["-XAtq", "-c", sql, &self.url(database)])
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{sql}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout)
            .unwrap()
            .trim_end()
            .to_owned()
    }
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
