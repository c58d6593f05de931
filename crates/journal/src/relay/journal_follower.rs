//! A follower is the tail of one destination. It reads the source's changes from memory while the destination keeps up,
//! and from the journal while the destination is behind.
//!
//! Invariant: batches come in the order in which they were captured, each exactly once, from memory or from the
//! journal. The *ring* holds the newest batches in memory, by number. The follower stops reading the journal only where
//! it knows the number of the next batch. So the switch to memory skips nothing and repeats nothing.

use std::sync::Arc;

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{ChangeBatch, Checkpoint};
use driftless_core::source::{BoxedFuture, ChangeStream};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};

use super::backlog_batch_joiner::BacklogBatchJoiner;
use super::excluded_tables::TableNames;
use super::recent_batches::BatchRingLookupResult;
use super::shared_capture_state::SharedCaptureState;
use super::{JournalRelay, blocking};
use crate::journal_reader::JournalReaderBookmark;
use crate::{
    JournalDisk, JournalEventRecord, JournalKeyring, JournalReadOutcome, JournalReader,
    PositionAlias, aliases,
};

/// Where the next batch comes from.
enum NextBatchOrigin {
    /// From the ring, where the batch has this number.
    Memory(u64),
    /// From the journal.
    Disk(Box<FollowerCatchUpState>),
    /// No batch can be read now: a read of the journal is in progress, or an error has occurred.
    Nowhere,
}

/// The state of a follower that is behind. The follower reads the journal up to the frame number `through`. After that,
/// it reads the ring, starting at the batch number `then`.
struct FollowerCatchUpState {
    reader: JournalReader,
    /// `None` with aliases, which apply to the beginning of a batch.
    joiner: Option<BacklogBatchJoiner>,
    through: u64,
    then: u64,
}

/// A running read of one batch from the journal.
type JournalReadTask = JoinHandle<(
    Box<FollowerCatchUpState>,
    ChangeBatch,
    Result<JournalReadOutcome>,
)>;

/// A running search of the journal for the first change that the follower has not returned yet.
type JournalSeekTask = JoinHandle<Result<Box<FollowerCatchUpState>>>;

/// The tail of one destination. All followers of a relay share one capture, so the source is read only once.
pub(super) struct JournalFollower {
    hub: Arc<SharedCaptureState>,
    news: watch::Receiver<u64>,
    name: String,
    pool: BatchPool,
    disk: Arc<dyn JournalDisk>,
    keys: JournalKeyring,
    read_from: NextBatchOrigin,
    reading: Option<JournalReadTask>,
    /// The running search for the next change in the journal. If the caller drops the future of `next`, the next call
    /// waits for the same search. If each call started over, the search might never finish.
    opening: Option<JournalSeekTask>,
    /// The checkpoint up to which this follower has returned changes. It starts at the destination's checkpoint.
    delivered: Checkpoint,
    /// Translates positions of the journal into equivalent positions of the destination. The two can differ if the
    /// destination once read the source directly; see [`PositionAlias`].
    aliases: Vec<PositionAlias>,
    /// Where the follower last stopped reading the journal. If the follower falls behind again, the search starts here.
    resume_point: Option<JournalReaderBookmark>,
    /// The tables whose changes the destination does not expect.
    stale: TableNames,
}

impl JournalFollower {
    /// Creates a follower for the destination `name`, which has everything up to `from`.
    ///
    /// # Errors
    /// PositionLost, when the journal does not reach back to `from`, ends before it, or has it only within a backlog.
    pub(super) async fn new(
        relay: &JournalRelay,
        hub: &Arc<SharedCaptureState>,
        name: &str,
        pool: &BatchPool,
        from: &Checkpoint,
    ) -> Result<Self> {
        let stale = from.stale_tables().map(str::to_owned).collect();
        let from = &from.tail();
        let mut follower = Self {
            hub: Arc::clone(hub),
            news: hub.news(),
            name: name.to_owned(),
            pool: pool.clone(),
            disk: relay.disk()?,
            keys: relay.settings.keys.clone(),
            read_from: NextBatchOrigin::Nowhere,
            reading: None,
            opening: None,
            delivered: from.clone(),
            aliases: Vec::new(),
            resume_point: None,
            stale,
        };
        let disk = Arc::clone(&follower.disk);
        let keys = follower.keys.clone();
        let start = from.clone();
        let through = hub.durable().1;
        let found = blocking("find a position in the journal", move || {
            aliases(&disk, &keys, &start, through)
        })
        .await;
        follower.aliases = found.map_err(damage_as_gap)?;
        // The capture could not ask this destination at its start, and its backlog has what that had got already.
        if relay.settings.other_captures.is_some() && !follower.aliases.is_empty() {
            return Err(Error::position_lost(format!(
                "cannot read the journal from {from}: it has the changes around that position only as one"
            )));
        }
        let catch_up = opened(follower.start_seek().await)?;
        // Tell the hub before registering. Otherwise the appender could overwrite the registration with an earlier
        // position of this destination.
        hub.set_checkpoint(name, from);
        relay
            .register((name, from), Some(catch_up.reader.needs()))
            .await?;
        follower.read_from = NextBatchOrigin::Disk(catch_up);
        Ok(follower)
    }

    async fn advance(&mut self) -> Result<ChangeBatch> {
        loop {
            if let Some(batch) = self.read().await? {
                return Ok(batch);
            }
            if let Some(opening) = self.opening.as_mut() {
                let ended = opening.await;
                self.opening = None;
                self.read_from = NextBatchOrigin::Disk(opened(ended)?);
            }
            match self.read_from {
                NextBatchOrigin::Memory(number) => {
                    if let Some(batch) = self.read_ring(number).await? {
                        return Ok(batch);
                    }
                }
                NextBatchOrigin::Disk(_) => {
                    // If this call is dropped while it waits for an empty batch, the follower keeps its position.
                    let batch = self.pool.take().await;
                    self.start_read(batch);
                }
                NextBatchOrigin::Nowhere => {
                    return Err(Error::bug(
                        "cannot read the journal: an earlier read failed",
                    ));
                }
            }
        }
    }

    /// Returns the batch `number` if the ring has it. Otherwise waits for a new batch or starts to search the journal,
    /// and returns `None`: the caller must try again.
    async fn read_ring(&mut self, number: u64) -> Result<Option<ChangeBatch>> {
        self.news.mark_unchanged();
        match self.hub.get(number)? {
            BatchRingLookupResult::Here(batch) => {
                let mut own = self.pool.take().await;
                own.copy_from(&batch);
                self.read_from = NextBatchOrigin::Memory(number + 1);
                self.track(&mut own)?;
                Ok(Some(own))
            }
            BatchRingLookupResult::Gone => {
                self.opening = Some(self.start_seek());
                Ok(None)
            }
            BatchRingLookupResult::Coming => {
                let gone = |_| Error::bug("cannot read the journal: its shared state was dropped");
                self.news.changed().await.map_err(gone)?;
                Ok(None)
            }
        }
    }

    /// Starts to read the next changes from the journal into `batch`, on a thread where waiting for the disk blocks no
    /// other task.
    fn start_read(&mut self, mut batch: ChangeBatch) {
        let NextBatchOrigin::Disk(mut catch_up) =
            std::mem::replace(&mut self.read_from, NextBatchOrigin::Nowhere)
        else {
            return;
        };
        let fill = self.pool.batch_bytes();
        self.reading = Some(tokio::task::spawn_blocking(move || {
            let FollowerCatchUpState {
                reader,
                joiner,
                through,
                ..
            } = &mut *catch_up;
            let fetched = match joiner {
                Some(joiner) => joiner.next(reader, &mut batch, fill, *through),
                None => reader.next(&mut batch, fill, *through),
            };
            (catch_up, batch, fetched)
        }));
    }

    /// Waits until the current read of the journal ends, and returns the batch. Returns `None` if no read was started,
    /// or if the read found no changes.
    async fn read(&mut self) -> Result<Option<ChangeBatch>> {
        let Some(reading) = self.reading.as_mut() else {
            return Ok(None);
        };
        let ended = reading.await;
        self.reading = None;
        let (catch_up, mut batch, fetched) =
            ended.map_err(|_| Error::bug("cannot read the journal: the reader has panicked"))?;
        // Retention may have removed a frame that this destination does not need. So search again. If the destination
        // needs the frame, the search fails.
        if fetched
            .as_ref()
            .is_err_and(|error| error.kind() == ErrorKind::PositionLost)
        {
            self.resume_point = None;
            self.opening = Some(self.start_seek());
            return Ok(None);
        }
        match fetched.map_err(damage_as_gap)? {
            JournalReadOutcome::Run => {
                self.hub
                    .note_progress(catch_up.reader.reached(), catch_up.reader.needs());
                self.read_from = NextBatchOrigin::Disk(catch_up);
                self.track(&mut batch)?;
                Ok(Some(batch))
            }
            JournalReadOutcome::Note(JournalEventRecord::Continued { without, .. })
                if without.iter().any(|name| !self.stale.contains(name)) =>
            {
                let lacking = without
                    .into_iter()
                    .filter(|name| !self.stale.contains(name));
                Err(
                    Error::position_lost("the journal lacks changes, because of a schema change")
                        .in_tables(lacking),
                )
            }
            // Skip snapshot pages and notes. If this destination lacks changes because of a gap, `self.track` fails at
            // the next batch.
            JournalReadOutcome::Page(_) | JournalReadOutcome::Note(_) => {
                self.read_from = NextBatchOrigin::Disk(catch_up);
                Ok(None)
            }
            JournalReadOutcome::End => {
                let (last, through) = self.hub.durable();
                self.read_from = if through > catch_up.through {
                    NextBatchOrigin::Disk(Box::new(FollowerCatchUpState {
                        through,
                        then: last + 1,
                        ..*catch_up
                    }))
                } else {
                    self.resume_point = catch_up.reader.resume_point().or(self.resume_point.take());
                    NextBatchOrigin::Memory(catch_up.then)
                };
                Ok(None)
            }
            JournalReadOutcome::Torn(cut) => Err(damage_as_gap(cut.into_error())),
        }
    }

    /// Fails if changes are missing before `batch`. Remembers where the batch ends.
    fn track(&mut self, batch: &mut ChangeBatch) -> Result<()> {
        for (partition, old, new) in &self.aliases {
            if *partition == batch.partition {
                batch.recount(old, new);
            }
        }
        let partition = &batch.partition;
        let delivered = self.delivered.get(&batch.partition);
        if batch.base() > delivered {
            self.read_from = NextBatchOrigin::Nowhere;
            let base = batch.base();
            return Err(Error::position_lost(format!(
                "cannot read the journal from {partition} {delivered}: the changes before {base} are missing"
            )));
        }
        self.delivered.advance(partition, &batch.reached());
        Ok(())
    }

    /// Starts to search the journal for the first change that was not returned yet.
    fn start_seek(&self) -> JournalSeekTask {
        let (last, through) = self.hub.durable();
        let disk = Arc::clone(&self.disk);
        let keys = self.keys.clone();
        let delivered = self.delivered.clone();
        let resume_point = self.resume_point.clone();
        let joiner = self.aliases.is_empty().then(BacklogBatchJoiner::default);
        tokio::task::spawn_blocking(move || {
            let reader =
                JournalReader::at_checkpoint_near(disk, keys, &delivered, resume_point.as_ref())?;
            Ok(Box::new(FollowerCatchUpState {
                reader,
                joiner,
                through,
                then: last + 1,
            }))
        })
    }
}

fn opened(
    ended: Result<Result<Box<FollowerCatchUpState>>, JoinError>,
) -> Result<Box<FollowerCatchUpState>> {
    ended
        .map_err(|_| Error::bug("cannot open the journal for reading: the task has panicked"))?
        .map_err(damage_as_gap)
}

/// Turns damage in the journal into a lost position, as if the source had forgotten the changes. The pipeline then
/// reports a gap and resyncs.
fn damage_as_gap(error: Error) -> Error {
    if error.kind() != ErrorKind::Corrupt {
        return error;
    }
    tracing::error!(
        %error,
        "the journal is damaged: driftless does not apply the damaged part, and resyncs the destination"
    );
    Error::position_lost(error.to_string())
}

impl ChangeStream for JournalFollower {
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch> {
        Box::pin(self.advance())
    }

    fn release<'a>(&'a mut self, upto: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        self.hub.set_checkpoint(&self.name, upto);
        if self.delivered.len() > upto.len() {
            self.hub.prune(&mut self.delivered, upto);
        }
        Box::pin(async { Ok(()) })
    }
}
