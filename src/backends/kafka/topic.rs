//! The handles of a topic and of its Kafka cluster. All streams of a pipeline share them, and read the capture's newest
//! state through them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use rdkafka::Message as _;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};

use super::client::{self, Connection, Context};
use super::format::Format;
use super::group::Group;
use super::lock;
use super::reader::Reader;
use super::state::{self, State, TableId};
use crate::error::{Error, Fault, Result};
use crate::model::{Layout, StreamId, StreamRecord, Table};
use crate::source::Fut;
use crate::timing::Timing;

/// How long [`Topic::read`] caches an error. Without the cache, each stream would retry the read and time out in turn.
const ERROR_TTL: Duration = Duration::from_secs(1);

/// The settings of a topic.
#[derive(Debug)]
pub(super) struct Options {
    pub(super) connection: Connection,
    pub(super) topic: String,
    pub(super) layout: Layout,
    pub(super) partitions: u16,
    /// Replicas of a new topic. If `None`: three, or the number of brokers if that is smaller.
    pub(super) replication_factor: Option<i32>,
    pub(super) format: Format,
    pub(super) compression: &'static str,
    /// The consumer group. If `None`, its name is made from the topic, the pipeline and its destination.
    pub(super) group: Option<String>,
}

/// Asks the brokers about topics. All methods block.
pub(super) struct Cluster {
    pub(super) connection: Connection,
    /// The name of the consumer group, and the client for metadata requests. That client never reads records; otherwise
    /// a metadata request would have to wait for a fetch.
    probe: OnceLock<(String, BaseConsumer<Context>)>,
}

impl Cluster {
    /// Returns the name of the consumer group.
    pub(super) fn group(&self) -> String {
        self.probe.get().map(|(group, _)| group.clone()).unwrap_or_default()
    }

    /// Describes an operation for an error message: `<verb> topic <topic> at <brokers>`.
    pub(super) fn attempt(&self, verb: &str, topic: &str) -> String {
        format!("{verb} topic {topic} at {}", self.connection.brokers)
    }

    fn ask<T>(&self, topic: &str, ask: impl FnOnce(&BaseConsumer<Context>) -> Result<T, KafkaError>) -> Result<T> {
        let (_, probe) = self.probe.get().ok_or_else(|| Error::bug("cannot ask Kafka: the topic is not open"))?;
        let answer = ask(probe);
        // Drain the client's events. They may say why the request failed.
        let wait = Duration::from_millis(if answer.is_ok() { 0 } else { 20 });
        while probe.poll(wait).is_some() {}
        if answer.is_ok() {
            probe.context().forget();
        }
        answer.map_err(|error| probe.context().fault(&self.attempt("reach", topic), &error))
    }

    /// Returns the number of brokers, and the number of partitions of `topic` if it exists.
    pub(super) fn describe(&self, topic: &str) -> Result<(usize, Option<usize>)> {
        let metadata =
            self.ask(topic, |probe| probe.fetch_metadata(Some(topic), self.connection.timing.limits.broker))?;
        let found = metadata.topics().first();
        match found.and_then(|found| found.error()).map(Code::from) {
            None => Ok((metadata.brokers().len(), found.map(|found| found.partitions().len()))),
            Some(Code::UnknownTopicOrPartition | Code::UnknownTopic) => Ok((metadata.brokers().len(), None)),
            Some(code) => Err(client::of_code(&self.attempt("reach", topic), code, &code.to_string())),
        }
    }

    /// Returns the first offset of a partition, and the offset before which all transactions have ended.
    pub(super) fn offsets(&self, topic: &str, partition: i32) -> Result<(i64, i64)> {
        self.ask(topic, |probe| probe.fetch_watermarks(topic, partition, self.connection.timing.limits.broker))
    }
}

/// The contents of `<topic>.driftless`: the capture's state and the descriptions of its tables.
#[derive(Clone, Default)]
pub(super) struct Metadata {
    /// The capture's state; `None` if no capture has claimed the topic.
    pub(super) state: Option<Arc<State>>,
    /// All raw tables that records of the topic may belong to.
    pub(super) tables: Arc<HashMap<TableId, Arc<Table>>>,
}

impl Metadata {
    /// Returns the record of `stream`; `None` if `stream` does not write this topic.
    pub(super) fn record(&self, stream: &StreamId) -> Result<Option<StreamRecord>> {
        self.state.as_ref().map_or(Ok(None), |state| state.record(stream))
    }
}

#[derive(Default)]
struct StateReader {
    reader: Option<Reader>,
    metadata: Metadata,
    /// The outcome of the last read: a deadline, and the error if the read failed. If a call to [`Topic::read`] began
    /// by the deadline, the call reuses this outcome instead of reading again.
    last: Option<(Instant, Option<(Fault, String)>)>,
}

/// A topic, with its clients and the cached state of its capture.
pub(super) struct Topic {
    pub(super) options: Options,
    pub(super) cluster: Arc<Cluster>,
    /// This process's membership in the consumer group, once a stream has joined.
    pub(super) group: Mutex<Option<Arc<Group>>>,
    reading: Mutex<StateReader>,
    cached: Mutex<Metadata>,
}

impl std::fmt::Debug for Topic {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.options.fmt(f)
    }
}

impl Topic {
    /// Returns the periods, and the limits for an answer.
    pub(super) fn timing(&self) -> &Timing {
        &self.options.connection.timing
    }

    /// Creates the handle of a topic. Connects to nothing.
    pub(super) fn new(options: Options) -> Self {
        let cluster = Arc::new(Cluster { connection: options.connection.clone(), probe: OnceLock::new() });
        Self { options, cluster, group: Mutex::default(), reading: Mutex::default(), cached: Mutex::default() }
    }

    /// Creates the metadata client without connecting. `pipeline` becomes part of the consumer group's default name.
    ///
    /// # Errors
    /// Config, for example if a certificate cannot be read.
    pub(super) fn open(&self, pipeline: &str) -> Result<()> {
        if self.cluster.probe.get().is_none() {
            let Options { group, topic, connection, .. } = &self.options;
            let group = group.clone().unwrap_or_else(|| format!("driftless.{topic}.{pipeline}"));
            // Do not set `group.id` for this client: it would look for the group's coordinator at once.
            let probe = connection.client(&[("isolation.level", "read_committed")], Context::new(()))?;
            self.cluster.probe.get_or_init(|| (group, probe));
        }
        Ok(())
    }

    /// Returns the name of the topic that holds the capture's state.
    pub(super) fn state_topic(&self) -> String {
        format!("{}.driftless", self.options.topic)
    }

    /// Describes an operation on this topic for an error message, see [`Cluster::attempt`].
    pub(super) fn attempt(&self, verb: &str) -> String {
        self.cluster.attempt(verb, &self.options.topic)
    }

    /// Returns the result of the last successful [`Topic::read`].
    pub(super) fn cached(&self) -> Metadata {
        lock(&self.cached).clone()
    }

    /// Runs `work`, which blocks, on a thread of its own.
    pub(super) fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Arc<Self>) -> Result<T> + Send + 'static,
    ) -> Fut<'static, T> {
        let topic = Arc::clone(self);
        client::blocking(move || work(&topic))
    }

    /// Reads the state that is committed now. Blocks. Requests that wait at the same time share one read.
    pub(super) fn read(&self) -> Result<Metadata> {
        let asked = Instant::now();
        let mut reading = lock(&self.reading);
        if reading.last.as_ref().is_none_or(|(until, _)| *until < asked) {
            let begun = Instant::now();
            reading.last = Some(match self.catch_up(&mut reading) {
                Ok(()) => {
                    lock(&self.cached).clone_from(&reading.metadata);
                    (begun, None)
                }
                Err(error) => {
                    reading.reader = None;
                    (Instant::now() + ERROR_TTL, Some((error.fault(), error.to_string())))
                }
            });
        }
        match &reading.last {
            Some((_, Some((fault, what)))) => Err(Error::new(*fault, what)),
            _ => Ok(reading.metadata.clone()),
        }
    }

    fn catch_up(&self, reading: &mut StateReader) -> Result<()> {
        let name = self.state_topic();
        let StateReader { reader: open, metadata, .. } = reading;
        if open.is_none() {
            *metadata = Metadata::default();
            if self.cluster.describe(&name)?.1.is_none() {
                return Ok(());
            }
            *open = Some(Reader::open(&self.cluster, &name, &[(0, 0)], 0)?);
        }
        let Some(reader) = open else { return Ok(()) };
        let (_, end) = self.cluster.offsets(&name, 0)?;
        if reader.has_passed(&[(0, end + 1)]) && reader.has_passed(&[(0, self.cluster.offsets(&name, 0)?.1 + 1)]) {
            return Err(Error::transient("the topic has lost records").during(self.cluster.attempt("read", &name)));
        }
        // Decode only the last state: there may be thousands that compaction has not removed yet.
        let mut newest = Vec::new();
        reader.read_to(&[(0, end)], |record| {
            let key = std::str::from_utf8(record.key().unwrap_or_default()).unwrap_or_default();
            let value = record.payload().unwrap_or_default();
            if key == state::STATE {
                value.clone_into(&mut newest);
            } else if let Some(id) = key.strip_prefix(state::TABLE).and_then(|id| id.parse().ok()) {
                Arc::make_mut(&mut metadata.tables).insert(id, state::decode_table(value)?);
            }
            Ok(())
        })?;
        if !newest.is_empty() {
            let state = State::decode(&newest).map_err(|error| error.during(self.attempt("open")))?;
            metadata.state = Some(Arc::new(state));
        }
        Ok(())
    }

    /// Returns the table with this id. If `metadata` lacks the table, refreshes `metadata` from the state topic.
    /// Blocks.
    pub(super) fn table(&self, metadata: &mut Metadata, id: TableId) -> Result<Arc<Table>> {
        static ITEMS: OnceLock<Arc<Table>> = OnceLock::new();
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
