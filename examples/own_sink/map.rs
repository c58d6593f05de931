//! A sink in memory. Its one lock stands for a transaction: rows and checkpoint change together, or not at all.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::lane_ownership::{self, CommitSequenceState, LaneTakeover};
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangeSelection, LaneClaim, LaneCommit, LaneRecord, PipelineId,
    PipelineRecord, Position, SourceTable,
};
use driftless_core::row_store::{RowStore, ScanRange};
use driftless_core::sink::{CommitLimits, Sink, SinkWriter};
use driftless_core::source::BoxedFuture;
use parking_lot::Mutex;

/// Takes the key of each change, and its body unless it is a delete.
type OnChange = dyn Fn(&[u8], Option<&[u8]>) + Send + Sync;

#[derive(Clone)]
pub struct Map(pub Arc<Mutex<Data>>);

pub struct Data {
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    records: BTreeMap<PipelineId, PipelineRecord>,
    on_change: Box<OnChange>,
}

impl Data {
    pub fn write(&mut self, key: &[u8], body: Option<&[u8]>) {
        match body {
            Some(body) => self.rows.insert(key.to_vec(), body.to_vec()),
            None => self.rows.remove(key),
        };
        (self.on_change)(key, body);
    }

    /// The ledger decides who may claim a lane. A sink only stores its decision.
    fn claim(&mut self, claim: &LaneClaim) -> Result<LaneRecord> {
        let known = self.records.get(&claim.pipeline);
        if known.is_none() {
            lane_ownership::refuse_neighbours(
                claim,
                "the map",
                self.records.keys().map(PipelineId::as_str),
            )?;
        }
        let LaneTakeover { record, lane, .. } = LaneTakeover::of(claim, "", known, false)?;
        self.records.insert(claim.pipeline.clone(), record);
        Ok(lane)
    }
}

impl Map {
    pub fn new(on_change: impl Fn(&[u8], Option<&[u8]>) + Send + Sync + 'static) -> Self {
        Self(Arc::new(Mutex::new(Data {
            rows: BTreeMap::new(),
            records: BTreeMap::new(),
            on_change: Box::new(on_change),
        })))
    }
}

impl Sink for Map {
    fn limits(&self) -> CommitLimits {
        CommitLimits {
            changes: 10_000,
            bytes: 4 << 20,
            stage: false,
            in_flight: 1,
        }
    }

    fn inspect<'a>(&'a self, pipeline: &'a PipelineId) -> BoxedFuture<'a, Option<PipelineRecord>> {
        Box::pin(async { Ok(self.0.lock().records.get(pipeline).cloned()) })
    }

    fn claim<'a>(
        &'a self,
        claim: &'a LaneClaim,
    ) -> BoxedFuture<'a, (LaneRecord, Box<dyn SinkWriter>)> {
        Box::pin(async {
            let lane = self.0.lock().claim(claim)?;
            let writer = MapWriter {
                map: self.clone(),
                claim: claim.clone(),
                epoch: lane.epoch,
                sent: lane.number,
            };
            Ok((lane, Box::new(writer) as Box<dyn SinkWriter>))
        })
    }

    fn forget<'a>(
        &'a self,
        pipeline: &'a PipelineId,
        seen: &'a PipelineRecord,
    ) -> BoxedFuture<'a, ()> {
        Box::pin(async {
            let mut data = self.0.lock();
            if let Some(now) = data.records.get(pipeline) {
                lane_ownership::refuse_if_claimed(pipeline, seen, now)?;
            }
            data.records.remove(pipeline);
            Ok(())
        })
    }
}

struct MapWriter {
    map: Map,
    claim: LaneClaim,
    epoch: u64,
    sent: u64,
}

impl MapWriter {
    fn apply(&self, commit: &LaneCommit) -> Result<()> {
        let mut data = self.map.0.lock();
        let record = data.records.get_mut(&self.claim.pipeline);
        let lane = record.and_then(|record| record.lanes.get_mut(usize::from(self.claim.lane)));
        let lane = lane
            .filter(|lane| lane.epoch == self.epoch)
            .ok_or_else(|| Error::fenced("the lane has another owner"))?;
        if CommitSequenceState::of(lane.number, commit.number, self.sent)?
            == CommitSequenceState::Landed
        {
            return Ok(());
        }
        if commit.changes.iter().any(|row| row.op == ChangeOp::Patch) {
            return Err(Error::rejected(
                "cannot apply a part of a row, as PostgreSQL sends for large values",
            ));
        }
        lane.number = commit.number;
        lane.checkpoint
            .retain(|partition| !commit.forget.contains(partition));
        lane.checkpoint.merge(&commit.upto);
        for row in commit.changes.iter() {
            match row.op {
                ChangeOp::Clear => std::mem::take(&mut data.rows)
                    .keys()
                    .for_each(|key| data.write(key, None)),
                op => data.write(row.key, (op == ChangeOp::Put).then_some(row.body)),
            }
        }
        Ok(())
    }
}

impl SinkWriter for MapWriter {
    fn stage<'a>(&'a mut self, _: &'a Arc<ChangeSelection>) -> BoxedFuture<'a, ()> {
        Box::pin(ready(Err(Error::bug(
            "cannot stage changes: `limits` says so",
        ))))
    }

    fn commit(&mut self, commit: Arc<LaneCommit>) -> BoxedFuture<'static, ()> {
        self.sent = self.sent.max(commit.number);
        Box::pin(ready(self.apply(&commit)))
    }
}

/// The one table of a key-value store.
pub fn table() -> Arc<SourceTable> {
    Arc::new(SourceTable {
        name: String::new(),
        shape: Vec::new(),
    })
}

/// With these reads, driftless verifies the sink, and repairs it after a gap.
impl RowStore for Map {
    fn tables(&self) -> BoxedFuture<'_, Vec<Arc<SourceTable>>> {
        Box::pin(ready(Ok(vec![table()])))
    }

    fn ranges(&self, _: usize) -> BoxedFuture<'_, Vec<ScanRange>> {
        Box::pin(async { Ok(vec![self.range("all").await?]) })
    }

    fn range<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ScanRange> {
        Box::pin(ready(Ok(ScanRange {
            name: name.to_owned(),
            table: table(),
        })))
    }

    fn scan<'a>(
        &'a self,
        range: &'a ScanRange,
        after: &'a Position,
        mut page: ChangeBatch,
        fill_bytes: usize,
    ) -> BoxedFuture<'a, ChangeBatch> {
        let data = self.0.lock();
        let table = page.table(&range.table);
        let mut end = Position::End;
        for (key, body) in after
            .boundary()
            .into_iter()
            .flat_map(|after| data.rows.range([after, &[0]].concat()..))
        {
            page.push(ChangeOp::Put, false, table, key, body, 0);
            if page.bytes() >= fill_bytes {
                end = Position::at(key);
                break;
            }
        }
        page.resume_at(end);
        Box::pin(ready(Ok(page)))
    }

    fn get<'a>(
        &'a self,
        table: &'a Arc<SourceTable>,
        keys: &'a [&'a [u8]],
        mut rows: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch> {
        let data = self.0.lock();
        let table = rows.table(table);
        for (key, body) in keys.iter().filter_map(|key| data.rows.get_key_value(*key)) {
            rows.push(ChangeOp::Put, false, table, key, body, 0);
        }
        Box::pin(ready(Ok(rows)))
    }
}
