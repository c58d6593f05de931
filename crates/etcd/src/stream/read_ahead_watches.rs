//! Watches that read ahead while the stream is far behind.
//!
//! When a watch is behind, the server sends it at most a thousand revisions every tenth of a second, however fast the
//! network is. See `watchBatchMaxRevs` and `syncWatchersLoop` in etcd's `mvcc/watchable_store.go`. So this module
//! opens more watches, each a thousand revisions further on. When the stream reaches the start of the next watch, it
//! switches to that watch.
//!
//! Invariant: the stream reads one watch at a time, so revisions keep their order. If two watches deliver the same
//! revision, the stream takes it only once.
//!
//! The stream switches only to a watch that has begun to deliver. If the first revision of a new watch is already
//! compacted, the server first confirms the watch, and cancels it afterwards. In that case the stream keeps its present
//! watch, and only misses the speed-up.

use std::collections::VecDeque;
use std::future::pending;
use std::time::Duration;

use driftless_core::error::Result;
use driftless_core::source::BoxedFuture;
use futures_util::FutureExt as _;
use tokio::time::Instant;

use super::poll;
use super::watch_connection::WatchConnection;
use crate::options::AHEAD;
use crate::read_rows::EtcdRowReader;

/// The most revisions that etcd sends to a lagging watch in one batch.
const SERVER_BATCH: i64 = 1_000;
/// How long to wait before opening another read-ahead watch after one has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Returns the first revision of the next read-ahead watch: `begins` + [`SERVER_BATCH`]. `begins` is the first revision
/// of the previous watch. Returns `None` if the new watch would start less than a full batch before `newest`.
fn next(begins: i64, newest: i64) -> Option<i64> {
    Some(begins + SERVER_BATCH).filter(|next| *next + SERVER_BATCH <= newest)
}

/// Returns whether a stream at the revision `cursor` catches up faster with the watch that begins at `start`.
fn helps(start: i64, cursor: i64) -> bool {
    cursor + 1 - start < SERVER_BATCH / 2
}

/// What [`ReadAheadWatches::ready`] waited for.
pub(super) enum ReadAheadEvent {
    /// Another watch was opened, or opening it failed.
    Made(Result<(i64, Box<WatchConnection>)>),
    /// The next watch has begun to deliver, or has ended.
    Delivering,
}

/// Extra watches that start at later revisions. They buffer events until the stream reaches their start.
pub(super) struct ReadAheadWatches {
    /// The watches in order, each with its first revision.
    links: VecDeque<(i64, Box<WatchConnection>)>,
    making: Option<BoxedFuture<'static, (i64, Box<WatchConnection>)>>,
    paused_until: Instant,
}

impl ReadAheadWatches {
    /// Creates an empty set of watches. No watch is opened before the time `paused_until`.
    pub(super) fn new(paused_until: Instant) -> Self {
        Self {
            links: VecDeque::new(),
            making: None,
            paused_until,
        }
    }

    /// Begins to open another watch if that helps. The stream reads `link`, and the server is at revision `newest`.
    pub(super) fn consider(
        &mut self,
        now: Instant,
        reader: &EtcdRowReader,
        link: &WatchConnection,
        newest: i64,
    ) {
        if self.making.is_some() || self.links.len() >= AHEAD || now < self.paused_until {
            return;
        }
        let begins = self
            .links
            .back()
            .map_or(link.assembler.cursor() + 1, |(start, _)| *start);
        let Some(start) = next(begins, newest) else {
            return;
        };
        let made = link.open_another(reader, start - 1);
        self.making = Some(Box::pin(async move { Ok((start, made.await?)) }));
    }

    /// Waits until the caller has work to do. Cancel-safe. `cursor` is the stream's revision.
    /// - `Made`: an attempt to open a watch has finished. Call [`ReadAheadWatches::take`].
    /// - `Delivering`: `cursor` has reached the next watch, and it has responded. Call
    ///   [`ReadAheadWatches::take_next_watch`].
    pub(super) async fn ready(&mut self, cursor: i64) -> ReadAheadEvent {
        let Self { links, making, .. } = self;
        let delivering = async {
            match links.front_mut().filter(|(start, _)| *start <= cursor + 1) {
                // `take_next_watch` repeats this call, and handles its error.
                Some((_, link)) => drop(link.first_response().await),
                None => pending().await,
            }
        };
        tokio::select! {
            made = poll(making) => ReadAheadEvent::Made(made),
            () = delivering => ReadAheadEvent::Delivering,
        }
    }

    /// Adds a newly opened watch. If opening it failed, drops all read-ahead watches and pauses.
    pub(super) fn take(&mut self, made: Result<(i64, Box<WatchConnection>)>, now: Instant) {
        self.making = None;
        match made {
            Ok(made) => self.links.push_back(made),
            Err(error) => {
                tracing::debug!(%error, "cannot open a watch that reads ahead");
                *self = Self::new(now + RETRY_PAUSE);
            }
        }
    }

    /// Returns the watch to which a stream at `cursor` must switch now, if one has begun to deliver.
    pub(super) fn take_next_watch(
        &mut self,
        now: Instant,
        cursor: i64,
    ) -> Option<Box<WatchConnection>> {
        while self
            .links
            .front()
            .is_some_and(|(start, _)| !helps(*start, cursor))
        {
            self.links.pop_front();
        }
        let (_, link) = self
            .links
            .front_mut()
            .filter(|(start, _)| *start <= cursor + 1)?;
        if let Err(error) = link.first_response().now_or_never()? {
            tracing::debug!(%error, place = cursor, "dropped a read-ahead watch that failed");
            *self = Self::new(now + RETRY_PAUSE);
            return None;
        }
        let (start, mut link) = self.links.pop_front()?;
        tracing::debug!(
            start,
            place = cursor,
            "switched to a watch that has read ahead"
        );
        link.assembler.skip_to(cursor);
        Some(link)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_watch_starts_a_thousand_revisions_later_if_it_helps() {
        assert_eq!(
            next(101, 2_100),
            None,
            "the last watch must read these revisions alone"
        );
        assert_eq!(next(101, 2_101), Some(1_101));
        assert_eq!(next(1_101, 9_000), Some(2_101));
    }

    #[test]
    fn nearly_overtaken_watch_is_not_used() {
        assert!(helps(1_001, 1_000));
        assert!(helps(1_001, 1_400));
        assert!(!helps(1_001, 1_500));
    }
}
