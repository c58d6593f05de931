//! Adapts the destination of an audit pipeline to converted rows, whose keys are pairs.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use driftless_core::model::{
    Batch, Changes, Claim, Commit, Finding, LaneRecord, Op, PipelineId, PipelineRecord, Position, Table,
};
use driftless_core::sink::{Limits, Sink, Writer};
use driftless_core::source::Fut;
use driftless_core::store::{Range, Store};

use super::conversion::split;

/// Returns a sink that takes converted rows, and writes them into `table`.
pub fn sink(inner: Arc<dyn Sink>, table: &Arc<Table>) -> Arc<dyn Sink> {
    Arc::new(EventSink { inner, table: Arc::clone(table) })
}

/// Returns a store that looks up converted rows in `table`.
pub fn store(inner: Arc<dyn Store>, table: &Arc<Table>) -> Arc<dyn Store> {
    Arc::new(EventStore { inner, table: Arc::clone(table) })
}

struct EventSink {
    inner: Arc<dyn Sink>,
    table: Arc<Table>,
}

impl EventSink {
    /// Returns the destination's single table in place of the source's `tables`. Returns no table if `tables` is empty,
    /// which happens while the source does not answer.
    fn own(&self, tables: &[Arc<Table>]) -> &[Arc<Table>] {
        if tables.is_empty() { &[] } else { std::slice::from_ref(&self.table) }
    }
}

#[deny(clippy::missing_trait_methods)] // A default method would hide that of the sink.
impl Sink for EventSink {
    /// Does nothing: the sink cannot read the rows of another backend.
    fn attach_source(&self, _: &Arc<dyn Store>) {}

    fn limits(&self) -> Limits {
        self.inner.limits()
    }

    fn inspect<'a>(&'a self, stream: &'a PipelineId) -> Fut<'a, Option<PipelineRecord>> {
        self.inner.inspect(stream)
    }

    fn claim<'a>(&'a self, claim: &'a Claim) -> Fut<'a, (LaneRecord, Box<dyn Writer>)> {
        Box::pin(async move {
            let (record, inner) = self.inner.claim(claim).await?;
            Ok((record, Box::new(EventWriter { inner, table: Arc::clone(&self.table) }) as Box<dyn Writer>))
        })
    }

    fn heartbeat<'a>(&'a self, stream: &'a PipelineId, lane: u16, epoch: u64) -> Fut<'a, ()> {
        self.inner.heartbeat(stream, lane, epoch)
    }

    fn prepare<'a>(&'a self, tables: &'a [Arc<Table>], load: bool) -> Fut<'a, ()> {
        self.inner.prepare(self.own(tables), load)
    }

    fn preflight<'a>(&'a self, claim: &'a Claim, tables: &'a [Arc<Table>], load: bool) -> Fut<'a, Vec<Finding>> {
        self.inner.preflight(claim, self.own(tables), load)
    }

    fn lost<'a>(&'a self, tables: &'a [Arc<Table>]) -> Fut<'a, Vec<String>> {
        self.inner.lost(self.own(tables))
    }

    fn settle<'a>(&'a self, tables: &'a [Arc<Table>]) -> Fut<'a, ()> {
        self.inner.settle(self.own(tables))
    }

    fn forget<'a>(&'a self, stream: &'a PipelineId, seen: &'a PipelineRecord) -> Fut<'a, ()> {
        self.inner.forget(stream, seen)
    }
}

struct EventWriter {
    inner: Box<dyn Writer>,
    table: Arc<Table>,
}

impl EventWriter {
    /// Keeps only the puts in `changes`, and gives each its key in the destination. The result is deterministic, so a
    /// retried commit has the same content (invariant 2).
    fn puts(&self, changes: &Changes) -> Changes {
        let (mut batch, mut seen) = (Batch::unpooled(), HashSet::new());
        let table = batch.table(&self.table);
        for row in changes.iter().filter(|row| row.op == Op::Put) {
            // A sink takes each key once. Two rows of the source share a key only if they are copies of one event.
            let key = split(row.key).0;
            if seen.insert(key) {
                batch.push(Op::Put, row.fresh, table, key, row.body, row.at);
            }
        }
        let (batch, mut puts) = (Arc::new(batch), Changes::default());
        let held = puts.hold(&batch);
        for change in (0..).take(batch.len()) {
            puts.pick(held, change);
        }
        puts
    }
}

impl Writer for EventWriter {
    fn stage<'a>(&'a mut self, changes: &'a Arc<Changes>) -> Fut<'a, ()> {
        let puts = Arc::new(self.puts(changes));
        Box::pin(async move { self.inner.stage(&puts).await })
    }

    fn commit(&mut self, commit: Arc<Commit>) -> Fut<'static, ()> {
        let (changes, forget, upto) = (self.puts(&commit.changes), commit.forget.clone(), commit.upto.clone());
        self.inner.commit(Arc::new(Commit { number: commit.number, changes, forget, upto }))
    }
}

struct EventStore {
    inner: Arc<dyn Store>,
    table: Arc<Table>,
}

impl Store for EventStore {
    fn tables(&self) -> Fut<'_, Vec<Arc<Table>>> {
        self.inner.tables()
    }

    fn ranges(&self, count: usize) -> Fut<'_, Vec<Range>> {
        self.inner.ranges(count)
    }

    fn range<'a>(&'a self, name: &'a str) -> Fut<'a, Range> {
        self.inner.range(name)
    }

    fn scan<'a>(&'a self, range: &'a Range, after: &'a Position, batch: Batch, fill_bytes: usize) -> Fut<'a, Batch> {
        self.inner.scan(range, after, batch, fill_bytes)
    }

    fn get<'a>(&'a self, _: &'a Arc<Table>, keys: &'a [&'a [u8]], mut batch: Batch) -> Fut<'a, Batch> {
        Box::pin(async move {
            let mut pairs: BTreeMap<&[u8], Vec<&[u8]>> = BTreeMap::new();
            keys.iter().for_each(|pair| pairs.entry(split(pair).0).or_default().push(pair));
            let wanted: Vec<&[u8]> = pairs.keys().copied().filter(|key| !key.is_empty()).collect();
            let found = self.inner.get(&self.table, &wanted, Batch::unpooled()).await?;
            for row in found.rows() {
                let table = batch.table(row.table);
                for pair in pairs.get(row.key).into_iter().flatten() {
                    batch.push(Op::Put, false, table, pair, row.body, row.at);
                }
            }
            Ok(batch)
        })
    }
}
