//! Checks a SQLite backend for problems before a pipeline uses it. Writes nothing.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use driftless_core::error::Result;
use driftless_core::model::CheckFinding;
use driftless_core::polling_source::MAX_ITEMS;
use rusqlite::ErrorCode;
use rustix::fs::{Access, access};

use crate::clock::now;
use crate::errors::translate_error;
use crate::file_reader::SqliteFileReader;
use crate::options::{JournalMode, SqliteOptions, SqlitePipelineSide, SynchronousMode};
use crate::path_check::locate;
use crate::time_format;

/// Selects the time at which the newest item was written. It reads only the rows with the highest rowids. These are the
/// newest, because Teleport replaces the whole row on each change.
const NEWEST: &str = "select coalesce(max(modified), 0) from (select modified from kv order by rowid desc limit 100) \
                      where typeof(modified) = 'integer'";

/// Checks a source, and returns the problems that it finds. Blocks.
pub fn source(options: &SqliteOptions) -> Vec<CheckFinding> {
    let mut found = Vec::new();
    if let Err(error) = check_source(options, &mut found) {
        found.push(CheckFinding::of_error(&error));
    }
    found
}

fn check_source(options: &SqliteOptions, found: &mut Vec<CheckFinding>) -> Result<()> {
    const ATTEMPT: &str = "read the backend";
    let Some(reader) = locate(options, SqlitePipelineSide::Source)? else {
        return Ok(());
    };
    let wall = now();
    let (has_kv, has_events, events, newest) = reader.read(ATTEMPT, |view| {
        let failed = |error| translate_error(ATTEMPT, error);
        let number = |sql: &str| {
            view.connection
                .query_row(sql, [], |row| row.get::<_, i64>(0))
                .map_err(failed)
        };
        let events = view.has_events && number("select exists (select 1 from events)")? == 1;
        // Run this query only if table `events` is empty. It reads only the newest rows, because Teleport may be
        // waiting to write.
        let ask = view.has_kv && view.has_events && !events;
        let newest = if ask { number(NEWEST)? } else { 0 };
        Ok((view.has_kv, view.has_events, events, newest))
    })?;
    if !has_kv || !has_events {
        let missing = if has_kv { "events" } else { "kv" };
        found.push(CheckFinding::error(
            format!(
                "{} has no table {missing}, so it is not a Teleport backend",
                reader.file().display()
            ),
            "set `path` to the directory of the auth server's backend, usually <data_dir>/backend",
        ));
    }
    let age = wall - i128::from(newest);
    // Teleport keeps events for ten minutes. The newest row is younger than that, but has no event.
    if !options.events_off && !events && newest > 0 && (0..600_000_000_000).contains(&age) {
        found.push(CheckFinding::warning(
            format!(
                "the newest item was written at {}, and table events is empty: Teleport seems to run with `events_off`",
                time_format::format(i128::from(newest))
            ),
            "set `events_off: true` here; or remove it from Teleport's configuration to see changes in milliseconds",
        ));
    }
    if options.events_off && has_kv {
        let items: i64 = reader.read(ATTEMPT, |view| {
            let count = view
                .connection
                .query_row("select count(*) from kv", [], |row| row.get(0));
            count.map_err(|error| translate_error(ATTEMPT, error))
        })?;
        if usize::try_from(items).is_ok_and(|items| items > MAX_ITEMS) {
            let what = format!(
                "cannot follow a SQLite backend without events: it holds more than {MAX_ITEMS} items"
            );
            found.push(CheckFinding::error(
                what,
                "remove `events_off` from Teleport's configuration",
            ));
        }
    }
    if options.events_off && events {
        found.push(CheckFinding::warning(
            "`events_off` is set, but table events is not empty",
            "remove `events_off`: driftless then sees changes within milliseconds, and need not read the whole table",
        ));
    }
    Ok(())
}

/// LIMIT: how long the integrity check may take. It can keep Teleport from writing meanwhile.
const INTEGRITY: Duration = Duration::from_secs(1);

/// Returns whether SQLite's integrity check finds damage within [`INTEGRITY`]. Blocks.
pub(crate) fn is_damaged(reader: &SqliteFileReader) -> Result<bool> {
    const ATTEMPT: &str = "check the integrity of the file";
    reader.read(ATTEMPT, |view| {
        let (done, ended) = mpsc::channel::<()>();
        let handle = view.connection.get_interrupt_handle();
        let verdict = std::thread::scope(|scope| {
            let _done = done;
            scope.spawn(move || {
                (ended.recv_timeout(INTEGRITY) == Err(RecvTimeoutError::Timeout))
                    .then(|| handle.interrupt())
            });
            view.connection
                .query_row("pragma integrity_check(1)", [], |row| {
                    row.get::<_, String>(0)
                })
        });
        match verdict {
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted) => {
                Ok(false)
            }
            verdict => verdict
                .map(|verdict| verdict != "ok")
                .map_err(|error| translate_error(ATTEMPT, error)),
        }
    })
}

/// Checks a destination, and returns the problems that it finds. Blocks.
pub fn sink(options: &SqliteOptions) -> Vec<CheckFinding> {
    let mut found = Vec::new();
    check_durability(options, &mut found);
    match locate(options, SqlitePipelineSide::Sink) {
        Err(error) => found.push(CheckFinding::of_error(&error)),
        Ok(None) => check_writable(&options.path, &mut found),
        Ok(Some(reader)) => {
            check_writable(&options.path, &mut found);
            check_writable(reader.file(), &mut found);
            let mode =
                fs::metadata(reader.file()).map_or(0o600, |meta| meta.permissions().mode() & 0o777);
            if mode & 0o077 != 0 {
                let file = reader.file().display();
                found.push(CheckFinding::warning(
                    format!("{file} holds private keys, but other users have access to it (mode {mode:04o})"),
                    format!("chmod 0600 {file}"),
                ));
            }
        }
    }
    found
}

fn check_durability(options: &SqliteOptions, found: &mut Vec<CheckFinding>) {
    if matches!(options.sync, SynchronousMode::Off) {
        found.push(CheckFinding::warning(
            "`sync` is OFF: a power cut can damage the replica, or lose changes that the source no longer keeps",
            "remove `sync`",
        ));
    }
    match options.journal {
        Some(JournalMode::Off) => found.push(CheckFinding::error(
            "`journal` is OFF: a failed commit cannot be undone",
            "remove `journal`, or set it to WAL",
        )),
        Some(JournalMode::Memory) => found.push(CheckFinding::warning(
            "`journal` is MEMORY: a crash in the middle of a commit can damage the replica",
            "remove `journal`, or set it to WAL",
        )),
        _ => {}
    }
}

/// Adds a finding if this process may neither write to `path` nor create it.
fn check_writable(path: &Path, found: &mut Vec<CheckFinding>) {
    // Without this, the last ancestor of a relative path would be the empty path, which does not exist.
    let path = &std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let nearest = path
        .ancestors()
        .find(|ancestor| ancestor.exists())
        .unwrap_or(path);
    if access(nearest, Access::WRITE_OK).is_err() {
        found.push(CheckFinding::error(
            format!("driftless may not write to {}", nearest.display()),
            format!(
                "run driftless as the owner of {}, or change the owner",
                nearest.display()
            ),
        ));
    }
}
