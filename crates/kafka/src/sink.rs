//! The control side of the capture: claims a topic, and reads and removes the pipeline's record.
//!
//! All captures of a topic have the same `transactional.id`. When a new producer takes this id, Kafka fences the
//! previous producer: Kafka ends its open transaction, and refuses its later transactions.

use std::sync::Arc;
use std::time::Duration;

use driftless_core::convert::column_reader::ColumnReader;
use driftless_core::error::{Error, Result};
use driftless_core::failpoint;
use driftless_core::lane_ownership::{
    LaneTakeover, {self},
};
use driftless_core::model::{
    BackendName, CheckFinding, CheckpointMarker, DataLayout, LaneClaim, LaneRecord, PipelineId,
    PipelineRecord, Position, SourceTable, UnixMicros,
};
use driftless_core::sink::{CommitLimits, Sink, SinkWriter};
use driftless_core::source::BoxedFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::capture_state::{
    PartitionPosition, RecordSequenceNumber, TableId, TopicCaptureState, TopicOwnerRecord, table_id,
};
use crate::lane_writer::KafkaWriter;
use crate::row_index::{IndexedRowFile, TopicRowIndex};
use crate::topic::{KafkaTopic, TopicCaptureMetadata};
use crate::topic_admin::{
    TopicAdmin, {self},
};
use crate::transactional_producer::TransactionalProducer;

/// LIMIT: the most changes and bytes in one transaction. The limits are high, because each transaction waits for three
/// round trips.
const MAX_CHANGES: usize = 65_536;
const MAX_BYTES: usize = 32 << 20;

/// What the capture knows about its source. The sink, its store and its writer share it.
pub(crate) struct CapturedSourceCatalog {
    /// The backend of the source.
    pub(crate) backend: BackendName,
    pub(crate) layout: DataLayout,
    pub(crate) heartbeat_prefix: &'static [u8],
    pub(crate) columns: Arc<dyn ColumnReader>,
    /// The source's tables, as passed to `prepare`. The next commit takes them from here, and writes them to the state.
    pub(crate) prepared: Mutex<Option<Vec<Arc<SourceTable>>>>,
    /// The same for `refit`. These tables join the others.
    pub(crate) refitted: Mutex<Vec<Arc<SourceTable>>>,
    /// The tables of the last call of `refit`. Their resync may begin before the next commit.
    pub(crate) resynced: Mutex<Vec<Arc<SourceTable>>>,
    /// The capture's lag, and the time up to which the topic is complete.
    pub(crate) progress: Mutex<Option<(Duration, UnixMicros)>>,
}

impl CapturedSourceCatalog {
    /// Returns the id of `table`.
    pub(crate) fn id(&self, table: &Arc<SourceTable>) -> Result<TableId> {
        match self.layout {
            DataLayout::Cluster => Ok(0),
            DataLayout::Raw => Ok(table_id(
                &table.name,
                &self.columns.describe(table)?.signature,
            )),
        }
    }
}

/// Returns the value of [`TopicCaptureState::contents`] for a topic in `layout`. `backend` is the pipeline's other side.
pub(crate) fn contents(layout: DataLayout, backend: BackendName) -> String {
    if layout == DataLayout::Raw {
        format!("{layout} {backend}")
    } else {
        layout.to_string()
    }
}

/// A topic that receives a pipeline.
#[derive(Clone)]
pub(crate) struct KafkaSink {
    pub(crate) topic: Arc<KafkaTopic>,
    pub(crate) index: Arc<TopicRowIndex>,
    pub(crate) catalog: Arc<CapturedSourceCatalog>,
    /// Memory budget of the pipeline, in bytes.
    pub(crate) memory: usize,
    /// The epoch of a claim that this process has sent, but has not seen in the topic. It may still appear there.
    pub(crate) unconfirmed_epoch: Arc<Mutex<Option<u64>>>,
}

impl KafkaSink {
    /// Runs `work`, which blocks, on a thread of its own.
    fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self, Handle) -> Result<T> + Send + 'static,
    ) -> BoxedFuture<'static, T> {
        let sink = self.clone();
        let runtime = Handle::current();
        self.topic.run(move |_| work(&sink, runtime))
    }

    /// Fails if the topic belongs to another pipeline than that of `claim`, or holds other contents.
    fn refuse_other_pipeline(
        &self,
        claim: &LaneClaim,
        metadata: &TopicCaptureMetadata,
    ) -> Result<()> {
        let Some(state) = &metadata.state else {
            return Ok(());
        };
        let ours = contents(self.catalog.layout, self.catalog.backend);
        let topic = &self.topic.options.topic;
        // A topic stores the record of one pipeline, so not even slices of one pipeline can share it.
        if let Some(writer) = &state.pipeline {
            lane_ownership::refuse_neighbour(claim, &format!("topic {topic}"), &writer.name)?;
        }
        if state.contents != ours {
            return Err(Error::config(format!(
                "cannot {claim}: topic {topic} holds `{}`, not `{ours}`; choose another topic",
                state.contents
            )));
        }
        Ok(())
    }

    /// Checks that `claim` may take the topic, but fences no producer. Returns what it has checked.
    fn admit(&self, claim: &LaneClaim) -> Result<TopicCaptureMetadata> {
        let metadata = self.topic.read()?;
        self.refuse_other_pipeline(claim, &metadata)?;
        let record = metadata.record(&claim.pipeline);
        admit_claim(claim, record.as_ref(), *self.unconfirmed_epoch.lock())?;
        Ok(metadata)
    }

    fn take(
        &self,
        claim: &LaneClaim,
        runtime: Handle,
    ) -> Result<(LaneRecord, Box<dyn SinkWriter>)> {
        let admin = TopicAdmin::new(&self.topic, runtime)?;
        let admitted = self.admit(claim)?;
        admin.check(admitted.state.as_deref())?;
        let found = admin.create()?;
        // A survey takes long, so most of it comes before the fence, and the claim is checked again.
        let survey = self.index.survey(None)?;
        let admitted = if survey.is_some() {
            self.admit(claim)?
        } else {
            admitted
        };
        failpoint::reach("kafka-claim-admitted");
        let (mut transactions, metadata) =
            TransactionalProducer::begin(&self.topic, found.max_record, self.memory)?;
        // Another pipeline may have taken the topic since `admit`.
        self.refuse_other_pipeline(claim, &metadata)?;
        // The previous owner is fenced now, so continue even if it has committed since `admit`.
        let mut state = metadata.state.map(Arc::unwrap_or_clone).unwrap_or_default();
        let before = state.record(&claim.pipeline);
        let previous = admitted.record(&claim.pipeline).map(|record| record.owner);
        if before
            .as_ref()
            .is_some_and(|now| now.owner != claim.owner && Some(&now.owner) != previous.as_ref())
        {
            return Err(Error::fenced(format!(
                "cannot {claim}: another process has claimed it"
            )));
        }
        let seen_epoch = before.as_ref().map(|before| before.lanes[0].epoch);
        let admitted = LaneClaim {
            seen_epoch,
            seen_commit: None,
            ..claim.clone()
        };
        let LaneTakeover {
            record: manifest,
            mut lane,
            ..
        } = LaneTakeover::of(&admitted, "", before.as_ref(), false)?;
        let survey = self.index.survey(survey)?;
        let rows = survey.as_ref().map(|survey| &survey.rows);
        if self.renew_lineage(&mut state, transactions.epoch(), rows)?
            && !lane.checkpoint.is_empty()
        {
            lane.checkpoint
                .advance(&CheckpointMarker::Replaced.id(), &Position::End);
        }
        state.pipeline = Some(TopicOwnerRecord {
            name: claim.pipeline.to_string(),
            manifest,
            lane: lane.clone(),
        });
        state.advance(lane.number, &lane.checkpoint);

        *self.unconfirmed_epoch.lock() = Some(lane.epoch);
        transactions.write_state(&state)?;
        self.index.note_committed(&state.ends);
        // Wait until readers see the claim. Otherwise the next session could conclude that another process made it.
        self.topic.read()?;
        *self.unconfirmed_epoch.lock() = None;

        Ok((
            lane.clone(),
            Box::new(KafkaWriter::new(
                self.clone(),
                transactions,
                state,
                lane,
                survey,
            )?),
        ))
    }

    /// Chooses a new [`TopicCaptureState::lineage`] if `state` is new or the topic has lost records. A new lineage
    /// makes all appliers resync. Returns whether the lineage changed. `rows` are those of the survey, if any.
    fn renew_lineage(
        &self,
        state: &mut TopicCaptureState,
        epoch: u64,
        rows: Option<&IndexedRowFile>,
    ) -> Result<bool> {
        let options = &self.topic.options;
        let offsets = (0..options.partitions)
            .map(|partition| self.topic.cluster.offsets(&options.topic, partition.into()));
        let offsets = offsets.collect::<Result<Vec<_>>>()?;
        let new_name = || uuid::Uuid::new_v4().simple().to_string()[..12].to_owned();
        let end = |index: usize| {
            state
                .ends
                .get(index)
                .map(|end| end.serial)
                .unwrap_or_default()
        };
        let last = |index: usize| rows.map(|rows| rows.last[index].0).unwrap_or_default();
        // A record beyond the end is a replay from an aborted transaction, or the state itself is a replay.
        let has_lost = offsets.iter().enumerate().any(|(index, offsets)| {
            state.has_lost(index, *offsets)
                || last(index) > end(index)
                || rows.is_some_and(|rows| !rows.is_whole(state, index))
        });
        // Skip a number, so that no applier follows from the old lineage into the new one.
        let serial = |index| RecordSequenceNumber {
            epoch,
            sequence: end(index).sequence.max(last(index).sequence) + 1,
        };
        let ends = offsets
            .iter()
            .zip(0..)
            .map(|(&(_, offset), at)| PartitionPosition {
                serial: serial(at),
                offset,
            })
            .collect();
        state.home = self.topic.home();
        if state.identity.is_empty() {
            state.identity = new_name();
            state.contents = contents(self.catalog.layout, self.catalog.backend);
        } else if has_lost {
            let topic = options.topic.as_str();
            tracing::warn!(
                topic,
                "the topic has lost records; driftless writes the missing rows again"
            );
        } else {
            return Ok(false);
        }
        state.ends = ends;
        state.digests = rows
            .and_then(|rows| Some(rows.census.as_ref()?.digests.clone()))
            .unwrap_or_default();
        state.lineage = new_name();
        state.starts = offsets.iter().map(|(first, _)| *first).collect();
        Ok(true)
    }

    /// Removes the pipeline's record. The rest of the state stays, so appliers can still read the topic, and
    /// their lag grows.
    fn release(&self, pipeline: &PipelineId, seen: &PipelineRecord) -> Result<()> {
        let unclaimed = || {
            let metadata = self.topic.read()?;
            let Some(now) = metadata.record(pipeline) else {
                return Ok(None);
            };
            lane_ownership::refuse_if_claimed(pipeline, seen, &now).map(|()| metadata.state)
        };
        if unclaimed()?.is_none() {
            return Ok(());
        }
        let (mut transactions, _) =
            TransactionalProducer::begin(&self.topic, 1_000_000, self.memory)?;
        let Some(state) = unclaimed()? else {
            return Ok(());
        };
        transactions.write_state(&TopicCaptureState {
            pipeline: None,
            ..Arc::unwrap_or_clone(state)
        })
    }
}

impl Sink for KafkaSink {
    fn limits(&self) -> CommitLimits {
        let bytes = (self.memory / 8).clamp(64 << 10, MAX_BYTES);
        CommitLimits {
            changes: MAX_CHANGES,
            bytes,
            stage: false,
            in_flight: 1,
        }
    }

    fn inspect<'a>(&'a self, pipeline: &'a PipelineId) -> BoxedFuture<'a, Option<PipelineRecord>> {
        Box::pin(async { Ok(self.topic.run(|topic| topic.read()).await?.record(pipeline)) })
    }

    fn claim<'a>(
        &'a self,
        claim: &'a LaneClaim,
    ) -> BoxedFuture<'a, (LaneRecord, Box<dyn SinkWriter>)> {
        let claim = claim.clone();
        self.run(move |sink, runtime| sink.take(&claim, runtime))
    }

    /// Only remembers the tables. The next commit writes them to the topic's state.
    fn prepare<'a>(&'a self, tables: &'a [Arc<SourceTable>], _: bool) -> BoxedFuture<'a, ()> {
        // Ignore an empty list: it may only mean that the source does not answer.
        if self.catalog.layout == DataLayout::Raw && !tables.is_empty() {
            self.catalog.prepared.lock().replace(tables.to_vec());
            self.catalog.refitted.lock().clear();
            self.catalog.resynced.lock().clear();
        }
        Box::pin(async { Ok(()) })
    }

    fn refit<'a>(&'a self, tables: &'a [Arc<SourceTable>]) -> BoxedFuture<'a, ()> {
        self.catalog.refitted.lock().extend_from_slice(tables);
        tables.clone_into(&mut self.catalog.resynced.lock());
        Box::pin(async { Ok(()) })
    }

    fn preflight<'a>(
        &'a self,
        claim: &'a LaneClaim,
        _: &'a [Arc<SourceTable>],
        _: bool,
    ) -> BoxedFuture<'a, Vec<CheckFinding>> {
        let claim = claim.clone();
        self.run(move |sink, runtime| {
            let topic = &sink.topic;
            let admin = TopicAdmin::new(&sink.topic, runtime)?;
            if let Some(found) = admin.check(sink.admit(&claim)?.state.as_deref())? {
                return Ok(topic_admin::unused_partitions(topic, found.partitions)
                    .into_iter()
                    .collect());
            }
            let name = &topic.options.topic;
            let count = topic.options.partitions;
            let state = topic.state_topic();
            Ok(vec![CheckFinding::note(format!(
                "`run` creates topic {name} with {count} partitions, and topic {state}"
            ))])
        })
    }

    /// Returns the tables that were altered. They need a resync, because their rows in the topic have the old columns.
    fn lost<'a>(&'a self, tables: &'a [Arc<SourceTable>]) -> BoxedFuture<'a, Vec<String>> {
        Box::pin(async move {
            let Some(state) = self.topic.run(|topic| topic.read()).await?.state else {
                return Ok(Vec::new());
            };
            let mut lost = Vec::new();
            for table in tables {
                let id = self.catalog.id(table)?;
                lost.extend(
                    state
                        .tables
                        .get(&table.name)
                        .filter(|old| **old != id)
                        .map(|_| table.name.clone()),
                );
            }
            Ok(lost)
        })
    }

    fn forget<'a>(
        &'a self,
        pipeline: &'a PipelineId,
        seen: &'a PipelineRecord,
    ) -> BoxedFuture<'a, ()> {
        let pipeline = pipeline.clone();
        let seen = seen.clone();
        self.run(move |sink, _| sink.release(&pipeline, &seen))
    }
}

/// Checks `claim` against the stored `record`. An earlier claim of this process, which wrote the epoch `unconfirmed`,
/// may have lost its response and become visible only now. That one does not fence it.
fn admit_claim(
    claim: &LaneClaim,
    record: Option<&PipelineRecord>,
    unconfirmed: Option<u64>,
) -> Result<()> {
    let own = record
        .filter(|record| record.owner == claim.owner)
        .into_iter()
        .flat_map(|record| &record.lanes)
        .find(|lane| Some(lane.epoch) == unconfirmed);
    let claim = LaneClaim {
        seen_epoch: own.map(|lane| lane.epoch).or(claim.seen_epoch),
        ..claim.clone()
    };
    LaneTakeover::of(&claim, "", record, false).map(drop)
}

#[cfg(test)]
mod tests {
    use driftless_core::error::ErrorKind;
    use driftless_core::model::{OwnerId, StoredPipelineSettings};

    use super::*;

    fn first_claim(owner: &str) -> LaneClaim {
        LaneClaim {
            pipeline: PipelineId::new("capture"),
            lane: 0,
            owner: OwnerId(owner.into()),
            scope: StoredPipelineSettings {
                layout: String::new(),
                extent: String::new(),
                lanes: 1,
                history: None,
            },
            seen_epoch: None,
            seen_commit: None,
            foreign: false,
        }
    }

    #[test]
    fn only_its_own_unconfirmed_claim_does_not_fence_a_process() {
        let claim = first_claim("one");
        let admit = |winner: &str, is_unconfirmed: bool| {
            let taken = LaneTakeover::of(&first_claim(winner), "", None, false).unwrap();
            let unconfirmed = is_unconfirmed.then_some(taken.lane.epoch);
            admit_claim(&claim, Some(&taken.record), unconfirmed).map_err(|error| error.kind())
        };

        assert_eq!(admit("one", true), Ok(()));
        assert_eq!(admit("one", false), Err(ErrorKind::Fenced));
        assert_eq!(admit("other", true), Err(ErrorKind::Fenced));
    }
}
