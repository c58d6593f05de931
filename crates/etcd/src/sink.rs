//! The control side of a destination: reads and changes the records of pipelines, in one transaction each.
//! [`driftless_core::conditional_sink`] decides how a record must change.
//!
//! Nothing is created before the first claim: a prefix needs no preparation, and etcd has no tables. A commit writes
//! data and positions in one transaction; `super::checkpoint_records` describes the conditions of that transaction. If
//! a source transaction is larger than the cluster accepts, several commits write it, each with its position.

use std::sync::Arc;

use driftless_core::conditional_sink::{
    CheckpointStore, ClaimedLane, ConditionalSink, DestinationKeyspace, NeighbourPipelines,
    StoredPipelineRecords,
};
use driftless_core::control_record::{ControlRecord, ControlRecordStore};
use driftless_core::convert::ItemSizeLimit;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::lane_ownership::LaneTakeover;
use driftless_core::model::earlier_formats::is_mark;
use driftless_core::model::{
    DataLayout, LaneClaim, PipelineId, PipelineRecord, SourceTable, versioned_document,
};
use driftless_core::sink::CommitLimits;
use driftless_core::source::BoxedFuture;
use driftless_lifecycle::SiteRecord;
use etcd_client::{Compare, CompareOp, DeleteOptions, GetOptions, Txn, TxnOp};

use crate::checkpoint_records::{
    EtcdLaneRecord, EtcdLedgerFields, LaneRecordKeys, PipelineRecordKeys, SLOTS, {self},
};
use crate::connect::EtcdCluster;
use crate::format_1;
use crate::key_codec::{EtcdKeyCodec, overlap, span};
use crate::lane_writer::EtcdLaneWriter;
use crate::lease_grants::LeaseGrantCache;
use crate::lease_repair::LeaseRepairRaftTerm;
use crate::read_rows::ranges;
use crate::transaction_limits::{MeasuredTransactionLimits, limits};

/// The control side of a destination: one prefix of a cluster.
pub type EtcdSink = ConditionalSink<EtcdDestinationPrefix>;

/// One prefix of a cluster, and what the writers of all its lanes share.
pub struct EtcdDestinationPrefix {
    pub(crate) cluster: EtcdCluster,
    pub(crate) keys: EtcdKeyCodec,
    pub(crate) grants: LeaseGrantCache,
    pub(crate) measured: MeasuredTransactionLimits,
    pub(crate) repaired: LeaseRepairRaftTerm,
}

impl From<&EtcdCluster> for EtcdDestinationPrefix {
    fn from(cluster: &EtcdCluster) -> Self {
        let options = cluster.options();
        Self {
            cluster: cluster.clone(),
            keys: EtcdKeyCodec::new(options.layout, options.prefix.as_bytes()),
            grants: LeaseGrantCache::new(cluster),
            measured: MeasuredTransactionLimits::new(options),
            repaired: LeaseRepairRaftTerm::default(),
        }
    }
}

impl EtcdDestinationPrefix {
    /// Returns the size of the largest item that the cluster accepts, as far as it is known.
    pub fn largest(&self) -> ItemSizeLimit {
        self.measured.largest.clone()
    }

    /// Fails if this prefix shares keys with another one that is live, as `/a` does with `/a/`. The guard reads only
    /// the control record of this prefix.
    async fn refuse_promoted_overlap(&self) -> Result<()> {
        let options = self.cluster.options();
        let root = checkpoint_records::control("");
        let txn = get_prefixes([root.clone(), format_1::mark_key("")]);
        let answer = self
            .cluster
            .ask("read the control records", |live| live.txn(txn.clone()));

        for row in ranges(answer.await?).concat() {
            let (other, text) = match row.key.strip_prefix(&root[..]) {
                Some(prefix) => (
                    String::from_utf8_lossy(prefix).into_owned(),
                    String::from_utf8_lossy(&row.value).into_owned(),
                ),
                None => format_1::read_mark(&row)?,
            };
            if other != options.prefix
                && overlap(
                    &span(options.layout, &options.prefix),
                    &span(options.layout, &other),
                )
                && SiteRecord::of(&ControlRecord::decode(&text)?)?
                    .is_some_and(|record| record.is_primary())
            {
                let what = format!(
                    "it shares keys with prefix {other:?}, which was promoted; choose another `prefix`"
                );
                return Err(Error::new(ErrorKind::Live, what)
                    .during(format!("write under prefix {:?}", options.prefix)));
            }
        }
        Ok(())
    }
}

impl CheckpointStore for EtcdDestinationPrefix {
    type Own = EtcdLedgerFields;
    type Proof = i64;
    type Lane = EtcdLaneWriter;

    fn target(&self) -> DestinationKeyspace<'_> {
        let options = self.cluster.options();
        let name = &options.prefix;
        let layout = options.layout;
        let pipeline = &options.pipeline;
        DestinationKeyspace {
            name,
            noun: "prefix",
            key: "prefix",
            layout,
            pipeline,
        }
    }

    fn limits(&self) -> CommitLimits {
        let options = self.cluster.options();
        limits(
            self.measured.max_txn(),
            options.layout,
            options.prefix.len(),
            options.max_message,
        )
    }

    async fn open(&self, create: bool) -> Result<()> {
        self.refuse_promoted_overlap().await?;
        if create {
            self.measured.learn(&self.cluster).await
        } else {
            Ok(())
        }
    }

    async fn read(
        &self,
        pipeline: &PipelineId,
    ) -> Result<Option<StoredPipelineRecords<EtcdLedgerFields>>> {
        let attempt = format!("read the record of pipeline {pipeline}");
        let names = PipelineRecordKeys::new(pipeline);
        let lanes = TxnOp::get(names.lanes(), Some(GetOptions::new().with_prefix()));
        let txn = Txn::new().and_then([
            TxnOp::get(names.pipeline(), None),
            lanes,
            TxnOp::get(format_1::manifest_key(&names), None),
            TxnOp::get(format_1::base_key(&names), None),
        ]);
        let answer = self
            .cluster
            .ask(&attempt, |live| live.txn(txn.clone()))
            .await?;
        let mut found = ranges(answer).into_iter();
        let mut next = || found.next().unwrap_or_default();
        let manifest = next().pop();
        let lanes = next();
        let stored = match (manifest, next().pop()) {
            (Some(manifest), _) => names.read(&manifest, &lanes),
            (None, Some(manifest)) => format_1::read(&manifest, next().first())
                .and_then(|record| names.read_lanes(record, &manifest, &lanes)),
            (None, None) => return Ok(None),
        };
        stored.map(Some).map_err(|error| error.during(&attempt))
    }

    async fn neighbours(&self, pipeline: &PipelineId) -> Result<NeighbourPipelines<i64>> {
        let attempt = "read the records of all pipelines";
        let roots = [checkpoint_records::pipelines(), format_1::streams()];
        let txn = get_prefixes(roots.clone());
        let asked = self.cluster.ask(attempt, |live| live.txn(txn.clone()));
        let answer = asked.await?;
        let proof = answer
            .header()
            .map_or(0, etcd_client::ResponseHeader::revision);
        let options = self.cluster.options();
        let ours = PipelineRecordKeys::new(pipeline).name;
        let marks = format_1::mark_key("");
        let here = span(options.layout, &options.prefix);
        let mut pipelines = Vec::new();

        for row in ranges(answer).concat() {
            let name = roots
                .iter()
                .find_map(|root| row.key.strip_prefix(&root[..]))
                .unwrap_or_default();
            if name == ours.as_bytes() || row.key.starts_with(&marks) {
                continue;
            }
            let other =
                PipelineRecord::from_manifest(&row.value).map_err(|error| error.during(attempt))?;
            let layout = if other.scope.layout.starts_with("raw ") {
                DataLayout::Raw
            } else {
                DataLayout::Cluster
            };
            if overlap(&here, &span(layout, &other.target)) {
                pipelines.push((
                    percent_encoding::percent_decode(name)
                        .decode_utf8_lossy()
                        .into_owned(),
                    other.foreign,
                ));
            }
        }
        Ok(NeighbourPipelines { pipelines, proof })
    }

    /// Always false: the checkpoint is in the same cluster as the data, so both are lost together.
    fn is_replaced(&self, _: &EtcdLedgerFields) -> bool {
        false
    }

    /// Claims a lane in one transaction. For a new pipeline, `alone` is the revision at which driftless checked that no
    /// other pipeline writes to the same keys. Returns `None` if any pipeline was created or claimed after that check.
    async fn claim(
        self: &Arc<Self>,
        claim: &LaneClaim,
        takeover: LaneTakeover,
        known: Option<StoredPipelineRecords<EtcdLedgerFields>>,
        alone: Option<i64>,
    ) -> Result<Option<ClaimedLane<EtcdLaneWriter>>> {
        let lane = PipelineRecordKeys::new(&claim.pipeline).lane(takeover.record.floor, claim.lane);
        let txn = claim_txn(claim, &takeover, known.as_ref(), alone, &lane)?;
        let Some(answer) = self.cluster.write(&claim.to_string(), txn).await? else {
            return Ok(None);
        };
        let rows = ranges(answer).pop().unwrap_or_default();
        let found = EtcdLaneRecord::read(&lane, &rows).map_err(|error| error.during(claim))?;
        let record = found.record();
        let positions = found.checkpoint.clone();
        Ok(Some(ClaimedLane {
            record,
            positions,
            lane: EtcdLaneWriter::new(self, claim, lane, &found),
        }))
    }

    async fn keepalive(
        &self,
        pipeline: &PipelineId,
        lane: u16,
        known: &StoredPipelineRecords<EtcdLedgerFields>,
    ) -> Result<()> {
        let Some(found) = known.record.lanes.get(usize::from(lane)) else {
            return Ok(());
        };
        let names = PipelineRecordKeys::new(pipeline).lane(known.record.floor, lane);
        let txn = Txn::new()
            .when([Compare::value(
                names.epoch(),
                CompareOp::Equal,
                checkpoint_records::text(found.epoch),
            )])
            .and_then([TxnOp::put(
                names.keepalive(),
                format!("{} {}", found.epoch, found.keepalive + 1),
                None,
            )]);
        self.cluster
            .write(
                &format!("send a keepalive for lane {lane} of pipeline {pipeline}"),
                txn,
            )
            .await
            .map(drop)
    }

    async fn forget(
        &self,
        pipeline: &PipelineId,
        known: &StoredPipelineRecords<EtcdLedgerFields>,
    ) -> Result<bool> {
        let names = PipelineRecordKeys::new(pipeline);
        let lanes = TxnOp::delete(names.lanes(), Some(DeleteOptions::new().with_prefix()));
        let mut ops = vec![TxnOp::delete(names.pipeline(), None), lanes];
        ops.extend(format_1::remove(&names));
        let txn = Txn::new()
            .when([is_unchanged(&names, known.own)])
            .and_then(ops);
        Ok(self
            .cluster
            .write(&format!("forget pipeline {pipeline}"), txn)
            .await?
            .is_some())
    }

    async fn create_tables(&self, _: &[Arc<SourceTable>]) -> Result<()> {
        Ok(())
    }

    async fn check_tables(&self, _: &[Arc<SourceTable>]) -> Result<()> {
        Ok(())
    }
}

/// Builds a transaction that reads all keys under each of `prefixes`.
fn get_prefixes(prefixes: [Vec<u8>; 2]) -> Txn {
    let get = |prefix| TxnOp::get(prefix, Some(GetOptions::new().with_prefix()));
    Txn::new().and_then(prefixes.map(get))
}

/// Builds the condition that a manifest is as it was read.
fn is_unchanged(names: &PipelineRecordKeys, read: EtcdLedgerFields) -> Compare {
    let key = if read.is_format_1 {
        format_1::manifest_key(names)
    } else {
        names.pipeline()
    };
    Compare::mod_revision(key, CompareOp::Equal, read.revision)
}

/// Builds the transaction of a claim. It writes the manifest, and its last operation reads the keys of `lane`.
fn claim_txn(
    claim: &LaneClaim,
    takeover: &LaneTakeover,
    known: Option<&StoredPipelineRecords<EtcdLedgerFields>>,
    alone: Option<i64>,

    lane: &LaneRecordKeys,
) -> Result<Txn> {
    let names = PipelineRecordKeys::new(&claim.pipeline);
    let mut compares = vec![match known {
        None => Compare::version(names.pipeline(), CompareOp::Equal, 0),
        Some(known) => is_unchanged(&names, known.own),
    }];
    // This condition holds only if no pipeline was created or claimed after `revision`.
    let unchanged = |revision| {
        Compare::mod_revision(
            checkpoint_records::pipelines(),
            CompareOp::Less,
            revision + 1,
        )
        .with_prefix()
    };
    compares.extend(alone.map(unchanged));
    if let Some((known, number)) = known.zip(claim.seen_commit)
        && known
            .record
            .lanes
            .get(usize::from(claim.lane))
            .is_some_and(|lane| lane.epoch > 0)
    {
        let idle = names.lane(known.record.floor, claim.lane);
        compares.push(Compare::value(
            idle.number(),
            CompareOp::Equal,
            checkpoint_records::text(number),
        ));
    }
    let mut ops = vec![TxnOp::put(
        names.pipeline(),
        takeover.record.manifest(),
        None,
    )];
    if known.is_some_and(|known| known.own.is_format_1) {
        ops.extend(format_1::remove(&names));
    }
    if let Some(known) = known.filter(|_| takeover.resets) {
        let old = [
            &names.lanes()[..],
            format!("{}/", known.record.floor).as_bytes(),
        ]
        .concat();
        ops.push(TxnOp::delete(old, Some(DeleteOptions::new().with_prefix())));
    }
    ops.push(TxnOp::put(
        lane.epoch(),
        checkpoint_records::text(takeover.lane.epoch),
        None,
    ));
    if takeover.creates {
        ops.push(TxnOp::put(lane.number(), checkpoint_records::text(0), None));
        for slot in 0..SLOTS {
            ops.extend(
                checkpoint_records::slot(&takeover.lane.checkpoint, slot)?
                    .map(|value| TxnOp::put(lane.at(slot), value, None)),
            );
        }
    }
    ops.push(TxnOp::get(
        lane.all(),
        Some(GetOptions::new().with_prefix()),
    ));
    Ok(Txn::new().when(compares).and_then(ops))
}

impl ControlRecordStore for EtcdCluster {
    fn load(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(async {
            let prefix = &self.options().prefix;
            let keys = [
                checkpoint_records::control(prefix),
                format_1::mark_key(prefix),
            ];
            let txn = Txn::new().and_then(keys.clone().map(|key| TxnOp::get(key, None)));
            let answer = self.ask("read the control record", |live| live.txn(txn.clone()));

            match ranges(answer.await?).into_iter().flatten().next() {
                None => Ok(None),
                Some(row) if row.key == keys[0] => String::from_utf8(row.value)
                    .map(Some)
                    .map_err(|_| versioned_document::damaged()),
                Some(mark) => Ok(Some(format_1::read_mark(&mark)?.1)),
            }
        })
    }

    fn swap<'a>(&'a self, seen: Option<&'a str>, new: &'a str) -> BoxedFuture<'a, bool> {
        let key = checkpoint_records::control(&self.options().prefix);
        let mut ops = vec![TxnOp::put(key.clone(), new, None)];
        let unchanged = match seen {
            Some(seen) if is_mark(seen) => {
                ops.extend(format_1::remove_mark(&self.options().prefix));
                Compare::version(key, CompareOp::Equal, 0)
            }
            Some(seen) => Compare::value(key, CompareOp::Equal, seen),
            None => Compare::version(key, CompareOp::Equal, 0),
        };
        let txn = Txn::new().when([unchanged]).and_then(ops);
        Box::pin(async { Ok(self.write("write the control record", txn).await?.is_some()) })
    }
}
