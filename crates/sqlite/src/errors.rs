//! Translates SQLite's errors into ours.
//!
//! SQLite's messages name tables and columns, never values. Our statements contain no values either.

use driftless_core::error::{Error, ErrorKind};
use rusqlite::ErrorCode;

/// Extended result code: a writer died and left its journal, and a read-only connection cannot roll it back.
const READONLY_ROLLBACK: i32 = 776;

/// Converts an error of SQLite to an [`Error`]. `attempt`: what driftless tried to do.
pub(crate) fn translate_error(attempt: &str, error: rusqlite::Error) -> Error {
    let (error_kind, why) = match error.sqlite_error_code() {
        _ if error.sqlite_extended_error_code() == Some(READONLY_ROLLBACK) => (
            ErrorKind::Transient,
            "the writer of this file died in the middle of a transaction and left its journal; to roll it back, start \
             Teleport, or run `sqlite3 sqlite.db 'select 1 from kv'`",
        ),
        Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => (
            ErrorKind::Transient,
            "another process holds the file's lock for longer than the busy timeout",
        ),
        Some(ErrorCode::NotADatabase) => (
            ErrorKind::Refused,
            "the file is not a SQLite database, or it is encrypted",
        ),
        Some(ErrorCode::DatabaseCorrupt) => (
            ErrorKind::Corrupt,
            "the file is damaged; for details, run `sqlite3 sqlite.db 'pragma integrity_check'`",
        ),
        Some(ErrorCode::DiskFull) => (ErrorKind::Transient, "the disk is full"),
        Some(ErrorCode::TooBig) => (
            ErrorKind::Rejected,
            "a row is larger than SQLite's limit of 1 GB",
        ),
        Some(ErrorCode::ConstraintViolation) => (
            ErrorKind::Rejected,
            "the table's definition does not allow the row",
        ),
        Some(ErrorCode::PermissionDenied | ErrorCode::ReadOnly) => (
            ErrorKind::Transient,
            "driftless lacks the permission; check owner and mode of the file and its directory",
        ),
        Some(
            ErrorCode::CannotOpen
            | ErrorCode::SystemIoFailure
            | ErrorCode::SchemaChanged
            | ErrorCode::FileLockingProtocolFailed
            | ErrorCode::OutOfMemory,
        ) => (ErrorKind::Transient, "the file cannot be used right now"),
        _ => (
            ErrorKind::Corrupt,
            "the file's tables probably differ from those that Teleport creates",
        ),
    };
    Error::new(error_kind, format!("cannot {attempt}: {why}")).because(error)
}
