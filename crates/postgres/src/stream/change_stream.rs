//! Follows a PostgreSQL source: takes frames from the receiver, returns batches.
//!
//! Invariants: the tail returns a batch as soon as it is full or no more frames have arrived. So a complete transaction
//! never waits for the next transaction. The tail returns at most a few empty batches a second, unless a caller is
//! waiting for a position. `next` is cancel-safe: `self` keeps all unfinished work. Only the receiver uses the
//! replication connection; the tail only queries the catalog.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, Checkpoint, PartitionId};
use driftless_core::source::{BoxedFuture, ChangeStream};
use hashbrown::HashMap;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::change_assembler::ChangeAssembler;
use super::partition_guard::PartitionGuard;
use super::relation_cache::{RelationCache, TableDefinitionLookup};
use super::transaction_spool::{BLOCK, SpoolReader, TransactionSpool};
use super::wal_receiver_channel::{DisconnectReason, WalReceiverChannel};
use crate::raw::sequences::sequence_replication::{LatestReading, spawn_reader};
use crate::wire::Lsn;
use crate::wire::message_framing::{self, ReplicationServerMessage};
use crate::wire::pgoutput::{self, PgoutputMessage, table_of};

/// LIMIT: shortest time between two empty batches, unless a caller is waiting for the tail to reach a position.
const EMPTY_INTERVAL: Duration = Duration::from_millis(200);
/// LIMIT: how long the tail waits for frames that the receiver is about to hand over, before it returns a batch.
const HANDOVER: Duration = Duration::from_millis(2);
/// Estimated bytes that a batch needs for each change, besides the change's key and body.
const CHANGE_COST: usize = 64;
/// LIMIT: bytes that all spools together hold in memory before they write to disk. Each spool may always hold 8 KiB, so
/// more than 256 open streamed transactions can exceed this limit.
const SPOOLED_IN_MEMORY: usize = 2 << 20;

/// The stream of one replication slot.
pub(crate) struct PostgresChangeStream {
    link: Arc<WalReceiverChannel>,
    partition: PartitionId,
    pool: BatchPool,
    definitions: Arc<dyn TableDefinitionLookup>,
    state_dir: PathBuf,
    relations: RelationCache,
    partitions: PartitionGuard,
    assembler: ChangeAssembler,
    batch: Option<ChangeBatch>,
    frames: Vec<u8>,
    /// Bytes of `frames` that were processed.
    read: usize,
    /// The changes of streamed transactions that are still open, by the transaction's xid.
    spools: HashMap<u32, TransactionSpool, foldhash::fast::RandomState>,
    /// The xid of the streamed transaction whose chunk is being read, if there is one.
    chunk: Option<u32>,
    /// A streamed transaction that has committed, but whose spool may still be writing its last block. Its commit
    /// message was already consumed.
    committed: Option<(u32, Lsn)>,
    /// A committed streamed transaction that is being read back.
    playback: Option<(SpoolReader, Lsn)>,
    end: Option<Error>,
    last_empty: Option<Instant>,
    /// The newest values of the source's sequences. The task `reader` updates them.
    sequences: LatestReading,
    reader: Option<JoinHandle<()>>,
}

/// Why the processing of frames paused.
enum FramePauseReason {
    /// The batch is full. The current change belongs in the next one.
    Full,
    /// A transaction has just ended, and the batch is more than half full.
    Enough,
    /// There are no more frames.
    NoFrames,
    /// The current message describes a table.
    Description,
    /// The spool of this transaction should write to the disk.
    Spill(u32),
    /// A streamed transaction has committed.
    Commit,
}

impl PostgresChangeStream {
    pub(crate) fn new(
        link: Arc<WalReceiverChannel>,
        partition: PartitionId,
        from: &Checkpoint,
        pool: BatchPool,
        definitions: Arc<dyn TableDefinitionLookup>,
        sequences_every: Option<Duration>,
        state_dir: PathBuf,
    ) -> Result<Self> {
        let sequences = LatestReading::default();
        let reader = sequences_every.map(|every| {
            let definitions = Arc::clone(&definitions);
            let read = move || {
                let definitions = Arc::clone(&definitions);
                async move { definitions.sequences().await }
            };
            spawn_reader(read, Arc::clone(&sequences), every)
        });
        Ok(Self {
            link,
            assembler: ChangeAssembler::new(partition.clone(), from.get(&partition))?,
            partition,
            pool,
            definitions,
            state_dir,
            relations: RelationCache::without(from.stale_tables()),
            partitions: PartitionGuard::default(),
            batch: None,
            frames: Vec::new(),
            read: 0,
            spools: HashMap::default(),
            chunk: None,
            committed: None,
            playback: None,
            end: None,
            last_empty: None,
            sequences,
            reader,
        })
    }

    async fn advance(&mut self) -> Result<ChangeBatch> {
        loop {
            // Return the changes from before an error first, then the error.
            if let Some(error) = self.end.take() {
                if !self.has_progress() {
                    return Err(error);
                }
                self.end = Some(error);
                return Ok(self.take_batch());
            }
            match self.step().await {
                Ok(Some(batch)) => return Ok(batch),
                Ok(None) => {}
                Err(error) => {
                    // Without these tables, the changes of the open transaction will have other ordinals.
                    if let Some(batch) = self.batch.as_mut().filter(|_| !error.tables().is_empty())
                    {
                        batch.truncate_before(batch.closed());
                    }
                    self.end = Some(error);
                }
            }
        }
    }

    async fn step(&mut self) -> Result<Option<ChangeBatch>> {
        self.read_back().await?;
        if self.playback.is_none() && self.read == self.frames.len() {
            return self.fetch_frames().await;
        }
        if self.batch.is_none() {
            let mut batch = self.pool.take().await;
            self.assembler.begin(&mut batch);
            self.batch = Some(batch);
            self.definitions
                .take_redefined()
                .into_iter()
                .for_each(|now| self.relations.redefine(now));
        }
        let reading = self.sequences.lock().take();
        if let Some((at, values)) = reading {
            self.assembler.add_sequences(at, &values);
        }
        // `play` and `process_frames` borrow all of `self`. So take out the field that they read, and put it back
        // before returning an error.
        let pause = match self.playback.take() {
            Some((mut playback, end)) => {
                let pause = self.play(&mut playback);
                self.playback = Some((playback, end));
                pause
            }
            None => {
                let frames = std::mem::take(&mut self.frames);
                let pause = self.process_frames(&frames);
                self.frames = frames;
                pause
            }
        };
        match pause? {
            FramePauseReason::Full | FramePauseReason::Enough => {
                return Ok(Some(self.take_batch()));
            }
            FramePauseReason::NoFrames => {
                if let Some((playback, end)) = &mut self.playback {
                    let end = *end;
                    if !playback.refill().await? {
                        self.playback = None;
                        self.close(end)?;
                    }
                }
            }
            FramePauseReason::Description => self.describe().await?,
            FramePauseReason::Spill(xid) => {
                if let Some(spool) = self.spools.get_mut(&xid) {
                    spool.spill().await?;
                }
            }
            FramePauseReason::Commit => {}
        }
        Ok(None)
    }

    /// If a streamed transaction has committed, starts to read it back.
    async fn read_back(&mut self) -> Result<()> {
        let Some((xid, end)) = self.committed else {
            return Ok(());
        };
        if let Some(spool) = self.spools.get_mut(&xid) {
            let playback = spool.read_back().await;
            self.spools.remove(&xid);
            self.committed = None;
            self.playback = Some((playback?, end));
        }
        Ok(())
    }

    /// Gets more frames from the receiver. If there are none, returns the batch or waits.
    async fn fetch_frames(&mut self) -> Result<Option<ChangeBatch>> {
        if self.read > 0 {
            self.read = 0;
            self.link.give_back(std::mem::take(&mut self.frames));
        }
        match self.link.take() {
            Some(Ok(frames)) => self.frames = frames,
            Some(Err(DisconnectReason::Failed(error))) => return Err(error),
            Some(Err(DisconnectReason::Oversize { head, size })) => {
                return Err(self.oversize(&head, size));
            }
            None if !self.has_progress() => {
                // Return the empty batch to the pool, where another task may need it.
                self.batch = None;
                self.link.tail_woken().await;
            }
            // The rest of a transaction is on its way: the server sends it as fast as it can.
            None if self.batch.as_ref().is_some_and(ChangeBatch::is_open) => {
                self.link.tail_woken().await
            }
            None if self.batch.as_ref().is_some_and(|batch| !batch.is_empty()) => {
                let coming = self.link.has_more();
                if !coming
                    || tokio::time::timeout(HANDOVER, self.link.tail_woken())
                        .await
                        .is_err()
                {
                    return Ok(Some(self.take_batch()));
                }
            }
            None => {
                let now = Instant::now();
                let due = self.last_empty.map_or(now, |last| last + EMPTY_INTERVAL);
                if due <= now || self.link.is_awaited() {
                    self.last_empty = Some(now);
                    return Ok(Some(self.take_batch()));
                }
                tokio::select! {
                    () = self.link.tail_woken() => {}
                    () = tokio::time::sleep_until(due) => {}
                }
            }
        }
        Ok(None)
    }

    /// Whether the batch holds changes or marks.
    fn has_progress(&self) -> bool {
        self.batch
            .as_ref()
            .is_some_and(|batch| !batch.is_empty() || !batch.resume_points().is_empty())
    }

    fn take_batch(&mut self) -> ChangeBatch {
        self.link.reach(self.assembler.lsn());
        self.batch
            .take()
            .expect("the tail must hold a batch before it returns one")
    }

    /// Processes frames until the tail must wait for something, or must return its batch. The [`FramePauseReason`] says
    /// which.
    fn process_frames(&mut self, frames: &[u8]) -> Result<FramePauseReason> {
        loop {
            let Some((frame, length)) =
                message_framing::next(frames.get(self.read..).unwrap_or_default())?
            else {
                self.read = frames.len();
                return Ok(FramePauseReason::NoFrames);
            };
            let pause = match frame {
                ReplicationServerMessage::Data { message, .. } => self.message(message)?,
                ReplicationServerMessage::Keepalive { end, .. } => {
                    if let (None, Some(batch)) = (self.chunk, &mut self.batch) {
                        self.assembler.keepalive(end, batch);
                    }
                    None
                }
                _ => None,
            };
            if !matches!(
                pause,
                Some(FramePauseReason::Full | FramePauseReason::Description)
            ) {
                self.read += length;
            }
            if let Some(pause) = pause {
                return Ok(pause);
            }
        }
    }

    fn message(&mut self, bytes: &[u8]) -> Result<Option<FramePauseReason>> {
        let (xid, message) = pgoutput::parse(bytes, self.chunk.is_some())?;
        if let Some(top) = self.chunk {
            return Ok(self.streamed(top, xid, &message, bytes));
        }
        match message {
            PgoutputMessage::Insert { .. }
            | PgoutputMessage::Update { .. }
            | PgoutputMessage::Delete { .. }
            | PgoutputMessage::Truncate(_) => {
                return self.change(&message, bytes.len());
            }
            PgoutputMessage::Begin { at, .. } => self.assembler.open(at)?,
            PgoutputMessage::Commit { end } => {
                self.close(end)?;
                // A batch that is more than half full ends here. Otherwise it could end within the next transaction,
                // and the sink would need two commits for that transaction.
                let has_enough = self
                    .batch
                    .as_ref()
                    .is_some_and(|batch| filled(batch) > self.pool.batch_bytes() / 2);
                return Ok(has_enough.then_some(FramePauseReason::Enough));
            }
            PgoutputMessage::Relation(_) => return Ok(Some(FramePauseReason::Description)),
            PgoutputMessage::StreamStart { xid, .. } => self.chunk = Some(xid),
            PgoutputMessage::StreamCommit { xid, end, at } => {
                self.assembler.open(at)?;
                if self.spools.contains_key(&xid) {
                    self.committed = Some((xid, end));
                    return Ok(Some(FramePauseReason::Commit));
                }
                self.close(end)?;
            }
            PgoutputMessage::StreamAbort { xid, sub } if xid == sub => {
                drop(self.spools.remove(&xid))
            }
            PgoutputMessage::StreamAbort { xid, sub } => {
                if let Some(spool) = self.spools.get_mut(&xid) {
                    spool.abort(sub);
                }
            }
            PgoutputMessage::TwoPhase => {
                return Err(Error::config(
                    "cannot read the PostgreSQL stream: the slot was created with `two_phase`, which driftless does \
                     not support; drop the slot; driftless then creates a new one",
                ));
            }
            PgoutputMessage::StreamStop
            | PgoutputMessage::Origin
            | PgoutputMessage::Type { .. }
            | PgoutputMessage::Logical => {}
        }
        Ok(None)
    }

    /// Handles a message within a chunk of the streamed transaction `top`.
    fn streamed(
        &mut self,
        top: u32,
        xid: u32,
        message: &PgoutputMessage<'_>,
        bytes: &[u8],
    ) -> Option<FramePauseReason> {
        match message {
            PgoutputMessage::StreamStop => self.chunk = None,
            PgoutputMessage::Logical | PgoutputMessage::Type { .. } | PgoutputMessage::Origin => {}
            _ => {
                let spool = self
                    .spools
                    .entry(top)
                    .or_insert_with(|| TransactionSpool::new(&self.state_dir));
                spool.push(xid, bytes);
                let held = spool.held();
                let enough = (SPOOLED_IN_MEMORY / self.spools.len()).clamp(BLOCK / 16, BLOCK);
                return (held >= enough).then_some(FramePauseReason::Spill(top));
            }
        }
        None
    }

    #[inline]
    fn change(
        &mut self,
        message: &PgoutputMessage<'_>,
        bytes: usize,
    ) -> Result<Option<FramePauseReason>> {
        let batch = self
            .batch
            .as_mut()
            .expect("the tail must hold a batch before it processes frames");
        if !batch.is_empty() && filled(batch) + CHANGE_COST + bytes > self.pool.batch_bytes() {
            return Ok(Some(FramePauseReason::Full));
        }
        self.partitions.admit(message)?;
        self.assembler.change(message, &self.relations, batch)?;
        Ok(None)
    }

    fn close(&mut self, end: Lsn) -> Result<()> {
        let batch = self
            .batch
            .as_mut()
            .expect("the tail must hold a batch before it processes frames");
        self.assembler.close(end, batch)
    }

    /// Processes a streamed transaction that has committed, like [`PostgresChangeStream::process_frames`].
    fn play(&mut self, playback: &mut SpoolReader) -> Result<FramePauseReason> {
        while let Some(bytes) = playback.peek() {
            let (_, message) = pgoutput::parse(bytes, true)?;
            let pause = match message {
                PgoutputMessage::Relation(_) => Some(FramePauseReason::Description),
                _ => self.change(&message, bytes.len())?,
            };
            match pause {
                None => playback.pass(),
                Some(pause) => return Ok(pause),
            }
        }
        Ok(FramePauseReason::NoFrames)
    }

    /// Processes the next message, which must be a `Relation` (the description of a table), and consumes it.
    async fn describe(&mut self) -> Result<()> {
        let Self {
            playback,
            frames,
            read,
            relations,
            partitions,
            definitions,
            ..
        } = self;
        let streamed = playback.is_some();
        let (message, length) = match playback {
            Some((playback, _)) => (playback.peek(), 0),
            None => match message_framing::next(frames.get(*read..).unwrap_or_default())? {
                Some((ReplicationServerMessage::Data { message, .. }, length)) => {
                    (Some(message), length)
                }
                _ => (None, 0),
            },
        };
        let message = message.map(|bytes| pgoutput::parse(bytes, streamed));
        let Some(Ok((_, PgoutputMessage::Relation(relation)))) = message else {
            return Err(Error::bug(
                "cannot read the PostgreSQL stream: the description of a table is missing",
            ));
        };
        relations.describe(&relation, definitions.as_ref()).await?;
        partitions
            .describe(relation.oid, relations, definitions.as_ref())
            .await?;
        match playback {
            Some((playback, _)) => playback.pass(),
            None => *read += length,
        }
        Ok(())
    }

    fn oversize(&self, head: &[u8], size: usize) -> Error {
        let table = table_of(head, self.chunk.is_some())
            .map_or_else(|| "a table".to_owned(), |oid| self.relations.name(oid));
        Error::rejected(format!(
            "cannot read a change of {table}: the change has {size} bytes, more than a quarter of `memory`; raise \
             `memory`, or leave the table out: add \"!schema.table\" to `tables`"
        ))
    }
}

impl ChangeStream for PostgresChangeStream {
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch> {
        let link = Arc::clone(&self.link);
        Box::pin(async move {
            tokio::select! {
                biased;
                // Checked first, so that the watch can end the stream even while no batch is free.
                error = link.aborted() => Err(error),
                batch = self.advance() => batch,
            }
        })
    }

    fn release<'a>(&'a mut self, upto: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        Box::pin(async move {
            if let Some(lsn) = Lsn::of(upto.get(&self.partition))? {
                self.link.release(lsn);
            }
            Ok(())
        })
    }
}

impl Drop for PostgresChangeStream {
    fn drop(&mut self) {
        self.link.request_close();
        if let Some(reader) = self.reader.take() {
            reader.abort();
        }
    }
}

/// Returns how many bytes of a batch's space are used.
fn filled(batch: &ChangeBatch) -> usize {
    batch.bytes() + CHANGE_COST * batch.len()
}

#[cfg(test)]
#[path = "change_stream_tests.rs"]
mod tests;
