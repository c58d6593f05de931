//! Implements [`Source`] for a table: by its stream, or by [`Passes`] if auth servers leave no room on the stream.
//!
//! The way is chosen with each snapshot position. A tail ends with a lost position when the other way is due, so a
//! change of the way is a gap, and the resync closes it.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, Layout, Micros};
use driftless_core::passes::{self, Look, Pace, Passes, Polled};
use driftless_core::pool::Pool;
use driftless_core::source::{Feed, Fut, Source, Spectator, Tail, TailSpectator};
use tokio::time::Instant;

use crate::connect::Access;
use crate::options::Changes;
use crate::stream::{self, StreamState, Streams};
use crate::{DynamoStore, cost, describe};

/// A source that is one DynamoDB table.
pub struct DynamoSource {
    streams: Streams,
    shared: Arc<StreamState>,
    passes: Passes,
    changes: Changes,
    /// The source that a spectator of a cluster follows.
    spectated: OnceLock<Box<Self>>,
}

impl DynamoSource {
    /// Creates the source. Connects to nothing yet.
    pub fn new(access: &Access) -> Self {
        Self::with_changes(access, access.options().changes)
    }

    fn with_changes(access: &Access, changes: Changes) -> Self {
        let shared = Arc::new(StreamState::new(access));
        let table = Arc::new(PolledTable {
            access: access.clone(),
            shared: Arc::clone(&shared),
            changes,
        });
        let passes = Passes::new(
            access.options().place(),
            Arc::new(DynamoStore::new(access)),
            table,
        );
        Self {
            streams: Streams::new(access),
            shared,
            passes,
            changes,
            spectated: OnceLock::new(),
        }
    }

    fn compares(&self) -> bool {
        self.changes == Changes::Compare || self.passes.feed().is_some()
    }

    async fn begin(&self, again: bool) -> Result<Checkpoint> {
        if !self.compares() {
            if let Some(position) =
                stream::snapshot_position(&self.streams, &self.shared, again).await?
            {
                self.shared.expect(true);
                return Ok(position);
            }
            tracing::warn!(
                table = self.streams.access().table(),
                "auth servers leave no room on the table's stream; comparing the table in passes instead"
            );
        }
        let position = self.passes.snapshot_position().await?;
        self.shared.expect(false);
        Ok(position)
    }
}

impl Source for DynamoSource {
    /// DynamoDB does not report where an open shard ends. So this method waits until the running tail has caught up,
    /// and returns the tail's positions. Returns an empty checkpoint if this process does not follow the table.
    fn head(&self) -> Fut<'_, Checkpoint> {
        Box::pin(async {
            match self.shared.head().await? {
                Some(head) => Ok(head),
                None => self.passes.head().await,
            }
        })
    }

    fn snapshot_position(&self) -> Fut<'_, Checkpoint> {
        Box::pin(self.begin(false))
    }

    fn resync_position(&self) -> Fut<'_, Checkpoint> {
        Box::pin(self.begin(true))
    }

    fn tail<'a>(&'a self, from: &'a Checkpoint, pool: &'a Pool) -> Fut<'a, Box<dyn Tail>> {
        if self.compares() || passes::stamp(from).is_some() {
            return self.passes.tail(from, pool);
        }
        Box::pin(async move {
            let tail =
                Box::pin(stream::tail::open(&self.streams, &self.shared, from, pool)).await?;
            Ok(Box::new(tail) as Box<dyn Tail>)
        })
    }

    /// A shard has room for two readers, and a cluster's are its auth servers and `run`. So its table is compared.
    fn spectate(&self) -> Fut<'_, Box<dyn Spectator>> {
        let access = self.streams.access();
        let source: &Self = match access.options().layout {
            Layout::Raw => self,
            Layout::Cluster => self
                .spectated
                .get_or_init(|| Box::new(Self::with_changes(access, Changes::Compare))),
        };
        Box::pin(TailSpectator::open(source))
    }

    fn problem(&self) -> Option<String> {
        self.shared.problem()
    }

    fn repeats_until(&self, from: &Checkpoint) -> Option<Micros> {
        stream::offset::snapshot_time(from)
    }

    fn feed(&self) -> Option<Feed> {
        if let Some(spectated) = self.spectated.get() {
            return spectated.feed();
        }

        let limit = self.streams.access().options().timing.limits.silence;
        let is_answering = self
            .shared
            .readers
            .lock()
            .was_served(tokio::time::Instant::now(), limit);
        self.passes
            .feed()
            .or(*self.shared.feed.lock())
            .map(|feed| Feed {
                is_answering,
                ..feed
            })
    }
}

struct PolledTable {
    access: Access,
    shared: Arc<StreamState>,
    changes: Changes,
}

impl Polled for PolledTable {
    fn look(&self) -> Fut<'_, Look> {
        Box::pin(async {
            Ok(Look {
                lineage: format!("dynamodb {}", describe::present(&self.access).await?.id),
                ..Look::default()
            })
        })
    }

    fn pace(&self, bytes: u64, took: Duration) -> Pace {
        cost::pace(
            self.access.options(),
            self.access.reads().units(),
            bytes,
            took,
        )
    }

    fn has_transactions(&self) -> bool {
        false
    }

    fn before_pass(&self) -> Fut<'_, ()> {
        Box::pin(async {
            let options = self.access.options();
            if self.changes == Changes::Compare {
                return Ok(());
            }
            self.shared.find_servers().await?;
            let readers = self.shared.readers.lock();
            // Sit out the restart of a server.
            if readers.is_crowded()
                || !readers.is_steady(Instant::now(), options.timing.periods.tables)
            {
                return Ok(());
            }
            Err(Error::position_lost(format!(
                "the stream of table {} has room again; going back to it",
                options.table
            )))
        })
    }
}
