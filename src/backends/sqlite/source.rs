//! A SQLite backend as a source: the head, the pin (the head at which a first copy begins), and the proof that a tail
//! can start at its position.
//!
//! A partition is one generation of the log: `sqlite/<file>/<generation>`. `<file>` is the inode and the creation time
//! of the file, so a file that replaces the database has other partitions. A new generation begins after Teleport has
//! emptied an idle log, and at the first pin after the tail has lost its position. A tail resumes from the newest
//! generation in the checkpoint.
//!
//! "Without a log" means that Teleport runs with `events_off`. Then the tail compares the whole table in passes: see
//! `differ`.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Instant;

use super::differ::{Differ, Digests, Keys, note};
use super::events;
use super::follow::{Feed, Follower};
use super::log::{Place, Seen, Verdict, judge};
use super::open::locate_early;
use super::options::{Options, Role};
use super::reader::Reader;
use super::rows::Rows;
use super::store::{blocking, no_table};
use super::tail::SqliteTail;
use super::watch::{FileId, Signature};
use super::writer::now;
use crate::error::{Error, Result};
use crate::model::{Checkpoint, PartitionId, Position};
use crate::pool::Pool;
use crate::source::{Fut, Source, Tail};

/// What this process knows about the log.
#[derive(Default)]
pub(super) struct Known {
    pub(super) generation: u64,
    /// Whether a position was lost. If so, the next call of `pin` starts a new generation of the log.
    pub(super) lost: bool,
    /// The tail's position, and when the tail last saw the log end there. `None` while no tail is open.
    pub(super) place: Option<(Place, Option<Instant>)>,
    /// The last head that was read. It is valid while the file has this signature.
    head: Option<(Signature, Checkpoint)>,
    /// Without a log: the digests from the last pass, kept here while no tail uses them.
    pub(super) digests: Option<Digests>,
    /// Without a log: the keys with which the open tail compares the table.
    followed: Weak<Keys>,
    /// Without a log: whether a copy or a repair has read rows that no pass has read. Then another pass must follow,
    /// even if nothing was committed.
    pub(super) unsure: bool,
    /// Without a log: the number of the newest pass. `wanted` is the highest number that `head` has returned.
    pub(super) started: u64,
    pub(super) wanted: u64,
    /// Without a log: the file's signature at the last pass. While the file keeps it, that pass has every commit.
    pub(super) settled: Option<(Signature, u64)>,
}

/// `Known`, shared by the source and its tail.
#[derive(Clone)]
pub(super) struct Shared(Arc<Mutex<Known>>);

impl Shared {
    pub(super) fn lock(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the keys of `rows` to the digests of this source. See [`told`].
    fn told(&self, rows: &Rows) {
        let mut known = self.lock();
        let kept = known.digests.as_ref().map(|digests| Arc::clone(&digests.keys));
        for keys in known.followed.upgrade().into_iter().chain(kept) {
            known.unsure |= note(&keys, rows);
        }
    }

    /// Returns the digests of the pass with this number, for the tail of a source without a log. Fails if this process
    /// does not have them.
    fn digests(&self, pass: u64) -> Result<Digests> {
        let mut known = self.lock();
        let digests = known.digests.take().filter(|digests| digests.pass == pass);
        // Take and register the digests under one lock. Otherwise they would lack a row that another reader reads in
        // between.
        if let Some(digests) = &digests {
            known.followed = Arc::downgrade(&digests.keys);
        }
        drop(known);
        let why = "without events, driftless cannot tell which items were deleted since its checkpoint";
        digests.ok_or_else(|| self.lose(why))
    }

    /// Notes that the position was lost, and returns the error for it. `why`: the reason.
    pub(super) fn lose(&self, why: &str) -> Error {
        let mut known = self.lock();
        known.lost = true;
        known.place = None;
        known.head = None;
        Error::position_lost(format!("follow a SQLite backend: {why}"))
    }
}

/// A source without a log: the path of its file, and what is known about it.
type WithoutLog = (PathBuf, Weak<Mutex<Known>>);

/// All sources without a log in this process. Each pipeline opens its own source. If several sources have the same
/// file, each of them must learn which rows were read.
static WITHOUT_LOG: Mutex<Vec<WithoutLog>> = Mutex::new(Vec::new());

fn without_log() -> MutexGuard<'static, Vec<WithoutLog>> {
    let mut sources = WITHOUT_LOG.lock().unwrap_or_else(PoisonError::into_inner);
    sources.retain(|(_, source)| source.strong_count() > 0);
    sources
}

/// Tells all sources without a log on `file` which rows were read. The reader may copy these rows, so a pass must
/// notice when they are deleted.
pub(super) fn told(file: &Path, rows: &Rows) {
    let same = |(of, source): &WithoutLog| source.upgrade().filter(|_| of == file);
    let sources: Vec<_> = without_log().iter().filter_map(same).collect();
    sources.into_iter().for_each(|source| Shared(source).told(rows));
}

/// One SQLite file as a source.
pub struct SqliteSource {
    options: Arc<Options>,
    reader: Arc<Reader>,
    shared: Shared,
}

impl SqliteSource {
    /// Creates the source for the backend in `options.path`. The file may be missing now, but must exist when it is
    /// read.
    pub fn open(options: &Options) -> Result<Self> {
        locate_early(options, Role::Source)?;
        let reader = Reader::new(&options.file(), options.busy_timeout, false);
        let shared = Arc::new(Mutex::new(Known { generation: 1, ..Known::default() }));
        if options.events_off {
            without_log().push((options.file(), Arc::downgrade(&shared)));
        }
        Ok(Self { options: Arc::new(options.clone()), reader: Arc::new(reader), shared: Shared(shared) })
    }
}

pub(super) fn partition(file: FileId, generation: u64) -> PartitionId {
    PartitionId::new(format!("sqlite/{file}/{generation}"))
}

/// Reads the file and the generation from the name of a partition; `None` if it is a partition of another backend.
fn parse(partition: &PartitionId) -> Option<(&str, u64)> {
    let (file, generation) = partition.as_str().strip_prefix("sqlite/")?.split_once('/')?;
    Some((file, generation.parse().ok()?))
}

fn head(reader: &Reader, shared: &Shared) -> Result<Checkpoint> {
    let signature = reader.look()?;
    let (known_place, known_generation) = {
        let known = shared.lock();
        if let Some((at, head)) = &known.head
            && *at == signature
        {
            return Ok(head.clone());
        }
        (known.place, known.generation)
    };
    let wall = now();
    let (file, last, verdict, stable) = reader.read("read the end of the log", |view| {
        if !view.has_kv {
            return Err(no_table(reader));
        }
        let verdict = match &known_place {
            Some((place, looked)) => {
                let elapsed = looked.map(|at| at.elapsed().as_nanos().cast_signed());
                judge(place, elapsed, &events::look(view, place, wall)?)
            }
            None => Verdict::GoesOn,
        };
        Ok((view.before.file, events::last(view)?, verdict, view.inside == *view.before && view.before.is_settled()))
    })?;
    let generation = match verdict {
        Verdict::GoesOn => known_generation,
        // At its next read, the tail will begin the same generation.
        Verdict::Emptied => known_generation + 1,
        Verdict::Lost(why) => return Err(shared.lose(why)),
    };
    let position = match last {
        Some(event) => Position::at(Place { id: event.id, created: event.created, seen: None }.text()),
        None => Position::Start,
    };
    let head: Checkpoint = [(partition(file, generation), position)].into_iter().collect();
    let mut known = shared.lock();
    known.head =
        (stable && verdict == Verdict::GoesOn && known.generation == generation).then(|| (signature, head.clone()));
    Ok(head)
}

/// Returns the current end of the log as a position, which also holds the time of this read. Writes nothing.
fn pin(reader: &Reader, shared: &Shared) -> Result<Checkpoint> {
    let wall = now();
    let (file, seen, last) = reader.read("pin the log", |view| {
        if !view.has_kv {
            return Err(no_table(reader));
        }
        // If the log is empty, the first event to come has the id 1.
        let first = events::first(view)?.map_or(1, |event| event.id);
        let seen = Seen { at: wall, counter: view.inside.counter(), first: Some(first) };
        Ok((view.before.file, seen, events::last(view)?))
    })?;
    let mut known = shared.lock();
    if std::mem::take(&mut known.lost) {
        known.generation += 1;
    }
    known.place = None;
    known.head = None;
    let place = last.map_or(Place::BEFORE, |event| Place { id: event.id, created: event.created, seen: None });
    let place = Place { seen: Some(seen), ..place };
    Ok([(partition(file, known.generation), Position::at(place.text()))].into_iter().collect())
}

/// Returns the generation and the position at which a tail resumes: those of the newest generation in `from`.
fn resume(from: &Checkpoint, file: FileId, shared: &Shared) -> Result<(u64, Place)> {
    let newest = from
        .iter()
        .filter_map(|(partition, position)| parse(partition).map(|(file, generation)| (generation, file, position)))
        .max_by_key(|(generation, ..)| *generation);
    let Some((generation, name, position)) = newest else {
        return Err(shared.lose("the checkpoint holds no position in a SQLite log"));
    };
    shared.lock().generation = generation;
    if name != file.to_string() {
        return Err(shared.lose("the file was replaced by another one"));
    }
    let place = match position {
        Position::Start | Position::End => Place::BEFORE,
        Position::At { at, .. } if at.is_empty() => Place::BEFORE,
        Position::At { at, .. } => Place::parse(at)
            .ok_or_else(|| Error::corrupt(format!("read the position {position}: it is not from a SQLite log")))?,
    };
    // `End` means that another generation has begun. The checkpoint does not name it, so its changes may be missing.
    if *position == Position::End {
        return Err(shared.lose("the checkpoint is at the end of a log, and does not name the log that followed"));
    }
    Ok((generation, place))
}

/// Returns the head of a source without a log: the pass that will contain everything that is committed now.
fn head_without_log(reader: &Reader, shared: &Shared) -> Result<Checkpoint> {
    let signature = reader.look()?;
    let mut known = shared.lock();
    let pass = match &known.settled {
        Some((settled, pass)) if *settled == signature && !known.unsure => *pass,
        _ => known.started + 1,
    };
    known.wanted = known.wanted.max(pass);
    let place = Place { id: pass, ..Place::BEFORE };
    Ok([(partition(signature.file, known.generation), Position::at(place.text()))].into_iter().collect())
}

/// Pins a source without a log: reads the whole table, so that later passes can compare with it.
fn pin_without_log(reader: &Reader, shared: &Shared) -> Result<Checkpoint> {
    let pass = shared.lock().started + 1;
    let before = reader.look()?;
    let digests = Digests::take(reader, pass)?;
    let mut known = shared.lock();
    if std::mem::take(&mut known.lost) {
        known.generation += 1;
    }
    known.started = pass;
    known.settled = digests.signature.clone().map(|signature| (signature, pass));
    known.digests = Some(digests);
    let seen = Seen { at: now(), counter: before.counter(), first: None };
    let place = Place { id: pass, seen: Some(seen), ..Place::BEFORE };
    Ok([(partition(before.file, known.generation), Position::at(place.text()))].into_iter().collect())
}

impl Source for SqliteSource {
    crate::without!(repin, kept, keep, concern, strained);

    fn head(&self) -> Fut<'_, Checkpoint> {
        let (reader, shared) = (Arc::clone(&self.reader), self.shared.clone());
        let without_log = self.options.events_off;
        Box::pin(blocking(
            move || if without_log { head_without_log(&reader, &shared) } else { head(&reader, &shared) },
        ))
    }

    fn pin(&self) -> Fut<'_, Checkpoint> {
        let (reader, shared) = (Arc::clone(&self.reader), self.shared.clone());
        let without_log = self.options.events_off;
        Box::pin(blocking(move || if without_log { pin_without_log(&reader, &shared) } else { pin(&reader, &shared) }))
    }

    fn tail<'a>(&'a self, from: &'a Checkpoint, pool: &'a Pool) -> Fut<'a, Box<dyn Tail>> {
        let (reader, shared, options) = (Arc::clone(&self.reader), self.shared.clone(), Arc::clone(&self.options));
        let from = from.clone();
        Box::pin(async move {
            let fill = pool.batch_bytes();
            let feed = blocking(move || {
                let file = reader.look()?.file;
                let (generation, place) = resume(&from, file, &shared)?;
                if options.events_off {
                    let digests = shared.digests(place.id)?;
                    let differ = Differ::new(&options, shared, file, generation, place, digests, fill);
                    return Ok(Box::new(differ) as Box<dyn Feed>);
                }
                let follower = Follower::new(&options, shared, file, generation, place, fill);
                // The tail's first read makes the same check. Here it reports a lost position before the tail starts.
                follower.prove(&reader)?;
                Ok(Box::new(follower) as Box<dyn Feed>)
            })
            .await?;
            Ok(Box::new(SqliteTail::start(feed, self.shared.clone(), pool)?) as Box<dyn Tail>)
        })
    }
}
