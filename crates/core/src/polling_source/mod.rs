//! A source without a change stream: scans a key-value store again and again, and sends what has changed.
//!
//! Each scan is a *pass*. It has everything that was committed before it began, but may mix several moments, and misses
//! the states between two passes. A change has the time at which it was found.
//! A position is `<finished passes>/<changes>/<Look::stamp>`.
//!
//! The digests of the last pass exist only in this process. A tail can resume after an error, but after a restart the
//! position is lost, and a resync repairs the difference.

mod row_digests;

use std::collections::VecDeque;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt as _};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use self::row_digests::{PolledChange, RowDigests};
use crate::batch_pool::BatchPool;
use crate::error::{Error, ErrorKind, Result};
use crate::model::{
    ChangeBatch, ChangeEdit, ChangeOp, ChangePositionScheme, Checkpoint, PartitionId, Position,
};
use crate::page_reader::PageReader;
use crate::row_store::{RowStore, ScanRange};
use crate::row_transform::{RowTransform, TransformedRows};
use crate::source::{
    BoxedFuture, CaptureMethod, ChangeStream, CompletenessEvidence, PollingCaptureProfile, Source,
};
use crate::timing_settings::wall_clock;

/// LIMIT: items of a store that is compared in passes. Each takes about 150 bytes of memory.
pub const MAX_ITEMS: usize = 2_000_000;
/// LIMIT: bytes of a page.
const PAGE_BYTES: usize = 1 << 20;
/// How often to look at a store that has not changed since its last pass.
const IDLE: Duration = Duration::from_millis(50);

/// What a backend adds to its [`RowStore`], whose single range must be in the bytewise order of its keys.
pub trait PolledStore: Send + Sync {
    /// Asks the backend about its store. Must be cheap.
    fn look(&self) -> BoxedFuture<'_, StoreChangeProbe>;

    /// Returns how often to repeat a pass that has read `bytes`, and `took` this long.
    fn pace(&self, bytes: u64, took: Duration) -> PollingInterval;

    /// Whether changes that were found together must be committed together, as far as a batch holds them.
    fn has_transactions(&self) -> bool;

    /// Runs before each pass. PositionLost ends the passes.
    fn before_pass(&self) -> BoxedFuture<'_, ()> {
        Box::pin(async { Ok(()) })
    }
}

/// What a backend knows about its store without a scan.
#[derive(Default)]
pub struct StoreChangeProbe {
    /// Begins the partition's name. It changes if the store is replaced.
    pub lineage: String,
    /// A value that every commit changes, if there is one. It saves the passes over an idle store.
    pub version: Option<u64>,
    /// A text that the backend wants to find again in a checkpoint, with [`stamp`].
    pub stamp: String,
}

/// How often passes run.
#[derive(Clone, Copy)]
pub struct PollingInterval {
    /// The time from the beginning of a pass to that of the next.
    pub interval: Duration,
    /// What they cost then, if reads are billed.
    pub dollars_a_month: Option<f64>,
}

impl PollingInterval {
    /// Describes passes that each `take` this long.
    pub fn feed(self, take: Duration) -> PollingCaptureProfile {
        let delay_seconds = (self.interval + take).as_secs_f64();
        let dollars_a_month = self.dollars_a_month;
        PollingCaptureProfile {
            way: CaptureMethod::Compare,
            evidence: CompletenessEvidence::Observed,
            delay_seconds,
            dollars_a_month,
            is_answering: false,
        }
    }
}

/// The passes since one snapshot position.
struct PollingSourceState {
    lineage: String,
    partition: PartitionId,
    digests: RowDigests,
    /// The position after the last batch.
    sent: Position,
    /// The number of the last change that no tail will ask for again.
    released: u64,
    /// The numbers of the newest passes that have begun, that have finished, and that a head or a read has asked for.
    begun: u64,
    finished: u64,
    requested: u64,
    /// The store's version when the newest pass began.
    version: Option<u64>,
    next_pass: Instant,
    feed: Option<PollingCaptureProfile>,
}

impl PollingSourceState {
    fn request_pass(&mut self) {
        self.requested = self.begun + 1;
    }

    /// Returns the number of a pass that has everything that the store has at the time of `look`.
    fn pass_for(&mut self, look: &StoreChangeProbe) -> u64 {
        if look.version.is_none() || look.version != self.version {
            self.request_pass();
        }
        self.requested.max(self.begun)
    }

    fn at(&self, position: Position) -> Checkpoint {
        [(self.partition.clone(), position)].into_iter().collect()
    }
}

type SharedSeries = Arc<Mutex<PollingSourceState>>;

/// All series of this process, with the names of their stores. Pipelines that share a reader open a store each.
static ALL: Mutex<Vec<(String, Weak<Mutex<PollingSourceState>>)>> = Mutex::new(Vec::new());

/// Returns `store` for the use of everyone but the [`PollingSource`] with this `name`, which then learn what was read.
pub fn observed(name: String, store: Arc<dyn RowStore>) -> Arc<dyn RowStore> {
    Arc::new(TransformedRows::new(
        store,
        &(Arc::new(PolledRowRecorder(name)) as Arc<dyn RowTransform>),
    ))
}

struct PolledRowRecorder(String);

impl RowTransform for PolledRowRecorder {
    fn before_tail(&self, from: &Checkpoint) -> Option<Arc<dyn RowTransform>> {
        let series = ALL
            .lock()
            .iter()
            .filter_map(|(_, series)| series.upgrade())
            .find(|series| from.names(&series.lock().partition))?;
        Some(Arc::new(SentRowsFilter(series)))
    }

    fn rows(&self, batch: &mut ChangeBatch) -> Result<()> {
        for series in ALL
            .lock()
            .iter()
            .filter(|(name, _)| *name == self.0)
            .filter_map(|(_, series)| series.upgrade())
        {
            let mut series = series.lock();
            if batch
                .rows()
                .filter(|row| series.digests.note_read(*row))
                .count()
                > 0
            {
                series.request_pass();
            }
        }
        Ok(())
    }
}

/// Leaves the rows that no pass has sent yet to the next pass.
///
/// Only a pass gives a row its time in the history. If an initial snapshot copied the row sooner, the replica would hold
/// it at a time at which the history lacks it, and a rewind to that time would remove it.
struct SentRowsFilter(SharedSeries);

impl RowTransform for SentRowsFilter {
    fn rows(&self, batch: &mut ChangeBatch) -> Result<()> {
        let mut series = self.0.lock();
        let sent = parse(&series.sent).map_or(0, |(_, changes, _)| changes);
        batch.edit(|row, _| {
            let is_new = series.digests.note_read(row);
            if is_new || series.digests.has_changed_after(row.key, sent) {
                series.request_pass();
                return Ok(ChangeEdit::LeaveOut);
            }
            Ok(ChangeEdit::Keep)
        })
    }
}

/// Returns the [`StoreChangeProbe::stamp`] of the last pass in `checkpoint`; `None` if that comes from a change stream.
pub fn stamp(checkpoint: &Checkpoint) -> Option<&str> {
    let (_, at) = checkpoint
        .iter()
        .find(|(name, _)| !name.is_engine() && name.as_str().contains("/passes-"))?;
    Some(parse(at)?.2)
}

fn position(finished: u64, changes: u64, stamp: &str) -> Position {
    Position::at(format!("{finished:012}/{changes:016}/{stamp}"))
}

fn parse(position: &Position) -> Option<(u64, u64, &str)> {
    let mut parts = std::str::from_utf8(position.boundary()?)
        .ok()?
        .splitn(3, '/');
    Some((
        parts.next()?.parse().ok()?,
        parts.next()?.parse().ok()?,
        parts.next()?,
    ))
}

/// The source. Clones share one series of passes, and have at most one tail.
#[derive(Clone)]
pub struct PollingSource {
    name: String,
    store: Arc<dyn RowStore>,
    backend: Arc<dyn PolledStore>,
    series: Arc<Mutex<Option<SharedSeries>>>,
}

impl PollingSource {
    /// Creates the source. `name` names the store in messages, and for [`observed`].
    pub fn new(name: String, store: Arc<dyn RowStore>, backend: Arc<dyn PolledStore>) -> Self {
        Self {
            name,
            store,
            backend,
            series: Arc::default(),
        }
    }

    fn series(&self) -> Option<SharedSeries> {
        self.series.lock().clone()
    }

    fn lost(&self, why: &str) -> Error {
        Error::position_lost(format!("cannot go on comparing {}: {why}", self.name))
    }

    /// Makes the first pass, whose rows are no changes.
    async fn begin(&self, lineage: String) -> Result<SharedSeries> {
        let series = Arc::new(Mutex::new(PollingSourceState {
            partition: PartitionId::new(format!(
                "{lineage}/passes-{}",
                uuid::Uuid::new_v4().simple()
            )),
            lineage,
            digests: RowDigests::default(),
            sent: Position::Start,
            released: 0,
            begun: 0,
            finished: 0,
            requested: 1,
            version: None,
            next_pass: Instant::now(),
            feed: None,
        }));
        let mut scanner = PollingScanner::new(self, &series, &BatchPool::new(1, PAGE_BYTES));
        while series.lock().finished == 0 {
            scanner.next().await?;
        }
        let mut all = ALL.lock();
        all.retain(|(_, series)| series.strong_count() > 0);
        all.push((self.name.clone(), Arc::downgrade(&series)));
        Ok(Arc::clone(self.series.lock().insert(series)))
    }
}

impl Source for PollingSource {
    /// Returns an empty checkpoint unless this process makes the passes.
    fn head(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(async {
            let look = self.backend.look().await?;
            let Some(series) = self.series() else {
                return Ok(Checkpoint::default());
            };
            let mut series = series.lock();
            let pass = series.pass_for(&look);
            Ok(series.at(position(pass, 0, "")))
        })
    }

    fn snapshot_position(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(async {
            let lineage = self.backend.look().await?.lineage;
            let series = match self
                .series()
                .filter(|series| series.lock().lineage == lineage)
            {
                Some(series) => series,
                None => self.begin(lineage).await?,
            };
            let series = series.lock();
            Ok(series.at(series.sent.clone()))
        })
    }

    fn tail<'a>(
        &'a self,
        from: &'a Checkpoint,
        pool: &'a BatchPool,
    ) -> BoxedFuture<'a, Box<dyn ChangeStream>> {
        Box::pin(async {
            // A lost source must not look like a gap, or the journal's last changes would not be applied.
            self.backend.look().await?;
            let unknown = || {
                self.lost("this process cannot tell which items were deleted since the checkpoint")
            };
            let shared = self.series().ok_or_else(unknown)?;
            let mut series = shared.lock();
            let at = from.get(&series.partition);
            let (finished, kept, _) = parse(at)
                .filter(|(_, kept, _)| *kept >= series.released && at.ordinal() == 0)
                .ok_or_else(unknown)?;
            if *at != series.sent || series.begun > series.finished {
                series.digests.rewind(kept);
                series.request_pass();
                series.sent = at.clone();
                series.finished = finished;
            }
            drop(series);
            let next = |mut scanner: PollingScanner| async move {
                let batch = scanner.next().await;
                if batch
                    .as_ref()
                    .is_err_and(|error| error.kind() == ErrorKind::PositionLost)
                {
                    scanner
                        .source
                        .series
                        .lock()
                        .take_if(|series| Arc::ptr_eq(series, &scanner.series));
                }
                Some((batch, scanner))
            };
            let batches = stream::unfold(PollingScanner::new(self, &shared, pool), next).boxed();
            Ok(Box::new(PollingChangeStream {
                series: shared,
                batches,
            }) as Box<dyn ChangeStream>)
        })
    }

    fn feed(&self) -> Option<PollingCaptureProfile> {
        self.series()?.lock().feed
    }
}

struct PollingChangeStream {
    series: SharedSeries,
    /// A stream keeps its future, which makes [`ChangeStream::next`] cancel-safe.
    batches: BoxStream<'static, Result<ChangeBatch>>,
}

impl ChangeStream for PollingChangeStream {
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch> {
        Box::pin(async { self.batches.next().await.expect("the passes never end") })
    }

    fn release<'a>(&'a mut self, upto: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        let mut series = self.series.lock();
        series.released = series
            .released
            .max(parse(upto.get(&series.partition)).map_or(0, |(_, changes, _)| changes));
        Box::pin(async { Ok(()) })
    }
}

/// A pass that is under way.
struct PollingScanPass {
    range: ScanRange,
    after: Position,
    stamp: String,
    began: Instant,
    bytes: u64,
    /// The time of its reads. Waiting for a slow destination does not count.
    took: Duration,
    unsent: VecDeque<PolledChange>,
}

/// Makes the passes of one tail.
struct PollingScanner {
    source: PollingSource,
    series: SharedSeries,
    pool: BatchPool,
    pass: Option<PollingScanPass>,
}

impl PollingScanner {
    fn new(source: &PollingSource, series: &SharedSeries, pool: &BatchPool) -> Self {
        Self {
            source: source.clone(),
            series: Arc::clone(series),
            pool: pool.clone(),
            pass: None,
        }
    }

    /// Waits until a pass is due and needed.
    async fn begin_pass(&self) -> Result<PollingScanPass> {
        let mut due = self.series.lock().next_pass;
        loop {
            sleep_until(due).await;
            let began = Instant::now();
            let PollingSource { backend, store, .. } = &self.source;
            let (look, ()) = tokio::try_join!(backend.look(), backend.before_pass())?;
            if look.lineage != self.series.lock().lineage {
                return Err(self.source.lost("it was replaced"));
            }
            let needed = self.series.lock().pass_for(&look);
            if needed > self.series.lock().finished {
                let gone = || {
                    Error::transient(format!(
                        "cannot compare {}: it has no table",
                        self.source.name
                    ))
                };
                let range = store.ranges(1).await?.pop().ok_or_else(gone)?;
                let mut series = self.series.lock();
                series.begun += 1;
                series.version = look.version;
                let after = Position::Start;
                let took = Duration::ZERO;
                let unsent = VecDeque::new();
                return Ok(PollingScanPass {
                    range,
                    after,
                    stamp: look.stamp,
                    began,
                    bytes: 0,
                    took,
                    unsent,
                });
            }
            due = began + IDLE;
        }
    }

    async fn read_page(&self, pass: &mut PollingScanPass) -> Result<()> {
        let asked = Instant::now();
        let mut pages = PageReader::starting_after(
            &*self.source.store,
            &pass.range,
            PAGE_BYTES,
            pass.after.clone(),
        );
        let Some(page) = pages.next().await? else {
            return Ok(());
        };
        let after = pass
            .after
            .boundary()
            .filter(|_| pass.after != Position::Start)
            .map_or(Unbounded, Excluded);
        let digests = &mut self.series.lock().digests;
        pass.unsent
            .extend(digests.merge(after, page.rows(), *page.upto() == Position::End));
        pass.after = page.upto().clone();
        pass.bytes += page.bytes() as u64;
        pass.took += asked.elapsed();
        if digests.len() > MAX_ITEMS {
            let why = format!(
                "it holds more than {MAX_ITEMS} items; let driftless read its change stream"
            );
            return Err(Error::config(format!(
                "cannot compare {} in passes: {why}",
                self.source.name
            )));
        }
        Ok(())
    }

    /// Returns a full batch, or the last one of a pass.
    async fn next(&mut self) -> Result<ChangeBatch> {
        let mut pass = match self.pass.take() {
            Some(pass) => pass,
            None => self.begin_pass().await?,
        };
        let size = |(key, body): &PolledChange| key.len() + body.as_ref().map_or(0, Vec::len);
        while pass.after != Position::End
            && pass.unsent.iter().map(size).sum::<usize>() < self.pool.batch_bytes()
        {
            self.read_page(&mut pass).await?;
        }
        let mut batch = self.pool.take().await;
        let mut series = self.series.lock();
        batch.begin(
            &series.partition,
            series.sent.clone(),
            ChangePositionScheme::Ordinal,
        );
        let table = batch.table(&pass.range.table);
        let found = series.digests.changes;
        let now = wall_clock();
        while let Some((key, body)) = pass.unsent.pop_front() {
            let op = if body.is_some() {
                ChangeOp::Put
            } else {
                ChangeOp::Delete
            };
            batch.push(op, false, table, &key, &body.unwrap_or_default(), now);
            let is_full = batch.bytes() >= self.pool.batch_bytes();
            if is_full || pass.unsent.is_empty() || !self.source.backend.has_transactions() {
                batch.resume_at(position(
                    series.finished,
                    found - pass.unsent.len() as u64,
                    &pass.stamp,
                ));
            }
            if is_full {
                break;
            }
        }
        if pass.after == Position::End && pass.unsent.is_empty() {
            let pace = self.source.backend.pace(pass.bytes, pass.took);
            let released = series.released;
            series.finished = series.begun;
            series.next_pass = pass.began + pace.interval;
            series.feed = Some(pace.feed(pass.took));
            series.digests.trim(released);
            batch.resume_at(position(series.finished, found, &pass.stamp));
        } else {
            self.pass = Some(pass);
        }
        series.sent = batch.upto().clone();
        Ok(batch)
    }
}
