//! The control side of a destination: keys under one prefix of a cluster, and our records beside them.
//!
//! Nothing is created before the first claim: a prefix needs no preparation, and etcd has no tables. A commit writes
//! data and positions in one transaction; [`super::ledger`] says what it compares. If a source transaction is larger
//! than the cluster accepts, several commits write it, each with its position.

use std::sync::Arc;

use super::claim;
use super::connect::Cluster;
use super::grant::Grants;
use super::layout::Keys;
use super::lease_repair::RepairedTerm;
use super::ledger::Own;
use super::limits::{MeasuredLimits, limits};
use super::writer::EtcdLane;
use crate::backends::conditional::{Claimed, ConditionalSink, Known, Neighbours, Place, Records};
use crate::convert::Largest;
use crate::error::Result;
use crate::ledger::Takeover;
use crate::model::{Claim, StreamId, Table};
use crate::sink::Limits;

/// The control side of a destination: one prefix of a cluster.
pub type EtcdSink = ConditionalSink<Prefix>;

/// One prefix of a cluster, and what the writers of all its lanes share.
pub struct Prefix {
    pub(super) cluster: Cluster,
    pub(super) keys: Keys,
    pub(super) grants: Grants,
    pub(super) measured: MeasuredLimits,
    pub(super) repaired: RepairedTerm,
}

impl EtcdSink {
    /// Creates the sink for the prefix of this cluster. Connects to nothing yet.
    pub fn new(cluster: &Cluster) -> Self {
        let options = cluster.options();
        Self::over(Prefix {
            cluster: cluster.clone(),
            keys: Keys::new(options.layout, options.prefix.as_bytes()),
            grants: Grants::new(cluster),
            measured: MeasuredLimits::default(),
            repaired: RepairedTerm::default(),
        })
    }

    /// Returns the size of the largest item that the cluster accepts, as far as it is known.
    pub fn largest(&self) -> Largest {
        self.records().measured.largest.clone()
    }

    /// Measures the cluster's limits, as each claim does.
    ///
    /// # Errors
    /// If the cluster does not answer, or takes too few operations in one transaction.
    pub async fn measure(&self) -> Result<()> {
        self.records().open(true).await
    }
}

impl Records for Prefix {
    type Own = Own;
    type Proof = i64;
    type Lane = EtcdLane;

    fn place(&self) -> Place<'_> {
        let options = self.cluster.options();
        let (name, layout, stream) = (&options.prefix, options.layout, &options.stream);
        Place { name, word: "prefix", key: "prefix", layout, stream }
    }

    fn limits(&self) -> Limits {
        let options = self.cluster.options();
        limits(self.measured.max_txn(), options.layout, options.prefix.len(), options.max_message)
    }

    async fn open(&self, create: bool) -> Result<()> {
        if create { self.measured.learn(&self.cluster).await } else { Ok(()) }
    }

    async fn read(&self, stream: &StreamId) -> Result<Option<Known<Own>>> {
        claim::read(&self.cluster, stream).await
    }

    async fn neighbours(&self, stream: &StreamId) -> Result<Neighbours<i64>> {
        claim::neighbours(&self.cluster, stream).await
    }

    /// Always false: the checkpoint is in the same cluster as the data, so both are lost together.
    fn is_replaced(&self, _: &Own) -> bool {
        false
    }

    async fn claim(
        self: &Arc<Self>,
        claim: &Claim,
        takeover: Takeover,
        known: Option<Known<Own>>,
        alone: Option<i64>,
    ) -> Result<Option<Claimed<EtcdLane>>> {
        claim::claim(self, claim, &takeover, known.as_ref(), alone).await
    }

    async fn beat(&self, stream: &StreamId, lane: u16, known: &Known<Own>) -> Result<()> {
        claim::beat(&self.cluster, stream, lane, known).await
    }

    async fn forget(&self, stream: &StreamId, known: &Known<Own>) -> Result<bool> {
        claim::forget(&self.cluster, stream, known).await
    }

    async fn create_tables(&self, _: &[Arc<Table>]) -> Result<()> {
        Ok(())
    }

    async fn check_tables(&self, _: &[Arc<Table>]) -> Result<()> {
        Ok(())
    }
}
