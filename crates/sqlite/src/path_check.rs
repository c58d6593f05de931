//! Checks the configured path of a SQLite backend, before driftless opens the database.
//!
//! `teleport backend clone` mistakes a wrong directory for an empty backend. driftless instead reports an error that
//! says where the database probably is. Only a destination's file may be missing.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use driftless_core::error::{Error, ErrorKind, Result};
use rusqlite::{Connection, ErrorCode, OpenFlags};

use crate::errors::translate_error;
use crate::file_reader::{SqliteFileReader, uri};
use crate::file_watcher::FileChangeWatcher;
use crate::options::{SqliteOptions, SqlitePipelineSide};

/// Checks the path of a backend and returns a reader of its file; `None` for a sink that does not exist yet.
pub(crate) fn locate(
    options: &SqliteOptions,
    role: SqlitePipelineSide,
) -> Result<Option<SqliteFileReader>> {
    check_path(&options.path)?;
    let file = options.file();
    let refused = |why: &str| Error::refused(format!("cannot open {}: {why}", file.display()));
    match fs::metadata(&file) {
        Ok(meta) if !meta.is_file() => Err(refused(
            "it is not a file; `path` must be the directory that holds sqlite.db",
        )),
        Ok(_) => match FileChangeWatcher::new(&file).signature() {
            Ok(signature) if signature.is_database() => Ok(Some(SqliteFileReader::new(
                &file,
                options.busy_timeout,
                role == SqlitePipelineSide::Sink,
            ))),
            Ok(_) => Err(refused(
                "the file is not a SQLite database, or it is encrypted",
            )),
            Err(error) => Err(refused("driftless cannot read it").because(error)),
        },
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => match role {
            SqlitePipelineSide::Sink => Ok(None),
            SqlitePipelineSide::Source => Err(refused(
                "there is no such file; `path` must be the directory that holds sqlite.db, usually <data_dir>/backend",
            )),
        },
        Err(error) => Err(refused("driftless has no access to it").because(error)),
    }
}

/// Checks the path like [`locate`], but before the file is needed. A missing or unusable file gives `None` instead of
/// an error, because its disk may be mounted later.
pub(crate) fn locate_early(
    options: &SqliteOptions,
    role: SqlitePipelineSide,
) -> Result<Option<SqliteFileReader>> {
    match locate(options, role) {
        Err(error) if error.kind() == ErrorKind::Refused => Ok(None),
        located => located,
    }
}

/// Fails if `path` is a file, Teleport's data directory, or a directory named `proc`. In `proc`, Teleport keeps the
/// identity of its process, which must never be copied.
fn check_path(path: &Path) -> Result<()> {
    let wrong = |why: String| {
        Err(Error::config(format!(
            "cannot open {}: {why}",
            path.display()
        )))
    };
    let meant = path.join("backend");
    if meant.join("sqlite.db").is_file() {
        return wrong(format!(
            "this is Teleport's data directory; its backend is {}, which is probably the path that was meant",
            meant.display()
        ));
    }
    if path.is_file() {
        let directory = path.parent().unwrap_or(path).display();
        return wrong(format!(
            "`path` must be a directory, not a file; {directory} was probably meant"
        ));
    }
    let real = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    if real.file_name().is_some_and(|name| name == "proc") {
        return wrong(format!(
            "it holds the identity of the Teleport process, which must never be copied; the backend is {}",
            real.with_file_name("backend").display()
        ));
    }
    Ok(())
}

/// Opens a connection for writing. The file must exist.
pub(crate) fn connect(options: &SqliteOptions, attempt: &str) -> Result<Connection> {
    let failed = |error| translate_error(attempt, error);
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE
        | OpenFlags::SQLITE_OPEN_URI
        | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection =
        Connection::open_with_flags(uri(&options.file(), "mode=rw"), flags).map_err(failed)?;
    connection
        .busy_timeout(options.busy_timeout)
        .map_err(failed)?;
    if let Some(journal) = options.journal {
        // A change of the mode upgrades a read lock, and for that SQLite ignores the busy timeout.
        // See <https://www.sqlite.org/c3ref/busy_handler.html>.
        let begun = Instant::now();
        while let Err(error) = connection.pragma_update(None, "journal_mode", journal.sql()) {
            if error.sqlite_error_code() != Some(ErrorCode::DatabaseBusy)
                || begun.elapsed() >= options.busy_timeout
            {
                return Err(failed(error));
            }
            thread::sleep(Duration::from_millis(1));
        }
    }
    connection
        .pragma_update(None, "synchronous", options.sync.sql())
        .map_err(failed)?;
    Ok(connection)
}
