//! The tail that replays a range of a journal. It returns changes as fast as the destination takes them, or at a speed
//! relative to their commit times.
//!
//! The tail pauses twice. At [`super::ReplaySpan::whole`], where the destination becomes consistent, it waits until all
//! earlier changes are durable. The reason: those changes may refer to missing rows, which a consistent destination
//! treats as an error. At the end of the span, the tail waits until the caller stops the pipeline.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, Checkpoint, UnixMicros};
use driftless_core::source::{BoxedFuture, ChangeStream};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::span_reader::ReplaySpanReader;
use super::{PastState, ReplaySpeed, batch_split};

/// LIMIT: if the next transaction is due within this time, the tail adds it to the current batch.
const GRAIN: Duration = Duration::from_millis(5);

/// A task that reads the next batch on another thread. It returns the reader together with the batch.
type ReplayReadTask = JoinHandle<(Box<ReplaySpanReader>, Result<Option<ChangeBatch>>)>;

/// The tail that replays a span of the journal for a [`super::ReplaySource`].
pub(super) struct ReplayChangeStream {
    shared: Arc<PastState>,
    pool: BatchPool,
    span_reader: Option<Box<ReplaySpanReader>>,
    reading: Option<ReplayReadTask>,
    /// The changes that were read and are not returned yet.
    next: Option<ChangeBatch>,
    /// The checkpoint up to which this tail has returned changes.
    delivered: Checkpoint,
    /// The checkpoint up to which the destination has durably stored changes.
    durable: Checkpoint,
    clock: Option<ReplayPacer>,
}

/// Converts commit times to times of the replay. The first change was committed at `then` and replayed at `now`.
#[derive(Clone, Copy)]
struct ReplayPacer {
    then: UnixMicros,
    now: Instant,
    times: f64,
}

impl ReplayPacer {
    /// Returns when to replay a change that was committed at `at`.
    fn due(&self, at: UnixMicros) -> Instant {
        let passed = u64::try_from(at.saturating_sub(self.then)).unwrap_or(0);
        self.now + Duration::from_secs_f64((passed as f64 / 1e6 / self.times).min(1e9))
    }
}

impl ReplayChangeStream {
    pub(super) fn new(
        shared: Arc<PastState>,
        span_reader: ReplaySpanReader,
        pool: &BatchPool,
        from: Checkpoint,
    ) -> Self {
        let pool = pool.clone();
        let span_reader = Some(Box::new(span_reader));
        let durable = from.clone();
        Self {
            shared,
            pool,
            span_reader,
            reading: None,
            next: None,
            durable,
            delivered: from,
            clock: None,
        }
    }

    /// Returns the next batch once it is due. Cancel-safe: if a caller drops this future, the next call returns what
    /// was already read.
    async fn advance(&mut self) -> Result<ChangeBatch> {
        // ORDERING: Relaxed, see `ReplaySource::head`.
        self.shared.polled.store(true, Ordering::Relaxed);
        loop {
            let whole = &self.shared.span.whole;
            if self.delivered.covers(whole) && !self.durable.covers(whole) {
                // Wait until the destination has stored everything. To report that, the caller drops this future and
                // calls `release`.
                return std::future::pending().await;
            }
            if self.next.is_none() {
                self.read().await?;
            }
            self.wait_until_due().await;
            let mut batch = self.pool.take().await;
            let Some(next) = self.next.take() else {
                continue;
            };
            let (now, later) = self.cut(next);
            self.next = later;
            batch.copy_from(&now);
            self.delivered.advance(&batch.partition, batch.upto());
            return Ok(batch);
        }
    }

    /// Reads the next changes, on a thread where waiting for the disk blocks no other task.
    async fn read(&mut self) -> Result<()> {
        if self.reading.is_none() {
            let gone = || Error::bug("cannot read the journal: an earlier read failed");
            let mut span_reader = self.span_reader.take().ok_or_else(gone)?;
            self.reading = Some(tokio::task::spawn_blocking(move || {
                let piece = span_reader.next();
                (span_reader, piece)
            }));
        }
        let Some(reading) = self.reading.as_mut() else {
            return Ok(());
        };
        let ended = reading.await;
        self.reading = None;
        let (span_reader, piece) =
            ended.map_err(|_| Error::bug("cannot read the journal: the reader has panicked"))?;
        self.next = piece.map_err(|error| self.shared.record_error(error))?;
        self.span_reader = Some(span_reader);
        if self.next.is_none() {
            // This is the end: wait until the caller stops the pipeline.
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    /// Waits until the first transaction in `next` is due.
    async fn wait_until_due(&mut self) {
        let (ReplaySpeed::Times(times), Some(next)) = (self.shared.speed, &self.next) else {
            return;
        };
        let Some(at) = time_of(next, 0) else { return };
        let clock = *self.clock.get_or_insert_with(|| ReplayPacer {
            then: at,
            now: Instant::now(),
            times,
        });
        let due = clock.due(at);
        if due > Instant::now() {
            tokio::time::sleep_until(due).await;
        }
    }

    /// Splits `batch` into the part that may be returned now, and the rest. Cuts at [`super::ReplaySpan::whole`], and after
    /// the last transaction that is due.
    fn cut(&self, batch: ChangeBatch) -> (ChangeBatch, Option<ChangeBatch>) {
        let whole = &self.shared.span.whole;
        let mut points = batch.resume_points().len();
        if whole.names(&batch.partition)
            && self.delivered.get(&batch.partition) < whole.get(&batch.partition)
        {
            let at = whole.get(&batch.partition);
            points = points.min(
                batch
                    .resume_points()
                    .partition_point(|point| point.upto < *at)
                    + 1,
            );
        }
        if let Some(clock) = &self.clock {
            let soon = Instant::now() + GRAIN;
            let is_due =
                |point: usize| time_of(&batch, point).is_none_or(|at| clock.due(at) <= soon);
            points = (1..points).find(|point| !is_due(*point)).unwrap_or(points);
        }
        match batch_split::after(&batch, points) {
            Some(later) => (batch_split::front(&batch, points), Some(later)),
            None => (batch, None),
        }
    }
}

/// Returns the commit time of a transaction in `batch`. `point` is the index of the resume point that ends the
/// transaction; an index past the last resume point selects the changes after that resume point. Returns `None` if the
/// transaction has no changes, or if the time is unknown.
fn time_of(batch: &ChangeBatch, point: usize) -> Option<UnixMicros> {
    let begin = point
        .checked_sub(1)
        .map_or(0, |before| batch.resume_points()[before].changes);
    let end = batch
        .resume_points()
        .get(point)
        .map_or(batch.len(), |point| point.changes);
    (begin..end)
        .map(|index| batch.row(index).at)
        .max()
        .filter(|at| *at != 0)
}

impl ChangeStream for ReplayChangeStream {
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch> {
        Box::pin(self.advance())
    }

    fn release<'a>(&'a mut self, upto: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        self.durable.merge(upto);
        self.shared.passed(&self.durable);
        Box::pin(async { Ok(()) })
    }
}
