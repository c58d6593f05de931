//! Writes the changes of one lane (a share of the pipeline's keys, with its own checkpoint). Each lane has a thread for
//! this, because calls to SQLite block.
//!
//! A commit is one transaction. It raises the lane's commit number, then writes the data, then the positions. It writes
//! nothing if it was already applied, and fails if another process owns the lane. If the engine stages changes, the
//! transaction begins then, and stays open until the commit. The writer rolls a failed commit back as a whole. Until
//! the engine retries that commit, all later commits fail with a transient error.
//!
//! Like Teleport, the writer also adds a row to `events` for each change: another driftless may follow the copy, or
//! Teleport may start on it. Commits remove events that are older than ten minutes, in small steps. The newest event
//! stays, so that ids never start again.
//!
//! So the first copy writes each value twice. With rows of 0.5 KiB, the copy takes 1.4 times as long, and the file
//! becomes twice as large. SQLite reuses that space once the events are removed. If no process reads the copy's events,
//! `events_off: true` on the destination saves the time and the space.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender};
use driftless_core::disk_reserve::{DiskSpace, DiskUse};
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::failpoint;
use driftless_core::lane_ownership::CommitSequenceState;
use driftless_core::model::{
    ChangeOp, ChangeSelection, Checkpoint, LaneClaim, LaneCommit, LaneRecord, PipelineId,
};
use driftless_core::sink::SinkWriter;
use driftless_core::source::BoxedFuture;
use rusqlite::types::Null;
use rusqlite::{Connection, params};
use tokio::sync::oneshot;

use crate::clock::now;
use crate::errors::translate_error;
use crate::file_watcher::{FileId, file_id};
use crate::options::SqliteOptions;
use crate::path_check::connect;
use crate::row_body::SqliteRowBody;
use crate::row_buffer::SqliteTextKey;
use crate::{checkpoint_records, time_format};

/// How long events are kept, here and by Teleport.
const KEEP_EVENTS: Duration = Duration::from_secs(600);
const TRIM_EVERY: Duration = Duration::from_secs(5);
/// LIMIT: maximum number of old events that one commit removes, in a few milliseconds. A usual commit adds fewer.
const TRIM_ROWS: u32 = 20_000;

type WriteResultSender = oneshot::Sender<Result<()>>;

enum SqliteWriterRequest {
    Stage(Arc<ChangeSelection>, WriteResultSender),
    Commit(Arc<LaneCommit>, WriteResultSender),
}

/// The async side of a lane's writer: passes work to the lane's thread, and waits for its answers.
pub(crate) struct SqliteWriter {
    requests: Sender<SqliteWriterRequest>,
}

impl SqliteWriter {
    /// Starts the thread of a lane that was just claimed. `taken`: the lane's record after the claim.
    pub(crate) fn start(
        options: &Arc<SqliteOptions>,
        claim: &LaneClaim,
        taken: &LaneRecord,
        connection: Connection,
    ) -> Result<Self> {
        // LIMIT: the engine has at most `in_flight` commits under way; the rest is slack for retries.
        let (requests, inbox) = crossbeam_channel::bounded(8);
        let writer = SqliteWriterThread {
            file: file_id(&options.file()),
            options: Arc::clone(options),
            pipeline: claim.pipeline.clone(),
            lane: claim.lane,
            epoch: taken.epoch,
            highest_sent: taken.number,
            checkpoint: taken.checkpoint.clone(),
            connection: Some(connection),
            open: false,
            failed_commit: None,
            trimmed: None,
        };
        thread::Builder::new()
            .name(format!("sqlite-lane-{}", claim.lane))
            .spawn(move || writer.run(&inbox))
            .map_err(|error| {
                Error::transient("cannot start the thread of a lane").because(error)
            })?;
        Ok(Self { requests })
    }

    fn request(
        &self,
        request: impl FnOnce(WriteResultSender) -> SqliteWriterRequest,
    ) -> BoxedFuture<'static, ()> {
        let (answer, wait) = oneshot::channel();
        let gone = || Error::bug("cannot write to a lane: its thread has ended");
        // The channel has room for more commits than may be under way, so it is full only if driftless has a bug.
        match self.requests.try_send(request(answer)) {
            Ok(()) => Box::pin(async move { wait.await.unwrap_or_else(|_| Err(gone())) }),
            Err(error) if error.is_full() => Box::pin(async {
                Err(Error::bug(
                    "cannot write to a lane: more commits are under way than allowed",
                ))
            }),
            Err(_) => Box::pin(async move { Err(gone()) }),
        }
    }
}

impl SinkWriter for SqliteWriter {
    fn stage<'a>(&'a mut self, changes: &'a Arc<ChangeSelection>) -> BoxedFuture<'a, ()> {
        self.request(|answer| SqliteWriterRequest::Stage(Arc::clone(changes), answer))
    }

    fn commit(&mut self, commit: Arc<LaneCommit>) -> BoxedFuture<'static, ()> {
        self.request(|answer| SqliteWriterRequest::Commit(commit, answer))
    }
}

/// The thread's side of a lane's writer.
struct SqliteWriterThread {
    options: Arc<SqliteOptions>,
    pipeline: PipelineId,
    lane: u16,
    epoch: u64,
    /// The highest commit number that this writer was given.
    highest_sent: u64,
    /// The lane's checkpoint, as stored in the file. A commit writes only the positions that have advanced.
    checkpoint: Checkpoint,
    connection: Option<Connection>,
    file: Option<FileId>,
    /// Whether a transaction with staged changes is open.
    open: bool,
    /// The number of the last failed commit. The engine must retry it before any later commit.
    failed_commit: Option<u64>,
    trimmed: Option<Instant>,
}

impl SqliteWriterThread {
    fn run(mut self, inbox: &Receiver<SqliteWriterRequest>) {
        // Dropping the connection at the end rolls back what is still open.
        for request in inbox {
            // Sending the answer fails only if the lane was stopped. Then no caller waits for it.
            match request {
                SqliteWriterRequest::Stage(changes, answer) => {
                    drop(answer.send(self.stage(&changes)))
                }
                SqliteWriterRequest::Commit(commit, answer) => {
                    drop(answer.send(self.commit(&commit)))
                }
            }
        }
    }

    fn stage(&mut self, changes: &ChangeSelection) -> Result<()> {
        let staged = self.open;
        let result = self.ensure_connection().and_then(|()| {
            if !self.open {
                self.execute("begin immediate")?;
                self.open = true;
                checkpoint_records::still_ours(
                    self.connected()?,
                    &self.pipeline,
                    self.lane,
                    self.epoch,
                )?;
            }
            self.apply(changes)
        });
        result.map_err(|error| self.undo(staged, error))
    }

    fn commit(&mut self, commit: &LaneCommit) -> Result<()> {
        if let Some(broken) = self.failed_commit.filter(|&broken| broken != commit.number) {
            return Err(Error::transient(format!(
                "cannot apply commit {} on lane {} of pipeline {}: commit {broken} has not been applied yet",
                commit.number, self.lane, self.pipeline
            )));
        }
        let staged = self.open;
        self.highest_sent = self.highest_sent.max(commit.number);
        match self
            .ensure_connection()
            .and_then(|()| self.try_commit(commit))
        {
            Ok(()) => {
                self.open = false;
                self.failed_commit = None;
                self.checkpoint
                    .retain(|partition| !commit.forget.contains(partition));
                self.checkpoint.merge(&commit.upto);
                Ok(())
            }
            Err(error) => {
                let error = self.undo(staged, error);
                if error.kind() == ErrorKind::Transient {
                    self.failed_commit = Some(commit.number);
                }
                Err(error)
            }
        }
    }

    fn try_commit(&mut self, commit: &LaneCommit) -> Result<()> {
        if !self.open {
            self.execute("begin immediate")?;
        }
        let connection = self.connected()?;
        let state = checkpoint_records::raise_number(
            connection,
            &self.pipeline,
            self.lane,
            self.epoch,
            commit.number,
            self.highest_sent,
        )?;
        if state == CommitSequenceState::Landed {
            return self.execute("rollback");
        }
        self.apply(&commit.changes)?;
        for partition in &commit.forget {
            checkpoint_records::forget(connection, &self.pipeline, self.lane, partition)?;
        }
        for (partition, position) in commit.upto.iter() {
            let is_known = self.checkpoint.names(partition) && !commit.forget.contains(partition);
            if !is_known || self.checkpoint.get(partition) < position {
                checkpoint_records::move_to(
                    connection,
                    &self.pipeline,
                    self.lane,
                    partition,
                    position,
                )?;
            }
        }
        let trimmed = self.trim()?;
        if !commit.changes.is_empty() {
            failpoint::reach("sqlite-commit-open");
        }
        self.execute("commit")?;
        self.trimmed = trimmed;
        Ok(())
    }

    /// Rolls back the open transaction, and returns the error for the caller. If changes were `staged`, they are lost,
    /// and a transient error becomes [`ErrorKind::StageLost`].
    fn undo(&mut self, staged: bool, error: Error) -> Error {
        self.open = false;
        if self
            .connection
            .as_ref()
            .is_some_and(|connection| !connection.is_autocommit())
            && self.execute("rollback").is_err()
        {
            self.connection = None;
        }
        if staged && error.kind() == ErrorKind::Transient {
            return Error::new(ErrorKind::StageLost, "cannot keep a transaction open")
                .because(error);
        }
        error
    }

    /// Opens a new connection if there is none, or if the file at the path was replaced. Fails if there is no file, or
    /// if changes were staged in the replaced file.
    fn ensure_connection(&mut self) -> Result<()> {
        let path = self.options.file();
        let file = file_id(&path);
        if file.is_none() || file != self.file {
            self.connection = None;
            if std::mem::take(&mut self.open) {
                let what = "cannot keep a transaction open: the destination's file was replaced";
                return Err(Error::new(ErrorKind::StageLost, what));
            }
        }
        if file.is_none() {
            return Err(Error::transient(format!(
                "cannot write to {}: the file is gone; put it back or mount its disk, or restart \
                 `driftless run` to make a new replica",
                path.display()
            )));
        }
        if self.connection.is_none() {
            self.connection = Some(connect(&self.options, "open the destination again")?);
            self.file = file;
        }
        Ok(())
    }

    fn connected(&self) -> Result<&Connection> {
        self.connection
            .as_ref()
            .ok_or_else(|| Error::bug("cannot write to a lane: it has no connection"))
    }

    fn execute(&self, sql: &str) -> Result<()> {
        let attempt = format!(
            "run `{sql}` on lane {} of pipeline {}",
            self.lane, self.pipeline
        );
        self.connected()?
            .execute_batch(sql)
            .map_err(|error| translate_error(&attempt, error))
    }

    fn apply(&self, changes: &ChangeSelection) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        if self.options.is_scratch
            && let Some(space) = DiskSpace::of(&self.options.path)
        {
            let folder = self.options.path.display();
            let sizes = changes.iter().map(|row| row.key.len() + row.body.len());
            let bytes: usize = sizes.sum();
            // Not transient: an operator is waiting for the command.
            space
                .require_room(bytes as u64, DiskUse::Temporary)
                .map_err(|error| {
                    Error::config(format!("cannot make a temporary copy in {folder}: {error}"))
                })?;
        }
        let failed = |error| translate_error("write changes", error);
        let connection = self.connected()?;
        let now = now();
        let created = time_format::format(now);
        let nanos = i64::try_from(now).unwrap_or(i64::MAX);
        let events = !self.options.events_off;
        for op in [
            ChangeOp::Clear,
            ChangeOp::Delete,
            ChangeOp::Put,
            ChangeOp::Patch,
        ] {
            let mut rows: Vec<u32> = (0..)
                .zip(changes.iter())
                .filter(|(_, row)| row.op == op)
                .map(|(at, _)| at)
                .collect();
            changes.sort_by_key(&mut rows);
            for row in rows.into_iter().map(|at| changes.row(at as usize)) {
                match op {
                    ChangeOp::Clear => {
                        clear(connection, events, &created, nanos).map_err(failed)?
                    }
                    ChangeOp::Delete => {
                        delete(connection, row.key, events, &created, nanos).map_err(failed)?
                    }
                    ChangeOp::Put => put(
                        connection,
                        row.key,
                        &SqliteRowBody::decode(row.body)?,
                        events,
                        &created,
                    )
                    .map_err(failed)?,
                    ChangeOp::Patch => {
                        return Err(Error::bug(
                            "cannot write changes: SQLite takes whole rows, not patches",
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    /// Removes up to [`TRIM_ROWS`] old events, every few seconds. Returns the new value for `trimmed`, which the caller
    /// stores only after the transaction has committed.
    fn trim(&self) -> Result<Option<Instant>> {
        if self.trimmed.is_some_and(|last| last.elapsed() < TRIM_EVERY) {
            return Ok(self.trimmed);
        }
        let before = time_format::format(now() - KEEP_EVENTS.as_nanos().cast_signed());
        let sql = "delete from events where id in (select id from events where created < ?1 \
                   and id < (select max(id) from events) order by created limit ?2)";
        let removed = checkpoint_records::execute(
            self.connected()?,
            "remove old events",
            sql,
            params![before, TRIM_ROWS],
        )?;
        // If the step removed as many events as it may, more are left: the next commit continues.
        Ok((removed < TRIM_ROWS as usize).then(Instant::now))
    }
}

const EVENT: &str = "insert into events (type, created, kv_key, kv_modified, kv_expires, kv_value, kv_revision) \
                     values (?1, ?2, ?3, ?4, ?5, ?6, ?7)";

fn put(
    connection: &Connection,
    key: &[u8],
    body: &SqliteRowBody<'_>,
    events: bool,
    created: &str,
) -> rusqlite::Result<()> {
    let SqliteRowBody {
        modified,
        expires,
        value,
        revision,
    } = *body;
    connection
        .prepare_cached(
            "insert into kv (key, modified, expires, value, revision) values (?1, ?2, ?3, ?4, ?5) on conflict (key) do \
             update set modified = excluded.modified, expires = excluded.expires, value = excluded.value, revision = \
             excluded.revision",
        )?
        .execute(params![SqliteTextKey(key), modified, expires, value, revision])?;
    if events {
        let mut event = connection.prepare_cached(EVENT)?;
        event.execute(params![
            "1",
            created,
            SqliteTextKey(key),
            modified,
            expires,
            value,
            revision
        ])?;
    }
    Ok(())
}

fn delete(
    connection: &Connection,
    key: &[u8],
    events: bool,
    created: &str,
    nanos: i64,
) -> rusqlite::Result<()> {
    let there = connection
        .prepare_cached("delete from kv where key = ?1")?
        .execute([SqliteTextKey(key)])?;
    if events && there > 0 {
        connection.prepare_cached(EVENT)?.execute(params![
            "2",
            created,
            SqliteTextKey(key),
            nanos,
            Null,
            Null,
            ""
        ])?;
    }
    Ok(())
}

fn clear(connection: &Connection, events: bool, created: &str, nanos: i64) -> rusqlite::Result<()> {
    if events {
        connection.execute(
            "insert into events (type, created, kv_key, kv_modified, kv_expires, kv_value, kv_revision) \
             select '2', ?1, key, ?2, null, null, '' from kv",
            params![created, nanos],
        )?;
    }
    connection.execute("delete from kv", [])?;
    Ok(())
}
