//! The sink of every store that has small transactions with conditions.
//!
//! A backend implements [`Records`] and [`Lane`]: it reads the records of a stream, and changes them in one
//! transaction. The transaction fails if another process has changed the records in the meantime. This module decides
//! the rest: what a claim changes, which stream may write to a [`Target`], which commit comes next, and when to try
//! again.
//!
//! Invariant: a claim reads the records, decides on a [`Takeover`], and writes it in one transaction. That transaction
//! fails if another process has changed any of these since the read:
//! - the record of the stream, which each claim writes;
//! - the records of the other streams, when a stream begins;
//! - the lane's commit number, if the claim may take the lane only from an idle owner.
//!
//! After such a failure, the claim reads the records again and decides again.

mod writer;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

pub use self::writer::{Answer, Lane};
use crate::backoff::Backoff;
use crate::error::{Error, Result};
use crate::ledger::{Takeover, refuse_if_claimed, refuse_neighbours};
use crate::model::{Claim, Finding, LaneRecord, Layout, PipelineId, PipelineRecord, Table};
use crate::sink::{Limits, Sink, Writer};
use crate::source::Fut;

/// LIMIT: retries while other processes keep changing a record. After that, the caller must back off.
pub const CONFLICTS: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(300)).tries(30);

/// The table, or the key prefix, to which a sink writes.
#[derive(Clone, Copy, Debug)]
pub struct Target<'a> {
    /// The name of the table, or the prefix.
    pub name: &'a str,
    /// What messages call this part of the store: `table` or `prefix`.
    pub noun: &'static str,
    /// The configuration key that names the table or prefix, for messages.
    pub key: &'static str,
    /// The layout of the items in this table or prefix.
    pub layout: Layout,
    /// The name of the stream that this sink's pipeline writes.
    pub stream: &'a str,
}

/// What a store has recorded about a stream.
pub struct StoredStream<O> {
    /// The stream's record, in the form that is the same for all backends.
    pub record: PipelineRecord,

    /// Data that only this backend needs, for example to detect a change of the record.
    pub own: O,
}

/// The other streams that write to the same table or prefix.
pub struct Neighbours<P> {
    /// The name of each stream, and whether it began on data that it did not write; see [`Claim::foreign`].
    pub streams: Vec<(String, bool)>,
    /// A token to detect that `streams` is out of date: it changes when another stream begins. A new stream's first
    /// claim fails if the token has changed since it was read.
    pub proof: P,
}

/// The records of streams in a store, and the transactions that change them.
pub trait Records: Send + Sync + 'static {
    /// The backend-specific part of a stream's record. See [`StoredStream::own`].
    type Own: Send + Sync;
    /// A value that shows whether another stream has begun since the streams were listed. See [`Neighbours::proof`].
    type Proof: Send + Sync;
    /// Sends the commits of one lane.
    type Lane: Lane;

    /// Returns the table or prefix to which this sink writes.
    fn target(&self) -> Target<'_>;

    /// See [`Sink::limits`].
    fn limits(&self) -> Limits;

    /// Prepares the store for a claim. Creates missing tables only if `create` is set.
    fn open(&self, create: bool) -> impl Future<Output = Result<()>> + Send;

    /// Reads everything that is recorded about `stream`; `None` if there is nothing.
    fn read(&self, stream: &PipelineId) -> impl Future<Output = Result<Option<StoredStream<Self::Own>>>> + Send;

    /// Finds the other streams that write to the same table or prefix as `stream`.
    fn neighbours(&self, stream: &PipelineId) -> impl Future<Output = Result<Neighbours<Self::Proof>>> + Send;

    /// Returns whether the stream's data is gone from the store, while its checkpoint still exists.
    fn is_replaced(&self, own: &Self::Own) -> bool;

    /// Claims a lane: applies `takeover` to the records, in one transaction. `stored` holds the records as they were
    /// read. `proof` (see [`Neighbours::proof`]) is set only for a new stream, and only if [`Claim::foreign`] is false.
    /// Returns the claimed lane, or `None` if another process has changed a record since it was read.
    fn claim(
        self: &Arc<Self>,
        claim: &Claim,
        takeover: Takeover,
        stored: Option<StoredStream<Self::Own>>,
        proof: Option<Self::Proof>,
    ) -> impl Future<Output = Result<Option<Claimed<Self::Lane>>>> + Send;

    /// Increments the heartbeat counter of `lane`. `stored` holds the stream's records as they were read.
    fn heartbeat(
        &self,
        stream: &PipelineId,
        lane: u16,
        stored: &StoredStream<Self::Own>,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Deletes the records of `stream`. Returns false if another process has claimed it since `stored` was read.
    fn forget(
        &self,
        stream: &PipelineId,
        stored: &StoredStream<Self::Own>,
    ) -> impl Future<Output = Result<bool>> + Send;

    /// See [`Sink::prepare`].
    fn create_tables(&self, tables: &[Arc<Table>]) -> impl Future<Output = Result<()>> + Send;

    /// Fails if [`Records::create_tables`] would refuse one of the tables. Changes nothing.
    fn check_tables(&self, tables: &[Arc<Table>]) -> impl Future<Output = Result<()>> + Send;
}

/// A lane that was just claimed.
pub struct Claimed<L: Lane> {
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

impl<R: Records> ConditionalSink<R> {
    /// Creates the sink. Connects to nothing yet.
    pub fn new(records: impl Into<R>) -> Self {
        Self { records: Arc::new(records.into()) }
    }

    /// Returns the backend's implementation of [`Records`].
    pub fn records(&self) -> &R {
        &self.records
    }

    /// Reads the stream's record and decides what `claim` will change. Writes nothing.
    async fn decide(&self, claim: &Claim) -> Result<(Takeover, Option<StoredStream<R::Own>>, Option<R::Proof>)> {
        let (stored, target) = (self.records.read(&claim.stream).await?, self.records.target());
        let Some(found) = &stored else {
            let takeover = Takeover::of(claim, target.name, None, false)?;
            let proof = if claim.foreign { None } else { Some(self.refuse_neighbours(claim).await?) };
            return Ok((takeover, None, proof));
        };
        if found.record.target != target.name {
            return Err(Error::config(format!(
                "cannot {claim}: the pipeline began with {} {:?}, but is now configured with {:?}; change `{}` back, \
                 or give this pipeline another name",
                target.noun, found.record.target, target.name, target.key
            )));
        }
        let takeover = Takeover::of(claim, target.name, Some(&found.record), self.records.is_replaced(&found.own))?;
        Ok((takeover, stored, None))
    }

    /// Fails if another stream writes to the same table or prefix. See [`refuse_neighbours`] for the exceptions.
    async fn refuse_neighbours(&self, claim: &Claim) -> Result<R::Proof> {
        let found = self.records.neighbours(&claim.stream).await?;
        let Target { name, noun, .. } = self.records.target();
        refuse_neighbours(claim, &format!("{noun} {name:?}"), found.streams.iter().map(|(stream, _)| stream))?;
        Ok(found.proof)
    }

    async fn take(&self, claim: &Claim) -> Result<(LaneRecord, Box<dyn Writer>)> {
        self.records.open(true).await?;
        let attempt = || async {
            let (takeover, stored, proof) = self.decide(claim).await?;
            self.records.claim(claim, takeover, stored, proof).await
        };
        let busy = || Error::transient("other processes keep changing the record of the pipeline").during(claim);
        let claimed = CONFLICTS.retry(attempt, |claimed| matches!(claimed, Ok(None))).await?.ok_or_else(busy)?;
        Ok((claimed.record.clone(), writer::start(&self.records, claim, claimed)))
    }

    async fn remove(&self, stream: &PipelineId, seen: &PipelineRecord) -> Result<()> {
        let attempt = || async {
            let Some(stored) = self.records.read(stream).await? else { return Ok(true) };
            refuse_if_claimed(stream, seen, &stored.record)?;
            self.records.forget(stream, &stored).await
        };
        if CONFLICTS.retry(attempt, |is_gone| matches!(is_gone, Ok(false))).await? {
            return Ok(());
        }
        Err(Error::transient(format!("cannot forget pipeline {stream}: other processes keep claiming it")))
    }
}

impl<R: Records> Sink for ConditionalSink<R> {
    fn limits(&self) -> Limits {
        self.records.limits()
    }

    fn inspect<'a>(&'a self, stream: &'a PipelineId) -> Fut<'a, Option<PipelineRecord>> {
        Box::pin(async {
            let target = self.records.target();
            let Some(stored) = self.records.read(stream).await? else { return Ok(None) };
            // If the pipeline's own stream writes to another table or prefix, its record does not belong to this
            // destination. The record of any other stream is always returned: `restore` may have begun that stream, and
            // `--force` must be able to remove its record.
            if stream.as_str() == target.stream && stored.record.target != target.name {
                return Ok(None);
            }
            let mut record = stored.record;
            if target.layout == Layout::Raw && !record.foreign {
                // Another stream that began with `force` may have written to the same table or prefix.
                record.foreign = self.records.neighbours(stream).await?.streams.iter().any(|(_, forced)| *forced);
            }
            Ok(Some(record))
        })
    }

    fn claim<'a>(&'a self, claim: &'a Claim) -> Fut<'a, (LaneRecord, Box<dyn Writer>)> {
        Box::pin(self.take(claim))
    }

    fn heartbeat<'a>(&'a self, stream: &'a PipelineId, lane: u16, epoch: u64) -> Fut<'a, ()> {
        Box::pin(async move {
            let stored = self.records.read(stream).await?;
            let is_ours = |record: &LaneRecord| record.epoch == epoch;
            match stored.filter(|stored| stored.record.lanes.get(usize::from(lane)).is_some_and(is_ours)) {
                Some(stored) => self.records.heartbeat(stream, lane, &stored).await,
                None => Ok(()),
            }
        })
    }

    fn prepare<'a>(&'a self, tables: &'a [Arc<Table>], _load: bool) -> Fut<'a, ()> {
        Box::pin(self.records.create_tables(tables))
    }

    fn preflight<'a>(&'a self, claim: &'a Claim, tables: &'a [Arc<Table>], _load: bool) -> Fut<'a, Vec<Finding>> {
        Box::pin(async {
            self.records.open(false).await?;
            self.decide(claim).await?;
            self.records.check_tables(tables).await?;
            Ok(Vec::new())
        })
    }

    fn forget<'a>(&'a self, stream: &'a PipelineId, seen: &'a PipelineRecord) -> Fut<'a, ()> {
        Box::pin(self.remove(stream, seen))
    }
}
