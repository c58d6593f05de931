//! Follows the log, table `events`: waits for a commit, reads the new events, and checks that none is missing.
//!
//! Each read is one short transaction. Between reads, there is no lock and no open transaction. A row may be newer than
//! the event that names it, so applying only some of the changes could give the sink a state that the source never had.
//! The sink therefore gets all changes up to the end of the log as one unit: only the last batch has a mark, a position
//! from which a tail can resume.
//!
//! The functions here block, so they run on the tail's own thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{
    ChangeBatch, ChangePositionScheme, PartitionId, Position, SourceTable,
};

use crate::clock::now;
use crate::event_table::{
    EventTablePage, {self},
};
use crate::file_reader::{ReadTransaction, SqliteFileReader};
use crate::file_watcher::{FileId, FileSignature};
use crate::log_continuity::{
    EventLogContinuity, EventLogPosition, EventTableState, GAP, LastSeenLogEnd, judge,
};
use crate::options::SqliteOptions;
use crate::source::{SqliteSourceHandle, partition};

/// How often the tail sends its position again while the log is idle. The position contains the time at which the tail
/// last saw the end of the log. After a restart, only a recent time proves that no event was missed.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(60);
/// How long the tail retries if it cannot read the file, before it reports the error.
const RETRY_FOR: Duration = Duration::from_secs(10);
/// How long SQLite waits for the lock on the file. After that, [`EventLogFollower::next`] checks whether it should stop.
const LOCK_WAIT: Duration = Duration::from_millis(50);

/// Follows the log for one tail.
pub(crate) struct EventLogFollower {
    reader: SqliteFileReader,
    shared: SqliteSourceHandle,
    table: Arc<SourceTable>,
    fill: usize,
    every: Duration,
    file: FileId,
    generation: u64,
    /// The last event that was read.
    cursor: EventLogPosition,
    /// The last position from which a tail can resume. `since_point` counts the changes that were read after it.
    boundary: Position,
    since_point: u64,
    /// When the log was last seen to end at `cursor`.
    looked: Option<Instant>,
    /// The file's signature when the log was last seen to end at `cursor`; `None` if unknown.
    signature: Option<FileSignature>,
    counter: Option<u32>,
    /// The id of the oldest event at the last read.
    first: Option<u64>,
    marked: Instant,
    /// The partition of the previous log generation, and its last position. The next batch marks that partition's end.
    ended: Option<(PartitionId, Position)>,
}

impl EventLogFollower {
    pub(crate) fn new(
        options: &SqliteOptions,
        shared: SqliteSourceHandle,
        file: FileId,
        generation: u64,
        cursor: EventLogPosition,
        fill: usize,
    ) -> Self {
        // Only the wall clock tells how long ago an earlier process saw the end of the log. If the clock was set back
        // in the meantime, that duration is unknown.
        let looked = cursor.seen.and_then(|seen| {
            let ago = u64::try_from(now() - seen.at).ok()?;
            Instant::now().checked_sub(Duration::from_nanos(ago))
        });
        Self {
            reader: SqliteFileReader::new(
                &options.file(),
                LOCK_WAIT.min(options.busy_timeout),
                false,
            ),
            shared,
            table: Arc::default(),
            fill,
            every: options.watch_every,
            file,
            generation,
            cursor,
            boundary: Position::at(cursor.text()),
            since_point: 0,
            looked,
            signature: None,
            counter: cursor.seen.map(|seen| seen.counter),
            first: None,
            marked: Instant::now(),
            ended: None,
        }
    }

    /// Checks that the log still has every change after the tail's position, and records that position in `shared`.
    /// Fails if a change may be missing.
    pub(crate) fn check_position(&self, reader: &SqliteFileReader) -> Result<()> {
        let (_, verdict) = reader.read("check whether the log can be followed", |view| {
            self.judge(view)
        })?;
        if let EventLogContinuity::Lost(why) = verdict {
            return Err(self.shared.position_lost(why));
        }
        self.publish();
        Ok(())
    }

    fn judge(&self, view: &ReadTransaction<'_>) -> Result<(EventTableState, EventLogContinuity)> {
        let elapsed = self.looked.map(|at| at.elapsed().as_nanos().cast_signed());
        let state = event_table::log_state(view, &self.cursor, now())?;
        Ok((state, judge(&self.cursor, elapsed, &state)))
    }

    /// Moves the changes of `page` into `batch`. Returns true if the batch has something to send.
    fn take(
        &mut self,
        page: &EventTablePage,
        stable: Option<FileSignature>,
        counter: u32,
        batch: &mut ChangeBatch,
    ) -> Result<bool> {
        if page.gap {
            return Err(self.shared.position_lost(GAP));
        }
        let base = self.boundary.plus(self.since_point);
        let count = page.rows.len();
        if count > 0 {
            batch.begin(
                &partition(self.file, self.generation),
                base.clone(),
                ChangePositionScheme::Ordinal,
            );
            let table = batch.table(&self.table);
            page.rows.push_to(batch, table);
            self.cursor = page.upto;
            self.since_point += count as u64;
        }
        if page.ended {
            self.note_log_end(counter);
            self.looked = Some(Instant::now());
            self.signature = stable;
            if self.since_point > 0 {
                if count == 0 {
                    batch.begin(
                        &partition(self.file, self.generation),
                        base,
                        ChangePositionScheme::Ordinal,
                    );
                }
                self.resume_at(batch, counter);
                self.publish();
                return Ok(true);
            }
        }
        self.publish();
        // Teleport also commits when it only trims the log. Then there is no new event, but it may be time to send the
        // position again.
        let due = page.ended && self.marked.elapsed() >= KEEPALIVE_EVERY;
        Ok(count > 0 || due && self.keepalive(batch, counter))
    }

    /// Notes that the log ends at the cursor now. `counter`: the file's change counter.
    fn note_log_end(&mut self, counter: u32) {
        let last = self.cursor.seen.map_or(i128::MIN, |seen| seen.at);
        let at = now().max(last + i128::from(last != i128::MIN));
        self.cursor.seen = Some(LastSeenLogEnd {
            at,
            counter,
            first: self.first,
        });
    }

    /// Marks the cursor in `batch` as a position from which a tail can resume. Call it only at the end of the log.
    fn resume_at(&mut self, batch: &mut ChangeBatch, counter: u32) {
        self.note_log_end(counter);
        self.boundary = Position::at(self.cursor.text());
        self.since_point = 0;
        self.marked = Instant::now();
        batch.resume_at(self.boundary.clone());
    }

    fn keepalive(&mut self, batch: &mut ChangeBatch, counter: u32) -> bool {
        if self.since_point > 0 {
            return false;
        }
        batch.begin(
            &partition(self.file, self.generation),
            self.boundary.clone(),
            ChangePositionScheme::Ordinal,
        );
        self.resume_at(batch, counter);
        true
    }

    /// Starts a new generation of the log, after Teleport has emptied the idle log. Each generation is a partition.
    /// `batch` begins the new partition, and the next batch ends the old partition. With this order, the checkpoint
    /// names the new partition even after a crash between the two batches.
    fn begin_generation(&mut self, counter: u32, batch: &mut ChangeBatch) {
        self.ended = Some((partition(self.file, self.generation), self.boundary.clone()));
        self.generation += 1;
        self.cursor = EventLogPosition {
            seen: Some(LastSeenLogEnd {
                at: now(),
                counter,
                first: Some(1),
            }),
            ..EventLogPosition::BEFORE
        };
        self.boundary = Position::at(self.cursor.text());
        self.looked = Some(Instant::now());
        self.signature = None;
        self.marked = Instant::now();
        batch.begin(
            &partition(self.file, self.generation),
            Position::Start,
            ChangePositionScheme::Ordinal,
        );
        batch.resume_at(self.boundary.clone());
        self.publish();
    }

    /// Records this tail's position in `shared`, where the source reads it to compute its head.
    fn publish(&self) {
        let mut state = self.shared.lock();
        state.generation = self.generation;
        state.cursor = Some((self.cursor, self.looked));
    }

    /// Waits for the next changes, and fills `batch` with them. Returns `None` if `stop` was set.
    pub(crate) fn next(
        &mut self,
        mut batch: ChangeBatch,
        stop: &AtomicBool,
    ) -> Result<Option<ChangeBatch>> {
        let mut failing_since: Option<Instant> = None;
        // ORDERING: Relaxed: no other memory depends on the flag, and the next round of the loop sees it.
        while !stop.load(Ordering::Relaxed) {
            match self.step(&mut batch) {
                Ok(true) => return Ok(Some(batch)),
                Ok(false) => failing_since = None,
                // A writer is in the middle of its commit, or the file is being replaced.
                Err(error) if error.kind() == ErrorKind::Transient => {
                    if failing_since.get_or_insert_with(Instant::now).elapsed() > RETRY_FOR {
                        return Err(error);
                    }
                }
                Err(error) => return Err(error),
            }
            thread::sleep(self.pause(failing_since.is_some()));
        }
        Ok(None)
    }

    /// Looks for changes once, and reads them into `batch`. Returns true if the batch has something to send.
    fn step(&mut self, batch: &mut ChangeBatch) -> Result<bool> {
        if let Some((partition, base)) = self.ended.take() {
            batch.begin(&partition, base, ChangePositionScheme::Ordinal);
            batch.resume_at(Position::End);
            return Ok(true);
        }
        let signature = self.reader.signature()?;
        if signature.file != self.file {
            return Err(self
                .shared
                .position_lost("the file was replaced while driftless followed it"));
        }
        if self.signature.as_ref() == Some(&signature) {
            // There was no commit since the end of the log was seen, so the log still ends there.
            self.looked = Some(Instant::now());
            self.publish();
            return Ok(self.marked.elapsed() >= KEEPALIVE_EVERY
                && self.keepalive(batch, signature.counter()));
        }
        let (verdict, page, stable, counter, first) =
            self.reader.read("follow the log", |view| {
                let (state, verdict) = self.judge(view)?;
                let page = match verdict {
                    EventLogContinuity::Continues => {
                        Some(event_table::page(view, &self.cursor, &state, self.fill)?)
                    }
                    _ => None,
                };
                // The file's signature, if nothing was committed while the transaction began.
                let stable = (view.inside == *view.before && view.before.is_settled())
                    .then(|| view.before.clone());
                let first = state
                    .ends
                    .map_or((self.cursor.id == 0).then_some(1), |(first, _)| {
                        Some(first.id)
                    });
                Ok((verdict, page, stable, view.inside.counter(), first))
            })?;
        if self
            .counter
            .is_some_and(|last| counter.wrapping_sub(last).cast_signed() < 0)
        {
            let why = "the file was set back to an older state while driftless followed it";
            return Err(self.shared.position_lost(why));
        }
        self.counter = Some(counter);
        self.first = first;
        match verdict {
            EventLogContinuity::Lost(why) => Err(self.shared.position_lost(why)),
            EventLogContinuity::Emptied if self.since_point > 0 => Err(self
                .shared
                .position_lost("Teleport emptied its change log (table `events`) before driftless had read all of it")),
            EventLogContinuity::Emptied => {
                self.begin_generation(counter, batch);
                Ok(true)
            }
            EventLogContinuity::Continues => {
                let page = page.ok_or_else(|| Error::bug("cannot follow a SQLite log: no events were read"))?;
                self.take(&page, stable, counter, batch)
            }
        }
    }

    fn pause(&self, failed: bool) -> Duration {
        if failed {
            Duration::from_millis(2).min(self.every)
        } else {
            self.every
        }
    }
}
