//! Reads all shards of a stream, in one task.
//!
//! The task is a single loop, so it sends everything in a well-defined order. It requests pages of different shards at
//! the same time, and passes them to the tail one after the other. When a shard ends, its *children* continue it. The
//! task first *announces* the children: it sends their first positions. Only then does it send the shard's end. The
//! task lists the shards when the stream is opened and when a shard ends. A new shard may appear late, so the task
//! repeats each such listing a few times.

mod shard_listing;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::failpoint;
use driftless_core::model::{ChangeBatch, Checkpoint, Position};
use driftless_core::source::{CaptureMethod, CompletenessEvidence, PollingCaptureProfile};
use driftless_core::telemetry::names;
use futures_util::future::BoxFuture;
use metrics::gauge;
use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until};

use super::batch_filler::StreamBatchFiller;
use super::head_requests::{EmptyPageCounter, PendingHead, ShardPageTimestamps, ShardSearchTime};
use super::page_requests::{PageRequestOutcome, PendingPageRequests};
use super::poll_schedule::{ShardPageFullness, ShardPollSchedule};
use super::record_conversion;
use super::resume_check::{OpenedDynamoStream, refuse_if_trimmed};
use super::shard_lineage::ShardLineage;
use super::shard_offset::{
    ShardOffset, {self},
};
use super::shared_state::{SharedStreamState, StreamHeadRequest};
use super::streams_client::{
    DynamoStreamsClient, ShardListing, ShardReadError, ShardRecordPage, lost,
};
use crate::options::{DynamoCaptureSetting, DynamoOptions, SHARED_UNITS};
use crate::server_clock::local_time;
use crate::{DynamoStore, DynamoTableClient, cost_estimate};

/// After a page with this many records, the shard's next page is requested as soon as the configured pause allows.
const PLENTY: usize = 100;
/// About how long it takes to send a page to the tail. If the shard's next page is due within this time, the task
/// requests the next page first, and then sends the current one.
const SOON: Duration = Duration::from_millis(5);
/// LIMIT: how often in a row a shard may fail to answer before the stream ends with an error.
const FAILURES: u32 = 8;
/// How long the service may throttle a shard before driftless reports it to the operator.
const REPORT_THROTTLING: Duration = Duration::from_secs(30);
/// The first and the longest pause between listings, while the task waits for the children of an ended shard to appear.
const LISTING_PAUSES: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(5));
/// How many times the task lists the shards again after a shard has ended, or after the stream was opened. A listing
/// may show one child long before the other.
const RELISTINGS: u32 = 3;
/// The pause before the shards are listed again (see [`RELISTINGS`]), as a multiple of `stream_settle`. The pause
/// doubles with each listing.
const RELIST_AFTER: u32 = 10;
/// The creation times of a shard's records may be out of order by this many seconds.
const MAX_SKEW: i64 = 60;
/// LIMIT: how long a shard must be missing from listings before the lanes may forget its end. A multiple of
/// `stream_settle`: about half an hour by default.
const FORGET_AFTER: i64 = 1000;
/// Seconds between two position updates for a shard that has had no record yet.
const IDLE_UPDATE: i64 = 600;

/// A shard that is being read.
struct ShardReader {
    offset: ShardOffset,
    iterator: Option<String>,
    schedule: ShardPollSchedule,
    is_asked: bool,
    failures: u32,
    /// When DynamoDB began to throttle this shard; `None` if it does not throttle it.
    throttled: Option<Instant>,
    /// Counts the empty pages since the shard's last record.
    empty_pages: EmptyPageCounter,
    reach: ShardSearchTime,
    /// Whether the iterator descends from one of [`OpenedDynamoStream::latest`].
    is_exact: bool,
    /// Everything that was written to the shard before this second has been read.
    seen: i64,
}

/// A shard whose records were all sent. Its end was not sent yet.
struct DrainedShard {
    at: Instant,
    offset: ShardOffset,
    seen: i64,
    /// When driftless requested the first listing that showed a child of this shard.
    child_listed: Option<Instant>,
    listings: u32,
}

type ListingFuture = BoxFuture<'static, Result<(ShardListing, bool)>>;

pub(super) struct DynamoStreamFollower {
    streams: DynamoStreamsClient,
    shared: Arc<SharedStreamState>,
    filler: StreamBatchFiller,
    lineage: ShardLineage,
    readers: BTreeMap<String, ShardReader>,
    drained: BTreeMap<String, DrainedShard>,
    pages: PendingPageRequests,
    next_listing: Option<ListingFuture>,
    list_at: Option<Instant>,
    /// How many repeated listings were scheduled since a shard last ended; at most [`RELISTINGS`].
    relistings: u32,
    /// When listings first showed a gap; `None` if the last listing shows none.
    gap_since: Option<Instant>,
    head_requests: mpsc::UnboundedReceiver<StreamHeadRequest>,
    pending_heads: Vec<(PendingHead, oneshot::Sender<Checkpoint>)>,
    iterators: BTreeMap<String, String>,
    latest: BTreeMap<String, String>,
    /// The running request for the auth servers, and when the next one is due.
    finding_servers: Option<BoxFuture<'static, ()>>,
    find_servers_at: Instant,
    /// What the last head rested on.
    evidence: CompletenessEvidence,
    /// See [`OpenedDynamoStream::created`].
    created: Option<i64>,
    settle: Duration,
}

impl DynamoStreamFollower {
    pub(super) fn new(
        streams: &DynamoStreamsClient,
        shared: &Arc<SharedStreamState>,
        pool: &BatchPool,
        opened: OpenedDynamoStream,
        head_requests: mpsc::UnboundedReceiver<StreamHeadRequest>,
        out: mpsc::Sender<Result<ChangeBatch>>,
    ) -> Self {
        let OpenedDynamoStream {
            arn,
            created,
            keys,
            table,
            lineage,
            iterators,
            latest,
        } = opened;
        let settle = streams.access().options().stream_settle;
        // These lookups cover two minutes of writes at most. Behind a slow snapshot, they would hold up the stream.
        let lookups = DynamoTableClient::new(&DynamoOptions {
            read_limit: Some(SHARED_UNITS),
            ..streams.access().options().clone()
        });
        Self {
            pages: PendingPageRequests::new(streams, &arn, pool.count() * pool.batch_bytes()),
            filler: StreamBatchFiller {
                pool: pool.clone(),
                out,
                store: DynamoStore::new(&lookups),
                arn,
                keys,
                table,
                overlaps: BTreeMap::new(),
            },
            streams: streams.clone(),
            shared: Arc::clone(shared),
            lineage,
            readers: BTreeMap::new(),
            drained: BTreeMap::new(),
            next_listing: None,
            list_at: Some(Instant::now() + settle * RELIST_AFTER),
            relistings: 1,
            gap_since: None,
            head_requests,
            pending_heads: Vec::new(),
            iterators,
            latest,
            finding_servers: None,
            find_servers_at: Instant::now() + streams.access().options().timing.periods.guard,
            evidence: CompletenessEvidence::Unconfirmed,
            created,
            settle,
        }
    }

    /// Reads until an error occurs or the tail is gone. Sends the error to the tail.
    pub(super) async fn run(mut self) {
        let Err(error) = self.follow().await;
        if error.kind() != ErrorKind::Stopped {
            drop(self.filler.out.send(Err(error)).await);
        }
    }

    async fn follow(&mut self) -> Result<!> {
        // The task may send a shard's end only after it has announced all of the shard's children. The shards in
        // `end_pending` may have more children. So they wait for a listing, like shards that were just read to their
        // end.
        for shard in self.lineage.end_pending() {
            let Some(offset) = self.lineage.offset(&shard).cloned() else {
                continue;
            };
            self.lineage.drained(&shard);
            let at = Instant::now();
            let seen = offset.seen();
            self.drained.insert(
                shard,
                DrainedShard {
                    at,
                    offset,
                    seen,
                    child_listed: None,
                    listings: 0,
                },
            );
            self.list_at = Some(at);
        }
        loop {
            self.begin_shards().await?;
            self.answer_heads();
            self.mind_servers()?;
            self.ask_pages();
            self.list_if_due();
            let due = self.due();
            tokio::select! {
                biased;
                asked = self.head_requests.recv() => {
                    // The channel is closed when the tail is gone. Then this task ends, too.
                    let asked = asked.ok_or_else(Error::stopped)?;
                    self.pending_heads.push((PendingHead::new(asked.at, self.settle), asked.answer));
                }
                // This branch comes before the pages, because a busy stream may always have another page ready.
                listed = wait(&mut self.next_listing) => {
                    self.next_listing = None;
                    let (listing, is_on) = listed?;
                    self.listed(listing, is_on).await?;
                }
                () = wait(&mut self.finding_servers) => self.finding_servers = None,
                Some(answer) = self.pages.next() => self.answered(answer?).await?,
                () = sleep_until(due) => {}
            }
        }
    }

    /// Looks for auth servers if that is due. Fails if they leave no room, and driftless may compare instead.
    fn mind_servers(&mut self) -> Result<()> {
        let options = self.streams.access().options();
        let now = Instant::now();
        // The stream shows a server sooner, but not while the reader is behind or refused.
        if self.finding_servers.is_none() && now >= self.find_servers_at {
            self.find_servers_at = now + options.timing.periods.guard;
            let shared = Arc::clone(&self.shared);
            self.finding_servers = Some(Box::pin(async move { drop(shared.find_servers().await) }));
        }
        if options.changes == DynamoCaptureSetting::Auto && self.shared.readers.lock().has_no_room()
        {
            let why = "two auth servers read its stream, and AWS refuses a third reader";
            return Err(lost(&format!("follow table {}", options.table), why));
        }
        Ok(())
    }

    fn report_feed(&self) {
        let others = self.shared.readers.lock();
        let now = Instant::now();
        let way = others
            .paused_until(now)
            .map_or(CaptureMethod::Stream, |_| CaptureMethod::Paused);
        let options = self.streams.access().options();
        let may_pause = others.is_wary(now) || way == CaptureMethod::Paused;
        let usual =
            cost_estimate::stream(options, self.readers.len(), others.is_crowded(), may_pause);
        *self.shared.feed.lock() = Some(PollingCaptureProfile {
            way,
            evidence: self.evidence,
            ..usual
        });

        if way == CaptureMethod::Paused {
            failpoint::reach("stream-paused");
        }
    }

    /// Sends the first position of each late shard (see [`ShardLineage::late`]). Then begins to read the shards that are
    /// ready.
    async fn begin_shards(&mut self) -> Result<()> {
        for (shard, offset) in self.lineage.late() {
            self.announce(&shard, offset).await?;
        }
        let ready: Vec<(String, ShardOffset)> = self
            .lineage
            .ready()
            .filter(|(id, _)| !self.readers.contains_key(*id))
            .map(|(id, offset)| (id.to_owned(), offset.clone()))
            .collect();
        let options = self.streams.access().options();
        let least = options.reader_pause;
        let quiet = options.timing.periods.quiet_shard;
        for (id, offset) in ready {
            let latest = self.latest.remove(&id);
            let proven = self.iterators.remove(&id);
            let seen = offset.seen();
            let is_exact = latest.is_some();
            // A shard without an iterator was not ready when the stream was opened. Its parent has just ended, so the
            // shard has no records from before `seen`. The auth servers are about to move there, too.
            let is_resumed = proven.is_some() && !is_exact;
            if proven.is_none() {
                self.shared.readers.lock().give_way(Instant::now());
            }
            let empty_pages = if is_resumed {
                EmptyPageCounter::after(&offset, self.created)
            } else {
                EmptyPageCounter::since(seen)
            };
            let reach = if is_exact {
                ShardSearchTime(seen)
            } else {
                ShardSearchTime::after(&offset, &id, self.created)
            };
            let iterator = latest.or(proven);
            let schedule = ShardPollSchedule::new(Instant::now(), least, quiet);
            let is_asked = false;
            let failures = 0;
            let throttled = None;
            self.readers.insert(
                id,
                ShardReader {
                    offset,
                    iterator,
                    schedule,
                    is_asked,
                    failures,
                    throttled,
                    empty_pages,
                    reach,
                    is_exact,
                    seen,
                },
            );
            self.report_readers();
        }
        Ok(())
    }

    async fn announce(&mut self, shard: &str, offset: ShardOffset) -> Result<()> {
        self.filler
            .resume_at(shard, Position::Start, offset.position())
            .await?;
        self.lineage.announce(shard, offset);
        Ok(())
    }

    fn report_readers(&self) {
        let stream = self.streams.access().options().pipeline.clone();
        gauge!(names::SHARDS_READ, "pipeline" => stream).set(self.readers.len() as f64);
    }

    /// Requests the pages that are due, the most overdue first.
    fn ask_pages(&mut self) {
        let now = Instant::now();
        let mut due: Vec<(Instant, String)> = self
            .readers
            .iter()
            .filter(|(_, reader)| !reader.is_asked)
            .map(|(id, reader)| (self.page_due(id, reader), id.clone()))
            .filter(|(due, _)| *due <= now)
            .collect();
        due.sort_unstable();
        for (_, id) in due.into_iter().take(self.pages.room()) {
            let Some(reader) = self.readers.get_mut(&id) else {
                continue;
            };
            reader.is_asked = true;
            self.pages
                .ask(id, now, reader.offset.clone(), reader.iterator.take());
        }
    }

    /// Returns when a shard's next page is due. The page may be due sooner if a request for the head waits for this
    /// shard.
    fn page_due(&self, shard: &str, reader: &ShardReader) -> Instant {
        let waits = self
            .pending_heads
            .iter()
            .map(|(pending, _)| pending)
            .filter(|pending| !pending.has_passed(shard));
        let since = waits.map(PendingHead::from).min();
        let due = since.map_or(reader.schedule.due(), |since| {
            reader.schedule.due_for(since)
        });
        self.shared.readers.lock().paused_until(due).unwrap_or(due)
    }

    /// Returns when the task has to act next.
    fn due(&self) -> Instant {
        let room = self.pages.room() > 0;
        let pages = self
            .readers
            .iter()
            .filter(|(_, reader)| room && !reader.is_asked);
        let pages = pages.map(|(id, reader)| self.page_due(id, reader));
        let look = self.list_at.filter(|_| self.next_listing.is_none());
        let far = Instant::now() + Duration::from_secs(60);
        let servers = self
            .finding_servers
            .is_none()
            .then_some(self.find_servers_at);
        pages
            .chain(look)
            .chain(servers)
            .chain([far])
            .min()
            .unwrap_or(far)
    }

    async fn answered(&mut self, answer: PageRequestOutcome) -> Result<()> {
        let PageRequestOutcome {
            shard,
            asked,
            iterator,
            page,
        } = answer;
        let now = Instant::now();
        let Some(reader) = self.readers.get_mut(&shard) else {
            return Ok(());
        };
        reader.is_asked = false;
        reader.schedule.least = self
            .streams
            .access()
            .options()
            .shard_pause(self.shared.readers.lock().is_crowded());
        let page = match page {
            Ok(page) => page,
            Err(ShardReadError::Expired) => {
                tracing::debug!(
                    shard,
                    "an iterator has expired; driftless requests a new one"
                );
                reader.failures += 1;
                if reader.failures >= FAILURES {
                    let what =
                        format!("{FAILURES} iterators in a row expired before they were used");
                    return Err(Error::transient(what).during(format!("follow shard {shard}")));
                }
                reader.empty_pages = EmptyPageCounter::after(&reader.offset, self.created);
                reader.reach = ShardSearchTime::after(&reader.offset, &shard, self.created);
                reader.is_exact = false;
                reader.schedule.renewed(now);
                return Ok(());
            }
            Err(ShardReadError::Throttled) => {
                let pipeline = &self.streams.access().options().pipeline;
                metrics::counter!(names::STREAM_REFUSED, "pipeline" => pipeline.clone())
                    .increment(1);
                tracing::debug!(
                    pipeline,
                    "a shard throttled a request; reading it less often for a while"
                );
                let since = *reader.throttled.get_or_insert(now);
                if now >= since + REPORT_THROTTLING {
                    self.shared.set_problem(Some(format!(
                        "other programs read shard {shard} of the source's stream, and DynamoDB allows only two \
                         readers: it has refused all requests of driftless for {} seconds",
                        (now - since).as_secs()
                    )));
                }
                reader.iterator = iterator;
                reader.schedule.throttled(now);
                self.shared.readers.lock().refused(now);
                return Ok(());
            }
            Err(ShardReadError::Transient(error)) => {
                reader.failures += 1;
                if reader.failures >= FAILURES {
                    return Err(error);
                }
                reader.iterator = iterator;
                reader.schedule.failed(now, reader.failures);
                return Ok(());
            }
            Err(ShardReadError::Lost(error) | ShardReadError::Permanent(error)) => {
                return Err(error);
            }
        };
        reader.failures = 0;
        self.shared.readers.lock().served(now);
        let has_key = |prefix: &[u8]| {
            page.records
                .iter()
                .any(|one| record_conversion::is_under(one, prefix))
        };
        if self
            .streams
            .access()
            .options()
            .heartbeat_prefix
            .is_some_and(has_key)
        {
            self.find_servers_at = now;
        }
        if matches!(self.shared.start_lock.get(), Some(Some(lock)) if has_key(lock.as_bytes())) {
            self.shared.readers.lock().starting(now);
        }
        if reader
            .throttled
            .take()
            .is_some_and(|since| now >= since + REPORT_THROTTLING)
        {
            self.shared.set_problem(None);
        }
        if let Some(second) = page.second {
            let kept = refuse_if_trimmed(&reader.offset, second);
            kept.map_err(|error| error.during(format!("follow shard {shard}")))?;
        }
        self.send_page(&shard, (asked, now), page).await
    }

    /// Sends the records of a page to the tail, and updates the state of its shard. `asked` is when the page was
    /// requested, and `now` when it arrived.
    async fn send_page(
        &mut self,
        shard: &str,
        (asked, now): (Instant, Instant),
        page: ShardRecordPage,
    ) -> Result<()> {
        let Some(reader) = self.readers.get_mut(shard) else {
            return Ok(());
        };
        let count = page.records.len();
        let quiet = if count == 0 {
            reader.empty_pages.page(asked, page.second)
        } else {
            None
        };
        let quiet = quiet.filter(|_| page.next.is_some());
        let is_last = page.next.is_none();
        reader.iterator = page.next;
        let second = page.second.unwrap_or_else(local_time);
        let is_current = count == 0 && reader.reach.page(None, second, reader.schedule.least);
        let size = match count {
            0 if is_current && reader.empty_pages.is_enough(page.second) => {
                ShardPageFullness::Nothing
            }
            0 | PLENTY.. => ShardPageFullness::Plenty,
            _ => ShardPageFullness::Some,
        };
        reader.schedule.answered(now, size);
        // This page takes memory until it is sent, and so does the next one. So request the next one now only if there
        // is room for two.
        if count >= PLENTY
            && !is_last
            && reader.schedule.due() <= now + SOON
            && self.pages.room() > 1
        {
            reader.is_asked = true;
            self.pages.ask(
                shard.to_owned(),
                reader.schedule.due(),
                reader.offset.clone(),
                reader.iterator.take(),
            );
            // Tokio queues a new task on the thread that spawned it. Without `yield_now`, the request would wait until
            // this page is sent.
            yield_now().await;
        }
        reader.offset = self
            .filler
            .records(shard, &reader.offset, reader.is_exact, page.records)
            .await?;
        let newest = (count > 0).then(|| reader.offset.seen());
        if newest.is_some() {
            reader.reach.page(newest, second, reader.schedule.least);
        }
        reader.empty_pages = newest.map_or(reader.empty_pages, EmptyPageCounter::since);
        reader.seen = reader
            .seen
            .max(newest.map_or(0, |newest| newest - MAX_SKEW));
        if let (Some(second), Some(_)) = (page.second, quiet) {
            let settle = i64::try_from(self.settle.as_secs()).unwrap_or(MAX_SKEW);
            reader.seen = reader.seen.max(second - settle - MAX_SKEW);
        }
        if reader.offset.is_begin() && reader.seen - reader.offset.seen() >= IDLE_UPDATE {
            let fresh = ShardOffset::begin(reader.seen).with_snapshot(reader.offset.snapshot());
            self.filler
                .resume_at(shard, reader.offset.position(), fresh.position())
                .await?;
            reader.offset = fresh;
        }
        self.lineage.moved(shard, &reader.offset);
        let times = ShardPageTimestamps {
            asked,
            second: page.second,
            newest,
            quiet,
            is_current,
        };
        for (pending, _) in &mut self.pending_heads {
            pending.page(shard, &times);
        }
        if is_last {
            self.filler.end_overlap(shard).await?;
            let offset = reader.offset.clone();
            let seen = reader.seen;
            tracing::debug!(
                shard,
                "a shard was read to its end; looking for its children"
            );
            self.lineage.drained(shard);
            self.readers.remove(shard);
            self.drained.insert(
                shard.to_owned(),
                DrainedShard {
                    at: now,
                    offset,
                    seen,
                    child_listed: None,
                    listings: 0,
                },
            );
            self.list_at = Some(now);
            self.report_readers();
        }
        Ok(())
    }

    /// Answers each request for the head once the reader has read all records that existed at the time of the request.
    fn answer_heads(&mut self) {
        self.pending_heads.retain(|(_, answer)| !answer.is_closed());
        let shards: Vec<&str> = self.lineage.open_shards().map(|(id, _)| id).collect();
        let is_ready = |pending: &PendingHead| shards.iter().all(|shard| pending.has_passed(shard));
        let ready: Vec<_> = self
            .pending_heads
            .extract_if(.., |(pending, _)| is_ready(pending))
            .collect();
        self.evidence = ready
            .last()
            .map_or(self.evidence, |(pending, _)| pending.evidence);
        self.report_feed();
        for (_, answer) in ready {
            let open = self
                .lineage
                .open_shards()
                .map(|(id, at)| (id, at.position()));
            let all = self
                .lineage
                .ended()
                .map(|id| (id, Position::End))
                .chain(open);
            let head = all
                .map(|(id, at)| (shard_offset::partition(&self.filler.arn, id), at))
                .collect();
            // The caller may be gone.
            drop(answer.send(head));
        }
    }
}

/// Waits for a future, or forever if there is none.
async fn wait<T>(future: &mut Option<BoxFuture<'static, T>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
