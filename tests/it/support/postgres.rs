//! Pipelines between two PostgreSQL databases.

use std::io::Write as _;
use std::process::{Child, Command, Stdio};

use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::PgDb;
use driftless_testkit::until::{PATIENCE, until};
use driftless_testkit::{etcd, postgres};

/// A `psql` that stays connected, and so keeps its locks and its temporary slots.
pub struct OpenSession(Child);

impl OpenSession {
    /// Sends `sql`, and returns before it has run.
    pub fn start(db: &PgDb, sql: &str) -> Self {
        let mut command = db.psql();
        command.stdin(Stdio::piped()).stdout(Stdio::null());

        let mut session = Self(command.spawn().unwrap());
        session.send(sql);
        session
    }

    /// Returns once `sql` has run.
    pub fn after(db: &PgDb, sql: &str) -> Self {
        let mut session = Self::start(db, sql);
        let name = format!("done {}", session.0.id());
        session.send(&format!("set application_name = '{name}'"));

        let is_done =
            format!("select count(*) from pg_stat_activity where application_name = '{name}'");
        until("the statement has run", || db.run(&is_done) == "1");
        session
    }

    /// Disconnects, which rolls an open transaction back. Fails if a statement has failed.
    pub fn end(mut self) {
        assert!(self.0.wait().unwrap().success());
    }

    fn send(&mut self, sql: &str) {
        writeln!(self.0.stdin.as_mut().unwrap(), "{sql};").unwrap();
    }
}

impl Drop for OpenSession {
    fn drop(&mut self) {
        // This closes its input first.
        drop(self.0.wait());
    }
}

pub fn copy_into(from: &PgDb, to: &PgDb) {
    let mut pg_dump = Command::new(postgres::bin_dir().join("pg_dump"));
    pg_dump.arg(from.url());
    etcd::run(to.psql(), etcd::run(pg_dump, &[]).unwrap().as_bytes()).unwrap();
}

pub fn copy_of(blue: &PgDb) -> PgDb {
    let green = PgDb {
        server: postgres::own("green", &[]),
        name: blue.name.clone(),
    };
    green
        .server
        .psql("postgres", &format!("create database {}", green.name));
    copy_into(blue, &green);
    green
}

pub fn has_key(db: &PgDb, key: &str) -> bool {
    db.run(&format!("select count(*) from kv where key = '{key}'")) == "1"
}

/// Returns the lines `src` and `dst` of a pipeline that copies all tables in `public`.
pub fn raw_sides(source: &PgDb, sink: &PgDb) -> String {
    format!(
        "src: {{ type: postgresql, conn_string: {:?}, layout: raw, tables: [\"public.*\"] }}\n\
         dst: {{ type: postgresql, conn_string: {:?}, layout: raw }}\n",
        source.url(),
        sink.url()
    )
}

pub fn route(name: &str) -> (PgDb, PgDb, TestSite) {
    let source = PgDb::empty(postgres::primary(), name);
    let sink = PgDb::empty(postgres::secondary(), name);
    let yaml = format!("name: {name}\n{}", raw_sides(&source, &sink));
    (source, sink, TestSite::new(name, &yaml))
}

/// Waits until `sql` gives the same result on both sides.
pub fn until_alike((source, sink, site): &(PgDb, PgDb, TestSite), sql: &str) {
    site.wait(sql, PATIENCE, || {
        sink.server.try_psql(&sink.name, sql).ok() == Some(source.run(sql))
    });
}

pub const TABLES: &str =
    "create table beside (id serial primary key, v text); insert into beside (v) values ('a');
    create table t (id int primary key, v text not null, n int unique check (n < 900));
    insert into t select i, 'v' || i, i from generate_series(1, 50) i";

pub const ROWS: &str = "select to_jsonb(t) from t order by 1";

/// Waits until the status says that a table is stopped, and has `statement` as the remedy.
pub fn until_stopped(site: &TestSite, statement: &str) {
    let status = site.until(statement, PATIENCE, |status| {
        status["reason"]
            .as_str()
            .is_some_and(|why| why.contains("stopped public.") && why.contains(statement))
    });
    assert_eq!(status["consistent"], false);
}

/// Runs the statements of those findings of `check` that have one of these `words`.
pub fn paste((source, sink, site): &(PgDb, PgDb, TestSite), words: &[&str]) {
    for finding in site
        .run("check", &["--json"])
        .stdout
        .lines()
        .filter(|line| words.iter().any(|one| line.contains(one)))
    {
        let finding: serde_json::Value = serde_json::from_str(finding).unwrap();
        let side = if finding["side"] == "src" {
            source
        } else {
            sink
        };
        side.run(finding["fix"].as_str().unwrap());
    }
}

pub fn others_continue(route: &(PgDb, PgDb, TestSite)) {
    route.0.run("insert into beside default values");
    until_alike(route, "select count(*) from beside");
}

/// Returns a route with `more` lines of configuration.
pub fn route_with(name: &str, more: &str) -> (PgDb, PgDb, TestSite) {
    let (source, sink, site) = route(name);
    writeln!(
        std::fs::File::options()
            .append(true)
            .open(site.config())
            .unwrap(),
        "{more}"
    )
    .unwrap();
    (source, sink, site)
}

pub const JOURNAL: &str = "journal: { enabled: true, snapshot_every: 24h }";

pub const BRAKE: &str = "brake: { enabled: true }";
