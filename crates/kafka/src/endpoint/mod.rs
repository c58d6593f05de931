//! Opens a side of a pipeline that is a topic.

pub(crate) mod settings;

use std::sync::Arc;
use std::time::Duration;

use driftless_core::convert::columns::ItemColumns;
use driftless_core::endpoint::{
    Endpoint, Extension, PipelineOptions, Side, {self},
};
use driftless_core::error::{Error, Result};
use driftless_core::model::{Assignment, Finding, Layout, Micros, Slice};
use driftless_core::source::Fut;
use driftless_core::store::Store;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::endpoint::settings::KafkaSettings;
use crate::index::Index;
use crate::partition::Partition;
use crate::sink::{
    Catalog, KafkaSink, {self},
};
use crate::source::KafkaSource;
use crate::store::{Heartbeats, KafkaStore, Role};
use crate::topic::Topic;
use crate::topic::group::Group;
use crate::{BACKEND, admin, convert};

pub(crate) fn open(settings: &KafkaSettings, pipeline: &PipelineOptions<'_>, side: Side) -> Result<Endpoint> {
    let (topic, options) = (Arc::clone(&settings.topic), &settings.topic.options);
    // The default group's name includes the destination. Two destinations in one group would each get only some of the
    // partitions.
    let destination = serde_json::json!([pipeline.sink.backend().0, pipeline.sink.storage()]).to_string();
    let destination = uuid::Uuid::new_v5(&uuid::Uuid::NAMESPACE_OID, destination.as_bytes()).as_fields().0;
    topic.open(&format!("{}.{destination:08x}", Slice::pipeline(pipeline.name)))?;
    let (layout, memory, folder) = (options.layout, pipeline.memory, pipeline.state_dir.clone());
    let mut place = format!("kafka {} {}", options.connection.brokers, options.topic);
    let (mut source, mut sink) = (None, None);
    let (role, index) = match settings.slice.filter(|_| side == Side::Source) {
        Some(slice) => {
            place.push_str(&format!("/{}", slice.index));
            let index = Arc::new(Index::new(&topic, [slice.index].into_iter(), folder));
            let contents = sink::contents(layout, pipeline.sink.backend());
            let partition = Arc::new(Partition { topic: Arc::clone(&topic), index: slice.index, contents });
            let opened =
                KafkaSource { partition: Arc::clone(&partition), index: Arc::clone(&index), prefetch: memory / 8 };
            source = Some(Arc::new(opened) as _);
            (Role::Applier(partition), index)
        }
        None => {
            let index = Arc::new(Index::new(&topic, 0..options.partitions, folder));
            let catalog = Arc::new(catalog(layout, pipeline)?);
            let role = Role::Capture(Arc::clone(&catalog));
            let opened = KafkaSink { topic: Arc::clone(&topic), index: Arc::clone(&index), catalog, memory };
            sink = Some(Arc::new(opened) as _);
            (role, index)
        }
    };
    let store: Option<Arc<dyn Store>> =
        Some(Arc::new(KafkaStore { topic: Arc::clone(&topic), index, role: role.clone() }));
    let extension = Arc::new(TopicSide { topic, role });
    Ok(Endpoint { backend: BACKEND, layout, source, sink, followed: store.clone(), store, place, extension })
}

fn catalog(layout: Layout, pipeline: &PipelineOptions<'_>) -> Result<Catalog> {
    let backend = pipeline.source.backend();
    let no_columns = || Error::bug(format!("cannot read {backend} as columns"));
    let columns = match layout {
        Layout::Teleport => Arc::new(ItemColumns(convert::item)),
        Layout::Raw => pipeline.source.columns().ok_or_else(no_columns)?,
    };
    Ok(Catalog { backend, layout, columns, prepared: Mutex::default(), progress: Mutex::default() })
}

/// Implements [`Extension`] for a side that is a topic.
struct TopicSide {
    topic: Arc<Topic>,
    role: Role,
}

impl Extension for TopicSide {
    /// Returns the identity that the first capture gave the topic.
    fn identity(&self) -> Fut<'_, Option<String>> {
        let role = self.role.clone();
        self.topic.run(move |topic| Ok(role.state(topic)?.map(|state| format!("kafka/{}", state.identity))))
    }

    fn findings(&self) -> Fut<'_, Vec<Finding>> {
        let role = self.role.clone();
        self.topic.run(move |topic| {
            let Role::Applier(partition) = role else { return topic.read().map(|_| Vec::new()) };
            let state = partition.state()?;
            let delay = state.delay(jiff::Timestamp::now().as_microsecond());
            let partitions = topic.cluster.describe(&topic.options.topic)?.1.unwrap_or(0);
            let mut found: Vec<_> = admin::unused_partitions(topic, partitions).into_iter().collect();
            let incomplete = partition.refuse_incomplete(&state).err();
            found.extend(incomplete.map(|error| Finding::warning(error.to_string(), "")));
            if delay > Duration::from_secs(10) {
                let what = format!("topic {} is more than ten seconds behind its source", topic.options.topic);
                found.push(Finding::warning(
                    what,
                    "check that the topic's capture is running, and that both clocks are right",
                ));
            }
            Ok(found)
        })
    }

    fn topic(self: Arc<Self>) -> Option<Arc<dyn endpoint::Topic>> {
        Some(self)
    }
}

impl endpoint::Topic for TopicSide {
    fn publish(&self, lag: Duration, complete: Micros) {
        if let Role::Capture(catalog) = &self.role {
            catalog.progress.lock().replace((lag, complete));
        }
    }

    fn delay(&self, now: Micros) -> Duration {
        self.topic.cached().state.map(|state| state.delay(now)).unwrap_or_default()
    }

    fn heartbeats(&self) -> Arc<dyn Store> {
        Arc::new(Heartbeats(Arc::clone(&self.topic)))
    }

    fn join(&self) -> Result<watch::Receiver<Assignment>> {
        let Role::Applier(partition) = &self.role else {
            return Err(Error::bug("cannot join a consumer group as a capture"));
        };
        let mut joined = self.topic.group.lock();
        let group = match &mut *joined {
            Some(group) => group,
            none => none.insert(Group::join(&self.topic)?),
        };
        Ok(group.assignment(partition.index))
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
