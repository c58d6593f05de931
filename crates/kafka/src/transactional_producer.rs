//! The capture's producer: sends records in transactions, and ends each transaction with the state.

use std::sync::Arc;
use std::time::Duration;

use driftless_core::error::{Error, Result};
use driftless_core::model::versioned_document;
use foldhash::HashMap;
use parking_lot::Mutex;
use rdkafka::Message as _;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::{DeliveryResult, Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _, ProducerContext};

use crate::capture_state::{self, RecordSequenceNumber, TopicCaptureState};
use crate::connect::KafkaClientCallbacks;
use crate::record_format::HEADER;
use crate::topic::{KafkaTopic, TopicCaptureMetadata};

/// LIMIT: how long a transaction may stay open. The deletes for a large table take minutes. Brokers allow 15 minutes.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(600);
/// Pause between two checks whether Kafka has acknowledged all records.
const POLL_INTERVAL: Duration = Duration::from_micros(200);
/// LIMIT: how many changes the writer sorts by partition at a time. A group of this size stays in the processor's cache
/// until it is sent.
pub(crate) const GROUP: usize = 4096;
/// LIMIT: records that wait in the client's queue. One thread of the client compresses them all. With a longer queue,
/// the writer would run ahead, and only compete with that thread for processor time and cache.
const MAX_QUEUED: usize = 3 * GROUP;

/// Kafka's acknowledgements for the open transaction: the end offset of each partition, and the first error.
type DeliveryReports = Mutex<(HashMap<i32, i64>, Option<KafkaError>)>;

impl ProducerContext for KafkaClientCallbacks<DeliveryReports> {
    type DeliveryOpaque = ();

    fn delivery(&self, answer: &DeliveryResult<'_>, (): ()) {
        let (ends, failed) = &mut *self.data.lock();
        match answer {
            Ok(record) => drop(ends.insert(record.partition(), record.offset() + 1)),
            Err((error, _)) => drop(failed.get_or_insert_with(|| error.clone())),
        }
    }
}

/// The producer that owns the `transactional.id` of a topic. All methods block.
pub(crate) struct TransactionalProducer {
    topic: Arc<KafkaTopic>,
    producer: BaseProducer<KafkaClientCallbacks<DeliveryReports>>,
    /// The topic's `max.message.bytes`.
    pub(crate) max_record: usize,
    /// The serial of the last record in the state topic.
    serial: RecordSequenceNumber,
}

impl TransactionalProducer {
    /// Fences the previous producer, and waits until its transaction has ended. `memory` is the pipeline's budget.
    /// Also returns what the previous producer has left in the state topic.
    pub(crate) fn begin(
        topic: &Arc<KafkaTopic>,
        max_record: usize,
        memory: usize,
    ) -> Result<(Self, TopicCaptureMetadata)> {
        let options = &topic.options;
        let properties = [
            ("transactional.id", format!("driftless.{}", options.topic)),
            (
                "transaction.timeout.ms",
                TRANSACTION_TIMEOUT.as_millis().to_string(),
            ),
            (
                "message.timeout.ms",
                topic.timing().limits.request.as_millis().to_string(),
            ),
            (
                "message.max.bytes",
                max_record.clamp(1_000, 1_000_000_000).to_string(),
            ),
            (
                "queue.buffering.max.kbytes",
                ((memory / 8).max(2 * max_record) >> 10)
                    .min(1 << 20)
                    .to_string(),
            ),
            ("queue.buffering.max.messages", MAX_QUEUED.to_string()),
            ("compression.type", options.compression.into()),
            // Long enough to batch all records of a `GROUP` for one partition. Each transaction waits this long twice.
            ("linger.ms", "2".into()),
            // The coordinator asks for a retry while it still ends the previous transaction.
            ("retry.backoff.ms", "5".into()),
        ];
        let properties: Vec<_> = properties
            .iter()
            .map(|(name, value)| (*name, value.as_str()))
            .collect();
        let producer = options.connection.client(
            &properties,
            KafkaClientCallbacks::new(DeliveryReports::default()),
        )?;
        let mut begun = Self {
            topic: Arc::clone(topic),
            producer,
            max_record,
            serial: RecordSequenceNumber::default(),
        };
        begun
            .producer
            .init_transactions(topic.timing().limits.request)
            .map_err(|error| begun.translate_error(&error))?;
        let metadata = topic.read()?;
        // The clock keeps the epoch rising even if the state topic has lost its newest records.
        begun.serial.epoch = jiff::Timestamp::now()
            .as_microsecond()
            .unsigned_abs()
            .max(metadata.serial.epoch.saturating_add(1));
        Ok((begun, metadata))
    }

    /// Returns the epoch of this producer's records.
    pub(crate) fn epoch(&self) -> u64 {
        self.serial.epoch
    }

    /// Whether the producer has a fatal error, as after Kafka has fenced it. An outage is none.
    pub(crate) fn has_failed_for_good(&self) -> bool {
        self.producer.client().fatal_error().is_some()
    }

    fn translate_error(&self, error: &KafkaError) -> Error {
        self.producer.poll(POLL_INTERVAL);
        self.producer
            .context()
            .translate_error(&self.topic.attempt("write to"), error)
    }

    /// Writes `state` in a transaction of its own.
    pub(crate) fn write_state(&mut self, state: &TopicCaptureState) -> Result<()> {
        self.open()?;
        self.commit(state)
    }

    /// Opens a transaction.
    pub(crate) fn open(&self) -> Result<()> {
        self.producer
            .begin_transaction()
            .map_err(|error| self.translate_error(&error))
    }

    /// Tries to abort the open transaction.
    pub(crate) fn abort(&self) {
        drop(self.flush());
        drop(
            self.producer
                .abort_transaction(self.topic.timing().limits.request),
        );
    }

    pub(crate) fn send(&self, mut record: BaseRecord<'_, [u8], [u8]>) -> Result<()> {
        loop {
            match self.producer.send(record) {
                Ok(()) => return Ok(()),
                // The queue gets room when Kafka answers, or when its records time out.
                Err((KafkaError::MessageProduction(Code::QueueFull), again)) => record = again,
                Err((error, _)) => {
                    // Unlock before `error_kind` polls the producer: the delivery callback takes the same lock.
                    let first = self.producer.context().data.lock().1.take();
                    return Err(self.translate_error(&first.unwrap_or(error)));
                }
            }
            self.take_answers();
        }
    }

    /// Processes Kafka's answers for one batch of records, or sleeps if none has arrived. Does not wait in the client's
    /// `poll`, because `poll` spins during waits of less than a millisecond. The spinning would take a core from the
    /// sending threads.
    fn take_answers(&self) {
        let unanswered = self.producer.in_flight_count();
        self.producer.poll(Duration::ZERO);
        if self.producer.in_flight_count() == unanswered {
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    pub(crate) fn send_to_state_topic(&mut self, key: &str, value: String) -> Result<()> {
        let key = key.as_bytes();
        let mut value = value.into_bytes();
        let mut header = Vec::new();
        self.serial.sequence += 1;
        self.topic
            .state_seal()
            .close(self.serial, (0, key), &mut header, &mut value)?;
        let headers = OwnedHeaders::new_with_capacity(1).insert(Header {
            key: HEADER,
            value: Some(&header),
        });
        self.send(
            BaseRecord::to(&self.topic.state_topic())
                .partition(0)
                .key(key)
                .payload(&value[..])
                .headers(headers),
        )
    }

    /// Waits until Kafka has accepted all records. Returns the offset after the last one in each partition. The
    /// client's own `flush` would always take 100 ms.
    pub(crate) fn flush(&self) -> Result<HashMap<i32, i64>> {
        while self.producer.in_flight_count() > 0 {
            self.take_answers();
        }
        let (ends, failed) = std::mem::take(&mut *self.producer.context().data.lock());
        failed.map_or(Ok(ends), |error| Err(self.translate_error(&error)))
    }

    /// Adds `state` to the open transaction, and commits it.
    pub(crate) fn commit(&mut self, state: &TopicCaptureState) -> Result<()> {
        self.send_to_state_topic(capture_state::STATE, versioned_document::encode(state))?;
        self.flush()?;
        self.producer
            .commit_transaction(self.topic.timing().limits.request)
            .map_err(|error| self.translate_error(&error))?;
        self.topic.note_committed(self.serial);
        Ok(())
    }
}
