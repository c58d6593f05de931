//! Reads a database that belongs to another program, in short transactions that create and alter nothing.
//!
//! The file's journal mode and the files beside it decide how it is opened:
//!
//! | the file says | beside it | opened |
//! |---|---|---|
//! | rollback journal | anything | read-only |
//! | WAL | `-wal` and `-shm` | read-only, with a read-only wal-index (`readonly_shm`) |
//! | WAL | no `-wal`, or an empty one without `-shm` | `immutable`, without locks |
//! | WAL | a `-wal` with content but no `-shm` | not yet (a transient error): only a writer can rebuild the index |
//!
//! - With a rollback journal, the connection is kept, because it holds no lock between transactions.
//! - With `-wal` and `-shm`, each transaction has its own connection. SQLite checkpoints the WAL into the file when the
//!   last connection closes. A connection that we keep open would prevent that.
//! - In WAL mode without `-shm`, only an `immutable` read creates no files. It takes no lock, so the reader discards
//!   the result if the database or its `-wal` changed meanwhile.
//!
//! A sink's file is opened for reading and writing, though the reader writes nothing. A driftless process that is
//! killed during a commit leaves a rollback journal, and only a writable connection can roll that commit back.
//!
//! `readonly_shm` keeps a read-only connection from creating `-shm`. One race remains: a writer may close the database
//! just after the reader has found `-wal`, and before SQLite takes its lock. The reader then creates an empty `-wal`,
//! which SQLite treats like a missing one.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};
use std::{fs, thread};

use driftless_core::error::{Error, ErrorKind, Result};
use parking_lot::{Mutex, RwLock};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use rusqlite::{Connection, OpenFlags};

use crate::errors::translate_error;
use crate::file_watcher::{FileChangeWatcher, FileId, FileSignature, beside};

/// LIMIT: how many idle connections the reader keeps open. That is enough for a scan and a few lookups at once.
const KEPT: usize = 4;

/// LIMIT: KiB of pages that a connection caches. A scan reads each page once, and a dozen scans may run at a time, so
/// SQLite's default of 2 000 would only take memory (P7).
const CACHE_KIB: i64 = 256;

/// Each read transaction of this process holds it shared.
static READS: RwLock<()> = RwLock::new(());

/// Waits until this process has no read transaction open, and runs `work` before another one begins. A process that is
/// suspended in a read would keep its lock, and so block the cluster's writes. Blocks.
pub fn between_reads<T>(work: impl FnOnce() -> T) -> T {
    let _no_reads = READS.write();
    work()
}

/// Reads one database file.
pub(crate) struct SqliteFileReader {
    file: PathBuf,
    busy: Duration,
    ours: bool,
    state: Mutex<SqliteReaderState>,
}

/// Whether table `kv` exists, whether `events` exists, and the SQL expression in [`ReadTransaction::revision`].
type ExistingTables = (bool, bool, &'static str);

struct SqliteReaderState {
    watch: FileChangeWatcher,
    /// Caches which tables a file has, with the file's schema cookie (SQLite's schema version). The reader queries the
    /// tables again only if the cookie has changed.
    tables: Option<(FileId, [u8; 4], ExistingTables)>,
    kept: Vec<(FileId, Connection)>,
}

/// An open read transaction, with the state of the file and the tables that it has.
pub(crate) struct ReadTransaction<'a> {
    /// The connection on which the read transaction is open.
    pub connection: &'a Connection,
    /// The file's signature just before the transaction began.
    pub before: &'a FileSignature,
    /// The file's signature after the transaction took its lock. With a rollback journal, it describes committed data,
    /// because the lock blocks commits. If it equals `before`, nothing was committed in between.
    pub inside: FileSignature,
    pub has_kv: bool,
    pub has_events: bool,
    /// The SQL expression for a row's revision: the column `revision`, or `''` if table `kv` lacks that column. Older
    /// Teleport versions created the table without it.
    pub revision: &'static str,
}

/// LIMIT: how many times a reader retries a lock with a pause of 100 µs. Later retries pause for a millisecond. The
/// quick retries take about 20 ms in total, and a writer's commit rarely takes longer, even with a sync.
const QUICK_TRIES: i32 = 128;

enum SqliteOpenMode {
    Shared,
    Immutable,
    Ours,
}

impl SqliteFileReader {
    /// Creates a reader of the database `file`, but opens nothing yet. `busy`: how long to wait for a lock. `ours`: the
    /// file is a sink.
    pub(crate) fn new(file: &Path, busy: Duration, ours: bool) -> Self {
        let state = Mutex::new(SqliteReaderState {
            watch: FileChangeWatcher::new(file),
            tables: None,
            kept: Vec::new(),
        });
        Self {
            file: file.to_owned(),
            busy,
            ours,
            state,
        }
    }

    pub(crate) fn file(&self) -> &Path {
        &self.file
    }

    /// Reads the file's current signature, without a lock on the database.
    pub(crate) fn signature(&self) -> Result<FileSignature> {
        let signature = self.state.lock().watch.signature();
        signature.map_err(|error| {
            Error::transient(format!("cannot open {}", self.file.display())).because(error)
        })
    }

    /// Runs `f` in one read transaction. If a writer opens or closes the file meanwhile, `f` may run again. Blocks. `f`
    /// must be quick, because a writer may be waiting.
    pub(crate) fn read<T>(
        &self,
        attempt: &str,
        mut f: impl FnMut(&ReadTransaction<'_>) -> Result<T>,
    ) -> Result<T> {
        let begun = Instant::now();
        loop {
            let before = self.signature()?;
            let result = self.read_once(&before, attempt, &mut f);
            // A writer that opens or closes a WAL database creates or removes the files beside it one by one. A read in
            // between may fail, and the next try succeeds.
            let retry = before.is_wal()
                && result
                    .as_ref()
                    .is_err_and(|error| error.kind() == ErrorKind::Transient);
            if !retry || begun.elapsed() >= self.busy {
                return result;
            }
            thread::sleep(Duration::from_millis(1));
        }
    }

    fn read_once<T>(
        &self,
        before: &FileSignature,
        attempt: &str,
        f: &mut impl FnMut(&ReadTransaction<'_>) -> Result<T>,
    ) -> Result<T> {
        let _reading = READS.read();
        let open_mode = self.open_mode(before)?;
        let fingerprint = self.fingerprint(before);
        let connection = self.connection(before, &open_mode, attempt)?;
        let result = self.transact(&connection, before, attempt, f);
        // The result of a read without locks counts only if no writer has opened the file meanwhile.
        if matches!(open_mode, SqliteOpenMode::Immutable)
            && self.fingerprint(&self.signature()?) != fingerprint
        {
            return Err(Error::transient(format!(
                "cannot {attempt}: another process has just opened the file"
            )));
        }
        if !before.is_wal()
            && result
                .as_ref()
                .err()
                .is_none_or(|error| error.kind() != ErrorKind::Transient)
        {
            let mut state = self.state.lock();
            if state.kept.len() < KEPT {
                state.kept.push((before.file, connection));
            }
        }
        result
    }

    fn connection(
        &self,
        before: &FileSignature,
        open_mode: &SqliteOpenMode,
        attempt: &str,
    ) -> Result<Connection> {
        if !before.is_wal() {
            let mut state = self.state.lock();
            state.kept.retain(|(file, _)| *file == before.file);
            if let Some((_, connection)) = state.kept.pop() {
                return Ok(connection);
            }
        }
        self.open(open_mode)
            .map_err(|error| translate_error(attempt, error))
    }

    fn open(&self, open_mode: &SqliteOpenMode) -> rusqlite::Result<Connection> {
        let (mode, query) = match open_mode {
            SqliteOpenMode::Shared => (OpenFlags::SQLITE_OPEN_READ_ONLY, "mode=ro&readonly_shm=1"),
            SqliteOpenMode::Immutable => (OpenFlags::SQLITE_OPEN_READ_ONLY, "mode=ro&immutable=1"),
            SqliteOpenMode::Ours => (OpenFlags::SQLITE_OPEN_READ_WRITE, "mode=rw"),
        };
        let flags = mode | OpenFlags::SQLITE_OPEN_URI | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let mut connection = Connection::open_with_flags(uri(&self.file, query), flags)?;
        // SQLite's own busy handler soon sleeps for 25 ms or more at a time. But if one commit follows another at once,
        // the file is free for only a few hundred microseconds between them. So the reader must try more often.
        let timeout = self.busy;
        let mut begun = Instant::now();
        connection.busy_handler(Some(move |tried: i32| {
            if tried == 0 {
                begun = Instant::now();
            }
            thread::sleep(if tried < QUICK_TRIES {
                Duration::from_micros(100)
            } else {
                Duration::from_millis(1)
            });
            begun.elapsed() < timeout
        }))?;

        connection.pragma_update(None, "cache_size", -CACHE_KIB)?;
        Ok(connection)
    }

    fn open_mode(&self, before: &FileSignature) -> Result<SqliteOpenMode> {
        if self.ours {
            return Ok(SqliteOpenMode::Ours);
        }
        if !before.is_wal() {
            return Ok(SqliteOpenMode::Shared);
        }
        let log = fs::metadata(beside(&self.file, "-wal"))
            .map(|meta| meta.len())
            .ok();
        let index = fs::metadata(beside(&self.file, "-shm")).is_ok();
        let not_now = |why: &str| {
            Err(Error::transient(format!(
                "cannot read {}: {why}",
                self.file.display()
            )))
        };
        match (log, index) {
            (Some(_), true) => Ok(SqliteOpenMode::Shared),
            (None, _) | (Some(0), false) if before.is_settled() => Ok(SqliteOpenMode::Immutable),
            (None, _) | (Some(0), false) => not_now("another process has just closed it"),
            (Some(_), false) => not_now(
                "its write-ahead log has content but no index (-shm), which only a writer can create; start Teleport, \
                 or run `sqlite3 sqlite.db 'select 1 from kv'` once",
            ),
        }
    }

    fn tables(
        &self,
        connection: &Connection,
        inside: &FileSignature,
    ) -> rusqlite::Result<ExistingTables> {
        let mut state = self.state.lock();
        let Some(schema) = inside.schema() else {
            return tables(connection);
        };
        if let Some((file, known, found)) = state.tables
            && (file, known) == (inside.file, schema)
        {
            return Ok(found);
        }
        let found = tables(connection)?;
        state.tables = Some((inside.file, schema, found));
        Ok(found)
    }

    fn transact<T>(
        &self,
        connection: &Connection,
        before: &FileSignature,
        attempt: &str,
        f: &mut impl FnMut(&ReadTransaction<'_>) -> Result<T>,
    ) -> Result<T> {
        let failed = |error| translate_error(attempt, error);
        // The transaction only reads: dropping it rolls back and releases every lock.
        let transaction = connection.unchecked_transaction().map_err(failed)?;
        // The first statement takes the lock. So the signature that is read next describes committed data.
        transaction
            .prepare_cached("select 1 from sqlite_schema limit 1")
            .and_then(|mut statement| statement.exists([]))
            .map_err(failed)?;
        let inside = self.signature()?;
        let (has_kv, has_events, revision) = self.tables(&transaction, &inside).map_err(failed)?;
        f(&ReadTransaction {
            connection: &transaction,
            before,
            inside,
            has_kv,
            has_events,
            revision,
        })
    }

    /// Returns what must not change during a read without locks: the file's signature, its size and its modification
    /// time, and whether its write-ahead log has content.
    fn fingerprint(
        &self,
        signature: &FileSignature,
    ) -> (FileSignature, Option<(u64, Option<SystemTime>)>, bool) {
        let is_logged = fs::metadata(beside(&self.file, "-wal")).is_ok_and(|meta| meta.len() > 0);
        let file = fs::metadata(&self.file)
            .ok()
            .map(|meta| (meta.len(), meta.modified().ok()));
        (signature.clone(), file, is_logged)
    }
}

/// Reads which tables exist, and whether `kv` has a column for revisions.
fn tables(connection: &Connection) -> rusqlite::Result<ExistingTables> {
    let mut columns = connection.prepare_cached(
        "select m.name = 'kv', coalesce(max(c.name = 'revision'), 0) from sqlite_schema m, pragma_table_info(m.name) c \
         where m.type = 'table' and m.name in ('kv', 'events') group by m.name",
    )?;
    let mut has_kv = false;
    let mut has_events = false;
    let mut revision = "''";
    let mut rows = columns.query([])?;
    while let Some(row) = rows.next()? {
        if row.get::<_, bool>(0)? {
            has_kv = true;
            revision = if row.get::<_, bool>(1)? {
                "revision"
            } else {
                "''"
            };
        } else {
            has_events = true;
        }
    }
    Ok((has_kv, has_events, revision))
}

/// Returns the URI of `file` for SQLite, with the parameters `query` (<https://www.sqlite.org/uri.html>).
pub(crate) fn uri(file: &Path, query: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'/')
        .remove(b'.')
        .remove(b'-')
        .remove(b'_')
        .remove(b'~');
    format!(
        "file:{}?{query}",
        percent_encode(file.as_os_str().as_bytes(), ESCAPED)
    )
}

/// Runs blocking work on the threads that the runtime has for it.
pub(crate) async fn blocking<T: Send + 'static>(
    f: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    match tokio::task::spawn_blocking(f).await {
        Ok(result) => result,
        Err(error) if error.is_cancelled() => Err(Error::stopped()),
        Err(error) => {
            Err(Error::bug("cannot run a SQLite statement: its thread panicked").because(error))
        }
    }
}

pub(crate) fn no_table(reader: &SqliteFileReader) -> Error {
    let file = reader.file().display();
    Error::refused(format!(
        "cannot read {file}: it has no table kv, so it is not a Teleport backend"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_characters_in_a_path_are_escaped() {
        assert_eq!(
            uri(Path::new("/a b/?c#%/é"), "mode=ro"),
            "file:/a%20b/%3Fc%23%25/%C3%A9?mode=ro"
        );
    }
}
