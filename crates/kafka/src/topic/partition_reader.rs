//! Reads the committed records of some partitions, and detects when it has read everything before a *target* offset.
//!
//! The last record may lie well before the target: the offsets in between may belong to transaction markers, or to
//! records that compaction has removed. So the reader also uses the consumer's position, and the event "end of
//! partition". That event has no offset. It proves only that the reader has reached `end_at_open`: the partition's end
//! at the time when the consumer opened. If the target is beyond `end_at_open`, the reader opens a new consumer.

use std::collections::BTreeMap;
use std::ptr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result};
use rdkafka::bindings::{rd_kafka_header_get_last, rd_kafka_message_headers};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::KafkaError;
use rdkafka::message::BorrowedMessage;
use rdkafka::types::RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR as NO_ERROR;
use rdkafka::{Message as _, Offset, TopicPartitionList};

use crate::connect::{
    KafkaClientCallbacks, {self},
};
use crate::record_format::C_HEADER;
use crate::record_seal::{RecordAddress, RecordSealer, UnsealedRecord};
use crate::topic::BrokerClient;

/// How long one step of [`PartitionReader::read_to`] waits for a record.
const POLL_TIMEOUT: Duration = Duration::from_millis(2);
/// If the reader reaches the end of a partition but not its target, it opens a new consumer after this time.
const REOPEN_AFTER: Duration = Duration::from_secs(1);

/// A partition, and an offset in it.
pub(crate) type PartitionOffset = (i32, i64);

/// The result of one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PartitionPollResult {
    /// The reader has delivered a record to the callback.
    Record,
    /// No record has arrived, and the reader has passed all targets.
    Passed,
    /// No record has arrived yet.
    Waiting,
}

struct PartitionCursor {
    /// The next offset to read.
    next: i64,
    /// The end of the partition when the consumer opened.
    end_at_open: i64,
    is_at_end: bool,
}

/// Reads some partitions of one topic.
pub(crate) struct PartitionReader {
    cluster: Arc<BrokerClient>,
    topic: String,
    prefetch: usize,
    consumer: BaseConsumer<KafkaClientCallbacks>,
    cursors: BTreeMap<i32, PartitionCursor>,
    /// When the reader began to wait for the next record. It waits only while it is behind one of its targets.
    waiting_since: Option<Instant>,
}

impl PartitionReader {
    /// Opens the partitions of `topic` at the offsets `from`. If Kafka has deleted such an offset, the reader starts at
    /// the partition's oldest record. `prefetch` is the number of bytes to read ahead.
    pub(crate) fn open(
        cluster: &Arc<BrokerClient>,
        topic: &str,
        from: &[PartitionOffset],
        prefetch: usize,
    ) -> Result<Self> {
        let mut cursors = BTreeMap::new();
        let mut list = TopicPartitionList::new();
        for &(partition, next) in from {
            let (first, end_at_open) = cluster.offsets(topic, partition)?;
            let next = next.max(first);
            cursors.insert(
                partition,
                PartitionCursor {
                    next,
                    end_at_open,
                    is_at_end: false,
                },
            );
            let added = list.add_partition_offset(topic, partition, Offset::Offset(next));
            added.map_err(|_| Error::bug("cannot set the offset at which a consumer starts"))?;
        }
        let queued = (prefetch >> 10).max(1024).to_string();
        let fetched = (prefetch / 2).max(1 << 20).to_string();
        let properties = [
            ("auto.offset.reset", "earliest"),
            ("enable.partition.eof", "true"),
            ("enable.auto.offset.store", "false"),
            ("check.crcs", "true"),
            ("queued.max.messages.kbytes", &queued),
            ("fetch.max.bytes", &fetched),
            ("fetch.queue.backoff.ms", "2"),
        ];
        let consumer = cluster.connection.consumer(
            &cluster.group(),
            &properties,
            KafkaClientCallbacks::new(()),
        )?;
        consumer.assign(&list).map_err(|error| {
            consumer
                .context()
                .translate_error(&cluster.attempt("read", topic), &error)
        })?;
        let cluster = Arc::clone(cluster);
        let topic = topic.to_owned();
        Ok(Self {
            cluster,
            topic,
            prefetch,
            consumer,
            cursors,
            waiting_since: None,
        })
    }

    /// Returns whether the reader has passed all offsets before the `targets`.
    pub(crate) fn has_passed(&self, targets: &[PartitionOffset]) -> bool {
        targets.iter().all(|(partition, offset)| {
            self.cursors
                .get(partition)
                .is_none_or(|at| at.next >= *offset)
        })
    }

    /// Passes records to `each` until the reader has passed the `targets`.
    pub(crate) fn read_to(
        &mut self,
        targets: &[PartitionOffset],
        mut each: impl FnMut(&BorrowedMessage<'_>) -> Result<()>,
    ) -> Result<()> {
        while !self.has_passed(targets) {
            self.step(POLL_TIMEOUT, targets, &mut each)?;
        }
        Ok(())
    }

    /// Passes the next record to `each`, if one arrives within `wait`. `targets` are the offsets that the reader must
    /// reach. All transactions before these offsets must already have ended.
    ///
    /// # Errors
    /// Any error of `each`, with the record's offset. Transient, if the reader cannot get to a target.
    pub(crate) fn step(
        &mut self,
        wait: Duration,
        targets: &[PartitionOffset],
        mut each: impl FnMut(&BorrowedMessage<'_>) -> Result<()>,
    ) -> Result<PartitionPollResult> {
        match self.consumer.poll(wait) {
            Some(Ok(record)) => {
                let partition = record.partition();
                let offset = record.offset();
                let attempt = || {
                    format!(
                        "read offset {offset} in partition {partition} of topic {}",
                        self.topic
                    )
                };
                each(&record).map_err(|error| error.during(attempt()))?;
                if let Some(cursor) = self.cursors.get_mut(&partition) {
                    cursor.next = offset + 1;
                    cursor.is_at_end = false;
                }
                self.waiting_since = None;
                return Ok(PartitionPollResult::Record);
            }
            Some(Err(KafkaError::PartitionEOF(partition))) => {
                if let Some(cursor) = self.cursors.get_mut(&partition) {
                    cursor.next = cursor.next.max(cursor.end_at_open);
                    cursor.is_at_end = true;
                }
            }
            Some(Err(error))
                if connect::is_refusal(connect::code(&error))
                    || matches!(error, KafkaError::MessageConsumptionFatal(_)) =>
            {
                return Err(self
                    .consumer
                    .context()
                    .translate_error(&self.cluster.attempt("read", &self.topic), &error));
            }
            // The client retries after all other errors.
            Some(Err(_)) | None => {}
        }
        self.without_record(targets)
    }

    fn without_record(&mut self, targets: &[PartitionOffset]) -> Result<PartitionPollResult> {
        if !self.has_passed(targets) {
            for position in self.consumer.position().unwrap_or_default().elements() {
                if let Some(cursor) = self.cursors.get_mut(&position.partition())
                    && let Offset::Offset(next) = position.offset()
                {
                    cursor.next = cursor.next.max(next);
                }
            }
        }
        if self.has_passed(targets) {
            self.waiting_since = None;
            return Ok(PartitionPollResult::Passed);
        }
        let since = *self.waiting_since.get_or_insert_with(Instant::now);
        if since.elapsed() > self.cluster.connection.timing.limits.progress {
            self.waiting_since = None;
            let attempt = self.cluster.attempt("read", &self.topic);
            return Err(Error::transient(format!(
                "cannot {attempt}: timed out waiting for committed records"
            )));
        }
        let is_stuck = |(partition, offset): &PartitionOffset| {
            self.cursors
                .get(partition)
                .is_some_and(|at| at.is_at_end && at.next < *offset)
        };
        if since.elapsed() > REOPEN_AFTER && targets.iter().any(is_stuck) {
            let from: Vec<_> = self
                .cursors
                .iter()
                .map(|(partition, at)| (*partition, at.next))
                .collect();
            *self = Self {
                waiting_since: Some(since),
                ..Self::open(&self.cluster, &self.topic, &from, self.prefetch)?
            };
        }
        Ok(PartitionPollResult::Waiting)
    }
}

pub(crate) fn address<'r>(record: &'r BorrowedMessage<'_>) -> RecordAddress<'r> {
    (record.partition(), record.key().unwrap_or_default())
}

/// Returns the contents of `record`; `None` unless it has a valid seal. Decrypts into `plain`.
#[allow(unsafe_code)] // The safe functions of rdkafka panic if the name of a header is not UTF-8.
pub(crate) fn open<'r>(
    seal: &mut RecordSealer,
    record: &'r BorrowedMessage<'_>,
    plain: &'r mut Vec<u8>,
) -> Option<UnsealedRecord<'r>> {
    let mut headers = ptr::null_mut();
    let mut value = ptr::null();
    let mut size = 0;
    // SAFETY: each call fills its results if it succeeds. The record owns the value, and nothing changes its headers.
    let found = unsafe {
        (rd_kafka_message_headers(record.ptr(), &mut headers) == NO_ERROR
            && rd_kafka_header_get_last(headers, C_HEADER.as_ptr(), &mut value, &mut size)
                == NO_ERROR
            && !value.is_null())
        .then(|| std::slice::from_raw_parts(value.cast(), size))
    };
    seal.open(
        address(record),
        found?,
        record.payload().unwrap_or_default(),
        plain,
    )
}
