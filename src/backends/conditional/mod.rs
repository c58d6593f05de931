//! The sink of every store that has small transactions with conditions, such as etcd and DynamoDB.
//!
//! A backend implements [`Records`] and [`Lane`]: it reads the records of a stream, and changes them in one
//! transaction. The transaction fails if another process has changed the records in the meantime. This module decides
//! the rest: what a claim changes, which stream may write to a [`Place`], which commit comes next, and when to try
//! again.
//!
//! Invariant: the transaction of a claim fails if another process has changed anything on which [`Takeover`] depends:
//! - the record of the stream, which each claim writes;
//! - the records of the other streams, when a stream begins;
//! - the lane's commit number, if the lane may be taken only from an idle owner;
//! - the epochs and commit numbers of all lanes, if the claim divides the keys among new lanes.
//!
//! After such a failure, the claim reads the records again and decides again.

mod writer;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

pub use self::writer::{Answer, Lane};
use crate::backoff::Backoff;
use crate::error::{Error, Result};
use crate::ledger::{Takeover, refuse_if_claimed};
use crate::model::{Claim, Finding, LaneRecord, Layout, Slice, StreamId, StreamRecord, Table};
use crate::sink::{Limits, Sink, Writer};
use crate::source::Fut;

/// LIMIT: how often a claim or a removal is tried while other processes keep changing the record. After that, the
/// caller must back off.
const TRIES: u32 = 30;
/// LIMIT: the shortest and the longest pause before a retry, after a conflict with another process.
const PAUSES: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(300));

/// The part of a store to which a sink writes: a table, or the keys under a prefix.
#[derive(Clone, Copy, Debug)]
pub struct Place<'a> {
    /// The name of the table, or the prefix.
    pub name: &'a str,
    /// What messages call this part of the store: `table` or `prefix`.
    pub word: &'static str,
    /// The configuration key that sets `name`.
    pub key: &'static str,
    /// The layout of the items in this table or prefix.
    pub layout: Layout,
    /// The name of the stream that this sink's pipeline writes.
    pub stream: &'a str,
}

/// What a store has recorded about a stream.
pub struct Known<O> {
    /// The stream's record, in the form that is the same for all backends.
    pub record: StreamRecord,
    /// The name of the [`Place`] to which the stream writes.
    pub place: String,
    /// The highest epoch of any lane before the lane count last changed. See [`Takeover::floor`].
    pub floor: u64,
    /// Data that only this backend needs, for example to detect a change of the record.
    pub own: O,
}

/// The other streams that write to the same table or prefix.
pub struct Neighbours<P> {
    /// The name of each stream, and whether it began with `force`.
    pub streams: Vec<(String, bool)>,
    /// The version of this list. The first claim of a stream compares it, and fails if another stream has begun since.
    pub proof: P,
}

/// The records of streams in a store, and the transactions that change them.
pub trait Records: Send + Sync + 'static {
    /// The backend-specific part of a stream's record. See [`Known::own`].
    type Own: Send + Sync;
    /// The version of a list of streams. See [`Neighbours::proof`].
    type Proof: Send + Sync;
    /// Sends the commits of one lane.
    type Lane: Lane;

    /// Returns the table or prefix to which this sink writes.
    fn place(&self) -> Place<'_>;

    /// See [`Sink::limits`].
    fn limits(&self) -> Limits;

    /// Prepares a claim. Creates missing tables only if `create` is set.
    fn open(&self, create: bool) -> impl Future<Output = Result<()>> + Send;

    /// Reads everything that is recorded about `stream`; `None` if there is nothing.
    fn read(&self, stream: &StreamId) -> impl Future<Output = Result<Option<Known<Self::Own>>>> + Send;

    /// Finds the other streams that write to the same table or prefix as `stream`.
    fn neighbours(&self, stream: &StreamId) -> impl Future<Output = Result<Neighbours<Self::Proof>>> + Send;

    /// Returns whether the stream's data is gone from the store, while its checkpoint still exists.
    fn is_replaced(&self, own: &Self::Own) -> bool;

    /// Claims a lane: applies `takeover` to the records, in one transaction. `known` holds the records as they were
    /// read. `proof` is set for a new stream, unless it begins with `force`. Returns the claimed lane, or `None` if
    /// another process has changed a record since it was read.
    fn claim(
        self: &Arc<Self>,
        claim: &Claim,
        takeover: Takeover,
        known: Option<Known<Self::Own>>,
        proof: Option<Self::Proof>,
    ) -> impl Future<Output = Result<Option<Claimed<Self::Lane>>>> + Send;

    /// Raises the heartbeat counter of the lane `lane`. `known` has the lane's record.
    fn beat(&self, stream: &StreamId, lane: u16, known: &Known<Self::Own>) -> impl Future<Output = Result<()>> + Send;

    /// Deletes the records of `stream`. Returns false if another process has claimed it since `known` was read.
    fn forget(&self, stream: &StreamId, known: &Known<Self::Own>) -> impl Future<Output = Result<bool>> + Send;

    /// See [`Sink::prepare`].
    fn create_tables(&self, tables: &[Arc<Table>]) -> impl Future<Output = Result<()>> + Send;

    /// Fails if [`Records::create_tables`] would refuse one of the tables. Changes nothing.
    fn check_tables(&self, tables: &[Arc<Table>]) -> impl Future<Output = Result<()>> + Send;
}

/// A lane that was just claimed.
pub struct Claimed<L: Lane> {
    /// The lane's record after the claim.
    pub record: LaneRecord,
    /// Where the lane's positions are stored.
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
    pub fn over(records: R) -> Self {
        Self { records: Arc::new(records) }
    }

    /// Returns the records of this sink.
    pub fn records(&self) -> &R {
        &self.records
    }

    /// Reads the stream's record and decides what `claim` will change. Writes nothing.
    async fn decide(&self, claim: &Claim) -> Result<(Takeover, Option<Known<R::Own>>, Option<R::Proof>)> {
        let known = self.records.read(&claim.stream).await?;
        let Some(found) = &known else {
            let takeover = Takeover::of(claim, None, false)?;
            let proof = if claim.foreign { None } else { Some(self.refuse_neighbours(claim).await?) };
            return Ok((takeover, None, proof));
        };
        let place = self.records.place();
        if found.place != place.name {
            return Err(Error::config(format!(
                "{claim}: the stream began with {} {:?}, and is now configured with {:?}; change `{}` back, or give \
                 this pipeline another name",
                place.word, found.place, place.name, place.key
            )));
        }
        let takeover = Takeover::of(claim, Some((&found.record, found.floor)), self.records.is_replaced(&found.own))?;
        Ok((takeover, known, None))
    }

    /// Fails if another stream writes to the same table or prefix. Allows siblings: see [`Slice::are_siblings`].
    async fn refuse_neighbours(&self, claim: &Claim) -> Result<R::Proof> {
        let found = self.records.neighbours(&claim.stream).await?;
        let Place { name, word, .. } = self.records.place();
        match found.streams.iter().find(|(other, _)| !Slice::are_siblings(other, claim.stream.as_str())) {
            None => Ok(found.proof),
            Some((other, _)) => Err(Error::config(format!(
                "{claim}: {word} {name:?} belongs to stream {other}; give this pipeline that name, or another {word}"
            ))),
        }
    }

    async fn take(&self, claim: &Claim) -> Result<(LaneRecord, Box<dyn Writer>)> {
        self.records.open(true).await?;
        let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
        for _ in 0..TRIES {
            let (takeover, known, proof) = self.decide(claim).await?;
            if let Some(claimed) = self.records.claim(claim, takeover, known, proof).await? {
                return Ok((claimed.record.clone(), writer::start(&self.records, claim, claimed)));
            }
            backoff.wait().await;
        }
        Err(Error::transient(format!("{claim}: other processes keep changing the record of the stream")))
    }

    async fn remove(&self, stream: &StreamId, seen: &StreamRecord) -> Result<()> {
        let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
        for _ in 0..TRIES {
            let Some(known) = self.records.read(stream).await? else { return Ok(()) };
            refuse_if_claimed(stream, seen, &known.record)?;
            if self.records.forget(stream, &known).await? {
                return Ok(());
            }
            backoff.wait().await;
        }
        Err(Error::transient(format!("forget stream {stream}: other processes keep claiming it")))
    }
}

impl<R: Records> Sink for ConditionalSink<R> {
    crate::without!(attach_source, lost, settle);

    fn limits(&self) -> Limits {
        self.records.limits()
    }

    fn inspect<'a>(&'a self, stream: &'a StreamId) -> Fut<'a, Option<StreamRecord>> {
        Box::pin(async {
            let place = self.records.place();
            let Some(known) = self.records.read(stream).await? else { return Ok(None) };
            // If the pipeline's own stream writes to another table or prefix, its record does not belong to this
            // destination. The record of any other stream is always returned: `restore` may have begun that stream, and
            // `--force` must be able to remove its record.
            if stream.as_str() == place.stream && known.place != place.name {
                return Ok(None);
            }
            let mut record = known.record;
            if place.layout == Layout::Raw && !record.foreign {
                // Another stream that began with `force` may have written to the same table or prefix.
                record.foreign = self.records.neighbours(stream).await?.streams.iter().any(|(_, forced)| *forced);
            }
            Ok(Some(record))
        })
    }

    fn claim<'a>(&'a self, claim: &'a Claim) -> Fut<'a, (LaneRecord, Box<dyn Writer>)> {
        Box::pin(self.take(claim))
    }

    fn beat<'a>(&'a self, stream: &'a StreamId, lane: u16, epoch: u64) -> Fut<'a, ()> {
        Box::pin(async move {
            let known = self.records.read(stream).await?;
            let is_ours =
                |known: &Known<_>| known.record.lanes.get(usize::from(lane)).is_some_and(|lane| lane.epoch == epoch);
            match known.filter(is_ours) {
                Some(known) => self.records.beat(stream, lane, &known).await,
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

    fn forget<'a>(&'a self, stream: &'a StreamId, seen: &'a StreamRecord) -> Fut<'a, ()> {
        Box::pin(self.remove(stream, seen))
    }
}
