//! Runs `pg_dump` and `pg_restore`.

use std::process::Stdio;
use std::time::Duration;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::telemetry::wait_registry::WaitGuard;
use tempfile::NamedTempFile;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio_postgres::Client;

use super::pg_dump_toc::{self, PgDumpTocEntry};
use crate::PostgresConnector;
use crate::session::TypedQueries as _;
use crate::sql_name::TableName;

/// LIMIT: keys and indexes that are built at once. Each takes a connection and `maintenance_work_mem`.
const JOBS: usize = 4;
/// LIMIT: milliseconds for a table's lock. Below the usual `deadlock_timeout`, so that the dump gives way to a migration.
const LOCK_TIMEOUT: &str = "--lock-wait-timeout=300";

/// A schema in the custom format of `pg_dump`.
pub(super) struct PgDumpArchive {
    file: NamedTempFile,
    pub entries: Vec<PgDumpTocEntry>,
    /// The entries that do not belong to the pipeline, or not yet.
    pub others: Vec<PgDumpTocEntry>,
}

fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    // With a host, Debian's wrapper takes its newest version.
    command
        .envs([("LC_ALL", "C"), ("PGHOST", "localhost")])
        .stdin(Stdio::null())
        .kill_on_drop(true);
    command
}

fn cannot_run(error: std::io::Error) -> Error {
    Error::config(format!(
        "cannot run pg_dump and pg_restore with temporary files: {error}; install PostgreSQL's client programs"
    ))
}

async fn output(command: &mut Command) -> Result<String> {
    let output = command.output().await.map_err(cannot_run)?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    let why = said
        .lines()
        .find(|line| line.contains("error: "))
        .map_or_else(|| output.status.to_string(), str::to_owned);
    let error_kind = if why.contains("permission denied") {
        ErrorKind::Refused
    } else {
        ErrorKind::Transient
    };
    Err(Error::new(
        error_kind,
        format!("cannot read the schema: {why}; correct that"),
    ))
}

/// Fails unless the programs can read a server of the version `major`.
pub(super) async fn require_version(major: i32) -> Result<()> {
    let said = output(command("pg_dump").arg("--version")).await?;
    match said
        .split(|c: char| !c.is_ascii_digit())
        .find_map(|digits| digits.parse::<i32>().ok())
    {
        Some(own) if own < major => Err(Error::config(format!(
            "cannot copy the schema: pg_dump has version {own}, and a server has {major}; put newer client programs on \
             the PATH"
        ))),
        _ => Ok(()),
    }
}

/// Cancels the `pg_dump` named `application` if it waits for a lock while another session waits for it. Otherwise the
/// server might end that deadlock by aborting the other transaction. [`LOCK_TIMEOUT`] covers tables, but not views.
async fn give_way(client: &Client, application: &str) -> ! {
    /// LIMIT: the pause between two checks, far below the usual `deadlock_timeout` of one second.
    const PAUSE: Duration = Duration::from_millis(100);
    const SQL: &str = "select pg_catalog.pg_cancel_backend(a.pid) from pg_catalog.pg_stat_activity a \
        where a.application_name = $1 and a.wait_event_type = 'Lock' \
            and exists (select from pg_catalog.pg_locks l where not l.granted and a.pid = any(pg_blocking_pids(l.pid)))";
    loop {
        tokio::time::sleep(PAUSE).await;
        // The dump itself reports a server that does not answer.
        drop(client.rows(SQL, &[&application]).await);
    }
}

impl PgDumpArchive {
    /// Dumps the schema of a database without these tables, which are not locked either. `client` is a session there.
    pub(super) async fn dump(
        database: &PostgresConnector,
        client: &Client,
        without: &[TableName],
    ) -> Result<Self> {
        let file = NamedTempFile::new().map_err(cannot_run)?;
        let mut dump = command("pg_dump");
        database.configure(&mut dump).await?;
        let application = format!(
            "driftless pg_dump {}",
            file.path().file_name().unwrap_or_default().display()
        );
        dump.env("PGAPPNAME", &application);
        dump.args([
            "--schema-only",
            "--format=custom",
            "--no-sync",
            "--no-publications",
            "--no-subscriptions",
            LOCK_TIMEOUT,
        ]);
        dump.args(
            without
                .iter()
                .map(|table| format!("--exclude-table={table}")),
        );
        let dumped = output(
            dump.args(["--exclude-schema=driftless", "--file"])
                .arg(file.path()),
        );
        tokio::select! {
            dumped = driftless_core::telemetry::wait_registry::waiting("pg_dump to read a schema", dumped) => dumped?,
            never = give_way(client, &application) => never,
        };
        let mut archive = Self {
            file,
            entries: Vec::new(),
            others: Vec::new(),
        };
        archive.entries = pg_dump_toc::parse(&output(archive.reader().arg("--file=-")).await?)?;
        Ok(archive)
    }

    fn reader(&self) -> Command {
        let mut restore = command("pg_restore");
        restore
            .args(["--verbose", "--no-tablespaces"])
            .arg(self.file.path());
        restore
    }

    /// Returns the command that reads only `entries`, and a file that must outlive it.
    fn reader_of(&self, entries: &[&PgDumpTocEntry]) -> Result<(Command, NamedTempFile)> {
        let mut restore = self.reader();
        let list = NamedTempFile::new().map_err(cannot_run)?;
        let numbers: Vec<_> = entries.iter().map(|entry| entry.id.to_string()).collect();
        std::fs::write(&list, numbers.join("\n")).map_err(cannot_run)?;
        restore.arg("--use-list").arg(list.path());
        Ok((restore, list))
    }

    /// Returns the statement that removes `entry`; empty if there is none. What depends on it goes too, unless that may
    /// hold data: the next restore brings it back.
    pub(super) async fn removal(&self, entry: &PgDumpTocEntry) -> Result<String> {
        let (mut restore, _list) = self.reader_of(&[entry])?;
        let script = output(restore.args(["--clean", "--if-exists", "--file=-"])).await?;
        let first = script
            .split(pg_dump_toc::MARKER)
            .next()
            .unwrap_or_default()
            .lines();
        let sql: String = first
            .filter(|line| line.starts_with("DROP ") || line.starts_with("ALTER "))
            .collect();
        let cascades = entry.is(&[
            "CONSTRAINT",
            "FUNCTION",
            "INDEX",
            "MATERIALIZED VIEW",
            "VIEW",
        ]);
        Ok(sql
            .strip_suffix(';')
            .filter(|_| cascades)
            .map(|sql| format!("{sql} CASCADE;"))
            .unwrap_or(sql))
    }

    /// Creates `entries` in `database`, and goes on after those that its server refuses. Returns the first lines of its
    /// errors: the others may quote rows.
    pub(super) async fn restore(
        &self,
        database: &PostgresConnector,
        entries: &[&PgDumpTocEntry],
        options: &[&str],
    ) -> Result<Vec<String>> {
        let (mut restore, _list) = self.reader_of(entries)?;
        database.configure(&mut restore).await?;
        let slow = entries
            .iter()
            .filter(|entry| entry.is(&["CONSTRAINT", "FK CONSTRAINT", "INDEX"]))
            .count();
        restore
            .args(options)
            .arg(format!("--jobs={}", slow.clamp(1, JOBS)));
        let mut child = restore
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(cannot_run)?;
        let mut lines = BufReader::new(child.stderr.take().expect("stderr is piped")).split(b'\n');
        let mut refused = Vec::new();
        let mut done = 0;
        let mut failure = None;
        loop {
            let _waits = WaitGuard::on(format!(
                "pg_restore, which has finished {done} of {} objects",
                entries.len()
            ));
            let Some(line) = lines.next_segment().await.map_err(cannot_run)? else {
                break;
            };
            let line = String::from_utf8_lossy(&line);
            match line.split_once("could not execute query: ") {
                // A newer program sets what an older server does not know.
                Some((_, why)) if why.contains("transaction_timeout") => {}
                Some((_, why)) => refused.push(why.trim_start_matches("ERROR:").trim().to_owned()),
                None if line.starts_with("pg_restore: error: ") => {
                    failure = failure.or(Some(line.into_owned()))
                }
                None => done += usize::from(line.contains("finished item ")),
            }
        }
        let status = child.wait().await.map_err(cannot_run)?;
        if let Some(why) = failure.or_else(|| status.code().is_none().then(|| status.to_string())) {
            return Err(Error::transient(format!("cannot copy the schema: {why}")));
        }
        refused.iter().for_each(|error| {
            tracing::warn!(error, "the destination refused a part of the schema")
        });
        Ok(refused)
    }
}
