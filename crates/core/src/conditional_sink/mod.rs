//! The sink of every store that has small transactions with conditions.
//!
//! A backend implements [`CheckpointStore`] and [`LaneCommitSender`]: it reads the records of a pipeline, and changes
//! them in one transaction. The transaction fails if another process has changed the records in the meantime. This
//! module decides the rest: what a claim changes, which pipeline may write to a [`DestinationKeyspace`], which commit
//! comes next, and when to try again.
//!
//! Invariant: a claim reads the records, decides on a [`LaneTakeover`], and writes it in one transaction. That transaction
//! fails if another process has changed any of these since the read:
//! - the record of the pipeline, which each claim writes;
//! - the records of the other pipelines, when a pipeline begins;
//! - the lane's commit number, if the claim may take the lane only from an idle owner.
//!
//! After such a failure, the claim reads the records again and decides again.

mod lane_writer;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

pub use self::lane_writer::{CommitResponse, LaneCommitSender};
use crate::backoff::RetryBackoff;
use crate::error::{Error, Result};
use crate::lane_ownership::{LaneTakeover, refuse_if_claimed, refuse_neighbours};
use crate::model::{
    CheckFinding, DataLayout, LaneClaim, LaneRecord, PipelineId, PipelineRecord, SourceTable,
};
use crate::sink::{CommitLimits, Sink, SinkWriter};
use crate::source::BoxedFuture;

/// LIMIT: retries while other processes keep changing a record. After that, the caller must back off.
pub const CONFLICTS: RetryBackoff =
    RetryBackoff::new(Duration::from_millis(10), Duration::from_millis(300)).tries(30);

/// The table, or the key prefix, to which a sink writes.
#[derive(Clone, Copy, Debug)]
pub struct DestinationKeyspace<'a> {
    /// The name of the table, or the prefix.
    pub name: &'a str,
    /// What messages call this part of the store: `table` or `prefix`.
    pub noun: &'static str,
    /// The configuration key that names the table or prefix, for messages.
    pub key: &'static str,
    /// The layout of the items in this table or prefix.
    pub layout: DataLayout,
    /// The name of the pipeline that this sink's pipeline writes.
    pub pipeline: &'a str,
}

/// What a store has recorded about a pipeline.
pub struct StoredPipelineRecords<O> {
    /// The pipeline's record, in the form that is the same for all backends.
    pub record: PipelineRecord,

    /// Data that only this backend needs, for example to detect a change of the record.
    pub own: O,
}

/// The other pipelines that write to the same table or prefix.
pub struct NeighbourPipelines<P> {
    /// The name of each pipeline, and whether it began on data that it did not write; see [`LaneClaim::foreign`].
    pub pipelines: Vec<(String, bool)>,
    /// A token to detect that `pipelines` is out of date: it changes when another pipeline begins. A new pipeline's
    /// first claim fails if the token has changed since it was read.
    pub proof: P,
}

/// The records of pipelines in a store, and the transactions that change them.
pub trait CheckpointStore: Send + Sync + 'static {
    /// The backend-specific part of a pipeline's record. See [`StoredPipelineRecords::own`].
    type Own: Send + Sync;
    /// A value that shows whether another pipeline has begun since the pipelines were listed. See
    /// [`NeighbourPipelines::proof`].
    type Proof: Send + Sync;
    /// Sends the commits of one lane.
    type Lane: LaneCommitSender;

    /// Returns the table or prefix to which this sink writes.
    fn target(&self) -> DestinationKeyspace<'_>;

    /// See [`Sink::limits`].
    fn limits(&self) -> CommitLimits;

    /// See [`Sink::throttling`].
    fn throttling(&self) -> Option<String> {
        None
    }

    /// Prepares the store for a claim. Creates missing tables only if `create` is set.
    fn open(&self, create: bool) -> impl Future<Output = Result<()>> + Send;

    /// Reads everything that is recorded about `pipeline`; `None` if there is nothing.
    fn read(
        &self,
        pipeline: &PipelineId,
    ) -> impl Future<Output = Result<Option<StoredPipelineRecords<Self::Own>>>> + Send;

    /// Finds the other pipelines that write to the same table or prefix as `pipeline`.
    fn neighbours(
        &self,
        pipeline: &PipelineId,
    ) -> impl Future<Output = Result<NeighbourPipelines<Self::Proof>>> + Send;

    /// Returns whether the pipeline's data is gone from the store, while its checkpoint still exists.
    fn is_replaced(&self, own: &Self::Own) -> bool;

    /// Claims a lane: applies `takeover` to the records, in one transaction. `stored` holds the records as they were
    /// read. `proof` (see [`NeighbourPipelines::proof`]) is set only for a new pipeline, and only if
    /// [`LaneClaim::foreign`] is false. Returns the claimed lane, or `None` if another process has changed a record
    /// since it was read.
    fn claim(
        self: &Arc<Self>,
        claim: &LaneClaim,
        takeover: LaneTakeover,
        stored: Option<StoredPipelineRecords<Self::Own>>,
        proof: Option<Self::Proof>,
    ) -> impl Future<Output = Result<Option<ClaimedLane<Self::Lane>>>> + Send;

    /// Increments the keepalive counter of `lane`. `stored` holds the pipeline's records as they were read.
    fn keepalive(
        &self,
        pipeline: &PipelineId,
        lane: u16,
        stored: &StoredPipelineRecords<Self::Own>,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Deletes the records of `pipeline`. Returns false if another process has claimed it since `stored` was read.
    fn forget(
        &self,
        pipeline: &PipelineId,
        stored: &StoredPipelineRecords<Self::Own>,
    ) -> impl Future<Output = Result<bool>> + Send;

    /// See [`Sink::prepare`].
    fn create_tables(&self, tables: &[Arc<SourceTable>])
    -> impl Future<Output = Result<()>> + Send;

    /// Fails if [`CheckpointStore::create_tables`] would refuse one of the tables. Changes nothing.
    fn check_tables(&self, tables: &[Arc<SourceTable>]) -> impl Future<Output = Result<()>> + Send;
}

/// A lane that was just claimed.
pub struct ClaimedLane<L: LaneCommitSender> {
    /// The lane's record after the claim.
    pub record: LaneRecord,
    /// The lane's positions after the claim, in the backend's own form.
    pub positions: L::Positions,
    /// Sends the lane's commits.
    pub lane: L,
}

/// A sink for a store with small, conditional transactions. See the module's documentation.
pub struct ConditionalSink<R> {
    records: Arc<R>,
}

impl<R: CheckpointStore> ConditionalSink<R> {
    /// Creates the sink. Connects to nothing yet.
    pub fn new(records: impl Into<R>) -> Self {
        Self {
            records: Arc::new(records.into()),
        }
    }

    /// Returns the backend's implementation of [`CheckpointStore`].
    pub fn records(&self) -> &R {
        &self.records
    }

    /// Reads the pipeline's record and decides what `claim` will change. Writes nothing.
    async fn decide(
        &self,
        claim: &LaneClaim,
    ) -> Result<(
        LaneTakeover,
        Option<StoredPipelineRecords<R::Own>>,
        Option<R::Proof>,
    )> {
        let stored = self.records.read(&claim.pipeline).await?;
        let target = self.records.target();
        let Some(found) = &stored else {
            let takeover = LaneTakeover::of(claim, target.name, None, false)?;
            let proof = if claim.foreign {
                None
            } else {
                Some(self.refuse_neighbours(claim).await?)
            };
            return Ok((takeover, None, proof));
        };
        if found.record.target != target.name {
            return Err(Error::config(format!(
                "cannot {claim}: the pipeline began with {} {:?}, but is now configured with {:?}; change `{}` back, \
                 or give this pipeline another name",
                target.noun, found.record.target, target.name, target.key
            )));
        }
        let takeover = LaneTakeover::of(
            claim,
            target.name,
            Some(&found.record),
            self.records.is_replaced(&found.own),
        )?;
        Ok((takeover, stored, None))
    }

    /// Fails if another pipeline writes to the same table or prefix. See [`refuse_neighbours`] for the exceptions.
    async fn refuse_neighbours(&self, claim: &LaneClaim) -> Result<R::Proof> {
        let found = self.records.neighbours(&claim.pipeline).await?;
        let DestinationKeyspace { name, noun, .. } = self.records.target();
        refuse_neighbours(
            claim,
            &format!("{noun} {name:?}"),
            found.pipelines.iter().map(|(pipeline, _)| pipeline),
        )?;
        Ok(found.proof)
    }

    async fn take(&self, claim: &LaneClaim) -> Result<(LaneRecord, Box<dyn SinkWriter>)> {
        self.records.open(true).await?;
        let attempt = || async {
            let (takeover, stored, proof) = self.decide(claim).await?;
            self.records.claim(claim, takeover, stored, proof).await
        };
        let busy = || {
            Error::transient("other processes keep changing the record of the pipeline")
                .during(claim)
        };
        let claimed = CONFLICTS
            .retry(attempt, |claimed| matches!(claimed, Ok(None)))
            .await?
            .ok_or_else(busy)?;
        Ok((
            claimed.record.clone(),
            lane_writer::start(&self.records, claim, claimed),
        ))
    }

    async fn remove(&self, pipeline: &PipelineId, seen: &PipelineRecord) -> Result<()> {
        let attempt = || async {
            let Some(stored) = self.records.read(pipeline).await? else {
                return Ok(true);
            };
            refuse_if_claimed(pipeline, seen, &stored.record)?;
            self.records.forget(pipeline, &stored).await
        };
        if CONFLICTS
            .retry(attempt, |is_gone| matches!(is_gone, Ok(false)))
            .await?
        {
            return Ok(());
        }
        Err(Error::transient(format!(
            "cannot forget pipeline {pipeline}: other processes keep claiming it"
        )))
    }
}

impl<R: CheckpointStore> Sink for ConditionalSink<R> {
    fn limits(&self) -> CommitLimits {
        self.records.limits()
    }

    fn throttling(&self) -> Option<String> {
        self.records.throttling()
    }

    fn inspect<'a>(&'a self, pipeline: &'a PipelineId) -> BoxedFuture<'a, Option<PipelineRecord>> {
        Box::pin(async {
            let target = self.records.target();
            let Some(stored) = self.records.read(pipeline).await? else {
                return Ok(None);
            };
            // If the pipeline's own pipeline writes to another table or prefix, its record does not belong to this
            // destination. The record of any other pipeline is always returned: `restore` may have begun that pipeline,
            // and `--force` must be able to remove its record.
            if pipeline.as_str() == target.pipeline && stored.record.target != target.name {
                return Ok(None);
            }
            let mut record = stored.record;
            if target.layout == DataLayout::Raw && !record.foreign {
                // Another pipeline that began with `force` may have written to the same table or prefix.
                record.foreign = self
                    .records
                    .neighbours(pipeline)
                    .await?
                    .pipelines
                    .iter()
                    .any(|(_, forced)| *forced);
            }
            Ok(Some(record))
        })
    }

    fn claim<'a>(
        &'a self,
        claim: &'a LaneClaim,
    ) -> BoxedFuture<'a, (LaneRecord, Box<dyn SinkWriter>)> {
        Box::pin(self.take(claim))
    }

    fn keepalive<'a>(
        &'a self,
        pipeline: &'a PipelineId,
        lane: u16,
        epoch: u64,
    ) -> BoxedFuture<'a, ()> {
        Box::pin(async move {
            let stored = self.records.read(pipeline).await?;
            let is_ours = |record: &LaneRecord| record.epoch == epoch;
            match stored.filter(|stored| {
                stored
                    .record
                    .lanes
                    .get(usize::from(lane))
                    .is_some_and(is_ours)
            }) {
                Some(stored) => self.records.keepalive(pipeline, lane, &stored).await,
                None => Ok(()),
            }
        })
    }

    fn prepare<'a>(&'a self, tables: &'a [Arc<SourceTable>], _load: bool) -> BoxedFuture<'a, ()> {
        Box::pin(self.records.create_tables(tables))
    }

    fn preflight<'a>(
        &'a self,
        claim: &'a LaneClaim,
        tables: &'a [Arc<SourceTable>],
        _load: bool,
    ) -> BoxedFuture<'a, Vec<CheckFinding>> {
        Box::pin(async {
            self.records.open(false).await?;
            self.decide(claim).await?;
            self.records.check_tables(tables).await?;
            Ok(Vec::new())
        })
    }

    fn forget<'a>(
        &'a self,
        pipeline: &'a PipelineId,
        seen: &'a PipelineRecord,
    ) -> BoxedFuture<'a, ()> {
        Box::pin(self.remove(pipeline, seen))
    }
}
