//! Creates the two topics, and finds what is wrong with existing ones. All functions block.

use std::time::{Duration, Instant};

use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use tokio::runtime::Handle;

use super::client::{self, Context, REQUEST_TIMEOUT};
use super::state::State;
use super::topic::Topic;
use crate::error::{Error, Result};
use crate::model::Finding;

/// LIMIT: bytes of the largest record in a topic that driftless creates. Kafka's default of 1 MiB is too small for the
/// largest items of etcd in JSON.
const MAX_RECORD: usize = 8 << 20;
/// How long a topic that driftless creates keeps every change, in milliseconds: seven days.
const HISTORY: &str = "604800000";
/// How often the state topic begins a new segment, in milliseconds. Compaction skips the newest segment, and each
/// process reads the whole state topic when it starts.
const STATE_SEGMENT: &str = "600000";

/// The settings of an existing topic that matter to driftless.
pub(super) struct TopicConfig {
    pub(super) partitions: usize,
    /// `max.message.bytes`.
    pub(super) max_record: usize,
    /// `cleanup.policy`.
    policy: String,
}

/// Creates topics and reads their settings.
pub(super) struct Admin<'t> {
    topic: &'t Topic,
    client: AdminClient<Context>,
    runtime: Handle,
}

impl<'t> Admin<'t> {
    /// Creates the client. `runtime` waits for its answers.
    pub(super) fn new(topic: &'t Topic, runtime: Handle) -> Result<Self> {
        Ok(Self { topic, client: topic.options.connection.client(&[], Context::default())?, runtime })
    }

    fn fault(&self, verb: &str, name: &str, error: &KafkaError) -> Error {
        self.client.inner().context().fault(&self.topic.cluster.attempt(verb, name), error)
    }

    /// Reads the settings of the topic `name`; `None` if it does not exist.
    fn find(&self, name: &str) -> Result<Option<TopicConfig>> {
        let (_, Some(partitions)) = self.topic.cluster.describe(name)? else { return Ok(None) };
        let (asked, options) =
            ([ResourceSpecifier::Topic(name)], AdminOptions::new().request_timeout(Some(REQUEST_TIMEOUT)));
        let answer = self.runtime.block_on(self.client.describe_configs(&asked, &options));
        let answer = answer.map_err(|error| self.fault("describe", name, &error))?;
        let setting = |key| answer.first()?.as_ref().ok()?.get(key)?.value.clone();
        match setting("cleanup.policy").zip(setting("max.message.bytes").and_then(|bytes| bytes.parse().ok())) {
            Some((policy, max_record)) => Ok(Some(TopicConfig { partitions, max_record, policy })),
            // The client drops the broker's error for a single topic.
            None => Err(Error::refused(format!(
                "{}: Kafka does not show its settings; grant the permission DescribeConfigs",
                self.topic.cluster.attempt("describe", name)
            ))),
        }
    }

    /// Returns the settings of the topic; `None` if it does not exist. `state` is the capture's state, if any.
    ///
    /// # Errors
    /// Config, if one of the two topics cannot hold the stream.
    pub(super) fn check(&self, state: Option<&State>) -> Result<Option<TopicConfig>> {
        let (options, state_topic) = (&self.topic.options, self.topic.state_topic());
        state.map_or(Ok(()), |state| refuse_other_partitions(self.topic, state))?;
        let found = self.find(&options.topic)?;
        for (name, found) in [(&options.topic, &found), (&state_topic, &self.find(&state_topic)?)] {
            if let Some(TopicConfig { policy, .. }) = found.as_ref().filter(|found| found.policy != "compact") {
                return Err(Error::config(format!(
                    "{}: its `cleanup.policy` is `{policy}`, so Kafka would delete rows that the source still has; set \
                     it to `compact`",
                    self.topic.cluster.attempt("use", name)
                )));
            }
        }
        let wanted = usize::from(options.partitions);
        match found {
            Some(TopicConfig { partitions, .. }) if partitions < wanted || (partitions > wanted && state.is_none()) => {
                Err(Error::config(format!(
                    "{}: it has {partitions} partitions, but `partitions` is {wanted}; make both equal",
                    self.topic.attempt("use")
                )))
            }
            found => Ok(found),
        }
    }

    /// Creates the topics that are missing, and returns the settings of the topic for the changes.
    pub(super) fn create(&self) -> Result<TopicConfig> {
        let (options, max_record) = (&self.topic.options, MAX_RECORD.to_string());
        let history = [("min.compaction.lag.ms", HISTORY), ("delete.retention.ms", HISTORY)];
        let state = [("segment.ms", STATE_SEGMENT), ("min.cleanable.dirty.ratio", "0.01")];
        self.create_one(&self.topic.state_topic(), 1, &state, &max_record)?;
        self.create_one(&options.topic, options.partitions.into(), &history, &max_record)?;
        let gone = || Error::transient(format!("{}: it was deleted right afterwards", self.topic.attempt("create")));
        self.find(&options.topic)?.ok_or_else(gone)
    }

    fn create_one(&self, name: &str, partitions: i32, settings: &[(&str, &str)], max_record: &str) -> Result<()> {
        let cluster = &self.topic.cluster;
        let (brokers, None) = cluster.describe(name)? else { return Ok(()) };
        let replicas = self.topic.options.replication_factor.unwrap_or(brokers.clamp(1, 3) as i32);
        let new = NewTopic::new(name, partitions, TopicReplication::Fixed(replicas))
            .set("cleanup.policy", "compact")
            .set("max.message.bytes", max_record)
            // One broker may fail, and a commit is still on two disks.
            .set("min.insync.replicas", if replicas >= 3 { "2" } else { "1" });
        let new = settings.iter().fold(new, |new, (key, value)| new.set(key, value));
        let options =
            AdminOptions::new().request_timeout(Some(6 * REQUEST_TIMEOUT)).operation_timeout(Some(4 * REQUEST_TIMEOUT));
        let answer = self.runtime.block_on(self.client.create_topics([&new], &options));
        match answer.map_err(|error| self.fault("create", name, &error))?.pop() {
            Some(Err((_, code))) if code != Code::TopicAlreadyExists => {
                return Err(client::of_code(&cluster.attempt("create", name), code, &code.to_string()));
            }
            _ => tracing::info!(topic = name, partitions, replicas, "created the topic"),
        }
        // The brokers learn of a new topic a moment later, and then open its partitions.
        let (begun, is_known) = (Instant::now(), || cluster.describe(name).is_ok_and(|(_, found)| found.is_some()));
        let is_open = || is_known() && (0..partitions).all(|partition| cluster.offsets(name, partition).is_ok());
        while !is_open() && begun.elapsed() < REQUEST_TIMEOUT {
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }
}

/// Fails if the configuration has a different number of partitions than the capture began with.
pub(super) fn refuse_other_partitions(topic: &Topic, state: &State) -> Result<()> {
    let (began, wanted) = (state.ends.len(), usize::from(topic.options.partitions));
    if began == wanted {
        return Ok(());
    }
    Err(Error::config(format!(
        "{}: its capture began with {began} partitions, but `partitions` is {wanted}; with another number, old and new \
         changes of a key would be in different partitions; set `partitions: {began}`, or capture into a new topic",
        topic.attempt("use")
    )))
}

/// Returns a warning if the topic has got more `partitions` than the stream uses.
pub(super) fn grown(topic: &Topic, partitions: usize) -> Option<Finding> {
    let (name, used) = (&topic.options.topic, usize::from(topic.options.partitions));
    let what = format!(
        "topic {name} has {partitions} partitions, but its capture began with {used}; driftless leaves the new ones \
         empty, so that each key keeps its order"
    );
    (partitions > used).then(|| Finding::warning(what, "to use more partitions, capture into a new topic"))
}
