//! The task that follows a cluster. It turns answers of the watch and rows of renewed leases into batches, and opens
//! another watch when one is lost.
//!
//! A mark is a position from which a tail can resume. Invariant: the task sets a mark only after a whole revision, a
//! reliable progress notification, or a row of a renewed lease. The task begins a batch only when it has something to
//! deliver, and sends the batch before it waits for anything else. So only a slow consumer can block the task. While
//! the task is blocked, the watch's timeouts do not run.

use std::collections::{BTreeSet, HashMap};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::background_stream::BackgroundChangeStream;
use driftless_core::backoff::RetryBackoff;
use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, PartitionId, Position, SourceTable, UnixMicros,
};
use driftless_core::source::BoxedFuture;
use driftless_core::telemetry::names;
use driftless_core::timing_settings::{TimingSettings, wall_clock};
use etcd_client::proto::{PbEvent, PbKeyValue, PbWatchResponse};
use futures_util::FutureExt as _;
use metrics::gauge;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::change_stream::reopen;
use super::lease_refresh::{LeaseRefreshedRows, LeaseRefresher};
use super::read_ahead_watches::{ReadAheadEvent, ReadAheadWatches};
use super::revision_assembler::WatchUpdate;
use super::shared_state::SharedWatchState;
use super::watch_connection::{WatchConnection, compacted, refused};
use super::watch_health::{WatchAction, WatchHealth};
use super::{ATTEMPT, poll};
use crate::connect::lease_expiry_reader::LeaseExpiry;
use crate::read_rows::EtcdRowReader;
use crate::revision_position;

/// How often overdue leases are counted.
const COUNT_EVERY: Duration = Duration::from_secs(1);
/// LIMIT: how long a slow consumer may block the watch. After that, the task reopens the watch, or fails if the stream
/// is too far behind. The watch's backlog must stay small, because an etcd member accepts no writes while it reads a
/// backlog.
const STALLED: Duration = Duration::from_secs(60);
/// etcd's codes for the two event types.
const PUT: i32 = 0;
const DELETE: i32 = 1;

/// Follows one cluster, starting at a given position.
pub(super) struct EtcdWatchFollower {
    reader: EtcdRowReader,
    shared: Arc<SharedWatchState>,
    tail: u64,
    pool: BatchPool,
    out: mpsc::Sender<Result<ChangeBatch>>,
    cluster: u64,
    partition: PartitionId,
    table: Arc<SourceTable>,
    link: WatchConnection,
    ahead: ReadAheadWatches,
    health: WatchHealth,
    /// The highest revision seen in a response of the watch.
    newest: i64,
    target: watch::Receiver<i64>,
    newest_request: Option<BoxedFuture<'static, (u64, i64)>>,
    refresh: LeaseRefresher,
    /// The newest Raft term that the task knows. When it grows, all leases become due.
    term: u64,
    batch: Option<ChangeBatch>,
    /// The position at which the next batch begins.
    base: Position,
    /// The timestamp of the last lease renewal that the stream delivered. It is part of that renewal's position, see
    /// [`revision_position::between`].
    stamp: UnixMicros,
    next_count: Instant,
    /// Whether the consumer paused for longer than [`STALLED`].
    stalled: bool,
}

impl EtcdWatchFollower {
    /// Starts the task that reads `link`, a watch that begins after the position `from`. `newest`: the cluster's newest
    /// revision. `partial`: the destination already has a part of the next transaction.
    pub(super) fn start(
        reader: &EtcdRowReader,
        shared: &Arc<SharedWatchState>,
        pool: &BatchPool,
        link: WatchConnection,
        from: Position,
        newest: i64,
        partial: bool,
    ) -> BackgroundChangeStream {
        let tail = shared.begin(newest);
        let now = Instant::now();
        let cursor = link.assembler.cursor();
        shared.set_watch_warning(link.watch_warning.clone());
        let follower = |out: mpsc::Sender<Result<ChangeBatch>>| Self {
            reader: reader.clone(),
            shared: Arc::clone(shared),
            tail,
            pool: pool.clone(),
            out,
            cluster: link.live.cluster,
            partition: revision_position::partition(link.live.cluster),
            table: Arc::default(),
            ahead: ReadAheadWatches::new(now),
            health: WatchHealth::new(
                now,
                cursor,
                link.answering,
                link.reaching,
                &reader.cluster.options().timing,
            ),
            link,
            newest: 0,
            target: shared.target(),
            newest_request: None,
            refresh: LeaseRefresher::new(reader, partial.then_some(cursor)),
            term: reader.leases.term(),
            batch: None,
            // Positions must never go back, even if the clock was set back.
            stamp: revision_position::time(&from),
            base: from,
            next_count: now,
            stalled: false,
        };
        let at_end = Arc::clone(shared);
        BackgroundChangeStream::start(|out| follower(out).run(), move || at_end.end(tail))
    }

    /// Follows the cluster until the consumer is gone, or until an error, which it sends to the consumer.
    pub(super) async fn run(mut self) {
        let Err(error) = self.follow().await;
        self.shared.end(self.tail);
        // The consumer may be gone.
        drop(self.out.send(Err(error)).await);
    }

    async fn follow(&mut self) -> Result<!> {
        // Send the consumer a position at once, because the cluster may stay quiet forever.
        let start = self.base.clone();
        self.current_batch().await.resume_at(start);
        loop {
            self.step().await?;
        }
    }

    async fn step(&mut self) -> Result<()> {
        self.send_batch().await?;
        if std::mem::take(&mut self.stalled) {
            return self
                .reconnect(&Error::transient(
                    "driftless has not read from the watch for a minute",
                ))
                .await;
        }
        let now = Instant::now();
        if now >= self.next_count {
            self.count(now);
        }
        self.check_term(now);
        if self.refresh.next(now).is_some_and(|due| due <= now) {
            self.refresh.begin(now);
        }
        let mut until = self
            .refresh
            .next(now)
            .map_or(self.next_count, |due| due.min(self.next_count));
        match self.health.next_action(now) {
            WatchAction::Wait(due) => until = until.min(due),
            WatchAction::Ask => self.ask(now).await,
            WatchAction::GiveUp(why) => return self.reconnect(&Error::transient(why)).await,
        }
        let cursor = self.link.assembler.cursor();
        tokio::select! {
            answer = self.link.next() => self.answered(answer).await?,
            found = self.refresh.found() => {
                if let Some(rows) = self.refresh.take(found, self.link.assembler.cursor())? {
                    self.push_renewed(rows).await?;
                }
                if self.refresh.is_settled() {
                    self.send_batch().await?;
                    self.shared.set_pending(self.tail, false);
                }
            }
            newest = poll(&mut self.newest_request) => {
                self.newest_request = None;
                // A failed request for the newest revision says nothing about the watch.
                if let Ok((cluster, revision)) = newest && cluster == self.cluster {
                    self.health.on_newest(Instant::now(), revision);
                }
            }
            ready = self.ahead.ready(cursor) => match ready {
                ReadAheadEvent::Made(made) => self.ahead.take(made, Instant::now()),
                ReadAheadEvent::Delivering => self.switch_watch(Instant::now()),
            },
            changed = self.target.changed() => {
                drop(changed);
                let revision = *self.target.borrow_and_update();
                self.health.raise_target(Instant::now(), revision);
            }
            () = sleep_until(until) => {}
            () = self.out.closed() => return Err(Error::stopped()),
        }
        Ok(())
    }

    /// Adds a response of the watch to the batch, and then any further responses that have already arrived.
    async fn answered(&mut self, answer: Result<PbWatchResponse>) -> Result<()> {
        let mut next = Some(answer);
        while let Some(answer) = next.take() {
            match answer.and_then(|answer| self.assemble(answer)) {
                Ok(update) => self.take(update).await?,
                Err(error) => return self.lost(error).await,
            }
            if self
                .batch
                .as_ref()
                .is_some_and(|batch| batch.bytes() < self.pool.batch_bytes())
            {
                next = self.link.next().now_or_never();
            }
        }
        Ok(())
    }

    /// Passes a response to the assembler, and updates the watch's health and the read-ahead watches.
    fn assemble(&mut self, answer: PbWatchResponse) -> Result<WatchUpdate> {
        self.reader
            .leases
            .observe_term(answer.header.as_ref().map_or(0, |header| header.raft_term));
        let newest = answer.header.as_ref().map_or(0, |header| header.revision);
        let update = self.link.assembler.take(answer)?;
        let now = Instant::now();
        let cursor = self.link.assembler.cursor();
        self.health.on_answer(now, cursor);
        self.newest = self.newest.max(newest);
        self.switch_watch(now);
        self.ahead.consider(now, &self.reader, &self.link, newest);
        Ok(update)
    }

    /// Switches to a watch that has read ahead, if the stream has reached the start of that watch.
    fn switch_watch(&mut self, now: Instant) {
        if let Some(link) = self
            .ahead
            .take_next_watch(now, self.link.assembler.cursor())
        {
            self.link = *link;
        }
    }

    /// Counts the leases that were not read again in time, and reports the number.
    fn count(&mut self, now: Instant) {
        self.next_count = now + COUNT_EVERY;
        let overdue = self.refresh.due.overdue(now);
        self.shared.overdue(overdue);
        gauge!(names::LEASES_OVERDUE, "pipeline" => self.reader.cluster.options().pipeline.clone())
            .set(overdue as f64);
    }

    async fn take(&mut self, update: WatchUpdate) -> Result<()> {
        match update {
            WatchUpdate::Created | WatchUpdate::Alive => Ok(()),
            WatchUpdate::Quiet(revision) => {
                self.current_batch()
                    .await
                    .resume_at(revision_position::position(revision));
                Ok(())
            }
            WatchUpdate::Revisions(events, _) => self.events(events).await,
            WatchUpdate::Compacted(revision) => {
                let cursor = self.link.assembler.cursor();
                match revision > cursor + 1 {
                    true => Err(compacted(cursor, revision)),
                    // This watch was opened to read ahead. Since then the cluster has compacted revisions that the
                    // stream has already passed.
                    false => self.reconnect(&compacted(cursor, revision)).await,
                }
            }
            WatchUpdate::Refused(why) => self.lost(refused(&why)).await,
        }
    }

    /// Requests a progress notification from the watch. Also asks the cluster for its newest revision, unless the watch
    /// is known to be behind.
    async fn ask(&mut self, now: Instant) {
        // This fails only if the watch has ended. The next read of the watch reports that.
        drop(self.link.requests.request_progress().await);
        self.health.asked(now);
        if !self.health.is_behind() && self.newest_request.is_none() {
            let reader = self.reader.clone();
            self.newest_request = Some(Box::pin(async move { reader.newest().await }));
        }
    }

    /// Makes all leases due after an election, because a new leader restarts every lease.
    fn check_term(&mut self, now: Instant) {
        let term = self.reader.leases.term();
        if term > self.term {
            if self.term > 0 {
                self.refresh.due.all(now);
            }
            self.term = term;
        }
    }

    async fn lost(&mut self, error: Error) -> Result<()> {
        match error.kind() {
            // An expired login looks like `Config` or `Refused`; the next watch logs in again.
            ErrorKind::Transient
            | ErrorKind::Throttled(_)
            | ErrorKind::Config
            | ErrorKind::Refused => self.reconnect(&error).await,
            _ => Err(error),
        }
    }

    fn timing(&self) -> &TimingSettings {
        &self.reader.cluster.options().timing
    }

    /// Opens another watch, at another peer if there is one.
    async fn reconnect(&mut self, why: &Error) -> Result<()> {
        let pipeline = &self.reader.cluster.options().pipeline;
        metrics::counter!(names::WATCHES_LOST, "pipeline" => pipeline.clone()).increment(1);
        tracing::warn!(pipeline, %why, "a watch was lost; starting a new one, at another peer if there is one");
        self.send_batch().await?;
        self.ahead = ReadAheadWatches::new(Instant::now());
        self.reader.cluster.forget(&self.link.live);
        let reader = &self.reader;
        let cluster = self.cluster;
        let out = &self.out;
        let cursor = self.link.assembler.cursor();
        let backoff = RetryBackoff::new(Duration::from_millis(50), Duration::from_secs(1))
            .within(self.timing().limits.rewatch());
        let should_retry = |link: &Result<_>| {
            link.as_ref()
                .is_err_and(|error| error.kind() == ErrorKind::Transient)
                && !out.is_closed()
        };
        let link = backoff
            .retry(|| Box::pin(reopen(reader, cluster, cursor)), should_retry)
            .await?;
        self.shared.note_reconnection();

        // This machine may have been suspended, which stops its monotonic clock. So read all leases again.
        self.refresh.due.all(Instant::now());
        self.shared.set_watch_warning(link.watch_warning.clone());
        let now = Instant::now();
        self.health = WatchHealth::new(now, cursor, link.answering, link.reaching, self.timing());
        self.health.raise_target(now, *self.target.borrow());
        self.link = link;
        Ok(())
    }

    /// Adds the events of whole revisions to the stream.
    async fn events(&mut self, events: Vec<PbEvent>) -> Result<()> {
        let keys = Arc::clone(&self.reader.keys);
        let leased = |event: &PbEvent| {
            let kv = event
                .kv
                .as_ref()
                .filter(|kv| kv.lease != 0 && keys.key(&kv.key).is_some());
            kv.map(|kv| kv.lease)
        };
        let leases: BTreeSet<i64> = events.iter().filter_map(leased).collect();
        let ends = self
            .reader
            .leases
            .ends_within(&leases, self.timing().limits.rewatch())
            .await?;
        let now = Instant::now();
        let mut at = wall_clock();
        for (lease, ends) in &ends {
            self.refresh.due.delivered(*lease, *ends, now, at);
        }
        let newest = self.newest.max(*self.target.borrow());
        let mut unreadable = 0;
        let mut events = events.into_iter().peekable();
        while let Some(event) = events.next() {
            let Some(kv) = &event.kv else { continue };
            let revision = kv.mod_revision;
            if self.reader.keys.key(&kv.key).is_some() {
                // The lease has ended, so etcd has deleted the key, and the stream will deliver that later. So deliver
                // a delete instead of this put. If a new leader has restarted the lease, the task reads the key again.
                let ended = revision < newest && ends.get(&kv.lease) == Some(&LeaseExpiry::Gone);
                unreadable += self
                    .event(if ended { DELETE } else { event.r#type }, kv, &ends, at)
                    .await?;
            }
            let whole = events
                .peek()
                .and_then(|next| next.kv.as_ref())
                .is_none_or(|next| next.mod_revision > revision);
            if whole {
                self.current_batch()
                    .await
                    .resume_at(revision_position::position(revision));
                // A backlog arrives at once. Each revision needs a time of its own, so that `--at` can end between two.
                at = wall_clock().max(at + 1);
            }
            if self.is_full() {
                self.send_batch().await?;
            }
        }
        self.reader.report_unreadable(unreadable);
        Ok(())
    }

    /// Adds one event to the batch as a change. A put with an unreadable value becomes a delete. Returns the number of
    /// unreadable values: 0 or 1.
    async fn event(
        &mut self,
        kind: i32,
        kv: &PbKeyValue,
        ends: &HashMap<i64, LeaseExpiry>,
        at: UnixMicros,
    ) -> Result<u64> {
        self.refresh.touch(&kv.key, kv.mod_revision);
        let mut body = Vec::new();
        let readable = match kind {
            PUT => self.reader.body(kv, ends, &mut body)?,
            DELETE => false,
            _ => {
                return Err(Error::corrupt(format!(
                    "cannot {ATTEMPT}: an event is neither a put nor a delete"
                )));
            }
        };
        let Some(key) = self.reader.keys.key(&kv.key) else {
            return Ok(0);
        };
        let table = Arc::clone(&self.table);
        let batch = self.current_batch().await;
        let table = batch.table(&table);
        match readable {
            true => batch.push(ChangeOp::Put, kv.version == 1, table, key, &body, at),
            false => batch.push(ChangeOp::Delete, false, table, key, &[], at),
        }
        Ok(u64::from(kind == PUT && !readable))
    }

    /// Adds rows of renewed leases at the stream's present position. Each row gets its own mark (resume position), so
    /// that it does not count as part of the next transaction.
    async fn push_renewed(&mut self, found: LeaseRefreshedRows) -> Result<()> {
        let at = wall_clock();
        let revision = self.link.assembler.cursor();
        for row in &found.rows {
            let mut body = Vec::new();
            if !self.reader.body(row, &found.ends, &mut body)? {
                continue;
            }
            let Some(key) = self.reader.keys.key(&row.key) else {
                continue;
            };
            let table = Arc::clone(&self.table);
            self.stamp = at.max(self.stamp + 1);
            let upto = revision_position::between(revision, self.stamp);
            let batch = self.current_batch().await;
            let table = batch.table(&table);
            batch.push(ChangeOp::Put, false, table, key, &body, at);
            batch.resume_at(upto);
            if self.is_full() {
                self.send_batch().await?;
            }
        }
        Ok(())
    }

    /// Returns the batch that is being filled, or begins a new batch.
    async fn current_batch(&mut self) -> &mut ChangeBatch {
        if self.batch.is_none() {
            let pool = self.pool.clone();
            let mut batch = self.wait_for_consumer(pool.take()).await;
            batch.begin(
                &self.partition,
                self.base.clone(),
                ChangePositionScheme::Ordinal,
            );
            self.batch = Some(batch);
        }
        self.batch.as_mut().expect("a batch was just begun")
    }

    fn is_full(&self) -> bool {
        self.batch
            .as_ref()
            .is_some_and(|batch| batch.bytes() >= self.pool.batch_bytes())
    }

    /// Sends the batch that is being filled, if there is one.
    ///
    /// # Errors
    /// Stopped if the consumer is gone.
    async fn send_batch(&mut self) -> Result<()> {
        let Some(batch) = self.batch.take() else {
            return Ok(());
        };
        self.base = match batch.len().checked_sub(1).filter(|_| batch.is_open()) {
            Some(last) => batch.position(last),
            None => batch.upto().clone(),
        };
        self.shared.set_delivered(batch.upto());
        let out = self.out.clone();
        self.wait_for_consumer(out.send(Ok(batch)))
            .await
            .map_err(|_| Error::stopped())
    }

    /// Awaits `wait`, a future that depends on the consumer. The watch's timeouts do not run meanwhile. The task also
    /// polls no leases, so a key that was renewed at the source may expire at the destination. If leases become
    /// overdue, `Source::head` blocks until the task has polled them.
    async fn wait_for_consumer<T>(&mut self, wait: impl Future<Output = T>) -> T {
        let since = Instant::now();
        let mut wait = pin!(wait);
        let done = loop {
            if let Ok(done) = timeout(COUNT_EVERY, &mut wait).await {
                break done;
            }
            let now = Instant::now();
            self.count(now);
            if self.refresh.miss(now) {
                self.shared.set_pending(self.tail, true);
            }
        };
        if since.elapsed() > Duration::from_millis(100) {
            self.health.resume(Instant::now());
            self.stalled |= since.elapsed() > STALLED;
        }
        done
    }
}
