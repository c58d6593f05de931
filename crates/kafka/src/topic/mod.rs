//! The handles of a topic and of its Kafka cluster. All pipelines of a pipeline share them, and read the capture's
//! newest state through them.

pub(crate) mod consumer_group;
pub(crate) mod partition_reader;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{DataLayout, PipelineId, PipelineRecord, SourceTable};
use driftless_core::source::BoxedFuture;
use driftless_core::telemetry::names;
use driftless_core::timing_settings::TimingSettings;
use parking_lot::Mutex;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::BorrowedMessage;
use rdkafka::{Message as _, Offset, TopicPartitionList};

use crate::capture_state::{
    RecordSequenceNumber, TableId, TopicCaptureState, {self},
};
use crate::connect::{
    KafkaClientCallbacks, KafkaConnectionSettings, {self},
};
use crate::record_format::KafkaRecordFormat;
use crate::record_seal::{RecordSealer, TopicEncryptionKeys, UnsealedRecord};
use crate::topic::consumer_group::GroupConsumer;
use crate::topic::partition_reader::PartitionReader;

/// How long [`KafkaTopic::read`] caches an error. Without the cache, each pipeline would retry the read and time out in
/// turn.
const ERROR_TTL: Duration = Duration::from_secs(1);
/// Pause between two checks whether readers see a commit.
const VISIBILITY_INTERVAL: Duration = Duration::from_millis(2);

/// The settings of a topic.
#[derive(Debug)]
pub(crate) struct TopicOptions {
    pub(crate) connection: KafkaConnectionSettings,
    pub(crate) topic: String,
    pub(crate) layout: DataLayout,
    pub(crate) partitions: u16,
    /// Replicas of a new topic. If `None`: three, or the number of brokers if that is smaller.
    pub(crate) replication_factor: Option<i32>,
    pub(crate) format: KafkaRecordFormat,
    pub(crate) key: Option<Arc<TopicEncryptionKeys>>,
    pub(crate) compression: &'static str,
    /// The consumer group. If `None`, its name is made from the topic, the pipeline and its destination.
    pub(crate) group: Option<String>,
}

/// Asks the brokers about topics. All methods block.
pub(crate) struct BrokerClient {
    pub(crate) connection: KafkaConnectionSettings,
    /// The name of the consumer group, and the client for metadata requests. That client never reads records; otherwise
    /// a metadata request would have to wait for a fetch.
    probe: OnceLock<(String, BaseConsumer<KafkaClientCallbacks>)>,
}

impl BrokerClient {
    /// Returns the name of the consumer group.
    pub(crate) fn group(&self) -> String {
        self.probe
            .get()
            .map(|(group, _)| group.clone())
            .unwrap_or_default()
    }

    /// Describes an operation for an error message: `<verb> topic <topic> at <brokers>`.
    pub(crate) fn attempt(&self, verb: &str, topic: &str) -> String {
        format!("{verb} topic {topic} at {}", self.connection.brokers)
    }

    fn ask<T>(
        &self,
        topic: &str,
        ask: impl FnOnce(&BaseConsumer<KafkaClientCallbacks>) -> Result<T, KafkaError>,
    ) -> Result<T> {
        let (_, probe) = self
            .probe
            .get()
            .ok_or_else(|| Error::bug("cannot ask Kafka: the topic is not open"))?;
        let answer = ask(probe);
        // Drain the client's events. They may say why the request failed.
        let wait = Duration::from_millis(if answer.is_ok() { 0 } else { 20 });
        while probe.poll(wait).is_some() {}
        if answer.is_ok() {
            probe.context().forget();
        }
        answer.map_err(|error| {
            probe
                .context()
                .translate_error(&self.attempt("reach", topic), &error)
        })
    }

    /// Returns the number of brokers, and the number of partitions of `topic` if it exists.
    pub(crate) fn describe(&self, topic: &str) -> Result<(usize, Option<usize>)> {
        let metadata = self.ask(topic, |probe| {
            probe.fetch_metadata(Some(topic), self.connection.timing.limits.broker)
        })?;
        let found = metadata.topics().first();
        match found.and_then(|found| found.error()).map(Code::from) {
            None => Ok((
                metadata.brokers().len(),
                found.map(|found| found.partitions().len()),
            )),
            Some(Code::UnknownTopicOrPartition | Code::UnknownTopic) => {
                Ok((metadata.brokers().len(), None))
            }
            Some(code) => Err(connect::of_code(
                &self.attempt("reach", topic),
                code,
                &code.to_string(),
            )),
        }
    }

    /// Returns the first offset of a partition, and the offset before which all transactions have ended.
    pub(crate) fn offsets(&self, topic: &str, partition: i32) -> Result<(i64, i64)> {
        let limit = self.connection.timing.limits.broker;
        let (first, end) = self.ask(topic, |probe| {
            probe.fetch_watermarks(topic, partition, limit)
        })?;
        if first < end {
            return Ok((first, end));
        }
        // librdkafka sends one request for each offset. If only the earlier one fails, as it may while a broker starts,
        // `rd_kafka_query_watermark_offsets` drops the error and reports an empty partition. So ask for each alone.
        let alone = |which| {
            self.ask(topic, |probe| {
                let mut list = TopicPartitionList::new();
                list.add_partition_offset(topic, partition, which)?;
                let list = probe.offsets_for_times(list, limit)?;
                match list
                    .find_partition(topic, partition)
                    .map(|found| found.error().map(|()| found.offset()))
                {
                    Some(Ok(Offset::Offset(offset))) => Ok(offset),
                    Some(Err(error)) => Err(error),
                    Some(Ok(_)) | None => Err(KafkaError::MetadataFetch(Code::OffsetNotAvailable)),
                }
            })
        };
        Ok((alone(Offset::Beginning)?, alone(Offset::End)?))
    }
}

/// The contents of `<topic>.driftless`: the capture's state and the descriptions of its tables.
#[derive(Clone, Default)]
pub(crate) struct TopicCaptureMetadata {
    /// The capture's state; `None` if no capture has claimed the topic.
    pub(crate) state: Option<Arc<TopicCaptureState>>,
    /// All raw tables that records of the topic may belong to.
    pub(crate) tables: Arc<HashMap<TableId, Arc<SourceTable>>>,
    /// The tables whose record compaction will remove, because a rejected record has the same key.
    pub(crate) covered: HashMap<TableId, Arc<SourceTable>>,
    /// The serial of the last record that was accepted.
    pub(crate) serial: RecordSequenceNumber,
}

impl TopicCaptureMetadata {
    /// Returns the record of `pipeline`; `None` if `pipeline` does not write this topic.
    pub(crate) fn record(&self, pipeline: &PipelineId) -> Option<PipelineRecord> {
        self.state.as_ref()?.record(pipeline)
    }
}

#[derive(Default)]
struct StateTopicReader {
    reader: Option<PartitionReader>,
    metadata: TopicCaptureMetadata,
    /// The outcome of the last read: a deadline, and the error if the read failed. If a call to [`KafkaTopic::read`] began
    /// by the deadline, the call reuses this outcome instead of reading again.
    last: Option<(Instant, Option<(ErrorKind, String)>)>,
}

/// A topic, with its clients and the cached state of its capture.
pub(crate) struct KafkaTopic {
    pub(crate) options: TopicOptions,
    pub(crate) cluster: Arc<BrokerClient>,
    /// This process's membership in the consumer group, once a pipeline has joined.
    pub(crate) group: Mutex<Option<Arc<GroupConsumer>>>,
    reading: Mutex<StateTopicReader>,
    cached: Mutex<TopicCaptureMetadata>,
    /// The serial of the last state that this process has committed, unless a read that waited for it has failed.
    committed: Mutex<RecordSequenceNumber>,
    /// By topic and partition: the offset after the last rejected record, and the number of such records.
    rejected: Mutex<HashMap<(String, i32), (i64, u64)>>,
}

impl std::fmt::Debug for KafkaTopic {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.options.fmt(f)
    }
}

impl KafkaTopic {
    /// Returns the periods, and the limits for an answer.
    pub(crate) fn timing(&self) -> &TimingSettings {
        &self.options.connection.timing
    }

    /// Creates the handle of a topic. Connects to nothing.
    pub(crate) fn new(options: TopicOptions) -> Self {
        let cluster = Arc::new(BrokerClient {
            connection: options.connection.clone(),
            probe: OnceLock::new(),
        });
        Self {
            options,
            cluster,
            group: Mutex::default(),
            reading: Mutex::default(),
            cached: Mutex::default(),
            committed: Mutex::default(),
            rejected: Mutex::default(),
        }
    }

    /// Creates the metadata client without connecting. `pipeline` becomes part of the consumer group's default name.
    ///
    /// # Errors
    /// Config, for example if a certificate cannot be read.
    pub(crate) fn open(&self, pipeline: &str) -> Result<()> {
        if self.cluster.probe.get().is_none() {
            let TopicOptions {
                group,
                topic,
                connection,
                ..
            } = &self.options;
            let group = group
                .clone()
                .unwrap_or_else(|| format!("driftless.{topic}.{pipeline}"));
            // Do not set `group.id` for this client: it would look for the group's coordinator at once.
            let probe = connection.client(
                &[("isolation.level", "read_committed")],
                KafkaClientCallbacks::new(()),
            )?;
            self.cluster.probe.get_or_init(|| (group, probe));
            self.count_rejected(0);
        }
        Ok(())
    }

    /// Returns the name of the topic that holds the capture's state.
    pub(crate) fn state_topic(&self) -> String {
        format!("{}.driftless", self.options.topic)
    }

    /// Returns the topic's name and the id of its cluster, if the brokers have one. Blocks until they have answered once.
    pub(crate) fn home(&self) -> Option<String> {
        let cluster = self
            .cluster
            .probe
            .get()?
            .1
            .client()
            .fetch_cluster_id(self.timing().limits.broker)?;
        Some(format!("topic {} of cluster {cluster}", self.options.topic))
    }

    /// Returns the seal of the changes.
    pub(crate) fn seal(&self, state: &TopicCaptureState) -> RecordSealer {
        let TopicOptions {
            key, layout, topic, ..
        } = &self.options;
        RecordSealer::new(
            key.clone(),
            *layout == DataLayout::Cluster,
            topic,
            &state.identity,
        )
    }

    /// Returns the seal of the state topic's records.
    pub(crate) fn state_seal(&self) -> RecordSealer {
        RecordSealer::new(self.options.key.clone(), true, &self.state_topic(), "")
    }

    fn count_rejected(&self, count: u64) {
        metrics::counter!(names::REJECTED, "topic" => self.options.topic.clone()).increment(count);
    }

    /// Counts a record that a reader skips, unless another reader has got that far. Logs fewer and fewer of them.
    pub(crate) fn reject(&self, record: &BorrowedMessage<'_>) {
        let topic = record.topic();
        let partition = record.partition();
        let offset = record.offset();
        let mut rejected = self.rejected.lock();
        let (next, count) = rejected.entry((topic.to_owned(), partition)).or_default();
        if offset >= *next {
            *next = offset + 1;
            *count += 1;
            self.count_rejected(1);
            if count.is_power_of_two() {
                let what = "skipping records of another program, which are forged, malformed or replayed; revoke its \
                            permission to write to the topic";
                tracing::warn!(topic, partition, offset, count = *count, "{what}");
            }
        }
    }

    /// Describes an operation on this topic for an error message, see [`BrokerClient::attempt`].
    pub(crate) fn attempt(&self, verb: &str) -> String {
        self.cluster.attempt(verb, &self.options.topic)
    }

    /// Returns the result of the last successful [`KafkaTopic::read`].
    pub(crate) fn cached(&self) -> TopicCaptureMetadata {
        self.cached.lock().clone()
    }

    /// Runs `work`, which blocks, on a thread of its own.
    pub(crate) fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Arc<Self>) -> Result<T> + Send + 'static,
    ) -> BoxedFuture<'static, T> {
        let topic = Arc::clone(self);
        connect::blocking(move || work(&topic))
    }

    /// Notes that this process has committed the state with this `serial`.
    pub(crate) fn note_committed(&self, serial: RecordSequenceNumber) {
        *self.committed.lock() = serial;
    }

    /// Reads the state that is committed now. Blocks. Kafka answers a transaction a moment before readers see it, so
    /// this waits for the last commit of this process.
    pub(crate) fn read(&self) -> Result<TopicCaptureMetadata> {
        let awaited = *self.committed.lock();
        let metadata = self.read_up_to(awaited);

        // The topic may have lost that commit, and then no read would succeed again. A newer one is still awaited.
        let mut committed = self.committed.lock();
        if metadata.is_err() && *committed == awaited {
            *committed = RecordSequenceNumber::default();
        }
        metadata
    }

    fn read_up_to(&self, serial: RecordSequenceNumber) -> Result<TopicCaptureMetadata> {
        let begun = Instant::now();
        loop {
            let metadata = self.read_visible()?;
            if metadata.serial >= serial {
                return Ok(metadata);
            }
            if begun.elapsed() > self.timing().limits.broker {
                return Err(Error::transient("Kafka does not show the last commit")
                    .during(self.attempt("read")));
            }
            std::thread::sleep(VISIBILITY_INTERVAL);
        }
    }

    /// Reads the state that readers see now. Requests that wait at the same time share one read.
    fn read_visible(&self) -> Result<TopicCaptureMetadata> {
        let asked = Instant::now();
        let mut reading = self.reading.lock();
        if reading
            .last
            .as_ref()
            .is_none_or(|(until, _)| *until < asked)
        {
            let begun = Instant::now();
            reading.last = Some(match self.catch_up(&mut reading) {
                Ok(()) => {
                    self.cached.lock().clone_from(&reading.metadata);
                    (begun, None)
                }
                Err(error) => {
                    reading.reader = None;
                    (
                        Instant::now() + ERROR_TTL,
                        Some((error.kind(), error.to_string())),
                    )
                }
            });
        }
        match &reading.last {
            Some((_, Some((error_kind, what)))) => Err(Error::new(*error_kind, what)),
            _ => Ok(reading.metadata.clone()),
        }
    }

    fn catch_up(&self, reading: &mut StateTopicReader) -> Result<()> {
        let name = self.state_topic();
        let StateTopicReader {
            reader: open,
            metadata,
            ..
        } = reading;
        if open.is_none() {
            *metadata = TopicCaptureMetadata::default();
            if self.cluster.describe(&name)?.1.is_none() {
                return Ok(());
            }
            *open = Some(PartitionReader::open(&self.cluster, &name, &[(0, 0)], 0)?);
        }
        let Some(reader) = open else { return Ok(()) };
        let (_, end) = self.cluster.offsets(&name, 0)?;
        if reader.has_passed(&[(0, end + 1)])
            && reader.has_passed(&[(0, self.cluster.offsets(&name, 0)?.1 + 1)])
        {
            return Err(Error::transient("the topic has lost records")
                .during(self.cluster.attempt("read", &name)));
        }
        // Decode only the last state: there may be thousands that compaction has not removed yet.
        let mut newest = Vec::new();
        let mut seal = self.state_seal();
        let mut plain = Vec::new();
        let mut has_rejected = false;
        reader.read_to(&[(0, end)], |record| {
            let key = std::str::from_utf8(record.key().unwrap_or_default()).unwrap_or_default();
            let table = key
                .strip_prefix(capture_state::TABLE)
                .and_then(|id| id.parse().ok());
            let opened = partition_reader::open(&mut seal, record, &mut plain)
                .filter(|opened| opened.serial > metadata.serial);
            // Records of format 1 have no seal. They count only before the first sealed one, and never with a key.
            let value = record.payload().unwrap_or_default();
            let is_format_1 = opened.is_none()
                && self.options.key.is_none()
                && metadata.serial == RecordSequenceNumber::default()
                && crate::format_1::is_state_record(key, value);
            let unsealed = is_format_1.then_some(UnsealedRecord {
                serial: metadata.serial,
                header: &[],
                value,
            });
            let Some(opened) = opened.or(unsealed) else {
                has_rejected |= key == capture_state::STATE;
                metadata
                    .covered
                    .extend(table.and_then(|id| Some((id, Arc::clone(metadata.tables.get(&id)?)))));
                // Until a record has opened, the likely cause is a wrong key, and not another program.
                if metadata.serial != RecordSequenceNumber::default() {
                    self.reject(record);
                }
                return Ok(());
            };
            metadata.serial = opened.serial;
            if key == capture_state::STATE {
                opened.value.clone_into(&mut newest);
            } else if let Some(id) = table {
                metadata.covered.remove(&id);
                Arc::make_mut(&mut metadata.tables)
                    .insert(id, capture_state::decode_table(opened.value)?);
            }
            Ok(())
        })?;
        if !newest.is_empty() {
            let state = TopicCaptureState::decode(&newest)
                .map_err(|error| error.during(self.attempt("open")))?;
            metadata.state = Some(Arc::new(state));
        }
        if has_rejected && metadata.state.is_none() {
            let how = if self.options.key.is_some() {
                "with this `key`"
            } else {
                "without a `key`"
            };
            return Err(Error::refused(format!(
                "cannot {}: its capture's state cannot be read {how}; use the `key`, if any, and the version of \
                 driftless with which the capture began; if both are right, another program has overwritten the state: \
                 capture into a new topic",
                self.attempt("open")
            )));
        }
        Ok(())
    }

    /// Returns the table with this id. If `metadata` lacks the table, refreshes `metadata` from the state topic.
    /// Blocks.
    pub(crate) fn table(
        &self,
        metadata: &mut TopicCaptureMetadata,
        id: TableId,
    ) -> Result<Arc<SourceTable>> {
        static ITEMS: OnceLock<Arc<SourceTable>> = OnceLock::new();
        if id == 0 {
            return Ok(Arc::clone(ITEMS.get_or_init(Arc::default)));
        }
        if !metadata.tables.contains_key(&id) {
            *metadata = self.read()?;
        }
        // A transaction's changes may become visible shortly before its state.
        let missing = || Error::transient("the topic does not have the table's definition yet");
        metadata.tables.get(&id).cloned().ok_or_else(missing)
    }
}

#[cfg(test)]
mod tests {
    use rdkafka::mocking::MockCluster;
    use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
    use rdkafka::types::RDKafkaApiKey::ListOffsets;
    use rdkafka::types::RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_LEADER_FOR_PARTITION as NOT_LEADER;

    use super::*;

    /// A broker that has just started refuses one request, and answers the next. Only a mock does so on demand.
    #[test]
    fn half_an_answer_is_not_taken_for_an_empty_partition() {
        let broker = MockCluster::new(1).unwrap();
        broker.create_topic("topic", 1, 1).unwrap();
        let mut timing = TimingSettings::default();
        timing.limits.broker = Duration::from_secs(60);
        let connection = KafkaConnectionSettings {
            brokers: broker.bootstrap_servers(),
            properties: Vec::new(),
            timing,
        };
        let probe = OnceLock::from((
            String::new(),
            connection
                .client(&[], KafkaClientCallbacks::new(()))
                .unwrap(),
        ));
        let producer: BaseProducer = connection
            .client(&[], rdkafka::producer::DefaultProducerContext)
            .unwrap();
        let cluster = BrokerClient { connection, probe };
        assert_eq!(cluster.offsets("topic", 0).unwrap(), (0, 0));
        producer
            .send(BaseRecord::to("topic").key("key").payload("value"))
            .unwrap();
        producer.flush(timing.limits.broker).unwrap();
        // The fault needs both answers to arrive before the caller wakes up.
        for _ in 0..50 {
            broker.request_errors(ListOffsets, &[NOT_LEADER]);
            match cluster.offsets("topic", 0) {
                Ok(offsets) => assert_eq!(offsets, (0, 1)),
                Err(error) => assert_eq!(error.kind(), ErrorKind::Transient),
            }
        }
    }
}
