//! Reads the past of a source from its journal: the changes between two checkpoints, and the snapshots that the journal
//! keeps. A [`ReplaySpan`] is such a range of changes. A [`RecoveryPoint`] is a checkpoint at which no source
//! transaction is open.
//!
//! [`ReplaySource`] is a [`Source`] like any other, and [`SnapshotStore`] is a `RowStore`. So a pipeline copies them to
//! a destination as it copies a live source.
//!
//! Invariants: a span begins and ends between source transactions. Nothing after a gap or damage is ever returned. A
//! snapshot is used only if the span reaches the checkpoint at which the snapshot is consistent. A [`ReplaySource`]
//! does not wait for new changes: it reports when the destination has everything, and its caller stops the pipeline.

mod base_snapshot;
mod batch_split;
mod clock_steps;
mod recovery_point;
mod replay_stream;
mod snapshot_store;
mod span_reader;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, ErrorKind};
use driftless_core::model::{Checkpoint, Position, UnixMicros};
use driftless_core::source::{BoxedFuture, ChangeStream, Source};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

pub use self::base_snapshot::{BaseSnapshot, base};
pub use self::recovery_point::{
    RecoveryPoint, RecoveryTarget, RestorablePeriod, find_point, last_observed_time,
    restorable_periods,
};
use self::replay_stream::ReplayChangeStream;
pub use self::snapshot_store::{EmptyStore, SnapshotStore};
use self::span_reader::ReplaySpanReader;
pub use self::span_reader::{ReplaySpanSummary, survey};
use crate::relay::blocking;
use crate::{JournalDisk, JournalKeyring};

/// How fast the past is replayed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ReplaySpeed {
    /// As fast as the destination takes the changes.
    Max,
    /// At this multiple of the original speed. The commit times of the changes give the original speed.
    Times(f64),
}

/// The range of a journal that is replayed.
#[derive(Clone)]
pub struct ReplaySpan {
    /// The journal's folder.
    pub disk: Arc<dyn JournalDisk>,
    /// The keys to read the journal with.
    pub keys: JournalKeyring,
    /// The sequence of the last frame that may be read.
    pub through: u64,
    /// The checkpoint at which the span begins. No transaction is open there.
    pub begin: Checkpoint,
    /// The frame at which reading starts. No earlier frame holds a change after `begin`.
    pub frame: u64,
    /// The checkpoint at which the destination becomes consistent. From there on, each of its states once existed at
    /// the source. For a restore, this is where the snapshot becomes consistent. Otherwise it equals `begin`.
    pub whole: Checkpoint,
    /// The checkpoint at which the span ends. No transaction is open there.
    pub end: Checkpoint,
}

/// A source that replays a range of a journal. A pipeline follows it like a live source.
pub struct ReplaySource(Arc<PastState>);

/// The state that a [`ReplaySource`] and its tail share.
struct PastState {
    span: ReplaySpan,
    speed: ReplaySpeed,
    /// Whether the engine has asked the tail for a batch. From then on, `ReplaySource::head` returns the end of the span.
    polled: AtomicBool,
    /// Whether the destination has stored the whole span durably.
    done: CancellationToken,
    /// The last error from reading the journal.
    last_error: Mutex<Option<(ErrorKind, String)>>,
}

impl ReplaySource {
    /// Creates a source that replays `span`. Reads nothing yet.
    pub fn new(span: ReplaySpan, speed: ReplaySpeed) -> Arc<Self> {
        let polled = AtomicBool::new(false);
        let done = CancellationToken::new();
        let last_error = Mutex::default();
        Arc::new(Self(Arc::new(PastState {
            span,
            speed,
            polled,
            done,
            last_error,
        })))
    }

    /// Waits until the destination has stored the whole span durably.
    pub async fn done(&self) {
        self.0.done.cancelled().await;
    }

    /// Returns whether the destination has stored the whole span durably.
    pub fn is_done(&self) -> bool {
        self.0.done.is_cancelled()
    }

    /// Returns the last error from reading the journal, if there was one.
    pub fn last_error(&self) -> Option<Error> {
        let last_error = self.0.last_error.lock();
        last_error
            .as_ref()
            .map(|(error_kind, text)| Error::new(*error_kind, text.clone()))
    }
}

impl PastState {
    /// Notes that the destination durably has everything up to `upto`.
    fn passed(&self, upto: &Checkpoint) {
        if upto.covers(&self.span.end) {
            self.done.cancel();
        }
    }

    /// Remembers `error`, and returns it for the pipeline. Turns PositionLost into Corrupt, so that the pipeline does
    /// not resync. A resync compares the destination with the source's current state, and a replay has none.
    fn record_error(&self, error: Error) -> Error {
        let error_kind = if error.kind() == ErrorKind::PositionLost {
            ErrorKind::Corrupt
        } else {
            error.kind()
        };
        let text = error.to_string();
        *self.last_error.lock() = Some((error_kind, text.clone()));
        Error::new(error_kind, text)
    }
}

impl Source for ReplaySource {
    /// Until the engine asks the tail for a batch, returns [`ReplaySpan::whole`], which tells the engine where the
    /// destination becomes consistent. Afterwards returns [`ReplaySpan::end`]. Both results also list the partitions that
    /// ended before the span, so that the engine does not forget them.
    fn head(&self) -> BoxedFuture<'_, Checkpoint> {
        let span = &self.0.span;
        // ORDERING: Relaxed, because the same task uses the tail and asks for heads.
        let mut head = if self.0.polled.load(Ordering::Relaxed) {
            span.end.clone()
        } else {
            span.whole.clone()
        };
        let ended = span.begin.iter().filter(|(_, at)| **at == Position::End);
        ended.for_each(|(partition, at)| head.advance(partition, at));
        Box::pin(async { Ok(head) })
    }

    fn snapshot_position(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(async { Ok(self.0.span.begin.clone()) })
    }

    fn tail<'a>(
        &'a self,
        from: &'a Checkpoint,
        pool: &'a BatchPool,
    ) -> BoxedFuture<'a, Box<dyn ChangeStream>> {
        Box::pin(async move {
            let span = self.0.span.clone();
            let from = from.tail();
            let own = from.clone();
            let fill = pool.batch_bytes();
            let open = move || Ok(ReplaySpanReader::open(&span, own, fill));
            let opened = blocking("open the journal", open).await?;
            let span_reader = opened.map_err(|error| self.0.record_error(error))?;
            // ORDERING: Relaxed, see `head`.
            self.0.polled.store(false, Ordering::Relaxed);
            self.0.passed(&from);
            Ok(Box::new(ReplayChangeStream::new(
                Arc::clone(&self.0),
                span_reader,
                pool,
                from,
            )) as Box<dyn ChangeStream>)
        })
    }
}

/// Returns the time `at` as text, for messages.
fn instant(at: UnixMicros) -> String {
    jiff::Timestamp::from_microsecond(at)
        .map_or_else(|_| "an unknown time".to_owned(), |at| at.to_string())
}
