//! The contract tests for PostgreSQL: Teleport's layout between two real servers. psql writes to the source.

use std::process::{Command, Stdio};
use std::sync::Arc;

use driftless_postgres::catalog::{CatalogReadPurpose, ReplicatedTableScope};
use driftless_postgres::row_reader::PostgresStore;
use driftless_postgres::{PostgresConnector, PostgresSink, PostgresSource};
use driftless_testkit::conformance::{ConformanceRig, RowKind, SourceWrite};
use driftless_testkit::postgres::{self, PostgresServer};

use crate::pg_options;

const TELEPORT: &str = "
create table kv (key bytea not null, value bytea not null, expires timestamptz, revision uuid not null,
  constraint kv_pkey primary key (key));
create index kv_expires_idx on kv (expires) where expires is not null;
alter table kv replica identity full;
create table backend_version (version integer primary key check (version > 0), created timestamptz not null default now());
insert into backend_version (version) values (2);
";

/// Runs SQL that is too long for a command-line argument.
fn run(server: &PostgresServer, database: &str, sql: &str) {
    use std::io::Write as _;
    let mut psql = Command::new(server.psql_program())
        .args(["-X", "-q", "-v", "ON_ERROR_STOP=1", &server.url(database)])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    psql.stdin
        .take()
        .unwrap()
        .write_all(sql.as_bytes())
        .unwrap();
    assert!(psql.wait().unwrap().success(), "psql failed");
}

/// The SQL of Teleport's backend for these writes, in one transaction.
fn writes(all: &[SourceWrite]) -> String {
    let hex = |bytes: &[u8]| -> String { bytes.iter().map(|byte| format!("{byte:02x}")).collect() };
    let one = |(key, value): &SourceWrite| match value {
        Some(value) => format!(
            "insert into kv (key, value, revision) values ('\\x{}', '\\x{}', gen_random_uuid()) \
             on conflict (key) do update set value = excluded.value, revision = excluded.revision;\n",
            hex(key),
            hex(value)
        ),
        None => format!("delete from kv where key = '\\x{}';\n", hex(key)),
    };
    format!(
        "begin;\n{}commit;\n",
        all.iter().map(one).collect::<String>()
    )
}

async fn rig() -> ConformanceRig {
    let source = postgres::primary();
    let sink = postgres::secondary();
    let from = source.database("contracts_from");
    let to = sink.database("contracts_to");
    source.psql(&from, TELEPORT);
    let state = tempfile::tempdir().unwrap();
    let options = |server: &PostgresServer, database: &str| {
        let mut options = pg_options(&from, server.url(database));
        options.state_dir = state.path().to_owned();
        options
    };
    let source_options = options(source, &from);
    let sink_options = options(sink, &to);
    let endpoint = PostgresConnector::new(&source_options).unwrap();
    let scope = ReplicatedTableScope::of(&source_options).unwrap();
    ConformanceRig {
        pipeline: driftless_testkit::conformance::pipeline(),
        source: Arc::new(PostgresSource::new(&source_options).unwrap()),
        store: Arc::new(PostgresStore::source(
            &endpoint,
            scope,
            CatalogReadPurpose::Scan,
        )),
        sink: Arc::new(PostgresSink::new(&sink_options).unwrap()),
        control: Some(Arc::new(PostgresSink::new(&sink_options).unwrap())),
        sink_store: Arc::new(PostgresStore::teleport_sink(
            &PostgresConnector::new(&sink_options).unwrap(),
        )),
        write: Box::new(move |all| run(source, &from, &writes(all))),
        rows: RowKind::Items,
        held: <[u8]>::to_vec,
        guard: Box::new(state),
    }
}

driftless_testkit::conformance!(rig);
driftless_testkit::conformance!(@each rig, only_one_of_two_concurrent_new_pipelines_gets_the_sink);
