//! One partition of a topic as a source.
//!
//! The head comes from the capture's state. The tail checks the number of each record, so it finds every gap: records
//! that retention has deleted, and changes or deletes that compaction has removed.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, Result};
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, Checkpoint, PartitionId, Position,
};
use driftless_core::source::{BoxedFuture, ChangeStream, Source};
use rdkafka::Message as _;
use rdkafka::message::BorrowedMessage;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::capture_state::{PartitionPosition, TableId, TopicCaptureState};
use crate::partition_handle::PartitionHandle;
use crate::record_format::{KafkaRecordHeader, KafkaRecordOperation, damaged};
use crate::record_seal::{RecordSealer, UnsealedRecord};
use crate::row_index::TopicRowIndex;
use crate::topic::partition_reader::{
    PartitionPollResult, PartitionReader, {self},
};
use crate::topic::{KafkaTopic, TopicCaptureMetadata};
use crate::{connect, row_reader};

/// How long the tail's thread waits for a record before it checks whether the engine has dropped the tail.
const POLL_TIMEOUT: Duration = Duration::from_millis(100);
/// LIMIT: the most changes in a batch. The batch's byte limit does not count the position stored with each change.
const MAX_CHANGES: usize = 4_096;

/// Implements [`Source`] for one partition of a topic.
pub(crate) struct KafkaSource {
    pub(crate) partition: Arc<PartitionHandle>,
    pub(crate) index: Arc<TopicRowIndex>,
    /// Bytes that the tail may read ahead.
    pub(crate) prefetch: usize,
}

impl Source for KafkaSource {
    fn head(&self) -> BoxedFuture<'_, Checkpoint> {
        let partition = Arc::clone(&self.partition);
        let index = Arc::clone(&self.index);
        connect::blocking(move || {
            index.drop_if_idle();
            Ok(partition.end(&*partition.state()?))
        })
    }

    fn snapshot_position(&self) -> BoxedFuture<'_, Checkpoint> {
        let partition = Arc::clone(&self.partition);
        connect::blocking(move || Ok(partition.end(&*partition.complete_state()?)))
    }

    fn tail<'a>(
        &'a self,
        from: &'a Checkpoint,
        pool: &'a BatchPool,
    ) -> BoxedFuture<'a, Box<dyn ChangeStream>> {
        let partition = Arc::clone(&self.partition);
        let from = from.clone();
        let prefetch = self.prefetch;
        Box::pin(async move {
            let (mut follower, mut reader) =
                connect::blocking(move || PartitionFollower::open(partition, &from, prefetch))
                    .await?;
            let pool = pool.clone();
            let runtime = Handle::current();
            let (out, batches) = mpsc::channel(1);
            let thread =
                connect::blocking(move || follower.run(&mut reader, &pool, &runtime, &out));
            Ok(Box::new(KafkaChangeStream {
                partition: Arc::clone(&self.partition),
                batches,
                thread,
            }) as Box<dyn ChangeStream>)
        })
    }

    fn problem(&self) -> Option<String> {
        let topic = &self.partition.topic;
        let what = || {
            format!(
                "the capture of topic {} is resyncing, so the topic may lack changes",
                topic.options.topic
            )
        };
        topic
            .cached()
            .state
            .filter(|state| !state.is_whole)
            .map(|_| what())
    }
}

/// Turns the records of a partition into batches. All methods block.
pub(crate) struct PartitionFollower {
    partition: Arc<PartitionHandle>,
    id: PartitionId,
    metadata: TopicCaptureMetadata,
    /// The names of the tables that the destination is prepared for, or leaves out.
    prepared: HashSet<String>,
    /// The point after the last record that was read.
    log_position: PartitionPosition,
    /// The position after the last batch.
    sent: Position,
    /// How many of the next changes the destination already has.
    skip: u64,
    /// Caches the last result of [`PartitionFollower::table`]: a table's id, and the table's index in the current batch.
    table: Option<(TableId, u16)>,
    scratch: Vec<u8>,
    seal: RecordSealer,
    /// The buffer into which records are decrypted.
    plain: Vec<u8>,
}

impl PartitionFollower {
    fn open(
        partition: Arc<PartitionHandle>,
        from: &Checkpoint,
        prefetch: usize,
    ) -> Result<(Self, PartitionReader)> {
        let state = partition.state()?;
        let metadata = partition.topic.cached();
        let follower = Self::new(partition, &state, metadata, from)?;

        let PartitionHandle { topic, index, .. } = &*follower.partition;
        let start = [(i32::from(*index), follower.log_position.offset)];
        let reader = PartitionReader::open(&topic.cluster, &topic.options.topic, &start, prefetch)?;
        Ok((follower, reader))
    }

    /// Creates a follower that expects the first record after `from`.
    pub(crate) fn new(
        partition: Arc<PartitionHandle>,
        state: &TopicCaptureState,
        mut metadata: TopicCaptureMetadata,
        from: &Checkpoint,
    ) -> Result<Self> {
        let topic = &partition.topic;
        let id = state.partition(partition.index);
        let sent = from.get(&id).clone();
        let log_position = PartitionPosition::of(&sent).ok_or_else(|| replaced(topic))?;
        let tables = row_reader::tables(topic, &mut metadata)?;
        let prepared = tables
            .iter()
            .map(|table| &*table.name)
            .chain(from.stale_tables())
            .map(str::to_owned)
            .collect();

        Ok(Self {
            seal: topic.seal(state),
            skip: sent.ordinal(),
            partition,
            id,
            metadata,
            prepared,
            log_position,
            sent,
            table: None,
            scratch: Vec::new(),
            plain: Vec::new(),
        })
    }

    /// Sends batches to `out` until its receiver is gone.
    fn run(
        &mut self,
        reader: &mut PartitionReader,
        pool: &BatchPool,
        runtime: &Handle,
        out: &mpsc::Sender<ChangeBatch>,
    ) -> Result<()> {
        loop {
            let take = async {
                tokio::select! {
                    batch = pool.take() => Some(batch),
                    () = out.closed() => None,
                }
            };
            let Some(mut batch) = runtime.block_on(take) else {
                return Ok(());
            };
            batch.begin(&self.id, self.sent.clone(), ChangePositionScheme::Ordinal);
            self.table = None;
            while batch.resume_points().is_empty() && !out.is_closed() {
                self.wait(reader, &mut batch)?;
            }
            let mut step = Ok(PartitionPollResult::Record);
            while matches!(step, Ok(PartitionPollResult::Record))
                && batch.bytes() < pool.batch_bytes()
                && batch.len() < MAX_CHANGES
            {
                step = reader.step(Duration::ZERO, &[], |record| self.add(record, &mut batch));
            }
            self.sent = batch.upto().clone();
            if out.blocking_send(batch).is_err() {
                return Ok(());
            }
            step?;
        }
    }

    /// Waits a moment for a record, and adds it to `batch`. Fails if Kafka has removed the next record.
    fn wait(&mut self, reader: &mut PartitionReader, batch: &mut ChangeBatch) -> Result<()> {
        let topic = Arc::clone(&self.partition.topic);
        let index = self.partition.index;
        // The engine asks for the head every second, which keeps this state fresh.
        let state = topic.cached().state;
        if state
            .as_ref()
            .is_some_and(|state| state.partition(index) != self.id)
        {
            return Err(replaced(&topic));
        }
        let end = state.and_then(|state| state.ends.get(usize::from(index)).copied());
        let target = end
            .filter(|end| end.serial > self.log_position.serial)
            .map(|end| (index.into(), end.offset));
        match reader.step(POLL_TIMEOUT, target.as_slice(), |record| {
            self.add(record, batch)
        })? {
            PartitionPollResult::Passed if target.is_some() => {
                Err(self.removed().during(topic.attempt("apply")))
            }
            _ => Ok(()),
        }
    }

    fn add(&mut self, record: &BorrowedMessage<'_>, batch: &mut ChangeBatch) -> Result<()> {
        let mut plain = std::mem::take(&mut self.plain);
        match partition_reader::open(&mut self.seal, record, &mut plain) {
            Some(opened) if opened.serial > self.log_position.serial => {
                self.accept(&opened, record.offset(), batch)?
            }
            _ => self.partition.topic.reject(record),
        }
        self.plain = plain;
        Ok(())
    }

    /// Adds a record whose serial is above that of the last one.
    pub(crate) fn accept(
        &mut self,
        record: &UnsealedRecord<'_>,
        offset: i64,
        batch: &mut ChangeBatch,
    ) -> Result<()> {
        let header = KafkaRecordHeader::decode(record.header)?;
        if !record.serial.is_in_range() {
            return Err(damaged());
        }
        if record.serial.sequence != self.log_position.serial.sequence + 1 {
            return Err(self.removed());
        }
        if header.effect == KafkaRecordOperation::Tombstone {
            // Skip the tombstone: the previous record has already deleted the key.
        } else if self.skip > 0 {
            self.skip -= 1;
        } else {
            let table = self.table(header.table, batch)?;
            match header.body(record.value, &mut self.scratch)? {
                Some(body) => batch.push(
                    ChangeOp::Put,
                    header.fresh,
                    table,
                    header.key,
                    body,
                    header.at,
                ),
                None => batch.push(ChangeOp::Delete, false, table, header.key, &[], header.at),
            }
        }
        self.log_position = PartitionPosition {
            serial: record.serial,
            offset: offset + 1,
        };
        if self.skip == 0 {
            batch.resume_at(self.log_position.position());
        }
        Ok(())
    }

    /// Returns the number of the table `id` in `batch`.
    fn table(&mut self, id: TableId, batch: &mut ChangeBatch) -> Result<u16> {
        if let Some((_, number)) = self.table.filter(|(last, _)| *last == id) {
            return Ok(number);
        }
        let table = self.partition.topic.table(&mut self.metadata, id)?;
        if !self.prepared.contains(&table.name) {
            let what = format!("the capture has added or dropped table {}", table.name);
            return Err(Error::position_lost(what).in_tables([&table.name]));
        }
        Ok(self.table.insert((id, batch.table(&table))).1)
    }

    fn removed(&self) -> Error {
        let next = self.log_position.serial.sequence + 1;
        Error::position_lost(format!(
            "Kafka has removed change {next} of the partition before driftless applied it"
        ))
    }
}

fn replaced(topic: &KafkaTopic) -> Error {
    Error::position_lost("the topic has lost records, or was created again")
        .during(topic.attempt("apply"))
}

/// Receives the batches of a [`PartitionFollower`].
struct KafkaChangeStream {
    partition: Arc<PartitionHandle>,
    batches: mpsc::Receiver<ChangeBatch>,
    /// The result of the follower's thread.
    thread: BoxedFuture<'static, ()>,
}

impl ChangeStream for KafkaChangeStream {
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch> {
        Box::pin(async {
            if let Some(batch) = self.batches.recv().await {
                return Ok(batch);
            }
            let ended = (&mut self.thread).await;
            let again = || Error::bug("cannot follow a topic: the thread that reads it has ended");
            self.thread = Box::pin(async move { Err(again()) });
            Err(ended.err().unwrap_or_else(again))
        })
    }

    /// Reports the applied offset to the consumer group, so that monitoring tools can show the group's lag. driftless
    /// never reads that offset back.
    fn release<'a>(&'a mut self, upto: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        let log_position = upto
            .iter()
            .find_map(|(_, position)| PartitionPosition::of(position));
        if let (Some(group), Some(log_position)) =
            (&*self.partition.topic.group.lock(), log_position)
        {
            group.applied(self.partition.index, log_position.offset);
        }
        Box::pin(async { Ok(()) })
    }
}
