//! The control side of a destination: reads and changes the records of streams, in one transaction each.
//! [`driftless_core::conditional`] decides how a record must change.
//!
//! Nothing is created before the first claim: a prefix needs no preparation, and etcd has no tables. A commit writes
//! data and positions in one transaction; [`super::ledger`] describes the conditions of that transaction. If a source
//! transaction is larger than the cluster accepts, several commits write it, each with its position.

mod writer;

use std::sync::Arc;

use driftless_core::conditional::{Claimed, ConditionalSink, Neighbours, Records, StoredStream, Target};
use driftless_core::convert::Largest;
use driftless_core::error::Result;
use driftless_core::ledger::Takeover;
use driftless_core::model::{Checkpoint, Claim, Layout, PipelineId, Table};
use driftless_core::sink::Limits;
use etcd_client::{Compare, CompareOp, DeleteOptions, GetOptions, Txn, TxnOp};

use crate::connect::Cluster;
use crate::grant::Grants;
use crate::layout::Keys;
use crate::lease_repair::RepairedTerm;
use crate::ledger::{
    Lane, LaneNames, Names, Own, SLOTS, Stream, {self},
};
use crate::limits::{MeasuredLimits, limits};
use crate::read::ranges;
use crate::sink::writer::EtcdLane;

/// The control side of a destination: one prefix of a cluster.
pub type EtcdSink = ConditionalSink<Prefix>;

/// One prefix of a cluster, and what the writers of all its lanes share.
pub struct Prefix {
    pub(crate) cluster: Cluster,
    pub(crate) keys: Keys,
    pub(crate) grants: Grants,
    pub(crate) measured: MeasuredLimits,
    pub(crate) repaired: RepairedTerm,
}

impl From<&Cluster> for Prefix {
    fn from(cluster: &Cluster) -> Self {
        let options = cluster.options();
        Self {
            cluster: cluster.clone(),
            keys: Keys::new(options.layout, options.prefix.as_bytes()),
            grants: Grants::new(cluster),
            measured: MeasuredLimits::new(options),
            repaired: RepairedTerm::default(),
        }
    }
}

impl Prefix {
    /// Returns the size of the largest item that the cluster accepts, as far as it is known.
    pub fn largest(&self) -> Largest {
        self.measured.largest.clone()
    }
}

impl Records for Prefix {
    type Own = Own;
    type Proof = i64;
    type Lane = EtcdLane;

    fn target(&self) -> Target<'_> {
        let options = self.cluster.options();
        let (name, layout, stream) = (&options.prefix, options.layout, &options.stream);
        Target { name, noun: "prefix", key: "prefix", layout, stream }
    }

    fn limits(&self) -> Limits {
        let options = self.cluster.options();
        limits(self.measured.max_txn(), options.layout, options.prefix.len(), options.max_message)
    }

    async fn open(&self, create: bool) -> Result<()> {
        if create { self.measured.learn(&self.cluster).await } else { Ok(()) }
    }

    async fn read(&self, stream: &PipelineId) -> Result<Option<StoredStream<Own>>> {
        let attempt = format!("read the record of pipeline {stream}");
        let names = Names::new(stream);
        let lanes = TxnOp::get(names.lanes(), Some(GetOptions::new().with_prefix()));
        let txn = Txn::new().and_then([TxnOp::get(names.stream(), None), TxnOp::get(names.base(), None), lanes]);
        let answer = self.cluster.ask(&attempt, |live| live.txn(txn.clone())).await?;
        let mut found = ranges(answer).into_iter();
        let mut next = || found.next().unwrap_or_default();
        let (record, base, lanes) = (next().pop(), next().pop(), next());
        names.read(record, base, lanes).map_err(|error| error.during(&attempt))
    }

    async fn neighbours(&self, stream: &PipelineId) -> Result<Neighbours<i64>> {
        let attempt = "read the records of all pipelines";
        let asked = self.cluster.ask(attempt, |live| live.get(ledger::streams(), GetOptions::new().with_prefix()));
        let answer = asked.await?;
        let proof = answer.header().map_or(0, etcd_client::ResponseHeader::revision);
        let (options, ours) = (self.cluster.options(), Names::new(stream).stream());
        let here = span(options.layout, &options.prefix);
        let mut streams = Vec::new();
        let marks = Names::new(&PipelineId::new("!")).stream();
        for row in answer.0.kvs.iter().filter(|row| row.key != ours && !row.key.starts_with(&marks)) {
            let other = ledger::read_stream(&row.value).map_err(|error| error.during(attempt))?;
            let layout = if other.layout.starts_with("raw ") { Layout::Raw } else { Layout::Teleport };
            let there = span(layout, &other.prefix);
            let before = |end: &[u8], first: &[u8]| end != b"\0" && end <= first;
            if !before(&here.1, &there.0) && !before(&there.1, &here.0) {
                let name = row.key.strip_prefix(&ledger::streams()[..]).unwrap_or_default();
                streams.push((percent_encoding::percent_decode(name).decode_utf8_lossy().into_owned(), other.foreign));
            }
        }
        Ok(Neighbours { streams, proof })
    }

    /// Always false: the checkpoint is in the same cluster as the data, so both are lost together.
    fn is_replaced(&self, _: &Own) -> bool {
        false
    }

    /// Claims a lane in one transaction. For a new stream, `alone` is the revision at which driftless checked that no
    /// other stream writes to the same keys. Returns `None` if any stream was created or claimed after that check.
    async fn claim(
        self: &Arc<Self>,
        claim: &Claim,
        takeover: Takeover,
        known: Option<StoredStream<Own>>,
        alone: Option<i64>,
    ) -> Result<Option<Claimed<EtcdLane>>> {
        let division = known.as_ref().map_or(0, |known| known.own.division) + u64::from(takeover.divides);
        let lane = Names::new(&claim.stream).lane(division, claim.lane);
        let stream = Stream::after(claim, &takeover, &self.cluster.options().prefix, division);
        let txn = claim_txn(claim, &takeover, known.as_ref(), alone, &stream, &lane)?;
        let Some(answer) = self.cluster.write(&claim.to_string(), txn).await? else { return Ok(None) };
        let rows = ranges(answer).pop().unwrap_or_default();
        let found = Lane::read(&lane, &rows).map_err(|error| error.during(claim))?;
        let (record, positions) = (found.record(), found.checkpoint.clone());
        Ok(Some(Claimed { record, positions, lane: EtcdLane::new(self, claim, lane, &found) }))
    }

    async fn heartbeat(&self, stream: &PipelineId, lane: u16, known: &StoredStream<Own>) -> Result<()> {
        let Some(found) = known.record.lanes.get(usize::from(lane)) else { return Ok(()) };
        let names = Names::new(stream).lane(known.own.division, lane);
        let txn = Txn::new()
            .when([Compare::value(names.epoch(), CompareOp::Equal, ledger::text(found.epoch))])
            .and_then([TxnOp::put(names.heartbeat(), format!("{} {}", found.epoch, found.heartbeat + 1), None)]);
        self.cluster.write(&format!("send a heartbeat for lane {lane} of pipeline {stream}"), txn).await.map(drop)
    }

    async fn forget(&self, stream: &PipelineId, known: &StoredStream<Own>) -> Result<bool> {
        let names = Names::new(stream);
        let lanes = TxnOp::delete(names.lanes(), Some(DeleteOptions::new().with_prefix()));
        let txn = Txn::new()
            .when([Compare::mod_revision(names.stream(), CompareOp::Equal, known.own.revision)])
            .and_then([TxnOp::delete(names.stream(), None), TxnOp::delete(names.base(), None), lanes]);
        Ok(self.cluster.write(&format!("forget pipeline {stream}"), txn).await?.is_some())
    }

    async fn create_tables(&self, _: &[Arc<Table>]) -> Result<()> {
        Ok(())
    }

    async fn check_tables(&self, _: &[Arc<Table>]) -> Result<()> {
        Ok(())
    }
}

/// Builds the transaction of a claim. It writes the record `stream`, and its last operation reads the keys of `lane`.
fn claim_txn(
    claim: &Claim,
    takeover: &Takeover,
    known: Option<&StoredStream<Own>>,
    alone: Option<i64>,
    stream: &Stream,
    lane: &LaneNames,
) -> Result<Txn> {
    let names = Names::new(&claim.stream);
    let mut compares = vec![match known {
        None => Compare::version(names.stream(), CompareOp::Equal, 0),
        Some(known) => Compare::mod_revision(names.stream(), CompareOp::Equal, known.own.revision),
    }];
    // This condition holds only if no stream was created or claimed after `revision`.
    let unchanged = |revision| Compare::mod_revision(ledger::streams(), CompareOp::Less, revision + 1).with_prefix();
    compares.extend(alone.map(unchanged));
    let is_at = |lane: &LaneNames, number| Compare::value(lane.number(), CompareOp::Equal, ledger::text(number));
    let idle = takeover.lane.as_ref().filter(|_| claim.seen_commit.is_some());
    compares.extend(idle.map(|found| is_at(lane, found.number)));
    let mut ops = vec![TxnOp::put(names.stream(), ledger::json(stream)?, None)];
    let mut start = Checkpoint::default();
    if let Some(known) = known {
        let lanes = &known.record.lanes;
        start = lanes.get(usize::from(claim.lane)).map(|lane| lane.checkpoint.clone()).unwrap_or_default();
        if takeover.divides {
            for (number, lane) in (0..).zip(lanes).filter(|(_, lane)| lane.epoch > 0) {
                compares.push(is_at(&names.lane(known.own.division, number), lane.number));
            }
            start = known.record.frontier();
            ops.push(TxnOp::put(names.base(), ledger::whole(&start)?, None));
            let old = [&names.lanes()[..], format!("{}/", known.own.division).as_bytes()].concat();
            ops.push(TxnOp::delete(old, Some(DeleteOptions::new().with_prefix())));
        }
    }
    ops.push(TxnOp::put(lane.epoch(), ledger::text(takeover.epoch), None));
    if takeover.lane.is_none() {
        ops.push(TxnOp::put(lane.number(), ledger::text(0), None));
        for slot in 0..SLOTS {
            ops.extend(ledger::slot(&start, slot)?.map(|value| TxnOp::put(lane.at(slot), value, None)));
        }
    }
    ops.push(TxnOp::get(lane.all(), Some(GetOptions::new().with_prefix())));
    Ok(Txn::new().when(compares).and_then(ops))
}

/// Returns the first stored key of a prefix, and the end (exclusive) of its keys.
fn span(layout: Layout, prefix: &str) -> (Vec<u8>, Vec<u8>) {
    let keys = Keys::new(layout, prefix.as_bytes());
    (keys.first(b""), keys.end(b""))
}
