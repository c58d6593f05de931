//! Opens a side of a pipeline that is a topic.

use std::sync::Arc;
use std::time::Duration;

use driftless_core::convert::column_reader::ItemColumns;
use driftless_core::endpoint::{
    BackendInspector, EndpointSettings, OpenedSink, OpenedSource, PipelineOptions, TopicReader,
    TopicWriter,
};
use driftless_core::error::{Error, Result};
use driftless_core::model::{
    CheckFinding, DataLayout, PartitionAssignment, TopicPartition, UnixMicros,
};
use driftless_core::row_store::RowStore;
use driftless_core::source::BoxedFuture;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::config_keys::KafkaSettings;
use crate::partition_handle::PartitionHandle;
use crate::row_index::TopicRowIndex;
use crate::row_reader::{CapturedHeartbeats, KafkaStore, TopicAccessRole};
use crate::sink::{
    CapturedSourceCatalog, KafkaSink, {self},
};
use crate::source::KafkaSource;
use crate::topic::KafkaTopic;
use crate::topic::consumer_group::GroupConsumer;
use crate::{item_codec, topic_admin};

pub(crate) fn source(
    settings: &KafkaSettings,
    pipeline: &PipelineOptions<'_>,
) -> Result<OpenedSource> {
    let slice = settings
        .slice
        .ok_or_else(|| Error::bug("cannot read a topic: no partition is chosen"))?;
    let (place, topic) = open(settings, pipeline)?;
    let index = Arc::new(TopicRowIndex::new(
        &topic,
        Some(slice.index),
        pipeline.state_dir.clone(),
    ));
    let contents = sink::contents(topic.options.layout, destination(pipeline)?.backend());
    let partition = Arc::new(PartitionHandle {
        topic: Arc::clone(&topic),
        index: slice.index,
        contents,
    });
    let source = KafkaSource {
        partition: Arc::clone(&partition),
        index: Arc::clone(&index),
        prefetch: pipeline.memory / 8,
    };
    let role = TopicAccessRole::Applier(Arc::clone(&partition));
    let store = KafkaStore {
        topic: Arc::clone(&topic),
        index,
        role: role.clone(),
    };
    Ok(OpenedSource {
        inspector: Arc::new(KafkaInspector { topic, role }),
        topic: Some(partition),
        ..OpenedSource::new(
            format!("{place}/{}", slice.index),
            Arc::new(source),
            Arc::new(store),
        )
    })
}

pub(crate) fn sink(settings: &KafkaSettings, pipeline: &PipelineOptions<'_>) -> Result<OpenedSink> {
    let (place, topic) = open(settings, pipeline)?;
    let index = Arc::new(TopicRowIndex::new(&topic, None, pipeline.state_dir.clone()));
    let catalog = Arc::new(catalog(topic.options.layout, pipeline)?);
    let role = TopicAccessRole::Capture(Arc::clone(&catalog));
    let store = KafkaStore {
        topic: Arc::clone(&topic),
        index: Arc::clone(&index),
        role: role.clone(),
    };
    let sink = KafkaSink {
        topic: Arc::clone(&topic),
        index,
        catalog: Arc::clone(&catalog),
        memory: pipeline.memory,
        unconfirmed_epoch: Arc::default(),
    };
    Ok(OpenedSink {
        inspector: Arc::new(KafkaInspector { topic, role }),
        topic: Some(catalog),
        ..OpenedSink::new(place, Arc::new(sink), Arc::new(store))
    })
}

fn destination<'a>(pipeline: &PipelineOptions<'a>) -> Result<&'a dyn EndpointSettings> {
    pipeline
        .sink
        .ok_or_else(|| Error::config("cannot read a topic without a destination; add `dst`"))
}

/// Returns the side's name in messages, and its topic.
fn open(
    settings: &KafkaSettings,
    pipeline: &PipelineOptions<'_>,
) -> Result<(String, Arc<KafkaTopic>)> {
    let topic = Arc::clone(&settings.topic);
    let options = &settings.topic.options;
    // The default group's name includes the destination. Two destinations in one group would each get only some of the
    // partitions.
    let sink = destination(pipeline)?;
    let destination = serde_json::json!([sink.backend().0, sink.storage()]).to_string();
    let destination = uuid::Uuid::new_v5(&uuid::Uuid::NAMESPACE_OID, destination.as_bytes())
        .as_fields()
        .0;
    topic.open(&format!(
        "{}.{destination:08x}",
        TopicPartition::pipeline(pipeline.name)
    ))?;
    Ok((
        format!("kafka {} {}", options.connection.brokers, options.topic),
        topic,
    ))
}

fn catalog(layout: DataLayout, pipeline: &PipelineOptions<'_>) -> Result<CapturedSourceCatalog> {
    let backend = pipeline.source.backend();
    let no_columns = || Error::bug(format!("cannot read {backend} as columns"));
    let columns = match layout {
        DataLayout::Cluster => Arc::new(ItemColumns(item_codec::item)),
        DataLayout::Raw => pipeline.source.columns().ok_or_else(no_columns)?,
    };
    Ok(CapturedSourceCatalog {
        backend,
        layout,
        heartbeat_prefix: pipeline.heartbeat_prefix,
        columns,
        prepared: Mutex::default(),
        refitted: Mutex::default(),
        resynced: Mutex::default(),
        progress: Mutex::default(),
    })
}

/// Implements [`BackendInspector`] for a side that is a topic.
struct KafkaInspector {
    topic: Arc<KafkaTopic>,
    role: TopicAccessRole,
}

impl BackendInspector for KafkaInspector {
    /// Returns the identity that the first capture gave the topic.
    fn identity(&self) -> BoxedFuture<'_, Option<String>> {
        let role = self.role.clone();
        self.topic.run(move |topic| {
            Ok(role
                .state(topic)?
                .map(|state| format!("kafka/{}", state.identity)))
        })
    }

    fn findings(&self) -> BoxedFuture<'_, Vec<CheckFinding>> {
        let role = self.role.clone();
        self.topic.run(move |topic| {
            let mut found = Vec::from_iter(missing_key(topic));
            let TopicAccessRole::Applier(partition) = role else {
                return topic.read().map(|_| found);
            };
            let state = partition.state()?;
            let delay = state.delay(driftless_core::timing_settings::wall_clock());
            let partitions = topic.cluster.describe(&topic.options.topic)?.1.unwrap_or(0);
            found.extend(topic_admin::unused_partitions(topic, partitions));
            let incomplete = partition.refuse_incomplete(&state).err();
            found.extend(incomplete.map(|error| CheckFinding::warning(error.to_string(), "")));
            if delay > Duration::from_secs(10) {
                let what = format!(
                    "topic {} is more than ten seconds behind its source",
                    topic.options.topic
                );
                found.push(CheckFinding::warning(
                    what,
                    "check that the topic's capture is running, and that both clocks are right",
                ));
            }
            Ok(found)
        })
    }
}

/// Returns a warning if the topic has no key.
fn missing_key(topic: &KafkaTopic) -> Option<CheckFinding> {
    let name = &topic.options.topic;
    let mut what =
        format!("topic {name} has no `key`, so whoever may write to it can change its replicas");
    if topic.options.layout == DataLayout::Cluster {
        what += ", and whoever may read it gets the cluster's private keys";
    }
    let advice = "make a key with `openssl rand -hex 32`, and set it as `key` of a new topic, in the capture and in \
                  each applier";
    topic
        .options
        .key
        .is_none()
        .then(|| CheckFinding::warning(what, advice))
}

impl TopicWriter for CapturedSourceCatalog {
    fn publish(&self, lag: Duration, complete: UnixMicros) {
        self.progress.lock().replace((lag, complete));
    }
}

impl TopicReader for PartitionHandle {
    fn delay(&self, now: UnixMicros) -> Duration {
        self.topic
            .cached()
            .state
            .map(|state| state.delay(now))
            .unwrap_or_default()
    }

    fn complete(&self) -> Option<UnixMicros> {
        self.topic.cached().state?.complete
    }

    fn heartbeats(&self) -> Arc<dyn RowStore> {
        Arc::new(CapturedHeartbeats(Arc::clone(&self.topic)))
    }

    fn join(&self) -> Result<watch::Receiver<PartitionAssignment>> {
        let mut joined = self.topic.group.lock();
        joined.take_if(|group| group.was_left_by(self.index));
        let group = match &mut *joined {
            Some(group) => group,
            none => none.insert(GroupConsumer::join(&self.topic)?),
        };
        Ok(group.enter(self.index))
    }

    fn leave(&self) -> BoxFuture<'_, ()> {
        let group = self.topic.group.lock().clone();
        Box::pin(async move {
            if let Some(group) = group {
                group.leave().await;
            }
        })
    }
}
