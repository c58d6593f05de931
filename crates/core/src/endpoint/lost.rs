//! Replaces a source that the operator has declared lost. Every request fails at once.
//!
//! A lost region often accepts connections but never answers. Without this module, a starting pipeline would wait for
//! four timeouts, about two minutes, before it reads its journal.

use std::sync::Arc;

use crate::endpoint::{Inspect, SourceEndpoint};
use crate::error::Error;
use crate::model::{Batch, Checkpoint, Finding, Position, Table};
use crate::pool::Pool;
use crate::source::{Fut, Source, Tail};
use crate::store::{Range, Store};

struct Lost;

impl SourceEndpoint {
    /// Makes every request to this source fail at once with a transient error.
    pub fn mark_lost(&mut self) {
        *self = Self::lost(self.place.clone());
    }

    /// Returns such a source.
    pub fn lost(place: String) -> Self {
        Self {
            inspector: Arc::new(Lost),
            ..Self::new(place, Arc::new(Lost), Arc::new(Lost))
        }
    }
}

/// Implements methods that only fail.
macro_rules! fail {
    ($($method:ident($($argument:ty),*) -> $result:ty;)+) => {
        $(fn $method<'a>(&'a self, $(_: $argument),*) -> Fut<'a, $result> {
            Box::pin(async { Err(Error::transient("cannot contact the source: it was declared lost")) })
        })+
    };
}

impl Source for Lost {
    fail! {
        head() -> Checkpoint;
        snapshot_position() -> Checkpoint;
        kept() -> Option<Checkpoint>;
        tail(&'a Checkpoint, &'a Pool) -> Box<dyn Tail>;
    }
}

impl Store for Lost {
    fail! {
        begin() -> ();
        tables() -> Vec<Arc<Table>>;
        ranges(usize) -> Vec<Range>;
        range(&'a str) -> Range;
        scan(&'a Range, &'a Position, Batch, usize) -> Batch;
        get(&'a Arc<Table>, &'a [&'a [u8]], Batch) -> Batch;
        visible() -> ();
        frozen() -> Option<Box<dyn Store>>;
    }
}

impl Inspect for Lost {
    fail! {
        identity() -> Option<String>;
        findings() -> Vec<Finding>;
    }
}
