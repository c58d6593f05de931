//! Wrappers that adapt a source, a destination and a store to `replay` and `restore`. These commands read a past state
//! from a journal.

use std::sync::Arc;

use driftless_core::error::{Error, Fault};
use driftless_core::model::{Batch, Checkpoint, Claim, Finding, LaneRecord, Position, StreamId, StreamRecord, Table};
use driftless_core::pool::Pool;
use driftless_core::sink::{Limits, Sink, Writer};
use driftless_core::source::{Fut, Source, Tail};
use driftless_core::store::{Range, Stamp, Store};

/// Wraps a source so that a gap ends the pipeline. A resync would need the source's current rows, which a replay or
/// restore does not have.
pub(super) struct NoResync(pub(super) Arc<dyn Source>);

impl Source for NoResync {
    fn head(&self) -> Fut<'_, Checkpoint> {
        self.0.head()
    }

    fn pin(&self) -> Fut<'_, Checkpoint> {
        self.0.pin()
    }

    fn repin(&self) -> Fut<'_, Checkpoint> {
        self.0.repin()
    }

    fn kept(&self) -> Fut<'_, Option<Checkpoint>> {
        self.0.kept()
    }

    fn keep<'a>(&'a self, from: &'a Checkpoint) -> Fut<'a, ()> {
        self.0.keep(from)
    }

    fn problem(&self) -> Option<String> {
        self.0.problem()
    }

    fn is_near_limit(&self) -> bool {
        self.0.is_near_limit()
    }

    fn tail<'a>(&'a self, from: &'a Checkpoint, pool: &'a Pool) -> Fut<'a, Box<dyn Tail>> {
        Box::pin(async move {
            let tail = self.0.tail(from, pool).await.map_err(reject_gap)?;
            Ok(Box::new(NoResyncTail(tail)) as Box<dyn Tail>)
        })
    }
}

struct NoResyncTail(Box<dyn Tail>);

impl Tail for NoResyncTail {
    fn next(&mut self) -> Fut<'_, Batch> {
        let next = self.0.next();
        Box::pin(async move { next.await.map_err(reject_gap) })
    }

    fn release<'a>(&'a mut self, upto: &'a Checkpoint) -> Fut<'a, ()> {
        self.0.release(upto)
    }
}

fn reject_gap(error: Error) -> Error {
    if error.fault() == Fault::PositionLost { Error::rejected(error.to_string()) } else { error }
}

/// Wraps a destination that may hold other data. The stream must not remove any of that data.
pub(super) struct KeepExisting(pub(super) Arc<dyn Sink>);

impl Sink for KeepExisting {
    fn limits(&self) -> Limits {
        self.0.limits()
    }

    fn attach_source(&self, source: &Arc<dyn Store>) {
        self.0.attach_source(source);
    }

    fn inspect<'a>(&'a self, stream: &'a StreamId) -> Fut<'a, Option<StreamRecord>> {
        Box::pin(async move {
            let record = self.0.inspect(stream).await?;
            // If `foreign` were set, the engine would compare both sides. But a journal has no current rows to compare.
            Ok(record.map(|record| StreamRecord { foreign: false, ..record }))
        })
    }

    fn claim<'a>(&'a self, claim: &'a Claim) -> Fut<'a, (LaneRecord, Box<dyn Writer>)> {
        Box::pin(async move { self.0.claim(&Claim { foreign: true, ..claim.clone() }).await })
    }

    fn heartbeat<'a>(&'a self, stream: &'a StreamId, lane: u16, epoch: u64) -> Fut<'a, ()> {
        self.0.heartbeat(stream, lane, epoch)
    }

    fn prepare<'a>(&'a self, tables: &'a [Arc<Table>], load: bool) -> Fut<'a, ()> {
        self.0.prepare(tables, load)
    }

    /// Fails if the destination has lost a table: a replay or restore lacks the rows to fill it again.
    fn lost<'a>(&'a self, tables: &'a [Arc<Table>]) -> Fut<'a, Vec<String>> {
        Box::pin(async {
            let lost = self.0.lost(tables).await?;
            if lost.is_empty() {
                return Ok(lost);
            }
            Err(Error::config(format!(
                "cannot continue an unfinished restore or replay: the destination has lost the tables {}; recover \
                 these tables with their rows, or start again in another destination",
                lost.join(", ")
            )))
        })
    }

    fn preflight<'a>(&'a self, claim: &'a Claim, tables: &'a [Arc<Table>], load: bool) -> Fut<'a, Vec<Finding>> {
        self.0.preflight(claim, tables, load)
    }

    fn settle<'a>(&'a self, tables: &'a [Arc<Table>]) -> Fut<'a, ()> {
        self.0.settle(tables)
    }

    fn forget<'a>(&'a self, stream: &'a StreamId, seen: &'a StreamRecord) -> Fut<'a, ()> {
        self.0.forget(stream, seen)
    }
}

/// Wraps a destination's store and reports no key ranges to scan. So the engine never reads data that this stream did
/// not write.
pub(super) struct NoScan(pub(super) Arc<dyn Store>);

impl Store for NoScan {
    fn begin(&self) -> Fut<'_, ()> {
        self.0.begin()
    }

    fn tables(&self) -> Fut<'_, Vec<Arc<Table>>> {
        self.0.tables()
    }

    fn stamp(&self, table: &Table) -> Option<Stamp> {
        self.0.stamp(table)
    }

    fn ranges(&self, _count: usize) -> Fut<'_, Vec<Range>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn range<'a>(&'a self, name: &'a str) -> Fut<'a, Range> {
        self.0.range(name)
    }

    fn scan<'a>(&'a self, range: &'a Range, after: &'a Position, batch: Batch, fill_bytes: usize) -> Fut<'a, Batch> {
        self.0.scan(range, after, batch, fill_bytes)
    }

    fn get<'a>(&'a self, table: &'a Arc<Table>, keys: &'a [&'a [u8]], batch: Batch) -> Fut<'a, Batch> {
        self.0.get(table, keys, batch)
    }

    fn visible(&self) -> Fut<'_, ()> {
        self.0.visible()
    }

    /// Returns `None`. A frozen view of the inner store would bypass this wrapper, and let the engine scan its ranges.
    fn frozen(&self) -> Fut<'_, Option<Box<dyn Store>>> {
        Box::pin(async { Ok(None) })
    }
}
