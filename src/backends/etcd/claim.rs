//! Reads and changes the records of streams: one transaction each. [`super::ledger`] describes the records, and
//! [`crate::backends::conditional`] decides what changes.

use std::sync::Arc;

use etcd_client::proto::{PbKeyValue, PbRangeResponse, PbTxnOpResponse};
use etcd_client::{Compare, CompareOp, DeleteOptions, GetOptions, Txn, TxnOp, TxnResponse};

use super::connect::Cluster;
use super::layout::Keys;
use super::ledger::{self, Lane, LaneNames, Names, Own, SLOTS, Stream};
use super::sink::Prefix;
use super::writer::EtcdLane;
use crate::backends::conditional::{Claimed, Known, Neighbours};
use crate::error::Result;
use crate::ledger::Takeover;
use crate::model::{Checkpoint, Claim, Layout, StreamId};

/// Reads all records of a stream, at one revision. Returns `None` if there are none.
pub async fn read(cluster: &Cluster, stream: &StreamId) -> Result<Option<Known<Own>>> {
    let attempt = format!("read the record of stream {stream}");
    let names = Names::new(stream);
    let answer = cluster
        .ask(&attempt, |mut live| {
            let lanes = TxnOp::get(names.lanes(), Some(GetOptions::new().with_prefix()));
            let gets = vec![TxnOp::get(names.stream(), None), TxnOp::get(names.base(), None), lanes];
            async move { live.kv.txn(Txn::new().and_then(gets)).await }
        })
        .await?;
    let mut found = ranges(answer).into_iter();
    let mut next = || found.next().unwrap_or_default();
    let (record, base, lanes) = (next().pop(), next().pop(), next());
    names.read(record, base, lanes).map_err(|error| error.during(&attempt))
}

/// Claims a lane. Returns `None` if another process has changed a record since `known` was read. `alone`: for a new
/// stream, the revision at which no other stream wrote to the same keys.
pub async fn claim(
    prefix: &Arc<Prefix>,
    claim: &Claim,
    takeover: &Takeover,
    known: Option<&Known<Own>>,
    alone: Option<i64>,
) -> Result<Option<Claimed<EtcdLane>>> {
    let division = known.map_or(0, |known| known.own.division) + u64::from(takeover.divides);
    let (cluster, lane) = (&prefix.cluster, Names::new(&claim.stream).lane(division, claim.lane));
    let stream = Stream::after(claim, takeover, &cluster.options().prefix, division);
    let txn = transaction(claim, takeover, known, alone, &stream, &lane)?;
    let Some(answer) = write(cluster, &claim.to_string(), txn).await? else { return Ok(None) };
    let rows = ranges(answer).pop().unwrap_or_default();
    let found = Lane::read(&lane, &rows).map_err(|error| error.during(claim))?;
    let (record, positions) = (found.record(), found.checkpoint.clone());
    Ok(Some(Claimed { record, positions, lane: EtcdLane::new(prefix, claim, lane, &found) }))
}

/// Builds the transaction of a claim. It writes the record `stream`, and its last operation reads the keys of `lane`.
fn transaction(
    claim: &Claim,
    takeover: &Takeover,
    known: Option<&Known<Own>>,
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
    let still = |lane: &LaneNames, number| Compare::value(lane.number(), CompareOp::Equal, ledger::text(number));
    let idle = takeover.lane.as_ref().filter(|_| claim.still.is_some());
    compares.extend(idle.map(|found| still(lane, found.number)));
    let mut ops = vec![TxnOp::put(names.stream(), ledger::json(stream)?, None)];
    let mut start = Checkpoint::default();
    if let Some(known) = known {
        let lanes = &known.record.lanes;
        start = lanes.get(usize::from(claim.lane)).map(|lane| lane.checkpoint.clone()).unwrap_or_default();
        if takeover.divides {
            for (number, lane) in (0..).zip(lanes).filter(|(_, lane)| lane.epoch > 0) {
                compares.push(still(&names.lane(known.own.division, number), lane.number));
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

/// Runs a transaction. Returns `None` if its conditions did not hold.
async fn write(cluster: &Cluster, attempt: &str, txn: Txn) -> Result<Option<TxnResponse>> {
    let answer = cluster.once(attempt, |mut live| async move { live.kv.txn(txn).await }).await?;
    let answer = answer.map_err(|error| cluster.fault(attempt, &error))?;
    Ok(answer.succeeded().then_some(answer))
}

/// Finds the other streams that write some of the same keys as `stream`. [`Neighbours::proof`] is the revision of this
/// read.
pub async fn neighbours(cluster: &Cluster, stream: &StreamId) -> Result<Neighbours<i64>> {
    let attempt = "read the records of all streams";
    let answer = cluster
        .ask(
            attempt,
            |mut live| async move { live.kv.get(ledger::streams(), Some(GetOptions::new().with_prefix())).await },
        )
        .await?;
    let proof = answer.header().map_or(0, etcd_client::ResponseHeader::revision);
    let (options, ours) = (cluster.options(), Names::new(stream).stream());
    let here = span(options.layout, &options.prefix);
    let mut streams = Vec::new();
    let marks = Names::new(&StreamId::new("!")).stream();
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

/// Returns the first stored key of a prefix, and the end (exclusive) of its keys.
fn span(layout: Layout, prefix: &str) -> (Vec<u8>, Vec<u8>) {
    let keys = Keys::new(layout, prefix.as_bytes());
    (keys.first(b""), keys.end(b""))
}

/// Raises the heartbeat counter of a lane.
pub async fn beat(cluster: &Cluster, stream: &StreamId, lane: u16, known: &Known<Own>) -> Result<()> {
    let Some(found) = known.record.lanes.get(usize::from(lane)) else { return Ok(()) };
    let names = Names::new(stream).lane(known.own.division, lane);
    let txn = Txn::new()
        .when([Compare::value(names.epoch(), CompareOp::Equal, ledger::text(found.epoch))])
        .and_then([TxnOp::put(names.beat(), format!("{} {}", found.epoch, found.beat + 1), None)]);
    write(cluster, &format!("send a heartbeat for lane {lane} of stream {stream}"), txn).await.map(drop)
}

/// Deletes the records of a stream. Returns false if the stream was claimed since `known` was read.
pub async fn forget(cluster: &Cluster, stream: &StreamId, known: &Known<Own>) -> Result<bool> {
    let names = Names::new(stream);
    let lanes = TxnOp::delete(names.lanes(), Some(DeleteOptions::new().with_prefix()));
    let txn = Txn::new()
        .when([Compare::mod_revision(names.stream(), CompareOp::Equal, known.own.revision)])
        .and_then([TxnOp::delete(names.stream(), None), TxnOp::delete(names.base(), None), lanes]);
    Ok(write(cluster, &format!("forget stream {stream}"), txn).await?.is_some())
}

/// Returns the rows that each read of a transaction has found.
pub(super) fn ranges(answer: TxnResponse) -> Vec<Vec<PbKeyValue>> {
    let range = |part: PbTxnOpResponse| match part {
        PbTxnOpResponse::ResponseRange(PbRangeResponse { kvs, .. }) => Some(kvs),
        _ => None,
    };
    answer.0.responses.into_iter().filter_map(|part| part.response.and_then(range)).collect()
}
