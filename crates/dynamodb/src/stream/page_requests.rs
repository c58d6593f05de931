//! Requests pages of shards, a few at the same time, each in a task of its own. So some pages arrive and are parsed
//! while the reader passes another page to the tail.

use std::time::Duration;

use driftless_core::error::{Error, Result};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::shard_offset::ShardOffset;
use super::streams_client::{DynamoStreamsClient, ShardReadError, ShardRecordPage};

/// LIMIT: bytes of memory that a page of 1 MB takes while it is parsed. This decides how many pages are requested at
/// the same time.
const PAGE_BYTES: usize = 8 << 20;
/// LIMIT: pages that are requested at the same time, however much memory there is.
const AT_ONCE: usize = 16;

/// The precision of the runtime's timers. A page that is due within this time is requested at once, because a sleep
/// would overshoot.
const TICK: Duration = Duration::from_millis(1);

/// The outcome of a request for a page.
pub(super) struct PageRequestOutcome {
    pub(super) shard: String,
    /// When the page was requested.
    pub(super) asked: Instant,
    pub(super) iterator: Option<String>,
    pub(super) page: Result<ShardRecordPage, ShardReadError>,
}

/// The page requests of one stream that are in flight.
pub(super) struct PendingPageRequests {
    streams: DynamoStreamsClient,
    arn: String,
    at_once: usize,
    asked: JoinSet<PageRequestOutcome>,
}

impl PendingPageRequests {
    /// Creates an empty set of requests. The pages in flight may take about `memory` bytes.
    pub(super) fn new(streams: &DynamoStreamsClient, arn: &str, memory: usize) -> Self {
        let at_once = (memory / PAGE_BYTES).clamp(1, AT_ONCE);
        Self {
            streams: streams.clone(),
            arn: arn.to_owned(),
            at_once,
            asked: JoinSet::new(),
        }
    }

    /// Returns how many more pages may be requested.
    pub(super) fn room(&self) -> usize {
        self.at_once.saturating_sub(self.asked.len())
    }

    /// Requests the next page of a shard at the time `due`. If there is no `iterator`, first requests a new one after
    /// `offset`.
    pub(super) fn ask(
        &mut self,
        shard: String,
        due: Instant,
        offset: ShardOffset,
        iterator: Option<String>,
    ) {
        let streams = self.streams.clone();
        let arn = self.arn.clone();
        self.asked.spawn(async move {
            if due > Instant::now() + TICK {
                sleep_until(due).await;
            }
            let iterator = match iterator {
                Some(iterator) => iterator,
                None => match streams.iterator(&arn, &shard, Some(&offset)).await {
                    Ok(iterator) => iterator,
                    Err(failure) => {
                        return PageRequestOutcome {
                            shard,
                            asked: due,
                            iterator: None,
                            page: Err(failure),
                        };
                    }
                },
            };
            let asked = Instant::now();
            let page = streams.page(&shard, &iterator).await;
            PageRequestOutcome {
                shard,
                asked,
                iterator: Some(iterator),
                page,
            }
        });
    }

    /// Waits for the next answer; `None` if no page was requested. Cancel-safe.
    pub(super) async fn next(&mut self) -> Option<Result<PageRequestOutcome>> {
        let answer = self.asked.join_next().await?;
        Some(answer.map_err(|_| {
            Error::bug("cannot read a shard: the task that requests its pages has failed")
        }))
    }
}
