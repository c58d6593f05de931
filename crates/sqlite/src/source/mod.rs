//! A SQLite backend as a source. Reads the head, and pins the position at which a first copy begins. Before it opens a
//! tail, it checks that no change after the tail's position is missing.
//!
//! A partition is one generation of the log: `sqlite/<file>/<generation>`. `<file>` is the inode and the creation time
//! of the file, so a file that replaces the database has other partitions. A new generation begins after Teleport has
//! emptied an idle log, and at the first pin after the tail has lost its position. A tail resumes from the newest
//! generation in the checkpoint.
//!
//! "Without a log" means that Teleport runs with `events_off`. Then the tail compares the whole table in passes: see
//! `differ`.

pub(crate) mod differ;
mod follow;
mod tail;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Instant;

use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, PartitionId, Position};
use driftless_core::pool::Pool;
use driftless_core::source::{Fut, Source, Tail};
use parking_lot::{Mutex, MutexGuard};

use crate::clock::now;
use crate::events;
use crate::log::{LogPosition, SeenEnd, Verdict, judge};
use crate::open::locate_early;
use crate::options::{Options, Role};
use crate::reader::{FileReader, blocking, no_table};
use crate::rows::Rows;
use crate::source::differ::{Differ, Digests, Keys, add_keys};
use crate::source::follow::{Feed, Follower};
use crate::source::tail::SqliteTail;
use crate::watch::{FileId, Signature};

/// The state that a source shares with its tail.
#[derive(Default)]
pub(crate) struct SourceState {
    pub(crate) generation: u64,
    /// Whether a position was lost. If so, the next call of `snapshot_position` starts a new generation of the log.
    pub(crate) lost: bool,
    /// The tail's position, and when the tail last saw the log end at this position. `None` while no tail is open.
    pub(crate) cursor: Option<(LogPosition, Option<Instant>)>,
    /// The cached head. It is valid until the file's signature changes.
    head: Option<(Signature, Checkpoint)>,
    /// With `events_off`: the row digests from the last scan of the table. Kept here while no tail is open.
    pub(crate) digests: Option<Digests>,
    /// With `events_off`: the row digests that the open tail compares the table with.
    followed: Weak<Keys>,
    /// With `events_off`: whether a first copy or a repair has read keys that the tail has not seen yet. Then the tail
    /// must scan the table again, even if nothing was committed.
    pub(crate) needs_pass: bool,
    /// With `events_off`: the number of the newest scan (pass).
    pub(crate) started: u64,
    /// With `events_off`: the highest scan number that `head` has returned. The tail must complete that scan.
    pub(crate) requested: u64,
    /// With `events_off`: the file's signature at the last scan, and that scan's number. The scan is up to date until
    /// the signature changes.
    pub(crate) settled: Option<(Signature, u64)>,
}

#[derive(Clone)]
pub(crate) struct SourceHandle(Arc<Mutex<SourceState>>);

impl SourceHandle {
    pub(crate) fn lock(&self) -> MutexGuard<'_, SourceState> {
        self.0.lock()
    }

    /// Adds the keys of `rows` to the digests of this source. See [`report_read`].
    fn report_read(&self, rows: &Rows) {
        let mut state = self.lock();
        let kept = state.digests.as_ref().map(|digests| Arc::clone(&digests.keys));
        for keys in state.followed.upgrade().into_iter().chain(kept) {
            state.needs_pass |= add_keys(&keys, rows);
        }
    }

    /// With `events_off`: removes the row digests of scan number `pass` from the shared state, and returns them for a
    /// new tail. Fails if this process does not have these digests.
    fn digests(&self, pass: u64) -> Result<Digests> {
        let mut state = self.lock();
        let digests = state.digests.take().filter(|digests| digests.pass == pass);
        // Take and register the digests under one lock. Otherwise they would lack a row that another reader reads in
        // between.
        if let Some(digests) = &digests {
            state.followed = Arc::downgrade(&digests.keys);
        }
        drop(state);
        let why = "without events, driftless cannot tell which items were deleted since its checkpoint";
        digests.ok_or_else(|| self.position_lost(why))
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

/// A source with `events_off`: the path of its file, and its state.
type WithoutLog = (PathBuf, Weak<Mutex<SourceState>>);

/// All sources with `events_off` in this process. Each pipeline opens its own source. If several sources have the same
/// file, each of them must learn which rows were read.
static WITHOUT_LOG: Mutex<Vec<WithoutLog>> = Mutex::new(Vec::new());

fn without_log() -> MutexGuard<'static, Vec<WithoutLog>> {
    let mut sources = WITHOUT_LOG.lock();
    sources.retain(|(_, source)| source.strong_count() > 0);
    sources
}

/// Tells every source that follows `file` with `events_off` that a store has read `rows`. These rows may now be in the
/// destination, so each tail must notice if they are deleted.
pub(crate) fn report_read(file: &Path, rows: &Rows) {
    let same = |(of, source): &WithoutLog| source.upgrade().filter(|_| of == file);
    let sources: Vec<_> = without_log().iter().filter_map(same).collect();
    sources.into_iter().for_each(|source| SourceHandle(source).report_read(rows));
}

/// One SQLite file as a source.
pub struct SqliteSource {
    options: Arc<Options>,
    reader: Arc<FileReader>,
    shared: SourceHandle,
}

impl SqliteSource {
    /// Creates the source for the backend in `options.path`. The file may be missing now, but must exist when it is
    /// read.
    pub fn open(options: &Options) -> Result<Self> {
        locate_early(options, Role::Source)?;
        let reader = FileReader::new(&options.file(), options.busy_timeout, false);
        let shared = Arc::new(Mutex::new(SourceState { generation: 1, ..SourceState::default() }));
        if options.events_off {
            without_log().push((options.file(), Arc::downgrade(&shared)));
        }
        Ok(Self { options: Arc::new(options.clone()), reader: Arc::new(reader), shared: SourceHandle(shared) })
    }
}

pub(crate) fn partition(file: FileId, generation: u64) -> PartitionId {
    PartitionId::new(format!("sqlite/{file}/{generation}"))
}

/// Reads the file and the generation from the name of a partition; `None` if it is a partition of another backend.
fn parse(partition: &PartitionId) -> Option<(&str, u64)> {
    let (file, generation) = partition.as_str().strip_prefix("sqlite/")?.split_once('/')?;
    Some((file, generation.parse().ok()?))
}

fn head(reader: &FileReader, shared: &SourceHandle) -> Result<Checkpoint> {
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
                judge(cursor, elapsed, &events::log_state(view, cursor, wall)?)
            }
            None => Verdict::Continues,
        };
        Ok((view.before.file, events::last(view)?, verdict, view.inside == *view.before && view.before.is_settled()))
    })?;
    let generation = match verdict {
        Verdict::Continues => known_generation,
        // At its next read, the tail will begin the same generation.
        Verdict::Emptied => known_generation + 1,
        Verdict::Lost(why) => return Err(shared.position_lost(why)),
    };
    let position = match last {
        Some(event) => Position::at(LogPosition { id: event.id, created: event.created, seen: None }.text()),
        None => Position::Start,
    };
    let head: Checkpoint = [(partition(file, generation), position)].into_iter().collect();
    let mut state = shared.lock();
    state.head =
        (stable && verdict == Verdict::Continues && state.generation == generation).then(|| (signature, head.clone()));
    Ok(head)
}

/// Returns the current end of the log as a position, which also holds the time of this read. Writes nothing.
fn snapshot_position(reader: &FileReader, shared: &SourceHandle) -> Result<Checkpoint> {
    let wall = now();
    let (file, seen, last) = reader.read("find the start position in the log", |view| {
        if !view.has_kv {
            return Err(no_table(reader));
        }
        // If the log is empty, the first event to come has the id 1.
        let first = events::first(view)?.map_or(1, |event| event.id);
        let seen = SeenEnd { at: wall, counter: view.inside.counter(), first: Some(first) };
        Ok((view.before.file, seen, events::last(view)?))
    })?;
    let mut state = shared.lock();
    if std::mem::take(&mut state.lost) {
        state.generation += 1;
    }
    state.cursor = None;
    state.head = None;
    let cursor =
        last.map_or(LogPosition::BEFORE, |event| LogPosition { id: event.id, created: event.created, seen: None });
    let cursor = LogPosition { seen: Some(seen), ..cursor };
    Ok([(partition(file, state.generation), Position::at(cursor.text()))].into_iter().collect())
}

/// Returns the sign that the file is older than the checkpoint `reached`, if it shows one. Blocks.
pub(crate) fn rollback(reader: &FileReader, reached: &Checkpoint) -> Result<Option<&'static str>> {
    let newest = reached.iter().filter_map(|(partition, at)| Some((parse(partition)?.1, at))).max();
    let Some(cursor) = newest.and_then(|(_, at)| LogPosition::parse(at.boundary()?)) else { return Ok(None) };
    reader.read("read the log", |view| Ok(crate::log::rollback(&cursor, &events::log_state(view, &cursor, now())?)))
}

/// Returns where a tail resumes: the newest generation in the checkpoint `from`, and its position.
fn resume(from: &Checkpoint, file: FileId, shared: &SourceHandle) -> Result<(u64, LogPosition)> {
    let newest = from
        .iter()
        .filter_map(|(partition, position)| parse(partition).map(|(file, generation)| (generation, file, position)))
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
        Position::Start => LogPosition::BEFORE,
        Position::At { at, .. } if at.is_empty() => LogPosition::BEFORE,
        Position::At { at, .. } => LogPosition::parse(at)
            .ok_or_else(|| Error::corrupt(format!("cannot read position {position}: it is not from a SQLite log")))?,
    };
    Ok((generation, cursor))
}

/// Returns the head of a source with `events_off`: the number of a table scan that covers all commits so far.
fn head_without_log(reader: &FileReader, shared: &SourceHandle) -> Result<Checkpoint> {
    let signature = reader.signature()?;
    let mut state = shared.lock();
    let pass = match &state.settled {
        Some((settled, pass)) if *settled == signature && !state.needs_pass => *pass,
        _ => state.started + 1,
    };
    state.requested = state.requested.max(pass);
    let cursor = LogPosition { id: pass, ..LogPosition::BEFORE };
    Ok([(partition(signature.file, state.generation), Position::at(cursor.text()))].into_iter().collect())
}

/// Pins a source with `events_off`: reads the whole table and keeps its digests, for comparison with later scans.
fn position_without_log(reader: &FileReader, shared: &SourceHandle) -> Result<Checkpoint> {
    let pass = shared.lock().started + 1;
    let before = reader.signature()?;
    let digests = Digests::take(reader, pass)?;
    let mut state = shared.lock();
    if std::mem::take(&mut state.lost) {
        state.generation += 1;
    }
    state.started = pass;
    state.settled = digests.signature.clone().map(|signature| (signature, pass));
    state.digests = Some(digests);
    let seen = SeenEnd { at: now(), counter: before.counter(), first: None };
    let cursor = LogPosition { id: pass, seen: Some(seen), ..LogPosition::BEFORE };
    Ok([(partition(before.file, state.generation), Position::at(cursor.text()))].into_iter().collect())
}

impl Source for SqliteSource {
    fn head(&self) -> Fut<'_, Checkpoint> {
        let (reader, shared) = (Arc::clone(&self.reader), self.shared.clone());
        let without_log = self.options.events_off;
        Box::pin(blocking(
            move || if without_log { head_without_log(&reader, &shared) } else { head(&reader, &shared) },
        ))
    }

    fn snapshot_position(&self) -> Fut<'_, Checkpoint> {
        let (reader, shared) = (Arc::clone(&self.reader), self.shared.clone());
        let without_log = self.options.events_off;
        Box::pin(blocking(move || {
            if without_log { position_without_log(&reader, &shared) } else { snapshot_position(&reader, &shared) }
        }))
    }

    fn tail<'a>(&'a self, from: &'a Checkpoint, pool: &'a Pool) -> Fut<'a, Box<dyn Tail>> {
        let (reader, shared, options) = (Arc::clone(&self.reader), self.shared.clone(), Arc::clone(&self.options));
        let from = from.clone();
        Box::pin(async move {
            let fill = pool.batch_bytes();
            let feed = blocking(move || {
                let file = reader.signature()?.file;
                let (generation, cursor) = resume(&from, file, &shared)?;
                if options.events_off {
                    let digests = shared.digests(cursor.id)?;
                    let differ = Differ::new(&options, shared, file, generation, cursor, digests, fill);
                    return Ok(Box::new(differ) as Box<dyn Feed>);
                }
                let follower = Follower::new(&options, shared, file, generation, cursor, fill);
                // The tail's first read makes the same check. Here it reports a lost position before the tail starts.
                follower.check_position(&reader)?;
                Ok(Box::new(follower) as Box<dyn Feed>)
            })
            .await?;
            Ok(Box::new(SqliteTail::start(feed, self.shared.clone(), pool)?) as Box<dyn Tail>)
        })
    }
}
