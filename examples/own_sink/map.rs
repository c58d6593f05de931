//! A sink in memory. Its one lock stands for a transaction: rows and checkpoint change together, or not at all.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::ledger::{self, CommitState, Takeover};
use driftless_core::model::{
    Batch, Changes, Claim, Commit, LaneRecord, Op, PipelineId, PipelineRecord, Position, Table,
};
use driftless_core::sink::{Limits, Sink, Writer};
use driftless_core::source::Fut;
use driftless_core::store::{Range, Store};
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
    fn claim(&mut self, claim: &Claim) -> Result<LaneRecord> {
        let known = self.records.get(&claim.pipeline);
        if known.is_none() {
            ledger::refuse_neighbours(
                claim,
                "the map",
                self.records.keys().map(PipelineId::as_str),
            )?;
        }
        let Takeover { record, lane, .. } = Takeover::of(claim, "", known, false)?;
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
    fn limits(&self) -> Limits {
        Limits {
            changes: 10_000,
            bytes: 4 << 20,
            stage: false,
            in_flight: 1,
        }
    }

    fn inspect<'a>(&'a self, pipeline: &'a PipelineId) -> Fut<'a, Option<PipelineRecord>> {
        Box::pin(async { Ok(self.0.lock().records.get(pipeline).cloned()) })
    }

    fn claim<'a>(&'a self, claim: &'a Claim) -> Fut<'a, (LaneRecord, Box<dyn Writer>)> {
        Box::pin(async {
            let lane = self.0.lock().claim(claim)?;
            let writer = MapWriter {
                map: self.clone(),
                claim: claim.clone(),
                epoch: lane.epoch,
                sent: lane.number,
            };
            Ok((lane, Box::new(writer) as Box<dyn Writer>))
        })
    }

    fn forget<'a>(&'a self, pipeline: &'a PipelineId, seen: &'a PipelineRecord) -> Fut<'a, ()> {
        Box::pin(async {
            let mut data = self.0.lock();
            if let Some(now) = data.records.get(pipeline) {
                ledger::refuse_if_claimed(pipeline, seen, now)?;
            }
            data.records.remove(pipeline);
            Ok(())
        })
    }
}

struct MapWriter {
    map: Map,
    claim: Claim,
    epoch: u64,
    sent: u64,
}

impl MapWriter {
    fn apply(&self, commit: &Commit) -> Result<()> {
        let mut data = self.map.0.lock();
        let record = data.records.get_mut(&self.claim.pipeline);
        let lane = record.and_then(|record| record.lanes.get_mut(usize::from(self.claim.lane)));
        let lane = lane
            .filter(|lane| lane.epoch == self.epoch)
            .ok_or_else(|| Error::fenced("the lane has another owner"))?;
        if CommitState::of(lane.number, commit.number, self.sent)? == CommitState::Landed {
            return Ok(());
        }
        if commit.changes.iter().any(|row| row.op == Op::Patch) {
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
                Op::Clear => std::mem::take(&mut data.rows)
                    .keys()
                    .for_each(|key| data.write(key, None)),
                op => data.write(row.key, (op == Op::Put).then_some(row.body)),
            }
        }
        Ok(())
    }
}

impl Writer for MapWriter {
    fn stage<'a>(&'a mut self, _: &'a Arc<Changes>) -> Fut<'a, ()> {
        Box::pin(ready(Err(Error::bug(
            "cannot stage changes: `limits` says so",
        ))))
    }

    fn commit(&mut self, commit: Arc<Commit>) -> Fut<'static, ()> {
        self.sent = self.sent.max(commit.number);
        Box::pin(ready(self.apply(&commit)))
    }
}

/// The one table of a key-value store.
pub fn table() -> Arc<Table> {
    Arc::new(Table {
        name: String::new(),
        shape: Vec::new(),
    })
}

/// With these reads, driftless verifies the sink, and repairs it after a gap.
impl Store for Map {
    fn tables(&self) -> Fut<'_, Vec<Arc<Table>>> {
        Box::pin(ready(Ok(vec![table()])))
    }

    fn ranges(&self, _: usize) -> Fut<'_, Vec<Range>> {
        Box::pin(async { Ok(vec![self.range("all").await?]) })
    }

    fn range<'a>(&'a self, name: &'a str) -> Fut<'a, Range> {
        Box::pin(ready(Ok(Range {
            name: name.to_owned(),
            table: table(),
        })))
    }

    fn scan<'a>(
        &'a self,
        range: &'a Range,
        after: &'a Position,
        mut page: Batch,
        fill_bytes: usize,
    ) -> Fut<'a, Batch> {
        let (data, table, mut end) = (self.0.lock(), page.table(&range.table), Position::End);
        for (key, body) in after
            .boundary()
            .into_iter()
            .flat_map(|after| data.rows.range([after, &[0]].concat()..))
        {
            page.push(Op::Put, false, table, key, body, 0);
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
        table: &'a Arc<Table>,
        keys: &'a [&'a [u8]],
        mut rows: Batch,
    ) -> Fut<'a, Batch> {
        let (data, table) = (self.0.lock(), rows.table(table));
        for (key, body) in keys.iter().filter_map(|key| data.rows.get_key_value(*key)) {
            rows.push(Op::Put, false, table, key, body, 0);
        }
        Box::pin(ready(Ok(rows)))
    }
}
