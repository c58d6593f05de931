//! Wraps the source of an audit pipeline: announces uploaded recordings, and converts events for another backend.
//!
//! If you add a method to [`Source`], [`Tail`] or [`Store`], forward it here.

use std::sync::Arc;

use driftless_core::convert::Events;
use driftless_core::error::Result;
use driftless_core::model::{Batch, Checkpoint, Event, Op, Position, Table};
use driftless_core::pool::Pool;
use driftless_core::source::{Fut, Source, Tail};
use driftless_core::store::{Range, Stamp, Store};
use parking_lot::Mutex;

use super::conversion::{Conversion, split};

/// A function that takes the session id of an uploaded recording. It must not block.
pub type Announce = Arc<dyn Fn(&str) + Send + Sync>;

/// Wraps the source and the store of an audit pipeline, to announce uploads and convert events.
pub struct SourceWrapper {
    events: Arc<dyn Events>,
    /// `None` if both sides have the same backend.
    conversion: Option<Arc<Conversion>>,
    listeners: Mutex<Vec<Announce>>,
}

impl SourceWrapper {
    /// Creates the wrapper. `events` decodes the source's rows.
    pub fn new(events: Arc<dyn Events>, conversion: Option<Arc<Conversion>>) -> Arc<Self> {
        Arc::new(Self { events, conversion, listeners: Mutex::default() })
    }

    /// Calls `announce` for each upload event that the tail reads from now on.
    pub fn announce_to(&self, announce: Announce) {
        self.listeners.lock().push(announce);
    }

    /// Wraps the source `inner`, so that its tail announces uploaded session recordings and returns converted rows.
    pub fn source(self: &Arc<Self>, inner: Arc<dyn Source>) -> Arc<dyn Source> {
        Arc::new(EventSource { inner, wrapper: Arc::clone(self) })
    }

    /// Wraps the source's store, so that it returns converted rows.
    pub fn store(self: &Arc<Self>, inner: Arc<dyn Store>) -> Arc<dyn Store> {
        Arc::new(EventStore { inner, wrapper: Arc::clone(self) })
    }

    fn is_events(&self, table: &Table) -> bool {
        table.name == self.events.table().name
    }

    fn announce(&self, batch: &Batch) {
        let listeners = self.listeners.lock();
        if listeners.is_empty() {
            return;
        }
        let puts = batch.rows().filter(|row| row.op == Op::Put && self.is_events(row.table));
        let uploads = puts.filter(|row| self.events.has_kind(*row, Event::UPLOAD));
        for event in uploads.filter_map(|row| self.events.decode(row)) {
            if let Some(sid) = Event::sid(&event.fields) {
                listeners.iter().for_each(|announce| announce(sid));
            }
        }
    }

    fn convert(&self, mut batch: Batch) -> Result<Batch> {
        if let Some(conversion) = &self.conversion {
            let now = jiff::Timestamp::now().as_microsecond();
            batch.edit(|row, draft| conversion.edit(row, now, draft))?;
        }
        Ok(batch)
    }
}

struct EventSource {
    inner: Arc<dyn Source>,
    wrapper: Arc<SourceWrapper>,
}

impl Source for EventSource {
    fn head(&self) -> Fut<'_, Checkpoint> {
        self.inner.head()
    }

    fn pin(&self) -> Fut<'_, Checkpoint> {
        self.inner.pin()
    }

    fn repin(&self) -> Fut<'_, Checkpoint> {
        self.inner.repin()
    }

    fn kept(&self) -> Fut<'_, Option<Checkpoint>> {
        self.inner.kept()
    }

    fn keep<'a>(&'a self, from: &'a Checkpoint) -> Fut<'a, ()> {
        self.inner.keep(from)
    }

    fn is_near_limit(&self) -> bool {
        self.inner.is_near_limit()
    }

    fn tail<'a>(&'a self, from: &'a Checkpoint, pool: &'a Pool) -> Fut<'a, Box<dyn Tail>> {
        Box::pin(async move {
            let inner = self.inner.tail(from, pool).await?;
            Ok(Box::new(EventTail { inner, wrapper: Arc::clone(&self.wrapper) }) as Box<dyn Tail>)
        })
    }

    fn problem(&self) -> Option<String> {
        self.inner.problem()
    }
}

struct EventTail {
    inner: Box<dyn Tail>,
    wrapper: Arc<SourceWrapper>,
}

impl Tail for EventTail {
    fn next(&mut self) -> Fut<'_, Batch> {
        Box::pin(async {
            let batch = self.inner.next().await?;
            // Do not await after this point: a batch that was received would be lost if this future were dropped.
            self.wrapper.announce(&batch);
            self.wrapper.convert(batch)
        })
    }

    fn release<'a>(&'a mut self, upto: &'a Checkpoint) -> Fut<'a, ()> {
        self.inner.release(upto)
    }
}

struct EventStore {
    inner: Arc<dyn Store>,
    wrapper: Arc<SourceWrapper>,
}

impl Store for EventStore {
    fn begin(&self) -> Fut<'_, ()> {
        self.inner.begin()
    }

    fn tables(&self) -> Fut<'_, Vec<Arc<Table>>> {
        Box::pin(async {
            let tables = self.inner.tables().await?;
            let mut events = tables.iter().filter(|table| self.wrapper.is_events(table));
            events.try_for_each(|table| self.wrapper.events.refuse_other(table))?;
            Ok(tables)
        })
    }

    fn stamp(&self, table: &Table) -> Option<Stamp> {
        self.inner.stamp(table)
    }

    fn ranges(&self, count: usize) -> Fut<'_, Vec<Range>> {
        Box::pin(async move {
            let mut ranges = self.inner.ranges(count).await?;
            // Only events can be converted, so skip the source's other tables.
            ranges.retain(|range| self.wrapper.conversion.is_none() || self.wrapper.is_events(&range.table));
            Ok(ranges)
        })
    }

    fn range<'a>(&'a self, name: &'a str) -> Fut<'a, Range> {
        self.inner.range(name)
    }

    fn scan<'a>(&'a self, range: &'a Range, after: &'a Position, batch: Batch, fill_bytes: usize) -> Fut<'a, Batch> {
        Box::pin(async move { self.wrapper.convert(self.inner.scan(range, after, batch, fill_bytes).await?) })
    }

    fn get<'a>(&'a self, table: &'a Arc<Table>, keys: &'a [&'a [u8]], batch: Batch) -> Fut<'a, Batch> {
        if self.wrapper.conversion.is_none() {
            return self.inner.get(table, keys, batch);
        }
        Box::pin(async move {
            let keys: Vec<&[u8]> = keys.iter().map(|pair| split(pair).1).collect();
            self.wrapper.convert(self.inner.get(table, &keys, batch).await?)
        })
    }

    fn visible(&self) -> Fut<'_, ()> {
        self.inner.visible()
    }

    fn frozen(&self) -> Fut<'_, Option<Box<dyn Store>>> {
        Box::pin(async {
            let (frozen, wrapper) = (self.inner.frozen().await?, Arc::clone(&self.wrapper));
            Ok(frozen.map(|inner| Box::new(Self { inner: Arc::from(inner), wrapper }) as Box<dyn Store>))
        })
    }
}
