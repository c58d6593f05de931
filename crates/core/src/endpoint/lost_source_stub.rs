//! Replaces a source that the operator has declared lost. Every request fails at once.
//!
//! A lost region often accepts connections but never answers. Without this module, a starting pipeline would wait for
//! four timeouts, about two minutes, before it reads its journal.

use std::sync::Arc;

use crate::batch_pool::BatchPool;
use crate::endpoint::{BackendInspector, OpenedSource};
use crate::error::Error;
use crate::model::{ChangeBatch, CheckFinding, Checkpoint, Position, SourceTable};
use crate::row_store::{RowStore, ScanRange};
use crate::source::{BoxedFuture, ChangeStream, Source};

struct LostSourceStub;

impl OpenedSource {
    /// Makes every request to this source fail at once with a transient error.
    pub fn mark_lost(&mut self) {
        *self = Self::lost(self.place.clone());
    }

    /// Returns such a source.
    pub fn lost(place: String) -> Self {
        Self {
            inspector: Arc::new(LostSourceStub),
            ..Self::new(place, Arc::new(LostSourceStub), Arc::new(LostSourceStub))
        }
    }
}

/// Implements methods that only fail.
macro_rules! fail {
    ($($method:ident($($argument:ty),*) -> $result:ty;)+) => {
        $(fn $method<'a>(&'a self, $(_: $argument),*) -> BoxedFuture<'a, $result> {
            Box::pin(async { Err(Error::transient("cannot contact the source: it was declared lost")) })
        })+
    };
}

impl Source for LostSourceStub {
    fail! {
        head() -> Checkpoint;
        snapshot_position() -> Checkpoint;
        kept() -> Option<Checkpoint>;
        tail(&'a Checkpoint, &'a BatchPool) -> Box<dyn ChangeStream>;
    }
}

impl RowStore for LostSourceStub {
    fail! {
        begin() -> ();
        tables() -> Vec<Arc<SourceTable>>;
        ranges(usize) -> Vec<ScanRange>;
        range(&'a str) -> ScanRange;
        scan(&'a ScanRange, &'a Position, ChangeBatch, usize) -> ChangeBatch;
        get(&'a Arc<SourceTable>, &'a [&'a [u8]], ChangeBatch) -> ChangeBatch;
        visible() -> ();
        frozen() -> Option<Box<dyn RowStore>>;
    }
}

impl BackendInspector for LostSourceStub {
    fail! {
        identity() -> Option<String>;
        findings() -> Vec<CheckFinding>;
    }
}
