//! The current rows of a topic: of one partition for an applier, and of all partitions for the capture.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangeOp, DataLayout, Position, SourceTable};
use driftless_core::row_store::{RowStore, ScanRange, TableFingerprint};
use driftless_core::source::BoxedFuture;

use crate::capture_state::{TableId, TopicCaptureState};
use crate::partition_handle::PartitionHandle;
use crate::row_index::TopicRowIndex;
use crate::sink::CapturedSourceCatalog;
use crate::topic::{KafkaTopic, TopicCaptureMetadata};

/// A range's name is its table's name plus this suffix. Each table is a single range, because one index file holds all
/// rows.
const RANGE_SUFFIX: &str = "..";

/// Whether a pipeline reads the topic or writes it.
#[derive(Clone)]
pub(crate) enum TopicAccessRole {
    /// An applier, which reads one partition.
    Applier(Arc<PartitionHandle>),
    /// The capture, which compares the topic with its source.
    Capture(Arc<CapturedSourceCatalog>),
}

/// Reads the rows of a topic.
pub(crate) struct KafkaStore {
    pub(crate) topic: Arc<KafkaTopic>,
    pub(crate) index: Arc<TopicRowIndex>,
    pub(crate) role: TopicAccessRole,
}

/// Returns the tables that the capture covers.
pub(crate) fn tables(
    topic: &KafkaTopic,
    metadata: &mut TopicCaptureMetadata,
) -> Result<Vec<Arc<SourceTable>>> {
    let ids: Vec<TableId> = match (topic.options.layout, &metadata.state) {
        (DataLayout::Cluster, _) => vec![0],
        (DataLayout::Raw, state) => state
            .iter()
            .flat_map(|state| state.tables.values().copied())
            .collect(),
    };
    ids.into_iter()
        .map(|id| topic.table(metadata, id))
        .collect()
}

impl TopicAccessRole {
    /// Reads the capture's state. For an applier, fails like [`PartitionHandle::state`].
    pub(crate) fn state(&self, topic: &KafkaTopic) -> Result<Option<Arc<TopicCaptureState>>> {
        if let Self::Applier(partition) = self {
            partition.state().map(Some)
        } else {
            Ok(topic.read()?.state)
        }
    }

    /// Returns the current id of `table`. A row with another id was written before the table was altered.
    fn id(&self, topic: &KafkaTopic, table: &Arc<SourceTable>) -> Result<TableId> {
        match self {
            Self::Capture(catalog) => catalog.id(table),
            Self::Applier(_) if topic.options.layout == DataLayout::Cluster => Ok(0),
            Self::Applier(_) => {
                let tables = topic.cached().tables;
                tables
                    .iter()
                    .find(|(_, other)| *other == table)
                    .map(|(id, _)| *id)
                    .ok_or_else(|| altered(table))
            }
        }
    }

    /// Fails if an applier reads a topic that lacks rows. A resync from such a topic would remove those rows from the
    /// destination.
    fn refuse_incomplete(&self) -> Result<()> {
        if let Self::Applier(partition) = self {
            partition.complete_state().map(drop)
        } else {
            Ok(())
        }
    }

    /// Call this for a row that was written before `table` was altered. Fails for an applier, but not for the capture.
    fn refuse_other_shape(&self, table: &SourceTable) -> Result<()> {
        if matches!(self, Self::Applier(_)) {
            Err(altered(table))
        } else {
            Ok(())
        }
    }
}

fn altered(table: &SourceTable) -> Error {
    let name = &table.name;
    Error::transient(format!(
        "cannot read table {name}: it was altered, and the capture is still rewriting the table's rows to the topic"
    ))
}

impl RowStore for KafkaStore {
    fn begin(&self) -> BoxedFuture<'_, ()> {
        let role = self.role.clone();
        self.topic.run(move |_| role.refuse_incomplete())
    }

    fn tables(&self) -> BoxedFuture<'_, Vec<Arc<SourceTable>>> {
        let role = self.role.clone();
        self.topic.run(move |topic| {
            role.state(topic)
                .and_then(|_| tables(topic, &mut topic.cached()))
        })
    }

    /// Gives each raw table a stamp, so that the engine notices when the topic has a new table.
    fn stamp(&self, table: &SourceTable) -> Option<TableFingerprint> {
        let stamp = || TableFingerprint {
            id: format!("kafka/{}", table.name),
            fingerprint: String::new(),
            is_continuous: |_, _| true,
            definition: None,
        };
        (self.topic.options.layout == DataLayout::Raw).then(stamp)
    }

    fn ranges(&self, _: usize) -> BoxedFuture<'_, Vec<ScanRange>> {
        Box::pin(async {
            let range = |table: Arc<SourceTable>| ScanRange {
                name: format!("{}{RANGE_SUFFIX}", table.name),
                table,
            };
            let mut tables = self.tables().await?;
            // The topic may still have rows of an earlier table of the same name.
            if let TopicAccessRole::Capture(catalog) = &self.role {
                let mut new = catalog.resynced.lock().clone();
                new.retain(|new| tables.iter().all(|known| known.name != new.name));
                tables.extend(new);
            }
            Ok(tables.into_iter().map(range).collect())
        })
    }

    fn range<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ScanRange> {
        Box::pin(async move {
            let what = "the topic no longer has this table";
            let gone =
                || Error::position_lost(format!("cannot continue the replica of {name}: {what}"));
            self.ranges(1)
                .await?
                .into_iter()
                .find(|range| range.name == name)
                .ok_or_else(gone)
        })
    }

    fn scan<'a>(
        &'a self,
        range: &'a ScanRange,
        after: &'a Position,
        mut batch: ChangeBatch,
        fill_bytes: usize,
    ) -> BoxedFuture<'a, ChangeBatch> {
        let index = Arc::clone(&self.index);
        let role = self.role.clone();
        let table = Arc::clone(&range.table);
        let after = after
            .boundary()
            .filter(|_| *after != Position::Start)
            .map(<[u8]>::to_vec);
        self.topic.run(move |topic| {
            let current_id = role.id(topic, &table)?;
            let is_done = index.with(|rows| {
                role.refuse_incomplete()?;
                rows.scan(&table.name, after.as_deref(), |key, (id, own, body)| {
                    if id != current_id {
                        role.refuse_other_shape(&table)?;
                    }
                    let number = batch.table(if id == current_id { &table } else { &own });
                    batch.push(ChangeOp::Put, false, number, key, &body, 0);
                    Ok(batch.bytes() < fill_bytes)
                })
            })?;
            batch.resume_at(if is_done {
                Position::End
            } else {
                batch.position(batch.len() - 1)
            });
            Ok(batch)
        })
    }

    /// For the capture, skips each row that was written before its table was altered. The row then counts as missing,
    /// so a resync writes it again.
    fn get<'a>(
        &'a self,
        table: &'a Arc<SourceTable>,
        keys: &'a [&'a [u8]],
        mut batch: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch> {
        let index = Arc::clone(&self.index);
        let role = self.role.clone();
        let table = Arc::clone(table);
        let keys: Vec<Vec<u8>> = keys.iter().map(|key| key.to_vec()).collect();
        self.topic.run(move |topic| {
            let current_id = role.id(topic, &table)?;
            index.with(|rows| {
                role.refuse_incomplete()?;
                for key in &keys {
                    match rows.get(&table.name, key)? {
                        Some((id, own, body)) if id == current_id => {
                            let number = batch.table(&own);
                            batch.push(ChangeOp::Put, false, number, key, &body, 0);
                        }
                        Some(_) => role.refuse_other_shape(&table)?,
                        None => {}
                    }
                }
                Ok(())
            })?;
            Ok(batch)
        })
    }
}

/// The heartbeats of the source's Teleport auth servers, read from the capture's state. An applier uses them to tell
/// copied heartbeats from those of a Teleport cluster that runs on the destination. For this it needs the heartbeats of
/// all partitions, not only of the partition that it applies.
pub(crate) struct CapturedHeartbeats(pub(crate) Arc<KafkaTopic>);

impl CapturedHeartbeats {
    /// Fills `batch` with the heartbeats whose keys `is_wanted` accepts.
    async fn read(
        &self,
        table: &Arc<SourceTable>,
        mut batch: ChangeBatch,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<ChangeBatch> {
        let state = self.0.run(|topic| topic.read()).await?.state;
        let number = batch.table(table);
        let heartbeats = state.iter().flat_map(|state| &state.heartbeats);
        for (key, body) in heartbeats.filter(|(key, _)| is_wanted(key.as_bytes())) {
            let body = STANDARD
                .decode(body)
                .map_err(|_| Error::corrupt("cannot decode a heartbeat of the topic"))?;
            batch.push(ChangeOp::Put, false, number, key.as_bytes(), &body, 0);
        }
        Ok(batch)
    }
}

impl RowStore for CapturedHeartbeats {
    fn tables(&self) -> BoxedFuture<'_, Vec<Arc<SourceTable>>> {
        Box::pin(async { Ok(vec![Arc::default()]) })
    }

    fn ranges(&self, _: usize) -> BoxedFuture<'_, Vec<ScanRange>> {
        Box::pin(async { Ok(vec![self.range(RANGE_SUFFIX).await?]) })
    }

    fn range<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ScanRange> {
        Box::pin(async {
            Ok(ScanRange {
                name: name.to_owned(),
                table: Arc::default(),
            })
        })
    }

    fn scan<'a>(
        &'a self,
        range: &'a ScanRange,
        after: &'a Position,
        batch: ChangeBatch,
        _: usize,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async {
            let mut page = self
                .read(&range.table, batch, |key| Position::at(key) > *after)
                .await?;
            page.resume_at(Position::End);
            Ok(page)
        })
    }

    fn get<'a>(
        &'a self,
        table: &'a Arc<SourceTable>,
        keys: &'a [&'a [u8]],
        batch: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(self.read(table, batch, |key| keys.contains(&key)))
    }
}
