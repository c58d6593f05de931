//! A SQLite backend as a source. Reads the head, and pins the position at which a first copy begins. Before it opens a
//! tail, it checks that no change after the tail's position is missing.
//!
//! A partition is one generation of the log: `sqlite/<file>/<generation>`. `<file>` is the inode and the creation time
//! of the file, so a file that replaces the database has other partitions. A new generation begins after Teleport has
//! emptied an idle log, and at the first pin after the tail has lost its position. A tail resumes from the newest
//! generation in the checkpoint.

use std::sync::Arc;
use std::time::Instant;

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, PartitionId, Position};
use driftless_core::source::{
    BoxedFuture, ChangeObserver, ChangeStream, ChangeStreamObserver, Source,
};
use parking_lot::{Mutex, MutexGuard};

use crate::clock::now;
use crate::event_table;
use crate::file_reader::{SqliteFileReader, blocking, no_table};
use crate::file_watcher::{FileId, FileSignature};
use crate::log_continuity::{EventLogContinuity, EventLogPosition, LastSeenLogEnd, judge};
use crate::options::{SqliteOptions, SqlitePipelineSide};
use crate::path_check::locate_early;
use crate::stream::change_stream::SqliteChangeStream;
use crate::stream::stream_follower::EventLogFollower;

/// The state that a source shares with its tail.
#[derive(Default)]
pub(crate) struct SqliteSourceState {
    pub(crate) generation: u64,
    /// Whether a position was lost. If so, the next call of `snapshot_position` starts a new generation of the log.
    pub(crate) lost: bool,
    /// The tail's position, and when the tail last saw the log end at this position. `None` while no tail is open.
    pub(crate) cursor: Option<(EventLogPosition, Option<Instant>)>,
    /// The cached head. It is valid until the file's signature changes.
    head: Option<(FileSignature, Checkpoint)>,
}

#[derive(Clone)]
pub(crate) struct SqliteSourceHandle(Arc<Mutex<SqliteSourceState>>);

impl SqliteSourceHandle {
    pub(crate) fn lock(&self) -> MutexGuard<'_, SqliteSourceState> {
        self.0.lock()
    }

    /// Notes that the position was lost, and returns the error for it. `why`: the reason.
    pub(crate) fn position_lost(&self, why: &str) -> Error {
        let mut state = self.lock();
        state.lost = true;
        state.cursor = None;
        state.head = None;
        Error::position_lost(format!("cannot follow a SQLite backend: {why}"))
    }
}

/// The log of one SQLite file as a source.
pub struct SqliteSource {
    options: Arc<SqliteOptions>,
    reader: Arc<SqliteFileReader>,
    shared: SqliteSourceHandle,
}

impl SqliteSource {
    /// Creates the source for the backend in `options.path`. The file may be missing now, but must exist when it is
    /// read.
    pub fn open(options: &SqliteOptions) -> Result<Self> {
        locate_early(options, SqlitePipelineSide::Source)?;
        let reader = SqliteFileReader::new(&options.file(), options.busy_timeout, false);
        let shared = Arc::new(Mutex::new(SqliteSourceState {
            generation: 1,
            ..SqliteSourceState::default()
        }));
        Ok(Self {
            options: Arc::new(options.clone()),
            reader: Arc::new(reader),
            shared: SqliteSourceHandle(shared),
        })
    }
}

pub(crate) fn partition(file: FileId, generation: u64) -> PartitionId {
    PartitionId::new(format!("sqlite/{file}/{generation}"))
}

/// Reads the file and the generation from the name of a partition; `None` if it is a partition of another backend.
fn parse(partition: &PartitionId) -> Option<(&str, u64)> {
    let (file, generation) = partition
        .as_str()
        .strip_prefix("sqlite/")?
        .split_once('/')?;
    Some((file, generation.parse().ok()?))
}

fn head(reader: &SqliteFileReader, shared: &SqliteSourceHandle) -> Result<Checkpoint> {
    let signature = reader.signature()?;
    let (known_cursor, known_generation) = {
        let state = shared.lock();
        if let Some((at, head)) = &state.head
            && *at == signature
        {
            return Ok(head.clone());
        }
        (state.cursor, state.generation)
    };
    let wall = now();
    let (file, last, verdict, stable) = reader.read("read the end of the log", |view| {
        if !view.has_kv {
            return Err(no_table(reader));
        }
        let verdict = match &known_cursor {
            Some((cursor, looked)) => {
                let elapsed = looked.map(|at| at.elapsed().as_nanos().cast_signed());
                judge(
                    cursor,
                    elapsed,
                    &event_table::log_state(view, cursor, wall)?,
                )
            }
            None => EventLogContinuity::Continues,
        };
        Ok((
            view.before.file,
            event_table::last(view)?,
            verdict,
            view.inside == *view.before && view.before.is_settled(),
        ))
    })?;
    let generation = match verdict {
        EventLogContinuity::Continues => known_generation,
        // At its next read, the tail will begin the same generation.
        EventLogContinuity::Emptied => known_generation + 1,
        EventLogContinuity::Lost(why) => return Err(shared.position_lost(why)),
    };
    let position = match last {
        Some(event) => Position::at(
            EventLogPosition {
                id: event.id,
                created: event.created,
                seen: None,
            }
            .text(),
        ),
        None => Position::Start,
    };
    let head: Checkpoint = [(partition(file, generation), position)]
        .into_iter()
        .collect();
    let mut state = shared.lock();
    state.head =
        (stable && verdict == EventLogContinuity::Continues && state.generation == generation)
            .then(|| (signature, head.clone()));
    Ok(head)
}

/// Returns the current end of the log as a position, which also holds the time of this read. Writes nothing.
fn snapshot_position(reader: &SqliteFileReader, shared: &SqliteSourceHandle) -> Result<Checkpoint> {
    let wall = now();
    let (file, seen, last) = reader.read("find the start position in the log", |view| {
        if !view.has_kv {
            return Err(no_table(reader));
        }
        // If the log is empty, the first event to come has the id 1.
        let first = event_table::first(view)?.map_or(1, |event| event.id);
        let seen = LastSeenLogEnd {
            at: wall,
            counter: view.inside.counter(),
            first: Some(first),
        };
        Ok((view.before.file, seen, event_table::last(view)?))
    })?;
    let mut state = shared.lock();
    if std::mem::take(&mut state.lost) {
        state.generation += 1;
    }
    state.cursor = None;
    state.head = None;
    let cursor = last.map_or(EventLogPosition::BEFORE, |event| EventLogPosition {
        id: event.id,
        created: event.created,
        seen: None,
    });
    let cursor = EventLogPosition {
        seen: Some(seen),
        ..cursor
    };
    Ok([(
        partition(file, state.generation),
        Position::at(cursor.text()),
    )]
    .into_iter()
    .collect())
}

/// Returns the sign that the file is older than the checkpoint `reached`, if it shows one. Blocks.
pub(crate) fn rollback(
    reader: &SqliteFileReader,
    reached: &Checkpoint,
) -> Result<Option<&'static str>> {
    if let Some(counter) =
        driftless_core::polling_source::stamp(reached).and_then(|stamp| stamp.parse().ok())
    {
        return Ok(crate::log_continuity::set_back(
            counter,
            reader.signature()?.counter(),
        ));
    }
    let newest = reached
        .iter()
        .filter_map(|(partition, at)| Some((parse(partition)?.1, at)))
        .max();
    let Some(cursor) = newest.and_then(|(_, at)| EventLogPosition::parse(at.boundary()?)) else {
        return Ok(None);
    };
    reader.read("read the log", |view| {
        Ok(crate::log_continuity::rollback(
            &cursor,
            &event_table::log_state(view, &cursor, now())?,
        ))
    })
}

/// Returns where a tail resumes: the newest generation in the checkpoint `from`, and its position.
fn resume(
    from: &Checkpoint,
    file: FileId,
    shared: &SqliteSourceHandle,
) -> Result<(u64, EventLogPosition)> {
    let newest = from
        .iter()
        .filter_map(|(partition, position)| {
            parse(partition).map(|(file, generation)| (generation, file, position))
        })
        .max_by_key(|(generation, ..)| *generation);
    let Some((generation, name, position)) = newest else {
        return Err(shared.position_lost("the checkpoint holds no position in a SQLite log"));
    };
    shared.lock().generation = generation;
    if name != file.to_string() {
        return Err(shared.position_lost("the file was replaced by another one"));
    }
    let cursor = match position {
        // Another generation has begun. The checkpoint does not name it, so its changes may be missing.
        Position::End => {
            let why = "the log has restarted, and the checkpoint has no position in the new log";
            return Err(shared.position_lost(why));
        }
        Position::Start => EventLogPosition::BEFORE,
        Position::At { at, .. } if at.is_empty() => EventLogPosition::BEFORE,
        Position::At { at, .. } => EventLogPosition::parse(at).ok_or_else(|| {
            Error::corrupt(format!(
                "cannot read position {position}: it is not from a SQLite log"
            ))
        })?,
    };
    Ok((generation, cursor))
}

impl Source for SqliteSource {
    fn head(&self) -> BoxedFuture<'_, Checkpoint> {
        let reader = Arc::clone(&self.reader);
        let shared = self.shared.clone();
        Box::pin(blocking(move || head(&reader, &shared)))
    }

    fn spectate(&self) -> BoxedFuture<'_, Box<dyn ChangeObserver>> {
        Box::pin(ChangeStreamObserver::open(self))
    }

    fn snapshot_position(&self) -> BoxedFuture<'_, Checkpoint> {
        let reader = Arc::clone(&self.reader);
        let shared = self.shared.clone();
        Box::pin(blocking(move || snapshot_position(&reader, &shared)))
    }

    fn tail<'a>(
        &'a self,
        from: &'a Checkpoint,
        pool: &'a BatchPool,
    ) -> BoxedFuture<'a, Box<dyn ChangeStream>> {
        let reader = Arc::clone(&self.reader);
        let shared = self.shared.clone();
        let options = Arc::clone(&self.options);
        let from = from.clone();
        Box::pin(async move {
            let fill = pool.batch_bytes();
            let follower = blocking(move || {
                let file = reader.signature()?.file;
                let (generation, cursor) = resume(&from, file, &shared)?;
                let follower =
                    EventLogFollower::new(&options, shared, file, generation, cursor, fill);
                // The tail's first read makes the same check. Here it reports a lost position before the tail starts.
                follower.check_position(&reader)?;
                Ok(follower)
            })
            .await?;
            Ok(Box::new(SqliteChangeStream::start(
                follower,
                self.shared.clone(),
                pool,
            )?) as Box<dyn ChangeStream>)
        })
    }
}
