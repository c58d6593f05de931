//! The fastest possible source and sink, so that a bench measures only the engine between them.
//!
//! [`BenchSource`] fills batches from a table of ready-made keys and one body. [`BenchSink`] counts what arrives, or
//! keeps the last body of each key in a hash map per lane. Neither keeps history, and checkpoints live only as long as
//! the process.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::Error;
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, ChangeSelection, Checkpoint, LaneClaim,
    LaneCommit, LaneRecord, PartitionId, PipelineId, PipelineRecord, Position, SourceTable,
};
use driftless_core::row_store::{RowStore, ScanRange};
use driftless_core::sink::{CommitLimits, Sink, SinkWriter};
use driftless_core::source::{BoxedFuture, ChangeStream, Source};
use hashbrown::HashMap;

use crate::memory::database::{position_after, transaction};
use crate::memory::faults::lock;

/// A source that delivers a given number of puts over a fixed set of keys. The keys come in a fixed, scattered order.
#[derive(Clone)]
pub struct BenchSource {
    keys: Arc<Vec<[u8; 16]>>,
    body: Arc<[u8]>,
    total: u64,
    per_transaction: usize,
}

impl BenchSource {
    /// Creates a source of `total` puts over `keys` keys. Each body has `body` bytes, and each transaction
    /// `per_transaction` puts.
    pub fn new(keys: usize, body: usize, total: u64, per_transaction: usize) -> Self {
        assert!(
            keys > 0 && body >= 8 && per_transaction > 0,
            "a bench needs keys, puts and bodies of 8 bytes or more"
        );
        let key = |n: usize| {
            let mut key = *b"/flood/000000000";
            // An odd multiplier gives each `n` a different value, in a scattered order. Sorted keys would make trees
            // and caches look too fast.
            let scattered = (n as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15);
            for (i, byte) in key[7..].iter_mut().enumerate() {
                *byte = b'a' + ((scattered >> (i * 4)) & 15) as u8;
            }
            key
        };
        Self {
            keys: Arc::new((0..keys).map(key).collect()),
            body: vec![0x5a; body].into(),
            total,
            per_transaction,
        }
    }

    fn partition() -> PartitionId {
        PartitionId::new("memory/flood")
    }
}

impl Source for BenchSource {
    fn head(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(async {
            Ok([(Self::partition(), position_after(self.total))]
                .into_iter()
                .collect())
        })
    }

    fn snapshot_position(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(async { Ok([(Self::partition(), Position::Start)].into_iter().collect()) })
    }

    fn tail<'a>(
        &'a self,
        from: &'a Checkpoint,
        pool: &'a BatchPool,
    ) -> BoxedFuture<'a, Box<dyn ChangeStream>> {
        Box::pin(async move {
            let delivered = transaction(from.get(&Self::partition()))?;
            let tail = BenchTail {
                source: self.clone(),
                pool: pool.clone(),
                delivered,
                table: Arc::default(),
            };
            Ok(Box::new(tail) as Box<dyn ChangeStream>)
        })
    }
}

struct BenchTail {
    source: BenchSource,
    pool: BatchPool,
    delivered: u64,
    table: Arc<SourceTable>,
}

impl BenchTail {
    fn fill(&mut self, batch: &mut ChangeBatch) {
        let base = if self.delivered == 0 {
            Position::Start
        } else {
            position_after(self.delivered)
        };
        batch.begin(
            &BenchSource::partition(),
            base,
            ChangePositionScheme::Ordinal,
        );
        let table = batch.table(&self.table);
        let full = self.pool.batch_bytes();
        while batch.bytes() < full && self.delivered < self.source.total {
            let left = self.source.total - self.delivered;
            let transaction = left.min(self.source.per_transaction as u64);
            for n in self.delivered..self.delivered + transaction {
                let key = &self.source.keys[(n % self.source.keys.len() as u64) as usize];
                batch.push(
                    ChangeOp::Put,
                    false,
                    table,
                    key,
                    &self.source.body,
                    n as i64,
                );
            }
            self.delivered += transaction;
            batch.resume_at(position_after(self.delivered));
        }
    }
}

impl ChangeStream for BenchTail {
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch> {
        Box::pin(async move {
            if self.delivered >= self.source.total {
                std::future::pending::<()>().await;
            }
            let mut batch = self.pool.take().await;
            self.fill(&mut batch);
            Ok(batch)
        })
    }

    fn release<'a>(&'a mut self, _: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        Box::pin(async { Ok(()) })
    }
}

/// An empty store: this source delivers all rows through its tail.
impl RowStore for BenchSource {
    fn tables(&self) -> BoxedFuture<'_, Vec<Arc<SourceTable>>> {
        Box::pin(async { Ok(vec![Arc::default()]) })
    }

    fn ranges(&self, _: usize) -> BoxedFuture<'_, Vec<ScanRange>> {
        Box::pin(async {
            Ok(vec![ScanRange {
                name: "all".into(),
                table: Arc::default(),
            }])
        })
    }

    fn range<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ScanRange> {
        Box::pin(async {
            Ok(ScanRange {
                name: name.to_owned(),
                table: Arc::default(),
            })
        })
    }

    fn scan<'a>(
        &'a self,
        _: &'a ScanRange,
        _: &'a Position,
        mut batch: ChangeBatch,
        _: usize,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async {
            batch.resume_at(Position::End);
            Ok(batch)
        })
    }

    fn get<'a>(
        &'a self,
        _: &'a Arc<SourceTable>,
        _: &'a [&'a [u8]],
        batch: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async { Ok(batch) })
    }
}

/// What a [`BenchSink`] does with the changes that arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SinkMode {
    /// Counts changes.
    Count,
    /// Keeps the last body of each key.
    Keep,
}

/// A sink that accepts every commit immediately.
#[derive(Clone)]
pub struct BenchSink(Arc<SinkState>);

struct SinkState {
    mode: SinkMode,
    limits: CommitLimits,
    taken: AtomicU64,
    records: Mutex<BTreeMap<PipelineId, PipelineRecord>>,
}

impl BenchSink {
    /// Creates the sink, with these limits for commits.
    pub fn new(mode: SinkMode, limits: CommitLimits) -> Self {
        let taken = AtomicU64::new(0);
        let records = Mutex::default();
        Self(Arc::new(SinkState {
            mode,
            limits,
            taken,
            records,
        }))
    }

    /// Returns how many changes arrived, after coalescing.
    pub fn taken(&self) -> u64 {
        // ORDERING: Relaxed: the count guards no other data.
        self.0.taken.load(Ordering::Relaxed)
    }
}

impl Sink for BenchSink {
    fn forget<'a>(&'a self, _: &'a PipelineId, _: &'a PipelineRecord) -> BoxedFuture<'a, ()> {
        Box::pin(async {
            Err(driftless_core::error::Error::bug(
                "cannot forget a pipeline: a benchmark never does",
            ))
        })
    }

    fn limits(&self) -> CommitLimits {
        self.0.limits
    }

    fn inspect<'a>(&'a self, pipeline: &'a PipelineId) -> BoxedFuture<'a, Option<PipelineRecord>> {
        Box::pin(async { Ok(lock(&self.0.records).get(pipeline).cloned()) })
    }

    fn claim<'a>(
        &'a self,
        claim: &'a LaneClaim,
    ) -> BoxedFuture<'a, (LaneRecord, Box<dyn SinkWriter>)> {
        Box::pin(async move {
            let mut records = lock(&self.0.records);
            let record = records
                .entry(claim.pipeline.clone())
                .or_insert_with(|| PipelineRecord::new(claim.owner.clone(), claim.scope.clone()));
            let lane = record.lanes.get_mut(usize::from(claim.lane));
            let lane = lane.ok_or_else(|| {
                Error::bug("the pipeline was first claimed with fewer lanes").during(claim)
            })?;
            lane.epoch += 1;
            let writer = BenchWriter {
                sink: Arc::clone(&self.0),
                pipeline: claim.pipeline.clone(),
                lane: usize::from(claim.lane),
                rows: HashMap::default(),
            };
            Ok((lane.clone(), Box::new(writer) as Box<dyn SinkWriter>))
        })
    }
}

struct BenchWriter {
    sink: Arc<SinkState>,
    pipeline: PipelineId,
    lane: usize,
    rows: HashMap<Vec<u8>, Vec<u8>, foldhash::fast::FixedState>,
}

impl BenchWriter {
    fn keep(&mut self, changes: &ChangeSelection) {
        for row in changes.iter() {
            match self.rows.get_mut(row.key) {
                Some(body) if row.op == ChangeOp::Put => {
                    body.clear();
                    body.extend_from_slice(row.body);
                }
                None if row.op == ChangeOp::Put => {
                    drop(self.rows.insert(row.key.to_vec(), row.body.to_vec()))
                }
                _ => drop(self.rows.remove(row.key)),
            }
        }
    }

    fn take(&mut self, changes: &ChangeSelection) {
        if self.sink.mode == SinkMode::Keep {
            self.keep(changes);
        }
        // ORDERING: Relaxed: the count guards no other data.
        self.sink
            .taken
            .fetch_add(changes.len() as u64, Ordering::Relaxed);
    }
}

impl SinkWriter for BenchWriter {
    fn stage<'a>(&'a mut self, changes: &'a Arc<ChangeSelection>) -> BoxedFuture<'a, ()> {
        self.take(changes);
        Box::pin(async { Ok(()) })
    }

    fn commit(&mut self, commit: Arc<LaneCommit>) -> BoxedFuture<'static, ()> {
        self.take(&commit.changes);
        let mut records = lock(&self.sink.records);
        let record = records
            .get_mut(&self.pipeline)
            .expect("a writer's pipeline must exist");
        let lane = &mut record.lanes[self.lane];
        lane.number = commit.number;
        lane.checkpoint
            .retain(|partition| !commit.forget.contains(partition));
        lane.checkpoint.merge(&commit.upto);
        Box::pin(async { Ok(()) })
    }
}
