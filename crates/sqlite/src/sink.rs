//! A SQLite backend as a destination.
//!
//! driftless creates the file as Teleport does (directory 0700, file 0600, Teleport's tables and indexes). The file
//! also holds the checkpoints, so one transaction writes both data and checkpoint.
//!
//! SQLite lets one writer in at a time. So when a new owner has the write lock and claims a lane, no commit of the old
//! owner is under way. The claim raises the lane's epoch, so later commits of the old owner fail. If the old owner is
//! suspended within a transaction, it keeps the lock, and the claim fails after the busy timeout.
//!
//! This sink needs no keepalive: while an owner has a transaction open, no other process can write, or claim the lane.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use driftless_core::control_record::ControlRecordStore;
use driftless_core::error::{Error, Result};
use driftless_core::lane_ownership::refuse_if_claimed;
use driftless_core::model::{
    CheckFinding, LaneClaim, LaneRecord, PipelineId, PipelineRecord, SourceTable,
};
use driftless_core::sink::{CommitLimits, Sink, SinkWriter};
use driftless_core::source::BoxedFuture;
use rusqlite::{Connection, OptionalExtension as _, TransactionBehavior};

use crate::errors::translate_error;
use crate::file_reader::blocking;
use crate::lane_writer::SqliteWriter;
use crate::options::{JournalMode, SqliteOptions, SqlitePipelineSide};
use crate::path_check::{connect, locate, locate_early};
use crate::{checkpoint_records, create_tables, format_1};

/// One SQLite file as a destination.
pub struct SqliteSink {
    options: Arc<SqliteOptions>,
}

impl SqliteSink {
    /// Creates the sink for the backend in `options.path`, which need not exist yet. Writes nothing.
    pub fn open(options: &SqliteOptions) -> Result<Self> {
        if options.journal == Some(JournalMode::Off) {
            return Err(Error::config(
                "cannot open `dst`: with `journal` OFF, SQLite cannot undo failed commits; set `journal` to DELETE or \
                 WAL",
            ));
        }
        locate_early(options, SqlitePipelineSide::Sink)?;
        Ok(Self {
            options: Arc::new(options.clone()),
        })
    }
}

impl Sink for SqliteSink {
    fn limits(&self) -> CommitLimits {
        // LIMIT: large enough that thousands of rows share one fsync. Small enough that the changes of a commit take
        // only a part of the memory budget, and that readers of the file never wait long.
        CommitLimits {
            changes: 16_384,
            bytes: 16 << 20,
            stage: true,
            in_flight: 2,
        }
    }

    fn inspect<'a>(&'a self, pipeline: &'a PipelineId) -> BoxedFuture<'a, Option<PipelineRecord>> {
        let options = Arc::clone(&self.options);
        let pipeline = pipeline.clone();
        Box::pin(blocking(move || {
            let Some(reader) = locate(&options, SqlitePipelineSide::Sink)? else {
                return Ok(None);
            };
            reader.read(
                "read the record of a pipeline",
                |view| match create_tables::has_ours(view.connection)
                    .map_err(|error| translate_error("look for driftless' tables", error))?
                {
                    true => checkpoint_records::inspect(view.connection, &pipeline),
                    false => format_1::inspect(view.connection, &pipeline),
                },
            )
        }))
    }

    fn claim<'a>(
        &'a self,
        claim: &'a LaneClaim,
    ) -> BoxedFuture<'a, (LaneRecord, Box<dyn SinkWriter>)> {
        let options = Arc::clone(&self.options);
        let claim = claim.clone();
        Box::pin(blocking(move || {
            let (taken, connection) = claim_lane(&options, &claim)?;
            let writer = SqliteWriter::start(&options, &claim, &taken, connection)?;
            Ok((taken, Box::new(writer) as Box<dyn SinkWriter>))
        }))
    }

    fn preflight<'a>(
        &'a self,
        claim: &'a LaneClaim,
        _tables: &'a [Arc<SourceTable>],
        _load: bool,
    ) -> BoxedFuture<'a, Vec<CheckFinding>> {
        let options = Arc::clone(&self.options);
        let claim = claim.clone();
        Box::pin(blocking(move || {
            let attempt = format!("claim pipeline {}", claim.pipeline);
            let Some(reader) = locate(&options, SqlitePipelineSide::Sink)? else {
                return Ok(Vec::new());
            };
            reader.read(&attempt, |view| {
                if create_tables::has_ours(view.connection)
                    .map_err(|error| translate_error("look for driftless' tables", error))?
                {
                    checkpoint_records::admit(view.connection, &claim, &attempt)?;
                }
                Ok(Vec::new())
            })
        }))
    }

    fn forget<'a>(
        &'a self,
        pipeline: &'a PipelineId,
        seen: &'a PipelineRecord,
    ) -> BoxedFuture<'a, ()> {
        let options = Arc::clone(&self.options);
        let pipeline = pipeline.clone();
        let seen = seen.clone();
        Box::pin(blocking(move || forget(&options, &pipeline, &seen)))
    }
}

const WRITE_CONTROL: &str = "write the control record";

impl ControlRecordStore for SqliteSink {
    fn load(&self) -> BoxedFuture<'_, Option<String>> {
        const ATTEMPT: &str = "read the control record";
        let options = Arc::clone(&self.options);
        Box::pin(blocking(move || {
            let Some(reader) = locate(&options, SqlitePipelineSide::Sink)? else {
                return Ok(None);
            };
            reader.read(ATTEMPT, |view| {
                control_record(view.connection).map_err(|error| translate_error(ATTEMPT, error))
            })
        }))
    }

    fn swap<'a>(&'a self, seen: Option<&'a str>, new: &'a str) -> BoxedFuture<'a, bool> {
        const CLEAR: &str = "update driftless_control set record = '' where record != ''";
        // LIMIT: the older rows tell a reader that is up to so many commits behind which were ours.
        const TRIM: &str =
            "delete from driftless_control where counter not between ?1 - 1024 and ?1 - 1";
        let options = Arc::clone(&self.options);
        let seen = seen.map(str::to_owned);
        let new = new.to_owned();
        Box::pin(blocking(move || {
            let failed = |error| translate_error(WRITE_CONTROL, error);
            let reader = locate(&options, SqlitePipelineSide::Sink)?;
            make_file(&options)?;
            let mut connection = connect(&options, WRITE_CONTROL)?;
            let transaction = connection
                .transaction_with_behavior(TransactionBehavior::Immediate)
                .map_err(failed)?;
            if control_record(&transaction).map_err(failed)? != seen {
                return Ok(false);
            }
            // A pipeline that reads this file must not take this commit for a change by hand.
            let counter = reader
                .as_ref()
                .map(|reader| reader.read(WRITE_CONTROL, |view| Ok(view.inside.counter())))
                .transpose()?;
            format_1::migrate(&transaction)?;
            transaction
                .execute_batch(&format!("{}; {CLEAR}", create_tables::CONTROL))
                .map_err(failed)?;
            transaction
                .execute(TRIM, [counter.unwrap_or(0)])
                .map_err(failed)?;
            transaction
                .execute(
                    "insert into driftless_control values (?1, ?2)",
                    (counter.unwrap_or(0), new),
                )
                .map_err(failed)?;
            transaction.commit().map(|()| true).map_err(failed)
        }))
    }

    /// Only a write shows that the file or its folder is read-only. It is rolled back.
    fn check_writable(&self) -> BoxedFuture<'_, ()> {
        let options = Arc::clone(&self.options);
        Box::pin(blocking(move || {
            make_file(&options)?;
            let write = "begin immediate; create table driftless_probe (unused); rollback";
            connect(&options, WRITE_CONTROL)?
                .execute_batch(write)
                .map_err(|error| translate_error(WRITE_CONTROL, error))
        }))
    }
}

fn control_record(connection: &Connection) -> rusqlite::Result<Option<String>> {
    if !create_tables::has_table(connection, "driftless_control")? {
        return format_1::control_record(connection);
    }
    connection
        .query_row(
            "select record from driftless_control where record != ''",
            [],
            |row| row.get(0),
        )
        .optional()
}

/// Removes the record of a pipeline. If that was the last record, also drops driftless' own tables. `seen` is the
/// record that the caller read earlier: fails if a process has claimed a lane since then.
fn forget(options: &SqliteOptions, pipeline: &PipelineId, seen: &PipelineRecord) -> Result<()> {
    if locate(options, SqlitePipelineSide::Sink)?.is_none() {
        return Ok(());
    }
    let attempt = format!("forget pipeline {pipeline}");
    let failed = |error| translate_error(&attempt, error);
    let mut connection = connect(options, &attempt)?;
    let transaction = connection
        .transaction_with_behavior(TransactionBehavior::Immediate)
        .map_err(failed)?;
    format_1::migrate(&transaction)?;
    if !create_tables::has_ours(&transaction).map_err(failed)? {
        return Ok(());
    }
    if let Some(known) = checkpoint_records::inspect(&transaction, pipeline)? {
        refuse_if_claimed(pipeline, seen, &known)?;
    }
    create_tables::forget(&transaction, pipeline.as_str()).map_err(failed)?;
    transaction.commit().map_err(failed)
}

fn claim_lane(options: &SqliteOptions, claim: &LaneClaim) -> Result<(LaneRecord, Connection)> {
    let attempt = &claim.to_string();
    locate(options, SqlitePipelineSide::Sink)?;
    make_file(options)?;
    let mut connection = connect(options, attempt)?;
    let transaction = connection
        .transaction_with_behavior(TransactionBehavior::Immediate)
        .map_err(|error| {
            translate_error(
                &format!(
                    "take the write lock of {} to {attempt}",
                    options.file().display()
                ),
                error,
            )
        })?;
    format_1::migrate(&transaction)?;
    let made = create_tables::create(&transaction)
        .map_err(|error| translate_error(&format!("create the tables to {attempt}"), error))?;
    if made {
        checkpoint_records::mark_replaced(&transaction)?;
    }
    let taken = checkpoint_records::claim(&transaction, claim)?;
    transaction
        .commit()
        .map_err(|error| translate_error(attempt, error))?;
    Ok((taken, connection))
}

/// Creates the directory and the file if they are missing, with Teleport's modes. Syncs the directories, so that both
/// survive a power cut. Makes git ignore the file, because it holds private keys.
fn make_file(options: &SqliteOptions) -> Result<()> {
    let failed = |path: &Path, why: io::Error| {
        Error::refused(format!("cannot create {}", path.display())).because(why)
    };
    let file = options.file();
    let ignore = || driftless_core::git_ignore::ignore_prefix(&options.path, "sqlite.db");
    if file.exists() {
        // The folder may be a cluster's own, and a recovery must not fail because of this.
        drop(ignore());
        return Ok(());
    }
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&options.path)
        .and_then(|()| ignore())
        .map_err(|error| failed(&options.path, error))?;
    match OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&file)
    {
        Ok(_) => {}
        // Another lane or process has just created the file. Do not open it here, because closing it would release
        // SQLite's locks: see `watch`.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
        Err(error) => return Err(failed(&file, error)),
    }
    // A new file or directory survives a power cut only if its parent directory was synced.
    for directory in [Some(options.path.as_path()), options.path.parent()]
        .into_iter()
        .flatten()
    {
        if directory.exists() {
            File::open(directory)
                .and_then(|opened| opened.sync_all())
                .map_err(|error| failed(directory, error))?;
        }
    }
    Ok(())
}
