//! Creates the topic for the changes and the state topic, and checks the settings of both. All functions block.

use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result};
use driftless_core::model::CheckFinding;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use tokio::runtime::Handle;

use crate::capture_state::TopicCaptureState;
use crate::connect::{
    KafkaClientCallbacks, {self},
};
use crate::topic::KafkaTopic;

/// LIMIT: bytes of the largest record in a topic that driftless creates. Kafka's default of 1 MiB is too small for the
/// largest items of etcd in JSON.
const MAX_RECORD: usize = 8 << 20;
/// How long a change is safe from compaction in a topic that driftless creates: seven days, in milliseconds.
const HISTORY_MS: &str = "604800000";
/// How often the state topic begins a new segment, in milliseconds. Each process reads the whole state topic at its
/// start. Compaction skips the newest segment, so that segment must stay small.
const STATE_SEGMENT_MS: &str = "600000";

/// The settings of an existing topic that matter to driftless.
pub(crate) struct TopicConfig {
    pub(crate) partitions: usize,
    /// `max.message.bytes`.
    pub(crate) max_record: usize,
    /// `cleanup.policy`.
    policy: String,
}

/// Creates topics and reads their settings.
pub(crate) struct TopicAdmin<'t> {
    topic: &'t KafkaTopic,
    client: AdminClient<KafkaClientCallbacks>,
    runtime: Handle,
}

impl<'t> TopicAdmin<'t> {
    /// Creates the admin client. Its methods block on `runtime` while they wait for the brokers.
    pub(crate) fn new(topic: &'t KafkaTopic, runtime: Handle) -> Result<Self> {
        Ok(Self {
            topic,
            client: topic
                .options
                .connection
                .client(&[], KafkaClientCallbacks::new(()))?,
            runtime,
        })
    }

    fn translate_error(&self, verb: &str, name: &str, error: &KafkaError) -> Error {
        self.client
            .inner()
            .context()
            .translate_error(&self.topic.cluster.attempt(verb, name), error)
    }

    /// Reads the settings of the topic `name`; `None` if it does not exist.
    fn find(&self, name: &str) -> Result<Option<TopicConfig>> {
        let (_, Some(partitions)) = self.topic.cluster.describe(name)? else {
            return Ok(None);
        };
        let options = AdminOptions::new().request_timeout(Some(self.topic.timing().limits.broker));
        let answer = self.runtime.block_on(
            self.client
                .describe_configs(&[ResourceSpecifier::Topic(name)], &options),
        );
        let answer = answer.map_err(|error| self.translate_error("describe", name, &error))?;
        let setting = |key| answer.first()?.as_ref().ok()?.get(key)?.value.clone();
        match setting("cleanup.policy")
            .zip(setting("max.message.bytes").and_then(|bytes| bytes.parse().ok()))
        {
            Some((policy, max_record)) => Ok(Some(TopicConfig {
                partitions,
                max_record,
                policy,
            })),
            // The client hides the broker's error about this topic. The usual cause is a missing permission.
            None => Err(Error::refused(format!(
                "cannot {}: Kafka does not show the topic's settings; grant the permission DescribeConfigs",
                self.topic.cluster.attempt("describe", name)
            ))),
        }
    }

    /// Checks both topics. Returns the settings of the topic that holds the changes; `None` if that topic does not
    /// exist. `state` is the capture's state, if any.
    ///
    /// # Errors
    /// Config, if a topic is not compacted, or if the number of partitions does not fit the configuration.
    pub(crate) fn check(&self, state: Option<&TopicCaptureState>) -> Result<Option<TopicConfig>> {
        let options = &self.topic.options;
        let state_topic = self.topic.state_topic();
        state.map_or(Ok(()), |state| refuse_other_partitions(self.topic, state))?;
        let found = self.find(&options.topic)?;
        for (name, found) in [
            (&options.topic, &found),
            (&state_topic, &self.find(&state_topic)?),
        ] {
            if let Some(TopicConfig { policy, .. }) =
                found.as_ref().filter(|found| found.policy != "compact")
            {
                return Err(Error::config(format!(
                    "cannot {}: its `cleanup.policy` is `{policy}`, so Kafka would delete rows that the source still \
                     has; set the policy to `compact`",
                    self.topic.cluster.attempt("use", name)
                )));
            }
        }
        let configured = usize::from(options.partitions);
        if let Some(TopicConfig { partitions, .. }) = found
            && (partitions < configured || (partitions > configured && state.is_none()))
        {
            let what = format!(
                "it has {partitions} partitions, but `partitions` is {configured}; make both equal"
            );
            return Err(Error::config(what).during(self.topic.attempt("use")));
        }
        Ok(found)
    }

    /// Creates the topics that are missing, and returns the settings of the topic for the changes.
    pub(crate) fn create(&self) -> Result<TopicConfig> {
        let options = &self.topic.options;
        let history = [
            ("min.compaction.lag.ms", HISTORY_MS),
            ("delete.retention.ms", HISTORY_MS),
        ];
        let state = [
            ("segment.ms", STATE_SEGMENT_MS),
            ("min.cleanable.dirty.ratio", "0.01"),
        ];
        self.create_one(&self.topic.state_topic(), 1, &state)?;
        self.create_one(&options.topic, options.partitions.into(), &history)?;
        let gone = || {
            Error::transient("the topic disappeared right after it was created")
                .during(self.topic.attempt("create"))
        };
        self.find(&options.topic)?.ok_or_else(gone)
    }

    fn create_one(&self, name: &str, partitions: i32, settings: &[(&str, &str)]) -> Result<()> {
        let cluster = &self.topic.cluster;
        let max_record = MAX_RECORD.to_string();
        let (brokers, None) = cluster.describe(name)? else {
            return Ok(());
        };
        let replicas = self
            .topic
            .options
            .replication_factor
            .unwrap_or(brokers.clamp(1, 3) as i32);
        let new = NewTopic::new(name, partitions, TopicReplication::Fixed(replicas))
            .set("cleanup.policy", "compact")
            .set("max.message.bytes", &max_record)
            // With three replicas, one broker may fail, and each commit still reaches two disks.
            .set("min.insync.replicas", if replicas >= 3 { "2" } else { "1" });
        let new = settings
            .iter()
            .fold(new, |new, (key, value)| new.set(key, value));
        let limit = self.topic.timing().limits.broker;
        let options = AdminOptions::new()
            .request_timeout(Some(6 * limit))
            .operation_timeout(Some(4 * limit));
        let answer = self
            .runtime
            .block_on(self.client.create_topics([&new], &options));
        match answer
            .map_err(|error| self.translate_error("create", name, &error))?
            .pop()
        {
            Some(Err((_, code))) if code != Code::TopicAlreadyExists => {
                return Err(connect::of_code(
                    &cluster.attempt("create", name),
                    code,
                    &code.to_string(),
                ));
            }
            _ => tracing::info!(topic = name, partitions, replicas, "created the topic"),
        }
        // Wait until the brokers know the new topic and have opened its partitions, which takes a moment.
        let begun = Instant::now();
        let is_known = || {
            cluster
                .describe(name)
                .is_ok_and(|(_, found)| found.is_some())
        };
        let is_open = || {
            is_known() && (0..partitions).all(|partition| cluster.offsets(name, partition).is_ok())
        };
        while !is_open() && begun.elapsed() < limit {
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }
}

/// Fails if the configured number of partitions has changed since the capture began.
pub(crate) fn refuse_other_partitions(topic: &KafkaTopic, state: &TopicCaptureState) -> Result<()> {
    let began = state.ends.len();
    let configured = usize::from(topic.options.partitions);
    if began == configured {
        return Ok(());
    }
    Err(Error::config(format!(
        "cannot {}: its capture began with {began} partitions, but `partitions` is {configured}; with another number, \
         old and new changes of a key would be in different partitions; set `partitions: {began}`, or capture into a \
         new topic",
        topic.attempt("use")
    )))
}

/// Returns a warning if the topic has more `partitions` than the capture uses.
pub(crate) fn unused_partitions(topic: &KafkaTopic, partitions: usize) -> Option<CheckFinding> {
    let name = &topic.options.topic;
    let used = usize::from(topic.options.partitions);
    let what = format!(
        "topic {name} has {partitions} partitions, but its capture began with {used}; driftless leaves the new ones \
         empty, so that each key keeps its order"
    );
    (partitions > used)
        .then(|| CheckFinding::warning(what, "to use more partitions, capture into a new topic"))
}
