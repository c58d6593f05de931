//! Wraps a source, its store and the sink's store, so that all other code sees only the image: the source as the filter
//! changes it.
//!
//! If you add a method to [`Source`], [`Tail`] or [`Store`], forward it here.

use std::collections::BTreeSet;
use std::sync::Arc;

use driftless_core::convert::Bodies;
use driftless_core::error::Result;
use driftless_core::model::{Batch, Checkpoint, Edit, Position, Table};
use driftless_core::pool::Pool;
use driftless_core::source::{Fut, Source, Tail};
use driftless_core::store::{Range, Stamp, Store};
use driftless_core::telemetry;
use parking_lot::Mutex;

use super::image::{FAMILIES, Image, Pass};
use super::rules::Rules;
use super::{Filter, Reason, Verdict, ranges};

/// LIMIT: if the filter drops every row of a page, the scan reads at least this many bytes for the next page.
const PAGE_BYTES: usize = 256 << 10;

/// The filter of one stream. It wraps the source and both stores, so that the engine sees only filtered rows. Cheap to
/// clone.
#[derive(Clone)]
pub struct StreamFilter(Arc<Inner>);

struct Inner {
    stream: String,
    image: Image,
    logged: Mutex<BTreeSet<String>>,
}

impl StreamFilter {
    /// Creates the filter for one stream. `source` and `sink` read and change the bodies of the two backends.
    ///
    /// # Errors
    /// Config, if the rules contradict each other.
    pub fn new(stream: &str, rules: &Rules, source: Arc<dyn Bodies>, sink: Arc<dyn Bodies>) -> Result<Self> {
        let image = Image { filter: Filter::new(rules)?, has_rules: !rules.is_empty(), source, sink };
        Ok(Self(Arc::new(Inner { stream: stream.to_owned(), image, logged: Mutex::default() })))
    }

    /// Wraps a source, so that its changes pass through the filter.
    pub fn source(&self, inner: Arc<dyn Source>) -> Arc<dyn Source> {
        Arc::new(FilteredSource { inner, filter: self.clone() })
    }

    /// Wraps the source's store, so that its rows pass through the filter.
    pub fn source_store(&self, inner: Arc<dyn Store>) -> Arc<dyn Store> {
        Arc::new(SourceStore { inner, filter: self.clone() })
    }

    /// Wraps the sink's store, to hide the rows that the filter would never copy there.
    pub fn sink_store(&self, inner: Arc<dyn Store>) -> Arc<dyn Store> {
        Arc::new(SinkStore { inner, filter: self.clone() })
    }

    fn rules(&self) -> &Filter {
        &self.0.image.filter
    }

    /// Filters a batch of the source. `from_tail` is false if the batch comes from a store.
    fn filter_source(&self, batch: &mut Batch, from_tail: bool) -> Result<()> {
        if self.0.image.passes(batch) {
            return Ok(());
        }
        let mut pass = Pass::default();
        let done = batch.edit(|row, draft| self.0.image.of(row, from_tail, draft, &mut pass));
        self.report(&pass);
        done
    }

    /// Removes the rows that the filter would never copy to the sink.
    fn filter_sink(&self, batch: &mut Batch) -> Result<()> {
        if self.0.image.passes(batch) {
            return Ok(());
        }
        let mut pass = Pass::default();
        batch.edit(|row, _| Ok(if self.0.image.holds(row, &mut pass)? { Edit::Keep } else { Edit::LeaveOut }))
    }

    fn report(&self, pass: &Pass) {
        let stream = &self.0.stream;
        for (why, count) in &pass.counts {
            telemetry::left_out(stream, why.name(), *count);
        }
        let unreadable = pass.counts.iter().any(|(why, _)| *why == Reason::NotJson);
        if !unreadable && pass.families.is_empty() {
            return;
        }
        let mut logged = self.0.logged.lock();
        if unreadable && logged.insert(String::new()) {
            telemetry::not_json(stream);
        }
        for family in &pass.families {
            if logged.len() <= FAMILIES && logged.insert(family.clone()) {
                telemetry::unknown_family(stream, family);
            }
        }
    }
}

struct FilteredSource {
    inner: Arc<dyn Source>,
    filter: StreamFilter,
}

impl Source for FilteredSource {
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
            Ok(Box::new(FilteredTail { inner, filter: self.filter.clone() }) as Box<dyn Tail>)
        })
    }

    fn problem(&self) -> Option<String> {
        self.inner.problem()
    }
}

struct FilteredTail {
    inner: Box<dyn Tail>,
    filter: StreamFilter,
}

impl Tail for FilteredTail {
    fn next(&mut self) -> Fut<'_, Batch> {
        Box::pin(async {
            let mut batch = self.inner.next().await?;
            // Do not await after this point: a batch that was received would be lost if this future were dropped.
            self.filter.filter_source(&mut batch, true)?;
            Ok(batch)
        })
    }

    fn release<'a>(&'a mut self, upto: &'a Checkpoint) -> Fut<'a, ()> {
        self.inner.release(upto)
    }
}

struct SourceStore {
    inner: Arc<dyn Store>,
    filter: StreamFilter,
}

impl Store for SourceStore {
    fn begin(&self) -> Fut<'_, ()> {
        self.inner.begin()
    }

    fn tables(&self) -> Fut<'_, Vec<Arc<Table>>> {
        self.inner.tables()
    }

    fn stamp(&self, table: &Table) -> Option<Stamp> {
        self.inner.stamp(table)
    }

    fn ranges(&self, count: usize) -> Fut<'_, Vec<Range>> {
        Box::pin(async move {
            let ranges = self.inner.ranges(count).await?;
            if !self.filter.0.image.has_rules {
                return Ok(ranges);
            }
            let names: Vec<String> = ranges.into_iter().map(|range| range.name).collect();
            let may_show = |key: &[u8]| !matches!(self.filter.rules().verdict(key), Verdict::Leave(_));
            let Some(names) = ranges::hide_secret_bounds(&names, may_show) else {
                return self.inner.ranges(1).await;
            };
            let mut ranges = Vec::with_capacity(names.len());
            for name in &names {
                ranges.push(self.inner.range(name).await?);
            }
            Ok(ranges)
        })
    }

    fn range<'a>(&'a self, name: &'a str) -> Fut<'a, Range> {
        self.inner.range(name)
    }

    fn scan<'a>(&'a self, range: &'a Range, after: &'a Position, batch: Batch, fill_bytes: usize) -> Fut<'a, Batch> {
        Box::pin(async move {
            let (mut page, mut at, mut fill) = (batch, after.clone(), fill_bytes);
            loop {
                page = self.inner.scan(range, &at, page, fill).await?;
                self.filter.filter_source(&mut page, false)?;
                let behind = page.forget_left_out();
                at = page.upto().clone();
                if at == Position::End {
                    return Ok(page);
                }
                // The sink stores the key at which a page ends. That key must not reveal an item that was left out.
                if !page.is_empty() {
                    page.end_with_last_change(behind);
                    return Ok(page);
                }
                page.unmark();
                fill = fill.max(PAGE_BYTES);
            }
        })
    }

    fn get<'a>(&'a self, table: &'a Arc<Table>, keys: &'a [&'a [u8]], batch: Batch) -> Fut<'a, Batch> {
        Box::pin(async move {
            let (renaming, mut scratch) = (&self.filter.rules().renaming, Vec::new());
            let mut rows = if renaming.is_empty() {
                self.inner.get(table, keys, batch).await?
            } else {
                let keys: Vec<Vec<u8>> =
                    keys.iter().filter_map(|key| Some(renaming.reverse(key, &mut scratch)?.to_vec())).collect();
                let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
                self.inner.get(table, &keys, batch).await?
            };
            self.filter.filter_source(&mut rows, false)?;
            rows.forget_left_out();
            Ok(rows)
        })
    }

    fn visible(&self) -> Fut<'_, ()> {
        self.inner.visible()
    }

    fn frozen(&self) -> Fut<'_, Option<Box<dyn Store>>> {
        Box::pin(async {
            let frozen = self.inner.frozen().await?;
            let filter = self.filter.clone();
            Ok(frozen.map(|inner| Box::new(Self { inner: Arc::from(inner), filter }) as Box<dyn Store>))
        })
    }
}

struct SinkStore {
    inner: Arc<dyn Store>,
    filter: StreamFilter,
}

impl Store for SinkStore {
    // The engine never reads a frozen view of a sink.
    driftless_core::without!(frozen);

    fn begin(&self) -> Fut<'_, ()> {
        self.inner.begin()
    }

    fn tables(&self) -> Fut<'_, Vec<Arc<Table>>> {
        self.inner.tables()
    }

    fn stamp(&self, table: &Table) -> Option<Stamp> {
        self.inner.stamp(table)
    }

    fn ranges(&self, count: usize) -> Fut<'_, Vec<Range>> {
        self.inner.ranges(count)
    }

    fn range<'a>(&'a self, name: &'a str) -> Fut<'a, Range> {
        self.inner.range(name)
    }

    fn scan<'a>(&'a self, range: &'a Range, after: &'a Position, batch: Batch, fill_bytes: usize) -> Fut<'a, Batch> {
        Box::pin(async move {
            let mut page = self.inner.scan(range, after, batch, fill_bytes).await?;
            self.filter.filter_sink(&mut page)?;
            page.forget_left_out();
            Ok(page)
        })
    }

    fn get<'a>(&'a self, table: &'a Arc<Table>, keys: &'a [&'a [u8]], batch: Batch) -> Fut<'a, Batch> {
        Box::pin(async move {
            let mut rows = self.inner.get(table, keys, batch).await?;
            self.filter.filter_sink(&mut rows)?;
            rows.forget_left_out();
            Ok(rows)
        })
    }

    fn visible(&self) -> Fut<'_, ()> {
        self.inner.visible()
    }
}
